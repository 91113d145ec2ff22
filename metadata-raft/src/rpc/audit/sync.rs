//! Member-to-member RPCs that flush audit events and exchange detection records.

use std::sync::Arc;
use std::time::Duration;

use coffer_detect::Scope;
use coffer_metadata_core::query;
use coffer_model::session::SessionProof;
use coffer_proto::internal as pb;
use coffer_proto::internal::audit_sync_service_client::AuditSyncServiceClient;
use coffer_proto::internal::audit_sync_service_server::AuditSyncService;
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::grpc::status::{Reason, status};
use futures_util::future::{join, join_all};
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status};

use super::Audit;
use crate::audit::detection::Detection;
use crate::context::reading;
use crate::context::status::store_failed;

/// How long a query waits for pending events. A member that takes longer is probably down.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

#[tonic::async_trait]
impl AuditSyncService for Audit {
    async fn flush_events(
        &self,
        request: Request<pb::FlushEventsRequest>,
    ) -> Result<Response<pb::FlushEventsResponse>, Status> {
        self.context.member(&request)?;
        let _ = timeout(FLUSH_TIMEOUT, self.log.flush()).await;
        Ok(Response::new(pb::FlushEventsResponse {}))
    }

    async fn exchange_records(
        &self,
        request: Request<pb::ExchangeRecordsRequest>,
    ) -> Result<Response<pb::ExchangeRecordsResponse>, Status> {
        self.context.member(&request)?;
        let (detection, message) = (Arc::clone(&self.detection), request.into_inner());
        let response = reading(move || {
            if !message.records.is_empty() {
                detection.import(&message.records);
                save_alerts(&detection)?;
            }
            let Some(after) = message.after else {
                return Ok(pb::ExchangeRecordsResponse::default());
            };
            let after =
                if after.run == detection.run { after } else { pb::RecordPosition::default() };
            let mut records = Vec::new();
            let alerts = detection.export(Scope::Alerts, after.alerts, &mut records);
            let profiles = detection.export(Scope::Profiles, after.profiles, &mut records);
            let position = Some(pb::RecordPosition { run: detection.run, alerts, profiles });
            Ok(pb::ExchangeRecordsResponse { records: records.into(), position })
        });
        Ok(Response::new(response.await?))
    }
}

impl Audit {
    /// On the leader, waits for the events of all operations that members have acknowledged so far.
    /// `proof` is the caller's session; none for an administrator.
    pub(super) async fn collect_pending(&self, proof: Option<SessionProof>) {
        if !self.context.leadership.is_mine() {
            return;
        }
        // Anyone can sign a proof, so only an open session may trigger a flush on all members.
        if let Some(proof) = proof {
            let view = self.reads.local();
            let user = reading(move || {
                query::session(&view, &proof.certificate, &proof.key).map_err(store_failed)
            });
            let Ok(Some(_)) = user.await else { return };
        }
        let others = self.context.group.others();
        let channels = others.iter().filter_map(|member| self.context.channels.calls(member.id));
        let flushes = channels.map(|channel| async move {
            let mut client = AuditSyncServiceClient::new(channel);
            let _ = catch_decode_panic(client.flush_events(pb::FlushEventsRequest {})).await;
        });
        let _ = timeout(FLUSH_TIMEOUT, join(self.log.flush(), join_all(flushes))).await;
    }
}

pub(super) fn save_alerts(detection: &Detection) -> Result<(), Status> {
    detection.save(Scope::Alerts).map_err(|error| {
        tracing::error!(%error, "cannot save detection records");
        let text = "this metadata member cannot save its detection records";
        status(Code::Unavailable, Reason::StoreFailed, text, &[])
    })
}
