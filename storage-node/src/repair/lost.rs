//! Tracks lost chunks: missing chunks of which no other storage node has a good replica. Only a copy from outside the
//! cluster can restore them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use coffer_model::id::{ChunkId, NodeId};

/// Maximum chunks tracked at once. Others are tracked as these are recovered or purged.
const TRACKED_MAX: usize = 4096;
/// Chunk IDs per report. The next report continues after them.
const REPORTED_MAX: usize = 64;

/// For each missing chunk, the siblings that reported it absent.
#[derive(Debug, Default)]
pub(super) struct Lost {
    absent: BTreeMap<ChunkId, BTreeSet<NodeId>>,
    /// The last chunk ID included in a report.
    last_reported: Option<ChunkId>,
}

impl Lost {
    /// Records that `sibling` has none of `chunks`.
    pub(super) fn note(&mut self, sibling: NodeId, chunks: &[ChunkId]) {
        for chunk in chunks {
            if self.absent.len() < TRACKED_MAX || self.absent.contains_key(chunk) {
                self.absent.entry(*chunk).or_default().insert(sibling);
            }
        }
    }

    /// Drops chunks that are not missing any more.
    pub(super) fn retain(&mut self, mut is_missing: impl FnMut(&ChunkId) -> bool) {
        self.absent.retain(|chunk, _| is_missing(chunk));
    }

    /// The number of chunks that every sibling reported absent, and the next batch of their IDs. An unreachable sibling
    /// may still have a chunk.
    pub(super) fn count(&mut self, siblings: &BTreeSet<NodeId>) -> (u64, Vec<ChunkId>) {
        let is_lost =
            |absent: &BTreeSet<NodeId>| !siblings.is_empty() && siblings.is_subset(absent);
        let lost = |from: Bound<ChunkId>| {
            let range = self.absent.range((from, Bound::Unbounded));
            range.filter(|(_, absent)| is_lost(absent)).map(|(chunk, _)| *chunk)
        };
        let mut reported: Vec<ChunkId> =
            lost(self.last_reported.map_or(Bound::Unbounded, Bound::Excluded))
                .take(REPORTED_MAX)
                .collect();
        if reported.is_empty() {
            reported = lost(Bound::Unbounded).take(REPORTED_MAX).collect();
        }
        let count = lost(Bound::Unbounded).count() as u64;
        self.last_reported = reported.last().copied();
        (count, reported)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(number: u16) -> ChunkId {
        let mut bytes = [0; 32];
        bytes[..2].copy_from_slice(&number.to_be_bytes());
        ChunkId::from_bytes(bytes)
    }

    #[test]
    fn chunk_is_lost_when_all_siblings_lack_it() {
        let [two, three] = [2, 3].map(|number| NodeId::from_bytes([number; 16]));
        let all = BTreeSet::from([two, three]);
        let mut lost = Lost::default();
        lost.note(two, &[chunk(1), chunk(2)]);
        assert_eq!(lost.count(&all), (0, vec![]), "the third may have them");
        lost.note(three, &[chunk(2)]);
        assert_eq!(lost.count(&all), (1, vec![chunk(2)]));
        assert_eq!(lost.count(&BTreeSet::new()), (0, vec![]), "nobody was asked");
        lost.retain(|it| *it != chunk(2));
        assert_eq!(lost.count(&all), (0, vec![]), "it came from somewhere");
    }

    #[test]
    fn reports_cycle_through_bounded_lost_set() {
        let two = NodeId::from_bytes([2; 16]);
        let chunks: Vec<ChunkId> = (0..5000).map(chunk).collect();
        let mut lost = Lost::default();
        lost.note(two, &chunks);
        let mut seen = BTreeSet::new();
        for _ in 0..TRACKED_MAX / REPORTED_MAX {
            let (count, reported) = lost.count(&BTreeSet::from([two]));
            assert_eq!((count, reported.len()), (TRACKED_MAX as u64, REPORTED_MAX));
            seen.extend(reported);
        }
        assert_eq!(seen.len(), TRACKED_MAX);
        assert_eq!(lost.count(&BTreeSet::from([two])).1[0], chunks[0], "it begins again");
    }
}
