//! Access queries: access records, wrapped keys, shares and ticket invalidation.

use std::collections::BTreeSet;

use coffer_model::access::{EVERYBODY, Member, MemberKey};
use coffer_model::authorize::AccessEntry;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::object::{Kind, LeafHash, Role};
use coffer_model::op::Op;
use coffer_model::ticket::TICKET_MS_MAX;
use coffer_model::time::LogTime;

use super::{FoundLeaf, QueryError, log_time};
use crate::access::{self, Reader, record, shared_vault};
use crate::apply::tree::{inode_state, locate_any};
use crate::query::last_name;
use crate::state::{
    AccessRecord, AccessRow, LOSS_RETENTION_MS, ListedGroup, LoggedOp, OpRef, StoredKey,
    after_prefix, load, loss_key, op_key, parse, previous_key_key,
};
use crate::tables::{Table, TableError, Tables};

/// How far a ticket issuer's clock may be ahead of log time for its tickets still to be invalidated at once.
const TICKET_CLOCK_SKEW_MS: u64 = 5000;
/// The most previous keys returned with an entry or vault. [`earlier_keys`] pages through the rest.
const PREVIOUS_KEYS_MAX: u32 = 1024;
/// The most previous keys in one page of [`earlier_keys`]: about 1 MiB.
const EARLIER_KEYS_MAX: u32 = 8192;

/// The access record of a shared vault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundVault {
    pub vault: InodeId,
    /// The kind of the vault's root inode.
    pub kind: Kind,
    /// The record; its payload is the list of members.
    pub record: FoundLeaf,
    /// The encoded list of encrypted member keys.
    keys: Vec<u8>,
    /// The log sequence at which the set of access lists that the vault inherits last changed.
    pub since: u64,
    /// Previous root keys, newest first.
    pub former_keys: Vec<FoundKey>,
    /// Whether the root key is unknown to every revoked user.
    pub is_root_key_current: bool,
    /// The groups on the access list.
    groups: Vec<ListedGroup>,
    /// The key rotation records of listed users, in order for each user.
    pub renewals: Vec<FoundLeaf>,
}

/// What a user needs to decrypt a vault and write to it.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct FoundKeys {
    /// The vault's encrypted root key; empty if there is no copy for this user.
    pub sealed: Vec<u8>,
    /// The group, or `EVERYBODY`, and the epoch whose key decrypts the root key. `None` if the user's own key does.
    pub group: Option<(PrincipalId, u32)>,
    /// The home access record of the group that gives the user their highest role. `None` if their direct grant is at
    /// least as high.
    pub cited_group: Option<LeafHash>,
}

impl FoundVault {
    /// Adds the previous root keys, which [`vaults`] and [`super::principal`] leave out.
    pub fn load_previous_keys(&mut self, tables: &impl Tables) -> Result<(), TableError> {
        let epoch = shared_vault(tables, &self.vault)?.map_or(0, |state| state.epoch);
        self.former_keys = former_keys(tables, &self.vault, epoch)?;
        Ok(())
    }

    /// The encrypted root key that `user` can decrypt, directly, through a group or through a public grant.
    pub fn keys_of(
        &self,
        tables: &impl Tables,
        user: PrincipalId,
    ) -> Result<FoundKeys, TableError> {
        let members: Vec<Member> = parse(Table::AccessRecords, &self.record.payload)?;
        let keys: Vec<MemberKey> = parse(Table::AccessRecords, &self.keys)?;
        let sealed_to = |user: &PrincipalId| {
            let index = members.binary_search_by_key(user, |member| member.principal).ok()?;
            keys.get(index).map(|key| key.sealed.clone()).filter(|sealed| !sealed.is_empty())
        };
        let now = log_time(tables)?;
        let is_unexpired = |until: Option<LogTime>| until.is_none_or(|until| until > now);
        let direct_grant = members.iter().find(|member| member.principal == user);
        let mut highest = direct_grant
            .filter(|direct_grant| is_unexpired(direct_grant.until))
            .map(|direct_grant| direct_grant.role);
        let mut found =
            FoundKeys { sealed: sealed_to(&user).unwrap_or_default(), ..Default::default() };
        for group in self.groups.iter().filter(|group| is_unexpired(group.until)) {
            let Some(membership) = access::group_membership(tables, user, group)? else { continue };
            let Some(home) = shared_vault(tables, &group.home)? else { continue };
            let ListedGroup { principal, role, until, .. } = *group;
            let grant = AccessEntry { principal, role, until }.through_group(user, membership.role);
            if Some(grant.role) > highest {
                highest = Some(grant.role);
                found.cited_group = Some(home.record);
            }
            if found.sealed.is_empty()
                && let Some(sealed) = sealed_to(&group.principal)
            {
                found.sealed = sealed;
                found.group = Some((group.principal, group.epoch));
            }
        }
        if found.sealed.is_empty()
            && members.iter().any(Member::is_everybody)
            && let Some(sealed) = sealed_to(&EVERYBODY)
        {
            (found.sealed, found.group) = (sealed, Some((EVERYBODY, 0)));
        }
        Ok(found)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundKey {
    pub generation: u32,
    /// The key, encrypted under a later generation.
    pub key: StoredKey,
}

/// An access record that was looked up by hash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundRecord {
    pub vault: InodeId,
    /// The record; its payload is the list of members.
    pub record: FoundLeaf,
    /// The op that superseded the record.
    pub replaced: Option<OpRef>,
}

/// A vault whose own access list includes a principal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shared {
    pub vault: FoundVault,
    /// The principal's role, and when it was granted.
    pub access: AccessRow,
}

