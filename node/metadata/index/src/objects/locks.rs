//! The locks of a version (retention and legal hold): which of them are in force, and which removals they outlive
//! (locks-outlive-unseen-removals, docs/design/consistency.md).
//!
//! A datacenter that sets a lock records this in the version's row, as a [`Guard`]. Every write records which log
//! entries its datacenter had applied. So each datacenter can decide from the two rows alone whether a removal had seen
//! the lock. This module reads and writes nothing; `apply::locks` stores the results.
//!
//! Invariants: `Guards::join` is commutative, associative and idempotent. Guards only grow, so a removal that has lost
//! against a lock stays lost, whatever arrives later. A change of a lock replaces only the locks that it has seen.

use meridian_replicator::{CursorVector, OriginCursor};
use meridian_types::{Planted, Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::objects::attributes::{Annotations, Attributes, Change, Retention, RetentionMode};
use crate::objects::row::{ObjectBody, ObjectVersion};

/// The value of the row `keys::guarded_nulls` if `may_share_chunks` is true.
pub(crate) const SHARES_CHUNKS: &[u8] = &[1];
/// The end of a legal hold, which has no date.
const FOR_EVER: u64 = u64::MAX;

/// The guards of a version: one for each datacenter that has changed its locks, in the order of the datacenters' ids.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guards(Vec<Guard>);

/// What one datacenter has done to the locks of a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Guard {
    /// The stamp of the datacenter's last change. It also names the datacenter.
    changed: Stamp,
    /// The position of the last entry in the datacenter's log that set a lock.
    locked_at: OriginCursor,
    /// The furthest end of all locks that the datacenter has set, in milliseconds since 1970. It does not decrease when
    /// a lock is lifted. If it did, the fate of a removal would depend on whether it arrives before or after the lift.
    until_unix_ms: u64,
    hold: Claim,
    /// COMPLIANCE needs no claim, because nothing lifts it (`Annotations::compliance_until_unix_ms`).
    governance: Claim,
}

/// The last lock of one kind that a datacenter has set. The order of the fields makes the greater claim the newer one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Claim {
    set: Timestamp,
    /// A later change has seen this lock and replaced it.
    is_lifted: bool,
    until_unix_ms: u64,
}

impl Claim {
    const NONE: Self = Self { set: Timestamp::ZERO, is_lifted: false, until_unix_ms: 0 };
}

impl Guards {
    /// The stamp of the last change of each datacenter.
    pub(crate) fn stamps(&self) -> impl Iterator<Item = Stamp> + '_ {
        self.0.iter().map(|guard| guard.changed)
    }

    /// Records a change that has the log position `origin`. Changes of anything but locks are ignored.
    pub(crate) fn record(&mut self, stamp: Stamp, origin: OriginCursor, change: &Change) {
        let claim = |until_unix_ms| Claim { set: stamp.timestamp, is_lifted: false, until_unix_ms };
        let (mut hold, mut governance, mut until_unix_ms) = (Claim::NONE, Claim::NONE, 0);
        match change {
            Change::LegalHold(is_on) => {
                self.0.iter_mut().for_each(|guard| guard.hold.is_lifted = true);
                if *is_on {
                    (hold, until_unix_ms) = (claim(FOR_EVER), FOR_EVER);
                }
            }
            Change::Retention(retention) => {
                self.0.iter_mut().for_each(|guard| guard.governance.is_lifted = true);
                until_unix_ms = retention.map_or(0, |retention| retention.until_unix_ms);
                if retention.is_some_and(|retention| retention.mode == RetentionMode::Governance) {
                    governance = claim(until_unix_ms);
                }
            }
            Change::Tags(_) | Change::Acl(_) | Change::Metadata(_) | Change::SealedKey(_) => return,
        }
        let locked_at = if until_unix_ms > 0 { origin } else { OriginCursor::ZERO };
        self.add(&Guard { changed: stamp, locked_at, until_unix_ms, hold, governance });
    }

    /// Records a lock that has ended with the millisecond of `through`, and that clients never see.
    pub(crate) fn record_past(&mut self, stamp: Stamp, origin: OriginCursor, through: meridian_types::Timestamp) {
        let (until_unix_ms, none) = (through.unix_ms() + 1, Claim::NONE);
        self.add(&Guard { changed: stamp, locked_at: origin, until_unix_ms, hold: none, governance: none });
    }

    pub(crate) fn join(&mut self, other: &Guards) {
        other.0.iter().for_each(|guard| self.add(guard));
    }

    fn add(&mut self, new: &Guard) {
        match self.0.binary_search_by_key(&new.changed.datacenter, |guard| guard.changed.datacenter) {
            Err(place) => self.0.insert(place, *new),
            Ok(place) => {
                let known = &mut self.0[place];
                known.changed = known.changed.max(new.changed);
                known.locked_at = known.locked_at.max(new.locked_at);
                known.until_unix_ms = known.until_unix_ms.max(new.until_unix_ms);
                known.hold = known.hold.max(new.hold);
                known.governance = known.governance.max(new.governance);
            }
        }
    }

    /// The furthest end of the claims of one kind that no change has lifted; 0 if there is none.
    fn claimed_until(&self, kind: fn(&Guard) -> Claim) -> u64 {
        let standing = self.0.iter().map(kind).filter(|claim| !claim.is_lifted);
        standing.map(|claim| claim.until_unix_ms).max().unwrap_or(0)
    }
}

