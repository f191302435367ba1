//! Says which volumes of this node need a twin: a second copy on another of its drives (docs/design/disks.md).
//!
//! Invariant: no twin is declared unwanted while this node starts and does not know the codes yet.

use std::sync::Arc;

use meridian_topology::TwinNeed;
use meridian_types::{CodeChoice, ReplicaCode, VolumeId};
use meridian_volume::VolumeSet;

use super::Inner;
use crate::state::records::VolumeState;

impl Inner {
    /// Call it before the first volume is created.
    pub(super) fn decide_twins_of(self: &Arc<Self>, files: &VolumeSet) {
        let inner = Arc::downgrade(self);
        files.twins().set_rule(move |volumes| match inner.upgrade() {
            Some(inner) => inner.twin_needs(volumes),
            None => vec![TwinNeed::Kept; volumes.len()],
        });
    }

    fn twin_needs(&self, volumes: &[VolumeId]) -> Vec<TwinNeed> {
        let registry = self.proposing.registry();
        let codes = self.placement.codes(&registry);
        let datacenters = self.placement.datacenters();
        let is_auto = codes.standard() == CodeChoice::Auto;
        let is_alone = codes.digits(CodeChoice::Auto).local_copies() == 1;
        let wanted_if = |is_wanted: bool| if is_wanted && is_alone { TwinNeed::Wanted } else { TwinNeed::Kept };
        let of_replica = |volume: VolumeId| {
            let Some(record) = registry.volume(volume) else { return TwinNeed::Kept };
            let others = || record.replicas().filter(|it| *it != self.config.node && !registry.lost_nodes.contains(it));
            if others().next().is_some() {
                let is_replaced = others().any(|node| self.placement.is_live(node));
                return if is_replaced { TwinNeed::Unwanted } else { TwinNeed::Kept };
            }
            match codes.is_known(record.code) {
                true if codes.follows_auto(record) => wanted_if(record.state != VolumeState::Dropped),
                true => TwinNeed::Unwanted,
                false => wanted_if(is_auto && record.is_default),
            }
        };
        // The mirror of a datacenter that has left the last one alone is the only copy of its volume.
        let of_mirror = |volume: VolumeId| match codes.is_known(ReplicaCode::NONE) {
            true if is_auto && !datacenters.members.contains(&volume.datacenter()) => {
                wanted_if(datacenters.members.len() == 1 && datacenters.departed > 0)
            }
            true => TwinNeed::Unwanted,
            false => TwinNeed::Kept,
        };
        let need = |volume: &VolumeId| match volume.datacenter() == self.config.datacenter {
            true => of_replica(*volume),
            false => of_mirror(*volume),
        };
        volumes.iter().map(need).collect()
    }
}
