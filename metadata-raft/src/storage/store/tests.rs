//! Runs openraft's storage test suite, and tests what it does not cover.
#![allow(clippy::result_large_err)]

use std::fmt::Debug;
use std::ops::RangeBounds;
use std::path::PathBuf;

use futures_util::FutureExt;
use openraft::storage::{LogFlushed, RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::testing::{StoreBuilder, Suite};
use openraft::{
    CommittedLeaderId, EntryPayload, LogState, OptionalSend, RaftLogReader, StorageHelper,
};
use tempfile::TempDir;

use coffer_metadata_core::Command;
use coffer_model::log::SystemOp;

use super::*;
use crate::storage::integrity::Integrity;
use crate::storage::log::LogStore;
use crate::storage::machine::Machine;
use crate::storage::types::{Entry, LogId, Proposal, StorageError, TypeConfig, Vote};

const CLUSTER: ClusterId = ClusterId::from_bytes([1; 32]);
const ME: MemberId = MemberId::from_u64(7);

struct Builder;

fn stores(dir: &TempDir) -> (Arc<Store>, LogStore, Machine) {
    let store = Store::open(dir.path(), &CLUSTER, ME).unwrap();
    let log = LogStore::new(Arc::clone(&store)).unwrap();
    let machine =
        Machine::new(Arc::clone(&store), CLUSTER, Arc::new(Integrity::open(dir.path(), false)));
    (store, log, machine)
}

/// A log wrapper that purges unapplied entries, as the suite requires. The real log would wait for them to be applied.
struct ContractLog(LogStore);

impl RaftLogReader<TypeConfig> for ContractLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        self.0.try_get_log_entries(range).await
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        self.0.limited_get_log_entries(start, end).await
    }
}

impl RaftLogStorage<TypeConfig> for ContractLog {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        self.0.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.0.get_log_reader().await
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        self.0.save_vote(vote).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        self.0.read_vote().await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        self.0.save_committed(committed).await
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        self.0.read_committed().await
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
        self.0.append(entries, callback).await
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.0.truncate(log_id).await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.0.remove_upto(log_id).await
    }
}

impl StoreBuilder<TypeConfig, ContractLog, Machine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, ContractLog, Machine), StorageError> {
        let dir = tempfile::tempdir().unwrap();
        let (_, log, machine) = stores(&dir);
        Ok((dir, ContractLog(log), machine))
    }
}

type Contract = Suite<TypeConfig, ContractLog, Machine, Builder, TempDir>;

/// Runs the whole suite except `transfer_snapshot`, which assumes that a local snapshot handle can be installed
/// elsewhere. `snapshot::tests` covers transfers.
#[tokio::test]
async fn store_passes_openraft_suite() {
    macro_rules! check {
        ($($part:ident),* $(,)?) => {
            $({
                let (_dir, log, machine) = Builder.build().await.unwrap();
                let kept = Contract::$part(log, machine).await;
                assert!(kept.is_ok(), "{}: {kept:?}", stringify!($part));
            })*
        };
    }
    check!(
        last_membership_in_log_initial,
        last_membership_in_log,
        last_membership_in_log_multi_step,
        get_membership_initial,
        get_membership_from_log_and_empty_sm,
        get_membership_from_empty_log_and_sm,
        get_membership_from_log_le_sm_last_applied,
        get_membership_from_log_gt_sm_last_applied_1,
        get_membership_from_log_gt_sm_last_applied_2,
        get_initial_state_without_init,
        get_initial_state_with_state,
        get_initial_state_last_log_gt_sm,
        get_initial_state_last_log_lt_sm,
        get_initial_state_log_ids,
        get_initial_state_re_apply_committed,
        get_initial_state_membership_from_log_and_sm,
        snapshot_meta,
        save_vote,
        get_log_entries,
        limited_get_log_entries,
        try_get_log_entry,
        initial_logs,
        get_log_state,
        get_log_id,
        last_id_in_log,
        last_applied_state,
        purge_logs_upto_0,
        purge_logs_upto_5,
        purge_logs_upto_20,
        delete_logs_since_11,
        delete_logs_since_0,
        append_to_log,
        apply_single,
        apply_multiple,
    );
}

