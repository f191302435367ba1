//! Sends a raft group's state to a member that is too far behind to catch up from the log.
//!
//! The sender reads from a point-in-time view of the store, so the group keeps running. The state is sent in parts of
//! up to 4 MiB, each with its own deadline and checksum; each part begins after the last key that the member has
//! received (see the module `copies`). The member stores the received rows in an `Installation`, separately from its
//! current state. When the last part has arrived, these rows replace the current state.
//!
//! If another leader continues with its own checkpoint, the member keeps the rows that it has. It sends a hash for each
//! short run of them (a *digest*), and the leader sends only the runs that differ.
//!
//! ```text
//! meta    record GroupSnapshot v1: vote, last applied log id, membership, number of states, last split
//! rows    one after another: key length u32 LE | value length u32 LE | key (see `states`) | value
//! ```
//!
//! Invariants: a part holds only whole rows, and omits no row of the range that it covers, except in its `kept`
//! ranges.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use meridian_index::kv::{KvError, Step};
use meridian_store::{GroupId, Store, StoreError};
use meridian_types::{RecordError, RecordKind, decode_record, encode_record};
use serde::{Deserialize, Serialize};

use crate::storage::copies::Checkpoint;
use crate::storage::record::{AppliedMembership, Extent, LogIdRecord, VoteRecord, io_error};
use crate::storage::states::{StatesInstallation, StatesView};
use crate::storage::types::{LogId, SnapshotMeta, Vote};

const ROW_HEADER_LENGTH: usize = 8;
/// A digest covers so many rows, or fewer if they exceed `RUN_SIZE`. Shorter runs are more often unchanged.
const RUN_ROWS: usize = 32;
const RUN_SIZE: usize = 64 << 10;
/// The digests of one reply end at this size, or when they cover `DIGESTED_SIZE_MAX` bytes of rows.
const DIGESTS_SIZE_MAX: usize = 64 << 10;
const DIGESTED_SIZE_MAX: usize = 8 << 20;
/// The most keys of outdated rows that are held in memory.
const REMOVED_AT_ONCE_MAX: usize = if cfg!(test) { 50 } else { 10_000 };

/// A snapshot on this node: either one to send, or one that was received.
pub(crate) enum SnapshotData {
    Held(Checkpoint),
    /// With the extent of the sender.
    Received(StatesInstallation, Extent),
}

/// The metadata of the snapshot. Every part carries it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotHead {
    vote: VoteRecord,
    last: Option<LogIdRecord>,
    membership: AppliedMembership,
    states: u32,
    split: Option<LogIdRecord>,
}

impl SnapshotHead {
    pub(crate) fn new(vote: &Vote, meta: &SnapshotMeta, extent: &Extent) -> Self {
        let last = meta.last_log_id.as_ref().map(LogIdRecord::from);
        let (states, split) = (extent.states, extent.split.as_ref().map(LogIdRecord::from));
        Self { vote: vote.into(), last, membership: (&meta.last_membership).into(), states, split }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        encode_record(RecordKind::GroupSnapshot, self)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        decode_record(RecordKind::GroupSnapshot, bytes)
    }

