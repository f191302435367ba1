//! The repair planner: computes a short list of steps from the state of a datacenter and its replica codes. It does no
//! I/O.
//!
//! The steps replace lost replicas, follow changed codes, move data off nodes that are draining or leaving, and balance
//! data across nodes.
//!
//! The planner does not execute the steps. It does not remember them either, because a committed step is part of the
//! state that the next plan is computed from.
//!
//! Invariants:
//! - No step reduces the complete replicas below the code. A new copy must be complete before it replaces a replica,
//!   and a file is dropped only when its replacement is complete (`old-mirror-counts`).
//! - Without further faults, repeated planning terminates. At that point, every replica code is satisfied, as long as
//!   the live nodes can satisfy it.
//! - The same state gives the same plan.

mod spares;
mod takeover;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{NodeId, Planted, ReplicaCode, VolumeId};

pub use self::spares::Heritage;
pub use self::takeover::plan_takeover;
use crate::FileCensus;

/// The health of a node, based on how long it has been missing from gossip. Each level triggers more repair work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Standing {
    #[default]
    Live,
    /// The node has been unreachable briefly. The volumes for which it is the primary are sealed (closed for appends).
    /// Other nodes take over those of its mirrors that are still receiving bytes.
    Missed,
    /// The node has been unreachable for longer, but is expected to return with its files. Other nodes take over its
    /// writes.
    Silent,
    /// The node is no longer expected to return soon. Its files are recreated on other nodes.
    Gone,
}

/// A node as repair sees it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RepairNode {
    pub rack: String,
    /// The data disks that take new files. 0 counts as 1.
    pub disks: usize,
    pub standing: Standing,
    /// The node was declared lost, and will never return.
    pub lost: bool,
    /// The node receives no new data, and its data is moved to other nodes. Its open volumes are sealed if other nodes
    /// can host new volumes.
    pub draining: bool,
    /// The node is being removed. It drains, and its open volumes are sealed even if no other nodes can host new
    /// volumes.
    pub leaving: bool,
    /// The disk space that is available for replicas.
    pub free_bytes: u64,
}

/// The lifecycle stage of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RepairStage {
    Creating,
    Open,
    Sealing,
    Sealed { size_bytes: u64 },
}

/// A volume of this datacenter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepairVolume {
    pub volume: VolumeId,
    /// The code that it should have now. It may have been created with another one.
    pub code: ReplicaCode,
    /// The replicas may be in any racks.
    pub ignores_racks: bool,
    pub stage: RepairStage,
    /// The nodes that hold it, the primary first.
    pub replicas: Vec<NodeId>,
    /// If its replicas are stubs: how many there should be, so that its deletes survive whatever its segments do.
    pub stubs: Option<usize>,
    /// It has segments, from which a replica can be built.
    pub has_segments: bool,
}

/// The progress of a mirror, which is the local copy of another datacenter's volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MirrorStage {
    /// The volume is still open, or its last bytes have not arrived. `caught_up` means that the mirror has all bytes
    /// that count as durable here, because its node has reached the committed *data watermark*. That watermark is the
    /// time up to which this datacenter has stored all bytes of the datacenter that owns the volume.
    Growing { caught_up: bool },
    /// The volume is sealed, and all of it is here.
    Whole,
    /// The mirror was complete on one node, and was moved to another node, which is fetching it again.
    FetchedAgain,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RepairMirror {
    pub volume: VolumeId,
    pub node: NodeId,
    pub stage: MirrorStage,
}

/// A volume transfer in progress. When it is complete, the replica on `to` replaces the one on `replaces`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunningCopy {
    pub volume: VolumeId,
    pub replaces: NodeId,
    pub to: NodeId,
}

/// A volume file that has a replacement on another node. The replacement may not be complete yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplacedFile {
    pub volume: VolumeId,
    pub node: NodeId,
    /// The file contained the complete volume.
    pub whole: bool,
    /// The node has been instructed to delete the file.
    pub dropped: bool,
}

