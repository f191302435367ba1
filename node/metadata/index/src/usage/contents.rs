//! The contents of a bucket's objects, as far as their rows tell, for the report of duplicate bytes.

use md5::{Digest, Md5};
use meridian_types::BucketId;
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::objects::row::ObjectVersion;
use crate::record::{decode, scan};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contents {
    /// A hash of the ETag, and the size in bytes, of each unencrypted version that has chunks.
    pub versions: Vec<([u8; 16], u64)>,
    /// The bucket has further rows.
    pub is_truncated: bool,
}

impl Contents {
    /// Reads at most `rows_max` rows.
    pub(crate) fn read(kv: &dyn KvRead, bucket: BucketId, mut rows_max: u32) -> Result<Self, IndexError> {
        let (start, mut found) = (keys::objects_from(bucket, ""), Self::default());
        scan(kv, &start, &keys::successor(start.clone()), |row, value| {
            if rows_max == 0 {
                found.is_truncated = true;
                return Ok(Step::Stop);
            }
            rows_max -= 1;
            let version: ObjectVersion = decode(row, value)?;
            if let Some(body) = version.body().filter(|it| it.attributes.encryption.is_none() && !it.chunks.is_empty())
            {
                found.versions.push((Md5::digest(&body.etag).into(), body.size));
            }
            Ok(Step::Next)
        })?;
        Ok(found)
    }
}
