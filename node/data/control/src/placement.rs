//! This node's current view of the datacenter, used to choose the nodes of new volumes.
//!
//! This module builds the tree of racks and nodes from which the `topology` crate selects nodes, and checks whether all
//! nodes of a volume are writable. This module does not decide which nodes are lost. It only keeps new writes away from
//! nodes that do not respond.
//!
//! Invariants: a node gets no new volume if it is missing from gossip, is draining, recently failed an append, or has a
//! nearly full disk; a node that stands in for its successor does not count as draining; the local node always counts
//! as live.

pub(crate) mod codes;
pub(crate) mod datacenters;
pub(crate) mod liveness;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use self::datacenters::MirrorPlan;
use meridian_index::ClassList;
use meridian_replicas::Replicas;
use meridian_topology::{Heritage, LocalSet, Node, PlacementError, Policy, Tree, check_fit};
use meridian_types::{DatacenterId, DatacenterName, NodeId, ReplicaCode, WriteCode};
use meridian_volume::DISK_RESERVE_BYTES;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

use self::codes::{Codes, ConfiguredCode, Shape};
use self::datacenters::KnownDatacenters;
use self::liveness::Liveness;
use crate::state::cluster_map::MapNode;
use crate::state::records::{VolumeRecord, VolumeState};
use crate::state::registry::Registry;

/// How long a node is avoided after it failed to append to a volume or to create a volume file. If the node is down,
/// gossip detects that within this time.
const SUSPECT_FOR: Duration = Duration::from_secs(10);
/// The free space that a node needs to get a replica, in bytes. No space is reserved for the growth of a volume.
pub const PLACEMENT_FREE_BYTES_MIN: u64 = DISK_RESERVE_BYTES + (64 << 20);
/// Free space is compared in steps of this size. Smaller differences are noise, because nodes may share a disk and
/// report at different times.
const FREE_BYTES_STEP: u64 = 256 << 20;
/// Placement ranks nodes by free space, and breaks ties with a score that prefers nodes with fewer replicas. A node's
/// score is this constant minus its number of replicas. One `FREE_BYTES_STEP` outweighs the highest score.
const REPLICAS_COUNTED_MAX: u64 = 1 << 20;

/// Returns the storage classes that this node knows, or `None` if they can't be read.
pub(crate) type ClassSource = Box<dyn Fn() -> Option<Arc<ClassList>> + Send + Sync>;

/// This node's view of the datacenter for placement.
pub(crate) struct PlacementView {
    datacenter: (DatacenterId, DatacenterName),
    node: NodeId,
    /// The replica code in the configuration.
    configured: ConfiguredCode,
    /// The nodes of this datacenter until it has a cluster map.
    first_nodes: Vec<MapNode>,
    liveness: Liveness,
    /// Knows which nodes did not respond recently.
    replicas: Replicas,
    suspects: Mutex<BTreeMap<NodeId, Instant>>,
    datacenters: RwLock<Arc<KnownDatacenters>>,
    classes: OnceLock<ClassSource>,
    /// The nodes that have been silent for `MissingLimits::repair_after`.
    away: Mutex<BTreeSet<NodeId>>,
    /// The data disks of lost nodes may be about to return.
    awaits_disks: AtomicBool,
}

impl PlacementView {
    pub(crate) fn new(
        datacenter: (DatacenterId, DatacenterName),
        node: NodeId,
        configured: ConfiguredCode,
        first_nodes: Vec<MapNode>,
        members: BTreeSet<DatacenterId>,
        liveness: Liveness,
        replicas: Replicas,
    ) -> Self {
        let known = KnownDatacenters { all: members.clone(), members, ..KnownDatacenters::default() };
        let datacenters = RwLock::new(Arc::new(known));
        let (suspects, classes, away) = Default::default();
        Self {
            datacenter,
            node,
            configured,
            first_nodes,
            liveness,
            replicas,
            suspects,
            datacenters,
            classes,
            away,
            awaits_disks: AtomicBool::new(false),
        }
    }

    pub(crate) fn datacenter(&self) -> DatacenterId {
        self.datacenter.0
    }

