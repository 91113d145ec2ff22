//! What a cluster's status means: what is wrong, what soon will be, and what is in progress. Values to values;
//! `coffer status`, `coffer doctor` and `GetHealth` show it.
//!
//! A server that does not fill in a field leaves it zero. Zero is then taken for "not told", never for a fault.

use coffer_proto::v1::{
    GetHealthResponse, GetStatusResponse, HealthIssue, MemberStatus, NodeStatus,
};

mod copies;
mod processes;
pub mod samples;
mod space;

pub use copies::{Pace, Progress, copies};
pub use processes::{
    CLOCKS_DIFFER_MS, Process, Role, ahead_text, certificates, clock, clock_finding, clocks,
    processes, span_text,
};
pub use space::{Space, capacities, how_to_free_space, space_of_all, space_of_node, volumes};

/// A member that lacks more log entries than this does not keep up.
const BEHIND_MAX: u64 = 10_000;
/// Nodes that must hold a chunk before a write is acknowledged.
const WRITE_QUORUM: usize = 2;
/// So many names are listed in one sentence; of more, the number is told.
const NAMES_MAX: usize = 4;

/// How soon something is to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// All works, and will not if nobody does anything.
    Warning,
    /// Something does not work, or is about to stop.
    Problem,
}

/// Something a person has to know, and what to do about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// How urgent it is.
    pub level: Level,
    /// The description.
    pub what: String,
    /// The remedy.
    pub fix: String,
}

impl Finding {
    /// A finding of the level [`Level::Problem`].
    pub fn problem(what: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { level: Level::Problem, what: what.into(), fix: fix.into() }
    }

    /// A finding of the level [`Level::Warning`].
    pub fn warning(what: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { level: Level::Warning, ..Self::problem(what, fix) }
    }
}

/// How many findings are of this level.
pub fn count(findings: &[Finding], level: Level) -> usize {
    findings.iter().filter(|finding| finding.level == level).count()
}

/// What is wrong with the metadata members.
pub fn members(status: &GetStatusResponse) -> Vec<Finding> {
    if let Some(restored) = &status.restored_member {
        return vec![Finding::problem(
            format!(
                "the restored metadata member at {} serves nobody until administrators accept it",
                restored.address
            ),
            "run `coffer member accept` with the code that `coffer member restore` printed",
        )];
    }
    let mut found = Vec::new();
    if status.recovery.is_some_and(|recovery| recovery.purging_suspended) {
        found.push(Finding::warning(
        "the cluster was recovered from an older state; nothing is purged and no space is freed",
        "once no data is missed, run `coffer cluster set retention 30d`",
    ));
    }

    if !status.members.iter().any(|member| member.leader) {
        let fix = "restart metadata members until a majority is running";
        found.push(Finding::problem(
            "the metadata members have no leader; reads and writes are unavailable",
            fix,
        ));
    }
    for MemberStatus { id, address, .. } in status.members.iter().filter(|it| !it.reachable) {
        found.push(Finding::problem(
            format!("metadata member {id} ({address}) is unreachable"),
            "restart it (`coffer metadata`) or check its log",
        ));
    }
    for MemberStatus { id, state_differs_from, unchecked_seconds, .. } in &status.members {
        if !state_differs_from.is_empty() {
            found.push(Finding::problem(
                format!(
                    "the state of metadata member {id} differs from that of {}",
                    state_differs_from.join(" and ")
                ),
                "a member is damaged or dishonest; follow the runbook CofferMembersDisagree",
            ));
        } else if unchecked_seconds.is_some_and(|seconds| seconds >= UNCHECKED_SECONDS_MAX) {
            found.push(Finding::warning(
                format!("metadata member {id} has not yet compared its snapshot with a third member, and confirms no answers"),
                "start all members; if none is left to compare with, see `coffer member trust-state --help`",
            ));
        }
    }
    found
}

/// A small state is compared within seconds of a snapshot.
const UNCHECKED_SECONDS_MAX: u64 = 60;

/// Which members do not keep up.
pub fn lag(status: &GetStatusResponse) -> Vec<Finding> {
    let slow = status.members.iter().filter(|it| it.reachable && it.behind > BEHIND_MAX);
    let told = slow.map(|it| {
        let what = format!("metadata member {} is {} log entries behind", it.id, it.behind);
        Finding::problem(
            what,
            "wait for it to catch up; if the lag grows, check its disk and network",
        )
    });
    told.collect()
}

/// Which nodes do not serve.
pub fn nodes(status: &GetStatusResponse) -> Vec<Finding> {
    let mut found = Vec::new();
    let here = status.nodes.iter().filter(|node| node.reachable && node.fault.is_empty()).count();
    if here < WRITE_QUORUM {
        let what = format!(
            "{here} storage nodes are writable, but {WRITE_QUORUM} are required; writes are blocked"
        );
        found.push(Finding::problem(what, "fix the storage nodes listed below"));
    }
    for NodeStatus { id, address, fault, reachable, other_log, .. } in &status.nodes {
        let at = if address.is_empty() { String::new() } else { format!(" ({address})") };
        if !reachable {
            found.push(Finding::problem(
                format!("storage node {id}{at} is unreachable"),
                "restart it (`coffer storage`) or check its log",
            ));
        } else if !fault.is_empty() {
            found.push(Finding::problem(
                format!("storage node {id}{at} is read-only: {fault}"),
                way_out(fault, status.retention_ms),
            ));
        }
        if *reachable && *other_log {
            found.push(Finding::problem(
                format!(
                    "storage node {id}{at} has seen newer or different metadata than the members now have; it \
                     keeps all its chunks and frees no space"
                ),
                "restart the members from their newest volumes. If those are lost, accept the older state with \
                 `coffer member restore` and `coffer member accept`",
            ));
        }
    }
    found
}

