//! Makes one tree like another, in one direction. Each difference is reported, and applied only if that was requested.
//!
//! Each entry is selected, skipped or failed. A skipped entry stays as it is on both sides. Only a failure holds back the
//! removals, which come last.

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

/// Transfers and removals in flight.
const FILES_IN_FLIGHT: usize = 64;
/// How the root of both trees is shown.
const ROOT: &str = ".";
/// Of how many directories it is told that they lose most of their names.
pub(crate) const EMPTIED_MAX: usize = 20;
/// Files whose content is compared at a time.
const COMPARED_AT_ONCE: usize = 8;

/// A directory of the target that loses more than half of its names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Emptied {
    /// Where, below the root of both trees; `.` is the root itself.
    pub path: String,
    /// How many of its names only the target has.
    pub deleted: u64,
    /// How many names there were.
    pub names: u64,
}

/// What became of two trees; or, where nothing was to be done, what would.
#[derive(Clone, Debug, Default)]
pub struct SyncReport {
    /// Names the target lacked.
    pub added: u64,
    /// Names that differed.
    pub changed: u64,
    /// Names that only the target had. A directory counts once, with everything in it.
    pub deleted: u64,
    /// Names that were the same.
    pub unchanged: u64,
    /// Bytes of content.
    pub bytes: u64,
    /// Where the deleted local files are now.
    pub trash: Option<PathBuf>,
    /// The same for further file systems, each of which has its own trash.
    pub further_trashes: Vec<PathBuf>,
    /// Directories of the target that lose more than half of their names, the first [`EMPTIED_MAX`]. A server that hides names
    /// would look like this, and so would a disk that is not mounted.
    pub emptied: Vec<Emptied>,
    /// What failed: path and reason, the first [`FAILURES_MAX`].
    pub failures: Vec<(String, ClientError)>,
    /// How many failed in all.
    pub failed: u64,
    /// Pipes, sockets and devices, which were passed over.
    pub passed_over: u64,
    /// Other entries that were skipped with a note, such as those that are not shared with the user.
    pub skipped: u64,
}

impl SyncReport {
    /// Notes that `deleted` of the `names` of a directory are deleted, where that is most of them.
    fn note_emptied(&mut self, shown: &str, deleted: usize, names: usize) {
        if deleted > names / 2 && self.emptied.len() < EMPTIED_MAX {
            let path = if shown.is_empty() { ROOT } else { shown }.to_owned();
            let count = |count| u64::try_from(count).unwrap_or(u64::MAX);
            self.emptied.push(Emptied { path, deleted: count(deleted), names: count(names) });
        }
    }
}

/// What has another kind there stays, unless deleting was allowed.
fn in_the_way(target: &Stat) -> ClientError {
    let what = match target.kind {
        Kind::Directory => "a directory",
        Kind::File => "a file",
        Kind::Symlink => "a symbolic link",
        Kind::Fifo | Kind::Device => "a pipe, socket or device",
    };
    ClientError::Exists { what: format!("{what} with this name") }
}

/// A difference that transfers no content.
fn difference(step: Step, path: impl Into<String>, kind: Kind) -> Difference {
    Difference { step, path: path.into(), kind, bytes: 0, is_newer: false }
}

impl Session {
    /// Makes a remote directory like a local one.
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

    /// Makes a local directory like a remote one.
    #[boxed]
    pub async fn sync_to_local(
        &self,
        remote: &RemotePath,
        local: &Path,
        options: &SyncOptions,
        progress: Arc<dyn Progress>,
    ) -> Result<SyncReport, ClientError> {
        // What moves meanwhile is found where it was.
        let pass = Pass::new(&self.snapshot(remote).await?, options, progress);
        to_local::run(pass, self, remote, local).await
    }
}

type Finished = (Difference, Result<(), ClientError>);

/// One comparison of two trees, in either direction.
struct Pass {
    session: Session,
    options: SyncOptions,
    progress: Arc<dyn Progress>,
    in_flight: InFlight,
    report: SyncReport,
    tasks: JoinSet<Finished>,
    fatal: Option<ClientError>,
    removals: Removals,
    /// The report after the first walk, if there are more: they must not count the same names again.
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
    async fn settle<F>(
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

    /// The same for work that later steps depend on. Returns its result; none in a preview.
    async fn settle_now<T>(
        &mut self,
        difference: Difference,
        work: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<Option<T>, ClientError> {
        self.progress.differs(&difference);
        let done = if self.options.apply { Some(work.await?) } else { None };
        self.count((difference, Ok(())));
        Ok(done)
    }

    /// Notes an entry that stays as it is.
    fn skip(&mut self, path: &str, note: Note) {
        if self.first_walk.is_none() {
            self.progress.noted(path, note);
            match note {
                Note::PassedOver => self.report.passed_over += 1,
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

    /// Counts what is done. A failure that every other name would meet as well ends the walk.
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
        if error.is_hopeless() {
            self.fatal = Some(error.clone());
        }
        self.progress.failed(&path, &error);
        self.report.failed += 1;
        if self.report.failures.len() < FAILURES_MAX {
            self.report.failures.push((path, error));
        }
    }

    /// Waits for everything under way. Says whether all has gone well so far; only then is something deleted that may be
    /// the former place of what was to be moved.
    async fn all_is_well(&mut self) -> Result<bool, ClientError> {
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
        self.session.save_marks().await?;
        Ok(match self.first_walk {
            Some(SyncReport { unchanged, emptied, .. }) => {
                SyncReport { unchanged, emptied, ..self.report }
            }
            None => self.report,
        })
    }
}
