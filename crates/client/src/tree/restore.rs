//! Restoring a directory to an earlier revision, with everything below it. [`compare`] finds the differences, and [`apply`]
//! resolves them by ordinary ops, without sending content. Concurrent changes are left alone and reported.
//!
//! Missing names are linked first, from the top down; then files get their earlier versions. Extra names are removed last, and
//! only if everything that they might stand in for is back.

mod apply;
mod compare;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use coffer_model::id::InodeId;
use coffer_model::name::RemotePath;
use coffer_model::object::Kind;
use futures_util::future::{FutureExt, join_all};

use crate::history::past::Moment;
use crate::metadata::inode::{Directory, Found};
use crate::namespace::relink::AccessEffect;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::types::progress::{Difference, FAILURES_MAX, Progress, Step};

/// Differences in flight; their queries and ops share calls.
const IN_FLIGHT: usize = 512;

/// What became of a directory that was set back; or, where nothing was to be done, what would.
#[derive(Clone, Debug, Default)]
pub struct SetBack {
    /// Names that came back.
    pub added: u64,
    /// Files and directories that got their former content, mode or time.
    pub changed: u64,
    /// Names that went to the trash.
    pub deleted: u64,
    /// What was changed by somebody else meanwhile, or could not be brought back: path and reason, the first
    /// [`FAILURES_MAX`].
    pub failures: Vec<(String, ClientError)>,
    /// How many there were in all.
    pub failed: u64,
    /// The revision before: setting the directory back to it undoes all of this.
    pub revision: u64,
    /// Who lost or regained access, for the first [`FAILURES_MAX`] paths.
    pub access: Vec<AccessEffect>,
}

/// What becomes of the differences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetBackMode {
    /// They are only told.
    Preview,
    /// They are put right.
    Apply,
    /// Those that a preview has told are put right ([`SetBack::revision`]); what was changed since stays as it is.
    ApplyPreviewed(u64),
}

/// A name that should lead to something else than it does.
struct Missing {
    path: RemotePath,
    /// The directory in which it gets its name.
    parent: InodeId,
    /// Its entry at the earlier revision, and the directory of that.
    then: Found,
    was_in: Arc<Directory>,
    /// The directories that it is in now.
    now_in: Vec<InodeId>,
}

/// A file or directory whose content or attributes differ.
struct Changed {
    path: RemotePath,
    then: Found,
    now: Found,
}

/// A name that did not exist, or led to something else.
struct Extra {
    path: RemotePath,
    found: Found,
}

#[derive(Default)]
struct Plan {
    missing: Vec<Missing>,
    changed: Vec<Changed>,
    extra: Vec<Extra>,
    /// The directory itself, and the one that has its path now. Only what is below them is moved.
    roots: Vec<InodeId>,
}

/// What has been done, and what could not be.
struct Tally {
    root: RemotePath,
    progress: Arc<dyn Progress>,
    report: SetBack,
    /// What could not be moved back, and the directories that it is in. None of these is removed.
    kept: HashSet<InodeId>,
    /// Whether something failed for another reason than a user's own change.
    is_incomplete: bool,
}

impl Session {
    /// Sets a directory back to how it was, with everything below it; or only tells what that would change.
    pub async fn restore_tree(
        &self,
        path: &RemotePath,
        moment: Moment,
        mode: SetBackMode,
        progress: Arc<dyn Progress>,
    ) -> Result<SetBack, ClientError> {
        let then = self.as_of(moment).await?;
        let before = self.as_of(Moment::Revision(u64::MAX)).await?.metadata.at();
        let now = self.at_revision(match mode {
            SetBackMode::ApplyPreviewed(revision) => revision.min(before),
            SetBackMode::Preview | SetBackMode::Apply => before,
        });
        let report = SetBack { revision: before, ..SetBack::default() };
        let mut tally = Tally {
            root: path.clone(),
            progress,
            report,
            kept: HashSet::new(),
            is_incomplete: false,
        };
        let mut plan = Box::pin(compare::compare(&then, &now, &mut tally)).await?;
        plan.missing.sort_by_key(|item| item.path.names().len());
        match mode {
            SetBackMode::Preview => preview(&plan, &mut tally),
            _ => Box::pin(execute(self, &plan, &mut tally)).await?,
        }
        self.save_marks().await?;
        Ok(tally.report)
    }
}

fn preview(plan: &Plan, tally: &mut Tally) {
    let is_incomplete = tally.is_incomplete;
    let linked: HashSet<InodeId> = plan.missing.iter().map(|item| item.then.inode()).collect();
    for item in &plan.missing {
        tally.count(Step::Add, &item.path, item.then.kind());
    }
    for item in plan.changed.iter().filter(|item| !linked.contains(&item.then.inode())) {
        tally.count(Step::Change("then"), &item.path, item.then.kind());
    }
    for item in plan.extra.iter().filter(|_| !is_incomplete) {
        tally.count(Step::Delete, &item.path, item.found.kind());
    }
}

