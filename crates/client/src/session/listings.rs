//! A cache of directory listings, so that listing a directory again fetches only what has changed.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use coffer_model::id::{InodeId, NameTag};
use parking_lot::Mutex;

use crate::types::stat::EntryInfo;

/// Maximum entries over all cached listings of a session.
const REMEMBERED_NAMES_MAX: usize = 32 << 10;

/// A cached directory entry.
#[derive(Clone)]
pub(crate) struct Listed {
    /// Concatenated leaf hashes, in the format of the server's digests.
    pub(crate) leaves: Bytes,
    /// The file's own version number; 0 for a directory.
    pub(crate) version: u64,
    pub(crate) info: EntryInfo,
    /// Whether the entry is omitted from listings, as the messages folder is.
    pub(crate) hidden: bool,
}

/// The cached entries of one directory.
pub(crate) type Names = HashMap<NameTag, Listed>;

/// A session's cache of directory listings, with FIFO eviction.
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

/// The directory's inode, and whether the listing includes deleted entries.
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
