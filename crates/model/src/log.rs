//! The operation log: every applied bundle and system op, as exact bytes with outcomes. The entry with sequence n is
//! leaf n of an RFC 6962 Merkle tree.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::bundle::Outcomes;
use crate::encoding::encode;
use crate::id::MemberId;
use crate::merkle::{TreeHash, leaf_hash};
use crate::signing::Signature;
use crate::time::LogTime;

/// The length of the log. Clients send it back so that no replica serves them an older state.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Debug,
    Default,
    BorshSerialize,
    BorshDeserialize,
)]
pub struct Revision {
    /// The metadata group. Always 0.
    pub group: u32,
    /// The number of log entries.
    pub sequence: u64,
}

/// A member's signed reading of its clock.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct ClockReading {
    pub member: MemberId,
    pub time: LogTime,
    /// The signature over the encoding of `(member, time)`.
    pub signature: Signature,
}

/// An op that no user signed, but that anyone who replays the log can check.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub enum SystemOp {
    /// The first entry: the administrator-signed descriptor and layout.
    Genesis {
        /// Encoding of a [`crate::descriptor::SignedDescriptor`].
        descriptor: Vec<u8>,
        /// A signed layout.
        layout: Vec<u8>,
    },
    /// Advances log time to the lower median of the readings. It never moves backwards.
    Tick {
        /// One clock reading from each of a majority of the members.
        readings: Vec<ClockReading>,
    },
    /// A storage node's address and capacity: a signed [`crate::log::NodeReport`].
    NodeReport { report: Vec<u8>, signature: Signature },
    /// Activates a state machine version that all members support. The variants below have no effect before version 2
    /// is active.
    CoreVersion {
        /// The active version plus one.
        version: u32,
    },
    NextDescriptor {
        /// Encoding of a [`crate::descriptor::SignedDescriptor`].
        descriptor: Vec<u8>,
    },
    /// The next layout. Earlier layouts stay readable until every node of this one has proven that it holds its
    /// assigned chunks.
    NextLayout {
        /// A signed layout.
        layout: Vec<u8>,
    },
    /// A storage node's signed [`crate::share::ShareProof`] that it holds all its assigned chunks.
    ShareProof { proof: Vec<u8>, signature: Signature },
    /// An administrator's order: the signed bytes of an [`crate::order::Order`].
    Order { order: Vec<u8>, signatures: Vec<(crate::signing::PublicKey, Signature)> },
    /// One step of permanently removing an inode whose retention period has expired.
    Purge { inode: crate::id::InodeId },
    /// One step of the migration that adds names removed before core version 5 to the history.
    TakeOver,
    /// Removes parts of an inode's history, as far as a retention rule or a purge request allows. This variant and all
    /// later ones require core version 9.
    Prune {
        inode: crate::id::InodeId,
        /// The history records to remove; at most 256.
        records: Vec<HistoryRecord>,
    },
    /// One step of removing the manifest pages and chunk rows that only pruned versions used.
    Collect { inode: crate::id::InodeId },
    /// Removes a purge request whose hold has passed.
    FinishPurge {
        /// The root of the home.
        home: crate::id::InodeId,
        /// The log sequence and op index of the op that made the request.
        request: (u64, u16),
    },
}

/// A part of an inode's history.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub enum HistoryRecord {
    /// A previous version, by its number.
    Version(u64),
    /// Previous attributes, by the log sequence and op index of the op that set them.
    Attrs(u64, u16),
    /// An uncommitted partial version, by its write ID.
    Staged(crate::id::WriteId),
}

/// A storage node's address and capacity.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct NodeReport {
    pub node: crate::id::NodeId,
    /// Increases with every report, to prevent replay.
    pub number: u64,
    /// `host:port` of the node's endpoint.
    pub address: String,
    pub capacity_bytes: u64,
}

/// The content of a log entry.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub enum LogBody {
    /// A bundle's header, which holds the Merkle root of its ops, with its signature and the outcome of each op.
    Bundle {
        header: Vec<u8>,
        signature: Signature,
        outcomes: Outcomes,
    },
    System(SystemOp),
}

#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct LogEntry {
    /// The entry's position in the log, starting at 0.
    pub sequence: u64,
    /// Log time when the entry was applied.
    pub time: LogTime,
    pub body: LogBody,
}

impl LogEntry {
    /// The hash of this entry's leaf in the log's tree.
    pub fn leaf(&self) -> TreeHash {
        leaf_hash(&encode(self))
    }
}

/// A committed chunk reference: one row of the feed that storage nodes follow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct ChunkRow {
    pub chunk: crate::id::ChunkId,
    /// The ciphertext length.
    pub length: u32,
    /// The file that references the chunk.
    pub inode: crate::id::InodeId,
    pub scheme: crate::chunk::Redundancy,
}
