//! A disk as a log of immutable objects (docs/design/disk-log.md).
//!
//! Invariants: a write is acknowledged, and becomes visible, when its record and all earlier ones are stored. A key is
//! never used for other bytes. An object is deleted only after a checkpoint that does not need it.

mod bucket;
mod cache;
mod compaction;
mod config;
mod format;
mod map;
mod policy;
mod reader;
mod recovery;
mod state;
pub mod testing;
#[cfg(test)]
mod tests;
mod view;
mod writer;

use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;

use crate::store::Store;
use config::Limits;
pub use config::{DiskConfig, Tuning};
use state::{Mode, Shared};
use writer::Change;

const REQUEST_BYTES_MAX: usize = 32 << 20;
const SIZE_MAX: u64 = i64::MAX as u64;

/// An open disk. Offsets and lengths are in bytes, with any alignment. Calls wait while the store is unavailable.
/// Dropping the last clone stops all work, like a crash.
#[derive(Clone)]
pub struct Disk {
    shared: Arc<Shared>,
    _running: Arc<tokio_util::sync::DropGuard>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DiskError {
    #[error("the disk was detached, or attached elsewhere")]
    Fenced,
    #[error("the disk is read-only")]
    ReadOnly,
    #[error("the request is too large, or reaches beyond the end of the disk")]
    OutOfRange,
    #[error("the disk is damaged: {0}")]
    Damaged(String),
    #[error("{0}")]
    Refused(String),
    #[error("the disk is closed")]
    Closed,
}

/// A range that holds data, or reads as zeros and takes no space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    pub length: u64,
    pub is_data: bool,
}

/// The counters start at zero when the disk is opened.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Figures {
    pub size_bytes: u64,
    pub generation: u64,
    /// The number of the last acknowledged record.
    pub sequence: u64,
    /// After compression. Overwrites are subtracted at the next checkpoint.
    pub live_bytes: u64,
    /// Records, segments and the map, without `garbage_bytes`.
    pub stored_bytes: u64,
    /// Objects that are being deleted.
    pub garbage_bytes: u64,
    pub objects: u64,
    /// Caches, the map and records in flight, without the buffers of reads and compaction.
    pub memory_bytes: u64,
    pub checkpoints: u64,
    pub compacted_bytes: u64,
    /// Requests to the store that had to be repeated.
    pub retries: u64,
}

impl Disk {
    /// Opens the disk for reading, also while another process writes it. Too little memory is `Refused`.
    pub async fn open(store: Arc<dyn Store>, config: DiskConfig) -> Result<Self, DiskError> {
        if config.size > SIZE_MAX {
            return Err(DiskError::OutOfRange);
        }
        let shared = Arc::new(Shared::new(store, Limits::new(&config)?, config.size));
        let disk = Self { _running: Arc::new(shared.stopped.clone().drop_guard()), shared };
        disk.catch_up().await?;
        Ok(disk)
    }

    /// Makes all writes visible that another process has acknowledged. A writable disk has them already.
    pub async fn catch_up(&self) -> Result<(), DiskError> {
        self.shared.until_ended(recovery::catch_up(&self.shared)).await
    }

    /// Keeps the contents of a read-only disk as they are: a read that misses an object fails, and does not catch up.
    pub fn freeze(&self) {
        self.shared.state.lock().is_frozen = true;
    }

    /// Makes the disk writable. All earlier generations must be fenced. From now on, only `store` is used.
    pub async fn take_over(&self, store: Arc<dyn Store>, generation: u64) -> Result<(), DiskError> {
        let shared = &self.shared;
        shared.until_ended(recovery::take_over(shared, store, generation)).await?;
        shared.spawn(writer::run(shared.clone()));
        shared.spawn(compaction::run(shared.clone(), generation));
        Ok(())
    }

    /// Reads at most 32 MiB. `Damaged` concerns only this range.
    pub async fn read(&self, offset: u64, length: usize) -> Result<Bytes, DiskError> {
        self.check_range(offset, length as u64, REQUEST_BYTES_MAX as u64)?;
        self.shared.until_ended(reader::read(&self.shared, offset, length)).await
    }

    /// Writes at most 32 MiB durably. Writes are ordered by their first poll, and continue if the future is dropped. A
    /// crash can tear only a write that is larger than a record.
    pub async fn write(&self, offset: u64, data: Bytes) -> Result<(), DiskError> {
        self.check_range(offset, data.len() as u64, REQUEST_BYTES_MAX as u64)?;
        writer::submit(&self.shared, Change::Write { offset, data }).await
    }

    /// Like a write of zeros, of any length. The space returns in the background.
    pub async fn zero(&self, offset: u64, length: u64) -> Result<(), DiskError> {
        self.check_range(offset, length, SIZE_MAX)?;
        writer::submit(&self.shared, Change::Zero { offset, length }).await
    }

    /// Describes the range, or a prefix of it that is not empty.
    pub async fn extents(&self, offset: u64, length: u64) -> Result<Vec<Extent>, DiskError> {
        self.check_range(offset, length, SIZE_MAX)?;
        self.shared.until_ended(reader::extents(&self.shared, offset, length)).await
    }

    /// Raises the size to at least `size`. A writable disk logs it.
    pub async fn grow(&self, size: u64) -> Result<(), DiskError> {
        if size > SIZE_MAX {
            return Err(DiskError::OutOfRange);
        }
        {
            let mut state = self.shared.state.lock();
            state.check()?;
            if state.mode == Mode::Following || size <= state.view.size {
                state.view.size = state.view.size.max(size);
                return Ok(());
            }
        }
        writer::submit(&self.shared, Change::Grow { size }).await
    }

    /// Waits for the accepted writes, and stops all work. Fails if the disk was fenced or has failed.
    pub async fn close(&self) -> Result<(), DiskError> {
        let mode = self.shared.state.lock().mode;
        if mode == Mode::Following {
            self.shared.end(DiskError::Closed);
        } else {
            self.shared.state.lock().mode = Mode::Closing;
            self.shared.wake_writer.notify_one();
        }
        match self.ended().await {
            DiskError::Closed => Ok(()),
            error => Err(error),
        }
    }

    /// Waits until the disk is fenced or closed, or has failed. All calls then return this error.
    pub async fn ended(&self) -> DiskError {
        self.shared.ended().await
    }

    pub fn size(&self) -> u64 {
        self.shared.state.lock().view.size
    }

    pub fn figures(&self) -> Figures {
        self.shared.figures()
    }

    /// While paused, no data is copied to free space, and the space has no bound. Checkpoints continue.
    pub fn pause_compaction(&self, is_paused: bool) {
        self.shared.state.lock().is_paused = is_paused;
        self.shared.wake_compaction.notify_one();
    }

    /// Fails all current and later calls, because the disk is known to be attached elsewhere.
    pub fn fence(&self) {
        self.shared.end(DiskError::Fenced);
    }

    fn check_range(&self, offset: u64, length: u64, length_max: u64) -> Result<(), DiskError> {
        let is_inside = length <= length_max && offset.checked_add(length).is_some_and(|end| end <= self.size());
        if is_inside { Ok(()) } else { Err(DiskError::OutOfRange) }
    }
}
