//! The backup job, one-shot or continuous (`--follow`). In continuous mode, metadata, chunks and checks of the
//! destination have separate loops, so that neither a long copy nor a long listing delays the metadata.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use coffer_crypto::backup::Recipient;
use coffer_model::backup::BackupPoint;
use coffer_service::clock::{now_ms, since_epoch};
use coffer_service::observe::metrics::{IntGauge, Metrics, MetricsError};
use coffer_service::process::health::Health;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use crate::cluster::{Cluster, Source};
use crate::destination::Destination;
use crate::error::BackupError;
use crate::file::WriteContext;
use crate::inventory::{Check, Inventory};
use crate::lease::RENEW_INTERVAL;
use crate::packs::Packs;
use crate::sets::{Sets, Tip, expire};

/// The role in a backup process's metrics.
pub const ROLE: &str = "backup";
/// Interval between backup rounds. A change is stored within this time plus the duration of one round.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between checks of the destination.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The timestamp metrics stop advancing this long after the start of the last successful check.
const CHECK_VALIDITY: Duration = Duration::from_secs(90);
/// How long a stopping process tries to end its lease.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of problems that one check logs.
const LOGGED_PROBLEMS_MAX: usize = 20;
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

#[derive(Clone, Debug)]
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
    /// The problems that the run found in the destination and repaired.
    pub repaired_problems: Vec<BackupError>,
    /// The problems that remain, until the sets that they affect expire.
    pub problems: Vec<BackupError>,
    /// Whether no earlier run has reported one of `problems`.
    pub has_new_problem: bool,
}

pub struct Job {
    cluster: Cluster,
    inventory: Inventory,
    options: Options,
}

impl Job {
    pub fn new(cluster: Cluster, destination: Destination, options: Options) -> Self {
        let (id, secret) = (cluster.access.cluster, Arc::clone(&cluster.access.secret));
        let author = WriteContext {
            destination,
            cluster: id,
            secret,
            recipients: options.recipients.clone(),
        };
        Self { cluster, inventory: Inventory::new(author), options }
    }

    const fn run(&self) -> Run<'_, Cluster> {
        Run { cluster: &self.cluster, inventory: &self.inventory, options: &self.options }
    }

    /// Stores what has changed since the last run or is lost from the destination, and removes what has expired.
    pub async fn run_once(&self) -> Result<BackupStats, BackupError> {
        self.run().once().await
    }

    /// Backs up continuously until the future is dropped. Fails only if the destination is unusable at startup, or if another
    /// writer takes it.
    pub async fn follow(
        &self,
        metrics: &Metrics,
        health: &Health,
    ) -> Result<Infallible, BackupError> {
        let gauges = Gauges::new(metrics, self.options.chunks)
            .expect("the names are valid and are registered once");
        self.inventory.claim().await?;
        health.set_serving().await;
        tracing::info!(
            destination = self.inventory.author.destination.name,
            "following the cluster"
        );
        self.run().follow(&gauges).await
    }

    /// Ends the lease of a run that was interrupted, so that the next one need not wait.
    pub async fn release(&self) {
        release(&self.inventory).await;
    }
}

async fn release(inventory: &Inventory) {
    // On failure, the lease ends by itself.
    let _ = timeout(RELEASE_TIMEOUT, inventory.release()).await;
}

/// The work of a job.
pub(crate) struct Run<'a, S> {
    pub(crate) cluster: &'a S,
    pub(crate) inventory: &'a Inventory,
    pub(crate) options: &'a Options,
}

/// Holds the last successful check.
type Checks = watch::Sender<Arc<Check>>;
/// Receives the end of the newest stored set, and the time (s) at which it was the cluster's current state.
type TipReceiver = watch::Receiver<Option<(Tip, u64)>>;

