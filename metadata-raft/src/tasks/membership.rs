//! Reconciles Raft membership with the descriptor. Every member adopts new descriptors from the log. The leader adds
//! new members as learners, and once they have caught up, promotes them and removes unlisted voters in one step.
//!
//! A failed step is retried at the next check, by whichever member then leads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coffer_model::descriptor::Descriptor;
use coffer_model::id::MemberId;
use coffer_model::recovery::Recovery;
use coffer_proto::v1 as pb;
use coffer_proto::v1::cluster_service_client::ClusterServiceClient;
use coffer_service::grpc::call::catch_decode_panic;
use openraft::{ChangeMembers, EmptyNode};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::cluster::group::latest_descriptor;
use crate::context::MemberContext;
use crate::raft::read_index::Reads;
use crate::storage::types::Membership;
use crate::threads::blocking;

/// How often the descriptor is checked. Only manual administration waits for this.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum lag, in entries, at which a learner is promoted.
const LEARNER_LAG_MAX: u64 = 200;
/// Timeout for one membership change.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// After this long without a leader, a member asks the others for newer descriptors.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(3);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a removed member waits to see its removal from the Raft group. One that was down at the time never sees it.
const REMOVAL_GRACE: Duration = Duration::from_secs(8);

pub(crate) struct MembershipReconciler {
    pub(crate) context: MemberContext,
    pub(crate) reads: Reads,
    /// Cancelled when this member has been removed.
    pub(crate) removed: CancellationToken,
}

