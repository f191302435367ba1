//! This node's current view of the datacenter, used to choose the nodes of new volumes.
//!
//! This module builds the tree of racks and nodes from which the `topology` crate selects nodes, and checks whether all
//! nodes of a volume are writable. This module does not decide which nodes are lost. It only keeps new writes away from
//! nodes that do not respond.
//!
//! Invariants: a node gets no new volume if it is missing from gossip, is draining, recently failed an append, or has a
//! nearly full disk; the local node always counts as live.

pub(crate) mod datacenters;
pub(crate) mod liveness;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use self::datacenters::MirrorPlan;
use meridian_index::ClassList;
use meridian_replicas::Replicas;
use meridian_topology::{LocalSet, Node, PlacementError, Policy, Tree};
use meridian_types::{DatacenterId, DatacenterName, NodeId, ReplicaCode};
use meridian_volume::DISK_RESERVE_BYTES;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

use self::datacenters::KnownDatacenters;
use self::liveness::Liveness;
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

/// Returns the storage classes that this node knows.
pub(crate) type ClassSource = Box<dyn Fn() -> Arc<ClassList> + Send + Sync>;

/// This node's view of the datacenter for placement.
pub(crate) struct PlacementView {
    datacenter: (DatacenterId, DatacenterName),
    node: NodeId,
    /// The replica code in the configuration.
    configured: ReplicaCode,
    liveness: Liveness,
    /// Knows which nodes did not respond recently.
    replicas: Replicas,
    suspects: Mutex<BTreeMap<NodeId, Instant>>,
    datacenters: RwLock<Arc<KnownDatacenters>>,
    classes: OnceLock<ClassSource>,
    /// The nodes that have been silent for `MissingLimits::repair_after`.
    away: Mutex<BTreeSet<NodeId>>,
}

impl PlacementView {
    pub(crate) fn new(
        datacenter: (DatacenterId, DatacenterName),
        node: NodeId,
        configured: ReplicaCode,
        members: BTreeSet<DatacenterId>,
        liveness: Liveness,
        replicas: Replicas,
    ) -> Self {
        let known = KnownDatacenters { all: members.clone(), members, ..KnownDatacenters::default() };
        let datacenters = RwLock::new(Arc::new(known));
        let (suspects, classes, away) = Default::default();
        Self { datacenter, node, configured, liveness, replicas, suspects, datacenters, classes, away }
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

    pub(crate) fn set_away(&self, nodes: BTreeSet<NodeId>) {
        *self.away.lock() = nodes;
    }

    /// `None` while the node starts.
    pub(crate) fn classes(&self) -> Option<Arc<ClassList>> {
        self.classes.get().map(|read| read())
    }

    pub(crate) fn datacenters(&self) -> Arc<KnownDatacenters> {
        Arc::clone(&self.datacenters.read())
    }

    pub(crate) fn set_datacenters(&self, known: KnownDatacenters) {
        *self.datacenters.write() = Arc::new(known);
    }

    /// The number of mirrors that the class of `code` has by default, and whether a further datacenter would raise it.
    pub(crate) fn default_mirrors(&self, code: ReplicaCode) -> (u8, bool) {
        let classes = self.classes().unwrap_or_default();
        let of_class = |code| classes.of(code).and_then(|row| row.settings.code).map(ReplicaCode::other_datacenters);
        if let Some(mirrors) = of_class(code).filter(|_| code.class().is_some()) {
            return (mirrors, false);
        }
        let (mirrors, grows) =
            self.datacenters().default_mirrors(self.datacenter(), self.configured.other_datacenters());
        (mirrors.max(of_class(ReplicaCode::NONE).unwrap_or(0)), grows)
    }

    /// The code of the buckets that have none of their own.
    pub(crate) fn default_code(&self) -> ReplicaCode {
        self.configured.with_other_datacenters(self.default_mirrors(ReplicaCode::NONE).0)
    }

    /// The mirrors that a volume should have. `None` while its class is not known here.
    pub(crate) fn mirror_plan(&self, record: &VolumeRecord, has_replica: bool) -> Option<MirrorPlan> {
        Some(self.datacenters_of(record.code)?.plan(
            self.datacenter(),
            record,
            self.default_mirrors(record.code),
            has_replica,
        ))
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
    pub(crate) fn select(&self, registry: &Registry, code: ReplicaCode) -> Result<LocalSet, PlacementError> {
        let is_usable = |node| self.has_room(node) && self.is_usable(node);
        // Try without slow nodes first, but use a slow node if the code can't be met otherwise.
        let with_quick = self.select_of(registry, code, |node| is_usable(node) && !self.replicas.is_slow(node));
        with_quick.or_else(|_| self.select_of(registry, code, is_usable))
    }

    /// Whether `select` fails, and would succeed if the nodes had room.
    pub(crate) fn is_too_full(&self, registry: &Registry, code: ReplicaCode) -> bool {
        self.select(registry, code).is_err()
            && self.select_of(registry, code, |node| self.is_live(node)).is_ok()
            && registry.nodes.iter().any(|node| !self.has_room(node.id))
    }

    fn select_of(
        &self,
        registry: &Registry,
        code: ReplicaCode,
        is_usable: impl Fn(NodeId) -> bool,
    ) -> Result<LocalSet, PlacementError> {
        let (tree, policy) = (self.tree(registry, is_usable)?, Policy::new(code, 0));
        let around_this = policy.select_local(&tree, self.datacenter.0, Some(self.node));
        around_this.or_else(|_| policy.select_local(&tree, self.datacenter.0, None))
    }

    /// Selects the replicas of many volumes at once. The usable nodes take turns as the primary.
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
        let tree = self.tree(registry, |node| usable.contains(&node))?;
        let select = |(index, code): (usize, &ReplicaCode)| {
            let (policy, around) = (Policy::new(*code, 0), usable.get(index % usable.len().max(1)).copied());
            let around_it = policy.select_local(&tree, self.datacenter.0, around);
            around_it.or_else(|_| policy.select_local(&tree, self.datacenter.0, None))
        };
        codes.iter().enumerate().map(select).collect()
    }

    /// Whether a volume of `code` could be placed now without `node` and without any slow node.
    pub(crate) fn can_do_without(&self, registry: &Registry, code: ReplicaCode, node: NodeId) -> bool {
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
        let mut tree = Tree::default();
        tree.add_datacenter(self.datacenter.0, self.datacenter.1.clone());
        for node in &registry.nodes {
            tree.add_node(self.datacenter.0, &node.info.rack, node.id, Node { live: true, free_bytes: 0 })?;
        }
        policy.select_local(&tree, self.datacenter.0, None).map(drop)
    }

    /// Whether the code could be met if all nodes were usable, except for those that are draining.
    pub(crate) fn could_meet(&self, registry: &Registry, code: ReplicaCode) -> bool {
        let tree = self.tree(registry, |_| true);
        tree.and_then(|tree| Policy::new(code, 0).select_local(&tree, self.datacenter.0, None)).is_ok()
    }

    /// Builds the tree that placement selects nodes from. A node's free space is divided among the volumes that are
    /// still growing on that node. This spreads the open volumes over different nodes. On a tie, the node with fewer
    /// replicas counts as emptier.
    fn tree(&self, registry: &Registry, is_usable: impl Fn(NodeId) -> bool) -> Result<Tree, PlacementError> {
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
            let live = !node.draining && is_usable(node.id);
            tree.add_node(self.datacenter.0, &node.info.rack, node.id, Node { live, free_bytes })?;
        }
        Ok(tree)
    }
}
