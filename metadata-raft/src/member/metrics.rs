//! Prometheus metrics for Raft, the store and the cluster. Leader-only gauges are zero on followers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coffer_detect::Rule;
use coffer_metadata_core::state::Layouts;
use coffer_metadata_core::{TableError, query};
use coffer_model::id::NodeId;
use coffer_model::layout::REPLICAS_DURABLE;
use coffer_service::observe::audit::{AuditLog, Event};
use coffer_service::observe::metrics::{IntCounter, IntGauge, Metrics, MetricsError, Sample};
use tokio::time::interval;
use tokio_util::sync::CancellationToken;

use crate::cluster::clock::unix_ms;
use crate::cluster::group::{ROLE, server_id};
use crate::cluster::nodes::{Condition, Nodes};
use crate::context::MemberContext;
use crate::raft::leadership::Leadership;
use crate::raft::proposer::Proposer;
use crate::raft::read_index::Reads;
use crate::rpc::presence::{Moment, Presence};
use crate::storage::log::LogStore;
use crate::storage::store::{Store, View};
use crate::threads::blocking;

/// Refresh interval of the leader's gauges, which read the store.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15);
/// Quota usage above which a home counts as nearly full.
const NEARLY_FULL_PERCENT: u64 = 90;

/// Registers the Raft and store metrics.
pub(crate) fn show(
    metrics: &Metrics,
    leadership: &Leadership,
    log: &LogStore,
    store: &Arc<Store>,
) -> Result<(), MetricsError> {
    type Read = fn(&Leadership) -> f64;
    let raft_gauges: [(&str, &str, Read); 4] = [
        ("coffer_raft_has_leader", "1 if this member is the leader or follows one", |it| {
            flag(it.live_leader().is_some())
        }),
        ("coffer_raft_is_leader", "1 if this member is the leader", |it| flag(it.is_mine())),
        ("coffer_raft_voters", "Voting members known to this member", |it| {
            let metrics = it.raft.metrics();
            let voters = metrics.borrow().membership_config.membership().voter_ids().count();
            number(u64::try_from(voters).unwrap_or(0))
        }),
        (
            "coffer_raft_applied_index",
            "Index of the last Raft log entry applied by this member",
            |it| {
                let applied = it.raft.metrics().borrow().last_applied;
                number(applied.map_or(0, |applied| applied.index))
            },
        ),
    ];
    for (name, help, read) in raft_gauges {
        let leadership = leadership.clone();
        metrics.gauges(name, help, &[], move || Sample::single(read(&leadership)))?;
    }
    // Weak, because the log holds the store and shutdown waits for all references to it.
    let log_sizes = log.sizes_of();
    metrics.gauges("coffer_raft_log_bytes", "Size of the Raft log", &[], move || {
        Sample::single(number(log_sizes.upgrade().map_or(0, |sizes| LogStore::bytes(&sizes))))
    })?;
    let weak_store = Arc::downgrade(store);
    let help = "Size of this member's store, including the Raft log";
    metrics.gauges("coffer_store_bytes", help, &[], move || {
        Sample::single(number(weak_store.upgrade().map_or(0, |store| store.bytes())))
    })?;
    let weak_store = Arc::downgrade(store);
    let help = "Age of the oldest purge whose data may still be on this member's disk; 0 if none";
    metrics.gauges("coffer_erasure_pending_seconds", help, &[], move || {
        let oldest = weak_store.upgrade().and_then(|store| store.purge_notes().next()?.ok());
        Sample::single(number(
            oldest.map_or(0, |note| unix_ms().saturating_sub(note.unix_ms) / 1000),
        ))
    })?;
    let help = "Latency of synced writes to the store";
    store.time_syncs(metrics.seconds("coffer_raft_fsync_seconds", help)?);
    Ok(())
}

