//! The backup job, one-shot or continuous (`--follow`). In continuous mode, metadata and chunks have separate loops, so
//! that a long chunk copy does not delay the metadata.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use coffer_crypto::backup::Recipient;
use coffer_model::backup::BackupPoint;
use coffer_service::clock::now_ms;
use coffer_service::observe::metrics::{IntGauge, Metrics, MetricsError};
use coffer_service::process::health::Health;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use crate::catalog::Catalog;
use crate::cluster::Cluster;
use crate::destination::Destination;
use crate::error::BackupError;
use crate::file::WriteContext;
use crate::packs::Packs;
use crate::sets::{Sets, Tip, expire};

/// The role in a backup process's metrics.
pub const ROLE: &str = "backup";
/// Interval between backup rounds. A change is stored within this time plus the duration of one round.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// How often expired files are removed and missing chunks are retried.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(3600);

#[derive(Clone, Debug)]
pub struct Options {
    /// The keys that can decrypt the backup.
    pub recipients: Vec<Recipient>,
    /// How far back a restore can go.
    pub keep: Duration,
    /// Whether chunks are copied too.
    pub chunks: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct BackupStats {
    /// The cluster state that the backup restores to.
    pub point: BackupPoint,
    /// Whether the run began a new set.
    pub is_new_set: bool,
    /// Bytes of metadata written.
    pub metadata_bytes: u64,
    /// Chunks written.
    pub chunks: u64,
    pub chunk_bytes: u64,
    /// Chunks that no storage node has.
    pub missing_chunks: u64,
}

pub struct Job {
    cluster: Cluster,
    author: WriteContext,
    options: Options,
}

/// Receives the end of the newest stored set, and the time (ms) at which it was the cluster's current state.
type TipReceiver = watch::Receiver<Option<(Tip, u64)>>;

impl Job {
    pub fn new(cluster: Cluster, destination: Destination, options: Options) -> Self {
        let (id, secret) = (cluster.access.cluster, Arc::clone(&cluster.access.secret));
        let author = WriteContext {
            destination,
            cluster: id,
            secret,
            recipients: options.recipients.clone(),
        };
        Self { cluster, author, options }
    }

    /// Stores what has changed since the last run, and removes what has expired.
    pub async fn run_once(&self) -> Result<BackupStats, BackupError> {
        let began_ms = now_ms();
        let mut sets = Sets::open(&self.cluster, &self.author, self.options.keep).await?;
        // Clean up first, in case the destination is full.
        report("remove expired sets", self.clean_up().await.map(drop));
        // Catch up twice, so that a second member confirms or replaces what the first sent.
        let (first_bytes, (tip, second_bytes)) = (sets.catch_up().await?.1, sets.catch_up().await?);
        let metadata_bytes = first_bytes + second_bytes;
        let (mut packs, is_new_set) =
            (Packs::new(&self.cluster, &self.author), tip.set >= began_ms);
        if self.options.chunks {
            packs.catch_up(&tip).await?;
            report("tidy the packs", packs.maintain(&tip, is_new_set).await);
        }
        let (chunks, chunk_bytes) = packs.copied;
        Ok(BackupStats {
            point: tip.point,
            is_new_set,
            metadata_bytes,
            chunks,
            chunk_bytes,
            missing_chunks: packs.missing,
        })
    }

    /// Removes abandoned and expired files. Returns the remaining size in bytes.
    async fn clean_up(&self) -> Result<u64, BackupError> {
        self.author.destination.remove_abandoned().await;
        expire(&self.author, self.options.keep, self.options.chunks).await?;
        Ok(Catalog::list(&self.author.destination).await?.spans().map(|span| span.file.size).sum())
    }

