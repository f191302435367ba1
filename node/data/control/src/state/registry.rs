//! The registry, which is a consistent snapshot of the control group's rows.
//!
//! Its cache (see `proposing`) serves the many readers (gateways, replication, status) without scanning the rows for
//! each read. A read never waits for a leader. The registry shows what this node has applied.
//!
//! Invariants: a snapshot reflects a single point in time; a caller sees the effect of its own commands.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_index::kv::KvRead;
use meridian_raft::GroupMembers;
use meridian_types::{
    DatacenterId, Epoch, FeatureLevel, FileGeneration, LayoutRecord, NodeId, ReplicaCode, Timestamp, VolumeId,
};

use super::changes::{ChangedVolumes, Changes, NOTED, RegistryCursor, registry_version};
use super::cluster_map::{DatacenterMap, NodeState, awaits_successor};
use super::expiring_volumes::VolumeExpiry;
use super::rebuild::RebuildRecord;
use super::records::{
    COMPACTION_KEY, COPIES, ControlState, DISKS, DROPPED_RANGES, EMPTY_VOLUMES, EXPIRIES, FEATURE_LEVEL_KEY,
    HEALTH_KEY, HealthRecord, LAYOUTS, LOST_NODES, MAPS, MIRRORS, NODES, NodeProgress, NodeRecord, PEERS, PROGRESS,
    PeerRecord, REBUILD_KEY, REPAIR_KEY, REPLACED_FILES, Row, RowError, STATE_KEY, VOLUMES, VolumeRecord, VolumeState,
    WATERMARKS, WatermarkReport,
};
use super::repair_rows::{CopyRecord, RepairSettings, ReplacedFile};

/// Everything that the control group knows, with each list sorted by id.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Registry {
    pub(crate) state: ControlState,
    pub(crate) feature_level: FeatureLevel,
    pub(crate) nodes: Vec<NodeRecord>,
    pub(crate) volumes: Vec<VolumeRecord>,
    pub(crate) watermarks: Vec<WatermarkReport>,
    pub(crate) peers: Vec<PeerRecord>,
    pub(crate) mirrors: BTreeMap<VolumeId, NodeId>,
    /// The mirrors of sealed (read-only) volumes that some node here has fetched completely. A mirror may have moved
    /// since then, so the value says whether the mirror is complete on its current node. These mirrors no longer limit
    /// the data watermark (W_data), the time up to which this datacenter has the bytes of another datacenter.
    pub(crate) sealed_mirrors: BTreeMap<VolumeId, bool>,
    /// The progress that each node has reported for its mirrors, by source datacenter and node.
    pub(crate) progress: BTreeMap<(DatacenterId, NodeId), NodeProgress>,
    /// Copies that are being made.
    pub(crate) copies: BTreeMap<VolumeId, CopyRecord>,
    pub(crate) replaced_files: Vec<ReplacedFile>,
    /// The nodes that will never return.
    pub(crate) lost_nodes: BTreeSet<NodeId>,
    pub(crate) repair: RepairSettings,
    /// For each sealed volume, the nodes that have reported it as empty.
    pub(crate) empty_volumes: BTreeMap<VolumeId, Vec<NodeId>>,
    pub(crate) maps: BTreeMap<DatacenterId, DatacenterMap>,
    /// The expiry record of each volume whose blobs expire.
    pub(crate) expiries: BTreeMap<VolumeId, VolumeExpiry>,
    pub(crate) rebuild: Option<RebuildRecord>,
    pub(crate) layouts: BTreeMap<VolumeId, Arc<LayoutRecord>>,
    /// The number of disks of each node that has reported one.
    pub(crate) disks: BTreeMap<NodeId, super::layout_rows::NodeDisks>,
    /// The time of the last request for compaction.
    pub(crate) compaction: Timestamp,
    pub(crate) health: Arc<HealthRecord>,
    pub(crate) recovery: Option<Arc<super::group_restart::RecoveryRecord>>,
    /// The first and the last volume of each `DroppedRange`.
    pub(crate) dropped_ranges: BTreeMap<VolumeId, VolumeId>,
    pub(crate) changed: ChangedVolumes,
}

