//! Erasure codes: the default ratios, the places of segments, their repair, and the segments that a decode uses
//! (docs/design/erasure-codes.md). It does no I/O.
//!
//! Invariants: a new layout inside a datacenter survives every loss of nodes and racks that its replica code survives
//! (never-weaker). Without further faults, repeated planning terminates.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use meridian_types::{
    Coding, DatacenterId, Layout, LayoutId, NodeId, Planted, Ratio, ReplicaCode, SegmentPlace, VolumeId,
};

use crate::repair::{RepairNode, Standing};

/// The most segments that a node is sent at once.
const MOVES_PER_NODE_MAX: usize = 16;
/// Two nodes are balanced if their segments differ by at most 1/`UNEVEN_SHARE` of the larger amount.
const UNEVEN_SHARE: u64 = 10;

/// The ratio inside a datacenter whose nodes have these numbers of disks. `None` if there are too few.
pub fn default_ratio(disks: &[usize], has_copy_elsewhere: bool) -> Option<Ratio> {
    let nodes = disks.iter().filter(|count| **count > 0).count();
    let at_most = |each: usize| disks.iter().map(|count| each.min(*count)).sum::<usize>();
    match nodes {
        14.. => Ratio::new(10, 4),
        9.. => Ratio::new(6, 3),
        6.. => Ratio::new(4, 2),
        5 => Ratio::new(3, 2),
        3.. if at_most(2) >= 6 => Ratio::new(4, 2),
        3.. => Ratio::new(2, 1).filter(|_| has_copy_elsewhere),
        _ => Ratio::new(4, 2).filter(|_| at_most(6) >= 6),
    }
}

/// The ratio across datacenters that have at least `nodes` nodes each. It survives the loss of one datacenter and of
/// one more segment. `None` below three datacenters.
pub fn ratio_across(datacenters: usize, nodes: usize) -> Option<Ratio> {
    let each = if nodes >= 4 && datacenters <= 8 { 4 } else { 3 };
    let data = u8::try_from((each * datacenters).checked_sub(each + 1)?).ok()?;
    Ratio::new(data, each as u8 + 1).filter(|_| datacenters >= 3)
}

/// The datacenter of each segment. The first datacenter gets the first data segments. `None` unless each datacenter
/// gets a segment, and the layout survives the loss of any one.
pub fn spread(ratio: Ratio, datacenters: &[DatacenterId]) -> Option<Vec<DatacenterId>> {
    let (segments, count) = (ratio.segments(), datacenters.len());
    let fits = (1..=segments).contains(&count) && segments.div_ceil(count) <= ratio.parity();
    fits.then(|| (0..segments).map(|index| datacenters[index * count / segments]).collect())
}

/// A node that may store segments.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SegmentNode {
    pub node: RepairNode,
    /// The number of its devices that get new files.
    pub disks: usize,
    /// How many of these have room for a segment.
    pub roomy_disks: usize,
    /// The bytes of the segments that are assigned to it.
    pub held_bytes: u64,
}

impl SegmentNode {
    /// Whether it stays in the datacenter, although it may be down.
    pub fn is_member(&self) -> bool {
        !(self.node.lost || self.node.leaving || self.node.draining)
    }

    pub fn is_up(&self) -> bool {
        self.node.standing == Standing::Live && !self.node.lost
    }

    fn takes(&self, size_bytes: u64) -> bool {
        let has_room = self.disks > 0 && self.node.free_bytes >= size_bytes.max(1);
        self.is_member() && self.node.standing == Standing::Live && has_room
    }
}

pub type SegmentNodes = BTreeMap<NodeId, SegmentNode>;

fn is_served(nodes: &SegmentNodes, place: &SegmentPlace) -> bool {
    place.is_complete && nodes.get(&place.node).is_some_and(SegmentNode::is_up)
}

/// What the segments of one layout in one datacenter must survive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tolerance {
    /// The segments that may be lost.
    parity: usize,
    nodes: usize,
    racks: usize,
}

