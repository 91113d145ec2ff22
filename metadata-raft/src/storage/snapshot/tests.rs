//! Tests of snapshot streaming, including corruption and crashes.

use std::collections::BTreeSet;
use std::path::Path;

use coffer_metadata_core::Tables;
use coffer_metadata_core::tables::Changes;
use coffer_model::id::MemberId;
use coffer_simulation::copy_dir;
use openraft::CommittedLeaderId;
use rocksdb::WriteBatch;
use tempfile::TempDir;
use tokio::sync::Semaphore;

use super::*;
use crate::storage::codec::{decode_log_id, decode_membership, encode_log_id};
use crate::storage::store::{Meta, Sync, WriteFault, all_rows};
use crate::storage::types::Membership;

const CLUSTER: ClusterId = ClusterId::from_bytes([1; 32]);
const SENDER: MemberId = MemberId::from_u64(7);
const RECEIVER: MemberId = MemberId::from_u64(8);

fn log_id(index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(2, 7), index)
}

fn header() -> Header {
    let voters = BTreeSet::from([7, 8, 9]);
    Header {
        cluster: CLUSTER,
        vote: Vote::new_committed(2, 7),
        last: log_id(100),
        membership: StoredMembership::new(Some(log_id(1)), Membership::new(vec![voters], ())),
    }
}

fn write(store: &Store, changes: Changes, applied: u64) {
    let mut batch = WriteBatch::default();
    store.put_changes(&mut batch, changes);
    store.put_meta(&mut batch, Meta::Applied, &encode_log_id(Some(&log_id(applied))));
    store.write(batch, Sync::Now).unwrap();
}

/// A store with several pieces of small rows, a row longer than three pieces, an empty key and an empty value.
fn sender(dir: &Path) -> Arc<Store> {
    let store = Store::open(dir, &CLUSTER, SENDER).unwrap();
    let mut changes = Changes::new();
    for number in 0..3000u32 {
        let value = vec![u8::try_from(number % 251).unwrap(); 500];
        changes.insert((Table::Heads, number.to_be_bytes().to_vec()), Some(value));
    }
    changes.insert((Table::Meta, Vec::new()), Some(b"under the empty key".to_vec()));
    changes.insert((Table::RepeatsByTime, b"time".to_vec()), Some(Vec::new()));
    changes.insert((Table::LogOps, b"long".to_vec()), Some(vec![5; 3 * PIECE_BYTES + 17]));
    changes.insert((Table::Nodes, b"last".to_vec()), Some(b"row".to_vec()));
    write(&store, changes, 100);
    store
}

fn messages(store: &Arc<Store>) -> Vec<Vec<u8>> {
    let mut messages = Vec::new();
    let take = |message| {
        messages.push(message);
        true
    };
    stream(&header(), &View::of(store), take).unwrap();
    messages
}

#[test]
fn later_core_version_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let store = sender(dir.path());
    let mut changes = Changes::new();
    let row = (Table::Meta, meta::CORE_VERSION.to_vec());
    changes.insert(row.clone(), Some(encode(&CORE_VERSION_MAX)));
    write(&store, changes.clone(), 100);
    let receiver = Receiver::new();
    receiver.receive(&messages(&store)).unwrap();

    changes.insert(row, Some(encode(&(CORE_VERSION_MAX + 1))));
    write(&store, changes, 100);
    let rejection = receiver.receive(&messages(&store)).unwrap_err();
    assert!(
        matches!(rejection, SnapshotError::LaterState(reopen) if reopen == CORE_VERSION_MAX + 1)
    );
    assert_eq!(all_rows(&View::of(&receiver.store)), receiver.rows);
}

/// A receiving store with its own state and log.
struct Receiver {
    dir: TempDir,
    store: Arc<Store>,
    rows: Vec<(Table, Vec<u8>, Vec<u8>)>,
}

