//! Drops the volumes that were lost with all their nodes, once no object uses them. No replica is left that could
//! report them as empty, and they would keep their lost nodes in the status for ever.
//!
//! Invariant: such a volume stays, and is shown, while a version or the history of an object has bytes in it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use meridian_index::query;
use meridian_replication::Local;
use meridian_types::PartitionId;
use meridian_workers::{Next, WorkError, Worker};
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(10);
/// A search reads all rows, so the next one waits so many times as long as it took.
const REST_FACTOR: u32 = 50;
/// The volumes whose needles are in memory at once.
const VOLUMES_IN_PASS_MAX: usize = 32;

pub(crate) struct LostVolumes(pub(crate) Arc<Local>);

impl Worker for LostVolumes {
    fn name(&self) -> String {
        "lost volumes".to_owned()
    }

    fn first_pause(&self) -> Option<Duration> {
        Some(INTERVAL)
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let (control, meta, began) = (&self.0.control, &self.0.meta, Instant::now());
        if !control.is_leader() || control.repairs().is_recovery_unchecked() || control.repairs().is_repair_paused() {
            return Ok(Next::After(INTERVAL));
        }
        for lost in control.repairs().volumes_of_lost_nodes().chunks(VOLUMES_IN_PASS_MAX) {
            let (volumes, mut needles, mut used) =
                (Vec::from_iter(lost.iter().map(|it| it.id)), BTreeSet::new(), BTreeSet::new());
            for partition in (0..meta.partition_count()).map(PartitionId) {
                for (volume, keys) in meta.query(partition, query::NeedlesIn { volumes: volumes.clone() }).await? {
                    needles.extend(keys.into_iter().map(|key| (volume, key)));
                }
            }
            // That includes the rows that wait to be reclaimed, which they can't be before the volume is dropped.
            for partition in (0..meta.partition_count()).map(PartitionId) {
                let search = query::SharedOf { needles: needles.clone() };
                used.extend(meta.query(partition, search).await?.into_iter().map(|(volume, _)| volume));
            }
            for volume in lost {
                // Blobs have no rows, and may return with a disk.
                let is_awaited = volume.replicas().any(|node| control.takeovers().awaits_disks_of(node));
                if !used.contains(&volume.id) && !is_awaited {
                    control.repairs().drop_lost_volume(volume).await?;
                    tracing::warn!(volume = %volume.id, "a volume that was lost with its nodes is dropped");
                }
            }
        }
        Ok(Next::After(INTERVAL.max(began.elapsed() * REST_FACTOR)))
    }
}
