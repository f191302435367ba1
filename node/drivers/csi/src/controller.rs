//! The controller service: volumes and snapshots, through the admin API of one datacenter.
//!
//! Publishing a disk reserves it for a host. Unpublishing fences that host, whether or not it responds
//! (`generations-fence-writes`).

use meridian_admin_api::{
    AdminApi, AttachVdisk, CloneVdisk, DetachVdisk, NewVdisk, NewVdiskName, ResizeVdisk, Vdisk, VdiskSnapshot,
    VdiskState,
};
use meridian_admin_client::{AdminClient, Retry};
use meridian_s3_client::Api;
use meridian_vdisk::Admin;
use tonic::{Code, Status};

use crate::buckets::Buckets;
use crate::claims::Claims;
use crate::requests::{
    Access, Kind, NODE_PREFIX, SNAPSHOT_PREFIX, Sizes, VOLUME_PREFIX, VolumeId, found, is_provisioned, missing,
    only_disks, own_parameters, page, parse_parameters, parse_snapshot_id, refuse_secrets, refused, required,
    stored_name, unknown_parameter, unmet_parameter,
};
use crate::wire::{self, Empty, Snapshot, SnapshotEntry, Timestamp, Volume, VolumeContentSource, VolumeEntry};

/// The controller service.
pub struct Controller {
    disks: Admin,
    buckets: Buckets,
    claims: Claims,
}

/// What a new disk is cloned from: a disk, and optionally one of its snapshots.
type Source<'a> = (&'a str, Option<&'a str>);

impl Controller {
    /// `admin` and `s3` call the REST ports and the S3 ports of the same datacenter.
    pub fn new(admin: Api, s3: Api) -> Self {
        let (disks, admin) = (Admin::new(admin.clone()), AdminClient::new(admin).with_retry(Retry::EachEndpoint));
        Self { disks, buckets: Buckets { admin, s3 }, claims: Claims::default() }
    }

    async fn disk(&self, disk: &str) -> Result<Vdisk, Status> {
        self.disks.show(disk).await.map_err(refused)
    }

    pub(crate) async fn create(&self, request: wire::CreateVolumeRequest) -> Result<VolumeEntry, Status> {
        let name = stored_name(VOLUME_PREFIX, required("the name", &request.name)?);
        refuse_secrets(&request.secrets)?;
        request.mutable_parameters.keys().try_for_each(|key| Err(unknown_parameter(key)))?;
        let (kind, settings) = parse_parameters(&request.parameters)?;
        let mut floor = None;
        for capability in &request.volume_capabilities {
            floor = floor.max(Some(Access::parse(capability, kind)?.size_min()));
        }
        let (floor, sizes) = (floor.ok_or_else(|| missing("the capability"))?, Sizes::parse(request.capacity_range)?);
        let source = request.volume_content_source.as_ref().map(parse_source).transpose()?;
        let _claim = self.claims.take(&name)?;
        let (existing, new) = (found(self.disk(&name).await)?, NewVdisk { name, ..settings });
        let volume = match kind {
            Kind::Bucket if source.is_some() => return Err(only_disks()),
            Kind::Bucket if existing.is_some() => return Err(exists(&new.name)),
            Kind::Bucket => volume(VolumeId::Bucket(&new.name), self.buckets.create(&new, sizes).await?),
            Kind::Disk => {
                let disk = match existing.filter(|disk| disk.state != VdiskState::Creating) {
                    Some(disk) if self.is_as_wanted(&disk, &new, sizes, source).await? => disk,
                    Some(_) => return Err(exists(&new.name)),
                    None => self.create_disk(new, sizes, floor, source).await?,
                };
                volume(VolumeId::Disk(&disk.id), disk.size)
            }
        };
        Ok(VolumeEntry { volume: Some(Volume { content_source: request.volume_content_source, ..volume }) })
    }