impl Receiver {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), &CLUSTER, RECEIVER).unwrap();
        let mut changes = Changes::new();
        for number in 0..10u32 {
            changes.insert((Table::Heads, number.to_be_bytes().to_vec()), Some(b"old".to_vec()));
            changes.insert((Table::Users, number.to_be_bytes().to_vec()), Some(vec![1; 5000]));
        }
        write(&store, changes, 5);
        let mut batch = WriteBatch::default();
        for index in 0..120 {
            store.put_entry(&mut batch, index, format!("entry {index}").as_bytes());
        }
        store.write(batch, Sync::Now).unwrap();
        let rows = all_rows(&View::of(&store));
        assert_eq!(rows.len(), 20);
        Self { dir, store, rows }
    }

    fn begin(&self, first: &[u8]) -> Result<Receiving, SnapshotError> {
        let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        Receiving::begin(&self.store, Header::decode(first, &CLUSTER)?, first, Arc::new(permit))
    }

    fn receive(&self, messages: &[Vec<u8>]) -> Result<Received, SnapshotError> {
        let (first, rest) = messages.split_first().ok_or(SnapshotError::Damaged("empty"))?;
        let mut receiving = self.begin(first)?;
        for message in rest {
            receiving.take(message)?;
        }
        receiving.finish()
    }

    /// Opens a closed store or crash image and returns its contents.
    fn reopen(path: &Path) -> StoreContents {
        let store = Store::open(path, &CLUSTER, RECEIVER).unwrap();
        let found = StoreContents::of(&store);
        drop(store);
        // No staged or replaced rows remain.
        let options = rocksdb::Options::default();
        let families = rocksdb::DB::list_cf(&options, path).unwrap();
        let db = rocksdb::DB::open_cf_for_read_only(&options, path, &families, false).unwrap();
        let tables = families.iter().filter(|name| name.starts_with("core"));
        let rows = tables.map(|name| {
            db.iterator_cf(&db.cf_handle(name).unwrap(), rocksdb::IteratorMode::Start).count()
        });
        assert_eq!(rows.sum::<usize>(), found.rows.len(), "{families:?}");
        found
    }

    /// The store's contents after a simulated crash now.
    fn after_crash(&self) -> StoreContents {
        let image = tempfile::tempdir().unwrap();
        copy_dir(self.dir.path(), image.path());
        Self::reopen(image.path())
    }
}

#[derive(PartialEq, Eq, Debug)]
struct StoreContents {
    rows: Vec<(Table, Vec<u8>, Vec<u8>)>,
    applied: Option<u64>,
    purged: Option<u64>,
    entries: usize,
    membership: bool,
}

impl StoreContents {
    fn of(store: &Arc<Store>) -> Self {
        let index = |meta| store.meta(meta, decode_log_id).unwrap().flatten().map(|id| id.index);
        let membership = store.meta(Meta::Membership, decode_membership).unwrap();
        Self {
            rows: all_rows(&View::of(store)),
            applied: index(Meta::Applied),
            purged: index(Meta::Purged),
            entries: store.entries(0, u64::MAX, usize::MAX).unwrap().len(),
            membership: membership.is_some_and(|membership| membership == header().membership),
        }
    }

    fn old(rows: &[(Table, Vec<u8>, Vec<u8>)]) -> Self {
        let rows = rows.to_vec();
        Self { rows, applied: Some(5), purged: None, entries: 120, membership: false }
    }

    fn new(rows: Vec<(Table, Vec<u8>, Vec<u8>)>) -> Self {
        // Entries 0 to 100 are gone.
        Self { rows, applied: Some(100), purged: Some(100), entries: 19, membership: true }
    }
}

/// The receiver ends up with the sender's exact state, also after a restart. The sender's later writes are excluded,
/// and the receiver's earlier views are unaffected.
#[test]
fn stream_transfers_state_in_bounded_pieces() {
    let dir = tempfile::tempdir().unwrap();
    let sender = sender(dir.path());
    let (expected, view) = (all_rows(&View::of(&sender)), View::of(&sender));
    write(&sender, Changes::from([((Table::Heads, b"later".to_vec()), Some(vec![1]))]), 101);
    let mut sent = Vec::new();
    let take = |message: Vec<u8>| {
        // Six bytes of framing: version, variant and length.
        assert!(message.len() <= PIECE_BYTES + 6);
        sent.push(message);
        true
    };
    stream(&header(), &view, take).unwrap();
    // Five pieces, a header and a trailer.
    assert_eq!(sent.len(), 7);

    for round in 0..2 {
        let receiver = Receiver::new();
        let before = View::of(&receiver.store);
        let mut receiving = receiver.begin(&sent[0]).unwrap();
        for message in &sent[1..] {
            receiving.take(message).unwrap();
            assert!(receiving.rest.len() <= ROW_BYTES_MAX + PIECE_BYTES);
        }
        receiving.finish().unwrap().swap_in().unwrap();
        assert_eq!(StoreContents::of(&receiver.store), StoreContents::new(expected.clone()));
        receiver.store.drop_other_generation().unwrap();
        assert_eq!(before.get(Table::Heads, &[0; 4]).unwrap().unwrap(), b"old");
        assert_eq!(before.scan(Table::Users, &[], &[0xff], 100).unwrap().len(), 10);
        drop(before);
        if round == 1 {
            // Install a second snapshot on top.
            receiver.receive(&sent).unwrap().swap_in().unwrap();
            assert_eq!(StoreContents::of(&receiver.store), StoreContents::new(expected.clone()));
        }
        // The new tables accept writes.
        let change = Changes::from([((Table::Heads, b"new".to_vec()), Some(vec![1]))]);
        write(&receiver.store, change, 100);
        assert_eq!(receiver.store.get(Table::Heads, b"new").unwrap(), Some(vec![1]));
        let change = Changes::from([((Table::Heads, b"new".to_vec()), None)]);
        write(&receiver.store, change, 100);
        let Receiver { dir, store, .. } = receiver;
        drop(store);
        assert_eq!(Receiver::reopen(dir.path()), StoreContents::new(expected.clone()));
    }
    // The stream stops when `send` returns false.
    let mut count = 0;
    let stop = |_| {
        count += 1;
        count < 3
    };
    stream(&header(), &view, stop).unwrap();
    assert_eq!(count, 3);
}

