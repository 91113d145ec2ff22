//! A local directory becomes like a remote one. As in `get_tree`, every file is made in a directory that
//! is held open, no symbolic link is followed, and a directory gets its mode and time when everything in
//! it is done.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::Kind;
use futures_util::stream::{self, StreamExt};

use crate::file::input::Source;
use crate::file::upload::blocking;
use crate::local::dir::{LocalDir, MODE_MASK};
use crate::local::trash::{LocalTrash, TRASH};
use crate::metadata::inode::{Directory, Found};
use crate::metadata::verify::Listing;
use crate::namespace::resolve::all_of_a_small_file;
use crate::session::Session;
use crate::tree::get::{Filling, PAGE, WAITING_MAX, close};
use crate::tree::put::NAMES_AT_ONCE;
use crate::tree::sync::removals::Location;
use crate::tree::sync::{
    COMPARED_AT_ONCE, Pass, ROOT, SyncReport, Verdict, in_the_way, needs_reading, verdict,
};
use crate::types::error::ClientError;
use crate::types::filter::below;
use crate::types::progress::{Difference, Step};
use crate::types::stat::Stat;

/// A remote directory that is being walked.
struct Frame {
    shown: String,
    /// The local path below the root.
    path: PathBuf,
    directory: Arc<Directory>,
    listing: Listing,
    ended: bool,
    /// Whether all of it could be listed; otherwise nothing is taken for extra.
    whole: bool,
    waiting: Vec<Waiting>,
    /// None where it does not exist, and is not to be made.
    into: Option<Arc<Filling>>,
}

/// A directory below that is still to be walked.
struct Waiting {
    shown: String,
    path: PathBuf,
    directory: Arc<Directory>,
    into: Option<Arc<Filling>>,
}

pub(super) async fn run(
    pass: Pass,
    source: &Session,
    remote: &RemotePath,
    local: &Path,
) -> Result<SyncReport, ClientError> {
    let (directory, attributes) = pass.session.tree(remote).await?;
    let mut walk = Walk { pass, trash: None };
    let into = walk.root(local, attributes).await?;
    if let Some(into) = into.as_ref().filter(|_| walk.pass.options.apply) {
        let trash = Arc::new(LocalTrash::of(Arc::clone(&into.dir)));
        walk.trash = Some(Arc::clone(&trash));
        // What cannot be cleared away does not keep anybody from the files.
        if let Err(error) = blocking(move || trash.expire()).await {
            walk.pass.fail(TRASH.to_owned(), error);
        }
    }
    loop {
        let (directory, into) = (Arc::clone(&directory), into.clone());
        let top = Waiting { shown: String::new(), path: PathBuf::new(), directory, into };
        let walked = match walk.tree(top).await {
            Ok(()) => walk.pass.confirm_local_removals(source, remote).await,
            failed => failed,
        };
        if !walk.pass.remove_last(walked).await? {
            break;
        }
    }
    walk.leave(String::new(), into).await;
    let mut report = walk.pass.finish().await?;
    report.trash = walk.trash.and_then(|trash| trash.place());
    Ok(report)
}

impl Frame {
    fn of(Waiting { shown, path, directory, into }: Waiting) -> Self {
        let listing = Listing::of(Arc::clone(&directory), all_of_a_small_file(), false, PAGE);
        let waiting = Vec::new();
        Self { shown, path, directory, listing, ended: false, whole: true, waiting, into }
    }
}

/// A walk over a remote tree.
struct Walk {
    pass: Pass,
    /// Where goes what is removed; none where nothing is done.
    trash: Option<Arc<LocalTrash>>,
}

/// A remote name beside the local one.
struct Pair {
    found: Found,
    /// As the local file is called, or is to be.
    name: OsString,
    theirs: Stat,
    ours: Option<Stat>,
}