async fn execute(session: &Session, plan: &Plan, tally: &mut Tally) -> Result<(), ClientError> {
    let extra: HashMap<String, &Found> =
        plan.extra.iter().map(|item| (item.path.exact(), &item.found)).collect();
    let (mut linked, mut failed) = (HashSet::new(), HashSet::new());
    let levels: Vec<_> = plan
        .missing
        .chunk_by(|one, other| one.path.names().len() == other.path.names().len())
        .collect();
    for batch in levels.into_iter().flat_map(|level| level.chunks(IN_FLIGHT)).collect::<Vec<_>>() {
        let (skipped, batch): (Vec<&Missing>, Vec<&Missing>) =
            batch.iter().partition(|item| is_below(&failed, &item.path));
        skipped.into_iter().for_each(|item| tally.keep(item));
        let work = batch.iter().map(|item| {
            let displaced = extra
                .get(&item.path.exact())
                .copied()
                .filter(|found| !tally.kept.contains(&found.inode()));
            apply::link(session, item, displaced, &plan.roots).boxed()
        });
        for (item, result) in batch.iter().zip(join_all(work).await) {
            if let Some(effects) = tally.settle(Step::Add, &item.path, item.then.kind(), result)? {
                linked.insert(item.then.inode());
                tally.report.access.extend(effects);
                tally.report.access.truncate(FAILURES_MAX);
            } else {
                failed.insert(item.path.exact());
                tally.keep(item);
            }
        }
    }
    let changed: Vec<&Changed> = plan
        .changed
        .iter()
        .filter(|item| !failed.contains(&item.path.exact()) && !is_below(&failed, &item.path))
        .collect();
    for batch in changed.chunks(IN_FLIGHT) {
        let work = batch.iter().map(|item| apply::revert(session, item).boxed());
        for (item, result) in batch.iter().zip(join_all(work).await) {
            tally.settle(Step::Change("then"), &item.path, item.then.kind(), result)?;
        }
    }
    let is_incomplete = tally.is_incomplete;
    let extra: Vec<&Extra> =
        plan.extra.iter().filter(|item| !is_below(&failed, &item.path)).collect();
    for batch in extra.chunks(IN_FLIGHT) {
        let work = batch.iter().map(|item| {
            let is_kept = is_incomplete || tally.kept.contains(&item.found.inode());
            apply::remove(session, item, &linked, is_kept).boxed()
        });
        for (item, result) in batch.iter().zip(join_all(work).await) {
            tally.settle(Step::Delete, &item.path, item.found.kind(), result)?;
        }
    }
    Ok(())
}

/// Whether a path is inside a directory that could not be restored. That failure stands for everything in it.
fn is_below(failed: &HashSet<String>, path: &RemotePath) -> bool {
    !failed.is_empty()
        && path.prefixes().any(|above| above != *path && failed.contains(&above.exact()))
}

impl Tally {
    /// Counts a step or reports its failure.
    fn settle<T>(
        &mut self,
        step: Step,
        path: &RemotePath,
        kind: Kind,
        result: Result<T, ClientError>,
    ) -> Result<Option<T>, ClientError> {
        match result {
            Ok(done) => {
                self.count(step, path, kind);
                self.progress.done(&self.shown(path));
                Ok(Some(done))
            }
            Err(error) => self.fail(path, error).map(|()| None),
        }
    }

    fn count(&mut self, step: Step, path: &RemotePath, kind: Kind) {
        match step {
            Step::Add => self.report.added += 1,
            Step::Change(_) => self.report.changed += 1,
            Step::Delete => self.report.deleted += 1,
        }
        self.progress.differs(&Difference {
            step,
            path: self.shown(path),
            kind,
            bytes: 0,
            is_newer: false,
        });
    }

    /// Reports a failure, or returns it if the restore must stop.
    fn fail(&mut self, path: &RemotePath, error: ClientError) -> Result<(), ClientError> {
        if error.is_verification_failure() || error.is_hopeless() {
            return Err(error);
        }
        self.is_incomplete |= !matches!(error, ClientError::Conflict { .. });
        self.leave_alone(path, error);
        Ok(())
    }

    fn leave_alone(&mut self, path: &RemotePath, error: ClientError) {
        let shown = self.shown(path);
        self.progress.failed(&shown, &error);
        self.report.failed += 1;
        if self.report.failures.len() < FAILURES_MAX {
            self.report.failures.push((shown, error));
        }
    }

    fn keep(&mut self, item: &Missing) {
        self.kept.extend(item.now_in.iter().copied().chain([item.then.inode()]));
    }

    /// A path relative to the directory that is restored.
    fn shown(&self, path: &RemotePath) -> String {
        let names: Vec<&str> =
            path.names().iter().skip(self.root.names().len()).map(|name| name.as_str()).collect();
        if names.is_empty() { ".".to_owned() } else { names.join("/") }
    }
}

fn changed_meanwhile(path: &RemotePath) -> ClientError {
    ClientError::Conflict { what: path.to_string() }
}
