//! `coffer member restore` and `coffer backup restore-chunks`

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use coffer_backup::{Backup, Cluster, Destination, Until, Uploaded, restore_chunks};
use coffer_client::Moment;
use coffer_login::BackupSecret;
use coffer_metadata_raft::{Config, Restore, RestoredMember, restore_volume};
use coffer_service::observe::telemetry;
use coffer_service::process::shutdown::Shutdown;
use jiff::Zoned;
use serde_json::json;
use tokio::task::block_in_place;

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
    /// Restore this backup to an empty volume: a directory, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "SOURCE", requires = "key")]
    from: Option<String>,
    /// The secret key file from `coffer backup key`
    #[arg(long, value_name = "FILE", requires = "from")]
    key: Option<PathBuf>,
    /// Stop at a time, such as `3h` (ago) or `2026-12-01 14:00`, or at `chunks`: the latest state whose chunks are
    /// in the backup
    #[arg(long, value_name = "TIME", requires = "from", value_parser = until)]
    until: Option<Until>,
    /// The address at which other servers reach the member [default: from its configuration]
    #[arg(long, value_name = "HOST:PORT", value_parser = address)]
    address: Option<String>,
}

fn until(text: &str) -> Result<Until, String> {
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
        let RestoredMember { member, code, summary } = match (&self.from, &self.key) {
            (Some(from), Some(key)) => {
                interruptible(async |_| self.restore(config, from, key).await).await?
            }
            _ => block_in_place(|| restore_volume(&config, self.address.clone()))?,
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
    ) -> Result<RestoredMember> {
        let (key, secret) = (key::read(key)?, Arc::new(BackupSecret::read(&config.opaque_setup)?));
        let backup = Backup::open(Destination::open(from, false)?, Some(secret)).await?;
        let mut records = backup.records(self.until.unwrap_or(Until::End), &key).await?;
        let time = if let Some(Until::Time(time)) = self.until { Some(time) } else { None };
        let mut restore =
            block_in_place(|| Restore::begin(config, records.cluster, self.address.clone(), time))?;
        source::replay(&mut records, &mut restore.replay).await?;
        let restored = block_in_place(|| restore.finish())?;
        if (1..restored.summary.point.feed).contains(&records.chunks_until) {
            output::remark(
                "warning: the backup lacks the chunks of the latest changes. If the storage nodes are lost too, \
                 restore to a new volume with --until chunks",
            );
        }
        Ok(restored)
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
