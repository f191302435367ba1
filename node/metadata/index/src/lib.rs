//! The state machines of the catalog (buckets and users) and of each partition of the object index. They store their
//! rows through a small trait for an ordered key-value store.
//!
//! A raft group passes each committed command to [`IndexMachine`], which returns a response and collects its writes in
//! an overlay (a buffer in memory). The caller commits those writes as one atomic batch. The code that serves clients
//! and the code that replicates between datacenters both read through the functions of [`queries`], or send a [`query`]
//! to the node that has the rows. The crate uses no I/O, clock or randomness, so the same code runs in a node and in
//! simulation.
//!
//! Each subject has a module with its rows, its operations and its reads, and uses only the subjects below it
//! (docs/design/metadata.md#the-layout-of-the-index). `command`, `query` and `apply` bring them together.
//!
//! Invariants: `apply` depends only on the stored rows and the command. One atomic write covers a change, its
//! replication log entry, the row that it replaces, and the position up to which the log of another datacenter is
//! applied (the cursor). Datacenters that applied the same entries show the same objects, even if they interleaved the
//! entries of different logs in a different order.

mod apply;
mod backups;
mod buckets;
mod command;
mod comparison;
mod conflicts;
#[cfg(test)]
mod convergence_tests;
mod creations;
mod deciders;
mod drives;
mod error;
mod events;
mod full_copy;
mod history;
mod holds;
mod ids;
mod keys;
pub mod kv;
mod log;
mod moment;
mod objects;
mod partition;
pub mod queries;
pub mod query;
mod reclaim;
mod record;
mod recount;
mod recovery;
mod renames;
mod reservations;
mod restores;
mod scans;
mod sizes;
mod tables;
#[cfg(test)]
mod testing;
mod uploads;
mod usage;
#[cfg(test)]
mod version_convergence_tests;

