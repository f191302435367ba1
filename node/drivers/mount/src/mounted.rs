//! The operations of a mounted bucket. They identify files by inode numbers and handles. The module `file_system`
//! translates the kernel's requests into these operations.
//!
//! All handles of a file share one `FileContent`, so that they see each other's writes. A file is committed (its
//! changes are uploaded to the store) when a handle is closed, and is read again from the store when it is opened. This
//! gives close-to-open consistency between the mounts of a datacenter: once one mount has closed a file, a process that
//! opens the file in another mount sees the writes. Handles that were open before keep their version (`opening`).
//!
//! Invariants: if an open file is deleted, it is moved to a reserved key (a key that begins with `DELETED_PREFIX`). It
//! stays there until its last handle is closed. If `flush` or `fsync` returns `Ok`, all earlier writes are durable.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use hex::encode;
use meridian_env::entropy;
use meridian_files::{
    ContentConfig, Entry, FileAttributes, FileContent, FileError, FileKind, FileTree, Found, HeldFile, Lease,
    LockRange, Locks, NewAttributes, Owner, SETGID, path_below,
};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::inodes::{Inodes, ROOT, stable_number};
use crate::renames::{Renames, is_within};

mod creating;
mod locking;
mod opening;

pub use creating::Creation;
use creating::Pending;
pub use opening::Access;

/// The key prefix for files that were deleted while they were open.
const DELETED_PREFIX: &str = ".meridian/deleted/";
/// Maximum length of a file name, in bytes.
pub const NAME_LENGTH_MAX: usize = 255;
/// How often `relieve` checks for idle files while writers wait for buffer memory.
const RELIEVE_EVERY: Duration = Duration::from_millis(100);
/// When a rename replaces an open file, that file is first copied to a reserved key. A file above this size is moved to
/// the reserved key instead. Other mounts then briefly find no file with that name.
const COPIED_SIZE_MAX: u64 = 1 << 30;

/// A file that has at least one open handle.
struct OpenFile {
    content: Arc<FileContent>,
    handles: u32,
    /// Set once a handle may read or write at offsets. Such a handle depends on the version.
    has_offsets: bool,
    /// Set once a program has locked the file. Such programs expect to see the writes of other holders.
    is_locked: bool,
    /// Of its last lock.
    lease: Option<Lease>,
    /// Whether the last `close` has returned an error to its program.
    has_failed_close: bool,
    /// The reserved key, once the file is deleted.
    deleted: Option<String>,
    pending: Option<Pending>,
}

/// The attributes of a file that are reported to the kernel.
#[derive(Debug, Clone)]
pub struct Node {
    pub number: u64,
    pub attributes: FileAttributes,
    /// Bytes.
    pub size: u64,
    /// The file is still open, and has no name.
    pub is_deleted: bool,
}

/// An open directory.
struct OpenDirectory {
    number: u64,
    /// Read when the kernel requests the first entry.
    listing: Option<Arc<Listing>>,
}

/// A snapshot of the entries of a directory.
pub struct Listing {
    pub path: String,
    pub entries: Vec<Entry>,
    /// The value of this mount's change counter just before the listing was read. The listing includes all changes up
    /// to this value.
    changes: u64,
}

pub struct Mounted {
    pub tree: FileTree,
    pub locks: Locks,
    content: ContentConfig,
    inodes: Mutex<Inodes>,
    open: Mutex<BTreeMap<u64, OpenFile>>,
    directories: Mutex<BTreeMap<u64, OpenDirectory>>,
    renames: Renames,
    next_handle: AtomicU64,
}

impl Mounted {
    pub fn new(tree: FileTree, content: ContentConfig) -> Self {
        Self {
            locks: Locks::new(tree.client().clone(), Arc::clone(tree.bucket())),
            tree,
            content,
            inodes: Mutex::new(Inodes::new()),
            open: Mutex::default(),
            directories: Mutex::default(),
            renames: Renames::default(),
            next_handle: AtomicU64::new(1),
        }
    }

