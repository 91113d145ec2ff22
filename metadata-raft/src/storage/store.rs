//! A member's RocksDB: column families for the Raft log, Raft metadata and the state machine's tables, sharing one
//! write-ahead log. The key and value layout is specified in `docs/formats/raft-store.md`.
//!
//! Votes and log entries are durable before they are acknowledged. An entry's changes and the applied index are written
//! atomically but not synced: the next synced append makes them durable, and anything lost in a crash is replayed from
//! the log.
//!
//! The tables alternate between two generations. A snapshot is received into the unused one, and a single synced write
//! makes it current and purges the entries that it covers. A crash leaves either the old or the new state; the next
//! start removes the other generation's rows.
//!
//! A separate file ([`mark`]) records how far the store is durable, so that a store that has lost synced writes is
//! rejected.
//!
//! A failed write poisons the store, because the disk's contents are then unknown: writes stop, the member exits and
//! the next start recovers. A failed read does the same, since the other members still have the data.

mod compaction;
mod erasure;
mod failure;
mod first_keys;
mod mark;
mod options;
mod restart;
mod staging;
mod tree;

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use coffer_metadata_core::state::{CORE_VERSION_MAX, meta as core_meta};
use coffer_metadata_core::tables::{Changes, Rows};
use coffer_metadata_core::{Table, TableError, Tables};
use coffer_model::encoding::{Malformed, decode, encode};
use coffer_model::id::{ClusterId, MemberId};
use coffer_service::observe::metrics::Histogram;
use parking_lot::{Mutex, RwLock};
use rocksdb::{
    BoundColumnFamily, Cache, ColumnFamilyDescriptor, DBWithThreadMode, Direction, IteratorMode,
    MultiThreaded, ReadOptions, SnapshotWithThreadMode, WriteBatch, WriteOptions,
};
use tokio::sync::watch;
use tokio::time::timeout;

pub(crate) use self::erasure::ErasureError;
use self::failure::Failure;
pub(crate) use self::failure::Poison;
pub use self::failure::StoreError;
use self::first_keys::FirstKeys;
use self::mark::DurableMark;
use self::options::{block_cache, column_options, database_options};
pub(crate) use self::staging::Staging;
pub(crate) use self::tree::{INDEX_STEP, TreeError};
use crate::storage::codec::{decode_generation, decode_log_id, encode_flag};

/// The version of the layout of column families, keys and values.
const FORMAT_VERSION: u16 = 2;
/// The oldest readable version. It had no generations and never purged entries, so upgrading it only takes updating the
/// version number.
const FORMAT_VERSION_MIN: u16 = 1;
/// How long to wait for an index to be applied. Raft purges right after handing over a snapshot, whose installation is
/// one write, so anything longer is a hang.
const APPLIED_TIMEOUT: Duration = Duration::from_secs(30);
const MARK_FILE: &str = "durable";
/// The column family of log entries: index (big-endian) → entry.
const LOG: &str = "raft.log";
/// The column family of Raft metadata.
const META: &str = "raft.meta";
/// Prefix of the column families of generation 0.
const CORE: &str = "core.";
/// RocksDB properties that add up to the size of the log, including blob files.
const LOG_SIZE_PROPERTIES: [&str; 2] = ["rocksdb.estimate-live-data-size", BLOB_FILE_BYTES];
/// RocksDB property for the size of SST files.
const TABLE_FILE_BYTES: &str = "rocksdb.live-sst-files-size";
/// RocksDB properties for the size of blob files and of their garbage.
const BLOB_FILE_BYTES: &str = "rocksdb.live-blob-file-size";
const BLOB_GARBAGE_BYTES: &str = "rocksdb.live-blob-file-garbage-size";

