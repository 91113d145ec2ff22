//! History of entries and attributes, kept from core version 5 on.
//!
//! [`Table::Entries`] holds live entries, [`Table::Removed`] the tombstones of unused names, and [`Table::Former`]
//! superseded rows. Each history row records the start and end of the interval in which the name pointed to its inode.

use coffer_model::encoding::encode;
use coffer_model::id::InodeId;
use coffer_model::object::{
    AttrsLeaf, EntryKey, EntryLeaf, EntryState, HeadLeaf, LeafHash, Object, Role,
};
use coffer_model::op::{Change, Rejection, Rule};

use super::{SEALED_NAME_BYTES_MAX, Step, expect, invalid, length};
use crate::apply::tree::{inode_state, locate_any};
use crate::apply::{OpError, migration, pending_purge};
use crate::state::{
    ATTRS_TAG, CORE_VERSION_HISTORY, EntryHistory, InodeState, IntervalBound, OpRef, Row, Usage,
    entry_key, former_key, load, previous_attrs_key, previous_name_key, trash_by_home_key,
    trash_key,
};
use crate::tables::{Overlay, Table, TableError, Tables};

/// The current row of a name: its live entry or its latest tombstone.
pub(crate) fn current_entry(
    tables: &impl Tables,
    key: &EntryKey,
) -> Result<Option<Row<EntryLeaf>>, TableError> {
    let key = entry_key(key);
    match load(tables, Table::Entries, &key)? {
        Some(row) => Ok(Some(row)),
        None => load(tables, Table::Removed, &key),
    }
}

/// The number of versions that an inode contributes to the version history of its path. A directory or a purged file
/// counts as one.
pub(crate) fn versions_of(tables: &impl Tables, inode: &InodeId) -> Result<u64, TableError> {
    let head: Option<Row<HeadLeaf>> = load(tables, Table::Heads, inode.as_bytes())?;
    Ok(head.map_or(1, |head| head.leaf.version))
}

/// Moves the row of a replaced or reused name to [`Table::Former`]. Returns the total number of versions under that
/// name, including the row's inode. A tombstone from before core version 5 has no recorded start, so its own op is
/// used.
pub(crate) fn archive_entry<T: Tables>(
    tables: &mut Overlay<T>,
    key: &EntryKey,
    row: Row<EntryLeaf>,
    replaced_by: IntervalBound,
) -> Result<u64, TableError> {
    let mut entry_history = row.note()?;
    let versions = versions_of(tables, &row.leaf.inode)?;
    let other_end = if row.leaf.state == EntryState::Live {
        IntervalBound { versions, ..replaced_by }
    } else {
        let own_bound = IntervalBound { at: row.at, time: row.time, hash: row.hash, versions };
        entry_history.other_end.unwrap_or(own_bound)
    };
    entry_history.other_end = Some(other_end);
    let row = row.with_history(&entry_history);
    tables.put(Table::Former, &former_key(key, row.began()?), encode(&row));
    Ok(entry_history.before.saturating_add(other_end.versions))
}

impl<T: Tables> Step<'_, '_, T> {
    pub(super) fn keeps_history(&self) -> bool {
        self.context.core_version >= CORE_VERSION_HISTORY
    }

    /// Points a name at an inode, and archives the name's previous row, live or not.
    pub(super) fn link(
        &mut self,
        entry: &Change<EntryKey, EntryLeaf>,
        existing: Option<&[u8]>,
        displaced: Option<Row<EntryLeaf>>,
    ) -> Result<(), OpError> {
        let mut row = self.build_entry_row(entry, existing)?;
        if self.keeps_history() && row.payload.len() > SEALED_NAME_BYTES_MAX {
            return Err(Rejection::Payload.into());
        }
        // `ATTRS_TAG` is reserved for the rows that hold an inode's previous attributes.
        if self.keeps_history() && entry.key.tag == ATTRS_TAG {
            return Err(invalid(Rule::NewEntry));
        }
        let key = entry_key(&entry.key);
        let displaced = match displaced {
            Some(displaced) if self.keeps_history() => {
                migration::migrate_before_reuse(self.tables, entry.key, displaced)?
            }
            displaced => displaced,
        };
        if let Some(displaced) = displaced {
            if self.keeps_history() {
                let is_restore = displaced.leaf.inode == entry.leaf.inode;
                let before = displaced.note()?.before;
                let replaced_by =
                    IntervalBound { at: row.at, time: row.time, hash: row.hash, versions: 0 };
                let total_versions =
                    archive_entry(self.tables, &entry.key, displaced, replaced_by)?;
                let before = if is_restore { before } else { total_versions };
                row = row.with_history(&EntryHistory { before, ..EntryHistory::default() });
                self.tables.delete(Table::Removed, &key);
            } else if displaced.leaf.inode != entry.leaf.inode {
                self.keep_in_trash(&entry.key, &displaced)?;
            }
        }
        self.tables.put(Table::Entries, &key, encode(&row));
        Ok(())
    }

