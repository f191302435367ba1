//! The other datacenters as this node sees them. Each is a source, from which this node pulls logs and volumes. This
//! module keeps the links to the nodes of each source, and the state of the replication from that source.
//!
//! Every call to a peer updates the state of the link to that peer. So a peer that has recovered is no longer shown as
//! offline. Nothing here is durable: the applied log positions (cursors) are stored in the partitions, mirrors in the
//! volume files, and progress reports in the datacenter's control group.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use meridian_env::{Backoff, HybridClock};
use meridian_replicas::PeerClient;
use meridian_replicator::{DataWatermark, RangeSize, RelayChoice, StreamState};
use meridian_topology::{Group, Member, partition_groups};
use meridian_types::{DatacenterId, DatacenterName, FileGeneration, NodeId, PartitionId, Timestamp, VolumeId};
use meridian_volume::DamagedRange;
use meridian_wire::comparison::comparison_client::ComparisonClient;
use meridian_wire::replication::replication_client::ReplicationClient;
use meridian_wire::tls::{Identity, server_name};
use meridian_wire::{Dialer, LinkTimings, comparison_client, replication_client};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::config::{PeerDatacenter, PeerNode, ReplicationLimits};
use crate::error::ReplicationError;
use crate::peers::MirrorRelay;
use crate::peers::link_limits::{LinkBudget, LinkRate};
use crate::peers::relay::KnownVolumes;

/// How long a node that has failed is avoided while the others refuse. An election ends sooner.
const AVOIDANCE_MAX: Duration = Duration::from_secs(15);

/// Even an idle datacenter advances its closed timestamps several times within this time. A node that has nothing new
/// for so long may be cut off from its siblings, or have a stalled disk. The lanes then turn to another node.
pub(crate) const STANDSTILL_MAX: Duration = Duration::from_secs(9);

/// One node of another datacenter.
pub struct Link {
    pub node: NodeId,
    pub peer: PeerNode,
    channel: Channel,
    /// For reads on behalf of waiting clients.
    pub bulk: Arc<PeerClient>,
    /// Separate connections for mirror fetches. A fetch may wait at the remote node, and must not delay client reads.
    pub mirrors: Arc<PeerClient>,
    /// When the last call ended, if it got no response. The other nodes are tried first.
    failed_at: Mutex<Option<Instant>>,
    /// The token of the node's counts of deletes in its datacenter's last list of volumes; 0 if that had none.
    pub(crate) deletes_token: AtomicU64,
}

impl Link {
    pub fn client(&self) -> ReplicationClient<Channel> {
        replication_client(self.channel.clone())
    }

    pub fn comparison_client(&self) -> ComparisonClient<Channel> {
        comparison_client(self.channel.clone())
    }

    pub fn responded(&self) {
        *self.failed_at.lock() = None;
    }

    fn is_failing(&self) -> bool {
        self.failed_at.lock().is_some()
    }
}

/// Another datacenter: the links to it, and its state.
pub struct Source {
    /// The datacenter as it was configured when this `Source` was created. Its nodes may have changed since.
    pub peer: PeerDatacenter,
    nodes: RwLock<Arc<SourceNodes>>,
    dialing: Dialing,
    preferred: AtomicUsize,

    pub facts: Mutex<SourceFacts>,
    pub budget: LinkBudget,
    pub rate: LinkRate,
    pub fetches: MirrorFetches,
    /// Incremented when a change of `facts` may have moved a watermark.
    moved: watch::Sender<u64>,
    /// Wakes the mirror fetches that are in back-off.
    retry: Notify,
    /// The duration of the last successful status request to the source; `u32::MAX` before the first one.
    pub round_trip_ms: AtomicU32,
    /// Decides whether the source's log and volumes are pulled directly or through a relay.
    pub choice: Mutex<RelayChoice>,
    /// The relay from which mirrors are fetched while the source does not respond.
    mirror_relay: RwLock<Option<Arc<MirrorRelay>>>,
    /// The last list of volumes that the source sent. This node relays the list to datacenters that can't reach the
    /// source.
    pub known_volumes: Mutex<KnownVolumes>,
}