    /// The source may have been deleted since the disk was created.
    async fn is_as_wanted(
        &self,
        disk: &Vdisk,
        new: &NewVdisk,
        sizes: Sizes,
        source: Option<Source<'_>>,
    ) -> Result<bool, Status> {
        let source = match source {
            Some((id, Some(snapshot))) => Some(format!("{id}@{snapshot}")),
            Some((name, None)) => Some(found(self.disk(name).await)?.map_or_else(|| name.to_owned(), |disk| disk.id)),
            None => None,
        };
        let is_alike = disk.source == source && sizes.contains(disk.size) && unmet_parameter(new, disk).is_none();
        let is_usable = is_alike && disk.state != VdiskState::Deleting;
        if !is_usable || source.is_some() {
            return Ok(is_usable);
        }
        // A clone has the owner of its source. For any other disk, only its owner can repeat the creation.
        match self.disks.create_vdisk(&NewVdisk { size: disk.size, ..new.clone() }).await.map_err(refused) {
            Err(status) if status.code() == Code::FailedPrecondition => Ok(false),
            repeated => repeated.map(|own| own.id == disk.id),
        }
    }

    async fn create_disk(
        &self,
        new: NewVdisk,
        sizes: Sizes,
        floor: u64,
        source: Option<Source<'_>>,
    ) -> Result<Vdisk, Status> {
        match self.buckets.show(&new.name).await {
            Ok(_) => return Err(exists(&new.name)),
            Err(status) if matches!(status.code(), Code::NotFound | Code::PermissionDenied) => {}
            Err(status) => return Err(status),
        }
        let Some((parent, snapshot)) = source else {
            let size = sizes.or_default().choose(Kind::Disk, floor)?;
            return self.disks.create_vdisk(&NewVdisk { size, ..new }).await.map_err(refused);
        };
        let floor = match snapshot {
            Some(name) => self.snapshot(parent, name).await?.size,
            None => self.disk(parent).await?.size,
        };
        let size = Some(sizes.choose(Kind::Disk, floor)?);
        let request = CloneVdisk { name: new.name.clone(), snapshot: snapshot.map(str::to_owned), size };
        let clone = self.disks.clone_vdisk(parent, &request).await.map_err(refused)?;
        // This can't be checked before, because the settings of a deleted source are not shown.
        let Some(unmet) = unmet_parameter(&new, &clone) else { return Ok(clone) };
        self.disks.delete(&clone.id).await.map_err(refused)?;
        Err(Status::invalid_argument(format!("a clone can't differ from its source in {unmet}; use the same class")))
    }

    pub(crate) async fn delete(&self, request: wire::DeleteVolumeRequest) -> Result<Empty, Status> {
        let _claim = self.claims.take(&request.volume_id)?;
        gone(match VolumeId::parse(&request.volume_id) {
            Ok(VolumeId::Disk(id)) => self.disks.delete(id).await.map_err(refused),
            Ok(VolumeId::Bucket(name)) => self.buckets.delete(name).await,
            Err(status) => Err(status),
        })
    }

    pub(crate) async fn volumes(&self, request: wire::ListVolumesRequest) -> Result<wire::ListVolumesResponse, Status> {
        let (disks, buckets) = (self.disks.list_vdisks().await.map_err(refused)?, self.buckets.list().await?);
        let disks = disks.iter().map(|disk| (&disk.name, volume(VolumeId::Disk(&disk.id), disk.size)));
        let buckets =
            buckets.iter().map(|one| (&one.name, volume(VolumeId::Bucket(&one.name), one.quota.bytes.unwrap_or(0))));
        let all = disks.chain(buckets).filter_map(|(name, volume)| is_provisioned(name).then_some(volume)).collect();
        let (volumes, next_token) = page(all, |one| &one.volume_id, &request.starting_token, request.max_entries)?;
        let entries = volumes.into_iter().map(|volume| VolumeEntry { volume: Some(volume) }).collect();
        Ok(wire::ListVolumesResponse { entries, next_token })
    }

    pub(crate) async fn validate(
        &self,
        request: wire::ValidateVolumeCapabilitiesRequest,
    ) -> Result<wire::ValidateVolumeCapabilitiesResponse, Status> {
        let volume_capabilities = request.volume_capabilities;
        volume_capabilities.first().ok_or_else(|| missing("the capability"))?;
        let kind = match VolumeId::parse(&request.volume_id)? {
            VolumeId::Disk(id) => self.disk(id).await.map(|_| Kind::Disk)?,
            VolumeId::Bucket(name) => self.buckets.show(name).await.map(|_| Kind::Bucket)?,
        };
        let problem = volume_capabilities.iter().find_map(|capability| Access::parse(capability, kind).err());
        Ok(wire::ValidateVolumeCapabilitiesResponse {
            confirmed: problem.is_none().then_some(wire::Confirmed { volume_capabilities }),
            message: problem.map(|problem| problem.message().to_owned()).unwrap_or_default(),
        })
    }

