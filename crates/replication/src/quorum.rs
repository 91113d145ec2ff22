//! Quorum counting over the responses of storage nodes. A node that did not respond may or may not have the chunk,
//! which differs from a node that reported it absent.

use bytes::Bytes;
use coffer_proto::v1 as pb;

/// Whether a quorum of nodes has a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    Here,
    /// No quorum is possible, whatever the remaining nodes respond.
    NotHere,
    /// The outcome depends on nodes that have not responded.
    Unknown,
}

/// The responses for one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tally {
    /// Nodes that may hold the chunk, reachable or not.
    pub(crate) possible_holders: usize,
    /// Nodes that reported the chunk present.
    pub(crate) have: usize,
    /// Nodes that reported the chunk absent.
    pub(crate) lack: usize,
}

impl Tally {
    pub(crate) const fn empty(possible_holders: usize) -> Self {
        Self { possible_holders, have: 0, lack: 0 }
    }

    /// Whether at least `quorum` nodes have the chunk.
    pub(crate) const fn presence(self, quorum: usize) -> Presence {
        if self.have >= quorum {
            Presence::Here
        } else if self.possible_holders.saturating_sub(self.lack) < quorum {
            Presence::NotHere
        } else {
            Presence::Unknown
        }
    }
}

/// Collects receipts for a batch of chunks.
pub(crate) struct ReceiptCollector {
    quorum: usize,
    chunks: Vec<(Tally, Vec<Bytes>)>,
}

impl ReceiptCollector {
    /// `holder_counts` is the number of possible holders of each chunk. A chunk is durable with `quorum` receipts.
    pub(crate) fn new(holder_counts: impl IntoIterator<Item = usize>, quorum: usize) -> Self {
        let nothing = |holder_counts| (Tally::empty(holder_counts), Vec::new());
        Self { quorum, chunks: holder_counts.into_iter().map(nothing).collect() }
    }

    /// Records one node's response for the chunks at `positions`. Chunks that it omits count as unanswered.
    pub(crate) fn add(&mut self, positions: &[usize], stored: Vec<pb::Stored>) {
        for (position, stored) in positions.iter().zip(stored) {
            let (tally, receipts) = &mut self.chunks[*position];
            // A node counts as one replica, however many receipts it returns.
            match stored.receipts.into_iter().next() {
                Some(receipt) => {
                    tally.have += 1;
                    receipts.push(receipt);
                }
                None => tally.lack += 1,
            }
        }
    }

    pub(crate) fn all_durable(&self) -> bool {
        self.presences().all(|presence| presence == Presence::Here)
    }

    /// Whether further responses cannot change the outcome.
    pub(crate) fn is_decided(&self) -> bool {
        self.presences().all(|presence| presence != Presence::Unknown)
    }

    /// The positions of the chunks whose durability is undecided.
    pub(crate) fn unknown(&self) -> Vec<usize> {
        let presences = self.presences().enumerate();
        presences.filter(|(_, it)| *it == Presence::Unknown).map(|(position, _)| position).collect()
    }

    /// The receipts for each chunk; none for one that is not known to be durable.
    pub(crate) fn receipts(self) -> impl Iterator<Item = Vec<Bytes>> {
        let quorum = self.quorum;
        self.chunks.into_iter().map(move |(tally, receipts)| match tally.presence(quorum) {
            Presence::Here => receipts,
            Presence::NotHere | Presence::Unknown => Vec::new(),
        })
    }

    fn presences(&self) -> impl Iterator<Item = Presence> {
        self.chunks.iter().map(|(tally, _)| tally.presence(self.quorum))
    }
}