/// What the fetches of all mirrors of a source share.
pub struct MirrorFetches {
    /// The size of the ranges that mirrors request.
    pub range_size: Mutex<RangeSize>,
    /// Limits the number of mirror requests that wait at the source for bytes that are not written yet.
    pub waits: Semaphore,
    /// Held by the filling mirror that is fetching.
    pub filling_turn: tokio::sync::Mutex<()>,
}

/// The nodes of a source, at least one.
struct SourceNodes {
    links: Vec<Arc<Link>>,
    /// The replicas of each partition in the source datacenter.
    groups: Vec<Group>,
    /// For each partition, the number of pulls that were refused because the partition's replicas have moved. This
    /// number selects the next node to try.
    refusals: Mutex<BTreeMap<PartitionId, usize>>,
}

/// The settings that are needed to connect to a node of the source.
struct Dialing {
    identity: Identity,
    dialer: Dialer,
    timings: LinkTimings,
}

impl Dialing {
    fn link(&self, datacenter: &DatacenterName, peer: &PeerNode) -> Result<Link, ReplicationError> {
        let Self { identity, dialer, timings } = self;
        let name = server_name(&peer.name, datacenter);
        let channel = dialer.channel(&peer.grpc, identity, &name, timings)?;
        let bulk = || PeerClient::new(peer.bulk.clone(), name.clone(), (dialer, identity), timings.connect_timeout);
        Ok(Link {
            node: peer.node,
            peer: peer.clone(),
            channel,
            bulk: Arc::new(bulk()?),
            mirrors: Arc::new(bulk()?),
            failed_at: Mutex::default(),
            deletes_token: AtomicU64::new(0),
        })
    }
}

/// What this node knows about a source now.
#[derive(Default)]
pub struct SourceFacts {
    pub watermark: DataWatermark,
    pub streams: BTreeMap<PartitionId, StreamState>,
    /// For each partition, the sequence number of the last log entry, as reported by the source.
    pub heads: BTreeMap<PartitionId, u64>,
    /// These two fields record whether the last call on each lane got a response.
    pub metadata_lane: LaneState,
    pub blob_lane: LaneState,
    pub clock: ClockOffset,
    /// Volumes whose next range could not be fetched, with the reason. Such a range is parked: it is shown to
    /// operators, and its fetch is retried (ask-replicas-before-parking).
    pub parked: BTreeMap<VolumeId, String>,
    /// For each mirror, the start of the range that was parked because its fetch failed. The offset is kept here
    /// because the next fetch may run in another task.
    pub parked_from: BTreeMap<VolumeId, u64>,
    /// The mirrors that are parked because they are longer than their volumes.
    pub longer: BTreeMap<VolumeId, FileGeneration>,
    /// The damaged ranges of the mirrors on this node. These ranges are parked.
    pub damaged: BTreeMap<VolumeId, Vec<Range<u64>>>,
    /// How many times mirrors of the source have been moved to this node (`Mirroring::mirror_moves`). The count is
    /// updated only when `watermark` processes a complete list of the source's volumes.
    pub mirror_moves: u64,
    /// The primary of each volume at the source.
    pub primaries: BTreeMap<VolumeId, NodeId>,
    /// Volumes whose fetch is in back-off.
    pub retrying: BTreeMap<VolumeId, String>,
    /// The datacenter that relayed the last log entries. `None` if they came from the source itself.
    pub through: Option<DatacenterId>,
}

impl SourceFacts {
    /// Records that a mirror is durable up to the offset `have`, and unparks the range that was parked because its
    /// fetch failed. A damaged range before `have` stays parked. A range also stays parked if the source has lost
    /// committed bytes (closed-before-watermark).
    pub fn fetched(&mut self, volume: VolumeId, generation: FileGeneration, have: u64) {
        self.watermark.have(volume, generation, have);
        self.nothing_fails(volume, generation);
    }

    /// Clears the fetch errors of a mirror. Called when the failed range has arrived or is no longer needed.
    pub fn nothing_fails(&mut self, volume: VolumeId, generation: FileGeneration) {
        self.retrying.remove(&volume);
        if let Some(from) = self.parked_from.remove(&volume) {
            self.parked.remove(&volume);
            self.watermark.unpark(volume, generation, from..u64::MAX);
        }
    }

    /// Unparks the mirrors that were longer than their volumes. A rebuilt datacenter takes them back.
    pub fn source_is_empty(&mut self) {
        for (volume, generation) in std::mem::take(&mut self.longer) {
            self.watermark.unpark(volume, generation, 0..u64::MAX);
            self.parked.remove(&volume);
        }
    }

