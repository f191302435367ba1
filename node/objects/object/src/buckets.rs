//! Buckets: lookup, create, settings, list. Deletion is in the module `delete`.
//!
//! Invariants: a bucket that is absent from the local view is looked up linearizably before it is reported as missing.
//! The lookup does not protect a write against a concurrent deletion of the bucket. Instead, a deletion first blocks
//! the bucket's writes in every partition, with a write freeze (freeze-bucket-everywhere).

mod cache;
pub(crate) mod classes;
pub(crate) mod deciders;
mod delete;
pub(crate) mod duplicates;
pub(crate) mod event_rules;
mod failover;
mod home;
pub(crate) mod keeping;
pub(crate) mod left_write_freezes;
pub(crate) mod limits;
pub(crate) mod past_names;
mod remote_clients;
pub(crate) mod remotes;
pub(crate) mod retainer;
mod reviews;
mod set_aside;
pub(crate) mod succession;
pub(crate) mod takeover;
pub(crate) mod vdisks;
mod views;
pub(crate) mod write_freezing;

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use meridian_boxed::boxed;
use meridian_control::{Control, ControlError};
use meridian_index::{
    BucketOperation, BucketOutcome, BucketRange, BucketRow, BucketSettings, DocumentKind, Having, Outcome,
    SettingChange, WriteFreezeAttempt, queries, query,
};
use meridian_rows::{
    Ack, BudgetOf, ObjectError, RequestTrace, Rows, index_error, meta_error, refusal, require, unexpected,
};
use meridian_sigv4::ClusterKeys;
use meridian_types::{BucketId, BucketName, PartitionId, ReplicaCode, Timestamp};
use parking_lot::Mutex;

use self::cache::BucketCache;
use self::remote_clients::RemoteClients;
use self::retainer::{BucketEvent, Retainer};
use crate::buckets::event_rules::Webhooks;

/// The most buckets that one query of the catalog returns.
const BUCKETS_IN_PAGE_MAX: usize = 256;

/// The maximum number of attempts at a change that conflicts with concurrent changes.
const REVISIONS_MAX: usize = 64;

/// The buckets of the cluster. Cheap to clone. Each handle belongs to the request of its `rows`.
#[derive(Clone)]
pub struct Buckets {
    rows: Rows,
    node: Arc<Node>,
}

/// A part of `ObjectsConfig`.
pub(crate) struct BucketsConfig {
    pub cluster: String,
    pub owner_limits: meridian_admin_api::OwnerLimits,
    pub cluster_keys: ClusterKeys,
    pub webhooks: Webhooks,
}

/// What all requests of a node share.
struct Node {
    control: Control,
    cluster_keys: ClusterKeys,
    webhooks: Webhooks,
    cache: BucketCache,
    /// For the buckets that have none of their own.
    owner_limits: meridian_admin_api::OwnerLimits,
    retainer: OnceLock<Arc<dyn Retainer>>,
    /// The rows of `bucket_or_past` for names with a moment.
    past_cache: BucketCache,
    aside_names: Mutex<set_aside::AsideNames>,
    remotes: Arc<RemoteClients>,
    /// This node's running attempts to delete or move a bucket. There is at most one attempt per bucket
    /// (freeze-bucket-everywhere).
    write_freezing: Mutex<HashMap<BucketId, WriteFreezeAttempt>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateBucketOutcome {
    pub bucket: Arc<BucketRow>,
    /// The bucket existed before, with the same owner; its settings are unchanged.
    pub existed: bool,
}

impl Buckets {
    pub(crate) fn new(rows: Rows, control: Control, config: BucketsConfig) -> Self {
        let BucketsConfig { cluster, owner_limits, cluster_keys, webhooks } = config;
        let (cache, write_freezing) = Default::default();
        let remotes = Arc::new(RemoteClients::new(rows.clone(), cluster_keys.clone(), cluster));
        Self {
            rows,
            node: Arc::new(Node {
                control,
                cluster_keys,
                webhooks,
                cache,
                owner_limits,
                retainer: OnceLock::new(),
                past_cache: BucketCache::default(),
                aside_names: Mutex::default(),
                remotes,
                write_freezing,
            }),
        }
    }

    pub(crate) fn traced(&self, trace: &RequestTrace) -> Self {
        Self { rows: self.rows.traced(trace), node: Arc::clone(&self.node) }
    }

    /// Call this once, before the first request.
    pub fn set_retainer(&self, retainer: Arc<dyn Retainer>) {
        let _ = self.node.retainer.set(retainer);
    }

    pub fn retainer(&self) -> Option<&dyn Retainer> {
        self.node.retainer.get().map(Arc::as_ref)
    }

