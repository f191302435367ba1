//! The clock of a node in a cluster of one datacenter. `SiteTime` decides, and this module keeps its state.
//!
//! Invariant: the lock of this state is taken after that of the clock guard, never before.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use meridian_replicator::{ClockReading, DateDoubt, RunAhead, SharedTime, SiteTime, TimeNote, is_ambiguous_under};
use meridian_types::{Planted, Timestamp};
use parking_lot::{Mutex, RwLock};

use super::{AHEAD_MS_MAX, HybridClock, Shared};

/// A sibling is heard only if its clock differs by no more than this, with the delay of its response.
const HEARD_WITHIN_MS: u64 = 5_000;

pub(super) struct OneSite {
    is_alone: AtomicBool,
    probation_ms_max: AtomicU64,
    /// `None` in a cluster of several datacenters, and until a node without stamps has learned the time.
    time: RwLock<Option<SiteTime>>,
    /// The note of the previous process, until it is used or outdated.
    stored: Mutex<Option<TimeNote>>,
    /// See `HybridClock::vouched`, as a raw timestamp.
    vouched: AtomicU64,
}

impl OneSite {
    pub(super) fn new(stored: Option<TimeNote>) -> Self {
        Self {
            is_alone: AtomicBool::new(false),
            probation_ms_max: AtomicU64::new(0),
            time: RwLock::new(None),
            stored: Mutex::new(stored),
            vouched: AtomicU64::new(0),
        }
    }

    fn is_alone(&self) -> bool {
        self.is_alone.load(Ordering::Relaxed)
    }

    fn begin(&self, last: Timestamp, note: TimeNote, now: ClockReading) -> SiteTime {
        SiteTime::new(last, note, self.probation_ms_max.load(Ordering::Relaxed), now)
    }
}

impl Shared {
    fn reading_at(&self, date: Timestamp) -> ClockReading {
        ClockReading { date, shown: self.ahead().time_at(date), monotonic_ms: self.clock.monotonic_ms() }
    }

    fn reading(&self) -> ClockReading {
        self.reading_at(self.clock.wall())
    }

    /// `None` in a cluster of several datacenters.
    pub(super) fn of_site<T>(&self, read: impl FnOnce(&SiteTime, ClockReading) -> T) -> Option<T> {
        if !self.site.is_alone() {
            return None;
        }
        self.site.time.read().as_ref().map(|time| read(time, self.reading()))
    }

    pub(super) fn wall_at(&self, date: Timestamp) -> Timestamp {
        if self.site.is_alone()
            && let Some(time) = &*self.site.time.read()
        {
            return time.stamps(self.reading_at(date));
        }
        self.ahead().time_at(date)
    }

    /// See `SiteTime::follow`.
    pub(super) fn follow(&self, seen: Timestamp) {
        if self.of_site(|time, now| seen.ms_since(time.stamps(now)) > 0) == Some(true)
            && let Some(time) = &mut *self.site.time.write()
        {
            time.follow(seen, self.reading());
        }
    }
}

impl HybridClock {
    /// Sets the longest probation of a date. Call it before `set_alone`.
    pub fn doubt_dates_for(&self, ms_max: u64) {
        self.shared.site.probation_ms_max.store(ms_max, Ordering::Relaxed);
    }

    /// Says whether the cluster has no other datacenter. Call it before the first stamp, and again regularly.
    pub fn set_alone(&self, is_alone: bool) {
        let is_alone = is_alone && !Planted::UnconfirmedTimeTrusted.is_enabled();
        let site = &self.shared.site;
        let stored = site.stored.lock().take();
        if site.is_alone() == is_alone {
            return;
        }
        let last = self.last();
        let note = stored.unwrap_or(TimeNote { trusted: last, ..TimeNote::default() });
        *site.time.write() =
            (is_alone && last > Timestamp::ZERO).then(|| site.begin(last, note, self.shared.reading()));
        site.is_alone.store(is_alone, Ordering::Relaxed);
    }

    /// See `SiteTime::advance`. It does nothing while the clock is refused.
    pub fn advance_site_time(&self) {
        let site = &self.shared.site;
        if site.is_alone() && self.refusal().is_none() {
            let now = self.shared.reading();
            let first = TimeNote { trusted: now.date, ..TimeNote::default() };
            site.time.write().get_or_insert_with(|| site.begin(now.shown, first, now)).advance(now);
        }
    }

