//! Uses the directories of `meridian server` as data disks, and keeps its configuration on each of them.
//!
//! Invariants: a directory gets files only while it has the identity of its disk. A disk that an empty directory has
//! replaced is given up only when nothing on it is needed, as by `meridian disk remove --lost`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use meridian_admin_api::{DiskAction, DiskCondition, DiskRequest};
use meridian_maintenance::Disks;
use meridian_volume::{REPLACED_ENDING, VolumeSet};
use meridian_workers::{Next, WorkError, Worker, Workers};

use crate::UsageError;
use crate::config::ServerDisks;
use crate::metadata_copies::MetadataCopies;
use crate::node::recovery::Signal;
use crate::private_files::create_directory;
use crate::server_files::{erase, exchange, has_configuration, record_of};

const INTERVAL: Duration = Duration::from_secs(1);

/// Takes the directories into use that are new, have moved, or replace a lost one. `data` is the configured data
/// directory. Blocks.
pub(super) fn take(server: &ServerDisks, data: &Path, volumes: &VolumeSet) -> Result<()> {
    let disks = volumes.data_disks();
    if server.can_leave_first {
        disks.let_metadata_leave();
    }
    for given in &server.disks {
        let path = if given.is_data_directory { data } else { given.path.as_path() };
        let listed = disks.disks().into_iter().find(|disk| disk.path == path);
        let is_empty = !path.join("volumes").exists();
        if is_empty && !given.is_data_directory && record_of(path).is_some() {
            erase(path)?; // it has lost its volumes, and a new disk must have no files
        }
        let taken = match &listed {
            Some(disk) if disk.failure.is_none() => continue,
            None if volumes.inheritance().former_owner(path).is_ok_and(|owner| owner.is_some()) => continue,
            Some(disk) if is_empty => disks.replace_disk(disk.id),
            _ => disks.add_disk(path, None, None),
        };
        match taken {
            Err(error) if listed.is_none() => return Err(UsageError(format!("{}: {error}", path.display())).into()),
            Err(error) => tracing::error!(directory = %path.display(), %error, "it stays out of use"),
            Ok(()) => {}
        }
    }
    Ok(())
}

#[derive(Clone)]
struct Configuration {
    server: ServerDisks,
    volumes: Arc<VolumeSet>,
    /// The configured data directory.
    data: PathBuf,
    /// The node runs on a copy of the metadata on another disk.
    has_left_data: bool,
    disks: Arc<Disks>,
    restart: Signal,
    /// The added disks that have got the files.
    holders: BTreeSet<PathBuf>,
}

/// Exchanges the files once, and starts the worker. It sets `restart` if the node's own configuration is lost.
pub(super) async fn start(
    workers: &Workers,
    server: ServerDisks,
    volumes: &Arc<VolumeSet>,
    copies: &MetadataCopies,
    disks: Arc<Disks>,
    restart: Signal,
) {
    let volumes = Arc::clone(volumes);
    let data = copies.configured.clone();
    let has_left_data = copies.first != data;
    let mut worker = Configuration { server, volumes, data, has_left_data, disks, restart, holders: BTreeSet::new() };
    // The worker reports an error when it meets it again.
    let _ = worker.step().await;
    workers.spawn(worker);
}

impl Configuration {
    /// Returns the new `holders`. Blocks.
    fn exchange(&self) -> Result<BTreeSet<PathBuf>> {
        let ServerDisks { root, first, .. } = &self.server;
        let data_disks = self.volumes.data_disks();
        let listed = data_disks.disks();
        let mut holders = self.holders.clone();
        for removed in holders.extract_if(.., |path| listed.iter().all(|disk| disk.path != *path)) {
            // It may have failed, or be unmounted by now.
            let _ = erase(&removed);
        }
        if self.server.can_leave_first && self.has_left_data && listed.iter().all(|disk| disk.path != self.data) {
            self.erase_first()?;
        }
        let mut directories = BTreeSet::new();
        for disk in listed.iter().filter(|disk| disk.failure.is_none() && data_disks.probe_disk(disk.id).is_ok()) {
            if disk.path != self.data {
                holders.insert(disk.path.clone());
                directories.insert(disk.path.clone());
            }
        }
        let has_files = |directory: &PathBuf| has_configuration(directory);
        if !has_files(root) && directories.iter().any(has_files) {
            tracing::error!(directory = %root.display(), "the configuration is gone; the node starts again");
            self.restart.send_replace(true);
            return Ok(holders);
        }
        directories.extend([root, first].into_iter().filter(|directory| has_files(directory)).cloned());
        if directories.len() > 1 {
            exchange(&directories.into_iter().collect::<Vec<_>>(), first)?;
        }
        Ok(holders)
    }

    /// Takes the metadata and the secrets from the first directory after its removal. One that was given up with its
    /// volumes stays as it is.
    fn erase_first(&self) -> Result<()> {
        let first = &self.server.first;
        if !has_configuration(first) || !matches!(self.data.join("volumes/disk.identity").try_exists(), Ok(false)) {
            return Ok(());
        }
        // Other removed disks keep this folder too. Without it, the next start would take the directory for a new one.
        create_directory(&first.join("volumes"))?;
        if self.data.exists() {
            std::fs::remove_dir_all(&self.data)?;
        }
        erase(first)
    }

    async fn give_up_replaced(&self) {
        let own = self.disks.own();
        let failed = own.disks.into_iter().filter(|disk| disk.state == DiskCondition::Failed);
        let replaced: Vec<String> = failed.map(|disk| disk.path).filter(|it| it.ends_with(REPLACED_ENDING)).collect();
        for path in replaced {
            let action = DiskAction::RemoveLost;
            // Until that is accepted, the status shows the disk as failed, and what is still missing.
            let request =
                DiskRequest { node: own.node.clone(), path, action, disk_type: None, device: None, dry_run: false };
            let _ = self.disks.change(request).await;
        }
    }
}

impl Worker for Configuration {
    fn name(&self) -> String {
        "keep the configuration on all disks".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        if !self.volumes.data_disks().probed_disks().is_empty() {
            let own = self.clone();
            self.holders = meridian_env::spawn_blocking(move || own.exchange()).await??;
        }
        if self.volumes.data_disks().has_failed_disk() {
            self.give_up_replaced().await;
        }
        Ok(Next::After(INTERVAL))
    }
}
