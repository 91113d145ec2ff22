//! The items in a directory, including those that were deleted from it.

use coffer_model::id::{InodeId, NameTag};
use coffer_model::object::{EntryKey, EntryLeaf, EntryState};
use coffer_model::retention::PurgeTarget;

use super::predecessors::predecessor;
use crate::query::last_name;
use crate::state::{ATTRS_TAG, InodeState, Row, after_prefix, entry_key, load, parse};
use crate::tables::{Table, TableError, Tables};

/// The tables that hold directory entries. A cursor is an index into this array, followed by the key to resume at.
const TABLES: [Table; 3] = [Table::Entries, Table::Removed, Table::Former];
/// The most rows read per page.
const PAGE_ROWS: usize = 256;

/// A page of items. It can be empty without being the last.
pub(crate) struct Children {
    pub(crate) items: Vec<(InodeId, InodeState)>,
    /// The cursor of the next page; empty after the last.
    pub(crate) next: Vec<u8>,
}

/// One page of the items whose current or last name is in `target`. Pass an empty cursor for the first page. If the
/// target is a single name, the page includes files that an editor renamed from it to a backup name and then deleted.
pub(crate) fn children(
    tables: &impl Tables,
    target: &PurgeTarget,
    cursor: &[u8],
) -> Result<Children, TableError> {
    let directory = target.directory;
    let prefix = target
        .tag
        .map_or(directory.as_bytes().to_vec(), |tag| entry_key(&EntryKey { directory, tag }));
    let (first, mut from) = cursor.split_first().map_or((0, &[][..]), |(first, key)| (*first, key));
    // The directory's own previous attributes come before its names.
    let first_name_key =
        after_prefix(&entry_key(&EntryKey { directory, tag: ATTRS_TAG })).max(prefix.clone());
    let (mut items, mut rows_left) = (Vec::new(), PAGE_ROWS);
    for (number, table) in (0u8..).zip(TABLES).skip(usize::from(first)) {
        let rows =
            tables.scan(table, from.max(&first_name_key), &after_prefix(&prefix), rows_left)?;
        for (key, value) in &rows {
            let row: Row<EntryLeaf> = parse(table, value)?;
            let inode = row.leaf.inode;
            let Some(state) = load::<InodeState>(tables, Table::Inodes, inode.as_bytes())? else {
                continue;
            };
            let tag: NameTag = parse(table, key.get(16..48).unwrap_or_default())?;
            let is_last_name = state.parent == Some(EntryKey { directory, tag })
                && state.linked == (table == Table::Entries)
                && (state.linked
                    || last_name(tables, &inode, &state)?
                        .is_none_or(|(_, last)| last.at == row.at));
            let is_backup = target.tag.is_some()
                && matches!(row.leaf.state, EntryState::Moved { .. })
                && predecessor(tables, &inode)?.map(|it| it.began) == Some(row.began()?);
            if is_last_name || is_backup {
                items.push((inode, state));
            }
        }
        rows_left -= rows.len();
        if let Some((key, _)) = rows.last().filter(|_| rows_left == 0) {
            return Ok(Children { items, next: [&[number][..], &after_prefix(key)].concat() });
        }
        from = &[];
    }
    Ok(Children { items, next: Vec::new() })
}
