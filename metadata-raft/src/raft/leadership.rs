//! This member's view of the current leader.

use std::sync::Arc;
use std::time::Duration;

use coffer_model::id::MemberId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::cluster::member_channels::MemberChannels;
use crate::cluster::silence::RaftMute;
use crate::storage::types::{Membership, Raft};

/// This member's view of the leader. It may be stale, so reads always need quorum confirmation.
#[derive(Clone)]
pub(crate) struct Leadership {
    pub(crate) raft: Raft,
    pub(crate) me: MemberId,
    pub(crate) channels: MemberChannels,
    /// A leader without a quorum response for this long no longer counts as one. openraft would still report it after
    /// the others have elected a successor.
    pub(crate) leader_timeout: Duration,
    pub(crate) heartbeat: Duration,
    /// A member grants no vote for this long after a message from the leader.
    pub(crate) lease: Duration,
    pub(crate) heartbeats: Heartbeats,
    pub(crate) silence: RaftMute,
    /// The last candidate that this member has rejected because its log is shorter than this one's.
    pub(crate) rejected_candidate: Arc<watch::Sender<Option<MemberId>>>,
}

impl Leadership {
    pub(crate) fn leader(&self) -> Option<MemberId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let leader = metrics.current_leader.map(MemberId::from_u64)?;
        let since_quorum_ack = Duration::from_millis(metrics.millis_since_quorum_ack.unwrap_or(0));
        let has_contact = || self.has_quorum_contact(metrics.membership_config.membership());
        (leader != self.me || since_quorum_ack <= self.leader_timeout || has_contact())
            .then_some(leader)
    }

    /// Whether a majority has responded recently. openraft does not count the extra heartbeats sent during slow
    /// appends.
    fn has_quorum_contact(&self, membership: &Membership) -> bool {
        let answers = |id: &&u64| {
            let member = MemberId::from_u64(**id);
            member == self.me || self.channels.answered_within(member, self.leader_timeout)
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

    /// The leader, if it is this member or has sent a message within the election timeout.
    pub(crate) fn live_leader(&self) -> Option<MemberId> {
        let leader = self.leader()?;
        (leader == self.me || self.heartbeats.is_recent(self.leader_timeout)).then_some(leader)
    }
}

/// When the last message from a leader arrived. Clones share it.
#[derive(Clone, Default, Debug)]
pub(crate) struct Heartbeats(Arc<Mutex<Option<Instant>>>);

impl Heartbeats {
    /// Records an accepted message from a leader.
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
