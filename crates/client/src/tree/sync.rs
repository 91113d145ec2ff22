//! Making one tree like another, in one direction: a local directory like a remote one, or the other way
//! round. Each name of the source is compared with the target's; what differs is told, and put right
//! only where that was asked for.
//!
//! Memory does not grow with the trees: names are compared a page at a time, and what only the target
//! has is found by going through the target and asking the source. What is compared, and what follows
//! from it, is in [`verdict`]; the two directions only fetch the facts and act.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use coffer_model::name::RemotePath;
use coffer_model::object::Kind;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;

use self::removals::Removals;
use crate::file::input::Source;
use crate::file::reader::{Content, FileReader};
use crate::local::dir::files_in_flight;
use crate::metadata::inode::Found;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::types::options::SyncOptions;
use crate::types::progress::{Difference, FAILURES_MAX, Progress, Step};
use crate::types::stat::Stat;

pub(crate) mod removals;
mod to_local;
mod to_remote;

/// Files under way at a time; the bytes of their chunks are bounded by the session's budget.
const FILES_IN_FLIGHT: usize = 64;
/// Files of more than a slot among them.
const LARGE_IN_FLIGHT: usize = 8;
const LARGE_BYTES_MIN: u64 = 1 << 20;
/// In what units disks keep the time of a file.
const TIME_UNITS_NS: [i64; 5] = [2_000_000_000, 1_000_000_000, 10_000_000, 1000, 100];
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
    /// Directories of the target that lose more than half of their names, the first [`EMPTIED_MAX`]. A server that hides names
    /// would look like this, and so would a disk that is not mounted.
    pub emptied: Vec<Emptied>,
    /// What failed: path and reason, the first [`FAILURES_MAX`].
    pub failures: Vec<(String, ClientError)>,
    /// How many failed in all.
    pub failed: u64,
    /// Pipes, sockets and devices, which were passed over.
    pub passed_over: u64,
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

