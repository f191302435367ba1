//! Delays the writes of this datacenter while a reachable destination does not keep up (`replication_backpressure`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use meridian_replicator::{LAG_MS_FREE, Turn, WriteDelay, WritePressure};
use meridian_types::{DatacenterId, Timestamp};
use parking_lot::Mutex;

use crate::local::Local;
use crate::peers::{Peers, TOLD_AGE_MS_MAX};
use crate::progress::VolumeChanges;

/// The replication lags that other datacenters report for this datacenter's writes.
pub struct Lags {
    local: Arc<Local>,
    peers: Arc<Peers>,
    changes: Arc<VolumeChanges>,
    pressure: Mutex<WritePressure>,
    /// The lag reports that this node received directly, each with its time of arrival. They are passed on to the other
    /// nodes of this datacenter.
    received: Mutex<BTreeMap<DatacenterId, (u64, u64)>>,
}

impl Lags {
    pub(crate) fn new(local: &Arc<Local>, peers: &Arc<Peers>, changes: &Arc<VolumeChanges>) -> Arc<Self> {
        Arc::new(Self {
            local: Arc::clone(local),
            peers: Arc::clone(peers),
            changes: Arc::clone(changes),
            pressure: Mutex::default(),
            received: Mutex::default(),
        })
    }

    /// `replication_backpressure`: how long a chunk that arrives now waits before it is appended.
    pub fn write_delay(&self) -> Option<WriteDelay> {
        self.pressure.lock().delay(self.local.monotonic_ms())
    }

    /// Records a destination's W_data: the time up to which the destination has this datacenter's writes. Zero means
    /// that replication to the destination is blocked rather than slow. This node passes the report on to the other
    /// nodes here. It does so immediately if the lag may delay writers.
    pub(crate) fn receive_lag(&self, destination: DatacenterId, durable_through: u64) {
        self.apply_lag(destination, durable_through);
        self.received.lock().insert(destination, (self.local.monotonic_ms(), durable_through));
        let behind_ms = self.local.clock.wall().ms_since(Timestamp::from_raw(durable_through));
        let bytes_wait = self.changes.bytes_moved_at.load(Ordering::Relaxed) > durable_through;
        if durable_through > 0 && bytes_wait && behind_ms > LAG_MS_FREE {
            self.changes.notify_siblings();
        }
    }

    /// The recent reports that this node received directly.
    pub(crate) fn recent_lags(&self) -> Vec<(DatacenterId, u64)> {
        let now_ms = self.local.monotonic_ms();
        let lags = self.received.lock();
        let fresh = lags.iter().filter(|(_, (reported_ms, _))| now_ms.saturating_sub(*reported_ms) <= TOLD_AGE_MS_MAX);
        fresh.map(|(destination, (_, durable_through))| (*destination, *durable_through)).collect()
    }

    /// Updates the write delay. `durable_through` is the time up to which `destination` has this datacenter's writes
    /// (W_data). The destination may have reported this value to any node of this datacenter. Zero means that
    /// replication is blocked rather than slow, and delays no write.
    pub(crate) fn apply_lag(&self, destination: DatacenterId, durable_through: u64) {
        self.peers.known_copies().report(destination, Timestamp::from_raw(durable_through), self.local.clock.wall());
        let age_ms =
            (durable_through > 0).then(|| self.local.clock.wall().ms_since(Timestamp::from_raw(durable_through)));
        self.pressure.lock().report(self.local.monotonic_ms(), destination, age_ms);
    }

    /// Drops the reports of a datacenter that is no longer a member.
    pub(crate) fn forget(&self, gone: DatacenterId) {
        self.received.lock().remove(&gone);
        self.peers.known_copies().forget(gone);
        self.apply_lag(gone, 0);
    }

    /// Waits until a chunk of `size` bytes may be appended.
    pub(crate) async fn before_append(&self, size: usize) {
        let turn = self.pressure.lock().enter(self.local.monotonic_ms(), size);
        let mut waiting = Waiting { pressure: &self.pressure, turn: Some(turn) };
        loop {
            let wait_ms = self.pressure.lock().wait_ms(self.local.monotonic_ms(), &turn);
            let Some(wait_ms) = wait_ms else {
                waiting.turn = None;
                return;
            };
            tokio::time::sleep(Duration::from_millis(wait_ms)).await;
        }
    }
}

/// A chunk whose append is delayed in the queue of `WritePressure`, because another datacenter does not keep up. If the
/// client disconnects, the chunk is removed from the queue.
struct Waiting<'a> {
    pressure: &'a Mutex<WritePressure>,
    turn: Option<Turn>,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if let Some(turn) = self.turn.take() {
            self.pressure.lock().leave(&turn);
        }
    }
}
