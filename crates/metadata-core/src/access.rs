//! Access control: evaluates access lists, and checks whether a revoked user may know a key. Small index rows
//! ([`VaultState`], [`AccessRow`]) accompany each access record, so that an op never has to read a long list.

use coffer_model::access::{EVERYBODY, Member};
use coffer_model::authorize::{AccessEntry, AccessList, Grant, access, highest_role};
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::object::{EntryKey, EntryLeaf, GroupLeaf, Role, VaultLeaf};
use coffer_model::time::LogTime;

use crate::apply::tree::{Level, Location};
use crate::query::{core_version, is_suspended, last_name};
use crate::state::{
    AccessRecord, AccessRow, CORE_VERSION_SESSIONS, Continuity, InodeState, ListedGroup, Row,
    VaultState, access_key, after_prefix, continuity_key, entry_key, load, parse,
};
use crate::tables::{Table, TableError, Tables};

/// The maximum number of vaults returned per principal. Anyone can add any principal to a list, so the number is
/// otherwise unbounded.
const LISTED_MAX: usize = 10_000;

/// Loads the summary row of a share's access record. `None` for a home whose root was never shared.
pub(crate) fn shared_vault(
    tables: &impl Tables,
    vault: &InodeId,
) -> Result<Option<VaultState>, TableError> {
    load(tables, Table::SharedVaults, vault.as_bytes())
}

/// The original access list of a home whose root was never shared.
pub(crate) fn unshared_home(
    tables: &impl Tables,
    home: &InodeId,
) -> Result<Option<Row<VaultLeaf>>, TableError> {
    load(tables, Table::Vaults, home.as_bytes())
}

/// The vault's access record. Records are stored by hash, and are kept when superseded.
pub(crate) fn record(tables: &impl Tables, state: &VaultState) -> Result<AccessRecord, TableError> {
    let key = state.record.as_hash().as_bytes();
    load(tables, Table::AccessRecords, key)?
        .ok_or_else(|| TableError("an access record is missing".to_owned()))
}

pub(crate) fn owner(
    tables: &impl Tables,
    home: &InodeId,
) -> Result<Option<PrincipalId>, TableError> {
    if let Some(row) = unshared_home(tables, home)? {
        return Ok(row.leaf.members.first().map(|member| member.principal));
    }
    Ok(shared_vault(tables, home)?.map(|state| state.owner))
}

/// The vaults whose access lists contain `principal_id`, up to [`LISTED_MAX`].
pub(crate) fn vaults_listing(
    tables: &impl Tables,
    principal_id: &PrincipalId,
) -> Result<Vec<InodeId>, TableError> {
    let (from, to) = (principal_id.as_bytes(), after_prefix(principal_id.as_bytes()));
    let rows = tables.scan(Table::Access, from, &to, LISTED_MAX)?;
    let vault = |(key, _): &(Vec<u8>, Vec<u8>)| {
        InodeId::try_from(&key[16..])
            .map_err(|error| TableError(format!("a key of an access list: {error}")))
    };
    rows.iter().map(vault).collect()
}

/// The members of a shared vault's access list.
pub(crate) fn members_of(
    tables: &impl Tables,
    state: &VaultState,
) -> Result<Vec<Member>, TableError> {
    parse(Table::AccessRecords, &record(tables, state)?.row.payload)
}

pub(crate) fn group(
    tables: &impl Tables,
    principal: &PrincipalId,
) -> Result<Option<Row<GroupLeaf>>, TableError> {
    let Some(name) = tables.get(Table::Principals, principal.as_bytes())? else { return Ok(None) };
    load(tables, Table::Groups, &name)
}

/// Whether `principal_id` owns the home, or administers the group that owns it.
pub(crate) fn owns(
    tables: &impl Tables,
    principal_id: PrincipalId,
    home: &InodeId,
) -> Result<bool, TableError> {
    let Some(owner) = owner(tables, home)? else { return Ok(false) };
    if owner == principal_id {
        return Ok(true);
    }
    let row: Option<AccessRow> = load(tables, Table::Access, &access_key(&principal_id, home))?;
    Ok(row.is_some_and(|row| row.role == Role::Admin) && group(tables, &owner)?.is_some())
}

