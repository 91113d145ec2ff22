//! The RocksDB index: shard locations, the indexed offset of each segment, and missing and surplus chunks. Segments are
//! the source of truth and are replayed from the indexed offset at startup, so index writes are atomic but not synced.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_model::chunk::ShardKey;
use coffer_model::encoding::{decode, encode};
use coffer_model::id::ChunkId;
use coffer_model::time::LogTime;
use coffer_service::files::{PRIVATE_FILE, sync_directory, write_atomically};
use coffer_service::process::memory::cache_bytes;
use parking_lot::Mutex;
use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamilyDescriptor, DB, ErrorKind, IteratorMode, Options,
    ReadOptions, WriteBatch,
};

use crate::disk::open_file_budget;
use crate::history::Mark;
use crate::record::{RECORD_ALIGNMENT, RECORD_HEADER_BYTES};

const SHARDS: &str = "shards";
const META: &str = "meta";
const MISSING: &str = "missing";
const SURPLUS: &str = "surplus";
const FEED_CURSOR_KEY: &[u8] = b"cursor";
const MARK_KEY: &[u8] = b"mark";
/// The file with a backup of the newest metadata log entry seen (the mark). It survives RocksDB corruption, but not
/// removal of the index.
const MARK_FILE: &str = "coffer-mark";
/// The maximum age of the mark in `MARK_FILE`. The members do not release chunks younger than this.
const MARK_FILE_AGE_MAX: Duration = Duration::from_secs(60);
const TOTALS_KEY: &[u8] = b"totals";
const OWNER_KEY: &[u8] = b"owner";
/// The key of the scrub progress. It cannot be `scrub`, because keys that start with `s` belong to segments.
const SCRUB_PASS_KEY: &[u8] = b"pass";
const PROVEN_KEY: &[u8] = b"proven";
const SEGMENT_PREFIX: u8 = b's';
/// Maximum open SST files.
const OPEN_FILES_MAX: usize = 128;
/// Rows per write when marking shards as lost, to bound memory.
const LOST_PER_BATCH: usize = 4096;

/// The position and lease of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct Location {
    pub(crate) segment: u64,
    /// The record's offset in the segment.
    pub(crate) offset: u64,
    pub(crate) length: u32,
    pub(crate) keep_until: LogTime,
    /// The shard is corrupt and counts as absent until it is rewritten.
    pub(crate) quarantined: bool,
}

impl Location {
    /// Whether both locations refer to the same record.
    pub(crate) fn is_record_of(&self, other: &Self) -> bool {
        (self.segment, self.offset) == (other.segment, other.offset)
    }

    /// Where the shard ends in its segment.
    pub(crate) fn end(&self) -> u64 {
        let header = RECORD_HEADER_BYTES as u64;
        self.offset.saturating_add(header).saturating_add(u64::from(self.length))
    }
}

/// The progress of a scrub pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct ScrubPass {
    /// Start time, in ms since the Unix epoch.
    pub(crate) began_unix_ms: u64,
    /// The last shard scrubbed; `None` at the start.
    pub(crate) after: Option<ShardKey>,
}

/// The number of missing chunks, and how many of them are quarantined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Missing {
    pub(crate) chunks: u64,
    pub(crate) quarantined: u64,
}

/// The timestamp of a quarantined chunk in the missing list. Zero skips the grace period, since no upload is in flight.
pub(crate) const QUARANTINED: u64 = 0;

/// The layout version and feed position at which this node verified that it holds all its assigned chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct Proven {
    pub(crate) layout: u64,
    pub(crate) position: u64,
}

