//! Checks the partitions against each other after `meridian repair recover`, because some may have gone back in time
//! while the others have not (recovery-frees-nothing). A rename changes two partitions, so an object may have lost both
//! names, or have both. The first gets its old name back. The bytes of the second must outlive either name.
//!
//! Invariant: no needle is reclaimed and no row of a rename is dropped until the result is committed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_index::query;
use meridian_types::{NeedleKey, PartitionId, Planted, Timestamp, VolumeId};
use meridian_workers::WorkError;

use crate::datacenters::Datacenters;

/// How often the leader of the control group looks whether a check is due.
pub(super) const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// The needles of one scan of the rows. Each takes eight bytes of memory.
const NEEDLES_IN_PASS_MAX: u64 = 8 << 20;

impl Datacenters {
    pub(super) async fn check_recovery(self: Arc<Self>) -> Result<(), WorkError> {
        let control = &self.local.control;
        let Some(record) = control.repairs().recovery().filter(|it| !it.is_checked && control.is_leader()) else {
            return Ok(());
        };
        // Every node has done this at its start, unless it failed there or runs an older release.
        Box::pin(self.loss_marks(self.local.own()).after_recovery(&record)).await?;
        // The rows of all renames that a voter was missing are kept (`reclaim-waits-for-voters`). That does not hold
        // for a partition that begins empty.
        let (reclaimed, recovered) = record.between;
        let since = record.complete_until.filter(|time| *time > Timestamp::ZERO).unwrap_or(reclaimed);
        self.renames.complete_renames_of(self.local.own(), Some((since, recovered))).await?;
        let (mut shared, mut pass, mut needles) = (BTreeSet::new(), Vec::new(), 0);
        for volume in control.volumes() {
            // A node that has not reported may have a full volume.
            needles += self.peers.needles(&volume).unwrap_or(volume.sealed_length.unwrap_or(0) >> 10);
            pass.push(volume.id);
            if needles >= NEEDLES_IN_PASS_MAX {
                shared.extend(self.shared_volumes(std::mem::take(&mut pass)).await?);
                needles = 0;
            }
        }
        shared.extend(self.shared_volumes(pass).await?);
        shared.retain(|_| !Planted::RecoveryTrustsChunks.is_enabled());
        tracing::warn!(shared_volumes = shared.len(), "the recovery is checked, and space is reclaimed again");
        Ok(control.repairs().end_recovery(record.incarnation, shared).await?)
    }

    /// Those of `volumes` with a needle that two partitions refer to.
    async fn shared_volumes(&self, volumes: Vec<VolumeId>) -> Result<Vec<VolumeId>, WorkError> {
        let mut used = BTreeMap::<VolumeId, Vec<NeedleKey>>::new();
        for partition in (0..self.local.meta.partition_count()).map(PartitionId) {
            for (volume, mut keys) in
                self.local.meta.query(partition, query::NeedlesIn { volumes: volumes.clone() }).await?
            {
                keys.sort_unstable();
                keys.dedup();
                used.entry(volume).or_default().extend(keys);
            }
        }
        used.retain(|_, keys| {
            keys.sort_unstable();
            keys.windows(2).any(|pair| pair[0] == pair[1])
        });
        Ok(used.into_keys().collect())
    }
}
