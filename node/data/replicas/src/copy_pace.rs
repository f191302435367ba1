//! Throttles repair copies while they increase the latency of client writes.
//!
//! A copy transfers a volume to this node in pieces. Client appends use the same disks and links, so their latency
//! shows whether copies delay clients. The usual latency is measured while no copy runs. When the latency is clearly
//! higher during copies, each copy pauses after every piece.
//!
//! Invariants: copies do not pause on a node without clients; copies run at least a fifth of the time.

use std::time::Duration;

use meridian_workers::Pacer;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A pause lasts at most this many times as long as the transfer of the preceding piece.
const PAUSE_FACTOR_MAX: u32 = 4;
/// The upper limit of any pause. A transfer may take long merely because the source did not respond. Such a delay says
/// nothing about the load, so it must not cause a long pause.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Clients count as delayed if `recent latency > 2 * usual latency + DELAY_ALLOWED`.
const DELAY_ALLOWED: Duration = Duration::from_millis(2);
/// The usual latency is a moving average over about this many appends.
const USUAL_APPENDS: u32 = 64;
/// A copy counts as running for this long after the end of its last pause. Appends during that time may have been
/// delayed by the copy, so they don't count towards the usual latency.
const COPYING_FOR: Duration = Duration::from_secs(2);

/// Shared by all copies to one node.
#[derive(Default)]
pub(crate) struct CopyPace(Mutex<Pace>);

impl CopyPace {
    /// Records the latency of an append that started at `began` and has just succeeded.
    pub(crate) fn appended(&self, began: Instant) {
        let now = Instant::now();
        self.0.lock().appended(now, now - began);
    }

    /// Waits until a copy may continue. `began` is the time at which the transfer of its last piece started.
    pub(crate) async fn pause(&self, began: Instant) {
        let now = Instant::now();
        let until = self.0.lock().copied(now, now - began);
        if until > now {
            tokio::time::sleep_until(until).await;
        }
    }
}

/// The pacing logic. It reads no clock, so tests can pass in the time.
#[derive(Default)]
struct Pace {
    usual: Option<Duration>,
    /// The total latency and the number of the appends since the last piece.
    recent: (Duration, u32),
    factor: u32,
    /// The pauses of concurrent copies run one after another and do not overlap.
    pauses: Pacer,
}

impl Pace {
    fn appended(&mut self, now: Instant, latency: Duration) {
        if self.pauses.free_at().is_some_and(|free_at| now < free_at + COPYING_FOR) {
            self.recent = (self.recent.0 + latency, self.recent.1 + 1);
            return;
        }
        let usual = self.usual.unwrap_or(latency);
        self.usual = Some((usual * (USUAL_APPENDS - 1) + latency) / USUAL_APPENDS);
        (self.recent, self.factor) = Default::default();
    }

    /// Returns the time at which the copy may continue.
    fn copied(&mut self, now: Instant, took: Duration) -> Instant {
        let (sum, count) = std::mem::take(&mut self.recent);
        let latencies = sum.checked_div(count).zip(self.usual);
        let is_delayed = latencies.is_some_and(|(recent, usual)| recent > 2 * usual + DELAY_ALLOWED);
        self.factor = if is_delayed { (2 * self.factor).clamp(1, PAUSE_FACTOR_MAX) } else { self.factor / 2 };
        self.pauses.reserve(now, (took * self.factor).min(PAUSE_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns the pause after each piece, in ms. Every piece takes 100 ms. `latencies_ms` has one entry per piece: the
    /// latency of a client append during that piece, or `None` if there is no append.
    fn pauses_ms(latencies_ms: &[Option<u32>]) -> Vec<u128> {
        let (mut pace, mut now) = (Pace::default(), Instant::now());
        (0..100).for_each(|_| pace.appended(now, 3 * MS));
        pace.copied(now, 100 * MS);
        let pause = |latency_ms: &Option<u32>| {
            now += 100 * MS;
            latency_ms.iter().for_each(|ms| pace.appended(now, *ms * MS));
            let pause = pace.copied(now, 100 * MS) - now;
            now += pause;
            pause.as_millis()
        };
        latencies_ms.iter().map(pause).collect()
    }

    #[test]
    fn copies_pause_only_while_clients_are_delayed() {
        assert_eq!(pauses_ms(&[None, Some(3), Some(8), None]), [0; 4]);
        let (slow, usual) = (Some(30), Some(3));
        assert_eq!(pauses_ms(&[slow, slow, slow, slow, usual, usual, None]), [100, 200, 400, 400, 200, 100, 0]);
    }

    #[test]
    fn the_usual_latency_adapts_while_no_copy_runs() {
        let (mut pace, start) = (Pace::default(), Instant::now());
        pace.appended(start, MS);
        pace.copied(start, 100 * MS);
        let later = start + 2 * COPYING_FOR;
        (0..1000).for_each(|_| pace.appended(later, 50 * MS));
        pace.copied(later, 100 * MS);
        pace.appended(later, 60 * MS);
        assert_eq!(pace.copied(later, 100 * MS), later);
    }
}
