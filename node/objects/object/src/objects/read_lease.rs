//! Limits how long a download may continue after its object was replaced or deleted. A download begins by reading the
//! object's row in the index, which contains the locations of the bytes.
//!
//! When an object is replaced or deleted, its bytes are kept until some time after every datacenter has applied that
//! change (reclaim-after-all-members). The bytes could be deleted before a long download ends, so the download reads
//! the row again from time to time. While the row exists, the download continues without a time limit. After the row is
//! removed, the download ends within `ObjectsConfig::read_grace`. After a transition, it continues with the new chunks.
//!
//! Invariant: no byte is read later than the read grace after the row was last known to exist.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use meridian_boxed::boxed;
use meridian_chunks::{ChunkError, ReadLease};
use meridian_index::{ObjectBody, ObjectVersion, VersionId, query};
use meridian_rows::{ObjectError, Rows};
use meridian_types::{BucketId, Fid, ObjectKey, PartitionId, Planted, Stamp};
use tokio::time::Instant;

/// How often a long download checks its row within the read grace.
const CHECKS_IN_GRACE: u32 = 3;

type KeptCheck = Arc<dyn Fn() -> BoxFuture<'static, Result<(), ObjectError>> + Send + Sync>;

/// Identifies the row that a download reads, and records when that row was last found.
#[derive(Clone)]
pub struct RowLease {
    pub(super) rows: Rows,
    pub(super) grace: Duration,
    pub(super) partition: PartitionId,
    pub(super) bucket: BucketId,
    pub(super) key: ObjectKey,
    pub(super) version: VersionId,
    pub(super) stamp: Stamp,
    pub(super) first_fid: Option<Fid>,
    /// The stamp of the transition whose chunks are being read.
    pub(super) transitioned: Option<Stamp>,
    /// When the row was last found. The time is taken just before the index is read.
    pub(super) found_at: Instant,
    /// The row no longer exists.
    pub(super) is_replaced: bool,
    /// Set for a row that never changes. It exists as long as this check passes.
    pub(super) is_kept: Option<KeptCheck>,
}

#[boxed]
impl ReadLease for RowLease {
    fn is_due(&self) -> bool {
        self.found_at.elapsed() >= self.grace / CHECKS_IN_GRACE
    }

    /// Fails when the row has been absent, or could not be read, for too long.
    async fn renew(&mut self) -> Result<Option<ObjectBody>, ChunkError> {
        let (now, mut moved) = (Instant::now(), None);
        let mut reason = "it was replaced or deleted meanwhile".to_owned();
        if let Some(is_kept) = &self.is_kept {
            match is_kept().await {
                Ok(()) => (self.found_at, reason) = (now, "its metadata took too long to read".to_owned()),
                Err(error) => reason = error.to_string(),
            }
        } else if !self.is_replaced {
            match self.row().await {
                Ok(Some(row)) => {
                    (self.found_at, reason) = (now, "its metadata took too long to read".to_owned());
                    if row.transitioned() != self.transitioned && !Planted::DownloadKeepsList.is_enabled() {
                        (self.transitioned, moved) = (row.transitioned(), row.body().cloned());
                    }
                }
                Ok(None) => self.is_replaced = true,
                Err(error) => reason = error.to_string(),
            }
        }
        if self.found_at.elapsed() < self.grace {
            return Ok(moved);
        }
        Err(ChunkError::unavailable(format!("the object can't be read any further: {reason}; read it again")))
    }
}

impl RowLease {
    /// For a row that never changes: `is_kept` replaces reading it again.
    #[must_use]
    pub fn kept_while(self, is_kept: KeptCheck) -> Self {
        Self { is_kept: Some(is_kept), ..self }
    }

    async fn row(&self) -> Result<Option<ObjectVersion>, ObjectError> {
        let row = query::Row { bucket: self.bucket, key: self.key.clone(), which: query::Which::Version(self.version) };
        let row = self.rows.query(self.partition, row).await?;
        // Derived rows can share a stamp, and the chunks of another object must never be adopted.
        let is_same = |row: &ObjectVersion| row.body().is_some_and(|body| body.first_fid() == self.first_fid);
        Ok(row.filter(|row| row.stamp == self.stamp && is_same(row)))
    }
}
