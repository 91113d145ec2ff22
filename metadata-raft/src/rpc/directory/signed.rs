//! `Ask`: serves a wrapped call, and signs the response or error together with the request and the log head.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use coffer_metadata_core::query;
use coffer_metadata_core::state::{CORE_VERSION_SESSIONS, CORE_VERSION_SIGNED};
use coffer_model::answer::{
    self, ANSWER_FORMAT, ANSWER_FORMAT_INQUIRIES, Logged, Method, Statement,
};
use coffer_model::encoding::{Malformed, decode, encode};
use coffer_model::id::MemberId;
use coffer_model::session::SessionProof;
use coffer_proto::ask::{Signable, decode_message, reply_with, response_of};
use coffer_proto::v1 as pb;
use coffer_service::grpc::status::{Reason, is_retryable, of_refusal, status, to_refusal};
use coffer_service::grpc::watch::{set_wrapped_method, wraps};
use coffer_service::observe::audit::{Note, note_of, note_outcomes};
use tonic::{Code, Request, Response, Status};

use super::inquiry::needs_leader;
use super::lookup::Lookup;
use super::{Directory, client};
use crate::context::status::{invalid, store_failed, tree_failed};
use crate::context::{MemberContext, Route, reading};
use crate::storage::store::View;

/// A reply that is not signed yet.
pub(super) struct Draft {
    pub(super) reply: pb::AskResponse,
    /// The revision that was read, if it may differ from the current one.
    pub(super) revision: Option<u64>,
    pub(super) logged: Option<Logged>,
    /// False if honest members may answer differently. The signed statement then has format 0, which is never
    /// cross-checked.
    pub(super) is_repeatable: bool,
}

impl Draft {
    pub(super) const fn new(reply: pb::AskResponse) -> Self {
        Self { reply, revision: None, logged: None, is_repeatable: true }
    }

    pub(super) fn of_response(response: impl Signable) -> Self {
        let revision = Some(response.revision());
        Self { revision, ..Self::new(reply_with(response)) }
    }

    /// Builds a signed error response. Retryable and internal errors are returned unsigned, for the gateway or client
    /// to retry.
    pub(super) fn of_refusal(error: Status, note: &Note) -> Result<Self, Status> {
        if is_retryable(&error) || error.code() == Code::Internal {
            return Err(error);
        }
        let (answer, refusal_text) = (encode(&to_refusal(&error)).into(), error.message().into());
        note.refused(error);
        Ok(Self::new(pb::AskResponse { answer, refused: true, refusal_text, ..Default::default() }))
    }

    /// Signs the reply. `view` must be at least as recent as the answer.
    pub(super) fn sign(
        self,
        context: &MemberContext,
        request: &answer::Request,
        view: &View,
    ) -> Result<pb::AskResponse, Status> {
        let Self { mut reply, revision, logged, is_repeatable } = self;
        let current = query::log_head(view).map_err(store_failed)?;
        let head = match revision.filter(|revision| *revision != current.size) {
            Some(earlier) => view.head_at(earlier).map_err(tree_failed)?.unwrap_or(current),
            None => current,
        };
        let proof = view.consistency(request.since, head.size).map_err(tree_failed)?;
        // Clients take this format as a promise that every member and gateway supports inquiries.
        let is_upgraded = query::core_version(view).map_err(store_failed)? >= CORE_VERSION_SESSIONS;
        let format = if is_upgraded { ANSWER_FORMAT } else { ANSWER_FORMAT_INQUIRIES - 1 };
        let group = &context.group;
        let statement = Statement {
            member: group.me,
            descriptor: group.descriptor().number,
            format: if is_repeatable { format } else { 0 },
            unchecked_from: context.integrity.unchecked_from(),
            head,
            request: request.hash(),
            answer: answer::answer_hash(reply.refused, &reply.answer),
            logged,
        };
        reply.statement = encode(&statement.sign(&group.cluster(), group.identity.as_ref())).into();
        reply.consistency = proof.concat().into();
        Ok(reply)
    }
}

impl Lookup {
    /// Executes an encoded read-only request and returns the unsigned reply.
    pub(super) fn draft(&self, method: Method, message: Bytes) -> Result<Draft, Status> {
        let mut is_later_page = false;
        let answered = match method {
            Method::Read => self.read(parse(message)?).map(Draft::of_response),
            Method::List => {
                let message: pb::ListRequest = parse(message)?;
                is_later_page = !message.page_token.is_empty();
                self.list(&message).map(Draft::of_response)
            }
            Method::ListVersions => self.versions(&parse(message)?).map(Draft::of_response),
            Method::Submit | Method::Check | Method::Inquire => {
                return Err(invalid(Reason::Invalid, "not a read"));
            }
        };
        answered.or_else(|error| {
            Ok(Draft { is_repeatable: !is_later_page, ..Draft::of_refusal(error, &self.note)? })
        })
    }
}

