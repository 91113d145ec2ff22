//! The directory of non-secret client state: cluster pins, watermarks and interrupted uploads. Losing it loses only
//! rollback protection.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{env, fs, io};

use coffer_model::id::ClusterId;
use coffer_model::name::UserName;
use coffer_service::files::create_private_dir;

use crate::types::error::ClientError;

/// The root of the client's state on this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateDir(Option<PathBuf>);

impl StateDir {
    /// `$XDG_STATE_HOME/coffer`, or `~/.local/state/coffer`.
    pub fn standard() -> Result<Self, ClientError> {
        let absolute =
            |name: &str| env::var_os(name).map(PathBuf::from).filter(|p| p.is_absolute());
        let base = absolute("XDG_STATE_HOME")
            .or_else(|| absolute("HOME").map(|home| home.join(".local/state")))
            .ok_or_else(|| ClientError::Invalid {
                what: "cannot locate the state directory; set XDG_STATE_HOME or HOME".to_owned(),
            })?;
        Ok(Self(Some(base.join("coffer"))))
    }

    pub fn at(path: impl Into<PathBuf>) -> Self {
        Self(Some(path.into()))
    }

    /// No directory: state is kept in memory only.
    pub const fn in_memory() -> Self {
        Self(None)
    }

    /// The directory's path, or `None` if state is kept in memory only.
    pub fn path(&self) -> Option<&Path> {
        self.0.as_deref()
    }

    /// The directory of pinned cluster identities.
    pub(crate) fn clusters(&self) -> Option<PathBuf> {
        Some(self.0.as_ref()?.join("clusters"))
    }

    /// The directory of one user of one cluster.
    pub(crate) fn of_user(&self, cluster: &ClusterId, name: &UserName) -> Option<PathBuf> {
        Some(self.0.as_ref()?.join(cluster.to_string()).join(name.as_str()))
    }

    /// The directory of the administration commands for one cluster. No user name contains `@`.
    pub(crate) fn of_administration(&self, cluster: &ClusterId) -> Option<PathBuf> {
        Some(self.0.as_ref()?.join(cluster.to_string()).join("@administration"))
    }
}

pub(crate) fn make_parent(path: &Path) -> Result<(), ClientError> {
    let Some(parent) = path.parent() else { return Ok(()) };
    create_private_dir(parent).map_err(|error| ClientError::local("make", parent, error))
}

/// Opens the file that processes lock before they rewrite a state file.
pub(crate) fn open_lock(path: &Path) -> Result<fs::File, ClientError> {
    make_parent(path)?;
    let lock = fs::File::options().create(true).truncate(false).write(true).open(path);
    lock.map_err(|error| ClientError::local("open", path, error))
}

/// Detects whether a state file was replaced since the last check.
#[derive(Default)]
pub(crate) struct Stamp(Option<(u64, u64, Option<SystemTime>)>);

impl Stamp {
    pub(crate) fn has_changed(&mut self, path: &Path) -> bool {
        let current = fs::metadata(path).ok().map(|it| (it.ino(), it.len(), it.modified().ok()));
        std::mem::replace(&mut self.0, current) != current
    }
}

/// Reads a file, or returns `None` if it does not exist.
pub(crate) fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>, ClientError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(ClientError::local("read", path, error)),
    }
}
