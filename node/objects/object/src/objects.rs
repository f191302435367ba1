//! `Objects`, the handle through which gateways call object operations. It holds the configuration, the storage layers
//! and the memory that all transfers share (`memory`).

use std::collections::{BTreeSet, HashMap};
use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use meridian_control::Control;
use meridian_env::HybridClock;
use meridian_index::{BucketRow, WriteFreezeAttempt};
use meridian_partitions::{Meta, ReadView};
use meridian_replicas::Replicas;
use meridian_sigv4::ClusterKeys;
use meridian_types::limits::CHUNK_SIZE_MAX;
use meridian_types::{BucketId, DatacenterId, DatacenterName, ObjectKey, PartitionId, ReplicaCode, partition_of};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::blob::Capabilities;
use crate::bucket_cache::BucketCache;
use crate::identity::Identities;
use crate::md5_lanes::UNHASHED_SIZE_MAX;
use crate::memory::TransferMemory;
use crate::propose::meta_error;
use crate::quota::KnownUsage;
use crate::{KmsKeys, ObjectError, OldStore, RemoteBuckets, RemoteBytes, RequestTrace, Spool};

/// How long one linearizable read waits for its partition.
const READ_WAIT: Duration = Duration::from_secs(10);
/// The smallest memory budget. It covers the chunk that is being written, the next chunk that is being filled, and the
/// bytes of a body that wait to be hashed. The largest blobs of the REST interface need more than this minimum. A blob
/// is refused if the budget is too small for it.
const CHUNK_BUDGET_BYTES_MIN: usize = 2 * CHUNK_SIZE_MAX + UNHASHED_SIZE_MAX;

#[derive(Debug, Clone)]
pub struct ObjectsConfig {
    pub datacenter: DatacenterId,
    /// The number of partitions P, at least 1.
    pub partitions: u16,
    pub region: DatacenterName,
    /// The replica code of buckets that have none of their own.
    pub default_code: ReplicaCode,
    /// The memory budget for chunks and other large buffers, shared by all running requests. A value below
    /// `CHUNK_BUDGET_BYTES_MIN` is raised to that minimum.
    pub chunk_budget_bytes: usize,
    /// How long a download may continue after its object was replaced or deleted.
    pub read_grace: Duration,
    /// Buffers the bytes of slow uploads on disk until a whole chunk has arrived.
    pub spool: Arc<Spool>,
    /// The cluster keys, which encrypt secret keys. The cluster keys are the same in every datacenter.
    pub cluster_keys: ClusterKeys,
    /// This node's own list of KMS keys, which adds to the keys in the catalog.
    pub kms: Arc<dyn KmsKeys>,
    /// The names of the webhooks that this node sends events to.
    pub webhooks: BTreeSet<String>,
}

/// Cheap to clone; all clones share the memory for transfers.
#[derive(Clone)]
pub struct Objects {
    pub(crate) inner: Inner,
}

/// The state that all operations share, and the trace of the current request.
#[derive(Clone)]
pub(crate) struct Inner {
    shared: Arc<Shared>,
    pub(crate) trace: RequestTrace,
    /// If set, operations do not access the source store of a bucket that is being imported.
    pub(crate) is_here_only: bool,
}

impl Deref for Inner {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.shared
    }
}

/// The state that the operations share.
pub(crate) struct Shared {
    pub(crate) config: ObjectsConfig,
    pub(crate) meta: Meta,
    pub(crate) replicas: Replicas,
    pub(crate) control: Control,
    /// Used only to read the wall time. Mutations are stamped by `meta`.
    pub(crate) clock: Arc<HybridClock>,
    pub(crate) remote: Arc<dyn RemoteBytes>,
    pub(crate) buckets: Arc<dyn RemoteBuckets>,
    /// This node's running attempts to delete or move a bucket. There is at most one attempt per bucket
    /// (freeze-bucket-everywhere).
    pub(crate) write_freezing: Mutex<HashMap<BucketId, WriteFreezeAttempt>>,
    pub(crate) identities: Identities,
    pub(crate) capabilities: Capabilities,
    pub(crate) bucket_cache: BucketCache,
    pub(crate) known_usage: KnownUsage,
    /// Limits the number of writes whose responses wait for other datacenters.
    pub(crate) remote_waits: Arc<Semaphore>,
    pub(crate) memory: TransferMemory,
    pub(crate) spool: Arc<Spool>,
    pub(crate) old_store: OnceLock<Arc<dyn OldStore>>,
    /// Until when a change of a lock waits for the feature levels of the other datacenters (see `guard_locks`).
    pub(crate) level_deadline: OnceLock<tokio::time::Instant>,
}

