//! Adding, draining and replacing servers under load, without failed operations or data loss.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coffer_chaos::{Cluster, noise, wait_for};
use coffer_client::{NoProgress, PutOptions, Session};
use coffer_model::name::RemotePath;
use coffer_proto::v1::{GetStatusResponse, NodeStatus};

/// The number of files that a worker overwrites and reads back.
const FILES: u64 = 20;

/// A background workload of continuous writes and reads.
pub(crate) struct Worker {
    stop: Arc<AtomicBool>,
    done: tokio::task::JoinHandle<WorkerReport>,
}

/// A worker's failures, and the expected content of each file.
#[derive(Default)]
pub(crate) struct WorkerReport {
    pub(crate) failures: Vec<String>,
    pub(crate) content: BTreeMap<u64, Vec<u8>>,
}

pub(crate) fn path(file: u64) -> RemotePath {
    format!("/alice/file-{file}").parse().unwrap()
}

/// Distinct content for each round, too large to be stored inline.
pub(crate) fn content_of(round: u64) -> Vec<u8> {
    noise(round, 40_000)
}

/// The minimum number of rounds, even if stopped early.
const ROUNDS_MIN: u64 = 50;

impl Worker {
    pub(crate) fn start(session: Session) -> Self {
        Self::with_pause(session, Duration::from_millis(5))
    }

    /// Starts a worker that pauses after each round.
    pub(crate) fn with_pause(session: Session, pause: Duration) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let done = tokio::spawn(async move {
            let mut report = WorkerReport::default();
            let mut round = 0;
            // A slow machine takes longer, but does the same minimum of work.
            while !stopped.load(Ordering::Relaxed) || round < ROUNDS_MIN {
                round += 1;
                let file = round % FILES;
                let content = content_of(round);
                let (source, options) = (Cursor::new(content.clone()), PutOptions::standard());
                let name = Path::new("content");
                match session.put(Box::new(source), name, &path(file), &options, &NoProgress).await
                {
                    Ok(_) => {
                        report.content.insert(file, content);
                    }
                    Err(error) => report.failures.push(format!("put in round {round}: {error}")),
                }
                // Read a file from an earlier round.
                let earlier_file = (round * 7) % FILES;
                if let Some(expected) = report.content.get(&earlier_file) {
                    match session.read_range(&path(earlier_file), None, 0, u64::MAX).await {
                        Ok(found) if found == *expected => {}
                        Ok(_) => report.failures.push(format!("round {round}: other content")),
                        Err(error) => {
                            report.failures.push(format!("get in round {round}: {error}"))
                        }
                    }
                }
                tokio::time::sleep(pause).await;
            }
            report
        });
        Self { stop, done }
    }

    pub(crate) async fn stop(self) -> WorkerReport {
        self.stop.store(true, Ordering::Relaxed);
        self.done.await.unwrap()
    }
}

pub(crate) fn run_as_operator(cluster: &Cluster, args: &[&str]) -> String {
    let dir = cluster.cluster_dir();
    let args = [args, &["--dir", dir.to_str().unwrap()]].concat();
    cluster.coffer("operator", &args).unwrap()
}

/// Whether every node has verified that it holds all chunks that the current layout assigns to it.
pub(crate) fn is_proven(status: &GetStatusResponse) -> bool {
    let proven = |node: &NodeStatus| node.proven_layout == status.layout_version;
    status.former_layouts == 0 && status.nodes.iter().filter(|node| node.in_layout).all(proven)
}

/// Proves S25 of docs/semantics.md.
#[test]
fn nodes_are_added_and_removed_under_load() {
    let cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let session = runtime.block_on(cluster.log_in("alice", "worker")).unwrap();
    let watcher = runtime.block_on(cluster.log_in("alice", "watcher")).unwrap();
    let status = || runtime.block_on(watcher.status()).unwrap();
    let worker = runtime.block_on(async { Worker::start(session) });

    // Add a node, then remove one.
    run_as_operator(&cluster, &["node", "add", "--wait"]);
    assert!(is_proven(&status()));
    let rejected = cluster.run(
        "operator",
        &["node", "remove", "storage-1", "--dir", cluster.cluster_dir().to_str().unwrap()],
    );
    let rejected = String::from_utf8(rejected.unwrap().stderr).unwrap();
    assert!(rejected.contains("coffer node drain storage-1"), "{rejected}");
    run_as_operator(&cluster, &["node", "drain", "storage-1", "--wait"]);
    run_as_operator(&cluster, &["node", "remove", "storage-1"]);
    // A node is lost permanently, and its partitions move to a new one.
    cluster.kill("storage-2").unwrap();
    run_as_operator(&cluster, &["node", "add", "--no-layout"]);
    run_as_operator(&cluster, &["node", "drain", "storage-2", "--wait"]);
    run_as_operator(&cluster, &["node", "remove", "storage-2"]);

    let now = status();
    assert!(is_proven(&now), "{now:#?}");
    assert_eq!(now.nodes.len(), 3);
    assert!(now.nodes.iter().all(|node| node.reachable), "{now:#?}");
    let report = runtime.block_on(worker.stop());
    assert_eq!(report.failures, Vec::<String>::new());
    wait_for("the last third copies", || {
        Ok(status().nodes.iter().all(|node| node.missing_chunks == 0).then_some(()))
    })
    .unwrap();
    // All data is readable without the two removed nodes.
    let session = runtime.block_on(cluster.log_in("alice", "reader")).unwrap();
    for (file, expected) in &report.content {
        let found = runtime.block_on(session.read_range(&path(*file), None, 0, u64::MAX)).unwrap();
        assert_eq!(&found, expected, "file {file}");
    }
}

