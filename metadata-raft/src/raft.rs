//! The types openraft is made concrete with: what an entry carries and what its proposer gets back.

pub(crate) mod appends;
pub(crate) mod divergence;
pub(crate) mod network;
pub(crate) mod proposer;
pub(crate) mod read_index;

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use borsh::BorshSerialize;
use bytes::Bytes;
use coffer_metadata_core::{Command, Reply};
use coffer_model::encoding::{Malformed, decode};
use coffer_model::id::MemberId;
use serde::de::Error as _;
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::cluster::member_channels::MemberChannels;
use crate::cluster::silence::Silence;
use crate::storage::snapshot::SnapshotData;

openraft::declare_raft_types!(
    /// What our Raft is made of. Nodes carry nothing: addresses stand in the descriptor.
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
/// The same, but that elections are timed by the seed of a simulation where there is one.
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

/// Who leads, as far as one member knows. It may be wrong; nothing is answered on its word alone.
#[derive(Clone)]
pub(crate) struct Leadership {
    pub(crate) raft: Raft,
    pub(crate) me: MemberId,
    pub(crate) channels: MemberChannels,
    /// A leader that no majority has answered for this long does not count as one: openraft goes on
    /// calling it leader, while the others have long elected another.
    pub(crate) patience: Duration,
    /// How often a leader is heard from.
    pub(crate) heartbeat: Duration,
    /// A member gives nobody its vote for so long after a leader's message.
    pub(crate) lease: Duration,
    pub(crate) heartbeats: Heartbeats,
    pub(crate) silence: Silence,
    /// The last candidate that this member has rejected because its log is shorter than this one's.
    pub(crate) rejected_candidate: Arc<watch::Sender<Option<MemberId>>>,
}

/// When a leader's message came last. Clones are of the same member.
#[derive(Clone, Default, Debug)]
pub(crate) struct Heartbeats(Arc<Mutex<Option<Instant>>>);

impl Heartbeats {
    /// A leader's message was taken.
    pub(crate) fn note(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    pub(crate) fn last(&self) -> Option<Instant> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_recent(&self, within: Duration) -> bool {
        self.last().is_some_and(|last| last.elapsed() <= within)
    }
}

impl Leadership {
    pub(crate) fn leader(&self) -> Option<MemberId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let leader = metrics.current_leader.map(MemberId::from_u64)?;
        let silent = Duration::from_millis(metrics.millis_since_quorum_ack.unwrap_or(0));
        let is_heard = || self.is_answered(metrics.membership_config.membership());
        (leader != self.me || silent <= self.patience || is_heard()).then_some(leader)
    }

    /// Whether a majority has answered this member lately. openraft counts no answers to what goes beside entries that
    /// take long to arrive.
    fn is_answered(&self, membership: &Membership) -> bool {
        let answers = |id: &&u64| {
            let member = MemberId::from_u64(**id);
            member == self.me || self.channels.answered_within(member, self.patience)
        };
        let groups = membership.get_joint_config();
        groups.iter().all(|group| group.iter().filter(answers).count() * 2 > group.len())
    }

    pub(crate) fn is_mine(&self) -> bool {
        self.leader() == Some(self.me)
    }

    /// The leader, for who does not know one: this member, or one whose last message came no longer ago than
    /// elections wait for.
    pub(crate) fn heard_of(&self) -> Option<MemberId> {
        let leader = self.leader()?;
        (leader == self.me || self.heartbeats.is_recent(self.patience)).then_some(leader)
    }
}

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

    /// Takes bytes that came from a disk or another member; they are looked at when they are applied.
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
                Err(Malformed { what, reason: format!("version {version} is not known here") })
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

// openraft asks for serde; our own encodings (`codec`) are what goes to disk and wire.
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

/// What became of the commands of one entry, in their order. It is for the waiting proposer only and
/// never leaves the process.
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
