//! How two datacenters compare the rows of a partition while both datacenters accept writes. They compare fingerprints
//! (sums of row hashes) of key ranges. The comparison covers only the writes that both datacenters have applied. This
//! set of writes is called the comparison point. It is derived from the position of each datacenter
//! (`ReplicaPosition`), which says how far that datacenter has applied each log. Ranges that differ are divided until
//! the differing rows are found.
//!
//! This module does not interpret rows: keys and contents are bytes. The index defines the content of a row, and
//! decides whether a difference is real (`meridian_index::Comparison`).
//!
//! Invariants: both datacenters derive the same point from the same two positions; a fingerprint does not depend on the
//! order in which rows are added; a range is divided into ranges that cover it and do not overlap.

use std::collections::BTreeMap;

use meridian_types::{DatacenterId, EntryHash, Stamp, Timestamp};
use serde::{Deserialize, Serialize};

/// A range with more rows than this is divided; otherwise its rows are listed.
pub const ROWS_LISTED_MAX: usize = 64;
/// The number of subranges into which a range is divided.
const DIVISIONS: usize = 16;

/// What one datacenter had applied in a partition when its rows were read.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReplicaPosition {
    /// For each origin (a datacenter that made writes), the timestamp up to which all of its writes are applied. The
    /// map includes the local datacenter.
    pub applied: BTreeMap<DatacenterId, Timestamp>,
    /// The settled time. Tombstones with a timestamp at or below this time may be removed, because every datacenter has
    /// applied them.
    pub settled: Timestamp,
}

impl ReplicaPosition {
    /// Whether the write with this stamp (timestamp and origin) is applied.
    pub fn has(&self, stamp: Stamp) -> bool {
        self.applied.get(&stamp.datacenter).is_some_and(|through| stamp.timestamp <= *through)
    }

    /// Whether this datacenter has applied all deletes whose tombstones `other` may have removed. For each origin, this
    /// datacenter must have reached the earlier of two times: the settled time of `other`, and the time up to which
    /// `other` has applied that origin's writes. The second time matters if the origin is a forgotten datacenter,
    /// because the applied time of such an origin stays below the settled time forever.
    pub fn has_settled_of(&self, other: &Self) -> bool {
        let is_applied = |(origin, through): (&DatacenterId, &Timestamp)| {
            self.applied.get(origin).copied().unwrap_or(Timestamp::ZERO) >= *through.min(&other.settled)
        };
        other.applied.iter().all(is_applied)
    }
}

/// The point at which two datacenters compare their rows: what both have applied.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ComparisonPoint {
    applied: BTreeMap<DatacenterId, Timestamp>,
    settled: Timestamp,
    since: Timestamp,
}

impl ComparisonPoint {
    pub fn between(one: &ReplicaPosition, other: &ReplicaPosition) -> Self {
        let at = |position: &ReplicaPosition, id| position.applied.get(&id).copied().unwrap_or(Timestamp::ZERO);
        let ids = one.applied.keys().chain(other.applied.keys()).copied();
        let pairs: BTreeMap<DatacenterId, (Timestamp, Timestamp)> =
            ids.map(|id| (id, (at(one, id), at(other, id)))).collect();
        let differing = pairs.values().filter(|(one, other)| one != other);
        Self {
            since: differing.map(|(one, other)| *one.min(other)).min().unwrap_or(Timestamp::MAX),
            applied: pairs.into_iter().map(|(id, (one, other))| (id, one.min(other))).collect(),
            settled: one.settled.max(other.settled),
        }
    }

    /// Whether both datacenters have applied the write with this stamp.
    pub fn includes(&self, stamp: Stamp) -> bool {
        self.applied.get(&stamp.datacenter).is_some_and(|through| stamp.timestamp <= *through)
    }

    /// Whether a tombstone with this stamp is too recent to have been removed in either datacenter. A tombstone at or
    /// below the settled time may already be removed on one side.
    pub fn keeps_tombstone(&self, stamp: Stamp) -> bool {
        stamp.timestamp > self.settled
    }

    /// Returns a time that is earlier than every write that only one of the two datacenters has applied. Returns
    /// `Timestamp::MAX` if both datacenters have applied the same writes.
    pub fn since(&self) -> Timestamp {
        self.since
    }
}

/// The sum of the hashes of some rows. It detects accidental differences but not forged ones, which is enough because
/// the members of a cluster trust each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Fingerprint {
    pub rows: u64,
    sum: u128,
}

impl Fingerprint {
    pub fn add(&mut self, key: &[u8], content: &[u8]) {
        let EntryHash(hash) = EntryHash::START.chain(key).chain(content);
        self.rows += 1;
        self.sum = self.sum.wrapping_add(u128::from_le_bytes(hash));
    }
}

/// The keys from `start` (inclusive) to `end` (exclusive).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange {
    pub start: Vec<u8>,
    pub end: Vec<u8>,
}

impl KeyRange {
    pub fn contains(&self, key: &[u8]) -> bool {
        self.start.as_slice() <= key && key < self.end.as_slice()
    }