/// The number and total size of the stored shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct Totals {
    pub(crate) shards: u64,
    pub(crate) bytes: u64,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum IndexError {
    #[error("the index failed")]
    Rocks(#[from] rocksdb::Error),
    #[error("the index contains invalid data: {0}")]
    Damaged(String),
}

fn damaged(why: impl std::fmt::Display) -> IndexError {
    IndexError::Damaged(why.to_string())
}

pub(crate) struct Index {
    db: DB,
    /// Why the index rejects writes until it is reopened. A corrupt index is rebuilt then.
    fault: OnceLock<&'static str>,
    path: PathBuf,
    /// When the mark was last written to its file.
    mark_saved_at: Mutex<Option<Instant>>,
}

/// A page of shards from the index, in key order.
pub(crate) struct ShardPage {
    pub(crate) shards: Vec<(ShardKey, Location)>,
    /// The last shard scanned; `None` at the end of the index.
    pub(crate) last: Option<ShardKey>,
}

/// Updates to the missing and surplus lists and the feed cursor.
#[derive(Clone, Copy, Default)]
pub(crate) struct ChunkUpdates<'a> {
    /// Chunks assigned to this node but absent.
    pub(crate) missing: &'a [ChunkId],
    pub(crate) noticed_unix_ms: u64,
    /// Chunks assigned to this node, which are removed from the surplus list.
    pub(crate) expected: &'a [ChunkId],
    /// Chunks stored but not assigned to this node.
    pub(crate) surplus: &'a [ChunkId],
    /// The new feed cursor.
    pub(crate) cursor: Option<u64>,
}

/// An atomic update of the index.
#[derive(Default)]
pub(crate) struct IndexBatch {
    /// Locations to write. Quarantined ones are also marked as missing.
    pub(crate) shards: Vec<(ShardKey, Location)>,
    /// Chunks that have a good copy again and leave the missing list.
    pub(crate) repaired: Vec<ChunkId>,
    /// Shards to remove, including from the missing and surplus lists.
    pub(crate) deleted: Vec<ShardKey>,
    pub(crate) totals: Option<Totals>,
    /// Segment and the offset up to which it is indexed.
    pub(crate) indexed: Vec<(u64, u64)>,
}

/// The extension given to a corrupt index when it is moved aside, replacing any earlier one.
const DAMAGED_EXTENSION: &str = "damaged";
/// Whether an error means corruption. Other errors may be transient and do not trigger a rebuild.
fn is_damage(error: &rocksdb::Error) -> bool {
    matches!(error.kind(), ErrorKind::Corruption | ErrorKind::InvalidArgument)
}

/// Reads the mark from its backup file.
fn read_mark_file(path: &Path) -> Option<Mark> {
    let bytes = std::fs::read(path.join(MARK_FILE)).ok()?;
    decode("mark", &bytes).ok()
}

impl Index {
    /// Opens the index. A corrupt one is moved aside and replaced by an empty one, to be rebuilt from the segments.
    pub(crate) fn open(path: &Path) -> Result<Self, IndexError> {
        let index = Self::open_or_rebuild(path)?;
        // RocksDB silently drops a corrupt tail of its write-ahead log, which may have held the mark.
        if let Some(saved) = read_mark_file(path)
            && index.mark()?.is_none_or(|mark| mark.sequence < saved.sequence)
        {
            index.set_mark(&saved)?;
        }
        Ok(index)
    }

    fn open_or_rebuild(path: &Path) -> Result<Self, IndexError> {
        let found = Self::open_db(path).and_then(|index| index.verify().map(|()| index));
        let why = match found {
            Err(error) if index_exists(path) => error,
            other => return other,
        };
        // Create the replacement first, to rule out a failure of the whole disk.
        let staging = path.with_extension("anew");
        let damaged_path = path.with_extension(DAMAGED_EXTENSION);
        let io = |error: std::io::Error| damaged(format!("{why}, and cannot be rebuilt: {error}"));
        remove_if_exists(&staging).map_err(io)?;
        let fresh = Self::open_db(&staging)?;
        if let Some(mark) = read_mark_file(path) {
            fresh.set_mark(&mark)?;
        }
        drop(fresh);
        remove_if_exists(&damaged_path).map_err(io)?;
        std::fs::rename(path, &damaged_path).map_err(io)?;
        std::fs::rename(&staging, path).map_err(io)?;
        let folder = path.parent().unwrap_or(path);
        sync_directory(folder).map_err(io)?;
        tracing::error!(
            why = describe_error(&why),
            "the index is damaged; moving it aside and rebuilding it from the segments"
        );
        Self::open_db(path)
    }

