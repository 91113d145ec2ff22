//! Keeps a member with an empty store from voting until that is safe.
//!
//! Raft's election safety assumes that voters never lose state. A member that starts empty cannot tell whether it had a
//! store before, for example on a replaced disk. It therefore neither votes nor campaigns until all other members
//! report that the group is new, or it has caught up with a leader's commit index.
//!
//! Accepting entries is also a vote: a deposed leader could commit entries with a member that has forgotten the
//! successor. So until it may vote, this member accepts entries only from a leader followed by at least half of all
//! members, excluding itself. The rest cannot form a majority.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use coffer_service::grpc::status::{Reason, status};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::storage::store::{Store, StoreError};
use crate::storage::types::Vote;
use crate::threads::blocking;

/// Whether this member may vote, as persisted in its store.
pub(crate) struct Voting {
    pub(crate) store: Arc<Store>,
    votes: AtomicBool,
    changed: Notify,
    state: Mutex<State>,
    pub(crate) start: Instant,
}

impl Voting {
    pub(crate) fn new(store: Arc<Store>) -> Result<Self, StoreError> {
        let votes = AtomicBool::new(!store.is_catching_up()?);
        Ok(Self {
            store,
            votes,
            changed: Notify::new(),
            state: Mutex::default(),
            start: Instant::now(),
        })
    }

    pub(crate) fn is_voter(&self) -> bool {
        self.votes.load(Ordering::Acquire)
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Rejects entries from a leader that is not yet known to have enough other followers.
    pub(crate) fn check_leader(&self, leader: Vote) -> Result<(), Status> {
        if self.is_voter() || self.state().followed == Some(leader) {
            return Ok(());
        }
        self.state().refused = Some(leader);
        let text = "this metadata member has a new store and accepts entries only after other members confirm the leader";
        Err(status(Code::Unavailable, Reason::CatchingUp, text, &[]))
    }

    pub(crate) async fn wait_until_voter(&self) {
        loop {
            let changed = self.changed.notified();
            if self.is_voter() {
                return;
            }
            changed.await;
        }
    }

    /// Durably enables voting.
    pub(crate) async fn begin(&self) -> Result<(), StoreError> {
        let store = Arc::clone(&self.store);
        let noted = blocking(move || store.note_caught_up()).await;
        noted.map_err(|error| StoreError::Poisoned(error.to_string()))??;
        self.votes.store(true, Ordering::Release);
        self.changed.notify_waiters();
        Ok(())
    }
}

/// Catch-up state of a member that may not vote yet.
#[derive(Debug, Default)]
pub(crate) struct State {
    /// The last leader and term whose entries were rejected.
    pub(crate) refused: Option<Vote>,
    /// The leader and term whose entries are accepted.
    pub(crate) followed: Option<Vote>,
    /// The index to catch up to: a commit index observed since startup.
    pub(crate) goal: Option<u64>,
}