/// All that a plan depends on.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RepairState {
    pub nodes: BTreeMap<NodeId, RepairNode>,
    pub volumes: Vec<RepairVolume>,
    pub mirrors: Vec<RepairMirror>,
    pub copies: Vec<RunningCopy>,
    pub replaced: Vec<ReplacedFile>,
    /// The mirrors of `volumes` that the reachable datacenters have reported. A mirror that a replica code requires is
    /// no copy unless it is complete here (`count-what-exists`).
    pub elsewhere: FileCensus,
    /// Missing or incomplete files on live nodes that have no room to complete them, as after the failure of a disk.
    pub stranded: BTreeSet<(VolumeId, NodeId)>,
    /// All nodes have been present for a while, so data may be moved purely for balancing.
    pub balances: bool,
    /// A node was added and is about to start. Transfers that are not urgent wait for this node, so that data is not
    /// copied twice.
    pub awaits_node: bool,
    /// A node is taking over the disks of a former one, and begins the transfers of their files itself.
    pub takes_over: bool,
    pub heritage: Option<Heritage>,
}

/// Limits for concurrent work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RepairBudget {
    pub copies_max: usize,
    /// The maximum number of concurrent transfers to one node, for each of its disks.
    pub copies_per_disk_max: usize,
    /// Balancing begins a move only while fewer transfers run.
    pub moves_max: usize,
}

impl RepairBudget {
    /// The transfers that one disk receives at a time.
    pub const COPIES_PER_DISK: usize = 4;
    /// Each transfer is planned with an entry in the control group's log.
    const COPIES_MAX: usize = 1024;

    /// The budget of a datacenter whose live nodes have so many data disks.
    pub fn of_disks(disks: usize) -> Self {
        let copies_max = (Self::COPIES_PER_DISK * disks).clamp(16, Self::COPIES_MAX);
        Self { copies_max, copies_per_disk_max: Self::COPIES_PER_DISK, moves_max: (copies_max / 8).max(4) }
    }
}

/// One change, to be committed before it is carried out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RepairStep {
    /// Seal a volume that can't be written to.
    Seal { volume: VolumeId },
    /// Cancel a transfer, because the node that was to be replaced is back, or because the target node is unreachable
    /// or lost.
    Cancel { volume: VolumeId, to: NodeId },
    /// Move the mirror of another datacenter's volume from node `from` to node `to`.
    MoveMirror { volume: VolumeId, from: NodeId, to: NodeId },
    /// Delete a file that has been replaced.
    Drop { volume: VolumeId, node: NodeId },
    /// Copy a sealed volume to `to`, which then takes the place of `replaces`. `primary` is the volume's primary
    /// afterwards.
    ///
    /// If `replaces` is `to`, the volume gets one more replica or stub.
    Copy { volume: VolumeId, replaces: NodeId, to: NodeId, primary: NodeId },
    /// Remove a replica that the volume no longer needs.
    Remove { volume: VolumeId, node: NodeId, primary: NodeId },
}

/// Returns the next repair steps. `Copy` steps are ordered by urgency, the most urgent first.
#[must_use]
pub fn plan_repair(state: &RepairState, budget: RepairBudget) -> Vec<RepairStep> {
    let planner = Planner::new(state);
    let mut steps: Vec<RepairStep> = planner.seals().chain(planner.cancels()).collect();
    steps.extend(planner.moves());
    steps.extend(planner.spare_moves(&steps, budget));
    steps.extend(planner.drops());
    steps.extend(planner.copies(budget));
    if steps.is_empty() && state.balances {
        steps.extend(planner.balance_replicas(budget));
        steps.extend(planner.balance_mirrors(budget));
    }
    steps
}

/// Two nodes count as balanced if the difference in their stored bytes is at most 1/`UNEVEN_SHARE` of the bytes on the
/// fuller node.
const UNEVEN_SHARE: u64 = 10;
/// How many of the fullest and of the emptiest nodes are considered for one move.
const BALANCED_NODES_MAX: usize = 4;
/// The most replicas of one volume among which the planner chooses those that stay.
const REPLICAS_TRIED_MAX: usize = 19;
/// Free space is compared in steps of this size. Smaller differences are noise, because the nodes report at different
/// times.
const FREE_BYTES_STEP: u64 = 1 << 30;
/// A volume gets a further replica only on a node that keeps this share of its bytes free, so that a raised code does
/// not take the room of clients.
const SPARE_SHARE: u64 = 8;

struct Planner<'a> {
    state: &'a RepairState,
    copies: BTreeMap<VolumeId, RunningCopy>,
    /// The files that nodes have been instructed to delete.
    dropped: BTreeSet<(VolumeId, NodeId)>,
}

/// A volume with a replica that must be replaced. The sort order puts the most urgent first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Need {
    /// True if a replica only has to move, and no copy is missing. A replica moves if its node is draining, or if the
    /// replicas are not in the racks that the replica code requires.
    is_move: bool,
    copies_left: usize,
    volume: VolumeId,
    /// The index of the volume in the state.
    index: usize,
}

