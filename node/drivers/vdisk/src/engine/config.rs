//! The settings of a disk, and the shares of its memory.

use super::DiskError;

#[derive(Debug, Clone, Copy)]
pub struct DiskConfig {
    /// In bytes. A greater size in the log wins.
    pub size: u64,
    /// Concerns only new objects.
    pub is_compressed: bool,
    /// At least 16 MiB, or 1 MiB with `Tuning::small`. The buffers of callers are not included.
    pub memory_bytes: usize,
    pub tuning: Tuning,
}

/// Sizes that do not affect the format.
#[derive(Debug, Clone, Copy)]
pub struct Tuning {
    memory_bytes_min: usize,
    segment_bytes: usize,
    /// Waiting writes of this size get a record without waiting for more.
    pub(super) batch_bytes: usize,
    pub(super) checkpoint_records: usize,
    pub(super) checkpoint_bytes_min: u64,
    pub(super) page_entries: usize,
    pub(super) table_entries: usize,
    /// The ratio between the runs of the map, and the fewest small objects that are merged.
    pub(super) fanout: usize,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            memory_bytes_min: 16 << 20,
            // Stays within one chunk of the object store, together with the head.
            segment_bytes: (4 << 20) - (128 << 10),
            batch_bytes: 1 << 20,
            checkpoint_records: 1024,
            checkpoint_bytes_min: 16 << 20,
            page_entries: 256,
            table_entries: 8192,
            fanout: 8,
        }
    }
}

impl Tuning {
    /// For tests: records overlap, and a few writes cause checkpoints and compaction.
    pub fn small() -> Self {
        Self {
            memory_bytes_min: 1 << 20,
            segment_bytes: 64 << 10,
            batch_bytes: 0,
            checkpoint_records: 8,
            checkpoint_bytes_min: 64 << 10,
            page_entries: 4,
            table_entries: 12,
            fanout: 2,
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Limits {
    pub tuning: Tuning,
    pub is_compressed: bool,
    pub record_bytes: usize,
    pub segment_bytes: usize,
    /// Smaller objects are merged.
    pub small_bytes: u64,
    /// A busy disk keeps so many small objects. Twice as many are merged even during a pause, because they take memory.
    pub unmerged_objects: usize,
    pub flight_bytes: usize,
    pub read_bytes: usize,
    /// The caches, and the list of objects.
    pub cache_bytes: usize,
    /// So many entries in the log make a checkpoint due.
    pub entries: usize,
}

impl Limits {
    pub fn new(config: &DiskConfig) -> Result<Self, DiskError> {
        let DiskConfig { memory_bytes, tuning, is_compressed, .. } = *config;
        if memory_bytes < tuning.memory_bytes_min {
            let needed = tuning.memory_bytes_min >> 20;
            return Err(DiskError::Refused(format!("a disk needs at least {needed} MiB of memory")));
        }
        let segment_bytes = tuning.segment_bytes.min(memory_bytes / 16);
        Ok(Self {
            tuning,
            is_compressed,
            record_bytes: (memory_bytes / 16).min(4 << 20),
            segment_bytes,
            small_bytes: (segment_bytes / tuning.fanout) as u64,
            unmerged_objects: tuning.checkpoint_records * (memory_bytes >> 23).clamp(2, 32),
            flight_bytes: memory_bytes / 8,
            read_bytes: (memory_bytes / 16).min(64 << 20),
            cache_bytes: memory_bytes / 8 * 3,
            entries: (memory_bytes / 8192).min(1 << 17),
        })
    }
}
