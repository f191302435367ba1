//! Calls to other datacenters on behalf of object operations. These calls fetch bytes that are not stored here, and
//! freeze writes to a bucket that is being deleted.
//!
//! Invariants: the node that receives a fetch returns only bytes that it stores itself, and never forwards the request.
//! A write freeze succeeds only if every other member datacenter confirms it. Otherwise the error names the unreachable
//! member.

pub(crate) mod needle_deletes;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::StatusCode;
use meridian_boxed::boxed;
use meridian_index::{ChunkRef, UniqueName, ViewCall, ViewReply, WriteFreezeAttempt, WriteFreezeOutcome};
use meridian_object::{
    BudgetEvent, ForeignBytes, ForeignChunks, ForeignError, NameReply, OtherDatacenters, WriteFreezePosition,
    WriteFreezeReport, WriteFreezeStep,
};
use meridian_replicas::{PeerClient, PeerError};
use meridian_replicator::KnownCopy;
use meridian_types::{BucketId, CausalToken, DatacenterId, DatacenterName, Fid, LogPosition, PartitionId, Timestamp};
use meridian_volume::VolumeLayout;
use meridian_wire::common::PartitionPosition;
use meridian_wire::replication::{WriteFreezeOutcomeRequest, WriteFreezeRequest};
use meridian_wire::{FieldError, call};

use crate::error::reason_of;
use crate::full_copy::FullCopy;
use crate::local::Local;
use crate::peers::{LaneState, Link, PREFIX_LENGTH_SIZE, Peers, Sibling, Source, is_prefix, needle_path, prefix_path};
use crate::progress::{Lags, Progress, Stable, Waits, Watermarks};
use crate::requests::failover::FailoverCalls;
use crate::requests::{RequestCounts, deciders, names, write_freezes};

/// Deadline of one request for bytes that another node stores. A request reads at most one chunk of an object (4 MiB).
const FETCH_DEADLINE: Duration = Duration::from_secs(20);
/// How long to wait for a node that may hold the bytes, before the next node is queried as well.
const HEDGE_AFTER: Duration = Duration::from_millis(300);

/// How long a read waits for missing bytes to arrive in the local mirror. After this time, the read requests the bytes
/// from other nodes. The mirror receives its bytes on the blob lane. The wait is usually enough, because the source
/// datacenter sends the bytes before the row that refers to them.
const MIRROR_HEAD_START: Duration = Duration::from_millis(10);

/// What object operations need from other nodes and datacenters.
pub struct Remote {
    local: Arc<Local>,
    peers: Arc<Peers>,
    lags: Arc<Lags>,
    stable: Arc<Stable>,
    waits: Arc<Waits>,
    watermarks: Arc<Watermarks>,
    full_copy: Arc<FullCopy>,
    counts: Arc<RequestCounts>,
    layout: Arc<dyn VolumeLayout>,
    pub(crate) failover: FailoverCalls,
}

impl Remote {
    pub(crate) fn new(
        local: &Arc<Local>,
        peers: &Arc<Peers>,
        progress: &Progress,
        full_copy: &Arc<FullCopy>,
        counts: &Arc<RequestCounts>,
        layout: Arc<dyn VolumeLayout>,
    ) -> Arc<Self> {
        Arc::new(Self {
            local: Arc::clone(local),
            peers: Arc::clone(peers),
            lags: Arc::clone(&progress.lags),
            stable: Arc::clone(&progress.stable),
            waits: Arc::clone(&progress.waits),
            watermarks: Arc::clone(&progress.watermarks),
            full_copy: Arc::clone(full_copy),
            counts: Arc::clone(counts),
            layout,
            failover: FailoverCalls::new(local, peers, progress, full_copy),
        })
    }
}

#[boxed]
impl ForeignChunks for Remote {
    async fn before_append(&self, size: usize) {
        self.lags.before_append(size).await;
    }

    async fn fetch(&self, fid: Fid, range: Range<u32>) -> Result<Bytes, ForeignError> {
        tokio::select! {
            biased;
            bytes = self.arrival(fid, range.clone()) => Ok(bytes),
            response = self.fetch_from_holders(fid, range) => {
                self.counts.count_proxied(self.local.monotonic_ms(), response.is_ok());
                response
            }
        }
    }

