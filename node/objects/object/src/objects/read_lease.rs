//! Limits how long a download may continue after its object was replaced or deleted. A download begins by reading the
//! object's row in the index, which contains the locations of the bytes.
//!
//! When an object is replaced or deleted, its bytes are kept until some time after every datacenter has applied that
//! change (reclaim-after-all-members). The bytes could be deleted before a long download ends, so the download reads
//! the row again from time to time. While the row exists, the download continues without a time limit. After the row is
//! removed, the download ends within `ObjectsConfig::read_grace`.
//!
//! Invariant: no byte is read later than the read grace after the row was last known to exist.

use std::time::Duration;

use async_trait::async_trait;
use meridian_chunks::{ChunkError, ReadLease};
use meridian_index::{VersionId, VersionKind, query};
use meridian_rows::{ObjectError, Rows};
use meridian_types::{BucketId, ObjectKey, PartitionId, Stamp};
use tokio::time::Instant;

/// How often a long download checks its row within the read grace.
const CHECKS_IN_GRACE: u32 = 3;

/// Identifies the row that a download reads, and records when that row was last found.
#[derive(Clone)]
pub(super) struct RowLease {
    pub(super) rows: Rows,
    pub(super) grace: Duration,
    pub(super) partition: PartitionId,
    pub(super) bucket: BucketId,
    pub(super) key: ObjectKey,
    pub(super) version: VersionId,
    pub(super) stamp: Stamp,
    /// When the row was last found. The time is taken just before the index is read.
    pub(super) found_at: Instant,
    /// The row no longer exists.
    pub(super) is_replaced: bool,
}

#[async_trait]
impl ReadLease for RowLease {
    fn is_due(&self) -> bool {
        self.found_at.elapsed() >= self.grace / CHECKS_IN_GRACE
    }

    /// Fails when the row has been absent, or could not be read, for too long.
    async fn renew(&mut self) -> Result<(), ChunkError> {
        let now = Instant::now();
        let mut reason = "it was replaced or deleted meanwhile".to_owned();
        if !self.is_replaced {
            match self.is_there().await {
                Ok(true) => (self.found_at, reason) = (now, "its metadata took too long to read".to_owned()),
                Ok(false) => self.is_replaced = true,
                Err(error) => reason = error.to_string(),
            }
        }
        if self.found_at.elapsed() < self.grace {
            return Ok(());
        }
        Err(ChunkError::unavailable(format!("the object can't be read any further: {reason}; read it again")))
    }
}

impl RowLease {
    async fn is_there(&self) -> Result<bool, ObjectError> {
        let row = query::Row { bucket: self.bucket, key: self.key.clone(), which: query::Which::Version(self.version) };
        let row = self.rows.query(self.partition, row).await?;
        Ok(row.is_some_and(|row| row.kind != VersionKind::Tombstone && row.stamp == self.stamp))
    }
}