    /// Backs up continuously until the future is dropped. Fails only if the destination is unusable at startup.
    pub async fn follow(
        &self,
        metrics: &Metrics,
        health: &Health,
    ) -> Result<Infallible, BackupError> {
        let gauges = Gauges::new(metrics, self.options.chunks)
            .expect("the names are valid and are registered once");
        let mut sets = Sets::open(&self.cluster, &self.author, self.options.keep).await?;
        health.set_serving().await;
        tracing::info!(destination = self.author.destination.name, "following the cluster");
        let (stored, current) = watch::channel(None);
        let metadata = async {
            let (mut rounds, mut failures) = (interval(ROUND_INTERVAL), FailureLog::of("metadata"));
            rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                rounds.tick().await;
                let requested_ms = now_ms();
                if let Some((tip, bytes)) = failures.note(sets.catch_up().await) {
                    gauges.metadata.set(number(requested_ms / 1000));
                    gauges.bytes.add(number(bytes));
                    stored.send_replace(Some((tip, requested_ms)));
                }
            }
        };
        let cleaning = async {
            loop {
                report(
                    "remove expired sets",
                    self.clean_up().await.map(|bytes| gauges.bytes.set(number(bytes))),
                );
                sleep(MAINTENANCE_INTERVAL).await;
            }
        };
        tokio::select! {
            never = metadata => Ok(never),
            never = cleaning => Ok(never),
            never = self.follow_chunks(current, &gauges) => Ok(never),
        }
    }

    async fn follow_chunks(&self, mut current: TipReceiver, gauges: &Gauges) -> Infallible {
        let Some((time, missing)) = &gauges.chunks else { return std::future::pending().await };
        let (mut packs, mut failures) =
            (Packs::new(&self.cluster, &self.author), FailureLog::of("chunks"));
        let (mut next_maintenance, mut repacked_ms) = (Instant::now(), now_ms());
        while current.changed().await.is_ok() {
            let Some((tip, requested_ms)) = *current.borrow_and_update() else { continue };
            let before = packs.copied.1;
            if failures.note(packs.catch_up(&tip).await).is_some() {
                time.set(number(requested_ms / 1000));
                if tip.set > repacked_ms || next_maintenance <= Instant::now() {
                    report("tidy the packs", packs.maintain(&tip, tip.set > repacked_ms).await);
                    (next_maintenance, repacked_ms) =
                        (Instant::now() + MAINTENANCE_INTERVAL, repacked_ms.max(tip.set));
                }
            }
            missing.set(number(packs.missing));
            gauges.bytes.add(number(packs.copied.1 - before));
        }
        std::future::pending().await
    }
}

fn number(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// Logs a housekeeping failure, which does not fail the backup.
fn report(what: &str, result: Result<(), BackupError>) {
    if let Err(error) = result {
        tracing::warn!(%error, "cannot {what}");
    }
}

/// Rate-limited logging of a loop's failures and recovery.
struct FailureLog {
    part: &'static str,
    /// When the ongoing failure was last logged.
    logged: Option<Instant>,
}

impl FailureLog {
    const REPEAT_AFTER: Duration = Duration::from_secs(60);

    const fn of(part: &'static str) -> Self {
        Self { part, logged: None }
    }

    fn note<T>(&mut self, result: Result<T, BackupError>) -> Option<T> {
        match &result {
            Ok(_) if self.logged.take().is_some() => {
                tracing::info!(part = self.part, "the backup is up to date again")
            }
            Err(error) if self.logged.is_none_or(|at| at.elapsed() > Self::REPEAT_AFTER) => {
                tracing::warn!(part = self.part, %error, "the backup has failed; retrying");
                self.logged = Some(Instant::now());
            }
            _ => {}
        }
        result.ok()
    }
}

struct Gauges {
    metadata: IntGauge,
    bytes: IntGauge,
    /// The chunk timestamp and missing-chunk gauges; only with `--chunks`.
    chunks: Option<(IntGauge, IntGauge)>,
}

impl Gauges {
    fn new(metrics: &Metrics, with_chunks: bool) -> Result<Self, MetricsError> {
        let chunks = || -> Result<_, MetricsError> {
            Ok((
                metrics.gauge(
                    "coffer_backup_chunks_timestamp_seconds",
                    "Time up to which the backup has all chunks; 0 until the first success",
                )?,
                metrics.gauge(
                    "coffer_backup_missing_chunks",
                    "Chunks that the backup lacks because no storage node has them",
                )?,
            ))
        };
        Ok(Self {
            metadata: metrics.gauge(
                "coffer_backup_metadata_timestamp_seconds",
                "Time up to which the backup has all metadata; 0 until the first success",
            )?,
            bytes: metrics.gauge("coffer_backup_bytes", "Size of the backup")?,
            chunks: with_chunks.then(chunks).transpose()?,
        })
    }
}
