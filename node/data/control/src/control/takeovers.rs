//! Registers the files that this node has inherited with the disks of a former node.
//!
//! Invariant: a file takes the place of another copy by the commands of repair, so that copy is deleted only when this
//! one is complete.

use meridian_topology::{RepairState, RepairStep, Standing, plan_takeover};
use meridian_types::{NodeId, Segment, VolumeId};
use meridian_volume::{SegmentName, VolumeStatus};

use super::Control;
use crate::repair::takeover::{
    MirroredVolume, Verdict, is_adopted, is_orphan, judge_mirror, judge_replica, judge_segment, may_extend,
};
use crate::repair::{begin_copy, repair_nodes, repair_volume};
use crate::state::command::Command;
use crate::state::error::ControlError;
use crate::state::layout_rows::LayoutChange;
use crate::state::records::{VolumeRecord, VolumeState};

/// The takeover of the data disks of lost nodes.
pub struct Takeovers<'c> {
    control: &'c Control,
}

impl Control {
    pub fn takeovers(&self) -> Takeovers<'_> {
        Takeovers { control: self }
    }
}

impl Takeovers<'_> {
    /// Whether a node has reported disks beside its data directory.
    pub fn had_data_disks(&self, node: NodeId) -> bool {
        self.control.inner.proposing.registry().disks.contains_key(&node)
    }

    /// Whether a lost node had data disks, and its data has not all been restored.
    pub fn has_lost_disks(&self) -> bool {
        let registry = self.control.inner.proposing.registry();
        registry.nodes.iter().any(|node| registry.lost_nodes.contains(&node.id) && self.had_data_disks(node.id))
    }

    /// Whether repair waits for the data disks of a lost node.
    pub fn awaits_disks_of(&self, node: NodeId) -> bool {
        self.control.inner.placement.awaits_disks_of(&self.control.inner.proposing.registry(), node)
    }

    /// Whether this node should not fetch a volume yet, because an inherited file may have its bytes.
    pub fn awaits(&self, volume: VolumeId) -> bool {
        self.control.inner.writable.awaits_inherited(volume)
    }

    /// Whether the files of a volume may have different histories, because it was registered again.
    pub fn may_differ(&self, volume: VolumeId) -> bool {
        self.control.volume(volume).is_some_and(|record| is_adopted(&record))
    }

    /// Whether another copy must respond before an inherited replica is used. That copy may have later deletes, or be
    /// the only proof of the volume's history.
    pub fn needs_other_copy(&self, volume: VolumeId) -> bool {
        let registry = self.control.inner.proposing.registry();
        registry.volume(volume).is_some_and(|record| {
            !is_orphan(&registry, record, self.control.node()) || (is_adopted(record) && !record.mirrors.is_empty())
        })
    }

    pub fn judge_replica(&self, file: &VolumeStatus) -> Verdict {
        judge_replica(&self.control.inner.proposing.registry(), self.control.node(), file)
    }

    pub fn judge_mirror(&self, file: &VolumeStatus, seen: MirroredVolume) -> Verdict {
        judge_mirror(&self.control.inner.proposing.registry(), self.control.node(), file, seen)
    }

    pub fn judge_segment(&self, name: SegmentName) -> Verdict {
        let inner = &self.control.inner;
        let nodes = self.control.segment_nodes();
        let codes = self.control.codes();
        judge_segment(&inner.proposing.registry(), &codes, inner.config.datacenter, inner.config.node, &nodes, name)
    }

    /// The length and the hash of a segment.
    pub fn segment(&self, name: SegmentName) -> Option<Segment> {
        let record = self.control.layouts(name.volume)?;
        record.layout(name.layout)?.layout.coding.as_ref()?.segments.get(usize::from(name.index)).copied()
    }

    /// Seals the volume of a verified file if no other node can, and makes this node a holder or the target of a copy.
    /// After `Take`, the file is to be installed. `incomplete` are the holders that have no complete file.
    ///
    /// # Errors
    /// The errors of any control command. The call is safe to retry after any error.
    pub async fn claim_replica(&self, file: &VolumeStatus, incomplete: &[NodeId]) -> Result<Verdict, ControlError> {
        let inner = &self.control.inner;
        let node = inner.config.node;
        let volume = file.header.volume;
        let registry = inner.proposing.current_registry().await?;
        let verdict = judge_replica(&registry, node, file);
        let Some(record) = registry.volume(volume).filter(|_| verdict == Verdict::Take).cloned() else {
            return Ok(verdict);
        };
        let other_target = registry.copies.get(&volume).map(|copy| copy.to).filter(|to| *to != node);
        let is_short = record.sealed_length.is_some_and(|length| length < file.durable);
        let extends = is_short && may_extend(&registry, &record, node);
        drop(registry);
        if let Some(to) = other_target.filter(|_| !record.is_on(node)) {
            if inner.config.liveness.takes_over(to) {
                return Ok(Verdict::Wait("another node is taking over a file of its volume"));
            }
            inner.proposing.commit_repair(Command::CancelCopy { volume, to }).await?;
        }
        if record.sealed_length.is_none() {
            self.seal(&record, file.durable).await?;
        } else if extends {
            inner.proposing.commit_repair(Command::ExtendVolume { volume, node, length: file.durable }).await?;
        }
        if !self.has_place(file) {
            match self.plan_copy(file, incomplete) {
                Ok(command) => inner.proposing.commit_repair(command).await?,
                Err(verdict) => return Ok(verdict),
            }
        }
        let record = self.control.volume(volume).ok_or(ControlError::NoSuchVolume { volume })?;
        let keeps_all = record.sealed_length >= Some(file.committed) || is_adopted(&record);
        Ok(if keeps_all && self.has_place(file) { Verdict::Take } else { Verdict::Wait("its volume has changed") })
    }

    fn has_place(&self, file: &VolumeStatus) -> bool {
        let registry = self.control.inner.proposing.registry();
        let node = self.control.node();
        registry.volume(file.header.volume).is_some_and(|record| record.is_on(node))
            || registry.copies.get(&file.header.volume).is_some_and(|copy| copy.to == node)
    }

    /// A file that is shorter than a mirror went back in time, and fetches the rest (seal-keeps-acknowledged).
    async fn seal(&self, record: &VolumeRecord, length: u64) -> Result<(), ControlError> {
        let inner = &self.control.inner;
        let volume = record.id;
        let mut epoch = record.epoch;
        if record.state == VolumeState::Open {
            epoch = inner.proposing.propose_volume(Command::BeginSeal { volume, epoch }).await?.epoch;
        }
        let length = length.max(inner.writable.known_length(volume).await?);
        inner.proposing.propose_volume(Command::FinishSeal { volume, epoch, length }).await.map(drop)
    }

    /// The command that begins the copy, or the verdict on a file for which its volume has no place.
    fn plan_copy(&self, file: &VolumeStatus, incomplete: &[NodeId]) -> Result<Command, Verdict> {
        let inner = &self.control.inner;
        let registry = inner.proposing.registry();
        let volume = file.header.volume;
        let changed = Verdict::Wait("its volume has changed");
        let record = registry.volume(volume).ok_or(changed)?;
        let planned = repair_volume(&registry, &inner.placement.codes(&registry), record).ok_or(changed)?;
        let standing = |node| if inner.placement.is_live(node) { Standing::Live } else { Standing::Missed };
        let state = RepairState {
            nodes: repair_nodes(&registry, &inner.placement, standing),
            stranded: incomplete.iter().map(|node| (volume, *node)).collect(),
            ..RepairState::default()
        };
        match plan_takeover(&state, &planned, inner.config.node, file.damaged.is_empty()) {
            Some(RepairStep::Copy { replaces, to, primary, .. }) => {
                begin_copy(&registry, volume, inner.proposing.clock().wall(), replaces, to, primary).ok_or(changed)
            }
            _ if planned.replicas.iter().all(|node| inner.placement.is_live(*node)) => Err(Verdict::Discard),
            _ => Err(Verdict::Wait("a replica of its volume does not respond")),
        }
    }

    /// Assigns a mirror to this node. After `Take`, the file is to be installed.
    ///
    /// # Errors
    /// As `claim_replica`.
    pub async fn claim_mirror(&self, volume: VolumeId) -> Result<Verdict, ControlError> {
        let to = self.control.node();
        let holder = || self.control.mirroring().mirror_node(volume);
        if let Some(from) = holder().filter(|from| *from != to) {
            self.control
                .inner
                .proposing
                .commit_repair(Command::MoveMirrors { volumes: vec![volume], from, to })
                .await?;
        }
        Ok(if holder().is_none_or(|node| node == to) { Verdict::Take } else { Verdict::Wait("its mirror has moved") })
    }

    /// Assigns a segment to this node, which has installed it.
    ///
    /// # Errors
    /// As `claim_replica`.
    pub async fn claim_segment(&self, name: SegmentName) -> Result<(), ControlError> {
        let SegmentName { volume, layout: id, index } = name;
        let node = self.control.node();
        let holder = self.control.layouts(volume).and_then(|record| Some(record.layout(id)?.place(index)?.node));
        let moved = holder.filter(|from| *from != node).map(|from| LayoutChange::Move { id, index, from, to: node });
        // The worker `segments` reports that it is complete.
        self.control.change_layouts(moved.map(|change| (volume, change)).into_iter().collect()).await
    }
}
