//! Looks up, creates, removes and renames the entries of directories.
//!
//! A client repeats a request whose reply it has not got, also to the next process. So a new file has the token of its
//! request as its id, and a rename keeps the token in its record.
//!
//! Invariant: at each step of a rename, the handle leads to the file, and the file's name leads to the handle.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use meridian_files::{Caller, EXECUTE, FileAttributes, FileError, FileKind, Found, Owner, SETGID, WRITE, path_below};
use nfs3_types::nfs3::{Nfs3Option, nfsstat3, wcc_data};
use tokio::sync::MutexGuard;
use tokio::time::Instant;

use super::content::LINK_SIZE_MAX;
use super::{Call, Export, FRESH_FOR, NAME_LENGTH_MAX, NAME_LOCKS, check_directory};
use crate::failure::{Failure, Outcome, require};
use crate::node::Node;
use crate::records::{RENAMING, Whereabouts};
use crate::request::Creation;
use crate::wire::{Change, Writer, transition};

impl Export {
    pub(super) async fn look_up(&self, caller: &Caller, directory: &Arc<Node>, name: &[u8]) -> Outcome<Arc<Node>> {
        check_directory(caller, directory, EXECUTE)?;
        let node = match (name, directory.location()) {
            (b".", _) | (b"..", None) => Arc::clone(directory),
            (b"..", Some((parent, _))) => return self.resolve(&self.key.encode(&parent.handle)).await,
            _ => {
                let name = name_of(name).or(Err(nfsstat3::NFS3ERR_NOENT))?;
                let _locks = self.lock_names(&[(directory.number(), name)]).await;
                let node = self.child(directory, name).await?.ok_or(nfsstat3::NFS3ERR_NOENT)?;
                self.record(directory).await?;
                node
            }
        };
        self.refresh(&node).await?;
        Ok(node)
    }

    pub(super) async fn create(&self, call: &Call, directory: &Arc<Node>, creation: Creation<'_>) -> Outcome<Writer> {
        check_directory(&call.caller, directory, EXECUTE)?;
        let name = name_of(creation.name)?;
        self.check_size(creation.change.size.unwrap_or_default())?;
        let id = creation.verifier.map_or(call.token, |verifier| {
            let (user, parent) = (call.caller.uid.to_be_bytes(), directory.number().to_be_bytes());
            self.key.hash(&[b"exclusive", &verifier.to_be_bytes(), &user, &parent, creation.name])
        });
        let _locks = self.lock_names(&[(directory.number(), name)]).await;
        self.record(directory).await?;
        let make = || async {
            let attributes = FileAttributes { id, ..self.new_attributes(&call.caller, directory, &creation)? };
            let node = self.make(directory, name, attributes, creation.link_target).await?;
            let entries = self.note_entries(directory, node.shown().fingerprint(name));
            Ok((node, entries))
        };
        // Clients look a name up before they create it. So the condition of the write usually replaces a read.
        let path = path_below(&directory.path(), name);
        let is_free = creation.kind == FileKind::File && self.config.tree.is_directory(&path).await == Ok(false);
        let attempt: Option<Outcome<_>> = if is_free { Some(make().await) } else { None };
        let (node, entries) = match attempt {
            Some(made @ (Ok(_) | Err(Failure::Unavailable))) => made?,
            refused => match self.child(directory, name).await? {
                Some(node) => {
                    self.refresh(&node).await?;
                    let old = node.shown().attributes;
                    let may_exist = old.id == id || (creation.may_exist && old.kind == FileKind::File);
                    require(may_exist, nfsstat3::NFS3ERR_EXIST)?;
                    (node, self.unknown_change(directory))
                }
                None if let Some(refused) = refused => refused?,
                None => make().await?,
            },
        };
        if creation.kind == FileKind::File && creation.change.size.is_some() {
            self.change(&call.caller, &node, Change { size: creation.change.size, ..Change::default() }, None).await?;
        }
        Ok(Writer::of(true).bytes(&self.key.encode(&node.handle)).put(self.shown(&node)).put(entries))
    }

