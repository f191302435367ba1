//! Which replica gives way to a file that a node has inherited with a disk.
//!
//! Invariant: a complete replica gives way only to an intact file, and only if the replica code is met afterwards.

use meridian_types::NodeId;

use super::{Planner, RepairState, RepairStep, RepairVolume};

/// The `Copy` that makes the file on `to` a replica. It replaces a replica that is lost or `stranded`, adds one that is
/// missing, or else replaces the one that was made last, so that `to` gets back the share of the former node. `None` if
/// the volume has no place for it.
#[must_use]
pub fn plan_takeover(state: &RepairState, volume: &RepairVolume, to: NodeId, is_intact: bool) -> Option<RepairStep> {
    let planner = Planner::new(state);
    let added = Some(to).filter(|_| !planner.is_met(volume));
    let mut options = Vec::new();
    for replaces in added.into_iter().chain(volume.replicas.iter().rev().copied()) {
        let is_missing = planner.is_lost(replaces) || planner.is_stranded(volume.volume, replaces);
        let after: Vec<NodeId> = volume.replicas.iter().copied().filter(|it| *it != replaces).chain([to]).collect();
        for &primary in &after {
            let others = after.iter().copied().filter(|node| *node != primary);
            let replicas = std::iter::once(primary).chain(others).collect();
            let is_met = planner.is_met(&RepairVolume { replicas, ..volume.clone() });
            if is_missing || (is_met && (is_intact || replaces == to)) {
                let step = RepairStep::Copy { volume: volume.volume, replaces, to, primary };
                options.push(((!is_missing, !is_met), step));
            }
        }
    }
    options.into_iter().min_by_key(|(rank, _)| *rank).map(|(_, step)| step)
}
