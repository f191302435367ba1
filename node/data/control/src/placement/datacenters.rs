//! The datacenters of the cluster, as the catalog last reported them, and which of them mirror a volume. A datacenter
//! that leaves or is lost is replaced by others. A volume gets the mirrors that its replica code asks for as soon as
//! there are enough datacenters (docs/design/datacenters.md).
//!
//! Invariants:
//! - A new volume gets mirrors only in members, never in a datacenter that is joining or leaving (code-fits-machines).
//! - A mirror is never removed from a datacenter that is still a member.
//! - A mirror is not removed from a leaving datacenter while the volume has no complete replica here, because the
//!   replicas are then copied from the mirrors.
//! - When this datacenter leaves, each of its volumes gets one more mirror than the volume's replica code requires.
//!   Each volume gets at least two mirrors, if there are enough datacenters.
//! - A mirror that is added to a volume is filled before it counts (filling-mirrors-count-for-nothing). Only one that
//!   stands in for a leaving datacenter counts at once, and holds back its datacenter's W_data until it is whole.

use std::collections::BTreeSet;

use meridian_types::{DatacenterId, Planted, ReplicaCode};

use crate::state::records::VolumeRecord;

/// The datacenters of the cluster. `all` and `members` both include this datacenter.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KnownDatacenters {
    pub all: BTreeSet<DatacenterId>,
    /// The datacenters that mirrors are placed in.
    pub members: BTreeSet<DatacenterId>,
    /// The number of datacenters that have left, are leaving or were lost. If a replica code can't be met without these
    /// datacenters, new volumes get fewer mirrors than the code requires.
    pub departed: u8,
    /// The datacenters that are leaving. This one may be among them.
    pub leaving: BTreeSet<DatacenterId>,
    /// The number of datacenters with which the cluster began.
    pub initial_count: usize,
    /// These get mirrors only where a replica code can't be met without them.
    pub without_copies: BTreeSet<DatacenterId>,
    /// Set by `only`: these members get a mirror, and no others, whatever the replica code says.
    pub named: Option<BTreeSet<DatacenterId>>,
}

/// The minimum number of mirrors of each volume of a leaving datacenter, provided that enough datacenters remain.
const MIRRORS_LEFT_MIN: usize = 2;

/// The mirrors that a volume should have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MirrorPlan {
    /// The number of mirrors that is asked for. There may be too few datacenters for it.
    pub asked: u8,
    /// Those that count.
    pub mirrors: Vec<DatacenterId>,
    /// Those that are being filled, or have yet to begin.
    pub missing: Vec<DatacenterId>,
    /// Whether a further datacenter would get one.
    pub wants_more: bool,
}

impl MirrorPlan {
    /// Whether the volume has just these mirrors.
    pub fn is_met_by(&self, record: &VolumeRecord) -> bool {
        self.missing.is_empty() && record.filling.is_empty() && self.mirrors == record.mirrors
    }
}

impl KnownDatacenters {
    /// For the volumes that `own` writes in a class with `named` datacenters (class-names-datacenters).
    pub(crate) fn only(&self, named: &BTreeSet<DatacenterId>, own: DatacenterId) -> Self {
        Self {
            named: Some(self.members.intersection(named).copied().filter(|id| *id != own).collect()),
            ..self.clone()
        }
    }

    /// Returns `code` with fewer mirrors, if it can't be met because datacenters have left or were lost. If it requires
    /// more datacenters than the cluster ever had, it is returned unchanged, and placement then refuses it.
    pub(crate) fn possible(&self, code: ReplicaCode) -> ReplicaCode {
        if let Some(named) = &self.named {
            return code.with_other_datacenters(named.len() as u8);
        }
        let others = u8::try_from(self.members.len().saturating_sub(1)).unwrap_or(u8::MAX);
        match code.other_datacenters() {
            x if x > others && x <= others.saturating_add(self.departed) => code.with_other_datacenters(others),
            _ => code,
        }
    }

