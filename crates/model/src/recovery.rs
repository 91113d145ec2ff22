//! Recoveries: descriptors by which administrators accept that the cluster continues from an older state. Each starts a
//! **timeline**, which has the descriptor's number. Ordinary descriptors repeat their predecessor's nonce; a recovery has:
//!
//! ```text
//!  0  "RCVR"  4
//!  4  salt    2  random, so that two restores of one state differ
//!  6  common  5  little-endian
//! 11  time    5  little-endian, seconds since the Unix epoch
//! ```

use crate::descriptor::{Descriptor, Member};
use crate::encoding::encode;
use crate::hash::Hash;
use crate::id::ClusterId;

const MAGIC: &[u8; 4] = b"RCVR";
/// The retention period that a recovery sets, 1,000 years. Until administrators set another, nothing is purged and no chunk is
/// released.
pub const RETENTION_SUSPENDED_MS: u64 = 365_000 * 24 * 60 * 60 * 1000;

/// The restored state that a recovery descriptor accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, borsh::BorshSerialize, borsh::BorshDeserialize)]
pub struct Recovery {
    /// Random bytes that distinguish two restores of the same state.
    pub salt: [u8; 2],
    /// How many log entries the new timeline shares with the previous one.
    pub common: u64,
    /// The log time of the restored state, in seconds.
    pub time_s: u64,
}

impl Recovery {
    /// Encodes the recovery as a descriptor nonce.
    pub fn nonce(&self) -> [u8; 16] {
        let mut nonce = [0; 16];
        nonce[..4].copy_from_slice(MAGIC);
        nonce[4..6].copy_from_slice(&self.salt);
        nonce[6..11].copy_from_slice(&self.common.to_le_bytes()[..5]);
        nonce[11..].copy_from_slice(&self.time_s.to_le_bytes()[..5]);
        nonce
    }

    /// Decodes a descriptor nonce; `None` if it is not a recovery's.
    pub fn of_nonce(nonce: &[u8; 16]) -> Option<Self> {
        let number =
            |bytes: &[u8]| bytes.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        nonce.starts_with(MAGIC).then(|| Self {
            salt: [nonce[4], nonce[5]],
            common: number(&nonce[6..11]),
            time_s: number(&nonce[11..]),
        })
    }

    /// The latest recovery between two descriptors of one chain.
    pub fn between(earlier: &Descriptor, later: &Descriptor) -> Option<Self> {
        Self::of_nonce(&later.nonce).filter(|_| later.nonce != earlier.nonce)
    }

    /// This recovery, for a state that does not know of `earlier`. Clients and nodes that followed that one share only
    /// its common prefix with the state.
    pub fn limited_by(self, earlier: &Self) -> Self {
        Self {
            common: self.common.min(earlier.common),
            time_s: self.time_s.min(earlier.time_s),
            ..self
        }
    }

    pub const fn time_ms(&self) -> u64 {
        self.time_s.saturating_mul(1000)
    }
}

/// The code that a restore prints and the administrator types, so that a gateway cannot substitute another member or
/// state.
pub fn restore_code(cluster: &ClusterId, member: &Member, recovery: &Recovery) -> String {
    let hash = Hash::of("coffer/v1/restore-code", &encode(&(cluster, member, recovery.nonce())))
        .to_string();
    [0, 4, 8, 12, 16, 20].map(|offset| &hash[offset..offset + 4]).join("-")
}