impl<'a> Planner<'a> {
    fn new(state: &'a RepairState) -> Self {
        let copies = state.copies.iter().map(|copy| (copy.volume, *copy)).collect();
        let dropped = state.replaced.iter().filter(|file| file.dropped);
        let dropped = dropped.map(|file| (file.volume, file.node)).collect();
        Self { state, copies, dropped }
    }

    /// The standing of a node. A node that is not registered counts as `Gone`.
    fn standing(&self, node: NodeId) -> Standing {
        self.state.nodes.get(&node).map_or(Standing::Gone, |node| node.standing)
    }

    fn is_lost(&self, node: NodeId) -> bool {
        self.state.nodes.get(&node).is_some_and(|node| node.lost)
    }

    fn is_draining(&self, node: NodeId) -> bool {
        self.state.nodes.get(&node).is_some_and(|node| node.draining)
    }

    fn is_leaving(&self, node: NodeId) -> bool {
        self.state.nodes.get(&node).is_some_and(|node| node.leaving)
    }

    /// Whether the replicas of a node can be read.
    fn is_whole(&self, node: NodeId) -> bool {
        self.standing(node) == Standing::Live && !self.is_lost(node)
    }

    fn is_stranded(&self, volume: VolumeId, node: NodeId) -> bool {
        self.state.stranded.contains(&(volume, node))
    }

    fn has_room(&self, node: NodeId) -> bool {
        self.state.nodes.get(&node).is_some_and(|node| node.free_bytes > 0)
    }

    fn takes_copies(&self, node: NodeId) -> bool {
        self.is_whole(node) && !self.is_draining(node)
    }

    fn seals(&self) -> impl Iterator<Item = RepairStep> {
        let is_due = move |volume: &&RepairVolume| {
            let Some((primary, secondaries)) = volume.replicas.split_first() else { return false };
            let is_missed = self.standing(*primary) >= Standing::Missed;
            match volume.stage {
                RepairStage::Sealed { .. } => false,
                RepairStage::Creating | RepairStage::Open if self.is_to_be_vacated(volume) => true,
                RepairStage::Creating => is_missed,
                // No other node has this volume's bytes. So wait for its node to return, and seal only if the node is
                // lost (rule `lost-node-seals`).
                RepairStage::Open | RepairStage::Sealing if secondaries.is_empty() => self.is_lost(*primary),
                // Only the primary advances the time up to which the volume's appends are known to be committed.
                // Without the primary, the data watermarks of other datacenters stall, so seal at once.
                RepairStage::Open | RepairStage::Sealing if is_missed => true,
                // Writes need all secondaries. Seal only when one of them is `Silent`, because a `Missed` node may only
                // be restarting. An inherited file is taken only when its volume is sealed.
                RepairStage::Open => {
                    let least = if self.state.takes_over { Standing::Missed } else { Standing::Silent };
                    secondaries.iter().any(|node| self.standing(*node) >= least)
                }
                RepairStage::Sealing => false,
            }
        };
        self.state.volumes.iter().filter(is_due).map(|volume| RepairStep::Seal { volume: volume.volume })
    }

    /// Whether an open volume must be sealed because one of its nodes is leaving or draining. If the node is draining
    /// but not leaving, the volume is sealed only if other nodes can host a new volume. If no other nodes can, sealing
    /// the open volume would stop all writes.
    fn is_to_be_vacated(&self, volume: &RepairVolume) -> bool {
        let has_other_place = || {
            let usable = self.state.nodes.iter().filter(|(id, node)| node.free_bytes > 0 && self.takes_copies(**id));
            self.full_set(volume, &[], &usable.map(|(id, _)| *id).collect::<Vec<_>>()).is_some()
        };
        volume.replicas.iter().any(|node| self.is_leaving(*node) || (self.is_draining(*node) && has_other_place()))
    }

    /// Whether a sealed volume could be copied now.
    fn has_source(&self, volume: &RepairVolume) -> bool {
        let RepairStage::Sealed { size_bytes } = volume.stage else { return true };
        volume.has_segments
            || volume.replicas.iter().any(|node| self.is_whole(*node))
            || self.state.elsewhere.complete_copies(volume.volume, size_bytes) > 0
    }

