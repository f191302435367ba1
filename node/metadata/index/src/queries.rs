//! Reads of a partition and of the catalog, which is the partition that holds buckets and users. LIST is in `list`.
//! Each partition stores one replication log for each *origin*, the datacenter that wrote the log's entries. A *cursor*
//! is the position up to which an origin's log has been applied here. A *stamp* is the timestamp and the datacenter id
//! of a write.
//!
//! All functions take a view that must not change during the call; the caller uses raft's read index to ensure that the
//! view is recent enough. Invariants: nothing here writes; a damaged row is an error, never treated as missing.

use std::borrow::Borrow;

use bytes::Bytes;
use meridian_replicator::{Cursor, LogEntry, LogHead, OriginCursor, StableTimes};
use meridian_types::{
    BucketId, DatacenterId, EntryHash, Incarnation, LogPosition, ObjectKey, Sequence, Stamp, Timestamp, UploadId,
};

use crate::error::IndexError;
use crate::kv::{KvRead, Step};
use crate::objects::locks::SHARES_CHUNKS;
use crate::objects::row::{
    ConflictRow, ObjectVersion, Part, PartitionState, Row, StableRow, UploadRow, VersionId, VersionKind,
    WriteFreezeRow, imported_place, row,
};
use crate::partition::copy::CopyPhase;
use crate::renames::moves::OldMoves;
use crate::tables::datacenters::DatacenterRow;
use crate::tables::remotes;
use crate::tables::table::Table;
use crate::tables::users::{GroupRow, UserRow};
use crate::keys;

pub(crate) use crate::buckets::names::stored_bucket;
pub use crate::buckets::names::{bucket, bucket_by_id, buckets};
pub use crate::buckets::write_freezes::{is_deleted, open_write_freezes, write_freeze_outcome};
pub use crate::conflicts::kept_loser;
pub use crate::events::progress::event_progress;
pub use crate::history;
pub use crate::objects::list::{ListPage, ListQuery, list};
pub use crate::objects::version_list::{ListedVersion, VersionListPage, VersionListQuery, list_versions};
pub use crate::partition::copy::{copied_logs, copied_rows, copy_row};
pub use crate::reclaim::{
    Reclaimable, Superseded, horizon, reclaimable, reclaimable_after, released, removed_ranges, superseded_after,
    trimmable, trimmed_count, visit_chunks,
};
pub use crate::renames::moves::{loan, open_loans};
pub use crate::renames::old_names::{has_renames_before, old_names, open_renames, removed_at, removed_names};
pub use crate::tables::members::{account, members_of, users, users_of_administrator};
pub use crate::usage::{bucket_usage, miscounted, usage};

row!(Cursor, Cursor, 1);

/// The length of the hash that precedes the entry in a log row. The hashes are chained: each one also covers the
/// earlier entries.
pub(crate) const LOG_HASH_LENGTH: usize = 16;

/// Reads one row.
pub(crate) fn read<R: Row>(kv: &dyn KvRead, key: &[u8]) -> Result<Option<R>, IndexError> {
    kv.get(key)?.map(|bytes| R::from_record(&bytes).map_err(|error| IndexError::row(key, error))).transpose()
}

/// Scans `[start, end)` with a visitor that may fail.
pub(crate) fn scan(
    kv: &dyn KvRead,
    start: &[u8],
    end: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<Step, IndexError>,
) -> Result<(), IndexError> {
    let mut failed = None;
    kv.scan(start, end, &mut |key, value| {
        visit(key, value).unwrap_or_else(|error| {
            failed = Some(error);
            Step::Stop
        })
    })?;
    failed.map_or(Ok(()), Err)
}

/// Collects up to `limit` values from the rows of `[start, end)`.
pub(crate) fn collect<T>(
    kv: &dyn KvRead,
    start: &[u8],
    end: &[u8],
    limit: usize,
    mut make: impl FnMut(&[u8], &[u8]) -> Result<Option<T>, IndexError>,
) -> Result<Vec<T>, IndexError> {
    let mut found = Vec::new();
    scan(kv, start, end, |key, value| {
        if found.len() == limit {
            return Ok(Step::Stop);
        }
        found.extend(make(key, value)?);
        Ok(if found.len() == limit { Step::Stop } else { Step::Next })
    })?;
    Ok(found)
}

