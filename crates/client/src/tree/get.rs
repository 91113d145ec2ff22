//! Recursive download. Listing pages include the slots of small files, so each such file needs only one call for its
//! chunks.
//!
//! A server cannot influence where data is written: names are validated, every file is created relative to an open
//! directory handle, and symlinks are never followed (see `local`).

use std::path::Path;
use std::sync::Arc;

use coffer_model::name::RemotePath;
use coffer_model::object::Kind;
use tokio::task::JoinSet;

use crate::file::download::count_download;
use crate::file::upload::blocking;
use crate::local::dir::LocalDir;
use crate::metadata::inode::{Directory, Found, open_attributes};
use crate::namespace::resolve::Place;
use crate::session::Session;
use crate::tree::compare::Verdict;
use crate::tree::fetch::{Fetcher, TargetDir};
use crate::tree::in_flight::InFlight;
use crate::tree::scan::{DownloadScan, Incoming, LocalTarget};
use crate::types::error::ClientError;
use crate::types::options::GetOptions;
use crate::types::progress::{Progress, TreeReport};
use crate::util::boxed;

const FILES_IN_FLIGHT: usize = 64;
/// Entries per listing page.
pub(crate) const PAGE: u32 = 256;
/// Maximum queued subdirectories per directory. Listing pauses at this limit.
pub(crate) const WAITING_MAX: usize = 4096;
/// Permission bits of a directory without attributes.
const DIRECTORY_MODE: u32 = 0o755;

/// A remote directory that is being walked.
struct Frame {
    display_path: String,
    /// The directory's scan; `None` after the last page.
    scan: Option<DownloadScan>,
    subdirectories: Vec<(Found, LocalTarget, String)>,
    into: Arc<TargetDir>,
}

/// A downloaded entry: its path, kind and length.
type Downloaded = (String, Kind, Result<u64, ClientError>);

impl Session {
    /// Downloads a remote directory tree into a local directory, which is created if missing. Preserves modes, times
    /// and symlinks. Failed entries are reported, and the download continues. If two names collide on the local file
    /// system, the first wins.
    #[boxed]
    pub async fn get_tree(
        &self,
        remote: &RemotePath,
        local: &Path,
        options: &GetOptions,
        progress: Arc<dyn Progress>,
    ) -> Result<TreeReport, ClientError> {
        if options.version.is_some() {
            return Err(ClientError::Unsupported {
                what: "downloading a version of a directory".to_owned(),
            });
        }
        // Read from a snapshot, so that concurrent moves do not affect the walk.
        let snapshot = self.snapshot(remote).await?;
        let (root, attributes) = snapshot.tree(remote).await?;
        let path = local.to_owned();
        let make = move || {
            TargetDir::begin(LocalDir::make(&path, attributes.is_some())?, attributes, None)
        };
        let root_frame = Frame::begin(root, remote.exact(), blocking(make).await?).await?;
        let in_flight = InFlight::new(FILES_IN_FLIGHT);
        let mut walk = Walk {
            fetcher: Arc::new(Fetcher::new(&snapshot, Arc::clone(&progress), &in_flight)),
            session: snapshot,
            overwrite: options.overwrite,
            progress,
            in_flight,
            report: TreeReport::default(),
            tasks: JoinSet::new(),
            fatal: None,
        };
        walk.tree(root_frame).await?;
        walk.session.save_watermarks().await?;
        if walk.report.failed == 0 {
            count_download(self, remote).await?;
        }
        Ok(walk.report)
    }

    /// Resolves the root of a tree. Returns the directory with its mode and mtime, if it has them.
    pub(crate) async fn tree(
        &self,
        path: &RemotePath,
    ) -> Result<(Arc<Directory>, Option<(u32, i64)>), ClientError> {
        match self.place(path, crate::metadata::inode::attrs_and_head()).await? {
            Place::Top => Err(ClientError::Invalid {
                what: "cannot download `/`; specify a home directory".to_owned(),
            }),
            Place::ShareAncestor(_) => {
                let what = format!("only part of {path} is shared with you");
                Err(ClientError::Denied { what })
            }
            Place::Home(root) => Ok((root, None)),
            Place::Name(located) => {
                let found = located.live(path)?;
                let directory = found.directory().cloned();
                let directory = directory
                    .ok_or_else(|| ClientError::NotADirectory { what: path.to_string() })?;
                Ok((directory, self.directory_attributes(&found)?))
            }
        }
    }

    pub(crate) fn directory_attributes(
        &self,
        found: &Found,
    ) -> Result<Option<(u32, i64)>, ClientError> {
        let key = found.secret.keys()?;
        let Some(attrs) = &found.attrs else { return Ok(Some((DIRECTORY_MODE, 0))) };
        let attrs = open_attributes(&self.connection().cluster, found.inode(), key, attrs)?;
        Ok(Some((attrs.mode.bits(), attrs.mtime_ns)))
    }
}

impl Frame {
    async fn begin(
        remote: Arc<Directory>,
        display_path: String,
        into: Arc<TargetDir>,
    ) -> Result<Self, ClientError> {
        let scan = DownloadScan::begin(remote, Some(Arc::clone(&into.dir)), None).await?;
        Ok(Self { display_path, scan: Some(scan), subdirectories: Vec::new(), into })
    }
}

/// A walk over a remote tree.
struct Walk {
    session: Session,
    overwrite: bool,
    progress: Arc<dyn Progress>,
    fetcher: Arc<Fetcher>,
    in_flight: InFlight,
    report: TreeReport,
    tasks: JoinSet<Downloaded>,
    fatal: Option<ClientError>,
}

