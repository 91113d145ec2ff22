//! `coffer bench many`: creates very many small files. Neither the cost of a create nor any process's memory may grow
//! with the file count, and a member must recover quickly after a restart or the loss of its volume.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use coffer_client::{PutOptions, Session};
use parking_lot::Mutex;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::bench::processes::{
    AuditTotals, Resident, audited, disk_bytes, reset_peak, resident, until_ready,
};
use crate::bench::table::quantile;
use crate::bench::{User, path};
use crate::provision::bootstrap::Role;
use crate::server::dev::TempCluster;
use crate::ui::{output, sizes};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The files are created in this many equal batches, each measured separately.
const PARTS: u64 = 10;
/// Timeout for a restarted member to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for a member with an empty volume to become a voter.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(3600);
/// Writers that keep running while a member installs the snapshot.
const BACKGROUND_WRITERS: u64 = 4;

/// `coffer bench many`
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct ManyArgs {
    /// The number of files
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(10..=1_000_000_000))]
    files: u64,
    /// The size of each file, such as 4096 or 4K
    #[arg(long, default_value_t = 4096, value_parser = |text: &str| sizes::bytes_in(text, 0..=1 << 20))]
    bytes: u32,
    /// The number of files to create concurrently
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=4096))]
    in_flight: u64,
    /// The number of files per directory
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    per_directory: u64,
    /// Skip the member restart and volume loss measurements
    #[arg(long)]
    fill_only: bool,
}

pub(super) struct Measured {
    args: ManyArgs,
    empty: BTreeMap<String, Process>,
    parts: Vec<Part>,
    /// Audit log totals while the files were created. No call should have been denied.
    audited: AuditTotals,
    restarts: Vec<RestartTimings>,
    install: Option<SnapshotInstallStats>,
}

/// A sample of a process's memory and disk usage.
#[derive(Clone, Copy, Default)]
struct Process {
    memory: Resident,
    disk_bytes: u64,
}

/// Measurements for one batch of file creations.
struct Part {
    /// Total files at the end of this part.
    files: u64,
    rate: f64,
    p50_ms: f64,
    p99_ms: f64,
    longest_ms: f64,
    processes: BTreeMap<String, Process>,
}

struct RestartTimings {
    member: String,
    signal: &'static str,
    exited_after: Duration,
    ready_after: Duration,
}

/// Measurements of a snapshot install on an empty volume.
struct SnapshotInstallStats {
    member: String,
    sender: String,
    /// Time from the member's start until it was admitted to the cluster.
    joined_after: Duration,
    /// Time from admission until it became a voter.
    installed_after: Duration,
    disk_bytes: u64,
    receiver_peak: u64,
    sender_peak: u64,
    /// Files created during the install.
    files: u64,
    p99_ms: f64,
    longest_ms: f64,
}

pub(super) async fn measure(
    args: ManyArgs,
    folder: &Path,
    cluster: &mut TempCluster,
) -> Result<Measured> {
    let session = User::register(folder, cluster).await?.log_in("filler").await?;
    let empty = processes(cluster)?;
    let work = Arc::new(Work::new(session.clone(), "/bench/many", args));
    let parts = fill(&work, cluster).await?;
    let audited = audited(cluster.dir())?;
    let mut measured =
        Measured { args, empty, parts, audited, restarts: Vec::new(), install: None };
    if args.fill_only {
        return Ok(measured);
    }
    let follower = follower(&session, cluster).await?.0;
    for (signal, name) in [(Signal::TERM, "SIGTERM"), (Signal::KILL, "SIGKILL")] {
        output::remark(&format!("sending {name} to {follower} and restarting it"));
        measured.restarts.push(restart(&follower, signal, name, cluster).await?);
    }
    output::remark(&format!("deleting the volume of {follower}"));
    measured.install = Some(install(args, folder, &session, cluster).await?);
    Ok(measured)
}

/// State shared by the concurrent writers.
struct Work {
    session: Session,
    root: &'static str,
    args: ManyArgs,
    next: AtomicU64,
    files_created: AtomicU64,
    latencies_ms: Mutex<Vec<f64>>,
    stop: AtomicBool,
}

impl Work {
    fn new(session: Session, root: &'static str, args: ManyArgs) -> Self {
        Self {
            session,
            root,
            args,
            next: AtomicU64::new(0),
            files_created: AtomicU64::new(0),
            latencies_ms: Mutex::default(),
            stop: AtomicBool::new(false),
        }
    }

    fn directory(&self, number: u64) -> String {
        format!("{}/{:06}", self.root, number / self.args.per_directory)
    }