    async fn fetch_prefix(&self, fid: Fid, size_max: u32) -> Result<(Bytes, u32), ForeignError> {
        let limit = size_max as usize + PREFIX_LENGTH_SIZE;
        let response =
            self.query_holders(fid, &prefix_path(fid, size_max), limit, &|bytes| is_prefix(bytes, size_max)).await;
        self.counts.count_proxied(self.local.monotonic_ms(), response.is_ok());
        let mut bytes = response?;
        let length = bytes.get_u32_le();
        Ok((bytes, length))
    }
}

#[boxed]
impl ForeignBytes for Remote {
    async fn delete_at_owner(&self, fid: Fid) -> Result<(), ForeignError> {
        self.delete_needle_at_owner(fid).await
    }

    fn missing_metadata(&self) -> Option<String> {
        self.full_copy.missing_metadata()
    }

    fn write_refusal(&self) -> Option<String> {
        self.peers.write_refusal()
    }

    async fn await_seen(&self, wanted: &CausalToken) -> Result<(), ForeignError> {
        self.waits.await_seen(wanted).await
    }

    async fn await_copies(
        &self,
        through: Timestamp,
        holders: &BTreeSet<DatacenterId>,
        needed: usize,
    ) -> Result<(), ForeignError> {
        self.waits.copies_among(through, None, holders.clone(), needed).await
    }

    fn known_copies(&self) -> Vec<KnownCopy> {
        self.waits.copies_known()
    }

    async fn await_any_copy(
        &self,
        through: Timestamp,
        among: Option<&BTreeSet<DatacenterId>>,
    ) -> Result<(), ForeignError> {
        self.waits.any_copy(through, among).await
    }

    fn count_budget(&self, bucket: BucketId, event: BudgetEvent) {
        self.counts.budgets.count(bucket, event, self.local.clock.wall());
    }
}

