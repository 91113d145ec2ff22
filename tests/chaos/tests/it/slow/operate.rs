//! Operator diagnostics: `status`, `doctor` and the listing commands.

use coffer_chaos::{Cluster, wait_for};
use serde_json::Value;

/// The check of `doctor --json` with this name.
fn check<'a>(report: &'a Value, name: &str) -> &'a Value {
    let checks = report["checks"].as_array().unwrap();
    checks.iter().find(|check| check["check"] == name).unwrap()
}

#[test]
fn diagnostics_report_unreachable_node() {
    let cluster = Cluster::start().unwrap();
    let coffer = |args: &[&str]| cluster.coffer("alice", args).unwrap();
    // `doctor` needs no login.
    let output = coffer(&["doctor"]);
    assert!(output.contains("no problems found"), "{output}");
    coffer(&["register", "alice"]);
    let report: Value = serde_json::from_str(&coffer(&["doctor", "--json"])).unwrap();
    assert_eq!(report["well"], true, "{report}");
    assert!(check(&report, "session")["detail"].as_str().unwrap().starts_with("alice, until"));
    let status_text = coffer(&["status"]);
    assert!(status_text.starts_with("healthy: "), "{status_text}");
    let status = cluster.status("alice").unwrap();
    assert_eq!(status["well"], true, "{status}");
    assert!(status["nodes"][0]["quarantined_chunks"].is_u64(), "{status}");
    for (args, lines) in [(["node", "list"], 3), (["member", "list"], 3), (["layout", "show"], 4)] {
        let text = coffer(&args);
        assert_eq!(text.lines().count(), lines, "{text}");
        let value: Value = serde_json::from_str(&coffer(&[args[0], args[1], "--json"])).unwrap();
        assert!(value.is_array() || value["nodes"].is_array(), "{value}");
    }
    assert!(coffer(&["repair", "status"]).starts_with("nothing to repair"));
    assert!(coffer(&["scrub", "status"]).starts_with("no corrupt chunks"));
    let version = coffer(&["version"]);
    assert_eq!(version.lines().count(), 2, "{version}");
    assert!(version.starts_with("coffer ") && version.contains("\ncluster "), "{version}");

    cluster.kill("storage-2").unwrap();
    let report: Value = wait_for("the node to be missed", || {
        let report = cluster.run("alice", &["doctor", "--json"])?;
        let value: Value = serde_json::from_slice(&report.stdout)?;
        Ok((report.status.code() == Some(15)).then_some(value))
    })
    .unwrap();
    assert_eq!(report["well"], false, "{report}");
    let nodes = check(&report, "storage nodes");
    assert_eq!(nodes["state"], "problem", "{report}");
    let problem = &nodes["problems"][0];
    assert!(problem["what"].as_str().unwrap().contains("is unreachable"), "{report}");
    assert!(problem["fix"].as_str().unwrap().contains("coffer storage"), "{report}");
    assert_eq!(check(&report, "metadata members")["state"], "ok", "{report}");
    let status_text = coffer(&["status"]);
    // A machine whose disk is nearly full adds warnings.
    let (first, rest) = status_text.split_once('\n').unwrap();
    assert!(first.starts_with("1 problem") && rest.starts_with("! storage node "), "{status_text}");

    // If the cluster is unreachable, the root cause is reported and dependent checks are skipped.
    let lost = cluster.run("bob", &["doctor", "--json", "--server", "127.0.0.1:9"]).unwrap();
    let report: Value = serde_json::from_slice(&lost.stdout).unwrap();
    assert_eq!(lost.status.code(), Some(15), "{report}");
    assert_eq!(check(&report, "connection")["state"], "problem", "{report}");
    assert_eq!(check(&report, "storage nodes")["state"], "skipped", "{report}");
}
