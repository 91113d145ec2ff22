//! Queries for storage nodes: which chunks a node must hold, and which it may garbage collect.

use coffer_model::id::{ChunkId, InodeId, NodeId};
use coffer_model::layout::{Layout, Partition};
use coffer_model::log::ChunkRow;
use coffer_model::share::ShareProof;

use crate::access;
use crate::query::belongs_to;
use crate::state::{Layouts, after_prefix, load, meta, parse, row_key};
use crate::tables::{Table, TableError, Tables};

/// The most range scans in one call of [`rows_of`]. A node may have tens of thousands of empty partitions, and a chunk
/// may be referenced by as many files.
const ROWS_SCANS_MAX: usize = 1024;

/// The current and unretired layouts. `None` before bootstrap.
pub fn layouts(tables: &impl Tables) -> Result<Option<Layouts>, TableError> {
    Layouts::load(tables)
}

/// Each storage node's latest signed statement that it holds all its assigned chunks, even if it is for a previous
/// layout.
pub fn proofs(tables: &impl Tables) -> Result<Vec<ShareProof>, TableError> {
    let rows = tables.scan(Table::Proofs, &[], &[u8::MAX; 17], usize::from(u16::MAX))?;
    rows.iter().map(|(_, value)| parse(Table::Proofs, value)).collect()
}

/// The last assigned feed position.
pub fn feed_position(tables: &impl Tables) -> Result<u64, TableError> {
    Ok(load(tables, Table::Meta, meta::FEED)?.unwrap_or(0))
}

/// The feed rows after a position that any of the layouts assigns to a node, in commit order. Also returns the next
/// position and whether more rows are available.
pub fn feed(
    tables: &impl Tables,
    layouts: &[Layout],
    node: NodeId,
    after: u64,
    limit: usize,
) -> Result<(Vec<ChunkRow>, u64, bool), TableError> {
    let scanned = feed_rows(tables, after, u64::MAX, limit)?;
    let (next, has_more) =
        (scanned.last().map_or(after, |(position, _)| *position), scanned.len() == limit);
    let rows = scanned
        .into_iter()
        .map(|(_, row)| row)
        .filter(|row| holds(layouts, node, &row.chunk))
        .collect();
    Ok((rows, next, has_more))
}

/// Up to `limit` rows of the feed above `after` and up to `until`, with their positions.
pub fn feed_rows(
    tables: &impl Tables,
    after: u64,
    until: u64,
    limit: usize,
) -> Result<Vec<(u64, ChunkRow)>, TableError> {
    let (from, to) = (after.saturating_add(1).to_be_bytes(), after_prefix(&until.to_be_bytes()));
    let row = |(key, value): &(Vec<u8>, Vec<u8>)| {
        Ok((u64::from_be_bytes(parse(Table::Feed, key)?), parse(Table::Feed, value)?))
    };
    tables.scan(Table::Feed, &from, &to, limit)?.iter().map(row).collect()
}

/// The chunks after `after` that any of the layouts assigns to a node, in ID order, and the next cursor unless the end
/// was reached. Each chunk appears once, with its first row, whose length is client-supplied and unverified. Other
/// partitions are not read.
pub fn rows_of(
    tables: &impl Tables,
    layouts: &[Layout],
    node: NodeId,
    after: Option<&ChunkId>,
    limit: usize,
) -> Result<(Vec<ChunkRow>, Option<ChunkId>), TableError> {
    let mut from = after.map_or_else(Vec::new, |after| after_prefix(after.as_bytes()));
    let mut rows: Vec<ChunkRow> = Vec::new();
    let mut cursor = after.copied();
    let mut scans = 0;
    for (first, last) in ranges(layouts, node) {
        let end = after_prefix(last.as_bytes());
        from = from.max(first.as_bytes().to_vec());
        while from < end {
            if scans == ROWS_SCANS_MAX || rows.len() >= limit.max(1) {
                return Ok((rows, cursor));
            }
            scans += 1;
            let wanted = limit.max(1) - rows.len();
            let scanned = tables.scan(Table::Rows, &from, &end, wanted)?;
            let is_full_page = scanned.len() == wanted;
            for (_, value) in scanned {
                let row: ChunkRow = parse(Table::Rows, &value)?;
                // Skip the chunk's other rows.
                from = after_prefix(row.chunk.as_bytes());
                cursor = Some(row.chunk);
                if rows.last().is_none_or(|before| before.chunk != row.chunk) {
                    rows.push(row);
                }
            }
            if !is_full_page {
                break;
            }
        }
        cursor = Some(last);
    }
    Ok((rows, None))
}

