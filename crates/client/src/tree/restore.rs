//! Rolls a directory tree back to an earlier revision. [`compare`] finds the differences, and [`apply`] resolves them
//! with ordinary ops, without uploading content. Concurrent changes are preserved and reported.
//!
//! Missing entries are linked first, top down; then files get their earlier versions. Extra entries are removed last,
//! and only if everything that they may have replaced is restored. The exception is an item that gains readers:
//! [`prepare`] restores its content before it is linked.

mod apply;
mod compare;
mod newer;
mod prepare;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use coffer_model::id::InodeId;
use coffer_model::name::RemotePath;
use coffer_model::object::Kind;
use futures_util::future::{FutureExt, join_all};

use self::prepare::EarlyDifferences;
use crate::history::past::Moment;
use crate::metadata::inode::{Directory, Found};
use crate::metadata::verify::Current;
use crate::namespace::effects::{AccessEffect, Audience, record_access, record_path};
use crate::session::Session;
use crate::types::error::ClientError;
use crate::types::progress::{Difference, FAILURES_MAX, Progress, Step};
use crate::util::boxed;

/// Differences processed concurrently, so that their queries and ops are batched.
const IN_FLIGHT: usize = 512;
/// Prefix of the temporary name of an item that waits to be linked.
const TEMP_NAME_PREFIX: &str = ".coffer-restore-";

/// The result of a directory rollback, or of its preview.
#[derive(Clone, Debug, Default)]
pub struct RollbackReport {
    /// Entries that were restored.
    pub added: u64,
    /// Files and directories whose content, mode or time was reverted.
    pub changed: u64,
    /// Entries that were moved to the trash.
    pub deleted: u64,
    /// Path and error of the first [`FAILURES_MAX`] entries that were modified concurrently or could not be restored.
    pub failures: Vec<(String, ClientError)>,
    /// Total number of failures.
    pub failed: u64,
    /// The revision before the rollback. Rolling back to it undoes the operation.
    pub revision: u64,
    /// The revision after the rollback; 0 for a preview. Passing it to [`RollbackMode::ApplyPreviewed`] undoes the
    /// rollback but keeps later changes.
    pub revision_after: u64,
    /// Who loses or gains access, for the first [`FAILURES_MAX`] paths and for every user who gains.
    pub access: Vec<AccessEffect>,
    /// The first [`FAILURES_MAX`] items that go to the trash.
    pub removed: Vec<RemotePath>,
}

/// Whether a rollback is previewed or applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RollbackMode {
    Preview,
    Apply,
    /// Apply the differences found by a preview at this revision ([`RollbackReport::revision`]), preserving later changes.
    ApplyPreviewed(u64),
    /// The preview of [`Self::ApplyPreviewed`].
    PreviewUntil(u64),
}

/// An entry that must be linked again, because its name is free or refers to another inode.
struct Missing {
    path: RemotePath,
    /// The directory to link it into.
    parent: InodeId,
    /// The entry and its parent directory at the earlier revision.
    then: Found,
    old_parent: Arc<Directory>,
    /// The entry's current ancestor directories.
    ancestors_now: Vec<InodeId>,
    /// The entry that currently occupies `path`.
    displaced: Option<Found>,
    /// Who can read `parent` after the rollback.
    parent_audience: Arc<Audience>,
    /// Whether linking the entry gives more users read access to it.
    widens: bool,
    effects: Vec<AccessEffect>,
}

/// A file or directory whose content or attributes differ.
struct Changed {
    path: RemotePath,
    then: Found,
    now: Found,
}

/// An entry whose name did not exist at the earlier revision, or referred to another inode.
struct Extra {
    path: RemotePath,
    found: Found,
    /// Whether anything inside the entry was written after the revision that the rollback was planned from.
    has_newer: bool,
}

#[derive(Default)]
struct Plan {
    missing: Vec<Missing>,
    changed: Vec<Changed>,
    extra: Vec<Extra>,
    /// The directory to restore, and the one currently at its path. Only items below these are moved.
    roots: Vec<InodeId>,
}

/// Progress and failures of a rollback.
struct RollbackProgress {
    root: RemotePath,
    progress: Arc<dyn Progress>,
    report: RollbackReport,
    /// Items that could not be moved back, and their ancestors. None of these is removed.
    kept: HashSet<InodeId>,
    /// Whether anything failed for a reason other than a concurrent change.
    is_incomplete: bool,
}

/// A plan that is being applied.
struct Execution<'a> {
    session: &'a Session,
    tally: &'a mut RollbackProgress,
    /// Extra entries that a restored entry may replace, by path.
    extra: HashMap<String, &'a Found>,
    /// The inodes to be linked again.
    moving: HashSet<InodeId>,
    linked: HashSet<InodeId>,
    /// Paths that could not be linked. Everything below them is skipped.
    failed: HashSet<String>,
    /// Only items below these directories may be moved.
    roots: &'a [InodeId],
}

