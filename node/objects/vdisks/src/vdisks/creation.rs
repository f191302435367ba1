//! Creates empty disks, and finishes every creation.
//!
//! Invariant: the class of a disk names its failover datacenters (`class-names-datacenters`).

use std::collections::BTreeSet;

use meridian_admin_api::{NewVdisk, Vdisk};
use meridian_boxed::boxed;
use meridian_index::{DatacenterState, query};
use meridian_object::{
    BucketSettings, ClassSettings, DefaultEncryption, DefaultMethod, DocumentKind, ObjectError, STANDARD_CLASS,
    VdiskBucket, VdiskLabel, key_name,
};
use meridian_types::{BucketName, DatacenterId, PartitionId, ReplicaCode, Timestamp};

use super::changes::until_decided;
use super::{Vdisks, origin_of};
use crate::descriptor::{Descriptor, Origin, Settings, Source, State, check_size, conflict, encode, invalid};

const FAILOVERS_MAX: usize = 5;
const KEY_LENGTH_MAX: usize = 256;

impl Vdisks {
    /// Creates a disk of the account with the id `account`. In a new cluster, one with a failover may wait for 25 s.
    ///
    /// # Errors
    /// `InvalidArgument` or `Refused` for a setting that can't be met; `QuotaExceeded` for a thick disk.
    #[boxed]
    pub async fn create(&self, request: NewVdisk, account: &str) -> Result<Vdisk, ObjectError> {
        let NewVdisk { name, size, thick, compressed, encrypted, kms_key, class, replica_code, failover, remote_ack } =
            request;
        let (name, encrypted) = (parse_name(&name)?, encrypted || kms_key.is_some());
        check_size(size, 0)?;
        if remote_ack && failover.is_empty() {
            return Err(invalid("remote_ack", "it needs a failover datacenter"));
        }
        let sites = self.sites(&failover).await?;
        let settings = Settings { thick, compressed, encrypted, kms_key, class, replica_code, remote_ack, sites };
        let origin =
            Origin { settings, source: Source::Empty, first: Descriptor::new(size, self.objects.datacenter()) };
        let created = match self.existing(&name).await? {
            Some(disk) => Ok(disk),
            None => self.disks.create(label(&name, &origin), self.placement(&origin.settings).await?, account).await,
        };
        let disk = self.or_winner(created, &name, account).await?;
        if origin_of(&disk)? != origin {
            return Err(taken(&name));
        }
        self.finish_creation(&disk).await
    }

    pub(super) async fn existing(&self, name: &BucketName) -> Result<Option<VdiskBucket>, ObjectError> {
        Ok(self.disks.find(name).await?.filter(|disk| disk.row.is_active()))
    }

    /// The disk that was `created`, or that of a concurrent request of the same account.
    pub(super) async fn or_winner(
        &self,
        created: Result<VdiskBucket, ObjectError>,
        name: &BucketName,
        account: &str,
    ) -> Result<VdiskBucket, ObjectError> {
        let found = match created {
            Err(ObjectError::BucketAlreadyExists(_)) => self.existing(name).await?,
            created => Some(created?),
        };
        found.filter(|disk| disk.row.owner == account).ok_or_else(|| taken(name))
    }

    /// Writes the first descriptor, unless there is one.
    #[boxed]
    pub(super) async fn finish_creation(&self, disk: &VdiskBucket) -> Result<Vdisk, ObjectError> {
        until_decided(|| {
            Box::pin(async {
                let (mut read, origin) = (self.read(disk).await?, origin_of(disk)?);
                if origin.first.owner != self.objects.datacenter() {
                    return Err(taken(&disk.name));
                }
                if read.descriptor.state == State::Deleting {
                    return Err(read.descriptor.busy());
                }
                if read.descriptor.state == State::Creating {
                    if !origin.settings.sites.is_empty() {
                        // Otherwise writes could be acknowledged before a failover is possible.
                        self.history.prepare_history(&disk.row).await?;
                    }
                    let next = read.descriptor.with(State::Detached);
                    let above = next.needs.values().copied().fold(Timestamp::ZERO, Timestamp::max);
                    read = self.write(disk, read, next, above).await?;
                }
                self.shown(disk, read.descriptor).await
            })
        })
        .await
    }

    async fn sites(&self, failover: &[String]) -> Result<BTreeSet<DatacenterId>, ObjectError> {
        let (mut sites, here) = (BTreeSet::new(), self.objects.region().to_string());
        if failover.len() > FAILOVERS_MAX || failover.contains(&here) {
            return Err(invalid("failover", format!("name at most {FAILOVERS_MAX} datacenters other than {here}")));
        }
        for name in failover {
            sites.extend([self.member_named(name).await?, self.objects.datacenter()]);
        }
        Ok(sites)
    }

