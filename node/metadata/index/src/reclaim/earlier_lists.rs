//! Finds the list of chunks that a transition has replaced. It waits in the reclaim queue under the stamp of the
//! transition, as the whole version that had it.

use meridian_types::{BucketId, ObjectKey, Planted, Stamp};

use crate::error::IndexError;
use crate::keys;
use crate::kv::KvRead;
use crate::objects::chunks::ChunkRef;
use crate::objects::row::ObjectVersion;
use crate::reclaim::Reclaimable;
use crate::record::{collect, decode};

/// The list that `version` had before its last transition, unless it has been reclaimed.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn earlier_list(
    kv: &dyn KvRead,
    (bucket, key): (BucketId, &ObjectKey),
    version: &ObjectVersion,
) -> Result<Option<Reclaimable>, IndexError> {
    let Some(superseding) = version.transitioned() else { return Ok(None) };
    // A fall-back gives a version another stamp, so that part of the row key is left out.
    let mut start = keys::reclaim_version(superseding, bucket, key, version.stamp);
    start.truncate(start.len() - Stamp::LENGTH);
    let mut found = collect(kv, &start, &keys::successor(start.clone()), 1, |row, value| {
        Ok(Some(Reclaimable { superseding, bucket, key: key.clone(), row: decode(row, value)? }))
    })?;
    Ok(found.pop())
}

/// The `earlier_list`, if none of its chunks is lost.
pub(crate) fn surviving_list(
    kv: &dyn KvRead,
    name: (BucketId, &ObjectKey),
    version: &ObjectVersion,
    is_lost: &dyn Fn(&ChunkRef) -> bool,
) -> Result<Option<Reclaimable>, IndexError> {
    let earlier = earlier_list(kv, name, version)?.filter(|_| !Planted::EarlierListNotRestored.is_enabled());
    Ok(earlier.filter(|earlier| !earlier.chunks().iter().any(is_lost)))
}
