//! The layout of row keys in the state of a raft group: a prefix, then fields of fixed length, then at most one object
//! key or name. `prefixes` lists the kinds of rows with their fields. docs/glossary.md explains terms such as stamp,
//! cursor, horizon and write freeze.
//!
//! Numbers are big-endian, so that rows sort by their fields. An object key contains no NUL, so a NUL can mark the end
//! of the object key. Rows then sort in the byte order of their object keys, which allows LIST to seek. Invariant: only
//! this module builds and parses row keys.

mod prefixes;

use meridian_types::{
    BucketId, BucketName, DatacenterId, Incarnation, ObjectKey, PartitionId, RequestId, Sequence, Stamp, Timestamp,
    UploadId,
};

use crate::ids::{HoldId, VersionId};

pub(crate) use prefixes::*;

pub(crate) const BUCKET_LENGTH: usize = 16;
pub(crate) const KEY_END: u8 = 0;
const SLOT_NULL: u8 = 0;
const SLOT_VERSION: u8 = 1;
const TAG_VERSION: u8 = 0;
const TAG_PART: u8 = 1;
/// Prefix and bucket.
pub(crate) const BUCKET_PREFIX_LENGTH: usize = 1 + BUCKET_LENGTH;

pub(crate) fn join(prefix: &[u8], fields: &[&[u8]]) -> Vec<u8> {
    let mut key = Vec::with_capacity(prefix.len() + fields.iter().map(|field| field.len()).sum::<usize>());
    key.extend_from_slice(prefix);
    for field in fields {
        key.extend_from_slice(field);
    }
    key
}

/// The first key that sorts after all keys that start with `prefix`. The prefix must contain a byte below 0xff.
pub(crate) fn successor(mut prefix: Vec<u8>) -> Vec<u8> {
    while let Some(last) = prefix.pop() {
        if last < u8::MAX {
            prefix.push(last + 1);
            break;
        }
    }
    assert!(!prefix.is_empty(), "the prefix has no byte below 0xff");
    prefix
}

pub(crate) fn object_null(bucket: BucketId, key: &ObjectKey) -> Vec<u8> {
    join(OBJECTS, &[&bucket.0, key.as_str().as_bytes(), &[KEY_END, SLOT_NULL]])
}

pub(crate) fn object_version(bucket: BucketId, key: &ObjectKey, stamp: Stamp) -> Vec<u8> {
    join(OBJECTS, &[&bucket.0, key.as_str().as_bytes(), &[KEY_END, SLOT_VERSION], &stamp.to_inverted_bytes()])
}

/// The row key of a version. A tombstone is stored under a separate key, which `tombstone` derives from this one.
pub(crate) fn object_row(bucket: BucketId, key: &ObjectKey, version: VersionId) -> Vec<u8> {
    match version {
        VersionId::Null => object_null(bucket, key),
        VersionId::Stamp(stamp) => object_version(bucket, key, stamp),
    }
}

/// The range `[start, end)` of a key's versions, newest first. The range does not include the null version.
pub(crate) fn object_versions(bucket: BucketId, key: &ObjectKey) -> (Vec<u8>, Vec<u8>) {
    let start = join(OBJECTS, &[&bucket.0, key.as_str().as_bytes(), &[KEY_END, SLOT_VERSION]]);
    (start, objects_after(bucket, key.as_str()))
}

/// The key under which the tombstone of an object row is stored. This key is outside the range that listings scan.
pub(crate) fn tombstone(object_row: &[u8]) -> Vec<u8> {
    join(TOMBSTONES, &[&object_row[1..]])
}

/// Converts the exclusive end of a range of object rows to the end of the matching range of tombstones.
pub(crate) fn tombstones_end(end: &[u8]) -> Vec<u8> {
    if end.starts_with(OBJECTS) { tombstone(end) } else { successor(TOMBSTONES.to_vec()) }
}

/// The key of the object row that a tombstone belongs to: the reverse of `tombstone`.
pub(crate) fn object_of_tombstone(row: &[u8]) -> Vec<u8> {
    join(OBJECTS, &[&row[1..]])
}