pub(super) fn malformed(error: Malformed) -> Status {
    invalid(Reason::Malformed, &error.to_string())
}

fn unauthenticated(text: &str) -> Status {
    status(Code::Unauthenticated, Reason::SessionRequired, text, &[])
}

pub(super) fn no_session() -> Status {
    unauthenticated("this call requires a session; log in first")
}

pub(super) fn parse<M: prost::Message + Default>(message: Bytes) -> Result<M, Status> {
    decode_message(message).map_err(malformed)
}

impl Directory {
    pub(super) async fn answer_signed(
        &self,
        request: Request<pb::AskRequest>,
    ) -> Result<pb::AskResponse, Status> {
        self.context.here()?;
        let (header, message) = (request.get_ref().header(), request.get_ref().message.clone());
        let (header, note) = (header.map_err(malformed)?, note_of(&request));
        if header.message != answer::message_hash(&message)
            || !wraps(&request, header.method.name())
        {
            return Err(invalid(
                Reason::Malformed,
                "the request does not match its message or method",
            ));
        }
        self.require_signing().await?;
        let route = match header.method {
            Method::Submit => self.context.to_leader(&request)?,
            Method::List => self.route_of_page(&parse(message.clone())?, &request)?,
            Method::Inquire if needs_leader(&parse(message.clone())?) => {
                self.context.to_leader(&request)?
            }
            Method::Read | Method::ListVersions | Method::Check | Method::Inquire => Route::Here,
        };
        if let Route::At(member) = route {
            return self.forward_signed(member, header.method, request).await;
        }
        let proof = self.named_session(&request, &header)?;
        let context = self.context.clone();
        match header.method {
            Method::Check => {
                note.routine();
                self.cross_check(header, &message, proof.ok()).await
            }
            Method::Submit => {
                let (mut draft, view, revision) =
                    match self.submit_here(parse(message)?, proof, note.clone()).await {
                        Ok(response) => {
                            let revision = response.revision;
                            (Draft::new(reply_with(response)), self.reads.local(), revision)
                        }
                        Err(error) => {
                            let draft = Draft::of_refusal(error, &note)?;
                            (draft, self.view().await?.into_view().0, 0)
                        }
                    };
                reading(move || {
                    draft.logged = query::logged(&view, revision).map_err(store_failed)?;
                    draft.sign(&context, &header, &view)
                })
                .await
            }
            Method::Inquire => {
                let (inquiry, directory) = (parse(message)?, self.clone());
                let confirmed = self.view().await?;
                reading(move || {
                    let draft = directory.draft_inquiry(&confirmed.view, inquiry, proof, &note)?;
                    draft.sign(&context, &header, &confirmed.view)
                })
                .await
            }
            method => {
                let work = move |lookup: &Lookup| {
                    lookup.draft(method, message)?.sign(&context, &header, &lookup.view)
                };
                self.look_up(proof?, note, work).await
            }
        }
    }

    /// The caller's session, if the request names one. A gateway must not obtain a signed error by withholding or
    /// replacing the proof.
    fn named_session(
        &self,
        request: &Request<pb::AskRequest>,
        header: &answer::Request,
    ) -> Result<Result<SessionProof, Status>, Status> {
        let Some(named) = header.session else { return Ok(Err(no_session())) };
        match self.context.proof(request)? {
            proof if proof.certificate == named => Ok(Ok(proof)),
            _ => Err(unauthenticated("the request names a different session than its proof")),
        }
    }

    async fn forward_signed(
        &self,
        to: MemberId,
        method: Method,
        request: Request<pb::AskRequest>,
    ) -> Result<pb::AskResponse, Status> {
        let note = note_of(&request);
        let call = |to, mut request| async move {
            set_wrapped_method(&mut request, method.name());
            client(to).ask(request).await
        };
        let reply = self.context.forward(to, request, call).await.map(Response::into_inner)?;
        if reply.refused {
            let error = decode("refusal", &reply.answer).map_err(malformed)?;
            note.refused(of_refusal(error, &reply.refusal_text));
        } else if method == Method::Submit {
            let response: pb::SubmitResponse = response_of(&reply).map_err(malformed)?;
            note_outcomes(&note, &response.outcomes);
        }
        Ok(reply)
    }

    /// Fails unless signed answers are enabled. Rechecks a negative result against a confirmed view, in case this
    /// member is lagging.
    async fn require_signing(&self) -> Result<(), Status> {
        if self.is_signing.load(Ordering::Relaxed) {
            return Ok(());
        }
        let version =
            |view: View| reading(move || query::core_version(&view).map_err(store_failed));
        if version(self.reads.local()).await? < CORE_VERSION_SIGNED
            && version(self.view().await?.into_view().0).await? < CORE_VERSION_SIGNED
        {
            let text = "answers are not signed until all members and gateways are upgraded";
            return Err(status(Code::Unimplemented, Reason::Unsupported, text, &[]));
        }
        self.is_signing.store(true, Ordering::Relaxed);
        Ok(())
    }
}
