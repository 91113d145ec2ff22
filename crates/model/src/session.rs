//! Sessions: a short-lived signing key certified by a user's identity, and the proof of possession sent with every
//! call.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::encoding::{Malformed, decode, encode};
use crate::hash::Hash;
use crate::id::{ClusterId, PrincipalId};
use crate::signing::{BadSignature, Domain, PublicKey, Signature, Signer, Verified};
use crate::time::LogTime;

/// The longest a session may last: 12 hours.
pub const SESSION_MS_MAX: u64 = 12 * 3600 * 1000;
/// The longest a proof of a session may be valid: 60 seconds.
pub const PROOF_MS_MAX: u64 = 60 * 1000;
/// The tolerated clock skew when checking an expiry.
pub const CLOCK_SKEW_MS_MAX: u64 = 120 * 1000;
/// The name of the header that carries a [`SessionProof`]; `-bin` makes gRPC encode it.
pub const PROOF_HEADER: &str = "coffer-session-bin";

/// A session's permissions. Narrower scopes would be new variants.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
#[borsh(use_discriminant = true)]
#[repr(u8)]
pub enum Scope {
    /// All permissions of the principal.
    Full = 0,
}

/// Certifies a session key for a user. Certificates are recorded in the log.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Certificate {
    /// The cipher suite of the certificate's signature.
    pub suite: u16,
    pub cluster: ClusterId,
    pub principal: PrincipalId,
    pub key: PublicKey,
    pub scope: Scope,
    /// The start of validity.
    pub issued: LogTime,
    /// The end of validity, at most [`SESSION_MS_MAX`] after `issued`.
    pub expires: LogTime,
}

#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct SignedCertificate {
    pub certificate: Certificate,
    /// The identity key's signature over the certificate's encoding.
    pub signature: Signature,
}

/// Identifies a certificate: the hash of its encoding.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, BorshSerialize, BorshDeserialize,
)]
pub struct CertificateHash(Hash);

impl CertificateHash {
    pub const fn from_hash(hash: Hash) -> Self {
        Self(hash)
    }

    pub const fn as_hash(&self) -> &Hash {
        &self.0
    }
}

impl Certificate {
    pub fn hash(&self) -> CertificateHash {
        CertificateHash(Hash::of("coffer/v1/session-certificate", &encode(self)))
    }

    /// Signs the certificate with the user's identity.
    pub fn sign(self, identity: &impl Signer) -> SignedCertificate {
        let signature = identity.sign(Domain::Session, &self.cluster, &encode(&self));
        SignedCertificate { certificate: self, signature }
    }
}

impl SignedCertificate {
    /// Checks the signature against the identity in the user record.
    pub fn verify(&self, identity: &PublicKey) -> Result<(), BadSignature> {
        let bytes = encode(&self.certificate);
        identity.verify(Domain::Session, &self.certificate.cluster, &bytes, &self.signature)
    }
}

/// Short-lived proof that a caller holds a session key, sent with every call.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct SessionProof {
    /// The cluster the call is meant for.
    pub audience: ClusterId,
    /// The session's certificate.
    pub certificate: CertificateHash,
    /// The session's public key.
    pub key: PublicKey,
    /// Expiry by the caller's clock, at most [`PROOF_MS_MAX`] ahead.
    pub expires_unix_ms: u64,
}

/// The error metadata key for the server's clock, in milliseconds since the Unix epoch.
pub const SERVER_TIME: &str = "server_unix_ms";

/// Why a session proof was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProofError {
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    Signature(#[from] BadSignature),
    #[error("the session proof is for another cluster")]
    Audience,
    #[error(
        "the session proof is outside the allowed time window; check the client and server clocks"
    )]
    Expired {
        /// The verifier's clock.
        now_unix_ms: u64,
    },
}

impl ProofError {
    /// Error metadata for the response: the server's time, if the proof has expired.
    pub fn facts(&self) -> Vec<(&'static str, String)> {
        match self {
            Self::Expired { now_unix_ms } => vec![(SERVER_TIME, now_unix_ms.to_string())],
            _ => Vec::new(),
        }
    }
}

impl SessionProof {
    /// Signs the proof with the session key; the result is the value of [`PROOF_HEADER`].
    pub fn sign(&self, session: &impl Signer) -> Vec<u8> {
        let bytes = encode(self);
        let signature = session.sign(Domain::SessionProof, &self.audience, &bytes);
        encode(&(bytes, signature))
    }

    /// Verifies a header value. The caller must check that the session exists and is still open.
    pub fn verify(
        header: &[u8],
        cluster: &ClusterId,
        now_unix_ms: u64,
    ) -> Result<Verified<Self>, ProofError> {
        let (bytes, signature): (Vec<u8>, Signature) = decode("session proof", header)?;
        let proof: Self = decode("session proof", &bytes)?;
        if proof.audience != *cluster {
            return Err(ProofError::Audience);
        }
        let latest = now_unix_ms.saturating_add(PROOF_MS_MAX + CLOCK_SKEW_MS_MAX);
        if proof.expires_unix_ms < now_unix_ms.saturating_sub(CLOCK_SKEW_MS_MAX)
            || proof.expires_unix_ms > latest
        {
            return Err(ProofError::Expired { now_unix_ms });
        }
        proof.key.verify(Domain::SessionProof, cluster, &bytes, &signature)?;
        Ok(Verified::checked(proof))
    }
}
