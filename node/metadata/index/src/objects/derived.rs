//! Deletes and writes that Meridian derives from a version that it has read: an expiry, the removal of the old name of
//! a renamed object, and the restore of a write that lost a conflict (`derived-follows-read`, docs/rules.md).
//!
//! A client's delete gets a new stamp, and so wins against every earlier write. A derived change must not, because
//! another datacenter may have accepted a write that has not arrived yet. So its row is ordered directly after the
//! version that was read, at the stamp that `directly_after` returns:
//!
//! | the change | its row |
//! |---|---|
//! | replaces the null version | has that stamp |
//! | adds a delete marker with an id | has that stamp as its id, and the stamp of its log entry as its time |
//!
//! A rename that copies the bytes also leaves a mark (`MovedRow`) under that stamp. The mark names the chunks of the
//! copy, and keeps the old version in the reclaim queue until every datacenter has the copy. If the copy is lost with
//! its datacenter before that, the old name is restored. If another object has that name by then, the old version is
//! kept like the loser of a conflict. The marks of renames without a copy are stored under the stamp of the version
//! itself, so the two kinds never replace each other.
//!
//! Invariant: a derived change loses against every write whose timestamp is later than that of the version that was
//! read, and against every write of a client if that version was imported.

use meridian_types::{BucketId, DatacenterId, ObjectKey, Stamp, Timestamp};

use crate::error::IndexError;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::objects::chunks::ChunkRef;
use crate::objects::row::{
    FALL_BACK_DATACENTER, IMPORTED_PLACES_END, ObjectVersion, ReclaimRow, VersionId, VersionKind, is_derived,
};
use crate::queries::{self, decode, read, scan};
use crate::reclaim::Reclaimable;
use crate::recovery::lost_versions::{LostPage, LostVersion, fall_back_of, is_complete, superseded_by};
use crate::renames::moves::{MovedRow, is_elsewhere};

/// The stamp that sorts above `version` and below every later write. For an imported version, it sorts above all
/// imported versions and below all writes of clients (import-yields).
pub fn directly_after(version: &ObjectVersion) -> Stamp {
    let timestamp = match version.order() {
        _ if version.is_imported() => IMPORTED_PLACES_END,
        // No datacenter id is greater than this one, so the timestamp must increase.
        stamp if is_derived(stamp) => stamp.timestamp.next(),
        stamp => stamp.timestamp,
    };
    derived_at(timestamp)
}

pub(crate) fn derived_at(timestamp: Timestamp) -> Stamp {
    Stamp::new(timestamp, DatacenterId::new(FALL_BACK_DATACENTER).expect("it is in range"))
}

/// The result of `directly_after` from which a derived row was built.
pub(crate) fn position_of(row: &ObjectVersion) -> Stamp {
    row.version.stamp().unwrap_or(row.stamp)
}

/// Whether a log entry with the stamp `entry` can contain this derived row.
pub(crate) fn is_valid(row: &ObjectVersion, entry: Stamp) -> bool {
    if let Some(position) = row.restored_at() {
        let is_id = |id| id == position && row.kind != VersionKind::Tombstone;
        return row.stamp == entry && position < entry && row.version.stamp().is_none_or(is_id);
    }
    let is_marker = row.kind == VersionKind::DeleteMarker && row.stamp == entry && row.original.is_none();
    let position = position_of(row);
    is_derived(position) && position < entry && (row.version == VersionId::Null || is_marker)
}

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
    (bucket, key): (BucketId, &ObjectKey),
    after: Stamp,
) -> Result<Option<Undoable>, IndexError> {
    if let Some(removal) = queries::object_version(kv, bucket, key, VersionId::Stamp(after))? {
        return Ok(Some(Undoable { removal, replaced: None }));
    }
    let removal = queries::null_version(kv, bucket, key)?.filter(|row| row.stamp == after && !row.kind.is_visible());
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
    (bucket, key): (BucketId, &ObjectKey),
    after: Stamp,
) -> Result<Option<ObjectVersion>, IndexError> {
    if queries::null_version(kv, bucket, key)?.is_none_or(|row| row.order() <= after || row.body().is_none()) {
        return Ok(None);
    }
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
    (bucket, key): (BucketId, &ObjectKey),
    after: Stamp,
    is_lost: &dyn Fn(&ChunkRef) -> bool,
) -> Result<Option<LostVersion>, IndexError> {
    let (Some(old), Some(current)) = (stranded(kv, (bucket, key), after)?, queries::null_version(kv, bucket, key)?)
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
    (bucket, key): (BucketId, &ObjectKey),
    marker: &ObjectVersion,
) -> Result<Option<Reclaimable>, IndexError> {
    let newest = queries::newest_version_without(kv, bucket, key, marker.version)?;
    let superseding = position_of(marker);
    let hidden = queries::current(queries::null_version(kv, bucket, key)?, newest);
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
    (bucket, key): (BucketId, &ObjectKey),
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
        let Some(Undoable { removal, replaced }) = undoable(kv, (bucket, &key), position)? else {
            versions.extend(lost_name(kv, (bucket, &key), position, is_lost)?);
            continue;
        };
        if replaced.as_ref().is_none_or(|replaced| !replaced.chunks().iter().any(is_lost)) {
            let falls_back_to = match replaced {
                None => hidden_by(kv, (bucket, &key), &removal)?,
                replaced => replaced,
            };
            let version = ObjectVersion { stamp: moved, ..removal };
            versions.push(LostVersion { bucket, key, version, falls_back_to });
        }
    }
    Ok(LostPage { versions, next: last.filter(|_| rows == rows_max) })
}
