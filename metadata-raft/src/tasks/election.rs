//! Faster leader changes.
//!
//! - A stopping leader asks an up-to-date follower to campaign, and votes for it.
//! - A starting member campaigns only after hearing from the leader, or from a majority that knows of none.
//! - A voter that rejects a candidate for a shorter log campaigns itself.
//!
//! These are only optimisations. Votes still decide the leader: if the chosen follower loses, a normal election follows
//! once heartbeats stop.

use std::time::Duration;

use coffer_model::id::MemberId;
use coffer_proto::internal as pb;
use coffer_proto::internal::member_service_client::MemberServiceClient;
use coffer_service::grpc::call::catch_decode_panic;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::context::MemberContext;
use crate::storage::types::Vote;
use crate::tasks::probe::Prober;

/// How long a stopping leader tries to hand over. It then stops heartbeats, and the resulting election takes about as
/// long.
const HAND_OVER_TIMEOUT: Duration = Duration::from_millis(if cfg!(test) { 10_000 } else { 1500 });
/// The pause between two attempts to hand over.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Consecutive surveys without a majority before a stopping leader gives up. More than one, because others may be
/// briefly busy.
const SURVEYS_WITHOUT_MAJORITY_MAX: u32 = 2;
/// How often a stopping leader checks for an up-to-date follower.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Timeout for a follower to respond, and then to be elected. It can lose if another entry was appended meanwhile.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(if cfg!(test) { 5000 } else { 300 });

/// How often a starting member asks the others for the leader.
const SURVEY_INTERVAL: Duration = Duration::from_millis(100);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a starting member waits for a leader or a majority before it enables elections anyway.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HandOver {
    /// Another member is the leader.
    Done,
    /// No successor has been elected yet.
    Pending,
    /// No majority is reachable, even counting this member.
    NoMajority,
}

/// Transfers leadership. The caller must be the leader and accept no more work.
///
/// Followers reject all candidates while the leader's lease lasts, but the leader does not. In a group of three, the
/// candidate's and the leader's votes are enough.
pub(crate) async fn hand_over(prober: &Prober) -> HandOver {
    let context = prober.context();
    let attempts = async {
        for attempt in 0.. {
            let follower = up_to_date_follower(context, attempt).await;
            match elect(context, follower).await {
                Ok(()) => return,
                Err(why) => tracing::info!(%follower, why, "another attempt to hand over"),
            }
            sleep(RETRY_INTERVAL).await;
        }
    };
    // When the whole cluster is stopping, do not wait for a successor.
    let no_majority = async {
        let mut failed = 0;
        while failed < SURVEYS_WITHOUT_MAJORITY_MAX {
            let survey = LeaderSurvey::of(context.group.me, &survey_leaders(prober).await);
            failed = if survey == LeaderSurvey::TooFew { failed + 1 } else { 0 };
            sleep(RETRY_INTERVAL).await;
        }
    };
    // A follower that was asked in an earlier attempt may still win.
    tokio::select! {
        () = attempts => HandOver::Done,
        () = no_majority => HandOver::NoMajority,
        is_done = wait_for_other_leader(context, HAND_OVER_TIMEOUT) => {
            if is_done { HandOver::Done } else { HandOver::Pending }
        }
    }
}

/// Waits for another leader. Returns false on timeout.
async fn wait_for_other_leader(context: &MemberContext, within: Duration) -> bool {
    let me = context.group.me.as_u64();
    let is_another = |leader: &u64| *leader != me;
    let waiting = context.leadership.raft.wait(Some(within));
    let elected = waiting
        .metrics(|metrics| metrics.current_leader.as_ref().is_some_and(is_another), "hand over");
    elected.await.is_ok()
}

/// Waits for a reachable, up-to-date voter, rotating between them by attempt.
async fn up_to_date_follower(context: &MemberContext, attempt: usize) -> MemberId {
    loop {
        let mut candidates = context.up_to_date_followers();
        candidates.retain(|member| context.channels.reached(*member));
        if let Some(member) = candidates.iter().cycle().nth(attempt % candidates.len().max(1)) {
            return *member;
        }
        sleep(CATCH_UP_POLL_INTERVAL).await;
    }
}

/// Asks a follower to campaign, and waits for another leader.
async fn elect(context: &MemberContext, follower: MemberId) -> Result<(), &'static str> {
    let channel = context.channels.calls(follower).ok_or("it has no address")?;
    let mut client = MemberServiceClient::new(channel);
    let request = catch_decode_panic(client.take_lead(pb::TakeLeadRequest {}));
    let answer = timeout(ELECTION_TIMEOUT, request).await;
    answer.map_err(|_| "it does not answer")?.map_err(|_| "it refuses")?;
    if wait_for_other_leader(context, ELECTION_TIMEOUT).await {
        Ok(())
    } else {
        Err("it is not elected")
    }
}

impl MemberContext {
    /// Voters known to have the leader's whole log.
    fn up_to_date_followers(&self) -> Vec<MemberId> {
        let metrics = self.leadership.raft.metrics();
        let metrics = metrics.borrow();
        let voters: Vec<u64> = metrics.membership_config.membership().voter_ids().collect();
        let matched = metrics.replication.iter().flatten();
        let last = metrics.last_log_index;
        matched
            .filter(|(id, at)| {
                **id != metrics.id && voters.contains(id) && at.map(|at| at.index) >= last
            })
            .map(|(id, _)| MemberId::from_u64(*id))
            .collect()
    }
}

