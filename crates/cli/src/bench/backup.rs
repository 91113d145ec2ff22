//! `coffer bench backup`: the CPU time that `--follow` adds to creating a file, and what a full and an incremental run cost.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use coffer_backup::{Cluster, Destination, Job, Options, ROLE};
use coffer_client::{NoProgress, PutOptions, Session};
use coffer_crypto::backup::BackupKey;
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use coffer_service::observe::metrics::Metrics;
use coffer_service::process::health::Health;
use coffer_service::process::shutdown::Shutdown;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::time::timeout;

use super::cpu::Processes;
use super::noise::{self, Noise};
use super::processes::{disk_bytes, resident};
use super::table::quantile;
use super::workloads::each;
use super::{MIB, SMALL_BYTES, User, path};
use crate::server::access::AccessArgs;
use crate::server::dev::TempCluster;
use crate::ui::output::{self, size_text};

const MEMBER: &str = "metadata-1";
const LARGE_BYTES: usize = 256 * MIB;

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct BackupArgs {
    /// The number of pairs of rounds, one with and one without --follow
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// The number of small files per round, and between the full and the incremental run
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u32).range(64..=1_000_000))]
    operations: u32,
    /// The number of small files before the full run
    #[arg(long, default_value_t = 1_000_000)]
    files: u32,
}

/// Resource use of one `coffer backup` child process.
#[derive(Serialize)]
struct Run {
    name: &'static str,
    seconds: f64,
    peak_bytes: u64,
    written_bytes: u64,
}

#[derive(Serialize)]
pub(super) struct Measured {
    /// The median CPU time of a create without a backup, over all processes.
    create_ms: f64,
    /// The first quartile, median and third quartile of the CPU overhead of `--follow`.
    added_percent: [f64; 3],
    files: u32,
    member_disk_bytes: u64,
    runs: Vec<Run>,
}

struct Bench<'a> {
    args: BackupArgs,
    folder: &'a Path,
    config: PathBuf,
    key: BackupKey,
    session: Session,
    files: u32,
}

pub(super) async fn measure(
    args: BackupArgs,
    folder: &Path,
    cluster: &TempCluster,
) -> Result<Measured> {
    let session = User::register(folder, cluster).await?.log_in("state").await?;
    let config = cluster.dir().join(MEMBER).join("config.toml");
    let mut bench = Bench { args, folder, config, key: BackupKey::generate(), session, files: 0 };
    let (create_ms, added_percent) = bench.follow(&Processes::of(cluster)).await?;
    output::remark(&format!(
        "--follow adds {:.1} % to {create_ms:.2} ms; creating the remaining files",
        added_percent[1]
    ));
    while bench.files < args.files {
        bench.create().await?;
    }
    let large = Box::new(Noise::new(&noise::pattern()?, 0, LARGE_BYTES));
    bench
        .session
        .put(large, Path::new("-"), &path("/bench/large")?, &PutOptions::standard(), &NoProgress)
        .await?;
    let (files, member_disk_bytes) =
        (bench.files, disk_bytes(&cluster.dir().join(MEMBER).join("data")));
    let public = bench.key.recipient().to_string();
    let backup = ["backup", "full", "--chunks", "--to", &public];
    let mut runs = vec![bench.run("full", &backup).await?];
    bench.create().await?;
    runs.push(bench.run("incremental", &backup).await?);
    write_atomically(&folder.join("key"), bench.key.to_text().as_bytes(), PRIVATE_FILE)?;
    runs.push(bench.run("verify", &["backup", "verify", "full", "--key", "key"]).await?);
    Ok(Measured { create_ms, added_percent, files, member_disk_bytes, runs })
}

