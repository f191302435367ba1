//! Determines how much data of a lost datacenter remains in the surviving datacenters (the survivors): where each log
//! ends, and how much of each volume is left.
//!
//! A log ends at the last entry that any survivor has, and a volume has the length of its longest verified mirror
//! (`one-adopter`). These ends are final when two conditions hold: no survivor accepts data directly from the lost
//! datacenter any more, and all survivors have the same entries. The survivors pull missing entries from each other
//! (`any-member-relays`). This module performs no I/O; the caller fetches the reports.
//!
//! Invariants: the survivors do not agree on the ends until every survivor has reported; the end of a log or volume
//! never moves back.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{DatacenterId, LogPosition, PartitionId, Planted, ReplicaCode, Timestamp, VolumeId};

use crate::OriginCursor;

/// The minimum number of mirrors of a volume whose datacenter was forgotten. One is not enough, because each mirror is
/// on a single disk.
const MIRRORS_MIN: usize = 2;

/// What one survivor has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Remains {
    /// Whether the survivor has stopped accepting data directly from the lost datacenter itself.
    pub is_given_up: bool,
    /// How far the survivor has applied the logs of the lost datacenter.
    pub applied: BTreeMap<PartitionId, LogPosition>,
    /// The survivor has applied every write that the lost datacenter stamped at or below this timestamp.
    pub through: Timestamp,
    /// The verified lengths of the survivor's mirrors, in bytes.
    pub mirrors: BTreeMap<VolumeId, u64>,
    /// The codes in the headers of these mirrors.
    pub codes: BTreeMap<VolumeId, ReplicaCode>,
}

/// Why the survivors do not agree yet on where the lost datacenter's logs end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Difference {
    /// The survivor has not reported.
    Silent(DatacenterId),
    /// The survivor may still receive something from the lost datacenter itself.
    NotGivenUp(DatacenterId),
    /// Another survivor has more of a log.
    Behind { datacenter: DatacenterId, partition: PartitionId, entries: u64 },
}

/// Whether the storage class in a code allows a copy in a datacenter (class-names-datacenters).
type Allows<'a> = &'a dyn Fn(ReplicaCode, DatacenterId) -> bool;

/// The number of datacenters that should store a volume with a code, and those that are chosen last.
type Copies<'a> = &'a dyn Fn(ReplicaCode) -> (usize, BTreeSet<DatacenterId>);

/// The reports of all survivors; `None` for a survivor that has not reported.
#[derive(Debug, Clone, Default)]
pub struct Survivors(pub BTreeMap<DatacenterId, Option<Remains>>);

impl Survivors {
    /// The differences that prevent an agreement; empty if there are none.
    pub fn differences(&self) -> Vec<Difference> {
        let ends = self.ends();
        let mut found = Vec::new();
        for (datacenter, remains) in &self.0 {
            let Some(remains) = remains else {
                if !Planted::SilentSurvivorIgnored.is_enabled() {
                    found.push(Difference::Silent(*datacenter));
                }
                continue;
            };
            if !remains.is_given_up {
                found.push(Difference::NotGivenUp(*datacenter));
            }
            for (partition, end) in &ends {
                let applied = remains.applied.get(partition).map(|position| OriginCursor::from(*position));
                let applied = applied.unwrap_or_default();
                if applied < *end {
                    let entries = end.sequence.0.saturating_sub(applied.sequence.0).max(1);
                    found.push(Difference::Behind { datacenter: *datacenter, partition: *partition, entries });
                }
            }
        }
        found
    }

    /// The last entry of each log that any survivor has. A partition is omitted if no survivor has any entry of its
    /// log.
    pub fn ends(&self) -> BTreeMap<PartitionId, OriginCursor> {
        let mut ends: BTreeMap<PartitionId, OriginCursor> = BTreeMap::new();
        for (partition, position) in self.reported().flat_map(|remains| &remains.applied) {
            let end = ends.entry(*partition).or_default();
            *end = (*end).max(OriginCursor::from(*position));
        }
        ends.retain(|_, end| *end > OriginCursor::ZERO);
        ends
    }

    /// How much is left of each volume: the longest verified mirror.
    pub fn volume_lengths(&self) -> BTreeMap<VolumeId, u64> {
        let mut lengths: BTreeMap<VolumeId, u64> = BTreeMap::new();
        for (volume, length) in self.reported().flat_map(|remains| &remains.mirrors) {
            let longest = lengths.entry(*volume).or_default();
            *longest = (*longest).max(*length);
        }
        lengths
    }

    /// The number of bytes that only one survivor has. A mirror is on a single disk, so these bytes have no redundancy.
    pub fn bytes_on_one_disk(&self) -> u64 {
        let alone = |(volume, longest): (VolumeId, u64)| {
            let mut lengths: Vec<u64> =
                self.reported().filter_map(|remains| remains.mirrors.get(&volume).copied()).collect();
            lengths.sort_unstable();
            longest - lengths.iter().rev().nth(1).copied().unwrap_or(0)
        };
        self.volume_lengths().into_iter().map(alone).sum()
    }

