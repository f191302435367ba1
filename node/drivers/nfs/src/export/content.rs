//! Reads, writes, commits and changes of attributes.
//!
//! Invariant (`verifier-follows-loss`): buffered writes leave a node only by `store` or `discard`, which changes
//! the verifier. Both run in the node's turn, in which WRITE and COMMIT also read the verifier.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use meridian_files::{Caller, EXECUTE, FileContent, FileError, FileKind, Found, READ, WRITE};
use nfs3_types::nfs3::{nfsstat3, nfstime3, stable_how, wcc_data};
use tokio::time::Instant;

use super::Export;
use crate::failure::{Failure, Outcome, require};
use crate::node::Node;
use crate::wire::{Change, TRANSFER_SIZE_MAX, Writer, time_of, transition};

/// Writes that no client commits are stored after this time without a further write.
const STORE_AFTER: Duration = Duration::from_secs(30);
/// How often a file with buffered writes checks whether others wait for its memory.
const WATCH_EVERY: Duration = Duration::from_millis(250);
/// The most bytes in the target of a symbolic link.
pub(super) const LINK_SIZE_MAX: u32 = 4096;

impl Export {
    pub(super) async fn read(&self, caller: &Caller, node: &Node, offset: u64, count: u32) -> Outcome<Writer> {
        let found = node.shown();
        // A client reads a program in order to execute it.
        check_file(caller, &found, READ).or_else(|_| check_file(caller, &found, EXECUTE))?;
        let (data, found) = self.bytes(node, offset, count.min(TRANSFER_SIZE_MAX)).await?;
        let is_end = offset.saturating_add(data.len() as u64) >= found.size;
        Ok(Writer::of(true).put(self.attributes(node, &found)).put(data.len() as u32).put(is_end).bytes(&data))
    }

    pub(super) async fn read_link(&self, node: &Node) -> Outcome<Writer> {
        let Found { attributes, size, .. } = node.shown();
        require(attributes.kind == FileKind::Link, nfsstat3::NFS3ERR_INVAL)?;
        require(size <= LINK_SIZE_MAX.into(), nfsstat3::NFS3ERR_NAMETOOLONG)?;
        let (target, _) = self.bytes(node, 0, LINK_SIZE_MAX).await?;
        Ok(Writer::of(self.shown(node)).bytes(&target))
    }

    /// Also returns attributes that are not newer than the bytes.
    async fn bytes(&self, node: &Node, offset: u64, count: u32) -> Outcome<(Bytes, Found)> {
        let turn = self.turn(node).await?;
        let (content, found) = (self.content(node)?, node.shown());
        // Reading buffered writes may store them, and so may lose them.
        let turn = node.is_dirty().then_some(turn);
        match content.read(offset, count.into()).await {
            Ok(data) => Ok((data, found)),
            Err(error) if turn.is_some() => Err(self.failed(node, error).await),
            Err(error) => {
                node.doubt();
                Err(error.into())
            }
        }
    }

    pub(super) async fn write(
        self: &Arc<Self>,
        caller: &Caller,
        node: &Arc<Node>,
        offset: u64,
        data: &[u8],
        is_stable: bool,
    ) -> Outcome<Writer> {
        let _turn = self.turn(node).await?;
        let before = node.shown();
        check_file(caller, &before, WRITE)?;
        self.check_size(offset.saturating_add(data.len() as u64))?;
        let content = self.content(node)?;
        if let Err(error) = content.write(offset, data).await {
            return Err(self.failed(node, error).await);
        }
        let permissions = caller.permissions_after_write(&before.attributes);
        if permissions != before.attributes.permissions {
            content.change_attributes(|attributes| attributes.permissions = permissions).await;
        }
        if is_stable {
            self.store(node).await?;
        } else {
            let mut state = node.state.lock();
            state.written = Some(Instant::now());
            if !std::mem::replace(&mut state.is_watched, true) {
                meridian_env::spawn(watch(Arc::downgrade(self), Arc::clone(node)));
            }
        }
        let reached = if is_stable { stable_how::FILE_SYNC } else { stable_how::UNSTABLE };
        Ok(Writer::of(self.since(node, &before)).put(data.len() as u32).put(reached).put(self.verifier()))
    }

    pub(super) async fn commit(&self, node: &Node) -> Outcome<Writer> {
        let _turn = self.turn(node).await?;
        let before = node.shown();
        self.store(node).await?;
        let unreported = node.state.lock().unreported.take();
        unreported.map_or_else(|| Ok(Writer::of(self.since(node, &before)).put(self.verifier())), Err)
    }

    pub(super) async fn change(
        &self,
        caller: &Caller,
        node: &Node,
        change: Change,
        guard: Option<nfstime3>,
    ) -> Outcome<wcc_data> {
        let _turn = self.turn(node).await?;
        let before = node.shown();
        require(guard.is_none_or(|time| time == time_of(before.attributes.changed_ns)), nfsstat3::NFS3ERR_NOT_SYNC)?;
        if let Some(size) = change.size {
            check_file(caller, &before, WRITE)?;
            self.check_size(size)?;
        }
        let mut new =
            caller.permitted(change.new, change.is_touch, &before.attributes).ok_or(nfsstat3::NFS3ERR_PERM)?;
        let size = change.size.filter(|size| *size != before.size);
        if size.is_some() {
            new.permissions.get_or_insert(caller.permissions_after_write(&before.attributes));
        }
        if new.is_empty() {
            // Nothing changes, but the size that the client has confirmed may come from buffered writes.
            self.store(node).await?;
        } else if before.is_directory() {
            let (path, mut found) = (node.path(), before.clone());
            new.apply(&mut found.attributes, self.now_ns());
            node.doubt();
            self.tree_of(&path).set_attributes(&path, &found).await?;
            let mut state = node.state.lock();
            state.update(found);
            state.entries_ns = None;
        } else {
            let content = self.content(node)?;
            if let Some(size) = size
                && let Err(error) = content.truncate(size).await
            {
                return Err(self.failed(node, error).await);
            }
            content.change_attributes(|attributes| new.apply(attributes, self.now_ns())).await;
            self.store(node).await?;
        }
        Ok(self.since(node, &before))
    }

