//! The time of a cluster of one datacenter, which has no witness for its date (`time-needs-a-witness`).
//!
//! Such a cluster can't tell a wrong date from a long stop. So it doubts a date that has skipped ahead, and goes on
//! from the last time that it knew, at the pace of the monotonic clock:
//!
//! - The *trusted time*, by which data expires, takes the new date after a probation.
//! - The *time of stamps* takes it as soon as a client writes, because clients compare it with their own clocks. If the
//!   date is then set back, stamps keep a *lead* over it, which shrinks by a hundredth of the time that goes by.
//!
//! Invariants: no step of the date by more than `TOLERANCE_MS` reaches the trusted time before its probation has ended;
//! `trusted_through` never decreases.

use meridian_types::Timestamp;

use crate::clock::RunAhead;

/// A smaller step is believed at once, so that a restart delays nothing.
const TOLERANCE_MS: u64 = 5 * 60_000;
/// Stamps that are less far ahead of the clock get no lead. The node waits for them.
const LEAD_MS_MIN: u64 = 10_000;
/// A lead shrinks by one millisecond in this many.
const LEAD_SLOWNESS: u64 = 100;

/// The clocks of a machine at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockReading {
    pub date: Timestamp,
    /// The date plus the lead that the operator has set (`RunAhead`).
    pub shown: Timestamp,
    pub monotonic_ms: u64,
}

/// What a node stores beside the bound of its stamps.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TimeNote {
    pub trusted: Timestamp,
    /// The step that is on probation, and how long that still lasts. Zero without one.
    pub step_ms: u64,
    pub left_ms: u64,
    /// The first and the last date at which stamps were ahead by more than `TOLERANCE_MS`. Zero if they never were.
    pub shifted: (Timestamp, Timestamp),
}

/// What the nodes of a datacenter tell each other, so that they doubt and believe together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SharedTime {
    pub stamps: Timestamp,
    pub trusted: Timestamp,
    /// See `TimeNote::shifted`. A node that was added or away can learn these dates only from a sibling.
    pub shifted: (Timestamp, Timestamp),
}

/// A date that is not trusted yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DateDoubt {
    pub ahead_ms: u64,
    pub trusted_in_ms: u64,
}

/// A time that follows the monotonic clock.
#[derive(Debug, Clone, Copy)]
struct Line {
    time: Timestamp,
    monotonic_ms: u64,
}

impl Line {
    fn new(time: Timestamp, now: ClockReading) -> Self {
        Self { time: Timestamp::from_unix_ms(time.unix_ms()), monotonic_ms: now.monotonic_ms }
    }

    fn at(self, now: ClockReading) -> Timestamp {
        self.time.plus_ms(now.monotonic_ms.saturating_sub(self.monotonic_ms))
    }

    fn slowly_at(self, now: ClockReading) -> Timestamp {
        let elapsed_ms = now.monotonic_ms.saturating_sub(self.monotonic_ms);
        self.time.plus_ms(elapsed_ms - elapsed_ms / LEAD_SLOWNESS)
    }

    /// `clock`, unless it has skipped ahead of this line.
    fn believed(self, clock: Timestamp, now: ClockReading) -> Timestamp {
        if clock.ms_since(self.at(now)) > TOLERANCE_MS { self.at(now) } else { clock }
    }

