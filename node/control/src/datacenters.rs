//! Control's view of the other datacenters: whose cluster maps it keeps, and which ones get mirrors of new volumes.
//! These sets change while the node runs.
//!
//! The catalog decides membership. This module only holds the membership that was last passed to it. Invariant: a new
//! volume gets mirrors only in members, never in a datacenter that is joining or leaving (code-fits-machines).

use std::collections::BTreeSet;

use meridian_types::DatacenterId;

use crate::shell::Control;

/// Both sets include this datacenter.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KnownDatacenters {
    pub all: BTreeSet<DatacenterId>,
    /// The datacenters that mirrors are placed in.
    pub members: BTreeSet<DatacenterId>,
    /// The number of datacenters that have left, are leaving or were lost. A replica code that needs these datacenters
    /// is met with fewer mirrors.
    pub departed: u8,
    /// This datacenter is leaving.
    pub is_leaving: bool,
}

impl Control {
    /// Replaces the datacenters of the cluster.
    pub fn set_datacenters(&self, known: KnownDatacenters) {
        self.inner.writable.place.set_datacenters(known);
    }

    /// Whether a datacenter is part of the cluster, this one included.
    pub fn is_member(&self, datacenter: DatacenterId) -> bool {
        self.inner.writable.place.datacenters().all.contains(&datacenter)
    }
}