    /// Parks the damaged ranges of a mirror, and unparks those that are repaired or deleted (closed-before-watermark).
    pub fn set_damaged(&mut self, volume: VolumeId, generation: FileGeneration, damaged: &[DamagedRange]) {
        let now: Vec<Range<u64>> = damaged.iter().map(|range| range.offset..range.offset + range.length).collect();
        for range in &now {
            self.watermark.park(volume, generation, range.clone());
        }
        let before = self.damaged.remove(&volume).unwrap_or_default();
        for range in before.iter().filter(|range| !now.contains(range)) {
            self.watermark.unpark(volume, generation, range.clone());
        }
        if let Some(first) = now.first() {
            self.parked.insert(volume, format!("the mirror is damaged at {}", first.start));
            self.damaged.insert(volume, now);
        } else if !before.is_empty() && !self.parked_from.contains_key(&volume) {
            self.parked.remove(&volume);
        }
    }

    /// Clears the state of a mirror that is on another node, or not in this datacenter.
    pub fn left(&mut self, volume: VolumeId) {
        self.damaged.remove(&volume);
        self.retrying.remove(&volume);
        self.parked.remove(&volume);
        self.parked_from.remove(&volume);
    }
}

/// Computes the offset between the source's wall clock and this node's wall clock. Each reading measures the source's
/// wall clock against this node's monotonic clock, so the readings do not depend on this node's wall clock. So if this
/// node's wall clock jumps, the computed offset shows the jump at once.
///
/// The transit time of a response makes the source's clock appear to be behind, never ahead. So the greatest reading of
/// the last minute is the most accurate. With a smaller reading from a slow link, the replication lag would appear
/// smaller than it is.
#[derive(Debug, Default)]
pub struct ClockOffset {
    /// The time of each reading, and how far the source's wall clock was ahead of our monotonic one, in milliseconds.
    readings: VecDeque<(u64, i64)>,
}

/// How long a reading is used, and how many are kept.
const CLOCK_READING_AGE_MS_MAX: u64 = 60_000;
const CLOCK_READINGS_MAX: usize = 64;

impl ClockOffset {
    /// Records a reading. `now_ms` is the time of this node's monotonic clock, and `source_unix_ms` is the time of the
    /// source's wall clock.
    pub fn read(&mut self, now_ms: u64, source_unix_ms: u64) {
        while self.readings.front().is_some_and(|(at, _)| !is_fresh(*at, now_ms))
            || self.readings.len() >= CLOCK_READINGS_MAX
        {
            self.readings.pop_front();
        }
        self.readings.push_back((now_ms, source_unix_ms as i64 - now_ms as i64));
    }

    /// The source's wall clock minus ours, in milliseconds; None without a fresh reading.
    pub fn offset_ms(&self, now_ms: u64, wall_unix_ms: u64) -> Option<i64> {
        let fresh = self.readings.iter().filter(|(at, _)| is_fresh(*at, now_ms));
        fresh.map(|(_, above)| above + now_ms as i64 - wall_unix_ms as i64).max()
    }
}

fn is_fresh(at_ms: u64, now_ms: u64) -> bool {
    now_ms.saturating_sub(at_ms) <= CLOCK_READING_AGE_MS_MAX
}

/// The state of one lane of a link.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum LaneState {
    #[default]
    Untried,
    Responding,
    Failing {
        reason: String,
    },
}

