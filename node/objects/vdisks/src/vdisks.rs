//! `Vdisks`: finds, reads and shows disks. The modules below change them.

mod changes;
mod copies;
mod creation;
mod restore_points;
mod snapshots;

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use meridian_admin_api::{RecoveryPoint, Vdisk, VdiskState};
use meridian_boxed::boxed;
use meridian_history::{History, Past};
use meridian_index::{DESCRIPTOR_KEY, DatacenterState, Having, query};
use meridian_object::{Buckets, ObjectError, Objects, RefusalCode, VdiskBucket};
use meridian_types::{DatacenterId, PartitionId, Timestamp, VolumeId};

use crate::buckets::{VdiskBuckets, VdiskDescriptor};
use crate::descriptor::{Descriptor, Origin, Source, State, conflict, decode, encode};

/// How many disks a listing reads at once.
const READS_MAX: usize = 16;

/// The virtual disks, for one request.
///
/// # Errors
/// All operations return `Refused` with the code `NoSuchBucket` for a missing disk or snapshot, and with the code
/// `OperationAborted` if the state or the datacenter is wrong. After `Unavailable` or `Busy`, an operation may be
/// partly done, and should be repeated.
pub struct Vdisks {
    objects: Objects,
    buckets: Buckets,
    history: History,
    disks: VdiskBuckets,
    missing: MissingVolumes,
}

/// For each datacenter that has listed its files, the volumes that it can't read by itself. The value is true if its
/// watermark does not wait for them.
type MissingVolumes = BTreeMap<DatacenterId, BTreeMap<VolumeId, bool>>;

/// The present descriptor of a disk.
struct Reading {
    descriptor: Descriptor,
    stored: Option<VdiskDescriptor>,
}

impl Vdisks {
    /// `is_by_admin` as for `History::by_admin`.
    pub fn new(objects: &Objects, is_by_admin: bool) -> Self {
        let (buckets, disks) = (objects.buckets().clone(), VdiskBuckets::new(objects, is_by_admin));
        let history = History::of(&buckets).by_admin(is_by_admin);
        Self { objects: objects.clone(), buckets, history, disks, missing: BTreeMap::new() }
    }

    /// Makes the recovery points depend on the files that exist, and not only on the watermarks (`count-what-exists`).
    #[must_use]
    pub fn with_missing(self, missing: MissingVolumes) -> Self {
        Self { missing, ..self }
    }

    /// The members that can take over. When all that the disk names have left, those of its class replace them.
    async fn sites_of(&self, disk: &VdiskBucket, owner: DatacenterId) -> Result<Vec<DatacenterId>, ObjectError> {
        let named = origin_of(disk)?.settings.sites;
        let others = |sites: &BTreeSet<DatacenterId>| -> Vec<_> {
            sites.iter().copied().filter(|site| *site != owner && self.is_member(*site)).collect()
        };
        match Buckets::default_class(&disk.row).filter(|_| !named.is_empty() && others(&named).is_empty()) {
            Some(class) => Ok(self
                .buckets
                .classes()
                .await?
                .named(class)
                .map(|it| others(&it.settings.datacenters))
                .unwrap_or_default()),
            None => Ok(others(&named)),
        }
    }

    /// Whether `site` misses bytes of the disk that its watermark covers. A site that the disk does not name has a
    /// watermark before it has the older volumes. So without its list of files, the result is `None`.
    async fn misses_bytes(
        &self,
        disk: &VdiskBucket,
        site: DatacenterId,
        is_named: bool,
    ) -> Result<Option<bool>, ObjectError> {
        let rescue = self.disks.rescue(&disk.row).await?.and_then(|hold| hold.name());
        if rescue.is_some_and(|name| name.ends_with(meridian_index::PARTIAL_RESCUE_SUFFIX)) {
            return Ok(Some(true));
        }
        let Some(missing) = self.missing.get(&site) else { return Ok(is_named.then_some(false)) };
        let volumes: BTreeSet<_> =
            missing.iter().filter(|(_, is_passed)| **is_passed || !is_named).map(|(volume, _)| *volume).collect();
        Ok(Some(!volumes.is_empty() && self.disks.uses_any(&disk.row, &volumes).await?))
    }

    /// The disk with this name or id. It may be deleted.
    #[boxed]
    pub async fn find(&self, text: &str) -> Result<VdiskBucket, ObjectError> {
        let name = text.parse().map_err(|_| missing(text))?;
        self.disks.find(&name).await?.ok_or_else(|| missing(text))
    }

    #[boxed]
    pub async fn show(&self, disk: &VdiskBucket) -> Result<Vdisk, ObjectError> {
        let descriptor = match self.read(disk).await {
            // It may have lost its parent with a datacenter. That must not hide all other disks.
            Err(_) if self.is_unfinished_clone(disk).await? => descriptor_of(disk, None)?,
            read => read?.descriptor,
        };
        self.shown(disk, descriptor).await
    }

