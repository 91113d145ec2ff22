//! Applies commands to the state machine: validates first, then writes.
//!
//! A bundle is validated as a unit (time, session, access records). Its ops are then applied in order, each on its own
//! overlay. A rejected op leaves no changes, so a later op that depends on it fails its compare-and-swap and is
//! rejected too.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use coffer_model::bundle::{
    Author, Bundle, BundleRejection, Header, NOT_AFTER_MS_MAX, Outcomes, PAYLOAD_BYTES_MAX,
    Payloads,
};
use coffer_model::descriptor::{Descriptor, SignedDescriptor};
use coffer_model::encoding::encode;
use coffer_model::hash::{Hash, payload_hash};
use coffer_model::id::{ClusterId, InodeId, PrincipalId};
use coffer_model::log::{LogBody, LogEntry, SystemOp};
use coffer_model::manifest::Slot;
use coffer_model::merkle::{Frontier, Tree, leaf_hash};
use coffer_model::object::{SessionLeaf, UserLeaf};
use coffer_model::op::{Op, Outcome, Rejection};
use coffer_model::session::{CertificateHash, SESSION_MS_MAX};
use coffer_model::time::LogTime;

use crate::command::{Prepared, Reply};
use crate::state::{
    CORE_VERSION_ACCESS, CORE_VERSION_HISTORY, CORE_VERSION_MAX, CORE_VERSION_PUBLIC,
    CORE_VERSION_RETENTION, CORE_VERSION_REVOKE, LoggedOp, OpRef, Row, StoredResult, Suspension,
    Usage, inode_usage_key, load, meta, op_key, parse, stored_result_key,
};
use crate::tables::{Overlay, Table, TableError, Tables};

pub(crate) mod collect;
mod migration;
pub(crate) mod ops;
pub(crate) mod pages;
pub(crate) mod pending_purge;
mod prune;
mod purge;
mod system;
pub(crate) mod tree;

pub use system::decision_min_core_version;

/// Expired idempotency records removed per bundle, so that cleanup outpaces the table's growth.
const EXPIRED_RESULTS_PER_BUNDLE: usize = 4;
/// How long a request's result is kept past its deadline, from core version 5 on.
const RESULT_RETENTION_MS: u64 = 60 * 60 * 1000;

/// A fatal error: the replica must stop.
#[derive(Debug, thiserror::Error)]
pub enum CoreError {
    #[error(transparent)]
    Store(#[from] TableError),
    /// The Raft group moved to a core version that this build does not support. Continuing would make this replica
    /// diverge.
    #[error(
        "the group has gone on to version {version} of the state machine, and this program knows versions \
         up to {CORE_VERSION_MAX}: start a newer program; nothing is lost"
    )]
    LaterVersion { version: u32 },
}

pub(crate) enum OpError {
    Refused(Rejection),
    Store(TableError),
}

impl From<TableError> for OpError {
    fn from(error: TableError) -> Self {
        Self::Store(error)
    }
}

impl From<Rejection> for OpError {
    fn from(rejection: Rejection) -> Self {
        Self::Refused(rejection)
    }
}

/// Applies one command. The caller must write the overlay's changes atomically.
pub fn apply<T: Tables>(tables: &mut Overlay<T>, command: &Prepared) -> Result<Reply, CoreError> {
    match command {
        Prepared::System(SystemOp::CoreVersion { version })
            if *version > CORE_VERSION_MAX
                && core_version(tables)?.checked_add(1) == Some(*version) =>
        {
            Err(CoreError::LaterVersion { version: *version })
        }
        Prepared::System(op) => {
            system::apply(tables, op)?;
            Ok(Reply::System)
        }
        Prepared::Refused(rejection) => Ok(Reply::Refused(rejection.clone())),
        Prepared::Submission(submission) => {
            let (bundle, payloads) = submission.as_ref();
            apply_bundle(tables, bundle, payloads).map_err(CoreError::Store)
        }
    }
}

