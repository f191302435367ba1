//! The clock guard wraps the hybrid logical clock. It is the only source of stamps (the timestamps of changes) in a
//! node (stamps-only-rise, stamps-below-durable-bound).
//!
//! The hlc-gen crate, in its manual mode, is the underlying counter. The guard adds four things. First, it keeps an
//! upper bound that is persisted in advance, so that stamps never decrease across a restart. Second, it advances the
//! millisecond part of a timestamp when the logical counter overflows. Third, it limits how far a stamp from another
//! datacenter may advance the local clock. Fourth, it refuses to stamp when the wall clock can't be trusted. The guard
//! reads no clock and writes no file: its caller (the shell) passes in the wall clock time as `wall`, and persists the
//! bound. Only the millisecond part of `wall` is used.
//!
//! ```text
//!   ≤ last ──────── next stamp ──────── bound (durable) ──────── wall + skew/2 (most that may become durable)
//! ```
//!
//! Invariants:
//! - Stamps increase strictly, even across a restart. An earlier boot issued no stamp above its durable bound, and the
//!   current boot issues only stamps above that bound.
//! - No stamp is above the durable bound, and the bound is at most `skew_ms_max`/2 ahead of the wall clock at the time
//!   when the bound is computed. So a wall clock that jumps to the year 2100 is detected before any stamp uses the
//!   wrong time.
//! - A remote stamp further ahead than `skew_ms_max` changes nothing.
//! - After `require_witness`, a long time passes only if a second clock confirms it (time-needs-a-witness).

use hlc_gen::source::ManualClock;
use hlc_gen::{HlcGenerator, HlcTimestamp};
use meridian_types::{Planted, Timestamp, limits};

/// The greatest time that hlc-gen can represent, in the year 2109. hlc-gen requires Unix milliseconds to fit into 42
/// bits.
const CLOCK_END: Timestamp = Timestamp::from_unix_ms((1 << 42) - 1);

/// The greatest value of the logical bits.
const LOGICAL_MAX: u32 = (1 << Timestamp::LOGICAL_BITS) - 1;

const DAY_MS: u64 = 86_400_000;

/// The minimum number of peers needed to decide that the local clock is wrong. A disagreement with a single peer does
/// not show which of the two clocks is wrong (docs/design/replication.md).
pub const PEERS_TO_JUDGE_MIN: usize = 2;

/// The guard remembers the offset between the wall clock and the monotonic clock. This is the rate at which that offset
/// follows small corrections of the wall clock, in milliseconds per second of monotonic time. The small steps of an NTP
/// client are absorbed within minutes. A step larger than `skew_ms_max` counts as a jump and is not absorbed.
const BASELINE_SLIDE_MS_PER_S: i64 = 1;

/// The limits of the clock guard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockConfig {
    /// A remote stamp further ahead of the wall clock than this is not merged. The persisted bound is ahead of the wall
    /// clock by at most half of this value.
    pub skew_ms_max: u64,
}

impl Default for ClockConfig {
    fn default() -> Self {
        Self { skew_ms_max: limits::CLOCK_SKEW_MS_MAX_DEFAULT }
    }
}

impl ClockConfig {
    /// How far the bound may be ahead of the wall clock: at least a millisecond, otherwise no stamp could be issued.
    fn bound_ahead_ms(self) -> u64 {
        (self.skew_ms_max / 2).max(1)
    }

    fn exceeds_skew(self, difference_ms: i64) -> bool {
        difference_ms.unsigned_abs() > self.skew_ms_max
    }
}

/// Lets the time of stamps run ahead of the date, after a fast clock has issued stamps that must be passed. The lead
/// shrinks by a hundredth of the time that goes by, and is gone at `until_unix_ms`. So nodes with the same value agree
/// as well as their clocks do, and durations stay nearly right.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RunAhead {
    pub until_unix_ms: u64,
}

impl RunAhead {
    const SLOWNESS: u64 = 100;

    /// The least value with which stamps at `date` are above `stamp`, in whole seconds.
    pub fn passing(stamp: Timestamp, date: Timestamp) -> Self {
        let until_unix_ms = date.unix_ms() + (stamp.ms_since(date) + 1) * Self::SLOWNESS;
        Self { until_unix_ms: until_unix_ms.next_multiple_of(1000) }
    }

    /// The time of stamps at `date`.
    pub fn time_at(self, date: Timestamp) -> Timestamp {
        date.plus_ms(self.until_unix_ms.saturating_sub(date.unix_ms()) / Self::SLOWNESS)
    }

