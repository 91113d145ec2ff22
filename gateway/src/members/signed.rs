//! Relays `Ask`, the envelope for signed responses, unchanged, and audits it as the call that it wraps.

use bytes::Bytes;
use coffer_model::answer::Method;
use coffer_model::encoding::decode;
use coffer_model::id::MemberId;
use coffer_proto::ask::{decode_message, response_of};
use coffer_proto::rpcs::Auth;
use coffer_proto::v1 as pb;
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::grpc::caller::mark_rejected_downstream;
use coffer_service::grpc::status::{Reason, of_refusal, status};
use coffer_service::grpc::watch::{set_wrapped_method, wraps};
use coffer_service::observe::audit::{Note, note_of, note_outcomes};
use tonic::{Code, Request, Response, Status};

use super::relay::directory;
use super::{Members, format_audit_id};

impl Members {
    pub(crate) async fn relay(
        &self,
        request: Request<pb::AskRequest>,
    ) -> Result<Response<pb::AskResponse>, Status> {
        let malformed = |text: &str| status(Code::InvalidArgument, Reason::Malformed, text, &[]);
        let ask = request.get_ref();
        let method = ask.header().map_err(|error| malformed(&error.to_string()))?.method;
        if !wraps(&request, method.name()) {
            return Err(malformed("the `coffer-method` header names a different method"));
        }
        let (note, member) = (note_of(&request), ask.member.map(MemberId::from_u64));
        let forwarded = match object_of(method, ask.message.clone()) {
            Some(object) => self.forward(request, Auth::Required, Some(object))?,
            None => self.forward(request, Auth::Optional, None)?,
        };
        let call = async |channel| {
            let mut request = forwarded.request();
            set_wrapped_method(&mut request, method.name());
            directory(channel).ask(request).await
        };
        if matches!(method, Method::Check | Method::Inquire) {
            note.routine();
        }
        let reply = match member.filter(|_| method == Method::Check) {
            Some(member_id) => {
                let connections = self.connections();
                let connection =
                    connections.iter().find(|connection| connection.id == Some(member_id));
                let reply = match connection {
                    Some(connection) => {
                        catch_decode_panic(call(connection.channel.clone())).await.ok()
                    }
                    None => None,
                };
                // Return an empty response if the member is down: that has its own alert, and must not fail the user's
                // call.
                reply.unwrap_or_else(|| Response::new(pb::AskResponse::default()))
            }
            None => self.ask_with_failover(member, |connection| &connection.channel, &call).await?,
        };
        note_result(&note, method, reply.get_ref());
        Ok(reply)
    }
}

/// The audit log's `object` field for a read; `None` for methods that need no session.
fn object_of(method: Method, message: Bytes) -> Option<String> {
    let object = match method {
        Method::Read => decode_message(message)
            .map(|read: pb::ReadRequest| format!("{} queries", read.queries.len())),
        Method::List => {
            decode_message(message).map(|list: pb::ListRequest| format_audit_id(&list.directory))
        }
        Method::ListVersions => decode_message(message)
            .map(|list: pb::ListVersionsRequest| format_audit_id(&list.inode)),
        Method::Submit | Method::Check | Method::Inquire => return None,
    };
    Some(object.unwrap_or_default())
}

fn note_result(note: &Note, method: Method, reply: &pb::AskResponse) {
    if reply.refused {
        mark_rejected_downstream();
        if let Ok(refusal) = decode("refusal", &reply.answer) {
            note.refused(of_refusal(refusal, &reply.refusal_text));
        }
    } else if method == Method::Submit
        && let Ok(pb::SubmitResponse { outcomes, .. }) = response_of(reply)
        && note_outcomes(note, &outcomes)
    {
        mark_rejected_downstream();
    }
}