impl Session {
    /// Rolls a directory tree back to `moment`, or previews the changes.
    #[boxed]
    pub async fn restore_tree(
        &self,
        path: &RemotePath,
        moment: Moment,
        mode: RollbackMode,
        progress: Arc<dyn Progress>,
    ) -> Result<RollbackReport, ClientError> {
        let past_session = self.as_of(moment).await?;
        let start_revision = self.as_of(Moment::Revision(u64::MAX)).await?.metadata.at();
        let current_session = self.at_revision(match mode {
            RollbackMode::ApplyPreviewed(revision) | RollbackMode::PreviewUntil(revision) => {
                revision.min(start_revision)
            }
            RollbackMode::Preview | RollbackMode::Apply => start_revision,
        });
        let report = RollbackReport { revision: start_revision, ..RollbackReport::default() };
        let mut rollback_progress = RollbackProgress {
            root: path.clone(),
            progress,
            report,
            kept: HashSet::new(),
            is_incomplete: false,
        };
        let mut plan =
            Box::pin(compare::compare(&past_session, &current_session, &mut rollback_progress))
                .await?;
        plan.missing.sort_by_key(|item| item.path.names().len());
        if current_session.metadata.at() < start_revision {
            Box::pin(newer::mark_newer(self, &current_session, &mut plan)).await?;
        }
        if matches!(mode, RollbackMode::Preview | RollbackMode::PreviewUntil(_)) {
            preview(&plan, &mut rollback_progress);
        } else {
            Box::pin(execute(self, &plan, &mut rollback_progress)).await?;
            rollback_progress.report.revision_after =
                self.as_of(Moment::Revision(u64::MAX)).await?.metadata.at();
        }
        self.save_watermarks().await?;
        Ok(rollback_progress.report)
    }
}

fn preview(plan: &Plan, rollback_progress: &mut RollbackProgress) {
    let is_incomplete = rollback_progress.is_incomplete;
    let linked: HashSet<InodeId> = plan.missing.iter().map(|item| item.then.inode()).collect();
    for item in &plan.missing {
        rollback_progress.count(Step::Add, &item.path, item.then.kind());
        rollback_progress.note_access(item);
    }
    for item in plan.changed.iter().filter(|item| !linked.contains(&item.then.inode())) {
        rollback_progress.count(Step::Change("then"), &item.path, item.then.kind());
    }
    for item in plan.extra.iter().filter(|_| !is_incomplete) {
        if item.has_newer {
            rollback_progress.record_failure(&item.path, concurrent_change(&item.path));
            continue;
        }
        rollback_progress.count(Step::Delete, &item.path, item.found.kind());
        rollback_progress.note_removal(item, &linked);
    }
}

async fn execute(
    session: &Session,
    plan: &Plan,
    rollback_progress: &mut RollbackProgress,
) -> Result<(), ClientError> {
    let mut execution = Execution {
        session,
        tally: rollback_progress,
        extra: plan
            .extra
            .iter()
            .filter(|item| !item.has_newer)
            .map(|item| (item.path.exact(), &item.found))
            .collect(),
        moving: plan.missing.iter().map(|item| item.then.inode()).collect(),
        linked: HashSet::new(),
        failed: HashSet::new(),
        roots: &plan.roots,
    };
    let (early, mut changed, mut extra) = EarlyDifferences::of(plan);
    let (deferred, immediate): (Vec<&Missing>, Vec<&Missing>) =
        plan.missing.iter().partition(|item| early.holds_back(&item.path));
    execution.link(&immediate).await?;
    Box::pin(execution.prepare(&early, &deferred)).await?;
    execution.link(&deferred).await?;
    changed.retain(|item| !execution.has_failed(&item.path));
    let changed = Vec::from_iter(changed.into_iter().map(|item| (item, item.path.clone())));
    execution.revert(&changed).await?;
    extra.retain(|item| item.path.split().is_none_or(|(parent, _)| !execution.has_failed(&parent)));
    let extra = Vec::from_iter(extra.into_iter().map(|item| (item, item.path.clone())));
    execution.remove(&extra).await.map(drop)
}