/// Keys of [`META`].
mod key {
    pub(super) const STORE: &[u8] = b"store";
    pub(super) const VOTE: &[u8] = b"vote";
    pub(super) const COMMITTED: &[u8] = b"committed";
    pub(super) const PURGED: &[u8] = b"purged";
    pub(super) const APPLIED: &[u8] = b"applied";
    pub(super) const MEMBERSHIP: &[u8] = b"membership";
    pub(super) const GENERATION: &[u8] = b"generation";
    pub(super) const CATCHING_UP: &[u8] = b"catching_up";
    pub(super) const RESTORED: &[u8] = b"restored";
    pub(super) const NOTES_PURGES: &[u8] = b"notes_purges";
    /// Followed by a Raft index.
    pub(super) const PURGE_NOTE: &[u8] = b"erase/";
}

/// A key in the Raft metadata column family.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Meta {
    Vote,
    Committed,
    Purged,
    Applied,
    Membership,
    Generation,
    /// Present while a restored member waits to be accepted.
    Restored,
}

impl Meta {
    const fn key(self) -> &'static [u8] {
        match self {
            Self::Vote => key::VOTE,
            Self::Committed => key::COMMITTED,
            Self::Purged => key::PURGED,
            Self::Applied => key::APPLIED,
            Self::Membership => key::MEMBERSHIP,
            Self::Generation => key::GENERATION,
            Self::Restored => key::RESTORED,
        }
    }
}

/// Multi-threaded mode, because column families are created and dropped while the store is open.
type Db = DBWithThreadMode<MultiThreaded>;

type Column<'a> = Arc<BoundColumnFamily<'a>>;

pub(crate) struct Store {
    db: Db,
    mark: DurableMark,
    cache: Cache,
    /// The current generation. Held during column family lookups, so that it cannot be dropped meanwhile.
    columns: RwLock<Columns>,
    applied: watch::Sender<Option<u64>>,
    /// The number of snapshots installed.
    installed: watch::Sender<u64>,
    /// Alive while a snapshot is staged. Held while the other generation is dropped.
    staging: Mutex<Weak<Columns>>,
    /// Held during manual compactions, which change the options of their column family.
    compacting: Mutex<()>,
    /// Set once compactions are cancelled, which they do not report.
    is_closing: AtomicBool,
    first_keys: FirstKeys,
    tree_nodes: tree::NodeCache,
    /// Sync latency histogram, once registered.
    syncs: OnceLock<Histogram>,
    poison: Poison,
    /// Set to the error message if this binary is too old to apply the log. Raft may report only that its state machine
    /// has stopped.
    pub(crate) outdated: OnceLock<String>,
    /// Injects write failures in tests.
    #[cfg(test)]
    pub(crate) fault: Mutex<Option<WriteFault>>,
}

/// The column families of one generation of the tables.
#[derive(Debug)]
struct Columns {
    generation: u64,
    /// Indexed by table number.
    names: Vec<String>,
}

impl Columns {
    fn of(generation: u64) -> Self {
        let prefix = match generation {
            0 => CORE.to_owned(),
            later => format!("core@{later}."),
        };
        let names = Table::ALL.iter().map(|table| format!("{prefix}{}", table.name())).collect();
        Self { generation, names }
    }

    fn name(&self, table: Table) -> &str {
        &self.names[usize::from(table as u8)]
    }

    /// The other generation, into which a snapshot is received.
    fn next(&self) -> Self {
        Self::of(self.generation ^ 1)
    }
}

/// Whether a column family holds a state machine table, in any generation.
fn is_table_family(name: &str) -> bool {
    generation_of(name).is_some()
}

/// The generation of a table's column family.
fn generation_of(name: &str) -> Option<u64> {
    if name.starts_with(CORE) {
        return Some(0);
    }
    let (generation, _) = name.strip_prefix("core@")?.split_once('.')?;
    generation.parse().ok()
}

/// The approximate extent of the Raft log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LogExtent {
    pub(crate) first: u64,
    pub(crate) last: u64,
    /// Size on disk.
    pub(crate) bytes: u64,
}

/// An injected write failure.
#[cfg(test)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WriteFault {
    /// Nothing was written.
    FailsBeforeWrite,
    /// The write succeeded but was reported as failed.
    FailsAfterWrite,
}

