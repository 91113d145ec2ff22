//! Verifies the metadata members' responses and turns them into verified types. No other module reads them.
//!
//! Each entry point takes what the caller expects (a directory, a share, an inode, a name) from verified state, sends
//! the query, and checks the response against it. A genuine record is not enough: it must be the requested one. Keys
//! are encrypted only to a [`Principal`] or to the [`KnownRecord`] of a [`Vault`], and no other module can construct
//! those.
//!
//! Users do not sign log positions, times and flags. These are bounded by signed values where possible, and [`Members`]
//! cross-checks them; `docs/threat-model.md` says what a server can still do.

mod chain;
mod checkpoints;
mod endings;
mod entry;
mod history;
mod identity;
mod leaves;
mod listing;
mod members;
mod objects;
mod path;
mod principal;
mod proofs;
mod query;
mod record;
mod retention;
mod shares;
mod vault;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use coffer_model::hash::Hash;
use coffer_model::id::{ClusterId, InodeId, PrincipalId};
use coffer_model::object::LeafHash;
use coffer_model::session::{Certificate, CertificateHash};
use coffer_model::signing::PublicKey;
use coffer_proto::v1 as pb;
use coffer_service::cache::BoundedCache;
use parking_lot::Mutex;

pub(crate) use self::checkpoints::Checkpoints;
pub(crate) use self::endings::SignedPurge;
pub(crate) use self::history::{NamePeriod, PERIODS_MAX, VERSIONS_PAGE};
use self::identity::Identity;
pub(crate) use self::identity::user_record;
pub(crate) use self::listing::{LIST_ATTEMPTS, ListError, Listing, Position};
pub use self::members::CosignedCheckpoint;
pub(crate) use self::members::{
    CheckPolicy, Descriptors, Members, Persistence, SIGNATURES_REQUIRED, check_in_background,
};
pub(crate) use self::path::{Current, Traced};
pub(crate) use self::principal::Principal;
pub(crate) use self::query::{QueryBatcher, id_bytes};
pub(crate) use self::record::KnownRecord;
pub(crate) use self::retention::RetentionOp;
pub(crate) use self::shares::{ShareList, SharedRoot};
pub(crate) use self::vault::Vault;
#[cfg(test)]
pub(crate) use self::{proofs::Proven, query::object_query};
use crate::types::error::ClientError;

/// Cache size for verified bundle headers. Many ops share one.
const HEADER_CACHE_SIZE: usize = 8192;
/// Cache size for verified session certificates.
const SESSION_CACHE_SIZE: usize = 4096;

/// Cache size for verified access records.
const RECORD_CACHE_SIZE: usize = 4096;
/// Cache size for pages of previous keys, of up to 1 MiB each.
const KEY_PAGE_CACHE_SIZE: usize = 16;

/// Verifies the records that one cluster's servers return, and caches the results.
pub(crate) struct Verifier {
    cluster: ClusterId,
    headers: BoundedCache<Hash, ()>,
    sessions: BoundedCache<CertificateHash, Arc<Certificate>>,
    /// Each principal's signing keys: the one it registered with, and each successor.
    identities: Mutex<BTreeMap<PrincipalId, Vec<Identity>>>,
    /// Users who appeared with an unknown key, and may have rotated theirs.
    unproven: Mutex<BTreeSet<PrincipalId>>,
    /// The owner of each home.
    owners: Mutex<BTreeMap<InodeId, PrincipalId>>,
    /// The creator of each group.
    founders: Mutex<BTreeMap<PrincipalId, PrincipalId>>,
    own: PrincipalId,
    /// Access records by hash. `None` for the record of a home that was never shared as a whole.
    records: BoundedCache<LeafHash, Option<Arc<KnownRecord>>>,
    pub(crate) checkpoints: Checkpoints,
    /// Access records whose key is known to have been rotated after their last grant expired. Their signed timestamp is
    /// too coarse to show this.
    rotated_after_expiry: BoundedCache<LeafHash, ()>,
    /// Pages of encrypted previous keys, by inode and the generation that they precede.
    earlier_keys: BoundedCache<(InodeId, u32), Arc<[pb::FormerKey]>>,
}

/// A verified metadata value (leaf), with its hash and author.
#[derive(Clone, Debug)]
pub(crate) struct Checked<L> {
    pub(crate) leaf: L,
    pub(crate) hash: LeafHash,
    pub(crate) payload: Bytes,
    /// The author of the op that set the leaf.
    pub(crate) author: PrincipalId,
    /// The op's position in the log. The author does not sign it.
    pub(crate) sequence: u64,
}

impl Verifier {
    /// Creates a verifier for a user with these identities, the current one last.
    pub(crate) fn new(cluster: ClusterId, own: PrincipalId, identities: Vec<PublicKey>) -> Self {
        Self {
            cluster,
            headers: BoundedCache::new(HEADER_CACHE_SIZE, None),
            sessions: BoundedCache::new(SESSION_CACHE_SIZE, None),
            identities: Mutex::new(BTreeMap::from([(
                own,
                identities.into_iter().map(Identity::of).collect(),
            )])),
            unproven: Mutex::default(),
            owners: Mutex::default(),
            founders: Mutex::default(),
            own,
            records: BoundedCache::new(RECORD_CACHE_SIZE, None),
            checkpoints: Checkpoints::at(None),
            rotated_after_expiry: BoundedCache::new(RECORD_CACHE_SIZE, None),
            earlier_keys: BoundedCache::new(KEY_PAGE_CACHE_SIZE, None),
        }
    }
}

/// Returns a tampering error described by `what` unless the condition is true.
fn ensure(condition: bool, what: &str) -> Result<(), ClientError> {
    if condition { Ok(()) } else { Err(ClientError::tampered(what)) }
}

fn wrong_answer() -> ClientError {
    ClientError::tampered("an answer to a different query")
}

fn inode_id(bytes: &[u8]) -> Result<InodeId, ClientError> {
    InodeId::try_from(bytes).map_err(|_| ClientError::tampered("a malformed inode id"))
}
