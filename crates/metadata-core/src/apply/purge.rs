//! Purge: permanently removes a deleted item that [`crate::retention`] does not keep, in bounded steps.
//!
//! The order is:
//! 1. The entry and the inode's own rows.
//! 2. Its versions, so that nothing references its pages or chunks.
//! 3. Its previous names.
//! 4. A directory's children, which are unlinked and queued for their own purge.
//! 5. Manifest pages and their chunk rows.
//! 6. The usage charged to the home, and finally the inode.
//!
//! Once a purge has begun, the inode cannot be restored.

use coffer_model::access::Member;
use coffer_model::encoding::encode;
use coffer_model::id::{InodeId, NameTag};
use coffer_model::object::{EntryKey, EntryLeaf, VaultLeaf};
use coffer_model::time::LogTime;

use crate::access::{record, shared_vault};
use crate::apply::pages::{PageRemoval, STEP_ROWS_MAX};
use crate::apply::pending_purge::{self, due};
use crate::apply::tree::{add_restricted, try_locate};
use crate::apply::{core_version, subtract_usage};
use crate::query;
use crate::retention::rules::{gap_key, record_gap, rule_key};
use crate::retention::scope::{may_purge, requested_period};
use crate::state::{
    ATTRS_TAG, CORE_VERSION_RETENTION, InodeState, OpRef, PendingPurge, Row, Usage, access_key,
    after_prefix, continuity_key, entry_key, former_key, load, meta, parse,
    parse_previous_name_key, trash_by_home_key, trash_key,
};
use crate::tables::{Overlay, Rows, Table, TableError, Tables};

/// Runs one bounded step. Returns whether anything changed.
pub(crate) fn step<T: Tables>(
    tables: &mut Overlay<T>,
    inode: &InodeId,
    time: LogTime,
) -> Result<bool, TableError> {
    let pending = pending_purge::find(tables, inode)?;
    let has_rules = core_version(tables)? >= CORE_VERSION_RETENTION;
    if pending.as_ref().is_none_or(|pending| pending.purge.is_none()) {
        let retention_ms = query::policy(tables)?.retention_ms;
        let expired = pending.as_ref().filter(|pending| due(pending.since, retention_ms, time));
        if !(if has_rules { may_purge(tables, inode)? } else { expired.is_some() }) {
            return expired
                .map_or(Ok(false), |pending| pending_purge::dequeue(tables, inode, pending));
        }
    }
    if has_rules
        && let Some((began, ended)) = requested_period(tables, inode)?
        && let Some(InodeState { parent: Some(name), .. }) =
            load(tables, Table::Inodes, inode.as_bytes())?
    {
        record_gap(tables, &name.directory, began, ended)?;
    }
    let pending = match pending {
        Some(pending) => pending,
        None => detach(tables, inode, time)?,
    };
    let mut purge = Purge { tables, inode: *inode, pending, rows_left: STEP_ROWS_MAX, has_rules };
    if purge.pending.purge.is_none() {
        purge.begin()?;
    }
    let done = purge.remove_all_of(Table::Versions)?
        && purge.remove_all_of(Table::Staged)?
        && purge.remove_all_of(Table::FormerKeys)?
        && purge.remove_all_of(Table::Downloads)?
        && purge.remove_all_of(Table::Collections)?
        && purge.remove_previous_names()?
        && purge.remove_names(Table::Entries)?
        && purge.remove_names(Table::Removed)?
        && purge.remove_previous()?
        && purge.remove_trash()?
        && purge.remove_pages()?
        && purge.refund_usage()?;
    if done {
        purge.end()?;
    }
    Ok(true)
}