#[test]
fn empty_snapshot_installs() {
    let dir = tempfile::tempdir().unwrap();
    let sent = messages(&Store::open(dir.path(), &CLUSTER, SENDER).unwrap());
    let receiver = Receiver::new();
    receiver.receive(&sent).unwrap().swap_in().unwrap();
    assert_eq!(StoreContents::of(&receiver.store), StoreContents::new(Vec::new()));
}

/// Every damaged stream is rejected and leaves the old state intact, also across a crash.
#[test]
fn damaged_stream_leaves_old_state() {
    let dir = tempfile::tempdir().unwrap();
    let valid = messages(&sender(dir.path()));
    let receiver = Receiver::new();
    let rejection = |what: &str, messages: &[Vec<u8>]| -> SnapshotError {
        let error = receiver.receive(messages).expect_err(what);
        assert_eq!(
            StoreContents::of(&receiver.store),
            StoreContents::old(&receiver.rows),
            "{what}"
        );
        error
    };
    let damaged = |what: &str, messages: &[Vec<u8>]| {
        let error = rejection(what, messages);
        let expected = matches!(error, SnapshotError::Damaged(_) | SnapshotError::Malformed(_));
        assert!(expected, "{what}: {error}");
    };
    // Each attempt creates and drops tables, so sample only a few positions.
    let end = valid.len() - 1;
    for count in [1, 3, end] {
        damaged(&format!("cut after {count} messages"), &valid[..count]);
    }
    let mut unknown_version = valid.clone();
    unknown_version[2][0] = VERSION + 1;
    let error = rejection("another version", &unknown_version);
    assert!(matches!(error, SnapshotError::Version(2)), "{error}");
    // Flip single bits in the framing, in row headers, keys and values, in a row that spans pieces, and in the trailer.
    let bits = [(0, 1), (0, 12), (0, 40), (1, 1), (1, 3), (1, 6), (1, 20), (1, 700_000), (4, 9)];
    for (number, offset) in bits.into_iter().chain([(end, 1), (end, 2), (end, 30)]) {
        let mut flipped = valid.clone();
        flipped[number][offset] ^= 1;
        let what = format!("a bit of byte {offset} of message {number}");
        let error = rejection(&what, &flipped);
        let foreign = number == 0 && matches!(error, SnapshotError::Foreign(_));
        let damaged = matches!(error, SnapshotError::Damaged(_) | SnapshotError::Malformed(_));
        assert!(foreign || damaged, "{what}: {error}");
    }
    for number in [1, end] {
        let mut longer = valid.clone();
        longer[number].push(0);
        damaged(&format!("message {number} is long"), &longer);
    }
    let mut missing = valid.clone();
    missing.remove(2);
    damaged("a piece is missing", &missing);
    let mut twice = valid.clone();
    twice.insert(2, valid[2].clone());
    damaged("a piece comes twice", &twice);
    let mut ended = valid.clone();
    ended.push(valid[end].clone());
    damaged("it goes on after its end", &ended);
    let mut two_headers = valid.clone();
    two_headers.insert(1, valid[0].clone());
    damaged("it has two headers", &two_headers);
    let mut swapped = valid.clone();
    swapped.swap(1, 2);
    damaged("two pieces change places", &swapped);
    damaged("nothing", &[]);
    damaged("an empty message", &[vec![]]);
    let mut foreign = valid.clone();
    foreign[0] = Header { cluster: ClusterId::from_bytes([2; 32]), ..header() }.encode();
    let error = rejection("another cluster", &foreign);
    assert!(matches!(error, SnapshotError::Foreign(_)), "{error}");

    // Complete streams with a valid hash but invalid rows.
    let row = |table: u8, key: &[u8], value: u32| {
        let mut row = vec![table];
        row.extend_from_slice(&u32::try_from(key.len()).unwrap().to_le_bytes());
        row.extend_from_slice(&value.to_le_bytes());
        [row, key.to_vec(), vec![0; usize::try_from(value.min(10)).unwrap()]].concat()
    };
    let valid_stream = |rows: &[Vec<u8>], count: u64| {
        let mut messages = vec![header().encode(), encode_part(&Part::Rows(rows.concat()))];
        let zero = Hash::from_bytes([0; 32]);
        let hash = messages.iter().fold(zero, |hash, message| chained(&hash, message));
        messages.push(encode_part(&Part::End { rows: count, hash }));
        messages
    };
    let (a, b) = (row(4, b"a", 3), row(4, b"b", 3));
    damaged("one row twice", &valid_stream(&[a.clone(), a.clone()], 2));
    damaged("rows out of order", &valid_stream(&[b.clone(), a.clone()], 2));
    damaged("tables out of order", &valid_stream(&[a.clone(), row(3, b"z", 0)], 2));
    damaged("an unknown table", &valid_stream(&[row(200, b"a", 0)], 1));
    damaged("a row of 4 GiB", &valid_stream(&[row(4, b"a", u32::MAX)], 1));
    damaged("a wrong count", &valid_stream(&[a.clone(), b.clone()], 3));
    damaged("half a row", &valid_stream(&[a.clone(), b[..5].to_vec()], 1));
    let large = vec![vec![0; PIECE_BYTES + 1]];
    damaged("a piece that is too long", &valid_stream(&large, 1));
    assert_eq!(receiver.after_crash(), StoreContents::old(&receiver.rows));
    // A valid stream is still accepted.
    receiver.receive(&valid_stream(&[a, b], 2)).unwrap().swap_in().unwrap();
    assert_eq!(receiver.after_crash().rows.len(), 2);
}

