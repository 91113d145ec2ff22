use super::*;
use crate::samples::{NOW, healthy_with_processes, process};
use crate::tests::check;

/// Rows are (lifetime, remaining) in days. An automatically renewed certificate is reported only once renewal is
/// overdue, and an unknown expiry never.
#[test]
fn certificate_expiry_thresholds() {
    use Level::{Problem, Warning};
    let rows = [
        (365, 31, None),
        (365, 29, Some(Warning)),
        (365, 8, Some(Warning)),
        (365, 7, Some(Problem)),
        (365, 0, Some(Problem)),
        (91, 29, Some(Warning)),
        (90, 29, None),
        (90, 11, None),
        (90, 9, Some(Warning)),
        (90, 2, Some(Problem)),
        // The authority renews hourly, so normally almost the whole lifetime remains.
        (30, 11, None),
        (30, 9, Some(Warning)),
        (7, 3, None),
        (7, 2, Some(Warning)),
    ];
    for (life, left, expected) in rows {
        let end_ms = NOW + left * DAY_MS;
        let found = expiry_level(end_ms - life * DAY_MS, end_ms, NOW);
        assert_eq!(found, expected, "{left} of {life} days");
    }
    assert_eq!(expiry_level(0, 0, NOW), None);
    assert_eq!(expiry_level(NOW - 39_000, NOW + 1000, NOW), None, "it is being renewed");
    assert_eq!(expiry_level(NOW - 41_000, NOW - 1000, NOW), Some(Problem), "it was not renewed");
    assert_eq!(expiry_level(NOW - 400 * DAY_MS, NOW - 35 * DAY_MS, NOW), Some(Problem));
}

/// Certificates issued together give one finding, whose remedy depends on how they are renewed.
#[test]
fn expiring_certificates_are_grouped() {
    check(
        |it| {
            let all = it.members.iter_mut().map(|it| &mut it.process);
            let all =
                all.chain(it.nodes.iter_mut().map(|it| &mut it.process)).chain([&mut it.gateway]);
            for process in all.flatten() {
                process.certificate_expiry_ms = NOW + 12 * DAY_MS;
            }
        },
        &[(
            Level::Warning,
            "metadata member m1:1, metadata member m2:1, metadata member m3:1 and 4 others expires in 12 days",
            "coffer cluster renew-certs",
        )],
    );
    check(
        |it| {
            let process = it.nodes[1].process.as_mut();
            let process =
                process.map(|it| (&mut it.certificate_start_ms, &mut it.certificate_expiry_ms));
            if let Some((start, end)) = process {
                (*start, *end) = (NOW - 33 * DAY_MS, NOW - 3 * DAY_MS);
            }
        },
        &[(Level::Problem, "storage node n2:1 expired 3 days ago", "automatic renewal failed")],
    );
}

/// Rows are clock offsets in minutes from the leader, for three members (the leader first) and three nodes. Only the
/// skewed server is reported, with the amount and direction.
#[test]
fn skewed_clock_is_identified() {
    use Level::{Problem, Warning};
    type Row = ([i64; 6], &'static [(Level, &'static str)]);
    let rows: [Row; 7] = [
        ([0, 0, 0, 0, 0, 0], &[]),
        ([0, 1, 0, 0, 0, -1], &[]),
        ([0, 0, 0, 0, 60, 0], &[(Problem, "storage node n2:1 is 60 min ahead of the others'")]),
        ([0, 0, -2, 0, 0, 0], &[(Warning, "metadata member m3:1 is 2 min behind the others'")]),
        // The leader's own clock is the wrong one.
        ([0, 60, 60, 60, 60, 60], &[(Problem, "metadata member m1:1 is 60 min behind")]),
        ([0, -3000, -3000, -3000, -3000, -3000], &[(Problem, "m1:1 is 2 days ahead")]),
        ([0, 60, 0, 60, 0, 0], &[(Problem, "member m2:1 is"), (Problem, "node n1:1 is")]),
    ];
    for (minutes, expected) in rows {
        let mut status = healthy_with_processes();
        status.gateway = None;
        let members = status.members.iter_mut().map(|it| &mut it.process);
        let all = members.chain(status.nodes.iter_mut().map(|it| &mut it.process)).flatten();
        for (process, minutes) in all.zip(minutes) {
            // Zero would mean unreported.
            process.clock_offset_ms = minutes * 60_000 + 1;
        }
        let found = clocks(&processes(&status));
        assert_eq!(found.len(), expected.len(), "{minutes:?}: {found:?}");
        for (found, (level, what)) in found.iter().zip(expected) {
            assert!(found.level == *level && found.what.contains(what), "{what}: {found:?}");
        }
    }
}

#[test]
fn clock_skew_is_grouped_by_host() {
    let at = |role, address: &str, clock_offset_ms| {
        let status = ProcessStatus { clock_offset_ms, ..process(0, 0) };
        Process::new(role, address, "", status)
    };
    let hour = 3_600_000;
    let all = [
        at(Role::Leader, "a:1", 0),
        at(Role::Member, "b:1", hour),
        at(Role::Member, "c:1", 5),
        at(Role::Node, "a:2", 7),
        at(Role::Node, "b:2", hour + 20),
        at(Role::Node, "c:2", -9),
    ];
    let found = clocks(&all);
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(found[0].what.contains("metadata member b:1, storage node b:2"), "{found:?}");
}

/// One wrong clock does not affect the cluster time, even if it is the leader's.
#[test]
fn cluster_time_is_median_of_clocks() {
    let mut status = healthy_with_processes();
    assert_eq!(clock(&status), NOW + 3);
    let hour_ms = 3_600_000;
    status.clock_ms = NOW - hour_ms;
    for node in &mut status.nodes {
        node.process = node.process.map(|it| ProcessStatus { clock_offset_ms: 3_600_000, ..it });
    }
    for member in &mut status.members[1..] {
        member.process =
            member.process.map(|it| ProcessStatus { clock_offset_ms: 3_600_000, ..it });
    }
    assert_eq!(clock(&status), NOW);
    status.clock_ms = 0;
    assert_eq!(clock(&status), status.log_time_ms);
}
