//! The lengths and counters of all volumes of a node, in one list. Several workers read the list every second, and a
//! node may have 10,000 volumes. To update the list, only the volumes that have changed are locked and read again.
//!
//! Invariant: once an operation on a volume has returned, the list shows its changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_types::{FileGeneration, VolumeId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::ReplicaRole;
use crate::format::state::Phase;
use crate::volume::Volume;

/// The list entry of one volume.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Summary {
    pub(crate) volume: VolumeId,
    pub(crate) generation: FileGeneration,
    pub(crate) role: ReplicaRole,
    pub(crate) committed: u64,
    pub(crate) is_sealed: bool,
    pub(crate) is_stub: bool,
    /// Whether the volume had damaged ranges when this summary was made. The flag may still be true after a repair.
    pub(crate) was_damaged: bool,
    pub(crate) deletes: u64,
}

/// Tracks which volumes of a set have changed, and wakes the subscribers.
pub(crate) struct Changes {
    counter: watch::Sender<u64>,
    /// Volumes whose summaries are out of date.
    outdated: Mutex<BTreeSet<VolumeId>>,
    /// The summaries, sorted by volume id.
    summaries: Mutex<Vec<Summary>>,
}

impl Changes {
    pub(crate) fn new() -> Self {
        Self { counter: watch::Sender::new(0), outdated: Mutex::default(), summaries: Mutex::default() }
    }

    /// Call after a volume was added, changed or removed.
    pub(crate) fn report(&self, volume: VolumeId) {
        self.outdated.lock().insert(volume);
        self.wake();
    }

    /// Wakes the subscribers. Call it directly for a change that affects no summary.
    pub(crate) fn wake(&self) {
        self.counter.send_modify(|changes| *changes += 1);
    }

    /// The summaries of all volumes, by id. `opened` finds a volume that has changed.
    pub(crate) fn summaries(&self, opened: impl Fn(VolumeId) -> Option<Arc<Volume>>) -> MutexGuard<'_, Vec<Summary>> {
        let mut summaries = self.summaries.lock();
        let outdated = std::mem::take(&mut *self.outdated.lock());
        for id in outdated {
            match (summaries.binary_search_by_key(&id, |summary| summary.volume), opened(id)) {
                (Ok(index), Some(volume)) => summaries[index] = volume.summary(),
                (Err(index), Some(volume)) => summaries.insert(index, volume.summary()),
                (Ok(index), None) => _ = summaries.remove(index),
                (Err(_), None) => {}
            }
        }
        summaries
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.counter.subscribe()
    }
}

impl Volume {
    fn summary(&self) -> Summary {
        let tail = self.tail.lock();
        Summary {
            volume: self.id(),
            generation: self.identity.generation,
            role: self.role,
            committed: tail.committed,
            is_sealed: matches!(tail.phase, Phase::Sealed { .. }),
            is_stub: self.disk.is_stub,
            was_damaged: !tail.damaged.is_empty(),
            deletes: self.deletes.written_count(),
        }
    }
}
