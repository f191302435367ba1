//! Snapshots ("views") of a raft group's state. This node pins them for readers on nodes without a replica of the
//! group.
//!
//! Invariants: at most `VIEWS_HELD_MAX` views are pinned. Whenever a new view is pinned, all views that have been idle
//! for `VIEW_AGE_MAX` are released. If there is still no room, the least recently used view is released too. So a
//! reader can't block other readers by never closing its views. Both limits are small, because a pinned view keeps the
//! store from dropping overwritten rows.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meridian_store::GroupView;
use meridian_types::NodeId;
use parking_lot::Mutex;

/// The maximum number of pinned views, for all readers together.
const VIEWS_HELD_MAX: usize = 1024;
/// How long a view stays pinned after its last use.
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
    /// Pins `view` for `reader`, and returns the id of the view. The id is valid only on this node, and only until the
    /// node restarts.
    pub(crate) fn hold(&self, reader: NodeId, view: GroupView) -> u64 {
        let mut held = self.held.lock();
        let now = Instant::now();
        held.views.retain(|_, (_, used, _)| now.duration_since(*used) < VIEW_AGE_MAX);
        while held.views.len() >= VIEWS_HELD_MAX {
            let oldest = held.views.iter().min_by_key(|(_, (_, used, _))| *used).map(|(id, _)| *id);
            oldest.and_then(|id| held.views.remove(&id));
        }
        if held.last == 0 {
            // Start at a random id, so that an id from before a restart does not open another view.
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

    /// Releases all pinned views, because the store is about to close.
    pub(crate) fn clear(&self) {
        self.held.lock().views.clear();
    }
}

/// A random id, so that ids practically never repeat.
pub(crate) fn now_unique() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(0u8) >> 1
}