/// The membership of `principal_id` in a listed group, if any.
pub(crate) fn group_membership(
    tables: &impl Tables,
    principal_id: PrincipalId,
    group: &ListedGroup,
) -> Result<Option<AccessRow>, TableError> {
    load(tables, Table::Access, &access_key(&principal_id, &group.home))
}

/// The vault's public (`EVERYBODY`) grant. `None` if a user is registered under that ID, or the grant is withdrawn.
pub(crate) fn public_grant(
    tables: &impl Tables,
    vault: &InodeId,
) -> Result<Option<AccessRow>, TableError> {
    let row: Option<AccessRow> = load(tables, Table::Access, &access_key(&EVERYBODY, vault))?;
    let is_a_user = || tables.get(Table::Principals, EVERYBODY.as_bytes());
    let is_valid = row.is_some() && is_a_user()?.is_none() && !is_withdrawn(tables, vault)?;
    Ok(row.filter(|_| is_valid))
}

/// Whether a vault's public grant is withdrawn, as it is while the owner is suspended.
pub(crate) fn is_withdrawn(tables: &impl Tables, vault: &InodeId) -> Result<bool, TableError> {
    let Some(state) = shared_vault(tables, vault)? else { return Ok(false) };
    Ok(is_suspended(tables, &state.owner)? && core_version(tables)? >= CORE_VERSION_SESSIONS)
}

/// One principal's entries in the access lists that apply to a path.
pub(crate) struct Lists {
    pub(crate) lists: Vec<AccessList>,
    /// Whether a list was omitted because the caller's filter excluded it.
    pub(crate) is_truncated: bool,
}

/// Reads the access lists along a path from the item upwards, stopping at the first vault that `include` rejects.
pub(crate) fn lists(
    tables: &impl Tables,
    principal_id: PrincipalId,
    location: &Location,
    include: impl Fn(&InodeId) -> bool,
) -> Result<Lists, TableError> {
    let mut lists = Vec::with_capacity(location.vaults.len());
    let mut is_truncated = false;
    for vault in &location.vaults {
        if *vault == location.home
            && let Some(row) = unshared_home(tables, vault)?
        {
            lists.push(AccessList::of_home(*vault, &row.leaf));
            break;
        }
        if !include(vault) {
            return Ok(Lists { lists, is_truncated: true });
        }
        let Some(VaultState { restricted, groups, .. }) = shared_vault(tables, vault)? else {
            break;
        };
        let row: Option<AccessRow> =
            load(tables, Table::Access, &access_key(&principal_id, vault))?;
        // Only a restricted vault can be public.
        let everybody = if restricted { public_grant(tables, vault)? } else { None };
        let own =
            |AccessRow { role, until, .. }| AccessEntry { principal: principal_id, role, until };
        let mut listed: Vec<AccessEntry> = row.into_iter().chain(everybody).map(own).collect();
        for group in &groups {
            let Some(row) = group_membership(tables, principal_id, group)? else { continue };
            if include(&group.home) {
                let ListedGroup { principal, role, until, .. } = *group;
                let group = AccessEntry { principal, role, until };
                listed.push(group.through_group(principal_id, row.role));
            } else {
                is_truncated = true;
            }
        }
        lists.push(AccessList { vault: *vault, listed, restricted });
        if restricted {
            break;
        }
    }
    Ok(Lists { lists, is_truncated })
}

/// A user's read access to an item and its history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Reader {
    pub(crate) role: Role,
    /// History removed or replaced before this log entry is hidden, because the user had no access then.
    pub(crate) since: u64,
}

/// The read access of `principal_id` at a location under the current access lists, if any.
pub(crate) fn reader(
    tables: &impl Tables,
    principal_id: PrincipalId,
    location: &Location,
    now: LogTime,
) -> Result<Option<Reader>, TableError> {
    Readers::at(location).find(tables, principal_id, now)
}

