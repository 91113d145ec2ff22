//! Linearisable reads by read index. Before a read is served, a majority confirms the leader, and this member applies
//! everything committed up to then. A leader confirms itself; a follower asks the leader for its index. All reads that
//! are waiting share one confirmation.
//!
//! If log time is too old for one of them ([`Freshness`]), the leader first applies a tick.

use std::sync::Arc;
use std::time::Duration;

use coffer_metadata_core::{TableError, query};
use coffer_model::id::MemberId;
use coffer_model::time::LogTime;
use coffer_proto::internal as pb;
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::process::shutdown::Shutdown;
use openraft::error::{CheckIsLeaderError, RaftError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::timeout;
use tonic::Code;

use crate::cluster::member_channels::MemberChannels;
#[cfg(test)]
use crate::member::simulation::{Flaw, has_flaw};
use crate::raft::confirmations::Confirmations;
use crate::raft::last_tick::Freshness;
use crate::raft::leadership::Leadership;
use crate::raft::proposer::{ProposeError, Proposer};
use crate::storage::store::{Store, View};

/// Maximum reads waiting for a confirmation or a permit.
const WAITING_MAX: usize = 4096;
/// Maximum concurrent reads. Each response can take several megabytes.
const READS_MAX: usize = 256;
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a linearisable read cannot be served.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReadError {
    /// Too many reads are waiting.
    Busy,
    /// This member is not the leader; holds the leader if known.
    NotLeader(Option<MemberId>),
    /// No majority confirmed that this member leads.
    Unconfirmed,
    Stopped,
}

impl From<ProposeError> for ReadError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::Busy => Self::Busy,
            ProposeError::NotLeader(leader) => Self::NotLeader(leader),
            ProposeError::NoQuorum => Self::Unconfirmed,
            ProposeError::Stopped => Self::Stopped,
        }
    }
}

struct ConfirmRequest {
    /// Receives the leader's estimate of log time.
    answer: oneshot::Sender<Result<LogTime, ReadError>>,
    freshness: Freshness,
    /// Whether a follower is waiting. It learns the commit index from the confirmation message.
    is_for_follower: bool,
}

/// Source of linearisable views. Clones share confirmations and limits.
#[derive(Clone, Debug)]
pub(crate) struct Reads {
    requests: mpsc::Sender<ConfirmRequest>,
    admitted: Arc<Semaphore>,
    permits: Arc<Semaphore>,
    store: Arc<Store>,
}

/// A view of the state, with a read permit.
#[derive(Debug)]
pub(crate) struct Confirmed {
    pub(crate) view: View,
    /// The leader's estimate of log time; zero if unknown.
    leader_time: LogTime,
    permit: OwnedSemaphorePermit,
}

impl Confirmed {
    /// Log time plus the time elapsed since its tick, for callers that use it as a clock.
    pub(crate) fn estimated_time(&self) -> Result<LogTime, TableError> {
        Ok(query::log_time(&self.view)?.max(self.leader_time))
    }

    pub(crate) fn into_view(self) -> (View, OwnedSemaphorePermit) {
        (self.view, self.permit)
    }
}

impl Reads {
    /// Spawns the confirmation task, which runs until `shutdown`.
    pub(crate) fn start(
        leadership: Leadership,
        channels: MemberChannels,
        store: Arc<Store>,
        confirmations: Confirmations,
        proposer: Proposer,
        shutdown: &Shutdown,
    ) -> Self {
        let (requests, queue) = mpsc::channel(WAITING_MAX);
        let task_shutdown = shutdown.clone();
        let confirmer =
            Confirmer { leadership, channels, store: Arc::clone(&store), confirmations, proposer };
        shutdown.spawn("read index", async move {
            tokio::select! {
                () = task_shutdown.cancelled() => {}
                () = confirmer.run(queue) => {}
            }
        });
        let (admitted, permits) = (Semaphore::new(WAITING_MAX), Semaphore::new(READS_MAX));
        Self { requests, admitted: Arc::new(admitted), permits: Arc::new(permits), store }
    }

    /// A view that includes every write acknowledged before this call, at a recent log time.
    pub(crate) async fn view(&self) -> Result<Confirmed, ReadError> {
        self.confirmed_view(Freshness::User).await
    }

    /// Like [`Self::view`], for polls, which must not make an idle log grow. Log time may be an hour old.
    pub(crate) async fn background_view(&self) -> Result<Confirmed, ReadError> {
        self.confirmed_view(Freshness::Background).await
    }

    async fn confirmed_view(&self, freshness: Freshness) -> Result<Confirmed, ReadError> {
        let _admitted = self.admitted.try_acquire().map_err(|_| ReadError::Busy)?;
        let leader_time = self.confirm_for(freshness, false).await?;
        self.view_with_permit(leader_time).await
    }

    /// A possibly stale view, subject to the same concurrency limits.
    pub(crate) async fn unconfirmed(&self) -> Result<Confirmed, ReadError> {
        let _admitted = self.admitted.try_acquire().map_err(|_| ReadError::Busy)?;
        self.view_with_permit(LogTime::ZERO).await
    }

    async fn view_with_permit(&self, leader_time: LogTime) -> Result<Confirmed, ReadError> {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let permit = permit.map_err(|_| ReadError::Stopped)?;
        Ok(Confirmed { view: View::of(&self.store), leader_time, permit })
    }

