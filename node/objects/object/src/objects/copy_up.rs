//! Stores the bytes of an object of a base, and keeps its ETag and its parts.

use std::ops::Range;
use std::sync::Arc;
use std::task::{Poll, ready};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use md5::{Digest, Md5};
use meridian_chunks::{BodyCipher, BodyStorage, ByteStream, UncommittedChunks};
use meridian_index::{Attributes, BucketRow, Encryption, ObjectBody, PartSize};
use meridian_rows::ObjectError;
use meridian_types::limits::{CHUNK_SIZE_MAX, OBJECT_SIZE_MAX};
use meridian_types::{BucketId, ObjectKey};
use parking_lot::Mutex;

use super::Objects;
use super::head::ObjectInfo;
use super::put::check_md5;
use super::read_row::ReadRow;
use super::upload::ImportUpload;
use crate::checksum::BodyFinish;
use crate::encryption::bucket_default::DefaultMethod;
use crate::encryption::{NewEncryption, RequestedEncryption, invalid_request};
use crate::quotas::Addition;

/// The content of an object of a base, which is called the source here.
pub struct CopiedBody {
    pub attributes: Attributes,
    pub bytes: ByteStream,
    /// How the source encrypts the object. With `None`, the bucket's default applies.
    pub encryption: Option<DefaultMethod>,
    /// The size in bytes.
    pub size: u64,
    /// The ETag at the source, without quotes. It is stored unchanged.
    pub etag: String,
    /// The MD5 of all bytes, if the source reports it.
    pub md5: Option<[u8; 16]>,
    /// Empty unless the object was uploaded in parts.
    pub parts: Vec<PartSize>,
    /// Called after the last byte. Verifies the data, and returns the checksums that the source reports.
    pub finish: BodyFinish,
}

impl Objects {
    /// Chooses the encryption of a new object, and makes its data key.
    ///
    /// # Errors
    /// `Refused` if the KMS key is missing or disabled; `Unavailable`.
    pub async fn new_encryption(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        requested: &RequestedEncryption,
    ) -> Result<Option<NewEncryption>, ObjectError> {
        self.parts.data_keys.new_encryption(bucket, key, requested).await
    }

    /// Seals the data key of an object for the same key in another bucket. `None` for SSE-C.
    ///
    /// # Errors
    /// `Refused` if the KMS key is missing or disabled; `Unavailable`.
    pub async fn sealed_for_bucket(
        &self,
        from: BucketId,
        to: BucketId,
        key: &ObjectKey,
        attributes: &Attributes,
        encryption: &Encryption,
    ) -> Result<Option<Encryption>, ObjectError> {
        self.parts.data_keys.sealed_again(from, to, key, key, attributes, encryption).await
    }

    /// Stores an object of another bucket of this cluster again, encrypted in the same way. The caller must commit the
    /// chunks.
    ///
    /// # Errors
    /// Those of `get` and `put`; `Refused` for SSE-C.
    pub async fn store_copy_of(&self, bucket: &BucketRow, row: ReadRow) -> Result<ObjectBody, ObjectError> {
        let (ObjectInfo { key, size, etag, parts, checksums, .. }, attributes) =
            (row.info.clone(), row.info.attributes_to_keep());
        let requested = RequestedEncryption::like(attributes.encryption.as_deref())?;
        self.parts.quotas.check_quota(bucket, &key, Addition::Object { size }).await?;
        self.mark_if_expiring(bucket, &attributes).await?;
        let data_key = self.parts.data_keys.data_key(row.stored_in(bucket.id), &key, &attributes, None).await?;
        let new = self.parts.data_keys.new_encryption(bucket, &key, &requested).await?;
        let bytes = row.open(&self.parts.chunks, data_key, 0..size).await?;
        let body = CopiedBody {
            attributes,
            bytes,
            encryption: None,
            size,
            etag,
            md5: None,
            parts,
            finish: Box::new(move || Ok(checksums)),
        };
        self.store_copy(bucket, new, body, None).await
    }