    /// Also checks that the user may create such a file.
    fn new_attributes(&self, caller: &Caller, directory: &Node, creation: &Creation<'_>) -> Outcome<FileAttributes> {
        check_directory(caller, directory, WRITE)?;
        let is_short = creation.name.len() <= NAME_LENGTH_MAX && creation.link_target.len() <= LINK_SIZE_MAX as usize;
        require(is_short, nfsstat3::NFS3ERR_NAMETOOLONG)?;
        let permissions = match creation.kind {
            FileKind::BlockDevice | FileKind::CharacterDevice if !caller.is_root() => {
                return Err(nfsstat3::NFS3ERR_PERM.into());
            }
            FileKind::Directory => 0o700,
            FileKind::Link => 0o777,
            _ => 0o600,
        };
        let (parent, now_ns) = (directory.shown().attributes, self.now_ns());
        let inherits = parent.permissions & SETGID != 0;
        let owner = Owner { uid: caller.uid, gid: if inherits { parent.gid } else { caller.gid }, umask: 0 };
        let mut attributes = FileAttributes::new(creation.kind, permissions, owner, now_ns);
        let new = caller.permitted(creation.change.new, false, &attributes).ok_or(nfsstat3::NFS3ERR_PERM)?;
        new.apply(&mut attributes, now_ns);
        if inherits {
            attributes.inherit_group(attributes.gid);
        }
        Ok(FileAttributes { device: creation.device, ..attributes })
    }

    async fn make(
        &self,
        directory: &Arc<Node>,
        name: &str,
        attributes: FileAttributes,
        content: &[u8],
    ) -> Outcome<Arc<Node>> {
        let (tree, path) = (&self.config.tree, path_below(&directory.path(), name));
        let is_directory = attributes.kind == FileKind::Directory;
        let made = match is_directory {
            true => tree.make_directory(&path, &attributes).await.map(|()| String::new()),
            false => tree.make_file(&path, &attributes, Bytes::copy_from_slice(content)).await,
        };
        // The other file may come from this request, if the previous process sent it just before it ended.
        let etag = made.map_err(|error| if error == FileError::Exists { Failure::Outdated } else { error.into() })?;
        let (handle, now) = (self.key.handle_of(&directory.handle, name, &attributes), Instant::now());
        let node =
            self.remember(directory, name, handle, Found { attributes, size: content.len() as u64, etag }, Some(now));
        if !node.is_at(directory, name) {
            return Err(Failure::Outdated);
        }
        node.state.lock().fingerprint = is_directory.then_some((0, now + FRESH_FOR));
        Ok(node)
    }

    pub(super) async fn remove(
        &self,
        call: &Call,
        directory: &Arc<Node>,
        name: &[u8],
        is_directory: bool,
    ) -> Outcome<wcc_data> {
        check_directory(&call.caller, directory, WRITE | EXECUTE)?;
        let name = name_of(name)?;
        let _locks = self.lock_names(&[(directory.number(), name)]).await;
        let Some(node) = self.child(directory, name).await? else {
            require(call.may_be_repeated, nfsstat3::NFS3ERR_NOENT)?;
            return Ok(self.unknown_change(directory));
        };
        let _turn = self.turn(&node).await?;
        let (tree, path) = (&self.config.tree, path_below(&directory.path(), name));
        self.check_removal(&call.caller, directory, &node, is_directory).await?;
        self.keep_directory(directory).await?;
        node.doubt();
        let key = format!("{}{}", tree.key(&path)?, if is_directory { "/" } else { "" });
        tree.client().delete(tree.bucket(), &key).await?;
        tree.keep_parent(&path).await;
        Ok(self.note_entries(directory, self.removed(&node, name).await))
    }

