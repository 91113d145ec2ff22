//! The base directory of a session: a path that keeps meaning one directory, wherever that is moved.

use std::sync::{Arc, Mutex, PoisonError};

use coffer_model::id::InodeId;
use coffer_model::name::RemotePath;

use super::Session;
use crate::metadata::inode::{Directory, join};
use crate::types::error::ClientError;

pub(crate) struct Base {
    /// The path by which the caller knows the directory.
    pub(crate) path: RemotePath,
    pub(crate) inode: InodeId,
    /// Its keys, if the caller has opened it.
    pub(crate) known: Option<Arc<Directory>>,
    /// Where it was last found.
    current: Mutex<RemotePath>,
}

impl Base {
    pub(crate) fn current(&self) -> RemotePath {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn moved_to(&self, path: RemotePath) {
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = path;
    }
}

impl Session {
    /// The same session, in which `path` and the paths below it refer to the directory `inode`. They follow it when it is
    /// renamed or moved, and fail with [`ClientError::NotFound`] once it is deleted. Missing parents are created only below it.
    #[must_use]
    pub fn within(&self, path: &RemotePath, inode: InodeId) -> Self {
        self.with_base(path, inode, None)
    }

    /// The same for a directory that is already open, whose keys must then match too.
    pub(crate) fn within_directory(&self, path: &RemotePath, directory: &Arc<Directory>) -> Self {
        self.with_base(path, directory.inode, Some(Arc::clone(directory)))
    }

    /// The same for the directory `parent` that holds `path`. A file that is shared by itself has none that the user could follow.
    pub(crate) fn within_parent(&self, path: &RemotePath, parent: &Arc<Directory>) -> Self {
        match path.split().filter(|_| !parent.is_out_of_reach()) {
            Some((above, _)) => self.within_directory(&above, parent),
            None => self.clone(),
        }
    }

    /// The same session, in which every path means what it says.
    pub(crate) fn without_base(&self) -> Self {
        Self { base: None, ..self.clone() }
    }

    /// The base directory, if `path` is at or below it.
    pub(crate) fn base_of(&self, path: &RemotePath) -> Option<&Base> {
        self.base.as_deref().filter(|base| base.path.contains(path))
    }

    /// Where a path led when its base directory was last found.
    pub(crate) fn real_path(&self, path: &RemotePath) -> Result<RemotePath, ClientError> {
        match self.base_of(path) {
            Some(base) => rebased(path, &base.path, base.current()),
            None => Ok(path.clone()),
        }
    }

    fn with_base(&self, path: &RemotePath, inode: InodeId, known: Option<Arc<Directory>>) -> Self {
        let current = Mutex::new(self.real_path(path).unwrap_or_else(|_| path.clone()));
        let base = Base { path: path.clone(), inode, known, current };
        Self { base: Some(Arc::new(base)), ..self.clone() }
    }
}

/// The path of an item at or below `from`, once `from` is at `to`.
pub(crate) fn rebased(
    path: &RemotePath,
    from: &RemotePath,
    to: RemotePath,
) -> Result<RemotePath, ClientError> {
    path.names().iter().skip(from.names().len()).try_fold(to, |path, name| join(&path, name))
}
