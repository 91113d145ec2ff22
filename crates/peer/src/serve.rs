//! The peer's chunk service: serves one chunk per call to authorised readers, and rejects uploads.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coffer_client::{ChunkCache, RateLimit};
use coffer_model::id::{ChunkId, PrincipalId};
use coffer_proto::v1 as pb;
use coffer_proto::v1::chunk_service_server::ChunkService;
use coffer_service::grpc::status::{Reason, status, status_with_retry};
use coffer_tickets::Authorizer;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Request, Response, Status};

/// Maximum concurrent chunk reads; each takes 1 MiB of memory.
pub(crate) const READS_MAX: usize = 32;
/// Maximum wait for a read permit and the rate limit. With the two-second session confirmation, a revoked caller is
/// served for at most five seconds.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(3);
/// Retry hint for an overloaded caller.
const OVERLOAD_RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct PeerChunks {
    pub(crate) authorizer: Authorizer,
    pub(crate) caches: Vec<Arc<ChunkCache>>,
    /// If set, only this user is served.
    pub(crate) only: Option<PrincipalId>,
    pub(crate) limit: RateLimit,
    pub(crate) reading: Arc<Semaphore>,
}

fn overloaded() -> Status {
    let text = "this peer is at its upload limit; try another source";
    status_with_retry(Code::ResourceExhausted, Reason::Overloaded, text, &[], OVERLOAD_RETRY_DELAY)
}

fn unsupported() -> Status {
    status(Code::Unimplemented, Reason::Unsupported, "peers do not accept uploads", &[])
}

#[tonic::async_trait]
impl ChunkService for PeerChunks {
    async fn put_chunks(
        &self,
        _: Request<pb::PutChunksRequest>,
    ) -> Result<Response<pb::PutChunksResponse>, Status> {
        Err(unsupported())
    }

    async fn get_chunks(
        &self,
        request: Request<pb::GetChunksRequest>,
    ) -> Result<Response<pb::GetChunksResponse>, Status> {
        let admitted = self.authorizer.admit(&request, &request.get_ref().ticket).await?;
        if self.only.is_some_and(|only| only != admitted.principal()) {
            let text = "this peer serves only its own user";
            return Err(status(Code::PermissionDenied, Reason::Denied, text, &[]));
        }
        let [chunk_id] = &request.get_ref().chunk_ids[..] else {
            let text = "a peer serves one chunk per call";
            return Err(status(Code::InvalidArgument, Reason::TooManyChunks, text, &[]));
        };
        let id = ChunkId::try_from(&chunk_id[..]).map_err(|_| {
            status(
                Code::InvalidArgument,
                Reason::ChunkIdInvalid,
                "a chunk ID must be 32 bytes",
                &[],
            )
        })?;
        admitted.read(&[id])?;
        let deadline = Instant::now() + QUEUE_TIMEOUT;
        let reading = timeout_at(deadline, Arc::clone(&self.reading).acquire_owned()).await;
        let Ok(Ok(_reading)) = reading else { return Err(overloaded()) };
        let caches = self.caches.clone();
        let found =
            tokio::task::spawn_blocking(move || caches.iter().find_map(|cache| cache.get(&id)));
        let data = found.await.map_err(|_| overloaded())?.unwrap_or_default();
        let bytes = u32::try_from(data.len()).unwrap_or(u32::MAX);
        if !self.limit.wait_at_most(bytes, deadline.duration_since(Instant::now())).await {
            return Err(overloaded());
        }
        let fetched = vec![pb::Fetched { chunk_id: chunk_id.clone(), data: Bytes::from(data) }];
        Ok(Response::new(pb::GetChunksResponse { fetched }))
    }

    async fn renew_receipts(
        &self,
        _: Request<pb::RenewReceiptsRequest>,
    ) -> Result<Response<pb::RenewReceiptsResponse>, Status> {
        Err(unsupported())
    }
}
