//! Evaluates lifecycle rules by walking through a listing of versions. The listing is sorted by key, and the versions
//! of each key are sorted newest first. The walk decides about a version once it has seen the adjacent versions, even
//! if those are on another page.
//!
//! Invariants: the result depends only on the versions and the clock passed in. A delete marker may seem to have no
//! older versions while one is still in transit from another datacenter. Removing the marker would make that version
//! visible. So such a marker is removed only when every datacenter has all earlier writes.

use meridian_index::{VersionId, is_derived};
use meridian_types::{DatacenterId, Stamp, Timestamp};

use crate::rules::{LifecycleRule, at, due_unix_ms};

/// The current time, and the other values that determine what this datacenter may expire.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    pub now_unix_ms: u64,
    pub day_ms: u64,
    /// If another datacenter wrote a version, this datacenter removes the version only after it has been expired for
    /// this long.
    pub grace_ms: u64,
    pub own: DatacenterId,
    /// All datacenters have every write stamped at or below this time.
    pub everywhere: Timestamp,
    /// All datacenters have the bytes of every write stamped at or below this time.
    pub bytes_everywhere: Timestamp,
    /// Whether this datacenter has the recent writes of all others. One of them may have made a version current again.
    pub is_up_to_date: bool,
}

impl Clock {
    /// When this datacenter removes a version that is due at `due_unix_ms`.
    fn due_here(&self, stamp: Stamp, due_unix_ms: u64) -> u64 {
        // A row with a derived stamp has no writer. All datacenters derive the same delete from it, so none waits.
        let grace_ms = if stamp.datacenter == self.own || is_derived(stamp) { 0 } else { self.grace_ms };
        due_unix_ms.saturating_add(grace_ms)
    }
}

/// One version of the listing.
#[derive(Debug, Clone)]
pub(crate) struct Seen {
    pub key: String,
    pub stamp: Stamp,
    /// When the version was last modified. Its age is counted from this time.
    pub modified_ms: u64,
    pub version: VersionId,
    pub is_latest: bool,
    /// Size in bytes and tags; `None` for a delete marker.
    pub object: Option<(u64, Vec<(String, String)>)>,
    /// When the version expires, if it was written with a time to live.
    pub expires_unix_ms: Option<u64>,
    /// Whether some of its bytes were lost.
    pub is_lost: bool,
}

/// What to do with a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    /// Delete the current version, as a client would.
    Expire { key: String, stamp: Stamp },
    /// Remove a version permanently.
    Remove { key: String, version: VersionId, stamp: Stamp },
}

/// The state of the walk.
#[derive(Debug, Default)]
pub(crate) struct KeyWalk {
    key: String,
    /// The write time of the next newer version of this key. The version being visited has been noncurrent since that
    /// time.
    newer_unix_ms: Option<u64>,
    /// The number of noncurrent versions of the key so far.
    noncurrent: u32,
    /// Whether a newer version of the key is readable in every datacenter (`last-readable-stays`).
    has_safe_successor: bool,
    /// The pending removal of a delete marker that is the key's current version. The removal takes place only if no
    /// older version of the key follows. It has the time when that is due, and the action if it can be taken now.
    lone: Option<(u64, Option<Action>)>,
    /// When the first of the versions so far is due, whether or not it can be removed then.
    pub first_due_unix_ms: Option<u64>,
}

impl KeyWalk {
    /// Takes the next version, and appends the actions that are decided now.
    pub fn visit(&mut self, seen: &Seen, rules: &[LifecycleRule], clock: &Clock, actions: &mut Vec<Action>) {
        if seen.key != self.key {
            self.end(actions);
            *self = Self { key: seen.key.clone(), first_due_unix_ms: self.first_due_unix_ms, ..Self::default() };
        }
        // If the previous version was a delete marker of this key, that marker hides this older version and must stay.
        self.lone = None;
        let newer_unix_ms = self.newer_unix_ms.replace(seen.modified_ms);
        match (seen.is_latest, newer_unix_ms) {
            (true, _) => self.visit_current(seen, rules, clock, actions),
            (false, Some(since_unix_ms)) => {
                let position = self.noncurrent;
                self.noncurrent = self.noncurrent.saturating_add(1);
                let may_go = self.has_safe_successor && clock.is_up_to_date;
                let due =
                    rules.iter().filter_map(|rule| noncurrent_due(rule, seen, since_unix_ms, position, clock)).min();
                self.note(due);
                if may_go && due.is_some_and(|due| due <= clock.now_unix_ms) {
                    let (key, version, stamp) = (seen.key.clone(), seen.version, seen.stamp);
                    actions.push(Action::Remove { key, version, stamp });
                }
            }
            // The walk began in the middle of this key's versions, so the time at which this version became noncurrent
            // is unknown.
            (false, None) => self.noncurrent = self.noncurrent.saturating_add(1),
        }
        self.has_safe_successor |= seen.stamp.timestamp <= clock.bytes_everywhere && !seen.is_lost;
    }

