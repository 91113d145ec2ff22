//! Which member leads, as far as this one knows.

use std::sync::Arc;
use std::time::Duration;

use coffer_model::id::MemberId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::cluster::member_channels::MemberChannels;
use crate::cluster::silence::Silence;
use crate::storage::types::{Membership, Raft};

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

    pub(crate) fn term(&self) -> u64 {
        self.raft.metrics().borrow().current_term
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

/// When a leader's message came last. Clones are of the same member.
#[derive(Clone, Default, Debug)]
pub(crate) struct Heartbeats(Arc<Mutex<Option<Instant>>>);

impl Heartbeats {
    /// A leader's message was taken.
    pub(crate) fn note(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    pub(crate) fn last(&self) -> Option<Instant> {
        *self.0.lock()
    }

    fn is_recent(&self, within: Duration) -> bool {
        self.last().is_some_and(|last| last.elapsed() <= within)
    }
}
