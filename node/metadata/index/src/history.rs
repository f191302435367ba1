//! Reads a bucket as of a moment, and decides which of its past states stay (docs/design/history.md).
//!
//! The caller ensures that the partition has applied every entry that the moment includes, and that a window or a hold
//! protects the moment. All functions fail with `IndexError` when the store fails or a row is damaged.

pub(crate) mod arrival;
pub(crate) mod fold;
pub(crate) mod garbage;
pub(crate) mod keeping;
pub(crate) mod losses;
pub(crate) mod past_view;
pub(crate) mod reports;
pub(crate) mod row;
pub(crate) mod row_keys;
pub(crate) mod which;

use meridian_types::{BucketId, ObjectKey, Stamp};

use crate::error::IndexError;
use crate::history::row::{ChangeRow, HistoryState, Role};
use crate::ids::VersionId;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::moment::Moment;
use crate::objects::chunks::ChunkRef;
use crate::objects::row::{ObjectVersion, is_derived};
use crate::objects::versions::has_versions;
use crate::partition::copy::{CopyPhase, copy_row};
use crate::record::{collect, decode, read, scan};
use crate::renames::moves::is_elsewhere;

pub use crate::history::losses::{LostCounts, count_lost};
pub use crate::history::past_view::PastView;
pub use crate::history::reports::{DifferencePage, HeldSpace, KeyDifference, activity, differences, held_space};
pub use crate::history::which::Which;
pub use crate::usage::activity::Activity;

pub(crate) fn history_state(kv: &dyn KvRead) -> Result<HistoryState, IndexError> {
    Ok(read(kv, keys::HISTORY_STATE)?.unwrap_or_default())
}

/// Whether a full copy may have brought rows, but not yet their changes.
pub(crate) fn is_merging_rows(kv: &dyn KvRead) -> Result<bool, IndexError> {
    Ok(copy_row(kv)?.is_some_and(|copy| copy.phase == CopyPhase::Rows))
}

pub(crate) fn has_changes(kv: &dyn KvRead, object_row: &[u8]) -> Result<bool, IndexError> {
    let (start, end) = row_keys::changes(object_row);
    Ok(!collect(kv, &start, &end, 1, |_, _| Ok(Some(())))?.is_empty())
}

/// Decodes a change, with the stamp of its log entry.
fn change(row_key: &[u8], value: &[u8]) -> Result<(Stamp, ChangeRow), IndexError> {
    let (_, logged) = row_keys::parse_change(row_key).ok_or_else(|| IndexError::key(row_key))?;
    Ok((logged, decode(row_key, value)?))
}

/// The row of a version at a moment. It may be a delete marker or a tombstone. Fails like `PastView::new`.
pub fn row_at(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    which: &Which,
    moment: &Moment,
) -> Result<Option<ObjectVersion>, IndexError> {
    let past = PastView::new(kv, bucket, moment)?;
    // The usual case. Through the view, the row would be encoded and decoded again.
    if *which == Which::Current
        && kv.get(&row_keys::head(bucket, key.as_str()))?.is_some()
        && !has_versions(kv, bucket)?
        && let Some(row) = fold::shown(kv, &keys::object_null(bucket, key), moment, past.has_guarded_nulls()?)?
    {
        return Ok(Some(row));
    }
    which.row(&past, bucket, key)
}

/// Whether a new version of the key may take the chunks of `version`, which a protected moment shows. It may not if
/// they are being moved to a rename, or belong to another key (chunks-stay-with-their-key).
pub fn owns_chunks(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    version: &ObjectVersion,
) -> Result<bool, IndexError> {
    if version.version != VersionId::Null || is_derived(version.stamp) {
        return Ok(true); // such a version is renamed by copying
    }
    let row = keys::object_null(bucket, key);
    let removals =
        collect(kv, &row_keys::changes(&row).0, &row_keys::change(&row, version.stamp), 1, |row_key, value| {
            let ChangeRow { role, version: removal } = decode(row_key, value)?;
            Ok((role == Role::OldName && removal.stamp.timestamp == version.stamp.timestamp).then_some(()))
        })?;
    Ok(removals.is_empty() && !is_elsewhere(kv, bucket, key, version.stamp)?)
}