pub(crate) fn decode<R: Row>(key: &[u8], value: &[u8]) -> Result<R, IndexError> {
    R::from_record(value).map_err(|error| IndexError::row(key, error))
}

/// The null version of a key, including tombstones.
pub(crate) fn null_version(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
) -> Result<Option<ObjectVersion>, IndexError> {
    stored_version(kv, &keys::object_null(bucket, key))
}

/// Reads the version with this row key. A tombstone is stored under its separate key.
fn stored_version(kv: &dyn KvRead, row: &[u8]) -> Result<Option<ObjectVersion>, IndexError> {
    match read(kv, row)? {
        Some(version) => Ok(Some(version)),
        None => read(kv, &keys::tombstone(row)),
    }
}

/// Like `stored_version`, but also returns the key under which the version is stored.
pub(crate) fn place_and_version(
    kv: &dyn KvRead,
    mut row: Vec<u8>,
) -> Result<Option<(Vec<u8>, ObjectVersion)>, IndexError> {
    let mut version = read(kv, &row)?;
    if version.is_none() {
        row = keys::tombstone(&row);
        version = read(kv, &row)?;
    }
    Ok(version.map(|version| (row, version)))
}

/// The row of a version, including tombstones.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn version_row(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    version: VersionId,
) -> Result<Option<ObjectVersion>, IndexError> {
    match version {
        VersionId::Null => null_version(kv, bucket, key),
        VersionId::Stamp(stamp) => stored_version(kv, &keys::object_version(bucket, key, stamp)),
    }
}

/// Whether this partition has ever stored a non-null version for the bucket.
pub(crate) fn has_versions(kv: &dyn KvRead, bucket: BucketId) -> Result<bool, IndexError> {
    Ok(kv.get(&keys::versions_marker(bucket))?.is_some())
}

/// The newest version of a key, ignoring the null version and removed versions. If the bucket never had versions, this
/// costs one look-up.
pub(crate) fn newest_version(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
) -> Result<Option<ObjectVersion>, IndexError> {
    newest_version_without(kv, bucket, key, VersionId::Null)
}

/// Like `newest_version`, but also ignores the version `removed`.
pub(crate) fn newest_version_without(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    removed: VersionId,
) -> Result<Option<ObjectVersion>, IndexError> {
    if !has_versions(kv, bucket)? {
        return Ok(None);
    }
    let (start, end) = keys::object_versions(bucket, key);
    let newest = collect(kv, &start, &end, 1, |row, value| {
        let version: ObjectVersion = decode(row, value)?;
        Ok((version.version != removed).then_some(version))
    })?;
    Ok(newest.into_iter().next())
}

/// Chooses the current version: the null version or the newest other version, whichever is newer according to
/// `ObjectVersion::place`. If the null version is a tombstone, the other version always wins.
pub(crate) fn current<V: Borrow<ObjectVersion>>(null: Option<V>, newest: Option<V>) -> Option<V> {
    match (null, newest) {
        (Some(null), Some(newest)) => {
            let is_gone = null.borrow().kind == VersionKind::Tombstone;
            Some(if is_gone || newest.borrow().place() > null.borrow().place() { newest } else { null })
        }
        (null, newest) => null.or(newest),
    }
}

/// Looks up a version, which may be an object or a delete marker. Returns `None` if it is missing or was removed.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn object_version(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    version: VersionId,
) -> Result<Option<ObjectVersion>, IndexError> {
    Ok(version_row(kv, bucket, key, version)?.filter(|row| row.kind != VersionKind::Tombstone))
}

/// Looks up an imported version by the id that it had at its source. Returns `None` if the version was removed.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn imported_version(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    id: &str,
) -> Result<Option<ObjectVersion>, IndexError> {
    Ok(imported_row(kv, bucket, key, id)?.filter(|row| row.kind != VersionKind::Tombstone))
}

