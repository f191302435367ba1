//! The content of one open file: the parts that were written, layered over the version in the object store. The file is
//! divided into parts of equal size, as for an S3 multipart upload.
//!
//! ```text
//!   stored version   ░░░░░░░░░░░░░░░░░░░░░░░░░░░░░░░░░░░░░░
//!   buffered parts            ▓▓  ▓                 ▓▓▓▓▓▓▓▓▓▓      in memory, each reserved in the write budget
//!   sealed parts                                              ████  completely written; uploading in the background
//! ```
//!
//! `commit` combines all of this into one new version. The store keeps or copies the ranges that were not written, and
//! gaps in buffered parts are read from the stored version. A small file is stored with one PUT. Bytes of sealed parts
//! can't be read back before the commit, so the file is committed before these bytes are read or changed.
//!
//! Memory for parts comes from one write budget for all files. If the budget is exhausted, a writer first commits its
//! own buffered parts, and then waits. A waiting writer therefore holds no memory that other writers need
//! (`write-budget-holds`). `on_pressure` commits idle and slow files. If a file is written at many different offsets,
//! it buffers small pages instead of whole parts (`scattered`).
//!
//! Invariants:
//! - Reads return the bytes of one stored version and the writes of this file, or fail. Only `refresh` switches to
//!   another version. A commit names the version that it extends (`files-keep-their-version`).
//! - `commit` returns `Ok` only when the store has acknowledged all earlier writes.
//! - The full size of a part stays reserved in the budget until the part has been uploaded.
//! - After a failed upload or a cancelled commit, the uncommitted bytes are discarded, and every later read, write or
//!   commit returns the error.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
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

mod commit;
mod scattered;

use scattered::ScatteredWrites;

/// When other files wait for memory, a file may be committed once this much time has passed since its last write.
/// Without this delay, files that are written at the same time would be committed after each part, and each commit
/// might copy all earlier parts again.
const IDLE_AFTER: Duration = Duration::from_millis(500);
/// The same holds for a file that is written without a pause, once it has needed no new memory for this long. A log
/// file would otherwise keep its part until that is full.
const HELD_MAX: Duration = Duration::from_secs(5);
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
    /// Called when a writer has to wait for memory. The callback commits the files for which that is due.
    pub on_pressure: Arc<dyn Fn() + Send + Sync>,
}

pub struct FileContent {
    config: ContentConfig,
    state: Mutex<State>,
    /// A copy of the size and the attributes, so that reading them does not wait while an upload holds `state`.
    shown: parking_lot::Mutex<Shown>,
    checks_id: bool,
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
    appends: Appends,
    has_new_attributes: bool,
    written_at: Instant,
    ahead: ReadAhead,
    failed: Option<FileError>,
}

