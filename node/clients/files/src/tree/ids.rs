//! File ids, which survive restarts and cost S3 clients nothing.
//!
//! An id is kept in the metadata of its object. Without one, it derives from the key and, for a file, from the version.
//! The first change through the file layer stores the derived id.

use bytes::Bytes;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use super::{FileTree, Found, PAGE_KEYS, RESERVED};
use crate::attributes::{FileAttributes, FileKind, ID_NAME, Owner};
use crate::client::ObjectHead;
use crate::error::FileError;

/// The most pages that are listed for a fingerprint.
const FINGERPRINT_PAGES_MAX: usize = 10;

impl FileTree {
    /// `key` is that of the marker.
    pub(super) fn directory(&self, key: &str, marker: Option<ObjectHead>) -> Found {
        let (metadata, stored_ns) = marker.map_or((Vec::new(), 0), |head| (head.metadata, head.stored_ns));
        let mut attributes = FileAttributes::of(&metadata, true, self.owner, stored_ns);
        if attributes.id == 0 {
            attributes.id = hashed(key);
        }
        Found { attributes, size: 0, etag: String::new() }
    }

    pub(super) fn file(&self, key: &str, head: ObjectHead) -> Found {
        Found::file(key, head, self.owner)
    }

    /// Stores the derived ids of everything below a directory, so that they survive its rename.
    ///
    /// # Errors
    /// The errors of S3 requests.
    pub async fn store_ids(&self, path: &str) -> Result<(), FileError> {
        let prefix = self.prefix_below(path)?;
        let previous = Mutex::new(prefix.clone());
        let storing = |key: String, head: ObjectHead| {
            // A marker would be the first key of its directory.
            let previous = std::mem::replace(&mut *previous.lock(), key.clone());
            let parents = key.match_indices('/').map(|(at, _)| key[..=at].to_owned());
            let unmarked: Vec<String> = parents.filter(|it| *it != key && !previous.starts_with(it)).collect();
            async move {
                for marker in unmarked {
                    let (target, id) = ((&*self.bucket, marker.as_str()), [id_pair(hashed(&marker))]);
                    unless_changed(self.client.put_version(target, &id, Bytes::new(), None, None).await)?;
                }
                if has_id(&head) { Ok(0) } else { unless_changed(self.store_id(&key).await).map(|()| 1) }
            }
        };
        self.sum_below(&prefix, storing).await.map(drop)
    }

    async fn store_id(&self, key: &str) -> Result<(), FileError> {
        // A listing has only a part of the metadata.
        let mut head = self.client.head(&self.bucket, key).await?;
        let found =
            if key.ends_with('/') { self.directory(key, Some(head.clone())) } else { self.file(key, head.clone()) };
        // The time derives from the version too. `metadata` omits the id if there is no room for it.
        let mut derived = found.attributes.metadata().unwrap_or_default();
        derived.retain(|(name, _)| matches!(name.as_str(), ID_NAME | "mtime"));
        derived.retain(|(name, _)| head.metadata.iter().all(|(known, _)| known != name));
        if has_id(&head) || derived.is_empty() {
            return Ok(());
        }
        head.metadata.extend(derived);
        self.client.set_metadata((&self.bucket, key), &head.etag, &head.metadata).await.map(drop)
    }

    /// The exclusive or of `Found::fingerprint` over a directory. It changes when an entry is added, removed or
    /// replaced. `None` for more than 10,000 entries.
    ///
    /// # Errors
    /// The errors of S3 requests.
    pub async fn fingerprint(&self, path: &str) -> Result<Option<u64>, FileError> {
        let (prefix, mut sum, mut next) = (self.prefix_below(path)?, 0, None);
        for _ in 0..FINGERPRINT_PAGES_MAX {
            let page = self.client.list(&self.bucket, &prefix, true, next.as_deref(), PAGE_KEYS).await?;
            for marker in page.prefixes.iter().filter(|marker| *marker != RESERVED) {
                sum ^= hashed(marker[prefix.len()..].trim_end_matches('/'));
            }
            for (key, head) in page.objects.into_iter().filter(|(key, _)| *key != prefix) {
                sum ^= self.file(&key, head).fingerprint(&key[prefix.len()..]);
            }
            next = page.next;
            if next.is_none() {
                return Ok(Some(sum));
            }
        }
        Ok(None)
    }
}

impl Found {
    pub(crate) fn file(key: &str, head: ObjectHead, owner: Owner) -> Self {
        let mut attributes = FileAttributes::of(&head.metadata, false, owner, head.stored_ns);
        if attributes.id == 0 {
            attributes.id = hashed(&format!("{key}\0{}\0{}", head.etag, head.stored_ns));
        }
        Self { attributes, size: head.size, etag: head.etag }
    }

    pub fn is_directory(&self) -> bool {
        self.attributes.kind == FileKind::Directory
    }

    /// What an entry with this name adds to the fingerprint of its directory.
    pub fn fingerprint(&self, name: &str) -> u64 {
        if self.is_directory() { hashed(name) } else { hashed(&format!("{name}/{}", self.attributes.id)) }
    }
}

fn has_id(head: &ObjectHead) -> bool {
    head.metadata.iter().any(|(name, _)| name == ID_NAME)
}

fn id_pair(id: u64) -> (String, String) {
    (ID_NAME.to_owned(), format!("{id:x}"))
}

/// An object that another client has just replaced or deleted has no id to keep.
fn unless_changed<T>(stored: Result<T, FileError>) -> Result<(), FileError> {
    match stored {
        Ok(_) | Err(FileError::Changed | FileError::NotFound) => Ok(()),
        Err(error) => Err(error),
    }
}

fn hashed(text: &str) -> u64 {
    Sha256::digest(text).iter().take(8).fold(0, |sum, byte| (sum << 8) | u64::from(*byte))
}
