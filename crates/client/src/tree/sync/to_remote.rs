//! A remote directory becomes like a local one.

mod pages;

use std::fs::{self, ReadDir};
use std::mem::replace;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coffer_crypto::content::Mode;
use coffer_model::name::RemotePath;
use coffer_model::object::Kind;
use coffer_model::op::Rejection;
use futures_util::stream::{self, StreamExt};

use self::pages::{Page, Reading};
use crate::file::upload::{blocking, mtime_ns};
use crate::local::trash::TRASH;
use crate::metadata::inode::{Directory, Found, attrs_and_head, nothing};
use crate::metadata::verify::Listing;
use crate::namespace::resolve::Place;
use crate::session::Session;
use crate::tree::put::{Job, Local, NAMES_AT_ONCE, open_source};
use crate::tree::sync::removals::{Location, join};
use crate::tree::sync::{
    COMPARED_AT_ONCE, Pass, ROOT, SyncReport, Verdict, in_the_way, needs_reading, verdict,
};
use crate::types::error::ClientError;
use crate::types::filter::below;
use crate::types::options::PutTreeOptions;
use crate::types::progress::{Difference, Note, Step};
use crate::types::stat::Stat;

/// The next directories of the walk that are read at the same time.
const READ_AHEAD: usize = 3;
/// Pages that are held in memory, over all levels of the tree.
const PAGES_MAX: usize = 16;
/// The maximum age of a page. With a stale one, a file renamed meanwhile would be deleted and not uploaded.
const FRESH_FOR: Duration = Duration::from_secs(1);
/// Remote names that are asked for at a time.
const LIST_PAGE: u32 = 500;

/// A local directory that is being walked.
struct Frame {
    path: PathBuf,
    shown: String,
    at: RemotePath,
    /// None where it does not exist, and is not to be made.
    remote: Option<Arc<Directory>>,
    /// Made just now, so nothing is in it.
    fresh: bool,
    names: Names,
}

/// How far a local directory has been read.
enum Names {
    Unread,
    /// The first page, before it is this directory's turn.
    Ahead(Reading, Instant),
    /// The next page starts here.
    At(ReadDir),
    Done,
}

pub(super) async fn run(
    mut pass: Pass,
    local: &Path,
    remote: &RemotePath,
) -> Result<SyncReport, ClientError> {
    let found = fs::metadata(local).map_err(|error| ClientError::local("stat", local, error))?;
    if !found.is_dir() {
        return Err(ClientError::NotADirectory { what: local.display().to_string() });
    }
    let options = PutTreeOptions::standard();
    let job = Arc::new(Job::new(&pass.session, &options, Arc::clone(&pass.progress)));
    let (root, fresh) = root(&mut pass, &job, remote, &stat_of(&found, None)).await?;
    let mut walk = Walk { pass, job, device: found.dev() };
    loop {
        let (path, at) = (local.to_owned(), remote.clone());
        let top = Frame {
            path,
            shown: String::new(),
            at,
            remote: root.clone(),
            fresh,
            names: Names::Unread,
        };
        let walked = walk.tree(top).await;
        if !walk.pass.remove_last(walked).await? {
            return walk.pass.finish().await;
        }
    }
}

/// The directory that is to become like `local`, and whether it is new.
async fn root(
    pass: &mut Pass,
    job: &Job,
    path: &RemotePath,
    local: &Stat,
) -> Result<(Option<Arc<Directory>>, bool), ClientError> {
    let session = pass.session.clone();
    let there = match session.directory(path).await {
        Ok(directory) => Some(directory),
        Err(ClientError::NotFound { .. }) => None,
        Err(error) => return Err(error),
    };
    if path.names().is_empty() {
        // The home keeps its own mode and time.
        return Ok((there, false));
    }
    let difference = |step| Difference {
        step,
        path: ROOT.into(),
        kind: Kind::Directory,
        bytes: 0,
        is_newer: false,
    };
    let Some(directory) = there else {
        let made = async { session.mkdir(path, true).await };
        pass.settle_now(difference(Step::Add), made).await?;
        if !pass.options.apply {
            return Ok((None, true));
        }
        let (directory, _) = session.tree_root(path).await?;
        let found = session.locate(path, attrs_and_head()).await?.live(path)?;
        job.update_directory(&found, local.mode, local.mtime_ns, &path.exact()).await?;
        return Ok((Some(directory), true));
    };
    // So does what others have shared by itself.
    let Place::Name(located) = session.place(path, attrs_and_head()).await? else {
        return Ok((Some(directory), false));
    };
    let found = located.live(path)?;
    if let Verdict::Attributes(why) =
        verdict(local, Some(&session.metadata.describe(&found)?), None)
    {
        let shown = path.exact();
        let update = job.update_directory(&found, local.mode, local.mtime_ns, &shown);
        pass.settle_now(difference(Step::Change(why)), update).await?;
    }
    Ok((Some(directory), false))
}

