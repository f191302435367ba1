//! Limits how long a download may continue after its object was replaced or deleted. A download begins by reading the
//! object's row in the index, which contains the locations of the bytes.
//!
//! When an object is replaced or deleted, its bytes are kept until some time after every datacenter has applied that
//! change (reclaim-after-all-members). The bytes could be deleted before a long download ends, so the download reads
//! the row again from time to time. While the row exists, the download continues without a time limit. After the row is
//! removed, the download ends within `ObjectsConfig::read_grace`.
//!
//! Invariant: no byte is read later than the read grace after the row was last known to exist.

use meridian_index::{VersionId, queries};
use meridian_types::{BucketId, ObjectKey, PartitionId, Stamp};
use tokio::time::Instant;

use crate::ObjectError;
use crate::objects::Inner;
use crate::read_row::index_error;

/// How often a long download checks its row within the read grace.
const CHECKS_IN_GRACE: u32 = 3;

/// Identifies the row that a download reads, and records when that row was last found.
#[derive(Debug, Clone)]
pub(crate) struct ReadLease {
    pub(crate) partition: PartitionId,
    pub(crate) bucket: BucketId,
    pub(crate) key: ObjectKey,
    pub(crate) version: VersionId,
    pub(crate) stamp: Stamp,
    /// When the row was last found. The time is taken just before the index is read.
    pub(crate) found_at: Instant,
    /// The row no longer exists.
    pub(crate) is_replaced: bool,
}

impl ReadLease {
    /// Checks that the download may continue. Call it before each piece is read.
    ///
    /// # Errors
    /// `Unavailable` when the row has been absent, or could not be read, for too long.
    pub(crate) async fn check(&mut self, inner: &Inner) -> Result<(), ObjectError> {
        let grace = inner.config.read_grace;
        if self.found_at.elapsed() < grace / CHECKS_IN_GRACE {
            return Ok(());
        }
        let now = Instant::now();
        let mut reason = "it was replaced or deleted meanwhile".to_owned();
        if !self.is_replaced {
            // Few reads last this long, so this future is boxed. Otherwise it would enlarge the future of every GET.
            match Box::pin(self.is_there(inner)).await {
                Ok(true) => self.found_at = now,
                Ok(false) => self.is_replaced = true,
                Err(error) => reason = error.to_string(),
            }
        }
        if self.found_at.elapsed() < grace {
            return Ok(());
        }
        Err(ObjectError::unavailable(format!("the object can't be read any further: {reason}; read it again")))
    }

    async fn is_there(&self, inner: &Inner) -> Result<bool, ObjectError> {
        let view = inner.read(self.partition).await?;
        let row = queries::object_version(&view, self.bucket, &self.key, self.version).map_err(index_error)?;
        Ok(row.is_some_and(|row| row.stamp == self.stamp))
    }
}
