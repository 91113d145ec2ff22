//! Tests of the quarantine and repair of corrupt shards.

use super::*;

/// An in-memory disk and an index directory.
struct Fixture {
    platter: Platter,
    index: TempDir,
}

impl Fixture {
    fn new() -> Self {
        Self { platter: Platter::default(), index: tempfile::tempdir().unwrap() }
    }

    fn open(&self) -> Opened<Platter> {
        open(self.platter.clone(), self.index.path(), SMALL)
    }

    fn lose_index(&self) {
        std::fs::remove_dir_all(self.index.path()).unwrap();
    }
}

fn key(chunk: &SealedChunk<Bytes>) -> ShardKey {
    ShardKey::replica(chunk.id())
}

fn row(opened: &Opened<Platter>, chunk: &SealedChunk<Bytes>) -> Location {
    opened.store.index().location(&key(chunk)).unwrap().unwrap()
}

/// Corrupts a byte of the chunk and reads it.
fn corrupt_and_read(fixture: &Fixture, opened: &Opened<Platter>, chunk: &SealedChunk<Bytes>) {
    rot(fixture, opened, chunk);
    assert_eq!(opened.store.read(&chunk.id()).unwrap(), None);
}

fn rot(fixture: &Fixture, opened: &Opened<Platter>, chunk: &SealedChunk<Bytes>) {
    let location = row(opened, chunk);
    fixture.platter.rot(location.segment, location.end() - 1);
}

/// Asserts that only this chunk is quarantined. Checks the row before reading, since a read would quarantine it too.
#[track_caller]
fn assert_quarantined(opened: &Opened<Platter>, chunk: &SealedChunk<Bytes>) {
    let found = opened.store.corrupt();
    assert!(row(opened, chunk).quarantined);
    assert!(!opened.store.has(&chunk.id()).unwrap());
    assert_eq!(opened.store.read(&chunk.id()).unwrap(), None);
    assert_eq!(opened.store.corrupt(), found);
    assert_eq!(opened.missing(), [chunk.id()]);
    let missing = opened.store.index().count_missing(9);
    assert_eq!((missing.chunks, missing.quarantined), (1, 1));
}

#[track_caller]
fn assert_nothing_missing(opened: &Opened<Platter>) {
    assert_eq!(opened.store.index().count_missing(9), Default::default());
}

/// Corrupts each byte of a record in turn. Reads return the right bytes or none, a scrub finds the damage, and a put
/// repairs it.
#[test]
fn any_corrupt_byte_is_detected() {
    let fixture = Fixture::new();
    let chunks = [chunk(1, 40), chunk(2, 40), chunk(3, 40)];
    let keep_until = START.plus_ms(10 * HOUR);
    let opened = fixture.open();
    opened.put(&chunks, keep_until).unwrap();
    let totals = opened.store.totals();
    for offset in 0..RECORD_HEADER_BYTES as u64 + 40 {
        let location = row(&opened, &chunks[1]);
        for chunk in &chunks {
            assert_eq!(opened.store.scrub(&key(chunk)).unwrap(), 72 + 40);
        }
        assert_nothing_missing(&opened);
        fixture.platter.rot(location.segment, location.offset + offset);
        let read = opened.store.read(&chunks[1].id()).unwrap();
        let is_header = offset < RECORD_HEADER_BYTES as u64;
        assert_eq!(read.as_ref(), is_header.then_some(chunks[1].bytes()), "byte {offset}");
        for chunk in &chunks {
            opened.store.scrub(&key(chunk)).unwrap();
        }
        assert_quarantined(&opened, &chunks[1]);
        assert_eq!(opened.store.corrupt(), offset + 1);
        assert_eq!(opened.extend(&[chunks[1].id()], START).unwrap(), [None], "it gets no receipt");
        opened.assert_has(&[chunks[0].clone(), chunks[2].clone()]);
        // The new copy inherits the lease.
        let receipts = opened.put(&chunks[1..2], START).unwrap();
        assert_eq!(receipts[0].held.keep_until, keep_until);
        assert!(!row(&opened, &chunks[1]).is_record_of(&location), "the shard is rewritten");
        assert_nothing_missing(&opened);
    }
    opened.assert_has(&chunks);
    assert_eq!(opened.store.totals(), totals);
    opened.close();
    // After an index rebuild, the last good record wins.
    fixture.lose_index();
    let opened = fixture.open();
    opened.assert_has(&chunks);
    assert_eq!(opened.store.totals(), totals);
    opened.close();
}

