//! Tracks the volumes in which this process knows the outcome of every write. A failed write can leave a needle (a
//! stored blob) that no metadata row refers to. A background sweep searches for such needles, and has to read the rows
//! of all partitions to do so (horizon-before-sweep). The sweep can skip the volumes that are tracked here, because
//! they contain no such needles.
//!
//! The tracked volumes form a set. A volume is added to the set when this process creates it, and again when a sweep of
//! the volume begins. If this process does not know the outcome of a write, the volume is removed from the set.
//!
//! Invariant: when in doubt, a volume is not in the set. The sweep therefore always covers data that was written before
//! this process started, data that another node wrote, and data that was copied here from another replica.

use std::collections::BTreeSet;

use meridian_types::VolumeId;
use parking_lot::Mutex;

/// The volumes in which the outcome of every write is known. The set contains only volumes whose primary is on this
/// node.
#[derive(Default)]
pub(crate) struct KnownWrites(Mutex<BTreeSet<VolumeId>>);

impl KnownWrites {
    /// Records that this process has created the volume and is its only writer.
    pub(crate) fn created(&self, volume: VolumeId) {
        self.0.lock().insert(volume);
    }

    /// Returns the volumes of `led` that are not in the set, and replaces the set by `led`.
    pub(crate) fn take_unknown(&self, led: &[VolumeId]) -> Vec<VolumeId> {
        let led: BTreeSet<VolumeId> = led.iter().copied().collect();
        let mut known = self.0.lock();
        let unknown = led.difference(&known).copied().collect();
        *known = led;
        unknown
    }

    pub(crate) fn forget(&self, volume: VolumeId) {
        self.0.lock().remove(&volume);
    }

    /// Returns a guard for an append that begins now.
    pub(crate) fn append(&self, volume: VolumeId) -> UnknownAppend<'_> {
        UnknownAppend { writes: self, volume, is_known: false }
    }
}

/// A guard for an append whose outcome is not known yet. If the guard is dropped before `ended` is called, the needle
/// may or may not have been written, so the volume is removed from the set.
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

#[cfg(test)]
mod tests {
    use meridian_types::DatacenterId;

    use super::*;

    #[test]
    fn a_volume_leaves_the_set_only_if_the_outcome_of_an_append_is_unknown() {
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
