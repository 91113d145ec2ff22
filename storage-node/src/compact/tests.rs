//! Tests of segment selection and of crash safety during compaction.

mod full;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use bytes::Bytes;
use coffer_model::chunk::{SealedChunk, ShardKey};
use coffer_model::id::ChunkId;
use coffer_simulation::copy_dir;
use fastrand::Rng;
use tempfile::TempDir;

use super::*;
use crate::clock::{HOLD_MS, LogClock};
use crate::disk::{Disk, SegmentDir};
use crate::kit::{Opened, START, chunk, ids, open, wait};
use crate::store::platter::{Fault, Platter};

const HOUR: u64 = HOLD_MS;
const SMALL: u64 = 16 << 10;
const SEEDS: u64 = 12;

#[test]
fn emptiest_segments_are_chosen_first() {
    let usage = |segment, used_bytes, live_bytes| Usage {
        segment,
        is_sealed: segment < 1000,
        used_bytes,
        live_bytes,
    };
    let numbers = |chosen: Vec<Usage>| chosen.iter().map(|it| it.segment).collect::<Vec<u64>>();
    let all = [
        usage(1, 100, 100),
        usage(2, 100, 50),
        usage(3, 100, 51),
        usage(4, 100, 0),
        usage(5, 0, 0),
        // The active segment.
        usage(1000, 100, 0),
    ];
    for (percent, expected) in
        [(50, &[4, 5, 2][..]), (49, &[4, 5, 2, 3][..]), (100, &[4, 5][..]), (1, &[4, 5, 2, 3][..])]
    {
        assert_eq!(numbers(choose(&all, percent)), expected, "{percent} %");
    }
    let many: Vec<_> = (0..600).map(|at| usage(at, 1000, 600 - at)).collect();
    let chosen = numbers(choose(&many, 1));
    assert_eq!(chosen.first(), Some(&599));
    assert_eq!(chosen.len(), SEGMENTS_PER_PASS);
}

#[test]
fn rate_limit_sets_minimum_duration() {
    let pace = Pace { every: Duration::ZERO, dead_percent: 50, bytes_per_second: 1 << 20 };
    assert_eq!(pace.time_for(1 << 20), Duration::from_secs(1));
    assert_eq!(pace.time_for(1 << 18), Duration::from_millis(250));
    assert!(Pace { bytes_per_second: 0, ..pace }.time_for(1) > Duration::ZERO);
}

fn compactor<D: Disk>(opened: &Opened<D>) -> Compactor<D> {
    let pace = Pace { every: Duration::ZERO, dead_percent: 50, bytes_per_second: u64::MAX };
    let meters = Meters::new(&Metrics::new("storage", [], []).unwrap()).unwrap();
    Compactor::new(opened.store.clone(), Arc::new(LogClock::new(HOLD_MS)), pace, meters)
}

/// Compacts until nothing is eligible, and returns the number of segments removed.
fn compact<D: Disk>(opened: &Opened<D>) -> Result<u64, StoreError> {
    let compactor = compactor(opened);
    let mut removed = 0;
    loop {
        match wait(compactor.pass())? {
            0 => return Ok(removed),
            batch => removed += batch,
        }
    }
}

/// Deletes chunks regardless of their leases.
fn delete<D: Disk>(opened: &Opened<D>, chunks: &[SealedChunk<Bytes>]) -> Result<u64, StoreError> {
    opened.store.record_expected(&[], &ids(chunks), 1, None)?;
    let end = LogTime::from_unix_ms(u64::MAX);
    wait(opened.store.delete(ids(chunks).into_iter().map(|id| (id, end)).collect()))
}

fn keep_until<D: Disk>(opened: &Opened<D>, chunk: &SealedChunk<Bytes>) -> LogTime {
    let location = opened.store.index().location(&ShardKey::replica(chunk.id())).unwrap();
    location.unwrap().keep_until
}

