//! A put from a pipe that stalls for longer than receipts last.

use std::io::Write;

use coffer_chaos::{Cluster, wait_for};
use serde_json::Value;

const MIB: usize = 1 << 20;

/// The pipe delivers two chunks of data, stalls for several receipt lifetimes, then delivers the third. No chunk is
/// lost or sent twice.
///
/// Proves S51 of docs/semantics.md.
#[test]
fn stalled_pipe_outlasts_receipts() {
    let settings = [("COFFER_STORAGE__HOLD", "6s"), ("COFFER_STORAGE__REPORT_EVERY", "50ms")];
    let cluster = Cluster::start_with_env(0, &settings).unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let got = cluster.work_dir().unwrap().join("got");
    let content: Vec<u8> = (0..3 * MIB).map(|at| (at / 7 % 251) as u8).collect();
    let mut put =
        cluster.spawn_with_stdin("alice", &["--json", "put", "-", "/alice/slow"]).unwrap();
    let mut pipe = put.stdin.take().unwrap();
    pipe.write_all(&content[..2 * MIB]).unwrap();
    let status = || cluster.status("alice").unwrap();
    // Two replicas each; the third replica of an uncommitted chunk may be missing.
    wait_for("two chunks to be stored", || {
        if let Some(ended) = put.try_wait()? {
            anyhow::bail!("the put has ended with {ended}");
        }
        let status = status();
        let nodes = status["nodes"].as_array().unwrap();
        let copies: u64 = nodes.iter().filter_map(|node| node["chunks"].as_u64()).sum();
        Ok((copies >= 4).then_some(()))
    })
    .unwrap_or_else(|error| panic!("{error}: {:#}", status()["nodes"]));
    let since = status()["log_time_ms"].as_u64();
    let mut round = 0;
    wait_for("the first receipts to expire", || {
        // Writes advance log time.
        round += 1;
        cluster.coffer("alice", &["mkdir", &format!("/alice/turn-{round}")])?;
        Ok((status()["log_time_ms"].as_u64() > since.map(|since| since + 15_000)).then_some(()))
    })
    .unwrap();
    pipe.write_all(&content[2 * MIB..]).unwrap();
    drop(pipe);
    let output = put.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["chunks_sent"], 3, "{report}");
    cluster.coffer("alice", &["get", "/alice/slow", got.to_str().unwrap()]).unwrap();
    assert!(std::fs::read(got).unwrap() == content);
}
