//! The gRPC service `Comparison`: other datacenters call it to compare their data with the data here. Nodes of this
//! datacenter call it to collect the comparison results, or the list of writes that another datacenter has not received
//! yet (the backlog).
//!
//! Invariants: the caller is checked before anything else; reads of the store run on blocking threads, at most
//! `READS_MAX` at once; the correction of a wrong row is forwarded at most once, to the leader of the row's partition,
//! which commits it.

use std::sync::{Arc, OnceLock};

use meridian_boxed::boxed;
use meridian_index::{
    ComparisonRequest, CopyPhase, Correction, IndexMachine, decode_corrections, encode_corrections, queries,
    respond_to_comparison,
};
use meridian_replication::{Inspection, LedBacklog, ReplicationService, starting};
use meridian_types::{FileGeneration, PartitionId};
use meridian_volume::VolumeError;
use meridian_wire::comparison::comparison_server::Comparison as ComparisonRpc;
use meridian_wire::comparison::{
    BacklogReply, BacklogRequest, CompareNeedlesReply, CompareNeedlesRequest, CompareRowsReply, CompareRowsRequest,
    CorrectRowsReply, CorrectRowsRequest, ProgressReply, ProgressRequest,
};
use meridian_wire::{PeerCertificates, call, fields};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use crate::comparison::Comparisons;
use crate::comparison::needles::NEEDLES_LISTED_MAX;

/// The maximum number of concurrent comparison reads, over all callers.
const READS_MAX: usize = 2;
/// A request divides a volume into parts, which are compared separately. This is the maximum number of part boundaries
/// (file offsets) in one request.
const BOUNDS_MAX: usize = 64;
/// The maximum number of rows that one call corrects.
const CORRECTIONS_MAX: usize = 256;

/// The gRPC service. The port serves before maintenance starts; until then every call fails, and the caller retries.
#[derive(Clone)]
pub struct ComparisonService {
    callers: ReplicationService,
    parts: Arc<OnceLock<(Arc<Comparisons>, Arc<Inspection>)>>,
    reads: Arc<Semaphore>,
}

impl ComparisonService {
    /// `callers` checks the identity of each caller.
    pub fn new(callers: &ReplicationService) -> Self {
        Self { callers: callers.clone(), parts: Arc::default(), reads: Arc::new(Semaphore::new(READS_MAX)) }
    }

    pub(crate) fn set(&self, comparisons: &Arc<Comparisons>, inspection: &Arc<Inspection>) {
        let _ = self.parts.set((Arc::clone(comparisons), Arc::clone(inspection)));
    }
}

