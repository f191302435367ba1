//! The gRPC service `Replication`, which the other datacenters call.
//!
//! Invariants: the caller is checked before anything else; every wait has an upper limit (`WAIT_MAX`, `AWAIT_MAX`),
//! whatever the caller requests; a response never exceeds the size limits, such as `LOG_BATCH_SIZE_MAX`.

pub(crate) mod bulk_server;
pub(crate) mod port_body;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use meridian_control::{DatacenterMap, PeerRecord, RememberedBoot, VolumeState};
use meridian_env::HybridClock;
use meridian_index::{WriteFreezeAttempt, queries};
use meridian_object::{WriteFreezePosition, WriteFreezeStep};
use meridian_replicator::{LogHead, PullDecision, decide_pull, relayed_head};
use meridian_topology::DiskState;
use meridian_types::limits::{LOG_BATCH_ENTRIES_MAX, LOG_BATCH_SIZE_MAX};
use meridian_types::{BucketName, DatacenterId, Incarnation, LogPosition, PartitionId, RequestId, Sound, Timestamp};
use meridian_volume::{VolumeSet, VolumeStatus};
use meridian_wire::common::Caller;
use meridian_wire::replication::replication_server::Replication as ReplicationRpc;
use meridian_wire::replication::{
    AwaitReply, AwaitRequest, BootReply, BootRequest, CloseLinksReply, CloseLinksRequest, CloseNodeRequest, CloseReply,
    CloseRequest, ConflictsReply, ConflictsRequest, CopyPartitionReply, CopyPartitionRequest, CountAsEmptyReply,
    CountAsEmptyRequest, DatacentersReply, DatacentersRequest, ExplainReply, ExplainRequest, HelloReply, HelloRequest,
    MirrorsReply, MirrorsRequest, NodeVolume, NodeVolumesReply, PartitionBatch, PartitionCursor, PullLogsReply,
    PullLogsRequest, Refusal, RemainsReply, RemainsRequest, StatusReply, StatusRequest, ToldLag, VerificationReply,
    VerificationRequest, VolumeInfo, VolumesReply, VolumesRequest, WriteFreezeOutcomeReply, WriteFreezeOutcomeRequest,
    WriteFreezeReply, WriteFreezeRequest,
};
use meridian_wire::{LocalNode, Members, Peer, PeerCertificates, fields, pack_entries};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::driver::{Inner, Replication};
use crate::{
    ConflictQuery, ReplicationError, datacenters::forgetting, drill, full_copy::copy_source, requests::write_freezes,
    status::explain, status::report,
};

/// The longest time that a request for log entries (a pull) or for a volume list waits for changes.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The longest wait for a watermark. A watermark is the time up to which this datacenter has received all changes of
/// another datacenter.
const AWAIT_MAX: Duration = Duration::from_secs(100);
/// The minimum time between two responses to a waiting datacenter. Commits that follow each other quickly then share
/// one response. If the round trip of a link is longer than this interval, the interval adds no delay.
const PULL_INTERVAL_MIN: Duration = Duration::from_millis(4);
/// How long a volume list waits for further changes before it is sent. This does not delay the bytes of the volumes,
/// because mirrors fetch them with separate long polls.
const LIST_LINGER: Duration = Duration::from_millis(20);
/// The maximum number of cursors in one pull: one for each partition and one for the catalog.
const CURSORS_MAX: usize = meridian_types::limits::PARTITIONS_MAX as usize + 1;

/// The gRPC service. It passes calls to the driver (`Replication`), which runs replication on this node. The port has
/// to serve raft before replication starts, so the driver is set only after the service was created.
#[derive(Clone)]
pub struct ReplicationService {
    local: LocalNode,
    members: Members,
    clock: Arc<HybridClock>,
    memory: BootMemory,
    driver: Arc<OnceLock<Replication>>,
}

/// What this node's disk records about a booting node.
#[derive(Debug, Clone)]
pub struct BootKnowledge {
    /// The last boot of that node.
    pub remembered: Option<RememberedBoot>,
    /// If the booting node is in another datacenter: the last incarnation that any node of that datacenter has
    /// reported. The incarnation increases whenever a datacenter starts a new log after losing data.
    pub incarnation: Incarnation,
    /// Whether this node's disk is unused, which means that it has never taken part in a raft group. An unused disk has
    /// no record of any boots.
    pub disk: DiskState,
    /// The cluster map of the booting node's datacenter: its nodes and the members of its raft groups.
    pub map: Option<DatacenterMap>,
    /// Whether `map` is this datacenter's own map, as committed by the control group (the raft group that stores the
    /// datacenter's nodes and volumes).
    pub is_map_committed: bool,
    /// Set if this datacenter lost all of its disks and was founded again (bootstrapped anew). The value is the new
    /// incarnation of its logs.
    pub founded_again: Option<Incarnation>,
}

