//! The other datacenters that this node replicates with. Each is called a *source*. The set changes at run time, when a
//! datacenter joins or is forgotten.
//!
//! Callers get a snapshot of the sources. If a source is removed afterwards, its background tasks are stopped, but
//! calls that have already begun can still use it.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_types::DatacenterId;
use meridian_workers::Workers;
use parking_lot::RwLock;

use crate::peers::Source;

/// The sources by datacenter.
#[derive(Default)]
pub struct SourceMap(RwLock<BTreeMap<DatacenterId, Entry>>);

struct Entry {
    source: Arc<Source>,
    /// The workers that pull from the source.
    workers: Workers,
}

impl SourceMap {
    pub fn get(&self, datacenter: DatacenterId) -> Option<Arc<Source>> {
        self.0.read().get(&datacenter).map(|entry| Arc::clone(&entry.source))
    }

    /// All sources, in the order of their ids.
    pub fn all(&self) -> Vec<Arc<Source>> {
        self.0.read().values().map(|entry| Arc::clone(&entry.source)).collect()
    }

    pub fn ids(&self) -> Vec<DatacenterId> {
        self.0.read().keys().copied().collect()
    }

    pub fn contains(&self, datacenter: DatacenterId) -> bool {
        self.0.read().contains_key(&datacenter)
    }

    pub fn is_empty(&self) -> bool {
        self.0.read().is_empty()
    }

    /// Adds a source. Returns a new group inside `workers`, for the workers that pull from the source.
    pub(super) fn add(&self, source: &Arc<Source>, workers: &Workers) -> Workers {
        let workers = workers.group();
        self.0.write().insert(source.id(), Entry { source: Arc::clone(source), workers: workers.clone() });
        workers
    }

    /// Removes a source and stops its workers.
    pub(crate) fn remove(&self, datacenter: DatacenterId) {
        let removed = self.0.write().remove(&datacenter);
        removed.inspect(|entry| entry.workers.stop());
    }
}
