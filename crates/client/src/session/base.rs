//! A session's base directory: a path that stays bound to one directory when that is renamed or moved.

use std::sync::Arc;

use coffer_model::id::{ClusterId, InodeId};
use coffer_model::name::RemotePath;
use parking_lot::Mutex;

use super::Session;
use crate::metadata::inode::{Directory, join};
use crate::types::directory_id::DirectoryId;
use crate::types::error::ClientError;

pub(crate) struct Base {
    /// The path by which the caller knows the directory.
    pub(crate) path: RemotePath,
    pub(crate) inode: InodeId,
    /// The latest key seen for the directory. `None` if it is bound by inode alone, and the caller checks its readers.
    known: Mutex<Option<DirectoryId>>,
    /// The directory's last known path.
    current: Mutex<RemotePath>,
}

impl Base {
    /// Whether `directory` is the base. A match pins its current key, which a revoked user does not know, for later
    /// checks.
    pub(crate) fn admits(&self, cluster: &ClusterId, directory: &Directory) -> bool {
        let mut known = self.known.lock();
        let is_base = directory.inode == self.inode
            && known.as_ref().is_none_or(|id| directory.has_id(cluster, id));
        if is_base {
            *known = Some(directory.id(cluster));
        }
        is_base
    }

    pub(crate) fn current(&self) -> RemotePath {
        self.current.lock().clone()
    }

    pub(crate) fn moved_to(&self, path: RemotePath) {
        *self.current.lock() = path;
    }
}

impl Session {
    /// Returns a clone in which `path` and the paths below it are bound to the directory `id`. They follow it when it
    /// is renamed or moved, and fail with [`ClientError::NotFound`] once it is deleted. Missing parents are created
    /// only below it.
    #[must_use]
    pub fn within(&self, path: &RemotePath, id: DirectoryId) -> Self {
        self.with_base(path, id.inode, Some(id))
    }

    /// Like [`Self::within`], by inode alone. Any writer can sign an entry for an inode, so the caller must check who
    /// can read the result.
    pub(crate) fn within_inode(&self, path: &RemotePath, inode: InodeId) -> Self {
        self.with_base(path, inode, None)
    }

    /// Like [`Self::within`], for a directory that is already open.
    pub(crate) fn within_directory(&self, path: &RemotePath, directory: &Arc<Directory>) -> Self {
        self.within(path, directory.id(&self.connection().cluster))
    }

    /// Like [`Self::within`], for the parent of `path`. Has no effect for an individually shared file, whose parent is
    /// inaccessible.
    pub(crate) fn within_parent(&self, path: &RemotePath, parent: &Arc<Directory>) -> Self {
        match path.split().filter(|_| !parent.is_inaccessible()) {
            Some((parent_path, _)) => self.within_directory(&parent_path, parent),
            None => self.clone(),
        }
    }

    /// Returns a clone without a base directory, so that paths resolve literally.
    pub(crate) fn without_base(&self) -> Self {
        Self { base: None, ..self.clone() }
    }

    /// The base directory, if `path` is at or below it.
    pub(crate) fn base_of(&self, path: &RemotePath) -> Option<&Base> {
        self.base.as_deref().filter(|base| base.path.contains(path))
    }

    /// Translates a path using the last known location of the base directory.
    pub(crate) fn real_path(&self, path: &RemotePath) -> Result<RemotePath, ClientError> {
        match self.base_of(path) {
            Some(base) => rebased(path, &base.path, base.current()),
            None => Ok(path.clone()),
        }
    }

    fn with_base(&self, path: &RemotePath, inode: InodeId, known: Option<DirectoryId>) -> Self {
        let current = Mutex::new(self.real_path(path).unwrap_or_else(|_| path.clone()));
        let base = Base { path: path.clone(), inode, known: Mutex::new(known), current };
        Self { base: Some(Arc::new(base)), ..self.clone() }
    }
}

/// Replaces the prefix `from` of `path` with `to`.
pub(crate) fn rebased(
    path: &RemotePath,
    from: &RemotePath,
    to: RemotePath,
) -> Result<RemotePath, ClientError> {
    path.names().iter().skip(from.names().len()).try_fold(to, |path, name| join(&path, name))
}
