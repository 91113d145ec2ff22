//! Sharing ops: create or change a vault's access record, and rotate its root key.

use std::collections::{BTreeMap, BTreeSet};

use coffer_model::access::{
    AccessLeaf, EVERYBODY, MEMBER_KEYS_BYTES_MAX, Member, MemberKey, SEALED_PATH_BYTES_MAX,
};
use coffer_model::bundle::NOT_AFTER_MS_MAX;
use coffer_model::encoding::{decode, encode};
use coffer_model::hash::payload_hash;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::object::{
    Custody, EntryKey, EntryLeaf, Leaf, LeafHash, Object, Role, UserLeaf, VAULT_MEMBERS_MAX,
    VAULT_ROOT_WRAP, WRAP_BYTES_MAX,
};
use coffer_model::op::{Change, Rejection, Rule};
use coffer_model::time::LogTime;

use super::continuity::Audience;
use super::{QuotaLimit, Step, check_entry, invalid, length};
use crate::access::{
    group, is_root_key_current, is_stale, owner, parent_of, reader, record, shared_vault,
    unshared_home,
};
use crate::apply::OpError;
use crate::apply::tree::{Location, add_restricted, inode_state, locate_live};
use crate::state::{
    AccessRecord, AccessRow, CORE_VERSION_PUBLIC, CORE_VERSION_REVOKE, ListedGroup, Row, Usage,
    VaultState, access_key, load, parse, renewal_key,
};
use crate::tables::{Table, Tables};

/// The most groups on one access list. Every op in the vault reads each of them.
const VAULT_GROUPS_MAX: usize = 64;

/// A vault's state before a new access record replaces it.
pub(super) struct Former {
    hash: Option<LeafHash>,
    epoch: u32,
    record: Option<AccessRecord>,
    members: Vec<Member>,
    restricted: bool,
    parent: Option<InodeId>,
    /// Whether the root key is unknown to every revoked user.
    is_root_key_current: bool,
    since: u64,
    inherits_since: u64,
    groups: Vec<ListedGroup>,
}

impl Former {
    pub(super) const fn empty(epoch: u32) -> Self {
        Self {
            hash: None,
            epoch,
            record: None,
            members: Vec::new(),
            restricted: false,
            parent: None,
            is_root_key_current: true,
            since: 0,
            inherits_since: 0,
            groups: Vec::new(),
        }
    }
}

/// The member and key lists that an access record references.
pub(super) struct Lists {
    pub(super) members: Vec<Member>,
    /// The members that are groups.
    pub(super) groups: Vec<ListedGroup>,
    /// The encoded list of member keys.
    pub(super) keys: Vec<u8>,
    /// The earliest expiry among the members who receive the key.
    pub(super) next_until: Option<LogTime>,
}

