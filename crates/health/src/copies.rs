//! Missing replicas: whether they can be repaired, and the repair rate.

use std::collections::BTreeMap;

use coffer_model::layout::REPLICAS;
use coffer_proto::v1::{GetStatusResponse, NodeStatus};

use super::Finding;

/// The default heartbeat interval of storage nodes.
const REPORT_INTERVAL_MS: u64 = 3000;
/// Maximum delay before a node's repair progress appears in the status.
const REPORT_DELAY_MS_MAX: u64 = 4000;

/// Findings for missing and lost replicas.
pub fn copies(status: &GetStatusResponse) -> Vec<Finding> {
    let fix = match source(status) {
        Source::Others => "repair is automatic; follow it with `coffer repair status`",
        Source::Unreachable => {
            "restart the unreachable nodes that hold the other replicas; repair is then automatic"
        }
        Source::Doubtful => {
            "watch `coffer repair status`. If there is no progress for several minutes, no intact replica \
             remains: owners can find the affected files with `coffer check PATH` and must upload them again"
        }
    };
    let mut findings = Vec::new();
    // With more nodes than replicas, each node counts only its own chunks, so the maximum is a lower bound.
    if let Some(lost) = status.nodes.iter().map(|node| node.lost_chunks).max().filter(|it| *it > 0)
    {
        let more = if status.nodes.len() > usize::from(REPLICAS) { " or more" } else { "" };
        findings.push(Finding::problem(
            format!("{lost} chunks{more} are lost: no storage node has an intact replica"),
            "find the owners with `coffer audit log --action lose_chunk --admin-key DIR`; they can list the \
             damaged files with `coffer check PATH` and must upload them again",
        ));
    }
    for node in status.nodes.iter().filter(|node| node.missing_chunks > node.lost_chunks) {
        let (id, missing) = (&node.id, node.missing_chunks - node.lost_chunks);
        let what = match node.quarantined_chunks.min(missing) {
            0 => format!("storage node {id} is missing {missing} chunks"),
            corrupt => {
                format!("storage node {id} is missing {missing} chunks, {corrupt} of them corrupt")
            }
        };
        findings.push(Finding::problem(what, fix));
    }
    findings
}

/// Where missing replicas can be repaired from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    /// A reachable node has an intact replica.
    Others,
    /// The only remaining replica may be on an unreachable node.
    Unreachable,
    /// No replica may remain: all nodes are reachable, but at least as many are missing chunks as there are replicas.
    Doubtful,
}

/// Classifies where repair can fetch from. A replica must be reachable if the incomplete and unreachable nodes number
/// fewer than the replicas.
fn source(status: &GetStatusResponse) -> Source {
    let holders = || status.nodes.iter().filter(|node| node.in_layout);
    let copies = usize::from(REPLICAS).min(holders().count().max(1));
    let incomplete =
        holders().filter(|node| node.reachable && node.missing_chunks > node.lost_chunks).count();
    let unreachable = holders().filter(|node| !node.reachable).count();
    match unreachable {
        _ if incomplete + unreachable < copies => Source::Others,
        0 => Source::Doubtful,
        _ => Source::Unreachable,
    }
}

/// A node's repair rate, estimated from two status samples.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RepairRate {
    pub chunks_per_second: u64,
    pub seconds_left: u64,
}

/// Chunks repaired between two samples.
fn fetched(before: &NodeStatus, now: &NodeStatus) -> u64 {
    let fetched = now.fetched_chunks.saturating_sub(before.fetched_chunks);
    fetched.max(before.missing_chunks.saturating_sub(now.missing_chunks))
}

/// The repair rate between two samples; `None` if there was no progress or nothing is missing.
fn pace(before: &NodeStatus, now: &NodeStatus, elapsed_ms: u64) -> Option<RepairRate> {
    let done = fetched(before, now);
    if done == 0 || now.missing_chunks == 0 || elapsed_ms == 0 {
        return None;
    }
    let left_ms = now.missing_chunks.saturating_mul(elapsed_ms).div_ceil(done);
    let chunks_per_second = done.saturating_mul(1000).div_ceil(elapsed_ms);
    Some(RepairRate { chunks_per_second, seconds_left: left_ms.div_ceil(1000) })
}

/// Estimates each node's repair rate from successive status samples. Nodes report only periodically, so consecutive
/// samples may be equal even during a repair.
pub struct Progress {
    first: Vec<NodeStatus>,
    /// Each node's rate, from the first sample that showed progress.
    rates: BTreeMap<String, RepairRate>,
}

impl Progress {
    pub fn new(first: &GetStatusResponse) -> Self {
        Self { first: first.nodes.clone(), rates: BTreeMap::new() }
    }

    /// Whether to take another status sample: a repairing node has no rate yet, and its next report is not overdue.
    pub fn needs_another_sample(&self, latest: &GetStatusResponse, elapsed_ms: u64) -> bool {
        let is_unmeasured = |node: &NodeStatus| {
            node.missing_chunks > 0 && node.reachable && !self.rates.contains_key(&node.id)
        };
        elapsed_ms < REPORT_DELAY_MS_MAX && latest.nodes.iter().any(is_unmeasured)
    }

    /// Records a sample taken `elapsed_ms` after the first.
    pub fn add_sample(&mut self, now: &GetStatusResponse, elapsed_ms: u64) {
        for node in &now.nodes {
            let Some(before) = self.first.iter().find(|before| before.id == node.id) else {
                continue;
            };
            // A report covers the progress of a whole reporting interval.
            let pace = pace(before, node, elapsed_ms.max(REPORT_INTERVAL_MS));
            if let (Some(pace), false) = (pace, self.rates.contains_key(&node.id)) {
                self.rates.insert(node.id.clone(), pace);
            }
        }
    }

    /// A node's repair rate; `None` if it has made no progress.
    pub fn pace(&self, node: &NodeStatus) -> Option<RepairRate> {
        self.rates.get(&node.id).copied()
    }
}

#[cfg(test)]
mod tests;