fn entry(index: u64, payload: EntryPayload<TypeConfig>) -> Entry {
    Entry { log_id: LogId::new(CommittedLeaderId::new(1, 7), index), payload }
}

fn commands(index: u64, bytes: usize) -> Entry {
    let commands = vec![Command::Submission(vec![0; bytes])];
    entry(index, EntryPayload::Normal(Proposal::new(&commands)))
}

#[tokio::test]
async fn log_vote_and_state_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let vote = Vote::new_committed(1, 7);
    let entries = || vec![entry(0, EntryPayload::Blank), commands(1, 10), commands(2, 100_000)];
    {
        let (_store, mut log, mut machine) = stores(&dir);
        log.save_vote(&vote).await.unwrap();
        log.blocking_append(entries()).await.unwrap();
        let replies = machine.apply(entries()[..2].to_vec()).await.unwrap();
        // An invalid command gets a reply but is not logged.
        assert_eq!(replies.iter().map(|replies| replies.0.len()).collect::<Vec<_>>(), [0, 1]);
    }
    let (_store, mut log, mut machine) = stores(&dir);
    // The vote is restored, but as uncommitted.
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(1, 7)));
    let state = log.get_log_state().await.unwrap();
    assert_eq!(state.last_log_id.map(|id| id.index), Some(2));
    assert_eq!(machine.applied_state().await.unwrap().0.map(|id| id.index), Some(1));
    let read = log.try_get_log_entries(0..10).await.unwrap();
    for (read, written) in read.iter().zip(entries()) {
        assert_eq!((read.log_id, &read.payload), (written.log_id, &written.payload));
    }
}

#[tokio::test]
async fn committed_entries_are_replayed_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    let (_store, mut log, mut machine) = stores(&dir);
    let entries: Vec<Entry> = (0..100).map(|index| commands(index, 1)).collect();
    log.save_vote(&Vote::new_committed(1, 7)).await.unwrap();
    log.blocking_append(entries.clone()).await.unwrap();
    machine.apply(entries[..10].to_vec()).await.unwrap();
    log.save_committed(Some(entries[90].log_id)).await.unwrap();
    StorageHelper::new(&mut log, &mut machine).get_initial_state().await.unwrap();
    assert_eq!(machine.applied_state().await.unwrap().0, Some(entries[90].log_id));
}

#[tokio::test]
async fn limited_read_returns_at_least_one_entry() {
    let dir = tempfile::tempdir().unwrap();
    let (_store, mut log, _machine) = stores(&dir);
    let entries: Vec<Entry> = (0..6).map(|index| commands(index, 1_500_000)).collect();
    log.blocking_append(entries).await.unwrap();
    assert_eq!(log.limited_get_log_entries(0, 6).await.unwrap().len(), 2);
    log.blocking_append([commands(6, 5_000_000)]).await.unwrap();
    assert_eq!(log.limited_get_log_entries(6, 7).await.unwrap().len(), 1);
    assert_eq!(log.limited_get_log_entries(3, 3).await.unwrap().len(), 0);
}

/// An unacknowledged entry may or may not survive a restart, but a failed write is never acknowledged or followed by
/// another.
#[tokio::test]
async fn failed_write_poisons_store() {
    for (fault, surviving) in [(WriteFault::FailsBeforeWrite, 1), (WriteFault::FailsAfterWrite, 2)]
    {
        let dir = tempfile::tempdir().unwrap();
        {
            let (store, mut log, mut machine) = stores(&dir);
            log.blocking_append([commands(0, 1)]).await.unwrap();
            *store.fault.lock() = Some(fault);
            log.blocking_append([commands(1, 1)]).await.unwrap_err();
            *store.fault.lock() = None;
            assert!(store.poison().reason().is_some());
            store.poison().poisoned().await;
            log.blocking_append([commands(1, 1)]).await.unwrap_err();
            log.save_vote(&Vote::new(9, 7)).await.unwrap_err();
            machine.apply([commands(0, 1)]).await.unwrap_err();
            assert!(matches!(store.sync(), Err(StoreError::Poisoned(_))));
        }
        let (_store, mut log, mut machine) = stores(&dir);
        assert_eq!(log.try_get_log_entries(..).await.unwrap().len(), surviving, "{fault:?}");
        assert_eq!(log.read_vote().await.unwrap(), None);
        assert_eq!(machine.applied_state().await.unwrap().0, None);
    }
}

