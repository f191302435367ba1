//! Relays. A member is a datacenter of the cluster, and the origin of a write is the member that accepted it. A member
//! that can't reach an origin gets the origin's log and bytes from another member, the relay (`any-member-relays`).
//!
//! `RelayChoice` decides for one origin where to pull from. The shell (the code that does the I/O) performs the calls.
//! It informs `RelayChoice` which calls succeeded and what the other members have reported. `relayed_head` computes the
//! head (the end) of the origin's log, as a relay reports it.
//!
//! Invariants: an origin that responds is always preferred. A relay reports a log as complete only up to the point that
//! the relay itself has applied. So a datacenter that pulls through the relay never overestimates how far it has
//! received the origin's writes.

use std::collections::BTreeMap;

use meridian_types::{DatacenterId, Planted, Timestamp};

use crate::{Cursor, LogHead};

/// Another member replaces the current relay only if that member is ahead by more than this time span. Smaller
/// differences mean little, because reports are a few seconds old.
const AHEAD_MS_MIN: u64 = 10_000;
/// After a relay has failed, it is excluded from the choice for this long.
const REFUSED_MS: u64 = 5_000;

/// How long each surviving member serves as the relay for a forgotten origin. The survivors take turns, because each
/// may have data that the others are missing.
const FORGOTTEN_TURN_MS: u64 = 15_000;

/// Where to pull from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// From the origin itself.
    Direct,
    /// From another member.
    Through(DatacenterId),
    /// The origin was forgotten, and no other member responds.
    Nowhere,
}

/// Another member, as the shell knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RelayCandidate {
    pub datacenter: DatacenterId,
    /// The time up to which this member has applied the origin's log, according to its last report.
    pub applied_through: Timestamp,
    /// The last call to this member succeeded.
    pub responds: bool,
}

/// The choice for one origin. Times are of the monotonic clock, in milliseconds.
#[derive(Debug, Clone, Default)]
pub struct RelayChoice {
    /// No node of the origin responds, or the origin may not be called any more.
    silent: bool,
    /// The origin was forgotten: its calls are refused, and it is never called again.
    forgotten: bool,
    relay: Option<DatacenterId>,
    /// Members that have failed as relays, each with the time until which it is excluded from the choice.
    refused: BTreeMap<DatacenterId, u64>,
}

impl RelayChoice {
    /// Records that a node of the origin has responded.
    pub fn origin_responded(&mut self) {
        if !self.forgotten {
            self.silent = false;
            self.relay = None;
        }
    }

    /// Records that no node of the origin responds.
    pub fn origin_silent(&mut self) {
        self.silent = true;
    }

    /// Records that the origin was forgotten. From now on its data is pulled only from the other members
    /// (identity-by-certificate).
    pub fn origin_forgotten(&mut self) {
        (self.silent, self.forgotten) = (true, true);
    }

    pub fn is_forgotten(&self) -> bool {
        self.forgotten
    }

    /// Whether the origin itself can't be called.
    pub fn is_silent(&self) -> bool {
        self.silent
    }

    /// Records that a member did not respond, or does not have the next entries that this datacenter needs.
    pub fn relay_failed(&mut self, now_ms: u64, relay: DatacenterId) {
        self.refused.insert(relay, now_ms + REFUSED_MS);
        if self.relay == Some(relay) {
            self.relay = None;
        }
    }

    /// Where to pull from now: the origin if it responds, otherwise the member that has applied the most of the
    /// origin's log. If no member responds either, the route is `Direct`, or `Nowhere` if the origin was forgotten.
    pub fn route(&mut self, now_ms: u64, candidates: &[RelayCandidate]) -> Route {
        if !self.silent {
            return Route::Direct;
        }
        self.refused.retain(|_, until_ms| *until_ms > now_ms);
        let usable =
            || candidates.iter().filter(|found| found.responds && !self.refused.contains_key(&found.datacenter));
        if self.forgotten {
            let turn = usize::try_from(now_ms / FORGOTTEN_TURN_MS).unwrap_or(0) % usable().count().max(1);
            return usable().nth(turn).map_or(Route::Nowhere, |found| Route::Through(found.datacenter));
        }
        let furthest = usable().max_by_key(|found| (found.applied_through, std::cmp::Reverse(found.datacenter)));
        let present = usable().find(|found| Some(found.datacenter) == self.relay);
        self.relay = match (present, furthest) {
            (Some(present), Some(furthest))
                if furthest.applied_through.ms_since(present.applied_through) <= AHEAD_MS_MIN =>
            {
                Some(present.datacenter)
            }
            (_, furthest) => furthest.map(|found| found.datacenter),
        };
        self.relay.map_or(Route::Direct, Route::Through)
    }
}

