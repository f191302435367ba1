//! One round of repair planning: the leader of the control group collects the state of nodes and volumes, passes it to
//! `plan_repair`, and commits the planned steps.
//!
//! Each node carries out the steps that are assigned to it (`local`). Committed steps are stored as rows, so a
//! new leader continues the repairs of the previous leader.
//!
//! Invariants: only a leader confirmed by a quorum plans repairs; a step is committed before it is carried out; a step
//! that is not committed is planned again in the next round, from the state at that time.

mod idle;
pub(crate) mod local;
pub(crate) mod missing_nodes;
pub(crate) mod round;
pub(crate) mod segments;
pub(crate) mod takeover;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_topology::{
    Heritage, MirrorStage, RepairBudget, RepairMirror, RepairNode, RepairStage, RepairState, RepairStep, RepairVolume,
    RunningCopy, Standing, plan_repair,
};
use meridian_types::{DatacenterId, NodeId, ReplicaCode, Timestamp, VolumeId};
use tokio::time::Instant;

use self::idle::{IdlePlan, SMALL_REGISTRY_MAX};
use self::missing_nodes::MissingNodes;
use self::takeover::DiskWait;
use crate::placement::codes::{Codes, WantedCopies};
use crate::placement::{PLACEMENT_FREE_BYTES_MIN, PlacementView};
use crate::proposing::Proposing;
use crate::state::cluster_map::NodeState;
use crate::state::command::{Command, MIRRORS_IN_COMMAND_MAX};
use crate::state::error::ControlError;
use crate::state::layout_rows::LayoutChange;
use crate::state::records::{VolumeRecord, VolumeState};
use crate::state::registry::Registry;
use crate::state::repair_rows::CopyRecord;
use crate::writable::Writable;

/// How long all nodes must have been live before data is moved to balance the nodes. The delay lets a returning node
/// first get back the work that other nodes took over.
const BALANCE_AFTER: Duration = Duration::from_secs(30);

/// How long non-urgent copies wait for a node that was added and is not running yet.
const JOINING_WAIT_MAX: Duration = Duration::from_secs(600);

/// How long a node may be missing from gossip before other nodes take over its work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MissingLimits {
    /// After this delay, open volumes that have a replica on the missing node are sealed (closed for appends), and
    /// volumes that have only one copy left are copied.
    pub silent_after: Duration,
    /// After this delay, the missing node's files are copied to other nodes.
    pub repair_after: Duration,
}

impl Default for MissingLimits {
    /// `silent_after` is long enough to restart a node. `repair_after` is long enough for routine maintenance of a
    /// machine.
    fn default() -> Self {
        Self { silent_after: Duration::from_secs(60), repair_after: Duration::from_secs(900) }
    }
}

/// Plans the repairs of the datacenter while this node leads the control group.
pub(crate) struct RepairPlanner {
    limits: MissingLimits,
    proposing: Arc<Proposing>,
    placement: Arc<PlacementView>,
    writable: Arc<Writable>,
    /// How long each node has been missing from gossip.
    missing: MissingNodes,
    disk_wait: DiskWait,
    idle: IdlePlan,
}

impl RepairPlanner {
    pub(crate) fn new(
        limits: MissingLimits,
        proposing: Arc<Proposing>,
        placement: Arc<PlacementView>,
        writable: Arc<Writable>,
    ) -> Self {
        Self {
            limits,
            proposing,
            placement,
            writable,
            missing: MissingNodes::default(),
            disk_wait: DiskWait::default(),
            idle: IdlePlan::default(),
        }
    }

    /// Records which nodes are live according to gossip. Every node does this, so that a newly elected leader already
    /// knows how long a node has been silent.
    pub(crate) fn listen(&mut self) {
        let registry = self.proposing.registry();
        let others = registry.nodes.iter().map(|node| node.id).filter(|node| *node != self.proposing.node());
        let now = Instant::now();
        self.missing.listen(others.clone(), self.placement.liveness(), now);
        let takes_over = registry.nodes.iter().any(|node| self.placement.liveness().takes_over(node.id));
        self.disk_wait.listen(has_joining_node(&registry, self.placement.datacenter()), takes_over, now);
        self.placement.set_awaits_disks(self.disk_wait.awaits_disks(now));
        self.placement
            .set_away(others.filter(|node| self.missing.lasts(*node, self.limits.repair_after, now)).collect());
    }