/// Writes a row, corrupts its file, and checks that reading it fails and poisons the store.
fn assert_corruption_poisons(family: &str, fails: impl Fn(&Arc<Store>, &[u8]) -> bool) {
    let key = 0u64.to_be_bytes();
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), &CLUSTER, ME).unwrap();
    let mut batch = WriteBatch::default();
    batch.put_cf(&store.family(family), key, [7; 500]);
    store.write(batch, Sync::Now).unwrap();
    store.db.flush_cf(&store.family(family)).unwrap();
    let files = store.db.live_files().unwrap();
    let file = files.iter().find(|file| file.column_family_name == family).unwrap();
    let path = dir.path().join(file.name.trim_start_matches('/'));
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[12] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    assert!(store.poison().error().is_none(), "{family}");
    assert!(fails(&store, &key), "{family}");
    assert!(matches!(store.poison().error(), Some(StoreError::Damaged(_))), "{family}");
}

/// Corruption found by any kind of read is reported as damage, which a restart would not fix.
#[test]
fn corruption_on_read_poisons_store() {
    let columns = Columns::of(0);
    let table = columns.name(Table::Usage);
    assert_corruption_poisons(table, |store, key| View::of(store).get(Table::Usage, key).is_err());
    assert_corruption_poisons(table, |store, key| {
        View::of(store).scan(Table::Usage, key, &[u8::MAX], 1).is_err()
    });
    assert_corruption_poisons(LOG, |store, _| store.entries(0, 1, usize::MAX).is_err());
}

#[tokio::test]
async fn undecodable_entry_stops_state_machine() {
    let dir = tempfile::tempdir().unwrap();
    let (_store, _log, mut machine) = stores(&dir);
    let undecodable = Proposal::from_bytes(bytes::Bytes::from_static(&[9, 9]));
    machine.apply([entry(0, EntryPayload::Normal(undecodable))]).await.unwrap_err();
    assert_eq!(machine.applied_state().await.unwrap().0, None);
}

