//! Commands and responses: the entries of a raft group's log, and the results of `apply`. docs/glossary.md defines the
//! terms of this file, such as stamp, cursor, incarnation, needle and chunk. A *member* is a datacenter of the cluster.
//!
//! An encoded command is the payload of a raft entry, so it is stored on disk. Commands and responses are both encoded
//! as records. A command also carries the feature level that was in force when it was proposed. A change to the object
//! index is a [`Mutation`], which the replication log carries to the other datacenters.
//!
//! Invariants: a proposal contains everything that `apply` needs (entry-never-skipped); applying the same command to
//! the same state always has the same effect.

mod operations;
mod outcomes;
mod proposals;

use bytes::Bytes;
use meridian_replicator::{Batch, OriginCursor, StableTimes};
use meridian_types::encoding::AtLevel;
use meridian_types::{
    BucketId, DatacenterId, FeatureLevel, Incarnation, RecordError, RecordKind, Timestamp, decode_record, encode_record,
};
use serde::{Deserialize, Serialize};

use crate::comparison::compared_rows::Correction;
use crate::record::{Row, row};
use crate::usage::lifecycle::LifecycleMark;
use crate::{
    BackupStep, BucketHome, CopiedPart, CopyPhase, CopyReason, EventMove, HistoryStep, ReclaimName, WriteFreezeAttempt,
};

pub use self::operations::Operation;
pub use self::outcomes::{ForeignOutcome, Outcome, Refusal, Response};
pub use self::proposals::{Draft, Proposal};

