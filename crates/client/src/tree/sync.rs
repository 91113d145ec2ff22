//! One-way sync between a local and a remote tree. Each difference is reported, and applied only if requested.
//!
//! Each entry is selected, skipped or failed. A skipped entry stays unchanged on both sides. Removals come last, and
//! only a failure prevents them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use coffer_model::name::RemotePath;
use coffer_model::object::Kind;
use tokio::task::JoinSet;

use self::removals::Removals;
use crate::session::Session;
use crate::tree::in_flight::{InFlight, Permit};
use crate::types::error::ClientError;
use crate::types::options::SyncOptions;
use crate::types::progress::{Difference, FAILURES_MAX, Note, Progress, Step};
use crate::types::stat::Stat;
use crate::util::boxed;

mod access;
pub(crate) mod removals;
mod remover;
mod subtree;
mod to_local;
mod to_remote;

const FILES_IN_FLIGHT: usize = 64;
/// The display path of the root of both trees.
const ROOT: &str = ".";
/// Maximum directories reported as losing most of their entries.
pub(crate) const EMPTIED_MAX: usize = 20;
const COMPARE_CONCURRENCY: usize = 8;

/// A target directory that loses more than half of its entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EmptiedDirectory {
    /// Path relative to the root of both trees, which is `.`.
    pub path: String,
    /// Entries that exist only in the target.
    pub deleted: u64,
    /// Total entries before the sync.
    pub names: u64,
}

/// The result of a sync, or of its preview.
#[derive(Clone, Debug, Default)]
pub struct SyncReport {
    /// Entries that the target lacked.
    pub added: u64,
    /// Entries that differed.
    pub changed: u64,
    /// Entries that existed only in the target. A directory counts once, including its content.
    pub deleted: u64,
    /// Entries that were identical.
    pub unchanged: u64,
    /// Content bytes transferred.
    pub bytes: u64,
    /// The trash directory that holds the deleted local files.
    pub trash: Option<PathBuf>,
    /// The trash directories of any other file systems in the tree.
    pub further_trashes: Vec<PathBuf>,
    /// The first [`EMPTIED_MAX`] target directories that lose more than half of their entries. This may indicate a
    /// server that hides entries, or a disk that is not mounted.
    pub emptied: Vec<EmptiedDirectory>,
    /// Path and error of the first [`FAILURES_MAX`] failures.
    pub failures: Vec<(String, ClientError)>,
    pub failed: u64,
    /// Pipes, sockets and devices, which are skipped.
    pub special_files: u64,
    /// Other entries that were skipped with a note, such as those that are not shared with the user.
    pub skipped: u64,
}

impl SyncReport {
    /// Records a directory if more than half of its entries are deleted.
    fn note_emptied(&mut self, display_path: &str, deleted: usize, names: usize) {
        if deleted > names / 2 && self.emptied.len() < EMPTIED_MAX {
            let path = if display_path.is_empty() { ROOT } else { display_path }.to_owned();
            let count = |count| u64::try_from(count).unwrap_or(u64::MAX);
            self.emptied.push(EmptiedDirectory {
                path,
                deleted: count(deleted),
                names: count(names),
            });
        }
    }
}

/// The error for a target entry of another kind, which is replaced only if deletion is enabled.
fn kind_conflict(target: &Stat) -> ClientError {
    let what = match target.kind {
        Kind::Directory => "a directory",
        Kind::File => "a file",
        Kind::Symlink => "a symbolic link",
        Kind::Fifo | Kind::Device => "a pipe, socket or device",
    };
    ClientError::Exists { what: format!("{what} with this name") }
}

/// Creates a `Difference` that transfers no content.
fn difference(step: Step, path: impl Into<String>, kind: Kind) -> Difference {
    Difference { step, path: path.into(), kind, bytes: 0, is_newer: false }
}

impl Session {
    /// Syncs a local directory to a remote one.
    #[boxed]
    pub async fn sync_to_remote(
        &self,
        local: &Path,
        remote: &RemotePath,
        options: &SyncOptions,
        progress: Arc<dyn Progress>,
    ) -> Result<SyncReport, ClientError> {
        let pass = Pass::new(self, options, progress);
        to_remote::run(pass, local, remote).await
    }

    /// Syncs a remote directory to a local one.
    #[boxed]
    pub async fn sync_to_local(
        &self,
        remote: &RemotePath,
        local: &Path,
        options: &SyncOptions,
        progress: Arc<dyn Progress>,
    ) -> Result<SyncReport, ClientError> {
        // Read from a snapshot, so that concurrent moves do not affect the walk.
        let pass = Pass::new(&self.snapshot(remote).await?, options, progress);
        to_local::run(pass, self, remote, local).await
    }
}

