//! Sends a raft group's state to a member that is too far behind to catch up from the log.
//!
//! The sender reads from a point-in-time view of the store, so the group keeps running. The state is sent in parts of
//! up to 4 MiB, each with its own deadline and checksum; each part begins after the last key that the member has
//! received (see the module `copies`). The member stores the received rows in an `Installation`, separately from its
//! current state. When the last part has arrived, these rows replace the current state.
//!
//! ```text
//! meta    record GroupSnapshot v1: vote, last applied log id, membership
//! rows    one after another: key length u32 LE | value length u32 LE | key | value
//! ```
//!
//! Invariants: a part holds only whole rows, and omits no row between its first key and its last key.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use meridian_index::kv::{KvError, Step};
use meridian_store::{GroupId, GroupView, Installation, Store, StoreError};
use meridian_types::{RecordError, RecordKind, decode_record, encode_record};
use serde::{Deserialize, Serialize};

use crate::storage::copies::Checkpoint;
use crate::storage::record::{AppliedMembership, LogIdRecord, VoteRecord, io_error};
use crate::storage::types::{LogId, SnapshotMeta, Vote};

const HEAD_VERSION: u8 = 1;
const ROW_HEADER_LENGTH: usize = 8;

/// A snapshot on this node: either one to send, or one that was received.
pub(crate) enum SnapshotData {
    Held(Checkpoint),
    Received(Installation),
}

/// The metadata of the snapshot. Every part carries it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotHead {
    vote: VoteRecord,
    last: Option<LogIdRecord>,
    membership: AppliedMembership,
}

impl SnapshotHead {
    pub(crate) fn new(vote: &Vote, meta: &SnapshotMeta) -> Self {
        let last = meta.last_log_id.as_ref().map(LogIdRecord::from);
        Self { vote: vote.into(), last, membership: (&meta.last_membership).into() }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        encode_record(RecordKind::GroupSnapshot, HEAD_VERSION, self)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        decode_record(RecordKind::GroupSnapshot, HEAD_VERSION, bytes)
    }

    pub(crate) fn into_parts(self) -> (Vote, SnapshotMeta) {
        let last_log_id = self.last.map(LogId::from);
        (self.vote.into(), SnapshotMeta { last_log_id, last_membership: self.membership.into() })
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotError {
    #[error("a part of a copy ends within a row")]
    CutShort,
    #[error("checksum mismatch in a part of a copy")]
    Checksum,
    #[error(transparent)]
    Store(#[from] StoreError),
}

pub(crate) fn checksum(rows: &[u8]) -> u32 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, rows) as u32
}

/// Consecutive rows.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Rows {
    pub encoded: Bytes,
    /// These are the last rows.
    pub last: bool,
}

/// Reads the rows of a view that follow the key `after`. Stops when their encoded size reaches `size_target` bytes.
/// Blocks on disk I/O.
///
/// # Errors
/// When the view can't be read.
pub(crate) fn read_rows(view: &GroupView, after: &[u8], size_target: usize) -> Result<Rows, KvError> {
    let mut encoded = BytesMut::new();
    let mut last = true;
    let start = if after.is_empty() { Vec::new() } else { [after, &[0]].concat() };
    view.scan_from(&start, &mut |key, value| {
        if encoded.len() >= size_target {
            last = false;
            return Step::Stop;
        }
        encoded.reserve(ROW_HEADER_LENGTH + key.len() + value.len());
        encoded.put_u32_le(key.len() as u32);
        encoded.put_u32_le(value.len() as u32);
        encoded.put_slice(key);
        encoded.put_slice(value);
        Step::Next
    })?;
    Ok(Rows { encoded: encoded.freeze(), last })
}

/// Adds rows to an installation and returns the last key.
///
/// # Errors
/// `CutShort` if the last row is incomplete; that row is not added. `Store` when the store fails.
pub(crate) fn add_rows(installation: &mut Installation, rows: &Bytes) -> Result<Option<Bytes>, SnapshotError> {
    let mut rows = rows.clone();
    let mut last = None;
    while !rows.is_empty() {
        if rows.len() < ROW_HEADER_LENGTH {
            return Err(SnapshotError::CutShort);
        }
        let (key, value) = (rows.get_u32_le() as usize, rows.get_u32_le() as usize);
        if rows.len() < key + value {
            return Err(SnapshotError::CutShort);
        }
        let (key, value) = (rows.split_to(key), rows.split_to(value));
        installation.put(&key, &value)?;
        last = Some(key);
    }
    Ok(last)
}

/// Copies a view's rows into an installation of `store`, without a network transfer.
pub(crate) fn copy(view: &GroupView, store: &Store, group: GroupId) -> io::Result<Installation> {
    let mut installation = store.install(group).map_err(io_error)?;
    let rows = read_rows(view, &[], usize::MAX).map_err(io_error)?;
    add_rows(&mut installation, &rows.encoded).map_err(io_error)?;
    Ok(installation)
}

#[cfg(test)]
mod tests;
