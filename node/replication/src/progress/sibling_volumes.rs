//! Follows the files on the other nodes of this datacenter by long polling. `peers::neighbours` decides which nodes are
//! polled.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use meridian_types::Timestamp;
use meridian_wire::fields;
use meridian_wire::replication::{KnownLists, NodeVolumesReply, ToldLag, VolumesRequest};
use meridian_workers::Health;

use crate::error::reason_of;
use crate::local::Local;
use crate::peers::file_list::Change;
use crate::peers::report_messages::{changes_of, version_message};
use crate::peers::{Peers, Sibling, request_node_volumes};
use crate::progress::{Lags, Progress, VolumeChanges};

/// The worker that follows one sibling whenever it is chosen, until that node is removed.
pub(crate) struct SiblingVolumes {
    local: Arc<Local>,
    peers: Arc<Peers>,
    changes: Arc<VolumeChanges>,
    lags: Arc<Lags>,
    sibling: Arc<Sibling>,
}

/// What the previous response has said. Only the start of the node that sent it understands the version.
#[derive(Clone, Copy, Default)]
struct Previous {
    version: u64,
    relays: bool,
}

impl SiblingVolumes {
    pub fn new(local: &Arc<Local>, peers: &Arc<Peers>, progress: &Progress, sibling: Arc<Sibling>) -> Self {
        Self {
            local: Arc::clone(local),
            peers: Arc::clone(peers),
            changes: Arc::clone(&progress.changes),
            lags: Arc::clone(&progress.lags),
            sibling,
        }
    }

    pub async fn follow(self, health: Health) {
        let (sibling, mut previous) = (&self.sibling, Previous::default());
        let mut backoff = self.local.config.limits.backoff();
        while self.peers.siblings().includes(sibling) {
            if !sibling.is_chosen() {
                sibling.not_followed();
                previous = Previous::default();
                sibling.chosen().await;
                continue;
            }
            match self.poll(previous).await {
                Ok(next) => {
                    previous = next;
                    backoff.reset();
                    health.succeeded();
                }
                Err(reason) => {
                    tracing::debug!(node = %sibling.name, reason, "can't list the volumes of a sibling");
                    sibling.failed();
                    sibling.not_followed();
                    health.failed(reason);
                    previous = Previous::default();
                    backoff.pause().await;
                }
            }
        }
    }

    async fn poll(&self, previous: Previous) -> Result<Previous, String> {
        let (limits, siblings) = (&self.local.config.limits, self.peers.siblings());
        let relays = siblings.are_many();
        let known = siblings.iter().filter(|other| relays || other.node == self.sibling.node);
        let versions = known.filter_map(|other| Some(version_message(other.node, other.version()?))).collect();
        // The request leaves `durable_through` at zero. That field reports replication lag, and is used only in
        // requests between datacenters.
        let request = VolumesRequest {
            caller: self.local.caller(),
            known_version: if relays == previous.relays { previous.version } else { 0 },
            wait_ms: limits.long_poll.as_millis() as u32,
            known_lists: Some(KnownLists { versions, relays }),
            ..VolumesRequest::default()
        };
        let (client, deadline) = (self.sibling.client(), limits.long_poll + limits.call_grace);
        let reply = request_node_volumes(client, deadline, request).await;
        let reply = reply.map_err(|status| reason_of(&status))?;
        self.take_changes(&reply)?;
        self.sibling.responded(self.local.monotonic_ms(), Timestamp::from_raw(reply.wall));
        crate::peers::hear_site_time(&self.local.clock, reply.wall, reply.site_time);
        self.take_lags(&reply.lags);
        Ok(Previous { version: reply.version, relays })
    }

    fn take_changes(&self, reply: &NodeVolumesReply) -> Result<(), String> {
        for message in &reply.changes {
            let (node, changes) = changes_of(message)?;
            // The first list of a node must come from that node. Otherwise a node that has been down for days would
            // seem to have reported since this node started.
            let is_accepted = |origin: &Arc<Sibling>| node == self.sibling.node || origin.version().is_some();
            let Some(origin) = self.peers.siblings().get(node).filter(is_accepted) else { continue };
            if let Some(change) = origin.take_changes(changes, &message.lags, self.local.monotonic_ms()) {
                self.take_lags(&message.lags);
                self.changes.notify_relayed();
                self.announce(change);
            }
        }
        Ok(())
    }

    fn announce(&self, change: Change) {
        if change.is_any {
            self.changes.notify_datacenters();
        }
        if change.has_grown {
            // Advance this node's closed timestamps soon. Other datacenters count the new bytes as replicated only
            // after every node here has advanced the closed timestamps of its volumes and partitions.
            self.changes.siblings_moved.store(true, Ordering::Relaxed);
            self.local.meta.close_soon();
        }
    }

    /// Applies the replication lags that a sibling forwards. Another datacenter reports its lag only to the node that
    /// it pulls from. That node forwards the lag, because every node must slow its writers when the lag is large.
    fn take_lags(&self, lags: &[ToldLag]) {
        for lag in lags {
            if let Ok(destination) = fields::datacenter("datacenter", lag.datacenter) {
                self.lags.apply_lag(destination, lag.durable_through);
            }
        }
    }
}
