//! `coffer backup`: writes a backup. Its subcommands, and `coffer member restore`, read one.

pub(crate) mod key;
pub(crate) mod plan;
pub(crate) mod restore;
mod secrets;
pub(crate) mod source;
mod verify;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use coffer_backup::{BackupError, BackupStats, Cluster, Destination, Job, Options, ROLE};
use coffer_client::ClientError;
use coffer_service::config::units;
use coffer_service::observe::metrics::Metrics;
use coffer_service::observe::telemetry::{self, Otlp};
use coffer_service::process::health::Health;
use coffer_service::process::shutdown::Shutdown;
use serde_json::json;

use crate::context::Console;
use crate::server::access::{AccessArgs, member_config};
use crate::server::roles::LogOutput;
use crate::ui::exit::Partial;
use crate::ui::output::{self, log_time_text, size_text};

/// Minimum for `--keep`, because each new backup set is a full copy of the metadata.
const KEEP_MIN: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    disable_help_subcommand = true
)]
pub(crate) struct BackupArgs {
    #[command(subcommand)]
    command: Option<BackupCommand>,
    /// A directory, or s3://BUCKET/PREFIX with the AWS_* environment variables
    #[arg(value_name = "DEST", required = true)]
    destination: Option<String>,
    /// The public key from `coffer backup key`; repeat to encrypt to several keys
    // Parsed later, because clap would print a secret key that is passed by mistake.
    #[arg(
        long,
        value_name = "KEY",
        required = true,
        env = "COFFER_BACKUP_TO",
        hide_env_values = true,
        value_delimiter = ','
    )]
    to: Vec<String>,
    /// Also copy the encrypted chunks, so that the cluster can be rebuilt on empty machines
    #[arg(long)]
    chunks: bool,
    /// Keep running, and store every change within ten seconds
    #[arg(long)]
    follow: bool,
    /// How far back a restore can go; older files in DEST are removed
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = keep)]
    keep: Duration,
    /// Serve health and metrics at this address, without TLS
    #[arg(long, value_name = "IP:PORT", requires = "follow")]
    health_listen: Option<SocketAddr>,
    #[command(flatten)]
    access: AccessArgs,
    #[command(flatten)]
    output: LogOutput,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    /// Generate a backup key, and print its public key
    ///
    /// If FILE exists, only prints its public key. Keep FILE away from the servers: only a restore needs it.
    Key {
        /// The secret key file
        file: PathBuf,
    },
    /// Read a whole backup, and show which times it can restore
    ///
    /// With --key, also rebuilds the latest state in a temporary directory, reads every chunk that it needs, and prints
    /// the restore plan. With --dir, also checks the kept secrets, which completes a rehearsal. No cluster is contacted.
    /// Exits with 10 if anything is damaged or missing.
    Verify(verify::VerifyArgs),
    /// Copy the chunks of a backup to the storage nodes
    ///
    /// Run it after `coffer member accept`. It is safe to repeat.
    RestoreChunks(restore::ChunksArgs),
}

fn keep(text: &str) -> Result<Duration, String> {
    let keep = units::duration(text).map_err(|error| error.to_string())?;
    if keep < KEEP_MIN { Err("must be at least 1m".to_owned()) } else { Ok(keep) }
}

/// Drops `work` at SIGINT or SIGTERM, so that its temporary files are removed.
pub(crate) async fn interruptible<T>(work: impl AsyncFnOnce(&Shutdown) -> Result<T>) -> Result<T> {
    let shutdown = Shutdown::new();
    shutdown.listen_for_signals().context("cannot listen for signals")?;
    match shutdown.token().run_until_cancelled(work(&shutdown)).await {
        Some(done) => done,
        None => bail!("interrupted; it is safe to run the command again"),
    }
}

