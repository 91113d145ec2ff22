//! Process crashes and disk failures under load.

use std::fs;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use coffer_chaos::faults::{Failure, Machine, Settings};
use coffer_chaos::{Build, Cluster, wait_for};
use rustix::process::Signal;

/// Runs `during` while four writers put numbered files whose names start with `prefix`. Returns the acknowledged files.
pub(crate) fn with_writers(
    cluster: &Cluster,
    prefix: &str,
    during: impl FnOnce(&AtomicUsize),
) -> Vec<(String, String)> {
    let stop = AtomicBool::new(false);
    let acknowledged = AtomicUsize::new(0);
    let work = cluster.work_dir().unwrap();
    thread::scope(|scope| {
        let writers: Vec<_> = (0..4)
            .map(|writer| {
                let (stop, acknowledged, work) = (&stop, &acknowledged, &work);
                scope.spawn(move || {
                    let mut done = Vec::new();
                    for number in 0.. {
                        if stop.load(Ordering::Relaxed) {
                            break;
                        }
                        let content = format!("writer {writer} file {number} ").repeat(500);
                        let local = work.join(format!("w{writer}"));
                        fs::write(&local, &content).unwrap();
                        let remote = format!("/alice/{prefix}-w{writer}-{number}");
                        // No put may fail: the client retries through the fault.
                        cluster
                            .coffer("alice", &["put", local.to_str().unwrap(), &remote])
                            .unwrap();
                        done.push((remote, content));
                        acknowledged.fetch_add(1, Ordering::Relaxed);
                    }
                    done
                })
            })
            .collect();
        during(&acknowledged);
        stop.store(true, Ordering::Relaxed);
        writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect()
    })
}

/// Waits until `more` further files were acknowledged.
pub(crate) fn wait_for_progress(acknowledged: &AtomicUsize, more: usize) {
    let target = acknowledged.load(Ordering::Relaxed) + more;
    wait_for("writers to make progress", || {
        Ok((acknowledged.load(Ordering::Relaxed) >= target).then_some(()))
    })
    .unwrap();
}

pub(crate) fn check_all(cluster: &Cluster, files: &[(String, String)]) {
    assert!(!files.is_empty());
    let downloaded = cluster.work_dir().unwrap().join("back");
    let _ = fs::remove_dir_all(&downloaded);
    cluster.coffer("alice", &["get", "-r", "/alice", downloaded.to_str().unwrap()]).unwrap();
    for (remote, content) in files {
        let local = downloaded.join(remote.strip_prefix("/alice/").unwrap());
        assert_eq!(&fs::read_to_string(&local).unwrap(), content, "{remote}");
    }
}

/// Proves S19, S23 of docs/semantics.md.
#[test]
fn killed_leader_loses_no_acknowledged_write() {
    let cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let files = with_writers(&cluster, "file", |acknowledged| {
        wait_for_progress(acknowledged, 8);
        let leader = cluster.leader("alice").unwrap();
        cluster.kill(&leader).unwrap();
        wait_for_progress(acknowledged, 16);
    });
    check_all(&cluster, &files);
}

/// Proves S18, S21 of docs/semantics.md.
#[test]
fn killed_storage_node_catches_up() {
    let mut cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let files = with_writers(&cluster, "file", |acknowledged| {
        wait_for_progress(acknowledged, 8);
        cluster.kill("storage-1").unwrap();
        wait_for_progress(acknowledged, 16);
    });
    check_all(&cluster, &files);

    cluster.kill_everything().unwrap();
    cluster.start_again().unwrap();
    wait_for("storage-1 to have all chunks", || {
        let status = cluster.status("alice")?;
        let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
        let complete = nodes.len() == 3
            && nodes.iter().all(|node| {
                node["reachable"] == true
                    && node["missing_chunks"] == 0
                    && node["chunks"] == nodes[0]["chunks"]
            })
            && nodes[0]["chunks"].as_u64() >= Some(files.len() as u64);
        Ok(complete.then_some(()))
    })
    .unwrap();
    // After the other two are killed, this node alone must have all data.
    cluster.kill("storage-2").unwrap();
    cluster.kill("storage-3").unwrap();
    check_all(&cluster, &files);
}

