//! Orders: signed administrative changes other than membership, such as quotas and retention. They are numbered to
//! prevent replay.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::encoding::encode;
use crate::hash::Hash;
use crate::id::{ClusterId, InodeId, PrincipalId};
use crate::retention::RetentionRule;
use crate::signing::{Domain, PublicKey, Signature, Signer};
use crate::time::LogTime;

/// A numbered administrative change.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Order {
    /// The order's sequence number, starting at 1.
    pub number: u64,
    pub what: Decision,
}

impl Order {
    /// Signs the order. Returns the bytes and signatures of a [`crate::log::SystemOp::Order`].
    pub fn sign(
        &self,
        cluster: &ClusterId,
        administrators: &[&dyn Signer],
    ) -> (Vec<u8>, Vec<(PublicKey, Signature)>) {
        let bytes = encode(self);
        let sign =
            |admin: &&dyn Signer| (admin.public_key(), admin.sign(Domain::Order, cluster, &bytes));
        let signatures = administrators.iter().map(sign).collect();
        (bytes, signatures)
    }
}

/// The change that an order makes.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub enum Decision {
    /// Sets the retention period, after which deleted items are purged.
    Retention {
        /// Milliseconds of log time.
        ms: u64,
    },
    /// Sets a home's quota, or the default quota.
    Quota {
        /// The home's root; `None` for the default.
        home: Option<InodeId>,
        /// The limit. `None` removes the default limit, or the home's override.
        bytes: Option<u64>,
    },
    /// Allows one user to register.
    Invite {
        /// The payload hash of the invite's secret, which the new user presents.
        invite: Hash,
        expires: LogTime,
    },
    /// Suspends or reinstates a user, and ends all their sessions. Since core version 6.
    Suspend { principal: PrincipalId, suspended: bool },
    /// Sets how long a purge request or a changed retention rule waits before it takes effect. Since core version 9.
    PurgeHold {
        /// Milliseconds of log time.
        ms: u64,
    },
    /// The retention rule for directories that have none. Since core version 9.
    DefaultRule {
        /// `None` keeps versions for as long as their file exists.
        rule: Option<RetentionRule>,
    },
}

pub const INVITE_SECRET_BYTES_MIN: usize = 16;
pub const INVITE_SECRET_BYTES_MAX: usize = 64;
/// The default retention period: 30 days.
pub const RETENTION_MS: u64 = 30 * 24 * 60 * 60 * 1000;
