//! Stores the writes of a file as the next version of its object.
//!
//! The request that creates the version has the ETag of the previous version and the id of the file as its condition.
//! So a commit never replaces bytes that this file has not seen. If the condition fails and the file was only appended
//! to, the appended bytes are merged: they are added to the version of this file that is stored now. Any other commit
//! fails with `Changed`.
//!
//! If the store offers it, the commit is an edit, which sends only the changed bytes.
//!
//! Invariants: bytes are merged only if it is certain that the failed attempt has not stored them; a merge holds at
//! most `MERGED_SIZE_MAX` bytes outside of the write budget, and only until its commit ends.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use meridian_env::entropy;

use super::{FileContent, Part, ScatteredWrites, State};
use crate::attributes::{FileAttributes, Owner};
use crate::client::UploadedPart;
use crate::client::edits::{Changes, Edit, series};
use crate::error::FileError;
use crate::extents::Extents;
use crate::read_cache::StoredVersion;
use crate::tree::Found;

/// The maximum number of parts that are copied inside the store concurrently.
const COPIES_IN_FLIGHT_MAX: usize = 8;
/// The most appended bytes that one commit merges.
const MERGED_SIZE_MAX: u64 = 1 << 20;
/// How often one commit merges before it fails. Each failed attempt means that another writer has succeeded.
const MERGES_MAX: u64 = 50;
/// The random pause before a merge is shorter than this time, multiplied by the number of failed attempts.
const MERGE_PAUSE_MS: u64 = 10;
/// An edit must save more than this fraction of a part: 64 KiB by default. Small files keep their MD5 as their ETag.
const KEPT_SHARE_MIN: u64 = 128;
/// The most separate places that one edit changes. The store rewrites the chunks around each within one request.
const SERIES_MAX: usize = 32;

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
        let mut may_edit = self.adopt_attributes(state).await?;
        let (appended, mut merges) = (self.appended(state), 0);
        loop {
            // A truncation may have left buffers without written bytes. No edit would send and release them.
            state.buffered.retain(|_, part| !part.written.is_empty());
            state.scattered.take_if(|scattered| scattered.parts().is_empty());
            let changes = if may_edit { self.changes(state) } else { None };
            let is_small = changes.as_ref().map_or(state.size <= self.config.part_size, |changes| changes.len() <= 1);
            let outcome = match is_small && state.upload.is_none() && state.scattered.is_none() {
                true => self.commit_at_once(state, changes).await,
                false => self.commit_parts(state, changes).await,
            };
            if outcome == Err(FileError::Changed) && state.stored.is_none() && state.size == 0 {
                return self.join_created(state).await;
            }
            let (Err(FileError::Changed), Some(appended), true) = (&outcome, &appended, merges < MERGES_MAX) else {
                return outcome;
            };
            merges += 1;
            state.drop_parts();
            let upload = state.upload.take();
            self.abort(&state.key, upload).await;
            tokio::time::sleep(Duration::from_millis(entropy::below(merges * MERGE_PAUSE_MS))).await;
            may_edit = self.rebase(state, appended.clone()).await?;
        }
    }

    /// Makes a new, empty file the one that another client has created meanwhile, as if both had opened it together.
    async fn join_created(&self, state: &mut State) -> Result<String, FileError> {
        let head = self.config.client.head(&self.config.bucket, &state.key).await?;
        let FileAttributes { uid, gid, permissions, .. } = state.attributes;
        let found = Found::file(&state.key, head, Owner { uid, gid, umask: !permissions });
        (state.size, state.attributes) = (found.size, found.attributes);
        Ok(found.etag)
    }

    /// Takes over the attributes that another client has changed, unless this one has changed them too. Such a change
    /// keeps the ETag, so the condition of the commit does not notice it. Returns whether the store offers an edit.
    async fn adopt_attributes(&self, state: &mut State) -> Result<bool, FileError> {
        fn adopt<T: PartialEq>(own: &mut T, before: &T, stored: T) {
            if own == before {
                *own = stored;
            }
        }
        if state.stored.is_none() {
            return Ok(false);
        }
        let asks = self.is_worth_keeping(state.stored_end);
        let (head, may_edit) = match self.config.client.head_for_edit(&self.config.bucket, &state.key, asks).await {
            Ok(found) => found,
            Err(FileError::NotFound | FileError::Denied(_)) => return Ok(false), // the commit reports this
            Err(error) => return Err(error),
        };
        let (own, before) = (&mut state.attributes, &state.stored_attributes);
        let owner = Owner { uid: before.uid, gid: before.gid, umask: !before.permissions };
        let stored = Found::file(&state.key, head, owner).attributes;
        if self.checks_id && (stored.id, &stored.origin) != (before.id, &before.origin) {
            return Err(FileError::Changed);
        }
        adopt(&mut own.permissions, &before.permissions, stored.permissions);
        adopt(&mut own.uid, &before.uid, stored.uid);
        adopt(&mut own.gid, &before.gid, stored.gid);
        adopt(&mut own.extended, &before.extended, stored.extended);
        adopt(&mut own.other, &before.other, stored.other);
        Ok(may_edit)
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

    /// Makes the file consist of the version that is stored now, followed by `appended`. Returns whether the store
    /// offers an edit of that version.
    async fn rebase(&self, state: &mut State, appended: Bytes) -> Result<bool, FileError> {
        let (head, may_edit) = match self.config.client.head_for_edit(&self.config.bucket, &state.key, true).await {
            Err(FileError::NotFound) => return Err(FileError::Changed),
            head => head?,
        };
        let FileAttributes { uid, gid, permissions, id, .. } = state.attributes;
        let found = FileAttributes::of(&head.metadata, false, Owner { uid, gid, umask: !permissions }, head.stored_ns);
        if state.stored.is_some() && id != 0 && found.id != 0 && found.id != id {
            return Err(FileError::Changed); // another file has the name now
        }
        state.attributes.id = found.id;
        if !state.has_new_attributes {
            state.attributes = found;
            state.attributes.note_write(self.config.client.now_ns());
        }
        state.appends.merged_size = Some(state.shown_size());
        (state.size, state.stored_end) = (head.size + appended.len() as u64, head.size);
        (state.stored, state.appends.tail) = (Some(StoredVersion { etag: head.etag, size: head.size }), appended);
        Ok(may_edit)
    }

    /// Whether an edit is better than sending this many unchanged bytes again.
    pub(super) fn is_worth_keeping(&self, size: u64) -> bool {
        size > self.config.part_size / KEPT_SHARE_MIN
    }

    /// What an edit has to send. `None` if the file is better stored whole.
    fn changes(&self, state: &State) -> Option<Changes> {
        let (part_size, mut changes) = (self.config.part_size, Changes::new());
        let mut add = |index: u32, range: Range<u64>| {
            if !range.is_empty() {
                let known = changes.entry(index).or_insert_with(|| range.clone());
                *known = known.start.min(range.start)..known.end.max(range.end);
            }
        };
        let sealed = state.upload.iter().flat_map(|upload| upload.sealed.keys().copied());
        for index in sealed.chain(state.scattered.iter().flat_map(ScatteredWrites::parts)) {
            add(index, self.part_range(state, index));
        }
        for (index, part) in &state.buffered {
            let start = u64::from(*index) * part_size;
            for written in part.written.within(0..part_size) {
                add(*index, start + written.start..start + written.end);
            }
        }
        for index in (state.stored_end / part_size) as u32..state.size.div_ceil(part_size) as u32 {
            let range = self.part_range(state, index);
            add(index, range.start.max(state.stored_end)..range.end);
        }
        let sent: u64 = changes.values().map(|range| range.end - range.start).sum();
        (self.is_worth_keeping(state.size - sent) && series(&changes).len() <= SERIES_MAX).then_some(changes)
    }

    /// Stores a small file, or `changes` within one part, with one request.
    async fn commit_at_once(&self, state: &mut State, changes: Option<Changes>) -> Result<String, FileError> {
        let (metadata, size) = (state.attributes.metadata()?, state.size);
        let is_edit = changes.is_some();
        let (index, range) = changes.map_or((0, 0..size), |mut changes| changes.pop_first().unwrap_or_default());
        let edit = is_edit.then_some(Edit::Body { size, offset: range.start });
        let part = match state.buffered.remove(&index) {
            Some(part) => Some(part),
            None if range.is_empty() => None,
            None => Some(self.empty_part().await),
        };
        let (client, target) = (&self.config.client, (&*self.config.bucket, state.key.as_str()));
        let Some(part) = part else {
            return client.put_version(target, &metadata, Bytes::new(), edit, state.etag()).await;
        };
        let Part { data, reservation, .. } = self.completed(state, range, part).await?;
        let stored = client.put_version(target, &metadata, Bytes::from(data), edit, state.etag()).await;
        drop(reservation);
        stored
    }

    /// Stores the whole file, or only `changes`, with a multipart upload.
    async fn commit_parts(&self, state: &mut State, changes: Option<Changes>) -> Result<String, FileError> {
        self.begin_upload(state).await?;
        let (is_edit, count) = (changes.is_some(), state.size.div_ceil(self.config.part_size).max(1) as u32);
        let ranges: Changes =
            changes.unwrap_or_else(|| (0..count).map(|index| (index, self.part_range(state, index))).collect());
        // Buffered parts first: this releases memory, which the other parts may need.
        while let Some((index, part)) = state.buffered.pop_first() {
            let Some(range) = ranges.get(&index) else { continue };
            let part = self.completed(state, range.clone(), part).await?;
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
        let missing: Vec<_> = ranges.clone().into_iter().filter(|(index, _)| !parts.contains_key(index)).collect();
        let (of, whole) = (&*state, id.as_str());
        let copies = missing.into_iter().map(|(index, range)| async move {
            Ok::<_, FileError>((index, self.unwritten_part(of, whole, index, range).await?))
        });
        let copied: Vec<_> = stream::iter(copies).buffer_unordered(COPIES_IN_FLIGHT_MAX).try_collect().await?;
        parts.extend(copied);
        let size: u64 = parts.values().map(|part| part.size).sum();
        let expected: u64 = ranges.values().map(|range| range.end - range.start).sum();
        if size != expected {
            return Err(FileError::Failed(format!("{size} of {expected} bytes were sent")));
        }
        let target = (&*self.config.bucket, state.key.as_str());
        if is_edit {
            let (edit, metadata) =
                (Edit::Parts { size: state.size, upload: &id, changes: &ranges }, state.attributes.metadata()?);
            let etag =
                self.config.client.put_version(target, &metadata, Bytes::new(), Some(edit), state.etag()).await?;
            state.upload = None;
            return Ok(etag);
        }
        let named = parts.into_iter().map(|(index, part)| (index + 1, part.etag));
        let etag = self.config.client.complete_upload(target, &id, named, state.etag(), &metadata).await?;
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
    async fn unwritten_part(
        &self,
        state: &State,
        upload: &str,
        index: u32,
        range: Range<u64>,
    ) -> Result<UploadedPart, FileError> {
        let target = (&*self.config.bucket, state.key.as_str());
        match &state.stored {
            Some(stored) if range.end <= state.stored_end => {
                self.config.client.copy_part(target, upload, index + 1, &stored.etag, range).await
            }
            // The part extends past the old end of the file: zeros, or the last stored bytes followed by zeros.
            _ => {
                let empty = self.empty_part().await;
                let Part { data, reservation, .. } = self.completed(state, range, empty).await?;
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

    /// The bytes of the file in the part `index`.
    fn part_range(&self, state: &State, index: u32) -> Range<u64> {
        let start = u64::from(index) * self.config.part_size;
        start..state.size.clamp(start, start + self.config.part_size)
    }

    /// Reduces the data of a part to `range` of the file, and fills its gaps from the stored version.
    async fn completed(&self, state: &State, range: Range<u64>, mut part: Part) -> Result<Part, FileError> {
        let part_size = self.config.part_size;
        let start = range.start - range.start % part_size;
        let (from, to) = (range.start - start, range.end - start);
        part.extend(to as usize, part_size as usize);
        part.data.truncate(to as usize);
        for gap in part.written.gaps(from..to) {
            let place = &mut part.data[gap.start as usize..gap.end as usize];
            self.fill(state, start + gap.start..start + gap.end, place).await?;
        }
        part.data.drain(..from as usize);
        Ok(part)
    }
}