    fn path(&self, number: u64) -> Result<String, FileError> {
        self.inodes.lock().path(number).ok_or(FileError::NotFound)
    }

    fn path_in(&self, parent: u64, name: &str) -> Result<String, FileError> {
        Ok(path_below(&self.path(parent)?, name))
    }

    /// The object key under which the locks of a file are held. For a deleted file, this is its reserved key.
    fn key(&self, number: u64) -> Result<String, FileError> {
        let deleted = self.open.lock().get(&number).and_then(|file| file.deleted.clone());
        deleted.map_or_else(|| self.tree.key(&self.path(number)?), Ok)
    }

    fn opened(&self, number: u64) -> Option<Arc<FileContent>> {
        self.open.lock().get(&number).map(|file| Arc::clone(&file.content))
    }

    /// Builds the attributes that are reported to the kernel for an inode, including times that only this mount knows.
    fn node(&self, number: u64, mut attributes: FileAttributes, size: u64) -> Node {
        let mut inodes = self.inodes.lock();
        inodes.note_size(number, size);
        inodes.note_attributes(number, &attributes);
        if let Some(entries_ns) = inodes.entries_ns(number) {
            attributes.note_write(entries_ns);
        }
        attributes.changed_ns = attributes.changed_ns.max(inodes.renamed_ns(number).unwrap_or(i128::MIN));
        inodes.note_group(number, (attributes.permissions & SETGID != 0).then_some(attributes.gid));
        Node { number, attributes, size, is_deleted: inodes.path(number).is_none() }
    }

    /// Returns the attributes for a new entry of `parent`. If `parent` has the `SETGID` bit, the entry inherits the
    /// group of `parent`, and a subdirectory also inherits the bit.
    fn inherited(&self, parent: u64, mut attributes: FileAttributes) -> FileAttributes {
        if let Some(group) = self.inodes.lock().group(parent) {
            attributes.inherit_group(group);
        }
        attributes
    }

    /// Records that an entry of a directory was created, removed or renamed. The new modification time of the directory
    /// is kept only in the memory of this mount, because storing the time would cost a request for each change.
    fn note_entries(&self, directory: u64) {
        let now_ns = self.tree.client().now_ns();
        self.inodes.lock().note_entries(directory, Some(now_ns));
    }

    /// # Errors
    /// `LongName` if the name exceeds `NAME_LENGTH_MAX`. An existing object with a longer name can be used,
    /// but the mount does not create one.
    fn check_new(name: &str) -> Result<(), FileError> {
        if name.len() > NAME_LENGTH_MAX { Err(FileError::LongName) } else { Ok(()) }
    }

    fn node_of(&self, number: u64, content: &FileContent) -> Node {
        self.node(number, content.attributes(), content.size())
    }

    /// Looks up a name in a directory, and gives the kernel a reference to its inode.
    pub async fn look_up(&self, parent: u64, name: &str) -> Result<Node, FileError> {
        let path = self.path_in(parent, name)?;
        if let Some(node) = self.known_open(&path) {
            return Ok(node);
        }
        match self.tree.find(&path).await {
            Ok(found) => Ok(self.known(&path, found)),
            Err(FileError::NotFound) => Self::check_new(name).and(Err(FileError::NotFound)),
            Err(error) => Err(error),
        }
    }

    /// Assigns an inode number to a path, and adds one to the count of the kernel's references to that inode.
    fn known(&self, path: &str, found: Found) -> Node {
        let mut inodes = self.inodes.lock();
        // The kernel may have forgotten an inode whose last handle is still being released.
        let stable = Some(stable_number(found.attributes.id)).filter(|number| self.opened(*number).is_none());
        let number = inodes.look_up_as(path, stable);
        drop(inodes);
        self.node(number, found.attributes, found.size)
    }

    /// Like `known`, if the file is open. The number is found and counted under one lock. Otherwise the kernel could
    /// get one that was just forgotten, and that a copy of the file then gets too.
    fn known_open(&self, path: &str) -> Option<Node> {
        let mut inodes = self.inodes.lock();
        let content = self.opened(inodes.number(path)?)?;
        let number = inodes.look_up(path);
        drop(inodes);
        Some(self.node_of(number, &content))
    }

