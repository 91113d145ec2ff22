//! Backup and restore errors.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use coffer_model::time::LogTime;
use coffer_service::grpc::status::cause_of;

#[derive(Clone, Debug, thiserror::Error)]
pub enum BackupError {
    #[error("{0}")]
    Destination(String),
    #[error("cannot use the directory {}", path.display())]
    Directory {
        path: PathBuf,
        #[source]
        source: Arc<std::io::Error>,
    },
    #[error("cannot {action} the backup: {why}")]
    Storage {
        action: &'static str,
        /// The object store's error message.
        why: String,
    },
    #[error("{0}")]
    NotFound(String),
    #[error("{file} is damaged: {why}")]
    Damaged { file: String, why: &'static str },
    #[error("{0} was written by a later release; upgrade Coffer")]
    Newer(String),
    #[error(
        "{0} is from another cluster, or forged: it does not match the login secret (`opaque_setup`)"
    )]
    Foreign(String),
    #[error("wrong backup key: {file} is encrypted to {recipients}")]
    WrongKey {
        file: String,
        /// The public keys to which the file is encrypted.
        recipients: String,
    },
    #[error("{why}")]
    Incomplete {
        /// The newest set that can be restored in part or instead.
        set: u64,
        /// The log time of the last usable change.
        usable_until: LogTime,
        /// The error that prevents reading further.
        why: Box<Self>,
    },
    #[error(
        "{folder} has lost a pack, and {chunks} chunks in its range have been purged from the cluster: states before \
         revision {revision} may lack them"
    )]
    LostChunks { folder: String, chunks: u64, revision: u64 },
    #[error(
        "the sets {earlier} and {later} have overlapping histories, as when a restored copy and its original both back \
         up here; compare them with `coffer backup verify`, and choose one with --set"
    )]
    Overlap { earlier: u64, later: u64 },
    #[error("another backup process is writing to {0}; stop it, or use another destination")]
    InUse(String),
    #[error("{}", cause_of(.0))]
    Cluster(Box<tonic::Status>),
}

impl From<tonic::Status> for BackupError {
    fn from(status: tonic::Status) -> Self {
        Self::Cluster(Box::new(status))
    }
}

pub(crate) fn storage<E: std::fmt::Display>(action: &'static str) -> impl Fn(E) -> BackupError {
    move |error| BackupError::Storage { action, why: error.to_string() }
}

pub(crate) fn directory_error(path: &Path) -> impl Fn(std::io::Error) -> BackupError {
    move |source| BackupError::Directory { path: path.to_owned(), source: Arc::new(source) }
}
