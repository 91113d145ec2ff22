//! Pruning: removes previous versions, previous attributes and partial versions, but not the inode itself.

use coffer_model::encoding::encode;
use coffer_model::id::InodeId;
use coffer_model::log::HistoryRecord;
use coffer_model::object::{AttrsLeaf, HeadLeaf, StagedKey, StagedLeaf};

use crate::apply::pages::STEP_ROWS_MAX;
use crate::apply::{collect, refund};
use crate::retention::records::{attrs_before, attrs_superseded_at, version_superseded_at};
use crate::retention::scope::Scope;
use crate::state::{Event, OpRef, Row, Usage, load, previous_attrs_key, staged_key, version_key};
use crate::tables::{Overlay, Table, TableError, Tables};

/// Removes the `records` that the retention policy allows to be removed. Returns whether there were any.
pub(crate) fn step<T: Tables>(
    tables: &mut Overlay<T>,
    inode: &InodeId,
    records: &[HistoryRecord],
) -> Result<bool, TableError> {
    let scope = Scope::of(tables, inode)?.filter(|_| records.len() <= STEP_ROWS_MAX);
    let Some(scope) = scope else { return Ok(false) };
    let mut prune = Prune { tables, inode, scope, freed: None, has_garbage: false };
    for record in records {
        match *record {
            HistoryRecord::Version(number) => prune.version(number)?,
            HistoryRecord::Attrs(sequence, index) => prune.attrs(OpRef { sequence, index })?,
            HistoryRecord::Staged(write) => prune.staged(&StagedKey { inode: *inode, write })?,
        }
    }
    let Some(bytes) = prune.freed else { return Ok(false) };
    refund(prune.tables, &prune.scope.home, inode, Usage { bytes, ..Usage::default() })?;
    if prune.has_garbage {
        collect::schedule(prune.tables, inode)?;
    }
    Ok(true)
}

struct Prune<'a, T> {
    tables: &'a mut Overlay<T>,
    inode: &'a InodeId,
    scope: Scope,
    /// The total size of the removed payloads; `None` until a record is removed.
    freed: Option<u64>,
    /// Whether a removed record had a manifest, whose pages and chunks must be garbage collected.
    has_garbage: bool,
}

impl<T: Tables> Prune<'_, T> {
    fn version(&mut self, number: u64) -> Result<(), TableError> {
        let key = version_key(self.inode, number);
        let Some(row) = load::<Row<HeadLeaf>>(self.tables, Table::Versions, &key)? else {
            return Ok(());
        };
        if self.scope.may_prune(row.time, version_superseded_at(self.tables, self.inode, &row)?) {
            let key_before = version_key(self.inode, number.saturating_sub(1));
            if let Some(before) = load::<Row<HeadLeaf>>(self.tables, Table::Versions, &key_before)?
            {
                self.store_end((Table::Versions, &key_before), before, row.event());
            }
            self.has_garbage |= row.leaf.root.is_some();
            self.remove(Table::Versions, &key, &row.payload);
        }
        Ok(())
    }

    fn attrs(&mut self, at: OpRef) -> Result<(), TableError> {
        let key = previous_attrs_key(self.inode, at);
        let Some(row) = load::<Row<AttrsLeaf>>(self.tables, Table::Former, &key)? else {
            return Ok(());
        };
        if self.scope.may_prune(row.time, attrs_superseded_at(self.tables, self.inode, &row)?) {
            if let Some(before) = attrs_before(self.tables, self.inode, at)? {
                let key_before = previous_attrs_key(self.inode, before.at);
                self.store_end((Table::Former, &key_before), before, row.event());
            }
            self.remove(Table::Former, &key, &row.payload);
        }
        Ok(())
    }

    fn staged(&mut self, key: &StagedKey) -> Result<(), TableError> {
        let key = staged_key(key);
        let row: Option<Row<StagedLeaf>> = load(self.tables, Table::Staged, &key)?;
        if row.is_some_and(|row| self.scope.may_prune_staged(row.event())) {
            self.has_garbage = true;
            self.remove(Table::Staged, &key, &[]);
        }
        Ok(())
    }

    /// Stores in `row` when it was superseded, because its successor, which held that time, is being pruned.
    fn store_end<L: borsh::BorshSerialize>(
        &mut self,
        (table, key): (Table, &[u8]),
        row: Row<L>,
        end: Event,
    ) {
        if row.second_payload.is_empty() {
            self.tables.put(table, key, encode(&Row { second_payload: encode(&end), ..row }));
        }
    }

    fn remove(&mut self, table: Table, key: &[u8], payload: &[u8]) {
        self.tables.delete(table, key);
        *self.freed.get_or_insert(0) += payload.len() as u64;
    }
}