    pub fn forget(&self, number: u64, count: u64) {
        self.inodes.lock().forget(number, count);
    }

    pub async fn attributes(&self, number: u64) -> Result<Node, FileError> {
        if let Some(content) = self.opened(number) {
            return Ok(self.node_of(number, &content));
        }
        if let Some(node) = self.removed(number) {
            return Ok(node);
        }
        let found = self.tree.find(&self.path(number)?).await?;
        Ok(self.node(number, found.attributes, found.size))
    }

    /// The last attributes of an inode that this mount has removed. A program may still have it open: the kernel opens
    /// pipes and devices by itself.
    fn removed(&self, number: u64) -> Option<Node> {
        let (attributes, size) = self.inodes.lock().removed(number)?;
        Some(Node { number, attributes, size, is_deleted: true })
    }

    /// Changes size and attributes. If the file has uncommitted writes, the new attributes are stored later, when those
    /// writes are committed.
    pub async fn change(&self, number: u64, size: Option<u64>, new: NewAttributes) -> Result<Node, FileError> {
        self.notice_lost_locks(number).await;
        self.change_version(number, size, new).await.inspect_err(|error| self.note_failure(number, error))
    }

    async fn change_version(&self, number: u64, size: Option<u64>, mut new: NewAttributes) -> Result<Node, FileError> {
        let (opened, now_ns) = (self.opened(number), self.tree.client().now_ns());
        if let Some(mut node) = self.removed(number).filter(|_| opened.is_none() && size.is_none()) {
            new.apply(&mut node.attributes, now_ns);
            return Ok(self.node(number, node.attributes, node.size));
        }
        if opened.is_none() && size.is_none() {
            let path = self.path(number)?;
            let mut found = self.tree.find(&path).await?;
            if !new.is_empty() {
                found.attributes = self.node(number, found.attributes, found.size).attributes;
                new.apply(&mut found.attributes, now_ns);
                self.tree.set_attributes(&path, &found).await?;
                let mut inodes = self.inodes.lock();
                inodes.note_change(number);
                // Drop the modification time that `note_entries` keeps in memory, so that the stored time applies.
                inodes.note_entries(number, None);
            }
            return Ok(self.node(number, found.attributes, found.size));
        }
        let content = match &opened {
            Some(content) => Arc::clone(content),
            None => Arc::new(self.stored_content(&self.path(number)?).await?),
        };
        let is_written = opened.is_some() && content.is_dirty().await;
        if let Some(size) = size {
            // A truncation sets the time even if it changes nothing. The kernel leaves that to the file system.
            new.modified_ns = new.modified_ns.or((size == content.size()).then_some(now_ns));
            content.truncate(size).await?;
        }
        if !new.is_empty() {
            content.change_attributes(|attributes| new.apply(attributes, now_ns)).await;
        }
        if !is_written && (opened.is_none() || size.is_none()) {
            content.commit().await?;
        }
        self.inodes.lock().note_change(number);
        Ok(self.node_of(number, &content))
    }

    /// Changes the extended attributes of a file or directory.
    pub async fn change_extended(
        &self,
        number: u64,
        change: impl FnOnce(&mut BTreeMap<String, Vec<u8>>) -> Result<(), FileError>,
    ) -> Result<(), FileError> {
        let now_ns = self.tree.client().now_ns();
        let Some(content) = self.opened(number) else {
            let path = self.path(number)?;
            let mut found = self.tree.find(&path).await?;
            found.attributes = self.node(number, found.attributes, found.size).attributes;
            change(&mut found.attributes.extended)?;
            found.attributes.changed_ns = now_ns;
            self.tree.set_attributes(&path, &found).await?;
            self.inodes.lock().note_change(number);
            return Ok(());
        };
        let mut attributes = content.attributes();
        change(&mut attributes.extended)?;
        attributes.changed_ns = now_ns;
        // Fail now if the attributes do not fit into the object's metadata.
        attributes.metadata()?;
        let is_written = content.is_dirty().await;
        content.change_attributes(|known| (known.extended, known.changed_ns) = (attributes.extended, now_ns)).await;
        if is_written { Ok(()) } else { content.commit().await.inspect_err(|error| self.note_failure(number, error)) }
    }

