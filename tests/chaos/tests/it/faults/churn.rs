//! Resource leak test: files are created, changed, moved and removed with a retention of seconds. Only the documented
//! quantities may grow.
//!
//! `COFFER_CHURN_MINUTES`, or `make soak-churn MINUTES=…`, sets a longer duration.

#![allow(clippy::print_stderr)]

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use coffer_chaos::{Build, Cluster, noise, wait_for};
use coffer_client::{PutOptions, Session};
use coffer_proto::v1::GetStatusResponse;
use tokio::runtime::Runtime;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

const MEMBERS: [&str; 3] = ["metadata-1", "metadata-2", "metadata-3"];
const NODES: [&str; 3] = ["storage-1", "storage-2", "storage-3"];

const WORKERS: u64 = 6;
/// Live files per worker.
const LIVE_FILES: u64 = 8;
/// One file in this many is too large to be stored inline.
const CHUNKED_EVERY: u64 = 4;
const CHUNKED_BYTES: usize = 48 << 10;
const DEFAULT_DURATION: Duration = Duration::from_secs(30);

/// Limits that the test configures.
const SEGMENT_BYTES: u64 = 4 * MIB;
const DEAD_PERCENT: u64 = 50;
const LOG_ENTRIES_MAX: u64 = 500;
/// Size limit of a storage node's index: its write-ahead log and uncompacted rows.
const INDEX_BYTES_MAX: u64 = 64 * MIB;
/// Tolerance between two measurements of a member's disk, for Raft entries and uncompacted rows.
const DISK_TOLERANCE_BYTES: u64 = 8 * MIB;
/// Permanent growth of the operation log per entry and per op; see "What grows" in docs/scale.md.
const ENTRY_BYTES: u64 = 200;
const OP_BYTES: u64 = 330;
/// Tolerance for memory growth, because caches and buffers are not yet full at the first measurement.
const MEMORY_TOLERANCE_PERCENT: u64 = 20;
const MEMORY_TOLERANCE_BYTES: u64 = 24 * MIB;
/// Tolerance for descriptors other than data files, such as connections.
const DESCRIPTOR_TOLERANCE: usize = 24;
/// Limit on a process's open data files: RocksDB's and segments.
const FILES_MAX: usize = 600;

fn churn_time() -> Duration {
    let minutes = std::env::var("COFFER_CHURN_MINUTES").ok();
    let minutes: Option<u64> = minutes.map(|text| text.parse().expect("a number of minutes"));
    minutes.map_or(DEFAULT_DURATION, |minutes| Duration::from_secs(minutes * 60))
}

/// Creates, overwrites, renames and removes files until stopped, then removes everything. Counts ops in `done`.
async fn work(
    session: Session,
    worker: u64,
    round: u64,
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
) {
    let options = PutOptions::standard();
    let count_ops = |ops| done.fetch_add(ops, Ordering::Relaxed);
    let home = format!("/alice/{worker}-{round}");
    let path = |name: &str| format!("{home}/{name}").parse().unwrap();
    session.mkdir(&home.parse().unwrap(), false).await.unwrap();
    count_ops(1);
    let mut number = 0;
    while !stop.load(Ordering::Relaxed) {
        number += 1;
        let seed = (worker << 40) | (round << 32) | number;
        let bytes = if number.is_multiple_of(CHUNKED_EVERY) { CHUNKED_BYTES } else { 1000 };
        let name = path(&format!("file-{number}"));
        session.put_bytes(&noise(seed, bytes), &name, &options).await.unwrap();
        session.put_bytes(&noise(!seed, bytes), &name, &options).await.unwrap();
        count_ops(2);
        let moved = path(&format!("moved-{number}"));
        session.rename(&name, &moved).await.unwrap();
        count_ops(1);
        if number.is_multiple_of(LIVE_FILES) {
            let directory = path(&format!("directory-{number}"));
            session.mkdir(&directory, false).await.unwrap();
            let below = format!("{directory}/below").parse().unwrap();
            session.put_bytes(b"below", &below, &options).await.unwrap();
            session.remove(&directory, true).await.unwrap();
            count_ops(3);
        }
        if number > LIVE_FILES {
            session.remove(&path(&format!("moved-{}", number - LIVE_FILES)), false).await.unwrap();
            count_ops(1);
        }
    }
    session.remove(&home.parse().unwrap(), true).await.unwrap();
    count_ops(1);
}