    /// The inverse of `time_at`, within a millisecond.
    pub fn date_at(self, time: Timestamp) -> Timestamp {
        match self.until_unix_ms.saturating_sub(time.unix_ms()) / (Self::SLOWNESS - 1) {
            0 => time,
            lead_ms => Timestamp::from_unix_ms(time.unix_ms().saturating_sub(lead_ms)),
        }
    }
}

/// Why no stamp was issued, or a remote one was not merged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ClockError {
    /// The next stamp is above the persisted bound. `bound` is the smallest bound that allows it. After `wait_ms`
    /// milliseconds, or immediately if that is 0, `bound_wanted` returns a new bound to persist.
    #[error("the next stamp needs a persisted bound of {bound}, which may be written in {wait_ms} ms")]
    WaitForBound { bound: Timestamp, wait_ms: u64 },
    /// An earlier boot may have stamped up to `until`: the caller waits for the wall clock to pass it.
    #[error("an earlier boot may have stamped up to {until}: {wait_ms} ms to wait")]
    RestartWait { until: Timestamp, wait_ms: u64 },
    #[error("remote stamp {remote} is {ahead_ms} ms ahead of this clock")]
    Skewed { remote: Timestamp, ahead_ms: u64 },
    /// The wall clock moved by this much relative to the monotonic clock (negative: backwards).
    #[error("the wall clock jumped by {by_ms} ms against the monotonic clock")]
    WallClockJumped { by_ms: i64 },
    /// Most peers' clocks differ from ours by more than the allowed skew; `by_ms` is the median difference (positive:
    /// theirs are ahead).
    #[error("{disagreeing} of {peers} peers disagree with this wall clock, by a median of {by_ms} ms")]
    PeersDisagree { disagreeing: usize, peers: usize, by_ms: i64 },
    /// The wall clock is this far ahead of both the last stamp and the time that a witness has confirmed.
    #[error(
        "the wall clock is {days} days ahead of the last time that is known to be right; correct it, or reconnect this \
         node, or raise timing.unconfirmed_days_max if the date is right"
    )]
    Unconfirmed { days: u64 },
    /// Stamps were issued far ahead of the wall clock. `setting_s` is the `RunAhead` that passes them.
    #[error(
        "this datacenter may have stamped up to {until}, which is {wait_s} s ahead, and accepts writes again then; \
         correct this clock if it is behind. If it is right, set timing.clock_ahead_until_s = {setting_s} at every \
         node of the cluster and restart them to write now"
    )]
    StampedAhead { until: Timestamp, wait_s: u64, setting_s: u64 },
    /// Peers have seen a boot of this node that is later than the last boot recorded on its disk (rollback-detected).
    /// This error is also returned if the node was removed from its datacenter.
    #[error("this node's disk went back in time, or it was removed; its log says what to do")]
    DiskWentBack,
}

/// The clock guard. There is one per node, owned by one thread at a time.
pub struct ClockGuard {
    config: ClockConfig,
    generator: HlcGenerator<ManualClock>,
    /// The greatest observed timestamp beyond the generator's range; zero in any healthy cluster.
    beyond_range: Timestamp,
    bound: Timestamp,
    /// The bound that an earlier boot persisted. It is cleared when the wall clock has passed it.
    restart_until: Option<Timestamp>,
    baseline: Option<Baseline>,
    jumped_by_ms: Option<i64>,
    peers_disagree: Option<ClockError>,
    /// `None` if the wall clock needs no witness.
    confirmation: Option<Confirmation>,
}

/// What a second clock has confirmed.
#[derive(Debug, Clone, Copy)]
struct Confirmation {
    days_max: u64,
    /// The confirmed time minus the monotonic clock. `None` until a witness has responded.
    offset_ms: Option<i64>,
    /// How many whole days the wall clock was ahead of every known time, at the last check.
    days_ahead: u64,
}

/// The expected difference between the wall clock and the monotonic clock.
#[derive(Debug, Clone, Copy)]
struct Baseline {
    offset_ms: i64,
    /// The monotonic time at which `offset_ms` was last adjusted for small corrections of the wall clock.
    slid_at_ms: u64,
}

