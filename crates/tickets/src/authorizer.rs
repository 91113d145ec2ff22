//! Authorises chunk calls by verifying session proofs and tickets locally.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coffer_model::id::{ChunkId, ClusterId, MemberId, PrincipalId};
use coffer_model::session::{PROOF_HEADER, ProofError, SessionProof};
use coffer_model::signing::PublicKey;
use coffer_model::ticket::{Grant, Ticket, TicketError};
use coffer_service::cache::BoundedCache;
use coffer_service::grpc::status::{Reason, status, status_with_retry};
use coffer_service::observe::audit::note;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Status};

use crate::clock::Present;
use crate::sessions::{Refusal, Sessions};

/// Capacity of the caches of verified proofs and tickets.
const CACHE_CAPACITY: usize = 16_384;
/// Retry hint when the session table is full.
const OVERLOAD_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The audiences that session proofs and tickets must be addressed to.
#[derive(Clone, Copy, Debug)]
pub struct Audience {
    /// The cluster whose members issue the tickets.
    pub cluster: ClusterId,
    /// The audience of session proofs: the cluster, or a single peer.
    pub proofs: ClusterId,
}

/// Provides the keys of the metadata members in the current descriptor.
pub trait MemberKeys: Send + Sync {
    /// Returns `None` if the descriptor does not list the member.
    fn member_key(&self, member: MemberId) -> Option<PublicKey>;
}

/// Verifies proofs and tickets, and caches the results.
pub struct Authorizer {
    audience: Audience,
    members: Arc<dyn MemberKeys>,
    sessions: Arc<Sessions>,
    clock: Box<dyn Fn() -> Present + Send + Sync>,
    proofs: BoundedCache<Vec<u8>, SessionProof>,
    tickets: BoundedCache<blake3::Hash, Arc<Admitted>>,
}

/// A verified ticket.
pub struct Admitted {
    ticket: Ticket,
    /// Bytes stored with this ticket so far.
    used_bytes: AtomicU64,
}

fn ticket_status(error: &TicketError) -> Status {
    let reason = match error {
        TicketError::Malformed(_) | TicketError::Forged => Reason::TicketForged,
        TicketError::Expired => Reason::TicketExpired,
        TicketError::Foreign => Reason::TicketForeign,
        TicketError::NotAllowed => Reason::TicketNotAllowed,
    };
    tracing::warn!(reason = reason.as_str(), "ticket rejected");
    status(Code::PermissionDenied, reason, &error.to_string(), &[])
}

impl Authorizer {
    pub fn new(
        audience: Audience,
        members: Arc<dyn MemberKeys>,
        sessions: Arc<Sessions>,
        clock: impl Fn() -> Present + Send + Sync + 'static,
    ) -> Self {
        let proofs = BoundedCache::new(CACHE_CAPACITY, None);
        let tickets = BoundedCache::new(CACHE_CAPACITY, None);
        Self { audience, members, sessions, clock: Box::new(clock), proofs, tickets }
    }

    fn proof(&self, metadata: &MetadataMap, now: Present) -> Result<SessionProof, Status> {
        let invalid = |message: &str| {
            tracing::warn!("session proof rejected");
            status(Code::Unauthenticated, Reason::SessionProofInvalid, message, &[])
        };
        let value = metadata.get_bin(PROOF_HEADER);
        let value = value.ok_or_else(|| invalid("this call requires a session; log in first"))?;
        let bytes =
            value.to_bytes().map_err(|_| invalid("the session proof is not valid base64"))?;
        if let Some(proof) =
            self.proofs.get(bytes.as_ref()).filter(|it| now.is_before(it.expires_unix_ms))
        {
            return Ok(proof);
        }
        let verify = |now| SessionProof::verify(&bytes, &self.audience.proofs, now);
        let proof = now
            .check(verify, |error| matches!(error, ProofError::Expired { .. }))
            .map_err(|error| {
                tracing::warn!("session proof rejected");
                let (text, facts) = (error.to_string(), error.facts());
                status(Code::Unauthenticated, Reason::from(&error), &text, &facts)
            })?
            .into_inner();
        self.proofs.insert(bytes.to_vec(), proof.clone());
        Ok(proof)
    }