/// What is needed to merge appends into the version of another client.
struct Appends {
    /// Whether `append` made all changes of the content since the last commit.
    are_all: bool,
    /// Set during a commit that merges appends: the bytes that follow `stored_end`.
    tail: Bytes,
    /// Set once appends were merged into another client's version: the size of the file before that. The offsets that
    /// programs know refer to the earlier version, so the file accepts only appends until `refresh`.
    merged_size: Option<u64>,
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
    /// Whether the object was still this file's version. If not, the file must not take the object's ETag.
    is_current: bool,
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
        if self.is_current
            && let Some(stored) = &mut state.stored
            && let Ok(head) = self.config.client.head(&self.config.bucket, &state.key).await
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
        (state.stored, state.is_written, state.appends.are_all) = (None, true, false);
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
            appends: Appends { are_all: true, tail: Bytes::new(), merged_size: None },
            has_new_attributes: false,
            written_at: Instant::now(),
            ahead: ReadAhead::default(),
            failed: None,
        };
        let shown = parking_lot::Mutex::new(Shown { size, attributes });
        Self { config, state: Mutex::new(state), shown, checks_id: false }
    }

    /// Makes every commit of writes fail with `Changed` if the object has another file id, even with the same ETag.
    /// That includes the commits that a read, a write or a truncation causes.
    #[must_use]
    pub fn checking_id(self) -> Self {
        Self { checks_id: true, ..self }
    }

    /// The size in bytes, including uncommitted bytes.
    pub fn size(&self) -> u64 {
        self.shown.lock().size
    }

    pub fn attributes(&self) -> FileAttributes {
        self.shown.lock().attributes.clone()
    }

    /// The version that was opened or last committed. `None` before the first commit of a new file.
    pub async fn stored(&self) -> Option<Found> {
        let state = self.state.lock().await;
        let StoredVersion { etag, size } = state.stored.clone()?;
        Some(Found { attributes: state.stored_attributes.clone(), size, etag })
    }

    fn show(&self, state: &State) {
        *self.shown.lock() = Shown { size: state.shown_size(), attributes: state.attributes.clone() };
    }

    /// Whether there is anything to commit.
    pub async fn is_dirty(&self) -> bool {
        let state = self.state.lock().await;
        state.is_written || state.has_new_attributes
    }

    /// Whether the next commit stores bytes, and not only attributes.
    pub async fn is_written(&self) -> bool {
        self.state.lock().await.is_written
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
    /// `Changed` if another client has replaced the file, and the bytes are not cached. The errors of reads from the
    /// store, or the error of an earlier failed write.
    pub async fn read(&self, offset: u64, length: u64) -> Result<Bytes, FileError> {
        let mut state = self.state.lock().await;
        state.check_offsets()?;
        let range = offset..offset.saturating_add(length).min(state.size);
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        if self.touches_sealed(&state, &range) {
            self.commit_locked(&mut state).await?;
        }
        if let Some(stored) = state.stored.as_ref().filter(|_| range.end < state.stored_end) {
            let reader = self.config.cache.reader(&self.config.client, &self.config.bucket, &state.key, stored);
            reader.read_ahead(&mut state.ahead, range.clone());
        }
        if !state.has_parts() && range.end <= state.stored_end {
            let (key, stored) = (state.key.clone(), state.stored.clone());
            let Some(stored) = stored else { return Ok(Bytes::new()) };
            drop(state); // unlock, so that other readers need not wait for the store
            return self.read_stored(&key, &stored, range).await;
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
        state.check_offsets()?;
        self.write_locked(&mut state, Some(offset), data).await
    }

    /// Writes `data` after the last byte of the file. If another client writes the file before the commit, the commit
    /// appends the bytes to that client's version.
    ///
    /// # Errors
    /// The errors of `write`.
    pub async fn append(&self, data: &[u8]) -> Result<(), FileError> {
        let mut state = self.state.lock().await;
        self.write_locked(&mut state, None, data).await
    }

    /// Appends if `offset` is `None`.
    async fn write_locked(&self, state: &mut State, offset: Option<u64>, data: &[u8]) -> Result<(), FileError> {
        let (is_append, offset) = (offset.is_none(), offset.unwrap_or(state.size));
        let part_size = self.config.part_size;
        let end = offset.checked_add(data.len() as u64).ok_or(FileError::TooLarge)?;
        if end.div_ceil(part_size) > u64::from(PART_NUMBER_MAX) {
            return Err(FileError::TooLarge);
        }
        state.check()?;
        if let Some(error) = state.upload.as_ref().and_then(|upload| upload.failed.get().cloned()) {
            return Err(self.give_up(state, error).await); // fail early, before more parts are written
        }
        state.appends.are_all &= is_append;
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
                if is_append && state.size != at {
                    // The file was committed to free memory, and that commit has merged it into a longer version.
                    state.buffered.remove(&index);
                    at = state.size;
                    continue;
                }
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
            state.appends.are_all &= is_append; // a commit within this write resets the flag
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
        shown.size = state.shown_size();
        shown.attributes.note_write(now_ns);
    }

    /// Changes the size; new bytes are zero.
    ///
    /// # Errors
    /// The errors of `commit`.
    pub async fn truncate(&self, size: u64) -> Result<(), FileError> {
        let mut state = self.state.lock().await;
        state.check_offsets()?;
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
        (state.size, state.appends.are_all) = (size, false);
        self.modified(&mut state);
        self.abort(&state.key, replaced).await;
        Ok(())
    }

    /// Makes all earlier writes durable.
    ///
    /// # Errors
    /// `Changed` if another client has replaced or deleted the file, and the writes can't be merged. The errors of the
    /// store. Everything written since the last commit is then lost.
    pub async fn commit(&self) -> Result<(), FileError> {
        let mut state = self.state.lock().await;
        state.check()?;
        self.commit_locked(&mut state).await
    }

    /// Whether the file should give its memory to waiting writers (`IDLE_AFTER`, `HELD_MAX`), and is not in use now.
    pub fn is_commit_due(&self) -> bool {
        self.state.try_lock().is_ok_and(|state| state.is_commit_due())
    }

    /// Commits the file if that is still due. Never waits for other users of the file, because they may be waiting
    /// for memory.
    ///
    /// # Errors
    /// The errors of `commit`.
    pub async fn commit_if_due(&self) -> Result<(), FileError> {
        match self.state.try_lock() {
            Ok(mut state) if state.is_commit_due() => self.commit_locked(&mut state).await,
            _ => Ok(()),
        }
    }

    /// Switches to the version that other clients have stored in the meantime. Called when the file is opened again or
    /// locked, so that a reader sees everything written before. `stored` looks the file up. Uncommitted appends are
    /// committed first. With other uncommitted changes, the file stays as it is.
    ///
    /// # Errors
    /// `Changed` if there is another version and `may_switch` is false; `NotFound`; the errors of `commit`.
    pub async fn refresh<F: Future<Output = Result<Found, FileError>>>(
        &self,
        stored: impl Fn() -> F,
        may_switch: bool,
    ) -> Result<(), FileError> {
        let mut state = self.state.lock().await;
        state.check()?;
        if state.has_new_attributes || (state.is_written && !state.appends.are_all) {
            return Ok(());
        }
        let mut found = stored().await?;
        let is_same = state.appends.merged_size.is_none() && state.etag() == Some(found.etag.as_str());
        if !is_same && !may_switch {
            return Err(FileError::Changed);
        }
        if state.is_written {
            if is_same {
                return Ok(());
            }
            self.commit_locked(&mut state).await?;
            found = stored().await?;
        }
        let Found { attributes, size, etag } = found;
        (state.size, state.stored_end, state.attributes) = (size, size, attributes.clone());
        (state.stored, state.stored_attributes) = (Some(StoredVersion { etag, size }), attributes);
        state.appends.merged_size = None;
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
        let is_current = match self.config.client.head(&self.config.bucket, &state.key).await {
            Ok(head) => state.etag() == Some(head.etag.as_str()),
            Err(FileError::NotFound) => false,
            Err(error) => return Err(error),
        };
        Ok(HeldFile { config: &self.config, state, is_current })
    }

    /// Discards uncommitted writes, and makes every later read, write and commit fail with `error`.
    pub async fn fail(&self, error: FileError) {
        self.give_up(&mut *self.state.lock().await, error).await;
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
            let target = (&*self.config.bucket, state.key.as_str());
            let purpose = (state.stored.is_some(), self.is_worth_keeping(state.stored_end));
            let begun = self.config.client.begin_upload(target, &metadata, purpose).await;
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
        let task = meridian_env::spawn(async move {
            let sent = client.upload_part((&bucket, &key), &id, index + 1, Bytes::from(data)).await;
            drop(reservation);
            sent.inspect_err(|error| drop(failed.set(error.clone())))
        });
        upload.sealed.insert(index, task);
    }

    /// Copies the stored bytes of `range`, and the `tail` that follows them, into `bytes`. If they end before `range`
    /// does, the rest of `bytes` is left unchanged.
    async fn fill(&self, state: &State, range: Range<u64>, bytes: &mut [u8]) -> Result<(), FileError> {
        let end = range.end.min(state.stored_end);
        if let Some(stored) = state.stored.as_ref().filter(|_| range.start < end) {
            let read = self.read_stored(&state.key, stored, range.start..end).await?;
            bytes[..read.len()].copy_from_slice(&read);
        }
        let (from, to) =
            (range.start.max(state.stored_end), range.end.min(state.stored_end + state.appends.tail.len() as u64));
        if from < to {
            let piece = &state.appends.tail[(from - state.stored_end) as usize..(to - state.stored_end) as usize];
            bytes[(from - range.start) as usize..][..piece.len()].copy_from_slice(piece);
        }
        Ok(())
    }

    async fn read_stored(&self, key: &str, stored: &StoredVersion, range: Range<u64>) -> Result<Bytes, FileError> {
        self.config.cache.reader(&self.config.client, &self.config.bucket, key, stored).read(range).await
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
        let ending = self.config.client.abort_upload(&self.config.bucket, key, &id);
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

    /// Like `check`, for an operation that names offsets.
    fn check_offsets(&mut self) -> Result<(), FileError> {
        self.check()?;
        if self.appends.merged_size.is_some() { Err(FileError::Changed) } else { Ok(()) }
    }

    /// A merge never makes the file appear shorter. A reader would take that for the end of its version.
    fn shown_size(&self) -> u64 {
        self.size.max(self.appends.merged_size.unwrap_or_default())
    }

    fn etag(&self) -> Option<&str> {
        self.stored.as_ref().map(|stored| stored.etag.as_str())
    }

    fn is_commit_due(&self) -> bool {
        let pages = self.scattered.iter().flat_map(ScatteredWrites::reservations);
        let held = self.buffered.values().map(|part| &part.reservation).chain(pages);
        let Some(granted_at) = held.map(|reservation| reservation.granted_at).max() else { return false };
        self.failed.is_none() && (self.written_at.elapsed() >= IDLE_AFTER || granted_at.elapsed() >= HELD_MAX)
    }

    /// Whether the file has buffered parts or pages in memory.
    fn has_parts(&self) -> bool {
        !self.buffered.is_empty() || self.scattered.is_some()
    }

    fn drop_parts(&mut self) {
        self.buffered.clear();
        self.scattered = None;
        self.appends.tail = Bytes::new();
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
