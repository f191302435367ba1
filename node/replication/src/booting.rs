//! Before a booting node starts any raft group, it queries other nodes. Each of them reports its clock
//! (stamps-below-durable-bound) and the last boot that it remembers for the booting node (rollback-detected).
//!
//! A booting node can't detect two faults by itself. The first is a wrong wall clock: a running node checks its wall
//! clock against its monotonic clock, but a booting node has no earlier readings to compare. The second is a disk that
//! was restored to an earlier state. So a booting node queries other nodes, for a limited time. A node responds to
//! these queries as soon as its port is open, even while it is still booting. Otherwise nodes that start at the same
//! time would wait for each other.
//!
//! Invariants: the wait is limited, and a datacenter serves clients even if all its peers are unreachable;
//! `ClockGuard::check_peers` evaluates the peers' clocks, both at boot and while the node runs.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use meridian_control::{DatacenterMap, RememberedBoot};
use meridian_env::HybridClock;
use meridian_replicator::PEERS_TO_JUDGE_MIN;
use meridian_topology::DiskState;
use meridian_types::{DatacenterId, DatacenterName, Incarnation, NodeId, Timestamp};
use meridian_wire::replication::{BootReply, BootRequest};
use meridian_wire::tls::{Identity, server_name};
use meridian_wire::{call, is_forgotten, replication_client};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::config::{PeerNode, ReplicationConfig};
use crate::error::ReplicationError;
use crate::peers::hear_site_time;

/// The longest that a boot waits for other nodes.
const QUERY_WAIT_MAX: Duration = Duration::from_secs(3);
/// A slower response is not used to compare clocks. A reading of a peer's clock is wrong by at most half of this time.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(600);
/// The pause before a node that did not respond is queried again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// What a booting node has learned from others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerReports {
    /// The number of nodes and datacenters whose clocks are known.
    pub clocks: usize,
    /// The number of other datacenters that have responded. A node with an unused (new or replaced) disk remembers
    /// nothing about this datacenter. So `remembering_datacenters` counts only the datacenters in which a responding
    /// node has a used disk.
    pub datacenters: usize,
    pub remembering_datacenters: usize,
    /// This node's latest boot, as remembered by the peers. It includes the incarnation of this datacenter's logs at
    /// that boot.
    pub remembered: Option<RememberedBoot>,
    /// The latest incarnation of this datacenter's logs that any node of this datacenter has reported to a peer.
    pub incarnation: Incarnation,
    /// The latest time through which another datacenter has applied a log of this datacenter.
    pub applied_through: Timestamp,
    /// Another node of this datacenter remembers a boot of this node.
    pub is_remembered_here: bool,
    /// Another datacenter remembers a boot of this node.
    pub is_remembered_elsewhere: bool,
    /// The disk state of each sibling that has responded.
    pub siblings: BTreeMap<NodeId, DiskState>,
    /// After a datacenter has lost all its disks, it starts again from an empty state (a bootstrap), and its logs get a
    /// new incarnation. `bootstraps` holds the new incarnation for each sibling that reports such a bootstrap.
    /// `map_versions` holds the version of the cluster map that each sibling knows, or 0 for a sibling without a
    /// cluster map.
    pub bootstraps: BTreeMap<NodeId, Incarnation>,
    pub map_versions: BTreeMap<NodeId, u64>,
    /// The newest cluster map of this datacenter that any responding node has.
    pub map: Option<DatacenterMap>,
    /// The control group of this datacenter has committed a cluster map.
    pub has_committed_map: bool,
    /// The number of other nodes of this datacenter that refuse this node's certificate.
    pub refusals: usize,
    /// Another node reports that this node was removed from its datacenter.
    pub is_removed: bool,
}

impl PeerReports {
    /// Returns the boot that the peers remember, if it proves that this node's disk was replaced or was restored to an
    /// earlier state (rollback-detected). The boot counter is incremented on disk before it is sent to any peer. So a
    /// peer can remember a counter at or above `boot_counter` only if the disk has lost an increment.
    pub fn went_back(&self, boot_counter: u64, disk: DiskState) -> Option<RememberedBoot> {
        self.remembered.filter(|remembered| disk == DiskState::Unused || remembered.boot_counter >= boot_counter)
    }