    /// Ends the walk: no version follows.
    pub fn end(&mut self, actions: &mut Vec<Action>) {
        if let Some((due, action)) = self.lone.take() {
            self.note(Some(due));
            actions.extend(action);
        }
    }

    fn note(&mut self, due_unix_ms: Option<u64>) {
        self.first_due_unix_ms = self.first_due_unix_ms.into_iter().chain(due_unix_ms).min();
    }

    fn visit_current(&mut self, seen: &Seen, rules: &[LifecycleRule], clock: &Clock, actions: &mut Vec<Action>) {
        let written_unix_ms = seen.modified_ms;
        let (key, version, stamp) = (seen.key.clone(), seen.version, seen.stamp);
        if seen.object.is_some() {
            self.note(expiry(seen, rules, clock));
            return actions.extend(is_expired(seen, rules, clock).then_some(Action::Expire { key, stamp }));
        }
        let due = |rule: &LifecycleRule| {
            let covers = seen.key.starts_with(&rule.filter.prefix) && !rule.filter.needs_object();
            let by_age = rule.expiration.map(|expiry| at(expiry, written_unix_ms, clock.day_ms));
            if rule.lone_markers { Some(written_unix_ms) } else { by_age }.filter(|_| covers)
        };
        self.lone = rules.iter().filter_map(due).min().map(|due| clock.due_here(stamp, due)).map(|due| {
            let may_go = due <= clock.now_unix_ms && stamp.timestamp <= clock.everywhere;
            (due, may_go.then_some(Action::Remove { key, version, stamp }))
        });
    }
}

/// When a current object is due, by a rule or by its time to live.
fn expiry(seen: &Seen, rules: &[LifecycleRule], clock: &Clock) -> Option<u64> {
    let (size, tags) = seen.object.as_ref()?;
    let covering = rules.iter().filter(|rule| rule.filter.covers(&seen.key, *size, tags));
    let by_rules = covering.filter_map(|rule| Some(at(rule.expiration?, seen.modified_ms, clock.day_ms)));
    by_rules.chain(seen.expires_unix_ms).min().map(|due| clock.due_here(seen.stamp, due))
}

pub(crate) fn is_expired(seen: &Seen, rules: &[LifecycleRule], clock: &Clock) -> bool {
    expiry(seen, rules, clock).is_some_and(|due| due <= clock.now_unix_ms)
}

