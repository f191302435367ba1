//! A pulled batch of log entries, and the check that a batch must pass before the cursor advances (rollback-detected,
//! entry-never-skipped). The cursor is the position up to which this datacenter has applied the log of another
//! datacenter.
//!
//! The same check runs twice. It first runs before a batch is proposed to raft. If the batch is invalid at that point,
//! the replication stream is stopped (*held*). The check runs again in the partition's `apply`, which ignores a late or
//! duplicate batch. This module applies nothing and does not interpret mutations.
//!
//! Invariants: no entry is skipped; a checked batch moves the cursor past all entries of the batch at once; the
//! result depends on the cursor and the batch alone, so the check may run inside a state machine.

use bytes::Bytes;
use meridian_types::{
    DatacenterId, EntryHash, FeatureLevel, Incarnation, LogPosition, RecordError, Sequence, Timestamp, limits,
};
use serde::{Deserialize, Serialize};

use crate::{Cursor, LogEntry, LogHead, OriginCursor};

/// The largest total size of the entries in one batch, unless it has only one. At the first feature level, that one may
/// be no larger either.
const BATCH_SIZE_ACCEPTED_MAX: usize = limits::LOG_BATCH_SIZE_MAX + limits::MUTATION_SIZE_MAX + (1 << 16);

/// Entries from the log that one datacenter (the origin) has written for one partition. They were pulled from `source`,
/// which is either the origin or a relay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The datacenter that sent the batch. The origin is `after.origin`.
    pub source: DatacenterId,
    /// The cursor that the first entry follows.
    pub after: LogPosition,
    /// Encoded `LogEntry` records, in log order. Empty when only `closed` has advanced.
    pub entries: Vec<Bytes>,
    /// Every entry stamped at or below this timestamp is in `entries` or earlier in the log. If the batch reaches the
    /// head of the log, this is the log's *closed timestamp*: the origin has promised that no future entry gets a stamp
    /// at or below it. If the batch ends before the head, this is the timestamp of the batch's last entry (see
    /// `Batch::new`).
    pub closed: Timestamp,
}

/// A batch that is known to follow its cursor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckedBatch {
    /// For each entry: the decoded entry, the hash of the log up to and including the entry, and the encoded entry.
    pub entries: Vec<(LogEntry, EntryHash, Bytes)>,
    /// The cursor once all entries are applied.
    pub cursor: Cursor,
}

/// Why a batch may not be applied at a cursor.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// The batch does not start at cursor + 1 (entry-never-skipped): it is late, a duplicate, or beyond a gap. `apply`
    /// ignores it.
    #[error("batch follows {found} of origin {origin}, but the cursor is at {expected}")]
    NotNext { origin: DatacenterId, expected: OriginCursor, found: OriginCursor },
    #[error("batch of origin {found} for the log of origin {expected}")]
    WrongOrigin { expected: DatacenterId, found: DatacenterId },
    #[error("history differs: {expected:?} here and {found:?} there at sequence {sequence} of origin {origin}")]
    HashMismatch { origin: DatacenterId, sequence: Sequence, expected: EntryHash, found: EntryHash },
    #[error("entry {sequence} of origin {origin}: {error}")]
    BadEntry {
        origin: DatacenterId,
        sequence: Sequence,
        #[source]
        error: RecordError,
    },
    #[error("entry {expected} of origin {origin} is numbered {found}")]
    Gap { origin: DatacenterId, expected: Sequence, found: Sequence },
    #[error("entry {sequence} of origin {origin} carries a stamp of origin {found}")]
    WrongStampOrigin { origin: DatacenterId, sequence: Sequence, found: DatacenterId },
    #[error("entry {sequence} of origin {origin} has incarnation {found}, below the previous incarnation {before}")]
    IncarnationBack { origin: DatacenterId, sequence: Sequence, before: Incarnation, found: Incarnation },
    #[error("entry {sequence} of origin {origin} is stamped {found}, not above {applied_through}")]
    StampNotAbove { origin: DatacenterId, sequence: Sequence, applied_through: Timestamp, found: Timestamp },
    #[error("batch of {entries} entries and {bytes} bytes from origin {origin} exceeds the batch limit")]
    TooLarge { origin: DatacenterId, entries: usize, bytes: usize },
}

impl BatchError {
    /// Whether the only error is that the batch is not the next one, so that `apply` ignores it (entry-never-skipped).
    /// Any other error means that the source's log can't be applied.
    pub fn is_not_next(&self) -> bool {
        matches!(self, Self::NotNext { .. })
    }
}

