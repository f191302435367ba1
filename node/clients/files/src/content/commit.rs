//! Stores the writes of a file as the next version of its object.
//!
//! The request that creates the version has the ETag of the previous version as its condition. So a commit never
//! replaces bytes that this file has not seen. If the condition fails and the file was only appended to, the appended
//! bytes are merged: they are added to the version that is stored now. Any other commit fails with `Changed`.
//!
//! Invariants: bytes are merged only if it is certain that the failed attempt has not stored them; a merge holds at
//! most `MERGED_SIZE_MAX` bytes outside of the write budget, and only until its commit ends.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use meridian_env::entropy;

use super::{FileContent, Part, State};
use crate::attributes::{FileAttributes, Owner};
use crate::client::UploadedPart;
use crate::error::FileError;
use crate::extents::Extents;
use crate::read_cache::StoredVersion;

/// The maximum number of parts that are copied inside the store concurrently.
const COPIES_IN_FLIGHT_MAX: usize = 8;
/// The most appended bytes that one commit merges.
const MERGED_SIZE_MAX: u64 = 1 << 20;
/// How often one commit merges before it fails. Each failed attempt means that another writer has succeeded.
const MERGES_MAX: u64 = 50;
/// The random pause before a merge is shorter than this time, multiplied by the number of failed attempts.
const MERGE_PAUSE_MS: u64 = 10;

impl FileContent {
    pub(super) async fn commit_locked(&self, state: &mut State) -> Result<(), FileError> {
        if !state.is_written && !state.has_new_attributes {
            return Ok(());
        }
        // Mark the file as failed until the commit ends. The commit removes parts from `state`. If this future is
        // dropped before the commit ends, those parts are lost, so the file must remain failed.
        state.failed = Some(FileError::Failed("storing the file was interrupted".to_owned()));
        // Read `is_written` before the commit, because a failure resets the flag.
        let is_written = state.is_written;
        let outcome = if is_written { self.commit_content(state).await } else { self.commit_attributes(state).await };
        match outcome {
            Ok(etag) => {
                (state.failed, state.appends.tail) = (None, Bytes::new());
                state.stored = Some(StoredVersion { etag, size: state.size });
                (state.stored_end, state.stored_attributes) = (state.size, state.attributes.clone());
                (state.is_written, state.has_new_attributes, state.appends.are_all) = (false, false, true);
                self.show(state);
                Ok(())
            }
            Err(error) if !is_written => {
                // Only an attribute change failed. The content is intact, so undo the change and keep the file usable.
                state.failed = None;
                (state.attributes, state.has_new_attributes) = (state.stored_attributes.clone(), false);
                self.show(state);
                Err(error)
            }
            Err(error) => Err(self.give_up(state, error).await),
        }
    }

    async fn commit_attributes(&self, state: &State) -> Result<String, FileError> {
        let (metadata, etag) = (state.attributes.metadata()?, state.etag().ok_or(FileError::NotFound)?);
        self.config.client.set_metadata((&self.config.bucket, &state.key), etag, &metadata).await
    }

    async fn commit_content(&self, state: &mut State) -> Result<String, FileError> {
        self.adopt_attributes(state).await?;
        let (appended, mut merges) = (self.appended(state), 0);
        loop {
            let is_small = state.upload.is_none() && state.scattered.is_none() && state.size <= self.config.part_size;
            let outcome = if is_small { self.commit_whole(state).await } else { self.commit_parts(state).await };
            let (Err(FileError::Changed), Some(appended), true) = (&outcome, &appended, merges < MERGES_MAX) else {
                return outcome;
            };
            merges += 1;
            state.drop_parts();
            let upload = state.upload.take();
            self.abort(&state.key, upload).await;
            tokio::time::sleep(Duration::from_millis(entropy::below(merges * MERGE_PAUSE_MS))).await;
            self.rebase(state, appended.clone()).await?;
        }
    }

