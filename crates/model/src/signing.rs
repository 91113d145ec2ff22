//! Ed25519 signatures with `verify_strict` semantics (no small-order keys, canonical scalars), the
//! same on every replica. A signature covers `domain ‖ 0x00 ‖ cluster id ‖ bytes`.

use std::fmt;

use borsh::{BorshDeserialize, BorshSerialize};
use ed25519_dalek::{Signature as DalekSignature, VerifyingKey};

use crate::id::ClusterId;

/// What a signature is for. A signature for one purpose is never valid for another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Domain {
    /// A bundle's header.
    Bundle,
    /// A session certificate, signed by a user's identity.
    Session,
    /// The proof that a caller holds a session key.
    SessionProof,
    /// A member's permission to read or write chunks.
    Ticket,
    /// A storage node's promise to keep chunks.
    Receipt,
    /// A descriptor, signed by administrators.
    Descriptor,
    /// A layout, signed by an administrator.
    Layout,
    /// A member's reading of its clock.
    ClockReading,
    /// A member's statement of its log position.
    Position,
    /// A storage node's address and capacity.
    NodeReport,
    /// An administrator's order: quota, retention, invite.
    Order,
    /// A storage node's statement that it holds all chunks that a layout assigns to it.
    ShareProof,
    /// A member's permission for a node to delete chunks.
    Release,
    /// A message between processes of the cluster, bound to its sender.
    Process,
    /// A descriptor in which a lost volume is replaced, signed by the join token and by members.
    Replacement,
    /// A server's certificate request, signed by its own key and by the join token. The cluster may not exist yet, so
    /// the cluster ID is zero.
    Enrolment,
    /// A new identity's signature on the user record that installs it.
    Renewal,
    /// An administrator's audit log query.
    EventQuery,
    /// An administrator's query for the list of users.
    UserQuery,
    /// An administrator's request about findings or decoys.
    AlertRequest,
    /// A member's statement about an answer.
    Answer,
    /// A member's signature on a checkpoint. The signed bytes are the text of a signed note.
    Checkpoint,
    /// A member's permission for a backup process to read and restore chunks.
    BackupGrant,
    /// A member's acknowledgement of a response that is not in the replicated state.
    Acknowledgement,
}

impl Domain {
    const fn text(self) -> &'static str {
        match self {
            Self::Bundle => "coffer/v1/sign/bundle",
            Self::Session => "coffer/v1/sign/session",
            Self::SessionProof => "coffer/v1/sign/session-proof",
            Self::Ticket => "coffer/v1/sign/ticket",
            Self::Receipt => "coffer/v1/sign/receipt",
            Self::Descriptor => "coffer/v1/sign/descriptor",
            Self::Layout => "coffer/v1/sign/layout",
            Self::ClockReading => "coffer/v1/sign/clock-reading",
            Self::Position => "coffer/v1/sign/position",
            Self::NodeReport => "coffer/v1/sign/node-report",
            Self::Order => "coffer/v1/sign/order",
            Self::ShareProof => "coffer/v1/sign/share-proof",
            Self::Release => "coffer/v1/sign/release",
            Self::Process => "coffer/v1/sign/process",
            Self::Replacement => "coffer/v1/sign/replacement",
            Self::Enrolment => "coffer/v1/sign/enrolment",
            Self::Renewal => "coffer/v1/sign/renewal",
            Self::EventQuery => "coffer/v1/sign/event-query",
            Self::UserQuery => "coffer/v1/sign/user-query",
            Self::AlertRequest => "coffer/v1/sign/alert-request",
            Self::Answer => "coffer/v1/sign/answer",
            Self::Checkpoint => "coffer/",
            Self::BackupGrant => "coffer/v1/sign/backup-grant",
            Self::Acknowledgement => "coffer/v1/sign/acknowledgement",
        }
    }
}

/// The exact bytes a signature covers.
pub fn signed_bytes(domain: Domain, cluster: &ClusterId, bytes: &[u8]) -> Vec<u8> {
    let text = domain.text().as_bytes();
    if domain == Domain::Checkpoint {
        // The checkpoint prefix `coffer/` is followed by a hexadecimal digit, so it cannot collide with the
        // `coffer/v1/` domains.
        return [text, format!("{cluster}/").as_bytes(), bytes].concat();
    }
    let mut message = Vec::with_capacity(text.len() + 33 + bytes.len());
    message.extend_from_slice(text);
    message.push(0);
    message.extend_from_slice(cluster.as_bytes());
    message.extend_from_slice(bytes);
    message
}

/// A signature is invalid for the message, key or domain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the signature does not verify")]
pub struct BadSignature;

/// An Ed25519 public key. It is validated as a curve point on use, not on construction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize)]
pub struct PublicKey([u8; 32]);

impl PublicKey {
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Whether the key is a valid point that is not of small order. Catches many mistyped keys.
    pub fn is_usable(&self) -> bool {
        VerifyingKey::from_bytes(&self.0).is_ok_and(|key| !key.is_weak())
    }

    /// Checks `signature` over `bytes` for one purpose in one cluster.
    pub fn verify(
        &self,
        domain: Domain,
        cluster: &ClusterId,
        bytes: &[u8],
        signature: &Signature,
    ) -> Result<(), BadSignature> {
        self.verify_message(&signed_bytes(domain, cluster, bytes), signature)
    }

    /// All signature verification goes through this function.
    fn verify_message(&self, message: &[u8], signature: &Signature) -> Result<(), BadSignature> {
        let key = VerifyingKey::from_bytes(&self.0).map_err(|_| BadSignature)?;
        let signature = DalekSignature::from_bytes(&signature.0);
        key.verify_strict(message, &signature).map_err(|_| BadSignature)
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for byte in &self.0 {
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

/// An Ed25519 signature.
#[derive(Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Signature([u8; 64]);

impl Signature {
    pub const fn from_bytes(bytes: [u8; 64]) -> Self {
        Self(bytes)
    }

    pub const fn as_bytes(&self) -> &[u8; 64] {
        &self.0
    }
}

impl fmt::Debug for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Signature(..)")
    }
}

/// The holder of a secret key, such as a client session or a server identity. Secret keys never enter this crate.
pub trait Signer {
    fn public_key(&self) -> PublicKey;
    /// Signs `bytes` for one purpose in one cluster (see [`signed_bytes`]).
    fn sign(&self, domain: Domain, cluster: &ClusterId, bytes: &[u8]) -> Signature;
}

/// A message whose signature was verified. Only this crate's `verify` functions construct one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verified<T>(T);

impl<T> Verified<T> {
    pub(crate) const fn checked(message: T) -> Self {
        Self(message)
    }

    pub fn into_inner(self) -> T {
        self.0
    }
}

impl<T> std::ops::Deref for Verified<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

#[cfg(test)]
mod tests;