/// The row key at which the objects with this prefix begin.
pub(crate) fn objects_from(bucket: BucketId, prefix: &str) -> Vec<u8> {
    join(OBJECTS, &[&bucket.0, prefix.as_bytes()])
}

/// A row key that sorts after all rows of the object `key`, and before the rows of all greater object keys.
pub(crate) fn objects_after(bucket: BucketId, key: &str) -> Vec<u8> {
    join(OBJECTS, &[&bucket.0, key.as_bytes(), &[KEY_END + 1]])
}

/// Parses the key of an object row. Returns the object key, and whether the row holds the null version.
pub(crate) fn parse_object(row: &[u8]) -> Option<(&str, bool)> {
    let rest = row.get(BUCKET_PREFIX_LENGTH..)?;
    let end = rest.iter().position(|byte| *byte == KEY_END)?;
    let is_null = *rest.get(end + 1)? == SLOT_NULL;
    Some((std::str::from_utf8(&rest[..end]).ok()?, is_null))
}

/// The bucket of a row that has a bucket as its first field.
pub(crate) fn parse_bucket(row: &[u8]) -> Option<BucketId> {
    Some(BucketId(*row.get(1..)?.first_chunk::<BUCKET_LENGTH>()?))
}

pub(crate) fn usage(bucket: BucketId) -> Vec<u8> {
    join(USAGE, &[&bucket.0])
}

/// The bucket and the key of an object row.
pub(crate) fn parse_object_name(row: &[u8]) -> Option<(BucketId, ObjectKey)> {
    let bucket = BucketId(row.get(1..BUCKET_PREFIX_LENGTH)?.try_into().ok()?);
    Some((bucket, parse_object(row)?.0.parse().ok()?))
}

pub(crate) fn versions_marker(bucket: BucketId) -> Vec<u8> {
    join(VERSIONED, &[&bucket.0])
}

pub(crate) fn guarded_nulls(bucket: BucketId) -> Vec<u8> {
    join(GUARDED_NULLS, &[&bucket.0])
}

pub(crate) fn log(origin: DatacenterId, incarnation: Incarnation, sequence: Sequence) -> Vec<u8> {
    join(LOGS, &[&[origin.get()], &incarnation.0.to_be_bytes(), &sequence.0.to_be_bytes()])
}

/// The last entry that was trimmed from an origin's log.
pub(crate) fn log_trimmed(origin: DatacenterId) -> Vec<u8> {
    join(TRIMMED, &[&[origin.get()]])
}

/// Incarnation and sequence of a log row.
pub(crate) fn parse_log(row: &[u8]) -> Option<(Incarnation, Sequence)> {
    let incarnation = row.get(2..6)?.first_chunk::<4>()?;
    Some((Incarnation(u32::from_be_bytes(*incarnation)), parse_log_sequence(row)?))
}

/// The whole log of an origin: `[start, end)`.
pub(crate) fn log_of(origin: DatacenterId) -> (Vec<u8>, Vec<u8>) {
    let start = join(LOGS, &[&[origin.get()]]);
    (start.clone(), successor(start))
}

/// The sequence of a log row.
pub(crate) fn parse_log_sequence(row: &[u8]) -> Option<Sequence> {
    let sequence = row.get(1 + 1 + 4..)?;
    Some(Sequence(u64::from_be_bytes(sequence.try_into().ok()?)))
}

pub(crate) fn cursor(origin: DatacenterId) -> Vec<u8> {
    join(CURSORS, &[&[origin.get()]])
}

pub(crate) fn request(request: RequestId) -> Vec<u8> {
    join(REQUESTS, &[&request.0])
}

pub(crate) fn request_slot(slot: u32) -> Vec<u8> {
    join(REQUEST_SLOTS, &[&slot.to_be_bytes()])
}

pub(crate) fn completion(upload: UploadId) -> Vec<u8> {
    join(COMPLETIONS, &[upload.as_bytes()])
}

pub(crate) fn completion_slot(slot: u32) -> Vec<u8> {
    join(COMPLETION_SLOTS, &[&slot.to_be_bytes()])
}