/// The head of an origin's log as a relay reports it. The position is the last entry that the relay has applied, and
/// `closed` is the last closed timestamp of the origin that the relay has applied. A closed timestamp is a promise that
/// all later entries of the log have greater timestamps. `own_closed` is the closed timestamp of the relay's own log.
/// That value says nothing about the origin's log, and is used only by a bug that tests inject deliberately
/// (`Planted::RelayClosesLog`).
pub fn relayed_head(applied: &Cursor, own_closed: Timestamp) -> LogHead {
    let closed = applied.applied_through;
    let closed = if Planted::RelayClosesLog.is_enabled() { closed.max(own_closed) } else { closed };
    LogHead { position: applied.position, closed }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, prop, prop_assert, prop_assert_eq, proptest};

    use super::*;

    fn dc(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    fn candidate(id: u8, unix_ms: u64, responds: bool) -> RelayCandidate {
        RelayCandidate { datacenter: dc(id), applied_through: Timestamp::from_unix_ms(BASE_MS + unix_ms), responds }
    }

    /// A Unix time after 2024, because earlier times all map to the zero timestamp.
    const BASE_MS: u64 = 1_800_000_000_000;

    #[test]
    fn the_member_that_is_farthest_ahead_relays_while_the_origin_is_silent() {
        let mut choice = RelayChoice::default();
        let members = [candidate(2, 500, true), candidate(3, 900, true), candidate(4, 999, false)];
        assert_eq!(choice.route(0, &members), Route::Direct);
        choice.origin_silent();
        assert_eq!(choice.route(0, &members), Route::Through(dc(3)));
        choice.origin_responded();
        assert_eq!(choice.route(0, &members), Route::Direct);
        choice.origin_silent();
        assert_eq!(choice.route(0, &members[2..]), Route::Direct, "no member responds");
    }

    #[test]
    fn a_relay_is_kept_unless_another_is_far_ahead_or_it_fails() {
        let mut choice = RelayChoice::default();
        choice.origin_silent();
        assert_eq!(choice.route(0, &[candidate(2, 500, true), candidate(3, 400, true)]), Route::Through(dc(2)));
        assert_eq!(choice.route(1, &[candidate(2, 500, true), candidate(3, 900, true)]), Route::Through(dc(2)));
        let far = 501 + AHEAD_MS_MIN;
        assert_eq!(choice.route(2, &[candidate(2, 500, true), candidate(3, far, true)]), Route::Through(dc(3)));
        choice.relay_failed(3, dc(3));
        assert_eq!(choice.route(4, &[candidate(2, 500, true), candidate(3, far, true)]), Route::Through(dc(2)));
        assert_eq!(choice.route(4, &[candidate(3, far, true)]), Route::Direct);
        assert_eq!(choice.route(4 + REFUSED_MS, &[candidate(3, far, true)]), Route::Through(dc(3)));
    }

    #[test]
    fn a_forgotten_origin_is_never_called_again() {
        let mut choice = RelayChoice::default();
        choice.origin_forgotten();
        choice.origin_responded();
        assert_eq!(choice.route(0, &[candidate(2, 5, true)]), Route::Through(dc(2)));
        assert_eq!(choice.route(0, &[]), Route::Nowhere);
        let survivors = [candidate(2, 5, true), candidate(3, 9, true), candidate(4, 9, false)];
        let turns: Vec<Route> = (0..3).map(|turn| choice.route(turn * FORGOTTEN_TURN_MS, &survivors)).collect();
        assert_eq!(
            turns,
            [2, 3, 2].map(|id| Route::Through(dc(id))),
            "each may have something that others are missing"
        );
        assert!(choice.is_forgotten());
    }

    #[test]
    fn a_relay_reports_a_log_only_as_far_as_it_has_applied() {
        let applied = Cursor { applied_through: Timestamp::from_raw(7), ..Cursor::start(dc(1)) };
        let head = relayed_head(&applied, Timestamp::from_raw(99));
        assert_eq!((head.position, head.closed), (applied.position, Timestamp::from_raw(7)));
    }

    proptest! {
        #[test]
        fn only_responding_members_relay_and_only_for_a_silent_origin(
            steps in prop::collection::vec(
                (0u8..4, prop::collection::vec((2u8..6, 0u64..99_999, any::<bool>()), 0..4)),
                1..40,
            ),
        ) {
            let (mut choice, mut silent) = (RelayChoice::default(), false);
            for (now_ms, (event, members)) in (0u64..).step_by(700).zip(steps) {
                match event {
                    0 => choice.origin_responded(),
                    1 => choice.origin_silent(),
                    _ => choice.relay_failed(now_ms, dc(event)),
                }
                silent = event == 1 || (silent && event > 1);
                let members: Vec<_> = members.iter().map(|(id, ms, responds)| candidate(*id, *ms, *responds)).collect();
                match choice.route(now_ms, &members) {
                    Route::Direct => {}
                    Route::Nowhere => prop_assert!(false, "no route although the origin is not forgotten"),
                    Route::Through(relay) => {
                        prop_assert!(silent);
                        prop_assert!(members.iter().any(|member| member.datacenter == relay && member.responds));
                    }
                }
                if !silent {
                    prop_assert_eq!(choice.route(now_ms, &members), Route::Direct);
                }
            }
        }
    }
}
