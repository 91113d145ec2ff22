//! Ordinary programs on a mounted folder.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;

use coffer_chaos::faults::{FaultControl, Machine};
use coffer_chaos::mount::Mount;
use coffer_chaos::{Cluster, noise, password, wait_for};
use rustix::process::Signal;

/// Runs a script, and returns its output or its error message.
fn shell(dir: &Path, script: &str) -> Result<String, String> {
    let output = Command::new("bash")
        .args(["-ec", script])
        .current_dir(dir)
        .env("LC_ALL", "C")
        .output()
        .unwrap();
    let text = |bytes: &[u8]| {
        String::from_utf8_lossy(bytes).split_whitespace().collect::<Vec<_>>().join(" ")
    };
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

#[track_caller]
fn assert_script_fails(dir: &Path, script: &str, message: &str) {
    let error = shell(dir, script).unwrap_err();
    assert!(error.contains(message), "{script}: {error}");
}

fn cluster_with(users: &[&str]) -> Option<Cluster> {
    Mount::is_possible().unwrap().then(|| {
        let cluster = Cluster::start().unwrap();
        for user in users {
            cluster.coffer(user, &["register", user]).unwrap();
        }
        cluster
    })
}

/// Proves S72 of docs/semantics.md.
#[test]
fn two_mounts_stay_consistent() {
    let Some(cluster) = cluster_with(&["alice"]) else { return };
    let work = cluster.work_dir().unwrap();
    let (a, _b) = ["a", "b"].map(|name| Mount::start(&cluster, "alice", name, &[]).unwrap()).into();
    let run = |script: &str| shell(&work, script).unwrap();
    let versions =
        |path: &str| cluster.coffer("alice", &["versions", path]).unwrap().lines().count();

    run("echo 0 >a/log; for i in 1 3 5; do echo $i >>b/log; echo $((i + 1)) >>a/log; done");
    assert_eq!(run("cat b/log"), "0 1 2 3 4 5 6");
    assert_eq!(
        run(
            "for i in 1 2; do echo $i >a/f; touch -d @9 a/f; cat b/f; done; echo 3 >a/t; mv a/t a/f; cat b/f"
        ),
        "1 2 3"
    );
    run("echo one >a/once; echo two >a/twice; echo two >a/twice");
    assert_eq!(versions("/alice/twice"), versions("/alice/once") + 1, "no empty version is stored");

    assert_script_fails(
        &work,
        "set -C; exec 3>a/lock; echo >b/lock",
        "cannot overwrite existing file",
    );
    run("rm a/lock");

    fs::create_dir_all(work.join("tree/sub")).unwrap();
    fs::write(work.join("tree/sub/large"), noise(1, 2_500_000)).unwrap();
    run(
        "cd tree; echo x >'caf\u{e9} 1'; chmod 600 c*; ln -s sub/large link; mkfifo fifo; touch -d @1000 sub; cp -a . ../a/tree",
    );
    let listing = "find . -mindepth 1 -printf '%P %y %m %T@ %l\\n' | sort; cksum link";
    assert_eq!(shell(&work.join("b/tree"), listing), shell(&work.join("tree"), listing));
    assert_eq!(run("cat a/tree/'cafe\u{301} 1'"), "x");
    let decomposed = "cd a/d; echo >t; mv t e\u{301}; mkdir o\u{308}; ls ../../b/d; rm -r \u{e9} \u{f6}; echo >e\u{301}; rm e*";
    assert_eq!(run(&format!("mkdir a/d; {decomposed}")), "e\u{301} o\u{308}");
    assert_script_fails(&work, "ln a/log a/hard", "Operation not permitted");
    assert_script_fails(&work, "touch a/$'\\xff'", "Invalid or incomplete multibyte");
    assert_script_fails(&work, "exec 3>a/d/open; rmdir a/d", "Directory not empty");
    assert_eq!(
        run(
            "exec 3>a/gone 4<a/gone 5<a/tree/link; rm -r a/gone a/tree; echo kept >&3; cat <&4; cmp tree/link - <&5"
        ),
        "kept"
    );
    assert_eq!(run("ls -A b"), "d f log once twice");

    run("mkdir a/many; cd a/many; for i in $(seq 40); do echo >$i-$(printf %0200d 0); done");
    let mut removed = 0;
    for entry in fs::read_dir(a.dir.join("many")).unwrap() {
        fs::remove_file(entry.unwrap().path()).unwrap();
        removed += 1;
    }
    assert_eq!(removed, 40, "removing names during a listing skips none");

    let versions = cluster.coffer("alice", &["--json", "versions", "/alice/log"]).unwrap();
    let versions: serde_json::Value = serde_json::from_str(&versions).unwrap();
    let first_revision = format!("@{}", versions.as_array().unwrap().last().unwrap()["revision"]);
    assert_eq!(
        run(&format!("cd a/.coffer-at/{first_revision}; ls; cat log; ! cmp -s log ../../log")),
        "log 0"
    );
    assert_script_fails(
        &work,
        &format!("rm a/.coffer-at/{first_revision}/log"),
        "Read-only file system",
    );
    assert_script_fails(&work, "ls a/.coffer-at/someday", "No such file");
    let _past = Mount::start(&cluster, "alice", "past", &["--at", &first_revision]).unwrap();
    assert_eq!(run("cat past/*"), "0");

    fs::write(work.join("wrong"), "wrong").unwrap();
    let wrong = cluster
        .run("alice", &["mount", "none", "--password-file", work.join("wrong").to_str().unwrap()]);
    assert_eq!(wrong.unwrap().status.code(), Some(7));
    let busy = cluster.run("alice", &["mount", a.dir.to_str().unwrap()]).unwrap();
    assert_eq!(busy.status.code(), Some(13));
    assert!(String::from_utf8_lossy(&busy.stderr).contains("fusermount3 -u"), "{busy:?}");
}

#[test]
fn shares_and_groups_follow_access_and_logins() {
    let Some(cluster) = cluster_with(&["alice", "bob"]) else { return };
    let work = cluster.work_dir().unwrap();
    let alice = |line: &str| cluster.coffer("alice", &line.split(' ').collect::<Vec<_>>()).unwrap();
    let run = |script: &str| shell(&work, script).unwrap();
    alice("group create team");
    alice("group add team bob");
    let (_a, b) = ["alice", "bob"]
        .map(|user| Mount::start(&cluster, user, &user[..1], &["/"]).unwrap())
        .into();
    run("cd a/alice; mkdir docs; echo text >docs/f; echo note >note");
    alice("share /alice/docs bob");
    alice("share /alice/note bob --role writer");

    assert_eq!(
        run("ls b b/alice; cat b/alice/docs/f"),
        "b: alice bob team b/alice: docs note text"
    );
    assert_script_fails(&work, "echo >b/alice/docs/f", "Permission denied");
    assert_script_fails(&work, "echo >b/alice/docs/new", "Permission denied");
    assert_eq!(run("echo more >>b/alice/note; cat a/alice/note"), "note more");
    assert_script_fails(&work, "sed -i s/note/saved/ a/alice/note", "Device or resource busy");
    let restricted = cluster.run("alice", &["share", "/alice/docs/f", "--restricted", "yes"]);
    assert!(String::from_utf8_lossy(&restricted.unwrap().stderr).contains("restricted directory"));
    assert_script_fails(&work, "mv a/alice/docs a/team", "Device or resource busy");
    assert_eq!(
        run("echo moved >b/bob/f; mv b/bob/f b/team; mv a/team/f a/team/g; cat b/team/g"),
        "moved"
    );

    let mut open = File::options().append(true).open(b.dir.join("team/g")).unwrap();
    alice("group remove team bob");
    open.write_all(b"late").unwrap();
    assert_eq!(open.sync_all().unwrap_err().raw_os_error(), Some(13));
    drop(open);
    assert_script_fails(&work, "ls b/team", "Permission denied");
    assert_script_fails(&work, "cat b/team/g", "Permission denied");

    let mut open = File::create(b.dir.join("bob/kept")).unwrap();
    cluster.coffer("bob", &["logout"]).unwrap();
    wait_for("the logout", || Ok(shell(&work, "ls b/bob").err())).unwrap();
    open.write_all(b"kept").unwrap();
    assert_eq!(open.sync_all().unwrap_err().raw_os_error(), Some(13));
    cluster.coffer("bob", &["login", "bob"]).unwrap();
    wait_for("the new login", || Ok(open.sync_all().ok())).unwrap();
    assert_eq!(cluster.coffer("bob", &["cat", "/bob/kept"]).unwrap(), "kept");

    let admin = cluster.cluster_dir().join("secret");
    alice(&format!("quota set --user bob 1M --admin {}", admin.display()));
    wait_for("the quota", || Ok((run("df -k --output=size b") == "1K-blocks 1024").then_some(())))
        .unwrap();
    assert_script_fails(
        &work,
        "head -c 2000000 /dev/urandom >large; cp large b/bob",
        "Disk quota exceeded",
    );
}

/// Proves S72 of docs/semantics.md.
#[test]
fn acknowledged_writes_survive_killed_processes() {
    let Some(cluster) = cluster_with(&["alice"]) else { return };
    let stored =
        |name: &str| cluster.run("alice", &["cat", &format!("/alice/{name}")]).unwrap().stdout;
    let mut killed_mounts = Vec::new();
    for (seed, args) in [(0, &[][..]), (10, &["--write-back"])] {
        // The second iteration's mount detaches the dead mount of the first.
        let mut mount = Mount::start(&cluster, "alice", "m", args).unwrap();
        for seed in seed..seed + 4 {
            let mut file = File::create(mount.dir.join(seed.to_string())).unwrap();
            let content = noise(seed, 2_200_000);
            file.write_all(&content[..2_100_000]).unwrap();
            match seed {
                1 => cluster.kill("storage-1").unwrap(),
                2 => cluster.kill(&cluster.leader("alice").unwrap()).unwrap(),
                _ => {}
            }
            file.write_all(&content[2_100_000..]).unwrap();
        }
        if !args.is_empty() {
            File::open(&mount.dir).unwrap().sync_all().unwrap();
        }
        mount.end(Signal::KILL).unwrap();
        assert!((seed..seed + 4).all(|seed| stored(&seed.to_string()) == noise(seed, 2_200_000)));
        killed_mounts.push(mount);
    }

    let mut mount = Mount::start(&cluster, "alice", "m", &["--write-back"]).unwrap();
    let script =
        "mkdir d; cd d; for i in 1 2 3; do echo $i >t; mv t f; ln -s f $i; done; rm 1; ls; cat 3";
    assert_eq!(shell(&mount.dir, script).unwrap(), "2 3 f 3");
    let script = "mkdir -p e/gone; chmod 700 e/gone; rmdir e/gone; chmod 750 e; touch -d @1000 e; mv e moved; chmod 711 d; \
                  ls >/dev/null; stat -c '%a %Y' moved; stat -c %a d";
    assert_eq!(shell(&mount.dir, script).unwrap(), "750 1000 711");
    let (mut open, _untouched) =
        ["open", "0"].map(|name| File::create(mount.dir.join(name)).unwrap()).into();
    open.write_all(b"written").unwrap();
    fs::write(mount.dir.join("queued"), "closed").unwrap();
    let _reopened = File::create(mount.dir.join("queued")).unwrap();
    assert!(mount.end(Signal::TERM).unwrap().success() && !mount.is_mounted(), "{}", mount.log());
    let stat = |name: &str| -> serde_json::Value {
        serde_json::from_str(&cluster.coffer("alice", &["--json", "stat", name]).unwrap()).unwrap()
    };
    let (moved, last) = (stat("/alice/moved"), stat("/alice/d"));
    assert!(
        moved["mode"] == "0750"
            && moved["mtime_ns"] == 1_000_000_000_000_u64
            && last["mode"] == "0711",
        "{moved} {last}"
    );
    assert_eq!(stored("open"), b"written");
    assert_eq!(stored("queued"), b"closed");
    assert!(stored("0") == noise(0, 2_200_000), "a truncation without a write is not stored");
}

#[test]
fn sighup_commits_open_files_unless_ignored() {
    let Some(cluster) = cluster_with(&["alice"]) else { return };
    let work = cluster.work_dir().unwrap();
    let [mut default, mut ignoring] = ["default", "ignore"].map(|action| {
        let (coffer, mut env) =
            (cluster.command("alice", &["mount"]).unwrap(), Command::new("env"));
        env.arg(format!("--{action}-signal=HUP")).arg(coffer.get_program()).args(coffer.get_args());
        for (name, value) in coffer.get_envs() {
            match value {
                Some(value) => env.env(name, value),
                None => env.env_remove(name),
            };
        }
        Mount::start_with(env, work.join(action), &[]).unwrap()
    });
    ignoring.signal(Signal::HUP).unwrap();
    let mut open = File::create(default.dir.join("log")).unwrap();
    open.write_all(b"written").unwrap();
    assert!(default.end(Signal::HUP).unwrap().success() && !default.is_mounted());
    assert_eq!(fs::read(ignoring.dir.join("log")).unwrap(), b"written");
    assert!(ignoring.end(Signal::TERM).unwrap().success());
}

#[test]
fn ransomware_in_mount_is_reported_and_undone() {
    let Some(cluster) = cluster_with(&["alice"]) else { return };
    let create_files_script =
        "mkdir docs; for i in $(seq 24); do seq $i 500 >docs/$i; done; cat docs/* | cksum";
    let work = cluster.work_dir().unwrap();
    let original_checksum = shell(&work, create_files_script).unwrap();
    cluster
        .coffer("alice", &["put", "-r", work.join("docs").to_str().unwrap(), "/alice/"])
        .unwrap();
    let mount = Mount::start(&cluster, "alice", "m", &[]).unwrap();
    for number in 1..=24 {
        let mut file =
            File::options().write(true).open(mount.dir.join(format!("docs/{number}"))).unwrap();
        file.write_all(&noise(number, 2000)).unwrap();
    }
    let undo =
        |log: String| log.lines().find_map(|line| Some(line.strip_prefix("  coffer ")?.to_owned()));
    let undo = wait_for("the warning", || Ok(undo(mount.log()))).unwrap();
    let finding = || Ok(cluster.coffer("alice", &["alerts"])?.contains("encrypted").then_some(()));
    wait_for("the finding", finding).unwrap();
    cluster.coffer("alice", &undo.split(' ').chain(["--yes"]).collect::<Vec<_>>()).unwrap();
    assert_eq!(shell(&mount.dir, "cat docs/* | cksum").unwrap(), original_checksum);
}

#[test]
fn password_file_renews_login_until_revoked() {
    const HOUR_MS: i64 = 3_600_000;
    if !Mount::is_possible().unwrap() {
        return;
    }
    // All processes share one clock, which the test advances.
    let machine = Machine::new().unwrap();
    let clock = machine.volume(Path::new("/nonexistent"));
    let settings: Vec<_> =
        clock.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let cluster = Cluster::start_with_env(0, &settings).unwrap();
    let alice = |args: &[&str]| cluster.run_with_env("alice", args, &clock).unwrap();
    let advance_to = |hours: i64| {
        FaultControl::at(&machine.control_file()).unwrap().clock(hours * HOUR_MS).unwrap()
    };
    assert!(alice(&["register", "alice"]).status.success());
    let work = cluster.work_dir().unwrap();
    fs::write(work.join("password"), password("alice")).unwrap();
    let mut command = cluster.command("alice", &["mount"]).unwrap();
    command.envs(settings).arg("--password-file").arg(work.join("password"));
    let mount = Mount::start_with(command, work.join("m"), &[]).unwrap();

    let json = |command: &str, key: &str| {
        serde_json::from_slice::<serde_json::Value>(&alice(&["--json", command]).stdout).ok()?[key]
            .as_u64()
    };
    let expires = json("whoami", "expires_ms").unwrap();
    advance_to(13);
    wait_for("the login to expire", || {
        Ok((json("status", "log_time_ms") > Some(expires)).then_some(()))
    })
    .unwrap();
    wait_for("a write under a new login", || Ok(shell(&work, "echo late | dd of=m/f").ok()))
        .unwrap();
    assert_eq!(alice(&["cat", "/alice/f"]).stdout, b"late\n", "{}", mount.log());

    assert!(alice(&["--session", "other", "login", "alice"]).status.success());
    assert!(alice(&["--session", "other", "session", "revoke", "--others"]).status.success());
    advance_to(20);
    wait_for("the refusal to renew", || {
        Ok(mount.log().contains("login: session expired or revoked").then_some(()))
    })
    .unwrap();
    assert_script_fails(&work, "cat m/f", "Permission denied");
}