impl Bench<'_> {
    async fn create(&mut self) -> Result<()> {
        let (session, directory) = (self.session.clone(), format!("/bench/{}", self.files));
        session.mkdir(&path(&directory)?, false).await?;
        let create = move |number| {
            let (session, file) = (session.clone(), path(&format!("{directory}/{number}")));
            async move {
                session.put_bytes(&[7; SMALL_BYTES], &file?, &PutOptions::standard()).await?;
                Ok(())
            }
        };
        each(self.args.operations, 64, create).await?;
        self.files += self.args.operations;
        Ok(())
    }

    /// Measures the CPU overhead of `--follow`. The backup runs in this process, so its CPU time is included.
    async fn follow(&mut self, processes: &Processes) -> Result<(f64, [f64; 3])> {
        let access = AccessArgs { config: Some(self.config.clone()), enrol: None }
            .open(None, &Shutdown::new())
            .await?;
        let destination = Destination::open(&self.folder.join("follow").to_string_lossy(), true)?;
        let options = Options {
            recipients: vec![self.key.recipient()],
            keep: Duration::from_secs(86_400),
            chunks: false,
        };
        let (job, health) =
            (Job::new(Cluster::new(access), destination, options), Health::new().await);
        let seconds = || processes.seconds().map(|by_role| by_role.values().sum::<f64>());
        let (mut plain, mut added) = (Vec::new(), Vec::new());
        for round in 0..self.args.rounds {
            let mut costs = [0.0; 2];
            // Alternate the order, because the second measurement inherits background work from the first.
            for follows in [round % 2 == 0, round % 2 != 0] {
                job.run_once().await?;
                let (before, metrics) = (seconds()?, Metrics::new(ROLE, [], [])?);
                tokio::select! {
                    failed = job.follow(&metrics, &health), if follows => match failed? {},
                    created = self.create() => created?,
                }
                if follows {
                    job.run_once().await?;
                }
                costs[usize::from(follows)] = seconds()? - before;
            }
            plain.push(costs[0] * 1000.0 / f64::from(self.args.operations));
            added.push((costs[1] / costs[0] - 1.0) * 100.0);
        }
        let at = |values: &[f64], share| quantile(values, share).unwrap_or_default();
        Ok((at(&plain, 0.5), [0.25, 0.5, 0.75].map(|share| at(&added, share))))
    }

    async fn run(&self, name: &'static str, args: &[&str]) -> Result<Run> {
        let (started, before) = (Instant::now(), disk_bytes(&self.folder.join("full")));
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(args)
            .arg("--config")
            .arg(&self.config)
            .current_dir(self.folder)
            .env("TMPDIR", self.folder);
        let (mut child, mut peak_bytes) =
            (command.stdout(Stdio::null()).kill_on_drop(true).spawn()?, 0);
        let status = loop {
            peak_bytes =
                child.id().and_then(|pid| resident(pid).ok()).map_or(peak_bytes, |it| it.peak);
            if let Ok(status) = timeout(Duration::from_millis(10), child.wait()).await {
                break status?;
            }
        };
        ensure!(status.success(), "the {name} run has failed");
        let written_bytes = disk_bytes(&self.folder.join("full")).saturating_sub(before);
        Ok(Run { name, seconds: started.elapsed().as_secs_f64(), peak_bytes, written_bytes })
    }
}

impl Measured {
    pub(super) fn json(&self) -> Value {
        json!(self)
    }

    pub(super) fn text(&self) -> String {
        let [low, median, high] = self.added_percent;
        let mut text = format!(
            "CPU per create: {:.2} ms; --follow adds {median:+.1} % ({low:+.1} to {high:+.1})\n\
             {} small files, {} on a member's disk, and one file of {}",
            self.create_ms,
            self.files,
            size_text(self.member_disk_bytes),
            size_text(LARGE_BYTES as u64)
        );
        for Run { name, seconds, peak_bytes, written_bytes } in &self.runs {
            text += &format!(
                "\n{name:<12} {seconds:>7.1} s, wrote {}, peak memory {}",
                size_text(*written_bytes),
                size_text(*peak_bytes)
            );
        }
        text
    }
}