/// What helps a node that takes no writes. It tells its fault in words only; they choose an advice here, and nothing
/// else.
fn way_out(fault: &str, retention_ms: u64) -> String {
    let tells = |words: &[&str]| words.iter().any(|word| fault.contains(word));
    if tells(&["restart"]) {
        "check its disk, then restart it".to_owned()
    } else if tells(&["full", "capacity", "No space"]) {
        format!("{}; writes resume automatically", how_to_free_space(retention_ms))
    } else if tells(&["files"]) {
        "writes resume automatically; if this recurs, raise its open file limit (`LimitNOFILE=`, `ulimit -n`)"
            .to_owned()
    } else {
        "check its log; writes resume automatically once the cause is fixed".to_owned()
    }
}

/// Storage nodes that the leader has not heard since it began to lead. It takes each for reachable for the first
/// seconds, and tells nothing else of it.
pub fn unheard(status: &GetStatusResponse) -> Vec<&NodeStatus> {
    // Where no process tells how it does, the servers are of a release in which none does.
    let do_they_tell = status.members.iter().any(|member| member.process.is_some());
    let told_nothing = |node: &&NodeStatus| {
        let NodeStatus { process, chunks, used_bytes, missing_chunks, fault, .. } = node;
        process.is_none()
            && [*chunks, *used_bytes, *missing_chunks] == [0; 3]
            && fault.is_empty()
            && node.reachable
    };
    status.nodes.iter().filter(|_| do_they_tell).filter(told_nothing).collect()
}

/// Everything that is wrong or soon will be, the worst first.
pub fn findings(status: &GetStatusResponse) -> Vec<Finding> {
    if status.restored_member.is_some() {
        return members(status);
    }

    let processes = processes(status);
    let mut found = [
        members(status),
        nodes(status),
        certificates(&processes, clock(status)),
        volumes(&processes, status.retention_ms),
        capacities(status),
        clocks(&processes),
        copies(status),
        lag(status),
    ]
    .concat();
    found.sort_by_key(|finding| std::cmp::Reverse(finding.level));
    found
}

/// How far the layout in force has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// The servers do not tell.
    Unknown,
    /// Every node that has a share has proven it.
    Proven {
        /// Nodes with a share.
        nodes: usize,
    },
    /// Some have not yet.
    Moving {
        /// Nodes that have.
        proven: usize,
        /// Nodes with a share.
        nodes: usize,
    },
}

/// Whether every node has proven its share of the layout in force.
pub fn layout(status: &GetStatusResponse) -> Layout {
    let share: Vec<_> = status.nodes.iter().filter(|node| node.in_layout).collect();
    let proven = share.iter().filter(|node| has_proven(status, node)).count();
    let told = status.nodes.iter().any(|node| node.proven_layout > 0);
    match share.len() {
        _ if status.layout_version == 0 || !told => Layout::Unknown,
        0 => Layout::Unknown,
        nodes if proven == nodes && status.former_layouts == 0 => Layout::Proven { nodes },
        nodes => Layout::Moving { proven, nodes },
    }
}

/// Whether a node has verified its share of the current layout.
pub fn has_proven(status: &GetStatusResponse, node: &NodeStatus) -> bool {
    node.proven_layout >= status.layout_version
}

/// One sentence for all of it. Green only when nothing is missing and every node has proven its share.
pub fn headline(status: &GetStatusResponse) -> String {
    let findings = findings(status);
    let (problems, warnings) = (count(&findings, Level::Problem), count(&findings, Level::Warning));
    if problems > 0 {
        return counted(problems, warnings);
    }
    let unheard = unheard(status).len();
    let well = match layout(status) {
        _ if unheard > 0 => format!(
            "no known problems; {unheard} of {} storage nodes have not reported to the new metadata leader yet",
            status.nodes.len()
        ),
        Layout::Proven { .. } => "healthy: every node has verified its data".to_owned(),
        Layout::Unknown => "healthy: the servers report no problems".to_owned(),
        Layout::Moving { proven, nodes } => {
            format!("no problems; rebalancing, {proven} of {nodes} nodes have verified their data")
        }
    };
    match warnings {
        0 => well,
        _ => format!("{well}. Needs attention: {}", counted(0, warnings)),
    }
}

/// The status with its interpretation, for the API.
pub fn report(status: GetStatusResponse) -> GetHealthResponse {
    let issue = |Finding { level, what, fix }| HealthIssue {
        level: if level == Level::Problem { "problem" } else { "warning" }.to_owned(),
        description: what,
        remedy: fix,
    };
    let (space, _) = space_of_all(&status);
    GetHealthResponse {
        headline: headline(&status),
        issues: findings(&status).into_iter().map(issue).collect(),
        capacity_bytes: space.bytes,
        free_bytes: space.free_bytes,
        status: Some(status),
    }
}

/// The number of problems and warnings, in words; none of either is left out.
pub fn counted(problems: usize, warnings: usize) -> String {
    let text = |count: usize, what: &str| match count {
        0 => None,
        1 => Some(format!("1 {what}")),
        count => Some(format!("{count} {what}s")),
    };
    let parts = [text(problems, "problem"), text(warnings, "warning")];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// Whole percent; none of nothing.
pub fn percent(part: u64, whole: u64) -> Option<u64> {
    part.saturating_mul(100).checked_div(whole)
}

/// A few names in a row, or how many there are.
fn listed(names: &[String]) -> String {
    let shown = names.len().min(if names.len() > NAMES_MAX { NAMES_MAX - 1 } else { NAMES_MAX });
    let mut text = names[..shown].join(", ");
    if shown < names.len() {
        text += &format!(" and {} others", names.len() - shown);
    }
    text
}

#[cfg(test)]
mod tests;