    pub(crate) fn liveness(&self) -> &Liveness {
        &self.liveness
    }

    /// Like `Liveness::is_live`, but this node is always live.
    pub(crate) fn is_live(&self, node: NodeId) -> bool {
        node == self.node || self.liveness.is_live(node)
    }

    pub(crate) fn is_away(&self, node: NodeId) -> bool {
        !self.is_live(node)
            && self.away.lock().contains(&node)
            && !meridian_types::Planted::MetadataStaysAsItIs.is_enabled()
    }

    /// Whether a lost node had data disks that a new node may be about to take over.
    pub(crate) fn awaits_disks_of(&self, registry: &Registry, node: NodeId) -> bool {
        self.awaits_disks.load(Ordering::Relaxed)
            && registry.lost_nodes.contains(&node)
            && registry.disks.contains_key(&node)
    }

    pub(crate) fn set_awaits_disks(&self, awaits: bool) {
        self.awaits_disks.store(awaits, Ordering::Relaxed);
    }

    pub(crate) fn set_away(&self, nodes: BTreeSet<NodeId>) {
        *self.away.lock() = nodes;
    }

    /// `None` while the node starts.
    pub(crate) fn classes(&self) -> Option<Arc<ClassList>> {
        self.classes.get().and_then(|read| read())
    }

    pub(crate) fn datacenters(&self) -> Arc<KnownDatacenters> {
        Arc::clone(&self.datacenters.read())
    }

    pub(crate) fn set_datacenters(&self, known: KnownDatacenters) {
        *self.datacenters.write() = Arc::new(known);
    }

    /// What decides the replica codes now.
    pub(crate) fn codes(&self, registry: &Registry) -> Codes {
        let nodes = registry.maps.get(&self.datacenter()).map_or(&self.first_nodes, |map| &map.nodes);
        self.codes_for(registry, nodes)
    }

    fn codes_for(&self, registry: &Registry, nodes: &[MapNode]) -> Codes {
        let known = self.datacenters();
        let keepers = known.keepers(self.datacenter());
        let shape = Shape { keepers, founders: known.initial_count, nodes, level: registry.feature_level };
        Codes::new(self.configured, self.classes(), shape)
    }

    /// The mirrors that a volume should have. `None` while its class is not known here.
    pub(crate) fn mirror_plan(
        &self,
        registry: &Registry,
        record: &VolumeRecord,
        has_replica: bool,
    ) -> Option<MirrorPlan> {
        // Each status report asks for every volume, and the mirrors do not depend on the nodes.
        let wanted = self.codes_for(registry, &[]).mirrors(record);
        Some(self.datacenters_of(record.code)?.plan(self.datacenter(), record, wanted, has_replica))
    }

    /// Which mirrors may need a spare, without the coded volumes. `None` unless the default code keeps two copies here.
    pub(crate) fn heritage(&self, codes: &Codes) -> Option<Heritage> {
        let known = self.datacenters();
        let heritage =
            || Heritage { present: known.all.clone(), is_last: known.all.len() == 1, coded: BTreeSet::new() };
        (codes.digits(codes.standard()).local_copies() > 1).then(heritage)
    }

    pub(crate) fn attach_classes(&self, classes: ClassSource) {
        let _ = self.classes.set(classes);
    }

    /// The datacenters as the storage class of a volume sees them. `None` while that class is not known here.
    pub(crate) fn datacenters_of(&self, code: ReplicaCode) -> Option<Arc<KnownDatacenters>> {
        let known = self.datacenters();
        if code.class().is_none() {
            return Some(known);
        }
        let classes = self.classes()?;
        let named = &classes.of(code)?.settings.datacenters;
        Some(if named.is_empty() { known } else { Arc::new(known.only(named, self.datacenter())) })
    }

    /// Marks a node that failed to create a file as suspect.
    pub(crate) fn suspect(&self, node: NodeId) {
        if node != self.node {
            self.suspects.lock().insert(node, Instant::now());
        }
    }

