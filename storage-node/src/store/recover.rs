//! Crash recovery: validates the segment headers and replays the records that the index has not seen.

use std::collections::BTreeMap;

use coffer_model::chunk::{SealedChunk, ShardKey};
use coffer_model::id::NodeId;

use super::{StoreError, disk_error, location_of, unless_damaged};
use crate::disk::{Disk, Segment};
use crate::index::{Index, IndexBatch, Location, Totals};
use crate::record::{
    Header, Kind, RECORD_ALIGNMENT, RECORD_HEADER_BYTES, Record, SEGMENT_HEADER_BYTES,
};

/// Records indexed per batch during recovery.
const RECOVERED_PER_BATCH: usize = 16_384;
/// Maximum segments moved aside in one start. More indicates a volume that an operator should inspect before anything
/// is changed.
pub(super) const ASIDE_PER_START_MAX: usize = 16;
/// Block size when searching for the next valid record.
pub(super) const SEARCH_BYTES: usize = 64 << 10;

/// Returns this node's segments, ascending. A segment with a damaged header is moved aside, and its shards are fetched
/// again.
pub(super) fn valid_segments<D: Disk>(
    disk: &D,
    index: &Index,
    node: &NodeId,
) -> Result<Vec<u64>, StoreError> {
    let (mut valid, mut damaged) = (Vec::new(), Vec::new());
    for number in disk.segments().map_err(disk_error)? {
        let segment = disk.open(number)?;
        let found = unless_damaged(segment.read(0, 64))?;
        match Header::of(&found.unwrap_or_default(), number, node) {
            Header::Ours => valid.push(number),
            Header::Damaged => damaged.push(number),
            Header::Foreign => {
                let why = format!("segment {number}: the header was not written by this node");
                return Err(StoreError::Damaged(why.into()));
            }
        }
    }
    if damaged.len() > ASIDE_PER_START_MAX {
        let why = format!("the headers of {} segments are damaged", damaged.len());
        return Err(StoreError::Damaged(why.into()));
    }
    for number in damaged {
        // Update the index first. A segment that disappears before that is handled the same way at the next start.
        let lost = index.mark_lost(number, 0)?;
        disk.set_aside(number).map_err(disk_error)?;
        tracing::error!(
            segment = number,
            shards = lost,
            "a segment header is damaged; moving the segment aside and fetching its chunks again"
        );
    }
    Ok(valid)
}

/// Indexes the records after a segment's indexed offset, and returns the end of the last one.
pub(super) fn recover<S: Segment>(
    index: &Index,
    segment: &S,
    number: u64,
    is_last: bool,
    totals: &mut Totals,
) -> Result<u64, StoreError> {
    let damaged = |why: &str| StoreError::Damaged(format!("segment {number}: {why}").into());
    let length = segment.length().map_err(disk_error)?;
    let mut at = match index.indexed(number)? {
        Some(indexed) if indexed <= length => indexed,
        Some(indexed) => {
            let lost = index.mark_lost(number, length)?;
            tracing::error!(
                segment = number,
                indexed,
                length,
                shards = lost,
                "a segment is truncated"
            );
            SEGMENT_HEADER_BYTES
        }
        None => SEGMENT_HEADER_BYTES,
    };
    // In a full scan, an invalid record may be corruption rather than the end, so search past it.
    let is_full_scan = at == SEGMENT_HEADER_BYTES;
    let mut replayed: BTreeMap<ShardKey, Location> = BTreeMap::new();
    while at + RECORD_HEADER_BYTES as u64 <= length {
        let header = unless_damaged(segment.read(at, RECORD_HEADER_BYTES))?;
        let is_unreadable = header.is_none();
        let header = header.unwrap_or_default();
        let record = Record::parse(&header, number, at);
        let record = record.map_err(|error| damaged(&error.to_string()))?;
        let Some(record) = record.filter(|record| at + record.size() <= length) else {
            let should_search = is_full_scan || is_unreadable;
            let next = if should_search { next_record(segment, number, at, length)? } else { None };
            let Some(next) = next else {
                if is_unreadable {
                    // Never overwrite unreadable bytes: treat the segment as full.
                    at = length;
                }
                break;
            };
            tracing::warn!(segment = number, offset = at, next, "skipping damaged records");
            at = next;
            continue;
        };
        let existing = match replayed.get(&record.key) {
            Some(location) => Some(*location),
            None => index.location(&record.key)?,
        };
        let payload = match record.kind {
            Kind::Shard => payload(segment, &record, at)?,
            Kind::Extension => Payload::Good(Vec::new()),
        };
        let payload = match payload {
            Payload::Good(payload) => payload,
            Payload::Torn => {
                // A torn record is the tail of an unacknowledged flush, or was corrupted later.
                tracing::warn!(segment = number, offset = at, "skipping a torn record");
                at += record.size();
                continue;
            }
            Payload::Unreadable => {
                tracing::warn!(
                    chunk = %record.key.chunk,
                    segment = number,
                    offset = at,
                    "cannot read a stored chunk; marking it as missing"
                );
                let location = location_of(&record, number, at);
                let has_good_copy_elsewhere =
                    existing.is_some_and(|it| !it.quarantined && !it.is_record_of(&location));
                if !has_good_copy_elsewhere {
                    if existing.is_none() {
                        totals.shards += 1;
                        totals.bytes += u64::from(record.length);
                    }
                    let keep_until = existing
                        .map_or(record.keep_until, |it| it.keep_until.max(record.keep_until));
                    let location = Location { quarantined: true, keep_until, ..location };
                    replayed.insert(record.key, location);
                }
                at += record.size();
                continue;
            }
        };
        if is_last {
            // After a failed sync the record may be only in the page cache, marked clean. Rewrite it so that the next
            // sync persists it.
            segment.write(at, &header).map_err(disk_error)?;
            segment.write(at + RECORD_HEADER_BYTES as u64, &payload).map_err(disk_error)?;
        }
        let keep_until =
            existing.map_or(record.keep_until, |it| it.keep_until.max(record.keep_until));
        match (record.kind, existing) {
            (Kind::Shard, _) => {
                if existing.is_none() {
                    totals.shards += 1;
                    totals.bytes += u64::from(record.length);
                }
                let location = location_of(&record, number, at);
                replayed.insert(record.key, Location { keep_until, ..location });
            }
            (Kind::Extension, Some(location)) => {
                replayed.insert(record.key, Location { keep_until, ..location });
            }
            (Kind::Extension, None) => {}
        }
        at += record.size();
        if replayed.len() >= RECOVERED_PER_BATCH {
            // Do not record progress during a full scan: a resumed scan would mistake later damage for the end.
            let up_to = if is_full_scan { SEGMENT_HEADER_BYTES } else { at };
            sync_and_index(index, segment, number, up_to, std::mem::take(&mut replayed), *totals)?;
        }
    }
    sync_and_index(index, segment, number, at, replayed, *totals)?;
    Ok(at)
}