    async fn stored_content(&self, path: &str) -> Result<FileContent, FileError> {
        let Found { attributes, size, etag } = self.tree.find(path).await?;
        if attributes.kind == FileKind::Directory {
            return Err(FileError::IsDirectory);
        }
        Ok(FileContent::open(self.content.clone(), self.tree.key(path)?, etag, size, attributes))
    }

    /// Creates a file without opening it. `content` may be empty. For a symbolic link, `content` is the link's target.
    pub async fn make_file(
        &self,
        (parent, name): (u64, &str),
        attributes: FileAttributes,
        content: Bytes,
    ) -> Result<Node, FileError> {
        let (path, size) = (self.path_in(parent, name)?, content.len() as u64);
        Self::check_new(name)?;
        let attributes = self.inherited(parent, attributes);
        let etag = self.tree.make_file(&path, &attributes, content).await?;
        let node = self.known(&path, Found { attributes, size, etag });
        self.inodes.lock().note_change(node.number);
        self.note_entries(parent);
        Ok(node)
    }

    pub async fn make_directory(
        &self,
        parent: u64,
        name: &str,
        permissions: u32,
        owner: Owner,
    ) -> Result<Node, FileError> {
        let path = self.path_in(parent, name)?;
        let attributes = FileAttributes::new(FileKind::Directory, permissions, owner, self.tree.client().now_ns());
        Self::check_new(name)?;
        let attributes = self.inherited(parent, attributes);
        self.tree.make_directory(&path, &attributes).await?;
        self.note_entries(parent);
        Ok(self.known(&path, Found { attributes, size: 0, etag: String::new() }))
    }

    pub async fn link_target(&self, number: u64) -> Result<Bytes, FileError> {
        let key = self.tree.key(&self.path(number)?)?;
        Ok(self.tree.client().read_whole(self.tree.bucket(), &key).await?.1)
    }

    pub async fn read(&self, number: u64, offset: u64, length: u32) -> Result<Bytes, FileError> {
        self.notice_lost_locks(number).await;
        self.opened(number).ok_or(FileError::NotFound)?.read(offset, length.into()).await
    }

    /// Writes to an open file. With `is_append`, the data is written at the end of the file and not at `offset`,
    /// because the size that the kernel has cached may be outdated.
    pub async fn write(&self, number: u64, offset: u64, data: &[u8], is_append: bool) -> Result<(), FileError> {
        self.notice_lost_locks(number).await;
        let content = self.opened(number).ok_or(FileError::NotFound)?;
        if is_append {
            content.append(data).await?
        } else {
            content.write(offset, data).await?
        }
        self.inodes.lock().note_write(number, offset + data.len() as u64);
        Ok(())
    }

    /// Makes a file durable. Does nothing for a deleted file, because its content is discarded when it is closed.
    pub async fn commit(&self, number: u64) -> Result<(), FileError> {
        self.notice_lost_locks(number).await;
        let content =
            self.open.lock().get(&number).filter(|file| file.deleted.is_none()).map(|f| Arc::clone(&f.content));
        let Some(content) = content else { return Ok(()) };
        let committed = content.commit().await;
        self.end_pending(number).await;
        committed
    }

    /// Called when a file descriptor is closed. Commits the file, and releases the locks of `lock_owner`, as POSIX
    /// requires.
    pub async fn flush(&self, number: u64, lock_owner: u64) -> Result<(), FileError> {
        let committed = self.commit(number).await;
        if let Some(file) = self.open.lock().get_mut(&number) {
            file.has_failed_close = committed.is_err();
        }
        let range = LockRange { start: 0, end: u64::MAX };
        let unlocked = match self.key(number) {
            Ok(key) => self.locks.unlock(&key, lock_owner, range).await,
            Err(_) => Ok(()),
        };
        if let Err(error) = unlocked {
            tracing::warn!(%error, "locks of a closed file could not be released; they will expire");
        }
        committed
    }

