//! `coffer member restore` and `coffer backup restore-chunks`

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use coffer_backup::{
    Backup, Cluster, Depth, Destination, RestorePlan, Target, Until, Uploaded, restore_chunks,
};
use coffer_client::Moment;
use coffer_login::BackupSecret;
use coffer_metadata_raft::{Config, Restore, RestoredMember, restore_volume};
use coffer_service::observe::telemetry;
use coffer_service::process::shutdown::Shutdown;
use jiff::Zoned;
use serde_json::json;
use tokio::task::block_in_place;

use super::plan::plan_text;
use super::{AccessArgs, interruptible, key, member_config, source};
use crate::context::Console;
use crate::provision::machines::address;
use crate::server::roles::LogOutput;
use crate::ui::exit::Partial;
use crate::ui::moment;
use crate::ui::output::{self, log_time_text, size_text};

#[derive(Debug, clap::Args)]
pub(crate) struct RestoreArgs {
    /// The member's configuration file
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Restore this backup: a directory, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "SOURCE", requires = "key")]
    from: Option<String>,
    /// The secret key file from `coffer backup key`
    #[arg(long, value_name = "FILE", requires = "from")]
    key: Option<PathBuf>,
    /// Stop at a time, such as `3h` (ago) or `2026-12-01 14:00`, or at `chunks`: the latest state that the copy
    /// of the chunks has reached
    #[arg(long, value_name = "TIME", requires = "from", value_parser = until)]
    until: Option<Until>,
    /// Restore this set, as far as it can be read; `coffer backup verify` lists the sets
    #[arg(long, value_name = "ID", requires = "from")]
    set: Option<u64>,
    /// The address at which other servers reach the member [default: from its configuration]
    #[arg(long, value_name = "HOST:PORT", value_parser = address)]
    address: Option<String>,
}

pub(crate) fn until(text: &str) -> Result<Until, String> {
    if text.trim().eq_ignore_ascii_case("chunks") {
        return Ok(Until::Chunks);
    }
    match moment::parse(text, &Zoned::now()) {
        Ok(Moment::Time(time)) => Ok(Until::Time(time)),
        _ => Err("expected `chunks`, or a past time such as `3h` or `2026-12-01 14:00`".to_owned()),
    }
}

impl RestoreArgs {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let config = member_config(self.config.as_deref())?;
        let (RestoredMember { member, code, summary, .. }, plan) = match (&self.from, &self.key) {
            (Some(from), Some(key)) => {
                let (restored, plan) =
                    interruptible(async |_| self.restore(config, from, key).await).await?;
                (restored, Some(plan))
            }
            _ => (block_in_place(|| restore_volume(&config, self.address.clone()))?, None),
        };
        let value = json!({
            "code": code,
            "id": member.id.to_string(),
            "public_key": member.key.to_string(),
            "address": member.address,
            "revision": summary.point.revision,
            "time_ms": summary.point.time.unix_ms(),
            "inodes": summary.inodes,
            "charged_bytes": summary.bytes,
            "retention_ms": summary.retention_ms,
            "plan": plan,
        });
        let text = format!(
            "restored revision {} of {}: {} files and directories, {} in all versions\n\
             Start this member at {}, then run as an administrator:\n  coffer member accept {code}",
            summary.point.revision,
            log_time_text(summary.point.time.unix_ms()),
            summary.inodes,
            size_text(summary.bytes),
            member.address,
        );
        console.show(&value, &text);
        Ok(())
    }

    async fn restore(
        &self,
        config: Config,
        from: &str,
        key: &std::path::Path,
    ) -> Result<(RestoredMember, RestorePlan)> {
        let (key, secret) = (key::read(key)?, Arc::new(BackupSecret::read(&config.opaque_setup)?));
        let mut backup = Backup::open(Destination::open(from, false)?, Some(secret)).await?;
        let target = Target { until: self.until.unwrap_or(Until::End), set: self.set };
        let selection = backup.select(&key, target).await.map_err(source::with_advice)?;
        let (cluster, time) = (selection.cluster, selection.stop_time());
        let mut restore =
            block_in_place(|| Restore::begin(config, cluster, self.address.clone(), time))?;
        // Without `--until chunks`, the storage nodes usually have the chunks, and reading them all would only delay the restore.
        let depth = if target.until == Until::Chunks { Depth::Whole } else { Depth::Ends };
        let plan = source::replay(selection, &mut restore.replay, depth).await?;
        if !output::is_json() {
            output::remark(&plan_text(&plan));
        }
        if !plan.losses.is_empty() {
            output::remark(
                "warning: this restore gives up data; check its plan before you accept the member",
            );
        }
        Ok((block_in_place(|| restore.finish())?, plan))
    }
}

#[derive(Debug, clap::Args)]
pub(super) struct ChunksArgs {
    /// The backup: a directory, or s3://BUCKET/PREFIX
    source: String,
    /// The secret key file from `coffer backup key`
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    #[command(flatten)]
    access: AccessArgs,
    #[command(flatten)]
    output: LogOutput,
}

impl ChunksArgs {
    pub(super) async fn run(&self, console: &Console, shutdown: &Shutdown) -> Result<()> {
        let _telemetry = telemetry::init(self.output.format(), &self.output.logging.log, None)?;
        let (key, access) = (key::read(&self.key)?, self.access.open(None, shutdown).await?);
        let backup =
            Backup::open(Destination::open(&self.source, false)?, Some(Arc::clone(&access.secret)))
                .await?;
        let Uploaded { chunks, bytes, lost } =
            restore_chunks(&backup, &key, &Cluster::new(access)).await?;
        let text = format!("restored {chunks} chunks ({})", size_text(bytes));
        console.show(&json!({ "chunks": chunks, "bytes": bytes, "lost_chunks": lost }), &text);
        if lost > 0 {
            output::remark(&format!(
                "{lost} chunks are neither in the backup nor on a node; `coffer check` lists the damaged files"
            ));
            return Err(Partial.into());
        }
        Ok(())
    }
}
