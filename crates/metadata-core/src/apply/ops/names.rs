//! Namespace ops: rename, remove and undelete.

use coffer_model::encoding::encode;
use coffer_model::id::InodeId;
use coffer_model::object::{EntryKey, EntryLeaf, EntryState, Kind, Object};
use coffer_model::op::{Change, Rejection, Rule};

use super::keys::NewKey;
use super::{ENTRY_BYTES, Step, check_entry, expect, history, invalid};
use crate::access;
use crate::apply::tree::{Location, add_restricted, directory, inode_state};
use crate::apply::{OpError, pending_purge};
use crate::query::last_name;
use crate::state::{CORE_VERSION_ACCESS, InodeState, Usage, load};
use crate::tables::{Table, Tables};

impl<T: Tables> Step<'_, '_, T> {
    pub(super) fn rename(
        &mut self,
        from: &Change<EntryKey, EntryLeaf>,
        to: &Change<EntryKey, EntryLeaf>,
        new_key: NewKey<'_>,
    ) -> Result<(), OpError> {
        let source_location = if self.keeps_history() {
            self.writable_or_deleted(&from.key.directory)?
        } else {
            self.writable_directory(&from.key.directory, None)?
        };
        let source = self.load_live_entry(from)?;
        let inode = source.leaf.inode;
        let moving_directory = source.leaf.kind == Kind::Directory;
        let location =
            self.writable_directory(&to.key.directory, moving_directory.then_some(&inode))?;
        let home = location.home;
        if home != source_location.home {
            return Err(Rejection::CrossHome.into());
        }
        if from.key == to.key {
            return Err(invalid(Rule::TwoNames));
        }
        let tombstone =
            EntryLeaf { state: EntryState::Moved { to: to.key }, ..source.leaf.clone() };
        if from.leaf != tombstone {
            return Err(invalid(Rule::MovedTombstone));
        }
        check_entry(&to.leaf)?;
        let is_valid = to.leaf.inode == inode
            && to.leaf.kind == source.leaf.kind
            && to.leaf.state == EntryState::Live
            && to.leaf.adopted_at <= self.at.sequence;
        if !is_valid {
            return Err(invalid(Rule::MovedEntry));
        }
        let target = history::current_entry(self.tables, &to.key)?;
        expect(Object::Entry(to.key), target.as_ref(), to.expected)?;
        self.check_restricted(&inode, &source.leaf, &home)?;
        self.check_adopted(&source.leaf, &to.leaf)?;
        self.check_key(
            (&from.key, &source.leaf, &source_location),
            (&to.leaf, &location),
            new_key,
        )?;
        let replaced = target.as_ref().filter(|target| target.leaf.state == EntryState::Live);
        let replaced_live = replaced.is_some();
        if let Some(target) = replaced {
            self.check_replaceable(&target.leaf, moving_directory)?;
            self.check_restricted(&target.leaf.inode, &target.leaf, &home)?;
            self.unlink(&target.leaf.inode, &location, target.began()?)?;
        }
        self.count_restricted(&inode, Some(&source_location), Some(&location))?;
        self.write_tombstone(from, &source)?;
        self.record_previous_name(&inode, &from.key, source.began()?);
        self.link(to, None, target)?;
        let mut state = inode_state(self.tables, &inode)?.ok_or(Rejection::NotFound)?;
        state.parent = Some(to.key);
        self.tables.put(Table::Inodes, inode.as_bytes(), encode(&state));
        self.adjust_child_count(&from.key.directory, -1)?;
        if !replaced_live {
            self.adjust_child_count(&to.key.directory, 1)?;
        }
        self.charge(&home, &inode, Usage { bytes: ENTRY_BYTES, inodes: 0, rows: 0 })
    }

    fn check_replaceable(&self, target: &EntryLeaf, by_directory: bool) -> Result<(), OpError> {
        match (target.kind == Kind::Directory, by_directory) {
            (true, false) => Err(Rejection::IsADirectory.into()),
            (false, true) => Err(Rejection::NotADirectory.into()),
            (true, true) if directory(self.tables, &target.inode)?.children > 0 => {
                Err(Rejection::NotEmpty.into())
            }
            _ => Ok(()),
        }
    }

    pub(super) fn remove(
        &mut self,
        entry: &Change<EntryKey, EntryLeaf>,
        only_empty: bool,
    ) -> Result<(), OpError> {
        let location = self.writable_directory(&entry.key.directory, None)?;
        let row = self.load_live_entry(entry)?;
        if entry.leaf != (EntryLeaf { state: EntryState::Deleted, ..row.leaf.clone() }) {
            return Err(invalid(Rule::Tombstone));
        }
        let inode = row.leaf.inode;
        if only_empty
            && row.leaf.kind == Kind::Directory
            && directory(self.tables, &inode)?.children > 0
        {
            return Err(Rejection::NotEmpty.into());
        }
        self.check_restricted(&inode, &row.leaf, &location.home)?;
        self.write_tombstone(entry, &row)?;
        self.unlink(&inode, &location, row.began()?)?;
        self.adjust_child_count(&entry.key.directory, -1)
    }

