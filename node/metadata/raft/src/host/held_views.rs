//! Snapshots ("views") of a raft group's state. This node pins them for nodes that salvage a damaged replica.
//!
//! Invariants: at most `VIEWS_HELD_MAX` views are pinned. A view that has been idle for `VIEW_AGE_MAX` is released. If
//! there is no room for a new view, the least recently used view is released. So a reader can't block other readers by
//! never closing its views. Both limits are small, because a pinned view keeps the store from dropping overwritten
//! rows.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use meridian_types::NodeId;
use meridian_workers::Workers;
use parking_lot::Mutex;

use crate::storage::states::StatesView;

/// The maximum number of pinned views, for all readers together.
const VIEWS_HELD_MAX: usize = 1024;
/// How long a view stays pinned after its last use.
const VIEW_AGE_MAX: Duration = Duration::from_secs(60);

pub(crate) struct HeldViews {
    held: Arc<Mutex<Held>>,
    age_max: Duration,
    workers: Workers,
}

#[derive(Default)]
struct Held {
    last: u64,
    /// Whether `release_idle` runs.
    is_watched: bool,
    views: BTreeMap<u64, (NodeId, Instant, StatesView)>,
}

impl HeldViews {
    pub(crate) fn new(workers: &Workers) -> Self {
        Self { held: Arc::default(), age_max: VIEW_AGE_MAX, workers: workers.clone() }
    }

    /// Pins `view` for `reader`, and returns the id of the view. The id is valid only on this node, and only until the
    /// node restarts. To be called within a tokio runtime.
    pub(crate) fn hold(&self, reader: NodeId, view: StatesView) -> u64 {
        let mut held = self.held.lock();
        let now = Instant::now();
        if !std::mem::replace(&mut held.is_watched, true) {
            self.workers.task("release of idle views", release_idle(Arc::downgrade(&self.held), self.age_max));
        }
        while held.views.len() >= VIEWS_HELD_MAX {
            let oldest = held.views.iter().min_by_key(|(_, (_, used, _))| *used).map(|(id, _)| *id);
            oldest.and_then(|id| held.views.remove(&id));
        }
        if held.last == 0 {
            // Start at a random id, so that an id from before a restart does not open another view.
            held.last = meridian_env::entropy::below(1 << 63);
        }
        held.last += 1;
        let id = held.last;
        held.views.insert(id, (reader, now, view));
        id
    }

    pub(crate) fn get(&self, reader: NodeId, id: u64) -> Option<StatesView> {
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

/// Releases the views that have been idle for `age_max`, until no view is left.
async fn release_idle(held: Weak<Mutex<Held>>, age_max: Duration) {
    loop {
        tokio::time::sleep(age_max / 4).await;
        let Some(held) = held.upgrade() else { return };
        let mut held = held.lock();
        held.views.retain(|_, (_, used, _)| used.elapsed() < age_max);
        held.is_watched = !held.views.is_empty();
        if !held.is_watched {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_store::{GroupId, SharedMemory, Store};

    use super::*;

    #[tokio::test]
    async fn an_abandoned_view_is_released_although_no_other_is_opened() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path(), &SharedMemory::new(1 << 20, 8 << 20)).unwrap();
        let views = HeldViews { age_max: Duration::from_millis(20), ..HeldViews::new(&Workers::for_tests()) };
        for _ in 0..2 {
            views.hold(NodeId(1), StatesView::new(&store, GroupId::CONTROL, 1));
            assert_eq!(store.stats().views, 1);
            let released = async {
                while store.stats().views > 0 {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            };
            tokio::time::timeout(Duration::from_secs(30), released).await.unwrap();
        }
    }
}
