//! Clock skew of one hour, on a client or a member.

use coffer_chaos::faults::{Machine, Settings};
use coffer_chaos::{Build, Cluster};
use coffer_service::clock::now_ms;

use crate::faults::crashes::{check_all, force_leadership, wait_for_progress, with_writers};

const HOUR_MS: i64 = 3_600_000;
/// Tolerance for log time on a busy machine.
const TOLERANCE_MS: u64 = 60_000;

/// With a client clock an hour ahead or behind, commands change nothing and report the skew. The session works again
/// with a correct clock.
/// Proves S48 of docs/semantics.md.
#[test]
fn client_clock_skew_is_reported() {
    let machine = Machine::new().unwrap();
    let cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let file = cluster.work_dir().unwrap().join("file");
    std::fs::write(&file, vec![7u8; 10_000]).unwrap();
    let file = file.to_str().unwrap();
    cluster.coffer("alice", &["put", file, "/alice/before"]).unwrap();
    for (skew_ms, direction) in [(HOUR_MS, "ahead of"), (-HOUR_MS, "behind")] {
        let commands: [&[&str]; 4] = [
            &["ls", "/alice"],
            &["cat", "/alice/before"],
            &["put", file, "/alice/during"],
            &["rm", "/alice/before"],
        ];
        for args in commands {
            let output = cluster.run_with_env("alice", args, &machine.clock(skew_ms)).unwrap();
            let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
            assert_eq!(output.status.code(), Some(13), "{args:?}: {stderr}");
            // Allow for the call's duration and for rounding.
            let is_reported = (58..=62).any(|minutes| {
                stderr.contains(&format!("this machine's clock is {minutes} minutes {direction}"))
            });
            assert!(is_reported && stderr.contains("correct the clock"), "{args:?}: {stderr}");
        }
        assert_eq!(cluster.coffer("alice", &["ls", "/alice"]).unwrap(), "before\n");
    }
}

/// With one skewed member, as follower and as leader, no call fails, log time stays correct, and nothing expires early.
fn check_skewed_member(skew_ms: i64) {
    let machine = Machine::new().unwrap();
    let cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let dir = cluster.cluster_dir();
    let retention = ["order", "retention", "30m", "--dir", dir.to_str().unwrap()];
    cluster.coffer("operator", &retention).unwrap();
    let file = cluster.work_dir().unwrap().join("file");
    std::fs::write(&file, vec![7u8; 10_000]).unwrap();
    let remote = "/alice/removed";
    cluster.coffer("alice", &["put", file.to_str().unwrap(), remote]).unwrap();
    cluster.coffer("alice", &["rm", remote]).unwrap();
    let log_time = || cluster.status("alice").unwrap()["log_time_ms"].as_u64().unwrap();
    let before = log_time();

    let skewed = &cluster.members().unwrap()[0];
    cluster.stop_process(skewed).unwrap();
    let settings = |name: &str| match name == skewed {
        true => machine.clock(skew_ms),
        false => Settings::new(),
    };
    cluster.start_process_with_env(skewed, Build::This, &settings(skewed)).unwrap();
    cluster.wait_until_healthy("alice").unwrap();
    let mut files = Vec::new();
    for is_leader in [false, true] {
        force_leadership(&cluster, skewed, is_leader, &settings);
        files.extend(with_writers(&cluster, &format!("led-{is_leader}"), |acknowledged| {
            wait_for_progress(acknowledged, 12);
        }));
        let now = log_time();
        assert!(now >= before && now <= now_ms() + TOLERANCE_MS, "log time is {now}");
        // Log time also keeps advancing with the correct clocks.
        assert!(now + TOLERANCE_MS >= now_ms(), "log time stays behind: {now}");
    }
    let log = cluster.log(skewed).unwrap();
    assert!(log.contains("this member's clock differs from the other members'"), "{log}");
    // The 30-minute retention has not expired, and the receipts of the puts were valid.
    cluster.coffer("alice", &["restore", remote]).unwrap();
    cluster.coffer("alice", &["rm", remote]).unwrap();
    check_all(&cluster, &files);
}

/// Proves S48 of docs/semantics.md.
#[test]
fn member_clock_ahead_is_harmless() {
    check_skewed_member(HOUR_MS);
}

/// Proves S48 of docs/semantics.md.
#[test]
fn member_clock_behind_is_harmless() {
    check_skewed_member(-HOUR_MS);
}
