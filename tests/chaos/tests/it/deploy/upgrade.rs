//! Rolling upgrades under load.

use std::fs;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use coffer_chaos::{Build, Cluster, password, skip, wait_for};
use coffer_metadata_core::state::{CORE_VERSION_MAX, CORE_VERSION_SIGNED};
use serde_json::Value;

use super::stores::{Store, check_files};

/// Whether an earlier build exists, or `scripts/build/previous-build` could build it.
fn is_available(old: Build) -> bool {
    let commit = Command::new("git").args(["cat-file", "-e", old.commit().unwrap()]).output();
    old.binary().is_ok() || commit.is_ok_and(|output| output.status.success())
}

/// Stops the clients on drop, even if the test panics.
struct StopGuard<'a>(&'a AtomicBool);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs `during` while one client of each build puts, renames and reads files, without any failure. Returns the files
/// written.
fn with_clients(
    cluster: &Cluster,
    old: Build,
    prefix: &str,
    during: impl FnOnce(&AtomicUsize),
) -> Vec<(String, String)> {
    let stop = AtomicBool::new(false);
    let done = AtomicUsize::new(0);
    let work = cluster.work_dir().unwrap();
    thread::scope(|scope| {
        let clients: Vec<_> = [("old", old), ("new", Build::This)]
            .into_iter()
            .map(|(label, build)| {
                let (stop, done, local) = (&stop, &done, work.join(label));
                scope.spawn(move || {
                    let mut files = Vec::new();
                    for number in 0.. {
                        if stop.load(Ordering::Relaxed) {
                            break;
                        }
                        let content = format!("{prefix} {label} {number} ").repeat(800);
                        fs::write(&local, &content).unwrap();
                        let first = format!("/alice/{prefix}-{label}-{number}-first");
                        let path = format!("/alice/{prefix}-{label}-{number}");
                        let coffer = |args: &[&str]| {
                            cluster.coffer_with_build(build, "alice", args).unwrap_or_else(
                                |error| {
                                    stop.store(true, Ordering::Relaxed);
                                    panic!("the {label} client: {error}");
                                },
                            )
                        };
                        coffer(&["put", local.to_str().unwrap(), &first]);
                        coffer(&["mv", &first, &path]);
                        assert!(coffer(&["cat", &path]) == content, "{path}");
                        files.push((path, content));
                        done.fetch_add(1, Ordering::Relaxed);
                    }
                    files
                })
            })
            .collect();
        let guard = StopGuard(&stop);
        during(&done);
        drop(guard);
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    })
}

/// Waits until the clients have written four more files.
fn wait_for_progress(done: &AtomicUsize) {
    let target = done.load(Ordering::Relaxed) + 4;
    wait_for("clients to make progress", || {
        Ok((done.load(Ordering::Relaxed) >= target).then_some(()))
    })
    .unwrap();
}

fn core_version(cluster: &Cluster) -> u64 {
    cluster.status("alice").unwrap()["core_version"].as_u64().unwrap()
}

/// Runs this build with Alice's password and the client state of `machine`.
fn run_on(cluster: &Cluster, machine: &str, args: &[&str]) -> Output {
    let mut command = Command::new(Build::This.binary().unwrap());
    let settings = cluster.command(machine, &[]).unwrap();
    command.envs(settings.get_envs().filter_map(|(name, value)| Some((name, value?))));
    command.env("COFFER_PASSWORD", password("alice")).args(args).output().unwrap()
}

fn assert_requires_signed_answers(cluster: &Cluster, new_machine: &str, flags: &[&str]) {
    let output = run_on(cluster, new_machine, &[&["login", "alice"], flags].concat());
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(10), "{message}");
    assert!(message.contains("signed answers are required"), "{message}");
}

fn warns_of_unsigned_answers(cluster: &Cluster) -> bool {
    let output = run_on(cluster, "alice", &["ls", "/alice"]);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).contains("does not sign its answers")
}