pub(crate) fn upload(bucket: BucketId, key: &ObjectKey, upload: UploadId) -> Vec<u8> {
    join(UPLOADS, &[&bucket.0, key.as_str().as_bytes(), &[KEY_END], upload.as_bytes()])
}

/// The start of the uploads of keys that start with `prefix`.
pub(crate) fn uploads_from(bucket: BucketId, prefix: &str) -> Vec<u8> {
    join(UPLOADS, &[&bucket.0, prefix.as_bytes()])
}

/// The start of the uploads of keys above `key`.
pub(crate) fn uploads_after(bucket: BucketId, key: &ObjectKey) -> Vec<u8> {
    join(UPLOADS, &[&bucket.0, key.as_str().as_bytes(), &[KEY_END + 1]])
}

pub(crate) fn part(bucket: BucketId, key: &ObjectKey, upload: UploadId, number: u16) -> Vec<u8> {
    join(PARTS, &[&bucket.0, key.as_str().as_bytes(), &[KEY_END], upload.as_bytes(), number.to_be_bytes().as_slice()])
}

/// The end of an upload's parts.
pub(crate) fn parts_end(bucket: BucketId, key: &ObjectKey, upload: UploadId) -> Vec<u8> {
    successor(join(PARTS, &[&bucket.0, key.as_str().as_bytes(), &[KEY_END], upload.as_bytes()]))
}

/// The part number in the key of a part row.
pub(crate) fn parse_part_number(row: &[u8]) -> Option<u16> {
    let (_, number) = row.split_at_checked(row.len().checked_sub(2)?)?;
    Some(u16::from_be_bytes(number.try_into().ok()?))
}

pub(crate) fn reclaim_version(superseding: Stamp, bucket: BucketId, key: &ObjectKey, superseded: Stamp) -> Vec<u8> {
    let end = [KEY_END, TAG_VERSION];
    join(RECLAIM, &[&superseding.to_bytes(), &bucket.0, key.as_str().as_bytes(), &end, &superseded.to_bytes()])
}

pub(crate) fn reclaim_part(
    superseding: Stamp,
    bucket: BucketId,
    key: &ObjectKey,
    upload: UploadId,
    number: u16,
) -> Vec<u8> {
    let (stamp, end, number) = (superseding.to_bytes(), [KEY_END, TAG_PART], number.to_be_bytes());
    join(RECLAIM, &[&stamp, &bucket.0, key.as_str().as_bytes(), &end, upload.as_bytes(), &number])
}

/// A tombstone that is due for removal is normally found through its log entry. A tombstone without a log entry is
/// found through a marker row instead. Returns the key of that marker.
pub(crate) fn due_tombstone(stamp: Stamp, object_row: &[u8]) -> Vec<u8> {
    join(DUE_TOMBSTONES, &[&stamp.to_bytes(), object_row])
}

/// The start of the `due_tombstone` markers whose stamps are above `through`.
pub(crate) fn due_tombstones_behind(through: Timestamp) -> Vec<u8> {
    match through.raw().checked_add(1) {
        Some(next) => join(DUE_TOMBSTONES, &[&next.to_be_bytes()]),
        None => successor(DUE_TOMBSTONES.to_vec()),
    }
}

/// Parses a key that `due_tombstone` built. Returns the stamp and the key of the object row.
pub(crate) fn parse_due_tombstone(row: &[u8]) -> Option<(Stamp, &[u8])> {
    let (stamp, object_row) = row.get(1..)?.split_first_chunk::<{ Stamp::LENGTH }>()?;
    Some((Stamp::from_bytes(*stamp).ok()?, object_row))
}

/// The start of the reclaim rows whose superseding stamps are above `through`. The superseding stamp is the stamp of
/// the write that replaced the version or part.
pub(crate) fn reclaim_behind(through: Timestamp) -> Vec<u8> {
    match through.raw().checked_add(1) {
        Some(next) => join(RECLAIM, &[&next.to_be_bytes()]),
        None => successor(RECLAIM.to_vec()),
    }
}

