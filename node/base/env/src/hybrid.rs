//! The hybrid clock of a node: the only source of stamps (the timestamps that order writes) in the process.
//!
//! `ClockGuard` decides which stamps may be issued. This module adds the lock, the wall clock, and a thread that
//! persists the bound: an upper limit for stamps, written in advance so that a restart never repeats a stamp. The
//! thread writes only while stamps are requested, so an idle node writes nothing. The first stamp after an idle period
//! therefore waits for one sync.
//!
//! Invariants:
//! - No stamp is issued above the last durable bound (stamps-below-durable-bound).
//! - If the bound cannot be persisted any more, no stamp above the last durable bound is ever issued
//!   (failed-sync-is-final).
//! - The lock is never held across I/O.

mod one_site;

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use meridian_replicator::{ClockConfig, ClockError, ClockGuard, RunAhead};
use meridian_types::Timestamp;
use parking_lot::{Condvar, Mutex};
use tokio::sync::{Notify, watch};

use crate::bound::{BoundError, BoundFile};
use crate::hybrid::one_site::OneSite;
use crate::{Clock, FileSystem, Thread, local_disk};

/// The longest time that a waiter sleeps before it tries again. The waiter wakes earlier when the bound advances.
const RETRY_MS: u64 = 20;
/// How long a request for a stamp waits after the wall clock has jumped. The new time must first be compared with the
/// peers' clocks, which takes a second or two.
const STEP_WAIT_MS: u64 = 4_000;
/// The longest wait after a restart, as a multiple of the allowed clock skew. If a longer wait would be needed, the
/// wall clock has gone back, and the request for a stamp fails.
const RESTART_WAIT_SKEWS_MAX: u64 = 2;

/// If stamps are further ahead of the wall clock than this, nothing waits for it, and the operator is advised.
const AHEAD_MS_MAX: u64 = 10_000;

/// Issues strictly increasing stamps, also across restarts.
pub struct HybridClock {
    shared: Arc<Shared>,
    config: ClockConfig,
    /// The bound that the previous process has left.
    earlier_bound: Timestamp,
    thread: Option<Thread>,
}

struct Shared {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    /// Wakes the thread to persist a bound or to stop.
    wanted: Notify,
    /// Wakes blocked threads when the bound has advanced or can no longer advance.
    moved: Condvar,
    /// Wakes async tasks on the same events as `moved`. The value has no meaning.
    progress: watch::Sender<u64>,
    failed: OnceLock<String>,
    /// No more stamps are issued.
    forbidden: AtomicBool,
    given_up: AtomicBool,
    /// After a jump of the wall clock, requests for stamps wait until this monotonic time. 0 if there was no jump.
    step_wait_until_ms: AtomicU64,
    /// See `RunAhead`.
    ahead_until_unix_ms: AtomicU64,
    site: OneSite,
}

struct State {
    guard: ClockGuard,
    wanted: Option<Timestamp>,
    /// Set when the other datacenters have declared this datacenter lost (`give_up`). The thread must then record that
    /// fact durably.
    notes_given_up: bool,
    stopping: bool,
}

impl HybridClock {
    /// Opens the clock. Its bound is stored in the file `path`, which is created if it is missing. The file gets its
    /// own `FileSystem`, so an I/O error on another file does not stop the clock.
    ///
    /// # Errors
    /// `BoundError::Damaged` when the previous process's bound cannot be read. Without that bound, this node could
    /// issue a stamp twice.
    pub fn open(path: &Path, clock: Arc<dyn Clock>, config: ClockConfig) -> Result<Arc<Self>, BoundError> {
        Self::open_on(&*local_disk(), path, clock, config)
    }

    /// `open` on the given disk.
    pub fn open_on(
        disk: &dyn FileSystem,
        path: &Path,
        clock: Arc<dyn Clock>,
        config: ClockConfig,
    ) -> Result<Arc<Self>, BoundError> {
        let (file, bound) = BoundFile::open(disk, path)?;
        let (guard, is_given_up) = (ClockGuard::new(config, bound), file.is_given_up());
        let shared = Arc::new(Shared {
            clock,
            state: Mutex::new(State { guard, wanted: None, notes_given_up: false, stopping: false }),
            wanted: Notify::new(),
            moved: Condvar::new(),
            progress: watch::Sender::new(0),
            failed: OnceLock::new(),
            forbidden: AtomicBool::new(false),
            given_up: AtomicBool::new(is_given_up),
            step_wait_until_ms: AtomicU64::new(0),
            ahead_until_unix_ms: AtomicU64::new(0),
            site: OneSite::new(file.note()),
        });
        let thread = Thread::spawn("clock-bound".to_owned(), Arc::clone(&shared).persist(file));
        let thread = thread.map_err(|error| crate::DiskError::io("start the thread of", path, error))?;
        Ok(Arc::new(Self { shared, config, earlier_bound: bound.unwrap_or(Timestamp::ZERO), thread: Some(thread) }))
    }

