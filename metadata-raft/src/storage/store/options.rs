//! RocksDB tuning.

use coffer_metadata_core::Table;
use coffer_service::process::memory::cache_bytes;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, Options,
};

use super::{LOG, is_table_family};

/// One cache for all column families, including index and filter blocks. Reduced when memory is short, as is the write
/// buffer.
const BLOCK_CACHE_BYTES: usize = 128 << 20;
/// Total memtable budget. Larger memtables mean less write amplification.
const WRITE_BUFFER_BYTES: usize = 128 << 20;
/// Memtable size per column family.
const MEMTABLE_BYTES: usize = 32 << 20;
/// Memtables grow in steps of this size; the default would cost each of the many small column
/// families a megabyte.
const ARENA_BLOCK_BYTES: usize = 64 << 10;
/// Partition size of indexes and filters.
const METADATA_BLOCK_BYTES: usize = 4096;
/// Share of a memtable used for its Bloom filter, in tables with mostly negative lookups.
const MEMTABLE_FILTER_RATIO: f64 = 0.01;
/// File descriptors RocksDB may hold.
const OPEN_FILES_MAX: i32 = 512;
/// Beyond this size, the column families that pin the write-ahead log are flushed. Startup replays it at a few hundred
/// MiB/s.
const WAL_BYTES_MAX: u64 = 256 << 20;
#[cfg(test)]
const SIMULATED_WAL_BYTES_MAX: u64 = 1 << 20;
/// One flush thread and two compaction threads; garbage collection occupies one of those for minutes.
const BACKGROUND_JOBS: i32 = 3;
/// Values of at least this size go to blob files, so that compaction does not copy them repeatedly.
const BLOB_BYTES_MIN: u64 = 2 << 10;
/// Sliding window for deletion-triggered compaction. Tombstones would otherwise slow down scans until enough is written
/// near them.
const DELETION_WINDOW: usize = 16_384;
/// Tombstones in the window that trigger compaction.
const DELETION_TRIGGER: usize = 8_192;
/// Tombstone ratio of a file that triggers compaction.
const DELETION_RATIO: f64 = 0.5;
/// Size limit of RocksDB's own text log.
const INFO_LOG_BYTES_MAX: usize = 4 << 20;
const INFO_LOG_FILES: usize = 2;

pub(super) fn database_options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_db_write_buffer_size(cache_bytes(WRITE_BUFFER_BYTES));
    options.set_max_open_files(OPEN_FILES_MAX);
    // More threads would be spawned for each column family at every start, to open only a few files.
    options.set_max_file_opening_threads(1);
    options.set_max_total_wal_size(WAL_BYTES_MAX);
    options.set_max_background_jobs(BACKGROUND_JOBS);
    options.set_paranoid_checks(true);
    // Buffer unsynced writes in memory, so that a simulated crash loses them.
    #[cfg(test)]
    if crate::member::simulation::is_on() {
        options.set_manual_wal_flush(true);
        // RocksDB preallocates this much per file, which costs more than a short run's writes.
        options.set_max_total_wal_size(SIMULATED_WAL_BYTES_MAX);
    }
    // Pages reach the disk in any order, so unsynced data may have holes after a power failure. Recovery stops at the
    // first one; the mark has already verified that no synced write is lost.
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_max_log_file_size(INFO_LOG_BYTES_MAX);
    options.set_keep_log_file_num(INFO_LOG_FILES);
    options.set_stats_dump_period_sec(0);
    options
}

/// Whether a column family may hold large values. Versions include the content of small files.
pub(super) fn has_large_values(name: &str) -> bool {
    let large = [Table::Log, Table::LogOps, Table::Pages, Table::Heads, Table::Versions];
    let table = name.rsplit_once('.').map_or(name, |(_, table)| table);
    name == LOG || (is_table_family(name) && large.iter().any(|large| large.name() == table))
}

/// A lock-free cache, because each lookup reads index and filter partitions of several files.
pub(super) fn block_cache() -> Cache {
    Cache::new_hyper_clock_cache(cache_bytes(BLOCK_CACHE_BYTES), 0)
}

/// Whether most lookups in a column family are for absent keys, as when creating objects.
fn has_mostly_negative_lookups(name: &str) -> bool {
    let searched = [Table::Inodes, Table::Entries, Table::Heads, Table::Repeats, Table::Removed];
    let table = name.rsplit_once('.').map_or(name, |(_, table)| table);
    is_table_family(name) && searched.iter().any(|searched| searched.name() == table)
}

pub(super) fn column_options(cache: &Cache, name: &str) -> Options {
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_cache(cache);
    blocks.set_cache_index_and_filter_blocks(true);
    blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
    blocks.set_bloom_filter(10.0, false);
    // Partition indexes and filters: those of a large file would otherwise fill the cache and be reread for every
    // lookup.
    blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    blocks.set_partition_filters(true);
    blocks.set_metadata_block_size(METADATA_BLOCK_BYTES);
    blocks.set_pin_top_level_index_and_filter(true);
    let mut options = Options::default();
    options.set_block_based_table_factory(&blocks);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_write_buffer_size(MEMTABLE_BYTES);
    options.set_arena_block_size(ARENA_BLOCK_BYTES);
    options.add_compact_on_deletion_collector_factory(
        DELETION_WINDOW,
        DELETION_TRIGGER,
        DELETION_RATIO,
    );
    if has_mostly_negative_lookups(name) {
        options.set_memtable_whole_key_filtering(true);
        options.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_RATIO);
    }
    if has_large_values(name) {
        options.set_enable_blob_files(true);
        options.set_min_blob_size(BLOB_BYTES_MIN);
        options.set_blob_compression_type(DBCompressionType::Lz4);
        // If enabled, every compaction would copy all blobs it meets. See `collect_garbage`.
        options.set_enable_blob_gc(false);
        options.set_blob_gc_age_cutoff(1.0);
    }
    options
}