/// After each step, opens a copy of the files as a restart would.
#[test]
fn install_is_atomic_across_crashes() {
    let dir = tempfile::tempdir().unwrap();
    let sender = sender(dir.path());
    let (valid, new) = (messages(&sender), StoreContents::new(all_rows(&View::of(&sender))));
    let receiver = Receiver::new();
    let mut receiving = receiver.begin(&valid[0]).unwrap();
    assert_eq!(receiver.after_crash(), StoreContents::old(&receiver.rows));
    for message in &valid[1..] {
        receiving.take(message).unwrap();
        assert_eq!(receiver.after_crash(), StoreContents::old(&receiver.rows));
    }
    let received = receiving.finish().unwrap();
    assert_eq!(receiver.after_crash(), StoreContents::old(&receiver.rows));
    received.swap_in().unwrap();
    assert_eq!(receiver.after_crash(), new);
    receiver.store.drop_other_generation().unwrap();
    assert_eq!(receiver.after_crash(), new);

    // The swap fails, before or after reaching the disk.
    for fault in [WriteFault::FailsBeforeWrite, WriteFault::FailsAfterWrite] {
        let receiver = Receiver::new();
        let received = receiver.receive(&valid).unwrap();
        *receiver.store.fault.lock() = Some(fault);
        received.swap_in().unwrap_err();
        assert!(receiver.store.poison().reason().is_some());
        // The process keeps the old state, so that it serves nothing that may not be durable.
        assert_eq!(all_rows(&View::of(&receiver.store)), receiver.rows);
        let expected = match fault {
            WriteFault::FailsBeforeWrite => &StoreContents::old(&receiver.rows),
            WriteFault::FailsAfterWrite => &new,
        };
        assert_eq!(&receiver.after_crash(), expected, "{fault:?}");
        let Receiver { dir, store, .. } = receiver;
        drop(store);
        assert_eq!(&Receiver::reopen(dir.path()), expected, "{fault:?}");
    }
    // A write fails during staging.
    let receiver = Receiver::new();
    let mut receiving = receiver.begin(&valid[0]).unwrap();
    receiving.take(&valid[1]).unwrap();
    *receiver.store.fault.lock() = Some(WriteFault::FailsAfterWrite);
    let error = receiving.take(&valid[2]).unwrap_err();
    assert!(matches!(error, SnapshotError::Store(StoreError::Poisoned(_))), "{error}");
    assert_eq!(receiver.after_crash(), StoreContents::old(&receiver.rows));
}

#[test]
fn dropped_staging_cannot_be_installed() {
    let dir = tempfile::tempdir().unwrap();
    let valid = messages(&sender(dir.path()));
    let receiver = Receiver::new();
    let received = receiver.receive(&valid).unwrap();
    receiver.store.drop_other_generation().unwrap();
    received.swap_in().unwrap_err();
    assert_eq!(StoreContents::of(&receiver.store), StoreContents::old(&receiver.rows));
}
