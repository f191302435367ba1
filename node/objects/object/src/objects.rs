//! `Objects`, the handle through which gateways call the operations on objects, one file per operation. It also leads
//! to the other parts of the object layer, which it connects. None of these parts knows `Objects`.

pub(crate) mod base;
pub(crate) mod change;
mod commit;
pub(crate) mod copy;
pub(crate) mod copy_up;
pub(crate) mod delete;
pub(crate) mod edit;
pub(crate) mod get;
pub(crate) mod head;
pub(crate) mod list;
mod lost_files;
pub mod merge;
pub(crate) mod put;
mod read_lease;
pub(crate) mod read_row;
pub(crate) mod rename;
mod rewrite;
pub(crate) mod sealed_texts;
mod transition;
pub(crate) mod upload;
pub(crate) mod upload_list;
pub(crate) mod version;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use meridian_accounts::Accounts;
use meridian_chunks::{BodyCipher, ByteStream, ChunkStore, Spool, StoredBody};
use meridian_control::Control;
use meridian_env::HybridClock;
use meridian_index::{BucketRow, Capability, Draft, Operation, VdiskPass, VdiskWriter};
use meridian_partitions::Meta;
use meridian_replicas::Replicas;
use meridian_rows::{ForeignBytes, ObjectError, OtherDatacenters, RequestTrace, Rows, require};
use meridian_sigv4::ClusterKeys;
use meridian_types::{BucketName, DatacenterId, DatacenterName, Planted, Timestamp};
use meridian_workers::Workers;

use crate::acks::Acks;
use crate::buckets::Buckets;
use crate::buckets::deciders::{Following, HandOvers};
use crate::buckets::keeping::ViewKeeper;
use crate::buckets::left_write_freezes::LeftWriteFreezes;
use crate::buckets::takeover::FormerHomes;
use crate::encryption::DataKeys;
use crate::encryption::kms::{Kms, KmsKeys, ListedKeys};
use crate::objects::base::Base;
use crate::objects::rename::prepared_moves::finish_left_renames;
use crate::quotas::Quotas;

#[derive(Debug, Clone)]
pub struct ObjectsConfig {
    /// The id of the cluster.
    pub cluster: String,
    /// For the buckets that have none of their own.
    pub owner_limits: meridian_admin_api::OwnerLimits,
    pub datacenter: DatacenterId,
    /// The number of partitions P, at least 1.
    pub partitions: u16,
    pub region: DatacenterName,
    /// The memory budget for chunks and other large buffers, shared by all running requests. A value below 9 MiB
    /// is raised to that minimum.
    pub chunk_budget_bytes: usize,
    /// The memory for bytes that came from elsewhere, or were decoded. 0 switches the cache off.
    pub cache_bytes: usize,
    /// How long a download may continue after its object was replaced or deleted.
    pub read_grace: Duration,
    /// Buffers the bytes of slow uploads on disk until a whole chunk has arrived.
    pub spool: Arc<Spool>,
    /// The cluster keys, which encrypt secret keys. The cluster keys are the same in every datacenter.
    pub cluster_keys: ClusterKeys,
    /// This node's own list of KMS keys, which adds to the keys in the catalog.
    pub kms: Arc<dyn KmsKeys>,
    pub webhooks: crate::Webhooks,
    /// The id of the administrator's account. It is the same on all nodes.
    pub account: String,
    /// The external KMS, if there is one.
    pub transit: Option<crate::TransitConfig>,
    pub sign_on: meridian_accounts::SignOnConfig,
}

/// Cheap to clone. Each handle belongs to one request (see `traced`), or to none.
#[derive(Clone)]
pub struct Objects {
    rows: Rows,
    buckets: Buckets,
    parts: Arc<Parts>,
    /// If set, operations do not access the source store of a bucket that is being imported.
    is_here_only: bool,
}

/// The parts that all handles share. They are behind one `Arc`, because a handle is made for every request.
struct Parts {
    chunks: Arc<ChunkStore>,
    control: Control,
    accounts: Accounts,
    acks: Acks,
    data_keys: DataKeys,
    kms: Kms,
    quotas: Quotas,
    /// By `BaseKind`.
    bases: [OnceLock<Arc<dyn Base>>; 3],
    read_grace: Duration,
}

