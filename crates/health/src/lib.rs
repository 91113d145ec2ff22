//! Pure functions that interpret a cluster's status as problems, warnings and progress, for `coffer status`, `coffer
//! doctor` and `GetHealth`.
//!
//! A server leaves the fields that it does not report at zero, so zero always means "unknown", never a fault.

use coffer_proto::v1::{
    GetHealthResponse, GetStatusResponse, HealthIssue, MemberStatus, NodeStatus,
};

mod copies;
mod processes;
pub mod samples;
mod space;

pub use copies::{Progress, RepairRate, copies};
pub use processes::{
    CLOCKS_DIFFER_MS, Process, Role, ahead_text, certificates, clock, clock_finding, clocks,
    processes, span_text,
};
pub use space::{Space, capacities, how_to_free_space, space_of_all, space_of_node, volumes};

/// Replication lag, in log entries, above which a member is reported.
const BEHIND_MAX: u64 = 10_000;
/// Nodes that must hold a chunk before a write is acknowledged.
const WRITE_QUORUM: usize = 2;
/// Maximum names listed in a finding; the rest are counted.
const NAMES_MAX: usize = 4;

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// The cluster works, but will fail without intervention.
    Warning,
    /// Something has failed or is about to.
    Problem,
}

/// A problem or warning, with its remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub level: Level,
    pub what: String,
    pub fix: String,
}

impl Finding {
    pub fn problem(what: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { level: Level::Problem, what: what.into(), fix: fix.into() }
    }

    pub fn warning(what: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { level: Level::Warning, ..Self::problem(what, fix) }
    }
}

pub fn count(findings: &[Finding], level: Level) -> usize {
    findings.iter().filter(|finding| finding.level == level).count()
}

/// Findings about the metadata members.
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
    let mut findings = Vec::new();
    if status.recovery.is_some_and(|recovery| recovery.purging_suspended) {
        findings.push(Finding::warning(
        "the cluster was recovered from an older state; nothing is purged and no space is freed",
        "once no data is missed, run `coffer cluster set retention 30d`",
    ));
    }

    if !status.members.iter().any(|member| member.leader) {
        let fix = "restart metadata members until a majority is running";
        findings.push(Finding::problem(
            "the metadata members have no leader; reads and writes are unavailable",
            fix,
        ));
    }
    for MemberStatus { id, address, .. } in status.members.iter().filter(|it| !it.reachable) {
        findings.push(Finding::problem(
            format!("metadata member {id} ({address}) is unreachable"),
            "restart it (`coffer metadata`) or check its log",
        ));
    }
    for MemberStatus { id, state_differs_from, unchecked_seconds, .. } in &status.members {
        if !state_differs_from.is_empty() {
            findings.push(Finding::problem(
                format!(
                    "the state of metadata member {id} differs from that of {}",
                    state_differs_from.join(" and ")
                ),
                "a member is damaged or dishonest; follow the runbook CofferMembersDisagree",
            ));
        } else if unchecked_seconds.is_some_and(|seconds| seconds >= UNCHECKED_SECONDS_MAX) {
            findings.push(Finding::warning(
                format!("metadata member {id} has not yet compared its snapshot with a third member, and confirms no answers"),
                "start all members; if none is left to compare with, see `coffer member trust-state --help`",
            ));
        }
    }
    findings
}

/// How long a member may run on an unverified snapshot before a warning. A small state is verified within seconds.
const UNCHECKED_SECONDS_MAX: u64 = 60;

/// Findings for members with a high replication lag.
pub fn lag(status: &GetStatusResponse) -> Vec<Finding> {
    let lagging = status.members.iter().filter(|it| it.reachable && it.behind > BEHIND_MAX);
    let findings = lagging.map(|it| {
        let what = format!("metadata member {} is {} log entries behind", it.id, it.behind);
        Finding::problem(
            what,
            "wait for it to catch up; if the lag grows, check its disk and network",
        )
    });
    findings.collect()
}

/// Findings for storage nodes that are unreachable, read-only or have seen a different log.
pub fn nodes(status: &GetStatusResponse) -> Vec<Finding> {
    let mut findings = Vec::new();
    let writable =
        status.nodes.iter().filter(|node| node.reachable && node.fault.is_empty()).count();
    if writable < WRITE_QUORUM {
        let what = format!(
            "{writable} storage nodes are writable, but {WRITE_QUORUM} are required; writes are blocked"
        );
        findings.push(Finding::problem(what, "fix the storage nodes listed below"));
    }
    for NodeStatus { id, address, fault, reachable, other_log, .. } in &status.nodes {
        let address_suffix =
            if address.is_empty() { String::new() } else { format!(" ({address})") };
        if !reachable {
            findings.push(Finding::problem(
                format!("storage node {id}{address_suffix} is unreachable"),
                "restart it (`coffer storage`) or check its log",
            ));
        } else if !fault.is_empty() {
            findings.push(Finding::problem(
                format!("storage node {id}{address_suffix} is read-only: {fault}"),
                remedy_for(fault, status.retention_ms),
            ));
        }
        if *reachable && *other_log {
            findings.push(Finding::problem(
                format!(
                    "storage node {id}{address_suffix} has seen newer or different metadata than the members now have; it \
                     keeps all its chunks and frees no space"
                ),
                "restart the members from their newest volumes. If those are lost, accept the older state with \
                 `coffer member restore` and `coffer member accept`",
            ));
        }
    }
    findings
}