/// Superseding stamp, bucket and key of a reclaim row.
pub(crate) fn parse_reclaim(row: &[u8]) -> Option<(Stamp, BucketId, ObjectKey)> {
    let (stamp, rest) = row.get(1..)?.split_first_chunk::<{ Stamp::LENGTH }>()?;
    let (bucket, rest) = rest.split_first_chunk::<BUCKET_LENGTH>()?;
    let end = rest.iter().position(|byte| *byte == KEY_END)?;
    let key = std::str::from_utf8(&rest[..end]).ok()?.parse().ok()?;
    Some((Stamp::from_bytes(*stamp).ok()?, BucketId(*bucket), key))
}

pub(crate) fn latest_list(bucket: BucketId, key: &ObjectKey, version: Stamp) -> Vec<u8> {
    join(LATEST_LISTS, &[&bucket.0, key.as_str().as_bytes(), &[KEY_END], &version.to_bytes()])
}

/// The key of a prepared move row. While a version is being renamed, this row records that the version's chunks (the
/// pieces of its bytes) are offered to the partition of the new name (see `moves`).
pub(crate) fn prepared(bucket: BucketId, key: &ObjectKey, version: Stamp) -> Vec<u8> {
    join(PREPARED_MOVES, &[&bucket.0, key.as_str().as_bytes(), &[KEY_END], &version.to_bytes()])
}

/// The key of the row that records that the chunks of a version now belong to another object key.
pub(crate) fn moved(bucket: BucketId, key: &ObjectKey, version: Stamp) -> Vec<u8> {
    join(MOVED, &[&bucket.0, key.as_str().as_bytes(), &[KEY_END], &version.to_bytes()])
}

/// Bucket, key and version in a row of `prepared` or `moved`.
pub(crate) fn parse_moved(row: &[u8]) -> Option<(BucketId, ObjectKey, Stamp)> {
    let (bucket, rest) = row.get(1..)?.split_first_chunk::<BUCKET_LENGTH>()?;
    let (key, stamp) = rest.split_last_chunk::<{ Stamp::LENGTH }>()?;
    let key = std::str::from_utf8(key.strip_suffix(&[KEY_END])?).ok()?.parse().ok()?;
    Some((BucketId(*bucket), key, Stamp::from_bytes(*stamp).ok()?))
}

pub(crate) fn moved_at(at: Stamp, moved: &[u8]) -> Vec<u8> {
    join(MOVED_AT, &[&at.to_bytes(), moved])
}

/// Parses a key that `moved_at` built. Returns the stamp of the move and the key of the `moved` row.
pub(crate) fn parse_moved_at(row: &[u8]) -> Option<(Stamp, &[u8])> {
    let (stamp, moved) = row.get(1..)?.split_first_chunk::<{ Stamp::LENGTH }>()?;
    Some((Stamp::from_bytes(*stamp).ok()?, moved))
}

/// The start of the `moved_at` rows whose stamps are above `through`.
pub(crate) fn moved_behind(through: Timestamp) -> Vec<u8> {
    join(MOVED_AT, &[&through.raw().saturating_add(1).to_be_bytes()])
}

/// The row that records whether a partition has taken the chunks that another partition prepared.
pub(crate) fn decision(reserved: Stamp, from: PartitionId) -> Vec<u8> {
    join(DECISIONS, &[&reserved.to_bytes(), &from.0.to_be_bytes()])
}

/// The start of the `decision` rows whose prepared moves are stamped above `through`.
pub(crate) fn decisions_behind(through: Timestamp) -> Vec<u8> {
    join(DECISIONS, &[&through.raw().saturating_add(1).to_be_bytes()])
}

/// The key of the row that lists the old names of a renamed object. `stamp` is the object's stamp under its new name.
pub(crate) fn rename(stamp: Stamp) -> Vec<u8> {
    join(RENAMES, &[&[stamp.datacenter.get()], &stamp.timestamp.raw().to_be_bytes()])
}