/// Looks up what this node knows about a booting node. It works even before this node's control group runs.
pub type BootMemory = Arc<dyn Fn(Peer) -> BootKnowledge + Send + Sync>;

impl ReplicationService {
    /// Creates the service. Until `set` is called, it serves only the `boot` call, using `clock` and `memory`.
    pub fn new(local: LocalNode, members: Members, clock: Arc<HybridClock>, memory: BootMemory) -> Self {
        Self { local, members, clock, memory, driver: Arc::default() }
    }

    /// Sets the driver, which then serves the calls. Until then, every call except `boot` fails, and the caller
    /// retries.
    ///
    /// # Panics
    /// If the driver is already set.
    pub fn set(&self, replication: Replication) {
        assert!(self.driver.set(replication).is_ok(), "a node has one replication driver");
    }

    #[allow(clippy::result_large_err)] // tonic's own error type
    pub(crate) fn inner(
        &self,
        shown: &PeerCertificates,
        caller: Option<&Caller>,
    ) -> Result<(&Arc<Inner>, Peer), Status> {
        let peer = self.peer(shown, caller)?;
        let driver = self.driver.get().ok_or_else(|| Status::unavailable("this node is starting"))?;
        Ok((&driver.inner, peer))
    }

    /// The node that calls, as named by the request and its certificate.
    #[allow(clippy::result_large_err)] // tonic's own error type
    fn peer(&self, shown: &PeerCertificates, caller: Option<&Caller>) -> Result<Peer, Status> {
        let peer = self.local.check(caller)?;
        self.members.check(shown, peer)?;
        Ok(peer)
    }

    /// For calls that only a node of the same datacenter may make.
    #[allow(clippy::result_large_err)] // tonic's own error type
    pub(crate) fn sibling(&self, shown: &PeerCertificates, caller: Option<&Caller>) -> Result<&Arc<Inner>, Status> {
        let (inner, peer) = self.inner(shown, caller)?;
        if peer.datacenter != inner.own() {
            let ours = inner.own();
            return Err(Status::failed_precondition(format!("only nodes of datacenter {ours} may call this")));
        }
        Ok(inner)
    }
}

/// Returns the state of one of this datacenter's volumes, as its primary reported it. The returned boolean is true if
/// the primary has not reported yet.
fn own_volume(inner: &Inner, record: &meridian_control::VolumeRecord) -> (Option<NodeVolumeState>, bool) {
    if record.primary == inner.config.local.node {
        let state = inner.volumes.state(record.id).filter(|state| !state.mirror);
        let report =
            state.map(|it| NodeVolumeState { committed: it.committed, closed: it.closed, unsettled: it.unsettled });
        return (report, false);
    }
    let Some(sibling) = inner.siblings.get(record.primary) else { return (None, true) };
    let state = sibling.volume(record.id).filter(|state| !state.mirror);
    // The calling datacenter uses the reported length to check whether this datacenter has lost bytes. `unsettled`
    // means that the reported length may be too low, and makes the caller skip that check. But the caller also skips
    // the check if the response does not come from the primary of the volume. This node is not the primary, so the flag
    // is not needed here.
    let report = state.map(|it| NodeVolumeState { committed: it.committed, closed: it.closed, unsettled: false });
    (report, !sibling.is_known())
}

/// A hash (token) of the registry records of the sealed volumes (those that are closed for appends). The token is the
/// same on every node of the datacenter. If a request contains the current token, the response omits the sealed
/// volumes.
fn sealed_token(records: &[meridian_control::VolumeRecord]) -> u64 {
    token(records.iter().filter_map(|record| {
        let length = record.sealed_length?;
        let is_dropped = u64::from(record.state == VolumeState::Dropped);
        let place = u64::from(record.primary.0) << 1 | is_dropped;
        // The mirrors change when a datacenter leaves or is lost.
        let mirrors = record.mirrors.iter().fold(0_u64, |set, id| set | 1_u64.rotate_left(u32::from(id.get())));
        Some([u64::from(record.id.get()), u64::from(record.epoch.0), place, length, mirrors])
    }))
}