/// Checks that space is reclaimed and live chunks stay readable, even after the index is lost.
fn check_space_is_reclaimed<D: Disk>(disk: impl Fn() -> D) {
    let dir = tempfile::tempdir().unwrap();
    let index = dir.path().join("index");
    let opened = open(disk(), &index, SMALL);
    let chunks: Vec<_> = (0..60).map(|at| chunk(at, 2000)).collect();
    for (hours, batch) in (1..).zip(chunks.chunks(6)) {
        opened.put(batch, START.plus_ms(hours * HOUR)).unwrap();
    }
    let before = disk().segments().unwrap().len();
    let (kept, deleted): (Vec<_>, Vec<_>) =
        (0..).zip(chunks.clone()).partition::<Vec<(u64, _)>, _>(|(at, _)| at % 5 == 0);
    let [kept, deleted] =
        [kept, deleted].map(|batch| batch.into_iter().map(|it| it.1).collect::<Vec<_>>());
    delete(&opened, &deleted).unwrap();
    let leased: Vec<LogTime> = kept.iter().map(|chunk| keep_until(&opened, chunk)).collect();
    assert_eq!(opened.store.totals().bytes, 12 * 2000);
    assert!(compact(&opened).unwrap() >= before as u64 - 1);
    let after = disk().segments().unwrap().len();
    assert!(after <= 3, "{after} of {before} segments are left");
    opened.assert_has(&kept);
    // A second run finds nothing to compact.
    assert_eq!(compact(&opened).unwrap(), 0);
    opened.close();
    for index_lost in [false, true] {
        if index_lost {
            std::fs::remove_dir_all(&index).unwrap();
        }
        let opened = open(disk(), &index, SMALL);
        opened.assert_has(&kept);
        assert!(opened.store.totals().shards >= 12);
        let found: Vec<LogTime> = kept.iter().map(|chunk| keep_until(&opened, chunk)).collect();
        assert_eq!(found, leased, "the index is lost: {index_lost}");
        opened.put(&deleted, START).unwrap();
        opened.assert_has(&chunks);
        delete(&opened, &deleted).unwrap();
        opened.close();
    }
}

#[test]
fn space_is_reclaimed_on_files() {
    let dir = tempfile::tempdir().unwrap();
    check_space_is_reclaimed(|| SegmentDir::open(&dir.path().join("segments")).unwrap());
}

#[test]
fn space_is_reclaimed_in_memory() {
    let platter = Platter::default();
    check_space_is_reclaimed(|| platter.clone());
}

struct Fixture {
    platter: Platter,
    dir: TempDir,
}

impl Fixture {
    fn new() -> Self {
        Self { platter: Platter::default(), dir: tempfile::tempdir().unwrap() }
    }

    fn index(&self) -> std::path::PathBuf {
        self.dir.path().join("index")
    }

    fn open(&self) -> Opened<Platter> {
        open(self.platter.clone(), &self.index(), SMALL)
    }

    fn segments(&self) -> Vec<u64> {
        self.platter.segments().unwrap()
    }
}

/// A chunk's lease is renewed in another segment. It must survive the removal of that segment and the loss of the
/// index.
#[test]
fn lease_survives_segment_removal() {
    let fixture = Fixture::new();
    let opened = fixture.open();
    let kept: Vec<_> = (0..7).map(|at| chunk(at, 2000)).collect();
    let deleted: Vec<_> = (10..17).map(|at| chunk(at, 2000)).collect();
    opened.put(&kept, START).unwrap();
    let mut renewed = Vec::new();
    for (hours, batch) in (2..).zip([&kept[..2], &kept[2..4]]) {
        // The renewal lands in the segment to be removed, among garbage.
        opened.put(&deleted[renewed.len()..renewed.len() + 2], START).unwrap();
        opened.extend(&ids(batch), START.plus_ms(hours * HOUR)).unwrap();
        renewed.extend(batch.iter().map(|chunk| (chunk, START.plus_ms(hours * HOUR))));
    }
    opened.put(&deleted[4..], START).unwrap();
    opened.put(&(20..24).map(|at| chunk(at, 2000)).collect::<Vec<_>>(), START).unwrap();
    assert_eq!(fixture.segments(), [0, 1, 2]);
    delete(&opened, &deleted).unwrap();
    assert_eq!(compact(&opened).unwrap(), 1);
    assert_eq!(fixture.segments(), [0, 2]);
    opened.close();
    std::fs::remove_dir_all(fixture.index()).unwrap();
    let opened = fixture.open();
    for (chunk, until) in renewed {
        assert_eq!(keep_until(&opened, chunk), until);
    }
    assert_eq!(keep_until(&opened, &kept[5]), START);
    opened.close();
}

