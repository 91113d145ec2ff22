//! The leader's in-memory view of storage node health, from their heartbeats. A new leader rebuilds it from the next
//! reports.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use coffer_model::id::{ChunkId, NodeId};
use coffer_model::log::NodeReport;
use parking_lot::Mutex;

/// A node that has not reported for this long counts as unreachable.
const REPORT_AGE_MAX: Duration = Duration::from_secs(15);
/// A host name of up to 253 bytes, a colon and a five-digit port.
pub(crate) const ADDRESS_BYTES_MAX: usize = 259;
/// Capacity of the set of known lost chunks, which ensures that each is audited only once.
const LOST_KNOWN_MAX: usize = 16 * 1024;
/// Maximum length of a fault description.
pub(crate) const FAULT_BYTES_MAX: usize = 256;

/// A storage node's reported health.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Condition {
    pub(crate) used_bytes: u64,
    pub(crate) chunks: u64,
    pub(crate) missing_chunks: u64,
    pub(crate) quarantined_chunks: u64,
    pub(crate) lost_chunks: u64,
    pub(crate) surplus_chunks: u64,
    pub(crate) surplus_bytes: u64,
    pub(crate) surplus_held_until_ms: u64,
    pub(crate) fetched_chunks: u64,
    pub(crate) fault: String,
    /// The node has followed a log that diverges from this one.
    pub(crate) other_log: bool,
    /// Address for direct client access; empty if there is none.
    pub(crate) client_address: String,
}

/// The storage nodes that have reported to this member. The descriptor bounds their number.
#[derive(Debug, Default)]
pub(crate) struct Nodes(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    reports: HashMap<NodeId, LastReport>,
    /// When this member became leader, if it is the leader.
    leading_since: Option<Instant>,
    /// Chunks that nodes have reported as having no intact replica.
    lost: BTreeSet<ChunkId>,
}

#[derive(Debug)]
struct LastReport {
    report: NodeReport,
    condition: Condition,
    at: Instant,
}

/// The report is out of date. Holds the newest known report number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stale(pub(crate) u64);

impl Nodes {
    /// Records a verified report. `logged` is the node's report in the log. Returns whether this one must be logged: it
    /// is the first, or changes the address or capacity.
    pub(crate) fn report(
        &self,
        report: &NodeReport,
        condition: Condition,
        logged: Option<&NodeReport>,
        now: Instant,
    ) -> Result<bool, Stale> {
        let mut state = self.0.lock();
        let seen = state.reports.get(&report.node).map(|seen| &seen.report);
        let newest = [seen, logged].into_iter().flatten().map(|previous| previous.number).max();
        if let Some(newest) = newest.filter(|newest| *newest > report.number) {
            return Err(Stale(newest));
        }
        state
            .reports
            .insert(report.node, LastReport { report: report.clone(), condition, at: now });
        let changed = logged.is_none_or(|logged| {
            logged.address != report.address || logged.capacity_bytes != report.capacity_bytes
        });
        // Logged numbers must increase; an equal one is a duplicate.
        Ok(changed && logged.is_none_or(|logged| logged.number < report.number))
    }

    /// Filters out lost chunks that were already reported.
    pub(crate) fn newly_lost(&self, mut chunks: Vec<ChunkId>) -> Vec<ChunkId> {
        let mut state = self.0.lock();
        if state.lost.len() >= LOST_KNOWN_MAX {
            state.lost.clear();
        }
        chunks.retain(|chunk| state.lost.insert(*chunk));
        chunks
    }

    pub(crate) fn set_leading(&self, leading: bool, now: Instant) {
        let mut state = self.0.lock();
        state.leading_since = match (leading, state.leading_since) {
            (true, Some(since)) => Some(since),
            (true, None) => Some(now),
            (false, _) => None,
        };
    }

    /// Whether a node is reachable, and its last reported health. A new leader has no reports yet, so it assumes at
    /// first that all nodes are reachable.
    pub(crate) fn condition(&self, node: NodeId, now: Instant) -> (bool, Condition) {
        let recent = |at: Instant| now.saturating_duration_since(at) < REPORT_AGE_MAX;
        let state = self.0.lock();
        let new_leader = state.leading_since.is_some_and(recent);
        match state.reports.get(&node) {
            Some(seen) => (recent(seen.at) || new_leader, seen.condition.clone()),
            None => (new_leader, Condition::default()),
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    fn report(number: u64, address: &str) -> NodeReport {
        let node = NodeId::from_bytes([1; 16]);
        NodeReport { node, number, address: address.to_owned(), capacity_bytes: 5 }
    }

    #[test]
    fn logs_changes_and_rejects_stale_reports() {
        let (nodes, now) = (Nodes::default(), Instant::now());
        let submit = |report: &NodeReport, logged: Option<&NodeReport>| {
            nodes.report(report, Condition::default(), logged, now)
        };
        let first = report(5, "a:1");
        assert_eq!(submit(&first, None), Ok(true));
        assert_eq!(submit(&first, None), Ok(true), "the log did not get it yet");
        assert_eq!(submit(&first, Some(&first)), Ok(false));
        assert_eq!(submit(&report(6, "a:1"), Some(&first)), Ok(false));
        assert_eq!(submit(&report(5, "b:1"), Some(&first)), Err(Stale(6)));
        assert_eq!(submit(&report(7, "b:1"), Some(&first)), Ok(true));
        assert_eq!(submit(&report(7, "b:1"), Some(&report(9, "c:1"))), Err(Stale(9)));
    }

    #[test]
    fn node_times_out_after_leader_grace_period() {
        let nodes = Nodes::default();
        let (node, start) = (NodeId::from_bytes([1; 16]), Instant::now());
        let at = |secs| start + Duration::from_secs(secs);
        assert!(!nodes.condition(node, start).0);
        nodes.set_leading(true, start);
        assert!(nodes.condition(node, at(14)).0);
        assert!(!nodes.condition(node, at(15)).0);
        let condition = Condition { used_bytes: 3, ..Condition::default() };
        nodes.report(&report(1, "a:1"), condition.clone(), None, at(20)).unwrap();
        assert_eq!(nodes.condition(node, at(34)), (true, condition.clone()));
        assert_eq!(nodes.condition(node, at(35)), (false, condition));
    }
}