impl MembershipReconciler {
    /// Runs until cancelled, until Raft stops, or until this member is removed.
    pub(crate) async fn watch(self, stop: CancellationToken) {
        let mut ticker = tokio::time::interval(CHECK_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut checked_index, mut unlisted_since, mut leaderless_since) = (None, None, None);
        let at_start = self.context.group.descriptor();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = ticker.tick() => {}
            }
            let metrics = self.context.leadership.raft.metrics().borrow().clone();
            if metrics.running_state.is_err() {
                return;
            }
            let mut latest =
                if checked_index == metrics.last_applied { None } else { self.latest().await };
            checked_index = metrics.last_applied;
            // An isolated leader still reports itself as the leader.
            let has_leader = match metrics.current_leader {
                Some(leader) if leader == self.context.group.me.as_u64() => {
                    metrics.millis_since_quorum_ack.is_some() && self.context.leadership.is_mine()
                }
                leader => leader.is_some(),
            };
            if has_leader {
                leaderless_since = None;
            } else if leaderless_since.get_or_insert_with(Instant::now).elapsed()
                > LEADERLESS_TIMEOUT
            {
                leaderless_since = None;
                latest = self.fetch_newer_descriptor().await.or(latest);
            }
            let membership = metrics.membership_config.membership();
            let in_raft: BTreeSet<u64> = membership.nodes().map(|(id, _)| *id).collect();
            let group = &self.context.group;
            if group.follow(latest, &in_raft) {
                self.context.channels.follow(group);
                let descriptor = group.descriptor();
                tracing::info!(number = descriptor.number, "descriptor updated");
            }
            let descriptor = group.descriptor();
            if Recovery::between(&at_start, &descriptor).is_some() {
                return self.removed.cancel();
            }
            if descriptor.member_key(group.me).is_none() {
                let since = *unlisted_since.get_or_insert_with(Instant::now);
                if !in_raft.contains(&group.me.as_u64()) || since.elapsed() > REMOVAL_GRACE {
                    self.removed.cancel();
                    return;
                }
            }
            if self.context.leadership.is_mine() {
                let step = step(&descriptor, membership, &self.progress());
                if let Some(step) = step {
                    tokio::select! {
                        () = stop.cancelled() => return,
                        () = self.take(step) => {}
                    }
                }
            }
        }
    }

    /// Asks the other members for a newer descriptor.
    async fn fetch_newer_descriptor(&self) -> Option<Descriptor> {
        let known = self.context.group.descriptor();
        for member in self.context.group.others() {
            let Some(channel) = self.context.channels.calls(member.id) else { continue };
            let request = pb::GetDescriptorRequest { known_number: known.number };
            let mut client = ClusterServiceClient::new(channel);
            let answer = catch_decode_panic(client.get_descriptor(request));
            let Ok(Ok(answer)) = timeout(CALL_TIMEOUT, answer).await else { continue };
            let latest = Descriptor::clone(&known)
                .follow(&self.context.cluster(), &answer.into_inner().successors);
            match latest {
                Ok(latest) if latest.number > known.number => return Some(latest),
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(member = %member.id, %error, "a member sent an invalid descriptor");
                }
            }
        }
        None
    }

    async fn latest(&self) -> Option<Descriptor> {
        let view = self.reads.local();
        let latest = blocking(move || latest_descriptor(&view)).await;
        match latest {
            Ok(Ok(latest)) => latest,
            Ok(Err(error)) => {
                tracing::error!(%error, "cannot read the stored descriptor");
                None
            }
            Err(_) => None,
        }
    }

    /// Each other member's lag in entries, as known to the leader.
    fn progress(&self) -> BTreeMap<u64, u64> {
        let metrics = self.context.leadership.raft.metrics().borrow().clone();
        let last = metrics.last_log_index.unwrap_or(0);
        let replication = metrics.replication.unwrap_or_default();
        // Omit members that may not vote yet: promoting them could leave too few voters for an election.
        let votes = |id: &u64| self.context.channels.votes(MemberId::from_u64(*id));
        let matched = replication
            .into_iter()
            .filter_map(|(id, matched)| Some((id, matched?.index)))
            .filter(|(id, _)| votes(id));
        matched.map(|(id, index)| (id, last.saturating_sub(index))).collect()
    }

    async fn take(&self, step: Step) {
        let raft = &self.context.leadership.raft;
        tracing::info!(?step, "the Raft group is changed");
        let change: ChangeMembers<u64, EmptyNode> = match step {
            Step::AddLearners(ids) => {
                ChangeMembers::AddNodes(ids.into_iter().map(|id| (id, EmptyNode {})).collect())
            }
            Step::SetVoters(ids) => ChangeMembers::ReplaceAllVoters(ids),
            Step::RemoveLearners(ids) => ChangeMembers::RemoveNodes(ids),
        };
        match timeout(STEP_TIMEOUT, raft.change_membership(change, false)).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::info!(%error, "the Raft group could not be changed yet"),
            Err(_) => tracing::info!("changing the Raft group takes long"),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Step {
    AddLearners(BTreeSet<u64>),
    /// Replace the voters with exactly this set.
    SetVoters(BTreeSet<u64>),
    /// Remove these learners, which the descriptor does not list.
    RemoveLearners(BTreeSet<u64>),
}

/// The next step towards the descriptor's membership. `None` if it is reached, or a learner must catch up first.
fn step(
    descriptor: &Descriptor,
    membership: &Membership,
    behind: &BTreeMap<u64, u64>,
) -> Option<Step> {
    let target: BTreeSet<u64> = descriptor.members.iter().map(|it| it.id.as_u64()).collect();
    let known: BTreeSet<u64> = membership.nodes().map(|(id, _)| *id).collect();
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let new: BTreeSet<u64> = target.difference(&known).copied().collect();
    if !new.is_empty() {
        return Some(Step::AddLearners(new));
    }
    let voters_match = membership.get_joint_config().len() == 1 && voters == target;
    if !voters_match {
        // If a new member never arrives, an administrator must remove it with another descriptor.
        let ready = |id: &&u64| {
            voters.contains(*id) || behind.get(*id).is_some_and(|behind| *behind <= LEARNER_LAG_MAX)
        };
        return target.iter().all(|id| ready(&id)).then_some(Step::SetVoters(target));
    }
    let unlisted: BTreeSet<u64> = known.difference(&target).copied().collect();
    (!unlisted.is_empty()).then_some(Step::RemoveLearners(unlisted))
}

#[cfg(test)]
mod tests {
    use coffer_model::descriptor::Member;
    use coffer_model::signing::PublicKey;

    use super::*;

    fn descriptor(members: &[u64]) -> Descriptor {
        let member = |id: &u64| Member {
            id: MemberId::from_u64(*id),
            key: PublicKey::from_bytes([0; 32]),
            address: format!("member-{id}:1"),
        };
        Descriptor {
            suite: 1,
            number: 0,
            previous: None,
            nonce: [0; 16],
            authority: Vec::new(),
            administrators: Vec::new(),
            quorum: 1,
            members: members.iter().map(member).collect(),
            nodes: Vec::new(),
            cosigners: Vec::new(),
            replacement: None,
            open_registration: true,
        }
    }

    fn set<const N: usize>(ids: [u64; N]) -> BTreeSet<u64> {
        BTreeSet::from(ids)
    }

    fn raft(configs: &[BTreeSet<u64>], learners: BTreeSet<u64>) -> Membership {
        let nodes: BTreeSet<u64> = configs.iter().flatten().copied().chain(learners).collect();
        Membership::new(configs.to_vec(), nodes)
    }

    #[test]
    fn replacement_is_added_as_learner_then_promoted() {
        let target = descriptor(&[1, 2, 4]);
        let before = raft(&[set([1, 2, 3])], set([]));
        assert_eq!(step(&target, &before, &BTreeMap::new()), Some(Step::AddLearners(set([4]))));
        let learning = raft(&[set([1, 2, 3])], set([4]));
        assert_eq!(step(&target, &learning, &BTreeMap::new()), None, "nothing is known of it");
        assert_eq!(step(&target, &learning, &BTreeMap::from([(4, 5000)])), None, "far behind");
        let caught_up = BTreeMap::from([(4, 7)]);
        assert_eq!(step(&target, &learning, &caught_up), Some(Step::SetVoters(set([1, 2, 4]))));
        // A leader lost mid-change leaves a joint configuration, which its successor completes.
        let joint = raft(&[set([1, 2, 3]), set([1, 2, 4])], set([]));
        assert_eq!(step(&target, &joint, &caught_up), Some(Step::SetVoters(set([1, 2, 4]))));
        assert_eq!(step(&target, &raft(&[set([1, 2, 4])], set([])), &caught_up), None);
    }

    #[test]
    fn unlisted_learner_is_removed() {
        let target = descriptor(&[1, 2, 3]);
        let raft = raft(&[set([1, 2, 3])], set([9]));
        assert_eq!(step(&target, &raft, &BTreeMap::new()), Some(Step::RemoveLearners(set([9]))));
    }
}
