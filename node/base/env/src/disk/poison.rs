//! Records that a disk has failed (failed-sync-is-final). The failure must be remembered: after a failed sync, every
//! common file system reports success for the next sync, although the bytes are lost.

use std::path::Path;
use std::sync::OnceLock;

use super::DiskError;

/// Set once, and never cleared until the process ends.
#[derive(Debug, Default)]
pub(super) struct Poison {
    reason: OnceLock<String>,
}

impl Poison {
    pub(super) fn check(&self, act: &'static str, path: &Path) -> Result<(), DiskError> {
        match self.reason.get() {
            None => Ok(()),
            Some(reason) => Err(DiskError::Failed { act, path: path.to_owned(), reason: reason.clone() }),
        }
    }

    pub(super) fn reason(&self) -> Option<String> {
        self.reason.get().cloned()
    }

    /// Marks the disk as failed after a write error, unless the write only ran out of space. Returns the error.
    pub(super) fn after_write(&self, error: DiskError) -> DiskError {
        if error.is_no_space() { error } else { self.after_sync(error) }
    }

    /// Marks the disk as failed after a sync error, and returns the error. This includes out-of-space errors, because
    /// any unsynced data may be lost.
    pub(super) fn after_sync(&self, error: DiskError) -> DiskError {
        if self.reason.set(error.to_string()).is_ok() {
            tracing::error!(%error, "disk failed: nothing is written to it any more");
        }
        error
    }
}