/// Proves S26 of docs/semantics.md.
#[test]
fn zone_loss_causes_no_errors() {
    let cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    for _ in 0..3 {
        run_as_operator(&cluster, &["node", "add", "--no-layout"]);
    }
    for (number, zone) in (1..).zip(["a", "a", "b", "b", "c", "c"]) {
        run_as_operator(&cluster, &["node", "set", &format!("storage-{number}"), "--zone", zone]);
    }
    run_as_operator(&cluster, &["layout", "apply", "--wait"]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let session = runtime.block_on(cluster.log_in("alice", "worker")).unwrap();
    let watcher = runtime.block_on(cluster.log_in("alice", "watcher")).unwrap();
    let status = || runtime.block_on(watcher.status()).unwrap();
    let worker = runtime.block_on(async { Worker::start(session) });
    let file = cluster.work_dir().unwrap().join("file");
    std::fs::write(&file, content_of(99)).unwrap();
    cluster.coffer("alice", &["put", file.to_str().unwrap(), "/alice/before"]).unwrap();

    cluster.kill("storage-5").unwrap();
    cluster.kill("storage-6").unwrap();
    cluster.coffer("alice", &["put", file.to_str().unwrap(), "/alice/after"]).unwrap();
    wait_for("the members to miss both nodes", || {
        let unreachable = status().nodes.iter().filter(|node| !node.reachable).count();
        Ok((unreachable == 2).then_some(()))
    })
    .unwrap();
    for path in ["/alice/before", "/alice/after"] {
        assert_eq!(get(&cluster, path), content_of(99), "{path}");
    }
    let report = runtime.block_on(worker.stop());
    assert_eq!(report.failures, Vec::<String>::new());
}

pub(crate) fn get(cluster: &Cluster, path: &str) -> Vec<u8> {
    let target = cluster.work_dir().unwrap().join("got");
    let target = target.to_str().unwrap();
    cluster.coffer("alice", &["get", "--force", path, target]).unwrap();
    std::fs::read(Path::new(target)).unwrap()
}

/// Proves S27 of docs/semantics.md.
#[test]
fn member_with_lost_volume_is_replaced() {
    let cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let file = cluster.work_dir().unwrap().join("file");
    std::fs::write(&file, content_of(1)).unwrap();
    cluster.coffer("alice", &["put", file.to_str().unwrap(), "/alice/one"]).unwrap();
    let lost = cluster.leader("alice").unwrap();
    cluster.kill(&lost).unwrap();
    std::fs::remove_dir_all(cluster.cluster_dir().join(&lost).join("data")).unwrap();

    run_as_operator(&cluster, &["member", "replace", &lost]);
    wait_for("the new member to become a voter", || {
        let status = cluster.status("alice")?;
        let members = status["members"].as_array().unwrap().clone();
        let all_voters = members.iter().all(|it| it["reachable"] == true && it["voter"] == true);
        Ok((members.len() == 3 && all_voters).then_some(()))
    })
    .unwrap();
    cluster.coffer("alice", &["put", file.to_str().unwrap(), "/alice/two"]).unwrap();
    // With another original member down, the majority depends on the new one.
    let processes = cluster.processes().unwrap();
    let others: Vec<&String> = processes.iter().filter(|it| it.starts_with("metadata")).collect();
    assert_eq!(others.len(), 3);
    cluster.kill(others[0]).unwrap();
    cluster.coffer("alice", &["put", file.to_str().unwrap(), "/alice/three"]).unwrap();
    for path in ["/alice/one", "/alice/two", "/alice/three"] {
        assert_eq!(get(&cluster, path), content_of(1), "{path}");
    }
    // Without a majority, reads and writes fail.
    cluster.kill(others[1]).unwrap();
    let rejected = cluster.run("alice", &["cat", "/alice/one"]).unwrap();
    assert_eq!(rejected.status.code(), Some(9), "{}", String::from_utf8_lossy(&rejected.stderr));
    let rejected = cluster.run("alice", &["mkdir", "/alice/new"]).unwrap();
    assert_eq!(rejected.status.code(), Some(9), "{}", String::from_utf8_lossy(&rejected.stderr));
}
