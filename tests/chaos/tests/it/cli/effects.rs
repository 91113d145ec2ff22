//! The access changes that `cp`, `mv` and `restore` report.

use coffer_chaos::Cluster;
use serde_json::{Value, json};

/// A dry run changes nothing and matches the real command, which reports who gains access without prompting. The
/// printed command to undo a rollback keeps later changes.
#[test]
fn commands_announce_who_gains_access() {
    let cluster = Cluster::start_in_one_process().unwrap();
    let run = |line: &str| {
        let output = cluster.run("alice", &line.split(' ').collect::<Vec<_>>()).unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        let (stdout, stderr) = (text(output.stdout), text(output.stderr));
        assert!(output.status.success(), "{line}: {stderr}");
        (stdout, stderr)
    };
    let json_of = |line: &str| -> Value {
        serde_json::from_str(run(&format!("{line} --json")).0.lines().last().unwrap()).unwrap()
    };
    cluster.coffer("bob", &["register", "bob"]).unwrap();
    run("register alice");
    run("mkdir -p /alice/p/hr/a /alice/p/hr/b /alice/p/hr/c");
    run("share /alice/p bob");
    run("share /alice/p/hr --restricted yes");
    run("rm -r /alice/p/hr/c");
    for (line, to) in [
        ("cp -r /alice/p/hr/a /alice/p", "/alice/p/a"),
        ("mv /alice/p/hr/b /alice/p", "/alice/p/b"),
        ("restore /alice/p/hr/c --to /alice/p", "/alice/p/c"),
    ] {
        let planned = json_of(&format!("{line} --dry-run"));
        assert_eq!(planned["access"], json!([{ "path": to, "gained": ["bob"], "lost": [] }]));
        assert!(cluster.coffer("alice", &["stat", to]).is_err());
        assert!(run(line).1.contains(&format!("{to}: bob will gain access")));
    }
    assert_eq!(json_of("cp -r /alice/p/hr /alice/p/hr2")["restricted"], json!(["/alice/p/hr2"]));

    let rollback = format!("restore --at @{} /alice/p", json_of("status")["revision"]);
    run("mv /alice/p/a /alice/p/hr/moved");
    assert_eq!(json_of(&format!("{rollback} --yes --dry-run"))["access"][0]["gained"][0], "bob");
    let (_, messages) = run(&format!("{rollback} --yes"));
    assert!(
        messages.find("bob will gain access").unwrap() < messages.find("revision before").unwrap()
    );
    run("mkdir /alice/p/later");
    run(messages.split("to undo: coffer ").nth(1).unwrap().trim());
    run("stat /alice/p/hr/moved");
    run("stat /alice/p/later");
}