/// State shared by all ops of a bundle.
pub(crate) struct Context<'a> {
    pub(crate) cluster: ClusterId,
    pub(crate) header: &'a Header,
    pub(crate) blobs: BTreeMap<Hash, &'a [u8]>,
    pub(crate) slots: BTreeMap<u16, &'a [(u64, Slot)]>,
    pub(crate) time: LogTime,
    pub(crate) core_version: u32,
    pub(crate) open_registration: bool,
    /// The vaults whose access records the author relied on.
    pub(crate) cited: BTreeSet<InodeId>,
    /// The number of access list entries that the bundle's ops have read to preserve history.
    pub(crate) list_entries_read: Cell<usize>,
}

/// The core version that introduced an op; 0 if every release supports it.
fn min_core_version(op: &Op) -> u32 {
    match op {
        Op::Register { .. }
        | Op::UpdateUser { .. }
        | Op::OpenSession { .. }
        | Op::CloseSession { .. }
        | Op::Create { .. }
        | Op::Commit { .. }
        | Op::Stage { .. }
        | Op::SetAttrs { .. }
        | Op::Rename { .. }
        | Op::Remove { .. }
        | Op::Undelete { .. }
        | Op::SealSession { .. } => 0,
        Op::Require { .. } => CORE_VERSION_HISTORY,
        Op::Share { .. }
        | Op::Rekey { .. }
        | Op::Renew { .. }
        | Op::Move { .. }
        | Op::CreateGroup { .. }
        | Op::EndSessions
        | Op::RenewUser { .. } => CORE_VERSION_ACCESS,
        Op::CountDownload { .. } => CORE_VERSION_PUBLIC,
        Op::Revoke { .. } => CORE_VERSION_REVOKE,
        Op::SetRetention { .. } | Op::RequestPurge { .. } | Op::CancelPurge { .. } => {
            CORE_VERSION_RETENTION
        }
    }
}