    /// The number of other datacenters that keep a copy of everything.
    pub(crate) fn keepers(&self, own: DatacenterId) -> usize {
        self.members.difference(&self.without_copies).filter(|id| **id != own).count()
    }

    /// Returns `kept`, and further members up to the number `wanted`, in ascending order. Those in `preferred` come
    /// first, and the others take turns by `turn`.
    pub(crate) fn choose(
        &self,
        own: DatacenterId,
        kept: &[DatacenterId],
        preferred: &[DatacenterId],
        wanted: usize,
        turn: u32,
    ) -> Vec<DatacenterId> {
        // The usual case. Each status report asks for every volume.
        if self.named.is_none() && kept.len() >= wanted && kept.is_sorted_by(|a, b| a < b) {
            return kept.to_vec();
        }
        let others = self.members.iter().copied().filter(|id| *id != own);
        let (mut spared, mut others): (Vec<_>, Vec<_>) = others.partition(|id| self.without_copies.contains(id));
        let first = turn as usize % others.len().max(1);
        others.rotate_left(first);
        others.append(&mut spared);
        others.sort_by_key(|id| !preferred.contains(id));
        let mut chosen: BTreeSet<DatacenterId> = kept.iter().copied().collect();
        for other in others {
            if self.named.as_ref().map_or(chosen.len() < wanted, |named| named.contains(&other)) {
                chosen.insert(other);
            }
        }
        chosen.into_iter().collect()
    }

    /// The mirrors of a volume of `own`. `asked` and `grows` are as from `Codes::mirrors`.
    /// `has_replica` is true if the volume has a complete replica in `own`.
    pub(crate) fn plan(
        &self,
        own: DatacenterId,
        record: &VolumeRecord,
        (asked, grows): (u8, bool),
        has_replica: bool,
    ) -> MirrorPlan {
        let wants_more = self.named.is_none() && (grows || usize::from(asked) >= self.members.len());
        let is_departing = |mirror: &DatacenterId| self.all.contains(mirror) && !self.members.contains(mirror);
        if !has_replica && record.mirrors.iter().any(is_departing) {
            return MirrorPlan { asked, mirrors: record.mirrors.clone(), missing: Vec::new(), wants_more };
        }
        let kept: Vec<DatacenterId> = record.mirrors.iter().copied().filter(|id| self.members.contains(id)).collect();
        // One more mirror replaces the copy in the leaving datacenter. Keep at least two, because each mirror is on
        // only one disk.
        let is_leaving = self.leaving.contains(&own);
        let wanted = if is_leaving { (usize::from(asked) + 1).max(MIRRORS_LEFT_MIN) } else { asked.into() };
        let chosen = self.choose(own, &kept, &record.filling, wanted, record.id.counter());
        if is_leaving || record.mirrors.iter().any(|id| self.leaving.contains(id)) {
            return MirrorPlan { asked, mirrors: chosen, missing: Vec::new(), wants_more };
        }
        let missing = chosen.into_iter().filter(|id| !kept.contains(id) && !Planted::JoinerStaysEmpty.is_enabled());
        MirrorPlan { asked, missing: missing.collect(), mirrors: kept, wants_more }
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Epoch, FileGeneration, NodeId, Timestamp, VolumeId};

    use super::*;
    use crate::VolumeState;