    /// The bytes that the survivors in `leaving` have, and that must still be copied before they may leave. Each byte
    /// needs two mirrors in the survivors that stay, or one if only one survivor stays.
    pub fn bytes_to_hand_over(&self, leaving: &BTreeSet<DatacenterId>, allows: Allows<'_>) -> u64 {
        if Planted::InheritedMirrorsIgnored.is_enabled() {
            return 0;
        }
        let (leaves, stays): (Vec<_>, Vec<_>) = self.0.iter().partition(|(survivor, _)| leaving.contains(*survivor));
        let left = |volume: VolumeId| {
            let length = |remains: &Option<Remains>| {
                remains.as_ref().and_then(|remains| remains.mirrors.get(&volume).copied()).unwrap_or(0)
            };
            let due = leaves.iter().map(|(_, remains)| length(remains)).max().unwrap_or(0);
            let allowed = stays.iter().filter(|(survivor, _)| allows(self.code_of(volume), **survivor));
            let mut lengths: Vec<u64> = allowed.map(|(_, remains)| length(remains)).collect();
            lengths.sort_unstable();
            due.saturating_sub(lengths.into_iter().rev().take(MIRRORS_MIN).min().unwrap_or(0))
        };
        self.volume_lengths().into_keys().map(left).sum()
    }

    /// The additional volumes that the survivor `own` has to mirror, those with the fewest mirrors first. Each volume
    /// gets as many as `copies` says, and at least two, outside the survivors in `leaving`. From the same reports every
    /// survivor computes the same assignment. No volume is assigned until all survivors have reported.
    pub fn further_mirrors(
        &self,
        own: DatacenterId,
        leaving: &BTreeSet<DatacenterId>,
        allows: Allows<'_>,
        copies: Copies<'_>,
    ) -> Vec<VolumeId> {
        if self.0.values().any(Option::is_none) || Planted::InheritedMirrorsIgnored.is_enabled() {
            return Vec::new();
        }
        let is_due = |volume: &VolumeId| {
            let staying =
                || self.0.iter().filter(|(id, _)| !leaving.contains(*id) && allows(self.code_of(*volume), **id));
            let has = |remains: &Option<Remains>| {
                remains.as_ref().is_some_and(|remains| remains.mirrors.contains_key(volume))
            };
            let others = staying().filter(|(_, remains)| !has(remains)).map(|(survivor, _)| *survivor);
            let mut others: Vec<DatacenterId> = others.collect();
            let (wanted, spared) = copies(self.code_of(*volume));
            let missing = wanted.max(MIRRORS_MIN).saturating_sub(staying().count() - others.len());
            let first = volume.get() as usize % others.len().max(1);
            others.rotate_left(first);
            others.sort_by_key(|survivor| spared.contains(survivor));
            others.iter().take(missing).any(|survivor| *survivor == own)
        };
        let lengths = self.volume_lengths().into_iter().filter(|(_, length)| *length > 0);
        let mut due: Vec<VolumeId> = lengths.map(|(volume, _)| volume).filter(is_due).collect();
        due.sort_by_cached_key(|volume| self.reported().filter(|it| it.mirrors.contains_key(volume)).count());
        due
    }

    /// Returns the timestamp up to which the writes of the lost datacenter are known. Every write stamped at or below
    /// this timestamp has reached at least one survivor. Later writes may have been lost without a trace.
    pub fn known_through(&self) -> Timestamp {
        self.reported().map(|remains| remains.through).max().unwrap_or(Timestamp::ZERO)
    }

    fn code_of(&self, volume: VolumeId) -> ReplicaCode {
        // A mirror that was added later has the code to which the volume was raised.
        self.reported().filter_map(|remains| remains.codes.get(&volume).copied()).max().unwrap_or_default()
    }

