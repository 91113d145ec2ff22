//! The node's gRPC services: chunk calls for ticket holders, and replica transfer for other nodes and backups.

use std::sync::Arc;

use bytes::Bytes;
use coffer_model::backup::BackupGrant;
use coffer_model::chunk::{ChunkError, SEALED_BYTES_MAX, SealedChunk};
use coffer_model::encoding::decode;
use coffer_model::id::{ChunkId, NodeId};
use coffer_model::time::LogTime;
use coffer_proto::internal::sibling_service_server::SiblingService;
use coffer_proto::internal::{
    PullChunksRequest, PullChunksResponse, RestoreChunksRequest, RestoreChunksResponse,
};
use coffer_proto::v1::chunk_service_server::ChunkService;
use coffer_proto::{CHUNK_BYTES_PER_CALL, CHUNKS_PER_CALL, InPieces, RENEWALS_PER_CALL, v1 as pb};
use coffer_service::grpc::pace::hold_until_consumed;
use coffer_service::grpc::pieces::attach;
use coffer_service::grpc::server::calling_process;
use coffer_service::grpc::status::{Reason, status};
use coffer_service::observe::audit::note;
use tokio::sync::Semaphore;
use tonic::{Code, Request, Response, Status};

use crate::callers::{Callers, shrink};
use crate::clock::{LogClock, now_unix_ms};
use crate::cluster::Cluster;
use crate::disk::Disk;
use crate::run::ROLE;
use crate::store::{Store, StoreError, run_blocking};
use coffer_tickets::{Audience, Authorizer, Sessions};

/// Limit on bytes being read from disk concurrently.
const CONCURRENT_READ_BYTES_MAX: usize = 48 << 20;

/// Bytes charged against the in-flight limit for each renewed receipt.
const RENEWAL_BYTES: usize = 512;

/// State shared by the services.
pub(crate) struct ServiceState<D: Disk> {
    pub(crate) store: Store<D>,
    pub(crate) authorizer: Authorizer,
    pub(crate) clock: Arc<LogClock>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) node: NodeId,
    read_permits: Arc<Semaphore>,
}

impl<D: Disk> ServiceState<D> {
    pub(crate) fn new(
        store: Store<D>,
        clock: Arc<LogClock>,
        cluster: Arc<Cluster>,
        sessions: Arc<Sessions>,
        node: NodeId,
    ) -> Self {
        let read_permits = Arc::new(Semaphore::new(CONCURRENT_READ_BYTES_MAX));
        let audience = Audience { cluster: *cluster.id(), proofs: *cluster.id() };
        let (keys, present) = (Arc::clone(&cluster), Arc::clone(&clock));
        let authorizer = Authorizer::new(audience, keys, sessions, move || present.present());
        Self { store, authorizer, clock, cluster, node, read_permits }
    }

    /// Fails if the members do not recognise this node.
    fn check_membership(&self) -> Result<(), Status> {
        if !self.cluster.is_unknown() {
            return Ok(());
        }
        let message = "this storage node was removed from the cluster";
        Err(status(Code::PermissionDenied, Reason::NotInDescriptor, message, &[]))
    }

    /// Checks that the chunks are assigned to this node. Skipped if the caller's layout version is 0 or newer than the
    /// node's.
    fn check_placement(
        &self,
        chunks: &[SealedChunk<Bytes>],
        layout_version: u64,
    ) -> Result<(), Status> {
        let view = self.cluster.view();
        let is_checked = layout_version > 0 && layout_version <= view.layout_version();
        if !is_checked || chunks.iter().all(|chunk| view.assigns(self.node, &chunk.id())) {
            return Ok(());
        }
        let message = "the layout does not assign these chunks to this storage node";
        Err(status(Code::FailedPrecondition, Reason::NotAHolder, message, &[]))
    }

    /// Admits a backup process with a valid grant from a member.
    fn admit_backup<T>(&self, request: &Request<T>, grant: &[u8]) -> Result<(), Status> {
        let (cluster, descriptor) = (self.cluster.id(), self.cluster.view().descriptor);
        let granted = decode::<BackupGrant>("grant", grant).ok().zip(calling_process(request));
        if granted.is_some_and(|(grant, caller)| {
            grant.admits(cluster, &descriptor, &caller.to_string(), now_unix_ms())
        }) {
            return Ok(());
        }
        Err(status(
            Code::PermissionDenied,
            Reason::NotABackup,
            "the backup grant is invalid or has expired",
            &[],
        ))
    }

    /// The lease expiry for a chunk stored now.
    fn keep_until(&self) -> Result<LogTime, Status> {
        let now = self.clock.now().ok_or_else(not_ready)?;
        Ok(now.plus_ms(self.clock.hold_ms()))
    }