/// Proves S18, S19 of docs/semantics.md.
#[test]
fn full_crash_loses_no_acknowledged_write() {
    let mut cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let files = with_writers(&cluster, "file", |acknowledged| wait_for_progress(acknowledged, 30));
    cluster.kill_everything().unwrap();
    cluster.start_again().unwrap();
    check_all(&cluster, &files);
}

/// Proves S23 of docs/semantics.md.
#[test]
fn hung_storage_node_does_not_block_writes() {
    let cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let files = with_writers(&cluster, "file", |acknowledged| {
        wait_for_progress(acknowledged, 4);
        cluster.signal("storage-3", Signal::STOP).unwrap();
        wait_for_progress(acknowledged, 20);
        cluster.signal("storage-3", Signal::CONT).unwrap();
    });
    check_all(&cluster, &files);
}

/// Doubles the file size until a put can be killed before it commits.
///
/// Proves S4 of docs/semantics.md.
#[test]
fn interrupted_put_resumes() {
    let cluster = Cluster::start_with_env(0, &[("COFFER_STORAGE__REPORT_EVERY", "50ms")]).unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let interrupted =
        [24, 48, 96, 192, 384].into_iter().any(|mib| interrupt_and_resume_put(&cluster, mib));
    assert!(interrupted, "every put was done before it could be killed");
}

/// Kills a put of `mib` MiB and repeats it. Returns whether it was interrupted before its commit, and resumed.
fn interrupt_and_resume_put(cluster: &Cluster, mib: u32) -> bool {
    let work = cluster.work_dir().unwrap();
    let (file, downloaded) = (work.join("file"), work.join("back"));
    let content: Vec<u8> = (0..mib << 20)
        .map(|offset| (offset >> 10) as u8 ^ (offset >> 16) as u8 ^ (offset >> 24) as u8)
        .collect();
    fs::write(&file, &content).unwrap();
    let (file, remote) = (file.to_str().unwrap(), format!("/alice/of-{mib}"));
    // Chunks per node, in descending order.
    let chunks_stored = || -> Vec<u64> {
        let status = cluster.status("alice").unwrap();
        let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
        let mut stored: Vec<u64> =
            nodes.iter().filter_map(|node| node["chunks"].as_u64()).collect();
        stored.sort_unstable_by(|one, other| other.cmp(one));
        stored
    };

    let before = chunks_stored();
    let mut child = cluster.spawn("alice", &["put", file, &remote]).unwrap();
    wait_for("some of the file to be on two nodes, or the put to be done", || {
        let is_on_two_nodes =
            chunks_stored().get(1) >= before.first().map(|most| most + 4).as_ref();
        Ok((is_on_two_nodes || child.try_wait()?.is_some()).then_some(()))
    })
    .unwrap();
    // The put may have finished already.
    let _ = child.kill();
    let killed = !child.wait().unwrap().success();
    let report = cluster.coffer("alice", &["put", file, &remote, "--json"]).unwrap();
    let report: serde_json::Value = serde_json::from_str(&report).unwrap();
    let number = |key: &str| report[key].as_u64().unwrap();
    let (sent, skipped, version) =
        (number("chunks_sent"), number("chunks_skipped"), number("version"));
    cluster.coffer("alice", &["get", &remote, downloaded.to_str().unwrap()]).unwrap();
    assert!(fs::read(&downloaded).unwrap() == content);
    fs::remove_file(&downloaded).unwrap();
    // If the first put completed, the second creates version 2. If it was killed just after its commit, nothing is left
    // to send. Otherwise the second put resumes it.
    let resumed = killed && version == 1 && sent + skipped > 0;
    if version == 2 || resumed {
        assert_eq!(sent + skipped, u64::from(mib), "{report}");
    }
    if resumed {
        assert!(skipped > 0, "what was durable was sent again: {report}");
    }
    let copies = |stored: &[u64]| stored.iter().sum::<u64>();
    assert!(copies(&chunks_stored()) <= copies(&before) + version * 3 * u64::from(mib));
    resumed
}

