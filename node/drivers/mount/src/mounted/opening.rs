//! Opens files, and decides whether a new handle may share the inode of the handles that are open already.
//!
//! The kernel caches the pages of an inode for all of its handles. If another client has stored a new version, a new
//! handle must read that version, while the earlier handles must not. So the path gets a new inode, as if the file had
//! been replaced by a rename.
//!
//! Invariant: an inode switches to another version only if its handles just append, or if a program has locked it
//! (`files-keep-their-version`).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use meridian_files::{FileContent, FileError};

use super::{Mounted, OpenFile};

/// What a handle may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// `O_WRONLY | O_APPEND`.
    AppendOnly,
    /// It may read, or write at any offset.
    Offsets,
}

impl Mounted {
    /// Opens a file and returns a handle.
    ///
    /// # Errors
    /// `Changed` if another mount has written the file, so that the inode or the size in the kernel's cache is
    /// outdated. With that size, the kernel would truncate reads and append at the wrong offset. The error makes the
    /// kernel look the file up and open it again.
    pub async fn open(&self, number: u64, access: Access) -> Result<u64, FileError> {
        self.notice_lost_locks(number).await;
        if self.inodes.lock().is_superseded(number) {
            return Err(FileError::Changed);
        }
        let mut shared = self.add_handle(number, None);
        if shared.is_none() {
            // A file without a path was replaced or deleted meanwhile. `Changed` makes the kernel look its name up
            // again.
            let (path, _opening) = self.renames.opening(|| self.path(number).or(Err(FileError::Changed))).await?;
            let content = Arc::new(self.stored_content(&path).await?);
            shared = self.add_handle(number, Some(content));
        }
        let refreshed = match shared {
            Some(content) => self.share(number, &content).await,
            None => Ok(()),
        };
        let size = self.opened(number).map_or(0, |content| content.size());
        let is_known = refreshed.and_then(|()| match self.inodes.lock().accepts_size(number, size) {
            true => Ok(()),
            false => Err(FileError::Changed),
        });
        if let Err(error) = is_known {
            self.remove_handle(number);
            return Err(error);
        }
        Ok(self.new_handle(number, access))
    }

    /// Prepares an open file for one more handle.
    async fn share(&self, number: u64, content: &FileContent) -> Result<(), FileError> {
        let may_switch = self.open.lock().get(&number).is_some_and(|file| file.is_locked || !file.has_offsets);
        match self.refresh(number, content, may_switch).await {
            Err(FileError::Changed | FileError::NotFound) => {
                self.inodes.lock().supersede(number);
                Err(FileError::Changed)
            }
            refreshed => refreshed,
        }
    }

    /// If an operation has failed because the open file is outdated, lets the kernel's retry find the new version.
    pub(super) fn note_failure(&self, number: u64, error: &FileError) {
        if *error == FileError::Changed && self.opened(number).is_some() {
            self.inodes.lock().supersede(number);
        }
    }

    /// Returns the number of a handle that `add_handle` has counted.
    pub(super) fn new_handle(&self, number: u64, access: Access) -> u64 {
        if let Some(file) = self.open.lock().get_mut(&number) {
            file.has_offsets |= access == Access::Offsets;
        }
        self.next_handle.fetch_add(1, Ordering::Relaxed)
    }

    /// Adds a handle to a file. If the file was already open, returns its shared content, which may be older than the
    /// stored object. If the file was not open, returns `None`. In that case the handle is added only if `new` is
    /// given, and `new` becomes the file's content.
    pub(super) fn add_handle(&self, number: u64, new: Option<Arc<FileContent>>) -> Option<Arc<FileContent>> {
        let mut open = self.open.lock();
        if let Some(file) = open.get_mut(&number) {
            file.handles += 1;
            return Some(Arc::clone(&file.content));
        }
        if let Some(content) = new {
            open.insert(
                number,
                OpenFile {
                    content,
                    handles: 1,
                    has_offsets: false,
                    is_locked: false,
                    lease: None,
                    has_failed_close: false,
                    deleted: None,
                    pending: None,
                },
            );
        }
        None
    }

    /// Removes one handle from a file. Returns the file if that was its last handle.
    pub(super) fn remove_handle(&self, number: u64) -> Option<OpenFile> {
        let mut open = self.open.lock();
        let file = open.get_mut(&number)?;
        file.handles -= 1;
        if file.handles == 0 { open.remove(&number) } else { None }
    }

    pub(super) async fn refresh(&self, number: u64, content: &FileContent, may_switch: bool) -> Result<(), FileError> {
        // A deleted file needs no refresh, because no other mount can write it.
        if self.path(number).is_err() {
            return Ok(());
        }
        // Read the path only when the file is locked, because a rename may be changing it now.
        let stored = || async move { self.tree.find(&self.path(number)?).await };
        content.refresh(stored, may_switch).await
    }
}
