//! Finds the objects that needles (the blobs in a volume) belong to, so that reports can show object keys instead of
//! offsets.
//!
//! Invariant: only the partitions on this node are searched. The results are cached. The cache also records the needles
//! for which no object was found, so that the search is not repeated for them.

use std::collections::{BTreeMap, BTreeSet};

use meridian_index::{needle_owners, queries};
use meridian_types::{BucketId, NeedleKey, PartitionId, VolumeId};

use crate::driver::Inner;

/// The maximum number of objects that a search returns from one partition.
const OBJECTS_FOUND_MAX: usize = 1000;

impl Inner {
    /// The name of a bucket, or its id if the catalog does not know it.
    pub(crate) fn bucket_name(&self, bucket: BucketId) -> String {
        let catalog = self.meta.local_view(PartitionId::CATALOG).ok();
        let row = catalog.and_then(|catalog| queries::bucket_by_id(&catalog, bucket).ok().flatten());
        row.map_or_else(|| format!("{bucket:?}"), |row| row.name.to_string())
    }

    /// Searches the partitions on this node for the objects that `needles` belong to.
    pub(crate) async fn find_objects(&self, mut needles: BTreeSet<(VolumeId, NeedleKey)>) {
        needles.retain(|needle| !self.verification.shared.lock().objects.contains_key(needle));
        if needles.is_empty() {
            return;
        }
        let (meta, wanted) = (self.meta.clone(), needles.clone());
        let search = move || {
            let mut owners = Vec::new();
            // Skip the partitions that have no replica on this node.
            for partition in meta.partitions().filter(|it| !it.is_catalog() && meta.is_here(*it)) {
                let Ok(view) = meta.local_view(partition) else { continue };
                owners.extend(needle_owners(&view, &wanted, OBJECTS_FOUND_MAX).unwrap_or_default());
            }
            owners
        };
        let owners = tokio::task::spawn_blocking(search).await.unwrap_or_default().into_iter();
        let found: BTreeMap<_, _> = owners
            .map(|owner| ((owner.volume, owner.needle), (self.bucket_name(owner.bucket), owner.key.to_string())))
            .collect();
        let mut shared = self.verification.shared.lock();
        if shared.objects.len() > OBJECTS_FOUND_MAX {
            shared.objects.clear();
        }
        shared.objects.extend(needles.into_iter().map(|needle| (needle, found.get(&needle).cloned())));
    }

    /// The bucket and the key of the object that a needle belongs to, if `find_objects` has found it.
    pub(crate) fn object_of(&self, needle: (VolumeId, NeedleKey)) -> Option<(String, String)> {
        self.verification.shared.lock().objects.get(&needle).cloned().flatten()
    }
}
