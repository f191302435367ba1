//! Caches the bucket rows that requests read. The cache is valid until this node applies the next log entry of the
//! catalog.
//!
//! Without the cache, each request would take a snapshot of the store and decode the row several times. The caller
//! decides how recent a row must be.
//!
//! Invariants: a cached row is returned only while the number of applied catalog entries is unchanged, so a change is
//! visible as soon as it is applied here. At most `BUCKETS_MAX` rows are cached.

use std::collections::HashMap;
use std::sync::Arc;

use meridian_index::BucketRow;
use meridian_types::BucketName;
use parking_lot::RwLock;

/// The maximum number of cached buckets. When it would be exceeded, the whole cache is cleared.
const BUCKETS_MAX: usize = 1024;

#[derive(Default)]
struct Known {
    /// The number of catalog entries that were applied when the rows were read.
    applied: u64,
    rows: HashMap<BucketName, Arc<BucketRow>>,
}

#[derive(Default)]
pub(super) struct BucketCache(RwLock<Known>);

impl BucketCache {
    /// Returns the cached row, if it was cached when exactly `applied` catalog entries had been applied.
    pub(super) fn get(&self, applied: u64, name: &BucketName) -> Option<Arc<BucketRow>> {
        let known = self.0.read();
        if known.applied == applied { known.rows.get(name).cloned() } else { None }
    }

    /// Caches a row. At least `applied` catalog entries must have been applied when the row was read.
    pub(super) fn remember(&self, applied: u64, row: &Arc<BucketRow>) {
        let mut known = self.0.write();
        if known.applied > applied {
            // The catalog has advanced since this row was read, so the row may be stale.
            return;
        }
        if known.applied < applied || known.rows.len() >= BUCKETS_MAX {
            *known = Known { applied, rows: HashMap::new() };
        }
        known.rows.insert(row.name.clone(), Arc::clone(row));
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
            assert!(known.0.read().rows.len() <= BUCKETS_MAX);
        }
    }
}