fn apply_bundle<T: Tables>(
    tables: &mut Overlay<T>,
    bundle: &Bundle,
    payloads: &Payloads,
) -> Result<Reply, TableError> {
    let header = &bundle.header;
    let current = core_version(tables)?;
    // Members of the previous release cannot decode such a bundle, and reject it in the same way.
    if bundle.ops.iter().any(|op| min_core_version(op) > current) {
        let text = "not all members of the cluster understand one of the ops yet".to_owned();
        return Ok(Reply::Refused(BundleRejection::Malformed(text)));
    }
    // Only a request's author may see its result, and bundles signed by unknown keys must not enter the log.
    let session = match authenticate_author(tables, bundle)? {
        Some(session) => session,
        None => {
            return Ok(Reply::Refused(match header.author {
                Author::Session(_) => BundleRejection::Session,
                Author::Identity => BundleRejection::Signature,
            }));
        }
    };
    let result_key = stored_result_key(&header.principal, &header.request);
    if let Some(StoredResult { outcomes, revision }) = load(tables, Table::Repeats, &result_key)? {
        return Ok(Reply::Bundle { outcomes, revision, repeated: true });
    }
    let time = load(tables, Table::Meta, meta::TIME)?.unwrap_or(LogTime::ZERO);
    let latest = time.plus_ms(NOT_AFTER_MS_MAX);
    if header.not_after < time || header.not_after > latest {
        return Ok(Reply::Refused(BundleRejection::Expired(time)));
    }
    let may_sign = match &session {
        Some(session) => {
            is_session_valid(tables, session, time)?
                && !bundle.ops.iter().any(Op::is_signed_by_identity)
        }
        None => bundle.ops.iter().all(Op::is_signed_by_identity),
    };
    if !may_sign {
        return Ok(Reply::Refused(BundleRejection::Session));
    }
    let mut cited = BTreeSet::new();
    for record in &header.vaults {
        let vault: Option<InodeId> = load(tables, Table::VaultHashes, record.as_hash().as_bytes())?;
        let Some(vault) = vault else {
            return Ok(Reply::Refused(BundleRejection::VaultChanged));
        };
        cited.insert(vault);
    }
    let Some((descriptor, cluster)) = cluster(tables)? else {
        return Ok(Reply::Refused(BundleRejection::Cluster));
    };

    let context = Context {
        cluster,
        header,
        blobs: payloads.blobs.iter().map(|blob| (payload_hash(blob), blob.as_slice())).collect(),
        slots: payloads.slots.iter().map(|of| (of.op, of.changes.as_slice())).collect(),
        time,
        core_version: current,
        open_registration: descriptor.open_registration,
        cited,
        list_entries_read: Cell::new(0),
    };
    let mut frontier: Frontier = load(tables, Table::Meta, meta::FRONTIER)?.unwrap_or_default();
    let sequence = frontier.size();
    let mut outcomes = Outcomes::with_capacity(bundle.ops.len());
    let mut failed_precondition: Option<Rejection> = None;
    for (index, op) in (0u16..).zip(&bundle.ops) {
        let op_ref = OpRef { sequence, index };
        let is_requirement = matches!(op, Op::Require { .. });
        if let Some(rejection) = failed_precondition.take() {
            failed_precondition = is_requirement.then(|| rejection.clone());
            outcomes.push(Err(rejection));
            continue;
        }
        let mut attempt = Overlay::new(&*tables);
        match ops::apply(&mut attempt, &context, op_ref, op) {
            Ok(charged_bytes) => {
                let changes = attempt.into_changes();
                tables.merge(changes);
                outcomes.push(Ok(Outcome { charged_bytes }));
            }
            Err(OpError::Refused(rejection)) => {
                failed_precondition = is_requirement.then(|| rejection.clone());
                outcomes.push(Err(rejection));
            }
            Err(OpError::Store(error)) => return Err(error),
        }
    }

    // The bundle did not register its unknown author. Keep it out of the log, since anyone could have signed it.
    if tables.get(Table::Principals, header.principal.as_bytes())?.is_none() {
        return Ok(Reply::Bundle { outcomes, revision: sequence, repeated: false });
    }

    let leaves: Vec<_> = bundle.signed.ops.iter().map(|op| leaf_hash(op)).collect();
    let tree = Tree::new(&leaves);
    for (index, op) in (0u16..).zip(&bundle.signed.ops) {
        let path = tree.path(usize::from(index)).unwrap_or_default().to_vec();
        let logged = LoggedOp { op: op.clone(), path };
        tables.put(Table::LogOps, &op_key(OpRef { sequence, index }), encode(&logged));
    }
    let body = LogBody::Bundle {
        header: bundle.signed.header.clone(),
        signature: bundle.signed.signature,
        outcomes: outcomes.clone(),
    };
    append(tables, &mut frontier, time, body);
    let revision = frontier.size();
    let stored_result = StoredResult { outcomes: outcomes.clone(), revision };
    tables.put(Table::Repeats, &result_key, encode(&stored_result));
    let by_time = [header.not_after.unix_ms().to_be_bytes().as_slice(), &result_key].concat();
    tables.put(Table::RepeatsByTime, &by_time, Vec::new());
    remove_expired_results(tables, current, time)?;
    Ok(Reply::Bundle { outcomes, revision, repeated: false })
}

/// Removes expired idempotency records. A request cannot be applied after its `not_after`, but its result is kept a
/// while longer for clients that lost the response.
fn remove_expired_results<T: Tables>(
    tables: &mut Overlay<T>,
    current: u32,
    time: LogTime,
) -> Result<(), TableError> {
    let retention_ms = if current >= CORE_VERSION_HISTORY { RESULT_RETENTION_MS } else { 0 };
    let end = time.unix_ms().saturating_sub(retention_ms).to_be_bytes();
    for (key, _) in tables.scan(Table::RepeatsByTime, &[], &end, EXPIRED_RESULTS_PER_BUNDLE)? {
        tables.delete(Table::RepeatsByTime, &key);
        tables.delete(Table::Repeats, &key[8..]);
    }
    Ok(())
}