/// Like `imported_version`, but also finds the tombstone of a version that was removed during its import. The search
/// reads all versions of the key, and any client can trigger it. So the search is skipped in buckets that have no
/// imported ids.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn imported_row(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    id: &str,
) -> Result<Option<ObjectVersion>, IndexError> {
    let is_named = |row: &ObjectVersion| row.original.as_ref().is_some_and(|it| it.version_id.as_deref() == Some(id));
    if let Some(null) = null_version(kv, bucket, key)?.filter(is_named) {
        return Ok(Some(null));
    }
    if kv.get(&keys::versions_marker(bucket))?.is_none_or(|marker| marker.is_empty()) {
        return Ok(None);
    }
    let (start, end) = keys::object_versions(bucket, key);
    let find = |start: &[u8], end: &[u8]| -> Result<Option<ObjectVersion>, IndexError> {
        let named = collect(kv, start, end, 1, |row, value| decode(row, value).map(|it| Some(it).filter(is_named)))?;
        Ok(named.into_iter().next())
    };
    match find(&start, &end)? {
        Some(version) => Ok(Some(version)),
        None => find(&keys::tombstone(&start), &keys::tombstone(&end)),
    }
}

/// The imported versions of a key that were last modified at `modified_ms`. For versions that were removed, the result
/// contains their tombstones.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn imported_at(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    modified_ms: u64,
) -> Result<Vec<ObjectVersion>, IndexError> {
    // Versions are stored newest first, so the range starts at the greatest sort position (`imported_place`).
    let start = keys::object_version(bucket, key, imported_place(modified_ms, u16::MAX));
    let end = keys::object_version(bucket, key, imported_place(modified_ms, 0));
    let mut found = collect(kv, &start, &end, usize::MAX, |row, value| decode(row, value).map(Some))?;
    let (start, end) = (keys::tombstone(&start), keys::tombstone(&end));
    found.extend(collect(kv, &start, &end, usize::MAX, |row, value| decode::<ObjectVersion>(row, value).map(Some))?);
    Ok(found)
}

/// Finds the imported versions of a key that were removed by clients during the import, and returns their original ids.
/// The null version is returned as the text `null`.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn removed_imports(kv: &dyn KvRead, bucket: BucketId, key: &ObjectKey) -> Result<Vec<String>, IndexError> {
    if !has_versions(kv, bucket)? {
        return Ok(Vec::new());
    }
    let removed = |row: &[u8], value: &[u8]| {
        let version: ObjectVersion = decode(row, value)?;
        let original = version.original.as_ref().filter(|_| version.is_removal_during_import());
        Ok(original.and_then(|original| original.version_id.clone()))
    };
    let (start, end) = keys::object_versions(bucket, key);
    let mut found = collect(kv, &keys::tombstone(&start), &keys::tombstone(&end), usize::MAX, removed)?;
    let null = null_version(kv, bucket, key)?;
    found.extend(null.filter(ObjectVersion::is_removal_during_import).map(|_| "null".to_owned()));
    Ok(found)
}

/// The object that clients see under a key; `None` when there is none or its last mutation was a delete.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn object(kv: &dyn KvRead, bucket: BucketId, key: &ObjectKey) -> Result<Option<ObjectVersion>, IndexError> {
    Ok(object_row(kv, bucket, key)?.filter(|version| version.kind.is_visible()))
}

/// The current version of a key, including delete markers and tombstones, so that callers can distinguish a tombstone
/// from a missing row.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn object_row(kv: &dyn KvRead, bucket: BucketId, key: &ObjectKey) -> Result<Option<ObjectVersion>, IndexError> {
    Ok(current(null_version(kv, bucket, key)?, newest_version(kv, bucket, key)?))
}

/// Whether a bucket is empty and may be deleted: no object, no version and no delete marker. Tombstones do not count.
/// As in S3, uploads in progress do not count either.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn bucket_is_empty(kv: &dyn KvRead, bucket: BucketId) -> Result<bool, IndexError> {
    let start = keys::objects_from(bucket, "");
    let found = collect(kv, &start, &keys::successor(start.clone()), 1, |row, value| {
        let version: ObjectVersion = decode(row, value)?;
        Ok(version.remote_copy().is_none().then_some(()))
    })?;
    Ok(found.is_empty())
}