impl Registry {
    /// The nodes of a datacenter that are not lost. Until the datacenter's cluster map (its list of nodes and raft
    /// group members) is committed, the result also includes configured nodes that have not registered yet, because
    /// such nodes may have a lower feature level.
    pub(crate) fn expected_nodes(&self, datacenter: DatacenterId, configured: &GroupMembers) -> BTreeSet<NodeId> {
        let mut nodes: BTreeSet<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        if !self.maps.contains_key(&datacenter) {
            nodes.extend(configured.voters().iter().chain(configured.learners()));
        }
        nodes.difference(&self.lost_nodes).copied().collect()
    }

    pub(crate) fn load(kv: &dyn KvRead) -> Result<Self, RowError> {
        Self::load_some(kv, |_| true)
    }

    /// Reads the rows whose prefixes are wanted.
    fn load_some(kv: &dyn KvRead, is_wanted: impl Fn(u8) -> bool) -> Result<Self, RowError> {
        let mut registry = Self::default();
        for key in [
            STATE_KEY,
            FEATURE_LEVEL_KEY,
            REPAIR_KEY,
            REBUILD_KEY,
            COMPACTION_KEY,
            HEALTH_KEY,
            super::records::RECOVERY_KEY,
        ] {
            Row::read(kv, key)?.into_iter().for_each(|row| registry.take(row));
        }
        let prefixes = [
            NODES,
            VOLUMES,
            WATERMARKS,
            PEERS,
            MIRRORS,
            PROGRESS,
            COPIES,
            REPLACED_FILES,
            LOST_NODES,
            EMPTY_VOLUMES,
            MAPS,
            EXPIRIES,
            LAYOUTS,
            DISKS,
            DROPPED_RANGES,
        ];
        for prefix in prefixes {
            if is_wanted(prefix) {
                Row::read_all(kv, prefix)?.into_iter().for_each(|row| registry.take(row));
            }
        }
        registry.changed = ChangedVolumes::after(registry.state.registry_version);
        Ok(registry)
    }

    /// Brings the registry to the state in `kv`. Volume and mirror rows are read only at the keys in `changed`. On an
    /// error nothing changes.
    fn update(&mut self, kv: &dyn KvRead, changed: BTreeSet<Vec<u8>>) -> Result<(), RowError> {
        let read = |key: Vec<u8>| Row::read(kv, &key).map(|row| (key, row));
        let rows = changed.into_iter().map(read).collect::<Result<Vec<_>, RowError>>()?;
        let mut next = Self::load_some(kv, |prefix| !NOTED.contains(&prefix))?;
        next.volumes = std::mem::take(&mut self.volumes);
        next.mirrors = std::mem::take(&mut self.mirrors);
        next.layouts = std::mem::take(&mut self.layouts);
        next.sealed_mirrors = std::mem::take(&mut self.sealed_mirrors);
        next.dropped_ranges = std::mem::take(&mut self.dropped_ranges);
        next.changed = std::mem::take(&mut self.changed);
        for (key, row) in rows {
            next.forget(&key);
            row.into_iter().for_each(|row| next.take(row));
        }
        *self = next;
        Ok(())
    }

    /// Removes the volume, mirror, layouts or range whose row has this key.
    fn forget(&mut self, key: &[u8]) {
        let Some((prefix, id)) = key.split_first() else { return };
        let id = <[u8; 4]>::try_from(id).ok().and_then(|id| VolumeId::from_raw(u32::from_be_bytes(id)).ok());
        let Some(volume) = id else { return };
        self.changed.add(self.state.registry_version, volume);
        if *prefix == DROPPED_RANGES {
            self.dropped_ranges.remove(&volume);
        } else if *prefix == LAYOUTS {
            self.layouts.remove(&volume);
        } else if *prefix == MIRRORS {
            self.mirrors.remove(&volume);
            self.sealed_mirrors.remove(&volume);
        } else if let Ok(place) = self.place(volume) {
            self.volumes.remove(place);
        }
    }

    /// The index of a volume in `volumes`, or `Err` with the index at which to insert it.
    fn place(&self, volume: VolumeId) -> Result<usize, usize> {
        self.volumes.binary_search_by_key(&volume, |record| record.id)
    }

