//! Read-only queries on the state machine, which back the API's read calls. A caller without access gets
//! [`QueryError::Denied`].

use std::cell::RefCell;

use coffer_model::answer::{LogHead, Logged};
use coffer_model::bundle::{Header, OpProof};
use coffer_model::hash::Hash;
use coffer_model::id::{ChunkId, InodeId, NameTag, PrincipalId, RequestId};
use coffer_model::log::{LogBody, LogEntry, NodeReport};
use coffer_model::manifest::{self, ManifestError, Page, Pages};
use coffer_model::merkle::Frontier;
use coffer_model::name::UserName;
use coffer_model::object::{
    AttrsLeaf, Custody, EntryKey, EntryLeaf, EntryState, GroupLeaf, HeadLeaf, Kind, LeafHash,
    Object, Role, SealedSessionLeaf, SessionLeaf, StagedLeaf, UserLeaf, VaultLeaf,
};
use coffer_model::op::Rejection;
use coffer_model::session::CertificateHash;
use coffer_model::signing::PublicKey;
use coffer_model::time::LogTime;

use crate::access::Reader;
use crate::apply::ops::history::current_entry;
use crate::apply::tree::{locate_any, locate_live};
use crate::apply::{OpError, is_session_valid, open_session};
use crate::retention::records;
use crate::state::{
    InodeState, LoggedOp, OpRef, Row, StoredResult, Usage, after_prefix, load, meta, op_key,
    page_key, parse, staged_key, stored_result_key, version_key,
};
use crate::tables::{Table, TableError, Tables};

mod access;
mod audit;
mod endings;
mod listing;
mod past;
mod path;
mod placement;
mod policy;
mod principals;
mod retention;
mod trash;
mod whereabouts;

pub use access::{
    FoundKey, FoundKeys, FoundRecord, FoundVault, ReadsAs, Shared, access_record, downloads,
    earlier_keys, has_lost_since, may_read, previous_record, shared_by, shared_with, sharers,
    users_of, vaults, void_tickets,
};
pub use audit::{
    administered_homes, existed_at, files_below_since, is_public, is_suspended, listed_in,
    replaced_by, revoked_session,
};
pub use endings::endings;
pub use listing::{LISTED_ROWS_MAX, list};
pub use past::{Holding, history_since, holdings, list_at, revision_at, walk_at};
pub use path::{FoundPath, path, vaults_below};
pub use placement::{
    feed, feed_position, feed_rows, files_of, layouts, proofs, releasable, rows_of,
};
pub use policy::{
    Policy, deleted_inodes, is_in_effect, nearly_full_homes, next_purge, policy, purgeable, quota,
};
pub use principals::{Registrant, groups_without_admin, registrants};
pub use retention::{HistorySize, history_size, retention_ops};
pub(crate) use trash::last_name;
pub use trash::{TrashPlace, Trashed, trash};
pub use whereabouts::{Whereabouts, whereabouts};

/// The most descriptors that [`successors`] returns.
pub const SUCCESSORS_MAX: usize = 64;

#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    #[error(transparent)]
    Store(#[from] TableError),
    #[error("not allowed")]
    Denied,
    #[error("not found")]
    NotFound,
    #[error("not a directory")]
    NotADirectory,
    #[error("that moment cannot be read")]
    NoHistory {
        /// The earliest readable revision; `None` while history is still being migrated.
        since: Option<u64>,
    },
    #[error("the content at that time was purged")]
    Purged,
    #[error("{0}")]
    Invalid(&'static str),
}

impl From<OpError> for QueryError {
    fn from(op_error: OpError) -> Self {
        match op_error {
            OpError::Store(error) => Self::Store(error),
            OpError::Refused(Rejection::NotADirectory) => Self::NotADirectory,
            OpError::Refused(Rejection::Denied) => Self::Denied,
            OpError::Refused(_) => Self::NotFound,
        }
    }
}

impl From<Rejection> for QueryError {
    fn from(rejection: Rejection) -> Self {
        OpError::Refused(rejection).into()
    }
}

/// A stored metadata value (leaf): its hash, its payload and the op that set it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundLeaf {
    pub at: OpRef,
    pub hash: LeafHash,
    /// The payload, which is stored separately from the signed leaf.
    pub payload: Vec<u8>,
    /// The log time of the op that set the leaf.
    pub time: LogTime,
}