impl Batch {
    /// Creates a batch for a peer whose cursor is `after`. `entries` are the entries that follow this cursor, and
    /// `head` is the end of the log. `entries` and `head` must be read from the same snapshot. If the entries reach the
    /// head, `closed` is the head's closed timestamp. Otherwise it is the timestamp of the last entry.
    ///
    /// # Errors
    /// The last entry does not decode: this log is damaged.
    pub fn new(
        source: DatacenterId,
        after: LogPosition,
        entries: Vec<Bytes>,
        head: &LogHead,
    ) -> Result<Self, RecordError> {
        let last = after.sequence.0.saturating_add(entries.len() as u64);
        let closed = match entries.last() {
            _ if last == head.position.sequence.0 => head.closed,
            Some(entry) => LogEntry::decode(entry)?.stamp.timestamp,
            None => Timestamp::ZERO,
        };
        Ok(Self { source, after, entries, closed })
    }

    /// The total size of all entries.
    pub fn size_bytes(&self) -> usize {
        self.entries.iter().map(Bytes::len).sum()
    }

    /// The level that all replicas of the receiving partition need. One of a lower level would reject the batch, while
    /// the others apply it.
    pub fn feature_level(&self) -> FeatureLevel {
        if self.size_bytes() > BATCH_SIZE_ACCEPTED_MAX { FeatureLevel(2) } else { FeatureLevel::FIRST }
    }
}

/// Checks that `batch` follows `cursor` exactly. The batch must start at the cursor's origin, position and hash. Its
/// sequence numbers must have no gaps, and its incarnations must never decrease. Each stamp must be above the previous
/// stamp and above the cursor's `applied_through`.
///
/// # Errors
/// The first check that fails. `BatchError::is_not_next` distinguishes a late batch from a bad one.
pub fn check_batch(cursor: &Cursor, batch: &Batch) -> Result<CheckedBatch, BatchError> {
    check_start(&cursor.position, &batch.after)?;
    check_size(batch)?;
    let mut entries = Vec::with_capacity(batch.entries.len());
    let mut reached = *cursor;
    for encoded in &batch.entries {
        let entry = follow(&reached, encoded)?;
        reached.position = entry.position_after(reached.position.hash, encoded);
        reached.applied_through = entry.stamp.timestamp;
        entries.push((entry, reached.position.hash, encoded.clone()));
    }
    reached.applied_through = reached.applied_through.max(batch.closed);
    Ok(CheckedBatch { entries, cursor: reached })
}

/// Checks that the batch starts directly after the cursor (entry-never-skipped). If the sequence number is
/// the same but the hash differs, the batch belongs to a different history (rollback-detected).
fn check_start(cursor: &LogPosition, after: &LogPosition) -> Result<(), BatchError> {
    let origin = cursor.origin;
    if after.origin != origin {
        return Err(BatchError::WrongOrigin { expected: origin, found: after.origin });
    }
    if (after.incarnation, after.sequence) != (cursor.incarnation, cursor.sequence) {
        return Err(BatchError::NotNext {
            origin,
            expected: OriginCursor::from(*cursor),
            found: OriginCursor::from(*after),
        });
    }
    if after.hash != cursor.hash {
        let (sequence, expected, found) = (cursor.sequence, cursor.hash, after.hash);
        return Err(BatchError::HashMismatch { origin, sequence, expected, found });
    }
    Ok(())
}

fn check_size(batch: &Batch) -> Result<(), BatchError> {
    let (entries, bytes) = (batch.entries.len(), batch.size_bytes());
    let bytes_max = if entries == 1 { limits::LOG_ENTRY_SIZE_MAX } else { BATCH_SIZE_ACCEPTED_MAX };
    if entries > limits::LOG_BATCH_ENTRIES_MAX || bytes > bytes_max {
        return Err(BatchError::TooLarge { origin: batch.after.origin, entries, bytes });
    }
    Ok(())
}

/// Decodes `encoded` and checks that it is the entry that follows `reached`.
fn follow(reached: &Cursor, encoded: &[u8]) -> Result<LogEntry, BatchError> {
    let LogPosition { origin, incarnation, sequence, .. } = reached.position;
    let expected = sequence.next();
    let entry =
        LogEntry::decode(encoded).map_err(|error| BatchError::BadEntry { origin, sequence: expected, error })?;
    if entry.stamp.datacenter != origin {
        return Err(BatchError::WrongStampOrigin { origin, sequence: expected, found: entry.stamp.datacenter });
    }
    if entry.sequence != expected {
        return Err(BatchError::Gap { origin, expected, found: entry.sequence });
    }
    if entry.incarnation < incarnation {
        let (before, found) = (incarnation, entry.incarnation);
        return Err(BatchError::IncarnationBack { origin, sequence: expected, before, found });
    }
    if entry.stamp.timestamp <= reached.applied_through {
        let (applied_through, found) = (reached.applied_through, entry.stamp.timestamp);
        return Err(BatchError::StampNotAbove { origin, sequence: expected, applied_through, found });
    }
    Ok(entry)
}

#[cfg(test)]
mod tests;