    pub(crate) fn into_parts(self) -> (Vote, SnapshotMeta, Extent) {
        let extent = Extent { split: self.split.map(LogId::from), ..Extent::of(self.states.max(1)) };
        let last_log_id = self.last.map(LogId::from);
        (self.vote.into(), SnapshotMeta { last_log_id, last_membership: self.membership.into() }, extent)
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotError {
    #[error("a part of a copy ends within a row")]
    CutShort,
    #[error("checksum mismatch in a part of a copy")]
    Checksum,
    #[error("a later leader is sending its copy")]
    Deposed,
    #[error(transparent)]
    Store(#[from] StoreError),
}

pub(crate) fn checksum(rows: &[u8], kept: &[u8]) -> u32 {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
    digest.update(rows);
    digest.update(kept);
    digest.finalize() as u32
}

/// The content of a part.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Rows {
    pub encoded: Bytes,
    /// See `StatePart::kept`.
    pub kept: Bytes,
    /// These are the last rows.
    pub last: bool,
}

fn put_row(encoded: &mut BytesMut, key: &[u8], value: &[u8]) {
    encoded.reserve(ROW_HEADER_LENGTH + key.len() + value.len());
    encoded.put_u32_le(key.len() as u32);
    encoded.put_u32_le(value.len() as u32);
    encoded.put_slice(key);
    encoded.put_slice(value);
}

/// # Errors
/// `CutShort` if the last row is incomplete.
pub(crate) fn decode_rows(mut encoded: Bytes) -> Result<Vec<(Bytes, Bytes)>, SnapshotError> {
    let mut rows = Vec::new();
    while !encoded.is_empty() {
        if encoded.len() < ROW_HEADER_LENGTH {
            return Err(SnapshotError::CutShort);
        }
        let (key, value) = (encoded.get_u32_le() as usize, encoded.get_u32_le() as usize);
        if encoded.len() < key + value {
            return Err(SnapshotError::CutShort);
        }
        rows.push((encoded.split_to(key), encoded.split_to(value)));
    }
    Ok(rows)
}

/// The first key above `after`. An empty `after` is the start.
fn above(after: &[u8]) -> Vec<u8> {
    if after.is_empty() { Vec::new() } else { [after, &[0]].concat() }
}

/// The id of the checkpoint is random, so that clients can't prepare rows with equal hashes.
fn run_hash(checkpoint: u64, encoded: &[u8]) -> [u8; 16] {
    xxhash_rust::xxh3::xxh3_128_with_seed(encoded, checkpoint).to_le_bytes()
}

/// Reads the rows of a checkpoint that follow the key `after`, without the runs that have the receiver's `digests`.
/// Stops when their encoded size reaches `size_target` bytes, or with the last digest. Blocks on disk I/O.
///
/// # Errors
/// When the view can't be read.
pub(crate) fn read_rows(
    (view, checkpoint): (&StatesView, u64),
    after: &[u8],
    digests: &[(Bytes, Bytes)],
    size_target: usize,
) -> Result<Rows, KvError> {
    let (mut encoded, mut kept, mut last) = (BytesMut::new(), BytesMut::new(), true);
    // The current run begins after the key `run_after`, and at the offset `run_start` of `encoded`.
    let (mut runs, mut run_after, mut run_start) = (digests.iter().peekable(), after, 0);
    view.scan_from(&above(after), &mut |key, value| {
        while let Some((run_last, hash)) = runs.next_if(|(run_last, _)| &run_last[..] < key) {
            if hash[..] == run_hash(checkpoint, &encoded[run_start..]) {
                encoded.truncate(run_start);
                put_row(&mut kept, run_after, run_last);
            }
            (run_after, run_start) = (run_last, encoded.len());
        }
        let has_ended = !digests.is_empty() && runs.peek().is_none() && !(encoded.is_empty() && kept.is_empty());
        if has_ended || encoded.len() >= size_target {
            last = false;
            return Step::Stop;
        }
        put_row(&mut encoded, key, value);
        Step::Next
    })?;
    Ok(Rows { encoded: encoded.freeze(), kept: kept.freeze(), last })
}

/// The digests of the rows of an installation that follow the key `after`. Blocks on disk I/O.
///
/// # Errors
/// When the store fails.
pub(crate) fn digests(
    installation: &mut StatesInstallation,
    checkpoint: u64,
    after: &[u8],
) -> Result<Bytes, StoreError> {
    let (mut digests, mut run, mut rows, mut size) = (BytesMut::new(), BytesMut::new(), 0, 0);
    installation.scan_from(&above(after), &mut |key, value| {
        put_row(&mut run, key, value);
        rows += 1;
        if rows == RUN_ROWS || run.len() >= RUN_SIZE {
            put_row(&mut digests, key, &run_hash(checkpoint, &run));
            (rows, size) = (0, size + run.len());
            run.clear();
        }
        if digests.len() < DIGESTS_SIZE_MAX && size < DIGESTED_SIZE_MAX { Step::Next } else { Step::Stop }
    })?;
    Ok(digests.freeze())
}

/// Adds the content of a part that begins after the key `after`, and returns the last key that it covers. With
/// `has_older`, the installation may have rows of another checkpoint there, which are removed unless they are kept.
///
/// # Errors
/// `CutShort` if the last row is incomplete; nothing is added then. `Store` when the store fails.
pub(crate) fn add_rows(
    installation: &mut StatesInstallation,
    after: &Bytes,
    part: &Rows,
    has_older: bool,
) -> Result<Bytes, SnapshotError> {
    let (rows, kept) = (decode_rows(part.encoded.clone())?, decode_rows(part.kept.clone())?);
    let ends = rows.last().map(|(key, _)| key).into_iter().chain(kept.last().map(|(_, last)| last));
    let through = ends.max().unwrap_or(after).clone();
    if has_older {
        let (mut kept, mut start) = (kept.iter().peekable(), Some(above(after)));
        while let Some(from) = start.take() {
            let mut older = Vec::new();
            installation.scan_from(&from, &mut |key, _| {
                while kept.next_if(|(_, last)| &last[..] < key).is_some() {}
                match kept.peek() {
                    _ if key > &through[..] && !part.last => return Step::Stop,
                    Some((after, last)) if key > &after[..] => return Step::Seek(above(last)),
                    _ if older.len() == REMOVED_AT_ONCE_MAX => start = Some(key.to_vec()),
                    _ => older.push(key.to_vec()),
                }
                if start.is_some() { Step::Stop } else { Step::Next }
            })?;
            older.iter().try_for_each(|key| installation.write(key, None))?;
        }
    }
    rows.iter().try_for_each(|(key, value)| installation.write(key, Some(value)))?;
    Ok(through)
}

/// Copies a view's rows into an installation of `store`, without a network transfer.
pub(crate) fn copy(
    view: &StatesView,
    store: &Store,
    (group, states): (GroupId, u32),
) -> io::Result<StatesInstallation> {
    let mut installation = StatesInstallation::begin(store, group, states).map_err(io_error)?;
    let rows = read_rows((view, 0), &[], &[], usize::MAX).map_err(io_error)?;
    add_rows(&mut installation, &Bytes::new(), &rows, false).map_err(io_error)?;
    Ok(installation)
}

#[cfg(test)]
mod tests;
