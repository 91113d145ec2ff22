//! Everyday use of the command line: multiple operands, unusual names, JSON output and diagnostics.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::{FileExt, symlink};
use std::os::unix::net::UnixListener;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use coffer_chaos::{Build, Cluster, coffer_binary, noise, password, wait_for};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// One failing operand does not stop the others, directories keep their names, a file over quota is not uploaded, and a
/// password file may have a BOM and CRLF.
#[test]
fn commands_accept_common_input() {
    let cluster = Cluster::start_in_one_process().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let work = cluster.work_dir().unwrap();
    let at = |name: &str| work.join(name).to_str().unwrap().to_owned();
    let coffer = |args: &[&str]| cluster.coffer("alice", args).unwrap();
    let code = |args: &[&str]| cluster.run("alice", args).unwrap().status.code();
    for name in ["a", "b", "c"] {
        fs::create_dir_all(work.join("album").join(name)).unwrap();
        fs::write(work.join(name), name).unwrap();
        fs::write(work.join("album").join(name).join("README"), name).unwrap();
    }
    coffer(&["mkdir", "/alice/pics", "/alice/other"]);
    assert_eq!(code(&["put", &at("a"), &at("nothing"), &at("b"), "/alice/pics"]), Some(14));
    assert_eq!(coffer(&["ls", "/alice/pics"]), "a\nb\n");
    assert_eq!(coffer(&["ls", "/alice//pics/a"]), "a\n");
    assert_eq!(coffer(&["cat", "/alice/pics/a", "/alice/pics/b"]), "ab");
    coffer(&["cp", "/alice/pics/a", "/alice/pics/b", "/alice/other"]);
    coffer(&["mv", "/alice/other/a", "/alice/other/b", "/alice/"]);
    fs::create_dir(work.join("back")).unwrap();
    coffer(&["get", "/alice/a", "/alice/b", &at("back")]);
    assert_eq!(fs::read(work.join("back/b")).unwrap(), b"b");
    assert_eq!(code(&["rm", "/alice/a", "/alice/nothing", "/alice/b"]), Some(14));
    assert_eq!(code(&["rm", "-f", "/alice/a"]), Some(0));

    for name in ["a", "b"] {
        coffer(&["put", "-r", &at(&format!("album/{name}")), "/alice"]);
        assert_eq!(coffer(&["cat", &format!("/alice/{name}/README")]), name);
    }
    fs::create_dir(work.join("trees")).unwrap();
    coffer(&["get", "-r", "/alice/a", &format!("{}/", at("trees"))]);
    assert_eq!(fs::read(work.join("trees/a/README")).unwrap(), b"a");

    // The destination directory is created even if the first operand is a file.
    coffer(&["put", "-r", &at("a"), &at("album/b"), "/alice/fresh/"]);
    assert_eq!(coffer(&["ls", "/alice/fresh"]), "a\nb/\n");
    assert_eq!(coffer(&["find", "/alice/fresh", "-name", "READ*"]), "/alice/fresh/b/README\n");
    cluster.coffer("carol", &["register", "carol"]).unwrap();
    coffer(&["share", "/alice/fresh", "carol"]);
    assert_eq!(coffer(&["shared", "--by-me"]), "/alice/fresh\n  reader   carol\n");

    let dir = cluster.cluster_dir();
    let order = ["order", "quota", "--user", "alice", "1M", "--dir", dir.to_str().unwrap()];
    cluster.coffer("operator", &order).unwrap();
    let users = ["--json", "users", "--dir", dir.to_str().unwrap()];
    let users: Vec<Value> =
        serde_json::from_str(&cluster.coffer("operator", &users).unwrap()).unwrap();
    let printed = |user: &Value| (user["name"].clone(), user["quota_bytes"].clone());
    let expected = [("alice".into(), (1 << 20).into()), ("carol".into(), Value::Null)];
    assert_eq!(users.iter().map(printed).collect::<Vec<_>>(), expected);
    assert!(users[0]["used_bytes"].as_u64() > users[1]["used_bytes"].as_u64(), "{users:?}");
    fs::write(work.join("big"), noise(1, 8 << 20)).unwrap();
    let big = ["--verbose", "--json", "put", &at("big"), "/alice/big"];
    let output = cluster.run("alice", &big).unwrap();
    let printed = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(6), "{printed}");
    let routes = printed.lines().find(|line| line.contains("fallen_back")).unwrap();
    let routes: Value = serde_json::from_str(routes).unwrap();
    assert_eq!((&routes["direct"]["bytes"], &routes["gateway"]["bytes"]), (&0.into(), &0.into()));

    fs::write(work.join("password"), "\u{feff}four plain words\r\n").unwrap();
    let register_args = ["register", "bob", "--password-file", &at("password")];
    cluster.coffer("bob", &register_args).unwrap();
    let mut env_login = cluster.command("bob", &["login", "bob"]).unwrap();
    let env_login = env_login.env("COFFER_PASSWORD", "four plain words").output().unwrap();
    assert!(env_login.status.success(), "{env_login:?}");
    // Checking a password leaves no session behind: there are only those of one registration and two logins.
    fs::write(work.join("new"), "five other plain words here\r\n").unwrap();
    let files = ["--password-file", &at("password"), "--new-password-file", &at("new")];
    cluster.coffer("bob", &[&["passwd", "--keep-sessions"], &files[..]].concat()).unwrap();
    cluster.coffer("elsewhere", &["login", "bob", "--password-file", &at("new")]).unwrap();
    // Session details reach the audit log after a short delay.
    let sessions = wait_for("all three sessions", || {
        let sessions = cluster.coffer("elsewhere", &["--json", "session", "list"])?;
        let sessions: Vec<Value> = serde_json::from_str(&sessions)?;
        let has_details = sessions.iter().all(|session| session["program"].is_string());
        Ok((has_details && sessions.len() >= 3).then_some(sessions.len()))
    });
    assert_eq!(sessions.unwrap(), 3);
}

