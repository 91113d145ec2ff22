//! Free space checks: server volumes and storage node capacity.

use coffer_model::recovery::RETENTION_SUSPENDED_MS;
use coffer_proto::v1::{GetStatusResponse, NodeStatus};
use coffer_service::config::units::size_text;

use super::processes::span_text;
use super::{Finding, Level, Process, Role, join_names, percent};

/// Free space, in per cent, below which a warning is raised.
const LOW_PERCENT: u64 = 15;
/// Free space, in per cent, below which a problem is raised.
const VERY_LOW_PERCENT: u64 = 5;
/// Free bytes below which a warning is raised, capped at half of the volume. A percentage alone is too low on a small
/// volume: stores grow in 64 MiB files, and storage nodes reserve another 64 MiB.
const LOW_BYTES: u64 = 384 << 20;
/// Free bytes below which a problem is raised, capped at a quarter of the volume.
const VERY_LOW_BYTES: u64 = 160 << 20;

/// The capacity that a storage node reports if none is configured. It is unrelated to the volume's size.
const CAPACITY_NOT_SET: u64 = 1 << 40;

/// Space for chunks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// Total bytes, used and free.
    pub bytes: u64,
    pub free_bytes: u64,
}

/// A storage node's space: the smaller of its configured capacity and what its volume can hold. `None` if neither is
/// known.
pub fn space_of_node(node: &NodeStatus) -> Option<Space> {
    let NodeStatus { capacity_bytes, used_bytes, process, .. } = node;
    let volume = process.filter(|process| process.volume_size_bytes > 0);
    let free_on_volume = volume.map(|volume| volume.volume_free_bytes);
    let has_capacity = ![0, CAPACITY_NOT_SET].contains(capacity_bytes);
    let free_by_capacity = has_capacity.then(|| capacity_bytes.saturating_sub(*used_bytes));
    let free_bytes = free_on_volume.into_iter().chain(free_by_capacity).min()?;
    Some(Space { bytes: used_bytes.saturating_add(free_bytes), free_bytes })
}

/// The total space of all storage nodes, and the number of nodes for which it is known.
pub fn space_of_all(status: &GetStatusResponse) -> (Space, usize) {
    let spaces: Vec<Space> = status.nodes.iter().filter_map(space_of_node).collect();
    let sum = |of: fn(&Space) -> u64| spaces.iter().map(of).fold(0, u64::saturating_add);
    (Space { bytes: sum(|it| it.bytes), free_bytes: sum(|it| it.free_bytes) }, spaces.len())
}

/// Findings for nearly full volumes. Servers on one host with equal volume sizes are assumed to share a volume, and are
/// grouped.
pub fn volumes(processes: &[Process], retention_ms: u64) -> Vec<Finding> {
    let mut low_volumes: Vec<(Level, Vec<&Process>)> = Vec::new();
    for process in processes {
        let (size, free) = (process.status.volume_size_bytes, process.status.volume_free_bytes);
        let Some(level) = volume_level(size, free) else { continue };
        let shares_volume = |(_, others): &&mut (Level, Vec<&Process>)| {
            others.iter().any(|other| {
                !process.host().is_empty()
                    && (other.host(), other.status.volume_size_bytes) == (process.host(), size)
            })
        };
        match low_volumes.iter_mut().find(shares_volume) {
            Some((worst, others)) => {
                *worst = level.max(*worst);
                others.push(process);
            }
            None => low_volumes.push((level, vec![process])),
        }
    }
    let findings = low_volumes.into_iter().map(|(level, of)| {
        let names: Vec<String> = of.iter().map(|process| process.name.clone()).collect();
        let min_free_bytes = of.iter().map(|it| it.status.volume_free_bytes).min().unwrap_or(0);
        let size = of.first().map_or(0, |it| it.status.volume_size_bytes);
        let what = format!(
            "the volume of {} has {} free, {}% of {}",
            join_names(&names),
            size_text(min_free_bytes),
            percent(min_free_bytes, size).unwrap_or(0),
            size_text(size)
        );
        let is = |role| of.iter().any(|process| process.role == role);
        let fix = if is(Role::Node) {
            how_to_free_space(retention_ms)
        } else if is(Role::Leader) || is(Role::Member) {
            "enlarge the volume or remove unrelated data from it; a member stops when its volume is full, and \
             deleting files in Coffer frees no space there"
                .to_owned()
        } else {
            "enlarge the volume or remove old logs; the audit log cannot be written to a full volume".to_owned()
        };
        Finding { level, what, fix }
    });
    findings.collect()
}

/// The severity of a volume's fill level; `None` if it is fine or not reported.
fn volume_level(size: u64, free: u64) -> Option<Level> {
    let least = |part: u64, bytes: u64, cap_divisor: u64| {
        (size / 100).saturating_mul(part).max(bytes.min(size / cap_divisor))
    };
    match free {
        _ if size == 0 => None,
        _ if free < least(VERY_LOW_PERCENT, VERY_LOW_BYTES, 4) => Some(Level::Problem),
        _ if free < least(LOW_PERCENT, LOW_BYTES, 2) => Some(Level::Warning),
        _ => None,
    }
}

/// Findings for storage nodes that are near their configured capacity while their volume has more space.
pub fn capacities(status: &GetStatusResponse) -> Vec<Finding> {
    let mut found = Vec::new();
    for node in &status.nodes {
        let NodeStatus { id, capacity_bytes, used_bytes, process, .. } = node;
        let free = capacity_bytes.saturating_sub(*used_bytes);
        let is_volume_smaller =
            process.is_some_and(|it| it.volume_size_bytes > 0 && it.volume_free_bytes < free);
        let Some(free_percent) = percent(free, *capacity_bytes) else { continue };
        let level = match free_percent {
            _ if is_volume_smaller => continue,
            0..VERY_LOW_PERCENT => Level::Problem,
            VERY_LOW_PERCENT..LOW_PERCENT => Level::Warning,
            _ => continue,
        };
        let what = format!(
            "storage node {id} has used {}% of its {} capacity",
            100 - free_percent,
            size_text(*capacity_bytes)
        );
        let fix = format!("increase its `capacity`, or {}", other_remedies(status.retention_ms));
        found.push(Finding { level, what, fix });
    }
    found
}

pub fn how_to_free_space(retention_ms: u64) -> String {
    format!("enlarge its volume, or {}", other_remedies(retention_ms))
}

fn other_remedies(retention_ms: u64) -> String {
    let when = match retention_ms {
        0 => "later".to_owned(),
        RETENTION_SUSPENDED_MS => "once purging is resumed".to_owned(),
        _ => format!("{} later", span_text(retention_ms)),
    };
    format!("add a storage node (`coffer node add`), or delete files, which frees space {when}")
}

#[cfg(test)]
mod tests;
