//! Replication backpressure (`replication_backpressure`): how a datacenter (the source) slows its own writers when
//! another datacenter (a destination) is reachable but does not keep up. Writes are delayed chunk by chunk. A chunk is
//! a piece of an object, at most 4 MiB.
//!
//! With each replication request, a destination reports its data watermark (W_data): the time up to which it has all
//! writes, including their bytes. The destination reports no watermark if it is behind for a reason other than its
//! speed, for example because it has stopped at a log entry that it can't apply. From each W_data, the source computes
//! how many of its written bytes the destination has. The destination's *speed* is the rate at which this number grows.
//! The destination's *lag* is the age of the oldest chunk that it does not have yet.
//!
//! When the lag exceeds `LAG_MS_FREE`, the source queues the chunks of all writers. The chunks leave the queue (*pass*)
//! in order. Their rate is the destination's speed multiplied by a factor, and does not depend on the number of
//! clients. The factor falls as the destination's backlog grows.
//!
//! Only a slow destination delays writes; an unreachable destination does not. When a destination becomes reachable
//! again, the lag that it has accumulated becomes its *allowance*. The allowance shrinks by half a second per second,
//! and only lag beyond the allowance slows writes.
//!
//! While nothing is written, W_data advances only rarely, so it shows neither the lag nor the speed. Both are therefore
//! measured from the first chunk after such a pause.
//!
//! ```text
//!   chunks pass at   | no bound
//!     2 × its speed  |          ·-._
//!                    |              `-._
//!   0.5 × its speed  |                  `·________
//!                    |__________|_________________  lag − allowance
//!                          LAG_MS_FREE
//! ```
//!
//! This module reads no clock and delays nothing itself. Invariants: no chunk waits longer than `WAIT_MS_MAX`; no chunk
//! waits for a destination that has not reported for `REPORT_AGE_MS_MAX`, so a cut link, a frozen peer or a stopped
//! peer slows no write.

use std::collections::{BTreeMap, VecDeque};

use meridian_types::DatacenterId;

/// A lag up to this value is normal: it is the time needed to close a timestamp and to report the resulting W_data. The
/// source *closes* a timestamp by promising that all later writes get greater timestamps. W_data can't advance without
/// this promise.
pub const LAG_MS_FREE: u64 = 2_000;
/// The target backlog, expressed as the time that a destination needs to fetch the bytes that it is missing. At this
/// backlog, chunks pass at exactly the destination's speed, and the destination's W_data is `BACKLOG_MS` plus one
/// second old.
const BACKLOG_MS: u64 = 2_000;
/// The longest that one chunk waits. Clients time out after a minute without a response.
pub const WAIT_MS_MAX: u64 = 10_000;
/// The longest time between two checks of a waiting chunk. The checks are needed because the rate limit may have been
/// lifted in the meantime.
pub const POLL_MS_MAX: u64 = 100;
/// A destination that has not reported for this long slows no write, and gets an allowance when it reports again.
pub const REPORT_AGE_MS_MAX: u64 = 2_000;
/// The window over which a destination's speed is measured. While there are not enough reports yet, the window may be
/// as short as a quarter of this value.
const SPEED_MS: u64 = 4_000;
/// A destination's progress advances in steps, each time the closed timestamp of a volume advances. For a destination
/// that is behind, the last `STEPS_MIN` steps are kept for the speed measurement, even if they are older than
/// `SPEED_MS`.
const STEPS_MIN: usize = 4;
/// The lower bound for a destination's speed, in bytes per second. A lower measured speed is raised to this value.
/// Chunks therefore never pass more slowly than half of this rate.
const SPEED_MIN: u64 = 256 << 10;
/// A fixed cost, in bytes, that is added to the size of each chunk. It accounts for the chunk's log entries and for the
/// work that every chunk causes.
const CHUNK_COST: u64 = 4 << 10;
const POINT_MS: u64 = 100;
const POINTS_MAX: usize = 512;

/// The reason why writes are delayed now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteDelay {
    /// The destination that does not keep up.
    pub destination: DatacenterId,
    /// How long a chunk that arrives now waits.
    pub delay_ms: u64,
    /// How far the destination is behind, according to its last report.
    pub lag_ms: u64,
}

/// The position of one chunk in the queue.
#[derive(Debug, Clone, Copy)]
pub struct Turn {
    since_ms: u64,
    /// The total cost of the chunks that were queued before this chunk.
    after: u64,
    cost: u64,
}

