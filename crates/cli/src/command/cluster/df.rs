//! `coffer df`: used and free space on storage nodes and metadata members.

use std::fmt::Display;

use anyhow::Result;
use coffer_proto::v1::{GetStatusResponse, MemberStatus, NodeStatus};
use serde_json::{Value, json};

use crate::context::Console;
use coffer_health::{self as health, Space};

pub(crate) async fn run(console: &Console) -> Result<()> {
    let status = console.cluster_status().await?;
    console.show(&value(&status), &table(&status));
    Ok(())
}

fn value(status: &GetStatusResponse) -> Value {
    let node = |node: &NodeStatus| {
        let space = health::space_of_node(node);
        json!({
            "id": node.id,
            "capacity_bytes": node.capacity_bytes,
            "used_bytes": node.used_bytes,
            "room_bytes": space.map(|space| space.bytes),
            "free_bytes": space.map(|space| space.free_bytes),
        })
    };
    let member = |member: &MemberStatus| {
        let volume = volume_of(member);
        json!({
            "id": member.id,
            "volume_size_bytes": volume.map(|volume| volume.bytes),
            "volume_free_bytes": volume.map(|volume| volume.free_bytes),
        })
    };
    json!({
        "nodes": status.nodes.iter().map(node).collect::<Vec<_>>(),
        "members": status.members.iter().map(member).collect::<Vec<_>>(),
        "charged_bytes": status.charged_bytes,
    })
}

fn table(status: &GetStatusResponse) -> String {
    let mut lines = vec![line("storage node", "MiB", "used", "free", "%")];
    lines.extend(status.nodes.iter().map(|node| {
        // If a node does not report its volume, only its used bytes are known.
        row(&node.id, health::space_of_node(node), Some(node.used_bytes))
    }));
    lines.push(line("metadata member", "MiB", "used", "free", "%"));
    lines.extend(status.members.iter().map(|member| row(&member.id, volume_of(member), None)));
    lines.push(format!("{} MiB in all versions of all files", status.charged_bytes >> 20));
    lines.join("\n")
}

/// The size and free space of a member's whole volume.
fn volume_of(member: &MemberStatus) -> Option<Space> {
    let process = member.process.filter(|process| process.volume_size_bytes > 0)?;
    Some(Space { bytes: process.volume_size_bytes, free_bytes: process.volume_free_bytes })
}

fn row(id: &str, space: Option<Space>, used: Option<u64>) -> String {
    let used = space.map(|space| space.bytes.saturating_sub(space.free_bytes)).or(used);
    let percent = space.and_then(|space| health::percent(used?, space.bytes));
    let mib = |bytes: Option<u64>| or_dash(bytes.map(|bytes| bytes >> 20));
    let percent = or_dash(percent.map(|percent| format!("{percent}%")));
    line(
        id,
        &mib(space.map(|space| space.bytes)),
        &mib(used),
        &mib(space.map(|space| space.free_bytes)),
        &percent,
    )
}

fn or_dash(value: Option<impl Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

fn line(what: &str, all: &str, used: &str, free: &str, percent: &str) -> String {
    format!("{what:<32} {all:>12} {used:>12} {free:>12} {percent:>5}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use coffer_health::samples::{healthy, process};

    /// One node's volume is smaller than its configured capacity, and another node does not report its volume.
    #[test]
    fn space_reflects_volume_size() {
        let mut status = healthy();
        let node = &mut status.nodes[0];
        (node.capacity_bytes, node.used_bytes) = (1 << 40, 100 << 20);
        node.process = Some(process(400 << 20, 300 << 20));
        (status.nodes[1].capacity_bytes, status.nodes[1].used_bytes) = (1 << 40, 7 << 20);
        status.members[2].process = Some(process(100 << 20, 25 << 20));
        let output = table(&status);
        let row = |index: usize| {
            output.lines().nth(index).unwrap_or("").split_whitespace().collect::<Vec<_>>()
        };
        assert_eq!(row(1), ["1", "400", "100", "300", "25%"], "{output}");
        assert_eq!(row(2), ["2", "-", "7", "-", "-"], "{output}");
        assert_eq!(row(7), ["3", "100", "75", "25", "75%"], "{output}");
        let json = value(&status);
        assert_eq!(json["nodes"][0]["free_bytes"], 300 << 20);
        assert_eq!(
            json["nodes"][0]["capacity_bytes"],
            1u64 << 40,
            "the configured capacity is still reported"
        );
        assert_eq!(json["members"][2]["volume_free_bytes"], 25 << 20);
    }
}
