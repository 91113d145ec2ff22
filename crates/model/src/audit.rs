//! Verifiable parts of the audit log: queries signed by administrators, and the hash chain that detects modified lines.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::encoding::encode;
use crate::hash::Hash;
use crate::id::{ClusterId, InodeId};
use crate::signing::{Domain, PublicKey, Signature, Signer};

/// Maximum validity of a signed query.
pub const EVENT_QUERY_MS_MAX: u64 = 2 * 60 * 1000;
/// The hash domain of audit seals. A seal is a hash of all earlier lines of the audit log.
const SEAL: &str = "coffer/v1/audit-seal";

/// The signed fields of a `ListEventsRequest`.
#[derive(Clone, PartialEq, Eq, Debug, Default, BorshSerialize, BorshDeserialize)]
pub struct EventQuery {
    /// The member to query.
    pub member: String,
    /// Inclusive start, in ms since the Unix epoch.
    pub since_ms: u64,
    /// Exclusive end; 0 for none.
    pub until_ms: u64,
    /// User name filter; empty for all.
    pub user: String,
    /// Inode filter; empty for all.
    pub inodes: Vec<InodeId>,
    /// Trace filter; empty for all.
    pub trace_id: String,
    /// Action filter; empty for all.
    pub actions: Vec<String>,
    /// Return only rejected calls.
    pub refused: bool,
    /// The number of the audit log series to read; 0 for both.
    pub series: u32,
    pub page_token: String,
    /// Maximum number of lines.
    pub page_size: u32,
    /// Expiry of the signature, in ms since the Unix epoch.
    pub signed_until_ms: u64,
}

impl EventQuery {
    /// Signs the query as an administrator.
    pub fn sign(&self, cluster: &ClusterId, administrator: &dyn Signer) -> (PublicKey, Signature) {
        let bytes = encode(self);
        (administrator.public_key(), administrator.sign(Domain::EventQuery, cluster, &bytes))
    }

    /// Whether `key` signed the query and the signature is valid at `now_ms`.
    pub fn is_signed_by(
        &self,
        cluster: &ClusterId,
        key: &PublicKey,
        signature: &Signature,
        now_ms: u64,
    ) -> bool {
        is_unexpired(self.signed_until_ms, now_ms)
            && key.verify(Domain::EventQuery, cluster, &encode(self), signature).is_ok()
    }
}

/// The signed fields of an administrator's request about findings or decoys.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct AlertRequest {
    pub action: AlertAction,
    /// Expiry of the signature, in ms since the Unix epoch.
    pub signed_until_ms: u64,
}

/// The requests about findings and decoys that only administrators may make.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub enum AlertAction {
    ListFindings,
    /// Marks a finding as expected for a period.
    ExpectFinding {
        /// The finding's ID.
        id: String,
        /// End of the period, in ms since the Unix epoch.
        until_ms: u64,
        /// Whether findings from other networks are expected too.
        any_network: bool,
    },
    ListWatchedFiles,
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
        is_unexpired(self.signed_until_ms, now_ms)
            && key.verify(Domain::AlertRequest, cluster, &encode(self), signature).is_ok()
    }
}

const fn is_unexpired(signed_until_ms: u64, now_ms: u64) -> bool {
    now_ms < signed_until_ms && signed_until_ms <= now_ms.saturating_add(EVENT_QUERY_MS_MAX)
}

/// The running hash over a series' previous seal and all lines since.
#[derive(Clone, Debug)]
pub struct SealChain {
    previous: Hash,
    hasher: blake3::Hasher,
    lines: u64,
}

impl SealChain {
    /// Starts after the seal with this hash, which is all zeros at the start of a series.
    pub fn after(previous: Hash) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key(SEAL);
        hasher.update(previous.as_bytes());
        Self { previous, hasher, lines: 0 }
    }

    /// Adds a line, given without its newline.
    pub fn add(&mut self, line: &[u8]) {
        self.hasher.update(line).update(b"\n");
        self.lines += 1;
    }

    pub const fn previous(&self) -> Hash {
        self.previous
    }

    /// The number of lines since the previous seal.
    pub const fn lines(&self) -> u64 {
        self.lines
    }

    /// The hash for the next seal.
    pub fn hash(&self) -> Hash {
        Hash::from_bytes(*self.hasher.finalize().as_bytes())
    }
}
