//! The rows that replication keeps equal in all datacenters, and the parts of them that are compared.
//!
//! Versions of objects, tombstones, buckets, holds and the rows of tables are compared. Uploads, conflicts, usage, the
//! reclaim queue (old versions that wait for deletion), logs and cursors (positions in the logs) are local to each
//! datacenter and are not compared. Within a row, only the fields that replication keeps equal are compared. The
//! comparison ignores the cursors that are stored in a row, because a datacenter may already have removed these
//! cursors. It ignores the position of the row's log entry. A tombstone is compared under the key of its object's row.
//!
//! Invariants: datacenters that have applied the same entries agree in all compared fields, in whatever order the
//! entries arrived; `judge` does not report a difference if a log entry that is still in transit will resolve it.

use bytes::Bytes;
use meridian_replicator::{ComparisonPoint, ReplicaPosition};
use meridian_types::encoding::{append_message, encode_message};
use meridian_types::{BucketId, ObjectKey, Planted, Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::buckets::merge::merge_bucket;
use crate::buckets::row::{BucketRow, StoredBucket};
use crate::creations::{Creation, Owned};
use crate::error::IndexError;
use crate::holds::row::HoldRow;
use crate::objects::merge::{Merge, merge};
use crate::objects::row::{ObjectVersion, VersionKind};
use crate::record::decode;
use crate::{TableRow, UserRow, keys};

/// A row that is equal in all datacenters once they have applied the same entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ComparedRow {
    Version { bucket: BucketId, key: ObjectKey, version: Box<ObjectVersion> },
    Bucket(Box<StoredBucket>),
    Hold(Box<HoldRow>),
    Table(TableRow),
}

/// The value that a datacenter stores under the key of a row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Stored {
    Nothing,
    /// Bytes that fail their checksum.
    Damaged,
    Row(ComparedRow),
}

/// The result of comparing one row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    Equal,
    /// The row of one datacenter contains a write that the other datacenter has not applied yet.
    InFlight,
    /// The rows differ. Contains the row that both datacenters should have, or `None` if the two rows alone do not show
    /// which one is right.
    Differs(Option<ComparedRow>),
}

impl ComparedRow {
    /// Decodes `value`, which is stored under the key `row`. For a tombstone, that is the key of the object's row.
    pub(crate) fn decode(row: &[u8], value: &[u8]) -> Result<Self, IndexError> {
        match row.get(..1) {
            Some(keys::OBJECTS) => {
                let (bucket, key) = keys::parse_object_name(row).ok_or_else(|| IndexError::key(row))?;
                Ok(Self::Version { bucket, key, version: Box::new(decode(row, value)?) })
            }
            Some(keys::BUCKETS) => decode(row, value).map(|bucket| Self::Bucket(Box::new(bucket))),
            Some(keys::HOLDS) => decode(row, value).map(|it| Self::Hold(Box::new(it))),
            _ => TableRow::decode(row, value).map(Self::Table),
        }
    }

    pub(crate) fn is_of_catalog(&self) -> bool {
        !matches!(self, Self::Version { .. })
    }

    /// The key under which every datacenter has the row.
    pub(crate) fn row_key(&self) -> Vec<u8> {
        match self {
            Self::Version { bucket, key, version } => keys::object_row(*bucket, key, version.version),
            Self::Bucket(stored) => keys::bucket(&stored.row.name),
            Self::Table(row) => row.key(),
            Self::Hold(hold) => keys::hold(hold.bucket, hold.id),
        }
    }