    /// Waits until the local state includes every write acknowledged before this call.
    pub(crate) async fn confirm(&self) -> Result<(), ReadError> {
        self.confirm_for(Freshness::Background, false).await.map(drop)
    }

    /// Like [`Self::confirm`], optionally on behalf of a follower. Returns the leader's estimate of log time.
    pub(crate) async fn confirm_for(
        &self,
        freshness: Freshness,
        is_for_follower: bool,
    ) -> Result<LogTime, ReadError> {
        let (answer, confirmed) = oneshot::channel();
        self.requests.try_send(ConfirmRequest { answer, freshness, is_for_follower }).map_err(
            |error| match error {
                mpsc::error::TrySendError::Full(_) => ReadError::Busy,
                mpsc::error::TrySendError::Closed(_) => ReadError::Stopped,
            },
        )?;
        confirmed.await.unwrap_or(Err(ReadError::Stopped))
    }

    pub(crate) fn permits(&self) -> Arc<Semaphore> {
        Arc::clone(&self.permits)
    }

    /// Permits in use, and their total.
    pub(crate) fn usage(permits: &Semaphore) -> (usize, usize) {
        (READS_MAX.saturating_sub(permits.available_permits()), READS_MAX)
    }

    /// The local state, which may be stale.
    pub(crate) fn local(&self) -> View {
        View::of(&self.store)
    }
}

struct Confirmer {
    leadership: Leadership,
    channels: MemberChannels,
    store: Arc<Store>,
    confirmations: Confirmations,
    proposer: Proposer,
}

impl Confirmer {
    async fn run(self, mut queue: mpsc::Receiver<ConfirmRequest>) {
        let (mut waiting, mut fastest) = (Vec::new(), Vec::new());
        // Requests that arrive during a confirmation wait for the next: this one may predate a write that the caller
        // has already seen.
        while queue.recv_many(&mut waiting, WAITING_MAX).await > 0 {
            let has_user = waiting.iter().any(|request| request.freshness == Freshness::User);
            let freshness = if has_user { Freshness::User } else { Freshness::Background };
            if waiting.iter().any(|request| request.is_for_follower) {
                fastest.clear();
            }
            let result = self.confirm(freshness, &mut fastest).await;
            for request in waiting.drain(..) {
                // The caller may have disconnected.
                let _ = request.answer.send(result);
            }
        }
    }

    /// Runs one confirmation. `fastest` holds the followers to contact first, and is updated for the next.
    async fn confirm(
        &self,
        freshness: Freshness,
        fastest: &mut Vec<MemberId>,
    ) -> Result<LogTime, ReadError> {
        #[cfg(test)]
        if has_flaw(Flaw::ReadsUnconfirmed) {
            return Ok(LogTime::ZERO);
        }
        let leader = self.leadership.leader().ok_or(ReadError::NotLeader(None))?;
        if leader != self.leadership.me {
            let applied = timeout(CONFIRM_TIMEOUT, self.wait_for_leader_index(leader, freshness));
            return applied.await.unwrap_or(Err(ReadError::Unconfirmed));
        }
        let refreshed = timeout(CONFIRM_TIMEOUT, self.proposer.refresh_time(freshness)).await;
        refreshed.map_err(|_| ReadError::Unconfirmed)??;
        let raft = &self.leadership.raft;
        let confirmation = timeout(CONFIRM_TIMEOUT, raft.ensure_linearizable());
        let confirmed;
        (confirmed, *fastest) = self.confirmations.run(std::mem::take(fastest), confirmation).await;
        fastest.truncate(raft.metrics().borrow().membership_config.voter_ids().count() / 2);
        confirmed.map_err(|_| ReadError::Unconfirmed)?.map_err(|error| read_error(&error))?;
        Ok(self.proposer.estimated_time())
    }

    /// Gets the leader's read index and waits until it is applied locally.
    async fn wait_for_leader_index(
        &self,
        leader: MemberId,
        freshness: Freshness,
    ) -> Result<LogTime, ReadError> {
        let mut client = self.channels.raft(leader).ok_or(ReadError::NotLeader(Some(leader)))?;
        let request = pb::GetReadIndexRequest { is_background: freshness == Freshness::Background };
        let answer = match catch_decode_panic(client.get_read_index(request)).await {
            Ok(answer) => answer.into_inner(),
            Err(status) if status.code() == Code::ResourceExhausted => return Err(ReadError::Busy),
            // The leader is unreachable, deposed or without a quorum.
            Err(_) => return Err(ReadError::NotLeader(None)),
        };
        self.store.applied_upto(answer.applied_index).await.map_err(|_| ReadError::Stopped)?;
        Ok(LogTime::from_unix_ms(answer.estimated_time_ms))
    }
}

fn read_error(error: &RaftError<u64, CheckIsLeaderError<u64, openraft::EmptyNode>>) -> ReadError {
    match error {
        RaftError::APIError(CheckIsLeaderError::ForwardToLeader(to)) => {
            ReadError::NotLeader(to.leader_id.map(MemberId::from_u64))
        }
        RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_)) => ReadError::Unconfirmed,
        RaftError::Fatal(_) => ReadError::Stopped,
    }
}
