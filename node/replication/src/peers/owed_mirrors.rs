//! The mirrors that datacenters should have, and that are not whole yet: of the volumes of this datacenter, and of
//! those of forgotten ones. No watermark waits for them (`filling-mirrors-count-for-nothing`), so a wait for bytes
//! needs these as well.

use std::collections::{BTreeMap, BTreeSet};

use meridian_control::{MirrorPlan, VolumeRecord, VolumeState};
use meridian_index::DatacenterState;
use meridian_replicator::Survivors;
use meridian_types::{DatacenterId, NodeId, VolumeId};
use meridian_wire::replication::DatacenterBytes;

use crate::peers::Peers;

/// The datacenters that the plans of mirrors will soon include. The catalog shows a datacenter as a member before the
/// plans include it, and it must not look complete meanwhile.
pub(crate) struct Newcomers(BTreeSet<DatacenterId>);

impl Newcomers {
    /// The datacenters that have yet to get a mirror of a volume with this plan.
    pub fn owed_with(&self, record: &VolumeRecord, plan: &MirrorPlan) -> BTreeSet<DatacenterId> {
        let expected = self.0.iter().filter(|id| plan.wants_more && !record.mirrors.contains(id));
        plan.missing.iter().chain(expected).copied().collect()
    }
}

/// What a datacenter has yet to fetch of the volumes of a forgotten one.
pub(crate) struct OwedInheritance {
    /// The volumes that it should begin to mirror, with their lengths, those with the fewest mirrors first.
    pub further: Vec<(VolumeId, u64)>,
    /// The bytes that are left in each mirror that it has begun.
    pub begun: Vec<u64>,
}

impl OwedInheritance {
    pub fn bytes(&self) -> u64 {
        self.further.iter().map(|(_, length)| length).chain(&self.begun).sum()
    }
}

impl Peers {
    pub(crate) fn owed_inheritance(&self, survivors: &Survivors, heir: DatacenterId) -> OwedInheritance {
        let (classes, leaving) = (self.local.meta.classes().unwrap_or_default(), self.leaving_datacenters());
        let copies = |code| self.local.control.mirroring().inherited_copies(code);
        let further = survivors.further_mirrors(heir, &leaving, &|code, id| classes.allows(code, id), &copies);
        let lengths = survivors.volume_lengths();
        let held = survivors.0.get(&heir).into_iter().flatten().flat_map(|remains| &remains.mirrors);
        OwedInheritance {
            further: further.into_iter().map(|volume| (volume, lengths[&volume])).collect(),
            begun: held.map(|(volume, length)| lengths[volume] - length).filter(|left| *left > 0).collect(),
        }
    }

    pub(crate) fn newcomers(&self) -> Newcomers {
        let mut unplanned = self.local.control.mirroring().unplanned_datacenters();
        unplanned.retain(|id| matches!(self.local.state_of(*id), DatacenterState::Joining | DatacenterState::Member));
        Newcomers(unplanned)
    }

    /// The datacenters that have yet to get a mirror of a volume that may have data, with the bytes that are known.
    pub(crate) fn owed_mirrors(&self) -> Vec<DatacenterBytes> {
        // A newcomer moves into the plans, so it is read first.
        let newcomers = self.newcomers();
        let mut owed = BTreeMap::<DatacenterId, u64>::new();
        for record in self.local.control.registry().volumes() {
            let Some(plan) = self.local.control.mirroring().mirror_plan(record, true) else { continue };
            for datacenter in newcomers.owed_with(record, &plan).into_iter().filter(|_| self.may_have_data(record)) {
                *owed.entry(datacenter).or_default() += self.live_bytes(record).unwrap_or(0);
            }
        }
        owed.into_iter().map(|(id, bytes)| DatacenterBytes { datacenter: u32::from(id.get()), bytes }).collect()
    }

    /// False if the volume is known to be empty, or to have lost all its copies.
    fn may_have_data(&self, record: &VolumeRecord) -> bool {
        // The last report of a node may be from before the seal.
        let may_be_whole = |node: NodeId| !self.local.control.is_lost(node) && !self.is_absent_at(node, record.id);
        match record.state {
            VolumeState::Creating | VolumeState::Dropped => false,
            // Its node may have taken a write since its last report.
            VolumeState::Open | VolumeState::Sealing => true,
            VolumeState::Sealed if self.has_replica(record) => self.live_bytes(record) != Some(0),
            VolumeState::Sealed => !record.mirrors.is_empty() || record.replicas().any(may_be_whole),
        }
    }
}