/// Which parts of an inode to return with its entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Want {
    /// Mode, times and attributes.
    pub attrs: bool,
    /// The file's current version.
    pub head: bool,
    /// The first slot for which to return manifest pages.
    pub from_slot: u64,
    /// The end of the slot range, exclusive.
    pub to_slot: u64,
}

/// An entry with the requested parts of its inode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundEntry {
    pub key: EntryKey,
    /// The inode to which the entry points, or last pointed.
    pub inode: InodeId,
    /// The entry's leaf, whose payload is the encrypted name.
    pub entry: FoundLeaf,
    pub attrs: Option<FoundLeaf>,
    /// The file's current version.
    pub head: Option<FoundLeaf>,
    /// Manifest pages, parents first.
    pub pages: Vec<Vec<u8>>,
    /// The chunks in the requested slot range.
    pub chunks: Vec<ChunkId>,
    /// The number of versions that earlier inodes had under this name. For a tombstone, includes this inode's versions.
    pub versions_before: u64,
    /// The inode's previous keys, newest first.
    pub former_keys: Vec<FoundKey>,
    /// For a vault root, the access record that holds its key.
    pub vault: Option<Box<FoundVault>>,
    /// In a point-in-time listing: whether the entry's version or attributes at that time were purged. Clients count
    /// such entries but do not show them.
    pub is_purged: bool,
}

impl FoundEntry {
    /// An entry without attributes, content or keys.
    pub(crate) fn bare(
        key: EntryKey,
        leaf: &EntryLeaf,
        entry: FoundLeaf,
        versions_before: u64,
    ) -> Self {
        Self {
            key,
            inode: leaf.inode,
            entry,
            attrs: None,
            head: None,
            pages: Vec::new(),
            chunks: Vec::new(),
            versions_before,
            former_keys: Vec::new(),
            vault: None,
            is_purged: false,
        }
    }

    /// Adds the access record and previous keys that are needed to decrypt the inode.
    pub(crate) fn with_keys(
        mut self,
        tables: &impl Tables,
        leaf: &EntryLeaf,
    ) -> Result<Self, QueryError> {
        if leaf.is_vault_root() {
            self.vault = access::vault_at(tables, &leaf.inode)?.map(Box::new);
        }
        if leaf.key_generation() > 1 {
            let latest = leaf.key_generation();
            self.former_keys = access::former_keys(tables, &leaf.inode, latest)?;
        }
        Ok(self)
    }
}

/// A file version with the manifest pages of a slot range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundContent {
    pub head: FoundLeaf,
    /// Manifest pages, parents first.
    pub pages: Vec<Vec<u8>>,
    /// The chunks in the requested slot range.
    pub chunks: Vec<ChunkId>,
}

/// The fields of a user record that are needed to log in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoginUser {
    /// The op that set the record.
    pub at: OpRef,
    pub principal: PrincipalId,
    /// Where the user's keys are unlocked.
    pub custody: Custody,
    /// The encrypted keyring.
    pub keyring: Vec<u8>,
    /// The OPAQUE login record.
    pub login_record: Vec<u8>,
}

fn found<L>(row: Row<L>) -> FoundLeaf {
    FoundLeaf { at: row.at, hash: row.hash, payload: row.payload, time: row.time }
}

/// The session's user, if the session is valid and has this key.
pub fn session(
    tables: &impl Tables,
    certificate: &CertificateHash,
    key: &PublicKey,
) -> Result<Option<PrincipalId>, TableError> {
    let session = open_session(tables, certificate, log_time(tables)?)?;
    Ok(session
        .map(|session| session.certificate.certificate)
        .filter(|certificate| certificate.key == *key)
        .map(|certificate| certificate.principal))
}

/// A principal's read access to an inode, or an error if there is none.
fn readable(
    tables: &impl Tables,
    principal: PrincipalId,
    inode: &InodeId,
) -> Result<Reader, QueryError> {
    access::reader(tables, principal, inode)
}

/// The inode to which a name points, or last pointed.
pub fn inode_of(tables: &impl Tables, name: &EntryKey) -> Result<Option<InodeId>, TableError> {
    Ok(current_entry(tables, name)?.map(|row| row.leaf.inode))
}

