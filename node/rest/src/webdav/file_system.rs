//! Presents the buckets of one user as a file system to the `dav-server` library. The first segment of a path is the
//! bucket.

use std::fmt;
use std::io::SeekFrom;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{Buf, Bytes};
use dav_server::davpath::DavPath;
use dav_server::fs::{
    DavDirEntry, DavFile, DavFileSystem, DavMetaData, DavProp, FsError, FsFuture, FsResult, FsStream, OpenOptions,
    ReadDirMeta,
};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use http::StatusCode;
use meridian_files::{
    Client, ContentConfig, Entry, FileAttributes, FileContent, FileError, FileKind, FileTree, Found, Owner, ReadCache,
    WriteBuffer,
};
use meridian_types::limits::PART_NUMBER_MAX;

use super::properties::Properties;

const PART_SIZE: u64 = 8 << 20;
/// The minimum amount of memory that is reserved for writing a file of known size.
const PART_SIZE_MIN: u64 = 64 << 10;
/// Files written through WebDAV appear as owned by root when the bucket is mounted.
const OWNER: Owner = Owner { uid: 0, gid: 0, umask: 0o022 };
/// The namespace of the properties that the protocol defines.
const PROTOCOL: &str = "DAV:";

#[derive(Clone)]
pub(super) struct DavFiles {
    client: Client,
    buffer: WriteBuffer,
    cache: ReadCache,
    /// The destination of a MOVE or a COPY, and the file kind of the source. It is set only if the library must be
    /// prevented from deleting the destination before the transfer (see `prepare_transfer`).
    kept: Option<(DavPath, FileKind)>,
}

/// The target of a path.
enum Place {
    /// The list of buckets.
    Root,
    /// `path` is empty for the bucket itself.
    In { tree: FileTree, path: String },
}

fn error_of(error: FileError) -> FsError {
    match error {
        FileError::NotFound => FsError::NotFound,
        FileError::Exists | FileError::NotEmpty => FsError::Exists,
        FileError::IsDirectory | FileError::NotDirectory | FileError::BadName => FsError::Forbidden,
        FileError::NoAttribute => FsError::NotFound,
        FileError::LongName => FsError::PathTooLong,
        FileError::Denied(_) | FileError::Locked => FsError::Forbidden,
        FileError::NoSpace(_) | FileError::AttributesTooLarge => FsError::InsufficientStorage,
        FileError::TooLarge => FsError::TooLarge,
        FileError::Changed => FsError::GeneralFailure,
        FileError::Failed(reason) => {
            tracing::warn!(reason, "a WebDAV request failed");
            FsError::GeneralFailure
        }
    }
}

impl DavFiles {
    pub fn new(client: Client, buffer: WriteBuffer, cache: ReadCache) -> Self {
        Self { client, buffer, cache, kept: None }
    }

    /// Prepares a MOVE or a COPY. The library normally deletes the destination before the transfer. This must be
    /// prevented in two cases. First, if the source is a file, it must replace the destination atomically. Second, if
    /// an interrupted MOVE of a directory is repeated, the destination holds the only copies of the files that were
    /// already moved.
    ///
    /// # Errors
    /// `IsRemote` if the destination is in another bucket. The client then copies the files itself.
    pub async fn prepare_transfer(&mut self, from: &DavPath, to: DavPath) -> FsResult<()> {
        let (Ok((tree, old)), Ok((target, new))) = (self.file(from), self.file(&to)) else { return Ok(()) };
        if tree.bucket() != target.bucket() {
            return Err(FsError::IsRemote);
        }
        let kind = match tree.find(&old).await {
            Ok(found) => found.attributes.kind,
            Err(FileError::NotFound) => return Ok(()), // the library reports the missing source
            Err(error) => return Err(error_of(error)),
        };
        if kind != FileKind::Directory || tree.has_begun(&old, &new).await.map_err(error_of)? {
            self.kept = Some((to, kind));
        }
        Ok(())
    }

    /// If `path` is the destination of a MOVE or a COPY and must not be deleted, returns the file kind of the source.
    fn kept(&self, path: &DavPath) -> Option<FileKind> {
        self.kept.as_ref().filter(|(kept, _)| kept.as_rel_ospath() == path.as_rel_ospath()).map(|(_, kind)| *kind)
    }

    fn place(&self, path: &DavPath) -> FsResult<Place> {
        let path = path.as_rel_ospath().to_str().ok_or(FsError::Forbidden)?.trim_matches('/');
        if path.is_empty() {
            return Ok(Place::Root);
        }
        let (bucket, path) = path.split_once('/').unwrap_or((path, ""));
        Ok(Place::In { tree: FileTree::new(self.client.clone(), bucket, "", OWNER), path: path.to_owned() })
    }