    pub(crate) async fn repair(&mut self) -> Result<(), ControlError> {
        let registry = self.proposing.registry();
        let (state, steps, mut layouts) = self.next_steps(&registry).await?;
        let mut sealed = Vec::new();
        let mut moved: BTreeMap<(NodeId, NodeId), Vec<VolumeId>> = BTreeMap::new();
        // A progress row records how far a node has mirrored the volumes of a source datacenter. The data watermark
        // (W_data) of a source is the time up to which this datacenter has all of the source's writes, including their
        // bytes. The watermark can't advance past any progress row. A node that is missing from gossip
        // no longer advances its row. If that node mirrors no growing volume of the source, its row
        // must not hold back the watermark. So remove the row, by committing a `MoveMirrors` command without volumes.
        for (source, node) in registry.progress.keys() {
            let is_silent = state.nodes.get(node).is_none_or(|node| node.standing >= Standing::Missed);
            let is_growing = |volume: &VolumeId| !registry.sealed_mirrors.contains_key(volume);
            let mut held = registry.mirrors.iter().filter(|(volume, holder)| *holder == node && is_growing(volume));
            if is_silent && !held.any(|(volume, _)| volume.datacenter() == *source) {
                moved.entry((*node, self.proposing.node())).or_default();
            }
        }
        let mut dropped: BTreeMap<NodeId, Vec<VolumeId>> = BTreeMap::new();
        let mut copies = Vec::new();
        let mut incomplete: BTreeMap<NodeId, BTreeSet<VolumeId>> = BTreeMap::new();
        let is_paused = registry.repair.paused;
        for step in steps {
            match step {
                RepairStep::Seal { volume } => sealed.push(volume),
                RepairStep::MoveMirror { volume, .. } if is_paused && registry.sealed_mirrors.contains_key(&volume) => {
                }
                RepairStep::MoveMirror { volume, from, to } => moved.entry((from, to)).or_default().push(volume),
                RepairStep::Cancel { volume, to } => copies.push(Command::CancelCopy { volume, to }),
                RepairStep::Copy { .. } | RepairStep::Drop { .. } | RepairStep::Remove { .. } if is_paused => {}
                RepairStep::Remove { volume, node, primary } => {
                    // The replica may be the source from which one that stays is being completed.
                    let mut others = registry.volume(volume).into_iter().flat_map(VolumeRecord::replicas);
                    let is_incomplete = |other: NodeId| {
                        let files = incomplete
                            .entry(other)
                            .or_insert_with(|| BTreeSet::from_iter(self.writable.incomplete_files(other)));
                        other != node && !registry.lost_nodes.contains(&other) && files.contains(&volume)
                    };
                    if !others.any(is_incomplete) {
                        layouts.extend(remove_replica(&registry, volume, node, primary));
                    }
                }
                RepairStep::Drop { volume, node } => dropped.entry(node).or_default().push(volume),
                RepairStep::Copy { volume, replaces, to, primary } => {
                    if replaces != to {
                        tracing::warn!(%volume, %replaces, %to, "a replica is copied to another node");
                    }
                    let began = self.proposing.clock().wall();
                    copies.extend(begin_copy(&registry, volume, began, replaces, to, primary));
                }
            }
        }
        self.writable.retire_orphans(sealed);
        for ((from, to), volumes) in moved {
            tracing::warn!(node = %from, %to, mirrors = volumes.len(), "a silent node's mirrors are taken over");
            self.commit_each(volumes, |volumes| Command::MoveMirrors { volumes, from, to }).await?;
        }
        for (node, volumes) in dropped {
            self.commit_each(volumes, |volumes| Command::DropFiles { node, volumes }).await?;
        }
        for command in copies {
            self.proposing.commit_repair(command).await?;
        }
        for changes in layouts.chunks(MIRRORS_IN_COMMAND_MAX) {
            self.proposing.commit_repair(Command::Layouts(changes.to_vec())).await?;
        }
        self.drop_expired(&registry).await
    }

