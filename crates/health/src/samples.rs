//! Sample statuses, for the tests of this crate and of those that display its results.

use coffer_proto::v1::{GetStatusResponse, MemberStatus, NodeStatus, ProcessStatus};

pub(crate) const DAY_MS: u64 = 86_400_000;
/// The current time in tests.
pub const NOW: u64 = 1_800_000_000_000;

/// A healthy cluster whose servers report everything except their process status.
pub fn healthy() -> GetStatusResponse {
    let member = |id: u64| MemberStatus {
        id: id.to_string(),
        address: format!("m{id}:1"),
        leader: id == 1,
        reachable: true,
        voter: true,
        ..MemberStatus::default()
    };
    let node = |id: u64| NodeStatus {
        id: id.to_string(),
        address: format!("n{id}:1"),
        reachable: true,
        capacity_bytes: 1000,
        used_bytes: 100,
        chunks: 10,
        proven_layout: 2,
        weight: 1,
        in_layout: true,
        ..NodeStatus::default()
    };
    GetStatusResponse {
        layout_version: 2,
        log_time_ms: NOW - 5000,
        retention_ms: 30 * DAY_MS,
        members: (1..=3).map(member).collect(),
        nodes: (1..=3).map(node).collect(),
        ..GetStatusResponse::default()
    }
}

/// A healthy process status with the given volume size and free space.
pub fn process(size: u64, free: u64) -> ProcessStatus {
    ProcessStatus {
        certificate_start_ms: NOW - 265 * DAY_MS,
        certificate_expiry_ms: NOW + 100 * DAY_MS,
        volume_size_bytes: size,
        volume_free_bytes: free,
        clock_offset_ms: 3,
    }
}

/// A healthy cluster in which every server reports its process status.
pub fn healthy_with_processes() -> GetStatusResponse {
    let mut status = GetStatusResponse { clock_ms: NOW, ..healthy() };
    let reported = Some(process(100 << 30, 60 << 30));
    status.members.iter_mut().for_each(|member| member.process = reported);
    status.nodes.iter_mut().for_each(|node| node.process = reported);
    status.gateway =
        Some(ProcessStatus { volume_size_bytes: 0, volume_free_bytes: 0, ..process(0, 0) });
    status
}