/// What a node's segment shares with the other segments. Less is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Crowding {
    weakens: bool,
    shares_disk: bool,
    on_node: usize,
    in_rack: usize,
}

/// How many of the failure domains may be lost at once, whichever they are, if `parity` segments may. `domains` has
/// that of each segment. `usize::MAX` if all may.
pub(crate) fn domains_survived<T: Ord>(domains: impl Iterator<Item = T>, parity: usize) -> usize {
    let mut counts = BTreeMap::<T, usize>::new();
    domains.for_each(|domain| *counts.entry(domain).or_default() += 1);
    let (mut counts, mut lost): (Vec<usize>, usize) = (counts.into_values().collect(), 0);
    counts.sort_unstable_by_key(|count| Reverse(*count));
    counts
        .into_iter()
        .position(|count| {
            lost += count;
            lost > parity
        })
        .unwrap_or(usize::MAX)
}

impl Tolerance {
    /// For segments that replace the replicas of `code`. Pass `ReplicaCode::NONE` for those that replace a mirror, and
    /// for a layout across datacenters.
    pub fn new(ratio: Ratio, code: ReplicaCode) -> Self {
        let racks = usize::from(code.other_racks());
        Self { parity: ratio.parity(), nodes: racks + usize::from(code.same_rack()), racks }
    }

    /// For the segments of `layout`. In the datacenter that owns the volume, `wanted` is the code that it should have.
    pub fn of(layout: &Layout, coding: &Coding, wanted: Option<ReplicaCode>) -> Self {
        Self::new(coding.ratio, wanted.filter(|_| !layout.id.is_shared()).unwrap_or(ReplicaCode::NONE))
    }

    /// Whether `node` must keep its file of a segment that is assigned to another node (old-segments-stay-usable).
    /// That is so while the other node can't serve it, or shares more with the other segments than `node` does.
    pub fn needs_old_file(self, nodes: &SegmentNodes, places: &[SegmentPlace], index: u8, node: NodeId) -> bool {
        let Some(place) = places.iter().find(|it| it.index == index && it.node != node) else { return false };
        // A segment that is being moved counts where its bytes are.
        let others: Vec<NodeId> =
            places.iter().filter(|it| it.index != index).filter_map(|it| it.holders().next()).collect();
        let may_keep = nodes.get(&node).is_some_and(|it| it.is_member() && it.disks > 0);
        let is_safer = self.crowding(nodes, &others, node) < self.crowding(nodes, &others, place.node);
        !Planted::OldSegmentsUnused.is_enabled() && (!is_served(nodes, place) || (may_keep && is_safer))
    }

    /// Whether a segment should go to `node`, which has inherited a file of it: its holder can't serve it, or is no
    /// better place.
    pub fn takes_back(self, nodes: &SegmentNodes, places: &[SegmentPlace], index: u8, node: NodeId) -> bool {
        let Some(place) = places.iter().find(|it| it.index == index) else { return false };
        let others: Vec<NodeId> = places.iter().filter(|it| it.index != index).map(|it| it.node).collect();
        !is_served(nodes, place) || self.crowding(nodes, &others, node) <= self.crowding(nodes, &others, place.node)
    }

    /// Why these places do not survive what the replica code survives (never-weaker), if they don't.
    pub fn weakness(self, nodes: &SegmentNodes, places: &[NodeId]) -> Option<String> {
        let racks = places.iter().map(|node| nodes.get(node).map(|it| &it.node.rack));
        let (count, domain) = match (domains_survived(places.iter(), self.parity), domains_survived(racks, self.parity))
        {
            _ if Planted::WeakerLayoutAccepted.is_enabled() => return None,
            (survived, _) if survived < self.nodes => (self.nodes, "node"),
            (_, survived) if survived < self.racks => (self.racks, "rack"),
            _ => return None,
        };
        let plural = if count > 1 { "s" } else { "" };
        Some(format!("it would not survive the loss of {count} {domain}{plural}, as the replica code does"))
    }

