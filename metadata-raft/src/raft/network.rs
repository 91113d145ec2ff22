//! The openraft network implementation, over gRPC.

// openraft's errors are large, and rare.
#![allow(clippy::result_large_err)]

use std::error::Error;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coffer_model::encoding::Malformed;
use coffer_model::id::MemberId;
use coffer_proto::internal as pb;
use coffer_service::grpc::call::catch_decode_panic;
use openraft::error::{
    Fatal, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{AnyError, CommittedLeaderId, EmptyNode, StorageError, StorageIOError};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Status};

use crate::cluster::group::Group;
use crate::cluster::member_channels::MemberChannels;
use crate::cluster::silence::RaftMute;
use crate::raft::appends::Appends;
use crate::raft::confirmations::{Confirmations, Round};
use crate::storage::codec::{
    decode_append_answer, decode_vote, decode_vote_answer, encode_append, encode_vote_request,
};
use crate::storage::snapshot::{Header, SnapshotData, stream};
use crate::storage::store::{StoreError, View};
use crate::storage::truncation::SentSnapshots;
use crate::storage::types::{LogId, Raft, Snapshot, TypeConfig, Vote};

/// Replication backoff for an unreachable member.
const UNREACHABLE_BACKOFF: Duration = Duration::from_millis(200);
/// Snapshot messages read ahead of the receiver.
const PIECES_AHEAD: usize = 2;
/// A snapshot transfer fails after this long without progress or a final response.
const STALL_TIMEOUT: Duration = Duration::from_secs(45);
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Timeout for Raft to step down.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Notifies the leader of a higher vote before the replication stream that saw it ends.
///
/// openraft keeps using an ended stream until it learns why it ended. If it starts a snapshot in that window, it treats
/// the failure as a storage error and the member exits.
#[derive(Clone, Debug)]
pub(crate) struct HigherVoteSender(mpsc::Sender<(Vote, oneshot::Sender<()>)>);

impl HigherVoteSender {
    pub(crate) fn new() -> (Self, HigherVotes) {
        let (votes, receiver) = mpsc::channel(1);
        (Self(votes), HigherVotes(receiver))
    }

    async fn notify(&self, vote: Vote, me: MemberId) {
        // A late response may carry a vote for this member.
        if vote.leader_id().node_id == me.as_u64() {
            return;
        }
        let (ack, acked) = oneshot::channel();
        let notification = async {
            if self.0.send((vote, ack)).await.is_ok() {
                let _ = acked.await;
            }
        };
        // On timeout, Raft learns of the vote when the stream ends.
        let _ = tokio::time::timeout(STEP_DOWN_TIMEOUT, notification).await;
    }
}

/// The receiving end of [`HigherVoteSender`].
pub(crate) struct HigherVotes(mpsc::Receiver<(Vote, oneshot::Sender<()>)>);

impl HigherVotes {
    /// Makes Raft step down for each higher vote, by injecting a vote request from that candidate.
    pub(crate) async fn step_down_for_each(mut self, raft: Raft, stop: CancellationToken) {
        let stepping_down = async {
            while let Some((vote, ack)) = self.0.recv().await {
                // The maximum log ID ensures that the request is not rejected for a shorter log.
                let any_log = LogId::new(CommittedLeaderId::new(u64::MAX, u64::MAX), u64::MAX);
                let _ = raft.vote(VoteRequest::new(vote, Some(any_log))).await;
                let _ = ack.send(());
            }
        };
        tokio::select! {
            () = stop.cancelled() => {}
            () = stepping_down => {}
        }
    }
}

/// Connection factory for openraft.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    pub(crate) group: Arc<Group>,
    pub(crate) channels: MemberChannels,
    pub(crate) sent: SentSnapshots,
    pub(crate) higher_votes: HigherVoteSender,
    pub(crate) silence: RaftMute,
    pub(crate) confirmations: Confirmations,
}