impl Objects {
    pub fn new(
        config: ObjectsConfig,
        meta: Meta,
        replicas: Replicas,
        control: Control,
        clock: Arc<HybridClock>,
        remote: Arc<dyn ForeignBytes>,
        others: Arc<dyn OtherDatacenters>,
    ) -> Self {
        let ObjectsConfig { datacenter, partitions, region, cluster_keys: keys, spool, .. } = config;
        let catalog = meta.clone();
        control.attach_classes(move || catalog.classes().ok());
        let rows = Rows::new(datacenter, region, partitions, meta, clock, remote.clone(), others);
        let chunks = ChunkStore::new(
            config.chunk_budget_bytes,
            config.cache_bytes,
            spool,
            replicas.clone(),
            control.clone(),
            remote.clone(),
        );
        rows.accept_bodies(&chunks);
        let (accounts, kms) = (
            Accounts::new(rows.clone(), keys.clone(), config.account, config.sign_on),
            Kms::new(rows.clone(), config.kms),
        );
        let of_buckets = crate::buckets::BucketsConfig {
            cluster: config.cluster,
            owner_limits: config.owner_limits,
            cluster_keys: keys.clone(),
            webhooks: config.webhooks,
        };
        let buckets = Buckets::new(rows.clone(), control.clone(), of_buckets);
        let parts = Parts {
            acks: Acks::new(rows.clone(), control.clone(), remote.clone()),
            data_keys: DataKeys::new(kms.clone(), keys, config.transit),
            quotas: Quotas::new(rows.clone(), accounts.clone(), buckets.clone()),
            bases: Default::default(),
            read_grace: config.read_grace,
            chunks,
            control,
            accounts,
            kms,
        };
        Self { rows, buckets, parts: Arc::new(parts), is_here_only: false }
    }

    /// Starts the workers that finish what failed nodes have left behind, and those of the keys and the KMS.
    pub fn start_workers(&self, workers: &Workers) {
        workers.spawn(LeftWriteFreezes::new(self.buckets.clone()));
        workers.spawn(FormerHomes::new(self.buckets.clone()));
        workers.spawn(HandOvers::new(self.buckets.clone()));
        workers.spawn(Following(self.buckets.clone()));
        workers.spawn(ViewKeeper::new(self.buckets.clone()));
        workers.spawn(lost_files::LostFiles(self.clone()));
        finish_left_renames(self.rows.clone(), workers);
        workers.spawn(ListedKeys::new(self.kms()));
        if let Some(renewal) = self.parts.data_keys.token_renewal() {
            workers.spawn(renewal);
        }
    }

    /// Returns a handle for one request. The handle records the reads and writes of its operations in `trace`.
    #[must_use]
    pub fn traced(&self, trace: &RequestTrace) -> Self {
        let (rows, buckets) = (self.rows.traced(trace), self.buckets.traced(trace));
        Self { rows, buckets, parts: Arc::clone(&self.parts), is_here_only: self.is_here_only }
    }

    pub fn accounts(&self) -> Accounts {
        self.parts.accounts.traced(self.rows.trace())
    }

    pub fn acks(&self) -> &Acks {
        &self.parts.acks
    }

    pub fn buckets(&self) -> &Buckets {
        &self.buckets
    }

    pub fn kms(&self) -> Kms {
        self.parts.kms.traced(self.rows.trace())
    }

    /// The external KMS, if there is one.
    pub fn watched_kms(&self) -> Option<meridian_outside::Watched> {
        self.parts.data_keys.watched_kms()
    }

    pub fn quotas(&self) -> &Quotas {
        &self.parts.quotas
    }

    /// For the other crates of the object layer.
    pub fn chunks(&self) -> &Arc<ChunkStore> {
        &self.parts.chunks
    }

    /// For the workers of the object layer. Gateways do not use it.
    pub fn rows(&self) -> &Rows {
        &self.rows
    }

    pub fn datacenter(&self) -> DatacenterId {
        self.rows.datacenter()
    }

    /// The S3 region name of this datacenter.
    pub fn region(&self) -> &DatacenterName {
        self.rows.region()
    }

    /// The number of partitions of the object index.
    pub fn partitions(&self) -> u16 {
        self.rows.partitions()
    }

