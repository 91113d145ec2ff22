//! The engine's way to the cluster from inside a gateway: the same handlers that answer the sealed API,
//! called without a connection in between. What they check they check here too.

use std::sync::Arc;

use coffer_client::transport::{Answer, Credentials, Repeats, is_single_attempt, with_proof};
use coffer_client::{Engine, PeerEvents, PeersTransport, Pinned, StateDir, Transport};
use coffer_model::answer::Method;
use coffer_model::descriptor::SignedDescriptor;
use coffer_model::id::{ChunkId, ClusterId};
use coffer_proto::v1 as pb;
use coffer_proto::v1::admin_service_server::AdminService;
use coffer_proto::v1::audit_service_server::AuditService;
use coffer_proto::v1::chunk_service_server::ChunkService;
use coffer_proto::v1::directory_service_server::DirectoryService;
use coffer_proto::v1::login_service_server::LoginService;
use coffer_service::grpc::status::{reason_of, status};
use tonic::{Code, Request, Response, Status};

use crate::chunks::Chunks;
use crate::members::Members;

/// The client engine for the files API. It keeps nothing of a user on this machine's disk.
pub(crate) fn engine(
    cluster: ClusterId,
    descriptor: SignedDescriptor,
    members: Arc<Members>,
    chunks: Arc<Chunks>,
) -> Engine {
    // There is no connection, and so no server to authenticate.
    let pinned = Pinned {
        cluster,
        server: String::new(),
        server_name: String::new(),
        authorities: Vec::new(),
        descriptor,
        successors: Vec::new(),
    };
    let transport = InProcess { members, chunks, repeats: Repeats::default() };
    Engine::over(Arc::new(transport), pinned, StateDir::nowhere())
}

/// This gateway's own sealed API.
struct InProcess {
    members: Arc<Members>,
    chunks: Arc<Chunks>,
    repeats: Repeats,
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
        self.repeats
            .call(|| {
                let answer = send(with_proof(session, message.clone()));
                async move { answer.await.map(Response::into_inner) }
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
        self.repeats
            .call_with_chunks(|| {
                let answer = send(with_proof(Some(session), message.clone()));
                async move { answer.await.map(Response::into_inner) }
            })
            .await
    }

    /// A step of a login. Too many of them are refused at once: whoever waits here keeps others waiting.
    async fn login_step<M: Clone, R, F>(
        &self,
        message: M,
        send: impl Fn(Request<M>) -> F,
    ) -> Result<R, Status>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        self.call(None, message, |request| {
            let answer = send(request);
            async move { answer.await.map_err(without_hint) }
        })
        .await
    }
}

/// A refusal for too many attempts is final here; the caller gets a hint of the gateway's own.
fn without_hint(refused: Status) -> Status {
    let too_many = reason_of(&refused).is_some_and(|reason| reason.code == "TOO_MANY_ATTEMPTS");
    if refused.code() == Code::ResourceExhausted && too_many {
        return status(refused.code(), "TOO_MANY_ATTEMPTS", refused.message(), &[]);
    }
    refused
}

/// What users in gateway custody see of people's machines. They have none themselves.
impl PeersTransport for InProcess {
    fn is_on_loopback(&self) -> bool {
        false
    }

    fn heartbeat<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::HeartbeatRequest,
    ) -> Answer<'a, pb::HeartbeatResponse> {
        Box::pin(self.call(Some(session), request, |request| self.members.heartbeat(request)))
    }

    fn list_peers<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::ListPeersRequest,
    ) -> Answer<'a, pb::ListPeersResponse> {
        Box::pin(self.call(Some(session), request, |request| self.members.list_peers(request)))
    }

    fn watch_peers<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::WatchPeersRequest,
    ) -> Answer<'a, PeerEvents> {
        Box::pin(self.call(Some(session), request, |request| self.members.watch_peers(request)))
    }

    fn find_sources<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::FindSourcesRequest,
    ) -> Answer<'a, pb::FindSourcesResponse> {
        Box::pin(self.call(Some(session), request, |request| self.members.find_sources(request)))
    }

    fn check_sessions<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::CheckSessionsRequest,
    ) -> Answer<'a, pb::CheckSessionsResponse> {
        Box::pin(self.call(Some(session), request, |request| self.members.check_sessions(request)))
    }

    fn notify<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::NotifyRequest,
    ) -> Answer<'a, pb::NotifyResponse> {
        Box::pin(self.call(Some(session), request, |request| self.members.notify(request)))
    }
}