#[derive(Debug)]
pub(crate) struct Connection {
    group: Arc<Group>,
    channels: MemberChannels,
    sent: SentSnapshots,
    higher_votes: HigherVoteSender,
    silence: RaftMute,
    target: MemberId,
    appends: Appends,
    /// The leadership confirmation round that was in progress when this connection was created, if any.
    round: Option<Arc<Round>>,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> Connection {
        Connection {
            group: Arc::clone(&self.group),
            channels: self.channels.clone(),
            sent: self.sent.clone(),
            higher_votes: self.higher_votes.clone(),
            silence: self.silence.clone(),
            target: MemberId::from_u64(target),
            appends: Appends::default(),
            round: self.confirmations.current(),
        }
    }
}

type Failure<E = RaftError<u64>> = RPCError<u64, EmptyNode, E>;

fn unreachable<E: Error>(status: &Status) -> Failure<E> {
    match status.code() {
        Code::Unavailable => Unreachable::new(status).into(),
        _ => NetworkError::new(status).into(),
    }
}

fn decode_failure(error: Malformed) -> Failure {
    NetworkError::new(&error).into()
}

impl Connection {
    fn client<E: Error>(
        &self,
    ) -> Result<
        pb::member_service_client::MemberServiceClient<coffer_service::grpc::channel::Channel>,
        Failure<E>,
    > {
        self.channels.raft(self.target).ok_or_else(|| {
            let reason =
                AnyError::error(format!("member {} is not in the descriptor", self.target));
            Unreachable::from(reason).into()
        })
    }
}

type SendError = StreamingError<TypeConfig, Fatal<u64>>;

/// Maps any snapshot failure to `Unreachable`, so that openraft backs off.
fn snapshot_failure(reason: AnyError) -> SendError {
    Unreachable::from(reason).into()
}

/// Awaits a snapshot transfer, failing if it stalls or Raft cancels it.
async fn await_unless_stalled(
    call: impl Future<Output = Result<tonic::Response<pb::StreamSnapshotResponse>, Status>>,
    cancel: impl Future<Output = ReplicationClosed>,
    sent: &AtomicU64,
) -> Result<pb::StreamSnapshotResponse, SendError> {
    let (mut call, mut cancel) = (pin!(call), pin!(cancel));
    let mut last_progress = (sent.load(Ordering::Relaxed), Instant::now());
    loop {
        tokio::select! {
            answer = &mut call => {
                let answer = answer.map_err(|status| snapshot_failure(AnyError::new(&status)))?;
                return Ok(answer.into_inner());
            }
            closed = &mut cancel => return Err(closed.into()),
            () = tokio::time::sleep(STALL_CHECK_INTERVAL) => {
                let now = sent.load(Ordering::Relaxed);
                if last_progress.0 != now {
                    last_progress = (now, Instant::now());
                } else if last_progress.1.elapsed() >= STALL_TIMEOUT {
                    return Err(snapshot_failure(AnyError::error("the snapshot receiver has stalled")));
                }
            }
        }
    }
}

/// Streams a snapshot into `pieces` with backpressure, counting messages in `progress`.
fn read_ahead(
    header: Header,
    view: Arc<View>,
    pieces: mpsc::Sender<pb::StreamSnapshotRequest>,
    progress: Arc<AtomicU64>,
) -> JoinHandle<Result<(), StoreError>> {
    let counted = move |message: Vec<u8>| {
        progress.fetch_add(1, Ordering::Relaxed);
        pb::StreamSnapshotRequest { message: message.into() }
    };
    // A blocked thread would stall simulated time.
    #[cfg(test)]
    if crate::member::simulation::is_on() {
        let reading = crate::member::simulation::read_ahead(header, view, pieces, counted);
        return tokio::spawn(reading);
    }
    tokio::task::spawn_blocking(move || {
        stream(&header, &view, |message| pieces.blocking_send(counted(message)).is_ok())
    })
}

fn with_deadline<T>(message: T, option: &RPCOption) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(option.hard_ttl());
    request
}