    /// Adds the results of an earlier round of queries. They remain valid even if the nodes that sent them no longer
    /// respond.
    pub fn add_earlier(&mut self, earlier: &PeerReports) {
        self.incarnation = self.incarnation.max(earlier.incarnation);
        self.applied_through = self.applied_through.max(earlier.applied_through);
        self.is_remembered_elsewhere |= earlier.is_remembered_elsewhere;
        earlier.remembered.into_iter().for_each(|boot| self.remember(boot));
    }

    fn remember(&mut self, boot: RememberedBoot) {
        let known = self.remembered.get_or_insert(boot);
        known.boot_counter = known.boot_counter.max(boot.boot_counter);
        known.incarnation = known.incarnation.max(boot.incarnation);
    }

    /// Keeps the encoded cluster map if it is the newest so far. Returns its version, or 0 if it is not usable.
    fn take_map(&mut self, own: DatacenterId, bytes: &[u8]) -> u64 {
        if bytes.is_empty() {
            return 0;
        }
        match DatacenterMap::decode(bytes) {
            Ok(map) if map.datacenter == own => {
                let version = map.version;
                if self.map.as_ref().is_none_or(|known| known.version < version) {
                    self.map = Some(map);
                }
                version
            }
            Ok(_) => 0,
            Err(error) => {
                tracing::error!(%error, "a cluster map can't be read");
                0
            }
        }
    }

    fn take_sibling(&mut self, node: NodeId, reply: &BootReply, map_version: u64) {
        let disk = if reply.unused_disk { DiskState::Unused } else { DiskState::Intact };
        self.siblings.insert(node, disk);
        self.map_versions.insert(node, map_version);
        self.is_remembered_here |= reply.remembered_boot_counter > 0;
        self.has_committed_map |= reply.committed_map;
        if reply.bootstrapped_again > 0 {
            self.bootstraps.insert(node, Incarnation(reply.bootstrapped_again));
        }
    }

    fn take_datacenter(&mut self, replies: &[BootReply]) {
        self.datacenters += 1;
        self.is_remembered_elsewhere |= replies.iter().any(|reply| reply.remembered_boot_counter > 0);
        self.remembering_datacenters += usize::from(replies.iter().any(|reply| !reply.unused_disk));
    }

    pub(crate) fn add(&mut self, reply: &BootReply) {
        self.applied_through = self.applied_through.max(Timestamp::from_raw(reply.applied_through));
        self.incarnation = self.incarnation.max(Incarnation(reply.datacenter_incarnation));
        let boot_counter = reply.remembered_boot_counter;
        let incarnation = Incarnation(reply.remembered_incarnation);
        if boot_counter > 0 {
            self.remember(RememberedBoot { boot_counter, incarnation });
        }
    }
}

