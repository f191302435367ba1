//! The single queries. Each has a number, an effort, its fields, the type of its reply, and the code that reads it.
//! Most call the function of the same name in their subject, which documents the details.
//!
//! Invariant: a number is never reused, and the fields and the reply of a released query get only additions that are
//! marked with their feature level.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use meridian_replicator::{Cursor, CursorVector, DeliveryProgress, OriginCursor};
use meridian_types::{
    BucketId, BucketName, DatacenterId, Incarnation, LogPosition, NeedleKey, ObjectKey, Remnant, Sequence, Stamp,
    Timestamp, UploadId, VolumeId,
};
use serde::{Deserialize, Serialize};

use crate::buckets::{names, sets, write_freezes};
use crate::history::{self, PastView, arrival};
use crate::kv::KvRead;
use crate::objects::{list, version_list, versions};
use crate::partition::{self, copy};
use crate::query::{Effort, Query, append_step, run_as};
use crate::renames::{moves, old_names};
use crate::tables::table::Table;
use crate::tables::user_fields::{self, Field};
use crate::tables::{datacenters, members};
use crate::{
    BucketRange, BucketRow, ChunkRef, ConflictRow, CopyRow, DatacenterRow, EventBacklog, EventKind, EventTarget,
    GroupRow, Having, IndexError, KmsKeyRow, ListPage, ListQuery, LostBytes, LostPage, LostWriteRow, MemberKind,
    ObjectEvent, ObjectVersion, OldName, OpenRename, Part, RemovedName, SealedObjects, UploadRow, Usage, UserRow,
    VersionId, VersionListPage, VersionListQuery, WriteFreezeAttempt, WriteFreezeOutcome, backups, conflicts, deciders,
    drives, events, keys, present, restores, uploads, usage,
};

pub use crate::history::Which;

