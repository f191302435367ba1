//! One simulated datacenter: its nodes, the raft groups of its object index and of its catalog (the partition that
//! stores buckets and users), its volumes, its mirrors, and what it knows of each other datacenter. Each part has its
//! own module. This module combines them, and defines `DiskCopy`, the backup that a simulated restore uses.
//!
//! Invariant: the last group is the catalog.

use std::collections::BTreeMap;

use meridian_index::kv::MemoryKv;
use meridian_replicator::{DataWatermark, RelayChoice, StableTimes, StableView, Stream};
use meridian_types::{DatacenterId, Incarnation, PartitionId, Timestamp, VolumeId};

use crate::group::Group;
use crate::node::Node;
use crate::oracle::DatacenterModel;
use crate::planted::Sown;
use crate::world::volume::{Mirror, Registry, Volume};
use crate::{DATACENTERS, NODES};

/// Identifies one raft group in one datacenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    pub datacenter: usize,
    pub group: usize,
}

/// The id of the datacenter with this index.
pub fn id_of(datacenter: usize) -> DatacenterId {
    let id = u8::try_from(datacenter + 1).expect("a handful of datacenters");
    DatacenterId::new(id).expect("ids start at one")
}

pub struct Datacenter {
    pub id: DatacenterId,
    pub nodes: Vec<Node>,
    pub groups: Vec<Group>,
    pub registry: Registry,
    pub mirrors: BTreeMap<VolumeId, Mirror>,
    /// For each volume of this datacenter, its deleted needles. A needle is one blob in a volume, and is identified by
    /// its end offset.
    pub deletes: BTreeMap<VolumeId, Vec<u64>>,
    /// Indexed by datacenter. The entry of this datacenter is unused.
    pub sources: Vec<Source>,
    /// Maximum duration of a sync.
    pub sync_ms_max: u64,
    pub incarnation: Incarnation,
    /// Whether the datacenter's disks were ever restored from a copy.
    pub restored: bool,
    /// The member datacenters of the cluster, as far as this datacenter knows them. Empty while this datacenter is not
    /// a member.
    pub members: Vec<DatacenterId>,
    /// When the datacenter joined. It accepts no client operations until it has all writes that were made before it
    /// joined. The field is then reset to `None`.
    pub joined_at: Option<Timestamp>,
    /// The stable times of all members, as far as this datacenter knows them. A stable time is a time up to which every
    /// datacenter has all writes.
    pub stable: StableView<Sown>,
    plant: Sown,
}

/// The state of replication from one other datacenter (the source) to this datacenter.
pub struct Source {
    /// The metadata streams from this source, indexed by group.
    pub lanes: Vec<Lane>,
    pub watermark: DataWatermark<Sown>,
    /// The last reported watermarks. A watermark is the time up to which this datacenter has all of the source's
    /// writes. The first watermark (W_meta) covers only metadata, and the second (W_data) also covers the bytes.
    pub reported: (Timestamp, Timestamp),
    /// The id of the pending request for the source's volume report, and the time at which it times out.
    pub volumes_call: Option<(u64, u64)>,
}

/// The metadata stream of one group from one source.
#[derive(Default)]
pub struct Lane {
    pub stream: Stream,
    /// The call id of the pending pull.
    pub call: Option<u64>,
    /// The datacenter that the last pull was sent to, if it was not the source.
    pub relay: Option<usize>,
    /// If the source does not respond, this decides whether to pull the log from another datacenter.
    pub choice: RelayChoice,
}

/// A copy of all disks of a datacenter at one moment.
pub struct DiskCopy {
    pub rows: Vec<MemoryKv>,
    pub volumes: BTreeMap<VolumeId, Volume>,
    pub mirrors: BTreeMap<VolumeId, Mirror>,
    pub bounds: Vec<Timestamp>,
    pub reported: Vec<(Timestamp, Timestamp)>,
    pub model: DatacenterModel,
}

impl Datacenter {
    pub fn new(index: usize, partitions: usize, offsets_ms: [i64; NODES], plant: Sown) -> Self {
        let id = id_of(index);
        let partition = |group| {
            if group == partitions {
                PartitionId::CATALOG
            } else {
                PartitionId(u16::try_from(group).expect("a few partitions"))
            }
        };
        let source = || Source {
            lanes: (0..=partitions).map(|_| Lane::default()).collect(),
            watermark: DataWatermark::planted(plant, Timestamp::ZERO),
            reported: (Timestamp::ZERO, Timestamp::ZERO),
            volumes_call: None,
        };
        Self {
            id,
            nodes: offsets_ms.into_iter().map(|offset_ms| Node::new(offset_ms, plant)).collect(),
            groups: (0..=partitions).map(|group| Group::new(id, partition(group), plant)).collect(),
            registry: Registry::default(),
            mirrors: BTreeMap::new(),
            deletes: BTreeMap::new(),
            sources: (0..DATACENTERS).map(|_| source()).collect(),
            sync_ms_max: SYNC_MS_MAX,
            incarnation: Incarnation(0),
            restored: false,
            joined_at: None,
            members: (0..DATACENTERS).map(id_of).collect(),
            stable: StableView::planted(plant, (0..DATACENTERS).map(id_of), StableTimes::default()),
            plant,
        }
    }

    pub fn live_node(&self, preferred: usize) -> Option<usize> {
        (0..NODES).map(|step| (preferred + step) % NODES).find(|node| self.nodes[*node].alive)
    }

    pub fn is_down(&self) -> bool {
        self.live_node(0).is_none()
    }

    pub fn copy_disks(&self, model: &DatacenterModel) -> DiskCopy {
        DiskCopy {
            rows: self.groups.iter().map(|group| group.kv.clone()).collect(),
            volumes: self.registry.volumes.clone(),
            mirrors: self.mirrors.clone(),
            bounds: self.nodes.iter().map(|node| node.bound_on_disk).collect(),
            reported: self.sources.iter().map(|source| source.reported).collect(),
            model: model.clone(),
        }
    }

    /// Restores a copy of all disks. The restored volumes accept no further appends (rollback-detected).
    pub fn restore(&mut self, copy: &DiskCopy) {
        for (group, rows) in self.groups.iter_mut().zip(&copy.rows) {
            group.restore(rows.clone());
        }
        self.registry.volumes = copy.volumes.clone();
        for volume in self.registry.volumes.values_mut() {
            volume.crash(true);
        }
        self.mirrors = copy.mirrors.clone();
        for mirror in self.mirrors.values_mut() {
            mirror.crash();
        }
        for (node, bound) in self.nodes.iter_mut().zip(&copy.bounds) {
            node.bound_on_disk = *bound;
        }
        for (source, reported) in self.sources.iter_mut().zip(&copy.reported) {
            source.reported = *reported;
            source.watermark = DataWatermark::planted(self.plant, reported.1);
        }
        self.restored = true;
    }
}

/// Maximum duration of a sync on a healthy disk.
pub const SYNC_MS_MAX: u64 = 5;
