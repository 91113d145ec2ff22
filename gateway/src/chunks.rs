//! The gateway's chunk service: authentication, request limits and admission control. `coffer_replication` distributes
//! the calls over storage nodes. Clients do not trust the gateway and verify every chunk again.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coffer_files_api::TrafficCounters;
use coffer_model::chunk::{ChunkError, SEALED_BYTES_MAX, SealedChunk};
use coffer_model::id::ChunkId;
use coffer_proto::v1::chunk_service_server::ChunkService;
use coffer_proto::{CHUNK_BYTES_PER_CALL, CHUNKS_PER_CALL, InPieces, RENEWALS_PER_CALL, v1 as pb};
use coffer_replication::{Check, Failure, Replicator};
use coffer_service::grpc::caller::mark_rejected_downstream;
use coffer_service::grpc::pace::hold_until_consumed;
use coffer_service::grpc::pieces::attach;
use coffer_service::grpc::server::is_remote;
use coffer_service::grpc::status::{Reason, status, status_with_retry};
use coffer_service::observe::audit::note;
use coffer_service::observe::metrics::Metrics;
use coffer_service::process::shutdown::Shutdown;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Code, Request, Response, Status};

use crate::authenticator::Authenticator;
use crate::cluster::Cluster;

/// Retry hint when the gateway is overloaded.
const OVERLOAD_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The budget for responses that clients have not read yet, as a multiple of the in-flight budget. It is separate so
/// that slow readers delay only each other.
const UNREAD_BUDGET_FACTOR: usize = 4;
/// Minimum charge of a call against the in-flight budget.
const CALL_BYTES_MIN: usize = 4 << 10;

pub(crate) struct Chunks {
    cluster: Arc<Cluster>,
    authenticator: Arc<Authenticator>,
    in_flight: Arc<Semaphore>,
    unread: Arc<Semaphore>,
    served: Arc<TrafficCounters>,
    shutdown: Shutdown,
}

impl Chunks {
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        authenticator: Arc<Authenticator>,
        in_flight_bytes: u64,
        served: Arc<TrafficCounters>,
        shutdown: Shutdown,
    ) -> Self {
        let permits = usize::try_from(in_flight_bytes).unwrap_or(Semaphore::MAX_PERMITS);
        let bound = |permits: usize| Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)));
        let unread = bound(permits.saturating_mul(UNREAD_BUDGET_FACTOR));
        Self { cluster, authenticator, in_flight: bound(permits), unread, served, shutdown }
    }

    /// Exports the use of the in-flight budget as metrics.
    pub(crate) fn show_in(&self, metrics: &Metrics) {
        let in_flight = Arc::clone(&self.in_flight);
        let total_permits = in_flight.available_permits();
        metrics.limit("chunk_bytes", move || {
            (total_permits.saturating_sub(in_flight.available_permits()), total_permits)
        });
    }

    /// Converts a failure to a status. If the nodes have a newer layout, refreshes the view and asks the caller to
    /// retry.
    async fn failure_status(&self, failure: Failure) -> Status {
        match failure {
            Failure::Refused(status) => {
                mark_rejected_downstream();
                *status
            }
            Failure::Moved => {
                if let Err(error) = self.cluster.refresh().await {
                    tracing::debug!(%error, "cannot refresh the cluster view");
                }
                let message = "the storage layout has changed; try again";
                status_with_retry(
                    Code::Unavailable,
                    Reason::LayoutChanged,
                    message,
                    &[],
                    OVERLOAD_RETRY_DELAY,
                )
            }
        }
    }

    /// Reserves `bytes` of the in-flight budget, or fails with a retry hint.
    fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Status> {
        try_reserve(&self.in_flight, bytes)
    }
}

fn try_reserve(bound: &Arc<Semaphore>, bytes: usize) -> Result<OwnedSemaphorePermit, Status> {
    let permits = u32::try_from(bytes.max(CALL_BYTES_MIN)).unwrap_or(u32::MAX);
    Arc::clone(bound).try_acquire_many_owned(permits).map_err(|_| {
        let message = "the gateway is overloaded; try again shortly";
        status_with_retry(
            Code::ResourceExhausted,
            Reason::Overloaded,
            message,
            &[],
            OVERLOAD_RETRY_DELAY,
        )
    })
}

fn invalid(reason: Reason, message: &str) -> Status {
    status(Code::InvalidArgument, reason, message, &[])
}