    /// The part of the row that is equal in all datacenters.
    pub(crate) fn content(&self) -> Vec<u8> {
        match self {
            Self::Version { version, .. } => {
                let ObjectVersion { stamp, version, original, kind, origin: _, cursors: _, decided_in: _ } = &**version;
                encode_message(&(stamp, version, original, kind))
            }
            Self::Bucket(stored) => {
                // Datacenters of different releases compare these bytes, so an unused addition must have none.
                let BucketRow {
                    name,
                    id,
                    deletions,
                    created,
                    updated,
                    owner,
                    state,
                    settings,
                    changes,
                    creation,
                    artificial,
                } = &stored.row;
                let stamps: Vec<_> = changes.iter().map(|(name, change)| (name, change.stamp)).collect();
                let released = encode_message(&(name, id, deletions, created, updated, owner, state, settings, stamps));
                let created = creation.iter().fold(released, |bytes, it| append_message(bytes, &it.compared()));
                artificial.iter().fold(created, append_message)
            }
            Self::Table(TableRow::User(row)) if row.is_set_aside() => {
                encode_message(&UserRow { creation: row.creation.as_ref().map(Creation::compared), ..*row.clone() })
            }
            Self::Table(row) => encode_message(row),
            Self::Hold(hold) => encode_message(hold),
        }
    }

    /// The stamps (timestamp and datacenter) of all writes that the row contains.
    fn stamps(&self) -> Vec<Stamp> {
        match self {
            Self::Version { version, .. } => {
                let annotations = version.body().and_then(|body| body.annotations.as_deref());
                let changes = annotations.into_iter().flat_map(|it| it.stamps().chain(it.guards.stamps()));
                changes.chain(version.transitioned()).chain([version.stamp]).collect()
            }
            Self::Bucket(stored) => {
                let changes = stored.row.changes.values().map(|change| change.stamp);
                let created = stored.row.creation.iter().flat_map(|it| it.lost_to.into_iter().chain([it.stamp]));
                changes.chain(created).chain([stored.row.created, stored.row.updated]).collect()
            }
            Self::Table(row) => row.stamps(),
            Self::Hold(hold) => hold.changes.iter().map(|(by, at)| Stamp::new(*at, *by)).collect(),
        }
    }

    /// The stamp of the row if it is a tombstone, otherwise `None`.
    pub(crate) fn tombstone(&self) -> Option<Stamp> {
        match self {
            Self::Version { version, .. } if version.kind == VersionKind::Tombstone => Some(version.stamp),
            Self::Hold(hold) => hold.ended(),
            _ => None,
        }
    }

    /// The row as it was at `point`, which covers the writes that both datacenters have applied. If the row has changed
    /// since, `superseded` is the version that was the newest at that point. Returns `None` if the row did not exist
    /// then, or if it is a tombstone that may already have been removed in either datacenter.
    pub(crate) fn at(self, point: &ComparisonPoint, superseded: Option<&ObjectVersion>) -> Option<Self> {
        let Self::Version { bucket, key, version } = self else { return Some(self) };
        let version = match point.includes(version.stamp) {
            true => version,
            false => Box::new(superseded?.clone()),
        };
        let row = Self::Version { bucket, key, version };
        Some(row).filter(|row| row.tombstone().is_none_or(|stamp| point.keeps_tombstone(stamp)))
    }

    /// Merges both rows. Returns `None` if they contradict each other, for example if they have the same stamp but
    /// different contents.
    fn join(&self, other: &Self) -> Option<Self> {
        let joined = |one: &Self, other: &Self| match (one, other) {
            (Self::Version { bucket, key, version }, Self::Version { version: incoming, .. }) => {
                let version = match merge(Some(version), incoming) {
                    Merge::Incoming { .. } => incoming.clone(),
                    Merge::Existing { .. } | Merge::Same => version.clone(),
                    Merge::Joined(joined) => joined,
                };
                Some(Self::Version { bucket: *bucket, key: key.clone(), version })
            }
            (Self::Bucket(one), Self::Bucket(other)) if !one.is_same(other) => {
                Some(Self::Bucket(std::cmp::max_by_key(one, other, |stored| stored.rank()).clone()))
            }
            (Self::Bucket(one), Self::Bucket(other)) => {
                Some(Self::Bucket(Box::new(merge_bucket(Some(one), other).merged)))
            }
            (Self::Table(one), Self::Table(other)) => one.merged(other).map(Self::Table),
            (Self::Hold(one), Self::Hold(other)) => Some(Self::Hold(Box::new(one.merged(other)))),
            _ => None,
        };
        // Intact rows merge to the same result in either order. Different results mean that one row is wrong.
        let (one, other) = (joined(self, other)?, joined(other, self)?);
        (one.content() == other.content()).then_some(one)
    }
}

