//! The other datacenters that this node replicates with. Each is called a *source*. The set changes at run time, when a
//! datacenter joins or is forgotten.
//!
//! Callers get a snapshot of the sources. If a source is removed afterwards, its background tasks are stopped, but
//! calls that have already begun can still use it.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_types::DatacenterId;
use parking_lot::RwLock;
use tokio::task::AbortHandle;

use crate::peers::sources::Source;

/// The sources by datacenter.
#[derive(Default)]
pub(crate) struct SourceMap(RwLock<BTreeMap<DatacenterId, Entry>>);

struct Entry {
    source: Arc<Source>,
    /// The tasks that pull from the source.
    tasks: Vec<AbortHandle>,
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

    /// Adds a source. `start` starts the tasks that pull from it. The map is not locked during `start`, so these tasks
    /// can use it at once.
    pub fn add(&self, source: Arc<Source>, start: impl FnOnce(&Arc<Source>) -> Vec<AbortHandle>) {
        let id = source.id();
        self.0.write().insert(id, Entry { source: Arc::clone(&source), tasks: Vec::new() });
        let tasks = start(&source);
        match self.0.write().get_mut(&id) {
            Some(entry) => entry.tasks = tasks,
            None => tasks.iter().for_each(AbortHandle::abort), // the source was removed while its tasks started
        }
    }

    /// Ends the tasks of a source and removes it. Returns whether the source existed.
    pub fn remove(&self, datacenter: DatacenterId) -> bool {
        let removed = self.0.write().remove(&datacenter);
        removed.iter().flat_map(|entry| &entry.tasks).for_each(AbortHandle::abort);
        removed.is_some()
    }
}
