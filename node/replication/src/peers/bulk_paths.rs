//! The paths of requests to the bulk port, as a client builds them. `service::bulk_server` describes and serves them.

use std::time::Duration;

use bytes::Bytes;
use meridian_types::limits::NEEDLE_SIZE_MAX;
use meridian_types::{DatacenterId, Fid, FileGeneration, VolumeId};
use meridian_wire::replication::ListCursor;

/// The largest range of a volume in one response.
pub const RANGE_BYTES_MAX: usize = NEEDLE_SIZE_MAX + (64 << 10);

pub(crate) const DELETE_COUNTS_PATH: &str = "/v1/delete-counts";
/// The length of the size field at the start of a response from `/v1/prefix`.
pub(crate) const PREFIX_LENGTH_SIZE: usize = 4;

/// The path of a needle's bytes.
pub fn needle_path(fid: Fid, from: u32, to: u32) -> String {
    format!("/v1/needle/{fid}?from={from}&to={to}")
}

/// The path of a needle's size and first bytes.
pub fn prefix_path(fid: Fid, size: u32) -> String {
    format!("/v1/prefix/{fid}?size={size}")
}

/// The path of a needle to delete.
pub fn delete_path(fid: Fid) -> String {
    format!("/v1/needle/{fid}")
}

/// Whether a response from `/v1/prefix` has the right length. After the size field, it must contain the needle's whole
/// data or `size_max` bytes, whichever is less.
pub fn is_prefix(reply: &Bytes, size_max: u32) -> bool {
    let Some((length, data)) = reply.split_first_chunk() else { return false };
    data.len() == u32::from_le_bytes(*length).min(size_max) as usize
}

/// The path of a range of a volume's file.
pub fn range_path(volume: VolumeId, generation: FileGeneration, offset: u64, length: usize, wait: Duration) -> String {
    let wait_ms = wait.as_millis();
    format!("/v1/volume/{volume}/{generation}?offset={offset}&length={length}&wait_ms={wait_ms}")
}

/// The path of the next page of the numbers of deletes in the volumes of `owner`.
pub fn delete_counts_path(owner: DatacenterId, ListCursor { list, sequence, hash }: ListCursor) -> String {
    format!("{DELETE_COUNTS_PATH}?owner={}&list={list}&sequence={sequence}&hash={hash}", owner.get())
}

/// The path of the deletes of a volume.
pub fn deletes_path(volume: VolumeId, generation: FileGeneration, skip: usize) -> String {
    format!("/v1/deletes/{volume}/{generation}?skip={skip}")
}
