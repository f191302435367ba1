//! The steps of a rename, in the partitions of the old and of the new key.

use meridian_types::encoding::VariantSince;
use meridian_types::{BucketId, ObjectKey, Stamp};
use serde::{Deserialize, Serialize};

use crate::{ChunkRef, Condition, MoveDecision, MoveName, ObjectBody, OldName, VersionMode};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum RenameOperation {
    /// The first step of a rename: offers (prepares) the chunks of the key's current version to the new key `to`. The
    /// prepared move lasts until `EndMove` (see the module `moves`).
    PrepareMove {
        bucket: BucketId,
        key: ObjectKey,
        /// The stamp of the version.
        version: Stamp,
        to: ObjectKey,
    },
    /// Like `PrepareMove`, for an object whose bytes were copied to `chunks`.
    ClaimName {
        bucket: BucketId,
        key: ObjectKey,
        mode: VersionMode,
        read: Stamp,
        to: (BucketId, ObjectKey),
        chunks: Vec<ChunkRef>,
    },
    /// Stores an object whose chunks are offered by another partition.
    TakeChunks {
        bucket: BucketId,
        key: ObjectKey,
        body: Box<ObjectBody>,
        condition: Condition,
        name: MoveName,
        old_names: Vec<OldName>,
    },
    /// Like `TakeChunks`, for the prepared move of a `ClaimName`. `from` is the old name and its bucket.
    TakeCopy {
        bucket: BucketId,
        key: ObjectKey,
        mode: VersionMode,
        body: Box<ObjectBody>,
        condition: Condition,
        name: MoveName,
        from: Box<(BucketId, OldName)>,
    },
    /// Returns whether the partition of the new key has taken the chunks of a prepared move. If the chunks have not
    /// been taken yet, the partition refuses to take them from now on.
    DecideMove { name: MoveName },
    /// Ends a prepared move as it was decided: removes the old key if the chunks were taken.
    EndMove { bucket: BucketId, key: ObjectKey, version: Stamp, reserved: Stamp, is_taken: bool },
    /// Removes the old name of a renamed object, after the new name has been replicated to this datacenter. Does
    /// nothing if the old name is already removed (`old_names`).
    RemoveOldName { bucket: BucketId, name: OldName, chunks: Vec<ChunkRef> },
    /// Like `RemoveOldName`, for an object that was copied to `chunks`. `after` is the position of the removal.
    RemoveCopiedName { bucket: BucketId, key: ObjectKey, mode: VersionMode, after: Stamp, chunks: Vec<ChunkRef> },
    /// Undoes the removal of an old name at the position `after`, because the copy under the new name is lost.
    RestoreCopiedName { bucket: BucketId, key: ObjectKey, after: Stamp },
    /// Stores the version that was renamed at the position `after` as a new write, if its key has no row at all. The
    /// removal of an old name can't be undone once its tombstone is gone.
    WriteOldName {
        #[serde(serialize_with = "VariantSince::<2>::serialize")]
        bucket: BucketId,
        key: ObjectKey,
        after: Stamp,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveOutcome {
    /// `at` is the stamp that identifies the new prepared move.
    Prepared {
        at: Stamp,
    },
    Decided(MoveDecision),
    /// The prepared move has ended, or the old name is removed.
    Ended,
}
