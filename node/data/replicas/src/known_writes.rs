//! Tracks the volumes in which this process knows the outcome of every write. A failed write can leave a needle (a
//! stored blob) that no metadata row refers to. A background sweep searches for such needles, and has to read the rows
//! of all partitions to do so (horizon-before-sweep). The sweep can skip the volumes that are tracked here, because
//! they contain no such needles.
//!
//! The tracked volumes form a set. A volume is added to the set when this process creates it, and again when a sweep of
//! the volume begins. If this process does not know the outcome of a write, the volume is removed from the set.
//!
//! Invariant: when in doubt, a volume is not in the set. The sweep therefore always covers data that another node
//! wrote, data that was copied here from another replica, and older data unless it has a stored mark for it.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use meridian_types::VolumeId;
use parking_lot::Mutex;

/// The volumes in which the outcome of every write is known. The set contains only volumes whose primary is on this
/// node.
#[derive(Default)]
pub(crate) struct KnownWrites(Mutex<BTreeSet<VolumeId>>);

/// Shows when the writes that began before some time have ended.
#[derive(Default)]
pub(crate) struct OpenWrites(Mutex<Arc<()>>);

/// Exists from before the first append of a write until its outcome is known, or is recorded as unknown.
#[derive(Clone)]
pub struct OpenWrite {
    _period: Arc<()>,
}

/// Stands for the writes that began since the previous fence.
pub struct WriteFence(Weak<()>);

impl OpenWrites {
    pub(crate) fn begin(&self) -> OpenWrite {
        OpenWrite { _period: Arc::clone(&self.0.lock()) }
    }

    pub(crate) fn fence(&self) -> WriteFence {
        WriteFence(Arc::downgrade(&std::mem::take(&mut *self.0.lock())))
    }
}

impl WriteFence {
    /// Whether all its writes have ended.
    pub fn is_passed(&self) -> bool {
        self.0.strong_count() == 0
    }
}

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

    #[test]
    fn a_fence_waits_only_for_earlier_writes() {
        let writes = OpenWrites::default();
        let (earlier, fence, _later) = (writes.begin(), writes.fence(), writes.begin());
        assert!(!fence.is_passed());
        drop(earlier);
        assert!(fence.is_passed());
    }
}