    /// Stores the bytes with the encryption `new`, and keeps the ETag and the parts.
    /// The caller must commit the chunks. With `upload`, they belong to its parts until then.
    ///
    /// # Errors
    /// Those of `put`; `Refused` for a lock in a bucket without object lock.
    pub async fn store_copy(
        &self,
        bucket: &BucketRow,
        new: Option<NewEncryption>,
        body: CopiedBody,
        mut upload: Option<&mut ImportUpload>,
    ) -> Result<ObjectBody, ObjectError> {
        let CopiedBody { mut attributes, bytes, size, etag, md5, parts, finish, .. } = body;
        if size > OBJECT_SIZE_MAX {
            return Err(ObjectError::EntityTooLarge { size, size_max: OBJECT_SIZE_MAX });
        }
        attributes.encryption = new.as_ref().map(|new| new.encryption.clone());
        if bucket.settings.object_lock.is_none() {
            let is_retained = attributes.retention.is_some_and(|it| it.until_unix_ms > self.now_unix_ms());
            if is_retained || attributes.legal_hold == Some(true) {
                return Err(invalid_request("it is locked at the source: enable Object Lock for the bucket here"));
            }
            (attributes.retention, attributes.legal_hold) = (None, None);
        }
        // In an encrypted object, the chunks are numbered from the start of their part. So each part is stored as a
        // body of its own. That yields no MD5 of all bytes, but the ETag of a multipart object is none.
        let is_divisible = md5.is_none() && parts.iter().map(|part| part.size).sum::<u64>() == size;
        let parts = if new.is_some() && !is_divisible { Vec::new() } else { parts };
        let bodies: Vec<(u16, u64)> = match new.is_some() && !parts.is_empty() {
            true => parts.iter().map(|part| (part.number, part.size)).collect(),
            false => vec![(0, size)],
        };
        let (storage, trace) = (self.buckets.storage(bucket, &mut attributes).await?, self.rows.trace());
        trace.check_copies(storage.code.other_datacenters())?;
        let storage = BodyStorage { needs_md5: md5.is_some() && upload.is_none(), ..storage };
        let hasher = md5.filter(|_| upload.is_some()).map(|_| Arc::new(Mutex::new(Md5::new())));
        let bytes: ByteStream = match hasher.clone() {
            Some(hasher) => Box::pin(bytes.inspect_ok(move |piece| hasher.lock().update(piece))),
            None => bytes,
        };
        let step = upload.as_ref().map_or(u64::MAX, |upload| upload.part_bytes());
        let (rest, mut slices) = (Arc::new(Mutex::new((bytes, Bytes::new()))), slices(&bodies, step).peekable());
        let (mut chunks, mut loose, mut loose_bytes) = (Vec::new(), Vec::new(), 0);
        while let Some((part, Range { start, end })) = slices.next() {
            // The last slice takes all remaining bytes, so that a transfer that is too long is detected.
            let (is_last, length) = (slices.peek().is_none(), end - start);
            let bytes = next_bytes(Arc::clone(&rest), if is_last { u64::MAX } else { length });
            let chunks_before = (start / CHUNK_SIZE_MAX as u64) as u32;
            let cipher = new.as_ref().map(|new| BodyCipher { chunks_before, ..BodyCipher::new(&new.key, part) });
            let store = &self.parts.chunks;
            let body = store.store_body(storage, bytes, Some(length), OBJECT_SIZE_MAX, cipher, trace.parent()).await?;
            if is_last {
                check_md5(md5, hasher.as_ref().map(|it| it.lock().finalize_reset().into()).or(body.md5))?;
            }
            chunks.extend_from_slice(body.chunks.references());
            loose.push(body.chunks);
            loose_bytes += length;
            if let Some(upload) = upload.as_mut().filter(|_| is_last || loose_bytes >= step) {
                let part = store.uncommitted(loose.drain(..).flat_map(UncommittedChunks::release).collect());
                upload.add_part(&attributes, std::mem::take(&mut loose_bytes), part).await?;
            }
        }
        let checksums = finish()?;
        loose.into_iter().for_each(|chunks| drop(chunks.release()));
        Ok(ObjectBody { size, etag, attributes, chunks, parts, checksums, annotations: None })
    }
}

/// Divides numbered bodies of the given lengths into ranges of at most `step` bytes. An empty body has one range.
fn slices(bodies: &[(u16, u64)], step: u64) -> std::vec::IntoIter<(u16, Range<u64>)> {
    let ranges = |&(part, length): &(u16, u64)| {
        (0..length.max(1))
            .step_by(step as usize)
            .map(move |start| (part, start..length.min(start.saturating_add(step))))
    };
    bodies.iter().flat_map(ranges).collect::<Vec<_>>().into_iter()
}

/// The next `left` bytes of a stream, or fewer at its end. `rest` holds the stream, and the bytes that were read from
/// it and are not used yet.
fn next_bytes(rest: Arc<Mutex<(ByteStream, Bytes)>>, mut left: u64) -> ByteStream {
    Box::pin(futures::stream::poll_fn(move |context| {
        if left == 0 {
            return Poll::Ready(None);
        }
        let mut rest = rest.lock();
        let (body, held) = &mut *rest;
        while held.is_empty() {
            match ready!(body.poll_next_unpin(context)) {
                Some(Ok(piece)) => *held = piece,
                end => return Poll::Ready(end),
            }
        }
        let length = usize::try_from(left).unwrap_or(usize::MAX).min(held.len());
        left -= length as u64;
        Poll::Ready(Some(Ok(held.split_to(length))))
    }))
}
