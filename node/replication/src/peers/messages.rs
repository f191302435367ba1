//! Converts log batches, cursors and ids to and from their wire messages.

use meridian_replicator::{Batch, Cursor};
use meridian_types::{DatacenterId, PartitionId, RequestId, Timestamp};
use meridian_wire::replication::{PartitionBatch, PartitionCursor};
use meridian_wire::{fields, unpack_entries};
use tonic::Status;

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