/// An inode's home and kind. Both are immutable.
pub fn belongs_to(
    tables: &impl Tables,
    inode: &InodeId,
) -> Result<Option<(InodeId, Kind)>, TableError> {
    let state: Option<InodeState> = load(tables, Table::Inodes, inode.as_bytes())?;
    Ok(state.map(|state| (state.home, state.kind)))
}

/// Whether the inode exists and the principal may not read it.
pub fn is_denied(
    tables: &impl Tables,
    principal: PrincipalId,
    inode: &InodeId,
) -> Result<bool, TableError> {
    match readable(tables, principal, inode) {
        Err(QueryError::Denied) => Ok(true),
        Err(QueryError::Store(error)) => Err(error),
        _ => Ok(false),
    }
}

/// The caller's read access to an entry's inode. `None` if the inode's own access list excludes the caller.
fn entry_access(
    tables: &impl Tables,
    principal: PrincipalId,
    leaf: &EntryLeaf,
    reader: Reader,
) -> Result<Option<Reader>, QueryError> {
    if !leaf.is_vault_root() {
        return Ok(Some(reader));
    }
    match readable(tables, principal, &leaf.inode) {
        Ok(reader) => Ok(Some(reader)),
        Err(QueryError::Denied | QueryError::NotFound) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether the inode of a deleted entry in `directory` still exists, and has a path to a home's root.
fn is_reachable(
    tables: &impl Tables,
    directory: &InodeId,
    inode: &InodeId,
) -> Result<bool, TableError> {
    let state: Option<InodeState> = load(tables, Table::Inodes, inode.as_bytes())?;
    let Some(last) = state.and_then(|state| state.parent) else { return Ok(false) };
    if last.directory == *directory {
        // The caller has already resolved this directory.
        return Ok(true);
    }
    match locate_any(tables, inode) {
        Ok(_) => Ok(true),
        Err(OpError::Refused(_)) => Ok(false),
        Err(OpError::Store(error)) => Err(error),
    }
}

/// Resolves a path of name tags as far as it exists. The last step may be a tombstone.
pub fn walk(
    tables: &impl Tables,
    principal: PrincipalId,
    directory: &InodeId,
    tags: &[NameTag],
    fields: &Want,
) -> Result<Vec<FoundEntry>, QueryError> {
    let mut reader = readable(tables, principal, directory)?;
    let mut steps = Vec::with_capacity(tags.len());
    let mut current = *directory;
    for (number, tag) in tags.iter().enumerate() {
        let key = EntryKey { directory: current, tag: *tag };
        let Some(row) = current_entry(tables, &key)? else { break };
        let live = row.leaf.state == EntryState::Live;
        current = row.leaf.inode;
        let mut fields = if number + 1 == tags.len() { *fields } else { Want::default() };
        let mut is_hidden = !live;
        if row.leaf.is_vault_root() && live {
            match readable(tables, principal, &current) {
                Ok(vault_reader) => reader = vault_reader,
                Err(QueryError::Denied) => is_hidden = true,
                Err(error) => return Err(error),
            }
        }
        // For an item removed before the caller gained access, return only the requested entry.
        let was_removed = row.ended()?.is_some_and(|ended| ended.sequence < reader.since);
        if live && is_hidden || was_removed {
            fields = Want::default();
        }
        let mut step = entry(tables, key, row, &fields)?;
        if live && is_hidden {
            // Hide the access list from non-members.
            step.vault = None;
        }
        steps.push(step);
        if is_hidden {
            break;
        }
    }
    Ok(steps)
}

fn entry(
    tables: &impl Tables,
    key: EntryKey,
    row: Row<EntryLeaf>,
    fields: &Want,
) -> Result<FoundEntry, QueryError> {
    let inode = row.leaf.inode;
    // A moved inode's attributes and content are only readable at its new location.
    let is_moved = matches!(row.leaf.state, EntryState::Moved { .. });
    let entry_history = row.note()?;
    let start_bound = entry_history.other_end.filter(|_| row.leaf.state != EntryState::Live);
    let before = entry_history.before + start_bound.map_or(0, |other| other.versions);
    let leaf = row.leaf.clone();
    let mut found_entry =
        FoundEntry::bare(key, &leaf, found(row), before).with_keys(tables, &leaf)?;
    if is_moved {
        return Ok(found_entry);
    }
    if fields.attrs {
        let row: Option<Row<AttrsLeaf>> = load(tables, Table::Attrs, inode.as_bytes())?;
        found_entry.attrs = row.map(found);
    }
    if fields.head || fields.to_slot > fields.from_slot {
        let row: Option<Row<HeadLeaf>> = load(tables, Table::Heads, inode.as_bytes())?;
        if let Some(row) = row {
            (found_entry.pages, found_entry.chunks) =
                pages(tables, &inode, &row.leaf, fields.from_slot, fields.to_slot)?;
            found_entry.head = Some(found(row));
        }
    }
    Ok(found_entry)
}

/// Reads stored manifest pages, and records each one that it returns.
struct RecordingPages<'a, T> {
    tables: &'a T,
    inode: &'a InodeId,
    recorded: RefCell<Vec<Vec<u8>>>,
    failure: RefCell<Option<TableError>>,
}

impl<T: Tables> Pages for RecordingPages<'_, T> {
    fn page(&self, hash: &Hash) -> Result<Option<Page>, ManifestError> {
        match self.tables.get(Table::Pages, &page_key(self.inode, hash)) {
            Ok(Some(bytes)) => {
                let page = Page::parse(&bytes)?;
                self.recorded.borrow_mut().push(bytes);
                Ok(Some(page))
            }
            Ok(None) => Ok(None),
            Err(error) => {
                self.failure.replace(Some(error));
                Ok(None)
            }
        }
    }
}