fn parse_ids(ids: &[Bytes], max: usize) -> Result<Vec<ChunkId>, Status> {
    if ids.len() > max {
        return Err(invalid(
            Reason::TooManyChunks,
            &format!("at most {max} chunks are allowed per call"),
        ));
    }
    let parsed: Result<Vec<ChunkId>, _> =
        ids.iter().map(|id| ChunkId::try_from(id.as_ref())).collect();
    parsed.map_err(|_| invalid(Reason::ChunkIdInvalid, "a chunk ID must be 32 bytes"))
}

#[tonic::async_trait]
impl ChunkService for Chunks {
    async fn put_chunks(
        &self,
        request: Request<pb::PutChunksRequest>,
    ) -> Result<Response<pb::PutChunksResponse>, Status> {
        let proof = self.authenticator.admit(&request)?;
        let (count, is_remote) = (request.get_ref().chunks.len(), is_remote(&request));
        note(&request, |subject| subject.object = Some(format!("{count} chunks")));
        let pb::PutChunksRequest { ticket, chunks, .. } = request.into_inner();
        let bytes: usize = chunks.iter().map(Bytes::len).sum();
        if chunks.len() > CHUNKS_PER_CALL || bytes > CHUNK_BYTES_PER_CALL + SEALED_BYTES_MAX {
            return Err(invalid(
                Reason::TooManyChunks,
                "at most 256 chunks and 4 MiB are allowed per call",
            ));
        }
        let permit = Arc::new(self.reserve(bytes)?);
        if is_remote {
            self.served.take(bytes);
        }
        let chunks_with_ids: Vec<(ChunkId, Bytes)> = chunks
            .into_iter()
            .map(|bytes| SealedChunk::hash(bytes).map(|chunk| (chunk.id(), chunk.into_bytes())))
            .collect::<Result<_, ChunkError>>()
            .map_err(|error| invalid(Reason::ChunkTooLarge, &error.to_string()))?;
        let view = self.cluster.view()?;
        let replicator = Replicator { view: &view, proof: &proof };
        match replicator.put(&ticket, &chunks_with_ids, &self.shutdown, permit).await {
            Ok(stored) => Ok(Response::new(pb::PutChunksResponse { stored })),
            Err(failure) => Err(self.failure_status(failure).await),
        }
    }

    async fn get_chunks(
        &self,
        request: Request<pb::GetChunksRequest>,
    ) -> Result<Response<pb::GetChunksResponse>, Status> {
        let (proof, is_remote) = (self.authenticator.admit(&request)?, is_remote(&request));
        let count = request.get_ref().chunk_ids.len();
        note(&request, |subject| subject.object = Some(format!("{count} chunks")));
        let pb::GetChunksRequest { ticket, chunk_ids } = request.into_inner();
        let ids = parse_ids(&chunk_ids, CHUNKS_PER_CALL)?;
        let bytes = ids.len().saturating_mul(SEALED_BYTES_MAX).min(CHUNK_BYTES_PER_CALL);
        let _permit = self.reserve(bytes)?;
        let unread = try_reserve(&self.unread, bytes)?;
        let view = self.cluster.view()?;
        let replicator = Replicator { view: &view, proof: &proof };
        let found = match replicator.get(&ticket, &ids, Check::Here).await {
            Ok(found) => found,
            Err(failure) => return Err(self.failure_status(failure).await),
        };
        if is_remote {
            self.served.add_sent(found.iter().map(|chunk| chunk.len()).sum());
        }
        let fetched = chunk_ids
            .into_iter()
            .zip(found)
            .map(|(chunk_id, data)| pb::Fetched { chunk_id, data })
            .collect();
        let mut response = Response::new(pb::GetChunksResponse { fetched });
        let pieces = response.get_ref().in_pieces();
        attach(response.extensions_mut(), pieces);
        hold_until_consumed(response.extensions_mut(), unread);
        Ok(response)
    }

    async fn renew_receipts(
        &self,
        request: Request<pb::RenewReceiptsRequest>,
    ) -> Result<Response<pb::RenewReceiptsResponse>, Status> {
        let proof = self.authenticator.admit(&request)?;
        let count = request.get_ref().chunk_ids.len();
        note(&request, |subject| subject.object = Some(format!("{count} chunks")));
        let pb::RenewReceiptsRequest { ticket, chunk_ids } = request.into_inner();
        let ids = parse_ids(&chunk_ids, RENEWALS_PER_CALL)?;
        let permit = Arc::new(self.reserve(ids.len() * 512)?);
        let view = self.cluster.view()?;
        let replicator = Replicator { view: &view, proof: &proof };
        match replicator.renew(&ticket, &ids, &self.shutdown, permit).await {
            Ok(response) => Ok(Response::new(response)),
            Err(failure) => Err(self.failure_status(failure).await),
        }
    }
}