/// The queue that delays chunks for slow destinations. All times come from one monotonic clock. Sizes are in bytes.
#[derive(Debug, Clone, Default)]
pub struct WritePressure {
    destinations: BTreeMap<DatacenterId, Destination>,
    passed: Course,
    passed_total: u64,
    requested: u64,
    granted: u64,
    granted_at_ms: u64,
    /// Waiting chunks whose clients have disconnected: the queue position (after `granted`) and the cost of each.
    left: BTreeMap<u64, u64>,
}

#[derive(Debug, Clone)]
struct Destination {
    reported_at_ms: u64,
    /// `None` when something other than speed delays the destination.
    lag_ms: Option<u64>,
    /// The part of the lag that the destination accumulated while it was unreachable.
    allowance_ms: u64,
    /// Samples from the destination's last reports, as (time of the report, total cost of the chunks that the
    /// destination had by then).
    done: VecDeque<(u64, u64)>,
    /// Whether this destination slows writes. The flag is set when the lag is too large. The flag is cleared when the
    /// lag is acceptable again and the queue is empty.
    slows: bool,
}

impl WritePressure {
    /// Records the W_data that a destination has reported. The destination has all writes that are older than
    /// `durable_age_ms`. The value is `None` if the destination is behind for a reason other than its speed, such as a
    /// log entry that it can't apply or bytes that it can't fetch.
    pub fn report(&mut self, now_ms: u64, destination: DatacenterId, durable_age_ms: Option<u64>) {
        self.grant(now_ms);
        self.passed.begin(now_ms);
        let durable_at_ms = durable_age_ms.map(|age_ms| now_ms.saturating_sub(age_ms));
        let lag_ms = durable_at_ms
            .map(|at_ms| self.passed.first_after(at_ms).map_or(0, |first_ms| now_ms.saturating_sub(first_ms)));
        let before = self.destinations.remove(&destination);
        let before = before.filter(|before| now_ms.saturating_sub(before.reported_at_ms) <= REPORT_AGE_MS_MAX);
        // The whole lag becomes the allowance, unless the destination's previous report is recent and contained a
        // W_data.
        let age_or_all = durable_age_ms.unwrap_or(u64::MAX);
        let (mut allowance_ms, mut done, mut slows) = (age_or_all, VecDeque::new(), false);
        if let Some(before) = before
            && before.lag_ms.is_some()
        {
            let passed_ms = now_ms.saturating_sub(before.reported_at_ms);
            allowance_ms = before.allowance_ms.saturating_sub(passed_ms.div_ceil(2)).min(age_or_all);
            done = before.done;
            slows = before.slows && self.granted < self.requested;
        }
        match durable_at_ms.and_then(|at_ms| self.passed.at(at_ms)) {
            Some(total) => {
                if lag_ms == Some(0) {
                    // Discard the samples, because an idle destination shows nothing about its speed.
                    done.clear();
                }
                note_done(&mut done, now_ms, total, lag_ms.is_some_and(|lag_ms| lag_ms <= LAG_MS_FREE));
            }
            None => done.clear(),
        }
        slows |= lag_ms.is_some_and(|lag_ms| lag_ms.min(age_or_all - allowance_ms) > LAG_MS_FREE);
        self.destinations
            .insert(destination, Destination { reported_at_ms: now_ms, lag_ms, allowance_ms, done, slows });
    }

    /// Queues a chunk of `size` bytes that is to be appended. Call `wait_ms` with the returned `Turn` to learn when the
    /// append may start.
    pub fn enter(&mut self, now_ms: u64, size: usize) -> Turn {
        self.grant(now_ms);
        let turn = Turn { since_ms: now_ms, after: self.requested, cost: CHUNK_COST + size as u64 };
        self.requested += turn.cost;
        turn
    }

    /// Returns how many milliseconds the caller must wait before it calls this function again, at most `POLL_MS_MAX`.
    /// Returns `None` when the chunk may pass; after that, do not call this function again for the chunk.
    pub fn wait_ms(&mut self, now_ms: u64, turn: &Turn) -> Option<u64> {
        self.grant(now_ms);
        let left_ms = (turn.since_ms + WAIT_MS_MAX).saturating_sub(now_ms);
        if turn.after > self.granted && left_ms > 0 {
            let speed = self.bound(now_ms).map_or(u64::MAX, |(_, speed)| speed);
            let wait_ms = time_ms(turn.after - self.granted, speed);
            return Some(wait_ms.clamp(1, left_ms.min(POLL_MS_MAX)));
        }
        if turn.after > self.granted {
            self.granted = turn.after;
            self.left = self.left.split_off(&turn.after);
        }
        self.passed_total += turn.cost;
        self.passed.note(now_ms, self.passed_total);
        None
    }

