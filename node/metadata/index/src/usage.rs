//! Usage: how many objects, versions and parts each bucket stores in a partition, and their bytes.
//!
//! The state machine (`apply`) changes the counts in the same atomic write as the counted rows.
//!
//! Invariant: the stored counts always match the rows (usage-equals-rows). `miscounted` checks this.

pub(crate) mod activity;
pub(crate) mod contents;
pub(crate) mod lifecycle;

use std::collections::BTreeMap;

use meridian_types::{BucketId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::objects::row::{ObjectVersion, VersionKind};
use crate::objects::versions::object;
use crate::record::{collect, decode, read, row, scan};
use crate::uploads::Part;
use crate::usage::activity::Activity;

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

/// What a bucket stores. Two kinds of rows are not counted: tombstones, and overwritten or deleted
/// versions whose space is not reclaimed yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The objects that clients see without naming a version.
    pub objects: Stored,
    /// All versions, including the current ones that `objects` counts.
    pub versions: Stored,
    /// Parts of uploads that are not completed.
    pub parts: Stored,
    /// The number of uploads that are not completed.
    pub uploads: u64,
    /// The number of delete markers.
    pub markers: u64,
}

impl Usage {
    /// Versions that are not the current one.
    pub fn noncurrent(&self) -> Stored {
        self.versions - self.objects
    }

    /// What counts towards a quota: all versions, delete markers and uploads, and the bytes of parts.
    pub fn stored(&self) -> Stored {
        self.versions + Stored { count: self.uploads + self.markers, ..self.parts }
    }
}

impl std::ops::Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            objects: self.objects + other.objects,
            versions: self.versions + other.versions,
            parts: self.parts + other.parts,
            uploads: self.uploads + other.uploads,
            markers: self.markers + other.markers,
        }
    }
}

impl std::ops::Sub for Usage {
    type Output = Self;

    /// Never below zero.
    fn sub(self, other: Self) -> Self {
        Self {
            objects: self.objects - other.objects,
            versions: self.versions - other.versions,
            parts: self.parts - other.parts,
            uploads: self.uploads.saturating_sub(other.uploads),
            markers: self.markers.saturating_sub(other.markers),
        }
    }
}

/// What a partition knows about a bucket without reading its rows. It is one row, so that a write pays for one. A
/// bucket that stores nothing has none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageRow {
    pub usage: Usage,
    /// Grows with every command that changes an object row.
    pub revision: u64,
    /// No object row is stamped or was logged after this time.
    pub(crate) newest: Timestamp,
    /// No object row of a key without history is stamped after this time.
    pub(crate) standing: Timestamp,
    /// The latest minute with changes, and its counts. The earlier ones have rows of their own.
    pub(crate) minute: u32,
    pub(crate) activity: Activity,
}

row!(UsageRow, UsageRow);

/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn usage_row(kv: &dyn KvRead, bucket: BucketId) -> Result<Option<UsageRow>, IndexError> {
    read(kv, &keys::usage(bucket))
}

/// What a bucket stores in this partition.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn bucket_usage(kv: &dyn KvRead, bucket: BucketId) -> Result<Usage, IndexError> {
    Ok(usage_row(kv, bucket)?.unwrap_or_default().usage)
}

/// What each bucket stores in this partition. Buckets that store nothing are omitted.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn usage(kv: &dyn KvRead) -> Result<BTreeMap<BucketId, Usage>, IndexError> {
    let rows = collect(kv, keys::USAGE, &keys::successor(keys::USAGE.to_vec()), usize::MAX, |row, value| {
        Ok(Some((keys::parse_bucket(row).ok_or_else(|| IndexError::key(row))?, decode::<UsageRow>(row, value)?.usage)))
    })?;
    Ok(rows.into_iter().collect())
}

/// Computes the usage of each bucket from its rows.
fn count_rows(kv: &dyn KvRead) -> Result<BTreeMap<BucketId, Usage>, IndexError> {
    let (mut found, mut last_name) = (BTreeMap::<BucketId, Usage>::new(), None);
    scan(kv, keys::OBJECTS, &keys::successor(keys::OBJECTS.to_vec()), |row, value| {
        let name = keys::parse_object_name(row).ok_or_else(|| IndexError::key(row))?;
        let usage = found.entry(name.0).or_default();
        let version: ObjectVersion = decode(row, value)?;
        version.body().iter().for_each(|body| usage.versions.add(body.size));
        usage.markers += u64::from(version.kind == VersionKind::DeleteMarker);
        if last_name.as_ref() != Some(&name) {
            let current = object(kv, name.0, &name.1)?;
            current.iter().filter_map(ObjectVersion::body).for_each(|body| usage.objects.add(body.size));
            last_name = Some(name);
        }
        Ok(Step::Next)
    })?;
    scan(kv, keys::PARTS, &keys::successor(keys::PARTS.to_vec()), |row, value| {
        let bucket = keys::parse_bucket(row).ok_or_else(|| IndexError::key(row))?;
        found.entry(bucket).or_default().parts.add(decode::<Part>(row, value)?.size);
        Ok(Step::Next)
    })?;
    scan(kv, keys::UPLOADS, &keys::successor(keys::UPLOADS.to_vec()), |row, _| {
        found.entry(keys::parse_bucket(row).ok_or_else(|| IndexError::key(row))?).or_default().uploads += 1;
        Ok(Step::Next)
    })?;
    Ok(found)
}

/// Finds a bucket whose stored counts do not match its rows. Returns the bucket, the stored counts, and the counts
/// computed from the rows. This reads all rows, so it is meant only for tests and the simulation.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn miscounted(kv: &dyn KvRead) -> Result<Option<(BucketId, Usage, Usage)>, IndexError> {
    let (counts, rows) = (usage(kv)?, count_rows(kv)?);
    let of = |usage: &BTreeMap<BucketId, Usage>, bucket| usage.get(bucket).copied().unwrap_or_default();
    let mut buckets = counts.keys().chain(rows.keys());
    let wrong = buckets.find(|bucket| of(&counts, bucket) != of(&rows, bucket));
    Ok(wrong.map(|bucket| (*bucket, of(&counts, bucket), of(&rows, bucket))))
}

#[cfg(test)]
mod tests;