impl Store {
    /// Whether `path` contains a store, even a partly created one.
    pub(crate) fn exists(path: &Path) -> bool {
        path.join("CURRENT").exists()
    }

    /// Opens the store in `path`, or creates it for this member and cluster.
    pub(crate) fn open(
        path: &Path,
        cluster: &ClusterId,
        member: MemberId,
    ) -> Result<Arc<Self>, StoreError> {
        let open_error = |source| StoreError::Open { path: path.to_owned(), source };
        let (options, cache) = (database_options(), block_cache());
        // RocksDB must be opened with all existing column families. The current generation is recorded in one of them.
        let found = match Self::exists(path) {
            true => Db::list_cf(&options, path).map_err(open_error)?,
            false => Vec::new(),
        };
        let mut names: BTreeSet<String> = found.into_iter().collect();
        names.remove("default");
        names.extend([LOG.to_owned(), META.to_owned()]);
        // Check read-only first: opening a truncated write-ahead log for writing would make the loss permanent.
        let mark = DurableMark::open(&path.join(MARK_FILE))?;
        if let Some(durable) = mark.durable() {
            let read_only =
                Db::open_cf_for_read_only(&options, path, &names, false).map_err(open_error)?;
            let found = read_only.latest_sequence_number();
            if found < durable {
                return Err(StoreError::Shortened { path: path.to_owned(), durable, found });
            }
        }
        // Create both generations now: for each column family created later, RocksDB rewrites and rereads the options
        // of all.
        let generations: BTreeSet<u64> =
            names.iter().filter_map(|name| generation_of(name)).collect();
        if generations.len() < 2 {
            let columns = Columns::of(generations.first().copied().unwrap_or(0));
            names.extend(columns.next().names.into_iter().chain(columns.names));
        }
        let families = names
            .iter()
            .map(|name| ColumnFamilyDescriptor::new(name, column_options(&cache, name)));
        let db = Db::open_cf_descriptors(&options, path, families).map_err(open_error)?;
        let store = Self {
            db,
            mark,
            cache,
            columns: RwLock::new(Columns::of(0)),
            applied: watch::Sender::new(None),
            installed: watch::Sender::new(0),
            staging: Mutex::default(),
            compacting: Mutex::default(),
            is_closing: AtomicBool::new(false),
            first_keys: FirstKeys::default(),
            tree_nodes: tree::node_cache(),
            syncs: OnceLock::new(),
            poison: Poison::default(),
            outdated: OnceLock::new(),
            #[cfg(test)]
            fault: Mutex::new(None),
        };
        store.claim(path, cluster, member)?;
        let generation = store.meta(Meta::Generation, decode_generation)?.unwrap_or(0);
        let columns = Columns::of(generation);
        store.check_core_version(&columns)?;
        // Rows in the other generation are left over from an interrupted or just installed snapshot.
        let next = columns.next();
        for name in names.iter().filter(|name| is_table_family(name)) {
            let is_spare = next.names.contains(name) && !store.has_rows(name)?;
            if !is_spare && !columns.names.contains(name) {
                store.drop_column(name)?;
            }
        }
        store.create_columns(&columns)?;
        *store.columns.write() = columns;
        let applied = store.meta(Meta::Applied, decode_log_id)?.flatten();
        store.applied.send_replace(applied.map(|id| id.index));
        store.note_earlier_purges()?;
        Ok(Arc::new(store))
    }

