//! The other nodes of this datacenter, called *siblings*. This node requests object bytes and volume states from its
//! siblings.
//!
//! Each node receives reports on the volumes of all its siblings by long polling. So any node can report every volume
//! of this datacenter to another datacenter. If a sibling stops responding, its last report is kept, because a report
//! can be outdated but never wrong.
//!
//! Invariants: the state of a volume comes from its primary; a node is queried only for what is on its own disks; the
//! location of a volume is looked up in the control group, and never guessed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use meridian_control::VolumeRecord;
use meridian_replicas::PeerClient;
use meridian_types::{Epoch, FileGeneration, NodeId, NodeName, ReplicaCode, Timestamp, VolumeId};
use meridian_wire::comparison::comparison_client::ComparisonClient;
use meridian_wire::replication::NodeVolumesReply;
use meridian_wire::replication::replication_client::ReplicationClient;
use meridian_wire::tls::{Identity, server_name};
use meridian_wire::{comparison_client, fields, replication_client};
use parking_lot::{Mutex, RwLock};
use tonic::transport::Channel;

use crate::config::{PeerNode, ReplicationConfig};
use crate::error::ReplicationError;
use crate::peers::ClockOffset;

/// A volume's file on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeVolume {
    pub generation: FileGeneration,
    pub epoch: Epoch,
    /// `None` if the node runs an older release, which does not report the code.
    pub code: Option<ReplicaCode>,
    pub committed: u64,
    pub closed: Timestamp,
    pub mirror: bool,
    pub sealed: bool,
    pub live_bytes: u64,
    pub occupied_bytes: u64,
    pub needles: u64,
    pub deletes: u64,
}

impl NodeVolume {
    /// The state with the space figures set to zero. Other datacenters need not be notified when only those figures
    /// change.
    fn without_space(self) -> Self {
        Self { live_bytes: 0, occupied_bytes: 0, needles: 0, deletes: 0, ..self }
    }
}

/// The files on a node.
pub(crate) type Volumes = BTreeMap<VolumeId, NodeVolume>;

/// One other node of this datacenter.
pub struct Sibling {
    pub node: NodeId,
    pub name: NodeName,
    peer: PeerNode,
    pub bulk: Arc<PeerClient>,
    channel: Channel,
    /// The files on that node, once it has reported them.
    volumes: Mutex<Option<Volumes>>,
    /// Readings of the node's wall clock. A delayed response, such as one from a frozen process, makes the clock seem
    /// behind. So the greatest of several readings is used.
    clock: Mutex<ClockOffset>,
    /// Set when a request gets no response. Reads then try other nodes first. The next list of its volumes
    /// clears the flag.
    failing: AtomicBool,
    /// See `NodeVolumesReply::has_failed_disk`.
    has_failed_disk: AtomicBool,
}

impl Sibling {
    fn new(peer: &PeerNode, config: &ReplicationConfig, identity: &Identity) -> Result<Self, ReplicationError> {
        let ReplicationConfig { datacenter_name, timings, dialer, .. } = config;
        let name = server_name(&peer.name, datacenter_name);
        let channel = dialer.channel(&peer.grpc, identity, &name, timings)?;
        let bulk = PeerClient::new(peer.bulk.clone(), name, (dialer, identity), timings.connect_timeout)?;
        Ok(Self {
            node: peer.node,
            name: peer.name.clone(),
            peer: peer.clone(),
            bulk: Arc::new(bulk),
            channel,
            volumes: Mutex::default(),
            clock: Mutex::default(),
            failing: AtomicBool::new(false),
            has_failed_disk: AtomicBool::new(false),
        })
    }

    pub fn client(&self) -> ReplicationClient<Channel> {
        replication_client(self.channel.clone())
    }

    pub fn comparison_client(&self) -> ComparisonClient<Channel> {
        comparison_client(self.channel.clone())
    }

    /// The files on the node, as last reported.
    pub fn volumes(&self) -> Vec<NodeVolume> {
        self.volumes.lock().iter().flat_map(BTreeMap::values).copied().collect()
    }

    /// The state of the sibling's file for `volume`. `None` if the sibling has not reported yet, or has no such file.
    pub fn volume(&self, volume: VolumeId) -> Option<NodeVolume> {
        self.volumes.lock().as_ref()?.get(&volume).copied()
    }

    /// Stores a report. If `is_whole` is true, the report lists all files. Otherwise it may omit sealed files.
    pub(crate) fn take(&self, listed: Volumes, is_whole: bool, has_failed_disk: bool) -> Change {
        let mut volumes = self.volumes.lock();
        self.has_failed_disk.store(has_failed_disk, Ordering::Relaxed);
        let Some(known) = volumes.as_mut().filter(|_| !is_whole) else {
            let has_grown = volumes.as_ref().is_some_and(|before| committed(before) != committed(&listed));
            let before = volumes.replace(listed.clone());
            let without_space = |volumes: Volumes| volumes.into_iter().map(|(id, volume)| (id, volume.without_space()));
            let is_same = before.is_some_and(|before| without_space(before).eq(without_space(listed)));
            return Change { is_any: !is_same, has_grown };
        };
        let count = known.len();
        known.retain(|volume, state| state.sealed || listed.contains_key(volume));
        let mut change = Change { is_any: known.len() != count, has_grown: false };
        for (volume, state) in listed {
            let before = known.insert(volume, state);
            change.is_any |= before.map(NodeVolume::without_space) != Some(state.without_space());
            change.has_grown |= before.map_or(0, |before| before.committed) != state.committed;
        }
        change
    }

