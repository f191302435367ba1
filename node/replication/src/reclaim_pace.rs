//! How fast a node processes the reclaim queues.
//!
//! Reclaim uses the same processors, logs and volumes as the clients. On an idle node it works in large batches. While
//! clients send requests, it works in small batches at even intervals, so that no request waits for long.
//!
//! Invariants: the rate is at most `ROWS_PER_SECOND_MAX`; below that limit it is higher than the rate at which the
//! requests of this node add rows, so the queues do not grow because of the pace.

use std::time::Duration;

use tokio::time::Instant;

/// The most rows per second over the partitions that this node leads.
const ROWS_PER_SECOND_MAX: u64 = 50_000;
/// While clients send requests, this many rows per second are processed, plus one row for each request.
const ROWS_PER_SECOND_BUSY: u64 = 5_000;
/// Rows in one command on an idle node, and on a busy one.
const ROWS_IN_BATCH_IDLE: usize = 1024;
const ROWS_IN_BATCH_BUSY: usize = 128;
/// A node with fewer requests per second is idle. Its own workers send some requests too.
const REQUESTS_PER_SECOND_IDLE: u64 = 50;
/// The rate of requests is measured over at least this time.
const MEASURED_FOR: Duration = Duration::from_millis(200);

/// Shared by the partitions of one node.
pub(crate) struct ReclaimPace {
    /// When the next batch may begin.
    pub(crate) free_at: Instant,
    /// When the current measurement began, and the node's count of requests at that time.
    measured: (Instant, u64),
    requests_per_second: u64,
}

impl ReclaimPace {
    pub(crate) fn new(now: Instant, requests: u64) -> Self {
        Self { free_at: now, measured: (now, requests), requests_per_second: 0 }
    }

    /// The most rows of a batch that begins now. `requests` is the node's count of requests since its start.
    pub(crate) fn batch_size(&mut self, now: Instant, requests: u64) -> usize {
        let (since, before) = self.measured;
        if now - since >= MEASURED_FOR {
            self.requests_per_second = (requests - before) * 1000 / (now - since).as_millis() as u64;
            self.measured = (now, requests);
        }
        if self.is_idle() { ROWS_IN_BATCH_IDLE } else { ROWS_IN_BATCH_BUSY }
    }

    /// Notes a batch of `rows` rows that began at `began`, and so delays the next one.
    pub(crate) fn note_batch(&mut self, began: Instant, rows: usize) {
        let busy = (ROWS_PER_SECOND_BUSY + self.requests_per_second).min(ROWS_PER_SECOND_MAX);
        let rate = if self.is_idle() { ROWS_PER_SECOND_MAX } else { busy };
        self.free_at = began + Duration::from_micros(rows as u64 * 1_000_000 / rate);
    }

    /// Whether the node was idle at the last measurement.
    pub(crate) fn is_idle(&self) -> bool {
        self.requests_per_second < REQUESTS_PER_SECOND_IDLE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size of the batches, and the rows per second, after a second with this many requests.
    fn pace_after(pace: &mut ReclaimPace, requests: u64) -> (usize, u64) {
        let (now, count) = (pace.measured.0 + Duration::from_secs(1), pace.measured.1 + requests);
        let size = pace.batch_size(now, count);
        pace.note_batch(now, 100_000);
        (size, (100_000.0 / (pace.free_at - now).as_secs_f64()).round() as u64)
    }

    #[test]
    fn reclaim_slows_down_for_clients_and_stays_faster_than_they_add_rows() {
        let mut pace = ReclaimPace::new(Instant::now(), 7);
        let found = [10, 1_000, 20_000, 90_000, 0].map(|requests| pace_after(&mut pace, requests));
        assert_eq!(found, [(1024, 50_000), (128, 6_000), (128, 25_000), (128, 50_000), (1024, 50_000)]);
    }
}