impl<S: Source> Run<'_, S> {
    pub(crate) async fn once(&self) -> Result<BackupStats, BackupError> {
        self.inventory.claim().await?;
        let stats = tokio::select! {
            stats = self.copy_once() => stats,
            error = self.renew_lease() => Err(error),
        };
        match stats {
            Ok(_) => self.inventory.release().await?,
            Err(_) => release(self.inventory).await,
        }
        stats
    }

    async fn copy_once(&self) -> Result<BackupStats, BackupError> {
        let mut check = self.inventory.check().await?;
        // Clean up first, in case the destination is full.
        if self.clean_up(&check).await {
            check = self.inventory.check().await?;
        }
        let mut sets = Sets::new(self.cluster, self.inventory, self.options.keep);
        // Catch up twice, so that a second member confirms or replaces what the first sent.
        let first_bytes = sets.catch_up(&check).await?.1;
        let (tip, second_bytes) = sets.catch_up(&check).await?;
        let is_new_set = !check.catalog.sets.contains_key(&tip.set);
        let mut packs = Packs::new(self.cluster, self.inventory);
        if self.options.chunks {
            packs.catch_up(&tip, &check).await?;
            let catalog = self.inventory.check().await?.catalog;
            report("tidy the packs", packs.maintain(&tip, &catalog, is_new_set).await);
        }
        // Report success only for what the destination has.
        let catalog = self.inventory.check().await?.catalog;
        catalog.break_in(tip.set).map_or(Ok(()), Err)?;
        if self.options.chunks && catalog.coverage_of(tip.set) < tip.point.feed {
            let file = self.inventory.author.destination.name.clone();
            return Err(BackupError::Damaged { file, why: "a pack was lost during the run" });
        }
        let (problems, mut repaired_problems) = (catalog.problems(), check.catalog.problems());
        let remaining: BTreeSet<String> = problems.iter().map(ToString::to_string).collect();
        repaired_problems.retain(|problem| {
            !remaining.contains(&problem.to_string())
                && matches!(problem, BackupError::Damaged { .. })
        });
        Ok(BackupStats {
            point: tip.point,
            is_new_set,
            metadata_bytes: first_bytes + second_bytes,
            chunks: packs.copied.0,
            chunk_bytes: packs.copied.1,
            missing_chunks: if self.options.chunks { catalog.missing_chunks() } else { 0 },
            repaired_problems,
            has_new_problem: self.inventory.note_reported(&problems),
            problems,
        })
    }

    /// Removes abandoned and expired files. Returns whether the check may be out of date as a result.
    async fn clean_up(&self, check: &Check) -> bool {
        self.inventory.author.destination.remove_abandoned().await;
        let Options { keep, chunks, .. } = *self.options;
        let expired = expire(self.inventory, &check.catalog, keep, chunks).await;
        let is_outdated = !matches!(expired, Ok(false));
        report("remove expired sets", expired.map(drop));
        is_outdated
    }

    /// Returns only if the destination belongs to another writer.
    async fn renew_lease(&self) -> BackupError {
        let mut failures = FailureLog::of("status");
        loop {
            sleep(RENEW_INTERVAL).await;
            match self.inventory.save().await {
                Err(
                    error @ (BackupError::InUse(_)
                    | BackupError::Foreign(_)
                    | BackupError::Newer(_)),
                ) => return error,
                saved => _ = failures.note(saved),
            }
        }
    }

    pub(crate) async fn follow(&self, gauges: &Gauges) -> Result<Infallible, BackupError> {
        let following = async {
            let checks = Checks::new(Arc::new(self.inventory.check().await?));
            let (tips, current) = watch::channel(None);
            tokio::select! {
                never = self.follow_metadata(&checks, &tips, gauges) => Ok(never),
                never = self.follow_chunks(&checks, current, gauges) => Ok(never),
                never = self.follow_destination(&checks, gauges) => Ok(never),
            }
        };
        tokio::select! {
            failed = following => failed,
            error = self.renew_lease() => Err(error),
        }
    }

    async fn follow_metadata(
        &self,
        checks: &Checks,
        tips: &watch::Sender<Option<(Tip, u64)>>,
        gauges: &Gauges,
    ) -> Infallible {
        let mut sets = Sets::new(self.cluster, self.inventory, self.options.keep);
        let (mut rounds, mut failures) = (interval(ROUND_INTERVAL), FailureLog::of("metadata"));
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            rounds.tick().await;
            let check = Arc::clone(&checks.borrow());
            let overdue = check.began.elapsed().saturating_sub(CHECK_VALIDITY);
            let current_s = since_epoch().saturating_sub(overdue).as_secs();
            if let Some((tip, bytes)) = failures.note(sets.catch_up(&check).await) {
                gauges.metadata.set(number(current_s));
                gauges.bytes.add(number(bytes));
                tips.send_replace(Some((tip, current_s)));
            }
        }
    }

    async fn follow_chunks(
        &self,
        checks: &Checks,
        mut current: TipReceiver,
        gauges: &Gauges,
    ) -> Infallible {
        let Some((time, _)) = &gauges.chunks else { return std::future::pending().await };
        let (mut packs, mut failures) =
            (Packs::new(self.cluster, self.inventory), FailureLog::of("chunks"));
        let (mut next_maintenance, mut repacked_ms) = (Instant::now(), now_ms());
        while current.changed().await.is_ok() {
            let Some((tip, current_s)) = *current.borrow_and_update() else { continue };
            let (check, before) = (Arc::clone(&checks.borrow()), packs.copied.1);
            if failures.note(packs.catch_up(&tip, &check).await).is_some() {
                time.set(number(current_s));
                let repack = tip.set > repacked_ms;
                if (repack || next_maintenance <= Instant::now())
                    && check.catalog.sets.contains_key(&tip.set)
                {
                    report("tidy the packs", packs.maintain(&tip, &check.catalog, repack).await);
                    (next_maintenance, repacked_ms) =
                        (Instant::now() + MAINTENANCE_INTERVAL, repacked_ms.max(tip.set));
                }
            }
            gauges.bytes.add(number(packs.copied.1 - before));
        }
        std::future::pending().await
    }

    /// Checks the destination, for the other loops to repair, and removes expired sets.
    async fn follow_destination(&self, checks: &Checks, gauges: &Gauges) -> Infallible {
        let (mut failures, mut next_maintenance) = (FailureLog::of("check"), Instant::now());
        let mut logged_problems = BTreeSet::new();
        loop {
            let check = Arc::clone(&checks.borrow());
            let problems: BTreeSet<_> =
                check.catalog.problems().iter().map(ToString::to_string).collect();
            for problem in problems.difference(&logged_problems).take(LOGGED_PROBLEMS_MAX) {
                tracing::warn!(
                    problem,
                    "the backup is not intact; copying again what the cluster still has"
                );
            }
            gauges.problems.set(number(problems.len() as u64));
            gauges.bytes.set(number(check.catalog.bytes()));
            if let Some((_, missing_chunks)) = &gauges.chunks {
                missing_chunks.set(number(check.catalog.missing_chunks()));
            }
            logged_problems = problems;
            if next_maintenance <= Instant::now() {
                self.clean_up(&check).await;
                next_maintenance = Instant::now() + MAINTENANCE_INTERVAL;
            }
            loop {
                sleep(CHECK_INTERVAL).await;
                if let Some(check) = failures.note(self.inventory.check().await) {
                    checks.send_replace(Arc::new(check));
                    break;
                }
            }
        }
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

pub(crate) struct Gauges {
    metadata: IntGauge,
    pub(crate) problems: IntGauge,
    bytes: IntGauge,
    /// The chunk timestamp and missing-chunk gauges; only with `--chunks`.
    chunks: Option<(IntGauge, IntGauge)>,
}

impl Gauges {
    pub(crate) fn new(metrics: &Metrics, with_chunks: bool) -> Result<Self, MetricsError> {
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
            problems: metrics.gauge(
                "coffer_backup_problems",
                "Damaged files, gaps and losses that the last check of the destination found",
            )?,
            bytes: metrics.gauge("coffer_backup_bytes", "Size of the backup")?,
            chunks: with_chunks.then(chunks).transpose()?,
        })
    }
}