impl Source {
    /// # Errors
    /// An address or a name in the configuration is not valid.
    pub fn new(
        peer: PeerDatacenter,
        identity: &Identity,
        (dialer, timings): (&Dialer, &LinkTimings),
        limits: &ReplicationLimits,
        clock: Arc<HybridClock>,
        committed: Timestamp,
        partitions: u16,
    ) -> Result<Self, ReplicationError> {
        let dialing = Dialing { identity: identity.clone(), dialer: dialer.clone(), timings: *timings };
        let link = |node| dialing.link(&peer.name, node).map(Arc::new);
        let links = peer.nodes.iter().map(link).collect::<Result<Vec<_>, ReplicationError>>()?;
        let member = |node: &PeerNode| Member { node: node.node, rack: node.rack.clone() };
        let groups = partition_groups(&peer.nodes.iter().map(member).collect::<Vec<_>>(), partitions, 1);
        let facts = SourceFacts { watermark: DataWatermark::new(committed), ..SourceFacts::default() };
        Ok(Self {
            peer,
            nodes: RwLock::new(Arc::new(SourceNodes { links, groups, refusals: Mutex::default() })),
            dialing,
            preferred: AtomicUsize::new(0),

            facts: Mutex::new(facts),
            budget: LinkBudget::new(limits.link_bytes_max),
            rate: LinkRate::new(clock, limits.link_bytes_per_second_max),
            fetches: MirrorFetches {
                range_size: Mutex::new(RangeSize::new(limits.mirror_bytes_max)),
                waits: Semaphore::new(limits.mirror_waits_max),
                filling_turn: tokio::sync::Mutex::new(()),
            },
            moved: watch::Sender::new(0),
            retry: Notify::new(),
            round_trip_ms: AtomicU32::new(u32::MAX),
            choice: Mutex::default(),
            mirror_relay: RwLock::default(),
            known_volumes: Mutex::default(),
        })
    }

    pub fn id(&self) -> DatacenterId {
        self.peer.id
    }

    /// Replaces the source's nodes and the replica sets of its partitions. Links to nodes that stay are kept.
    ///
    /// # Errors
    /// An address or a name is not valid. The nodes are then unchanged.
    pub fn set_nodes(&self, nodes: &[PeerNode], groups: Vec<Group>) -> Result<(), ReplicationError> {
        let known = self.nodes();
        let link = |node: &PeerNode| match known.links.iter().find(|link| link.peer == *node) {
            Some(link) => Ok(Arc::clone(link)),
            None => self.dialing.link(&self.peer.name, node).map(Arc::new),
        };
        let links = nodes.iter().map(link).collect::<Result<Vec<_>, ReplicationError>>()?;
        if !links.is_empty() {
            *self.nodes.write() = Arc::new(SourceNodes { links, groups, refusals: Mutex::default() });
        }
        Ok(())
    }

    fn nodes(&self) -> Arc<SourceNodes> {
        Arc::clone(&self.nodes.read())
    }

    pub fn node_name(&self, node: NodeId) -> Option<String> {
        self.nodes().links.iter().find(|link| link.node == node).map(|link| link.peer.name.to_string())
    }

    /// Why a call to `node` of the source failed. If the remote message contains the words `this node`, they are
    /// replaced with the name of `node`.
    pub fn reason_of(&self, node: NodeId, status: &tonic::Status) -> String {
        let reason = crate::error::reason_of(status);
        self.node_name(node).map_or_else(|| reason.clone(), |name| reason.replace("this node", &name))
    }

    /// The link to the preferred node. If that link is failing, returns a link that is not failing, if there is one.
    /// `prefer_another` changes the preferred node.
    pub fn link(&self) -> Arc<Link> {
        let mut links = self.links_in_turn().into_iter();
        let first = links.next().expect("a datacenter has a node");
        if !first.is_failing() {
            return first;
        }
        links.find(|link| !link.is_failing()).unwrap_or(first)
    }

    /// All nodes, the preferred one first.
    pub fn links_in_turn(&self) -> Vec<Arc<Link>> {
        let mut links = self.nodes().links.clone();
        let first = self.preferred.load(Ordering::Relaxed) % links.len();
        links.rotate_left(first);
        links
    }

    /// The link to `node`, or the preferred link if the source has no such node.
    pub fn link_of(&self, node: NodeId) -> Arc<Link> {
        let found = self.nodes().links.iter().find(|link| link.node == node).cloned();
        found.unwrap_or_else(|| self.link())
    }

    /// The link to `node` if `failures` is 0. Each failure selects the next of the other nodes, because any of them may
    /// have a replica.
    pub fn link_of_or_another(&self, node: NodeId, failures: usize) -> Arc<Link> {
        let nodes = self.nodes();
        let others = nodes.links.iter().filter(|link| link.node != node).cloned();
        let mut in_order: Vec<Arc<Link>> = std::iter::once(self.link_of(node)).chain(others).collect();
        in_order.swap_remove(failures % in_order.len())
    }

