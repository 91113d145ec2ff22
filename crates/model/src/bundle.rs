//! Bundles: up to 256 ops under one signature. The signed header holds the Merkle root of the ops, so a short path
//! proves any one of them.
//!
//! ```text
//! SignedBundle = header bytes | signature 64 | ops: list of op bytes
//! ```

use borsh::{BorshDeserialize, BorshSerialize};

use crate::encoding::{Malformed, decode, encode};
use crate::hash::Hash;
use crate::id::{ClusterId, PrincipalId, RequestId};
use crate::manifest::Slot;
use crate::merkle::{TreeHash, leaf_hash, root, verify_inclusion};
use crate::object::{AnyObjectLeaf, LeafHash, Object};
use crate::op::{Op, Rejection};
use crate::session::CertificateHash;
use crate::signing::{BadSignature, Domain, PublicKey, Signature, Signer, Verified};
use crate::time::LogTime;

pub const BUNDLE_OPS_MAX: usize = 256;
/// Maximum size of a bundle and its payloads together.
pub const SUBMISSION_BYTES_MAX: usize = 4 << 20;
/// How far a bundle's `not_after` may be ahead of log time.
pub const NOT_AFTER_MS_MAX: u64 = 120 * 1000;
/// Maximum number of vault records that a bundle depends on.
pub const VAULTS_RELIED_MAX: usize = 8;
/// Maximum size of a detached payload.
pub const PAYLOAD_BYTES_MAX: usize = 64 << 10;

/// Whose key signs a bundle.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub enum Author {
    /// A session's key; the session must be open.
    Session(CertificateHash),
    /// The user's identity key, for ops on the user's own keys and sessions.
    Identity,
}

/// The signed part of a bundle.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Header {
    pub cluster: ClusterId,
    pub suite: u16,
    /// The user who signed the bundle.
    pub principal: PrincipalId,
    /// Which of the author's keys signed.
    pub author: Author,
    /// The public key that verifies the signature.
    pub key: PublicKey,
    /// The vault records the author relied on, at most [`VAULTS_RELIED_MAX`].
    pub vaults: Vec<LeafHash>,
    /// Idempotency key: a retry returns the original result.
    pub request: RequestId,
    /// Expiry. The bundle is rejected after this log time, or while it is more than [`NOT_AFTER_MS_MAX`] ahead.
    pub not_after: LogTime,
    pub ops: u16,
    /// The Merkle root over the op bytes.
    pub ops_root: TreeHash,
}

/// A bundle as transmitted and stored.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct SignedBundle {
    /// The encoding of a [`Header`].
    pub header: Vec<u8>,
    /// The signature over `header`.
    pub signature: Signature,
    /// The encodings of the ops.
    pub ops: Vec<Vec<u8>>,
}

/// A bundle's detached payloads. Leaves refer to them by hash, so a purge can drop the bytes.
#[derive(Clone, PartialEq, Eq, Debug, Default, BorshSerialize, BorshDeserialize)]
pub struct Payloads {
    /// Encrypted names, attributes, versions, keyrings and login records, looked up by hash.
    pub blobs: Vec<Vec<u8>>,
    /// The changed slots of the ops that have any, ascending by op.
    pub slots: Vec<OpSlots>,
}

/// The changed slots of one op.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct OpSlots {
    /// Index of the op in the bundle.
    pub op: u16,
    /// Pairs of slot index and new content, strictly ascending; at most [`crate::manifest::CHANGES_MAX`].
    pub changes: Vec<(u64, Slot)>,
}

/// A bundle with its payloads: what a client submits and Raft replicates.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Submission {
    pub bundle: SignedBundle,
    pub payloads: Payloads,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Bundle {
    pub header: Header,
    pub ops: Vec<Op>,
    /// The exact signed bytes.
    pub signed: SignedBundle,
}

/// Why a bundle was rejected before any of its ops was applied.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize, thiserror::Error)]
pub enum BundleRejection {
    #[error("malformed bundle: {0}")]
    Malformed(String),
    #[error("the bundle's signature does not verify")]
    Signature,
    #[error("the bundle is for another cluster or suite")]
    Cluster,
    #[error("the bundle's time is over or too far ahead (log time {0:?})")]
    Expired(LogTime),
    #[error("the session is not open: log in again")]
    Session,
    #[error("a vault record changed in the meantime")]
    VaultChanged,
}

impl From<Malformed> for BundleRejection {
    fn from(error: Malformed) -> Self {
        Self::Malformed(error.to_string())
    }
}

impl From<BadSignature> for BundleRejection {
    fn from(_: BadSignature) -> Self {
        Self::Signature
    }
}

/// The result of each op of a bundle, in order.
pub type Outcomes = Vec<Result<crate::op::Outcome, Rejection>>;

impl Header {
    /// Fills in the number and Merkle root of `ops`, and signs the bundle.
    pub fn sign(mut self, ops: &[Op], author: &impl Signer) -> SignedBundle {
        let ops: Vec<Vec<u8>> = ops.iter().map(encode).collect();
        let leaves: Vec<TreeHash> = ops.iter().map(|op| leaf_hash(op)).collect();
        self.ops = u16::try_from(ops.len()).unwrap_or(u16::MAX);
        self.ops_root = root(&leaves);
        let header = encode(&self);
        let signature = author.sign(Domain::Bundle, &self.cluster, &header);
        SignedBundle { header, signature, ops }
    }
}

