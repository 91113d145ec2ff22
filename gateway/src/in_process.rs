//! In-process transport for the gateway's client engine. It calls the handlers of the encrypted API directly, so the
//! same checks apply.

use std::sync::Arc;

use coffer_client::transport::{Answer, Credentials, RetryPolicy, is_single_attempt, with_proof};
use coffer_client::{Engine, PeerEvents, PeersTransport, Pinned, StateDir, Transport};
use coffer_model::answer::Method;
use coffer_model::descriptor::SignedDescriptor;
use coffer_model::id::{ChunkId, ClusterId};
use coffer_proto::rpcs::Retry;
use coffer_proto::v1::admin_service_server::AdminService;
use coffer_proto::v1::audit_service_server::AuditService;
use coffer_proto::v1::chunk_service_server::ChunkService;
use coffer_proto::v1::directory_service_server::DirectoryService;
use coffer_proto::v1::login_service_server::LoginService;
use coffer_proto::{unary_rpcs, v1 as pb};
use coffer_service::grpc::status::{Reason, known_reason, status};
use tonic::{Code, Request, Response, Status};

use crate::chunks::Chunks;
use crate::members::Members;

/// Creates the client engine for the files API. It stores no user data on disk.
pub(crate) fn engine(
    cluster: ClusterId,
    descriptor: SignedDescriptor,
    members: Arc<Members>,
    chunks: Arc<Chunks>,
) -> Engine {
    // The server fields are empty: an in-process transport has no server to authenticate.
    let pinned = Pinned {
        cluster,
        server: String::new(),
        server_name: String::new(),
        authorities: Vec::new(),
        descriptor,
        successors: Vec::new(),
    };
    let transport = InProcess { members, chunks, retry_policy: RetryPolicy::default() };
    Engine::over(Arc::new(transport), pinned, StateDir::in_memory())
}

/// A transport that calls this gateway's own handlers.
struct InProcess {
    members: Arc<Members>,
    chunks: Arc<Chunks>,
    retry_policy: RetryPolicy,
}

impl InProcess {
    async fn call<M: Clone, R, F>(
        &self,
        session: Option<&Credentials>,
        message: M,
        send: impl Fn(Request<M>) -> F,
    ) -> Result<R, Status>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        self.retry_policy
            .call(|| {
                let response = send(with_proof(session, message.clone()));
                async move { response.await.map(Response::into_inner) }
            })
            .await
    }

    async fn call_with_chunks<M: Clone, R, F>(
        &self,
        session: &Credentials,
        message: M,
        send: impl Fn(Request<M>) -> F,
    ) -> Result<R, Status>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        self.retry_policy
            .call_with_chunks(|| {
                let response = send(with_proof(Some(session), message.clone()));
                async move { response.await.map(Response::into_inner) }
            })
            .await
    }
}

/// Removes the retry hint from a rate-limit error, so that the engine does not retry. The gateway adds its own hint for
/// the caller.
fn strip_retry_hint(error: Status) -> Status {
    let too_many = known_reason(&error) == Some(Reason::TooManyAttempts);
    if error.code() == Code::ResourceExhausted && too_many {
        return status(error.code(), Reason::TooManyAttempts, error.message(), &[]);
    }
    error
}

/// Defines a method that calls the gateway's own handler.
macro_rules! call_handler {
    ($service:ident, $method:ident($request:ident) -> $response:ident, $auth:ident, $retry:ident) => {
        fn $method<'a>(
            &'a self,
            session: Option<&'a Credentials>,
            request: pb::$request,
        ) -> Answer<'a, pb::$response> {
            Box::pin(self.call(session, request, async |request| {
                let response = self.members.$method(request).await;
                if Retry::$retry == Retry::Login {
                    response.map_err(strip_retry_hint)
                } else {
                    response
                }
            }))
        }
    };
}

/// Peer calls for users in gateway custody, who can list peers but cannot run one.
impl PeersTransport for InProcess {
    fn is_on_loopback(&self) -> bool {
        false
    }

    fn watch_peers<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::WatchPeersRequest,
    ) -> Answer<'a, PeerEvents> {
        Box::pin(self.call(Some(session), request, |request| self.members.watch_peers(request)))
    }
}

impl Transport for InProcess {
    unary_rpcs!([directory, login, cluster, admin, audit, peers], call_handler);

    fn ask<'a>(
        &'a self,
        session: Option<&'a Credentials>,
        method: Method,
        request: pb::AskRequest,
    ) -> Answer<'a, pb::AskResponse> {
        if is_single_attempt(method, &request) {
            let response = self.members.relay(with_proof(session, request));
            return Box::pin(async move { response.await.map(Response::into_inner) });
        }
        Box::pin(self.call(session, request, |request| self.members.relay(request)))
    }

    fn peers(&self) -> Option<&dyn PeersTransport> {
        Some(self)
    }

    fn put_chunks<'a>(
        &'a self,
        session: &'a Credentials,
        _: &'a [ChunkId],
        request: pb::PutChunksRequest,
    ) -> Answer<'a, pb::PutChunksResponse> {
        Box::pin(self.call_with_chunks(session, request, |request| self.chunks.put_chunks(request)))
    }

    fn get_chunks<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::GetChunksRequest,
    ) -> Answer<'a, pb::GetChunksResponse> {
        Box::pin(self.call_with_chunks(session, request, |request| self.chunks.get_chunks(request)))
    }

    fn renew_receipts<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::RenewReceiptsRequest,
    ) -> Answer<'a, pb::RenewReceiptsResponse> {
        Box::pin(
            self.call_with_chunks(session, request, |request| self.chunks.renew_receipts(request)),
        )
    }
}