/// The remedy for a read-only storage node, chosen by keywords in its free-text fault message.
fn remedy_for(fault: &str, retention_ms: u64) -> String {
    let mentions = |words: &[&str]| words.iter().any(|word| fault.contains(word));
    if mentions(&["restart"]) {
        "check its disk, then restart it".to_owned()
    } else if mentions(&["full", "capacity", "No space"]) {
        format!("{}; writes resume automatically", how_to_free_space(retention_ms))
    } else if mentions(&["files"]) {
        "writes resume automatically; if this recurs, raise its open file limit (`LimitNOFILE=`, `ulimit -n`)"
            .to_owned()
    } else {
        "check its log; writes resume automatically once the cause is fixed".to_owned()
    }
}

/// Storage nodes that have not yet reported to a new leader. For the first seconds, the leader lists them as reachable
/// with no other data.
pub fn unreported_nodes(status: &GetStatusResponse) -> Vec<&NodeStatus> {
    // If no member reports a process status, the servers predate that field.
    let reports_processes = status.members.iter().any(|member| member.process.is_some());
    let has_no_report = |node: &&NodeStatus| {
        let NodeStatus { process, chunks, used_bytes, missing_chunks, fault, .. } = node;
        process.is_none()
            && [*chunks, *used_bytes, *missing_chunks] == [0; 3]
            && fault.is_empty()
            && node.reachable
    };
    status.nodes.iter().filter(|_| reports_processes).filter(has_no_report).collect()
}

/// All findings, most severe first.
pub fn findings(status: &GetStatusResponse) -> Vec<Finding> {
    if status.restored_member.is_some() {
        return members(status);
    }

    let processes = processes(status);
    let mut findings = [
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
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.level));
    findings
}

/// The rollout state of the current layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// The servers do not report layout progress.
    Unknown,
    /// Every node in the layout has verified its data.
    Proven {
        /// Nodes in the layout.
        nodes: usize,
    },
    /// Rebalancing is in progress.
    Moving {
        /// Nodes that have verified their data.
        proven: usize,
        /// Nodes in the layout.
        nodes: usize,
    },
}

pub fn layout(status: &GetStatusResponse) -> Layout {
    let holders: Vec<_> = status.nodes.iter().filter(|node| node.in_layout).collect();
    let proven = holders.iter().filter(|node| has_proven(status, node)).count();
    let is_reported = status.nodes.iter().any(|node| node.proven_layout > 0);
    match holders.len() {
        _ if status.layout_version == 0 || !is_reported => Layout::Unknown,
        0 => Layout::Unknown,
        nodes if proven == nodes && status.former_layouts == 0 => Layout::Proven { nodes },
        nodes => Layout::Moving { proven, nodes },
    }
}

/// Whether a node has verified that it holds all chunks that the current layout assigns to it.
pub fn has_proven(status: &GetStatusResponse, node: &NodeStatus) -> bool {
    node.proven_layout >= status.layout_version
}

/// A one-line summary. It says "healthy" only if there are no problems, no unreported nodes and no rebalance in
/// progress.
pub fn headline(status: &GetStatusResponse) -> String {
    let findings = findings(status);
    let (problems, warnings) = (count(&findings, Level::Problem), count(&findings, Level::Warning));
    if problems > 0 {
        return counted(problems, warnings);
    }
    let unreported = unreported_nodes(status).len();
    let summary = match layout(status) {
        _ if unreported > 0 => format!(
            "no known problems; {unreported} of {} storage nodes have not reported to the new metadata leader yet",
            status.nodes.len()
        ),
        Layout::Proven { .. } => "healthy: every node has verified its data".to_owned(),
        Layout::Unknown => "healthy: the servers report no problems".to_owned(),
        Layout::Moving { proven, nodes } => {
            format!("no problems; rebalancing, {proven} of {nodes} nodes have verified their data")
        }
    };
    match warnings {
        0 => summary,
        _ => format!("{summary}. Needs attention: {}", counted(0, warnings)),
    }
}

/// Builds the `GetHealth` response: the status plus headline, findings and free space.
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

/// Formats the numbers of problems and warnings, omitting a zero count.
pub fn counted(problems: usize, warnings: usize) -> String {
    let text = |count: usize, what: &str| match count {
        0 => None,
        1 => Some(format!("1 {what}")),
        count => Some(format!("{count} {what}s")),
    };
    let parts = [text(problems, "problem"), text(warnings, "warning")];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// The percentage, rounded down; `None` if the total is zero.
pub fn percent(part: u64, total: u64) -> Option<u64> {
    part.saturating_mul(100).checked_div(total)
}

/// Joins names with commas, abbreviating a long list.
fn join_names(names: &[String]) -> String {
    let shown = names.len().min(if names.len() > NAMES_MAX { NAMES_MAX - 1 } else { NAMES_MAX });
    let mut text = names[..shown].join(", ");
    if shown < names.len() {
        text += &format!(" and {} others", names.len() - shown);
    }
    text
}

#[cfg(test)]
mod tests;
