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
use crate::disk::{Disk, Folder};
use crate::kit::{Opened, START, chunk, ids, open, wait};
use crate::store::platter::{Fault, Platter};

const HOUR: u64 = HOLD_MS;
const SMALL: u64 = 16 << 10;
const SEEDS: u64 = 12;

#[test]
fn segments_are_chosen_by_what_is_dead_in_them_the_emptiest_first() {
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
fn nothing_is_moved_faster_than_it_may_be() {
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
    let mut given_back = 0;
    loop {
        match wait(compactor.pass())? {
            0 => return Ok(given_back),
            some => given_back += some,
        }
    }
}

/// Deletes chunks regardless of their leases.
fn forget<D: Disk>(opened: &Opened<D>, chunks: &[SealedChunk<Bytes>]) -> Result<u64, StoreError> {
    opened.store.take_up(&[], &ids(chunks), 1, None)?;
    let end = LogTime::from_unix_ms(u64::MAX);
    wait(opened.store.forget(ids(chunks).into_iter().map(|id| (id, end)).collect()))
}

fn keep_until<D: Disk>(opened: &Opened<D>, chunk: &SealedChunk<Bytes>) -> LogTime {
    let location = opened.store.index().location(&ShardKey::replica(chunk.id())).unwrap();
    location.unwrap().keep_until
}

/// Checks that space is reclaimed and live chunks stay readable, even after the index is lost.
fn check_room_comes_back<D: Disk>(disk: impl Fn() -> D) {
    let dir = tempfile::tempdir().unwrap();
    let index = dir.path().join("index");
    let opened = open(disk(), &index, SMALL);
    let chunks: Vec<_> = (0..60).map(|at| chunk(at, 2000)).collect();
    for (hours, some) in (1..).zip(chunks.chunks(6)) {
        opened.put(some, START.plus_ms(hours * HOUR)).unwrap();
    }
    let before = disk().segments().unwrap().len();
    let (kept, gone): (Vec<_>, Vec<_>) =
        (0..).zip(chunks.clone()).partition::<Vec<(u64, _)>, _>(|(at, _)| at % 5 == 0);
    let [kept, gone] = [kept, gone].map(|some| some.into_iter().map(|it| it.1).collect::<Vec<_>>());
    forget(&opened, &gone).unwrap();
    let promised: Vec<LogTime> = kept.iter().map(|chunk| keep_until(&opened, chunk)).collect();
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
        assert_eq!(found, promised, "the index is lost: {index_lost}");
        opened.put(&gone, START).unwrap();
        opened.assert_has(&chunks);
        forget(&opened, &gone).unwrap();
        opened.close();
    }
}

#[test]
fn room_comes_back_on_files() {
    let dir = tempfile::tempdir().unwrap();
    check_room_comes_back(|| Folder::open(&dir.path().join("segments")).unwrap());
}

#[test]
fn room_comes_back_in_memory() {
    let platter = Platter::default();
    check_room_comes_back(|| platter.clone());
}

struct Bench {
    platter: Platter,
    dir: TempDir,
}

