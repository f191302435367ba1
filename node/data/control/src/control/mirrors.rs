//! The mirrors of this datacenter and their progress, and the mirrors that other datacenters keep of its volumes.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{DatacenterId, NodeId, ReplicaCode, VolumeId};

use super::Control;
use crate::placement::codes::ConfiguredCode;
use crate::placement::datacenters::MirrorPlan;
use crate::placement::liveness::Liveness;
use crate::state::command::{Command, MIRRORS_IN_COMMAND_MAX, MirrorSet, Response};
use crate::state::error::{ControlError, unexpected_response};
use crate::state::records::{HELD_REASON_LENGTH_MAX, NodeReport, VolumeRecord, VolumeState, WatermarkReport};
use crate::state::registry::Registry;

/// Which node mirrors each volume of another datacenter, and how far the mirrors have come.
pub struct Mirroring<'c> {
    control: &'c Control,
}

impl Control {
    pub fn mirroring(&self) -> Mirroring<'_> {
        Mirroring { control: self }
    }
}

impl Mirroring<'_> {
    /// Commits this node's replication progress for all source datacenters in one command. Committed progress never
    /// decreases. Also closes the registry.
    ///
    /// # Errors
    /// The errors that any command can return. A retry is always safe.
    pub async fn report_watermarks(&self, mut reports: Vec<NodeReport>) -> Result<(), ControlError> {
        for held in reports.iter_mut().filter_map(|report| report.held.as_mut()) {
            held.truncate(held.floor_char_boundary(HELD_REASON_LENGTH_MAX));
        }
        // The command also closes the registry, to save a round trip. If `stamp` fails, only the reports are sent.
        let close = self.control.inner.proposing.stamp().await.ok();
        let (node, partitions) = (self.control.inner.config.node, self.control.inner.config.partitions);
        match self.control.inner.proposing.propose(Command::Report { node, partitions, reports, close }).await? {
            Response::Reported => Ok(()),
            other => Err(unexpected_response(other)),
        }
    }

    /// The committed reports of replication progress, by source datacenter (status-from-destination).
    pub fn watermarks(&self) -> Vec<WatermarkReport> {
        self.control.inner.proposing.registry().watermarks.clone()
    }

    /// The node that was given the mirror of another datacenter's volume.
    pub fn mirror_node(&self, volume: VolumeId) -> Option<NodeId> {
        self.control.inner.proposing.registry().mirrors.get(&volume).copied()
    }

    /// Every mirror here, by volume, with the node that holds it.
    pub fn mirrors(&self) -> BTreeMap<VolumeId, NodeId> {
        self.control.inner.proposing.registry().mirrors.clone()
    }

    /// How many times mirrors of `source` were moved to this node. A progress report includes this count, so that a
    /// watermark (the time up to which all data has arrived) from before the last move is ignored. Read the count
    /// before you call `mirrors` to compute the watermark of the report (closed-before-watermark).
    pub fn mirror_moves(&self, source: DatacenterId) -> u64 {
        let registry = self.control.inner.proposing.registry();
        registry.progress.get(&(source, self.control.inner.config.node)).map_or(0, |progress| progress.moves)
    }

    /// The node of this datacenter whose mirrors of `source` lag most, according to the committed reports. That node
    /// limits the data watermark (W_data). Returns `None` if no node holds such a mirror.
    pub fn slowest_mirror_node(&self, source: DatacenterId) -> Option<NodeId> {
        let registry = self.control.inner.proposing.registry();
        let of_source = registry.progress.values().filter(|progress| progress.source == source);
        of_source.min_by_key(|progress| (progress.data, progress.node)).map(|progress| progress.node)
    }

    /// Assigns the mirrors of `volumes` to nodes. Each unassigned mirror goes to the live node with the fewest mirrors.
    /// Existing assignments stay. Returns once the new assignments are visible on this node.
    ///
    /// # Errors
    /// The errors that any command can return. A retry is always safe.
    pub async fn assign_mirrors(&self, volumes: &[VolumeId]) -> Result<(), ControlError> {
        let registry = self.control.inner.proposing.registry();
        let missing = volumes.iter().copied().filter(|volume| !registry.mirrors.contains_key(volume));
        self.commit_assignments(share_out(&registry, &self.control.inner.config.liveness, missing)?).await
    }

    /// Assigns to this node the mirrors on its disk that have no node. A single node records only inherited ones.
    /// Once its datacenter grows, reads, repair and the removal of nodes find a mirror only by its assignment.
    ///
    /// # Errors
    /// The errors that any command can return. A retry is always safe.
    pub async fn claim_mirrors(&self) -> Result<(), ControlError> {
        // Read the registry first. The file of a dropped mirror is deleted before its last row is.
        let (registry, node) = (self.control.inner.proposing.registry(), self.control.inner.config.node);
        let mut volumes = self.control.inner.writable.mirror_files();
        volumes.retain(|volume| {
            !registry.mirrors.contains_key(volume) && !registry.replaced_files.iter().any(|it| it.volume == *volume)
        });
        self.commit_assignments([(node, volumes)].into()).await
    }

    async fn commit_assignments(&self, given: BTreeMap<NodeId, Vec<VolumeId>>) -> Result<(), ControlError> {
        for (node, volumes) in given {
            for volumes in volumes.chunks(MIRRORS_IN_COMMAND_MAX) {
                let command = Command::AssignMirrors { volumes: volumes.to_vec(), node };
                match self.control.inner.proposing.propose(command).await? {
                    Response::MirrorsAssigned => {}
                    other => return Err(unexpected_response(other)),
                }
            }
        }
        Ok(())
    }

    /// The mirrors that need a second file here, because no other datacenter is left (`last-mirror-has-a-spare`).
    pub fn last_mirrors(&self) -> BTreeSet<VolumeId> {
        let registry = self.control.inner.proposing.registry();
        let codes = self.control.codes();
        let heritage = self.control.inner.placement.heritage(&codes);
        let heritage = heritage.filter(|it| it.is_last && codes.is_known(ReplicaCode::NONE));
        let is_coded = |volume: &VolumeId| registry.layouts.get(volume).is_some_and(|it| it.is_released_to_segments());
        registry.mirrors.keys().copied().filter(|volume| heritage.is_some() && !is_coded(volume)).collect()
    }

    /// Whether the mirror of a sealed volume is complete on the node that holds it.
    pub fn is_whole_mirror(&self, volume: VolumeId) -> bool {
        self.control.inner.proposing.registry().sealed_mirrors.get(&volume) == Some(&true)
    }

    /// Whether the mirror of a sealed volume is being fetched again, after it was once complete in this datacenter.
    pub fn is_fetched_again(&self, volume: VolumeId) -> bool {
        self.control.inner.proposing.registry().sealed_mirrors.get(&volume) == Some(&false)
    }

    /// Commits that these mirrors of sealed volumes are complete on this node.
    ///
    /// # Errors
    /// The errors that any command can return. A retry is always safe.
    pub async fn complete_mirrors(&self, volumes: &[VolumeId]) -> Result<(), ControlError> {
        let node = self.control.inner.config.node;
        for volumes in volumes.chunks(MIRRORS_IN_COMMAND_MAX) {
            self.control
                .inner
                .proposing
                .commit_repair(Command::CompleteMirrors { node, volumes: volumes.to_vec() })
                .await?;
        }
        Ok(())
    }

    /// Commits that this node has deleted these mirrors, because the source datacenters have dropped the volumes.
    ///
    /// # Errors
    /// The errors that any command can return. A retry is always safe.
    pub async fn drop_mirrors(&self, volumes: &[VolumeId]) -> Result<(), ControlError> {
        let node = self.control.inner.config.node;
        for volumes in volumes.chunks(MIRRORS_IN_COMMAND_MAX) {
            self.control
                .inner
                .proposing
                .commit_repair(Command::DropMirrors { node, volumes: volumes.to_vec() })
                .await?;
        }
        Ok(())
    }

    /// Commits that no other datacenter has a file of these dropped volumes, so that they need no records.
    ///
    /// # Errors
    /// The errors that any command can return. A retry is always safe.
    pub async fn merge_dropped(&self, volumes: &[VolumeId]) -> Result<(), ControlError> {
        for volumes in volumes.chunks(MIRRORS_IN_COMMAND_MAX) {
            self.control.inner.proposing.commit_repair(Command::MergeDropped { volumes: volumes.to_vec() }).await?;
        }
        Ok(())
    }

    /// The mirrors that a volume of this datacenter should have. `has_replica` says whether it has a complete replica
    /// here. `None` if it is dropped, or its class is not known here yet.
    pub fn mirror_plan(&self, record: &VolumeRecord, has_replica: bool) -> Option<MirrorPlan> {
        let plan =
            self.control.inner.placement.mirror_plan(&self.control.inner.proposing.registry(), record, has_replica);
        plan.filter(|_| record.state != VolumeState::Dropped)
    }

    /// The datacenters that take copies, but that no plan includes at present. Those that join are among them.
    pub fn unplanned_datacenters(&self) -> BTreeSet<DatacenterId> {
        let known = self.control.inner.placement.datacenters();
        &(&known.all - &known.members) - &known.without_copies
    }

    /// The number of datacenters that should store a forgotten datacenter's volume with this code, and those that get
    /// it only if that number can't be reached without them.
    pub fn inherited_copies(&self, code: ReplicaCode) -> (usize, BTreeSet<DatacenterId>) {
        let (known, (default, _)) =
            (self.control.inner.placement.datacenters(), self.control.codes().default_mirrors(code));
        // Its header does not say whether it had the default code, and an old default may have had fewer mirrors.
        let first_default = match self.control.inner.config.code {
            ConfiguredCode::Auto => known.initial_count.saturating_sub(1).min(default.into()),
            ConfiguredCode::Named(code) | ConfiguredCode::Unmarked { code, .. } => code.other_datacenters().into(),
        };
        let may_be_default = usize::from(code.other_datacenters()) >= first_default || code.class().is_some();
        let is_own_spared = known.without_copies.contains(&self.control.inner.config.datacenter);
        let default = if may_be_default { default.saturating_sub(is_own_spared.into()) } else { 0 };
        let named = self.control.inner.placement.classes().and_then(|it| Some(it.of(code)?.settings.datacenters.len()));
        let copies = named.filter(|count| *count > 0).unwrap_or(1 + usize::from(code.other_datacenters().max(default)));
        (copies, known.without_copies.clone())
    }

    /// Commits other mirrors for volumes of this datacenter.
    ///
    /// # Errors
    /// The errors of any control command. The call is safe to retry after any error.
    pub async fn set_mirrors(&self, sets: &[MirrorSet]) -> Result<(), ControlError> {
        for volumes in sets.chunks(MIRRORS_IN_COMMAND_MAX) {
            self.control.inner.proposing.commit_repair(Command::SetMirrors { volumes: volumes.to_vec() }).await?;
        }
        Ok(())
    }
}