/// Queries every other datacenter and every other node of this one, for at most `QUERY_WAIT_MAX`. Compares `clock` with
/// their clocks. If most of those clocks disagree with `clock`, this node issues no stamps until the clocks agree
/// again. `disk` is the state of this node's disk.
///
/// # Errors
/// The configuration of a peer is not usable. A peer that does not respond is not an error.
pub async fn query_peers(
    config: &ReplicationConfig,
    identity: &Identity,
    clock: &HybridClock,
    disk: DiskState,
) -> Result<PeerReports, ReplicationError> {
    let until = Instant::now() + QUERY_WAIT_MAX;
    clock.set_alone(config.peers.is_empty());
    let slow = Mutex::default();
    let caller = (config, identity, clock, disk);
    let mut requests = FuturesUnordered::new();
    for peer in &config.peers {
        requests.push(query_peer(caller, &peer.name, &peer.nodes, None, &slow));
    }
    for sibling in &config.siblings {
        let nodes = std::slice::from_ref(sibling);
        requests.push(query_peer(caller, &config.datacenter_name, nodes, Some(sibling.node), &slow));
    }
    let (mut reports, mut siblings_ms, mut others_ms) = (PeerReports::default(), Vec::new(), Vec::new());
    // Use the responses that arrive within the time limit, and cancel the remaining requests.
    while let Ok(Some(outcome)) = tokio::time::timeout_at(until, requests.next()).await {
        let Response { replies, offset_ms, sibling } = match outcome? {
            QueryOutcome::Response(response) => *response,
            QueryOutcome::Refused => {
                reports.refusals += 1;
                continue;
            }
            QueryOutcome::Removed => {
                reports.is_removed = true;
                continue;
            }
            QueryOutcome::Forgotten => continue,
        };
        let mut map_version = 0;
        for reply in &replies {
            if sibling.is_none() || config.peers.is_empty() {
                clock.confirm(Timestamp::from_raw(reply.wall));
            }
            if sibling.is_some() {
                hear_site_time(clock, reply.wall, reply.site_time);
            }
            reports.add(reply);
            map_version = map_version.max(reports.take_map(config.local.datacenter, &reply.cluster_map));
        }
        match (sibling, replies.first()) {
            (Some(node), Some(reply)) => reports.take_sibling(node, reply, map_version),
            _ => reports.take_datacenter(&replies),
        }
        if sibling.is_some() { &mut siblings_ms } else { &mut others_ms }.push(offset_ms);
    }
    reports.add_earlier(&slow.lock());
    reports.clocks = siblings_ms.len() + others_ms.len();
    if config.peers.is_empty() && config.siblings.is_empty() {
        clock.confirm(clock.shown());
    }
    if let Some(error) = clock.check_peers(&siblings_ms, &others_ms).err().or_else(|| clock.refusal()) {
        tracing::error!(%error, "this node's clock is wrong at startup; writes are refused until it is right");
    } else if reports.clocks < PEERS_TO_JUDGE_MIN && config.peers.len() + config.siblings.len() >= PEERS_TO_JUDGE_MIN {
        tracing::warn!(responded = reports.clocks, "too few nodes respond to compare this node's clock with theirs");
    }
    Ok(reports)
}

/// Another node's response to a request of this node.
enum QueryOutcome {
    Response(Box<Response>),
    /// The other node refuses this node's certificate.
    Refused,
    /// The other node reports that this node was removed.
    Removed,
    /// The other node reports that this node's datacenter was declared lost.
    Forgotten,
}

/// What another node has sent.
struct Response {
    /// The first reply is from the node that responded first.
    replies: Vec<BootReply>,
    /// The clock of the node that responded first, minus this node's clock.
    offset_ms: i64,
    /// Set if the node is in the same datacenter.
    sibling: Option<NodeId>,
}

