//! Advances the closed timestamps of this datacenter (closed-before-watermark).
//!
//! To close a volume or a partition at T means to promise that nothing in it will be stamped at or below T any more.
//! Each node closes its own volumes, the leader of the control group closes the registry of volumes, and `Meta` closes
//! the partitions. `close_now` closes the volumes, the registry and the partitions at one timestamp, "now", which is
//! above every write that any node has acknowledged.
//!
//! Invariants: "now" is above the stamp of every write that was acknowledged before the call. The volumes of an
//! unreachable node are not closed, so the data watermark (W_data) waits for that node.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::future::join_all;
use meridian_types::Timestamp;
use meridian_volume::GrowingFiles;
use meridian_wire::call;
use meridian_wire::replication::CloseNodeRequest;
use meridian_workers::{Next, WorkError, Worker};

use crate::error::{ReplicationError, reason_of};
use crate::local::Local;
use crate::peers::Peers;
use crate::progress::{Lags, Pacing, VolumeChanges};

/// Advances the closed timestamps.
pub(crate) struct Closing {
    local: Arc<Local>,
    peers: Arc<Peers>,
    changes: Arc<VolumeChanges>,
    lags: Arc<Lags>,
    pacing: Arc<Pacing>,
    files: GrowingFiles,
    /// A write that waits for remote acknowledgement advances this datacenter's closed timestamp. This field holds the
    /// last timestamp that such a write has set. The lock is held while the timestamp is advanced.
    closed_for_acks: tokio::sync::Mutex<Timestamp>,
    /// The number of calls of `shared_now`.
    callers: AtomicU64,
    /// The last result of `shared_now`, and the number of callers before it was determined.
    shared: tokio::sync::Mutex<(u64, Timestamp)>,
}

impl Closing {
    pub(super) fn new(
        local: &Arc<Local>,
        peers: &Arc<Peers>,
        changes: &Arc<VolumeChanges>,
        lags: &Arc<Lags>,
        pacing: &Arc<Pacing>,
        files: GrowingFiles,
    ) -> Arc<Self> {
        Arc::new(Self {
            local: Arc::clone(local),
            peers: Arc::clone(peers),
            changes: Arc::clone(changes),
            lags: Arc::clone(lags),
            pacing: Arc::clone(pacing),
            files,
            closed_for_acks: tokio::sync::Mutex::new(Timestamp::ZERO),
            callers: AtomicU64::new(0),
            shared: tokio::sync::Mutex::new((0, Timestamp::ZERO)),
        })
    }

    /// Closes the partitions, volumes and registry of this datacenter at "now", and returns that timestamp. From then
    /// on, every new mutation, needle or volume gets a later stamp. Everything that was acknowledged before the call is
    /// stamped at or below the timestamp (stamps-only-rise, closed-before-watermark).
    pub async fn close_now(&self) -> Result<Timestamp, ReplicationError> {
        let datacenter = self.local.own();
        self.pacing.hurry();
        let own = self.local.clock.next_waiting().await?;
        // Take the greatest clock reading of all nodes in this datacenter. Another node's clock may be ahead, and "now"
        // must also cover the writes that this other node acknowledged.
        let now = self.query_siblings(Timestamp::ZERO).await.into_iter().fold(own, Timestamp::max);
        self.local.clock.observe(now);
        self.close_own_volumes(now);
        let partitions = self.local.meta.close_all(now);
        let registry = self.local.control.close_registry(now);
        let (meta, registry, _) = futures::join!(partitions, registry, self.query_siblings(now));
        meta.map_err(|source| ReplicationError::Meta { what: "close the partitions", datacenter, source })?;
        registry?;
        self.changes.notify_datacenters();
        Ok(now)
    }

    /// Like `close_now`. The callers that arrive during one round share the next.
    pub async fn shared_now(&self) -> Result<Timestamp, ReplicationError> {
        let number = self.callers.fetch_add(1, Ordering::SeqCst) + 1;
        let mut shared = self.shared.lock().await;
        if shared.0 < number {
            *shared = (self.callers.load(Ordering::SeqCst), self.close_now().await?);
        }
        Ok(shared.1)
    }

    /// Makes all nodes of this datacenter respond to pulls at once, because a client waits for a write to arrive.
    pub fn hurry(self: &Arc<Self>) {
        if self.pacing.needs_hurry() {
            self.pacing.hurry();
            let closing = Arc::clone(self);
            meridian_env::spawn(async move { closing.query_siblings(Timestamp::ZERO).await });
        }
    }

