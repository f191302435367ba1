//! An upload that keeps the bytes of a large object while an import copies it. Without a row, the first bytes would be
//! swept after `timing.write_ms_max` (horizon-before-sweep).

use meridian_chunks::UncommittedChunks;
use meridian_index::{Attributes, BucketRow, Outcome, Part, UploadOperation, UploadOutcome};
use meridian_rows::{ObjectError, refusal, unexpected};
use meridian_types::limits::{CHUNK_SIZE_MAX, PART_NUMBER_MAX};
use meridian_types::{ObjectKey, Timestamp, UploadId};

use super::new_upload_id;
use crate::objects::Objects;
use crate::{CopiedBody, ListUploadsRequest};

/// A smaller object needs no upload.
const PART_BYTES_MIN: u64 = 32 << 20;
/// The user metadata that marks such an upload. Its value is the ETag of the object.
const MARK: &str = "meridian-import";
/// The most uploads of a key among which those of interrupted imports are searched.
const LEFTOVERS_MAX: usize = 100;

/// Dropping it aborts the upload in the background, unless `ended` was called.
pub struct ImportUpload {
    objects: Objects,
    bucket: BucketRow,
    key: ObjectKey,
    etag: String,
    id: UploadId,
    is_open: bool,
    part_bytes: u64,
    parts: u16,
}

impl ImportUpload {
    /// `None` for an object that is too small to need one. The upload is created with its first part.
    pub fn of(objects: &Objects, bucket: &BucketRow, key: &ObjectKey, body: &CopiedBody) -> Option<Self> {
        let part_bytes = body.size.div_ceil(u64::from(PART_NUMBER_MAX) - 1).next_multiple_of(CHUNK_SIZE_MAX as u64);
        (body.size > PART_BYTES_MIN).then(|| Self {
            objects: objects.clone(),
            bucket: bucket.clone(),
            key: key.clone(),
            etag: body.etag.clone(),
            id: new_upload_id(objects.rows.datacenter(), objects.rows.wall()),
            is_open: false,
            part_bytes: part_bytes.max(PART_BYTES_MIN),
            parts: 0,
        })
    }

    pub fn id(&self) -> UploadId {
        self.id
    }

    /// The least size of each part but the last. It is a multiple of the size of a chunk.
    pub(in crate::objects) fn part_bytes(&self) -> u64 {
        self.part_bytes
    }

    /// Commits chunks with `size` bytes as the next part. `attributes` are those of the object.
    pub(in crate::objects) async fn add_part(
        &mut self,
        attributes: &Attributes,
        size: u64,
        chunks: UncommittedChunks,
    ) -> Result<(), ObjectError> {
        if !std::mem::replace(&mut self.is_open, true) {
            self.create(attributes.clone()).await?;
        }
        self.parts += 1;
        let (stored, chunks) = (self.objects.rows.wall(), chunks.release());
        // No client can complete the upload, because this is no MD5.
        let part = Part { size, etag: MARK.to_owned(), chunks, stored, checksums: Vec::new() };
        self.objects.uploads().commit_part(&self.bucket, self.key.clone(), self.id, self.parts, part).await
    }

    fn mark(&self) -> (String, String) {
        (MARK.to_owned(), self.etag.clone())
    }

    async fn create(&self, mut attributes: Attributes) -> Result<(), ObjectError> {
        attributes.user_metadata = vec![self.mark()];
        let (rows, bucket, key) = (&self.objects.rows, self.bucket.id, self.key.clone());
        let (partition, initiated) = (rows.partition(bucket, &key), rows.wall());
        let operation = UploadOperation::Create { bucket, key, upload: self.id, attributes, initiated, checksum: None };
        match rows.propose(partition, operation, Timestamp::ZERO).await.outcome? {
            Outcome::Upload(UploadOutcome::Created) => Ok(()),
            outcome => Err(refusal(&outcome, &self.bucket.name).unwrap_or_else(|| unexpected("a create", &outcome))),
        }
    }

    /// Call this when the object is committed, which has ended the upload. Aborts the uploads that were left by nodes
    /// that failed while they copied the same object.
    pub async fn ended(mut self) {
        self.is_open = false;
        let (uploads, bucket) = (self.objects.uploads(), &self.bucket.name);
        let request = ListUploadsRequest {
            bucket: bucket.clone(),
            prefix: self.key.to_string(),
            delimiter: None,
            after_key: None,
            after_upload: None,
            limit: LEFTOVERS_MAX,
        };
        let Ok(page) = uploads.list_uploads(request).await else { return };
        for other in page.uploads {
            if other.key == self.key && other.attributes.user_metadata == [self.mark()] {
                abort(&self.objects, &self.bucket, &self.key, other.upload).await;
            }
        }
    }
}

impl Drop for ImportUpload {
    /// The import may still be committed. The partition then applies only the first of the two.
    fn drop(&mut self) {
        if self.is_open && tokio::runtime::Handle::try_current().is_ok() {
            let (objects, bucket, key, id) = (self.objects.clone(), self.bucket.clone(), self.key.clone(), self.id);
            meridian_env::spawn(async move { abort(&objects, &bucket, &key, id).await });
        }
    }
}

async fn abort(objects: &Objects, bucket: &BucketRow, key: &ObjectKey, upload: UploadId) {
    if let Err(error) = objects.uploads().abort_upload(&bucket.name, key, upload).await {
        tracing::info!(bucket = %bucket.name, %key, %upload, %error, "the upload of an import was not aborted");
    }
}
