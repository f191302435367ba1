//! Cloud drives: buckets that show a bucket of a remote store (docs/design/drives.md). This file finds the state of a
//! key. A backup writes the changes of clients back.
//!
//! Invariants: an unconfirmed row decides alone. For every other key the remote decides, and the row is a cache. The
//! row is always read before the remote is asked, so a write that moves to the remote meanwhile is not missed.

mod blocks;
mod bytes;
mod list;
mod store;
pub(crate) mod workers;

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use meridian_admin_api::DriveUsage;
use meridian_backup::Drive;
use meridian_boxed::boxed;
use meridian_env::Cache;
use meridian_index::query::{self, Which};
use meridian_index::{
    BaseKind, BucketRow, DocumentKind, DriveStep, Having, ObjectVersion, Operation, Outcome, Refusal, VersionId,
    VersionKind,
};
use meridian_object::{Base, ListPage, ListRequest, Objects, ReadRow, VersionRef, read_row};
use meridian_rows::{ObjectError, RequestTrace, VersionName, refusal, unexpected};
use meridian_types::{BucketId, BucketName, ObjectKey, Stamp, Timestamp};
use meridian_workers::Workers;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::bytes::{DriveBytes, Fill};
use self::store::{DriveStore, Found};

/// For this long after a comparison with the remote, a node trusts a row.
const TRUST: Duration = Duration::from_secs(10);
/// The most comparisons that a node remembers.
const TRUSTED_MAX: usize = 16_384;
/// How long the read of a cached object waits for the comparison.
const CACHED_WAIT: Duration = Duration::from_secs(1);
/// How often a request tries to record what the remote has.
const ATTEMPTS_MAX: usize = 3;

/// What a node keeps in memory for all cloud drives.
#[derive(Default)]
pub struct DriveState {
    /// Reads of confirmed objects whose bytes were cached, and reads that needed the remote.
    pub hits: AtomicU64,
    pub misses: AtomicU64,
    pub evicted_bytes: AtomicU64,
    /// The remote's ETag of a key, and when it was seen.
    pub(crate) trusted: Cache<(BucketId, ObjectKey), (String, Instant), TRUSTED_MAX>,
    fills: Mutex<HashMap<(BucketId, ObjectKey), Fill>>,
    pub(crate) usage: Mutex<BTreeMap<BucketId, DriveUsage>>,
    pub(crate) workers: OnceLock<Workers>,
}

impl DriveState {
    /// The sum over all drives. It is zero unless this node leads the catalog.
    pub fn usage(&self) -> DriveUsage {
        self.usage.lock().values().fold(DriveUsage::default(), |sum, usage| sum.plus(*usage))
    }

    fn trusts(&self, name: &(BucketId, ObjectKey), etag: &str) -> bool {
        self.trusted.get(name).is_some_and(|(seen, at)| seen == etag && at.elapsed() < TRUST)
    }

    fn trust(&self, name: (BucketId, ObjectKey), etag: &str) {
        self.trusted.insert(name, (etag.to_owned(), Instant::now()));
    }
}

/// The state of a key.
enum State {
    /// The key's row, which is up to date.
    Recorded(Option<Box<ObjectVersion>>),
    /// What the remote has. The row differs, and can't be changed now.
    Unrecorded(Option<Box<Found>>),
}

/// The cloud drives of a node. Cheap to clone.
#[derive(Clone)]
pub struct Drives {
    objects: Objects,
    state: Arc<DriveState>,
}

impl Drives {
    /// Becomes the base of the cloud drives in `objects`, and starts their workers.
    pub fn start(objects: &Objects, workers: &Workers) -> Self {
        let drives = Self { objects: objects.clone(), state: Arc::default() };
        objects.set_base(BaseKind::Remote, Arc::new(RemoteBase(Arc::clone(&drives.state))));
        workers::start(&drives, workers);
        drives
    }

    pub fn state(&self) -> &DriveState {
        &self.state
    }

    /// Changes the given settings of a cloud drive.
    ///
    /// # Errors
    /// `InvalidArgument` for an ordinary bucket; `NoSuchBucket`, `Busy`, `Unavailable`.
    pub async fn change_drive(
        &self,
        name: &BucketName,
        cache_size_bytes: Option<u64>,
        opaque_etags: Option<bool>,
    ) -> Result<Arc<BucketRow>, ObjectError> {
        let revised = self.objects.buckets().revise_document(name, DocumentKind::Drive, |text| {
            let Some(mut drive) = text.and_then(|text| serde_json::from_str::<Drive>(text).ok()) else {
                let reason = format!("{name} is no cloud drive: create one with `meridian bucket create --remote`");
                return Err(ObjectError::InvalidArgument { argument: "bucket", reason });
            };
            drive.cache_size_bytes = cache_size_bytes.unwrap_or(drive.cache_size_bytes);
            drive.opaque_etags = opaque_etags.unwrap_or(drive.opaque_etags);
            Ok(Some(drive.document()))
        });
        revised.await??;
        self.objects.buckets().bucket_row_linearizable(name).await
    }