impl<T: Tables> Step<'_, '_, T> {
    pub(super) fn share(
        &mut self,
        vault: &Change<InodeId, AccessLeaf>,
        entry: Option<&Change<EntryKey, EntryLeaf>>,
    ) -> Result<(), OpError> {
        let inode = &vault.key;
        let location = self.permitted(locate_live(self.tables, inode, None)?, Role::Admin)?;
        let mut state = inode_state(self.tables, inode)?.ok_or(Rejection::NotFound)?;
        let is_first = !state.vault;
        if entry.is_some() != is_first {
            return Err(invalid(Rule::AccessRecord));
        }
        let previous = match entry {
            Some(entry) => self.check_first_share(entry, inode)?,
            None => self.previous(inode, &location)?,
        };
        let current = (previous.hash != vault.expected).then_some(previous.hash);
        if let Some(current) = current {
            return Err(Rejection::Conflict { object: Object::Vault(*inode), current }.into());
        }
        let new = &vault.leaf;
        let lists = self.lists(new, previous.record.as_ref())?;
        let members = &lists.members;
        self.check_invariants(new, &location, inode, &lists)?;
        self.check_members(new, &previous, &lists)?;
        let visible = self.visible_history(&location, &previous.members, members)?;
        let mut preserved = None;
        if self.keeps_continuity() && new.restricted != previous.restricted {
            let mut after = Audience::default();
            after.add_list(self.tables, members.iter().map(|it| it.principal), &lists.groups)?;
            if !new.restricted {
                // Only an existing vault can lose its restriction, so `vaults[0]` is the vault itself.
                after.add_vaults(self.tables, &location.vaults[1..])?;
            }
            preserved = Some(self.preserve_history(&location, &after)?);
        }
        if let Some(entry) = entry {
            let row = self.load_live_entry(entry)?;
            state.vault = true;
            self.tables.put(Table::Inodes, inode.as_bytes(), encode(&state));
            self.rewrap_entry(entry, &row)?;
        }
        // Locate the inode again, since it is now its own nearest vault.
        let location = locate_live(self.tables, inode, None)?;
        let expected_parent = parent_of(self.tables, &location, new.restricted)?;
        if new.parent.as_ref().map(|parent| (parent.vault, parent.epoch)) != expected_parent {
            return Err(Rejection::AccessChanged.into());
        }
        let now = self.context.time;
        let has_access = |member: &&Member| member.until.is_none_or(|until| until > now);
        let remaining: BTreeSet<PrincipalId> =
            members.iter().filter(has_access).map(|member| member.principal).collect();
        let revokes_member = previous
            .members
            .iter()
            .filter(has_access)
            .any(|member| !remaining.contains(&member.principal));
        let has_new_parent = new.parent.as_ref().map(|parent| parent.vault) != previous.parent;
        let must_rotate = revokes_member
            || !previous.is_root_key_current
            || new.restricted && !previous.restricted
            || has_new_parent && !is_first;
        self.check_epoch(new, &previous, must_rotate)?;
        // Waive the quota only if the list shrinks. Otherwise, repeatedly swapping members would bypass it.
        if revokes_member && members.len() < previous.members.len() {
            self.allowance = QuotaLimit::Unbounded;
        }
        let inheritance_changed = has_new_parent || new.restricted != previous.restricted;
        let since = if is_first || inheritance_changed { self.at.sequence } else { previous.since };
        let hides_history = new.restricted != previous.restricted
            || has_new_parent && !self.keeps_visible_history();
        let inherits_since =
            if hides_history && !is_first { self.at.sequence } else { previous.inherits_since };
        if new.restricted && !previous.restricted {
            self.record_lost_inheritance(location.vaults.get(1..).unwrap_or_default())?;
        }
        self.put_access(vault, previous, &location, lists, (since, inherits_since))?;
        for (principal, since) in visible {
            let key = access_key(&principal, inode);
            if let Some(mut row) = load::<AccessRow>(self.tables, Table::Access, &key)? {
                row.since.sequence = row.since.sequence.min(since);
                self.tables.put(Table::Access, &key, encode(&row));
            }
        }
        preserved.map_or(Ok(()), |usage| self.charge(&location.home, inode, usage))
    }

    /// Whether history stays visible when a vault gets a new parent vault. From core version 8 it does, because
    /// [`Table::Adopted`] tracks moves and each access list records when a member joined.
    fn keeps_visible_history(&self) -> bool {
        self.context.core_version >= CORE_VERSION_REVOKE
    }

    /// For each new member who already had access through another list, the log sequence from which they can see the
    /// item's history.
    fn visible_history(
        &self,
        location: &Location,
        before: &[Member],
        members: &[Member],
    ) -> Result<Vec<(PrincipalId, u64)>, OpError> {
        // Skip the owner: an owning group sees all history, which its members must not inherit.
        let (mut visible, owner) = (Vec::new(), owner(self.tables, &location.home)?);
        for Member { principal, .. } in members.iter().filter(|_| self.keeps_visible_history()) {
            let listed = before.binary_search_by_key(principal, |old| old.principal);
            let joins = !listed.is_ok_and(|index| before[index].is_active(self.context.time));
            if (joins || *principal == self.context.header.principal)
                && Some(*principal) != owner
                && let Some(reader) = reader(self.tables, *principal, location, self.context.time)?
            {
                visible.push((*principal, reader.since));
            }
        }
        Ok(visible)
    }