    /// Records the store's owner at the first start, and verifies it afterwards.
    fn claim(&self, path: &Path, cluster: &ClusterId, member: MemberId) -> Result<(), StoreError> {
        let write = |is_new: bool| {
            let mut batch = WriteBatch::default();
            let owner = encode(&(FORMAT_VERSION, *cluster, member));
            batch.put_cf(&self.family(META), key::STORE, owner);
            if is_new {
                batch.put_cf(&self.family(META), key::CATCHING_UP, encode_flag());
            }
            self.write(batch, Sync::Now)
        };
        let Some(bytes) = self.read("the owner", key::STORE)? else { return write(true) };
        let version = bytes.first_chunk::<2>().map_or(0, |version| u16::from_le_bytes(*version));
        if !(FORMAT_VERSION_MIN..=FORMAT_VERSION).contains(&version) {
            return Err(StoreError::UnknownVersion { path: path.to_owned(), found: version });
        }
        let (_, found_cluster, found_member): (u16, ClusterId, MemberId) =
            decode("owner", &bytes).map_err(|error| damaged("the owner", error))?;
        if (found_cluster, found_member) != (*cluster, member) {
            return Err(StoreError::Foreign {
                path: path.to_owned(),
                cluster: *cluster,
                member,
                found_cluster,
                found_member,
            });
        }
        if version < FORMAT_VERSION { write(false) } else { Ok(()) }
    }

    /// Rejects a state whose core version this binary does not support.
    fn check_core_version(&self, columns: &Columns) -> Result<(), StoreError> {
        let what = "the version of the state machine";
        let Some(column) = self.db.cf_handle(columns.name(Table::Meta)) else { return Ok(()) };
        let bytes = self.db.get_cf(&column, core_meta::CORE_VERSION);
        let Some(bytes) = bytes.map_err(|error| damaged(what, error))? else { return Ok(()) };
        match decode(what, &bytes).map_err(|error| damaged(what, error))? {
            found if found > CORE_VERSION_MAX => Err(StoreError::LaterState { found }),
            _ => Ok(()),
        }
    }

    pub(crate) const fn poison(&self) -> &Poison {
        &self.poison
    }

    /// Whether the store started empty and may still lack entries committed before its creation.
    pub(crate) fn is_catching_up(&self) -> Result<bool, StoreError> {
        Ok(self.read("whether the member catches up", key::CATCHING_UP)?.is_some())
    }

    /// Durably records that the store has caught up.
    pub(crate) fn note_caught_up(&self) -> Result<(), StoreError> {
        let mut batch = WriteBatch::default();
        batch.delete_cf(&self.family(META), key::CATCHING_UP);
        self.write(batch, Sync::Now)
    }

    /// Changes whenever a snapshot is installed.
    pub(crate) fn installed(&self) -> watch::Receiver<u64> {
        self.installed.subscribe()
    }

    pub(crate) fn applied_index(&self) -> Option<u64> {
        *self.applied.borrow()
    }

    pub(crate) fn meta<T>(
        &self,
        meta: Meta,
        read: impl FnOnce(&[u8]) -> Result<T, Malformed>,
    ) -> Result<Option<T>, StoreError> {
        let Some(bytes) = self.read("a Raft value", meta.key())? else { return Ok(None) };
        read(&bytes).map(Some).map_err(|error| damaged("a Raft value", error))
    }

    pub(crate) fn put_meta(&self, batch: &mut WriteBatch, meta: Meta, value: &[u8]) {
        batch.put_cf(&self.family(META), meta.key(), value);
    }

    pub(crate) fn put_entry(&self, batch: &mut WriteBatch, index: u64, entry: &[u8]) {
        batch.put_cf(&self.family(LOG), index.to_be_bytes(), entry);
    }

    /// Adds the removal of the log entries in `from..to` to a batch.
    pub(crate) fn remove_entries(&self, batch: &mut WriteBatch, from: u64, to: u64) {
        batch.delete_range_cf(&self.family(LOG), from.to_be_bytes(), to.to_be_bytes());
    }

    /// Reclaims the space of purged entries by deleting whole files. This ignores RocksDB snapshots, which is safe
    /// because views never read the Raft log.
    pub(crate) fn reclaim_purged_entries(&self, upto: u64) -> Result<(), StoreError> {
        self.check_not_poisoned()?;
        let (from, to) = (0u64.to_be_bytes(), upto.to_be_bytes());
        let log = self.family(LOG);
        self.guarded(|| self.db.delete_file_in_range_cf(&log, from, to).map_err(Failure::from))
    }

