//! How many bytes of a bucket are copies of its other objects.
//!
//! No index maps contents to objects, so the rows are read for each report, up to a limit.

use std::collections::HashSet;

use meridian_admin_api::Duplicates;
use meridian_boxed::boxed;
use meridian_index::query;
use meridian_rows::ObjectError;
use meridian_types::BucketName;

use super::Buckets;

/// The most rows that one report reads, in all partitions together.
const ROWS_MAX: u32 = 100_000;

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
