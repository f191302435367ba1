//! Which view a datacenter proposes next. One datacenter, the *keeper*, does so at a time: the decider if it is in
//! step, or else the first one in step that responds.
//!
//! Invariant: times decide only when a view is proposed. Whether it is safe depends on the view before, and on
//! `Outlook::caught_up`.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{DatacenterId, Incarnation, Planted};

use crate::views::{Reign, View};

/// Failover needs so many datacenters.
pub const FAILOVER_MEMBERS_MIN: usize = 3;
/// The keeper goes on without a datacenter that has not responded for so long.
const SILENT_MS: u64 = 4_000;
/// The next one becomes the keeper after this time. So a decider that only a standby can't reach stays.
const SUCCEED_MS: u64 = 6_000;
/// A datacenter joins when its lag is at most the first time, and leaves above the second. At rest it has up to 4 s.
const JOIN_LAG_MS_MAX: u64 = 6_000;
const LAG_MS_MAX: u64 = 12_000;
/// A standby that no other one can replace leaves only when it has made no progress for so long.
const STALL_MS_MAX: u64 = 120_000;

/// What a datacenter has observed of a member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Presence {
    /// For how long it has not responded.
    pub silent_ms: u64,
    /// From its last response: its incarnation, and the age of the observer's oldest write that it may miss.
    pub last: Option<(Incarnation, u64)>,
    /// For how long that write has been the oldest one.
    pub stalled_ms: u64,
    /// It can't keep all bytes: its disks are full, or it is being rebuilt.
    pub is_unfit: bool,
}

impl Presence {
    pub fn is_silent(&self) -> bool {
        self.silent_ms >= SILENT_MS
    }

    /// Its incarnation, if its last probe has succeeded.
    pub fn responding(&self) -> Option<Incarnation> {
        self.last.filter(|_| self.silent_ms == 0).map(|(incarnation, _)| incarnation)
    }
}

/// What the datacenter `own` knows of a bucket, besides its view.
#[derive(Debug, Clone)]
pub struct Outlook {
    pub own: DatacenterId,
    pub decider: DatacenterId,
    /// The setting of the bucket.
    pub is_wanted: bool,
    /// All that are not forgotten, including `own`.
    pub members: BTreeMap<DatacenterId, Presence>,
    /// Those that get a copy of all bytes of the bucket.
    pub copies: BTreeSet<DatacenterId>,
    /// Those without which some partition can't decide.
    pub needed: BTreeSet<DatacenterId>,
    /// Whether the reign has begun in all partitions, and all that are not deposed have agreed.
    pub is_agreed: bool,
    /// The joining ones that have confirmed, under this view, all that `own` had after it had stored the view. For
    /// `own` itself: the reign is agreed, and it has the writes of all that are not deposed.
    pub caught_up: BTreeSet<DatacenterId>,
}

impl Outlook {
    pub fn wants_failover(&self) -> bool {
        self.is_wanted && self.members.len() >= FAILOVER_MEMBERS_MIN
    }

    pub fn silent(&self) -> BTreeSet<DatacenterId> {
        self.members
            .iter()
            .filter(|(id, presence)| **id != self.own && presence.is_silent())
            .map(|(id, _)| *id)
            .collect()
    }

    /// Whether a datacenter is a member, and is not known to have lost its disks.
    pub fn is_intact(&self, view: &View, datacenter: DatacenterId) -> bool {
        let presence = self.members.get(&datacenter);
        presence.is_some_and(|it| it.last.is_none_or(|(incarnation, _)| view.knows(datacenter, incarnation)))
    }

    /// Those that may be the keeper, in their order.
    fn line(&self, view: &View) -> Vec<DatacenterId> {
        let heir = view.joining.get(&view.reign.heir).filter(|_| view.in_step.is_empty());
        let mut line: Vec<_> =
            view.in_step.iter().chain(heir).copied().filter(|it| self.is_intact(view, *it)).collect();
        line.sort_by_key(|datacenter| *datacenter != self.decider);
        line
    }

    pub fn is_keeper(&self, view: &View) -> bool {
        let is_present = |it: &DatacenterId| *it == self.own || self.members[it].silent_ms < SUCCEED_MS;
        self.line(view).into_iter().find(is_present) == Some(self.own)
    }