/// Checks that clients of both builds read back all files exactly.
fn check_all(cluster: &Cluster, old: Build, files: &[(String, String)]) {
    for (label, build) in [("old", old), ("new", Build::This)] {
        let download_dir = cluster.work_dir().unwrap().join(format!("back-{label}"));
        cluster
            .coffer_with_build(
                build,
                "alice",
                &["get", "-r", "/alice", download_dir.to_str().unwrap()],
            )
            .unwrap();
        assert_eq!(fs::read_dir(&download_dir).unwrap().count(), files.len());
        for (path, content) in files {
            let local = download_dir.join(path.strip_prefix("/alice/").unwrap());
            assert!(&fs::read_to_string(local).unwrap() == content, "{path} by the {label} client");
        }
    }
}

/// Users registered by one build can log in and change their password with the other.
fn check_users(cluster: &Cluster, old: Build) {
    let new = cluster.work_dir().unwrap().join("new-password");
    fs::write(&new, "another long password\n").unwrap();
    let passwd = ["passwd", "--new-password-file", new.to_str().unwrap()];
    for (user, made_by, used_by) in [("bob", old, Build::This), ("carol", Build::This, old)] {
        cluster.coffer_with_build(made_by, user, &["register", user]).unwrap();
        for build in [used_by, made_by] {
            cluster.coffer_with_build(build, user, &["login", user]).unwrap();
            cluster.coffer_with_build(build, user, &["ls", "-l", &format!("/{user}")]).unwrap();
        }
        cluster.coffer_with_build(used_by, user, &passwd).unwrap();
    }
}

/// Creates overwritten, removed and replaced files as dave, with the old build.
fn create_history(cluster: &Cluster, old: Build) {
    let work = cluster.work_dir().unwrap();
    let dave = |args: &[&str]| cluster.coffer_with_build(old, "dave", args).unwrap();
    dave(&["register", "dave"]);
    dave(&["mkdir", "/dave/directory"]);
    for name in ["written-over", "removed", "replaced", "directory/file"] {
        for content in ["first", "second"] {
            let local = work.join("dave");
            fs::write(&local, format!("{content} {name}")).unwrap();
            dave(&["put", local.to_str().unwrap(), &format!("/dave/{name}")]);
        }
    }
    dave(&["cp", "/dave/written-over", "/dave/spare"]);
    dave(&["mv", "/dave/spare", "/dave/replaced"]);
    dave(&["rm", "/dave/removed"]);
    dave(&["rm", "-r", "/dave/directory"]);
}

/// Checks that the new build lists and restores the history from `create_history`.
fn check_history(cluster: &Cluster) {
    let dave = |args: &[&str]| cluster.coffer_with_build(Build::This, "dave", args).unwrap();
    let trash = dave(&["trash", "/dave"]);
    assert!(trash.contains("/dave/removed") && trash.contains("/dave/directory"), "{trash}");
    let items: Value = serde_json::from_str(&dave(&["--json", "trash", "/dave"])).unwrap();
    let items = items.as_array().unwrap();
    let removed = items.iter().find(|item| item["path"] == "/dave/removed").unwrap();
    dave(&["restore", "--version", &format!("@{}", removed["revision"]), "/dave/removed"]);
    dave(&["restore", "/dave/directory"]);
    for name in ["written-over", "removed", "directory/file"] {
        let path = format!("/dave/{name}");
        for (number, content) in [("1", "first"), ("2", "second")] {
            let found = dave(&["cat", "--version", number, &path]);
            assert_eq!(found, format!("{content} {name}"), "version {number}");
        }
    }
    // Version numbers continue when another file is renamed over a name.
    assert_eq!(dave(&["cat", "--version", "3", "/dave/replaced"]), "second written-over");
    let versions: Value =
        serde_json::from_str(&dave(&["--json", "versions", "/dave/replaced"])).unwrap();
    let oldest = versions.as_array().unwrap().last().unwrap();
    assert_eq!(oldest["version"], 1, "{versions}");
    let revision = format!("@{}", oldest["revision"]);
    dave(&["restore", "--version", &revision, "/dave/replaced"]);
    assert_eq!(dave(&["cat", "/dave/replaced"]), "first replaced");
}