/// Up to `limit` changes of a key that `moment` omits, with the stamps of their log entries. The changes of each row
/// are in descending order. Those that no protected moment shows may be missing.
#[cfg(test)]
pub(crate) fn changes_after(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    moment: &Moment,
    limit: usize,
) -> Result<Vec<(Stamp, ObjectVersion)>, IndexError> {
    let mut found = Vec::new();
    visit_changes(kv, &row_keys::rows_of(bucket, key), true, |logged, version| {
        if found.len() < limit && !fold::counts(moment, logged, version.stamp) {
            found.push((logged, version));
        }
        if found.len() < limit { Step::Next } else { Step::Stop }
    })?;
    Ok(found)
}

/// Visits the changes of the object rows that start with `prefix`, and then, if `with_standing` is set, the rows that
/// stand for themselves.
fn visit_changes(
    kv: &dyn KvRead,
    prefix: &[u8],
    with_standing: bool,
    mut visit: impl FnMut(Stamp, ObjectVersion) -> Step,
) -> Result<(), IndexError> {
    let (start, end) = row_keys::changes(prefix);
    scan(kv, &start, &end, |row_key, value| change(row_key, value).map(|(logged, it)| visit(logged, it.version)))?;
    for (start, end) in
        [prefix.to_vec(), keys::tombstone(prefix)].map(row_keys::under).into_iter().filter(|_| with_standing)
    {
        scan(kv, &start, &end, |row, value| {
            if has_head(kv, row)? && has_changes(kv, row)? {
                return Ok(Step::Next);
            }
            decode::<ObjectVersion>(row, value).map(|version| visit(version.stamp, version))
        })?;
    }
    Ok(())
}

/// Whether the key of an object row has any history. This costs only a look-up.
fn has_head(kv: &dyn KvRead, row: &[u8]) -> Result<bool, IndexError> {
    let (bucket, (key, _)) =
        keys::parse_bucket(row).zip(keys::parse_object(row)).ok_or_else(|| IndexError::key(row))?;
    Ok(kv.get(&row_keys::head(bucket, key))?.is_some())
}

/// Visits the object rows and then the changes, beginning at the row key `from`. `visit` gets the key of each row, and
/// its version unless it is damaged.
pub(crate) fn scan_with_changes(
    kv: &dyn KvRead,
    from: &[u8],
    mut visit: impl FnMut(&[u8], Result<ObjectVersion, IndexError>) -> Result<Step, IndexError>,
) -> Result<(), IndexError> {
    let mut has_stopped = false;
    for prefix in [keys::OBJECTS, keys::CHANGES] {
        let end = keys::successor(prefix.to_vec());
        if has_stopped || from >= end.as_slice() {
            continue;
        }
        scan(kv, from.max(prefix), &end, |row, value| {
            let version = match prefix == keys::OBJECTS {
                true => decode(row, value),
                false => decode::<ChangeRow>(row, value).map(|change| change.version),
            };
            visit(row, version).inspect(|step| has_stopped = matches!(step, Step::Stop))
        })?;
    }
    Ok(())
}

/// Visits the version in each change of the partition. A version occurs once for each of its changes.
pub fn visit_versions(
    kv: &dyn KvRead,
    visit: &mut dyn FnMut(BucketId, &ObjectKey, &ObjectVersion),
) -> Result<(), IndexError> {
    let (start, end) = row_keys::under(keys::CHANGES.to_vec());
    scan(kv, &start, &end, |row_key, value| {
        let (bucket, key) = keys::parse_object_name(row_key).ok_or_else(|| IndexError::key(row_key))?;
        visit(bucket, &key, &decode::<ChangeRow>(row_key, value)?.version);
        Ok(Step::Next)
    })
}

/// Visits the chunks of all changes, and all retired chunks.
pub(crate) fn visit_chunks(kv: &dyn KvRead, visit: &mut dyn FnMut(&ChunkRef)) -> Result<(), IndexError> {
    visit_versions(kv, &mut |_, _, version| version.chunks().iter().for_each(&mut *visit))?;
    let (start, end) = row_keys::under(keys::RETIRED.to_vec());
    scan(kv, &start, &end, |row_key, value| {
        visit(&decode(row_key, value)?);
        Ok(Step::Next)
    })
}
