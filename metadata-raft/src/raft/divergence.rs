//! Whether two processes follow the same log.
//!
//! A volume that was put back from a copy, and a group that was founded once more from the same records, have a log of
//! their own, with the same numbers as the one that others have followed. A **mark** is the number of one entry and
//! the root of the log up to it; before core version 10, the entry's leaf hash. The log is never truncated, so any process
//! whose log is as long can check a mark. Members compare their newest
//! entries before one takes anything from the other in Raft's name, and again with each greeting; storage nodes send
//! the newest mark they were told with each report.

use std::collections::HashMap;

use coffer_metadata_core::state::CORE_VERSION_SIGNED;
use coffer_metadata_core::{TableError, Tables, query};
use coffer_model::id::MemberId;
use coffer_proto::internal as pb;
use parking_lot::Mutex;

use crate::storage::store::{TreeError, View};

/// How an entry that somebody else has stands to this log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Comparison {
    /// It is in this log.
    Same,
    /// This log has another entry in its place.
    Other,
    /// This log does not go so far.
    Beyond,
}

/// The newest entry of this log; none before the first.
pub(crate) fn newest(tables: &impl Tables) -> Result<Option<pb::LogMark>, TableError> {
    let Some(sequence) = query::revision(tables)?.checked_sub(1) else { return Ok(None) };
    let leaf = if query::core_version(tables)? >= CORE_VERSION_SIGNED {
        Some(query::log_root(tables)?)
    } else {
        query::log_leaf(tables, sequence)?
    };
    Ok(leaf.map(|leaf| pb::LogMark { sequence, leaf: leaf.to_vec().into() }))
}

/// Looks for another process's entry in this log.
pub(crate) fn compare(view: &View, mark: &pb::LogMark) -> Result<Comparison, TreeError> {
    let Some(leaf) = query::log_leaf(view, mark.sequence)? else { return Ok(Comparison::Beyond) };
    let is_same = leaf[..] == mark.leaf[..]
        || view.head_at(mark.sequence + 1)?.is_some_and(|head| head.root[..] == mark.leaf[..]);
    Ok(if is_same { Comparison::Same } else { Comparison::Other })
}

/// Which of the other members have this member's log, as of the last word of each since the start.
#[derive(Debug, Default)]
pub(crate) struct Histories(Mutex<HashMap<MemberId, bool>>);

impl Histories {
    /// Notes whether a member has the same log. Says whether that is news.
    pub(crate) fn note(&self, member: MemberId, is_same: bool) -> bool {
        self.0.lock().insert(member, is_same) != Some(is_same)
    }

    /// What was noted of a member counts no more: it has gone on since.
    pub(crate) fn forget(&self, member: MemberId) {
        self.0.lock().remove(&member);
    }

    /// Whether a member has the same log; none if they were not compared yet.
    pub(crate) fn is_same(&self, member: MemberId) -> Option<bool> {
        self.0.lock().get(&member).copied()
    }

    /// Whether this log is that of a minority: more than half of all members, of whom `others` are the other ones, have
    /// another one.
    pub(crate) fn is_outnumbered(&self, others: &[MemberId]) -> bool {
        let known = self.0.lock();
        let different = others.iter().filter(|member| known.get(member) == Some(&false)).count();
        different * 2 > others.len() + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_log_that_more_than_half_have_otherwise_is_given_up() {
        let ids: Vec<MemberId> = (1..=4).map(MemberId::from_u64).collect();
        let histories = Histories::default();
        let outnumbered = |others: &[MemberId]| histories.is_outnumbered(others);
        assert!(histories.note(ids[0], false) && !histories.note(ids[0], false));
        assert!(!outnumbered(&ids[..1]), "one against one");
        assert!(!outnumbered(&ids[..2]), "one of three has another log");
        histories.note(ids[1], false);
        assert!(outnumbered(&ids[..2]), "both others of three");
        assert!(!outnumbered(&ids), "two of five");
        histories.note(ids[2], false);
        assert!(outnumbered(&ids), "three of five");
        histories.note(ids[2], true);
        assert!(!outnumbered(&ids), "its volume was put right");
    }
}
