//! The other nodes of this datacenter, called *siblings*. This node requests object bytes and volume states from its
//! siblings.
//!
//! Each node has a list of the files of all its siblings, which it keeps current by long polling. So any node can
//! report every volume of this datacenter to another datacenter. If a sibling stops responding, its last list is kept,
//! because a list can be outdated but never wrong.
//!
//! Invariants: the state of a volume comes from its primary; a node is queried only for what is on its own disks; the
//! location of a volume is looked up in the control group, and never guessed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use meridian_control::VolumeRecord;
use meridian_replicas::PeerClient;
use meridian_types::{NodeId, NodeName, Timestamp, VolumeId};
use meridian_wire::comparison::comparison_client::ComparisonClient;
use meridian_wire::replication::replication_client::ReplicationClient;
use meridian_wire::replication::{NodeChanges, ToldLag};
use meridian_wire::tls::{Identity, server_name};
use meridian_wire::{comparison_client, replication_client};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tonic::transport::Channel;

use crate::config::{PeerNode, ReplicationConfig};
use crate::error::ReplicationError;
use crate::peers::file_list::{Change, Changes, FileList, NodeFacts, NodeVolume, Version};
use crate::peers::neighbours::{DIRECT_NODES_MAX, followed};
use crate::peers::report_messages::changes_message;
use crate::peers::{ClockOffset, Peers};

/// How often a node chooses the siblings that it follows.
pub(crate) const CHOICE_INTERVAL: Duration = Duration::from_secs(1);
/// The connection to a sibling that is not followed is closed after this many choices without a call. An open
/// connection costs both nodes its pings.
const IDLE_CHOICES_MAX: u32 = 10;
/// The maximum age of a lag report that is passed on to the other nodes of this datacenter. An older report is not
/// passed on, because the destination that sent it may have stopped responding since then.
pub(crate) const TOLD_AGE_MS_MAX: u64 = 500;

/// One other node of this datacenter.
pub struct Sibling {
    pub node: NodeId,
    pub name: NodeName,
    peer: PeerNode,
    pub bulk: Arc<PeerClient>,
    /// The channel, and the number of choices since its last use. `None` if it was never used.
    channel: Mutex<(Channel, Option<u32>)>,
    /// The files on that node, once it has reported them.
    files: Mutex<Option<FileList>>,
    /// The lags that came with its last changes, and when they arrived.
    lags: Mutex<(Vec<ToldLag>, u64)>,
    /// Readings of the node's wall clock. A delayed response, such as one from a frozen process, makes the clock seem
    /// behind. So the greatest of several readings is used.
    clock: Mutex<ClockOffset>,
    /// Set when a request gets no response. Reads then try other nodes first. The next list of its volumes
    /// clears the flag.
    failing: AtomicBool,
    /// Whether this node is to follow the sibling.
    is_chosen: watch::Sender<bool>,
    /// Whether the sibling has responded to the last long poll, and the next is under way.
    is_followed: AtomicBool,
}

impl Sibling {
    fn new(peer: &PeerNode, config: &ReplicationConfig, identity: &Identity) -> Result<Self, ReplicationError> {
        let ReplicationConfig { datacenter_name, timings, dialer, .. } = config;
        let name = server_name(&peer.name, datacenter_name);
        let bulk = PeerClient::new(peer.bulk.clone(), name, (dialer, identity), timings.connect_timeout)?;
        Ok(Self {
            node: peer.node,
            name: peer.name.clone(),
            peer: peer.clone(),
            bulk: Arc::new(bulk),
            channel: Mutex::new((channel_to(peer, config, identity)?, None)),
            files: Mutex::default(),
            lags: Mutex::default(),
            clock: Mutex::default(),
            failing: AtomicBool::new(false),
            is_chosen: watch::Sender::new(true),
            is_followed: AtomicBool::new(false),
        })
    }

    fn channel(&self) -> Channel {
        let mut channel = self.channel.lock();
        channel.1 = Some(0);
        channel.0.clone()
    }

    /// A new channel connects only when it is used. Calls in progress keep the old connection open until they end.
    fn close_if_idle(&self, config: &ReplicationConfig, identity: &Identity) {
        let mut channel = self.channel.lock();
        channel.1 = channel.1.map(|choices| choices + 1);
        if channel.1 > Some(IDLE_CHOICES_MAX)
            && let Ok(unused) = channel_to(&self.peer, config, identity)
        {
            *channel = (unused, None);
        }
    }

    pub fn client(&self) -> ReplicationClient<Channel> {
        replication_client(self.channel())
    }

    pub fn comparison_client(&self) -> ComparisonClient<Channel> {
        comparison_client(self.channel())
    }

    /// The files on the node, as last reported.
    pub fn volumes(&self) -> Vec<NodeVolume> {
        self.files.lock().iter().flat_map(FileList::files).map(|(_, file)| file).collect()
    }

    /// The state of the sibling's file for `volume`. `None` if the sibling has not reported yet, or has no such file.
    pub fn volume(&self, volume: VolumeId) -> Option<NodeVolume> {
        self.files.lock().as_ref()?.file(volume)
    }

    /// The version of its list. `None` if the sibling has not reported yet.
    pub(crate) fn version(&self) -> Option<Version> {
        self.files.lock().as_ref()?.version()
    }

    fn facts(&self) -> NodeFacts {
        self.files.lock().as_ref().map(FileList::facts).unwrap_or_default()
    }