/// A moved cluster directory still starts, even if its configuration has absolute paths.
#[test]
fn cluster_directory_can_be_moved() {
    let work = tempfile::tempdir().unwrap();
    let start_and_stop = |name: &str| {
        let mut dev = Command::new(coffer_binary().unwrap());
        dev.args(["dev", "--listen", "127.0.0.1:0", "--dir"]).arg(work.path().join(name));
        // Some platforms set this variable for all processes. An unusable collector must not prevent startup.
        dev.env("OTEL_EXPORTER_OTLP_ENDPOINT", "https://collector.invalid:4317");
        let mut dev = dev.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(dev.stdout.take().unwrap()).lines();
        let is_ready = lines.any(|line| line.unwrap().starts_with("Ctrl-C"));
        let mut second = Command::new(coffer_binary().unwrap());
        let second = second.args(["dev", "--dir"]).arg(work.path().join(name)).output().unwrap();
        let printed = String::from_utf8(second.stderr).unwrap();
        assert!(printed.contains("another `coffer dev` is already running in"), "{printed}");
        let pid = Pid::from_raw(i32::try_from(dev.id()).unwrap()).unwrap();
        // The process may have exited already.
        let _ = kill_process(pid, Signal::INT);
        lines.for_each(drop);
        assert!(dev.wait().unwrap().success() && is_ready, "{name}");
    };
    start_and_stop("one");
    fs::rename(work.path().join("one"), work.path().join("two")).unwrap();
    start_and_stop("two");
    // Earlier releases wrote absolute paths.
    let two = work.path().join("two");
    for entry in fs::read_dir(&two).unwrap() {
        let config = entry.unwrap().path().join("config.toml");
        if let Ok(text) = fs::read_to_string(&config) {
            fs::write(&config, text.replace("\"../", &format!("\"{}/", two.display()))).unwrap();
        }
    }
    fs::rename(two, work.path().join("three")).unwrap();
    start_and_stop("three");
}

/// A reader that exits early, as `head` does, does not change the exit code.
#[test]
fn closed_output_pipes_do_not_crash_commands() {
    let work = tempfile::tempdir().unwrap();
    let command = || {
        let mut dev = Command::new(coffer_binary().unwrap());
        dev.args(["dev", "--listen", "127.0.0.1:0", "--dir"]).arg(work.path()).stdin(Stdio::null());
        dev
    };
    let mut dev = command().stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(dev.stdout.take().unwrap()).lines();
    let is_ready = lines.any(|line| line.unwrap().starts_with("Ctrl-C"));
    drop(lines);

    // The directory is in use, so a second `coffer dev` fails, with the same status if its standard error is closed.
    let expected = command().output().unwrap().status;
    let (_, closed) = std::io::pipe().unwrap();
    let status_with_closed_stderr = command().stderr(closed).status().unwrap();

    kill_process(Pid::from_child(&dev), Signal::INT).unwrap();
    assert!(dev.wait().unwrap().success() && is_ready);
    assert!(!expected.success());
    assert_eq!(status_with_closed_stderr, expected);
}