    fn crowding(self, nodes: &SegmentNodes, others: &[NodeId], id: NodeId) -> Crowding {
        let rack = |node: &NodeId| nodes.get(node).map(|it| &it.node.rack);
        let on_node = others.iter().filter(|other| **other == id).count();
        let in_rack = others.iter().filter(|other| rack(other) == rack(&id)).count();
        let weakens = (on_node + 1) * self.nodes > self.parity || (in_rack + 1) * self.racks > self.parity;
        Crowding { weakens, shares_disk: on_node >= nodes.get(&id).map_or(0, |it| it.disks), on_node, in_rack }
    }

    /// The best node for one more segment beside `others`.
    fn best(self, nodes: &SegmentNodes, others: &[NodeId], size_bytes: u64) -> Option<(Crowding, NodeId)> {
        let usable = nodes.iter().filter(|(_, node)| node.takes(size_bytes));
        let ranked = usable.map(|(id, node)| (self.crowding(nodes, others, *id), node.held_bytes, *id));
        ranked.min().map(|(crowding, _, id)| (crowding, id))
    }

    /// The nodes for `count` new segments, and whether two of them share a disk. `None` if no node has room. `turn`
    /// rotates the result, so that no node has only parity segments.
    pub fn place(self, nodes: &SegmentNodes, count: usize, size_bytes: u64, turn: u32) -> Option<(Vec<NodeId>, bool)> {
        let (mut nodes, mut places, mut shares_disk) = (nodes.clone(), Vec::new(), false);
        for _ in 0..count {
            let (crowding, id) = self.best(&nodes, &places, size_bytes)?;
            nodes.entry(id).and_modify(|it| it.node.free_bytes -= size_bytes);
            shares_disk |= crowding.shares_disk;
            places.push(id);
        }
        places.rotate_left(turn as usize % count.max(1));
        Some((places, shares_disk))
    }

    /// Whether `count` segments can be placed well enough when all members are up and have room.
    pub fn fits(self, nodes: &SegmentNodes, count: usize) -> bool {
        let healthy = |it: &SegmentNode| SegmentNode {
            node: RepairNode { standing: Standing::Live, free_bytes: u64::MAX, ..it.node.clone() },
            disks: it.disks.max(1),
            roomy_disks: it.disks.max(1),
            held_bytes: 0,
        };
        let nodes = nodes.iter().map(|(id, node)| (*id, healthy(node))).collect();
        self.place(&nodes, count, 0, 0).is_some_and(|(places, _)| self.weakness(&nodes, &places).is_none())
    }
}

/// The segments of one layout in this datacenter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepairLayout {
    pub volume: VolumeId,
    pub id: LayoutId,
    pub tolerance: Tolerance,
    /// The length of its longest segment.
    pub size_bytes: u64,
    pub places: Vec<SegmentPlace>,
    /// Only repair and draining may interrupt a conversion (one-step-per-volume).
    pub is_converting: bool,
    /// A datacenter that responds has all of the volume, so the loss of these segments would not lose it.
    pub has_copy_elsewhere: bool,
}

/// Assigns a segment to another node, which copies or rebuilds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentMove {
    pub volume: VolumeId,
    pub id: LayoutId,
    pub index: u8,
    pub from: NodeId,
    pub to: NodeId,
}

