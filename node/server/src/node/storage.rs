//! First phase of a node's start. It opens the node's clock, store and volumes, and repairs them after a crash.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use futures::future::join_all;
use meridian_control::DatacenterMap;
use meridian_env::{DiskRoom, HybridClock, OnDemandFileSystem, SystemClock, local_disk, says_no_space};
use meridian_replicator::ClockConfig;
use meridian_store::{Store, StoreError};
use meridian_volume::{DISK_RESERVE_BYTES, DiskSetup, MetadataSetup, VolumeOptions, VolumeSet};
use rustix::process::{Resource, getrlimit};

use crate::cluster_map::ClusterMap;
use crate::config::{DeclaredDisk, NodeConfig};
use crate::data_files::{self, CLOCK_BOUND};
use crate::identity::METADATA;
use crate::metadata_copies::{self, MetadataCopies};
use crate::node::recovery::StopsForRecovery;
use crate::node::{ProcessMemory, damaged_store, server_disks};
use crate::{UsageError, feature_level};

/// This empty file shows that the disks of `node.toml` were taken.
const DISKS_TAKEN: &str = "disks.taken";
/// Maximum number of idle volume files that stay open.
const VOLUME_FILES_OPEN_MAX: u64 = 16_384;

/// The state that a node keeps on its disk. Cheap to clone.
#[derive(Clone)]
pub(super) struct Storage {
    pub clock: Arc<HybridClock>,
    pub store: Store,
    pub volumes: Arc<VolumeSet>,
    pub room: Arc<DiskRoom>,
    pub copies: Arc<MetadataCopies>,
    /// Why the damaged store could not be repaired at this start.
    pub repair_failure: Option<Arc<str>>,
}

impl Storage {
    pub async fn open(config: &NodeConfig, copies: &Arc<MetadataCopies>, memory: ProcessMemory) -> Result<Self> {
        let clock = open_clock(config).map_err(|error| first_copy_failed(copies, error))?;
        let followers = copies.stores();
        let metadata = config.data.join(METADATA);
        let room = Arc::new(DiskRoom::new(metadata.clone(), DISK_RESERVE_BYTES));
        let (in_room, own, runtime) = (Arc::clone(&room), config.clone(), tokio::runtime::Handle::current());
        let store = meridian_env::spawn_blocking(move || {
            // Check the free space first, because opening the store already writes to the disk.
            in_room.look();
            let failure = damaged_store::repair(&own, &memory.store, &runtime).err().map(|error| format!("{error:#}"));
            if let Some(reason) = &failure {
                tracing::error!(reason, "the damaged metadata store could not be repaired");
            }
            Store::open_in(&metadata, &memory.store, in_room, &followers).map(|store| (store, failure.map(Arc::from)))
        });
        let (store, repair_failure) = store.await?.map_err(|error| match error {
            StoreError::Format { .. } => error.into(),
            error => first_copy_failed(copies, error.into()),
        })?;
        feature_level::check(&store, config.feature_level)?;
        clock.set_alone(ClusterMap::load(config, &store).is_ok_and(|map| map.datacenters().len() == 1));
        let volumes = open_volumes(config, Arc::clone(copies), Arc::clone(&clock)).await?;
        Ok(Self { clock, store, volumes, room, copies: Arc::clone(copies), repair_failure })
    }

    /// Takes the configured disks that have the files of a former node. Call it when the boot is confirmed: only
    /// the other nodes know whether that node is gone for good.
    pub async fn take_over_disks(
        &self,
        config: &NodeConfig,
        map: Option<&DatacenterMap>,
        is_rebuilt: bool,
    ) -> Result<()> {
        let mut paths = Vec::<PathBuf>::new();
        if !data_files::exists(&config.data.join(DISKS_TAKEN)) {
            paths.extend(config.disks.iter().map(|disk| PathBuf::from(&disk.path)));
        }
        let given = config.server.iter().flat_map(|server| &server.disks);
        paths.extend(given.filter(|disk| !disk.is_data_directory).map(|disk| disk.path.clone()));
        let listed = self.volumes.data_disks().disks();
        paths.retain(|path| listed.iter().all(|disk| disk.path != *path));
        if paths.is_empty() {
            return Ok(());
        }
        let mut takeovers = Vec::new();
        for path in &paths {
            let volumes = Arc::clone(&self.volumes);
            takeovers.push(meridian_maintenance::take_over_disk(volumes, path.clone(), map.cloned(), is_rebuilt));
        }
        let outcomes = join_all(takeovers).await;
        for (path, outcome) in paths.iter().zip(outcomes) {
            outcome.map_err(|reason| UsageError(format!("the disk {}: {reason}", path.display())))?;
        }
        let config = config.clone();
        let storage = self.clone();
        meridian_env::spawn_blocking(move || take_disks(&config, &storage.copies.configured, &storage.volumes)).await?
    }

    /// If the metadata store is damaged, returns the message for the operator.
    pub fn damage(&self) -> Option<String> {
        let next = match (&self.repair_failure, self.store.damage()) {
            (Some(reason), _) => {
                format!("could not be repaired: {reason}; start the other nodes, or replace this node")
            }
            (None, Some(reason)) => format!("is repaired when the node starts again in a few seconds ({reason})"),
            (None, None) => return None,
        };
        Some(format!("its metadata store is damaged, and {next}"))
    }