/// The stamp in a row of `rename`.
pub(crate) fn parse_rename(row: &[u8]) -> Option<Stamp> {
    let (datacenter, timestamp) = row.get(1..)?.split_first()?;
    let timestamp = Timestamp::from_raw(u64::from_be_bytes(timestamp.try_into().ok()?));
    Some(Stamp::new(timestamp, DatacenterId::new(*datacenter).ok()?))
}

/// `key` is empty for the conflict of a bucket row.
pub(crate) fn conflict(loser: Stamp, bucket: BucketId, key: &str) -> Vec<u8> {
    join(CONFLICTS, &[&loser.to_bytes(), &bucket.0, key.as_bytes(), &[KEY_END]])
}

pub(crate) fn lost_file(loser: Stamp, bucket: BucketId, key: &str) -> Vec<u8> {
    join(LOST_FILES, &[&conflict(loser, bucket, key)[CONFLICTS.len()..]])
}

/// The loser in a row of `conflict` or `lost_file`.
pub(crate) fn parse_loser(row: &[u8]) -> Option<Stamp> {
    Stamp::from_bytes(*row.get(1..)?.first_chunk()?).ok()
}

/// The start of the rows of `unseen_loser` for one key.
pub(crate) fn unseen_losers(bucket: BucketId, key: &str) -> Vec<u8> {
    join(UNSEEN_LOSERS, &[&bucket.0, key.as_bytes(), &[KEY_END]])
}

pub(crate) fn unseen_loser(bucket: BucketId, key: &str, loser: Stamp) -> Vec<u8> {
    join(&unseen_losers(bucket, key), &[&loser.to_bytes()])
}

/// The stamp at the end of a row of `unseen_loser`.
pub(crate) fn parse_unseen_loser(row: &[u8]) -> Option<Stamp> {
    Stamp::from_bytes(*row.last_chunk()?).ok()
}

pub(crate) fn unreviewed(bucket: BucketId) -> Vec<u8> {
    join(UNREVIEWED, &[&bucket.0])
}

/// Bucket and key in the row of a conflict; the key is empty for a bucket row.
pub(crate) fn parse_conflict(row: &[u8]) -> Option<(BucketId, String)> {
    let (bucket, rest) = row.get(1 + Stamp::LENGTH..)?.split_first_chunk::<BUCKET_LENGTH>()?;
    let (end, key) = rest.split_last()?;
    (*end == KEY_END).then_some((BucketId(*bucket), std::str::from_utf8(key).ok()?.to_owned()))
}

/// The start of the conflict rows whose losing write has a stamp above `stamp`.
pub(crate) fn conflicts_after(stamp: Stamp) -> Vec<u8> {
    successor(join(CONFLICTS, &[&stamp.to_bytes()]))
}

/// The start of the rows of the writes that were lost with a datacenter.
pub(crate) fn lost_writes(lost_with: DatacenterId) -> Vec<u8> {
    join(LOST_WRITES, &[&[lost_with.get()]])
}

pub(crate) fn lost_write(lost_with: DatacenterId, stamp: Stamp, bucket: BucketId, key: &ObjectKey) -> Vec<u8> {
    join(LOST_WRITES, &[&[lost_with.get()], &stamp.to_bytes(), &bucket.0, key.as_str().as_bytes(), &[KEY_END]])
}

pub(crate) fn write_freeze(bucket: BucketId) -> Vec<u8> {
    join(WRITE_FREEZES, &[&bucket.0])
}

pub(crate) fn open_write_freeze(bucket: BucketId) -> Vec<u8> {
    join(OPEN_WRITE_FREEZES, &[&bucket.0])
}

pub(crate) fn takeover(bucket: BucketId, from: DatacenterId) -> Vec<u8> {
    join(TAKEOVERS, &[&bucket.0, &[from.get()]])
}

pub(crate) fn mandate(bucket: BucketId) -> Vec<u8> {
    join(MANDATES, &[&bucket.0])
}

pub(crate) fn asker_run(bucket: BucketId) -> Vec<u8> {
    join(ASKER_RUNS, &[&bucket.0])
}

/// The bucket of a row of `write_freeze`, `open_write_freeze`, `mandate` or `unreviewed`.
pub(crate) fn parse_bucket_row(row: &[u8]) -> Option<BucketId> {
    Some(BucketId(row.get(1..)?.try_into().ok()?))
}

