//! Reads the bytes of an object of a cloud drive, from the cache or from the remote, and fills the cache.
//!
//! Invariant: a download continues from the remote if its object is evicted, or if the cached bytes can't be reached.

use super::Drives;
use super::blocks::{BLOCK_BYTES, Check, KnownMd5, SUMMED_BYTES_MAX, Sums};
use super::store::DriveStore;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::Shared;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use meridian_backup::format::{Checksum, Mark, source_of};
use meridian_boxed::boxed;
use meridian_chunks::{ByteStream, StreamError};
use meridian_index::query::Which;
use meridian_index::{BucketRow, DriveStep, ObjectVersion, Operation, PartSize, RemoteCopy};
use meridian_object::{BaseBytes, ReadRow, read_row};
use meridian_rows::ObjectError;
use meridian_types::Timestamp;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// A read waits until an object of up to this size is cached. A larger one is cached in the background.
const AWAITED_BYTES_MAX: u64 = 16 << 20;
/// An object is cached only if this many of its size fit into the cache.
const OBJECTS_IN_CACHE_MIN: u64 = 4;
/// The most objects that a node caches at once. Further reads bypass the cache.
const FILLS_MAX: usize = 32;

/// Completes when an attempt to cache an object has ended. Only a failure of the remote is an error.
pub(crate) type Fill = Shared<oneshot::Receiver<Result<(), String>>>;

pub(crate) struct DriveBytes {
    pub(crate) drives: Drives,
    pub(crate) bucket: BucketRow,
    pub(crate) store: DriveStore,
    pub(crate) row: ReadRow,
    /// `None` for an unconfirmed write.
    pub(crate) copy: Option<RemoteCopy>,
    /// Whether `row` is stored.
    pub(crate) is_recorded: bool,
    /// The stable time when `row` was read. Later writes of other datacenters may be missing here.
    pub(crate) stable: Timestamp,
}

#[boxed]
impl BaseBytes for DriveBytes {
    async fn parts(&self) -> Result<Vec<PartSize>, ObjectError> {
        Ok(self.row.info.parts.clone())
    }

    async fn open(self: Arc<Self>, range: Range<u64>) -> Result<ByteStream, ObjectError> {
        if range.is_empty() {
            return Ok(Box::pin(stream::empty()));
        }
        let (drives, info) = (&self.drives.state, &self.row.info);
        let Some(copy) = self.copy.as_ref().filter(|_| self.row.chunks.is_empty()) else {
            drives.hits.fetch_add(u64::from(self.copy.is_some()), Ordering::Relaxed);
            return self.read_here(&self.row, range).await;
        };
        drives.misses.fetch_add(1, Ordering::Relaxed);
        if let Some(fill) = self.start_fill(copy).filter(|_| info.size <= AWAITED_BYTES_MAX) {
            fill.await.unwrap_or(Ok(())).map_err(ObjectError::unavailable)?;
            let found_at = Instant::now();
            let row = self.row_now().await.and_then(|row| read_row(info.key.clone(), row));
            if let Some(mut row) = row.filter(|row| !row.chunks.is_empty()) {
                row.lease = Some(self.drives.objects.lease_of(self.bucket.id, &row, found_at));
                return self.read_here(&row, range).await;
            }
        }
        Ok(self.read_there(copy, range).await.map_err(ObjectError::unavailable)?.0)
    }
}

impl DriveBytes {
    /// The key's row, if it still has the same content.
    async fn row_now(&self) -> Option<ObjectVersion> {
        let info = &self.row.info;
        let row = self.drives.objects.rows().row(self.bucket.id, &info.key, Which::Current).await.ok()?;
        row.filter(|row| row.body().is_some_and(|body| body.etag == info.etag && body.size == info.size))
    }

    async fn read_here(self: &Arc<Self>, row: &ReadRow, range: Range<u64>) -> Result<ByteStream, ObjectError> {
        let local = match row.open(self.drives.objects.chunks(), None, range.clone()).await {
            Ok(local) => local,
            Err(error) => return self.resume(range).await.ok_or(error),
        };
        let state = (local, range, Some(Arc::clone(self)));
        Ok(Box::pin(stream::try_unfold(state, |(mut source, mut rest, mut this)| async move {
            loop {
                match source.try_next().await {
                    Ok(piece) => {
                        rest.start += piece.as_ref().map_or(0, |piece| piece.len() as u64);
                        return Ok(piece.map(|piece| (piece, (source, rest, this))));
                    }
                    Err(error) => match this.take() {
                        Some(this) => source = this.resume(rest.clone()).await.ok_or(error)?,
                        None => return Err(error),
                    },
                }
            }
        })))
    }

