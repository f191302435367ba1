//! Converts log batches, cursors and ids to and from their wire messages, and joins the replies that come in parts.

use std::time::Duration;

use meridian_index::DatacenterRow;
use meridian_replicator::{Batch, Cursor};
use meridian_types::{DatacenterId, PartitionId, RequestId, Timestamp};
use meridian_wire::common::Caller;
use meridian_wire::replication::replication_client::ReplicationClient;
use meridian_wire::replication::{
    DatacentersRequest, MirrorsReply, MirrorsRequest, NodeVolumesReply, PartitionBatch, PartitionCursor, VolumesRequest,
};
use meridian_wire::{call, call_in_parts, fields, unpack_entries};
use tonic::Status;
use tonic::transport::Channel;

use crate::error::reason_of;

/// The entries of a batch that `source` has sent.
pub(crate) fn open_batch(source: DatacenterId, batch: &PartitionBatch) -> Result<Batch, String> {
    let after = fields::position("after", batch.after.as_ref()).map_err(|error| error.to_string())?;
    let entries = unpack_entries(batch).map_err(|error| error.to_string())?;
    Ok(Batch { source, after, entries, closed: Timestamp::from_raw(batch.closed) })
}

pub(crate) fn cursor_message(partition: PartitionId, cursor: &Cursor) -> PartitionCursor {
    PartitionCursor {
        partition: u32::from(partition.0),
        position: Some(cursor.position.into()),
        applied_through: cursor.applied_through.raw(),
    }
}

/// Parses a 16-byte id, such as the session id of a node's process, or the id of an attempt to freeze writes.
#[allow(clippy::result_large_err)] // tonic's own error type
pub(crate) fn request_id_of(field: &'static str, bytes: &[u8]) -> Result<RequestId, Status> {
    let bytes = <[u8; 16]>::try_from(bytes);
    bytes.map(RequestId).map_err(|_| Status::invalid_argument(format!("{field}: 16 bytes are needed")))
}

pub(crate) async fn request_mirrors(
    mut client: ReplicationClient<Channel>,
    deadline: Duration,
    request: MirrorsRequest,
) -> Result<MirrorsReply, Status> {
    call_in_parts(deadline, request, |request| async move { client.list_mirrors(request).await }).await
}

/// The datacenters in the catalog of another datacenter.
pub(crate) async fn request_members(
    mut client: ReplicationClient<Channel>,
    deadline: Duration,
    caller: Option<Caller>,
) -> Result<Vec<DatacenterRow>, String> {
    let request = DatacentersRequest { caller, probed: None };
    let reply = call(deadline, request, |request| async move { client.datacenters(request).await }).await;
    let reply = reply.map_err(|status| reason_of(&status))?;
    reply.rows.iter().map(|row| DatacenterRow::decode(row).map_err(|error| error.to_string())).collect()
}

pub(crate) async fn request_node_volumes(
    mut client: ReplicationClient<Channel>,
    deadline: Duration,
    request: VolumesRequest,
) -> Result<NodeVolumesReply, Status> {
    call_in_parts(deadline, request, |request| async move { client.node_volumes(request).await }).await
}
