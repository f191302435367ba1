//! Asks the other nodes of the datacenter for the cluster map while this node hears no leader of the control group.
//!
//! A node accepts calls only from the nodes in its map, and normally gets that map from the leader. So after a cut it
//! would refuse for ever a leader that was added meanwhile.
//!
//! Invariant: while a leader is known, nothing is sent.

use std::time::Duration;

use meridian_control::DatacenterMap;
use meridian_raft::PeerChannels;
use meridian_types::NodeId;
use meridian_wire::replication::BootRequest;
use meridian_wire::{LocalNode, call, replication_client};
use tokio::time::Instant;

use crate::links::DatacenterLinks;

/// Longer than an election.
const LEADERLESS_TIME_MIN: Duration = Duration::from_secs(10);
const CALL_DEADLINE: Duration = Duration::from_secs(1);

pub(super) struct MissedNodes {
    own: LocalNode,
    led_at: Instant,
    /// The other nodes take turns.
    calls: usize,
}

impl MissedNodes {
    pub fn new(own: LocalNode) -> Self {
        Self { own, led_at: Instant::now(), calls: 0 }
    }

    /// The committed map of one of `nodes`, if it is time to ask for it.
    pub async fn map_of_another(
        &mut self,
        is_led: bool,
        mut nodes: Vec<NodeId>,
        links: &DatacenterLinks,
    ) -> Option<DatacenterMap> {
        if is_led {
            self.led_at = Instant::now();
        }
        nodes.retain(|node| *node != self.own.node);
        if self.led_at.elapsed() < LEADERLESS_TIME_MIN || nodes.is_empty() {
            return None;
        }
        self.calls += 1;
        let mut client = replication_client(links.channel(nodes[self.calls % nodes.len()])?);
        let request = BootRequest { caller: self.own.caller(), unused_disk: false };
        let reply = call(CALL_DEADLINE, request, |request| async move { client.boot(request).await }).await.ok()?;
        let map = DatacenterMap::decode(&reply.cluster_map).ok()?;
        (reply.committed_map && map.datacenter == self.own.datacenter).then_some(map)
    }
}
