//! Presents the keys of a bucket as a directory tree.
//!
//! A directory exists as long as any key begins with its path and a slash. A directory can also have a marker object:
//! an empty object whose key ends with a slash, and which holds the directory's attributes. If both `a` and `a/b` are
//! keys, `a` is shown only as a directory.
//!
//! Renaming a file changes its key. A directory is renamed key by key (`renaming`).
//!
//! Invariants: paths map to keys without escaping; keys below `.meridian/` are internal to this crate and are not
//! shown.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use meridian_types::limits::OBJECT_KEY_LENGTH_MAX;

use crate::attributes::{FileAttributes, FileKind, Owner};
use crate::client::{Client, ObjectHead};
use crate::error::FileError;

mod ids;
mod pages;
mod renaming;

/// The prefix of internal keys. Among other things, these keys store locks and the files that were deleted while still
/// open.
pub(crate) const RESERVED: &str = ".meridian/";
/// The maximum number of concurrent requests of one directory operation.
const REQUESTS_IN_FLIGHT_MAX: usize = 32;
const PAGE_KEYS: usize = 1000;
/// Capacity that is shown for a bucket without a quota.
const UNLIMITED_BYTES: u64 = 1 << 50;

/// A bucket, or the keys below a prefix of it.
#[derive(Clone)]
pub struct FileTree {
    client: Client,
    bucket: Arc<str>,
    /// Empty, or ends with a slash.
    root: Arc<str>,
    owner: Owner,
    /// Whether this tree lies below `RESERVED`.
    is_reserved: bool,
}

/// A file or directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    pub attributes: FileAttributes,
    /// Bytes; 0 for a directory.
    pub size: u64,
    /// The ETag of a file.
    pub etag: String,
}

/// A name in a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub name: String,
    pub found: Found,
}

impl FileTree {
    /// `root` is the key prefix at which the tree begins. Leading and trailing slashes are ignored.
    pub fn new(client: Client, bucket: &str, root: &str, owner: Owner) -> Self {
        let root = root.trim_matches('/');
        let root = if root.is_empty() { String::new() } else { format!("{root}/") };
        Self { client, bucket: Arc::from(bucket), root: Arc::from(root), owner, is_reserved: false }
    }

