//! Lost chunks: how the loss is reported, and how the owner finds the affected files.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use coffer_chaos::{Cluster, noise, wait_for};
use serde_json::Value;

const NODES: [&str; 3] = ["storage-1", "storage-2", "storage-3"];

/// The path and content of every segment on all nodes.
fn segments(cluster: &Cluster) -> Vec<(PathBuf, Vec<u8>)> {
    let mut found = Vec::new();
    for node in NODES {
        let folder = cluster.cluster_dir().join(node).join("data/segments");
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let bytes = fs::read(&path).unwrap();
            found.push((path, bytes));
        }
    }
    found
}

/// All replicas of one file's chunk are corrupted. `status` reports the loss, `check` names only that file, and the
/// audit log names its owner.
#[test]
fn lost_chunks_are_reported_with_their_file() {
    let settings = [("COFFER_STORAGE__REPORT_EVERY", "200ms")];
    let cluster = Cluster::start_with_env(0, &settings).unwrap();
    let work = cluster.work_dir().unwrap();
    let coffer = |args: &[&str]| cluster.coffer("alice", args).unwrap();
    let put = |name: &str, seed| {
        let file = work.join(name);
        fs::write(&file, noise(seed, 100_000)).unwrap();
        coffer(&["put", file.to_str().unwrap(), &format!("/alice/{name}")]);
        cluster.wait_until_healthy("alice").unwrap();
    };
    coffer(&["register", "alice"]);
    put("good", 1);
    let report: Value = serde_json::from_str(&coffer(&["check", "/alice", "--json"])).unwrap();
    assert_eq!((&report["files"], &report["failed"]), (&1.into(), &0.into()), "{report}");

    let before = segments(&cluster);
    put("bad", 2);
    let mut damaged = 0;
    for (path, current) in segments(&cluster) {
        let previous = before.iter().find(|(known, _)| *known == path);
        let previous = previous.map_or(&[][..], |(_, bytes)| bytes);
        let is_new = |offset: &usize| previous.get(*offset) != current.get(*offset);
        let written: Vec<usize> = (0..current.len()).filter(is_new).collect();
        // The middle of the new bytes is chunk data, not a record header.
        let Some(middle) = written.get(written.len() / 2) else { continue };
        let file = fs::File::options().write(true).open(&path).unwrap();
        file.write_all_at(&[0; 64], *middle as u64).unwrap();
        damaged += 1;
    }
    assert_eq!(damaged, NODES.len());

    let checked = cluster.run("alice", &["check", "/alice", "/alice/good", "--json"]).unwrap();
    let report: Value = serde_json::from_slice(&checked.stdout).unwrap();
    assert_eq!(checked.status.code(), Some(14), "{report}");
    assert_eq!((&report["files"], &report["failed"]), (&2.into(), &1.into()), "{report}");
    assert_eq!(report["damaged"][0]["path"], "/alice/bad", "{report}");
    assert!(report["damaged"][0]["reason"].as_str().unwrap().contains("chunk "), "{report}");

    let output = wait_for("the loss to be reported", || {
        let output = cluster.coffer("alice", &["status"])?;
        Ok(output.contains("1 chunks are lost").then_some(output))
    })
    .unwrap();
    assert!(output.contains("coffer check PATH") && !output.contains("automatic"), "{output}");
    let log = |args: &[&str]| {
        let args = [&["audit", "log", "--action", "lose_chunk", "--json"], args].concat();
        wait_for("the loss to be audited", || {
            let lines: Value = serde_json::from_str(&cluster.coffer("alice", &args)?)?;
            Ok(lines.as_array().and_then(|lines| lines.first().cloned()))
        })
        .unwrap()
    };
    assert_eq!(log(&[])["about"][0], "/alice/bad");
    let admin = cluster.cluster_dir().join("secret");
    let event = &log(&["--admin", admin.to_str().unwrap()])["event"];
    assert_eq!(event["object"], "user alice", "{event}");
    let reason = report["damaged"][0]["reason"].as_str().unwrap();
    assert!(reason.contains(event["detail"].as_str().unwrap()), "{event} is not of: {reason}");
}
