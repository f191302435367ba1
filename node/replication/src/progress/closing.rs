//! Advances the closed timestamps of this datacenter. A closed timestamp T is a promise that nothing in this datacenter
//! will be stamped at or below T any more (closed-before-watermark).
//!
//! To close a volume or a partition at T means to make this promise for it. Each node closes its own volumes, the
//! leader of the control group (the raft group that manages the datacenter) closes the registry of volumes, and `Meta`
//! closes the partitions. `close_now` closes the volumes, the registry and the partitions at one timestamp, "now",
//! which is above every write that any node has acknowledged.
//!
//! Invariants: "now" is above the stamp of every write that was acknowledged before the call. The volumes of an
//! unreachable node are not closed, so the data watermark (W_data) waits for that node. W_data is the time up to which
//! another datacenter has all writes of this one, including their bytes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use futures::future::join_all;
use meridian_types::Timestamp;
use meridian_wire::call;
use meridian_wire::replication::CloseNodeRequest;

use crate::ReplicationError;
use crate::driver::Inner;
use crate::error::reason_of;

impl Inner {
    /// Closes the partitions, volumes and registry of this datacenter at "now", and returns that timestamp. From then
    /// on, every new mutation, needle (blob in a volume) or volume gets a later stamp. Everything that was acknowledged
    /// before the call is stamped at or below the timestamp (stamps-only-rise, closed-before-watermark).
    pub async fn close_now(&self) -> Result<Timestamp, ReplicationError> {
        let datacenter = self.own();
        let own = self.clock.next_waiting().await?;
        // Take the greatest clock reading of all nodes in this datacenter. Another node's clock may be ahead, and "now"
        // must also cover the writes that this other node acknowledged.
        let now = self.query_siblings(Timestamp::ZERO).await.into_iter().fold(own, Timestamp::max);
        self.clock.observe(now);
        self.close_own_volumes(now);
        let partitions = self.meta.close_all(now);
        let registry = self.control.close_registry(now);
        let (meta, registry, _) = futures::join!(partitions, registry, self.query_siblings(now));
        meta.map_err(|source| ReplicationError::Meta { what: "close the partitions", datacenter, source })?;
        registry?;
        self.volumes_moved.send_modify(|version| *version += 1);
        Ok(now)
    }

    /// Closes the volumes of this node.
    pub fn close_own_volumes(&self, at: Timestamp) {
        self.volumes.close_through(at);
        self.node_volumes_moved.send_modify(|version| *version += 1);
        self.volumes_moved.send_modify(|version| *version += 1);
    }

    /// Requests that all other nodes of this datacenter close their volumes at `at`. If `at` is zero, only reads their
    /// clocks.
    async fn query_siblings(&self, at: Timestamp) -> Vec<Timestamp> {
        let requests = self.siblings.iter().map(|sibling| async move {
            let mut client = sibling.client();
            let request = CloseNodeRequest { caller: self.config.local.caller(), timestamp: at.raw() };
            let deadline = self.config.limits.sibling_deadline;
            match call(deadline, request, |request| async move { client.close_node(request).await }).await {
                Ok(reply) => Some(Timestamp::from_raw(reply.timestamp)),
                Err(status) => {
                    // The clock of a node that does not respond can be ignored. Other nodes now lead its raft groups,
                    // and their clocks are past every write that they applied.
                    tracing::debug!(node = %sibling.name, reason = reason_of(&status), "can't close a node's volumes");
                    None
                }
            }
        });
        join_all(requests).await.into_iter().flatten().collect()
    }
}

/// Closes this node's volumes and the registry, so that idle periods do not appear as lag (closed-before-watermark).
/// This happens soon after any node of the datacenter has written bytes, and at longer intervals while there are no
/// writes.
pub(crate) async fn close_periodically(inner: Arc<Inner>) {
    let limits = &inner.config.limits;
    // A change of this total counts as activity. Sealing a volume changes the total too.
    let mut bytes = inner.volumes.growing_bytes();
    let mut closed_at = Instant::now();
    loop {
        tokio::time::sleep(limits.close_interval).await;
        if inner.sources.is_empty() {
            continue; // no other datacenter needs a closed timestamp
        }
        let bytes_now = inner.volumes.growing_bytes();
        // Also close when only other nodes have written. W_data is the minimum over all nodes, so an idle node would
        // appear as lag, and writers would be slowed.
        let others_moved = inner.siblings_moved.swap(false, Ordering::Relaxed);
        // Writes are delayed while a destination datacenter lags behind, and the delay ends only with the destination's
        // next report. The destination reports only after it has received something new, such as a closed timestamp. So
        // keep closing while writes are delayed.
        let has_moved = bytes_now != bytes || others_moved || inner.write_delay().is_some();
        if !has_moved && closed_at.elapsed() < limits.close_interval_idle {
            continue;
        }
        (bytes, closed_at) = (bytes_now, Instant::now());
        let now = match inner.clock.next_waiting().await {
            Ok(now) => now,
            Err(error) => {
                tracing::warn!(%error, "the volumes can't be closed");
                continue;
            }
        };
        if has_moved {
            inner.bytes_moved_at.store(now.raw(), Ordering::Relaxed);
            inner.meta.close_soon();
        }
        inner.close_own_volumes(now);
        // Only one node needs to close the registry. The control leader can do so without a round trip.
        if inner.control.is_leader()
            && let Err(error) = inner.control.close_registry(now).await
        {
            tracing::debug!(%error, "can't close the volume registry");
        }
    }
}