/// Identifies a list by a hash; never 0.
pub(crate) fn token<const N: usize>(entries: impl Iterator<Item = [u64; N]>) -> u64 {
    let mix = |token: u64, word: u64| (token.rotate_left(5) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    entries.flatten().fold(0, mix) | 1
}

/// Returns this node's volumes, and a hash (token) of the sealed volumes among them. If `sealed_known` equals that
/// token, the sealed volumes are omitted.
fn node_volumes(volumes: &VolumeSet, sealed_known: u64) -> (Vec<VolumeStatus>, u64) {
    // Read the unsealed volumes before computing the token. If a volume is sealed between these two steps, it is
    // not missed: it appears in the list, or it changes the token.
    let growing = volumes.growing_lengths();
    let sealed_token = token(volumes.sealed_lengths().into_iter().map(|(volume, generation, length)| {
        let space = volumes.space(volume).unwrap_or_default();
        [volume.get().into(), generation.0.into(), length, space.live_bytes, space.occupied_bytes]
    }));
    let listed = match sealed_known == sealed_token {
        true => growing.into_keys().filter_map(|volume| volumes.state(volume)).collect(),
        false => volumes.states(),
    };
    (listed, sealed_token)
}

/// The state of a volume at its primary, as reported to peers.
#[derive(Clone, Copy)]
struct NodeVolumeState {
    committed: u64,
    closed: Timestamp,
    unsettled: bool,
}

#[async_trait]
impl ReplicationRpc for ReplicationService {
    async fn hello(&self, request: Request<HelloRequest>) -> Result<Response<HelloReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let (inner, peer) = self.inner(&shown, request.caller.as_ref())?;
        if peer.datacenter == inner.own() || !inner.sources.contains(peer.datacenter) {
            return Err(Status::failed_precondition(format!(
                "datacenter {} is not a peer of this one",
                peer.datacenter
            )));
        }
        // The boot counter is the number of times that the caller has started. A counter that has decreased is refused.
        // Respond even then: the caller must learn that its disk was restored from an older copy (rollback-detected).
        let record = PeerRecord {
            datacenter: peer.datacenter,
            node: peer.node,
            boot_counter: request.boot_counter,
            session: name_of("session", &request.session)?,
            incarnation: Incarnation(request.incarnation),
        };
        let (remembered_boot_counter, went_back) = match inner.control.register_peer(record).await {
            Ok(record) => (record.boot_counter.min(request.boot_counter), false),
            Err(meridian_control::ControlError::PeerWentBack { registered, .. }) => {
                tracing::error!(datacenter = %peer.datacenter, node = %peer.node, registered,
                    given = request.boot_counter, "a node's disk went back in time; its log is refused");
                (registered, true)
            }
            Err(error) => return Err(Status::unavailable(error.to_string())),
        };
        Ok(Response::new(HelloReply {
            datacenter: u32::from(inner.own().get()),
            node: inner.config.local.node.0,
            boot_counter: inner.config.boot_counter,
            incarnation: inner.own_incarnation().0,
            partitions: u32::from(inner.meta.partition_count()),
            datacenter_name: inner.config.datacenter_name.to_string(),
            wall: inner.clock.wall().raw(),
            remembered_boot_counter,
            remembered_incarnation: request.incarnation,
            session: inner.session.0.to_vec().into(),
            went_back,
        }))
    }

    async fn pull_logs(&self, request: Request<PullLogsRequest>) -> Result<Response<PullLogsReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let (inner, peer) = self.inner(&shown, request.caller.as_ref())?;
        if request.cursors.len() > CURSORS_MAX {
            return Err(Status::invalid_argument(format!("at most {CURSORS_MAX} cursors in one pull")));
        }
        inner.receive_lag(peer.datacenter, request.durable_through);
        let until = Instant::now() + Duration::from_millis(u64::from(request.wait_ms)).min(WAIT_MAX);
        let mut advanced = inner.meta.advanced();
        let mut seen = BTreeMap::new();
        advanced.borrow_and_update();
        while !has_news(inner, &request, &mut seen)? {
            let woken = tokio::select! {
                woken = tokio::time::timeout_at(until, advanced.changed()) => woken,
                () = inner.stopping() => return Err(stopping()),
            };
            match woken {
                Ok(Ok(())) => {
                    let responded = inner.responded.lock().get(&peer.datacenter).copied();
                    if let Some(responded) = responded {
                        tokio::time::sleep_until(until.min(responded + PULL_INTERVAL_MIN)).await;
                    }
                }
                Ok(Err(_)) => return Err(stopping()),
                Err(_) => break,
            }
            advanced.borrow_and_update();
        }
        let batches = collect_batches(inner, &request)?;
        inner.responded.lock().insert(peer.datacenter, Instant::now());
        Ok(Response::new(PullLogsReply { batches, source_wall: inner.clock.wall().raw() }))
    }

    async fn list_volumes(&self, request: Request<VolumesRequest>) -> Result<Response<VolumesReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let (inner, peer) = self.inner(&shown, request.caller.as_ref())?;
        inner.receive_lag(peer.datacenter, request.durable_through);
        if request.origin > 0 && request.origin != u32::from(inner.own().get()) {
            let origin = fields::datacenter("origin", request.origin)?;
            let origin = inner
                .source_or_adopted(origin)
                .ok_or_else(|| Status::failed_precondition(format!("datacenter {origin} is not a peer of this one")))?;
            return Ok(Response::new(inner.relayed_volumes(&origin, peer.datacenter, &request, WAIT_MAX).await));
        }
        if let Some(reason) = inner.unknown_volumes() {
            return Err(Status::unavailable(reason));
        }
        let until = Instant::now() + Duration::from_millis(u64::from(request.wait_ms)).min(WAIT_MAX);
        let mut moved = inner.volumes_moved.subscribe();
        while *moved.borrow_and_update() == request.known_version {
            let woken = tokio::select! {
                woken = tokio::time::timeout_at(until, moved.changed()) => woken,
                () = inner.stopping() => return Err(stopping()),
            };
            match woken {
                // Wait a little, so that one response covers several group commits.
                Ok(Ok(())) => tokio::time::sleep_until(until.min(Instant::now() + LIST_LINGER)).await,
                Ok(Err(_)) => return Err(stopping()),
                Err(_) => break,
            }
        }
        // Read the version before the volumes. A change between the two reads may be reported twice, but is never
        // missed.
        let version = *moved.borrow_and_update();
        let registry = inner.control.registry();
        let (records, registry_closed) = (registry.volumes(), registry.closed());
        let sealed_token = sealed_token(records);
        let omits_sealed = request.sealed_known == sealed_token;
        let volumes = records
            .iter()
            .filter(|record| !omits_sealed || record.sealed_length.is_none())
            .map(|record| {
                let (state, unreported) = own_volume(inner, record);
                VolumeInfo {
                    volume: record.id.get(),
                    generation: record.generation.0,
                    epoch: record.epoch.0,
                    code: record.code.to_string(),
                    // Report the sealed length of a sealed volume, even if the local file is shorter
                    // (committed-bytes-only, closed-before-watermark).
                    committed_bytes: record.sealed_length.unwrap_or_else(|| state.map_or(0, |state| state.committed)),
                    // `closed` promises that all later needles (stored blobs) get greater timestamps. Every needle is
                    // stamped after its volume was created. So the creation time is a valid value, even while the
                    // volume has no file yet.
                    closed: state.map_or(record.created, |state| state.closed.max(record.created)).raw(),
                    sealed: record.sealed_length.is_some(),
                    mirrored_here: record.state != VolumeState::Dropped && record.mirrors.contains(&peer.datacenter),
                    primary: record.primary.0,
                    unreported: unreported && record.sealed_length.is_none(),
                    unsettled: record.sealed_length.is_none() && state.is_some_and(|state| state.unsettled),
                    dropped: record.state == VolumeState::Dropped,
                    stored_in: record.mirrors.iter().chain([&inner.own()]).map(|id| u32::from(id.get())).collect(),
                    held_bytes: 0,
                }
            })
            .collect();
        let is_newer = inner.control.map_version(inner.own()) > request.map_known;
        let map = if is_newer { inner.control.map() } else { None };
        let cluster_map = map.map(|map| map.encode().into()).unwrap_or_default();
        let registry_closed = registry_closed.raw();
        Ok(Response::new(VolumesReply { version, registry_closed, volumes, sealed_token, cluster_map, origin: 0 }))
    }

    async fn close(&self, request: Request<CloseRequest>) -> Result<Response<CloseReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let (inner, _) = self.inner(&shown, request.caller.as_ref())?;
        // Respond before the caller's deadline, so that the caller can distinguish an election from a cut link.
        let closed = tokio::time::timeout(inner.config.limits.call_deadline, inner.close_now()).await;
        let closed = closed
            .map_err(|_| Status::new(crate::progress::wait::NOT_CLOSED, "a raft group has no leader, or is slow"))?;
        let timestamp = closed.map_err(|error| Status::new(crate::progress::wait::NOT_CLOSED, error.to_string()))?;
        Ok(Response::new(CloseReply { timestamp: timestamp.raw() }))
    }

    async fn node_volumes(&self, request: Request<VolumesRequest>) -> Result<Response<NodeVolumesReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let inner = self.sibling(&shown, request.caller.as_ref())?;
        let until = Instant::now() + Duration::from_millis(u64::from(request.wait_ms)).min(WAIT_MAX);
        let mut moved = inner.node_volumes_moved.subscribe();
        while *moved.borrow_and_update() == request.known_version {
            match tokio::time::timeout_at(until, moved.changed()).await {
                Ok(Ok(())) => tokio::time::sleep_until(until.min(Instant::now() + LIST_LINGER)).await,
                Ok(Err(_)) => return Err(Status::unavailable("this node is stopping")),
                Err(_) => break,
            }
        }
        let version = *moved.borrow_and_update(); // read before the states, so that no change is missed
        let report = inner.recent_lags().into_iter();
        let lags = report.map(|(id, durable_through)| ToldLag { datacenter: u32::from(id.get()), durable_through });
        let (volumes, sealed_token) = node_volumes(&inner.volumes, request.sealed_known);
        let volumes = volumes.into_iter().map(|state| NodeVolume {
            volume: state.header.volume.get(),
            generation: state.header.generation.0,
            committed_bytes: state.committed,
            closed: state.closed.raw(),
            mirror: state.mirror,
            sealed: state.sealed,
            live_bytes: state.space.live_bytes,
            occupied_bytes: state.space.occupied_bytes,
            code: state.header.code.to_string(),
            epoch: state.header.epoch.0,
            needles: state.needles,
        });
        let (volumes, lags) = (volumes.collect(), lags.collect());
        let wall = inner.clock.wall().raw();
        Ok(Response::new(NodeVolumesReply { version, volumes, lags, wall, sealed_token }))
    }

    async fn list_mirrors(&self, request: Request<MirrorsRequest>) -> Result<Response<MirrorsReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let (inner, peer) = self.inner(&shown, request.caller.as_ref())?;
        Ok(Response::new(inner.mirrors_of(peer.datacenter, request.volume)))
    }

    async fn close_node(&self, request: Request<CloseNodeRequest>) -> Result<Response<CloseReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let inner = self.sibling(&shown, request.caller.as_ref())?;
        let at = Timestamp::from_raw(request.timestamp);
        if at > Timestamp::ZERO {
            // Advance this node's clock, so that later stamps are above `at`. This fails if `at` is too far ahead.
            inner.clock.observe_remote(at).map_err(|error| Status::failed_precondition(error.to_string()))?;
            inner.close_own_volumes(at);
            return Ok(Response::new(CloseReply { timestamp: at.raw() }));
        }
        let now = inner.clock.next_waiting().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(CloseReply { timestamp: now.raw() }))
    }

    async fn await_watermark(&self, request: Request<AwaitRequest>) -> Result<Response<AwaitReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let (inner, _) = self.inner(&shown, request.caller.as_ref())?;
        let source = fields::datacenter("source", request.source)?;
        let timeout = Duration::from_millis(u64::from(request.timeout_ms)).min(AWAIT_MAX);
        let wanted = Timestamp::from_raw(request.timestamp);
        Ok(Response::new(await_watermark(inner, source, wanted, timeout, request.meta_only).await?))
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let (inner, _) = self.inner(&shown, request.caller.as_ref())?;
        Ok(Response::new(report::requested_report(inner, &request).await))
    }

    async fn fence_bucket(&self, request: Request<WriteFreezeRequest>) -> Result<Response<WriteFreezeReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let (inner, peer) = self.inner(&shown, request.caller.as_ref())?;
        let bucket = fields::bucket("bucket", &request.bucket)?;
        let attempt = name_of("attempt", &request.attempt)?;
        let attempt = WriteFreezeAttempt { datacenter: peer.datacenter, attempt };
        let step = match (request.raised, request.home) {
            (true, _) => WriteFreezeStep::Raise,
            (false, None) => WriteFreezeStep::Lift,
            (false, Some(home)) => WriteFreezeStep::Settle(write_freezes::home_from_wire(&home)?),
        };
        let report = meridian_object::freeze_bucket(&inner.meta, inner.own(), bucket, attempt, step)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let position = |origin, position: &WriteFreezePosition| {
            let WriteFreezePosition { partition, incarnation, sequence, hash } = *position;
            (partition, LogPosition { origin, incarnation, sequence, hash }).into()
        };
        Ok(Response::new(WriteFreezeReply {
            empty: report.empty,
            positions: report.positions.iter().map(|end| position(inner.own(), end)).collect(),
            applied: report.applied.iter().map(|(origin, end)| position(*origin, end)).collect(),
        }))
    }

    async fn fence_outcome(
        &self,
        request: Request<WriteFreezeOutcomeRequest>,
    ) -> Result<Response<WriteFreezeOutcomeReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let (inner, _) = self.inner(&shown, request.caller.as_ref())?;
        let bucket = fields::bucket("bucket", &request.bucket)?;
        let attempt = WriteFreezeAttempt { datacenter: inner.own(), attempt: name_of("attempt", &request.attempt)? };
        let outcome = meridian_object::write_freeze_outcome(&inner.meta, bucket, attempt).await;
        let outcome = outcome.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(write_freezes::outcome_to_wire(outcome)))
    }

    async fn remains(&self, request: Request<RemainsRequest>) -> Result<Response<RemainsReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let (inner, _) = self.inner(&shown, request.caller.as_ref())?;
        let datacenter = fields::datacenter("datacenter", request.datacenter)?;
        let remains = inner.remains(datacenter).await.map_err(Status::unavailable)?;
        Ok(Response::new(forgetting::to_wire(remains)))
    }

    async fn explain(&self, request: Request<ExplainRequest>) -> Result<Response<ExplainReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let (inner, _) = self.inner(&shown, request.caller.as_ref())?;
        let bucket = fields::bucket("bucket", &request.bucket)?;
        let key = request.key.parse().map_err(|error| Status::invalid_argument(format!("key: {error}")))?;
        let version = explain::own_version(inner, bucket, &key).await;
        Ok(Response::new(version.map_err(|error| Status::internal(error.to_string()))?))
    }

    async fn conflicts(&self, request: Request<ConflictsRequest>) -> Result<Response<ConflictsReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.inner(&shown, request.caller.as_ref())?;
        let replication = self.driver.get().ok_or_else(stopping)?;
        let bucket = match request.bucket.as_str() {
            "" => None,
            name => {
                let parsed = name.parse::<BucketName>();
                Some(parsed.map_err(|error| Status::invalid_argument(format!("bucket: {error}")))?)
            }
        };
        let query = ConflictQuery {
            bucket,
            since_ms: (request.since_ms > 0).then_some(request.since_ms),
            after: Some(request.after).filter(|after| !after.is_empty()),
            limit: request.limit as usize,
        };
        let report = replication.reported_conflicts(&query).await;
        report.map(Response::new).map_err(|error| match error {
            ReplicationError::BadToken { .. } => Status::invalid_argument(error.to_string()),
            error => Status::unavailable(error.to_string()),
        })
    }

    async fn verification(&self, request: Request<VerificationRequest>) -> Result<Response<VerificationReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let inner = self.sibling(&shown, request.caller.as_ref())?;
        if request.start {
            inner.verification.start((request.volume > 0).then_some(request.volume));
        }
        let report = serde_json::to_string(&inner.node_verification());
        let report = report.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(VerificationReply { report }))
    }

    async fn close_links(&self, request: Request<CloseLinksRequest>) -> Result<Response<CloseLinksReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let inner = self.sibling(&shown, request.caller.as_ref())?;
        let closed = drill::close_node_links(inner, request.for_ms).await;
        closed.map(Response::new).map_err(|error| Status::unavailable(error.to_string()))
    }

    async fn count_as_empty(
        &self,
        request: Request<CountAsEmptyRequest>,
    ) -> Result<Response<CountAsEmptyReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let (inner, peer) = self.inner(&shown, request.caller.as_ref())?;
        let member = fields::datacenter("datacenter", request.datacenter)?;
        if peer.datacenter != member && peer.datacenter != inner.own() {
            return Err(Status::permission_denied("a datacenter can declare only itself empty"));
        }
        copy_source::count_as_empty(inner, member, request.node_only).await?;
        Ok(Response::new(CountAsEmptyReply {}))
    }

    async fn copy_partition(
        &self,
        request: Request<CopyPartitionRequest>,
    ) -> Result<Response<CopyPartitionReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let (inner, peer) = self.inner(&shown, request.caller.as_ref())?;
        copy_source::copy_part(inner, peer.datacenter, request).await.map(Response::new)
    }

    async fn datacenters(&self, request: Request<DatacentersRequest>) -> Result<Response<DatacentersReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let (inner, _) = self.inner(&shown, request.caller.as_ref())?;
        Ok(Response::new(inner.datacenters_reply().map_err(Status::unavailable)?))
    }

    async fn boot(&self, request: Request<BootRequest>) -> Result<Response<BootReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let peer = self.peer(&shown, request.caller.as_ref())?;
        let BootKnowledge { remembered, incarnation, disk, map, is_map_committed, founded_again } = (self.memory)(peer);
        if request.unused_disk
            && remembered.is_some()
            && let Some(driver) = self.driver.get()
        {
            driver.inner.disk_lost(peer);
        }
        let is_sibling = peer.datacenter == self.local.datacenter;
        let founded_again = founded_again.filter(|_| is_sibling).map_or(0, |incarnation| incarnation.0);
        Ok(Response::new(BootReply {
            wall: self.clock.wall().raw(),
            remembered_boot_counter: remembered.map_or(0, |boot| boot.boot_counter),
            remembered_incarnation: remembered.map_or(0, |boot| boot.incarnation.0),
            unused_disk: disk == DiskState::Unused,
            cluster_map: map.map(|map| map.encode().into()).unwrap_or_default(),
            founded_again,
            committed_map: is_sibling && is_map_committed,
            datacenter_incarnation: incarnation.0,
        }))
    }
}

