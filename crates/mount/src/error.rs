//! Mount errors, and the mapping from client errors to `errno` values.

use std::io;
use std::path::PathBuf;

use coffer_client::{AccessRisk, ClientError};
use coffer_model::name::NameError;
use coffer_model::text::one_line;
use fuser::Errno;

/// Why a directory could not be mounted, or was not unmounted cleanly.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("cannot mount at {}: {why}", one_line(&dir.to_string_lossy()))]
    MountPoint {
        dir: PathBuf,
        /// The cause and its fix.
        why: String,
    },
    #[error("the FUSE session failed")]
    Fuse(#[source] io::Error),
    #[error("changes to these files were not stored: {}", files.join(", "))]
    Unstored {
        /// The remote paths of the files.
        files: Vec<String>,
    },
}

/// The failure of one file operation.
#[derive(Debug, Clone)]
pub(crate) enum Error {
    Errno(Errno),
    Access(AccessRisk),
    Client(ClientError),
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

impl From<Errno> for Error {
    fn from(errno: Errno) -> Self {
        Self::Errno(errno)
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        Self::Client(error)
    }
}

impl From<NameError> for Error {
    fn from(error: NameError) -> Self {
        Self::Errno(match error {
            NameError::TooLong(_) | NameError::TooDeep => Errno::ENAMETOOLONG,
            NameError::NotUtf8 => Errno::EILSEQ,
            NameError::UserName => Errno::ENOENT,
            _ => Errno::EINVAL,
        })
    }
}

pub(crate) fn errno_of(error: &ClientError) -> Errno {
    match error {
        // `ESTALE` makes the kernel repeat the lookup. Only a verified lookup may report that a name does not exist.
        ClientError::NotFound { .. }
        | ClientError::NotADirectory { .. }
        | ClientError::IsADirectory { .. } => Errno::ESTALE,
        ClientError::Denied { .. } | ClientError::SessionExpired | ClientError::NotLoggedIn => {
            Errno::EACCES
        }
        ClientError::Purged => Errno::ENOENT,
        ClientError::Exists { .. } => Errno::EEXIST,
        ClientError::NotEmpty { .. } => Errno::ENOTEMPTY,
        ClientError::IsAHome { .. } => Errno::EBUSY,
        ClientError::CrossHome { .. } => Errno::EXDEV,
        ClientError::IntoItself { .. } => Errno::EINVAL,
        ClientError::TooDeep { .. } => Errno::ENAMETOOLONG,
        ClientError::QuotaExceeded { .. } => Errno::EDQUOT,
        // The only invalid argument that a mount can pass is an oversized set of extended attributes.
        ClientError::InvalidArgument { .. } => Errno::E2BIG,
        ClientError::Local { why, .. } if why.kind() == io::ErrorKind::StorageFull => Errno::ENOSPC,
        error if error.is_out_of_space() => Errno::ENOSPC,
        _ => Errno::EIO,
    }
}
