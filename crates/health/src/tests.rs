use super::*;
use crate::samples::*;

type Fault = fn(&mut GetStatusResponse);

/// Injects a fault into a healthy status, and checks each finding's level and substrings of its description and remedy.
#[track_caller]
pub(crate) fn check(inject: Fault, expected: &[(Level, &str, &str)]) {
    let mut status = healthy_with_processes();
    inject(&mut status);
    let found = findings(&status);
    assert_eq!(found.len(), expected.len(), "{found:#?}");
    for (found, (level, what, fix)) in found.iter().zip(expected) {
        assert_eq!(found.level, *level, "{found:?}");
        assert!(found.what.contains(what), "{what:?} is not in {found:?}");
        assert!(found.fix.contains(fix), "{fix:?} is not in {found:?}");
    }
}

#[test]
fn each_fault_has_its_finding() {
    use Level::Problem;
    type Row = (Fault, &'static [(Level, &'static str, &'static str)]);
    let rows: &[Row] = &[
        (|_| {}, &[]),
        (|it| *it = healthy(), &[]),
        (
            |it| {
                *it = GetStatusResponse {
                    members: it.members.clone(),
                    nodes: it.nodes.clone(),
                    ..GetStatusResponse::default()
                }
            },
            &[],
        ),
        (|it| it.members[0].leader = false, &[(Problem, "have no leader", "majority")]),
        (
            |it| it.members[1].reachable = false,
            &[(Problem, "metadata member 2 (m2:1) is unreachable", "`coffer metadata`")],
        ),
        (|it| it.members[1].behind = 20_000, &[(Problem, "20000 log entries behind", "")]),
        (
            |it| it.nodes[0].reachable = false,
            &[(Problem, "storage node 1 (n1:1) is unreachable", "`coffer storage`")],
        ),
        (
            |it| it.nodes[0].other_log = true,
            &[(Problem, "node 1 (n1:1) has seen newer or different metadata", "newest volumes")],
        ),
        (
            |it| it.nodes.iter_mut().take(2).for_each(|node| node.reachable = false),
            &[
                (Problem, "1 storage nodes are writable", "below"),
                (Problem, "node 1", ""),
                (Problem, "node 2", ""),
            ],
        ),
    ];
    for (inject, expected) in rows {
        check(*inject, expected);
    }
}

/// A restart is not advised for a fault from which the node recovers by itself.
#[test]
fn restart_is_advised_only_when_needed() {
    let rows = [
        ("this storage node's disk is full", "enlarge its volume", false),
        ("this storage node's capacity is used up", "delete files", false),
        ("this storage node cannot open any more files for now", "LimitNOFILE", false),
        ("something new", "resume automatically", false),
        (
            "this storage node's disk failed and it takes no writes until it is restarted: Input/output error",
            "restart it",
            true,
        ),
    ];
    for (fault, fix, is_restarted) in rows {
        let mut status = healthy_with_processes();
        status.nodes.iter_mut().for_each(|node| node.fault = fault.to_owned());
        let found = findings(&status);
        assert_eq!(found.len(), 4, "{found:?}");
        for finding in &found[1..] {
            assert!(finding.what.contains(fault) && finding.fix.contains(fix), "{finding:?}");
        }
        let advises_restart = found.iter().any(|finding| finding.fix.contains("start"));
        assert_eq!(advises_restart, is_restarted, "{found:?}");
    }
}

#[test]
fn healthy_requires_verified_layout() {
    let mut status = healthy();
    assert_eq!(layout(&status), Layout::Proven { nodes: 3 });
    assert!(headline(&status).starts_with("healthy"));
    status.nodes[1].proven_layout = 1;
    assert_eq!(layout(&status), Layout::Moving { proven: 2, nodes: 3 });
    assert!(headline(&status).contains("2 of 3 nodes"));
    // A node outside the layout has nothing to verify.
    status.nodes[1].in_layout = false;
    assert_eq!(layout(&status), Layout::Proven { nodes: 2 });
    status.former_layouts = 1;
    assert_eq!(layout(&status), Layout::Moving { proven: 2, nodes: 2 });
    // Servers that do not report verification.
    status.nodes.iter_mut().for_each(|node| node.proven_layout = 0);
    assert_eq!(layout(&status), Layout::Unknown);
    status.nodes[0].missing_chunks = 1;
    assert_eq!(headline(&status), "1 problem");
}

/// Scripts that match "healthy" still succeed if there is only a warning.
#[test]
fn warning_keeps_headline_healthy() {
    let mut status = healthy_with_processes();
    let process = status.nodes[0].process.as_mut().unwrap();
    process.volume_free_bytes = 10 << 30;
    let text = headline(&status);
    assert!(text.starts_with("healthy: ") && text.ends_with("1 warning"), "{text}");
    status.nodes[1].reachable = false;
    assert_eq!(headline(&status), "1 problem, 1 warning");
}

/// A node that has not reported to a new leader is neither healthy nor unreachable. Older servers, which report no
/// process status, are exempt.
#[test]
fn unreported_node_has_unknown_health() {
    let mut status = healthy_with_processes();
    let NodeStatus { id, address, .. } = status.nodes[2].clone();
    status.nodes[2] = NodeStatus {
        id,
        address,
        reachable: true,
        proven_layout: 2,
        in_layout: true,
        ..NodeStatus::default()
    };
    assert_eq!(unreported_nodes(&status).len(), 1);
    assert_eq!(findings(&status), []);
    let text = headline(&status);
    assert!(
        !text.contains("healthy") && text.contains("1 of 3 storage nodes have not reported"),
        "{text}"
    );
    status.members.iter_mut().for_each(|member| member.process = None);
    assert!(unreported_nodes(&status).is_empty());
    assert!(headline(&status).starts_with("healthy"));
}