/// Whether a bucket's mutations are refused here (freeze-bucket-everywhere).
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn is_frozen(kv: &dyn KvRead, bucket: BucketId) -> Result<bool, IndexError> {
    Ok(read::<WriteFreezeRow>(kv, &keys::write_freeze(bucket))?
        .is_some_and(|write_freeze| !write_freeze.attempts.is_empty()))
}

/// An upload in progress.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn upload(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    upload: UploadId,
) -> Result<Option<UploadRow>, IndexError> {
    read(kv, &keys::upload(bucket, key, upload))
}

/// Up to `limit` parts of an upload with numbers above `after`, in their order.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn parts(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    upload: UploadId,
    after: u16,
    limit: usize,
) -> Result<Vec<(u16, Part)>, IndexError> {
    let Some(first) = after.checked_add(1) else { return Ok(Vec::new()) };
    let (start, end) = (keys::part(bucket, key, upload, first), keys::parts_end(bucket, key, upload));
    collect(kv, &start, &end, limit, |row, value| {
        let number = keys::parse_part_number(row).ok_or_else(|| IndexError::key(row))?;
        Ok(Some((number, decode(row, value)?)))
    })
}

/// Up to `limit` uploads of keys that start with `prefix`, by key and then upload id. If `after` has an upload id, the
/// list starts after that upload. If it has only a key, the list starts at the next key.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn uploads(
    kv: &dyn KvRead,
    bucket: BucketId,
    prefix: &str,
    after: Option<(&ObjectKey, Option<UploadId>)>,
    limit: usize,
) -> Result<Vec<UploadRow>, IndexError> {
    let first = keys::uploads_from(bucket, prefix);
    let end = keys::successor(first.clone());
    let resumed = match after {
        None => Vec::new(),
        Some((key, None)) => keys::uploads_after(bucket, key),
        Some((key, Some(upload))) => keys::successor(keys::upload(bucket, key, upload)),
    };
    collect(kv, &first.max(resumed), &end, limit, |row, value| decode(row, value).map(Some))
}

pub(crate) fn user_row(kv: &dyn KvRead, name: &str) -> Result<Option<UserRow>, IndexError> {
    UserRow::named(kv, name)
}

/// An active user by name.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn user(kv: &dyn KvRead, name: &str) -> Result<Option<UserRow>, IndexError> {
    Ok(user_row(kv, name)?.filter(UserRow::is_active))
}

/// The active user that has an access key. If two datacenters concurrently gave the same access key to two users, every
/// datacenter returns the user whose name sorts first.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn user_by_access_key(kv: &dyn KvRead, access_key: &str) -> Result<Option<UserRow>, IndexError> {
    if access_key.contains('\0') {
        // NUL ends the access key in a row key, so this text could match the rows of another access key.
        return Ok(None);
    }
    let start = keys::access_keys(access_key);
    let names = collect(kv, &start, &keys::successor(start.clone()), usize::MAX, |row, _| {
        keys::parse_user_name(row).ok_or_else(|| IndexError::key(row)).map(|name| Some(name.to_owned()))
    })?;
    for name in names {
        if let Some(user) = user(kv, &name)? {
            return Ok(Some(user));
        }
    }
    Ok(None)
}

/// All active rows of users, and of the groups, roles and policies that accounts have created.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn all_members(kv: &dyn KvRead) -> Result<Vec<UserRow>, IndexError> {
    collect(kv, keys::USERS, &keys::successor(keys::USERS.to_vec()), usize::MAX, |key, value| {
        let user: UserRow = decode(key, value)?;
        Ok(user.is_active().then_some(user))
    })
}

pub(crate) fn group_row(kv: &dyn KvRead, name: &str) -> Result<Option<GroupRow>, IndexError> {
    GroupRow::named(kv, name)
}

/// An active group by name.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn group(kv: &dyn KvRead, name: &str) -> Result<Option<GroupRow>, IndexError> {
    Ok(group_row(kv, name)?.filter(GroupRow::is_active))
}

/// All active groups, sorted by name.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn groups(kv: &dyn KvRead) -> Result<Vec<GroupRow>, IndexError> {
    collect(kv, keys::GROUPS, &keys::successor(keys::GROUPS.to_vec()), usize::MAX, |key, value| {
        let group: GroupRow = decode(key, value)?;
        Ok(group.is_active().then_some(group))
    })
}

