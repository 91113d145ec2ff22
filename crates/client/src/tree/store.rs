//! The remote write steps of a tree upload. Each addresses its directory by inode, so it follows a rename and fails
//! after a deletion. No step below the root creates a missing parent, which would lack the original's access list.

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Arc;

use coffer_crypto::content::{Attrs, Mode};
use coffer_crypto::random::write_id;
use coffer_model::chunk::ChunkClass;
use coffer_model::name::RemotePath;
use coffer_model::object::Kind;
use coffer_model::op::Rejection;
use rustix::fs::OFlags;

use crate::file::input::Source;
use crate::file::upload::{NewContent, Target, blocking};
use crate::local::disk::DiskProfile;
use crate::local::xattrs;
use crate::metadata::commit::PendingOp;
use crate::metadata::inode::{Directory, Found, attrs_and_head, nothing};
use crate::namespace::resolve::Place;
use crate::session::Session;
use crate::tree::compare::{Comparison, Verdict};
use crate::tree::scan::Local;
use crate::types::error::ClientError;
use crate::types::progress::{Note, Progress, TransferCounters};
use crate::types::stat::Stat;

/// The mode of a new directory from a disk without modes.
const DIRECTORY_MODE: u32 = 0o755;

/// State shared by the uploads of one tree.
pub(super) struct Uploader {
    session: Session,
    class: Option<ChunkClass>,
    pub(super) tally: TransferCounters,
    progress: Arc<dyn Progress>,
}

/// A directory whose creation has been requested.
pub(super) struct NewDirectory {
    parent: Arc<Directory>,
    remote_path: RemotePath,
    attributes: (u32, i64),
    /// The directory and its pending op; `None` if the parent's key must be rotated first.
    requested: Option<(Arc<Directory>, PendingOp)>,
}

impl Uploader {
    pub(super) fn new(
        session: &Session,
        class: Option<ChunkClass>,
        progress: Arc<dyn Progress>,
    ) -> Self {
        Self { session: session.clone(), class, tally: TransferCounters::default(), progress }
    }

    /// Stores a file or symlink, and returns its length. With `if_etag`, replaces only that content; an empty etag
    /// requires that the name is unused.
    pub(super) async fn upload_entry(
        &self,
        local: &Local,
        target: Target<'_>,
        if_etag: Option<String>,
    ) -> Result<u64, ClientError> {
        let source = match &local.stat.target {
            Some(target) => Source::Memory(target[..].into()),
            None => open_source(local.path.clone()).await?,
        };
        // A disk without modes has no extended attributes either, so keep the remote ones.
        let has_attributes = local.disk.keeps_modes;
        let xattrs = match &source {
            Source::File { file, path, .. } if has_attributes => {
                let (file, path) = (Arc::clone(file), path.clone());
                Some(blocking(move || Ok(xattrs::read(&file, &path))).await?)
            }
            _ => None,
        };
        let (source_to_recheck, display_path) = (source.clone(), target.path);
        let content = NewContent {
            kind: local.stat.kind,
            source,
            mode: has_attributes.then_some(local.stat.mode),
            xattrs,
            mtime_ns: local.stat.mtime_ns,
            mtime_given: true,
            class: self.class,
            if_version: None,
            if_etag,
            idempotency_key: None,
            seed: None,
            write: write_id(),
            resumed: false,
            tally: &self.tally,
            progress: self.progress.as_ref(),
        };
        let length = self.session.put_content(target, content).await?.length;
        if blocking(move || Ok(source_to_recheck.has_changed())).await? {
            self.progress.noted(display_path, Note::ChangedDuringRead);
        }
        Ok(length)
    }

    /// Queues the creation of a directory in `parent`. Its name must be unused or hold only `tombstone`.
    pub(super) async fn begin_directory(
        &self,
        parent: &Arc<Directory>,
        local: &Local,
        remote_path: &RemotePath,
        tombstone: Option<&Found>,
    ) -> Result<NewDirectory, ClientError> {
        let (mode, mtime_ns) = attributes_of(&local.stat, local.disk);
        let mut requested = None;
        if let Some(name) =
            remote_path.names().last().filter(|_| !self.session.must_resolve(parent, None))
        {
            let previous = tombstone.map(|tombstone| tombstone.hash);
            let (directory, op) =
                self.session.new_directory(parent, name, previous, mode, mtime_ns);
            requested = Some((directory, self.session.metadata.changes()?.enqueue(op).await?));
        }
        Ok(NewDirectory {
            parent: Arc::clone(parent),
            remote_path: remote_path.clone(),
            attributes: (mode, mtime_ns),
            requested,
        })
    }

