//! Computes rates from recent readings of growing totals, and counts the events of the last minute.
//!
//! This module reads no clock; the monotonic time is passed in.
//!
//! Invariants:
//! - Memory is bounded by `READINGS_MAX` and `SLOTS`.
//! - A rate is never negative. A total can decrease when the replication from a datacenter restarts. A new window of
//!   readings then begins.
//! - Idle periods, in which nothing was pending, are excluded. They would lower the rate, and the estimated time to
//!   catch up would be too long.

use std::collections::VecDeque;

/// The period over which a rate is measured.
const WINDOW_MS: u64 = 10_000;
/// The maximum number of readings that are kept. Each replication status report adds one reading.
const READINGS_MAX: usize = 64;
/// The minimum time between two readings. A reading that comes sooner is skipped.
const READING_INTERVAL_MS: u64 = 250;
/// `MinuteCount` has one slot for each second of a minute.
const SLOTS: usize = 60;

/// The totals of one link (the replication from one source datacenter) at one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    /// The number of log entries at the source, and the number applied here, summed over all partitions.
    pub entries_there: u64,
    pub entries_here: u64,
    /// Bytes of the source's volumes that are durable here, and those still missing.
    pub bytes_here: u64,
    pub bytes_pending: u64,
}

impl Totals {
    fn is_idle_since(&self, before: &Self) -> bool {
        self == before && self.bytes_pending == 0 && self.entries_here >= self.entries_there
    }
}

/// The growth of `Totals` per second.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct PerSecond {
    pub entries_in: f64,
    pub entries_out: f64,
    pub bytes_out: f64,
}

/// The readings of one link.
#[derive(Debug, Default)]
pub(crate) struct Rates(VecDeque<(u64, Totals)>);

impl Rates {
    pub fn read(&mut self, now_ms: u64, totals: Totals) {
        if let Some((at_ms, last)) = self.0.back() {
            let went_back = totals.entries_there < last.entries_there
                || totals.entries_here < last.entries_here
                || totals.bytes_here < last.bytes_here;
            if went_back {
                self.0.clear();
            } else if now_ms.saturating_sub(*at_ms) < READING_INTERVAL_MS {
                return;
            } else if totals.is_idle_since(last) {
                self.0.clear();
            }
        }
        // One reading older than the window is kept, so that the rate covers the whole window.
        while self.0.get(1).is_some_and(|(at_ms, _)| now_ms.saturating_sub(*at_ms) >= WINDOW_MS)
            || self.0.len() >= READINGS_MAX
        {
            self.0.pop_front();
        }
        self.0.push_back((now_ms, totals));
    }

    pub fn per_second(&self) -> PerSecond {
        let (Some((from_ms, from)), Some((to_ms, to))) = (self.0.front(), self.0.back()) else {
            return PerSecond::default();
        };
        let seconds = to_ms.saturating_sub(*from_ms) as f64 / 1e3;
        if seconds <= 0.0 {
            return PerSecond::default();
        }
        PerSecond {
            entries_in: (to.entries_there - from.entries_there) as f64 / seconds,
            entries_out: (to.entries_here - from.entries_here) as f64 / seconds,
            bytes_out: (to.bytes_here - from.bytes_here) as f64 / seconds,
        }
    }
}

/// A count per second for the last minute, and the total.
#[derive(Debug)]
pub(crate) struct MinuteCount {
    /// The second that each slot belongs to, and its count.
    slots: [(u64, u64); SLOTS],
    total: u64,
}

impl Default for MinuteCount {
    fn default() -> Self {
        Self { slots: [(0, 0); SLOTS], total: 0 }
    }
}

impl MinuteCount {
    pub fn add(&mut self, now_ms: u64) {
        let second = now_ms / 1000;
        let slot = &mut self.slots[(second % SLOTS as u64) as usize];
        if slot.0 != second {
            *slot = (second, 0);
        }
        slot.1 += 1;
        self.total += 1;
    }

    pub fn total(&self) -> u64 {
        self.total
    }

    pub fn sum(&self, now_ms: u64) -> u64 {
        let second = now_ms / 1000;
        let fresh = self.slots.iter().filter(|(at, _)| second.saturating_sub(*at) < SLOTS as u64);
        fresh.map(|(_, count)| count).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn totals(there: u64, here: u64) -> Totals {
        Totals { entries_there: there, entries_here: here, bytes_here: here * 100, bytes_pending: 0 }
    }

    #[test]
    fn rates_cover_exactly_their_window() {
        let mut rates = Rates::default();
        assert_eq!(rates.per_second(), PerSecond::default());
        for second in 0..=30 {
            let fast = if second > 15 { (second - 15) * 100 } else { 0 };
            rates.read(second * 1000, totals(second * 10, fast));
        }
        let PerSecond { entries_in, entries_out, bytes_out } = rates.per_second();
        assert_eq!((entries_in, entries_out, bytes_out), (10.0, 100.0, 10_000.0));
        assert!(rates.0.len() <= 12, "{} readings are kept", rates.0.len());
    }

    #[test]
    fn idle_periods_do_not_lower_the_rate() {
        let mut rates = Rates::default();
        for second in 0..30 {
            rates.read(second * 1000, totals(50, 50));
        }
        assert_eq!(rates.per_second(), PerSecond::default());
        rates.read(30_000, totals(250, 150));
        rates.read(31_000, totals(350, 250));
        assert_eq!(rates.per_second().entries_out, 100.0);
    }

    #[test]
    fn a_decreased_total_restarts_the_rate() {
        let mut rates = Rates::default();
        rates.read(0, totals(100, 100));
        rates.read(1000, totals(0, 100));
        assert_eq!(rates.per_second(), PerSecond::default());
        rates.read(2000, totals(50, 100));
        assert_eq!(rates.per_second().entries_in, 50.0);
    }

    #[test]
    fn the_minute_count_drops_older_events() {
        let mut count = MinuteCount::default();
        count.add(1_000);
        count.add(1_900);
        count.add(59_000);
        assert_eq!((count.sum(59_000), count.sum(61_000), count.sum(119_000)), (3, 1, 0));
        count.add(121_500);
        assert_eq!((count.sum(121_500), count.total()), (1, 4));
    }
}