/// Authenticates a bundle's key. Returns `Some(Some(session))` for one of the principal's sessions, open or not,
/// `Some(None)` for their identity key, and `None` for any other key. An unregistered user supplies the identity in the
/// bundle.
fn authenticate_author(
    tables: &impl Tables,
    bundle: &Bundle,
) -> Result<Option<Option<Row<SessionLeaf>>>, TableError> {
    let Header { principal, key, author, .. } = &bundle.header;
    if let Author::Session(certificate) = author {
        let row: Option<Row<SessionLeaf>> =
            load(tables, Table::Sessions, certificate.as_hash().as_bytes())?;
        let is_owned = |row: &Row<SessionLeaf>| {
            let certificate = &row.leaf.certificate.certificate;
            certificate.key == *key && certificate.principal == *principal
        };
        return Ok(row.filter(is_owned).map(Some));
    }
    let is_owned = match tables.get(Table::Principals, principal.as_bytes())? {
        Some(name) => {
            let user: Option<Row<UserLeaf>> = load(tables, Table::Users, &name)?;
            user.is_some_and(|user| user.leaf.identity == *key)
        }
        None => bundle.ops.iter().any(|op| match op {
            Op::Register { user, .. } => {
                user.leaf.principal == *principal && user.leaf.identity == *key
            }
            _ => false,
        }),
    };
    Ok(is_owned.then_some(None))
}

/// The session with this certificate, if it is valid at `time`.
pub(crate) fn open_session(
    tables: &impl Tables,
    certificate: &CertificateHash,
    time: LogTime,
) -> Result<Option<SessionLeaf>, TableError> {
    let row: Option<Row<SessionLeaf>> =
        load(tables, Table::Sessions, certificate.as_hash().as_bytes())?;
    match row {
        Some(row) if is_session_valid(tables, &row, time)? => Ok(Some(row.leaf)),
        _ => Ok(None),
    }
}

/// Whether a session is open at `time`, and its user was not suspended since it began.
pub(crate) fn is_session_valid(
    tables: &impl Tables,
    session: &Row<SessionLeaf>,
    time: LogTime,
) -> Result<bool, TableError> {
    let certificate = &session.leaf.certificate.certificate;
    if session.leaf.closed || certificate.expires <= time {
        return Ok(false);
    }
    let suspension = suspension(tables, &certificate.principal)?;
    Ok(suspension.is_none_or(|it| !it.is_suspended && it.at <= session.at.sequence))
}

/// The user's current or most recent suspension.
pub(crate) fn suspension(
    tables: &impl Tables,
    principal: &PrincipalId,
) -> Result<Option<Suspension>, TableError> {
    load(tables, Table::Suspended, principal.as_bytes())
}

/// Whether a certificate's times are acceptable when it is logged at `time`.
pub(crate) fn are_certificate_times_valid(
    issued: LogTime,
    expires: LogTime,
    time: LogTime,
) -> bool {
    issued <= time.plus_ms(NOT_AFTER_MS_MAX)
        && expires > time
        && expires > issued
        && expires <= issued.plus_ms(SESSION_MS_MAX)
}

/// The current descriptor and the cluster ID. `None` before bootstrap.
pub(crate) fn cluster(tables: &impl Tables) -> Result<Option<(Descriptor, ClusterId)>, TableError> {
    let Some(id) = load::<ClusterId>(tables, Table::Meta, meta::CLUSTER)? else { return Ok(None) };
    let Some(signed) = descriptor(tables)? else { return Ok(None) };
    let signed: SignedDescriptor = parse(Table::Descriptors, &signed)?;
    Ok(Some((parse(Table::Descriptors, &signed.bytes)?, id)))
}

