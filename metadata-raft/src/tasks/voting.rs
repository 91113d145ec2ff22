//! Determines when a member with a new store may vote; [`crate::raft::voting`] has the rules.

use std::time::Duration;

use coffer_model::id::MemberId;
use coffer_proto::internal::{self as pb, MemberStage};
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::grpc::status::{Reason, status};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::context::MemberContext;
use crate::storage::store::Store;
use crate::tasks::probe::Prober;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A member that knows of no others waits this long before starting a log: it may have been bootstrapped alone, and had
/// its volume reset since others joined. They would probe it every second.
const LONE_START_DELAY: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// How often to log that the member is still waiting.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

impl MemberContext {
    pub(crate) fn stage(&self) -> MemberStage {
        // The first entry only lists the members, and is the same in every bootstrap.
        let has_entries =
            self.leadership.raft.metrics().borrow().last_log_index.is_some_and(|last| last > 0);
        match (has_entries, self.voting.is_voter()) {
            (false, _) => MemberStage::New,
            (true, false) => MemberStage::CatchingUp,
            (true, true) => MemberStage::Voter,
        }
    }
}

/// The task that enables voting on a member with a new store.
#[derive(Clone)]
pub(crate) struct Candidacy {
    pub(crate) context: MemberContext,
    pub(crate) prober: Prober,
}

impl Candidacy {
    /// Polls until the member votes, or until cancelled.
    pub(crate) async fn watch(self, stop: CancellationToken) {
        let mut warned_at = Instant::now();
        let polling = async {
            while !self.context.voting.is_voter() {
                if !self.try_enable_voting().await && warned_at.elapsed() > WARN_INTERVAL {
                    warned_at = Instant::now();
                    tracing::warn!(
                        "this member has a new store and does not vote yet; waiting for a leader or, during \
                         bootstrap, for all members"
                    );
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = stop.cancelled() => {}
            () = polling => {}
        }
    }

    /// Enables voting if that is now safe. Returns whether the member votes.
    async fn try_enable_voting(&self) -> bool {
        if self.is_all_new().await {
            return self.begin("all members are new").await;
        }
        let refused = self.context.voting.state().refused.take();
        if let Some(leader) = refused
            && self.is_followed(MemberId::from_u64(leader.leader_id.node_id)).await
        {
            self.context.voting.state().followed = Some(leader);
        }
        if self.has_caught_up().await {
            self.begin("it has all that was committed").await
        } else {
            false
        }
    }

    async fn begin(&self, why: &'static str) -> bool {
        match self.context.voting.begin().await {
            Ok(()) => tracing::info!(why, "this member votes from now on"),
            Err(error) => tracing::error!(%error, "cannot record that this member votes"),
        }
        self.context.voting.is_voter()
    }

    /// Whether every member, including this one, has an empty log.
    async fn is_all_new(&self) -> bool {
        let is_alone = self.context.group.others().is_empty();
        if self.context.stage() != MemberStage::New
            || is_alone && self.context.voting.start.elapsed() < LONE_START_DELAY
        {
            return false;
        }
        let answers = self.prober.probe_all(CALL_TIMEOUT).await;
        answers.iter().all(|it| it.as_ref().is_some_and(|it| it.stage() == MemberStage::New))
    }

    /// Whether at least half of all members, counting the leader itself, follow `leader`.
    async fn is_followed(&self, leader: MemberId) -> bool {
        let others = self.context.group.others();
        let followers_to_probe = others.iter().filter(|member| member.id != leader);
        let answers = followers_to_probe.map(|member| self.prober.greet(member.id, CALL_TIMEOUT));
        let answers = join_all(answers).await;
        let follows = |it: &&pb::GreetResponse| it.leader_id == Some(leader.as_u64());
        let followers = answers.iter().flatten().filter(follows).count();
        (followers + 1) * 2 > others.len()
    }

    /// Whether this member has applied a commit index obtained from a leader since startup.
    async fn has_caught_up(&self) -> bool {
        let voting = &self.context.voting;
        let known = voting.state().goal;
        let goal = match known {
            Some(goal) => goal,
            None => match self.committed().await {
                Some(goal) => *voting.state().goal.insert(goal),
                None => return false,
            },
        };
        timeout(POLL_INTERVAL, self.store().applied_upto(goal)).await.is_ok_and(|it| it.is_ok())
    }

    /// The leader's commit index, confirmed by a majority.
    async fn committed(&self) -> Option<u64> {
        let leader = self.context.leadership.leader()?;
        let mut client = self.context.channels.raft(leader)?;
        let answer = timeout(
            CALL_TIMEOUT,
            catch_decode_panic(
                client.get_read_index(pb::GetReadIndexRequest { is_background: true }),
            ),
        );
        Some(answer.await.ok()?.ok()?.into_inner().applied_index)
    }

    fn store(&self) -> &Store {
        &self.context.voting.store
    }

    /// Fails if this member may not vote yet. Checks immediately whether all members are new, so that a new group's
    /// first candidate is not rejected.
    pub(crate) async fn check(&self) -> Result<(), Status> {
        let is_voter = self.context.voting.is_voter();
        if is_voter || self.is_all_new().await && self.begin("all members are new").await {
            return Ok(());
        }
        let text = "this metadata member has a new store that may lack committed entries, and does not vote yet";
        Err(status(Code::Unavailable, Reason::CatchingUp, text, &[]))
    }
}
