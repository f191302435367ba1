//! How many bytes of a bucket are copies of its other objects.
//!
//! No index maps contents to objects, so the rows are read for each report, up to a limit.

use std::collections::HashSet;

use meridian_boxed::boxed;
use meridian_index::query;
use meridian_rows::ObjectError;
use meridian_types::BucketName;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Buckets;

/// The most rows that one report reads, in all partitions together.
const ROWS_MAX: u32 = 100_000;

/// The unencrypted versions that have the ETag and the size of another one. The first of each kind does not count.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct Duplicates {
    pub objects: u64,
    /// Before compression. They take no space where they share a segment with an equal object.
    pub bytes: u64,
    /// False if only about the first 100,000 versions were compared.
    pub is_complete: bool,
}

impl Buckets {
    /// # Errors
    /// `NoSuchBucket`; `Unavailable`.
    #[boxed]
    pub async fn duplicates(&self, name: &BucketName) -> Result<Duplicates, ObjectError> {
        let partitions = self.rows.partitions();
        let query =
            query::Contents { bucket: self.bucket_row(name).await?.id, rows_max: ROWS_MAX / u32::from(partitions) };
        let (mut seen, mut found) = (HashSet::new(), Duplicates { is_complete: true, ..Duplicates::default() });
        for contents in self.rows.query_all(vec![query; partitions.into()]).await? {
            found.is_complete &= !contents.is_truncated;
            for (_, size) in contents.versions.into_iter().filter(|version| !seen.insert(*version)) {
                found.objects += 1;
                found.bytes += size;
            }
        }
        Ok(found)
    }
}
