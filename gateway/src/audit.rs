//! The audit log: questions are passed on to the metadata members, which have it, and what this gateway refuses is brought
//! there.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use coffer_model::encoding::encode;
use coffer_proto::internal::AppendEventsRequest;
use coffer_proto::internal::member_service_client::MemberServiceClient;
use coffer_proto::v1::audit_service_client::AuditServiceClient;
use coffer_proto::v1::audit_service_server::AuditService;
use coffer_proto::{MESSAGE_BYTES_MAX, v1 as pb};
use coffer_service::observe::audit::{Batch, Outbox};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use crate::members::Members;

#[tonic::async_trait]
impl AuditService for Members {
    async fn list_events(
        &self,
        request: Request<pb::ListEventsRequest>,
    ) -> Result<Response<pb::ListEventsResponse>, Status> {
        let passed = self.pass_on_any(request)?;
        self.ask(async |channel| {
            let client = AuditServiceClient::new(channel);
            client.max_decoding_message_size(MESSAGE_BYTES_MAX).list_events(passed.request()).await
        })
        .await
    }
}

/// Brings the lines of this gateway to the members, until it is told to stop.
pub(crate) async fn deliver(outbox: Outbox, members: Arc<Members>, stop: CancellationToken) {
    let send = |batches: Vec<Batch>| {
        let members = Arc::clone(&members);
        async move {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            let request = AppendEventsRequest {
                batches: encode(&batches).into(),
                clock_ms: u64::try_from(now.as_millis()).unwrap_or(u64::MAX),
                ..AppendEventsRequest::default()
            };
            let answer = members.ask(async |channel| {
                MemberServiceClient::new(channel).append_events(request.clone()).await
            });
            answer.await.map(|answer| answer.get_ref().clock_ms)
        }
    };
    outbox.deliver(stop, send).await;
}
