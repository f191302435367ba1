//! The gRPC service `Replication`, which the other datacenters call.
//!
//! Invariants: the caller is checked before anything else; every wait has an upper limit (`LongPoll`, `AWAIT_MAX`),
//! whatever the caller requests; a response never exceeds the size limits, such as `LOG_BATCH_SIZE_MAX`.

mod bulk_server;
mod logs;
mod long_poll;
mod own_files;
mod port_body;
mod volume_lists;

pub use bulk_server::{ForwardHandler, serve_bulk};

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use meridian_boxed::boxed;
use meridian_control::{DatacenterMap, PeerRecord, RememberedBoot};
use meridian_env::HybridClock;
use meridian_index::WriteFreezeAttempt;
use meridian_object::{WriteFreezePosition, WriteFreezeStep};
use meridian_topology::DiskState;
use meridian_types::{BucketName, Incarnation, LogPosition, Timestamp, VolumeId};
use meridian_wire::common::Caller;
use meridian_wire::replication::replication_server::Replication as ReplicationRpc;
use meridian_wire::replication::{
    AdminReply, AdminRequest, AwaitReply, AwaitRequest, BootReply, BootRequest, CloseLinksReply, CloseLinksRequest,
    CloseNodeRequest, CloseReply, CloseRequest, ConflictsReply, ConflictsRequest, CopyPartitionReply,
    CopyPartitionRequest, CountAsEmptyReply, CountAsEmptyRequest, DatacentersReply, DatacentersRequest, DisksReply,
    DisksRequest, ExplainReply, ExplainRequest, FailoverReply, FailoverRequest, HandOverReply, HelloReply,
    HelloRequest, LendMandateRequest, MirrorsRequest, MoveDeciderRequest, OwedMirrorsReply, OwedMirrorsRequest,
    PullLogsReply, PullLogsRequest, RemainsRequest, ReserveNameReply, ReserveNameRequest, StatusReply, StatusRequest,
    SweepReply, SweepRequest, VerificationReply, VerificationRequest, VolumesReply, VolumesRequest,
    WriteFreezeOutcomeReply, WriteFreezeOutcomeRequest, WriteFreezeReply, WriteFreezeRequest,
};
use meridian_wire::{LocalNode, Members, Parts, Peer, PeerCertificates, fields, in_parts};
use tonic::{Request, Response, Status};

use crate::driver::Replication;
use crate::error::ReplicationError;
use crate::peers::{remains_to_wire, request_id_of};
use crate::progress::NOT_CLOSED;
use crate::requests::{deciders, names, write_freezes};
use crate::service::logs::LogServer;
use crate::service::volume_lists::VolumeLists;
use crate::status::ConflictQuery;

/// The longest wait for a watermark.
const AWAIT_MAX: Duration = Duration::from_secs(100);

/// The gRPC service. It passes calls to the driver (`Replication`). The port has to serve raft before replication
/// starts, so the driver is set only after the service was created.
#[derive(Clone)]
pub struct ReplicationService {
    local: LocalNode,
    members: Members,
    clock: Arc<HybridClock>,
    memory: BootMemory,
    driver: Arc<OnceLock<Served>>,
    verification: Arc<OnceLock<Box<VerificationHandler>>>,
    disks: Arc<OnceLock<Box<DisksHandler>>>,
    sweep: Arc<OnceLock<Box<SweepHandler>>>,
}

/// The parts that serve the calls.
struct Served {
    replication: Replication,
    logs: LogServer,
    lists: VolumeLists,
}

/// Returns this node's report on the verification of its volumes.
type VerificationHandler = dyn Fn(VerificationRequest) -> Result<VerificationReply, Status> + Send + Sync;

/// Takes `DisksRequest::change` and whether it is about the whole datacenter, and returns `DisksReply::outcome`.
type DisksHandler = dyn Fn(String, bool) -> BoxFuture<'static, String> + Send + Sync;

type SweepHandler = dyn Fn(SweepRequest) -> Result<SweepReply, Status> + Send + Sync;