    fn take(&mut self, row: Row) {
        match row {
            Row::State(state) => self.state = state,
            Row::FeatureLevel(level) => self.feature_level = level,
            Row::Node(node) => self.nodes.push(node),
            Row::Volume(volume) => {
                let place = self.place(volume.id).unwrap_or_else(|place| place);
                self.volumes.insert(place, volume);
            }
            Row::Watermark(report) => self.watermarks.push(report),
            Row::Peer(peer) => self.peers.push(peer),
            Row::Mirror(mirror) => {
                self.mirrors.insert(mirror.volume, mirror.node);
            }
            Row::Progress(progress) => {
                self.progress.insert((progress.source, progress.node), progress);
            }
            Row::SealedMirror(mirror) => {
                self.mirrors.insert(mirror.volume, mirror.node);
                self.sealed_mirrors.insert(mirror.volume, mirror.whole);
            }
            Row::Copy(copy) => {
                self.copies.insert(copy.volume, copy);
            }
            Row::ReplacedFile(file) => self.replaced_files.push(file),
            Row::LostNode(node) => {
                self.lost_nodes.insert(node);
            }
            Row::Repair(settings) => self.repair = settings,
            Row::EmptyVolume(empty) => {
                self.empty_volumes.insert(empty.volume, empty.nodes);
            }
            Row::Map(map) => {
                self.maps.insert(map.datacenter, map);
            }
            Row::Expiry(expiry) => {
                self.expiries.insert(expiry.volume, expiry);
            }
            Row::Rebuild(record) => self.rebuild = Some(record),
            Row::Layouts(record) => _ = self.layouts.insert(record.volume, Arc::new(record)),
            Row::Disks(disks) => _ = self.disks.insert(disks.node, disks),
            Row::Health(record) => self.health = Arc::new(record),
            Row::Compaction(at) => self.compaction = at,
            Row::Recovery(record) => self.recovery = Some(Arc::new(record)),
            Row::DroppedRange(range) => _ = self.dropped_ranges.insert(range.first, range.last),
            Row::Applied(_) => {} // only the state machine reads these rows
        }
    }

    pub(crate) fn volume(&self, volume: VolumeId) -> Option<&VolumeRecord> {
        Some(&self.volumes[self.place(volume).ok()?])
    }

    /// Like `volume`, but makes up a record for a volume in a `DroppedRange`, with `node` as its primary.
    pub(crate) fn record(&self, volume: VolumeId, node: NodeId) -> Option<VolumeRecord> {
        self.volume(volume).cloned().or_else(|| {
            let (_, last) = self.dropped_ranges.range(..=volume).next_back()?;
            (last.datacenter() == volume.datacenter() && volume <= *last).then(|| VolumeRecord {
                id: volume,
                code: ReplicaCode::NONE,
                state: VolumeState::Dropped,
                epoch: Epoch(u32::MAX),
                generation: FileGeneration(1),
                primary: node,
                secondaries: Vec::new(),
                mirrors: Vec::new(),
                sealed_length: Some(0),
                created: Timestamp::ZERO,
                filling: Vec::new(),
                is_default: false,
                least_code: None,
            })
        })
    }

    /// See `VolumeRegistry::changed`.
    pub(crate) fn changed(&self, cursor: &mut RegistryCursor) -> Option<BTreeSet<VolumeId>> {
        self.changed.read(cursor, self.state.registry_version)
    }

    /// The number of volumes of all datacenters that have rows here, or more.
    pub(crate) fn size(&self) -> u32 {
        (self.volumes.len() + self.mirrors.len()).max(self.layouts.len()).try_into().unwrap_or(u32::MAX)
    }

    /// Whether a volume has no complete replica left: at least one of its nodes is lost, and all others are lost or
    /// listed in `short`. `short` lists the nodes whose replicas are missing committed bytes. The nodes in
    /// `lost_files` count as lost.
    pub(crate) fn has_lost(&self, volume: &VolumeRecord, short: &[NodeId], lost_files: &[NodeId]) -> bool {
        let is_lost = |node: &NodeId| self.lost_nodes.contains(node) || lost_files.contains(node);
        volume.replicas().any(|node| is_lost(&node))
            && volume.replicas().all(|node| is_lost(&node) || short.contains(&node))
    }

    /// The state of a node in the cluster map; `None` without a map.
    pub(crate) fn state_of(&self, own: DatacenterId, node: NodeId) -> Option<NodeState> {
        Some(self.maps.get(&own)?.node(node)?.state)
    }