    /// Whether new bytes may be written to the node now.
    pub(crate) fn is_usable(&self, node: NodeId) -> bool {
        if node == self.node {
            return true;
        }
        let mut suspects = self.suspects.lock();
        suspects.retain(|_, since| since.elapsed() < SUSPECT_FOR);
        !suspects.contains_key(&node) && !self.replicas.is_suspect(node) && self.liveness.is_live(node)
    }

    /// Whether a node has room for a replica, by the free space that it reports. A node that has not reported is
    /// assumed to have room. The local disk is also checked directly. Otherwise a stale report could cause a volume to
    /// be placed on this node's full disk, where it would fail at once.
    pub(crate) fn has_room(&self, node: NodeId) -> bool {
        if node == self.node && self.is_full_here() {
            return false;
        }
        self.liveness.free_bytes(node).is_none_or(|free| free >= PLACEMENT_FREE_BYTES_MIN)
    }

    /// The nodes that are avoided because their disks are full, as a suffix for an error message.
    pub(crate) fn reported_full(&self, registry: &Registry) -> String {
        let full = registry.nodes.iter().filter(|node| !self.has_room(node.id));
        full.map(|node| format!("; the disk of {} is nearly full", node.info.name)).collect()
    }

    /// Whether this node's disk accepts no more needles (the blobs that volumes store).
    pub(crate) fn is_full_here(&self) -> bool {
        !self.replicas.volumes().data_disks().has_room()
    }

    /// Whether this node's disks may refuse a large append.
    pub(crate) fn is_nearly_full_here(&self) -> bool {
        self.replicas.volumes().data_disks().room_bytes() < meridian_topology::APPEND_ROOM_BYTES
    }

    /// Whether an append to the volume can be acknowledged, as far as is known. The check takes no lock if this node
    /// holds the only replica.
    pub(crate) fn can_append(&self, record: &VolumeRecord) -> bool {
        record.replicas().all(|node| self.is_usable(node))
    }

    /// Selects the replicas of a new volume. If the replica code allows it, this node becomes the primary: the replica
    /// that receives the appends.
    ///
    /// # Errors
    /// `PlacementError` says what is missing to meet the code.
    pub(crate) fn select(&self, registry: &Registry, code: WriteCode) -> Result<LocalSet, PlacementError> {
        let is_usable = |node| self.has_room(node) && self.is_usable(node);
        // Try without slow nodes first, but use a slow node if the code can't be met otherwise.
        let with_quick = self.select_of(registry, code, |node| is_usable(node) && !self.replicas.is_slow(node));
        with_quick.or_else(|_| self.select_of(registry, code, is_usable))
    }

    /// Whether `select` fails, and would succeed if the nodes had room.
    pub(crate) fn is_too_full(&self, registry: &Registry, code: WriteCode) -> bool {
        self.select(registry, code).is_err()
            && self.select_of(registry, code, |node| self.is_live(node)).is_ok()
            && registry.nodes.iter().any(|node| !self.has_room(node.id))
    }

    fn select_of(
        &self,
        registry: &Registry,
        code: WriteCode,
        is_usable: impl Fn(NodeId) -> bool,
    ) -> Result<LocalSet, PlacementError> {
        let (tree, policy) = (self.tree(registry, code, is_usable)?, Policy::new(code.code, 0));
        let around_this = policy.select_local(&tree, self.datacenter.0, Some(self.node));
        around_this.or_else(|_| policy.select_local(&tree, self.datacenter.0, None))
    }

