//! The node service: mounts the volumes that the agent serves. It has no keys, and reads all state from the agent and
//! the kernel.
//!
//! Invariant: a volume is published only from its own mount. A pod must never write into an empty staging directory.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::agent::protocol::{Attached, Done, Listing, Request, call};
use crate::claims::Claims;
use crate::machine::{Mount, blocking, device_size, resolved, run, run_accepting, unmount};
use crate::requests::{Access, FileSystem, NODE_PREFIX, Sizes, VolumeId, missing, refuse_secrets, required};
use crate::wire::{self, Empty, Mode, Unit, VolumeCondition, VolumeUsage};

/// How long a device may take to follow the growth of its disk.
const GROWTH_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const ENDED: &str = "the volume was fenced, or its process has ended; stop all pods that use it on this node";

/// The node service. It needs root.
pub struct Node {
    agent: PathBuf,
    claims: Claims,
}

/// A volume that the agent has.
struct Staged {
    /// `None` for a bucket.
    device: Option<String>,
    is_read_only: bool,
    is_running: bool,
    mounts: Vec<Mount>,
}

impl Staged {
    fn at(&self, path: &str) -> Option<&Mount> {
        self.mounts.iter().rfind(|mount| mount.path == path)
    }
}

impl Node {
    /// `agent` is the socket of the host's agent, which may start later.
    pub fn new(agent: PathBuf) -> Self {
        Self { agent, claims: Claims::default() }
    }

    pub(crate) async fn info(&self, _: Empty) -> Result<wire::NodeGetInfoResponse, Status> {
        let listing: Listing = call(&self.agent, Request::List).await?;
        Ok(wire::NodeGetInfoResponse { node_id: format!("{NODE_PREFIX}{}", listing.host) })
    }

    async fn staged(&self, volume: VolumeId<'_>) -> Result<Option<Staged>, Status> {
        let listing: Listing = call(&self.agent, Request::List).await?;
        Ok(Some(match volume {
            VolumeId::Disk(id) => {
                let Some(disk) = listing.disks.into_iter().find(|disk| disk.disk == id) else { return Ok(None) };
                let mounts = Mount::of_device(&disk.device).map_err(failed)?;
                Staged { device: Some(disk.device), is_read_only: disk.read_only, is_running: disk.running, mounts }
            }
            VolumeId::Bucket(name) => {
                let Some(mount) = listing.mounts.iter().find(|mount| mount.bucket == name) else { return Ok(None) };
                let mounts = Mount::of_bucket(name).map_err(failed)?;
                Staged { device: None, is_read_only: mount.read_only, is_running: mount.running, mounts }
            }
        }))
    }

    pub(crate) async fn stage(&self, request: wire::NodeStageVolumeRequest) -> Result<Empty, Status> {
        let path = absolute("the staging path", &request.staging_target_path)?;
        let capability = request.volume_capability.ok_or_else(|| missing("the capability"))?;
        refuse_secrets(&request.secrets)?;
        let volume = VolumeId::parse(&request.volume_id)?;
        let access = Access::parse(&capability, volume.kind())?;
        let _claim = self.claims.take(&request.volume_id)?;
        let mut staged = self.staged(volume).await?;
        if staged.take_if(|staged| !staged.is_running).is_some() {
            self.release(volume, &path).await?;
        }
        let own = staged.as_ref().and_then(|staged| staged.at(&path));
        let is_other_type = |own: &Mount| access.file_system.is_some_and(|wanted| wanted.name() != own.file_system);
        if own.is_some() != Mount::at(&path).map_err(failed)?.is_some()
            || own.is_some_and(|own| access.is_block || is_other_type(own))
            || staged.as_ref().is_some_and(|staged| staged.is_read_only != access.is_read_only())
        {
            return Err(Status::already_exists(format!("{volume} or {path} is staged differently; unstage it first")));
        }
        let read_only = access.is_read_only();
        let disk = match volume {
            VolumeId::Disk(disk) => disk,
            VolumeId::Bucket(name) => {
                let Done {} = call(&self.agent, Request::Mount { bucket: name.to_owned(), path, read_only }).await?;
                return Ok(Empty {});
            }
        };
        let Attached { device } = call(&self.agent, Request::Attach { disk: disk.to_owned(), read_only }).await?;
        if access.is_block {
            return Ok(Empty {});
        }
        let mounted = async {
            if own.is_none() {
                self.mount_disk(disk, &device, &path, &access).await?;
            }
            // A clone can be larger than its source.
            grow(&device).await.map_err(failed)
        };
        let outcome = mounted.await;
        // Kubernetes does not unstage a volume after a final error.
        if outcome.is_err()
            && own.is_none()
            && let Err(error) = self.release(volume, &path).await
        {
            tracing::warn!(%volume, error = error.message(), "the volume stays attached");
        }
        outcome.map(|()| Empty {})
    }

