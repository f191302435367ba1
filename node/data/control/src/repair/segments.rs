//! The part of a round of repair that concerns layouts. It does no I/O.

use std::collections::BTreeMap;

use meridian_topology::{
    RepairLayout, RepairNode, RepairState, SegmentMove, SegmentNode, SegmentNodes, Standing, Tolerance,
    plan_segment_moves,
};
use meridian_types::{NodeId, ReplicaCode, VolumeId};

use crate::placement::codes::Codes;
use crate::state::layout_rows::{LayoutChange, may_confirm};
use crate::state::registry::Registry;

/// The most stubs of one volume.
const STUBS_MAX: usize = 8;

pub(crate) fn segment_nodes(registry: &Registry, nodes: &BTreeMap<NodeId, RepairNode>) -> SegmentNodes {
    let node = |(id, node): (&NodeId, &RepairNode)| {
        let (disks, roomy_disks) = registry.disks.get(id).map_or((1, 1), |it| (it.count as usize, it.roomy as usize));
        (*id, SegmentNode { node: node.clone(), disks, roomy_disks, held_bytes: 0 })
    };
    let mut nodes: SegmentNodes = nodes.iter().map(node).collect();
    for record in registry.layouts.values() {
        for placed in record.layouts.iter().chain(&record.pending) {
            let segments = placed.layout.coding.iter().flat_map(|coding| &coding.segments);
            for (place, segment) in (0..).zip(segments).filter_map(|(index, it)| Some((placed.place(index)?, it))) {
                nodes.entry(place.node).and_modify(|node| node.held_bytes += segment.length);
            }
        }
    }
    nodes
}

/// How many stubs a volume of this datacenter should have, if its replicas are stubs. Its deletes then survive as many
/// lost nodes as its segments do.
pub(crate) fn wanted_stubs(registry: &Registry, volume: VolumeId, code: ReplicaCode) -> Option<usize> {
    let (newest, coding) = registry.layouts.get(&volume).filter(|record| record.wants_stubs())?.coded().next_back()?;
    let replicas = code.local_copies();
    // The other datacenters of a shared layout have stubs too.
    Some(if newest.layout.id.is_shared() { replicas } else { replicas.max(STUBS_MAX.min(coding.ratio.parity() + 1)) })
}

/// The changes that the leader commits: moves of segments, confirmations, and the ends of abandoned conversions.
pub(crate) fn plan(
    registry: &Registry,
    codes: &Codes,
    RepairState { nodes, elsewhere, balances, takes_over, .. }: &RepairState,
) -> Vec<(VolumeId, LayoutChange)> {
    let (mut changes, mut layouts) = (Vec::new(), Vec::new());
    for (volume, record) in &registry.layouts {
        let is_away = |node: &NodeId| nodes.get(node).is_none_or(|it| it.lost || it.standing >= Standing::Silent);
        if let Some(pending) = record.pending.as_ref().filter(|_| record.converter.iter().any(is_away)) {
            changes.push((*volume, LayoutChange::Cancel { id: pending.layout.id }));
        }
        let replicas = registry.volume(*volume).into_iter().flat_map(|it| it.replicas());
        let holders: Vec<NodeId> = replicas.chain(registry.mirrors.get(volume).copied()).collect();
        if may_confirm(record, &holders) && !registry.copies.contains_key(volume) {
            changes.push((*volume, LayoutChange::Confirm));
        }
        for (placed, coding) in record.coded() {
            layouts.push(RepairLayout {
                volume: *volume,
                id: placed.layout.id,
                tolerance: Tolerance::of(
                    &placed.layout,
                    coding,
                    registry.volume(*volume).map(|it| codes.wanted(it).code),
                ),
                size_bytes: coding.segments.iter().map(|segment| segment.length).max().unwrap_or(0),
                places: placed.places.clone(),
                // No segment moves to a better place while a node may have a file of it there.
                is_converting: !record.is_settled() || *takes_over,
                has_copy_elsewhere: elsewhere.complete_copies(*volume, coding.length) > 0,
            });
        }
    }
    if !layouts.is_empty() && !registry.repair.paused {
        let nodes = segment_nodes(registry, nodes);
        let is_up = |node: &NodeId| nodes.get(node).is_some_and(SegmentNode::is_up);
        for step in plan_segment_moves(&nodes, &layouts, *balances) {
            let SegmentMove { volume, id, index, from, to } = step;
            tracing::info!(%volume, index, %from, %to, "a segment moves to another node");
            changes.push((volume, LayoutChange::Move { id, index, from, to }));
            // The move names `from` as the former holder, which must not hide one that can be read.
            let former = registry.layouts[&volume].layout(id).and_then(|placed| placed.place(index)?.former);
            if former.as_ref().is_some_and(is_up) && !is_up(&from) {
                changes.push((volume, LayoutChange::Former { id, index, seen: Some(from), former }));
            }
        }
    }
    changes
}
