//! `coffer status` and the other views of the cluster status: repair, scrub, nodes, members and layout. Problems are
//! printed first.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use anyhow::Result;
use coffer_client::Reach;
use coffer_proto::v1::{GetStatusResponse, MemberStatus, NodeStatus, ProcessStatus, WaitingNode};
use serde_json::{Value, json};

use crate::context::Console;
use crate::ui::args::PathArg;
use crate::ui::output::{self, size_text};
use coffer_health::{
    self as health, Finding, Layout, Level, Progress, RepairRate, Space, span_text,
};

/// Interval between the samples that measure repair speed.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Width of the usage bar in characters.
const BAR_WIDTH: u64 = 30;

/// The latest cluster status, with each node's repair rate.
struct StatusReport {
    status: GetStatusResponse,
    repair_rates: Vec<Option<RepairRate>>,
    /// The configured route and the reachability of the nodes; `None` if not probed.
    path: Option<(PathArg, Option<Reach>)>,
}

impl Console {
    /// Fetches the status. If a repair is in progress, keeps sampling until its rate is known.
    async fn sample_status(&self) -> Result<StatusReport> {
        let (mut status, started) = (self.cluster_status().await?, Instant::now());
        let elapsed_ms = || u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let mut progress = Progress::new(&status);
        while progress.needs_another_sample(&status, elapsed_ms()) {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            status = self.cluster_status().await?;
            progress.add_sample(&status, elapsed_ms());
        }
        let repair_rates = status.nodes.iter().map(|node| progress.pace(node)).collect();
        Ok(StatusReport { status, repair_rates, path: None })
    }

    pub(crate) async fn status(&self) -> Result<()> {
        let mut report = self.sample_status().await?;
        report.path = Some((self.global.path, self.reach().await));
        self.show(&report.json(), &report.text());
        Ok(())
    }

    /// `coffer repair status`: missing replicas and the repair rate.
    pub(crate) async fn repair_status(&self) -> Result<()> {
        let report = self.sample_status().await?;
        let nodes = report.status.nodes.iter().zip(&report.repair_rates);
        let value: Vec<Value> = nodes
            .map(|(node, pace)| {
                json!({
                    "id": node.id,
                    "missing_chunks": node.missing_chunks,
                    "quarantined_chunks": node.quarantined_chunks,
                    "lost_chunks": node.lost_chunks,
                    "surplus_chunks": node.surplus_chunks,
                    "fetched_chunks": node.fetched_chunks,
                    "seconds_left": pace.map(|pace| pace.seconds_left),
                })
            })
            .collect();
        let missing: u64 = report.status.nodes.iter().map(|node| node.missing_chunks).sum();
        let first = match missing {
            0 => "nothing to repair: no replicas are missing".to_owned(),
            _ => format!("{missing} replicas are missing"),
        };
        self.show(&json!({ "nodes": value }), &[first, report.progress()].concat());
        Ok(())
    }

    /// `coffer scrub status`: corrupt chunks found by scrubbing.
    pub(crate) async fn scrub_status(&self) -> Result<()> {
        let status = self.cluster_status().await?;
        let corrupt: u64 = status.nodes.iter().map(|node| node.quarantined_chunks).sum();
        let mut text = match corrupt {
            0 => "no corrupt chunks are awaiting repair".to_owned(),
            _ => format!("{corrupt} corrupt chunks are awaiting repair"),
        };
        let mut nodes = Vec::new();
        for node in &status.nodes {
            let NodeStatus { id, chunks, quarantined_chunks: corrupt, .. } = node;
            let _ = write!(text, "\n  {id}  {corrupt} of {chunks} chunks");
            nodes.push(json!({ "id": id, "chunks": chunks, "quarantined_chunks": corrupt }));
        }
        self.show(&json!({ "quarantined_chunks": corrupt, "nodes": nodes }), &text);
        Ok(())
    }

