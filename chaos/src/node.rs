//! A simulated node. It has a wall clock, which faults can change. It also has the production `ClockGuard`, which
//! issues stamps (the timestamps that order writes). An upper bound for these stamps is stored on disk. A node also
//! leads raft groups and is the primary of volumes; those roles have their own modules.
//!
//! Invariant: a restart loses the state of the guard but keeps the bound. The guard relies on a new bound only after
//! that bound is synced (stamps-below-durable-bound).

use std::collections::BTreeMap;

use meridian_replicator::{ClockConfig, ClockError, ClockGuard};
use meridian_types::Timestamp;

use crate::planted::Sown;

/// Virtual time zero in Unix milliseconds.
pub const START_UNIX_MS: u64 = 1_790_000_000_000;
/// How long a reading of a peer's clock is valid.
const PEER_CLOCK_FRESH_MS: u64 = 5_000;

pub struct Node {
    pub alive: bool,
    /// Incremented by each crash, so that operations that began before the crash never complete.
    pub life: u32,
    /// Wall clock minus true time.
    pub offset_ms: i64,
    /// The offset of the node without faults.
    pub offset_base_ms: i64,
    plant: Sown,
    pub guard: ClockGuard<Sown>,
    pub bound_on_disk: Timestamp,
    pub bound_syncing: Option<Timestamp>,
    /// For each peer, an offset and the time at which it was measured. The offset is the peer's wall clock minus this
    /// node's monotonic clock. This node's wall clock is not used as the reference, because it can jump. An offset that
    /// was measured before the jump would still show that the two wall clocks agree.
    peer_clocks: BTreeMap<usize, (i64, u64)>,
}

impl Node {
    pub fn new(offset_ms: i64, plant: Sown) -> Self {
        let mut node = Self {
            alive: true,
            life: 0,
            offset_ms,
            offset_base_ms: offset_ms,
            plant,
            guard: ClockGuard::planted(plant, ClockConfig::default(), None),
            bound_on_disk: Timestamp::ZERO,
            bound_syncing: None,
            peer_clocks: BTreeMap::new(),
        };
        node.restart(0);
        node
    }

    pub fn wall(&self, now_ms: u64) -> Timestamp {
        Timestamp::from_unix_ms((START_UNIX_MS + now_ms).saturating_add_signed(self.offset_ms))
    }

    /// The next stamp, and the bound that must be synced now, if any.
    pub fn stamp(&mut self, now_ms: u64) -> (Result<Timestamp, ClockError>, Option<Timestamp>) {
        let wall = self.wall(now_ms);
        let ours_ms = wall.unix_ms().cast_signed() - now_ms.cast_signed();
        let fresh = self.peer_clocks.values().filter(|(_, at_ms)| at_ms + PEER_CLOCK_FRESH_MS >= now_ms);
        let offsets: Vec<i64> = fresh.map(|(theirs_ms, _)| theirs_ms - ours_ms).collect();
        // The results can be ignored here. The guard remembers a failed check, and `next` and `bound_wanted` then
        // return no stamp and no bound.
        let _ = self.guard.check_peers(&[], &offsets);
        let _ = self.guard.check_wall(wall, now_ms);
        let wanted = self.guard.bound_wanted(wall).filter(|_| self.bound_syncing.is_none());
        if wanted.is_some() {
            self.bound_syncing = wanted;
        }
        (self.guard.next(wall), wanted)
    }

    pub fn bound_synced(&mut self) {
        if let Some(bound) = self.bound_syncing.take() {
            self.bound_on_disk = self.bound_on_disk.max(bound);
            self.guard.bound_persisted(bound);
        }
    }

    pub fn received_clock(&mut self, peer: usize, wall: Timestamp, now_ms: u64) {
        self.peer_clocks.insert(peer, (wall.unix_ms().cast_signed() - now_ms.cast_signed(), now_ms));
    }

    /// Simulates a power failure. A bound that is being written reaches the disk only if `bound_arrived` is true.
    pub fn crash(&mut self, bound_arrived: bool) {
        if let Some(bound) = self.bound_syncing.take().filter(|_| bound_arrived) {
            self.bound_on_disk = self.bound_on_disk.max(bound);
        }
        self.alive = false;
        self.life += 1;
    }

    pub fn restart(&mut self, now_ms: u64) {
        self.alive = true;
        self.peer_clocks.clear();
        let bound = Some(self.bound_on_disk).filter(|bound| *bound > Timestamp::ZERO);
        self.guard = ClockGuard::planted(self.plant, ClockConfig::default(), bound);
        let _ = self.guard.check_wall(self.wall(now_ms), now_ms); // later jumps are detected relative to this reading
    }
}
