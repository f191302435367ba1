//! Snapshots of a group's state ("views") that this node pins for readers on nodes without a replica.
//!
//! Invariants: at most `VIEWS_HELD_MAX` states are pinned. Whenever a new state is pinned, the states that were not
//! used for `VIEW_AGE_MAX` are released. If the limit is still reached, the least recently used state is released too,
//! so that readers that never close their views can't block others. A pinned state keeps the store from dropping
//! overwritten rows, which is why both limits are small.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meridian_store::GroupView;
use meridian_types::NodeId;
use parking_lot::Mutex;

/// The maximum number of pinned states, for all readers together.
const VIEWS_HELD_MAX: usize = 1024;
/// How long a state stays pinned after its last use.
const VIEW_AGE_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct HeldViews {
    held: Mutex<Held>,
}

#[derive(Default)]
struct Held {
    last: u64,
    views: BTreeMap<u64, (NodeId, Instant, GroupView)>,
}

impl HeldViews {
    /// Pins `view` for `reader`, and returns its id. The id is valid on this node until it restarts.
    pub(crate) fn hold(&self, reader: NodeId, view: GroupView) -> u64 {
        let mut held = self.held.lock();
        let now = Instant::now();
        held.views.retain(|_, (_, used, _)| now.duration_since(*used) < VIEW_AGE_MAX);
        while held.views.len() >= VIEWS_HELD_MAX {
            let oldest = held.views.iter().min_by_key(|(_, (_, used, _))| *used).map(|(id, _)| *id);
            oldest.and_then(|id| held.views.remove(&id));
        }
        if held.last == 0 {
            // Start at a random id, so that an id from before a restart does not open another state.
            held.last = now_unique();
        }
        held.last += 1;
        let id = held.last;
        held.views.insert(id, (reader, now, view));
        id
    }

    pub(crate) fn get(&self, reader: NodeId, id: u64) -> Option<GroupView> {
        let mut held = self.held.lock();
        let (owner, used, view) = held.views.get_mut(&id)?;
        if *owner != reader {
            return None;
        }
        *used = Instant::now();
        Some(view.clone())
    }

    pub(crate) fn close(&self, reader: NodeId, id: u64) {
        let mut held = self.held.lock();
        if held.views.get(&id).is_some_and(|(owner, _, _)| *owner == reader) {
            held.views.remove(&id);
        }
    }

    /// Releases all pinned states: the store is about to close.
    pub(crate) fn clear(&self) {
        self.held.lock().views.clear();
    }
}

/// A random id, so that ids practically never repeat.
pub(crate) fn now_unique() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(0u8) >> 1
}
