//! The cluster's audit log, as far as others check it: the question that an administrator signs to see all of it, and the chain
//! of hashes by which changed lines show.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::encoding::encode;
use crate::hash::Hash;
use crate::id::{ClusterId, InodeId};
use crate::signing::{Domain, PublicKey, Signature, Signer};

/// For how long a signed question may count.
pub const EVENT_QUERY_MS_MAX: u64 = 2 * 60 * 1000;
/// The domain of the hashes of seals.
const SEAL: &str = "coffer/v1/audit-seal";

/// Which lines are asked for: what an administrator signs of a `ListEventsRequest`.
#[derive(Clone, PartialEq, Eq, Debug, Default, BorshSerialize, BorshDeserialize)]
pub struct EventQuery {
    /// The member that is asked.
    pub member: String,
    /// From this time on, ms since the Unix epoch.
    pub since_ms: u64,
    /// Until before this time; 0: no end.
    pub until_ms: u64,
    /// The name of a user; empty: of all.
    pub user: String,
    /// Files and directories; none: all.
    pub inodes: Vec<InodeId>,
    /// A trace; empty: all.
    pub trace_id: String,
    /// Actions; none: all.
    pub actions: Vec<String>,
    /// Only what was refused.
    pub refused: bool,
    /// The number of the series; 0: both.
    pub series: u32,
    /// Where to go on.
    pub page_token: String,
    /// How many lines at most.
    pub page_size: u32,
    /// Until when the signature counts, ms since the Unix epoch.
    pub signed_until_ms: u64,
}

impl EventQuery {
    /// Signs the question as an administrator.
    pub fn sign(&self, cluster: &ClusterId, administrator: &dyn Signer) -> (PublicKey, Signature) {
        let bytes = encode(self);
        (administrator.public_key(), administrator.sign(Domain::EventQuery, cluster, &bytes))
    }

    /// Whether this key has signed the question, and the signature counts at this time.
    pub fn is_signed_by(
        &self,
        cluster: &ClusterId,
        key: &PublicKey,
        signature: &Signature,
        now_ms: u64,
    ) -> bool {
        is_in_time(self.signed_until_ms, now_ms)
            && key.verify(Domain::EventQuery, cluster, &encode(self), signature).is_ok()
    }
}

/// What an administrator signs of a request about findings or decoys.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct AlertRequest {
    /// The request.
    pub action: AlertAction,
    /// Expiry of the signature, in ms since the Unix epoch.
    pub signed_until_ms: u64,
}

/// The requests about findings and decoys that only administrators may make.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub enum AlertAction {
    /// `ListFindings`
    ListFindings,
    /// `ExpectFinding`
    ExpectFinding {
        /// The finding.
        id: String,
        /// End of the period, in ms since the Unix epoch.
        until_ms: u64,
        /// Whether findings from other networks are expected too.
        any_network: bool,
    },
    /// `ListWatchedFiles`
    ListWatchedFiles,
    /// `UnwatchFile`
    UnwatchFile(InodeId),
}

impl AlertRequest {
    /// Signs the request as an administrator.
    pub fn sign(&self, cluster: &ClusterId, administrator: &dyn Signer) -> (PublicKey, Signature) {
        let signature = administrator.sign(Domain::AlertRequest, cluster, &encode(self));
        (administrator.public_key(), signature)
    }

    /// Whether this key has signed the request, and the signature is valid at this time.
    pub fn is_signed_by(
        &self,
        cluster: &ClusterId,
        key: &PublicKey,
        signature: &Signature,
        now_ms: u64,
    ) -> bool {
        is_in_time(self.signed_until_ms, now_ms)
            && key.verify(Domain::AlertRequest, cluster, &encode(self), signature).is_ok()
    }
}

const fn is_in_time(signed_until_ms: u64, now_ms: u64) -> bool {
    now_ms < signed_until_ms && signed_until_ms <= now_ms.saturating_add(EVENT_QUERY_MS_MAX)
}

/// The hash over all lines of a series since its last seal, and over that seal's hash.
#[derive(Clone, Debug)]
pub struct SealChain {
    former: Hash,
    hasher: blake3::Hasher,
    lines: u64,
}

impl SealChain {
    /// After the seal with this hash; a series begins with zeroes.
    pub fn after(former: Hash) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key(SEAL);
        hasher.update(former.as_bytes());
        Self { former, hasher, lines: 0 }
    }

    /// Adds a line, without its end.
    pub fn add(&mut self, line: &[u8]) {
        self.hasher.update(line).update(b"\n");
        self.lines += 1;
    }

    /// The hash that the seal before has.
    pub const fn former(&self) -> Hash {
        self.former
    }

    /// How many lines there are since.
    pub const fn lines(&self) -> u64 {
        self.lines
    }

    /// The hash that the next seal has.
    pub fn hash(&self) -> Hash {
        Hash::from_bytes(*self.hasher.finalize().as_bytes())
    }
}