    /// Cancels flushes and compactions, so that closing does not wait for them.
    pub(crate) fn cancel_background_work(&self) {
        self.is_closing.store(true, Ordering::SeqCst);
        self.db.cancel_all_background_work(false);
    }

    pub(crate) fn put_changes(&self, batch: &mut WriteBatch, changes: Changes) {
        for ((table, key), value) in changes {
            match value {
                Some(value) => {
                    if FirstKeys::is_for(table) {
                        self.first_keys.put(table, &key);
                    }
                    batch.put_cf(&self.column(table), key, value);
                }
                None => batch.delete_cf(&self.column(table), key),
            }
        }
    }

    /// The stored entries in `from..to`, limited to `bytes_max` but at least one if any exist.
    pub(crate) fn entries(
        &self,
        from: u64,
        to: u64,
        bytes_max: usize,
    ) -> Result<Vec<Vec<u8>>, StoreError> {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(to.to_be_bytes());
        let start = from.to_be_bytes();
        let mode = IteratorMode::From(&start, Direction::Forward);
        let (mut entries, mut bytes) = (Vec::new(), 0usize);
        if from >= to {
            return Ok(entries);
        }
        for row in self.db.iterator_cf_opt(&self.family(LOG), options, mode) {
            let (_, value) = row.map_err(|error| self.read_error("the Raft log", error))?;
            bytes = bytes.saturating_add(value.len());
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(value.into_vec());
        }
        Ok(entries)
    }

    pub(crate) fn last_entry(&self) -> Result<Option<Vec<u8>>, StoreError> {
        let last = self.db.iterator_cf(&self.family(LOG), IteratorMode::End).next();
        last.transpose()
            .map(|row| row.map(|(_, value)| value.into_vec()))
            .map_err(|error| self.read_error("the Raft log", error))
    }

    /// The extent of the Raft log; `None` if it is empty.
    pub(crate) fn log_extent(&self) -> Result<Option<LogExtent>, StoreError> {
        let log = self.family(LOG);
        let edge = |mode| -> Result<Option<u64>, StoreError> {
            let row = self.db.iterator_cf(&log, mode).next().transpose();
            let Some((key, _)) = row.map_err(|error| self.read_error("the Raft log", error))?
            else {
                return Ok(None);
            };
            let key = <[u8; 8]>::try_from(&key[..]).map_err(|error| damaged("the Raft log", error));
            key.map(|key| Some(u64::from_be_bytes(key)))
        };
        let (Some(first), Some(last)) = (edge(IteratorMode::Start)?, edge(IteratorMode::End)?)
        else {
            return Ok(None);
        };
        let mut bytes = 0u64;
        for property in LOG_SIZE_PROPERTIES {
            let value = self.db.property_int_value_cf(&log, property);
            let value = value.map_err(|error| damaged("the size of the Raft log", error))?;
            bytes = bytes.saturating_add(value.unwrap_or(0));
        }
        Ok(Some(LogExtent { first, last, bytes }))
    }

    /// Publishes the applied index to waiters.
    pub(crate) fn note_applied(&self, index: u64) {
        self.applied.send_replace(Some(index));
    }

    /// Waits, with a timeout, until `index` is applied.
    pub(crate) async fn applied_upto(&self, index: u64) -> Result<(), StoreError> {
        let mut applied = self.applied.subscribe();
        let reached = timeout(APPLIED_TIMEOUT, applied.wait_for(|at| *at >= Some(index)));
        let reached = tokio::select! {
            () = self.poison.poisoned() => return self.check_not_poisoned(),
            reached = reached => matches!(reached, Ok(Ok(_))),
        };
        if reached { Ok(()) } else { Err(StoreError::NotApplied { index }) }
    }

    /// Prepares the staging tables for a snapshot, removing any leftovers. Only one snapshot may be staged at a time.
    pub(crate) fn begin_staging(self: &Arc<Self>) -> Result<Staging, StoreError> {
        let mut staging = self.staging.lock();
        self.drop_other_columns()?;
        let next = Arc::new(self.next_columns());
        self.create_columns(&next)?;
        *staging = Arc::downgrade(&next);
        Ok(Staging { store: Arc::clone(self), columns: next })
    }