    fn cancels(&self) -> impl Iterator<Item = RepairStep> {
        let copied = self.state.volumes.iter().filter(|volume| self.copies.contains_key(&volume.volume));
        let copied: BTreeMap<VolumeId, &RepairVolume> = copied.map(|volume| (volume.volume, volume)).collect();
        let cancelled = move |copy: &&RunningCopy| {
            let is_back = self.takes_copies(copy.replaces) && !self.is_stranded(copy.volume, copy.replaces);
            let volume = copied.get(&copy.volume);
            // A transfer that balances the nodes, or that corrects the placement for the replica code, is useful even
            // if the replaced node is live.
            let is_of_use =
                self.state.balances || self.state.takes_over || volume.is_some_and(|volume| !self.is_met(volume));
            // Without a source, the file on the silent target may be the last copy.
            let is_silent = self.standing(copy.to) >= Standing::Silent && volume.is_none_or(|it| self.has_source(it));
            (is_back && !is_of_use) || is_silent || self.is_lost(copy.to)
        };
        self.state.copies.iter().filter(cancelled).map(|copy| RepairStep::Cancel { volume: copy.volume, to: copy.to })
    }

    fn moves(&self) -> Vec<RepairStep> {
        let usable = self.state.nodes.keys().filter(|node| self.takes_copies(**node));
        let mut held: BTreeMap<NodeId, usize> = usable.map(|node| (*node, 0)).collect();
        for mirror in &self.state.mirrors {
            held.entry(mirror.node).and_modify(|count| *count += 1);
        }
        let spares = self.spares();
        let is_back = |file: &&ReplacedFile| {
            file.whole
                && !file.dropped
                && !spares.contains_key(&file.volume)
                && self.takes_copies(file.node)
                && self.has_room(file.node)
        };
        let former: BTreeMap<VolumeId, NodeId> =
            self.state.replaced.iter().filter(is_back).map(|file| (file.volume, file.node)).collect();
        let mut steps = Vec::new();
        for mirror in &self.state.mirrors {
            let RepairMirror { volume, node: from, stage } = *mirror;
            let is_emptied = self.is_draining(from) || self.is_leaving(from) || self.is_stranded(volume, from);
            let is_due = match stage {
                // A growing mirror moves at once, because new bytes can't be replicated without it. Meanwhile the
                // loss budgets of the source run out.
                MirrorStage::Growing { .. } => self.standing(from) >= Standing::Missed || is_emptied,
                MirrorStage::Whole | MirrorStage::FetchedAgain if self.state.awaits_node => false,
                MirrorStage::Whole | MirrorStage::FetchedAgain => self.standing(from) == Standing::Gone || is_emptied,
            };
            // If the mirror's former node has returned, move the mirror back, because that node still has the complete
            // file. Do not move it back during balancing, because balancing moves mirrors away on purpose. So does a
            // takeover.
            let is_fetched = stage == MirrorStage::FetchedAgain && !self.state.balances && !self.state.takes_over;
            let back = former.get(&volume).copied().filter(|_| is_fetched);
            let is_free =
                |node: &NodeId| *node != from && !self.is_to_be_dropped(volume, *node) && self.has_room(*node);
            let emptiest =
                || held.iter().filter(|(node, _)| is_free(node)).min_by_key(|(node, count)| (**count, **node));
            let to = back.or_else(|| if is_due { emptiest().map(|(node, _)| *node) } else { None });
            if let Some(to) = to {
                *held.entry(to).or_default() += 1;
                steps.push(RepairStep::MoveMirror { volume, from, to });
            }
        }
        steps
    }

    fn is_to_be_dropped(&self, volume: VolumeId, node: NodeId) -> bool {
        self.dropped.contains(&(volume, node))
    }

    /// Returns a `Drop` step for each replaced file whose replacement is complete.
    fn drops(&self) -> Vec<RepairStep> {
        let waiting: BTreeSet<VolumeId> =
            self.state.replaced.iter().filter(|file| !file.dropped).map(|file| file.volume).collect();
        if waiting.is_empty() {
            return Vec::new();
        }
        let volumes = self.state.volumes.iter().filter(|volume| waiting.contains(&volume.volume));
        let whole = volumes.filter(|volume| volume.replicas.iter().all(|node| self.is_whole(*node)));
        let mirrors = self.state.mirrors.iter().filter(|mirror| waiting.contains(&mirror.volume));
        let mirrored = mirrors.filter(|mirror| {
            let is_complete = matches!(mirror.stage, MirrorStage::Whole | MirrorStage::Growing { caught_up: true });
            is_complete && self.is_whole(mirror.node)
        });
        let complete: BTreeSet<VolumeId> =
            whole.map(|volume| volume.volume).chain(mirrored.map(|mirror| mirror.volume)).collect();
        let is_replaced = |volume| complete.contains(volume) || Planted::ReplacedFileDroppedEarly.is_enabled();
        let spares = self.spares();
        // Further files beside a spare wait until that one can be read.
        let is_needed =
            |file: &ReplacedFile| spares.get(&file.volume).is_some_and(|it| *it == file.node || !self.is_whole(*it));
        let dropped =
            self.state.replaced.iter().filter(|file| !file.dropped && is_replaced(&file.volume) && !is_needed(file));
        dropped.map(|file| RepairStep::Drop { volume: file.volume, node: file.node }).collect()
    }

