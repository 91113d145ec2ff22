//! Whether this member votes.
//!
//! Whoever is elected has to have everything that a majority has acknowledged; that holds as long as voters forget
//! nothing. A member whose store began empty may have had another one: its disk was replaced, or its founding folder was
//! copied once more. It cannot tell by itself. So it gives nobody its vote, and does not campaign, before it knows one of
//! two things: that the whole group is new, by the word of every other member, or, by a leader's, that it has all that
//! was committed until then.
//!
//! To take a leader's entries is to vote for them. One that was replaced, and does not know it yet, could commit entries
//! together with a member that has forgotten its successor. So until this member votes, it takes entries only from a
//! leader that at least half of all members follow, itself not counted: those that are left are no majority.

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

/// Whether the member votes, as its store says.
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

    /// Refuses the entries of a leader of whom it is not known that enough others follow it.
    pub(crate) fn check_leader(&self, leader: Vote) -> Result<(), Status> {
        if self.is_voter() || self.state().followed == Some(leader) {
            return Ok(());
        }
        self.state().refused = Some(leader);
        let text = "this metadata member has a new store and accepts entries only after other members confirm the leader";
        Err(status(Code::Unavailable, Reason::CatchingUp, text, &[]))
    }

    /// Waits until the member votes.
    pub(crate) async fn begun(&self) {
        loop {
            let changed = self.changed.notified();
            if self.is_voter() {
                return;
            }
            changed.await;
        }
    }

    /// From now on the member votes, also after another start.
    pub(crate) async fn begin(&self) -> Result<(), StoreError> {
        let store = Arc::clone(&self.store);
        let noted = blocking(move || store.note_caught_up()).await;
        noted.map_err(|error| StoreError::Poisoned(error.to_string()))??;
        self.votes.store(true, Ordering::Release);
        self.changed.notify_waiters();
        Ok(())
    }
}

/// What is known until the member votes.
#[derive(Debug, Default)]
pub(crate) struct State {
    /// The leader and term whose entries were refused last.
    pub(crate) refused: Option<Vote>,
    /// The leader and term whose entries are taken.
    pub(crate) followed: Option<Vote>,
    /// The entry up to which all was committed at some time since the start.
    pub(crate) goal: Option<u64>,
}