    /// Checks that the session is still open and the ticket has not been revoked, as far as this server knows.
    async fn check_not_revoked(&self, proof: &SessionProof, ticket: &Ticket) -> Result<(), Status> {
        let served = self.sessions.serve(proof, ticket.expires_unix_ms).await;
        served.map_err(|error| match error {
            // A user who still has access can request a new ticket.
            Refusal::Void => ticket_status(&TicketError::Expired),
            Refusal::Ended => {
                tracing::warn!(reason = Reason::SessionClosed.as_str(), "ticket rejected");
                let message = "session expired or revoked; log in again";
                status(Code::Unauthenticated, Reason::SessionClosed, message, &[])
            }
            Refusal::Unknown => {
                let message = "cannot verify the session: no metadata member responded";
                status(Code::Unavailable, Reason::SessionUnknown, message, &[])
            }
            Refusal::TooMany => {
                let message = "too many active sessions on this server; try again later";
                let (code, reason) = (Code::ResourceExhausted, Reason::Overloaded);
                status_with_retry(code, reason, message, &[], OVERLOAD_RETRY_DELAY)
            }
        })
    }

    /// Checks the caller's session proof and ticket.
    pub async fn admit<T>(
        &self,
        request: &Request<T>,
        signed: &[u8],
    ) -> Result<Arc<Admitted>, Status> {
        let now = (self.clock)();
        let proof = self.proof(request.metadata(), now)?;
        note(request, |subject| subject.session = Some(proof.certificate.as_hash().to_string()));
        let admitted = self.admit_ticket(&proof, signed, now)?;
        note(request, |subject| subject.principal = Some(admitted.ticket.principal.to_string()));
        self.check_not_revoked(&proof, &admitted.ticket).await?;
        Ok(admitted)
    }

    fn admit_ticket(
        &self,
        proof: &SessionProof,
        signed: &[u8],
        now: Present,
    ) -> Result<Arc<Admitted>, Status> {
        let cache_key = blake3::hash(signed);
        if let Some(admitted) = self.tickets.get(&cache_key) {
            let ticket = &admitted.ticket;
            if ticket.session == proof.key && now.is_before(ticket.expires_unix_ms) {
                return Ok(admitted);
            }
        }
        let key = |member| self.members.member_key(member);
        let verify = |now| Ticket::verify(signed, &self.audience.cluster, proof, now, key);
        let ticket = now
            .check(verify, |error| matches!(error, TicketError::Expired))
            .map_err(|error| ticket_status(&error))?;
        let admitted = Arc::new(Admitted { ticket, used_bytes: AtomicU64::new(0) });
        self.tickets
            .get_or_insert_with(cache_key, || Ok::<_, Status>(Arc::clone(&admitted)))
            .map(|cached| if cached.ticket == admitted.ticket { cached } else { admitted })
    }
}

impl Admitted {
    pub fn principal(&self) -> PrincipalId {
        self.ticket.principal
    }

    /// Checks that the ticket allows reading all of `chunks`.
    pub fn read(&self, chunks: &[ChunkId]) -> Result<(), Status> {
        for chunk in chunks {
            self.ticket.allows_read(chunk).map_err(|error| ticket_status(&error))?;
        }
        Ok(())
    }

    /// Charges `bytes` to the ticket's write allowance.
    pub fn write(&self, bytes: u64) -> Result<(), Status> {
        let Grant::Write { bytes_max, .. } = self.ticket.grant else {
            return Err(ticket_status(&TicketError::NotAllowed));
        };
        let used = self.used_bytes.fetch_add(bytes, Ordering::Relaxed).saturating_add(bytes);
        if used > bytes_max {
            self.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
            let message = "the ticket's byte allowance is exhausted; request a new ticket";
            return Err(status(Code::PermissionDenied, Reason::TicketBudget, message, &[]));
        }
        Ok(())
    }
}
