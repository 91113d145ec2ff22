//! An administrator's signed query for the cluster's users and their usage.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::encoding::encode;
use crate::id::ClusterId;
use crate::signing::{Domain, PublicKey, Signature, Signer};

/// Maximum validity of a signed query.
pub const USER_QUERY_MS_MAX: u64 = 2 * 60 * 1000;

/// The signed fields of a `ListUsersRequest`.
#[derive(Clone, PartialEq, Eq, Debug, Default, BorshSerialize, BorshDeserialize)]
pub struct UserQuery {
    /// Pagination cursor: the last name returned, or empty for the first page.
    pub after: String,
    /// Maximum number of users.
    pub page_size: u32,
    /// Expiry of the signature, in ms since the Unix epoch.
    pub signed_until_ms: u64,
}

impl UserQuery {
    /// Signs the query as an administrator.
    pub fn sign(&self, cluster: &ClusterId, administrator: &dyn Signer) -> (PublicKey, Signature) {
        let signature = administrator.sign(Domain::UserQuery, cluster, &encode(self));
        (administrator.public_key(), signature)
    }

    /// Whether `key` signed the query and the signature is valid at `now_ms`.
    pub fn is_signed_by(
        &self,
        cluster: &ClusterId,
        key: &PublicKey,
        signature: &Signature,
        now_ms: u64,
    ) -> bool {
        let is_unexpired = now_ms < self.signed_until_ms
            && self.signed_until_ms <= now_ms.saturating_add(USER_QUERY_MS_MAX);
        is_unexpired && key.verify(Domain::UserQuery, cluster, &encode(self), signature).is_ok()
    }
}