    fn open_db(path: &Path) -> Result<Self, IndexError> {
        let cache = Cache::new_lru_cache(cache_bytes(24 << 20));
        let mut block = BlockBasedOptions::default();
        block.set_block_cache(&cache);
        block.set_cache_index_and_filter_blocks(true);
        block.set_bloom_filter(10.0, false);
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_block_based_table_factory(&block);
        options.set_write_buffer_size(8 << 20);
        options.set_max_write_buffer_number(2);
        options.set_db_write_buffer_size(cache_bytes(24 << 20));
        let open_files = open_file_budget(OPEN_FILES_MAX);
        options.set_max_open_files(i32::try_from(open_files).unwrap_or(i32::MAX));
        // More threads would be spawned at every start, for only a few files.
        options.set_max_file_opening_threads(1);
        options.set_keep_log_file_num(2);
        options.set_max_total_wal_size(32 << 20);
        let families = [SHARDS, META, MISSING, SURPLUS]
            .map(|name| ColumnFamilyDescriptor::new(name, options.clone()));
        let db = DB::open_cf_descriptors(&options, path, families)?;
        let (path, mark_saved_at) = (path.to_owned(), Mutex::default());
        Ok(Self { db, fault: OnceLock::new(), path, mark_saved_at })
    }

    /// Reads the whole index, so that corruption is found at startup rather than while serving.
    fn verify(&self) -> Result<(), IndexError> {
        for family in [SHARDS, META, MISSING, SURPLUS] {
            let mut options = ReadOptions::default();
            options.fill_cache(false);
            let family = self.family(family);
            for row in self.db.iterator_cf_opt(family, options, IteratorMode::Start) {
                row?;
            }
        }
        Ok(())
    }