/// Unlinks an item that is in a deleted directory, so that it can be purged before the directory is.
fn detach<T: Tables>(
    tables: &mut Overlay<T>,
    inode: &InodeId,
    time: LogTime,
) -> Result<PendingPurge, TableError> {
    let missing = || TableError(format!("inode {inode} has no directory"));
    let mut state: InodeState =
        load(tables, Table::Inodes, inode.as_bytes())?.ok_or_else(missing)?;
    let directory = state.parent.ok_or_else(missing)?.directory;
    let mut parent_state: InodeState =
        load(tables, Table::Inodes, directory.as_bytes())?.ok_or_else(missing)?;
    if let Some(restricted) = load::<u64>(tables, Table::Restricted, inode.as_bytes())? {
        let location = try_locate(tables, &directory)?;
        add_restricted(tables, location.as_ref(), |count| count.saturating_sub(restricted))?;
    }
    (state.linked, parent_state.children) = (false, parent_state.children.saturating_sub(1));
    tables.put(Table::Inodes, inode.as_bytes(), encode(&state));
    tables.put(Table::Inodes, directory.as_bytes(), encode(&parent_state));
    pending_purge::schedule(tables, inode, time)?;
    Ok(PendingPurge { since: time, purge: None })
}

struct Purge<'a, T> {
    tables: &'a mut Overlay<T>,
    inode: InodeId,
    pending: PendingPurge,
    rows_left: usize,
    /// Whether the core version supports retention rules.
    has_rules: bool,
}

