//! The state machines of the catalog (buckets and users) and of each partition of the object index. They store their
//! rows through a small trait for an ordered key-value store.
//!
//! A raft group passes each committed command to [`IndexMachine`], which returns a response and collects its writes in
//! an overlay (a buffer in memory). The caller commits those writes as one atomic batch. The code that serves clients
//! and the code that replicates between datacenters both read through the functions of [`queries`], or send a [`query`]
//! to the node that has the rows. The crate uses no I/O, clock or randomness, so the same code runs in a node and in
//! simulation.
//!
//! Invariants: `apply` depends only on the stored rows and the command. One atomic write covers a change, its
//! replication log entry, the row that it replaces, and the position up to which the log of another datacenter is
//! applied (the cursor). Datacenters that applied the same entries show the same objects, even if they interleaved the
//! entries of different logs in a different order.

mod apply;
mod command;
mod comparison;
#[cfg(test)]
mod convergence_tests;
mod error;
mod holds;
mod keys;
mod kinds;
pub mod kv;
mod log;
pub mod queries;
pub mod query;
mod rows;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod version_convergence_tests;

pub use apply::machine::{
    CONFLICTS_KEPT_MAX, IndexMachine, Machine, MachineError, REQUESTS_REMEMBERED_MAX, UPLOADS_REMEMBERED_MAX,
};
pub use apply::{ATTEMPTS_MAX, RELEASES_IN_COMMAND_MAX};
pub use command::{
    BucketOperation, BucketOutcome, CatalogOperation, Command, Condition, Correction, DiskOperation, Draft, Edit,
    ForkOperation, HoldOperation, ImportOperation, LoanOutcome, Mutation, MutationError, ObjectOperation,
    ObjectOutcome, Operation, Outcome, PartChoice, Proposal, RecoveryOperation, Refusal, RemoteBatch, RemoteOutcome,
    RenameOperation, Response, RestoreOperation, RestoreOutcome, UploadOperation, UploadOutcome, Wanted,
};
pub use comparison::{
    Compared, Comparison, ComparisonReply, ComparisonRequest, Difference, PastComparison, decode_corrections,
    encode_corrections, respond as respond_to_comparison,
};
pub use error::IndexError;
pub use holds::BucketHolds;
pub use kinds::{BaseKind, BucketKind, Capability, KindTraits};
pub use log::backlog::{Unarrived, unarrived};
pub use log::backup::planning::{BackupAttempt, BackupNews, BackupScope};
pub use log::backup::{BackupBacklog, progress as backup_progress};
pub use log::events::{
    ChangePage, EventBacklog, EventKind, EventPage, ObjectEvent, event_backlog, events_behind, events_since,
};
pub use queries::class_rows::{ClassList, ClassRow, ClassSettings, Compression, STANDARD_CLASS, is_class_name};
pub use queries::compared_rows::ComparedRow;
pub use queries::copy_rows::{COPY_END, CopiedLog, CopiedPart, CopiedRow, CopyPhase, CopyReason, CopyRow};
pub use queries::derived::drive::{DriveRow, drives};
pub use queries::derived::{copy_of_renamed, directly_after};
pub use queries::event_rows::{EventMove, EventTarget, all_backup_progress};
pub use queries::history::{Activity, DifferencePage, HeldSpace, Keeper, KeyDifference};
pub use queries::kms_rows::{KmsKeyChange, KmsKeyRefusal, KmsKeyRow, is_kms_key_id, kms_key_row};
pub use queries::list::layers::{LayerItem, LayerPage, LayeredListing, list_layer};
pub use queries::list::{ListPage, ListQuery, list};
pub use queries::lost_versions::{LostBytes, LostPage, LostVersion, is_needed_for_fall_back, lost_versions};
pub use queries::lost_writes::{LostWriteRow, VersionSummary, reverted_writes};
pub use queries::moves::{CopyLoan, DecisionRow, LoanDecision, LoanName, LoanRow, MovedRow, OpenLoan};
pub use queries::needle_owners::{NeedleOwner, needle_owners, needle_owners_with_history};
pub use queries::object_chunks::{ObjectChunks, object_chunks};
pub use queries::old_names::{OldName, OpenRename, RemovedName, RenameRow};
pub use queries::reclaim::ENTRIES_TRIMMED_MAX;
pub use queries::reclaim::earlier_lists::earlier_list;
pub use queries::reclaim::{LiveChunks, ReclaimName, Reclaimable, Superseded};
pub use queries::remote_rows::{RemoteChange, RemoteLocation, RemoteRow, is_remote_name, remote_row, remote_rows};
pub use queries::sealed_keys::{SealedObjects, sealed_objects};
pub use queries::usage::contents::Contents;
pub use queries::usage::{Stored, Usage};
pub use queries::version_list::{ListedVersion, VersionListPage, VersionListQuery, list_versions};
pub use queries::write_freeze_outcome::{WriteFreezeOutcome, WriteFreezePage};
pub use rows::FALL_BACK_DATACENTER;
pub use rows::attributes::{Annotations, Attributes, Change, Retention, RetentionMode, Stamped};
pub use rows::backup_rows::{BackupComparison, BackupEntry, BackupProgress, BackupRemoval, BackupState, BackupStep};
pub use rows::catalog_rows::{
    BucketRow, BucketSettings, BucketState, DefaultRetention, DocumentKind, ObjectLock, SettingChange, SettingName,
    SettingStamp, StoredBucket, Versioning,
};
pub use rows::chunks::edit_plan::{EditStep, plan_edit};
pub use rows::chunks::{CHUNKS_IN_RUN_MAX, ChunkRef, HORIZON_STEP, horizon_before};
pub use rows::datacenter_rows::{
    DATACENTER_NODES_MAX, DatacenterNode, DatacenterRefusal, DatacenterRow, DatacenterState, ForgottenAt, Joined,
    merge_datacenter,
};
pub use rows::disk::{
    DESCRIPTOR_KEY, DiskBucket, DiskLabel, DiskPass, DiskWriter, PARTIAL_RESCUE_SUFFIX, RESCUE_PREFIX,
};
pub use rows::drive::{DriveStep, RemoteCopy};
pub use rows::encryption::{Encryption, EncryptionMethod, KeyPlace};
pub use rows::fork::{Fork, ForkState, NameTurn};
pub use rows::history::{HistoryEdit, HistoryHead, HistoryStep, KeyEdits};
pub use rows::holds::{
    HOLDS_MAX, HoldChange, HoldKind, HoldLoss, HoldRefusal, HoldRow, Schedule, Turn, holds_in_words, is_snapshot_name,
    snapshot_name_length_max,
};
pub use rows::is_derived;
pub use rows::listed::{ListedChecksum, ListedObject};
pub use rows::locks::Guards;
pub use rows::merge::{BucketMerge, LostSetting, Merge, merge, merge_bucket, merge_group, merge_user};
pub use rows::moment::restore::{
    RESTORE_START_MS_MAX, RestoreContent, RestoreJob, RestorePhase, RestoreProgress, RestoreWrite,
};
pub use rows::moment::{HoldId, Moment, Protection};
pub use rows::table::RowRefusal;
pub use rows::tables::TableRow;
pub use rows::transition::{ChunkList, ListChange, NewList, Transition};
pub use rows::user_rows::{
    ACCOUNT_SIZE_MAX, AccessKey, GroupChange, GroupRow, MemberKind, Profile, REGISTERS_MAX, Register, Registers,
    Secret, Standing, UserChange, UserRefusal, UserRow, UserState, present,
};
pub use rows::{
    BucketHome, Checksum, ChecksumAlgorithm, ConflictRow, LostWrite, ObjectBody, ObjectVersion, Original, Part,
    PartSize, PartitionState, ReclaimRow, StableRow, UploadChecksum, UploadRow, VersionId, VersionIdError, VersionKind,
    VersionMode, WriteFreezeAttempt, WriteFreezeRow, imported_place,
};