    pub(super) fn rekey(&mut self, vault: &Change<InodeId, AccessLeaf>) -> Result<(), OpError> {
        let inode = &vault.key;
        let location = self.permitted(locate_live(self.tables, inode, None)?, Role::Writer)?;
        let previous = self.previous(inode, &location)?;
        let Some(record) = previous.record.as_ref().filter(|_| location.vault() == inode) else {
            return Err(invalid(Rule::NothingToRenew));
        };
        let (old, new) = (&record.row.leaf, &vault.leaf);
        if previous.hash != vault.expected {
            let current = previous.hash;
            return Err(Rejection::Conflict { object: Object::Vault(*inode), current }.into());
        }
        if previous.is_root_key_current {
            return Err(invalid(Rule::NothingToRenew));
        }
        if !new.changes_only_keys(old) {
            return Err(invalid(Rule::AccessRecord));
        }
        let lists = self.lists(new, Some(record))?;
        let ids = |groups: &[ListedGroup]| -> Vec<PrincipalId> {
            groups.iter().map(|group| group.principal).collect()
        };
        if ids(&lists.groups) != ids(&previous.groups) {
            return Err(invalid(Rule::AccessRecord));
        }
        let expected_parent = parent_of(self.tables, &location, new.restricted)?;
        if new.parent.as_ref().map(|parent| (parent.vault, parent.epoch)) != expected_parent {
            return Err(Rejection::AccessChanged.into());
        }
        self.check_epoch(new, &previous, true)?;
        let has_new_parent = new.parent.as_ref().map(|parent| parent.vault) != previous.parent;
        let since = if has_new_parent {
            let keeps = self.keeps_visible_history();
            (self.at.sequence, if keeps { previous.inherits_since } else { self.at.sequence })
        } else {
            (previous.since, previous.inherits_since)
        };
        self.put_access(vault, previous, &location, lists, since)
    }

    /// Checks the entry of an item that is shared for the first time. The entry stops holding the item's key.
    fn check_first_share(
        &self,
        entry: &Change<EntryKey, EntryLeaf>,
        inode: &InodeId,
    ) -> Result<Former, OpError> {
        let row = self.load_live_entry(entry)?;
        let without_key = EntryLeaf { wrap: VAULT_ROOT_WRAP.to_vec(), ..row.leaf.clone() };
        if row.leaf.inode != *inode || entry.leaf != without_key {
            return Err(invalid(Rule::AccessRecord));
        }
        check_entry(&entry.leaf)?;
        if is_stale(self.tables, &entry.key, &row.leaf)? {
            return Err(Rejection::KeysStale.into());
        }
        let parent_location = locate_live(self.tables, &entry.key.directory, None)?;
        self.writable_key_generation(&parent_location)?;
        Ok(Former::empty(row.leaf.key_generation()))
    }

    pub(super) fn previous(&self, vault: &InodeId, location: &Location) -> Result<Former, OpError> {
        if let Some(row) = unshared_home(self.tables, vault)? {
            return Ok(Former { hash: Some(row.hash), ..Former::empty(row.leaf.epoch) });
        }
        let state = shared_vault(self.tables, vault)?.ok_or(Rejection::NotFound)?;
        let record = record(self.tables, &state)?;
        let members = parse(Table::AccessRecords, &record.row.payload)?;
        Ok(Former {
            hash: Some(state.record),
            epoch: state.epoch,
            members,
            restricted: state.restricted,
            parent: state.parent.map(|(vault, _)| vault),
            is_root_key_current: is_root_key_current(
                self.tables,
                location,
                &state,
                self.context.time,
            )?,
            since: state.since,
            inherits_since: state.inherits_since,
            groups: state.groups,
            record: Some(record),
        })
    }