    async fn mount_disk(&self, disk: &str, device: &str, path: &str, access: &Access) -> Result<(), Status> {
        // Code 2 means that blkid has found nothing, or could not read. The agent decides whether the disk is empty.
        let found =
            run_accepting(&[0, 2], "blkid", &["-p", "-s", "TYPE", "-o", "value", device]).await.map_err(failed)?;
        let file_system = access.file_system.or(FileSystem::named(&found)).unwrap_or(FileSystem::Ext4);
        let name = file_system.name();
        if found.is_empty() {
            let Done {} = call(&self.agent, Request::Format { disk: disk.to_owned(), file_system }).await?;
        } else if found != name {
            return Err(Status::failed_precondition(format!("disk {disk} contains {found}, not {name}")));
        } else if file_system == FileSystem::Ext4 && !access.is_read_only() {
            run_accepting(&[0, 1], "e2fsck", &["-p", device]).await.map_err(failed)?;
        }
        let mut options: Vec<&str> = ["defaults"].into_iter().chain(access.flags.iter().map(String::as_str)).collect();
        options.extend(access.is_read_only().then_some("ro"));
        // A clone has the UUID of its source.
        options.extend((file_system == FileSystem::Xfs).then_some("nouuid"));
        run("mount", &["-t", name, "-o", &options.join(","), device, path]).await.map(drop).map_err(failed)
    }

    pub(crate) async fn unstage(&self, request: wire::NodeUnstageVolumeRequest) -> Result<Empty, Status> {
        let path = absolute("the staging path", &request.staging_target_path)?;
        let volume = VolumeId::parse(&request.volume_id)?;
        let _claim = self.claims.take(&request.volume_id)?;
        self.release(volume, &path).await.map(|()| Empty {})
    }

    async fn release(&self, volume: VolumeId<'_>, path: &str) -> Result<(), Status> {
        let Some(staged) = self.staged(volume).await? else { return Ok(()) };
        if let Some(own) = staged.at(path) {
            if let Some(Mount { path, .. }) = own.sibling().map_err(failed)? {
                return Err(Status::failed_precondition(format!("{volume} is still published at {path}")));
            }
            unmount(path).await.map_err(failed)?;
        } else if Mount::at(path).map_err(failed)?.is_some() {
            return Ok(()); // that is another volume
        }
        let request = match volume {
            VolumeId::Disk(disk) => Request::Detach { disk: disk.to_owned() },
            VolumeId::Bucket(_) => Request::Unmount { path: path.to_owned() },
        };
        call(&self.agent, request).await.map(|Done {}| ())
    }

