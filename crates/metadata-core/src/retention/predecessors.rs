//! Files that count as previous versions of another file, from core version 11.
//!
//! Many programs save by writing a new file. They rename it over the old one, or rename the old one to a backup name and
//! delete it there. Either way, the old file is a *predecessor*: it stays as long as the file that has its name, and is
//! trash only once that is. The trash listing, history sizes, purge requests and expiry all classify files here.
//!
//! Nothing is recorded when a file is saved, so this also applies to files that were saved under earlier core versions.

use coffer_model::id::InodeId;
use coffer_model::object::{EntryKey, EntryLeaf, EntryState, HeadLeaf, Kind};

use crate::apply::ops::kept::standing;
use crate::query::{Holding, core_version, last_name};
use crate::state::{
    CORE_VERSION_CONTINUITY, Event, InodeState, OpRef, Row, after_prefix, former_key, left_name,
    load,
};
use crate::tables::{Table, TableError, Tables};

/// How long an editor's backup lives at most. A renamed file that a user deletes later belongs in the trash.
const BACKUP_MS_MAX: u64 = 10 * 60 * 1000;
/// Previous names that are read for one file. A backup has had few.
const LEFT_NAMES_MAX: usize = 64;
/// Renames that are followed to find the current file. Beyond them, it is taken to exist.
const RENAMES_MAX: usize = 8;

/// A file that a save has replaced.
pub(crate) struct Predecessor {
    /// The name under which it was a version.
    pub(crate) name: EntryKey,
    /// The op that gave it that name.
    pub(crate) began: OpRef,
    /// When it lost its last name.
    pub(crate) ended: Event,
    /// When the last of its successors was deleted; none while that exists.
    pub(crate) deleted: Option<Event>,
}

/// Whether an inode is a previous version of an existing file.
pub(crate) fn is_version(tables: &impl Tables, inode: &InodeId) -> Result<bool, TableError> {
    Ok(predecessor(tables, inode)?.is_some_and(|it| it.deleted.is_none()))
}

/// None for an inode that has a name, or was deleted rather than replaced.
pub(crate) fn predecessor(
    tables: &impl Tables,
    inode: &InodeId,
) -> Result<Option<Predecessor>, TableError> {
    let Fate::Saved { name, began, ended } = fate(tables, inode)? else { return Ok(None) };
    if core_version(tables)? < CORE_VERSION_CONTINUITY {
        return Ok(None);
    }
    let (mut followed, mut deleted) = (name, None);
    for _ in 0..RENAMES_MAX {
        let Some(last) = standing(tables, &followed)? else { return Ok(None) };
        if last.leaf.kind == Kind::Directory {
            deleted = Some(last.event());
            break;
        }
        match fate(tables, &last.leaf.inode)? {
            Fate::Linked => break,
            Fate::Saved { name, .. } => followed = name,
            Fate::Deleted(event) => {
                deleted = Some(event);
                break;
            }
            Fate::Purged => return Ok(None),
        }
    }
    let deleted = deleted.map(|deleted| if deleted.at < ended.at { ended } else { deleted });
    Ok(Some(Predecessor { name, began, ended, deleted }))
}

/// What became of an inode's last name.
enum Fate {
    Linked,
    /// Another file has taken the place that it had under `name`.
    Saved {
        name: EntryKey,
        began: OpRef,
        ended: Event,
    },
    Deleted(Event),
    /// It or its directory was purged.
    Purged,
}

fn fate(tables: &impl Tables, inode: &InodeId) -> Result<Fate, TableError> {
    let Some(state) = load::<InodeState>(tables, Table::Inodes, inode.as_bytes())? else {
        return Ok(Fate::Purged);
    };
    if state.linked {
        return Ok(Fate::Linked);
    }
    let Some((name, row)) = last_name(tables, inode, &state)? else { return Ok(Fate::Purged) };
    let (is_replaced, held) = (row.leaf.state == EntryState::Live, Holding::of(row)?);
    let Some(ended) = held.ended.as_ref().map(|end| Event { at: end.at, time: end.time }) else {
        return Ok(Fate::Purged);
    };
    let saved = match state.kind {
        Kind::Directory => None,
        _ if is_replaced => Some((held.began_at(), name)),
        _ => original_of_backup(tables, inode, &name, ended)?,
    };
    Ok(saved.map_or(Fate::Deleted(ended), |(began, name)| Fate::Saved { name, began, ended }))
}

/// The previous name of a file that was deleted under the name `backup`, if it was an editor's backup: it was renamed within
/// its directory and deleted soon without being written, and its previous name was reused.
fn original_of_backup(
    tables: &impl Tables,
    inode: &InodeId,
    backup: &EntryKey,
    deleted: Event,
) -> Result<Option<(OpRef, EntryKey)>, TableError> {
    let own = inode.as_bytes();
    let left = tables.scan(Table::LeftNames, own, &after_prefix(own), LEFT_NAMES_MAX)?;
    let Some((key, _)) = left.last().filter(|_| left.len() < LEFT_NAMES_MAX) else {
        return Ok(None);
    };
    let (began, name) = left_name(key)?;
    // The row of a name moves to this table when the name is reused.
    let renamed: Option<Row<EntryLeaf>> = load(tables, Table::Former, &former_key(&name, began))?;
    let head: Option<Row<HeadLeaf>> = load(tables, Table::Heads, own)?;
    let is_backup = renamed.zip(head).is_some_and(|(renamed, head)| {
        name.directory == backup.directory
            && renamed.leaf.state == (EntryState::Moved { to: *backup })
            && head.at < renamed.at
            && deleted.time <= renamed.time.plus_ms(BACKUP_MS_MAX)
    });
    Ok(is_backup.then_some((began, name)))
}