/// The current signed descriptor, exactly as proposed.
pub(crate) fn descriptor(tables: &impl Tables) -> Result<Option<Vec<u8>>, TableError> {
    match load::<u64>(tables, Table::Meta, meta::DESCRIPTOR_NUMBER)? {
        None => tables.get(Table::Meta, meta::DESCRIPTOR),
        Some(number) => tables.get(Table::Descriptors, &number.to_be_bytes()),
    }
}

/// The current core version; 0 before bootstrap.
pub(crate) fn core_version(tables: &impl Tables) -> Result<u32, TableError> {
    Ok(load(tables, Table::Meta, meta::CORE_VERSION)?.unwrap_or(0))
}

fn append<T: Tables>(
    tables: &mut Overlay<T>,
    frontier: &mut Frontier,
    time: LogTime,
    body: LogBody,
) {
    let entry = LogEntry { sequence: frontier.size(), time, body };
    tables.put(Table::Log, &entry.sequence.to_be_bytes(), encode(&entry));
    frontier.append(entry.leaf());
    tables.put(Table::Meta, meta::FRONTIER, encode(frontier));
}

impl Context<'_> {
    /// The payload with this hash, taken from the bundle or from the existing row.
    pub(crate) fn payload(
        &self,
        hash: &Hash,
        existing: Option<&[u8]>,
    ) -> Result<Vec<u8>, Rejection> {
        let blob = match self.blobs.get(hash) {
            Some(blob) => blob,
            None => {
                existing.filter(|bytes| payload_hash(bytes) == *hash).ok_or(Rejection::Payload)?
            }
        };
        if blob.len() > PAYLOAD_BYTES_MAX {
            return Err(Rejection::Payload);
        }
        Ok(blob.to_vec())
    }
}

/// Adds to a home's usage and to the cluster total.
pub(crate) fn charge<T: Tables>(
    tables: &mut Overlay<T>,
    home: &InodeId,
    delta: Usage,
) -> Result<(), TableError> {
    add_usage(tables, Table::Usage, home.as_bytes(), delta)?;
    add_usage(tables, Table::Meta, meta::TOTAL, delta)
}

/// Subtracts freed space from the usage of the inode, its home and the cluster.
pub(crate) fn refund<T: Tables>(
    tables: &mut Overlay<T>,
    home: &InodeId,
    inode: &InodeId,
    freed: Usage,
) -> Result<(), TableError> {
    let key = inode_usage_key(inode, home);
    // Core version 1 did not track usage per inode.
    let Some(charged) = load::<Usage>(tables, Table::InodeUsage, &key)? else { return Ok(()) };
    let freed = Usage {
        bytes: freed.bytes.min(charged.bytes),
        inodes: 0,
        rows: freed.rows.min(charged.rows),
    };
    subtract_usage(tables, Table::InodeUsage, &key, freed)?;
    subtract_usage(tables, Table::Usage, home.as_bytes(), freed)?;
    subtract_usage(tables, Table::Meta, meta::TOTAL, freed)
}

fn subtract_usage<T: Tables>(
    tables: &mut Overlay<T>,
    table: Table,
    key: &[u8],
    delta: Usage,
) -> Result<(), TableError> {
    let mut usage: Usage = load(tables, table, key)?.unwrap_or_default();
    usage.bytes = usage.bytes.saturating_sub(delta.bytes);
    usage.inodes = usage.inodes.saturating_sub(delta.inodes);
    usage.rows = usage.rows.saturating_sub(delta.rows);
    tables.put(table, key, encode(&usage));
    Ok(())
}

fn add_usage<T: Tables>(
    tables: &mut Overlay<T>,
    table: Table,
    key: &[u8],
    delta: Usage,
) -> Result<(), TableError> {
    let mut usage: Usage = load(tables, table, key)?.unwrap_or_default();
    usage.bytes = usage.bytes.saturating_add(delta.bytes);
    usage.inodes = usage.inodes.saturating_add(delta.inodes);
    usage.rows = usage.rows.saturating_add(delta.rows);
    tables.put(table, key, encode(&usage));
    Ok(())
}
