//! The old names of renamed objects, kept until every datacenter has removed them.
//!
//! The new and the old name of an object are in different partitions, and each partition has its own log. If the
//! datacenter that renames is lost, the other datacenters may have received the new name, but not the removal of the
//! old name. Both names then refer to the same bytes, and deleting either name would delete the bytes of both.
//!
//! To prevent this, the log entry of the new name lists the old names, and each datacenter keeps this list in a
//! [`RenameRow`]. Each datacenter checks whether the old names have been removed, removes those that are left
//! (`RenameOperation::RemoveOldName`), and then drops the row (`HistoryStep::EndRenames`). An object that is renamed
//! again inherits the list, because the log entry of the intermediate name may be lost too.
//!
//! The opposite can also happen: the surviving datacenters have the removal of the old name, but not the new name. When
//! the lost datacenter is forgotten (`dc forget`), each removed name is restored (`Operation::restore_old_name`),
//! unless a `RenameRow` lists it.
//!
//! A datacenter starts a new *incarnation* of its log after its disks were lost or were restored from an older copy.
//! Invariants (`one-owner-after-a-move`, docs/rules.md): a version is renamed only by the datacenter that wrote it, and
//! only in the same incarnation, so the version is never renamed twice. A `RenameRow` is dropped only when every
//! datacenter has removed each old name. If a datacenter has lost entries of its log, it deletes no bytes while a
//! `RenameRow` from an earlier incarnation of that log still exists.

use meridian_replicator::OriginCursor;
use meridian_types::{BucketId, DatacenterId, Incarnation, ObjectKey, Planted, Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::ids::VersionId;
use crate::keys;
use crate::kv::KvRead;
use crate::objects::chunks::ChunkRef;
use crate::objects::row::{ObjectVersion, is_derived};
use crate::objects::versions::object;
use crate::partition::state;
use crate::record::{collect, decode, read, row};
use crate::renames::moves::{MovedRow, is_elsewhere};

/// Maximum number of old names of an object. Old names accumulate while another datacenter is unreachable. At this
/// limit, a further rename copies the object instead.
const OLD_NAMES_MAX: usize = 16;

/// A version that was renamed: its bytes (chunks) now belong to another key of its bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldName {
    pub key: ObjectKey,
    /// The stamp of the version. If the bytes were copied, it is the position of the delete that follows the version
    /// (`directly_after`).
    pub version: Stamp,
    /// The position of the version in its log.
    pub origin: OriginCursor,
}

/// A rename whose new name is in this partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenameRow {
    /// The incarnation of the log that contains the new name.
    pub incarnation: Incarnation,
    pub bucket: BucketId,
    /// The earlier names of the object, oldest first.
    pub old_names: Vec<OldName>,
    pub chunks: Vec<ChunkRef>,
}

row!(RenameRow, RenameRow);

/// An unfinished rename: some datacenter may still have the old names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenRename {
    /// The stamp of the object under its new name.
    pub stamp: Stamp,
    pub row: RenameRow,
}

/// The old names that the object gets if datacenter `own` renames this version of `key`. Returns `None` if the version
/// has to be copied instead. Only a null version (S3's version without an id) that has a body can be renamed. The
/// version must also have been written by `own` in the current log incarnation, have its chunks in volumes of `own`,
/// and have no shared chunks, no transition and not too many old names.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn old_names(
    kv: &dyn KvRead,
    own: DatacenterId,
    key: &ObjectKey,
    version: &ObjectVersion,
) -> Result<Option<Vec<OldName>>, IndexError> {
    let Some(body) = version.body().filter(|_| version.version == VersionId::Null) else { return Ok(None) };
    // Bytes are deleted only by the datacenter that owns their volume. So only that datacenter can ensure that the
    // bytes belong to a single key. A version from an earlier incarnation may have been renamed already, and some log
    // entries of that rename may be lost. So such a version is not renamed.
    let is_own = version.stamp.datacenter == own && version.origin.incarnation == state(kv)?.incarnation;
    if !is_own || body.chunks.iter().any(|chunk| chunk.fid.volume.datacenter() != own) {
        return Ok(None);
    }
    // The new name would have neither the fids from which the keys derive, nor the earlier list to return to.
    if body.transition().is_some() && !Planted::TransitionedRenamedInPlace.is_enabled() {
        return Ok(None);
    }
    if body.shares_chunks() && !Planted::SharedRenamedInPlace.is_enabled() {
        return Ok(None); // chunks-stay-with-their-key
    }
    let earlier = read::<RenameRow>(kv, &keys::rename(version.stamp))?;
    let earlier = earlier.filter(|_| !Planted::EarlierNamesForgotten.is_enabled());
    let mut names = earlier.map_or_else(Vec::new, |row| row.old_names);
    // A name from before a copy shares no bytes with this object, and may be in another bucket.
    names.retain(|name| !is_derived(name.version));
    names.push(OldName { key: key.clone(), version: version.stamp, origin: version.origin });
    Ok((names.len() <= OLD_NAMES_MAX).then_some(names))
}

