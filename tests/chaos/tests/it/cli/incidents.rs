//! Accounts during an incident: a stolen password, a failed member and a rollback.

use std::fs;
use std::process::{Command, Output};

use coffer_chaos::{Cluster, password, wait_for};
use serde_json::Value;

/// Runs a command in the cluster's work directory. Every machine knows Ann's first password.
fn run(cluster: &Cluster, machine: &str, line: &str) -> Output {
    let line = line.replace("KEY", cluster.cluster_dir().to_str().unwrap());
    let mut command = cluster.command(machine, &line.split(' ').collect::<Vec<_>>()).unwrap();
    let command = command.env("COFFER_PASSWORD", password("ann"));
    command.current_dir(cluster.work_dir().unwrap()).output().unwrap()
}

/// Runs a command that must exit with `code`, and returns all its output.
#[track_caller]
fn expect(cluster: &Cluster, code: i32, machine: &str, line: &str) -> String {
    let output = run(cluster, machine, line);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "`{line}` on {machine}: {text}");
    text
}

fn write(cluster: &Cluster, name: &str, content: &str) {
    fs::write(cluster.work_dir().unwrap().join(name), content).unwrap();
}

/// Follows "Secure an account" in docs/runbooks/findings.md, while a thief who has the password acts at every step.
#[test]
fn runbook_secures_an_account_against_a_password_thief() {
    let cluster = Cluster::start_in_one_process().unwrap();
    let expect = |code, machine: &str, line: &str| expect(&cluster, code, machine, line);
    let registered = run(&cluster, "ann", "register ann --json").stdout;
    let registered: Value = serde_json::from_slice(&registered).unwrap();
    write(&cluster, "code", registered["recovery_code"].as_str().unwrap());
    write(&cluster, "new", "five other plain words here");
    write(&cluster, "stolen", "the words of somebody else");
    expect(0, "bob", "register bob");
    expect(0, "ann", "put new /ann/decoy");
    expect(0, "ann", "alerts watch /ann/decoy");
    assert!(!expect(0, "ann", "doctor").contains("critical finding `"));

    expect(0, "thief", "login ann");
    expect(0, "thief", "cat /ann/decoy");
    expect(0, "thief", "put stolen /ann/malware");
    expect(0, "thief", "publish --yes /ann/malware");
    assert!(expect(0, "bob", "search malware").contains("/ann/public/malware"));
    expect(0, "bob", "cat /ann/public/malware");
    assert!(expect(15, "ann", "doctor --quiet").contains("coffer alerts"));
    assert!(expect(15, "operator", "doctor --quiet --admin-key KEY").contains("`watched`"));
    assert!(!expect(0, "bob", "doctor").contains("watched"));

    // Here the thief and the owner share one address, and with it a limit of ten attempts per minute.
    let takeover = "passwd ann --new-password-file stolen";
    expect(0, "operator", "user suspend ann --admin-key KEY");
    expect(6, "thief", "passwd ann --new-code");
    expect(6, "thief", takeover);
    expect(8, "thief", "ls /ann");
    let found = run(&cluster, "bob", "search malware");
    assert!(!String::from_utf8(found.stdout).unwrap().contains("malware"));
    assert!(!run(&cluster, "bob", "cat /ann/public/malware").status.success());

    let recover = "recover ann --code-file code --new-password-file new";
    assert!(expect(0, "clean", recover).contains("suspended"));
    expect(6, "thief", "login ann");
    expect(0, "operator", "user resume ann --admin-key KEY");
    expect(7, "thief", takeover);
    expect(8, "thief", "ls /ann");
    expect(0, "clean", "passwd ann --rotate-keys --password-file new --new-password-file new");
    expect(0, "clean", "login ann --password-file new");
    expect(0, "bob", "cat /ann/public/malware");
}

#[test]
fn sessions_end_without_the_member_that_logged_them() {
    let cluster = Cluster::start().unwrap();
    let expect = |code, machine: &str, line: &str| expect(&cluster, code, machine, line);
    expect(0, "ann", "register ann");
    let other_id = "12".repeat(32);
    for line in ["login ann", "register bob", "passwd ann --new-code"] {
        expect(10, "laptop", &format!("{line} --cluster {other_id}"));
    }
    expect(0, "laptop", "login ann");
    cluster.kill(&cluster.leader("ann").unwrap()).unwrap();
    wait_for("a new leader", || {
        Ok(run(&cluster, "ann", "mkdir -p /ann/a").status.success().then_some(()))
    })
    .unwrap();
    assert!(expect(0, "ann", "session revoke --others").contains("sessions revoked: 1"));
    expect(8, "laptop", "ls /ann");

    // Logging out also ends the session that a second login has replaced.
    let session_count = || expect(0, "ann", "session list").matches(" since ").count();
    expect(0, "laptop", "login ann");
    expect(0, "laptop", "login ann");
    assert_eq!(session_count(), 3);
    expect(0, "laptop", "logout");
    assert_eq!(session_count(), 1);
    assert!(expect(0, "ann", "register bob").contains("session of ann stays open"));
}

#[test]
fn undone_password_change_and_order_are_noticed() {
    let mut cluster = Cluster::start_in_one_process().unwrap();
    expect(&cluster, 0, "ann", "register ann");
    write(&cluster, "new", "five other plain words here");
    let volumes: Vec<_> = cluster
        .members()
        .unwrap()
        .iter()
        .map(|it| cluster.cluster_dir().join(it).join("data"))
        .collect();
    cluster.stop().unwrap();
    for volume in &volumes {
        let mut copy = Command::new("cp");
        assert!(
            copy.arg("-a")
                .arg(volume)
                .arg(volume.with_extension("old"))
                .status()
                .unwrap()
                .success()
        );
    }
    cluster.start_again().unwrap();
    let order = "cluster set retention 90d --admin-key KEY";
    expect(&cluster, 0, "ann", "passwd ann --keep-sessions --new-password-file new");
    expect(&cluster, 0, "operator", order);
    cluster.stop().unwrap();
    for volume in &volumes {
        fs::remove_dir_all(volume).unwrap();
        fs::rename(volume.with_extension("old"), volume).unwrap();
    }
    cluster.start_again().unwrap();

    expect(&cluster, 10, "ann", "passwd ann --new-code");
    expect(&cluster, 10, "ann", "login ann");
    expect(&cluster, 0, "ann", "proof dismiss");
    expect(&cluster, 0, "ann", "passwd --new-password-file new");
    assert!(expect(&cluster, 10, "operator", order).contains("dismiss --administration"));
    expect(&cluster, 0, "operator", "proof dismiss --administration");
    expect(&cluster, 0, "operator", order);
}