/// The pages that cover slots from..to, parents first, and the chunks in those slots.
fn pages(
    tables: &impl Tables,
    inode: &InodeId,
    head: &HeadLeaf,
    from: u64,
    to: u64,
) -> Result<(Vec<Vec<u8>>, Vec<ChunkId>), QueryError> {
    let (recorded, failure) = (RefCell::default(), RefCell::default());
    let pages = RecordingPages { tables, inode, recorded, failure };
    let read = manifest::read(&pages, head.root, head.slots, from, to);
    if let Some(failure) = pages.failure.into_inner() {
        return Err(failure.into());
    }
    let slots = read.map_err(|error| TableError(error.to_string()))?;
    let chunks = slots.into_iter().map(|(_, chunk)| chunk.chunk).collect();
    Ok((pages.recorded.into_inner(), chunks))
}

/// Looks up one object. Any logged-in user may read users and sessions, which are needed to verify signatures.
pub fn object(
    tables: &impl Tables,
    principal: PrincipalId,
    object: &Object,
) -> Result<Option<FoundLeaf>, QueryError> {
    match object {
        Object::User(name) => {
            let row: Option<Row<UserLeaf>> = load(tables, Table::Users, name.as_str().as_bytes())?;
            // The keyring is only released after a password login.
            Ok(row.map(|row| FoundLeaf { payload: Vec::new(), ..found(row) }))
        }
        Object::Session(hash) => {
            let key = hash.as_hash().as_bytes();
            let row: Option<Row<SessionLeaf>> = load(tables, Table::Sessions, key)?;
            Ok(row.map(found))
        }
        Object::Group(name) => {
            let row: Option<Row<GroupLeaf>> =
                load(tables, Table::Groups, name.as_str().as_bytes())?;
            Ok(row.map(found))
        }
        // Encrypted session keys are fetched with a token rather than a session.
        Object::SealedSession(_) => Ok(None),
        Object::Entry(key) => {
            readable(tables, principal, &key.directory)?;
            Ok(current_entry(tables, key)?.map(found))
        }
        Object::Head(inode) => {
            readable(tables, principal, inode)?;
            let row: Option<Row<HeadLeaf>> = load(tables, Table::Heads, inode.as_bytes())?;
            Ok(row.map(found))
        }
        Object::Attrs(inode) => {
            readable(tables, principal, inode)?;
            let row: Option<Row<AttrsLeaf>> = load(tables, Table::Attrs, inode.as_bytes())?;
            Ok(row.map(found))
        }
        Object::Vault(inode) => {
            readable(tables, principal, inode)?;
            let row: Option<Row<VaultLeaf>> = load(tables, Table::Vaults, inode.as_bytes())?;
            match row {
                Some(row) => Ok(Some(found(row))),
                None => Ok(access::vault_at(tables, inode)?.map(|vault| vault.record)),
            }
        }
        Object::Staged(key) => {
            let row: Option<Row<StagedLeaf>> = load(tables, Table::Staged, &staged_key(key))?;
            if let Some(row) = &row {
                readable(tables, principal, &row.leaf.directory)?;
            }
            Ok(row.map(found))
        }
    }
}

