//! Presents the keys of a bucket as a directory tree.
//!
//! A directory exists as long as any key begins with its path and a slash. A directory can also have a marker object:
//! an empty object whose key ends with a slash, and which holds the directory's attributes. If both `a` and `a/b` are
//! keys, `a` is shown only as a directory.
//!
//! Renaming a file changes its key. If the rename runs in the datacenter that wrote the file, no bytes are copied. A
//! directory is renamed key by key, so during the rename readers see some files in the old directory and some in the
//! new one. A record of the rename is stored until all keys have moved. If a rename is interrupted and then repeated,
//! this record allows it to continue.
//!
//! Invariants: paths map to keys without escaping; keys below `.meridian/` are internal to this crate and are not
//! shown.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use meridian_types::limits::OBJECT_KEY_LENGTH_MAX;
use sha2::{Digest, Sha256};

use crate::attributes::{FileAttributes, FileKind, Owner};
use crate::client::{Client, ObjectHead, Page};
use crate::error::FileError;

/// The prefix of internal keys. Among other things, these keys store locks and the files that were deleted while still
/// open.
pub(crate) const RESERVED: &str = ".meridian/";
/// The maximum number of concurrent requests of one directory operation.
const REQUESTS_IN_FLIGHT_MAX: usize = 32;
const PAGE_KEYS: usize = 1000;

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
            return Ok(self.directory(self.marker("").await?));
        }
        let key = self.key(path)?;
        let below = format!("{key}/");
        let (file, marker, below) = futures::join!(
            self.client.head(&self.bucket, &key),
            self.marker(path),
            self.client.list(&self.bucket, &below, false, None, 1)
        );
        let marker = marker?;
        if marker.is_some() || !below?.objects.is_empty() {
            return Ok(self.directory(marker));
        }
        file.map(|head| self.file(head))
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
        let heads = prefixes.iter().map(|found| async move {
            match self.client.head(&self.bucket, found).await {
                Ok(head) => Ok((found, Some(head))),
                Err(FileError::NotFound) => Ok((found, None)),
                Err(error) => Err(error),
            }
        });
        let heads = heads.collect::<Vec<_>>();
        let heads: Vec<_> = stream::iter(heads).buffer_unordered(REQUESTS_IN_FLIGHT_MAX).try_collect().await?;
        let mut entries: Vec<Entry> = heads
            .into_iter()
            .map(|(found, head)| Entry { name: name_of(found), found: self.directory(head) })
            .collect();
        for (key, head) in objects {
            let name = key[prefix.len()..].to_owned();
            if !name.is_empty() && !directories.contains(&name) {
                entries.push(Entry { name, found: self.file(head) });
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
        let condition = Some(("if-none-match", "*".to_owned()));
        let stored = self.client.put((&self.bucket, &key), &metadata, content, condition).await;
        stored.map_err(|error| if error == FileError::Changed { FileError::Exists } else { error })
    }

    /// # Errors
    /// `NotFound`, `IsDirectory`.
    pub async fn remove_file(&self, path: &str) -> Result<(), FileError> {
        if self.find(path).await?.attributes.kind == FileKind::Directory {
            return Err(FileError::IsDirectory);
        }
        self.keep_parent(path).await?;
        self.client.delete(&self.bucket, &self.key(path)?).await
    }

    /// # Errors
    /// `NotFound`, `NotDirectory`, `NotEmpty`.
    pub async fn remove_directory(&self, path: &str) -> Result<(), FileError> {
        if !self.list(path).await?.is_empty() {
            return Err(FileError::NotEmpty);
        }
        self.keep_parent(path).await?;
        self.client.delete(&self.bucket, &format!("{}/", self.key(path)?)).await
    }

    /// Renames a file or directory. A file may replace a file, and a directory may replace an empty directory. With
    /// `is_new`, nothing is replaced.
    ///
    /// # Errors
    /// `NotFound`, `Exists`, `IsDirectory`, `NotDirectory`, `NotEmpty`. After an error, a directory may be partly
    /// renamed.
    pub async fn rename(&self, from: &str, to: &str, is_new: bool) -> Result<(), FileError> {
        if from == to {
            return Ok(());
        }
        let (source, target) = futures::join!(self.find(from), self.find(to));
        let source = source?;
        let is_directory = source.attributes.kind == FileKind::Directory;
        let (old, new) = (self.key(from)?, self.key(to)?);
        match target.map(|found| found.attributes.kind == FileKind::Directory) {
            Err(FileError::NotFound) => {}
            Err(error) => return Err(error),
            Ok(true) if is_directory && self.has_begun(from, to).await? => {}
            Ok(_) if is_new => return Err(FileError::Exists),
            Ok(true) if !is_directory => return Err(FileError::IsDirectory),
            Ok(false) if is_directory => return Err(FileError::NotDirectory),
            Ok(true) if !self.list(to).await?.is_empty() => return Err(FileError::NotEmpty),
            Ok(_) => {}
        }
        self.keep_parent(from).await?;
        if is_directory {
            return self.rename_directory(from, (&old, &new)).await;
        }
        match self.client.rename(&self.bucket, &old, &new, is_new).await {
            // An earlier attempt may have succeeded although its response was lost. The target then has the source's
            // ETag.
            Err(FileError::NotFound) if self.find(to).await.is_ok_and(|found| found.etag == source.etag) => Ok(()),
            renamed => renamed,
        }
    }

    async fn rename_directory(&self, from: &str, (old, new): (&str, &str)) -> Result<(), FileError> {
        if new.starts_with(&format!("{old}/")) {
            return Err(FileError::BadName); // a directory can't go into itself
        }
        let record = rename_record(old, new);
        self.client.put((&self.bucket, &record), &[], Bytes::from(format!("{old}\n{new}")), None).await?;
        let moved = self
            .for_all_below(from, |key| async move {
                let to = format!("{new}{}", &key[old.len()..]);
                match self.client.rename(&self.bucket, &key, &to, false).await {
                    // Another client has deleted the key since the listing.
                    Err(FileError::NotFound) => Ok(()),
                    renamed => renamed,
                }
            })
            .await?;
        tracing::info!(from = old, to = new, files = moved, "a directory was renamed");
        self.client.delete(&self.bucket, &record).await
    }

    /// Whether a rename of the directory `from` to `to` has begun and not completed.
    pub async fn has_begun(&self, from: &str, to: &str) -> Result<bool, FileError> {
        match self.client.head(&self.bucket, &rename_record(&self.key(from)?, &self.key(to)?)).await {
            Ok(_) => Ok(true),
            Err(FileError::NotFound) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Copies a file, or a directory with everything below it.
    pub async fn copy(&self, from: &str, to: &str) -> Result<(), FileError> {
        let (old, new) = (self.key(from)?, self.key(to)?);
        if self.find(from).await?.attributes.kind != FileKind::Directory {
            return self.client.copy(&self.bucket, &old, &new).await;
        }
        let (mut next, prefix) = (None, format!("{old}/"));
        loop {
            let page = self.client.list(&self.bucket, &prefix, false, next.as_deref(), PAGE_KEYS).await?;
            let copies = page.objects.iter().map(|(key, _)| {
                let to = format!("{new}/{}", &key[prefix.len()..]);
                async move { self.client.copy(&self.bucket, key, &to).await }
            });
            let copies = copies.collect::<Vec<_>>();
            stream::iter(copies).buffer_unordered(REQUESTS_IN_FLIGHT_MAX).try_collect::<Vec<()>>().await?;
            next = page.next;
            if next.is_none() {
                return Ok(());
            }
        }
    }

    /// Replaces the attributes of a file or directory that is not open.
    pub async fn set_attributes(&self, path: &str, attributes: &FileAttributes) -> Result<(), FileError> {
        if attributes.kind == FileKind::Directory {
            return self.put_marker(path, attributes, false).await;
        }
        let metadata = attributes.metadata()?;
        self.client.set_metadata(&self.bucket, &self.key(path)?, &metadata).await.map(drop)
    }

    /// Calls `change` for each key below a directory, and returns the number of keys. `change` must remove the key.
    async fn for_all_below<F: Future<Output = Result<(), FileError>>>(
        &self,
        path: &str,
        change: impl Fn(String) -> F,
    ) -> Result<usize, FileError> {
        let prefix = if path.is_empty() { self.root.to_string() } else { format!("{}/", self.key(path)?) };
        let mut count = 0;
        loop {
            // Always list the first page, because `change` has removed the keys of the previous page.
            let Page { objects, .. } = self.client.list(&self.bucket, &prefix, false, None, PAGE_KEYS).await?;
            if objects.is_empty() {
                return Ok(count);
            }
            if count > 0 {
                tracing::info!(directory = prefix, files = count, "still renaming a large directory");
            }
            count += objects.len();
            let changes = objects.into_iter().map(|(key, _)| change(key));
            stream::iter(changes).buffer_unordered(REQUESTS_IN_FLIGHT_MAX).try_collect::<Vec<()>>().await?;
        }
    }

    /// Creates the marker object of the parent directory if it is missing. Call this before a file leaves a directory:
    /// without the marker, the directory would disappear with its last file.
    ///
    /// # Errors
    /// The errors of S3 requests.
    pub async fn keep_parent(&self, path: &str) -> Result<(), FileError> {
        let Some((parent, _)) = path.rsplit_once('/').filter(|_| !self.is_reserved) else { return Ok(()) };
        if self.marker(parent).await?.is_some() {
            return Ok(());
        }
        let attributes = FileAttributes::of(&[], true, self.owner, self.client.now_ns());
        match self.put_marker(parent, &attributes, true).await {
            // Another client has just created the marker.
            Err(FileError::Exists) => Ok(()),
            stored => stored,
        }
    }

    async fn put_marker(&self, path: &str, attributes: &FileAttributes, is_new: bool) -> Result<(), FileError> {
        let key = if path.is_empty() { self.root.to_string() } else { format!("{}/", self.key(path)?) };
        if key.is_empty() {
            // The root of a bucket has no marker object. Its attributes are the defaults of the mount.
            return Ok(());
        }
        let condition = is_new.then(|| ("if-none-match", "*".to_owned()));
        match self.client.put((&self.bucket, &key), &attributes.metadata()?, Bytes::new(), condition).await {
            Err(FileError::Changed) => Err(FileError::Exists),
            stored => stored.map(drop),
        }
    }

    /// The marker object of a directory, if it has one.
    async fn marker(&self, path: &str) -> Result<Option<ObjectHead>, FileError> {
        let key = if path.is_empty() { self.root.to_string() } else { format!("{}/", self.key(path)?) };
        if key.is_empty() {
            return Ok(None);
        }
        match self.client.head(&self.bucket, &key).await {
            Ok(head) => Ok(Some(head)),
            Err(FileError::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn directory(&self, marker: Option<ObjectHead>) -> Found {
        let (metadata, stored_ns) = marker.map_or((Vec::new(), 0), |head| (head.metadata, head.stored_ns));
        let attributes = FileAttributes::of(&metadata, true, self.owner, stored_ns);
        Found { attributes, size: 0, etag: String::new() }
    }

    fn file(&self, head: ObjectHead) -> Found {
        let attributes = FileAttributes::of(&head.metadata, false, self.owner, head.stored_ns);
        Found { attributes, size: head.size, etag: head.etag }
    }
}

/// The key of the record that exists while a directory is being renamed.
fn rename_record(old: &str, new: &str) -> String {
    format!("{RESERVED}renames/{}", hex::encode(Sha256::digest(format!("{old}\0{new}"))))
}

mod pages;
#[cfg(test)]
mod tests;