    fn copies(&self, budget: RepairBudget) -> Vec<RepairStep> {
        let volumes = self.state.volumes.iter().enumerate();
        let mut needs: Vec<Need> = volumes.filter_map(|(index, volume)| self.need(index, volume)).collect();
        needs.retain(|need| need.copies_left <= 1 || !self.state.awaits_node);
        needs.sort();
        let mut running: BTreeMap<NodeId, usize> = BTreeMap::new();
        self.state.copies.iter().for_each(|copy| *running.entry(copy.to).or_default() += 1);
        let mut held = if needs.is_empty() { BTreeMap::new() } else { self.held_bytes() };
        let (mut count, mut steps) = (self.state.copies.len(), Vec::new());
        let copies_max =
            |node: &NodeId| budget.copies_per_disk_max * self.state.nodes.get(node).map_or(1, |it| it.disks.max(1));
        for need in needs {
            if count >= budget.copies_max {
                break;
            }
            let volume = &self.state.volumes[need.index];
            // A volume with one copy left is urgent, so prefer a target node that can start the transfer now. Other
            // volumes wait for the best node, so that they need not be moved again.
            let is_busy = |node: NodeId| {
                need.copies_left <= 1 && running.get(&node).is_some_and(|count| *count >= copies_max(&node))
            };
            let load = |node: NodeId| (is_busy(node), held.get(&node).copied().unwrap_or(0));
            let Some(goal) = self.goal(volume, need.copies_left, load) else { continue };
            let surplus = volume.replicas.iter().find(|node| !goal.contains(node));
            if let Some(node) = surplus.filter(|_| goal.iter().all(|node| volume.replicas.contains(node))) {
                if goal.iter().all(|node| self.is_whole(*node) && !self.is_stranded(volume.volume, *node)) {
                    steps.push(RepairStep::Remove { volume: volume.volume, node: *node, primary: goal[0] });
                }
                continue;
            }
            let is_free = |node: &&NodeId| {
                !volume.replicas.contains(node) && running.get(*node).is_none_or(|count| *count < copies_max(node))
            };
            let Some(to) = goal.iter().find(is_free).copied() else { continue };
            let replaced = volume.replicas.iter().filter(|node| !goal.contains(node));
            let urgency = |node: &&NodeId| (self.is_stranded(volume.volume, **node), self.standing(**node), **node);
            let replaces = replaced.max_by_key(urgency).copied().unwrap_or(to);
            if replaces == to && !self.has_spare_room(volume, to, &running, &held) {
                continue;
            }
            let has = |node: &&NodeId| **node == to || (**node != replaces && volume.replicas.contains(node));
            let primary = goal.iter().find(has).copied().unwrap_or(to);
            *running.entry(to).or_default() += 1;
            if let RepairStage::Sealed { size_bytes } = volume.stage {
                *held.entry(to).or_default() += size_bytes;
            }
            count += 1;
            steps.push(RepairStep::Copy { volume: volume.volume, replaces, to, primary });
        }
        steps
    }

    /// Whether `node` has room for one more replica of `volume`, beside its `running` transfers.
    fn has_spare_room(
        &self,
        volume: &RepairVolume,
        node: NodeId,
        running: &BTreeMap<NodeId, usize>,
        held: &BTreeMap<NodeId, u64>,
    ) -> bool {
        let RepairStage::Sealed { size_bytes } = volume.stage else { return false };
        let transfers = running.get(&node).map_or(1, |count| *count as u64 + 1);
        let spare_bytes = (held.get(&node).copied().unwrap_or(0) + size_bytes) / SPARE_SHARE;
        let free_bytes = self.state.nodes.get(&node).map_or(0, |node| node.free_bytes);
        volume.stubs.is_some() || free_bytes >= size_bytes * transfers + spare_bytes
    }