impl<T: Tables> Purge<'_, T> {
    /// Marks the purge as begun, and removes the inode's single rows: entry, head, attributes and access list.
    fn begin(&mut self) -> Result<(), TableError> {
        self.save_progress(Vec::new())?;
        let inode = self.inode;
        let Some(mut state) = self.state(&inode)? else { return Ok(()) };
        if let Some(parent) = state.parent.take() {
            let key = entry_key(&parent);
            let row: Option<Row<EntryLeaf>> = load(self.tables, Table::Entries, &key)?;
            if row.is_some_and(|row| row.leaf.inode == inode) {
                self.tables.delete(Table::Entries, &key);
            }
            self.tables.delete(Table::Trash, &trash_key(&parent.directory, &inode));
            if let Some(began) = self.remove_from_trash(&inode, &state.home, self.pending.since)? {
                self.remove_name(&parent, began)?;
            }
        }
        self.tables.delete(Table::Heads, inode.as_bytes());
        self.tables.delete(Table::Attrs, inode.as_bytes());
        let vault: Option<Row<VaultLeaf>> = load(self.tables, Table::Vaults, inode.as_bytes())?;
        if let Some(vault) = vault {
            self.tables.delete(Table::Vaults, inode.as_bytes());
            self.tables.delete(Table::VaultHashes, vault.hash.as_hash().as_bytes());
        }
        if self.has_rules {
            self.tables.delete(Table::Rules, &rule_key(&state.home, &inode));
            self.tables.delete(Table::Rules, &gap_key(&inode));
            self.tables.delete(Table::Collections, inode.as_bytes());
        }
        self.end_sharing()?;
        state.vault = false;
        self.tables.put(Table::Inodes, inode.as_bytes(), encode(&state));
        Ok(())
    }

    /// Removes all access to the inode. The access record is kept, because it shows who could write content that was
    /// copied from here.
    fn end_sharing(&mut self) -> Result<(), TableError> {
        self.tables.delete(Table::Restricted, self.inode.as_bytes());
        self.tables.delete(Table::Adopted, self.inode.as_bytes());
        self.tables.delete(Table::Adopted, &continuity_key(&self.inode));
        let Some(state) = shared_vault(self.tables, &self.inode)? else { return Ok(()) };
        let members = record(self.tables, &state)?.row.payload;
        let members: Vec<Member> = parse(Table::AccessRecords, &members)?;
        for member in members {
            self.tables.delete(Table::Access, &access_key(&member.principal, &self.inode));
        }
        self.tables.delete(Table::SharedVaults, self.inode.as_bytes());
        self.tables.delete(Table::VaultHashes, state.record.as_hash().as_bytes());
        Ok(())
    }

    /// Removes the inode itself, once all its other rows are gone.
    fn end(&mut self) -> Result<(), TableError> {
        if self.state(&self.inode)?.is_some() {
            self.tables.delete(Table::Inodes, self.inode.as_bytes());
            pending_purge::count(self.tables, -1)?;
        }
        pending_purge::take(self.tables, &self.inode)?;
        Ok(())
    }

    fn state(&self, inode: &InodeId) -> Result<Option<InodeState>, TableError> {
        load(self.tables, Table::Inodes, inode.as_bytes())
    }

    fn save_progress(&mut self, row: Vec<u8>) -> Result<(), TableError> {
        self.pending.purge = Some(row);
        pending_purge::put(self.tables, &self.inode, &self.pending)
    }

    /// The inode's rows in `table`, up to the step's budget, and whether the scan reached the end.
    fn scan_inode_rows(&mut self, table: Table) -> Result<(Rows, bool), TableError> {
        let prefix = self.inode.as_bytes();
        let rows = self.tables.scan(table, prefix, &after_prefix(prefix), self.rows_left)?;
        let is_complete = rows.len() < self.rows_left;
        self.rows_left -= rows.len();
        Ok((rows, is_complete))
    }

    fn remove_all_of(&mut self, table: Table) -> Result<bool, TableError> {
        let (rows, is_complete) = self.scan_inode_rows(table)?;
        for (key, _) in rows {
            self.tables.delete(table, &key);
        }
        Ok(is_complete)
    }

    /// Removes an inode from its home's trash index. Returns the op that gave it its last name.
    fn remove_from_trash(
        &mut self,
        inode: &InodeId,
        home: &InodeId,
        since: LogTime,
    ) -> Result<Option<OpRef>, TableError> {
        let key = trash_by_home_key(home, since, inode);
        let began = load(self.tables, Table::TrashByHome, &key)?;
        if began.is_some() {
            self.tables.delete(Table::TrashByHome, &key);
        }
        Ok(began)
    }

    /// Removes the history row of `name` that the op `began` created for this inode.
    fn remove_name(&mut self, name: &EntryKey, began: OpRef) -> Result<(), TableError> {
        let key = entry_key(name);
        let row: Option<Row<EntryLeaf>> = load(self.tables, Table::Removed, &key)?;
        match row {
            Some(row) if row.leaf.inode == self.inode && row.began()? == began => {
                self.tables.delete(Table::Removed, &key);
            }
            _ => self.tables.delete(Table::Former, &former_key(name, began)),
        }
        Ok(())
    }

    /// Removes the rows of all of the inode's names except the last.
    fn remove_previous_names(&mut self) -> Result<bool, TableError> {
        let (rows, is_complete) = self.scan_inode_rows(Table::LeftNames)?;
        for (key, _) in rows {
            let (began, name) = parse_previous_name_key(&key)?;
            self.remove_name(&name, began)?;
            self.tables.delete(Table::LeftNames, &key);
        }
        Ok(is_complete)
    }

    /// Removes a directory's entries and unlinks its children. Their retention period counts from the directory's
    /// deletion.
    fn remove_names(&mut self, table: Table) -> Result<bool, TableError> {
        let (rows, is_complete) = self.scan_inode_rows(table)?;
        for (key, value) in rows {
            let row: Row<EntryLeaf> = parse(table, &value)?;
            self.tables.delete(table, &key);
            let name = EntryKey { directory: self.inode, tag: tag(&key)? };
            self.unlink_child(&row.leaf.inode, |parent| *parent == name)?;
        }
        Ok(is_complete)
    }

    /// Removes the directory's superseded entries, unlinking their inodes, and the inode's previous attributes.
    fn remove_previous(&mut self) -> Result<bool, TableError> {
        let (rows, is_complete) = self.scan_inode_rows(Table::Former)?;
        for (key, value) in rows {
            self.tables.delete(Table::Former, &key);
            let tag = tag(&key)?;
            if tag != ATTRS_TAG {
                let row: Row<EntryLeaf> = parse(Table::Former, &value)?;
                let name = EntryKey { directory: self.inode, tag };
                self.unlink_child(&row.leaf.inode, |parent| *parent == name)?;
            }
        }
        Ok(is_complete)
    }

    /// Removes the directory's rows in [`Table::Trash`], unlinking the inodes whose names were reused.
    fn remove_trash(&mut self) -> Result<bool, TableError> {
        let (rows, is_complete) = self.scan_inode_rows(Table::Trash)?;
        for (key, value) in rows {
            let row: Row<EntryLeaf> = parse(Table::Trash, &value)?;
            self.tables.delete(Table::Trash, &key);
            let directory = self.inode;
            self.unlink_child(&row.leaf.inode, |parent| parent.directory == directory)?;
        }
        Ok(is_complete)
    }

    fn unlink_child(
        &mut self,
        child: &InodeId,
        is_purged_entry: impl Fn(&EntryKey) -> bool,
    ) -> Result<(), TableError> {
        let Some(mut state) = self.state(child)? else { return Ok(()) };
        if !state.parent.as_ref().is_some_and(is_purged_entry) {
            return Ok(());
        }
        state.parent = None;
        if !state.linked
            && let Some(pending) = pending_purge::find(self.tables, child)?
        {
            self.remove_from_trash(child, &state.home, pending.since)?;
        }
        if state.linked {
            state.linked = false;
            pending_purge::schedule(self.tables, child, self.pending.since)?;
            if let Some(mut directory_state) = self.state(&self.inode)? {
                directory_state.children = directory_state.children.saturating_sub(1);
                self.tables.put(Table::Inodes, self.inode.as_bytes(), encode(&directory_state));
            }
        }
        // A directory can be purged before the retention period ends. Its contents are then due at once.
        if self.has_rules
            && pending_purge::find(self.tables, child)?.is_some_and(|it| it.purge.is_none())
        {
            pending_purge::put(
                self.tables,
                child,
                &PendingPurge { since: LogTime::ZERO, purge: None },
            )?;
        }
        self.tables.put(Table::Inodes, child.as_bytes(), encode(&state));
        Ok(())
    }

    /// Removes manifest pages one at a time, each with the inode's rows for its chunks. Other inodes' rows for the same
    /// chunks are skipped.
    fn remove_pages(&mut self) -> Result<bool, TableError> {
        let mut from = self.inode.as_bytes().to_vec();
        let end = after_prefix(&from);
        while self.rows_left > 0 {
            let first = self.tables.scan(Table::Pages, &from, &end, 1)?;
            let Some((key, bytes)) = first.first() else { return Ok(true) };
            let resume_key = self.pending.purge.clone().unwrap_or_default();
            let mut removal = PageRemoval::new(self.inode, resume_key, self.rows_left);
            let is_removed = removal.remove(self.tables, key, bytes, |_, _| Ok(false))?;
            self.rows_left = removal.rows_left;
            self.save_progress(removal.reached)?;
            if !is_removed {
                return Ok(false);
            }
            // Do not rescan the pages that this step has removed.
            from = after_prefix(key);
        }
        Ok(false)
    }

    /// Refunds the inode's usage to the homes that were charged.
    fn refund_usage(&mut self) -> Result<bool, TableError> {
        let (rows, is_complete) = self.scan_inode_rows(Table::InodeUsage)?;
        for (key, value) in rows {
            let charged: Usage = parse(Table::InodeUsage, &value)?;
            subtract_usage(self.tables, Table::Usage, &key[16..], charged)?;
            subtract_usage(self.tables, Table::Meta, meta::TOTAL, charged)?;
            self.tables.delete(Table::InodeUsage, &key);
        }
        Ok(is_complete)
    }
}

fn tag(key: &[u8]) -> Result<NameTag, TableError> {
    let tag = key.get(16..48).unwrap_or_default();
    NameTag::try_from(tag).map_err(|error| TableError(format!("entry key: {error}")))
}
