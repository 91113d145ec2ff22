//! Syncs a local directory to a remote one. Directories are read ahead of the walk, so that local I/O, metadata queries
//! and verification overlap.

use std::mem::replace;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coffer_model::name::RemotePath;
use coffer_model::object::Kind;
use futures_util::stream::{self, StreamExt};
use tokio_util::task::AbortOnDropHandle;

use crate::file::upload::Target;
use crate::local::dir::LocalDir;
use crate::metadata::inode::{Directory, Found, join};
use crate::session::Session;
use crate::tree::compare::{Comparison, Verdict};
use crate::tree::put::{NAMES_PER_LOOKUP, open_root};
use crate::tree::scan::{Local, Page, UploadScan};
use crate::tree::store::{Uploader, create_root, open_source};
use crate::tree::sync::access::AccessSurvey;
use crate::tree::sync::remover::Remover;
use crate::tree::sync::subtree::Item;
use crate::tree::sync::{COMPARE_CONCURRENCY, Pass, ROOT, SyncReport, difference};
use crate::types::error::ClientError;
use crate::types::filter::below;
use crate::types::options::Guards;
use crate::types::progress::{Difference, Note, Step};
use crate::types::stat::Stat;

/// Directories read ahead concurrently.
const READ_AHEAD: usize = 3;
/// Pages that are read ahead, over all levels of the tree.
const PAGES_MAX: usize = 16;
/// The maximum age of a page that was read ahead. With a stale one, a file that was renamed meanwhile would not be uploaded.
const READ_AHEAD_AGE_MAX: Duration = Duration::from_secs(1);

/// A local directory with its remote counterpart.
struct Frame {
    path: PathBuf,
    display_path: String,
    remote_path: RemotePath,
    /// The remote directory; `None` in a preview if it does not exist.
    remote: Option<Arc<Directory>>,
    /// Whether this sync created the remote directory, which is therefore empty.
    is_new: bool,
    scan_state: ScanState,
}

/// How far a local directory has been read.
enum ScanState {
    Unread,
    /// The first page is being read ahead, since the given time.
    Ahead(PageRead, Instant),
    Begun(Box<UploadScan>),
}

type PageRead = AbortOnDropHandle<Result<(Box<UploadScan>, Page), ClientError>>;

/// A local entry with the remote entry or tombstone of its name.
struct Pair {
    local: Local,
    existing: Option<Found>,
}

pub(super) async fn run(
    mut pass: Pass,
    local: &Path,
    remote_path: &RemotePath,
) -> Result<SyncReport, ClientError> {
    let (root, stat, disk) = open_root(local).await?;
    let session = pass.session.clone();
    let (remote, is_new) = match session.directory(remote_path).await {
        Err(ClientError::NotFound { .. }) => {
            let create = create_root(&session, remote_path, (&stat, disk));
            (pass.apply_now(difference(Step::Add, ROOT, Kind::Directory), create).await?, true)
        }
        directory => (Some(directory?), false),
    };
    if let Some(directory) = &remote {
        pass.session = session.within_directory(remote_path, directory);
    }
    let uploader = Arc::new(Uploader::new(&pass.session, None, Arc::clone(&pass.progress)));
    if !is_new
        && let Some(remote) = uploader.root_stat(remote_path).await?
        && let Verdict::Attributes(why) = Comparison::for_upload(disk).verdict(&stat, &remote, None)
    {
        let update = uploader.update_attributes(remote_path, (&stat, disk), &remote);
        let updated =
            pass.apply_now(difference(Step::Change(why), ROOT, Kind::Directory), update).await;
        pass.record(ROOT, updated)?;
    }
    let remover = Arc::new(Remover::new(&pass.session, &pass.options.selection, &root));
    let top = remote.clone().map(|remote| (remote, remote_path.clone()));
    let mut walk = Walk { pass, uploader, root, top, survey: None };
    loop {
        let (path, display_path, remote_path, remote) =
            (local.to_owned(), String::new(), remote_path.clone(), remote.clone());
        let walked = walk
            .tree(Frame {
                path,
                display_path,
                remote_path,
                remote,
                is_new,
                scan_state: ScanState::Unread,
            })
            .await;
        if !walk.pass.remove_last(&remover, walked).await? {
            return walk.pass.finish().await;
        }
    }
}

