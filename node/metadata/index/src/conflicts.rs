//! Writes that lost a conflict and can still be restored (docs/design/consistency.md).
//!
//! Every version that was overwritten or deleted waits in the reclaim queue until its bytes may be deleted. The version
//! that lost a conflict (the loser) waits there too, but unlike the others, it is kept for a week.
//!
//! Invariants: a loser is no longer kept once its key is deleted. If several writes of one datacenter lost against the
//! same winner, only the last of them is kept.

use meridian_types::{BucketId, ObjectKey, Stamp, Timestamp};

use crate::error::IndexError;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::objects::row::{ConflictRow, LostWrite, ObjectVersion, ReclaimRow, VersionId};
use crate::queries::{decode, read, scan, version_row};

/// How long a loser is kept after the write that won: a week, in milliseconds.
const LOSERS_KEPT_MS: u64 = 7 * 24 * 3_600_000;

/// Returns the version with the stamp (timestamp and datacenter) `loser`, if it lost a conflict and is still kept at
/// `now`.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn kept_loser(
    kv: &dyn KvRead,
    (bucket, key): (BucketId, &ObjectKey),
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
            kept_loser(&group.kv, (BUCKET, &key("k")), loser, now).unwrap().map(|version| version.kind)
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
