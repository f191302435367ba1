//! The layouts of the volumes that have segments in this datacenter, and the nodes that can store segments.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_topology::{SegmentNodes, Standing};
use meridian_types::{LayoutRecord, NodeId, Timestamp, VolumeId};

use super::Control;
use crate::repair::repair_nodes;
use crate::repair::segments::segment_nodes;
use crate::state::command::{Command, MIRRORS_IN_COMMAND_MAX};
use crate::state::error::ControlError;
use crate::state::layout_rows::{LayoutChange, NodeDisks};

impl Control {
    /// The record of each volume of any datacenter that has or had segments here.
    pub fn all_layouts(&self) -> BTreeMap<VolumeId, Arc<LayoutRecord>> {
        self.inner.proposing.registry().layouts.clone()
    }

    pub fn layouts(&self, volume: VolumeId) -> Option<Arc<LayoutRecord>> {
        self.inner.proposing.registry().layouts.get(&volume).cloned()
    }

    /// Whether the disks of a node of this datacenter are so full that it gets no new volumes.
    pub fn is_short_of_space(&self) -> bool {
        self.segment_nodes().values().any(|it| it.is_member() && it.disks > 0 && it.node.free_bytes == 0)
    }

    /// The nodes as they are now. One that gossip misses counts as `Missed`.
    pub fn segment_nodes(&self) -> SegmentNodes {
        let (registry, placement) = (self.inner.proposing.registry(), &self.inner.placement);
        let standing = |node| if placement.is_live(node) { Standing::Live } else { Standing::Missed };
        segment_nodes(&registry, &repair_nodes(&registry, placement, standing))
    }

    /// Commits the changes. The caller reads the records afterwards to see which of them had an effect.
    ///
    /// # Errors
    /// The errors that any command can return. A retry is safe.
    pub async fn change_layouts(&self, changes: Vec<(VolumeId, LayoutChange)>) -> Result<(), ControlError> {
        for changes in changes.chunks(MIRRORS_IN_COMMAND_MAX) {
            self.inner.proposing.commit_repair(Command::Layouts(changes.to_vec())).await?;
        }
        Ok(())
    }

    /// Commits how many devices of this node get new files, and how many of these have room, unless that is known.
    ///
    /// # Errors
    /// As `change_layouts`.
    pub async fn report_disks(&self, (count, roomy): (u32, u32)) -> Result<(), ControlError> {
        let node: NodeId = self.inner.config.node;
        // A node without a row counts as one disk, and as having only its data directory.
        if self.inner.proposing.registry().disks.get(&node) == Some(&NodeDisks { node, count, roomy }) {
            return Ok(());
        }
        self.inner.proposing.commit_repair(Command::ReportDisks(NodeDisks { node, count, roomy })).await
    }

    /// Asks all nodes of this datacenter to free the deleted bytes of coded volumes, whatever its share.
    ///
    /// # Errors
    /// As `change_layouts`.
    pub async fn request_compaction(&self) -> Result<(), ControlError> {
        self.inner.proposing.commit_repair(Command::Compact { at: self.inner.proposing.stamp().await? }).await
    }

    /// The time of the last `request_compaction`, or zero.
    pub fn compaction_requested(&self) -> Timestamp {
        self.inner.proposing.registry().compaction
    }
}