/// The row of a datacenter. A datacenter that was created together with the cluster has no row until its state changes.
/// Until then, it counts as a member.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn datacenter(kv: &dyn KvRead, id: DatacenterId) -> Result<Option<DatacenterRow>, IndexError> {
    read(kv, &keys::datacenter(id))
}

/// The rows of all datacenters by id, including those that were forgotten.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn datacenters(kv: &dyn KvRead) -> Result<Vec<DatacenterRow>, IndexError> {
    DatacenterRow::all(kv)
}

/// How often users and groups have changed here: cached rows are valid while this number stays the same.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn user_changes(kv: &dyn KvRead) -> Result<u64, IndexError> {
    Ok(count(kv, keys::USER_CHANGES)?.unwrap_or(0))
}

/// Reads a row that contains a single number.
pub(crate) fn count(kv: &dyn KvRead, key: &[u8]) -> Result<Option<u64>, IndexError> {
    let Some(bytes) = kv.get(key)? else { return Ok(None) };
    let count = <[u8; 8]>::try_from(&bytes[..]).map_err(|_| IndexError::key(key))?;
    Ok(Some(u64::from_be_bytes(count)))
}

/// The partition's own state; the default when it has applied nothing.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn state(kv: &dyn KvRead) -> Result<PartitionState, IndexError> {
    Ok(read(kv, keys::STATE)?.unwrap_or_default())
}

/// The end of this datacenter's own log of the partition.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn log_head(kv: &dyn KvRead, own: DatacenterId) -> Result<LogHead, IndexError> {
    let state = state(kv)?;
    let sequence = Sequence(state.next.0 - 1);
    let position = LogPosition { origin: own, incarnation: state.head_incarnation, sequence, hash: state.head };
    Ok(LogHead { position, closed: state.closed })
}

/// The sequence number of the oldest entry that is kept in an origin's log. For an empty log, returns the number that
/// its next entry will have. Trimming never removes the last entry, so a log is empty only if it never had entries, or
/// if no entry has arrived since a full copy, in which all rows of the partition are copied from another datacenter.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn oldest_kept(kv: &dyn KvRead, origin: DatacenterId) -> Result<Sequence, IndexError> {
    let (start, end) = kept_log(kv, origin)?;
    let first = collect(kv, &start, &end, 1, |row, _| {
        keys::parse_log_sequence(row).ok_or_else(|| IndexError::key(row)).map(Some)
    })?;
    match first.first() {
        Some(first) => Ok(*first),
        None => Ok(trimmed(kv, origin)?.map_or(Sequence::ZERO, |last| last.position.sequence).next()),
    }
}

/// The last entry that was trimmed from an origin's log.
pub(crate) fn trimmed(kv: &dyn KvRead, origin: DatacenterId) -> Result<Option<Cursor>, IndexError> {
    read(kv, &keys::log_trimmed(origin))
}

/// The key range `[start, end)` of the entries that are kept in an origin's log. The range starts after the last
/// trimmed entry, so that a scan does not have to skip over deleted rows.
pub(crate) fn kept_log(kv: &dyn KvRead, origin: DatacenterId) -> Result<(Vec<u8>, Vec<u8>), IndexError> {
    let (start, end) = keys::log_of(origin);
    let trimmed = trimmed(kv, origin)?.map(|Cursor { position, .. }| position);
    let kept = trimmed.map(|last| keys::log(origin, last.incarnation, last.sequence.next()));
    Ok((kept.unwrap_or(start), end))
}

/// Returns encoded `LogEntry` records of an origin. An origin begins a new incarnation whenever it starts a new log.
/// Reading starts at sequence number `from` of `incarnation`, and continues into later incarnations. The result has at
/// most `entries_max` entries and `bytes_max` bytes, but the first entry is returned even if it is larger.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn log_entries(
    kv: &dyn KvRead,
    origin: DatacenterId,
    incarnation: Incarnation,
    from: Sequence,
    entries_max: usize,
    bytes_max: usize,
) -> Result<Vec<Bytes>, IndexError> {
    let (start, end) = (keys::log(origin, incarnation, from), keys::log_of(origin).1);
    let (mut found, mut bytes) = (Vec::new(), 0);
    scan(kv, &start, &end, |row, value| {
        let entry = value.get(LOG_HASH_LENGTH..).ok_or_else(|| IndexError::key(row))?;
        bytes += entry.len();
        if found.len() == entries_max || (bytes > bytes_max && !found.is_empty()) {
            return Ok(Step::Stop);
        }
        found.push(Bytes::copy_from_slice(entry));
        Ok(Step::Next)
    })?;
    Ok(found)
}

