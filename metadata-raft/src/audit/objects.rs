//! To which home the objects of an event belong, and what they are: added beside the calls, by the thread that writes.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use coffer_metadata_core::query;
use coffer_model::id::InodeId;
use coffer_model::object::Kind;
use coffer_service::observe::audit::{Complete, Event, Objects};

use crate::storage::store::{Store, View};

/// Objects that are remembered; they are looked up again and again, and never change.
const KNOWN_MAX: usize = 16 * 1024;

/// How things are called that a path leads to.
pub(crate) const fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Directory => "directory",
        Kind::File => "file",
        Kind::Symlink => "symlink",
        Kind::Fifo => "fifo",
        Kind::Device => "device",
    }
}

/// Completes the events of a member with this store.
pub(crate) fn completing(store: &Arc<Store>) -> Complete {
    // The member waits at its end until nobody has the store any more.
    let store = Arc::downgrade(store);
    let mut known = HashMap::new();
    Box::new(move |event| complete(&store, &mut known, event))
}

type Known = HashMap<[u8; 16], (Option<[u8; 16]>, Option<&'static str>)>;

fn complete(store: &Weak<Store>, known: &mut Known, event: Event) -> Vec<Event> {
    let mut view = None;
    let mut look = |id: &[u8; 16]| {
        if let Some(found) = known.get(id) {
            return *found;
        }
        let view = view.get_or_insert_with(|| store.upgrade().map(|store| View::of(&store)));
        let found = view
            .as_ref()
            .and_then(|view| query::belongs_to(view, &InodeId::from_bytes(*id)).ok().flatten());
        let Some((home, kind)) = found else { return (None, None) };
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        let found = (Some(*home.as_bytes()), Some(kind_name(kind)));
        known.insert(*id, found);
        found
    };
    // One line has only objects of one home and kind.
    let mut groups: Vec<Objects> = Vec::new();
    for id in &event.objects.ids {
        let (home, what) = look(id);
        // What was not made has no home, and the directory where it would have been has.
        let home = home.or_else(|| look(event.objects.within.as_ref()?).0);
        let what = event.objects.what.or(what);
        match groups.iter_mut().find(|group| (group.home, group.what) == (home, what)) {
            Some(group) => group.ids.push(*id),
            None => {
                let ids = vec![*id];
                groups.push(Objects { home, what, ids, ..event.objects.clone() });
            }
        }
    }
    groups.into_iter().map(|objects| Event { objects, ..event.clone() }).collect()
}
