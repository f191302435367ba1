//! The row keys of history (docs/formats/history.md).

use meridian_types::{BucketId, ObjectKey, Stamp, Timestamp};

use crate::history::row::Trigger;
use crate::ids::HoldId;
use crate::keys::{
    BUCKET_PREFIX_LENGTH, CHANGES, COLLECTIONS, HEADS, KEY_END, OBJECTS, OPEN_RENAMES, RETIRED, join, parse_bucket,
    successor,
};
use crate::objects::chunks::ChunkRef;

/// The range of the rows that start with `prefix`.
pub(crate) fn under(prefix: Vec<u8>) -> (Vec<u8>, Vec<u8>) {
    (prefix.clone(), successor(prefix))
}

/// Moves a row key, or the start of one, between the ranges of objects, tombstones and changes.
pub(crate) fn with_prefix(prefix: &[u8], row: &[u8]) -> Vec<u8> {
    join(prefix, &[&row[1..]])
}

/// The start of the object rows of one key.
pub(crate) fn rows_of(bucket: BucketId, key: &ObjectKey) -> Vec<u8> {
    join(OBJECTS, &[&bucket.0, key.as_str().as_bytes(), &[KEY_END]])
}

/// The range of the changes of the object rows that start with `prefix`.
pub(crate) fn changes(prefix: &[u8]) -> (Vec<u8>, Vec<u8>) {
    under(with_prefix(CHANGES, prefix))
}

pub(crate) fn change(object_row: &[u8], logged: Stamp) -> Vec<u8> {
    join(CHANGES, &[&object_row[1..], &logged.to_inverted_bytes()])
}

/// The start of a row's changes that were logged at or before `time`.
pub(crate) fn changes_through(object_row: &[u8], time: Timestamp) -> Vec<u8> {
    join(CHANGES, &[&object_row[1..], &(!time.raw()).to_be_bytes()])
}

/// The part of a change's key that names its object row, and the stamp of its log entry.
pub(crate) fn parse_change(row: &[u8]) -> Option<(&[u8], Stamp)> {
    let (slot, stamp) = row.split_last_chunk::<{ Stamp::LENGTH }>()?;
    Some((slot, Stamp::from_bytes(stamp.map(|byte| !byte)).ok()?))
}

pub(crate) fn all_retired(bucket: BucketId, key: &ObjectKey) -> Vec<u8> {
    with_prefix(RETIRED, &rows_of(bucket, key))
}

pub(crate) fn retired(bucket: BucketId, key: &ObjectKey, chunk: &ChunkRef) -> Vec<u8> {
    let (volume, needle) = (chunk.fid.volume.get().to_be_bytes(), chunk.fid.key.0.to_be_bytes());
    [&all_retired(bucket, key)[..], &volume, &needle, &[chunk.whole_before]].concat()
}

pub(crate) fn head(bucket: BucketId, key: &str) -> Vec<u8> {
    join(HEADS, &[&bucket.0, key.as_bytes()])
}

pub(crate) fn parse_head(row: &[u8]) -> Option<ObjectKey> {
    std::str::from_utf8(row.get(BUCKET_PREFIX_LENGTH..)?).ok()?.parse().ok()
}

pub(crate) fn open_rename(stamp: Stamp) -> Vec<u8> {
    join(OPEN_RENAMES, &[&stamp.to_bytes()])
}

pub(crate) fn collections(bucket: BucketId) -> Vec<u8> {
    join(COLLECTIONS, &[&bucket.0])
}

pub(crate) fn collection(bucket: BucketId, trigger: Trigger, key: &str) -> Vec<u8> {
    match trigger {
        Trigger::Floor(time) => join(COLLECTIONS, &[&bucket.0, &[0], &time.raw().to_be_bytes(), key.as_bytes()]),
        Trigger::Release(hold) => join(COLLECTIONS, &[&bucket.0, &[1], &hold.0, key.as_bytes()]),
    }
}

pub(crate) fn parse_collection(row: &[u8]) -> Option<(BucketId, Trigger, ObjectKey)> {
    let (trigger, key) = match row.get(BUCKET_PREFIX_LENGTH..)?.split_first()? {
        (0, rest) => {
            let (time, key) = rest.split_first_chunk()?;
            (Trigger::Floor(Timestamp::from_raw(u64::from_be_bytes(*time))), key)
        }
        (_, rest) => rest.split_first_chunk().map(|(hold, key)| (Trigger::Release(HoldId(*hold)), key))?,
    };
    Some((parse_bucket(row)?, trigger, std::str::from_utf8(key).ok()?.parse().ok()?))
}
