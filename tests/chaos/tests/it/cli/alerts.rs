//! Findings on the command line: visibility, content, and survival of a leader change.

use std::fs;
use std::process::Command;

use coffer_chaos::{Cluster, noise, wait_for};
use serde_json::Value;

use crate::api::audit::change_leader;

fn json(cluster: &Cluster, user: &str, args: &[&str]) -> Value {
    serde_json::from_str(&cluster.coffer(user, &[&["--json"], args].concat()).unwrap()).unwrap()
}

/// Each finding as `RULE SUBJECT STATE`, sorted.
fn summarise_findings(findings: &Value) -> Vec<String> {
    let text =
        |it: &Value| ["rule", "subject", "state"].map(|key| it[key].as_str().unwrap()).join(" ");
    let mut all: Vec<String> = findings.as_array().unwrap().iter().map(text).collect();
    all.sort();
    all
}

fn admin(cluster: &Cluster) -> String {
    cluster.cluster_dir().join("secret").to_str().unwrap().to_owned()
}

#[test]
fn decoy_survives_rename_and_leader_change() {
    let mut cluster = Cluster::start().unwrap();
    let (admin, work) = (admin(&cluster), cluster.work_dir().unwrap());
    let (file, evidence) = (work.join("file"), work.join("evidence.jsonl"));
    fs::write(&file, "passwords").unwrap();
    let alice = |args: &[&str]| cluster.coffer("alice", args).unwrap();
    let code = |user: &str, args: &[&str]| cluster.run(user, args).unwrap().status.code().unwrap();
    for user in ["alice", "bob"] {
        cluster.coffer(user, &["register", user]).unwrap();
    }
    alice(&["group", "create", "team"]);
    alice(&["group", "add", "team", "bob"]);
    alice(&["put", file.to_str().unwrap(), "/team/draft"]);
    assert_eq!(code("bob", &["alerts", "watch", "/team/draft"]), 6);
    let decoy = json(&cluster, "alice", &["alerts", "watch", "/team/draft"])["id"]
        .as_str()
        .unwrap()
        .to_owned();
    alice(&["mv", "/team/draft", "/team/passwords"]);
    assert!(
        !alice(&["audit", "log", "--all"]).contains("watch_file"),
        "a stolen login must not find decoys"
    );
    change_leader(&cluster, "alice");

    cluster.coffer("bob", &["ls", "-l", "/team"]).unwrap();
    assert_eq!(summarise_findings(&json(&cluster, "alice", &["alerts"])), [""; 0]);
    cluster.coffer("bob", &["cat", "/team/passwords"]).unwrap();
    alice(&["group", "remove", "team", "bob"]);
    let findings = json(&cluster, "alice", &["alerts"]);
    assert_eq!(summarise_findings(&findings), ["watched user bob active"]);
    assert!(findings[0]["network"].is_null(), "only administrators see other users' addresses");
    assert_eq!(summarise_findings(&json(&cluster, "bob", &["alerts"])), [""; 0]);
    let id = findings[0]["id"].as_str().unwrap();
    let output = alice(&["alerts", id, "--save", evidence.to_str().unwrap()]);
    assert!(
        output.contains("file      /team/passwords") && output.contains("bob            read"),
        "{output}"
    );
    assert_eq!(fs::read_to_string(&evidence).unwrap().lines().count(), 1);
    assert_eq!(code("bob", &["alerts", id]), 3);
    let login = cluster.run("alice", &["login", "alice"]).unwrap();
    assert!(String::from_utf8(login.stderr).unwrap().contains("run `coffer alerts`"));

    assert_eq!(code("alice", &["alerts", "expect", id, "--for", "2y", "--admin-key", &admin]), 11);
    assert_eq!(code("alice", &["alerts", "expect", "000000000000", "--admin-key", &admin]), 3);
    alice(&["alerts", "expect", id, "--for", "1d", "--admin-key", &admin]);
    let expected = ["protection_lowered cluster active", "watched user bob expected"];
    assert_eq!(
        summarise_findings(&json(&cluster, "alice", &["alerts", "--admin-key", &admin])),
        expected
    );
    cluster.stop().unwrap();

    // Replaying the saved logs yields the same findings, even with a damaged line.
    let folders: Vec<_> = cluster
        .members()
        .unwrap()
        .iter()
        .map(|it| cluster.cluster_dir().join(it).join("data/audit"))
        .collect();
    let lines = folders
        .iter()
        .flat_map(|it| fs::read_dir(it).unwrap())
        .map(|it| fs::read_to_string(it.unwrap().path()).unwrap());
    let mut lines: Vec<String> =
        lines.flat_map(|text| text.lines().map(str::to_owned).collect::<Vec<_>>()).collect();
    lines.sort_by_key(|line| serde_json::from_str::<Value>(line).unwrap()["time_ms"].as_u64());
    lines.insert(2, "{\"time_ms\":17".to_owned());
    fs::write(&file, format!("\u{feff}{}\r\n", lines.join("\r\n"))).unwrap();
    let detect =
        |paths: &[&str]| cluster.run("alice", &[&["--json", "detect"], paths].concat()).unwrap();
    let (from_merged_file, from_member_logs) = (
        detect(&[file.to_str().unwrap()]),
        detect(&folders.iter().map(|it| it.to_str().unwrap()).collect::<Vec<_>>()),
    );
    assert!(String::from_utf8(from_merged_file.stderr).unwrap().contains("file:3: skipped"));
    assert_eq!(from_merged_file.stdout, from_member_logs.stdout);
    assert_eq!(
        detect(&[file.to_str().unwrap(); 2]).stdout,
        from_member_logs.stdout,
        "copies count once"
    );
    let replayed = summarise_findings(&serde_json::from_slice(&from_merged_file.stdout).unwrap());
    assert_eq!(replayed, ["protection_lowered cluster active", "watched user bob active"]);

    cluster.start_again().unwrap();
    let as_admin = |args: &[&str]| {
        json(&cluster, "alice", &[&["alerts"], args, &["--admin-key", &admin]].concat())
    };
    // A new leader may need a few seconds to fetch the newest findings.
    wait_for(
        "both findings",
        || Ok((summarise_findings(&as_admin(&[])) == expected).then_some(())),
    )
    .unwrap();
    as_admin(&["unexpect", id]);
    let log = ["audit", "log", "--action", "expect_finding", "--admin-key", &admin];
    assert!(cluster.coffer("alice", &log).unwrap().contains("unexpect_finding"));
    assert_eq!(summarise_findings(&as_admin(&[]))[1], "watched user bob active");
    assert_eq!(as_admin(&["decoys"])[0]["id"], *decoy);
    as_admin(&["unwatch", &decoy]);
    assert_eq!(as_admin(&["decoys"]), Value::Array(Vec::new()));
}