#[boxed]
impl ComparisonRpc for ComparisonService {
    async fn compare_rows(&self, request: Request<CompareRowsRequest>) -> Result<Response<CompareRowsReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.callers.peer(&shown, request.caller.as_ref())?;
        let (comparisons, _) = self.parts.get().ok_or_else(starting)?;
        let partition = fields::partition("partition", request.partition)?;
        let question = ComparisonRequest::decode(&request.question);
        let question = question.map_err(|error| Status::invalid_argument(format!("question: {error}")))?;
        if !comparisons.local.is_known(partition) {
            return Err(Status::invalid_argument(format!("there is no partition {partition}")));
        }
        let _place = self.reads.acquire().await;
        let view =
            comparisons.local.meta.local_view(partition).map_err(|error| Status::unavailable(error.to_string()))?;
        let machine = IndexMachine { datacenter: comparisons.local.own(), partition };
        let respond = move || {
            if queries::copy_row(&view)?.is_some_and(|copy| copy.phase != CopyPhase::Done) {
                return Ok(None);
            }
            respond_to_comparison(&machine, &view, &question).map(Some)
        };
        let reply = meridian_env::spawn_blocking(respond).await.map_err(|error| Status::internal(error.to_string()))?;
        let reply = reply.map_err(|error| Status::internal(error.to_string()))?;
        let reply = reply.ok_or_else(|| Status::unavailable("this datacenter is still copying the partition"))?;
        Ok(Response::new(CompareRowsReply { response: reply.encode() }))
    }

    async fn correct_rows(&self, request: Request<CorrectRowsRequest>) -> Result<Response<CorrectRowsReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let peer = self.callers.peer(&shown, request.caller.as_ref())?;
        let (comparisons, _) = self.parts.get().ok_or_else(starting)?;
        let partition = fields::partition("partition", request.partition)?;
        let corrections = decode_corrections(&request.corrections);
        let corrections = corrections.map_err(|error| Status::invalid_argument(format!("corrections: {error}")))?;
        if corrections.len() > CORRECTIONS_MAX || !comparisons.local.is_known(partition) {
            return Err(Status::invalid_argument(format!("at most {CORRECTIONS_MAX} rows of a known partition")));
        }
        tracing::warn!(%partition, from = %peer.datacenter, rows = corrections.len(), "correcting local rows");
        correct_rows(comparisons, partition, corrections, request.passed_on).await?;
        Ok(Response::new(CorrectRowsReply {}))
    }

    async fn compare_needles(
        &self,
        request: Request<CompareNeedlesRequest>,
    ) -> Result<Response<CompareNeedlesReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.callers.peer(&shown, request.caller.as_ref())?;
        let (comparisons, _) = self.parts.get().ok_or_else(starting)?;
        let volume = fields::volume("volume", request.volume)?;
        let CompareNeedlesRequest { bounds, through, list, .. } = request;
        let is_rising = bounds.is_sorted_by(|one, next| one < next);
        if !(2..=BOUNDS_MAX).contains(&bounds.len()) || !is_rising {
            return Err(Status::invalid_argument(format!("bounds: 2 to {BOUNDS_MAX} rising offsets are needed")));
        }
        let state = comparisons.local.volumes.state(volume).filter(|state| !state.mirror);
        let state = state.ok_or_else(|| Status::not_found(format!("volume {volume} is not on this node")))?;
        let mut reply = CompareNeedlesReply { committed_bytes: state.committed, ..CompareNeedlesReply::default() };
        if state.committed < through {
            return Ok(Response::new(reply));
        }
        let _place = self.reads.acquire().await;
        let generation = FileGeneration(request.generation);
        if list {
            let part = bounds[0]..bounds[bounds.len() - 1];
            let needles = comparisons.needles.live_needles(volume, generation, part, through, NEEDLES_LISTED_MAX).await;
            (reply.keys, reply.offsets) = needles.map_err(refused)?.into_iter().map(|(key, at)| (key.0, at)).unzip();
        } else {
            let sums = comparisons.needles.needle_sums(volume, generation, bounds, through).await.map_err(refused)?;
            (reply.counts, reply.sums) = sums.into_iter().map(|sum| (sum.count, sum.hashes)).unzip();
        }
        Ok(Response::new(reply))
    }

    async fn progress(&self, request: Request<ProgressRequest>) -> Result<Response<ProgressReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.callers.sibling(&shown, request.caller.as_ref())?;
        let (comparisons, _) = self.parts.get().ok_or_else(starting)?;
        if request.start {
            let with = match request.datacenter {
                0 => None,
                id => Some(fields::datacenter("datacenter", id)?),
            };
            let name =
                with.and_then(|id| comparisons.peers.sources().get(id)).map(|source| source.peer.name.to_string());
            comparisons.state.start(with, name);
        }
        let report = serde_json::to_string(&comparisons.own_comparison());
        let report = report.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(ProgressReply { report }))
    }

    async fn backlog(&self, request: Request<BacklogRequest>) -> Result<Response<BacklogReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.callers.sibling(&shown, request.caller.as_ref())?;
        let (_, inspection) = self.parts.get().ok_or_else(starting)?;
        let LedBacklog { writes, more, partitions } =
            inspection.led_backlog(&request).await.map_err(Status::internal)?;
        let writes = serde_json::to_string(&writes).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(BacklogReply { writes, more, partitions }))
    }
}

fn refused(error: VolumeError) -> Status {
    match error {
        VolumeError::WrongGeneration { .. } => Status::failed_precondition(error.to_string()),
        VolumeError::NoSuchVolume(_) => Status::not_found(error.to_string()),
        error => Status::internal(error.to_string()),
    }
}

/// Commits corrections in a partition of this datacenter. If another node leads the partition, the corrections are
/// forwarded to that node.
pub(crate) async fn correct_rows(
    comparisons: &Comparisons,
    partition: PartitionId,
    corrections: Vec<Correction>,
    passed_on: bool,
) -> Result<(), Status> {
    if passed_on || comparisons.local.meta.serving(partition) {
        let corrected = comparisons.local.meta.correct(partition, corrections).await;
        return corrected.map_err(|error| Status::unavailable(error.to_string()));
    }
    let leader = comparisons.local.meta.leader(partition).and_then(|(node, _)| comparisons.peers.siblings().get(node));
    let leader = leader.ok_or_else(|| Status::unavailable(format!("partition {partition} has no leader")))?;
    let request = CorrectRowsRequest {
        caller: comparisons.local.caller(),
        partition: u32::from(partition.0),
        corrections: encode_corrections(&corrections),
        passed_on: true,
    };
    let (mut client, deadline) = (leader.comparison_client(), comparisons.local.config.limits.call_deadline);
    call(deadline, request, |request| async move { client.correct_rows(request).await }).await.map(drop)
}