    /// Plans, unless the last plan was empty and still holds.
    async fn next_steps(&mut self, registry: &Arc<Registry>) -> Result<Plan, ControlError> {
        let (mut state, codes) = (self.observe_nodes(registry), self.placement.codes(registry));
        // A node that starts may not know all datacenters yet.
        let is_known = codes.is_known(ReplicaCode::NONE);
        state.heritage = self.placement.heritage(&codes).map(|it| Heritage { is_last: it.is_last && is_known, ..it });
        if self.idle.holds(registry, &codes, &state, Instant::now()) {
            return Ok((state, Vec::new(), Vec::new()));
        }
        let observed = state.clone();
        // The mirrors matter only if replicas have to be replaced, and listing them takes time.
        let is_inherited = |volume| state.heritage.as_ref().is_some_and(|it| !it.is_last && it.includes(volume));
        if registry.nodes.iter().any(|node| !self.placement.is_live(node.id) || node.draining)
            || registry.replaced_files.iter().any(|file| is_inherited(file.volume))
        {
            state.elsewhere = self.writable.reported_mirrors().unwrap_or_default();
        }
        let full = observed.nodes.iter().filter(|(_, node)| node.free_bytes == 0 && node.standing == Standing::Live);
        state.stranded =
            full.flat_map(|(id, _)| self.writable.incomplete_files(*id).into_iter().map(|it| (it, *id))).collect();
        let unfilled = self.unfilled_mirrors(registry, &state);
        let planned = if registry.size() <= SMALL_REGISTRY_MAX {
            plan(registry, &codes, state, &unfilled)
        } else {
            let (registry, codes) = (Arc::clone(registry), codes.clone());
            meridian_env::spawn_blocking(move || plan(&registry, &codes, state, &unfilled))
                .await
                .map_err(|_| ControlError::Stopped)?
        };
        if planned.1.is_empty() && planned.2.is_empty() {
            self.idle.found_nothing(registry, &codes, observed, Instant::now());
        }
        Ok(planned)
    }

    /// The inherited mirrors that were assigned to a working node, but never got a file. They need no spare, and would
    /// count as complete and lost after a move.
    fn unfilled_mirrors(&self, registry: &Registry, state: &RepairState) -> BTreeSet<VolumeId> {
        let Some(heritage) = state.heritage.as_ref().filter(|it| it.is_last) else { return BTreeSet::new() };
        let is_working = |node| state.nodes.get(node).is_some_and(|it| it.standing == Standing::Live && !it.draining);
        let moved: BTreeSet<VolumeId> = registry.replaced_files.iter().map(|file| file.volume).collect();
        let mut growing: BTreeMap<NodeId, BTreeSet<VolumeId>> = BTreeMap::new();
        for (volume, node) in
            registry.mirrors.iter().filter(|(volume, _)| !registry.sealed_mirrors.contains_key(volume))
        {
            if heritage.includes(*volume) && is_working(node) && !moved.contains(volume) {
                growing.entry(*node).or_default().insert(*volume);
            }
        }
        let unfilled = |(node, volumes): (NodeId, BTreeSet<VolumeId>)| {
            self.writable.incomplete_files(node).into_iter().filter(move |volume| volumes.contains(volume))
        };
        growing.into_iter().flat_map(unfilled).collect()
    }

    /// Commits one command for each batch of `MIRRORS_IN_COMMAND_MAX` volumes. If `volumes` is empty, it still commits
    /// one command.
    async fn commit_each(
        &self,
        volumes: Vec<VolumeId>,
        command: impl Fn(Vec<VolumeId>) -> Command,
    ) -> Result<(), ControlError> {
        let (first, rest) = volumes.split_at(volumes.len().min(MIRRORS_IN_COMMAND_MAX));
        for volumes in std::iter::once(first).chain(rest.chunks(MIRRORS_IN_COMMAND_MAX)) {
            self.proposing.commit_repair(command(volumes.to_vec())).await?;
        }
        Ok(())
    }

    /// Drops the volumes that have expired.
    async fn drop_expired(&self, registry: &Registry) -> Result<(), ControlError> {
        if registry.expiries.is_empty() || registry.repair.paused {
            return Ok(());
        }
        let at = self.proposing.clock().confirmed();
        let is_sealed =
            |volume: VolumeId| registry.volume(volume).is_some_and(|record| record.state == VolumeState::Sealed);
        let over = registry.expiries.values().filter(|expiry| expiry.is_over(at) && is_sealed(expiry.volume));
        let volumes: Vec<VolumeId> = over.map(|expiry| expiry.volume).take(MIRRORS_IN_COMMAND_MAX).collect();
        if volumes.is_empty() {
            return Ok(());
        }
        tracing::info!(volumes = volumes.len(), "all blobs in these volumes have expired");
        self.proposing.commit_repair(Command::DropExpired { volumes, at }).await
    }