/// Names with control characters round-trip, and listings escape them, so they cannot inject terminal sequences or
/// lines.
#[test]
fn control_characters_in_names_round_trip() {
    let cluster = Cluster::start_in_one_process().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let work = cluster.work_dir().unwrap();
    let at = |name: &str| work.join(name).to_str().unwrap().to_owned();
    let coffer = |args: &[&str]| cluster.coffer("alice", args).unwrap();
    let names = ["Icon\r", "two\nlines", "a\tb", "\u{1b}]0;owned\u{7}", "\u{202b}x\u{202c}.pdf"];
    for name in names {
        // Use each name for a directory as well as a file.
        fs::create_dir_all(work.join("odd").join(name)).unwrap();
        fs::write(work.join("odd").join(name).join(name), name).unwrap();
    }
    coffer(&["put", "-r", &at("odd"), "/alice/odd"]);
    let listed = coffer(&["ls", "/alice/odd"]);
    assert_eq!(listed.lines().count(), names.len(), "{listed:?}");
    assert!(
        listed.chars().all(|character| character == '\n' || !character.is_control()),
        "{listed:?}"
    );
    let listed: Value = serde_json::from_str(&coffer(&["--json", "ls", "/alice/odd"])).unwrap();
    let listed: BTreeSet<&str> =
        listed.as_array().unwrap().iter().filter_map(|entry| entry["name"].as_str()).collect();
    assert_eq!(listed, BTreeSet::from(names));
    coffer(&["mv", "/alice/odd/two\nlines", "/alice/odd/three\nlines"]);
    coffer(&["mv", "/alice/odd/three\nlines", "/alice/odd/two\nlines"]);
    coffer(&["get", "-r", "/alice/odd", &at("back")]);
    for name in names {
        assert_eq!(fs::read(work.join("back").join(name).join(name)).unwrap(), name.as_bytes());
    }
    coffer(&["sync", "--yes", "--delete", &at("back"), "/alice/odd"]);
    let second_sync =
        cluster.run("alice", &["--json", "sync", "--delete", "/alice/odd", &at("odd")]);
    let summary: Value = serde_json::from_slice(&second_sync.unwrap().stdout).unwrap();
    assert_eq!((&summary["unchanged"], &summary["failed"]), (&10.into(), &0.into()), "{summary}");
}

#[test]
fn results_and_errors_are_json() {
    let cluster = Cluster::start_in_one_process().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let work = cluster.work_dir().unwrap();
    fs::write(work.join("file"), "content").unwrap();
    let file = work.join("file").to_str().unwrap().to_owned();
    let json_of = |args: &[&str]| -> Value {
        let output = cluster.coffer("alice", &[&["--json"], args].concat()).unwrap();
        serde_json::from_str(&output).unwrap()
    };
    assert_eq!(json_of(&["mkdir", "/alice/a"])["path"], "/alice/a");
    assert_eq!(json_of(&["put", &file, "/alice/a/"])["path"], "/alice/a/file");
    assert_eq!(json_of(&["cp", "/alice/a/file", "/alice/b"])["path"], "/alice/b");
    let moved = json_of(&["mv", "/alice/b", "/alice/a"]);
    assert_eq!((&moved["from"], &moved["path"]), (&"/alice/b".into(), &"/alice/a/b".into()));
    assert_eq!(json_of(&["rm", "/alice/a/b"])["path"], "/alice/a/b");

    let fails = |args: &[&str]| -> (i32, Vec<Value>) {
        let output = cluster.run("alice", &[&["--json"], args].concat()).unwrap();
        let lines = String::from_utf8(output.stderr).unwrap();
        let errors = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        (output.status.code().unwrap(), errors)
    };
    for (args, code, kind) in [
        (&["cat", "/alice/nothing"][..], 3, "not_found"),
        (&["mkdir", "/alice/a"], 4, "exists"),
        (&["put", "--if-version", "9", &file, "/alice/a/file"], 5, "changed_meanwhile"),
        (&["cat", "alice"], 11, "invalid"),
        (&["cat", "/alice/a"], 12, "wrong_kind"),
        (&["put", "/nothing/here", "/alice/x"], 13, "local"),
        (&["--session", "nobody", "ls"], 8, "not_logged_in"),
        (&["list"], 2, "usage"),
    ] {
        let (exit, errors) = fails(args);
        let error = errors.last().unwrap();
        assert_eq!(
            (exit, &error["error"], &error["exit_code"]),
            (code, &kind.into(), &code.into())
        );
        assert!(error["message"].is_string(), "{error}");
    }
    let (exit, errors) = fails(&["rm", "/alice/nothing", "/alice/a/file", "/alice/neither"]);
    let kinds: Vec<&str> = errors.iter().filter_map(|error| error["error"].as_str()).collect();
    assert_eq!((exit, kinds), (14, vec!["not_found", "not_found", "partial"]));
}

