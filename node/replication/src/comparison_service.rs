//! The gRPC service `Comparison`: other datacenters call it to compare their data with the data here. Nodes of this
//! datacenter call it to collect the comparison results, or the list of writes that another datacenter has not received
//! yet (the backlog).
//!
//! Invariants: the caller is checked before anything else; reads of the store run on blocking threads, at most
//! `READS_MAX` at once; the correction of a wrong row is forwarded at most once, to the leader of the row's partition,
//! which commits it.

use async_trait::async_trait;
use meridian_index::{
    ComparisonRequest, CopyPhase, Correction, IndexMachine, decode_corrections, encode_corrections, queries,
    respond_to_comparison,
};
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

use crate::driver::Inner;
use crate::needle_comparison::NEEDLES_LISTED_MAX;
use crate::service::{ReplicationService, is_known};
use crate::status::backlog::LedBacklog;

/// The maximum number of concurrent comparison reads, over all callers.
const READS_MAX: usize = 2;
/// A request divides a volume into parts, which are compared separately. This is the maximum number of part boundaries
/// (file offsets) in one request.
const BOUNDS_MAX: usize = 64;
/// The maximum number of rows that one call corrects.
const CORRECTIONS_MAX: usize = 256;

static READS: Semaphore = Semaphore::const_new(READS_MAX);

#[async_trait]
impl ComparisonRpc for ReplicationService {
    async fn compare_rows(&self, request: Request<CompareRowsRequest>) -> Result<Response<CompareRowsReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let (inner, _) = self.inner(&shown, request.caller.as_ref())?;
        let partition = fields::partition("partition", request.partition)?;
        let question = ComparisonRequest::decode(&request.question);
        let question = question.map_err(|error| Status::invalid_argument(format!("question: {error}")))?;
        if !is_known(inner, partition) {
            return Err(Status::invalid_argument(format!("there is no partition {partition}")));
        }
        let _place = READS.acquire().await;
        let view = inner.meta.local_view(partition).map_err(|error| Status::unavailable(error.to_string()))?;
        let machine = IndexMachine { datacenter: inner.own(), partition };
        let respond = move || {
            if queries::copy_row(&view)?.is_some_and(|copy| copy.phase != CopyPhase::Done) {
                return Ok(None);
            }
            respond_to_comparison(&machine, &view, &question).map(Some)
        };
        let reply = tokio::task::spawn_blocking(respond).await.map_err(|error| Status::internal(error.to_string()))?;
        let reply = reply.map_err(|error| Status::internal(error.to_string()))?;
        let reply = reply.ok_or_else(|| Status::unavailable("this datacenter is still copying the partition"))?;
        Ok(Response::new(CompareRowsReply { response: reply.encode() }))
    }

    async fn correct_rows(&self, request: Request<CorrectRowsRequest>) -> Result<Response<CorrectRowsReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let (inner, peer) = self.inner(&shown, request.caller.as_ref())?;
        let partition = fields::partition("partition", request.partition)?;
        let corrections = decode_corrections(&request.corrections);
        let corrections = corrections.map_err(|error| Status::invalid_argument(format!("corrections: {error}")))?;
        if corrections.len() > CORRECTIONS_MAX || !is_known(inner, partition) {
            return Err(Status::invalid_argument(format!("at most {CORRECTIONS_MAX} rows of a known partition")));
        }
        tracing::warn!(%partition, from = %peer.datacenter, rows = corrections.len(), "correcting local rows");
        correct_rows(inner, partition, corrections, request.passed_on).await?;
        Ok(Response::new(CorrectRowsReply {}))
    }

    async fn compare_needles(
        &self,
        request: Request<CompareNeedlesRequest>,
    ) -> Result<Response<CompareNeedlesReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let (inner, _) = self.inner(&shown, request.caller.as_ref())?;
        let volume = fields::volume("volume", request.volume)?;
        let CompareNeedlesRequest { bounds, through, list, .. } = request;
        let is_rising = bounds.is_sorted_by(|one, next| one < next);
        if !(2..=BOUNDS_MAX).contains(&bounds.len()) || !is_rising {
            return Err(Status::invalid_argument(format!("bounds: 2 to {BOUNDS_MAX} rising offsets are needed")));
        }
        let state = inner.volumes.state(volume).filter(|state| !state.mirror);
        let state = state.ok_or_else(|| Status::not_found(format!("volume {volume} is not on this node")))?;
        let mut reply = CompareNeedlesReply { committed_bytes: state.committed, ..CompareNeedlesReply::default() };
        if state.committed < through {
            return Ok(Response::new(reply));
        }
        let _place = READS.acquire().await;
        let generation = FileGeneration(request.generation);
        if list {
            let part = bounds[0]..bounds[bounds.len() - 1];
            let needles = inner.volumes.live_needles(volume, generation, part, through, NEEDLES_LISTED_MAX).await;
            (reply.keys, reply.offsets) = needles.map_err(refused)?.into_iter().map(|(key, at)| (key.0, at)).unzip();
        } else {
            let sums = inner.volumes.needle_sums(volume, generation, bounds, through).await.map_err(refused)?;
            (reply.counts, reply.sums) = sums.into_iter().map(|sum| (sum.count, sum.hashes)).unzip();
        }
        Ok(Response::new(reply))
    }

    async fn progress(&self, request: Request<ProgressRequest>) -> Result<Response<ProgressReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let inner = self.sibling(&shown, request.caller.as_ref())?;
        if request.start {
            let with = match request.datacenter {
                0 => None,
                id => Some(fields::datacenter("datacenter", id)?),
            };
            let name = with.and_then(|id| inner.sources.get(id)).map(|source| source.peer.name.to_string());
            inner.comparison.start(with, name);
        }
        let report = serde_json::to_string(&inner.node_comparison());
        let report = report.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(ProgressReply { report }))
    }

    async fn backlog(&self, request: Request<BacklogRequest>) -> Result<Response<BacklogReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        let inner = self.sibling(&shown, request.caller.as_ref())?;
        let LedBacklog { writes, more, partitions } = inner.led_backlog(&request).await.map_err(Status::internal)?;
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
    inner: &Inner,
    partition: PartitionId,
    corrections: Vec<Correction>,
    passed_on: bool,
) -> Result<(), Status> {
    if inner.control.feature_level() < crate::reclaim::RECLAIM_LEVEL {
        return Err(Status::failed_precondition("some nodes of this datacenter still run an older release"));
    }
    if passed_on || inner.meta.serving(partition) {
        let corrected = inner.meta.correct(partition, corrections).await;
        return corrected.map_err(|error| Status::unavailable(error.to_string()));
    }
    let leader = inner.meta.leader(partition).and_then(|(node, _)| inner.siblings.get(node));
    let leader = leader.ok_or_else(|| Status::unavailable(format!("partition {partition} has no leader")))?;
    let request = CorrectRowsRequest {
        caller: inner.config.local.caller(),
        partition: u32::from(partition.0),
        corrections: encode_corrections(&corrections),
        passed_on: true,
    };
    let (mut client, deadline) = (leader.comparison_client(), inner.config.limits.call_deadline);
    call(deadline, request, |request| async move { client.correct_rows(request).await }).await.map(drop)
}
