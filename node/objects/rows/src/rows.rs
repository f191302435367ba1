//! `Rows`, through which one request reads and changes the partitions and the catalog.

pub(crate) mod deciders;
mod file_ids;
mod locks;
pub(crate) mod names;
pub(crate) mod propose;
mod small_bodies;
mod standbys;

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use meridian_boxed::boxed;
use meridian_chunks::ForeignError;
use meridian_env::HybridClock;
use meridian_index::query::{self, LastStamps, Query, Which};
use meridian_index::{ObjectVersion, VersionKind};
use meridian_partitions::{Meta, Reading};
use meridian_store::GroupView;
use meridian_types::{
    BucketId, CausalToken, DatacenterId, DatacenterName, ObjectKey, PartitionId, Timestamp, partition_of,
};

use crate::error::{ObjectError, meta_error};
use crate::foreign::{ForeignBytes, OtherDatacenters};
use crate::request_trace::{AFTER_HEADER, RequestTrace};
use crate::version_name::VersionName;

/// How long one linearizable read waits for its partition.
const READ_WAIT: Duration = Duration::from_secs(10);

/// Cheap to clone. Each handle records what it reads and writes in the trace of its request.
#[derive(Clone)]
pub struct Rows {
    node: Arc<Node>,
    trace: RequestTrace,
}

/// What all requests of a node share.
struct Node {
    datacenter: DatacenterId,
    region: DatacenterName,
    partitions: u16,
    meta: Meta,
    /// Used only to read the wall time. Mutations are stamped by `meta`.
    clock: Arc<HybridClock>,
    remote: Arc<dyn ForeignBytes>,
    others: Arc<dyn OtherDatacenters>,
    deciders: deciders::Deciders,
}

impl Rows {
    /// A handle for work that belongs to no request. `partitions` is at least 1.
    pub fn new(
        datacenter: DatacenterId,
        region: DatacenterName,
        partitions: u16,
        meta: Meta,
        clock: Arc<HybridClock>,
        remote: Arc<dyn ForeignBytes>,
        others: Arc<dyn OtherDatacenters>,
    ) -> Self {
        assert!(partitions > 0, "a cluster has at least one partition");
        let deciders = deciders::Deciders::default();
        let node = Node { datacenter, region, partitions, meta, clock, remote, others, deciders };
        Self { node: Arc::new(node), trace: RequestTrace::default() }
    }

    /// Returns a handle for one request.
    #[must_use]
    pub fn traced(&self, trace: &RequestTrace) -> Self {
        Self { node: Arc::clone(&self.node), trace: trace.clone() }
    }

    pub fn trace(&self) -> &RequestTrace {
        &self.trace
    }

    /// The partitions themselves. What is read or proposed there bypasses the checks and the trace of this handle.
    pub fn meta(&self) -> &Meta {
        &self.node.meta
    }

    pub fn datacenter(&self) -> DatacenterId {
        self.node.datacenter
    }

    pub fn region(&self) -> &DatacenterName {
        &self.node.region
    }

    /// The other datacenters of the cluster.
    pub fn others(&self) -> &dyn OtherDatacenters {
        &*self.node.others
    }

    /// The number of partitions, without the catalog.
    pub fn partitions(&self) -> u16 {
        self.node.partitions
    }

    pub fn wall(&self) -> Timestamp {
        self.node.clock.wall()
    }

    /// A timestamp that later stamps may have to exceed. Unlike `wall`, it never comes from a clock that is distrusted.
    ///
    /// # Errors
    /// `Unavailable` while this node issues no stamps.
    pub async fn stamp(&self) -> Result<Timestamp, ObjectError> {
        self.node.clock.next_waiting().await.map_err(|error| ObjectError::unavailable(error.to_string()))
    }

    /// The greatest timestamp that the request's client has seen. A write may be stamped above it.
    ///
    /// # Errors
    /// `Unavailable` if it is too far ahead of this node's clock: a forged token must not push the clocks.
    pub fn seen_by_client(&self) -> Result<Timestamp, ObjectError> {
        let seen = self.trace.token().iter().map(|(_, time)| time).max().unwrap_or(Timestamp::ZERO);
        match self.node.clock.is_too_far_ahead(seen.ms_since(self.wall()) as i64) {
            false => Ok(seen),
            true => Err(ObjectError::unavailable_for_request(format!("{AFTER_HEADER} is ahead of this node's clock"))),
        }
    }

    /// The time by which Meridian decides that something has expired (`HybridClock::confirmed`). The refusal to stamp
    /// is not enough, because a proposal waits for the clock to be right again.
    pub fn trusted_unix_ms(&self) -> u64 {
        self.node.clock.confirmed().unix_ms()
    }

    /// Call this before a change that an authorised client has asked for, so that its stamps have the date.
    pub fn vouch_for_date(&self) {
        self.node.clock.vouch();
    }

    /// See `HybridClock::windows_aged_through`.
    pub fn windows_aged_through(&self) -> Timestamp {
        self.node.clock.windows_aged_through()
    }

