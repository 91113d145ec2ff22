//! The snapshot service: receives snapshots from the leader, and hashes the local state for other members.

use std::sync::Arc;
use std::time::Duration;

use coffer_proto::internal as pb;
use coffer_proto::internal::snapshot_service_server::SnapshotService;
use coffer_service::grpc::status::{Reason, status, status_with_retry};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status, Streaming};

use super::denied;
use crate::context::status::stopping;
use crate::context::{MemberContext, reading};
use crate::storage::codec::encode_vote;
use crate::storage::recent::Recent;
use crate::storage::snapshot::{Header, Received, Receiving, SnapshotData, SnapshotError};
use crate::storage::state_hash::{Hashing, StateHashes};
use crate::storage::store::Store;
use crate::storage::types::Snapshot;
use crate::tasks::probe::Prober;

/// Timeout for the next message of a snapshot.
const PIECE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for installing a fully received snapshot, which takes one write.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Retry hint while another snapshot is being received.
const SNAPSHOT_RETRY: Duration = Duration::from_secs(1);

type Pieces = Streaming<pb::StreamSnapshotRequest>;

fn truncated() -> Status {
    snapshot_error_status(&SnapshotError::Damaged("truncated"))
}

#[derive(Clone)]
pub(crate) struct Snapshots {
    pub(super) prober: Prober,
    pub(super) context: MemberContext,
    store: Arc<Store>,
    recent: Arc<Recent>,
    hashes: Arc<StateHashes>,
    /// Limits reception to one snapshot, because there is one staging area.
    receive_slot: Arc<Semaphore>,
}

#[tonic::async_trait]
impl SnapshotService for Snapshots {
    async fn hash_state(
        &self,
        request: Request<pb::HashStateRequest>,
    ) -> Result<Response<pb::HashStateResponse>, Status> {
        self.context.member(&request)?;
        self.context.here()?;
        let revision = request.get_ref().revision;
        let unchecked_from = self.context.integrity.unchecked_from().map(|it| it.as_u64());
        let mut response = pb::HashStateResponse { unchecked_from, ..Default::default() };
        // If this member has not reached the revision yet, hashing starts on a later call.
        if unchecked_from.is_none() && (1..=self.recent.latest()).contains(&revision) {
            let gone =
                || status(Code::Aborted, Reason::StateGone, "that state is not retained", &[]);
            let hashing = self.hashes.of(revision, || self.recent.at(revision)).ok_or_else(gone)?;
            if let Hashing::Done(hash) = hashing {
                response.hash = hash.as_bytes().to_vec().into();
            }
        }
        Ok(Response::new(response))
    }

    async fn stream_snapshot(
        &self,
        request: Request<Pieces>,
    ) -> Result<Response<pb::StreamSnapshotResponse>, Status> {
        let member = self.context.member(&request)?;
        self.prober.admit(member).await?;
        let permit = Arc::clone(&self.receive_slot).try_acquire_owned().map_err(|_| {
            let text = "another snapshot is being received";
            let retry = SNAPSHOT_RETRY;
            status_with_retry(Code::ResourceExhausted, Reason::SnapshotUnderWay, text, &[], retry)
        })?;
        let permit = Arc::new(permit);
        let mut pieces = request.into_inner();
        let first = next_piece(&mut pieces).await?.ok_or_else(truncated)?;
        let cluster = self.context.cluster();
        let header =
            Header::decode(&first, &cluster).map_err(|error| snapshot_error_status(&error))?;
        let leader = header.vote.leader_id.node_id;
        if leader != member.as_u64() || !header.vote.committed {
            return Err(denied("only the leader can send snapshots, under its own ID"));
        }
        let metrics = self.context.leadership.raft.metrics().borrow().clone();
        // Ignore a snapshot from a deposed leader, or one that is already applied.
        if metrics.vote > header.vote || metrics.last_applied >= Some(header.last) {
            let message = encode_vote(&metrics.vote).into();
            return Ok(Response::new(pb::StreamSnapshotResponse { message }));
        }
        tracing::info!(%member, last = %header.last, "receiving a snapshot");
        let received = self.receive(header, &first, &mut pieces, &permit).await;
        let answer = match received {
            Ok(received) => self.install(received).await,
            Err(status) => Err(status),
        };
        if let Err(status) = &answer {
            tracing::warn!(%member, %status, "cannot install a snapshot");
        }
        // Remove leftover staged rows before the next snapshot, unless Raft still holds this one and may install it.
        if let Some(permit) = Arc::into_inner(permit) {
            let store = Arc::clone(&self.store);
            run_blocking(move || {
                let _permit = permit;
                Ok(store.drop_other_generation()?)
            })
            .await?;
        }
        answer
    }
}

