//! Trash listing: removed and replaced items below a directory, most recent first.

use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::PATH_DEPTH_MAX;
use coffer_model::object::{EntryKey, EntryLeaf};
use coffer_model::time::LogTime;

use super::past::{Holding, load_inode_state};
use super::{FoundEntry, FoundLeaf, LISTED_ROWS_MAX, QueryError, Want, core_version, readable};
use crate::apply::pending_purge;
use crate::retention::predecessors::is_version;
use crate::state::{
    CORE_VERSION_CONTINUITY, InodeState, OpRef, Row, after_prefix, entry_key, former_key, load,
    trash_by_home_key,
};
use crate::tables::{Table, TableError, Tables};

const ROWS_PER_SCAN: usize = 64;

/// A deleted or replaced item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trashed {
    /// The path from the queried directory to the item, outermost first.
    pub steps: Vec<FoundEntry>,
    /// The entry leaf that unlinked the item, and the op that set it.
    pub ended: FoundLeaf,
    /// When the item was unlinked, which starts its retention period.
    pub since: LogTime,
    /// Whether the item's name has been reused.
    pub replaced: bool,
}

/// A pagination cursor for the trash listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrashPlace {
    /// When the last listed item was unlinked.
    pub since: LogTime,
    /// The last listed item.
    pub inode: InodeId,
}

/// One page of the trash below a directory, most recent first. `replaced` also includes files that a save has replaced.
/// A page may have fewer than `limit` items and still not be the last.
pub fn trash(
    tables: &impl Tables,
    principal: PrincipalId,
    directory: &InodeId,
    after: Option<TrashPlace>,
    limit: usize,
    fields: &Want,
    replaced: bool,
) -> Result<(Vec<Trashed>, Option<TrashPlace>), QueryError> {
    let since = readable(tables, principal, directory)?.since;
    let home = load_inode_state(tables, directory)?.ok_or(QueryError::NotFound)?.home;
    let end = after_prefix(home.as_bytes());
    let mut from = match after {
        Some(after) => after_prefix(&trash_by_home_key(&home, after.since, &after.inode)),
        None => home.as_bytes().to_vec(),
    };
    // A group's administrators see that a restricted folder was removed, but nothing inside it.
    let owns = crate::access::owns(tables, principal, &home)?;
    // Earlier core versions omit every item whose name was reused, and all members must return the same result.
    let has_predecessors = core_version(tables)? >= CORE_VERSION_CONTINUITY;
    let is_trash = |item: &Trashed, inode: &InodeId| match has_predecessors {
        true => is_version(tables, inode).map(|is_version| !is_version),
        false => Ok(!item.replaced),
    };
    let (mut items, mut rows_read) = (Vec::new(), 0);
    loop {
        let rows = tables.scan(Table::TrashByHome, &from, &end, ROWS_PER_SCAN)?;
        let is_last_page = rows.len() < ROWS_PER_SCAN;
        for (key, _) in rows {
            let cursor = parse_cursor(&key)?;
            if let Some(item) = trashed(tables, directory, cursor, fields, &mut rows_read)?
                && (replaced || is_trash(&item, &cursor.inode)?)
                && item.ended.at.sequence >= since
                && let Some(last) = item.steps.last()
                && readable(
                    tables,
                    principal,
                    if owns { &last.key.directory } else { &cursor.inode },
                )
                .is_ok()
            {
                items.push(item);
            }
            if items.len() >= limit.max(1) || rows_read >= LISTED_ROWS_MAX {
                return Ok((items, Some(cursor)));
            }
            from = after_prefix(&key);
        }
        if is_last_page {
            return Ok((items, None));
        }
    }
}

fn parse_cursor(key: &[u8]) -> Result<TrashPlace, TableError> {
    let parts = key.get(16..24).zip(key.get(24..40));
    let (time, inode) = parts
        .and_then(|(time, inode)| Some((*time.first_chunk::<8>()?, *inode.first_chunk::<16>()?)))
        .ok_or_else(|| TableError("a key of the trash has 40 bytes".to_owned()))?;
    let since = LogTime::from_unix_ms(!u64::from_be_bytes(time));
    Ok(TrashPlace { since, inode: InodeId::from_bytes(inode) })
}

/// Loads a trash item, if it is below the directory.
fn trashed(
    tables: &impl Tables,
    directory: &InodeId,
    cursor: TrashPlace,
    fields: &Want,
    rows_read: &mut usize,
) -> Result<Option<Trashed>, QueryError> {
    let (mut steps, mut ended) = (Vec::new(), None);
    let mut current = cursor.inode;
    for _ in 0..PATH_DEPTH_MAX {
        *rows_read += 1;
        let Some(state) = load_inode_state(tables, &current)? else { return Ok(None) };
        let Some((key, row)) = last_name(tables, &current, &state)? else { return Ok(None) };
        ended = ended.or(Holding::of(row.clone())?.ended);
        let fields = if steps.is_empty() { *fields } else { Want::default() };
        steps.push(last_live_entry(tables, key, row, &fields)?);
        if key.directory == *directory {
            steps.reverse();
            let Some(ended) = ended else { return Ok(None) };
            let name = steps.last().map_or(key, |step| step.key);
            let replaced = tables.get(Table::Entries, &entry_key(&name))?.is_some();
            return Ok(Some(Trashed { steps, ended, since: cursor.since, replaced }));
        }
        current = key.directory;
    }
    Ok(None)
}

/// An inode's current or last entry. `None` for a home's root, and for an inode whose directory was purged.
pub(crate) fn last_name(
    tables: &impl Tables,
    inode: &InodeId,
    state: &InodeState,
) -> Result<Option<(EntryKey, Row<EntryLeaf>)>, TableError> {
    let Some(name) = state.parent else { return Ok(None) };
    let key = entry_key(&name);
    if state.linked {
        return Ok(load(tables, Table::Entries, &key)?.map(|row| (name, row)));
    }
    let Some(pending) = pending_purge::find(tables, inode)? else { return Ok(None) };
    let trash = trash_by_home_key(&state.home, pending.since, inode);
    let Some(began) = load::<OpRef>(tables, Table::TrashByHome, &trash)? else { return Ok(None) };
    let removed: Option<Row<EntryLeaf>> = load(tables, Table::Removed, &key)?;
    let row = match removed {
        Some(row) if row.leaf.inode == *inode && row.began()? == began => Some(row),
        _ => load(tables, Table::Former, &former_key(&name, began))?,
    };
    Ok(row.map(|row| (name, row)))
}

/// Builds the query result for an entry in its last live state, even if `row` is a tombstone.
pub(super) fn last_live_entry(
    tables: &impl Tables,
    key: EntryKey,
    row: Row<EntryLeaf>,
    fields: &Want,
) -> Result<FoundEntry, QueryError> {
    let Holding { leaf, began: FoundLeaf { at, hash, time, .. }, .. } = Holding::of(row.clone())?;
    super::entry(tables, key, Row { leaf, at, hash, time, ..row }, fields)
}