    /// See `HybridClock::windows_aged_bound`.
    pub fn windows_aged_bound(&self) -> Timestamp {
        self.node.clock.windows_aged_bound()
    }

    pub fn skew_ms_max(&self) -> u64 {
        self.node.clock.skew_ms_max()
    }

    /// The date, as clients know it. To compare a time with stamps, use `wall`.
    pub fn now_unix_ms(&self) -> u64 {
        self.node.clock.date().unix_ms()
    }

    /// The date from which a new retention, lock or time to live counts. A clock that is behind does not shorten them.
    pub fn lifetimes_from_unix_ms(&self) -> u64 {
        self.node.clock.latest_date().unix_ms()
    }

    /// Whether stamps were far ahead of the date `moment`, so that its writes have later ones.
    pub fn is_ambiguous(&self, moment: Timestamp) -> bool {
        self.node.clock.is_ambiguous(moment)
    }

    /// # Errors
    /// `Unavailable` while this datacenter accepts no writes.
    pub fn check_writable(&self) -> Result<(), ObjectError> {
        self.node.remote.write_refusal().map_or(Ok(()), |reason| Err(ObjectError::unavailable(reason)))
    }

    /// What this node has applied of a partition, which may lag.
    ///
    /// # Errors
    /// `Unavailable`, also if this node has no replica of the partition.
    pub fn local_view(&self, partition: PartitionId) -> Result<GroupView, ObjectError> {
        self.node.meta.local_view(partition).map_err(meta_error)
    }

    pub fn partition(&self, bucket: BucketId, key: &ObjectKey) -> PartitionId {
        partition_of(bucket, key, self.node.partitions)
    }

    /// Runs a query in one partition. It sees every write that was acknowledged before the call.
    ///
    /// # Errors
    /// `Unavailable`; `Storage` if a row can't be read.
    pub async fn query<Q: Query>(&self, partition: PartitionId, query: Q) -> Result<Q::Reply, ObjectError> {
        self.read(partition, query).await?.reply().await.map_err(meta_error)
    }

    /// Like `query`, for the look-ups in the catalog that every request needs. They also work while the local replica
    /// can't follow. While this datacenter copies its rows, only a reply for which `is_found` holds is returned.
    pub async fn look_up<Q: Query>(&self, query: Q, is_found: fn(&Q::Reply) -> bool) -> Result<Q::Reply, ObjectError> {
        let completeness = self.check_complete();
        let reply = self.node.meta.query_any_catalog(query).await.map_err(meta_error)?;
        if is_found(&reply) { Ok(reply) } else { completeness.map(|()| reply) }
    }

    /// Like `query`, for a response that reveals the state of the whole partition. The trace records that state.
    pub async fn query_noted<Q: Query>(&self, partition: PartitionId, query: Q) -> Result<Q::Reply, ObjectError> {
        let (reply, stamps) = self.query(partition, (query, LastStamps { own: self.node.datacenter })).await?;
        self.trace.note_stamps(partition, &stamps, self.node.datacenter);
        Ok(reply)
    }

    /// Like `query_noted`, with one query and one reply for each partition, in order, without the catalog.
    pub async fn query_all<Q: Query>(&self, queries: Vec<Q>) -> Result<Vec<Q::Reply>, ObjectError> {
        Ok(self.read_all(queries).await?.into_iter().map(|(reply, _)| reply).collect())
    }

