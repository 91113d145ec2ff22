//! Rollback detection: checks that the members still have the log that this node has followed.
//!
//! Members that were rolled back or bootstrapped again do not know all of the node's chunks and would release them. The
//! node therefore keeps a **mark**, the newest log entry that it has seen. The log is never truncated, so any member
//! with the same log can confirm any mark.
//!
//! While the logs differ, the node serves and repairs as usual but **deletes nothing**. The mark survives restarts and
//! any growth of the other log. Only a response that confirms it, or a recovery signed by administrators, replaces it.
//! Responses from releases without marks change nothing.
//!
//! [`check_mark`] is the pure function that interprets a response.

use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use coffer_proto::internal as wire;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::disk::Disk;
use crate::index::{Index, IndexError, Proven};
use crate::store::{Store, StoreError, run_blocking};

/// A lagging member looks like one that was rolled back. Garbage collection stops at once, but the alert waits this
/// long.
const MEMBER_LAG_MAX: Duration = Duration::from_secs(15);

/// Identifies an entry of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct Mark {
    pub(crate) sequence: u64,
    /// The entry's hash, as in `LogMark.leaf`.
    pub(crate) leaf: [u8; 32],
}

impl Mark {
    fn parse(mark: &wire::LogMark) -> Option<Self> {
        let leaf = mark.leaf.as_ref().try_into().ok()?;
        Some(Self { sequence: mark.sequence, leaf })
    }
}

impl From<Mark> for wire::LogMark {
    fn from(Mark { sequence, leaf }: Mark) -> Self {
        Self { sequence, leaf: Bytes::copy_from_slice(&leaf) }
    }
}

/// How a member's log relates to the newest log entry that this node has seen (its mark).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MarkStatus {
    /// The response says nothing reliable about the mark.
    Nothing,
    /// The log contains the mark and extends to this entry.
    Confirms(Mark),
    /// The log has a different entry at that sequence.
    Denies,
    /// The log ends before the mark.
    IsShorter,
}

/// Compares the node's mark with a member's newest log entry. `other_log` is set if the member reported a different
/// log.
fn check_mark(node_mark: Option<Mark>, newest: Option<Mark>, other_log: bool) -> MarkStatus {
    let Some(node_mark) = node_mark else {
        return newest.map_or(MarkStatus::Nothing, MarkStatus::Confirms);
    };
    match newest {
        None if other_log => MarkStatus::IsShorter,
        None => MarkStatus::Nothing,
        Some(newest) if newest.sequence < node_mark.sequence && other_log => MarkStatus::IsShorter,
        Some(newest) if newest.sequence < node_mark.sequence => MarkStatus::Nothing,
        Some(newest)
            if other_log || newest.sequence == node_mark.sequence && newest != node_mark =>
        {
            MarkStatus::Denies
        }
        Some(newest) => MarkStatus::Confirms(newest),
    }
}

/// Shared rollback state. One task updates it, and others read it.
pub(crate) struct History(Mutex<State>);

struct State {
    mark: Option<Mark>,
    /// Set while the members do not confirm the mark.
    mismatch: Option<Mismatch>,
    /// Incremented when reconciliation must restart.
    epoch: u64,
}

#[derive(Clone, Copy)]
struct Mismatch {
    since: Instant,
    /// The log has diverged; the member is not merely lagging.
    is_certain: bool,
}

impl History {
    /// Loads the mark from the index.
    pub(crate) fn open(index: &Index) -> Result<Self, IndexError> {
        let mark = index.mark()?;
        Ok(Self(Mutex::new(State { mark, mismatch: None, epoch: 0 })))
    }

    pub(crate) fn mark(&self) -> Option<wire::LogMark> {
        self.0.lock().mark.map(Into::into)
    }

    /// Whether garbage collection is allowed.
    pub(crate) fn may_delete(&self) -> bool {
        self.0.lock().mismatch.is_none()
    }

    /// Whether the members' log has certainly diverged.
    pub(crate) fn has_diverged(&self) -> bool {
        self.0.lock().mismatch.is_some_and(|mismatch| mismatch.is_certain)
    }