/// A walk over a local tree.
struct Walk {
    pass: Pass,
    job: Arc<Job>,
    /// Where the top of the local tree is.
    device: u64,
}

/// A local name beside the remote one, and what follows.
struct Pair {
    local: Local,
    ours: Stat,
    existing: Option<Found>,
    theirs: Option<Stat>,
}

impl Walk {
    /// Stores every difference below `top`, and schedules the removals.
    async fn tree(&mut self, top: Frame) -> Result<(), ClientError> {
        let (mut frames, mut pages) = (vec![top], 0);
        while let Some(mut frame) = frames.pop() {
            pages -= usize::from(matches!(frame.names, Names::Ahead(..)));
            let reading = match replace(&mut frame.names, Names::Done) {
                Names::Ahead(reading, since) if since.elapsed() < FRESH_FOR => Some(reading),
                Names::Ahead(..) | Names::Unread => Some(self.read(&frame, None)),
                Names::At(rest) => Some(self.read(&frame, Some(rest))),
                Names::Done => None,
            };
            for next in frames.iter_mut().rev().take(READ_AHEAD) {
                if pages < PAGES_MAX && matches!(next.names, Names::Unread) {
                    (next.names, pages) =
                        (Names::Ahead(self.read(next, None), Instant::now()), pages + 1);
                }
            }
            if let Some(reading) = reading {
                match self.compare(&mut frame, reading).await {
                    Ok(below) => {
                        frames.push(frame);
                        frames.extend(below.into_iter().rev());
                    }
                    // What cannot be listed is not taken for empty: nothing there is deleted.
                    Err(error) => self.pass.fail(frame.shown, error),
                }
            } else if let Err(error) = self.find_extra(&frame).await {
                self.pass.fail(frame.shown, error);
            }
            self.pass.reap()?;
        }
        Ok(())
    }

    fn read(&self, frame: &Frame, rest: Option<ReadDir>) -> Reading {
        let (selection, shown) = (self.pass.options.selection.clone(), frame.shown.clone());
        pages::read(
            self.pass.session.clone(),
            (frame.path.clone(), rest),
            frame.remote.clone().filter(|_| !frame.fresh),
            move |local| selection.takes(&shown, local.name.as_str()),
        )
    }

    /// Compares a page of a directory, and gives the directories below. Names that cannot be used are reported.
    async fn compare(
        &mut self,
        frame: &mut Frame,
        reading: Reading,
    ) -> Result<Vec<Frame>, ClientError> {
        let Page { mut names, unusable, rest } =
            reading.await.map_err(|_| ClientError::Stopped)??;
        frame.names = rest.map_or(Names::Done, Names::At);
        unusable.into_iter().for_each(|(path, error)| self.pass.fail(path, error));
        let mut deeper = Vec::new();
        let selection = self.pass.options.selection.clone();
        while !names.is_empty() {
            let rest = names.split_off(names.len().min(NAMES_AT_ONCE));
            let pairs = self.pairs(frame, replace(&mut names, rest))?;
            let (session, options) = (self.pass.session.clone(), self.pass.options.clone());
            let told: Vec<_> = stream::iter(pairs)
                .map(|pair| {
                    let session = session.clone();
                    let reads = needs_reading(&pair.ours, pair.theirs.as_ref(), &options);
                    async move {
                        let same =
                            if reads { Some(pair.same_content(&session).await) } else { None };
                        (same.transpose(), pair)
                    }
                })
                .buffered(COMPARED_AT_ONCE)
                .collect()
                .await;
            for (same, pair) in told {
                let shown = below(&frame.shown, pair.local.name.as_str());
                match same {
                    Ok(same) => {
                        let enters = selection.enters(&pair.local.found, self.device);
                        let next = self.settle(frame, pair, shown, same).await?;
                        deeper.extend(next.filter(|_| enters));
                    }
                    Err(error) => self.pass.fail(shown, error),
                }
                self.pass.reap()?;
            }
        }
        Ok(deeper)
    }

