//! The `fcntl` locks of programs.
//!
//! Invariant: once another mount may hold one of the locks of an open file, its reads, writes and commits fail.

use std::sync::Arc;

use meridian_files::{FileError, HeldLock, LockKind, LockRange};

use super::Mounted;

impl Mounted {
    /// Returns a lock of another process that conflicts with the requested lock, if there is one.
    pub async fn test_lock(
        &self,
        number: u64,
        owner: u64,
        range: LockRange,
        kind: LockKind,
    ) -> Result<Option<HeldLock>, FileError> {
        self.locks.test(&self.key(number)?, owner, range, kind).await
    }

    /// Acquires a lock, or releases it if `kind` is `None`. `owner` is the lock owner and its process id. As on NFS,
    /// the next holder of the lock sees what the previous holder has written, even in another mount.
    pub async fn set_lock(
        &self,
        number: u64,
        owner: (u64, u32),
        range: LockRange,
        kind: Option<LockKind>,
    ) -> Result<(), FileError> {
        let key = self.key(number)?;
        let committed = self.commit(number).await;
        let Some(kind) = kind else { return self.locks.unlock(&key, owner.0, range).await.and(committed) };
        committed?;
        self.locks.lock(&key, owner, range, kind).await?;
        let Some(content) = self.opened(number) else { return Ok(()) };
        if let Some(file) = self.open.lock().get_mut(&number) {
            (file.is_locked, file.lease) = (true, self.locks.lease(&key));
        }
        match self.refresh(number, &content, true).await {
            // Another mount has deleted the file. The lock is still granted.
            Err(FileError::NotFound) => Ok(()),
            refreshed => refreshed,
        }
    }

    /// Makes an open file fail if its locks are lost. Programs that open it later get another inode.
    pub(super) async fn notice_lost_locks(&self, number: u64) {
        let lost = self.open.lock().get(&number).and_then(|file| {
            file.lease.as_ref().filter(|lease| self.locks.is_lost(lease)).map(|_| Arc::clone(&file.content))
        });
        let Some(content) = lost else { return };
        let path = self.path(number).unwrap_or_default();
        content.fail(FileError::Failed(format!("the locks of {path} were lost; close it, and open it again"))).await;
        self.inodes.lock().supersede(number);
    }
}
