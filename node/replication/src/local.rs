//! The layers of this node below replication, and plain questions about them. `Local` holds no state of replication.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_control::{Control, RebuildRecord, RebuildStage};
use meridian_env::HybridClock;
use meridian_index::query::{self, Query};
use meridian_index::{CopyReason, CopyRow, DatacenterState, ForeignOutcome, Sites, queries};
use meridian_partitions::{Meta, MetaError};
use meridian_replicator::{Batch, Cursor, meta_watermark};
use meridian_types::{
    BucketId, DatacenterId, Incarnation, LayoutRecord, NodeId, PartitionId, RequestId, Timestamp, VolumeId,
};
use meridian_volume::VolumeStates;
use meridian_wire::LocalNode;
use meridian_wire::common::Caller;
use tokio::sync::watch;

use crate::config::ReplicationConfig;
use crate::error::ReplicationError;

/// After a cut, this node usually reaches the other datacenters within this time of their first call.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(2);

/// This node's configuration, partitions, control group, volumes and clock.
pub struct Local {
    pub config: ReplicationConfig,
    pub meta: Meta,
    pub control: Control,
    pub volumes: VolumeStates,
    pub clock: Arc<HybridClock>,
    /// Identifies this start of the node (rollback-detected).
    pub(crate) session: RequestId,
    /// Set when the node stops: long polls that this node is serving then return immediately.
    stopping: watch::Sender<bool>,
    /// `None` until another datacenter has responded.
    is_disk_current: watch::Sender<Option<bool>>,
}

impl Local {
    pub(crate) fn new(
        config: ReplicationConfig,
        meta: Meta,
        control: Control,
        volumes: VolumeStates,
        clock: Arc<HybridClock>,
    ) -> Arc<Self> {
        let (session, stopping) = (meridian_env::entropy::request_id(), watch::Sender::new(false));
        let is_disk_current = watch::Sender::new(config.is_confirmed.then_some(true));
        Arc::new(Self { config, meta, control, volumes, clock, session, stopping, is_disk_current })
    }

    /// Records whether this node's disk is no old copy. Only then may other datacenters have its logs and bytes.
    pub fn set_disk_current(&self, is_current: bool) {
        self.is_disk_current.send_replace(Some(is_current));
    }

    /// Whether `set_disk_current` has been called, with either value. Waits for at most `CONFIRMATION_WAIT`.
    pub(crate) async fn is_disk_judged(&self) -> bool {
        let mut is_current = self.is_disk_current.subscribe();
        tokio::time::timeout(CONFIRMATION_WAIT, is_current.wait_for(Option::is_some)).await.is_ok()
    }

    /// Waits for `set_disk_current`, for at most `CONFIRMATION_WAIT` (`unconfirmed-sends-nothing`).
    pub(crate) async fn await_confirmation(&self) -> Result<(), tonic::Status> {
        // A node that has got siblings is confirmed by them.
        if *self.is_disk_current.borrow() == Some(true)
            || (!self.config.is_assumed_new && self.control.nodes().len() > 1)
        {
            return Ok(());
        }
        let mut is_current = self.is_disk_current.subscribe();
        let _ = tokio::time::timeout(CONFIRMATION_WAIT, is_current.wait_for(|it| *it == Some(true))).await.map(drop);
        let reason = match *self.is_disk_current.borrow() {
            Some(true) => return Ok(()),
            Some(false) => "the disk of this node went back in time, and has another history",
            None => "this node has reached no other datacenter since its start, and sends nothing until it does",
        };
        Err(tonic::Status::unavailable(reason))
    }

    pub fn node(&self) -> NodeId {
        let LocalNode { node, .. } = self.config.local;
        node
    }

    /// Names this node in a request.
    pub fn caller(&self) -> Option<Caller> {
        LocalNode::caller(&self.config.local)
    }

    pub fn own(&self) -> DatacenterId {
        self.config.local.datacenter
    }

    /// Monotonic time in milliseconds. This time keeps advancing while the machine is suspended, because the clocks of
    /// the peers advance too.
    pub fn monotonic_ms(&self) -> u64 {
        self.clock.monotonic_ms()
    }