impl RaftNetwork<TypeConfig> for Connection {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, Failure> {
        if self.silence.is_muted() {
            let reason = AnyError::error(
                "this leader is stepping down because the other members cannot reach it",
            );
            return Err(Unreachable::from(reason).into());
        }
        let round = self.round.take().filter(|_| rpc.entries.is_empty());
        if let Some(round) = &round
            && !round.needs(self.target).await
        {
            return Err(NetworkError::from(AnyError::error(
                "other members have confirmed the leader",
            ))
            .into());
        }
        let client = self.client()?;
        let (channels, higher_votes) = (self.channels.clone(), self.higher_votes.clone());
        let (target, me) = (self.target, self.group.me);
        let send = |rpc: AppendEntriesRequest<TypeConfig>, within| {
            let (mut client, channels, higher_votes) =
                (client.clone(), channels.clone(), higher_votes.clone());
            let mut request =
                Request::new(pb::AppendRequest { message: encode_append(&rpc).into() });
            request.set_timeout(within);
            async move {
                let answer = catch_decode_panic(client.append(request)).await?.into_inner();
                let answer = decode_append_answer(&answer.message)
                    .map_err(|error| Status::data_loss(error.to_string()))?;
                match &answer {
                    AppendEntriesResponse::HigherVote(vote) => higher_votes.notify(*vote, me).await,
                    _ => channels.record_response(target),
                }
                Ok(answer)
            }
        };
        let answer = self.appends.send(rpc, send).await.map_err(|status| unreachable(&status))?;
        round.inspect(|round| round.answered(target));
        Ok(answer)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<u64>,
        option: RPCOption,
    ) -> Result<VoteResponse<u64>, Failure> {
        let message = pb::VoteRequest { message: encode_vote_request(&rpc).into() };
        let mut client = self.client()?;
        let answer = catch_decode_panic(client.vote(with_deadline(message, &option))).await;
        let answer = answer.map_err(|status| unreachable(&status))?.into_inner();
        decode_vote_answer(&answer.message).map_err(decode_failure)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<u64>, SendError> {
        let (Some(last), SnapshotData::Own(view)) = (snapshot.meta.last_log_id, *snapshot.snapshot)
        else {
            return Err(snapshot_failure(AnyError::error("the snapshot to send is empty")));
        };
        let Some(mut client) = self.channels.snapshots(self.target) else {
            let reason = format!("member {} is not in the descriptor", self.target);
            return Err(snapshot_failure(AnyError::error(reason)));
        };
        let membership = snapshot.meta.last_membership.clone();
        let own_vote = vote;
        let header = Header { cluster: self.group.cluster(), vote, last, membership };
        let (pieces, receiver) = mpsc::channel(PIECES_AHEAD);
        let sent = Arc::new(AtomicU64::new(0));
        let progress = Arc::clone(&sent);
        // The reader stops when the call drops the channel.
        let reading = read_ahead(header, view, pieces, progress);
        tracing::info!(member = %self.target, %last, "sending a snapshot");
        let send_guard = self.sent.began(self.target, last.index);
        let call = catch_decode_panic(client.stream_snapshot(ReceiverStream::new(receiver)));
        let answer = await_unless_stalled(call, cancel, &sent).await;
        drop(send_guard);
        // The channel is closed by now, so this returns quickly.
        match reading.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                let error = StorageIOError::read_snapshot(
                    Some(snapshot.meta.signature()),
                    AnyError::new(&error),
                );
                return Err(StorageError::from(error).into());
            }
            Err(error) => return Err(snapshot_failure(AnyError::new(&error))),
        }
        let vote = decode_vote(&answer?.message)
            .map_err(|error| snapshot_failure(AnyError::new(&error)))?;
        if vote > own_vote {
            self.higher_votes.notify(vote, self.group.me).await;
        }
        tracing::info!(member = %self.target, %last, "the snapshot is taken");
        Ok(SnapshotResponse { vote })
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(UNREACHABLE_BACKOFF))
    }
}
