//! Finds out when a member with a new store may vote; [`crate::raft::voting`] has the rules.

use std::time::Duration;

use coffer_model::id::MemberId;
use coffer_proto::internal::{self as pb, MemberStage};
use coffer_service::grpc::call::contained;
use coffer_service::grpc::status::{Reason, status};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::context::MemberContext;
use crate::storage::store::Store;
use crate::tasks::probe::Greeter;

/// How often it is looked whether the member may vote.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// A member that knows of no others waits so long for them before it begins a log: it may have been founded alone, and
/// its volume may have been replaced since others came. They greet it every second.
const ALONE_FOR: Duration = Duration::from_secs(2);
/// How long the others may take to say how far they have come.
const ASK_TIMEOUT: Duration = Duration::from_millis(500);
/// How often the log says what is waited for.
const SAY_EVERY: Duration = Duration::from_secs(10);

impl MemberContext {
    /// What this member has of the group's log.
    pub(crate) fn stage(&self) -> MemberStage {
        // The first entry only names the members, and each founding has the same one.
        let has_entries =
            self.leadership.raft.metrics().borrow().last_log_index.is_some_and(|last| last > 0);
        match (has_entries, self.voting.is_voter()) {
            (false, _) => MemberStage::New,
            (true, false) => MemberStage::CatchingUp,
            (true, true) => MemberStage::Voter,
        }
    }
}

/// What a member with a new store does until it votes.
#[derive(Clone)]
pub(crate) struct Candidacy {
    pub(crate) context: MemberContext,
    pub(crate) greeter: Greeter,
}

impl Candidacy {
    /// Looks until the member votes, or it is told to stop.
    pub(crate) async fn watch(self, stop: CancellationToken) {
        let mut said = Instant::now();
        let looking = async {
            while !self.context.voting.is_voter() {
                if !self.look().await && said.elapsed() > SAY_EVERY {
                    said = Instant::now();
                    tracing::warn!(
                        "this member has a new store and does not vote yet; waiting for a leader or, during \
                         bootstrap, for all members"
                    );
                }
                sleep(LOOK_EVERY).await;
            }
        };
        tokio::select! {
            () = stop.cancelled() => {}
            () = looking => {}
        }
    }

    /// Looks whether the member may vote now.
    async fn look(&self) -> bool {
        if self.is_all_new().await {
            return self.begin("all members are new").await;
        }
        let refused = self.context.voting.state().refused.take();
        if let Some(leader) = refused
            && self.is_followed(MemberId::from_u64(leader.leader_id.node_id)).await
        {
            self.context.voting.state().followed = Some(leader);
        }
        if self.has_all().await { self.begin("it has all that was committed").await } else { false }
    }

    async fn begin(&self, why: &'static str) -> bool {
        match self.context.voting.begin().await {
            Ok(()) => tracing::info!(why, "this member votes from now on"),
            Err(error) => tracing::error!(%error, "cannot record that this member votes"),
        }
        self.context.voting.is_voter()
    }

    /// Whether no member, this one included, has anything of a log.
    async fn is_all_new(&self) -> bool {
        let is_alone = self.context.group.others().is_empty();
        if self.context.stage() != MemberStage::New
            || is_alone && self.context.voting.start.elapsed() < ALONE_FOR
        {
            return false;
        }
        let answers = self.greeter.greet_all(ASK_TIMEOUT).await;
        answers.iter().all(|it| it.as_ref().is_some_and(|it| it.stage() == MemberStage::New))
    }

    /// Whether at least half of all members follow a leader: it, and those others that have heard from it lately.
    async fn is_followed(&self, leader: MemberId) -> bool {
        let others = self.context.group.others();
        let asked = others.iter().filter(|member| member.id != leader);
        let answers = asked.map(|member| self.greeter.greet(member.id, ASK_TIMEOUT));
        let answers = join_all(answers).await;
        let follows = |it: &&pb::GreetResponse| it.leader_id == Some(leader.as_u64());
        let followers = answers.iter().flatten().filter(follows).count();
        (followers + 1) * 2 > others.len()
    }

    /// Whether this member has everything that was committed before some moment since its start, as a leader says.
    async fn has_all(&self) -> bool {
        let voting = &self.context.voting;
        let known = voting.state().goal;
        let goal = match known {
            Some(goal) => goal,
            None => match self.committed().await {
                Some(goal) => *voting.state().goal.insert(goal),
                None => return false,
            },
        };
        timeout(LOOK_EVERY, self.store().applied_upto(goal)).await.is_ok_and(|it| it.is_ok())
    }

    /// The entry up to which all is committed, confirmed by a majority for the leader.
    async fn committed(&self) -> Option<u64> {
        let leader = self.context.leadership.leader()?;
        let mut client = self.context.channels.raft(leader)?;
        let answer =
            timeout(ASK_TIMEOUT, contained(client.get_read_index(pb::GetReadIndexRequest {})));
        Some(answer.await.ok()?.ok()?.into_inner().applied_index)
    }

    fn store(&self) -> &Store {
        &self.context.voting.store
    }

    /// Refuses where this member does not vote yet. Asked by the first candidate of a new group, it looks at once.
    pub(crate) async fn check(&self) -> Result<(), Status> {
        let is_voter = self.context.voting.is_voter();
        if is_voter || self.is_all_new().await && self.begin("all members are new").await {
            return Ok(());
        }
        let text = "this metadata member has a new store that may lack committed entries, and does not vote yet";
        Err(status(Code::Unavailable, Reason::CatchingUp, text, &[]))
    }
}