/// The locks of a version. Concurrent changes can leave a retention in both modes. Dates are milliseconds since 1970,
/// and 0 if there is no such retention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Locks {
    pub(crate) is_held: bool,
    pub(crate) compliance_until: u64,
    pub(crate) governance_until: u64,
}

/// The locks that a request may ignore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bypass {
    Nothing,
    Governance,
    /// For an import that repeats a removal which its source has allowed.
    GovernanceAndHold,
}

impl Bypass {
    pub(crate) fn governance_if(is_requested: bool) -> Self {
        if is_requested { Self::Governance } else { Self::Nothing }
    }
}

impl Locks {
    /// `written` holds the attributes that were set with the write.
    pub(crate) fn of(written: &Attributes, annotations: Option<&Annotations>) -> Self {
        let changed = annotations.and_then(|annotations| annotations.retention.as_ref());
        let last = changed.map_or(written.retention, |changed| changed.value);
        let until = |mode| last.filter(|last| last.mode == mode).map_or(0, |last| last.until_unix_ms);
        let changed = annotations.and_then(|annotations| annotations.legal_hold.as_ref());
        let mut locks = Self {
            is_held: changed.map_or(written.legal_hold == Some(true), |changed| changed.value),
            compliance_until: until(RetentionMode::Compliance),
            governance_until: until(RetentionMode::Governance),
        };
        if let Some(Annotations { compliance_until_unix_ms, guards, .. }) = annotations {
            locks.is_held |= guards.claimed_until(|guard| guard.hold) > 0;
            locks.compliance_until = locks.compliance_until.max(*compliance_until_unix_ms);
            locks.governance_until = locks.governance_until.max(guards.claimed_until(|guard| guard.governance));
        }
        locks
    }

    /// The retention that clients see at the given time: COMPLIANCE until it ends, then a longer GOVERNANCE retention.
    pub(crate) fn retention(self, now_unix_ms: u64) -> Option<Retention> {
        let is_compliance = self.compliance_until > now_unix_ms || self.compliance_until >= self.governance_until;
        let (mode, until_unix_ms) = match is_compliance {
            true => (RetentionMode::Compliance, self.compliance_until),
            false => (RetentionMode::Governance, self.governance_until),
        };
        (until_unix_ms > 0).then_some(Retention { mode, until_unix_ms })
    }

    /// Whether the version may be removed or altered at the given time.
    pub(crate) fn allow_removal(self, now_unix_ms: u64, bypass: Bypass) -> bool {
        (!self.is_held || bypass == Bypass::GovernanceAndHold)
            && self.compliance_until <= now_unix_ms
            && (self.governance_until <= now_unix_ms || bypass != Bypass::Nothing)
    }

