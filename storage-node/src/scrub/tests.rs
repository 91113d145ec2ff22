//! Tests of scrub pacing and resumption. Corruption handling is tested in `store/tests.rs` and `run/tests.rs`.

use bytes::Bytes;
use coffer_model::chunk::SealedChunk;
use coffer_model::id::ChunkId;
use fastrand::Rng;
use tempfile::TempDir;

use super::*;
use crate::kit::{START, chunk, open};
use crate::record::{RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES};
use crate::store::platter::Platter;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const MIB: u64 = 1 << 20;
/// The payload length of the test chunks, and the size of their records.
const PAYLOAD_BYTES: usize = 928;
const RECORD_BYTES: u64 = (PAYLOAD_BYTES + RECORD_HEADER_BYTES) as u64;

fn shard(position: u32) -> ShardKey {
    let mut id = [0xff; 32];
    id[..4].copy_from_slice(&position.to_be_bytes());
    ShardKey::replica(ChunkId::from_bytes(id))
}

#[test]
fn pause_respects_schedule_and_rate_limit() {
    let pace = Pace { pass: 8 * DAY, bytes_per_second: 20 * MIB };
    let (none, second) = (Duration::ZERO, Duration::from_secs(1));
    let half = 1 << 31;
    for (position, elapsed, read, since, expected) in [
        // The shard waits until it is due.
        (0, none, 0, none, none),
        (half, none, 0, none, 4 * DAY),
        (half, DAY, 0, none, 3 * DAY),
        (half, 4 * DAY, 0, none, none),
        // Behind schedule, as after downtime: only the rate limit applies.
        (half, 9 * DAY, 0, none, none),
        (half, 9 * DAY, 20 * MIB, none, second),
        (half, 9 * DAY, 20 * MIB, second / 4, second * 3 / 4),
        (half, 9 * DAY, 20 * MIB, 2 * second, none),
        // The longer delay wins.
        (half, DAY, 20 * MIB, none, 3 * DAY),
        (0, DAY, u64::MAX, none, Duration::from_nanos(u64::MAX)),
    ] {
        let pause = pace.pause(&shard(position), elapsed, read, since);
        assert_eq!(pause, expected, "{position} after {elapsed:?}, {read} bytes {since:?} ago");
    }
    let stopped = Pace { pass: DAY, bytes_per_second: 0 };
    assert!(
        stopped.pause(&shard(0), none, 1, none) >= second,
        "a zero rate must not divide by zero"
    );
}

/// Checks both limits over random shards and read times, on a simulated clock.
#[test]
fn pass_never_exceeds_limits() {
    for seed in 1..=50_u64 {
        let mut rng = Rng::with_seed(seed);
        let pace = Pace {
            pass: Duration::from_secs(rng.u64(..5000)),
            bytes_per_second: 1 + rng.u64(..2 * MIB),
        };
        let mut ids: Vec<u32> =
            (0..200).map(|_| u32::try_from(rng.u64(..1 << 32)).unwrap()).collect();
        ids.sort_unstable();
        let (mut now, mut last, mut read, mut total) = (Duration::ZERO, Duration::ZERO, 0, 0);
        for id in ids {
            now += pace.pause(&shard(id), now, read, now - last);
            let due = part_of(pace.pass, id_position(&shard(id)));
            assert!(now >= due, "seed {seed}: at {now:?} instead of {due:?}");
            // The bytes read so far stay within the rate limit.
            let seconds = now.as_secs_f64() + 1e-3;
            let allowed = seconds * pace.bytes_per_second as f64;
            assert!(total as f64 <= allowed, "seed {seed}: {total} bytes in {now:?}");
            (last, read) = (now, rng.u64(..MIB));
            total += read;
            now += Duration::from_millis(rng.u64(..200));
        }
    }
}

struct Fixture {
    platter: Platter,
    index: TempDir,
    /// The chunks in scrub order.
    chunks: Vec<SealedChunk<Bytes>>,
}

