//! Restores a write that lost a conflict: its bytes are written again under the same key (docs/design/consistency.md).
//!
//! Invariants: the new write is encrypted at least as strongly as the write that lost; a failure changes nothing; the
//! new write replaces only the object that was current when the restore began (`derived-follows-read`). A deleted
//! key has no such object, and gets an ordinary write.

use meridian_boxed::boxed;
use meridian_index::{
    Attributes, BucketRow, Capability, Condition, EncryptionMethod, ObjectOperation, Outcome, Refusal, query,
};
use meridian_rows::{FailedCondition, ObjectError};
use meridian_types::limits::OBJECT_SIZE_MAX;
use meridian_types::{BucketId, BucketName, ObjectKey, Stamp, Timestamp};

use super::Objects;
use super::put::{PutOutcome, PutRequest, Staged, stored_version};
use super::read_row::{ReadRow, read_row};
use super::version::shown_version;
use crate::checksum::{ALGORITHM_DEFAULT, computed_checksum};
use crate::encryption::RequestedEncryption;

impl Objects {
    /// Restores the write that `loser` identifies by its timestamp and datacenter. The content and the attributes of
    /// that write are stored again as the current object of `key`.
    ///
    /// # Errors
    /// `InvalidArgument` if that write is no longer stored; `Refused` if it is encrypted with a customer's key (SSE-C);
    /// `PreconditionFailed` if the key is written meanwhile; those of `get` and `put`.
    #[boxed]
    pub async fn reinstate_loser(
        &self,
        bucket: BucketName,
        key: ObjectKey,
        loser: Stamp,
    ) -> Result<PutOutcome, ObjectError> {
        let bucket = self.bucket_for_write(&bucket, Capability::Write).await?;
        let partition = self.rows.partition(bucket.id, &key);
        let kept = query::KeptLoser { bucket: bucket.id, key: key.clone(), loser, now: self.rows.wall() };
        let (kept, current) =
            self.rows.query(partition, (kept, query::Object { bucket: bucket.id, key: key.clone() })).await?;
        let Some(row) = kept.and_then(|version| read_row(key.clone(), version)) else {
            let reason = "that write is not kept; `meridian replication conflicts` lists the kept writes".to_owned();
            return Err(ObjectError::InvalidArgument { argument: "id", reason });
        };
        let attributes = row.info.attributes_to_keep();
        let Staged { key, body, .. } =
            self.stage_again(bucket.id, &row, (&*bucket, key), attributes, Condition::None).await?;
        let (etag, size, checksums) = (body.etag.clone(), body.size, body.checksums.clone());
        let encryption = body.attributes.encryption.clone();
        let (chunks, mode) = (self.parts.chunks.uncommitted(body.chunks.clone()), bucket.settings.version_mode());
        let operation = match current.map(|current| current.stamp) {
            None => ObjectOperation::Put { bucket: bucket.id, key, mode, body, condition: Condition::Absent },
            // A derived write could lose against an eviction in another datacenter.
            Some(read) if bucket.kind().traits().is_cache => {
                let condition = Condition::Matches(meridian_index::Wanted::stamped(read));
                ObjectOperation::Put { bucket: bucket.id, key, mode, body, condition }
            }
            Some(read) => ObjectOperation::ReplaceRead { bucket: bucket.id, key, mode, body: Box::new(body), read },
        };
        let (stamp, version, replaced) = match self.commit(partition, operation, chunks, Timestamp::ZERO).await? {
            Outcome::Refused(Refusal::PreconditionFailed) => {
                Err(ObjectError::PreconditionFailed(FailedCondition::WrittenMeanwhile))
            }
            outcome => stored_version(outcome, &bucket),
        }?;
        Ok(PutOutcome { etag, stamp, version: shown_version(&bucket, version), size, checksums, replaced, encryption })
    }

    /// Stores the bytes of `row`, an object of the bucket `from`, a second time for the key `key` of `bucket`. The copy
    /// is encrypted in the same way as the object.
    pub(super) async fn stage_again(
        &self,
        from: BucketId,
        row: &ReadRow,
        (bucket, key): (&BucketRow, ObjectKey),
        attributes: Attributes,
        condition: Condition,
    ) -> Result<Staged, ObjectError> {
        let info = &row.info;
        let data_key = self.parts.data_keys.data_key(row.stored_in(from), &info.key, &info.attributes, None).await?;
        let encryption = match info.attributes.encryption.as_deref().map(|encryption| encryption.method.clone()) {
            // SSE-C does not get here: `data_key` has failed without the customer's key.
            None | Some(EncryptionMethod::Customer) => RequestedEncryption::BucketDefault,
            Some(EncryptionMethod::Managed { .. }) => RequestedEncryption::Managed,
            Some(EncryptionMethod::Kms { key_id, context, bucket_key, .. }) => {
                RequestedEncryption::Kms { key_id: Some(key_id), context, bucket_key: Some(bucket_key) }
            }
        };
        let algorithm = info.checksums.first().map_or(ALGORITHM_DEFAULT, |checksum| checksum.algorithm);
        let (body, finish) = computed_checksum(algorithm, row.open(&self.parts.chunks, data_key, 0..info.size).await?);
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
        self.stage(bucket, (OBJECT_SIZE_MAX, false), put, encryption).await
    }
}