/// A walk over a local tree.
struct Walk {
    pass: Pass,
    uploader: Arc<Uploader>,
    root: Arc<LocalDir>,
    top: Option<(Arc<Directory>, RemotePath)>,
    /// Computed lazily, before the first upload.
    survey: Option<Result<Arc<AccessSurvey>, ClientError>>,
}

impl Walk {
    /// Uploads every difference below `top`, and schedules the removals.
    async fn tree(&mut self, top: Frame) -> Result<(), ClientError> {
        let (mut frames, mut pages) = (vec![top], 0);
        while let Some(mut frame) = frames.pop() {
            pages -= usize::from(matches!(frame.scan_state, ScanState::Ahead(..)));
            let page_read = match replace(&mut frame.scan_state, ScanState::Unread) {
                ScanState::Ahead(page_read, since) if since.elapsed() < READ_AHEAD_AGE_MAX => {
                    page_read
                }
                ScanState::Ahead(..) | ScanState::Unread => self.read(&frame, None),
                ScanState::Begun(scan) if !scan.has_ended() => self.read(&frame, Some(scan)),
                ScanState::Begun(scan) => {
                    self.find_extra(&frame, &scan).await?;
                    continue;
                }
            };
            for next in frames.iter_mut().rev().take(READ_AHEAD) {
                if pages < PAGES_MAX && matches!(next.scan_state, ScanState::Unread) {
                    (next.scan_state, pages) =
                        (ScanState::Ahead(self.read(next, None), Instant::now()), pages + 1);
                }
            }
            let read = page_read.await.map_err(|_| ClientError::Stopped)?;
            // If the listing failed, remove nothing: the directory must not be treated as empty.
            if let Some((scan, page)) = self.pass.record(&frame.display_path, read)? {
                let below = self.page(&frame, page).await?;
                frames.push(Frame { scan_state: ScanState::Begun(scan), ..frame });
                frames.extend(below.into_iter().rev());
            }
        }
        Ok(())
    }

    /// Starts to read the first page of a directory, or the next one of its `scan`.
    fn read(&self, frame: &Frame, scan: Option<Box<UploadScan>>) -> PageRead {
        let (session, root) = (self.pass.session.clone(), Arc::clone(&self.root));
        let (path, display_path) = (frame.path.clone(), frame.display_path.clone());
        let remote = frame.remote.clone().filter(|_| !frame.is_new);
        let (selection, delete) = (self.pass.options.selection.clone(), self.pass.options.delete);
        AbortOnDropHandle::new(tokio::spawn(async move {
            let mut scan = match scan {
                Some(scan) => scan,
                None => Box::new(
                    UploadScan::begin(
                        &session,
                        (root, path, &display_path),
                        remote,
                        selection,
                        delete,
                    )
                    .await?,
                ),
            };
            let page = scan.next_page(&session).await?;
            Ok((scan, page))
        }))
    }

    /// Compares a page of a directory and applies the differences. Returns its subdirectories.
    async fn page(&mut self, frame: &Frame, page: Page) -> Result<Vec<Frame>, ClientError> {
        page.unusable.into_iter().for_each(|(path, error)| self.pass.fail(path, error));
        let (session, checksum) = (self.pass.session.clone(), self.pass.options.compare_content);
        let (mut entries, mut subdirectories) = (page.entries.into_iter(), Vec::new());
        while entries.len() > 0 {
            let batch: Vec<_> = entries.by_ref().take(NAMES_PER_LOOKUP).collect();
            let compare =
                |(local, existing)| Pair { local, existing }.compare(session.clone(), checksum);
            let batch: Vec<_> =
                stream::iter(batch).map(compare).buffered(COMPARE_CONCURRENCY).collect().await;
            for (pair, compared) in batch {
                let display_path = below(&frame.display_path, pair.local.name.as_str());
                if pair.live().is_some_and(Found::is_closed) {
                    self.pass.skip(&display_path, Note::NotShared);
                } else if matches!(pair.local.stat.kind, Kind::Fifo | Kind::Device) {
                    self.pass.skip(&display_path, Note::SpecialFile);
                } else {
                    let outcome = async {
                        self.apply_difference(frame, pair, compared?, &display_path).await
                    }
                    .await;
                    subdirectories.extend(self.pass.record(&display_path, outcome)?.flatten());
                }
            }
        }
        self.pass.reap().map(|()| subdirectories)
    }

