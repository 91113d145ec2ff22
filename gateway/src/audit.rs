//! The audit log and findings. Calls with a bearer token go to the files API, and all others to the metadata members. The
//! gateway also delivers its own audit events to them.

use std::sync::Arc;

use coffer_files_api::Files;
use coffer_model::encoding::encode;
use coffer_proto::internal::AppendEventsRequest;
use coffer_proto::internal::member_service_client::MemberServiceClient;
use coffer_proto::v1 as pb;
use coffer_proto::v1::audit_service_server::AuditService;
use coffer_service::grpc::status::{Reason, status};
use coffer_service::observe::audit::{Batch, Outbox};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status};

use crate::members::Members;
use crate::peers::has_token;

pub(crate) struct AuditCalls {
    pub(crate) members: Arc<Members>,
    pub(crate) files: Arc<Files>,
}

#[tonic::async_trait]
impl AuditService for AuditCalls {
    async fn list_events(
        &self,
        request: Request<pb::ListEventsRequest>,
    ) -> Result<Response<pb::ListEventsResponse>, Status> {
        if has_token(&request) && request.get_ref().signature.is_none() {
            return self.files.list_events(request).await;
        }
        let pb::ListEventsRequest { path, decision, newest_first, .. } = request.get_ref();
        needs_token(!path.is_empty() || !decision.is_empty() || *newest_first)?;
        self.members.list_events(request).await
    }

    async fn list_findings(
        &self,
        request: Request<pb::ListFindingsRequest>,
    ) -> Result<Response<pb::ListFindingsResponse>, Status> {
        if has_token(&request) && request.get_ref().administrator.is_none() {
            return self.files.list_findings(request).await;
        }
        self.members.list_findings(request).await
    }

    async fn expect_finding(
        &self,
        request: Request<pb::ExpectFindingRequest>,
    ) -> Result<Response<pb::ExpectFindingResponse>, Status> {
        self.members.expect_finding(request).await
    }

    async fn watch_file(
        &self,
        request: Request<pb::WatchFileRequest>,
    ) -> Result<Response<pb::WatchFileResponse>, Status> {
        if has_token(&request) {
            return self.files.watch_file(request).await;
        }
        needs_token(!request.get_ref().path.is_empty())?;
        self.members.watch_file(request).await
    }

    async fn list_watched_files(
        &self,
        request: Request<pb::ListWatchedFilesRequest>,
    ) -> Result<Response<pb::ListWatchedFilesResponse>, Status> {
        self.members.list_watched_files(request).await
    }

    async fn unwatch_file(
        &self,
        request: Request<pb::UnwatchFileRequest>,
    ) -> Result<Response<pb::UnwatchFileResponse>, Status> {
        self.members.unwatch_file(request).await
    }

    async fn report_finding(
        &self,
        request: Request<pb::ReportFindingRequest>,
    ) -> Result<Response<pb::ReportFindingResponse>, Status> {
        self.members.report_finding(request).await
    }
}

/// Rejects a request that has no bearer token but sets fields that only the files API handles. Plaintext paths must not
/// reach the members.
fn needs_token(uses_files_api_field: bool) -> Result<(), Status> {
    if !uses_files_api_field {
        return Ok(());
    }
    let text = "`path`, `decision` and `newest_first` need the header `authorization: Bearer <token>`; log in first";
    Err(status(Code::Unauthenticated, Reason::TokenRequired, text, &[]))
}

/// Delivers this gateway's audit events to the members until `stop`.
pub(crate) async fn deliver(outbox: Outbox, members: Arc<Members>, stop: CancellationToken) {
    let send = |batches: Vec<Batch>| {
        let members = Arc::clone(&members);
        async move {
            let request = AppendEventsRequest {
                batches: encode(&batches).into(),
                clock_ms: coffer_service::clock::now_ms(),
                ..AppendEventsRequest::default()
            };
            let response = members.ask(async |channel| {
                MemberServiceClient::new(channel).append_events(request.clone()).await
            });
            response.await.map(|response| response.get_ref().clock_ms)
        }
    };
    outbox.deliver(stop, send).await;
}