    /// Returns a stamp above everything issued or observed.
    ///
    /// # Errors
    /// `WaitForBound`: the bound is being persisted, try again or use `next_waiting`. The others: see `ClockError`.
    pub fn next(&self) -> Result<Timestamp, ClockError> {
        self.shared.stamp(&mut self.shared.state.lock())
    }

    /// Like `next`, but waits until the bound is persisted. After a restart, it also waits until the wall clock has
    /// passed the old bound. Each of these waits takes at most about half the allowed skew. After a jump of the wall
    /// clock, it waits up to `STEP_WAIT_MS` for the new time to be accepted.
    ///
    /// # Errors
    /// `WaitForBound` when the bound cannot be persisted any more (`failed` returns the reason); `RestartWait` when the
    /// wall clock is so far behind the old bound that the wait would be too long. The others: see `ClockError`.
    pub async fn next_waiting(&self) -> Result<Timestamp, ClockError> {
        // Subscribe before the attempt, so that no change is missed.
        let mut progress = self.shared.progress.subscribe();
        loop {
            match self.next() {
                Ok(stamp) => return Ok(stamp),
                Err(error) => {
                    let wait = self.retry_after(&error).ok_or(error)?;
                    let _ = tokio::time::timeout(wait, progress.changed()).await; // try again either way
                }
            }
        }
    }

    /// `next_waiting` for blocking threads.
    ///
    /// # Errors
    /// As `next_waiting`.
    pub fn next_blocking(&self) -> Result<Timestamp, ClockError> {
        let mut state = self.shared.state.lock();
        loop {
            match self.shared.stamp(&mut state) {
                Ok(stamp) => return Ok(stamp),
                Err(error) => {
                    let wait = self.retry_after(&error).ok_or(error)?;
                    let thread = self.thread.as_ref().expect("it is taken only when the clock is dropped");
                    thread.wait(&self.shared.moved, &mut state, wait);
                }
            }
        }
    }

    /// Advances the clock to a timestamp from this datacenter, so that later stamps are greater. The timestamp may be
    /// the stamp of an applied log entry or of a chunk of an object. It may also be a closed timestamp: a promise that
    /// no later write gets a stamp at or below it.
    pub fn observe(&self, seen: Timestamp) {
        self.shared.state.lock().guard.observe(seen);
    }

    /// Like `observe`, but for a stamp from another datacenter.
    ///
    /// # Errors
    /// `Skewed` if the stamp is further ahead of the wall clock than allowed. The clock is then unchanged.
    pub fn observe_remote(&self, remote: Timestamp) -> Result<(), ClockError> {
        let mut state = self.shared.state.lock();
        state.guard.observe_remote(self.wall().max(self.shown()), remote)
    }

    /// Checks that a remote stamp is not too far ahead of the local wall clock. Does not advance the clock.
    ///
    /// # Errors
    /// `Skewed`.
    pub fn check_remote(&self, remote: Timestamp) -> Result<(), ClockError> {
        self.shared.state.lock().guard.check_remote(self.wall().max(self.shown()), remote)
    }

    /// Whether a remote clock is ahead by more than the allowed skew. `offset_ms` is the remote clock minus the local
    /// clock. Stamps from such a remote clock are refused.
    pub fn is_too_far_ahead(&self, offset_ms: i64) -> bool {
        offset_ms > 0 && offset_ms.unsigned_abs() > self.config.skew_ms_max
    }

    /// Checks the wall clock against the clocks of peers. Each value is one peer's clock minus the local one, in ms.
    /// `siblings_ms` has the values for peers in this datacenter, and `others_ms` has the values for peers in other
    /// datacenters.
    ///
    /// # Errors
    /// `PeersDisagree`: no stamp is issued until a later call succeeds.
    pub fn check_peers(&self, siblings_ms: &[i64], others_ms: &[i64]) -> Result<(), ClockError> {
        self.shared.state.lock().guard.check_peers(siblings_ms, others_ms)
    }