    pub(crate) async fn publish(&self, request: wire::NodePublishVolumeRequest) -> Result<Empty, Status> {
        let target = absolute("the target path", &request.target_path)?;
        let capability = request.volume_capability.ok_or_else(|| missing("the capability"))?;
        refuse_secrets(&request.secrets)?;
        let volume = VolumeId::parse(&request.volume_id)?;
        let access = Access::parse(&capability, volume.kind())?;
        let _claim = self.claims.take(&request.volume_id)?;
        let staging = resolved(&request.staging_target_path);
        let unstaged = || Status::failed_precondition(format!("{volume} is not staged in this way at {staging:?}"));
        let staged = self.staged(volume).await?.ok_or_else(unstaged)?;
        if !staged.is_running {
            return Err(Status::failed_precondition(ENDED));
        }
        let wants_read_only = request.readonly || access.is_read_only();
        let (source, is_read_only) = match (&staged.device, staged.at(&staging), access.is_block) {
            (_, Some(mount), false) => (&mount.path, wants_read_only || mount.is_read_only),
            // A read-only mount of a device file does not prevent writes to the device.
            (Some(_), None, true) if wants_read_only && !staged.is_read_only => {
                return Err(Status::invalid_argument("a read-only block volume needs the access mode ReadOnlyMany"));
            }
            (Some(device), None, true) => (device, staged.is_read_only),
            _ => return Err(unstaged()),
        };
        if staged.at(&target).is_some_and(|own| own.is_read_only == is_read_only) {
            return Ok(Empty {});
        }
        if Mount::at(&target).map_err(failed)?.is_some() {
            return Err(Status::already_exists(format!("{target} is mounted differently; unpublish it first")));
        }
        if access.mode == Mode::SingleNodeSingleWriter && staged.mounts.iter().any(|mount| mount.path != staging) {
            return Err(Status::failed_precondition(format!("{volume} allows one pod, and is already published")));
        }
        let created = if access.is_block { fs::File::create_new(&target).map(drop) } else { fs::create_dir(&target) };
        tolerating(ErrorKind::AlreadyExists, created, &target)?;
        let options = if is_read_only { read_only_options(&access, volume) } else { "bind".to_owned() };
        run("mount", &["-o", &options, source, &target]).await.map_err(failed)?;
        Ok(Empty {})
    }

    /// Works without the agent, so that pods can always end.
    pub(crate) async fn unpublish(&self, request: wire::NodeUnpublishVolumeRequest) -> Result<Empty, Status> {
        let target = absolute("the target path", &request.target_path)?;
        VolumeId::parse(&request.volume_id)?;
        let _claim = self.claims.take(&request.volume_id)?;
        unmount(&target).await.map_err(failed)?;
        // Only what is empty is removed.
        let is_empty_file = fs::symlink_metadata(&target).is_ok_and(|found| found.is_file() && found.len() == 0);
        let removed = if is_empty_file { fs::remove_file(&target) } else { fs::remove_dir(&target) };
        tolerating(ErrorKind::NotFound, removed, &target).map(|()| Empty {})
    }

    /// The volume and its mount at `path`.
    async fn mounted(&self, volume: &str, path: &str) -> Result<(Staged, Mount), Status> {
        let path = resolved(required("the volume path", path)?);
        let staged = self.staged(VolumeId::parse(volume)?).await?;
        let mount = staged.as_ref().and_then(|staged| staged.at(&path)).cloned();
        staged.zip(mount).ok_or_else(|| Status::not_found(format!("{volume} is not mounted at {path}")))
    }

