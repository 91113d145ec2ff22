//! Scrubbing: periodically reads back all stored data to find corruption while other nodes still have good replicas.
//! The store quarantines what it finds.
//!
//! A pass walks the index in chunk ID order. IDs are uniform hashes, so a shard's position in the ID space determines
//! when it is due. This spreads the load evenly, includes chunks that arrive during the pass, and lets a restart resume
//! from the start time and last shard saved in the index.
//!
//! A pass ends by walking the records of each segment, because no index row points to lease extensions. If a record is
//! damaged, the leases are rewritten from the index.
//!
//! [`Pace`] is the pure rate limit.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coffer_model::chunk::ShardKey;
use coffer_model::time::LogTime;
use coffer_service::observe::metrics::{IntCounter, IntGauge, Metrics, MetricsError};
use coffer_service::process::shutdown::Shutdown;
use tokio::time::{Instant, sleep};

use crate::clock::{LogClock, now_unix_ms};
use crate::config::Config;
use crate::disk::Disk;
use crate::index::ScrubPass;
use crate::store::{ExtendedShards, Store, StoreError, WriteOrigin, run_blocking};

/// Shards per batch. A crash repeats at most this many.
const SHARDS_PER_STEP: usize = 64;
/// Leases checked per batch and rewritten per flush.
const LEASES_PER_STEP: usize = 1024;
/// The maximum number of damaged record positions (gaps) remembered, so that each is reported and repaired once.
/// Further ones are repaired in every pass, which is harmless.
const GAPS_KNOWN_MAX: usize = 4096;
/// Maximum sleep, because the clock may change and new chunks may arrive.
const SLEEP_MAX: Duration = Duration::from_secs(60);
/// Backoff after a disk or index error.
const FAILURE_BACKOFF: Duration = Duration::from_secs(60);
/// The interval and maximum number of waits for foreground I/O. A disk that is always busy is still scrubbed at one
/// shard per second.
const YIELD_PAUSE: Duration = Duration::from_millis(20);
const YIELD_PAUSES_MAX: u32 = 50;

/// The scrub rate limits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pace {
    /// The minimum duration of a pass.
    pub(crate) pass: Duration,
    pub(crate) bytes_per_second: u64,
}

impl Pace {
    pub(crate) fn of(config: &Config) -> Self {
        Self { pass: config.scrub_every, bytes_per_second: config.scrub_bytes_per_second }
    }

    /// The delay before scrubbing `next`. The pass has run for `elapsed`, and the last read, of `last_read_bytes`,
    /// started `since_last_read` ago.
    fn pause(
        &self,
        next: &ShardKey,
        elapsed: Duration,
        last_read_bytes: u64,
        since_last_read: Duration,
    ) -> Duration {
        let due = part_of(self.pass, id_position(next));
        due.saturating_sub(elapsed)
            .max(self.time_for(last_read_bytes).saturating_sub(since_last_read))
    }

