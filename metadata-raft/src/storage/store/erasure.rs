//! Removes purged data from the store's files. Deleting a row only hides it: its bytes stay in the Raft log, the
//! write-ahead log, table files and blob files until those are rewritten.
//!
//! Each Raft entry that purges is written together with a *note* of its index and time. Notes are removed only after the
//! files have been rewritten, so an interrupted erasure is repeated. See `docs/formats/raft-store.md`.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use coffer_metadata_core::state::CORE_VERSION_MAX;
use coffer_metadata_core::{Table, query};
use rocksdb::{
    BottommostLevelCompaction, Direction, FlushOptions, IteratorMode, ReadOptions, WriteBatch,
};

use super::{
    BLOB_FILE_BYTES, BLOB_GARBAGE_BYTES, Column, Columns, LOG, META, Store, StoreError, Sync,
    TABLE_FILE_BYTES, damaged, key,
};
use crate::cluster::clock::unix_ms;
use crate::storage::codec::{decode_purge_time, encode_flag, encode_purge_time};

/// The largest tables, from which nothing is ever deleted. They hold only the hashes of payloads.
const APPEND_ONLY_TABLES: [Table; 2] = [Table::Log, Table::LogOps];
/// Generous bound on the table files that one step of a compaction writes before it frees its input.
const COMPACTION_STEP_BYTES: u64 = 4 << 30;
/// Space to leave for concurrent writes: this fraction of what is rewritten, plus a minimum.
const HEADROOM_DIVISOR: u64 = 4;
const HEADROOM_BYTES_MIN: u64 = 32 << 20;
/// RocksDB property for the sequence number of the oldest view; 0 without views.
const OLDEST_VIEW: &str = "rocksdb.oldest-snapshot-sequence";

