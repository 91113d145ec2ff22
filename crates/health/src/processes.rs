//! Checks common to all server roles: certificate expiry and clock skew. For volumes, see [`super::space`].

use coffer_model::session::CLOCK_SKEW_MS_MAX;
use coffer_model::time::utc_text;
use coffer_proto::v1::{GetStatusResponse, ProcessStatus};
use coffer_service::grpc::channel::host_of;

use super::{Finding, Level, join_names};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// Certificates with at most this lifetime are assumed to be renewed automatically, by the authority or cert-manager.
const RENEWED_LIFE_MS_MAX: u64 = 90 * DAY_MS;
/// Warning period before a manually renewed certificate expires.
const WARN_BEFORE_MS: u64 = 30 * DAY_MS;
/// Warning period before an automatically renewed certificate expires.
const WARN_RENEWED_BEFORE_MS: u64 = 10 * DAY_MS;
/// Automatic renewal happens before only 1/N of the lifetime remains.
const RENEWAL_DIVISOR: u64 = 3;
/// Certificates are backdated by this much, to tolerate slow clocks.
const BACKDATED_MS: u64 = HOUR_MS;
/// Time allowed for a renewal.
const RENEWAL_GRACE_MS: u64 = 60_000;
/// In the last 1/N of the warning period, the warning becomes a problem.
const URGENT_DIVISOR: u64 = 4;

/// Clock skew above which a finding is raised.
pub const CLOCKS_DIFFER_MS: u64 = 60_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Leader,
    /// A metadata member other than the leader.
    Member,
    Node,
    Gateway,
}

/// A server that has reported its process status.
#[derive(Clone, Debug)]
pub struct Process {
    pub role: Role,
    /// Display name for findings.
    pub name: String,
    /// `host:port`; empty if unknown.
    pub address: String,
    pub status: ProcessStatus,
}

impl Process {
    /// Names a process by its address, or else by its ID.
    pub fn new(role: Role, address: &str, id: &str, status: ProcessStatus) -> Self {
        let description = match role {
            Role::Leader | Role::Member => "metadata member",
            Role::Node => "storage node",
            Role::Gateway => "gateway",
        };
        let label = if address.is_empty() { id } else { address };
        Self { role, name: format!("{description} {label}"), address: address.to_owned(), status }
    }

    pub(super) fn host(&self) -> &str {
        host_of(&self.address)
    }
}

/// All servers that have reported a process status.
pub fn processes(status: &GetStatusResponse) -> Vec<Process> {
    let members = status.members.iter().filter_map(|member| {
        let role = if member.leader { Role::Leader } else { Role::Member };
        Some(Process::new(role, &member.address, &member.id, member.process?))
    });
    let nodes = status
        .nodes
        .iter()
        .filter_map(|node| Some(Process::new(Role::Node, &node.address, &node.id, node.process?)));
    // The gateway does not report its address; the caller knows it.
    let gateway =
        status.gateway.iter().map(|reported| Process::new(Role::Gateway, "", "in use", *reported));
    members.chain(nodes).chain(gateway).collect()
}

/// The median of the servers' clocks, in milliseconds since the Unix epoch. Falls back to the log time if the leader
/// reports no clock.
pub fn clock(status: &GetStatusResponse) -> u64 {
    match status.clock_ms {
        0 => status.log_time_ms,
        leader => leader.saturating_add_signed(median_offset_ms(&processes(status))),
    }
}

/// Findings for expired or expiring certificates, grouped by expiry day.
pub fn certificates(processes: &[Process], now_ms: u64) -> Vec<Finding> {
    struct Expiry {
        end_ms: u64,
        level: Level,
        is_renewed: bool,
        names: Vec<String>,
    }
    let mut expiries: Vec<Expiry> = Vec::new();
    for Process { name, status, .. } in processes {
        let (start_ms, end_ms) = (status.certificate_start_ms, status.certificate_expiry_ms);
        let is_renewed = end_ms.saturating_sub(start_ms) <= RENEWED_LIFE_MS_MAX;
        let Some(level) = expiry_level(start_ms, end_ms, now_ms) else { continue };
        let is_same_group = |it: &&mut Expiry| {
            (it.end_ms / DAY_MS, it.level, it.is_renewed) == (end_ms / DAY_MS, level, is_renewed)
        };
        match expiries.iter_mut().find(is_same_group) {
            Some(expiry) => {
                expiry.end_ms = expiry.end_ms.min(end_ms);
                expiry.names.push(name.clone());
            }
            None => expiries.push(Expiry { end_ms, level, is_renewed, names: vec![name.clone()] }),
        }
    }
    let findings = expiries.into_iter().map(|Expiry { end_ms, level, is_renewed, names }| {
        let when = match end_ms.checked_sub(now_ms) {
            Some(left_ms) if left_ms > 0 => format!("expires in {}", span_text(left_ms)),
            _ => format!("expired {} ago", span_text(now_ms - end_ms)),
        };
        let description = format!(
            "the certificate of {} {when} ({}); a server cannot connect to the cluster without a valid certificate",
            join_names(&names),
            utc_text(i64::try_from(end_ms).unwrap_or(i64::MAX).saturating_mul(1_000_000))
        );
        let fix = if is_renewed {
            "automatic renewal failed; check the logs of the server and of the authority or cert-manager"
        } else {
            "run `coffer cluster renew-certs` and copy the new certificates to the machines"
        };
        Finding { level, what: description, fix: fix.to_owned() }
    });
    findings.collect()
}

