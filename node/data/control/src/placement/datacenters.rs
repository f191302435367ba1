//! What `Control` knows about the datacenters of the cluster. A datacenter that is neither joining nor leaving is
//! called a member. `Control` keeps the cluster map (the nodes and raft groups) of every datacenter, but puts mirrors
//! of new volumes only in members. Both the set of all datacenters and the set of members change while the node runs.
//!
//! The catalog (the cluster-wide metadata) records which datacenters are members. This module only holds the membership
//! that was last passed to it. Invariant: a new volume gets mirrors only in members, never in a datacenter that is
//! joining or leaving (code-fits-machines).

use std::collections::BTreeSet;

use meridian_types::DatacenterId;

use crate::shell::Control;

/// The datacenters of the cluster. `all` and `members` both include this datacenter.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KnownDatacenters {
    pub all: BTreeSet<DatacenterId>,
    /// The datacenters that mirrors are placed in.
    pub members: BTreeSet<DatacenterId>,
    /// The number of datacenters that have left, are leaving or were lost. If a replica code can't be met without these
    /// datacenters, new volumes get fewer mirrors than the code requires.
    pub departed: u8,
    /// This datacenter is leaving.
    pub is_leaving: bool,
}

impl Control {
    /// Replaces the datacenters of the cluster.
    pub fn set_datacenters(&self, known: KnownDatacenters) {
        self.inner.writable.place.set_datacenters(known);
    }

    /// Whether `datacenter` is part of the cluster. The local datacenter counts, and so does a datacenter that is
    /// joining or leaving.
    pub fn is_in_cluster(&self, datacenter: DatacenterId) -> bool {
        self.inner.writable.place.datacenters().all.contains(&datacenter)
    }
}
