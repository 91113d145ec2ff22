//! Backward compatibility: this build opens the data of earlier releases, written by
//! `scripts/build/make-store-fixture`.
//!
//! A store's addresses are signed, so it runs in its own network namespace, where its ports are always free. The clock
//! of every process is set to shortly after the store was written, so certificates and the trash never expire.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::DirBuilderExt;
use std::process::{Child, Command, Output, Stdio};
use std::time::UNIX_EPOCH;

use coffer_chaos::faults::{Machine, Settings};
use coffer_chaos::networks::Networks;
use coffer_chaos::{coffer_binary, password, wait_for};
use coffer_metadata_core::state::CORE_VERSION_MAX;
use serde_json::{Value, json};
use tempfile::TempDir;

/// The fake clock time at which the script starts writing a fixture, in Unix seconds.
const WRITTEN_AT: i64 = 1_767_225_600;
const OPENED_AT: i64 = WRITTEN_AT + 3600;
const HOST: &str = "host";

/// A copy of a fixture, served by this build.
pub(super) struct Store {
    dev: Child,
    address: String,
    clock: Settings,
    networks: Networks,
    dir: TempDir,
    runtime: TempDir,
    _machine: Machine,
}

impl Store {
    pub(super) fn open(commit: &str, users: &[&str]) -> Self {
        let (dir, runtime) = (TempDir::new().unwrap(), TempDir::new_in("/dev/shm").unwrap());
        let fixture = format!("{}/testdata/store-{commit}.tar.xz", env!("CARGO_MANIFEST_DIR"));
        assert!(
            Command::new("tar")
                .args(["-xJf", &fixture])
                .current_dir(&dir)
                .status()
                .unwrap()
                .success()
        );
        let (machine, networks) = (Machine::new().unwrap(), Networks::of(&[HOST]).unwrap());
        let now = UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed();
        let clock = machine.clock((OPENED_AT - now) * 1000);
        let mut dev = networks.command(HOST, coffer_binary().unwrap()).unwrap();
        dev.args(["dev", "--dir", "cluster"]).current_dir(&dir).envs(clock.clone());
        let dev = dev.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        let mut store =
            Self { dev, address: String::new(), clock, networks, dir, runtime, _machine: machine };
        store.address = BufReader::new(store.dev.stdout.as_mut().unwrap())
            .lines()
            .find_map(|line| Some(line.unwrap().trim().strip_prefix("address")?.trim().to_owned()))
            .expect("the cluster starts");
        for user in users {
            fs::DirBuilder::new().mode(0o700).create(store.runtime.path().join(user)).unwrap();
            store.coffer(user, &format!("login {user}"));
        }
        wait_for("the core version to rise", || {
            Ok((store.json("status")["core_version"] == CORE_VERSION_MAX).then_some(()))
        })
        .unwrap();
        store
    }

    fn run(&self, user: &str, line: &str) -> Output {
        self.networks
            .command(HOST, coffer_binary().unwrap())
            .unwrap()
            .args(line.split(' '))
            .current_dir(&self.dir)
            .envs(self.clock.clone())
            .env("COFFER_SERVER", &self.address)
            .env("COFFER_CA", self.dir.path().join("cluster/ca.pem"))
            .env("COFFER_PASSWORD", password(user))
            .env("XDG_RUNTIME_DIR", self.runtime.path().join(user))
            .env("XDG_STATE_HOME", self.dir.path().join(user))
            .output()
            .unwrap()
    }

