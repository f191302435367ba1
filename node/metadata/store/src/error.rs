//! The errors of the store.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use meridian_env::DiskError;

use crate::GroupId;

/// An error of the store. Cheap to clone: one failed sync is reported to many waiters.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    #[error("{action}: {source}")]
    Rocks { action: &'static str, source: rocksdb::Error },
    #[error("{action} {}: {source}", .path.display())]
    File { action: &'static str, path: PathBuf, source: Arc<io::Error> },
    #[error(transparent)]
    Disk(Arc<DiskError>),
    /// Bytes that had been synced are now missing or corrupt (cut-torn-tail-only). With only the remaining data, the
    /// node must not vote in raft elections.
    #[error("write-ahead log {} is damaged at byte {offset}: {reason}", .path.display())]
    WalDamaged { path: PathBuf, offset: u64, reason: String },
    /// A write or a sync failed earlier; nothing is acknowledged until the store is opened again
    /// (failed-sync-is-final).
    #[error("store has failed and takes no more writes: {reason}")]
    Failed { reason: String },
    #[error("this copy of the store is older than another one")]
    BehindCopy,
    #[error("store is closed")]
    Closed,
    #[error("store has format {found:?}, but this program supports {known:?}")]
    Format { found: String, known: &'static str },
    #[error("another snapshot is being installed into group {group}")]
    InstallBusy { group: GroupId },
    #[error("slot row of group {group} is malformed")]
    Slot { group: GroupId },
}

impl StoreError {
    pub(crate) fn rocks(action: &'static str) -> impl FnOnce(rocksdb::Error) -> Self {
        move |source| Self::Rocks { action, source }
    }

    pub(crate) fn disk(error: DiskError) -> Self {
        Self::Disk(Arc::new(error))
    }

    pub(crate) fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::File { action, path, source: Arc::new(source) }
    }
}
