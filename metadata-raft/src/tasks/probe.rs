//! Periodic probes between members (the `Greet` RPC). Each probe exchanges liveness, process status and log position,
//! and checks for log divergence.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use coffer_metadata_core::query;
use coffer_model::id::MemberId;
use coffer_proto::internal as pb;
use coffer_proto::internal::member_service_client::MemberServiceClient;
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::status::{Reason, cause_of, reason_of, status};
use coffer_service::process::status::StatusMonitor;
use futures_util::future::join_all;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::cluster::disk_space::Volume;
use crate::cluster::liveness::ServerId;
use crate::context::MemberContext;
use crate::context::status::{stopping, store_failed, tree_failed};
use crate::raft::divergence::{Comparison, compare, newest};
use crate::raft::read_index::Reads;
use crate::storage::store::TreeError;
use crate::threads::blocking;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a new group waits for all members to start voting.
const ALL_VOTE_TIMEOUT: Duration = Duration::from_secs(5);
/// Poll interval during that wait.
const ALL_VOTE_POLL_INTERVAL: Duration = Duration::from_millis(20);
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends and answers probes. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Prober {
    context: MemberContext,
    reads: Reads,
    process: Arc<StatusMonitor>,
    /// Cancelled once a majority's log is known to differ from this member's.
    outnumbered: CancellationToken,
    /// Set while this member claims its turn to erase purged data.
    pub(super) is_erasing: Arc<AtomicBool>,
}

impl Prober {
    pub(crate) fn new(context: MemberContext, reads: Reads, process: Arc<StatusMonitor>) -> Self {
        Self {
            context,
            reads,
            process,
            outnumbered: CancellationToken::new(),
            is_erasing: Arc::default(),
        }
    }

    pub(crate) const fn context(&self) -> &MemberContext {
        &self.context
    }

    /// Completes once a majority's log is known to differ from this member's.
    pub(crate) async fn outnumbered(&self) {
        self.outnumbered.cancelled().await;
    }

