//! What the takeover of disks needs to know about the files of this node, and about the other copies of its volumes.

use meridian_types::VolumeId;

use super::Writable;
use crate::state::error::ControlError;
use crate::state::rebuild::RebuildStage;

impl Writable {
    /// See `Takeovers::awaits`. A rebuild assigns volumes without regard to disks, so any node may have their files.
    pub(crate) fn awaits_inherited(&self, volume: VolumeId) -> bool {
        let registry = self.proposing.registry();
        let is_rebuilding = registry.rebuild.is_some_and(|rebuild| rebuild.stage != RebuildStage::Complete);
        let mut others = registry.nodes.iter().map(|node| node.id).filter(|node| *node != self.proposing.node());
        let inheritance = self.files.inheritance();
        // The first node to start is assigned all mirrors, before it knows of the others.
        inheritance.awaits(volume)
            || (is_rebuilding
                && self.files.role(volume).is_none()
                && (inheritance.is_taking_over() || others.any(|node| self.placement.liveness().takes_over(node))))
    }

    /// See `CommittedLengths::committed`.
    pub(crate) async fn known_length(&self, volume: VolumeId) -> Result<u64, ControlError> {
        Ok(self.known.get().ok_or(ControlError::Stopped)?.committed(volume).await)
    }

    /// Fails while a replica may be about to return with the disks of its lost node.
    pub(super) fn check_no_disks_awaited(&self, volume: VolumeId) -> Result<(), ControlError> {
        let registry = self.proposing.registry();
        let is_awaited = |node| self.placement.awaits_disks_of(&registry, node);
        if registry.volume(volume).is_some_and(|record| record.replicas().any(is_awaited)) {
            let reason = "the replacement of its node may still take over its disk".to_owned();
            return Err(ControlError::Adoption { volume, reason });
        }
        Ok(())
    }
}
