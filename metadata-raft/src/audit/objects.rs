//! Enriches audit events with their objects' home, kind and age from the store. Runs on the audit thread, so no call
//! waits for it.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use coffer_metadata_core::{TableError, query};
use coffer_model::id::InodeId;
use coffer_model::object::Kind;
use coffer_model::time::LogTime;
use coffer_service::observe::audit::{Decision, Enricher, Event, Objects};

use crate::storage::store::{Store, View};

/// Capacity of the cache of homes and kinds, which never change.
const CACHE_ENTRIES_MAX: usize = 16 * 1024;
/// Maximum rows read to count the files in a removed directory.
const TREE_ROWS_MAX: usize = 1000;
/// Above this many rows per second, counting is limited to `TREE_ROWS_MIN` rows per directory, so that removals cannot
/// stall the audit log.
const TREE_ROWS_PER_SECOND: usize = 50_000;
const TREE_ROWS_MIN: usize = 16;

/// The name of an inode kind in audit events.
pub(crate) const fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Directory => "directory",
        Kind::File => "file",
        Kind::Symlink => "symlink",
        Kind::Fifo => "fifo",
        Kind::Device => "device",
    }
}

/// Returns the callback that enriches events from `store`. A file is old once it has existed for `aged_after`.
pub(crate) fn enricher(store: &Arc<Store>, aged_after: Duration) -> Enricher {
    let mut resolver = ObjectResolver {
        // Weak, because shutdown waits until all references to the store are dropped.
        store: Arc::downgrade(store),
        cache: HashMap::new(),
        aged_after_ms: u64::try_from(aged_after.as_millis()).unwrap_or(u64::MAX),
        tree_rows: (Instant::now(), 0),
    };
    Box::new(move |event| resolver.enrich(event))
}

struct ObjectResolver {
    store: Weak<Store>,
    cache: HashMap<InodeId, (InodeId, Kind)>,
    aged_after_ms: u64,
    /// The start of the current second, and the rows read in it.
    tree_rows: (Instant, usize),
}

/// A view of the store that is taken on first use.
struct LazyView(Weak<Store>, Option<View>);

impl LazyView {
    fn get(&mut self) -> Option<&View> {
        if self.1.is_none() {
            self.1 = self.0.upgrade().map(|store| View::of(&store));
        }
        self.1.as_ref()
    }
}

impl ObjectResolver {
    fn enrich(&mut self, mut event: Event) -> Vec<Event> {
        let mut view = LazyView(Weak::clone(&self.store), None);
        let ids = std::mem::take(&mut event.objects.ids);
        let within = event.objects.within.map(InodeId::from_bytes);
        let is_allowed = event.decision == Decision::Allowed;
        let publication = match &*event.action {
            "create" | "rename" | "move" | "undelete" => Some("publish"),
            "remove" => Some("unpublish"),
            _ => None,
        };
        if let (Some(operation), Some(within)) = (publication, within)
            && view.get().is_some_and(|view| query::is_public(view, &within).unwrap_or(false))
        {
            event.objects.operation = Some(operation);
        }
        // Split the event so that the objects in each line share a home, a kind and an age class.
        let mut groups: Vec<Objects> = Vec::new();
        for id in ids {
            let inode = InodeId::from_bytes(id);
            let found = self.look_up(&mut view, inode);
            // An object that was not created has no home: use its parent directory's.
            let home = found.or_else(|| self.look_up(&mut view, within?));
            let home = home.map(|(home, _)| *home.as_bytes());
            let what = event.objects.what.or(found.map(|(_, kind)| kind_name(kind)));
            let aged = match (&*event.action, found) {
                (action @ ("commit" | "remove" | "rename" | "move"), Some((_, kind)))
                    if is_allowed =>
                {
                    view.get()
                        .and_then(|view| self.aged(view, action, inode, kind).ok())
                        .unwrap_or(0)
                }
                _ => 0,
            };
            let is_alike = |group: &&mut Objects| {
                (group.home, group.what, group.aged > 0) == (home, what, aged > 0)
            };
            match groups.iter_mut().find(is_alike) {
                Some(group) => {
                    group.ids.push(id);
                    group.aged += aged;
                }
                None => groups.push(Objects {
                    home,
                    what,
                    aged,
                    ids: vec![id],
                    ..event.objects.clone()
                }),
            }
        }
        groups.into_iter().map(|objects| Event { objects, ..event.clone() }).collect()
    }

    fn look_up(&mut self, view: &mut LazyView, inode: InodeId) -> Option<(InodeId, Kind)> {
        if let Some(found) = self.cache.get(&inode) {
            return Some(*found);
        }
        let found = query::belongs_to(view.get()?, &inode).ok()??;
        if self.cache.len() >= CACHE_ENTRIES_MAX {
            self.cache.clear();
        }
        self.cache.insert(inode, found);
        Some(found)
    }

    /// The number of old files that an op overwrote, replaced or removed.
    fn aged(
        &mut self,
        view: &View,
        action: &str,
        inode: InodeId,
        kind: Kind,
    ) -> Result<u32, TableError> {
        let now_ms = query::log_time(view)?.unix_ms();
        let cutoff = LogTime::from_unix_ms(now_ms.saturating_sub(self.aged_after_ms));
        let file = match (action, kind) {
            ("remove", Kind::Directory) => return self.count_aged_below(view, inode, cutoff),
            (_, Kind::Directory) => None,
            ("rename" | "move", _) => query::replaced_by(view, &inode)?,
            _ => Some(inode),
        };
        file.map_or(Ok(0), |file| query::existed_at(view, &file, cutoff).map(u32::from))
    }

    fn count_aged_below(
        &mut self,
        view: &View,
        directory: InodeId,
        cutoff: LogTime,
    ) -> Result<u32, TableError> {
        if self.tree_rows.0.elapsed() >= Duration::from_secs(1) {
            self.tree_rows = (Instant::now(), 0);
        }
        let rows_max =
            if self.tree_rows.1 < TREE_ROWS_PER_SECOND { TREE_ROWS_MAX } else { TREE_ROWS_MIN };
        let (files, rows) = query::files_below_since(view, &directory, cutoff, rows_max)?;
        self.tree_rows.1 += rows;
        Ok(files)
    }
}