    /// The pages of a listing, as one stream for each partition. `take` converts a reply, advances the query, and
    /// returns whether another page follows. That page is read only when the stream is polled again. A partition on
    /// this node is read in one state. A partition on another node may have advanced between two pages.
    pub async fn pages<Q: Query + Clone, Page: Send + 'static>(
        &self,
        first: Q,
        take: impl Fn(&mut Q, Q::Reply) -> Result<(Page, bool), ObjectError> + Clone + Send + 'static,
    ) -> Result<Vec<BoxStream<'static, Result<Page, ObjectError>>>, ObjectError> {
        let replies = self.read_all(vec![first.clone(); usize::from(self.node.partitions)]).await?;
        let streams = replies.into_iter().zip((0..).map(PartitionId)).map(|((reply, view), partition)| {
            let start = Some((self.clone(), view, take.clone(), first.clone(), Some(reply)));
            let pages = stream::try_unfold(start, move |state| async move {
                let Some((rows, view, take, mut query, reply)) = state else { return Ok(None) };
                let reply = match (reply, view.clone()) {
                    (Some(reply), _) => reply,
                    (None, Some(view)) => {
                        Reading::of_view(partition, query.clone(), view).reply().boxed().await.map_err(meta_error)?
                    }
                    (None, None) => rows.query_noted(partition, query.clone()).boxed().await?,
                };
                let (page, more) = take(&mut query, reply)?;
                Ok(Some((page, more.then_some((rows, view, take, query, None)))))
            });
            pages.boxed()
        });
        Ok(streams.collect())
    }

    /// The row of a version, which may be a delete marker or a tombstone.
    #[boxed]
    pub async fn row(
        &self,
        bucket: BucketId,
        key: &ObjectKey,
        which: Which,
    ) -> Result<Option<ObjectVersion>, ObjectError> {
        self.query(self.partition(bucket, key), query::Row { bucket, key: key.clone(), which }).await
    }

    /// The version with this name: an object or a delete marker.
    pub async fn version(
        &self,
        bucket: BucketId,
        key: &ObjectKey,
        name: &VersionName,
    ) -> Result<Option<ObjectVersion>, ObjectError> {
        Ok(self
            .row(bucket, key, VersionName::which(Some(name)))
            .await?
            .filter(|row| row.kind != VersionKind::Tombstone))
    }

    /// # Errors
    /// `Unavailable` while this datacenter copies its rows from another one. Missing rows would appear not to exist.
    fn check_complete(&self) -> Result<(), ObjectError> {
        self.node.remote.missing_metadata().map_or(Ok(()), |reason| Err(ObjectError::unavailable(reason)))
    }

    async fn read<Q: Query>(&self, partition: PartitionId, query: Q) -> Result<Reading<Q>, ObjectError> {
        self.check_complete()?;
        match tokio::time::timeout(READ_WAIT, self.node.meta.read(partition, query)).await {
            Ok(reading) => reading.map_err(meta_error),
            Err(_) => Err(ObjectError::unavailable(format!("partition {partition} does not respond to reads"))),
        }
    }

    /// Runs one of `queries` in each partition. With each reply, returns the state if it is on this node.
    async fn read_all<Q: Query>(&self, queries: Vec<Q>) -> Result<Vec<(Q::Reply, Option<GroupView>)>, ObjectError> {
        assert_eq!(queries.len(), usize::from(self.node.partitions), "one query for each partition");
        let (own, mut reads) = (self.node.datacenter, Vec::with_capacity(queries.len()));
        for (query, partition) in queries.into_iter().zip(0..) {
            reads.push(self.read(PartitionId(partition), (query, LastStamps { own })));
        }
        let readings = try_join_all(reads).await?;
        let views: Vec<_> = readings.iter().map(|reading| reading.view().cloned()).collect();
        let replies = Reading::replies(readings).await.map_err(meta_error)?;
        let noted = replies.into_iter().zip(views).zip(0..).map(|(((reply, stamps), view), partition)| {
            self.trace.note_stamps(PartitionId(partition), &stamps, own);
            (reply, view)
        });
        Ok(noted.collect())
    }

    /// Waits until this datacenter has everything that a client has seen elsewhere. `text` is the client's token.
    ///
    /// # Errors
    /// `InvalidArgument` if `text` is not a token of this cluster. `SessionBehind` if the writes do not arrive within
    /// the time limit. That error names the datacenter that has the writes, and the link on which they are delayed.
    #[boxed]
    pub async fn await_seen(&self, text: &str) -> Result<(), ObjectError> {
        let refused = |reason| ObjectError::InvalidArgument { argument: AFTER_HEADER, reason };
        let wanted =
            CausalToken::from_text(text).map_err(|error| refused(format!("is not a session token: {error}")))?;
        self.node.remote.await_seen(&wanted).await.map_err(|error| match error {
            ForeignError::NotFound { reason } => refused(reason),
            ForeignError::Unreachable { datacenter, reason } => {
                let reason = format!("this session still waits for writes from datacenter {datacenter}: {reason}");
                ObjectError::SessionBehind { origin: self.datacenter_named(&datacenter), reason }
            }
        })?;
        self.trace.note_token(&wanted);
        Ok(())
    }

    /// All datacenters of the cluster, by id and name.
    pub fn members(&self) -> Vec<(DatacenterId, String)> {
        let others = self.node.others.members().into_iter().map(|(id, name)| (id, name.to_string()));
        let mut members: Vec<_> = others.chain([(self.node.datacenter, self.node.region.to_string())]).collect();
        members.sort();
        members
    }

    pub fn datacenter_named(&self, name: &str) -> Option<DatacenterId> {
        self.members().into_iter().find(|(_, known)| known == name).map(|(id, _)| id)
    }

    pub fn name_of(&self, datacenter: DatacenterId) -> String {
        let found = self.members().into_iter().find(|(id, _)| *id == datacenter);
        found.map_or_else(|| format!("datacenter {datacenter}"), |(_, name)| name)
    }
}

/// Runs a scan on a blocking thread, so that it does not delay connections. A scan takes milliseconds, or longer if it
/// waits for the disk.
pub async fn on_blocking_thread<T: Send + 'static>(
    scan: impl FnOnce() -> Result<T, ObjectError> + Send + 'static,
) -> Result<T, ObjectError> {
    match meridian_env::spawn_blocking(scan).await {
        Ok(result) => result,
        Err(error) => Err(ObjectError::Storage(format!("a scan ended early: {error}"))),
    }
}
