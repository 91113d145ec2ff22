//! Backup points and backup grants, which members, storage nodes and the backup process exchange. See
//! `docs/formats/backup.md`.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::descriptor::Descriptor;
use crate::encoding::encode;
use crate::id::{ClusterId, MemberId};
use crate::merkle::TreeHash;
use crate::signing::{Domain, Signature, Signer};
use crate::time::LogTime;

/// The state of the metadata after one Raft entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct BackupPoint {
    /// The Raft entry's term and leader ID.
    pub leader: (u64, u64),
    /// The Raft entry's index.
    pub index: u64,
    /// The size of the operation log.
    pub revision: u64,
    /// The root of the operation log.
    pub root: TreeHash,
    pub time: LogTime,
    /// The last feed position assigned.
    pub feed: u64,
    /// The active core version.
    pub core_version: u32,
}

/// A member's permission for one process to read and restore any chunk.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct BackupGrant {
    member: MemberId,
    expires_ms: u64,
    signature: Signature,
}

impl BackupGrant {
    /// Signs a grant for the process with the certificate URI `process`.
    pub fn sign(
        cluster: &ClusterId,
        member: MemberId,
        key: &impl Signer,
        process: &str,
        expires_ms: u64,
    ) -> Self {
        let signature =
            key.sign(Domain::BackupGrant, cluster, &encode(&(member, process, expires_ms)));
        Self { member, expires_ms, signature }
    }

    /// Whether a current member issued this grant to `process` and it has not expired.
    pub fn admits(
        &self,
        cluster: &ClusterId,
        descriptor: &Descriptor,
        process: &str,
        now_ms: u64,
    ) -> bool {
        let signed = encode(&(self.member, process, self.expires_ms));
        let key = descriptor.member_key(self.member).filter(|_| now_ms < self.expires_ms);
        key.is_some_and(|key| {
            key.verify(Domain::BackupGrant, cluster, &signed, &self.signature).is_ok()
        })
    }
}
