//! Who has access where, and whether the keys there are still out of reach of who has lost it. Beside each access record
//! stand small rows ([`VaultState`], [`AccessRow`]), so that no change has to read a long list.

use coffer_model::access::{EVERYBODY, Member};
use coffer_model::authorize::{AccessList, Grant, Listed, access, highest_role};
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::object::{EntryKey, EntryLeaf, GroupLeaf, Role, VaultLeaf};
use coffer_model::time::LogTime;

use crate::apply::tree::{Level, Place};
use crate::query::last_name;
use crate::state::{
    AccessRecord, AccessRow, Continuity, InodeState, ListedGroup, Row, VaultState, access_key,
    after_prefix, continuity_key, entry_key, load, parse,
};
use crate::tables::{Table, TableError, Tables};

/// Where somebody is on more lists than this, the others are left out: anybody can put anybody on a list.
const LISTED_MAX: usize = 10_000;

/// What is looked at with each change in a shared vault; none for a home that nobody has shared as a whole.
pub(crate) fn shared_vault(
    tables: &impl Tables,
    vault: &InodeId,
) -> Result<Option<VaultState>, TableError> {
    load(tables, Table::SharedVaults, vault.as_bytes())
}

/// The access list of a home that nobody has shared as a whole.
pub(crate) fn home_as_registered(
    tables: &impl Tables,
    home: &InodeId,
) -> Result<Option<Row<VaultLeaf>>, TableError> {
    load(tables, Table::Vaults, home.as_bytes())
}

/// An access record by its hash; it stays when another one takes its place.
pub(crate) fn record(tables: &impl Tables, state: &VaultState) -> Result<AccessRecord, TableError> {
    let key = state.record.as_hash().as_bytes();
    load(tables, Table::AccessRecords, key)?
        .ok_or_else(|| TableError("an access record is missing".to_owned()))
}

/// Whom a home belongs to.
pub(crate) fn owner(
    tables: &impl Tables,
    home: &InodeId,
) -> Result<Option<PrincipalId>, TableError> {
    if let Some(row) = home_as_registered(tables, home)? {
        return Ok(row.leaf.members.first().map(|member| member.principal));
    }
    Ok(shared_vault(tables, home)?.map(|state| state.owner))
}

/// The vaults on whose lists somebody is, up to [`LISTED_MAX`].
pub(crate) fn vaults_listing(
    tables: &impl Tables,
    who: &PrincipalId,
) -> Result<Vec<InodeId>, TableError> {
    let (from, to) = (who.as_bytes(), after_prefix(who.as_bytes()));
    let rows = tables.scan(Table::Access, from, &to, LISTED_MAX)?;
    let vault = |(key, _): &(Vec<u8>, Vec<u8>)| {
        InodeId::try_from(&key[16..])
            .map_err(|error| TableError(format!("a key of an access list: {error}")))
    };
    rows.iter().map(vault).collect()
}

/// Who is on the list of a shared vault.
pub(crate) fn members_of(
    tables: &impl Tables,
    state: &VaultState,
) -> Result<Vec<Member>, TableError> {
    parse(Table::AccessRecords, &record(tables, state)?.row.payload)
}

/// A group by its id.
pub(crate) fn group(
    tables: &impl Tables,
    principal: &PrincipalId,
) -> Result<Option<Row<GroupLeaf>>, TableError> {
    let Some(name) = tables.get(Table::Principals, principal.as_bytes())? else { return Ok(None) };
    load(tables, Table::Groups, &name)
}

/// Whether a home is somebody's own: that of the user, or of a group that they administer.
pub(crate) fn owns(
    tables: &impl Tables,
    who: PrincipalId,
    home: &InodeId,
) -> Result<bool, TableError> {
    let Some(owner) = owner(tables, home)? else { return Ok(false) };
    if owner == who {
        return Ok(true);
    }
    let row: Option<AccessRow> = load(tables, Table::Access, &access_key(&who, home))?;
    Ok(row.is_some_and(|row| row.role == Role::Admin) && group(tables, &owner)?.is_some())
}

/// What somebody is in a group on a list, if anything.
pub(crate) fn place_in(
    tables: &impl Tables,
    who: PrincipalId,
    group: &ListedGroup,
) -> Result<Option<AccessRow>, TableError> {
    load(tables, Table::Access, &access_key(&who, &group.home))
}

