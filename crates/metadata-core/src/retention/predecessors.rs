//! Files that count as previous versions of another file, from core version 11.
//!
//! Many programs save by writing a new file. They rename it over the old one, or rename the old one to a backup name
//! and delete it there. Either way, the old file is a *predecessor*, and the new one its *successor*. A predecessor
//! counts as a version while its successor exists, and as trash once that is deleted. The trash listing, history sizes,
//! purge requests and expiry all classify files here.
//!
//! Nothing is recorded when a file is saved, so this also applies to files that were saved under earlier core versions.

use coffer_model::id::InodeId;
use coffer_model::object::{EntryKey, EntryLeaf, EntryState, HeadLeaf, Kind};

use crate::apply::ops::history::current_entry;
use crate::query::{Holding, core_version, last_name};
use crate::state::{
    CORE_VERSION_CONTINUITY, Event, InodeState, OpRef, Row, after_prefix, entry_key, former_key,
    load, parse, parse_previous_name_key,
};
use crate::tables::{Table, TableError, Tables};

/// The longest lifetime of an editor's backup file. A renamed file that is deleted later belongs in the trash.
const BACKUP_MS_MAX: u64 = 10 * 60 * 1000;
/// The most previous names read per file. An editor's backup file has only a few.
const LEFT_NAMES_MAX: usize = 64;
/// The most renames followed to find the current file. Beyond that, it is assumed to exist.
const RENAMES_MAX: usize = 8;
/// A log position after every real op.
const NOW: OpRef = OpRef { sequence: u64::MAX, index: u16::MAX };

/// A file that a save has replaced.
pub(crate) struct Predecessor {
    /// The name that the file had before it was replaced.
    pub(crate) name: EntryKey,
    /// The op that linked the file under `name`.
    pub(crate) began: OpRef,
    /// When the file was unlinked.
    pub(crate) ended: Event,
}

/// The state of the latest file to take over a replaced file's name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Successor {
    Exists,
    Deleted(Event),
    /// The successor had been deleted at the queried time, and has been restored since.
    Restored,
    /// The successor, or an intermediate one, was purged.
    Purged,
}

/// Whether an inode is a previous version of an existing file.
pub(crate) fn is_version(tables: &impl Tables, inode: &InodeId) -> Result<bool, TableError> {
    predecessor(tables, inode)?.map_or(Ok(false), |it| Ok(it.deleted(tables)?.is_none()))
}

/// Describes how a save replaced the inode. `None` if it is linked, or was deleted rather than replaced.
pub(crate) fn predecessor(
    tables: &impl Tables,
    inode: &InodeId,
) -> Result<Option<Predecessor>, TableError> {
    Ok(match name_status(tables, inode)? {
        NameStatus::Saved(saved) if core_version(tables)? >= CORE_VERSION_CONTINUITY => Some(saved),
        _ => None,
    })
}

impl Predecessor {
    /// When the replaced file became trash; `None` while it still counts as a version.
    pub(crate) fn deleted(&self, tables: &impl Tables) -> Result<Option<Event>, TableError> {
        Ok(match self.successor(tables, NOW)? {
            Successor::Exists | Successor::Restored => None,
            Successor::Deleted(deleted) if self.ended.at < deleted.at => Some(deleted),
            Successor::Deleted(_) | Successor::Purged => Some(self.ended),
        })
    }

    /// The state, just before the op `before`, of the latest file to take over this file's name. Follows renames.
    pub(crate) fn successor(
        &self,
        tables: &impl Tables,
        before: OpRef,
    ) -> Result<Successor, TableError> {
        let mut name = self.name;
        for _ in 0..RENAMES_MAX {
            let Some(entry_row) = last_entry_before(tables, &name, before)? else {
                return Ok(Successor::Purged);
            };
            if entry_row.leaf.kind == Kind::Directory {
                return Ok(Successor::Deleted(entry_row.event()));
            }
            if entry_row.ended()?.is_none_or(|ended| before < ended) {
                return Ok(Successor::Exists);
            }
            match name_status(tables, &entry_row.leaf.inode)? {
                NameStatus::Purged => return Ok(Successor::Purged),
                NameStatus::Deleted(ended) if ended.at < before => {
                    return Ok(Successor::Deleted(ended));
                }
                // The row of the file that replaced this successor was purged.
                NameStatus::Saved(saved) if saved.ended.at < before && saved.name == name => {
                    return Ok(Successor::Purged);
                }
                NameStatus::Saved(saved) if saved.ended.at < before => name = saved.name,
                _ if entry_row.leaf.state == EntryState::Deleted
                    && is_named_after(tables, &entry_row.leaf.inode, before)? =>
                {
                    return Ok(Successor::Restored);
                }
                _ => break,
            }
        }
        Ok(Successor::Exists)
    }
}

