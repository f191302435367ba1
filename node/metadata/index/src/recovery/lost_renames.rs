//! Finds the renames whose copies were lost with a datacenter, so that the old names come back.

use meridian_types::{BucketId, ObjectKey, Stamp};

use crate::error::IndexError;
use crate::ids::VersionId;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::objects::chunks::ChunkRef;
use crate::objects::derived::{directly_after, position_of};
use crate::objects::row::{ObjectVersion, VersionKind, is_derived};
use crate::objects::versions;
use crate::reclaim::{ReclaimRow, Reclaimable};
use crate::record::{decode, read, scan};
use crate::recovery::lost_versions::{LostPage, LostVersion, fall_back_of, is_complete, superseded_by};
use crate::renames::moves::{MovedRow, is_elsewhere};

/// The removal of an old name that can still be undone.
pub(crate) struct Undoable {
    /// The tombstone or delete marker that removed the name.
    pub(crate) removal: ObjectVersion,
    /// The null version that the removal replaced. `None` if the removal is a delete marker with an id.
    pub(crate) replaced: Option<Reclaimable>,
}

/// Finds the removal at the position `after`. Returns `None` if the name has been restored or written since, or if the
/// old version is no longer kept.
pub(crate) fn undoable(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    after: Stamp,
) -> Result<Option<Undoable>, IndexError> {
    if let Some(removal) = versions::object_version(kv, bucket, key, VersionId::Stamp(after))? {
        return Ok(Some(Undoable { removal, replaced: None }));
    }
    let removal = versions::null_version(kv, bucket, key)?.filter(|row| row.stamp == after && !row.kind.is_visible());
    let Some(removal) = removal else { return Ok(None) };
    for queued in superseded_by(kv, bucket, key, after)? {
        // Another datacenter may have renamed the same version without a copy. Its bytes then belong to that name.
        if let ReclaimRow::Version(version) = &queued.row
            && version.kind.is_visible()
            && directly_after(version) == after
            && (is_derived(version.stamp) || !is_elsewhere(kv, bucket, key, version.stamp)?)
        {
            return Ok(Some(Undoable { removal, replaced: Some(queued) }));
        }
    }
    Ok(None)
}

/// The version that was renamed at the position `after`, if it is still queued and another object has its name now.
pub(crate) fn stranded(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    after: Stamp,
) -> Result<Option<ObjectVersion>, IndexError> {
    if versions::null_version(kv, bucket, key)?.is_none_or(|row| row.order() <= after || row.body().is_none()) {
        return Ok(None);
    }
    renamed_version(kv, bucket, key, after)
}

/// The version whose name was removed at the position `after`, if it is still in the reclaim queue.
pub(crate) fn renamed_version(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    after: Stamp,
) -> Result<Option<ObjectVersion>, IndexError> {
    Ok(superseded_by(kv, bucket, key, after)?.into_iter().find_map(|queued| match queued.row {
        ReclaimRow::Version(version) if queued.superseding == after && directly_after(&version) == after => {
            version.body().is_some().then_some(version)
        }
        ReclaimRow::Version(_) | ReclaimRow::Part { .. } => None,
    }))
}

/// The result of a search for a `stranded` version, unless that version is lost too or the key falls back to it.
fn lost_name(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    after: Stamp,
    is_lost: &dyn Fn(&ChunkRef) -> bool,
) -> Result<Option<LostVersion>, IndexError> {
    let (Some(old), Some(current)) = (stranded(kv, bucket, key, after)?, versions::null_version(kv, bucket, key)?)
    else {
        return Ok(None);
    };
    let returns = !is_complete(&current, is_lost)
        && fall_back_of(kv, bucket, key, current.stamp, is_lost)?.is_some_and(|to| to.superseding == after);
    let is_kept = is_complete(&old, is_lost) && !returns;
    let version = ObjectVersion { stamp: after, kind: VersionKind::Tombstone, ..old };
    Ok(is_kept.then(|| LostVersion { bucket, key: key.clone(), version, falls_back_to: None }))
}

