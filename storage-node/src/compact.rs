//! Compaction: reclaims the space of deleted and relocated shards.
//!
//! Segments are append-only, so space is reclaimed a segment at a time. The live shards of a mostly dead segment are
//! appended to the store, read back, and then repointed in the index. Leases that are recorded only in that segment are
//! rewritten too. **A segment is removed only when a full scan of the synced index finds no reference to it**, so a
//! crash at any point loses nothing.
//!
//! Rewriting needs space before it frees any, so some is reserved for it (see `crate::disk`). When only the reserve is
//! left, segments are compacted one at a time; each frees at least what it used.
//!
//! [`choose`] and [`fitting`] are the pure selection policy.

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
use crate::index::ShardPage;
use crate::record::RECORD_HEADER_BYTES;
use crate::scrub::yield_to_callers;
use crate::store::{Space, Store, StoreError, Usage, WriteOrigin, run_blocking};

/// Maximum segments per pass. Each pass scans the index three times.
const SEGMENTS_PER_PASS: usize = 256;
/// Shards per index scan batch.
const SHARDS_PER_SCAN: usize = 16_384;
/// Target bytes moved per flush.
const MOVED_BYTES_PER_FLUSH: usize = 1 << 20;
/// Leases rewritten per flush.
const LEASES_PER_FLUSH: usize = 4096;
/// Upper bound on the dead-space threshold when space is scarce, so that space is reclaimed in batches before writes
/// are rejected.
const DEAD_PERCENT_SCARCE: u64 = 20;
/// Upper bound on the dead-space threshold when the disk is full. Less does not justify rewriting a segment.
const DEAD_PERCENT_TIGHT: u64 = 5;
/// Interval of the free-space check, and between passes while the disk is full.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Backoff after a disk or index error, or when there is no space to compact into.
const FAILURE_BACKOFF: Duration = Duration::from_secs(60);

/// Compaction interval, threshold and rate limit.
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

    /// The minimum time that moving `bytes` takes under the rate limit.
    fn time_for(&self, bytes: usize) -> Duration {
        let nanos = bytes as u128 * 1_000_000_000 / u128::from(self.bytes_per_second.max(1));
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

pub(crate) struct Meters {
    dead_bytes: IntGauge,
    is_full: IntGauge,
    /// Bytes rewritten by compaction, exported under both the conventional metric name and a legacy alias.
    moved_bytes: [IntCounter; 2],
    segments_removed: IntCounter,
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
            segments_removed: metrics.counter(
                "coffer_storage_segments_given_back_total",
                "Segments removed since startup",
            )?,
        })
    }
}