    /// The minimum time that reading `bytes` takes under the rate limit.
    fn time_for(&self, bytes: u64) -> Duration {
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(self.bytes_per_second.max(1));
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

/// The shard's position in the ID space, as a fraction of 2^32.
fn id_position(key: &ShardKey) -> u64 {
    let [a, b, c, d, ..] = *key.chunk.as_bytes();
    u64::from(u32::from_be_bytes([a, b, c, d]))
}

fn part_of(total: Duration, position: u64) -> Duration {
    let nanos = (total.as_nanos() * u128::from(position)) >> 32;
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

pub(crate) struct Meters {
    /// Bytes scrubbed, exported under both the conventional metric name and a legacy alias.
    read: [IntCounter; 2],
    position_percent: IntGauge,
    completed: IntGauge,
    damaged_records: IntCounter,
}

impl Meters {
    pub(crate) fn new(metrics: &Metrics) -> Result<Self, MetricsError> {
        Ok(Self {
            read: [
                metrics.counter(
                    "coffer_storage_scrubbed_bytes_total",
                    "Bytes read and verified by scrubbing",
                )?,
                metrics.counter(
                    "coffer_storage_scrubbed_bytes",
                    "Alias of coffer_storage_scrubbed_bytes_total",
                )?,
            ],
            position_percent: metrics.gauge(
                "coffer_storage_scrub_position_percent",
                "Progress of the current scrub pass, in percent",
            )?,
            completed: metrics.gauge(
                "coffer_storage_scrub_complete_timestamp_seconds",
                "Completion time of the last scrub pass (initially the start of the first), in seconds since \
                 the Unix epoch",
            )?,
            damaged_records: metrics.counter(
                "coffer_storage_damaged_records_total",
                "Unreadable records found by scrubbing",
            )?,
        })
    }
}

#[derive(Clone, Copy)]
struct LastRead {
    bytes: u64,
    at: Instant,
}

/// The background scrub task.
pub(crate) struct Scrubber<D: Disk> {
    store: Store<D>,
    pace: Pace,
    meters: Meters,
    pass: ScrubPass,
    last: LastRead,
    /// Whether this pass has walked the segments' records.
    records_checked: bool,
    /// The segment and offset of damaged records that were already reported and repaired.
    known_gaps: BTreeSet<(u64, u64)>,
}

impl<D: Disk> Scrubber<D> {
    /// Resumes the saved pass.
    pub(crate) fn new(store: Store<D>, pace: Pace, meters: Meters) -> Result<Self, StoreError> {
        let pass = store.index().pass()?;
        let pass = pass.unwrap_or(ScrubPass { began_unix_ms: now_unix_ms(), after: None });
        let last = LastRead { bytes: 0, at: Instant::now() };
        let (records_checked, known_gaps) = (false, BTreeSet::new());
        let scrubber = Self { store, pace, meters, pass, last, records_checked, known_gaps };
        scrubber.update_position_gauge();
        scrubber.set_completed(scrubber.pass.began_unix_ms);
        Ok(scrubber)
    }

    pub(crate) async fn run(mut self, clock: Arc<LogClock>, shutdown: Shutdown) {
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = self.run_loop(&clock) => {}
        }
        self.save();
    }

    async fn run_loop(&mut self, clock: &LogClock) {
        loop {
            if let Err(error) = self.step(clock).await {
                tracing::warn!(%error, "scrubbing failed; will retry");
                sleep(FAILURE_BACKOFF).await;
            }
        }
    }

    /// Scrubs the next batch of shards as they become due.
    async fn step(&mut self, clock: &LogClock) -> Result<(), StoreError> {
        let (store, after) = (self.store.clone(), self.pass.after);
        let list = move || store.index().shards_after(after.as_ref(), SHARDS_PER_STEP);
        let shards = run_blocking(list).await??;
        if shards.is_empty() {
            self.meters.position_percent.set(100);
            if !self.records_checked {
                self.check_chains(clock).await?;
                self.records_checked = true;
                self.set_completed(now_unix_ms());
            }
            let remaining = self.pace.pass.saturating_sub(self.elapsed());
            sleep(remaining.min(SLEEP_MAX)).await;
            if self.elapsed() >= self.pace.pass {
                self.pass = ScrubPass { began_unix_ms: now_unix_ms(), after: None };
                self.records_checked = false;
                self.save();
                self.update_position_gauge();
                // Avoid a busy loop on an empty store, whose pass ends at once.
                sleep(YIELD_PAUSE).await;
            }
            return Ok(());
        }
        for shard in shards {
            let LastRead { bytes, at: read_start } = self.last;
            let elapsed = self.elapsed();
            let pause = self.pace.pause(&shard, elapsed, bytes, read_start.elapsed());
            sleep(pause.min(SLEEP_MAX)).await;
            if pause > SLEEP_MAX {
                break;
            }
            yield_to_callers(&self.store).await;
            let read_start = Instant::now();
            let store = self.store.clone();
            let read = run_blocking(move || store.scrub(&shard)).await?;
            // Advance even if the read failed.
            self.pass.after = Some(shard);
            let bytes = read?;
            self.last = LastRead { bytes, at: read_start };
            self.meters.read.iter().for_each(|it| it.inc_by(bytes));
            self.update_position_gauge();
        }
        self.save();
        Ok(())
    }

    /// Scans the records of every segment, and rewrites leases if it finds a newly damaged record.
    async fn check_chains(&mut self, clock: &LogClock) -> Result<(), StoreError> {
        let mut found = Vec::new();
        for segment in self.store.segments() {
            yield_to_callers(&self.store).await;
            let begin = Instant::now();
            let store = self.store.clone();
            let chain = run_blocking(move || store.chain(segment)).await??;
            let gaps = chain.gaps.into_iter().map(|offset| (segment, offset));
            found.extend(gaps.filter(|gap| !self.known_gaps.contains(gap)));
            sleep(self.pace.time_for(chain.read_bytes).saturating_sub(begin.elapsed())).await;
        }
        if found.is_empty() {
            return Ok(());
        }
        for (segment, offset) in &found {
            self.meters.damaged_records.inc();
            tracing::warn!(
                segment,
                offset,
                "a record is damaged; rewriting the chunk holds that it may have contained"
            );
        }
        let rewritten = self.rewrite_leases(clock).await?;
        tracing::warn!(promises = rewritten, "chunk holds rewritten");
        let capacity = GAPS_KNOWN_MAX.saturating_sub(self.known_gaps.len());
        self.known_gaps.extend(found.into_iter().take(capacity));
        Ok(())
    }

    /// Rewrites the leases that are recorded only in extension records, and returns their number.
    async fn rewrite_leases(&self, clock: &LogClock) -> Result<usize, StoreError> {
        // Allow a margin of one hold period, after which a lease has expired on every member.
        let now = clock.now().map_or(0, LogTime::unix_ms).saturating_sub(clock.hold_ms());
        let now = LogTime::from_unix_ms(now);
        let (mut after, mut rewritten) = (None, 0);
        loop {
            yield_to_callers(&self.store).await;
            let store = self.store.clone();
            let scan = move || store.extended_shards(after.as_ref(), LEASES_PER_STEP, now);
            let ExtendedShards { shards, last } = run_blocking(scan).await??;
            rewritten += shards.len();
            if !shards.is_empty() {
                self.store.rewrite_leases(shards, WriteOrigin::Callers).await?;
            }
            after = last;
            if after.is_none() {
                return Ok(rewritten);
            }
        }
    }

    fn set_completed(&self, unix_ms: u64) {
        self.meters.completed.set(i64::try_from(unix_ms / 1000).unwrap_or(i64::MAX));
    }

    /// Time since the pass began. A clock that goes back does not stall it.
    fn elapsed(&mut self) -> Duration {
        let now = now_unix_ms();
        self.pass.began_unix_ms = self.pass.began_unix_ms.min(now);
        Duration::from_millis(now - self.pass.began_unix_ms)
    }

    fn update_position_gauge(&self) {
        let id_position = self.pass.after.as_ref().map_or(0, id_position);
        self.meters.position_percent.set(i64::try_from((id_position * 100) >> 32).unwrap_or(0));
    }

    fn save(&self) {
        if let Err(error) = self.store.index().set_pass(&self.pass) {
            tracing::warn!(%error, "cannot save the scrub position");
        }
    }
}

/// Waits, for a bounded time, while foreground requests are using the disk.
pub(crate) async fn yield_to_callers<D: Disk>(store: &Store<D>) {
    for _ in 0..YIELD_PAUSES_MAX {
        if !store.is_busy() {
            return;
        }
        sleep(YIELD_PAUSE).await;
    }
}

#[cfg(test)]
mod tests;
