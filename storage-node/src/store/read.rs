//! The read path: verifies every shard before returning it, and quarantines corrupt ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use coffer_model::chunk::{SealedChunk, ShardKey};
use coffer_model::id::ChunkId;
use coffer_model::time::LogTime;

use super::{Store, StoreError, disk_error, unless_damaged};
use crate::disk::{Disk, Segment};
use crate::index::{IndexBatch, Location};
use crate::record::{Kind, RECORD_HEADER_BYTES, Record};

/// Counts a read as in flight until dropped.
struct ReadGuard<'a>(&'a AtomicUsize);

impl<'a> ReadGuard<'a> {
    fn begin(reading: &'a AtomicUsize) -> Self {
        reading.fetch_add(1, Ordering::Relaxed);
        Self(reading)
    }
}

impl Drop for ReadGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A shard's location and its open segment.
struct Found<S> {
    location: Location,
    /// `None` if the file was removed externally.
    segment: Option<Arc<S>>,
}

impl<D: Disk> Store<D> {
    /// The lease expiry in the shard's own record, or zero if it is unreadable.
    pub(super) fn recorded_lease(
        &self,
        key: &ShardKey,
        location: &Location,
    ) -> Result<LogTime, StoreError> {
        let Some(segment) = self.shared.segments.open(&self.shared.disk, location.segment)? else {
            return Ok(LogTime::ZERO);
        };
        let header = unless_damaged(segment.read(location.offset, RECORD_HEADER_BYTES))?;
        let record = Record::parse(&header.unwrap_or_default(), location.segment, location.offset);
        let record = record.ok().flatten().filter(|record| record.key == *key);
        Ok(record.map_or(LogTime::ZERO, |record| record.keep_until))
    }

    /// Reads the shard if it is intact and still at `expected`.
    pub(crate) fn shard_at(
        &self,
        key: &ShardKey,
        expected: &Location,
    ) -> Result<Option<SealedChunk<Bytes>>, StoreError> {
        if !self.find(key)?.is_some_and(|location| location.is_record_of(expected)) {
            return Ok(None);
        }
        let bytes = self.read(&key.chunk)?;
        Ok(bytes.and_then(|bytes| SealedChunk::check(key.chunk, bytes).ok()))
    }

    /// Reads a chunk and checks it. A damaged one is quarantined and counts as absent.
    pub(crate) fn read(&self, id: &ChunkId) -> Result<Option<Bytes>, StoreError> {
        let _reading = ReadGuard::begin(&self.shared.reading);
        let key = ShardKey::replica(*id);
        let Some(Found { location, segment }) = self.find_open(&key)? else { return Ok(None) };
        let offset = location.offset + RECORD_HEADER_BYTES as u64;
        let length = usize::try_from(location.length).map_err(disk_error)?;
        let read = match segment {
            Some(segment) => unless_damaged(segment.read(offset, length))?,
            None => None,
        };
        let chunk = read.and_then(|bytes| SealedChunk::check(*id, Bytes::from(bytes)).ok());
        if chunk.is_none() {
            self.quarantine(&key, &location)?;
        }
        Ok(chunk.map(SealedChunk::into_bytes))
    }

    /// Reads a shard and its header from disk, verifies both and quarantines it if corrupt. Returns the bytes read, or
    /// 0 if it was already absent.
    pub(crate) fn scrub(&self, key: &ShardKey) -> Result<u64, StoreError> {
        let Some(Found { location, segment }) = self.find_open(key)? else { return Ok(0) };
        let is_good = match segment {
            Some(segment) => is_intact(&*segment, key, &location)?,
            None => false,
        };
        if !is_good {
            self.quarantine(key, &location)?;
        }
        Ok(location.end() - location.offset)
    }

    /// The location of a shard, unless it is quarantined.
    pub(super) fn find(&self, key: &ShardKey) -> Result<Option<Location>, StoreError> {
        Ok(self.shared.index.location(key)?.filter(|location| !location.quarantined))
    }

    /// Like `find`, and opens the segment. Retries if compaction moves the shard in between.
    fn find_open(&self, key: &ShardKey) -> Result<Option<Found<D::Segment>>, StoreError> {
        let mut previous_location = None;
        loop {
            let Some(location) = self.find(key)? else { return Ok(None) };
            let segment = self.shared.segments.open(&self.shared.disk, location.segment)?;
            if segment.is_some() || previous_location.is_some_and(|it| location.is_record_of(&it)) {
                return Ok(Some(Found { location, segment }));
            }
            previous_location = Some(location);
        }
    }

    /// Quarantines a corrupt record, so that the shard is fetched again. Does nothing if the shard has moved since.
    pub(super) fn quarantine(&self, key: &ShardKey, expected: &Location) -> Result<(), StoreError> {
        let mut quarantines = self.shared.quarantines();
        // Use the current row, whose lease may have been extended.
        let existing = self.shared.index.location(key)?;
        let existing = existing.filter(|it| !it.quarantined && it.is_record_of(expected));
        let Some(existing) = existing else { return Ok(()) };
        let shards = vec![(*key, Location { quarantined: true, ..existing })];
        self.shared.index.write(&IndexBatch { shards, ..IndexBatch::default() })?;
        *quarantines += 1;
        drop(quarantines);
        let (chunk, segment, offset) = (key.chunk, existing.segment, existing.offset);
        tracing::warn!(%chunk, segment, offset, "a stored chunk is damaged; marking it as missing");
        // Quarantines are rare, so each is synced.
        Ok(self.shared.index.sync()?)
    }
}

/// Whether the shard and its header read back from disk intact.
pub(super) fn is_intact<S: Segment>(
    segment: &S,
    key: &ShardKey,
    location: &Location,
) -> Result<bool, StoreError> {
    let bytes = location.end() - location.offset;
    segment.uncache(location.offset, bytes);
    let bytes = usize::try_from(bytes).map_err(disk_error)?;
    let Some(bytes) = unless_damaged(segment.read(location.offset, bytes))? else {
        return Ok(false);
    };
    let Some((header, shard)) = bytes.split_at_checked(RECORD_HEADER_BYTES) else {
        return Ok(false);
    };
    let is_record = Record::parse(header, location.segment, location.offset).is_ok_and(|record| {
        record.is_some_and(|record| {
            (record.kind, record.key, record.length) == (Kind::Shard, *key, location.length)
        })
    });
    Ok(is_record && SealedChunk::check(key.chunk, shard).is_ok())
}