/// Chooses for each volume the usable node with the fewest mirrors.
///
/// # Errors
/// `Unavailable` when no node is usable.
fn share_out(
    registry: &Registry,
    liveness: &Liveness,
    volumes: impl IntoIterator<Item = VolumeId>,
) -> Result<BTreeMap<NodeId, Vec<VolumeId>>, ControlError> {
    let has_room = |node: NodeId| liveness.free_bytes(node).is_none_or(|free| free >= crate::PLACEMENT_FREE_BYTES_MIN);
    let live = registry.nodes.iter().filter(|node| liveness.is_live(node.id));
    // The only node drains while its successor has not started.
    let do_all_drain = registry.nodes.iter().all(|node| node.draining);
    let usable = live.filter(|node| !node.draining || do_all_drain);
    let is_room_left = usable.clone().any(|node| has_room(node.id));
    let usable = usable.filter(|node| has_room(node.id) || !is_room_left);
    let mut counts: BTreeMap<NodeId, usize> = usable.map(|node| (node.id, 0)).collect();
    for node in registry.mirrors.values() {
        counts.entry(*node).and_modify(|count| *count += 1);
    }
    let mut given: BTreeMap<NodeId, Vec<VolumeId>> = BTreeMap::new();
    for volume in volumes {
        let node = counts.iter().min_by_key(|(node, count)| (**count, **node)).map(|(node, _)| *node);
        let node = node.ok_or_else(|| ControlError::Unavailable { reason: "no node is live".to_owned() })?;
        *counts.entry(node).or_default() += 1;
        given.entry(node).or_default().push(volume);
    }
    Ok(given)
}
