//! A cache of directory listings, so that listing a directory again fetches only what has changed.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use coffer_model::id::{InodeId, NameTag};
use parking_lot::Mutex;

use crate::types::stat::EntryInfo;

/// Names that a session remembers of its listings, all together.
const REMEMBERED_NAMES_MAX: usize = 32 << 10;

/// A name as it was listed.
#[derive(Clone)]
pub(crate) struct Listed {
    /// The hashes of its leaves, as a server tells them.
    pub(crate) leaves: Bytes,
    /// The file's own number of its version; 0 of a directory.
    pub(crate) version: u64,
    pub(crate) info: EntryInfo,
    /// Whether it is shown only to who asks for it.
    pub(crate) hidden: bool,
}

/// One directory as it was listed.
pub(crate) type Names = HashMap<NameTag, Listed>;

/// What a session remembers of the directories it has listed; the oldest goes first.
#[derive(Default)]
pub(crate) struct Remembered(Mutex<Kept>);

impl Remembered {
    pub(crate) fn get(&self, key: &Key) -> Option<Arc<Names>> {
        self.0.lock().listings.get(key).cloned()
    }

    pub(crate) fn keep(&self, key: Key, names: Arc<Names>) {
        let mut kept = self.0.lock();
        kept.forget(&key);
        if names.len() > REMEMBERED_NAMES_MAX {
            return;
        }
        kept.names += names.len();
        kept.listings.insert(key, names);
        kept.order.push_back(key);
        while kept.names > REMEMBERED_NAMES_MAX
            && let Some(oldest) = kept.order.front().copied()
        {
            kept.forget(&oldest);
        }
    }
}

/// A directory, with or without removed names.
type Key = (InodeId, bool);

#[derive(Default)]
struct Kept {
    listings: HashMap<Key, Arc<Names>>,
    order: VecDeque<Key>,
    names: usize,
}

impl Kept {
    fn forget(&mut self, key: &Key) {
        if let Some(names) = self.listings.remove(key) {
            self.names -= names.len();
            self.order.retain(|other| other != key);
        }
    }
}