    /// The planner's input, without what takes long to collect: the volumes and their files.
    fn observe_nodes(&mut self, registry: &Registry) -> RepairState {
        let mut present = registry.nodes.iter().filter(|node| !registry.lost_nodes.contains(&node.id));
        let is_complete = present.all(|node| self.placement.is_live(node.id));
        let (missing, now) = (&mut self.missing, Instant::now());
        let map = registry.maps.get(&self.placement.datacenter());
        let is_joining = has_joining_node(registry, self.placement.datacenter());
        let takes_over = self.disk_wait.takes_over(now);
        let is_complete = missing.is_complete_for(BALANCE_AFTER, is_complete, now);
        let awaits_node = missing.waits_for_less(JOINING_WAIT_MAX, is_joining, now) || takes_over;
        let MissingLimits { silent_after, repair_after } = self.limits;
        let standing = |node: NodeId| {
            if self.placement.is_live(node) || !missing.is_missed(node, now) {
                // The local node may have just started. So a node that gossip has not found yet counts as live for a
                // while.
                Standing::Live
            } else if registry.lost_nodes.contains(&node) || missing.lasts(node, repair_after, now) {
                Standing::Gone
            } else if missing.lasts(node, silent_after.min(repair_after), now) {
                Standing::Silent
            } else {
                Standing::Missed
            }
        };
        let mut nodes = repair_nodes(registry, &self.placement, standing);
        // Until its disks are taken over, a lost node counts as one that is about to return with its files.
        for (_, node) in nodes.iter_mut().filter(|(id, _)| self.placement.awaits_disks_of(registry, **id)) {
            node.standing = Standing::Missed;
            node.lost = false;
        }
        let copies = registry.copies.values();
        let replaced = registry.replaced_files.iter().map(|file| meridian_topology::ReplacedFile {
            volume: file.volume,
            node: file.node,
            whole: file.whole,
            dropped: file.dropped,
        });
        RepairState {
            nodes,
            copies: copies
                .map(|copy| RunningCopy { volume: copy.volume, replaces: copy.replaces, to: copy.to })
                .collect(),
            replaced: replaced.collect(),
            awaits_node,
            takes_over,
            // Without a map, some nodes may not have started yet.
            balances: map.is_some() && is_complete && !takes_over,
            ..RepairState::default()
        }
    }
}

fn has_joining_node(registry: &Registry, own: DatacenterId) -> bool {
    registry.maps.get(&own).is_some_and(|map| map.nodes.iter().any(|node| node.state == NodeState::Joining))
}

/// The planner's input, the steps for replicas and mirrors, and those for segments.
type Plan = (RepairState, Vec<RepairStep>, Vec<(VolumeId, LayoutChange)>);

/// Adds the volumes and mirrors of `registry` to `state`, except the `unfilled` ones, and plans their repair.
fn plan(registry: &Registry, codes: &Codes, mut state: RepairState, unfilled: &BTreeSet<VolumeId>) -> Plan {
    state.volumes = registry.volumes.iter().filter_map(|record| repair_volume(registry, codes, record)).collect();
    state.mirrors = repair_mirrors(registry).filter(|mirror| !unfilled.contains(&mirror.volume)).collect();
    if let Some(heritage) = &mut state.heritage {
        let inherited = registry.layouts.values().filter(|it| !heritage.present.contains(&it.volume.datacenter()));
        heritage.coded = inherited.filter(|it| it.is_released_to_segments()).map(|it| it.volume).collect();
    }
    let live = state.nodes.values().filter(|node| node.standing == Standing::Live);
    let steps = plan_repair(&state, RepairBudget::of_disks(live.map(|node| node.disks).sum()));
    let layouts = segments::plan(registry, codes, &state);
    (state, steps, layouts)
}

