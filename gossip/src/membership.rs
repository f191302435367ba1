//! Implements membership with the `chitchat` crate, over the sealed (encrypted and authenticated) transport.
//!
//! There are two tasks. chitchat's own task gossips. Our task keeps the list of members up to date, and passes this
//! node's published values to chitchat. Both tasks end with `shutdown` or when the membership is dropped.
//!
//! chitchat identifies a node by a string, its `node_id`. We use the format `DATACENTER.NODE.NAME`. The node's boot
//! counter (the number of its starts) serves as chitchat's `generation_id`, so that chitchat immediately recognises a
//! node that has restarted.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState, spawn_chitchat,
};
use meridian_env::net::UdpSocket;
use meridian_types::{ClusterId, DatacenterId, NodeId, NodeName};
use meridian_workers::{Health, StopOnDrop, Workers};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::MissedTickBehavior;
use tracing::{error, warn};

use crate::counters::GossipCounters;
use crate::key::GossipKeys;
use crate::member::{Member, Membership, OwnValues, ValueError};
use crate::seal::{Opener, Sealer, Sender};
use crate::transport::{SealedTransport, WallClock};

/// How often a node gossips. With an interval of one second and three nodes, each node uses less than a thousandth of a
/// core.
const INTERVAL_DEFAULT: Duration = Duration::from_secs(1);
/// A datagram is dropped if its timestamp differs from our clock by more than this. In that case either a clock is
/// wrong, or the datagram was captured and replayed.
const CLOCK_DIFFERENCE_MS_MAX_DEFAULT: u64 = 60_000;
/// A node counts as dead when the time since its last heartbeat exceeds its mean heartbeat interval multiplied by this
/// factor. A busy machine can pause a process for some seconds. The value is high enough that such a pause does not
/// mark the node as dead.
const DEAD_AFTER_MEAN_INTERVALS: f64 = 12.0;
/// The number of heartbeats over which the mean is taken.
const HEARTBEATS_KEPT: usize = 128;
/// A gap between heartbeats of more than this many gossip intervals counts as a failure. Such a gap is left out of the
/// mean heartbeat interval.
const SAMPLE_INTERVALS_MAX: u32 = 10;
/// A dead node is forgotten after 15 minutes. Until then its entry is part of every message.
const DEAD_NODE_GRACE: Duration = Duration::from_secs(15 * 60);
/// How often the list of members is refreshed without a change notification. This is needed because chitchat sends no
/// notification when it forgets a dead node.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The configuration of a member.
#[derive(Debug, Clone)]
pub struct GossipConfig {
    pub cluster: ClusterId,
    pub datacenter: DatacenterId,
    pub node: NodeId,
    pub name: NodeName,
    /// How often the node has started on this disk. The counter must increase with each start, because datagrams of an
    /// earlier boot are refused.
    pub boot_counter: u64,
    /// The address to receive on. Port 0 selects a free one.
    pub listen: SocketAddr,
    /// The address that other nodes send to, if it differs from `listen`. Port 0 stands for the bound port.
    pub advertise: Option<SocketAddr>,
    /// The addresses of the members to contact first, as `HOST:PORT`. The list may include this node's own address.
    pub seeds: Vec<String>,
    pub keys: GossipKeys,
    pub interval: Duration,
    pub clock_difference_ms_max: u64,
}

impl GossipConfig {
    /// A configuration with the default interval and limits.
    pub fn new(
        cluster: ClusterId,
        (datacenter, node, name): (DatacenterId, NodeId, NodeName),
        boot_counter: u64,
        listen: SocketAddr,
        seeds: Vec<String>,
        keys: impl Into<GossipKeys>,
    ) -> Self {
        Self {
            cluster,
            datacenter,
            node,
            name,
            boot_counter,
            listen,
            advertise: None,
            seeds,
            keys: keys.into(),
            interval: INTERVAL_DEFAULT,
            clock_difference_ms_max: CLOCK_DIFFERENCE_MS_MAX_DEFAULT,
        }
    }
}

/// Why gossip could not start.
#[derive(Debug, thiserror::Error)]
pub enum GossipError {
    #[error("bind the gossip socket to {address}/udp: {source}")]
    Bind { address: SocketAddr, source: io::Error },
    #[error("gossip listens on {address}, which the others can't send to: set an address to advertise")]
    Advertise { address: SocketAddr },
    #[error("start gossip: {0}")]
    Start(String),
}

