//! Reads the versions of one key.

use std::borrow::Borrow;

use meridian_types::{BucketId, ObjectKey};

use crate::error::IndexError;
use crate::ids::{VersionId, imported_position};
use crate::keys;
use crate::kv::KvRead;
use crate::objects::locks::SHARES_CHUNKS;
use crate::objects::row::{ObjectVersion, VersionKind};
use crate::record::{collect, decode, read};

/// The null version of a key, including tombstones.
pub(crate) fn null_version(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
) -> Result<Option<ObjectVersion>, IndexError> {
    stored_version(kv, &keys::object_null(bucket, key))
}

/// Reads the version with this row key. A tombstone is stored under its separate key.
fn stored_version(kv: &dyn KvRead, row: &[u8]) -> Result<Option<ObjectVersion>, IndexError> {
    match read(kv, row)? {
        Some(version) => Ok(Some(version)),
        None => read(kv, &keys::tombstone(row)),
    }
}

/// Like `stored_version`, but also returns the key under which the version is stored.
pub(crate) fn position_and_version(
    kv: &dyn KvRead,
    mut row: Vec<u8>,
) -> Result<Option<(Vec<u8>, ObjectVersion)>, IndexError> {
    let mut version = read(kv, &row)?;
    if version.is_none() {
        row = keys::tombstone(&row);
        version = read(kv, &row)?;
    }
    Ok(version.map(|version| (row, version)))
}

/// The row of a version, including tombstones.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn version_row(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    version: VersionId,
) -> Result<Option<ObjectVersion>, IndexError> {
    match version {
        VersionId::Null => null_version(kv, bucket, key),
        VersionId::Stamp(stamp) => stored_version(kv, &keys::object_version(bucket, key, stamp)),
    }
}

/// Whether this partition has ever stored a non-null version for the bucket.
pub(crate) fn has_versions(kv: &dyn KvRead, bucket: BucketId) -> Result<bool, IndexError> {
    Ok(kv.get(&keys::versions_marker(bucket))?.is_some())
}

/// The newest version of a key, ignoring the null version and removed versions. If the bucket never had versions, this
/// costs one look-up.
pub(crate) fn newest_version(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
) -> Result<Option<ObjectVersion>, IndexError> {
    newest_version_without(kv, bucket, key, VersionId::Null)
}

/// Like `newest_version`, but also ignores the version `removed`.
pub(crate) fn newest_version_without(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    removed: VersionId,
) -> Result<Option<ObjectVersion>, IndexError> {
    if !has_versions(kv, bucket)? {
        return Ok(None);
    }
    let (start, end) = keys::object_versions(bucket, key);
    let newest = collect(kv, &start, &end, 1, |row, value| {
        let version: ObjectVersion = decode(row, value)?;
        Ok((version.version != removed).then_some(version))
    })?;
    Ok(newest.into_iter().next())
}

/// Chooses the current version: the null version or the newest other version, whichever is newer according to
/// `ObjectVersion::position`. If the null version is a tombstone, the other version always wins.
pub(crate) fn current<V: Borrow<ObjectVersion>>(null: Option<V>, newest: Option<V>) -> Option<V> {
    match (null, newest) {
        (Some(null), Some(newest)) => {
            let is_gone = null.borrow().kind == VersionKind::Tombstone;
            Some(if is_gone || newest.borrow().position() > null.borrow().position() { newest } else { null })
        }
        (null, newest) => null.or(newest),
    }
}

/// Looks up a version, which may be an object or a delete marker. Returns `None` if it is missing or was removed.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn object_version(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    version: VersionId,
) -> Result<Option<ObjectVersion>, IndexError> {
    Ok(version_row(kv, bucket, key, version)?.filter(|row| row.kind != VersionKind::Tombstone))
}

/// Looks up an imported version by the id that it had at its source. Returns `None` if the version was removed.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
#[cfg(test)]
pub(crate) fn imported_version(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    id: &str,
) -> Result<Option<ObjectVersion>, IndexError> {
    Ok(imported_row(kv, bucket, key, id)?.filter(|row| row.kind != VersionKind::Tombstone))
}

