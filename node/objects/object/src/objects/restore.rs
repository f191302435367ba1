//! Restores a write that lost a conflict: its bytes are written again under the same key (docs/design/consistency.md).
//!
//! Invariants: the new write is encrypted at least as strongly as the write that lost; a failure changes nothing; the
//! new write replaces only the object that was current when the restore began (`derived-follows-read`).

use meridian_index::{Attributes, BucketRow, Condition, EncryptionMethod, Operation, Outcome, queries};
use meridian_types::limits::OBJECT_SIZE_MAX;
use meridian_types::{BucketId, BucketName, ObjectKey, Stamp};

use crate::bytes_in::{ProposedChunks, greatest_stamp};
use crate::checksum::{ALGORITHM_DEFAULT, computed_checksum};
use crate::propose::{DERIVED_LEVEL, refusal, unexpected};
use crate::put::Staged;
use crate::read_row::{ReadRow, index_error, read_row};
use crate::version::shown_version;
use crate::{ObjectError, Objects, PutOutcome, PutRequest, RequestedEncryption};

impl Objects {
    /// Restores the write that `loser` identifies by its timestamp and datacenter. The content and the attributes of
    /// that write are stored again as the current object of `key`.
    ///
    /// # Errors
    /// `InvalidArgument` if that write is no longer stored; `Refused` if it is encrypted with a customer's key (SSE-C);
    /// `PreconditionFailed` if the key is written meanwhile; those of `get` and `put`.
    pub async fn restore_loser(
        &self,
        bucket: BucketName,
        key: ObjectKey,
        loser: Stamp,
    ) -> Result<PutOutcome, ObjectError> {
        let inner = &self.inner;
        let bucket = inner.bucket_for_write(&bucket).await?;
        inner.require_level(DERIVED_LEVEL, "restore a write safely").await?;
        let partition = inner.partition(bucket.id, &key);
        let view = inner.read(partition).await?;
        let kept = queries::kept_loser(&view, (bucket.id, &key), loser, inner.clock.wall()).map_err(index_error)?;
        let read = queries::object(&view, bucket.id, &key).map_err(index_error)?.map(|current| current.stamp);
        drop(view);
        let (Some(row), Some(read)) = (kept.and_then(|version| read_row(key.clone(), version)), read) else {
            let reason = "that write is not kept; `meridian replication conflicts` lists the kept writes".to_owned();
            return Err(ObjectError::InvalidArgument { argument: "id", reason });
        };
        let attributes = row.info.attributes.clone();
        let Staged { key, body, .. } =
            self.stage_again((bucket.id, &row), (&*bucket, key), attributes, Condition::None).await?;
        let (etag, size, checksums) = (body.etag.clone(), body.size, body.checksums.clone());
        let (encryption, seen) = (body.attributes.encryption.clone(), greatest_stamp(&body.chunks));
        let (chunks, mode) = (ProposedChunks::new(inner, body.chunks.clone()), bucket.settings.version_mode());
        let operation = Operation::ReplaceRead { bucket: bucket.id, key, mode, body: Box::new(body), read };
        let proposed = inner.propose(partition, operation, seen).await;
        let error = match proposed.outcome {
            Ok(Outcome::Stored { stamp, version, replaced }) => {
                chunks.committed();
                let version = shown_version(&bucket, version);
                return Ok(PutOutcome { etag, stamp, version, size, checksums, replaced, encryption });
            }
            Ok(Outcome::PreconditionFailed) => ObjectError::PreconditionFailed("the key was written meanwhile"),
            Ok(outcome) => refusal(&outcome, &bucket.name).ok_or_else(|| unexpected("a restore", &outcome))?,
            Err(error) => error,
        };
        if proposed.certain {
            chunks.discard();
        }
        Err(error)
    }

    /// Stores the bytes of `row`, an object of the bucket `from`, a second time for the key `key` of `bucket`. The copy
    /// is encrypted in the same way as the object.
    pub(crate) async fn stage_again(
        &self,
        (from, row): (BucketId, &ReadRow),
        (bucket, key): (&BucketRow, ObjectKey),
        attributes: Attributes,
        condition: Condition,
    ) -> Result<Staged, ObjectError> {
        let (inner, info) = (&self.inner, &row.info);
        let data_key = inner.data_key(from, &info.key, &info.attributes, None)?;
        let encryption = match info.attributes.encryption.as_deref().map(|encryption| encryption.method.clone()) {
            // SSE-C does not get here: `data_key` has failed without the customer's key.
            None | Some(EncryptionMethod::Customer) => RequestedEncryption::BucketDefault,
            Some(EncryptionMethod::Managed { .. }) => RequestedEncryption::Managed,
            Some(EncryptionMethod::Kms { key_id, context, bucket_key, .. }) => {
                RequestedEncryption::Kms { key_id: Some(key_id), context, bucket_key: Some(bucket_key) }
            }
        };
        let algorithm = info.checksums.first().map_or(ALGORITHM_DEFAULT, |checksum| checksum.algorithm);
        let (body, finish) = computed_checksum(algorithm, row.open(inner, data_key, 0..info.size).await?);
        let put = PutRequest {
            bucket: bucket.name.clone(),
            key,
            attributes: Attributes { encryption: None, ..attributes },
            body,
            length: Some(info.size),
            content_md5: None,
            condition,
            finish: Some(finish),
        };
        self.stage(bucket, OBJECT_SIZE_MAX, put, encryption).await
    }
}
