//! The audit log: visibility, completeness and tamper detection.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use coffer_chaos::{Cluster, wait_for};
use coffer_model::op::Op;
use coffer_proto::v1 as pb;
use coffer_proto::v1::files_service_client::FilesServiceClient;
use rustix::process::Signal;
use serde_json::Value;

use crate::api::encrypted::channel;
use crate::api::files::{register, with_token};

fn json(cluster: &Cluster, user: &str, args: &[&str]) -> Vec<Value> {
    let text = cluster.coffer(user, &[&["--json", "audit", "log"], args].concat()).unwrap();
    serde_json::from_str(&text).unwrap()
}

/// The directory that holds the administrator's key.
fn admin(cluster: &Cluster) -> String {
    cluster.cluster_dir().join("secret").to_str().unwrap().to_owned()
}

/// Polls the audit log until a row matches `is_expected`. Events take about a second to arrive.
fn wait_for_rows(
    cluster: &Cluster,
    user: &str,
    args: &[&str],
    is_expected: impl Fn(&Value) -> bool,
) -> Vec<Value> {
    wait_for("lines of the audit log", || {
        let rows = json(cluster, user, args);
        Ok(rows.iter().any(&is_expected).then_some(rows))
    })
    .unwrap()
}

/// The owner of a home sees who deleted a file, with a signature. An administrator also sees the address, and other
/// users see nothing.
#[test]
fn owner_sees_who_deleted_file() {
    let cluster = Cluster::start().unwrap();
    let note = cluster.work_dir().unwrap().join("note");
    fs::write(&note, "kept").unwrap();
    for user in ["alice", "bob", "carol"] {
        cluster.coffer(user, &["register", user]).unwrap();
    }
    cluster.coffer("alice", &["mkdir", "/alice/team"]).unwrap();
    cluster.coffer("alice", &["put", note.to_str().unwrap(), "/alice/team/plan"]).unwrap();
    cluster.coffer("alice", &["share", "/alice/team", "bob", "--role", "writer"]).unwrap();
    cluster.coffer("bob", &["rm", "/alice/team/plan"]).unwrap();
    assert!(!cluster.run("carol", &["ls", "/alice/team"]).unwrap().status.success());

    let is_bobs = |row: &Value| row["action"] == "deleted" && !row["event"].is_null();
    let events = wait_for_rows(&cluster, "alice", &["/alice/team/plan"], is_bobs);
    let deleted = events.iter().find(|row| row["action"] == "deleted").unwrap();
    assert_eq!((&deleted["user"], &deleted["signed"]), (&"bob".into(), &true.into()));
    assert!(deleted["from"].is_null() && deleted["program"].is_null(), "{deleted}");
    let written = events.iter().find(|row| row["action"] == "written").unwrap();
    assert_eq!(written["from"], "127.0.0.1");
    assert!(written["program"].as_str().unwrap().starts_with("coffer/"));

    let admin = admin(&cluster);
    let all = wait_for_rows(&cluster, "alice", &["/alice/team/plan", "--admin", &admin], is_bobs);
    let deleted = all.iter().find(|row| row["action"] == "deleted").unwrap();
    assert_eq!(deleted["from"], "127.0.0.1");

    // A user can see that an administrator has read their events.
    json(&cluster, "alice", &["--admin", &admin, "--user", "bob"]);
    wait_for_rows(&cluster, "bob", &["--action", "list_events"], |row| {
        row["event"]["object"] == "user bob"
    });
    assert!(json(&cluster, "carol", &["--all"]).iter().all(|row| row["user"] != "bob"));
    let rejected = cluster.run("carol", &["audit", "log", "/alice/team/plan"]).unwrap();
    assert!(!rejected.status.success(), "{rejected:?}");
}