/// What this node's disk records about a booting node.
#[derive(Debug, Clone)]
pub struct BootKnowledge {
    /// The last boot of that node.
    pub remembered: Option<RememberedBoot>,
    /// If the booting node is in another datacenter: the last incarnation that any node of that datacenter has
    /// reported.
    pub incarnation: Incarnation,
    /// Whether this node's disk is unused, which means that it has never taken part in a raft group. An unused disk has
    /// no record of any boots.
    pub disk: DiskState,
    /// The cluster map of the booting node's datacenter: its nodes and the members of its raft groups.
    pub map: Option<DatacenterMap>,
    /// Whether `map` is this datacenter's own map, as committed by the control group.
    pub is_map_committed: bool,
    /// Set if this datacenter lost all of its disks and was bootstrapped again (bootstrapped anew). The value is the
    /// new incarnation of its logs.
    pub bootstrapped_again: Option<Incarnation>,
    /// If the booting node is in another datacenter: the latest time through which one of its logs is applied here.
    pub applied_through: Timestamp,
}

/// Looks up what this node knows about a booting node. It works even before this node's control group runs.
pub type BootMemory = Arc<dyn Fn(Peer) -> BootKnowledge + Send + Sync>;

impl ReplicationService {
    /// Creates the service. Until `set` is called, it serves only the `boot` call, using `clock` and `memory`.
    pub fn new(local: LocalNode, members: Members, clock: Arc<HybridClock>, memory: BootMemory) -> Self {
        Self {
            local,
            members,
            clock,
            memory,
            driver: Arc::default(),
            verification: Arc::default(),
            disks: Arc::default(),
            sweep: Arc::default(),
        }
    }

    /// Sets the driver, which then serves the calls. Until then, every call except `boot` fails, and the caller
    /// retries.
    ///
    /// # Panics
    /// If the driver is already set.
    pub fn set(&self, replication: Replication) {
        let Replication { local, peers, progress, .. } = &replication;
        let (logs, lists) = (LogServer::new(local, peers, progress), VolumeLists::new(local, peers, progress));
        assert!(self.driver.set(Served { replication, logs, lists }).is_ok(), "a node has one replication driver");
    }

    /// Sets the handler of the call `verification`, which belongs to the layer above replication.
    pub fn serve_verification(
        &self,
        handler: impl Fn(VerificationRequest) -> Result<VerificationReply, Status> + Send + Sync + 'static,
    ) {
        let _ = self.verification.set(Box::new(handler));
    }

    /// Like `serve_verification`, for the call `sweep`.
    pub fn serve_sweep(&self, handler: impl Fn(SweepRequest) -> Result<SweepReply, Status> + Send + Sync + 'static) {
        let _ = self.sweep.set(Box::new(handler));
    }

    /// Like `serve_verification`, for the call `disks`.
    pub fn serve_disks(&self, handler: impl Fn(String, bool) -> BoxFuture<'static, String> + Send + Sync + 'static) {
        let _ = self.disks.set(Box::new(handler));
    }

    /// See `Peers::awaits_replica`. While the node starts, this is assumed if it has a failed disk.
    fn awaits_replica(&self, volume: VolumeId, has_failed_disk: bool) -> bool {
        self.served().map_or(has_failed_disk, |served| served.replication.peers.awaits_replica(volume))
    }

    /// The node that calls, as named by the request and its certificate.
    ///
    /// # Errors
    /// The caller is not a node of this cluster, or its certificate is that of another node.
    #[allow(clippy::result_large_err)] // tonic's own error type
    pub fn peer(&self, shown: &PeerCertificates, caller: Option<&Caller>) -> Result<Peer, Status> {
        let peer = self.local.check(caller)?;
        self.members.check(shown, peer)?;
        Ok(peer)
    }

    /// Like `peer`, for calls that only a node of the same datacenter may make.
    #[allow(clippy::result_large_err)] // tonic's own error type
    pub fn sibling(&self, shown: &PeerCertificates, caller: Option<&Caller>) -> Result<Peer, Status> {
        let (peer, ours) = (self.peer(shown, caller)?, self.local.datacenter);
        if peer.datacenter != ours {
            return Err(Status::failed_precondition(format!("only nodes of datacenter {ours} may call this")));
        }
        Ok(peer)
    }

