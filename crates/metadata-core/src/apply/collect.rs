//! Garbage collection within one file: removes the manifest pages and chunk rows that no remaining version reaches.
//!
//! It is an incremental mark and sweep. A page is *pending* once it is known to be reachable, and *marked* once its children
//! are pending or its chunks are marked. Commits continue meanwhile and make their new root pending ([`protect`]). Nothing is
//! swept while a page is pending, so a page without a mark is unreachable at that moment.

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_model::encoding::encode;
use coffer_model::hash::Hash;
use coffer_model::id::{ChunkId, InodeId};
use coffer_model::manifest::{Page, Root};
use coffer_model::object::{HeadLeaf, StagedLeaf};

use crate::apply::pages::{PageRemoval, STEP_ROWS_MAX, chunks_in, stored_page};
use crate::apply::refund;
use crate::state::{InodeState, Row, after_prefix, load, page_key, parse};
use crate::tables::{Overlay, Rows, Table, TableError, Tables};

const PENDING_PAGE: u8 = 0;
const MARKED_PAGE: u8 = 1;
const MARKED_CHUNK: u8 = 2;
/// The cost of a swept page's 64 lookups, in rows of the step budget.
const LOOKUPS_PER_PAGE: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq, Default, BorshSerialize, BorshDeserialize)]
enum Phase {
    #[default]
    MarkHead,
    MarkStaged,
    MarkVersions,
    Sweep,
    ClearMarks,
}

#[derive(Default, BorshSerialize, BorshDeserialize)]
struct Collection {
    phase: Phase,
    /// The scan cursor of the current phase.
    from: Vec<u8>,
    /// The last chunk row processed for the page at `from`, if that page is only partly removed.
    reached: Vec<u8>,
    /// Whether more was pruned after marking began, so that another collection must follow.
    repeat: bool,
}

fn find(tables: &impl Tables, inode: &InodeId) -> Result<Option<Collection>, TableError> {
    load(tables, Table::Collections, inode.as_bytes())
}

fn mark_key(inode: &InodeId, kind: u8, id: &[u8]) -> Vec<u8> {
    [inode.as_bytes().as_slice(), &[kind], id].concat()
}

fn is_marked(
    tables: &impl Tables,
    inode: &InodeId,
    kind: u8,
    id: &[u8],
) -> Result<bool, TableError> {
    Ok(tables.get(Table::Collections, &mark_key(inode, kind, id))?.is_some())
}

fn enqueue_page<T: Tables>(
    tables: &mut Overlay<T>,
    inode: &InodeId,
    page: Root,
) -> Result<(), TableError> {
    if let Some(page) = page
        && !is_marked(tables, inode, MARKED_PAGE, page.as_bytes())?
    {
        tables.put(Table::Collections, &mark_key(inode, PENDING_PAGE, page.as_bytes()), Vec::new());
    }
    Ok(())
}

pub(crate) fn schedule<T: Tables>(
    tables: &mut Overlay<T>,
    inode: &InodeId,
) -> Result<(), TableError> {
    let mut collection = find(tables, inode)?.unwrap_or_default();
    collection.repeat = collection.phase != Phase::MarkHead;
    tables.put(Table::Collections, inode.as_bytes(), encode(&collection));
    Ok(())
}

/// Keeps a collection in progress from removing the chunks that a new manifest uses.
pub(crate) fn protect<T: Tables>(
    tables: &mut Overlay<T>,
    inode: &InodeId,
    root: Root,
) -> Result<(), TableError> {
    if root.is_some()
        && find(tables, inode)?
            .is_some_and(|it| !matches!(it.phase, Phase::MarkHead | Phase::ClearMarks))
    {
        enqueue_page(tables, inode, root)?;
    }
    Ok(())
}

/// Runs one bounded step. Returns `false` if no collection is scheduled.
pub(crate) fn step<T: Tables>(
    tables: &mut Overlay<T>,
    inode: &InodeId,
) -> Result<bool, TableError> {
    let state: Option<InodeState> = load(tables, Table::Inodes, inode.as_bytes())?;
    let (Some(state), Some(collection)) = (state, find(tables, inode)?) else { return Ok(false) };
    let mut step = Step { tables, inode, home: state.home, collection, rows_left: STEP_ROWS_MAX };
    while step.rows_left > 0 {
        if !step.mark_pending()? && step.advance()? {
            step.tables.delete(Table::Collections, inode.as_bytes());
            return Ok(true);
        }
    }
    step.tables.put(Table::Collections, inode.as_bytes(), encode(&step.collection));
    Ok(true)
}

struct Step<'a, T> {
    tables: &'a mut Overlay<T>,
    inode: &'a InodeId,
    home: InodeId,
    collection: Collection,
    rows_left: usize,
}

