//! Syncs a remote directory to a local one. As in `get_tree`, every file is created relative to an open directory
//! handle, and symlinks are never followed.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::Kind;
use futures_util::stream::{self, StreamExt};

use crate::file::upload::blocking;
use crate::local::dir::LocalDir;
use crate::local::pairing::LocalName;
use crate::metadata::inode::{Directory, Found};
use crate::session::Session;
use crate::tree::compare::{Comparison, Verdict};
use crate::tree::fetch::{Fetcher, TargetDir};
use crate::tree::get::WAITING_MAX;
use crate::tree::put::NAMES_PER_LOOKUP;
use crate::tree::scan::{DownloadScan, Incoming, LocalTarget};
use crate::tree::sync::remover::Remover;
use crate::tree::sync::subtree::Item;
use crate::tree::sync::{COMPARE_CONCURRENCY, Pass, ROOT, SyncReport, difference};
use crate::types::error::ClientError;
use crate::types::filter::{TRASH, below};
use crate::types::progress::{Difference, Note, Step};
use crate::types::stat::Stat;

/// A remote directory with its local counterpart.
struct Frame {
    display_path: String,
    /// The local path below the root.
    path: PathBuf,
    directory: Arc<Directory>,
    /// The local directory; `None` in a preview if it does not exist.
    into: Option<Arc<TargetDir>>,
    /// The directory's scan; `None` before the first page and after the last.
    scan: Option<DownloadScan>,
    has_ended: bool,
    subdirectories: Vec<Frame>,
}

/// The result of comparing a remote entry with its local counterpart.
struct Compared {
    placed: LocalTarget,
    remote: Stat,
    verdict: Verdict,
}

pub(super) async fn run(
    mut pass: Pass,
    source: &Session,
    remote: &RemotePath,
    local: &Path,
) -> Result<SyncReport, ClientError> {
    let (directory, attributes) = pass.session.tree(remote).await?;
    let into = root(&mut pass, local, attributes).await?;
    let fetcher =
        Arc::new(Fetcher::new(&pass.session, Arc::clone(&pass.progress), &pass.in_flight));
    let mut walk = Walk { pass, fetcher };
    let top = |into| Frame::new(String::new(), PathBuf::new(), Arc::clone(&directory), into);
    let Some(into) = into else {
        walk.tree(top(None)).await?;
        return walk.pass.finish().await;
    };
    let remover = Arc::new(Remover::new(source, &walk.pass.options.selection, &into.dir));
    if walk.pass.options.apply {
        let trash = Arc::clone(&remover.trash);
        // A trash that cannot be cleared does not stop the downloads.
        let expired = blocking(move || trash.expire()).await;
        walk.pass.record(TRASH, expired)?;
    }
    loop {
        let walked = match walk.tree(top(Some(Arc::clone(&into)))).await {
            Ok(()) => walk.pass.confirm_local_removals(source, remote).await,
            failed => failed,
        };
        if !walk.pass.remove_last(&remover, walked).await? {
            break;
        }
    }
    let closed = into.close().await;
    walk.pass.record(ROOT, closed)?;
    let mut trashes = remover.trash.places().into_iter();
    let (trash, further_trashes) = (trashes.next(), trashes.collect());
    Ok(SyncReport { trash, further_trashes, ..walk.pass.finish().await? })
}