/// Everybody's place on the list of a vault. Where a user has that id, there is none.
pub(crate) fn everybody_on(
    tables: &impl Tables,
    vault: &InodeId,
) -> Result<Option<AccessRow>, TableError> {
    let row: Option<AccessRow> = load(tables, Table::Access, &access_key(&EVERYBODY, vault))?;
    let is_a_user = || tables.get(Table::Principals, EVERYBODY.as_bytes());
    Ok(if row.is_some() && is_a_user()?.is_none() { row } else { None })
}

/// The access lists that count at a place, as far as they concern `who`.
pub(crate) struct Lists {
    pub(crate) lists: Vec<AccessList>,
    /// Whether one was left out because it does not count for the caller.
    pub(crate) is_cut: bool,
}

/// Reads the lists of a place, up to the first vault for which `counts` says no.
pub(crate) fn lists(
    tables: &impl Tables,
    who: PrincipalId,
    place: &Place,
    counts: impl Fn(&InodeId) -> bool,
) -> Result<Lists, TableError> {
    let mut lists = Vec::with_capacity(place.vaults.len());
    let mut is_cut = false;
    for vault in &place.vaults {
        if *vault == place.home
            && let Some(row) = home_as_registered(tables, vault)?
        {
            lists.push(AccessList::of_home(*vault, &row.leaf));
            break;
        }
        if !counts(vault) {
            return Ok(Lists { lists, is_cut: true });
        }
        let Some(VaultState { restricted, groups, .. }) = shared_vault(tables, vault)? else {
            break;
        };
        let row: Option<AccessRow> = load(tables, Table::Access, &access_key(&who, vault))?;
        // Only a restricted vault can be there for everybody.
        let everybody = if restricted { everybody_on(tables, vault)? } else { None };
        let own = |AccessRow { role, until, .. }| Listed { principal: who, role, until };
        let mut listed: Vec<Listed> = row.into_iter().chain(everybody).map(own).collect();
        for group in &groups {
            let Some(row) = place_in(tables, who, group)? else { continue };
            if counts(&group.home) {
                let ListedGroup { principal, role, until, .. } = *group;
                let group = Listed { principal, role, until };
                listed.push(group.through_group(who, row.role));
            } else {
                is_cut = true;
            }
        }
        lists.push(AccessList { vault: *vault, listed, restricted });
        if restricted {
            break;
        }
    }
    Ok(Lists { lists, is_cut })
}

/// What somebody may see of a place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Reader {
    pub(crate) role: Role,
    /// What was removed or replaced before this log entry is not for them: they did not have access then.
    pub(crate) since: u64,
}

/// Whether somebody may read at a place, by the lists that count now.
pub(crate) fn reader(
    tables: &impl Tables,
    who: PrincipalId,
    place: &Place,
    now: LogTime,
) -> Result<Option<Reader>, TableError> {
    Readers::at(place).find(tables, who, now)
}

/// Evaluates several users at one place, and reads what they have in common once.
pub(crate) struct Readers<'a> {
    place: &'a Place,
    /// For each level of the place; empty until a user needs them.
    arrivals: Vec<Arrival>,
}

/// When an item came under the lists above it, and who kept its history then.
struct Arrival {
    sequence: u64,
    continuity: Option<Continuity>,
}

impl<'a> Readers<'a> {
    pub(crate) const fn at(place: &'a Place) -> Self {
        Self { place, arrivals: Vec::new() }
    }

    /// As [`reader`].
    pub(crate) fn find(
        &mut self,
        tables: &impl Tables,
        who: PrincipalId,
        now: LogTime,
    ) -> Result<Option<Reader>, TableError> {
        let place = self.place;
        let Lists { lists, .. } = lists(tables, who, place, |_| true)?;
        let grants = access(who, &lists, now);
        let Some(role) = highest_role(&grants) else { return Ok(None) };
        let administers = |grant: &Grant| grant.vault == place.home && grant.role == Role::Admin;
        if grants.iter().any(administers) || owner(tables, &place.home)? == Some(who) {
            return Ok(Some(Reader { role, since: 0 }));
        }
        if self.arrivals.is_empty() {
            let arrivals = place.levels.iter().map(|level| Arrival::of(tables, &level.inode));
            self.arrivals = arrivals.collect::<Result<_, _>>()?;
        }
        let mut since = u64::MAX;
        for (Level { inode, .. }, arrival) in place.levels.iter().zip(&self.arrivals).rev() {
            let is_granted = grants.iter().any(|grant| grant.vault == *inode);
            let listed = if is_granted { listed_since(tables, who, inode, now)? } else { u64::MAX };
            since = arrival.visible_since(who, since, listed);
        }
        Ok(Some(Reader { role, since }))
    }
}

