//! Space reclamation: purged files and abandoned uploads free their space, and live files stay.

use std::path::Path;

use coffer_chaos::{Cluster, noise, wait_for};
use coffer_proto::v1::{self as pb, GetStatusResponse};
use serde_json::{Value, json};
use tonic::Code;

use crate::api::encrypted::channel;
use crate::api::files::{files, get, put, reason, register, with_token};

const MIB: u64 = 1 << 20;

/// Bytes of the segments on a node's disk.
fn segment_bytes(cluster: &Cluster, node: &str) -> u64 {
    fn sum(dir: &Path) -> u64 {
        let Ok(entries) = std::fs::read_dir(dir) else { return 0 };
        let of = |entry: std::io::Result<std::fs::DirEntry>| {
            // A segment may be removed concurrently.
            let Ok((entry, Ok(found))) = entry.map(|it| {
                let found = it.metadata();
                (it, found)
            }) else {
                return 0;
            };
            if found.is_dir() { sum(&entry.path()) } else { found.len() }
        };
        entries.map(of).sum()
    }
    sum(&cluster.cluster_dir().join(node).join("data").join("segments"))
}

/// Proves S28 of docs/semantics.md.
#[test]
fn deleted_and_abandoned_data_is_reclaimed() {
    let cluster = Cluster::start_with_env(
        0,
        &[
            ("COFFER_STORAGE__HOLD", "15s"),
            ("COFFER_STORAGE__KEEP_PURGED", "0s"),
            ("COFFER_STORAGE__REPORT_EVERY", "50ms"),
            ("COFFER_STORAGE__COMPARE_EVERY", "1s"),
            ("COFFER_STORAGE__COMPACT_EVERY", "1s"),
            ("COFFER_STORAGE__SEGMENT_BYTES", "4MiB"),
        ],
    )
    .unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let work = cluster.work_dir().unwrap();
    let file = |name: &str, content: &[u8]| {
        let path = work.join(name);
        std::fs::write(&path, content).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let kept = noise(1, 3 * MIB as usize);
    cluster.coffer("alice", &["put", &file("kept", &kept), "/alice/kept"]).unwrap();
    cluster
        .coffer("alice", &["put", &file("deleted", &noise(2, 16 * MIB as usize)), "/alice/deleted"])
        .unwrap();
    cluster.coffer("alice", &["mkdir", "/alice/dir"]).unwrap();
    cluster
        .coffer("alice", &["put", &file("below", &noise(3, 8 * MIB as usize)), "/alice/dir/below"])
        .unwrap();
    // A killed put leaves chunks that no commit references.
    let large = file("abandoned", &noise(4, 256 * MIB as usize));
    let mut put = cluster.spawn("alice", &["put", &large, "/alice/abandoned"]).unwrap();

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let engine = runtime.block_on(cluster.engine("watcher")).unwrap();
    let status = || -> GetStatusResponse { runtime.block_on(engine.status()).unwrap() };
    let used = |status: &GetStatusResponse| status.nodes.iter().map(|node| node.used_bytes).max();
    wait_for("the abandoned put to be on its way", || {
        Ok((used(&status()) > Some(40 * MIB)).then_some(()))
    })
    .unwrap();
    assert!(put.try_wait().unwrap().is_none(), "it was too fast to be killed on its way");
    put.kill().unwrap();
    put.wait().unwrap();

    cluster.coffer("alice", &["rm", "/alice/deleted"]).unwrap();
    cluster.coffer("alice", &["rm", "-r", "/alice/dir"]).unwrap();
    let before = status();
    assert!(before.charged_bytes > 27 * MIB, "{}", before.charged_bytes);
    assert_eq!(before.deleted_inodes, 2);
    let dir = cluster.cluster_dir();
    let dir = dir.to_str().unwrap();
    cluster.coffer("operator", &["order", "retention", "0s", "--dir", dir]).unwrap();

    wait_for("what was deleted to be purged", || {
        let status = status();
        Ok((status.deleted_inodes == 0 && status.charged_bytes < 4 * MIB).then_some(()))
    })
    .unwrap();
    wait_for("garbage collection", || Ok((used(&status()) < Some(4 * MIB)).then_some(()))).unwrap();
    let nodes = ["storage-1", "storage-2", "storage-3"];
    wait_for("disk space to be reclaimed", || {
        Ok(nodes.iter().all(|node| segment_bytes(&cluster, node) <= 16 * MIB).then_some(()))
    })
    .unwrap();
    assert_eq!(
        cluster.run("alice", &["restore", "/alice/deleted"]).unwrap().status.code(),
        Some(3)
    );
    let got = work.join("got");
    cluster.coffer("alice", &["get", "/alice/kept", got.to_str().unwrap()]).unwrap();
    assert!(std::fs::read(got).unwrap() == kept);
    assert!(status().nodes.iter().all(|node| node.missing_chunks == 0));
}

/// The reconciliation interval and `keep_purged` keep their defaults of six hours and seven days.
#[test]
fn full_cluster_reports_and_reclaims_space() {
    let settings = [
        ("COFFER_STORAGE__CAPACITY", "4200KiB"),
        ("COFFER_STORAGE__HOLD", "45s"),
        ("COFFER_STORAGE__POLL_EVERY", "100ms"),
        ("COFFER_STORAGE__REPORT_EVERY", "500ms"),
    ];
    let cluster = Cluster::start_with_env(0, &settings).unwrap();
    let alice = |args: &[&str]| cluster.coffer("alice", args);
    alice(&["register", "alice"]).unwrap();
    let (dir, file) = (cluster.cluster_dir(), cluster.work_dir().unwrap().join("file"));
    alice(&["order", "retention", "0s", "--dir", dir.to_str().unwrap()]).unwrap();
    std::fs::write(&file, noise(1, 4 * MIB as usize)).unwrap();
    let put = |to: &str| alice(&["put", file.to_str().unwrap(), to]);
    put("/alice/first").unwrap();
    assert!(put("/alice/second").unwrap_err().to_string().contains("out of space"));

    alice(&["rm", "/alice/first"]).unwrap();
    let is_reported =
        || Ok(alice(&["status"])?.contains("reclaim   12 MiB on all nodes").then_some(()));
    wait_for("the status to announce the space", is_reported).unwrap();
    wait_for("the space", || Ok(put("/alice/second").ok())).unwrap();
}

/// Proves S73 of docs/semantics.md.
#[test]
fn purge_frees_quota_and_disk_space() {
    let settings = [
        ("COFFER_STORAGE__HOLD", "15s"),
        ("COFFER_STORAGE__KEEP_PURGED", "0s"),
        ("COFFER_STORAGE__COMPARE_EVERY", "1s"),
        ("COFFER_STORAGE__COMPACT_EVERY", "1s"),
        ("COFFER_STORAGE__SEGMENT_BYTES", "4MiB"),
    ];
    let cluster = Cluster::start_with_env(0, &settings).unwrap();
    let (dir, file) = (cluster.cluster_dir(), cluster.work_dir().unwrap().join("file"));
    let run = |line: &str| cluster.coffer("alice", &line.split(' ').collect::<Vec<_>>());
    let json = |line: &str| -> Value {
        serde_json::from_str(&run(&format!("--json {line}")).unwrap()).unwrap()
    };
    let admin = |line: &str| run(&format!("{line} --dir {}", dir.display())).unwrap();
    let put = |seed, to: &str| {
        std::fs::write(&file, noise(seed, 6 * MIB as usize)).unwrap();
        run(&format!("put {} /alice/{to}", file.display()))
    };
    run("register alice").unwrap();
    admin("quota set 20M");
    for (seed, to) in [(1, "file"), (2, "file"), (3, "deleted")] {
        put(seed, to).unwrap();
    }
    run("rm /alice/deleted").unwrap();
    assert!(format!("{:#}", put(4, "new").unwrap_err()).contains("coffer purge"));
    for sizes in [json("quota"), json("du --versions -s"), json("purge -n /alice")] {
        let mib = |key: &str| sizes[key].as_u64().unwrap() / MIB;
        assert_eq!((mib("version_bytes"), mib("trash_bytes")), (6, 6), "{sizes}");
    }

    assert!(run("purge /alice").is_err(), "it needs a confirmation");
    let mut stolen = cluster.command("alice", &["purge", "--yes", "/alice"]).unwrap();
    assert!(!stolen.env("COFFER_PASSWORD", "a guess").output().unwrap().status.success());
    assert_eq!(json("purge --list"), json!([]));
    run("purge --yes /alice").unwrap();
    let login = cluster.run("alice", &["login", "alice"]).unwrap();
    assert!(String::from_utf8_lossy(&login.stderr).contains("a purge of /alice"), "{login:?}");
    assert_eq!(json("purge --cancel /alice")[0]["author_name"], "alice");
    run("purge --yes /alice").unwrap();
    admin("cluster set purge-hold 0s");
    wait_for("the purge", || Ok((json("purge --list") == json!([])).then_some(()))).unwrap();
    assert_eq!(json("quota")["used_bytes"].as_u64().unwrap() / MIB, 6);
    wait_for("the disks to shrink", || {
        let nodes = ["storage-1", "storage-2", "storage-3"];
        Ok(nodes.iter().all(|node| segment_bytes(&cluster, node) <= 12 * MIB).then_some(()))
    })
    .unwrap();
    assert!(
        cluster.run("alice", &["cat", "/alice/file"]).unwrap().stdout == noise(2, 6 * MIB as usize)
    );

    put(4, "file").unwrap();
    admin("cluster set retention 0s");
    run("retention set /alice none").unwrap();
    assert_eq!(json("retention list")["rules"][0]["rule"], "none");
    wait_for("the rule", || Ok((json("quota")["version_bytes"] == 0).then_some(()))).unwrap();
}

#[test]
fn api_purge_requires_owner_and_password() {
    let cluster = Cluster::start().unwrap();
    let dir = cluster.cluster_dir();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let channel = runtime.block_on(async { channel(&cluster, &cluster.address) });
    let password = |name: &str| format!("canary-password-of-{name}-31d6");
    let (path, mut files) = (|| "/alice/docs".to_owned(), files(&channel));
    let alice = runtime.block_on(async {
        let (alice, bob) = (register(&channel, "alice").await, register(&channel, "bob").await);
        files
            .make_directory(with_token(
                &alice,
                pb::MakeDirectoryRequest { path: path(), parents: false, base: None },
            ))
            .await
            .unwrap();
        let share = pb::ShareRequest {
            path: path(),
            user: "bob".to_owned(),
            role: pb::AccessRole::Admin.into(),
            ..Default::default()
        };
        let mut permissions =
            pb::permissions_service_client::PermissionsServiceClient::new(channel.clone());
        permissions.share(with_token(&alice, share)).await.unwrap();
        for text in ["first", "second"] {
            put(&channel, &bob, "/alice/docs/file", text).await.unwrap();
        }
        let purge = |name| pb::PurgeRequest {
            path: path(),
            password: password(name),
            ..Default::default()
        };
        let rule = |name, rule: &str| pb::SetRetentionRuleRequest {
            path: path(),
            password: password(name),
            rule: rule.to_owned(),
        };
        let (size, cancel) =
            (pb::GetHistorySizeRequest { path: path() }, pb::CancelPurgeRequest { path: path() });
        for denied in [
            files.purge(with_token(&bob, purge("bob"))).await.map(drop),
            files.set_retention_rule(with_token(&bob, rule("bob", "none"))).await.map(drop),
            files.get_history_size(with_token(&bob, size.clone())).await.map(drop),
            files.cancel_purge(with_token(&bob, cancel.clone())).await.map(drop),
        ] {
            assert_eq!(denied.unwrap_err().code(), Code::PermissionDenied);
        }
        let wrong = files.purge(with_token(&alice, purge("bob"))).await;
        assert_eq!(reason(&wrong.unwrap_err()), "WRONG_PASSWORD");
        let invalid = files.set_retention_rule(with_token(&alice, rule("alice", "daily"))).await;
        assert_eq!(reason(&invalid.unwrap_err()), "ARGUMENT_INVALID");
        assert!(
            files.get_history_size(with_token(&alice, size)).await.unwrap().get_ref().version_bytes
                > 0
        );
        files.set_retention_rule(with_token(&alice, rule("alice", "Daily:365d"))).await.unwrap();
        files.purge(with_token(&alice, purge("alice"))).await.unwrap();
        files.cancel_purge(with_token(&alice, cancel)).await.unwrap();
        files.purge(with_token(&alice, purge("alice"))).await.unwrap();
        alice
    });
    let mut list = || {
        let request = with_token(&alice, pb::ListRetentionRequest::default());
        runtime.block_on(files.list_retention(request)).unwrap().into_inner()
    };
    let pb::ListRetentionResponse { rules, purges } = list();
    assert_eq!((rules[0].rule.as_str(), purges.len(), &purges[0].path), ("daily:1y", 1, &path()));
    let hold = ["cluster", "set", "purge-hold", "0s", "--dir", dir.to_str().unwrap()];
    cluster.coffer("operator", &hold).unwrap();
    wait_for("the purge", || Ok(list().purges.is_empty().then_some(()))).unwrap();
    let first =
        pb::GetRequest { path: "/alice/docs/file".to_owned(), version: 1, ..Default::default() };
    assert_eq!(
        runtime.block_on(files.get(with_token(&alice, first))).unwrap_err().code(),
        Code::NotFound
    );
    assert_eq!(runtime.block_on(get(&channel, &alice, "/alice/docs/file")).unwrap(), "second");
}