    /// Drops the other generation's rows. Empty tables are kept for the next snapshot, because creating and dropping
    /// column families is slow.
    pub(crate) fn drop_other_generation(&self) -> Result<(), StoreError> {
        let _staging = self.staging.lock();
        self.drop_other_columns()
    }

    /// Drops the rows of a snapshot whose transfer was interrupted.
    fn drop_abandoned_staging(&self) -> Result<(), StoreError> {
        let staging = self.staging.lock();
        if staging.strong_count() == 0 { self.drop_other_columns() } else { Ok(()) }
    }

    fn drop_other_columns(&self) -> Result<(), StoreError> {
        // Held so that the generations cannot swap meanwhile.
        let columns = self.columns.read();
        for name in columns.next().names {
            if self.has_rows(&name)? {
                self.drop_column(&name)?;
            }
        }
        Ok(())
    }

    /// Whether a column family exists and is not empty.
    fn has_rows(&self, name: &str) -> Result<bool, StoreError> {
        let Some(column) = self.db.cf_handle(name) else { return Ok(false) };
        let first = self.db.iterator_cf(&column, IteratorMode::Start).next().transpose();
        Ok(first.map_err(|error| self.read_error("a table", error))?.is_some())
    }

    fn drop_column(&self, name: &str) -> Result<(), StoreError> {
        self.check_not_poisoned()?;
        self.guarded(|| self.db.drop_cf(name).map_err(Failure::from))
    }

    fn create_columns(&self, columns: &Columns) -> Result<(), StoreError> {
        self.check_not_poisoned()?;
        for name in &columns.names {
            if self.db.cf_handle(name).is_none() {
                let options = column_options(&self.cache, name);
                let create = || self.db.create_cf(name, &options).map_err(Failure::from);
                self.guarded(create)?;
            }
        }
        Ok(())
    }

    fn next_columns(&self) -> Columns {
        self.columns.read().next()
    }

    /// Writes a batch atomically. With [`Sync::Now`], it and all earlier writes are durable on return. A failure
    /// poisons the store.
    pub(crate) fn write(&self, batch: WriteBatch, sync: Sync) -> Result<(), StoreError> {
        self.check_not_poisoned()?;
        let mut options = WriteOptions::default();
        options.set_sync(sync == Sync::Now);
        // Each change in the batch gets a sequence number after the latest. An empty batch must not raise the mark: the
        // latest number may belong to a write that bypassed the write-ahead log.
        let changes = batch.len() as u64;
        let durable = self.db.latest_sequence_number().saturating_add(changes);
        self.guarded(|| {
            let timed = self.syncs.get().filter(|_| sync == Sync::Now);
            let _timed = timed.map(Histogram::start_timer);
            self.db.write_opt(batch, &options)?;
            match sync {
                Sync::Now if changes > 0 => self.mark.raise(durable).map_err(Failure::of_disk),
                _ => Ok(()),
            }
        })
    }

    /// Records the latency of synced writes in a histogram.
    pub(crate) fn time_syncs(&self, syncs: Histogram) {
        // Called once, at startup.
        let _ = self.syncs.set(syncs);
    }

    /// The store's size on disk, excluding the write-ahead log.
    pub(crate) fn bytes(&self) -> u64 {
        let names = self.columns.read().names.clone();
        let columns = names.iter().map(String::as_str).chain([LOG, META]);
        let bytes = columns.filter_map(|name| {
            let column = self.db.cf_handle(name)?;
            let sizes = [TABLE_FILE_BYTES, BLOB_FILE_BYTES].into_iter();
            let sizes = sizes.map(|size| self.db.property_int_value_cf(&column, size));
            Some(sizes.filter_map(|size| size.ok().flatten()).sum::<u64>())
        });
        bytes.sum()
    }

    /// Syncs the durability mark, so that it lags the store only slightly after a power failure.
    pub(crate) fn sync_mark(&self) -> Result<(), StoreError> {
        self.check_not_poisoned()?;
        self.guarded(|| self.mark.sync().map_err(Failure::of_disk))
    }

