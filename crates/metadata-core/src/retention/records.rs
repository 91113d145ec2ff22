//! Previous versions and attributes of an inode, with gaps where some were pruned.
//!
//! A record is superseded by the op that wrote the next one. If that next record is pruned, the op and its time are
//! copied to the earlier record's `second_payload`.

use coffer_model::id::InodeId;
use coffer_model::object::{AttrsLeaf, EntryKey, HeadLeaf};

use crate::state::{
    ATTRS_TAG, Event, OpRef, Row, after_prefix, entry_key, load, parse, previous_attrs_key,
    version_key,
};
use crate::tables::{Table, TableError, Tables};

/// When this version or attribute record was superseded, if that is stored in its row because the next record was
/// pruned.
pub(crate) fn stored_superseded_at<L>(row: &Row<L>) -> Result<Option<Event>, TableError> {
    let payload = Some(&row.second_payload).filter(|payload| !payload.is_empty());
    payload.map(|payload| parse(Table::Versions, payload)).transpose()
}

fn missing_successor(inode: &InodeId) -> TableError {
    TableError(format!("a previous version of {inode} has no successor"))
}

/// When a previous version was replaced.
pub(crate) fn version_superseded_at(
    tables: &impl Tables,
    inode: &InodeId,
    row: &Row<HeadLeaf>,
) -> Result<Event, TableError> {
    if let Some(end) = stored_superseded_at(row)? {
        return Ok(end);
    }
    let next = version_key(inode, row.leaf.version.saturating_add(1));
    let next: Option<Row<HeadLeaf>> = match load(tables, Table::Versions, &next)? {
        Some(next) => Some(next),
        None => load(tables, Table::Heads, inode.as_bytes())?,
    };
    next.map(|next| next.event()).ok_or_else(|| missing_successor(inode))
}

/// The highest previous version below `before`.
pub(crate) fn version_before(
    tables: &impl Tables,
    inode: &InodeId,
    before: u64,
) -> Result<Option<Row<HeadLeaf>>, TableError> {
    if before <= 1 {
        return Ok(None);
    }
    match load(tables, Table::Versions, &version_key(inode, before - 1))? {
        Some(row) => Ok(Some(row)),
        None => last_version(tables, inode, before, |_| true),
    }
}

/// The highest previous version below `before` for which `matches` is true. It must also be true for all lower
/// versions: tables have no reverse scan, so this is a binary search.
pub(crate) fn last_version(
    tables: &impl Tables,
    inode: &InodeId,
    mut before: u64,
    matches: impl Fn(&Row<HeadLeaf>) -> bool,
) -> Result<Option<Row<HeadLeaf>>, TableError> {
    let (mut from, mut best) = (1, None);
    while from < before {
        let middle = from + (before - from) / 2;
        let first = tables.scan(
            Table::Versions,
            &version_key(inode, middle),
            &version_key(inode, before),
            1,
        )?;
        let row: Option<Row<HeadLeaf>> =
            first.first().map(|(_, value)| parse(Table::Versions, value)).transpose()?;
        match row.filter(&matches) {
            Some(row) => (from, best) = (row.leaf.version + 1, Some(row)),
            None => before = middle,
        }
    }
    Ok(best)
}

/// The prefix of an inode's previous attributes in [`Table::Former`], which are sorted newest first.
pub(crate) fn attrs_prefix(inode: &InodeId) -> Vec<u8> {
    entry_key(&EntryKey { directory: *inode, tag: ATTRS_TAG })
}

/// The newest previous attributes that were set before an op.
pub(crate) fn attrs_before(
    tables: &impl Tables,
    inode: &InodeId,
    at: OpRef,
) -> Result<Option<Row<AttrsLeaf>>, TableError> {
    let (from, to) =
        (after_prefix(&previous_attrs_key(inode, at)), after_prefix(&attrs_prefix(inode)));
    let first = tables.scan(Table::Former, &from, &to, 1)?;
    first.first().map(|(_, value)| parse(Table::Former, value)).transpose()
}

/// When an earlier set of attributes was replaced.
pub(crate) fn attrs_superseded_at(
    tables: &impl Tables,
    inode: &InodeId,
    row: &Row<AttrsLeaf>,
) -> Result<Event, TableError> {
    if let Some(end) = stored_superseded_at(row)? {
        return Ok(end);
    }
    let current: Row<AttrsLeaf> =
        load(tables, Table::Attrs, inode.as_bytes())?.ok_or_else(|| missing_successor(inode))?;
    // Newer rows have lower keys, so the successor is found by a binary search over op positions.
    let position = |at: OpRef| u128::from(at.sequence) << 16 | u128::from(at.index);
    let (mut searched, mut next) = (position(row.at), current.event());
    let mut probe = position(next.at);
    while searched < position(next.at) {
        let at = OpRef {
            sequence: u64::try_from(probe >> 16).unwrap_or(u64::MAX),
            index: u16::try_from(probe & 0xffff).unwrap_or(u16::MAX),
        };
        match attrs_before(tables, inode, at)?.filter(|found| found.at > row.at) {
            Some(found) => next = found.event(),
            None => searched = probe,
        }
        probe = searched + (position(next.at) - searched).div_ceil(2);
    }
    Ok(next)
}