/// The next moves of segments, those of the layouts that are closest to a loss first. With `balances`, segments also
/// move to even out the nodes.
pub fn plan_segment_moves(nodes: &SegmentNodes, layouts: &[RepairLayout], balances: bool) -> Vec<SegmentMove> {
    let mut nodes = nodes.clone();
    let mut running = BTreeMap::<NodeId, usize>::new();
    for place in layouts.iter().flat_map(|layout| &layout.places).filter(|place| !place.is_complete) {
        *running.entry(place.node).or_default() += 1;
    }
    let spare = |layout: &RepairLayout| {
        let is_missing = |place: &&SegmentPlace| !is_served(&nodes, place);
        layout.tolerance.parity as isize - layout.places.iter().filter(is_missing).count() as isize
    };
    let mut layouts: Vec<(isize, &RepairLayout)> = layouts.iter().map(|layout| (spare(layout), layout)).collect();
    layouts.sort_by_key(|(spare, layout)| (*spare, layout.volume));
    let least_held = |nodes: &SegmentNodes| nodes.values().filter(|it| it.takes(1)).map(|it| it.held_bytes).min();
    let (mut moves, mut least) = (Vec::new(), least_held(&nodes));
    for (spare, layout) in layouts {
        let RepairLayout { volume, id, tolerance, size_bytes, .. } = *layout;
        let mut holders: Vec<NodeId> = layout.places.iter().map(|place| place.node).collect();
        let mut is_calm = spare == tolerance.parity as isize && !layout.is_converting;
        for (at, place) in layout.places.iter().enumerate() {
            let holder = nodes.get(&place.node);
            let must_move = holder.is_none_or(|it| match it.node.standing {
                Standing::Gone => true,
                Standing::Silent => (spare <= 0 && !layout.has_copy_elsewhere) || !it.is_member(),
                Standing::Missed | Standing::Live => {
                    !it.is_member() || (!place.is_complete && it.node.standing == Standing::Live && !it.takes(1))
                }
            });
            let others: Vec<NodeId> = holders.iter().enumerate().filter(|it| it.0 != at).map(|it| *it.1).collect();
            let present = tolerance.crowding(&nodes, &others, place.node);
            let is_alone = present == Crowding { weakens: false, shares_disk: false, on_node: 0, in_rack: 0 };
            let is_fuller =
                |it: &SegmentNode| it.held_bytes.saturating_sub(least.unwrap_or(0)) * UNEVEN_SHARE > it.held_bytes;
            if !(must_move || is_calm && (!is_alone || balances && holder.is_some_and(is_fuller))) {
                continue;
            }
            let Some((crowding, to)) = tolerance.best(&nodes, &others, size_bytes) else { continue };
            let held = |node: NodeId| nodes.get(&node).map_or(0, |it| it.held_bytes);
            let difference = held(place.node).saturating_sub(held(to));
            let evens = balances && difference > size_bytes && difference * UNEVEN_SHARE > held(place.node);
            let is_better = crowding < present || (crowding == present && evens && size_bytes > 0);
            let count = running.entry(to).or_default();
            if to == place.node || !(must_move || is_better) || *count >= MOVES_PER_NODE_MAX {
                continue;
            }
            (*count, holders[at], is_calm) = (*count + 1, to, false);
            nodes.entry(place.node).and_modify(|it| it.held_bytes = it.held_bytes.saturating_sub(size_bytes));
            nodes.entry(to).and_modify(|it| {
                (it.held_bytes, it.node.free_bytes) = (it.held_bytes + size_bytes, it.node.free_bytes - size_bytes);
            });
            least = least_held(&nodes);
            moves.push(SegmentMove { volume, id, index: place.index, from: place.node, to });
        }
    }
    moves
}

/// The `data` segments from which another one is computed. `usable` lists the candidates with their datacenters, the
/// best first. Those of `own` are preferred, and then as few other datacenters as possible, because each of these
/// sends one combined piece. `None` if there are too few.
pub fn decode_sources(usable: &[(u8, DatacenterId)], own: DatacenterId, data: usize) -> Option<Vec<u8>> {
    let count = |datacenter: DatacenterId| usable.iter().filter(|(_, other)| *other == datacenter).count();
    let mut ranked = usable.to_vec();
    ranked.sort_by_key(|(_, datacenter)| (*datacenter != own, Reverse(count(*datacenter)), *datacenter));
    Some(ranked.get(..data)?.iter().map(|(index, _)| *index).collect())
}

#[cfg(test)]
pub(crate) mod tests;