/// The shared vaults that contain an inode, nearest first. Requires read access. Vaults above a restricted one are
/// returned only if the caller can read them too.
pub fn vaults(
    tables: &impl Tables,
    principal: PrincipalId,
    inode: &InodeId,
) -> Result<Vec<FoundVault>, QueryError> {
    let location = locate_any(tables, inode)?;
    // A group's administrators see every list in its home.
    if !access::owns(tables, principal, &location.home)? {
        super::readable(tables, principal, inode)?;
    }
    let mut vaults = Vec::with_capacity(location.vaults.len());
    let mut is_restricted = false;
    for vault in &location.vaults {
        if is_restricted && super::readable(tables, principal, vault).is_err() {
            break;
        }
        vaults.extend(vault_with_keys(tables, vault, 0)?);
        is_restricted |= shared_vault(tables, vault)?.is_some_and(|state| state.restricted);
    }
    Ok(vaults)
}

/// The access record of a vault, if it is shared.
pub(super) fn vault_at(
    tables: &impl Tables,
    vault: &InodeId,
) -> Result<Option<FoundVault>, QueryError> {
    vault_with_keys(tables, vault, PREVIOUS_KEYS_MAX)
}

/// Like [`vault_at`], with at most `count` previous keys.
pub(super) fn vault_with_keys(
    tables: &impl Tables,
    vault: &InodeId,
    count: u32,
) -> Result<Option<FoundVault>, QueryError> {
    let Some(state) = shared_vault(tables, vault)? else { return Ok(None) };
    let inode = inode_state(tables, vault)?.ok_or(QueryError::NotFound)?;
    let row = record(tables, &state)?.row;
    let record = FoundLeaf { at: row.at, hash: row.hash, payload: row.payload, time: row.time };
    let (keys, since) = (row.second_payload, state.since);
    let previous_keys = keys_before(tables, vault, state.epoch, count)?;
    let location = locate_any(tables, vault)?;
    let is_root_key_current =
        access::is_root_key_current(tables, &location, &state, log_time(tables)?)?;
    let mut renewals = Vec::new();
    for user in &state.renewed {
        renewals.extend(super::renewals(tables, user)?);
    }
    let (vault, kind, groups) = (*vault, inode.kind, state.groups);
    Ok(Some(FoundVault {
        vault,
        kind,
        record,
        keys,
        since,
        former_keys: previous_keys,
        is_root_key_current,
        groups,
        renewals,
    }))
}

/// Looks up an access record by hash, even if it is superseded. There is no access check: a caller who knows the hash
/// has seen an op signed under it.
pub fn access_record(
    tables: &impl Tables,
    hash: &LeafHash,
) -> Result<Option<FoundRecord>, TableError> {
    let found: Option<AccessRecord> =
        load(tables, Table::AccessRecords, hash.as_hash().as_bytes())?;
    Ok(found.map(|AccessRecord { vault, row, replaced }| {
        let record = FoundLeaf { at: row.at, hash: row.hash, payload: row.payload, time: row.time };
        FoundRecord { vault, record, replaced }
    }))
}

/// The access record that this one replaced.
pub fn previous_record(
    tables: &impl Tables,
    record: &FoundLeaf,
) -> Result<Option<FoundRecord>, TableError> {
    let logged: Option<LoggedOp> = load(tables, Table::LogOps, &op_key(record.at))?;
    let expected = match logged.map(|logged| parse(Table::LogOps, &logged.op)).transpose()? {
        Some(Op::Share { vault, .. } | Op::Rekey { vault } | Op::Revoke { vault }) => {
            vault.expected
        }
        _ => None,
    };
    expected.map_or(Ok(None), |hash| access_record(tables, &hash))
}

