//! What applying a command returns.

use meridian_replicator::{Cursor, Vote};
use meridian_types::encoding::VariantSince;
use meridian_types::{DatacenterId, Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::buckets::operations::BucketOutcome;
use crate::objects::operations::ObjectOutcome;
use crate::renames::operations::MoveOutcome;
use crate::restores::operations::RestoreOutcome;
use crate::uploads::operations::UploadOutcome;
use crate::{CopyRow, DatacenterRefusal, HoldRefusal, KmsKeyRefusal, LateWrite, RowRefusal, UserRefusal};

/// The result of `apply`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Response {
    /// One outcome for each proposal, in their order.
    Local(Vec<Outcome>),
    Foreign(ForeignOutcome),
    /// The partition's closed timestamp, at or above the requested one.
    Closed(Timestamp),
    /// The write freeze was not set, because too many attempts already hold a freeze of this bucket.
    TooManyWriteFreezes,
    /// The current state of the partition's copy, and the reason why a part was refused.
    Copy {
        row: Option<Box<CopyRow>>,
        refusal: Option<String>,
    },
    /// `more`: further rows or entries are due; send the command again.
    Progress {
        more: bool,
    },
    Done,
}

/// The outcome of a proposal, by the subject that it has changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Refused(Refusal),
    Object(ObjectOutcome),
    Upload(UploadOutcome),
    Move(MoveOutcome),
    DriveChanged,
    LateWritesExpected,
    Restore(RestoreOutcome),
    /// `stamp` is above the stamps of all earlier writes.
    VdiskFenced {
        stamp: Stamp,
    },
    Bucket(BucketOutcome),
    Hold(Result<(), HoldRefusal>),
    User(Result<(), UserRefusal>),
    KmsKey(Result<(), KmsKeyRefusal>),
    /// Of a table that has no refusals of its own.
    Row(Result<(), RowRefusal>),
    Datacenter(Result<(), DatacenterRefusal>),
    /// A reservation is not granted while another datacenter has one.
    NameReserved {
        #[serde(serialize_with = "VariantSince::<2>::serialize")]
        is_granted: bool,
    },
    #[serde(serialize_with = "VariantSince::<2>::unit")]
    HandedOver,
    #[serde(serialize_with = "VariantSince::<2>::unit")]
    ConflictsReviewed,
    Voted(#[serde(serialize_with = "VariantSince::<2>::serialize")] Box<Vote>),
}

/// The refusals that belong to no single subject, from the partition down to the version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The proposal was sent to the wrong raft group. For example, a catalog operation was sent to a partition of the
    /// object index, or an object operation was sent to the catalog. This is also the outcome if the stamp or the
    /// upload belongs to another datacenter.
    Misdirected,
    /// The partition is being copied from another datacenter, and may be missing rows. This outcome is not stored under
    /// the request id, so a retry is evaluated again.
    Incomplete,
    /// The proposal's stamp is not above the greatest applied stamp. Submit the proposal again with a timestamp greater
    /// than `above` (stamps-only-rise). This outcome is not stored under the request id, so a retry is evaluated again.
    Restamp {
        above: Timestamp,
    },
    /// The write took so long that its needles are older than the horizon: they may have been deleted
    /// (horizon-before-sweep).
    TookTooLong,
    /// The object or part has too many chunks for one row, or the mutation is too large for a log entry.
    TooLarge,
    NoSuchBucket,
    /// The bucket is deleted, or its name now belongs to a newer bucket.
    BucketGone,
    /// The bucket is frozen: it is being deleted, it has been deleted, or its home is being moved.
    Frozen,
    /// The bucket's home is another datacenter, and only the home accepts its writes (home-takes-all-writes).
    HomeElsewhere {
        home: DatacenterId,
    },
    /// The bucket is a virtual disk, which does not allow this operation.
    NotForVdisks,
    /// The fence of the disk does not admit this generation.
    GenerationEnded,
    /// There is no object to change.
    NoSuchVersion,
    PreconditionFailed,
    /// A legal hold or a retention forbids the operation.
    Locked,
    /// The chunks of the version are being moved to another key.
    BeingRenamed,
    /// Another datacenter holds the bucket's mandate in this partition, or this one has not applied all that the
    /// earlier holders had, or the proposal names another reign. A retry of a write under the same request id is
    /// evaluated again.
    #[serde(serialize_with = "VariantSince::<2>::unit")]
    NoMandate,
}

/// The outcome of a batch of another datacenter's log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ForeignOutcome {
    Applied(Cursor),
    /// The batch does not begin at the cursor: it is a duplicate, or entries before it are missing
    /// (entry-never-skipped).
    Ignored(Cursor),
    /// The batch cannot be applied, and no part of it was applied. The replication stream stops at this batch (it is
    /// *held*), and its status shows the reason (entry-never-skipped).
    Rejected {
        cursor: Cursor,
        reason: String,
    },
    /// Nothing was applied, because these writes must be made to lose first (`late-decisions-never-apply`). `first` is
    /// the number of entries before the first of them.
    Late {
        #[serde(serialize_with = "VariantSince::<2>::serialize")]
        first: u32,
        writes: Vec<LateWrite>,
    },
}