    async fn announce(&self, bucket: &BucketRow, event: BucketEvent) -> Result<(), ObjectError> {
        let Some(retainer) = self.retainer() else { return Ok(()) };
        retainer.follow(self, bucket, event).await
    }

    /// For the other crates of the object layer. Gateways do not use it.
    pub fn rows(&self) -> &Rows {
        &self.rows
    }

    /// Creates a bucket. If it has a home datacenter, every datacenter must agree (home-takes-all-writes).
    ///
    /// # Errors
    /// `BucketAlreadyExists` when the bucket exists and has another owner; `Busy`, `Unavailable`.
    #[boxed]
    pub async fn create_bucket(
        &self,
        name: &BucketName,
        settings: BucketSettings,
        owner: &str,
    ) -> Result<CreateBucketOutcome, ObjectError> {
        if let Err(reserved) = past_names::check_new_name(name) {
            // Clients create their bucket at each start, and it may be a fork under its own name.
            return match self.bucket_row_linearizable(name).await {
                Err(ObjectError::NoSuchBucket(_) | ObjectError::Refused { .. }) => Err(reserved),
                found => owned(CreateBucketOutcome { bucket: found?, existed: true }, name, owner),
            };
        }
        // A drive must not merge with a bucket that an unreachable datacenter has created under the same name.
        if settings.home.is_some() || settings.kind().traits().is_cache {
            let outcome = self.create_bucket_at_home(name, settings, owner).await?;
            return owned(outcome, name, owner);
        }
        let operation = BucketOperation::Create { name: name.clone(), settings, owner: owner.to_owned() };
        let proposed = self.rows.propose(PartitionId::CATALOG, operation, Timestamp::ZERO).await;
        let (id, existed) = match proposed.outcome? {
            Outcome::Bucket(BucketOutcome::Created { bucket, existed }) => (bucket, existed),
            outcome => return Err(refusal(&outcome, name).unwrap_or_else(|| unexpected("a creation", &outcome))),
        };
        let bucket = self.bucket_row_linearizable(name).await?;
        // The earlier bucket of another owner may just have arrived.
        let existed = existed || bucket.id != id;
        if !existed && self.rows.trace().is_of_user() {
            self.announce(&bucket, BucketEvent::Created).await?;
        }
        owned(CreateBucketOutcome { bucket, existed }, name, owner)
    }

    /// Changes one setting and leaves the others as they are.
    ///
    /// # Errors
    /// `NoSuchBucket`, `Busy`, `Unavailable`.
    #[boxed]
    pub async fn change_bucket(&self, name: &BucketName, change: SettingChange) -> Result<(), ObjectError> {
        let bucket = self.bucket_row(name).await?;
        bucket.kind().missing_for(&change).map_or(Ok(()), |missing| require(&bucket, missing))?;
        if let SettingChange::ObjectLock(lock) = &change {
            self.limits_of_sender(&bucket).check_default_retention(lock.default)?;
        }
        let operation = BucketOperation::Change { bucket: bucket.id, change };
        match self.rows.propose(PartitionId::CATALOG, operation, Timestamp::ZERO).await.outcome? {
            Outcome::Bucket(BucketOutcome::Updated) => Ok(()),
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
            let row = self.bucket_row_linearizable(name).await?;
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
        self.rows.check_writable()?;
        self.node.control.check_code(code).map_err(missing)
    }

    /// They seal the secrets in the settings of buckets.
    pub fn cluster_keys(&self) -> &ClusterKeys {
        &self.node.cluster_keys
    }

    /// The first `limit` buckets of a range that are wanted, sorted by name. They are read in pages.
    ///
    /// # Errors
    /// `Unavailable`.
    pub async fn list_buckets(
        &self,
        range: BucketRange,
        limit: usize,
        is_wanted: &(dyn Fn(&BucketRow) -> bool + Sync),
    ) -> Result<Vec<BucketRow>, ObjectError> {
        let (mut asked, mut found) = (query::Buckets { range, limit: limit.min(BUCKETS_IN_PAGE_MAX) }, Vec::new());
        while found.len() < limit {
            let page = self.rows.query_noted(PartitionId::CATALOG, asked.clone()).await?;
            let is_last = page.len() < asked.limit;
            asked.range.after = page.last().map(|row| row.name.to_string());
            asked.limit = (2 * asked.limit).min(BUCKETS_IN_PAGE_MAX);
            found.extend(page.into_iter().filter(is_wanted));
            if is_last {
                break;
            }
        }
        found.truncate(limit);
        Ok(found)
    }

    /// The buckets of an account, sorted by name.
    ///
    /// # Errors
    /// `Unavailable`.
    pub async fn buckets_of(&self, owner: &str) -> Result<Vec<BucketRow>, ObjectError> {
        let range = BucketRange { owner: Some(owner.to_owned()), ..BucketRange::default() };
        self.list_buckets(range, usize::MAX, &|_| true).await
    }

    /// The buckets that have any of these settings, sorted by name.
    ///
    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn buckets_with(&self, settings: &[Having]) -> Result<Vec<BucketRow>, ObjectError> {
        self.rows.query_noted(PartitionId::CATALOG, query::BucketsWith { settings: settings.to_vec() }).await
    }

    /// # Errors
    /// `NoSuchBucket`, `Unavailable`.
    pub async fn head_bucket(&self, name: &BucketName) -> Result<Arc<BucketRow>, ObjectError> {
        self.bucket_row(name).await
    }

    /// Whether a bucket's replica code places a copy of its bytes in other datacenters.
    pub fn keeps_copies_elsewhere(&self, bucket: &BucketRow) -> bool {
        self.code_of(bucket).other_datacenters() > 0
    }

    /// The name of a bucket, for messages.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    pub fn bucket_name(&self, bucket: BucketId) -> Result<Option<String>, ObjectError> {
        let view = self.rows.local_view(PartitionId::CATALOG)?;
        let row = queries::bucket_by_id(&view, bucket).map_err(index_error)?;
        Ok(row.filter(BucketRow::is_active).map(|row| row.name.to_string()))
    }

