//! How RocksDB is set up.
//!
//! Invariants: every write goes through the WAL, and WAL replay tolerates no corruption (cut-torn-tail-only). Replay
//! can be this strict because the `wal` module truncates a torn end before RocksDB opens the WAL. WAL records are
//! buffered in memory until the next sync. So a sync needs only one `write` and one `fdatasync` call for all raft
//! groups.

use std::ops::RangeInclusive;

use rocksdb::{BlockBasedIndexType, BlockBasedOptions, DBCompressionType, DBRecoveryMode, Options};

use crate::SharedMemory;

pub(crate) const STATE_COLUMN: &str = "state";
pub(crate) const LOG_COLUMN: &str = "log";

const STATE_WRITE_BUFFER_BYTES: usize = 32 << 20;
const LOG_WRITE_BUFFER_BYTES: usize = 16 << 20;
/// The size of the blocks in which a write buffer allocates memory. It is small, because a node has three column
/// families, each with its own buffer, and a process may run nine nodes.
const ARENA_BLOCK_BYTES: usize = 256 << 10;
/// Limits the total size of the WAL files. This bounds the replay time when the node starts. It also bounds the disk
/// space of old WAL files, which are kept while a rarely written column has unflushed rows in them.
const WAL_BYTES_MAX: u64 = 128 << 20;
/// A machine with more cores has more rows, and writes them faster.
const OPEN_FILES_PER_CORE: i32 = 256;
const OPEN_FILES: RangeInclusive<i32> = 512..=8192;
const CORES_PER_BACKGROUND_JOB: i32 = 2;
const BACKGROUND_JOBS: RangeInclusive<i32> = 2..=16;
/// The share of a write buffer's size that its key filter may use.
const MEMTABLE_FILTER_SHARE: f64 = 0.02;
const BLOOM_BITS_PER_KEY: f64 = 10.0;
const BLOCK_BYTES: usize = 8 << 10;
const INFO_LOG_BYTES: usize = 4 << 20;
const INFO_LOG_FILES: usize = 3;

pub(crate) fn database(memory: &SharedMemory) -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_wal_recovery_mode(DBRecoveryMode::AbsoluteConsistency);
    options.set_paranoid_checks(true);
    options.set_manual_wal_flush(true);
    options.set_max_total_wal_size(WAL_BYTES_MAX);
    // A batch has only a few rows. Concurrent memtable inserts and spin-waiting for other writers would cost more CPU
    // than they save.
    options.set_allow_concurrent_memtable_write(false);
    options.set_enable_write_thread_adaptive_yield(false);
    options.set_write_buffer_manager(&memory.buffers);
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get().min(1024) as i32);
    let within = |count: i32, range: RangeInclusive<i32>| count.clamp(*range.start(), *range.end());
    options.set_max_open_files(within(cores * OPEN_FILES_PER_CORE, OPEN_FILES));
    options.set_max_background_jobs(within(cores / CORES_PER_BACKGROUND_JOB, BACKGROUND_JOBS));
    options.set_bytes_per_sync(1 << 20);
    options.set_max_log_file_size(INFO_LOG_BYTES);
    options.set_keep_log_file_num(INFO_LOG_FILES);
    // Disable periodic statistics, so that an idle process does no work.
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options.set_skip_stats_update_on_db_open(true);
    options
}

fn column(memory: &SharedMemory, write_buffer_bytes: usize) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&memory.cache);
    table.set_block_size(BLOCK_BYTES);
    table.set_bloom_filter(BLOOM_BITS_PER_KEY, false);
    // Split the Bloom filter of each table into several blocks. As a single block, the filter of a large table would
    // not fit a cache shard, and every lookup would read that block from the file again.
    table.set_partition_filters(true);
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    let mut options = Options::default();
    options.set_block_based_table_factory(&table);
    options.set_write_buffer_size(write_buffer_bytes);
    options.set_arena_block_size(ARENA_BLOCK_BYTES);
    options.set_compression_type(DBCompressionType::Lz4);
    options
}

pub(crate) fn own_column(memory: &SharedMemory) -> Options {
    column(memory, LOG_WRITE_BUFFER_BYTES)
}

pub(crate) fn state_column(memory: &SharedMemory) -> Options {
    let mut options = column(memory, STATE_WRITE_BUFFER_BYTES);
    // Each mutation looks up rows that usually do not exist (its request id, a row that blocks writes to its bucket,
    // its object key). A filter over the write buffer avoids the search in its skip list.
    options.set_memtable_whole_key_filtering(true);
    options.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_SHARE);
    options.set_bottommost_compression_type(DBCompressionType::Zstd);
    options
}

pub(crate) fn log_column(memory: &SharedMemory) -> Options {
    column(memory, LOG_WRITE_BUFFER_BYTES)
}