    /// A file or directory below a bucket.
    fn file(&self, path: &DavPath) -> FsResult<(FileTree, String)> {
        match self.place(path)? {
            Place::In { tree, path } if !path.is_empty() => Ok((tree, path)),
            Place::In { .. } | Place::Root => Err(FsError::Forbidden), // WebDAV can't create or delete buckets
        }
    }

    fn properties(&self, tree: &FileTree) -> Properties {
        Properties(tree.reserved("properties"))
    }

    /// Whether the user may write a file. The check begins a multipart upload and aborts it, which does not change the
    /// file.
    pub async fn may_write(&self, path: &DavPath) -> bool {
        let Ok((tree, path)) = self.file(path) else { return false };
        let Ok(key) = tree.key(&path) else { return false };
        self.client.check_write(tree.bucket(), &key).await.is_ok()
    }

    /// # Errors
    /// `NotFound` if the parent directory does not exist. The library reports this as a conflict.
    async fn check_parent(&self, tree: &FileTree, path: &str) -> FsResult<()> {
        let Some((parent, _)) = path.rsplit_once('/') else { return Ok(()) };
        let parent = tree.find(parent).await.map_err(error_of)?;
        if parent.attributes.kind == FileKind::Directory { Ok(()) } else { Err(FsError::NotFound) }
    }

    async fn open_file(&self, path: &DavPath, options: &OpenOptions) -> FsResult<OpenFile> {
        let (tree, path) = self.file(path)?;
        let found = match tree.find(&path).await {
            Ok(_) if options.create_new => return Err(FsError::Exists),
            Ok(found) if found.attributes.kind == FileKind::Directory => return Err(FsError::Forbidden),
            Ok(found) => Some(found),
            Err(FileError::NotFound) if options.create || options.create_new => None,
            Err(error) => return Err(error_of(error)),
        };
        let key = tree.key(&path).map_err(error_of)?;
        let config = ContentConfig {
            client: self.client.clone(),
            bucket: Arc::clone(tree.bucket()),
            part_size: part_size(options),
            buffer: self.buffer.clone(),
            cache: self.cache.clone(),
            on_pressure: Arc::new(|| {}),
            follows_writers: false, // a response must not mix the bytes of several versions
        };
        let content = match found {
            Some(Found { attributes, size, etag }) => FileContent::open(config, key, etag, size, attributes),
            None => {
                self.check_parent(&tree, &path).await?;
                let attributes = FileAttributes::new(FileKind::File, 0o644, OWNER, self.client.now_ns());
                let content = FileContent::new(config, key, attributes);
                if !options.truncate {
                    content.commit().await.map_err(error_of)?; // a LOCK creates an empty file, and sends no content
                }
                content
            }
        };
        if options.truncate {
            content.truncate(0).await.map_err(error_of)?;
        }
        let at = if options.append { content.size() } else { 0 };
        let (is_written, now_ns) = (options.write || options.append, self.client.now_ns());
        if is_written {
            content.change_attributes(|attributes| attributes.note_write(now_ns)).await;
        }
        Ok(OpenFile { content: Arc::new(content), tree, path, at, is_unfinished: is_written })
    }

    async fn entries(&self, path: &DavPath) -> FsResult<Vec<Entry>> {
        match self.place(path)? {
            Place::In { tree, path } => tree.list(&path).await.map_err(error_of),
            Place::Root => {
                let buckets = self.client.buckets().await.map_err(error_of)?;
                Ok(buckets.into_iter().map(|name| Entry { name, found: directory() }).collect())
            }
        }
    }
}

/// The size of an upload part. A file that is being written reserves this much of the write buffer at a time. The size
/// is kept small, because all clients share the write buffer, and a slow client holds its reservation for a long time.
fn part_size(options: &OpenOptions) -> u64 {
    match options.size.filter(|_| options.truncate) {
        Some(size) if size <= PART_SIZE => size.max(PART_SIZE_MIN),
        Some(size) => PART_SIZE.max(size.div_ceil(PART_NUMBER_MAX.into())),
        None => PART_SIZE,
    }
}

fn directory() -> Found {
    Found { attributes: FileAttributes::of(&[], true, OWNER, 0), size: 0, etag: String::new() }
}

/// The metadata of a file or directory, as reported to WebDAV clients.
#[derive(Debug, Clone)]
struct Shown(Found);

impl DavMetaData for Shown {
    fn len(&self) -> u64 {
        self.0.size
    }

    fn modified(&self) -> FsResult<SystemTime> {
        let ns = u64::try_from(self.0.attributes.modified_ns).unwrap_or_default();
        Ok(UNIX_EPOCH + Duration::from_nanos(ns))
    }

    fn is_dir(&self) -> bool {
        self.0.attributes.kind == FileKind::Directory
    }