    fn dc(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    fn known(members: &[u8], departed: u8, is_leaving: bool) -> KnownDatacenters {
        let members: BTreeSet<DatacenterId> = members.iter().map(|id| dc(*id)).collect();
        let leaving = is_leaving.then(|| dc(1)).into_iter().collect();
        KnownDatacenters { all: members.clone(), members, departed, leaving, ..KnownDatacenters::default() }
    }

    fn mirrors(known: &KnownDatacenters, code: &str, mirrors: &[u8]) -> Option<Vec<DatacenterId>> {
        let record = record(code, mirrors);
        let plan = known.plan(dc(1), &record, (record.code.other_datacenters(), false), true);
        (!plan.is_met_by(&record)).then(|| [plan.mirrors, plan.missing].concat())
    }

    fn record(code: &str, mirrors: &[u8]) -> VolumeRecord {
        VolumeRecord {
            id: VolumeId::new(5, dc(1)).unwrap(),
            code: code.parse().unwrap(),
            state: VolumeState::Sealed,
            epoch: Epoch(2),
            generation: FileGeneration(1),
            primary: NodeId(1),
            secondaries: Vec::new(),
            mirrors: mirrors.iter().map(|id| dc(*id)).collect(),
            sealed_length: Some(100),
            created: Timestamp::from_raw(1),
            filling: Vec::new(),
            is_default: true,
            least_code: None,
        }
    }

    #[test]
    fn a_leaving_datacenter_keeps_the_mirror_of_a_volume_without_a_replica() {
        let known =
            KnownDatacenters { all: [1, 2, 3].map(dc).into(), leaving: [dc(2)].into(), ..known(&[1, 3], 1, false) };
        assert_eq!(known.plan(dc(1), &record("100", &[2]), (1, false), false).mirrors, [dc(2)]);
        assert_eq!(known.plan(dc(1), &record("100", &[2]), (1, false), true).mirrors, [dc(3)]);
    }

    #[test]
    fn a_default_of_every_datacenter_includes_those_that_join() {
        let grown =
            KnownDatacenters { initial_count: 2, without_copies: [dc(3)].into(), ..known(&[1, 2, 3, 4], 0, false) };
        assert_eq!((grown.keepers(dc(1)), grown.keepers(dc(3))), (2, 3));
        let plan = |asked| grown.plan(dc(1), &record("100", &[2]), (asked, true), true);
        let filled = plan(2);
        assert_eq!((filled.asked, filled.mirrors, filled.missing), (2, vec![dc(2)], vec![dc(4)]));
        assert_eq!(plan(1).missing, []);
        assert_eq!(plan(3).missing, [dc(3), dc(4)], "the code can't be met without 3");
    }

    #[test]
    fn a_code_is_met_as_far_as_possible_while_a_datacenter_is_gone() {
        let possible = |known: &KnownDatacenters, code: &str| known.possible(code.parse().unwrap()).to_string();
        assert_eq!(possible(&known(&[1, 2, 3], 0, false), "200"), "200");
        assert_eq!(possible(&known(&[1, 2], 1, false), "201"), "101");
        assert_eq!(possible(&known(&[1, 2], 1, false), "300"), "300", "there were never enough datacenters");
        assert_eq!(possible(&known(&[1, 2], 0, false), "200"), "200");
    }

    #[test]
    fn a_datacenter_that_is_gone_is_replaced_and_others_keep_their_mirrors() {
        assert_eq!(mirrors(&known(&[1, 2, 3], 0, false), "200", &[2, 3]), None);
        assert_eq!(mirrors(&known(&[1, 2, 3], 1, false), "100", &[4]).map(|mirrors| mirrors.len()), Some(1));
        assert_eq!(mirrors(&known(&[1, 2], 1, false), "200", &[2, 3]), Some(vec![dc(2)]));
        assert_eq!(mirrors(&known(&[1, 2, 4], 1, false), "200", &[2]), Some(vec![dc(2), dc(4)]), "4 has joined");
        assert_eq!(mirrors(&known(&[1, 2, 3], 0, false), "000", &[]), None);
        let of_a_leaving_one =
            |members, code, before| mirrors(&known(members, 1, true), code, before).map(|mirrors| mirrors.len());
        assert_eq!(of_a_leaving_one(&[1, 2, 3, 4], "000", &[]), Some(2));
        assert_eq!(of_a_leaving_one(&[1, 2, 3, 4], "200", &[2, 3]), Some(3));
        assert_eq!(of_a_leaving_one(&[1, 2], "100", &[2]), None, "no further datacenter is available");
    }
}