macro_rules! queries {
    ($kv:ident; $(
        $(#[$doc:meta])*
        $number:literal $effort:ident $name:ident { $($field:ident: $type:ty),* } -> $reply:ty = $run:expr;
    )*) => {
        $(
            $(#[$doc])*
            #[derive(Debug, Clone, Serialize, Deserialize)]
            pub struct $name { $(pub $field: $type),* }

            impl Query for $name {
                type Reply = $reply;

                fn run(&self, $kv: &dyn KvRead) -> Result<$reply, IndexError> {
                    let Self { $($field),* } = self;
                    $run
                }

                fn effort(&self) -> Effort {
                    Effort::$effort
                }

                fn append_to(&self, request: Vec<u8>) -> Vec<u8> {
                    append_step(request, $number, self)
                }
            }
        )*

        pub(super) fn run_step<'r>(
            kv: &dyn KvRead,
            number: u8,
            fields: &'r [u8],
            reply: Vec<u8>,
        ) -> Result<(&'r [u8], Vec<u8>), super::QueryError> {
            match number {
                $($number => run_as::<$name>(kv, fields, reply),)*
                _ => Err(super::QueryError::Unreadable(format!(
                    "query {number} is unknown to the node that has the rows; upgrade that node"
                ))),
            }
        }
    };
}

queries! { kv;
    /// The row of a version, which may be a delete marker or a tombstone.
    1 Lookup Row { bucket: BucketId, key: ObjectKey, which: Which } -> Option<ObjectVersion> =
        which.row(kv, *bucket, key);
    /// What a GET reads: the current row, or the named version unless it was removed. Also returns the `LastStamps`,
    /// unless the row is the only one that its key can have, and so carries the stamp of the last change.
    2 Lookup Read { bucket: BucketId, key: ObjectKey, which: Which, is_versioned: bool, own: DatacenterId }
        -> (Option<ObjectVersion>, Option<Vec<Stamp>>) = {
        let is_shown = |row: &ObjectVersion| *which == Which::Current || row.kind != crate::VersionKind::Tombstone;
        let row = which.row(kv, *bucket, key)?.filter(is_shown);
        let is_only = !is_versioned && row.as_ref().is_some_and(|row| row.version == VersionId::Null);
        Ok((row, (!is_only).then(|| last_stamps(kv, *own))))
    };
    3 Lookup Object { bucket: BucketId, key: ObjectKey } -> Option<ObjectVersion> = versions::object(kv, *bucket, key);
    4 Lookup ImportedAt { bucket: BucketId, key: ObjectKey, modified_ms: u64 } -> Vec<ObjectVersion> =
        versions::imported_at(kv, *bucket, key, *modified_ms);
    5 Lookup RemovedImports { bucket: BucketId, key: ObjectKey } -> Vec<String> =
        versions::removed_imports(kv, *bucket, key);
    /// Also returns the key at which it has stopped, if it has met `markers_max` delete markers.
    6 Range List { bucket: BucketId, query: ListQuery, markers_max: usize } -> (ListPage, Option<String>) =
        list::list_within(kv, *bucket, query, *markers_max);
    7 Range ListVersions { bucket: BucketId, query: VersionListQuery } -> VersionListPage =
        version_list::list_versions(kv, *bucket, query);
    150 Lookup LastRestore { bucket: BucketId } -> Option<crate::RestoreJob> = restores::last_job(kv, *bucket);
    151 Lookup OpenRestores {} -> Vec<crate::RestoreJob> = restores::open_jobs(kv);
    152 Range ChangedSince { bucket: BucketId, key: ObjectKey, moment: crate::Moment } -> bool =
        restores::is_changed_since(kv, *bucket, key, moment);
    8 Range BucketIsEmpty { bucket: BucketId } -> bool = versions::bucket_is_empty(kv, *bucket);
    100 Range DriveRows { bucket: BucketId, from: Option<Vec<u8>>, with_evicted: bool }
        -> (Vec<crate::DriveRow>, Option<Vec<u8>>) =
        drives::drive_rows(kv, *bucket, from.as_deref(), *with_evicted);
    101 Lookup StableMeta {} -> Timestamp = Ok(partition::stable(kv)?.meta);
    9 Lookup Upload { bucket: BucketId, key: ObjectKey, upload: UploadId } -> Option<UploadRow> =
        uploads::upload(kv, *bucket, key, *upload);
    10 Lookup Parts { bucket: BucketId, key: ObjectKey, upload: UploadId, after: u16, limit: usize }
        -> Vec<(u16, Part)> = uploads::parts(kv, *bucket, key, *upload, *after, *limit);
    11 Range Uploads { bucket: BucketId, prefix: String, after: Option<(ObjectKey, Option<UploadId>)>, limit: usize }
        -> Vec<UploadRow> =
        uploads::uploads(kv, *bucket, prefix, after.as_ref().map(|(key, upload)| (key, *upload)), *limit);
    12 Lookup TotalUsage {} -> Usage = Ok(partition::state(kv)?.usage);
    14 Range UsageOf { buckets: Vec<BucketId> } -> Vec<Usage> =
        buckets.iter().map(|bucket| usage::bucket_usage(kv, *bucket)).collect();
    13 Lookup BucketUsage { bucket: BucketId } -> Usage = usage::bucket_usage(kv, *bucket);
    15 Range Conflicts { after: Option<Stamp>, limit: usize } -> Vec<ConflictRow> =
        conflicts::conflicts(kv, *after, *limit);
    16 Lookup KeptLoser { bucket: BucketId, key: ObjectKey, loser: Stamp, now: Timestamp } -> Option<ObjectVersion> =
        conflicts::kept_loser(kv, *bucket, key, *loser, *now);
    199 Range Unreviewed {} -> Vec<(BucketId, u64)> = conflicts::unreviewed(kv);
    78 Partition Contents { bucket: BucketId, rows_max: u32 } -> crate::Contents =
        crate::Contents::read(kv, *bucket, *rows_max);
    /// Counts the objects whose sealed key begins with `prefix`.
    17 Partition Sealed { prefix: Vec<u8> } -> SealedObjects =
        crate::sealed_objects(kv, &|sealed| sealed.starts_with(prefix));
    /// The current row of a key. Unless a client has written that row, also whether clients have removed imported
    /// versions of the key.
    18 Lookup RowAndRemovals { bucket: BucketId, key: ObjectKey } -> (Option<ObjectVersion>, bool) = {
        let row = versions::object_row(kv, *bucket, key)?;
        let is_written = row.as_ref().is_some_and(|row| !row.is_imported());
        Ok((row, !is_written && !versions::removed_imports(kv, *bucket, key)?.is_empty()))
    };

    /// Like `Row`, at a moment.
    110 Lookup RowAt { bucket: BucketId, key: ObjectKey, which: Which, moment: crate::Moment }
        -> Option<ObjectVersion> = history::row_at(kv, *bucket, key, which, moment);
    111 Range ListAt { bucket: BucketId, query: ListQuery, moment: crate::Moment } -> ListPage =
        list::list(&PastView::new(kv, *bucket, moment)?, *bucket, query);
    112 Range ListVersionsAt { bucket: BucketId, query: VersionListQuery, moment: crate::Moment } -> VersionListPage =
        version_list::list_versions(&PastView::new(kv, *bucket, moment)?, *bucket, query);
    140 Range ListLayer { bucket: BucketId, query: ListQuery, at: Option<crate::Moment>, hides: bool }
        -> crate::LayerPage = match at {
        Some(moment) => crate::list_layer(&PastView::new(kv, *bucket, moment)?, *bucket, query, *hides),
        None => crate::list_layer(kv, *bucket, query, *hides),
    };
    113 Range Differences {
        bucket: BucketId, prefix: String, after: Option<ObjectKey>, from: crate::Moment, to: Option<crate::Moment>,
        limit: usize
    } -> crate::history::DifferencePage =
        history::differences(kv, *bucket, (prefix, after.as_ref()), (from, to.as_ref()), *limit);
    115 Partition HeldSpace { bucket: BucketId, protection: crate::Protection } -> crate::history::HeldSpace =
        history::held_space(kv, *bucket, protection);
    116 Partition Activity { bucket: BucketId, from: Timestamp, step_ms: u64, steps: u32 }
        -> Vec<crate::history::Activity> =
        history::activity(kv, *bucket, *from, (*step_ms, *steps));
    /// Those of `needles` that an object uses, now or in the past.
    117 Partition SharedOf { needles: BTreeSet<(VolumeId, NeedleKey)> } -> BTreeSet<(VolumeId, NeedleKey)> = {
        let mut used = UsedOf { needles: needles.clone() }.run(kv)?;
        history::visit_versions(kv, &mut |_, _, version| {
            let chunks = version.chunks().iter();
            used.extend(chunks.flat_map(ChunkRef::needles).filter(|needle| needles.contains(needle)));
        })?;
        Ok(used)
    };

    /// The current object of a key, with its `old_names`.
    20 Lookup ObjectAndOldNames { bucket: BucketId, key: ObjectKey, own: DatacenterId }
        -> Option<(ObjectVersion, Option<Vec<OldName>>)> = {
        let Some(version) = versions::object(kv, *bucket, key)? else { return Ok(None) };
        // Through a lock, or the removal of a later version, it may have returned after that version took its chunks.
        // A rename reads this again during its prepared move, so `apply` need not check it.
        if version.has_guards() || versions::has_versions(kv, *bucket)? {
            return Ok(Some((version, None)));
        }
        old_names::old_names(kv, *own, key, &version).map(|old_names| Some((version, old_names)))
    };
    /// The current object of a key, if an `Edit` in the datacenter `own` may keep its chunks.
    160 Lookup Editable { bucket: BucketId, key: ObjectKey, own: DatacenterId } -> Option<ObjectVersion> =
        old_names::editable(kv, *own, partition::state(kv)?.incarnation, *bucket, key);
    /// Whether the current object of a key is being moved to a rename.
    21 Lookup IsPrepared { bucket: BucketId, key: ObjectKey } -> bool = match versions::object(kv, *bucket, key)? {
        Some(version) => Ok(moves::prepared(kv, *bucket, key, version.stamp)?.is_some()),
        None => Ok(false),
    };
    22 Range OpenRenames { origin: DatacenterId, after: Timestamp, limit: usize } -> Vec<OpenRename> =
        old_names::open_renames(kv, *origin, *after, Timestamp::MAX, *limit);
    23 Range RemovedNames { origin: DatacenterId, after: Timestamp, limit: usize } -> Vec<RemovedName> =
        old_names::removed_names(kv, *origin, *after, *limit);
    24 Lookup RemovedAt { bucket: BucketId, name: OldName } -> Option<Stamp> = old_names::removed_at(kv, *bucket, name);
    /// Like `has_renames_before`, but also true while the partition is being copied and is missing rows.
    25 Range MayHaveRenames { origin: DatacenterId, before: Incarnation } -> bool =
        Ok(partition::state(kv)?.is_incomplete || old_names::has_renames_before(kv, *origin, *before)?);

    30 Lookup MayShareChunks { bucket: BucketId } -> bool = versions::may_share_chunks(kv, *bucket);
    /// Those of `needles` that an object uses.
    31 Partition UsedOf { needles: BTreeSet<(VolumeId, NeedleKey)> } -> BTreeSet<(VolumeId, NeedleKey)> =
        Ok(crate::needle_owners(kv, needles, usize::MAX)?.iter().map(|owner| (owner.volume, owner.needle)).collect());
    /// The needles that any row refers to, in each of some volumes from a key on.
    32 Partition UsedIn { firsts: BTreeMap<VolumeId, NeedleKey> } -> UsedNeedles = used_in(kv, firsts);
    33 Range LostVersions { after: Option<Vec<u8>>, rows_max: usize, lost: LostBytes } -> LostPage =
        crate::lost_versions(kv, after.as_deref(), *rows_max, &|chunk| lost.contains(chunk));
    34 Range RevertedWrites { lost_with: DatacenterId, after: Option<Vec<u8>>, limit: usize }
        -> Vec<(Vec<u8>, LostWriteRow)> = crate::reverted_writes(kv, *lost_with, after.as_deref(), *limit);
    /// The versions with a needle in one of these volumes that its remnant does not have. They have no fall-back.
    35 Range UndecodableVersions { after: Option<Vec<u8>>, rows_max: usize, volumes: BTreeMap<VolumeId, Remnant> }
        -> LostPage = {
        let mut page = crate::lost_versions(kv, after.as_deref(), *rows_max, &|chunk| is_undecodable(volumes, chunk))?;
        page.versions.retain(|found| found.version.body().is_some());
        page.versions.iter_mut().for_each(|found| found.falls_back_to = None);
        Ok(page)
    };
    /// `volumes` is as for `UndecodableVersions`.
    170 Range LostHistory {
        from: Option<Vec<u8>>, rows_max: usize, keepers: Vec<crate::Keeper>, lost: LostBytes,
        volumes: BTreeMap<VolumeId, Remnant>
    } -> crate::history::LostCounts = {
        let is_lost = |chunk: &ChunkRef| lost.contains(chunk) || is_undecodable(volumes, chunk);
        history::count_lost(kv, from.as_deref(), *rows_max, keepers, &is_lost)
    };

    195 Lookup MandateOf { bucket: BucketId } -> Option<crate::Mandate> = deciders::mandate(kv, *bucket);
    196 Range MandatesConcerning { datacenter: DatacenterId } -> Vec<BucketId> = deciders::concerning(kv, *datacenter);
    197 Lookup MandateChanges {} -> u64 = deciders::mandate_changes(kv);
    198 Lookup AskerRunOf { bucket: BucketId } -> Option<crate::AskerRun> =
        crate::record::read(kv, &keys::asker_run(*bucket));
    /// With the incarnation of this datacenter.
    200 Lookup ViewOf { bucket: BucketId } -> (Option<meridian_replicator::View>, Incarnation) =
        Ok((crate::tables::views::view_of(kv, *bucket)?, partition::state(kv)?.incarnation));
    201 Lookup RelianceOf { succession: crate::Succession, own: DatacenterId, now: Timestamp } -> crate::Reliance =
        deciders::reliance(kv, succession, *own, *now);
    202 Range LostFiles { limit: usize } -> Vec<(BucketId, ObjectKey, Stamp)> = conflicts::lost_files(kv, *limit);

    /// The stamp of the last entry of each log, which together cover everything that the partition has applied.
    40 Lookup LastStamps { own: DatacenterId } -> Vec<Stamp> = Ok(last_stamps(kv, *own));
    /// The end of this datacenter's log.
    41 Lookup Head { own: DatacenterId } -> LogPosition = Ok(partition::log_head(kv, *own)?.position);
    /// How far the log of another datacenter is applied.
    42 Lookup Applied { origin: DatacenterId } -> Cursor = partition::cursor(kv, *origin);
    /// How far the logs of all other datacenters are applied.
    43 Lookup AllApplied {} -> Vec<(DatacenterId, Cursor)> =
        partition::state(kv)?.cursors.iter().map(|(origin, _)| Ok((origin, partition::cursor(kv, origin)?))).collect();
    /// Whether an origin's log is applied up to `stamp`. This is the case if an entry with this stamp or a later one is
    /// applied, or if the origin has promised that no further entry has a stamp at or below it (stamps-only-rise).
    44 Lookup HasReached { origin: DatacenterId, stamp: Timestamp } -> bool = {
        let cursor = partition::cursor(kv, *origin)?;
        let last = || partition::entry_stamp_at(kv, *origin, OriginCursor::from(cursor.position));
        Ok(cursor.applied_through >= *stamp || last()?.is_some_and(|last| last.timestamp >= *stamp))
    };
    /// How far an origin's log is applied, and the last of those entries that is stamped at or below `watermark`.
    45 Lookup WholeThrough { origin: DatacenterId, watermark: Timestamp } -> (LogPosition, Sequence) = {
        let applied = partition::cursor(kv, *origin)?.position;
        Ok((applied, partition::whole_through(kv, &applied, *watermark)?))
    };
    /// Like `log_entries`, but begins no earlier than the oldest entry that is kept.
    46 Range Entries { origin: DatacenterId, from: OriginCursor, entries_max: usize, bytes_max: usize }
        -> Vec<Bytes> = {
        let sequence = from.sequence.max(partition::oldest_kept(kv, *origin)?);
        partition::log_entries(kv, *origin, from.incarnation, sequence, *entries_max, *bytes_max)
    };
    47 Lookup FullCopy {} -> Option<CopyRow> = copy::copy_row(kv);
    /// The progress of a webhook, and the matching events that wait for it. A webhook without progress gets the events
    /// after `begins`.
    48 Range Backlog {
        own: DatacenterId, target: EventTarget, begins: Timestamp, prefix: String, suffix: String, kinds: Vec<EventKind>
    } -> (DeliveryProgress, EventBacklog) = {
        let progress = match crate::record::read(kv, &keys::event_progress(target.bucket, &target.id))? {
            Some(progress) => progress,
            None => DeliveryProgress::starting(crate::events_since(kv, *own, *begins)?),
        };
        let has_key = |key: &str| key.starts_with(prefix) && key.ends_with(suffix);
        let wanted = |it: &ObjectEvent| {
            it.bucket == target.bucket && has_key(it.key.as_str()) && kinds.contains(&it.kind)
        };
        Ok((progress, crate::event_backlog(kv, *own, progress.through, &wanted)?))
    };
    75 Range Changes {
        own: DatacenterId, after: Option<CursorVector>, bucket: BucketId, prefix: String, suffix: String
    } -> crate::ChangePage = {
        let has_key = |key: &str| key.starts_with(prefix) && key.ends_with(suffix);
        let wanted = |it: &ObjectEvent| it.bucket == *bucket && has_key(it.key.as_str());
        events::changes_behind(kv, *own, after.as_ref(), &wanted)
    };
    90 Range BacklogOfBackup { scope: crate::BackupScope } -> crate::BackupBacklog =
        backups::backlog(kv, scope);
    91 Range BackupEntries { backup: u64, state: crate::BackupState, after: Option<(u64, ObjectKey)>, limit: usize }
        -> Vec<(ObjectKey, crate::BackupEntry)> =
        backups::entries(kv, *backup, *state, after.as_ref(), *limit);
    /// The current row of a key, if the remote has confirmed it or the backup does not cover it.
    92 Range BackedUp { own: DatacenterId, backup: u64, bucket: BucketId, key: ObjectKey } -> Option<ObjectVersion> =
        backups::backed_up(kv, *own, *backup, *bucket, key);
    93 Range MayFollowLoss { scope: crate::BackupScope, key: ObjectKey } -> bool =
        backups::may_follow_loss(kv, scope, key);

    60 Lookup Bucket { name: BucketName } -> Option<BucketRow> = names::bucket(kv, name);
    61 Lookup BucketById { id: BucketId } -> Option<BucketRow> = names::bucket_by_id(kv, *id);
    62 Range Buckets { range: BucketRange, limit: usize } -> Vec<BucketRow> = sets::buckets_in(kv, range, *limit);
    188 Range BucketsWith { settings: Vec<Having> } -> Vec<BucketRow> = sets::buckets_with(kv, settings);
    189 Lookup CountWith { setting: Having } -> u64 = sets::count_with(kv, *setting);
    193 Lookup UseOfName { name: crate::UniqueName } -> crate::NameUse = name.use_in(kv);
    /// Up to `limit` active buckets that are set aside, and the active users that are.
    194 Range SetAside { limit: usize } -> (Vec<BucketRow>, Vec<UserRow>) =
        Ok((sets::set_aside(kv, *limit)?, user_fields::rows_with(kv, Field::SetAside)?));
    180 Lookup Vdisk { name: BucketName } -> Option<crate::VdiskBucket> = crate::buckets::vdisks::names::disk(kv, name);
    181 Range Vdisks {} -> Vec<crate::VdiskBucket> = crate::buckets::vdisks::names::disks(kv);
    63 Lookup FreezeOutcome { bucket: BucketId, attempt: WriteFreezeAttempt } -> WriteFreezeOutcome =
        write_freezes::write_freeze_outcome(kv, *bucket, *attempt);
    76 Lookup WriteFreeze { bucket: BucketId } -> crate::WriteFreezeRow =
        crate::record::read(kv, &keys::write_freeze(*bucket)).map(Option::unwrap_or_default);
    64 Lookup Datacenters {} -> Vec<DatacenterRow> = datacenters::datacenters(kv);
    65 Lookup KmsKey { id: String } -> Option<KmsKeyRow> = crate::kms_key_row(kv, id);
    66 Range KmsKeys {} -> Vec<KmsKeyRow> = KmsKeyRow::all(kv);
    74 Lookup Classes {} -> crate::ClassList = crate::ClassList::read(kv);
    77 Range Remotes {} -> Vec<crate::RemoteRow> = crate::remote_rows(kv);
    /// The live snapshots, forks and restores.
    130 Range Holds { bucket: Option<BucketId> } -> Vec<crate::HoldRow> = crate::holds::live_moments(kv, *bucket);
    /// What reclaim must keep in each bucket; `None` while the catalog is being copied. `at` must not exceed the time
    /// of `holds-arrive-first` as it was before the query. `grace_ms` is the window that every bucket has.
    131 Range Protections { buckets: Vec<BucketId>, at: Timestamp, grace_ms: u64 } -> Option<Vec<crate::Protection>> =
        crate::holds::protections(kv, buckets, *at, *grace_ms);
    132 Range HoldsOf { bucket: BucketId } -> crate::BucketHolds = crate::BucketHolds::read(kv, *bucket);
    /// The buckets that have a hold, a window or a schedule, even a removed one.
    133 Range HeldBuckets {} -> Vec<(BucketName, BucketId)> =
        Ok(crate::holds::first_rows(kv)?.into_iter().map(|row| (row.bucket_name, row.bucket)).collect());
    /// For each datacenter, the time up to which the partition has all entries that its log will ever have.
    134 Lookup Passed { own: DatacenterId } -> BTreeMap<DatacenterId, Timestamp> = arrival::passed(kv, *own);
    135 Range OmitsWrite { bucket: BucketId, moment: crate::Moment } -> bool =
        arrival::omits_write(kv, *bucket, moment);
    67 Lookup User { name: String } -> Option<UserRow> = members::user(kv, name);
    68 Range Users { prefix: String, after: Option<String>, limit: usize } -> Vec<UserRow> =
        user_fields::users_in(kv, prefix, after.as_deref(), *limit);
    69 Range Providers {} -> Vec<UserRow> = members::providers(kv);
    192 Lookup Candidates { account: String, kind: MemberKind, name: String } -> Vec<UserRow> =
        user_fields::candidates(kv, account, *kind, name);
    190 Range Principals { texts: BTreeSet<String>, owner: String } -> Vec<UserRow> =
        user_fields::principals(kv, texts, owner);
    /// The groups and policies of an account that have these names in any case, with the policies that the groups have
    /// attached. Then the groups of the administrator that have these names.
    191 Range Named { account: String, groups: Vec<String>, policies: Vec<String> } -> (Vec<UserRow>, Vec<GroupRow>) =
        named(kv, account, groups, policies);
    70 Range Groups {} -> Vec<GroupRow> = members::groups(kv);
    71 Lookup UserChanges {} -> u64 = members::user_changes(kv);
    /// A user or a role, with the rows that give it rights.
    72 Lookup RightsOf { name: String } -> Option<Rights> =
        members::user(kv, name)?.map(|user| rights(kv, user)).transpose();
    /// Like `RightsOf`, for the holder of an access key.
    73 Lookup KeyHolder { access_key: String } -> Option<Rights> =
        members::user_by_access_key(kv, access_key)?.map(|user| rights(kv, user)).transpose();
    /// The number of active buckets of an account.
    184 Lookup BucketCount { owner: Option<String> } -> u64 = sets::bucket_count(kv, owner.as_deref());
    185 Range ProtectedBuckets { now_ms: u64 } -> std::collections::BTreeSet<BucketId> =
        super::protected::protected_buckets(kv, *now_ms);
    186 Range VolumesOfBucket { bucket: BucketId, from: Option<Vec<u8>> }
        -> (std::collections::BTreeSet<meridian_types::VolumeId>, Option<Vec<u8>>) =
        super::protected::volumes_of_bucket(kv, *bucket, from.as_deref());
    187 Partition NeedlesIn { volumes: Vec<VolumeId> } -> BTreeMap<VolumeId, Vec<NeedleKey>> =
        super::protected::needles_in(kv, &volumes.iter().map(|volume| (*volume, NeedleKey(0))).collect());
    182 Lookup Account { id: String } -> Option<UserRow> = members::account(kv, id);
    183 Range MembersOf { account: String, kind: MemberKind } -> Vec<UserRow> = members::members_of(kv, account, *kind);
}

fn is_undecodable(volumes: &BTreeMap<VolumeId, Remnant>, chunk: &ChunkRef) -> bool {
    volumes.get(&chunk.fid.volume).is_some_and(|rest| !chunk.fids().all(|fid| rest.has(fid.key, chunk.end_offset)))
}

/// A log that can't be read is left out, because recording a stamp never fails a request.
///
/// These are the stamps of entries, not closed timestamps. A closed timestamp is not a write, so a client can't have
/// seen it. It may also have reached only this datacenter: if its origin then went down, requests with a causal token
/// that names it would block in all other datacenters.
fn last_stamps(kv: &dyn KvRead, own: DatacenterId) -> Vec<Stamp> {
    let Ok(state) = partition::state(kv) else { return Vec::new() };
    let head = OriginCursor { incarnation: state.head_incarnation, sequence: Sequence(state.next.0 - 1) };
    let logs = state.cursors.iter().chain([(own, head)]);
    logs.filter_map(|(origin, last)| partition::entry_stamp_at(kv, origin, last).ok()?).collect()
}

/// The needles that a partition refers to, and the state in which they were read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsedNeedles {
    pub horizon: Timestamp,
    pub closed: Timestamp,
    pub incarnation: Incarnation,
    /// Rows are missing, because the partition is being copied.
    pub is_incomplete: bool,
    /// Empty if the partition is incomplete or has no horizon.
    pub needles: BTreeMap<VolumeId, Vec<NeedleKey>>,
}