/// After each append, truncation and purge, compares range reads with those of a freshly opened log.
#[tokio::test]
async fn tail_cache_matches_disk() {
    async fn assert_matches_disk(store: &Arc<Store>, log: &mut LogStore, last: u64) {
        let mut disk = LogStore::new(Arc::clone(store)).unwrap();
        assert_eq!(log.get_log_state().await.unwrap(), disk.get_log_state().await.unwrap());
        let edges = (0..=last + 1).step_by(7).chain(last.saturating_sub(3)..=last + 2);
        for from in edges.clone() {
            for to in edges.clone().filter(|to| from <= *to) {
                let cached = log.try_get_log_entries(from..to).await.unwrap();
                assert!(
                    cached == disk.try_get_log_entries(from..to).await.unwrap(),
                    "{from}..{to}"
                );
                let cached = log.limited_get_log_entries(from, to).await.unwrap();
                let stored = disk.limited_get_log_entries(from, to).await.unwrap();
                assert!(
                    cached == stored,
                    "{from}..{to}: {} and {} entries",
                    cached.len(),
                    stored.len()
                );
            }
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let (store, mut log, _machine) = stores(&dir);
    let log_id = |index| entry(index, EntryPayload::Blank).log_id;
    log.blocking_append((0..40).map(|index| commands(index, 10))).await.unwrap();
    assert_matches_disk(&store, &mut log, 39).await;
    // Entries that exceed the message limit and the cache's byte limit.
    let large = (40..60).map(|index| commands(index, 700 << 10));
    log.blocking_append(large).await.unwrap();
    assert_matches_disk(&store, &mut log, 59).await;
    log.truncate(log_id(55)).await.unwrap();
    assert_matches_disk(&store, &mut log, 59).await;
    let others = (55..70).map(|index| commands(index, 20));
    log.blocking_append(others).await.unwrap();
    assert_matches_disk(&store, &mut log, 69).await;
    log.remove_upto(log_id(57)).await.unwrap();
    assert_matches_disk(&store, &mut log, 69).await;
    log.truncate(log_id(58)).await.unwrap();
    assert_matches_disk(&store, &mut log, 69).await;
    // More entries than the cache holds.
    log.blocking_append((58..400).map(|index| commands(index, 1))).await.unwrap();
    assert_matches_disk(&store, &mut log, 399).await;
    log.remove_upto(log_id(399)).await.unwrap();
    assert_matches_disk(&store, &mut log, 399).await;
    log.blocking_append((400..410).map(|index| commands(index, 1))).await.unwrap();
    assert_matches_disk(&store, &mut log, 409).await;
}

/// openraft requests a purge before the snapshot is installed; it must wait until the entries are applied.
#[tokio::test]
async fn purge_waits_until_entries_are_applied() {
    let dir = tempfile::tempdir().unwrap();
    let (store, mut log, mut machine) = stores(&dir);
    let entries: Vec<Entry> = (0..10).map(|index| commands(index, 10)).collect();
    log.blocking_append(entries.clone()).await.unwrap();
    machine.apply(entries[..5].to_vec()).await.unwrap();
    let mut reader = log.clone();
    {
        let mut purge = std::pin::pin!(log.purge(entries[7].log_id));
        assert!(purge.as_mut().now_or_never().is_none(), "it waits");
        assert_eq!(reader.try_get_log_entries(..).await.unwrap().len(), 10);
        machine.apply(entries[5..7].to_vec()).await.unwrap();
        assert!(purge.as_mut().now_or_never().is_none(), "it waits for the last one too");
        machine.apply(entries[7..].to_vec()).await.unwrap();
        purge.await.unwrap();
    }
    assert_eq!(reader.try_get_log_entries(..).await.unwrap().len(), 2);
    // A crash image has the state that the purged entries produced.
    let image = tempfile::tempdir().unwrap();
    coffer_simulation::copy_dir(dir.path(), image.path());
    let (_copy, mut copied_log, mut copied_machine) = stores(&image);
    let state = copied_log.get_log_state().await.unwrap();
    assert_eq!(state.last_purged_log_id, Some(entries[7].log_id));
    assert!(copied_machine.applied_state().await.unwrap().0 >= state.last_purged_log_id);

    // A poisoned store fails the purge immediately.
    store.poison().set("no more".to_owned());
    log.purge(entries[9].log_id).await.unwrap_err();
    assert_eq!(reader.try_get_log_entries(..).await.unwrap().len(), 2);
}

/// A version 1 store opens intact and is upgraded. `testdata/store-v1` is the crash image of a member with one user and
/// three files.
#[tokio::test]
async fn version_1_store_opens() {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/store-v1");
    let dir = tempfile::tempdir().unwrap();
    coffer_simulation::copy_dir(&fixture, dir.path());
    let cluster = "5fb2c89e61b689327547a310137e784101ce8d2e512d0cdf30b82d6e2bbb8f35";
    let cluster = ClusterId::from_bytes(hex::decode(cluster).unwrap().try_into().unwrap());
    let member = MemberId::from_u64(1329073796422030518);
    for _ in 0..2 {
        let store = Store::open(dir.path(), &cluster, member).unwrap();
        let (mut all, rows) = (Vec::new(), all_rows(&View::of(&store)));
        for (table, key, value) in &rows {
            all.push(*table as u8);
            for part in [key, value] {
                all.extend_from_slice(&u32::try_from(part.len()).unwrap().to_le_bytes());
                all.extend_from_slice(part);
            }
        }
        let hash = coffer_model::hash::Hash::of("test rows", &all).to_string();
        assert_eq!(
            (rows.len(), hash.as_str()),
            (55, "4ac2b88c16691c795bea39f42f874b87ae346a52603ebc8e185c0aff8c7bbff1")
        );
        let mut log = LogStore::new(Arc::clone(&store)).unwrap();
        let state = log.get_log_state().await.unwrap();
        assert_eq!((state.last_purged_log_id, state.last_log_id.unwrap().index), (None, 6));
        assert_eq!(log.try_get_log_entries(..).await.unwrap().len(), 7);
        assert!(log.read_vote().await.unwrap().is_some());
        let owner = store.read("the owner", key::STORE).unwrap().unwrap();
        assert_eq!(owner[..2], FORMAT_VERSION.to_le_bytes());
    }
}

#[test]
fn foreign_or_newer_store_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    assert!(!Store::exists(dir.path()));
    drop(Store::open(dir.path(), &CLUSTER, ME).unwrap());
    assert!(Store::exists(dir.path()));
    let other = ClusterId::from_bytes([2; 32]);
    for (cluster, member) in [(&other, ME), (&CLUSTER, MemberId::from_u64(8))] {
        let error = Store::open(dir.path(), cluster, member).unwrap_err();
        assert!(matches!(error, StoreError::Foreign { .. }), "{error}");
    }
    {
        let store = Store::open(dir.path(), &CLUSTER, ME).unwrap();
        let mut batch = WriteBatch::default();
        batch.put_cf(&store.family(META), key::STORE, encode(&(3u16, CLUSTER, ME)));
        store.write(batch, Sync::Now).unwrap();
    }
    let error = Store::open(dir.path(), &CLUSTER, ME).unwrap_err();
    assert!(matches!(error, StoreError::UnknownVersion { found: 3, .. }), "{error}");
}

/// Applies the same changes to the store and to `MemoryTables` and compares reads, also through an earlier view.
#[test]
fn store_and_views_match_memory_tables() {
    use coffer_metadata_core::MemoryTables;

    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), &CLUSTER, ME).unwrap();
    let mut memory = MemoryTables::default();
    let mut write = |changes: Changes| {
        let mut batch = WriteBatch::default();
        store.put_changes(&mut batch, changes.clone());
        store.write(batch, Sync::Later).unwrap();
        memory.write(changes);
        memory.clone()
    };
    let mut changes = Changes::new();
    for key in [&b"a"[..], b"a\0", b"b", b"\xff", b"\xff\xff"] {
        changes.insert((Table::Entries, key.to_vec()), Some(key.to_vec()));
        changes.insert((Table::Pages, key.to_vec()), Some(vec![7; 4096]));
    }
    let before = write(changes);
    let view = View::of(&store);
    let after = write(Changes::from([
        ((Table::Entries, b"b".to_vec()), None),
        ((Table::Entries, b"c".to_vec()), Some(b"new".to_vec())),
    ]));
    let pairs: [(&dyn Tables, &MemoryTables); 2] = [(&view, &before), (&*store, &after)];
    for (ours, memory) in pairs {
        for table in [Table::Entries, Table::Pages, Table::Meta] {
            for key in [&b""[..], b"a", b"b", b"c", b"zz"] {
                assert_eq!(ours.get(table, key).unwrap(), memory.get(table, key).unwrap());
            }
            for (from, to) in
                [(&b""[..], &b"\xff\xff\xff"[..]), (b"a", b"b"), (b"b", b"a"), (b"a\0", b"c")]
            {
                for limit in [0, 1, 2, 100] {
                    let expected = memory.scan(table, from, to, limit).unwrap();
                    assert_eq!(ours.scan(table, from, to, limit).unwrap(), expected);
                }
            }
        }
    }
}

