//! What nodes do with the buckets of virtual disks (docs/design/disk-fences.md). The caller interprets the descriptor,
//! and decides which datacenter may act.
//!
//! Invariant: every call may fail with `Unavailable`, and can then be repeated.

use std::collections::BTreeSet;

use futures::future::{join_all, try_join_all};
use meridian_admin_api::{RestoreReport, RestoreState};
use meridian_boxed::boxed;
use meridian_env::entropy;
use meridian_history::{History, NewFork, Past, Restores};
use meridian_index::{
    Attributes, BucketOperation, BucketOutcome, BucketRow, BucketSettings, Condition, DESCRIPTOR_KEY, DocumentKind,
    Draft, HoldRow, ListQuery, ObjectBody, ObjectOperation, ObjectOutcome, Operation, Outcome, RESCUE_PREFIX, Refusal,
    VdiskBucket, VdiskLabel, VdiskOperation, VdiskPass, VdiskWriter, VersionMode, query,
};
use meridian_object::Objects;
use meridian_rows::{ObjectError, RefusalCode, refusal, unexpected};
use meridian_types::{BucketId, BucketName, ObjectKey, PartitionId, Stamp, Timestamp, VolumeId};

const DESCRIPTOR_BYTES_MAX: usize = 4096;
/// The user metadata that has the descriptor, in hexadecimal.
const DESCRIPTOR_METADATA: &str = "descriptor";
/// A purge deletes this many objects at once, and this many pages in one call.
const PURGED_KEYS_MAX: usize = 256;
const PURGED_PAGES_MAX: usize = 16;
/// The objects whose bytes are looked for at once.
const CHECKED_KEYS_MAX: usize = 128;

/// The buckets of virtual disks. Cheap to clone.
#[derive(Clone)]
pub struct VdiskBuckets {
    objects: Objects,
    history: History,
}

/// One version of a disk's descriptor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VdiskDescriptor {
    pub bytes: Vec<u8>,
    /// Random, so it differs also between versions with equal bytes.
    pub etag: String,
    pub stamp: Stamp,
    /// It is that of the disk from which this one was forked.
    pub is_inherited: bool,
}

impl VdiskBuckets {
    /// `is_by_admin` as for `History::by_admin`.
    pub fn new(objects: &Objects, is_by_admin: bool) -> Self {
        Self { objects: objects.clone(), history: History::of(objects.buckets()).by_admin(is_by_admin) }
    }

    /// The disks that are not deleted, sorted by name.
    ///
    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn list(&self) -> Result<Vec<VdiskBucket>, ObjectError> {
        self.objects.rows().query(PartitionId::CATALOG, query::Vdisks {}).await
    }

    /// The disk with this name, or whose bucket has it. It may be deleted.
    ///
    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn find(&self, name: &BucketName) -> Result<Option<VdiskBucket>, ObjectError> {
        self.objects.rows().query(PartitionId::CATALOG, query::Vdisk { name: name.clone() }).await
    }

    /// Creates a disk without a descriptor and without fences.
    ///
    /// # Errors
    /// `BucketAlreadyExists`, `QuotaExceeded`; `Refused` for a reserved name, or a class across datacenters.
    #[boxed]
    pub async fn create(
        &self,
        label: VdiskLabel,
        settings: BucketSettings,
        owner: &str,
    ) -> Result<VdiskBucket, ObjectError> {
        self.check_new(&label, owner).await?;
        self.objects.buckets().check_new_vdisk(&label, &settings).await?;
        let (name, own_name) = (label.name.clone(), BucketName::of_vdisk(entropy::secret()));
        let (owner, deadline) = (owner.to_owned(), Timestamp::MAX);
        let creation =
            Box::new(VdiskOperation::Create { own_name: own_name.clone(), label, settings, owner, deadline });
        match self
            .objects
            .rows()
            .propose(PartitionId::CATALOG, Operation::Vdisk(creation), Timestamp::ZERO)
            .await
            .outcome?
        {
            Outcome::Bucket(BucketOutcome::Created { existed: false, .. }) => {
                self.find(&own_name).await?.ok_or(ObjectError::NoSuchBucket(own_name))
            }
            Outcome::Bucket(BucketOutcome::Created { .. }) => Err(ObjectError::BucketAlreadyExists(name)),
            outcome => Err(refusal(&outcome, &name).unwrap_or_else(|| unexpected("a creation", &outcome))),
        }
    }

