//! Operations that follow the loss or the outage of another datacenter.

use meridian_types::encoding::VariantSince;
use meridian_types::{BucketId, DatacenterId, ObjectKey, Stamp};
use serde::{Deserialize, Serialize};

use crate::{ReclaimName, VersionId};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum RecoveryOperation {
    /// Replaces a version whose bytes were lost with their datacenter. `lost` is the stamp of that version. Restores
    /// the key from the row `to` of the reclaim queue, or deletes the key if there is no such row
    /// (`forgotten-leaves-last`).
    FallBack {
        bucket: BucketId,
        key: ObjectKey,
        version: VersionId,
        lost: Stamp,
        to: Option<Box<ReclaimName>>,
        /// If set, the write is recorded as lost with this datacenter (`LostWriteRow`).
        lost_with: Option<DatacenterId>,
    },
    /// Precedes the takeover of a bucket from its unreachable home `from`. The writes of `from` that arrive while this
    /// datacenter is the home are then recorded as conflicts (late-writes-are-listed). The outcome is
    /// `LateWritesExpected`.
    ExpectLateWrites { bucket: BucketId, from: DatacenterId },
    /// Notes that an operator has seen the conflicts of a bucket, or of all, that are recorded so far
    /// (`no-quiet-loser`). The outcome is `ConflictsReviewed`.
    ReviewConflicts {
        #[serde(serialize_with = "VariantSince::<2>::serialize")]
        bucket: Option<BucketId>,
        /// The catalog has the conflicts of settings.
        in_catalog: bool,
    },
    /// Notes that a file which has lost a conflict needs no copy any more. The outcome is `ConflictsReviewed`.
    EndLostFile {
        #[serde(serialize_with = "VariantSince::<2>::serialize")]
        bucket: BucketId,
        key: ObjectKey,
        loser: Stamp,
    },
}
