//! Lists the versions of objects in a partition with their chunks, page by page, so that a caller can check that the
//! bytes of every version exist.

use meridian_types::{BucketId, ObjectKey};

use crate::error::IndexError;
use crate::history::scan_with_changes;
use crate::ids::VersionId;
use crate::kv::{KvRead, Step};
use crate::objects::versions::version_row;
use crate::{ChunkRef, keys};

/// A version of an object, and where its bytes are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectChunks {
    /// The position of the version. A page that begins here lists this version first, as long as it exists.
    pub position: Vec<u8>,
    pub bucket: BucketId,
    pub key: ObjectKey,
    pub version: VersionId,
    pub chunks: Vec<ChunkRef>,
    /// Only history has this list. Unless a `Keeper` keeps it, its bytes may be reclaimed.
    pub is_past: bool,
}

/// Reads at most `rows_max` rows, beginning at the position `from`, or at the first row if `from` is empty. Returns the
/// versions among them that have chunks, and the position of the next page if there are more rows.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn object_chunks(
    kv: &dyn KvRead,
    from: &[u8],
    rows_max: usize,
) -> Result<(Vec<ObjectChunks>, Option<Vec<u8>>), IndexError> {
    let (mut found, mut next, mut rows) = (Vec::new(), None, 0);
    scan_with_changes(kv, from, |row, version| {
        if rows == rows_max {
            next = Some(row.to_vec());
            return Ok(Step::Stop);
        }
        rows += 1;
        let (version, is_past) = (version?, !row.starts_with(keys::OBJECTS));
        let chunks: Vec<ChunkRef> = version.body().iter().flat_map(|body| &body.chunks).copied().collect();
        if let Some((bucket, key)) = keys::parse_object_name(row).filter(|_| !chunks.is_empty())
            && (!is_past || version_row(kv, bucket, &key, version.version)?.is_none_or(|live| live.chunks() != chunks))
        {
            found.push(ObjectChunks { position: row.to_vec(), bucket, key, version: version.version, chunks, is_past });
        }
        Ok(Step::Next)
    })?;
    Ok((found, next))
}