impl Arrival {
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
    fn visible_since(&self, who: PrincipalId, inherited: u64, listed: u64) -> u64 {
        // Access that began after the change was interrupted.
        let continuity = self.continuity.as_ref().filter(|it| inherited.min(listed) <= it.at);
        let preserved = continuity.and_then(|it| {
            let index = it.readers.binary_search_by_key(&who, |(reader, _)| *reader).ok()?;
            Some(it.readers[index].1)
        });
        preserved.unwrap_or(inherited.max(self.sequence)).min(listed)
    }
}

/// The log entry since which somebody has access by the list of a vault: their own place on it, or that of a group. Who has it
/// only as everybody sees nothing that was removed or replaced.
fn listed_since(
    tables: &impl Tables,
    who: PrincipalId,
    vault: &InodeId,
    now: LogTime,
) -> Result<u64, TableError> {
    let counts = |until: Option<LogTime>| until.is_none_or(|until| until > now);
    let listed = |principal: &PrincipalId| -> Result<Option<AccessRow>, TableError> {
        load(tables, Table::Access, &access_key(principal, vault))
    };
    let own = listed(&who)?.filter(|row| counts(row.until));
    let mut since = own.map(|row| row.since.sequence);
    let groups = shared_vault(tables, vault)?.map_or_else(Vec::new, |state| state.groups);
    for group in groups.iter().filter(|group| counts(group.until)) {
        if let (Some(joined), Some(row)) =
            (place_in(tables, who, group)?, listed(&group.principal)?)
        {
            let both = joined.since.sequence.max(row.since.sequence);
            since = Some(since.map_or(both, |since| since.min(both)));
        }
    }
    Ok(since.unwrap_or(u64::MAX))
}

/// The vault and epoch that a vault's root key must be sealed to: the next one above, unless only the owner has that.
pub(crate) fn parent_of(
    tables: &impl Tables,
    place: &Place,
    restricted: bool,
) -> Result<Option<(InodeId, u32)>, TableError> {
    let Some(above) = place.vaults.get(1).filter(|_| !restricted) else { return Ok(None) };
    Ok(shared_vault(tables, above)?.map(|state| (*above, state.epoch)))
}

/// Whether nobody who has lost access knows the root key of the nearest vault.
pub(crate) fn is_in_force(
    tables: &impl Tables,
    place: &Place,
    state: &VaultState,
    now: LogTime,
) -> Result<bool, TableError> {
    // Who has left a group knows its former key.
    for group in &state.groups {
        let home = shared_vault(tables, &group.home)?;
        if home.is_none_or(|home| home.epoch != group.epoch) {
            return Ok(false);
        }
    }
    Ok(state.next_until.is_none_or(|until| until > now)
        && state.parent == parent_of(tables, place, state.restricted)?)
}

/// The generation of the key at a place, if all keys on the way from its vault are of the latest ones.
pub(crate) fn generation_at(
    tables: &impl Tables,
    place: &Place,
    epoch: u32,
) -> Result<Option<u32>, TableError> {
    let (mut own, mut sealed_with) = (None, None);
    for level in &place.levels {
        let (generation, next) = match &level.name {
            Some(name) if place.vaults.first() != Some(&level.inode) => {
                let row: Option<Row<EntryLeaf>> = load(tables, Table::Entries, &entry_key(name))?;
                // The name may hold something else now.
                let Some(row) = row.filter(|row| row.leaf.inode == level.inode) else {
                    return Ok(None);
                };
                (row.leaf.key_generation(), Some(row.leaf.generation))
            }
            _ => (epoch, None),
        };
        if sealed_with.is_some_and(|sealed_with| sealed_with != generation) {
            return Ok(None);
        }
        own = own.or(Some(generation));
        sealed_with = next;
        if next.is_none() {
            break;
        }
    }
    Ok(own)
}

/// The generation of the key of an inode, wherever it is.
pub(crate) fn key_generation(
    tables: &impl Tables,
    inode: &InodeId,
    state: &InodeState,
) -> Result<u32, TableError> {
    if state.vault {
        if let Some(state) = shared_vault(tables, inode)? {
            return Ok(state.epoch);
        }
        if let Some(row) = home_as_registered(tables, inode)? {
            return Ok(row.leaf.epoch);
        }
    }
    Ok(last_name(tables, inode, state)?.map_or(1, |(_, row)| row.leaf.key_generation()))
}

/// Whether the key behind a name is wrapped with a former key of its directory: somebody who has lost access may know it. The
/// root of a vault has its key elsewhere.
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