    pub(super) fn undelete(
        &mut self,
        entry: &Change<EntryKey, EntryLeaf>,
        new_key: NewKey<'_>,
    ) -> Result<(), OpError> {
        let (key, leaf) = (&entry.key, &entry.leaf);
        let location = self.writable_directory(&key.directory, None)?;
        let home = location.home;
        check_entry(leaf)?;
        if leaf.state != EntryState::Live {
            return Err(invalid(Rule::RestoredIsLive));
        }
        let mut state = inode_state(self.tables, &leaf.inode)?.ok_or(Rejection::NotFound)?;
        if pending_purge::purge_has_begun(self.tables, &leaf.inode)? {
            return Err(Rejection::NotFound.into());
        }
        if state.home != home {
            return Err(Rejection::CrossHome.into());
        }
        if state.linked || state.kind != leaf.kind || leaf.adopted_at > self.at.sequence {
            return Err(invalid(Rule::RestoredWasDeleted));
        }
        self.check_restore_source(&state, leaf, &location, new_key)?;
        let existing = self.check_name_unused(entry)?;
        let own_tombstone = existing.as_ref().filter(|existing| existing.leaf.inode == leaf.inode);
        let payload = own_tombstone.map(|own_tombstone| own_tombstone.payload.clone());
        if payload.is_none() && !self.keeps_history() {
            let name = Usage { bytes: ENTRY_BYTES, inodes: 0, rows: 0 };
            self.charge(&home, &leaf.inode, name)?;
        }
        self.take_from_trash(&leaf.inode, &state)?;
        // Migration may have moved the row to another table, so reload it.
        let existing =
            if self.keeps_history() { history::current_entry(self.tables, key)? } else { existing };
        self.link(entry, payload.as_deref(), existing)?;
        self.count_restricted(&leaf.inode, None, Some(&location))?;
        state.parent = Some(*key);
        state.linked = true;
        self.tables.put(Table::Inodes, leaf.inode.as_bytes(), encode(&state));
        if pending_purge::take(self.tables, &leaf.inode)? {
            pending_purge::count(self.tables, -1)?;
        }
        self.adjust_child_count(&key.directory, 1)
    }

    /// Restoring an item requires write access to its previous directory, and that its removal is visible to the
    /// author.
    fn check_restore_source(
        &mut self,
        state: &InodeState,
        leaf: &EntryLeaf,
        location: &Location,
        new_key: NewKey<'_>,
    ) -> Result<(), OpError> {
        if self.context.core_version < CORE_VERSION_ACCESS {
            return Ok(());
        }
        let author = self.context.header.principal;
        let last = last_name(self.tables, &leaf.inode, state)?;
        let Some((name, row)) = last else {
            // Its directory was purged, so the access list is unknown and only the owner may restore it.
            let owns = access::owns(self.tables, author, &state.home)?;
            return if owns { Ok(()) } else { Err(Rejection::Denied.into()) };
        };
        let source_location = self.writable_or_deleted(&name.directory)?;
        let reader = access::reader(self.tables, author, &source_location, self.context.time)?;
        let since = reader.ok_or(Rejection::Denied)?.since;
        if row.ended()?.is_some_and(|ended| ended.sequence < since) {
            return Err(Rejection::Denied.into());
        }
        self.check_adopted(&row.leaf, leaf)?;
        self.check_key((&name, &row.leaf, &source_location), (leaf, location), new_key)
    }

    /// A move must not lower `adopted_at`: other clients would treat the changes after it as forged.
    fn check_adopted(&self, old: &EntryLeaf, new: &EntryLeaf) -> Result<(), OpError> {
        let is_lowered = new.adopted_at < old.adopted_at;
        if is_lowered && self.context.core_version >= CORE_VERSION_ACCESS {
            return Err(invalid(Rule::MovedEntry));
        }
        Ok(())
    }

    /// Only the home's owner may move or remove an item that is or contains a restricted vault.
    fn check_restricted(
        &self,
        inode: &InodeId,
        leaf: &EntryLeaf,
        home: &InodeId,
    ) -> Result<(), OpError> {
        let can_contain_vault = leaf.kind == Kind::Directory || leaf.is_vault_root();
        if self.context.core_version < CORE_VERSION_ACCESS
            || !can_contain_vault
            || self.restricted_vault_count(inode)? == 0
            || access::owns(self.tables, self.context.header.principal, home)?
        {
            return Ok(());
        }
        Err(Rejection::Restricted.into())
    }

    /// The number of live restricted vaults at or below an inode.
    fn restricted_vault_count(&self, inode: &InodeId) -> Result<u64, OpError> {
        Ok(load(self.tables, Table::Restricted, inode.as_bytes())?.unwrap_or(0))
    }

    /// Transfers an inode's count of restricted vaults from its old ancestors to its new ones.
    pub(super) fn count_restricted(
        &mut self,
        inode: &InodeId,
        from: Option<&Location>,
        to: Option<&Location>,
    ) -> Result<(), OpError> {
        if self.context.core_version < CORE_VERSION_ACCESS {
            return Ok(());
        }
        match self.restricted_vault_count(inode)? {
            0 => Ok(()),
            moved_count => {
                add_restricted(self.tables, from, |count| count.saturating_sub(moved_count))?;
                Ok(add_restricted(self.tables, to, |count| count.saturating_add(moved_count))?)
            }
        }
    }
}
