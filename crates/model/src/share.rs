//! Signed statements about the chunks assigned to a storage node: the node's proof that it holds them all, and a
//! member's release of chunks for garbage collection.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::id::{ChunkId, MemberId, NodeId};
use crate::time::LogTime;

/// Maximum number of chunks in one release.
pub const RELEASE_CHUNKS_MAX: usize = 4096;

/// A node's statement that it holds all its assigned chunks: it has reconciled all its partitions with the chunk rows,
/// and has read back every chunk that it had to fetch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct ShareProof {
    pub node: NodeId,
    /// The layout version used for reconciliation.
    pub layout: u64,
    /// The node holds every chunk of its partitions up to and including this feed position.
    pub position: u64,
}

/// A member's statement that, at a given log time, a node need not keep these chunks. Either no row references them, or
/// no active layout assigns them to the node and all assigned nodes have proven a feed position that includes their
/// rows.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Release {
    /// The member that signs the release.
    pub member: MemberId,
    /// The node that may delete the chunks.
    pub node: NodeId,
    /// The member's log time. The node still keeps chunks whose receipts expire later.
    pub time: LogTime,
    /// The chunks, ascending.
    pub chunks: Vec<ChunkId>,
}
