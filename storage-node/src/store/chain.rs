//! Sequential scans of a segment's records. Index rows point only to shard records, so lease extensions can be checked
//! only this way.
//!
//! An unreadable record leaves a gap of unknown kind. If it was an extension, the shard's row still has the lease, so
//! all leases that exceed their shard's own record are rewritten.

use std::collections::BTreeSet;

use coffer_model::chunk::ShardKey;
use coffer_model::time::LogTime;

use super::recover::next_record;
use super::{Store, StoreError, disk_error, unless_damaged};
use crate::disk::{Disk, Segment};
use crate::index::Location;
use crate::record::{RECORD_HEADER_BYTES, Record, SEGMENT_HEADER_BYTES};

/// The maximum number of unreadable records reported per segment. Further ones would not change the repair.
const GAPS_MAX: usize = 64;

/// The result of scanning a segment's records.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Chain {
    /// Offsets at which a record should start but none can be read.
    pub(crate) gaps: Vec<u64>,
    pub(crate) read_bytes: u64,
}

/// Shards whose current lease is in an extension record rather than in the shard's own record.
pub(crate) struct ExtendedShards {
    pub(crate) shards: Vec<ShardKey>,
    /// The last shard scanned; `None` at the end of the index.
    pub(crate) last: Option<ShardKey>,
}

impl<D: Disk> Store<D> {
    /// The numbers of all segments, ascending.
    pub(crate) fn segments(&self) -> Vec<u64> {
        self.shared.segments.numbers()
    }

    /// Reads all record headers of a segment, bypassing the page cache.
    pub(crate) fn chain(&self, segment: u64) -> Result<Chain, StoreError> {
        let mut chain = Chain::default();
        let Some(file) = self.shared.segments.open(&self.shared.disk, segment)? else {
            return Ok(chain);
        };
        let length = file.length().map_err(disk_error)?;
        let end = self.index().indexed(segment)?.unwrap_or(SEGMENT_HEADER_BYTES).min(length);
        let header_bytes = RECORD_HEADER_BYTES as u64;
        let mut offset = SEGMENT_HEADER_BYTES;
        while offset + header_bytes <= end {
            file.uncache(offset, header_bytes);
            let header =
                unless_damaged(file.read(offset, RECORD_HEADER_BYTES))?.unwrap_or_default();
            chain.read_bytes += header_bytes;
            let record = Record::parse(&header, segment, offset).map_err(|error| {
                StoreError::Damaged(format!("segment {segment}: {error}").into())
            })?;
            if let Some(record) = record {
                offset += record.size();
                continue;
            }
            if chain.gaps.len() == GAPS_MAX {
                break;
            }
            chain.gaps.push(offset);
            let Some(next) = next_record(&*file, segment, offset, end)? else { break };
            chain.read_bytes += next - offset;
            offset = next;
        }
        Ok(chain)
    }

    /// Shards stored elsewhere whose lease is recorded only in this segment and has not expired by `now`.
    pub(crate) fn leases_in(
        &self,
        segment: u64,
        now: LogTime,
    ) -> Result<Vec<ShardKey>, StoreError> {
        let Some(file) = self.shared.segments.open(&self.shared.disk, segment)? else {
            return Ok(Vec::new());
        };
        let length = file.length().map_err(disk_error)?;
        let end = self.index().indexed(segment)?.unwrap_or(SEGMENT_HEADER_BYTES).min(length);
        let mut offset = SEGMENT_HEADER_BYTES;
        let mut found = BTreeSet::new();
        while offset + RECORD_HEADER_BYTES as u64 <= end {
            let header =
                unless_damaged(file.read(offset, RECORD_HEADER_BYTES))?.unwrap_or_default();
            let record = Record::parse(&header, segment, offset).map_err(|error| {
                StoreError::Damaged(format!("segment {segment}: {error}").into())
            })?;
            let Some(record) = record else {
                let next = next_record(&*file, segment, offset, end)?;
                let Some(next) = next else { break };
                offset = next;
                continue;
            };
            offset += record.size();
            let row = self.index().location(&record.key)?;
            let is_carried = |row: &Location| {
                record.keep_until >= row.keep_until && row.keep_until >= now && !row.quarantined
            };
            if let Some(row) = row.filter(is_carried)
                && self.recorded_lease(&record.key, &row)? < row.keep_until
            {
                found.insert(record.key);
            }
        }
        Ok(found.into_iter().collect())
    }

    /// Scans up to `limit` shards after `after` for unexpired leases that exceed the shard's own record.
    pub(crate) fn extended_shards(
        &self,
        after: Option<&ShardKey>,
        limit: usize,
        now: LogTime,
    ) -> Result<ExtendedShards, StoreError> {
        let scanned = self.index().shards_after(after, limit)?;
        let mut shards = Vec::new();
        for key in &scanned {
            let Some(row) = self.find(key)?.filter(|row| row.keep_until >= now) else { continue };
            if self.recorded_lease(key, &row)? < row.keep_until {
                shards.push(*key);
            }
        }
        Ok(ExtendedShards { shards, last: scanned.last().copied() })
    }
}