    /// The rest of a download from the remote, if that has the object by now.
    async fn resume(&self, range: Range<u64>) -> Option<ByteStream> {
        let row = self.row_now().await?;
        Some(self.read_there(row.remote_copy()?, range).await.ok()?.0)
    }

    /// Returns when the first block is verified, so that the client gets an error response instead of a broken body.
    async fn read_there(&self, copy: &RemoteCopy, wanted: Range<u64>) -> Result<(ByteStream, Sums), String> {
        let (key, size) = (&self.row.info.key, self.row.info.size);
        let range = wanted.start / BLOCK_BYTES * BLOCK_BYTES..wanted.end.next_multiple_of(BLOCK_BYTES).min(size);
        let (source, headers) = self.store.read(key, &copy.etag, range.clone()).await.map_err(|error| {
            // The object may have changed, which the client's retry must notice.
            self.drives.state.trusted.remove(&(self.bucket.id, key.clone()));
            if let ObjectError::Unavailable { reason, .. } = error { reason } else { error.to_string() }
        })?;
        let is_whole = range == (0..size);
        let is_in_transit = |mark: Mark| mark.source == source_of(&self.bucket) && mark.stamp.timestamp > self.stable;
        if !is_whole
            && copy.sums.is_empty()
            && copy.written_ms.is_none()
            && Mark::of(&headers).is_some_and(is_in_transit)
        {
            let remote = &self.store.drive.remote;
            return Err(format!(
                "the remote {remote} has a write whose checksums have not reached this datacenter: retry later, read \
                 the whole object, or use another region"
            ));
        }
        let written = Checksum::of(&headers).filter(|it| it.size == size).map(|it| KnownMd5::InMetadata(it.md5));
        let md5 = self.store.md5_in(&copy.etag).or(written).filter(|_| copy.sums.is_empty() && is_whole);
        let check = Check { remote: self.store.drive.remote.clone(), range, sums: copy.sums.clone(), md5 };
        let (mut blocks, sums) = check.apply(source, wanted);
        let first = blocks.try_next().await.map_err(|(StreamError::Storage(it) | StreamError::Client(it))| it)?;
        Ok((Box::pin(stream::iter(first.map(Ok)).chain(blocks)), sums))
    }

    /// Begins to cache the object, or joins a running attempt. `None` if the object is not to be cached.
    fn start_fill(self: &Arc<Self>, copy: &RemoteCopy) -> Option<Fill> {
        let (drives, name) = (&self.drives.state, (self.bucket.id, self.row.info.key.clone()));
        let size_max = (self.store.drive.cache_size_bytes / OBJECTS_IN_CACHE_MIN).min(SUMMED_BYTES_MAX);
        if !self.is_recorded || self.row.info.size > size_max {
            return None;
        }
        let (workers, mut fills) = (drives.workers.get()?, drives.fills.lock());
        if fills.contains_key(&name) || fills.len() >= FILLS_MAX {
            return fills.get(&name).cloned();
        }
        let (done, fill) = oneshot::channel();
        let (this, copy, fill) = (Arc::clone(self), copy.clone(), fill.shared());
        fills.insert(name.clone(), fill.clone());
        workers.task("cache an object of a cloud drive", async move {
            let outcome = this.fill(&copy).await;
            this.drives.state.fills.lock().remove(&name);
            done.send(outcome).ok();
        });
        Some(fill)
    }

    async fn fill(&self, copy: &RemoteCopy) -> Result<(), String> {
        let (Self { drives: Drives { objects, .. }, bucket, .. }, info) = (self, &self.row.info);
        let (body, sums) = self.read_there(copy, 0..info.size).await?;
        let mut attributes = info.attributes.clone();
        let chunks = match objects.store_body(bucket, &mut attributes, body, Some(info.size), info.size, None).await {
            Ok(stored) => stored.chunks,
            Err(ObjectError::Body(StreamError::Storage(reason))) => return Err(reason),
            Err(error) => {
                tracing::debug!(%error, "an object of a cloud drive can't be cached");
                return Ok(());
            }
        };

        let step = DriveStep::Fill { chunks: chunks.references().to_vec(), sums: sums.lock().clone() };
        let operation = Operation::Drive { bucket: bucket.id, key: info.key.clone(), read: Some(info.stamp), step };
        // After a failure, the next read tries again.
        objects.commit(objects.rows().partition(bucket.id, &info.key), operation, chunks, Timestamp::ZERO).await.ok();
        Ok(())
    }
}