    /// Whether `new` may replace the retention at the given time. A retention may always be extended in the same mode.
    /// Only a bypass may shorten or remove a GOVERNANCE retention, or change its mode.
    pub(crate) fn allow_retention(self, new: Option<Retention>, now_unix_ms: u64, bypass: Bypass) -> bool {
        let reaches = |mode, until| new.is_some_and(|new| new.mode == mode && new.until_unix_ms >= until);
        let is_compliance = self.compliance_until > now_unix_ms;
        let mode = if is_compliance { RetentionMode::Compliance } else { RetentionMode::Governance };
        let is_governed = self.governance_until > now_unix_ms && bypass == Bypass::Nothing;
        (!is_compliance || reaches(mode, self.compliance_until))
            && (!is_governed || reaches(mode, self.governance_until))
    }
}

impl Attributes {
    /// Whether these attributes contain a retention or a legal hold.
    pub fn has_lock(&self) -> bool {
        self.retention.is_some() || self.legal_hold == Some(true)
    }
}

impl ObjectBody {
    pub(crate) fn locks(&self) -> Locks {
        Locks::of(&self.attributes, self.annotations.as_deref())
    }

    /// The retention that applies at the given time, in milliseconds since 1970.
    pub fn retention_at(&self, now_unix_ms: u64) -> Option<Retention> {
        self.locks().retention(now_unix_ms)
    }

    /// Whether a client has changed the version since it was written, for example its tags or locks.
    pub fn is_annotated(&self) -> bool {
        self.annotations.as_ref().is_some_and(|annotations| annotations.stamps().next().is_some())
    }

    /// Records the locks that were set with the write, which has this stamp and this log position.
    pub(crate) fn guard_written_locks(&mut self, stamp: Stamp, origin: OriginCursor) {
        let guards = &mut self.annotations.get_or_insert_default().guards;
        guards.record(stamp, origin, &Change::Retention(self.attributes.retention));
        guards.record(stamp, origin, &Change::LegalHold(self.attributes.legal_hold == Some(true)));
    }
}

impl ObjectVersion {
    fn guards(&self) -> &[Guard] {
        match self.body().and_then(|body| body.annotations.as_deref()) {
            Some(annotations) => &annotations.guards.0,
            None => &[],
        }
    }

    pub(crate) fn has_guards(&self) -> bool {
        !self.guards().is_empty()
    }

    /// Whether this version has a lock that `other`, a removal or an overwrite, had not seen, and that had not ended at
    /// the time of `other`.
    pub(crate) fn outlives(&self, other: &ObjectVersion) -> bool {
        self.has_unseen_lock(other.stamp, other.origin, &other.cursors) && !Planted::UnseenLockIgnored.is_enabled()
    }

    /// Like `outlives`, for a write with this stamp, this log position and these cursors.
    pub(crate) fn has_unseen_lock(&self, stamp: Stamp, origin: OriginCursor, cursors: &CursorVector) -> bool {
        self.guards().iter().any(|guard| {
            let locker = guard.changed.datacenter;
            let seen = if locker == stamp.datacenter { origin } else { cursors.get(locker) };
            seen < guard.locked_at && guard.until_unix_ms > stamp.timestamp.unix_ms()
        })
    }