    /// Reads chunks until the response is full. Chunks that are absent or do not fit are empty.
    async fn read_all(&self, ids: Vec<ChunkId>) -> Result<Vec<Bytes>, Status> {
        let max = ids.len().saturating_mul(SEALED_BYTES_MAX).min(CHUNK_BYTES_PER_CALL);
        let permits = u32::try_from(max.max(1)).unwrap_or(u32::MAX);
        let permit = Arc::clone(&self.read_permits).acquire_many_owned(permits).await;
        let permit = permit.map_err(|_| Status::unavailable("stopping"))?;
        let store = self.store.clone();
        let read = run_blocking(move || {
            let mut bytes = 0;
            let mut found = Vec::with_capacity(ids.len());
            for id in ids {
                let chunk = if bytes < CHUNK_BYTES_PER_CALL { store.read(&id)? } else { None };
                let chunk = chunk.unwrap_or_default();
                bytes += chunk.len();
                found.push(chunk);
            }
            drop(permit);
            Ok(found)
        });
        read.await.flatten().map_err(store_status)
    }
}

fn store_status(error: StoreError) -> Status {
    let (code, reason) = match &error {
        StoreError::Poisoned(_) => (Code::Unavailable, Reason::StorePoisoned),
        StoreError::Stopping => (Code::Unavailable, Reason::Stopping),
        // No retry hint: waiting does not free space.
        StoreError::Full => (Code::ResourceExhausted, Reason::DiskFull),
        StoreError::CapacityFull => (Code::ResourceExhausted, Reason::CapacityFull),
        StoreError::TooManyFiles => (Code::Unavailable, Reason::Overloaded),
        StoreError::Disk(_) | StoreError::NotReadBack => (Code::Unavailable, Reason::DiskFailed),
        StoreError::Damaged(_) => (Code::DataLoss, Reason::StoreDamaged),
    };
    status(code, reason, &error.to_string(), &[])
}

fn not_ready() -> Status {
    let message = "this storage node has not reached the metadata members yet";
    status(Code::Unavailable, Reason::NotReady, message, &[])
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

/// Checks the limits on the chunks of one call, and returns their total size.
fn checked_bytes(chunks: &[Bytes]) -> Result<usize, Status> {
    let bytes: usize = chunks.iter().map(Bytes::len).sum();
    if chunks.len() > CHUNKS_PER_CALL || bytes > CHUNK_BYTES_PER_CALL + SEALED_BYTES_MAX {
        return Err(invalid(
            Reason::TooManyChunks,
            "at most 256 chunks and 4 MiB are allowed per call",
        ));
    }
    if chunks.iter().any(Bytes::is_empty) {
        // In a response, an empty chunk would look absent.
        return Err(invalid(Reason::ChunkEmpty, "a chunk must not be empty"));
    }
    Ok(bytes)
}

/// Records the number of chunks in the call's audit event.
fn audit_chunk_count<T>(request: &Request<T>, chunks: usize) {
    note(request, |subject| subject.object = Some(format!("{chunks} chunks")));
}

/// Builds a response whose chunks are sent without copying.
fn in_pieces<M: InPieces>(message: M) -> Response<M> {
    let mut response = Response::new(message);
    let pieces = response.get_ref().in_pieces();
    attach(response.extensions_mut(), pieces);
    response
}

/// Hashes chunks on a blocking thread.
pub(crate) async fn hash_all(chunks: Vec<Bytes>) -> Result<Vec<SealedChunk<Bytes>>, Status> {
    let hashed = run_blocking(move || {
        chunks.into_iter().map(SealedChunk::hash).collect::<Result<Vec<_>, ChunkError>>()
    });
    let hashed = hashed.await.map_err(store_status)?;
    hashed.map_err(|error| invalid(Reason::ChunkTooLarge, &error.to_string()))
}

/// The tonic service for one caller type.
pub(crate) struct Service<D: Disk>(pub(crate) Arc<ServiceState<D>>, pub(crate) Callers);

impl<D: Disk> Clone for Service<D> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0), self.1.clone())
    }
}

#[tonic::async_trait]
impl<D: Disk> ChunkService for Service<D> {
    async fn put_chunks(
        &self,
        request: Request<pb::PutChunksRequest>,
    ) -> Result<Response<pb::PutChunksResponse>, Status> {
        audit_chunk_count(&request, request.get_ref().chunks.len());
        self.0.check_membership()?;
        let admitted = self.0.authorizer.admit(&request, &request.get_ref().ticket).await?;
        let pb::PutChunksRequest { chunks, layout_version, .. } = request.into_inner();
        let bytes = checked_bytes(&chunks)?;
        let _permit = self.1.reserve(bytes)?;
        let keep_until = self.0.keep_until()?;
        let chunks = hash_all(chunks).await?;
        self.0.check_placement(&chunks, layout_version)?;
        admitted.write(bytes as u64)?;
        self.1.count_call();
        self.1.count_stored(bytes);
        let ids: Vec<ChunkId> = chunks.iter().map(SealedChunk::id).collect();
        let receipts = self.0.store.put(chunks, keep_until).await.map_err(store_status)?;
        let stored =
            ids.iter().zip(receipts).map(|(id, receipt)| stored(id, Some(receipt))).collect();
        Ok(Response::new(pb::PutChunksResponse { stored }))
    }