    /// The total size of the sealed volumes on each node that accepts new replicas. Running transfers are counted as if
    /// they were complete.
    fn held_bytes(&self) -> BTreeMap<NodeId, u64> {
        let usable = self.state.nodes.keys().filter(|node| self.takes_copies(**node));
        let mut held: BTreeMap<NodeId, u64> = usable.map(|node| (*node, 0)).collect();
        for volume in &self.state.volumes {
            let RepairStage::Sealed { size_bytes } = volume.stage else { continue };
            let copy = self.copies.get(&volume.volume);
            let after = |node: &NodeId| copy.filter(|copy| copy.replaces == *node).map_or(*node, |copy| copy.to);
            let added = copy.filter(|copy| copy.replaces == copy.to).map(|copy| copy.to);
            for node in volume.replicas.iter().map(after).chain(added) {
                held.entry(node).and_modify(|bytes| *bytes += size_bytes);
            }
        }
        held
    }

    /// Plans moves of sealed volumes from the fullest nodes to the emptiest. Each move reduces the imbalance, so
    /// balancing terminates.
    fn balance_replicas(&self, budget: RepairBudget) -> Vec<RepairStep> {
        let mut held = self.held_bytes();
        let (mut steps, mut moved) = (Vec::new(), BTreeSet::new());
        while self.state.copies.len() + steps.len() < budget.moves_max {
            let Some((volume, from, to)) = self.evening_move(&held, &moved) else { break };
            let RepairStage::Sealed { size_bytes } = volume.stage else { break };
            held.entry(from).and_modify(|bytes| *bytes -= size_bytes);
            held.entry(to).and_modify(|bytes| *bytes += size_bytes);
            moved.insert(volume.volume);
            let primary = volume.replicas.first().copied().filter(|primary| *primary != from).unwrap_or(to);
            steps.push(RepairStep::Copy { volume: volume.volume, replaces: from, to, primary });
        }
        steps
    }

    /// Finds a move that reduces the imbalance between two nodes and still satisfies the volume's replica code. Returns
    /// the volume, the source node and the target node.
    fn evening_move(
        &self,
        held: &BTreeMap<NodeId, u64>,
        moved: &BTreeSet<VolumeId>,
    ) -> Option<(&'a RepairVolume, NodeId, NodeId)> {
        let mut nodes: Vec<(u64, NodeId)> = held.iter().map(|(node, bytes)| (*bytes, *node)).collect();
        nodes.sort_unstable();
        for (most, from) in nodes.iter().rev().take(BALANCED_NODES_MAX).copied() {
            for (fewest, to) in nodes.iter().take(BALANCED_NODES_MAX).copied() {
                let difference = most.saturating_sub(fewest);
                if difference * UNEVEN_SHARE <= most {
                    break;
                }
                let free_bytes = self.state.nodes.get(&to).map_or(0, |node| node.free_bytes);
                let is_fitting = |volume: &&RepairVolume| {
                    let RepairStage::Sealed { size_bytes } = volume.stage else { return false };
                    let is_free = !moved.contains(&volume.volume) && !self.copies.contains_key(&volume.volume);
                    let is_smaller = size_bytes > 0 && size_bytes < difference && size_bytes <= free_bytes;
                    is_free && is_smaller && self.can_move(volume, from, to)
                };
                // Choose the volume whose move leaves the smallest difference between the two nodes.
                let rest = |volume: &&RepairVolume| match volume.stage {
                    RepairStage::Sealed { size_bytes } => (difference.abs_diff(2 * size_bytes), volume.volume),
                    _ => (u64::MAX, volume.volume),
                };
                if let Some(volume) = self.state.volumes.iter().filter(is_fitting).min_by_key(rest) {
                    return Some((volume, from, to));
                }
            }
        }
        None
    }

    fn can_move(&self, volume: &RepairVolume, from: NodeId, to: NodeId) -> bool {
        if !volume.replicas.contains(&from)
            || volume.replicas.contains(&to)
            || self.is_to_be_dropped(volume.volume, to)
            || !volume.replicas.iter().all(|node| self.is_whole(*node))
        {
            return false;
        }
        let replicas = volume.replicas.iter().map(|node| if *node == from { to } else { *node }).collect();
        self.is_met(&RepairVolume { replicas, ..volume.clone() })
    }