    /// Takes over the attributes that another client has changed, unless this one has changed them too. Such a change
    /// keeps the ETag, so the condition of the commit does not notice it.
    async fn adopt_attributes(&self, state: &mut State) -> Result<(), FileError> {
        fn adopt<T: PartialEq>(own: &mut T, before: &T, stored: T) {
            if own == before {
                *own = stored;
            }
        }
        if state.stored.is_none() {
            return Ok(());
        }
        let head = match self.config.client.head(&self.config.bucket, &state.key).await {
            Ok(head) => head,
            Err(FileError::NotFound | FileError::Denied(_)) => return Ok(()), // the commit reports this
            Err(error) => return Err(error),
        };
        let (own, before) = (&mut state.attributes, &state.stored_attributes);
        let owner = Owner { uid: before.uid, gid: before.gid, umask: !before.permissions };
        let stored = FileAttributes::of(&head.metadata, false, owner, head.stored_ns);
        adopt(&mut own.permissions, &before.permissions, stored.permissions);
        adopt(&mut own.uid, &before.uid, stored.uid);
        adopt(&mut own.gid, &before.gid, stored.gid);
        adopt(&mut own.extended, &before.extended, stored.extended);
        adopt(&mut own.other, &before.other, stored.other);
        Ok(())
    }

    /// The bytes that were appended since the last commit, if they can be merged into another version.
    fn appended(&self, state: &State) -> Option<Bytes> {
        let is_buffered = state.upload.is_none() && state.scattered.is_none();
        if !state.appends.are_all || !is_buffered || state.size - state.stored_end > MERGED_SIZE_MAX {
            return None;
        }
        let mut bytes = Vec::new();
        for part in state.buffered.values() {
            for written in part.written.within(0..self.config.part_size) {
                bytes.extend_from_slice(&part.data[written.start as usize..written.end as usize]);
            }
        }
        Some(bytes.into())
    }

    /// Makes the file consist of the version that is stored now, followed by `appended`.
    async fn rebase(&self, state: &mut State, appended: Bytes) -> Result<(), FileError> {
        let head = match self.config.client.head(&self.config.bucket, &state.key).await {
            Err(FileError::NotFound) => return Err(FileError::Changed),
            head => head?,
        };
        if !state.has_new_attributes {
            let FileAttributes { uid, gid, permissions, .. } = state.attributes;
            let owner = Owner { uid, gid, umask: !permissions };
            state.attributes = FileAttributes::of(&head.metadata, false, owner, head.stored_ns);
            state.attributes.note_write(self.config.client.now_ns());
        }
        state.appends.merged_size = Some(state.shown_size());
        (state.size, state.stored_end) = (head.size + appended.len() as u64, head.size);
        (state.stored, state.appends.tail) = (Some(StoredVersion { etag: head.etag, size: head.size }), appended);
        Ok(())
    }

    /// Stores a small file with one request.
    async fn commit_whole(&self, state: &mut State) -> Result<String, FileError> {
        let metadata = state.attributes.metadata()?;
        let part = match state.buffered.remove(&0) {
            Some(part) => Some(part),
            None if state.size == 0 => None,
            None => Some(self.empty_part().await),
        };
        let (client, target) = (&self.config.client, (&*self.config.bucket, state.key.as_str()));
        let Some(part) = part else { return client.put_version(target, &metadata, Bytes::new(), state.etag()).await };
        let Part { data, reservation, .. } = self.completed(state, 0, part).await?;
        let stored = client.put_version(target, &metadata, Bytes::from(data), state.etag()).await;
        drop(reservation);
        stored
    }

