//! Spreads work over time. Each caller decides what its work costs.

use std::time::Duration;

use tokio::time::Instant;

/// Gives out time slots that do not overlap. Unused time is not saved up. It reads no clock.
#[derive(Debug, Default)]
pub struct Pacer {
    free_at: Option<Instant>,
}

impl Pacer {
    /// Takes the next slot of this length, and returns its end.
    pub fn reserve(&mut self, now: Instant, length: Duration) -> Instant {
        *self.free_at.insert(self.free_at.map_or(now, |free_at| free_at.max(now)) + length)
    }

    /// Like `reserve`, for `amount` units at `per_second`, which is not zero.
    pub fn reserve_at_rate(&mut self, now: Instant, amount: usize, per_second: u64) -> Instant {
        self.reserve(now, Duration::from_secs_f64(amount as f64 / per_second as f64))
    }

    /// The end of the last slot.
    pub fn free_at(&self) -> Option<Instant> {
        self.free_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_follow_each_other_and_unused_time_is_lost() {
        let (now, mut pacer, second) = (Instant::now(), Pacer::default(), Duration::from_secs(1));
        assert_eq!(pacer.reserve_at_rate(now, 500, 1000), now + second / 2);
        assert_eq!(pacer.reserve_at_rate(now, 500, 1000), now + second);
        assert_eq!(pacer.reserve(now + 9 * second, second), now + 10 * second);
    }
}