/// All processes log the events of one command under the same trace ID.
#[test]
fn events_of_one_command_share_trace_id() {
    let cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let file = cluster.work_dir().unwrap().join("file");
    fs::write(&file, vec![3; 200_000]).unwrap();
    let put = ["--verbose", "--path", "gateway", "put", file.to_str().unwrap(), "/alice/file"];
    let stderr = String::from_utf8(cluster.run("alice", &put).unwrap().stderr).unwrap();
    let trace = stderr.lines().find_map(|line| line.strip_prefix("trace ")).unwrap().to_owned();
    let created =
        wait_for_rows(&cluster, "alice", &["--trace", &trace], |row| row["action"] == "create");
    assert!(created.iter().all(|row| row["event"]["trace_id"] == *trace), "{created:?}");
    let has_line = |process: &&str| {
        let path = cluster.cluster_dir().join(process).join("audit.jsonl");
        fs::read_to_string(path).unwrap().contains(&trace)
    };
    // Any one node suffices, because the others may get their replicas through repair.
    for processes in [&["gateway"][..], &["storage-1", "storage-2", "storage-3"]] {
        let line = || Ok(processes.iter().any(&has_line).then_some(()));
        wait_for(&format!("a line at {processes:?}"), line).unwrap();
    }
}

/// Runs every kind of op except `stage`, which needs a very large file.
#[test]
fn every_op_kind_is_audited() {
    let cluster = Cluster::start().unwrap();
    let work = cluster.work_dir().unwrap();
    let (note, password) = (work.join("note"), work.join("password"));
    fs::write(&note, "one").unwrap();
    fs::write(&password, "a password of five words\n").unwrap();
    let (note, password) = (note.to_str().unwrap(), password.to_str().unwrap());
    let alice = |args: &[&str]| cluster.coffer("alice", args).unwrap();
    cluster.coffer("bob", &["register", "bob"]).unwrap();
    alice(&["register", "alice"]);
    alice(&["mkdir", "-p", "/alice/team/part"]);
    alice(&["put", note, "/alice/team/a"]);
    fs::write(note, "two").unwrap();
    alice(&["put", note, "/alice/team/a"]);
    alice(&["mv", "/alice/team/a", "/alice/team/b"]);
    alice(&["share", "/alice/team", "bob", "--role", "writer"]);
    alice(&["mv", "/alice/team/b", "/alice/b"]);
    alice(&["rm", "/alice/b"]);
    alice(&["restore", "/alice/b"]);
    alice(&["unshare", "/alice/team", "bob"]);
    alice(&["put", note, "/alice/team/part/c"]);
    alice(&["group", "create", "authors"]);
    alice(&["group", "add", "authors", "bob"]);
    cluster.coffer("bob", &["group", "leave", "authors"]).unwrap();
    alice(&["retention", "set", "/alice", "daily:1y"]);
    alice(&["purge", "--yes", "/alice"]);
    alice(&["purge", "--cancel", "/alice"]);
    alice(&["passwd", "--new-password-file", password]);
    let log_in = ["login", "alice", "--password-file", password];
    alice(&log_in);
    let new = ["--password-file", password, "--new-password-file", password];
    alice(&[&["passwd", "--new-keys"][..], &new].concat());
    alice(&log_in);
    alice(&["put", "-r", work.to_str().unwrap(), "/alice/work"]);
    alice(&["sync", "--yes", work.to_str().unwrap(), "/alice/work"]);
    alice(&["publish", "/alice/b", "--yes"]);
    cluster.coffer("bob", &["get", "/alice/public/b", &format!("{note}-of-bob")]).unwrap();
    alice(&["logout"]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let gateway = channel(&cluster, &cluster.address);
        let token = register(&gateway, "carol").await;
        let mut files = FilesServiceClient::new(gateway);
        let content = Some(pb::put_request::Content::Text("one".to_owned()));
        let path = "/carol/a".to_owned();
        let put = pb::PutRequest { path: path.clone(), content, ..Default::default() };
        let created = files.put(with_token(&token, put)).await.unwrap().into_inner().file.unwrap();
        let remove = pb::RemoveRequest { path, if_etag: Some(created.etag), ..Default::default() };
        files.remove(with_token(&token, remove)).await.unwrap();
    });

    let admin = admin(&cluster);
    let missing = |rows: &[Value]| -> BTreeSet<&str> {
        let is_logged = |verb: &&str| rows.iter().any(|row| row["action"] == **verb);
        Op::VERBS.into_iter().filter(|verb| *verb != "stage" && !is_logged(verb)).collect()
    };
    let mut missing_verbs = BTreeSet::new();
    let found = wait_for("a line of each kind of change", || {
        missing_verbs = missing(&json(&cluster, "bob", &["--all", "--admin", &admin]));
        Ok(missing_verbs.is_empty().then_some(()))
    });
    found.unwrap_or_else(|error| panic!("{error}: {missing_verbs:?}"));

    let shared = json(&cluster, "bob", &["--all", "--admin", &admin, "--action", "share"]);
    let access_list_sizes: Vec<usize> =
        shared.iter().map(|row| row["people"].as_array().unwrap().len()).collect();
    assert_eq!(
        access_list_sizes,
        [2, 1, 2, 2],
        "bob came, went and joined a group, and everybody came"
    );
}