    async fn prepare(&self, files: u64) -> Result<()> {
        self.session.mkdir(&path(self.root)?, false).await?;
        let mut number = 0;
        while number < files {
            self.session.mkdir(&path(&self.directory(number))?, false).await?;
            number += self.args.per_directory;
        }
        Ok(())
    }

    /// Creates files until `files` is reached or `stop` is set.
    async fn make(self: Arc<Self>, files: u64) -> Result<()> {
        let mut content = vec![0; usize::try_from(self.args.bytes)?];
        while !self.stop.load(Ordering::Relaxed) {
            let number = self.next.fetch_add(1, Ordering::Relaxed);
            if number >= files {
                break;
            }
            getrandom::fill(&mut content)
                .context("cannot get random bytes from the operating system")?;
            let file = path(&format!("{}/file-{number}", self.directory(number)))?;
            let started = Instant::now();
            self.session.put_bytes(&content, &file, &PutOptions::standard()).await?;
            let elapsed = started.elapsed().as_secs_f64() * 1000.0;
            self.latencies_ms.lock().push(elapsed);
            self.files_created.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    fn files_created(&self) -> u64 {
        self.files_created.load(Ordering::Relaxed)
    }

    /// Returns and clears the recorded latencies.
    fn latencies_ms(&self) -> Vec<f64> {
        std::mem::take(&mut *self.latencies_ms.lock())
    }
}

/// Current resource usage of every process, including the client.
fn processes(cluster: &TempCluster) -> Result<BTreeMap<String, Process>> {
    let client = ("client".to_owned(), std::process::id());
    let all = [client].into_iter().chain(cluster.processes());
    let of = |(name, pid): (String, u32)| {
        let disk_bytes = disk_bytes(&cluster.dir().join(&name).join("data"));
        Ok((name, Process { memory: resident(pid)?, disk_bytes }))
    };
    all.map(of).collect()
}

/// Creates all files, sampling at the end of each part.
async fn fill(work: &Arc<Work>, cluster: &TempCluster) -> Result<Vec<Part>> {
    let files = work.args.files;
    output::remark(&format!("creating {files} files of {} bytes", work.args.bytes));
    work.prepare(files).await?;
    let mut writers = JoinSet::new();
    for _ in 0..work.args.in_flight {
        writers.spawn(Arc::clone(work).make(files));
    }
    let (mut parts, mut since, mut before) = (Vec::new(), Instant::now(), 0);
    while parts.len() < usize::try_from(PARTS)? {
        while let Some(result) = writers.try_join_next() {
            result.context("a writer task failed")??;
        }
        let target_files = files * (parts.len() as u64 + 1) / PARTS;
        let made = work.files_created();
        if made < target_files {
            sleep(POLL_INTERVAL).await;
            continue;
        }
        let (elapsed, latencies) = (since.elapsed(), work.latencies_ms());
        let part = Part {
            files: made,
            rate: rate(made - before, elapsed),
            p50_ms: quantile(&latencies, 0.5).unwrap_or_default(),
            p99_ms: quantile(&latencies, 0.99).unwrap_or_default(),
            longest_ms: quantile(&latencies, 1.0).unwrap_or_default(),
            processes: processes(cluster)?,
        };
        output::remark(&part.text());
        parts.push(part);
        (since, before) = (Instant::now(), made);
    }
    Ok(parts)
}

fn rate(count: u64, time: Duration) -> f64 {
    #[allow(clippy::cast_precision_loss)]
    let count = count as f64;
    count / time.as_secs_f64()
}

/// The names of one follower and of the leader.
async fn follower(session: &Session, cluster: &TempCluster) -> Result<(String, String)> {
    let status = session.status().await?;
    let name_of = |is_leader: bool| {
        let mut members = status.members.iter().filter(|member| member.leader == is_leader);
        let id = members.next().map(|member| member.id.clone());
        let process = cluster.spec.processes.iter().find(|it| Some(&it.id) == id.as_ref());
        process.map(|process| process.name.clone()).context("the cluster has no leader")
    };
    Ok((name_of(false)?, name_of(true)?))
}

async fn restart(
    member: &str,
    signal: Signal,
    name: &'static str,
    cluster: &mut TempCluster,
) -> Result<RestartTimings> {
    let health = cluster.spec.processes.iter().find(|process| process.name == member);
    let health =
        health.and_then(|process| process.health).context("the server has no health address")?;
    let started = Instant::now();
    cluster.end(member, signal).await?;
    let exited_after = started.elapsed();
    let started = Instant::now();
    cluster.restart_server(member)?;
    timeout(READY_TIMEOUT, until_ready(health))
        .await
        .context("the server did not become ready in time")??;
    let ready_after = started.elapsed();
    Ok(RestartTimings { member: member.to_owned(), signal: name, exited_after, ready_after })
}

/// Wipes a member's volume and lets the replacement policy readmit it, while writers keep running.
async fn install(
    args: ManyArgs,
    folder: &Path,
    session: &Session,
    cluster: &mut TempCluster,
) -> Result<SnapshotInstallStats> {
    set_policy(folder, cluster).await?;
    let args = ManyArgs { per_directory: u64::MAX, ..args };
    let work = Arc::new(Work::new(session.clone(), "/bench/meanwhile", args));
    work.prepare(1).await?;
    let (member, sender) = follower(session, cluster).await?;
    let sender_pid = pid(cluster, &sender)?;
    cluster.end(&member, Signal::KILL).await?;
    std::fs::remove_dir_all(cluster.dir().join(&member).join("data"))?;
    // The policy's delay runs from the lost member's last heartbeat.
    cluster.restart_server(&member)?;
    reset_peak(sender_pid)?;
    let mut writers = JoinSet::new();
    for _ in 0..BACKGROUND_WRITERS {
        writers.spawn(Arc::clone(&work).make(u64::MAX));
    }
    let (started, mut joined) = (Instant::now(), None);
    let process = cluster.spec.processes.iter().find(|process| process.name == member);
    let id = process
        .map(|process| process.id.clone())
        .context("the member is not in the cluster directory")?;
    let installed_after = loop {
        sleep(POLL_INTERVAL).await;
        ensure!(started.elapsed() < INSTALL_TIMEOUT, "{member} did not rejoin in time");
        let Ok(status) = session.status().await else { continue };
        let Some(found) = status.members.iter().find(|found| found.id == id) else { continue };
        let since = *joined.get_or_insert_with(Instant::now);
        if found.voter {
            break since.elapsed();
        }
    };
    work.stop.store(true, Ordering::Relaxed);
    while let Some(result) = writers.join_next().await {
        result.context("a writer task failed")??;
    }
    let latencies = work.latencies_ms();
    Ok(SnapshotInstallStats {
        joined_after: joined.map_or(Duration::ZERO, |joined| joined - started),
        installed_after,
        disk_bytes: disk_bytes(&cluster.dir().join(&member).join("data")),
        receiver_peak: resident(pid(cluster, &member)?)?.peak,
        sender_peak: resident(sender_pid)?.peak,
        files: work.files_created(),
        p99_ms: quantile(&latencies, 0.99).unwrap_or_default(),
        longest_ms: quantile(&latencies, 1.0).unwrap_or_default(),
        member,
        sender,
    })
}

fn pid(cluster: &TempCluster, name: &str) -> Result<u32> {
    let found = cluster.processes().into_iter().find(|(found, _)| found == name);
    Ok(found.with_context(|| format!("{name} is not running"))?.1)
}

/// Enables automatic replacement of lost servers.
pub(super) async fn set_policy(folder: &Path, cluster: &TempCluster) -> Result<()> {
    let mut command = Command::new(std::env::current_exe()?);
    command
        .args(["cluster", "auto-replace", "--after", "5s", "--dir"])
        .arg(cluster.dir())
        .env("XDG_STATE_HOME", folder.join("operator"))
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    ensure!(command.status().await?.success(), "cannot enable automatic replacement");
    Ok(())
}

const fn mib(bytes: u64) -> u64 {
    bytes >> 20
}

fn seconds(time: Duration) -> f64 {
    time.as_secs_f64()
}

impl Process {
    fn json(&self) -> Value {
        json!({
            "resident_bytes": self.memory.now,
            "peak_bytes": self.memory.peak,
            "disk_bytes": self.disk_bytes,
        })
    }
}

fn json_of(processes: &BTreeMap<String, Process>) -> Value {
    processes.iter().map(|(name, process)| (name.clone(), process.json())).collect()
}

impl Part {
    fn text(&self) -> String {
        let mut text = format!(
            "{:>9} files {:>7.0}/s  p50 {:.1} p99 {:.1} longest {:.0} ms  resident MiB:",
            self.files, self.rate, self.p50_ms, self.p99_ms, self.longest_ms
        );
        for (name, process) in &self.processes {
            text += &format!(" {name} {}", mib(process.memory.now));
        }
        text
    }

    fn json(&self) -> Value {
        json!({
            "files": self.files, "rate": self.rate, "p50_ms": self.p50_ms, "p99_ms": self.p99_ms,
            "longest_ms": self.longest_ms, "processes": json_of(&self.processes),
        })
    }
}

impl Measured {
    /// The ratio of the last part's rate to the first's.
    fn final_rate_ratio(&self) -> Option<f64> {
        Some(self.parts.last()?.rate / self.parts.first()?.rate)
    }

    /// Average disk bytes per file on one server of `role`.
    fn disk_bytes_per_file(&self, role: Role) -> Option<f64> {
        let last = self.parts.last()?;
        let grown = |(name, process): (&String, &Process)| {
            let before = self.empty.get(name).map_or(0, |empty| empty.disk_bytes);
            name.starts_with(role.name()).then(|| process.disk_bytes.saturating_sub(before))
        };
        let grown: Vec<u64> = last.processes.iter().filter_map(grown).collect();
        #[allow(clippy::cast_precision_loss)]
        let each = grown.iter().sum::<u64>() as f64 / grown.len().max(1) as f64;
        #[allow(clippy::cast_precision_loss)]
        Some(each / last.files as f64)
    }

    pub(super) fn json(&self) -> Value {
        let restarts: Vec<_> = self.restarts.iter().map(RestartTimings::json).collect();
        json!({
            "files": self.args.files,
            "bytes": self.args.bytes,
            "in_flight": self.args.in_flight,
            "empty": json_of(&self.empty),
            "parts": self.parts.iter().map(Part::json).collect::<Vec<_>>(),
            "last_rate_by_first": self.final_rate_ratio(),
            "metadata_disk_bytes_per_file": self.disk_bytes_per_file(Role::Metadata),
            "storage_disk_bytes_per_file": self.disk_bytes_per_file(Role::Storage),
            "audited_calls": self.audited.calls,
            "denied_calls": self.audited.denied,
            "restarts": restarts,
            "install": self.install.as_ref().map(SnapshotInstallStats::json),
        })
    }

    pub(super) fn text(&self) -> String {
        let each = |role| self.disk_bytes_per_file(role).unwrap_or_default();
        let mut text: String = self.parts.iter().map(|part| part.text() + "\n").collect();
        text += &format!(
            "final rate: {:.0}% of the initial rate\n\
             disk use per file: {:.0} bytes per member, {:.0} per storage node\n\
             {}",
            self.final_rate_ratio().unwrap_or_default() * 100.0,
            each(Role::Metadata),
            each(Role::Storage),
            self.audited.text()
        );
        if let Some(last) = self.parts.last() {
            text += "\nMiB:            resident      peak      disk";
            for (name, Process { memory, disk_bytes }) in &last.processes {
                let (now, peak) = (mib(memory.now), mib(memory.peak));
                text += &format!("\n{name:<14} {now:>9} {peak:>9} {:>9}", mib(*disk_bytes));
            }
        }
        for restart in &self.restarts {
            text += &restart.text();
        }
        if let Some(install) = &self.install {
            text += &install.text();
        }
        text
    }
}

impl RestartTimings {
    fn json(&self) -> Value {
        json!({
            "member": self.member, "signal": self.signal,
            "ended_after_s": seconds(self.exited_after), "served_after_s": seconds(self.ready_after),
        })
    }

    fn text(&self) -> String {
        format!(
            "\n{} to {}: exited after {:.2} s, ready {:.2} s after restart",
            self.signal,
            self.member,
            seconds(self.exited_after),
            seconds(self.ready_after)
        )
    }
}

impl SnapshotInstallStats {
    fn json(&self) -> Value {
        json!({
            "member": self.member, "sender": self.sender,
            "joined_after_s": seconds(self.joined_after),
            "installed_after_s": seconds(self.installed_after),
            "disk_bytes": self.disk_bytes,
            "receiver_peak_bytes": self.receiver_peak, "sender_peak_bytes": self.sender_peak,
            "files_meanwhile": self.files, "p99_ms_meanwhile": self.p99_ms,
            "longest_ms_meanwhile": self.longest_ms,
        })
    }

    fn text(&self) -> String {
        format!(
            "\n{} on an empty volume: admitted after {:.1} s, caught up and voting {:.1} s later, {} MiB on disk\n\
             peak memory during the transfer: {} MiB on sender {}, {} MiB on {}\n\
             {} files created concurrently, p99 {:.1} ms, max {:.0} ms",
            self.member,
            seconds(self.joined_after),
            seconds(self.installed_after),
            mib(self.disk_bytes),
            mib(self.sender_peak),
            self.sender,
            mib(self.receiver_peak),
            self.member,
            self.files,
            self.p99_ms,
            self.longest_ms
        )
    }
}