impl Remote {
    /// Waits until the needle has arrived in the local mirror. Never returns if its volume has no mirror here.
    async fn arrival(&self, fid: Fid, range: Range<u32>) -> Bytes {
        let volumes = &self.local.volumes;
        let mut changed = volumes.changed();
        loop {
            changed.borrow_and_update();
            if !volumes.state(fid.volume).is_some_and(|state| state.mirror) {
                return std::future::pending().await;
            }
            if let Ok(bytes) = self.layout.read(fid, range.clone()).await {
                return bytes;
            }
            if changed.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Whether this node has a mirror of the needle's volume and the blob lane works. If so, the needle may already be
    /// in transit.
    fn is_followed(&self, fid: Fid) -> bool {
        let source = self.peers.sources().get(fid.volume.datacenter());
        let lane_works = source.is_some_and(|source| source.facts.lock().blob_lane == LaneState::Responding);
        lane_works && self.local.volumes.state(fid.volume).is_some_and(|state| state.mirror)
    }

    async fn fetch_from_holders(&self, fid: Fid, range: Range<u32>) -> Result<Bytes, ForeignError> {
        if self.is_followed(fid) {
            tokio::time::sleep(MIRROR_HEAD_START).await;
        }
        let length = (range.end - range.start) as usize;
        let path = needle_path(fid, range.start, range.end);
        self.query_holders(fid, &path, length, &|bytes| bytes.len() == length).await
    }

    /// Requests at most `limit` bytes from the possible holders of the needle, in order. When a holder is slow, the
    /// next one is queried in parallel.
    async fn query_holders(
        &self,
        fid: Fid,
        path: &str,
        limit: usize,
        is_whole: &(dyn Fn(&Bytes) -> bool + Sync),
    ) -> Result<Bytes, ForeignError> {
        let control = &self.local.control;
        let place = || (control.mirroring().mirror_node(fid.volume), control.mirroring().is_whole_mirror(fid.volume));
        let before = place();
        match self.query_each(fid, path, limit, is_whole).await {
            // The only mirror may have moved meanwhile, and no owner would respond in its place.
            Err(missing @ ForeignError::NotFound { .. }) if self.peers.is_forgotten(fid.volume.datacenter()) => {
                let datacenter = self.local.config.datacenter_name.to_string();
                let reason = match control.catch_up().await {
                    Ok(()) if place() == before => return Err(missing),
                    Ok(()) => match self.query_each(fid, path, limit, is_whole).await {
                        Ok(bytes) => return Ok(bytes),
                        Err(_) => format!("the mirror of volume {} is moving", fid.volume),
                    },
                    Err(error) => error.to_string(),
                };
                Err(ForeignError::Unreachable { datacenter, reason })
            }
            outcome => outcome,
        }
    }

    async fn query_each(
        &self,
        fid: Fid,
        path: &str,
        limit: usize,
        is_whole: &(dyn Fn(&Bytes) -> bool + Sync),
    ) -> Result<Bytes, ForeignError> {
        let mut waiting = self.holders(fid);
        let mut requests = FuturesUnordered::new();
        let mut unreachable = Vec::new();
        loop {
            if let Some(holder) = waiting.pop_front() {
                requests.push(async move { (holder.bulk().get(path, limit, FETCH_DEADLINE).await, holder) });
            }
            let (response, holder) = tokio::select! {
                responded = requests.next() => match responded {
                    Some(responded) => responded,
                    None => break, // all have responded
                },
                () = tokio::time::sleep(HEDGE_AFTER), if !waiting.is_empty() => continue, // slow: query the next one
            };
            match response {
                Ok(bytes) if is_whole(&bytes) => return Ok(bytes),
                Ok(bytes) => tracing::warn!(?fid, got = bytes.len(), limit, "a proxied read has the wrong length"),
                Err(PeerError::Status { status: StatusCode::NOT_FOUND, .. }) => {}
                Err(error) => {
                    // The failure of a tier says nothing about the node.
                    let is_tiered =
                        self.local.control.layouts(fid.volume).is_some_and(|it| it.released_remote().is_some());
                    if let Holder::Here(sibling) = &holder
                        && !is_tiered
                    {
                        sibling.failed();
                    }
                    unreachable.push((holder.name(), error.to_string()));
                }
            }
        }
        if self.peers.awaits_replica(fid.volume) {
            let reason = format!("volume {} has no complete file; see `meridian status`", fid.volume);
            unreachable.push((self.local.config.datacenter_name.to_string(), reason));
        }
        if unreachable.is_empty() {
            return Err(ForeignError::NotFound { reason: format!("no datacenter has the needle {fid:?}") });
        }
        let (names, reasons): (Vec<String>, Vec<String>) = unreachable.into_iter().unzip();
        Err(ForeignError::Unreachable { datacenter: names.join(", "), reason: reasons.join("; ") })
    }
}

#[boxed]
impl OtherDatacenters for Remote {
    fn holds_arrived(&self) -> Timestamp {
        self.stable.holds_arrived()
    }

    fn reported_watermark(&self, source: DatacenterId, destination: DatacenterId) -> Timestamp {
        self.stable.durable_in(source, destination)
    }

    fn is_beyond_end(&self, chunk: &ChunkRef) -> Option<bool> {
        self.peers.is_beyond_end(chunk)
    }

    fn data_watermarks(&self) -> Vec<(DatacenterId, Timestamp)> {
        // A single node that has restarted during a cut knows only what it had committed.
        let committed = self.local.control.mirroring().watermarks();
        let of = |source: &Source| {
            let reports = committed.iter().filter(|report| report.source == source.id());
            reports.map(|report| report.data).fold(self.watermarks.of(source).1, Timestamp::max)
        };
        self.peers.sources().all().iter().map(|source| (source.id(), of(source))).collect()
    }

    async fn write_freeze(
        &self,
        bucket: BucketId,
        attempt: WriteFreezeAttempt,
        step: WriteFreezeStep,
        without: &BTreeSet<DatacenterId>,
    ) -> Result<Vec<WriteFreezeReport>, ForeignError> {
        // Wait for all calls, even if one fails. When a write freeze is lifted, an unreachable member must not keep the
        // other members frozen.
        let sources = self.peers.sources().all();
        let sources = sources.iter().filter(|source| !without.contains(&source.id()));
        let requests = sources.map(|source| self.write_freeze_at(source, bucket, attempt, step));
        futures::future::join_all(requests).await.into_iter().collect()
    }

    async fn write_freeze_outcome(
        &self,
        bucket: BucketId,
        attempt: WriteFreezeAttempt,
    ) -> Result<WriteFreezeOutcome, ForeignError> {
        let unreachable = |datacenter: String, reason| ForeignError::Unreachable { datacenter, reason };
        if self.peers.has_final_log(attempt.datacenter).await {
            // The datacenter that started this write freeze is gone, and the local copy of its log is final. So the
            // outcome can be determined locally: an attempt that is not committed by now will never commit.
            let outcome = meridian_object::write_freeze_outcome(&self.local.meta, bucket, attempt).await;
            return outcome.map_err(|error| unreachable(format!("{}", attempt.datacenter), error.to_string()));
        }
        let Some(source) = self.peers.sources().get(attempt.datacenter) else {
            return Err(unreachable(format!("{}", attempt.datacenter), "it is not a known peer".to_owned()));
        };
        let request = WriteFreezeOutcomeRequest {
            caller: self.local.caller(),
            bucket: Bytes::copy_from_slice(&bucket.0),
            attempt: Bytes::copy_from_slice(&attempt.attempt.0),
        };
        let mut client = source.client();
        let deadline = self.local.config.limits.call_deadline;
        let reply = call(deadline, request, |request| async move { client.fence_outcome(request).await }).await;
        let outcome = reply.and_then(|reply| Ok(write_freezes::outcome_from_wire(&reply)?));
        outcome.map_err(|status| unreachable(source.peer.name.to_string(), reason_of(&status)))
    }

    async fn reserve_name(&self, name: &UniqueName, turn: u32) -> BTreeMap<DatacenterId, NameReply> {
        let sources = self.peers.sources().all();
        let calls = sources.iter().map(|source| names::reserve_at(&self.local, source, name, turn));
        let replies = futures::future::join_all(calls).await;
        sources.iter().zip(replies).filter_map(|(source, reply)| Some((source.id(), reply?))).collect()
    }

    async fn borrow_mandate(
        &self,
        holder: DatacenterId,
        partition: PartitionId,
        bucket: BucketId,
    ) -> Result<bool, ForeignError> {
        let source = self.peers.sources().get(holder).ok_or_else(|| ForeignError::no_member(holder))?;
        deciders::borrow_from(&self.local, &source, partition, bucket).await
    }

    async fn move_decider(
        &self,
        decider: DatacenterId,
        bucket: BucketId,
        to: DatacenterId,
        if_only_writer: bool,
    ) -> Result<bool, ForeignError> {
        let source = self.peers.sources().get(decider).ok_or_else(|| ForeignError::no_member(decider))?;
        deciders::move_at(&self.local, &source, bucket, to, if_only_writer).await
    }

    async fn call_about_view(&self, member: DatacenterId, call: ViewCall) -> Result<ViewReply, ForeignError> {
        self.failover.call(member, call).await
    }

    async fn now_in(&self, member: DatacenterId) -> Result<Timestamp, ForeignError> {
        self.failover.now_in(member).await
    }

    fn members(&self) -> Vec<(DatacenterId, DatacenterName)> {
        self.peers.other_datacenters()
    }

    fn others_count(&self) -> usize {
        self.peers.sources().ids().len()
    }
}

/// A node that may hold the bytes.
enum Holder {
    Here(Arc<Sibling>),
    There(Arc<Source>, Arc<Link>),
}

impl Holder {
    fn bulk(&self) -> Arc<PeerClient> {
        match self {
            Holder::Here(sibling) => Arc::clone(&sibling.bulk),
            Holder::There(_, link) => Arc::clone(&link.bulk),
        }
    }

    fn name(&self) -> String {
        match self {
            Holder::Here(sibling) => sibling.name.to_string(),
            Holder::There(source, _) => source.peer.name.to_string(),
        }
    }
}

impl Remote {
    /// The nodes to query for a needle, in order. First come the nodes of this datacenter that hold the volume, then
    /// the volume's primary in the datacenter that owns the volume, then the other remote nodes. Datacenters and nodes
    /// that do not respond come last, so that they do not delay the read. Querying a node without the volume is cheap,
    /// because it responds at once. So a node that can't follow the registry queries all nodes of its datacenter.
    fn holders(&self, fid: Fid) -> VecDeque<Holder> {
        let volume = self.local.control.volume(fid.volume);
        let replicas = volume.iter().flat_map(|volume| self.peers.siblings().holders(volume));
        let former = self.local.control.repairs().replaced_files().into_iter().filter(|file| file.volume == fid.volume);
        let mirrors =
            self.local.control.mirroring().mirror_node(fid.volume).into_iter().chain(former.map(|file| file.node));
        let mirrors = mirrors.filter_map(|node| self.peers.siblings().get(node));
        let mut here: Vec<Arc<Sibling>> = replicas.chain(mirrors).collect();
        let mut others = self.peers.sources().all();
        if self.local.control.is_registry_frozen() {
            let known: BTreeSet<_> = here.iter().map(|sibling| sibling.node).collect();
            here.extend(self.peers.siblings().iter().filter(|sibling| !known.contains(&sibling.node)));
            // Only these nodes can tell whether a needle of a new volume is deleted. Its mirrors may lag.
            others.retain(|_| volume.is_some() || fid.volume.datacenter() != self.local.own());
        }
        let (silent, responding): (Vec<_>, Vec<_>) = here.into_iter().partition(|sibling| sibling.is_failing());
        others.sort_by_cached_key(|source| {
            let failing =
                source.choice.lock().is_silent() || matches!(source.facts.lock().blob_lane, LaneState::Failing { .. });
            (failing, source.id() != fid.volume.datacenter())
        });
        let there = others.into_iter().flat_map(|source| {
            let primary = source.facts.lock().primaries.get(&fid.volume).copied();
            let mut links = source.links_in_turn();
            links.sort_by_key(|link| Some(link.node) != primary);
            links.into_iter().map(move |link| Holder::There(Arc::clone(&source), link))
        });
        let responding = responding.into_iter().map(Holder::Here);
        let silent = silent.into_iter().map(Holder::Here);
        responding.chain(there).chain(silent).collect()
    }

    async fn write_freeze_at(
        &self,
        source: &Source,
        bucket: BucketId,
        attempt: WriteFreezeAttempt,
        step: WriteFreezeStep,
    ) -> Result<WriteFreezeReport, ForeignError> {
        let unreachable =
            |reason: String| ForeignError::Unreachable { datacenter: source.peer.name.to_string(), reason };
        let request = WriteFreezeRequest {
            caller: self.local.caller(),
            bucket: Bytes::copy_from_slice(&bucket.0),
            raised: step == WriteFreezeStep::Raise,
            attempt: Bytes::copy_from_slice(&attempt.attempt.0),
            home: write_freezes::step_home(step),
        };
        let mut client = source.client();
        let deadline = self.local.config.limits.call_deadline;
        let reply = call(deadline, request, |request| async move { client.fence_bucket(request).await })
            .await
            .map_err(|status| unreachable(reason_of(&status)))?;
        let read = |positions: &[PartitionPosition]| {
            let read = positions.iter().map(write_freeze_position).collect::<Result<Vec<_>, _>>();
            read.map_err(|error| unreachable(error.to_string()))
        };
        let positions = read(&reply.positions)?.into_iter().map(|(_, position)| position).collect();
        let applied = read(&reply.applied)?;
        Ok(WriteFreezeReport { datacenter: source.id(), empty: reply.empty, positions, applied })
    }
}

fn write_freeze_position(position: &PartitionPosition) -> Result<(DatacenterId, WriteFreezePosition), FieldError> {
    let (partition, position) = <(PartitionId, LogPosition)>::try_from(position)?;
    let LogPosition { origin, incarnation, sequence, hash } = position;
    Ok((origin, WriteFreezePosition { partition, incarnation, sequence, hash }))
}
