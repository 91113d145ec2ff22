//! openraft log storage for entries and the vote. Nothing is acknowledged before it is synced, and no entry is purged
//! before its effects are applied and durable.
//!
//! The tail of the log is cached in memory, because it is read again immediately for replication and apply.

// openraft's errors are large, and rare.
#![allow(clippy::result_large_err)]

use std::collections::VecDeque;
use std::fmt::Debug;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Weak};

use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{AnyError, LogState, OptionalSend, RaftLogReader, StorageIOError};
use parking_lot::Mutex;
use rocksdb::WriteBatch;

#[cfg(test)]
use crate::member::simulation::{Flaw, has_flaw};
use crate::storage::codec::{
    decode_entry, decode_log_id, decode_vote, encode_entry, encode_log_id, encode_vote,
};
use crate::storage::store::{LogExtent, Meta, Store, StoreError, Sync};
use crate::storage::truncation::{LogPolicy, LogSizes};
use crate::storage::types::{Entry, LogId, StorageError, TypeConfig, Vote};
use crate::threads;

/// Maximum entry bytes per append, leaving space for framing within the message limit.
const APPEND_BYTES_MAX: usize = 4 << 20;
/// Limits of the tail cache. It always keeps at least one entry.
const RECENT_ENTRIES_MAX: usize = 256;
const RECENT_BYTES_MAX: usize = 8 << 20;

/// A member's Raft log. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct LogStore {
    store: Arc<Store>,
    sizes: Arc<Mutex<LogSizes>>,
    tail: Arc<Mutex<TailCache>>,
    /// The commit index, persisted with the next append.
    committed: Arc<Mutex<Option<LogId>>>,
}

/// Cache of the contiguous tail of the log.
#[derive(Debug, Default)]
struct TailCache {
    entries: VecDeque<(Entry, usize)>,
    bytes: usize,
}

impl TailCache {
    /// Caches written entries with their encoded sizes.
    fn append(&mut self, entries: Vec<(Entry, usize)>) {
        for (entry, bytes) in entries {
            let next = self.entries.back().map(|(last, _)| last.log_id.index + 1);
            if next.is_some_and(|next| next != entry.log_id.index) {
                self.clear();
            }
            self.bytes += bytes;
            self.entries.push_back((entry, bytes));
        }
        while self.entries.len() > RECENT_ENTRIES_MAX
            || (self.bytes > RECENT_BYTES_MAX && self.entries.len() > 1)
        {
            self.bytes -= self.entries.pop_front().map_or(0, |(_, bytes)| bytes);
        }
    }

    fn truncate(&mut self, from: u64) {
        while self.entries.back().is_some_and(|(last, _)| last.log_id.index >= from) {
            self.bytes -= self.entries.pop_back().map_or(0, |(_, bytes)| bytes);
        }
    }

    /// Drops entries up to and including `upto`.
    fn purge(&mut self, upto: u64) {
        while self.entries.front().is_some_and(|(first, _)| first.log_id.index <= upto) {
            self.bytes -= self.entries.pop_front().map_or(0, |(_, bytes)| bytes);
        }
    }

    fn clear(&mut self) {
        *self = Self::default();
    }

    /// The entries in `from..to`, limited to `bytes_max` but at least one. `None` unless the whole range is cached.
    fn read(&self, from: u64, to: u64, bytes_max: usize) -> Option<Vec<Entry>> {
        let first = self.entries.front()?.0.log_id.index;
        let last = self.entries.back()?.0.log_id.index;
        if from < first || from >= to || to > last + 1 {
            return None;
        }
        let (skipped, wanted) =
            (usize::try_from(from - first).ok()?, usize::try_from(to - from).ok()?);
        let mut sum = 0usize;
        let fitting = self.entries.iter().skip(skipped).take(wanted).take_while(|(_, bytes)| {
            let is_first = sum == 0;
            sum += bytes;
            is_first || sum <= bytes_max
        });
        Some(fitting.map(|(entry, _)| entry.clone()).collect())
    }
}

impl LogStore {
    pub(crate) fn new(store: Arc<Store>) -> Result<Self, StoreError> {
        let sizes = match store.log_extent()? {
            Some(LogExtent { first, last, bytes }) => LogSizes::estimated(first, last, bytes),
            None => LogSizes::default(),
        };
        let (sizes, tail) = (Arc::new(Mutex::new(sizes)), Arc::default());
        Ok(Self { store, sizes, tail, committed: Arc::default() })
    }

    /// The last index to purge, if the log exceeds the policy.
    pub(crate) fn purge_point(
        &self,
        applied: u64,
        sent: Option<u64>,
        policy: &LogPolicy,
    ) -> Option<u64> {
        self.sizes.lock().purge_point(applied, sent, policy)
    }

    /// A handle for [`Self::bytes`] that does not keep the log open.
    pub(crate) fn sizes_of(&self) -> Weak<Mutex<LogSizes>> {
        Arc::downgrade(&self.sizes)
    }

    /// Estimated size of the log.
    pub(crate) fn bytes(sizes: &Mutex<LogSizes>) -> u64 {
        sizes.lock().bytes()
    }

    /// Purges entries without checking that they are applied.
    pub(crate) async fn remove_upto(&self, log_id: LogId) -> Result<(), StorageError> {
        self.tail.lock().purge(log_id.index);
        self.write(Sync::Now, move |store, batch| {
            store.put_meta(batch, Meta::Purged, &encode_log_id(Some(&log_id)));
            store.remove_entries(batch, 0, log_id.index.saturating_add(1));
        })
        .await?;
        self.sizes.lock().purged(log_id.index);
        let store = Arc::clone(&self.store);
        blocking(move || store.reclaim_purged_entries(log_id.index).map_err(write_error)).await
    }

