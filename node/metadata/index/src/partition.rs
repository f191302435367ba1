//! The state of a partition, and of its logs. A partition stores one log for each *origin*, the datacenter that wrote
//! its entries. A *cursor* is the position up to which the log of an origin has been applied here.

pub(crate) mod copy;

use bytes::Bytes;
use meridian_replicator::{Cursor, CursorVector, LogEntry, LogHead, OriginCursor, StableTimes};
use meridian_types::encoding::AtLevel;
use meridian_types::{DatacenterId, EntryHash, Incarnation, LogPosition, PartitionId, Sequence, Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::record::{collect, decode, read, row, scan};
use crate::usage::Usage;

/// The stable times that this partition has committed, and how far each log has been released. An entry is released
/// when every member datacenter has applied it. If the entry created a tombstone, that tombstone can then be removed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StableRow {
    pub times: StableTimes,
    /// The last released entry of each datacenter's log, including the local one.
    pub released: CursorVector,
}

row!(StableRow, StableRow);

/// A partition's own state: one row, rewritten by each apply that changes anything.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionState {
    /// The highest feature level that a command has carried.
    pub level: AtLevel,
    /// The greatest timestamp that this partition has applied, whether from a local mutation, from a mutation of
    /// another datacenter, or from an advance of `closed`. A new local mutation must be stamped above it
    /// (stamps-only-rise).
    pub greatest: Timestamp,
    /// The closed timestamp: this datacenter will stamp no later entry at or below this value.
    pub closed: Timestamp,
    /// The incarnation of this datacenter's log: a number that increases when the datacenter begins a new log
    /// (rollback-detected).
    pub incarnation: Incarnation,
    /// The sequence of the next local entry.
    pub next: Sequence,
    /// The incarnation and hash of the last local entry. That entry has the sequence `next - 1`.
    pub head_incarnation: Incarnation,
    pub head: EntryHash,
    /// How far the other datacenters' logs are applied here. Each local mutation records these positions
    /// (concurrency-without-clocks).
    pub cursors: CursorVector,
    /// Number of request outcomes remembered so far. The outcomes are kept in a ring buffer, and this number determines
    /// its next slot (retry-under-request-id).
    pub requests: u64,
    /// Number of completed uploads remembered so far. They have their own ring buffer, and this number determines its
    /// next slot (upload-has-one-datacenter).
    pub completions: u64,
    /// Number of conflict rows.
    pub conflicts: u64,
    /// Number of rows with write freezes or homes. If the number is 0, `apply` does not have to look for such rows.
    pub write_freezes: u32,
    /// Number of buckets that hold versions in this partition. If the number is 0, `apply` does not have to look for
    /// such buckets.
    pub versioned_buckets: u32,
    /// Number of tombstones that the partition stores.
    pub tombstones: u64,
    /// The partition is being copied from another datacenter and is missing rows. With this flag, `apply` does not have
    /// to read the `CopyRow` each time.
    pub is_incomplete: bool,
    /// What all buckets store together.
    pub usage: Usage,
}

impl Default for PartitionState {
    /// The state of a partition that has applied nothing.
    fn default() -> Self {
        Self {
            level: AtLevel::default(),
            greatest: Timestamp::ZERO,
            closed: Timestamp::ZERO,
            incarnation: Incarnation(0),
            next: Sequence(1),
            head_incarnation: Incarnation(0),
            head: EntryHash::START,
            cursors: CursorVector::default(),
            requests: 0,
            completions: 0,
            conflicts: 0,
            write_freezes: 0,
            versioned_buckets: 0,
            tombstones: 0,
            is_incomplete: false,
            usage: Usage::default(),
        }
    }
}

row!(PartitionState, PartitionState);

/// Returns the partition's horizon. New rows may refer only to needles that are stamped after this time
/// (horizon-before-sweep).
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn horizon(kv: &dyn KvRead) -> Result<Timestamp, IndexError> {
    let Some(row) = kv.get(keys::HORIZON)? else { return Ok(Timestamp::ZERO) };
    let raw: [u8; 8] = row[..].try_into().map_err(|_| IndexError::key(keys::HORIZON))?;
    Ok(Timestamp::from_raw(u64::from_be_bytes(raw)))
}

/// The length of the hash that precedes the entry in a log row. The hashes are chained: each one also covers the
/// earlier entries.
pub(crate) const LOG_HASH_LENGTH: usize = 16;

