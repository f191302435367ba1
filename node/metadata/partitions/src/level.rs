//! The feature level that is in force in the whole cluster, as far as this node knows (`formats-wait-for-the-level`).
//!
//! Rows travel to all datacenters, so the partitions use a level only when every node of every datacenter understands
//! it. Each command carries the level into its partition, which stores it. A node that starts during a cut therefore
//! finds the level in its replica of the catalog.
//!
//! Invariant: the level never falls.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use meridian_types::FeatureLevel;

use crate::MetaError;

/// Clones share the level.
#[derive(Clone)]
pub(crate) struct LevelInForce(Arc<AtomicU16>);

impl Default for LevelInForce {
    fn default() -> Self {
        Self(Arc::new(AtomicU16::new(FeatureLevel::FIRST.0)))
    }
}

impl LevelInForce {
    pub(crate) fn get(&self) -> FeatureLevel {
        FeatureLevel(self.0.load(Ordering::Relaxed))
    }

    /// Refuses a request that needs a higher level.
    pub(crate) fn admit(&self, needed: FeatureLevel) -> Result<(), MetaError> {
        needed.require(self.get()).map_err(MetaError::NotInForce)
    }

    pub(crate) fn raise(&self, level: FeatureLevel) {
        self.0.fetch_max(level.0, Ordering::Relaxed);
    }
}
