//! Counts what waits for reclaim and what was reclaimed on this node.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use meridian_index::{ReclaimName, Reclaimable};
use meridian_replication::{Local, Peers, Stable};
use meridian_replicator::StableTimes;
use meridian_types::{PartitionId, short_duration};
use parking_lot::Mutex;

/// If stable-data is further behind than this, the status reports that lag as the reason why rows wait.
const LAG_MS_SHOWN: u64 = 20_000;

/// Figures of the partitions that this node leads.
#[derive(Default)]
pub struct ReclaimFigures {
    pub(super) waiting: Mutex<BTreeMap<PartitionId, Backlog>>,

    done: Mutex<u64>,
    unused_bytes: AtomicU64,
    searches: AtomicU64,
    /// The last failure. It is cleared when a whole pass succeeds.
    pub(super) problems: Mutex<BTreeMap<PartitionId, String>>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Backlog {
    pub rows: u64,
    pub bytes: u64,
    /// The last row that was counted.
    pub counted: Option<ReclaimName>,
}

impl ReclaimFigures {
    /// The number of overwritten or deleted versions and parts that wait, and their bytes.
    pub fn totals(&self) -> (u64, u64) {
        self.waiting.lock().values().fold((0, 0), |(rows, bytes), one| (rows + one.rows, bytes + one.bytes))
    }

    /// The number of versions and parts that were reclaimed since the node started.
    pub fn done(&self) -> u64 {
        *self.done.lock()
    }

    pub(crate) fn deleted_unused(&self, bytes: u64) {
        self.unused_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// The bytes of failed writes and expired blobs that were deleted since the node started.
    pub fn unused_bytes(&self) -> u64 {
        self.unused_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn read_rows(&self) {
        self.searches.fetch_add(1, Ordering::Relaxed);
    }

    /// How often this node has read all rows in search of failed writes, since it started.
    pub fn searches(&self) -> u64 {
        self.searches.load(Ordering::Relaxed)
    }

    pub(super) fn dropped(&self, partition: PartitionId, rows: &[&Reclaimable]) {
        *self.done.lock() += rows.len() as u64;
        let mut waiting = self.waiting.lock();
        let Some(backlog) = waiting.get_mut(&partition) else { return };
        let Some(counted) = backlog.counted.as_ref().map(|last| last.superseding) else { return };
        for row in rows.iter().filter(|row| row.superseding <= counted) {
            backlog.rows = backlog.rows.saturating_sub(1);
            backlog.bytes = backlog.bytes.saturating_sub(row.size());
        }
    }

    /// Why superseded rows wait; empty when there are none.
    pub(crate) fn reason(&self, local: &Local, peers: &Peers, stable: &Stable) -> String {
        if self.totals().0 == 0 {
            return String::new();
        }

        let (StableTimes { data, .. }, held_by) = stable.times_and_slowest_link();
        let behind_ms = local.clock.wall().ms_since(data);
        if let Some((_, slowest)) = held_by.filter(|_| behind_ms > LAG_MS_SHOWN) {
            let source = peers.sources().get(slowest);
            let name = source.as_ref().map_or(&local.config.datacenter_name, |source| &source.peer.name);
            return match data == meridian_types::Timestamp::ZERO {
                true => format!("{name} has not reported its progress yet"),
                false => format!("{name} is {} behind", short_duration(behind_ms)),
            };
        }
        let problem = self.problems.lock().values().next().cloned();
        problem.unwrap_or_else(|| "running downloads may still need these bytes".to_owned())
    }
}