/// Uses a table as a queue and compares scans with `MemoryTables`, also across restarts.
#[test]
fn first_key_hints_preserve_scan_results() {
    use coffer_metadata_core::MemoryTables;

    let dir = tempfile::tempdir().unwrap();
    let (mut store, mut memory) =
        (Store::open(dir.path(), &CLUSTER, ME).unwrap(), MemoryTables::default());
    let mut state = 1u64;
    let mut random = |below: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % below
    };
    let table = Table::RepeatsByTime;
    let key = |number: u64| number.to_be_bytes().to_vec();
    let end = [u8::MAX; 9];
    for round in 1..400 {
        let mut changes = Changes::new();
        for _ in 0..random(5) {
            // Occasionally insert before all existing keys.
            let number = if random(20) == 0 { random(round * 10) } else { round * 10 + random(10) };
            changes.insert((table, key(number)), Some(Vec::new()));
        }
        for (first, _) in
            memory.scan(table, &[], &end, usize::try_from(random(5)).unwrap()).unwrap()
        {
            changes.insert((table, first), None);
        }
        let mut batch = WriteBatch::default();
        store.put_changes(&mut batch, changes.clone());
        store.write(batch, Sync::Later).unwrap();
        memory.write(changes);
        for (from, to) in [(0, round * 10), (random(round * 10), random(round * 10)), (0, 0)] {
            let limit = usize::try_from(random(4)).unwrap();
            let expected = memory.scan(table, &key(from), &key(to), limit).unwrap();
            assert_eq!(store.scan(table, &key(from), &key(to), limit).unwrap(), expected);
        }
        assert_eq!(
            store.scan(table, &[], &end, 1000).unwrap(),
            memory.scan(table, &[], &end, 1000).unwrap()
        );
        if round % 100 == 0 {
            drop(store);
            store = Store::open(dir.path(), &CLUSTER, ME).unwrap();
        }
    }
}