impl Bench {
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
fn a_promise_outlives_the_segment_it_stood_in() {
    let bench = Bench::new();
    let opened = bench.open();
    let stays: Vec<_> = (0..7).map(|at| chunk(at, 2000)).collect();
    let goes: Vec<_> = (10..17).map(|at| chunk(at, 2000)).collect();
    opened.put(&stays, START).unwrap();
    let mut renewed = Vec::new();
    for (hours, some) in (2..).zip([&stays[..2], &stays[2..4]]) {
        // The renewal lands in the segment to be removed, among garbage.
        opened.put(&goes[renewed.len()..renewed.len() + 2], START).unwrap();
        opened.extend(&ids(some), START.plus_ms(hours * HOUR)).unwrap();
        renewed.extend(some.iter().map(|chunk| (chunk, START.plus_ms(hours * HOUR))));
    }
    opened.put(&goes[4..], START).unwrap();
    opened.put(&(20..24).map(|at| chunk(at, 2000)).collect::<Vec<_>>(), START).unwrap();
    assert_eq!(bench.segments(), [0, 1, 2]);
    forget(&opened, &goes).unwrap();
    assert_eq!(compact(&opened).unwrap(), 1);
    assert_eq!(bench.segments(), [0, 2]);
    opened.close();
    std::fs::remove_dir_all(bench.index()).unwrap();
    let opened = bench.open();
    for (chunk, until) in renewed {
        assert_eq!(keep_until(&opened, chunk), until);
    }
    assert_eq!(keep_until(&opened, &stays[5]), START);
    opened.close();
}

/// Otherwise a corrupt write would replace the good copy.
#[test]
fn what_is_not_read_back_is_not_moved() {
    let bench = Bench::new();
    let opened = bench.open();
    let chunks: Vec<_> = (0..12).map(|at| chunk(at, 2000)).collect();
    opened.put(&chunks, START).unwrap();
    forget(&opened, &chunks[1..6]).unwrap();
    bench.platter.fail(Some(Fault::Rot));
    assert_eq!(compact(&opened).unwrap(), 0);
    opened.assert_has(&chunks[..1]);
    assert!(bench.segments().contains(&0));
    bench.platter.fail(None);
    assert_eq!(compact(&opened).unwrap(), 1);
    opened.assert_has(&chunks[..1]);
    opened.assert_has(&chunks[6..]);
    opened.close();
}

/// A shard that was moved or deleted while it was being copied is left unchanged.
#[test]
fn a_shard_is_moved_only_from_where_it_stands() {
    let bench = Bench::new();
    let opened = bench.open();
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
    forget(&opened, std::slice::from_ref(&a)).unwrap();
    relocate(second);
    assert_eq!(location(), None);
    assert_eq!(opened.store.totals().shards, 0);
    opened.close();
}

#[test]
fn while_the_disk_fails_nothing_is_removed() {
    let bench = Bench::new();
    let opened = bench.open();
    let chunks: Vec<_> = (0..12).map(|at| chunk(at, 2000)).collect();
    opened.put(&chunks, START).unwrap();
    forget(&opened, &chunks[..7]).unwrap();
    bench.platter.fail(Some(Fault::Sync));
    opened.put(&[chunk(20, 10)], START).unwrap_err();
    bench.platter.fail(None);
    assert_eq!(compact(&opened).unwrap(), 0);
    assert_eq!(bench.segments(), [0, 1]);
    opened.close();
    // Compaction resumes after a restart.
    let opened = bench.open();
    assert_eq!(compact(&opened).unwrap(), 1);
    opened.assert_has(&chunks[7..]);
    opened.close();
}

/// The counter and its alias agree.
#[test]
fn what_is_written_anew_is_counted() {
    let bench = Bench::new();
    let opened = bench.open();
    let chunks: Vec<_> = (0..12).map(|at| chunk(at, 2000)).collect();
    opened.put(&chunks, START).unwrap();
    forget(&opened, &chunks[1..6]).unwrap();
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
fn what_is_kept_is_there_all_the_time() {
    let bench = Bench::new();
    let opened = bench.open();
    let kept: Vec<_> = (0..30).map(|at| chunk(at, 500)).collect();
    let filler =
        |round: u64| -> Vec<_> { (0..40).map(|at| chunk(1000 + round * 100 + at, 700)).collect() };
    opened.put(&kept, START).unwrap();
    let is_over = AtomicBool::new(false);
    let mut given_back = 0;
    thread::scope(|scope| {
        let (opened, kept, is_over) = (&opened, &kept, &is_over);
        scope.spawn(move || {
            while !is_over.load(Ordering::Relaxed) {
                opened.assert_has(kept);
            }
        });
        scope.spawn(move || {
            let mut until = START;
            while !is_over.load(Ordering::Relaxed) {
                until = until.plus_ms(HOUR);
                for (chunk, receipt) in kept.iter().zip(opened.extend(&ids(kept), until).unwrap()) {
                    let promised = receipt.unwrap().held.keep_until;
                    assert!(keep_until(opened, chunk) >= promised);
                }
            }
        });
        for round in 0..12 {
            let filler = filler(round);
            opened.put(&filler, START).unwrap();
            forget(opened, &filler).unwrap();
            given_back += compact(opened).unwrap();
        }
        is_over.store(true, Ordering::Relaxed);
    });
    assert!(given_back > 20, "{given_back} segments were removed");
    opened.close();
}

/// Runs random puts, renewals, deletions and compactions with disk faults, power failures and stale or lost indexes,
/// against a model of the acknowledged writes. A failure names the seed.
#[test]
fn nothing_acknowledged_is_lost_wherever_compaction_stops() {
    let mut given_back = 0;
    for seed in 1..=SEEDS {
        let told = std::panic::catch_unwind(|| simulate(seed));
        given_back += told.unwrap_or_else(|_| panic!("seed {seed}"));
    }
    assert!(given_back > 5 * SEEDS, "{given_back} segments were removed");
}

fn simulate(seed: u64) -> u64 {
    let mut dice = Rng::with_seed(seed);
    let bench = Bench::new();
    let (index, older) = (bench.index(), bench.dir.path().join("older"));
    let pool: Vec<_> =
        (0..40).map(|at| chunk(at, usize::try_from(dice.u64(..3000) + 1).unwrap())).collect();
    let mut acknowledged: BTreeMap<ChunkId, LogTime> = BTreeMap::new();
    let (mut now, mut given_back) = (START, 0);
    for _ in 0..10 {
        let opened = bench.open();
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
        let fault = faults[usize::try_from(dice.u64(..faults.len() as u64)).unwrap()];
        bench.platter.fail_later(dice.u64(..60), fault);
        for _ in 0..8 {
            now = now.plus_ms(dice.u64(..HOUR));
            let one_in = 2 + dice.u64(..4);
            let some: Vec<_> = pool.iter().filter(|_| dice.u64(..one_in) == 0).cloned().collect();
            let receipts = match dice.u64(..4) {
                0 => opened.extend(&ids(&some), now).map(|it| it.into_iter().flatten().collect()),
                1 => {
                    // The chunks may be deleted even if the call fails.
                    acknowledged.retain(|id, _| some.iter().all(|chunk| chunk.id() != *id));
                    forget(&opened, &some).map(|_| Vec::new())
                }
                2 => compact(&opened).map(|count| {
                    given_back += count;
                    Vec::new()
                }),
                _ => opened.put(&some, now),
            };
            for receipt in receipts.unwrap_or_default() {
                let until = acknowledged.entry(receipt.held.shard.chunk).or_insert(LogTime::ZERO);
                *until = (*until).max(receipt.held.keep_until);
            }
        }
        bench.platter.fail(None);
        check(&opened, &pool, &acknowledged);
        opened.close();
        if dice.u64(..2) == 0 {
            bench.platter.lose_power(&mut dice);
        }
        lose_index(&mut dice, &index, &older);
    }
    given_back
}

/// Randomly keeps the index, rolls it back or deletes it.
fn lose_index(dice: &mut Rng, index: &Path, older: &Path) {
    match dice.u64(..4) {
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
