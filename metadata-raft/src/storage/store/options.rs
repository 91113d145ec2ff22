//! How RocksDB is set up, and why.

use coffer_metadata_core::Table;
use coffer_service::process::memory::cache_bytes;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, Options,
};

use super::{LOG, is_of_tables};

/// Blocks of all column families share one cache, index and filter blocks included. Less where memory is
/// short, as is the write buffer.
const BLOCK_CACHE_BYTES: usize = 128 << 20;
/// What is written and not yet in files, over all column families. Each file that is made of it is merged with what
/// is older later, so the larger they are the less is copied.
const WRITE_BUFFER_BYTES: usize = 128 << 20;
/// One column family's share of it before it goes to a file.
const MEMTABLE_BYTES: usize = 32 << 20;
/// Memtables grow in steps of this size; the default would cost each of the many small column
/// families a megabyte.
const ARENA_BLOCK_BYTES: usize = 64 << 10;
/// Parts of a file's index and filter.
const METADATA_BLOCK_BYTES: usize = 4096;
/// How much of a memtable is a filter of its keys, where names are looked for that are not there yet.
const MEMTABLE_FILTER_PART: f64 = 0.01;
/// File descriptors RocksDB may hold.
const OPEN_FILES_MAX: i32 = 512;
/// A write-ahead log longer than this makes the column families that hold it back go to files. A start reads all
/// of it back, at some hundred MiB a second.
const WAL_BYTES_MAX: u64 = 256 << 20;
#[cfg(test)]
const SIMULATED_WAL_BYTES_MAX: u64 = 1 << 20;
/// RocksDB's threads: one for flushing, and two for compaction, of which collecting garbage takes one for minutes.
const BACKGROUND_JOBS: i32 = 3;
/// Values from this size on go to blob files, so that compaction does not copy them again and again.
const BLOB_BYTES_MIN: u64 = 2 << 10;
/// Neighbouring rows of a file that are checked together for removals. With too many of them the file is compacted early:
/// removed rows would otherwise stay on the disk, and slow down every scan, until enough is written next to them.
const REMOVED_WINDOW: usize = 16_384;
/// Removals in such a window from which the file is compacted early.
const REMOVED_ROWS: usize = 8_192;
/// The part of all rows of a file that are removals, from which it is compacted early.
const REMOVED_PART: f64 = 0.5;
/// RocksDB's own text log.
const INFO_LOG_BYTES_MAX: usize = 4 << 20;
const INFO_LOG_FILES: usize = 2;

pub(super) fn database_options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_db_write_buffer_size(cache_bytes(WRITE_BUFFER_BYTES));
    options.set_max_open_files(OPEN_FILES_MAX);
    // More would be made anew for each column family at every start, and have a few files to open.
    options.set_max_file_opening_threads(1);
    options.set_max_total_wal_size(WAL_BYTES_MAX);
    options.set_max_background_jobs(BACKGROUND_JOBS);
    options.set_paranoid_checks(true);
    // What is not synced stays out of the files, so that a simulated crash loses it.
    #[cfg(test)]
    if crate::member::simulation::is_on() {
        options.set_manual_wal_flush(true);
        // So much is set aside for each file, which costs more than all that a short run writes.
        options.set_max_total_wal_size(SIMULATED_WAL_BYTES_MAX);
    }
    // After a power failure what was not synced may have holes, for pages reach the disk in any order. What follows
    // the first hole is dropped; that nothing durable is among it is checked by the mark before the store is opened.
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_max_log_file_size(INFO_LOG_BYTES_MAX);
    options.set_keep_log_file_num(INFO_LOG_FILES);
    options.set_stats_dump_period_sec(0);
    options
}

/// Whether the values of a column family may be large: those of the log, and of some tables. Versions hold the
/// content of small files.
pub(super) fn has_large_values(name: &str) -> bool {
    let large = [Table::Log, Table::LogOps, Table::Pages, Table::Heads, Table::Versions];
    let table = name.rsplit_once('.').map_or(name, |(_, table)| table);
    name == LOG || (is_of_tables(name) && large.iter().any(|large| large.name() == table))
}

/// One that looks wait for no lock in: each look asks it for parts of the indexes and filters of several files.
pub(super) fn block_cache() -> Cache {
    Cache::new_hyper_clock_cache(cache_bytes(BLOCK_CACHE_BYTES), 0)
}

/// Whether most looks at a column family are for keys that it does not have: those of what is being created.
fn is_searched_in_vain(name: &str) -> bool {
    let searched = [Table::Inodes, Table::Entries, Table::Heads, Table::Repeats, Table::Removed];
    let table = name.rsplit_once('.').map_or(name, |(_, table)| table);
    is_of_tables(name) && searched.iter().any(|searched| searched.name() == table)
}

pub(super) fn column_options(cache: &Cache, name: &str) -> Options {
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_cache(cache);
    blocks.set_cache_index_and_filter_blocks(true);
    blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
    blocks.set_bloom_filter(10.0, false);
    // In parts: that of a large file would have the cache to itself, and be read anew for every look.
    blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    blocks.set_partition_filters(true);
    blocks.set_metadata_block_size(METADATA_BLOCK_BYTES);
    blocks.set_pin_top_level_index_and_filter(true);
    let mut options = Options::default();
    options.set_block_based_table_factory(&blocks);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_write_buffer_size(MEMTABLE_BYTES);
    options.set_arena_block_size(ARENA_BLOCK_BYTES);
    options.add_compact_on_deletion_collector_factory(REMOVED_WINDOW, REMOVED_ROWS, REMOVED_PART);
    if is_searched_in_vain(name) {
        options.set_memtable_whole_key_filtering(true);
        options.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_PART);
    }
    if has_large_values(name) {
        options.set_enable_blob_files(true);
        options.set_min_blob_size(BLOB_BYTES_MIN);
        options.set_blob_compression_type(DBCompressionType::Lz4);
        // Where it is enabled, every compaction copies all values it meets (`collect_garbage`).
        options.set_enable_blob_gc(false);
        options.set_blob_gc_age_cutoff(1.0);
    }
    options
}