    /// Accepts the current wall clock as correct. Used in a single-node cluster, where there is no peer to compare the
    /// clock with.
    pub fn accept_wall(&self) {
        self.shared.state.lock().guard.accept_wall();
    }

    /// See `ClockGuard::require_witness`. Call it before the first stamp.
    pub fn require_witness(&self, days_max: u64) {
        self.shared.state.lock().guard.require_witness(days_max);
    }

    /// Lets `wall` run ahead of `date` until this time (`RunAhead`). Call it before the first stamp.
    pub fn run_ahead_until(&self, unix_ms: u64) {
        self.shared.ahead_until_unix_ms.store(unix_ms, Ordering::Relaxed);
    }

    /// Records the time that the clock of a witness has shown (time-needs-a-witness).
    pub fn confirm(&self, theirs: Timestamp) {
        self.shared.state.lock().guard.confirm(self.shared.ahead().date_at(theirs), self.date(), self.monotonic_ms());
    }

    /// The time by which Meridian decides that data has expired: one that the clock of a witness has reached too. It is
    /// zero until a witness has responded, and while this node's clock can't be trusted. In a cluster of one
    /// datacenter, it also leaves out a step of the date that is on probation (`SiteTime`).
    pub fn confirmed(&self) -> Timestamp {
        let (mut state, date) = (self.shared.state.lock(), self.date());
        let trust = self.shared.check_wall(&mut state, date).and_then(|()| state.guard.check_belief());
        let trusted = self.shared.of_site(|time, now| time.trusted(now)).unwrap_or(date);
        trust.map_or(Timestamp::ZERO, |()| state.guard.confirmed(date, self.monotonic_ms()).min(trusted))
    }

    /// Why this node issues no stamps, if its clock is the reason.
    pub fn refusal(&self) -> Option<ClockError> {
        if self.shared.forbidden.load(Ordering::Relaxed) {
            return Some(ClockError::DiskWentBack);
        }
        let (mut state, date) = (self.shared.state.lock(), self.date());
        self.shared.follow(state.guard.last());
        let wait_ms = self.earlier_bound.ms_since(self.wall());
        let wait = ClockError::RestartWait { until: self.earlier_bound, wait_ms };
        let distrust = self.shared.check_wall(&mut state, date).and_then(|()| state.guard.check_belief()).err();
        let refusal = distrust.or_else(|| self.shared.stamped_ahead(&state, date));
        refusal.or_else(|| self.retry_after(&wait).is_none().then_some(wait))
    }

    /// The present time, to be compared with stamps. It is `shown`, except after a step of the date in a cluster of one
    /// datacenter (`SiteTime`).
    pub fn wall(&self) -> Timestamp {
        self.shared.wall_at(self.date())
    }

    /// The time to be compared with the clocks of other nodes. It is `date`, unless `run_ahead_until` was called.
    pub fn shown(&self) -> Timestamp {
        self.shared.ahead().time_at(self.date())
    }

    /// The clock of the machine, to be compared with the times of clients.
    pub fn date(&self) -> Timestamp {
        self.shared.clock.wall()
    }

    /// The monotonic clock, in milliseconds.
    pub fn monotonic_ms(&self) -> u64 {
        self.shared.clock.monotonic_ms()
    }

    /// The greatest timestamp issued or observed.
    pub fn last(&self) -> Timestamp {
        self.shared.state.lock().guard.last()
    }

    /// An upper bound of all stamps that nodes of this datacenter have issued so far. The result is valid if the clocks
    /// of these nodes agree within the allowed skew, because a stamp is at most half that skew above its node's wall
    /// clock (stamps-below-durable-bound).
    pub fn stamped_through(&self) -> Timestamp {
        self.last().max(self.wall().plus_ms(2 * self.config.skew_ms_max))
    }

    /// How far the clocks of two nodes may differ.
    pub fn skew_ms_max(&self) -> u64 {
        self.config.skew_ms_max
    }

    /// No earlier process on this disk has issued a greater stamp. Zero if none has issued any.
    pub fn earlier_bound(&self) -> Timestamp {
        self.earlier_bound
    }

    /// Permanently stops issuing stamps in this process, because the node's disk was restored from an older copy
    /// (rollback-detected). The other nodes know a newer history of this node, and new writes would diverge from that
    /// history.
    pub fn forbid(&self) {
        self.shared.forbidden.store(true, Ordering::Relaxed);
    }