    /// The active bucket with this name. It is read from this node's applied state. The raft leader is asked only if
    /// no lease shows that this state is current.
    pub(crate) async fn bucket_row(&self, name: &BucketName) -> Result<Arc<BucketRow>, ObjectError> {
        if !self.rows.meta().is_current(PartitionId::CATALOG) {
            return self.bucket_row_without_lease(name).await;
        }
        // Read the counter `applied` before taking the view. A row is cached under this counter value, so the row must
        // be at least as recent as the value.
        let applied = self.rows.meta().applied(PartitionId::CATALOG).map_err(meta_error)?;
        if let Some(row) = self.node.cache.get(applied, name) {
            return self.found(row);
        }
        let view = self.rows.local_view(PartitionId::CATALOG)?;
        match self.if_active(queries::bucket(&view, name).map_err(index_error)?) {
            Some(row) => {
                self.node.cache.remember(applied, &row);
                self.found(row)
            }
            None => self.bucket_row_linearizable(name).await,
        }
    }

    /// The active bucket with this name, as the leader of the catalog has it.
    ///
    /// # Errors
    /// `NoSuchBucket`, `Unavailable`.
    #[boxed]
    pub async fn bucket_row_linearizable(&self, name: &BucketName) -> Result<Arc<BucketRow>, ObjectError> {
        let row = self.rows.query(PartitionId::CATALOG, query::Bucket { name: name.clone() }).await?;
        self.existing(name, row)
    }

    #[boxed]
    async fn bucket_row_without_lease(&self, name: &BucketName) -> Result<Arc<BucketRow>, ObjectError> {
        let is_found = |row: &Option<BucketRow>| row.as_ref().is_some_and(BucketRow::is_active);
        self.existing(name, self.rows.look_up(query::Bucket { name: name.clone() }, is_found).await?)
    }

    fn existing(&self, name: &BucketName, row: Option<BucketRow>) -> Result<Arc<BucketRow>, ObjectError> {
        self.found(self.if_active(row).ok_or_else(|| past_names::missing(name))?)
    }

    /// Binds the request to a bucket that it has looked up by name. Also tells it where its writes to this bucket have
    /// to arrive, if it may wait for that.
    fn found(&self, row: Arc<BucketRow>) -> Result<Arc<BucketRow>, ObjectError> {
        self.rows.trace().bind_bucket(&row)?;
        if self.rows.trace().ack() == Ack::Remote || BudgetOf::bucket(&row).is_some() {
            self.rows.trace().note_copies(self.code_of(&row).other_datacenters());
            self.rows.trace().note_sites(&row);
        }
        Ok(row)
    }

    fn if_active(&self, row: Option<BucketRow>) -> Option<Arc<BucketRow>> {
        let own = self.rows.datacenter();
        row.iter().for_each(|row| self.rows.trace().note_entry(PartitionId::CATALOG, row.updated, own));
        row.filter(BucketRow::is_active).map(Arc::new)
    }
}

/// # Errors
/// `BucketAlreadyExists`: the bucket already existed and has another owner.
fn owned(outcome: CreateBucketOutcome, name: &BucketName, owner: &str) -> Result<CreateBucketOutcome, ObjectError> {
    let is_taken = outcome.existed && outcome.bucket.owner != owner;
    if is_taken { Err(ObjectError::BucketAlreadyExists(name.clone())) } else { Ok(outcome) }
}