/// Maximum elections to get the wanted leader. A stopping leader hands over to the up-to-date member with the lowest
/// ID, which can vary on a busy machine.
const ELECTIONS_MAX: usize = 30;

/// Restarts the leader until `member` is the leader (if `should_lead`) or a follower. `member` must have the lowest ID.
pub(crate) fn force_leadership(
    cluster: &Cluster,
    member: &str,
    should_lead: bool,
    settings: &dyn Fn(&str) -> Settings,
) {
    for _ in 0..ELECTIONS_MAX {
        let leader = cluster.leader("alice").unwrap();
        if (leader == member) == should_lead {
            return;
        }
        cluster.stop_process(&leader).unwrap();
        cluster.start_process_with_env(&leader, Build::This, &settings(&leader)).unwrap();
        cluster.wait_until_healthy("alice").unwrap();
    }
    panic!("after {ELECTIONS_MAX} elections the wrong member still leads");
}

/// Fails a member's disk under load. The member logs the error and exits, no client call fails, and it rejoins once the
/// disk works.
fn check_member_disk_failure(failure: Failure, should_lead: bool, expected_error: &str) {
    let machine = Machine::new().unwrap();
    machine.fail(None).unwrap();
    let mut cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    // Open files are matched by their canonical path.
    let folder = |name: &str| cluster.cluster_dir().canonicalize().unwrap().join(name).join("data");
    let members = cluster.members().unwrap();
    let [faulty, other, ..] = members.as_slice() else { panic!("{members:?}") };
    // Only one member has the faulty disk.
    let settings = |name: &str| match name == faulty {
        true => machine.volume(&folder(name)),
        false => Settings::new(),
    };
    cluster.stop_process(faulty).unwrap();
    cluster.start_process_with_env(faulty, Build::This, &settings(faulty)).unwrap();
    cluster.wait_until_healthy("alice").unwrap();
    force_leadership(&cluster, faulty, should_lead, &settings);

    let files = with_writers(&cluster, "file", |acknowledged| {
        wait_for_progress(acknowledged, 8);
        machine.fail(Some(failure)).unwrap();
        let exit_status = cluster.wait_process(faulty).unwrap();
        assert!(!exit_status.success(), "{exit_status}");
        let log = cluster.log(faulty).unwrap();
        let last: Vec<&str> = log.lines().rev().take(20).collect();
        let is_logged =
            last.iter().any(|line| line.contains("poisoned") && line.contains(expected_error));
        assert!(is_logged, "it does not say what failed: {last:#?}");
        wait_for_progress(acknowledged, 16);
        // While the fault lasts, a restart fails without affecting clients.
        cluster.start_process_with_env(faulty, Build::This, &settings(faulty)).unwrap();
        assert!(!cluster.wait_process(faulty).unwrap().success());
        wait_for_progress(acknowledged, 8);
    });
    check_all(&cluster, &files);

    machine.fail(None).unwrap();
    cluster.start_process(faulty, Build::This).unwrap();
    cluster.wait_until_healthy("alice").unwrap();
    // The repaired member has caught up: with another member down, the quorum depends on it.
    cluster.kill(other).unwrap();
    let more = with_writers(&cluster, "more", |acknowledged| wait_for_progress(acknowledged, 8));
    check_all(&cluster, &more);
    cluster.kill_everything().unwrap();
    cluster.start_again().unwrap();
    check_all(&cluster, &files);
}

/// A follower with a full disk exits, loses nothing, and rejoins when there is space.
/// Proves S49 of docs/semantics.md.
#[test]
fn member_with_full_disk_exits_and_rejoins() {
    check_member_disk_failure(Failure::Full, false, "No space left on device");
}

/// A leader whose sync fails does not acknowledge the write, and exits. All acknowledged writes survive a later crash
/// of the whole cluster.
/// Proves S49 of docs/semantics.md.
#[test]
fn leader_with_failed_sync_exits_and_rejoins() {
    check_member_disk_failure(Failure::Sync, true, "Input/output error");
}