impl Stored {
    /// Decodes the bytes of a row, if there are any.
    pub(crate) fn read(row: &[u8], value: Option<&Bytes>) -> Self {
        match value.map(|value| ComparedRow::decode(row, value)) {
            None => Self::Nothing,
            Some(Err(_)) => Self::Damaged,
            Some(Ok(row)) => Self::Row(row),
        }
    }
}

/// Compares the values that two datacenters store under the same key. Each value comes with the position up to which
/// its datacenter had applied the logs.
pub(crate) fn judge(
    (one, one_at): (Stored, &ReplicaPosition),
    (other, other_at): (Stored, &ReplicaPosition),
) -> Verdict {
    // A datacenter may remove the tombstones that are stamped at or below its `settled` time. So a tombstone at or
    // below the `settled` time of either datacenter counts as equal to a missing row.
    let is_settled = |row: &ComparedRow| {
        row.tombstone().is_some_and(|stamp| stamp.timestamp <= one_at.settled.max(other_at.settled))
    };
    let is_missing_in = |row: &ComparedRow, at: &ReplicaPosition| {
        let is_expected = Planted::FlightIsDifference.is_enabled();
        !is_expected && row.stamps().into_iter().any(|stamp| !at.has(stamp))
    };
    match (one, other) {
        (Stored::Nothing, Stored::Nothing) => Verdict::Equal,
        (Stored::Row(row), Stored::Nothing) | (Stored::Nothing, Stored::Row(row)) if is_settled(&row) => Verdict::Equal,
        (Stored::Damaged, Stored::Damaged | Stored::Nothing) | (Stored::Nothing, Stored::Damaged) => {
            Verdict::Differs(None)
        }
        (Stored::Damaged, Stored::Row(row)) | (Stored::Row(row), Stored::Damaged) => Verdict::Differs(Some(row)),
        (Stored::Row(one), Stored::Row(other)) if one.content() == other.content() => Verdict::Equal,
        (Stored::Row(one), Stored::Row(other)) => {
            if is_missing_in(&one, other_at) || is_missing_in(&other, one_at) {
                return Verdict::InFlight;
            }
            Verdict::Differs(one.join(&other))
        }
        (Stored::Row(row), Stored::Nothing) => judge_missing(row, one_at, other_at, is_missing_in),
        (Stored::Nothing, Stored::Row(row)) => judge_missing(row, other_at, one_at, is_missing_in),
    }
}

/// Judges a row that only one datacenter has. `having` is the position of that datacenter, and `missing` is the
/// position of the other one.
fn judge_missing(
    row: ComparedRow,
    having: &ReplicaPosition,
    missing: &ReplicaPosition,
    is_missing_in: impl Fn(&ComparedRow, &ReplicaPosition) -> bool,
) -> Verdict {
    // Two kinds of change may be in transit. The row may not have reached the other datacenter yet. Or the other
    // datacenter has deleted the row and removed the tombstone, but the delete has not yet reached the datacenter that
    // has the row.
    if is_missing_in(&row, missing) || !having.has_settled_of(missing) {
        return Verdict::InFlight;
    }
    // If the row is stamped at or below the other datacenter's `settled` time, that datacenter may have applied a later
    // delete and removed the tombstone of that delete. The row alone then does not show which datacenter is wrong.
    let is_certain = match &row {
        ComparedRow::Version { version, .. } => version.stamp.timestamp > missing.settled,
        ComparedRow::Hold(hold) => hold.created.timestamp > missing.settled,
        _ => true, // other rows of the catalog are never removed
    };
    Verdict::Differs(is_certain.then_some(row))
}

/// The correct content of a row.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Correction {
    pub row: ComparedRow,
    /// This datacenter's settled time (the time up to which tombstones may be removed) when the row was compared. If
    /// the settled time has advanced since the comparison, the row may have been deleted and its tombstone removed in
    /// the meantime. So a missing row is not restored in that case.
    pub settled: Timestamp,
}

#[cfg(test)]
mod tests;