    fn etag(&self) -> Option<String> {
        Some(self.0.etag.clone()).filter(|etag| !etag.is_empty())
    }

    fn created(&self) -> FsResult<SystemTime> {
        self.modified()
    }
}

struct DirectoryEntry(Entry);

impl DavDirEntry for DirectoryEntry {
    fn name(&self) -> Vec<u8> {
        self.0.name.clone().into_bytes()
    }

    fn metadata(&self) -> FsFuture<'_, Box<dyn DavMetaData>> {
        async move { Ok(Box::new(Shown(self.0.found.clone())) as Box<dyn DavMetaData>) }.boxed()
    }
}

struct OpenFile {
    content: Arc<FileContent>,
    tree: FileTree,
    path: String,
    /// The offset of the next read or write, in bytes.
    at: u64,
    /// The file was opened for writing, and `flush` was not called since the last write.
    is_unfinished: bool,
}

impl fmt::Debug for OpenFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "OpenFile({:?} at {})", self.path, self.at)
    }
}

impl Drop for OpenFile {
    /// Discards the written bytes if the client disconnected before it had sent the whole request body.
    fn drop(&mut self) {
        if self.is_unfinished {
            let content = Arc::clone(&self.content);
            tokio::spawn(async move { content.discard().await });
        }
    }
}

impl DavFile for OpenFile {
    fn metadata(&mut self) -> FsFuture<'_, Box<dyn DavMetaData>> {
        async move {
            let found = match self.is_unfinished {
                false => self.tree.find(&self.path).await.map_err(error_of)?,
                true => {
                    let (attributes, size) = (self.content.attributes(), self.content.size());
                    Found { attributes, size, etag: String::new() }
                }
            };
            Ok(Box::new(Shown(found)) as Box<dyn DavMetaData>)
        }
        .boxed()
    }

    fn write_buf(&mut self, mut buf: Box<dyn Buf + Send>) -> FsFuture<'_, ()> {
        let bytes = buf.copy_to_bytes(buf.remaining());
        self.write_bytes(bytes)
    }

    fn write_bytes(&mut self, bytes: Bytes) -> FsFuture<'_, ()> {
        async move {
            self.is_unfinished = true;
            self.content.write(self.at, &bytes).await.map_err(error_of)?;
            self.at += bytes.len() as u64;
            Ok(())
        }
        .boxed()
    }

    fn read_bytes(&mut self, count: usize) -> FsFuture<'_, Bytes> {
        async move {
            let bytes = self.content.read(self.at, count as u64).await.map_err(error_of)?;
            self.at += bytes.len() as u64;
            Ok(bytes)
        }
        .boxed()
    }

    fn seek(&mut self, to: SeekFrom) -> FsFuture<'_, u64> {
        async move {
            let (from, by) = match to {
                SeekFrom::Start(at) => (at, 0),
                SeekFrom::Current(by) => (self.at, by),
                SeekFrom::End(by) => (self.content.size(), by),
            };
            self.at = from.checked_add_signed(by).ok_or(FsError::Forbidden)?;
            Ok(self.at)
        }
        .boxed()
    }

    fn flush(&mut self) -> FsFuture<'_, ()> {
        async move {
            self.content.commit().await.map_err(error_of)?;
            self.is_unfinished = false;
            Ok(())
        }
        .boxed()
    }
}

impl DavFileSystem for DavFiles {
    fn open<'a>(&'a self, path: &'a DavPath, options: OpenOptions) -> FsFuture<'a, Box<dyn DavFile>> {
        async move { Ok(Box::new(self.open_file(path, &options).await?) as Box<dyn DavFile>) }.boxed()
    }

    fn read_dir<'a>(&'a self, path: &'a DavPath, _: ReadDirMeta) -> FsFuture<'a, FsStream<Box<dyn DavDirEntry>>> {
        async move {
            let entries = self.entries(path).await?.into_iter();
            let entries = entries.map(|entry| Ok(Box::new(DirectoryEntry(entry)) as Box<dyn DavDirEntry>));
            Ok(stream::iter(entries.collect::<Vec<_>>()).boxed() as FsStream<Box<dyn DavDirEntry>>)
        }
        .boxed()
    }

    fn metadata<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, Box<dyn DavMetaData>> {
        async move {
            if self.kept(path) == Some(FileKind::Directory) {
                return Err(FsError::NotFound);
            }
            let found = match self.place(path)? {
                Place::Root => directory(),
                Place::In { tree, path } if path.is_empty() => {
                    self.client.check_bucket(tree.bucket()).await.map_err(error_of)?;
                    directory()
                }
                Place::In { tree, path } => tree.find(&path).await.map_err(error_of)?,
            };
            Ok(Box::new(Shown(found)) as Box<dyn DavMetaData>)
        }
        .boxed()
    }

