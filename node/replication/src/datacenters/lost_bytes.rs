//! Decides which chunks are lost with a datacenter, or with the disks of this one. Forgetting, removing and rebuilding
//! all search for the versions that have such a chunk (`forgetting`).
//!
//! A datacenter holds more than its own volumes. It may have the only mirror of a volume whose datacenter was forgotten
//! earlier. So the volumes of all forgotten datacenters are always checked too.
//!
//! Invariants: a chunk counts as lost only after every surviving datacenter has reported its mirrors (`one-adopter`); a
//! chunk that was written after a rebuild began never counts as lost.

use std::collections::BTreeMap;

use meridian_index::{DatacenterState, LostBytes, query};
use meridian_types::{DatacenterId, PartitionId, VolumeId};

use crate::datacenters::Datacenters;
use crate::error::ReplicationError;
use crate::peers::REPORT_DEADLINE;

impl Datacenters {
    /// The bytes that are lost without `datacenter`. `lengths` are the surviving lengths of its own volumes.
    pub(crate) async fn lost_with(
        &self,
        name: &str,
        datacenter: DatacenterId,
        lengths: &BTreeMap<VolumeId, u64>,
    ) -> Result<LostBytes, ReplicationError> {
        self.layouts.catch_up(Some(datacenter)).await.map_err(|reason| Self::conflict(name, reason))?;
        let mut lost = self.lost_inheritance(name, Some(datacenter)).await?;
        lost.add(datacenter, None, lengths.clone().into_iter().chain(self.tiered_lengths(datacenter)));
        Ok(lost)
    }

    /// The bytes that were lost with the disks of this datacenter. Call this during a rebuild, after the volumes have
    /// been registered again.
    pub(crate) async fn lost_with_disks(&self, name: &str) -> Result<LostBytes, ReplicationError> {
        let control = &self.local.control;
        let first_new =
            control.repairs().rebuild().and_then(|record| control.repairs().first_key_since(record.incarnation));
        let first_new = first_new.ok_or_else(|| Self::conflict(name, "it is not being rebuilt"))?;
        let mut lost = self.lost_inheritance(name, None).await?;
        let lengths = control.volumes().into_iter().map(|record| (record.id, record.sealed_length.unwrap_or(u64::MAX)));
        lost.add(self.local.own(), Some(first_new), lengths);
        Ok(lost)
    }

    /// What is left of the volumes of forgotten datacenters, not counting the mirrors in `gone`.
    async fn lost_inheritance(&self, name: &str, gone: Option<DatacenterId>) -> Result<LostBytes, ReplicationError> {
        let mut lost = LostBytes::default();
        for owner in self.forgotten_datacenters().await?.into_iter().filter(|owner| Some(*owner) != gone) {
            let (survivors, reasons) = self.peers.survivors_without(owner, gone).await;
            if let Some((silent, reason)) = reasons.into_iter().next() {
                return Err(Self::conflict(name, format!("{} does not respond: {reason}", self.peers.name_of(silent))));
            }
            lost.add(owner, None, survivors.volume_lengths().into_iter().chain(self.tiered_lengths(owner)));
        }
        Ok(lost)
    }

    /// Whether a version has bytes in a volume of a forgotten datacenter that no running node can read. Unless it finds
    /// one, this reads all rows. It gives nothing up, so it does not wait for failed disks.
    ///
    /// # Errors
    /// A partition can't be read.
    pub async fn lacks_inherited_bytes(&self) -> Result<bool, ReplicationError> {
        let owners = self.forgotten_datacenters().await?;
        if owners.is_empty() {
            return Ok(false);
        }
        let census = self.reporter.reachable_files(REPORT_DEADLINE).await.unwrap_or_default();
        let mut lost = LostBytes::default();
        for owner in owners {
            lost.add(owner, None, census.readable_of(owner).chain(self.tiered_lengths(owner)));
        }
        let mut after = None;
        loop {
            let (found, next) = self.search_page(&lost, after.as_ref()).await?;
            if !found.is_empty() || next.is_none() {
                return Ok(!found.is_empty());
            }
            after = next;
        }
    }

    /// The bytes in a remote remain without any mirror (forget-reads-layouts).
    fn tiered_lengths(&self, owner: DatacenterId) -> impl Iterator<Item = (VolumeId, u64)> {
        self.layouts.tiered_of(owner).into_iter().map(|(volume, coding, _)| (volume, coding.length))
    }

    pub(crate) async fn forgotten_datacenters(&self) -> Result<Vec<DatacenterId>, ReplicationError> {
        let rows = self.local.query(PartitionId::CATALOG, "read a partition", query::Datacenters {}).await?;
        Ok(rows.into_iter().filter(|row| row.state == DatacenterState::Forgotten).map(|row| row.id).collect())
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::NeedleKey;

    use super::*;

    #[test]
    fn only_old_chunks_beyond_the_surviving_length_are_lost() {
        let [rebuilt, forgotten, member] = [1, 2, 3].map(|id| DatacenterId::new(id).unwrap());
        let volume = |counter, owner| VolumeId::new(counter, owner).unwrap();
        let mut lost = LostBytes::default();
        lost.add(rebuilt, Some(NeedleKey(1000)), [(volume(1, rebuilt), 500)]);
        lost.add(forgotten, None, [(volume(1, forgotten), 70)]);
        assert!(!lost.is_lost(volume(1, rebuilt), NeedleKey(5), 500));
        assert!(lost.is_lost(volume(1, rebuilt), NeedleKey(6), 501));
        assert!(lost.is_lost(volume(2, rebuilt), NeedleKey(999), 100), "the volume had no mirror");
        assert!(!lost.is_lost(volume(3, rebuilt), NeedleKey(1000), 100), "the volume was created after the loss");
        assert!(lost.is_lost(volume(1, forgotten), NeedleKey(2000), 71));
        assert!(!lost.is_lost(volume(1, member), NeedleKey(5), 100));
    }
}
