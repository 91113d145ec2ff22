//! The set of segments, with an LRU cache of open files.
//!
//! Uncached segments are opened on demand. A reader's handle stays valid after eviction or removal.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::disk::{Disk, Shortage};

pub(super) struct Segments<S> {
    state: Mutex<State<S>>,
    open_max: usize,
}

struct State<S> {
    lengths: BTreeMap<u64, u64>,
    open: BTreeMap<u64, Open<S>>,
    /// The LRU clock, incremented on each access.
    tick: u64,
}

struct Open<S> {
    segment: Arc<S>,
    /// The LRU clock at the last access.
    tick: u64,
}

impl<S> Segments<S> {
    /// Creates an empty set that caches at most `open_max` files.
    pub(super) fn new(open_max: usize) -> Self {
        let state = State { lengths: BTreeMap::new(), open: BTreeMap::new(), tick: 0 };
        Self { state: Mutex::new(state), open_max }
    }

    pub(super) fn add(&self, number: u64, length: u64) {
        self.state.lock().lengths.insert(number, length);
    }

    pub(super) fn remove(&self, number: u64) {
        let mut state = self.state.lock();
        state.lengths.remove(&number);
        state.open.remove(&number);
    }

    /// The numbers of all segments, ascending.
    pub(super) fn numbers(&self) -> Vec<u64> {
        self.state.lock().lengths.keys().copied().collect()
    }

    /// The total size of all segments.
    pub(super) fn bytes(&self) -> u64 {
        self.state.lock().lengths.values().sum()
    }

    /// Opens a segment; `None` if it does not exist.
    pub(super) fn open<D: Disk<Segment = S>>(
        &self,
        disk: &D,
        number: u64,
    ) -> io::Result<Option<Arc<S>>> {
        {
            let mut state = self.state.lock();
            if !state.lengths.contains_key(&number) {
                return Ok(None);
            }
            state.tick += 1;
            let tick = state.tick;
            if let Some(open) = state.open.get_mut(&number) {
                open.tick = tick;
                return Ok(Some(Arc::clone(&open.segment)));
            }
        }
        // Open outside the lock, so that other reads continue.
        let mut opened = disk.open(number);
        if opened.as_ref().is_err_and(|error| Shortage::of(error) == Some(Shortage::Files)) {
            self.close_all();
            opened = disk.open(number);
        }
        match opened {
            Ok(segment) => Ok(Some(self.cache(number, Arc::new(segment)))),
            // Removed concurrently or externally.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Empties the cache. Files in use close when their readers finish.
    pub(super) fn close_all(&self) {
        let open = std::mem::take(&mut self.state.lock().open);
        // Close outside the lock: the last close of a removed file frees its blocks, which is slow.
        drop(open);
    }

    /// Caches a segment that still exists, evicting the least recently used one.
    fn cache(&self, number: u64, segment: Arc<S>) -> Arc<S> {
        let mut state = self.state.lock();
        if !state.lengths.contains_key(&number) {
            return segment;
        }
        let mut evicted = None;
        if state.open.len() >= self.open_max && !state.open.contains_key(&number) {
            let oldest = state.open.iter().min_by_key(|(_, open)| open.tick);
            let oldest = oldest.map(|(number, _)| *number);
            evicted = oldest.and_then(|oldest| state.open.remove(&oldest));
        }
        let tick = state.tick;
        // Another thread may have opened it meanwhile.
        let cached = state.open.entry(number).or_insert(Open { segment, tick });
        let cached = Arc::clone(&cached.segment);
        drop(state);
        drop(evicted);
        cached
    }
}
