//! Tracks the volumes in which this process knows the outcome of every write. Such a volume has no needles left over
//! from failed writes. The sweep for those needles can therefore skip it, which saves reading the rows of all
//! partitions (horizon-before-sweep).
//!
//! A volume is added to the set when this process creates it, and again when a sweep of the volume begins. Every write
//! whose outcome this process does not know removes the volume from the set.
//!
//! Invariant: when in doubt, a volume is not in the set. So data that was written before this process started, by
//! another node, or into a copy is always swept.

use std::collections::BTreeSet;

use meridian_types::VolumeId;
use parking_lot::Mutex;

use crate::replicas::Replicas;

/// The volumes in which the outcome of every write is known. Only volumes that this node leads are in the set.
#[derive(Default)]
pub(crate) struct KnownWrites(Mutex<BTreeSet<VolumeId>>);

impl KnownWrites {
    /// This process has created the volume and is its only writer.
    pub(crate) fn created(&self, volume: VolumeId) {
        self.0.lock().insert(volume);
    }

    fn forget(&self, volume: VolumeId) {
        self.0.lock().remove(&volume);
    }

    /// Returns a guard for an append that begins now.
    pub(crate) fn append(&self, volume: VolumeId) -> UnknownAppend<'_> {
        UnknownAppend { writes: self, volume, is_known: false }
    }
}

/// An append whose outcome is not known. If it is dropped before `ended` is called, its needle may be in the volume.
pub(crate) struct UnknownAppend<'a> {
    writes: &'a KnownWrites,
    volume: VolumeId,
    is_known: bool,
}

impl UnknownAppend<'_> {
    /// Marks the outcome as known, because the caller receives the result.
    pub(crate) fn ended(mut self) {
        self.is_known = true;
    }
}

impl Drop for UnknownAppend<'_> {
    fn drop(&mut self) {
        if !self.is_known {
            self.writes.forget(self.volume);
        }
    }
}

impl Replicas {
    /// Records that a needle of this volume may be left without a row, now or later.
    pub fn write_is_unknown(&self, volume: VolumeId) {
        self.inner.known_writes.forget(volume);
    }

    /// Returns the volumes among `led` that may contain needles of failed writes. Call it before searching for such
    /// needles, and pass all volumes that this node leads. The next call reports only writes that fail after this call.
    pub fn with_unknown_writes(&self, led: &[VolumeId]) -> Vec<VolumeId> {
        let led: BTreeSet<VolumeId> = led.iter().copied().collect();
        let mut known = self.inner.known_writes.0.lock();
        let unknown = led.difference(&known).copied().collect();
        *known = led;
        unknown
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::DatacenterId;

    use super::*;

    #[test]
    fn only_an_append_whose_result_is_lost_removes_its_volume() {
        let volume = VolumeId::new(1, DatacenterId::new(1).unwrap()).unwrap();
        let writes = KnownWrites::default();
        let is_known = || writes.0.lock().contains(&volume);
        writes.created(volume);
        writes.append(volume).ended();
        assert!(is_known());
        drop(writes.append(volume));
        assert!(!is_known());
    }
}