/// Computes the read access of several users to one path, loading common rows only once.
pub(crate) struct Readers<'a> {
    place: &'a Location,
    /// For the item and each ancestor, when it began to inherit its parent's access lists. Loaded lazily.
    inheritance_starts: Vec<InheritanceStart>,
}

/// When an item began to inherit its ancestors' access lists, and which existing readers kept access to its history.
struct InheritanceStart {
    sequence: u64,
    continuity: Option<Continuity>,
}

impl<'a> Readers<'a> {
    pub(crate) const fn at(location: &'a Location) -> Self {
        Self { place: location, inheritance_starts: Vec::new() }
    }

    /// The read access of `principal_id` under the current access lists, if any.
    pub(crate) fn find(
        &mut self,
        tables: &impl Tables,
        principal_id: PrincipalId,
        now: LogTime,
    ) -> Result<Option<Reader>, TableError> {
        let location = self.place;
        let Lists { lists, .. } = lists(tables, principal_id, location, |_| true)?;
        let grants = access(principal_id, &lists, now);
        let Some(role) = highest_role(&grants) else { return Ok(None) };
        let administers = |grant: &Grant| grant.vault == location.home && grant.role == Role::Admin;
        if grants.iter().any(administers) || owner(tables, &location.home)? == Some(principal_id) {
            return Ok(Some(Reader { role, since: 0 }));
        }
        if self.inheritance_starts.is_empty() {
            let starts =
                location.levels.iter().map(|level| InheritanceStart::of(tables, &level.inode));
            self.inheritance_starts = starts.collect::<Result<_, _>>()?;
        }
        let mut since = u64::MAX;
        for (Level { inode, .. }, start) in
            location.levels.iter().zip(&self.inheritance_starts).rev()
        {
            let is_granted = grants.iter().any(|grant| grant.vault == *inode);
            let listed =
                if is_granted { listed_since(tables, principal_id, inode, now)? } else { u64::MAX };
            since = start.visible_since(principal_id, since, listed);
        }
        Ok(Some(Reader { role, since }))
    }
}

impl InheritanceStart {
    fn of(tables: &impl Tables, inode: &InodeId) -> Result<Self, TableError> {
        let adopted: Option<u64> = load(tables, Table::Adopted, inode.as_bytes())?;
        let inherits_since = shared_vault(tables, inode)?.map(|vault| vault.inherits_since);
        let Some(sequence) = adopted.max(inherits_since) else {
            return Ok(Self { sequence: 0, continuity: None });
        };
        Ok(Self { sequence, continuity: load(tables, Table::Adopted, &continuity_key(inode))? })
    }

    /// The log entry from which a user sees the item's history, given the starts of their `inherited` access and of their
    /// access by the item's own list.
    fn visible_since(&self, principal_id: PrincipalId, inherited: u64, listed: u64) -> u64 {
        // A user whose current access began after the item's inheritance changed has lost access in between, so keeps
        // no earlier history.
        let continuity = self.continuity.as_ref().filter(|it| inherited.min(listed) <= it.at);
        let preserved = continuity.and_then(|it| {
            let index =
                it.readers.binary_search_by_key(&principal_id, |(reader, _)| *reader).ok()?;
            Some(it.readers[index].1)
        });
        preserved.unwrap_or(inherited.max(self.sequence)).min(listed)
    }
}

/// The log entry since which the vault's list has granted `principal_id` access, directly or through a group. Public access
/// alone shows no history.
fn listed_since(
    tables: &impl Tables,
    principal_id: PrincipalId,
    vault: &InodeId,
    now: LogTime,
) -> Result<u64, TableError> {
    let is_unexpired = |until: Option<LogTime>| until.is_none_or(|until| until > now);
    let listed = |principal: &PrincipalId| -> Result<Option<AccessRow>, TableError> {
        load(tables, Table::Access, &access_key(principal, vault))
    };
    let direct_grant = listed(&principal_id)?.filter(|row| is_unexpired(row.until));
    let mut since = direct_grant.map(|row| row.since.sequence);
    let groups = shared_vault(tables, vault)?.map_or_else(Vec::new, |state| state.groups);
    for group in groups.iter().filter(|group| is_unexpired(group.until)) {
        if let (Some(joined), Some(row)) =
            (group_membership(tables, principal_id, group)?, listed(&group.principal)?)
        {
            let both = joined.since.sequence.max(row.since.sequence);
            since = Some(since.map_or(both, |since| since.min(both)));
        }
    }
    Ok(since.unwrap_or(u64::MAX))
}

