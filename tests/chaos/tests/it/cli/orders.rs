//! Administrative orders: registration policy, quotas and suspensions.

use coffer_chaos::{Cluster, noise};
use serde_json::Value;

fn order(cluster: &Cluster, args: &[&str]) -> String {
    let dir = cluster.cluster_dir();
    let args = [&["order"], args, &["--dir", dir.to_str().unwrap()]].concat();
    cluster.coffer("operator", &args).unwrap()
}

/// Returns the exit code and standard error.
fn code_and_stderr(cluster: &Cluster, user: &str, args: &[&str]) -> (Option<i32>, String) {
    let output = cluster.run(user, args).unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

/// Proves S31, S52 of docs/semantics.md.
#[test]
fn invites_and_quotas_are_enforced() {
    let cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    // Orders require an administrator key.
    let (code, stderr) = code_and_stderr(&cluster, "mallory", &["order", "retention", "0s"]);
    assert!(code == Some(1) && stderr.contains("an administrator key is required"), "{stderr}");

    // A change of registration policy applies to the very next registration.
    for new_user in ["dan", "eve", "fay"] {
        order(&cluster, &["registration", "invited"]);
        let (code, stderr) = code_and_stderr(&cluster, "bob", &["register", "bob"]);
        assert!(code == Some(6) && stderr.contains("invite"), "{code:?} {stderr}");
        order(&cluster, &["registration", "open"]);
        cluster.coffer(new_user, &["register", new_user]).unwrap();
    }
    order(&cluster, &["registration", "invited"]);
    let invite = order(&cluster, &["invite"]);
    let invite = invite.trim();
    let (code, stderr) = code_and_stderr(&cluster, "bob", &["register", "bob", "--invite", "zz"]);
    assert!(code == Some(11) && stderr.contains("hexadecimal"), "{code:?} {stderr}");
    let other = "00".repeat(24);
    let (code, stderr) = code_and_stderr(&cluster, "bob", &["register", "bob", "--invite", &other]);
    assert!(code == Some(6) && stderr.contains("invite"), "{code:?} {stderr}");
    cluster.coffer("bob", &["register", "bob", "--invite", invite]).unwrap();
    // An invite is single-use.
    let (code, stderr) =
        code_and_stderr(&cluster, "carol", &["register", "carol", "--invite", invite]);
    assert!(code == Some(6) && stderr.contains("invite"), "{code:?} {stderr}");

    let file = |name: &str, bytes: usize| {
        let path = cluster.work_dir().unwrap().join(name);
        std::fs::write(&path, vec![7u8; bytes]).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let (small, large) = (file("small", 300_000), file("large", 3 << 20));
    cluster.coffer("alice", &["put", &small, "/alice/small"]).unwrap();
    order(&cluster, &["quota", "--user", "alice", "1M"]);
    let (code, stderr) = code_and_stderr(&cluster, "alice", &["put", &large, "/alice/large"]);
    assert!(code == Some(6) && stderr.contains("quota"), "{code:?} {stderr}");
    // The quota error reports the same usage and limit as `coffer quota`.
    let table = cluster.coffer("alice", &["quota"]).unwrap();
    assert!(table.contains("1 MiB (1048576 bytes)") && table.contains("30 d"), "{table}");
    let usage = cluster.coffer("alice", &["quota", "--json"]).unwrap();
    let usage: Value = serde_json::from_str(&usage).unwrap();
    assert_eq!(usage["quota_bytes"], 1 << 20, "{usage}");
    let used = usage["used_bytes"].as_u64().unwrap();
    assert!((300_000..400_000).contains(&used), "{usage}");
    // Two inodes, the home and the file, and one chunk.
    assert_eq!((&usage["used_inodes"], &usage["used_rows"]), (&2.into(), &1.into()), "{usage}");
    assert!(stderr.contains(&format!("({used} bytes) of 1 MiB (1048576 bytes)")), "{stderr}");
    assert!(stderr.contains("ask an administrator"), "{stderr}");
    cluster.coffer("alice", &["put", &small, "/alice/again"]).unwrap();
    // Bob has no quota.
    cluster.coffer("bob", &["put", &large, "/bob/large"]).unwrap();
    // With a quota of zero, reads and removals work, and additions fail.
    order(&cluster, &["quota", "0"]);
    order(&cluster, &["quota", "--user", "alice", "none"]);
    for (user, args) in [
        ("bob", ["mkdir", "/bob/dir"].as_slice()),
        ("bob", &["put", &small, "/bob/small"]),
        ("alice", &["put", &large, "/alice/large"]),
    ] {
        let (code, stderr) = code_and_stderr(&cluster, user, args);
        assert!(code == Some(6) && stderr.contains("quota"), "{args:?} {code:?} {stderr}");
    }
    cluster.coffer("bob", &["cat", "/bob/large"]).unwrap();
    cluster.coffer("bob", &["rm", "/bob/large"]).unwrap();
    order(&cluster, &["quota", "none"]);
    cluster.coffer("alice", &["put", &large, "/alice/large"]).unwrap();
}

#[test]
fn quota_and_suspension_messages_name_group() {
    let cluster = Cluster::start_in_one_process().unwrap();
    let run =
        |user, line: &str| cluster.coffer(user, &line.split(' ').collect::<Vec<_>>()).unwrap();
    for user in ["alice", "bob", "carol"] {
        cluster.coffer(user, &["register", user]).unwrap();
    }
    for line in [
        "group create team",
        "group add team bob",
        "group create pair",
        "group add pair bob --admin",
        "mkdir /team/open",
        "share /team/open carol --role writer",
    ] {
        run("alice", line);
    }
    order(&cluster, &["quota", "5M"]);
    order(&cluster, &["quota", "--user", "team", "1M"]);
    let quota: Value = serde_json::from_str(&run("bob", "quota team --json")).unwrap();
    assert_eq!(quota["quota_bytes"], 1 << 20, "{quota}");
    for (user, other) in [("carol", "team"), ("bob", "alice")] {
        assert_eq!(code_and_stderr(&cluster, user, &["quota", other]).0, Some(6));
    }
    let tree = cluster.work_dir().unwrap();
    let file = tree.join("large");
    std::fs::write(&file, noise(1, 2 << 20)).unwrap();
    let put = ["put", file.to_str().unwrap(), "/team/open/large"];
    let (code, stderr) = code_and_stderr(&cluster, "bob", &put);
    assert!(
        code == Some(6) && stderr.contains("group team") && stderr.contains("of 1 MiB"),
        "{stderr}"
    );
    // A recursive put whose last file exceeds the quota exits with the code for partial failure.
    let (code, stderr) =
        code_and_stderr(&cluster, "bob", &["put", "-r", tree.to_str().unwrap(), "/team/tree"]);
    assert!(
        code == Some(14) && stderr.contains("quota") && !stderr.contains("of 5 MiB"),
        "{stderr}"
    );
    let (code, stderr) = code_and_stderr(&cluster, "carol", &put);
    assert!(
        code == Some(6) && stderr.contains("quota of team") && !stderr.contains("MiB"),
        "{stderr}"
    );

    let dir = cluster.cluster_dir();
    for (user, expected) in
        [("carol", [false, false]), ("alice", [true, false]), ("bob", [false, true])]
    {
        let (code, stderr) = code_and_stderr(
            &cluster,
            "operator",
            &["order", "suspend", user, "--dir", dir.to_str().unwrap()],
        );
        let warned =
            ["team", "pair"].map(|group| stderr.contains(&format!("{group} has no active admin")));
        assert_eq!((code, warned), (Some(0), expected), "{user}: {stderr}");
    }
}