    /// Closes the volumes of this node.
    pub fn close_own_volumes(&self, at: Timestamp) {
        self.files.close_through(at);
        self.changes.notify_siblings();
        self.changes.notify_datacenters();
    }

    /// Requests that all other nodes of this datacenter close their volumes at `at`. If `at` is zero, only reads their
    /// clocks. Either way, they stop holding pulls.
    async fn query_siblings(&self, at: Timestamp) -> Vec<Timestamp> {
        let requests = self.peers.siblings().iter().map(|sibling| async move {
            let mut client = sibling.client();
            let request = CloseNodeRequest { caller: self.local.caller(), timestamp: at.raw() };
            let deadline = self.local.config.limits.sibling_deadline;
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

    /// Advances this datacenter's closed timestamp to at least `through`. Only then can the other datacenters know that
    /// they have all writes up to `through`.
    pub async fn close_for_ack(&self, through: Timestamp) {
        let mut closed = self.closed_for_acks.lock().await;
        if *closed >= through {
            return;
        }
        match self.close_now().await {
            Ok(now) => *closed = now,
            // This is not fatal: the timestamp is also advanced periodically, and the caller has a deadline.
            Err(error) => tracing::debug!(%error, "can't advance the closed timestamp for a remote acknowledgement"),
        }
    }
}

/// Closes this node's volumes and the registry, so that idle periods do not appear as lag (closed-before-watermark).
/// This happens soon after any node of the datacenter has written bytes, and at longer intervals while there are no
/// writes.
pub(crate) struct PeriodicClosing {
    closing: Arc<Closing>,
    /// A change of this total counts as activity. Sealing a volume changes the total too.
    bytes: u64,
    closed_at: Instant,
    /// The time of the last check, in idle intervals of the wall clock.
    period: u64,
}

impl PeriodicClosing {
    pub fn new(closing: &Arc<Closing>) -> Self {
        Self {
            closing: Arc::clone(closing),
            bytes: closing.local.volumes.growing_bytes(),
            closed_at: Instant::now(),
            period: 0,
        }
    }

    async fn close_if_due(&mut self) {
        let closing = &self.closing;
        if closing.peers.sources().is_empty() {
            return; // no other datacenter needs a closed timestamp
        }
        let bytes_now = closing.local.volumes.growing_bytes();
        // Also close when only other nodes have written. W_data is the minimum over all nodes, so an idle node would
        // appear as lag, and writers would be slowed.
        let others_moved = closing.changes.siblings_moved.swap(false, Ordering::Relaxed);
        // Writes are delayed while a destination datacenter lags behind, and the delay ends only with the destination's
        // next report. The destination reports only after it has received something new, such as a closed timestamp. So
        // keep closing while writes are delayed.
        let has_moved = bytes_now != self.bytes || others_moved || closing.lags.write_delay().is_some();
        // The idle nodes of a large datacenter close at about the same time, so that their changes travel together.
        let interval = closing.local.config.limits.close_interval_idle;
        let period = closing.local.clock.wall().unix_ms() / (interval.as_millis() as u64).max(1);
        let is_new_period =
            std::mem::replace(&mut self.period, period) != period && closing.peers.siblings().are_many();
        if !has_moved && !is_new_period && self.closed_at.elapsed() < interval {
            return;
        }
        (self.bytes, self.closed_at) = (bytes_now, Instant::now());
        let now = match closing.local.clock.next_waiting().await {
            Ok(now) => now,
            Err(error) => {
                tracing::warn!(%error, "the volumes can't be closed");
                return;
            }
        };
        if has_moved {
            closing.changes.bytes_moved_at.store(now.raw(), Ordering::Relaxed);
            closing.local.meta.close_soon();
        }
        closing.close_own_volumes(now);
        // Only one node needs to close the registry. The control leader can do so without a round trip.
        if closing.local.control.is_leader()
            && let Err(error) = closing.local.control.close_registry(now).await
        {
            tracing::debug!(%error, "can't close the volume registry");
        }
    }
}

impl Worker for PeriodicClosing {
    fn name(&self) -> String {
        "closed timestamps".to_owned()
    }

    fn first_pause(&self) -> Option<Duration> {
        Some(self.closing.local.config.limits.close_interval)
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        self.close_if_due().await;
        Ok(Next::After(self.closing.local.config.limits.close_interval))
    }
}