    /// Forks a disk. Without `at`, that is its `rescue`, or else the present with the other datacenters at their data
    /// watermarks.
    ///
    /// # Errors
    /// Those of `create` and `History::fork_bucket`.
    #[boxed]
    pub async fn fork(
        &self,
        parent: &BucketRow,
        label: VdiskLabel,
        at: Option<&Past>,
        allow_incomplete: bool,
    ) -> Result<VdiskBucket, ObjectError> {
        self.check_new(&label, &parent.owner).await?;
        let rescue = self.rescue(parent).await?.as_ref().map(Past::of);
        self.objects.buckets().check_new_vdisk(&label, &parent.settings).await?;
        let own_name = BucketName::of_vdisk(entropy::secret());
        let id = BucketId::of_vdisk(&own_name).expect("it is the name of a disk");
        let new = NewFork { name: label.name.clone(), own_name, id, disk: Some(label) };
        let name = self.history.create_fork(parent, new, at.or(rescue.as_ref()), allow_incomplete).await?.name.clone();
        self.find(&name).await?.ok_or(ObjectError::NoSuchBucket(name))
    }

    async fn check_new(&self, label: &VdiskLabel, owner: &str) -> Result<(), ObjectError> {
        if self.find(&label.name).await?.is_some_and(|disk| disk.row.is_active()) {
            return Err(ObjectError::BucketAlreadyExists(label.name.clone()));
        }
        self.objects.quotas().check_reservation(owner, label.reserved_bytes).await
    }

    /// Raises the disk's reservation to `bytes`.
    ///
    /// # Errors
    /// `QuotaExceeded`, `NoSuchBucket`.
    #[boxed]
    pub async fn reserve(&self, disk: &BucketRow, bytes: u64) -> Result<(), ObjectError> {
        let row = self.objects.buckets().bucket_row_linearizable(&disk.name).await?;
        let Some(label) = VdiskLabel::of(&row).filter(|label| label.reserved_bytes < bytes) else { return Ok(()) };
        self.objects.quotas().check_reservation(&row.owner, bytes - label.reserved_bytes).await?;
        let (read, text) = (label.document(), VdiskLabel { reserved_bytes: bytes, ..label }.document());
        let revise = |now: Option<&str>| match now == Some(&read) {
            true => Ok(Some(text.clone())),
            false => Err(ObjectError::Busy("the disk was resized at the same time")),
        };
        self.objects.buckets().revise_document(&row.name, DocumentKind::Vdisk, revise).await?
    }

    /// The descriptor now, or at a moment.
    ///
    /// # Errors
    /// Those of `History::shown_row`.
    #[boxed]
    pub async fn descriptor(
        &self,
        disk: &BucketRow,
        at: Option<&Past>,
    ) -> Result<Option<VdiskDescriptor>, ObjectError> {
        let Some(shown) = self.history.shown_row(disk, &descriptor_key(), at).await? else { return Ok(None) };
        let (stamp, is_inherited) = (shown.row.stamp, shown.bucket != disk.id || shown.row.is_imported());
        let descriptor = shown.row.body().and_then(|body| {
            let (_, text) = body.attributes.user_metadata.iter().find(|(name, _)| name == DESCRIPTOR_METADATA)?;
            Some(VdiskDescriptor { bytes: hex::decode(text).ok()?, etag: body.etag.clone(), stamp, is_inherited })
        });
        descriptor.map(Some).ok_or_else(|| ObjectError::Storage(format!("the descriptor of {} is damaged", disk.name)))
    }

    /// Replaces the descriptor with the ETag `replaces`, or writes the first. It is stamped above `above`.
    ///
    /// # Errors
    /// `PreconditionFailed`; `MetadataTooLarge` above 4 KiB.
    #[boxed]
    pub async fn write_descriptor(
        &self,
        disk: &BucketRow,
        bytes: &[u8],
        replaces: Option<&str>,
        above: Timestamp,
    ) -> Result<VdiskDescriptor, ObjectError> {
        if bytes.len() > DESCRIPTOR_BYTES_MAX {
            return Err(ObjectError::MetadataTooLarge);
        }
        let (key, etag) = (descriptor_key(), hex::encode(entropy::request_id().0));
        let mut condition = replaces.map_or(Condition::Absent, |etag| Condition::Etag(etag.to_owned()));
        // A clone whose parent can't be read any more must still be able to replace its own descriptor.
        if disk.settings.may_inherit() && self.descriptor(disk, None).await?.is_none_or(|it| it.is_inherited) {
            condition = self.objects.condition(disk, &key, condition).await?;
        }
        let user_metadata = vec![(DESCRIPTOR_METADATA.to_owned(), hex::encode(bytes))];
        let (attributes, (chunks, parts, checksums)) =
            (Attributes { user_metadata, ..Attributes::default() }, Default::default());
        let body = ObjectBody { size: 0, etag: etag.clone(), attributes, chunks, parts, checksums, annotations: None };
        let (partition, mode) = (self.objects.rows().partition(disk.id, &key), disk.settings.version_mode());
        let put = Draft::with_pass(
            ObjectOperation::Put { bucket: disk.id, key, mode, body, condition },
            Some(VdiskPass::Descriptor),
        );
        let stamp = self.commit(disk, partition, put, above.max(disk.created.timestamp)).await?;
        Ok(VdiskDescriptor { bytes: bytes.to_vec(), etag, stamp, is_inherited: false })
    }

