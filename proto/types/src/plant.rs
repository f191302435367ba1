//! Switches that plant deliberate bugs in the production code, to test that the simulation's checkers find them
//! (docs/design/testing.md). The code that enforces a rule asks `Planted::is_enabled` whether to break that rule.
//!
//! In an optimised build that always returns false, and the compiler drops the other branch. In a development build,
//! the simulation can enable one bug on its own thread.
//!
//! Invariant: only the crates in `chaos` enable bugs, and the binary does not depend on them. No configuration and no
//! environment variable enables one. A test in tests/tests/tidy.rs checks this.

use std::cell::Cell;

thread_local! {
    static ENABLED: Cell<Option<Planted>> = const { Cell::new(None) };
}

/// One bug, at one line of the shipped code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Planted {
    /// Of two writes, the one with the later wall-clock millisecond wins. On a tie, the existing write wins.
    WallClockWins,
    /// Stamps (the timestamps of writes) are taken from the wall clock, without checking that the clock can be trusted
    /// or that the stamp is below the upper bound that is stored on disk (stamps-below-durable-bound).
    WallClockStamped,
    /// Stamps of other datacenters are compared, but they advance neither the local clock nor the partition's greatest
    /// stamp (stamps-only-rise).
    RemoteStampNotMerged,
    /// A local mutation is applied without checking that its stamp is above the stamps of the mutations that were
    /// applied before (stamps-only-rise).
    StampOrderNotChecked,
    /// Tombstones are dropped as soon as they are older than this datacenter's own closed timestamp, although other
    /// members (datacenters) may not have them yet (reclaim-after-all-members). A closed timestamp is a promise that
    /// all later entries of a log get greater stamps.
    TombstoneDroppedEarly,
    /// A cursor (the position up to which another datacenter's log has been applied) advances past a batch before the
    /// batch's last row is applied.
    CursorBeforeRows,
    /// A LIST that continues after a key skips all keys that start with that key.
    ListLosesRange,
    /// When a datacenter pulls a log, its cursor is compared with the log by the sequence number alone
    /// (rollback-detected).
    CursorNotCompared,
    /// A volume that appears in a report for the first time is left out of the data watermark (the time up to which all
    /// bytes have arrived), instead of counting as a volume of which no bytes have arrived (closed-before-watermark).
    UnknownVolumeIgnored,
    /// The bytes of a superseded version are reclaimed as soon as all members have the newer version's metadata,
    /// without waiting for its bytes (reclaim-after-all-members).
    ReclaimedAtStableMeta,
    /// The parts of a completed upload are queued for reclaim although the object refers to their chunks
    /// (reclaim-after-all-members).
    CompletedPartsReclaimed,
    /// A new row may refer to a needle (a blob in a volume) even after the sweep for unreferenced needles has passed
    /// that needle (horizon-before-sweep).
    HorizonIgnored,
    /// A member that has not reported yet is left out of the minimum of all watermarks, instead of counting with a
    /// watermark of zero (silent-member-counts-zero).
    SilentMemberIgnored,
    /// A file that was replaced is deleted before its replacement is complete (old-mirror-counts).
    ReplacedFileDroppedEarly,
    /// A copy is committed although the replicas have changed since it was planned (steps-name-their-plan).
    StalePlanCommitted,
    /// When a volume is sealed, a replica whose file is missing counts as a replica of length zero
    /// (seal-keeps-acknowledged).
    WipedReplicaBelieved,
    /// A seal increments the epoch of a volume. A replica that has recorded the new epoch still accepts appends of the
    /// previous epoch (seal-keeps-acknowledged).
    FencedReplicaAppends,
    /// A secondary acknowledges a batch before it is synced.
    AcknowledgedBeforeSync,
    /// A datacenter in the request's causal token is omitted from the response's token if the response contains no
    /// write from that datacenter (session-waits-for-token).
    SessionForgetsOrigin,
    /// A bucket that is frozen for its deletion still accepts mutations (freeze-bucket-everywhere).
    WriteFreezeIgnored,
    /// A partition accepts mutations of a bucket whose home is another datacenter (home-takes-all-writes).
    HomeIgnored,
    /// A booting node votes in raft before its boot is confirmed. Confirmation requires that enough nodes with intact
    /// disks have reported what they remember of the node's earlier boots.
    UnconfirmedDiskVotes,
    /// A node with an unused disk counts towards the majority that confirms a boot. A disk is unused if the node has
    /// never voted with that disk.
    UnusedDiskConfirms,
    /// The replication lag of a datacenter that has stopped reporting is taken from its last report, and does not grow
    /// (loss-within-budget).
    OldReportBelieved,
    /// The usage of a bucket still counts the bytes of an object that was overwritten.
    OverwrittenBytesCounted,
    /// The raft groups of a datacenter are created anew, as if all its disks were lost, although one of its nodes has
    /// not responded and may still have an intact disk (one-founding-again).
    SilentDiskTakenForLost,
    /// The data that a datacenter held before its disks were lost is still counted as stored (lost-disks-hold-nothing).
    LostDisksCounted,
    /// The count of writes at risk omits writes that are newer than the last report of their origin datacenter. Such a
    /// write is omitted even if another datacenter has reported receiving the row without the bytes.
    RowsAfterReportIgnored,
    /// A full copy from another datacenter leaves out the tombstones (absence-is-merged).
    CopyWithoutTombstones,
    /// The cursors advance before all rows of a full copy are merged.
    CursorBeforeCopiedRows,
    /// When a log is truncated and loses the entry of a tombstone, no marker is stored from which the tombstone could
    /// later be found and removed (trim-the-released).
    CutTombstonesForgotten,
    /// A new datacenter starts its full copy before all members know of it and count it as having no data yet
    /// (silent-member-counts-zero).
    CopiedBeforeCounted,
    /// A datacenter that relays the log of another datacenter reports its own closed timestamp for that log
    /// (any-member-relays).
    RelayClosesLog,
    /// The survivors of a lost datacenter agree on the end of its logs although one survivor has not reported
    /// (one-adopter).
    SilentSurvivorIgnored,
    /// A comparison of two datacenters reports writes in transit as differences.
    FlightIsDifference,
    /// The cursor of a webhook advances past events before the webhook has accepted them (events-wait-for-accept).
    EventCursorBeforeAccept,
    /// A log is trimmed although a webhook has not received its events (events-wait-for-accept).
    EventLogTrimmed,
    /// cursor-follows-upload: a backup passes a key whose upload has failed.
    BackupPassesFailure,
    /// cursor-follows-upload: an upload confirms a key that was written again meanwhile.
    BackupMissesOverwrite,
    /// cursor-follows-upload: a backup does not compare after a gap in a log.
    BackupIgnoresGap,
    /// cursor-follows-upload: a key is not checked again after a request with an unknown outcome.
    BackupTrustsTimeouts,
    /// backups-destroy-nothing: a backup overwrites a write that the cluster has lost.
    BackupDropsLostWrite,
    /// backups-destroy-nothing: an expiry is passed on like the delete of a client.
    BackupPassesExpiry,
    /// expiry-waits-for-backup: an object expires although its backup does not have it.
    ExpiryIgnoresBackup,
    /// Partitions have three replicas whatever their data survives, and those of a silent node are never replaced.
    MetadataStaysAsItIs,
    /// A datacenter that joins gets no mirrors of older volumes.
    JoinerStaysEmpty,
    /// recovery-asks-every-survivor: a group restarts from the first replica instead of the latest.
    RecoveryTakesAnyLog,
    /// reclaim-waits-for-voters: rows and bytes are reclaimed while a voter is missing their successors.
    SlowVoterIgnored,
    /// recovery-frees-nothing: bytes that two keys share since a recovery are reclaimed with either.
    RecoveryTrustsChunks,
    /// Segments are put on one disk when the other disks are full, and nothing reports that (facts-name-disks).
    SegmentsShareDisk,
    /// protected-bytes-wait: a new remote gets the bytes of a window at once.
    ProtectedBytesMoveAtOnce,
    /// An import overwrites keys that clients have written or deleted since it began (import-yields).
    ImportOverwritesWrites,
    /// During a rename, the request to take over the object's chunks is delayed. The partition of the new name reports
    /// that it has not taken them over, but still accepts the request when it arrives (one-owner-after-a-move).
    LateMoveAccepted,
    /// The bytes of an object that was renamed are reclaimed with its old name (one-owner-after-a-move).
    MovedBytesReclaimed,
    /// A datacenter that receives the new name of an object does not record its old names (one-owner-after-a-move).
    OldNamesNotNoted,
    /// An object that is renamed twice records only the most recent of its old names (one-owner-after-a-move).
    EarlierNamesForgotten,
    /// The old name of a renamed object is not restored when the new name is lost with its datacenter
    /// (one-owner-after-a-move).
    OldNameNotRestored,
    /// An expiry gets a new stamp, and so wins against a write that it has not seen (derived-follows-read).
    ExpiryIsOrdinaryDelete,
    /// A restored row wins against a write of another datacenter that it has not seen (restores-yield).
    RestoreWinsUnseen,
    /// A restore also reverts the keys that clients have changed since it began (restores-yield).
    RestoreRevertsClients,
    /// A restore takes the chunks of a version that was renamed (chunks-stay-with-their-key).
    RestoreTakesMovedChunks,
    /// An object whose bytes must be copied is renamed by a write and a delete (derived-follows-read).
    RenameIsCopyAndDelete,
    /// A rebuilt datacenter pulls logs before its full copy is committed (rebuild-is-forget-then-join).
    LogsPulledBeforeCopy,
    /// A rebuild leaves the keys whose newest bytes are lost as they are (rebuild-is-forget-then-join).
    LostWritesNotReverted,
    /// The removal of a datacenter ignores its mirrors of forgotten datacenters (rebuild-is-forget-then-join).
    InheritedMirrorsIgnored,
    /// The status still counts a copy that was made and has been lost (count-what-exists).
    LostCopyCounted,
    /// A removal wins against a lock that it has not seen (locks-outlive-unseen-removals).
    UnseenLockIgnored,
    /// A node trusts its wall clock although no witness has confirmed it (time-needs-a-witness).
    UnconfirmedTimeTrusted,
    /// A replica waits for ever for unacknowledged bytes that only a lost node had (lost-node-seals).
    LostTailAwaited,
    /// A lost volume is sealed at the length of a mirror that still grows (one-adopter).
    MirrorsNotFenced,
    /// A delete that only one mirror has received stays there (deletes-travel-first).
    DeletesNotRelayed,
    /// A leaving datacenter still acknowledges writes and deletes of blobs.
    LeavingChangesBlobs,
    /// A survivor calls its copy of a lost datacenter's log final while proposals wait for its disk (one-adopter).
    SurvivorReportsEarly,
    /// A secondary that has missed the notice of a commit refuses to delete the committed needle.
    MissedCommitBlocksDeletes,
    /// A node that has stopped pulling logs keeps reporting the failure of its last pull.
    OldPullFailureReported,
    /// Leases are measured with a clock that stops while the machine is suspended (apply-after-holders-know).
    LeaseClockStops,
    /// A leader applies an entry although a follower with a lease does not know of it (apply-after-holders-know).
    LeaseHolderNotAwaited,
    /// A new leader does not wait for the leases of earlier terms (apply-after-holders-know).
    EarlierLeasesIgnored,
    /// A replica that has missed a split founds the new group with its outdated rows (one-group-per-partition).
    MissedSplitKeepsRows,
    /// A node that leaves a group also deletes the partitions that were split off (one-group-per-partition).
    LeavingDeletesSplitRows,
    /// Bytes that look like a compressed chunk are decoded (compression-is-invisible).
    CompressionGuessedFromBytes,
    /// A write is accepted outside the datacenters of its class (class-names-datacenters).
    ClassDatacentersIgnored,
    /// A new remote can be used before every datacenter has it (remote-keeps-its-location).
    RemoteUsedUnconfirmed,
    /// Chunks that begin alike are stored once (only-equal-chunks-shared).
    SimilarChunksShared,
    /// Bytes are given up although a failed disk may return with their mirror (one-adopter).
    FailedDiskCountsAsEmpty,
    /// A volume switches to another disk without its latest writes (move-keeps-one-file).
    MoveMissesWrites,
    /// A directory is used without its identity file (no-identity-no-writes).
    DiskIdentityIgnored,
    /// Of two files of a volume, the one that is used does not get the deletes of the other (returning-disk-merges).
    ReturningDiskForgetsDeletes,
    /// A layout is confirmed without reading its segments back or checking its needles (verify-before-release).
    ReleasedUnverified,
    /// A segment is found by its volume and its number alone (segments-name-their-layout).
    SegmentsOfAnyLayout,
    /// Blocks enter a decode without a check of their checksums (decode-verified-blocks).
    UncheckedBlocksDecoded,
    /// A stub and a file replace each other without passing on their deletes (deletes-cross-the-switch).
    StubForgetsDeletes,
    /// A layout is used although it survives less than the replica code (never-weaker).
    WeakerLayoutAccepted,
    /// The status counts a stub as if it had the bytes (count-what-exists).
    StubsCountAsCopies,
    /// A datacenter applies its own version of a class to a shared layout (owner-chooses-datacenters).
    AnyHolderChoosesLayout,
    /// A datacenter releases a shared layout without the confirmations of the others (holder-checks-replacement).
    ReleasedAlone,
    /// A stub reports no bytes to the search for lost writes (forget-reads-layouts).
    ForgetIgnoresLayouts,
    /// An upload to a tier is not read back (verify-before-release).
    UploadNotReadBack,
    /// A datacenter deletes its copy without having read from the remote itself (verify-before-release).
    RemoteNotReadByHolders,
    /// Remote objects are deleted as soon as one datacenter has given them up (remote-deletes-wait).
    RemoteDeletedAtOnce,
    /// Remote objects that a forgotten datacenter may read are deleted without an operator (remote-deletes-wait).
    RemoteDeletedAfterForget,
    /// The bytes of a lost datacenter in a remote count as lost (forget-reads-layouts).
    ForgetIgnoresRemotes,
    /// The status counts a remote segment that is known to be missing (count-what-exists).
    LostRemoteSegmentCounted,
    /// A version of the cluster key is retired while layouts need it (members-keep-remote-layouts).
    LayoutKeyNotResealed,
    /// A conversion begins while a segment of its volume is being rebuilt (one-step-per-volume).
    ConvertedDuringRepair,
    /// Needles use the room that a disk keeps for compaction (room-before-conversion).
    NoRoomForCompaction,
    /// A node deletes a segment that has moved without probing the new file (verify-before-release).
    MovedSegmentNotProbed,
    /// A node deletes or hides its file of a segment that was rebuilt elsewhere (old-segments-stay-usable).
    OldSegmentsUnused,
    /// The record of an administrative request is written only after its change (audit-before-change).
    AuditedAfterChange,
    /// A transition gives its chunks to a version that was written meanwhile (transition-is-a-write).
    TransitionUnconditional,
    /// A transition is committed before its chunks are mirrored (transition-is-a-write).
    TransitionBeforeMirrors,
    /// A version with a transition is renamed without a copy (transition-is-a-write).
    TransitionedRenamedInPlace,
    /// A version that shares chunks is renamed without a copy (chunks-stay-with-their-key).
    SharedRenamedInPlace,
    /// An edit keeps chunks that another datacenter or incarnation wrote (chunks-stay-with-their-key).
    ForeignChunksKept,
    /// An edit replaces a version that was written meanwhile (files-keep-their-version).
    EditUnconditional,
    /// The old chunks are queued under the stamp of their version (transition-is-a-write).
    EarlierListReclaimedAtOnce,
    /// A version whose new chunks are lost is removed, although the old ones exist (transition-is-a-write).
    EarlierListNotRestored,
    /// A version in the reclaim queue keeps the chunks from before its transition (transition-is-a-write).
    QueuedRowKeepsList,
    /// A late lock restores a version with the chunks from before its transition (transition-is-a-write).
    LateCopyKeepsList,
    /// A running download goes on reading the old chunks (transition-is-a-write).
    DownloadKeepsList,
    /// Reclaim drops the states that only a hold shows (history-keeps-its-needles).
    HoldIgnoredByReclaim,
    /// The bytes of a renamed object go with its new name, while a moment shows the old (history-keeps-its-needles).
    OldNameNotHeld,
    /// A full copy leaves out the changes of history (history-keeps-its-needles).
    CopyWithoutHistory,
    /// A cloud drive evicts writes that its remote has not confirmed (cursor-follows-upload).
    UnconfirmedWriteEvicted,
    /// A cloud drive drops a delete marker while the remote still has the object (cursor-follows-upload).
    UnconfirmedDeleteForgotten,
    /// Caching or evicting an object gets a new stamp, and wins against writes in transit (cache-yields).
    CacheChangeIsNewWrite,
    /// Reclaim measures windows against stable-data (holds-arrive-first).
    HoldsNotAwaited,
    /// A snapshot does not pause the writes (snapshots-keep-order).
    SnapshotWithoutPause,
    /// The delete of a snapshot wins against a lock that it has not seen (history-outlives-credentials).
    UnseenSnapshotLockIgnored,
    /// A new home does not record the late writes of the old one (late-writes-are-listed).
    LateWriteNotListed,
    /// The partitions of a home that was taken over go on accepting writes (old-home-steps-down).
    OldHomeStays,
    /// Every datacenter decides the conditional writes that reach its partitions (`one-winner`).
    MandateIgnored,
    /// The new holder of a mandate does not wait for the writes that the earlier holders had (`one-winner`).
    MandateBeforeWrites,
    /// The heir of a takeover decides before the other datacenters have agreed (`one-winner`).
    TakeoverWithoutAgreement,
    /// The late writes of a deposed decider are merged by their stamps (`late-decisions-never-apply`).
    LateDecisionApplies,
    /// Late writes take effect if they arrive in a full copy (`late-decisions-never-apply`).
    CopiedLateDecisionApplies,
    /// A decided write is acknowledged before the standbys have it (`standbys-have-decided-writes`).
    StandbyNotAwaited,
    /// A datacenter confirms a write under a view that it knows to be outdated (`standbys-have-decided-writes`).
    StandbyIgnoresEpoch,
    /// A datacenter becomes a standby without the earlier writes (`standbys-have-decided-writes`).
    StandbyNotCaughtUp,
    /// One vote less than a majority chooses a view (`standbys-have-decided-writes`).
    MinorityChoosesView,
    /// A conditional delete wins against writes that it has not seen (`derived-follows-read`).
    MatchedDeleteIsOrdinary,
    /// A delete ends the losers of its key, also those that it has not seen (`no-quiet-loser`).
    UnseenLoserDeleted,
    /// Buckets and users that two owners create under one name become one (`no-shared-name`).
    OwnersMerged,
    /// A creator does not wait while another datacenter has reserved the name (`creators-ask-first`).
    ReservationIgnored,
    /// The delete of an inherited key leaves a tombstone, which hides nothing (`forks-hide-what-they-delete`).
    ForkDeleteLeavesNoMarker,
    /// A fork releases its parent while its own snapshots or forks still inherit (`forks-keep-their-parents`).
    ParentReleasedEarly,
    /// A snapshot is read without the writes that were lost with its datacenter (`lost-history-fails`).
    LostSnapshotServed,
    /// A partition accepts the writes of an ended generation (`generations-fence-writes`).
    FenceIgnored,
    /// A write to a virtual disk is not stamped above the writes that it depends on.
    DiskWriteNotOrdered,
    /// The recovery of a virtual disk continues after a missing record.
    DiskGapReplayed,
    /// A virtual disk acknowledges a record before the earlier ones are stored.
    DiskAckBeforeEarlier,
}

