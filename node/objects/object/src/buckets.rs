//! Buckets: lookup, create, settings, list. Deletion is in the module `bucket_delete`.
//!
//! Invariants: a bucket that is absent from the local view is looked up linearizably before it is reported as missing.
//! The lookup does not protect a write against a concurrent deletion of the bucket. Instead, a deletion first blocks
//! the bucket's writes in every partition, with a write freeze (freeze-bucket-everywhere).

use std::sync::Arc;

use meridian_control::ControlError;
use meridian_index::kv::KvRead;
use meridian_index::{BucketRow, BucketSettings, DocumentKind, Operation, Outcome, SettingChange, queries};
use meridian_types::{BucketName, PartitionId, ReplicaCode, Timestamp};

use crate::objects::Inner;
use crate::propose::{meta_error, refusal, unexpected};
use crate::read_row::index_error;
use crate::{ObjectError, Objects};

/// The maximum number of attempts at a change that conflicts with concurrent changes.
const REVISIONS_MAX: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateBucketOutcome {
    pub bucket: Arc<BucketRow>,
    /// The bucket existed before, with the same owner; its settings are unchanged.
    pub existed: bool,
}

impl Objects {
    /// Creates a bucket. If it has a home datacenter, every datacenter must agree (home-takes-all-writes).
    ///
    /// # Errors
    /// `BucketAlreadyExists` when the bucket exists and has another owner; `Busy`, `Unavailable`.
    pub async fn create_bucket(
        &self,
        name: &BucketName,
        settings: BucketSettings,
        owner: &str,
    ) -> Result<CreateBucketOutcome, ObjectError> {
        if settings.home.is_some() {
            let outcome = self.create_bucket_at_home(name, settings, owner).await?;
            return owned(outcome, name, owner);
        }
        let operation = Operation::CreateBucket { name: name.clone(), settings, owner: owner.to_owned() };
        let proposed = self.inner.propose(PartitionId::CATALOG, operation, Timestamp::ZERO).await;
        let existed = match proposed.outcome? {
            Outcome::BucketCreated { existed, .. } => existed,
            outcome => return Err(refusal(&outcome, name).unwrap_or_else(|| unexpected("a creation", &outcome))),
        };
        let bucket = self.inner.bucket_row_linearizable(name).await?;
        owned(CreateBucketOutcome { bucket, existed }, name, owner)
    }

    /// Replaces the settings.
    ///
    /// # Errors
    /// `NoSuchBucket`, `Busy`, `Unavailable`.
    pub async fn update_bucket(
        &self,
        name: &BucketName,
        settings: BucketSettings,
    ) -> Result<Arc<BucketRow>, ObjectError> {
        let bucket = self.inner.bucket_row(name).await?.id;
        let operation = Operation::UpdateBucket { bucket, settings };
        match self.inner.propose(PartitionId::CATALOG, operation, Timestamp::ZERO).await.outcome? {
            Outcome::BucketUpdated => self.inner.bucket_row_linearizable(name).await,
            outcome => Err(refusal(&outcome, name).unwrap_or_else(|| unexpected("an update", &outcome))),
        }
    }

    /// Changes one setting and leaves the others as they are.
    ///
    /// # Errors
    /// `NoSuchBucket`, `Busy`, `Unavailable`.
    pub async fn change_bucket(&self, name: &BucketName, change: SettingChange) -> Result<(), ObjectError> {
        let bucket = self.inner.bucket_row(name).await?.id;
        let operation = Operation::ChangeBucket { bucket, change };
        match self.inner.propose(PartitionId::CATALOG, operation, Timestamp::ZERO).await.outcome? {
            Outcome::BucketUpdated => Ok(()),
            outcome => Err(refusal(&outcome, name).unwrap_or_else(|| unexpected("a change", &outcome))),
        }
    }

    /// Updates one of a bucket's configuration documents with compare-and-swap, so that concurrent changes are not
    /// lost. `revise` gets the current content and returns the new content; `None` means no document. After a
    /// concurrent change, `revise` is called again. An error of `revise` is returned as the inner result.
    ///
    /// # Errors
    /// `NoSuchBucket`, `Busy`, `Unavailable`.
    pub async fn revise_document<E>(
        &self,
        name: &BucketName,
        kind: DocumentKind,
        revise: impl Fn(Option<&str>) -> Result<Option<String>, E>,
    ) -> Result<Result<(), E>, ObjectError> {
        for _ in 0..REVISIONS_MAX {
            let row = self.inner.bucket_row_linearizable(name).await?;
            let read = row.settings.document(kind).map(str::to_owned);
            let text = match revise(read.as_deref()) {
                Ok(text) => text,
                Err(refusal) => return Ok(Err(refusal)),
            };
            match self.change_bucket(name, SettingChange::Revision { kind, read, text }).await {
                Err(ObjectError::PreconditionFailed(_)) => {}
                done => return done.map(Ok),
            }
        }
        Err(ObjectError::Busy("too many concurrent changes of this document"))
    }