    async fn get_chunks(
        &self,
        request: Request<pb::GetChunksRequest>,
    ) -> Result<Response<pb::GetChunksResponse>, Status> {
        audit_chunk_count(&request, request.get_ref().chunk_ids.len());
        self.0.check_membership()?;
        let admitted = self.0.authorizer.admit(&request, &request.get_ref().ticket).await?;
        let chunk_ids = request.into_inner().chunk_ids;
        let ids = parse_ids(&chunk_ids, CHUNKS_PER_CALL)?;
        admitted.read(&ids)?;
        let max = ids.len().saturating_mul(SEALED_BYTES_MAX).min(CHUNK_BYTES_PER_CALL);
        let _permit = self.1.reserve(max)?;
        let mut unread = self.1.unread(max)?;
        let found = self.0.read_all(ids).await?;
        let bytes = found.iter().map(Bytes::len).sum();
        shrink(&mut unread, bytes);
        self.1.count_call();
        self.1.count_served(bytes);
        let fetched = chunk_ids
            .into_iter()
            .zip(found)
            .map(|(chunk_id, data)| pb::Fetched { chunk_id, data })
            .collect();
        let mut response = in_pieces(pb::GetChunksResponse { fetched });
        hold_until_consumed(response.extensions_mut(), unread);
        Ok(response)
    }

    async fn renew_receipts(
        &self,
        request: Request<pb::RenewReceiptsRequest>,
    ) -> Result<Response<pb::RenewReceiptsResponse>, Status> {
        audit_chunk_count(&request, request.get_ref().chunk_ids.len());
        self.0.check_membership()?;
        let admitted = self.0.authorizer.admit(&request, &request.get_ref().ticket).await?;
        // A renewal stores no bytes but needs a write ticket.
        admitted.write(0)?;
        let ids = parse_ids(&request.get_ref().chunk_ids, RENEWALS_PER_CALL)?;
        let _permit = self.1.reserve(ids.len().saturating_mul(RENEWAL_BYTES))?;
        self.1.count_call();
        let keep_until = self.0.keep_until()?;
        let receipts = self.0.store.extend(ids.clone(), keep_until).await.map_err(store_status)?;
        let stored = ids.iter().zip(receipts).map(|(id, receipt)| stored(id, receipt)).collect();
        Ok(Response::new(pb::RenewReceiptsResponse { stored, unknown: Vec::new() }))
    }
}

fn stored(id: &ChunkId, receipt: Option<Vec<u8>>) -> pb::Stored {
    pb::Stored {
        chunk_id: Bytes::copy_from_slice(id.as_bytes()),
        receipts: receipt.into_iter().map(Bytes::from).collect(),
    }
}

#[tonic::async_trait]
impl<D: Disk> SiblingService for Service<D> {
    async fn restore_chunks(
        &self,
        request: Request<RestoreChunksRequest>,
    ) -> Result<Response<RestoreChunksResponse>, Status> {
        audit_chunk_count(&request, request.get_ref().chunks.len());
        self.0.check_membership()?;
        self.0.admit_backup(&request, &request.get_ref().grant)?;
        let chunks = request.into_inner().chunks;
        checked_bytes(&chunks)?;
        self.0
            .store
            .put(hash_all(chunks).await?, self.0.keep_until()?)
            .await
            .map_err(store_status)?;
        Ok(Response::new(RestoreChunksResponse {}))
    }

    async fn pull_chunks(
        &self,
        request: Request<PullChunksRequest>,
    ) -> Result<Response<PullChunksResponse>, Status> {
        audit_chunk_count(&request, request.get_ref().chunk_ids.len());
        self.0.check_membership()?;
        if !request.get_ref().grant.is_empty() {
            self.0.admit_backup(&request, &request.get_ref().grant)?;
            let chunks =
                self.0.read_all(parse_ids(&request.get_ref().chunk_ids, CHUNKS_PER_CALL)?).await?;
            return Ok(in_pieces(PullChunksResponse { chunks }));
        }
        let view = self.0.cluster.view();
        let sibling = calling_process(&request);
        // The simulated network identifies callers without certificates.
        #[cfg(test)]
        let sibling = sibling.or_else(|| request.extensions().get());
        let sibling = sibling
            .filter(|peer| peer.role() == ROLE)
            .map(|peer| NodeId::from_bytes(*peer.id()))
            .filter(|id| view.names(*id));
        let denied =
            |message: &str| status(Code::PermissionDenied, Reason::NotASibling, message, &[]);
        let Some(sibling) = sibling else {
            tracing::warn!(
                "rejected a replication request from a caller that is not a storage node of this cluster"
            );
            return Err(denied("only storage nodes of this cluster may request replicas"));
        };
        let ids = parse_ids(&request.get_ref().chunk_ids, CHUNKS_PER_CALL)?;
        if view.layout().is_none() {
            return Err(not_ready());
        }
        if !ids.iter().all(|id| view.assigns(sibling, id)) {
            return Err(denied("no layout assigns these chunks to the calling node"));
        }
        let chunks = self.0.read_all(ids).await?;
        Ok(in_pieces(PullChunksResponse { chunks }))
    }
}

#[cfg(test)]
mod tests;