    /// If a full disk has stopped the store, the clock or the volumes, returns the error message.
    pub fn stopped_by_full_disk(&self) -> Option<String> {
        let store = self.store.check().err().map(|error| error.to_string());
        let failures = [store, self.clock.failed().map(str::to_owned), self.volumes.data_disks().disk_failure()];
        failures.into_iter().flatten().find(|reason| says_no_space(reason))
    }
}

/// Turns the error of a start into a restart, if another copy of the metadata can take over.
pub(super) fn first_copy_failed(copies: &MetadataCopies, error: anyhow::Error) -> anyhow::Error {
    if copies.give_up_first(&format!("{error:#}")) { StopsForRecovery.into() } else { error }
}

fn open_clock(config: &NodeConfig) -> Result<Arc<HybridClock>> {
    let wall = Arc::new(SystemClock::with_offset_ms(config.timing.clock_offset_ms));
    let guard = ClockConfig { skew_ms_max: config.timing.clock_skew_ms_max };
    let disk = config.mirrors.disk(local_disk());
    let clock = HybridClock::open_on(&*disk, &config.data.join(CLOCK_BOUND), wall, guard)?;
    clock.require_witness(config.timing.unconfirmed_days_max);
    clock.doubt_dates_for(config.timing.date_probation_ms_max);
    clock.run_ahead_until(config.timing.clock_ahead_until_s * 1000);
    // The first check is the reference for later steps. It must precede the comparison with the clocks of peers.
    let _ = clock.refusal();
    Ok(clock)
}

async fn open_volumes(
    config: &NodeConfig,
    copies: Arc<MetadataCopies>,
    clock: Arc<HybridClock>,
) -> Result<Arc<VolumeSet>> {
    let directory = copies.configured.join("volumes");
    let options = VolumeOptions { size_max: config.limits.volume_size_mib << 20 };
    // Volumes get a quarter of the file descriptors. The rest is for connections and the metadata store.
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let disk = OnDemandFileSystem::new(local_disk(), (descriptors / 4).min(VOLUME_FILES_OPEN_MAX) as usize);
    let mirrors = Arc::clone(&config.mirrors);
    let limited = Arc::clone(&disk);
    let metadata = MetadataSetup {
        directory: config.data.clone(),
        new_handle: Box::new(move || mirrors.disk(limited.beside(local_disk()))),
    };
    let setup = DiskSetup {
        directory,
        owner: metadata_copies::owner(config),
        new_handle: Box::new(move || disk.beside(local_disk())),
        metadata: Some(metadata),
    };
    let config = config.clone();
    let open = move || {
        copies.resume_files().map_err(|error| first_copy_failed(&copies, error.into()))?;
        let volumes = VolumeSet::open_disks(setup, clock, options)?;
        if config.disks.len() > 1 || config.server.as_ref().is_some_and(|server| !server.disks.is_empty()) {
            volumes.twins().allow_shared_drives();
        }
        take_disks(&config, &copies.configured, &volumes).map(|()| volumes)
    };
    meridian_env::spawn_blocking(open).await?
}

/// Leaves out the disks with files of a former node, which `Storage::take_over_disks` takes. Blocks.
fn take_disks(config: &NodeConfig, configured: &Path, volumes: &VolumeSet) -> Result<()> {
    if let Some(server) = &config.server {
        server_disks::take(server, configured, volumes)?;
    }
    take_declared_disks(config, configured, volumes)
}

/// Takes the disks of `node.toml` once. Later, an empty directory may be the mount point of a disk that was removed.
fn take_declared_disks(config: &NodeConfig, configured: &Path, volumes: &VolumeSet) -> Result<()> {
    let (mark, data) = (config.data.join(DISKS_TAKEN), std::path::absolute(configured)?);
    let path_of = |disk: &DeclaredDisk| {
        if Path::new(&disk.path) == data { configured.to_owned() } else { disk.path.clone().into() }
    };
    if data_files::exists(&mark) || config.disks.is_empty() {
        let used = volumes.data_disks().disks();
        for disk in config.disks.iter().filter(|disk| used.iter().all(|it| it.path != path_of(disk))) {
            tracing::warn!(disk.path, "a disk of node.toml is not in use: use `meridian disk add`, or remove it there");
        }
        return Ok(());
    }
    for disk in &config.disks {
        let owner = volumes.inheritance().former_owner(&path_of(disk));
        if owner.map_err(|reason| UsageError(format!("node.disks: {}: {reason}", disk.path)))?.is_some() {
            return Ok(());
        }
    }
    for disk in &config.disks {
        let checked = disk.disk_type.iter().try_for_each(|tag| meridian_maintenance::check_disk_tag(tag));
        let added = checked.and_then(|()| {
            volumes.data_disks().add_disk(&path_of(disk), disk.disk_type.clone(), None).map_err(|it| it.to_string())
        });
        added.map_err(|reason| UsageError(format!("node.disks: {}: {reason}", disk.path)))?;
    }
    let is_declared = config.disks.iter().any(|disk| path_of(disk) == configured);
    if let Some(own) = volumes.data_disks().disks().into_iter().find(|disk| disk.path == configured && !is_declared) {
        volumes.data_disks().drain_disk(own.id, Some(meridian_volume::DRAINED_AS_UNDECLARED.to_owned()))?;
    }
    config.mirrors.write(&mark, b"")
}