    /// What this node tells the others of its datacenter. It is zero if the node has not learned the time yet.
    pub fn shared_time(&self) -> Option<SharedTime> {
        self.shared.site.is_alone().then(|| self.shared.of_site(SiteTime::shared).unwrap_or_default())
    }

    /// Takes the `shared_time` of a sibling whose clock has `shown`. A sibling without one doubts nothing.
    pub fn hear_sibling(&self, shown: Timestamp, theirs: Option<SharedTime>) {
        let site = &self.shared.site;
        let now = self.shared.reading();
        let trusted = self.shared.ahead().date_at(shown);
        let theirs = theirs.unwrap_or(SharedTime { stamps: shown, trusted, ..SharedTime::default() });
        let agrees = shown.unix_ms().abs_diff(now.shown.unix_ms()) <= HEARD_WITHIN_MS;
        if site.is_alone() && agrees && theirs.stamps > Timestamp::ZERO {
            let first = TimeNote { trusted: theirs.trusted, ..TimeNote::default() };
            site.time.write().get_or_insert_with(|| site.begin(theirs.stamps, first, now)).hear(theirs, now);
        }
    }

    /// Lets stamps follow a date that is doubted. Call it before a change that an authorised client has asked for.
    pub fn vouch(&self) {
        let behind = self.shared.of_site(|time, now| (time.stamps(now) < now.shown).then_some(now.shown));
        if let Some(shown) = behind.flatten()
            && self.shared.state.lock().guard.is_not_outvoted()
        {
            self.shared.site.vouched.store(shown.raw(), Ordering::Relaxed);
            self.shared.follow(shown);
        }
    }

    /// The time of the last `vouch` that had an effect. The leader that stamps a change must reach it too.
    pub fn vouched(&self) -> Timestamp {
        Timestamp::from_raw(self.shared.site.vouched.load(Ordering::Relaxed)).min(self.wall())
    }

    /// Like `vouch`, if a request from a sibling has the time `seen` because that node has vouched.
    pub fn vouch_with(&self, seen: Timestamp) {
        if seen.ms_since(self.wall()) > AHEAD_MS_MAX && seen.ms_since(self.shown()) <= AHEAD_MS_MAX {
            self.vouch();
        }
    }

    /// The step of the date that is on probation.
    pub fn doubt(&self) -> Option<DateDoubt> {
        self.shared.of_site(SiteTime::doubt).flatten()
    }

    /// See `SiteTime::is_ambiguous`. Several datacenters have a lead only by the operator's setting.
    pub fn is_ambiguous(&self, moment: Timestamp) -> bool {
        is_ambiguous_under(self.shared.ahead(), moment, self.date())
            || self.shared.of_site(|time, now| time.is_ambiguous(moment, now)).unwrap_or(false)
    }

    /// The date, unless it is before one that was trusted already. Several datacenters take no write then.
    pub fn latest_date(&self) -> Timestamp {
        self.shared.of_site(SiteTime::trusted_through).unwrap_or(Timestamp::ZERO).max(self.date())
    }

    /// Windows of history are measured up to this time at most, because stamps may have followed a wrong date.
    pub fn windows_aged_through(&self) -> Timestamp {
        self.shared.of_site(SiteTime::trusted_through).unwrap_or(Timestamp::MAX)
    }

    /// No node of the cluster has had a later `windows_aged_through`.
    pub fn windows_aged_bound(&self) -> Timestamp {
        self.shared.of_site(SiteTime::trusted_bound).unwrap_or(Timestamp::MAX)
    }

    /// If stamps lead the date, the value of `timing.clock_ahead_until_s` with which other datacenters accept them.
    pub fn setting_for_lead_s(&self) -> Option<u64> {
        let wall = self.wall();
        let needed = RunAhead::passing(wall.plus_ms(AHEAD_MS_MAX), self.date());
        (wall.ms_since(self.shown()) > AHEAD_MS_MAX).then_some(needed.until_unix_ms / 1000)
    }
}