impl ClockGuard {
    /// `persisted_bound` is the bound that an earlier boot left: no stamp is issued at or below it, and `next` waits
    /// until the wall clock has passed it (stamps-below-durable-bound).
    pub fn new(config: ClockConfig, persisted_bound: Option<Timestamp>) -> Self {
        let mut guard = Self {
            config,
            // 0 disables the drift check of hlc-gen, because `observe_remote` checks the skew.
            generator: HlcGenerator::manual(0),
            beyond_range: Timestamp::ZERO,
            bound: Timestamp::ZERO,
            restart_until: persisted_bound,
            baseline: None,
            jumped_by_ms: None,
            peers_disagree: None,
            confirmation: None,
        };
        if let Some(bound) = persisted_bound {
            guard.observe(bound);
        }
        guard
    }

    /// Issues a stamp above everything issued or observed, and never above the persisted bound.
    ///
    /// # Errors
    /// `WaitForBound`, `RestartWait`, `WallClockJumped`, `PeersDisagree`, `Unconfirmed`: nothing was stamped.
    pub fn next(&mut self, wall: Timestamp) -> Result<Timestamp, ClockError> {
        if Planted::WallClockStamped.is_enabled() {
            let stamp = self.candidate(wall);
            self.raise(stamp);
            return Ok(stamp);
        }
        self.check_belief()?;
        self.check_restart(wall)?;
        let stamp = self.candidate(wall);
        if stamp > self.bound {
            let bound = ceil_ms(stamp);
            return Err(ClockError::WaitForBound { bound, wait_ms: bound.ms_since(self.bound_limit(wall)) });
        }
        self.raise(stamp);
        Ok(stamp)
    }

    /// Advances the clock to a stamp of the local datacenter, such as the stamp of an applied entry or of a chunk
    /// (stamps-only-rise, closed-before-watermark).
    pub fn observe(&mut self, seen: Timestamp) {
        if seen > self.last() {
            self.raise(seen);
        }
    }

    /// Merges a stamp of another datacenter, unless it is further ahead of `wall` than allowed. One wrong clock must
    /// not advance all other clocks. So if the stamp is too far ahead, the stream of changes from that datacenter stops
    /// at the entry with this stamp (stamps-below-durable-bound).
    ///
    /// # Errors
    /// `Skewed`: nothing was merged.
    pub fn observe_remote(&mut self, wall: Timestamp, remote: Timestamp) -> Result<(), ClockError> {
        self.check_remote(wall, remote)?;
        if !Planted::RemoteStampNotMerged.is_enabled() {
            self.observe(remote);
        }
        Ok(())
    }

    /// Checks whether `remote` may be merged, without merging it.
    ///
    /// # Errors
    /// `Skewed` when it is further ahead of `wall` than `skew_ms_max`.
    pub fn check_remote(&self, wall: Timestamp, remote: Timestamp) -> Result<(), ClockError> {
        let ahead_ms = remote.ms_since(wall);
        if ahead_ms > self.config.skew_ms_max { Err(ClockError::Skewed { remote, ahead_ms }) } else { Ok(()) }
    }

    /// Returns the bound to persist now, if a new one is needed. Call `bound_persisted` when it is durable. The bound
    /// is at most `skew_ms_max`/2 ahead of `wall` (stamps-below-durable-bound). A new bound is requested before the
    /// clock reaches the old one, so that stamps seldom wait.
    pub fn bound_wanted(&self, wall: Timestamp) -> Option<Timestamp> {
        if self.check_belief().is_err() {
            return None; // a wall clock that can't be trusted must not move durable state
        }
        let (needed, limit) = (self.candidate(wall), self.bound_limit(wall));
        if limit < needed {
            return None; // persisting would not allow the next stamp: time has to pass
        }
        let ahead_ms = self.config.bound_ahead_ms();
        let is_low = self.bound.ms_since(needed) < ahead_ms / 2;
        let is_worth_a_sync = limit.ms_since(self.bound) >= (ahead_ms / 4).max(1);
        (self.bound < needed || (is_low && is_worth_a_sync)).then_some(limit)
    }

    /// Records that `bound` is durable. A smaller bound than before changes nothing.
    pub fn bound_persisted(&mut self, bound: Timestamp) {
        self.bound = self.bound.max(bound.min(CLOCK_END));
    }

    /// The greatest timestamp issued or observed; the bound of an earlier boot counts as issued.
    pub fn last(&self) -> Timestamp {
        Timestamp::from_raw(self.generator.timestamp().as_u64()).max(self.beyond_range)
    }

