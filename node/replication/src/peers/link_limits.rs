//! Limits the traffic on one link to another datacenter. A link has two channels, called lanes: the blob lane carries
//! the bytes of volumes, and the metadata lane carries the logs.
//!
//! This module limits the bytes in flight on the blob lane (the budget), the bytes per second on both lanes, and the
//! frequency of retries. Both lanes pull, so the limits apply to what this node requests. The metadata lane has a
//! separate limit on its bytes in flight (`metadata_lane`), so that a full blob lane never delays metadata.
//!
//! Invariants: a reservation larger than the whole budget is granted once the whole budget is free; nothing here blocks
//! a thread.

use std::sync::Arc;
use std::time::Duration;

use meridian_env::HybridClock;
use meridian_replicator::RateCap;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Limits the bytes that are in flight on the blob lane of one link.
pub(crate) struct LinkBudget {
    shares: Semaphore,
    bytes_max: u32,
}

impl LinkBudget {
    pub fn new(bytes_max: usize) -> Self {
        let bytes_max = u32::try_from(bytes_max).unwrap_or(u32::MAX).max(1);
        Self { shares: Semaphore::new(bytes_max as usize), bytes_max }
    }

    /// Waits until `bytes` of the budget are free, and reserves them. Dropping the permit releases them.
    pub async fn reserve(&self, bytes: usize) -> SemaphorePermit<'_> {
        let share = u32::try_from(bytes).unwrap_or(u32::MAX).min(self.bytes_max);
        self.shares.acquire_many(share).await.expect("the semaphore is never closed")
    }

    /// Bytes of the budget that are in use.
    #[cfg(test)]
    fn in_use(&self) -> u64 {
        u64::from(self.bytes_max).saturating_sub(self.shares.available_permits() as u64)
    }
}

/// The link's limit on bytes per second, if it has one.
pub(crate) struct LinkRate {
    clock: Arc<HybridClock>,
    cap: Option<Mutex<RateCap>>,
}

impl LinkRate {
    pub fn new(clock: Arc<HybridClock>, bytes_per_second_max: Option<u64>) -> Self {
        let cap = bytes_per_second_max.map(|most| Mutex::new(RateCap::new(most, clock.monotonic_ms())));
        Self { clock, cap }
    }

    /// Waits until the limit allows another request.
    pub async fn admit(&self) {
        let Some(cap) = &self.cap else { return };
        loop {
            let wait_ms = cap.lock().wait_ms(self.clock.monotonic_ms());
            if wait_ms == 0 {
                return;
            }
            tokio::time::sleep(Duration::from_millis(wait_ms)).await;
        }
    }

    /// Counts received bytes.
    pub fn spend(&self, bytes: usize) {
        if let Some(cap) = &self.cap {
            cap.lock().spend(self.clock.monotonic_ms(), bytes as u64);
        }
    }

    /// The largest range to request at once, so that the load on a limited link stays even.
    pub fn range_bytes_max(&self) -> usize {
        self.cap.as_ref().map_or(usize::MAX, |cap| cap.lock().range_bytes_max())
    }
}

/// The pauses between attempts. Each pause is twice as long as the one before, up to a limit. Random jitter keeps peers
/// that failed together from retrying together.
pub(crate) struct Backoff {
    min: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    pub fn new(min: Duration, max: Duration) -> Self {
        Self { min, max, next: min }
    }

    /// Starts again with the first pause.
    pub fn reset(&mut self) {
        self.next = self.min;
    }

    /// Sleeps for a random time between 50% and 100% of the current pause.
    pub async fn pause(&mut self) {
        let pause = self.next;
        self.next = (pause * 2).min(self.max);
        let half = pause / 2;
        let jitter_us = meridian_env::entropy::below(half.as_micros().max(1) as u64);
        tokio::time::sleep(half + Duration::from_micros(jitter_us)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_link_budget_is_never_exceeded_and_admits_the_largest_request() {
        let budget = LinkBudget::new(100);
        let first = budget.reserve(60).await;
        assert_eq!(budget.in_use(), 60);
        let second = tokio::time::timeout(Duration::from_millis(20), budget.reserve(60)).await;
        assert!(second.is_err(), "the second reservation did not wait");
        drop(first);
        let all = budget.reserve(1000).await;
        assert_eq!(budget.in_use(), 100);
        drop(all);
        assert_eq!(budget.in_use(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn backoff_doubles_up_to_a_limit_with_jitter_and_resets() {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(300));
        for expected_ms in [100, 200, 300, 300] {
            let began = tokio::time::Instant::now();
            backoff.pause().await;
            let (took, expected) = (began.elapsed(), Duration::from_millis(expected_ms));
            assert!(took >= expected / 2 && took <= expected + Duration::from_millis(2), "{took:?} of {expected:?}");
        }
        backoff.reset();
        assert_eq!(backoff.next, Duration::from_millis(100));
    }
}