/// A successful sync exits with 0, reports skipped items and leaves excluded ones alone.
#[test]
fn sync_reports_skipped_and_keeps_excluded() {
    let cluster = Cluster::start_in_one_process().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let work = cluster.work_dir().unwrap();
    let home = work.join("home");
    for folder in ["cache", "docs/build", "docs/cache"] {
        fs::create_dir_all(home.join(folder)).unwrap();
        fs::write(home.join(folder).join("file"), folder).unwrap();
    }
    let _socket = UnixListener::bind(home.join("socket")).unwrap();
    symlink("docs/build/file", home.join("link")).unwrap();
    let source = home.to_str().unwrap();
    let filters = ["--exclude", "cache", "--exclude", "/docs/build", "-x"];
    let sync = |args: &[&str]| {
        let output =
            cluster.run("alice", &[&["sync", "--yes", "--delete"], args].concat()).unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap() + &String::from_utf8(output.stderr).unwrap()
    };
    cluster.coffer("alice", &["mkdir", "-p", "/alice/home/cache"]).unwrap();
    let printed = sync(&[&[source, "/alice/home"], &filters[..]].concat());
    assert!(printed.contains("socket: skipped"), "{printed}");
    let stored = cluster.coffer("alice", &["find", "/alice/home"]).unwrap();
    let expected = ["", "/cache", "/docs", "/link"].map(|path| format!("/alice/home{path}"));
    let stored: BTreeSet<&str> = stored.lines().collect();
    assert_eq!(
        stored,
        expected.iter().map(String::as_str).collect(),
        "what is excluded is not deleted"
    );
    // The reverse sync deletes no excluded item either.
    sync(&[&["/alice/home", source], &filters[..]].concat());
    assert!(home.join("socket").exists() && home.join("docs/cache/file").exists());
    cluster
        .coffer("alice", &["get", "/alice/home/link", work.join("one").to_str().unwrap()])
        .unwrap();
    assert_eq!(fs::read_link(work.join("one")).unwrap().to_str(), Some("docs/build/file"));

    // Restoring from an archive may truncate the mtime to seconds. Sync stores the truncated time once, and still
    // detects a further change within that second.
    let file = home.join("docs/timed");
    fs::write(&file, "same").unwrap();
    let set = |time: Duration| {
        let opened = fs::File::options().write(true).open(&file).unwrap();
        opened.set_modified(SystemTime::UNIX_EPOCH + time).unwrap();
    };
    set(Duration::new(1_700_000_001, 987_654_321));
    sync(&[source, "/alice/home"]);
    set(Duration::from_secs(1_700_000_001));
    assert!(sync(&[source, "/alice/home"]).contains("timed"));
    assert!(!sync(&[source, "/alice/home"]).contains("timed"));
    fs::write(&file, "next").unwrap();
    set(Duration::new(1_700_000_001, 5));
    sync(&[source, "/alice/home"]);
    assert_eq!(cluster.coffer("alice", &["cat", "/alice/home/docs/timed"]).unwrap(), "next");
}