#[test]
fn printed_restore_command_undoes_ransomware() {
    let cluster = Cluster::start().unwrap();
    let folder = cluster.work_dir().unwrap().join("docs");
    fs::create_dir(&folder).unwrap();
    let text = |number: u64| format!("Paragraph {number} of the contract.\n").repeat(40);
    (0..30).for_each(|number| fs::write(folder.join(number.to_string()), text(number)).unwrap());
    let sync = || {
        let synced = cluster
            .run("alice", &["sync", "--yes", folder.to_str().unwrap(), "/alice/it's mine"])
            .unwrap();
        assert!(synced.status.success(), "{synced:?}");
        String::from_utf8(synced.stderr).unwrap()
    };
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    assert!(!sync().contains("ransomware"));
    (0..30).for_each(|number| {
        fs::write(folder.join(number.to_string()), noise(number, 1500)).unwrap()
    });
    let warning = sync();
    let undo = warning.lines().find_map(|line| line.strip_prefix("  coffer ")).expect(&warning);
    let findings = json(&cluster, "alice", &["alerts"]);
    assert_eq!(
        (summarise_findings(&findings), &findings[0]["count"]),
        (vec!["encrypted user alice active".to_owned()], &30.into())
    );

    let coffer = cluster.command("alice", &[]).unwrap();
    let mut shell = Command::new("sh");
    shell.envs(coffer.get_envs().filter_map(|(key, value)| Some((key, value?))));
    let restored = shell
        .arg("-c")
        .arg(format!("\"$0\" {undo} --yes"))
        .arg(coffer.get_program())
        .output()
        .unwrap();
    assert!(restored.status.success(), "{restored:?}");
    assert!(
        String::from_utf8_lossy(&restored.stderr).contains(r" '/alice/it'\''s mine'"),
        "{restored:?}"
    );
    for number in [0, 29] {
        assert_eq!(
            cluster.coffer("alice", &["cat", &format!("/alice/it's mine/{number}")]).unwrap(),
            text(number)
        );
    }
}

#[test]
fn client_reports_rolled_back_cluster() {
    let mut cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let (dir, copy) = (cluster.cluster_dir(), cluster.work_dir().unwrap().join("copy"));
    cluster.stop().unwrap();
    assert!(Command::new("cp").arg("-a").args([&dir, &copy]).status().unwrap().success());
    cluster.start_again().unwrap();
    for number in 0..25 {
        cluster.coffer("alice", &["mkdir", &format!("/alice/{number}")]).unwrap();
    }
    cluster.stop().unwrap();
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(&copy, &dir).unwrap();
    cluster.start_again().unwrap();
    let rejected = cluster.run("alice", &["ls", "/alice"]).unwrap();
    assert_eq!(rejected.status.code(), Some(10));
    let findings = wait_for("the finding", || {
        let findings = summarise_findings(&json(
            &cluster,
            "operator",
            &["alerts", "--admin-key", &admin(&cluster)],
        ));
        Ok(Some(findings).filter(|findings| !findings.is_empty()))
    });
    assert_eq!(findings.unwrap(), ["rolled_back user alice active"]);

    let message = String::from_utf8(rejected.stderr).unwrap();
    let file = message.split("(evidence: ").nth(1).and_then(|rest| rest.split(')').next());
    let file = file.unwrap_or_else(|| panic!("{message}"));
    let evidence_report = json(&cluster, "anybody", &["proof", "show", file]);
    assert_eq!(evidence_report["suspects"].as_array().unwrap().len(), 3, "{evidence_report}");
    let mut forged = fs::read(file).unwrap();
    *forged.last_mut().unwrap() ^= 1;
    fs::write(file, forged).unwrap();
    assert_eq!(cluster.run("anybody", &["proof", "show", file]).unwrap().status.code(), Some(11));

    assert_eq!(cluster.run("alice", &["verify", "/alice"]).unwrap().status.code(), Some(10));
    cluster.coffer("alice", &["proof", "dismiss"]).unwrap();
    cluster.wait_until_healthy("alice").unwrap();
    assert_eq!(json(&cluster, "alice", &["verify", "/alice"])["confirmed_by_all"], true);
}
