//! Tickets: a metadata member's short-lived signed authorisation to read or write chunks. Storage nodes verify them
//! offline. A ticket gives access to ciphertext only.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::encoding::{Malformed, decode, encode};
use crate::id::{ChunkId, ClusterId, InodeId, MemberId, PrincipalId};
use crate::session::{CLOCK_SKEW_MS_MAX, SessionProof};
use crate::signing::{BadSignature, Domain, PublicKey, Signature, Signer};

/// The longest a ticket is valid: 60 seconds.
pub const TICKET_MS_MAX: u64 = 60 * 1000;
/// The most chunk ids one read ticket names.
pub const TICKET_CHUNKS_MAX: usize = 1024;

/// What a ticket allows.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub enum Grant {
    /// Read these chunks (ascending ids).
    Read {
        /// The ids, at most [`TICKET_CHUNKS_MAX`].
        chunks: Vec<ChunkId>,
    },
    /// Store chunks, charged to a home.
    Write {
        /// The home whose quota is charged.
        home: InodeId,
        /// The ciphertext bytes that may be stored with this ticket.
        bytes_max: u64,
    },
}

#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Ticket {
    pub cluster: ClusterId,
    /// The member that signed the ticket.
    pub member: MemberId,
    /// The user that the ticket was issued to.
    pub principal: PrincipalId,
    /// The session key that the caller must prove to hold.
    pub session: PublicKey,
    pub grant: Grant,
    /// Expiry, at most [`TICKET_MS_MAX`] ahead of the member's clock.
    pub expires_unix_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TicketError {
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("the ticket was not signed by a metadata member of this cluster")]
    Forged,
    #[error("the ticket has expired")]
    Expired,
    #[error("the ticket belongs to another session or cluster")]
    Foreign,
    #[error("the ticket does not allow this operation")]
    NotAllowed,
}

impl From<BadSignature> for TicketError {
    fn from(_: BadSignature) -> Self {
        Self::Forged
    }
}

impl Ticket {
    /// Signs the ticket with the member's identity. Clients treat the result as opaque.
    pub fn sign(&self, member: &impl Signer) -> Vec<u8> {
        let bytes = encode(self);
        let signature = member.sign(Domain::Ticket, &self.cluster, &bytes);
        encode(&(bytes, signature))
    }

    /// Checks a ticket's signature, expiry, cluster and session. `member_key` looks up a member's key in the
    /// descriptor.
    pub fn verify(
        signed: &[u8],
        cluster: &ClusterId,
        proof: &SessionProof,
        now_unix_ms: u64,
        member_key: impl Fn(MemberId) -> Option<PublicKey>,
    ) -> Result<Self, TicketError> {
        let (bytes, signature): (Vec<u8>, Signature) = decode("ticket", signed)?;
        let ticket: Self = decode("ticket", &bytes)?;
        if ticket.cluster != *cluster || ticket.session != proof.key {
            return Err(TicketError::Foreign);
        }
        let latest = now_unix_ms.saturating_add(TICKET_MS_MAX + CLOCK_SKEW_MS_MAX);
        if ticket.expires_unix_ms < now_unix_ms.saturating_sub(CLOCK_SKEW_MS_MAX)
            || ticket.expires_unix_ms > latest
        {
            return Err(TicketError::Expired);
        }
        let key = member_key(ticket.member).ok_or(TicketError::Forged)?;
        key.verify(Domain::Ticket, cluster, &bytes, &signature)?;
        Ok(ticket)
    }

    pub fn allows_read(&self, chunk: &ChunkId) -> Result<(), TicketError> {
        match &self.grant {
            Grant::Read { chunks } if chunks.binary_search(chunk).is_ok() => Ok(()),
            _ => Err(TicketError::NotAllowed),
        }
    }

    /// The home and byte limit of a write ticket.
    pub fn allows_write(&self) -> Result<(InodeId, u64), TicketError> {
        match self.grant {
            Grant::Write { home, bytes_max } => Ok((home, bytes_max)),
            Grant::Read { .. } => Err(TicketError::NotAllowed),
        }
    }
}
