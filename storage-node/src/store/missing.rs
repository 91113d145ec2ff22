//! Maintains the lists of missing and surplus chunks, by comparing the members' rows with the index.

use coffer_model::chunk::ShardKey;
use coffer_model::id::ChunkId;

use super::{Store, StoreError};
use crate::disk::Disk;
use crate::history::Mark;
use crate::index::ChunkUpdates;

/// Missing chunks scanned per batch.
const MISSING_PER_SCAN: usize = if cfg!(test) { 4 } else { 4096 };

impl<D: Disk> Store<D> {
    /// Stores the newest log entry that the members have confirmed.
    pub(crate) fn set_mark(&self, mark: &Mark) -> Result<(), StoreError> {
        self.shared.check_spare_files()?;
        Ok(self.index().set_mark(mark)?)
    }

    /// Marks absent `expected` chunks as missing, updates the surplus list and advances the feed cursor. Returns the
    /// expected chunks that are missing or not yet read back.
    pub(crate) fn record_expected(
        &self,
        expected: &[ChunkId],
        surplus: &[ChunkId],
        noticed_unix_ms: u64,
        cursor: Option<u64>,
    ) -> Result<Vec<ChunkId>, StoreError> {
        self.shared.check_spare_files()?;
        // Without the lock, a concurrent quarantine would be recorded as a chunk that never arrived, and a concurrent
        // deletion would be missed.
        let _guard = self.shared.quarantines();
        let (mut absent, mut missing) = (Vec::new(), Vec::new());
        for chunk in expected {
            if !self.has(chunk)? {
                absent.push(*chunk);
                missing.push(*chunk);
            } else if self.index().is_missing(chunk)? {
                missing.push(*chunk);
            }
        }
        let mut stored_surplus = Vec::with_capacity(surplus.len());
        for chunk in surplus {
            if self.index().location(&ShardKey::replica(*chunk))?.is_some() {
                stored_surplus.push(*chunk);
            }
        }
        let updates = ChunkUpdates {
            missing: &absent,
            noticed_unix_ms,
            expected,
            surplus: &stored_surplus,
            cursor,
        };
        self.index().note(&updates)?;
        Ok(missing)
    }

    /// Drops missing chunks in `(after, end]` that are not in `rows`. Does nothing if the feed cursor is past
    /// `position`, because `rows` would be stale.
    pub(crate) fn drop_unneeded_missing(
        &self,
        after: Option<&ChunkId>,
        end: Option<&ChunkId>,
        rows: &[ChunkId],
        position: u64,
    ) -> Result<(), StoreError> {
        let index = self.index();
        // The lock keeps the feed cursor and quarantines from changing meanwhile.
        let _guard = self.shared.quarantines();
        if index.cursor()? > position {
            return Ok(());
        }
        let mut from = after.copied();
        loop {
            let listed = index.missing(from.as_ref(), MISSING_PER_SCAN)?;
            let next = listed.get(MISSING_PER_SCAN - 1).map(|(chunk, _)| *chunk);
            let mut unneeded = Vec::new();
            for (chunk, _) in listed {
                let is_within =
                    after.is_none_or(|after| *after < chunk) && end.is_none_or(|end| chunk <= *end);
                let is_unneeded = is_within
                    && rows.binary_search(&chunk).is_err()
                    && index.location(&ShardKey::replica(chunk))?.is_none();
                unneeded.extend(is_unneeded.then_some(chunk));
            }
            index.clear_missing(&unneeded)?;
            let is_past_end = |next: &ChunkId| end.is_some_and(|end| next >= end);
            if next.is_none_or(|next| is_past_end(&next)) {
                return Ok(());
            }
            from = next;
        }
    }

    /// Reads back newly fetched chunks and removes the intact ones from the missing list. Returns how many.
    pub(crate) fn verify_missing(&self, chunks: &[ChunkId]) -> Result<u64, StoreError> {
        for chunk in chunks {
            self.scrub(&ShardKey::replica(*chunk))?;
        }
        self.clear_missing(chunks)
    }

    /// Removes those of `chunks` that are stored from the missing list.
    pub(super) fn clear_missing(&self, chunks: &[ChunkId]) -> Result<u64, StoreError> {
        // Without the lock, a chunk quarantined concurrently would never be fetched again.
        let _guard = self.shared.quarantines();
        let mut stored = Vec::with_capacity(chunks.len());
        for chunk in chunks {
            if self.has(chunk)? {
                stored.push(*chunk);
            }
        }
        self.shared.index.clear_missing(&stored)?;
        Ok(stored.len() as u64)
    }
}
