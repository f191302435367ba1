//! Rounds of repair for the simulation, which has neither gossip nor a raft group. This module builds the repair
//! planner's input from the rows of the control group, and converts the planner's steps into commands. Production nodes
//! run their rounds in the module `repair`, with the same helper functions.

use std::collections::BTreeMap;

use meridian_index::kv::KvRead;
use meridian_topology::{RepairNode, RepairState, RepairStep, ReplacedFile, RunningCopy};
use meridian_types::{NodeId, Timestamp, VolumeId};

use super::{begin_copy, remove_replica, repair_mirrors, repair_volume};
use crate::placement::codes::Codes;
use crate::state::command::Command;
use crate::state::error::ControlError;
use crate::state::records::VolumeRecord;
use crate::state::registry::Registry;
use crate::state::repair_rows::CopyRecord;

/// A snapshot of the control group's rows, taken for one round.
#[derive(Debug, Clone)]
pub struct RepairRound(Registry);

impl RepairRound {
    /// # Errors
    /// `Damaged` when a row can't be read.
    pub fn new(kv: &dyn KvRead) -> Result<Self, ControlError> {
        let registry = Registry::load(kv).map_err(|error| ControlError::Damaged { reason: error.to_string() })?;
        Ok(Self(registry))
    }

    /// The planner's input, with the nodes in the given states.
    pub fn state(&self, nodes: BTreeMap<NodeId, RepairNode>) -> RepairState {
        let mut state = RepairState::default();
        state.nodes.extend(nodes);
        state
            .volumes
            .extend(self.volumes().iter().filter_map(|record| repair_volume(&self.0, &Codes::unknown(), record)));
        state.mirrors.extend(repair_mirrors(&self.0));
        let copy = |copy: &CopyRecord| RunningCopy { volume: copy.volume, replaces: copy.replaces, to: copy.to };
        state.copies.extend(self.copies().map(copy));
        state.replaced.extend(self.replaced_files());
        state
    }

    /// The command that commits a step; `None` for sealing a volume (closing it for appends), which needs several
    /// commands.
    pub fn command(&self, step: RepairStep, began: Timestamp) -> Option<Command> {
        match step {
            RepairStep::Seal { .. } => None,
            RepairStep::Cancel { volume, to } => Some(Command::CancelCopy { volume, to }),
            RepairStep::MoveMirror { volume, from, to } => {
                Some(Command::MoveMirrors { volumes: vec![volume], from, to })
            }
            RepairStep::Remove { volume, node, primary } => {
                Some(Command::Layouts(vec![remove_replica(&self.0, volume, node, primary)?]))
            }
            RepairStep::Drop { volume, node } => Some(Command::DropFiles { node, volumes: vec![volume] }),
            RepairStep::Copy { volume, replaces, to, primary } => {
                begin_copy(&self.0, volume, began, replaces, to, primary)
            }
        }
    }

    pub fn volumes(&self) -> &[VolumeRecord] {
        &self.0.volumes
    }

    pub fn copies(&self) -> impl Iterator<Item = &CopyRecord> {
        self.0.copies.values()
    }

    /// For each mirror: its volume, the node that holds the mirror, and whether the mirror is complete.
    pub fn mirrors(&self) -> impl Iterator<Item = (VolumeId, NodeId, bool)> {
        let is_whole = |volume| self.0.sealed_mirrors.get(volume) == Some(&true);
        self.0.mirrors.iter().map(move |(volume, node)| (*volume, *node, is_whole(volume)))
    }

    pub fn replaced_files(&self) -> impl Iterator<Item = ReplacedFile> {
        let files = self.0.replaced_files.iter();
        files.map(|file| ReplacedFile {
            volume: file.volume,
            node: file.node,
            whole: file.whole,
            dropped: file.dropped,
        })
    }
}
