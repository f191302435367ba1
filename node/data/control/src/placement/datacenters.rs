//! The datacenters of the cluster, as the catalog last reported them, and which of them mirror a volume. A datacenter
//! that leaves or is lost is replaced by others. A volume whose replica code could not be met gets the missing mirrors
//! when there are enough datacenters again.
//!
//! Invariants:
//! - A new volume gets mirrors only in members, never in a datacenter that is joining or leaving (code-fits-machines).
//! - A mirror is never removed from a datacenter that is still a member.
//! - A mirror is not removed from a leaving datacenter while the volume has no complete replica here, because the
//!   replicas are then copied from the mirrors.
//! - When this datacenter leaves, each of its volumes gets one more mirror than the volume's replica code requires.
//!   Each volume gets at least two mirrors, if there are enough datacenters.
//! - A new mirror counts as empty at first. So until its bytes have been fetched, it holds back the mirroring
//!   datacenter's data watermark (W_data), the time up to which that datacenter has all bytes
//!   (closed-before-watermark).

use std::collections::BTreeSet;

use meridian_types::{DatacenterId, ReplicaCode};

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
    /// This datacenter is leaving.
    pub is_leaving: bool,
    /// Set by `only`: these members get a mirror, and no others, whatever the replica code says.
    pub named: Option<BTreeSet<DatacenterId>>,
}

/// The minimum number of mirrors of each volume of a leaving datacenter, provided that enough datacenters remain.
const MIRRORS_LEFT_MIN: usize = 2;

impl KnownDatacenters {
    /// For the volumes that `own` writes in a class with `named` datacenters (class-names-datacenters).
    pub(crate) fn only(&self, named: &BTreeSet<DatacenterId>, own: DatacenterId) -> Self {
        Self {
            named: Some(self.members.intersection(named).copied().filter(|id| *id != own).collect()),
            ..self.clone()
        }
    }

    /// Returns the replica code to use for new volumes. If `code` can't be met because datacenters have left or were
    /// lost, the result has fewer mirrors. If `code` requires more datacenters than the cluster ever had, `code` is
    /// returned unchanged, and volume placement then refuses it.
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

    /// Returns the datacenters that should mirror a volume of the datacenter `own`. Returns `None` if the volume's
    /// current list of mirrors needs no change. `has_replica` is true if the volume has a complete replica in `own`.
    pub(crate) fn mirrors_for(
        &self,
        own: DatacenterId,
        record: &VolumeRecord,
        has_replica: bool,
    ) -> Option<Vec<DatacenterId>> {
        let is_departing = |mirror: &DatacenterId| self.all.contains(mirror) && !self.members.contains(mirror);
        if !has_replica && record.mirrors.iter().any(is_departing) {
            return None;
        }
        let others: Vec<DatacenterId> = self.members.iter().copied().filter(|member| *member != own).collect();
        let mut mirrors: BTreeSet<DatacenterId> =
            record.mirrors.iter().copied().filter(|mirror| others.contains(mirror)).collect();
        let copied_to = usize::from(record.code.other_datacenters());
        // One more mirror replaces the copy in the leaving datacenter. Keep at least two, because each mirror is on
        // only one disk.
        let wanted = if self.is_leaving { (copied_to + 1).max(MIRRORS_LEFT_MIN) } else { copied_to };
        let first = record.id.get() as usize % others.len().max(1);
        for other in others.iter().cycle().skip(first).take(others.len()) {
            if self.named.as_ref().map_or(mirrors.len() < wanted, |named| named.contains(other)) {
                mirrors.insert(*other);
            }
        }
        let before: BTreeSet<DatacenterId> = record.mirrors.iter().copied().collect();
        (mirrors != before).then(|| mirrors.into_iter().collect())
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
        KnownDatacenters { all: members.clone(), members, departed, is_leaving, named: None }
    }

    fn mirrors(known: &KnownDatacenters, code: &str, mirrors: &[u8]) -> Option<Vec<DatacenterId>> {
        known.mirrors_for(dc(1), &record(code, mirrors), true)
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
        }
    }

    #[test]
    fn a_leaving_datacenter_keeps_the_mirror_of_a_volume_without_a_replica() {
        let known = KnownDatacenters { all: [1, 2, 3].map(dc).into(), ..known(&[1, 3], 1, false) };
        assert_eq!(known.mirrors_for(dc(1), &record("100", &[2]), false), None);
        assert_eq!(known.mirrors_for(dc(1), &record("100", &[2]), true), Some(vec![dc(3)]));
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