    /// The node to pull a partition's log from. This is the preferred node if it has a replica, and otherwise another
    /// node with a replica. After a refusal, all nodes are tried in turn until one serves the partition.
    pub fn link_for(&self, partition: PartitionId) -> Arc<Link> {
        let nodes = self.nodes();
        let Some(group) = Group::of(&nodes.groups, partition) else {
            return self.link(); // every node has the catalog
        };
        if let Some(refusals) = nodes.refusals.lock().get(&partition) {
            let first = refusals % nodes.links.len();
            let mut in_turn = nodes.links[first..].iter().chain(&nodes.links[..first]);
            return Arc::clone(in_turn.find(|link| !link.is_failing()).unwrap_or(&nodes.links[first]));
        }
        let holders = self.links_in_turn().into_iter();
        let mut holders = holders.filter(|link| group.replicas.contains(&link.node));
        let Some(first) = holders.next() else { return self.link() };
        if !first.is_failing() {
            return first;
        }
        holders.find(|link| !link.is_failing()).unwrap_or(first)
    }

    pub fn client(&self) -> ReplicationClient<Channel> {
        self.link().client()
    }

    /// Records that a node does not serve the partition, or no longer advances it. The next pull goes to another node.
    pub fn not_served(&self, partition: PartitionId) {
        // All nodes that serve the partition may have failed once. Only a call can show that they are back.
        for link in &self.nodes().links {
            link.failed_at.lock().take_if(|at| at.elapsed() >= AVOIDANCE_MAX);
        }
        if partition.is_catalog() {
            self.prefer_another();
        } else {
            *self.nodes().refusals.lock().entry(partition).or_default() += 1;
        }
    }