struct ChurnCluster {
    cluster: Cluster,
    runtime: Runtime,
    session: Session,
    rounds: u64,
}

impl ChurnCluster {
    fn start() -> Self {
        let cluster = Cluster::start_with_env(
            0,
            &[
                ("COFFER_METADATA__LOG__ENTRIES_MAX", &LOG_ENTRIES_MAX.to_string()),
                ("COFFER_STORAGE__HOLD", "15s"),
                ("COFFER_STORAGE__KEEP_PURGED", "0s"),
                ("COFFER_STORAGE__REPORT_EVERY", "200ms"),
                ("COFFER_STORAGE__COMPARE_EVERY", "2s"),
                ("COFFER_STORAGE__COMPACT_EVERY", "1s"),
                ("COFFER_STORAGE__COMPACT_DEAD_PERCENT", &DEAD_PERCENT.to_string()),
                ("COFFER_STORAGE__SEGMENT_BYTES", &SEGMENT_BYTES.to_string()),
            ],
        )
        .unwrap();
        cluster.coffer("alice", &["register", "alice"]).unwrap();
        let dir = cluster.cluster_dir();
        let order = ["order", "retention", "1s", "--dir", dir.to_str().unwrap()];
        cluster.coffer("operator", &order).unwrap();
        let runtime = Runtime::new().unwrap();
        let session = runtime.block_on(cluster.log_in("alice", "watcher")).unwrap();
        Self { cluster, runtime, session, rounds: 0 }
    }

    /// Runs all workers for this long.
    fn churn(&mut self, time: Duration, done: &Arc<AtomicU64>) {
        self.rounds += 1;
        let stop = Arc::new(AtomicBool::new(false));
        let workers: Vec<_> = (0..WORKERS)
            .map(|worker| {
                let working = work(
                    self.session.clone(),
                    worker,
                    self.rounds,
                    Arc::clone(&stop),
                    Arc::clone(done),
                );
                self.runtime.spawn(working)
            })
            .collect();
        thread::sleep(time);
        stop.store(true, Ordering::Relaxed);
        for worker in workers {
            self.runtime.block_on(worker).unwrap();
        }
    }

    fn status(&self) -> GetStatusResponse {
        self.runtime.block_on(self.session.status()).unwrap()
    }

    /// Waits for purging and garbage collection, and returns each member's disk usage. Restarts the members first,
    /// which empties their write-ahead logs.
    fn settled_disk_usage(&self) -> BTreeMap<&'static str, u64> {
        wait_for("what was removed to be purged", || {
            Ok((self.status().deleted_inodes == 0).then_some(()))
        })
        .unwrap();
        wait_for("garbage collection", || {
            Ok(self.status().nodes.iter().all(|node| node.used_bytes == 0).then_some(()))
        })
        .unwrap();
        for member in MEMBERS {
            self.cluster.stop_process(member).unwrap();
            self.cluster.start_process(member, Build::This).unwrap();
            self.cluster.wait_until_healthy("alice").unwrap();
        }
        MEMBERS.into_iter().map(|member| (member, self.steady_disk(member))).collect()
    }

    /// A member's disk usage once it is stable.
    fn steady_disk(&self, name: &str) -> u64 {
        let (mut last, mut since) = (0, Instant::now());
        wait_for("a member's disk usage to settle", || {
            let now = self.disk(name, "");
            if now.abs_diff(last) > 64 * KIB {
                (last, since) = (now, Instant::now());
            }
            Ok((since.elapsed() > Duration::from_secs(3)).then_some(now))
        })
        .unwrap()
    }

    fn disk(&self, name: &str, below: &str) -> u64 {
        disk_bytes(&self.cluster.cluster_dir().join(name).join("data").join(below))
    }

    fn resource_usage(&self) -> BTreeMap<String, ResourceUsage> {
        let names = self.cluster.processes().unwrap();
        names.into_iter().map(|name| (name.clone(), self.resource_usage_of(&name))).collect()
    }

    fn resource_usage_of(&self, name: &str) -> ResourceUsage {
        let pid = self.cluster.pid(name).unwrap().as_raw_nonzero();
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
        let kib: u64 = line.trim().trim_end_matches("kB").trim().parse().unwrap();
        let volume = self.cluster.cluster_dir().join(name).join("data");
        let targets = fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
        // A descriptor may be closed concurrently.
        let targets = targets.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
        let (files, others): (Vec<_>, Vec<_>) =
            targets.partition(|target| target.starts_with(&volume));
        ResourceUsage { memory: kib * KIB, files: files.len(), others: others.len() }
    }
}

