//! Usage: how many objects, versions and parts each bucket stores in a partition, and their bytes.
//!
//! The state machine (`apply`) changes the counts in the same atomic write as the counted rows. A partition that an
//! earlier release wrote has no counts. `Command::CountUsage` counts the rows of such a partition in steps, in key
//! order, while clients continue to write. If a row that was already counted changes, the counts are updated. Any other
//! row is counted when a step reaches it.
//!
//! Invariant: the stored counts always match the rows that have been counted so far (usage-equals-rows). `miscounted`
//! checks this.

pub(crate) mod contents;

use std::collections::BTreeMap;

use meridian_types::{BucketId, ObjectKey};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::queries::{collect, decode, object, read, scan};
use crate::rows::{ObjectVersion, Part, row};

/// A number of items of one kind, and the sum of their sizes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored {
    pub count: u64,
    pub bytes: u64,
}

impl Stored {
    pub(crate) fn add(&mut self, size: u64) {
        *self = *self + Stored { count: 1, bytes: size };
    }

    pub(crate) fn remove(&mut self, size: u64) {
        *self = *self - Stored { count: 1, bytes: size };
    }
}

impl std::ops::Add for Stored {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { count: self.count.saturating_add(other.count), bytes: self.bytes.saturating_add(other.bytes) }
    }
}

impl std::ops::Sub for Stored {
    type Output = Self;

    /// Never below zero.
    fn sub(self, other: Self) -> Self {
        Self { count: self.count.saturating_sub(other.count), bytes: self.bytes.saturating_sub(other.bytes) }
    }
}

/// What a bucket stores. Three kinds of rows are not counted: delete markers, tombstones, and overwritten or deleted
/// versions whose space is not reclaimed yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The objects that clients see without naming a version.
    pub objects: Stored,
    /// All versions, including the current ones that `objects` counts.
    pub versions: Stored,
    /// Parts of uploads that are not completed.
    pub parts: Stored,
}

impl Usage {
    /// Versions that are not the current one.
    pub fn noncurrent(&self) -> Stored {
        self.versions - self.objects
    }

    /// What counts towards a quota: all versions, and the bytes of parts.
    pub fn stored(&self) -> Stored {
        self.versions + Stored { count: 0, ..self.parts }
    }
}

impl std::ops::Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            objects: self.objects + other.objects,
            versions: self.versions + other.versions,
            parts: self.parts + other.parts,
        }
    }
}

/// The progress of counting: the rows below this key are counted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Counted {
    pub(crate) below: Vec<u8>,
}

row!(Usage, UsageRow, 1);
row!(Counted, UsageCounted, 1);

/// The key below which rows are counted; empty if counting has not begun.
pub(crate) fn counted_below(kv: &dyn KvRead) -> Result<Vec<u8>, IndexError> {
    Ok(read::<Counted>(kv, keys::COUNTED)?.map_or_else(Vec::new, |counted| counted.below))
}

/// Whether all rows of a partition are counted. Until then its usage is too low.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn is_usage_counted(kv: &dyn KvRead) -> Result<bool, IndexError> {
    Ok(counted_below(kv)? == keys::PARTS_END)
}

/// What a bucket stores in this partition.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn bucket_usage(kv: &dyn KvRead, bucket: BucketId) -> Result<Usage, IndexError> {
    Ok(read(kv, &keys::usage(bucket))?.unwrap_or_default())
}

/// What each bucket stores in this partition. Buckets that store nothing are omitted.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn usage(kv: &dyn KvRead) -> Result<BTreeMap<BucketId, Usage>, IndexError> {
    let rows = collect(kv, keys::USAGE, &keys::successor(keys::USAGE.to_vec()), usize::MAX, |row, value| {
        Ok(Some((keys::parse_bucket(row).ok_or_else(|| IndexError::key(row))?, decode(row, value)?)))
    })?;
    Ok(rows.into_iter().collect())
}

/// Reads up to `rows_max` rows from `start` on, and counts each row for which `counts(key)` is true. Returns the usage
/// of each bucket, and the key at which counting continues.
pub(crate) fn count_rows(
    kv: &dyn KvRead,
    start: &[u8],
    rows_max: usize,
    counts: impl Fn(&[u8]) -> bool,
) -> Result<(BTreeMap<BucketId, Usage>, Vec<u8>), IndexError> {
    let (mut found, mut rows, mut last_key) = (BTreeMap::<BucketId, Usage>::new(), 0, None);
    let mut below = keys::PARTS_END.to_vec();
    scan(kv, start, keys::PARTS_END, |row, value| {
        let bucket = keys::parse_bucket(row).ok_or_else(|| IndexError::key(row))?;
        let of_bucket = found.entry(bucket).or_default();
        if row.starts_with(keys::OBJECTS) {
            let version: ObjectVersion = decode(row, value)?;
            if let Some(body) = version.body().filter(|_| counts(row)) {
                of_bucket.versions.add(body.size);
            }
            let key: Option<ObjectKey> = keys::parse_object(row).and_then(|(key, _)| key.parse().ok());
            let key = key.ok_or_else(|| IndexError::key(row))?;
            if last_key.as_ref().is_none_or(|(of, last)| (*of, last) != (bucket, &key)) {
                // Count the current object once per object key. The row key of the null version decides whether the
                // object is counted, because that row key sorts before those of all other versions.
                let current = if counts(&keys::object_null(bucket, &key)) { object(kv, bucket, &key)? } else { None };
                current.iter().filter_map(ObjectVersion::body).for_each(|body| of_bucket.objects.add(body.size));
                last_key = Some((bucket, key));
            }
        } else if counts(row) {
            of_bucket.parts.add(decode::<Part>(row, value)?.size);
        }
        rows += 1;
        if rows < rows_max {
            return Ok(Step::Next);
        }
        below = [row, &[0]].concat();
        Ok(Step::Stop)
    })?;
    Ok((found, below))
}

/// Finds a bucket whose stored counts do not match its rows. Returns the bucket, the stored counts, and the counts
/// computed from the rows. This reads all rows, so it is meant only for tests and the simulation.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn miscounted(kv: &dyn KvRead) -> Result<Option<(BucketId, Usage, Usage)>, IndexError> {
    let (counts, below) = (usage(kv)?, counted_below(kv)?);
    let (rows, _) = count_rows(kv, keys::OBJECTS, usize::MAX, |row| row < below.as_slice())?;
    let of = |usage: &BTreeMap<BucketId, Usage>, bucket| usage.get(bucket).copied().unwrap_or_default();
    let mut buckets = counts.keys().chain(rows.keys());
    let wrong = buckets.find(|bucket| of(&counts, bucket) != of(&rows, bucket));
    Ok(wrong.map(|bucket| (*bucket, of(&counts, bucket), of(&rows, bucket))))
}

#[cfg(test)]
mod tests;