impl Walk {
    async fn tree(&mut self, root_frame: Frame) -> Result<(), ClientError> {
        let mut frames = vec![root_frame];
        while let Some(mut frame) = frames.pop() {
            if frame.subdirectories.len() < WAITING_MAX
                && let Some(mut scan) = frame.scan.take()
            {
                match scan.next_page(&self.session).await {
                    Ok(Some(page)) => {
                        frame.scan = Some(scan);
                        self.page(&mut frame, page).await?;
                    }
                    Ok(None) => {}
                    Err(error) => self.fail(frame.display_path.clone(), error),
                }
                frames.push(frame);
            } else if let Some((found, local_target, display_path)) = frame.subdirectories.pop() {
                let child_frame =
                    self.enter(&frame.into, &found, local_target, &display_path).await;
                frames.push(frame);
                frames.extend(child_frame.map_err(|error| self.fail(display_path, error)));
            } else if let Err(error) = frame.into.close().await {
                self.fail(frame.display_path, error);
            }
            self.reap()?;
        }
        while let Some(done) = self.tasks.join_next().await {
            self.record_result(done.map_err(|_| ClientError::Stopped)?);
        }
        Ok(())
    }

    /// Starts the downloads of a page, and queues its directories.
    async fn page(&mut self, frame: &mut Frame, page: Vec<Incoming>) -> Result<(), ClientError> {
        for Incoming { found, placed: local_target } in page {
            let display_path = format!("{}/{}", frame.display_path, found.name.as_str());
            match local_target {
                Err(error) => self.fail(display_path, error),
                Ok(local_target) if found.kind() == Kind::Directory => {
                    frame.subdirectories.push((found, local_target, display_path))
                }
                Ok(local_target) => {
                    self.file(Arc::clone(&frame.into), found, local_target, display_path).await?
                }
            }
            self.reap()?;
        }
        Ok(())
    }

    async fn file(
        &mut self,
        into: Arc<TargetDir>,
        found: Found,
        local_target: LocalTarget,
        display_path: String,
    ) -> Result<(), ClientError> {
        let permit = self.in_flight.admit(0).await?;
        let (session, fetcher) = (self.session.clone(), Arc::clone(&self.fetcher));
        let overwrite = self.overwrite;
        self.tasks.spawn(async move {
            let fetched = match local_target.seen.as_ref().map(|seen| seen.state) {
                Some(_) if !overwrite => {
                    existing_copy_length(&session, &into.dir, &found, &local_target).await
                }
                compared => {
                    fetcher
                        .fetch(
                            (&found, &display_path),
                            (&into, local_target.spelling),
                            compared,
                            permit,
                        )
                        .await
                }
            };
            let closed = into.close().await;
            (display_path, found.kind(), fetched.and_then(|bytes| closed.map(|()| bytes)))
        });
        Ok(())
    }

    /// Creates or opens a directory, and begins to walk it.
    async fn enter(
        &mut self,
        parent: &Arc<TargetDir>,
        found: &Found,
        LocalTarget { spelling, seen, .. }: LocalTarget,
        display_path: &str,
    ) -> Result<Frame, ClientError> {
        let attributes = self.session.directory_attributes(found)?;
        let directory = found.directory().cloned().ok_or(ClientError::Stopped)?;
        let into =
            Arc::clone(parent).subdirectory(spelling.clone(), seen.is_none(), attributes).await?;
        if seen.is_none() {
            let permit = self.in_flight.admit(0).await?;
            let (fetcher, parent, display_path) =
                (Arc::clone(&self.fetcher), Arc::clone(parent), display_path.to_owned());
            self.tasks.spawn(async move {
                let flushed = fetcher.flush_directory((&parent, spelling), permit).await;
                (display_path, Kind::Directory, flushed.and(parent.close().await).map(|()| 0))
            });
        }
        self.report.directories += 1;
        Frame::begin(directory, display_path.to_owned(), into).await
    }

    /// Collects finished tasks. Returns an error if one has failed fatally.
    fn reap(&mut self) -> Result<(), ClientError> {
        while let Some(done) = self.tasks.try_join_next() {
            self.record_result(done.map_err(|_| ClientError::Stopped)?);
        }
        self.fatal.take().map_or(Ok(()), Err)
    }

    fn record_result(&mut self, (path, kind, fetched): Downloaded) {
        match (kind, fetched) {
            (_, Err(error)) => return self.fail(path, error),
            (Kind::Directory, _) => return,
            (Kind::Symlink, _) => self.report.symlinks += 1,
            (_, Ok(bytes)) => {
                self.report.files += 1;
                self.report.bytes += bytes;
            }
        }
        self.progress.done(&path);
    }

    fn fail(&mut self, path: String, error: ClientError) {
        if error.is_fatal() {
            self.fatal = Some(error.clone());
        }
        self.progress.failed(&path, &error);
        self.report.fail(path, error);
    }
}

/// The length of an existing local entry, if it is a copy of the remote one.
async fn existing_copy_length(
    session: &Session,
    dir: &Arc<LocalDir>,
    found: &Found,
    local_target: &LocalTarget,
) -> Result<u64, ClientError> {
    found.secret.keys()?;
    let remote = session.metadata.describe(found)?;
    match local_target.compare(session, Some(dir), (&remote, found), false).await? {
        Verdict::Same | Verdict::Attributes("time") => Ok(remote.length),
        _ => Err(ClientError::Exists {
            what: dir.path().join(&local_target.spelling).display().to_string(),
        }),
    }
}
