//! Writes that lost a conflict and can still be restored (docs/design/consistency.md).
//!
//! Every version that was overwritten or deleted waits in the reclaim queue until its bytes may be deleted. The version
//! that lost a conflict (the loser) waits there too, but unlike the others, it is kept for a week.
//!
//! Invariants: a loser is no longer kept once its key is deleted. If several writes of one datacenter lost against the
//! same winner, only the last of them is kept.

use meridian_types::{BucketId, BucketName, ObjectKey, Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::buckets::row::{BucketRow, SettingName};
use crate::error::IndexError;
use crate::ids::VersionId;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::objects::row::{ObjectVersion, VersionKind};
use crate::objects::versions::version_row;
use crate::reclaim::ReclaimRow;
use crate::record::{collect, decode, read, row, scan};

/// How long a loser is kept after the write that won: a week, in milliseconds.
const LOSERS_KEPT_MS: u64 = 7 * 24 * 3_600_000;

/// Returns the version with the stamp (timestamp and datacenter) `loser`, if it lost a conflict and is still kept at
/// `now`.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn kept_loser(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    loser: Stamp,
    now: Timestamp,
) -> Result<Option<ObjectVersion>, IndexError> {
    let conflict = read(kv, &keys::conflict(loser, bucket, key.as_str()))?;
    let Some(ConflictRow::Object { winner, lost: LostWrite::Object { .. }, .. }) = conflict else { return Ok(None) };
    let superseding = winner.max(loser); // an imported loser can be newer than the winner
    let has_object = version_row(kv, bucket, key, VersionId::Null)?.is_some_and(|row| row.body().is_some());
    if !has_object || now.ms_since(superseding.timestamp) > LOSERS_KEPT_MS {
        return Ok(None);
    }
    let start = keys::reclaim_version(superseding, bucket, key, loser);
    let end = keys::successor(start[..start.len() - Stamp::LENGTH].to_vec());
    let mut kept = None;
    scan(kv, &start, &end, |row, value| {
        let ReclaimRow::Version(version) = decode(row, value)? else { return Ok(Step::Next) };
        if version.stamp == loser {
            kept = Some(version);
        } else if version.stamp.datacenter == loser.datacenter {
            // The loser was later overwritten in the datacenter that wrote it, and that datacenter has deleted its
            // bytes.
            kept = None;
        }
        Ok(if kept.is_some() { Step::Next } else { Step::Stop })
    })?;
    Ok(kept)
}

/// A concurrent write that lost, recorded so that operators can find it (concurrency-without-clocks).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConflictRow {
    Object {
        bucket: BucketId,
        key: ObjectKey,
        winner: Stamp,
        loser: Stamp,
        lost: LostWrite,
    },
    /// Two owners concurrently created a bucket with the same name. `lost` is the row of the creation that was
    /// discarded (bucket-id-from-name).
    Bucket {
        name: BucketName,
        winner: Stamp,
        loser: Stamp,
        lost: Box<BucketRow>,
    },
    /// One setting of a bucket was changed concurrently, and the change that lost was discarded.
    Setting {
        name: BucketName,
        setting: SettingName,
        winner: Stamp,
        loser: Stamp,
    },
    /// A write of a former home that had not arrived when this datacenter took over (late-writes-are-listed). It is
    /// merged like any other write. If it loses, an `Object` row replaces this one.
    Late {
        bucket: BucketId,
        key: ObjectKey,
        takeover: Stamp,
        write: Stamp,
        kind: LostWrite,
    },
}

impl ConflictRow {
    /// The stamp of the write that lost; conflict rows are ordered by it.
    pub fn loser(&self) -> Stamp {
        match self {
            ConflictRow::Object { loser, .. }
            | ConflictRow::Bucket { loser, .. }
            | ConflictRow::Setting { loser, .. }
            | ConflictRow::Late { write: loser, .. } => *loser,
        }
    }
}

row!(ConflictRow, ConflictRow);

/// The kind of write that lost. The row of that write is kept in the reclaim queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LostWrite {
    Object {
        size: u64,
        #[serde(with = "crate::objects::etag")]
        etag: String,
    },
    Delete,
}

impl From<&VersionKind> for LostWrite {
    fn from(kind: &VersionKind) -> Self {
        match kind {
            VersionKind::Object(body) => Self::Object { size: body.size, etag: body.etag.clone() },
            VersionKind::DeleteMarker | VersionKind::Tombstone => Self::Delete,
        }
    }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{BUCKET, Group, delete, key, put};

    #[test]
    fn the_last_loser_is_kept_until_its_key_is_deleted_or_a_week_has_passed() {
        let (mut a, mut b) = (Group::new(1), Group::new(2));
        let mut lost = Vec::new();
        for number in 1..=2 {
            a.propose(put("k", number));
            lost.push(a.row("k").unwrap());
        }
        for number in 3..=9 {
            b.propose(put("k", number));
        }
        let won = b.row("k").unwrap().stamp;
        assert!(won > lost[1].stamp);
        a.pull(&b);
        b.pull(&a);
        let kept = |group: &Group, loser: Stamp, after_ms: u64| {
            let now = Timestamp::from_unix_ms(won.timestamp.unix_ms() + after_ms);
            kept_loser(&group.kv, BUCKET, &key("k"), loser, now).unwrap().map(|version| version.kind)
        };
        for group in [&a, &b] {
            assert_eq!(kept(group, lost[1].stamp, 1), Some(lost[1].kind.clone()));
            assert_eq!(kept(group, lost[0].stamp, 1), None, "an overwritten loser must not be kept");
            assert_eq!(kept(group, won, 1), None);
            assert_eq!(kept(group, lost[1].stamp, LOSERS_KEPT_MS + 1000), None);
        }
        a.propose(delete("k"));
        assert_eq!(kept(&a, lost[1].stamp, 1), None);
    }
}