    fn reported(&self) -> impl Iterator<Item = &Remains> {
        self.0.values().flatten()
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{EntryHash, Incarnation, Sequence};
    use proptest::prelude::{prop, prop_assert, prop_assert_eq, proptest};

    use super::*;

    fn dc(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    const ANYWHERE: Allows<'_> = &|_, _| true;
    const TWO: Copies<'_> = &|_| (2, BTreeSet::new());

    fn remains(applied: &[(u16, u64)], mirrors: &[(u32, u64)]) -> Remains {
        let position = |sequence| LogPosition {
            origin: dc(1),
            incarnation: Incarnation(1),
            sequence: Sequence(sequence),
            hash: EntryHash([sequence as u8; 16]),
        };
        Remains {
            codes: BTreeMap::new(),
            is_given_up: true,
            applied: applied.iter().map(|(partition, at)| (PartitionId(*partition), position(*at))).collect(),
            through: Timestamp::from_raw(applied.iter().map(|(_, at)| *at).min().unwrap_or(0)),
            mirrors: mirrors.iter().map(|(raw, length)| (VolumeId::from_raw(*raw).unwrap(), *length)).collect(),
        }
    }

    fn survivors(reports: &[(u8, Option<Remains>)]) -> Survivors {
        Survivors(reports.iter().map(|(id, remains)| (dc(*id), remains.clone())).collect())
    }

    #[test]
    fn logs_end_at_the_last_entry_and_volumes_at_the_longest_mirror() {
        let (b, c) = (remains(&[(0, 7), (1, 3)], &[(0x101, 50)]), remains(&[(0, 5), (1, 4)], &[(0x101, 80)]));
        let both = survivors(&[(2, Some(b.clone())), (3, Some(c))]);
        assert_eq!(both.ends().values().map(|end| end.sequence.0).collect::<Vec<_>>(), [7, 4]);
        assert_eq!(both.volume_lengths().into_values().collect::<Vec<_>>(), [80]);
        let behind = |datacenter, partition, entries| Difference::Behind {
            datacenter: dc(datacenter),
            partition: PartitionId(partition),
            entries,
        };
        assert_eq!(both.differences(), [behind(2, 1, 1), behind(3, 0, 2)]);
        assert!(survivors(&[(2, Some(b.clone())), (3, Some(b))]).differences().is_empty());
    }

    #[test]
    fn bytes_on_one_disk_get_a_second_mirror_in_exactly_one_datacenter() {
        let (b, c) = (remains(&[], &[(0x101, 50), (0x201, 9)]), remains(&[], &[(0x101, 80)]));
        let (d, e) = (remains(&[], &[]), remains(&[], &[]));
        let mut all = survivors(&[(2, Some(b)), (3, Some(c)), (4, Some(d)), (5, Some(e))]);
        assert_eq!(all.bytes_on_one_disk(), 30 + 9);
        let given: Vec<VolumeId> =
            (2..=5).flat_map(|id| all.further_mirrors(dc(id), &BTreeSet::new(), ANYWHERE, TWO)).collect();
        assert_eq!(given, [VolumeId::from_raw(0x201).unwrap()]);
        all.0.insert(dc(5), None);
        assert!(
            (2..=5).all(|id| all.further_mirrors(dc(id), &BTreeSet::new(), ANYWHERE, TWO).is_empty()),
            "assigned while a survivor is silent"
        );
    }

    #[test]
    fn the_mirrors_of_a_leaving_survivor_do_not_count() {
        let (b, leaving) = (remains(&[], &[(0x101, 80)]), BTreeSet::from([dc(2)]));
        let with = |c: &[(u32, u64)], d: &[(u32, u64)]| {
            survivors(&[(2, Some(b.clone())), (3, Some(remains(&[], c))), (4, Some(remains(&[], d)))])
        };
        let one_copy = with(&[(0x101, 80)], &[]);
        assert_eq!(one_copy.further_mirrors(dc(4), &BTreeSet::new(), ANYWHERE, TWO), []);
        assert_eq!(one_copy.further_mirrors(dc(4), &leaving, ANYWHERE, TWO), [VolumeId::from_raw(0x101).unwrap()]);
        assert_eq!(one_copy.bytes_to_hand_over(&leaving, ANYWHERE), 80);
        let three: Copies<'_> = &|_| (3, BTreeSet::new());
        assert_eq!(one_copy.further_mirrors(dc(4), &BTreeSet::new(), ANYWHERE, three).len(), 1);
        assert_eq!(with(&[(0x101, 80)], &[(0x101, 50)]).bytes_to_hand_over(&leaving, ANYWHERE), 30);
        assert_eq!(with(&[(0x101, 80)], &[(0x101, 80), (0x201, 9)]).bytes_to_hand_over(&leaving, ANYWHERE), 0);
        assert_eq!(one_copy.bytes_to_hand_over(&[dc(2), dc(4)].into(), ANYWHERE), 0, "only one survivor stays");
    }

    #[test]
    fn no_agreement_while_a_survivor_has_not_reported_or_still_accepts_data() {
        let receiving = Remains { is_given_up: false, ..remains(&[(0, 7)], &[]) };
        let found = survivors(&[(2, Some(receiving)), (3, None)]).differences();
        assert_eq!(found, [Difference::NotGivenUp(dc(2)), Difference::Silent(dc(3))]);
    }

    proptest! {
        #[test]
        fn survivors_agree_exactly_when_all_have_every_entry(
            applied in prop::collection::vec(prop::collection::vec(0u64..5, 3), 1..4),
        ) {
            let reports: Vec<(u8, Option<Remains>)> = (2..).zip(&applied).map(|(id, logs)| {
                let logs: Vec<(u16, u64)> = (0..).zip(logs.iter().copied()).collect();
                (id, Some(remains(&logs, &[])))
            }).collect();
            let found = survivors(&reports);
            prop_assert_eq!(found.differences().is_empty(), applied.windows(2).all(|pair| pair[0] == pair[1]));
            for logs in &applied {
                for (partition, sequence) in (0..).zip(logs) {
                    let end = found.ends().get(&PartitionId(partition)).copied().unwrap_or_default();
                    prop_assert!(end.sequence.0 >= *sequence);
                }
            }
        }
    }
}
