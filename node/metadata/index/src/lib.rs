//! The state machines of the catalog (buckets and users) and of each partition of the object index. They store their
//! rows through a small trait for an ordered key-value store.
//!
//! A raft group passes each committed command to [`IndexMachine`], which returns a response and collects its writes in
//! an overlay (a buffer in memory). The caller commits those writes as one atomic batch. The code that serves clients
//! and the code that replicates between datacenters both read through the functions of [`queries`]. The crate uses no
//! I/O, clock or randomness, so the same code runs in a node and in simulation.
//!
//! Invariants: `apply` depends only on the stored rows and the command. One atomic write covers a change, its
//! replication log entry, the row that it replaces, and the position up to which the log of another datacenter is
//! applied (the cursor). Datacenters that applied the same entries show the same objects, even if they interleaved the
//! entries of different logs in a different order.

mod apply;
mod attributes;
mod backlog;
mod catalog_rows;
mod chunks;
mod command;
mod compared_rows;
mod comparison;
mod conflict_losers;
#[cfg(test)]
mod convergence_tests;
mod copy_rows;
mod datacenter_rows;
mod derived;
mod encryption;
mod error;
mod etag;
mod events;
mod keys;
mod kms_rows;
pub mod kv;
mod list;
mod listed;
mod locks;
mod logged;
mod lost_versions;
mod lost_writes;
mod machine;
mod merge;
mod moves;
mod needle_owners;
mod object_chunks;
mod old_names;
pub mod queries;
mod reclaim;
mod rows;
mod sealed_keys;
mod stored_annotations;
#[cfg(test)]
mod testing;
mod usage;
mod user_rows;
#[cfg(test)]
mod version_convergence_tests;
mod version_list;
mod write_freeze_outcome;

pub use apply::{ATTEMPTS_MAX, ENTRIES_TRIMMED_MAX, RELEASES_IN_COMMAND_MAX, ROWS_COUNTED_MAX};
pub use attributes::{Annotations, Attributes, Change, Retention, RetentionMode, Stamped};
pub use backlog::{Unarrived, unarrived};
pub use catalog_rows::{
    BucketRow, BucketSettings, BucketState, DefaultRetention, DocumentKind, ObjectLock, SettingChange, SettingName,
    SettingStamp, StoredBucket, Versioning,
};
pub use chunks::{CHUNKS_IN_RUN_MAX, ChunkRef, HORIZON_STEP, horizon_before};
pub use command::{
    Command, Condition, Correction, Mutation, MutationError, Operation, Outcome, PartChoice, Proposal, RemoteBatch,
    RemoteOutcome, Response, Wanted,
};
pub use compared_rows::ComparedRow;
pub use comparison::{
    Compared, Comparison, ComparisonReply, ComparisonRequest, Difference, decode_corrections, encode_corrections,
    respond as respond_to_comparison,
};
pub use copy_rows::{COPY_END, CopiedLog, CopiedPart, CopiedRow, CopyPhase, CopyReason, CopyRow};
pub use datacenter_rows::{
    DATACENTER_NODES_MAX, DatacenterNode, DatacenterRefusal, DatacenterRow, DatacenterState, ForgottenAt,
    merge_datacenter,
};
pub use derived::{copy_of_renamed, directly_after, is_derived};
pub use encryption::{Encryption, EncryptionMethod};
pub use error::IndexError;
pub use events::{EventBacklog, EventKind, EventMove, EventPage, EventTarget, ObjectEvent};
pub use kms_rows::{KmsKeyChange, KmsKeyRow, is_kms_key_id, kms_key_row, kms_key_rows};
pub use list::{ListPage, ListQuery, list, list_planted};
pub use listed::{ListedChecksum, ListedObject};
pub use locks::{GUARD_LOCKS_LEVEL, Guards};
pub use lost_versions::{FALL_BACK_DATACENTER, LostPage, LostVersion, is_needed_for_fall_back, lost_versions};
pub use lost_writes::{LostWriteRow, VersionSummary, reverted_writes};
pub use machine::{
    CONFLICTS_KEPT_MAX, IndexMachine, Machine, MachineError, PlantedMachine, REQUESTS_REMEMBERED_MAX,
    UPLOADS_REMEMBERED_MAX,
};
pub use merge::{BucketMerge, LostSetting, Merge, merge, merge_bucket, merge_group, merge_user};
pub use moves::{CopyLoan, DecisionRow, LoanDecision, LoanName, LoanRow, MovedRow, OpenLoan};
pub use needle_owners::{NeedleOwner, needle_owners};
pub use object_chunks::{ObjectChunks, object_chunks};
pub use old_names::{OldName, OpenRename, RemovedName, RenameRow};
pub use reclaim::{LiveChunks, ReclaimName, Reclaimable, Superseded};
pub use rows::{
    BucketHome, Checksum, ChecksumAlgorithm, ConflictRow, LostWrite, ObjectBody, ObjectVersion, Original, Part,
    PartSize, PartitionState, ReclaimRow, StableRow, UploadChecksum, UploadRow, VersionId, VersionIdError, VersionKind,
    VersionMode, WriteFreezeAttempt, WriteFreezeRow, imported_place,
};
pub use sealed_keys::{SealedObjects, sealed_objects};
pub use usage::{Stored, Usage};
pub use user_rows::{
    AccessKey, GroupChange, GroupRow, MemberKind, Profile, REGISTERS_MAX, Register, Registers, Secret, UserChange,
    UserRefusal, UserRow, UserState, present,
};
pub use version_list::{ListedVersion, VersionListPage, VersionListQuery, list_versions};
pub use write_freeze_outcome::{WriteFreezeOutcome, WriteFreezePage};