/// The stamp of the entry at a position of an origin's log; `None` when this log has no entry there. A log always keeps
/// its last entry, so the entry at the origin's cursor can be looked up. Stamps ascend within a log, so that entry has
/// the greatest stamp that was applied from the origin.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn entry_stamp_at(kv: &dyn KvRead, origin: DatacenterId, at: OriginCursor) -> Result<Option<Stamp>, IndexError> {
    let row = keys::log(origin, at.incarnation, at.sequence);
    let Some(value) = kv.get(&row)? else {
        // After a full copy, the entry at the cursor is not stored. Its timestamp is in the `trimmed` record.
        let last = trimmed(kv, origin)?.filter(|last| OriginCursor::from(last.position) == at);
        return Ok(last.map(|last| Stamp::new(last.applied_through, origin)));
    };
    let entry = value.get(LOG_HASH_LENGTH..).ok_or_else(|| IndexError::key(&row))?;
    LogEntry::decode(entry).map(|entry| Some(entry.stamp)).map_err(|error| IndexError::row(&row, error))
}

/// The chained hash of the entry at a position of an origin's log; `None` when this log has no entry there. At the
/// position before the first entry, the hash is `EntryHash::START`.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn entry_hash_at(
    kv: &dyn KvRead,
    origin: DatacenterId,
    incarnation: Incarnation,
    sequence: Sequence,
) -> Result<Option<EntryHash>, IndexError> {
    if sequence == Sequence::ZERO {
        return Ok(Some(EntryHash::START));
    }
    let row = keys::log(origin, incarnation, sequence);
    let Some(value) = kv.get(&row)? else {
        // A cursor may be at the last trimmed entry.
        let last = trimmed(kv, origin)?.map(|cursor| cursor.position);
        let last = last.filter(|last| (last.incarnation, last.sequence) == (incarnation, sequence));
        return Ok(last.map(|last| last.hash));
    };
    let hash = value.first_chunk::<LOG_HASH_LENGTH>().ok_or_else(|| IndexError::key(&row))?;
    Ok(Some(EntryHash(*hash)))
}

/// The position up to which an origin's log is applied here.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn cursor(kv: &dyn KvRead, origin: DatacenterId) -> Result<Cursor, IndexError> {
    Ok(read(kv, &keys::cursor(origin))?.unwrap_or_else(|| Cursor::start(origin)))
}

/// The cursors of all origins from which anything was applied, by datacenter.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn cursors(kv: &dyn KvRead) -> Result<Vec<Cursor>, IndexError> {
    let end = keys::successor(keys::CURSORS.to_vec());
    collect(kv, keys::CURSORS, &end, usize::MAX, |row, value| decode(row, value).map(Some))
}

/// Up to `limit` conflicts whose losing write is stamped above `after`, ordered by the stamp of the losing write.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn conflicts(kv: &dyn KvRead, after: Option<Stamp>, limit: usize) -> Result<Vec<ConflictRow>, IndexError> {
    let start = after.map_or_else(|| keys::CONFLICTS.to_vec(), keys::conflicts_after);
    let end = keys::successor(keys::CONFLICTS.to_vec());
    collect(kv, &start, &end, limit, |row, value| decode(row, value).map(Some))
}

pub(crate) fn stable_row(kv: &dyn KvRead) -> Result<StableRow, IndexError> {
    Ok(read(kv, keys::STABLE)?.unwrap_or_default())
}

/// The stable times last committed in this partition. A stable time is a timestamp up to which every datacenter has all
/// writes.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn stable(kv: &dyn KvRead) -> Result<StableTimes, IndexError> {
    Ok(stable_row(kv)?.times)
}