    /// Returns when the node stops.
    pub async fn stopping(&self) {
        let _ = self.stopping.subscribe().wait_for(|stopping| *stopping).await;
    }

    pub(crate) fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    pub(crate) fn end_waits(&self) {
        self.stopping.send_replace(true);
    }

    pub fn is_known(&self, partition: PartitionId) -> bool {
        partition.is_catalog() || partition.0 < self.meta.partition_count()
    }

    /// Whether this node has a replica of the partition and knows the leader of the partition. A replica without a
    /// leader may be disconnected, so it does not serve pulls.
    pub(crate) fn is_served(&self, partition: PartitionId) -> bool {
        self.meta.is_here(partition) && self.meta.leader(partition).is_some()
    }

    /// Runs a query on the current state of a partition. `what` names the purpose in the error.
    pub(crate) async fn query<Q: Query>(
        &self,
        partition: PartitionId,
        what: &'static str,
        query: Q,
    ) -> Result<Q::Reply, ReplicationError> {
        let reply = self.meta.query(partition, query).await;
        reply.map_err(|source| ReplicationError::Meta { what, datacenter: self.own(), source })
    }

    /// Proposes a batch of a log, unless a node of this datacenter would reject it. The level of the datacenter
    /// decides, because that of the cluster may wait for a `dc forget` which is behind this batch.
    pub(crate) async fn apply_batch(&self, partition: PartitionId, batch: Batch) -> Result<ForeignOutcome, MetaError> {
        batch.feature_level().require(self.control.feature_level()).map_err(MetaError::NotInForce)?;
        self.meta.apply_remote(partition, batch).await
    }

    /// `others` are the datacenters that this one replicates from.
    pub(crate) fn sites(&self, others: impl IntoIterator<Item = DatacenterId>) -> Result<Sites, MetaError> {
        let partition = PartitionId::CATALOG;
        Sites::read(&self.meta.local_view(partition)?, others.into_iter().chain([self.own()]))
            .map_err(|error| MetaError::Unavailable { partition, reason: error.to_string() })
    }

    /// Returns a function that gives the names of these buckets. For an unknown bucket, it gives the id.
    pub(crate) async fn bucket_names(
        &self,
        ids: BTreeSet<BucketId>,
        what: &'static str,
    ) -> Result<impl Fn(BucketId) -> String + use<>, ReplicationError> {
        let lookups: Vec<_> = ids.iter().map(|id| query::BucketById { id: *id }).collect();
        let rows = self.query(PartitionId::CATALOG, what, lookups).await?;
        let names: BTreeMap<_, _> = ids.into_iter().zip(rows).filter_map(|(id, row)| Some((id, row?.name))).collect();
        Ok(move |id: BucketId| names.get(&id).map_or_else(|| id.to_string(), ToString::to_string))
    }

    /// The current incarnation of this datacenter's logs. This number increases when the datacenter begins new logs,
    /// for example after its disks were restored from an older copy (rollback-detected).
    pub(crate) fn own_incarnation(&self) -> Incarnation {
        self.meta
            .partitions()
            .filter_map(|partition| self.meta.local_view(partition).ok())
            .filter_map(|view| queries::state(&view).ok())
            .map(|state| state.incarnation)
            .max()
            .unwrap_or(Incarnation(0))
    }

    /// The committed position up to which a partition has applied the log of the datacenter `origin`.
    pub(crate) fn cursor(&self, partition: PartitionId, origin: DatacenterId) -> Result<Cursor, ReplicationError> {
        let what = "read a cursor";
        let view = self.meta.local_view(partition).map_err(|source| ReplicationError::Meta {
            what,
            datacenter: self.own(),
            source,
        })?;
        Ok(queries::cursor(&view, origin)?)
    }

    /// W_meta of a source as far as this node knows: the minimum over the catalog and the partitions on this node.
    pub(crate) fn meta_watermark(&self, origin: DatacenterId) -> Timestamp {
        let through =
            self.meta.partitions().filter(|partition| self.meta.is_here(*partition)).map(|partition| {
                self.cursor(partition, origin).map_or(Timestamp::ZERO, |cursor| cursor.applied_through)
            });
        meta_watermark(through)
    }