/// Opens or creates the top of the local tree.
async fn root(
    pass: &mut Pass,
    local: &Path,
    attributes: Option<(u32, i64)>,
) -> Result<Option<Arc<TargetDir>>, ClientError> {
    let exists = match std::fs::metadata(local) {
        Ok(found) if found.is_dir() => true,
        Ok(_) => return Err(ClientError::NotADirectory { what: local.display().to_string() }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => false,
        Err(error) => return Err(ClientError::local("stat", local, error)),
    };
    let (path, apply) = (local.to_owned(), pass.options.apply);
    let open = move || {
        let dir = match (exists, apply) {
            (true, _) => LocalDir::open(&path)?,
            (false, true) => LocalDir::make(&path, attributes.is_some())?,
            (false, false) => return Ok(None),
        };
        Ok(Some((
            dir.stat_self()?.stat,
            TargetDir::begin(dir, attributes.filter(|_| apply), None)?,
        )))
    };
    let opened = blocking(open).await?;
    let mut step = (!exists).then_some(Step::Add);
    if let (Some((local, into)), Some((mode, mtime_ns)), None) = (&opened, attributes, step) {
        let remote = Stat { mode, mtime_ns, ..local.clone() };
        if let Verdict::Attributes(why) =
            Comparison::for_download(into.disk).verdict(local, &remote, None)
        {
            step = Some(Step::Change(why));
        }
    }
    if let Some(step) = step {
        pass.apply_now(difference(step, ROOT, Kind::Directory), async { Ok(()) }).await?;
    }
    Ok(opened.map(|(_, into)| into))
}

impl Frame {
    const fn new(
        display_path: String,
        path: PathBuf,
        directory: Arc<Directory>,
        into: Option<Arc<TargetDir>>,
    ) -> Self {
        Self {
            display_path,
            path,
            directory,
            into,
            scan: None,
            has_ended: false,
            subdirectories: Vec::new(),
        }
    }

    fn dir(&self) -> Option<Arc<LocalDir>> {
        self.into.as_ref().map(|into| Arc::clone(&into.dir))
    }

    /// The local directory. Fails in a preview if it does not exist.
    fn target_dir(&self) -> Result<Arc<TargetDir>, ClientError> {
        self.into.clone().ok_or(ClientError::Stopped)
    }
}

/// A walk over a remote tree.
struct Walk {
    pass: Pass,
    fetcher: Arc<Fetcher>,
}

impl Walk {
    /// Downloads every difference below `top`, and schedules the removals.
    async fn tree(&mut self, top: Frame) -> Result<(), ClientError> {
        let mut frames = vec![top];
        while let Some(mut frame) = frames.pop() {
            if !frame.has_ended && frame.subdirectories.len() < WAITING_MAX {
                self.next_page(&mut frame).await?;
                frames.push(frame);
            } else if let Some(child_frame) = frame.subdirectories.pop() {
                frames.extend([frame, child_frame]);
            } else if let Some(into) = frame.into {
                let closed = into.close().await;
                self.pass.record(&frame.display_path, closed)?;
            }
        }
        Ok(())
    }

    /// Compares the next page of a directory and applies the differences. After the last page, schedules its removals.
    async fn next_page(&mut self, frame: &mut Frame) -> Result<(), ClientError> {
        let (session, dir) = (self.pass.session.clone(), frame.dir());
        let selection = Some((self.pass.options.selection.clone(), frame.display_path.clone()));
        let (remote, scan) = (Arc::clone(&frame.directory), frame.scan.take());
        let read = async {
            let mut scan = match scan {
                Some(scan) => scan,
                None => DownloadScan::begin(remote, dir.clone(), selection).await?,
            };
            Ok((scan.next_page(&session).await?, scan))
        };
        let read = read.await;
        frame.has_ended = !matches!(read, Ok((Some(_), _)));
        let page = match self.pass.record(&frame.display_path, read)? {
            Some((Some(page), scan)) => {
                frame.scan = Some(scan);
                page
            }
            Some((None, scan)) => return self.find_extra(frame, &scan).await,
            // If the listing failed, remove nothing: the directory must not be treated as empty.
            None => return Ok(()),
        };
        let checksum = self.pass.options.compare_content;
        let compare = |incoming| compare(session.clone(), dir.clone(), incoming, checksum);
        let page: Vec<_> =
            stream::iter(page).map(compare).buffered(COMPARE_CONCURRENCY).collect().await;
        for (found, compared) in page {
            let display_path = below(&frame.display_path, found.name.as_str());
            if found.is_closed() {
                self.pass.skip(&display_path, Note::NotShared);
                continue;
            }
            let outcome =
                async { self.apply_difference(frame, found, compared?, &display_path).await }.await;
            frame.subdirectories.extend(self.pass.record(&display_path, outcome)?.flatten());
        }
        Ok(())
    }

    /// Applies the difference of one entry. Returns the subdirectory to descend into, if any.
    async fn apply_difference(
        &mut self,
        frame: &Frame,
        found: Found,
        Compared { placed: local_target, remote, mut verdict }: Compared,
        display_path: &str,
    ) -> Result<Option<Frame>, ClientError> {
        let LocalTarget { mut spelling, seen, has_other_case, disk } = local_target;
        let kind = remote.kind;
        if kind == Kind::Symlink && !disk.has_symlinks {
            self.pass.skip(display_path, Note::NoSymlinks);
            return Ok(None);
        }
        let is_newer = seen.as_ref().is_some_and(|seen| seen.stat.mtime_ns > remote.mtime_ns);
        let mut compared = None;
        if let Some(mut seen) = seen {
            let dir = Arc::clone(&frame.target_dir()?.dir);
            if has_other_case {
                let (dir, from, state) = (Arc::clone(&dir), spelling.clone(), seen.state);
                let to = OsString::from(found.name.as_str());
                let rename = blocking(move || Ok((dir.change_case(&from, &to, state)?, to)));
                let change = difference(Step::Change("name"), display_path, seen.stat.kind);
                if let Some(renamed) = self.pass.apply_now(change, rename).await? {
                    (seen.state, spelling) = renamed;
                }
            }
            if verdict == Verdict::OtherKind {
                let (stat, directory) = (seen.stat.clone(), frame.path.clone());
                let item = Item::Local { dir, directory, name: spelling, seen: Box::new(seen) };
                spelling =
                    self.pass.replace_later(display_path, item, &stat).await?.as_str().into();
                verdict = Verdict::Missing;
            } else {
                compared = Some(seen.state);
            }
        }
        let step = match verdict {
            Verdict::Missing => Some(Step::Add),
            Verdict::Content(why) | Verdict::Attributes(why) => Some(Step::Change(why)),
            Verdict::Same | Verdict::OtherKind => None,
        };
        self.pass.report.unchanged += u64::from(step.is_none() && !has_other_case);
        if kind == Kind::Directory {
            return self.directory(frame, (&found, spelling), display_path, step).await.map(Some);
        }
        let Some(step) = step else { return Ok(None) };
        let (into, fetcher, path) =
            (frame.target_dir(), Arc::clone(&self.fetcher), display_path.to_owned());
        let keeps_content = compared.filter(|_| matches!(verdict, Verdict::Attributes(_)));
        let mut change = difference(step, display_path, kind);
        if keeps_content.is_none() {
            let bytes = if kind == Kind::File { remote.length } else { 0 };
            change = Difference { bytes, is_newer, ..change };
        }
        let work = |permit| async move {
            let into = into?;
            let done = match keeps_content {
                Some(state) => {
                    let (dir, attributes) = (Arc::clone(&into.dir), (remote.mode, remote.mtime_ns));
                    blocking(move || dir.set_file_attributes(&spelling, state, attributes)).await
                }
                None => fetcher
                    .fetch((&found, &path), (&into, spelling), compared, permit)
                    .await
                    .map(drop),
            };
            done.and(into.close().await)
        };
        self.pass.apply_difference(change, work).await.map(|()| None)
    }

    /// Creates or opens a local directory. Its mode and mtime are set once it is filled.
    async fn directory(
        &mut self,
        frame: &Frame,
        (found, name): (&Found, OsString),
        display_path: &str,
        step: Option<Step>,
    ) -> Result<Frame, ClientError> {
        let directory = found.directory().cloned().ok_or(ClientError::Stopped)?;
        let (apply, is_new) = (self.pass.options.apply, step == Some(Step::Add));
        let attributes = self.pass.session.directory_attributes(found)?.filter(|_| apply);
        let into = match apply || !is_new {
            true => Some(frame.target_dir()?.subdirectory(name.clone(), is_new, attributes).await?),
            false => None,
        };
        let child_frame =
            Frame::new(display_path.to_owned(), frame.path.join(&name), directory, into);
        if let Some(step) = step {
            let (parent, fetcher) = (frame.target_dir(), Arc::clone(&self.fetcher));
            let work = |permit| async move {
                let parent = parent?;
                let flushed = match is_new {
                    true => fetcher.flush_directory((&parent, name), permit).await,
                    false => Ok(()),
                };
                flushed.and(parent.close().await)
            };
            self.pass
                .apply_difference(difference(step, display_path, Kind::Directory), work)
                .await?;
        }
        Ok(child_frame)
    }

    /// Schedules the removal of the entries that only the local directory has.
    async fn find_extra(&mut self, frame: &Frame, scan: &DownloadScan) -> Result<(), ClientError> {
        for twin in scan.twins() {
            self.pass.skip(
                &below(&frame.display_path, &twin.spelling.to_string_lossy()),
                Note::NameCollision,
            );
        }
        let Some(dir) = frame.dir().filter(|_| self.pass.options.delete) else { return Ok(()) };
        let ((unpaired, count), mut removed) = (scan.unpaired(), 0);
        for batch in unpaired.chunks(NAMES_PER_LOOKUP) {
            // A listing omits some entries, such as the folder for messages.
            let names: Vec<FileName> = batch.iter().map(|local| local.name.clone()).collect();
            let found = self.pass.session.metadata.look_up_all(&frame.directory, &names).await;
            let Some(found) = self.pass.record(&frame.display_path, found)? else { return Ok(()) };
            for (local, found) in batch.iter().zip(found) {
                if !found.as_ref().is_some_and(Found::is_live) {
                    let display_path = below(&frame.display_path, local.name.as_str());
                    let removes =
                        self.schedule_removal(frame, &dir, local, display_path.clone()).await;
                    removed += usize::from(self.pass.record(&display_path, removes)? == Some(true));
                }
            }
        }
        self.pass.report.note_emptied(&frame.display_path, removed, count);
        Ok(())
    }

    async fn schedule_removal(
        &mut self,
        frame: &Frame,
        dir: &Arc<LocalDir>,
        local: &LocalName,
        display_path: String,
    ) -> Result<bool, ClientError> {
        let (dir, directory, name) = (Arc::clone(dir), frame.path.clone(), local.spelling.clone());
        let lookup = move || {
            let seen = dir.try_stat(&name)?.map(Box::new);
            Ok(seen.map(|seen| Item::Local { dir, directory, name, seen }))
        };
        match blocking(lookup).await? {
            Some(item) => self.pass.remove_later(display_path, item).await,
            None => Ok(false),
        }
    }
}

async fn compare(
    session: Session,
    dir: Option<Arc<LocalDir>>,
    Incoming { found, placed: local_target }: Incoming,
    checksum: bool,
) -> (Found, Result<Compared, ClientError>) {
    let compared = async {
        found.secret.keys()?;
        let (local_target, remote) = (local_target?, session.metadata.describe(&found)?);
        let verdict =
            local_target.compare(&session, dir.as_ref(), (&remote, &found), checksum).await?;
        Ok(Compared { placed: local_target, remote, verdict })
    };
    let compared = compared.await;
    (found, compared)
}