#[test]
fn tick_before_genesis_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), &CLUSTER, ME).unwrap();
    let command = Command::System(SystemOp::Tick { readings: vec![] });
    let prepared = coffer_metadata_core::Prepared::new(&CLUSTER, command);
    let mut tables = coffer_metadata_core::Overlay::new(&*store);
    coffer_metadata_core::apply(&mut tables, &prepared).unwrap();
    assert!(tables.into_changes().is_empty());
}

/// The newest write-ahead log file in a directory.
fn newest_log(dir: &Path) -> PathBuf {
    let files = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    files.filter(|path| path.extension().is_some_and(|it| it == "log")).max().unwrap()
}

/// A torn unsynced record is dropped and synced ones survive. Damage to synced records is rejected.
#[test]
fn torn_wal_tail_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let (intact, cut) = (dir.path().join("whole"), dir.path().join("cut"));
    let store = Store::open(&intact, &CLUSTER, ME).unwrap();
    let length = || std::fs::metadata(newest_log(&intact)).unwrap().len();
    let put = |index, sync| {
        let mut batch = WriteBatch::default();
        store.put_entry(&mut batch, index, &[7; 100]);
        store.write(batch, sync).unwrap();
    };
    put(1, Sync::Now);
    let synced = length();
    put(2, Sync::Later);
    let written = length();
    assert!(synced < written);
    drop(store);

    let open = |end: u64, zeros: bool| {
        coffer_simulation::copy_dir(&intact, &cut);
        let file = std::fs::OpenOptions::new().write(true).open(newest_log(&cut)).unwrap();
        file.set_len(end).unwrap();
        if zeros {
            file.set_len(written).unwrap();
        }
        let opened = Store::open(&cut, &CLUSTER, ME);
        let entries = opened.map(|store| store.entries(0, u64::MAX, usize::MAX).unwrap().len());
        std::fs::remove_dir_all(&cut).unwrap();
        entries
    };
    assert_eq!(open(written, false).unwrap(), 2);
    for end in (synced..written).step_by(29) {
        assert_eq!(open(end, false).unwrap(), 1, "{end} of {written}");
    }
    // A file system may keep the length of unsynced data but lose its bytes.
    assert_eq!(open(synced.midpoint(written), true).unwrap(), 1);
    assert!(matches!(open(synced / 2, true), Err(StoreError::Shortened { .. })), "it was synced");
}