    fn since(&self, node: &Node, before: &Found) -> wcc_data {
        transition(before, self.attributes(node, &node.shown()))
    }

    fn verifier(&self) -> u64 {
        self.verifier.load(Ordering::SeqCst)
    }

    fn content(&self, node: &Node) -> Outcome<Arc<FileContent>> {
        if let Some(content) = &node.state.lock().content {
            return Ok(Arc::clone(content));
        }
        let (key, Found { attributes, size, etag }) = (self.config.tree.key(&node.path())?, node.shown());
        let content = FileContent::open(self.config.content.clone(), key, etag, size, attributes).checking_id();
        Ok(Arc::clone(node.state.lock().content.insert(Arc::new(content))))
    }

    /// Makes the changes of a file durable, or discards them.
    async fn store(&self, node: &Node) -> Outcome<()> {
        let Some(content) = node.state.lock().content.clone() else { return Ok(()) };
        let is_changed = content.is_dirty().await;
        // The condition of the commit is an ETag, which another file under this name can have too. All empty files do.
        // A commit of bytes reads the file's id by itself.
        if is_changed
            && !content.is_written().await
            && let Err(failure) = Box::pin(self.confirm_file(node)).await
        {
            self.discard(node).await;
            return Err(failure);
        }
        if let Err(error) = content.commit().await {
            return Err(self.failed(node, error).await);
        }
        let found = content.stored().await.expect("the content was opened from a stored version");
        let mut state = node.state.lock();
        (state.found, state.written) = (found, None);
        if is_changed {
            (state.checked, state.has_failed) = (Some(Instant::now()), false);
        }
        Ok(())
    }

    /// Stores a file although its writer has not asked for that, and closes it. Returns whether that has succeeded.
    pub(super) async fn close(&self, node: &Node) -> bool {
        let failure = self.store(node).await.err();
        let mut state = node.state.lock();
        state.unreported = failure.filter(|failure| matches!(failure, Failure::Status(_))).or(state.unreported);
        state.content = None;
        failure.is_none()
    }

    /// Closes the files whose paths begin with `start`. Returns the paths of those that could not be stored.
    pub(crate) async fn close_all(&self, start: &str) -> Vec<String> {
        let mut nodes = self.nodes.lock().all();
        nodes.retain(|node| node.path().starts_with(start));
        let mut closing = Vec::new();
        for node in nodes {
            closing.push(async move {
                let _turn = node.turn.lock().await;
                let is_stored = Box::pin(self.close(&node)).await;
                node.doubt();
                (!is_stored).then(|| node.path())
            });
        }
        join_all(closing).await.into_iter().flatten().collect()
    }

    async fn failed(&self, node: &Node, error: FileError) -> Failure {
        tracing::warn!(%error, path = node.path(), "changes of a file were not stored");
        self.discard(node).await;
        match error {
            FileError::NotFound => Failure::Outdated,
            // The failure of a node can leave the outcome unknown. The client still has the bytes for a second try.
            FileError::Failed(_) if !std::mem::replace(&mut node.state.lock().has_failed, true) => Failure::Unavailable,
            error => error.into(),
        }
    }

    pub(super) async fn discard(&self, node: &Node) {
        let content = {
            let mut state = node.state.lock();
            if state.written.take().is_some() {
                self.verifier.fetch_add(1, Ordering::SeqCst);
            }
            state.checked = None;
            state.content.take()
        };
        if let Some(content) = content {
            content.discard().await;
        }
    }
}

/// Keeps a node in memory until its writes are stored. Stores them if they are old, or if others need their memory.
async fn watch(export: Weak<Export>, node: Arc<Node>) {
    loop {
        tokio::time::sleep(WATCH_EVERY).await;
        let _turn = node.turn.lock().await;
        let Some(export) = export.upgrade() else { return };
        let is_due = {
            let mut state = node.state.lock();
            let (Some(written), Some(content)) = (state.written, &state.content) else {
                state.is_watched = false;
                return;
            };
            written.elapsed() >= STORE_AFTER || (export.config.content.buffer.is_contended() && content.is_commit_due())
        };
        if is_due && export.check_claim().await.is_ok() {
            export.close(&node).await;
        }
    }
}

/// The owner always has access, because it may have opened the file before the permissions changed.
fn check_file(caller: &Caller, found: &Found, wanted: u32) -> Outcome<()> {
    require(!found.is_directory(), nfsstat3::NFS3ERR_ISDIR)?;
    require(found.attributes.kind == FileKind::File, nfsstat3::NFS3ERR_INVAL)?;
    require(caller.owns(&found.attributes) || caller.may(wanted, &found.attributes), nfsstat3::NFS3ERR_ACCES)
}
