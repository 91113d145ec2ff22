//! Answers a client's cross-check from this member's own store. It never forwards, and its answers are only hashes.

use std::sync::Arc;

use coffer_metadata_core::query;
use coffer_model::answer::{Method, Request, answer_hash, message_hash};
use coffer_model::check::{Check, Claim, READS_PER_CHECK, Subject, Verdict, WRITES_PER_CHECK};
use coffer_model::checkpoint::Checkpoint;
use coffer_model::encoding::{decode, encode};
use coffer_model::hash::Hash;
use coffer_model::session::SessionProof;
use coffer_proto::v1 as pb;
use coffer_service::grpc::status::Reason;
use coffer_service::observe::audit::Note;
use tonic::Status;

use super::Directory;
use super::lookup::Lookup;
use super::signed::{Draft, malformed, no_session, parse};
use crate::context::status::{invalid, store_failed, tree_failed};
use crate::context::{authorised, reading};
use crate::storage::store::View;

/// Evaluates the claims of one cross-check.
struct Checker {
    directory: Directory,
    present: Arc<View>,
    /// Whether `present` includes everything that was committed before the check arrived.
    is_confirmed: bool,
    proof: Option<SessionProof>,
}

impl Directory {
    pub(super) async fn cross_check(
        &self,
        request: Request,
        message: &[u8],
        proof: Option<SessionProof>,
    ) -> Result<pb::AskResponse, Status> {
        let Check { claims } = decode("check", message).map_err(malformed)?;
        let writes = claims.iter().filter(|claim| claim.subject == Subject::Write).count();
        if writes > WRITES_PER_CHECK || claims.len() - writes > READS_PER_CHECK {
            return Err(invalid(
                Reason::TooManyClaims,
                "a check may have 1024 writes and 16 other claims",
            ));
        }
        let is_confirmed = match claims.iter().map(Claim::size).max() {
            // Without claims, the caller wants the current head.
            None => self.view().await.map(|_| true)?,
            Some(size) => size > self.recent.latest() && self.reads.confirm().await.is_ok(),
        };
        let (present, permit) = self
            .reads
            .unconfirmed()
            .await
            .map_err(|_| Status::unavailable("too many reads are waiting"))?
            .into_view();
        let present = Arc::new(present);
        let checker = Checker { directory: self.clone(), present, is_confirmed, proof };
        reading(move || {
            let _permit = permit;
            let verdicts = claims.into_iter().map(|claim| checker.verdict(claim));
            let answer = encode(&verdicts.collect::<Result<Vec<_>, _>>()?).into();
            let draft = Draft::new(pb::AskResponse { answer, ..Default::default() });
            draft.sign(&checker.directory.context, &request, &checker.present)
        })
        .await
    }
}

impl Checker {
    fn verdict(&self, claim: Claim) -> Result<Verdict, Status> {
        let (size, group) = (claim.size(), &self.directory.context.group);
        let current = query::revision(&*self.present).map_err(store_failed)?;
        if size > current {
            return Ok(if self.is_confirmed { Verdict::Absent } else { Verdict::Unknown });
        }
        if claim.subject == Subject::Write {
            return Ok(Verdict::Write(query::logged(&*self.present, size).map_err(store_failed)?));
        }
        let Some(head) = self.present.head_at(size).map_err(tree_failed)? else {
            return Ok(Verdict::Unknown);
        };
        let Subject::Read { request, message } = claim.subject else {
            let cosignature = Checkpoint { cluster: group.cluster(), head }.sign(&*group.identity);
            return Ok(Verdict::Head { root: head.root, cosignature });
        };
        // The request must match the signed hash, or a client could fabricate evidence against an honest member.
        if (request.hash(), request.message) != (claim.signed.request, message_hash(&message)) {
            return Ok(Verdict::Unknown);
        }
        let recent = &self.directory.recent;
        let superseded_ms = recent.superseded_for(size).as_millis().try_into().unwrap_or(u64::MAX);
        let past_view =
            if size == current { Some(Arc::clone(&self.present)) } else { recent.at(size) };
        // Re-executing a read is not audited. So require a signed original answer, which was audited, or else an open
        // session.
        let key = group.descriptor().member_key(claim.signed.member);
        let is_signed = key.is_some_and(|key| claim.signed.verify(&group.cluster(), &key).is_ok());
        let is_open = |proof| authorised(&*self.present, proof, &Note::default()).is_ok();
        let past_view = past_view
            .filter(|_| is_signed || key.is_none() && self.proof.as_ref().is_some_and(is_open));
        let answer = past_view
            .and_then(|past_view| self.recompute_answer_hash(past_view, &request, message));
        Ok(Verdict::Read { root: head.root, superseded_ms, answer })
    }

    /// Re-executes a read and returns the hash of the answer.
    fn recompute_answer_hash(
        &self,
        view: Arc<View>,
        request: &Request,
        message: Vec<u8>,
    ) -> Option<Hash> {
        let proof = self.proof.clone().filter(|proof| Some(proof.certificate) == request.session);
        // The original call is in the audit log already.
        let note = Note::default();
        let draft = match (request.method, proof) {
            (Method::Inquire, proof) if proof.is_some() == request.session.is_some() => {
                let (inquiry, proof) = (parse(message.into()).ok()?, proof.ok_or_else(no_session));
                self.directory.draft_inquiry(&view, inquiry, proof, &note)
            }
            (method, proof) => {
                let repeats_in = Some(Arc::clone(&self.present));
                let lookup = Lookup { repeats_in, ..self.directory.lookup(view, proof?, note) };
                lookup.draft(method, message.into())
            }
        };
        let Draft { reply, .. } = draft.ok()?;
        Some(answer_hash(reply.refused, &reply.answer))
    }
}
