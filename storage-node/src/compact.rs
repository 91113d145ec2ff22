//! Compaction: the room of what was forgotten, or written anew elsewhere, is given back.
//!
//! Segments are only appended to, so that room is given back a whole segment at a time: what is still
//! good in one of which enough is dead is written anew to the end of the store, read back, and then the
//! index points there; what a shard is promised for, and only a record of that segment says, is written
//! anew too. **A segment is removed when the synced index points to nothing in it**, as a look at the
//! whole index says; until then all of it is where it was, so that a crash at any point loses nothing.
//!
//! What is written anew needs room before any is given back, so some is kept back for it
//! ([`Room`](crate::disk::Room)). Where there is no other, one segment is compacted after the other: each gives back
//! at least what it took.
//!
//! [`choose`] and [`fitting`] decide which ones, from values; the rest carries it out.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coffer_model::chunk::ShardKey;
use coffer_model::time::LogTime;
use coffer_service::observe::metrics::{IntCounter, IntGauge, Metrics, MetricsError};
use coffer_service::process::shutdown::Shutdown;
use tokio::time::{Instant, sleep};

use crate::clock::LogClock;
use crate::config::Config;
use crate::disk::Disk;
use crate::index::Listed;
use crate::record::RECORD_HEADER_BYTES;
use crate::scrub::yield_to_callers;
use crate::store::{Space, Store, StoreError, Taker, Usage, off_the_async_threads};

/// Segments that are compacted in one pass: each pass looks through the index three times.
const SEGMENTS_PER_PASS: usize = 256;
/// Shards that are looked at in one piece.
const SHARDS_PER_LOOK: usize = 16_384;
/// What is moved in one flush, if shards are smaller.
const MOVED_BYTES: usize = 1 << 20;
/// Promises that are repeated in one flush.
const PROMISES_PER_FLUSH: usize = 4096;
/// How much of a segment has to be dead at most where there will soon be no room. So what was deleted is given back
/// before callers are refused, and not one segment at a time.
const DEAD_PERCENT_SCARCE: u64 = 20;
/// The same where the disk is full. Less is not worth that all else in it is written anew.
const DEAD_PERCENT_TIGHT: u64 = 5;
/// How often it is looked whether the disk is full. While it is, that is how long a pass waits for the next one.
const LOOK_EVERY: Duration = Duration::from_secs(60);
/// How long to wait after a failure of the disk or the index, or while the disk has no room at all.
const FAILURE_PAUSE: Duration = Duration::from_secs(60);

/// When and how fast.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pace {
    pub(crate) every: Duration,
    pub(crate) dead_percent: u64,
    pub(crate) bytes_per_second: u64,
}

impl Pace {
    pub(crate) fn of(config: &Config) -> Self {
        Self {
            every: config.compact_every,
            dead_percent: config.compact_dead_percent,
            bytes_per_second: config.compact_bytes_per_second,
        }
    }

    /// How long what was moved may take at least.
    fn time_for(&self, bytes: usize) -> Duration {
        let nanos = bytes as u128 * 1_000_000_000 / u128::from(self.bytes_per_second.max(1));
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

/// What compaction says of itself.
pub(crate) struct Meters {
    dead_bytes: IntGauge,
    is_full: IntGauge,
    /// By the name that counters should have, and by the one it had first.
    moved_bytes: [IntCounter; 2],
    given_back: IntCounter,
}

impl Meters {
    pub(crate) fn new(metrics: &Metrics) -> Result<Self, MetricsError> {
        Ok(Self {
            dead_bytes: metrics.gauge(
                "coffer_storage_dead_bytes",
                "Reclaimable bytes in segments, as of the last check",
            )?,
            is_full: metrics
                .gauge("coffer_storage_full", "1 if the volume has no space for another segment")?,
            moved_bytes: [
                metrics.counter(
                    "coffer_storage_compacted_bytes_total",
                    "Chunk bytes rewritten by compaction",
                )?,
                metrics.counter(
                    "coffer_storage_compacted_bytes",
                    "Alias of coffer_storage_compacted_bytes_total",
                )?,
            ],
            given_back: metrics.counter(
                "coffer_storage_segments_given_back_total",
                "Segments removed since startup",
            )?,
        })
    }
}

/// The task that compacts.
pub(crate) struct Compactor<D: Disk> {
    store: Store<D>,
    clock: Arc<LogClock>,
    pace: Pace,
    meters: Meters,
}

impl<D: Disk> Compactor<D> {
    pub(crate) fn new(store: Store<D>, clock: Arc<LogClock>, pace: Pace, meters: Meters) -> Self {
        Self { store, clock, pace, meters }
    }

    /// Runs until shutdown. A part of a pass that was not done is done by the next one.
    pub(crate) async fn run(self, shutdown: Shutdown) {
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = self.go_on() => {}
        }
    }

    async fn go_on(&self) {
        loop {
            match self.pass().await {
                // There may be more of them.
                Ok(given_back) if given_back > 0 => continue,
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(%error, "compaction failed; will retry");
                    sleep(FAILURE_PAUSE).await;
                }
            }
            self.wait().await;
        }
    }