    /// Compares the wall clock with the monotonic clock. `monotonic_ms` must include suspended time (CLOCK_BOOTTIME on
    /// Linux). Call it before each `bound_wanted`, with the same `wall`. If the wall clock jumps between two calls, no
    /// stamp uses the wrong time, because stamps can't exceed the bound, which was computed before the jump.
    ///
    /// # Errors
    /// `WallClockJumped`: `next` refuses to stamp until the wall clock returns to the expected time, most peers agree
    /// with it (`check_peers`), or the process restarts.
    pub fn check_wall(&mut self, wall: Timestamp, monotonic_ms: u64) -> Result<(), ClockError> {
        let known = self.confirmed(wall, monotonic_ms).max(self.last()).max(self.bound);
        if let Some(confirmation) = &mut self.confirmation {
            // The first node of a new cluster has nothing to compare its clock with.
            confirmation.days_ahead = if known == Timestamp::ZERO { 0 } else { wall.ms_since(known) / DAY_MS };
        }
        let offset_ms = offset_ms(wall, monotonic_ms);
        let baseline = self.baseline.get_or_insert(Baseline { offset_ms, slid_at_ms: monotonic_ms });
        let by_ms = offset_ms.saturating_sub(baseline.offset_ms);
        if self.config.exceeds_skew(by_ms) {
            self.jumped_by_ms = Some(by_ms);
            return Err(ClockError::WallClockJumped { by_ms });
        }
        self.jumped_by_ms = None;
        let seconds = monotonic_ms.saturating_sub(baseline.slid_at_ms) / 1000;
        let slide_ms_max = signed_ms(seconds).saturating_mul(BASELINE_SLIDE_MS_PER_S);
        baseline.offset_ms += by_ms.clamp(-slide_ms_max, slide_ms_max);
        baseline.slid_at_ms += seconds * 1000;
        Ok(())
    }

    /// Compares the wall clock with those of the peers. Each value in the arguments is a peer's clock minus the local
    /// clock, in milliseconds, for a peer that responded recently. `siblings_ms` covers the peers in the local
    /// datacenter, and `others_ms` the peers in other datacenters. If most peers agree with the local clock, an earlier
    /// jump of this clock counts as a correction, and the error `WallClockJumped` is cleared. If only one peer
    /// responds, its agreement is enough (`clocks-need-a-witness`).
    ///
    /// A single peer that disagrees shows only that one of two clocks is wrong. If that peer is in another datacenter,
    /// this node continues, because the peer's `observe_remote` rejects stamps that are too far ahead. Within a
    /// datacenter, stamps are merged without that check. So if the peer is in the same datacenter, the node whose clock
    /// is ahead stops stamping.
    ///
    /// # Errors
    /// `PeersDisagree`: `next` refuses to stamp until a later call of this function clears the error.
    pub fn check_peers(&mut self, siblings_ms: &[i64], others_ms: &[i64]) -> Result<(), ClockError> {
        let mut sorted = [siblings_ms, others_ms].concat();
        sorted.sort_unstable();
        let peers = sorted.len();
        let disagreeing = sorted.iter().filter(|offset| self.config.exceeds_skew(**offset)).count();
        let is_ahead_of_only_sibling = peers == 1 && siblings_ms.iter().any(|offset| *offset < 0);
        let can_judge = peers >= PEERS_TO_JUDGE_MIN || is_ahead_of_only_sibling;
        if can_judge && disagreeing * 2 > peers {
            let verdict = ClockError::PeersDisagree { disagreeing, peers, by_ms: sorted[peers / 2] };
            self.peers_disagree = Some(verdict);
            return Err(verdict);
        }
        let agrees = (peers - disagreeing) * 2 > peers;
        if agrees {
            self.accept_wall();
        }
        if agrees || can_judge {
            // Clear the error only here. While too few peers respond, the result of the last check stays in force.
            self.peers_disagree = None;
        }
        self.peers_disagree.map_or(Ok(()), Err)
    }

    /// Accepts the current wall clock, whatever it was before. A node calls this if it has no peers, or if its peers
    /// agree with its clock.
    pub fn accept_wall(&mut self) {
        if self.jumped_by_ms.take().is_some() {
            self.baseline = None;
        }
    }

    /// From now on, `confirmed` follows `confirm`. No stamp is issued that is `days_max` days or more ahead of both the
    /// last stamp and the confirmed time.
    pub fn require_witness(&mut self, days_max: u64) {
        if !Planted::UnconfirmedTimeTrusted.is_enabled() {
            self.confirmation = Some(Confirmation { days_max, offset_ms: None, days_ahead: 0 });
        }
    }

