//! A cache of directory listings, so that listing a directory again fetches only what has changed.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use coffer_model::id::{InodeId, NameTag};
use parking_lot::Mutex;

use crate::types::stat::EntryInfo;

/// Maximum entries over all cached listings of a session.
const CACHED_ENTRIES_MAX: usize = 32 << 10;

#[derive(Clone)]
pub(crate) struct CachedEntry {
    /// Concatenated leaf hashes, in the format of the server's digests.
    pub(crate) leaves: Bytes,
    /// The file's own version number; 0 for a directory.
    pub(crate) version: u64,
    pub(crate) info: EntryInfo,
    /// Whether the entry is omitted from listings, as the messages folder is.
    pub(crate) hidden: bool,
}

pub(crate) type CachedListing = HashMap<NameTag, CachedEntry>;

/// A session's cache of directory listings, with FIFO eviction.
#[derive(Default)]
pub(crate) struct ListingCache(Mutex<CacheState>);

impl ListingCache {
    pub(crate) fn get(&self, key: &Key) -> Option<Arc<CachedListing>> {
        self.0.lock().listings.get(key).cloned()
    }

    pub(crate) fn keep(&self, key: Key, names: Arc<CachedListing>) {
        let mut cache = self.0.lock();
        cache.forget(&key);
        if names.len() > CACHED_ENTRIES_MAX {
            return;
        }
        cache.names += names.len();
        cache.listings.insert(key, names);
        cache.order.push_back(key);
        while cache.names > CACHED_ENTRIES_MAX
            && let Some(oldest) = cache.order.front().copied()
        {
            cache.forget(&oldest);
        }
    }
}

/// The directory's inode, and whether the listing includes deleted entries.
type Key = (InodeId, bool);

#[derive(Default)]
struct CacheState {
    listings: HashMap<Key, Arc<CachedListing>>,
    order: VecDeque<Key>,
    names: usize,
}

impl CacheState {
    fn forget(&mut self, key: &Key) {
        if let Some(names) = self.listings.remove(key) {
            self.names -= names.len();
            self.order.retain(|other| other != key);
        }
    }
}