/// The severity of a certificate's expiry; `None` if it is distant or not reported.
fn expiry_level(start_ms: u64, end_ms: u64, now_ms: u64) -> Option<Level> {
    let life_ms = end_ms.saturating_sub(start_ms);
    let warn_before_ms = if life_ms > RENEWED_LIFE_MS_MAX {
        WARN_BEFORE_MS
    } else {
        let last_part_ms = life_ms.saturating_sub(BACKDATED_MS) / RENEWAL_DIVISOR;
        WARN_RENEWED_BEFORE_MS.min(last_part_ms).saturating_sub(RENEWAL_GRACE_MS)
    };
    match end_ms.saturating_sub(now_ms) {
        _ if end_ms == 0 => None,
        0 => Some(Level::Problem),
        left_ms if left_ms < warn_before_ms / URGENT_DIVISOR => Some(Level::Problem),
        left_ms if left_ms < warn_before_ms => Some(Level::Warning),
        _ => None,
    }
}

/// Findings for clocks that deviate from the median, grouped by host.
pub fn clocks(processes: &[Process]) -> Vec<Finding> {
    let median_ms = median_offset_ms(processes);
    let mut skewed: Vec<(&str, i64, Vec<String>)> = Vec::new();
    for process in processes {
        let ahead_ms = offset_ms(process).map_or(0, |offset| offset.saturating_sub(median_ms));
        if ahead_ms.unsigned_abs() <= CLOCKS_DIFFER_MS {
            continue;
        }
        let host = process.host();
        let is_same_group = |(other, ahead, _): &&mut (&str, i64, Vec<String>)| {
            *other == host && !host.is_empty() && (*ahead > 0) == (ahead_ms > 0)
        };
        match skewed.iter_mut().find(is_same_group) {
            Some((_, _, names)) => names.push(process.name.clone()),
            None => skewed.push((host, ahead_ms, vec![process.name.clone()])),
        }
    }
    let findings = skewed.into_iter().map(|(_, ahead_ms, names)| {
        let description =
            format!("the clock of {} is {} the others'", join_names(&names), ahead_text(ahead_ms));
        clock_finding(description, ahead_ms)
    });
    findings.collect()
}

/// A finding for a clock skew of `ahead_ms`.
pub fn clock_finding(description: String, ahead_ms: i64) -> Finding {
    let exceeds_limit = ahead_ms.unsigned_abs() > CLOCK_SKEW_MS_MAX;
    let level = if exceeds_limit { Level::Problem } else { Level::Warning };
    Finding {
        level,
        what: description,
        fix: "synchronize that machine's clock: `timedatectl set-ntp true`".into(),
    }
}

/// Formats a clock offset, such as "5 min ahead of".
pub fn ahead_text(ahead_ms: i64) -> String {
    let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
    format!("{} {direction}", span_text(ahead_ms.unsigned_abs()))
}

/// A server's clock offset from the leader, if reported. Zero means unreported, except for the leader.
fn offset_ms(process: &Process) -> Option<i64> {
    let offset_ms = process.status.clock_offset_ms;
    (offset_ms != 0 || process.role == Role::Leader).then_some(offset_ms)
}

/// The median of the clock offsets from the leader, whose own clock may be wrong. For an even count, picks the value
/// closest to zero between the two middle offsets.
fn median_offset_ms(processes: &[Process]) -> i64 {
    let mut offsets: Vec<i64> = processes.iter().filter_map(offset_ms).collect();
    if !processes.iter().any(|process| process.role == Role::Leader) {
        offsets.push(0);
    }
    offsets.sort_unstable();
    let middle = |at: usize| offsets.get(at).copied();
    match (middle(offsets.len().saturating_sub(1) / 2), middle(offsets.len() / 2)) {
        (Some(low), Some(high)) => 0.clamp(low, high),
        _ => 0,
    }
}

/// Formats a duration, rounded to a suitable unit.
pub fn span_text(ms: u64) -> String {
    let rounded = |unit_ms: u64| ms.saturating_add(unit_ms / 2) / unit_ms;
    match ms {
        0..120_000 => format!("{} s", rounded(1000)),
        120_000..7_200_000 => format!("{} min", rounded(60_000)),
        7_200_000..172_800_000 => format!("{} h", rounded(HOUR_MS)),
        _ => format!("{} days", rounded(DAY_MS)),
    }
}

#[cfg(test)]
mod tests;