impl Fixture {
    fn new(count: u64) -> Self {
        let mut chunks: Vec<_> = (0..count).map(|name| chunk(name, PAYLOAD_BYTES)).collect();
        chunks.sort_unstable_by_key(SealedChunk::id);
        Self { platter: Platter::default(), index: tempfile::tempdir().unwrap(), chunks }
    }

    fn open(&self) -> crate::kit::Opened<Platter> {
        open(self.platter.clone(), self.index.path(), 1 << 20)
    }

    /// The offset of the payload of chunk `at`.
    fn payload(&self, at: u64) -> u64 {
        SEGMENT_HEADER_BYTES + at * RECORD_BYTES + RECORD_HEADER_BYTES as u64
    }
}

fn clock() -> Arc<LogClock> {
    let clock = LogClock::new(1000);
    clock.learn(START);
    Arc::new(clock)
}

/// One record per second, with no pause between passes.
const ONE_RECORD_PER_SECOND: Pace = Pace { pass: Duration::ZERO, bytes_per_second: RECORD_BYTES };

/// Scrubs `bytes` in paused time, and returns the position in percent.
async fn scrub(store: &Store<Platter>, bytes: u64) -> i64 {
    let metrics = Metrics::new("storage", [], []).unwrap();
    let meters = Meters::new(&metrics).unwrap();
    let ([read, alias_counter], position) = (meters.read.clone(), meters.position_percent.clone());
    let shutdown = Shutdown::new();
    let scrubber = Scrubber::new(store.clone(), ONE_RECORD_PER_SECOND, meters).unwrap();
    let task = tokio::spawn(scrubber.run(clock(), shutdown.child()));
    let begin = Instant::now();
    while read.get() < bytes {
        assert!(begin.elapsed() < DAY, "{} of {bytes} bytes were read", read.get());
        sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(read.get(), bytes, "no faster than it may be");
    assert_eq!(alias_counter.get(), bytes);
    assert!(
        begin.elapsed() >= Duration::from_secs(bytes / RECORD_BYTES - 1),
        "{:?}",
        begin.elapsed()
    );
    shutdown.request("the test wants it");
    task.await.unwrap();
    position.get()
}

/// Corruption after the saved position is found by the resumed pass, and corruption before it by the next.
#[tokio::test(start_paused = true)]
async fn pass_resumes_after_restart() {
    let fixture = Fixture::new(40);
    let opened = fixture.open();
    opened.store.put(fixture.chunks.clone(), START).await.unwrap();
    let position = scrub(&opened.store, 10 * RECORD_BYTES).await;
    let tenth = ShardKey::replica(fixture.chunks[9].id());
    assert_eq!(opened.store.index().pass().unwrap().unwrap().after, Some(tenth));
    let id = u32::from(tenth.chunk.as_bytes()[0]);
    assert_eq!(position, i64::from(id * 100 / 256));
    opened.close();

    fixture.platter.rot(0, fixture.payload(3));
    fixture.platter.rot(0, fixture.payload(20));
    let opened = fixture.open();
    scrub(&opened.store, 30 * RECORD_BYTES).await;
    assert_eq!(opened.missing(), [fixture.chunks[20].id()]);
    scrub(&opened.store, 4 * RECORD_BYTES).await;
    assert_eq!(opened.missing(), [fixture.chunks[3].id(), fixture.chunks[20].id()]);
    assert_eq!(opened.store.corrupt(), 2);
    // Quarantined chunks are not read again.
    scrub(&opened.store, 72 * RECORD_BYTES).await;
    assert_eq!(opened.store.corrupt(), 2);
    opened.close();
}

#[tokio::test(start_paused = true)]
async fn clock_regression_does_not_stall_scrub() {
    let fixture = Fixture::new(5);
    let opened = fixture.open();
    opened.store.put(fixture.chunks.clone(), START).await.unwrap();
    let began_unix_ms = now_unix_ms() + 1_000_000_000_000;
    let after = Some(ShardKey::replica(fixture.chunks[1].id()));
    opened.store.index().set_pass(&ScrubPass { began_unix_ms, after }).unwrap();
    let meters = Meters::new(&Metrics::new("storage", [], []).unwrap()).unwrap();
    let mut scrubber = Scrubber::new(opened.store.clone(), ONE_RECORD_PER_SECOND, meters).unwrap();
    assert!(scrubber.elapsed() < DAY);
    assert!(scrubber.pass.began_unix_ms <= now_unix_ms(), "it counts from now on");
    drop(scrubber);
    scrub(&opened.store, 3 * RECORD_BYTES).await;
    opened.close();
}

/// Corrupts each byte of an extension record in turn, then rebuilds the index. The lease survives only if a scrub ran
/// in between.
#[tokio::test(start_paused = true)]
async fn corrupt_extension_record_is_rewritten() {
    let extended_until = START.plus_ms(3_600_000);
    for (at, is_scrubbed) in
        (0..RECORD_HEADER_BYTES as u64).map(|at| (at, true)).chain([(9, false)])
    {
        let fixture = Fixture::new(3);
        let opened = fixture.open();
        opened.store.put(fixture.chunks.clone(), START).await.unwrap();
        let chunk = fixture.chunks[1].id();
        opened.store.extend(vec![chunk], extended_until).await.unwrap();
        opened.store.extend(vec![fixture.chunks[2].id()], extended_until).await.unwrap();
        fixture.platter.rot(0, SEGMENT_HEADER_BYTES + 3 * RECORD_BYTES + at);
        let gap = SEGMENT_HEADER_BYTES + 3 * RECORD_BYTES;
        assert_eq!(opened.store.chain(0).unwrap().gaps, [gap], "byte {at}");
        if is_scrubbed {
            let meters = Meters::new(&Metrics::new("storage", [], []).unwrap()).unwrap();
            let damaged = meters.damaged_records.clone();
            let mut scrubber =
                Scrubber::new(opened.store.clone(), ONE_RECORD_PER_SECOND, meters).unwrap();
            scrubber.check_chains(&clock()).await.unwrap();
            assert_eq!(damaged.get(), 1);
            let end = opened.store.index().indexed(0).unwrap();
            // A gap is repaired only once.
            scrubber.check_chains(&clock()).await.unwrap();
            assert_eq!((damaged.get(), opened.store.index().indexed(0).unwrap()), (1, end));
        }
        opened.close();
        std::fs::remove_dir_all(fixture.index.path()).unwrap();
        let opened = fixture.open();
        let row = opened.store.index().location(&ShardKey::replica(chunk)).unwrap().unwrap();
        assert_eq!(row.keep_until, if is_scrubbed { extended_until } else { START }, "byte {at}");
        opened.close();
    }
}

#[tokio::test(start_paused = true)]
async fn pass_ends_with_record_check() {
    let fixture = Fixture::new(3);
    let opened = fixture.open();
    opened.store.put(fixture.chunks.clone(), START).await.unwrap();
    let extended_until = START.plus_ms(3_600_000);
    opened.store.extend(vec![fixture.chunks[0].id()], extended_until).await.unwrap();
    fixture.platter.rot(0, SEGMENT_HEADER_BYTES + 3 * RECORD_BYTES + 20);
    let meters = Meters::new(&Metrics::new("storage", [], []).unwrap()).unwrap();
    let damaged = meters.damaged_records.clone();
    let shutdown = Shutdown::new();
    let scrubber = Scrubber::new(opened.store.clone(), ONE_RECORD_PER_SECOND, meters).unwrap();
    let task = tokio::spawn(scrubber.run(clock(), shutdown.child()));
    let begin = Instant::now();
    while damaged.get() == 0 {
        assert!(begin.elapsed() < DAY, "it was not found");
        sleep(Duration::from_millis(100)).await;
    }
    shutdown.request("the test wants it");
    task.await.unwrap();
    opened.close();
}