/// The partition's own state; the default when it has applied nothing.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn state(kv: &dyn KvRead) -> Result<PartitionState, IndexError> {
    Ok(read(kv, keys::STATE)?.unwrap_or_default())
}

/// The end of this datacenter's own log of the partition.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn log_head(kv: &dyn KvRead, own: DatacenterId) -> Result<LogHead, IndexError> {
    let state = state(kv)?;
    let sequence = Sequence(state.next.0 - 1);
    let position = LogPosition { origin: own, incarnation: state.head_incarnation, sequence, hash: state.head };
    Ok(LogHead { position, closed: state.closed })
}

/// The sequence number of the oldest entry that is kept in an origin's log. For an empty log, returns the number that
/// its next entry will have. Trimming never removes the last entry, so a log is empty only if it never had entries, or
/// if no entry has arrived since a full copy, in which all rows of the partition are copied from another datacenter.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn oldest_kept(kv: &dyn KvRead, origin: DatacenterId) -> Result<Sequence, IndexError> {
    let (start, end) = kept_log(kv, origin)?;
    let first = collect(kv, &start, &end, 1, |row, _| {
        keys::parse_log_sequence(row).ok_or_else(|| IndexError::key(row)).map(Some)
    })?;
    match first.first() {
        Some(first) => Ok(*first),
        None => Ok(trimmed(kv, origin)?.map_or(Sequence::ZERO, |last| last.position.sequence).next()),
    }
}

/// The last entry that was trimmed from an origin's log.
pub(crate) fn trimmed(kv: &dyn KvRead, origin: DatacenterId) -> Result<Option<Cursor>, IndexError> {
    read(kv, &keys::log_trimmed(origin))
}

/// The key range `[start, end)` of the entries that are kept in an origin's log. The range starts after the last
/// trimmed entry, so that a scan does not have to skip over deleted rows.
pub(crate) fn kept_log(kv: &dyn KvRead, origin: DatacenterId) -> Result<(Vec<u8>, Vec<u8>), IndexError> {
    let (start, end) = keys::log_of(origin);
    let trimmed = trimmed(kv, origin)?.map(|Cursor { position, .. }| position);
    let kept = trimmed.map(|last| keys::log(origin, last.incarnation, last.sequence.next()));
    Ok((kept.unwrap_or(start), end))
}

/// Returns encoded `LogEntry` records of an origin. An origin begins a new incarnation whenever it starts a new log.
/// Reading starts at sequence number `from` of `incarnation`, and continues into later incarnations. The result has at
/// most `entries_max` entries and `bytes_max` bytes, but the first entry is returned even if it is larger.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn log_entries(
    kv: &dyn KvRead,
    origin: DatacenterId,
    incarnation: Incarnation,
    from: Sequence,
    entries_max: usize,
    bytes_max: usize,
) -> Result<Vec<Bytes>, IndexError> {
    let (start, end) = (keys::log(origin, incarnation, from), keys::log_of(origin).1);
    let (mut found, mut bytes) = (Vec::new(), 0);
    scan(kv, &start, &end, |row, value| {
        let entry = value.get(LOG_HASH_LENGTH..).ok_or_else(|| IndexError::key(row))?;
        bytes += entry.len();
        if found.len() == entries_max || (bytes > bytes_max && !found.is_empty()) {
            return Ok(Step::Stop);
        }
        found.push(Bytes::copy_from_slice(entry));
        Ok(Step::Next)
    })?;
    Ok(found)
}

/// The stamp of the entry at a position of an origin's log; `None` when this log has no entry there. A log always keeps
/// its last entry, so the entry at the origin's cursor can be looked up. Stamps ascend within a log, so that entry has
/// the greatest stamp that was applied from the origin.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn entry_stamp_at(kv: &dyn KvRead, origin: DatacenterId, at: OriginCursor) -> Result<Option<Stamp>, IndexError> {
    let row = keys::log(origin, at.incarnation, at.sequence);
    let Some(value) = kv.get(&row)? else {
        // After a full copy, the entry at the cursor is not stored. Its timestamp is in the `trimmed` record.
        let last = trimmed(kv, origin)?.filter(|last| OriginCursor::from(last.position) == at);
        return Ok(last.map(|last| Stamp::new(last.applied_through, origin)));
    };
    let entry = value.get(LOG_HASH_LENGTH..).ok_or_else(|| IndexError::key(&row))?;
    LogEntry::decode(entry).map(|entry| Some(entry.stamp)).map_err(|error| IndexError::row(&row, error))
}

