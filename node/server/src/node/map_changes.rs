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
use meridian_index::{DatacenterState, Joined, queries};
use meridian_partitions::Meta;
use meridian_replication::Replication;
use meridian_types::{DatacenterId, NodeId, PartitionId};
use meridian_wire::Members;
use meridian_workers::{Next, WorkError, Worker};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::cluster_map::ClusterMap;
use crate::identity::Identity;
use crate::links::DatacenterLinks;
use crate::node::founding::Founding;
use crate::node::missed_nodes::MissedNodes;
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
    pub replication: Replication,
    pub identity: Arc<Mutex<Identity>>,
    pub founding: Founding,
    pub missed: MissedNodes,
    pub seen: Seen,
}

/// What `MapChanges` has already looked at.
pub(super) struct Seen {
    registry: watch::Receiver<u64>,
    /// The catalog's applied index.
    catalog: Option<u64>,
    is_first: bool,
}

impl Seen {
    pub fn nothing(control: &Control) -> Self {
        Self { registry: control.registry_changed(), catalog: None, is_first: true }
    }
}

impl Worker for MapChanges {
    fn name(&self) -> String {
        "apply the cluster map".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        self.seen.registry.mark_unchanged();
        // Update the list of datacenters first, because the control group keeps maps only for datacenters that it
        // knows.
        let has_datacenters =
            self.learn_datacenters() | self.map.learn_datacenters(self.replication.peers.reported_members());
        let mut maps = self.control.newer_maps(|datacenter| self.map.version(datacenter));
        let nodes = self.map.started().into_iter().collect();
        maps.extend(self.missed.map_of_another(self.control.is_led(), nodes, &self.links).await);
        if self.map.learn(maps) | has_datacenters | std::mem::take(&mut self.seen.is_first) {
            self.take_over().await.map_err(|error| format!("{error:#}"))?;
        }
        for map in self.founding.new_nodes().take_maps(|| self.map.accepted().split_off(1)) {
            if let Err(error) = self.control.learn_map(map).await {
                tracing::debug!(%error, "can't store the cluster map of another datacenter yet");
            }
        }
        // The catalog sends no notification, so it is polled. Polling an unchanged catalog costs nothing.
        Ok(Next::After(CATALOG_LOOK_INTERVAL))
    }

    async fn wait_for_work(&mut self) {
        if self.seen.registry.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

impl MapChanges {
    /// Updates the map from the datacenter rows in the catalog, unless the catalog is unchanged. Returns whether any
    /// row was added or changed.
    fn learn_datacenters(&mut self) -> bool {
        let now = self.meta.applied(PartitionId::CATALOG).ok();
        if now.is_none() || now == self.seen.catalog {
            return false;
        }
        self.seen.catalog = now;
        let view = self.meta.local_view(PartitionId::CATALOG).map_err(anyhow::Error::from);
        match view.and_then(|view| Ok(queries::datacenters(&view)?)) {
            Ok(rows) => self.map.learn_datacenters(rows),
            Err(error) => {
                tracing::error!(%error, "the datacenters of the cluster can't be read");
                false
            }
        }
    }

    async fn take_over(&self) -> Result<()> {
        if self.map.has_grown() && self.founding.is_assumed() {
            let founding = self.founding.clone();
            meridian_env::spawn_blocking(move || founding.confirm()).await??;
        }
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
        self.replication.set_datacenters(&others)?;
        self.replication.set_siblings(&siblings)?;
        let is_mirroring = |id: &DatacenterId| *id == own.id || self.map.state_of(*id) == DatacenterState::Member;
        let all: BTreeSet<DatacenterId> = datacenters.iter().map(|datacenter| datacenter.id).collect();
        let members = all.iter().copied().filter(is_mirroring).collect();
        let leaving = all.iter().copied().filter(|id| self.map.state_of(*id) == DatacenterState::Leaving).collect();
        self.control.set_datacenters(KnownDatacenters {
            all,
            members,
            leaving,
            departed: self.map.departed(),
            initial_count: self.map.joined(Joined::AtStart).len(),
            without_copies: self.map.joined(Joined::WithoutCopies),
            named: None,
        });
        let groups = self.map.groups();
        self.control.apply_plan(&groups);
        self.meta.apply_plan(&groups);
        if self.map.is_committed() {
            let identity = Arc::clone(&self.identity);
            let nodes: BTreeMap<_, _> = own.nodes.iter().map(|node| (node.id, node.rack.clone())).collect();
            meridian_env::spawn_blocking(move || identity.lock().follow_map(&nodes)).await??;
        }
        Ok(())
    }
}
