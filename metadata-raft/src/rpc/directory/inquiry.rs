//! Answers inquiries: the signed queries on which administration and account commands rely. Except for the waiting
//! servers, an answer depends only on the request and the state, so other members can reproduce it.

use std::time::Instant;

use bytes::Bytes;
use coffer_metadata_core::{query, sessions};
use coffer_model::descriptor::Descriptor;
use coffer_model::encoding::encode;
use coffer_model::name::{NameError, UserName};
use coffer_model::session::SessionProof;
use coffer_proto::v1 as pb;
use coffer_proto::v1::inquiry_request::Subject;
use coffer_service::grpc::status::Reason;
use coffer_service::observe::audit::Note;
use tonic::Status;

use super::Directory;
use super::signed::Draft;
use crate::context::authorised;
use crate::context::status::{invalid, store_failed};
use crate::rpc::acts::act_on;
use crate::rpc::admin::{SignedOrder, current_descriptor};
use crate::rpc::placement::layouts;
use crate::storage::store::View;

/// Whether only the leader can answer an inquiry.
pub(super) const fn needs_leader(request: &pb::InquiryRequest) -> bool {
    matches!(request.subject, Some(Subject::Waiting(_)))
}

impl Directory {
    /// Returns the unsigned reply to an inquiry. `proof` is the caller's session, or the reason why there is none.
    pub(super) fn draft_inquiry(
        &self,
        view: &View,
        request: pb::InquiryRequest,
        proof: Result<SessionProof, Status>,
        note: &Note,
    ) -> Result<Draft, Status> {
        let is_repeatable = !needs_leader(&request);
        let draft = match self.inquire(view, request, proof, note) {
            Ok(response) => Draft::of_response(response),
            Err(error) => Draft::of_refusal(error, note)?,
        };
        Ok(Draft { is_repeatable, ..draft })
    }

    fn inquire(
        &self,
        view: &View,
        request: pb::InquiryRequest,
        proof: Result<SessionProof, Status>,
        note: &Note,
    ) -> Result<pb::InquiryResponse, Status> {
        let descriptor = current_descriptor(view)?;
        let mut response = settings(view, &descriptor)?;
        match request.subject {
            None => note.routine(),
            Some(Subject::Layouts(_)) => {
                note.routine();
                response.layouts = layouts(view)?.signed.into_iter().map(Bytes::from).collect();
            }
            Some(Subject::Name(name)) => {
                note.acts(vec![act_on("find_home", None)]);
                let name: UserName = name
                    .parse()
                    .map_err(|error: NameError| invalid(Reason::NameInvalid, &error.to_string()))?;
                if let Some((id, home)) = query::home_of(view, &name).map_err(store_failed)? {
                    response.principal = id.as_bytes().to_vec().into();
                    response.home = home.as_bytes().to_vec().into();
                }
            }
            Some(Subject::Order(request)) => {
                note.routine();
                // Without the signatures, anybody could probe for quotas and suspensions.
                let signed = SignedOrder::parse(request)?;
                signed.check_quorum(&self.context.cluster(), &descriptor)?;
                response.order_in_effect =
                    query::is_in_effect(view, &signed.order).map_err(store_failed)?;
            }
            Some(Subject::Sessions(page)) => {
                note.acts(vec![act_on("list_sessions", None)]);
                let user = authorised(view, &proof?, note)?;
                let (found, next) =
                    sessions::open_sessions(view, &user, &page.after).map_err(store_failed)?;
                let open = found.into_iter().map(|session| pb::IndexedSession {
                    certificate: encode(&session.certificate).into(),
                    sequence: session.sequence,
                });
                (response.sessions, response.next_sessions) = (open.collect(), next.into());
            }
            Some(Subject::Waiting(_)) => {
                note.routine();
                response.waiting_nodes = self.waiting.nodes(&descriptor, Instant::now());
                response.waiting_members = self.waiting.members(&descriptor, Instant::now());
            }
        }
        Ok(response)
    }
}

fn settings(view: &View, descriptor: &Descriptor) -> Result<pb::InquiryResponse, Status> {
    let policy = query::policy(view).map_err(store_failed)?;
    Ok(pb::InquiryResponse {
        revision: query::revision(view).map_err(store_failed)?,
        log_time_ms: query::log_time(view).map_err(store_failed)?.unix_ms(),
        descriptor_number: descriptor.number,
        descriptor_hash: descriptor.hash().as_bytes().to_vec().into(),
        core_version: query::core_version(view).map_err(store_failed)?,
        order_number: policy.order_number,
        retention_ms: policy.retention_ms,
        default_quota_bytes: policy.default_quota,
        ..Default::default()
    })
}