    /// Records that the other datacenters have declared this datacenter lost (`forgotten-gets-notice`). The clock still
    /// issues stamps, but callers check `is_given_up` and refuse client writes. Reads continue. The flag is stored on
    /// disk, so it is set after a restart even if the other datacenters can't be reached.
    pub fn give_up(&self) {
        if !self.shared.given_up.swap(true, Ordering::Relaxed) {
            self.shared.state.lock().notes_given_up = true;
            self.shared.wanted.notify_one();
        }
    }

    pub fn is_given_up(&self) -> bool {
        self.shared.given_up.load(Ordering::Relaxed)
    }

    /// The error that prevents the bound from being persisted, if any. After such an error, the node issues no stamps
    /// above the last durable bound.
    pub fn failed(&self) -> Option<&str> {
        self.shared.failed.get().map(String::as_str)
    }

    /// How long to wait before the next attempt after `error`; `None` when waiting does not help.
    fn retry_after(&self, error: &ClockError) -> Option<Duration> {
        match error {
            ClockError::WaitForBound { .. } if self.shared.failed.get().is_some() => None,
            ClockError::WaitForBound { wait_ms, .. } => Some(Duration::from_millis((*wait_ms).clamp(1, RETRY_MS))),
            ClockError::RestartWait { wait_ms, .. } if *wait_ms <= self.config.skew_ms_max * RESTART_WAIT_SKEWS_MAX => {
                Some(Duration::from_millis((*wait_ms).clamp(1, RETRY_MS)))
            }
            ClockError::WallClockJumped { .. } => {
                let until_ms = self.shared.step_wait_until_ms.load(Ordering::Relaxed);
                (self.monotonic_ms() < until_ms).then_some(Duration::from_millis(RETRY_MS))
            }
            _ => None,
        }
    }
}

impl Drop for HybridClock {
    fn drop(&mut self) {
        self.shared.state.lock().stopping = true;
        self.shared.wanted.notify_one();
        if let Some(thread) = self.thread.take() {
            thread.join();
        }
    }
}

impl Shared {
    /// Makes one attempt to issue a stamp; requests a new bound from the thread when the guard needs one.
    fn stamp(&self, state: &mut State) -> Result<Timestamp, ClockError> {
        if self.forbidden.load(Ordering::Relaxed) {
            return Err(ClockError::DiskWentBack);
        }
        // Read the wall clock and the monotonic clock under the lock, so that the guard gets the readings in order.
        let date = self.clock.wall();
        self.check_wall(state, date)?;
        self.follow(state.guard.last());
        let wall = self.wall_at(date);
        let stamp = state.guard.next(wall).map_err(|error| match error {
            ClockError::WaitForBound { .. } | ClockError::RestartWait { .. } => {
                self.stamped_ahead(state, date).unwrap_or(error)
            }
            _ => error,
        });
        if state.wanted.is_none() && self.failed.get().is_none() {
            state.wanted = state.guard.bound_wanted(wall);
            if state.wanted.is_some() {
                self.wanted.notify_one();
            }
        }
        stamp
    }

    fn ahead(&self) -> RunAhead {
        RunAhead { until_unix_ms: self.ahead_until_unix_ms.load(Ordering::Relaxed) }
    }

    fn stamped_ahead(&self, state: &State, date: Timestamp) -> Option<ClockError> {
        let until = state.guard.last();
        let wait_ms = until.ms_since(self.wall_at(date));
        // Another node may have a slightly later stamp, and the value must do for all.
        let setting_s = RunAhead::passing(until.plus_ms(AHEAD_MS_MAX), date).until_unix_ms / 1000;
        (wait_ms > AHEAD_MS_MAX).then_some(ClockError::StampedAhead { until, wait_s: wait_ms / 1000, setting_s })
    }

    fn check_wall(&self, state: &mut State, wall: Timestamp) -> Result<(), ClockError> {
        let now_ms = self.clock.monotonic_ms();
        let checked = state.guard.check_wall(wall, now_ms);
        if checked.is_ok() {
            self.step_wait_until_ms.store(0, Ordering::Relaxed);
        } else if self.step_wait_until_ms.load(Ordering::Relaxed) == 0 {
            self.step_wait_until_ms.store(now_ms + STEP_WAIT_MS, Ordering::Relaxed);
        }
        checked
    }

