//! Queries for a home's retention rules and purge requests, and for the quota that its history uses.

use coffer_model::hash::Hash;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::manifest::{Page, Slot};
use coffer_model::object::{HeadLeaf, Kind};
use coffer_model::retention::PurgeTarget;

use super::{QueryError, readable};
use crate::access::owns;
use crate::apply::ops::ENTRY_BYTES;
use crate::apply::pages::stored_page;
use crate::apply::tree::locate_any;
use crate::retention::children::children;
use crate::retention::predecessors::is_version;
use crate::retention::records::attrs_prefix;
use crate::retention::rules::{DirectoryRule, home_key, requests_of, rule_key};
use crate::state::{Event, Row, Usage, after_prefix, inode_usage_key, load, page_key, parse};
use crate::tables::{Table, TableError, Tables};

/// The most retention rules per page of results.
const RULES_PAGE: usize = 256;
/// The most manifest pages read per query, covering about a terabyte. Further files are reported as having no history.
const PAGES_MAX: usize = 1 << 14;

/// The most previous names counted per item. Each is charged to the quota for as long as the item exists.
const LEFT_NAMES_MAX: usize = 256;

/// One page of the ops that set a home's retention rules, starting after the directory `after`, and the next cursor.
/// The first page also has the ops of pending purge requests.
pub fn retention_ops(
    tables: &impl Tables,
    principal: PrincipalId,
    home: &InodeId,
    after: Option<&InodeId>,
) -> Result<(Vec<Event>, Option<InodeId>), QueryError> {
    readable(tables, principal, home)?;
    let requests = if after.is_none() { requests_of(tables, home)? } else { Vec::new() };
    let mut ops: Vec<(InodeId, Event)> =
        requests.iter().map(|it| (it.target.directory, it.made)).collect();
    let prefix = home_key(home);
    let from = [&after.map_or(prefix.clone(), |after| rule_key(home, after))[..], &[0]].concat();
    let rows = tables.scan(Table::Rules, &from, &after_prefix(&prefix), RULES_PAGE)?;
    for (key, value) in &rows {
        let DirectoryRule { made, rule, .. } = parse(Table::Rules, value)?;
        let directory = parse(Table::Rules, &key[prefix.len()..])?;
        ops.extend(rule.map(|_| (directory, made)));
    }
    // Any admin of a group must be able to cancel a purge, also in a restricted folder.
    let owns = owns(tables, principal, home)?;
    ops.retain(|(directory, _)| owns || readable(tables, principal, directory).is_ok());
    let ops = ops.into_iter().map(|(_, made)| made).collect();
    let last = rows.last().filter(|_| rows.len() == RULES_PAGE);
    Ok((ops, last.map(|(key, _)| parse(Table::Rules, &key[prefix.len()..])).transpose()?))
}

/// The quota used by the history of one page of a directory's items.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistorySize {
    /// Bytes used by the previous versions and attributes of existing items, including files replaced by a save.
    pub version_bytes: u64,
    /// Bytes used by deleted items.
    pub trash_bytes: u64,
    /// Existing subdirectories, whose contents are not included.
    pub directories: Vec<InodeId>,
    /// Deleted subdirectories, whose contents are not included.
    pub deleted_directories: Vec<InodeId>,
    /// The cursor of the next page; empty after the last.
    pub next: Vec<u8>,
}

/// Measures the history of one page of the target's direct children. Only the home's owner may call it.
pub fn history_size(
    tables: &impl Tables,
    principal: PrincipalId,
    target: &PurgeTarget,
    cursor: &[u8],
) -> Result<HistorySize, QueryError> {
    let location = locate_any(tables, &target.directory)?;
    if !owns(tables, principal, &location.home)? {
        return Err(QueryError::Denied);
    }
    let is_live = location.levels.iter().all(|level| level.is_linked);
    let page = children(tables, target, cursor)?;
    let (mut size, mut pages_left) =
        (HistorySize { next: page.next, ..HistorySize::default() }, PAGES_MAX);
    for (inode, state) in page.items {
        let usage: Option<Usage> =
            load(tables, Table::InodeUsage, &inode_usage_key(&inode, &location.home))?;
        let (charged, directory) =
            (usage.unwrap_or_default().bytes, (state.kind == Kind::Directory).then_some(inode));
        if is_live && !state.linked && is_version(tables, &inode)? {
            size.version_bytes += charged;
            continue;
        }
        if !(is_live && state.linked) {
            size.trash_bytes += charged;
            size.deleted_directories.extend(directory);
            continue;
        }
        size.directories.extend(directory);
        if has_history(tables, &inode)? {
            size.version_bytes +=
                charged.saturating_sub(current_bytes(tables, &inode, &mut pages_left)?);
        }
    }
    Ok(size)
}

fn has_history(tables: &impl Tables, inode: &InodeId) -> Result<bool, TableError> {
    let (inode_key, attrs) = (inode.as_bytes().as_slice(), attrs_prefix(inode));
    for (table, prefix) in
        [(Table::Versions, inode_key), (Table::Former, &attrs), (Table::Staged, inode_key)]
    {
        if !tables.scan(table, prefix, &after_prefix(prefix), 1)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The bytes that an inode would use without its history. `u64::MAX` if `pages_left` runs out.
fn current_bytes(
    tables: &impl Tables,
    inode: &InodeId,
    pages_left: &mut usize,
) -> Result<u64, TableError> {
    let head: Option<Row<HeadLeaf>> = load(tables, Table::Heads, inode.as_bytes())?;
    let inode_key = inode.as_bytes();
    let names = 1 + tables
        .scan(Table::LeftNames, inode_key, &after_prefix(inode_key), LEFT_NAMES_MAX)?
        .len() as u64;
    let mut bytes = ENTRY_BYTES * names + head.as_ref().map_or(0, |head| head.payload.len() as u64);
    let mut unread: Vec<Hash> = head.and_then(|head| head.leaf.root).into_iter().collect();
    while let Some(hash) = unread.pop() {
        let page = tables.get(Table::Pages, &page_key(inode, &hash))?.filter(|_| *pages_left > 0);
        let Some(page) = page else { return Ok(u64::MAX) };
        *pages_left -= 1;
        bytes += page.len() as u64;
        match stored_page(inode, &page)? {
            Page::Interior(children) => unread.extend(children.into_iter().flatten()),
            Page::Leaf(slots) => {
                let length = |slot: Slot| {
                    if let Slot::Chunk(chunk) = slot { u64::from(chunk.length) } else { 0 }
                };
                bytes += slots.into_iter().map(length).sum::<u64>();
            }
        }
    }
    Ok(bytes)
}