/// Memory and descriptors of a process.
#[derive(Clone, Copy, Debug)]
struct ResourceUsage {
    memory: u64,
    /// Open files on the process's volume.
    files: usize,
    /// Other descriptors, such as connections.
    others: usize,
}

/// The number of calls in the cluster's audit logs, and the denied ones.
fn audited(cluster: &Cluster) -> (usize, Vec<String>) {
    let (mut calls, mut denied) = (0, Vec::new());
    for process in fs::read_dir(cluster.cluster_dir()).unwrap() {
        let Ok(files) = fs::read_dir(process.unwrap().path()) else { continue };
        for file in files {
            let file = file.unwrap();
            if file.file_name().to_string_lossy().starts_with("audit") {
                let lines = BufReader::new(fs::File::open(file.path()).unwrap()).lines();
                let lines = lines.map_while(Result::ok).inspect(|_| calls += 1);
                denied.extend(lines.filter(|line| line.contains("\"denied\"")));
            }
        }
    }
    (calls, denied)
}

fn disk_bytes(dir: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(dir) else { return 0 };
    let of = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => disk_bytes(&entry.path()),
        Ok(found) => found.len(),
        Err(_) => 0,
    };
    entries.flatten().map(of).sum()
}

/// Runs the workload three times. The first run warms up and sets the baseline; the others may add only the log of
/// their ops. Members are restarted before their disks are measured.
#[test]
fn a_churn_of_everything_leaves_no_growth() {
    let time = churn_time();
    let mut fixture = ChurnCluster::start();
    fixture.churn(time / 3, &Arc::default());
    let before = fixture.settled_disk_usage();

    let (done, revision) = (Arc::new(AtomicU64::new(0)), fixture.status().revision);
    fixture.churn(time / 3, &done);
    let warm = fixture.resource_usage();
    fixture.churn(time / 3, &done);
    let end = fixture.resource_usage();
    let after = fixture.settled_disk_usage();

    // The log entries added, both client bundles and system entries.
    let entries = fixture.status().revision - revision;
    let ops = done.load(Ordering::Relaxed);
    let log_bytes = entries * ENTRY_BYTES + ops * OP_BYTES;
    eprintln!("{ops} ops, {entries} entries of the log");
    for (member, before) in before {
        let grown = after[member].saturating_sub(before);
        eprintln!("{member}: {before} bytes, then {grown} more; its log should take {log_bytes}");
        assert!(
            grown <= log_bytes + log_bytes / 4 + DISK_TOLERANCE_BYTES,
            "{member} grew by {grown}"
        );
        assert!(grown + DISK_TOLERANCE_BYTES >= log_bytes / 4 * 3, "{member} grew only by {grown}");
    }
    for node in NODES {
        // Nothing is live, but the active segments remain.
        wait_for("segments to be reclaimed", || {
            Ok((fixture.disk(node, "segments") <= 3 * SEGMENT_BYTES).then_some(()))
        })
        .unwrap();
        let (segments, all) = (fixture.disk(node, "segments"), fixture.disk(node, ""));
        eprintln!("{node}: {segments} bytes in segments, {all} in all");
        assert!(all <= segments + INDEX_BYTES_MAX, "{node}: {all} of which {segments}");
    }
    for (name, end) in end {
        let warm = warm[&name];
        eprintln!("{name}: {warm:?}, at the end {end:?}");
        let bound =
            warm.memory + warm.memory * MEMORY_TOLERANCE_PERCENT / 100 + MEMORY_TOLERANCE_BYTES;
        assert!(end.memory <= bound, "{name} grew from {} to {}", warm.memory, end.memory);
        assert!(end.others <= warm.others + DESCRIPTOR_TOLERANCE, "{name}: {warm:?} {end:?}");
        assert!(end.files <= FILES_MAX, "{name}: {end:?}");
    }
    // A legitimate workload causes no denials.
    let (calls, denied) = audited(&fixture.cluster);
    assert!(calls as u64 > ops, "{calls} calls are in the audit logs");
    assert!(denied.is_empty(), "{} calls were denied: {:?}", denied.len(), denied.first());
}