/// Upgrades every process from a build of the given core version to this one, in this order, under load.
fn rolling_upgrade((old, old_version): (Build, u64), order: &[&str]) {
    if !is_available(old) {
        check_files(&Store::open(&old.commit().unwrap()[..12], &["alice"]));
        let reason = "the previous release is not in this clone's history; upgraded its stored fixture instead";
        return skip("rolling-upgrade", reason).unwrap();
    }
    let mut cluster = Cluster::start_with_build(old).unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let mut files = with_clients(&cluster, old, "before", wait_for_progress);
    wait_for("the state machine's version to be that of the previous build", || {
        Ok((core_version(&cluster) == old_version).then_some(()))
    })
    .unwrap();
    create_history(&cluster, old);
    let is_unsigned = old_version < CORE_VERSION_SIGNED.into();
    assert_eq!(warns_of_unsigned_answers(&cluster), is_unsigned);
    if is_unsigned {
        assert_requires_signed_answers(&cluster, "laptop", &["--require-signed"]);
    }
    files.extend(with_clients(&cluster, old, "during", |done| {
        let mut old_members = order.iter().filter(|name| name.starts_with("metadata")).count();
        let replace = |name: &str, build| {
            cluster.stop_process(name).unwrap();
            cluster.start_process(name, build).unwrap();
            cluster.wait_until_healthy("alice").unwrap();
            wait_for_progress(done);
        };
        for (index, name) in order.iter().enumerate() {
            replace(name, Build::This);
            if index == 0 {
                // The first process can be downgraded again.
                replace(name, old);
                replace(name, Build::This);
            }
            if is_unsigned && order[index + 1..].contains(&"gateway") {
                assert!(
                    core_version(&cluster) < CORE_VERSION_SIGNED.into(),
                    "with {name} replaced"
                );
            }
            old_members -= usize::from(name.starts_with("metadata"));
            if old_members > 0 {
                assert_eq!(core_version(&cluster), old_version, "with {name} replaced");
            }
        }
        wait_for("the state machine's version to be that of the new build", || {
            Ok((core_version(&cluster) == u64::from(CORE_VERSION_MAX)).then_some(()))
        })
        .unwrap();
        wait_for_progress(done);
    }));
    check_all(&cluster, old, &files);
    assert!(!warns_of_unsigned_answers(&cluster));
    check_users(&cluster, old);
    check_history(&cluster);

    if is_unsigned {
        // A login records in the keyring that answers are signed, so an old gateway cannot downgrade a new client to
        // unsigned answers.
        assert!(run_on(&cluster, "alice", &["login", "alice"]).status.success());
        cluster.stop_process("gateway").unwrap();
        cluster.start_process("gateway", old).unwrap();
        wait_for("the gateway", || Ok(cluster.is_serving("gateway").then_some(()))).unwrap();
        assert_requires_signed_answers(&cluster, "desktop", &[]);
    }

    // Check again after a full restart.
    cluster.stop().unwrap();
    cluster.set_build(Build::This);
    cluster.start_again().unwrap();
    let work = cluster.work_dir().unwrap();
    for label in ["old", "new"] {
        fs::remove_dir_all(work.join(format!("back-{label}"))).unwrap();
    }
    check_all(&cluster, old, &files);
}

/// Upgrades members, then nodes, then the gateway, with one temporary downgrade. No call from a client of either build
/// may fail. Starts from the release without signed answers if that has been built.
/// Proves S47 of docs/semantics.md.
#[test]
fn rolling_upgrade_members_first() {
    rolling_upgrade(
        if Build::Unsigned.binary().is_ok() { (Build::Unsigned, 7) } else { (Build::Previous, 10) },
        &[
            "metadata-1",
            "metadata-2",
            "metadata-3",
            "storage-1",
            "storage-2",
            "storage-3",
            "gateway",
        ],
    );
}

/// Upgrades the gateway, then nodes, then members, starting from the previous release.
/// Proves S47 of docs/semantics.md.
#[test]
fn rolling_upgrade_gateway_first() {
    rolling_upgrade(
        (Build::Previous, 10),
        &[
            "gateway",
            "storage-3",
            "storage-2",
            "storage-1",
            "metadata-3",
            "metadata-2",
            "metadata-1",
        ],
    );
}