    /// Loads and validates the lists that a record references, from the bundle or from the previous record.
    pub(super) fn lists(
        &self,
        new: &AccessLeaf,
        previous: Option<&AccessRecord>,
    ) -> Result<Lists, OpError> {
        let members = self.context.payload(&new.members, previous.map(|it| &*it.row.payload))?;
        let members: Vec<Member> =
            decode("list of members", &members).map_err(|_| invalid(Rule::VaultMembers))?;
        let ascending = members.windows(2).all(|pair| pair[0].principal < pair[1].principal);
        if !ascending || members.is_empty() || members.len() > VAULT_MEMBERS_MAX {
            return Err(invalid(Rule::VaultMembers));
        }
        let existing = previous.map(|it| it.row.second_payload.as_slice());
        let sealed = match self.context.blobs.get(&new.keys) {
            Some(blob) => blob,
            None => existing
                .filter(|keys| payload_hash(keys) == new.keys)
                .ok_or(OpError::Refused(Rejection::Payload))?,
        };
        if sealed.len() > MEMBER_KEYS_BYTES_MAX {
            return Err(Rejection::Payload.into());
        }
        let keys: Vec<MemberKey> =
            decode("list of keys", sealed).map_err(|_| invalid(Rule::SealedKeyLength))?;
        // A member's access may have expired while the bundle was in flight.
        let is_long_expired = |until: Option<LogTime>| {
            until.is_some_and(|it| it.plus_ms(NOT_AFTER_MS_MAX) <= self.context.time)
        };
        let is_expired = |until: Option<LogTime>| until.is_some_and(|it| it <= self.context.time);
        let is_valid = |(member, key): (&Member, &MemberKey)| {
            let may_be_empty = is_expired(member.until);
            let must_be_empty = is_long_expired(member.until);
            let is_consistent = if key.sealed.is_empty() { may_be_empty } else { !must_be_empty };
            is_consistent && key.sealed.len() <= WRAP_BYTES_MAX
        };
        if keys.len() != members.len() || !members.iter().zip(&keys).all(is_valid) {
            return Err(invalid(Rule::SealedKeyLength));
        }
        let with_key = members.iter().zip(&keys).filter(|(_, key)| !key.sealed.is_empty());
        let next_until = with_key.filter_map(|(member, _)| member.until).min();
        let groups = self.groups_among(&members, &keys)?;
        Ok(Lists { members, groups, keys: sealed.to_vec(), next_until })
    }

    /// The groups on an access list: the members whose key has a non-zero epoch.
    fn groups_among(
        &self,
        members: &[Member],
        keys: &[MemberKey],
    ) -> Result<Vec<ListedGroup>, OpError> {
        let mut groups = Vec::new();
        for (member, key) in members.iter().zip(keys).filter(|(_, key)| key.epoch > 0) {
            let Member { principal, role, until, .. } = *member;
            let home = group(self.tables, &principal)?.ok_or(Rejection::NotFound)?.leaf.home;
            let state = shared_vault(self.tables, &home)?.ok_or(Rejection::NotFound)?;
            // The group's key was rotated after the list was built, because a member left.
            if state.epoch != key.epoch {
                return Err(Rejection::AccessChanged.into());
            }
            groups.push(ListedGroup { principal, home, epoch: key.epoch, role, until });
        }
        if groups.len() > VAULT_GROUPS_MAX {
            return Err(invalid(Rule::VaultMembers));
        }
        Ok(groups)
    }

    /// Checks that an access record has the right home and owner, a permanent admin, and fields within their size
    /// limits.
    fn check_invariants(
        &self,
        new: &AccessLeaf,
        location: &Location,
        inode: &InodeId,
        lists: &Lists,
    ) -> Result<(), OpError> {
        let (owner, members) = (owner(self.tables, &location.home)?, &lists.members);
        let group = owner.map(|owner| group(self.tables, &owner)).transpose()?.flatten();
        if group.is_some() && *inode == location.home {
            check_group(new, lists)?;
        }
        // In a group's home, any member can be the admin, so that a folder can be limited to part of the group.
        let may_be_owner = |member: &Member| group.is_some() || Some(member.principal) == owner;
        let administers = |member: &Member| {
            may_be_owner(member) && member.role == Role::Admin && member.until.is_none()
        };
        let is_valid = new.home == location.home
            && Some(new.owner) == owner
            && members.iter().any(administers)
            && new.path.len() <= SEALED_PATH_BYTES_MAX
            && new.parent.as_ref().is_none_or(|parent| parent.sealed.len() <= WRAP_BYTES_MAX);
        if is_valid { Ok(()) } else { Err(invalid(Rule::AccessRecord)) }
    }

