//! `coffer backup verify`, which also rehearses a restore. It contacts no server, signs no recovery, and writes only under
//! `TMPDIR`.

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use coffer_backup::{
    Backup, BackupError, Contents, Depth, Destination, RestorePlan, SetSummary, State, Target,
    Until,
};
use coffer_crypto::backup::BackupKey;
use coffer_login::BackupSecret;
use coffer_metadata_raft::{Replay, Summary};
use coffer_model::backup::BackupPoint;
use coffer_model::descriptor::Descriptor;
use serde_json::{Value, json};

use super::plan::plan_text;
use super::restore::until;
use super::secrets::KeptSecrets;
use super::{key, member_config, source};
use crate::context::Console;
use crate::ui::exit::{self, UNVERIFIED, UnusableBackup};
use crate::ui::output::{self, log_time_text, size_text};

#[derive(Debug, clap::Args)]
pub(super) struct VerifyArgs {
    /// The backup: a directory, or s3://BUCKET/PREFIX
    source: String,
    /// The secret key file, to rebuild the state and match its chunks against the backup
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Rehearse a restore with the secrets in this cluster directory; only its `secret` directory is read
    #[arg(long, value_name = "DIR", requires = "key", conflicts_with = "config")]
    dir: Option<PathBuf>,
    /// A metadata member's configuration file, to detect forged files too
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Rebuild the state at a time, such as `3h` (ago) or `2026-12-01 14:00`, or at `chunks` [default: the latest]
    #[arg(long, value_name = "TIME", requires = "key", value_parser = until)]
    until: Option<Until>,
    /// Rebuild this set, as far as it can be read
    #[arg(long, value_name = "ID", requires = "key")]
    set: Option<u64>,
}

/// A state that was rebuilt in a temporary directory.
struct Rebuilt {
    plan: RestorePlan,
    summary: Summary,
    descriptor: Descriptor,
}

struct Report {
    contents: Contents,
    rebuilt: Option<Rebuilt>,
    /// Whether the kept secrets match the rebuilt state; `None` if they were not compared.
    are_secrets_valid: Option<bool>,
    problems: Vec<String>,
    duration: Duration,
}

impl VerifyArgs {
    pub(super) async fn run(&self, console: &Console) -> Result<()> {
        let began = Instant::now();
        let key = self.key.as_deref().map(key::read).transpose()?;
        let kept = self.dir.as_deref().map(KeptSecrets::in_directory);
        let mut secret_problems = Vec::new();
        let secret = match (&kept, &self.config) {
            (Some(kept), _) => kept.login_secret().map_err(|it| secret_problems.push(it)).ok(),
            (_, Some(file)) => Some(BackupSecret::read(&member_config(Some(file))?.opaque_setup)?),
            _ => None,
        };
        let destination = Destination::open(&self.source, false)?;
        let mut backup = Backup::open(destination, secret.map(Arc::new)).await?;
        let rebuilt = match &key {
            Some(key) => self.rebuild(&mut backup, key).await.map(Some),
            None => Ok(None),
        };
        // Damage is reported with everything else that is wrong.
        let (rebuilt, failure) = match rebuilt {
            Err(error) if exit::code_of(&error) == UNVERIFIED => (None, Some(error)),
            rebuilt => (rebuilt?, None),
        };
        let mut contents = backup.verify(key.as_ref()).await?;
        let is_settled =
            |it: &BackupError| self.set.is_some() && matches!(it, BackupError::Overlap { .. });
        contents.problems.retain(|problem| !is_settled(problem));
        let are_secrets_valid = kept.zip(rebuilt.as_ref()).map(|(kept, rebuilt)| {
            secret_problems.extend(kept.problems(&rebuilt.descriptor));
            secret_problems.is_empty()
        });
        let lacks_chunks = rebuilt.as_ref().and_then(|it| self.lacks_chunks(&it.plan, &contents));
        let others = failure.into_iter().chain(lacks_chunks).chain(secret_problems);
        let problems = contents.problems.iter().map(ToString::to_string);
        let mut problems: Vec<_> = problems.chain(others.map(|it| output::chain(&it))).collect();
        let mut seen = BTreeSet::new();
        problems.retain(|problem| seen.insert(problem.clone()));
        let report =
            Report { contents, rebuilt, are_secrets_valid, problems, duration: began.elapsed() };
        console.show(&report.to_json(), &report.to_text());
        let mut file_problems = report.contents.problems.iter();
        if let Some(newer) = file_problems.find(|it| matches!(it, BackupError::Newer(_))) {
            return Err(newer.clone().into());
        }
        let Some((last, earlier)) = report.problems.split_last() else { return Ok(()) };
        earlier.iter().for_each(|problem| output::report_as(UNVERIFIED, problem));
        Err(UnusableBackup(last.clone()).into())
    }