/// What follows from comparing a name of the source with that of the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Same,
    Missing,
    /// A file here and a directory there, or the like.
    OtherKind,
    Content(&'static str),
    Attributes(&'static str),
}

/// Compares two names. `same_content` is what reading both of them told, where that was asked for.
fn verdict(source: &Stat, target: Option<&Stat>, same_content: Option<bool>) -> Verdict {
    let Some(target) = target else { return Verdict::Missing };
    if source.kind != target.kind {
        return Verdict::OtherKind;
    }
    let same_time = is_same_time(source.mtime_ns, target.mtime_ns);
    let attributes = match (source.mode == target.mode, same_time) {
        (true, true) => Verdict::Same,
        (false, _) => Verdict::Attributes("mode"),
        (true, false) => Verdict::Attributes("time"),
    };
    match (source.kind, same_content) {
        // A link is where it points; its mode means nothing, and not every system keeps its time.
        (Kind::Symlink, _) if source.target == target.target => Verdict::Same,
        (Kind::Symlink, _) => Verdict::Content("target"),
        (Kind::Directory, _) => attributes,
        _ if source.length != target.length => Verdict::Content("size"),
        (_, Some(false)) => Verdict::Content("content"),
        (_, Some(true)) => attributes,
        (_, None) if !same_time => Verdict::Content("time"),
        (_, None) => attributes,
    }
}

/// Whether two times are one, as far as both disks can tell: FAT keeps every other second, exFAT a hundredth, others a second.
fn is_same_time(one: i64, other: i64) -> bool {
    let is_kept_in = |unit: i64| one % unit == 0 || other % unit == 0;
    let differ = one.abs_diff(other);
    differ == 0
        || TIME_UNITS_NS.into_iter().any(|unit| differ < unit.unsigned_abs() && is_kept_in(unit))
}

/// Whether only reading can tell that two names are the same.
fn needs_reading(source: &Stat, target: Option<&Stat>, options: &SyncOptions) -> bool {
    options.compare_content
        && source.kind == Kind::File
        && target.is_some_and(|it| it.kind == Kind::File && it.length == source.length)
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

/// Something that the user sees in a shared directory and cannot open.
fn not_shared() -> ClientError {
    ClientError::Denied { what: "it is not shared with you".to_owned() }
}

impl Session {
    /// Makes a remote directory like a local one.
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

    /// Whether a remote file has the content of a local one. Both are read up to the first difference.
    async fn has_content_of(
        &self,
        found: &Found,
        shown: &str,
        local: Source,
    ) -> Result<bool, ClientError> {
        let content = Content::current(self, found, shown)?;
        let length = content.length;
        if local.length() != Some(length) {
            return Ok(false);
        }
        let mut reader = FileReader::new(self, content, 0, length);
        let mut offset = 0;
        while let Some(theirs) = reader.next().await? {
            match local.read_off(offset, theirs.len()).await {
                Ok(ours) if ours == *theirs => {}
                Ok(_) | Err(ClientError::SourceChanged { .. }) => return Ok(false),
                Err(error) => return Err(error),
            }
            offset += u64::try_from(theirs.len()).unwrap_or(u64::MAX);
        }
        Ok(true)
    }
}

type Finished = (Difference, Result<(), ClientError>);

/// One comparison of two trees, in either direction.
struct Pass {
    session: Session,
    options: SyncOptions,
    progress: Arc<dyn Progress>,
    files: Arc<Semaphore>,
    large: Arc<Semaphore>,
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
            files: Arc::new(Semaphore::new(files_in_flight(FILES_IN_FLIGHT))),
            large: Arc::new(Semaphore::new(LARGE_IN_FLIGHT)),
            report: SyncReport::default(),
            tasks: JoinSet::new(),
            fatal: None,
            removals: Removals::new(),
            first_walk: None,
        }
    }

    /// Tells of a difference, and puts it right beside others where that was asked for.
    async fn settle(
        &mut self,
        difference: Difference,
        work: impl Future<Output = Result<(), ClientError>> + Send + 'static,
    ) -> Result<(), ClientError> {
        self.progress.differs(&difference);
        if !self.options.apply {
            self.count((difference, Ok(())));
            return Ok(());
        }
        let room = self.room(difference.bytes).await?;
        self.tasks.spawn(async move {
            let done = work.await;
            drop(room);
            (difference, done)
        });
        Ok(())
    }

    /// As [`Self::settle`], for what the next steps need: they wait for it. Whether it is done.
    async fn settle_now(
        &mut self,
        difference: Difference,
        work: impl Future<Output = Result<(), ClientError>>,
    ) -> Result<bool, ClientError> {
        self.progress.differs(&difference);
        let done = if self.options.apply { work.await } else { Ok(()) };
        let well = done.is_ok();
        self.count((difference, done));
        self.reap()?;
        Ok(well)
    }

    /// Waits until another file may be under way.
    async fn room(&mut self, bytes: u64) -> Result<Vec<OwnedSemaphorePermit>, ClientError> {
        let mut room = Vec::new();
        let large = (bytes >= LARGE_BYTES_MIN).then(|| Arc::clone(&self.large));
        for semaphore in [Some(Arc::clone(&self.files)), large].into_iter().flatten() {
            room.push(semaphore.acquire_owned().await.map_err(|_| ClientError::Stopped)?);
        }
        self.reap()?;
        Ok(room)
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
            Some(SyncReport { unchanged, passed_over, emptied, .. }) => {
                SyncReport { unchanged, passed_over, emptied, ..self.report }
            }
            None => self.report,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stat(kind: Kind, mode: u32, mtime_ns: i64, length: u64) -> Stat {
        let (inode, class, target, etag) = (None, None, None, None);
        Stat {
            inode,
            kind,
            mode,
            mtime_ns,
            length,
            version: 0,
            class,
            target,
            etag,
            has_access_list: false,
            is_restricted: false,
        }
    }

    #[test]
    fn what_follows_from_a_comparison() {
        let file = stat(Kind::File, 0o644, 5, 10);
        let rows: &[(Stat, Option<bool>, Verdict)] = &[
            (file.clone(), None, Verdict::Same),
            (file.clone(), Some(true), Verdict::Same),
            (file.clone(), Some(false), Verdict::Content("content")),
            (Stat { length: 11, ..file.clone() }, None, Verdict::Content("size")),
            (Stat { mtime_ns: 6, ..file.clone() }, None, Verdict::Content("time")),
            (Stat { mtime_ns: 6, ..file.clone() }, Some(true), Verdict::Attributes("time")),
            (Stat { mode: 0o600, ..file.clone() }, None, Verdict::Attributes("mode")),
            (stat(Kind::Directory, 0o644, 5, 10), None, Verdict::OtherKind),
        ];
        for (target, same_content, expected) in rows {
            assert_eq!(verdict(&file, Some(target), *same_content), *expected, "{target:?}");
        }
        assert_eq!(verdict(&file, None, None), Verdict::Missing);
        let link = |to: &str| Stat { target: Some(to.into()), ..stat(Kind::Symlink, 0o777, 1, 1) };
        let later = Stat { mtime_ns: 9, mode: 0, ..link("a") };
        assert_eq!(verdict(&link("a"), Some(&later), None), Verdict::Same);
        assert_eq!(verdict(&link("a"), Some(&link("b")), None), Verdict::Content("target"));
        // A disk that keeps whole seconds gives another time back than it got, and it is the same file.
        let precise = Stat { mtime_ns: 1_700_000_001_234_567_891, ..file.clone() };
        for (kept, expected) in [
            (1_700_000_001_000_000_000, Verdict::Same),
            (1_700_000_000_000_000_000, Verdict::Same),
            (1_700_000_001_230_000_000, Verdict::Same),
            (1_699_999_999_000_000_000, Verdict::Content("time")),
            (1_700_000_001_234_567_000, Verdict::Same),
            (1_700_000_001_234_000_001, Verdict::Content("time")),
        ] {
            let coarse = Stat { mtime_ns: kept, ..file.clone() };
            assert_eq!(verdict(&precise, Some(&coarse), None), expected, "{kept}");
        }
        let directory = stat(Kind::Directory, 0o755, 1, 0);
        let target = Stat { mtime_ns: 3_000_000_001, ..directory.clone() };
        assert_eq!(verdict(&directory, Some(&target), None), Verdict::Attributes("time"));
    }
}