/// Implements `Membership` with chitchat. Dropping the value stops gossip like `shutdown`, but does not wait until the
/// socket is closed.
pub struct ChitchatMembership {
    own: Arc<Own>,
    members: watch::Receiver<Vec<Member>>,
    counters: Arc<GossipCounters>,
    address: SocketAddr,
    workers: Workers,
    _stop: StopOnDrop,
}

/// The values that this node publishes, and the notification that they have changed.
#[derive(Default)]
struct Own {
    values: Mutex<OwnValues>,
    changed: Notify,
}

impl ChitchatMembership {
    /// Binds the socket and starts to gossip. Call it within a tokio runtime.
    ///
    /// # Errors
    /// `Bind`, `Advertise`, `Start`. Unreachable seeds are not an error.
    pub async fn start(config: GossipConfig, clock: WallClock, workers: &Workers) -> Result<Self, GossipError> {
        let bind_error = |source| GossipError::Bind { address: config.listen, source };
        let socket = UdpSocket::bind(config.listen).await.map_err(bind_error)?;
        let bound = socket.local_addr().map_err(bind_error)?;
        let address = advertised(bound, config.advertise)?;

        let sender = Sender { datacenter: config.datacenter, node: config.node, boot_counter: config.boot_counter };
        let counters = Arc::new(GossipCounters::default());
        let first = config.keys.get().1[0].clone(); // the transport loads the other keys before first use
        let transport = SealedTransport::new(
            socket,
            Sealer::new(&first, config.cluster, sender),
            Opener::new(&first, config.cluster, sender, config.clock_difference_ms_max),
            config.keys.clone(),
            clock,
            Arc::clone(&counters),
        );
        let handle = spawn_chitchat(chitchat_config(&config, bound, address), Vec::new(), &transport)
            .await
            .map_err(|error| GossipError::Start(format!("{error:#}")))?;

        let own = Arc::new(Own::default());
        let (publish, members) = watch::channel(handle.with_chitchat(|chitchat| list(chitchat)).await);
        let workers = workers.group();
        workers.run_to_end("gossip", |health| keep(handle, Arc::clone(&own), publish, workers.stopped(), health));
        Ok(Self { own, members, counters, address, _stop: workers.stop_on_drop(), workers })
    }

    /// The address that others send to.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// What `read` finds in the entry of one node. Unlike `members`, this copies nothing.
    pub fn read_member<T>(&self, node: NodeId, read: impl FnOnce(&Member) -> Option<T>) -> Option<T> {
        self.members.borrow().iter().find(|member| member.node == node).and_then(read)
    }

    pub fn counters(&self) -> &Arc<GossipCounters> {
        &self.counters
    }

    /// Stops gossiping and waits until the socket is closed. A second call does nothing.
    pub async fn shutdown(&self) {
        self.workers.shutdown().await;
    }
}

impl Membership for ChitchatMembership {
    fn members(&self) -> Vec<Member> {
        self.members.borrow().clone()
    }

    fn watch(&self) -> watch::Receiver<Vec<Member>> {
        self.members.clone()
    }

    fn set(&self, key: &str, value: &str) -> Result<(), ValueError> {
        if self.own.values.lock().set(key, value)? {
            self.own.changed.notify_one();
        }
        Ok(())
    }
}

/// Returns the address that other nodes send to: `advertise` if it is set, otherwise the bound address.
fn advertised(bound: SocketAddr, advertise: Option<SocketAddr>) -> Result<SocketAddr, GossipError> {
    let mut address = advertise.unwrap_or(bound);
    if address.port() == 0 {
        address.set_port(bound.port());
    }
    if address.ip().is_unspecified() { Err(GossipError::Advertise { address }) } else { Ok(address) }
}

fn chitchat_config(config: &GossipConfig, bound: SocketAddr, address: SocketAddr) -> ChitchatConfig {
    let node_id = format!("{}.{}.{}", config.datacenter, config.node, config.name);
    ChitchatConfig {
        chitchat_id: ChitchatId::new(node_id, config.boot_counter, address),
        cluster_id: config.cluster.to_string(),
        gossip_interval: config.interval,
        listen_addr: bound,
        seed_nodes: config.seeds.clone(),
        failure_detector_config: FailureDetectorConfig {
            phi_threshold: DEAD_AFTER_MEAN_INTERVALS,
            sampling_window_size: HEARTBEATS_KEPT,
            max_interval: config.interval * SAMPLE_INTERVALS_MAX,
            initial_interval: config.interval,
            dead_node_grace_period: DEAD_NODE_GRACE,
        },
        marked_for_deletion_grace_period: DEAD_NODE_GRACE,
        catchup_callback: None,
        extra_liveness_predicate: None,
    }
}

