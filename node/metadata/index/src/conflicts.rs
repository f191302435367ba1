//! Writes that lost a conflict and can still be restored (docs/design/consistency.md).
//!
//! Every version that was overwritten or deleted waits in the reclaim queue until its bytes may be deleted. The version
//! that lost a conflict (the loser) waits there too, but unlike the others, it is kept for a week.
//!
//! Invariants (`no-quiet-loser`): a loser ends sooner only with its bucket, or by a delete of its key that has seen it.
//! If several writes of one datacenter lost against the same winner, only the last of them is kept.

use meridian_types::{BucketId, BucketName, ObjectKey, Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::buckets::row::{BucketRow, SettingName};
use crate::buckets::write_freezes::WriteFreezeRow;
use crate::error::IndexError;
use crate::ids::VersionId;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::objects::row::{ObjectBody, ObjectVersion, VersionKind};
use crate::objects::versions::version_row;
use crate::reclaim::ReclaimRow;
use crate::record::{collect, count, decode, read, row, scan};

/// How long a loser is kept after its conflict was found: a week, in milliseconds.
const LOSERS_KEPT_MS: u64 = 7 * 24 * 3_600_000;

/// The user metadata in which mounts, NFS and WebDAV keep the id of a file. A dot and more may follow the id.
pub const FILE_ID_METADATA: &str = "meridian-file";

/// Whether a version was saved by the file layer, for a user.
pub(crate) fn is_file(key: &ObjectKey, version: &ObjectVersion) -> bool {
    let has_id = |body: &ObjectBody| body.attributes_now().user_metadata.iter().any(|it| it.0 == FILE_ID_METADATA);
    !key.as_str().starts_with(".meridian/") && !key.as_str().ends_with('/') && version.body().is_some_and(has_id)
}

/// The oldest files of this datacenter that have lost a conflict, and are still to be copied beside the winner.
pub(crate) fn lost_files(kv: &dyn KvRead, limit: usize) -> Result<Vec<(BucketId, ObjectKey, Stamp)>, IndexError> {
    collect(kv, keys::LOST_FILES, &keys::successor(keys::LOST_FILES.to_vec()), limit, |row, _| {
        let parsed = keys::parse_conflict(row).zip(keys::parse_loser(row));
        let file = parsed.and_then(|((bucket, key), loser)| Some((bucket, key.parse().ok()?, loser)));
        file.map(Some).ok_or_else(|| IndexError::key(row))
    })
}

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
    let Some((superseding, version)) = queued_loser(kv, bucket, key, loser)? else { return Ok(None) };
    let found = count(kv, &keys::unseen_loser(bucket, key.as_str(), loser))?.map(Timestamp::from_raw);
    let is_wanted = match found {
        Some(_) => !is_deleted(kv, bucket)?,
        // At feature level 1, it is not recorded what a delete has seen.
        None => version_row(kv, bucket, key, VersionId::Null)?.is_some_and(|row| row.body().is_some()),
    };
    let since = found.map_or(superseding.timestamp, |found| found.max(superseding.timestamp));
    Ok((is_wanted && now.ms_since(since) <= LOSERS_KEPT_MS).then_some(version))
}

/// A deleted bucket stays frozen, and its freeze is no longer open.
fn is_deleted(kv: &dyn KvRead, bucket: BucketId) -> Result<bool, IndexError> {
    let is_frozen = read::<WriteFreezeRow>(kv, &keys::write_freeze(bucket))?.is_some_and(|it| !it.attempts.is_empty());
    Ok(is_frozen && kv.get(&keys::open_write_freeze(bucket))?.is_none())
}

/// The row of a loser in the reclaim queue, and the stamp that it is queued under.
pub(crate) fn queued_loser(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    loser: Stamp,
) -> Result<Option<(Stamp, ObjectVersion)>, IndexError> {
    let conflict = read(kv, &keys::conflict(loser, bucket, key.as_str()))?;
    let Some(ConflictRow::Object { winner, lost: LostWrite::Object { .. }, .. }) = conflict else { return Ok(None) };
    let superseding = winner.max(loser); // an imported loser can be newer than the winner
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
    Ok(kept.map(|version| (superseding, version)))
}

/// For each bucket that has some, the number of conflicts since its last review.
pub(crate) fn unreviewed(kv: &dyn KvRead) -> Result<Vec<(BucketId, u64)>, IndexError> {
    collect(kv, keys::UNREVIEWED, &keys::successor(keys::UNREVIEWED.to_vec()), usize::MAX, |row, value| {
        let entry = keys::parse_bucket_row(row).zip(value.try_into().ok().map(u64::from_be_bytes));
        entry.map(Some).ok_or_else(|| IndexError::key(row))
    })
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
    use crate::{Command, Outcome, RecoveryOperation};

    fn is_kept(group: &Group, loser: Stamp, after_ms: u64) -> bool {
        kept_loser(&group.kv, BUCKET, &key("k"), loser, loser.timestamp.plus_ms(after_ms)).unwrap().is_some()
    }

    /// The first group has a write, and the second one a later delete that has not seen it.
    fn write_and_delete() -> (Group, Group, Stamp) {
        let (mut a, mut b) = (Group::new(1), Group::new(2));
        a.propose(put("k", 1));
        for number in 2..=3 {
            b.propose(put("k", number));
        }
        b.propose(delete("k"));
        let loser = a.row("k").unwrap().stamp;
        (a, b, loser)
    }

    #[test]
    fn a_loser_outlives_the_deletes_that_have_not_seen_it() {
        let (mut a, mut b, loser) = write_and_delete();
        a.pull(&b);
        b.pull(&a);
        assert!(is_kept(&a, loser, 1) && is_kept(&b, loser, 1));
        b.propose(delete("k"));
        a.pull(&b);
        assert!(!is_kept(&a, loser, 1) && !is_kept(&b, loser, 1));
    }

    #[test]
    fn the_week_of_a_loser_begins_when_the_cut_ends() {
        let (mut a, b, loser) = write_and_delete();
        a.apply(&Command::Close(loser.timestamp.plus_ms(3 * LOSERS_KEPT_MS)));
        a.pull(&b);
        assert!(is_kept(&a, loser, 4 * LOSERS_KEPT_MS - 1000) && !is_kept(&a, loser, 4 * LOSERS_KEPT_MS + 1000));
    }

    #[test]
    fn conflicts_are_counted_until_their_bucket_is_reviewed() {
        let (mut a, b, _) = write_and_delete();
        a.pull(&b);
        for (bucket, left) in [(Some(BucketId([9; 16])), vec![(BUCKET, 1)]), (Some(BUCKET), vec![]), (None, vec![])] {
            let outcome = a.propose(RecoveryOperation::ReviewConflicts { bucket, in_catalog: false });
            assert_eq!((outcome, unreviewed(&a.kv).unwrap()), (Outcome::ConflictsReviewed, left));
        }
    }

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
