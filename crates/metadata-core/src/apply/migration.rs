//! Online migration of entries that were removed or replaced before core version 5 into the history tables, in bounded
//! steps. Only one op is known for such an entry, so it is recorded as both the start and the end of the entry's
//! lifetime.

use coffer_model::encoding::encode;
use coffer_model::id::{InodeId, NameTag};
use coffer_model::merkle::Frontier;
use coffer_model::object::{EntryKey, EntryLeaf, EntryState};

use crate::apply::ops::history::{archive_entry, versions_of};
use crate::apply::pending_purge;
use crate::state::{
    EntryHistory, InodeState, IntervalBound, OpRef, Row, after_prefix, entry_key, load, meta,
    parse, previous_name_key, trash_by_home_key, trash_key,
};
use crate::tables::{Overlay, Table, TableError, Tables};

/// The most rows that one step examines. A step blocks every later log entry.
const STEP_ROWS_MAX: usize = 1024;
/// The tables to migrate, in order.
const TABLES: [Table; 2] = [Table::Entries, Table::Trash];

/// Runs one bounded step. Returns `false` if the migration had already finished.
pub(crate) fn step<T: Tables>(tables: &mut Overlay<T>) -> Result<bool, TableError> {
    if tables.get(Table::Meta, meta::HISTORY_SINCE)?.is_some() {
        return Ok(false);
    }
    let cursor: Option<(u8, Vec<u8>)> = load(tables, Table::Meta, meta::MIGRATION_CURSOR)?;
    let (mut table_index, mut key) = cursor.unwrap_or_default();
    let mut rows_left = STEP_ROWS_MAX;
    while let Some(table) = TABLES.get(usize::from(table_index)).copied() {
        let from = if key.is_empty() { Vec::new() } else { after_prefix(&key) };
        let rows = tables.scan(table, &from, &[u8::MAX; 49], rows_left)?;
        let is_complete = rows.len() < rows_left;
        rows_left -= rows.len();
        for (row_key, value) in rows {
            let row: Row<EntryLeaf> = parse(table, &value)?;
            let directory = id(&row_key)?;
            match table {
                Table::Trash => migrate_trash_row(tables, &directory, &row.leaf.inode)?,
                _ if row.leaf.state == EntryState::Live => {}
                _ => migrate_tombstone(
                    tables,
                    EntryKey { directory, tag: tag(&row_key)? },
                    &row_key,
                    row,
                )?,
            }
            key = row_key;
        }
        if !is_complete {
            tables.put(Table::Meta, meta::MIGRATION_CURSOR, encode(&(table_index, key)));
            return Ok(true);
        }
        (table_index, key) = (table_index + 1, Vec::new());
    }
    let frontier: Frontier = load(tables, Table::Meta, meta::FRONTIER)?.unwrap_or_default();
    // History is readable from this log entry on.
    tables.put(Table::Meta, meta::HISTORY_SINCE, encode(&(frontier.size() + 1)));
    tables.delete(Table::Meta, meta::MIGRATION_CURSOR);
    Ok(true)
}

/// Migrates a tombstone on demand, before its name is reused. Returns the name's row afterwards.
pub(crate) fn migrate_before_reuse<T: Tables>(
    tables: &mut Overlay<T>,
    name: EntryKey,
    row: Row<EntryLeaf>,
) -> Result<Option<Row<EntryLeaf>>, TableError> {
    if row.leaf.state == EntryState::Live || row.note()?.other_end.is_some() {
        return Ok(Some(row));
    }
    let key = entry_key(&name);
    migrate_tombstone(tables, name, &key, row)?;
    load(tables, Table::Removed, &key)
}

/// Moves a legacy tombstone out of [`Table::Entries`], or drops it if its inode was purged.
fn migrate_tombstone<T: Tables>(
    tables: &mut Overlay<T>,
    name: EntryKey,
    key: &[u8],
    row: Row<EntryLeaf>,
) -> Result<(), TableError> {
    tables.delete(Table::Entries, key);
    let inode = row.leaf.inode;
    let state: Option<InodeState> = load(tables, Table::Inodes, inode.as_bytes())?;
    let is_purged = pending_purge::purge_has_begun(tables, &inode)?;
    let Some(state) = state.filter(|_| !is_purged) else { return Ok(()) };
    let versions = versions_of(tables, &inode)?;
    let bound = IntervalBound { at: row.at, time: row.time, hash: row.hash, versions };
    let history = EntryHistory { other_end: Some(bound), ..EntryHistory::default() };
    if !state.linked && state.parent == Some(name) {
        put_into_trash(tables, &inode, &state, row.at)?;
    } else {
        tables.put(Table::LeftNames, &previous_name_key(&inode, row.at, &name), Vec::new());
    }
    tables.put(Table::Removed, key, encode(&row.with_history(&history)));
    Ok(())
}

/// Migrates a replaced inode's row out of the legacy [`Table::Trash`].
pub(crate) fn migrate_trash_row<T: Tables>(
    tables: &mut Overlay<T>,
    directory: &InodeId,
    inode: &InodeId,
) -> Result<(), TableError> {
    let key = trash_key(directory, inode);
    let Some(row) = load::<Row<EntryLeaf>>(tables, Table::Trash, &key)? else { return Ok(()) };
    tables.delete(Table::Trash, &key);
    let state: Option<InodeState> = load(tables, Table::Inodes, inode.as_bytes())?;
    let Some(state) = state else { return Ok(()) };
    let Some(name) = state.parent else { return Ok(()) };
    let since = pending_purge::find(tables, inode)?.map_or(row.time, |pending| pending.since);
    let end = IntervalBound { at: row.at, time: since, hash: row.hash, versions: 0 };
    let start_op = row.began()?;
    archive_entry(tables, &name, row, end)?;
    put_into_trash(tables, inode, &state, start_op)
}

fn put_into_trash<T: Tables>(
    tables: &mut Overlay<T>,
    inode: &InodeId,
    state: &InodeState,
    start_op: OpRef,
) -> Result<(), TableError> {
    // Inodes unlinked under core version 1 are not queued for purging, and are kept.
    if let Some(pending) = pending_purge::find(tables, inode)? {
        let key = trash_by_home_key(&state.home, pending.since, inode);
        tables.put(Table::TrashByHome, &key, encode(&start_op));
    }
    Ok(())
}

fn id(key: &[u8]) -> Result<InodeId, TableError> {
    let id = key.first_chunk::<16>().map(|id| InodeId::from_bytes(*id));
    id.ok_or_else(|| TableError("a key without its directory".to_owned()))
}

fn tag(key: &[u8]) -> Result<NameTag, TableError> {
    NameTag::try_from(&key[16..]).map_err(|error| TableError(format!("entry key: {error}")))
}