    /// Releases a handle.
    pub async fn release(&self, number: u64) -> Result<(), FileError> {
        let committed = self.commit(number).await;
        let Some(file) = self.remove_handle(number) else { return committed };
        self.inodes.lock().note_change(number);
        let Some(key) = file.deleted else { return committed };
        file.content.discard().await;
        self.tree.client().delete(self.tree.bucket(), &key).await
    }

    pub async fn remove_file(&self, parent: u64, name: &str) -> Result<(), FileError> {
        let path = self.path_in(parent, name)?;
        let number = self.inodes.lock().number(&path);
        let Some((number, content)) = number.and_then(|number| Some((number, self.opened(number)?))) else {
            self.tree.remove_file(&path).await?;
            self.inodes.lock().remove(&path);
            self.note_entries(parent);
            return Ok(());
        };
        // Programs may continue to use a deleted file that is open, so the file is moved to a reserved key. `hold`
        // commits the file and locks it for the move. If that commit fails, the file must still be deleted. A second
        // call of `hold` skips the failed commit and only locks the file.
        let mut file = match content.hold().await {
            Ok(file) => file,
            Err(_) => content.hold().await?,
        };
        self.end_pending(number).await;
        let (from, to) = (file.key().to_owned(), deleted_key(file.key()));
        let renamed = match self.tree.client().rename(self.tree.bucket(), &from, &to, false).await {
            Ok(()) => {
                self.moved(&mut file, to.clone()).await;
                self.set_deleted(number, to).await;
                Ok(())
            }
            // A delete needs neither space nor a permission for the reserved keys. The handles become stale.
            Err(FileError::Denied(_) | FileError::NoSpace(_)) => {
                self.tree.client().delete(self.tree.bucket(), &from).await
            }
            Err(error) => Err(error),
        };
        if matches!(renamed, Ok(()) | Err(FileError::NotFound)) {
            self.tree.keep_parent(&path).await;
            self.inodes.lock().remove(&path);
            self.note_entries(parent);
        }
        renamed
    }

    /// Moves an open file and its locks to another key.
    async fn moved(&self, file: &mut HeldFile<'_>, key: String) {
        if let Err(error) = self.locks.rename(file.key(), &key).await {
            tracing::warn!(%error, key, "the locks of a renamed file were lost");
        }
        file.set_key(key).await;
    }

    /// Records the reserved key of a deleted file, so that the object is deleted when the last handle is closed. If the
    /// file has been closed already, deletes the object now.
    async fn set_deleted(&self, number: u64, key: String) {
        let is_open = match self.open.lock().get_mut(&number) {
            Some(file) => {
                file.deleted = Some(key.clone());
                true
            }
            None => false,
        };
        if !is_open && let Err(error) = self.tree.client().delete(self.tree.bucket(), &key).await {
            tracing::warn!(%error, key, "a deleted file is still stored");
        }
    }

    pub async fn remove_directory(&self, parent: u64, name: &str) -> Result<(), FileError> {
        let path = self.path_in(parent, name)?;
        if !self.pending_in(&path).is_empty() {
            return Err(FileError::NotEmpty);
        }
        self.tree.remove_directory(&path).await?;
        self.inodes.lock().remove(&path);
        self.note_entries(parent);
        Ok(())
    }