/// Without the read-back check, a corrupt write would replace the good copy.
#[test]
fn failed_read_back_aborts_relocation() {
    let fixture = Fixture::new();
    let opened = fixture.open();
    let chunks: Vec<_> = (0..12).map(|at| chunk(at, 2000)).collect();
    opened.put(&chunks, START).unwrap();
    delete(&opened, &chunks[1..6]).unwrap();
    fixture.platter.fail(Some(Fault::Rot));
    assert_eq!(compact(&opened).unwrap(), 0);
    opened.assert_has(&chunks[..1]);
    assert!(fixture.segments().contains(&0));
    fixture.platter.fail(None);
    assert_eq!(compact(&opened).unwrap(), 1);
    opened.assert_has(&chunks[..1]);
    opened.assert_has(&chunks[6..]);
    opened.close();
}

/// A shard that was moved or deleted while it was being copied is left unchanged.
#[test]
fn stale_relocation_is_ignored() {
    let fixture = Fixture::new();
    let opened = fixture.open();
    let a = chunk(1, 500);
    opened.put(std::slice::from_ref(&a), START).unwrap();
    let location = || opened.store.index().location(&ShardKey::replica(a.id())).unwrap();
    let relocate = |found| wait(opened.store.relocate(vec![(a.clone(), found)])).unwrap();
    let first = location().unwrap();
    relocate(first);
    let second = location().unwrap();
    assert!(!second.is_record_of(&first));
    relocate(first);
    assert_eq!(location(), Some(second));
    opened.assert_has(std::slice::from_ref(&a));
    delete(&opened, std::slice::from_ref(&a)).unwrap();
    relocate(second);
    assert_eq!(location(), None);
    assert_eq!(opened.store.totals().shards, 0);
    opened.close();
}

#[test]
fn poisoned_store_removes_no_segments() {
    let fixture = Fixture::new();
    let opened = fixture.open();
    let chunks: Vec<_> = (0..12).map(|at| chunk(at, 2000)).collect();
    opened.put(&chunks, START).unwrap();
    delete(&opened, &chunks[..7]).unwrap();
    fixture.platter.fail(Some(Fault::Sync));
    opened.put(&[chunk(20, 10)], START).unwrap_err();
    fixture.platter.fail(None);
    assert_eq!(compact(&opened).unwrap(), 0);
    assert_eq!(fixture.segments(), [0, 1]);
    opened.close();
    // Compaction resumes after a restart.
    let opened = fixture.open();
    assert_eq!(compact(&opened).unwrap(), 1);
    opened.assert_has(&chunks[7..]);
    opened.close();
}

/// The metric and its legacy alias report the same value.
#[test]
fn rewritten_bytes_are_counted() {
    let fixture = Fixture::new();
    let opened = fixture.open();
    let chunks: Vec<_> = (0..12).map(|at| chunk(at, 2000)).collect();
    opened.put(&chunks, START).unwrap();
    delete(&opened, &chunks[1..6]).unwrap();
    let metrics = Metrics::new("storage", [], []).unwrap();
    let meters = Meters::new(&metrics).unwrap();
    wait(Compactor { meters, ..compactor(&opened) }.pass()).unwrap();
    let text = metrics.text().unwrap();
    for line in ["coffer_storage_compacted_bytes_total 4000", "coffer_storage_compacted_bytes 4000"]
    {
        assert!(text.lines().any(|it| it == line), "{line} in {text}");
    }
    opened.close();
}

#[test]
fn chunks_stay_readable_during_compaction() {
    let fixture = Fixture::new();
    let opened = fixture.open();
    let kept: Vec<_> = (0..30).map(|at| chunk(at, 500)).collect();
    let filler =
        |round: u64| -> Vec<_> { (0..40).map(|at| chunk(1000 + round * 100 + at, 700)).collect() };
    opened.put(&kept, START).unwrap();
    let is_done = AtomicBool::new(false);
    let mut removed = 0;
    thread::scope(|scope| {
        let (opened, kept, is_done) = (&opened, &kept, &is_done);
        scope.spawn(move || {
            while !is_done.load(Ordering::Relaxed) {
                opened.assert_has(kept);
            }
        });
        scope.spawn(move || {
            let mut until = START;
            while !is_done.load(Ordering::Relaxed) {
                until = until.plus_ms(HOUR);
                for (chunk, receipt) in kept.iter().zip(opened.extend(&ids(kept), until).unwrap()) {
                    let leased = receipt.unwrap().held.keep_until;
                    assert!(keep_until(opened, chunk) >= leased);
                }
            }
        });
        for round in 0..12 {
            let filler = filler(round);
            opened.put(&filler, START).unwrap();
            delete(opened, &filler).unwrap();
            removed += compact(opened).unwrap();
        }
        is_done.store(true, Ordering::Relaxed);
    });
    assert!(removed > 20, "{removed} segments were removed");
    opened.close();
}

