//! The list of the writes that are lost with a datacenter. It is kept in memory.

use std::collections::BTreeMap;

use meridian_admin_api::LostWriteListing;

/// Lost writes without duplicates, by bucket, key, version, time and ETag.
#[derive(Debug, Default)]
pub struct LostList(BTreeMap<(String, String, String, u64, String), LostWriteListing>);

impl LostList {
    /// The number of writes that are reverted.
    pub fn count(&self) -> u64 {
        self.0.len() as u64 - self.kept()
    }

    /// The number of versions that are kept, although too few of their segments remain.
    pub fn kept(&self) -> u64 {
        self.0.values().filter(|write| write.kept).count() as u64
    }

    /// The number of writes whose keys have an older version again.
    pub fn replaced_by_older(&self) -> u64 {
        self.0.values().filter(|write| write.now.is_some()).count() as u64
    }

    /// In the order of their buckets and keys.
    pub fn writes(&self) -> impl Iterator<Item = &LostWriteListing> {
        self.0.values()
    }

    pub(super) fn drop_kept(&mut self) {
        self.0.retain(|_, write| !write.kept);
    }

    pub fn add(&mut self, write: LostWriteListing) {
        let LostWriteListing { bucket, key, version, written_ms, etag, .. } = write.clone();
        let name = (bucket, key, version, written_ms, etag);
        if !write.kept || !self.0.contains_key(&name) {
            self.0.insert(name, write);
        }
    }
}
