//! Uploads a directory with everything in it. Many small files are in flight at a time, and share calls and bundles. The walk
//! enters a directory only once that exists remotely, and works on others while it waits.

use std::collections::VecDeque;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coffer_model::name::RemotePath;
use coffer_model::object::Kind;
use tokio::task::JoinSet;

use crate::file::upload::{Target, blocking};
use crate::local::dir::LocalDir;
use crate::local::disk::DiskProfile;
use crate::metadata::inode::{Directory, Found, join};
use crate::session::Session;
use crate::tree::compare::{Comparison, Verdict};
use crate::tree::in_flight::InFlight;
use crate::tree::scan::{Local, Page, UploadScan};
use crate::tree::store::{NewDirectory, Uploader, create_root};
use crate::types::error::ClientError;
use crate::types::filter::below;
use crate::types::options::PutTreeOptions;
use crate::types::progress::{Note, Progress, TreeReport};
use crate::types::stat::Stat;
use crate::util::boxed;

/// Maximum names per lookup query.
pub(crate) const NAMES_PER_LOOKUP: usize = 64;
const FILES_IN_FLIGHT: usize = 256;
/// With more waiting directories than this, the walk goes depth first, so that memory does not grow with the tree.
const BREADTH_MAX: usize = 1024;

/// A local directory queued for upload.
struct Frame {
    path: PathBuf,
    /// The path relative to the root of the tree.
    below: String,
    remote_path: RemotePath,
    remote: Remote,
    is_entered: bool,
}

enum Remote {
    /// The flag is set if the directory is known to be empty.
    Existing(Arc<Directory>, bool),
    New(NewDirectory),
}

/// An uploaded file or symbolic link: its path, kind and length.
type Uploaded = (String, Kind, Result<u64, ClientError>);

impl Session {
    /// Uploads a local directory tree into a remote directory, which is created if missing. Preserves modes, times and
    /// symlinks. Failed entries are reported, and the upload continues.
    #[boxed]
    pub async fn put_tree(
        &self,
        local: &Path,
        remote: &RemotePath,
        options: &PutTreeOptions,
        progress: Arc<dyn Progress>,
    ) -> Result<TreeReport, ClientError> {
        let (root, stat, disk) = open_root(local).await?;
        let (directory, is_new) = match self.directory(remote).await {
            Err(ClientError::NotFound { .. }) => {
                (create_root(self, remote, (&stat, disk)).await?, true)
            }
            directory => (directory?, false),
        };
        let session = self.within_directory(remote, &directory);
        let uploader = Arc::new(Uploader::new(&session, options.class, Arc::clone(&progress)));
        if !is_new && let Some(existing) = uploader.root_stat(remote).await? {
            uploader.update_attributes(remote, (&stat, disk), &existing).await?;
        }
        let directory = Remote::Existing(directory, is_new);
        let (path, below, remote_path) = (local.to_owned(), String::new(), remote.clone());
        let mut walk = Walk {
            session,
            root,
            options: options.clone(),
            progress,
            uploader,
            in_flight: InFlight::new(FILES_IN_FLIGHT),
            frames: [Frame { path, below, remote_path, remote: directory, is_entered: true }]
                .into(),
            report: TreeReport::default(),
            tasks: JoinSet::new(),
            fatal: None,
        };
        while let Some(frame) = walk.next_frame() {
            let display_path = frame.remote_path.exact();
            if let Err(error) = walk.directory(frame).await {
                walk.fail(display_path, error);
            }
            walk.reap()?;
        }
        while let Some(done) = walk.tasks.join_next().await {
            walk.record_result(done.map_err(|_| ClientError::Stopped)?);
        }
        self.save_watermarks().await?;
        Ok(TreeReport { transfer: walk.uploader.tally.transfer(), ..walk.report })
    }
}

/// Opens the root of a local tree, and returns it with its attributes and disk profile.
pub(super) async fn open_root(
    path: &Path,
) -> Result<(Arc<LocalDir>, Stat, DiskProfile), ClientError> {
    let path = path.to_owned();
    blocking(move || {
        let found =
            fs::metadata(&path).map_err(|error| ClientError::local("stat", &path, error))?;
        if !found.is_dir() {
            return Err(ClientError::NotADirectory { what: path.display().to_string() });
        }
        let dir = LocalDir::open(&path)?;
        let (stat, disk) = (dir.stat_self()?.stat, dir.disk());
        Ok((Arc::new(dir), stat, disk))
    })
    .await
}

/// A walk over a local tree.
struct Walk {
    session: Session,
    root: Arc<LocalDir>,
    options: PutTreeOptions,
    progress: Arc<dyn Progress>,
    uploader: Arc<Uploader>,
    in_flight: InFlight,
    frames: VecDeque<Frame>,
    report: TreeReport,
    tasks: JoinSet<Uploaded>,
    fatal: Option<ClientError>,
}