    /// Waits until a requested directory exists. Also returns whether it is certainly empty.
    pub(super) async fn finish_directory(
        &self,
        NewDirectory { parent, remote_path, attributes, requested }: NewDirectory,
    ) -> Result<(Arc<Directory>, bool), ClientError> {
        if let Some((directory, pending)) = requested {
            match pending.outcome().await? {
                Ok(_) => return Ok((directory, true)),
                Err(
                    Rejection::Conflict { .. } | Rejection::AccessChanged | Rejection::KeysStale,
                ) => {}
                Err(rejection) => {
                    return Err(ClientError::rejected(rejection, &remote_path.exact()));
                }
            }
        }
        // Falls back to the regular `mkdir` path, which rotates keys as needed.
        let located = self
            .session
            .within_parent(&remote_path, &parent)
            .locate_to_link(&remote_path, nothing())
            .await?;
        Ok((self.session.make_directory(located, &remote_path, true, attributes).await?, false))
    }

    /// Returns the attributes of an existing root directory, or `None` for a home or share root, whose attributes are
    /// left unchanged.
    pub(super) async fn root_stat(
        &self,
        remote_path: &RemotePath,
    ) -> Result<Option<Stat>, ClientError> {
        match self.session.place(remote_path, attrs_and_head()).await? {
            Place::Name(located) => {
                self.session.metadata.describe(&located.live(remote_path)?).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Applies the local mode and mtime to a remote entry where they differ. Fails if the entry has changed since
    /// `remote` was read.
    pub(super) async fn update_attributes(
        &self,
        remote_path: &RemotePath,
        (local, disk): (&Stat, DiskProfile),
        remote: &Stat,
    ) -> Result<(), ClientError> {
        let comparison = Comparison::for_upload(disk);
        if comparison.verdict(local, remote, Some(true)) == Verdict::Same {
            return Ok(());
        }
        let mode = (!comparison.is_same_mode(local, remote)).then(|| Mode::from_bits(local.mode));
        let mtime_ns = (!comparison.is_same_time(local, remote)).then_some(local.mtime_ns);
        let current_stat = self.session.stat(remote_path).await?;
        let is_directory = remote.kind == Kind::Directory;
        if current_stat.inode != remote.inode || !is_directory && current_stat.etag != remote.etag {
            return Err(ClientError::Conflict { what: remote_path.to_string() });
        }
        if is_directory || mode.is_some() {
            let set = |attrs: &mut Attrs| {
                attrs.mode = mode.unwrap_or(attrs.mode);
                attrs.mtime_ns = mtime_ns.filter(|_| is_directory).unwrap_or(attrs.mtime_ns);
            };
            self.session.set_attributes(remote_path, set).await?;
        }
        // A file's time is part of its version.
        match mtime_ns.filter(|_| !is_directory) {
            Some(mtime_ns) => self.session.set_mtime(remote_path, mtime_ns).await,
            None => Ok(()),
        }
    }
}

/// Creates the top directory of an upload with the attributes of the local one, and any missing parents.
pub(super) async fn create_root(
    session: &Session,
    remote_path: &RemotePath,
    (local, disk): (&Stat, DiskProfile),
) -> Result<Arc<Directory>, ClientError> {
    if let Some((parent_path, _)) = remote_path.split() {
        session.mkdir(&parent_path, true).await?;
    }
    let located = session.locate_to_link(remote_path, nothing()).await?;
    session.make_directory(located, remote_path, true, attributes_of(local, disk)).await
}

const fn attributes_of(local: &Stat, disk: DiskProfile) -> (u32, i64) {
    (if disk.keeps_modes { local.mode } else { DIRECTORY_MODE }, local.mtime_ns)
}

/// Opens a regular file, and not a link or pipe that may have replaced it.
pub(super) async fn open_source(path: PathBuf) -> Result<Source, ClientError> {
    blocking(move || {
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
        let file = File::options().read(true).custom_flags(flags).open(&path);
        let file = file.map_err(|error| ClientError::local("open", &path, error))?;
        let found = file.metadata().map_err(|error| ClientError::local("stat", &path, error))?;
        if !found.is_file() {
            let error = io::Error::other("no longer a regular file");
            return Err(ClientError::local("read", &path, error));
        }
        Source::file(file, &path)
    })
    .await
}
