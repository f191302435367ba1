//! Decides to which storage class a version moves, and which datacenter moves it. This module does no I/O.
//!
//! Invariant: under the same rules and tags, no version moves back and forth.

use meridian_index::{ListedVersion, ObjectBody};
use meridian_types::{DatacenterId, ObjectKey, Stamp};

use crate::rules::{LifecycleRule, TransitionTime, at, due_unix_ms};

/// The classes of S3 in the only order in which objects pass through them.
const WATERFALL: [&str; 6] =
    ["STANDARD_IA", "INTELLIGENT_TIERING", "ONEZONE_IA", "GLACIER_IR", "GLACIER", "DEEP_ARCHIVE"];

/// Since when a version is current or noncurrent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Age {
    since_unix_ms: u64,
    /// For a noncurrent version, the number of newer noncurrent ones.
    newer: Option<u32>,
}

impl Age {
    fn due_unix_ms(self, time: TransitionTime, day_ms: u64) -> Option<u64> {
        match (time, self.newer) {
            (TransitionTime::Current(time), None) => Some(at(time, self.since_unix_ms, day_ms)),
            (TransitionTime::Noncurrent(time), Some(newer)) if newer >= time.keep => {
                Some(due_unix_ms(self.since_unix_ms, time.days, day_ms))
            }
            _ => None,
        }
    }
}

/// Finds the ages in a listing of versions. It holds the age that a further version of the last key would have.
#[derive(Default)]
pub(crate) struct Ages(Option<(ObjectKey, Age)>);

impl Ages {
    /// `None` if the successor of a noncurrent version was not in the listing.
    pub fn of_next(&mut self, listed: &ListedVersion) -> Option<Age> {
        let since_unix_ms = listed.row.modified_ms();
        let age = match listed.is_latest {
            true => Age { since_unix_ms, newer: None },
            false => self.0.take().filter(|(key, _)| *key == listed.key)?.1,
        };
        let newer = Some(age.newer.map_or(0, |newer| newer.saturating_add(1)));
        self.0 = Some((listed.key.clone(), Age { since_unix_ms, newer }));
        Some(age)
    }
}

/// The class that a version must move to now: that of the transition that has become due last.
pub(crate) fn due_class<'r>(
    rules: &'r [LifecycleRule],
    key: &str,
    body: &ObjectBody,
    age: Age,
    (now_unix_ms, day_ms): (u64, u64),
) -> Option<&'r str> {
    let due = |time| age.due_unix_ms(time, day_ms);
    let tags = body.attributes_now().tags;
    let covering = rules.iter().filter(|rule| rule.filter.covers(key, body.size, &tags));
    // An expired current version is about to go, or to become noncurrent. A noncurrent one may stay under a lock.
    if covering.clone().filter_map(|rule| due(TransitionTime::Current(rule.expiration?))).any(|at| at <= now_unix_ms) {
        return None;
    }
    let rank = |class: &str| WATERFALL.iter().position(|known| *known == class);
    let steps = covering.flat_map(|rule| &rule.transitions).filter(|step| body.size >= step.size_min);
    let mut steps = steps.filter_map(|step| Some((due(step.time)?, rank(&step.class), step.class.as_str())));
    let last = steps.clone().filter(|step| step.0 <= now_unix_ms).max()?;
    let is_further = body.class_now().is_some_and(|class| {
        steps.any(|step| step >= last && step.2 == class) || (last.1.is_some() && rank(class) > last.1)
    });
    (!is_further).then_some(last.2)
}

/// The first time, from now on, at which `due_class` has a class for a version that stays as it is.
pub(crate) fn next_move_unix_ms(
    rules: &[LifecycleRule],
    key: &str,
    body: &ObjectBody,
    age: Age,
    (now_unix_ms, day_ms): (u64, u64),
) -> Option<u64> {
    let times = rules.iter().flat_map(|rule| &rule.transitions).filter_map(|step| age.due_unix_ms(step.time, day_ms));
    let times = times.map(|time| time.max(now_unix_ms));
    times.filter(|time| due_class(rules, key, body, age, (*time, day_ms)).is_some()).min()
}

/// The one of `writers` that moves a version: the datacenter that wrote it, if possible. Only the owner of a volume
/// appends to it, so a class that is stored elsewhere fetches its versions.
pub(crate) fn mover_of(version: Stamp, writers: &[DatacenterId]) -> DatacenterId {
    match writers.contains(&version.datacenter) {
        true => version.datacenter,
        false => writers[(version.timestamp.unix_ms() % writers.len() as u64) as usize],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::{Expiry, NoncurrentExpiry, TransitionRule};

    #[test]
    fn a_version_moves_to_the_last_due_class_and_never_back() {
        let step = |class: &str, time| TransitionRule { class: class.to_owned(), time, size_min: 10 };
        let transitions = vec![
            step("COLD", TransitionTime::Current(Expiry::Days(9))),
            step("GLACIER", TransitionTime::Current(Expiry::Days(3))),
            step("OLD", TransitionTime::Noncurrent(NoncurrentExpiry { days: 2, keep: 1 })),
        ];
        let rules = [LifecycleRule { transitions, expiration: Some(Expiry::Days(20)), ..LifecycleRule::default() }];
        for (size, class, newer, day, expected) in [
            (10, None, None, 2, None),
            (10, None, None, 3, Some("GLACIER")),
            (9, None, None, 3, None),
            (10, Some("GLACIER"), None, 8, None),
            (10, Some("COLD"), None, 8, None),
            (10, Some("DEEP_ARCHIVE"), None, 8, None),
            (10, Some("GLACIER"), None, 9, Some("COLD")),
            (10, None, None, 19, Some("COLD")),
            (10, None, None, 20, None),
            (10, None, Some(0), 20, None),
            (10, None, Some(1), 1, None),
            (10, None, Some(1), 20, Some("OLD")),
        ] {
            let mut body = ObjectBody { size, ..ObjectBody::default() };
            body.attributes.storage_class = class.map(str::to_owned);
            let found = due_class(&rules, "key", &body, Age { since_unix_ms: 0, newer }, (day, 1));
            assert_eq!(found, expected, "{size} bytes in {class:?}, behind {newer:?} versions, on day {day}");
        }
    }
}