/// The key range `[start, end)` of the entries of an origin's log that are not released yet. An entry is released after
/// every datacenter has applied it. The entry can then be removed, and so can a tombstone that it wrote.
pub(crate) fn unreleased(row: &StableRow, origin: DatacenterId) -> (Vec<u8>, Vec<u8>) {
    let released = row.released.get(origin);
    (keys::log(origin, released.incarnation, released.sequence.next()), keys::log_of(origin).1)
}

/// Whether `Command::Stable(times)` would do more in this partition than store the new stable times. The caller uses
/// this to avoid committing a command that has no work to do. The check reads the first unreleased entry of each log
/// and the next row of the reclaim queue, which holds overwritten and deleted versions.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn is_stable_due(kv: &dyn KvRead, own: DatacenterId, times: StableTimes) -> Result<bool, IndexError> {
    if copy_row(kv)?.is_some_and(|copy| copy.phase == CopyPhase::Rows) {
        // `Command::Stable` releases nothing while a full copy is receiving rows.
        return Ok(false);
    }
    let (row, state) = (stable_row(kv)?, state(kv)?);
    for origin in state.cursors.iter().map(|(origin, _)| origin).chain([own]) {
        let (start, end) = unreleased(&row, origin);
        let next = collect(kv, &start, &end, 1, |key, value| {
            let encoded = value.get(LOG_HASH_LENGTH..).ok_or_else(|| IndexError::key(key))?;
            LogEntry::decode(encoded).map(Some).map_err(|error| IndexError::row(key, error))
        })?;
        if next.first().is_some_and(|entry| entry.stamp.timestamp <= times.settled) {
            return Ok(true);
        }
    }
    let guessed = history::history_state(kv)?.guessed;
    if row.times.meta < guessed && guessed <= times.meta {
        return Ok(true);
    }
    let saved = (keys::DUE_TOMBSTONES, keys::due_tombstones_behind(times.settled));
    if !collect(kv, saved.0, &saved.1, 1, |_, _| Ok(Some(())))?.is_empty() {
        return Ok(true);
    }
    if OldMoves::read(kv, times.settled)?.are_there(kv)? || remotes::is_added_in(kv, row.times.meta, times.meta) {
        return Ok(true);
    }
    let (start, end) = (keys::reclaim_behind(row.times.data), keys::reclaim_behind(times.data));
    Ok(start < end && !collect(kv, &start, &end, 1, |_, _| Ok(Some(())))?.is_empty())
}

/// Whether a null version of `bucket` in this partition may share its chunks with another key. This happens if one
/// datacenter renames the version without a copy, while another one enables object lock and locks it.
///
/// # Errors
/// `IndexError` when the store fails.
pub fn may_share_chunks(kv: &dyn KvRead, bucket: BucketId) -> Result<bool, IndexError> {
    Ok(kv.get(&keys::guarded_nulls(bucket))?.is_some_and(|marker| marker[..] == *SHARES_CHUNKS))
}

/// Among the applied entries of an origin's log, finds the last one that is stamped at or below `watermark`, and
/// returns its sequence number. Stamps increase with sequence numbers (stamps-only-rise), so a binary search finds the
/// entry. Entries that were already trimmed from the log count as below the watermark.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn whole_through(view: &dyn KvRead, applied: &LogPosition, watermark: Timestamp) -> Result<Sequence, IndexError> {
    let is_whole = |sequence: u64| -> Result<bool, IndexError> {
        let from = Sequence(sequence);
        let entries = log_entries(view, applied.origin, applied.incarnation, from, 1, usize::MAX)?;
        let entry = entries.first().and_then(|entry| LogEntry::decode(entry).ok());
        Ok(entry.is_some_and(|entry| entry.sequence.0 <= sequence && entry.stamp.timestamp <= watermark))
    };
    let last = applied.sequence.0;
    if last == 0 || is_whole(last)? {
        return Ok(applied.sequence);
    }
    // Loop invariant: the entries up to `whole` are at or below the watermark, and entry `missing` is not.
    let (mut whole, mut missing) = (oldest_kept(view, applied.origin)?.0.saturating_sub(1), last);
    while whole + 1 < missing {
        let middle = whole + (missing - whole) / 2;
        if is_whole(middle)? {
            whole = middle;
        } else {
            missing = middle;
        }
    }
    Ok(Sequence(whole))
}