    /// Selects the replicas of many volumes at once, from the codes in their files. The usable nodes take turns as the
    /// primary. Under `auto`, the datacenter may have had another shape when a file was written.
    ///
    /// # Errors
    /// `PlacementError` says what is missing for the first code that can't be met.
    pub(crate) fn share_out(
        &self,
        registry: &Registry,
        codes: &[ReplicaCode],
    ) -> Result<Vec<LocalSet>, PlacementError> {
        let nodes = registry.nodes.iter().map(|node| node.id);
        let usable: Vec<NodeId> = nodes.filter(|node| self.has_room(*node) && self.is_usable(*node)).collect();
        let present = self.codes(registry);
        let default = present.for_write(None, None);
        let tree_for = |code| self.tree(registry, code, |node| usable.contains(&node));
        let (tree, default_tree) = (tree_for(WriteCode::named(default.code))?, tree_for(default)?);
        let select = |(index, code): (usize, &ReplicaCode)| {
            let is_auto = present.standard().named().is_none() && code.local_copies() == 2;
            let (tree, code) = if is_auto { (&default_tree, default.code) } else { (&tree, *code) };
            let (policy, around) = (Policy::new(code, 0), usable.get(index % usable.len().max(1)).copied());
            let around_it = policy.select_local(tree, self.datacenter.0, around);
            around_it.or_else(|_| policy.select_local(tree, self.datacenter.0, None))
        };
        codes.iter().enumerate().map(select).collect()
    }

    /// Whether a volume of `code` could be placed now without `node` and without any slow node.
    pub(crate) fn can_do_without(&self, registry: &Registry, code: WriteCode, node: NodeId) -> bool {
        let is_usable =
            |other| other != node && self.has_room(other) && self.is_usable(other) && !self.replicas.is_slow(other);
        self.select_of(registry, code, is_usable).is_ok()
    }

    /// Checks that the member datacenters and the registered nodes can meet a replica code (code-fits-machines). All
    /// nodes are assumed to be live.
    ///
    /// # Errors
    /// `PlacementError` says what is missing.
    pub(crate) fn check(&self, registry: &Registry, code: ReplicaCode) -> Result<(), PlacementError> {
        let policy = Policy::new(self.datacenters().possible(code), 0);
        policy.select_mirrors(&self.datacenters().members, self.datacenter.0, 0)?;
        let racks = registry.nodes.iter().map(|node| node.info.rack.as_str());
        check_fit(code, (self.datacenter.0, &self.datacenter.1), racks)
    }

    /// Whether the code could be met if all nodes were usable, except for those that are draining.
    pub(crate) fn could_meet(&self, registry: &Registry, code: WriteCode) -> bool {
        self.select_of(registry, code, |_| true).is_ok()
    }

    /// Builds the tree that placement selects nodes from. A node's free space is divided among the volumes that are
    /// still growing on that node. This spreads the open volumes over different nodes. On a tie, the node with fewer
    /// replicas counts as emptier.
    fn tree(
        &self,
        registry: &Registry,
        code: WriteCode,
        is_usable: impl Fn(NodeId) -> bool,
    ) -> Result<Tree, PlacementError> {
        let ignores_racks = self.codes(registry).ignores_racks(code);
        let (mut held, mut growing) = (BTreeMap::<NodeId, u64>::new(), BTreeMap::<NodeId, u64>::new());
        for record in &registry.volumes {
            for node in record.replicas() {
                *held.entry(node).or_default() += 1;
                *growing.entry(node).or_default() += u64::from(record.state <= VolumeState::Open);
            }
        }
        let known = registry.nodes.iter().filter_map(|node| self.liveness.free_bytes(node.id));
        let free_max = known.max().unwrap_or(0);
        let mut tree = Tree::default();
        tree.add_datacenter(self.datacenter.0, self.datacenter.1.clone());
        for node in &registry.nodes {
            let count = |of: &BTreeMap<NodeId, u64>| of.get(&node.id).copied().unwrap_or(0);
            // A node that has not reported its free space yet is assumed to have as much as the emptiest node.
            let free_steps = self.liveness.free_bytes(node.id).unwrap_or(free_max) / FREE_BYTES_STEP;
            let few = REPLICAS_COUNTED_MAX - count(&held).min(REPLICAS_COUNTED_MAX);
            let free_bytes = free_steps / (1 + count(&growing)) * (REPLICAS_COUNTED_MAX + 1) + few;
            let live = (!node.draining || registry.stands_in(self.datacenter(), node.id)) && is_usable(node.id);
            let rack = if ignores_racks { "" } else { node.info.rack.as_str() };
            tree.add_node(self.datacenter.0, rack, node.id, Node { live, free_bytes })?;
        }
        Ok(tree)
    }
}