    /// Makes everything written so far durable.
    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        self.check_not_poisoned()?;
        self.guarded(|| self.db.flush_wal(true).map_err(Failure::from))
    }

    /// Flushes the write-ahead log without syncing, so that a simulated crash can keep part of it.
    #[cfg(test)]
    pub(crate) fn flush_without_sync(&self) {
        self.db.flush_wal(false).expect("the disk of a test does not fail by itself");
    }

    fn check_not_poisoned(&self) -> Result<(), StoreError> {
        match self.poison.reason() {
            Some(reason) => Err(StoreError::Poisoned(reason.to_owned())),
            None => Ok(()),
        }
    }

    /// Runs a write and poisons the store if it fails.
    fn guarded(&self, write: impl FnOnce() -> Result<(), Failure>) -> Result<(), StoreError> {
        #[cfg(test)]
        let written = match *self.fault.lock() {
            Some(WriteFault::FailsBeforeWrite) => {
                Err(Failure::of_disk("no space left on the device"))
            }
            Some(WriteFault::FailsAfterWrite) => {
                write().and_then(|()| Err(Failure::of_disk("input/output error")))
            }
            None => write(),
        };
        #[cfg(not(test))]
        let written = write();
        written.map_err(|failure| {
            let reason = failure.reason.clone();
            self.poison.fail(failure);
            StoreError::Poisoned(reason)
        })
    }

    /// Poisons the store after a read failure, and returns the reason.
    fn read_failed(&self, error: rocksdb::Error) -> String {
        let failure = Failure::from(error);
        let reason = failure.reason.clone();
        self.poison.fail(failure);
        reason
    }

    fn table_error(&self, error: rocksdb::Error) -> TableError {
        TableError(self.read_failed(error))
    }

    fn read_error(&self, what: &'static str, error: rocksdb::Error) -> StoreError {
        StoreError::Read { what, reason: self.read_failed(error) }
    }

    fn read(&self, what: &'static str, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.db.get_cf(&self.family(META), key).map_err(|error| self.read_error(what, error))
    }

    fn family(&self, name: &str) -> Column<'_> {
        self.db.cf_handle(name).expect("the database was opened with all its column families")
    }

    fn column(&self, table: Table) -> Column<'_> {
        let columns = self.columns.read();
        self.family(columns.name(table))
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("path", &self.db.path()).finish_non_exhaustive()
    }
}

/// When a write is durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Sync {
    /// Before the write returns.
    Now,
    /// With the next synced write.
    Later,
}

fn damaged(what: &'static str, error: impl fmt::Display) -> StoreError {
    StoreError::Read { what, reason: error.to_string() }
}

/// Reads the live state. Only the state machine, the sole writer, may do this; all other readers use a [`View`].
impl Tables for Store {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        self.db.get_cf(&self.column(table), key).map_err(|error| self.table_error(error))
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, TableError> {
        let column = self.column(table);
        let rows = |from: &[u8]| {
            scan(|options, mode| self.db.iterator_cf_opt(&column, options, mode), from, to, limit)
                .map_err(|error| self.table_error(error))
        };
        if !FirstKeys::is_for(table) || limit == 0 {
            return rows(from);
        }
        let first = self.first_keys.of(table).unwrap_or_default();
        if from > first.as_slice() {
            return rows(from);
        }
        let found = rows(&first)?;
        self.first_keys.found(table, found.first().map(|(key, _)| key.as_slice()), to);
        Ok(found)
    }
}

