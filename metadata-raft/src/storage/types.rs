//! The openraft type configuration, with entry payloads and replies.

use std::fmt;

use borsh::BorshSerialize;
use bytes::Bytes;
use coffer_metadata_core::{Command, Reply};
use coffer_model::encoding::{Malformed, decode};
use serde::de::Error as _;
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::storage::snapshot::SnapshotData;

openraft::declare_raft_types!(
    /// Nodes carry no data: addresses are in the descriptor.
    pub(crate) TypeConfig:
        D = Proposal,
        R = Replies,
        NodeId = u64,
        Node = openraft::EmptyNode,
        Entry = openraft::Entry<TypeConfig>,
        SnapshotData = SnapshotData,
        AsyncRuntime = AsyncRuntime,
);

#[cfg(not(test))]
type AsyncRuntime = openraft::TokioRuntime;
/// Tokio, with election timeouts seeded by the simulation if one is running.
#[cfg(test)]
type AsyncRuntime = crate::member::simulation::Runtime;

pub(crate) type Raft = openraft::Raft<TypeConfig>;
pub(crate) type Entry = openraft::Entry<TypeConfig>;
pub(crate) type LogId = openraft::LogId<u64>;
pub(crate) type Vote = openraft::Vote<u64>;
pub(crate) type Membership = openraft::Membership<u64, openraft::EmptyNode>;
pub(crate) type StoredMembership = openraft::StoredMembership<u64, openraft::EmptyNode>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<u64, openraft::EmptyNode>;
pub(crate) type Snapshot = openraft::Snapshot<TypeConfig>;
pub(crate) type StorageError = openraft::StorageError<u64>;

/// The version of a proposal's encoding.
const VERSION: u8 = 1;

/// The commands of one entry, encoded: a version byte, then a borsh list of commands.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Proposal(Bytes);

impl Proposal {
    pub(crate) fn new(commands: &Vec<Command>) -> Self {
        let mut bytes = vec![VERSION];
        commands.serialize(&mut bytes).expect("writing to a Vec cannot fail");
        Self(bytes.into())
    }

    /// Wraps stored or received bytes, which are validated when applied.
    pub(crate) const fn from_bytes(bytes: Bytes) -> Self {
        Self(bytes)
    }

    pub(crate) const fn bytes(&self) -> &Bytes {
        &self.0
    }

    pub(crate) fn commands(&self) -> Result<Vec<Command>, Malformed> {
        let what = "proposal";
        match self.0.split_first() {
            Some((&VERSION, rest)) => decode(what, rest),
            Some((version, _)) => {
                Err(Malformed { what, reason: format!("unsupported version {version}") })
            }
            None => Err(Malformed { what, reason: "it is empty".to_owned() }),
        }
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proposal({} bytes)", self.0.len())
    }
}

// openraft requires serde, but disk and wire use `codec`.
impl Serialize for Proposal {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Proposal {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::<u8>::deserialize(deserializer).map(|bytes| Self(bytes.into()))
    }
}

/// The results of an entry's commands, in order. They go only to the local proposer.
#[derive(Clone, Debug, Default)]
pub(crate) struct Replies(pub(crate) Vec<Reply>);

impl Serialize for Replies {
    fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        Err(S::Error::custom("replies stay in the process"))
    }
}

impl<'de> Deserialize<'de> for Replies {
    fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
        Err(D::Error::custom("replies stay in the process"))
    }
}