    pub(crate) async fn publish(&self, request: wire::ControllerPublishVolumeRequest) -> Result<Empty, Status> {
        let capability = request.volume_capability.ok_or_else(|| missing("the capability"))?;
        required("the node id", &request.node_id)?;
        let (volume, host) = (VolumeId::parse(&request.volume_id)?, host_of(&request.node_id)?);
        let access = Access::parse(&capability, volume.kind())?;
        let id = match volume {
            VolumeId::Disk(id) => id,
            VolumeId::Bucket(name) => return self.buckets.show(name).await.map(|_| Empty {}),
        };
        let _claim = self.claims.take(&request.volume_id)?;
        match self.disk(id).await?.host {
            Some(other) if other != host => {
                Err(Status::failed_precondition(format!("{volume} is attached to {other}")))
            }
            Some(_) if access.is_read_only() => {
                Err(Status::already_exists(format!("{volume} is published for writing")))
            }
            // Attaching again would fence the pod that uses it.
            Some(_) => Ok(Empty {}),
            None if access.is_read_only() => Ok(Empty {}),
            None => {
                let request = AttachVdisk { host, ..AttachVdisk::default() };
                self.disks.attach(id, &request).await.map(|_| Empty {}).map_err(refused)
            }
        }
    }

    pub(crate) async fn unpublish(&self, request: wire::ControllerUnpublishVolumeRequest) -> Result<Empty, Status> {
        let detach = async {
            let VolumeId::Disk(id) = VolumeId::parse(&request.volume_id)? else { return Ok(()) };
            let _claim = self.claims.take(&request.volume_id)?;
            let host = (!request.node_id.is_empty()).then(|| host_of(&request.node_id)).transpose()?;
            // With the generation, a late request can't fence a later attachment of the same host.
            let seen = DetachVdisk { generation: Some(self.disk(id).await?.generation), host };
            match self.disks.detach_vdisk(id, &seen).await.map_err(refused)?.host {
                Some(now) if seen.host.iter().all(|meant| *meant == now) => {
                    Err(Status::aborted(format!("{now} has just attached the disk again; repeat the call")))
                }
                _ => Ok(()),
            }
        };
        gone(detach.await)
    }

    pub(crate) async fn expand(
        &self,
        request: wire::ControllerExpandVolumeRequest,
    ) -> Result<wire::ControllerExpandVolumeResponse, Status> {
        request.capacity_range.ok_or_else(|| missing("the capacity"))?;
        let volume = VolumeId::parse(&request.volume_id)?;
        let wanted = Sizes::parse(request.capacity_range)?.choose(volume.kind(), 0)?;
        let _claim = self.claims.take(&request.volume_id)?;
        let size = match volume {
            VolumeId::Bucket(name) => self.buckets.expand(name, wanted).await?,
            VolumeId::Disk(id) => match self.disk(id).await?.size {
                size if size >= wanted => size,
                _ => self.disks.resize_vdisk(id, &ResizeVdisk { size: wanted }).await.map_err(refused)?.size,
            },
        };
        let node_expansion_required = volume.kind() == Kind::Disk;
        Ok(wire::ControllerExpandVolumeResponse { capacity_bytes: signed(size), node_expansion_required })
    }

    async fn snapshot(&self, disk: &str, name: &str) -> Result<VdiskSnapshot, Status> {
        let snapshot =
            self.disks.list_vdisk_snapshots(disk).await.map_err(refused)?.into_iter().find(|one| one.name == name);
        let usable = snapshot.filter(|one| one.unusable.is_none());
        usable.ok_or_else(|| Status::not_found(format!("disk {disk} has no usable snapshot {name}")))
    }

