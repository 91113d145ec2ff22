//! `coffer bench history`: the cost of keeping history. Compares listing a directory after many atomic saves with
//! listing a fresh one, and times restoring a directory with many changed files.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use coffer_client::{Moment, NoProgress, PutOptions, RollbackMode, Session};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::bench::processes::{AuditTotals, audited, disk_bytes};
use crate::bench::table::quantile;
use crate::bench::{User, path};
use crate::provision::bootstrap::Role;
use crate::server::dev::TempCluster;
use crate::ui::output;

const CONCURRENCY: u64 = 64;
/// How many times each directory is listed.
const LISTINGS: usize = 9;

/// `coffer bench history`
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct HistoryArgs {
    /// The number of atomic saves (write, then rename) in the listed directory
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(64..=100_000_000))]
    saves: u64,
    /// The number of entries in that directory and in the baseline directory
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(64..=1_000_000))]
    names: u64,
    /// The number of modified files in the directory to restore
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(64..=500_000))]
    files: u64,
}

pub(super) struct Measured {
    args: HistoryArgs,
    saved_ms: f64,
    fresh_ms: f64,
    /// Disk bytes per save on one member, including its log.
    bytes_per_save: u64,
    restore_time: Duration,
    audited: AuditTotals,
}

pub(super) async fn measure(
    args: HistoryArgs,
    folder: &Path,
    cluster: &TempCluster,
) -> Result<Measured> {
    let user = User::register(folder, cluster).await?;
    let session = user.log_in("writer").await?;
    for name in ["saved", "fresh", "files"] {
        session.mkdir(&path(&format!("/bench/{name}"))?, false).await?;
    }
    for name in ["saved", "fresh"] {
        fill(&session, args.names, move |number| format!("/bench/{name}/{number}")).await?;
    }
    output::remark(&format!("saving {} times by rename", args.saves));
    let before = member_bytes(cluster);
    save(&session, args).await?;
    let bytes_per_save = member_bytes(cluster).saturating_sub(before) / args.saves;
    let (mut saved, mut fresh) = (Vec::new(), Vec::new());
    for number in 0..LISTINGS {
        // Use a new session, so that the cache is cold.
        let lister = user.log_in(&format!("lister-{number}")).await?;
        for (name, times) in [("saved", &mut saved), ("fresh", &mut fresh)] {
            let directory = path(&format!("/bench/{name}"))?;
            let started = Instant::now();
            let listed = lister.list(&directory, false).await?;
            times.push(started.elapsed().as_secs_f64() * 1000.0);
            ensure!(
                listed.len() as u64 == args.names,
                "unexpected entry count {} in {directory}",
                listed.len()
            );
        }
    }

    output::remark(&format!("changing {} files", args.files));
    let path_of = |number| format!("/bench/files/{}", number);
    fill(&session, args.files, path_of).await?;
    let directory = path("/bench/files")?;
    let revision = session.status().await?.revision;
    fill(&session, args.files, path_of).await?;
    output::remark("restoring them");
    let started = Instant::now();
    let moment = Moment::Revision(revision);
    let report =
        session.restore_tree(&directory, moment, RollbackMode::Apply, Arc::new(NoProgress)).await?;
    let restore_time = started.elapsed();
    ensure!(
        (report.changed, report.failed) == (args.files, 0),
        "only {} files were restored",
        report.changed
    );
    let median = |times: &[f64]| quantile(times, 0.5).unwrap_or_default();
    let (saved_ms, fresh_ms) = (median(&saved), median(&fresh));
    let audited = audited(cluster.dir())?;
    Ok(Measured { args, saved_ms, fresh_ms, bytes_per_save, restore_time, audited })
}

/// Average disk usage of the members.
fn member_bytes(cluster: &TempCluster) -> u64 {
    let members = cluster.processes().into_iter().map(|(name, _)| name);
    let members: Vec<_> = members.filter(|name| name.starts_with(Role::Metadata.name())).collect();
    let bytes = members.iter().map(|name| disk_bytes(&cluster.dir().join(name).join("data")));
    bytes.sum::<u64>() / members.len().max(1) as u64
}

/// Creates `files` small files concurrently; the closure maps an index to a path.
pub(super) async fn fill(
    session: &Session,
    files: u64,
    path_of: impl Fn(u64) -> String + Copy + Send + 'static,
) -> Result<()> {
    let next = Arc::new(AtomicU64::new(0));
    let mut writers = JoinSet::new();
    for _ in 0..CONCURRENCY {
        let (session, next) = (session.clone(), Arc::clone(&next));
        writers.spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= files {
                    return Ok::<_, anyhow::Error>(());
                }
                let content = number.to_le_bytes();
                let file = path(&path_of(number))?;
                session.put_bytes(&content, &file, &PutOptions::standard()).await?;
            }
        });
    }
    while let Some(joined) = writers.join_next().await {
        joined.context("a writer task failed")??;
    }
    Ok(())
}

/// Performs atomic saves as editors do: writes a temporary file and renames it over the target. Writers use disjoint
/// names.
async fn save(session: &Session, args: HistoryArgs) -> Result<()> {
    let mut editors = JoinSet::new();
    for editor in 0..CONCURRENCY {
        let session = session.clone();
        editors.spawn(async move {
            let temporary = path(&format!("/bench/saved/.{editor}.tmp"))?;
            let mut save = editor;
            while save < args.saves {
                let number = editor
                    + save / CONCURRENCY * CONCURRENCY % (args.names / CONCURRENCY * CONCURRENCY);
                session.put_bytes(b"saved", &temporary, &PutOptions::standard()).await?;
                session.rename(&temporary, &path(&format!("/bench/saved/{number}"))?).await?;
                save += CONCURRENCY;
            }
            Ok::<_, anyhow::Error>(())
        });
    }
    while let Some(saved) = editors.join_next().await {
        saved.context("a writer task failed")??;
    }
    Ok(())
}

impl Measured {
    pub(super) fn json(&self) -> Value {
        json!({
            "saves": self.args.saves,
            "names": self.args.names,
            "list_saved_ms": self.saved_ms,
            "list_fresh_ms": self.fresh_ms,
            "member_bytes_per_save": self.bytes_per_save,
            "files_set_back": self.args.files,
            "set_back_s": self.restore_time.as_secs_f64(),
            "audited_calls": self.audited.calls,
            "denied_calls": self.audited.denied,
        })
    }

    pub(super) fn text(&self) -> String {
        format!(
            "listing {} entries after {} atomic saves: {:.1} ms; baseline: {:.1} ms ({:.2} times)\n\
             disk use per save and member, including the log: {} bytes\n\
             restored {} modified files in {:.1} s\n\
             {}",
            self.args.names,
            self.args.saves,
            self.saved_ms,
            self.fresh_ms,
            self.saved_ms / self.fresh_ms,
            self.bytes_per_save,
            self.args.files,
            self.restore_time.as_secs_f64(),
            self.audited.text()
        )
    }
}