    /// Why the index rejects writes until it is reopened, if it does.
    pub(crate) fn fault(&self) -> Option<&'static str> {
        self.fault.get().copied()
    }

    /// Records a read error. Corruption is permanent, so it sets the fault.
    fn read_failed(&self, error: rocksdb::Error) -> IndexError {
        if is_damage(&error) {
            // If a fault is already set, keep the earlier one.
            let _ = self.fault.set("its index is damaged");
        }
        IndexError::Rocks(error)
    }

    /// Records a write error. RocksDB accepts no further writes until it is reopened.
    fn write_failed(&self, error: rocksdb::Error) -> IndexError {
        let _ = self.fault.set("its index failed");
        IndexError::Rocks(error)
    }

    fn family(&self, name: &str) -> &rocksdb::ColumnFamily {
        self.db.cf_handle(name).expect("it was opened with all its families")
    }

    fn load<V: BorshDeserialize>(&self, family: &str, key: &[u8]) -> Result<Option<V>, IndexError> {
        let Some(bytes) =
            self.db.get_pinned_cf(self.family(family), key).map_err(|it| self.read_failed(it))?
        else {
            return Ok(None);
        };
        decode("index value", &bytes).map(Some).map_err(damaged)
    }

    /// The location of a shard, even if it is quarantined.
    pub(crate) fn location(&self, key: &ShardKey) -> Result<Option<Location>, IndexError> {
        self.load(SHARDS, &encode(key))
    }

    pub(crate) fn totals(&self) -> Result<Totals, IndexError> {
        Ok(self.load(META, TOTALS_KEY)?.unwrap_or_default())
    }

    pub(crate) fn indexed(&self, segment: u64) -> Result<Option<u64>, IndexError> {
        self.load(META, &segment_key(segment))
    }

    /// The segments that have an indexed offset, ascending.
    pub(crate) fn segments(&self) -> Result<Vec<u64>, IndexError> {
        let mode = IteratorMode::From(&[SEGMENT_PREFIX], rocksdb::Direction::Forward);
        let mut numbers = Vec::new();
        for row in self.db.iterator_cf(self.family(META), mode) {
            let (key, _) = row.map_err(|it| self.read_failed(it))?;
            let Some((&SEGMENT_PREFIX, number)) = key.split_first() else { break };
            let number = number.try_into().map_err(|_| damaged("a segment's key has 9 bytes"))?;
            numbers.push(u64::from_be_bytes(number));
        }
        Ok(numbers)
    }

    /// Handles a segment truncated at `end`: quarantines the shards beyond it, marks them as missing and clears the
    /// indexed offset. Returns their number.
    pub(crate) fn mark_lost(&self, segment: u64, end: u64) -> Result<u64, IndexError> {
        let mut lost = 0;
        let mut rows = WriteBatch::default();
        for row in self.db.iterator_cf(self.family(SHARDS), IteratorMode::Start) {
            let (key, value) = row.map_err(|it| self.read_failed(it))?;
            let shard: ShardKey = decode("shard key", &key).map_err(damaged)?;
            let location: Location = decode("location", &value).map_err(damaged)?;
            if location.segment != segment || location.end() <= end {
                continue;
            }
            lost += 1;
            let location = Location { quarantined: true, ..location };
            rows.put_cf(self.family(SHARDS), key, encode(&location));
            rows.put_cf(self.family(MISSING), shard.chunk.as_bytes(), encode(&QUARANTINED));
            if rows.len() >= LOST_PER_BATCH {
                self.db.write(std::mem::take(&mut rows)).map_err(|it| self.write_failed(it))?;
            }
        }
        // Clear the indexed offset last, so that an interrupted call is repeated at the next start.
        rows.delete_cf(self.family(META), segment_key(segment));
        self.db.write(rows).map_err(|it| self.write_failed(it))?;
        // Without a sync, a power failure could restore old rows that point into new data in a segment with the same
        // number.
        self.sync()?;
        Ok(lost)
    }

    /// Removes a segment's indexed offset.
    pub(crate) fn remove_segment(&self, segment: u64) -> Result<(), IndexError> {
        self.db
            .delete_cf(self.family(META), segment_key(segment))
            .map_err(|it| self.write_failed(it))
    }

    /// The live bytes of each segment: records of shards that are not quarantined.
    pub(crate) fn live_bytes(&self) -> Result<BTreeMap<u64, u64>, IndexError> {
        let mut live = BTreeMap::new();
        for row in self.db.iterator_cf(self.family(SHARDS), IteratorMode::Start) {
            let (_, value) = row.map_err(|it| self.read_failed(it))?;
            let location: Location = decode("location", &value).map_err(damaged)?;
            if !location.quarantined {
                let record =
                    (location.end() - location.offset).next_multiple_of(RECORD_ALIGNMENT as u64);
                *live.entry(location.segment).or_insert(0) += record;
            }
        }
        Ok(live)
    }

    /// Scans up to `scan_limit` shards after `after`, and returns the live ones in `segments`.
    pub(crate) fn shards_in(
        &self,
        segments: &BTreeSet<u64>,
        after: Option<&ShardKey>,
        scan_limit: usize,
    ) -> Result<ShardPage, IndexError> {
        let start = after.map(encode).unwrap_or_default();
        let mode = IteratorMode::From(&start, rocksdb::Direction::Forward);
        let (mut shards, mut last) = (Vec::new(), None);
        // The first row is usually `after` itself.
        for (count, row) in (0..).zip(self.db.iterator_cf(self.family(SHARDS), mode)) {
            if count > scan_limit {
                return Ok(ShardPage { shards, last });
            }
            let (key, value) = row.map_err(|it| self.read_failed(it))?;
            let key: ShardKey = decode("shard key", &key).map_err(damaged)?;
            let location: Location = decode("location", &value).map_err(damaged)?;
            if Some(&key) != after && !location.quarantined && segments.contains(&location.segment)
            {
                shards.push((key, location));
            }
            last = Some(key);
        }
        Ok(ShardPage { shards, last: None })
    }

    /// The ID of the node that owns the index; `None` before the first start.
    pub(crate) fn owner(&self) -> Result<Option<[u8; 16]>, IndexError> {
        self.load(META, OWNER_KEY)
    }

    pub(crate) fn set_owner(&self, owner: &[u8; 16]) -> Result<(), IndexError> {
        self.db
            .put_cf(self.family(META), OWNER_KEY, encode(owner))
            .map_err(|it| self.write_failed(it))
    }

    pub(crate) fn write(&self, batch: &IndexBatch) -> Result<(), IndexError> {
        let mut rows = WriteBatch::default();
        for (key, location) in &batch.shards {
            rows.put_cf(self.family(SHARDS), encode(key), encode(location));
            if location.quarantined {
                rows.put_cf(self.family(MISSING), key.chunk.as_bytes(), encode(&QUARANTINED));
            }
        }
        for chunk in &batch.repaired {
            rows.delete_cf(self.family(MISSING), chunk.as_bytes());
        }
        for key in &batch.deleted {
            rows.delete_cf(self.family(SHARDS), encode(key));
            rows.delete_cf(self.family(MISSING), key.chunk.as_bytes());
            rows.delete_cf(self.family(SURPLUS), key.chunk.as_bytes());
        }
        if let Some(totals) = &batch.totals {
            rows.put_cf(self.family(META), TOTALS_KEY, encode(totals));
        }
        for (segment, offset) in &batch.indexed {
            rows.put_cf(self.family(META), segment_key(*segment), encode(offset));
        }
        self.db.write(rows).map_err(|it| self.write_failed(it))
    }

    /// The feed position up to which every assigned chunk is stored or marked as missing.
    pub(crate) fn cursor(&self) -> Result<u64, IndexError> {
        Ok(self.load(META, FEED_CURSOR_KEY)?.unwrap_or(0))
    }

    /// The newest confirmed entry of the metadata log, if any.
    pub(crate) fn mark(&self) -> Result<Option<Mark>, IndexError> {
        self.load(META, MARK_KEY)
    }

    /// Durably stores the newest metadata log entry seen.
    pub(crate) fn set_mark(&self, mark: &Mark) -> Result<(), IndexError> {
        self.db
            .put_cf(self.family(META), MARK_KEY, encode(mark))
            .map_err(|it| self.write_failed(it))?;
        self.sync()?;
        let mut saved = self.mark_saved_at.lock();
        if saved.is_none_or(|saved| saved.elapsed() >= MARK_FILE_AGE_MAX) {
            match write_atomically(&self.path.join(MARK_FILE), &encode(mark), PRIVATE_FILE) {
                Ok(()) => *saved = Some(Instant::now()),
                Err(error) => tracing::warn!(%error, "the mark was saved only in the index"),
            }
        }
        Ok(())
    }

    /// Durably removes the mark from the index and from its backup file.
    pub(crate) fn remove_mark(&self) -> Result<(), IndexError> {
        let mut saved = self.mark_saved_at.lock();
        match std::fs::remove_file(self.path.join(MARK_FILE)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| sync_directory(&self.path)),
        }
        .map_err(|error| damaged(format!("cannot remove the mark: {error}")))?;
        *saved = None;
        self.db.delete_cf(self.family(META), MARK_KEY).map_err(|it| self.write_failed(it))?;
        self.sync()
    }

    /// Up to `limit` shards after `after`, in key order.
    pub(crate) fn shards_after(
        &self,
        after: Option<&ShardKey>,
        limit: usize,
    ) -> Result<Vec<ShardKey>, IndexError> {
        let start = after.map(encode).unwrap_or_default();
        let mode = IteratorMode::From(&start, rocksdb::Direction::Forward);
        let mut found = Vec::new();
        for row in self.db.iterator_cf(self.family(SHARDS), mode) {
            let (key, _) = row.map_err(|it| self.read_failed(it))?;
            let key: ShardKey = decode("shard key", &key).map_err(damaged)?;
            if Some(&key) != after {
                found.push(key);
            }
            if found.len() == limit {
                break;
            }
        }
        Ok(found)
    }

    /// The saved scrub progress.
    pub(crate) fn pass(&self) -> Result<Option<ScrubPass>, IndexError> {
        self.load(META, SCRUB_PASS_KEY)
    }

    pub(crate) fn set_pass(&self, pass: &ScrubPass) -> Result<(), IndexError> {
        self.db
            .put_cf(self.family(META), SCRUB_PASS_KEY, encode(pass))
            .map_err(|it| self.write_failed(it))
    }

    /// Applies `updates` atomically. Chunks already marked as missing or surplus keep their timestamp.
    pub(crate) fn note(&self, updates: &ChunkUpdates<'_>) -> Result<(), IndexError> {
        let mut rows = WriteBatch::default();
        for chunk in updates.missing {
            if !self.is_missing(chunk)? {
                let noticed = encode(&updates.noticed_unix_ms);
                rows.put_cf(self.family(MISSING), chunk.as_bytes(), noticed);
            }
        }
        for chunk in updates.expected {
            // Usually there is no such row, and an unconditional delete would leave a tombstone.
            if self.is_surplus(chunk)? {
                rows.delete_cf(self.family(SURPLUS), chunk.as_bytes());
            }
        }
        for chunk in updates.surplus {
            if self.surplus_since(chunk)?.is_none() {
                rows.put_cf(
                    self.family(SURPLUS),
                    chunk.as_bytes(),
                    encode(&updates.noticed_unix_ms),
                );
            }
        }
        if let Some(cursor) = updates.cursor {
            rows.put_cf(self.family(META), FEED_CURSOR_KEY, encode(&cursor));
        }
        self.db.write(rows).map_err(|it| self.write_failed(it))
    }

    pub(crate) fn is_missing(&self, chunk: &ChunkId) -> Result<bool, IndexError> {
        Ok(self
            .db
            .get_pinned_cf(self.family(MISSING), chunk.as_bytes())
            .map_err(|it| self.read_failed(it))?
            .is_some())
    }

    pub(crate) fn is_surplus(&self, chunk: &ChunkId) -> Result<bool, IndexError> {
        Ok(self
            .db
            .get_pinned_cf(self.family(SURPLUS), chunk.as_bytes())
            .map_err(|it| self.read_failed(it))?
            .is_some())
    }

    /// When a chunk was first marked as surplus. Rows from earlier releases have no timestamp.
    pub(crate) fn surplus_since(&self, chunk: &ChunkId) -> Result<Option<u64>, IndexError> {
        let row = self
            .db
            .get_pinned_cf(self.family(SURPLUS), chunk.as_bytes())
            .map_err(|it| self.read_failed(it))?;
        Ok(row.and_then(|row| decode("time", &row).ok()))
    }

    /// Removes chunks from the missing list.
    pub(crate) fn clear_missing(&self, chunks: &[ChunkId]) -> Result<(), IndexError> {
        let mut rows = WriteBatch::default();
        for chunk in chunks {
            rows.delete_cf(self.family(MISSING), chunk.as_bytes());
        }
        self.db.write(rows).map_err(|it| self.write_failed(it))
    }

    /// Up to `limit` missing chunks starting at `from`, with the time each was found missing.
    pub(crate) fn missing(
        &self,
        from: Option<&ChunkId>,
        limit: usize,
    ) -> Result<Vec<(ChunkId, u64)>, IndexError> {
        let start = from.map_or(&[][..], |chunk| chunk.as_bytes());
        let mode = IteratorMode::From(start, rocksdb::Direction::Forward);
        let mut found = Vec::new();
        for row in self.db.iterator_cf(self.family(MISSING), mode).take(limit) {
            let (key, value) = row.map_err(|it| self.read_failed(it))?;
            let chunk = ChunkId::try_from(key.as_ref()).map_err(damaged)?;
            found.push((chunk, decode("missing chunk", &value).map_err(damaged)?));
        }
        Ok(found)
    }

    /// Up to `limit` stored chunks after `after`, including quarantined ones.
    pub(crate) fn chunks_after(
        &self,
        after: Option<&ChunkId>,
        limit: usize,
    ) -> Result<Vec<ChunkId>, IndexError> {
        // With plain replication, each chunk is one shard.
        let shards = self.shards_after(after.map(|it| ShardKey::replica(*it)).as_ref(), limit)?;
        Ok(shards.into_iter().map(|shard| shard.chunk).collect())
    }

    /// Up to `limit` surplus chunks after `after`.
    pub(crate) fn surplus(
        &self,
        after: Option<&ChunkId>,
        limit: usize,
    ) -> Result<Vec<ChunkId>, IndexError> {
        let start = after.map_or(&[][..], |chunk| chunk.as_bytes());
        let mode = IteratorMode::From(start, rocksdb::Direction::Forward);
        let mut found = Vec::new();
        for row in self.db.iterator_cf(self.family(SURPLUS), mode) {
            if found.len() == limit {
                break;
            }
            let (key, _) = row.map_err(|it| self.read_failed(it))?;
            let chunk = ChunkId::try_from(key.as_ref()).map_err(damaged)?;
            if Some(&chunk) != after {
                found.push(chunk);
            }
        }
        Ok(found)
    }

    /// How many chunks are surplus, counted up to `limit`.
    pub(crate) fn count_surplus(&self, limit: usize) -> u64 {
        let rows = self.db.iterator_cf(self.family(SURPLUS), IteratorMode::Start);
        rows.take(limit).map(|_| 1).sum()
    }

    /// Estimates the total size of `count` surplus chunks and when the last can be deleted. Chunk IDs are hashes, so
    /// the first ones are a fair sample.
    pub(crate) fn measure_surplus(
        &self,
        count: u64,
        keep_ms: impl Fn(&ChunkId) -> u64,
    ) -> Result<(u64, u64), IndexError> {
        const SAMPLE: usize = 4096;
        let sample = self.surplus(None, SAMPLE)?;
        let (mut bytes, mut held_until_ms) = (0, 0);
        for chunk in &sample {
            if let Some(location) = self.location(&ShardKey::replica(*chunk))? {
                bytes += u64::from(location.length);
                let (since, keep_ms) =
                    (self.surplus_since(chunk)?.filter(|_| keep_ms(chunk) > 0), keep_ms(chunk));
                let kept_until_ms = since.map_or(0, |since| since.saturating_add(keep_ms));
                held_until_ms = location.keep_until.unix_ms().max(kept_until_ms).max(held_until_ms);
            }
        }
        Ok((bytes.saturating_mul(count) / (sample.len() as u64).max(1), held_until_ms))
    }

    /// The layout version and feed position at which this node last verified that it holds all its assigned chunks, if
    /// any.
    pub(crate) fn proven(&self) -> Result<Option<Proven>, IndexError> {
        self.load(META, PROVEN_KEY)
    }

    pub(crate) fn set_proven(&self, proven: &Proven) -> Result<(), IndexError> {
        self.db
            .put_cf(self.family(META), PROVEN_KEY, encode(proven))
            .map_err(|it| self.write_failed(it))
    }

    /// How many chunks are missing, counted up to `limit`.
    pub(crate) fn count_missing(&self, limit: usize) -> Missing {
        let mut missing = Missing::default();
        for row in self.db.iterator_cf(self.family(MISSING), IteratorMode::Start).take(limit) {
            missing.chunks += 1;
            let noticed = row.ok().and_then(|(_, noticed)| decode::<u64>("time", &noticed).ok());
            missing.quarantined += u64::from(noticed == Some(QUARANTINED));
        }
        missing
    }

    pub(crate) fn sync(&self) -> Result<(), IndexError> {
        self.db.flush_wal(true).map_err(|it| self.write_failed(it))
    }
}

/// Whether an index was ever created at `path`.
fn index_exists(path: &Path) -> bool {
    // RocksDB creates these files first, and at least one should survive any damage.
    ["CURRENT", "IDENTITY", "LOG"].iter().any(|file| path.join(file).exists())
}

fn remove_if_exists(folder: &Path) -> std::io::Result<()> {
    match std::fs::remove_dir_all(folder) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Formats an error with its source.
fn describe_error(error: &IndexError) -> String {
    match error {
        IndexError::Rocks(source) => format!("{error}: {source}"),
        IndexError::Damaged(_) => error.to_string(),
    }
}

fn segment_key(segment: u64) -> [u8; 9] {
    let mut key = [SEGMENT_PREFIX; 9];
    key[1..].copy_from_slice(&segment.to_be_bytes());
    key
}