    /// Returns `None` if the changes are known already.
    pub(crate) fn take_changes(&self, changes: Changes, lags: &[ToldLag], now_ms: u64) -> Option<Change> {
        let mut files = self.files.lock();
        let change = match &mut *files {
            Some(files) => files.apply(changes)?,
            None => {
                let mut first = FileList::default();
                first.apply(changes)?;
                *files = Some(first);
                Change { is_any: true, has_grown: false }
            }
        };
        *self.lags.lock() = (lags.to_vec(), now_ms);
        Some(change)
    }

    /// The sibling's changes for a node that has the version `known` of its list.
    pub(crate) fn changes_after(&self, known: Version, now_ms: u64) -> Option<NodeChanges> {
        let changes = self.files.lock().as_ref()?.changes_after(known)?;
        let (lags, arrived_ms) = &*self.lags.lock();
        let lags = if now_ms.saturating_sub(*arrived_ms) <= TOLD_AGE_MS_MAX { lags.clone() } else { Vec::new() };
        Some(changes_message(self.node, &changes, lags))
    }

    pub(crate) fn is_chosen(&self) -> bool {
        *self.is_chosen.borrow()
    }

    /// Waits until this node is to follow the sibling, or the sibling is removed.
    pub(crate) async fn chosen(&self) {
        let _ = self.is_chosen.subscribe().wait_for(|is_chosen| *is_chosen).await;
    }

    /// The sibling's wall clock minus this node's wall clock, in milliseconds. `None` without a fresh reading.
    pub fn clock_offset_ms(&self, now_ms: u64, wall_unix_ms: u64) -> Option<i64> {
        self.clock.lock().offset_ms(now_ms, wall_unix_ms)
    }

    /// Records the response to a long poll, which carried the node's clock `wall`.
    pub(crate) fn responded(&self, now_ms: u64, wall: Timestamp) {
        self.failing.store(false, Ordering::Relaxed);
        self.is_followed.store(true, Ordering::Relaxed);
        if wall > Timestamp::ZERO {
            self.clock.lock().read(now_ms, wall.unix_ms());
        }
    }

    /// Also discards the clock readings, because the node's clock may be reset before it responds again.
    pub(crate) fn not_followed(&self) {
        self.is_followed.store(false, Ordering::Relaxed);
        *self.clock.lock() = ClockOffset::default();
    }

    pub fn failed(&self) {
        self.failing.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_failed_disk(&self) -> bool {
        self.facts().has_failed_disk
    }

    /// The token of the sibling's counts of deletes; 0 if it is not known, or may be outdated.
    pub(crate) fn known_deletes(&self) -> u64 {
        if self.is_failing() { 0 } else { self.facts().deletes_token }
    }

    /// Whether a long poll shows that the sibling can be reached. Of a sibling that is not followed, nothing is known.
    pub(crate) fn is_reached(&self) -> bool {
        self.is_followed.load(Ordering::Relaxed) && !self.is_failing()
    }

    pub fn is_failing(&self) -> bool {
        self.failing.load(Ordering::Relaxed)
    }

    /// Whether the sibling has responded since this node started.
    pub fn is_known(&self) -> bool {
        self.files.lock().is_some()
    }
}

fn channel_to(peer: &PeerNode, config: &ReplicationConfig, identity: &Identity) -> Result<Channel, ReplicationError> {
    let name = server_name(&peer.name, &config.datacenter_name);
    Ok(config.dialer.channel(&peer.grpc, identity, &name, &config.timings)?)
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
        for sibling in known.values() {
            // The worker of a removed node must wake to end. For the others, the next choice counts.
            sibling
                .is_chosen
                .send_if_modified(|is_chosen| !self.includes(sibling) && !std::mem::replace(is_chosen, true));
        }
        Ok(added)
    }

    fn all(&self) -> Arc<ById> {
        Arc::clone(&self.0.read())
    }

    pub fn is_empty(&self) -> bool {
        self.0.read().is_empty()
    }

    /// Whether the datacenter is so large that a node follows only some siblings.
    pub(crate) fn are_many(&self) -> bool {
        self.0.read().len() >= DIRECT_NODES_MAX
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

impl Peers {
    /// Chooses the siblings that this node follows.
    pub(crate) fn choose_followed(&self) {
        let (own, registered) = (self.local.node(), self.local.control.nodes());
        // The lock keeps a removed sibling from being left out after `set` has woken its worker.
        let siblings = self.siblings.0.read();
        let boots: BTreeMap<NodeId, u64> = registered.iter().map(|node| (node.id, node.boot_counter)).collect();
        // After a restart, the list of a node may not have been passed on yet.
        let is_current = |sibling: &Sibling| {
            sibling
                .version()
                .is_some_and(|version| boots.get(&sibling.node).is_none_or(|boot| version.boot_counter >= *boot))
        };
        let in_doubt = siblings.values().filter(|sibling| sibling.is_failing() || !is_current(sibling));
        let in_doubt: BTreeSet<NodeId> = in_doubt.map(|sibling| sibling.node).collect();
        let mut nodes: Vec<NodeId> = siblings.keys().copied().chain([own]).collect();
        nodes.sort_unstable();
        let chosen = followed(&nodes, own, &in_doubt);
        for sibling in siblings.values() {
            let is_chosen = chosen.contains(&sibling.node);
            sibling.is_chosen.send_if_modified(|before| std::mem::replace(before, is_chosen) != is_chosen);
            if !is_chosen {
                sibling.close_if_idle(&self.local.config, &self.identity);
            }
        }
    }
}