    /// The thread: persists each requested bound, one at a time.
    async fn persist(self: Arc<Self>, mut file: BoundFile) {
        loop {
            let (notes_given_up, stopping, wanted) = {
                let mut state = self.state.lock();
                (std::mem::take(&mut state.notes_given_up), state.stopping, state.wanted)
            };
            if notes_given_up && let Err(error) = file.write_given_up() {
                tracing::error!(%error, "could not durably record that the datacenter was given up");
            }
            if stopping {
                return;
            }
            let Some(bound) = wanted else {
                self.wanted.notified().await;
                continue;
            };
            let written = file.write(bound, self.of_site(|time, now| time.note(now)));
            let mut state = self.state.lock();
            state.wanted = None;
            match &written {
                Ok(()) => state.guard.bound_persisted(bound),
                Err(error) => {
                    tracing::error!(%error, "the clock's bound can't be persisted: no more stamps");
                    self.failed.get_or_init(|| error.to_string());
                }
            }
            drop(state);
            self.moved.notify_all();
            self.progress.send_modify(|changes| *changes += 1);
            if written.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::IoSlice;

    use super::*;
    use crate::disk::{Fault, FaultFileSystem, SimulatedFileSystem};
    use crate::{ManualClock, SystemClock};

    const PATH: &str = "/node/clock.bound";
    const NOW_MS: u64 = 1_800_000_000_000;

    fn open(disk: &dyn FileSystem, clock: &Arc<ManualClock>) -> Arc<HybridClock> {
        HybridClock::open_on(disk, Path::new(PATH), clock.clone(), ClockConfig { skew_ms_max: 500 }).unwrap()
    }

    #[test]
    fn a_restart_remembers_that_the_datacenter_was_given_up() {
        let (disk, clock) = (SimulatedFileSystem::new(), Arc::new(ManualClock::new(NOW_MS)));
        let first = open(&*disk, &clock);
        assert!(!first.is_given_up());
        first.give_up();
        drop(first); // waits for its thread
        assert!(open(&*disk, &clock).is_given_up());
    }

    #[tokio::test]
    async fn stamps_increase_and_stay_within_the_durable_bound() {
        let disk = SimulatedFileSystem::new();
        let clock = Arc::new(ManualClock::new(NOW_MS));
        let hybrid = open(&*disk, &clock);
        let mut last = Timestamp::ZERO;
        for step in 0..2000 {
            let stamp = hybrid.next_waiting().await.unwrap();
            assert!(stamp > last);
            last = stamp;
            if step % 7 == 0 {
                clock.advance_ms(13);
            }
            if step % 100 == 0 {
                let durable = BoundFile::open(&*disk, Path::new(PATH)).unwrap().1.unwrap();
                assert!(durable >= stamp, "stamped {stamp} above {durable}");
                assert!(durable.ms_since(clock.wall()) <= 250);
            }
        }
    }

    #[test]
    fn stamps_after_a_restart_are_above_all_earlier_stamps() {
        let disk = SimulatedFileSystem::new();
        let clock = Arc::new(ManualClock::new(NOW_MS));
        let hybrid = open(&*disk, &clock);
        let last = hybrid.next_blocking().unwrap();
        drop(hybrid);
        disk.restore(1);
        let bound = BoundFile::open(&*disk, Path::new(PATH)).unwrap().1.unwrap();
        let hybrid = open(&*disk, &clock);
        let error = hybrid.next().unwrap_err();
        assert!(matches!(error, ClockError::RestartWait { wait_ms: 1..=251, .. }), "{error}");
        clock.advance_ms(252);
        let stamp = hybrid.next_blocking().unwrap();
        assert!(stamp > bound && bound >= last);
    }

    #[test]
    fn waiting_threads_continue_when_time_advances() {
        let disk = SimulatedFileSystem::new();
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let config = ClockConfig { skew_ms_max: 40 };
        let path = Path::new(PATH);
        let last = HybridClock::open_on(&*disk, path, clock.clone(), config).unwrap().next_blocking().unwrap();
        let hybrid = HybridClock::open_on(&*disk, path, clock, config).unwrap();
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..4).map(|_| scope.spawn(|| hybrid.next_blocking().unwrap())).collect();
            let mut stamps: Vec<Timestamp> = threads.into_iter().map(|thread| thread.join().unwrap()).collect();
            stamps.sort_unstable();
            stamps.dedup();
            assert!(stamps.len() == 4 && stamps[0] > last);
        });
    }

    #[tokio::test]
    async fn a_failed_sync_stops_the_clock_with_an_error() {
        let disk = FaultFileSystem::new(SimulatedFileSystem::new());
        let clock = Arc::new(ManualClock::new(NOW_MS));
        let hybrid = open(&*disk, &clock);
        disk.plan(Fault::Sync, "clock.bound", 0);
        let error = hybrid.next_waiting().await.unwrap_err();
        assert!(matches!(error, ClockError::WaitForBound { .. }), "{error}");
        assert!(hybrid.failed().is_some() && disk.failed().is_some());
        clock.advance_ms(1000);
        assert!(hybrid.next_waiting().await.is_err() && hybrid.next_blocking().is_err());
        let file = disk.open(Path::new(PATH)).unwrap();
        assert!(file.write_at(&[IoSlice::new(b"x")], 0).is_err(), "a failed disk took a write");
    }

    #[tokio::test]
    async fn an_idle_clock_writes_nothing() {
        let disk = SimulatedFileSystem::new();
        let clock = Arc::new(ManualClock::new(NOW_MS));
        let hybrid = open(&*disk, &clock);
        hybrid.next_waiting().await.unwrap();
        drop(hybrid);
        let before = disk.content(Path::new(PATH));
        let hybrid = open(&*disk, &clock);
        for _ in 0..100 {
            clock.advance_ms(100);
            hybrid.observe(hybrid.wall());
            hybrid.observe_remote(hybrid.wall()).unwrap();
        }
        drop(hybrid);
        assert_eq!(disk.content(Path::new(PATH)), before);
    }

    #[test]
    fn remote_stamps_too_far_ahead_are_rejected_and_not_merged() {
        let disk = SimulatedFileSystem::new();
        let clock = Arc::new(ManualClock::new(NOW_MS));
        let hybrid = open(&*disk, &clock);
        let error = hybrid.observe_remote(clock.wall().plus_ms(700)).unwrap_err();
        assert!(matches!(error, ClockError::Skewed { ahead_ms: 700, .. }), "{error}");
        assert!(hybrid.last() < clock.wall().plus_ms(1));
        hybrid.observe_remote(clock.wall().plus_ms(400)).unwrap();
        assert!(hybrid.last() >= clock.wall().plus_ms(400));
    }

    #[tokio::test]
    async fn a_blocked_clock_issues_no_stamps() {
        let disk = SimulatedFileSystem::new();
        let hybrid = open(&*disk, &Arc::new(ManualClock::new(NOW_MS)));
        hybrid.next_blocking().unwrap();
        hybrid.forbid();
        assert_eq!(hybrid.next(), Err(ClockError::DiskWentBack));
        assert_eq!(hybrid.refusal(), Some(ClockError::DiskWentBack));
        assert_eq!(hybrid.next_blocking(), Err(ClockError::DiskWentBack));
        assert_eq!(hybrid.next_waiting().await, Err(ClockError::DiskWentBack));
    }

    #[test]
    fn stamps_are_refused_while_the_wall_clock_is_off() {
        let disk = SimulatedFileSystem::new();
        let clock = Arc::new(ManualClock::new(NOW_MS));
        let hybrid = open(&*disk, &clock);
        let last = hybrid.next_blocking().unwrap();
        clock.set_wall_unix_ms(NOW_MS + 2_000_000_000_000);
        let error = hybrid.next().unwrap_err();
        assert!(matches!(error, ClockError::WallClockJumped { .. }), "{error}");
        clock.set_wall_unix_ms(NOW_MS);
        clock.advance_ms(1);
        let stamp = hybrid.next_blocking().unwrap();
        assert!(stamp > last && stamp < clock.wall().plus_ms(500));
    }

    #[tokio::test]
    async fn writes_wait_until_a_clock_step_is_evaluated() {
        let disk = SimulatedFileSystem::new();
        let clock = Arc::new(ManualClock::new(NOW_MS));
        let hybrid = open(&*disk, &clock);
        hybrid.next_waiting().await.unwrap();
        clock.set_wall_unix_ms(NOW_MS + 2_000);
        assert!(matches!(hybrid.refusal(), Some(ClockError::WallClockJumped { by_ms: 2_000 })));
        let (waiting, judge) = (hybrid.clone(), hybrid.clone());
        let (stamp, ()) = tokio::join!(waiting.next_waiting(), async { judge.accept_wall() });
        assert!(stamp.unwrap() >= Timestamp::from_unix_ms(NOW_MS + 2_000));
        assert_eq!(hybrid.refusal(), None);

        clock.set_wall_unix_ms(NOW_MS + 60_000);
        assert!(hybrid.next().is_err());
        clock.advance_ms(STEP_WAIT_MS);
        assert!(hybrid.next_waiting().await.is_err(), "the wait must end after STEP_WAIT_MS");
    }
}