    pub(crate) async fn node_list(&self, only_waiting: bool) -> Result<()> {
        let status = self.cluster_status().await?;
        let waiting = status.waiting_nodes.iter().map(|node| waiting_line(node, "node"));
        let (value, lines): (Value, Vec<String>) = if only_waiting {
            (status.waiting_nodes.iter().map(waiting_json).collect(), waiting.collect())
        } else {
            let lines = status.nodes.iter().map(|node| node_line(&status, node)).chain(waiting);
            (status.nodes.iter().map(|node| node_json(node, None)).collect(), lines.collect())
        };
        let text =
            if lines.is_empty() { "no storage node is waiting".into() } else { lines.join("\n") };
        self.show(&value, &text);
        Ok(())
    }

    pub(crate) async fn member_list(&self) -> Result<()> {
        let status = self.cluster_status().await?;
        let waiting = status.waiting_members.iter().map(|member| waiting_line(member, "member"));
        let restored = status.restored_member.iter().map(|it| {
            format!("{}  {:<21} restored; waiting for `coffer member accept`", it.id, it.address)
        });
        let lines: Vec<String> =
            restored.chain(status.members.iter().map(member_line)).chain(waiting).collect();
        self.show(&status.members.iter().map(member_json).collect(), &lines.join("\n"));
        Ok(())
    }

    pub(crate) async fn layout_show(&self) -> Result<()> {
        let status = self.cluster_status().await?;
        let mut text = layout_text(&status);
        let mut nodes = Vec::new();
        for node in &status.nodes {
            let NodeStatus { id, zone, weight, in_layout, proven_layout, .. } = node;
            let share = if *in_layout { "in the layout" } else { "not in the layout" };
            let zone_text = if zone.is_empty() { String::new() } else { format!(", zone {zone}") };
            let _ = write!(
                text,
                "\n  {id}  weight {weight}{zone_text}, {share}, verified layout {proven_layout}"
            );
            nodes.push(json!({
                "id": id,
                "zone": zone,
                "weight": weight,
                "in_layout": in_layout,
                "proven_layout": proven_layout,
            }));
        }
        let value = json!({
            "layout_version": status.layout_version,
            "former_layouts": status.former_layouts,
            "nodes": nodes,
        });
        self.show(&value, &text);
        Ok(())
    }
}

impl StatusReport {
    fn json(&self) -> Value {
        let status = &self.status;
        let findings = health::findings(status);
        let problems = findings_json(&findings, Level::Problem);
        json!({
            "well": problems.is_empty(),
            "headline": health::headline(status),
            "problems": problems,
            "warnings": findings_json(&findings, Level::Warning),
            "revision": status.revision,
            "log_time_ms": status.log_time_ms,
            "inodes": status.inodes,
            "deleted_inodes": status.deleted_inodes,
            "charged_bytes": status.charged_bytes,
            "log_root": hex::encode(&status.log_root),
            "layout_version": status.layout_version,
            "former_layouts": status.former_layouts,
            "core_version": status.core_version,
            "signed_answers": status.signs_answers,
            "descriptor_number": status.descriptor_number,
            "order_number": status.order_number,
            "retention_ms": status.retention_ms,
            "default_quota_bytes": status.default_quota_bytes,
            "feed_position": status.feed_position,
            "recovery": status.recovery.map(|it| json!({
                "timeline": it.timeline,
                "revision": it.revision,
                "time_ms": it.time_ms,
                "purging_suspended": it.purging_suspended,
            })),
            "awaits_acceptance": status.restored_member.is_some(),
            "path": self.path.map(|(path, reach)| json!({
                "taken": effective_route(path, reach),
                "open_nodes": reach.map(|it| it.open),
                "reached_nodes": reach.map(|it| it.reached),
            })),
            "gateway": status.gateway.as_ref().map(process_json),
            "members": status.members.iter().map(member_json).collect::<Vec<_>>(),
            "nodes": status.nodes.iter().zip(&self.repair_rates)
                .map(|(node, pace)| node_json(node, *pace)).collect::<Vec<_>>(),
        })
    }