/// Invalid queries and unreachable members are errors, not empty results. A file name cannot spoof the address column.
#[test]
fn incomplete_audit_results_are_reported() {
    let cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    for (option, value, expected) in [
        ("--action", "delete", "unknown audit action `delete`"),
        ("--trace", "7", "invalid trace ID `7`"),
        ("--until", "1990-01-01", "--until must be later than --since"),
    ] {
        let rejected = cluster.run("alice", &["audit", "log", option, value]).unwrap();
        let text = String::from_utf8(rejected.stderr).unwrap();
        assert!(!rejected.status.success() && text.contains(expected), "{text}");
    }

    let path = "/alice/a  from 192.0.2.1";
    cluster.coffer("alice", &["mkdir", path]).unwrap();
    wait_for_rows(&cluster, "alice", &[], |row| row["about"][0] == path);
    let lines = cluster.coffer("alice", &["audit", "log"]).unwrap();
    assert!(lines.contains(&format!("\"{path}\"  from 127.0.0.1")), "{lines}");

    let admin = admin(&cluster);
    let verify = || cluster.run("alice", &["audit", "log", "--verify", "--admin", &admin]).unwrap();
    assert!(verify().status.success());
    cluster.signal("metadata-2", Signal::STOP).unwrap();
    let unreachable_reported = wait_for("the member that is missing", || {
        let verification = verify();
        let text = String::from_utf8(verification.stderr)?;
        Ok((verification.status.code() == Some(9) && text.contains(": unreachable")).then_some(()))
    });
    cluster.signal("metadata-2", Signal::CONT).unwrap();
    unreachable_reported.unwrap();
}

/// Verification detects a changed or removed line in a member's audit file.
#[test]
fn verify_detects_tampered_events() {
    let mut cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    cluster.coffer("alice", &["mkdir", "/alice/secret-plans"]).unwrap();
    let admin = admin(&cluster);
    let is_create = |row: &Value| row["action"] == "create";
    wait_for_rows(&cluster, "alice", &["--admin", &admin], is_create);
    // Each member appends a hash of its events when it stops.
    cluster.stop().unwrap();
    let files: Vec<PathBuf> = cluster
        .members()
        .unwrap()
        .iter()
        .flat_map(|member| {
            fs::read_dir(cluster.cluster_dir().join(member).join("data/audit")).unwrap()
        })
        .map(|file| file.unwrap().path())
        .collect();
    let has_line = |file: &&PathBuf| fs::read_to_string(file).unwrap().contains("\"create\"");
    let file = files.iter().find(has_line).unwrap().clone();
    let written = fs::read_to_string(&file).unwrap();

    cluster.start_again().unwrap();
    let verify = ["audit", "log", "--verify", "--admin", &admin];
    let verification = cluster.run("alice", &verify).unwrap();
    assert!(verification.status.success(), "{verification:?}");
    cluster.stop().unwrap();

    let intact_log = fs::read_to_string(&file).unwrap();
    assert!(intact_log.starts_with(&written), "the audit file is append-only");
    for (case, changed) in [
        ("a changed line", intact_log.replace("\"create\"", "\"list\"")),
        (
            "a line less",
            intact_log
                .lines()
                .filter(|line| !line.contains("\"create\""))
                .fold(String::new(), |text, line| text + line + "\n"),
        ),
    ] {
        fs::write(&file, changed).unwrap();
        cluster.start_again().unwrap();
        let verification = cluster.run("alice", &verify).unwrap();
        assert_eq!(verification.status.code(), Some(10), "{case}: {verification:?}");
        cluster.stop().unwrap();
        fs::write(&file, &intact_log).unwrap();
    }
}

