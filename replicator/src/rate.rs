//! Limits the bytes received per second with a token bucket. Received bytes are subtracted from the bucket, even if its
//! balance becomes negative (a debt). The next request waits until the debt is paid. So no response has to be
//! truncated, and the average rate stays within the limit for responses of any size.
//!
//! This module reads no clock: the caller passes a monotonic time in milliseconds. Invariants: in any period, admitted
//! requests receive at most `rate * duration` bytes, plus one burst, plus one response. A clock that stops or steps
//! back adds no tokens.

/// A burst is as many bytes as the maximum rate allows in this many milliseconds. After an idle period, one burst may
/// arrive at once.
const BURST_MS: u64 = 250;
/// The lower limit of `range_bytes_max`. A smaller byte range is not worth a request.
const RANGE_BYTES_MIN: u64 = 64 << 10;

/// A token bucket that limits the bytes received per second.
#[derive(Debug, Clone)]
pub struct RateCap {
    bytes_per_second_max: u64,
    /// The amount that may still be received, in thousandths of a byte. A negative value is a debt.
    millibytes: i128,
    at_ms: u64,
}

impl RateCap {
    /// `bytes_per_second_max` of zero counts as one.
    pub fn new(bytes_per_second_max: u64, now_ms: u64) -> Self {
        let mut cap = Self { bytes_per_second_max: bytes_per_second_max.max(1), millibytes: 0, at_ms: now_ms };
        cap.millibytes = cap.burst();
        cap
    }

    /// Counts received bytes.
    pub fn spend(&mut self, now_ms: u64, bytes: u64) {
        self.refill(now_ms);
        self.millibytes -= i128::from(bytes) * 1000;
    }

    /// How long the next request has to wait; zero when it may be sent.
    pub fn wait_ms(&mut self, now_ms: u64) -> u64 {
        self.refill(now_ms);
        let debt = u128::try_from(-self.millibytes).unwrap_or(0);
        u64::try_from(debt.div_ceil(u128::from(self.bytes_per_second_max))).unwrap_or(u64::MAX)
    }

    /// How many bytes to request at once: a quarter of a second's worth, so that the load on the link stays even.
    pub fn range_bytes_max(&self) -> usize {
        usize::try_from((self.bytes_per_second_max / 4).max(RANGE_BYTES_MIN)).unwrap_or(usize::MAX)
    }

    fn refill(&mut self, now_ms: u64) {
        let passed_ms = now_ms.saturating_sub(self.at_ms);
        self.at_ms = self.at_ms.max(now_ms);
        let more = i128::from(passed_ms) * i128::from(self.bytes_per_second_max);
        self.millibytes = (self.millibytes + more).min(self.burst());
    }

    fn burst(&self) -> i128 {
        i128::from(self.bytes_per_second_max) * i128::from(BURST_MS)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn exceeding_the_rate_delays_the_next_request() {
        let mut cap = RateCap::new(1000, 0);
        assert_eq!(cap.wait_ms(0), 0);
        cap.spend(0, 1250);
        assert_eq!(cap.wait_ms(0), 1000, "the first 250 bytes are the burst and must not add to the wait");
        assert_eq!(cap.wait_ms(999), 1);
        assert_eq!(cap.wait_ms(1000), 0);
    }

    #[test]
    fn idle_time_accumulates_at_most_one_burst() {
        let mut cap = RateCap::new(1000, 10_000);
        cap.spend(1_000_000, 1250);
        assert_eq!(cap.wait_ms(1_000_000), 1000);
        assert_eq!(cap.wait_ms(5), 1000);
        assert_eq!(cap.wait_ms(1_000_500), 500);
    }

    proptest! {
        #[test]
        fn the_average_rate_is_limited_for_any_request_sizes(
            sizes in prop::collection::vec(1u64..5_000_000, 1..60),
            most in 1_000u64..100_000_000,
        ) {
            let (mut cap, mut now_ms, mut spent) = (RateCap::new(most, 0), 0u64, 0u64);
            for size in &sizes {
                now_ms += cap.wait_ms(now_ms);
                cap.spend(now_ms, *size);
                spent += size;
            }
            now_ms += cap.wait_ms(now_ms);
            let allowed = u128::from(most) * u128::from(now_ms + BURST_MS) / 1000 + 1;
            prop_assert!(u128::from(spent) <= allowed, "{spent} in {now_ms} ms at {most}");
            let least = u128::from(most) * u128::from(now_ms.saturating_sub(sizes.len() as u64 + 1)) / 1000;
            prop_assert!(u128::from(spent) >= least, "the link idles: {spent} in {now_ms} ms at {most}");
        }
    }
}
