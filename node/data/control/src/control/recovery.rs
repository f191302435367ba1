//! The state of repair and of freed space, and the rebuild of a datacenter that has lost all of its disks.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_types::VolumeId;
use meridian_types::{Incarnation, NeedleKey, NodeId};

use super::Control;
use crate::state::command::{Command, MIRRORS_IN_COMMAND_MAX, Refusal, Response};
use crate::state::error::{ControlError, unexpected_response};
use crate::state::group_restart::RecoveryRecord;
use crate::state::kept_volumes::KeptVolume;
use crate::state::rebuild::{RebuildRecord, RebuildStage};
use crate::state::records::{VolumeRecord, VolumeState};
use crate::state::repair_rows::{CopyRecord, RepairSettings, ReplacedFile};

/// The committed state of repair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepairView {
    pub paused: bool,
    pub copies: Vec<CopyRecord>,
    /// Files that are kept until their replacement is complete, or that wait to be deleted.
    pub replaced_files: usize,
    /// The number of mirrors of sealed volumes that are complete on their node.
    pub mirrors_whole: usize,
    pub mirrors_fetched_again: usize,
}

/// This node's progress in freeing the space of deleted data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpaceView {
    /// Bytes freed since the node started.
    pub freed_bytes: u64,
    /// The file system can't free a part of a file.
    pub has_no_holes: bool,
}

/// The repair of volumes, and the recovery after the loss of nodes or disks.
pub struct Repairs<'c> {
    control: &'c Control,
}

impl Control {
    pub fn repairs(&self) -> Repairs<'_> {
        Repairs { control: self }
    }
}