/// Finds the first valid record after the invalid one at the given offset. Headers of an unknown version are ignored,
/// because a client can forge them inside a payload.
pub(super) fn next_record<S: Segment>(
    segment: &S,
    number: u64,
    offset: u64,
    length: u64,
) -> Result<Option<u64>, StoreError> {
    let mut from = offset + RECORD_ALIGNMENT as u64;
    while from + RECORD_HEADER_BYTES as u64 <= length {
        let bytes =
            usize::try_from((length - from).min(SEARCH_BYTES as u64)).map_err(disk_error)?;
        let block = unless_damaged(segment.read(from, bytes))?;
        let Some(block) = block else {
            // Skip the unreadable block. Its chunks are found missing through the feed.
            from += SEARCH_BYTES as u64;
            continue;
        };
        for header in block.windows(RECORD_HEADER_BYTES).step_by(RECORD_ALIGNMENT) {
            if is_record(header, number, from, length) {
                return Ok(Some(from));
            }
            from += RECORD_ALIGNMENT as u64;
        }
    }
    Ok(None)
}

fn is_record(header: &[u8], number: u64, offset: u64, length: u64) -> bool {
    let record = Record::parse(header, number, offset);
    record.is_ok_and(|record| record.is_some_and(|record| offset + record.size() <= length))
}

/// Syncs the replayed records, then indexes them.
fn sync_and_index<S: Segment>(
    index: &Index,
    segment: &S,
    number: u64,
    offset: u64,
    replayed: BTreeMap<ShardKey, Location>,
    totals: Totals,
) -> Result<(), StoreError> {
    if !replayed.is_empty() {
        segment.sync().map_err(disk_error)?;
    }
    let shards = replayed.into_iter().collect();
    let batch = IndexBatch {
        shards,
        totals: Some(totals),
        indexed: vec![(number, offset)],
        ..IndexBatch::default()
    };
    Ok(index.write(&batch)?)
}

/// The payload of a record.
enum Payload {
    Good(Vec<u8>),
    /// The payload does not match the chunk ID.
    Torn,
    /// The disk returned an error.
    Unreadable,
}

fn payload<S: Segment>(segment: &S, record: &Record, offset: u64) -> Result<Payload, StoreError> {
    let length = usize::try_from(record.length).map_err(disk_error)?;
    let read = unless_damaged(segment.read(offset + RECORD_HEADER_BYTES as u64, length))?;
    Ok(match read.map(|bytes| SealedChunk::check(record.key.chunk, bytes)) {
        Some(Ok(chunk)) => Payload::Good(chunk.into_bytes()),
        Some(Err(_)) => Payload::Torn,
        None => Payload::Unreadable,
    })
}