/// A store with a truncated write-ahead log is rejected unchanged, and opens once the log is restored. A damaged mark
/// is ignored.
#[test]
fn truncated_store_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let put = |store: &Store, number: u64| {
        let mut batch = WriteBatch::default();
        store.put_entry(&mut batch, number, &[7; 100]);
        store.write(batch, Sync::Now).unwrap();
    };
    let logs = || -> Vec<PathBuf> {
        let files = std::fs::read_dir(dir.path()).unwrap().map(|it| it.unwrap().path());
        files.filter(|it| it.extension().is_some_and(|it| it == "log")).collect()
    };
    drop(Store::open(dir.path(), &CLUSTER, ME).unwrap());
    let store = Store::open(dir.path(), &CLUSTER, ME).unwrap();
    for number in 1..=20 {
        put(&store, number);
    }
    drop(store);
    let log = logs().into_iter().max_by_key(|it| std::fs::metadata(it).unwrap().len()).unwrap();
    let intact = std::fs::read(&log).unwrap();
    for kept in [intact.len() - 10, intact.len() / 2] {
        std::fs::write(&log, &intact[..kept]).unwrap();
        let error = Store::open(dir.path(), &CLUSTER, ME).unwrap_err();
        assert!(matches!(error, StoreError::Shortened { .. }), "{error}");
        assert!(std::fs::read(&log).unwrap() == intact[..kept], "it was changed");
    }
    std::fs::write(&log, &intact).unwrap();
    let store = Store::open(dir.path(), &CLUSTER, ME).unwrap();
    assert!(store.last_entry().unwrap().is_some());
    drop(store);
    for damaged in [&b""[..], &[0xff; 16], &[1; 40]] {
        std::fs::write(dir.path().join(MARK_FILE), damaged).unwrap();
        drop(Store::open(dir.path(), &CLUSTER, ME).unwrap());
    }
}

/// Deletes two thirds of the blobs and checks that their space is reclaimed while the rest survive.
#[tokio::test]
async fn garbage_collection_reclaims_blob_space() {
    const FILES: u64 = 3000;
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), &CLUSTER, ME).unwrap();
    let write = |changes: Changes| {
        let mut batch = WriteBatch::default();
        store.put_changes(&mut batch, changes);
        store.write(batch, Sync::Later).unwrap();
    };
    // Incompressible content.
    let content = |file: u64| -> Vec<u8> {
        (0..64u64)
            .flat_map(|at| {
                *coffer_model::hash::Hash::of("test", &[file, at].map(u64::to_le_bytes).concat())
                    .as_bytes()
            })
            .collect()
    };
    let row = |file: u64| (Table::Versions, file.to_be_bytes().to_vec());
    let bytes = |property| {
        let column = store.db.cf_handle(Columns::of(0).name(Table::Versions)).unwrap();
        store.db.property_int_value_cf(&column, property).unwrap().unwrap()
    };
    let settle = || {
        let column = store.column(Table::Versions);
        store.db.flush_cf(&column).unwrap();
        store.db.compact_range_cf(&column, None::<&[u8]>, None::<&[u8]>);
    };
    write((0..FILES).map(|file| (row(file), Some(content(file)))).collect());
    settle();
    let all = bytes(BLOB_FILE_BYTES);
    assert!(all > FILES * 2048, "{all}");
    store.collect_garbage().unwrap();
    assert_eq!(bytes(BLOB_FILE_BYTES), all, "nothing was garbage");

    write((0..FILES).filter(|file| file % 3 != 0).map(|file| (row(file), None)).collect());
    settle();
    assert!(bytes(BLOB_GARBAGE_BYTES) > all / 2 && bytes(BLOB_FILE_BYTES) == all);
    store.collect_garbage().unwrap();
    let (left, garbage) = (bytes(BLOB_FILE_BYTES), bytes(BLOB_GARBAGE_BYTES));
    assert!(left < all / 2 && garbage < left / 2, "{left} of {all}, {garbage} of it garbage");
    let view = View::of(&store);
    for file in 0..FILES {
        let found = view.get(Table::Versions, &file.to_be_bytes()).unwrap();
        assert_eq!(found, (file % 3 == 0).then(|| content(file)));
    }
}