    async fn is_unfinished_clone(&self, disk: &VdiskBucket) -> Result<bool, ObjectError> {
        let (row, key) = (&disk.row, DESCRIPTOR_KEY.parse().expect("it is a valid key"));
        Ok(row.is_active()
            && row.settings.may_inherit()
            && self.objects.rows().row(row.id, &key, query::Which::Current).await?.is_none())
    }

    /// Shows disks that are not deleted, sorted by name.
    #[boxed]
    pub async fn show_all(&self, disks: &[VdiskBucket]) -> Result<Vec<Vdisk>, ObjectError> {
        let reads: Vec<_> = disks.iter().map(|disk| self.show(disk)).collect();
        let mut shown: Vec<Vdisk> = stream::iter(reads).buffered(READS_MAX).try_collect().await?;
        shown.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(shown)
    }

    /// All disks of the cluster. If this node knows of none, that needs no quorum.
    #[boxed]
    pub async fn all(&self) -> Result<Vec<VdiskBucket>, ObjectError> {
        let known = self
            .objects
            .rows()
            .meta()
            .query_applied(PartitionId::CATALOG, query::CountWith { setting: Having::VDISK })
            .await;
        if known.is_ok_and(|count| count == 0) {
            return Ok(Vec::new());
        }
        self.disks.list().await
    }

    #[boxed]
    async fn shown(&self, disk: &VdiskBucket, descriptor: Descriptor) -> Result<Vdisk, ObjectError> {
        let (rows, row, Origin { settings, source, first }) = (self.objects.rows(), &disk.row, origin_of(disk)?);
        let usages = rows.query_all(vec![query::BucketUsage { bucket: row.id }; rows.partitions().into()]).await?;
        let (mut failover, mut unprotected, sites) = (Vec::new(), None, self.sites_of(disk, descriptor.owner).await?);
        for site in &sites {
            let (point, datacenter) = (self.recovery_point(disk, &descriptor, *site).await?, rows.name_of(*site));
            let misses_bytes = self.misses_bytes(disk, *site, settings.sites.contains(site)).await?;
            if misses_bytes == Some(true) {
                unprotected =
                    Some(format!("{datacenter} is missing some of its bytes; see `meridian replication status`"));
            }
            let point = point.filter(|_| misses_bytes == Some(false));
            failover.push(RecoveryPoint { datacenter, unix_ms: point.map(|time| self.acknowledged_ms(time)) });
        }
        if sites.is_empty() && !settings.sites.is_empty() && rows.members().len() > 1 {
            // A class that was set to its owner alone is meant to have no failover.
            let (class, classes) = (Buckets::default_class(row).unwrap_or_default(), self.buckets.classes().await?);
            if classes.named(class).is_some_and(|it| it.settings.datacenters.iter().any(|id| !self.is_member(*id))) {
                let advice = format!("add another with `meridian class set {class} --datacenters ...`");
                unprotected = Some(format!("its failover datacenters have left; {advice}"));
            }
        }
        let mut remote_ack = settings.remote_ack;
        if remote_ack && !sites.iter().any(|site| settings.sites.contains(site)) {
            // Writes would wait for ever. The catalog decides, because this node may not know a new member yet.
            let all = rows.query(PartitionId::CATALOG, query::Datacenters {}).await?;
            let has_left = |id: DatacenterId| {
                all.iter()
                    .any(|it| it.id == id && matches!(it.state, DatacenterState::Lost | DatacenterState::Forgotten))
            };
            remote_ack = settings.sites.iter().any(|site| *site != descriptor.owner && !has_left(*site));
        }
        let (state, host) = match descriptor.state {
            State::Creating => (VdiskState::Creating, None),
            State::Detached => (VdiskState::Detached, None),
            State::Attached { host } => (VdiskState::Attached, Some(host)),
            State::Restoring { .. } => (VdiskState::Restoring, None),
            State::Moving { .. } => (VdiskState::Moving, None),
            State::Deleting => (VdiskState::Deleting, None),
        };
        Ok(Vdisk {
            name: disk.name.to_string(),
            id: row.name.to_string(),
            bucket: row.name.to_string(),
            size: descriptor.size,
            used: usages.iter().map(|usage| usage.stored().bytes).sum(),
            thick: settings.thick,
            compressed: settings.compressed,
            encrypted: settings.encrypted,
            kms_key: settings.kms_key,
            class: settings.class,
            replica_code: settings.replica_code,
            remote_ack,
            state,
            datacenter: self.name_of(descriptor.owner).await?,
            generation: if descriptor.generation == first.generation { 0 } else { descriptor.generation },
            host,
            source: match source {
                Source::Empty => None,
                Source::Clone { of } | Source::Failover { of, .. } => Some(of),
            },
            failover,
            unprotected,
            undo: None,
            created_unix_ms: row.created.timestamp.unix_ms(),
        })
    }