pub use apply::machine::{CONFLICTS_KEPT_MAX, Machine, MachineError, REQUESTS_REMEMBERED_MAX, UPLOADS_REMEMBERED_MAX};
pub use apply::{ATTEMPTS_MAX, RELEASES_IN_COMMAND_MAX};
pub use backups::planning::{BackupAttempt, BackupNews, BackupScope};
pub use backups::row::{BackupComparison, BackupEntry, BackupProgress, BackupRemoval, BackupState, BackupStep};
pub use backups::{BackupBacklog, progress as backup_progress};
pub use buckets::forks::operations::ForkOperation;
pub use buckets::forks::{Fork, ForkState, NameTurn};
pub use buckets::kinds::Having;
pub use buckets::kinds::{BaseKind, BucketKind, Capability, KindTraits, is_bookkeeping};
pub use buckets::merge::{BucketMerge, LostSetting, merge_bucket};
pub use buckets::operations::{BucketOperation, BucketOutcome};
pub use buckets::owned::next_bucket_id;
pub use buckets::row::BucketHome;
pub use buckets::row::{
    BucketRow, BucketSettings, BucketState, DefaultRetention, DocumentKind, ObjectLock, SettingChange, SettingName,
    SettingStamp, StoredBucket, Versioning,
};
pub use buckets::sets::BucketRange;
pub use buckets::vdisks::operations::VdiskOperation;
pub use buckets::vdisks::{
    DESCRIPTOR_KEY, PARTIAL_RESCUE_SUFFIX, RESCUE_PREFIX, VdiskBucket, VdiskLabel, VdiskPass, VdiskWriter,
};
pub use buckets::write_freezes::{WriteFreezeAttempt, WriteFreezeRow};
pub use buckets::write_freezes::{WriteFreezeOutcome, WriteFreezePage};
pub use command::{Command, Draft, ForeignBatch, ForeignOutcome, Operation, Outcome, Proposal, Refusal, Response};
pub use comparison::compared_rows::ComparedRow;
pub use comparison::compared_rows::Correction;
pub use comparison::{
    Compared, Comparison, ComparisonReply, ComparisonRequest, Difference, PastComparison, decode_corrections,
    encode_corrections, respond as respond_to_comparison,
};
pub use conflicts::{ConflictRow, FILE_ID_METADATA, LostWrite};
pub use creations::Creation;
pub use deciders::askers::{AskerRun, FOLLOW_AFTER_MS, is_only_writer};
pub use deciders::takeovers::{LateWrite, Takeover, TakeoverOperation};
pub use deciders::{Decided, HandOver, Mandate, Reliance, Sites, Succession};
pub use drives::row::DriveStep;
pub use drives::{DriveRow, drives};
pub use error::IndexError;
pub use events::progress::{EventMove, EventTarget, all_backup_progress};
pub use events::{
    ChangePage, EventBacklog, EventKind, EventPage, ObjectEvent, event_backlog, events_behind, events_since,
};
pub use history::row::{HistoryEdit, HistoryHead, HistoryStep, KeyEdits};
pub use history::{Activity, DifferencePage, HeldSpace, KeyDifference};
pub use holds::operations::HoldOperation;
pub use holds::row::{
    HOLDS_MAX, HoldChange, HoldKind, HoldLoss, HoldRefusal, HoldRow, Schedule, Turn, holds_in_words, is_snapshot_name,
    snapshot_name_length_max,
};
pub use holds::{BucketHolds, Keeper};
pub use ids::HoldId;
pub use ids::imported_position;
pub use ids::{VersionId, VersionIdError};
pub use log::backlog::{Unarrived, unarrived};
pub use log::mutations::Mutation;
pub use moment::{Moment, Protection};
pub use objects::attributes::RemoteCopy;
pub use objects::attributes::{Annotations, Attributes, Change, Retention, RetentionMode, Stamped};
pub use objects::chunks::edit_plan::{EditStep, plan_edit};
pub use objects::chunks::{CHUNKS_IN_RUN_MAX, ChunkRef, HORIZON_STEP, horizon_before};
pub use objects::derived::directly_after;
pub use objects::encryption::{Encryption, EncryptionMethod, KeyPosition};
pub use objects::imports::ImportOperation;
pub use objects::layers::{LayerItem, LayerPage, LayeredListing, list_layer};
pub use objects::list::{ListPage, ListQuery, STOPPED_AT, list};
pub use objects::listed::{ListedChecksum, ListedObject};
pub use objects::locks::Guards;
pub use objects::merge::{Merge, merge};
pub use objects::operations::{Condition, Edit, ObjectOperation, ObjectOutcome, Wanted};
pub use objects::row::FALL_BACK_DATACENTER;
pub use objects::row::is_derived;
pub use objects::row::{
    Checksum, ChecksumAlgorithm, ObjectBody, ObjectVersion, Original, PartSize, VersionKind, VersionMode,
};
pub use objects::transition::{ChunkList, ListChange, NewList, Transition};
pub use objects::version_list::{ListedVersion, VersionListPage, VersionListQuery, list_versions};
pub use partition::IndexMachine;
pub use partition::copy::{COPY_END, CopiedLog, CopiedPart, CopiedRow, CopyPhase, CopyReason, CopyRow};
pub use partition::{PartitionState, StableRow};
pub use reclaim::ENTRIES_TRIMMED_MAX;
pub use reclaim::ReclaimRow;
pub use reclaim::earlier_lists::earlier_list;
pub use reclaim::{LiveChunks, ReclaimName, Reclaimable, Superseded};
pub use recovery::lost_renames::copy_of_renamed;
pub use recovery::lost_versions::{LostBytes, LostPage, LostVersion, is_needed_for_fall_back, lost_versions};
pub use recovery::lost_writes::{LostWriteRow, VersionSummary, reverted_writes};
pub use recovery::operations::RecoveryOperation;
pub use renames::moves::{DecisionRow, MoveDecision, MoveName, MovedRow, PreparedCopy, PreparedMove, PreparedRow};
pub use renames::old_names::{OldName, OpenRename, RemovedName, RenameRow};
pub use renames::operations::{MoveOutcome, RenameOperation};
pub use reservations::{NameHolder, NameUse, RESERVATION_MS, UniqueName};
pub use restores::operations::{RestoreOperation, RestoreOutcome};
pub use restores::row::{
    RESTORE_START_MS_MAX, RestoreContent, RestoreJob, RestorePhase, RestoreProgress, RestoreWrite,
};
pub use scans::needle_owners::{NeedleOwner, needle_owners, needle_owners_with_history};
pub use scans::object_chunks::{ObjectChunks, object_chunks};
pub use scans::sealed_keys::{SealedObjects, sealed_objects};
pub use sizes::{DocumentTooLarge, USER_ROW_SIZE_MAX};
pub use tables::TableRow;
pub use tables::classes::{
    ClassChanges, ClassList, ClassRow, ClassSettings, Compression, STANDARD_CLASS, is_class_name,
};
pub use tables::datacenters::{
    DATACENTER_NODES_MAX, DatacenterNode, DatacenterRefusal, DatacenterRow, DatacenterState, ForgottenAt, Joined,
    merge_datacenter,
};
pub use tables::kms_keys::{KmsKeyChange, KmsKeyRefusal, KmsKeyRow, is_kms_key_id, kms_key_row};
pub use tables::operations::CatalogOperation;
pub use tables::remotes::{RemoteChange, RemoteLocation, RemoteRow, is_remote_name, remote_row, remote_rows};
pub use tables::table::RowRefusal;
pub use tables::users::{
    ACCOUNT_SIZE_MAX, AccessKey, GroupChange, GroupRow, MemberKind, Profile, REGISTERS_MAX, Register, Registers,
    Secret, Standing, UserChange, UserRefusal, UserRow, UserState, present,
};
pub use tables::users::{merge_group, merge_user};
pub use tables::views::{ViewCall, ViewReply};
pub use uploads::operations::{PartChoice, UploadOperation, UploadOutcome};
pub use uploads::{Part, UploadChecksum, UploadRow};
pub use usage::contents::Contents;
pub use usage::lifecycle::{LifecycleMark, LifecyclePass};
pub use usage::{Stored, Usage};
