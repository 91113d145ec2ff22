//! Stages a received snapshot in new column families, and then switches the store to them.

use std::sync::Arc;

use coffer_metadata_core::Table;
use rocksdb::{FlushOptions, WriteBatch};

use super::failure::Failure;
use super::failure::StoreError;
use super::{Column, Columns, Meta, Store, Sync};
use crate::cluster::clock::unix_ms;
use crate::storage::codec::{encode_generation, encode_log_id, encode_membership};
use crate::storage::types::{LogId, StoredMembership};

/// The next generation's tables, while a snapshot is received into them.
#[derive(Debug)]
pub(crate) struct Staging {
    pub(super) store: Arc<Store>,
    /// The store holds a weak reference, to know that these tables are in use.
    pub(super) columns: Arc<Columns>,
}

impl Staging {
    /// Writes rows without the write-ahead log. [`Staging::flush`] makes them durable, and a crash before that discards
    /// them.
    pub(crate) fn put<'a>(
        &self,
        rows: impl Iterator<Item = (Table, &'a [u8], &'a [u8])>,
    ) -> Result<(), StoreError> {
        self.store.check_not_poisoned()?;
        let mut batch = WriteBatch::default();
        for (table, key, value) in rows {
            batch.put_cf(&self.store.family(self.columns.name(table)), key, value);
        }
        let db = &self.store.db;
        self.store.guarded(|| db.write_without_wal(batch).map_err(Failure::from))
    }

    /// Makes the rows durable.
    pub(crate) fn flush(&self) -> Result<(), StoreError> {
        self.store.check_not_poisoned()?;
        let families: Vec<Column<'_>> =
            self.columns.names.iter().map(|name| self.store.family(name)).collect();
        let families: Vec<&Column<'_>> = families.iter().collect();
        let (db, options) = (&self.store.db, FlushOptions::default());
        let flush = || db.flush_cfs_opt(&families, &options).map_err(Failure::from);
        self.store.guarded(flush)
    }

    /// Makes the flushed staging tables current, and purges the entries that they cover. [`Store::drop_other_generation`]
    /// then removes the previous tables, which existing views keep alive.
    pub(crate) fn swap_in(
        self,
        last: &LogId,
        membership: &StoredMembership,
    ) -> Result<(), StoreError> {
        let Self { store, columns: next } = self;
        let mut batch = WriteBatch::default();
        store.put_meta(&mut batch, Meta::Generation, &encode_generation(next.generation));
        store.put_meta(&mut batch, Meta::Applied, &encode_log_id(Some(last)));
        store.put_meta(&mut batch, Meta::Membership, &encode_membership(membership));
        store.put_meta(&mut batch, Meta::Purged, &encode_log_id(Some(last)));
        store.remove_entries(&mut batch, 0, last.index.saturating_add(1));
        // The replaced state may hold data that the skipped entries purged.
        store.put_purge_note(&mut batch, last.index, unix_ms());
        {
            let mut columns = store.columns.write();
            if next.names.iter().any(|name| store.db.cf_handle(name).is_none()) {
                let reason = "it was removed before it was installed".to_owned();
                return Err(StoreError::Read { what: "the received state", reason });
            }
            // The commit point: a crash before it leaves the old state, one after it the new.
            store.write(batch, Sync::Now)?;
            *columns = Columns::of(next.generation);
            store.first_keys.forget();
            store.tree_nodes.clear();
        }
        store.note_applied(last.index);
        store.installed.send_modify(|installed| *installed += 1);
        Ok(())
    }
}