    /// A generation that is greater than `above`, and than each one that has written an object that is known here.
    ///
    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn next_generation(&self, above: u64) -> Result<u64, ObjectError> {
        let rows = self.objects.rows();
        let stamps =
            rows.query_all(vec![query::LastStamps { own: rows.datacenter() }; rows.partitions().into()]).await?;
        let now = rows.stamp().await?; // the fence is stamped above the generation
        Ok(stamps.iter().flatten().map(|stamp| stamp.timestamp).fold(now, Timestamp::max).raw().max(above) + 1)
    }

    /// Makes every partition admit only this writer of this generation. The result is above all writes of the disk.
    ///
    /// # Errors
    /// `Refused` with the code `GenerationEnded` if a fence is higher, or `OperationAborted` for a host while the disk
    /// has a `rescue`.
    #[boxed]
    pub async fn fence(&self, disk: &BucketRow, generation: u64, writer: VdiskWriter) -> Result<Stamp, ObjectError> {
        if writer == VdiskWriter::Host
            && let Some(name) = self.rescue(disk).await?.and_then(|hold| hold.name())
        {
            let message = format!("the last writes of the disk were partly lost: restore or clone its snapshot {name}");
            return Err(ObjectError::Refused { code: RefusalCode::OperationAborted, message });
        }
        let (fence, mut commits) =
            (Operation::Vdisk(Box::new(VdiskOperation::Fence { bucket: disk.id, generation, writer })), Vec::new());
        for partition in 0..self.objects.partitions() {
            commits.push(self.commit(
                disk,
                PartitionId(partition),
                fence.clone().into(),
                Timestamp::from_raw(generation),
            ));
        }
        let mut results = join_all(commits).await;
        // `GenerationEnded` promises that every fence is at least this high, so any other error goes first.
        results.sort_by_key(|result| matches!(result, Err(ObjectError::Refused { .. })));
        Ok(results.into_iter().collect::<Result<Vec<_>, _>>()?.into_iter().max().expect("there is a partition"))
    }

    /// Starts or continues the restore of this generation, whose writer must be `Node`. Repeat it until it is done.
    ///
    /// # Errors
    /// Those of `Restores::start`; `Refused` with the code `GenerationEnded`.
    #[boxed]
    pub async fn restore(
        &self,
        disk: &BucketRow,
        generation: u64,
        snapshot: &str,
    ) -> Result<RestoreReport, ObjectError> {
        let report = Restores::new(&self.objects).restore_vdisk(disk, generation, snapshot).await?;
        if report.state == RestoreState::Done {
            for hold in self.rescues(disk).await? {
                self.history.remove_hold(disk.id, hold.id).await?;
            }
        }
        Ok(report)
    }

    /// Whether the disk, its history or a disk that it inherits from has bytes in one of `volumes`.
    ///
    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn uses_any(&self, disk: &BucketRow, volumes: &BTreeSet<VolumeId>) -> Result<bool, ObjectError> {
        let rows = self.objects.rows();
        for layer in self.history.layers(disk, None).await? {
            for partition in (0..rows.partitions()).map(PartitionId) {
                let mut from = None;
                loop {
                    let (used, next) =
                        rows.query(partition, query::VolumesOfBucket { bucket: layer.bucket(), from }).await?;
                    if !used.is_disjoint(volumes) {
                        return Ok(true);
                    }
                    let Some(next) = next else { break };
                    from = Some(next);
                }
            }
        }
        Ok(false)
    }

    /// The first object of the disk whose bytes no reachable node has, and why.
    ///
    /// # Errors
    /// `Unavailable` if the objects can't be listed.
    #[boxed]
    pub async fn first_unreadable(&self, disk: &BucketRow) -> Result<Option<String>, ObjectError> {
        let mut after = None;
        let layers = self.history.layers(disk, None).await?;
        let check = async |key: &ObjectKey| {
            let Some(shown) = self.history.shown_row(disk, key, None).await? else { return Ok(None) };
            let chunks = shown.row.body().map_or(&[][..], |body| &body.chunks);
            let present = self.objects.chunks().check_present(chunks).await;
            Ok::<_, ObjectError>(present.err().map(|error| format!("{key}: {error}")))
        };
        loop {
            let page = self
                .history
                .list_layers(&layers, ListQuery { after, limit: CHECKED_KEYS_MAX, ..ListQuery::default() }, 0)
                .await?
                .page;
            let mut checks = Vec::new();
            for object in &page.entries {
                checks.push(check(&object.key));
            }
            let unreadable = try_join_all(checks).await?.into_iter().flatten().next();
            after = page.entries.last().filter(|_| page.truncated).map(|last| last.key.to_string());
            if unreadable.is_some() || after.is_none() {
                return Ok(unreadable);
            }
        }
    }