    /// The datacenters that are neither joining, leaving nor lost.
    async fn full_members(&self) -> Result<Vec<(DatacenterId, String)>, ObjectError> {
        let rows = self.objects.rows().query(PartitionId::CATALOG, query::Datacenters {}).await?;
        let mut members = self.objects.rows().members();
        members.retain(|(id, _)| rows.iter().all(|row| row.id != *id || row.state == DatacenterState::Member));
        Ok(members)
    }

    pub(super) async fn member_named(&self, name: &str) -> Result<DatacenterId, ObjectError> {
        let found = self.full_members().await?.into_iter().find(|(_, known)| known == name).map(|(id, _)| id);
        found.ok_or_else(|| invalid("datacenter", format!("{name:?} is not a member: see `meridian dc list`")))
    }

    /// Refuses all that would fail the first write, because the settings can't be changed.
    #[boxed]
    async fn placement(&self, wanted: &Settings) -> Result<BucketSettings, ObjectError> {
        let code = wanted.replica_code.as_deref().map(str::parse::<ReplicaCode>).transpose();
        let code = code.map_err(|error| invalid("replica_code", error))?;
        code.map_or(Ok(()), |code| self.buckets.check_code(code))?;
        let mut settings = BucketSettings { code, ..BucketSettings::default() };
        if let Some(id) = &wanted.kms_key
            && (id.len() > KEY_LENGTH_MAX
                || self.objects.kms().kms_key(key_name(id)).await?.is_none_or(|key| key.disabled))
        {
            return Err(invalid("kms_key", "it is missing or disabled: see `meridian kms list`"));
        }
        if wanted.encrypted {
            let method =
                wanted.kms_key.clone().map_or(DefaultMethod::Managed, |id| DefaultMethod::Kms { key_id: Some(id) });
            settings
                .documents
                .insert(DocumentKind::Encryption, DefaultEncryption { method, bucket_key: false }.to_text());
        }
        let name = match self.buckets.class_document(wanted.class.as_deref().unwrap_or(STANDARD_CLASS)).await? {
            Some(name) => name,
            None if wanted.sites.is_empty() => return Ok(settings),
            None => self.class_for(wanted.sites.clone(), code).await?,
        };
        let class = self.buckets.classes().await?.named(&name).map(|row| row.settings.clone()).unwrap_or_default();
        if !class.allows(self.objects.datacenter()) || !wanted.sites.is_subset(&class.datacenters) {
            let reason =
                format!("{name} must name this datacenter and those for the failover: see `meridian class list`");
            return Err(invalid("class", reason));
        }
        if class.choice().zip(code).is_some_and(|(own, given)| own.named() != Some(given)) {
            return Err(invalid("replica_code", format!("the class {name} has another one")));
        }
        settings.documents.insert(DocumentKind::StorageClass, name);
        Ok(settings)
    }

    /// A class that names `sites`, and further datacenters if the replica code asks for more copies.
    async fn class_for(
        &self,
        mut sites: BTreeSet<DatacenterId>,
        code: Option<ReplicaCode>,
    ) -> Result<String, ObjectError> {
        let wanted = self.buckets.datacenter_count(&ClassSettings { code, ..ClassSettings::default() });
        if code.is_some() && wanted < sites.len() {
            return Err(invalid("replica_code", "its first digit must be at least the number of failover datacenters"));
        }
        for (member, _) in self.full_members().await? {
            if sites.len() < wanted {
                sites.insert(member);
            }
        }
        let name = sites.iter().fold("vdisk".to_owned(), |name, site| format!("{name}-{}", u8::from(*site)));
        let classes = self.buckets.classes().await?;
        if classes.named(&name).is_none() {
            let standard = classes.named(STANDARD_CLASS).map(|row| row.settings.clone()).unwrap_or_default();
            let class =
                ClassSettings { code: None, is_auto: false, datacenters: sites, layouts: Vec::new(), ..standard };
            self.buckets.put_class(&name, true, false, |new| *new = class).await?;
        }
        Ok(name)
    }
}

pub(super) fn parse_name(text: &str) -> Result<BucketName, ObjectError> {
    let name: BucketName = text.parse().map_err(|error| invalid("name", error))?;
    if name.is_of_vdisk() { Err(invalid("name", "it could be mistaken for the id of a disk")) } else { Ok(name) }
}

pub(super) fn label(name: &BucketName, origin: &Origin) -> VdiskLabel {
    let reserved_bytes = if origin.settings.thick { origin.first.size } else { 0 };
    VdiskLabel {
        name: name.clone(),
        reserved_bytes,
        request: encode(origin),
        sites: origin.settings.sites.clone(),
        turn: 0,
    }
}

pub(super) fn taken(name: &BucketName) -> ObjectError {
    conflict(format!("the disk {name} exists, and was created by a different request: choose another name"))
}