impl Planted {
    pub const ALL: &[Planted] = &[
        Planted::WallClockWins,
        Planted::WallClockStamped,
        Planted::RemoteStampNotMerged,
        Planted::StampOrderNotChecked,
        Planted::TombstoneDroppedEarly,
        Planted::CursorBeforeRows,
        Planted::ListLosesRange,
        Planted::CursorNotCompared,
        Planted::UnknownVolumeIgnored,
        Planted::ReclaimedAtStableMeta,
        Planted::CompletedPartsReclaimed,
        Planted::HorizonIgnored,
        Planted::SilentMemberIgnored,
        Planted::ReplacedFileDroppedEarly,
        Planted::StalePlanCommitted,
        Planted::WipedReplicaBelieved,
        Planted::FencedReplicaAppends,
        Planted::AcknowledgedBeforeSync,
        Planted::SessionForgetsOrigin,
        Planted::WriteFreezeIgnored,
        Planted::HomeIgnored,
        Planted::UnconfirmedDiskVotes,
        Planted::UnusedDiskConfirms,
        Planted::OldReportBelieved,
        Planted::OverwrittenBytesCounted,
        Planted::SilentDiskTakenForLost,
        Planted::LostDisksCounted,
        Planted::RowsAfterReportIgnored,
        Planted::CopyWithoutTombstones,
        Planted::CursorBeforeCopiedRows,
        Planted::CutTombstonesForgotten,
        Planted::CopiedBeforeCounted,
        Planted::RelayClosesLog,
        Planted::SilentSurvivorIgnored,
        Planted::FlightIsDifference,
        Planted::EventCursorBeforeAccept,
        Planted::EventLogTrimmed,
        Planted::BackupPassesFailure,
        Planted::BackupMissesOverwrite,
        Planted::BackupIgnoresGap,
        Planted::BackupTrustsTimeouts,
        Planted::BackupDropsLostWrite,
        Planted::BackupPassesExpiry,
        Planted::ExpiryIgnoresBackup,
        Planted::MetadataStaysAsItIs,
        Planted::JoinerStaysEmpty,
        Planted::RecoveryTakesAnyLog,
        Planted::SlowVoterIgnored,
        Planted::RecoveryTrustsChunks,
        Planted::SegmentsShareDisk,
        Planted::ProtectedBytesMoveAtOnce,
        Planted::ImportOverwritesWrites,
        Planted::LateMoveAccepted,
        Planted::MovedBytesReclaimed,
        Planted::OldNamesNotNoted,
        Planted::EarlierNamesForgotten,
        Planted::OldNameNotRestored,
        Planted::ExpiryIsOrdinaryDelete,
        Planted::RestoreWinsUnseen,
        Planted::RestoreRevertsClients,
        Planted::RestoreTakesMovedChunks,
        Planted::RenameIsCopyAndDelete,
        Planted::LogsPulledBeforeCopy,
        Planted::LostWritesNotReverted,
        Planted::InheritedMirrorsIgnored,
        Planted::LostCopyCounted,
        Planted::UnseenLockIgnored,
        Planted::UnconfirmedTimeTrusted,
        Planted::LostTailAwaited,
        Planted::MirrorsNotFenced,
        Planted::DeletesNotRelayed,
        Planted::LeavingChangesBlobs,
        Planted::SurvivorReportsEarly,
        Planted::MissedCommitBlocksDeletes,
        Planted::OldPullFailureReported,
        Planted::LeaseClockStops,
        Planted::LeaseHolderNotAwaited,
        Planted::EarlierLeasesIgnored,
        Planted::MissedSplitKeepsRows,
        Planted::LeavingDeletesSplitRows,
        Planted::CompressionGuessedFromBytes,
        Planted::ClassDatacentersIgnored,
        Planted::RemoteUsedUnconfirmed,
        Planted::SimilarChunksShared,
        Planted::FailedDiskCountsAsEmpty,
        Planted::MoveMissesWrites,
        Planted::DiskIdentityIgnored,
        Planted::ReturningDiskForgetsDeletes,
        Planted::ReleasedUnverified,
        Planted::SegmentsOfAnyLayout,
        Planted::UncheckedBlocksDecoded,
        Planted::StubForgetsDeletes,
        Planted::WeakerLayoutAccepted,
        Planted::StubsCountAsCopies,
        Planted::AnyHolderChoosesLayout,
        Planted::ReleasedAlone,
        Planted::ForgetIgnoresLayouts,
        Planted::UploadNotReadBack,
        Planted::RemoteNotReadByHolders,
        Planted::RemoteDeletedAtOnce,
        Planted::RemoteDeletedAfterForget,
        Planted::ForgetIgnoresRemotes,
        Planted::LostRemoteSegmentCounted,
        Planted::LayoutKeyNotResealed,
        Planted::ConvertedDuringRepair,
        Planted::NoRoomForCompaction,
        Planted::MovedSegmentNotProbed,
        Planted::OldSegmentsUnused,
        Planted::AuditedAfterChange,
        Planted::TransitionUnconditional,
        Planted::TransitionBeforeMirrors,
        Planted::TransitionedRenamedInPlace,
        Planted::SharedRenamedInPlace,
        Planted::ForeignChunksKept,
        Planted::EditUnconditional,
        Planted::EarlierListReclaimedAtOnce,
        Planted::EarlierListNotRestored,
        Planted::QueuedRowKeepsList,
        Planted::LateCopyKeepsList,
        Planted::DownloadKeepsList,
        Planted::HoldIgnoredByReclaim,
        Planted::OldNameNotHeld,
        Planted::CopyWithoutHistory,
        Planted::UnconfirmedWriteEvicted,
        Planted::UnconfirmedDeleteForgotten,
        Planted::CacheChangeIsNewWrite,
        Planted::HoldsNotAwaited,
        Planted::SnapshotWithoutPause,
        Planted::UnseenSnapshotLockIgnored,
        Planted::LateWriteNotListed,
        Planted::OldHomeStays,
        Planted::MandateIgnored,
        Planted::MandateBeforeWrites,
        Planted::TakeoverWithoutAgreement,
        Planted::LateDecisionApplies,
        Planted::CopiedLateDecisionApplies,
        Planted::StandbyNotAwaited,
        Planted::StandbyIgnoresEpoch,
        Planted::StandbyNotCaughtUp,
        Planted::MinorityChoosesView,
        Planted::MatchedDeleteIsOrdinary,
        Planted::UnseenLoserDeleted,
        Planted::OwnersMerged,
        Planted::ReservationIgnored,
        Planted::ForkDeleteLeavesNoMarker,
        Planted::ParentReleasedEarly,
        Planted::LostSnapshotServed,
        Planted::FenceIgnored,
        Planted::DiskWriteNotOrdered,
        Planted::DiskGapReplayed,
        Planted::DiskAckBeforeEarlier,
    ];

    /// Enables this bug for all code that runs on the calling thread. It has no effect in an optimised build.
    pub fn enable_on_this_thread(self) {
        ENABLED.set(Some(self));
    }

    /// Whether a simulation has enabled this bug. Always false in an optimised build.
    #[inline(always)]
    pub fn is_enabled(self) -> bool {
        cfg!(debug_assertions) && ENABLED.get() == Some(self)
    }
}