/// Runs random puts, renewals, deletions and compactions with disk faults, power failures and stale or lost indexes,
/// against a model of the acknowledged writes. A failure names the seed.
#[test]
fn interrupted_compaction_loses_no_acknowledged_data() {
    let mut removed = 0;
    for seed in 1..=SEEDS {
        let result = std::panic::catch_unwind(|| simulate(seed));
        removed += result.unwrap_or_else(|_| panic!("seed {seed}"));
    }
    assert!(removed > 5 * SEEDS, "{removed} segments were removed");
}

fn simulate(seed: u64) -> u64 {
    let mut rng = Rng::with_seed(seed);
    let fixture = Fixture::new();
    let (index, older) = (fixture.index(), fixture.dir.path().join("older"));
    let pool: Vec<_> =
        (0..40).map(|at| chunk(at, usize::try_from(rng.u64(..3000) + 1).unwrap())).collect();
    let mut acknowledged: BTreeMap<ChunkId, LogTime> = BTreeMap::new();
    let (mut now, mut removed) = (START, 0);
    for _ in 0..10 {
        let opened = fixture.open();
        check(&opened, &pool, &acknowledged);
        let faults = [
            Fault::Write,
            Fault::WriteReported,
            Fault::Sync,
            Fault::SyncReported,
            Fault::Remove,
            Fault::RemoveReported,
            Fault::Full,
            Fault::Files,
        ];
        let fault = faults[usize::try_from(rng.u64(..faults.len() as u64)).unwrap()];
        fixture.platter.fail_later(rng.u64(..60), fault);
        for _ in 0..8 {
            now = now.plus_ms(rng.u64(..HOUR));
            let one_in = 2 + rng.u64(..4);
            let batch: Vec<_> = pool.iter().filter(|_| rng.u64(..one_in) == 0).cloned().collect();
            let receipts = match rng.u64(..4) {
                0 => opened.extend(&ids(&batch), now).map(|it| it.into_iter().flatten().collect()),
                1 => {
                    // The chunks may be deleted even if the call fails.
                    acknowledged.retain(|id, _| batch.iter().all(|chunk| chunk.id() != *id));
                    delete(&opened, &batch).map(|_| Vec::new())
                }
                2 => compact(&opened).map(|count| {
                    removed += count;
                    Vec::new()
                }),
                _ => opened.put(&batch, now),
            };
            for receipt in receipts.unwrap_or_default() {
                let until = acknowledged.entry(receipt.held.shard.chunk).or_insert(LogTime::ZERO);
                *until = (*until).max(receipt.held.keep_until);
            }
        }
        fixture.platter.fail(None);
        check(&opened, &pool, &acknowledged);
        opened.close();
        if rng.u64(..2) == 0 {
            fixture.platter.lose_power(&mut rng);
        }
        lose_index(&mut rng, &index, &older);
    }
    removed
}

/// Randomly keeps the index, rolls it back or deletes it.
fn lose_index(rng: &mut Rng, index: &Path, older: &Path) {
    match rng.u64(..4) {
        0 => {
            // Drop the older index too. No crash could restore it, and the rebuild resurrects deleted chunks in
            // segments that it has already scanned.
            std::fs::remove_dir_all(index).unwrap();
            let _ = std::fs::remove_dir_all(older);
        }
        1 if older.exists() => {
            std::fs::remove_dir_all(index).unwrap();
            copy_dir(older, index);
        }
        _ => {
            let _ = std::fs::remove_dir_all(older);
            copy_dir(index, older);
        }
    }
}

fn check(
    opened: &Opened<Platter>,
    pool: &[SealedChunk<Bytes>],
    acknowledged: &BTreeMap<ChunkId, LogTime>,
) {
    for chunk in pool {
        let Some(until) = acknowledged.get(&chunk.id()) else { continue };
        opened.assert_has(std::slice::from_ref(chunk));
        assert!(keep_until(opened, chunk) >= *until, "a lease was shortened");
    }
}