    /// Removes a waiting chunk whose client has disconnected, so that the chunk does not delay other chunks.
    pub fn leave(&mut self, turn: &Turn) {
        self.left.insert(turn.after, turn.cost);
        self.pass_left();
    }

    /// How long a chunk that arrives now waits, and for which destination; `None` when writes are not delayed.
    pub fn delay(&self, now_ms: u64) -> Option<WriteDelay> {
        let (destination, speed) = self.bound(now_ms)?;
        let left: u64 = self.left.values().sum();
        let waiting = self.requested.saturating_sub(self.granted_by(now_ms, speed) + left);
        let delay_ms = time_ms(waiting, speed).min(WAIT_MS_MAX);
        let lag_ms = self.destinations[&destination].lag_ms?;
        (delay_ms > 0).then_some(WriteDelay { destination, delay_ms, lag_ms })
    }

    /// The slowest destination, and how many bytes per second may pass because of it.
    fn bound(&self, now_ms: u64) -> Option<(DatacenterId, u64)> {
        let fresh = self
            .destinations
            .iter()
            .filter(|(_, destination)| now_ms.saturating_sub(destination.reported_at_ms) <= REPORT_AGE_MS_MAX);
        fresh
            .filter_map(|(id, destination)| Some((*id, destination.bound(self.passed_total)?)))
            .min_by_key(|(_, speed)| *speed)
    }

    fn granted_by(&self, now_ms: u64, speed: u64) -> u64 {
        let passed_ms = now_ms.saturating_sub(self.granted_at_ms);
        self.requested.min(self.granted.saturating_add(speed.saturating_mul(passed_ms) / 1000))
    }

    fn grant(&mut self, now_ms: u64) {
        self.granted = self.bound(now_ms).map_or(self.requested, |(_, speed)| self.granted_by(now_ms, speed));
        self.granted_at_ms = now_ms;
        self.pass_left();
    }

    fn pass_left(&mut self) {
        while let Some(position) = self.left.first_entry().filter(|position| *position.key() <= self.granted) {
            self.granted = self.requested.min(self.granted + position.remove());
        }
    }
}

impl Destination {
    fn bound(&self, passed_total: u64) -> Option<u64> {
        if !self.slows {
            return None;
        }
        let ((first_ms, first), (_, last)) = (*self.done.front()?, *self.done.back()?);
        let measured_ms = self.reported_at_ms - first_ms;
        // Progress is reported in steps: before the first step arrives, the speed is unknown.
        let needed_ms = if self.done.len() > 1 { SPEED_MS / 4 } else { SPEED_MS };
        (measured_ms >= needed_ms).then(|| {
            let speed = (last.saturating_sub(first) * 1000 / measured_ms).max(SPEED_MIN);
            speed * share_percent(time_ms(passed_total.saturating_sub(last), speed)) / 100
        })
    }
}

/// The percentage of a destination's speed at which chunks pass when the destination needs `backlog_ms` to fetch its
/// backlog.
fn share_percent(backlog_ms: u64) -> u64 {
    (200 - 100 * backlog_ms.min(2 * BACKLOG_MS) / BACKLOG_MS).max(50)
}

fn time_ms(bytes: u64, speed: u64) -> u64 {
    (u128::from(bytes) * 1000).div_ceil(u128::from(speed)) as u64
}

fn note_done(done: &mut VecDeque<(u64, u64)>, now_ms: u64, total: u64, keeps_up: bool) {
    let is_news = |(noted_ms, noted): &(u64, u64)| (keeps_up || *noted < total) && noted_ms + POINT_MS <= now_ms;
    if done.back().is_none_or(is_news) {
        done.push_back((now_ms, total));
    }
    while done.get(1).is_some_and(|(noted_ms, _)| noted_ms + SPEED_MS <= now_ms) && (keeps_up || done.len() > STEPS_MIN)
    {
        done.pop_front();
    }
}

/// The history of a growing total: recent points are fine-grained, older ones coarser.
#[derive(Debug, Clone, Default)]
struct Course(VecDeque<(u64, u64)>);

impl Course {
    fn begin(&mut self, now_ms: u64) {
        if self.0.is_empty() {
            self.0.push_back((now_ms, 0));
        }
    }