/// What the other members report about the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LeaderSurvey {
    /// There is a leader, whose heartbeat will arrive soon.
    HasLeader,
    /// A majority answered, and knows of no leader.
    NoLeader,
    /// Too few answered to tell.
    TooFew,
}

impl LeaderSurvey {
    /// Each answer is `None` if the member did not respond, and otherwise the leader that it knows of, if any.
    fn of(me: MemberId, answers: &[Option<Option<u64>>]) -> Self {
        // Ignore reports that this member is the leader: they predate its restart.
        let leads =
            |answer: &Option<Option<u64>>| answer.flatten().is_some_and(|id| id != me.as_u64());
        let answered = answers.iter().flatten().count();
        if answers.iter().any(leads) {
            Self::HasLeader
        } else if (answered + 1) * 2 > answers.len() + 1 {
            Self::NoLeader
        } else {
            Self::TooFew
        }
    }
}

/// Enables elections on a starting member once it has heard from the leader, or from a majority that there is none.
/// Campaigning earlier would raise the term and disrupt a healthy leader. Afterwards, campaigns whenever it has
/// rejected a candidate.
pub(crate) async fn watch(prober: Prober, stop: CancellationToken) {
    let context = prober.context().clone();
    let watching = async {
        context.voting.wait_until_voter().await;
        wait_until_electable(&prober).await;
        context.leadership.raft.runtime_config().elect(true);
        let mut rejected = context.leadership.rejected_candidate.subscribe();
        while rejected.changed().await.is_ok() {
            let candidate = *rejected.borrow_and_update();
            if let Some(candidate) = candidate {
                campaign_after_rejecting(&context, candidate).await;
            }
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = watching => {}
    }
}

/// Campaigns in place of a candidate that this member rejected for a shorter log.
///
/// A crashed leader may leave followers with logs of different lengths. If the shorter one times out first, the longer
/// one would wait for its own timeout, and again if the other has already voted for itself in that term.
async fn campaign_after_rejecting(context: &MemberContext, candidate: MemberId) {
    let (leadership, me) = (&context.leadership, context.group.me);
    let vote = || leadership.raft.metrics().borrow().vote;
    let is_for = |vote: &Vote, member: MemberId| {
        !vote.is_committed() && vote.leader_id().node_id == member.as_u64()
    };
    let (initial_vote, last_heartbeat) = (vote(), leadership.heartbeats.last());
    // Wait for a heartbeat: from the candidate, if it wins without this vote, or from the old leader, if only the
    // candidate has lost contact.
    let earliest = Instant::now() + leadership.heartbeat;
    sleep_until(
        last_heartbeat
            .map_or(earliest, |last_heartbeat| earliest.max(last_heartbeat + leadership.lease)),
    )
    .await;
    let mut current_vote = vote();
    let has_another = current_vote != initial_vote
        && !is_for(&current_vote, me)
        && !is_for(&current_vote, candidate);
    if has_another || leadership.heartbeats.last() != last_heartbeat || leadership.is_mine() {
        return;
    }
    // Retry once, only if the candidate has voted for itself again.
    for _ in 0..2 {
        // This member's own election timer may have fired first.
        let campaigns = is_for(&current_vote, me);
        if !campaigns
            && (context.here().is_err() || leadership.raft.trigger().elect().await.is_err())
        {
            return;
        }
        let is_decided = |vote: &Vote| *vote != current_vote && !is_for(vote, me);
        let waiting = leadership.raft.wait(Some(ELECTION_TIMEOUT));
        let decided = waiting.metrics(|metrics| is_decided(&metrics.vote), "an election").await;
        match decided {
            Ok(decided) if is_for(&decided.vote, candidate) => current_vote = decided.vote,
            _ => return,
        }
    }
}

async fn wait_until_electable(prober: &Prober) {
    let context = prober.context();
    let began = Instant::now();
    while began.elapsed() < SURVEY_TIMEOUT {
        if context.leadership.leader().is_some() {
            return;
        }
        let survey = LeaderSurvey::of(context.group.me, &survey_leaders(prober).await);
        if survey == LeaderSurvey::NoLeader {
            return;
        }
        sleep(SURVEY_INTERVAL).await;
    }
}

/// The leader according to each other member; `None` for those that do not respond.
async fn survey_leaders(prober: &Prober) -> Vec<Option<Option<u64>>> {
    let answers = prober.probe_all(PROBE_TIMEOUT).await;
    answers.into_iter().map(|answer| answer.map(|answer| answer.leader_id)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn survey_needs_majority_to_report_no_leader() {
        let me = MemberId::from_u64(1);
        let none = Some(None);
        for (answers, expected) in [
            (&[][..], LeaderSurvey::NoLeader),
            (&[none, None], LeaderSurvey::NoLeader),
            (&[none, none], LeaderSurvey::NoLeader),
            (&[None, None], LeaderSurvey::TooFew),
            (&[none, Some(Some(2))], LeaderSurvey::HasLeader),
            (&[None, Some(Some(2))], LeaderSurvey::HasLeader),
            // This member was the leader before its restart.
            (&[none, Some(Some(1))], LeaderSurvey::NoLeader),
            (&[None], LeaderSurvey::TooFew),
            (&[none], LeaderSurvey::NoLeader),
            (&[none, None, None, None], LeaderSurvey::TooFew),
            (&[none, none, None, None], LeaderSurvey::NoLeader),
        ] {
            assert_eq!(LeaderSurvey::of(me, answers), expected, "{answers:?}");
        }
    }
}
