//! What the answers of several nodes come to. A node that did not answer may have the chunk or not, which is something
//! else than that it said "not here".

use bytes::Bytes;
use coffer_proto::v1 as pb;

/// What is known of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    /// As many nodes as it takes have it.
    Here,
    /// Fewer have it, whatever those would say that did not answer.
    NotHere,
    /// Those that did not answer decide.
    Unknown,
}

/// What the nodes that may have one chunk have said.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Heard {
    /// How many may have it, whether or not they can be called.
    pub(crate) places: usize,
    /// How many said that they have it.
    pub(crate) have: usize,
    /// How many said that they do not.
    pub(crate) lack: usize,
}

impl Heard {
    /// Nobody of so many nodes has said anything.
    pub(crate) const fn nothing_of(places: usize) -> Self {
        Self { places, have: 0, lack: 0 }
    }

    /// Whether `enough` nodes have the chunk.
    pub(crate) const fn presence(self, enough: usize) -> Presence {
        if self.have >= enough {
            Presence::Here
        } else if self.places.saturating_sub(self.lack) < enough {
            Presence::NotHere
        } else {
            Presence::Unknown
        }
    }
}

/// Receipts for chunks as they come in.
pub(crate) struct Gathered {
    enough: usize,
    chunks: Vec<(Heard, Vec<Bytes>)>,
}

impl Gathered {
    /// For each chunk how many nodes may have it; `enough` of them make it durable.
    pub(crate) fn new(places: impl IntoIterator<Item = usize>, enough: usize) -> Self {
        let nothing = |places| (Heard::nothing_of(places), Vec::new());
        Self { enough, chunks: places.into_iter().map(nothing).collect() }
    }

    /// Takes what one node said of the chunks at these positions. Of those that it leaves out it has said nothing.
    pub(crate) fn add(&mut self, positions: &[usize], stored: Vec<pb::Stored>) {
        for (position, stored) in positions.iter().zip(stored) {
            let (heard, receipts) = &mut self.chunks[*position];
            // One node is one copy, however many receipts it gives.
            match stored.receipts.into_iter().next() {
                Some(receipt) => {
                    heard.have += 1;
                    receipts.push(receipt);
                }
                None => heard.lack += 1,
            }
        }
    }

    /// Whether every chunk is durable.
    pub(crate) fn all_here(&self) -> bool {
        self.presences().all(|presence| presence == Presence::Here)
    }

    /// Whether another answer would change nothing.
    pub(crate) fn is_decided(&self) -> bool {
        self.presences().all(|presence| presence != Presence::Unknown)
    }

    /// The positions of the chunks of which it is not known whether they are durable.
    pub(crate) fn unknown(&self) -> Vec<usize> {
        let presences = self.presences().enumerate();
        presences.filter(|(_, it)| *it == Presence::Unknown).map(|(position, _)| position).collect()
    }

    /// The receipts for each chunk; none for one that is not known to be durable.
    pub(crate) fn receipts(self) -> impl Iterator<Item = Vec<Bytes>> {
        let enough = self.enough;
        self.chunks.into_iter().map(move |(heard, receipts)| match heard.presence(enough) {
            Presence::Here => receipts,
            Presence::NotHere | Presence::Unknown => Vec::new(),
        })
    }

    fn presences(&self) -> impl Iterator<Item = Presence> {
        self.chunks.iter().map(|(heard, _)| heard.presence(self.enough))
    }
}