    /// The setting for a new bucket that shows `location`, which is `REMOTE/BUCKET`.
    ///
    /// # Errors
    /// `InvalidArgument` if the location is malformed, or Meridian uses that bucket already; `Unavailable` if it can't
    /// be listed; those of `usable_remote`.
    #[boxed]
    pub async fn drive_document(
        &self,
        location: &str,
        cache_size_bytes: u64,
        opaque_etags: bool,
    ) -> Result<(DocumentKind, String), ObjectError> {
        let invalid = |reason| ObjectError::InvalidArgument { argument: "remote", reason };
        let is_name = |name: &str| {
            name.starts_with(|c: char| c.is_ascii_alphanumeric())
                && name.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
        };
        let Some((remote, bucket)) = location.split_once('/').filter(|(_, bucket)| is_name(bucket)) else {
            return Err(invalid(format!("{location:?} does not have the form REMOTE/BUCKET")));
        };
        let place = self.objects.buckets().remote_stores().usable_remote(remote).await?.location;
        let aliases = self.objects.buckets().remote_stores().remotes_of_store(&place).await?;
        if let Some(own) = aliases.iter().find(|it| it.location.bucket() == bucket) {
            return Err(invalid(format!(
                "the remote {} keeps tiers and backups in {bucket}, and clients of a drive could delete them: \
                 register the remote with another bucket",
                own.name
            )));
        }
        for row in self.objects.buckets().buckets_with(&Having::BACKUPS).await? {
            let mut targets = meridian_backup::backups(&row)
                .into_iter()
                .map(|backup| backup.to)
                .chain(meridian_backup::allowed_destinations(&row));
            if targets.any(|to| to.bucket.as_deref() == Some(bucket) && aliases.iter().any(|it| it.name == to.remote)) {
                return Err(invalid(format!("the bucket {} writes to {location} already", row.name)));
            }
        }
        let (remote, bucket, backup) = (remote.to_owned(), bucket.to_owned(), meridian_env::entropy::below(u64::MAX));
        let drive =
            Drive { remote, bucket, cache_size_bytes, opaque_etags, backup, datacenter: self.objects.datacenter() };
        DriveStore::new(self.objects.buckets().remote_stores().remotes(), drive.clone()).list("", false, "", 1).await?;
        Ok((DocumentKind::Drive, drive.document()))
    }

    pub(crate) fn drive_store(&self, bucket: &BucketRow) -> Result<DriveStore, ObjectError> {
        let damaged = || ObjectError::Storage(format!("the settings of the cloud drive {} can't be read", bucket.name));
        Ok(DriveStore::new(self.objects.buckets().remote_stores().remotes(), Drive::of(bucket).ok_or_else(damaged)?))
    }

    /// `row_in` for a cloud drive.
    #[boxed]
    pub(crate) async fn drive_row(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        version: Option<&VersionName>,
    ) -> Result<ReadRow, ObjectError> {
        if let Some(version) = version.filter(|version| **version != VersionName::Own(VersionId::Null)) {
            return Err(ObjectError::NoSuchVersion { key: key.clone(), version: version.clone() });
        }
        let (store, found_at) = (self.drive_store(bucket)?, Instant::now());
        let (state, stable) = self.drive_state(&store, bucket, key, true).await?;
        let (row, is_recorded) = match state {
            State::Recorded(row) => (row.map(|row| *row), true),
            State::Unrecorded(found) => (found.map(|found| found.into_row()), false),
        };
        let copy = row.as_ref().and_then(|row| row.remote_copy().cloned());
        let missing = || ObjectError::NoSuchKey { bucket: bucket.name.clone(), key: key.clone() };
        let mut row = row.and_then(|row| read_row(key.clone(), row)).ok_or_else(missing)?;
        self.objects.rows().trace().check_authorized((&bucket.name, key, version), &row.info.attributes)?;
        row.lease = Some(self.objects.lease_of(bucket.id, &row, found_at));
        let (drives, info) =
            (Self { objects: self.objects.traced(&RequestTrace::default()), ..self.clone() }, row.info.clone());
        let bytes = DriveBytes { drives, bucket: bucket.clone(), store, row, copy, is_recorded, stable };
        Ok(ReadRow { info, chunks: Vec::new(), first_fids: Vec::new(), lease: None, there: Some(Arc::new(bytes)) })
    }