    fn pairs(
        &mut self,
        frame: &Frame,
        names: Vec<(Local, Option<Found>)>,
    ) -> Result<Vec<Pair>, ClientError> {
        let session = self.pass.session.clone();
        let mut pairs = Vec::with_capacity(names.len());
        for (local, existing) in names {
            let shown = || below(&frame.shown, local.name.as_str());
            let live = existing.as_ref().filter(|found| found.is_live());
            let theirs = live.map(|found| session.metadata.describe(found)).transpose()?;
            match link_target(&local) {
                Ok(target) => {
                    let ours = stat_of(&local.found, target);
                    pairs.push(Pair { local, ours, existing, theirs });
                }
                Err(error) => self.pass.fail(shown(), error),
            }
        }
        Ok(pairs)
    }

    /// Does what follows from comparing one name; gives the directory to go on with.
    async fn settle(
        &mut self,
        frame: &Frame,
        mut pair: Pair,
        shown: String,
        same: Option<bool>,
    ) -> Result<Option<Frame>, ClientError> {
        let kind = pair.ours.kind;
        if pair.existing.as_ref().is_some_and(|found| found.is_live() && found.is_closed()) {
            self.pass.fail(shown, super::not_shared());
            return Ok(None);
        }
        if !matches!(kind, Kind::File | Kind::Directory | Kind::Symlink) {
            self.pass.progress.noted(&shown, Note::PassedOver);
            self.pass.report.passed_over += 1;
            return Ok(None);
        }
        let mut found = verdict(&pair.ours, pair.theirs.as_ref(), same);
        if let (Verdict::OtherKind, Some(theirs)) = (found, &pair.theirs) {
            if !self.pass.options.delete {
                self.pass.fail(shown, in_the_way(theirs));
                return Ok(None);
            }
            let location = Location::Remote { directory: frame.at.clone(), name: pair.local.name };
            pair.local.name = self.pass.removals.stage(&shown, theirs.kind, location)?;
            (pair.existing, pair.theirs, found) = (None, None, Verdict::Missing);
        }
        let at = match join(&frame.at, &pair.local.name) {
            Ok(at) => at,
            Err(error) => {
                self.pass.fail(shown, error);
                return Ok(None);
            }
        };
        let bytes = if kind == Kind::File { pair.ours.length } else { 0 };
        let step = match found {
            Verdict::Missing => Step::Add,
            Verdict::Content(why) | Verdict::Attributes(why) => Step::Change(why),
            Verdict::Same | Verdict::OtherKind => {
                self.pass.report.unchanged += 1;
                return Ok((kind == Kind::Directory).then(|| Frame::of(pair, shown, at)));
            }
        };
        let content = !matches!(found, Verdict::Attributes(_)) && kind != Kind::Directory;
        let bytes = if content { bytes } else { 0 };
        let theirs = pair.theirs.as_ref();
        let is_newer = theirs.is_some_and(|theirs| theirs.mtime_ns > pair.ours.mtime_ns);
        let difference = Difference { step, path: shown.clone(), kind, bytes, is_newer };
        if kind == Kind::Directory {
            return self.directory(frame, pair, at, difference).await;
        }
        let job = Arc::clone(&self.job);
        if content {
            self.pass.progress.found(1, bytes);
            let parent = frame.remote.clone();
            let work = async move {
                let parent = parent.ok_or(ClientError::Stopped)?;
                let put = job.put_one(&parent, &pair.local, pair.existing, &at.exact()).await;
                put.map(|_| ())
            };
            self.pass.settle(difference, work).await?;
        } else {
            let (session, ours) = (self.pass.session.clone(), pair.ours);
            let theirs = pair.theirs;
            let work = async move {
                if theirs.as_ref().is_some_and(|theirs| theirs.mode != ours.mode) {
                    session.set_mode(&at, ours.mode).await?;
                }
                if theirs.is_some_and(|theirs| theirs.mtime_ns != ours.mtime_ns) {
                    session.set_mtime(&at, ours.mtime_ns).await?;
                }
                Ok(())
            };
            self.pass.settle(difference, work).await?;
        }
        Ok(None)
    }

