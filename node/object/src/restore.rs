//! Restores a write that lost a conflict: its bytes are written again under the same key (docs/adr/0224).
//!
//! Invariants: the new write is encrypted at least as strongly as the write that lost; a failure changes nothing.

use meridian_index::{Attributes, Condition, EncryptionMethod, queries};
use meridian_types::limits::OBJECT_SIZE_MAX;
use meridian_types::{BucketName, ObjectKey, Stamp};

use crate::checksum::{ALGORITHM_DEFAULT, computed_checksum};
use crate::read_row::{index_error, read_row};
use crate::{ObjectError, Objects, PutOutcome, PutRequest, RequestedEncryption};

impl Objects {
    /// Restores the write that `loser` identifies by its timestamp and datacenter. The content and the attributes of
    /// that write are stored again as the current object of `key`.
    ///
    /// # Errors
    /// `InvalidArgument` if that write is no longer stored; `Refused` if it is encrypted with a customer's key (SSE-C);
    /// those of `get` and `put`.
    pub async fn restore_loser(
        &self,
        bucket: BucketName,
        key: ObjectKey,
        loser: Stamp,
    ) -> Result<PutOutcome, ObjectError> {
        let inner = &self.inner;
        let id = inner.bucket_for_write(&bucket).await?.id;
        let view = inner.read(inner.partition(id, &key)).await?;
        let kept = queries::kept_loser(&view, (id, &key), loser, inner.clock.wall()).map_err(index_error)?;
        drop(view);
        let Some(row) = kept.and_then(|version| read_row(key.clone(), version)) else {
            let reason = "that write is not kept; `meridian replication conflicts` lists the kept writes".to_owned();
            return Err(ObjectError::InvalidArgument { argument: "id", reason });
        };
        let info = &row.info;
        let data_key = inner.data_key(id, &key, &info.attributes, None)?;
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
            bucket,
            key,
            attributes: Attributes { encryption: None, ..info.attributes.clone() },
            body,
            length: Some(info.size),
            content_md5: None,
            condition: Condition::None,
            finish: Some(finish),
        };
        self.put_up_to(OBJECT_SIZE_MAX, put, encryption).await
    }
}
