//! Splits a download among peers without coordination, by rendezvous hashing. Each chunk's **owner** is the peer with
//! the highest hash of peer ID and chunk ID. The owner fetches the chunk from the servers, and the other peers fetch it
//! from the owner.

use std::collections::{BTreeSet, VecDeque};

use coffer_model::hash::Hash;
use coffer_model::id::ChunkId;

/// The hash of a peer's certificate.
pub(crate) type PeerId = Hash;

/// One peer's view of the peers that share a download.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChunkAssignment {
    /// This machine's peer ID, if it serves chunks.
    pub(crate) own: Option<PeerId>,
    pub(crate) others: BTreeSet<PeerId>,
}

impl ChunkAssignment {
    /// The peer to request a chunk from. `None` if this machine owns it, or there are no peers.
    pub(crate) fn remote_owner(&self, chunk: &ChunkId) -> Option<PeerId> {
        let all = self.others.iter().chain(&self.own);
        let owner = all.max_by_key(|peer| rank(peer, chunk)).copied();
        owner.filter(|owner| Some(*owner) != self.own)
    }

    /// Moves this machine's own chunks to the front of the fetch order, because other peers wait for them.
    pub(crate) fn order<T>(
        &self,
        slots: VecDeque<T>,
        chunk: impl Fn(&T) -> Option<ChunkId>,
    ) -> VecDeque<T> {
        if self.own.is_none() || self.others.is_empty() {
            return slots;
        }
        let is_own = |slot: &T| chunk(slot).is_none_or(|chunk| self.remote_owner(&chunk).is_none());
        let (own_slots, other_slots): (Vec<T>, Vec<T>) = slots.into_iter().partition(is_own);
        own_slots.into_iter().chain(other_slots).collect()
    }
}

/// The peer with the highest rendezvous hash for a chunk.
pub(crate) fn highest_ranked<'a>(
    peers: impl Iterator<Item = &'a PeerId>,
    chunk: &ChunkId,
) -> Option<PeerId> {
    peers.max_by_key(|peer| rank(peer, chunk)).copied()
}

fn rank(peer: &PeerId, chunk: &ChunkId) -> [u8; 32] {
    let both = [peer.as_bytes().as_slice(), chunk.as_bytes()].concat();
    *Hash::of("coffer/v1/home", &both).as_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(number: u32) -> PeerId {
        Hash::of("a test", &number.to_le_bytes())
    }

    fn chunk(number: u32) -> ChunkId {
        ChunkId::from_bytes(*Hash::of("a chunk", &number.to_le_bytes()).as_bytes())
    }

    /// Eight peers own about equal numbers of chunks. When one leaves, only its chunks are reassigned.
    #[test]
    fn every_chunk_has_one_owner() {
        let seen_by = |own: u32, all: &[u32]| ChunkAssignment {
            own: Some(peer(own)),
            others: all.iter().filter(|it| **it != own).map(|it| peer(*it)).collect(),
        };
        let all: Vec<u32> = (0..8).collect();
        let mut shares = [0u32; 8];
        for number in 0..1024 {
            let chunk = chunk(number);
            let owners: Vec<u32> = all
                .iter()
                .copied()
                .filter(|it| seen_by(*it, &all).remote_owner(&chunk).is_none())
                .collect();
            assert_eq!(owners.len(), 1);
            let owner = peer(owners[0]);
            shares[owners[0] as usize] += 1;
            for other in all.iter().copied().filter(|it| *it != owners[0]) {
                assert_eq!(seen_by(other, &all).remote_owner(&chunk), Some(owner));
                // Remove the last peer.
                if other != 7 && owners[0] != 7 {
                    assert_eq!(seen_by(other, &all[..7]).remote_owner(&chunk), Some(owner));
                }
            }
        }
        assert!(shares.iter().all(|share| (90..170).contains(share)), "{shares:?}");
    }

    #[test]
    fn own_share_is_fetched_first() {
        let assignment = ChunkAssignment { own: Some(peer(0)), others: (1..4).map(peer).collect() };
        let slots: VecDeque<u32> = (0..100).collect();
        let order = assignment.order(slots.clone(), |slot| Some(chunk(*slot)));
        let own_count = order
            .iter()
            .take_while(|slot| assignment.remote_owner(&chunk(**slot)).is_none())
            .count();
        assert!((10..45).contains(&own_count), "{own_count}");
        assert!(
            order
                .iter()
                .skip(own_count)
                .all(|slot| assignment.remote_owner(&chunk(*slot)).is_some())
        );
        let without_peers = ChunkAssignment::default();
        assert_eq!(without_peers.order(slots.clone(), |slot| Some(chunk(*slot))), slots);
    }
}
