use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;

use coffer_model::id::{ClusterId, MemberId};
use coffer_simulation::copy_dir;
use openraft::CommittedLeaderId;

use super::*;
use crate::storage::codec::encode_log_id;
use crate::storage::store::{Meta, View, all_rows};
use crate::storage::types::{LogId, StoredMembership};

/// A name, a 100-byte file, and a file and a version that are large enough for blob files.
const VALUES: [(Table, usize); 4] =
    [(Table::Entries, 40), (Table::Heads, 100), (Table::Heads, 4000), (Table::Versions, 4000)];

type Row = (Table, Vec<u8>, Vec<u8>);

fn open(dir: &Path) -> Arc<Store> {
    Store::open(dir, &ClusterId::from_bytes([1; 32]), MemberId::from_u64(7)).unwrap()
}

/// One incompressible row for each of [`VALUES`].
fn rows(label: &str) -> Vec<Row> {
    let row = |(table, bytes)| {
        let (key, mut value) = (format!("{label} {table:?} {bytes}").into_bytes(), vec![0; bytes]);
        blake3::Hasher::new().update(&key).finalize_xof().fill(&mut value);
        (table, key, value)
    };
    VALUES.map(row).into()
}

/// How many of the rows have their value in a file of the store.
fn on_disk(dir: &Path, rows: &[Row]) -> usize {
    let files = std::fs::read_dir(dir).unwrap();
    let files: Vec<Vec<u8>> =
        files.filter_map(|file| std::fs::read(file.unwrap().path()).ok()).collect();
    let is_found =
        |sample: &[u8]| files.iter().any(|file| file.windows(sample.len()).any(|it| it == sample));
    rows.iter().filter(|(_, _, value)| is_found(&value[8..24])).count()
}

/// Stores rows, and their values in the Raft entry `index`.
fn put(store: &Store, index: u64, rows: &[Row]) {
    let mut batch = WriteBatch::default();
    let entry: Vec<u8> = rows.iter().flat_map(|(_, _, value)| value.clone()).collect();
    store.put_entry(&mut batch, index, &entry);
    let changes = rows.iter().cloned().map(|(table, key, value)| ((table, key), Some(value)));
    store.put_changes(&mut batch, changes.collect());
    store.write(batch, Sync::Now).unwrap();
}

/// Deletes rows with a note, as the Raft entry `index` would.
fn purge(store: &Store, index: u64, rows: &[Row]) {
    let mut batch = WriteBatch::default();
    store.put_changes(
        &mut batch,
        rows.iter().cloned().map(|(table, key, _)| ((table, key), None)).collect(),
    );
    store.put_purge_note(&mut batch, index, 1000);
    store.write(batch, Sync::Now).unwrap();
}

fn erase(store: &Store, index: u64, free_bytes: impl Fn() -> u64) -> Result<(), ErasureError> {
    store.erase(index, store.sequence_after_cut(index).unwrap().unwrap(), free_bytes)
}

fn noted(store: &Store) -> Vec<u64> {
    store.purge_notes().map(|note| note.unwrap().index).collect()
}

#[test]
fn purged_rows_leave_all_files_even_after_crash() {
    let (dir, crashes) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (flushed, unflushed, mut kept) = (rows("flushed"), rows("unflushed"), rows("kept"));
    let store = open(dir.path());
    put(&store, 1, &flushed);
    put(&store, 2, &kept);
    drop(store);
    let store = open(dir.path());
    put(&store, 3, &unflushed);
    let purged = [flushed, unflushed].concat();
    purge(&store, 4, &purged);
    purge(&store, 9, &[]);
    // This view is from after the purge, but still pins the Raft entries.
    let view = View::of(&store);
    assert_eq!(store.sequence_after_cut(4).unwrap(), None);
    let mut batch = WriteBatch::default();
    store.remove_entries(&mut batch, 0, 5);
    store.write(batch, Sync::Now).unwrap();
    assert_eq!(on_disk(dir.path(), &purged), purged.len());

    assert!(matches!(erase(&store, 4, || u64::MAX), Err(ErasureError::ViewOpen)));
    drop(view);
    let _later_view = View::of(&store);
    assert!(matches!(erase(&store, 4, || 1 << 20), Err(ErasureError::NoSpace { .. })));
    assert_eq!(noted(&store), [4, 9]);

    // Free space is checked before each column family. Crash after the flush, and between `heads` and `versions`.
    let (step, crash_steps) = (Cell::new(0), [0, 1 + Table::Versions as u8]);
    let copy_at_crash = || {
        let step = step.replace(step.get() + 1);
        if crash_steps.contains(&step) {
            copy_dir(dir.path(), &crashes.path().join(step.to_string()));
        }
        u64::MAX
    };
    erase(&store, 4, copy_at_crash).unwrap();
    kept.sort();
    let assert_erased = |store: &Arc<Store>, dir: &Path| {
        assert_eq!((on_disk(dir, &purged), on_disk(dir, &kept)), (0, kept.len()));
        assert_eq!(all_rows(&View::of(store)), kept);
        assert_eq!(noted(store), [9]);
    };
    assert_erased(&store, dir.path());
    for step in crash_steps {
        let dir = crashes.path().join(step.to_string());
        let store = open(&dir);
        assert!(on_disk(&dir, &purged) > 0);
        assert_eq!(noted(&store), [4, 9]);
        erase(&store, 4, || u64::MAX).unwrap();
        assert_erased(&store, &dir);
    }
}

#[test]
fn upgrade_and_snapshot_leave_notes() {
    let dir = tempfile::tempdir().unwrap();
    let log_id = |index| LogId::new(CommittedLeaderId::new(1, 7), index);
    let (replaced, abandoned) = (rows("replaced"), rows("abandoned"));
    let store = open(dir.path());
    assert!(noted(&store).is_empty());
    put(&store, 1, &replaced);
    let mut batch = WriteBatch::default();
    store.put_meta(&mut batch, Meta::Applied, &encode_log_id(Some(&log_id(1))));
    // An earlier release wrote no such key.
    batch.delete_cf(&store.family(META), key::NOTES_PURGES);
    store.write(batch, Sync::Now).unwrap();
    drop(store);
    let store = open(dir.path());
    assert_eq!(noted(&store), [1]);

    // A table without rows is not dropped with its generation.
    purge(&store, 2, &replaced[3..]);
    store.begin_staging().unwrap().swap_in(&log_id(20), &StoredMembership::default()).unwrap();
    let staging = store.begin_staging().unwrap();
    staging
        .put(abandoned.iter().map(|(table, key, value)| (*table, &key[..], &value[..])).take(3))
        .unwrap();
    staging.flush().unwrap();
    assert_eq!(noted(&store), [1, 2, 20]);
    assert!(on_disk(dir.path(), &replaced) > 0);

    erase(&store, 20, || u64::MAX).unwrap();
    assert_eq!((on_disk(dir.path(), &replaced), on_disk(dir.path(), &abandoned)), (0, 3));
    drop(staging);
    erase(&store, 20, || u64::MAX).unwrap();
    assert_eq!(on_disk(dir.path(), &abandoned), 0);
    assert!(noted(&store).is_empty());
}
