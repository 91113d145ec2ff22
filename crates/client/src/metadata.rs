//! Verified reads and signed writes of the metadata group.

pub(crate) mod commit;
pub(crate) mod connection;
pub(crate) mod inode;
pub(crate) mod known_keys;
pub(crate) mod shares;
pub(crate) mod skipped;
pub(crate) mod verify;

use std::sync::Arc;

use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::UserName;

use self::commit::CommitQueue;
use self::connection::Connection;
use self::inode::Directory;
use self::known_keys::KnownIdentities;
use self::shares::Shares;
use self::skipped::Skipped;
use self::verify::QueryBatcher;
use crate::types::error::ClientError;

/// A user's view of the metadata at one revision. Clones share their queues and caches.
#[derive(Clone)]
pub(crate) struct Metadata {
    shared: Arc<Shared>,
    /// The revision to read, or `None` for the latest.
    at: Option<u64>,
    /// If set, listings skip items that fail verification and record the errors here.
    skipped: Option<Skipped>,
}

struct Shared {
    connection: Arc<Connection>,
    name: UserName,
    home: Arc<Directory>,
    queries: QueryBatcher,
    changes: CommitQueue,
    shares: Shares,
}

impl Metadata {
    /// Starts the queues that batch queries and changes.
    pub(crate) fn start(connection: Arc<Connection>, name: UserName, home: Directory) -> Self {
        let shared = Shared {
            queries: QueryBatcher::start(&connection),
            changes: CommitQueue::start(Arc::clone(&connection)),
            shares: Shares::default(),
            home: Arc::new(home),
            connection,
            name,
        };
        Self { shared: Arc::new(shared), at: None, skipped: None }
    }

    /// This view at an earlier revision.
    pub(crate) fn at_revision(&self, at: u64) -> Self {
        Self { at: Some(at), ..self.clone() }
    }

    pub(crate) fn strict(&self) -> Self {
        Self { skipped: None, ..self.clone() }
    }

    /// The revision to read, or 0 for the latest.
    pub(crate) fn at(&self) -> u64 {
        self.at.unwrap_or_default()
    }

    pub(crate) fn is_past(&self) -> bool {
        self.at.is_some()
    }

    /// The commit queue. Fails for a view of a past revision.
    pub(crate) fn changes(&self) -> Result<&CommitQueue, ClientError> {
        match self.at {
            None => Ok(&self.shared.changes),
            Some(_) => {
                Err(ClientError::Invalid { what: "a past revision is read-only".to_owned() })
            }
        }
    }

    pub(crate) fn connection(&self) -> &Arc<Connection> {
        &self.shared.connection
    }

    pub(crate) fn name(&self) -> &UserName {
        &self.shared.name
    }

    /// The root of the user's own home.
    pub(crate) fn own_home(&self) -> &Arc<Directory> {
        &self.shared.home
    }

    pub(crate) fn people(&self) -> &KnownIdentities {
        &self.connection().people
    }

    pub(crate) fn queries(&self) -> &QueryBatcher {
        &self.shared.queries
    }

    fn home(&self) -> InodeId {
        self.own_home().inode
    }

    fn principal(&self) -> PrincipalId {
        self.connection().principal
    }

    fn shares(&self) -> &Shares {
        &self.shared.shares
    }
}