/// A session's keys, as encrypted by a gateway.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SealedSession {
    pub name: String,
    pub sealed: Vec<u8>,
    /// Whether the session was closed or has expired.
    pub ended: bool,
}

/// A session's encrypted keys. There is no access check: only the holder of the encryption key can use them.
pub fn sealed_session(
    tables: &impl Tables,
    session: &CertificateHash,
) -> Result<Option<SealedSession>, TableError> {
    let key = session.as_hash().as_bytes();
    let sealed: Option<Row<SealedSessionLeaf>> = load(tables, Table::SealedSessions, key)?;
    let row: Option<Row<SessionLeaf>> = load(tables, Table::Sessions, key)?;
    let (Some(sealed), Some(row)) = (sealed, row) else { return Ok(None) };
    let certificate = &row.leaf.certificate.certificate;
    let name = tables.get(Table::Principals, certificate.principal.as_bytes())?.unwrap_or_default();
    let ended = !is_session_valid(tables, &row, log_time(tables)?)?;
    let name = String::from_utf8_lossy(&name).into_owned();
    Ok(Some(SealedSession { name, sealed: sealed.payload, ended }))
}

/// A version of a file (0: the current one) with the pages of a range of slots.
pub fn content(
    tables: &impl Tables,
    principal: PrincipalId,
    inode: &InodeId,
    version: u64,
    from: u64,
    to: u64,
) -> Result<Option<FoundContent>, QueryError> {
    let reader = readable(tables, principal, inode)?;
    let head: Option<Row<HeadLeaf>> = load(tables, Table::Heads, inode.as_bytes())?;
    let row = match head.filter(|row| version == 0 || row.leaf.version == version) {
        Some(row) => Some(row),
        None => previous_version(tables, inode, version, reader)?,
    };
    let Some(row) = row else { return Ok(None) };
    let (pages, chunks) = pages(tables, inode, &row.leaf, from, to)?;
    Ok(Some(FoundContent { head: found(row), pages, chunks }))
}

/// A previous version, unless it was replaced before the reader got access.
fn previous_version(
    tables: &impl Tables,
    inode: &InodeId,
    version: u64,
    reader: Reader,
) -> Result<Option<Row<HeadLeaf>>, TableError> {
    let Some(row) = load(tables, Table::Versions, &version_key(inode, version))? else {
        return Ok(None);
    };
    let is_visible = reader.since == 0
        || records::version_superseded_at(tables, inode, &row)?.at.sequence >= reader.since;
    Ok(is_visible.then_some(row))
}

/// A file's versions below `before`, newest first, and the cursor of the next page, if any.
pub fn versions(
    tables: &impl Tables,
    principal: PrincipalId,
    inode: &InodeId,
    before: Option<u64>,
    limit: usize,
) -> Result<(Vec<FoundLeaf>, Option<u64>), QueryError> {
    let reader = readable(tables, principal, inode)?;
    let head: Option<Row<HeadLeaf>> = load(tables, Table::Heads, inode.as_bytes())?;
    let Some(head) = head else { return Ok((Vec::new(), None)) };
    let current = head.leaf.version;
    let mut before = before.unwrap_or(u64::MAX).min(current.saturating_add(1));
    let mut versions = Vec::new();
    if before > current && limit > 0 {
        versions.push(found(head));
        before = current;
    }
    while let Some(row) = records::version_before(tables, inode, before)? {
        if versions.len() >= limit {
            return Ok((versions, Some(before)));
        }
        if reader.since > 0
            && records::version_superseded_at(tables, inode, &row)?.at.sequence < reader.since
        {
            break;
        }
        before = row.leaf.version;
        versions.push(found(row));
    }
    Ok((versions, None))
}

