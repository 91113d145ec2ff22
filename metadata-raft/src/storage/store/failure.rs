//! Store errors, and the poisoning that stops all writes after a failure.

use std::fmt;
use std::path::PathBuf;
use std::sync::OnceLock;

use coffer_metadata_core::state::CORE_VERSION_MAX;
use coffer_model::id::{ClusterId, MemberId};
use rocksdb::ErrorKind;
use tokio_util::sync::CancellationToken;

use super::{FORMAT_VERSION, FORMAT_VERSION_MIN};

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("cannot open the metadata store {}", path.display())]
    Open {
        path: PathBuf,
        #[source]
        source: rocksdb::Error,
    },
    #[error(
        "the metadata store {} belongs to member {found_member} of cluster {found_cluster}, not to \
         member {member} of {cluster}; mount the right volume",
        path.display()
    )]
    Foreign {
        path: PathBuf,
        /// The configured cluster.
        cluster: ClusterId,
        /// This process's member ID.
        member: MemberId,
        /// The cluster recorded in the store.
        found_cluster: ClusterId,
        /// The member recorded in the store.
        found_member: MemberId,
    },
    #[error(
        "the metadata store {} has format version {found}, but this release supports only versions \
         {FORMAT_VERSION_MIN} to {FORMAT_VERSION}; upgrade Coffer",
        path.display()
    )]
    UnknownVersion { path: PathBuf, found: u16 },
    #[error(
        "the cluster has core version {found}, but this release supports versions up to {CORE_VERSION_MAX}; \
         run the release that ran here before, or a newer one (nothing was changed)"
    )]
    LaterState {
        /// The store's core version.
        found: u32,
    },
    #[error(
        "the metadata store {} has lost synced writes: it was durable up to {durable} but ends at {found}. \
         Replace the member with one on an empty volume (`coffer member replace`); nothing was changed",
        path.display()
    )]
    Shortened {
        path: PathBuf,
        /// The last sequence number known to be durable.
        durable: u64,
        /// The last sequence number in the store.
        found: u64,
    },
    #[error("cannot read {what} from the metadata store: {reason}")]
    Read { what: &'static str, reason: String },
    #[error("cannot truncate the Raft log up to entry {index}: it is not applied yet")]
    NotApplied {
        /// The last entry to be removed.
        index: u64,
    },
    #[error("the metadata store is poisoned: {0}")]
    Poisoned(String),
    #[error(
        "the metadata store is poisoned because it is damaged: {0}; replace the member with one on an empty volume"
    )]
    Damaged(String),
}

pub(super) struct Failure {
    pub(super) reason: String,
    is_damage: bool,
}

impl From<rocksdb::Error> for Failure {
    fn from(error: rocksdb::Error) -> Self {
        let is_damage = error.kind() == ErrorKind::Corruption;
        Self { reason: error.into_string(), is_damage }
    }
}

impl Failure {
    /// An I/O failure that does not imply corruption.
    pub(super) fn of_disk(reason: impl fmt::Display) -> Self {
        Self { reason: reason.to_string(), is_damage: false }
    }
}

/// Records that the store cannot be trusted, and signals the member to stop.
#[derive(Default)]
pub(crate) struct Poison {
    pub(super) failure: OnceLock<Failure>,
    signal: CancellationToken,
}

impl Poison {
    /// Records the first failure; later ones are ignored.
    pub(crate) fn set(&self, reason: String) {
        self.fail(Failure::of_disk(reason));
    }

    /// Records that the store is corrupt, so that a restart will not help.
    pub(crate) fn set_damaged(&self, reason: String) {
        self.fail(Failure { reason, is_damage: true });
    }

    pub(super) fn fail(&self, failure: Failure) {
        if self.failure.set(failure).is_ok() {
            self.signal.cancel();
        }
    }

    pub(crate) fn reason(&self) -> Option<&str> {
        self.failure.get().map(|failure| failure.reason.as_str())
    }

    /// The error to report, if the store is poisoned.
    pub(crate) fn error(&self) -> Option<StoreError> {
        self.failure.get().map(|Failure { reason, is_damage }| match is_damage {
            true => StoreError::Damaged(reason.clone()),
            false => StoreError::Poisoned(reason.clone()),
        })
    }

    /// Completes once the store is poisoned.
    pub(crate) async fn poisoned(&self) {
        self.signal.cancelled().await;
    }
}