/// The background compaction task.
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

    /// Runs until shutdown. The next pass completes an interrupted one.
    pub(crate) async fn run(self, shutdown: Shutdown) {
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = self.run_loop() => {}
        }
    }

    async fn run_loop(&self) {
        loop {
            match self.pass().await {
                // More segments may be eligible.
                Ok(removed) if removed > 0 => continue,
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(%error, "compaction failed; will retry");
                    sleep(FAILURE_BACKOFF).await;
                }
            }
            self.wait().await;
        }
    }

    /// Waits for the next pass. Returns early if the disk is full, because writers are waiting for space.
    async fn wait(&self) {
        let begin = Instant::now();
        while begin.elapsed() < self.pace.every {
            sleep(SPACE_CHECK_INTERVAL.min(self.pace.every.saturating_sub(begin.elapsed()))).await;
            // Other processes may have used up space on the volume, so create or refill the compaction reserve if
            // needed.
            let reserved = self.store.reserve().await;
            match reserved.and_then(|()| self.space()) {
                Ok(space) if space.is_tight => return,
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, "cannot reserve or measure compaction space"),
            }
        }
    }

    /// Measures free space and updates the gauge.
    fn space(&self) -> Result<Space, StoreError> {
        let space = self.store.space()?;
        self.meters.is_full.set(i64::from(space.is_tight));
        Ok(space)
    }

    /// Runs one pass, and returns the number of segments removed.
    async fn pass(&self) -> Result<u64, StoreError> {
        if self.store.poison().is_some() {
            // The disk's state is unknown after a failure, so leave it untouched.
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
        if chosen.is_empty() && should_compact_active(&usage, dead_percent, &space) {
            self.count_leases(&mut usage).await?;
            if should_compact_active(&usage, dead_percent, &space) {
                self.store.seal().await?;
                usage = self.usage().await?;
                chosen = choose(&usage, dead_percent);
            }
        }
        // Remove empty segments first, which needs no space.
        let (empty, non_empty): (Vec<_>, Vec<_>) =
            chosen.into_iter().partition(|it| it.live_bytes == 0);
        let mut removed = self.reclaim(&empty).await?;
        if !non_empty.is_empty() {
            let fitting = fitting(&non_empty, &self.space()?);
            if fitting.is_empty() {
                return if removed > 0 { Ok(removed) } else { Err(StoreError::Full) };
            }
            self.relocate_live_shards(&fitting).await?;
            usage = self.usage().await?;
            usage.retain(|it| fitting.contains(&it.segment) && it.live_bytes == 0);
            removed += self.reclaim(&usage).await?;
        }
        Ok(removed)
    }

    /// Counts the leases in the active segment as live bytes, since they would be rewritten.
    async fn count_leases(&self, usage: &mut [Usage]) -> Result<(), StoreError> {
        if let Some(active) = usage.iter_mut().find(|it| !it.is_sealed) {
            let leases = self.leases_in(active.segment).await?.len();
            active.live_bytes += (leases * RECORD_HEADER_BYTES) as u64;
        }
        Ok(())
    }

    /// The unexpired leases that are recorded only in this segment.
    async fn leases_in(&self, segment: u64) -> Result<Vec<ShardKey>, StoreError> {
        // Allow a margin of one hold period, after which a lease has expired on every member.
        let now = self.clock.now().map_or(0, LogTime::unix_ms).saturating_sub(self.clock.hold_ms());
        let store = self.store.clone();
        let scan = move || store.leases_in(segment, LogTime::from_unix_ms(now));
        run_blocking(scan).await?
    }

    async fn usage(&self) -> Result<Vec<Usage>, StoreError> {
        let store = self.store.clone();
        run_blocking(move || store.usage()).await?
    }

    /// Relocates the live shards of `segments`. If that starts to use the reserve and there are several, leaves the
    /// rest to the next pass.
    async fn relocate_live_shards(&self, segments: &BTreeSet<u64>) -> Result<(), StoreError> {
        let mut after = None;
        loop {
            let (store, wanted) = (self.store.clone(), segments.clone());
            let scan = move || store.index().shards_in(&wanted, after.as_ref(), SHARDS_PER_SCAN);
            let ShardPage { shards, last } = run_blocking(scan).await??;
            let mut shards = shards.into_iter().peekable();
            while shards.peek().is_some() {
                yield_to_callers(&self.store).await;
                if segments.len() > 1 && self.store.space()?.is_lent {
                    return Ok(());
                }
                let begin = Instant::now();
                let mut bytes = 0;
                let batch: Vec<_> = std::iter::from_fn(|| {
                    let next = shards.next_if(|_| bytes < MOVED_BYTES_PER_FLUSH)?;
                    bytes += usize::try_from(next.1.length).unwrap_or(usize::MAX);
                    Some(next)
                })
                .collect();
                let store = self.store.clone();
                let read = move || {
                    let mut live = Vec::with_capacity(batch.len());
                    for (key, location) in batch {
                        live.extend(store.shard_at(&key, &location)?.map(|it| (it, location)));
                    }
                    Ok::<_, StoreError>(live)
                };
                let live = run_blocking(read).await??;
                self.store.relocate(live).await?;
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

    /// Removes segments without live shards, after rewriting their leases. Returns how many.
    async fn reclaim(&self, segments: &[Usage]) -> Result<u64, StoreError> {
        let mut removed = 0;
        for &Usage { segment, .. } in segments {
            for batch in self.leases_in(segment).await?.chunks(LEASES_PER_FLUSH) {
                self.store.rewrite_leases(batch.to_vec(), WriteOrigin::Compaction).await?;
            }
            self.store.reclaim(segment).await?;
            self.meters.segments_removed.inc();
            removed += 1;
            tracing::debug!(segment, "segment removed");
        }
        Ok(removed)
    }
}

/// Selects sealed segments that are at least `dead_percent` dead, emptiest first.
fn choose(usage: &[Usage], dead_percent: u64) -> Vec<Usage> {
    let is_eligible = |it: &&Usage| {
        it.is_sealed
            && (it.live_bytes == 0 || reaches_percent(it.dead_bytes(), dead_percent, it.used_bytes))
    };
    let mut chosen: Vec<Usage> = usage.iter().filter(is_eligible).copied().collect();
    chosen.sort_unstable_by_key(|it| (it.live_bytes, it.segment));
    chosen.truncate(SEGMENTS_PER_PASS);
    chosen
}

/// Whether `bytes` is non-zero and at least `percent` per cent of `total`.
fn reaches_percent(bytes: u64, percent: u64, total: u64) -> bool {
    bytes > 0 && u128::from(bytes) * 100 >= u128::from(total) * u128::from(percent)
}

/// Whether to seal and compact the active segment: the disk is full, and its dead bytes justify giving up its unused
/// remainder.
fn should_compact_active(usage: &[Usage], dead_percent: u64, space: &Space) -> bool {
    let active = usage.iter().find(|it| !it.is_sealed);
    space.is_tight
        && active.is_some_and(|active| {
            reaches_percent(active.dead_bytes(), dead_percent, space.segment_bytes)
                && active.live_bytes < space.for_compaction
        })
}

/// Selects the chosen segments, emptiest first, whose live data fits in the space available to writers. Shards move in
/// ID order, so a batch frees nothing until it is nearly done. Without such space, selects one segment, which moves
/// into the reserve.
fn fitting(chosen: &[Usage], space: &Space) -> BTreeSet<u64> {
    let mut left_bytes = if space.is_lent { 0 } else { space.for_chunks };
    let fitting_prefix = chosen.iter().take_while(|it| {
        let rest = left_bytes.checked_sub(it.live_bytes);
        left_bytes = rest.unwrap_or(left_bytes);
        rest.is_some()
    });
    let mut fitting: BTreeSet<u64> = fitting_prefix.map(|it| it.segment).collect();
    if fitting.is_empty() {
        let emptiest = chosen.first().filter(|it| it.live_bytes < space.for_compaction);
        fitting.extend(emptiest.map(|it| it.segment));
    }
    fitting
}

#[cfg(test)]
mod tests;