/// One page of the vaults shared directly with `principal`, and the next cursor. Other callers see only the vaults that
/// they administer.
pub fn shared_with(
    tables: &impl Tables,
    caller: PrincipalId,
    principal: &PrincipalId,
    after: Option<&InodeId>,
    limit: usize,
) -> Result<(Vec<Shared>, Option<InodeId>), QueryError> {
    let prefix = principal.as_bytes();
    let from = match after {
        Some(after) => after_prefix(&crate::state::access_key(principal, after)),
        None => prefix.to_vec(),
    };
    let rows = tables.scan(Table::Access, &from, &after_prefix(prefix), limit.max(1))?;
    let has_more = rows.len() == limit.max(1);
    let (mut shared, mut last) = (Vec::new(), None);
    let now = log_time(tables)?;
    // A group's shares are visible to all its members.
    let is_member = match access::group(tables, principal)? {
        Some(group) => tables
            .get(Table::Access, &crate::state::access_key(&caller, &group.leaf.home))?
            .is_some(),
        None => caller == *principal || *principal == EVERYBODY,
    };
    for (key, value) in rows {
        let vault = InodeId::try_from(&key[16..])
            .map_err(|error| TableError(format!("a key of an access list: {error}")))?;
        last = Some(vault);
        let access: AccessRow = parse(Table::Access, &value)?;
        let is_expired = access.until.is_some_and(|until| until <= now);
        // Deleted vaults are omitted.
        let location = crate::apply::tree::locate_live(tables, &vault, None).ok();
        let exists = location.is_some();
        let owns =
            location.map_or(Ok(false), |location| access::owns(tables, caller, &location.home))?;
        let is_visible = is_member
            || owns
            || matches!(reader(tables, caller, &vault), Ok(Reader { role: Role::Admin, .. }));
        let is_withdrawn = *principal == EVERYBODY && access::is_withdrawn(tables, &vault)?;
        if !is_expired
            && !is_withdrawn
            && exists
            && is_visible
            && let Some(vault) = vault_at(tables, &vault)?
        {
            shared.push(Shared { vault, access });
        }
    }
    Ok((shared, last.filter(|_| has_more)))
}

/// The time of a principal's latest loss of access within `LOSS_RETENTION_MS`.
fn last_loss(tables: &impl Tables, user: &PrincipalId) -> Result<Option<u64>, TableError> {
    let now = log_time(tables)?;
    let cutoff = LogTime::from_unix_ms(now.unix_ms().saturating_sub(LOSS_RETENTION_MS));
    let rows = tables.scan(Table::Losses, &loss_key(user, now), &loss_key(user, cutoff), 1)?;
    let time = |(key, _): &(Vec<u8>, Vec<u8>)| {
        let time = key.last_chunk::<8>().map(|time| !u64::from_be_bytes(*time));
        time.ok_or_else(|| TableError("a key of a loss".to_owned()))
    };
    rows.first().map(time).transpose()
}

/// The expiry time up to which a user's tickets are invalid, because they were issued before the user lost access to
/// something. 0 if the user lost none. Withdrawn public grants are ignored: the data was public until then, and one
/// user could otherwise disrupt all others.
pub fn void_tickets(tables: &impl Tables, user: &PrincipalId) -> Result<u64, TableError> {
    let loss = last_loss(tables, user)?;
    Ok(loss.map_or(0, |time| time.saturating_add(TICKET_MS_MAX + TICKET_CLOCK_SKEW_MS)))
}

/// Whether a user has lost any access since a log time, including public access.
pub fn has_lost_since(
    tables: &impl Tables,
    user: &PrincipalId,
    since: LogTime,
) -> Result<bool, TableError> {
    let loss = last_loss(tables, user)?.max(last_loss(tables, &EVERYBODY)?);
    Ok(loss.is_some_and(|time| time >= since.unix_ms()))
}

/// The users and groups who have shared something with `principal`.
pub fn sharers(
    tables: &impl Tables,
    principal: &PrincipalId,
) -> Result<BTreeSet<PrincipalId>, TableError> {
    let mut owners = BTreeSet::new();
    for vault in access::vaults_listing(tables, principal)? {
        if *principal != EVERYBODY || !access::is_withdrawn(tables, &vault)? {
            owners.extend(shared_vault(tables, &vault)?.map(|state| state.owner));
        }
    }
    owners.remove(principal);
    Ok(owners)
}