    /// Probes all other members periodically until cancelled.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut tick = interval(PROBE_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = tick.tick() => {}
            }
            self.context.liveness.look(&self.context.group.descriptor(), Instant::now());
            tokio::select! {
                () = stop.cancelled() => return,
                answers = self.probe_all(PROBE_TIMEOUT) => self.mute_if_unreachable(&answers),
            }
            self.update_disk_space();
        }
    }

    /// Mutes this leader if the others cannot reach it, so that they elect another.
    fn mute_if_unreachable(&self, answers: &[Option<pb::GreetResponse>]) {
        let leadership = &self.context.leadership;
        // Mute for twice the time that followers need to detect the loss of the leader.
        if leadership.is_mine()
            && leadership.silence.record_probes(answers, leadership.leader_timeout * 2)
        {
            tracing::warn!("the other members cannot reach this leader; stepping down");
        }
    }

    /// Updates the disk space status from this member's volume and the others' reports.
    fn update_disk_space(&self) {
        let own = self.process.look();
        let own = Volume { size_bytes: own.volume_size_bytes, free_bytes: own.volume_free_bytes };
        let others = self.context.group.others().into_iter().map(|member| {
            let reported =
                self.context.liveness.process(ServerId::Member(member.id)).unwrap_or_default();
            Volume {
                size_bytes: reported.volume_size_bytes,
                free_bytes: reported.volume_free_bytes,
            }
        });
        let volumes: Vec<Volume> = others.chain([own]).collect();
        if self.context.disk_space.note(&volumes) {
            let is_low = self.context.disk_space.is_low();
            tracing::warn!(is_low, "free space status of the metadata volumes changed");
        }
    }

    /// Probes all other members concurrently; `None` for those that do not respond.
    pub(crate) async fn probe_all(&self, within: Duration) -> Vec<Option<pb::GreetResponse>> {
        let others: Vec<MemberId> = self.context.group.others().iter().map(|it| it.id).collect();
        let answers = join_all(others.iter().map(|member| self.greet(*member, within))).await;
        if self.context.histories.is_outnumbered(&others) {
            self.outnumbered.cancel();
        }
        answers
    }

    /// Waits, with a timeout, until all other members vote.
    pub(crate) async fn until_all_vote(&self) {
        let votes = |it: &Option<pb::GreetResponse>| it.as_ref().is_some_and(|it| !it.votes_later);
        let waiting = async {
            while !self.probe_all(PROBE_TIMEOUT).await.iter().all(votes) {
                sleep(ALL_VOTE_POLL_INTERVAL).await;
            }
        };
        // On timeout, a late member has to catch up from the log before it votes.
        let _ = timeout(ALL_VOTE_TIMEOUT, waiting).await;
    }

    /// Probes one member and records the result.
    pub(crate) async fn greet(
        &self,
        member: MemberId,
        within: Duration,
    ) -> Option<pb::GreetResponse> {
        let channel = self.context.channels.calls(member)?;
        let mark = self.newest().await.ok()?;
        let request = pb::GreetRequest {
            process: Some(self.process_status()),
            mark: mark.clone(),
            same_log: self.context.histories.is_same(member),
            successors: Vec::new(),
        };
        let answer = match timeout(within, self.call(channel, request)).await {
            Ok(Ok(answer)) => answer,
            // A member whose release lacks probes is still reachable.
            Ok(Err(status)) if status.code() == Code::Unimplemented => pb::GreetResponse::default(),
            Ok(Err(status)) => {
                self.context.channels.record_probe_failure(member, &cause_of(&status));
                return None;
            }
            Err(_) => {
                self.context.channels.record_probe_failure(member, "timed out");
                return None;
            }
        };
        self.context.liveness.note(ServerId::Member(member), Instant::now());
        self.context.channels.record_probe_success(member, !answer.votes_later);
        self.context.integrity.note_status_of(member, answer.state.clone().unwrap_or_default());
        if let Some(is_same) = self.is_same(mark.as_ref(), &answer).await {
            self.note(member, is_same);
        }
        Some(answer)
    }

    /// Sends a probe. If the receiver does not know this member, retries with the descriptors that it lacks.
    async fn call(
        &self,
        channel: Channel,
        mut request: pb::GreetRequest,
    ) -> Result<pb::GreetResponse, Status> {
        let mut client = MemberServiceClient::new(channel);
        let error = match catch_decode_panic(client.greet(request.clone())).await {
            Ok(answer) => return Ok(answer.into_inner()),
            Err(status) => status,
        };
        let reason = reason_of(&error).filter(|reason| reason.code == Reason::NotInDescriptor);
        let known = reason.and_then(|reason| reason.metadata.get("number")?.parse().ok());
        let Some(known) = known else { return Err(error) };
        let view = self.reads.local();
        let successors = blocking(move || query::successors(&view, known)).await;
        let successors = successors.map_err(|_| stopping())?.map_err(store_failed)?;
        request.successors = successors.into_iter().map(Into::into).collect();
        Ok(catch_decode_panic(client.greet(request)).await?.into_inner())
    }

    /// Whether the responder's log matches this member's; `None` if the store cannot be read.
    async fn is_same(
        &self,
        own_mark: Option<&pb::LogMark>,
        answer: &pb::GreetResponse,
    ) -> Option<bool> {
        if answer.other_log {
            return Some(false);
        }
        match (own_mark, &answer.mark) {
            // An empty log is a prefix of any log. Older releases send no mark either.
            (None, _) | (_, None) => Some(true),
            // The responder's log is at least as long, and it has verified our mark.
            (Some(own_mark), Some(their_mark)) if their_mark.sequence >= own_mark.sequence => {
                Some(true)
            }
            (Some(_), Some(their_mark)) => {
                Some(self.compare(their_mark.clone()).await.ok()? != Comparison::Other)
            }
        }
    }

    pub(crate) async fn answer(
        &self,
        member: MemberId,
        request: pb::GreetRequest,
    ) -> Result<pb::GreetResponse, Status> {
        if let Some(process) = &request.process {
            self.context.liveness.note_process(ServerId::Member(member), process);
        }
        let mut answer = pb::GreetResponse {
            leader_id: self.context.leadership.live_leader().map(|leader| leader.as_u64()),
            stage: self.context.stage().into(),
            unreached: self.context.channels.is_unreachable(member),
            votes_later: !self.context.voting.is_voter(),
            state: Some(self.context.integrity.status()),
            is_erasing: self.is_erasing.load(Ordering::SeqCst),
            ..pb::GreetResponse::default()
        };
        let compared = match request.mark {
            Some(mark) => {
                answer.mark = self.newest().await?;
                Some(self.compare(mark).await?)
            }
            None => None,
        };
        answer.other_log = compared == Some(Comparison::Other);
        match compared {
            Some(Comparison::Same) | None => self.note(member, true),
            Some(Comparison::Other) => self.note(member, false),
            // Only the caller's log is long enough to compare. Without its result, `admit` probes it before accepting
            // Raft messages.
            Some(Comparison::Beyond) => match request.same_log {
                Some(is_same) => self.note(member, is_same),
                None => self.context.histories.forget(member),
            },
        }
        Ok(answer)
    }

    /// Rejects Raft messages from a member whose log has diverged. Probes it first if the logs have not been compared.
    pub(crate) async fn admit(&self, member: MemberId) -> Result<(), Status> {
        if self.context.histories.is_same(member).is_none() {
            self.greet(member, PROBE_TIMEOUT).await;
        }
        match self.context.histories.is_same(member) {
            Some(true) => Ok(()),
            Some(false) => {
                let text = "the logs of the two metadata members have diverged: one volume was restored from an old copy";
                Err(status(Code::Unavailable, Reason::OtherLog, text, &[]))
            }
            None => {
                let text = "this metadata member has not compared its log with the caller's yet";
                Err(status(Code::Unavailable, Reason::NotCompared, text, &[]))
            }
        }
    }

    fn note(&self, member: MemberId, is_same: bool) {
        if !self.context.histories.note(member, is_same) {
            return;
        }
        if is_same {
            tracing::debug!(%member, "a member has the same log");
        } else {
            tracing::error!(%member, "a member's log has diverged from this one: one volume was restored from an old copy");
        }
    }

    pub(crate) fn process_status(&self) -> pb::ProcessStatus {
        let status = self.process.look();
        pb::ProcessStatus {
            certificate_expiry_ms: status.certificate_expiry_ms,
            certificate_start_ms: status.certificate_start_ms,
            volume_size_bytes: status.volume_size_bytes,
            volume_free_bytes: status.volume_free_bytes,
            clock_ms: status.clock_ms,
        }
    }

    async fn newest(&self) -> Result<Option<pb::LogMark>, Status> {
        let view = self.reads.local();
        let found = blocking(move || newest(&view)).await.map_err(|_| stopping())?;
        found.map_err(store_failed)
    }

    async fn compare(&self, mark: pb::LogMark) -> Result<Comparison, Status> {
        let view = self.reads.local();
        let compared = blocking(move || compare(&view, &mark)).await;
        match compared.map_err(|_| stopping())? {
            // Assume a match: this member has just received the log, and must keep replicating while it indexes it.
            Err(TreeError::NotIndexed) => Ok(Comparison::Same),
            compared => compared.map_err(tree_failed),
        }
    }
}