    /// Checks that each new member exists with the listed identity and may receive the key. Existing members stay
    /// valid, even under an identity from before a key rotation.
    pub(super) fn check_members(
        &self,
        new: &AccessLeaf,
        previous: &Former,
        lists: &Lists,
    ) -> Result<(), OpError> {
        let is_group = |groups: &[ListedGroup], member: &Member| {
            groups.iter().any(|group| group.principal == member.principal)
        };
        let allowed_gateway_custody =
            previous.record.as_ref().is_none_or(|it| it.row.leaf.gateway_custody);
        let must_check_custody = allowed_gateway_custody && !new.gateway_custody;
        let previous_members: BTreeMap<PrincipalId, &Member> =
            previous.members.iter().map(|member| (member.principal, member)).collect();
        for member in &lists.members {
            if self.context.core_version >= CORE_VERSION_PUBLIC && member.is_everybody() {
                self.check_public_grant(new, member)?;
                continue;
            }
            let is_listed_group = is_group(&lists.groups, member);
            let is_known = previous_members.get(&member.principal).is_some_and(|it| {
                it.identity == member.identity
                    && is_listed_group == is_group(&previous.groups, member)
            });
            if is_known && !must_check_custody {
                continue;
            }
            if is_listed_group {
                self.check_listed_group(new, member)?;
                continue;
            }
            let name = self.tables.get(Table::Principals, member.principal.as_bytes())?;
            let name = name.ok_or(Rejection::NotFound)?;
            let user: Row<UserLeaf> =
                load(self.tables, Table::Users, &name)?.ok_or(Rejection::NotFound)?;
            if !is_known && user.leaf.identity != member.identity {
                return Err(Rejection::NotFound.into());
            }
            if user.leaf.custody == Custody::Gateway && !new.gateway_custody {
                return Err(invalid(Rule::AccessRecord));
            }
        }
        Ok(())
    }

    /// A public grant must be read-only, permanent and on a restricted vault, since inherited access lists would
    /// otherwise become public.
    fn check_public_grant(&self, new: &AccessLeaf, member: &Member) -> Result<(), OpError> {
        if self.tables.get(Table::Principals, EVERYBODY.as_bytes())?.is_some() {
            return Err(Rejection::NotFound.into());
        }
        let is_valid = *member == Member::everybody() && new.restricted && new.gateway_custody;
        if is_valid { Ok(()) } else { Err(invalid(Rule::AccessRecord)) }
    }

    /// The members who have rotated their keys, and may be listed under an earlier identity.
    fn members_with_rotated_keys(&self, members: &[Member]) -> Result<Vec<PrincipalId>, OpError> {
        let mut renewed = Vec::new();
        for Member { principal, .. } in members {
            if self.tables.get(Table::Renewals, &renewal_key(principal, 0))?.is_some() {
                renewed.push(*principal);
            }
        }
        Ok(renewed)
    }

    fn check_listed_group(&self, new: &AccessLeaf, member: &Member) -> Result<(), OpError> {
        let group = group(self.tables, &member.principal)?.ok_or(Rejection::NotFound)?;
        if group.hash.as_identity() != member.identity {
            return Err(Rejection::NotFound.into());
        }
        let home = shared_vault(self.tables, &group.leaf.home)?.ok_or(Rejection::NotFound)?;
        if !new.gateway_custody && record(self.tables, &home)?.row.leaf.gateway_custody {
            return Err(invalid(Rule::AccessRecord));
        }
        Ok(())
    }

    /// Checks that the epoch is unchanged, or rises by one and carries a previous key.
    fn check_epoch(
        &self,
        new: &AccessLeaf,
        previous: &Former,
        must_rotate: bool,
    ) -> Result<(), OpError> {
        let is_same_key = |record: &AccessRecord| {
            let old = &record.row.leaf;
            (old.key_commitment, old.public_key) == (new.key_commitment, new.public_key)
        };
        let is_valid = match &new.former_key {
            None => {
                new.epoch == previous.epoch
                    && !must_rotate
                    && previous.record.as_ref().is_none_or(is_same_key)
            }
            Some(key) => {
                Some(new.epoch) == previous.epoch.checked_add(1)
                    && (1..=previous.epoch).contains(&key.generation)
                    && (1..=WRAP_BYTES_MAX).contains(&key.sealed.len())
            }
        };
        if is_valid { Ok(()) } else { Err(invalid(Rule::NextKey)) }
    }