impl Walk {
    /// Prefers the oldest queued directory, whose remote creation is the most likely to have finished.
    fn next_frame(&mut self) -> Option<Frame> {
        if self.frames.len() > BREADTH_MAX {
            self.frames.pop_back()
        } else {
            self.frames.pop_front()
        }
    }

    /// Starts the uploads of one directory, and queues its subdirectories. Stops early after a fatal failure.
    async fn directory(&mut self, frame: Frame) -> Result<(), ClientError> {
        let Frame { path, below, remote_path, remote, is_entered } = frame;
        let (parent, is_empty) = match remote {
            Remote::Existing(directory, is_empty) => (directory, is_empty),
            Remote::New(new) => self.uploader.finish_directory(new).await?,
        };
        self.report.directories += u64::from(!below.is_empty());
        if !is_entered {
            return Ok(());
        }
        let local = (Arc::clone(&self.root), path, below.as_str());
        let remote = (!is_empty).then(|| Arc::clone(&parent));
        let selection = self.options.selection.clone();
        let mut scan = UploadScan::begin(&self.session, local, remote, selection, false).await?;
        while !scan.has_ended() {
            let Page { entries, unusable } = scan.next_page(&self.session).await?;
            unusable.into_iter().for_each(|(path, error)| self.fail(path, error));
            for (local, existing) in entries {
                let display_path = format!("{}/{}", remote_path.exact(), local.name.as_str());
                if let Err(error) =
                    self.entry((&parent, &remote_path, &below), local, existing).await
                {
                    self.fail(display_path, error);
                }
                self.count_finished()?;
                if self.fatal.is_some() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    async fn entry(
        &mut self,
        (parent, parent_path, parent_relative_path): (&Arc<Directory>, &RemotePath, &str),
        local: Local,
        existing: Option<Found>,
    ) -> Result<(), ClientError> {
        // An existing entry keeps the case of its name.
        let name = existing.as_ref().map_or(&local.name, |found| &found.name).clone();
        let remote_path = join(parent_path, &name)?;
        let live = existing.as_ref().filter(|found| found.is_live());
        let kind = local.stat.kind;
        if kind == Kind::Directory {
            let remote = match live {
                Some(found) => {
                    found.secret.keys()?;
                    let not_a_directory =
                        || ClientError::NotADirectory { what: remote_path.exact() };
                    let directory = found.directory().cloned().ok_or_else(not_a_directory)?;
                    let stat = self.session.metadata.describe(found)?;
                    self.uploader
                        .update_attributes(&remote_path, (&local.stat, local.disk), &stat)
                        .await?;
                    Remote::Existing(directory, false)
                }
                None => Remote::New(
                    self.uploader
                        .begin_directory(parent, &local, &remote_path, existing.as_ref())
                        .await?,
                ),
            };
            let below = below(parent_relative_path, local.name.as_str());
            let Local { path, is_entered, .. } = local;
            self.frames.push_back(Frame { path, below, remote_path, remote, is_entered });
            return Ok(());
        }
        let display_path = remote_path.exact();
        if !matches!(kind, Kind::File | Kind::Symlink) {
            self.progress.noted(&display_path, Note::SpecialFile);
            self.report.special_files += 1;
            return Ok(());
        }
        let bytes = if kind == Kind::File { local.stat.length } else { 0 };
        self.progress.found(1, bytes);
        if let Some(found) = live.filter(|_| self.options.skip_unchanged && kind == Kind::File) {
            let remote = self.session.metadata.describe(found)?;
            if Comparison::for_upload(local.disk).verdict(&local.stat, &remote, None)
                == Verdict::Same
            {
                self.report.files_unchanged += 1;
                self.progress.bytes(bytes);
                self.progress.done(&display_path);
                return Ok(());
            }
        }
        let permit = self.in_flight.admit(bytes).await?;
        let (uploader, parent) = (Arc::clone(&self.uploader), Arc::clone(parent));
        self.tasks.spawn(async move {
            let target = Target { parent, name: &name, found: existing, path: &display_path };
            let stored = uploader.upload_entry(&local, target, None).await;
            drop(permit);
            (display_path, kind, stored)
        });
        Ok(())
    }

    fn count_finished(&mut self) -> Result<(), ClientError> {
        while let Some(done) = self.tasks.try_join_next() {
            self.record_result(done.map_err(|_| ClientError::Stopped)?);
        }
        Ok(())
    }

    /// Collects finished tasks. Returns an error if one has failed fatally.
    fn reap(&mut self) -> Result<(), ClientError> {
        self.count_finished()?;
        self.fatal.take().map_or(Ok(()), Err)
    }

    fn record_result(&mut self, (path, kind, stored): Uploaded) {
        match stored {
            Ok(_) if kind == Kind::Symlink => self.report.symlinks += 1,
            Ok(bytes) => {
                self.report.files += 1;
                self.report.bytes += bytes;
            }
            Err(error) => return self.fail(path, error),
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