/// The sorted names of the users and groups who have shared something with `principal`.
pub fn shared_by(tables: &impl Tables, principal: &PrincipalId) -> Result<Vec<String>, TableError> {
    let mut names = BTreeSet::new();
    for owner in &sharers(tables, principal)? {
        let name = tables.get(Table::Principals, owner.as_bytes())?;
        names.extend(name.map(|name| String::from_utf8_lossy(&name).into_owned()));
    }
    Ok(names.into_iter().collect())
}

/// Expands a principal to users: the user itself, or a group's members.
pub fn users_of(
    tables: &impl Tables,
    principal: &PrincipalId,
) -> Result<Vec<PrincipalId>, TableError> {
    let Some(group) = access::group(tables, principal)? else { return Ok(vec![*principal]) };
    let Some(home) = shared_vault(tables, &group.leaf.home)? else { return Ok(Vec::new()) };
    let members = access::members_of(tables, &home)?;
    Ok(members
        .into_iter()
        .filter(|member| !member.is_revoked())
        .map(|member| member.principal)
        .collect())
}

/// The number of users who have downloaded a published item.
pub fn downloads(tables: &impl Tables, inode: &InodeId) -> Result<u64, TableError> {
    Ok(load(tables, Table::Downloads, inode.as_bytes())?.unwrap_or(0))
}

/// Whether a user may read a file's current version, and whether only through a public grant.
pub fn may_read(
    tables: &impl Tables,
    user: PrincipalId,
    inode: &InodeId,
) -> Result<Option<ReadsAs>, TableError> {
    match reader(tables, user, inode) {
        Ok(Reader { since: u64::MAX, .. }) => Ok(Some(ReadsAs::Everybody)),
        Ok(_) => Ok(Some(ReadsAs::Member)),
        Err(QueryError::Store(error)) => Err(error),
        Err(_) => Ok(None),
    }
}

/// The source of a user's read access.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadsAs {
    /// Ownership or an access list entry.
    Member,
    /// A public grant.
    Everybody,
}

/// An inode's keys before generation `latest`, newest first.
pub(super) fn former_keys(
    tables: &impl Tables,
    inode: &InodeId,
    latest: u32,
) -> Result<Vec<FoundKey>, TableError> {
    keys_before(tables, inode, latest, PREVIOUS_KEYS_MAX)
}

/// One page of an inode's keys older than generation `before`, newest first. Each is encrypted with a later one.
pub fn earlier_keys(
    tables: &impl Tables,
    principal: PrincipalId,
    inode: &InodeId,
    before: u32,
) -> Result<Vec<FoundKey>, QueryError> {
    reader(tables, principal, inode)?;
    Ok(keys_before(tables, inode, before, EARLIER_KEYS_MAX)?)
}

fn keys_before(
    tables: &impl Tables,
    inode: &InodeId,
    latest: u32,
    count: u32,
) -> Result<Vec<FoundKey>, TableError> {
    let from = previous_key_key(inode, latest.saturating_sub(count));
    let to = previous_key_key(inode, latest);
    let rows = tables.scan(Table::FormerKeys, &from, &to, usize::MAX)?;
    let key = |(key, value): &(Vec<u8>, Vec<u8>)| {
        let generation = key.last_chunk::<4>().map(|bytes| u32::from_be_bytes(*bytes));
        let generation = generation.ok_or_else(|| TableError("a former key's key".to_owned()))?;
        Ok(FoundKey { generation, key: parse(Table::FormerKeys, value)? })
    };
    rows.iter().rev().map(key).collect()
}

/// A principal's read access to an inode under the current access lists.
pub(super) fn reader(
    tables: &impl Tables,
    principal: PrincipalId,
    inode: &InodeId,
) -> Result<Reader, QueryError> {
    let location = locate_any(tables, inode)?;
    let reader = access::reader(tables, principal, &location, log_time(tables)?)?;
    let reader = reader.ok_or(QueryError::Denied)?;
    // Hide subtrees that were removed before the principal gained access.
    for level in location.levels.iter().filter(|level| reader.since > 0 && !level.is_linked) {
        let state = inode_state(tables, &level.inode)?.ok_or(QueryError::NotFound)?;
        let last = last_name(tables, &level.inode, &state)?;
        let ended = last.map(|(_, row)| row.ended()).transpose()?.flatten();
        if ended.is_none_or(|ended| ended.sequence < reader.since) {
            return Err(QueryError::NotFound);
        }
    }
    Ok(reader)
}