    /// Brings the row of a key up to date, so that the partition can evaluate a condition. It trusts no cache.
    #[boxed]
    pub(crate) async fn update_drive_row(&self, bucket: &BucketRow, key: &ObjectKey) -> Result<(), ObjectError> {
        let store = self.drive_store(bucket)?;
        match self.drive_state(&store, bucket, key, false).await?.0 {
            State::Recorded(_) => Ok(()),
            State::Unrecorded(_) => Err(store.failure("has a change of this key that can't be recorded yet")),
        }
    }

    /// Also returns the stable time at which the row was read.
    async fn drive_state(
        &self,
        store: &DriveStore,
        bucket: &BucketRow,
        key: &ObjectKey,
        may_be_stale: bool,
    ) -> Result<(State, Timestamp), ObjectError> {
        let (partition, name) = (self.objects.rows().partition(bucket.id, key), (bucket.id, key.clone()));
        let mut last = (None, Timestamp::ZERO);
        for _ in 0..ATTEMPTS_MAX {
            let read = query::Row { bucket: bucket.id, key: key.clone(), which: Which::Version(VersionId::Null) };
            let (row, stable) = self.objects.rows().query_noted(partition, (read, query::StableMeta {})).await?;
            let (copy, read) = (row.as_ref().and_then(|it| it.remote_copy().cloned()), row.as_ref().map(|it| it.stamp));
            let is_current = match &copy {
                Some(copy) => may_be_stale && self.state.trusts(&name, &copy.etag),
                None => row.as_ref().is_some_and(|row| row.kind != VersionKind::Tombstone),
            };
            let is_cached =
                row.as_ref().and_then(|row| row.body()).is_some_and(|it| !it.chunks.is_empty() || it.size == 0);
            let row = row.map(Box::new);
            if is_current {
                return Ok((State::Recorded(row), stable));
            }
            let finding = store.find(key, copy.as_ref());
            let found = match copy.as_ref().filter(|_| is_cached && may_be_stale) {
                None => finding.await?,
                Some(copy) => {
                    let Ok(Ok(found)) = tokio::time::timeout(CACHED_WAIT, finding).await else {
                        self.state.trust(name, &copy.etag);
                        return Ok((State::Recorded(row), stable));
                    };
                    found
                }
            };
            found.iter().for_each(|found| self.state.trust(name.clone(), &found.body.etag));
            if found.as_ref().map_or(copy.is_none(), |found| row.as_ref().is_some_and(|row| found.is_in(row))) {
                return Ok((State::Recorded(row), stable));
            }
            let step = found.as_ref().map_or(DriveStep::Forget, |Found { body, modified_ms, .. }| {
                DriveStep::Discover { body: Box::new(body.clone()), modified_ms: *modified_ms, stable }
            });
            last = (found.map(Box::new), stable);
            if self.drive_step(bucket, key, read, step).await.is_err() {
                break;
            }
        }
        Ok((State::Unrecorded(last.0), last.1))
    }

    /// Returns false if the row no longer has the stamp `read`, or if the step is not allowed yet.
    pub(crate) async fn drive_step(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        read: Option<Stamp>,
        step: DriveStep,
    ) -> Result<bool, ObjectError> {
        // The step is no write of the client, whose response must not wait for its replication.
        let rows = self.objects.rows().traced(&RequestTrace::default());
        let operation = Operation::Drive { bucket: bucket.id, key: key.clone(), read, step };
        match rows.propose(rows.partition(bucket.id, key), operation, Timestamp::ZERO).await.outcome? {
            Outcome::DriveChanged => Ok(true),
            Outcome::Refused(Refusal::PreconditionFailed) => Ok(false),
            outcome => Err(refusal(&outcome, &bucket.name).unwrap_or_else(|| unexpected("a cloud drive", &outcome))),
        }
    }
}

/// The base of cloud drives.
struct RemoteBase(Arc<DriveState>);

impl RemoteBase {
    fn of_request(&self, objects: &Objects) -> Drives {
        Drives { objects: objects.clone(), state: Arc::clone(&self.0) }
    }
}

#[boxed]
impl Base for RemoteBase {
    async fn look_up(&self, objects: &Objects, (bucket, key, version): VersionRef<'_>) -> Result<ReadRow, ObjectError> {
        self.of_request(objects).drive_row(bucket, key, version).await
    }

    async fn list(&self, objects: &Objects, bucket: &BucketRow, request: ListRequest) -> Result<ListPage, ObjectError> {
        self.of_request(objects).list_drive(bucket, request).await
    }

    async fn copy_up(&self, objects: &Objects, (bucket, key, _): VersionRef<'_>) -> Result<(), ObjectError> {
        self.of_request(objects).update_drive_row(bucket, key).await
    }

    fn accepts_key(&self, key: &ObjectKey) -> bool {
        store::path_of(key.as_str()).is_some()
    }
}
