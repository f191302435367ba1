//! Both ends of the calls about the views of buckets with failover (docs/design/failover.md).
//!
//! Invariants (`standbys-have-decided-writes`): a confirmation reads the view after the writes have arrived. A
//! datacenter whose disk may be an old copy, or whose rows are incomplete, does not respond.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use meridian_env::entropy;
use meridian_index::{CatalogOperation, Outcome, ViewCall, ViewReply, query};
use meridian_object::ForeignError;
use meridian_replicator::{Arrived, Confirmation, Probed};
use meridian_types::encoding::{decode_message, encode_message};
use meridian_types::{BucketId, DatacenterId, PartitionId, Timestamp};
use meridian_wire::call;
use meridian_wire::replication::{FailoverReply, FailoverRequest};
use tokio::time::{Instant, timeout};
use tonic::Status;

use crate::error::reason_of;
use crate::full_copy::FullCopy;
use crate::local::Local;
use crate::peers::Peers;
use crate::progress::Progress;

/// How long one call waits for writes. The caller then looks whether the view has changed.
const CONFIRM_WAIT: Duration = Duration::from_secs(1);
const CALL_DEADLINE: Duration = Duration::from_millis(2_500);

pub(crate) struct FailoverCalls {
    local: Arc<Local>,
    peers: Arc<Peers>,
    progress: Progress,
    full_copy: Arc<FullCopy>,
}

impl FailoverCalls {
    pub(super) fn new(local: &Arc<Local>, peers: &Arc<Peers>, progress: &Progress, full_copy: &Arc<FullCopy>) -> Self {
        let (local, peers, full_copy) = (Arc::clone(local), Arc::clone(peers), Arc::clone(full_copy));
        Self { local, peers, progress: progress.clone(), full_copy }
    }

    pub(super) async fn call(&self, member: DatacenterId, asked: ViewCall) -> Result<ViewReply, ForeignError> {
        let reply = if member == self.local.own() {
            timeout(CALL_DEADLINE, self.respond(asked)).await.unwrap_or_else(|late| Err(unavailable(late)))
        } else {
            let source = self.peers.sources().get(member).filter(|source| !source.choice.lock().is_forgotten());
            let source = source.ok_or_else(|| ForeignError::no_member(member))?;
            let request = FailoverRequest { caller: self.local.caller(), call: encode_message(&asked).into() };
            let link = source.link();
            let mut client = link.client();
            let reply = call(CALL_DEADLINE, request, |request| async move { client.failover(request).await }).await;
            if reply.is_err() && matches!(asked, ViewCall::Probe) {
                // One node must not make its datacenter look silent.
                source.not_served(PartitionId::CATALOG);
            }
            reply.and_then(|reply| decode_message(&reply.reply).map_err(unavailable))
        };
        reply.map_err(|status| self.unreachable(member, reason_of(&status)))
    }

    pub(super) async fn now_in(&self, member: DatacenterId) -> Result<Timestamp, ForeignError> {
        let now = match member == self.local.own() {
            true => self.progress.closing.shared_now().await,
            false => self.progress.waits.now_at(member, &self.peers.name_of(member), Instant::now()).await,
        };
        now.map_err(|error| self.unreachable(member, error.to_string()))
    }

    fn unreachable(&self, member: DatacenterId, reason: String) -> ForeignError {
        ForeignError::Unreachable { datacenter: self.peers.name_of(member).to_string(), reason }
    }

    pub(crate) async fn serve(&self, request: &FailoverRequest) -> Result<FailoverReply, Status> {
        let asked =
            decode_message(&request.call).map_err(|error| Status::invalid_argument(format!("call: {error}")))?;
        Ok(FailoverReply { reply: encode_message(&self.respond(asked).await?).into() })
    }

    async fn respond(&self, asked: ViewCall) -> Result<ViewReply, Status> {
        self.local.await_confirmation().await?;
        if let Some(reason) = self.full_copy.missing_metadata() {
            return Err(Status::unavailable(reason));
        }
        let (meta, catalog) = (&self.local.meta, PartitionId::CATALOG);
        match asked {
            ViewCall::Probe if meta.is_out_of_room(catalog) => Err(Status::unavailable("its disk is full")),
            ViewCall::Probe => {
                let (_, incarnation) =
                    meta.query(catalog, query::ViewOf { bucket: BucketId([0; 16]) }).await.map_err(unavailable)?;
                self.local.control.catch_up().await.map_err(unavailable)?;
                let arrived = self.peers.sources().all().into_iter().map(|source| {
                    let (rows, bytes) = self.progress.watermarks.of(&source);
                    Arrived { origin: source.id(), rows, bytes }
                });
                let nodes = self.local.control.segment_nodes();
                let has_room = nodes.values().any(|it| it.is_member() && it.node.free_bytes > 0);
                let is_unfit = !has_room || self.local.rebuild().is_some();
                Ok(ViewReply::Probe(Probed { incarnation, arrived: arrived.collect(), is_unfit }))
            }
            ViewCall::Vote(bucket, motion) => {
                let vote = CatalogOperation::Vote { bucket, motion };
                match meta.propose(catalog, entropy::request_id(), vote, Timestamp::ZERO).await.map_err(unavailable)? {
                    Outcome::Voted(vote) => Ok(ViewReply::Vote(vote)),
                    refused => Err(Status::unavailable(format!("the catalog is not ready ({refused:?})"))),
                }
            }
            ViewCall::Confirm(bucket, wanted) => {
                // All survivors have the same writes of a forgotten datacenter.
                let is_open =
                    |it: &Arrived| it.origin != self.local.own() && self.local.state_of(it.origin).takes_part();
                let wanted = wanted.into_iter().filter(is_open);
                let has_all = try_join_all(wanted.map(|wanted| self.await_arrival(wanted))).await?.iter().all(|it| *it);
                let (view, incarnation) = meta.query(catalog, query::ViewOf { bucket }).await.map_err(unavailable)?;
                Ok(ViewReply::Confirm(Box::new(Confirmation { has_all, incarnation, view })))
            }
        }
    }

    async fn await_arrival(&self, Arrived { origin, rows, bytes }: Arrived) -> Result<bool, Status> {
        let watermarks = &self.progress.watermarks;
        let arrival = async {
            let rows = watermarks.await_watermark(origin, rows, CONFIRM_WAIT, true);
            let (rows, bytes) =
                futures::try_join!(rows, watermarks.await_watermark(origin, bytes, CONFIRM_WAIT, false))?;
            Ok(rows.met && bytes.met)
        };
        tokio::select! {
            biased;
            has_arrived = arrival => has_arrived,
            never = watermarks.request_reports(origin, rows) => match never {},
        }
    }
}

fn unavailable(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}
