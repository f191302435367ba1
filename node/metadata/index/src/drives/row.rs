//! What the row of a cloud drive knows about the object in the remote bucket (docs/design/drives.md).
//!
//! | the row | `RemoteCopy` | chunks |
//! |---|---|---|
//! | an unconfirmed write or delete | no | those of the write |
//! | cached | yes | yes |
//! | evicted, or never read | yes | no |

use meridian_types::{Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::objects::attributes::RemoteCopy;
use crate::objects::chunks::ChunkRef;
use crate::objects::row::{ObjectBody, ObjectVersion};

/// A change of a row in a cloud drive that clients do not see. Discriminants are on disk.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum DriveStep {
    /// The remote has this write.
    Confirm(RemoteCopy),
    /// Logs an unconfirmed row again, so that it is sent again.
    Resend,
    /// Records an object that was found at the remote. `body` has no chunks. `stable` is the partition's stable-meta
    /// time from before the request to the remote.
    Discover { body: Box<ObjectBody>, modified_ms: u64, stable: Timestamp },
    /// Caches the bytes.
    Fill { chunks: Vec<ChunkRef>, sums: Vec<u32> },
    /// Drops the bytes, and keeps the row.
    Evict,
    /// Removes a confirmed object or a delete marker, because the remote has no such key.
    Forget,
    /// Removes a confirmed object of a drive that was deleted.
    Purge,
}

impl ObjectVersion {
    /// Set in a cloud drive, if the remote has this version.
    pub fn remote_copy(&self) -> Option<&RemoteCopy> {
        Some(&self.body()?.annotations.as_ref()?.remote.as_ref()?.value)
    }

    /// Whether this derived row comes from a `DriveStep`.
    pub(crate) fn is_cache_change(&self) -> bool {
        self.remote_copy().is_some() || self.original.as_ref().is_some_and(|original| original.is_withdrawn())
    }

    /// When the version was confirmed, or last read from the remote.
    pub(crate) fn cached_at(&self) -> Option<Stamp> {
        Some(self.body()?.annotations.as_ref()?.remote.as_ref()?.stamp)
    }
}