/// Queries `nodes` until one replies. If this node's disk is unused, also queries each remaining node once.
/// There are two reasons: a remaining node may remember a later boot than the first node does, and every node must
/// learn that a disk was lost. A reply that takes too long is added to `slow`, and the node is queried again.
async fn query_peer(
    (config, identity, clock, disk): (&ReplicationConfig, &Identity, &HybridClock, DiskState),
    datacenter: &DatacenterName,
    nodes: &[PeerNode],
    sibling: Option<NodeId>,
    slow: &Mutex<PeerReports>,
) -> Result<QueryOutcome, ReplicationError> {
    let channels = nodes.iter().map(|node| {
        let name = server_name(&node.name, datacenter);
        config.dialer.channel(&node.grpc, identity, &name, &config.timings)
    });
    let channels = channels.collect::<Result<Vec<_>, _>>()?;
    let channels = &channels;
    // Each node is retried by itself. Over a long link, a first request is slow because its connection is being made,
    // so trying the nodes in turn could use up the whole wait.
    let query = |index: usize| async move {
        tokio::time::sleep(RETRY_PAUSE * index as u32).await;
        loop {
            let (requested_at, began) = (clock.shown(), Instant::now());
            let (caller, unused_disk) = (config.local.caller(), disk == DiskState::Unused);
            let request = BootRequest { caller, unused_disk };
            match boot(&channels[index], request.clone(), QUERY_WAIT_MAX).await {
                Ok(reply) if began.elapsed() > ROUND_TRIP_MAX => {
                    // A node with an empty disk must not act before it also has the cluster map and all replies.
                    if !unused_disk {
                        let mut slow = slow.lock();
                        slow.add(&reply);
                        slow.is_remembered_elsewhere |= sibling.is_none() && reply.remembered_boot_counter > 0;
                    }
                    continue;
                }
                Ok(reply) => {
                    let offset_ms = offset_ms(requested_at, clock.shown(), Timestamp::from_raw(reply.wall));
                    let others = channels.iter().enumerate().filter(|(other, _)| unused_disk && *other != index);
                    let others =
                        join_all(others.map(|(_, channel)| boot(channel, request.clone(), ROUND_TRIP_MAX))).await;
                    let replies = std::iter::once(reply).chain(others.into_iter().flatten()).collect();
                    return Ok(QueryOutcome::Response(Box::new(Response { replies, offset_ms, sibling })));
                }
                Err(status) if is_forgotten(&status) => {
                    clock.give_up(); // the node still serves reads of data that only it has
                    return Ok(QueryOutcome::Forgotten);
                }
                Err(status) if status.code() == Code::Unauthenticated => return Ok(QueryOutcome::Removed),
                Err(status) if sibling.is_some() && status.code() == Code::PermissionDenied => {
                    return Ok(QueryOutcome::Refused);
                }
                Err(_) => {}
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    };
    match (0..channels.len()).map(query).collect::<FuturesUnordered<_>>().next().await {
        Some(outcome) => outcome,
        None => std::future::pending().await, // a datacenter without nodes never responds
    }
}

async fn boot(channel: &Channel, request: BootRequest, deadline: Duration) -> Result<BootReply, Status> {
    let mut client = replication_client(channel.clone());
    call(deadline, request, |request| async move { client.boot(request).await }).await
}

/// Returns the peer's clock minus this node's clock. The peer read its clock at some time between the request and the
/// response. This function assumes the midpoint, so the error is at most half of the round trip.
fn offset_ms(requested_at: Timestamp, responded_at: Timestamp, theirs: Timestamp) -> i64 {
    let middle = requested_at.unix_ms().midpoint(responded_at.unix_ms());
    theirs.unix_ms() as i64 - middle as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_round_trip_time_is_not_counted_as_clock_offset() {
        let at = |ms: u64| Timestamp::from_unix_ms(1_800_000_000_000 + ms);
        assert_eq!(offset_ms(at(0), at(400), at(200)), 0);
        assert_eq!(offset_ms(at(0), at(10), at(57_005)), 57_000);
        assert_eq!(offset_ms(at(5_000), at(5_000), at(0)), -5_000);
    }

    #[test]
    fn a_boot_counter_known_to_a_peer_reveals_a_restored_disk() {
        let reply = |remembered_boot_counter, remembered_incarnation| BootReply {
            remembered_boot_counter,
            remembered_incarnation,
            ..BootReply::default()
        };
        let mut reports = PeerReports::default();
        reports.add(&reply(0, 0));
        assert_eq!((reports.went_back(1, DiskState::Unused), reports.remembered), (None, None), "no boot is known");
        reports.add(&reply(5, 0));
        reports.add(&reply(4, 2));
        let remembered = RememberedBoot { boot_counter: 5, incarnation: Incarnation(2) };
        assert_eq!(reports.went_back(6, DiskState::Intact), None);
        assert_eq!(
            reports.went_back(6, DiskState::Unused),
            Some(remembered),
            "an unused disk of a remembered node must count as replaced"
        );
        assert_eq!(
            reports.went_back(5, DiskState::Intact),
            Some(remembered),
            "a boot counter that a peer already knows must count as a rollback"
        );
        assert_eq!(reports.went_back(2, DiskState::Intact), Some(remembered));
        let mut next = PeerReports::default();
        next.add_earlier(&reports);
        assert_eq!(next.remembered, Some(remembered), "earlier results must survive a round without responses");
    }
}
