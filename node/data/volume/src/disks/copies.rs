//! The one or two disks that hold equal files of a volume, and what happens when one of them fails.
//!
//! Invariants: a change succeeds only if it has reached every copy that is still in use. A copy that has missed one is
//! never used again. The last copy that works is never given up (twins-stay-equal).

use std::fmt::Display;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use meridian_env::DiskError;
use parking_lot::{Mutex, RwLock};

use super::DataDisk;

#[derive(Debug)]
pub(super) struct Copies {
    /// Never empty.
    used: RwLock<Arc<[Arc<DiskCopy>]>>,
    /// The copy that has failed last.
    lost: Mutex<Option<Arc<DiskCopy>>>,
}

/// The files of a volume on one disk.
#[derive(Debug)]
pub(super) struct DiskCopy {
    pub(super) disk: Arc<DataDisk>,
    is_out: AtomicBool,
    /// Each operation on these files holds it as a reader.
    running: RwLock<()>,
}

impl DiskCopy {
    pub(super) fn new(disk: &Arc<DataDisk>) -> Arc<Self> {
        Arc::new(Self { disk: Arc::clone(disk), is_out: AtomicBool::new(false), running: RwLock::new(()) })
    }

    pub(super) fn is_used(&self) -> bool {
        !self.is_out.load(Ordering::SeqCst)
    }

    pub(super) fn works(&self) -> bool {
        self.is_used() && self.disk.works()
    }

    pub(super) fn responds(&self) -> bool {
        self.works() && !self.disk.is_late()
    }

    pub(super) fn run<T>(&self, act: impl FnOnce() -> Result<T, DiskError>) -> Result<T, DiskError> {
        let _running = self.running.read();
        if !self.is_used() {
            let reason = "this copy of the volume was given up".to_owned();
            return Err(DiskError::Failed { act: "use", path: self.disk.directory.clone(), reason });
        }
        act()
    }

    pub(super) fn change<T>(&self, change: impl FnOnce() -> Result<T, DiskError>) -> Result<T, DiskError> {
        self.run(|| self.disk.change(change))
    }
}

impl Copies {
    pub(super) fn new(first: &Arc<DataDisk>, second: Option<&Arc<DataDisk>>) -> Self {
        let used = std::iter::once(first).chain(second).map(DiskCopy::new).collect();
        Self { used: RwLock::new(used), lost: Mutex::default() }
    }

    pub(super) fn all(&self) -> Arc<[Arc<DiskCopy>]> {
        Arc::clone(&self.used.read())
    }

    pub(super) fn count(&self) -> usize {
        self.used.read().len()
    }

    /// The disk that serves reads.
    pub(super) fn first(&self) -> Arc<DataDisk> {
        let used = self.used.read();
        let first = match &**used {
            [one, other] if prefers_second(one, other) => other,
            all => &all[0],
        };
        Arc::clone(&first.disk)
    }

    /// Stops using `leaving`, and begins to use `joining`. Without `joining`, this is refused unless another copy
    /// works.
    pub(super) fn replace(&self, leaving: Option<&Arc<DiskCopy>>, joining: Option<&Arc<DiskCopy>>) -> bool {
        let mut used = self.used.write();
        let stays = |copy: &&Arc<DiskCopy>| leaving.is_none_or(|leaving| !Arc::ptr_eq(copy, leaving));
        let next: Arc<[Arc<DiskCopy>]> = used.iter().filter(stays).chain(joining).cloned().collect();
        if joining.is_none() && !next.iter().any(|copy| copy.works()) {
            return false;
        }
        if let Some(leaving) = leaving {
            leaving.is_out.store(true, Ordering::SeqCst);
        }
        *used = next;
        true
    }

    /// Gives up a copy that has failed. Returns false if no other one works.
    pub(super) fn lose(&self, copy: &Arc<DiskCopy>, stem: &str, reason: &dyn Display) -> bool {
        // The lock is taken first, so that a writer that has skipped the copy also sees the loss.
        let mut lost = self.lost.lock();
        let is_news = copy.is_used();
        let is_given_up = self.replace(Some(copy), None);
        if is_news && is_given_up {
            let disk = copy.disk.directory.display();
            tracing::warn!(file = stem, %disk, %reason, "a volume has lost one of its two copies");
            *lost = Some(Arc::clone(copy));
        }
        is_given_up
    }

    /// Decides the outcome of an operation that was tried on both copies. `may_differ` says that the caller copes with
    /// a failed operation that has changed the files, as it must after a write.
    pub(super) fn settle<T>(
        &self,
        copies: [&Arc<DiskCopy>; 2],
        outcomes: [Result<T, DiskError>; 2],
        may_differ: bool,
        stem: &str,
    ) -> Result<Vec<T>, DiskError> {
        let go_on = |failed: &Arc<DiskCopy>, error: DiskError, value: T| {
            let may_pass = may_differ && (error.is_no_space() || error.is_of_process());
            if may_pass || !self.lose(failed, stem, &error) {
                return Err(error);
            }
            if matches!(&error, DiskError::Io { source, .. } if source.kind() == ErrorKind::PermissionDenied) {
                failed.disk.fail(error.to_string()); // its probes would not notice that it takes no new files
            }
            Ok(vec![value])
        };
        let is_of_disk = |error: &DiskError| error.is_of_device() || matches!(error, DiskError::Failed { .. });
        match outcomes {
            [Ok(one), Ok(other)] => Ok(vec![one, other]),
            [Ok(value), Err(error)] => go_on(copies[1], error, value),
            [Err(error), Ok(value)] => go_on(copies[0], error, value),
            [Err(one), Err(other)] => Err(match [is_of_disk(&one), is_of_disk(&other)] {
                [true, false] if self.lose(copies[0], stem, &one) => other,
                [false, true] if self.lose(copies[1], stem, &other) => one,
                _ if one.is_not_found() => other,
                _ => one,
            }),
        }
    }

    pub(super) fn has_lost(&self) -> bool {
        self.lost.lock().is_some()
    }

    pub(super) fn forget_loss(&self) {
        *self.lost.lock() = None;
    }

    /// Whether an operation still waits for a disk that has failed, while the other copy responds.
    pub(super) fn is_stuck(&self) -> bool {
        let hangs = self.lost.lock().as_ref().is_some_and(|lost| !lost.disk.works() && lost.running.is_locked());
        hangs && self.all().iter().all(|copy| copy.responds())
    }

    /// Passes the remaining copy on to the result. An operation that wakes up later can't change it through `self`.
    pub(super) fn pass_on(&self) -> Self {
        for copy in self.all().iter() {
            let _idle = copy.running.write();
            copy.is_out.store(true, Ordering::SeqCst);
        }
        let next = Self::new(&self.first(), None);
        *next.lost.lock() = self.lost.lock().as_ref().map(|lost| DiskCopy::new(&lost.disk));
        next
    }
}

/// Whether a read should ask `other` before `one`.
pub(super) fn prefers_second(one: &DiskCopy, other: &DiskCopy) -> bool {
    !one.responds() && (other.responds() || !one.works())
}
