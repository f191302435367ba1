//! Sets how fast a node processes the reclaim queues, which list the overwritten and deleted data to be removed.
//!
//! This work, called reclaim, uses the same processors, logs and volumes as the clients. On an idle node it works in
//! large batches. While clients send requests, it works in small batches at even intervals, so that no request waits
//! for long.
//!
//! Invariants: the rate is at most `ROWS_PER_SECOND_MAX`; if the disk is full or a queue falls behind, reclaim runs at
//! that rate even while clients send requests.

use std::time::Duration;

use meridian_workers::Pacer;
use tokio::time::Instant;

/// The maximum number of rows per second, summed over the partitions that this node leads.
const ROWS_PER_SECOND_MAX: u64 = 50_000;
/// While clients send requests, this many rows per second are processed, plus one row for each request.
const ROWS_PER_SECOND_BUSY: u64 = 5_000;
/// A row is due when it is ready to be reclaimed. If a queue has continuously contained due rows for this long, it is
/// processed at full speed. This is needed because the rate on a busy node can be too low: it depends only on this
/// node's requests, but other nodes and datacenters add rows too.
const BEHIND_MAX: Duration = Duration::from_secs(300);
/// A node with fewer requests per second is idle. The limit is above zero because the node's own workers send requests
/// too.
const REQUESTS_PER_SECOND_IDLE: u64 = 50;
/// The rate of requests is measured over at least this time.
const MEASURED_FOR: Duration = Duration::from_millis(200);

/// Shared by the partitions of one node.
pub(crate) struct ReclaimPace {
    batches: Pacer,
    /// When the current measurement began, and the node's count of requests at that time.
    measured: (Instant, u64),
    requests_per_second: u64,
}

impl ReclaimPace {
    pub(crate) fn new(now: Instant, requests: u64) -> Self {
        Self { batches: Pacer::default(), measured: (now, requests), requests_per_second: 0 }
    }

    /// Whether the node is idle. `requests` is the total number of requests since the node started.
    pub(crate) fn is_idle(&mut self, now: Instant, requests: u64) -> bool {
        let (since, before) = self.measured;
        if now - since >= MEASURED_FOR {
            self.requests_per_second = (requests - before) * 1000 / (now - since).as_millis() as u64;
            self.measured = (now, requests);
        }
        self.requests_per_second < REQUESTS_PER_SECOND_IDLE
    }

    /// Records that a batch of `rows` rows began at `began`, and sets the earliest start of the next batch.
    pub(crate) fn note_batch(&mut self, speed: Speed, began: Instant, rows: usize) {
        let rate = match speed {
            Speed::Full => ROWS_PER_SECOND_MAX,
            Speed::Reduced => (ROWS_PER_SECOND_BUSY + self.requests_per_second).min(ROWS_PER_SECOND_MAX),
        };
        self.batches.reserve_at_rate(began, rows, rate);
    }

    /// When the next batch may begin.
    pub(crate) fn free_at(&self) -> Instant {
        self.batches.free_at().unwrap_or(self.measured.0)
    }
}

/// Whether a queue may wait until the history of its keys is collected. The arguments are those of `Speed::of`.
pub(crate) fn may_wait(has_room: bool, behind: Duration) -> bool {
    has_room && behind <= BEHIND_MAX
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Speed {
    Full,
    /// Slower and in small batches, to leave capacity for clients.
    Reduced,
}

impl Speed {
    /// Chooses the speed. `has_room` is false if the disk is full. `behind` is how long the queue has continuously had
    /// due rows.
    pub(crate) fn of(is_idle: bool, has_room: bool, behind: Duration) -> Self {
        if is_idle || !has_room || behind > BEHIND_MAX { Self::Full } else { Self::Reduced }
    }

    /// The most rows in one command.
    pub(crate) fn batch_size(self) -> usize {
        match self {
            Self::Full => 1024,
            Self::Reduced => 128,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rows per second after a second with this many requests.
    fn rate_after(pace: &mut ReclaimPace, requests: u64) -> u64 {
        let (now, count) = (pace.measured.0 + Duration::from_secs(1), pace.measured.1 + requests);
        let speed = Speed::of(pace.is_idle(now, count), true, Duration::ZERO);
        let began = pace.free_at().max(now);
        pace.note_batch(speed, began, 100_000);
        (100_000.0 / (pace.free_at() - began).as_secs_f64()).round() as u64
    }

    #[test]
    fn reclaim_slows_down_for_clients_and_stays_faster_than_they_add_rows() {
        let mut pace = ReclaimPace::new(Instant::now(), 7);
        let found = [10, 1_000, 20_000, 90_000, 0].map(|requests| rate_after(&mut pace, requests));
        assert_eq!(found, [50_000, 6_000, 25_000, 50_000, 50_000]);
    }

    #[test]
    fn reclaim_runs_at_full_speed_if_the_disk_is_full_or_the_queue_is_behind() {
        assert_eq!(Speed::of(false, true, BEHIND_MAX), Speed::Reduced);
        assert_eq!(Speed::of(false, false, Duration::ZERO), Speed::Full);
        assert_eq!(Speed::of(false, true, 2 * BEHIND_MAX), Speed::Full);
    }

    #[test]
    fn a_queue_waits_for_history_neither_for_long_nor_on_a_full_disk() {
        assert!(may_wait(true, BEHIND_MAX));
        assert!(!may_wait(true, 2 * BEHIND_MAX) && !may_wait(false, Duration::ZERO));
    }
}
