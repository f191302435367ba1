//! Finds what the removal of a disk of this node costs, and refuses a loss that is not accepted (`commands-ask-first`).

use std::sync::Arc;

use meridian_admin_api::{DiskAction, Holder, NodeDisks, ask_first};
use meridian_env::Drives;
use meridian_replication::in_words;
use meridian_types::{CodeChoice, DiskId};
use meridian_volume::DiskStatus;

use super::Disks;

#[derive(Default)]
pub(super) struct Cost {
    losses: Vec<String>,
    no_longer_survives: Vec<String>,
}

impl Cost {
    pub(super) fn added_to(self, node: NodeDisks) -> NodeDisks {
        NodeDisks { losses: self.losses, no_longer_survives: self.no_longer_survives, ..node }
    }
}

impl Disks {
    /// An action that removes nothing costs nothing. A dry run reports losses instead of refusing them.
    pub(super) async fn check_removal(&self, id: DiskId, action: DiskAction, is_trial: bool) -> Result<Cost, String> {
        let disks = self.volumes.data_disks().disks();
        let has_failed = disks.iter().any(|disk| disk.id == id && disk.failure.is_some());
        let stays = |disk: &DiskStatus| disk.id != id && disk.failure.is_none() && disk.drain.is_none();
        let drives_after = drive_count(disks.iter().filter(|disk| stays(disk)));
        let losses = match action {
            DiskAction::RemoveLost | DiskAction::ForceLost if has_failed => self.losses_with_failed_disks().await?,
            DiskAction::RemoveLost | DiskAction::ForceLost => return Err("it works; remove it without --lost".into()),
            DiskAction::Remove if has_failed => {
                return Err("it has failed; add it again, or give up its files with --lost".into());
            }
            DiskAction::Remove if is_trial && drives_after == 0 => {
                return Err("no other disk of this node can take its files; add one, or drain the node".into());
            }
            DiskAction::Remove => Vec::new(),
            _ if is_trial => return Err("only a removal has a dry run".into()),
            _ => return Ok(Cost::default()),
        };
        if !is_trial {
            ask_first(Holder::Disk, &losses, action == DiskAction::ForceLost).map_err(in_words)?;
        }
        let drives_before = drive_count(disks.iter().filter(|disk| disk.id == id || stays(disk)));
        let no_longer_survives = self.local.control.no_longer_survived_with_disks(drives_before, drives_after);
        Ok(Cost { losses, no_longer_survives })
    }

    /// The order matters: the volumes of a disk count as present until it has failed and they have been closed.
    async fn losses_with_failed_disks(&self) -> Result<Vec<String>, String> {
        let volumes = Arc::clone(&self.volumes);
        let closed = meridian_env::spawn_blocking(move || volumes.data_disks().close_failed_disks()).await;
        closed.map_err(in_words)?.map_err(in_words)?;
        let mut losses = Vec::new();
        let missing = self.missing_volumes();
        if let Some(first) = missing.first() {
            losses.push(format!("{} volumes that are not rebuilt yet, such as {first}", missing.len()));
        }
        if self.peers.sources().all().iter().any(|source| source.is_silent()) {
            losses.push("the mirrors of a datacenter that is unreachable".to_owned());
        }
        if losses.is_empty() && self.may_have_inherited_bytes().await? {
            losses.push("the mirrors of a datacenter that is gone".to_owned());
        }
        Ok(losses)
    }

    /// A single node records its mirrors only after their datacenter has gone. If the disk failed before that, only the
    /// rows tell whether one is missing. Blobs have no rows, and under a named code their mirrors have no twins.
    async fn may_have_inherited_bytes(&self) -> Result<bool, String> {
        if self.peers.adopted().is_empty() {
            return Ok(false);
        }
        if self.peers.siblings().is_empty() && self.local.control.codes().standard() != CodeChoice::Auto {
            return Ok(true);
        }
        self.datacenters.lacks_inherited_bytes().await.map_err(in_words)
    }
}

/// Disks that share a drive count once.
fn drive_count<'d>(disks: impl Iterator<Item = &'d DiskStatus>) -> usize {
    let drives: Vec<&Drives> = disks.map(|disk| &disk.drives).collect();
    Drives::domains(&drives).into_iter().enumerate().filter(|(position, first)| position == first).count()
}
