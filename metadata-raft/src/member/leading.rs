//! Watches leadership changes, updates readiness and proposes a new cluster's genesis entry.

use std::sync::Arc;
use std::time::{Duration, Instant};

use coffer_metadata_core::{Command, query};
use coffer_model::log::SystemOp;
use coffer_service::observe::metrics::IntCounter;
use coffer_service::process::health::Health;
use tokio_util::sync::CancellationToken;

use crate::cluster::nodes::Nodes;
use crate::context::MemberContext;
use crate::raft::proposer::Proposer;
use crate::raft::read_index::Reads;
use crate::rpc::presence::{Moment, Presence};
use crate::threads::blocking;

/// Readiness poll interval in the absence of Raft events.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct LeadershipWatcher {
    pub(super) context: MemberContext,
    pub(super) reads: Reads,
    pub(super) proposer: Proposer,
    pub(super) nodes: Arc<Nodes>,
    pub(super) presence: Arc<Presence>,
    pub(super) health: Health,
    /// Counts leader changes.
    pub(super) changes: IntCounter,
}

impl LeadershipWatcher {
    pub(super) async fn watch(self, stop: CancellationToken) {
        let raft = &self.context.leadership.raft;
        let (mut metrics, mut role) = (raft.metrics(), raft.server_metrics());
        let (mut formed, mut ready, mut last_leader) = (false, false, None);
        loop {
            // openraft updates the server metrics before the full metrics, which may therefore lag.
            let announced = role.borrow_and_update().current_leader;
            let is_current = metrics.borrow_and_update().current_leader == announced;
            let leader = self.context.leadership.leader();
            let leads = self.context.leadership.is_mine();
            self.nodes.set_leading(leads, Instant::now());
            if leads {
                let term = self.context.leadership.raft.metrics().borrow().current_term;
                self.presence.lead(Moment { term, now: Instant::now() });
            }
            if let Some(leader) = leader.filter(|leader| last_leader != Some(*leader)) {
                self.changes.inc();
                last_leader = Some(leader);
            }
            if !formed {
                formed = self.has_genesis().await;
            }
            if !formed && leads {
                self.propose_genesis().await;
                formed = self.has_genesis().await;
            }
            // A rolling update proceeds to the next pod once this one is ready.
            let should_be_ready = formed
                && leader.is_some()
                && self.context.voting.is_voter()
                && self.context.here().is_ok();
            if should_be_ready != ready && !stop.is_cancelled() {
                ready = should_be_ready;
                tracing::info!(ready, leads, "readiness changed");
                if ready {
                    self.health.set_serving().await;
                } else {
                    self.health.set_not_serving().await;
                }
            }
            tokio::select! {
                () = stop.cancelled() => return,
                changed = role.changed() => if changed.is_err() { return },
                // Watch the full metrics only when necessary, because they change with every message.
                changed = metrics.changed(), if !(ready && is_current) => if changed.is_err() { return },
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    async fn has_genesis(&self) -> bool {
        let view = self.reads.local();
        let found = blocking(move || query::genesis(&view)).await;
        matches!(found, Ok(Ok(Some(_))))
    }

    /// Proposes the genesis entry. Idempotent.
    async fn propose_genesis(&self) {
        let records = &self.context.group.records;
        let op = SystemOp::Genesis {
            descriptor: records.signed_descriptor.clone(),
            layout: records.signed_layout.clone(),
        };
        match self.proposer.propose(Command::System(op)).await {
            Ok(_) => tracing::info!(cluster = %records.cluster, "the cluster is formed"),
            Err(error) => tracing::info!(?error, "the cluster could not be formed yet"),
        }
    }
}
