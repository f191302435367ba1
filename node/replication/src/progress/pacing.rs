//! Holds the responses to pulls while this node is under load, so that the other datacenters commit larger batches
//! (docs/design/replication.md#paced-pulls).
//!
//! The rate is limited by the generic cell rate algorithm: a few responses leave at once, and then one in each
//! interval. Logs and volumes share one schedule, so that rows and their bytes travel together.
//!
//! Invariants: no response is held for longer than the interval. None is held for `HURRY` after a client or a command
//! has begun to wait for replication.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// After a pause, so many responses are not held.
const BURST: u32 = 4;
/// Responses within this time count as one, because they carry the same write to several datacenters.
const SAME_RESPONSE: Duration = Duration::from_millis(4);
const HURRY: Duration = Duration::from_secs(2);

pub(crate) struct Pacing {
    interval: Duration,
    schedule: Mutex<Schedule>,
    hurried: Notify,
}

struct Schedule {
    /// When the whole burst is available again.
    rested: Instant,
    counted: Option<Instant>,
    hurries_until: Instant,
}

impl Pacing {
    /// With an `interval` of zero, nothing is held.
    pub fn new(interval: Duration) -> Self {
        let now = Instant::now();
        let schedule = Schedule { rested: now, counted: None, hurries_until: now };
        Self { interval, schedule: Mutex::new(schedule), hurried: Notify::new() }
    }

    /// Waits until the next response is due, but not beyond `deadline`.
    pub async fn hold(&self, deadline: Instant) {
        let (hurried, now) = (self.hurried.notified(), Instant::now());
        let delay = match &*self.schedule.lock() {
            schedule if now < schedule.hurries_until => Duration::ZERO,
            schedule => schedule.rested.saturating_duration_since(now).saturating_sub(self.interval * (BURST - 1)),
        };
        if !delay.is_zero() {
            let _ = tokio::time::timeout_at(deadline.min(now + delay), hurried).await;
        }
    }

    /// Counts a response that carries writes. After a full one, the caller is behind, and the next is not held.
    pub fn count(&self, is_full: bool) {
        let (schedule, now) = (&mut *self.schedule.lock(), Instant::now());
        if is_full {
            schedule.rested = now;
        } else if schedule.counted.is_none_or(|counted| now >= counted + SAME_RESPONSE) {
            schedule.rested = (schedule.rested.max(now) + self.interval).min(now + self.interval * BURST);
            schedule.counted = Some(now);
        }
    }

    /// Releases the held responses, and holds none for a while.
    pub fn hurry(&self) {
        self.schedule.lock().hurries_until = Instant::now() + HURRY;
        self.hurried.notify_waiters();
    }

    /// Whether responses are held, or will be soon unless `hurry` is called.
    pub fn needs_hurry(&self) -> bool {
        !self.interval.is_zero() && self.schedule.lock().hurries_until < Instant::now() + HURRY / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(50);

    /// The milliseconds for which each of six responses is held. The caller returns after 5 ms.
    async fn holds(pacing: &Pacing, is_full: bool) -> [u128; 6] {
        let mut holds = [0; 6];
        for held in &mut holds {
            tokio::time::sleep(Duration::from_millis(5)).await;
            let began = Instant::now();
            pacing.hold(began + HURRY).await;
            *held = began.elapsed().as_millis();
            pacing.count(is_full);
        }
        holds
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_load_of_small_responses_is_held() {
        let pacing = Pacing::new(INTERVAL);
        assert_eq!(holds(&pacing, false).await, [0, 0, 0, 0, 30, 45]);
        assert_eq!(holds(&pacing, true).await, [45, 0, 0, 0, 0, 0]);
        assert_eq!(holds(&Pacing::new(Duration::ZERO), false).await, [0; 6]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_for_replication_releases_the_held_responses() {
        let pacing = Pacing::new(INTERVAL);
        holds(&pacing, false).await;
        let began = Instant::now();
        futures::join!(pacing.hold(began + HURRY), async { pacing.hurry() });
        assert!(began.elapsed().is_zero() && !pacing.needs_hurry());
        assert_eq!(holds(&pacing, false).await, [0; 6]);
        tokio::time::sleep(HURRY).await;
        assert!(pacing.needs_hurry() && holds(&pacing, false).await[5] > 0);
    }
}
