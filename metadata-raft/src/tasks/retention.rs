//! The leader's removal of history: expired trash, purge requests whose hold has passed, and retention rules.
//!
//! Scans are kept only in memory; a new leader starts them again. After each round of proposals the leader pauses for as
//! long as the round took.

use std::time::Duration;

use coffer_metadata_core::recovery::is_purging_suspended;
use coffer_metadata_core::retention::{
    Scan, has_any_rule, needs_scan, pending_requests, unfinished,
};
use coffer_metadata_core::{Command, TableError, query};
use coffer_model::log::SystemOp;
use coffer_model::time::LogTime;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::raft::proposer::Proposer;
use crate::raft::read_index::Reads;
use crate::storage::store::View;
use crate::threads::blocking;

/// Ops in one round: as many as one Raft entry holds.
const ROUND_OPS: usize = 64;
/// Time slice for each kind of work.
const TIME_SLICE: Duration = Duration::from_secs(10);
/// The pause after a retention rule scan is this multiple of its duration, within the bounds below.
const SCAN_PAUSE_FACTOR: u32 = 100;
const SCAN_PAUSE_MIN: Duration = Duration::from_secs(5);
const SCAN_PAUSE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

pub(super) struct Retention {
    reads: Reads,
    proposer: Proposer,
    /// The scan for a purge request.
    request: Option<Progress>,
    rules: Option<Progress>,
    next_rules_scan: Instant,
    /// The revision at the last check, including a tick that the check requested.
    seen_revision: u64,
    /// The log time of the last entry other than such a tick.
    changed_at: LogTime,
}

struct Progress {
    scan: Scan,
    took: Duration,
}

impl Progress {
    const fn of(scan: Scan) -> Self {
        Self { scan, took: Duration::ZERO }
    }
}

impl Retention {
    pub(super) fn new(reads: Reads, proposer: Proposer) -> Self {
        Self {
            reads,
            proposer,
            request: None,
            rules: None,
            next_rules_scan: Instant::now(),
            seen_revision: 0,
            changed_at: LogTime::ZERO,
        }
    }

    /// Gives each kind of work one time slice. A scan whose proposal fails starts again.
    pub(super) async fn work(&mut self) {
        if self.read(is_purging_suspended).await != Some(false) {
            return;
        }

        self.start_scans().await;
        self.continue_removals().await;
        if let Some(progress) = self.request.take() {
            self.request = self.run(progress).await.filter(|progress| !progress.scan.is_done());
        }
        if let Some(progress) = self.rules.take() {
            self.rules = self.run(progress).await;
        }
        if let Some(done) = self.rules.take_if(|progress| progress.scan.is_done()) {
            self.next_rules_scan = Instant::now()
                + (done.took * SCAN_PAUSE_FACTOR).clamp(SCAN_PAUSE_MIN, SCAN_PAUSE_MAX);
        }
    }

    async fn start_scans(&mut self) -> Option<()> {
        let ((revision, now), policy, next_purge, request, (has_rules, needs_scan)) = self
            .read(|view| {
                let request = pending_requests(view)?.into_iter().next();
                let (now, policy) = (query::log_time(view)?, query::policy(view)?);
                let work = (has_any_rule(view)?, needs_scan(view)?);
                Ok(((query::revision(view)?, now), policy, query::next_purge(view)?, request, work))
            })
            .await?;
        let request_due = request.map(|request| request.due(policy.hold_ms));
        if std::mem::replace(&mut self.seen_revision, revision) != revision {
            self.changed_at = now;
        }
        // Whatever else a rule removes waits for the hourly tick.
        let rules_due = has_rules.then(|| self.changed_at.plus_ms(policy.retention_ms));
        // Log time does not advance by itself in an idle cluster.
        let since_tick = now..=self.proposer.estimated_time();
        let mut deadlines = [next_purge, request_due, rules_due].into_iter().flatten();
        if deadlines.any(|due| since_tick.contains(&due)) && self.proposer.nudge_tick() {
            self.seen_revision += 1;
        }
        if self.request.is_none() && request_due.is_some_and(|due| due <= now) {
            self.request = request.map(|request| Progress::of(Scan::of_request(&request)));
        }
        if self.rules.is_none() && needs_scan && self.next_rules_scan <= Instant::now() {
            self.rules = Some(Progress::of(Scan::of_rules()));
        }
        Some(())
    }

    /// Advances the purges and collections that are due or in progress.
    async fn continue_removals(&self) -> Option<()> {
        let began = Instant::now();
        while began.elapsed() < TIME_SLICE {
            let round = Instant::now();
            let ops = self.read(|view| unfinished(view, ROUND_OPS)).await?;
            if ops.is_empty() {
                break;
            }
            self.propose(ops).await?;
            sleep(round.elapsed()).await;
        }
        Some(())
    }

    /// Continues a scan for one time slice; `None` if it failed.
    async fn run(&self, mut progress: Progress) -> Option<Progress> {
        let began = Instant::now();
        while !progress.scan.is_done() && began.elapsed() < TIME_SLICE {
            let (round, mut scan) = (Instant::now(), progress.scan);
            let ops;
            (ops, progress.scan) =
                self.read(move |view| Ok((scan.advance(view, ROUND_OPS)?, scan))).await?;
            if matches!(ops[..], [SystemOp::FinishPurge { .. }]) {
                // Finish pending removals first, because users expect the space to be free when their purge request
                // completes.
                self.continue_removals().await?;
            }
            self.propose(ops).await?;
            progress.took += round.elapsed();
            sleep(round.elapsed()).await;
        }
        Some(progress)
    }

    async fn propose(&self, ops: Vec<SystemOp>) -> Option<()> {
        let proposals = ops.into_iter().map(|op| self.proposer.propose(Command::System(op)));
        join_all(proposals).await.iter().all(Result::is_ok).then_some(())
    }

    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&View) -> Result<T, TableError> + Send + 'static,
    ) -> Option<T> {
        let view = self.reads.local();
        let result = blocking(move || read(&view)).await.ok()?;
        result.inspect_err(|error| tracing::error!(%error, "cannot read the metadata store")).ok()
    }
}