pub(crate) fn activity(bucket: BucketId, minute: u32) -> Vec<u8> {
    join(ACTIVITY, &[&bucket.0, &minute.to_be_bytes()])
}

pub(crate) fn lifecycle_mark(bucket: BucketId) -> Vec<u8> {
    join(LIFECYCLE_MARKS, &[&bucket.0])
}

pub(crate) fn bucket(name: &BucketName) -> Vec<u8> {
    join(BUCKETS, &[name.as_str().as_bytes()])
}

pub(crate) fn name_claim(name: &BucketName) -> Vec<u8> {
    join(FORK_CLAIMS, &[name.as_str().as_bytes()])
}

pub(crate) fn bucket_name(bucket: BucketId, name: &BucketName) -> Vec<u8> {
    join(BUCKET_NAMES, &[&bucket.0, name.as_str().as_bytes()])
}

pub(crate) fn bucket_names(bucket: BucketId) -> Vec<u8> {
    join(BUCKET_NAMES, &[&bucket.0])
}

/// The name in a row of `bucket_name`.
pub(crate) fn parse_bucket_name(row: &[u8]) -> Option<BucketName> {
    std::str::from_utf8(row.get(BUCKET_PREFIX_LENGTH..)?).ok()?.parse().ok()
}

pub(crate) fn holds(bucket: BucketId) -> Vec<u8> {
    join(HOLDS, &[&bucket.0])
}

pub(crate) fn hold(bucket: BucketId, id: HoldId) -> Vec<u8> {
    join(HOLDS, &[&bucket.0, &id.0])
}

/// `configuration` is an id that is unique in its bucket.
pub(crate) fn event_progress(bucket: BucketId, configuration: &str) -> Vec<u8> {
    join(EVENT_PROGRESS, &[&bucket.0, configuration.as_bytes()])
}

/// The bucket and the configuration in a row of `event_progress`.
pub(crate) fn parse_event_progress(row: &[u8]) -> Option<(BucketId, String)> {
    let (bucket, configuration) = row.get(1..)?.split_first_chunk::<BUCKET_LENGTH>()?;
    Some((BucketId(*bucket), std::str::from_utf8(configuration).ok()?.to_owned()))
}

pub(crate) fn backup_progress(backup: u64) -> Vec<u8> {
    join(BACKUP_PROGRESS, &[&backup.to_be_bytes()])
}

pub(crate) fn restore_job(bucket: BucketId, has_ended: bool) -> Vec<u8> {
    join(if has_ended { ENDED_RESTORES } else { OPEN_RESTORES }, &[&bucket.0])
}

pub(crate) fn vdisk_fence(bucket: BucketId) -> Vec<u8> {
    join(VDISK_FENCES, &[&bucket.0])
}

pub(crate) fn vdisk_claim(name: &BucketName) -> Vec<u8> {
    join(VDISK_CLAIMS, &[name.as_str().as_bytes()])
}

pub(crate) fn restore_fence(bucket: BucketId) -> Vec<u8> {
    join(RESTORE_FENCES, &[&bucket.0])
}

pub(crate) fn parse_backup_progress(row: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(row.get(1..)?.try_into().ok()?))
}

/// The start of the rows of `backup_entry` and `backup_order`.
pub(crate) fn backup_rows(backup: u64) -> Vec<u8> {
    join(BACKUP_KEYS, &[&backup.to_be_bytes()])
}

pub(crate) fn backup_entry(backup: u64, key: &str) -> Vec<u8> {
    join(BACKUP_KEYS, &[&backup.to_be_bytes(), &[u8::MAX], key.as_bytes()])
}

pub(crate) fn backup_order(backup: u64, state: u8, at_ms: u64, key: &str) -> Vec<u8> {
    join(BACKUP_KEYS, &[&backup.to_be_bytes(), &[state], &at_ms.to_be_bytes(), key.as_bytes()])
}

pub(crate) fn parse_backup_order(row: &[u8]) -> Option<ObjectKey> {
    std::str::from_utf8(row.get(1 + 8 + 1 + 8..)?).ok()?.parse().ok()
}