    fn prefer_another(&self) {
        self.preferred.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that a call to `node` got no response. When no node of the source responds, another datacenter relays
    /// the source's data (any-member-relays).
    pub fn failed(&self, node: NodeId) {
        let nodes = self.nodes();
        if let Some(link) = nodes.links.iter().find(|link| link.node == node) {
            *link.failed_at.lock() = Some(Instant::now());
        }
        if nodes.links.iter().all(|link| link.is_failing()) {
            self.choice.lock().origin_silent();
        }
        self.prefer_another();
    }

    /// Records that a call to a node got a response.
    pub fn responded(&self, link: &Link) {
        link.responded();
        self.choice.lock().origin_responded();
    }

    /// Whether the source responds directly, without a relay. This is known from the long poll of the blob lane,
    /// because every node always has such a poll in flight.
    pub fn responds(&self) -> bool {
        !self.choice.lock().is_silent() && self.facts.lock().blob_lane == LaneState::Responding
    }

    /// Whether calls to all nodes of the source have failed, and no call has succeeded since.
    pub fn is_silent(&self) -> bool {
        self.choice.lock().is_silent()
    }

    /// Sets the relay from which mirrors are fetched. With `None`, they are fetched from the source itself. If the
    /// relay changes, fetches in back-off are retried at once.
    pub fn set_mirror_relay(&self, relay: Option<MirrorRelay>) {
        let before = std::mem::replace(&mut *self.mirror_relay.write(), relay.map(Arc::new));
        let through = |relay: &Option<Arc<MirrorRelay>>| relay.as_ref().map(|relay| relay.through.id());
        if through(&before) != through(&self.mirror_relay.read()) {
            self.retry_now();
        }
    }

    /// The datacenter that mirrors are fetched from, if it is not the source itself.
    pub fn mirror_relay(&self) -> Option<Arc<MirrorRelay>> {
        self.mirror_relay.read().clone()
    }

    /// Changes the facts and wakes the callers that wait for a watermark.
    pub fn update<R>(&self, change: impl FnOnce(&mut SourceFacts) -> R) -> R {
        let result = change(&mut self.facts.lock());
        self.moved.send_modify(|version| *version += 1);
        result
    }

    /// Pauses the fetch of a mirror after a failure; `retry_now` ends the pause.
    pub async fn pause(&self, backoff: &mut Backoff) {
        tokio::select! {
            () = backoff.pause() => {}
            () = self.retry.notified() => {}
        }
    }

    pub fn retry_now(&self) {
        self.retry.notify_waiters();
    }

    pub fn moved(&self) -> watch::Receiver<u64> {
        self.moved.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use meridian_replicator::{RegistryReport, VolumeReport};

    use super::*;

    /// New bytes arrive at the end of a mirror that is damaged in the middle. The data watermark must not advance until
    /// the damage is repaired (closed-before-watermark).
    #[test]
    fn a_mirror_stays_incomplete_after_damage_despite_later_data() {
        let (volume, generation) = (VolumeId::from_raw(0x101).unwrap(), FileGeneration(1));
        let at = Timestamp::from_raw;
        let mut facts = SourceFacts::default();
        let report = |facts: &mut SourceFacts, committed, closed| {
            let closed = at(closed);
            let volume = VolumeReport { volume, generation, committed, closed, sealed: false, mirrored_here: true };
            facts.watermark.set_meta(closed);
            facts.watermark.report(&RegistryReport { registry_closed: closed, volumes: vec![volume] });
        };
        report(&mut facts, 1000, 10);
        facts.fetched(volume, generation, 1000);
        assert_eq!(facts.watermark.value(), at(10));
        facts.watermark.park(volume, generation, 300..400);
        facts.parked.insert(volume, "the mirror is damaged at 300".to_owned());
        report(&mut facts, 2000, 20);
        facts.fetched(volume, generation, 2000);
        assert_eq!((facts.watermark.value(), facts.parked.len()), (at(10), 1));
        // A range that was parked after a failed fetch is unparked when it arrives. The damaged range stays parked.
        facts.watermark.park(volume, generation, 2000..3000);
        facts.parked_from.insert(volume, 2000);
        report(&mut facts, 3000, 30);
        facts.fetched(volume, generation, 3000);
        assert_eq!(facts.watermark.value(), at(10));
        facts.watermark.unpark(volume, generation, 300..400);
        assert_eq!(facts.watermark.value(), at(30));
    }

    #[test]
    fn fetch_errors_are_cleared_by_a_successful_fetch_a_seal_or_a_move_of_the_mirror() {
        let volume = VolumeId::from_raw(0x101).unwrap();
        let generation = FileGeneration(0);
        let failing = || {
            let mut facts = SourceFacts::default();
            facts.watermark.park(volume, generation, 300..400);
            facts.parked.insert(volume, "its bytes are wrong".to_owned());
            facts.parked_from.insert(volume, 300);
            facts.retrying.insert(volume, "its bytes are wrong".to_owned());
            facts
        };
        // In the `sealed` case, the volume was sealed at the mirror's length. The range that could not be fetched is
        // then not part of the volume.
        let (mut fetched, mut sealed, mut moved) = (failing(), failing(), failing());
        fetched.fetched(volume, generation, 400);
        sealed.nothing_fails(volume, generation);
        moved.left(volume);
        for facts in [&fetched, &sealed, &moved] {
            assert!(facts.parked.is_empty() && facts.parked_from.is_empty() && facts.retrying.is_empty());
        }
        assert_eq!((fetched.watermark.parked().count(), sealed.watermark.parked().count()), (0, 0));
    }

    #[test]
    fn a_mirror_that_was_longer_than_its_volume_is_unparked_by_a_rebuild() {
        let (volume, generation) = (VolumeId::from_raw(0x101).unwrap(), FileGeneration::default());
        let mut facts = SourceFacts { longer: [(volume, generation)].into(), ..SourceFacts::default() };
        facts.watermark.park(volume, generation, 0..400);
        facts.parked.insert(volume, "it went back in time".to_owned());
        facts.source_is_empty();
        assert_eq!((facts.watermark.parked().count(), facts.parked.len()), (0, 0));
    }

    #[test]
    fn late_replies_do_not_distort_the_clock_offset() {
        let mut clock = ClockOffset::default();
        clock.read(1_000, 501_000); // the source is 500 s above our monotonic clock
        clock.read(13_000, 501_000); // the same, 12 s in transit
        assert_eq!(clock.offset_ms(13_000, 513_000), Some(0));
    }

    #[test]
    fn a_jump_of_the_local_clock_is_visible_immediately_and_readings_expire() {
        let mut clock = ClockOffset::default();
        clock.read(1_000, 501_000);
        assert_eq!(clock.offset_ms(2_000, 502_000 + 57_000), Some(-57_000));
        assert_eq!(clock.offset_ms(1_001 + CLOCK_READING_AGE_MS_MAX, 502_000), None);
    }
}
