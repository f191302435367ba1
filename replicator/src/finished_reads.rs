//! Determines when all reads of replaced data have finished. *Stable-data* is the time up to which every
//! datacenter has all writes, including their bytes.
//!
//! A read that begins after a row was replaced everywhere finds the new row. A read that began earlier may continue
//! with the old bytes for at most the *read grace*, a setting. The old bytes are therefore kept for at least this
//! duration, counted from the moment when stable-data passes the time of the replacement.
//!
//! Invariant: the value that `advance` returns was recorded at least the read grace and a margin ago.

use std::collections::VecDeque;

use meridian_types::Timestamp;

/// A safety margin that is added to the maximum duration of a read. The clocks of other nodes may run a little slower.
/// Also, a read can notice that its row was replaced only after it has finished sending a piece of data. The margin
/// is never longer than the read grace.
const MARGIN_MS_MAX: u64 = 5_000;
/// At most one value is recorded per interval of this length, which bounds the memory.
const RESOLUTION_MS: u64 = 1_000;

/// The recent values of stable-data, with the monotonic time at which each was first known here.
#[derive(Debug)]
pub struct FinishedReads {
    wait_ms: u64,
    noted: VecDeque<(u64, Timestamp)>,
    through: Timestamp,
}

impl FinishedReads {
    /// `read_grace_ms` is how long a download may continue after its object was replaced.
    pub fn new(read_grace_ms: u64) -> Self {
        let wait_ms = read_grace_ms + read_grace_ms.min(MARGIN_MS_MAX);
        Self { wait_ms, noted: VecDeque::new(), through: Timestamp::ZERO }
    }

    /// Records the current stable-data. Returns the newest value that was recorded at least the read grace and the
    /// margin ago. If data was replaced at or before the returned time, no running read needs that data.
    pub fn advance(&mut self, now_ms: u64, stable_data: Timestamp) -> Timestamp {
        let is_new = self.noted.back().is_none_or(|(_, last)| *last < stable_data);
        let is_due = self.noted.back().is_none_or(|(at_ms, _)| now_ms >= at_ms + RESOLUTION_MS);
        if is_new && is_due && stable_data > self.through {
            self.noted.push_back((now_ms, stable_data));
        }
        while let Some((_, passed)) = self.noted.pop_front_if(|(at_ms, _)| now_ms >= *at_ms + self.wait_ms) {
            self.through = passed;
        }
        self.through
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stable_data_is_returned_only_after_the_maximum_read_duration() {
        let (mut reads, at) = (FinishedReads::new(60_000), Timestamp::from_raw);
        let wait_ms = 65_000;
        assert_eq!(reads.advance(10_000, at(5)), Timestamp::ZERO);
        assert_eq!(reads.advance(12_000, at(9)), Timestamp::ZERO);
        assert_eq!(reads.advance(10_000 + wait_ms - 1, at(9)), Timestamp::ZERO);
        assert_eq!(reads.advance(10_000 + wait_ms, at(9)), at(5));
        assert_eq!(reads.advance(12_000 + wait_ms, at(9)), at(9));
        assert_eq!(reads.advance(99_000 + wait_ms, at(9)), at(9));
    }

    #[test]
    fn frequent_values_take_bounded_memory() {
        let mut reads = FinishedReads::new(60_000);
        let mut last = Timestamp::ZERO;
        for now_ms in 0..300_000 {
            last = reads.advance(now_ms, Timestamp::from_raw(now_ms + 1));
        }
        assert!(reads.noted.len() as u64 <= 65_000 / RESOLUTION_MS + 1);
        assert!(last.raw() > 300_000 - 65_000 - 2 * RESOLUTION_MS);
    }
}
