//! `coffer backup verify`

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result};
use coffer_backup::{Backup, Contents, Destination, SetSummary, Until};
use coffer_crypto::backup::BackupKey;
use coffer_login::BackupSecret;
use coffer_metadata_raft::{Replay, Summary};
use coffer_model::backup::BackupPoint;
use serde_json::{Value, json};

use super::{key, member_config, source};
use crate::context::Console;
use crate::ui::output::{self, log_time_text, size_text};

#[derive(Debug, clap::Args)]
pub(super) struct VerifyArgs {
    /// The backup: a directory, or s3://BUCKET/PREFIX
    source: String,
    /// The secret key file, to decrypt every file too
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// A metadata member's configuration file, to detect forged files too
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

impl VerifyArgs {
    pub(super) async fn run(&self, console: &Console) -> Result<()> {
        let key = self.key.as_deref().map(key::read).transpose()?;
        let secret = match &self.config {
            Some(file) => {
                Some(Arc::new(BackupSecret::read(&member_config(Some(file))?.opaque_setup)?))
            }
            None => None,
        };
        let backup = Backup::open(Destination::open(&self.source, false)?, secret).await?;
        let mut contents = backup.verify(key.as_ref()).await?;
        let state = match key.filter(|_| contents.problems.is_empty()) {
            Some(key) => Some(rebuild(&backup, &key).await?),
            None => None,
        };
        console.show(&to_json(&contents, state), &to_text(&contents, state));
        let last = contents.problems.pop();
        contents.problems.into_iter().for_each(|problem| output::report(&problem.into()));
        last.map_or(Ok(()), |problem| Err(problem.into()))
    }
}

async fn rebuild(backup: &Backup, key: &BackupKey) -> Result<Summary> {
    let mut records = backup.records(Until::End, key).await?;
    let dir = tempfile::Builder::new()
        .prefix("coffer-verify-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir();
    let dir = dir.context("cannot create a temporary directory; set TMPDIR")?;
    let mut replay = Replay::new(&dir.path().join("store"), records.cluster, None)?;
    source::replay(&mut records, &mut replay).await?;
    Ok(replay.summary()?)
}

fn to_json(contents: &Contents, state: Option<Summary>) -> Value {
    let point =
        |point: BackupPoint| json!({ "revision": point.revision, "time_ms": point.time.unix_ms() });
    let set = |set: &SetSummary| json!({ "first": point(set.first), "last": point(set.last), "with_chunks": set.with_chunks.map(point) });
    json!({
        "cluster": contents.cluster.map(|cluster| cluster.to_string()),
        "files": contents.files,
        "bytes": contents.bytes,
        "sets": contents.sets.iter().map(set).collect::<Vec<_>>(),
        "missing_chunks": contents.missing_chunks,
        "problems": contents.problems.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "state": state.map(|state| json!({ "inodes": state.inodes, "charged_bytes": state.bytes })),
    })
}

fn to_text(contents: &Contents, state: Option<Summary>) -> String {
    let time = |point: BackupPoint| log_time_text(point.time.unix_ms());
    let mut lines: Vec<String> =
        contents.cluster.iter().map(|cluster| format!("cluster   {cluster}")).collect();
    lines.push(format!(
        "read      {} files, {}; {} problems",
        contents.files,
        size_text(contents.bytes),
        contents.problems.len()
    ));
    for set in &contents.sets {
        lines.push(format!(
            "metadata  {} to {} (revision {})",
            time(set.first),
            time(set.last),
            set.last.revision
        ));
    }
    let with_chunks = contents.sets.iter().rev().find_map(|set| set.with_chunks);
    lines.push(match (with_chunks.filter(|_| contents.has_chunks), contents.missing_chunks) {
        (None, _) if contents.has_chunks => {
            "chunks    the first copy is not complete yet".to_owned()
        }
        (None, _) => "chunks    none; a restore needs the storage nodes".to_owned(),
        (Some(point), 0) => format!("chunks    up to {}", time(point)),
        (Some(point), missing) => {
            format!("chunks    up to {}, except {missing} that no storage node had", time(point))
        }
    });
    lines.extend(state.map(|state| {
        format!(
            "rebuilt   {} files and directories, {} in all versions",
            state.inodes,
            size_text(state.bytes)
        )
    }));
    lines.join("\n")
}