impl Snapshots {
    pub(crate) fn new(
        prober: Prober,
        store: Arc<Store>,
        recent: Arc<Recent>,
        hashes: Arc<StateHashes>,
    ) -> Self {
        let context = prober.context().clone();
        Self { prober, context, store, recent, hashes, receive_slot: Arc::new(Semaphore::new(1)) }
    }

    async fn receive(
        &self,
        header: Header,
        first: &[u8],
        pieces: &mut Pieces,
        permit: &Arc<OwnedSemaphorePermit>,
    ) -> Result<Received, Status> {
        let (store, permit, first) = (Arc::clone(&self.store), Arc::clone(permit), first.to_vec());
        let started = run_blocking(move || Receiving::begin(&store, header, &first, permit));
        let mut receiving = started.await?;
        loop {
            let piece = next_piece(pieces).await?.ok_or_else(truncated)?;
            let stored = run_blocking(move || {
                let ended = receiving.take(&piece)?;
                Ok((receiving, ended))
            });
            let ended;
            (receiving, ended) = stored.await?;
            if ended {
                break;
            }
        }
        if next_piece(pieces).await?.is_some() {
            return Err(snapshot_error_status(&SnapshotError::Damaged(
                "unexpected data after the end",
            )));
        }
        run_blocking(move || receiving.finish()).await
    }

    async fn install(
        &self,
        received: Received,
    ) -> Result<Response<pb::StreamSnapshotResponse>, Status> {
        let (meta, vote) = (received.header().meta(), received.header().vote);
        let snapshot = Snapshot { meta, snapshot: Box::new(SnapshotData::Received(received)) };
        let installed = self.context.leadership.raft.install_full_snapshot(vote, snapshot);
        match timeout(INSTALL_TIMEOUT, installed).await {
            Ok(Ok(answer)) => {
                let message = encode_vote(&answer.vote).into();
                Ok(Response::new(pb::StreamSnapshotResponse { message }))
            }
            Ok(Err(_)) | Err(_) => Err(stopping()),
        }
    }
}

async fn next_piece(pieces: &mut Pieces) -> Result<Option<bytes::Bytes>, Status> {
    match timeout(PIECE_TIMEOUT, pieces.message()).await {
        Ok(piece) => Ok(piece?.map(|piece| piece.message)),
        Err(_) => {
            let text = "timed out waiting for the next part of the snapshot";
            Err(status(Code::DeadlineExceeded, Reason::SnapshotStalled, text, &[]))
        }
    }
}

fn snapshot_error_status(error: &SnapshotError) -> Status {
    let (code, reason) = match error {
        SnapshotError::Version(_) | SnapshotError::LaterState(_) => {
            (Code::Unimplemented, Reason::SnapshotVersion)
        }
        SnapshotError::Foreign(_) => (Code::FailedPrecondition, Reason::SnapshotForeign),
        SnapshotError::Malformed(_) | SnapshotError::Damaged(_) => {
            (Code::InvalidArgument, Reason::SnapshotDamaged)
        }
        SnapshotError::Store(_) => (Code::Internal, Reason::StoreFailed),
    };
    status(code, reason, &error.to_string(), &[])
}

/// Runs a step of snapshot reception on a blocking thread.
async fn run_blocking<T: Send + 'static>(
    step: impl FnOnce() -> Result<T, SnapshotError> + Send + 'static,
) -> Result<T, Status> {
    reading(move || step().map_err(|error| snapshot_error_status(&error))).await
}
