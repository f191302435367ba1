//! Keeps a second file of the mirrors that no other datacenter has (`last-mirror-has-a-spare`).
//!
//! A datacenter that has left can't replace a lost mirror of its volumes. So the last datacenter moves each of them to
//! another node once, and keeps the former file as the *spare*. Reads, deletes and moves use it like any former file.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{DatacenterId, NodeId, VolumeId};

use super::{MirrorStage, Planner, RepairBudget, RepairStep, ReplacedFile, Standing};
use crate::Tolerated;

/// Which mirrors may need a spare. It exists only if the default code keeps two copies in this datacenter.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Heritage {
    /// The datacenters that are still in the cluster.
    pub present: BTreeSet<DatacenterId>,
    /// No other datacenter takes copies.
    pub is_last: bool,
    /// These volumes are protected by their segments.
    pub coded: BTreeSet<VolumeId>,
}

impl Heritage {
    /// Whether a volume has no owner any more, and is a whole file here.
    pub fn includes(&self, volume: VolumeId) -> bool {
        !self.present.contains(&volume.datacenter()) && !self.coded.contains(&volume)
    }
}

impl Planner<'_> {
    /// The node of each spare. One stays until another datacenter has all of its volume.
    pub(super) fn spares(&self) -> BTreeMap<VolumeId, NodeId> {
        let Some(heritage) = &self.state.heritage else { return BTreeMap::new() };
        let is_elsewhere =
            |volume| matches!(self.state.elsewhere.tolerated(volume), Some((_, Tolerated::Losses { .. })));
        let is_spare = |file: &&ReplacedFile| {
            !file.dropped && heritage.includes(file.volume) && !self.is_leaving(file.node) && !is_elsewhere(file.volume)
        };
        let mut files: Vec<&ReplacedFile> = self.state.replaced.iter().filter(is_spare).collect();
        // The best file of each volume comes last, and replaces the others in the map.
        files.sort_by_key(|file| (self.can_keep_spare(file.node), self.is_whole(file.node), file.whole));
        files.into_iter().map(|file| (file.volume, file.node)).collect()
    }

    fn can_keep_spare(&self, node: NodeId) -> bool {
        self.standing(node) < Standing::Gone && !self.is_draining(node)
    }

    /// Moves mirrors without a spare, so that their present files become one. `moved` are the other steps of the plan.
    pub(super) fn spare_moves(&self, moved: &[RepairStep], budget: RepairBudget) -> Vec<RepairStep> {
        let Some(heritage) = self.state.heritage.as_ref().filter(|it| it.is_last) else { return Vec::new() };
        let volume_of = |step: &RepairStep| match step {
            RepairStep::MoveMirror { volume, .. } => Some(*volume),
            _ => None,
        };
        let moved: BTreeSet<VolumeId> = moved.iter().filter_map(volume_of).collect();
        let usable = self.state.nodes.keys().filter(|node| self.takes_copies(**node) && self.has_room(**node));
        let mut held: BTreeMap<NodeId, usize> = usable.map(|node| (*node, 0)).collect();
        let files = self.state.replaced.iter().map(|file| file.node);
        for node in self.state.mirrors.iter().map(|mirror| mirror.node).chain(files) {
            held.entry(node).and_modify(|count| *count += 1);
        }
        let (spares, mut steps) = (self.spares(), Vec::new());
        let is_filling = |stage| stage == MirrorStage::FetchedAgain;
        let running = self.state.mirrors.iter().filter(|it| is_filling(it.stage) && spares.contains_key(&it.volume));
        let steps_max = budget.copies_max.saturating_sub(running.count());
        for mirror in self.state.mirrors.iter().filter(|it| heritage.includes(it.volume) && !moved.contains(&it.volume))
        {
            let has_spare = spares.get(&mirror.volume).is_some_and(|node| self.can_keep_spare(*node));
            if has_spare || is_filling(mirror.stage) || !self.takes_copies(mirror.node) || steps.len() >= steps_max {
                continue;
            }
            let free = held.iter_mut().filter(|(node, _)| **node != mirror.node);
            let free = free.filter(|(node, _)| !self.is_to_be_dropped(mirror.volume, **node));
            if let Some((to, count)) = free.min_by_key(|(node, count)| (**count, **node)) {
                *count += 1;
                steps.push(RepairStep::MoveMirror { volume: mirror.volume, from: mirror.node, to: *to });
            }
        }
        steps
    }
}
