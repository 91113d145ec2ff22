//! Tests of the store with few file descriptors.

use super::*;
use crate::disk::open_file_budget;

/// The descriptor limit, far below the number of segments.
const LIMIT: &str = "64";
const CHUNKS: u64 = 600;
/// Set in the child process that has the low limit.
const IS_LIMITED: &str = "COFFER_TEST_FEW_FILES";

/// Reruns itself under a low descriptor limit, writes many segments, reads them concurrently, and restarts with and
/// without the index.
#[test]
fn many_segments_are_kept_and_read_with_few_open_files() {
    if std::env::var_os(IS_LIMITED).is_some() {
        return put_and_read_with_few_files();
    }
    let limited = std::process::Command::new("sh")
        .args(["-c", &format!("ulimit -n {LIMIT}; exec \"$0\" \"$@\"")])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", "--nocapture"])
        .arg("store::tests::files::many_segments_are_kept_and_read_with_few_open_files")
        .env(IS_LIMITED, "1")
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&limited.stdout);
    let errors = String::from_utf8_lossy(&limited.stderr);
    assert!(limited.status.success() && stdout.contains("1 passed"), "{stdout}{errors}");
}

fn put_and_read_with_few_files() {
    assert!(open_file_budget(usize::MAX) <= 16, "the limit is low");
    let volume = Volume::new();
    let chunks: Vec<_> = (0..CHUNKS).map(|at| chunk(at, 6000)).collect();
    let opened = volume.open();
    for batch in chunks.chunks(50) {
        opened.put(batch, START).unwrap();
    }
    let segments = opened.store.segments();
    assert!(segments.len() > 200, "{} segments", segments.len());
    thread::scope(|scope| {
        for part in chunks.chunks(150) {
            scope.spawn(|| opened.assert_has(part));
        }
    });
    opened.close();
    for index_lost in [false, true] {
        if index_lost {
            std::fs::remove_dir_all(volume.index()).unwrap();
        }
        let opened = volume.open();
        opened.assert_has(&chunks);
        opened.put(&[chunk(CHUNKS + u64::from(index_lost), 6000)], START).unwrap();
        assert_eq!(opened.store.fault(), None);
        opened.close();
    }
}

/// Running out of descriptors rejects calls and is reported, quarantines nothing, and clears by itself.
#[test]
fn descriptor_shortage_is_reported_and_clears() {
    let (platter, index) = (Platter::default(), tempfile::tempdir().unwrap());
    let opened = open(platter.clone(), index.path(), SMALL);
    let stored: Vec<_> = (0..20).map(|at| chunk(at, 6000)).collect();
    opened.put(&stored, START).unwrap();
    for _ in 0..2 {
        platter.fail(Some(Fault::Files));
        let error = opened.put(&[chunk(30, 10)], START).unwrap_err();
        assert!(matches!(error, StoreError::TooManyFiles), "{error}");
        let error = opened.extend(&ids(&stored), START.plus_ms(HOUR)).unwrap_err();
        assert!(matches!(error, StoreError::TooManyFiles), "{error}");
        let fault = opened.store.fault();
        assert_eq!(fault.as_deref(), Some("this storage node cannot open any more files for now"));
        for chunk in &stored {
            let read = opened.store.read(&chunk.id());
            assert!(matches!(read, Err(StoreError::TooManyFiles)), "{read:?}");
            opened.store.scrub(&ShardKey::replica(chunk.id())).unwrap_err();
        }
        platter.fail(None);
        assert_eq!((opened.store.fault(), opened.store.poison()), (None, None));
        assert_eq!((opened.missing(), opened.store.corrupt()), (vec![], 0));
        opened.assert_has(&stored);
    }
    opened.put(&[chunk(30, 10)], START).unwrap();
    opened.close();
}

/// Descriptors may run out just before a segment is created.
#[test]
fn failed_segment_open_is_retried() {
    let (platter, index) = (Platter::default(), tempfile::tempdir().unwrap());
    let opened = open(platter.clone(), index.path(), SMALL);
    platter.fail_later(0, Fault::Files);
    let error = opened.put(&[chunk(1, 6000)], START).unwrap_err();
    assert!(matches!(error, StoreError::TooManyFiles), "{error}");
    assert_eq!(opened.store.poison(), None);
    platter.fail(None);
    opened.put(&[chunk(1, 6000)], START).unwrap();
    opened.assert_has(&[chunk(1, 6000)]);
    opened.close();
}

/// If a removed segment's chunks were not marked missing, they could be neither read nor repaired until a restart.
#[test]
fn chunks_of_removed_file_become_missing() {
    let volume = Volume::new();
    let chunks: Vec<_> = (0..12).map(|at| chunk(at, 6000)).collect();
    volume.open().put(&chunks, START).unwrap();
    let opened = volume.open();
    std::fs::remove_file(volume.segment(1)).unwrap();
    let read = |chunk: &SealedChunk<Bytes>| opened.store.read(&chunk.id()).unwrap().is_some();
    let (stored, lost): (Vec<_>, Vec<_>) = chunks.into_iter().partition(read);
    assert_eq!((stored.len(), lost.len()), (10, 2));
    assert_eq!(opened.missing().len(), 2);
    opened.put(&lost, START).unwrap();
    opened.assert_has(&lost);
    opened.close();
}
