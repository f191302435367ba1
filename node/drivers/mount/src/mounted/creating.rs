//! Creates files. A file that a program writes from its start is stored by its first commit, so S3 clients never see
//! it empty, and it has one version. Until then it is *pending*: only this mount knows it.
//!
//! Invariant: of several mounts that create a file with `O_EXCL`, one succeeds. Each first claims the name, and then
//! checks that the file is missing. The claim ends after the file is stored.

use std::sync::Arc;

use bytes::Bytes;
use meridian_files::{Entry, FileAttributes, FileContent, FileError, FileKind, Found, NewAttributes, Owner};

use super::{Access, Mounted, Node};

/// The flags of `open` that matter for a new file.
#[derive(Debug, Clone, Copy)]
pub struct Creation {
    /// `O_EXCL`: the file must not exist.
    pub is_new: bool,
    /// `O_TRUNC`: an existing file is truncated.
    pub is_cut: bool,
    /// `O_APPEND`.
    pub is_append: bool,
}

/// A file that may not be stored yet.
pub(super) struct Pending {
    /// The key that this mount has claimed for it.
    claim: Option<String>,
}

impl Mounted {
    /// Creates a file and opens it.
    pub async fn create(
        &self,
        (parent, name): (u64, &str),
        permissions: u32,
        owner: Owner,
        creation: Creation,
        access: Access,
    ) -> Result<(Node, u64), FileError> {
        Self::check_new(name)?;
        let (path, opening) = self.renames.opening(|| self.path_in(parent, name)).await?;
        let attributes = FileAttributes::new(FileKind::File, permissions, owner, self.tree.client().now_ns());
        let attributes = self.inherited(parent, attributes);
        match self.new_content(&path, &attributes, creation).await {
            Ok((content, pending)) => {
                // An older file with this name may still be open here, although another mount has deleted it.
                let older = self.inodes.lock().number(&path);
                if let Some(older) = older.filter(|older| self.opened(*older).is_some()) {
                    self.inodes.lock().supersede(older);
                }
                let node = self.known(&path, Found { attributes, size: 0, etag: String::new() });
                self.inodes.lock().note_change(node.number);
                self.note_entries(parent);
                self.add_handle(node.number, Some(Arc::new(content)));
                if let Some(file) = self.open.lock().get_mut(&node.number) {
                    file.pending = pending;
                }
                drop(opening);
                let handle = self.new_handle(node.number, access);
                Ok((node, handle))
            }
            Err(FileError::Exists) if !creation.is_new => {
                drop(opening);
                let mut number = self.look_up(parent, name).await?.number;
                let handle = match self.open(number, access).await {
                    // The inode or its cached size is outdated. Retry as the kernel would.
                    Err(FileError::Changed) => {
                        let outdated = number;
                        number = self.look_up(parent, name).await?.number;
                        self.forget(outdated, 1);
                        self.open(number, access).await?
                    }
                    opened => opened?,
                };
                if creation.is_cut {
                    self.change(number, Some(0), NewAttributes::default()).await?;
                }
                Ok((self.attributes(number).await?, handle))
            }
            Err(error) => Err(error),
        }
    }

    /// # Errors
    /// `Exists`, and the errors of a PUT. They are found now, because a shell ignores the errors of `close`.
    async fn new_content(
        &self,
        path: &str,
        attributes: &FileAttributes,
        Creation { is_new, is_cut, is_append }: Creation,
    ) -> Result<(FileContent, Option<Pending>), FileError> {
        let (config, key) = (self.content.clone(), self.tree.key(path)?);
        let is_claimed = is_new
            && match self.locks.claim(&key).await {
                Ok(()) => true,
                Err(FileError::Locked) => return Err(FileError::Exists),
                // Only storing the file at once is exclusive then.
                Err(FileError::Denied(_) | FileError::NoSpace(_)) => false,
                Err(error) => return Err(error),
            };
        // Programs share the files that they append to, or open as they are. Other mounts must find those at once.
        let may_wait = !is_append && if is_new { is_claimed } else { is_cut };
        let stored = match may_wait {
            true => self.tree.client().check_new((self.tree.bucket(), &key), attributes).await,
            false => self.tree.make_file(path, attributes, Bytes::new()).await.map(Some),
        };
        if is_claimed && stored != Ok(None) {
            self.locks.end_claim(&key).await;
        }
        Ok(match stored? {
            Some(etag) => (FileContent::open(config, key, etag, 0, attributes.clone()), None),
            None => {
                let pending = Pending { claim: is_claimed.then(|| key.clone()) };
                (FileContent::new(config, key, attributes.clone()), Some(pending))
            }
        })
    }

    /// Call this after a file was committed, also if that has failed.
    pub(super) async fn end_pending(&self, number: u64) {
        let pending = self.open.lock().get_mut(&number).and_then(|file| file.pending.take());
        if let Some(Pending { claim: Some(key) }) = pending {
            self.locks.end_claim(&key).await;
        }
    }

    /// Whether a file is pending and nothing was written to it.
    pub fn is_blank(&self, number: u64) -> bool {
        self.open.lock().get(&number).is_some_and(|file| file.pending.is_some() && file.content.size() == 0)
    }

    /// The pending files of a directory.
    pub(super) fn pending_in(&self, directory: &str) -> Vec<Entry> {
        let (inodes, open) = (self.inodes.lock(), self.open.lock());
        let pending = open.iter().filter(|(_, file)| file.pending.is_some());
        let entries = pending.filter_map(|(number, file)| {
            let path = inodes.path(*number)?;
            let (_, name) = Some(path.rsplit_once('/').unwrap_or(("", &path))).filter(|(it, _)| *it == directory)?;
            let found = Found { attributes: file.content.attributes(), size: file.content.size(), etag: String::new() };
            Some(Entry { name: name.to_owned(), found })
        });
        entries.collect()
    }
}