    fn raise(&mut self, time: Timestamp, now: ClockReading) {
        if time > self.at(now) {
            *self = Self::new(time, now);
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Probation {
    step_ms: u64,
    /// A time of the monotonic clock.
    ends_ms: u64,
}

#[derive(Debug, Clone)]
pub struct SiteTime {
    probation_ms_max: u64,
    stamps: Line,
    lead: Option<Line>,
    shifted: (Timestamp, Timestamp),
    trusted: Line,
    probation: Option<Probation>,
}

impl SiteTime {
    /// Continues from the greatest stamp that the node may have issued, and from its note.
    pub fn new(last: Timestamp, note: TimeNote, probation_ms_max: u64, now: ClockReading) -> Self {
        let probation = Probation { step_ms: note.step_ms, ends_ms: now.monotonic_ms.saturating_add(note.left_ms) };
        let mut time = Self {
            probation_ms_max,
            stamps: Line::new(last, now),
            lead: None,
            shifted: note.shifted,
            trusted: Line::new(note.trusted, now),
            probation: Some(probation).filter(|it| it.step_ms > 0),
        };
        time.follow(last, now);
        time
    }

    /// The time of stamps.
    pub fn stamps(&self, now: ClockReading) -> Timestamp {
        let believed = self.stamps.believed(now.shown, now);
        self.lead.map_or(believed, |lead| believed.max(lead.slowly_at(now)))
    }

    /// The time by which data expires.
    pub fn trusted(&self, now: ClockReading) -> Timestamp {
        self.trusted.believed(now.date, now)
    }

    /// The greatest value that `trusted` has had.
    pub fn trusted_through(&self, now: ClockReading) -> Timestamp {
        self.trusted(now).max(self.trusted.time)
    }

    /// Above `trusted_through` at every node of the datacenter, also before a crash that has lost the latest note.
    pub fn trusted_bound(&self, now: ClockReading) -> Timestamp {
        self.trusted_through(now).plus_ms(2 * TOLERANCE_MS)
    }

    /// Moves the time of stamps to `seen`, which a node of this datacenter has stamped, or a client vouches for.
    pub fn follow(&mut self, seen: Timestamp, now: ClockReading) {
        self.stamps.raise(seen, now);
        let has_lead = self.lead.is_some() || seen.ms_since(now.shown) > LEAD_MS_MIN;
        if has_lead && seen.ms_since(self.stamps(now)) > 0 {
            self.lead = Some(Line::new(seen, now));
        }
    }

    /// Whether stamps have followed a date that was later corrected by more than the tolerance. A date that is behind
    /// leaves the stamps right.
    fn is_shifted(&self, now: ClockReading) -> bool {
        self.stamps(now).ms_since(now.shown.max(self.trusted.at(now))) > TOLERANCE_MS
    }

    /// `shifted`, including the present.
    fn shifted_until(&self, now: ClockReading) -> (Timestamp, Timestamp) {
        match self.shifted {
            dates if !self.is_shifted(now) => dates,
            (Timestamp::ZERO, _) => (self.trusted.time.min(now.date), now.date),
            (first, _) => (first, now.date),
        }
    }

    /// Whether `time` names two moments: the writes of that date have later stamps.
    pub fn is_ambiguous(&self, time: Timestamp, now: ClockReading) -> bool {
        let (first, last) = self.shifted_until(now);
        first < time && time <= last.plus_ms(LEAD_MS_MIN)
    }

    /// Takes the times of another node of this datacenter, whose clock agrees with this one.
    pub fn hear(&mut self, theirs: SharedTime, now: ClockReading) {
        self.follow(theirs.stamps, now);
        self.trusted.raise(theirs.trusted, now);
        self.shifted = match (self.shifted, theirs.shifted) {
            ((Timestamp::ZERO, _), dates) | (dates, (Timestamp::ZERO, _)) => dates,
            (own, other) => (own.0.min(other.0), own.1.max(other.1)),
        };
    }

    /// Accepts small steps of the date, and begins and ends probations. Call it regularly.
    pub fn advance(&mut self, now: ClockReading) {
        self.shifted = self.shifted_until(now);
        match self.current_probation(now) {
            Some(probation) if probation.ends_ms > now.monotonic_ms => self.probation = Some(probation),
            ended => {
                let step_ms = ended.map_or(0, |probation| probation.step_ms);
                self.trusted = Line::new(self.trusted_through(now).plus_ms(step_ms), now);
                self.probation = None;
            }
        }
        self.lead = self.lead.filter(|lead| lead.slowly_at(now) > now.shown);
        self.stamps = Line::new(self.stamps(now).max(self.trusted(now)), now);
    }

    /// A probation covers only the step with which it began. A further step gets its own afterwards.
    fn current_probation(&self, now: ClockReading) -> Option<Probation> {
        let ahead_ms = now.date.ms_since(self.trusted(now));
        let step_ms = self.probation.map_or(ahead_ms, |it| it.step_ms.min(ahead_ms));
        let latest_ms = now.monotonic_ms.saturating_add(step_ms.min(self.probation_ms_max));
        let ends_ms = self.probation.map_or(latest_ms, |it| it.ends_ms.min(latest_ms));
        (ahead_ms > 0).then_some(Probation { step_ms, ends_ms })
    }

    pub fn doubt(&self, now: ClockReading) -> Option<DateDoubt> {
        let Probation { step_ms, ends_ms } = self.current_probation(now)?;
        let ahead_ms = now.date.ms_since(self.trusted(now));
        let further_ms = (ahead_ms - step_ms).min(self.probation_ms_max);
        Some(DateDoubt { ahead_ms, trusted_in_ms: ends_ms.saturating_sub(now.monotonic_ms) + further_ms })
    }

    pub fn shared(&self, now: ClockReading) -> SharedTime {
        SharedTime { stamps: self.stamps(now), trusted: self.trusted_through(now), shifted: self.shifted_until(now) }
    }

    pub fn note(&self, now: ClockReading) -> TimeNote {
        let Probation { step_ms, ends_ms } = self.probation.unwrap_or(Probation { step_ms: 0, ends_ms: 0 });
        let left_ms = ends_ms.saturating_sub(now.monotonic_ms);
        TimeNote { trusted: self.trusted_through(now), step_ms, left_ms, shifted: self.shifted_until(now) }
    }
}

/// Like `SiteTime::is_ambiguous`, for the lead that the operator has set. The setting does not say when that lead
/// began, so all earlier dates count.
pub fn is_ambiguous_under(ahead: RunAhead, time: Timestamp, date: Timestamp) -> bool {
    time <= date.plus_ms(LEAD_MS_MIN) && ahead.time_at(time).ms_since(time) > TOLERANCE_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const DAY_MS: u64 = 24 * HOUR_MS;
    const YEAR_MS: u64 = 365 * DAY_MS;

    fn at(ms: u64) -> Timestamp {
        Timestamp::from_unix_ms(1_800_000_000_000 + ms)
    }

    fn reading(date_ms: u64, monotonic_ms: u64) -> ClockReading {
        ClockReading { date: at(date_ms), shown: at(date_ms), monotonic_ms }
    }

    /// A node that stopped at the time 0.
    fn started(now: ClockReading) -> SiteTime {
        let mut time = SiteTime::new(at(0), TimeNote { trusted: at(0), ..TimeNote::default() }, DAY_MS, now);
        time.advance(now);
        time
    }

    fn restarted(time: &SiteTime, before: ClockReading, now: ClockReading) -> SiteTime {
        let mut next = SiteTime::new(time.stamps(before), time.note(before), DAY_MS, now);
        next.advance(now);
        next
    }

    #[test]
    fn a_short_stop_delays_nothing() {
        let now = reading(TOLERANCE_MS, 0);
        let time = started(now);
        assert_eq!((time.stamps(now), time.trusted(now), time.doubt(now)), (now.date, now.date, None));
    }

    #[test]
    fn a_wrong_start_leaves_no_trace() {
        let wrong = reading(YEAR_MS + 1000, 1000);
        let time = started(reading(YEAR_MS, 0));
        assert_eq!((time.stamps(wrong), time.trusted(wrong)), (at(1000), at(1000)));
        let right = reading(2000, 0);
        let time = restarted(&time, wrong, right);
        assert_eq!((time.stamps(right), time.trusted(right), time.doubt(right)), (at(2000), at(2000), None));
    }

    #[test]
    fn a_long_stop_is_believed_after_a_day_of_running_however_often_the_node_starts() {
        let mut time = started(reading(YEAR_MS, 0));
        for hours in 1..=24 {
            assert!(time.trusted(reading(YEAR_MS + (hours - 1) * HOUR_MS, 0)) < at(DAY_MS));
            let date_ms = YEAR_MS + hours * HOUR_MS;
            time = restarted(&time, reading(date_ms, HOUR_MS), reading(date_ms, 0));
        }
        let now = reading(YEAR_MS + DAY_MS, 0);
        assert_eq!((time.stamps(now), time.trusted(now)), (now.date, now.date));
    }

    #[test]
    fn a_further_step_gets_a_probation_of_its_own() {
        let mut time = started(reading(HOUR_MS, 0));
        let now = reading(YEAR_MS, HOUR_MS);
        assert_eq!(time.doubt(now).map(|doubt| doubt.trusted_in_ms), Some(DAY_MS));
        time.advance(now);
        assert_eq!(time.trusted(now), at(2 * HOUR_MS));
    }

    #[test]
    fn stamps_of_a_wrong_date_are_passed_and_nothing_expires_by_them() {
        let wrong = reading(YEAR_MS, 0);
        let mut time = started(wrong);
        time.follow(wrong.date, wrong);
        assert_eq!((time.stamps(wrong), time.trusted(wrong)), (wrong.date, at(0)));
        let time = restarted(&time, wrong, reading(0, 0));
        let later = reading(1000, 1000);
        assert_eq!((time.stamps(later), time.trusted(later)), (at(YEAR_MS + 990), at(1000)));
    }

    #[test]
    fn the_dates_of_a_lead_stay_ambiguous_when_it_has_ended() {
        let wrong = reading(DAY_MS, 0);
        let mut time = started(wrong);
        time.follow(wrong.date, wrong);
        let ambiguous = |time: &SiteTime, now| [0, 1, 3, 30].map(|hours| time.is_ambiguous(at(hours * HOUR_MS), now));
        assert_eq!(ambiguous(&time, wrong), [false; 4], "the date may be right");
        let time = restarted(&time, wrong, reading(HOUR_MS, 0));
        let running = reading(3 * HOUR_MS, 2 * HOUR_MS);
        assert_eq!(ambiguous(&time, running), [false, true, true, false]);
        let later = reading(2 * DAY_MS, 0);
        assert_eq!(ambiguous(&restarted(&time, running, later), later), [false, true, true, false]);
    }

    #[test]
    fn a_new_node_learns_the_ambiguous_dates_during_a_lead_and_after_it() {
        let wrong = reading(DAY_MS, 0);
        let mut first = started(wrong);
        first.follow(wrong.date, wrong);
        let first = restarted(&first, wrong, reading(HOUR_MS, 0));
        let running = reading(3 * HOUR_MS, 2 * HOUR_MS);
        let later = reading(2 * DAY_MS, 0);
        for (mut sibling, now) in [(first.clone(), running), (restarted(&first, running, later), later)] {
            let theirs = sibling.shared(now);
            let note = TimeNote { trusted: theirs.trusted, ..TimeNote::default() };
            let mut added = SiteTime::new(theirs.stamps, note, DAY_MS, now);
            added.advance(now);
            sibling.hear(added.shared(now), now);
            added.hear(theirs, now);
            for time in [&sibling, &restarted(&added, now, now)] {
                let ambiguous = [0, 1, 3, 30].map(|hours| time.is_ambiguous(at(hours * HOUR_MS), now));
                assert_eq!(ambiguous, [false, true, true, false]);
            }
        }
    }

    #[test]
    fn dates_are_ambiguous_while_a_set_lead_is_large_and_modification_times_are_not() {
        let ahead = RunAhead::passing(at(2 * HOUR_MS), at(0));
        let is_ambiguous = |time_ms, date_ms| is_ambiguous_under(ahead, at(time_ms), at(date_ms));
        assert!(is_ambiguous(HOUR_MS, HOUR_MS) && is_ambiguous(HOUR_MS, 30 * DAY_MS));
        assert!(!is_ambiguous(2 * HOUR_MS, HOUR_MS) && !is_ambiguous(9 * DAY_MS, 30 * DAY_MS));
        assert!(!is_ambiguous_under(RunAhead::default(), at(0), at(0)));
    }

    #[test]
    fn a_date_in_the_past_lowers_no_time_and_its_correction_adds_no_lead() {
        let wrong = reading(0, 0);
        let note = TimeNote { trusted: at(YEAR_MS), ..TimeNote::default() };
        let mut time = SiteTime::new(at(YEAR_MS), note, DAY_MS, wrong);
        time.advance(wrong);
        assert_eq!((time.stamps(wrong), time.trusted_through(wrong)), (at(YEAR_MS), at(YEAR_MS)));
        let right = reading(YEAR_MS + 2000, 1000);
        assert_eq!((time.stamps(right), time.trusted(right)), (right.date, right.date));
        assert!(!time.is_ambiguous(at(DAY_MS), right));
    }

    #[test]
    fn a_node_that_was_away_believes_what_its_siblings_trust() {
        let now = reading(YEAR_MS, 0);
        let mut time = started(now);
        time.hear(SharedTime { stamps: now.date, trusted: now.date, ..SharedTime::default() }, now);
        assert_eq!((time.stamps(now), time.trusted(now), time.doubt(now)), (now.date, now.date, None));
    }
}
