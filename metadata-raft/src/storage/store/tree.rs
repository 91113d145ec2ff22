//! Roots and consistency proofs for any size of the log. Each member stores the upper nodes of the log's Merkle tree for
//! itself, outside the replicated tables, and computes the lower ones from the entries.
//!
//! ```text
//! "tree"                                       → frontier of the entries whose nodes are stored
//! "tree/" ‖ height: u8 ‖ index: u64 big-endian → node hash
//! ```

use coffer_metadata_core::{Table, TableError, Tables, query};
use coffer_model::answer::LogHead;
use coffer_model::encoding::{decode, encode};
use coffer_model::merkle::{Frontier, Subtrees, TreeHash, leaf_hash};
use coffer_service::cache::BoundedCache;
use rocksdb::WriteBatch;

use super::{META, Store, StoreError, Sync, View, damaged};

const FRONTIER_KEY: &[u8] = b"tree";
/// Lowest stored tree level. Lower nodes are recomputed with at most 16 lookups; storing them would make the index 16
/// times as large.
const STORED_HEIGHT_MIN: u32 = 4;
/// Indexing runs once this many entries are unindexed.
pub(crate) const INDEX_STEP: u64 = 1024;
/// Entries that one call of [`Store::index_log`] reads.
const INDEX_BATCH_MAX: u64 = 16 * INDEX_STEP;
/// Maximum unindexed entries at which proofs are served. With more, one proof would take too long.
const UNINDEXED_MAX: u64 = 64 * INDEX_STEP;
/// Large enough that proofs between recent sizes need no disk reads.
const CACHED_NODES: usize = 1 << 15;

pub(super) type NodeCache = BoundedCache<(u32, u64), TreeHash>;

pub(super) fn node_cache() -> NodeCache {
    BoundedCache::new(CACHED_NODES, None)
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum TreeError {
    #[error("the log is still being indexed")]
    NotIndexed,
    #[error(transparent)]
    Store(#[from] TableError),
}

fn node_key(height: u32, index: u64) -> Vec<u8> {
    [b"tree/", &height.to_be_bytes()[3..], &index.to_be_bytes()].concat()
}

impl Store {
    fn indexed(&self) -> Result<Frontier, StoreError> {
        let what = "the index of the log";
        let stored = self.read(what, FRONTIER_KEY)?.map(|bytes| decode(what, &bytes));
        Ok(stored.transpose().map_err(|error| damaged(what, error))?.unwrap_or_default())
    }

    /// Indexes the next batch of entries. Returns the total number indexed.
    pub(crate) fn index_log(&self) -> Result<u64, StoreError> {
        let mut frontier = self.indexed()?;
        let (from, to) = (frontier.size(), frontier.size() + INDEX_BATCH_MAX);
        let rows = self.scan(Table::Log, &from.to_be_bytes(), &to.to_be_bytes(), usize::MAX);
        let (mut batch, family) = (WriteBatch::default(), self.family(META));
        for (_, entry) in rows.map_err(|error| damaged("the log", error))? {
            frontier.append_with(leaf_hash(&entry), |height, index, hash| {
                if height >= STORED_HEIGHT_MIN {
                    batch.put_cf(&family, node_key(height, index), hash);
                }
            });
        }
        batch.put_cf(&family, FRONTIER_KEY, encode(&frontier));
        self.write(batch, Sync::Later)?;
        Ok(frontier.size())
    }
}

impl View {
    /// Whether roots and proofs are available.
    pub(crate) fn is_indexed(&self) -> Result<bool, TableError> {
        let size = query::revision(self)?;
        let indexed = || self.0.borrow_owner().indexed().map_err(|it| TableError(it.to_string()));
        Ok(size <= UNINDEXED_MAX || size - UNINDEXED_MAX <= indexed()?.size())
    }

    /// The log head after the first `size` entries; `None` if the log is shorter.
    pub(crate) fn head_at(&self, size: u64) -> Result<Option<LogHead>, TreeError> {
        let head = query::log_head(self)?;
        if size >= head.size {
            return Ok((size == head.size).then_some(head));
        }
        Ok(Some(LogHead { size, root: self.tree()?.root_at(size)?, ..head }))
    }

    /// Proves that the first `new` entries extend the first `old`.
    pub(crate) fn consistency(&self, old: u64, new: u64) -> Result<Vec<TreeHash>, TreeError> {
        if old == 0 || old >= new { Ok(Vec::new()) } else { self.tree()?.consistency(old, new) }
    }

    fn tree(&self) -> Result<LogTree<'_>, TreeError> {
        if self.is_indexed()? { Ok(LogTree(self)) } else { Err(TreeError::NotIndexed) }
    }
}

struct LogTree<'a>(&'a View);

impl Subtrees for LogTree<'_> {
    type Error = TreeError;

    fn subtree(&self, height: u32, index: u64) -> Result<TreeHash, TreeError> {
        let store = self.0.0.borrow_owner();
        if let Some(hash) = store.tree_nodes.get(&(height, index)) {
            return Ok(hash);
        }
        let hash = if height == 0 {
            let entry = self.0.get(Table::Log, &index.to_be_bytes())?;
            leaf_hash(&entry.ok_or_else(|| TableError(format!("log entry {index} is missing")))?)
        } else {
            let stored = (height >= STORED_HEIGHT_MIN)
                .then(|| store.read("the index of the log", &node_key(height, index)));
            let stored = stored.transpose().map_err(|error| TableError(error.to_string()))?;
            match stored.flatten().and_then(|bytes| bytes.try_into().ok()) {
                Some(hash) => hash,
                None => self.join_halves(height, index)?,
            }
        };
        store.tree_nodes.insert((height, index), hash);
        Ok(hash)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coffer_metadata_core::state::meta;
    use coffer_model::id::{ClusterId, MemberId};

    use super::*;

    fn open(dir: &tempfile::TempDir) -> Arc<Store> {
        Store::open(dir.path(), &ClusterId::from_bytes([1; 32]), MemberId::from_u64(7)).unwrap()
    }

    #[test]
    fn long_log_has_proofs_after_indexing() {
        let (dir, size) = (tempfile::tempdir().unwrap(), UNINDEXED_MAX + 777);
        let (store, mut frontier, mut heads) = (open(&dir), Frontier::default(), Vec::new());
        let mut batch = WriteBatch::default();
        for sequence in 0..size {
            let entry = sequence.to_be_bytes();
            batch.put_cf(&store.column(Table::Log), entry, entry);
            frontier.append(leaf_hash(&entry));
            if sequence % 4099 == 0 || sequence + 2 >= size {
                heads.push(LogHead::new(frontier.size(), frontier.root()));
            }
        }
        batch.put_cf(&store.column(Table::Meta), meta::FRONTIER, encode(&frontier));
        store.write(batch, Sync::Now).unwrap();
        assert!(matches!(View::of(&store).consistency(1, size), Err(TreeError::NotIndexed)));

        while store.index_log().unwrap() < size {}
        store.sync().unwrap();
        drop(store);
        let store = open(&dir);
        let (view, last) = (View::of(&store), heads.pop().unwrap());
        for head in &heads {
            assert_eq!(view.head_at(head.size).unwrap(), Some(*head));
            assert!(last.extends(head, &view.consistency(head.size, size).unwrap()));
        }
        assert_eq!(view.head_at(size + 1).unwrap(), None);
        assert!(store.tree_nodes.len() < 100 * heads.len(), "the stored nodes were not used");
    }
}