    /// Renames a file or directory. Open files remain usable under their new keys. If the rename replaces an open file,
    /// that file remains usable under a reserved key.
    pub async fn rename(&self, from: (u64, &str), to: (u64, &str), is_new: bool) -> Result<(), FileError> {
        let (old, new) = (self.path_in(from.0, from.1)?, self.path_in(to.0, to.1)?);
        if old == new {
            return Ok(());
        }
        Self::check_new(to.1)?;
        let _renaming = self.renames.begin([&old, &new]).await;
        if !self.pending_in(&new).is_empty() {
            return Err(FileError::NotEmpty);
        }
        let concerned: Vec<(u64, String, Arc<FileContent>)> = {
            let (inodes, open) = (self.inodes.lock(), self.open.lock());
            let files = open.iter().filter_map(|(number, file)| Some((*number, inodes.path(*number)?, file)));
            let files = files
                .filter(|(number, path, _)| is_within(path, &old) || (*path == new && !inodes.is_superseded(*number)));
            files.map(|(number, path, file)| (number, path, Arc::clone(&file.content))).collect()
        };
        // Lock the files in the order of their inode numbers, so that two renames can't deadlock.
        let mut held = Vec::with_capacity(concerned.len());
        for (number, path, content) in &concerned {
            held.push((*number, path, content.hold().await?));
            self.end_pending(*number).await;
        }
        let replaced = held.iter().find(|(_, path, _)| **path == new && !is_new);
        let mut kept = None;
        let (client, bucket) = (self.tree.client(), self.tree.bucket());
        let is_large = concerned.iter().any(|(_, path, content)| *path == new && content.size() > COPIED_SIZE_MAX);
        if let Some((_, _, file)) = replaced {
            // Copy the replaced file instead of moving it, so that the name always refers to the old or the new file.
            // Only a file above `COPIED_SIZE_MAX` is moved.
            let key = deleted_key(file.key());
            let saved = match is_large {
                true => client.rename(bucket, file.key(), &key, false).await,
                false => client.copy(bucket, file.key(), &key).await,
            };
            match saved {
                Ok(()) => kept = Some(key),
                // The rename does not depend on the copy. Without it, the handles of the replaced file become stale.
                Err(FileError::NotFound | FileError::Changed | FileError::Denied(_) | FileError::NoSpace(_)) => {}
                Err(error) => return Err(error),
            }
        }
        if let Err(error) = self.tree.rename(&old, &new, is_new).await {
            match kept {
                Some(key) if is_large => client.rename(bucket, &key, &self.tree.key(&new)?, true).await?,
                Some(key) => client.delete(bucket, &key).await?,
                None => {}
            }
            // The rename of a directory may have failed halfway. Some open files may then already be under their new
            // keys, so update the keys that this mount uses for those files.
            for (_, path, file) in held.iter_mut().filter(|(_, path, _)| **path != new) {
                if client.head(bucket, file.key()).await == Err(FileError::NotFound) {
                    self.moved(file, self.tree.key(&format!("{new}{}", &path[old.len()..]))?).await;
                }
            }
            return Err(error);
        }
        for (number, path, file) in &mut held {
            if **path != new {
                let key = self.tree.key(&format!("{new}{}", &path[old.len()..]))?;
                self.moved(file, key).await;
            } else if let Some(key) = &kept {
                self.moved(file, key.clone()).await;
                self.set_deleted(*number, key.clone()).await;
            }
        }
        self.inodes.lock().rename(&old, &new);
        self.inodes.lock().note_rename(&new, client.now_ns());
        self.note_entries(from.0);
        self.note_entries(to.0);
        Ok(())
    }

    pub fn open_directory(&self, number: u64) -> u64 {
        let handle = self.next_handle.fetch_add(1, Ordering::Relaxed);
        self.directories.lock().insert(handle, OpenDirectory { number, listing: None });
        handle
    }

    /// The entries of an open directory. With `is_start` the caller reads from the first entry, so the directory is
    /// listed again.
    pub async fn listing(&self, handle: u64, is_start: bool) -> Result<Arc<Listing>, FileError> {
        let (number, known) = {
            let directories = self.directories.lock();
            let directory = directories.get(&handle).ok_or(FileError::NotFound)?;
            (directory.number, directory.listing.clone())
        };
        if let Some(known) = known.filter(|_| !is_start) {
            return Ok(known);
        }
        let (path, changes) = (self.path(number)?, self.inodes.lock().changes());
        // A file that is stored meanwhile is in one of the two lists.
        let pending = self.pending_in(&path);
        let mut entries = self.tree.list(&path).await?;
        for entry in pending {
            if let Err(at) = entries.binary_search_by(|known| known.name.cmp(&entry.name)) {
                entries.insert(at, entry);
            }
        }
        let listing = Arc::new(Listing { path, entries, changes });
        if let Some(directory) = self.directories.lock().get_mut(&handle) {
            directory.listing = Some(Arc::clone(&listing));
        }
        Ok(listing)
    }

