//! Manual compactions, which rewrite a column family without its deleted values.

use rocksdb::{BottommostLevelCompaction, CompactOptions};

use super::options::has_large_values;
use super::{BLOB_FILE_BYTES, BLOB_GARBAGE_BYTES, Column, Store, StoreError, damaged};

/// A column family's blob files are rewritten once more than `1 / BLOB_GARBAGE_DIVISOR` of their bytes are garbage.
const BLOB_GARBAGE_DIVISOR: u64 = 2;
/// Smaller blob files are not worth collecting.
const BLOB_FILES_BYTES_MIN: u64 = if cfg!(test) { 1 << 20 } else { 64 << 20 };

impl Store {
    /// Rewrites the blob files of column families with too much garbage ([`BLOB_GARBAGE_DIVISOR`]). Takes as long as
    /// writing the live data, and occupies one of the two compaction threads.
    ///
    /// RocksDB's automatic blob collection either copies values on every compaction, which defeats key-value
    /// separation, or looks only at the oldest files.
    ///
    /// Returns false if a rewrite freed nothing, for example for lack of disk space.
    pub(crate) fn collect_garbage(&self) -> Result<bool, StoreError> {
        let _compacting = self.compacting.lock();
        let mut was_ineffective = false;
        let names = self.columns.read().names.clone();
        for name in names.iter().filter(|name| has_large_values(name)) {
            let Some(column) = self.db.cf_handle(name) else { continue };
            let garbage = self.size(&column, BLOB_GARBAGE_BYTES)?;
            let all = self.size(&column, BLOB_FILE_BYTES)?;
            if all < BLOB_FILES_BYTES_MIN || garbage <= all / BLOB_GARBAGE_DIVISOR {
                continue;
            }
            self.check_not_poisoned()?;
            tracing::info!(table = name, garbage, all, "rewriting blob files");
            // This fails on a table that a snapshot has replaced meanwhile, which needs no collection.
            if self.compact(&column, BottommostLevelCompaction::ForceOptimized).is_err() {
                continue;
            }
            let still_exists = self.db.cf_handle(name).is_some();
            was_ineffective |= still_exists && self.size(&column, BLOB_GARBAGE_BYTES)? >= garbage;
        }
        Ok(!was_ineffective)
    }

    /// Compacts a whole column family, including its blob files. RocksDB works through it by key range, and does not
    /// report a compaction that failed.
    pub(super) fn compact(
        &self,
        column: &Column<'_>,
        last_level: BottommostLevelCompaction,
    ) -> Result<(), rocksdb::Error> {
        // Setting an option rewrites the options of all column families, so do it only where needed.
        let has_blobs = self.db.property_int_value_cf(column, BLOB_FILE_BYTES)? > Some(0);
        let collect_blobs = |enabled| match has_blobs {
            true => self.db.set_options_cf(column, &[("enable_blob_garbage_collection", enabled)]),
            false => Ok(()),
        };
        collect_blobs("true")?;
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(last_level);
        self.db.compact_range_cf_opt(column, None::<&[u8]>, None::<&[u8]>, &options);
        collect_blobs("false")
    }

    pub(super) fn size(&self, column: &Column<'_>, property: &str) -> Result<u64, StoreError> {
        let value = self.db.property_int_value_cf(column, property);
        value.map(Option::unwrap_or_default).map_err(|error| damaged("a size", error))
    }
}
