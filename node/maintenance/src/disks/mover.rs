//! Moves volumes between the disks of this node, one at a time, to drain and to balance them. It also makes and removes
//! the twins of volumes.
//!
//! Invariants: nothing moves while repair is paused. A volume that can't move does not hold up the others, even if
//! a disk hangs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_topology::DiskStep;
use meridian_types::VolumeId;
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
            has_several.then(|| disks.volumes.data_disks().next_step(|volume| !failed.contains_key(&volume))).flatten();
        let is_paused = next.is_some() && disks.local.control.repairs().is_repair_paused();
        let is_draining =
            || disks.volumes.data_disks().disks().iter().any(|disk| disk.drain.is_some() && disk.volumes > 0);
        let exposed = if next.is_none() { disks.volumes.twins().count_on_one_drive() } else { 0 };
        *disks.problem.lock() = match failed.first_key_value() {
            _ if is_paused => Some("repair is paused; see `meridian repair resume`".to_owned()),
            Some((volume, (_, error))) => Some(format!("volume {volume} can't be moved: {error}")),
            None if has_several && next.is_none() && is_draining() => {
                Some("the other disks have no room; add a disk, or drain the node".to_owned())
            }
            None if exposed > 0 => Some("no second drive works and has room; add a disk".to_owned()),
            None if misplaced > 0 && next.is_none() => {
                Some(format!("{misplaced} volumes find no room on the type of disks of their class; add such a disk"))
            }
            None => None,
        };
        let Some(step) = next.filter(|_| !is_paused) else {
            if failed.is_empty() {
                health.succeeded();
            }
            sleep(INTERVAL).await;
            continue;
        };
        let volume = step.volume();
        let outcome = tokio::select! {
            biased;
            outcome = take(&disks, step) => outcome,
            () = one_of_its_disks_fails(&disks, step) => {
                Err(VolumeError::DiskRefused("a disk has failed meanwhile".to_owned()))
            }
        };
        if let Err(error) = outcome
            && disks.volumes.role(volume).is_some()
        {
            tracing::warn!(%volume, %error, "a volume was not moved to another disk");
            health.failed(&error);
            failed.insert(volume, (Instant::now(), error.to_string()));
        }
    }
}

async fn one_of_its_disks_fails(disks: &Disks, step: DiskStep) {
    let mut used = disks.volumes.data_disks().disks_of(step.volume());
    if let DiskStep::Move { to, .. } | DiskStep::Copy { to, .. } = step {
        used.push(to);
    }
    loop {
        sleep(INTERVAL).await;
        let working = disks.volumes.data_disks().probed_disks();
        if used.iter().any(|disk| !working.contains(disk)) {
            return;
        }
    }
}

async fn take(disks: &Disks, step: DiskStep) -> Result<(), VolumeError> {
    let mut running = match step {
        DiskStep::Move { volume, from, to } => disks.volumes.data_disks().copy_to(volume, to, Some(from)).await?,
        DiskStep::Copy { volume, to } => disks.volumes.data_disks().copy_to(volume, to, None).await?,
        DiskStep::Drop { volume, from } => return disks.volumes.twins().drop_copy(volume, from).await,
    };
    while !disks.local.control.repairs().is_repair_paused() {
        let began = Instant::now();
        let Some((next, _)) = running.step().await? else {
            tracing::info!(?step, "a volume has reached another disk");
            break;
        };
        running = next;
        sleep(began.elapsed().min(PAUSE_MAX)).await;
    }
    Ok(())
}