#[test]
fn put_warns_about_changing_file() {
    let cluster = Cluster::start_in_one_process().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let path = cluster.work_dir().unwrap().join("database");
    fs::write(&path, noise(1, 8 << 20)).unwrap();
    let put = || cluster.run("alice", &["put", path.to_str().unwrap(), "/alice/database"]).unwrap();
    let has_warning = |output: &std::process::Output| {
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).contains("changed while it was being read")
    };
    assert!(!has_warning(&put()));
    let is_stored = AtomicBool::new(false);
    let output = std::thread::scope(|scope| {
        scope.spawn(|| {
            let file = fs::File::options().write(true).open(&path).unwrap();
            while !is_stored.load(Ordering::Relaxed) {
                file.write_all_at(b"another row", 0).unwrap();
                std::thread::yield_now();
            }
        });
        let output = put();
        is_stored.store(true, Ordering::Relaxed);
        output
    });
    assert!(has_warning(&output), "{output:?}");
}

/// A waiting command prints the server's address, and `doctor` explains a revoked session.
#[test]
fn waits_and_ended_sessions_are_explained() {
    let mut cluster = Cluster::start_in_one_process().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let mut elsewhere = cluster.command("elsewhere", &["login", "alice"]).unwrap();
    elsewhere.env("COFFER_PASSWORD", password("alice"));
    assert!(elsewhere.output().unwrap().status.success());
    // Session details reach the audit log after a short delay.
    let other = wait_for("the other session", || {
        let sessions = cluster.coffer("alice", &["--json", "session", "list"])?;
        let sessions: Vec<Value> = serde_json::from_str(&sessions)?;
        assert_eq!(sessions.iter().filter(|session| session["this"] == true).count(), 1);
        Ok(sessions.into_iter().find(|session| session["this"] == false))
    });
    let other = other.unwrap();
    cluster.coffer("alice", &["session", "end", &other["id"].as_str().unwrap()[..8]]).unwrap();
    let rejected = cluster.run("elsewhere", &["ls", "/alice"]).unwrap();
    assert_eq!(rejected.status.code(), Some(8), "{rejected:?}");
    let doctor = cluster.run("elsewhere", &["doctor"]).unwrap();
    let printed = String::from_utf8(doctor.stdout).unwrap();
    assert!(printed.contains("rejected the session of alice"), "{printed}");
    assert!(cluster.run("alice", &["ls", "/alice"]).unwrap().status.success());

    cluster.stop().unwrap();
    let mut waiting = cluster.command("alice", &["ls", "/alice"]).unwrap();
    let named = |(name, value): (&OsStr, Option<&OsStr>)| {
        (name == "COFFER_SERVER").then(|| value.unwrap().to_str().unwrap().to_owned())
    };
    let server = waiting.get_envs().find_map(named).unwrap();
    let mut waiting = waiting.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let line = BufReader::new(waiting.stderr.take().unwrap()).lines().next().unwrap().unwrap();
    waiting.kill().unwrap();
    waiting.wait().unwrap();
    assert!(line.starts_with(&format!("waiting for {server}: ")), "{line}");
}

/// An untrusted gateway alone fails immediately. If another listed gateway is still starting, the client waits for it.
#[test]
fn untrusted_gateway_does_not_prevent_failover() {
    let cluster = Cluster::start().unwrap();
    let foreign = Cluster::start_in_one_process().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let list = |servers: &str| {
        let mut command = cluster.command("alice", &["ls", "/"]).unwrap();
        command.env("COFFER_SERVER", servers).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().unwrap()
    };
    let rejected = list(&foreign.address).wait_with_output().unwrap();
    let printed = String::from_utf8(rejected.stderr).unwrap();
    assert!(
        !rejected.status.success() && printed.contains("the cluster's CA certificate"),
        "{printed}"
    );

    cluster.stop_process("gateway").unwrap();
    let mut waiting = list(&format!("{},{}", foreign.address, cluster.address));
    let mut printed = BufReader::new(waiting.stderr.take().unwrap()).lines();
    let first = printed.next().unwrap().unwrap();
    assert!(first.starts_with("waiting for "), "{first}");
    cluster.start_process("gateway", Build::This).unwrap();
    let listed = waiting.wait_with_output().unwrap();
    let printed: Vec<String> = printed.map_while(Result::ok).collect();
    assert!(listed.status.success(), "{printed:?}");
    assert_eq!(String::from_utf8(listed.stdout).unwrap(), "alice/\n");
}