pub(crate) fn datacenter(datacenter: DatacenterId) -> Vec<u8> {
    join(DATACENTERS, &[&[datacenter.get()]])
}

pub(crate) fn access_key(access_key: &str, user: &str) -> Vec<u8> {
    join(ACCESS_KEYS, &[access_key.as_bytes(), &[KEY_END], user.as_bytes()])
}

pub(crate) fn access_keys(access_key: &str) -> Vec<u8> {
    join(ACCESS_KEYS, &[access_key.as_bytes(), &[KEY_END]])
}

/// The start of the rows of one class in `MEMBERS`, in one account or in all.
pub(crate) fn members(class: u8, account: Option<&str>) -> Vec<u8> {
    match account {
        Some(account) => join(MEMBERS, &[&[class], account.as_bytes(), &[KEY_END]]),
        None => join(MEMBERS, &[&[class]]),
    }
}

/// The user name in a row of `access_key` or of `MEMBERS`.
pub(crate) fn parse_user_name(row: &[u8]) -> Option<&str> {
    let end = row.iter().position(|byte| *byte == KEY_END)?;
    std::str::from_utf8(&row[end + 1..]).ok()
}

#[cfg(test)]
mod tests {
    use meridian_types::{BucketId, DatacenterId, ObjectKey, Stamp, Timestamp};

    use super::{
        KEY_END, object_null, object_version, objects_after, objects_from, parse_object, parse_reclaim,
        reclaim_version, successor,
    };

    const BUCKET: BucketId = BucketId([0xff; 16]);

    fn key(text: &str) -> ObjectKey {
        text.parse().unwrap()
    }

    fn stamp(raw: u64) -> Stamp {
        Stamp::new(Timestamp::from_raw(raw), DatacenterId::new(1).unwrap())
    }

    #[test]
    fn golden_bytes() {
        let bucket = BucketId([0xab; 16]);
        assert_eq!(hex::encode(object_null(bucket, &key("a/b"))), format!("6f{}612f620000", "ab".repeat(16)));
        assert_eq!(
            hex::encode(object_version(bucket, &key("a"), stamp(1))),
            format!("6f{}610001fffffffffffffffefe", "ab".repeat(16))
        );
    }

    #[test]
    fn rows_sort_like_keys_and_the_newest_version_first() {
        let mut keys = vec!["a", "a\u{1}", "a\u{1}b", "a!", "ab", "b", "\u{10ffff}", "\u{10ffff}a", "é"];
        keys.sort_unstable();
        let mut rows = Vec::new();
        for text in &keys {
            rows.push(object_null(BUCKET, &key(text)));
            rows.push(object_version(BUCKET, &key(text), stamp(9)));
            rows.push(object_version(BUCKET, &key(text), stamp(3)));
        }
        assert!(rows.is_sorted());
        for (text, rows) in keys.iter().zip(rows.chunks(3)) {
            assert!(objects_from(BUCKET, text) <= rows[0] && rows[2] < objects_after(BUCKET, text));
            assert_eq!(parse_object(&rows[0]), Some((*text, true)));
            assert_eq!(parse_object(&rows[1]), Some((*text, false)));
        }
    }

    #[test]
    fn successor_skips_trailing_ff_bytes() {
        assert_eq!(successor(objects_from(BUCKET, "")), b"p".to_vec());
        assert_eq!(successor(objects_from(BUCKET, "a")).last(), Some(&b'b'));
    }

    #[test]
    fn damaged_keys_are_rejected() {
        assert_eq!(parse_object(b"o"), None);
        assert_eq!(parse_object(&objects_from(BUCKET, "a")), None);
        let row = reclaim_version(stamp(5), BUCKET, &key("k"), stamp(4));
        assert_eq!(parse_reclaim(&row), Some((stamp(5), BUCKET, key("k"))));
        for length in 0..row.len() - 11 {
            assert_eq!(parse_reclaim(&row[..length]), None);
        }
        assert_eq!(row[row.len() - 11], KEY_END);
    }
}
