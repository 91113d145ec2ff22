//! Cluster changes that need a quorum of administrators.

use std::path::{Path, PathBuf};

use coffer_chaos::{Cluster, wait_for};
use serde_json::Value;

/// A cluster, and a work directory for further administrator keys and proposal files.
struct Fixture {
    cluster: Cluster,
    work: PathBuf,
}

impl Fixture {
    /// Returns the exit code, standard output and standard error.
    fn run(&self, args: &[&str]) -> (Option<i32>, String, String) {
        let output = self.cluster.run("operator", args).unwrap();
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        (output.status.code(), text(output.stdout), text(output.stderr))
    }

    /// Runs a command with the administrator key in `folder`.
    fn run_as(&self, folder: &Path, args: &[&str]) -> (Option<i32>, String, String) {
        let (admin, dir) = (folder.to_str().unwrap(), self.cluster.cluster_dir());
        let dir = dir.to_str().unwrap();
        self.run(&[args, &["--admin", admin, "--dir", dir]].concat())
    }

    fn run_ok_as(&self, folder: &Path, args: &[&str]) -> String {
        let (code, out, stderr) = self.run_as(folder, args);
        assert_eq!(code, Some(0), "{args:?}: {out}{stderr}");
        out
    }

    /// Submits a proposal, which needs no key.
    fn submit(&self, file: &str) -> (Option<i32>, String, String) {
        let dir = self.cluster.cluster_dir();
        self.run(&["admin", "submit", file, "--dir", dir.to_str().unwrap()])
    }

    /// Creates an administrator key, and returns its directory and public key.
    fn key(&self, name: &str) -> (PathBuf, String) {
        let folder = self.work.join(name);
        let (code, out, stderr) = self.run(&["admin", "key", folder.to_str().unwrap()]);
        assert_eq!(code, Some(0), "{stderr}");
        (folder, out.trim().to_owned())
    }

    fn file(&self, name: &str) -> String {
        self.work.join(name).to_str().unwrap().to_owned()
    }

    fn nodes(&self) -> Vec<Value> {
        let status = self.cluster.status("operator").unwrap();
        status["nodes"].as_array().unwrap().clone()
    }
}