    fn note(&mut self, now_ms: u64, total: u64) {
        match self.0.back_mut() {
            Some((noted_ms, noted)) if *noted_ms + POINT_MS > now_ms => *noted = total,
            _ => self.0.push_back((now_ms, total)),
        }
        if self.0.len() > POINTS_MAX {
            let mut position = 0;
            self.0.retain(|_| {
                position += 1;
                position > POINTS_MAX / 2 || position % 2 == 1
            });
        }
    }

    /// The time of the first addition after `time_ms`; `None` if there was none.
    fn first_after(&self, time_ms: u64) -> Option<u64> {
        let total = self.at(time_ms).unwrap_or(0);
        let after = self.0.partition_point(|(noted_ms, _)| *noted_ms <= time_ms);
        self.0.range(after..).find(|(_, noted)| *noted > total).map(|(noted_ms, _)| *noted_ms)
    }

    /// The total at `time_ms`; `None` before the first point.
    fn at(&self, time_ms: u64) -> Option<u64> {
        let after = self.0.partition_point(|(noted_ms, _)| *noted_ms <= time_ms);
        Some(self.0.get(after.checked_sub(1)?)?.1)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn dc(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    /// A destination that was up to date at time zero.
    fn kept_up() -> WritePressure {
        let mut pressure = WritePressure::default();
        pressure.report(0, dc(2), Some(100));
        pressure
    }

    /// Every 100 ms from `from_ms` to `to_ms`, appends a chunk and records a report with the lag that `lag_ms` returns.
    fn hear(pressure: &mut WritePressure, from_ms: u64, to_ms: u64, lag_ms: impl Fn(u64) -> Option<u64>) {
        for now_ms in (from_ms..=to_ms).step_by(100) {
            append(pressure, now_ms);
            pressure.report(now_ms, dc(2), lag_ms(now_ms));
        }
    }

    /// Appends a chunk, unless it would have to wait.
    fn append(pressure: &mut WritePressure, now_ms: u64) -> bool {
        let turn = pressure.enter(now_ms, CHUNK as usize);
        let passes = pressure.wait_ms(now_ms, &turn).is_none();
        if !passes {
            pressure.leave(&turn);
        }
        passes
    }

    /// A simulation of clients and of one destination behind a link of limited bandwidth. Each client appends `CHUNK`
    /// bytes, waits as long as it has to, and starts again.
    struct World {
        pressure: WritePressure,
        now_ms: u64,
        /// `demand` is the rate at which the clients append when they are not delayed, and `supply` is the rate of the
        /// link. Both are in bytes per second.
        demand: u64,
        supply: u64,
        clients: Vec<Client>,
        /// A client that has waited longer than this times out and starts again.
        timeout_ms: u64,
        sent: u64,
        arrived: u64,
        /// The closed timestamp of the volumes advances every half second. Each element is (the time of such a step,
        /// the bytes appended by then).
        closings: VecDeque<(u64, u64)>,
        durable_through_ms: u64,
    }

    #[derive(Clone, Copy)]
    struct Client {
        ready_at_ms: u64,
        turn: Option<Turn>,
    }

    #[derive(Debug, Default)]
    struct Seen {
        lag_ms: u64,
        wait_ms: u64,
        sent: u64,
    }

    const CHUNK: u64 = 64 << 10;

    impl World {
        fn new(demand: u64, supply: u64, clients: usize) -> Self {
            let clients = vec![Client { ready_at_ms: 0, turn: None }; clients];
            Self {
                pressure: kept_up(),
                now_ms: 0,
                demand,
                supply,
                clients,
                timeout_ms: u64::MAX,
                sent: 0,
                arrived: 0,
                closings: VecDeque::from([(0, 0)]),
                durable_through_ms: 0,
            }
        }

        /// Runs for `seconds` and returns the maxima seen.
        fn run(&mut self, seconds: u64) -> Seen {
            let (until_ms, before) = (self.now_ms + seconds * 1000, self.sent);
            let mut most = Seen::default();
            while self.now_ms < until_ms {
                self.now_ms += 10;
                for position in 0..self.clients.len() {
                    most.wait_ms = most.wait_ms.max(self.write(position));
                }
                self.arrived = self.sent.min(self.arrived + self.supply / 100);
                if self.now_ms.is_multiple_of(500) {
                    self.closings.push_back((self.now_ms, self.sent));
                }
                while self.closings.front().is_some_and(|(_, sent)| *sent <= self.arrived) {
                    self.durable_through_ms = self.closings.pop_front().expect("it is there").0;
                }
                let lag_ms = self.now_ms - self.durable_through_ms;
                self.pressure.report(self.now_ms, dc(2), Some(lag_ms));
                most.lag_ms = most.lag_ms.max(lag_ms);
            }
            Seen { sent: self.sent - before, ..most }
        }

        /// Runs one step of a client. If its chunk passes, returns how long the chunk has waited; otherwise returns 0.
        fn write(&mut self, position: usize) -> u64 {
            let client = self.clients[position];
            if client.ready_at_ms > self.now_ms {
                return 0;
            }
            let has_patience = |turn: &Turn| self.now_ms - turn.since_ms <= self.timeout_ms;
            if let Some(turn) = client.turn.filter(|turn| !has_patience(turn)) {
                self.pressure.leave(&turn);
            }
            let turn = client.turn.filter(has_patience);
            let turn = turn.unwrap_or_else(|| self.pressure.enter(self.now_ms, CHUNK as usize));
            let (passed, pause_ms) = match self.pressure.wait_ms(self.now_ms, &turn) {
                Some(wait_ms) => (false, wait_ms),
                None => (true, CHUNK * self.clients.len() as u64 * 1000 / self.demand),
            };
            self.sent += if passed { CHUNK } else { 0 };
            self.clients[position] =
                Client { ready_at_ms: self.now_ms + pause_ms, turn: if passed { None } else { Some(turn) } };
            if passed { self.now_ms - turn.since_ms } else { 0 }
        }
    }

    #[test]
    fn writes_are_not_delayed_if_the_destination_keeps_up() {
        let mut world = World::new(10 << 20, 11 << 20, 16);
        assert_eq!(world.run(30).wait_ms, 0);
        assert_eq!(world.pressure.delay(world.now_ms), None);
    }

    #[test]
    fn writes_are_limited_to_the_speed_of_a_slow_destination() {
        for (demand, supply, clients) in
            [(3 << 20, 1 << 20, 16), (3 << 20, 1 << 20, 40), (30 << 20, 10 << 20, 16), (30 << 20, 20 << 20, 32)]
        {
            let mut world = World::new(demand, supply, clients);
            // Until the lag is noticed, the clients write at full speed. The resulting backlog takes some time to
            // drain. During that time, the clients are limited to half of the destination's speed.
            let first = world.run(30);
            assert!(first.lag_ms <= 9_000, "{demand} to {supply} by {clients}: {first:?}");
            let then = world.run(30);
            assert!(then.lag_ms <= 4_000, "{demand} to {supply} by {clients}: {then:?}");
            assert!(then.wait_ms < WAIT_MS_MAX);
            let used_percent = then.sent * 100 / (supply * 30);
            assert!((90..=110).contains(&used_percent), "{demand} to {supply} by {clients}: {used_percent} % of it");
        }
    }

    #[test]
    fn the_initial_backlog_shrinks_under_load() {
        let mut world = World::new(25 << 20, 1 << 20, 16);
        world.run(180);
        let then = world.run(20);
        assert!(then.lag_ms <= 4_000, "{then:?}");
    }

    #[test]
    fn the_delay_of_a_chunk_is_bounded() {
        let mut world = World::new(100 << 20, 1 << 20, 400);
        assert!((WAIT_MS_MAX..=WAIT_MS_MAX + POLL_MS_MAX).contains(&world.run(60).wait_ms));
    }

    #[test]
    fn cancelled_clients_release_their_place() {
        let mut world = World::new(10 << 20, 1 << 20, 160);
        world.timeout_ms = 3_000;
        world.run(90);
        let used_percent = world.run(30).sent * 100 / (30 << 20);
        assert!((90..=110).contains(&used_percent), "{used_percent} % of it");
        assert!(world.pressure.left.len() <= world.clients.len());
    }

    #[test]
    fn the_delay_reports_the_slowest_destination() {
        let mut world = World::new(30 << 20, 1 << 20, 16);
        world.pressure.report(0, dc(3), Some(0));
        world.run(10);
        world.pressure.report(world.now_ms, dc(3), Some(100));
        let delay = world.pressure.delay(world.now_ms).unwrap();
        assert_eq!(delay.destination, dc(2));
        assert!(delay.delay_ms > 0 && delay.lag_ms > LAG_MS_FREE, "{delay:?}");
    }

    #[test]
    fn a_silent_destination_does_not_delay_writes() {
        let mut world = World::new(30 << 20, 1 << 20, 16);
        world.run(10);
        let (pressure, now_ms) = (&mut world.pressure, world.now_ms);
        let turn = pressure.enter(now_ms, 1);
        assert!(pressure.wait_ms(now_ms, &turn).is_some());
        assert!(pressure.bound(now_ms + REPORT_AGE_MS_MAX).is_some());
        assert_eq!(pressure.bound(now_ms + REPORT_AGE_MS_MAX + 1), None);
        assert_eq!(pressure.wait_ms(now_ms + REPORT_AGE_MS_MAX + 1, &turn), None);
    }

    /// Whether writes are delayed now.
    fn slows(pressure: &WritePressure) -> bool {
        pressure.destinations[&dc(2)].slows
    }

    /// While nothing is written, W_data advances only every few seconds. The age of such a W_data must not count as lag
    /// when a burst of writes follows.
    #[test]
    fn bursts_after_a_pause_are_not_delayed() {
        for pause_ms in [3_000, 30_000, 3_600_000] {
            let mut pressure = kept_up();
            hear(&mut pressure, 100, 10_000, |_| Some(600));
            let resumed_ms = 10_000 + pause_ms;
            for now_ms in (10_100..resumed_ms).step_by(1_000) {
                pressure.report(now_ms, dc(2), Some(600 + now_ms % 3_000));
            }
            // For over a second the destination reports its state from before the burst.
            for now_ms in (resumed_ms..resumed_ms + 5_000).step_by(10) {
                assert!(append(&mut pressure, now_ms), "after {pause_ms} ms and {} ms", now_ms - resumed_ms);
                let had_ms = (now_ms - 1_500).max(resumed_ms - 3_500);
                pressure.report(now_ms, dc(2), Some(now_ms - had_ms));
                assert_eq!(pressure.delay(now_ms), None);
            }
        }
    }

    #[test]
    fn a_shrinking_backlog_after_an_outage_does_not_delay_writes() {
        let mut pressure = kept_up();
        // The destination is unreachable for a minute. Then its lag shrinks by two seconds per second.
        for now_ms in (60_000..90_000).step_by(100) {
            hear(&mut pressure, now_ms, now_ms, |now_ms| Some(60_000 - (now_ms - 60_000) * 2));
            assert!(!slows(&pressure));
        }
    }

    #[test]
    fn a_reconnected_destination_that_does_not_catch_up_delays_writes() {
        let mut pressure = kept_up();
        hear(&mut pressure, 60_000, 63_900, |_| Some(60_000));
        assert!(!slows(&pressure), "slowed before the allowance was used up");
        hear(&mut pressure, 64_000, 66_000, |_| Some(60_000));
        assert!(slows(&pressure));
    }

    #[test]
    fn lag_that_is_not_caused_by_slowness_does_not_delay_writes() {
        let mut pressure = kept_up();
        hear(&mut pressure, 100, 20_000, |_| None);
        assert!(!slows(&pressure));
        pressure.report(20_100, dc(2), Some(20_000));
        assert!(!slows(&pressure));
    }

    #[test]
    fn the_write_history_is_bounded_and_keeps_its_start() {
        let mut course = Course::default();
        course.begin(1_000);
        (1..100_000).for_each(|step| course.note(1_000 + step * POINT_MS, step));
        assert!(course.0.len() <= POINTS_MAX);
        assert_eq!((course.at(999), course.at(1_000)), (None, Some(0)));
        assert_eq!(course.at(u64::MAX), Some(99_999));
        let middle = course.at(1_000 + 99_000 * POINT_MS).unwrap();
        assert!((98_900..=99_000).contains(&middle), "{middle}");
    }

    proptest! {
        #[test]
        fn every_chunk_proceeds_within_the_maximum_delay(
            steps in prop::collection::vec((0u64..3_000, prop::option::of(0u64..100_000), 0usize..(4 << 20)), 1..60)
        ) {
            let (mut pressure, mut now_ms) = (kept_up(), 0);
            for (passed_ms, lag_ms, size) in steps {
                now_ms += passed_ms;
                pressure.report(now_ms, dc(2), lag_ms);
                let turn = pressure.enter(now_ms, size);
                let mut requested_ms = now_ms;
                while let Some(wait_ms) = pressure.wait_ms(requested_ms, &turn) {
                    prop_assert!((1..=POLL_MS_MAX).contains(&wait_ms));
                    requested_ms += wait_ms;
                }
                prop_assert!(requested_ms - now_ms <= WAIT_MS_MAX);
                prop_assert!(pressure.delay(requested_ms).is_none_or(|delay| delay.delay_ms <= WAIT_MS_MAX));
            }
        }
    }
}
