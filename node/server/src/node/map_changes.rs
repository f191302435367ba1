//! Applies changes of the cluster map to all parts of a running node: the accepted certificates, the connections to
//! other nodes, the datacenters from which changes are replicated, and the raft groups. A datacenter's cluster map
//! lists its nodes and the members of its raft groups.
//!
//! This module makes no decisions. The control group (the raft group that stores the topology) commits the cluster map
//! of each datacenter. The catalog (the partition with cluster-wide data) defines which datacenters exist.
//!
//! Invariant: if a change can't be applied, the error is logged, and the parts that were not updated keep their
//! previous state. The update is retried when the map changes again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use meridian_control::{Control, KnownDatacenters};
use meridian_index::{DatacenterState, queries};
use meridian_partitions::Meta;
use meridian_replication::Replication;
use meridian_types::{DatacenterId, NodeId, PartitionId};
use meridian_wire::Members;
use parking_lot::Mutex;

use crate::cluster_map::ClusterMap;
use crate::identity::Identity;
use crate::links::DatacenterLinks;
use crate::node::replication::{peer_datacenter, peer_node};
use crate::secrets::SecretExchange;

/// How often a node checks the catalog for changes to the list of datacenters.
const CATALOG_LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// The components of this node that must be updated when the cluster map changes.
pub(super) struct MapChanges {
    pub map: ClusterMap,
    pub node: NodeId,
    pub links: Arc<DatacenterLinks>,
    pub members: Members,
    pub secrets: SecretExchange,
    pub control: Control,
    pub meta: Meta,
    pub identity: Arc<Mutex<Identity>>,
}

impl MapChanges {
    /// Applies each change of the cluster map, until the node stops.
    pub async fn follow(mut self, replication: Replication) {
        let mut changed = self.control.registry_changed();
        let (mut is_first, mut catalog_applied) = (true, None);
        loop {
            changed.borrow_and_update();
            // Update the list of datacenters first, because the control group keeps maps only for datacenters that it
            // knows.
            let has_datacenters = self.learn_datacenters(&mut catalog_applied)
                | self.map.learn_datacenters(replication.reported_members());
            let maps = self.control.newer_maps(|datacenter| self.map.version(datacenter));
            if (self.map.learn(maps) | has_datacenters || is_first)
                && let Err(error) = self.take_over(&replication).await
            {
                tracing::error!(%error, "a change of the cluster map could not be applied");
            }
            is_first = false;
            // The catalog sends no notification, so it is polled. Polling an unchanged catalog costs nothing.
            match tokio::time::timeout(CATALOG_LOOK_INTERVAL, changed.changed()).await {
                Ok(Ok(())) | Err(_) => {}
                Ok(Err(_)) => return,
            }
        }
    }

    /// Updates the map from the datacenter rows in the catalog. `applied` is the catalog's applied index at the
    /// previous call. If that index has not changed, the rows are not read. Returns whether any row was added or
    /// changed.
    fn learn_datacenters(&mut self, applied: &mut Option<u64>) -> bool {
        let now = self.meta.applied(PartitionId::CATALOG).ok();
        if now.is_none() || now == *applied {
            return false;
        }
        *applied = now;
        let view = self.meta.local_view(PartitionId::CATALOG).map_err(anyhow::Error::from);
        match view.and_then(|view| Ok(queries::datacenters(&view)?)) {
            Ok(rows) => self.map.learn_datacenters(rows),
            Err(error) => {
                tracing::error!(%error, "the datacenters of the cluster can't be read");
                false
            }
        }
    }

    async fn take_over(&self, replication: &Replication) -> Result<()> {
        let datacenters = self.map.datacenters();
        let (own, others) = datacenters.split_first().expect("the own datacenter is configured");
        // Update the accepted certificates before the links, so that connections to a new node succeed and connections
        // to a removed node fail.
        self.members.forget(self.map.forgotten_certificates());
        self.members.replace(self.map.certificates(), self.map.removed_certificates());
        self.secrets.set_nodes(self.map.accepted());
        self.links.set(own)?;
        let siblings: Vec<_> = own.nodes.iter().filter(|node| node.id != self.node).map(peer_node).collect();
        let others: Vec<_> =
            others.iter().map(|other| (peer_datacenter(other), self.map.partitions_of(other))).collect();
        replication.set_datacenters(&others)?;
        replication.set_siblings(&siblings)?;
        let is_mirroring = |id: &DatacenterId| *id == own.id || self.map.state_of(*id) == DatacenterState::Member;
        let all: BTreeSet<DatacenterId> = datacenters.iter().map(|datacenter| datacenter.id).collect();
        let members = all.iter().copied().filter(is_mirroring).collect();
        let (departed, is_leaving) = (self.map.departed(), self.map.state_of(own.id) == DatacenterState::Leaving);
        self.control.set_datacenters(KnownDatacenters { all, members, departed, is_leaving });
        let groups = self.map.groups();
        self.control.apply_plan(&groups);
        self.meta.apply_plan(&groups);
        if self.map.is_committed() {
            let identity = Arc::clone(&self.identity);
            let nodes: BTreeMap<_, _> = own.nodes.iter().map(|node| (node.id, node.rack.clone())).collect();
            tokio::task::spawn_blocking(move || identity.lock().follow_map(&nodes)).await??;
        }
        Ok(())
    }
}
