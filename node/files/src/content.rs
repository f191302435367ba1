//! The content of one open file: the parts that were written, layered over the version in the object store. The file is
//! divided into parts of equal size, as for an S3 multipart upload.
//!
//! ```text
//!   stored version   ░░░░░░░░░░░░░░░░░░░░░░░░░░░░░░░░░░░░░░
//!   buffered parts            ▓▓  ▓                 ▓▓▓▓▓▓▓▓▓▓      in memory, each reserved in the write budget
//!   sealed parts                                              ████  completely written; uploading in the background
//! ```
//!
//! `commit` combines all of this into one new version. Ranges that were not written are copied inside the store, and
//! gaps in buffered parts are read from the stored version. A small file is stored with one PUT. Bytes of sealed parts
//! can't be read back before the commit, so the file is committed before these bytes are read or changed.
//!
//! Memory for parts comes from one write budget for all files. If the budget is exhausted, a writer first commits its
//! own buffered parts, and then waits. A waiting writer therefore holds no memory that other writers need
//! (`write-budget-holds`). `on_pressure` commits idle files. If a file is written at many different offsets, it buffers
//! small pages instead of whole parts (`scattered`).
//!
//! Invariants:
//! - `commit` returns `Ok` only when the store has acknowledged all earlier writes.
//! - The full size of a part stays reserved in the budget until the part has been uploaded.
//! - After a failed upload or a cancelled commit, the uncommitted bytes are discarded, and every later read, write or
//!   commit returns the error.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::{StreamExt, TryStreamExt, stream};
use meridian_types::limits::PART_NUMBER_MAX;
use tokio::sync::{Mutex, MutexGuard};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::attributes::FileAttributes;
use crate::client::{Client, UploadedPart};
use crate::error::FileError;
use crate::extents::Extents;
use crate::read_cache::{ReadAhead, ReadCache, StoredVersion};
use crate::tree::Found;
use crate::write_buffer::{Reservation, WriteBuffer};

mod scattered;

use scattered::ScatteredWrites;

/// The maximum number of parts that are copied inside the store concurrently.
const COPIES_IN_FLIGHT_MAX: usize = 8;
/// When other files wait for memory, a file may be committed once this much time has passed since its last write.
/// Without this delay, files that are written at the same time would be committed after each part, and each commit
/// would copy all earlier parts again.
const IDLE_AFTER: Duration = Duration::from_millis(500);
/// The timeout for the request that aborts a multipart upload.
const ABORT_DEADLINE: Duration = Duration::from_secs(5);

/// The state that the open files of a process share.
#[derive(Clone)]
pub struct ContentConfig {
    pub client: Client,
    pub bucket: Arc<str>,
    /// At least 5 MiB, as S3 requires; a file has at most 10,000 parts.
    pub part_size: u64,
    pub buffer: WriteBuffer,
    pub cache: ReadCache,
    /// Called when a writer has to wait for memory. The callback commits idle files that have buffered parts.
    pub on_pressure: Arc<dyn Fn() + Send + Sync>,
    /// Whether a reader continues with the new version when another client replaces the file. If false, the read fails.
    pub follows_writers: bool,
}

pub struct FileContent {
    config: ContentConfig,
    state: Mutex<State>,
    /// A copy of the size and the attributes, so that reading them does not wait while an upload holds `state`.
    shown: parking_lot::Mutex<Shown>,
}

#[derive(Debug, Clone)]
struct Shown {
    size: u64,
    attributes: FileAttributes,
}

struct State {
    key: String,
    stored: Option<StoredVersion>,
    /// How many bytes of the stored version still belong to the file. Less than the stored size after a truncation.
    stored_end: u64,
    size: u64,
    buffered: BTreeMap<u32, Part>,
    /// Set while the file buffers small pages instead of whole parts. All writes then go here, and `buffered` is empty.
    scattered: Option<ScatteredWrites>,
    upload: Option<Upload>,
    attributes: FileAttributes,
    stored_attributes: FileAttributes,
    is_written: bool,
    has_new_attributes: bool,
    written_at: Instant,
    ahead: ReadAhead,
    failed: Option<FileError>,
}

/// Bytes that were written to a part of the file.
struct Part {
    /// The content of the part, up to the last written byte. Unwritten ranges contain zeros.
    data: Vec<u8>,
    written: Extents,
    reservation: Reservation,
}