type Finished = (Difference, Result<(), ClientError>);

/// The state of one sync, in either direction.
struct Pass {
    session: Session,
    options: SyncOptions,
    progress: Arc<dyn Progress>,
    in_flight: InFlight,
    report: SyncReport,
    tasks: JoinSet<Finished>,
    fatal: Option<ClientError>,
    removals: Removals,
    /// The report of the first walk, if there are several. Later walks must not count the same entries again.
    first_walk: Option<SyncReport>,
}

impl Pass {
    fn new(session: &Session, options: &SyncOptions, progress: Arc<dyn Progress>) -> Self {
        Self {
            session: session.clone(),
            options: options.clone(),
            progress,
            in_flight: InFlight::new(FILES_IN_FLIGHT),
            report: SyncReport::default(),
            tasks: JoinSet::new(),
            fatal: None,
            removals: Removals::new(),
            first_walk: None,
        }
    }

    /// Reports a difference and, unless this is a preview, starts the work that applies it.
    async fn apply_difference<F>(
        &mut self,
        difference: Difference,
        work: impl FnOnce(Permit) -> F,
    ) -> Result<(), ClientError>
    where
        F: Future<Output = Result<(), ClientError>> + Send + 'static,
    {
        self.progress.differs(&difference);
        if !self.options.apply {
            self.count((difference, Ok(())));
            return Ok(());
        }
        let work = work(self.in_flight.admit(difference.bytes).await?);
        self.tasks.spawn(async move { (difference, work.await) });
        Ok(())
    }

    /// Like [`Self::apply_difference`], but awaits the work because later steps depend on it. Returns `None` in a preview.
    async fn apply_now<T>(
        &mut self,
        difference: Difference,
        work: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<Option<T>, ClientError> {
        self.progress.differs(&difference);
        let done = if self.options.apply { Some(work.await?) } else { None };
        self.count((difference, Ok(())));
        Ok(done)
    }

    fn skip(&mut self, path: &str, note: Note) {
        if self.first_walk.is_none() {
            self.progress.noted(path, note);
            match note {
                Note::SpecialFile => self.report.special_files += 1,
                _ => self.report.skipped += 1,
            }
        }
    }

    /// Records the outcome of a step of the walk. Fails only if the whole sync must end.
    fn record<T>(
        &mut self,
        path: &str,
        outcome: Result<T, ClientError>,
    ) -> Result<Option<T>, ClientError> {
        let outcome = outcome.map_err(|error| self.fail(path.to_owned(), error)).ok();
        self.reap().map(|()| outcome)
    }

    /// Collects finished tasks. Returns an error if one has failed fatally.
    fn reap(&mut self) -> Result<(), ClientError> {
        while let Some(done) = self.tasks.try_join_next() {
            self.count(done.map_err(|_| ClientError::Stopped)?);
        }
        match self.fatal.take() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    fn count(&mut self, (difference, done): Finished) {
        if let Err(error) = done {
            return self.fail(difference.path, error);
        }
        match difference.step {
            Step::Add => {
                self.report.added += 1;
                self.removals.count(&difference);
            }
            Step::Change(_) => self.report.changed += 1,
            Step::Delete => self.report.deleted += 1,
        }
        self.report.bytes += difference.bytes;
        if self.options.apply && difference.kind != Kind::Directory {
            self.progress.done(&difference.path);
        }
    }

    fn fail(&mut self, path: String, error: ClientError) {
        let path = if path.is_empty() { ROOT.to_owned() } else { path };
        if error.is_fatal() {
            self.fatal = Some(error.clone());
        }
        self.progress.failed(&path, &error);
        self.report.failed += 1;
        if self.report.failures.len() < FAILURES_MAX {
            self.report.failures.push((path, error));
        }
    }

    /// Waits for all tasks, and returns whether nothing has failed. Only then are removals safe, as an entry may be the
    /// old location of a moved file.
    async fn join_without_failures(&mut self) -> Result<bool, ClientError> {
        while let Some(done) = self.tasks.join_next().await {
            self.count(done.map_err(|_| ClientError::Stopped)?);
        }
        self.reap()?;
        Ok(self.report.failed == 0)
    }

    async fn finish(mut self) -> Result<SyncReport, ClientError> {
        while let Some(done) = self.tasks.join_next().await {
            self.count(done.map_err(|_| ClientError::Stopped)?);
        }
        self.session.save_watermarks().await?;
        Ok(match self.first_walk {
            Some(SyncReport { unchanged, emptied, .. }) => {
                SyncReport { unchanged, emptied, ..self.report }
            }
            None => self.report,
        })
    }
}
