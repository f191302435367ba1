//! The rate limit of one direction of a link, shared by all its connections.

use std::num::NonZeroU64;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

/// Enforces the rate limit by tracking the time at which all reserved bytes will have been transmitted.
#[derive(Debug, Default)]
pub(super) struct Pacer {
    free_at: Mutex<Option<Instant>>,
}

impl Pacer {
    /// Reserves the link for `size` bytes; returns the time at which the last of them is transmitted.
    pub fn reserve(&self, now: Instant, size: usize, bytes_per_s: NonZeroU64) -> Instant {
        let mut free_at = self.free_at.lock().expect("nothing panics while it holds the lock");
        let from = free_at.map_or(now, |at| at.max(now));
        let through = from + Duration::from_secs_f64(size as f64 / bytes_per_s.get() as f64);
        *free_at = Some(through);
        through
    }

    /// Discards all reservations after the rate has changed. Waiting senders then reserve again at the new rate.
    pub fn forget(&self) {
        *self.free_at.lock().expect("nothing panics while it holds the lock") = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pacer_sends_in_order_and_accumulates_no_credit_when_idle() {
        let (pacer, rate) = (Pacer::default(), NonZeroU64::new(1000).unwrap());
        let start = Instant::now();
        assert_eq!(pacer.reserve(start, 500, rate), start + Duration::from_millis(500));
        assert_eq!(pacer.reserve(start, 500, rate), start + Duration::from_millis(1000));
        let later = start + Duration::from_secs(60);
        assert_eq!(pacer.reserve(later, 100, rate), later + Duration::from_millis(100));
        pacer.forget();
        assert_eq!(pacer.reserve(start, 100, rate), start + Duration::from_millis(100));
    }
}