impl Part {
    /// Extends `data` with zeros to at least `length` bytes. Never allocates more than the reserved `part_size`.
    fn extend(&mut self, length: usize, part_size: usize) {
        if self.data.len() < length {
            if self.data.capacity() < length {
                let capacity = length.max(self.data.capacity() * 2).min(part_size);
                self.data.reserve_exact(capacity - self.data.len());
            }
            self.data.resize(length, 0);
        }
    }
}

/// A multipart upload that will replace the stored version.
struct Upload {
    id: String,
    metadata: Vec<(String, String)>,
    sealed: BTreeMap<u32, JoinHandle<Result<UploadedPart, FileError>>>,
    /// Why a part could not be stored.
    failed: Arc<OnceLock<FileError>>,
}

impl Drop for Upload {
    fn drop(&mut self) {
        // Aborting the tasks releases their reservations.
        self.sealed.values().for_each(JoinHandle::abort);
    }
}

/// A guard that blocks all reads and writes of a committed file, so that its object key can be changed.
pub struct HeldFile<'a> {
    config: &'a ContentConfig,
    state: MutexGuard<'a, State>,
}

impl HeldFile<'_> {
    pub fn key(&self) -> &str {
        &self.state.key
    }

    /// Changes the key of the object.
    pub async fn set_key(&mut self, key: String) {
        self.state.key = key;
        // If the store renamed the object by copying it, the ETag may have changed.
        let state = &mut *self.state;
        if let (Some(stored), Ok(head)) =
            (&mut state.stored, self.config.client.head(&self.config.bucket, &state.key).await)
            && head.size == stored.size
        {
            stored.etag = head.etag;
        }
    }
}

impl FileContent {
    /// A file that does not exist yet: the first `commit` creates it.
    pub fn new(config: ContentConfig, key: String, attributes: FileAttributes) -> Self {
        let mut content = Self::of(config, key, StoredVersion { etag: String::new(), size: 0 }, attributes);
        let state = content.state.get_mut();
        (state.stored, state.is_written) = (None, true);
        content
    }

    /// A stored file.
    pub fn open(config: ContentConfig, key: String, etag: String, size: u64, attributes: FileAttributes) -> Self {
        Self::of(config, key, StoredVersion { etag, size }, attributes)
    }

    fn of(config: ContentConfig, key: String, stored: StoredVersion, attributes: FileAttributes) -> Self {
        let size = stored.size;
        let state = State {
            key,
            stored: Some(stored),
            stored_end: size,
            size,
            buffered: BTreeMap::new(),
            scattered: None,
            upload: None,
            attributes: attributes.clone(),
            stored_attributes: attributes.clone(),
            is_written: false,
            has_new_attributes: false,
            written_at: Instant::now(),
            ahead: ReadAhead::default(),
            failed: None,
        };
        Self { config, state: Mutex::new(state), shown: parking_lot::Mutex::new(Shown { size, attributes }) }
    }

    /// The size in bytes, including uncommitted bytes.
    pub fn size(&self) -> u64 {
        self.shown.lock().size
    }

    pub fn attributes(&self) -> FileAttributes {
        self.shown.lock().attributes.clone()
    }

    fn show(&self, state: &State) {
        *self.shown.lock() = Shown { size: state.size, attributes: state.attributes.clone() };
    }

    /// Whether there is anything to commit.
    pub async fn is_dirty(&self) -> bool {
        let state = self.state.lock().await;
        state.is_written || state.has_new_attributes
    }

    /// Changes attributes; stored by the next `commit`.
    pub async fn change_attributes(&self, change: impl FnOnce(&mut FileAttributes)) {
        let mut state = self.state.lock().await;
        change(&mut state.attributes);
        state.has_new_attributes = true;
        self.show(&state);
    }