/// Access changes are described, and denials are distinct from failures, as soon as a command returns.
#[test]
fn access_changes_and_denials_are_distinguished() {
    let cluster = Cluster::start().unwrap();
    let note = cluster.work_dir().unwrap().join("note");
    fs::write(&note, "text").unwrap();
    let alice = |args: &[&str]| cluster.coffer("alice", args).unwrap();
    for user in ["alice", "bob"] {
        cluster.coffer(user, &["register", user]).unwrap();
    }
    alice(&["mkdir", "/alice/d"]);
    alice(&["put", note.to_str().unwrap(), "/alice/d/f"]);
    alice(&["share", "/alice/d", "bob"]);
    alice(&["share", "/alice/d", "bob", "--role", "writer", "--until", "2 days"]);
    cluster.coffer("bob", &["cat", "/alice/d/f"]).unwrap();
    alice(&["unshare", "/alice/d", "bob"]);
    let shares = alice(&["audit", "log", "--action", "share"]);
    for (line, expected) in
        shares.lines().zip([", bob as reader ", ", bob as writer until 2", ", revoked bob "])
    {
        assert!(line.contains(expected), "{shares}");
    }
    assert_eq!(shares.lines().count(), 3, "{shares}");
    assert_eq!(json(&cluster, "alice", &["--action", "unshare"])[0]["revoked"][0], "bob");
    alice(&["publish", "/alice/d", "--yes"]);
    assert_eq!(json(&cluster, "alice", &["--action", "publish"])[0]["about"][0], "/alice/public/d");

    // Neither a cancelled stream nor reading one's own log after a revocation counts as a denial.
    let mut peer =
        cluster.spawn("bob", &["peer", "--listen", "127.0.0.1:0", "--no-announce"]).unwrap();
    wait_for("the peer", || Ok(cluster.coffer("bob", &["peers"])?.contains("bob").then_some(())))
        .unwrap();
    peer.kill().unwrap();
    peer.wait().unwrap();
    let watched = wait_for_rows(&cluster, "bob", &["--all"], |row| row["action"] == "watch_peers");
    assert!(
        watched.iter().all(|row| row["action"] != "watch_peers" || row["decision"] == "allowed"),
        "{watched:?}"
    );
    assert_eq!(json(&cluster, "bob", &["--denied"]), [Value::Null; 0]);
    assert!(!cluster.run("bob", &["mkdir", "/alice/public/d/new"]).unwrap().status.success());
    alice(&["quota", "set", "--user", "alice", "1", "--admin-key", &admin(&cluster)]);
    assert!(
        !cluster
            .run("alice", &["put", note.to_str().unwrap(), "/alice/g"])
            .unwrap()
            .status
            .success()
    );
    for (option, expected) in
        [("--denied", " denied (DENIED)"), ("--failed", " failed (QUOTA_EXCEEDED)")]
    {
        let lines = alice(&["audit", "log", option]);
        assert!(!lines.is_empty() && lines.lines().all(|line| line.contains(expected)), "{lines}");
    }
}