    async fn rebuild(&self, backup: &mut Backup, key: &BackupKey) -> Result<Rebuilt> {
        let target = Target { until: self.until.unwrap_or(Until::End), set: self.set };
        let selection = backup.select(key, target).await.map_err(source::with_advice)?;
        let dir = tempfile::Builder::new()
            .prefix("coffer-verify-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir();
        let dir = dir.context("cannot create a temporary directory; set TMPDIR")?;
        let mut replay =
            Replay::new(&dir.path().join("store"), selection.cluster, selection.stop_time())?;
        let plan = source::replay(selection, &mut replay, Depth::Whole).await?;
        Ok(Rebuilt { plan, summary: replay.summary()?, descriptor: replay.descriptor()? })
    }

    /// Chunks that were not copied yet count only in a rehearsal, and only if no backup process is about to copy them.
    fn lacks_chunks(&self, plan: &RestorePlan, contents: &Contents) -> Option<anyhow::Error> {
        let is_behind_allowed =
            self.dir.is_none() || contents.is_being_written && plan.chunks.has_packs;
        let excused = if is_behind_allowed { plan.chunks.uncopied_chunks } else { 0 };
        let missing_chunks = plan.chunks.missing_chunks;
        (missing_chunks > excused).then(|| {
            anyhow!(
                "the backup lacks {missing_chunks} chunks that revision {} needs",
                plan.state.revision
            )
        })
    }
}

impl Report {
    fn to_json(&self) -> Value {
        let (contents, rebuilt) = (&self.contents, self.rebuilt.as_ref());
        let set = |set: &SetSummary| {
            json!({
                "id": set.id,
                "first": State::from(set.first),
                "last": State::from(set.last),
                "with_chunks": set.with_chunks.map(State::from),
            })
        };
        json!({
            "cluster": contents.cluster.map(|cluster| cluster.to_string()),
            "files": contents.files,
            "bytes": contents.bytes,
            "has_status": contents.has_status,
            "sets": contents.sets.iter().map(set).collect::<Vec<_>>(),
            "missing_chunks": contents.missing_chunks,
            "problems": self.problems,
            "state": rebuilt.map(|it| json!({ "inodes": it.summary.inodes, "charged_bytes": it.summary.bytes })),
            "plan": rebuilt.map(|it| &it.plan),
            "secrets_valid": self.are_secrets_valid,
            "duration_ms": u64::try_from(self.duration.as_millis()).unwrap_or(u64::MAX),
        })
    }

    fn to_text(&self) -> String {
        let contents = &self.contents;
        let time = |point: BackupPoint| log_time_text(point.time.unix_ms());
        let mut lines: Vec<String> =
            contents.cluster.iter().map(|cluster| format!("cluster   {cluster}")).collect();
        lines.push(format!(
            "read      {} files, {}, in {:.1} s; {} problems",
            contents.files,
            size_text(contents.bytes),
            self.duration.as_secs_f64(),
            self.problems.len()
        ));
        if !contents.has_status {
            lines.push(
                "status    missing, so the loss of the newest files cannot be detected".to_owned(),
            );
        }
        for SetSummary { id, first, last, .. } in &contents.sets {
            let (from, to, revision) = (time(*first), time(*last), last.revision);
            lines.push(format!("metadata  {from} to {to} (revision {revision}) in set {id}"));
        }
        let with_chunks = contents.sets.iter().rev().find_map(|set| set.with_chunks);
        lines.push(match (with_chunks.filter(|_| contents.has_chunks), contents.missing_chunks) {
            (None, _) if contents.has_chunks => "chunks    incomplete for every state".to_owned(),
            (None, _) => "chunks    none; a restore needs the storage nodes".to_owned(),
            (Some(point), 0) => format!("chunks    up to {}", time(point)),
            (Some(point), missing) => {
                format!(
                    "chunks    up to {}, except {missing} that no storage node had",
                    time(point)
                )
            }
        });
        let Some(Rebuilt { plan, summary, descriptor }) = &self.rebuilt else {
            return lines.join("\n");
        };
        let (inodes, size) = (summary.inodes, size_text(summary.bytes));
        lines.push(format!("rebuilt   {inodes} files and directories, {size} in all versions"));
        lines.push(plan_text(plan));
        if self.are_secrets_valid == Some(true) {
            lines.push("secrets   the login secret, CA and administrator key match".to_owned());
            if descriptor.quorum > 1 {
                let quorum = descriptor.quorum;
                lines.push(format!(
                    "          a restore needs the signatures of {quorum} administrators"
                ));
            }
        }
        lines.join("\n")
    }
}