    pub(crate) async fn stats(
        &self,
        request: wire::NodeGetVolumeStatsRequest,
    ) -> Result<wire::NodeGetVolumeStatsResponse, Status> {
        let (mut staged, mount) = self.mounted(&request.volume_id, &request.volume_path).await?;
        // During an outage the calls for a bucket would pile up.
        let _claim = self.claims.take(&mount.path)?;
        let usage = |unit: Unit, counts: [u64; 3], size: u64| {
            let [total, free, available] =
                counts.map(|count| count.saturating_mul(size).try_into().unwrap_or(i64::MAX));
            VolumeUsage { available, total, used: total - free, unit: unit.into() }
        };
        let usage = match &staged.device {
            // Kubernetes discards the condition of a response without usage.
            _ if !staged.is_running => vec![usage(Unit::Bytes, [0; 3], 1)],
            Some(device) if mount.is_device_file() => {
                vec![usage(Unit::Bytes, [1, 1, 0], device_size(device).map_err(failed)?)]
            }
            _ => match blocking(move || Ok(rustix::fs::statvfs(mount.path)?)).await {
                Ok(found) => vec![
                    usage(Unit::Bytes, [found.f_blocks, found.f_bfree, found.f_bavail], found.f_frsize),
                    usage(Unit::Inodes, [found.f_files, found.f_ffree, found.f_ffree], 1),
                ],
                // FUSE gives the first error to running calls when its process ends, and the second to later ones.
                Err(error) if matches!(error.kind(), ErrorKind::ConnectionAborted | ErrorKind::NotConnected) => {
                    staged.is_running = false;
                    vec![usage(Unit::Bytes, [0; 3], 1)]
                }
                Err(error) => return Err(failed(error)),
            },
        };
        let message = if staged.is_running { "the volume's process runs" } else { ENDED }.to_owned();
        let volume_condition = Some(VolumeCondition { abnormal: !staged.is_running, message });
        Ok(wire::NodeGetVolumeStatsResponse { usage, volume_condition })
    }

    pub(crate) async fn expand(
        &self,
        request: wire::NodeExpandVolumeRequest,
    ) -> Result<wire::NodeExpandVolumeResponse, Status> {
        let _claim = self.claims.take(&request.volume_id)?;
        let (staged, _) = self.mounted(&request.volume_id, &request.volume_path).await?;
        let Some(device) = staged.device else { return Ok(wire::NodeExpandVolumeResponse::default()) };
        if !staged.is_running {
            return Err(Status::failed_precondition(ENDED));
        }
        let (wanted, deadline) = (Sizes::parse(request.capacity_range)?.least, Instant::now() + GROWTH_TIMEOUT);
        loop {
            let size = device_size(&device).map_err(failed)?;
            if size >= wanted {
                grow(&device).await.map_err(failed)?;
                return Ok(wire::NodeExpandVolumeResponse { capacity_bytes: size.cast_signed() });
            }
            if Instant::now() >= deadline {
                return Err(Status::unavailable(format!("{device} still has {size} bytes; has the disk grown?")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Older versions of `mount` clear the other restrictions of a bind mount when they make it read-only.
fn read_only_options(access: &Access, volume: VolumeId<'_>) -> String {
    let flags = access.flags.iter().flat_map(|flags| flags.split(','));
    let kept = flags.filter(|flag| ["nosuid", "nodev", "noexec"].contains(flag));
    let first = if matches!(volume, VolumeId::Bucket(_)) { "bind,ro,nosuid,nodev" } else { "bind,ro" };
    kept.fold(first.to_owned(), |options, flag| format!("{options},{flag}"))
}

/// Lets the file system fill its device, if it is mounted for writing.
async fn grow(device: &str) -> io::Result<()> {
    let Some(mount) = Mount::of_device(device)?.into_iter().find(|mount| !mount.is_read_only) else { return Ok(()) };
    match FileSystem::named(&mount.file_system) {
        Some(FileSystem::Ext4) => run("resize2fs", &[device]).await.map(drop),
        Some(FileSystem::Xfs) => run("xfs_growfs", &["-d", &mount.path]).await.map(drop),
        None => Ok(()),
    }
}

fn absolute(what: &str, path: &str) -> Result<String, Status> {
    let relative = || Status::invalid_argument(format!("{what} must be absolute"));
    required(what, path)?.starts_with('/').then(|| resolved(path)).ok_or_else(relative)
}

fn tolerating(kind: ErrorKind, outcome: io::Result<()>, path: &str) -> Result<(), Status> {
    outcome
        .or_else(|error| if error.kind() == kind { Ok(()) } else { Err(Status::internal(format!("{path}: {error}"))) })
}

/// tonic's own conversion would report a missing file as a missing volume.
fn failed(error: io::Error) -> Status {
    Status::internal(error.to_string())
}