    /// A counter that changes when reconciliation must restart.
    pub(crate) fn epoch(&self) -> u64 {
        self.0.lock().epoch
    }

    /// Applies a member's response to a report that carried the mark.
    pub(crate) async fn learn<D: Disk>(
        &self,
        response: &wire::ReportNodeResponse,
        store: &Store<D>,
    ) -> Result<(), StoreError> {
        let node_mark = self.0.lock().mark;
        let newest = response.mark.as_ref().and_then(Mark::parse);
        match (check_mark(node_mark, newest, response.other_log), newest) {
            (MarkStatus::Nothing, _) => Ok(()),
            (MarkStatus::Confirms(newest), _) => self.confirm(newest, store).await,
            // An empty store has nothing to lose.
            (MarkStatus::Denies | MarkStatus::IsShorter, Some(newest)) if is_empty(store) => {
                self.confirm(newest, store).await
            }
            (status, _) => self.mismatch(status == MarkStatus::Denies, store),
        }
    }

    async fn confirm<D: Disk>(&self, newest: Mark, store: &Store<D>) -> Result<(), StoreError> {
        if self.0.lock().mark != Some(newest) {
            let store = store.clone();
            run_blocking(move || store.set_mark(&newest)).await??;
            self.0.lock().mark = Some(newest);
        }
        let Some(mismatch) = self.0.lock().mismatch else { return Ok(()) };
        // Reconciliation results from during the mismatch refer to another log. Discard them before garbage collection
        // resumes.
        self.restart_reconciliation(store)?;
        self.0.lock().mismatch = None;
        if mismatch.is_certain {
            tracing::info!("the members have the log again that this node has followed");
        }
        Ok(())
    }

    fn mismatch<D: Disk>(&self, is_certain: bool, store: &Store<D>) -> Result<(), StoreError> {
        let now = Instant::now();
        let before = self.0.lock().mismatch;
        let since = before.map_or(now, |mismatch| mismatch.since);
        let was_certain = before.is_some_and(|mismatch| mismatch.is_certain);
        let is_certain = was_certain || is_certain || now.duration_since(since) >= MEMBER_LAG_MAX;
        self.0.lock().mismatch = Some(Mismatch { since, is_certain });
        if is_certain && !was_certain {
            tracing::error!(
                "the metadata log differs from the one this node followed: the members were rolled back or \
                 bootstrapped again; garbage collection is suspended until they are started with their newest \
                 volumes"
            );
            self.restart_reconciliation(store)?;
        }
        Ok(())
    }

    /// Handles a rollback in which the feed ends at `end`, before the cursor: resets the cursor and restarts
    /// reconciliation.
    pub(crate) fn handle_rollback<D: Disk>(
        &self,
        end: u64,
        store: &Store<D>,
    ) -> Result<(), StoreError> {
        tracing::warn!(position = end, "the metadata members were rolled back to an older state");
        store.record_expected(&[], &[], 0, Some(end))?;
        self.restart_reconciliation(store)
    }

    /// Administrators have accepted a recovery: the mark is dropped, and everything is compared with the restored state.
    pub(crate) fn follow_recovery<D: Disk>(&self, store: &Store<D>) -> Result<(), StoreError> {
        store.index().remove_mark()?;
        self.restart_reconciliation(store)?;
        let mut state = self.0.lock();
        (state.mark, state.mismatch) = (None, None);
        Ok(())
    }

    fn restart_reconciliation<D: Disk>(&self, store: &Store<D>) -> Result<(), StoreError> {
        // The members may have lost this node's last `ShareProof`, so it must be submitted again.
        store.index().set_proven(&Proven { layout: 0, position: 0 })?;
        self.0.lock().epoch += 1;
        Ok(())
    }
}

/// Whether the node has no chunks, stored or missing.
fn is_empty<D: Disk>(store: &Store<D>) -> bool {
    store.totals().shards == 0 && store.index().count_missing(1).chunks == 0
}

#[cfg(test)]
mod tests;