    /// The sibling's wall clock minus this node's wall clock, in milliseconds. `None` without a fresh reading.
    pub fn clock_offset_ms(&self, now_ms: u64, wall_unix_ms: u64) -> Option<i64> {
        self.clock.lock().offset_ms(now_ms, wall_unix_ms)
    }

    /// Records a response, which carried the node's clock `wall`.
    pub(crate) fn responded(&self, now_ms: u64, wall: Timestamp) {
        self.failing.store(false, Ordering::Relaxed);
        if wall > Timestamp::ZERO {
            self.clock.lock().read(now_ms, wall.unix_ms());
        }
    }

    /// Discards the clock readings, because the node's clock may be reset before it responds again.
    pub(crate) fn forget_clock(&self) {
        *self.clock.lock() = ClockOffset::default();
    }

    pub fn failed(&self) {
        self.failing.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_failed_disk(&self) -> bool {
        self.has_failed_disk.load(Ordering::Relaxed)
    }

    pub fn is_failing(&self) -> bool {
        self.failing.load(Ordering::Relaxed)
    }

    /// Whether the sibling has responded since this node started.
    pub fn is_known(&self) -> bool {
        self.volumes.lock().is_some()
    }
}

/// What a report of a node has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Change {
    pub is_any: bool,
    /// The node's committed bytes have changed since its previous report. Always false for its first report.
    pub has_grown: bool,
}
type ById = BTreeMap<NodeId, Arc<Sibling>>;

/// All other nodes of this datacenter.
#[derive(Default)]
pub struct Siblings(RwLock<Arc<ById>>);

impl Siblings {
    /// Sets the other nodes. Returns those that are new.
    ///
    /// # Errors
    /// An address or a name is not valid. The set of nodes is then unchanged.
    pub(super) fn set(
        &self,
        nodes: &[PeerNode],
        config: &ReplicationConfig,
        identity: &Identity,
    ) -> Result<Vec<Arc<Sibling>>, ReplicationError> {
        let (known, mut added) = (self.all(), Vec::new());
        let mut siblings = ById::new();
        for peer in nodes {
            let sibling = match known.get(&peer.node).filter(|sibling| sibling.peer == *peer) {
                Some(sibling) => Arc::clone(sibling),
                None => {
                    added.push(Arc::new(Sibling::new(peer, config, identity)?));
                    Arc::clone(&added[added.len() - 1])
                }
            };
            siblings.insert(peer.node, sibling);
        }
        *self.0.write() = Arc::new(siblings);
        Ok(added)
    }

    fn all(&self) -> Arc<ById> {
        Arc::clone(&self.0.read())
    }

    pub fn is_empty(&self) -> bool {
        self.0.read().is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = Arc<Sibling>> + use<> {
        self.all().values().cloned().collect::<Vec<_>>().into_iter()
    }

    pub fn get(&self, node: NodeId) -> Option<Arc<Sibling>> {
        self.0.read().get(&node).cloned()
    }

    /// Whether `sibling` is still a node of this datacenter.
    pub(crate) fn includes(&self, sibling: &Arc<Sibling>) -> bool {
        self.get(sibling.node).is_some_and(|known| Arc::ptr_eq(&known, sibling))
    }

    /// The siblings that have a replica of `volume`, which must belong to this datacenter. The primary comes first.
    pub fn holders(&self, volume: &VolumeRecord) -> Vec<Arc<Sibling>> {
        let replicas = [volume.primary].into_iter().chain(volume.secondaries.iter().copied());
        replicas.filter_map(|node| self.get(node)).collect()
    }
}

fn committed(volumes: &Volumes) -> u64 {
    volumes.values().map(|volume| volume.committed).sum()
}

pub(crate) fn listed_volumes(reply: &NodeVolumesReply) -> Result<Volumes, String> {
    let checked = reply.volumes.iter().map(|volume| {
        let state = NodeVolume {
            generation: FileGeneration(volume.generation),
            epoch: Epoch(volume.epoch),
            code: fields::code("code", &volume.code).ok(),
            committed: volume.committed_bytes,
            closed: Timestamp::from_raw(volume.closed),
            mirror: volume.mirror,
            sealed: volume.sealed,
            live_bytes: volume.live_bytes,
            occupied_bytes: volume.occupied_bytes,
            needles: volume.needles,
            deletes: volume.deletes,
        };
        Ok((fields::volume("volume", volume.volume).map_err(|error| error.to_string())?, state))
    });
    checked.collect()
}