impl Objects {
    pub fn new(
        config: ObjectsConfig,
        meta: Meta,
        replicas: Replicas,
        control: Control,
        clock: Arc<HybridClock>,
        remote: Arc<dyn RemoteBytes>,
        buckets: Arc<dyn RemoteBuckets>,
    ) -> Self {
        assert!(config.partitions > 0, "a cluster has at least one partition");
        let permits = config.chunk_budget_bytes.clamp(CHUNK_BUDGET_BYTES_MIN, Semaphore::MAX_PERMITS);
        let shared = Shared {
            memory: TransferMemory::new(permits),
            spool: Arc::clone(&config.spool),
            capabilities: Capabilities::new(config.cluster_keys.clone()),
            config,
            meta,
            replicas,
            control,
            clock,
            remote,
            buckets,
            write_freezing: Mutex::default(),
            identities: Identities::default(),
            bucket_cache: BucketCache::default(),
            known_usage: KnownUsage::default(),
            remote_waits: Arc::new(Semaphore::new(crate::ack::REMOTE_WAITS_MAX)),
            old_store: OnceLock::new(),
            level_deadline: OnceLock::new(),
        };
        Self { inner: Inner { shared: Arc::new(shared), trace: RequestTrace::default(), is_here_only: false } }
    }

    /// Returns a handle for one request. The handle records the reads and writes of its operations in `trace`.
    #[must_use]
    pub fn traced(&self, trace: &RequestTrace) -> Self {
        Self { inner: Inner { trace: trace.clone(), ..self.inner.clone() } }
    }

    pub fn datacenter(&self) -> DatacenterId {
        self.inner.config.datacenter
    }

    /// Whether this datacenter runs a job on `bucket` that was given to the datacenter `given`. If that datacenter has
    /// left the cluster, the job passes to the bucket's home, or to the member with the lowest id.
    pub fn runs_job_of(&self, given: DatacenterId, bucket: &BucketRow) -> bool {
        let (own, others) = (self.datacenter(), self.inner.buckets.members());
        if given == own || others.iter().any(|(other, _)| *other == given) {
            return given == own;
        }
        bucket.settings.home.map_or_else(|| others.iter().all(|(other, _)| own < *other), |home| home == own)
    }

    /// The S3 region name of this datacenter.
    pub fn region(&self) -> &DatacenterName {
        &self.inner.config.region
    }

    /// Whether a bucket's replica code places a copy of its bytes in other datacenters.
    pub fn keeps_copies_elsewhere(&self, bucket: &BucketRow) -> bool {
        bucket.settings.code.unwrap_or(self.inner.config.default_code).other_datacenters() > 0
    }

    /// The node's wall clock, in milliseconds since the Unix epoch.
    pub fn now_unix_ms(&self) -> u64 {
        self.inner.now_unix_ms()
    }

    /// The free transfer memory: the sum over the budgets for small and for large buffers.
    pub fn transfer_memory_free_bytes(&self) -> usize {
        self.inner.memory.free()
    }
}

impl Inner {
    pub(crate) fn partition(&self, bucket: BucketId, key: &ObjectKey) -> PartitionId {
        partition_of(bucket, key, self.config.partitions)
    }

    /// Returns a view of one partition. The view contains every write that was acknowledged before the call.
    pub(crate) async fn read(&self, partition: PartitionId) -> Result<ReadView, ObjectError> {
        if let Some(reason) = self.remote.missing_metadata() {
            // Refuse the read, because rows that are not copied yet would appear not to exist.
            return Err(ObjectError::unavailable(reason));
        }
        match tokio::time::timeout(READ_WAIT, self.meta.read(partition)).await {
            Ok(view) => view.map_err(meta_error),
            Err(_) => Err(ObjectError::unavailable(format!("partition {partition} does not respond to reads"))),
        }
    }
}