    fn create_dir<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        async move {
            let (tree, path) = self.file(path)?;
            self.check_parent(&tree, &path).await?;
            let attributes = FileAttributes::new(FileKind::Directory, 0o755, OWNER, self.client.now_ns());
            tree.make_directory(&path, &attributes).await.map_err(error_of)
        }
        .boxed()
    }

    fn remove_dir<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        async move {
            let (tree, path) = self.file(path)?;
            tree.remove_directory(&path).await.map_err(error_of)?;
            self.properties(&tree).remove(&path).await.map_err(error_of)
        }
        .boxed()
    }

    fn remove_file<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        async move {
            let (is_kept, (tree, path)) = (self.kept(path).is_some(), self.file(path)?);
            if !is_kept {
                tree.remove_file(&path).await.map_err(error_of)?;
            }
            self.properties(&tree).remove(&path).await.map_err(error_of)
        }
        .boxed()
    }

    fn rename<'a>(&'a self, from: &'a DavPath, to: &'a DavPath) -> FsFuture<'a, ()> {
        async move {
            let ((tree, from), (target, to)) = (self.file(from)?, self.file(to)?);
            if tree.bucket() != target.bucket() {
                return Err(FsError::IsRemote);
            }
            self.check_parent(&tree, &to).await?;
            tree.rename(&from, &to, false).await.map_err(error_of)?;
            self.properties(&tree).rename(&from, &to).await.map_err(error_of)
        }
        .boxed()
    }

    fn copy<'a>(&'a self, from: &'a DavPath, to: &'a DavPath) -> FsFuture<'a, ()> {
        async move {
            let ((tree, from), (target, to)) = (self.file(from)?, self.file(to)?);
            if tree.bucket() != target.bucket() {
                return Err(FsError::IsRemote);
            }
            self.check_parent(&tree, &to).await?;
            tree.copy(&from, &to).await.map_err(error_of)?;
            self.properties(&tree).copy(&from, &to).await.map_err(error_of)
        }
        .boxed()
    }

    fn set_modified<'a>(&'a self, path: &'a DavPath, time: SystemTime) -> FsFuture<'a, ()> {
        async move {
            let (tree, path) = self.file(path)?;
            let mut attributes = tree.find(&path).await.map_err(error_of)?.attributes;
            let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
            attributes.modified_ns = i128::try_from(since.as_nanos()).unwrap_or_default();
            tree.set_attributes(&path, &attributes).await.map_err(error_of)
        }
        .boxed()
    }

    fn have_props<'a>(&'a self, path: &'a DavPath) -> BoxFuture<'a, bool> {
        let is_file = self.file(path).is_ok();
        async move { is_file }.boxed()
    }

    fn patch_props<'a>(
        &'a self,
        path: &'a DavPath,
        patch: Vec<(bool, DavProp)>,
    ) -> FsFuture<'a, Vec<(StatusCode, DavProp)>> {
        async move {
            let (tree, path) = self.file(path)?;
            // The protocol's own properties can't be changed. If the patch includes such a property, the whole patch
            // fails (RFC 4918 §9.2).
            let is_protected = |property: &DavProp| property.namespace.as_deref() == Some(PROTOCOL);
            if patch.iter().any(|(_, property)| is_protected(property)) {
                let status = |property: &DavProp| match is_protected(property) {
                    true => StatusCode::FORBIDDEN,
                    false => StatusCode::FAILED_DEPENDENCY,
                };
                return Ok(patch.into_iter().map(|(_, property)| (status(&property), property)).collect());
            }
            self.properties(&tree).change(&path, &patch).await.map_err(error_of)?;
            Ok(patch.into_iter().map(|(_, property)| (StatusCode::OK, property)).collect())
        }
        .boxed()
    }

    fn get_props<'a>(&'a self, path: &'a DavPath, with_content: bool) -> FsFuture<'a, Vec<DavProp>> {
        async move {
            let (tree, path) = self.file(path)?;
            let mut properties = self.properties(&tree).all(&path).await.map_err(error_of)?;
            if !with_content {
                properties.iter_mut().for_each(|property| property.xml = None);
            }
            Ok(properties)
        }
        .boxed()
    }

    fn get_prop<'a>(&'a self, path: &'a DavPath, wanted: DavProp) -> FsFuture<'a, Vec<u8>> {
        async move {
            let (tree, path) = self.file(path)?;
            let properties = self.properties(&tree).all(&path).await.map_err(error_of)?;
            let is_wanted =
                |property: &DavProp| (&property.namespace, &property.name) == (&wanted.namespace, &wanted.name);
            properties.into_iter().find(is_wanted).and_then(|property| property.xml).ok_or(FsError::NotFound)
        }
        .boxed()
    }
}