    /// Replaces a vault's access record, and updates its index rows.
    pub(super) fn put_access(
        &mut self,
        vault: &Change<InodeId, AccessLeaf>,
        previous: Former,
        location: &Location,
        lists: Lists,
        (since, inherits_since): (u64, u64),
    ) -> Result<(), OpError> {
        let Lists { members, groups, keys, next_until } = lists;
        let (inode, leaf) = (&vault.key, &vault.leaf);
        let object = Object::Vault(*inode);
        let list = encode(&members);
        let bytes = length(&encode(leaf)) + length(&list) + length(&keys);
        let row = self.row(object, vault.expected, leaf, Leaf::Access, list, keys);
        if let Some(hash) = previous.hash {
            self.tables.delete(Table::VaultHashes, hash.as_hash().as_bytes());
            self.tables.delete(Table::Vaults, inode.as_bytes());
        }
        if let Some(mut record) = previous.record {
            let key = record.row.hash;
            record.replaced = Some(self.at);
            self.tables.put(Table::AccessRecords, key.as_hash().as_bytes(), encode(&record));
        }
        let (key, renewed) = (row.hash, self.members_with_rotated_keys(&members)?);
        self.tables.put(Table::VaultHashes, key.as_hash().as_bytes(), inode.as_bytes().to_vec());
        let state = VaultState {
            record: key,
            owner: leaf.owner,
            epoch: leaf.epoch,
            parent: leaf.parent.as_ref().map(|parent| (parent.vault, parent.epoch)),
            restricted: leaf.restricted,
            next_until,
            since,
            inherits_since,
            groups,
            renewed,
        };
        self.tables.put(Table::SharedVaults, inode.as_bytes(), encode(&state));
        let record = AccessRecord { vault: *inode, row, replaced: None };
        self.tables.put(Table::AccessRecords, key.as_hash().as_bytes(), encode(&record));
        if let Some(previous_key) = &leaf.former_key {
            self.put_previous_key(inode, leaf.epoch, previous_key)?;
        }
        self.record_reduced_access(inode, leaf, &previous.members, &members)?;
        self.index_members(inode, &previous.members, &members)?;
        if leaf.restricted != previous.restricted {
            let delta = if leaf.restricted { 1 } else { -1 };
            add_restricted(self.tables, Some(location), |count| {
                count.saturating_add_signed(delta)
            })?;
        }
        self.charge(&location.home, inode, Usage { bytes, inodes: 0, rows: 0 })
    }

    /// Rewrites the vault's rows in [`Table::Access`]. Continuing members keep their start time.
    fn index_members(
        &mut self,
        vault: &InodeId,
        previous: &[Member],
        members: &[Member],
    ) -> Result<(), OpError> {
        let mut old_rows: BTreeMap<PrincipalId, AccessRow> = BTreeMap::new();
        for member in previous {
            let key = access_key(&member.principal, vault);
            let row: Option<AccessRow> = load(self.tables, Table::Access, &key)?;
            // A member whose access has expired counts as new.
            let had_expired = member.until.is_some_and(|until| until <= self.context.time);
            old_rows.extend(row.filter(|_| !had_expired).map(|row| (member.principal, row)));
            self.tables.delete(Table::Access, &key);
        }
        // Group membership checks ignore expiry times, so a revoked member must have no row at all.
        let drops_revoked = self.context.core_version >= CORE_VERSION_REVOKE
            && inode_state(self.tables, vault)?.is_some_and(|state| state.home == *vault);
        let listed = members.iter().filter(|member| !(drops_revoked && member.is_revoked()));
        for Member { principal, role, until, .. } in listed {
            let before = old_rows.get(principal);
            let row = AccessRow {
                role: *role,
                until: *until,
                since: before.map_or(self.at, |row| row.since),
                time: before.map_or(self.context.time, |row| row.time),
            };
            self.tables.put(Table::Access, &access_key(principal, vault), encode(&row));
        }
        Ok(())
    }
}

/// Checks the access list of a group's home, which defines the group's membership.
pub(super) fn check_group(new: &AccessLeaf, lists: &Lists) -> Result<(), OpError> {
    let is_valid = |member: &Member| member.role >= Role::Writer && member.until.is_none();
    let is_group = lists.groups.is_empty()
        && lists.members.iter().all(is_valid)
        && lists.members.iter().any(|member| member.role == Role::Admin)
        && !new.restricted;
    if is_group { Ok(()) } else { Err(invalid(Rule::GroupMembers)) }
}