    /// Gives the kernel a reference to the inode of a listed entry. If this mount has changed the entry since the
    /// directory was listed, the entry's attributes are read again from the store. Returns `None` if the entry was
    /// deleted.
    ///
    /// # Errors
    /// The errors of that read. The entry must not be left out then, because it would look like a deleted file.
    pub async fn entry(&self, listing: &Listing, entry: &Entry) -> Result<Option<Node>, FileError> {
        let path = path_below(&listing.path, &entry.name);
        if let Some(node) = self.known_open(&path) {
            return Ok(Some(node));
        }
        let number = self.inodes.lock().number(&path);
        let is_changed = number.is_some_and(|number| self.inodes.lock().has_changed(number, listing.changes));
        match if is_changed { self.tree.find(&path).await } else { Ok(entry.found.clone()) } {
            Ok(found) => Ok(Some(self.known(&path, found))),
            Err(FileError::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The inode number that an entry has, or will get if it is no copy of a known file.
    pub fn number_in(&self, listing: &Listing, entry: &Entry) -> u64 {
        let known = self.inodes.lock().number(&path_below(&listing.path, &entry.name));
        known.unwrap_or(stable_number(entry.found.attributes.id))
    }

    /// The inode number of `..` in a listed directory.
    pub fn parent_of(&self, listing: &Listing) -> u64 {
        self.inodes.lock().number(listing.path.rsplit_once('/').map_or("", |(parent, _)| parent)).unwrap_or(ROOT)
    }

    pub fn release_directory(&self, handle: u64) {
        self.directories.lock().remove(&handle);
    }

    /// While writers wait for buffer memory, commits idle and slow files to free their buffers. Never returns.
    pub async fn relieve(&self, pressure: &Notify) {
        loop {
            pressure.notified().await;
            while self.content.buffer.is_contended() {
                let files: Vec<_> = self.open.lock().values().map(|file| Arc::clone(&file.content)).collect();
                for content in files.into_iter().filter(|content| content.is_commit_due()) {
                    // Each commit runs in its own task, because one commit may wait for memory that other commits hold.
                    meridian_env::spawn(async move {
                        if let Err(error) = content.commit_if_due().await {
                            tracing::warn!(%error, "a file could not be stored to free its memory");
                        }
                    });
                }
                tokio::time::sleep(RELIEVE_EVERY).await;
            }
        }
    }

    /// Forgets the files whose programs got an error from `close`. Called when the kernel has ended the session. The
    /// kernel releases a handle after `close` has returned, so an unmount can overtake the release.
    pub(crate) fn forget_failed_closes(&self) {
        self.open.lock().retain(|_, file| !file.has_failed_close);
    }

    /// Commits all open files before an unmount. Returns the files that could not be stored.
    pub async fn commit_all(&self) -> Vec<(String, FileError)> {
        let numbers: Vec<u64> = self.open.lock().keys().copied().collect();
        let commits = numbers.into_iter().map(|number| async move {
            let path = self.path(number).unwrap_or_default();
            self.commit(number).await.err().map(|error| (path, error))
        });
        join_all(commits).await.into_iter().flatten().collect()
    }
}

/// The reserved key for a deleted file. It ends with the file's key, whose policies the store then applies.
fn deleted_key(key: &str) -> String {
    let mut id = [0; 16];
    entropy::fill(&mut id);
    let mut deleted = format!("{DELETED_PREFIX}{}/{key}", encode(id));
    deleted.truncate(deleted.floor_char_boundary(meridian_types::limits::OBJECT_KEY_LENGTH_MAX));
    deleted
}