/// Records that the files may hold data that was purged up to a Raft entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PurgeNote {
    pub(crate) index: u64,
    pub(crate) unix_ms: u64,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ErasureError {
    #[error("the Raft log still has the entries of the purge")]
    LogNotCut,
    #[error(
        "a backup, snapshot transfer, listing or state comparison still reads the state from before the purge"
    )]
    ViewOpen,
    #[error("rewriting {name} needs {needed_bytes} bytes of free space")]
    NoSpace { name: String, needed_bytes: u64 },
    #[error("the compaction of {0} was interrupted")]
    Interrupted(String),
    #[error(transparent)]
    Database(#[from] rocksdb::Error),
    #[error(transparent)]
    Store(#[from] StoreError),
}

fn note_key(index: u64) -> Vec<u8> {
    [key::PURGE_NOTE, &index.to_be_bytes()].concat()
}

impl Store {
    pub(crate) fn put_purge_note(&self, batch: &mut WriteBatch, index: u64, unix_ms: u64) {
        batch.put_cf(&self.family(META), note_key(index), encode_purge_time(unix_ms));
    }

    /// Adds a note for what an earlier release, which wrote none, may have purged.
    pub(super) fn note_earlier_purges(&self) -> Result<(), StoreError> {
        if self.read("whether purges are noted", key::NOTES_PURGES)?.is_some() {
            return Ok(());
        }
        let (mut batch, applied) = (WriteBatch::default(), self.applied_index());
        if let Some(applied) = applied {
            self.put_purge_note(&mut batch, applied, unix_ms());
        }
        // Until the latest core version is active, the earlier release can still run on this store again.
        let version =
            query::core_version(self).map_err(|error| damaged("the core version", error))?;
        if applied.is_none() || version == CORE_VERSION_MAX {
            batch.put_cf(&self.family(META), key::NOTES_PURGES, encode_flag());
        }
        self.write(batch, Sync::Now)
    }

    /// The notes, by ascending index.
    pub(crate) fn purge_notes(&self) -> impl Iterator<Item = Result<PurgeNote, StoreError>> {
        let what = "a purge note";
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(note_key(u64::MAX));
        let mode = IteratorMode::From(key::PURGE_NOTE, Direction::Forward);
        self.db.iterator_cf_opt(&self.family(META), options, mode).map(move |row| {
            let (key, value) = row.map_err(|error| self.read_error(what, error))?;
            let index = key.last_chunk().ok_or_else(|| damaged(what, "its key is too short"))?;
            let unix_ms = decode_purge_time(&value).map_err(|error| damaged(what, error))?;
            Ok(PurgeNote { index: u64::from_be_bytes(*index), unix_ms })
        })
    }

    /// If the Raft log has no entries up to `index`, returns a sequence number that follows their removal.
    pub(crate) fn sequence_after_cut(&self, index: u64) -> Result<Option<u64>, StoreError> {
        let is_cut = self.entries(0, index.saturating_add(1), 0)?.is_empty();
        Ok(is_cut.then(|| self.db.latest_sequence_number()))
    }

    /// Whether a view from before `sequence` is open. Compaction keeps all that it can see, even in the Raft log.
    pub(crate) fn has_view_before(&self, sequence: u64) -> Result<bool, StoreError> {
        let oldest = self.db.property_int_value(OLDEST_VIEW);
        let oldest = oldest.map_err(|error| damaged("the oldest view", error))?;
        Ok(oldest.is_some_and(|oldest| (1..sequence).contains(&oldest)))
    }

    /// The free space of the store's volume; unlimited if it is unknown.
    pub(crate) fn free_bytes(&self) -> u64 {
        let volume = rustix::fs::statvfs(self.db.path());
        volume.map_or(u64::MAX, |volume| volume.f_bavail.saturating_mul(volume.f_frsize))
    }

    /// Rewrites every file that may hold data purged up to entry `index`, and then removes the notes up to it.
    /// `sequence` is the result of [`Self::sequence_after_cut`]. Takes about twice as long as writing the live data.
    pub(crate) fn erase(
        &self,
        index: u64,
        sequence: u64,
        free_bytes: impl Fn() -> u64,
    ) -> Result<(), ErasureError> {
        let _compacting = self.compacting.lock();
        if self.has_view_before(sequence)? {
            return Err(ErasureError::ViewOpen);
        }
        self.drop_abandoned_staging()?;
        // The unused generation keeps the files of tables that had no rows left when a snapshot replaced them.
        let generations = [0, 1].map(Columns::of);
        let tables =
            generations.iter().flat_map(|it| Table::ALL.map(|table| (table, it.name(table))));
        let (kept, rewritten): (Vec<_>, Vec<_>) =
            tables.partition(|(table, _)| APPEND_ONLY_TABLES.contains(table));
        let rewritten: Vec<&str> =
            [LOG].into_iter().chain(rewritten.into_iter().map(|(_, name)| name)).collect();
        self.retire_write_ahead_log(
            kept.iter().map(|(_, name)| *name).chain([META]).chain(rewritten.iter().copied()),
        )?;
        // A failure does not stop the other rewrites, which may free the space that it lacked.
        let results: Vec<_> =
            rewritten.iter().map(|name| self.rewrite(name, free_bytes())).collect();
        results.into_iter().collect::<Result<(), _>>()?;
        let mut batch = WriteBatch::default();
        batch.delete_range_cf(&self.family(META), note_key(0), note_key(index.saturating_add(1)));
        Ok(self.write(batch, Sync::Now)?)
    }

    /// Flushes the column families, which must be all of them: RocksDB then deletes the write-ahead log's files.
    fn retire_write_ahead_log<'a>(
        &self,
        names: impl Iterator<Item = &'a str>,
    ) -> Result<(), ErasureError> {
        self.check_not_poisoned()?;
        let columns: Vec<Column<'_>> = names.filter_map(|name| self.db.cf_handle(name)).collect();
        let columns: Vec<&Column<'_>> = columns.iter().collect();
        Ok(self.db.flush_cfs_opt(&columns, &FlushOptions::default())?)
    }

    /// Replaces all files of a column family.
    fn rewrite(&self, name: &str, free_bytes: u64) -> Result<(), ErasureError> {
        self.check_not_poisoned()?;
        let Some(column) = self.db.cf_handle(name) else { return Ok(()) };
        let table_bytes = self.size(&column, TABLE_FILE_BYTES)?;
        if table_bytes == 0 {
            return Ok(());
        }
        // A blob file has values from all key ranges, so it is freed only at the end.
        let blob_bytes = self
            .size(&column, BLOB_FILE_BYTES)?
            .saturating_sub(self.size(&column, BLOB_GARBAGE_BYTES)?);
        let copied_bytes = blob_bytes + table_bytes.min(COMPACTION_STEP_BYTES);
        let needed_bytes = copied_bytes + copied_bytes / HEADROOM_DIVISOR + HEADROOM_BYTES_MIN;
        if free_bytes < needed_bytes {
            return Err(ErasureError::NoSpace { name: name.to_owned(), needed_bytes });
        }
        let old_files = self.table_files(name)?;
        // Also rewrite the files that are created meanwhile: an automatic compaction may have copied purged values.
        self.compact(&column, BottommostLevelCompaction::Force)?;
        if self.is_closing.load(Ordering::SeqCst)
            || !self.table_files(name)?.is_disjoint(&old_files)
        {
            return Err(ErasureError::Interrupted(name.to_owned()));
        }
        Ok(())
    }

    fn table_files(&self, name: &str) -> Result<BTreeSet<String>, rocksdb::Error> {
        let files = self.db.live_files()?.into_iter();
        Ok(files.filter(|file| file.column_family_name == name).map(|file| file.name).collect())
    }
}

#[cfg(test)]
mod tests;