    /// The partition that holds W_meta back, and its cursor.
    pub(crate) fn slowest_partition(&self, origin: DatacenterId) -> Option<(PartitionId, Cursor)> {
        self.meta
            .partitions()
            .filter_map(|partition| Some((partition, self.cursor(partition, origin).ok()?)))
            .min_by_key(|(_, cursor)| cursor.applied_through)
    }

    /// Whether this datacenter owns or mirrors a volume. The row of a remote layout does not imply that.
    pub fn has_copy(&self, volume: VolumeId) -> bool {
        let is_named =
            |record: Arc<LayoutRecord>| record.layouts.iter().any(|it| it.layout.datacenters.contains(&self.own()));
        volume.datacenter() == self.own()
            || self.control.mirroring().mirror_node(volume).is_some()
            || self.volumes.role(volume).is_some()
            || self.control.layouts(volume).is_some_and(is_named)
    }

    /// The state of `datacenter` according to the local catalog.
    pub(crate) fn state_of(&self, datacenter: DatacenterId) -> DatacenterState {
        let row = self.meta.local_view(PartitionId::CATALOG).ok();
        let row = row.and_then(|view| queries::datacenter(&view, datacenter).ok().flatten());
        match row {
            Some(row) => row.state,
            None if datacenter == self.own() && self.config.joins => DatacenterState::Joining,
            None => DatacenterState::Member,
        }
    }

    /// The name of a bucket, or its id if the catalog does not know it.
    pub fn bucket_name(&self, bucket: BucketId) -> String {
        let catalog = self.meta.local_view(PartitionId::CATALOG).ok();
        let row = catalog.and_then(|catalog| queries::bucket_by_id(&catalog, bucket).ok().flatten());
        row.map_or_else(|| format!("{bucket:?}"), |row| row.name.to_string())
    }

    /// Names a hold for operators, such as `snapshot monday`, `fork test` or `window`.
    pub fn hold_name(&self, hold: &meridian_index::HoldRow) -> String {
        match (&hold.kind, hold.name()) {
            (meridian_index::HoldKind::Fork { fork }, _) => format!("fork {}", self.bucket_name(*fork)),
            (kind, Some(name)) => format!("{} {name}", kind.word()),
            (kind, None) => kind.word().to_owned(),
        }
    }

    /// The progress of the most recent full copy of a partition, read from this node's replica.
    pub(crate) fn copy_row(&self, partition: PartitionId) -> Option<CopyRow> {
        let view = self.meta.local_view(partition).ok()?;
        queries::copy_row(&view).ok()?
    }

    /// Whether a partition is still receiving copied rows. The partition must not pull logs until it has all rows.
    pub(crate) fn delays_logs(&self, partition: PartitionId) -> bool {
        self.copy_row(partition).is_some_and(|copy| copy.delays_logs())
    }

    /// Why this datacenter must copy all rows of the others; `None` if it is neither joining nor being rebuilt.
    pub(crate) fn reason_to_copy(&self) -> Option<CopyReason> {
        match self.rebuild() {
            Some(_) => Some(CopyReason::DisksLost),
            None => (self.state_of(self.own()) == DatacenterState::Joining).then_some(CopyReason::Joining),
        }
    }

    /// The rebuild in progress.
    pub(crate) fn rebuild(&self) -> Option<RebuildRecord> {
        self.control.repairs().rebuild().filter(|record| record.stage != RebuildStage::Complete)
    }

    /// The reason to refuse a request for the volume list; `None` if the list is complete. An incomplete list must not
    /// be sent, because other datacenters would treat the missing volumes as deleted.
    pub(crate) fn unknown_volumes(&self) -> Option<String> {
        let record = self.rebuild().filter(|record| record.stage == RebuildStage::Volumes)?;
        let since = record.began;
        Some(format!("its disks were lost, and it has not recovered its list of volumes yet (since {since})"))
    }
}