/// Whether an inode got its current or last name after an op.
fn is_named_after(tables: &impl Tables, inode: &InodeId, op: OpRef) -> Result<bool, TableError> {
    let Some(state) = load(tables, Table::Inodes, inode.as_bytes())? else { return Ok(false) };
    last_name(tables, inode, &state)?.map_or(Ok(false), |(_, row)| Ok(op < row.began()?))
}

/// The entry row of the last inode that was linked under `name` before the op `before`.
fn last_entry_before(
    tables: &impl Tables,
    name: &EntryKey,
    before: OpRef,
) -> Result<Option<Row<EntryLeaf>>, TableError> {
    if let Some(row) = current_entry(tables, name)?
        && row.began()? < before
    {
        return Ok(Some(row));
    }
    let rows = tables.scan(
        Table::Former,
        &former_key(name, before),
        &after_prefix(&entry_key(name)),
        1,
    )?;
    rows.first().map(|(_, value)| parse(Table::Former, value)).transpose()
}

/// Whether an inode is linked, or else how it was unlinked.
enum NameStatus {
    Linked,
    Saved(Predecessor),
    Deleted(Event),
    /// The inode or its directory was purged.
    Purged,
}

fn name_status(tables: &impl Tables, inode: &InodeId) -> Result<NameStatus, TableError> {
    let Some(state) = load::<InodeState>(tables, Table::Inodes, inode.as_bytes())? else {
        return Ok(NameStatus::Purged);
    };
    if state.linked {
        return Ok(NameStatus::Linked);
    }
    let Some((name, row)) = last_name(tables, inode, &state)? else {
        return Ok(NameStatus::Purged);
    };
    let (is_replaced, interval) = (row.leaf.state == EntryState::Live, Holding::of(row)?);
    let Some(ended) = interval.ended.as_ref().map(|end| Event { at: end.at, time: end.time })
    else {
        return Ok(NameStatus::Purged);
    };
    let saved = match state.kind {
        Kind::Directory => None,
        _ if is_replaced => Some((interval.began_at(), name)),
        _ => original_of_backup(tables, inode, &name, ended)?,
    };
    Ok(saved.map_or(NameStatus::Deleted(ended), |(began, name)| {
        NameStatus::Saved(Predecessor { name, began, ended })
    }))
}

/// The previous name of a file that was deleted under the name `backup`, if it was an editor's backup: it was renamed within
/// its directory and deleted soon without being written, and its previous name was reused.
fn original_of_backup(
    tables: &impl Tables,
    inode: &InodeId,
    backup: &EntryKey,
    deleted: Event,
) -> Result<Option<(OpRef, EntryKey)>, TableError> {
    let inode_key = inode.as_bytes();
    let previous_names =
        tables.scan(Table::LeftNames, inode_key, &after_prefix(inode_key), LEFT_NAMES_MAX)?;
    let Some((key, _)) = previous_names.last().filter(|_| previous_names.len() < LEFT_NAMES_MAX)
    else {
        return Ok(None);
    };
    let (began, name) = parse_previous_name_key(key)?;
    // An entry's row moves to `Table::Former` when its name is reused.
    let renamed: Option<Row<EntryLeaf>> = load(tables, Table::Former, &former_key(&name, began))?;
    let head: Option<Row<HeadLeaf>> = load(tables, Table::Heads, inode_key)?;
    let is_backup = renamed.zip(head).is_some_and(|(renamed, head)| {
        name.directory == backup.directory
            && renamed.leaf.state == (EntryState::Moved { to: *backup })
            && head.at < renamed.at
            && deleted.time <= renamed.time.plus_ms(BACKUP_MS_MAX)
    });
    Ok(is_backup.then_some((began, name)))
}