/// A command in the raft log of a partition (or the catalog).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Command {
    // The logs.
    /// Proposals in the order of their stamps. The response is `Response::Local`, with one outcome each.
    Local(Vec<Proposal>),
    /// A batch of another datacenter's log. The response is `Response::Remote`.
    Foreign(ForeignBatch),
    /// Promises that no later local entry is stamped at or below this timestamp (stamps-only-rise). The response is
    /// `Response::Closed`.
    Close(Timestamp),
    /// Starts a new incarnation of this datacenter's log (rollback-detected). Changes nothing unless `to` is greater
    /// than the current incarnation. The response is `Response::Done`.
    RaiseIncarnation { to: Incarnation },
    /// Removes entries of a log up to this position, but only entries that every member has applied
    /// (trim-the-released). The newest entry of the log always stays. The response is `Response::Progress`.
    TrimLog { origin: DatacenterId, through: OriginCursor },
    /// Removes entries of a log up to this position even if some members have not applied them. The newest entry of the
    /// log always stays. Members that need the removed entries must copy the partition. Each tombstone is kept until
    /// those members have received it (trim-the-released). The response is `Response::Progress`.
    CutLog { origin: DatacenterId, through: OriginCursor },

    // Write freezes.
    /// Sets or lifts a write freeze, which makes the partition refuse all mutations of a bucket
    /// (freeze-bucket-everywhere). The freeze belongs to one attempt to delete the bucket or to move its home. The
    /// response is `Response::Done`, or `TooManyWriteFreezes`.
    WriteFreeze { bucket: BucketId, attempt: WriteFreezeAttempt, raised: bool },
    /// Stores the home that the catalog has recorded for a bucket, and lifts the write freeze of one attempt, in one
    /// atomic step (freeze-bucket-everywhere, home-takes-all-writes). The response is `Response::Done`.
    Settle { bucket: BucketId, attempt: WriteFreezeAttempt, home: BucketHome },
    /// Records that these buckets are deleted. Their write freezes become permanent, and the search for abandoned
    /// freezes skips them (freeze-bucket-everywhere). The response is `Response::Done`.
    Deleted { buckets: Vec<BucketId> },

    // Rows and bytes that are no longer needed.
    /// Reports that every member has everything stamped at or below these times. The command deletes the tombstones up
    /// to these times (reclaim-after-all-members). Rows store cursors so that concurrent writes can be detected
    /// (concurrency-without-clocks); the command also deletes these cursors up to the same times. Times that are lower
    /// than the stored times change nothing. The response is `Response::Progress`.
    Stable(StableTimes),
    /// Drops these rows of the reclaim queue, which holds overwritten and deleted versions. Before that, this
    /// datacenter must have deleted the rows' needles in the volumes that it owns. A row stays if it was superseded
    /// after the stable-data time, up to which all writes are replicated with their bytes. It also stays if a rename is
    /// moving its chunks to another key (reclaim-after-all-members). The response is `Response::Done`.
    Reclaimed { rows: Vec<ReclaimName> },
    /// Raises the partition's horizon to `to`. New objects and parts may not refer to needles that are stamped at or
    /// below the horizon (horizon-before-sweep). Changes nothing if the horizon is already higher. The response is
    /// `Response::Done`.
    RaiseHorizon { to: Timestamp },
    /// Edits history. The response is `Response::Progress`, with `more` if the step is refused.
    History(Box<HistoryStep>),

    // Copies and corrections from other datacenters.
    /// Begins to copy the partition from another datacenter. A copy that is in progress for the same reason continues,
    /// unless `again` is set. The response is `Response::Copy`, as for the next two commands.
    StartCopy { reason: CopyReason, began: Timestamp, again: bool },
    /// Merges one part (a batch of rows) of a copy from another datacenter. Changes nothing unless the part directly
    /// follows the previous one.
    Adopt(Box<CopiedPart>),
    /// Ends a phase of the copy that started at `began`. When the phase `Rows` ends, the cursors move to the log
    /// positions that the copied rows cover. This may take several commands: repeat the command until the response
    /// shows the next phase.
    EndCopyPhase { began: Timestamp, phase: CopyPhase },
    /// Replaces rows that a comparison with another datacenter has found wrong. The response is `Response::Done`.
    Correct { corrections: Vec<Correction> },

    // The readers of the log.
    /// Records up to which position each webhook has received the events of this partition (events-wait-for-accept).
    /// The response is `Response::Done`.
    MoveEvents { moves: Vec<EventMove> },
    /// Changes the rows of a backup, or without a step removes some. The response is `Response::Progress`, with `more`
    /// if the step is outdated or rows remain.
    StepBackup { backup: u64, step: Option<Box<BackupStep>> },
    /// Stores what a pass of lifecycle has found. The response is `Response::Done`.
    MarkLifecycle { bucket: BucketId, mark: Box<LifecycleMark> },
}

/// A batch of another datacenter's log, as pulled.
pub type ForeignBatch = Batch;

row!(Response, Response);
row!(Outcome, RememberedRequest);

impl Command {
    /// The encoding that leaves the feature level of the partition as it is.
    pub fn encode(&self) -> Bytes {
        self.encode_at(FeatureLevel::FIRST)
    }

    /// The encoding for a cluster in which this feature level is in force.
    pub fn encode_at(&self, in_force: FeatureLevel) -> Bytes {
        encode_record(RecordKind::Command, &(AtLevel(in_force), self)).into()
    }

    /// The bytes of `Command::Local` with these proposals.
    pub fn encode_local(proposals: &[&Proposal], in_force: FeatureLevel) -> Bytes {
        // A variant is encoded as its position, followed by its content.
        encode_record(RecordKind::Command, &(AtLevel(in_force), 0u32, proposals)).into()
    }

    /// # Errors
    /// `RecordError` when the bytes are damaged or have a newer version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        Ok(Self::decode_with_level(bytes)?.1)
    }

    pub(crate) fn decode_with_level(bytes: &[u8]) -> Result<(AtLevel, Self), RecordError> {
        decode_record(RecordKind::Command, bytes)
    }
}

impl Response {
    pub fn encode(&self) -> Bytes {
        self.to_record().into()
    }

    /// # Errors
    /// `RecordError` when the bytes are damaged or have a newer version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        Self::from_record(bytes)
    }
}

#[cfg(test)]
mod tests;