    /// See `Local::await_confirmation`. A node that is still starting has not appended anything.
    async fn await_confirmation(&self) -> Result<(), Status> {
        let Some(served) = self.driver.get() else { return Ok(()) };
        served.replication.local.await_confirmation().await
    }

    /// Why this node must not acknowledge a client's change; `None` if it may.
    fn write_refusal(&self) -> Option<String> {
        match self.served() {
            Ok(served) => served.replication.peers.write_refusal(),
            Err(status) => Some(status.message().to_owned()),
        }
    }

    #[allow(clippy::result_large_err)] // tonic's own error type
    fn served(&self) -> Result<&Served, Status> {
        self.driver.get().ok_or_else(starting)
    }
}

#[boxed]
impl ReplicationRpc for ReplicationService {
    type NodeVolumesStream = Parts;
    type ListMirrorsStream = Parts;
    type RemainsStream = Parts;

    async fn hello(&self, request: Request<HelloRequest>) -> Result<Response<HelloReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let peer = self.peer(&shown, request.caller.as_ref())?;
        let Replication { local, peers, .. } = &self.served()?.replication;
        if peer.datacenter == local.own() || !peers.sources().contains(peer.datacenter) {
            return Err(Status::failed_precondition(format!(
                "datacenter {} is not a peer of this one",
                peer.datacenter
            )));
        }
        // The caller records the boot counter in the reply. This node would then take it for that of another history.
        local.await_confirmation().await?;
        // A boot counter that has decreased is refused. Respond even then: the caller must learn that its disk was
        // restored from an older copy (rollback-detected).
        let record = PeerRecord {
            datacenter: peer.datacenter,
            node: peer.node,
            boot_counter: request.boot_counter,
            session: request_id_of("session", &request.session)?,
            incarnation: Incarnation(request.incarnation),
        };
        let (remembered_boot_counter, went_back) = match local.control.register_peer(record).await {
            Ok(record) => (record.boot_counter.min(request.boot_counter), false),
            Err(meridian_control::ControlError::PeerWentBack { registered, .. }) => {
                tracing::error!(datacenter = %peer.datacenter, node = %peer.node, registered,
                    given = request.boot_counter, "a node's disk went back in time; its log is refused");
                (registered, true)
            }
            Err(error) => return Err(Status::unavailable(error.to_string())),
        };
        Ok(Response::new(HelloReply {
            datacenter: u32::from(local.own().get()),
            node: local.node().0,
            boot_counter: local.config.boot_counter,
            incarnation: local.own_incarnation().0,
            partitions: u32::from(local.meta.partition_count()),
            datacenter_name: local.config.datacenter_name.to_string(),
            wall: local.clock.wall().raw(),
            remembered_boot_counter,
            remembered_incarnation: request.incarnation,
            session: local.session.0.to_vec().into(),
            went_back,
        }))
    }

    async fn pull_logs(&self, request: Request<PullLogsRequest>) -> Result<Response<PullLogsReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let peer = self.peer(&shown, request.caller.as_ref())?;
        self.served()?.logs.pull(peer, request).await.map(Response::new)
    }

    async fn list_volumes(&self, request: Request<VolumesRequest>) -> Result<Response<VolumesReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let peer = self.peer(&shown, request.caller.as_ref())?;
        self.served()?.replication.local.await_confirmation().await?;
        self.served()?.lists.of_datacenter(peer, request).await.map(Response::new)
    }

    async fn close(&self, request: Request<CloseRequest>) -> Result<Response<CloseReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.peer(&shown, request.caller.as_ref())?;
        let Replication { local, progress, .. } = &self.served()?.replication;
        // Respond before the caller's deadline, so that the caller can distinguish an election from a cut link.
        let closed = tokio::time::timeout(local.config.limits.call_deadline, progress.closing.close_now()).await;
        let closed = closed.map_err(|_| Status::new(NOT_CLOSED, "a raft group has no leader, or is slow"))?;
        let timestamp = closed.map_err(|error| Status::new(NOT_CLOSED, error.to_string()))?;
        Ok(Response::new(CloseReply { timestamp: timestamp.raw() }))
    }

    async fn node_volumes(&self, request: Request<VolumesRequest>) -> Result<Response<Parts>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.sibling(&shown, request.caller.as_ref())?;
        self.served()?.lists.of_node(request).await.map(|reply| in_parts(&reply))
    }

    async fn list_mirrors(&self, request: Request<MirrorsRequest>) -> Result<Response<Parts>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let peer = self.peer(&shown, request.caller.as_ref())?;
        let Replication { peers, .. } = &self.served()?.replication;
        if request.fence {
            let mirrors = peers.fenced_mirrors_of(peer.datacenter, request.volume).await?;
            return peers.check_disks().map(|()| in_parts(&mirrors)).map_err(Status::unavailable);
        }
        Ok(in_parts(&peers.mirrors_of(peer.datacenter, request.volume)))
    }

    async fn close_node(&self, request: Request<CloseNodeRequest>) -> Result<Response<CloseReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.sibling(&shown, request.caller.as_ref())?;
        let Replication { local, progress, .. } = &self.served()?.replication;
        progress.pacing.hurry();
        let at = Timestamp::from_raw(request.timestamp);
        if at > Timestamp::ZERO {
            // Advance this node's clock, so that later stamps are above `at`. This fails if `at` is too far ahead.
            local.clock.observe_remote(at).map_err(|error| Status::failed_precondition(error.to_string()))?;
            progress.closing.close_own_volumes(at);
            return Ok(Response::new(CloseReply { timestamp: at.raw() }));
        }
        let now = local.clock.next_waiting().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(CloseReply { timestamp: now.raw() }))
    }

    async fn owed_mirrors(&self, request: Request<OwedMirrorsRequest>) -> Result<Response<OwedMirrorsReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.peer(&shown, request.caller.as_ref())?;
        Ok(Response::new(OwedMirrorsReply { owed: self.served()?.replication.peers.owed_mirrors() }))
    }

    async fn await_watermark(&self, request: Request<AwaitRequest>) -> Result<Response<AwaitReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let peer = self.peer(&shown, request.caller.as_ref())?;
        let Replication { local, progress, .. } = &self.served()?.replication;
        let source = fields::datacenter("source", request.source)?;
        let timeout = Duration::from_millis(u64::from(request.timeout_ms)).min(AWAIT_MAX);
        let wanted = Timestamp::from_raw(request.timestamp);
        if request.urgent && peer.datacenter == local.own() {
            progress.watermarks.report_on_arrival(source, wanted).await;
            return Ok(Response::new(AwaitReply::default()));
        }
        tokio::select! {
            biased;
            reply = progress.watermarks.await_watermark(source, wanted, timeout, request.meta_only) => {
                reply.map(Response::new)
            }
            never = progress.watermarks.request_reports(source, wanted), if request.urgent => match never {},
        }
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.peer(&shown, request.caller.as_ref())?;
        let Replication { reporter, .. } = &self.served()?.replication;
        Ok(Response::new(reporter.requested_report(&request).await))
    }

    async fn fence_bucket(&self, request: Request<WriteFreezeRequest>) -> Result<Response<WriteFreezeReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let peer = self.peer(&shown, request.caller.as_ref())?;
        let Replication { local, progress, .. } = &self.served()?.replication;
        progress.closing.hurry();
        let bucket = fields::bucket("bucket", &request.bucket)?;
        let attempt = request_id_of("attempt", &request.attempt)?;
        let attempt = WriteFreezeAttempt { datacenter: peer.datacenter, attempt };
        let step = match (request.raised, request.home) {
            (true, _) => WriteFreezeStep::Raise,
            (false, None) => WriteFreezeStep::Lift,
            (false, Some(home)) => WriteFreezeStep::Settle(write_freezes::home_from_wire(&home)?),
        };
        let report = meridian_object::freeze_bucket(&local.meta, local.own(), bucket, attempt, step)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let position = |origin, position: &WriteFreezePosition| {
            let WriteFreezePosition { partition, incarnation, sequence, hash } = *position;
            (partition, LogPosition { origin, incarnation, sequence, hash }).into()
        };
        Ok(Response::new(WriteFreezeReply {
            empty: report.empty,
            positions: report.positions.iter().map(|end| position(local.own(), end)).collect(),
            applied: report.applied.iter().map(|(origin, end)| position(*origin, end)).collect(),
        }))
    }

    async fn fence_outcome(
        &self,
        request: Request<WriteFreezeOutcomeRequest>,
    ) -> Result<Response<WriteFreezeOutcomeReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.peer(&shown, request.caller.as_ref())?;
        let Replication { local, .. } = &self.served()?.replication;
        let bucket = fields::bucket("bucket", &request.bucket)?;
        let attempt =
            WriteFreezeAttempt { datacenter: local.own(), attempt: request_id_of("attempt", &request.attempt)? };
        let outcome = meridian_object::write_freeze_outcome(&local.meta, bucket, attempt).await;
        let outcome = outcome.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(write_freezes::outcome_to_wire(outcome)))
    }

    async fn reserve_name(&self, request: Request<ReserveNameRequest>) -> Result<Response<ReserveNameReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let peer = self.peer(&shown, request.caller.as_ref())?;
        names::reserve_here(&self.served()?.replication.local, &request, peer.datacenter).await.map(Response::new)
    }

    async fn lend_mandate(&self, request: Request<LendMandateRequest>) -> Result<Response<HandOverReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let (peer, replication) = (self.peer(&shown, request.caller.as_ref())?, &self.served()?.replication);
        deciders::lend_here(&replication.local, &replication.peers, &request, peer.datacenter).await.map(Response::new)
    }

    async fn move_decider(&self, request: Request<MoveDeciderRequest>) -> Result<Response<HandOverReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.peer(&shown, request.caller.as_ref())?;
        let replication = &self.served()?.replication;
        deciders::move_here(&replication.local, &replication.peers, &request).await.map(Response::new)
    }

    async fn failover(&self, request: Request<FailoverRequest>) -> Result<Response<FailoverReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.peer(&shown, request.caller.as_ref())?;
        self.served()?.replication.remote.failover.serve(&request).await.map(Response::new)
    }

    async fn remains(&self, request: Request<RemainsRequest>) -> Result<Response<Parts>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.peer(&shown, request.caller.as_ref())?;
        let Replication { peers, .. } = &self.served()?.replication;
        let datacenter = fields::datacenter("datacenter", request.datacenter)?;
        let remains = peers.remains(datacenter).await.map_err(Status::unavailable)?;
        Ok(in_parts(&remains_to_wire(remains)))
    }

    async fn explain(&self, request: Request<ExplainRequest>) -> Result<Response<ExplainReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.peer(&shown, request.caller.as_ref())?;
        let Replication { inspection, .. } = &self.served()?.replication;
        let bucket = fields::bucket("bucket", &request.bucket)?;
        let key = request.key.parse().map_err(|error| Status::invalid_argument(format!("key: {error}")))?;
        let version = inspection.own_version(bucket, &key).await;
        Ok(Response::new(version.map_err(|error| Status::internal(error.to_string()))?))
    }

    async fn conflicts(&self, request: Request<ConflictsRequest>) -> Result<Response<ConflictsReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.peer(&shown, request.caller.as_ref())?;
        let Replication { inspection, .. } = &self.served()?.replication;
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
        let report = inspection.reported_conflicts(&query).await;
        report.map(Response::new).map_err(|error| match error {
            ReplicationError::BadToken { .. } => Status::invalid_argument(error.to_string()),
            error => Status::unavailable(error.to_string()),
        })
    }

    async fn verification(&self, request: Request<VerificationRequest>) -> Result<Response<VerificationReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.sibling(&shown, request.caller.as_ref())?;
        self.verification.get().ok_or_else(starting)?(request).map(Response::new)
    }

    async fn sweep(&self, request: Request<SweepRequest>) -> Result<Response<SweepReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.sibling(&shown, request.caller.as_ref())?;
        self.sweep.get().ok_or_else(starting)?(request).map(Response::new)
    }

    async fn disks(&self, request: Request<DisksRequest>) -> Result<Response<DisksReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.sibling(&shown, request.caller.as_ref())?;
        Ok(Response::new(DisksReply { outcome: self.disks.get().ok_or_else(starting)?(request.change, false).await }))
    }

    async fn datacenter_disks(&self, request: Request<DisksRequest>) -> Result<Response<DisksReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.peer(&shown, request.caller.as_ref())?;
        Ok(Response::new(DisksReply { outcome: self.disks.get().ok_or_else(starting)?(request.change, true).await }))
    }

    async fn admin(&self, request: Request<AdminRequest>) -> Result<Response<AdminReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.peer(&shown, request.caller.as_ref())?;
        let handler = self.served()?.replication.relay.handler().ok_or_else(starting)?;
        Ok(Response::new(AdminReply { outcome: handler(request.call).await }))
    }

    async fn close_links(&self, request: Request<CloseLinksRequest>) -> Result<Response<CloseLinksReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.sibling(&shown, request.caller.as_ref())?;
        let Replication { drill, .. } = &self.served()?.replication;
        let closed = drill.close_node_links(request.for_ms).await;
        closed.map(Response::new).map_err(|error| Status::unavailable(error.to_string()))
    }

    async fn count_as_empty(
        &self,
        request: Request<CountAsEmptyRequest>,
    ) -> Result<Response<CountAsEmptyReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let peer = self.peer(&shown, request.caller.as_ref())?;
        let Replication { local, full_copy, datacenters, .. } = &self.served()?.replication;
        let member = fields::datacenter("datacenter", request.datacenter)?;
        if peer.datacenter != member && peer.datacenter != local.own() {
            return Err(Status::permission_denied("a datacenter can declare only itself empty"));
        }
        full_copy.count_as_empty(member, request.node_only).await?;
        if !request.node_only {
            // After this reply the member continues its logs, and nothing shows any more where they had ended.
            datacenters.mark_lost_holds(member).await.map_err(|error| Status::unavailable(error.to_string()))?;
        }
        Ok(Response::new(CountAsEmptyReply {}))
    }

    async fn copy_partition(
        &self,
        request: Request<CopyPartitionRequest>,
    ) -> Result<Response<CopyPartitionReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let peer = self.peer(&shown, request.caller.as_ref())?;
        let Replication { local, full_copy, .. } = &self.served()?.replication;
        local.await_confirmation().await?;
        full_copy.copy_part(peer.datacenter, request).await.map(Response::new)
    }

    async fn datacenters(&self, request: Request<DatacentersRequest>) -> Result<Response<DatacentersReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.peer(&shown, request.caller.as_ref())?;
        let Replication { peers, .. } = &self.served()?.replication;
        let mut reply = peers.datacenters_reply().map_err(Status::unavailable)?;
        let probed = request.probed.and_then(|id| meridian_types::DatacenterId::new(u8::try_from(id).ok()?).ok());
        if let Some(id) = probed
            && peers.runs(id).await
        {
            reply.silent.retain(|silent| Some(*silent) != request.probed);
        }
        Ok(Response::new(reply))
    }

    async fn boot(&self, request: Request<BootRequest>) -> Result<Response<BootReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let peer = self.peer(&shown, request.caller.as_ref())?;
        let known = (self.memory)(peer);
        let BootKnowledge { remembered, incarnation, disk, map, is_map_committed, bootstrapped_again, .. } = known;
        if request.unused_disk
            && remembered.is_some()
            && let Some(driver) = self.driver.get()
        {
            driver.replication.peers.disk_lost(peer);
        }
        let is_sibling = peer.datacenter == self.local.datacenter;
        let bootstrapped_again = bootstrapped_again.filter(|_| is_sibling).map_or(0, |incarnation| incarnation.0);
        Ok(Response::new(BootReply {
            wall: self.clock.shown().raw(),
            site_time: crate::peers::site_time_message(&self.clock),
            remembered_boot_counter: remembered.map_or(0, |boot| boot.boot_counter),
            remembered_incarnation: remembered.map_or(0, |boot| boot.incarnation.0),
            unused_disk: disk == DiskState::Unused,
            cluster_map: map.map(|map| map.encode().into()).unwrap_or_default(),
            bootstrapped_again,
            committed_map: is_sibling && is_map_committed,
            datacenter_incarnation: incarnation.0,
            applied_through: known.applied_through.raw(),
        }))
    }
}

/// The response to a call that arrives before the part that serves it has started.
pub fn starting() -> Status {
    Status::unavailable("this node is starting")
}