/// Registers metrics on divergence from the other members' logs and state.
pub(crate) fn register_integrity(
    metrics: &Metrics,
    context: &MemberContext,
) -> Result<(), MetricsError> {
    let (group, histories) = (Arc::downgrade(&context.group), Arc::clone(&context.histories));
    let integrity = Arc::clone(&context.integrity);
    let help = "Other members whose log or state differs from this member's";
    metrics.gauges("coffer_members_disagreeing", help, &[], move || {
        let differs_from = integrity.status().differs_from;
        let mut others = group.upgrade().map(|group| group.others()).unwrap_or_default();
        others.retain(|it| {
            histories.is_same(it.id) == Some(false) || differs_from.contains(&it.id.as_u64())
        });
        Sample::single(number(others.len() as u64))
    })?;
    let integrity = Arc::clone(&context.integrity);
    let help =
        "1 if this member has installed a snapshot and not yet compared it with a third member";
    metrics.gauges("coffer_state_unchecked", help, &[], move || {
        Sample::single(flag(integrity.unchecked_from().is_some()))
    })?;
    let integrity = Arc::clone(&context.integrity);
    let help = "When this member's state last matched that of the others; 0 if never";
    metrics.gauges("coffer_state_compared_timestamp_seconds", help, &[], move || {
        Sample::single(number(integrity.status().compared_ms / 1000))
    })
}

/// Registers the usage of the read and proposal queues.
pub(crate) fn register_queues(metrics: &Metrics, reads: &Reads, proposer: &Proposer) {
    let permits = Arc::downgrade(&reads.permits());
    metrics
        .limit("reads", move || permits.upgrade().map_or((0, 0), |permits| Reads::usage(&permits)));
    let queue = proposer.queue_usage();
    metrics.limit("changes", queue);
}

pub(crate) fn leader_changes(metrics: &Metrics) -> Result<IntCounter, MetricsError> {
    let help = "Leader changes seen by this member";
    metrics.counter("coffer_raft_leader_changes_total", help)
}

/// Gauges that only the leader sets.
pub(crate) struct LeaderMetrics {
    nodes_unreachable: IntGauge,
    former_layouts: IntGauge,
    deleted_inodes: IntGauge,
    purge_overdue: IntGauge,
    homes_nearly_full: IntGauge,
    peers_online: IntGauge,
    partitions: IntGauge,
    partitions_unwritable: IntGauge,
    partitions_unreachable: IntGauge,
    audit: AuditLog,
}

#[derive(Default)]
struct LeaderSample {
    nodes_unreachable: u64,
    former_layouts: u64,
    deleted_inodes: u64,
    purge_overdue_seconds: u64,
    homes_nearly_full: u64,
    peers_online: u64,
    partitions: u64,
    partitions_unwritable: u64,
    partitions_unreachable: u64,
}

impl LeaderMetrics {
    pub(crate) fn new(metrics: &Metrics, audit: AuditLog) -> Result<Self, MetricsError> {
        let gauge = |name, help| metrics.gauge(name, help);
        Ok(Self {
            nodes_unreachable: gauge(
                "coffer_nodes_silent",
                "Storage nodes that have not reported recently; 0 except on the leader",
            )?,
            former_layouts: gauge(
                "coffer_former_layouts",
                "Previous layouts waiting for nodes to verify their data; 0 except on the leader",
            )?,
            deleted_inodes: gauge(
                "coffer_deleted_inodes",
                "Deleted files and directories waiting to be purged; 0 except on the leader",
            )?,
            purge_overdue: gauge(
                "coffer_purge_overdue_seconds",
                "Time since the oldest deleted item became due for purging; 0 except on the leader",
            )?,
            homes_nearly_full: gauge(
                "coffer_homes_nearly_full",
                "Home directories above 90% of their quota; 0 except on the leader",
            )?,
            peers_online: gauge("coffer_peers_online", "Peers online; 0 except on the leader")?,
            partitions: gauge(
                "coffer_partitions",
                "Partitions of the current layout; 0 except on the leader",
            )?,
            partitions_unwritable: gauge(
                "coffer_partitions_unwritable",
                "Partitions with too few reachable, writable storage nodes for an upload; 0 except on the leader",
            )?,
            partitions_unreachable: gauge(
                "coffer_partitions_unreachable",
                "Partitions without a reachable storage node; 0 except on the leader",
            )?,
            audit,
        })
    }

