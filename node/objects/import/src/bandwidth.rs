//! Limits the speed of an import: all transfers of a bucket share one budget.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A budget of bytes per second.
#[derive(Debug)]
pub struct Bandwidth {
    /// 0: no limit.
    bytes_per_second: u64,
    /// The time at which all bytes reserved so far will have been transferred at this rate.
    free_at: Mutex<Option<Instant>>,
}

impl Bandwidth {
    pub fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second, free_at: Mutex::new(None) }
    }

    /// Waits until the rate limit allows `bytes` more.
    pub async fn take(&self, bytes: usize) {
        let Some(until) = self.reserve(Instant::now(), bytes) else { return };
        tokio::time::sleep_until(until).await;
    }

    fn reserve(&self, now: Instant, bytes: usize) -> Option<Instant> {
        if self.bytes_per_second == 0 {
            return None;
        }
        let duration = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let mut free_at = self.free_at.lock();
        let until = free_at.map_or(now, |free_at| free_at.max(now)) + duration;
        *free_at = Some(until);
        Some(until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn transfers_share_a_budget() {
        let (now, limited) = (Instant::now(), Bandwidth::new(1000));
        assert_eq!(limited.reserve(now, 500), Some(now + Duration::from_millis(500)));
        assert_eq!(limited.reserve(now, 500), Some(now + Duration::from_secs(1)));
        let later = now + Duration::from_secs(9);
        assert_eq!(
            limited.reserve(later, 1000),
            Some(later + Duration::from_secs(1)),
            "unused time must not be saved up"
        );
        assert_eq!(Bandwidth::new(0).reserve(now, 1 << 40), None);
    }
}