/// The version that becomes current if `marker` is removed. It has the form of a queued row for `LostVersion`, although
/// it is not in the reclaim queue.
fn hidden_by(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    marker: &ObjectVersion,
) -> Result<Option<Reclaimable>, IndexError> {
    let newest = versions::newest_version_without(kv, bucket, key, marker.version)?;
    let superseding = position_of(marker);
    let hidden = versions::current(versions::null_version(kv, bucket, key)?, newest);
    let hidden = hidden.filter(|version| directly_after(version) == superseding);
    Ok(hidden.map(|version| Reclaimable { superseding, bucket, key: key.clone(), row: ReclaimRow::Version(version) }))
}

/// If `queued` is a version that was renamed with a copy, the position of the removal of its name and the chunks of the
/// copy.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn copy_of_renamed(kv: &dyn KvRead, queued: &Reclaimable) -> Result<Option<(Stamp, Vec<ChunkRef>)>, IndexError> {
    let ReclaimRow::Version(version) = &queued.row else { return Ok(None) };
    if version.version != VersionId::Null || !version.kind.is_visible() || queued.superseding != directly_after(version)
    {
        return Ok(None);
    }
    let mark: Option<MovedRow> = read(kv, &keys::moved(queued.bucket, &queued.key, queued.superseding))?;
    Ok(mark.map(|mark| (queued.superseding, mark.chunks)))
}

/// Whether `row` removed the old name of a renamed object whose copy is lost.
pub(crate) fn is_void_removal(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    row: &ObjectVersion,
    is_lost: &dyn Fn(&ChunkRef) -> bool,
) -> Result<bool, IndexError> {
    if row.kind.is_visible() || !is_derived(row.stamp) {
        return Ok(false);
    }
    let mark: Option<MovedRow> = read(kv, &keys::moved(bucket, key, row.stamp))?;
    Ok(mark.is_some_and(|mark| mark.chunks.iter().any(is_lost)))
}

/// Finds the old names that must be restored, because the copies under their new names are lost. Reads at most
/// `rows_max` marks after the row key `after`. The version in each result is the removal of the name, with the stamp of
/// its log entry.
pub(crate) fn lost_renames(
    kv: &dyn KvRead,
    after: Option<&[u8]>,
    rows_max: usize,
    is_lost: &dyn Fn(&ChunkRef) -> bool,
) -> Result<LostPage, IndexError> {
    let start = after.map_or_else(|| keys::MOVED.to_vec(), |after| [after, &[0]].concat());
    let (mut marks, mut last, mut rows) = (Vec::new(), None, 0);
    scan(kv, &start, &keys::successor(keys::MOVED.to_vec()), |row, value| {
        if rows == rows_max {
            return Ok(Step::Stop);
        }
        (rows, last) = (rows + 1, Some(row.to_vec()));
        let (bucket, key, position) = keys::parse_moved(row).ok_or_else(|| IndexError::key(row))?;
        let MovedRow { moved, chunks } = decode(row, value)?;
        if is_derived(position) && chunks.iter().any(is_lost) {
            marks.push((bucket, key, position, moved));
        }
        Ok(Step::Next)
    })?;
    let mut versions = Vec::new();
    for (bucket, key, position, moved) in marks {
        let Some(Undoable { removal, replaced }) = undoable(kv, bucket, &key, position)? else {
            versions.extend(lost_name(kv, bucket, &key, position, is_lost)?);
            continue;
        };
        if replaced.as_ref().is_none_or(|replaced| !replaced.chunks().iter().any(is_lost)) {
            let falls_back_to = match replaced {
                None => hidden_by(kv, bucket, &key, &removal)?,
                replaced => replaced,
            };
            let version = ObjectVersion { stamp: moved, ..removal };
            versions.push(LostVersion { bucket, key, version, falls_back_to });
        }
    }
    Ok(LostPage { versions, next: last.filter(|_| rows == rows_max) })
}