/// Like `imported_version`, but also finds the tombstone of a version that was removed during its import. The search
/// reads all versions of the key, and any client can trigger it. So the search is skipped in buckets that have no
/// imported ids.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn imported_row(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    id: &str,
) -> Result<Option<ObjectVersion>, IndexError> {
    let is_named = |row: &ObjectVersion| row.original.as_ref().is_some_and(|it| it.version_id.as_deref() == Some(id));
    if let Some(null) = null_version(kv, bucket, key)?.filter(is_named) {
        return Ok(Some(null));
    }
    if kv.get(&keys::versions_marker(bucket))?.is_none_or(|marker| marker.is_empty()) {
        return Ok(None);
    }
    let (start, end) = keys::object_versions(bucket, key);
    let find = |start: &[u8], end: &[u8]| -> Result<Option<ObjectVersion>, IndexError> {
        let named = collect(kv, start, end, 1, |row, value| decode(row, value).map(|it| Some(it).filter(is_named)))?;
        Ok(named.into_iter().next())
    };
    match find(&start, &end)? {
        Some(version) => Ok(Some(version)),
        None => find(&keys::tombstone(&start), &keys::tombstone(&end)),
    }
}

/// The imported versions of a key that were last modified at `modified_ms`. For versions that were removed, the result
/// contains their tombstones.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn imported_at(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    modified_ms: u64,
) -> Result<Vec<ObjectVersion>, IndexError> {
    // Versions are stored newest first, so the range starts at the greatest sort position (`imported_position`).
    let start = keys::object_version(bucket, key, imported_position(modified_ms, u16::MAX));
    let end = keys::object_version(bucket, key, imported_position(modified_ms, 0));
    let mut found = collect(kv, &start, &end, usize::MAX, |row, value| decode(row, value).map(Some))?;
    let (start, end) = (keys::tombstone(&start), keys::tombstone(&end));
    found.extend(collect(kv, &start, &end, usize::MAX, |row, value| decode::<ObjectVersion>(row, value).map(Some))?);
    Ok(found)
}

/// Finds the imported versions of a key that were removed by clients during the import, and returns their original ids.
/// The null version is returned as the text `null`.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn removed_imports(kv: &dyn KvRead, bucket: BucketId, key: &ObjectKey) -> Result<Vec<String>, IndexError> {
    if !has_versions(kv, bucket)? {
        return Ok(Vec::new());
    }
    let removed = |row: &[u8], value: &[u8]| {
        let version: ObjectVersion = decode(row, value)?;
        let original = version.original.as_ref().filter(|_| version.is_removal_during_import());
        Ok(original.and_then(|original| original.version_id.clone()))
    };
    let (start, end) = keys::object_versions(bucket, key);
    let mut found = collect(kv, &keys::tombstone(&start), &keys::tombstone(&end), usize::MAX, removed)?;
    let null = null_version(kv, bucket, key)?;
    found.extend(null.filter(ObjectVersion::is_removal_during_import).map(|_| "null".to_owned()));
    Ok(found)
}

/// The object that clients see under a key; `None` when there is none or its last mutation was a delete.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn object(kv: &dyn KvRead, bucket: BucketId, key: &ObjectKey) -> Result<Option<ObjectVersion>, IndexError> {
    Ok(object_row(kv, bucket, key)?.filter(|version| version.kind.is_visible()))
}

/// The current version of a key, including delete markers and tombstones, so that callers can distinguish a tombstone
/// from a missing row.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn object_row(kv: &dyn KvRead, bucket: BucketId, key: &ObjectKey) -> Result<Option<ObjectVersion>, IndexError> {
    Ok(current(null_version(kv, bucket, key)?, newest_version(kv, bucket, key)?))
}

/// Whether a bucket is empty and may be deleted: no object, no version and no delete marker. Tombstones do not count.
/// As in S3, uploads in progress do not count either.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn bucket_is_empty(kv: &dyn KvRead, bucket: BucketId) -> Result<bool, IndexError> {
    let start = keys::objects_from(bucket, "");
    let found = collect(kv, &start, &keys::successor(start.clone()), 1, |row, value| {
        let version: ObjectVersion = decode(row, value)?;
        Ok(version.remote_copy().is_none().then_some(()))
    })?;
    Ok(found.is_empty())
}

/// Whether a null version of `bucket` in this partition may share its chunks with another key. This happens if one
/// datacenter renames the version without a copy, while another one enables object lock and locks it.
///
/// # Errors
/// `IndexError` when the store fails.
pub fn may_share_chunks(kv: &dyn KvRead, bucket: BucketId) -> Result<bool, IndexError> {
    Ok(kv.get(&keys::guarded_nulls(bucket))?.is_some_and(|marker| marker[..] == *SHARES_CHUNKS))
}