    /// Whether a node is leaving, and takes new data until its successor has started.
    pub(crate) fn stands_in(&self, own: DatacenterId, node: NodeId) -> bool {
        self.state_of(own, node) == Some(NodeState::Leaving) && awaits_successor(&self.maps[&own].nodes)
    }

    /// Whether a node is still needed: it holds a volume, a mirror or a segment, is involved in a copy, or has a file
    /// to delete.
    pub(crate) fn needs(&self, node: NodeId) -> bool {
        let mut places = self.layouts.values().flat_map(|record| &record.layouts).flat_map(|placed| &placed.places);
        let is_former = |former: Option<NodeId>| former == Some(node) && !self.lost_nodes.contains(&node);
        places.any(|place| place.node == node || (!place.is_complete && is_former(place.former)))
            || self.replaced_files.iter().any(|file| file.node == node)
            || self.mirrors.values().any(|holder| *holder == node)
            || self.copies.values().any(|copy| copy.to == node || copy.replaces == node)
            || self.volumes.iter().any(|volume| volume.is_on(node))
    }

    /// The volumes whose primary is `node`.
    pub(crate) fn primaries_of(&self, node: NodeId) -> impl Iterator<Item = &VolumeRecord> {
        self.volumes.iter().filter(move |record| record.primary == node)
    }

    /// The replica codes of the volumes that have files. A dropped volume keeps only its record.
    pub(crate) fn codes_in_use(&self, code: impl Fn(&VolumeRecord) -> ReplicaCode) -> BTreeSet<ReplicaCode> {
        self.volumes.iter().filter(|volume| volume.state != VolumeState::Dropped).map(code).collect()
    }
}

/// A consistent snapshot of the volumes and the registry's closed timestamp (see `closed`). Hold the snapshot only
/// briefly: while it is held, an update has to clone the whole registry.
#[derive(Debug, Clone)]
pub struct VolumeRegistry(pub(crate) Arc<Registry>);

impl VolumeRegistry {
    /// The volumes whose record, mirror or layouts have changed since `cursor`, which then moves to this snapshot. A
    /// range counts as its first volume. `None` if all volumes must be read.
    pub fn changed(&self, cursor: &mut RegistryCursor) -> Option<BTreeSet<VolumeId>> {
        self.0.changed(cursor)
    }

    /// The record of a volume that is not in `dropped_ranges`.
    pub fn volume(&self, volume: VolumeId) -> Option<&VolumeRecord> {
        self.0.volume(volume)
    }

    /// The first and the last volume of each run of dropped volumes that have no records any more.
    pub fn dropped_ranges(&self) -> &BTreeMap<VolumeId, VolumeId> {
        &self.0.dropped_ranges
    }

    /// The node of each mirror here.
    pub fn mirrors(&self) -> &BTreeMap<VolumeId, NodeId> {
        &self.0.mirrors
    }

    /// See `Control::all_layouts`.
    pub fn layouts(&self) -> &BTreeMap<VolumeId, Arc<LayoutRecord>> {
        &self.0.layouts
    }

    /// The dropped volumes that can join a range once no other datacenter has a file of them.
    pub fn mergeable(&self) -> Vec<VolumeId> {
        let deleting: BTreeSet<VolumeId> = self.0.replaced_files.iter().map(|file| file.volume).collect();
        let dropped = self.0.volumes.iter().filter(|it| it.state == VolumeState::Dropped).map(|it| it.id);
        dropped.filter(|volume| !deleting.contains(volume) && !self.0.layouts.contains_key(volume)).collect()
    }

    /// All volumes of the datacenter that have a record, by id.
    pub fn volumes(&self) -> &[VolumeRecord] {
        &self.0.volumes
    }

    /// The registry's closed timestamp: the time up to which the list of volumes is complete. Every volume that holds
    /// data written at or before this time is included in `volumes`.
    pub fn closed(&self) -> Timestamp {
        self.0.state.registry_closed
    }
}

/// Brings a registry to the state in `kv`. Reads only the changed rows if they are known, and all rows otherwise.
pub(crate) fn refresh(registry: &mut Arc<Registry>, changes: &Changes, kv: &dyn KvRead) -> Result<(), RowError> {
    match changes.between(registry.state.registry_version, registry_version(kv)?) {
        Some(changed) => Arc::make_mut(registry).update(kv, changed),
        None => {
            *registry = Arc::new(Registry::load(kv)?);
            Ok(())
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