#[test]
fn quarantine_survives_restart_and_power_failure() {
    let fixture = Fixture::new();
    let chunks = [chunk(1, 500), chunk(2, 500)];
    let opened = fixture.open();
    opened.put(&chunks, START.plus_ms(9 * HOUR)).unwrap();
    let copy = tempfile::tempdir().unwrap();
    rot(&fixture, &opened, &chunks[0]);
    opened.store.scrub(&key(&chunks[0])).unwrap();
    // Snapshot the index without a clean shutdown.
    coffer_simulation::copy_dir(fixture.index.path(), copy.path());
    opened.close();
    for index in [fixture.index.path(), copy.path()] {
        let opened = open(fixture.platter.clone(), index, SMALL);
        assert_eq!(opened.missing(), [chunks[0].id()]);
        assert_quarantined(&opened, &chunks[0]);
        opened.assert_has(&chunks[1..]);
        opened.close();
    }
    let opened = fixture.open();
    let receipts = opened.put(&chunks[..1], START).unwrap();
    assert_eq!(receipts[0].held.keep_until, START.plus_ms(9 * HOUR));
    assert_nothing_missing(&opened);
    opened.close();
    let opened = fixture.open();
    opened.assert_has(&chunks);
    assert_nothing_missing(&opened);
    opened.close();
}

#[test]
fn bad_sector_quarantines_only_its_chunk() {
    for (from, to) in [(0, 1), (RECORD_HEADER_BYTES as u64, 512)] {
        for by_scrub in [true, false] {
            let fixture = Fixture::new();
            let chunks = [chunk(1, 500), chunk(2, 500), chunk(3, 500)];
            let opened = fixture.open();
            opened.put(&chunks, START).unwrap();
            let offset = row(&opened, &chunks[1]).offset;
            fixture.platter.break_sector(Some((0, offset + from..offset + to)));
            if by_scrub {
                opened.store.scrub(&key(&chunks[1])).unwrap();
            } else if from > 0 {
                assert_eq!(opened.store.read(&chunks[1].id()).unwrap(), None);
            } else {
                opened.assert_has(&chunks);
                continue;
            }
            assert_quarantined(&opened, &chunks[1]);
            opened.assert_has(&[chunks[0].clone(), chunks[2].clone()]);
            assert_eq!(opened.store.fault(), None, "writes go on");
            opened.put(&chunks[1..2], START).unwrap();
            opened.assert_has(&chunks);
            assert_nothing_missing(&opened);
            opened.close();
        }
    }
}

#[test]
fn rebuild_marks_unreadable_chunk_as_missing() {
    let fixture = Fixture::new();
    let chunks = [chunk(1, 500), chunk(2, 500), chunk(3, 500)];
    let opened = fixture.open();
    opened.put(&chunks, START.plus_ms(5 * HOUR)).unwrap();
    let (offset, totals) = (row(&opened, &chunks[1]).offset, opened.store.totals());
    opened.close();
    fixture.lose_index();
    fixture.platter.break_sector(Some((0, offset + 100..offset + 101)));
    let opened = fixture.open();
    assert_quarantined(&opened, &chunks[1]);
    opened.assert_has(&[chunks[0].clone(), chunks[2].clone()]);
    assert_eq!(opened.store.totals(), totals);
    let receipts = opened.put(&chunks[1..2], START).unwrap();
    assert_eq!(receipts[0].held.keep_until, START.plus_ms(5 * HOUR));
    opened.assert_has(&chunks);
    assert_eq!(opened.store.totals(), totals);
    opened.close();
}