    /// Checks that new volumes can have this replica code. The cluster must have enough datacenters for the first
    /// digit, and this datacenter must have enough racks and nodes for the other two (code-fits-machines).
    ///
    /// # Errors
    /// `InvalidArgument` that names what is missing; `Unavailable` while this datacenter accepts no writes.
    pub fn check_code(&self, code: ReplicaCode) -> Result<(), ObjectError> {
        let missing =
            |error: ControlError| ObjectError::InvalidArgument { argument: "replication", reason: error.to_string() };
        if let Some(reason) = self.inner.remote.write_refusal() {
            return Err(ObjectError::unavailable(reason));
        }
        self.inner.control.check_code(code).map_err(missing)
    }

    /// All buckets, sorted by name.
    ///
    /// # Errors
    /// `Unavailable`.
    pub async fn list_buckets(&self) -> Result<Vec<BucketRow>, ObjectError> {
        let view = self.inner.read(PartitionId::CATALOG).await?;
        self.inner.trace.note_view(PartitionId::CATALOG, &view, self.inner.config.datacenter);
        let mut buckets = queries::buckets(&view).map_err(index_error)?;
        buckets.retain(BucketRow::is_active);
        Ok(buckets)
    }

    /// # Errors
    /// `NoSuchBucket`, `Unavailable`.
    pub async fn head_bucket(&self, name: &BucketName) -> Result<Arc<BucketRow>, ObjectError> {
        self.inner.bucket_row(name).await
    }
}

impl Inner {
    /// The active bucket with this name. It is read from this node's applied state. The raft leader is asked only if
    /// the bucket is missing from that state.
    pub(crate) async fn bucket_row(&self, name: &BucketName) -> Result<Arc<BucketRow>, ObjectError> {
        // Read the counter `applied` before taking the view. A row is cached under this counter value, so the row must
        // be at least as recent as the value.
        let applied = self.meta.applied(PartitionId::CATALOG).map_err(meta_error)?;
        if let Some(row) = self.bucket_cache.get(applied, name) {
            self.trace.note_copies(self.code_of(&row).other_datacenters());
            return Ok(row);
        }
        let view = self.meta.local_view(PartitionId::CATALOG).map_err(meta_error)?;
        match self.active_bucket(&view, name)? {
            Some(row) => {
                self.trace.note_copies(self.code_of(&row).other_datacenters());
                self.bucket_cache.remember(applied, &row);
                Ok(row)
            }
            None => self.bucket_row_linearizable(name).await,
        }
    }

    pub(crate) async fn bucket_row_linearizable(&self, name: &BucketName) -> Result<Arc<BucketRow>, ObjectError> {
        let view = self.read(PartitionId::CATALOG).await?;
        let row = self.active_bucket(&view, name)?.ok_or_else(|| ObjectError::NoSuchBucket(name.clone()))?;
        self.trace.note_copies(self.code_of(&row).other_datacenters());
        Ok(row)
    }

    fn active_bucket(&self, view: &dyn KvRead, name: &BucketName) -> Result<Option<Arc<BucketRow>>, ObjectError> {
        let row = queries::bucket(view, name).map_err(index_error)?;
        let own = self.config.datacenter;
        row.iter().for_each(|row| self.trace.note_entry(PartitionId::CATALOG, row.updated, own));
        Ok(row.filter(BucketRow::is_active).map(Arc::new))
    }

    /// The replica code for new data in a bucket: the bucket's own code, or else the default (code-fits-machines).
    pub(crate) fn code_of(&self, bucket: &BucketRow) -> ReplicaCode {
        bucket.settings.code.unwrap_or(self.config.default_code)
    }
}

/// # Errors
/// `BucketAlreadyExists`: the bucket already existed and has another owner.
fn owned(outcome: CreateBucketOutcome, name: &BucketName, owner: &str) -> Result<CreateBucketOutcome, ObjectError> {
    let is_taken = outcome.existed && outcome.bucket.owner != owner;
    if is_taken { Err(ObjectError::BucketAlreadyExists(name.clone())) } else { Ok(outcome) }
}
