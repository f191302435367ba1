//! Which requests are traced.
//!
//! A client can demand that its request is traced. Invariant: at most `DEMANDED_PER_SECOND_MAX` such demands are
//! granted per second.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use meridian_types::TraceParent;

/// The maximum number of traces per second that clients can demand.
const DEMANDED_PER_SECOND_MAX: u64 = 100;
/// The number of low bits of `demanded` that count requests. The upper bits identify the second to which the count
/// belongs.
const COUNT_BITS: u32 = 16;
const MILLION: u64 = 1_000_000;

/// Decides for each request whether it is traced.
pub(crate) struct Sampling {
    /// The number of traced requests per million.
    share: u64,
    requests: AtomicU64,
    demanded: AtomicU64,
    started: Instant,
}

impl Sampling {
    pub fn new(percent: f64) -> Self {
        let share = (percent.clamp(0.0, 100.0) * 10_000.0).round() as u64;
        Self { share, requests: AtomicU64::new(0), demanded: AtomicU64::new(0), started: Instant::now() }
    }

    /// Whether a request is traced. If the client sent a `traceparent` header, its sampled flag decides, up to the
    /// limit of `DEMANDED_PER_SECOND_MAX`. Of the other requests, the configured share is sampled at even intervals.
    pub fn takes(&self, client: Option<TraceParent>) -> bool {
        match client {
            Some(client) => client.is_sampled && self.takes_demanded(self.started.elapsed().as_secs()),
            None if self.share == 0 => false,
            None => {
                let number = self.requests.fetch_add(1, Ordering::Relaxed) % MILLION;
                (number + 1) * self.share / MILLION > number * self.share / MILLION
            }
        }
    }

    fn takes_demanded(&self, second: u64) -> bool {
        let count = |state: u64| if state >> COUNT_BITS == second { state & ((1 << COUNT_BITS) - 1) } else { 0 };
        let counted = self.demanded.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |state| {
            let count = count(state);
            (count < DEMANDED_PER_SECOND_MAX).then_some((second << COUNT_BITS) | (count + 1))
        });
        counted.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_share_of_requests_is_sampled_evenly() {
        for (percent, expected) in [(0.0, 0), (0.1, 10), (1.0, 100), (50.0, 5_000), (100.0, 10_000)] {
            let sampling = Sampling::new(percent);
            assert_eq!((0..10_000).filter(|_| sampling.takes(None)).count(), expected, "{percent}");
        }
    }

    #[test]
    fn the_sampled_flag_of_a_client_is_obeyed_up_to_a_rate_limit() {
        let text = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-";
        let sampling = Sampling::new(100.0);
        assert!(sampling.takes(Some(format!("{text}01").parse().unwrap())));
        assert!(!sampling.takes(Some(format!("{text}00").parse().unwrap())));
        let sampling = Sampling::new(0.0);
        for second in 5..8 {
            let taken = (0..1_000).filter(|_| sampling.takes_demanded(second)).count();
            assert_eq!(taken as u64, DEMANDED_PER_SECOND_MAX);
        }
    }
}
