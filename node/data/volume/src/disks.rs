//! The data disks of a node (docs/design/disks.md). Each is a directory with its own failure state and queue of reads.
//!
//! Invariant: nothing is written through a `DataDisk` after it has failed. A disk that returns gets a new `DataDisk`.

mod copies;
pub(crate) mod list;
pub(crate) mod volume_disk;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use meridian_env::{DiskError, Drives, FileSystem};
use meridian_types::DiskId;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use crate::VolumeError;
use crate::status::SegmentName;

/// At most this many reads of needles wait for one device, so that a hanging device does not take all threads.
const READS_AT_ONCE_MAX: usize = 64;
/// The ending of a marker. The other files with the same stem are no copy of their volume, and are to be removed.
pub(crate) const DISCARD: &str = ".discard";
/// The id of the directory of stubs, which is in no list of disks.
pub(crate) const STUBS: DiskId = DiskId(u64::MAX);

#[derive(Debug)]
pub(crate) struct DataDisk {
    pub(crate) id: DiskId,
    /// The directory of the volume files.
    pub(crate) directory: PathBuf,
    pub(crate) device: Arc<dyn FileSystem>,
    drives: OnceLock<Drives>,
    failure: watch::Sender<Option<String>>,
    /// The first change for which the device has reported an error.
    device_error: OnceLock<String>,
    reads: Arc<Semaphore>,
    running_changes: AtomicUsize,
    /// Its probe is overdue, while other disks respond.
    pub(crate) is_late: AtomicBool,
    /// The segments that are being written, with the bytes that each may still take.
    pub(crate) drafts: Mutex<BTreeMap<SegmentName, u64>>,
    /// The size of the largest segment, in bytes.
    pub(crate) largest_segment: AtomicU64,
}

impl DataDisk {
    pub(crate) fn new(id: DiskId, directory: PathBuf, device: Arc<dyn FileSystem>) -> Arc<Self> {
        let (failure, device_error, running_changes, is_late, drafts, largest_segment) = Default::default();
        let reads = Arc::new(Semaphore::new(READS_AT_ONCE_MAX));
        Arc::new(Self {
            id,
            directory,
            device,
            drives: OnceLock::new(),
            failure,
            device_error,
            reads,
            running_changes,
            is_late,
            drafts,
            largest_segment,
        })
    }

    /// The free space that no draft has reserved. `None` if it is not known.
    pub(crate) fn unreserved_bytes(&self) -> Option<u64> {
        Some(self.device.free_bytes(&self.directory)?.saturating_sub(self.drafts.lock().values().sum()))
    }

    /// The free space for the files of volumes, which leave room for one segment (room-before-conversion).
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        let is_kept = !meridian_types::Planted::NoRoomForCompaction.is_enabled();
        let kept_bytes = if is_kept { self.largest_segment.load(Ordering::Relaxed) } else { 0 };
        Some(self.unreserved_bytes()?.saturating_sub(kept_bytes))
    }

    /// The drives below it. Ask only a disk that works.
    pub(crate) fn drives(&self) -> &Drives {
        self.drives.get_or_init(|| self.device.drives(&self.directory))
    }

    /// Why the disk is out of use, if it is.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }

    pub(crate) fn works(&self) -> bool {
        self.failure.borrow().is_none()
    }

    pub(crate) fn is_late(&self) -> bool {
        self.is_late.load(Ordering::Relaxed)
    }

    pub(crate) fn fail(&self, reason: String) {
        if self.works() {
            tracing::error!(disk = %self.directory.display(), reason, "a data disk is taken out of use");
            self.failure.send_replace(Some(reason));
        }
    }

    /// The error of a write or a sync, after which the device can't be trusted.
    pub(crate) fn device_error(&self) -> Option<String> {
        self.device.failed().or_else(|| self.device_error.get().cloned())
    }

    /// Whether a change has begun and has not returned.
    pub(crate) fn is_changing(&self) -> bool {
        self.running_changes.load(Ordering::SeqCst) > 0
    }

    fn check(&self, act: &'static str) -> Result<(), DiskError> {
        self.failure().map_or(Ok(()), |reason| Err(DiskError::Failed { act, path: self.directory.clone(), reason }))
    }

    /// Runs `change` unless the disk has failed.
    pub(crate) fn change<T>(&self, change: impl FnOnce() -> Result<T, DiskError>) -> Result<T, DiskError> {
        self.running_changes.fetch_add(1, Ordering::SeqCst);
        let outcome = self.check("change").and_then(|()| change());
        self.running_changes.fetch_sub(1, Ordering::SeqCst);
        if let Some(error) = outcome.as_ref().err().filter(|error| error.is_of_device()) {
            self.device_error.get_or_init(|| error.to_string());
        }
        outcome
    }

    /// Runs `work` on a blocking thread when it is its turn. Returns early if the disk fails meanwhile.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, VolumeError> + Send + 'static,
    ) -> Result<T, VolumeError> {
        let mut failure = self.failure.subscribe();
        let queued = async {
            let turn = Arc::clone(&self.reads).acquire_owned().await;
            blocking(move || (work(), turn).0).await
        };
        tokio::select! {
            biased;
            outcome = queued => outcome,
            () = async { drop(failure.wait_for(Option::is_some).await) } => {
                Err(self.check("read").expect_err("it has failed").into())
            }
        }
    }

    /// The file on this disk that has the name of `path`.
    pub(crate) fn beside(&self, path: &Path) -> PathBuf {
        self.directory.join(path.file_name().unwrap_or_default())
    }

    /// The file that the node of this disk writes every few seconds.
    pub(crate) fn probe(&self) -> PathBuf {
        self.directory.join(format!("{}-probe", list::IDENTITY))
    }

    pub(crate) fn marker(&self, stem: &str) -> PathBuf {
        self.directory.join(format!("{stem}{DISCARD}"))
    }

    /// Durably removes the files whose names begin with `prefix`. A marker goes last.
    pub(crate) fn remove_files(&self, prefix: &str) -> Result<(), DiskError> {
        self.change(|| {
            let names = self.device.list(&self.directory)?.into_iter().filter(|name| name.starts_with(prefix));
            let (markers, others): (Vec<_>, Vec<_>) = names.partition(|name| name.ends_with(DISCARD));
            for names in [others, markers].iter().filter(|names| !names.is_empty()) {
                names.iter().try_for_each(|name| self.device.remove(&self.directory.join(name)))?;
                self.device.sync_directory(&self.directory)?;
            }
            Ok(())
        })
    }

    /// Gives up the files of a volume in one durable step, which needs no free space.
    pub(crate) fn mark(&self, stem: &str) -> Result<(), DiskError> {
        self.change(|| {
            self.device.rename(&self.directory.join(format!("{stem}.state")), &self.marker(stem))?;
            self.device.sync_directory(&self.directory)
        })
    }

    /// Removes the files of a volume if they have a marker.
    pub(crate) fn remove_marked(&self, stem: &str) -> Result<(), DiskError> {
        match self.device.open(&self.marker(stem)).map(drop) {
            Err(error) if error.is_not_found() => Ok(()),
            found => found.and_then(|()| self.remove_files(&format!("{stem}."))),
        }
    }
}

/// Runs work that waits for the device on a blocking thread.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, VolumeError> + Send + 'static,
) -> Result<T, VolumeError> {
    match meridian_env::spawn_blocking(work).await {
        Ok(outcome) => outcome,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(_) => Err(VolumeError::ShuttingDown), // the runtime is shutting down
    }
}
