//! The first keys of tables that lose their first rows all the time.

use std::collections::BTreeMap;

use coffer_metadata_core::Table;
use parking_lot::{Mutex, MutexGuard};

/// The first keys of tables that lose their first rows all the time; no row stands before them. A scan from the beginning
/// would pass all removed rows that are not compacted yet, and the state machine reads the first rows with every bundle.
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

    /// A scan from the beginning of the table to `to` found `first` first.
    pub(super) fn found(&self, table: Table, first: Option<&[u8]>, to: &[u8]) {
        let first = first.unwrap_or(to);
        let mut all = self.lock();
        if all.get(&table).is_none_or(|known| known.as_slice() < first) {
            all.insert(table, first.to_vec());
        }
    }

    /// A row is going to be written.
    pub(super) fn put(&self, table: Table, key: &[u8]) {
        let mut all = self.lock();
        if let Some(known) = all.get_mut(&table).filter(|known| key < known.as_slice()) {
            *known = key.to_vec();
        }
    }

    /// Nothing is known of other tables.
    pub(super) fn forget(&self) {
        self.lock().clear();
    }
}
