//! Copies that are missing: whether nodes can get them, and how fast they do.

use std::collections::BTreeMap;

use coffer_model::layout::REPLICAS;
use coffer_proto::v1::{GetStatusResponse, NodeStatus};

use super::Finding;

/// How often nodes report to the leader, where their configuration does not say otherwise.
const REPORTED_EVERY_MS: u64 = 3000;
/// A node that has got something has reported it within this time.
const REPORTED_WITHIN_MS: u64 = 4000;

/// Which copies are not there.
pub fn copies(status: &GetStatusResponse) -> Vec<Finding> {
    let fix = match source(status) {
        Source::Others => "repair is automatic; follow it with `coffer repair status`",
        Source::Silent => {
            "restart the unreachable nodes that hold the other replicas; repair is then automatic"
        }
        Source::Doubtful => {
            "watch `coffer repair status`. If there is no progress for several minutes, no intact replica \
             remains: owners can find the affected files with `coffer check PATH` and must upload them again"
        }
    };
    let mut found = Vec::new();
    // Where there are more nodes than copies, each knows of those that it should hold itself.
    if let Some(lost) = status.nodes.iter().map(|node| node.lost_chunks).max().filter(|it| *it > 0)
    {
        let more = if status.nodes.len() > usize::from(REPLICAS) { " or more" } else { "" };
        found.push(Finding::problem(
            format!("{lost} chunks{more} are lost: no storage node has an intact replica"),
            "find the owners with `coffer audit log --action lose_chunk --admin-key DIR`; they can list the \
             damaged files with `coffer check PATH` and must upload them again",
        ));
    }
    for node in status.nodes.iter().filter(|node| node.missing_chunks > node.lost_chunks) {
        let (id, missing) = (&node.id, node.missing_chunks - node.lost_chunks);
        let what = match node.quarantined_chunks.min(missing) {
            0 => format!("storage node {id} is missing {missing} chunks"),
            bad => format!("storage node {id} is missing {missing} chunks, {bad} of them corrupt"),
        };
        found.push(Finding::problem(what, fix));
    }
    found
}

/// Where missing chunks can come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    /// From another node that is there.
    Others,
    /// Perhaps only from a node that does not report.
    Silent,
    /// Perhaps from nowhere: all nodes are there, and as many lack chunks as hold each.
    Doubtful,
}

/// A chunk that is missing on fewer nodes than hold each is on another one.
fn source(status: &GetStatusResponse) -> Source {
    let holders = || status.nodes.iter().filter(|node| node.in_layout);
    let copies = usize::from(REPLICAS).min(holders().count().max(1));
    let lacking =
        holders().filter(|node| node.reachable && node.missing_chunks > node.lost_chunks).count();
    let silent = holders().filter(|node| !node.reachable).count();
    match silent {
        _ if lacking + silent < copies => Source::Others,
        0 => Source::Doubtful,
        _ => Source::Silent,
    }
}

/// How fast a node gets what it lacks, from two looks at it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pace {
    /// The rate.
    pub chunks_per_second: u64,
    /// The time left at that rate.
    pub seconds_left: u64,
}

/// How many chunks came between two looks.
fn fetched(before: &NodeStatus, now: &NodeStatus) -> u64 {
    let fetched = now.fetched_chunks.saturating_sub(before.fetched_chunks);
    fetched.max(before.missing_chunks.saturating_sub(now.missing_chunks))
}

/// The pace between two looks; none when nothing moves or nothing is missing.
fn pace(before: &NodeStatus, now: &NodeStatus, elapsed_ms: u64) -> Option<Pace> {
    let done = fetched(before, now);
    if done == 0 || now.missing_chunks == 0 || elapsed_ms == 0 {
        return None;
    }
    let left_ms = now.missing_chunks.saturating_mul(elapsed_ms).div_ceil(done);
    let chunks_per_second = done.saturating_mul(1000).div_ceil(elapsed_ms);
    Some(Pace { chunks_per_second, seconds_left: left_ms.div_ceil(1000) })
}

/// What is known of the pace of all nodes, look by look. Nodes tell the leader only now and then what they have got, so
/// two looks in a row may see the same while everything moves.
pub struct Progress {
    first: Vec<NodeStatus>,
    /// As of the first look that saw a node move.
    paces: BTreeMap<String, Pace>,
}

impl Progress {
    /// Starts from the first status.
    pub fn new(first: &GetStatusResponse) -> Self {
        Self { first: first.nodes.clone(), paces: BTreeMap::new() }
    }

    /// Whether another look, `elapsed_ms` after the first, can tell more than this latest one.
    pub fn is_worth_a_look(&self, latest: &GetStatusResponse, elapsed_ms: u64) -> bool {
        let is_open = |node: &NodeStatus| {
            node.missing_chunks > 0 && node.reachable && !self.paces.contains_key(&node.id)
        };
        elapsed_ms < REPORTED_WITHIN_MS && latest.nodes.iter().any(is_open)
    }

    /// Takes in what was seen `elapsed_ms` after the first look.
    pub fn see(&mut self, now: &GetStatusResponse, elapsed_ms: u64) {
        for node in &now.nodes {
            let Some(before) = self.first.iter().find(|before| before.id == node.id) else {
                continue;
            };
            // What a report adds was got since the report before it.
            let pace = pace(before, node, elapsed_ms.max(REPORTED_EVERY_MS));
            if let (Some(pace), false) = (pace, self.paces.contains_key(&node.id)) {
                self.paces.insert(node.id.clone(), pace);
            }
        }
    }

    /// The pace of a node; none if nothing moved there.
    pub fn pace(&self, node: &NodeStatus) -> Option<Pace> {
        self.paces.get(&node.id).copied()
    }
}

#[cfg(test)]
mod tests;
