//! Follows the volumes on another node of this datacenter by long polling.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use meridian_types::Timestamp;
use meridian_wire::replication::{NodeVolumesReply, VolumesRequest};
use meridian_wire::{call, fields};
use meridian_workers::Health;

use crate::error::reason_of;
use crate::local::Local;
use crate::peers::{Peers, Sibling, listed_volumes};
use crate::progress::{Lags, Progress, VolumeChanges};

/// The worker that follows one sibling, until that node is removed.
pub(crate) struct SiblingVolumes {
    local: Arc<Local>,
    peers: Arc<Peers>,
    changes: Arc<VolumeChanges>,
    lags: Arc<Lags>,
    sibling: Arc<Sibling>,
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
        let sibling = &self.sibling;
        let mut sealed_known = 0;
        let limits = self.local.config.limits.clone();
        let (mut known_version, mut backoff) = (0, limits.backoff());
        while self.peers.siblings().includes(sibling) {
            let wait_ms = limits.long_poll.as_millis() as u32;
            // The request leaves `durable_through` at zero. That field reports replication lag, and is used only in
            // requests between datacenters.
            let caller = self.local.caller();
            let request = VolumesRequest { caller, known_version, wait_ms, sealed_known, ..VolumesRequest::default() };
            let mut client = sibling.client();
            let deadline = limits.long_poll + limits.call_grace;
            let reply = call(deadline, request, |request| async move { client.node_volumes(request).await }).await;
            let reason = match reply
                .map_err(|status| reason_of(&status))
                .and_then(|reply| listed_volumes(&reply).map(|v| (reply, v)))
            {
                Ok((reply, volumes)) => {
                    known_version = reply.version;
                    backoff.reset();
                    health.succeeded();
                    sibling.responded(self.local.monotonic_ms(), Timestamp::from_raw(reply.wall));
                    self.take_lags(&reply);
                    let is_whole = reply.sealed_token == 0 || reply.sealed_token != sealed_known;
                    let change = sibling.take(volumes, is_whole, reply.has_failed_disk);
                    sealed_known = reply.sealed_token;
                    if change.is_any {
                        self.changes.notify_datacenters();
                    }
                    if change.has_grown {
                        // Advance this node's closed timestamps soon. Other datacenters count the new bytes as
                        // replicated only after every node here has advanced the closed timestamps of its volumes and
                        // partitions.
                        self.changes.siblings_moved.store(true, Ordering::Relaxed);
                        self.local.meta.close_soon();
                    }
                    continue;
                }
                Err(reason) => reason,
            };
            tracing::debug!(node = %sibling.name, reason, "can't list the volumes of a node of this datacenter");
            sibling.failed();
            sibling.forget_clock();
            health.failed(reason);
            (known_version, sealed_known) = (0, 0); // versions of an earlier start of the node are meaningless
            backoff.pause().await;
        }
    }

    /// Applies the replication lags that a sibling forwards. Another datacenter reports its lag only to the node that
    /// it pulls from. That node forwards the lag, because every node must slow its writers when the lag is large.
    fn take_lags(&self, reply: &NodeVolumesReply) {
        for lag in &reply.lags {
            if let Ok(destination) = fields::datacenter("datacenter", lag.datacenter) {
                self.lags.apply_lag(destination, lag.durable_through);
            }
        }
    }
}