/// Up to `limit` files that reference a chunk, each with the name of its home's owner.
pub fn files_of(
    tables: &impl Tables,
    chunk: &ChunkId,
    limit: usize,
) -> Result<Vec<(InodeId, Option<String>)>, TableError> {
    let (from, end) = (row_key(chunk, 0), after_prefix(chunk.as_bytes()));
    let mut files: Vec<(InodeId, Option<String>)> = Vec::new();
    // A file may reference the chunk in several versions.
    for (_, value) in tables.scan(Table::Rows, &from, &end, limit)? {
        let ChunkRow { inode, .. } = parse(Table::Rows, &value)?;
        if files.iter().any(|(known, _)| *known == inode) {
            continue;
        }
        let owner = match belongs_to(tables, &inode)? {
            Some((home, _)) => access::owner(tables, &home)?,
            None => None,
        };
        let name = match owner {
            Some(owner) => tables.get(Table::Principals, owner.as_bytes())?,
            None => None,
        };
        files.push((inode, name.map(|name| String::from_utf8_lossy(&name).into_owned())));
    }
    Ok(files)
}

/// The chunks that a node may delete: unreferenced ones, and those that no layout assigns to it and that their assigned
/// nodes have confirmed holding.
pub fn releasable(
    tables: &impl Tables,
    layouts: &Layouts,
    node: NodeId,
    chunks: &[ChunkId],
) -> Result<Vec<ChunkId>, TableError> {
    let mut deletable = Vec::new();
    for chunk in chunks {
        let is_referenced = row_after(tables, chunk, 0)?;
        if !is_referenced
            || (!holds(&layouts.layouts, node, chunk) && proven(tables, layouts, chunk)?)
        {
            deletable.push(*chunk);
        }
    }
    Ok(deletable)
}

/// Whether every node to which the current layout assigns the chunk has confirmed holding its chunks, up to a feed
/// position that covers all references to this one.
fn proven(tables: &impl Tables, layouts: &Layouts, chunk: &ChunkId) -> Result<bool, TableError> {
    for holder in layouts.current().nodes_of(chunk) {
        let Some(position) = layouts.proven(tables, holder)? else { return Ok(false) };
        if row_after(tables, chunk, position)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether the chunk has a row after a feed position.
fn row_after(tables: &impl Tables, chunk: &ChunkId, after: u64) -> Result<bool, TableError> {
    let from = row_key(chunk, after.saturating_add(1));
    let end = after_prefix(chunk.as_bytes());
    Ok(!tables.scan(Table::Rows, &from, &end, 1)?.is_empty())
}

fn holds(layouts: &[Layout], node: NodeId, chunk: &ChunkId) -> bool {
    let assigns =
        |layout: &Layout| layout.holds(node, Partition::of(chunk, layout.partition_bits()));
    layouts.iter().any(assigns)
}

/// The first and last chunk ID of each contiguous run of partitions that any layout assigns to a node.
fn ranges(layouts: &[Layout], node: NodeId) -> Vec<(ChunkId, ChunkId)> {
    // All layouts of a cluster have the same partitions.
    let Some(layout) = layouts.first() else { return Vec::new() };
    let shift = 16 - layout.partition_bits();
    let mut ranges: Vec<(u16, u16)> = Vec::new();
    for partition in layout.partitions() {
        if !layouts.iter().any(|layout| layout.holds(node, partition)) {
            continue;
        }
        let number = partition.number();
        match ranges.last_mut() {
            Some((_, last)) if last.checked_add(1) == Some(number) => *last = number,
            _ => ranges.push((number, number)),
        }
    }
    let chunk = |prefix: u16, rest: u8| {
        let mut id = [rest; 32];
        id[..2].copy_from_slice(&prefix.to_be_bytes());
        ChunkId::from_bytes(id)
    };
    let low = |number: u16| number << shift;
    let high = |number: u16| low(number) | ((1u16 << shift) - 1);
    let bounds = |(first, last)| (chunk(low(first), 0), chunk(high(last), u8::MAX));
    ranges.into_iter().map(bounds).collect()
}
