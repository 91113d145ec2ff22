//! Simulates three members that sign their answers. Member 1 answers by default. Tests can make it sign false answers
//! with its real key, through `on_read` and `on_list` or by forking its state.

use std::collections::BTreeMap;

use bytes::Bytes;
use coffer_metadata_core::{MemoryTables, query, sessions};
use coffer_model::answer::{
    ANSWER_FORMAT, LogHead, Logged, Method, Request, Statement, answer_hash,
};
use coffer_model::check::{Check, Claim, Subject, Verdict};
use coffer_model::checkpoint::Checkpoint;
use coffer_model::encoding::{decode, encode};
use coffer_model::hash::Hash;
use coffer_model::id::MemberId;
use coffer_model::merkle::{Subtrees, TreeHash};
use coffer_proto::ask::{Signable, decode_message, reply_with};
use coffer_proto::v1 as pb;
use coffer_service::grpc::status::to_refusal;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{FakeCluster, Tamper, tampered};
use crate::transport::Credentials;

pub(crate) type Relayed = Result<pb::AskResponse, Status>;
/// Passes a request on to the members.
pub(crate) type Forward<'a> = &'a dyn Fn(pb::AskRequest) -> Relayed;
type Gateway = Box<dyn FnMut(Method, pb::AskRequest, Forward<'_>) -> Relayed + Send>;

#[derive(Default)]
pub(super) struct Signing {
    gateway: Mutex<Option<Gateway>>,
    /// Member 1's forked state, and when the fork began.
    fork: Mutex<Option<(MemoryTables, Instant)>>,
    /// The hash of the honest answer, by the hash of the request.
    honest: Mutex<BTreeMap<Hash, Hash>>,
}

impl FakeCluster {
    /// Installs a gateway that can intercept or alter every signed request.
    pub(crate) fn set_gateway(
        &self,
        gateway: impl FnMut(Method, pb::AskRequest, Forward<'_>) -> Relayed + Send + 'static,
    ) {
        *self.signing().gateway.lock() = Some(Box::new(gateway));
    }

    /// Forks member 1 onto `tables`: it and the other members no longer see each other's writes. `None` ends the fork.
    pub(crate) fn fork_member(&self, tables: Option<MemoryTables>) {
        *self.signing().fork.lock() = tables.map(|tables| (tables, Instant::now()));
    }

    /// Signs a changed statement with its member's key.
    pub(crate) fn sign(&self, statement: Statement) -> Bytes {
        let key = &self.members[usize::try_from(statement.member.as_u64()).unwrap() - 1];
        encode(&statement.sign(&self.cluster, key)).into()
    }

    const fn signing(&self) -> &Signing {
        self.signing.as_ref().unwrap()
    }

    pub(super) fn relay(
        &self,
        session: Option<&Credentials>,
        method: Method,
        request: pb::AskRequest,
    ) -> Relayed {
        let forward = |request: pb::AskRequest| {
            let member = request.member.unwrap_or(1);
            let swap = || {
                if let Some((tables, _)) =
                    self.signing().fork.lock().as_mut().filter(|_| member == 1)
                {
                    std::mem::swap(tables, &mut self.state().tables);
                }
            };
            swap();
            let reply =
                self.answer_as(member, session, &request.header().unwrap(), request.message);
            swap();
            reply
        };
        match self.signing().gateway.lock().as_mut() {
            Some(gateway) => gateway(method, request, &forward),
            None => forward(request),
        }
    }

    fn answer_as(
        &self,
        member: u64,
        session: Option<&Credentials>,
        request: &Request,
        message: Bytes,
    ) -> Relayed {
        let (mut revision, mut logged) = (None, None);
        let drafted = match request.method {
            Method::Read => {
                let response = self.handle_read(session.unwrap(), decode_message(message).unwrap());
                self.draft(request, response, (member == 1).then_some(&self.on_read))
            }
            Method::List => {
                let response = self.handle_list(session.unwrap(), decode_message(message).unwrap());
                revision = response.as_ref().ok().map(|page| page.revision);
                self.draft(request, response, (member == 1).then_some(&self.on_list))
            }
            Method::ListVersions => {
                let response =
                    self.handle_list_versions(session.unwrap(), &decode_message(message).unwrap());
                self.draft(request, response, None)
            }
            Method::Submit => {
                let response = self.handle_submit(&decode_message(message).unwrap());
                logged = response.as_ref().ok().and_then(|it| self.logged(it.revision));
                self.draft(request, response, None)
            }
            Method::Inquire => {
                let response =
                    self.handle_inquiry(session.unwrap(), decode_message(message).unwrap());
                self.draft(request, response, None)
            }
            Method::Check => {
                self.count_call("check");
                let Check { claims } = decode("check", &message).unwrap();
                let verdicts: Vec<_> =
                    claims.iter().map(|claim| self.verdict(member, claim)).collect();
                Ok(pb::AskResponse { answer: encode(&verdicts).into(), ..Default::default() })
            }
        };
        let mut reply = drafted?;
        let head = self.head_at(revision.unwrap_or_else(|| self.size()));
        if (1..head.size).contains(&request.since) {
            let proof = self.leaves().consistency(request.since, head.size);
            reply.consistency = proof.unwrap().concat().into();
        }
        let descriptor = self.state().successors.len() as u64;
        reply.statement = self.sign(Statement {
            member: MemberId::from_u64(member),
            descriptor,
            format: ANSWER_FORMAT,
            unchecked_from: None,
            head,
            request: request.hash(),
            answer: answer_hash(reply.refused, &reply.answer),
            logged,
        });
        Ok(reply)
    }

    /// Answers an inquiry about sessions, the only kind that a session makes.
    fn handle_inquiry(
        &self,
        session: &Credentials,
        request: pb::InquiryRequest,
    ) -> Result<pb::InquiryResponse, Status> {
        let Some(pb::inquiry_request::Subject::Sessions(page)) = request.subject else {
            return Err(Status::invalid_argument("not simulated"));
        };
        let tables = &self.state().tables;
        let user = self.principal(tables, session)?.principal;
        let (found, next) = sessions::open_sessions(tables, &user, &page.after).unwrap();
        let open = found.iter().map(|it| pb::IndexedSession {
            certificate: encode(&it.certificate).into(),
            sequence: it.sequence,
        });
        Ok(pb::InquiryResponse {
            revision: query::revision(tables).unwrap(),
            sessions: open.collect(),
            next_sessions: next.into(),
            ..Default::default()
        })
    }

    /// Builds the unsigned reply, and records the honest one for the other members.
    fn draft<R: Signable + Clone>(
        &self,
        request: &Request,
        response: Result<R, Status>,
        tamper: Option<&Tamper<R>>,
    ) -> Relayed {
        let honest = match &response {
            Ok(response) => reply_with(response.clone()),
            Err(status) if [Code::Unavailable, Code::Aborted].contains(&status.code()) => {
                return Err(status.clone());
            }
            Err(status) => {
                let answer = encode(&to_refusal(status)).into();
                pb::AskResponse { answer, refused: true, ..Default::default() }
            }
        };
        let hash = answer_hash(honest.refused, &honest.answer);
        self.signing().honest.lock().insert(request.hash(), hash);
        Ok(response
            .ok()
            .zip(tamper)
            .map_or(honest, |(response, tamper)| reply_with(tampered(tamper, response))))
    }

    fn verdict(&self, member: u64, claim: &Claim) -> Verdict {
        let size = claim.size();
        match &claim.subject {
            _ if size > self.size() => Verdict::Absent,
            Subject::Write => Verdict::Write(self.logged(size)),
            Subject::Head => {
                let (head, key) =
                    (self.head_at(size), &self.members[usize::try_from(member).unwrap() - 1]);
                Verdict::Head {
                    root: head.root,
                    cosignature: Checkpoint { cluster: self.cluster, head }.sign(key),
                }
            }
            Subject::Read { request, .. } => {
                let since = self.signing().fork.lock().as_ref().map(|(_, since)| *since);
                let superseded = since.filter(|_| size < self.size()).map(|since| since.elapsed());
                Verdict::Read {
                    root: self.head_at(size).root,
                    superseded_ms: superseded.unwrap_or_default().as_millis().try_into().unwrap(),
                    answer: self.signing().honest.lock().get(&request.hash()).copied(),
                }
            }
        }
    }

    fn size(&self) -> u64 {
        query::revision(&self.state().tables).unwrap()
    }

    fn logged(&self, size: u64) -> Option<Logged> {
        query::logged(&self.state().tables, size).unwrap()
    }

    fn head_at(&self, size: u64) -> LogHead {
        let current = query::log_head(&self.state().tables).unwrap();
        if size == current.size {
            current
        } else {
            LogHead { size, root: self.leaves().root_at(size).unwrap(), ..current }
        }
    }

    fn leaves(&self) -> Vec<TreeHash> {
        let tables = &self.state().tables;
        (0..).map_while(|sequence| query::log_leaf(tables, sequence).unwrap()).collect()
    }
}