    /// The tree at `.meridian/<name>/<root>` in the same bucket.
    pub fn reserved(&self, name: &str) -> Self {
        Self { root: Arc::from(format!("{RESERVED}{name}/{}", self.root)), is_reserved: true, ..self.clone() }
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn bucket(&self) -> &Arc<str> {
        &self.bucket
    }

    pub fn owner(&self) -> Owner {
        self.owner
    }

    /// The key of a file. `path` has no leading or trailing slash, and is empty for the root.
    ///
    /// # Errors
    /// `BadName`, `LongName`.
    pub fn key(&self, path: &str) -> Result<String, FileError> {
        let key = format!("{}{path}", self.root);
        if key.len() >= OBJECT_KEY_LENGTH_MAX {
            // `>=` leaves room for the trailing slash of a directory's key.
            return Err(FileError::LongName);
        }
        let is_free = self.is_reserved || !format!("{key}/").starts_with(RESERVED);
        if is_free && !key.contains('\0') { Ok(key) } else { Err(FileError::BadName) }
    }

    /// # Errors
    /// `NotFound`.
    pub async fn find(&self, path: &str) -> Result<Found, FileError> {
        if path.is_empty() {
            return Ok(self.directory(&self.root, self.marker(&self.root).await?));
        }
        let key = self.key(path)?;
        let below = format!("{key}/");
        let (file, first) = futures::join!(self.client.head(&self.bucket, &key), self.first_below(&below));
        match (first, file) {
            // A marker sorts before all other keys of its directory.
            (Ok(Some(first)), _) if first == below => Ok(self.directory(&below, self.marker(&below).await?)),
            (Ok(Some(_)), _) => Ok(self.directory(&below, None)),
            (Ok(None), file) => file.map(|head| self.file(&key, head)),
            // Using a file needs no permission to list.
            (Err(FileError::Denied(_)), Ok(head)) => Ok(self.file(&key, head)),
            (Err(error), _) => Err(error),
        }
    }

    /// Whether any key lies below `path`.
    ///
    /// # Errors
    /// `BadName`, `Denied`.
    pub async fn is_directory(&self, path: &str) -> Result<bool, FileError> {
        Ok(self.first_below(&format!("{}/", self.key(path)?)).await?.is_some())
    }

    /// Like `find` with one request. It does not see directories, not even one that hides the file.
    ///
    /// # Errors
    /// `NotFound`, `BadName`.
    pub async fn find_file(&self, path: &str) -> Result<Found, FileError> {
        let key = self.key(path)?;
        self.client.head(&self.bucket, &key).await.map(|head| self.file(&key, head))
    }

    /// Checks that the user may list the root of this tree.
    ///
    /// # Errors
    /// `NotFound` if the bucket does not exist; `Denied`.
    pub async fn check_root(&self) -> Result<(), FileError> {
        self.client.list(&self.bucket, &self.root, true, None, 1).await.map(drop)
    }

    /// The entries of a directory, in the byte order of their names.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`.
    pub async fn list(&self, path: &str) -> Result<Vec<Entry>, FileError> {
        let prefix = if path.is_empty() { self.root.to_string() } else { format!("{}/", self.key(path)?) };
        let (mut objects, mut prefixes, mut next) = (Vec::new(), Vec::new(), None);
        let mut exists = path.is_empty();
        loop {
            let page = self.client.list(&self.bucket, &prefix, true, next.as_deref(), PAGE_KEYS).await?;
            exists |= !page.objects.is_empty() || !page.prefixes.is_empty();
            objects.extend(page.objects);
            prefixes.extend(page.prefixes);
            next = page.next;
            if next.is_none() {
                break;
            }
        }
        if !exists {
            let found = self.find(path).await?;
            return if found.attributes.kind == FileKind::Directory {
                Ok(Vec::new())
            } else {
                Err(FileError::NotDirectory)
            };
        }
        prefixes.retain(|found| found != RESERVED);
        let name_of = |key: &str| key[prefix.len()..].trim_end_matches('/').to_owned();
        let directories: BTreeSet<String> = prefixes.iter().map(|found| name_of(found)).collect();
        let heads = prefixes.iter().map(|found| async move { self.marker(found).await.map(|head| (found, head)) });
        let heads = heads.collect::<Vec<_>>();
        let heads: Vec<_> = stream::iter(heads).buffer_unordered(REQUESTS_IN_FLIGHT_MAX).try_collect().await?;
        let mut entries: Vec<Entry> = heads
            .into_iter()
            .map(|(found, head)| Entry { name: name_of(found), found: self.directory(found, head) })
            .collect();
        for (key, head) in objects {
            let name = key[prefix.len()..].to_owned();
            if !name.is_empty() && !directories.contains(&name) {
                entries.push(Entry { name, found: self.file(&key, head) });
            }
        }
        // Keys with `//` yield names that are empty or contain a slash. No path can reach them.
        entries.retain(|entry| !entry.name.is_empty() && !entry.name.contains('/'));
        entries.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(entries)
    }

    /// # Errors
    /// `Exists`. The caller checks that the parent exists.
    pub async fn make_directory(&self, path: &str, attributes: &FileAttributes) -> Result<(), FileError> {
        match self.find(path).await {
            Ok(_) => Err(FileError::Exists),
            Err(FileError::NotFound) => self.put_marker(path, attributes, true).await,
            Err(error) => Err(error),
        }
    }

    /// Creates a file with the given content, and returns its ETag. For a symbolic link, the content is its target.
    ///
    /// # Errors
    /// `Exists`.
    pub async fn make_file(
        &self,
        path: &str,
        attributes: &FileAttributes,
        content: Bytes,
    ) -> Result<String, FileError> {
        let (key, metadata) = (self.key(path)?, attributes.metadata()?);
        let stored = self.client.put_version((&self.bucket, &key), &metadata, content, None, None).await;
        stored.map_err(|error| if error == FileError::Changed { FileError::Exists } else { error })
    }

    /// # Errors
    /// `NotFound`, `IsDirectory`.
    pub async fn remove_file(&self, path: &str) -> Result<(), FileError> {
        if self.find(path).await?.attributes.kind == FileKind::Directory {
            return Err(FileError::IsDirectory);
        }
        self.client.delete(&self.bucket, &self.key(path)?).await?;
        self.keep_parent(path).await;
        Ok(())
    }

    /// # Errors
    /// `NotFound`, `NotDirectory`, `NotEmpty`.
    pub async fn remove_directory(&self, path: &str) -> Result<(), FileError> {
        if !self.list(path).await?.is_empty() {
            return Err(FileError::NotEmpty);
        }
        self.client.delete(&self.bucket, &format!("{}/", self.key(path)?)).await?;
        self.keep_parent(path).await;
        Ok(())
    }

    /// Renames a file or directory. A file may replace a file, and a directory may replace an empty directory. With
    /// `is_new`, nothing is replaced.
    ///
    /// # Errors
    /// `NotFound`, `Exists`, `IsDirectory`, `NotDirectory`, `NotEmpty`, `Denied`, `NoSpace`, `LongName`: nothing
    /// was renamed. After other errors, a directory may be partly renamed, and repeating the rename completes it.
    pub async fn rename(&self, from: &str, to: &str, is_new: bool) -> Result<(), FileError> {
        if from == to {
            return Ok(());
        }
        let (source, target) = futures::join!(self.find(from), self.find(to));
        let source = source?;
        let is_directory = source.attributes.kind == FileKind::Directory;
        let (old, new) = (self.key(from)?, self.key(to)?);
        let mut is_resumed = false;
        match target.map(|found| found.attributes.kind == FileKind::Directory) {
            Err(FileError::NotFound) => {}
            Err(error) => return Err(error),
            Ok(true) if is_directory && self.has_begun(from, to).await? => is_resumed = true,
            Ok(_) if is_new => return Err(FileError::Exists),
            Ok(true) if !is_directory => return Err(FileError::IsDirectory),
            Ok(false) if is_directory => return Err(FileError::NotDirectory),
            Ok(true) if !self.list(to).await?.is_empty() => return Err(FileError::NotEmpty),
            Ok(_) => {}
        }
        if is_directory {
            self.rename_directory(&old, &new, is_resumed).await?;
        } else {
            match self.client.rename(&self.bucket, &old, &new, is_new).await {
                // An earlier attempt may have succeeded although its response was lost. The target then has the
                // source's ETag.
                Err(FileError::NotFound) if self.find(to).await?.etag == source.etag => {}
                renamed => renamed?,
            }
        }
        if from.rsplit_once('/').is_some_and(|(parent, _)| !to.starts_with(&format!("{parent}/"))) {
            self.keep_parent(from).await;
        }
        Ok(())
    }

    /// Stores `changed.attributes` for a file or directory that is not open. `changed.etag` names the version of a file
    /// that the attributes were derived from.
    ///
    /// # Errors
    /// `Changed` if the file was replaced meanwhile; `NotFound`.
    pub async fn set_attributes(&self, path: &str, changed: &Found) -> Result<(), FileError> {
        if changed.attributes.kind == FileKind::Directory {
            return self.put_marker(path, &changed.attributes, false).await;
        }
        let metadata = changed.attributes.metadata()?;
        self.client.set_metadata((&self.bucket, &self.key(path)?), &changed.etag, &metadata).await.map(drop)
    }

    /// Call this after `path` has left its directory. If that was the last key of the directory, creates a marker
    /// object, so that the directory remains. A failure is only logged, because the removal itself has succeeded: it
    /// must work with a full quota, and for a user who may delete but not write.
    pub async fn keep_parent(&self, path: &str) {
        let Some((parent, _)) = path.rsplit_once('/').filter(|_| !self.is_reserved) else { return };
        let keeping = async {
            let prefix = format!("{}/", self.key(parent)?);
            if self.marker(&prefix).await?.is_some() || self.first_below(&prefix).await?.is_some() {
                return Ok(());
            }
            self.mark_directory(parent).await
        };
        match keeping.await {
            Ok(()) | Err(FileError::Exists) => {}
            Err(error) => tracing::info!(%error, directory = parent, "an empty directory may not have been kept"),
        }
    }

    /// Gives a directory a marker with the default attributes. It keeps its id.
    ///
    /// # Errors
    /// `Exists` if it has a marker.
    pub async fn mark_directory(&self, path: &str) -> Result<(), FileError> {
        self.put_marker(path, &FileAttributes::of(&[], true, self.owner, self.client.now_ns()), true).await
    }

    /// The first key that begins with `prefix`.
    async fn first_below(&self, prefix: &str) -> Result<Option<String>, FileError> {
        let page = self.client.list(&self.bucket, prefix, false, None, 1).await?;
        Ok(page.objects.into_iter().next().map(|(key, _)| key))
    }

    async fn put_marker(&self, path: &str, attributes: &FileAttributes, is_new: bool) -> Result<(), FileError> {
        let key = if path.is_empty() { self.root.to_string() } else { format!("{}/", self.key(path)?) };
        if key.is_empty() {
            // The root of a bucket has no marker object. Its attributes are the defaults of the mount.
            return Ok(());
        }
        let (target, metadata) = ((&*self.bucket, key.as_str()), attributes.metadata()?);
        let stored = match is_new {
            true => self.client.put_version(target, &metadata, Bytes::new(), None, None).await,
            false => self.client.replace_marker(target, &metadata).await,
        };
        match stored {
            Err(FileError::Changed) => Err(FileError::Exists),
            stored => stored.map(drop),
        }
    }

    /// The marker object with this key, if there is one that the user may read. A marker only supplies attributes, so a
    /// user who may list a directory can use it without the marker.
    async fn marker(&self, key: &str) -> Result<Option<ObjectHead>, FileError> {
        if key.is_empty() {
            return Ok(None);
        }
        match self.client.head(&self.bucket, key).await {
            Ok(head) => Ok(Some(head)),
            Err(FileError::NotFound | FileError::Denied(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Total and free bytes, as far as the store reports them.
    ///
    /// # Errors
    /// The errors of S3 requests.
    pub async fn space(&self) -> Result<(u64, u64), FileError> {
        let (used, quota) = match self.client.usage(&self.bucket).await {
            Err(FileError::Denied(_)) => (None, None), // the user may list only a part of the bucket
            usage => usage?,
        };
        let used = used.unwrap_or_default();
        let total = quota.unwrap_or(UNLIMITED_BYTES).max(used);
        Ok((total, total - used))
    }
}

/// The path of a name in a directory.
pub fn path_below(directory: &str, name: &str) -> String {
    if directory.is_empty() { name.to_owned() } else { format!("{directory}/{name}") }
}

#[cfg(test)]
mod tests;