    /// Applies the difference of one entry. Returns the subdirectory to descend into, if any.
    async fn apply_difference(
        &mut self,
        frame: &Frame,
        mut pair: Pair,
        (mut remote, mut verdict): (Option<Stat>, Verdict),
        display_path: &str,
    ) -> Result<Option<Frame>, ClientError> {
        if matches!(verdict, Verdict::Missing | Verdict::OtherKind | Verdict::Content(_)) {
            self.check_access(frame, &pair, display_path, verdict).await?;
        }
        let has_other_case = pair.live().is_some_and(|found| found.name != pair.local.name);
        if has_other_case {
            self.change_case(frame, &mut pair, display_path).await?;
        }
        let mut name = pair.existing.as_ref().map_or(&pair.local.name, |found| &found.name).clone();
        if verdict == Verdict::OtherKind
            && let (Some(found), Some(stat)) = (pair.existing.take(), remote.take())
        {
            let (directory, found) = (frame.remote_path.clone(), Box::new(found));
            // Replacing a remote symlink with a file counts as a change, even if the local disk does not support
            // symlinks.
            let source_has_symlinks = pair.local.disk.has_symlinks || stat.kind == Kind::Symlink;
            let item = Item::Remote { directory, found, source_has_symlinks };
            (name, verdict) =
                (self.pass.replace_later(display_path, item, &stat).await?, Verdict::Missing);
        }
        let remote_path = join(&frame.remote_path, &name)?;
        let Pair { local, existing } = pair;
        let (kind, uploader) = (local.stat.kind, Arc::clone(&self.uploader));
        let mut below = local.is_entered.then(|| Frame {
            path: local.path.clone(),
            display_path: display_path.to_owned(),
            remote_path: remote_path.clone(),
            remote: existing
                .as_ref()
                .filter(|found| found.is_live())
                .and_then(Found::directory)
                .cloned(),
            is_new: remote.is_none(),
            scan_state: ScanState::Unread,
        });
        let is_newer = remote.as_ref().is_some_and(|remote| remote.mtime_ns > local.stat.mtime_ns);
        let change = |step| Difference { is_newer, ..difference(step, display_path, kind) };
        let parent = frame.remote.clone().ok_or(ClientError::Stopped);
        match (verdict, remote) {
            (Verdict::Same | Verdict::OtherKind, _) => {
                self.pass.report.unchanged += u64::from(!has_other_case)
            }
            (Verdict::Attributes(why), Some(remote)) => {
                let work = |permit| async move {
                    let _permit = permit;
                    uploader
                        .update_attributes(&remote_path, (&local.stat, local.disk), &remote)
                        .await
                };
                self.pass.apply_difference(change(Step::Change(why)), work).await?;
            }
            _ if kind == Kind::Directory => {
                let create = async {
                    let new = uploader
                        .begin_directory(&parent?, &local, &remote_path, existing.as_ref())
                        .await?;
                    uploader.finish_directory(new).await
                };
                let created = self.pass.apply_now(change(Step::Add), create).await?;
                if let (Some(below), Some((directory, is_empty))) = (&mut below, created) {
                    (below.remote, below.is_new) = (Some(directory), is_empty);
                }
            }
            (_, remote) => {
                let step =
                    if let Verdict::Content(why) = verdict { Step::Change(why) } else { Step::Add };
                let bytes = if kind == Kind::File { local.stat.length } else { 0 };
                self.pass.progress.found(1, bytes);
                let compared = remote.and_then(|remote| remote.etag).unwrap_or_default();
                let work = |permit| async move {
                    let (_permit, path) = (permit, remote_path.exact());
                    let target =
                        Target { parent: parent?, name: &name, found: existing, path: &path };
                    uploader.upload_entry(&local, target, Some(compared)).await.map(drop)
                };
                self.pass.apply_difference(Difference { bytes, ..change(step) }, work).await?;
            }
        }
        Ok(below)
    }

