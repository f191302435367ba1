//! The read-only bucket name `BUCKET--at-MOMENT` (docs/design/forks.md).
//!
//! Invariant: only `bucket_or_past` returns a row for such a name. Every other look-up ends in `missing`, so a write or
//! a change of a setting is refused without a check of its own.

use std::sync::Arc;

use meridian_boxed::boxed;
use meridian_index::BucketRow;
use meridian_rows::{ObjectError, RefusalCode, meta_error};
use meridian_types::{BucketName, PartitionId};

use super::Buckets;

impl Buckets {
    /// Like `head_bucket`, for a read. For `BUCKET--at-MOMENT`, returns the present row of `BUCKET` under that name
    /// (see `BucketRow::past_name`). The moment is not checked, so that the caller can be authorised first.
    ///
    /// # Errors
    /// `NoSuchBucket`, `Unavailable`.
    pub async fn bucket_or_past(&self, name: &BucketName) -> Result<Arc<BucketRow>, ObjectError> {
        match name.split_past() {
            None => self.bucket_row(name).await,
            Some((bucket, _)) => self.past_row(name, bucket).await,
        }
    }

    #[boxed]
    async fn past_row(&self, name: &BucketName, bucket: &str) -> Result<Arc<BucketRow>, ObjectError> {
        let meta = self.rows.meta();
        let applied = meta.is_current(PartitionId::CATALOG).then(|| meta.applied(PartitionId::CATALOG));
        let applied = applied.transpose().map_err(meta_error)?;
        if let Some(row) = applied.and_then(|applied| self.node.past_cache.get(applied, name)) {
            return self.rows.trace().bind_bucket(&row).map(|()| row);
        }
        match self.bucket_row(name).await {
            Err(ObjectError::Refused { .. }) => {}
            other => return other, // the own name of a fork can have this form
        }
        let bucket: BucketName = bucket.parse().map_err(|_| ObjectError::NoSuchBucket(name.clone()))?;
        let present = self.bucket_row(&bucket).await?;
        let row = Arc::new(BucketRow { name: name.clone(), ..BucketRow::clone(&present) });
        if let Some(applied) = applied {
            self.node.past_cache.remember(applied, &row);
        }
        self.rows.trace().bind_bucket(&row).map(|()| row)
    }
}

/// The error for a name that no bucket has.
pub(super) fn missing(name: &BucketName) -> ObjectError {
    let Some((bucket, moment)) = name.split_past() else { return ObjectError::NoSuchBucket(name.clone()) };
    let message = format!(
        "{name} is read-only and has no settings: use {bucket}, or make a writable copy with `meridian bucket fork \
         {bucket} NEW --at {moment}`"
    );
    ObjectError::Refused { code: RefusalCode::AccessDenied, message }
}

/// # Errors
/// `Refused` for a name that a new bucket must not have.
pub fn check_new_name(name: &BucketName) -> Result<(), ObjectError> {
    let Some(part) = name.reserved_part() else { return Ok(()) };
    let message = format!("`{part}` is reserved in the names of buckets: choose another name than {name}");
    Err(ObjectError::Refused { code: RefusalCode::InvalidBucketName, message })
}