    /// Divides the range so that each part has about the same number of `keys`. `keys` are the sorted keys of one
    /// datacenter's rows in the range. Returns `None` if there are at most `ROWS_LISTED_MAX` keys; the rows are then
    /// listed instead.
    pub fn divide(&self, keys: &[Vec<u8>]) -> Option<Vec<KeyRange>> {
        if keys.len() <= ROWS_LISTED_MAX {
            return None;
        }
        let size = keys.len().div_ceil(DIVISIONS);
        let mut starts: Vec<Vec<u8>> = keys.iter().skip(size).step_by(size).cloned().collect();
        starts.insert(0, self.start.clone());
        let ends = starts.iter().skip(1).cloned().chain([self.end.clone()]).collect::<Vec<_>>();
        Some(starts.into_iter().zip(ends).map(|(start, end)| KeyRange { start, end }).collect())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn dc(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    fn position(applied: &[(u8, u64)], settled: u64) -> ReplicaPosition {
        let applied = applied.iter().map(|(id, through)| (dc(*id), Timestamp::from_raw(*through))).collect();
        ReplicaPosition { applied, settled: Timestamp::from_raw(settled) }
    }

    #[test]
    fn the_comparison_point_includes_only_writes_that_both_datacenters_have_applied() {
        let (one, other) = (position(&[(1, 90), (2, 50), (3, 7)], 5), position(&[(1, 80), (2, 60), (3, 7)], 6));
        let point = ComparisonPoint::between(&one, &other);
        assert_eq!(point, ComparisonPoint::between(&other, &one));
        let stamp = |raw, id| Stamp::new(Timestamp::from_raw(raw), dc(id));
        assert!(point.includes(stamp(80, 1)) && point.includes(stamp(50, 2)) && point.includes(stamp(7, 3)));
        assert!(!point.includes(stamp(81, 1)) && !point.includes(stamp(51, 2)) && !point.includes(stamp(1, 4)));
        assert!(point.keeps_tombstone(stamp(7, 1)) && !point.keeps_tombstone(stamp(6, 1)));
        // Datacenter 3 is far behind, but it does not lower `since`, because both sides have applied the log of
        // datacenter 3 up to the same time.
        assert_eq!(point.since(), Timestamp::from_raw(50));
        assert_eq!(ComparisonPoint::between(&one, &one).since(), Timestamp::MAX);
    }

    #[test]
    fn a_forgotten_datacenter_does_not_hide_differences() {
        // Datacenter 3 was forgotten at time 7, and the settled time (50) is later than that.
        let there = position(&[(1, 90), (2, 60), (3, 7)], 50);
        assert!(position(&[(1, 50), (2, 60), (3, 7)], 5).has_settled_of(&there));
        assert!(!position(&[(1, 49), (2, 60), (3, 7)], 5).has_settled_of(&there));
        assert!(!position(&[(1, 90), (2, 60), (3, 6)], 5).has_settled_of(&there));
        assert!(!position(&[(1, 90), (2, 60)], 5).has_settled_of(&there));
    }

    proptest! {
        #[test]
        fn fingerprints_do_not_depend_on_the_order_of_rows(
            mut rows in prop::collection::btree_map(prop::collection::vec(any::<u8>(), 0..9), any::<u64>(), 1..40),
            changed: prop::sample::Index,
        ) {
            let sum = |rows: &mut dyn Iterator<Item = (&Vec<u8>, &u64)>| {
                let mut print = Fingerprint::default();
                rows.for_each(|(key, content)| print.add(key, &content.to_le_bytes()));
                print
            };
            let before = sum(&mut rows.iter());
            prop_assert_eq!(before, sum(&mut rows.iter().rev()));
            let key = rows.keys().nth(changed.index(rows.len())).unwrap().clone();
            *rows.get_mut(&key).unwrap() ^= 1;
            prop_assert_ne!(before, sum(&mut rows.iter()));
            rows.remove(&key);
            prop_assert_ne!(before, sum(&mut rows.iter()));
        }

        #[test]
        fn the_parts_of_a_range_cover_it(
            keys in prop::collection::btree_set(prop::collection::vec(any::<u8>(), 1..6), 0..400),
        ) {
            let range = KeyRange { start: vec![], end: vec![255; 7] };
            let keys: Vec<Vec<u8>> = keys.into_iter().collect();
            let Some(parts) = range.divide(&keys) else {
                prop_assert!(keys.len() <= ROWS_LISTED_MAX);
                return Ok(());
            };
            prop_assert_eq!((&parts[0].start, &parts[parts.len() - 1].end), (&range.start, &range.end));
            prop_assert!(parts.windows(2).all(|pair| pair[0].end == pair[1].start));
            prop_assert!(parts.len() > 1 && parts.len() <= DIVISIONS);
            for part in &parts {
                let count = keys.iter().filter(|key| part.contains(key)).count();
                prop_assert!(count > 0 && count < keys.len());
            }
        }
    }
}