    /// Plans moves of complete mirrors from the nodes with the most mirrors to those with the fewest. Only a few
    /// mirrors move at a time, because each moved mirror is fetched again from its source datacenter.
    fn balance_mirrors(&self, budget: RepairBudget) -> Vec<RepairStep> {
        let usable = self.state.nodes.keys().filter(|node| self.takes_copies(**node));
        let mut held: BTreeMap<NodeId, usize> = usable.map(|node| (*node, 0)).collect();
        for mirror in &self.state.mirrors {
            held.entry(mirror.node).and_modify(|count| *count += 1);
        }
        let fetched = self.state.mirrors.iter().filter(|mirror| mirror.stage == MirrorStage::FetchedAgain).count();
        let (mut steps, mut moved) = (Vec::new(), BTreeSet::new());
        while fetched + steps.len() < budget.moves_max {
            let most = held.iter().max_by_key(|(node, count)| (**count, Reverse(**node)));
            let fewest =
                held.iter().filter(|(node, _)| self.has_room(**node)).min_by_key(|(node, count)| (**count, **node));
            let (Some((from, most)), Some((to, fewest))) = (most, fewest) else { break };
            let (from, to, is_uneven) = (*from, *to, *most > *fewest + 1);
            let is_fitting = |mirror: &&RepairMirror| {
                let is_whole = mirror.node == from && mirror.stage == MirrorStage::Whole;
                is_whole && !moved.contains(&mirror.volume) && !self.is_to_be_dropped(mirror.volume, to)
            };
            let Some(mirror) = self.state.mirrors.iter().find(is_fitting).filter(|_| is_uneven) else { break };
            moved.insert(mirror.volume);
            held.entry(from).and_modify(|count| *count -= 1);
            held.entry(to).and_modify(|count| *count += 1);
            steps.push(RepairStep::MoveMirror { volume: mirror.volume, from, to });
        }
        steps
    }

    fn need(&self, index: usize, volume: &RepairVolume) -> Option<Need> {
        let RepairVolume { volume: id, code, stage, ref replicas, has_segments, .. } = *volume;
        let RepairStage::Sealed { size_bytes } = stage else { return None };
        if self.copies.contains_key(&id) {
            return None;
        }
        let here = replicas.iter().filter(|node| self.is_whole(**node) && !self.is_stranded(id, **node)).count();
        let copies_left = here + self.state.elsewhere.complete_copies(id, size_bytes);
        let is_lost = replicas.iter().any(|node| self.is_to_be_replaced(id, *node, copies_left));
        let is_move = replicas.iter().any(|node| self.is_draining(*node)) || !self.is_met(volume);
        // Nothing is planned without a source to copy from. A mirror that is not reported now may still become one.
        let has_source = copies_left > 0 || code.may_have_mirrors() || has_segments;
        (has_source && (is_lost || is_move)).then_some(Need { is_move: !is_lost, copies_left, volume: id, index })
    }

    fn is_to_be_replaced(&self, volume: VolumeId, node: NodeId, copies_left: usize) -> bool {
        match self.standing(node) {
            Standing::Gone => true,
            // Do not wait for a silent node if only one copy is left, because one more fault would lose the volume.
            Standing::Silent => copies_left <= 1,
            Standing::Missed | Standing::Live => self.is_stranded(volume, node),
        }
    }

    fn rack(&self, node: NodeId) -> Option<&str> {
        self.state.nodes.get(&node).map(|node| node.rack.as_str())
    }

    /// The rack of a node, as far as it matters for `volume`.
    fn rack_for(&self, volume: &RepairVolume, node: NodeId) -> Option<&str> {
        self.rack(node).map(|rack| if volume.ignores_racks { "" } else { rack })
    }

    /// Whether the replicas are in the racks that the replica code requires. The health of their nodes is ignored.
    fn is_met(&self, volume: &RepairVolume) -> bool {
        if let Some(wanted) = volume.stubs {
            let members = self.state.nodes.values().filter(|node| !node.lost && !node.draining).count();
            return volume.replicas.len() >= wanted.min(members);
        }
        let (in_home, elsewhere) = wanted(volume.code);
        let rack = |node: &NodeId| self.rack_for(volume, *node);
        let home = volume.replicas.first().and_then(rack);
        let others = || volume.replicas.iter().filter_map(rack).filter(|rack| Some(*rack) != home);
        let are_apart =
            others().enumerate().all(|(position, rack)| !others().take(position).any(|other| other == rack));
        are_apart && others().count() == elsewhere && volume.replicas.len() == in_home + elsewhere
    }