impl Repairs<'_> {
    pub fn is_repair_paused(&self) -> bool {
        self.control.inner.proposing.registry().repair.paused
    }

    /// The committed state of repair: running copies, replaced files and mirrors of sealed volumes.
    pub fn repair(&self) -> RepairView {
        let registry = self.control.inner.proposing.registry();
        let spares = self.control.mirroring().last_mirrors();
        RepairView {
            paused: registry.repair.paused,
            copies: registry.copies.values().cloned().collect(),
            replaced_files: registry
                .replaced_files
                .iter()
                .filter(|it| it.dropped || !spares.contains(&it.volume))
                .count(),
            mirrors_whole: registry.sealed_mirrors.values().filter(|whole| **whole).count(),
            mirrors_fetched_again: registry.sealed_mirrors.values().filter(|whole| !**whole).count(),
        }
    }

    /// While repair is paused, no copy begins and no space is freed. Mirrors of growing volumes are still reassigned.
    ///
    /// # Errors
    /// The errors that any command can return. A retry is always safe.
    pub async fn pause_repair(&self, paused: bool) -> Result<(), ControlError> {
        self.control.inner.proposing.commit_repair(Command::SetRepair(RepairSettings { paused })).await
    }

    /// Declares a node lost. The caller has checked that it is not running. Its data is repaired from other copies.
    ///
    /// # Errors
    /// `NoSuchNode`, and the errors that any command can return. A retry is always safe.
    pub async fn lose_node(&self, node: NodeId) -> Result<(), ControlError> {
        match self.control.inner.proposing.propose(Command::LoseNode { node }).await? {
            Response::RepairCommitted => Ok(()),
            Response::Refused(Refusal::NoSuchNode(node)) => Err(ControlError::NoSuchNode { node }),
            other => Err(unexpected_response(other)),
        }
    }

    pub fn space(&self) -> SpaceView {
        let space = &self.control.inner.space;
        SpaceView { freed_bytes: space.freed_bytes(), has_no_holes: space.has_no_holes() }
    }

    /// The old files of volumes and mirrors that have moved to another node, according to the committed rows.
    pub fn replaced_files(&self) -> Vec<ReplacedFile> {
        self.control.inner.proposing.registry().replaced_files.clone()
    }

    /// The sealed volumes whose replicas were all on nodes that are declared lost, and that have neither a mirror nor
    /// a layout. A filling mirror does not count, because it can never be completed.
    pub fn volumes_of_lost_nodes(&self) -> Vec<VolumeRecord> {
        let registry = self.control.inner.proposing.registry();
        let is_lost = |it: &&VolumeRecord| {
            let has_copy = !it.mirrors.is_empty() || registry.layouts.contains_key(&it.id);
            it.state == VolumeState::Sealed
                && !has_copy
                && it.replicas().all(|node| registry.lost_nodes.contains(&node))
        };
        if registry.lost_nodes.is_empty() {
            return Vec::new();
        }
        registry.volumes.iter().filter(is_lost).cloned().collect()
    }

    /// Drops one of `volumes_of_lost_nodes`, which no object uses any more.
    ///
    /// # Errors
    /// The errors that any command can return. A retry is always safe.
    pub async fn drop_lost_volume(&self, volume: &VolumeRecord) -> Result<(), ControlError> {
        // A copy that began before the last source was lost never ends, and would prevent the drop.
        let copy = self.control.inner.proposing.registry().copies.get(&volume.id).map(|it| it.to);
        if let Some(to) = copy {
            self.control.inner.proposing.commit_repair(Command::CancelCopy { volume: volume.id, to }).await?;
        }
        for node in volume.replicas().collect::<Vec<_>>() {
            self.control.inner.proposing.commit_repair(Command::ReportEmpty { node, volumes: vec![volume.id] }).await?;
        }
        Ok(())
    }

    /// The last recovery of the raft groups. `None` if there was none.
    pub fn recovery(&self) -> Option<Arc<RecoveryRecord>> {
        self.control.inner.proposing.registry().recovery.clone()
    }

    /// Whether rows may share bytes without saying so, because a recovery was not checked yet.
    pub fn is_recovery_unchecked(&self) -> bool {
        self.recovery().is_some_and(|record| !record.is_checked)
    }

    /// Commits the result of the check after a recovery.
    ///
    /// # Errors
    /// The errors that any command can return. A retry is always safe.
    pub async fn end_recovery(
        &self,
        incarnation: Incarnation,
        shared_volumes: BTreeSet<VolumeId>,
    ) -> Result<(), ControlError> {
        self.control.inner.proposing.commit_repair(Command::EndRecovery { incarnation, shared_volumes }).await
    }

    /// The record of this datacenter's most recent rebuild. `None` if the datacenter never lost all of its disks.
    pub fn rebuild(&self) -> Option<RebuildRecord> {
        self.control.inner.proposing.registry().rebuild
    }

    /// Registers the volumes that other datacenters mirror, and distributes them over the nodes. The nodes fetch the
    /// bytes from the mirrors. Call this with the mirrors of all other datacenters, before `advance_rebuild`.
    ///
    /// # Errors
    /// `Placement` when too few nodes are running to meet a replica code, and the errors of any control command. The
    /// call is safe to retry after any error.
    pub async fn adopt_volumes(&self, kept: &[KeptVolume]) -> Result<(), ControlError> {
        let placement = &self.control.inner.placement;
        let members = placement.datacenters().all.clone();
        for kept in kept.chunks(MIRRORS_IN_COMMAND_MAX) {
            let codes: Vec<_> = kept.iter().map(|kept| kept.code).collect();
            let sets = placement.share_out(&self.control.inner.proposing.registry(), &codes)?;
            let records = kept.iter().zip(sets);
            let records = records.map(|(kept, set)| kept.record(&members, set.primary, set.secondaries));
            self.control.inner.proposing.commit_repair(Command::AdoptVolumes { volumes: records.collect() }).await?;
        }
        Ok(())
    }

    /// Gives up the bytes of an adopted volume from `length` on, because no file has them any more.
    ///
    /// # Errors
    /// The errors of any control command.
    pub async fn shorten_volume(&self, volume: VolumeId, length: u64) -> Result<(), ControlError> {
        let length = length.max(meridian_volume::VOLUME_HEADER_SIZE);
        self.control.inner.proposing.commit_repair(Command::ShortenVolume { volume, length }).await.map(drop)
    }

    /// Advances the rebuild to stage `to`; a lower stage changes nothing.
    ///
    /// # Errors
    /// The errors of any control command. The call is safe to retry after any error.
    pub async fn advance_rebuild(&self, to: RebuildStage) -> Result<(), ControlError> {
        let Some(RebuildRecord { incarnation, .. }) = self.rebuild() else { return Ok(()) };
        match self.control.inner.proposing.propose(Command::AdvanceRebuild { incarnation, to }).await? {
            Response::RepairCommitted | Response::Refused(Refusal::StalePlan) => Ok(()),
            other => Err(unexpected_response(other)),
        }
    }

    /// A needle key that separates the needles written since the datacenter's last loss or restore of disks from all
    /// earlier needles, whose keys are lower. Zero if there was no such event. `None` if this node's registry does not
    /// include the beginning of `incarnation` yet.
    pub fn first_key_since(&self, incarnation: Incarnation) -> Option<NeedleKey> {
        self.control.inner.proposing.registry().first_key_since(incarnation)
    }
}