impl Walk {
    /// Fetches every difference below `top`, and schedules the removals.
    async fn tree(&mut self, top: Waiting) -> Result<(), ClientError> {
        let mut frames = vec![Frame::of(top)];
        while let Some(mut frame) = frames.pop() {
            if !frame.ended && frame.waiting.len() < WAITING_MAX {
                if let Err(error) = self.next_page(&mut frame).await {
                    self.pass.fail(frame.shown.clone(), error);
                    (frame.ended, frame.whole) = (true, false);
                    self.pass.reap()?;
                }
                frames.push(frame);
                continue;
            }
            match frame.waiting.pop() {
                Some(waiting) => {
                    frames.push(frame);
                    frames.push(Frame::of(waiting));
                }
                None => {
                    if let Err(error) = self.find_extra(&frame).await {
                        self.pass.fail(frame.shown.clone(), error);
                    }
                    self.leave(frame.shown, frame.into).await;
                }
            }
            self.pass.reap()?;
        }
        Ok(())
    }

    /// The directory that is to become like the remote one.
    async fn root(
        &mut self,
        local: &Path,
        attributes: Option<(u32, i64)>,
    ) -> Result<Option<Arc<Filling>>, ClientError> {
        let there = match std::fs::metadata(local) {
            Ok(found) if found.is_dir() => true,
            Ok(_) => {
                return Err(ClientError::NotADirectory { what: local.display().to_string() });
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => false,
            Err(error) => return Err(ClientError::local("stat", local, error)),
        };
        let (path, apply) = (local.to_owned(), self.pass.options.apply);
        let gets_mode = attributes.is_some();
        let dir = match (there, apply) {
            (false, false) => None,
            (_, true) => Some(blocking(move || LocalDir::make(&path, gets_mode)).await?),
            (true, false) => Some(blocking(move || LocalDir::open(&path)).await?),
        };
        let step = match (&dir, attributes) {
            _ if !there => Some(Step::Add),
            (Some(dir), Some((mode, time))) => {
                let (ours_mode, ours_time) = dir.attributes()?;
                match (ours_mode == mode & MODE_MASK, ours_time == time) {
                    (true, true) => None,
                    (false, _) => Some(Step::Change("mode")),
                    (true, false) => Some(Step::Change("time")),
                }
            }
            _ => None,
        };
        if let Some(step) = step {
            let (path, kind) = (ROOT.to_owned(), Kind::Directory);
            let difference = Difference { step, path, kind, bytes: 0, is_newer: false };
            self.pass.settle_now(difference, async { Ok(()) }).await?;
        }
        let attributes = attributes.filter(|_| apply);
        match dir {
            Some(dir) => Filling::begin(Arc::new(dir), attributes, None).await.map(Some),
            None => Ok(None),
        }
    }

    /// Compares the next page of a directory.
    async fn next_page(&mut self, frame: &mut Frame) -> Result<(), ClientError> {
        let session = self.pass.session.clone();
        let Some(mut page) = frame.listing.next_page_of_any(&session.metadata).await? else {
            frame.ended = true;
            return Ok(());
        };
        let selection = &self.pass.options.selection;
        page.retain(|found| {
            let name = found.name.as_str();
            name != TRASH && selection.takes(&frame.shown, name)
        });
        page.sort_by(|one, other| one.name.cmp(&other.name));
        let mut theirs = Vec::with_capacity(page.len());
        for found in page {
            let mut stat = session.metadata.describe(&found)?;
            // Only these are taken over.
            stat.mode &= MODE_MASK;
            theirs.push((found, stat));
        }
        let dir = frame.into.as_ref().map(|into| Arc::clone(&into.dir));
        let pairs = blocking(move || {
            let look = |(found, theirs): (Found, Stat)| {
                let spelled = dir.as_ref().map(|dir| spelled(dir, &found)).transpose()?;
                let (name, ours) = spelled.unwrap_or_else(|| (local_name(&found), None));
                Ok(Pair { ours, name, found, theirs })
            };
            theirs.into_iter().map(look).collect::<Result<Vec<_>, ClientError>>()
        });
        let pairs = pairs.await?;
        let (options, into) = (self.pass.options.clone(), frame.into.clone());
        let told: Vec<_> = stream::iter(pairs)
            .map(|pair| {
                let (session, into) = (session.clone(), into.clone());
                let reads = needs_reading(&pair.theirs, pair.ours.as_ref(), &options);
                async move {
                    let same = match into.filter(|_| reads) {
                        Some(into) => Some(pair.same_content(&session, &into.dir).await),
                        None => None,
                    };
                    (same.transpose(), pair)
                }
            })
            .buffered(COMPARED_AT_ONCE)
            .collect()
            .await;
        for (same, pair) in told {
            let shown = below(&frame.shown, pair.found.name.as_str());
            match same {
                Ok(same) => {
                    let below = self.settle(frame, pair, shown, same).await?;
                    frame.waiting.extend(below);
                }
                Err(error) => self.pass.fail(shown, error),
            }
            self.pass.reap()?;
        }
        Ok(())
    }

    /// Does what follows from comparing one name; gives the directory to go on with.
    async fn settle(
        &mut self,
        frame: &Frame,
        pair: Pair,
        shown: String,
        same: Option<bool>,
    ) -> Result<Option<Waiting>, ClientError> {
        let Pair { found, mut name, theirs, ours } = pair;
        if found.is_closed() {
            self.pass.fail(shown, super::not_shared());
            return Ok(None);
        }
        let kind = theirs.kind;
        let mut verdict = verdict(&theirs, ours.as_ref(), same);
        if let (Verdict::OtherKind, Some(ours)) = (verdict, &ours) {
            if !self.pass.options.delete {
                self.pass.fail(shown, in_the_way(ours));
                return Ok(None);
            }
            let location = self.location(frame, name);
            name = self.pass.removals.stage(&shown, ours.kind, location)?.as_str().into();
            verdict = Verdict::Missing;
        }
        let step = match verdict {
            Verdict::Missing => Some(Step::Add),
            Verdict::Content(why) | Verdict::Attributes(why) => Some(Step::Change(why)),
            Verdict::Same | Verdict::OtherKind => None,
        };
        if kind == Kind::Directory {
            return self.directory(frame, (&found, name), shown, step).await;
        }
        let Some(step) = step else {
            self.pass.report.unchanged += 1;
            return Ok(None);
        };
        let (session, progress) = (self.pass.session.clone(), Arc::clone(&self.pass.progress));
        let into = frame.into.clone();
        if matches!(verdict, Verdict::Attributes(_)) {
            let difference = Difference { step, path: shown, kind, bytes: 0, is_newer: false };
            let work = async move {
                let into = into.ok_or(ClientError::Stopped)?;
                let dir = Arc::clone(&into.dir);
                let (mode, time) = (theirs.mode, theirs.mtime_ns);
                let set = blocking(move || dir.set_file_attributes(&name, mode, time)).await;
                close(into).await.and(set)
            };
            self.pass.settle(difference, work).await?;
            return Ok(None);
        }
        let bytes = if kind == Kind::File { theirs.length } else { 0 };
        let is_newer = ours.as_ref().is_some_and(|ours| ours.mtime_ns > theirs.mtime_ns);
        let difference = Difference { step, path: shown.clone(), kind, bytes, is_newer };
        // What came by itself since it was looked for stays.
        let overwrite = step != Step::Add;
        let work = async move {
            let into = into.ok_or(ClientError::Stopped)?;
            let fetched = session
                .fetch_into(&found, (&into.dir, &name), &shown, overwrite, progress.as_ref())
                .await;
            let closed = close(into).await;
            fetched.and(closed)
        };
        self.pass.settle(difference, work).await?;
        Ok(None)
    }

    /// Makes or enters a local directory. It gets its mode and time when everything in it is done.
    async fn directory(
        &mut self,
        frame: &Frame,
        (found, name): (&Found, OsString),
        shown: String,
        step: Option<Step>,
    ) -> Result<Option<Waiting>, ClientError> {
        let directory = found.directory().cloned().ok_or(ClientError::Stopped)?;
        let attributes = self.pass.session.directory_attributes(found)?;
        let (apply, parent) = (self.pass.options.apply, frame.into.clone());
        let path = frame.path.join(&name);
        let entered = async {
            let Some(parent) = parent else { return Ok(None) };
            if !apply && step == Some(Step::Add) {
                return Ok(None);
            }
            let above = Arc::clone(&parent.dir);
            let enter = move || match apply {
                true => above.subdirectory(&name).map(|(dir, _)| dir),
                false => above.enter(&name),
            };
            let dir = Arc::new(blocking(enter).await?);
            let (attributes, parent) = (attributes.filter(|_| apply), Some(parent));
            Filling::begin(dir, attributes, parent).await.map(Some)
        };
        let into = match entered.await {
            Ok(into) => into,
            Err(error) => {
                self.pass.fail(shown, error);
                return Ok(None);
            }
        };
        match step {
            Some(step) => {
                let (path, kind) = (shown.clone(), Kind::Directory);
                let difference = Difference { step, path, kind, bytes: 0, is_newer: false };
                self.pass.settle_now(difference, async { Ok(()) }).await?;
            }
            None => self.pass.report.unchanged += 1,
        }
        Ok(Some(Waiting { shown, path, directory, into }))
    }

    /// Schedules the removal of the names that only the local directory has.
    async fn find_extra(&mut self, frame: &Frame) -> Result<(), ClientError> {
        let wanted = self.pass.options.delete && frame.whole;
        let Some(into) = frame.into.as_ref().filter(|_| wanted) else { return Ok(()) };
        // Downloads in flight would change the directory while it is read.
        self.pass.all_is_well().await?;
        let mut names = into.dir.names()?;
        let (mut standing_names, mut removed) = (0, 0);
        loop {
            let mut page: Vec<OsString> =
                names.by_ref().take(NAMES_AT_ONCE).collect::<Result<_, _>>()?;
            if page.is_empty() {
                self.pass.report.note_emptied(&frame.shown, removed, standing_names);
                return Ok(());
            }
            page.retain(|name| !self.pass.removals.is_staged(&name.to_string_lossy()));
            standing_names += page.len();
            let extra = self.only_here(frame, page).await?;
            removed += extra.len();
            for name in extra {
                let path = below(&frame.shown, &name.to_string_lossy());
                let Some(ours) = into.dir.look(&name)? else { continue };
                if matches!(ours.kind, Kind::Fifo | Kind::Device) {
                    // It could not be stored, so it is not missing there.
                    removed -= 1;
                    continue;
                }
                self.pass.remove_later(path, ours.kind, self.location(frame, name));
            }
        }
    }

    /// Those of some local names that the remote directory does not have. One that it could not have is nobody's copy.
    async fn only_here(
        &self,
        frame: &Frame,
        names: Vec<OsString>,
    ) -> Result<Vec<OsString>, ClientError> {
        let named = names.into_iter().filter_map(|name| {
            let remote = FileName::from_bytes(name.as_bytes()).ok()?;
            let is_taken = self.pass.options.selection.takes(&frame.shown, remote.as_str());
            is_taken.then_some((name, remote))
        });
        let (names, asked): (Vec<OsString>, Vec<FileName>) = named.unzip();
        let existing = self.pass.session.metadata.look_up_all(&frame.directory, &asked).await?;
        let pairs = names.into_iter().zip(existing);
        let mut extra: Vec<OsString> = pairs
            .filter(|(_, found)| !found.as_ref().is_some_and(Found::is_live))
            .map(|(name, _)| name)
            .collect();
        extra.sort();
        Ok(extra)
    }

    fn location(&self, frame: &Frame, name: OsString) -> Location {
        Location::Local { trash: self.trash.clone(), directory: frame.path.clone(), name }
    }

    /// Everything in a directory is done, or under way.
    async fn leave(&mut self, shown: String, into: Option<Arc<Filling>>) {
        let Some(into) = into else { return };
        if let Err(error) = close(into).await {
            self.pass.fail(shown, error);
        }
    }
}

impl Pair {
    async fn same_content(
        &self,
        session: &Session,
        dir: &Arc<LocalDir>,
    ) -> Result<bool, ClientError> {
        let (dir, name) = (Arc::clone(dir), self.name.clone());
        let source = blocking(move || {
            let file = dir.open_file(&name)?;
            Source::file(file, &dir.path().join(&name))
        });
        session.has_content_of(&self.found, self.found.name.as_str(), source.await?).await
    }
}

fn local_name(found: &Found) -> OsString {
    OsStr::from_bytes(found.name.as_str().as_bytes()).to_owned()
}

/// What stands for a remote name in a local directory, and how it is written there: files that come from macOS have their accents
/// as characters of their own.
fn spelled(dir: &LocalDir, found: &Found) -> Result<(OsString, Option<Stat>), ClientError> {
    let name = local_name(found);
    let ours = dir.look(&name)?;
    if ours.is_none()
        && let Some(other) = found.name.decomposed().map(OsString::from)
        && let Some(ours) = dir.look(&other)?
    {
        return Ok((other, Some(ours)));
    }
    Ok((name, ours))
}
