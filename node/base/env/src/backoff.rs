//! The pauses between the attempts of an operation that fails.

use std::time::Duration;

use crate::entropy;

/// Each pause is twice as long as the one before, up to a limit.
#[derive(Debug, Clone)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    next: Duration,
    has_jitter: bool,
}

impl Backoff {
    /// The first pause is `min`, and no later one is longer than `max`.
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max, next: min, has_jitter: false }
    }

    /// Shortens each pause at random by up to half, so that nodes that failed together do not retry together.
    #[must_use]
    pub const fn with_jitter(mut self) -> Self {
        self.has_jitter = true;
        self
    }

    /// Starts again with the first pause.
    pub fn reset(&mut self) {
        self.next = self.min;
    }

    /// The length of the pause that is due now. Each call counts as one attempt.
    pub fn next_pause(&mut self) -> Duration {
        let pause = self.next;
        self.next = pause.saturating_mul(2).min(self.max);
        if !self.has_jitter {
            return pause;
        }
        let half = pause / 2;
        half + Duration::from_micros(entropy::below(half.as_micros().max(1) as u64))
    }

    /// Sleeps for `next_pause`.
    pub async fn pause(&mut self) {
        tokio::time::sleep(self.next_pause()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_a_limit_with_jitter_and_resets() {
        let mut exact = Backoff::new(Duration::from_millis(100), Duration::from_millis(300));
        let mut jittered = exact.clone().with_jitter();
        for _ in 0..2 {
            for expected in [100, 200, 300, 300].map(Duration::from_millis) {
                assert_eq!(exact.next_pause(), expected);
                assert!((expected / 2..expected).contains(&jittered.next_pause()));
            }
            exact.reset();
            jittered.reset();
        }
    }
}