    fn text(&self) -> String {
        let status = &self.status;
        let mut text = health::headline(status);
        for Finding { level, what, fix } in health::findings(status) {
            let mark = match level {
                Level::Problem => "!",
                Level::Warning => "~",
            };
            let _ = write!(text, "\n{mark} {what}\n    {fix}");
        }
        if status.restored_member.is_some() {
            let time = output::log_time_text(status.log_time_ms);
            return text + &format!("\n\nrestored  revision {} of {time}", status.revision);
        }
        text += &self.progress();
        let sum = |of: fn(&NodeStatus) -> u64| status.nodes.iter().map(of).sum::<u64>();
        let _ = write!(text, "\n\nspace     {}", space_text(status));
        let (missing, corrupt) = (sum(|it| it.missing_chunks), sum(|it| it.quarantined_chunks));
        let surplus = sum(|it| it.surplus_chunks);
        let _ = write!(text, "\nreplicas  {missing} missing, {corrupt} corrupt, {surplus} surplus");
        if sum(|it| it.surplus_bytes) > 0 {
            let held_until_ms =
                status.nodes.iter().map(|it| it.surplus_held_until_ms).max().unwrap_or_default();
            let when = match held_until_ms.saturating_sub(status.log_time_ms) {
                0 => "as soon as the members release it".to_owned(),
                left_ms => {
                    format!(
                        "within {}, when `keep_purged` and upload receipts expire",
                        span_text(left_ms)
                    )
                }
            };
            let _ = write!(
                text,
                "\nreclaim   {} on all nodes {when}",
                size_text(sum(|it| it.surplus_bytes))
            );
        }
        let _ = write!(text, "\nlayout    {}", layout_text(status));
        let _ = write!(
            text,
            "\ncontent   {} files and directories, {} deleted; {} in all versions",
            status.inodes.saturating_sub(status.deleted_inodes),
            status.deleted_inodes,
            size_text(status.charged_bytes)
        );
        let _ = write!(
            text,
            "\nlog       {} entries at {}",
            status.revision,
            output::log_time_text(status.log_time_ms)
        );
        if let Some(recovery) = status.recovery {
            let _ = write!(
                text,
                "\nrecovery  from revision {} of {}",
                recovery.revision,
                output::log_time_text(recovery.time_ms)
            );
        }
        text += match (status.signs_answers, status.members.len()) {
            (false, _) => "\nanswers   not signed until all servers are upgraded",
            (true, 1) => "\nanswers   signed, but one member alone cannot be cross-checked",
            (true, _) => "\nanswers   signed and cross-checked",
        };
        if let Some((path, reach)) = self.path {
            let _ = write!(text, "\nroute     {}", path_text(path, reach));
        }
        text += "\n\nmetadata members";
        for member in &status.members {
            let _ = write!(text, "\n  {}", member_line(member));
        }
        text += "\n\nstorage nodes";
        for node in &status.nodes {
            let _ = write!(text, "\n  {}", node_line(status, node));
        }
        text
    }

    /// Repair progress for each node; empty if nothing is being repaired.
    fn progress(&self) -> String {
        let mut text = String::new();
        for (node, pace) in self.status.nodes.iter().zip(&self.repair_rates) {
            let missing = node.missing_chunks.saturating_sub(node.lost_chunks);
            if missing == 0 {
                continue;
            }
            let _ = write!(text, "\n> storage node {}: {missing} to fetch", node.id);
            let _ = match pace {
                Some(pace) => write!(
                    text,
                    ", {} per second, about {} left",
                    pace.chunks_per_second,
                    span_text(pace.seconds_left.saturating_mul(1000))
                ),
                None => write!(text, ", no progress"),
            };
        }
        text
    }
}

/// The effective route for file data: direct if every node with a client port is reachable.
fn effective_route(path: PathArg, reach: Option<Reach>) -> &'static str {
    match (path, reach) {
        (PathArg::Direct, _) => "direct",
        (PathArg::Auto, Some(reach)) if reach.open > 0 && reach.reached == reach.open => "direct",
        (PathArg::Auto, Some(reach)) if reach.reached > 0 => "both",
        _ => "gateway",
    }
}

fn path_text(path: PathArg, reach: Option<Reach>) -> String {
    let reachability = reach.map_or(String::new(), |reach| {
        format!("; {} of {} nodes with a client port are reachable", reach.reached, reach.open)
    });
    let text = match effective_route(path, reach) {
        "direct" => "direct to the storage nodes",
        "both" => "direct to reachable storage nodes, otherwise through the gateway",
        _ => "through the gateway",
    };
    format!("{text}{reachability}")
}

