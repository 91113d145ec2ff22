//! The leader's background work: raises the core version once all members support it, migrates names removed before
//! core version 5, ticks hourly while idle, and purges expired history ([`super::retention`]).
//!
//! No progress is stored separately: a new leader derives the remaining work from the state.

use std::time::Duration;

use coffer_metadata_core::state::{CORE_VERSION_HISTORY, CORE_VERSION_MAX};
use coffer_metadata_core::{Command, query};
use coffer_model::log::SystemOp;
use coffer_proto::internal as pb;
use coffer_proto::internal::member_service_client::MemberServiceClient;
use coffer_service::grpc::call::catch_decode_panic;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::context::MemberContext;
use crate::raft::last_tick::Freshness;
use crate::raft::proposer::Proposer;
use crate::raft::read_index::Reads;
use crate::tasks::retention::Retention;
use crate::threads::blocking;

/// How often the leader checks for work.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Shorter check interval until the latest core version is active, so that a new cluster upgrades before its first use.
const UPGRADE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Limit on fast checks: a member of an older release may stay for days.
const FAST_CHECKS_MAX: u32 = 100;
/// Timeout for a member to report its supported core version.
const VERSION_TIMEOUT: Duration = Duration::from_secs(2);
/// Time slice for migration before other work runs.
const MIGRATION_SLICE: Duration = Duration::from_secs(10);

/// The leader's background work. Runs on every member, but is idle on followers.
#[derive(Clone)]
pub(crate) struct LeaderTasks {
    pub(crate) context: MemberContext,
    pub(crate) reads: Reads,
    pub(crate) proposer: Proposer,
}

impl LeaderTasks {
    pub(crate) async fn watch(self, stop: CancellationToken) {
        let mut fast_checks = 0;
        let mut is_latest = false;
        let mut retention = Retention::new(self.reads.clone(), self.proposer.clone());
        loop {
            let is_fast = !is_latest && fast_checks < FAST_CHECKS_MAX;
            let pause = if is_fast { UPGRADE_CHECK_INTERVAL } else { CHECK_INTERVAL };
            tokio::select! {
                () = stop.cancelled() => return,
                () = sleep(pause) => {}
            }
            if !self.context.leadership.is_mine() {
                continue;
            }
            fast_checks += u32::from(is_fast);
            tokio::select! {
                () = stop.cancelled() => return,
                () = async {
                    is_latest = self.upgrade().await;
                    // Retried at the next check on failure.
                    let _ = self.proposer.refresh_time(Freshness::Background).await;
                    retention.work().await;
                } => {}
            }
        }
    }

    /// Raises the core version and migrates names as needed. Returns whether both are complete.
    async fn upgrade(&self) -> bool {
        let view = self.reads.local();
        let found = blocking(move || {
            Ok::<_, coffer_metadata_core::TableError>((
                query::core_version(&view)?,
                query::history_since(&view)?,
            ))
        });
        let (version, history_since) = match found.await {
            Ok(Ok(found)) => found,
            Ok(Err(error)) => {
                tracing::error!(%error, "cannot read the metadata store");
                return false;
            }
            Err(_) => return false,
        };
        // The version is 0 before bootstrap.
        let mut current = version;
        while (1..CORE_VERSION_MAX).contains(&current) && self.raise(current + 1).await {
            current += 1;
        }
        if current >= CORE_VERSION_HISTORY && history_since.is_none() {
            self.migrate_names().await;
        }
        version == CORE_VERSION_MAX && history_since.is_some()
    }

    /// Migrates names that were removed before history was recorded, pausing after each step for as long as it took.
    async fn migrate_names(&self) {
        let began = Instant::now();
        while began.elapsed() < MIGRATION_SLICE {
            let step = Instant::now();
            if self.proposer.propose(Command::System(SystemOp::TakeOver)).await.is_err() {
                return;
            }
            let view = self.reads.local();
            let found = blocking(move || query::history_since(&view));
            let Ok(Ok(None)) = found.await else { return };
            sleep(step.elapsed()).await;
        }
    }

    /// Activates a core version if every member supports it. Returns whether it did.
    pub(crate) async fn raise(&self, version: u32) -> bool {
        if !self.context.core_version_max(self.reads.local()).await.is_ok_and(|max| max >= version)
        {
            return false;
        }
        for member in self.context.group.others() {
            let Some(channel) = self.context.channels.calls(member.id) else { return false };
            let mut client = MemberServiceClient::new(channel);
            let answer = catch_decode_panic(client.get_core_version(pb::GetCoreVersionRequest {}));
            match timeout(VERSION_TIMEOUT, answer).await {
                Ok(Ok(answer)) if answer.get_ref().version_max >= version => {}
                _ => return false,
            }
        }
        let op = SystemOp::CoreVersion { version };
        let is_raised = self.proposer.propose(Command::System(op)).await.is_ok();
        if is_raised {
            tracing::info!(version, "a later version of the state machine is in force");
        }
        is_raised
    }
}