impl<T: Tables> Step<'_, T> {
    fn spend(&mut self, rows: usize) {
        self.rows_left = self.rows_left.saturating_sub(rows);
    }

    /// Marks one pending page. Returns `false` if there is none.
    fn mark_pending(&mut self) -> Result<bool, TableError> {
        let (inode, prefix) = (self.inode, mark_key(self.inode, PENDING_PAGE, &[]));
        let pending =
            self.tables.scan(Table::Collections, &prefix, &after_prefix(&prefix), 1)?.pop();
        let Some((key, _)) = pending else { return Ok(false) };
        let hash: Hash = parse(Table::Collections, &key[prefix.len()..])?;
        self.tables.delete(Table::Collections, &key);
        self.tables.put(
            Table::Collections,
            &mark_key(inode, MARKED_PAGE, hash.as_bytes()),
            Vec::new(),
        );
        let bytes = self.tables.get(Table::Pages, &page_key(inode, &hash))?;
        let bytes =
            bytes.ok_or_else(|| TableError(format!("page {hash} of {inode} is missing")))?;
        let page = stored_page(inode, &bytes)?;
        let chunks = chunks_in(&page);
        self.spend(1 + chunks.len());
        for chunk in chunks {
            self.tables.put(
                Table::Collections,
                &mark_key(inode, MARKED_CHUNK, chunk.as_bytes()),
                Vec::new(),
            );
        }
        if let Page::Interior(children) = page {
            self.spend(children.len());
            for child in children {
                enqueue_page(self.tables, inode, child)?;
            }
        }
        Ok(true)
    }

    /// Advances the current phase. Returns whether the collection has finished.
    fn advance(&mut self) -> Result<bool, TableError> {
        let inode = self.inode;
        match self.collection.phase {
            Phase::MarkHead => {
                let head: Option<Row<HeadLeaf>> =
                    load(self.tables, Table::Heads, inode.as_bytes())?;
                enqueue_page(self.tables, inode, head.and_then(|row| row.leaf.root))?;
                self.enter(Phase::MarkStaged);
            }
            Phase::MarkStaged => {
                for (_, value) in self.next_rows(Table::Staged, Phase::MarkVersions)? {
                    enqueue_page(
                        self.tables,
                        inode,
                        parse::<Row<StagedLeaf>>(Table::Staged, &value)?.leaf.root,
                    )?;
                }
            }
            Phase::MarkVersions => {
                for (_, value) in self.next_rows(Table::Versions, Phase::Sweep)? {
                    enqueue_page(
                        self.tables,
                        inode,
                        parse::<Row<HeadLeaf>>(Table::Versions, &value)?.leaf.root,
                    )?;
                }
            }
            Phase::Sweep => self.sweep_page()?,
            Phase::ClearMarks => {
                let (from, to) = (mark_key(inode, 0, &[]), after_prefix(inode.as_bytes()));
                let marks = self.tables.scan(Table::Collections, &from, &to, self.rows_left)?;
                let is_cleared = marks.len() < self.rows_left;
                self.spend(marks.len());
                for (key, _) in marks {
                    self.tables.delete(Table::Collections, &key);
                }
                if is_cleared {
                    return Ok(!std::mem::take(&mut self.collection).repeat);
                }
            }
        }
        Ok(false)
    }

    fn enter(&mut self, phase: Phase) {
        self.collection =
            Collection { phase, repeat: self.collection.repeat, ..Collection::default() };
    }

    fn scan(&self, table: Table, limit: usize) -> Result<Rows, TableError> {
        let prefix = self.inode.as_bytes().as_slice();
        self.tables.scan(table, prefix.max(&self.collection.from), &after_prefix(prefix), limit)
    }

    /// Returns the inode's next batch of rows in `table`. Enters phase `then` after the last batch.
    fn next_rows(&mut self, table: Table, then: Phase) -> Result<Rows, TableError> {
        let rows = self.scan(table, self.rows_left)?;
        match rows.last().filter(|_| rows.len() == self.rows_left) {
            Some((key, _)) => self.collection.from = after_prefix(key),
            None => self.enter(then),
        }
        self.spend(rows.len());
        Ok(rows)
    }

    fn sweep_page(&mut self) -> Result<(), TableError> {
        let inode = self.inode;
        let Some((key, bytes)) = self.scan(Table::Pages, 1)?.pop() else {
            self.enter(Phase::ClearMarks);
            return Ok(());
        };
        let reached = std::mem::take(&mut self.collection.reached);
        if is_marked(self.tables, inode, MARKED_PAGE, &key[size_of::<InodeId>()..])? {
            self.spend(1);
            self.collection.from = after_prefix(&key);
            return Ok(());
        }
        let in_use = |tables: &Overlay<T>, chunk: &ChunkId| {
            is_marked(tables, inode, MARKED_CHUNK, chunk.as_bytes())
        };
        let mut removal = PageRemoval::new(*inode, reached, self.rows_left);
        let is_removed = removal.remove(self.tables, &key, &bytes, in_use)?;
        self.collection.from = if is_removed { after_prefix(&key) } else { key };
        (self.collection.reached, self.rows_left) = (removal.reached, removal.rows_left);
        self.spend(LOOKUPS_PER_PAGE);
        refund(self.tables, &self.home, inode, removal.freed)
    }
}