/// Parses a 16-byte id, such as the session id of a node's process, or the id of an attempt to freeze writes.
#[allow(clippy::result_large_err)] // tonic's own error type
pub(crate) fn name_of(field: &'static str, bytes: &[u8]) -> Result<RequestId, Status> {
    let bytes = <[u8; 16]>::try_from(bytes);
    bytes.map(RequestId).map_err(|_| Status::invalid_argument(format!("{field}: 16 bytes are needed")))
}

fn stopping() -> Status {
    Status::unavailable("this node is stopping")
}

/// Waits until the metadata and data watermarks of `source` have reached `wanted`. After a timeout, the reply says what
/// delays them.
pub(crate) async fn await_watermark(
    inner: &Inner,
    source: DatacenterId,
    wanted: Timestamp,
    timeout: Duration,
    meta_only: bool,
) -> Result<AwaitReply, Status> {
    let source = inner
        .sources
        .get(source)
        .ok_or_else(|| Status::invalid_argument(format!("datacenter {source} is not a peer of this one")))?;
    let until = Instant::now() + timeout;
    // In a datacenter with several nodes, the watermarks come from reports that the control group commits. So watch the
    // control group too.
    let (mut moved, mut committed) = (source.moved(), inner.control.changed());
    loop {
        moved.borrow_and_update();
        committed.borrow_and_update();
        let (meta, data) = inner.watermarks(&source);
        let met = meta >= wanted && (meta_only || data >= wanted);
        if met {
            inner.report_now.notify_one();
        }
        let changed = async {
            tokio::select! {
                _ = moved.changed() => true,
                _ = committed.changed() => true,
                () = inner.stopping() => false,
            }
        };
        if met || !tokio::time::timeout_at(until, changed).await.unwrap_or(false) {
            let reason = if met { String::new() } else { report::held_back_by(inner, &source, wanted) };
            return Ok(AwaitReply { met, meta: meta.raw(), data: data.raw(), reason });
        }
    }
}