    #[boxed]
    async fn read(&self, disk: &VdiskBucket) -> Result<Reading, ObjectError> {
        if !disk.row.is_active() {
            return Err(missing(disk.name.as_str()));
        }
        let stored = self.disks.descriptor(&disk.row, None).await?;
        let mut descriptor = descriptor_of(disk, stored.as_ref())?;
        if matches!(descriptor.state, State::Moving { .. })
            && self.is_member(descriptor.owner)
            && descriptor.has_needs(|writer| self.watermark(writer, descriptor.owner))
        {
            descriptor.state = State::Detached;
        }
        Ok(Reading { descriptor, stored })
    }

    /// Like `read`, for a change.
    async fn read_own(&self, disk: &VdiskBucket) -> Result<Reading, ObjectError> {
        let mut reading = self.read(disk).await?;
        if matches!(reading.descriptor.state, State::Moving { .. }) {
            // Another node may have shown the end of the move already.
            self.history.data_watermarks().await?;
            reading = self.read(disk).await?;
        }
        let owner = reading.descriptor.owner;
        self.check_membership_known(owner).await?;
        let advice = match self.is_member(owner) {
            _ if owner == self.objects.datacenter() => return Ok(reading),
            true => ": send the request there, or if it has failed, use",
            false => ", which has left the cluster: use",
        };
        let (name, owner) = (&disk.name, self.name_of(owner).await?);
        Err(conflict(format!("the disk {name} belongs to {owner}{advice} `meridian vdisk failover`")))
    }

    async fn read_at(&self, disk: &VdiskBucket, past: &Past) -> Result<Descriptor, ObjectError> {
        descriptor_of(disk, self.disks.descriptor(&disk.row, Some(past)).await?.as_ref())
    }

    /// Replaces what was `read`, with a stamp above `above`.
    ///
    /// # Errors
    /// `PreconditionFailed` if another change was faster.
    #[boxed]
    async fn write(
        &self,
        disk: &VdiskBucket,
        read: Reading,
        descriptor: Descriptor,
        above: Timestamp,
    ) -> Result<Reading, ObjectError> {
        if descriptor == read.descriptor {
            return Ok(read);
        }
        let stamps = [Some(disk.row.created), read.stored.as_ref().map(|stored| stored.stamp)];
        let above = stamps.iter().flatten().fold(above, |above, stamp| above.max(stamp.timestamp));
        let (text, etag) = (encode(&descriptor), read.stored.as_ref().map(|stored| stored.etag.as_str()));
        let stored = self.disks.write_descriptor(&disk.row, text.as_bytes(), etag, above).await?;
        Ok(Reading { descriptor, stored: Some(stored) })
    }

    /// The time up to which `holder` is known to have the writes of `writer`, with their bytes. If a datacenter has
    /// left, all that remains of it has arrived.
    fn watermark(&self, writer: DatacenterId, holder: DatacenterId) -> Timestamp {
        let others = self.objects.rows().others();
        if writer == holder || !self.is_member(writer) {
            Timestamp::MAX
        } else if holder == self.objects.datacenter() {
            others.data_watermarks().into_iter().find(|(id, _)| *id == writer).map_or(Timestamp::ZERO, |(_, at)| at)
        } else {
            others.reported_watermark(writer, holder)
        }
    }

    fn is_member(&self, datacenter: DatacenterId) -> bool {
        self.objects.rows().members().iter().any(|(id, _)| *id == datacenter)
    }

    /// `is_member` follows the catalog with a delay. Until then, no decision may depend on it.
    #[boxed]
    async fn check_membership_known(&self, id: DatacenterId) -> Result<(), ObjectError> {
        if id == self.objects.datacenter() {
            return Ok(());
        }
        let all = self.objects.rows().query(PartitionId::CATALOG, query::Datacenters {}).await?;
        if all.iter().any(|row| row.id == id && row.state.takes_part() != self.is_member(id)) {
            return Err(ObjectError::unavailable("the disk's datacenter has just joined or left: repeat the request"));
        }
        Ok(())
    }

    /// Also knows the datacenters that have left.
    async fn name_of(&self, id: DatacenterId) -> Result<String, ObjectError> {
        let rows = self.objects.rows();
        if self.is_member(id) {
            return Ok(rows.name_of(id));
        }
        let all = rows.query(PartitionId::CATALOG, query::Datacenters {}).await?;
        Ok(all.iter().find(|row| row.id == id).map_or_else(|| rows.name_of(id), |row| row.name.to_string()))
    }
}

fn origin_of(disk: &VdiskBucket) -> Result<Origin, ObjectError> {
    decode(disk.label.request.as_bytes())
}

fn descriptor_of(disk: &VdiskBucket, stored: Option<&VdiskDescriptor>) -> Result<Descriptor, ObjectError> {
    match stored.map(|stored| decode::<Descriptor>(&stored.bytes)).transpose()? {
        Some(own) if own.disk == disk.row.name.as_str() => Ok(own),
        _ => Ok(Descriptor { disk: disk.row.name.to_string(), ..origin_of(disk)?.first }),
    }
}

fn missing(name: &str) -> ObjectError {
    let message = format!("there is no virtual disk {name:?}: see `meridian vdisk list`");
    ObjectError::Refused { code: RefusalCode::NoSuchBucket, message }
}