/// Keeps the list of members up to date and passes this node's published values to chitchat. Runs until it is stopped.
async fn keep(
    handle: ChitchatHandle,
    own: Arc<Own>,
    publish: watch::Sender<Vec<Member>>,
    stopped: impl Future<Output = ()>,
    health: Health,
) {
    let mut stopped = std::pin::pin!(stopped);
    let mut live = handle.with_chitchat(|chitchat| chitchat.live_nodes_watcher()).await;
    let mut ended = std::pin::pin!(handle.termination_watcher());
    let mut refresh = tokio::time::interval(REFRESH_INTERVAL);
    refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = &mut stopped => break, // stopped, or the membership was dropped
            outcome = &mut ended => {
                error!(?outcome, "gossip stopped unexpectedly; all nodes appear down until this node restarts");
                publish.send_modify(|members| members.iter_mut().for_each(|member| member.live = false));
                while tokio::time::timeout(REFRESH_INTERVAL, &mut stopped).await.is_err() {
                    health.failed("gossip has stopped; restart this node");
                }
                return;
            }
            _ = own.changed.notified() => {}
            _ = live.changed() => {}
            _ = refresh.tick() => {}
        }
        let own_values = own.values.lock().clone();
        let members = handle
            .with_chitchat(|chitchat| {
                say(chitchat.self_node_state(), &own_values);
                list(chitchat)
            })
            .await;
        publish.send_if_modified(|published| {
            let changed = *published != members;
            published.clone_from(&members);
            changed
        });
    }
    if let Err(error) = handle.shutdown().await {
        warn!(%error, "gossip did not stop cleanly");
    }
}

/// Sets only the values that have changed, because each `set` creates a new version that is sent to every node.
fn say(state: &mut NodeState, values: &OwnValues) {
    for (key, value) in values.iter() {
        if state.get(key) != Some(value) {
            state.set(key, value);
        }
    }
}

/// Lists the latest boot of every known node, ordered by (datacenter, node).
fn list(chitchat: &Chitchat) -> Vec<Member> {
    let live: BTreeSet<&ChitchatId> = chitchat.live_nodes().collect();
    let mut members: BTreeMap<(DatacenterId, NodeId), Member> = BTreeMap::new();
    for (id, state) in chitchat.node_states() {
        let Some((datacenter, node, name)) = parse_node_id(&id.node_id) else {
            warn!(node_id = %id.node_id, "ignoring a gossip member with an invalid node id");
            continue;
        };
        let member = Member {
            datacenter,
            node,
            name,
            boot_counter: id.generation_id,
            gossip: id.gossip_advertise_addr,
            live: live.contains(id),
            values: state.key_values().map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
        };
        match members.entry((datacenter, node)) {
            Entry::Vacant(place) => {
                place.insert(member);
            }
            Entry::Occupied(mut place) if place.get().boot_counter < member.boot_counter => {
                place.insert(member);
            }
            Entry::Occupied(_) => {}
        }
    }
    members.into_values().collect()
}

fn parse_node_id(text: &str) -> Option<(DatacenterId, NodeId, NodeName)> {
    let mut fields = text.splitn(3, '.');
    let datacenter = DatacenterId::new(fields.next()?.parse().ok()?).ok()?;
    let node = NodeId(fields.next()?.parse().ok()?);
    let name = fields.next()?.parse().ok()?;
    Some((datacenter, node, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_ids_consist_of_datacenter_node_and_name() {
        let (datacenter, node, name) = parse_node_id("2.7.ams-1").unwrap();
        assert_eq!((datacenter.get(), node.0, name.as_str()), (2, 7, "ams-1"));
        for bad in ["", "2", "2.7", "0.7.ams-1", "2.x.ams-1", "2.7.", "2.7.AMS", "300.7.ams-1"] {
            assert!(parse_node_id(bad).is_none(), "{bad}");
        }
    }

    #[test]
    fn advertised_address_is_reachable_by_peers() {
        let address = |text: &str| text.parse::<SocketAddr>().unwrap();
        let bound = address("0.0.0.0:7000");
        assert!(matches!(advertised(bound, None), Err(GossipError::Advertise { .. })));
        assert_eq!(advertised(bound, Some(address("10.0.0.1:0"))).unwrap(), address("10.0.0.1:7000"));
        assert_eq!(advertised(bound, Some(address("10.0.0.1:9"))).unwrap(), address("10.0.0.1:9"));
        assert_eq!(advertised(address("127.0.0.1:7000"), None).unwrap(), address("127.0.0.1:7000"));
    }
}
