//! Scans the rows of a cloud drive.

pub(crate) mod row;

use meridian_types::{BucketId, ObjectKey, Stamp};
use serde::{Deserialize, Serialize};

use crate::buckets::kinds::Having;
use crate::buckets::row::BucketRow;
use crate::buckets::sets::stored_with;
use crate::error::IndexError;
use crate::ids::VersionId;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::objects::row::{ObjectVersion, VersionKind};
use crate::record::{decode, scan};

/// The rows that one page reads.
const ROWS_MAX: usize = 1024;

/// An object or a delete marker.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DriveRow {
    /// Since when the bytes are cached. `None`: the remote has not confirmed the row. Rows sort by this field.
    pub cached_at: Option<Stamp>,
    pub key: ObjectKey,
    pub stamp: Stamp,
    /// The size of the object, or 0 if its bytes are not here.
    pub local_bytes: u64,
}

/// The rows from the row key `from` on, and the `from` of the next page. Confirmed rows without bytes are included only
/// `with_evicted`.
pub(crate) fn drive_rows(
    kv: &dyn KvRead,
    bucket: BucketId,
    from: Option<&[u8]>,
    with_evicted: bool,
) -> Result<(Vec<DriveRow>, Option<Vec<u8>>), IndexError> {
    let first = keys::objects_from(bucket, "");
    let (mut rows, mut next, mut count) = (Vec::new(), None, 0);
    scan(kv, from.unwrap_or(&first), &keys::successor(first.clone()), |row_key, value| {
        if count == ROWS_MAX {
            next = Some(row_key.to_vec());
            return Ok(Step::Stop);
        }
        count += 1;
        let row: ObjectVersion = decode(row_key, value)?;
        let local_bytes = row.body().filter(|body| !body.chunks.is_empty()).map_or(0, |body| body.size);
        let is_wanted = with_evicted || local_bytes > 0 || row.cached_at().is_none();
        if is_wanted && row.kind != VersionKind::Tombstone && row.version == VersionId::Null {
            let (_, key) = keys::parse_object_name(row_key).ok_or_else(|| IndexError::key(row_key))?;
            rows.push(DriveRow { cached_at: row.cached_at(), key, stamp: row.stamp, local_bytes });
        }
        Ok(Step::Next)
    })?;
    Ok((rows, next))
}

/// The cloud drives in the catalog, including the deleted ones that still have a row.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn drives(kv: &dyn KvRead) -> Result<Vec<BucketRow>, IndexError> {
    stored_with(kv, Having::DRIVE)
}