/// The registered nodes, with what gossip says about them.
pub(crate) fn repair_nodes(
    registry: &Registry,
    placement: &PlacementView,
    standing: impl Fn(NodeId) -> Standing,
) -> BTreeMap<NodeId, RepairNode> {
    let nodes = registry.nodes.iter().map(|node| {
        // A node that has not reported its free space yet is assumed to have room.
        let free_bytes = placement.liveness().free_bytes(node.id).unwrap_or(u64::MAX);
        let stays = registry.stands_in(placement.datacenter(), node.id);
        let seen = RepairNode {
            disks: placement.liveness().disks(node.id),
            rack: node.info.rack.clone(),
            standing: standing(node.id),
            lost: registry.lost_nodes.contains(&node.id),
            draining: node.draining,
            leaving: !stays && registry.state_of(placement.datacenter(), node.id) == Some(NodeState::Leaving),
            free_bytes: free_bytes.saturating_sub(PLACEMENT_FREE_BYTES_MIN),
        };
        (node.id, seen)
    });
    nodes.collect()
}

fn remove_replica(
    registry: &Registry,
    volume: VolumeId,
    node: NodeId,
    primary: NodeId,
) -> Option<(VolumeId, LayoutChange)> {
    Some((
        volume,
        LayoutChange::RemoveReplica { replicas: registry.volume(volume)?.replicas().collect(), node, primary },
    ))
}

/// The command that begins a copy. It names the replicas that the volume had when the copy was planned
/// (`steps-name-their-plan`).
pub(crate) fn begin_copy(
    registry: &Registry,
    volume: VolumeId,
    began: Timestamp,
    replaces: NodeId,
    to: NodeId,
    primary: NodeId,
) -> Option<Command> {
    let record = registry.volume(volume)?;
    let (epoch, replicas) = (record.epoch, record.replicas().collect());
    Some(Command::BeginCopy(CopyRecord { volume, epoch, replicas, replaces, to, primary, began }))
}

fn repair_mirrors(registry: &Registry) -> impl Iterator<Item = RepairMirror> + '_ {
    registry.mirrors.iter().map(|(volume, node)| RepairMirror {
        volume: *volume,
        node: *node,
        stage: match registry.sealed_mirrors.get(volume) {
            Some(true) => MirrorStage::Whole,
            Some(false) => MirrorStage::FetchedAgain,
            None => MirrorStage::Growing { caught_up: has_caught_up(registry, *volume, *node) },
        },
    })
}

/// Whether `node` has mirrored the source datacenter of `volume` up to the committed data watermark (W_data) of that
/// source.
fn has_caught_up(registry: &Registry, volume: VolumeId, node: NodeId) -> bool {
    let source = volume.datacenter();
    let committed = registry.watermarks.iter().find(|report| report.source == source);
    let committed = committed.map_or(Timestamp::MAX, |report| report.data);
    registry.progress.get(&(source, node)).is_some_and(|progress| progress.data >= committed)
}

/// Converts a volume's record for the repair planner. Returns `None` for a dropped (deleted) volume, which has no
/// copies.
pub(crate) fn repair_volume(registry: &Registry, codes: &Codes, record: &VolumeRecord) -> Option<RepairVolume> {
    let wanted = codes.wanted(record);
    let stubs = segments::wanted_stubs(registry, record.id, wanted.code);
    let may_have_changed = record.is_default || record.code.class().is_some();
    let WantedCopies { code, ignores_racks } = match may_have_changed && !codes.is_known(record.code) {
        // The replicas that it has are replaced if they are lost, and otherwise stay.
        true => WantedCopies { code: record.code.with_local_copies(record.replicas().count()), ignores_racks: true },
        false => wanted,
    };
    Some(RepairVolume {
        volume: record.id,
        code,
        ignores_racks,
        stage: match record.state {
            VolumeState::Creating => RepairStage::Creating,
            VolumeState::Open => RepairStage::Open,
            VolumeState::Sealing => RepairStage::Sealing,
            VolumeState::Sealed if stubs.is_some() => RepairStage::Sealed { size_bytes: 0 },
            VolumeState::Sealed => RepairStage::Sealed { size_bytes: record.sealed_length.unwrap_or(0) },
            VolumeState::Dropped => return None,
        },
        replicas: record.replicas().collect(),
        stubs,
        has_segments: registry.layouts.get(&record.id).is_some_and(|it| it.coded().next().is_some()),
    })
}