/// Loads a logged op with its bundle's signature and its Merkle inclusion proof.
pub fn op_proof(tables: &impl Tables, at: OpRef) -> Result<OpProof, TableError> {
    let missing = || TableError(format!("op {}/{} is not in the log", at.sequence, at.index));
    let entry: LogEntry =
        load(tables, Table::Log, &at.sequence.to_be_bytes())?.ok_or_else(missing)?;
    let logged: LoggedOp = load(tables, Table::LogOps, &op_key(at))?.ok_or_else(missing)?;
    let LogBody::Bundle { header, signature, .. } = entry.body else { return Err(missing()) };
    Ok(OpProof { header, signature, index: at.index, op: logged.op, path: logged.path })
}

/// The home that is charged for the principal's writes at or below `inode`. For a new item, pass its parent directory.
pub fn write_home(
    tables: &impl Tables,
    principal: PrincipalId,
    inode: &InodeId,
) -> Result<InodeId, QueryError> {
    let location = locate_live(tables, inode, None)?;
    let reader = crate::access::reader(tables, principal, &location, log_time(tables)?)?;
    match reader {
        Some(reader) if reader.role >= Role::Writer => Ok(location.home),
        _ => Err(QueryError::Denied),
    }
}

pub fn login_user(tables: &impl Tables, name: &UserName) -> Result<Option<LoginUser>, TableError> {
    let row: Option<Row<UserLeaf>> = load(tables, Table::Users, name.as_str().as_bytes())?;
    Ok(row.map(|row| LoginUser {
        at: row.at,
        principal: row.leaf.principal,
        custody: row.leaf.custody,
        keyring: row.payload,
        login_record: row.second_payload,
    }))
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundPrincipal {
    pub name: String,
    /// The record, without the keyring.
    pub record: FoundLeaf,
    /// For a group, its home's access record, which lists the members. Any user may read it, to see whom they would
    /// share with.
    pub home: Option<FoundVault>,
    /// The key rotation records of the user, or of the group's founder, oldest first.
    pub renewals: Vec<FoundLeaf>,
}

fn renewals(tables: &impl Tables, principal: &PrincipalId) -> Result<Vec<FoundLeaf>, TableError> {
    let (from, to) = (principal.as_bytes(), after_prefix(principal.as_bytes()));
    let rows = tables.scan(Table::Renewals, from, &to, usize::MAX)?;
    let row = |(_, bytes): &(Vec<u8>, Vec<u8>)| {
        Ok(found(parse::<Row<UserLeaf>>(Table::Renewals, bytes)?))
    };
    rows.iter().map(row).collect()
}

pub fn principal(
    tables: &impl Tables,
    principal: &PrincipalId,
) -> Result<Option<FoundPrincipal>, QueryError> {
    match tables.get(Table::Principals, principal.as_bytes())? {
        Some(name) => principal_named(tables, &name),
        None => Ok(None),
    }
}

pub fn principal_named(
    tables: &impl Tables,
    name: &[u8],
) -> Result<Option<FoundPrincipal>, QueryError> {
    let user: Option<Row<UserLeaf>> = load(tables, Table::Users, name)?;
    let group: Option<Row<GroupLeaf>> = load(tables, Table::Groups, name)?;
    let name = String::from_utf8_lossy(name).into_owned();
    Ok(match (user, group) {
        (Some(user), _) => {
            let renewals = renewals(tables, &user.leaf.principal)?;
            let record = FoundLeaf { payload: Vec::new(), ..found(user) };
            Some(FoundPrincipal { name, record, home: None, renewals })
        }
        (None, Some(group)) => {
            let home = access::vault_with_keys(tables, &group.leaf.home, 0)?;
            let renewals = renewals(tables, &group.leaf.founder)?;
            Some(FoundPrincipal { name, record: found(group), home, renewals })
        }
        (None, None) => None,
    })
}

/// The stored result of a request, unless it has expired.
pub fn request_result(
    tables: &impl Tables,
    principal: PrincipalId,
    request: &RequestId,
) -> Result<Option<StoredResult>, TableError> {
    load(tables, Table::Repeats, &stored_result_key(&principal, request))
}

/// The current core version; 0 before bootstrap.
pub fn core_version(tables: &impl Tables) -> Result<u32, TableError> {
    crate::apply::core_version(tables)
}

/// The number of log entries.
pub fn revision(tables: &impl Tables) -> Result<u64, TableError> {
    Ok(frontier(tables)?.size())
}

/// The Merkle leaf hash of a log entry; `None` beyond the end of the log.
pub fn log_leaf(tables: &impl Tables, sequence: u64) -> Result<Option<[u8; 32]>, TableError> {
    let entry: Option<LogEntry> = load(tables, Table::Log, &sequence.to_be_bytes())?;
    Ok(entry.map(|entry| entry.leaf()))
}

/// The log entry at position `size - 1`, if it is a bundle.
pub fn logged(tables: &impl Tables, size: u64) -> Result<Option<Logged>, TableError> {
    let Some(sequence) = size.checked_sub(1) else { return Ok(None) };
    let entry: Option<LogEntry> = load(tables, Table::Log, &sequence.to_be_bytes())?;
    let Some(LogBody::Bundle { header, outcomes, .. }) = entry.map(|entry| entry.body) else {
        return Ok(None);
    };
    let header: Header = parse(Table::Log, &header)?;
    Ok(Some(Logged::new(size, header.principal, header.request, &outcomes)))
}

/// The size and root of the log.
pub fn log_head(tables: &impl Tables) -> Result<LogHead, TableError> {
    let frontier = frontier(tables)?;
    Ok(LogHead {
        timeline: crate::recovery::timeline(tables)?,
        size: frontier.size(),
        root: frontier.root(),
    })
}

pub fn log_root(tables: &impl Tables) -> Result<[u8; 32], TableError> {
    Ok(frontier(tables)?.root())
}

fn frontier(tables: &impl Tables) -> Result<Frontier, TableError> {
    Ok(load(tables, Table::Meta, meta::FRONTIER)?.unwrap_or_default())
}

pub fn log_time(tables: &impl Tables) -> Result<LogTime, TableError> {
    Ok(load(tables, Table::Meta, meta::TIME)?.unwrap_or(LogTime::ZERO))
}

/// A signed descriptor and a signed layout.
pub type Genesis = (Vec<u8>, Vec<u8>);

/// The first signed descriptor and the current layout. `None` before bootstrap.
pub fn genesis(tables: &impl Tables) -> Result<Option<Genesis>, TableError> {
    let descriptor = tables.get(Table::Meta, meta::DESCRIPTOR)?;
    Ok(descriptor.zip(layout(tables)?))
}

pub fn descriptor(tables: &impl Tables) -> Result<Option<Vec<u8>>, TableError> {
    crate::apply::descriptor(tables)
}

/// Up to [`SUCCESSORS_MAX`] signed descriptors after number `after`, in order. A full page means that more may follow.
pub fn successors(tables: &impl Tables, after: u64) -> Result<Vec<Vec<u8>>, TableError> {
    let from = after.saturating_add(1).to_be_bytes();
    let rows = tables.scan(Table::Descriptors, &from, &[u8::MAX; 9], SUCCESSORS_MAX)?;
    Ok(rows.into_iter().map(|(_, signed)| signed).collect())
}

pub fn layout(tables: &impl Tables) -> Result<Option<Vec<u8>>, TableError> {
    tables.get(Table::Meta, meta::LAYOUT)
}

/// The last logged report of every storage node.
pub fn nodes(tables: &impl Tables) -> Result<Vec<NodeReport>, TableError> {
    let end = [u8::MAX; 17];
    let rows = tables.scan(Table::Nodes, &[], &end, usize::from(u16::MAX))?;
    rows.iter().map(|(_, value)| parse(Table::Nodes, value)).collect()
}

/// The total usage of all homes.
pub fn totals(tables: &impl Tables) -> Result<Usage, TableError> {
    Ok(load(tables, Table::Meta, meta::TOTAL)?.unwrap_or_default())
}

pub fn usage(tables: &impl Tables, home: &InodeId) -> Result<Usage, TableError> {
    Ok(load(tables, Table::Usage, home.as_bytes())?.unwrap_or_default())
}

/// The ID and home root of the user or group with this name.
pub fn home_of(
    tables: &impl Tables,
    name: &UserName,
) -> Result<Option<(PrincipalId, InodeId)>, TableError> {
    let name = name.as_str().as_bytes();
    if let Some(user) = load::<Row<UserLeaf>>(tables, Table::Users, name)? {
        return Ok(Some((user.leaf.principal, user.leaf.home)));
    }
    let group: Option<Row<GroupLeaf>> = load(tables, Table::Groups, name)?;
    Ok(group.map(|group| (group.leaf.principal, group.leaf.home)))
}
