//! Detects log divergence between processes.
//!
//! A volume restored from a copy, or a group bootstrapped again from the same descriptor, reuses sequence numbers for
//! different entries. A **mark** is an entry's sequence and the log root up to it (before core version 10, the entry's
//! leaf hash). The operation log is never truncated, so any process with a log at least as long can check a mark.
//!
//! Members compare their newest marks before accepting Raft messages from each other, and with each probe. Storage
//! nodes include the newest mark they received in each report.

use std::collections::HashMap;

use coffer_metadata_core::state::CORE_VERSION_SIGNED;
use coffer_metadata_core::{TableError, Tables, query};
use coffer_model::id::MemberId;
use coffer_proto::internal as pb;
use parking_lot::Mutex;

use crate::storage::store::{TreeError, View};

/// The result of checking another process's mark against this log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Comparison {
    /// The mark matches.
    Same,
    /// This log has diverged.
    Other,
    /// This log is too short to contain the marked entry.
    Beyond,
}

/// The mark of this log's last entry; `None` if the log is empty.
pub(crate) fn newest(tables: &impl Tables) -> Result<Option<pb::LogMark>, TableError> {
    let Some(sequence) = query::revision(tables)?.checked_sub(1) else { return Ok(None) };
    let leaf = if query::core_version(tables)? >= CORE_VERSION_SIGNED {
        Some(query::log_root(tables)?)
    } else {
        query::log_leaf(tables, sequence)?
    };
    Ok(leaf.map(|leaf| pb::LogMark { sequence, leaf: leaf.to_vec().into() }))
}

/// Checks another process's mark against this log.
pub(crate) fn compare(view: &View, mark: &pb::LogMark) -> Result<Comparison, TreeError> {
    let Some(leaf) = query::log_leaf(view, mark.sequence)? else { return Ok(Comparison::Beyond) };
    let is_same = leaf[..] == mark.leaf[..]
        || view.head_at(mark.sequence + 1)?.is_some_and(|head| head.root[..] == mark.leaf[..]);
    Ok(if is_same { Comparison::Same } else { Comparison::Other })
}

/// The latest result of comparing each other member's log with this one.
#[derive(Debug, Default)]
pub(crate) struct LogComparisons(Mutex<HashMap<MemberId, bool>>);

impl LogComparisons {
    /// Records whether a member's log matches. Returns whether that changed.
    pub(crate) fn note(&self, member: MemberId, is_same: bool) -> bool {
        self.0.lock().insert(member, is_same) != Some(is_same)
    }

    pub(crate) fn forget(&self, member: MemberId) {
        self.0.lock().remove(&member);
    }

    /// Whether a member's log matches; `None` if not yet compared.
    pub(crate) fn is_same(&self, member: MemberId) -> Option<bool> {
        self.0.lock().get(&member).copied()
    }

    /// Whether the members whose log differs from this one's form a majority. `others` excludes this member.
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
    fn outnumbered_only_if_majority_differs() {
        let ids: Vec<MemberId> = (1..=4).map(MemberId::from_u64).collect();
        let histories = LogComparisons::default();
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
        assert!(!outnumbered(&ids), "one log matches again");
    }
}