impl SignedBundle {
    /// Decodes the bundle and checks what needs no state: limits, the op root, the signature.
    pub fn verify(self, cluster: &ClusterId) -> Result<Verified<Bundle>, BundleRejection> {
        let header: Header = decode("bundle header", &self.header)?;
        if header.cluster != *cluster || header.suite != crate::SUITE {
            return Err(BundleRejection::Cluster);
        }
        let malformed = |reason: &str| BundleRejection::Malformed(reason.to_owned());
        if self.ops.is_empty() || self.ops.len() > BUNDLE_OPS_MAX {
            return Err(malformed("a bundle has 1 to 256 ops"));
        }
        if header.vaults.len() > VAULTS_RELIED_MAX {
            return Err(malformed("a bundle relies on at most 8 vault records"));
        }
        let leaves: Vec<TreeHash> = self.ops.iter().map(|op| leaf_hash(op)).collect();
        if usize::from(header.ops) != self.ops.len() || root(&leaves) != header.ops_root {
            return Err(malformed("the ops are not the ones that were signed"));
        }
        header.key.verify(Domain::Bundle, cluster, &self.header, &self.signature)?;
        let ops = self.ops.iter().map(|op| decode("op", op)).collect::<Result<Vec<Op>, _>>()?;
        Ok(Verified::checked(Bundle { header, ops, signed: self }))
    }
}

/// One op of an applied bundle, with proof that its author signed it.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct OpProof {
    /// The bundle's header bytes.
    pub header: Vec<u8>,
    pub signature: Signature,
    /// Index of the op in the bundle.
    pub index: u16,
    pub op: Vec<u8>,
    /// The Merkle path from the op to the header's root.
    pub path: Vec<TreeHash>,
}

/// An op with a verified signature. Authorisation is checked separately.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProvenOp {
    /// The header of the op's bundle.
    pub header: Header,
    pub op: Op,
}

/// Why an op proof failed to verify.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProofFailure {
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("the change is not signed by its author")]
    Forged,
    #[error("a change was made by a newer version of Coffer")]
    Newer,
    #[error("the response does not match the request")]
    OtherObject,
}

impl OpProof {
    /// Verifies the signature and Merkle path, then decodes the op. Skips the signature check if `known` reports that
    /// this header and signature were already verified, since many ops share a bundle.
    pub fn verify(
        &self,
        cluster: &ClusterId,
        known: impl FnOnce(&[u8], &Signature) -> bool,
    ) -> Result<Verified<ProvenOp>, ProofFailure> {
        let header: Header = decode("bundle header", &self.header)?;
        if header.cluster != *cluster || header.suite != crate::SUITE {
            return Err(ProofFailure::Forged);
        }
        let (index, size) = (u64::from(self.index), u64::from(header.ops));
        verify_inclusion(index, size, &leaf_hash(&self.op), &self.path, &header.ops_root)
            .map_err(|_| ProofFailure::Forged)?;
        if !known(&self.header, &self.signature) {
            header
                .key
                .verify(Domain::Bundle, cluster, &self.header, &self.signature)
                .map_err(|_| ProofFailure::Forged)?;
        }
        let op = decode("op", &self.op).map_err(|_| ProofFailure::Newer)?;
        Ok(Verified::checked(ProvenOp { header, op }))
    }
}

impl ProvenOp {
    /// The leaf that this op set for `object`, with its hash.
    pub fn leaf(&self, object: &Object) -> Result<AnyObjectLeaf, ProofFailure> {
        let change = self
            .op
            .changes()
            .into_iter()
            .find(|change| change.object == *object)
            .ok_or(ProofFailure::OtherObject)?;
        let hash = change.leaf_hash(&self.header.cluster);
        Ok(AnyObjectLeaf { leaf: change.leaf, hash })
    }
}

/// The hash of a whole submission, for caches.
pub fn submission_hash(bytes: &[u8]) -> Hash {
    Hash::of("coffer/v1/submission", bytes)
}

#[cfg(test)]
mod tests {

    use ed25519_dalek::{Signer as _, SigningKey};

    use super::*;
    use crate::id::{PrincipalId, RequestId};
    use crate::merkle::Tree;
    use crate::signing::{PublicKey, signed_bytes};
    use crate::time::LogTime;

    /// A validly signed op of an unknown kind is reported as newer; with one byte changed, as forged.
    #[test]
    fn unknown_op_is_distinguished_from_forgery() {
        let (cluster, key) = (ClusterId::from_bytes([1; 32]), SigningKey::from_bytes(&[2; 32]));
        let op = vec![250, 1, 2, 3];
        let header = Header {
            cluster,
            suite: crate::SUITE,
            principal: PrincipalId::from_bytes([3; 16]),
            author: Author::Identity,
            key: PublicKey::from_bytes(key.verifying_key().to_bytes()),
            vaults: Vec::new(),
            request: RequestId::from_bytes([4; 16]),
            not_after: LogTime::from_unix_ms(1),
            ops: 1,
            ops_root: Tree::new(&[leaf_hash(&op)]).root(),
        };
        let header = encode(&header);
        let signature = key.sign(&signed_bytes(Domain::Bundle, &cluster, &header));
        let signature = Signature::from_bytes(signature.to_bytes());
        let proof = OpProof { header, signature, index: 0, op, path: Vec::new() };
        assert_eq!(proof.verify(&cluster, |_, _| false).unwrap_err(), ProofFailure::Newer);
        let forged = OpProof { op: vec![250, 1, 2, 4], ..proof };
        assert_eq!(forged.verify(&cluster, |_, _| false).unwrap_err(), ProofFailure::Forged);
    }
}