/// The current object of a key, if an edit in the datacenter `own` may keep its chunks: no rename can have them.
pub(crate) fn editable(
    kv: &dyn KvRead,
    own: DatacenterId,
    incarnation: Incarnation,
    bucket: BucketId,
    key: &ObjectKey,
) -> Result<Option<ObjectVersion>, IndexError> {
    let Some(row) = object(kv, bucket, key)? else { return Ok(None) };
    // Another datacenter, or a lost log entry of this one, may have given the chunks to another key.
    let is_own = (row.stamp.datacenter, row.origin.incarnation) == (own, incarnation)
        && row.chunks().iter().all(|chunk| chunk.fid.volume.datacenter() == own);
    let is_kept = (is_own || Planted::ForeignChunksKept.is_enabled())
        && !row.is_imported()
        && row.transitioned().is_none()
        && !is_elsewhere(kv, bucket, key, row.stamp)?;
    Ok(is_kept.then_some(row))
}

/// Whether a log entry or a copied row with this stamp can have these old names.
pub(crate) fn are_valid(names: &[OldName], stamp: Stamp) -> bool {
    let is_older = |name: &OldName| {
        (name.version.datacenter == stamp.datacenter || is_derived(name.version)) && name.version < stamp
    };
    names.len() <= OLD_NAMES_MAX && names.iter().all(is_older)
}

/// Returns up to `limit` open renames of datacenter `origin`, the oldest first. Their stamps are above `after` and at
/// or below `through`.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn open_renames(
    kv: &dyn KvRead,
    origin: DatacenterId,
    after: Timestamp,
    through: Timestamp,
    limit: usize,
) -> Result<Vec<OpenRename>, IndexError> {
    if after >= through {
        return Ok(Vec::new());
    }
    let behind = |at| [keys::rename(Stamp::new(at, origin)), vec![0]].concat();
    collect(kv, &behind(after), &behind(through), limit, |row, value| {
        let stamp = keys::parse_rename(row).ok_or_else(|| IndexError::key(row))?;
        Ok(Some(OpenRename { stamp, row: decode(row, value)? }))
    })
}

/// Whether datacenter `origin` has open renames that it logged in an incarnation before `incarnation`.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn has_renames_before(kv: &dyn KvRead, origin: DatacenterId, incarnation: Incarnation) -> Result<bool, IndexError> {
    let first = open_renames(kv, origin, Timestamp::ZERO, Timestamp::MAX, 1)?;
    Ok(first.first().is_some_and(|rename| rename.row.incarnation < incarnation))
}

/// The stamp of the entry that removed an old name; `kv` is the partition of that name. Returns `None` if this
/// datacenter has no record of the removal.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn removed_at(kv: &dyn KvRead, bucket: BucketId, name: &OldName) -> Result<Option<Stamp>, IndexError> {
    Ok(read::<MovedRow>(kv, &keys::moved(bucket, &name.key, name.version))?.map(|mark| mark.moved))
}

/// An old name that a rename has removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedName {
    /// The stamp of the entry that removed the name.
    pub removed: Stamp,
    pub bucket: BucketId,
    pub key: ObjectKey,
    pub version: Stamp,
}

/// Up to `limit` old names that datacenter `origin` removed after the time `after`, the oldest first.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn removed_names(
    kv: &dyn KvRead,
    origin: DatacenterId,
    after: Timestamp,
    limit: usize,
) -> Result<Vec<RemovedName>, IndexError> {
    collect(kv, &keys::moved_behind(after), &keys::successor(keys::MOVED_AT.to_vec()), limit, |row, _| {
        let (removed, mark) = keys::parse_moved_at(row).ok_or_else(|| IndexError::key(row))?;
        let (bucket, key, version) = keys::parse_moved(mark).ok_or_else(|| IndexError::key(row))?;
        Ok((removed.datacenter == origin).then_some(RemovedName { removed, bucket, key, version }))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Row;
    use crate::testing::{BUCKET, chunk, key, origin_at, stamp};

    #[test]
    fn golden_bytes() {
        let old_names = vec![OldName { key: key("a"), version: stamp(200, 1), origin: origin_at(7) }];
        let row = RenameRow { incarnation: Incarnation(2), bucket: BUCKET, old_names, chunks: vec![chunk(1, 1001)] };
        assert_eq!(RenameRow::from_record(&row.to_record()).unwrap(), row);
        let record = row.to_record();
        assert_eq!(
            hex::encode(&record[..record.len() - 4]),
            "5e0102b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7010161c801010007\
             0181068180c0c4e78a8d09a18695bb0800e90700818080804480808080e0f39f8005"
        );
        assert_eq!(keys::parse_rename(&keys::rename(stamp(200, 1))), Some(stamp(200, 1)));
    }
}