    /// Up to `length` bytes from `offset` on; fewer at the end of the file.
    ///
    /// # Errors
    /// The errors of reads from the store, or the error of an earlier failed write.
    pub async fn read(&self, offset: u64, length: u64) -> Result<Bytes, FileError> {
        let mut state = self.state.lock().await;
        state.check()?;
        let range = offset..offset.saturating_add(length).min(state.size);
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        if self.touches_sealed(&state, &range) {
            self.commit_locked(&mut state).await?;
        }
        if let Some(stored) = state.stored.as_ref().filter(|_| range.end < state.stored_end) {
            let reader = self.config.cache.reader(&self.config.client, (&self.config.bucket, &state.key), stored);
            reader.read_ahead(&mut state.ahead, range.clone());
        }
        if !state.has_parts() && range.end <= state.stored_end {
            let (key, stored) = (state.key.clone(), state.stored.clone());
            let Some(stored) = stored else { return Ok(Bytes::new()) };
            drop(state); // unlock, so that other readers need not wait for the store
            return match self.read_stored(&key, &stored, range.clone()).await {
                Err(FileError::Changed) if self.config.follows_writers => self.read_changed(range).await,
                read => read,
            };
        }
        let mut bytes = BytesMut::zeroed(usize::try_from(range.end - range.start).map_err(|_| FileError::TooLarge)?);
        self.fill(&state, range.clone(), &mut bytes).await?;
        for (index, part) in &state.buffered {
            let start = u64::from(*index) * self.config.part_size;
            let (from, to) = (range.start.max(start), range.end.min(start + self.config.part_size));
            if from < to {
                for written in part.written.within(from - start..to - start) {
                    let at = (start + written.start - range.start) as usize;
                    let piece = &part.data[written.start as usize..written.end as usize];
                    bytes[at..at + piece.len()].copy_from_slice(piece);
                }
            }
        }
        if let Some(scattered) = &state.scattered {
            scattered.copy_to(&range, &mut bytes);
        }
        Ok(bytes.freeze())
    }

    /// Writes `data` into memory and sends complete parts. Sets the modification time to the current time.
    ///
    /// # Errors
    /// `TooLarge` beyond 10,000 parts; the errors of `commit`.
    pub async fn write(&self, offset: u64, data: &[u8]) -> Result<(), FileError> {
        let mut state = self.state.lock().await;
        self.write_locked(&mut state, offset, data).await
    }

    /// Writes `data` after the last byte of the file.
    ///
    /// # Errors
    /// The errors of `write`.
    pub async fn append(&self, data: &[u8]) -> Result<(), FileError> {
        let mut state = self.state.lock().await;
        let end = state.size;
        self.write_locked(&mut state, end, data).await
    }

    async fn write_locked(&self, state: &mut State, offset: u64, data: &[u8]) -> Result<(), FileError> {
        let part_size = self.config.part_size;
        let end = offset.checked_add(data.len() as u64).ok_or(FileError::TooLarge)?;
        if end.div_ceil(part_size) > u64::from(PART_NUMBER_MAX) {
            return Err(FileError::TooLarge);
        }
        state.check()?;
        if let Some(error) = state.upload.as_ref().and_then(|upload| upload.failed.get().cloned()) {
            return Err(self.give_up(state, error).await); // fail early, before more parts are written
        }
        if self.touches_sealed(state, &(offset..end)) {
            self.commit_locked(state).await?;
        }
        let mut rest = data;
        let mut at = offset;
        while !rest.is_empty() {
            let (index, start) = ((at / part_size) as u32, (at % part_size) as usize);
            let (piece, behind) = rest.split_at(rest.len().min(part_size as usize - start));
            if state.scattered.is_none() && !state.buffered.contains_key(&index) {
                self.reserve_part(state, index).await?;
            }
            if state.scattered.is_some() && !self.write_scattered(state, at, piece).await? {
                // Memory ran out and the file was committed. Write this piece again, into a whole part.
                continue;
            }
            let is_complete = state.buffered.get_mut(&index).is_some_and(|part| {
                let end = start + piece.len();
                part.extend(end, part_size as usize);
                part.data[start..end].copy_from_slice(piece);
                part.written.insert(start as u64..end as u64);
                part.written.covers(0..part_size)
            });
            (at, rest) = (at + piece.len() as u64, behind);
            state.size = state.size.max(at);
            self.modified(state);
            if is_complete {
                self.seal(state, index).await?;
            }
        }
        Ok(())
    }

    /// Notes that the content has changed.
    fn modified(&self, state: &mut State) {
        (state.is_written, state.written_at) = (true, Instant::now());
        let now_ns = self.config.client.now_ns();
        state.attributes.note_write(now_ns);
        let mut shown = self.shown.lock();
        shown.size = state.size;
        shown.attributes.note_write(now_ns);
    }

