//! The audit service: routing and caller authentication.

mod events;
mod findings;
pub(crate) mod sync;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coffer_metadata_core::query;
use coffer_model::acknowledgement::Acknowledged;
use coffer_model::audit::{AlertAction, AlertRequest};
use coffer_model::id::{ClusterId, InodeId, PrincipalId};
use coffer_model::name::UserName;
use coffer_model::signing::{PublicKey, Signature};
use coffer_proto::v1 as pb;
use coffer_proto::v1::audit_service_client::AuditServiceClient;
use coffer_proto::v1::audit_service_server::AuditService;
use coffer_service::grpc::status::{Reason, status};
use coffer_service::observe::audit::{AuditLog, Note};
use tonic::{Code, Request, Response, Status};

use crate::audit::detection::Detection;
use crate::context::status::{invalid, query_error_status, store_failed};
use crate::context::{MemberContext, Route};
use crate::raft::read_index::{Confirmed, Reads};
use crate::rpc::login::throttle::LoginThrottle;
use crate::storage::store::View;

#[derive(Clone)]
pub(crate) struct Audit {
    pub(crate) context: MemberContext,
    pub(crate) reads: Reads,
    pub(crate) throttle: Arc<LoginThrottle>,
    /// The audit log directory.
    pub(crate) folder: PathBuf,
    /// How long audit events are kept.
    pub(crate) keep: Duration,
    pub(crate) log: AuditLog,
    pub(crate) detection: Arc<Detection>,
}

/// Handles a call on the leader, forwarding it if necessary.
macro_rules! at_leader {
    ($self:ident, $request:ident, $method:ident, $handler:ident) => {
        match $self.context.to_leader(&$request)? {
            Route::At(leader) => {
                let call =
                    |to, request| async move { AuditServiceClient::new(to).$method(request).await };
                $self.context.forward(leader, $request, call).await
            }
            Route::Here => $self.$handler($request).await.map(Response::new),
        }
    };
}

#[tonic::async_trait]
impl AuditService for Audit {
    async fn list_events(
        &self,
        request: Request<pb::ListEventsRequest>,
    ) -> Result<Response<pb::ListEventsResponse>, Status> {
        self.events(request).await
    }

    async fn list_findings(
        &self,
        request: Request<pb::ListFindingsRequest>,
    ) -> Result<Response<pb::ListFindingsResponse>, Status> {
        at_leader!(self, request, list_findings, findings)
    }

    async fn expect_finding(
        &self,
        request: Request<pb::ExpectFindingRequest>,
    ) -> Result<Response<pb::ExpectFindingResponse>, Status> {
        at_leader!(self, request, expect_finding, expect)
    }

    async fn watch_file(
        &self,
        request: Request<pb::WatchFileRequest>,
    ) -> Result<Response<pb::WatchFileResponse>, Status> {
        at_leader!(self, request, watch_file, add_decoy)
    }

    async fn list_watched_files(
        &self,
        request: Request<pb::ListWatchedFilesRequest>,
    ) -> Result<Response<pb::ListWatchedFilesResponse>, Status> {
        at_leader!(self, request, list_watched_files, decoys)
    }

    async fn unwatch_file(
        &self,
        request: Request<pb::UnwatchFileRequest>,
    ) -> Result<Response<pb::UnwatchFileResponse>, Status> {
        at_leader!(self, request, unwatch_file, remove_decoy)
    }

    async fn report_finding(
        &self,
        request: Request<pb::ReportFindingRequest>,
    ) -> Result<Response<pb::ReportFindingResponse>, Status> {
        self.context.here()?;
        self.report(request).await.map(Response::new)
    }
}

impl Audit {
    async fn view(&self) -> Result<Confirmed, Status> {
        self.reads.view().await.map_err(|error| self.context.read_error_status(error))
    }

    /// This member's signature on `subject`; empty if the caller sent no nonce.
    fn acknowledge(&self, nonce: &[u8], subject: &Acknowledged<'_>) -> Bytes {
        let signed = nonce.try_into().map(|nonce| self.context.acknowledge(nonce, subject));
        signed.unwrap_or_default()
    }

    /// Checks that an administrator signed the request, and records the key in the audit log.
    fn administrator(
        &self,
        signed: Option<&pb::AdministratorSignature>,
        note: &Note,
        is_signed_by: impl FnOnce(&ClusterId, &PublicKey, &Signature, u64) -> bool,
    ) -> Result<(), Status> {
        let text = "the request is not signed by an administrator of the cluster, or its signature has expired";
        let denied = || status(Code::PermissionDenied, Reason::NotAnAdministrator, text, &[]);
        let (group, signed) = (&self.context.group, signed.ok_or_else(denied)?);
        let key = <[u8; 32]>::try_from(signed.key.as_ref()).map(PublicKey::from_bytes);
        let signature = <[u8; 64]>::try_from(signed.signature.as_ref()).map(Signature::from_bytes);
        let (Ok(key), Ok(signature)) = (key, signature) else {
            return Err(invalid(
                Reason::SignatureInvalid,
                "a key must be 32 bytes and a signature 64 bytes",
            ));
        };
        if !group.descriptor().administrators.contains(&key)
            || !is_signed_by(&group.cluster(), &key, &signature, group.clock.unix_ms())
        {
            return Err(denied());
        }
        note.add(|subject| subject.principal = Some(hex::encode(key.as_bytes())));
        Ok(())
    }

    fn authorise(
        &self,
        action: AlertAction,
        signed: Option<&pb::AlertSignature>,
        note: &Note,
    ) -> Result<(), Status> {
        let request =
            AlertRequest { action, signed_until_ms: signed.map_or(0, |it| it.signed_until_ms) };
        self.administrator(
            signed.and_then(|it| it.signature.as_ref()),
            note,
            |cluster, key, signature, now_ms| request.is_signed_by(cluster, key, signature, now_ms),
        )
    }
}

/// A user's name, and the homes that they oversee: their own, and those of the groups that they administer.
fn overseen_by(view: &View, user: PrincipalId) -> Result<(UserName, Vec<InodeId>), Status> {
    let found = query::principal(view, &user).map_err(query_error_status)?;
    // Sessions belong to users, whose names were validated at registration.
    let name = found.and_then(|found| found.name.parse::<UserName>().ok());
    let name =
        name.ok_or_else(|| status(Code::NotFound, Reason::UserUnknown, "no such user", &[]))?;
    let mut homes = query::administered_homes(view, user).map_err(store_failed)?;
    homes.extend(query::home_of(view, &name).map_err(store_failed)?.map(|(_, home)| home));
    Ok((name, homes))
}