/// Whether any of the requested partitions has entries that the caller is missing. For each partition, `seen` holds the
/// applied raft index at the last check that found no such entries. A partition is checked again only when its index
/// has changed, so that commits in one partition don't cause a check of all partitions.
fn has_news(inner: &Inner, request: &PullLogsRequest, seen: &mut BTreeMap<u32, u64>) -> Result<bool, Status> {
    for cursor in &request.cursors {
        let partition = fields::partition("partition", cursor.partition)?;
        // Read the applied index before `look`. An entry that is applied in between is then checked again, and not
        // missed.
        let applied = inner.meta.applied(partition).ok().filter(|_| is_served(inner, partition));
        if applied.is_some() && seen.get(&cursor.partition) == applied.as_ref() {
            continue;
        }
        if !matches!(look(inner, cursor)?, Look::NoNews) {
            return Ok(true);
        }
        if let Some(applied) = applied {
            seen.insert(cursor.partition, applied);
        }
    }
    Ok(false)
}

fn collect_batches(inner: &Inner, request: &PullLogsRequest) -> Result<Vec<PartitionBatch>, Status> {
    let mut budget = (request.bytes_max as usize).min(LOG_BATCH_SIZE_MAX);
    let mut batches = Vec::new();
    for cursor in &request.cursors {
        match look(inner, cursor)? {
            Look::NoNews => {}
            Look::Refused(refusal, detail) => batches.push(PartitionBatch {
                partition: cursor.partition,
                after: cursor.position.clone(),
                refusal: refusal as i32,
                refusal_detail: detail,
                ..PartitionBatch::default()
            }),
            Look::News(news) => {
                // Once the size limit of the response (`budget`) is reached, the remaining partitions wait for the next
                // pull. The first partition with new entries always gets a batch.
                if budget == 0 {
                    continue;
                }
                let batch = news.batch(cursor, budget, request.accept_zstd)?;
                budget = budget.saturating_sub(batch.entries_size_bytes.max(1) as usize);
                batches.push(batch);
            }
        }
    }
    Ok(batches)
}