    /// Changes the size; new bytes are zero.
    ///
    /// # Errors
    /// The errors of `commit`.
    pub async fn truncate(&self, size: u64) -> Result<(), FileError> {
        let mut state = self.state.lock().await;
        state.check()?;
        if size.div_ceil(self.config.part_size) > u64::from(PART_NUMBER_MAX) {
            return Err(FileError::TooLarge);
        }
        if size == state.size {
            return Ok(());
        }
        let replaced = if size == 0 { state.upload.take() } else { None };
        if size < state.size && self.touches_sealed(&state, &(size..state.size)) {
            self.commit_locked(&mut state).await?;
        }
        state.stored_end = state.stored_end.min(size);
        let part_size = self.config.part_size;
        state.buffered.retain(|index, _| u64::from(*index) * part_size < size);
        if let Some((index, part)) = state.buffered.iter_mut().next_back() {
            let end = size - u64::from(*index) * part_size;
            part.data.truncate(usize::try_from(end).unwrap_or(usize::MAX));
            part.written.truncate(end);
        }
        if size == 0 {
            state.scattered = None;
        }
        if let Some(scattered) = &mut state.scattered {
            scattered.truncate(size);
        }
        state.size = size;
        self.modified(&mut state);
        self.abort(&state.key, replaced).await;
        Ok(())
    }

    /// Makes all earlier writes durable.
    ///
    /// # Errors
    /// The errors of the store. Everything written since the last commit is then lost.
    pub async fn commit(&self) -> Result<(), FileError> {
        let mut state = self.state.lock().await;
        state.check()?;
        self.commit_locked(&mut state).await
    }

    /// Whether the file holds memory, has not been written for a while, and is not in use now.
    pub fn is_idle_with_parts(&self) -> bool {
        self.state.try_lock().is_ok_and(|state| state.is_idle_with_parts())
    }

    /// Commits the file if it is still idle. Never waits for other users of the file, because they may be waiting for
    /// memory.
    ///
    /// # Errors
    /// The errors of `commit`.
    pub async fn commit_if_idle(&self) -> Result<(), FileError> {
        match self.state.try_lock() {
            Ok(mut state) if state.is_idle_with_parts() => self.commit_locked(&mut state).await,
            _ => Ok(()),
        }
    }

    /// Switches to the version that other clients have stored in the meantime, unless there are uncommitted changes.
    /// Called when the file is opened again, so that a reader sees everything written before it opened the file.
    ///
    /// # Errors
    /// `NotFound`.
    pub async fn refresh(&self, stored: impl Future<Output = Result<Found, FileError>>) -> Result<(), FileError> {
        let mut state = self.state.lock().await;
        state.check()?;
        if state.is_written || state.has_new_attributes {
            return Ok(());
        }
        let Found { attributes, size, etag } = stored.await?;
        (state.size, state.stored_end, state.attributes) = (size, size, attributes.clone());
        (state.stored, state.stored_attributes) = (Some(StoredVersion { etag, size }), attributes);
        self.show(&state);
        Ok(())
    }