fn used_in(kv: &dyn KvRead, firsts: &BTreeMap<VolumeId, NeedleKey>) -> Result<UsedNeedles, IndexError> {
    let (horizon, state) = (partition::horizon(kv)?, partition::state(kv)?);
    let is_incomplete = copy::copy_row(kv)?.is_some_and(|copy| copy.is_incomplete());
    let is_usable = horizon > Timestamp::ZERO && !is_incomplete;
    let needles = if is_usable { super::protected::needles_in(kv, firsts)? } else { BTreeMap::new() };
    Ok(UsedNeedles { horizon, closed: state.closed, incarnation: state.incarnation, is_incomplete, needles })
}

/// The rows from which the policies of a user or a role follow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights {
    pub user: UserRow,
    /// Its groups, in the order of their names.
    pub groups: Vec<Group>,
    /// The managed policies that the user or one of its groups may have attached.
    pub policies: Vec<UserRow>,
    /// `None` if the account is deleted, or is that of the administrator.
    pub account: Option<UserRow>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Group {
    /// A group of an account, which was made through IAM.
    Member(Box<UserRow>),
    /// A group of the administrator, with its name.
    Plain(String, Box<GroupRow>),
}

fn rights(kv: &dyn KvRead, user: UserRow) -> Result<Rights, IndexError> {
    let (mut groups, mut of_account) = (Vec::new(), Vec::new());
    for (name, ()) in present(&user.groups) {
        if let Some(group) = members::user(kv, name)? {
            of_account.push(group.clone());
            groups.push(Group::Member(Box::new(group)));
        } else {
            groups.extend(members::group(kv, name)?.map(|group| Group::Plain(name.to_owned(), Box::new(group))));
        }
    }
    let policies = attached_to(kv, of_account.iter().chain([&user]))?;
    let is_account = user.account() == user.profile.id;
    let account = if is_account { Some(user.clone()) } else { members::account(kv, user.account())? };
    Ok(Rights { user, groups, policies, account })
}

fn attached_to<'r>(kv: &dyn KvRead, rows: impl Iterator<Item = &'r UserRow>) -> Result<Vec<UserRow>, IndexError> {
    user_fields::policies_named(kv, rows.flat_map(|row| present(&row.attached)).map(|(arn, ())| arn))
}

fn named(
    kv: &dyn KvRead,
    account: &str,
    groups: &[String],
    policies: &[String],
) -> Result<(Vec<UserRow>, Vec<GroupRow>), IndexError> {
    let (mut rows, mut plain) = (Vec::new(), Vec::new());
    for name in groups {
        rows.extend(user_fields::rows_with(kv, Field::Called { account, kind: MemberKind::Group, name })?);
        plain.extend(members::group(kv, name)?);
    }
    rows.extend(attached_to(kv, rows.iter())?);
    for name in policies {
        rows.extend(user_fields::rows_with(kv, Field::Called { account, kind: MemberKind::Policy, name })?);
    }
    rows.sort_by(|one, other| one.name.cmp(&other.name));
    rows.dedup();
    Ok((rows, plain))
}