    async fn commit_parts(&self, state: &mut State) -> Result<String, FileError> {
        self.begin_upload(state).await?;
        let count = state.size.div_ceil(self.config.part_size).max(1) as u32;
        // Buffered parts first: this releases memory, which the other parts may need.
        while let Some((index, part)) = state.buffered.pop_first() {
            let part = self.completed(state, index, part).await?;
            self.send(state, index, part);
        }
        let mut parts = self.send_scattered(state).await?;
        let Some(upload) = &mut state.upload else { return Err(FileError::Changed) };
        while let Some(mut sealed) = upload.sealed.first_entry() {
            let sent = sealed.get_mut().await;
            let sent = sent.unwrap_or_else(|error| Err(FileError::Failed(format!("an upload task failed: {error}"))));
            parts.insert(sealed.remove_entry().0, sent?);
        }
        let (id, metadata) = (upload.id.clone(), upload.metadata.clone());
        let missing: Vec<u32> = (0..count).filter(|index| !parts.contains_key(index)).collect();
        let (of, whole) = (&*state, id.as_str());
        let copies = missing
            .into_iter()
            .map(|index| async move { Ok::<_, FileError>((index, self.unwritten_part(of, whole, index).await?)) });
        let copied: Vec<_> = stream::iter(copies).buffer_unordered(COPIES_IN_FLIGHT_MAX).try_collect().await?;
        parts.extend(copied);
        let size: u64 = parts.values().map(|part| part.size).sum();
        if size != state.size {
            return Err(FileError::Failed(format!("{size} of {} bytes were sent", state.size)));
        }
        let target = (&*self.config.bucket, state.key.as_str());
        let named = parts.into_iter().map(|(index, part)| (index + 1, part.etag));
        let etag = self.config.client.complete_upload(target, &id, named, state.etag()).await?;
        state.upload = None;
        let current = state.attributes.metadata()?;
        if current == metadata {
            return Ok(etag);
        }
        match self.config.client.set_metadata(target, &etag, &current).await {
            // The version was stored, and another client has replaced it since.
            Err(FileError::Changed | FileError::NotFound) => Ok(etag),
            // The bytes are durable. The file keeps the time at which its upload began.
            Err(error) if !state.has_new_attributes => {
                tracing::info!(%error, key = state.key, "the modification time of a file was not stored");
                Ok(etag)
            }
            changed => changed,
        }
    }

    /// Uploads the parts that were changed by writes into pages (`scattered`), and releases the memory of the pages.
    async fn send_scattered(&self, state: &mut State) -> Result<BTreeMap<u32, UploadedPart>, FileError> {
        let Some(scattered) = state.scattered.take() else { return Ok(BTreeMap::new()) };
        let Some(upload) = &state.upload else { return Err(FileError::Changed) };
        let (target, id) = ((&*self.config.bucket, state.key.as_str()), upload.id.as_str());
        let (of, scattered, part_size) = (&*state, &scattered, self.config.part_size);
        let sent = scattered.parts().into_iter().map(|index| async move {
            let start = u64::from(index) * part_size;
            let range = start..(start + part_size).min(of.size);
            let mut data = vec![0; (range.end - range.start) as usize];
            for gap in scattered.gaps(range.clone()) {
                let place = (gap.start - start) as usize..(gap.end - start) as usize;
                self.fill(of, gap, &mut data[place]).await?;
            }
            scattered.copy_to(&range, &mut data);
            let part = self.config.client.upload_part(target, id, index + 1, Bytes::from(data)).await?;
            Ok::<_, FileError>((index, part))
        });
        stream::iter(sent).buffer_unordered(scattered.sending_max()).try_collect().await
    }

    /// Adds an unmodified part to the upload. No write has touched this part since the last commit.
    async fn unwritten_part(&self, state: &State, upload: &str, index: u32) -> Result<UploadedPart, FileError> {
        let start = u64::from(index) * self.config.part_size;
        let end = (start + self.config.part_size).min(state.size);
        let target = (&*self.config.bucket, state.key.as_str());
        match &state.stored {
            Some(stored) if end <= state.stored_end => {
                self.config.client.copy_part(target, upload, index + 1, &stored.etag, start..end).await
            }
            // The part extends past the old end of the file: zeros, or the last stored bytes followed by zeros.
            _ => {
                let empty = self.empty_part().await;
                let Part { data, reservation, .. } = self.completed(state, index, empty).await?;
                let sent = self.config.client.upload_part(target, upload, index + 1, Bytes::from(data)).await;
                drop(reservation);
                sent
            }
        }
    }

    /// Reserves an empty part. This may wait for memory, so call it only when the file has no buffered parts.
    async fn empty_part(&self) -> Part {
        let reservation = self.reserve_with_nothing_held().await;
        Part { data: Vec::new(), written: Extents::default(), reservation }
    }

    /// Gives a part its final length, and fills its gaps from the stored version.
    async fn completed(&self, state: &State, index: u32, mut part: Part) -> Result<Part, FileError> {
        let part_size = self.config.part_size;
        let start = u64::from(index) * part_size;
        let length = part_size.min(state.size.saturating_sub(start));
        part.extend(length as usize, part_size as usize);
        part.data.truncate(length as usize);
        for gap in part.written.gaps(0..length) {
            let place = &mut part.data[gap.start as usize..gap.end as usize];
            self.fill(state, start + gap.start..start + gap.end, place).await?;
        }
        Ok(part)
    }
}