fn layout_text(status: &GetStatusResponse) -> String {
    let version = status.layout_version;
    match (health::layout(status), status.former_layouts) {
        (Layout::Unknown, _) => {
            format!("version {version}; verification state not reported")
        }
        (Layout::Proven { nodes }, _) => {
            format!("version {version}, verified by all {nodes} nodes")
        }
        (Layout::Moving { proven, nodes }, previous) => format!(
            "version {version}, verified by {proven} of {nodes} nodes; {previous} previous layouts retained"
        ),
    }
}

fn space_text(status: &GetStatusResponse) -> String {
    let (Space { bytes, free_bytes }, known) = health::space_of_all(status);
    let nodes = status.nodes.len();
    if known == 0 {
        return format!("unknown; {nodes} nodes do not report their capacity");
    }
    let used = bytes.saturating_sub(free_bytes);
    let known_prefix = if known == nodes { String::new() } else { format!("{known} of ") };
    format!(
        "{} {} of {} on {known_prefix}{nodes} nodes, {} free",
        bar(used, bytes),
        size_text(used),
        size_text(bytes),
        size_text(free_bytes)
    )
}

fn member_line(member: &MemberStatus) -> String {
    let state = match (member.leader, member.reachable) {
        (true, _) => "leader".to_owned(),
        (false, true) if !member.voter => {
            format!("learner, {} entries behind; not voting yet", member.behind)
        }
        (false, true) => format!("follower, {} entries behind", member.behind),
        (false, false) => "unreachable".to_owned(),
    };
    let volume = member.process.filter(|it| member.reachable && it.volume_size_bytes > 0);
    let free = volume.map_or(String::new(), |volume| {
        format!(", {} free on its volume", size_text(volume.volume_free_bytes))
    });
    let unchecked = if member.unchecked_seconds.is_some() { ", unchecked" } else { "" };
    format!("{}  {:<21} {state}{unchecked}{free}", member.id, member.address)
}

fn node_line(status: &GetStatusResponse, node: &NodeStatus) -> String {
    if health::unreported_nodes(status).iter().any(|unreported| unreported.id == node.id) {
        return format!("{}  {:<21} has not reported to the new leader yet", node.id, node.address);
    }
    let state = match (node.reachable, node.fault.is_empty()) {
        (false, _) => "unreachable",
        (true, false) => "read-only",
        (true, true) => "online",
    };
    let mut text = format!(
        "{}  {:<21} {state}, {} chunks, {}",
        node.id,
        node.address,
        node.chunks,
        size_text(node.used_bytes)
    );
    if let Some(Space { bytes, free_bytes }) = health::space_of_node(node) {
        let percent = health::percent(node.used_bytes, bytes).unwrap_or(0);
        let _ = write!(text, " ({percent}%), {} free", size_text(free_bytes));
    }
    if !node.zone.is_empty() {
        let _ = write!(text, ", zone {}", node.zone);
    }
    if health::layout(status) != Layout::Unknown && node.in_layout {
        let proven = health::has_proven(status, node);
        text += if proven { ", data verified" } else { ", data not verified yet" };
    }
    text
}

fn member_json(member: &MemberStatus) -> Value {
    json!({
        "id": member.id,
        "address": member.address,
        "leader": member.leader,
        "reachable": member.reachable,
        "behind": member.behind,
        "voter": member.voter,
        "unchecked": member.unchecked_seconds.is_some(),
        "state_differs_from": member.state_differs_from,
        "state_compared_ms": Some(member.state_compared_ms).filter(|ms| *ms > 0),
        "process": member.process.as_ref().map(process_json),
    })
}

/// A process's status as JSON. Unreported (zero) values become null.
fn process_json(process: &ProcessStatus) -> Value {
    let nonzero = |value: u64| (value != 0).then_some(value);
    let volume = nonzero(process.volume_size_bytes);
    json!({
        "certificate_start_ms": nonzero(process.certificate_start_ms),
        "certificate_expiry_ms": nonzero(process.certificate_expiry_ms),
        "volume_size_bytes": volume,
        "volume_free_bytes": volume.map(|_| process.volume_free_bytes),
        "clock_offset_ms": process.clock_offset_ms,
    })
}