/// A quarantine ends only when the new copy has been read back.
#[test]
fn failed_read_back_keeps_quarantine() {
    let fixture = Fixture::new();
    let (a, b) = (chunk(1, 500), chunk(2, 500));
    let opened = fixture.open();
    opened.put(&[a.clone(), b.clone()], START.plus_ms(7 * HOUR)).unwrap();
    corrupt_and_read(&fixture, &opened, &a);
    assert_quarantined(&opened, &a);

    fixture.platter.fail(Some(Fault::Rot));
    for _ in 0..3 {
        let error = opened.put(std::slice::from_ref(&a), START).unwrap_err();
        assert!(matches!(error, StoreError::NotReadBack), "{error}");
        assert_quarantined(&opened, &a);
    }
    fixture.platter.fail(None);
    // Other writes are unaffected, and the quarantine survives a restart.
    opened.put(&[chunk(3, 500)], START).unwrap();
    opened.close();
    let opened = fixture.open();
    assert_quarantined(&opened, &a);
    opened.assert_has(&[b.clone(), chunk(3, 500)]);
    let receipts = opened.put(std::slice::from_ref(&a), START).unwrap();
    assert_eq!(receipts[0].held.keep_until, START.plus_ms(7 * HOUR));
    assert_nothing_missing(&opened);
    opened.assert_has(&[a, b]);
    opened.close();
}

/// A chunk is found corrupt while its renewal is syncing. Both the quarantine and the longer lease must survive.
#[test]
fn quarantine_during_renewal_keeps_longer_lease() {
    let fixture = Fixture::new();
    let chunks = [chunk(1, 500), chunk(2, 500)];
    let opened = fixture.open();
    opened.put(&chunks, START).unwrap();
    fixture.platter.hold_syncs(true);
    wait(async {
        let (store, renewed) = (opened.store.clone(), ids(&chunks));
        let renewal =
            tokio::spawn(async move { store.extend(renewed, START.plus_ms(3 * HOUR)).await });
        while fixture.platter.syncs() < 2 {
            tokio::task::yield_now().await;
        }
        // The renewal's record is written but not yet indexed.
        rot(&fixture, &opened, &chunks[0]);
        opened.store.scrub(&key(&chunks[0])).unwrap();
        fixture.platter.hold_syncs(false);
        renewal.await.unwrap().unwrap();
    });
    assert_quarantined(&opened, &chunks[0]);
    opened.assert_has(&chunks[1..]);
    assert_eq!(row(&opened, &chunks[1]).keep_until, START.plus_ms(3 * HOUR));
    let receipts = opened.put(&chunks[..1], START).unwrap();
    assert_eq!(receipts[0].held.keep_until, START.plus_ms(3 * HOUR));
    opened.assert_has(&chunks);
    opened.close();
}

/// A slow reader of the old record must not quarantine the new one.
#[test]
fn stale_quarantine_spares_rewritten_shard() {
    let fixture = Fixture::new();
    let a = chunk(1, 500);
    let opened = fixture.open();
    opened.put(std::slice::from_ref(&a), START).unwrap();
    let old = row(&opened, &a);
    corrupt_and_read(&fixture, &opened, &a);
    assert_quarantined(&opened, &a);
    opened.put(std::slice::from_ref(&a), START).unwrap();
    opened.store.quarantine(&key(&a), &old).unwrap();
    opened.assert_has(std::slice::from_ref(&a));
    assert_eq!(opened.store.corrupt(), 1);
    // A stale update must not clear a newer quarantine.
    corrupt_and_read(&fixture, &opened, &a);
    assert_quarantined(&opened, &a);
    opened.store.clear_missing(&[a.id()]).unwrap();
    opened.store.record_expected(&[a.id()], &[], 1_000, Some(0)).unwrap();
    assert_quarantined(&opened, &a);
    opened.close();
}

/// A failure of the whole disk implies nothing about individual chunks.
#[test]
fn device_errors_are_not_corruption() {
    assert!(is_damage(&io::ErrorKind::UnexpectedEof.into()));
    for (errno, expected) in [
        (rustix::io::Errno::IO, true),
        (rustix::io::Errno::BADMSG, true),
        (rustix::io::Errno::UCLEAN, true),
        (rustix::io::Errno::NODEV, false),
        (rustix::io::Errno::NOMEM, false),
        (rustix::io::Errno::INTR, false),
    ] {
        assert_eq!(is_damage(&errno.into()), expected, "{errno}");
    }
}
