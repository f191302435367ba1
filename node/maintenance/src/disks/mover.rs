//! Moves volumes between the disks of this node, one at a time, to drain and to balance them.
//!
//! Invariants: nothing moves while repair is paused. A volume that can't move does not hold up the others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_types::{DiskId, VolumeId};
use meridian_volume::VolumeError;
use meridian_workers::Health;
use tokio::time::{Instant, sleep};

use super::Disks;

/// How often the worker looks for work.
const INTERVAL: Duration = Duration::from_secs(3);
/// The time before a failed move is tried again.
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// After each step, clients have the disks for as long as the step took, up to this limit.
const PAUSE_MAX: Duration = Duration::from_secs(1);

pub(super) async fn run(disks: Arc<Disks>, health: Health) {
    let mut failed = BTreeMap::<VolumeId, (Instant, String)>::new();
    loop {
        failed.retain(|_, (at, _)| at.elapsed() < RETRY_AFTER);
        let classes = disks.local.meta.classes().unwrap_or_default();
        let disk_types = classes.0.iter().filter_map(|class| Some((class.id(), class.settings.disk_type.clone()?)));
        let misplaced = disks.volumes.data_disks().set_disk_types(disk_types.collect());
        let has_several = disks.volumes.data_disks().probed_disks().len() > 1;
        let next =
            has_several.then(|| disks.volumes.data_disks().next_move(|volume| !failed.contains_key(&volume))).flatten();
        let is_paused = next.is_some() && disks.local.control.repairs().is_repair_paused();
        let is_draining =
            || disks.volumes.data_disks().disks().iter().any(|disk| disk.drain.is_some() && disk.volumes > 0);
        *disks.problem.lock() = match failed.first_key_value() {
            _ if is_paused => Some("repair is paused; see `meridian repair resume`".to_owned()),
            Some((volume, (_, error))) => Some(format!("volume {volume} can't be moved: {error}")),
            None if has_several && next.is_none() && is_draining() => {
                Some("the other disks have no room; add a disk, or drain the node".to_owned())
            }
            None if misplaced > 0 && next.is_none() => {
                Some(format!("{misplaced} volumes find no room on the type of disks of their class; add such a disk"))
            }
            None => None,
        };
        let Some((volume, to)) = next.filter(|_| !is_paused) else {
            if failed.is_empty() {
                health.succeeded();
            }
            sleep(INTERVAL).await;
            continue;
        };
        if let Err(error) = move_one(&disks, volume, to).await
            && disks.volumes.role(volume).is_some()
        {
            tracing::warn!(%volume, %error, "a volume was not moved to another disk");
            health.failed(&error);
            failed.insert(volume, (Instant::now(), error.to_string()));
        }
    }
}

async fn move_one(disks: &Disks, volume: VolumeId, to: DiskId) -> Result<(), VolumeError> {
    let mut running = disks.volumes.data_disks().move_to(volume, to).await?;
    while !disks.local.control.repairs().is_repair_paused() {
        let began = Instant::now();
        let Some((next, _)) = running.step().await? else {
            tracing::info!(%volume, "a volume has moved to another disk");
            break;
        };
        running = next;
        sleep(began.elapsed().min(PAUSE_MAX)).await;
    }
    Ok(())
}
