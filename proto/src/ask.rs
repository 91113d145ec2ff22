//! The `DirectoryService.Ask` envelope for signed responses. Defines which bytes of a request and a response a member's
//! signed statement covers.

use bytes::Bytes;
use coffer_model::answer::{Method, Request, SignedStatement, answer_hash, message_hash};
use coffer_model::encoding::{Malformed, decode, encode};
use coffer_model::merkle::TreeHash;
use coffer_model::session::CertificateHash;
use prost::Message;

use crate::v1 as pb;

/// Gateways set this header to [`RELAYS_ALL`] when they poll for the descriptor. Members activate no core version that
/// promises signed responses while a gateway that cannot relay them is running.
pub const RELAYS_HEADER: &str = "coffer-relays-ask";
/// Gateways that send `1` relay `Ask`, but neither inquiries nor acknowledgements.
pub const RELAYS_ALL: &str = "2";

/// A response that a member can sign. Tickets and the page token's prefix differ between members, so they are sent
/// separately, unsigned.
pub trait Signable: Message + Default {
    fn revision(&self) -> u64;
    /// The response's tickets, in a fixed order.
    fn tickets(&mut self) -> Vec<&mut Bytes> {
        Vec::new()
    }
    /// The page token, if it has a member-specific prefix. Only the part from the last dot is signed.
    fn page_token(&mut self) -> Option<&mut String> {
        None
    }
}

impl Signable for pb::ReadResponse {
    fn revision(&self) -> u64 {
        self.revision
    }

    fn tickets(&mut self) -> Vec<&mut Bytes> {
        let mut tickets = shared_tickets(&mut self.proofs);
        for answer in &mut self.answers {
            match &mut answer.answer {
                Some(pb::answer::Answer::Walk(walk)) => {
                    tickets.extend(walk.steps.iter_mut().map(|step| &mut step.ticket));
                }
                Some(pb::answer::Answer::Content(content)) => tickets.push(&mut content.ticket),
                _ => {}
            }
        }
        tickets
    }
}

impl Signable for pb::ListResponse {
    fn revision(&self) -> u64 {
        self.revision
    }

    fn tickets(&mut self) -> Vec<&mut Bytes> {
        let mut tickets = shared_tickets(&mut self.proofs);
        tickets.extend(self.entries.iter_mut().map(|entry| &mut entry.ticket));
        tickets
    }

    fn page_token(&mut self) -> Option<&mut String> {
        Some(&mut self.next_page_token).filter(|token| !token.is_empty())
    }
}

impl Signable for pb::ListVersionsResponse {
    fn revision(&self) -> u64 {
        self.revision
    }
}

impl Signable for pb::InquiryResponse {
    fn revision(&self) -> u64 {
        self.revision
    }
}

impl Signable for pb::SubmitResponse {
    fn revision(&self) -> u64 {
        self.revision
    }
}

fn shared_tickets(proofs: &mut Option<pb::Proofs>) -> Vec<&mut Bytes> {
    proofs.iter_mut().flat_map(|proofs| &mut proofs.tickets).collect()
}

/// Wraps `response` in an `AskResponse` that is not yet signed.
pub fn reply_with(mut response: impl Signable) -> pb::AskResponse {
    let tickets = response.tickets().into_iter().map(std::mem::take).collect();
    let location = |token: &mut String| token.drain(..token.rfind('.').unwrap_or(0)).collect();
    let listing = response.page_token().map(location).unwrap_or_default();
    let answer = response.encode_to_vec().into();
    pb::AskResponse { answer, tickets, listing, ..pb::AskResponse::default() }
}

/// Decodes the response in a successful `AskResponse`, and restores its tickets and page token prefix.
pub fn response_of<R: Signable>(reply: &pb::AskResponse) -> Result<R, Malformed> {
    let mut response: R = decode_message(reply.answer.clone())?;
    for (slot, ticket) in response.tickets().into_iter().zip(&reply.tickets) {
        slot.clone_from(ticket);
    }
    if let Some(token) = response.page_token() {
        token.insert_str(0, &reply.listing);
    }
    Ok(response)
}

pub fn encode_message(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

pub fn decode_message<M: Message + Default>(bytes: Bytes) -> Result<M, Malformed> {
    M::decode(bytes).map_err(|error| Malformed { what: "message", reason: error.to_string() })
}

impl pb::AskRequest {
    /// Wraps a request message in an `AskRequest`. Also returns the header that the member's signed statement must
    /// match.
    pub fn wrap(
        nonce: [u8; 16],
        session: Option<CertificateHash>,
        since: u64,
        (method, message): (Method, Bytes),
    ) -> (Request, Self) {
        let request = Request { nonce, session, since, method, message: message_hash(&message) };
        let wrapped = Self { request: encode(&request).into(), message, member: None };
        (request, wrapped)
    }

    /// Decodes the request header, without checking its hash against the message.
    pub fn header(&self) -> Result<Request, Malformed> {
        decode("request", &self.request)
    }
}

impl pb::AskResponse {
    /// Returns the member's statement if its hashes match `request` and this response. Does not verify the signature.
    pub fn statement_for(&self, request: &Request) -> Option<SignedStatement> {
        let signed: SignedStatement = decode("statement", &self.statement).ok()?;
        let expected = (request.hash(), answer_hash(self.refused, &self.answer));
        ((signed.request, signed.answer) == expected).then_some(signed)
    }

    /// The hashes of the consistency proof.
    pub fn proof(&self) -> &[TreeHash] {
        self.consistency.as_chunks().0
    }
}
