//! Scan hints for tables that are used as queues.

use std::collections::BTreeMap;

use coffer_metadata_core::Table;
use parking_lot::{Mutex, MutexGuard};

/// A lower bound on the first key of each queue-like table. The state machine reads their first rows for every bundle,
/// and would otherwise scan all uncompacted tombstones each time.
#[derive(Debug, Default)]
pub(super) struct FirstKeys(Mutex<BTreeMap<Table, Vec<u8>>>);

impl FirstKeys {
    pub(super) const fn is_for(table: Table) -> bool {
        matches!(table, Table::RepeatsByTime | Table::Deleted)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<Table, Vec<u8>>> {
        self.0.lock()
    }

    pub(super) fn of(&self, table: Table) -> Option<Vec<u8>> {
        self.lock().get(&table).cloned()
    }

    /// Raises the bound after a scan from the start of the table to `to`, whose first result was `first`.
    pub(super) fn found(&self, table: Table, first: Option<&[u8]>, to: &[u8]) {
        let first = first.unwrap_or(to);
        let mut all = self.lock();
        if all.get(&table).is_none_or(|known| known.as_slice() < first) {
            all.insert(table, first.to_vec());
        }
    }

    /// Lowers the bound for a key that is about to be written.
    pub(super) fn put(&self, table: Table, key: &[u8]) {
        let mut all = self.lock();
        if let Some(known) = all.get_mut(&table).filter(|known| key < known.as_slice()) {
            *known = key.to_vec();
        }
    }

    /// Clears all bounds after the tables were replaced.
    pub(super) fn forget(&self) {
        self.lock().clear();
    }
}