    /// Replaces a live entry with a tombstone.
    pub(super) fn write_tombstone(
        &mut self,
        entry: &Change<EntryKey, EntryLeaf>,
        old_row: &Row<EntryLeaf>,
    ) -> Result<(), OpError> {
        let row = self.build_entry_row(entry, Some(&old_row.payload))?;
        let key = entry_key(&entry.key);
        if !self.keeps_history() {
            self.tables.put(Table::Entries, &key, encode(&row));
            return Ok(());
        }
        let versions = versions_of(self.tables, &old_row.leaf.inode)?;
        let began =
            IntervalBound { at: old_row.at, time: old_row.time, hash: old_row.hash, versions };
        let entry_history = EntryHistory { other_end: Some(began), ..old_row.note()? };
        self.tables.delete(Table::Entries, &key);
        self.tables.put(Table::Removed, &key, encode(&row.with_history(&entry_history)));
        Ok(())
    }

    /// Rewraps an entry's key without changing its inode. This adds nothing to the name's history.
    pub(super) fn rewrap_entry(
        &mut self,
        entry: &Change<EntryKey, EntryLeaf>,
        old_row: &Row<EntryLeaf>,
    ) -> Result<(), OpError> {
        let row = self.build_entry_row(entry, Some(&old_row.payload))?;
        if row.payload.len() > SEALED_NAME_BYTES_MAX {
            return Err(Rejection::Payload.into());
        }
        let mut entry_history = old_row.note()?;
        let own_bound =
            IntervalBound { at: old_row.at, time: old_row.time, hash: old_row.hash, versions: 0 };
        entry_history.first.get_or_insert(own_bound);
        self.tables.put(
            Table::Entries,
            &entry_key(&entry.key),
            encode(&row.with_history(&entry_history)),
        );
        Ok(())
    }

    /// Before core version 5: keeps the row of a reused name if its inode is unlinked and had this name last. An inode
    /// that was moved, or restored under another name, is tracked under that name.
    fn keep_in_trash(&mut self, key: &EntryKey, row: &Row<EntryLeaf>) -> Result<(), OpError> {
        let state = inode_state(self.tables, &row.leaf.inode)?;
        if state.is_some_and(|state| !state.linked && state.parent == Some(*key)) {
            let trash = trash_key(&key.directory, &row.leaf.inode);
            self.tables.put(Table::Trash, &trash, encode(row));
        }
        Ok(())
    }

    /// Indexes a previous name of an inode, so that a purge can find its row. `began` is the op that created the name.
    pub(super) fn record_previous_name(&mut self, inode: &InodeId, key: &EntryKey, began: OpRef) {
        if self.keeps_history() {
            self.tables.put(Table::LeftNames, &previous_name_key(inode, began, key), Vec::new());
        }
    }

    /// Removes an inode from the trash before it is linked again.
    pub(super) fn take_from_trash(
        &mut self,
        inode: &InodeId,
        state: &InodeState,
    ) -> Result<(), OpError> {
        let Some(last_entry) = &state.parent else { return Ok(()) };
        let legacy_trash_key = trash_key(&last_entry.directory, inode);
        if !self.keeps_history() {
            self.tables.delete(Table::Trash, &legacy_trash_key);
            return Ok(());
        }
        migration::migrate_trash_row(self.tables, &last_entry.directory, inode)?;
        if let Some(row) =
            current_entry(self.tables, last_entry)?.filter(|row| row.leaf.inode == *inode)
        {
            migration::migrate_before_reuse(self.tables, *last_entry, row)?;
        }
        let since = pending_purge::find(self.tables, inode)?.map(|pending| pending.since);
        let key = since.map(|since| trash_by_home_key(&state.home, since, inode));
        let began = match &key {
            Some(key) => load(self.tables, Table::TrashByHome, key)?,
            None => None,
        };
        if let Some(key) = key {
            self.tables.delete(Table::TrashByHome, &key);
        }
        // Inodes unlinked under core version 1 have no row in `Table::TrashByHome`.
        let began = match began {
            Some(began) => Some(began),
            None => current_entry(self.tables, last_entry)?
                .filter(|row| row.leaf.inode == *inode)
                .map(|row| row.began())
                .transpose()?,
        };
        if let Some(began) = began {
            self.record_previous_name(inode, last_entry, began);
        }
        Ok(())
    }

    /// Archives replaced attributes, and charges their payload size.
    pub(super) fn archive_attrs(
        &mut self,
        inode: &InodeId,
        previous: &Row<AttrsLeaf>,
    ) -> Result<(), OpError> {
        let key = previous_attrs_key(inode, previous.at);
        self.tables.put(Table::Former, &key, encode(previous));
        let home = inode_state(self.tables, inode)?.ok_or(Rejection::NotFound)?.home;
        let bytes = length(&previous.payload);
        self.charge(&home, inode, Usage { bytes, inodes: 0, rows: 0 })
    }

    /// Checks that the file's current version is `head`.
    pub(super) fn require(&self, inode: &InodeId, head: LeafHash) -> Result<(), OpError> {
        self.permitted(locate_any(self.tables, inode)?, Role::Reader)?;
        let current: Option<Row<HeadLeaf>> = load(self.tables, Table::Heads, inode.as_bytes())?;
        Ok(expect(Object::Head(*inode), current.as_ref(), Some(head))?)
    }
}
