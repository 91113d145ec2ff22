//! Paginated directory listing.

use coffer_model::id::{InodeId, NameTag, PrincipalId};
use coffer_model::object::{EntryKey, EntryLeaf, EntryState};

use super::{FoundEntry, QueryError, Want, entry, entry_access, is_reachable, readable};
use crate::state::{Row, after_prefix, entry_key, parse};
use crate::tables::{Table, TableError, Tables};

/// The most rows that one listing reads before it returns a partial page. Moved and deleted names leave hidden rows,
/// and a directory may have millions of them.
pub const LISTED_ROWS_MAX: usize = 4096;

/// One page of a directory's entries in tag order, after `after`, and the next cursor if there may be more.
pub fn list(
    tables: &impl Tables,
    principal: PrincipalId,
    directory: &InodeId,
    after: Option<&NameTag>,
    limit: usize,
    fields: &Want,
    deleted: bool,
) -> Result<(Vec<FoundEntry>, Option<NameTag>), QueryError> {
    let reader = readable(tables, principal, directory)?;
    crate::apply::tree::directory(tables, directory)?;
    let limit = limit.max(1);
    let mut after = after.copied();
    let (mut entries, mut rows_read) = (Vec::new(), 0);
    loop {
        let (rows, next) = rows_after(tables, directory, after.as_ref(), limit, deleted)?;
        rows_read += rows.len();
        for (tag, row) in rows {
            let is_visible = match row.leaf.state {
                EntryState::Live => true,
                // Hide an item that was purged under another name, or whose last directory is being purged.
                EntryState::Deleted => {
                    deleted
                        && row.at.sequence >= reader.since
                        && is_reachable(tables, directory, &row.leaf.inode)?
                }
                EntryState::Moved { .. } => false,
            };
            if is_visible {
                let key = EntryKey { directory: *directory, tag };
                let is_hidden = entry_access(tables, principal, &row.leaf, reader)?.is_none();
                let fields = if is_hidden { &Want::default() } else { fields };
                let mut found = entry(tables, key, row, fields)?;
                found.vault = found.vault.filter(|_| !is_hidden);
                entries.push(found);
                if entries.len() == limit {
                    let has_more =
                        !rows_after(tables, directory, Some(&tag), 1, deleted)?.0.is_empty();
                    return Ok((entries, has_more.then_some(tag)));
                }
            }
        }
        after = next;
        if next.is_none() || rows_read >= LISTED_ROWS_MAX {
            return Ok((entries, next));
        }
    }
}

type NameRows = Vec<(NameTag, Row<EntryLeaf>)>;

/// A batch of live entry rows, and tombstones if `deleted` is set, in tag order. Also returns the next cursor if there
/// may be more.
fn rows_after(
    tables: &impl Tables,
    directory: &InodeId,
    after: Option<&NameTag>,
    limit: usize,
    deleted: bool,
) -> Result<(NameRows, Option<NameTag>), TableError> {
    let end = after_prefix(directory.as_bytes());
    let from = match after {
        Some(after) => after_prefix(&entry_key(&EntryKey { directory: *directory, tag: *after })),
        None => directory.as_bytes().to_vec(),
    };
    let sources: &[Table] =
        if deleted { &[Table::Entries, Table::Removed] } else { &[Table::Entries] };
    let (mut rows, mut batch_end) = (NameRows::new(), None::<NameTag>);
    for table in sources {
        let found = tables.scan(*table, &from, &end, limit)?;
        if found.len() == limit {
            let last = found.last().map(|(key, _)| entry_tag(key)).transpose()?;
            // This table may have unread rows, so the merged batch must end at its last tag.
            batch_end = batch_end.min(last).or(batch_end).or(last);
        }
        for (key, value) in found {
            rows.push((entry_tag(&key)?, parse(*table, &value)?));
        }
    }
    rows.retain(|(tag, _)| batch_end.is_none_or(|batch_end| *tag <= batch_end));
    rows.sort_unstable_by_key(|(tag, _)| *tag);
    Ok((rows, batch_end))
}

pub(super) fn entry_tag(key: &[u8]) -> Result<NameTag, TableError> {
    let tag = key.get(16..48).unwrap_or_default();
    NameTag::try_from(tag).map_err(|error| TableError(format!("entry key: {error}")))
}