/// `position` is the number of newer noncurrent versions.
fn noncurrent_due(rule: &LifecycleRule, seen: &Seen, since_unix_ms: u64, position: u32, clock: &Clock) -> Option<u64> {
    let noncurrent = rule.noncurrent?;
    let covers = match &seen.object {
        Some((size, tags)) => rule.filter.covers(&seen.key, *size, tags),
        None => seen.key.starts_with(&rule.filter.prefix) && !rule.filter.needs_object(),
    };
    let due = due_unix_ms(since_unix_ms, noncurrent.days, clock.day_ms);
    (covers && position >= noncurrent.keep).then(|| clock.due_here(seen.stamp, due))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Expiry, LifecycleFilter, NoncurrentExpiry};

    const DAY: u64 = 1000;

    fn stamp(days: u64, datacenter: u8) -> Stamp {
        Stamp::new(Timestamp::from_unix_ms(BASE + days * DAY), DatacenterId::new(datacenter).unwrap())
    }

    /// A base time within the range of stamps.
    const BASE: u64 = 1_800_000_000_000;

    fn clock(days: u64) -> Clock {
        let everywhere = Timestamp::from_unix_ms(BASE + days * DAY);
        let own = DatacenterId::new(1).unwrap();
        Clock {
            now_unix_ms: BASE + days * DAY,
            day_ms: DAY,
            grace_ms: 3 * DAY,
            own,
            everywhere,
            bytes_everywhere: everywhere,
            is_up_to_date: true,
        }
    }

    fn object(key: &str, stamp: Stamp, is_latest: bool) -> Seen {
        let (version, modified_ms) = (VersionId::Stamp(stamp), stamp.timestamp.unix_ms());
        let (key, object) = (key.to_owned(), Some((5, Vec::new())));
        Seen { key, stamp, modified_ms, version, is_latest, object, expires_unix_ms: None, is_lost: false }
    }

    fn marker(key: &str, stamp: Stamp, is_latest: bool) -> Seen {
        Seen { object: None, ..object(key, stamp, is_latest) }
    }

    fn walk(versions: &[Seen], rule: &LifecycleRule, clock: Clock) -> Vec<String> {
        let (mut walk, mut actions) = (KeyWalk::default(), Vec::new());
        for seen in versions {
            walk.visit(seen, std::slice::from_ref(rule), &clock, &mut actions);
        }
        walk.end(&mut actions);
        let described = |action: &Action| match action {
            Action::Expire { key, .. } => format!("expire {key}"),
            Action::Remove { key, stamp, .. } => {
                format!("remove {key} {}", (stamp.timestamp.unix_ms() - BASE) / DAY)
            }
        };
        actions.iter().map(described).collect()
    }

    fn expiring(days: u32) -> LifecycleRule {
        LifecycleRule { expiration: Some(Expiry::Days(days)), ..LifecycleRule::default() }
    }

    #[test]
    fn current_versions_expire_on_their_due_date() {
        let versions = [object("a", stamp(1, 1), true), object("b", stamp(3, 1), true)];
        assert!(walk(&versions, &expiring(2), clock(2)).is_empty());
        assert_eq!(walk(&versions, &expiring(2), clock(3)), ["expire a"]);
        let prefixed = LifecycleRule {
            filter: LifecycleFilter { prefix: "b".to_owned(), ..LifecycleFilter::default() },
            ..expiring(2)
        };
        assert_eq!(walk(&versions, &prefixed, clock(9)), ["expire b"]);
    }

    #[test]
    fn a_walk_finds_nothing_to_do_before_its_first_due_time_and_something_then() {
        let noncurrent = Some(NoncurrentExpiry { days: 3, keep: 0 });
        let rules = [expiring(4), LifecycleRule { noncurrent, ..LifecycleRule::default() }];
        let lists = [
            vec![object("a", stamp(2, 1), true), object("b", stamp(1, 2), true)],
            vec![object("a", stamp(3, 1), true), object("a", stamp(1, 1), false)],
            vec![marker("a", stamp(1, 1), true), object("a", stamp(0, 1), false), marker("b", stamp(2, 1), true)],
        ];
        for (rule, versions) in rules.iter().flat_map(|rule| lists.iter().map(move |versions| (rule, versions))) {
            let mut first = KeyWalk::default();
            versions.iter().for_each(|it| first.visit(it, std::slice::from_ref(rule), &clock(3), &mut Vec::new()));
            first.end(&mut Vec::new());
            let acts = (3..20).find(|day| !walk(versions, rule, clock(*day)).is_empty());
            assert_eq!(first.first_due_unix_ms, acts.map(|day| BASE + day * DAY), "{rule:?} {versions:?}");
        }
    }

    #[test]
    fn a_time_to_live_needs_no_rule() {
        let expiring = |days: u64, seen: Seen| Seen { expires_unix_ms: Some(BASE + days * DAY), ..seen };
        let versions = [
            expiring(2, object("a", stamp(1, 1), true)),
            expiring(2, object("a", stamp(0, 1), false)),
            expiring(3, object("b", stamp(1, 1), true)),
            object("c", stamp(1, 1), true),
            expiring(2, object("d", stamp(1, 2), true)),
        ];
        let none = LifecycleRule::default();
        assert_eq!(walk(&versions, &none, clock(2)), ["expire a"]);
        assert_eq!(walk(&versions, &none, clock(5)), ["expire a", "expire b", "expire d"]);
    }

    #[test]
    fn imported_versions_age_from_their_original_time() {
        let aged = |modified_days: u64, seen: Seen| Seen { modified_ms: BASE + modified_days * DAY, ..seen };
        let versions = [aged(2, object("a", stamp(9, 1), true)), aged(1, object("a", stamp(8, 1), false))];
        let noncurrent = Some(NoncurrentExpiry { days: 5, keep: 0 });
        assert_eq!(walk(&versions, &expiring(7), clock(9)), ["expire a"]);
        assert_eq!(
            walk(&versions, &LifecycleRule { noncurrent, ..LifecycleRule::default() }, clock(9)),
            ["remove a 8"]
        );
        assert!(walk(&versions, &expiring(8), clock(9)).is_empty());
    }

    #[test]
    fn versions_of_other_datacenters_expire_after_a_grace_period() {
        let versions = [object("a", stamp(1, 2), true)];
        assert!(walk(&versions, &expiring(2), clock(5)).is_empty());
        assert_eq!(walk(&versions, &expiring(2), clock(6)), ["expire a"]);
    }

    #[test]
    fn noncurrent_versions_age_from_their_replacement_and_the_newest_are_kept() {
        let versions = [
            object("a", stamp(9, 1), true),
            object("a", stamp(8, 1), false),
            marker("a", stamp(4, 1), false),
            object("a", stamp(1, 1), false),
        ];
        let rule = |days, keep| LifecycleRule {
            noncurrent: Some(NoncurrentExpiry { days, keep }),
            ..LifecycleRule::default()
        };
        assert_eq!(walk(&versions, &rule(2, 0), clock(10)), ["remove a 4", "remove a 1"]);
        assert_eq!(walk(&versions, &rule(2, 2), clock(10)), ["remove a 1"]);
        assert_eq!(walk(&versions, &rule(2, 0), clock(11)), ["remove a 8", "remove a 4", "remove a 1"]);
    }

    #[test]
    fn a_noncurrent_version_stays_while_it_may_be_current_or_the_last_readable_one() {
        let versions = [marker("a", stamp(4, 1), true), object("a", stamp(1, 1), false)];
        let rule =
            LifecycleRule { noncurrent: Some(NoncurrentExpiry { days: 2, keep: 0 }), ..LifecycleRule::default() };
        assert!(walk(&versions, &rule, Clock { is_up_to_date: false, ..clock(9) }).is_empty());
        assert_eq!(walk(&versions, &rule, clock(9)), ["remove a 1"]);

        let mut versions =
            [(5, true), (3, false), (1, false)].map(|(day, is_latest)| object("a", stamp(day, 1), is_latest));
        let bytes_through = |days| Clock { bytes_everywhere: stamp(days, 2).timestamp, ..clock(9) };
        assert!(walk(&versions, &rule, bytes_through(2)).is_empty());
        assert_eq!(walk(&versions, &rule, bytes_through(4)), ["remove a 1"]);
        assert_eq!(walk(&versions, &rule, bytes_through(5)), ["remove a 3", "remove a 1"]);
        versions[0].is_lost = true;
        assert_eq!(walk(&versions, &rule, clock(9)), ["remove a 1"]);
    }

    #[test]
    fn delete_markers_expire_only_without_older_versions() {
        let lone = LifecycleRule { lone_markers: true, ..LifecycleRule::default() };
        let versions =
            [marker("a", stamp(2, 1), true), marker("b", stamp(2, 1), true), object("b", stamp(1, 1), false)];
        assert_eq!(walk(&versions, &lone, clock(3)), ["remove a 2"]);
        assert_eq!(walk(&versions, &expiring(2), clock(4)), ["remove a 2"], "markers also expire by age");
        assert!(walk(&versions, &expiring(2), clock(3)).is_empty());
        let behind = Clock { everywhere: Timestamp::from_unix_ms(BASE + DAY), ..clock(3) };
        assert!(walk(&versions, &lone, behind).is_empty(), "the marker was removed too early");
    }

    #[test]
    fn a_walk_that_starts_within_a_key_skips_the_first_version() {
        let versions = [object("a", stamp(4, 1), false), object("a", stamp(1, 1), false)];
        let rule =
            LifecycleRule { noncurrent: Some(NoncurrentExpiry { days: 1, keep: 0 }), ..LifecycleRule::default() };
        assert_eq!(walk(&versions, &rule, clock(9)), ["remove a 1"]);
    }
}