    /// `None` if this datacenter has nothing to propose.
    pub fn next_view(&self, view: Option<&View>) -> Option<View> {
        // It may have lost its disks.
        self.members.get(&self.own)?.responding()?;
        let Some(view) = view.filter(|view| !self.line(view).is_empty()) else { return self.first_view(view) };
        if !self.is_keeper(view) {
            return None;
        }
        let (silent, mut next) = (self.silent(), View { voters: self.voters(Some(view)), ..view.clone() });
        let is_stranded = !self.needed.is_disjoint(&silent) || !self.is_intact(view, view.reign.heir);
        if is_stranded && view.in_step.contains(&self.own) {
            next.reign = Reign { number: view.epoch + 1, heir: self.own, deposed: silent };
        } else if !self.wants_failover() && self.is_agreed {
            // Without a keeper, nobody would replace a reign that has not reached the others.
            return Some(View { epoch: view.epoch + 1, in_step: [].into(), joining: [].into(), ..next });
        }
        let stays = |it: DatacenterId, may_lag: bool| {
            let follows = |it: &Presence| {
                let is_near = it.last.is_none_or(|(_, lag_ms)| lag_ms <= LAG_MS_MAX);
                !it.is_silent() && !it.is_unfit && (is_near || (may_lag && it.stalled_ms <= STALL_MS_MAX))
            };
            it == self.own || (self.is_intact(view, it) && self.copies.contains(&it) && follows(&self.members[&it]))
        };
        // A congested link must not end the protection, so writes rather wait.
        let is_irreplaceable = self.close_standbys(view).next().is_none();
        next.in_step.retain(|it| stays(*it, is_irreplaceable));
        next.joining.retain(|it| stays(*it, false));
        for datacenter in next.joining.clone() {
            let has_source = datacenter == self.own || view.in_step.contains(&self.own);
            if has_source && (self.caught_up.contains(&datacenter) || Planted::StandbyNotCaughtUp.is_enabled()) {
                next.joining.remove(&datacenter);
                next.in_step.insert(datacenter);
            }
        }
        next.joining.extend(self.copies.iter().filter(|it| self.is_close(**it) && !next.in_step.contains(it)));
        (next != *view).then_some(View { epoch: view.epoch + 1, ..next })
    }

    /// The standby to which the keeper moves a decider that responds, but is unfit.
    pub fn relief(&self, view: &View) -> Option<DatacenterId> {
        let decider = self.members.get(&self.decider).filter(|it| it.is_unfit && self.wants_failover())?;
        decider.responding().and(self.close_standbys(view).next())
    }

    fn close_standbys<'o>(&'o self, view: &'o View) -> impl Iterator<Item = DatacenterId> + 'o {
        view.in_step.iter().copied().filter(|it| *it != self.decider && self.is_intact(view, *it) && self.is_close(*it))
    }

    /// Whether a datacenter could join.
    fn is_close(&self, datacenter: DatacenterId) -> bool {
        let presence = self.members.get(&datacenter).filter(|it| it.responding().is_some() && !it.is_unfit);
        presence.and_then(|it| it.last).is_some_and(|(_, lag_ms)| lag_ms <= JOIN_LAG_MS_MAX)
    }

    /// The view when no datacenter is in step. Its reign deposes nobody, so it needs all members.
    fn first_view(&self, view: Option<&View>) -> Option<View> {
        let first = self.copies.first().filter(|_| !self.copies.contains(&self.decider)).unwrap_or(&self.decider);
        let is_due = self.wants_failover() || view.is_some_and(|view| !view.is_off());
        let all_respond = self.members.values().all(|presence| presence.responding().is_some());
        (*first == self.own && is_due && all_respond).then(|| self.forced_view(view, BTreeSet::new()))
    }

    /// A view whose heir is this datacenter, although it may miss acknowledged writes of the `deposed`.
    pub fn forced_view(&self, view: Option<&View>, deposed: BTreeSet<DatacenterId>) -> View {
        let epoch = view.map_or(0, |view| view.epoch) + 1;
        let reign = Reign { number: epoch, heir: self.own, deposed };
        View { epoch, reign, in_step: [].into(), joining: [self.own].into(), voters: self.voters(view) }
    }

    fn voters(&self, view: Option<&View>) -> BTreeMap<DatacenterId, Incarnation> {
        let voter = |(id, presence): (&DatacenterId, &Presence)| {
            let known = view.and_then(|view| view.voters.get(id).copied());
            Some((*id, known.max(presence.last.map(|(incarnation, _)| incarnation))?))
        };
        self.members.iter().filter_map(voter).collect()
    }
}

#[cfg(test)]
mod tests;