    /// The nodes that should hold a volume after repair, the primary first. The result keeps as many of the current
    /// replicas as possible.
    fn goal(
        &self,
        volume: &RepairVolume,
        copies_left: usize,
        load: impl Fn(NodeId) -> (bool, u64),
    ) -> Option<Vec<NodeId>> {
        let RepairStage::Sealed { size_bytes } = volume.stage else { return None };
        let is_usable = |(id, node): &(&NodeId, &RepairNode)| {
            let is_new = !volume.replicas.contains(id) && !self.is_to_be_dropped(volume.volume, **id);
            is_new && node.free_bytes >= size_bytes && self.takes_copies(**id)
        };
        let mut usable: Vec<(&NodeId, &RepairNode)> = self.state.nodes.iter().filter(is_usable).collect();
        usable.sort_by_key(|(id, node)| {
            let (is_busy, held_bytes) = load(**id);
            (is_busy, Reverse(node.free_bytes / FREE_BYTES_STEP), held_bytes, **id)
        });
        let usable: Vec<NodeId> = usable.into_iter().map(|(id, _)| *id).collect();
        let stays =
            |node: &&NodeId| !self.is_to_be_replaced(volume.volume, **node, copies_left) && !self.is_draining(**node);
        let staying: Vec<NodeId> = volume.replicas.iter().filter(stays).copied().collect();
        if let Some(wanted) = volume.stubs {
            return self.stub_set(staying, usable, wanted);
        }
        // Try the subsets of the replicas that can stay, the largest first. A volume has few replicas, so there are few
        // subsets.
        let mut subsets: Vec<u32> = (0..1 << staying.len().min(REPLICAS_TRIED_MAX)).collect();
        subsets.sort_by_key(|subset| (Reverse(subset.count_ones()), *subset));
        subsets.into_iter().find_map(|subset| {
            let kept = staying.iter().enumerate().filter(|(position, _)| subset & (1 << position) != 0);
            self.full_set(volume, &kept.map(|(_, node)| *node).collect::<Vec<_>>(), &usable)
        })
    }

    /// Adds nodes from `usable` to `set` until it has `wanted`, in as many racks as possible.
    fn stub_set(&self, mut set: Vec<NodeId>, mut usable: Vec<NodeId>, wanted: usize) -> Option<Vec<NodeId>> {
        while set.len() < wanted {
            let in_rack = |node: NodeId| set.iter().filter(|other| self.rack(**other) == self.rack(node)).count();
            let Some(best) = (0..usable.len()).min_by_key(|at| in_rack(usable[*at])) else { break };
            set.push(usable.remove(best));
        }
        Some(set).filter(|set| !set.is_empty())
    }

    /// Adds nodes from `usable` to the replicas in `kept`, until the set satisfies the replica code within this
    /// datacenter. Returns the set with the primary first, or `None` if no such set exists.
    fn full_set(&self, volume: &RepairVolume, kept: &[NodeId], usable: &[NodeId]) -> Option<Vec<NodeId>> {
        let (in_home, elsewhere) = wanted(volume.code);
        let rack = |node: &NodeId| self.rack_for(volume, *node);
        let mut tried = BTreeSet::new();
        let homes = kept.iter().chain(usable).filter_map(rack).filter(|home| tried.insert(*home));
        homes.into_iter().find_map(|home| {
            let is_home = |node: &&NodeId| rack(node) == Some(home);
            let mut set: Vec<NodeId> = kept.iter().filter(is_home).copied().collect();
            let missing = in_home.checked_sub(set.len())?;
            set.extend(usable.iter().filter(is_home).take(missing));
            if set.len() < in_home {
                return None;
            }
            let mut racks = BTreeSet::new();
            for node in kept.iter().filter(|node| !is_home(node)) {
                if !racks.insert(rack(node)?) {
                    // Only the primary's rack may hold more than one replica.
                    return None;
                }
                set.push(*node);
            }
            for node in usable.iter().filter(|node| !is_home(node)) {
                if racks.len() < elsewhere && racks.insert(rack(node)?) {
                    set.push(*node);
                }
            }
            (racks.len() == elsewhere).then_some(set)
        })
    }
}

/// Returns two numbers for a replica code: how many replicas must be in the primary's rack, and how many other racks
/// must hold one replica each.
fn wanted(code: ReplicaCode) -> (usize, usize) {
    (usize::from(code.same_rack()) + 1, usize::from(code.other_racks()))
}

#[cfg(test)]
mod tests;
