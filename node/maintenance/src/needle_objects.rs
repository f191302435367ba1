//! Finds the objects that needles belong to, so that reports can show object keys instead of offsets.
//!
//! Invariant: only the partitions on this node are searched. The results are cached. The cache also records the needles
//! for which no object was found, so that the search is not repeated for them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_env::Cache;
use meridian_index::needle_owners_with_history;
use meridian_replication::Local;
use meridian_types::{NeedleKey, VolumeId};

/// The maximum number of objects that a search returns from one partition.
const OBJECTS_FOUND_MAX: usize = 1000;
const NEEDLES_KEPT_MAX: usize = 65_536;

/// A bucket and a key.
type Object = (String, String);

/// Finds the objects of needles.
pub(crate) struct NeedleObjects {
    local: Arc<Local>,
    /// For each needle that was searched, its object, or `None` if the object was not found.
    found: Cache<(VolumeId, NeedleKey), Option<Object>, NEEDLES_KEPT_MAX>,
}

impl NeedleObjects {
    pub fn new(local: &Arc<Local>) -> Arc<Self> {
        Arc::new(Self { local: Arc::clone(local), found: Cache::default() })
    }

    /// Searches the partitions on this node for the objects that `needles` belong to.
    pub(crate) async fn find_objects(&self, mut needles: BTreeSet<(VolumeId, NeedleKey)>) {
        needles.retain(|needle| !self.found.contains_key(needle));
        if needles.is_empty() {
            return;
        }
        let (meta, wanted) = (self.local.meta.clone(), needles.clone());
        let search = move || {
            let mut owners = Vec::new();
            // Skip the partitions that have no replica on this node.
            for partition in meta.partitions().filter(|it| !it.is_catalog() && meta.is_here(*it)) {
                let Ok(view) = meta.local_view(partition) else { continue };
                owners.extend(needle_owners_with_history(&view, &wanted, OBJECTS_FOUND_MAX).unwrap_or_default());
            }
            // The last owner of a needle is kept, and an old name must not hide the present one.
            owners.sort_by_key(|owner| !owner.is_past);
            owners
        };
        let owners = meridian_env::spawn_blocking(search).await.unwrap_or_default().into_iter();
        let found: BTreeMap<_, _> = owners
            .map(|owner| ((owner.volume, owner.needle), (self.local.bucket_name(owner.bucket), owner.key.to_string())))
            .collect();
        needles.into_iter().for_each(|needle| self.found.insert(needle, found.get(&needle).cloned()));
    }

    /// The bucket and the key of the object that a needle belongs to, if `find_objects` has found it.
    pub(crate) fn object_of(&self, needle: (VolumeId, NeedleKey)) -> Option<Object> {
        self.found.get(&needle).flatten()
    }
}

/// The full id of a needle (fid) consists of the volume, the needle key and a cookie. Returns the fid without the
/// cookie. The needle key is padded to an even number of hex digits, as in a full fid.
pub(crate) fn fid_prefix(volume: VolumeId, needle: NeedleKey) -> String {
    let digits = format!("{:x}", needle.0);
    format!("{volume},{}{digits}", if digits.len().is_multiple_of(2) { "" } else { "0" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_needle_is_named_like_its_fid() {
        let fid: meridian_types::Fid = "769,0a3b0c0d0e".parse().unwrap();
        assert!(fid.to_string().starts_with(&fid_prefix(fid.volume, fid.key)));
        let fid: meridian_types::Fid = "769,012345630c0d0e00".parse().unwrap();
        assert!(fid.to_string().starts_with(&fid_prefix(fid.volume, fid.key)));
    }
}
