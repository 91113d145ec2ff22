//! The log that this node has followed, and whether the members still have it.
//!
//! Members that were set back to an older state, or began anew, do not know of all that the node keeps, and would have
//! it forget that. So the node keeps a **mark**: the newest entry of the log that it was told of. A log is never cut, so
//! a member that has followed the same one can confirm any mark.
//!
//! While the members have another log, the node serves and fetches as ever, and **forgets nothing**. Its mark stays what
//! it is, however long the other log grows and however often the node is started: only an answer that confirms the mark
//! replaces it, or a recovery that administrators have signed. Members of releases that know of no marks change nothing.
//!
//! [`said`] decides what an answer means, from values; the rest carries it out.

use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use coffer_proto::internal as wire;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::disk::Disk;
use crate::index::{Index, IndexError, Proven};
use crate::store::{Store, StoreError, off_the_async_threads};

/// A member whose log is too short may be a little behind, and then says the same as one that was set back. Nothing is
/// forgotten meanwhile, but nobody is called before it has gone on for so long.
const BEHIND_MAX: Duration = Duration::from_secs(15);

/// An entry of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct Mark {
    pub(crate) sequence: u64,
    /// The hash of its leaf.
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

/// What a member says of the node's mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Said {
    /// Nothing that could be relied upon.
    Nothing,
    /// The log has it, and goes on to this entry.
    Confirms(Mark),
    /// The log has another entry there.
    Denies,
    /// The log does not reach so far.
    IsShorter,
}

/// What an answer says of `own`: with the newest entry of the member's log, and whether it calls that another log.
fn said(own: Option<Mark>, newest: Option<Mark>, other_log: bool) -> Said {
    let Some(own) = own else { return newest.map_or(Said::Nothing, Said::Confirms) };
    match newest {
        None if other_log => Said::IsShorter,
        None => Said::Nothing,
        Some(newest) if newest.sequence < own.sequence && other_log => Said::IsShorter,
        Some(newest) if newest.sequence < own.sequence => Said::Nothing,
        Some(newest) if other_log || newest.sequence == own.sequence && newest != own => {
            Said::Denies
        }
        Some(newest) => Said::Confirms(newest),
    }
}

/// What is known of the log. One task learns, others ask.
pub(crate) struct History(Mutex<State>);

struct State {
    mark: Option<Mark>,
    /// Since when members do not confirm the mark, while they do not.
    doubt: Option<Doubt>,
    /// Rises when all that is kept has to be compared anew.
    turn: u64,
}

#[derive(Clone, Copy)]
struct Doubt {
    since: Instant,
    /// It is no member that is behind: the log is another one.
    is_certain: bool,
}

impl History {
    /// Goes on from the mark that is in the index.
    pub(crate) fn open(index: &Index) -> Result<Self, IndexError> {
        let mark = index.mark()?;
        Ok(Self(Mutex::new(State { mark, doubt: None, turn: 0 })))
    }

    /// The mark, as members are shown it.
    pub(crate) fn mark(&self) -> Option<wire::LogMark> {
        self.0.lock().mark.map(Into::into)
    }

    /// Whether what the members do not name may be forgotten.
    pub(crate) fn may_forget(&self) -> bool {
        self.0.lock().doubt.is_none()
    }

    /// Whether the members have another log, for certain.
    pub(crate) fn is_other(&self) -> bool {
        self.0.lock().doubt.is_some_and(|doubt| doubt.is_certain)
    }

    /// Another number than before says that all has to be compared anew.
    pub(crate) fn turn(&self) -> u64 {
        self.0.lock().turn
    }

    /// Takes up what a member has answered to a report with the mark.
    pub(crate) async fn learn<D: Disk>(
        &self,
        answer: &wire::ReportNodeResponse,
        store: &Store<D>,
    ) -> Result<(), StoreError> {
        let own = self.0.lock().mark;
        let newest = answer.mark.as_ref().and_then(Mark::parse);
        match (said(own, newest, answer.other_log), newest) {
            (Said::Nothing, _) => Ok(()),
            (Said::Confirms(newest), _) => self.confirm(newest, store).await,
            // There is nothing that could be lost.
            (Said::Denies | Said::IsShorter, Some(newest)) if is_empty(store) => {
                self.confirm(newest, store).await
            }
            (said, _) => self.doubt(said == Said::Denies, store),
        }
    }

    async fn confirm<D: Disk>(&self, newest: Mark, store: &Store<D>) -> Result<(), StoreError> {
        if self.0.lock().mark != Some(newest) {
            let store = store.clone();
            off_the_async_threads(move || store.set_mark(&newest)).await??;
            self.0.lock().mark = Some(newest);
        }
        let Some(doubt) = self.0.lock().doubt else { return Ok(()) };
        // What was compared meanwhile was compared with something else. That comes first: from then on the node forgets.
        self.begin_anew(store)?;
        self.0.lock().doubt = None;
        if doubt.is_certain {
            tracing::info!("the members have the log again that this node has followed");
        }
        Ok(())
    }

    fn doubt<D: Disk>(&self, is_certain: bool, store: &Store<D>) -> Result<(), StoreError> {
        let now = Instant::now();
        let before = self.0.lock().doubt;
        let since = before.map_or(now, |doubt| doubt.since);
        let was_certain = before.is_some_and(|doubt| doubt.is_certain);
        let is_certain = was_certain || is_certain || now.duration_since(since) >= BEHIND_MAX;
        self.0.lock().doubt = Some(Doubt { since, is_certain });
        if is_certain && !was_certain {
            tracing::error!(
                "the metadata log differs from the one this node followed: the members were rolled back or \
                 bootstrapped again; garbage collection is suspended until they are started with their newest \
                 volumes"
            );
            self.begin_anew(store)?;
        }
        Ok(())
    }

    /// Commits have made rows up to `end` only, and the feed was followed further than that: the members went back. The
    /// feed is followed from there again, and all is compared anew.
    pub(crate) fn go_back<D: Disk>(&self, end: u64, store: &Store<D>) -> Result<(), StoreError> {
        tracing::warn!(position = end, "the metadata members were rolled back to an older state");
        store.take_up(&[], &[], 0, Some(end))?;
        self.begin_anew(store)
    }

    /// Administrators have accepted a recovery: the mark is dropped, and everything is compared with the restored state.
    pub(crate) fn follow_recovery<D: Disk>(&self, store: &Store<D>) -> Result<(), StoreError> {
        store.index().remove_mark()?;
        self.begin_anew(store)?;
        let mut state = self.0.lock();
        (state.mark, state.doubt) = (None, None);
        Ok(())
    }

    fn begin_anew<D: Disk>(&self, store: &Store<D>) -> Result<(), StoreError> {
        // The members may not know of the last proof.
        store.index().set_proven(&Proven { layout: 0, position: 0 })?;
        self.0.lock().turn += 1;
        Ok(())
    }
}

/// Whether the node neither has chunks nor knows of any that it should have.
fn is_empty<D: Disk>(store: &Store<D>) -> bool {
    store.totals().shards == 0 && store.index().count_missing(1).chunks == 0
}

#[cfg(test)]
mod tests;