enum Look {
    NoNews,
    News(News),
    Refused(Refusal, String),
}

struct News {
    view: meridian_store::GroupView,
    head: LogHead,
    from: Option<meridian_types::Sequence>,
}

/// Checks whether a log has new entries after the caller's cursor. The cursor usually points into this datacenter's
/// log, but it may point into the local copy of another datacenter's log. This happens in two cases. The caller may be
/// unable to reach the datacenter that wrote the log (`any-member-relays`). Or the caller wrote the log itself, and may
/// have lost the last entries (`explicit-restart`).
fn look(inner: &Inner, cursor: &PartitionCursor) -> Result<Look, Status> {
    let partition = fields::partition("partition", cursor.partition)?;
    let position = fields::position("position", cursor.position.as_ref())?;
    let origin = position.origin;
    if !is_known(inner, partition) {
        return Ok(Look::Refused(Refusal::NoSuchPartition, format!("there is no partition {partition}")));
    }
    // A follower may respond too, because everything that it has applied is committed.
    if !is_served(inner, partition) {
        return Ok(Look::Refused(Refusal::NotServing, format!("partition {partition} is not served by this node")));
    }
    let damaged = |error: &dyn std::fmt::Display| Status::internal(format!("partition {partition}: {error}"));
    let view = inner.meta.local_view(partition).map_err(|error| damaged(&error))?;
    let head = match origin == inner.own() {
        true => queries::log_head(&view, origin),
        false => queries::cursor(&view, origin)
            .and_then(|applied| Ok(relayed_head(Sound, &applied, queries::state(&view)?.closed))),
    };
    let head = head.map_err(|error| damaged(&error))?;
    // By far the most frequent case, decided without reading the log: the caller has everything.
    if head.position == position && head.closed.raw() <= cursor.applied_through {
        return Ok(Look::NoNews);
    }
    let copy = if origin == inner.own() { queries::copy_row(&view).map_err(|error| damaged(&error))? } else { None };
    if copy.is_some_and(|copy| copy.is_incomplete()) {
        return Ok(Look::Refused(Refusal::NotServing, format!("partition {partition} is being copied there")));
    }
    let oldest = queries::oldest_kept(&view, origin).map_err(|error| damaged(&error))?;
    let hash = queries::entry_hash_at(&view, origin, position.incarnation, position.sequence)
        .map_err(|error| damaged(&error))?;
    Ok(match decide_pull(&head, oldest, &position, hash) {
        PullDecision::Serve { from } => Look::News(News { view, head, from: Some(from) }),
        PullDecision::UpToDate if head.closed.raw() > cursor.applied_through => {
            Look::News(News { view, head, from: None })
        }
        PullDecision::UpToDate => Look::NoNews,
        PullDecision::NeedsFullSync => {
            Look::Refused(Refusal::NeedsFullSync, format!("the log of partition {partition} starts at {oldest}"))
        }
        PullDecision::Refuse(refusal) => {
            let kind = match refusal {
                meridian_replicator::PullRefusal::WrongOrigin { .. } => Refusal::NoSuchOrigin,
                meridian_replicator::PullRefusal::BeyondHead { .. } => Refusal::AheadOfSource,
                meridian_replicator::PullRefusal::UnknownPosition { .. } => Refusal::UnknownIncarnation,
                meridian_replicator::PullRefusal::HashMismatch { .. } => Refusal::HistoryDiffers,
            };
            Look::Refused(kind, refusal.to_string())
        }
    })
}