/// With a quorum of two out of three, proposals need a second signature, and a removed administrator's signature does
/// not count.
///
/// Proves S50 of docs/semantics.md.
#[test]
fn changes_require_administrator_quorum() {
    let cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let work = cluster.work_dir().unwrap();
    let fixture = Fixture { work, cluster };
    let first_admin = fixture.cluster.cluster_dir().join("secret");
    let (second_admin, second_key) = fixture.key("second");
    let (third_admin, third_key) = fixture.key("third");
    assert_eq!(fixture.key("third").1, third_key);

    let (code, _, stderr) = fixture.run_as(&second_admin, &["order", "quota", "1M"]);
    assert!(code == Some(1) && stderr.contains("not an administrator key"), "{code:?} {stderr}");
    fixture.run_ok_as(&first_admin, &["admin", "add", &second_key]);
    fixture.run_ok_as(&first_admin, &["admin", "add", &third_key, "--quorum", "2"]);
    let (_, list, _) = fixture.run(&["admin", "list", "--json"]);
    let list: Value = serde_json::from_str(&list).unwrap();
    assert_eq!(
        (&list["quorum"], &list["administrators"][2]),
        (&2.into(), &third_key.as_str().into())
    );

    // The second administrator proposes a storage node, which is rejected until the third signs.
    let node = fixture.file("node");
    let (code, out, stderr) = fixture.run_as(&second_admin, &["node", "add", "--sign-to", &node]);
    assert!(code == Some(16) && stderr.contains("1 of 2"), "{code:?} {out}{stderr}");
    assert_eq!(fixture.nodes().len(), 3);
    let (code, _, stderr) = fixture.submit(&node);
    assert!(code == Some(6) && stderr.contains("1 of 2 administrators"), "{code:?} {stderr}");
    let (code, _, stderr) = fixture.run_as(&second_admin, &["admin", "sign", &node, "--yes"]);
    assert!(code == Some(6) && stderr.contains("has already signed"), "{code:?} {stderr}");
    let (code, out, stderr) = fixture.run_as(&third_admin, &["admin", "sign", &node]);
    assert!(
        code == Some(1) && out.contains("add storage node"),
        "not asked: {code:?} {out}{stderr}"
    );
    let output = fixture.run_ok_as(&third_admin, &["admin", "sign", &node, "--yes"]);
    assert!(output.contains("storage node") && output.contains(&second_key), "{output}");
    let (code, _, stderr) = fixture.submit(&node);
    assert_eq!(code, Some(0), "{stderr}");
    wait_for("the new storage node to run", || {
        let nodes = fixture.nodes();
        Ok((nodes.len() == 4 && nodes.iter().all(|node| node["reachable"] == true)).then_some(()))
    })
    .unwrap();
    let (code, _, stderr) = fixture.submit(&node);
    assert!(code == Some(5) && stderr.contains("already been applied"), "{code:?} {stderr}");
    // A layout needs only one administrator.
    fixture.run_ok_as(&third_admin, &["layout", "apply"]);

    // A quota proposal, which `admin show` describes.
    let quota = fixture.file("quota");
    let args = ["order", "quota", "--user", "alice", "1M", "--sign-to", &quota];
    assert_eq!(fixture.run_as(&first_admin, &args).0, Some(16));
    let (code, output, stderr) = fixture.run(&["admin", "show", &quota]);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(output.contains("alice") && output.contains("1 MiB (1048576 bytes)"), "{output}");
    fixture.run_ok_as(&second_admin, &["admin", "sign", &quota, "--yes"]);
    let (code, _, stderr) = fixture.submit(&quota);
    assert_eq!(code, Some(0), "{stderr}");
    let large = fixture.file("large");
    std::fs::write(&large, vec![7u8; 3 << 20]).unwrap();
    let rejected = fixture.cluster.run("alice", &["put", &large, "/alice/large"]).unwrap();
    assert_eq!(rejected.status.code(), Some(6), "{}", String::from_utf8_lossy(&rejected.stderr));

    // A proposal that was altered after signing.
    let tampered = fixture.file("changed");
    let retention = fixture.file("retention");
    let args = ["order", "retention", "1d", "--sign-to", &retention];
    assert_eq!(fixture.run_as(&first_admin, &args).0, Some(16));
    let mut bytes = std::fs::read(&retention).unwrap();
    let offset = bytes.windows(8).position(|it| it == 86_400_000u64.to_le_bytes()).unwrap();
    bytes[offset] ^= 1;
    std::fs::write(&tampered, bytes).unwrap();
    let (code, _, stderr) = fixture.run_as(&second_admin, &["admin", "sign", &tampered, "--yes"]);
    assert!(
        code == Some(11) && stderr.contains("does not match this proposal"),
        "{code:?} {stderr}"
    );

    // The third administrator signs an order, and is removed before it is submitted.
    fixture.run_ok_as(&third_admin, &["admin", "sign", &retention, "--yes"]);
    let removal = fixture.file("removal");
    // The third administrator signed the current layout, so another must re-sign it first.
    let args = ["admin", "remove", &third_key[..12], "--sign-to", &removal];
    let (code, _, stderr) = fixture.run_as(&first_admin, &args);
    assert!(code == Some(1) && stderr.contains("layout apply --re-sign"), "{code:?} {stderr}");
    fixture.run_ok_as(&second_admin, &["layout", "apply", "--anew", "--wait"]);
    assert_eq!(fixture.run_as(&first_admin, &args).0, Some(16));
    fixture.run_ok_as(&second_admin, &["admin", "sign", &removal, "--yes"]);
    let stale = fixture.file("stale");
    let args = ["admin", "quorum", "1", "--sign-to", &stale];
    assert_eq!(fixture.run_as(&second_admin, &args).0, Some(16));
    let (code, _, stderr) = fixture.submit(&removal);
    assert_eq!(code, Some(0), "{stderr}");
    let (code, _, stderr) = fixture.submit(&retention);
    assert!(code == Some(6) && stderr.contains("1 of 2 administrators"), "{code:?} {stderr}");
    let (code, _, stderr) = fixture.run_as(&third_admin, &["admin", "sign", &retention, "--yes"]);
    assert!(code == Some(1) && stderr.contains("not an administrator key"), "{code:?} {stderr}");
    let (code, _, stderr) = fixture.run_as(&first_admin, &["admin", "sign", &stale, "--yes"]);
    assert!(code == Some(5) && stderr.contains("create a new proposal"), "{code:?} {stderr}");
    let output = fixture.run_ok_as(&second_admin, &["admin", "sign", &retention, "--yes"]);
    assert!(output.contains("not an administrator; ignored"), "{output}");
    let (code, _, stderr) = fixture.submit(&retention);
    assert_eq!(code, Some(0), "{stderr}");
    assert_eq!(fixture.cluster.status("alice").unwrap()["retention_ms"], 86_400_000);
}