impl Execution<'_> {
    /// Links missing entries, which must be sorted by depth.
    async fn link(&mut self, missing: &[&Missing]) -> Result<(), ClientError> {
        let mut batches = Vec::new();
        for level in
            missing.chunk_by(|left, right| left.path.names().len() == right.path.names().len())
        {
            batches.extend(level.chunks(IN_FLIGHT));
        }
        for batch in batches {
            let (skipped, batch): (Vec<&Missing>, Vec<&Missing>) =
                batch.iter().partition(|item| self.has_failed(&item.path));
            skipped.into_iter().for_each(|item| self.tally.keep(item));
            let mut work = Vec::new();
            for item in &batch {
                let displaced = self.extra.get(&item.path.exact()).copied();
                let displaced = displaced.filter(|found| !self.tally.kept.contains(&found.inode()));
                work.push(apply::link(self.session, item, displaced, self.roots).boxed());
            }
            let results = join_all(work).await;
            for (item, result) in batch.iter().zip(results) {
                if self.tally.record_step(Step::Add, &item.path, item.then.kind(), result)? {
                    self.linked.insert(item.then.inode());
                    self.tally.note_access(item);
                } else {
                    self.skip(item);
                }
            }
        }
        Ok(())
    }

    /// Reverts items, each at its current path. Returns the paths of those that failed.
    async fn revert(
        &mut self,
        changed: &[(&Changed, RemotePath)],
    ) -> Result<Vec<RemotePath>, ClientError> {
        let mut failed = Vec::new();
        for batch in changed.chunks(IN_FLIGHT) {
            let mut work = Vec::new();
            for (item, current_path) in batch {
                work.push(apply::revert(self.session, item, current_path).boxed());
            }
            for ((item, _), result) in batch.iter().zip(join_all(work).await) {
                if !self.tally.record_step(
                    Step::Change("then"),
                    &item.path,
                    item.then.kind(),
                    result,
                )? {
                    failed.push(item.path.clone());
                }
            }
        }
        Ok(failed)
    }

    /// Removes extra entries, each at its current path. Returns the parent directories of those that could not be
    /// removed.
    async fn remove(
        &mut self,
        extra: &[(&Extra, RemotePath)],
    ) -> Result<Vec<RemotePath>, ClientError> {
        let (is_incomplete, mut failed) = (self.tally.is_incomplete, Vec::new());
        for batch in extra.chunks(IN_FLIGHT) {
            let mut work = Vec::new();
            for (item, current_path) in batch {
                let is_kept = is_incomplete || self.tally.kept.contains(&item.found.inode());
                work.push(
                    apply::remove(self.session, item, current_path, &self.linked, is_kept).boxed(),
                );
            }
            let results = join_all(work).await;
            for ((item, _), result) in batch.iter().zip(results) {
                if self.tally.record_step(Step::Delete, &item.path, item.found.kind(), result)? {
                    self.tally.note_removal(item, &self.moving);
                } else {
                    failed.extend(item.path.split().map(|(parent, _)| parent));
                }
            }
        }
        Ok(failed)
    }

    /// Marks an item as failed, so that it stays at its current location.
    fn skip(&mut self, item: &Missing) {
        self.failed.insert(item.path.exact());
        self.tally.keep(item);
    }

    /// Whether a path is at or below one that could not be linked.
    fn has_failed(&self, path: &RemotePath) -> bool {
        !self.failed.is_empty()
            && path.prefixes().any(|prefix| self.failed.contains(&prefix.exact()))
    }
}

impl RollbackProgress {
    /// Counts a step or reports its failure. Returns whether it succeeded.
    fn record_step(
        &mut self,
        step: Step,
        path: &RemotePath,
        kind: Kind,
        result: Result<(), ClientError>,
    ) -> Result<bool, ClientError> {
        if let Err(error) = result {
            return self.fail(path, error).map(|()| false);
        }
        self.count(step, path, kind);
        self.progress.done(&self.relative_path(path));
        Ok(true)
    }

    fn note_access(&mut self, item: &Missing) {
        for effect in &item.effects {
            record_access(&mut self.report.access, effect.clone());
        }
    }

    /// Lists the item as trashed, unless it is in `moving` and so is linked under another name.
    fn note_removal(&mut self, item: &Extra, moving: &HashSet<InodeId>) {
        if !moving.contains(&item.found.inode()) {
            record_path(&mut self.report.removed, &item.path);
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
            path: self.relative_path(path),
            kind,
            bytes: 0,
            is_newer: false,
        });
    }

    /// Reports a failure, or returns it if the restore must stop.
    fn fail(&mut self, path: &RemotePath, error: ClientError) -> Result<(), ClientError> {
        if error.is_verification_failure() || error.is_fatal() {
            return Err(error);
        }
        self.is_incomplete |= !matches!(error, ClientError::Conflict { .. });
        self.record_failure(path, error);
        Ok(())
    }

    fn record_failure(&mut self, path: &RemotePath, error: ClientError) {
        let relative = self.relative_path(path);
        self.progress.failed(&relative, &error);
        self.report.failed += 1;
        if self.report.failures.len() < FAILURES_MAX {
            self.report.failures.push((relative, error));
        }
    }

    fn keep(&mut self, item: &Missing) {
        self.kept.extend(item.ancestors_now.iter().copied().chain([item.then.inode()]));
    }

    /// A path relative to the directory that is restored.
    fn relative_path(&self, path: &RemotePath) -> String {
        let names: Vec<&str> =
            path.names().iter().skip(self.root.names().len()).map(|name| name.as_str()).collect();
        if names.is_empty() { ".".to_owned() } else { names.join("/") }
    }
}

/// Whether a rollback may move an item: it is in the trash, below one of the `roots`, or was set aside by a rollback.
fn is_movable(item: &Current, roots: &[InodeId]) -> bool {
    item.live_in.as_ref().is_none_or(|ancestors| ancestors.iter().any(|it| roots.contains(it)))
        || item.found.name.as_str().starts_with(TEMP_NAME_PREFIX)
}

fn concurrent_change(path: &RemotePath) -> ClientError {
    ClientError::Conflict { what: path.to_string() }
}