    fn coffer(&self, user: &str, line: &str) -> String {
        let output = self.run(user, line);
        assert!(output.status.success(), "{user}: {line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.coffer("alice", &format!("--json {line}"))).unwrap()
    }

    fn assert_reads(&self, user: &str, what: &str, content: &str) {
        assert_eq!(self.coffer(user, &format!("cat {what}")), content, "{user}: {what}");
    }

    fn cannot_read(&self, user: &str, path: &str) {
        let output = self.run(user, &format!("cat {path}"));
        assert!(matches!(output.status.code(), Some(3 | 6)), "{user}: {path}: {output:?}");
    }

    /// Writes a chunked file, which alice then reads.
    fn assert_writes(&self, user: &str, path: &str) {
        let content = format!("{user} {path} {}", digits(2000));
        fs::write(self.dir.path().join("content"), &content).unwrap();
        self.coffer(user, &format!("put content {path}"));
        self.assert_reads("alice", path, &content);
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        let _ = self.dev.kill();
        let _ = self.dev.wait();
    }
}

fn digits(last: u32) -> String {
    (1..=last).map(|number| number.to_string()).collect()
}

/// Checks the files, versions and trash that every fixture has.
pub(super) fn check_files(store: &Store) {
    store.coffer("alice", "get -r /alice copy");
    assert_eq!(store.json("verify /alice")["members"], 3);
    // This proof needs Merkle tree nodes of the log that the earlier release did not store.
    assert!(store.coffer("alice", "proof checkpoint --since 1").starts_with("old 1\n"));
    store.assert_reads("alice", "/alice/chunked", &digits(2001));
    let trash = store.json("trash /alice");
    let deleted = |path: &str| trash.as_array().unwrap().iter().find(|item| item["path"] == path);
    assert!(deleted("/alice/directory").is_some(), "{trash}");
    let revision = &deleted("/alice/removed").unwrap()["revision"];
    store.coffer("alice", &format!("restore --version @{revision} /alice/removed"));
    store.coffer("alice", "restore /alice/directory");
    for name in ["inline", "removed", "directory/file"] {
        store.assert_reads("alice", &format!("/alice/{name}"), &format!("second {name}"));
        store.assert_reads(
            "alice",
            &format!("--version 1 /alice/{name}"),
            &format!("first {name}"),
        );
    }
    store.assert_reads("alice", "/alice/replaced", "spare");
    let versions = store.json("versions /alice/replaced");
    let revision = &versions.as_array().unwrap().last().unwrap()["revision"];
    store.coffer("alice", &format!("restore --version @{revision} /alice/replaced"));
    store.assert_reads("alice", "/alice/replaced", "first replaced");
    for path in ["/alice/inline", "/alice/chunked", "/alice/directory/new"] {
        store.assert_writes("alice", path);
    }
    store.assert_reads("alice", "--version 1 /alice/chunked", &digits(2000));
}

#[test]
fn core_version_3_store_opens() {
    if !Networks::is_possible().unwrap() {
        return;
    }
    let store = Store::open("dc4152db67e1", &["alice"]);
    // Version numbers keep the meaning they had in that release.
    store.assert_reads("alice", "--version 1 /alice/replaced", "spare");
    check_files(&store);
    check_purge(&store);
}

/// The history of an earlier release can be purged.
fn check_purge(store: &Store) {
    store.coffer("alice", "cluster set purge-hold 0s --dir cluster");
    store.coffer("alice", "purge --yes /alice");
    wait_for("the purge", || Ok((store.json("purge --list") == json!([])).then_some(()))).unwrap();
    let quota = store.json("quota");
    assert!(quota["version_bytes"] == 0 && quota["trash_bytes"] == 0, "{quota}");
    store.coffer("alice", "check /alice");
    store.coffer("alice", "verify /alice");
    wait_for("the members to find their states equal", || {
        let is_compared = |member: &Value| member["state_compared_ms"].as_u64() > Some(0);
        Ok(store.json("status")["members"]
            .as_array()
            .unwrap()
            .iter()
            .all(is_compared)
            .then_some(()))
    })
    .unwrap();
    store.cannot_read("alice", "--version 1 /alice/chunked");
}

#[test]
fn core_version_7_store_opens() {
    check_sharing("71323e64ff66");
}

#[test]
fn core_version_8_store_opens() {
    check_sharing("14f6e99929c3");
}

#[test]
fn core_version_9_store_opens() {
    check_sharing("f3401c00682e");
}

#[test]
fn core_version_10_store_opens() {
    check_sharing("90ba2068eba5");
}

#[test]
fn core_version_11_store_opens() {
    check_sharing("bb5346516e8e");
}

fn check_sharing(commit: &str) {
    if !Networks::is_possible().unwrap() {
        return;
    }
    let store = Store::open(commit, &["alice", "bob", "carol", "dave"]);
    // The session that wrote the store is still open, and the upgrade has indexed it.
    assert_eq!(store.json("session list").as_array().unwrap().len(), 2);
    for (users, what, content) in [
        ("alice bob", "/alice/project/file", "rotated"),
        ("alice bob", "--version 1 /alice/project/file", "project"),
        ("alice bob carol", "/alice/project/nested/file", "nested"),
        ("alice bob carol", "/alice/project/nested/by-carol", "carol"),
        ("alice bob carol", "/alice/project/delegated/file", "delegated"),
        ("alice bob carol", "/alice/project/delegated/by-carol", "carol"),
        ("alice carol", "/alice/project/restricted/file", "restricted"),
        ("alice", "/alice/new-name/file", "old-name"),
        ("carol", "/alice/old-name/file", "old-name"),
        ("alice dave", "/alice/single", "single"),
        ("alice bob", "/alice/for-team/file", "for-team"),
        ("alice bob", "/team/before", "before"),
        ("alice bob", "/team/after", "after"),
        ("alice dave", "/alice/public/talk/file", "talk"),
    ] {
        users.split(' ').for_each(|user| store.assert_reads(user, what, content));
    }
    store.cannot_read("bob", "/alice/project/restricted/file");
    store.cannot_read("dave", "/alice/project/file");
    store.cannot_read("dave", "/team/after");
    for (user, line, expected) in [
        ("carol", "shared", "/alice/project/delegated"),
        ("alice", "shared --by-me", "/alice/project/nested"),
        ("alice", "access /alice/project/delegated", "carol"),
        ("bob", "group members team", "alice"),
        ("dave", "search storage", "/alice/public/talk"),
        ("alice", "inbox --from bob", "Thanks for the talk"),
    ] {
        let output = store.coffer(user, line);
        assert!(output.contains(expected), "{user}: {line}: {output}");
    }
    // A file that an earlier release replaced counts as a version of the file that replaced it, so purging the trash
    // keeps it.
    store.coffer("alice", "cluster set purge-hold 0s --dir cluster");
    store.coffer("alice", "purge --yes --trash /alice/replaced");
    wait_for("the purge", || Ok((store.json("purge --list") == json!([])).then_some(()))).unwrap();
    check_files(&store);

    store.assert_writes("carol", "/alice/project/nested/file");
    store.assert_writes("carol", "/alice/project/delegated/file");
    store.assert_writes("bob", "/alice/for-team/file");
    store.assert_writes("alice", "/alice/new-name/file");
    store.coffer("alice", "unshare /alice/project bob");
    store.assert_writes("alice", "/alice/project/delegated/file");
    store.cannot_read("bob", "/alice/project/delegated/file");
    store.coffer("alice", "group add team carol");
    store.assert_reads("carol", "/team/before", "before");
    store.assert_writes("carol", "/team/before");
    store.coffer("bob", "send alice --text again");
    check_purge(&store);
}