impl News {
    fn batch(&self, cursor: &PartitionCursor, bytes_max: usize, accept_zstd: bool) -> Result<PartitionBatch, Status> {
        let failed =
            |error: &dyn std::fmt::Display| Status::internal(format!("partition {}: {error}", cursor.partition));
        let LogPosition { origin, incarnation, .. } = fields::position("position", cursor.position.as_ref())?;
        let entries = match self.from {
            Some(from) => queries::log_entries(&self.view, origin, incarnation, from, LOG_BATCH_ENTRIES_MAX, bytes_max)
                .map_err(|error| failed(&error))?,
            None => Vec::new(),
        };
        let last = self.from.map_or(self.head.position.sequence.0, |from| from.0 + entries.len() as u64 - 1);
        let reaches_head = last == self.head.position.sequence.0;
        let mut batch = PartitionBatch {
            partition: cursor.partition,
            after: cursor.position.clone(),
            closed: if reaches_head { self.head.closed.raw() } else { 0 },
            head_sequence: self.head.position.sequence.0,
            ..PartitionBatch::default()
        };
        pack_entries(entries, accept_zstd).map_err(|error| failed(&error))?.fill(&mut batch);
        Ok(batch)
    }
}

/// Whether this node has a replica of the partition and knows the leader of the partition. A replica without a leader
/// may be disconnected, so it does not serve pulls.
fn is_served(inner: &Inner, partition: PartitionId) -> bool {
    inner.meta.is_here(partition) && inner.meta.leader(partition).is_some()
}

pub(crate) fn is_known(inner: &Inner, partition: PartitionId) -> bool {
    partition.is_catalog() || partition.0 < inner.meta.partition_count()
}
