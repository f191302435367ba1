//! Both ends of the calls that move a mandate or a decider to another datacenter (`one-winner`).
//!
//! Invariant: the called datacenter judges by its own catalog. A reply only tells the caller whether to wait, because
//! the change itself arrives through the log.

use bytes::Bytes;
use meridian_index::{BucketRow, Sites, query};
use meridian_object::{ForeignError, hand_over, move_decider};
use meridian_types::{BucketId, DatacenterId, PartitionId};
use meridian_wire::replication::{HandOverReply, LendMandateRequest, MoveDeciderRequest};
use meridian_wire::{call, fields};
use tonic::Status;

use crate::error::reason_of;
use crate::local::Local;
use crate::peers::{Peers, Source};

pub(crate) async fn borrow_from(
    local: &Local,
    source: &Source,
    partition: PartitionId,
    bucket: BucketId,
) -> Result<bool, ForeignError> {
    let (bucket, mut client) = (Bytes::copy_from_slice(&bucket.0), source.client());
    let request = LendMandateRequest { caller: local.caller(), bucket, partition: partition.0.into() };
    let deadline = local.config.limits.call_deadline;
    is_done(source, call(deadline, request, |request| async move { client.lend_mandate(request).await }).await)
}

pub(crate) async fn move_at(
    local: &Local,
    source: &Source,
    bucket: BucketId,
    to: DatacenterId,
    if_only_writer: bool,
) -> Result<bool, ForeignError> {
    let (bucket, mut client) = (Bytes::copy_from_slice(&bucket.0), source.client());
    let request = MoveDeciderRequest { caller: local.caller(), bucket, to: to.get().into(), if_only_writer };
    let deadline = local.config.limits.call_deadline;
    is_done(source, call(deadline, request, |request| async move { client.move_decider(request).await }).await)
}

fn is_done(source: &Source, reply: Result<HandOverReply, Status>) -> Result<bool, ForeignError> {
    let datacenter = source.peer.name.to_string();
    reply.map(|reply| reply.done).map_err(|status| ForeignError::Unreachable { datacenter, reason: reason_of(&status) })
}

/// Responds to the request of the datacenter `to`.
pub(crate) async fn lend_here(
    local: &Local,
    peers: &Peers,
    request: &LendMandateRequest,
    to: DatacenterId,
) -> Result<HandOverReply, Status> {
    let partition = u16::try_from(request.partition).ok().filter(|number| *number < local.meta.partition_count());
    let partition = PartitionId(partition.ok_or_else(|| Status::invalid_argument("partition: there is no such one"))?);
    let Some(row) = active_bucket(local, &request.bucket).await? else { return Ok(HandOverReply { done: false }) };
    let succession = row.succession(&sites(local, peers)?);
    let mandate = local.meta.query(partition, query::MandateOf { bucket: row.id }).await.map_err(unavailable)?;
    let done = succession.holder(mandate.as_ref()) == local.own()
        && hand_over(&local.meta, partition, succession, to).await.map_err(unavailable)?;
    Ok(HandOverReply { done })
}

pub(crate) async fn move_here(
    local: &Local,
    peers: &Peers,
    request: &MoveDeciderRequest,
) -> Result<HandOverReply, Status> {
    let to = fields::datacenter("to", request.to)?;
    let Some(row) = active_bucket(local, &request.bucket).await? else { return Ok(HandOverReply { done: false }) };
    let sites = sites(local, peers)?;
    let done = row.decider(&sites) == local.own()
        && sites.is_member(to)
        && move_decider(&local.meta, &row, to, request.if_only_writer).await.map_err(unavailable)?;
    Ok(HandOverReply { done })
}

async fn active_bucket(local: &Local, id: &[u8]) -> Result<Option<BucketRow>, Status> {
    let id = BucketId(id.try_into().map_err(|_| Status::invalid_argument("bucket: an id has 16 bytes"))?);
    let row = local.meta.query(PartitionId::CATALOG, query::BucketById { id }).await.map_err(unavailable)?;
    Ok(row.filter(BucketRow::is_active))
}

fn sites(local: &Local, peers: &Peers) -> Result<Sites, Status> {
    local.sites(peers.sources().ids()).map_err(unavailable)
}

fn unavailable(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}