impl BackupArgs {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        match &self.command {
            Some(BackupCommand::Key { file }) => key::generate(console, file),
            Some(BackupCommand::Verify(args)) => {
                interruptible(async |_| args.run(console).await).await
            }
            Some(BackupCommand::RestoreChunks(args)) => {
                interruptible(async |shutdown| args.run(console, shutdown).await).await
            }
            None => {
                let logging = &self.output.logging;
                let otlp = logging.collector().map(|it| Otlp {
                    endpoint: it.to_owned(),
                    role: ROLE,
                    instance: None,
                });
                // A single run logs only warnings by default, because cron emails all output.
                let filter =
                    if self.follow || logging.log != "info" { &logging.log } else { "warn" };
                let telemetry = telemetry::init(self.output.format(), filter, otlp.as_ref())?;
                let result =
                    if self.follow { self.follow().await } else { self.once(console).await };
                telemetry.stop().await;
                result
            }
        }
    }

    async fn job(&self, shutdown: &Shutdown) -> Result<Job> {
        let recipients = self.to.iter().map(|text| text.parse()).collect::<Result<_, _>>();
        let recipients = recipients
            .map_err(|why| ClientError::Invalid { what: format!("invalid --to: {why}") })?;
        let cluster = Cluster::new(self.access.open(self.health_listen, shutdown).await?);
        let destination = Destination::open(self.destination.as_deref().unwrap_or_default(), true)?;
        Ok(Job::new(
            cluster,
            destination,
            Options { recipients, keep: self.keep, chunks: self.chunks },
        ))
    }

    async fn follow(&self) -> Result<()> {
        let shutdown = Shutdown::new();
        shutdown.listen_for_signals().context("cannot listen for signals")?;
        shutdown.ignore_sighup().context("cannot listen for signals")?;
        let mut job = None;
        let following = async {
            let job = job.insert(self.job(&shutdown).await?);
            let metrics = Metrics::new(ROLE, [], [])?;
            let health = Health::new().await.with_metrics(Arc::clone(&metrics));
            if let Some(address) = self.health_listen {
                health
                    .spawn_plain(address, &shutdown)
                    .await
                    .with_context(|| format!("cannot listen on {address}"))?;
            }
            match job.follow(&metrics, &health).await? {}
        };
        let followed = tokio::select! {
            biased;
            () = shutdown.cancelled() => Ok(()),
            failed = following => failed,
        };
        if let Some(job) = job {
            job.release().await;
        }
        followed
    }

    async fn once(&self, console: &Console) -> Result<()> {
        let mut job = None;
        let run = async |shutdown: &Shutdown| {
            Ok(job.insert(self.job(shutdown).await?).run_once().await?)
        };
        let stats = interruptible(run).await;
        if let Some(job) = job {
            job.release().await;
        }
        let stats = stats?;
        let BackupStats {
            point,
            is_new_set,
            metadata_bytes,
            chunks,
            chunk_bytes,
            missing_chunks,
            ..
        } = stats;
        let texts =
            |problems: &[BackupError]| Vec::from_iter(problems.iter().map(ToString::to_string));
        let mut text = format!(
            "backed up revision {} of {}: wrote {} of metadata",
            point.revision,
            log_time_text(point.time.unix_ms()),
            size_text(metadata_bytes)
        );
        if self.chunks {
            text += &format!(" and {chunks} chunks ({})", size_text(chunk_bytes));
        }
        let value = json!({
            "revision": point.revision,
            "time_ms": point.time.unix_ms(),
            "new_set": is_new_set,
            "metadata_bytes": metadata_bytes,
            "chunks": chunks,
            "chunk_bytes": chunk_bytes,
            "missing_chunks": missing_chunks,
            "repaired": texts(&stats.repaired_problems),
            "problems": texts(&stats.problems),
        });
        console.show(&value, &text);
        for problem in &stats.repaired_problems {
            output::remark(&format!("repaired: {problem}"));
        }
        for problem in &stats.problems {
            output::remark(&format!("warning: cannot repair: {problem}"));
        }
        if missing_chunks > 0 {
            output::remark(&format!(
                "the backup lacks {missing_chunks} chunks that no storage node has; run `coffer doctor`"
            ));
        }
        if missing_chunks > 0 || stats.has_new_problem { Err(Partial.into()) } else { Ok(()) }
    }
}