    /// Fails if an upload may be the result of renaming an item that has an access list.
    async fn check_access(
        &mut self,
        frame: &Frame,
        pair: &Pair,
        display_path: &str,
        verdict: Verdict,
    ) -> Result<(), ClientError> {
        // A new directory needs no check: its whole subtree was checked before it was created.
        let (Some(parent), Some((top, remote_path)), false) =
            (&frame.remote, &self.top, frame.is_new)
        else {
            return Ok(());
        };
        let (session, options) = (&self.pass.session, &self.pass.options);
        let survey = match &self.survey {
            Some(survey) => survey.clone()?,
            None => {
                let survey =
                    Box::pin(AccessSurvey::of(session, (top, remote_path), &self.root, options))
                        .await;
                self.survey.insert(survey.map(Arc::new)).clone()?
            }
        };
        let updated = pair.live().filter(|_| matches!(verdict, Verdict::Content(_)));
        let vault = updated.map_or(&parent.vault, |found| &found.vault);
        survey
            .check(
                (&self.root, &options.selection),
                (&pair.local, display_path),
                vault,
                updated.is_none(),
            )
            .await
    }

    /// Gives a remote entry the case of its local name. It keeps its history and access list.
    async fn change_case(
        &mut self,
        frame: &Frame,
        pair: &mut Pair,
        display_path: &str,
    ) -> Result<(), ClientError> {
        let (Some(parent), Some(found)) = (&frame.remote, pair.live()) else { return Ok(()) };
        let (session, name) = (self.pass.session.clone(), &pair.local.name);
        let rename = async {
            // Guard only files by etag: a directory's etag changes with its key, which the rename may rotate.
            let source = found.directory().is_none().then(|| found.etag());
            let (from, to) =
                (join(&frame.remote_path, &found.name)?, join(&frame.remote_path, name)?);
            session.rename_if(&from, &to, &Guards { source, target: Some(String::new()) }).await?;
            let renamed = session.metadata.look_up(parent, name).await?;
            let renamed = renamed.filter(|it| it.is_live() && it.inode() == found.inode());
            renamed.ok_or_else(|| ClientError::Conflict { what: to.to_string() })
        };
        let change = difference(Step::Change("name"), display_path, found.kind());
        if let Some(renamed) = self.pass.apply_now(change, rename).await? {
            pair.existing = Some(renamed);
        }
        Ok(())
    }

    /// Schedules the removal of the entries that only the remote directory has.
    async fn find_extra(&mut self, frame: &Frame, scan: &UploadScan) -> Result<(), ClientError> {
        let Some(remote) = &frame.remote else { return Ok(()) };
        for name in &scan.collisions {
            self.pass.skip(&below(&frame.display_path, name.as_str()), Note::NameCollision);
        }
        let (mut removed, source_has_symlinks) = (0, scan.disk.has_symlinks);
        for names in scan.extra.chunks(NAMES_PER_LOOKUP) {
            let found = self.pass.session.metadata.look_up_all(remote, names).await;
            let Some(found) = self.pass.record(&frame.display_path, found)? else { return Ok(()) };
            for found in found.into_iter().flatten() {
                if found.is_live() {
                    let display_path = below(&frame.display_path, found.name.as_str());
                    let (directory, found) = (frame.remote_path.clone(), Box::new(found));
                    let item = Item::Remote { directory, found, source_has_symlinks };
                    let removes = self.pass.remove_later(display_path.clone(), item).await;
                    removed += usize::from(self.pass.record(&display_path, removes)? == Some(true));
                }
            }
        }
        self.pass.report.note_emptied(&frame.display_path, removed, scan.remote_count);
        Ok(())
    }
}

impl Pair {
    fn live(&self) -> Option<&Found> {
        self.existing.as_ref().filter(|found| found.is_live())
    }

    /// Returns the remote attributes and the result of the comparison.
    async fn compare(
        self,
        session: Session,
        checksum: bool,
    ) -> (Self, Result<(Option<Stat>, Verdict), ClientError>) {
        let compared = async {
            let Some(found) = self.live() else { return Ok((None, Verdict::Missing)) };
            found.secret.keys()?;
            let remote = session.metadata.describe(found)?;
            let local = (&self.local.stat, async { open_source(self.local.path.clone()).await });
            let comparison = Comparison::for_upload(self.local.disk);
            let verdict = comparison.compare(&session, local, (&remote, found), checksum).await?;
            Ok((Some(remote), verdict))
        };
        let compared = compared.await;
        (self, compared)
    }
}