pub(crate) fn findings_json(findings: &[Finding], level: Level) -> Vec<Value> {
    let of_level = findings.iter().filter(|finding| finding.level == level);
    of_level.map(|it| json!({ "what": it.what, "fix": it.fix })).collect()
}

fn waiting_line(WaitingNode { id, address, zone, .. }: &WaitingNode, kind: &str) -> String {
    let zone = if zone.is_empty() { String::new() } else { format!(", zone {zone}") };
    format!("{id}  {address:<21} waiting for `coffer {kind} add`{zone}")
}

fn waiting_json(WaitingNode { id, public_key, address, zone }: &WaitingNode) -> Value {
    json!({ "id": id, "public_key": public_key, "address": address, "zone": zone })
}

fn node_json(node: &NodeStatus, pace: Option<RepairRate>) -> Value {
    let space = health::space_of_node(node);
    json!({
        "id": node.id,
        "address": node.address,
        "zone": node.zone,
        "reachable": node.reachable,
        "capacity_bytes": node.capacity_bytes,
        "used_bytes": node.used_bytes,
        "room_bytes": space.map(|space| space.bytes),
        "free_bytes": space.map(|space| space.free_bytes),
        "chunks": node.chunks,
        "missing_chunks": node.missing_chunks,
        "fault": node.fault,
        "quarantined_chunks": node.quarantined_chunks,
        "lost_chunks": node.lost_chunks,
        "surplus_bytes": node.surplus_bytes,
        "surplus_held_until_ms": node.surplus_held_until_ms,
        "surplus_chunks": node.surplus_chunks,
        "proven_layout": node.proven_layout,
        "proven_position": node.proven_position,
        "weight": node.weight,
        "in_layout": node.in_layout,
        "fetched_chunks": node.fetched_chunks,
        "client_address": node.client_address,
        "other_log": node.other_log,
        "process": node.process.as_ref().map(process_json),
        "seconds_left": pace.map(|pace| pace.seconds_left),
    })
}

fn bar(used: u64, all: u64) -> String {
    let Some(percent) = health::percent(used, all) else { return "unknown,".to_owned() };
    let full = usize::try_from(percent.min(100) * BAR_WIDTH / 100).unwrap_or_default();
    let width = usize::try_from(BAR_WIDTH).unwrap_or_default();
    format!("[{:-<width$}] {percent}%,", "#".repeat(full))
}

#[cfg(test)]
mod tests {
    use super::*;
    use coffer_health::samples::healthy;

    #[test]
    fn problems_are_printed_first() {
        let mut status = healthy();
        let page = |status: &GetStatusResponse, pace| {
            let repair_rates = vec![pace; status.nodes.len()];
            StatusReport { status: status.clone(), repair_rates, path: None }.text()
        };
        let text = page(&status, None);
        assert!(text.starts_with("healthy"), "{text}");
        assert!(text.contains("[###---------------------------] 10%"), "{text}");
        status.nodes[1].missing_chunks = 500;
        let pace = Some(RepairRate { chunks_per_second: 4, seconds_left: 125 });
        let text = page(&status, pace);
        assert!(text.starts_with("1 problem\n! storage node 2 is missing 500 chunks\n"), "{text}");
        assert!(text.contains("> storage node 2: 500 to fetch, 4 per second, about 2 min left"));
        assert!(page(&status, None).contains("no progress"));
        // An empty status must not cause a division by zero.
        assert!(page(&GetStatusResponse::default(), None).contains("space     unknown"));
    }

    #[test]
    fn formats_sizes_and_durations() {
        assert_eq!(size_text(1), "1 KiB");
        assert_eq!(size_text(5 << 20), "5 MiB");
        assert_eq!(size_text((5 << 30) + (512 << 20)), "5.5 GiB");
        assert_eq!(span_text(119_000), "119 s");
        assert_eq!(span_text(7_300_000), "2 h");
    }
}
