//! Signed log positions, which clients store to detect rollback.
//!
//! ```text
//! position = borsh { member: u64, revision: u64, signature: [u8; 64] }
//! ```
//!
//! The signature covers the first two fields, in the domain `coffer/v1/sign/position`.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::encoding::encode;
use crate::id::{ClusterId, MemberId};
use crate::signing::{BadSignature, Domain, PublicKey, Signature, Signer};

/// A member's signed statement that the log has reached a revision.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Position {
    pub member: MemberId,
    /// The log sequence.
    pub revision: u64,
    pub signature: Signature,
}

impl Position {
    pub fn sign(cluster: &ClusterId, member: MemberId, revision: u64, key: &impl Signer) -> Self {
        let signature = key.sign(Domain::Position, cluster, &encode(&(member, revision)));
        Self { member, revision, signature }
    }

    pub fn verify(&self, cluster: &ClusterId, key: &PublicKey) -> Result<(), BadSignature> {
        let bytes = encode(&(self.member, self.revision));
        key.verify(Domain::Position, cluster, &bytes, &self.signature)
    }
}