    /// The snapshot at the recovery point, if the present may be no prefix of the disk's writes.
    ///
    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn rescue(&self, disk: &BucketRow) -> Result<Option<HoldRow>, ObjectError> {
        Ok(self.rescues(disk).await?.into_iter().max_by_key(|hold| hold.moment.time))
    }

    async fn rescues(&self, disk: &BucketRow) -> Result<Vec<HoldRow>, ObjectError> {
        let holds = self.history.holds_of(disk.id).await?;
        Ok(holds
            .moments()
            .filter(|hold| hold.name().is_some_and(|name| name.starts_with(RESCUE_PREFIX)))
            .cloned()
            .collect())
    }

    /// Deletes up to 4,096 objects in a generation whose writer is `Node`. When none is left, deletes the bucket and
    /// returns true.
    ///
    /// # Errors
    /// `Refused` with the code `GenerationEnded`.
    #[boxed]
    pub async fn purge(&self, disk: &BucketRow, generation: u64) -> Result<bool, ObjectError> {
        // A failed restore would keep its holds for ever.
        Restores::new(&self.objects).cancel(disk.id, true).await?;
        // What a clone inherits goes with its hold.
        let own = BucketRow { settings: BucketSettings::default(), ..disk.clone() };
        let layers = self.history.layers(&own, None).await?;
        let above = self.descriptor(&own, None).await?.map_or(Timestamp::ZERO, |it| it.stamp.timestamp);
        for _ in 0..PURGED_PAGES_MAX {
            let page = self
                .history
                .list_layers(&layers, ListQuery { limit: PURGED_KEYS_MAX, ..ListQuery::default() }, 0)
                .await?
                .page;
            let mut deletes = Vec::new();
            for object in page.entries {
                if object.key.as_str() != DESCRIPTOR_KEY {
                    deletes.push(self.delete(
                        disk,
                        VdiskPass::Generation(generation, VdiskWriter::Node),
                        object.key,
                        above,
                    ));
                }
            }
            try_join_all(deletes).await?;
            if !page.truncated {
                return self.delete_bucket(disk).await.map(|()| true);
            }
        }
        Ok(false)
    }

    /// Needs no write freeze: no other datacenter has an open fence, and the id is never used again.
    async fn delete_bucket(&self, disk: &BucketRow) -> Result<(), ObjectError> {
        let deletion = BucketOperation::Delete { name: disk.name.clone(), bucket: disk.id };
        match self.objects.rows().propose(PartitionId::CATALOG, deletion, Timestamp::ZERO).await.outcome? {
            // The descriptor goes last, because a disk without one looks like a new one.
            Outcome::Bucket(BucketOutcome::Deleted) | Outcome::Refused(Refusal::BucketGone) => {
                self.delete(disk, VdiskPass::Descriptor, descriptor_key(), Timestamp::ZERO).await
            }
            outcome => Err(refusal(&outcome, &disk.name).unwrap_or_else(|| unexpected("a deletion", &outcome))),
        }
    }

    async fn delete(
        &self,
        disk: &BucketRow,
        pass: VdiskPass,
        key: ObjectKey,
        above: Timestamp,
    ) -> Result<(), ObjectError> {
        let partition = self.objects.rows().partition(disk.id, &key);
        let delete =
            ObjectOperation::Delete { bucket: disk.id, key, mode: VersionMode::Null, condition: Condition::None };
        self.commit(disk, partition, Draft::with_pass(delete, Some(pass)), above).await.map(drop)
    }

    async fn commit(
        &self,
        disk: &BucketRow,
        partition: PartitionId,
        draft: Draft,
        above: Timestamp,
    ) -> Result<Stamp, ObjectError> {
        match self.objects.rows().propose(partition, draft, above).await.outcome? {
            Outcome::Object(ObjectOutcome::Stored { stamp, .. } | ObjectOutcome::Deleted { stamp, .. })
            | Outcome::VdiskFenced { stamp } => Ok(stamp),
            outcome => Err(refusal(&outcome, &disk.name).unwrap_or_else(|| unexpected("a change of a disk", &outcome))),
        }
    }
}

fn descriptor_key() -> ObjectKey {
    DESCRIPTOR_KEY.parse().expect("it is a valid key")
}