/// The chained hash of the entry at a position of an origin's log; `None` when this log has no entry there. At the
/// position before the first entry, the hash is `EntryHash::START`.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn entry_hash_at(
    kv: &dyn KvRead,
    origin: DatacenterId,
    incarnation: Incarnation,
    sequence: Sequence,
) -> Result<Option<EntryHash>, IndexError> {
    if sequence == Sequence::ZERO {
        return Ok(Some(EntryHash::START));
    }
    let row = keys::log(origin, incarnation, sequence);
    let Some(value) = kv.get(&row)? else {
        // A cursor may be at the last trimmed entry.
        let last = trimmed(kv, origin)?.map(|cursor| cursor.position);
        let last = last.filter(|last| (last.incarnation, last.sequence) == (incarnation, sequence));
        return Ok(last.map(|last| last.hash));
    };
    let hash = value.first_chunk::<LOG_HASH_LENGTH>().ok_or_else(|| IndexError::key(&row))?;
    Ok(Some(EntryHash(*hash)))
}

/// The position up to which an origin's log is applied here.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn cursor(kv: &dyn KvRead, origin: DatacenterId) -> Result<Cursor, IndexError> {
    Ok(read(kv, &keys::cursor(origin))?.unwrap_or_else(|| Cursor::start(origin)))
}

/// The cursors of all origins from which anything was applied, by datacenter.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn cursors(kv: &dyn KvRead) -> Result<Vec<Cursor>, IndexError> {
    let end = keys::successor(keys::CURSORS.to_vec());
    collect(kv, keys::CURSORS, &end, usize::MAX, |row, value| decode(row, value).map(Some))
}

pub(crate) fn stable_row(kv: &dyn KvRead) -> Result<StableRow, IndexError> {
    Ok(read(kv, keys::STABLE)?.unwrap_or_default())
}

/// The stable times last committed in this partition. A stable time is a timestamp up to which every datacenter has all
/// writes.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn stable(kv: &dyn KvRead) -> Result<StableTimes, IndexError> {
    Ok(stable_row(kv)?.times)
}

/// The key range `[start, end)` of the entries of an origin's log that are not released yet. An entry is released after
/// every datacenter has applied it. The entry can then be removed, and so can a tombstone that it wrote.
pub(crate) fn unreleased(row: &StableRow, origin: DatacenterId) -> (Vec<u8>, Vec<u8>) {
    let released = row.released.get(origin);
    (keys::log(origin, released.incarnation, released.sequence.next()), keys::log_of(origin).1)
}

/// Among the applied entries of an origin's log, finds the last one that is stamped at or below `watermark`, and
/// returns its sequence number. Stamps increase with sequence numbers (stamps-only-rise), so a binary search finds the
/// entry. Entries that were already trimmed from the log count as below the watermark.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn whole_through(view: &dyn KvRead, applied: &LogPosition, watermark: Timestamp) -> Result<Sequence, IndexError> {
    let is_whole = |sequence: u64| -> Result<bool, IndexError> {
        let from = Sequence(sequence);
        let entries = log_entries(view, applied.origin, applied.incarnation, from, 1, usize::MAX)?;
        let entry = entries.first().and_then(|entry| LogEntry::decode(entry).ok());
        Ok(entry.is_some_and(|entry| entry.sequence.0 <= sequence && entry.stamp.timestamp <= watermark))
    };
    let last = applied.sequence.0;
    if last == 0 || is_whole(last)? {
        return Ok(applied.sequence);
    }
    // Loop invariant: the entries up to `whole` are at or below the watermark, and entry `missing` is not.
    let (mut whole, mut missing) = (oldest_kept(view, applied.origin)?.0.saturating_sub(1), last);
    while whole + 1 < missing {
        let middle = whole + (missing - whole) / 2;
        if is_whole(middle)? {
            whole = middle;
        } else {
            missing = middle;
        }
    }
    Ok(Sequence(whole))
}

row!(Cursor, Cursor);

/// The state machine of one partition of the object index in one datacenter. If `partition` is `PartitionId::CATALOG`,
/// it is the state machine of the catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexMachine {
    pub datacenter: DatacenterId,
    pub partition: PartitionId,
}
