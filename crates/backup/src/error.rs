//! Why a backup or a restore failed.

use std::path::PathBuf;

use coffer_model::time::LogTime;
use coffer_service::grpc::status::cause_of;

/// Why a backup or a restore failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The destination, or its settings in the environment, are invalid.
    #[error("{0}")]
    Destination(String),
    /// The backup directory cannot be created or opened.
    #[error("cannot use the directory {}", path.display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// What the system said.
        #[source]
        source: std::io::Error,
    },
    /// The directory or the bucket failed.
    #[error("cannot {action} the backup: {why}")]
    Storage {
        /// What was being done.
        action: &'static str,
        /// What the store said.
        why: String,
    },
    /// There is no backup, or none that is early enough.
    #[error("{0}")]
    NotFound(String),
    /// A file is truncated or altered.
    #[error("{file} is damaged: {why}")]
    Damaged {
        /// Its name.
        file: String,
        /// What is wrong.
        why: &'static str,
    },
    /// A file has a format or a core version that this release does not support.
    #[error("{0} was written by a later release; upgrade Coffer")]
    Newer(String),
    /// A file was not written with this cluster's login secret.
    #[error(
        "{0} is from another cluster, or forged: it does not match the login secret (`opaque_setup`)"
    )]
    Foreign(String),
    /// A file was not encrypted to this key.
    #[error("wrong backup key: {file} is encrypted to {recipients}")]
    WrongKey {
        /// Its name.
        file: String,
        /// Its public keys.
        recipients: String,
    },
    /// The changes of a set are usable only up to a time.
    #[error("{why}")]
    Incomplete {
        /// The log time of the last usable change.
        usable_until: LogTime,
        /// What is wrong after that.
        why: Box<Self>,
    },
    /// Members or storage nodes failed or refused.
    #[error("{}", cause_of(.0))]
    Cluster(Box<tonic::Status>),
}

impl From<tonic::Status> for BackupError {
    fn from(status: tonic::Status) -> Self {
        Self::Cluster(Box::new(status))
    }
}

/// Describes a failure of the directory or the bucket.
pub(crate) fn storage<E: std::fmt::Display>(action: &'static str) -> impl Fn(E) -> BackupError {
    move |error| BackupError::Storage { action, why: error.to_string() }
}