    pub(crate) async fn take_snapshot(&self, request: wire::CreateSnapshotRequest) -> Result<SnapshotEntry, Status> {
        let name = stored_name(SNAPSHOT_PREFIX, required("the name", &request.name)?);
        own_parameters(&request.parameters).try_for_each(|(key, _)| Err(unknown_parameter(key)))?;
        let disk = VolumeId::parse(&request.source_volume_id)?.disk()?;
        let _claim = self.claims.take(&format!("@{name}"))?;
        // In CSI, the names of snapshots are unique among all volumes.
        let all = self.disks.list_all_vdisk_snapshots().await.map_err(refused)?;
        let taken = match all.into_iter().find(|one| one.name == name) {
            Some(old) if old.disk == disk || old.disk == self.disk(disk).await?.id => old,
            Some(old) => return Err(Status::already_exists(format!("{name} is a snapshot of disk {}", old.disk))),
            None => match self.disks.create_vdisk_snapshot(disk, &NewVdiskName { name: name.clone() }).await {
                Ok(new) => new,
                // An attempt without a response may have succeeded.
                Err(error) => found(self.snapshot(disk, &name).await)?.ok_or_else(|| refused(error))?,
            },
        };
        Ok(SnapshotEntry { snapshot: Some(Snapshot { source_volume_id: request.source_volume_id, ..shown(&taken) }) })
    }

    pub(crate) async fn remove_snapshot(&self, request: wire::DeleteSnapshotRequest) -> Result<Empty, Status> {
        let Some((disk, name)) = found(parse_snapshot_id(&request.snapshot_id))? else { return Ok(Empty {}) };
        let _claim = self.claims.take(&format!("@{name}"))?;
        gone(self.disks.delete_vdisk_snapshot(disk, name).await.map_err(refused))
    }

    pub(crate) async fn snapshots(
        &self,
        request: wire::ListSnapshotsRequest,
    ) -> Result<wire::ListSnapshotsResponse, Status> {
        let all = match VolumeId::parse(&request.source_volume_id) {
            Ok(VolumeId::Disk(id)) => {
                found(self.disks.list_vdisk_snapshots(id).await.map_err(refused))?.unwrap_or_default()
            }
            _ if request.source_volume_id.is_empty() => self.disks.list_all_vdisk_snapshots().await.map_err(refused)?,
            _ => Vec::new(),
        };
        let is_wanted = |one: &Snapshot| request.snapshot_id.is_empty() || request.snapshot_id == one.snapshot_id;
        let all = all.iter().map(shown).filter(is_wanted).collect();
        let (snapshots, next_token) = page(all, |one| &one.snapshot_id, &request.starting_token, request.max_entries)?;
        let entries = snapshots.into_iter().map(|snapshot| SnapshotEntry { snapshot: Some(snapshot) }).collect();
        Ok(wire::ListSnapshotsResponse { entries, next_token })
    }
}

fn parse_source(source: &VolumeContentSource) -> Result<Source<'_>, Status> {
    match (&source.snapshot, &source.volume) {
        (Some(source), None) => parse_snapshot_id(&source.snapshot_id).map(|(disk, name)| (disk, Some(name))),
        (None, Some(source)) => Ok((VolumeId::parse(&source.volume_id)?.disk()?, None)),
        _ => Err(Status::invalid_argument("the source must be either a snapshot or a volume")),
    }
}

fn host_of(node: &str) -> Result<String, Status> {
    let host = node.strip_prefix(NODE_PREFIX).map(str::to_owned);
    host.ok_or_else(|| Status::not_found(format!("there is no node {node:?}: expected {NODE_PREFIX}NAME")))
}

fn volume(id: VolumeId<'_>, size: u64) -> Volume {
    Volume { capacity_bytes: signed(size), volume_id: id.to_string(), content_source: None }
}

fn shown(snapshot: &VdiskSnapshot) -> Snapshot {
    let created_ms = signed(snapshot.created_unix_ms);
    Snapshot {
        size_bytes: signed(snapshot.size),
        snapshot_id: format!("{}@{}", snapshot.disk, snapshot.name),
        source_volume_id: VolumeId::Disk(&snapshot.disk).to_string(),
        creation_time: Some(Timestamp { seconds: created_ms / 1000, nanos: (created_ms % 1000) as i32 * 1_000_000 }),
        ready_to_use: snapshot.unusable.is_none(),
    }
}

fn signed(number: u64) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

fn exists(name: &str) -> Status {
    Status::already_exists(format!("volume {name} exists with another owner, kind, size, source or setting"))
}

/// Removing what does not exist succeeds.
fn gone<T>(outcome: Result<T, Status>) -> Result<Empty, Status> {
    found(outcome).map(|_| Empty {})
}