/// The vault and epoch to which a vault's root key must be encrypted: the nearest enclosing vault, unless that is an
/// unshared home.
pub(crate) fn parent_of(
    tables: &impl Tables,
    location: &Location,
    restricted: bool,
) -> Result<Option<(InodeId, u32)>, TableError> {
    let Some(enclosing) = location.vaults.get(1).filter(|_| !restricted) else { return Ok(None) };
    Ok(shared_vault(tables, enclosing)?.map(|state| (*enclosing, state.epoch)))
}

/// Whether the nearest vault's root key is unknown to every revoked user.
pub(crate) fn is_root_key_current(
    tables: &impl Tables,
    location: &Location,
    state: &VaultState,
    now: LogTime,
) -> Result<bool, TableError> {
    // A user who left a group knows its previous key.
    for group in &state.groups {
        let home = shared_vault(tables, &group.home)?;
        if home.is_none_or(|home| home.epoch != group.epoch) {
            return Ok(false);
        }
    }
    Ok(state.next_until.is_none_or(|until| until > now)
        && state.parent == parent_of(tables, location, state.restricted)?)
}

/// The key generation at a location, or `None` if any key on the path from its vault is wrapped with an outdated key.
pub(crate) fn generation_at(
    tables: &impl Tables,
    location: &Location,
    epoch: u32,
) -> Result<Option<u32>, TableError> {
    let (mut item_generation, mut wrapping_generation) = (None, None);
    for level in &location.levels {
        let (generation, next) = match &level.name {
            Some(name) if location.vaults.first() != Some(&level.inode) => {
                let row: Option<Row<EntryLeaf>> = load(tables, Table::Entries, &entry_key(name))?;
                // The name may have been reused for another inode.
                let Some(row) = row.filter(|row| row.leaf.inode == level.inode) else {
                    return Ok(None);
                };
                (row.leaf.key_generation(), Some(row.leaf.generation))
            }
            _ => (epoch, None),
        };
        if wrapping_generation.is_some_and(|wrapping_generation| wrapping_generation != generation)
        {
            return Ok(None);
        }
        item_generation = item_generation.or(Some(generation));
        wrapping_generation = next;
        if next.is_none() {
            break;
        }
    }
    Ok(item_generation)
}

/// The generation of an inode's key, whether or not the inode is linked.
pub(crate) fn key_generation(
    tables: &impl Tables,
    inode: &InodeId,
    state: &InodeState,
) -> Result<u32, TableError> {
    if state.vault {
        if let Some(state) = shared_vault(tables, inode)? {
            return Ok(state.epoch);
        }
        if let Some(row) = unshared_home(tables, inode)? {
            return Ok(row.leaf.epoch);
        }
    }
    Ok(last_name(tables, inode, state)?.map_or(1, |(_, row)| row.leaf.key_generation()))
}

/// Whether an entry's key is wrapped with a previous key of its directory, which a revoked user may know. A vault
/// root's key is not stored in its entry.
pub(crate) fn is_stale(
    tables: &impl Tables,
    name: &EntryKey,
    leaf: &EntryLeaf,
) -> Result<bool, TableError> {
    if leaf.is_vault_root() {
        return Ok(false);
    }
    let state: Option<InodeState> = load(tables, Table::Inodes, name.directory.as_bytes())?;
    let Some(state) = state else { return Ok(false) };
    Ok(leaf.generation < key_generation(tables, &name.directory, &state)?)
}