    /// Advances `cursors` so that a row with these cursors counts as having seen the locks of this version. This is for
    /// rows that replace the version under a reserved datacenter id, and so have no log position of their own.
    pub(crate) fn cover_guards(&self, cursors: &mut CursorVector) {
        for guard in self.guards() {
            cursors.advance(guard.changed.datacenter, guard.locked_at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::attributes::RetentionMode::{Compliance, Governance};
    use crate::testing::{origin_at, stamp};

    fn retention(mode: RetentionMode, until_unix_ms: u64) -> Option<Retention> {
        Some(Retention { mode, until_unix_ms })
    }

    fn written(retention: Option<Retention>, is_held: bool) -> Locks {
        Locks::of(&Attributes { retention, legal_hold: Some(is_held), ..Attributes::default() }, None)
    }

    /// The annotations after these changes by one datacenter.
    fn changed(mut annotations: Annotations, datacenter: u8, changes: &[(u64, Change)]) -> Annotations {
        for (at, change) in changes {
            annotations.guards.record(stamp(*at, datacenter), origin_at(*at), change);
            annotations.set(stamp(*at, datacenter), change.clone());
        }
        annotations
    }

    fn joined(one: &Annotations, other: &Annotations) -> (Annotations, Locks) {
        let (mut first, mut second) = (one.clone(), other.clone());
        first.join(other);
        second.join(one);
        assert_eq!(first, second);
        let locks = Locks::of(&Attributes::default(), Some(&first));
        (first, locks)
    }

    #[test]
    fn retention_is_enforced_until_its_date_and_governance_can_be_bypassed() {
        let governance = written(retention(Governance, 10), false);
        let compliance = written(retention(Compliance, 10), false);
        assert!(!governance.allow_removal(9, Bypass::Nothing));
        assert!(governance.allow_removal(9, Bypass::Governance));
        assert!(governance.allow_removal(10, Bypass::Nothing));
        assert!(!compliance.allow_removal(9, Bypass::GovernanceAndHold));
        assert!(compliance.allow_removal(10, Bypass::Nothing));
        assert!(!written(None, true).allow_removal(99, Bypass::Governance));
        assert!(written(None, false).allow_removal(0, Bypass::Nothing));
    }

    #[test]
    fn retention_can_be_extended_but_not_weakened() {
        let change =
            |existing, new, bypass| written(existing, false).allow_retention(new, 5, Bypass::governance_if(bypass));
        assert!(change(None, retention(Compliance, 9), false));
        assert!(change(retention(Compliance, 5), None, false), "the retention has expired");
        for mode in [Governance, Compliance] {
            assert!(change(retention(mode, 9), retention(mode, 10), false));
            assert!(!change(retention(mode, 9), retention(mode, 8), false));
            assert!(!change(retention(mode, 9), None, false));
            assert_eq!(change(retention(mode, 9), retention(mode, 8), true), mode == Governance);
        }
        assert!(!change(retention(Compliance, 9), retention(Governance, 20), true));
        assert!(!change(retention(Governance, 9), retention(Compliance, 20), false));
    }

    #[test]
    fn a_later_governance_date_does_not_hide_a_compliance_date() {
        let set = |by, at, retention| changed(Annotations::default(), by, &[(at, Change::Retention(retention))]);
        let compliance = set(1, 5, retention(Compliance, 100));
        let (_, locks) = joined(&compliance, &set(2, 6, retention(Compliance, 50)));
        assert_eq!(locks.retention(1), retention(Compliance, 100));
        for at in [4, 6] {
            let (_, locks) = joined(&compliance, &set(2, at, retention(Governance, 200)));
            assert_eq!(locks.retention(99), retention(Compliance, 100));
            assert!(!locks.allow_removal(99, Bypass::Governance));
            assert!(!locks.allow_retention(None, 99, Bypass::Governance));
            assert_eq!(locks.retention(100), retention(Governance, 200));
            assert!(!locks.allow_removal(100, Bypass::Nothing) && locks.allow_removal(100, Bypass::Governance));
        }
    }

    #[test]
    fn a_change_lifts_only_the_locks_that_it_has_seen() {
        let locking = [(1, Change::LegalHold(true)), (2, Change::Retention(retention(Governance, 200)))];
        let lifting = |at| [(at, Change::LegalHold(false)), (at + 1, Change::Retention(retention(Governance, 50)))];
        let locked = changed(Annotations::default(), 1, &locking);
        let (both, locks) = joined(&locked, &changed(Annotations::default(), 2, &lifting(3)));
        assert_eq!(locks, Locks { is_held: true, compliance_until: 0, governance_until: 200 });
        assert_eq!(Attributes::default().annotated(Some(&both)).legal_hold, Some(true));
        let (_, locks) = joined(&locked, &changed(both, 2, &lifting(5)));
        assert_eq!(locks, Locks { is_held: false, compliance_until: 0, governance_until: 50 });
    }
}