    /// Call this before an entry leaves a directory. Without a marker, it would be missing after its last entry.
    async fn keep_directory(&self, directory: &Node) -> Outcome<()> {
        let has_marker = directory.state.lock().found.attributes.changed_ns != 0;
        if has_marker || directory.location().is_none() {
            return Ok(());
        }
        match self.config.tree.mark_directory(&directory.path()).await {
            Ok(()) | Err(FileError::Exists) => directory.doubt(),
            Err(FileError::NoSpace(_) | FileError::Denied(_)) => {} // deleting must go on
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    async fn check_removal(&self, caller: &Caller, directory: &Node, node: &Node, is_directory: bool) -> Outcome<()> {
        let found = node.shown();
        require(caller.may_remove(&directory.shown().attributes, &found.attributes), nfsstat3::NFS3ERR_PERM)?;
        if !is_directory {
            return require(!found.is_directory(), nfsstat3::NFS3ERR_ISDIR);
        }
        require(found.is_directory(), nfsstat3::NFS3ERR_NOTDIR)?;
        require(self.config.tree.fingerprint(&node.path()).await? == Some(0), nfsstat3::NFS3ERR_NOTEMPTY)
    }

    /// Drops the node and the record of a file that is gone. Returns its fingerprint.
    async fn removed(&self, node: &Node, name: &str) -> u64 {
        let found = node.shown();
        self.forget(node).await;
        if found.is_directory() || !found.attributes.origin.is_empty() {
            self.records.delete(&node.number().to_string()).await;
        }
        found.fingerprint(name)
    }

    /// `renaming` is the content of `paths`, if the request runs alone.
    pub(super) async fn rename(
        &self,
        call: &Call,
        (from, name): (&Arc<Node>, &[u8]),
        (to, new_name): (&Arc<Node>, &[u8]),
        renaming: Option<&mut Option<(String, String)>>,
    ) -> Outcome<Writer> {
        let (caller, tree) = (&call.caller, &self.config.tree);
        check_directory(caller, from, WRITE | EXECUTE)?;
        check_directory(caller, to, WRITE | EXECUTE)?;
        require(new_name.len() <= NAME_LENGTH_MAX, nfsstat3::NFS3ERR_NAMETOOLONG)?;
        let (name, new_name) = (name_of(name)?, name_of(new_name)?);
        let locations = [(to.number(), new_name), (from.number(), name)];
        let (old, new) = (path_below(&from.path(), name), path_below(&to.path(), new_name));
        tree.key(&new)?;
        let _locks = self.lock_names(&locations).await;
        let target = self.child(to, new_name).await?;
        if let Some(target) = &target
            && (old == new || self.whereabouts(target.number()).await?.request == call.token)
        {
            return Ok(Writer::of(self.unknown_change(from)).put(self.unknown_change(to)));
        }
        let node = self.child(from, name).await?.ok_or(nfsstat3::NFS3ERR_NOENT)?;
        let is_directory = node.shown().is_directory();
        let renaming = if is_directory { Some(renaming.ok_or(Failure::NotAlone)?) } else { None };
        require(!new.starts_with(&format!("{old}/")), nfsstat3::NFS3ERR_INVAL)?;

        let mut turns = vec![self.turn(&node).await?];
        let found = node.shown();
        require(caller.may_remove(&from.shown().attributes, &found.attributes), nfsstat3::NFS3ERR_PERM)?;
        let stays = from.number() == to.number();
        require(!is_directory || stays || caller.may(WRITE, &found.attributes), nfsstat3::NFS3ERR_ACCES)?;
        if let Some(target) = &target {
            turns.push(self.turn(target).await?);
            self.check_removal(caller, to, target, is_directory).await?;
            target.doubt();
        }
        self.record(to).await?;
        self.keep_handle(&node, locations, call.token).await?;
        if !stays {
            self.keep_directory(from).await?;
        }
        let renamed = match renaming {
            Some(renaming) => self.rename_directory((old, new), renaming).await,
            None => tree.rename(&old, &new, target.is_none()).await,
        };
        match renamed {
            Err(FileError::NotFound | FileError::Exists) => return Err(Failure::Outdated),
            renamed => renamed?,
        }
        node.state.lock().location = Some((Arc::clone(to), new_name.to_owned()));
        let mut added = found.fingerprint(new_name);
        if let Some(target) = &target {
            added ^= self.removed(target, new_name).await;
        }
        Ok(Writer::of(self.note_entries(from, found.fingerprint(name))).put(self.note_entries(to, added)))
    }

    /// Closes a file, and makes its handle valid at both places: the new one and the old one.
    async fn keep_handle(&self, node: &Node, locations: [(u64, &str); 2], request: u64) -> Outcome<()> {
        if !self.close(node).await {
            // A file whose bytes the store refuses must not replace another one.
            return Err(node.state.lock().unreported.unwrap_or(Failure::Outdated));
        }
        self.reload(node).await?;
        let mut found = node.shown();
        found.attributes.origin = self.key.origin(&node.handle, locations[0], locations[1]);
        found.attributes.changed_ns = self.now_ns();
        let locations = locations.map(|(directory, name)| (directory, name.to_owned())).to_vec();
        self.records.write(&node.number().to_string(), &Whereabouts { locations, request }).await?;
        node.state.lock().is_recorded = true;
        node.doubt();
        match self.config.tree.set_attributes(&node.path(), &found).await {
            Err(FileError::NotFound) => Err(Failure::Outdated),
            stored => Ok(stored?),
        }
    }

    async fn rename_directory(
        &self,
        paths: (String, String),
        renaming: &mut Option<(String, String)>,
    ) -> Result<(), FileError> {
        self.close_all(&format!("{}/", paths.0)).await;
        self.config.tree.store_ids(&paths.0).await?;
        self.records.write(RENAMING, &paths).await?;
        let renamed = self.config.tree.rename(&paths.0, &paths.1, false).await;
        match renamed {
            Err(FileError::Unavailable(_)) => *renaming = Some(paths),
            _ => self.records.delete(RENAMING).await,
        }
        renamed
    }

    /// Completes an interrupted rename of a directory. Until then, the handles of its files would seem stale.
    pub(super) async fn finish_renaming(&self, renaming: &mut Option<(String, String)>) -> Outcome<()> {
        let Some((old, new)) = &*renaming else { return Ok(()) };
        if self.config.tree.has_begun(old, new).await? {
            match self.config.tree.rename(old, new, false).await {
                Ok(()) | Err(FileError::NotFound) => {}
                Err(FileError::Unavailable(_)) => return Err(Failure::Unavailable),
                Err(error) => tracing::warn!(%error, old, new, "an interrupted rename was not completed"),
            }
        }
        let (mut nodes, below) = (self.nodes.lock().all(), format!("{old}/"));
        nodes.retain(|node| format!("{}/", node.path()).starts_with(&below));
        for node in nodes {
            let _turn = node.turn.lock().await;
            self.forget(&node).await;
        }
        self.records.delete(RENAMING).await;
        *renaming = None;
        Ok(())
    }

    async fn lock_names(&self, locations: &[(u64, &str)]) -> Vec<MutexGuard<'_, ()>> {
        let (mut indexes, mut locks) = (BTreeSet::new(), Vec::new());
        for (directory, name) in locations {
            indexes.insert(self.key.hash(&[b"lock", &directory.to_be_bytes(), name.as_bytes()]) as usize % NAME_LOCKS);
        }
        for index in indexes {
            locks.push(self.name_locks[index].lock().await);
        }
        locks
    }

    /// Notes that the entries with this fingerprint were added or removed.
    fn note_entries(&self, directory: &Node, changed: u64) -> wcc_data {
        let mut state = directory.state.lock();
        let before = state.shown();
        state.entries_ns = Some(self.now_ns().max(state.entries_ns.map_or(0, |ns| ns + 1)));
        if let Some((fingerprint, _)) = &mut state.fingerprint {
            *fingerprint ^= changed;
        }
        transition(&before, self.attributes(directory, &state.shown()))
    }

    /// Makes the client read the directory again.
    fn unknown_change(&self, directory: &Node) -> wcc_data {
        if let Some((_, until)) = &mut directory.state.lock().fingerprint {
            *until = Instant::now();
        }
        wcc_data { before: Nfs3Option::None, after: Nfs3Option::None }
    }
}

fn name_of(bytes: &[u8]) -> Outcome<&str> {
    let name = str::from_utf8(bytes).or(Err(nfsstat3::NFS3ERR_INVAL))?;
    require(!matches!(name, "" | "." | "..") && !name.contains(['/', '\0']), nfsstat3::NFS3ERR_INVAL)?;
    Ok(name)
}