    /// Waits until it is time for the next pass. Where room is scarce it is soon: what was forgotten meanwhile is
    /// what others wait for.
    async fn wait(&self) {
        let begin = Instant::now();
        while begin.elapsed() < self.pace.every {
            sleep(LOOK_EVERY.min(self.pace.every.saturating_sub(begin.elapsed()))).await;
            // Neighbours on the volume may have taken room since, so that it is time to keep some back.
            let kept = self.store.keep_back().await;
            match kept.and_then(|()| self.space()) {
                Ok(space) if space.is_tight => return,
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, "how much room there is cannot be said"),
            }
        }
    }

    /// What room there is, which is shown too.
    fn space(&self) -> Result<Space, StoreError> {
        let space = self.store.space()?;
        self.meters.is_full.set(i64::from(space.is_tight));
        Ok(space)
    }

    /// Compacts some segments. Says how many were given back.
    async fn pass(&self) -> Result<u64, StoreError> {
        if self.store.poison().is_some() {
            // Nobody knows what the disk keeps; what it holds is left as it is.
            return Ok(0);
        }
        let mut usage = self.usage().await?;
        let dead: u64 = usage.iter().filter(|it| it.is_sealed).map(Usage::dead_bytes).sum();
        self.meters.dead_bytes.set(i64::try_from(dead).unwrap_or(i64::MAX));
        let space = self.space()?;
        let dead_percent = match space {
            Space { is_tight: true, .. } => self.pace.dead_percent.min(DEAD_PERCENT_TIGHT),
            Space { is_scarce: true, .. } => self.pace.dead_percent.min(DEAD_PERCENT_SCARCE),
            _ => self.pace.dead_percent,
        };
        let mut chosen = choose(&usage, dead_percent);
        if chosen.is_empty() && is_end_worth_it(&usage, dead_percent, &space) {
            self.count_promises(&mut usage).await?;
            if is_end_worth_it(&usage, dead_percent, &space) {
                self.store.seal().await?;
                usage = self.usage().await?;
                chosen = choose(&usage, dead_percent);
            }
        }
        // First those that need no room elsewhere.
        let (empty, left): (Vec<_>, Vec<_>) = chosen.into_iter().partition(|it| it.live_bytes == 0);
        let mut given_back = self.give_back(&empty).await?;
        if !left.is_empty() {
            let fitting = fitting(&left, &self.space()?);
            if fitting.is_empty() {
                return if given_back > 0 { Ok(given_back) } else { Err(StoreError::Full) };
            }
            self.move_out(&fitting).await?;
            usage = self.usage().await?;
            usage.retain(|it| fitting.contains(&it.segment) && it.live_bytes == 0);
            given_back += self.give_back(&usage).await?;
        }
        Ok(given_back)
    }

    /// Counts the promises in the segment that is written to as live: they would be written anew.
    async fn count_promises(&self, usage: &mut [Usage]) -> Result<(), StoreError> {
        if let Some(end) = usage.iter_mut().find(|it| !it.is_sealed) {
            let promises = self.promises_in(end.segment).await?.len();
            end.live_bytes += (promises * RECORD_HEADER_BYTES) as u64;
        }
        Ok(())
    }

    /// The promises that stand in a segment and nowhere else, and bind the node still.
    async fn promises_in(&self, segment: u64) -> Result<Vec<ShardKey>, StoreError> {
        // One that ran out this long ago binds nobody: every member is later than that.
        let now = self.clock.now().map_or(0, LogTime::unix_ms).saturating_sub(self.clock.hold_ms());
        let store = self.store.clone();
        let look = move || store.promises_in(segment, LogTime::from_unix_ms(now));
        off_the_async_threads(look).await?
    }

    async fn usage(&self) -> Result<Vec<Usage>, StoreError> {
        let store = self.store.clone();
        off_the_async_threads(move || store.usage()).await?
    }

    /// Writes anew what is good in the segments. If that takes what is kept back for one, several are left for the
    /// next pass.
    async fn move_out(&self, segments: &BTreeSet<u64>) -> Result<(), StoreError> {
        let mut after = None;
        loop {
            let (store, wanted) = (self.store.clone(), segments.clone());
            let look = move || store.index().shards_in(&wanted, after.as_ref(), SHARDS_PER_LOOK);
            let Listed { shards, last } = off_the_async_threads(look).await??;
            let mut shards = shards.into_iter().peekable();
            while shards.peek().is_some() {
                yield_to_callers(&self.store).await;
                if segments.len() > 1 && self.store.space()?.is_lent {
                    return Ok(());
                }
                let begin = Instant::now();
                let mut bytes = 0;
                let some: Vec<_> = std::iter::from_fn(|| {
                    let next = shards.next_if(|_| bytes < MOVED_BYTES)?;
                    bytes += usize::try_from(next.1.length).unwrap_or(usize::MAX);
                    Some(next)
                })
                .collect();
                let store = self.store.clone();
                let read = move || {
                    let mut good = Vec::with_capacity(some.len());
                    for (key, location) in some {
                        good.extend(store.shard_at(&key, &location)?.map(|it| (it, location)));
                    }
                    Ok::<_, StoreError>(good)
                };
                let good = off_the_async_threads(read).await??;
                self.store.relocate(good).await?;
                self.meters.moved_bytes.iter().for_each(|it| it.inc_by(bytes as u64));
                let pause = self.pace.time_for(bytes).saturating_sub(begin.elapsed());
                if !pause.is_zero() {
                    sleep(pause).await;
                }
            }
            after = last;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// Removes segments in which nothing lies that is good. Says how many.
    async fn give_back(&self, segments: &[Usage]) -> Result<u64, StoreError> {
        let mut given_back = 0;
        for &Usage { segment, .. } in segments {
            for some in self.promises_in(segment).await?.chunks(PROMISES_PER_FLUSH) {
                self.store.repeat_promises(some.to_vec(), Taker::Compaction).await?;
            }
            self.store.give_back(segment).await?;
            self.meters.given_back.inc();
            given_back += 1;
            tracing::debug!(segment, "the room of a segment is given back");
        }
        Ok(given_back)
    }
}

/// Which segments to compact: those of which so much is dead, the emptiest first.
fn choose(usage: &[Usage], dead_percent: u64) -> Vec<Usage> {
    let is_worth_it = |it: &&Usage| {
        it.is_sealed
            && (it.live_bytes == 0 || is_part(it.dead_bytes(), dead_percent, it.used_bytes))
    };
    let mut chosen: Vec<Usage> = usage.iter().filter(is_worth_it).copied().collect();
    chosen.sort_unstable_by_key(|it| (it.live_bytes, it.segment));
    chosen.truncate(SEGMENTS_PER_PASS);
    chosen
}

/// Whether some bytes are at least so much of all.
fn is_part(bytes: u64, percent: u64, all: u64) -> bool {
    bytes > 0 && u128::from(bytes) * 100 >= u128::from(all) * u128::from(percent)
}

/// Whether to compact the segment that is written to. That is so where all else is in use, and enough of it is dead
/// to make up for what is left of it, which nobody writes to afterwards.
fn is_end_worth_it(usage: &[Usage], dead_percent: u64, space: &Space) -> bool {
    let end = usage.iter().find(|it| !it.is_sealed);
    space.is_tight
        && end.is_some_and(|end| {
            is_part(end.dead_bytes(), dead_percent, space.segment_bytes)
                && end.live_bytes < space.for_compaction
        })
}

/// Of the chosen ones, the emptiest first, those that are compacted together: what is good in them finds room beside
/// what callers write. They are emptied in the order of ids, so that the first of them is given back when all are
/// nearly empty. So where there is no such room, it is one after the other, into what is kept back for that.
fn fitting(chosen: &[Usage], space: &Space) -> BTreeSet<u64> {
    let mut left_bytes = if space.is_lent { 0 } else { space.for_chunks };
    let find_room = chosen.iter().take_while(|it| {
        let rest = left_bytes.checked_sub(it.live_bytes);
        left_bytes = rest.unwrap_or(left_bytes);
        rest.is_some()
    });
    let mut fitting: BTreeSet<u64> = find_room.map(|it| it.segment).collect();
    if fitting.is_empty() {
        let one = chosen.first().filter(|it| it.live_bytes < space.for_compaction);
        fitting.extend(one.map(|it| it.segment));
    }
    fitting
}

#[cfg(test)]
mod tests;