    async fn entries(
        &self,
        from: u64,
        to: u64,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, StorageError> {
        let recent = self.tail.lock().read(from, to, bytes_max);
        if let Some(entries) = recent {
            return Ok(entries);
        }
        let store = Arc::clone(&self.store);
        let read = move || {
            let entries = store.entries(from, to, bytes_max).map_err(read_error)?;
            entries
                .into_iter()
                .map(|bytes| decode_entry(bytes).map_err(|error| reading(&error)))
                .collect()
        };
        blocking(read).await
    }

    /// Writes the batch that `fill` builds, and returns its result.
    async fn write<T: Send + 'static>(
        &self,
        sync: Sync,
        fill: impl FnOnce(&Store, &mut WriteBatch) -> T + Send + 'static,
    ) -> Result<T, StorageError> {
        let store = Arc::clone(&self.store);
        blocking(move || {
            let mut batch = WriteBatch::default();
            let filled = fill(&store, &mut batch);
            store.write(batch, sync).map_err(write_error).map(|()| filled)
        })
        .await
    }
}

/// Runs storage work on a blocking thread.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, StorageError> {
    match threads::blocking(work).await {
        Ok(result) => result,
        Err(error) => Err(StorageIOError::write(AnyError::new(&error)).into()),
    }
}

pub(crate) fn read_error(error: StoreError) -> StorageError {
    reading(&error)
}

fn reading(error: &(impl std::error::Error + 'static)) -> StorageError {
    StorageIOError::read_logs(AnyError::new(error)).into()
}

pub(crate) fn write_error(error: StoreError) -> StorageError {
    StorageIOError::write_logs(AnyError::new(&error)).into()
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        let from = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(index) => index.saturating_add(1),
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        self.entries(from, to, usize::MAX).await
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        self.entries(start, end, APPEND_BYTES_MAX).await
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let store = Arc::clone(&self.store);
        blocking(move || {
            let purged = store.meta(Meta::Purged, decode_log_id).map_err(read_error)?.flatten();
            let last = store.last_entry().map_err(read_error)?;
            let last = last.map(decode_entry).transpose().map_err(|error| reading(&error))?;
            Ok(LogState {
                last_purged_log_id: purged,
                last_log_id: last.map(|entry| entry.log_id).or(purged),
            })
        })
        .await
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let vote = encode_vote(vote);
        self.write(Sync::Now, move |store, batch| store.put_meta(batch, Meta::Vote, &vote)).await
    }

    /// Returns the stored vote as uncommitted, so that no leadership survives a restart.
    ///
    /// openraft would let a restarted leader resume in the same term, and use its stored commit index as the read
    /// index. That index need not be durable, so it could serve reads older than writes that it acknowledged. A
    /// re-elected leader first commits an entry in its new term.
    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        let store = Arc::clone(&self.store);
        let vote =
            blocking(move || store.meta(Meta::Vote, decode_vote).map_err(read_error)).await?;
        Ok(vote.map(|vote| Vote { committed: false, ..vote }))
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        // The commit index is only a hint that speeds up restarts, so it needs neither a sync nor its own write.
        *self.committed.lock() = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        let saved = *self.committed.lock();
        if saved.is_some() {
            return Ok(saved);
        }
        let store = Arc::clone(&self.store);
        blocking(move || {
            store.meta(Meta::Committed, decode_log_id).map(Option::flatten).map_err(read_error)
        })
        .await
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<TypeConfig>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let sizes = Arc::clone(&self.sizes);
        let committed = *self.committed.lock();
        let sync = Sync::Now;
        #[cfg(test)]
        let sync = if has_flaw(Flaw::AcknowledgesTooEarly) { Sync::Later } else { sync };
        // The callback reports durability only after the synced write.
        let written = self
            .write(sync, move |store, batch| {
                let mut sizes = sizes.lock();
                if committed.is_some() {
                    store.put_meta(batch, Meta::Committed, &encode_log_id(committed.as_ref()));
                }
                let put = |entry: Entry| {
                    let bytes = encode_entry(&entry);
                    store.put_entry(batch, entry.log_id.index, &bytes);
                    sizes.appended(entry.log_id.index, bytes.len() as u64);
                    (entry, bytes.len())
                };
                entries.into_iter().map(put).collect()
            })
            .await;
        match written {
            Ok(entries) => {
                self.tail.lock().append(entries);
                callback.log_io_completed(Ok(()));
                Ok(())
            }
            Err(error) => {
                callback.log_io_completed(Err(std::io::Error::other(error.to_string())));
                Err(error)
            }
        }
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        if self.store.applied_index().is_some_and(|applied| log_id.index <= applied) {
            let reason = format!(
                "the leader's entries from {} onwards conflict with entries already applied here: one of the \
                 two volumes was restored from an old copy",
                log_id.index
            );
            self.store.poison().set_damaged(reason.clone());
            return Err(write_error(StoreError::Damaged(reason)));
        }
        self.tail.lock().truncate(log_id.index);
        self.write(Sync::Now, move |store, batch| {
            store.remove_entries(batch, log_id.index, u64::MAX);
        })
        .await?;
        self.sizes.lock().truncated(log_id.index);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        // openraft purges as soon as it has handed a snapshot to the state machine, which may not have installed it
        // yet. A crash would then lose the purged entries and leave a gap in the log.
        self.store.applied_upto(log_id.index).await.map_err(write_error)?;
        // The applied state precedes this removal in the same write-ahead log, or is already durable: if the removal
        // survives a crash, so does the state.
        self.remove_upto(log_id).await
    }
}
