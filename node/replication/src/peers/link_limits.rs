//! Limits the traffic on one link to another datacenter.
//!
//! This module limits the bytes in flight on the blob lane (the budget), and the bytes per second on both lanes.
//! Both lanes pull, so the limits apply to what this node requests. The metadata lane has a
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
pub struct LinkBudget {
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

    /// Like `reserve`, but returns `None` instead of waiting.
    pub fn try_reserve(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        self.shares.try_acquire_many(u32::try_from(bytes).ok()?).ok()
    }

    /// Bytes of the budget that are in use.
    #[cfg(test)]
    fn in_use(&self) -> u64 {
        u64::from(self.bytes_max).saturating_sub(self.shares.available_permits() as u64)
    }
}

/// The link's limit on bytes per second, if it has one.
pub struct LinkRate {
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
}