    /// Records that the clock of a witness has shown `theirs`, at `monotonic_ms` or earlier. A witness whose clock is
    /// behind does not undo what another one has confirmed.
    pub fn confirm(&mut self, theirs: Timestamp, wall: Timestamp, monotonic_ms: u64) {
        let confirmed = self.confirmed(wall, monotonic_ms).max(theirs.min(wall));
        if let Some(confirmation) = &mut self.confirmation {
            confirmation.offset_ms = Some(offset_ms(confirmed, monotonic_ms));
        }
    }

    /// The time that both this node's wall clock and the clock of a witness have reached. Between two confirmations, it
    /// follows the monotonic clock. It is zero until a witness has responded.
    pub fn confirmed(&self, wall: Timestamp, monotonic_ms: u64) -> Timestamp {
        let Some(Confirmation { offset_ms, .. }) = self.confirmation else { return wall };
        let at = |offset_ms| Timestamp::from_unix_ms(monotonic_ms.saturating_add_signed(offset_ms));
        offset_ms.map_or(Timestamp::ZERO, at).min(wall)
    }

    /// The next stamp: the wall clock or the successor of the last stamp, whichever is greater (stamps-only-rise). If
    /// the logical bits are full, the successor is in the next millisecond.
    fn candidate(&self, wall: Timestamp) -> Timestamp {
        self.last().next().max(floor_ms(wall))
    }

    /// The greatest bound that may become durable at `wall` (stamps-below-durable-bound).
    fn bound_limit(&self, wall: Timestamp) -> Timestamp {
        floor_ms(wall).plus_ms(self.config.bound_ahead_ms()).min(CLOCK_END)
    }

    /// Checks whether the wall clock is currently trusted.
    ///
    /// # Errors
    /// `WallClockJumped`, `PeersDisagree` or `Unconfirmed`, if `next` currently refuses to stamp for that reason.
    pub fn check_belief(&self) -> Result<(), ClockError> {
        match (self.jumped_by_ms, self.peers_disagree) {
            (Some(by_ms), _) => Err(ClockError::WallClockJumped { by_ms }),
            (None, Some(verdict)) => Err(verdict),
            (None, None) => match self.confirmation.filter(|it| it.days_ahead >= it.days_max) {
                Some(Confirmation { days_ahead, .. }) => Err(ClockError::Unconfirmed { days: days_ahead }),
                None => Ok(()),
            },
        }
    }

    /// False while most peers disagree with the wall clock.
    pub fn is_not_outvoted(&self) -> bool {
        self.peers_disagree.is_none()
    }

    fn check_restart(&mut self, wall: Timestamp) -> Result<(), ClockError> {
        match self.restart_until {
            Some(until) if floor_ms(wall) <= until => {
                Err(ClockError::RestartWait { until, wait_ms: until.ms_since(wall).saturating_add(1) })
            }
            _ => {
                self.restart_until = None;
                Ok(())
            }
        }
    }

    /// Sets the generator to exactly `to`, which is above `last`. hlc-gen has no setter. If the logical bits of `to`
    /// are zero, this sets the generator's manual clock and generates a timestamp. Otherwise it updates the generator
    /// with the predecessor of `to`, which the generator then increments.
    fn raise(&mut self, to: Timestamp) {
        assert!(to > self.last(), "the clock must only move forward");
        if floor_ms(to) > CLOCK_END {
            // hlc-gen can't represent this value. It exceeds every bound, so `next` refuses from now on.
            self.beyond_range = to;
            return;
        }
        let unix_ms = signed_ms(to.unix_ms());
        if to.logical() == 0 {
            self.generator.set_current_timestamp(unix_ms);
            self.generator.next_timestamp();
        } else {
            let before = HlcTimestamp::from_parts(unix_ms, u64::from(to.logical() - 1)).expect("within its range");
            self.generator.update(&before).expect("no drift limit, and the logical bits have room for one more");
        }
        assert_eq!(self.last(), to, "hlc-gen did not advance to the expected timestamp");
    }
}

/// The first timestamp of the same millisecond.
fn floor_ms(timestamp: Timestamp) -> Timestamp {
    Timestamp::from_raw(timestamp.raw() & !u64::from(LOGICAL_MAX))
}

/// Rounds `timestamp` up to a whole millisecond.
fn ceil_ms(timestamp: Timestamp) -> Timestamp {
    let floor = floor_ms(timestamp);
    if floor == timestamp { floor } else { floor.plus_ms(1) }
}

fn offset_ms(time: Timestamp, monotonic_ms: u64) -> i64 {
    signed_ms(time.unix_ms()).saturating_sub(signed_ms(monotonic_ms))
}

fn signed_ms(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests;