impl Transport for InProcess {
    fn ask<'a>(
        &'a self,
        session: Option<&'a Credentials>,
        method: Method,
        request: pb::AskRequest,
    ) -> Answer<'a, pb::AskResponse> {
        if is_single_attempt(method, &request) {
            let answer = self.members.relay(with_proof(session, request));
            return Box::pin(async move { answer.await.map(Response::into_inner) });
        }
        Box::pin(self.call(session, request, |request| self.members.relay(request)))
    }

    fn submit<'a>(
        &'a self,
        session: Option<&'a Credentials>,
        request: pb::SubmitRequest,
    ) -> Answer<'a, pb::SubmitResponse> {
        Box::pin(self.call(session, request, |request| self.members.submit(request)))
    }

    fn read<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::ReadRequest,
    ) -> Answer<'a, pb::ReadResponse> {
        Box::pin(self.call(Some(session), request, |request| self.members.read(request)))
    }

    fn list<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::ListRequest,
    ) -> Answer<'a, pb::ListResponse> {
        Box::pin(self.call(Some(session), request, |request| self.members.list(request)))
    }

    fn list_versions<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::ListVersionsRequest,
    ) -> Answer<'a, pb::ListVersionsResponse> {
        Box::pin(self.call(Some(session), request, |request| self.members.list_versions(request)))
    }

    fn issue_write_ticket<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::IssueWriteTicketRequest,
    ) -> Answer<'a, pb::IssueWriteTicketResponse> {
        Box::pin(
            self.call(Some(session), request, |request| self.members.issue_write_ticket(request)),
        )
    }

    fn start_registration(
        &self,
        request: pb::StartRegistrationRequest,
    ) -> Answer<'_, pb::StartRegistrationResponse> {
        Box::pin(self.login_step(request, |request| self.members.start_registration(request)))
    }

    fn start_login(&self, request: pb::StartLoginRequest) -> Answer<'_, pb::StartLoginResponse> {
        Box::pin(self.login_step(request, |request| self.members.start_login(request)))
    }

    fn finish_login(&self, request: pb::FinishLoginRequest) -> Answer<'_, pb::FinishLoginResponse> {
        Box::pin(self.login_step(request, |request| self.members.finish_login(request)))
    }

    fn get_keyring(&self, request: pb::GetKeyringRequest) -> Answer<'_, pb::GetKeyringResponse> {
        Box::pin(self.call(None, request, |request| self.members.get_keyring(request)))
    }

    fn get_sealed_session(
        &self,
        request: pb::GetSealedSessionRequest,
    ) -> Answer<'_, pb::GetSealedSessionResponse> {
        Box::pin(self.call(None, request, |request| self.members.get_sealed_session(request)))
    }

    fn get_descriptor(
        &self,
        request: pb::GetDescriptorRequest,
    ) -> Answer<'_, pb::GetDescriptorResponse> {
        Box::pin(self.call(None, request, |request| self.members.get_descriptor(request)))
    }

    fn get_status(&self) -> Answer<'_, pb::GetStatusResponse> {
        Box::pin(
            self.call(None, pb::GetStatusRequest {}, |request| self.members.get_status(request)),
        )
    }

    fn find_home<'a>(
        &'a self,
        session: Option<&'a Credentials>,
        request: pb::FindHomeRequest,
    ) -> Answer<'a, pb::FindHomeResponse> {
        Box::pin(self.call(session, request, |request| self.members.find_home(request)))
    }

    fn list_events<'a>(
        &'a self,
        session: Option<&'a Credentials>,
        request: pb::ListEventsRequest,
    ) -> Answer<'a, pb::ListEventsResponse> {
        Box::pin(self.call(session, request, |request| self.members.list_events(request)))
    }

    fn list_findings<'a>(
        &'a self,
        session: Option<&'a Credentials>,
        request: pb::ListFindingsRequest,
    ) -> Answer<'a, pb::ListFindingsResponse> {
        Box::pin(self.call(session, request, |request| self.members.list_findings(request)))
    }

    fn watch_file<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::WatchFileRequest,
    ) -> Answer<'a, pb::WatchFileResponse> {
        Box::pin(self.call(Some(session), request, |request| self.members.watch_file(request)))
    }

    fn report_finding<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::ReportFindingRequest,
    ) -> Answer<'a, pb::ReportFindingResponse> {
        Box::pin(self.call(Some(session), request, |request| self.members.report_finding(request)))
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