    /// Makes a directory, or gives the one that is there another mode and time.
    async fn directory(
        &mut self,
        frame: &Frame,
        pair: Pair,
        at: RemotePath,
        difference: Difference,
    ) -> Result<Option<Frame>, ClientError> {
        let (path, shown) = (at.exact(), difference.path.clone());
        let (mode, time) = (pair.ours.mode, pair.ours.mtime_ns);
        if pair.theirs.is_some() {
            let (job, existing) = (Arc::clone(&self.job), pair.existing.clone());
            let work = async move {
                let existing = existing.ok_or(ClientError::Stopped)?;
                job.update_directory(&existing, mode, time, &path).await
            };
            self.pass.settle(difference, work).await?;
            return Ok(Some(Frame::of(pair, shown, at)));
        }
        let (mut made, session) = (None, self.pass.session.clone());
        let former = pair.existing.as_ref().map(|tombstone| tombstone.hash);
        let work = async {
            let parent = frame.remote.as_ref().ok_or(ClientError::Stopped)?;
            if !session.must_resolve(parent, None) {
                let (directory, op) =
                    session.new_directory(parent, &pair.local.name, former, mode, time);
                match session.metadata.changes()?.apply(op).await? {
                    Ok(_) => {
                        made = Some(directory);
                        return Ok(());
                    }
                    Err(Rejection::AccessChanged | Rejection::KeysStale) => {}
                    Err(rejection) => return Err(ClientError::rejected(rejection, &path)),
                }
            }
            // This resolves the path again and rotates keys as needed.
            session.mkdir_as(&at, false, (mode, time)).await?;
            made = Some(session.directory(&at).await?);
            Ok(())
        };
        if !self.pass.settle_now(difference, work).await? {
            return Ok(None);
        }
        let (path, names) = (pair.local.path, Names::Unread);
        Ok(Some(Frame { path, shown, at, remote: made, fresh: true, names }))
    }

    /// Notes what only the remote directory has.
    async fn find_extra(&mut self, frame: &Frame) -> Result<(), ClientError> {
        let Some(remote) = frame.remote.as_ref().filter(|_| !frame.fresh) else { return Ok(()) };
        if !self.pass.options.delete {
            return Ok(());
        }
        let session = self.pass.session.clone();
        let mut listing = Listing::of(Arc::clone(remote), nothing(), false, LIST_PAGE);
        let (mut names, mut removed) = (0, 0);
        while let Some(mut page) = listing.next_page_of_any(&session.metadata).await? {
            page.retain(|found| !self.pass.removals.is_staged(found.name.as_str()));
            let path = frame.path.clone();
            names += page.len();
            let mut extra = blocking(move || only_there(&path, page)).await?;
            extra.sort_by(|one, other| one.name.cmp(&other.name));
            for found in extra {
                let name = found.name.as_str();
                if !self.pass.options.selection.takes(&frame.shown, name) {
                    continue;
                }
                let location =
                    Location::Remote { directory: frame.at.clone(), name: found.name.clone() };
                self.pass.remove_later(below(&frame.shown, name), found.kind(), location);
                removed += 1;
            }
        }
        self.pass.report.note_emptied(&frame.shown, removed, names);
        Ok(())
    }
}

impl Frame {
    /// A directory that both sides have.
    fn of(pair: Pair, shown: String, at: RemotePath) -> Self {
        let remote = pair.existing.as_ref().and_then(Found::directory).cloned();
        Self { path: pair.local.path, shown, at, remote, fresh: false, names: Names::Unread }
    }
}

impl Pair {
    async fn same_content(&self, session: &Session) -> Result<bool, ClientError> {
        let found = self.existing.as_ref().ok_or(ClientError::Stopped)?;
        let source = open_source(self.local.path.clone()).await?;
        session.has_content_of(found, self.local.name.as_str(), source).await
    }
}

/// Those of some remote names that are not in a local directory. Blocks.
fn only_there(path: &Path, page: Vec<Found>) -> Result<Vec<Found>, ClientError> {
    let mut extra = Vec::new();
    for found in page {
        if found.name.as_str() == TRASH {
            continue;
        }
        let local = path.join(found.name.as_str());
        match fs::symlink_metadata(&local) {
            Ok(_) => {}
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => extra.push(found),
            Err(error) => return Err(ClientError::local("stat", &local, error)),
        }
    }
    Ok(extra)
}

/// Where a local symbolic link points.
fn link_target(local: &Local) -> Result<Option<Vec<u8>>, ClientError> {
    if !local.found.is_symlink() {
        return Ok(None);
    }
    let target = fs::read_link(&local.path)
        .map_err(|error| ClientError::local("read", &local.path, error))?;
    Ok(Some(target.as_os_str().as_bytes().to_vec()))
}

fn stat_of(found: &fs::Metadata, target: Option<Vec<u8>>) -> Stat {
    let kind = match found.file_type() {
        it if it.is_dir() => Kind::Directory,
        it if it.is_file() => Kind::File,
        it if it.is_symlink() => Kind::Symlink,
        it if it.is_fifo() => Kind::Fifo,
        _ => Kind::Device,
    };
    Stat {
        inode: None,
        kind,
        mode: Mode::from_bits(found.mode()).bits(),
        mtime_ns: mtime_ns(found),
        length: found.len(),
        version: 0,
        class: None,
        target,
        etag: None,
        has_access_list: false,
        is_restricted: false,
    }
}
