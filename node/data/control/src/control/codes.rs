//! The replica codes of new bytes and of existing volumes, and whether the cluster can meet a code.

use meridian_topology::check_fit;
use meridian_types::{DatacenterId, DatacenterName, ReplicaCode, VolumeId, WriteCode};

use super::Control;
use crate::placement::codes::Codes;
use crate::state::cluster_map::NodeState;
use crate::state::command::{Command, MIRRORS_IN_COMMAND_MAX, RaisedCode};
use crate::state::error::ControlError;
use crate::state::records::VolumeRecord;

impl Control {
    /// What decides the replica codes now.
    pub fn codes(&self) -> Codes {
        self.inner.placement.codes(&self.inner.proposing.registry())
    }

    /// The replica code of the buckets that have none of their own.
    pub fn default_code(&self) -> ReplicaCode {
        self.codes().for_write(None, None).code
    }

    /// The code that a volume should have now. Its record and its files keep the one that it was created with.
    pub fn wanted_code(&self, record: &VolumeRecord) -> ReplicaCode {
        self.codes().wanted(record).code
    }

    pub fn follows_auto(&self, record: &VolumeRecord) -> bool {
        self.codes().follows_auto(record)
    }

    /// Whether a write with `code` may refer to bytes in a volume, as if it had stored them. False if unknown.
    pub async fn has_code(&self, volume: VolumeId, code: WriteCode) -> bool {
        let is_alike = |record: VolumeRecord| match code.is_default {
            true => {
                let has_mirrors = record.code.other_datacenters() == code.other_datacenters();
                has_mirrors && record.code.class() == code.code.class() && self.codes().follows_default(&record)
            }
            false => record.code == code.code && !self.codes().follows_default(&record),
        };
        self.has_volume(volume).await.is_ok() && self.volume(volume).is_some_and(is_alike)
    }

    /// Checks that a replica code can be met with this datacenter's registered nodes and the other datacenters. All of
    /// them are assumed to be live (code-fits-machines).
    ///
    /// # Errors
    /// `Placement` says what is missing.
    pub fn check_code(&self, code: ReplicaCode) -> Result<(), ControlError> {
        Ok(self.inner.placement.check(&self.inner.proposing.registry(), code)?)
    }

    /// Checks that a datacenter has the racks and nodes for a code, if its cluster map is known here.
    ///
    /// # Errors
    /// `Placement` says what is missing.
    pub fn check_code_in(
        &self,
        code: ReplicaCode,
        id: DatacenterId,
        name: &DatacenterName,
    ) -> Result<(), ControlError> {
        let registry = self.inner.proposing.registry();
        let Some(map) = registry.maps.get(&id) else { return Ok(()) };
        let members = map.nodes.iter().filter(|node| node.state == NodeState::Member);
        Ok(check_fit(code, (id, name), members.map(|node| node.addresses.info.rack.as_str()))?)
    }

    /// Commits that these volumes need more copies. Repair then makes them.
    ///
    /// # Errors
    /// The errors of any control command. The call is safe to retry after any error.
    pub async fn raise_codes(&self, raised: &[RaisedCode]) -> Result<(), ControlError> {
        for volumes in raised.chunks(MIRRORS_IN_COMMAND_MAX) {
            self.inner.proposing.commit_repair(Command::RaiseCodes(volumes.to_vec())).await?;
        }
        Ok(())
    }
}