    /// Commits the file and keeps others from using it, so that its key can be changed.
    ///
    /// # Errors
    /// The errors of `commit`.
    pub async fn hold(&self) -> Result<HeldFile<'_>, FileError> {
        let mut state = self.state.lock().await;
        if state.failed.is_none() {
            self.commit_locked(&mut state).await?;
        }
        Ok(HeldFile { config: &self.config, state })
    }

    /// Discards uncommitted writes and releases their memory.
    pub async fn discard(&self) {
        let mut state = self.state.lock().await;
        state.drop_parts();
        (state.is_written, state.has_new_attributes) = (false, false);
        let upload = state.upload.take();
        self.abort(&state.key, upload).await;
    }

    /// Reserves memory for one more part. If the budget is exhausted, may switch the file to pages (`scattered`)
    /// instead.
    async fn reserve_part(&self, state: &mut State, index: u32) -> Result<(), FileError> {
        let mut reservation = self.config.buffer.try_reserve(self.config.part_size);
        if reservation.is_none() {
            state.scattered = ScatteredWrites::of(&mut state.buffered, self.config.part_size);
            if state.scattered.is_some() {
                return Ok(());
            }
            if !state.buffered.is_empty() {
                self.commit_locked(state).await?;
            }
        }
        let reservation = match reservation.take() {
            Some(reservation) => reservation,
            None => self.reserve_with_nothing_held().await,
        };
        state.buffered.insert(index, Part { data: Vec::new(), written: Extents::default(), reservation });
        Ok(())
    }

    /// Writes into pages. If no memory is left for pages, commits the file and returns `false` without writing `data`.
    async fn write_scattered(&self, state: &mut State, offset: u64, data: &[u8]) -> Result<bool, FileError> {
        let range = offset..offset + data.len() as u64;
        while let Some(scattered) = &mut state.scattered {
            if scattered.has_room(&range) {
                scattered.write(offset, data);
                return Ok(true);
            }
            match self.config.buffer.try_reserve(self.config.part_size) {
                Some(reservation) => scattered.add(reservation),
                None => self.commit_locked(state).await?,
            }
        }
        Ok(false)
    }

    /// Reserves memory for a part of a file that has no other buffered part.
    async fn reserve_with_nothing_held(&self) -> Reservation {
        if let Some(reservation) = self.config.buffer.try_reserve(self.config.part_size) {
            return reservation;
        }
        (self.config.on_pressure)();
        self.config.buffer.reserve(self.config.part_size).await
    }

    fn touches_sealed(&self, state: &State, range: &Range<u64>) -> bool {
        let Some(upload) = &state.upload else { return false };
        let first = (range.start / self.config.part_size) as u32;
        let behind = range.end.div_ceil(self.config.part_size) as u32;
        behind > first && upload.sealed.range(first..behind).next().is_some()
    }

    /// Sends a part that is completely written.
    async fn seal(&self, state: &mut State, index: u32) -> Result<(), FileError> {
        self.begin_upload(state).await?;
        if let Some(part) = state.buffered.remove(&index) {
            self.send(state, index, part);
        }
        Ok(())
    }

    async fn begin_upload(&self, state: &mut State) -> Result<(), FileError> {
        if state.upload.is_none() {
            let metadata = state.attributes.metadata()?;
            let begun = self.config.client.begin_upload((&self.config.bucket, &state.key), &metadata).await;
            let id = begun.map_err(|error| state.fail(error))?;
            state.upload = Some(Upload { id, metadata, sealed: BTreeMap::new(), failed: Arc::default() });
        }
        Ok(())
    }

    /// Sends a part in the background. Its memory is released when the request ends.
    fn send(&self, state: &mut State, index: u32, part: Part) {
        let Some(upload) = &mut state.upload else { return };
        let (client, bucket, key) = (self.config.client.clone(), Arc::clone(&self.config.bucket), state.key.clone());
        let (id, failed) = (upload.id.clone(), Arc::clone(&upload.failed));
        let Part { data, reservation, .. } = part;
        let task = tokio::spawn(async move {
            let sent = client.upload_part((&bucket, &key), &id, index + 1, Bytes::from(data)).await;
            drop(reservation);
            sent.inspect_err(|error| drop(failed.set(error.clone())))
        });
        upload.sealed.insert(index, task);
    }

    async fn commit_locked(&self, state: &mut State) -> Result<(), FileError> {
        if !state.is_written && !state.has_new_attributes {
            return Ok(());
        }
        // Mark the file as failed until the commit ends. The commit removes parts from `state`. If this future is
        // dropped before the commit ends, those parts are lost, so the file must remain failed.
        state.failed = Some(FileError::Failed("storing the file was interrupted".to_owned()));
        // Read `is_written` before the commit, because a failure resets the flag.
        let is_written = state.is_written;
        let outcome = match is_written {
            false => self.commit_attributes(state).await,
            true if state.upload.is_none() && state.scattered.is_none() && state.size <= self.config.part_size => {
                self.commit_whole(state).await
            }
            true => self.commit_parts(state).await,
        };
        match outcome {
            Ok(etag) => {
                state.failed = None;
                state.stored = Some(StoredVersion { etag, size: state.size });
                (state.stored_end, state.stored_attributes) = (state.size, state.attributes.clone());
                (state.is_written, state.has_new_attributes) = (false, false);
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
        let metadata = state.attributes.metadata()?;
        self.config.client.set_metadata(&self.config.bucket, &state.key, &metadata).await
    }

    /// Stores a small file with one request.
    async fn commit_whole(&self, state: &mut State) -> Result<String, FileError> {
        let metadata = state.attributes.metadata()?;
        let part = match state.buffered.remove(&0) {
            Some(part) => Some(part),
            None if state.size == 0 => None,
            None => Some(self.empty_part().await),
        };
        let target = (&*self.config.bucket, state.key.as_str());
        let Some(part) = part else { return self.config.client.put(target, &metadata, Bytes::new(), None).await };
        let Part { data, reservation, .. } = self.completed(state, 0, part).await?;
        let stored = self.config.client.put(target, &metadata, Bytes::from(data), None).await;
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
        let mut etag = self.config.client.complete_upload(target, &id, named).await?;
        state.upload = None;
        let current = state.attributes.metadata()?;
        if current != metadata {
            etag = self.config.client.set_metadata(target.0, &state.key, &current).await?;
        }
        Ok(etag)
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

    /// Copies the stored bytes of `range` into `bytes`. If the stored bytes end before `range` does, the rest of
    /// `bytes` is left unchanged.
    async fn fill(&self, state: &State, range: Range<u64>, bytes: &mut [u8]) -> Result<(), FileError> {
        let end = range.end.min(state.stored_end);
        if let Some(stored) = state.stored.as_ref().filter(|_| range.start < end) {
            let read = self.read_stored(&state.key, stored, range.start..end).await?;
            bytes[..read.len()].copy_from_slice(&read);
        }
        Ok(())
    }

    async fn read_stored(&self, key: &str, stored: &StoredVersion, range: Range<u64>) -> Result<Bytes, FileError> {
        self.config.cache.reader(&self.config.client, (&self.config.bucket, key), stored).read(range).await
    }

    /// Continues with the new version that another client has stored since the file was opened.
    async fn read_changed(&self, range: Range<u64>) -> Result<Bytes, FileError> {
        let (key, stored) = {
            let mut state = self.state.lock().await;
            let head = self.config.client.head(&self.config.bucket, &state.key).await?;
            let stored = StoredVersion { etag: head.etag, size: head.size };
            if !state.is_written {
                (state.size, state.stored_end) = (stored.size, stored.size);
                state.stored = Some(stored.clone());
                self.show(&state);
            }
            (state.key.clone(), stored)
        };
        let range = range.start..range.end.min(stored.size);
        if range.is_empty() { Ok(Bytes::new()) } else { self.read_stored(&key, &stored, range).await }
    }

    /// Marks the file as failed, discards its uncommitted writes and aborts its upload.
    async fn give_up(&self, state: &mut State, error: FileError) -> FileError {
        let upload = state.upload.take();
        let error = state.fail(error);
        self.abort(&state.key, upload).await;
        error
    }

    /// Aborts an upload. The parts that were already sent are lost.
    async fn abort(&self, key: &str, upload: Option<Upload>) {
        let Some(mut upload) = upload else { return };
        upload.sealed.values().for_each(JoinHandle::abort);
        for sent in upload.sealed.values_mut() {
            drop(sent.await); // wait until the task has ended: it then sends nothing and holds no memory
        }
        let id = upload.id.clone();
        let ending = self.config.client.abort_upload((&self.config.bucket, key), &id);
        if !matches!(tokio::time::timeout(ABORT_DEADLINE, ending).await, Ok(Ok(()))) {
            tracing::debug!(key, "an upload was not aborted; a lifecycle rule can remove it");
        }
    }
}

impl State {
    /// Returns the recorded error if the file has failed.
    fn check(&mut self) -> Result<(), FileError> {
        match self.failed.clone() {
            None => Ok(()),
            // Call `fail` again to release any parts that a cancelled commit left behind.
            Some(error) => Err(self.fail(error)),
        }
    }

    fn is_idle_with_parts(&self) -> bool {
        self.failed.is_none() && self.has_parts() && self.written_at.elapsed() >= IDLE_AFTER
    }

    /// Whether the file has buffered parts or pages in memory.
    fn has_parts(&self) -> bool {
        !self.buffered.is_empty() || self.scattered.is_some()
    }

    fn drop_parts(&mut self) {
        self.buffered.clear();
        self.scattered = None;
    }

    /// Records the error and discards uncommitted writes.
    fn fail(&mut self, error: FileError) -> FileError {
        self.drop_parts();
        self.upload = None;
        (self.is_written, self.has_new_attributes) = (false, false);
        self.failed = Some(error.clone());
        error
    }
}

#[cfg(test)]
mod tests;
