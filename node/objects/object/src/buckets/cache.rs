//! Caches the bucket rows that requests read. The cache is valid until this node applies the next log entry of the
//! catalog.
//!
//! Without the cache, each request would take a snapshot of the store and decode the row several times. The caller
//! decides how recent a row must be.
//!
//! Invariants: a cached row is returned only while the number of applied catalog entries is unchanged, so a change is
//! visible as soon as it is applied here. At most `BUCKETS_MAX` rows are cached.

use std::sync::Arc;

use meridian_env::Cache;
use meridian_index::BucketRow;
use meridian_types::BucketName;

/// The maximum number of cached buckets.
const BUCKETS_MAX: usize = 1024;

/// Each row has the number of catalog entries that were applied when it was read.
#[derive(Default)]
pub(super) struct BucketCache(Cache<BucketName, (u64, Arc<BucketRow>), BUCKETS_MAX>);

impl BucketCache {
    /// Returns the cached row, if it was cached when exactly `applied` catalog entries had been applied.
    pub(super) fn get(&self, applied: u64, name: &BucketName) -> Option<Arc<BucketRow>> {
        self.0.get(name).filter(|(read, _)| *read == applied).map(|(_, row)| row)
    }

    /// Caches a row. At least `applied` catalog entries must have been applied when the row was read.
    pub(super) fn remember(&self, applied: u64, row: &Arc<BucketRow>) {
        if self.0.peek(&row.name).is_none_or(|(read, _)| read <= applied) {
            self.0.insert(row.name.clone(), (applied, Arc::clone(row)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_index::{BucketSettings, BucketState};
    use meridian_types::{BucketId, DatacenterId, Stamp, Timestamp};

    fn row(name: &str, owner: &str) -> Arc<BucketRow> {
        let name: BucketName = name.parse().unwrap();
        let stamp = Stamp::new(Timestamp::ZERO, DatacenterId::new(1).unwrap());
        Arc::new(BucketRow {
            id: BucketId::derive(&name, 0),
            name,
            deletions: 0,
            created: stamp,
            updated: stamp,
            owner: owner.to_owned(),
            state: BucketState::Active,
            settings: BucketSettings::default(),
            changes: Default::default(),
            creation: None,
            artificial: None,
        })
    }

    #[test]
    fn cached_buckets_are_valid_until_the_catalog_changes() {
        let known = BucketCache::default();
        let (old, new) = (row("bucket", "ann"), row("bucket", "bob"));
        assert_eq!(known.get(7, &old.name), None);
        known.remember(7, &old);
        assert_eq!(known.get(7, &old.name).unwrap().owner, "ann");
        assert_eq!((known.get(8, &old.name), known.get(6, &old.name)), (None, None));
        known.remember(8, &new);
        known.remember(7, &old); // a late insert of a stale row must be ignored
        assert_eq!(known.get(8, &old.name).unwrap().owner, "bob");
        assert_eq!(known.get(7, &old.name), None);
    }

    #[test]
    fn the_bucket_cache_is_bounded() {
        let known = BucketCache::default();
        for number in 0..3 * BUCKETS_MAX {
            known.remember(1, &row(&format!("bucket-{number}"), "ann"));
            assert!(known.0.len() <= BUCKETS_MAX);
        }
    }
}
