//! Removes a manifest page together with the rows of the chunks that it references.

use std::collections::BTreeSet;

use coffer_model::id::{ChunkId, InodeId};
use coffer_model::log::ChunkRow;
use coffer_model::manifest::{Page, Slot};

use crate::state::{Usage, after_prefix, parse, row_key};
use crate::tables::{Overlay, Table, TableError, Tables};

/// The most rows that one purge or collection step examines. A step blocks every later log entry.
pub(crate) const STEP_ROWS_MAX: usize = 256;

pub(crate) fn stored_page(inode: &InodeId, bytes: &[u8]) -> Result<Page, TableError> {
    Page::parse(bytes).map_err(|error| TableError(format!("page of {inode}: {error}")))
}

/// The chunks that a page references directly, sorted.
pub(crate) fn chunks_in(page: &Page) -> BTreeSet<ChunkId> {
    let Page::Leaf(slots) = page else { return BTreeSet::new() };
    let chunk = |slot: &Slot| match slot {
        Slot::Chunk(chunk) => Some(chunk.chunk),
        Slot::Hole => None,
    };
    slots.iter().filter_map(chunk).collect()
}

/// The progress of removing one page.
pub(super) struct PageRemoval {
    inode: InodeId,
    /// The chunk row at which to resume; empty at the start.
    pub(super) reached: Vec<u8>,
    pub(super) rows_left: usize,
    pub(super) freed: Usage,
}

impl PageRemoval {
    pub(super) fn new(inode: InodeId, resume_key: Vec<u8>, rows_left: usize) -> Self {
        Self { inode, reached: resume_key, rows_left, freed: Usage::default() }
    }

    /// Removes the inode's rows for the page's chunks that are not `in_use`, then the page itself. Returns `false` if
    /// the row budget ran out first.
    pub(super) fn remove<T: Tables>(
        &mut self,
        tables: &mut Overlay<T>,
        key: &[u8],
        bytes: &[u8],
        in_use: impl Fn(&Overlay<T>, &ChunkId) -> Result<bool, TableError>,
    ) -> Result<bool, TableError> {
        for chunk in chunks_in(&stored_page(&self.inode, bytes)?) {
            if !in_use(tables, &chunk)? && !self.remove_rows(tables, &chunk)? {
                return Ok(false);
            }
        }
        tables.delete(Table::Pages, key);
        self.freed.bytes += bytes.len() as u64;
        self.rows_left = self.rows_left.saturating_sub(1);
        self.reached.clear();
        Ok(true)
    }

    /// Removes the inode's rows for `chunk`. Returns `false` if the row budget ran out first.
    fn remove_rows<T: Tables>(
        &mut self,
        tables: &mut Overlay<T>,
        chunk: &ChunkId,
    ) -> Result<bool, TableError> {
        let from = row_key(chunk, 0).max(self.reached.clone());
        let rows =
            tables.scan(Table::Rows, &from, &after_prefix(chunk.as_bytes()), self.rows_left)?;
        let is_complete = rows.len() < self.rows_left;
        self.rows_left -= rows.len();
        if !is_complete {
            self.reached = rows.last().map_or(from, |(key, _)| after_prefix(key));
        }
        for (key, value) in rows {
            let row: ChunkRow = parse(Table::Rows, &value)?;
            if row.inode == self.inode {
                tables.delete(Table::Feed, &key[32..]);
                tables.delete(Table::Rows, &key);
                self.freed.bytes += u64::from(row.length);
                self.freed.rows += 1;
            }
        }
        Ok(is_complete)
    }
}