fn scan<'a, D: rocksdb::DBAccess + 'a>(
    rows: impl FnOnce(ReadOptions, IteratorMode<'_>) -> rocksdb::DBIteratorWithThreadMode<'a, D>,
    from: &[u8],
    to: &[u8],
    limit: usize,
) -> Result<Rows, rocksdb::Error> {
    if from >= to {
        return Ok(Vec::new());
    }
    let mut options = ReadOptions::default();
    options.set_iterate_upper_bound(to);
    rows(options, IteratorMode::From(from, Direction::Forward))
        .take(limit)
        .map(|row| row.map(|(key, value)| (key.into_vec(), value.into_vec())))
        .collect()
}

/// A RocksDB snapshot, with handles that keep its generation's column families alive.
struct Pinned<'a> {
    snapshot: SnapshotWithThreadMode<'a, Db>,
    columns: Vec<Column<'a>>,
    meta: Column<'a>,
}

impl<'a> Pinned<'a> {
    fn of(store: &'a Store) -> Self {
        let columns = store.columns.read();
        Self {
            // Taken under the lock, so that snapshot and generation match.
            snapshot: store.db.snapshot(),
            columns: columns.names.iter().map(|name| store.family(name)).collect(),
            meta: store.family(META),
        }
    }

    fn column(&self, table: Table) -> &Column<'a> {
        &self.columns[usize::from(table as u8)]
    }
}

self_cell::self_cell!(
    struct PinnedStore {
        owner: Arc<Store>,
        #[covariant]
        dependent: Pinned,
    }
);

/// A consistent point-in-time view of the state. It keeps the store open.
pub(crate) struct View(PinnedStore);

impl View {
    pub(crate) fn of(store: &Arc<Store>) -> Self {
        Self(PinnedStore::new(Arc::clone(store), |store| Pinned::of(store)))
    }

    pub(crate) fn meta<T>(
        &self,
        meta: Meta,
        read: impl FnOnce(&[u8]) -> Result<T, Malformed>,
    ) -> Result<Option<T>, StoreError> {
        let what = "a Raft value";
        let pinned = self.0.borrow_dependent();
        let bytes = pinned.snapshot.get_cf(&pinned.meta, meta.key());
        let read_error = |error| self.0.borrow_owner().read_error(what, error);
        let Some(bytes) = bytes.map_err(read_error)? else { return Ok(None) };
        read(&bytes).map(Some).map_err(|error| damaged(what, error))
    }

    /// The rows of a table from `from` onwards, until `bytes_max` is reached; at least one if any exist. Bypasses the
    /// block cache, because each row is read only once.
    pub(crate) fn rows(
        &self,
        table: Table,
        from: &[u8],
        bytes_max: usize,
    ) -> Result<Rows, StoreError> {
        let pinned = self.0.borrow_dependent();
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        let mode = IteratorMode::From(from, Direction::Forward);
        let (mut rows, mut bytes) = (Rows::new(), 0usize);
        for row in pinned.snapshot.iterator_cf_opt(pinned.column(table), options, mode) {
            let read_error = |error| self.0.borrow_owner().read_error("a table", error);
            let (key, value) = row.map_err(read_error)?;
            bytes = bytes.saturating_add(key.len()).saturating_add(value.len());
            rows.push((key.into_vec(), value.into_vec()));
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(rows)
    }
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View").finish_non_exhaustive()
    }
}

impl Tables for View {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        let pinned = self.0.borrow_dependent();
        let found = pinned.snapshot.get_cf(pinned.column(table), key);
        found.map_err(|error| self.0.borrow_owner().table_error(error))
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, TableError> {
        let pinned = self.0.borrow_dependent();
        let column = pinned.column(table);
        let rows = |options, mode: IteratorMode<'_>| {
            pinned.snapshot.iterator_cf_opt(column, options, mode)
        };
        scan(rows, from, to, limit).map_err(|error| self.0.borrow_owner().table_error(error))
    }
}

/// All rows of all tables, for tests.
#[cfg(test)]
pub(crate) fn all_rows(view: &View) -> Vec<(Table, Vec<u8>, Vec<u8>)> {
    let rows = |table| view.rows(table, &[], usize::MAX).expect("the store can be read");
    let all = Table::ALL.into_iter();
    all.flat_map(|table| rows(table).into_iter().map(move |(key, value)| (table, key, value)))
        .collect()
}

#[cfg(test)]
mod tests;