    /// See `ObjectsConfig::read_grace`.
    pub fn read_grace(&self) -> Duration {
        self.parts.read_grace
    }

    /// `None` if the cache is switched off.
    pub fn cache_figures(&self) -> Option<meridian_chunks::CacheFigures> {
        self.parts.chunks.cache_figures()
    }

    /// The node's wall clock, in milliseconds since the Unix epoch.
    pub fn now_unix_ms(&self) -> u64 {
        self.rows.now_unix_ms()
    }

    /// See `Rows::lifetimes_from_unix_ms`.
    pub fn lifetimes_from_unix_ms(&self) -> u64 {
        self.rows.lifetimes_from_unix_ms()
    }

    /// The free transfer memory: the sum over the budgets for small and for large buffers.
    pub fn transfer_memory_free_bytes(&self) -> usize {
        self.parts.chunks.memory_free_bytes()
    }

    /// Waits until this datacenter has everything that a client has seen elsewhere. `text` is the client's token.
    ///
    /// # Errors
    /// Those of `Rows::await_seen`.
    pub async fn await_seen(&self, text: &str) -> Result<(), ObjectError> {
        self.rows.await_seen(text).await
    }

    /// Looks up the active bucket with this name, and checks that it supports `what`, and takes writes here.
    ///
    /// # Errors
    /// Those of `bucket_row` and `require`; `HomeElsewhere`; `Unavailable` if the loss budget does not allow the write.
    async fn bucket_for_write(&self, name: &BucketName, what: Capability) -> Result<Arc<BucketRow>, ObjectError> {
        let row = self.buckets.bucket_row(name).await?;
        let is_fenced = self.rows.trace().generation().is_some();
        if is_fenced {
            require(&row, Capability::FencedWrite)?;
        }
        if !(is_fenced && what == Capability::Write) {
            require(&row, what)?;
        }
        self.rows.require_mandate(&row)?;
        match row.settings.home.filter(|home| *home != self.rows.datacenter()) {
            Some(home) if self.rows.members().iter().all(|(id, _)| *id != home) => {
                Err(ObjectError::unavailable(format!(
                    "datacenter {home}, the home of bucket {name}, is not in the cluster: choose another one with \
                 `meridian bucket set {name} --home DATACENTER`"
                )))
            }
            Some(home) => Err(ObjectError::HomeElsewhere { bucket: row.name.clone(), home: self.rows.name_of(home) }),
            None => self.acks().admit_within_budget(self.rows.trace(), &row, self.buckets.code_of(&row)).map(|()| row),
        }
    }

    /// A client's put or delete, and the time above which it must be stamped. That of a disk names its generation, and
    /// follows the client's token.
    fn client_draft(&self, operation: Operation) -> Result<(Draft, Timestamp), ObjectError> {
        let pass =
            self.rows.trace().generation().map(|generation| VdiskPass::Generation(generation, VdiskWriter::Host));
        let is_ordered = pass.is_some() && !Planted::DiskWriteNotOrdered.is_enabled();
        let seen = if is_ordered { self.rows.seen_by_client()? } else { Timestamp::ZERO };
        Ok((Draft::with_pass(operation, pass), seen))
    }

    /// Stores a body under its storage class, which is recorded in `attributes`.
    ///
    /// # Errors
    /// Those of `Buckets::storage` and `ChunkStore::store_body`.
    /// `InvalidArgument`, before any byte is received: the client sent
    /// `x-meridian-ack: remote`, but the replica code keeps no copy in another datacenter.
    pub async fn store_body(
        &self,
        bucket: &BucketRow,
        attributes: &mut meridian_index::Attributes,
        body: ByteStream,
        length: Option<u64>,
        size_max: u64,
        cipher: Option<BodyCipher>,
    ) -> Result<StoredBody, ObjectError> {
        let (storage, trace) = (self.buckets.storage(bucket, attributes).await?, self.rows.trace());
        // A body that is too large is refused for that reason.
        if length.is_none_or(|length| length <= size_max) {
            trace.check_copies(storage.code.other_datacenters())?;
        }
        Ok(self.parts.chunks.store_body(storage, body, length, size_max, cipher, trace.parent()).await?)
    }
}