    /// Refreshes the gauges periodically until `stop`.
    pub(crate) async fn watch(
        self,
        context: MemberContext,
        reads: Reads,
        (nodes, presence): (Arc<Nodes>, Arc<Presence>),
        stop: CancellationToken,
    ) {
        let mut ticker = interval(REFRESH_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = ticker.tick() => {}
            }
            let sample = if context.leadership.is_mine() {
                let (view, nodes) = (reads.local(), Arc::clone(&nodes));
                let descriptor = context.group.descriptor();
                let now = Instant::now();
                let conditions =
                    descriptor.nodes.iter().map(|it| (it.id, nodes.condition(it.id, now)));
                let conditions: Conditions = conditions.collect();
                self.report_diverged_logs(&context, &conditions);
                let sample = blocking(move || take_sample(&view, &conditions)).await;
                // The store reports its own read failures.
                let Ok(Ok(sample)) = sample else { continue };
                let term = context.leadership.term();
                let (peers, _) = presence.all(Moment { term, now });
                LeaderSample { peers_online: u64::try_from(peers.len()).unwrap_or(0), ..sample }
            } else {
                LeaderSample::default()
            };
            for (gauge, value) in [
                (&self.nodes_unreachable, sample.nodes_unreachable),
                (&self.former_layouts, sample.former_layouts),
                (&self.deleted_inodes, sample.deleted_inodes),
                (&self.purge_overdue, sample.purge_overdue_seconds),
                (&self.homes_nearly_full, sample.homes_nearly_full),
                (&self.peers_online, sample.peers_online),
                (&self.partitions, sample.partitions),
                (&self.partitions_unwritable, sample.partitions_unwritable),
                (&self.partitions_unreachable, sample.partitions_unreachable),
            ] {
                gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
            }
        }
    }

    /// Emits an audit event for each server whose log diverges from this member's.
    fn report_diverged_logs(&self, context: &MemberContext, conditions: &Conditions) {
        let nodes =
            conditions.iter().filter(|(_, (is_reachable, it))| *is_reachable && it.other_log);
        let members = context.group.others();
        let members = members.iter().filter(|it| context.histories.is_same(it.id) == Some(false));
        let members = members.map(|it| server_id(it.id));
        for server in nodes.map(|(node, _)| *node.as_bytes()).chain(members) {
            self.audit.write(Event::against_server(ROLE, Rule::OtherLog.name(), &server));
        }
    }
}

/// For each storage node, whether it is reachable, and its last report.
type Conditions = BTreeMap<NodeId, (bool, Condition)>;

fn take_sample(view: &View, conditions: &Conditions) -> Result<LeaderSample, TableError> {
    let layouts = query::layouts(view)?;
    // Counts the partitions with fewer than `needed` reachable nodes that satisfy the predicate.
    let lacking = |needed: usize, passes: fn(&Condition) -> bool| {
        let is_usable =
            |node: &NodeId| conditions.get(node).is_some_and(|(is_up, it)| *is_up && passes(it));
        layouts.as_ref().map(Layouts::current).map_or(0, |layout| {
            layout
                .partitions()
                .filter(|it| layout.holders(*it).filter(is_usable).count() < needed)
                .count() as u64
        })
    };
    let due_ms = query::next_purge(view)?.map(|due| due.unix_ms());
    Ok(LeaderSample {
        nodes_unreachable: conditions.values().filter(|(is_reachable, _)| !is_reachable).count()
            as u64,
        partitions: layouts.as_ref().map_or(0, |it| 1 << it.current().partition_bits()),
        partitions_unwritable: lacking(REPLICAS_DURABLE, |condition| condition.fault.is_empty()),
        partitions_unreachable: lacking(1, |_| true),
        former_layouts: layouts
            .map_or(0, |layouts| u64::try_from(layouts.previous().len()).unwrap_or(0)),
        deleted_inodes: query::deleted_inodes(view)?,
        purge_overdue_seconds: due_ms.map_or(0, |due_ms| unix_ms().saturating_sub(due_ms) / 1000),
        homes_nearly_full: query::nearly_full_homes(view, NEARLY_FULL_PERCENT)?,
        peers_online: 0,
    })
}

fn flag(value: bool) -> f64 {
    f64::from(u8::from(value))
}

/// Converts to a Prometheus value. `f64` is exact up to nine petabytes.
#[allow(clippy::cast_precision_loss)]
pub(super) fn number(value: u64) -> f64 {
    value as f64
}
