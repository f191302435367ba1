//! Renaming an object without moving its bytes: the references to its chunks move from one partition to another.
//!
//! A chunk is a piece of an object's bytes, and belongs to one row. When that row is overwritten or deleted, it enters
//! the reclaim queue, and its chunks are later deleted ("reclaimed", see reclaim-after-all-members). The old and the
//! new key may be in different partitions, which commit separately. So the old partition prepares the move of the
//! chunks. The new partition takes the chunks. Once that step is committed, the rename has succeeded. The old partition
//! then ends the prepared move:
//!
//! ```text
//!   old partition                        new partition
//!   PrepareMove: a `PreparedRow`
//!   the version stays visible            TakeChunks: the object, and the decision "taken"
//!   EndMove: a tombstone directly above
//!   the version, and a mark that its
//!   chunks are elsewhere
//! ```
//!
//! At each moment at least one of the names shows the whole object; between the last two steps both do, as POSIX allows
//! for rename. During that time the old name no longer owns the bytes: they are deleted when the new name is deleted.
//! If the node that coordinates the rename fails, any other node can end the prepared move: `DecideMove` returns the
//! decision of the new partition. If there is no decision yet, the new partition decides "not taken", so that a late
//! `TakeChunks` is refused (`one-owner-after-a-move`, docs/rules.md).
//!
//! If the bytes can't stay in place, they are copied first, and the same three steps hand over the copy (`ClaimName`,
//! `TakeCopy`, `EndMove`). The old version then keeps its own chunks (see `derived`).
//!
//! Prepared moves and decisions exist only in the datacenter that renames. If that datacenter is lost, the other
//! datacenters complete its renames. For this purpose, the log entry of the new name lists the old names (see
//! `old_names`).
//!
//! Invariants:
//! - No chunk is reclaimed under the old key while it is prepared, or after it was taken.
//! - At any time, each chunk is in a row of one of the partitions, so that the background search for unreferenced bytes
//!   does not delete it.
//! - `EndMove` writes a mark (`MovedRow`). The mark stays as long as the old partition has a row of the renamed
//!   version, or can still receive such a row from another datacenter.

use meridian_replicator::OriginCursor;
use meridian_types::{BucketId, ObjectKey, PartitionId, Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::objects::chunks::ChunkRef;
use crate::objects::row::VersionMode;
use crate::partition::horizon;
use crate::record::{collect, decode, read, row, scan};

/// A version whose chunks another partition may take. This row exists only in the datacenter that performs the rename.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreparedRow {
    /// The stamp at which the version was prepared. It identifies the prepared move.
    pub reserved: Stamp,
    /// The new key. It is in the same bucket, unless `copy` names another one.
    pub to: ObjectKey,
    /// The position of the version in the replication log of the datacenter that wrote it.
    pub origin: OriginCursor,
    /// The chunks that the new key gets.
    pub chunks: Vec<ChunkRef>,
    /// Set if `chunks` are a copy of the version's bytes.
    pub copy: Option<PreparedCopy>,
}

/// The part of a prepared move that only a rename with a copy has (see the module `derived`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreparedCopy {
    /// The bucket of the new key.
    pub to_bucket: BucketId,
    /// The position and the mode of the delete that removes the old name.
    pub after: Stamp,
    pub mode: VersionMode,
}

/// A mark that a version was renamed, so that its chunks now belong to another key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedRow {
    /// The stamp of the log entry that ended the prepared move.
    pub moved: Stamp,
    pub chunks: Vec<ChunkRef>,
}

/// Whether a partition has taken the chunks that were offered to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DecisionRow {
    /// The stamp of the object under its new key. `None` means that the chunks were not taken, and can no longer be
    /// taken.
    pub taken: Option<Stamp>,
}

/// How long a decision is kept. The period begins when the partition's horizon passes the stamp of the prepared move.
/// The horizon is a time that keeps advancing; new rows may not refer to bytes that were written before it
/// (`partition::horizon`). The old key's partition needs the decision to end the prepared move. That partition can
/// therefore be unavailable for up to this period, and still end the prepared move afterwards.
const DECISIONS_KEPT_MS: u64 = 30 * 24 * 3_600_000;

row!(PreparedRow, PreparedRow);
row!(MovedRow, MovedRow);
row!(DecisionRow, DecisionRow);

/// Identifies a prepared move for the partition that may take it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveName {
    pub from: PartitionId,
    pub reserved: Stamp,
}

/// The decision about a prepared move, made by the partition of the new key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveDecision {
    /// The new key has taken the chunks. Contains the stamp of the write that took them.
    Taken(Stamp),
    /// The old key keeps the chunks. The new key can no longer take them.
    NotTaken,
    /// The prepared move is so old that its decision is no longer kept. The prepared move stays open, and none of its
    /// bytes are deleted.
    Forgotten,
}

impl From<DecisionRow> for MoveDecision {
    fn from(row: DecisionRow) -> Self {
        row.taken.map_or(Self::NotTaken, Self::Taken)
    }
}

/// A prepared move that has not ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreparedMove {
    pub bucket: BucketId,
    pub key: ObjectKey,
    /// The stamp of the version.
    pub version: Stamp,
    pub row: PreparedRow,
}

/// Up to `limit` prepared moves that have not ended, in the order of their keys.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn prepared_moves(kv: &dyn KvRead, limit: usize) -> Result<Vec<PreparedMove>, IndexError> {
    collect(kv, keys::PREPARED_MOVES, &keys::successor(keys::PREPARED_MOVES.to_vec()), limit, |row, value| {
        let (bucket, key, version) = keys::parse_moved(row).ok_or_else(|| IndexError::key(row))?;
        Ok(Some(PreparedMove { bucket, key, version, row: decode(row, value)? }))
    })
}

/// The prepared move of a version, if there is one.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn prepared(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    version: Stamp,
) -> Result<Option<PreparedRow>, IndexError> {
    read(kv, &keys::prepared(bucket, key, version))
}

/// Whether the chunks of a version are prepared, or belong to another key.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub(crate) fn is_elsewhere(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    version: Stamp,
) -> Result<bool, IndexError> {
    Ok(is_moved(kv, bucket, key, version)? || kv.get(&keys::prepared(bucket, key, version))?.is_some())
}

pub(crate) fn is_moved(kv: &dyn KvRead, bucket: BucketId, key: &ObjectKey, version: Stamp) -> Result<bool, IndexError> {
    Ok(kv.get(&keys::moved(bucket, key, version))?.is_some())
}

/// Whether a partition has any prepared move or mark.
pub(crate) fn has_moves(kv: &dyn KvRead) -> Result<bool, IndexError> {
    // In key order, the marks (`M`) directly follow the prepared moves (`L`), so one scan covers both.
    Ok(!collect(kv, keys::PREPARED_MOVES, &keys::successor(keys::MOVED.to_vec()), 1, |_, _| Ok(Some(())))?.is_empty())
}

/// The prepared or moved chunks of those versions of `key` that were written within `ms` milliseconds of `version`.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub(crate) fn chunks_elsewhere(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    version: Stamp,
    ms: u64,
) -> Result<Vec<ChunkRef>, IndexError> {
    let written_ms = version.timestamp.unix_ms();
    let at = |unix_ms| Stamp::new(Timestamp::from_unix_ms(unix_ms), version.datacenter);
    let (first, last) = (at(written_ms.saturating_sub(ms)), at(written_ms + ms + 1));
    let mut chunks = Vec::new();
    scan(kv, &keys::moved(bucket, key, first), &keys::moved(bucket, key, last), |row, value| {
        chunks.extend(decode::<MovedRow>(row, value)?.chunks);
        Ok(Step::Next)
    })?;
    scan(kv, &keys::prepared(bucket, key, first), &keys::prepared(bucket, key, last), |row, value| {
        chunks.extend(decode::<PreparedRow>(row, value)?.chunks);
        Ok(Step::Next)
    })?;
    Ok(chunks)
}

/// The marks and the decisions of old renames can be removed. These are the ends of the key ranges that contain them.
pub(crate) struct OldMoves {
    pub(crate) marks_end: Vec<u8>,
    pub(crate) decisions_end: Vec<u8>,
}

impl OldMoves {
    /// `settled` is a time up to which every datacenter has applied all writes, and all writes that were concurrent
    /// with them.
    ///
    /// # Errors
    /// `IndexError` when the store fails or a row is damaged.
    pub(crate) fn read(kv: &dyn KvRead, settled: Timestamp) -> Result<Self, IndexError> {
        let horizon = horizon(kv)?;
        // A mark must stay while its old version is in the reclaim queue. That version can't be replicated to this
        // datacenter again once `settled` has passed its stamp.
        let mut marks_through = horizon.min(settled);
        scan(kv, keys::RECLAIM, &keys::reclaim_behind(marks_through), |row, _| {
            let (superseding, ..) = keys::parse_reclaim(row).ok_or_else(|| IndexError::key(row))?;
            marks_through = Timestamp::from_raw(superseding.timestamp.raw().saturating_sub(1));
            Ok(Step::Stop)
        })?;
        let (marks_end, decisions_end) =
            (keys::moved_behind(marks_through), keys::decisions_behind(decisions_forgotten(horizon)));
        Ok(Self { marks_end, decisions_end })
    }

    /// Whether anything can be removed.
    ///
    /// # Errors
    /// `IndexError` when the store fails.
    pub(crate) fn are_there(&self, kv: &dyn KvRead) -> Result<bool, IndexError> {
        let mut found = false;
        for (start, end) in [(keys::MOVED_AT, &self.marks_end), (keys::DECISIONS, &self.decisions_end)] {
            kv.scan(start, end, &mut |_, _| {
                found = true;
                Step::Stop
            })?;
        }
        Ok(found)
    }
}

/// Decisions about prepared moves up to this time are not kept.
pub(crate) fn decisions_forgotten(horizon: Timestamp) -> Timestamp {
    Timestamp::from_unix_ms(horizon.unix_ms().saturating_sub(DECISIONS_KEPT_MS))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Row;
    use crate::testing::{chunk, key, origin_at, stamp};

    const GOLDEN: [&str; 4] = [
        "5b01ac0201016200070181068180c0c4e78a8d09a18695bb0800e90700818080804480808080e0f39f800500f631c0fa",
        "5c01ac02010181068180c0c4e78a8d09a18695bb0800e90700818080804480808080e0f39f8005a595af46",
        "5d0101ac02015f337758",
        "5d0100ffcecfc7",
    ];

    #[test]
    fn golden_bytes() {
        let chunks = vec![chunk(1, 1001)];
        let prepared = PreparedRow {
            reserved: stamp(300, 1),
            to: key("b"),
            origin: origin_at(7),
            chunks: chunks.clone(),
            copy: None,
        };
        let moved = MovedRow { moved: stamp(300, 1), chunks };
        let [taken, not_taken] = [Some(stamp(300, 1)), None].map(|taken| DecisionRow { taken });
        assert_eq!(PreparedRow::from_record(&prepared.to_record()).unwrap(), prepared);
        assert_eq!(MovedRow::from_record(&moved.to_record()).unwrap(), moved);
        assert_eq!(DecisionRow::from_record(&taken.to_record()).unwrap(), taken);
        let found =
            [prepared.to_record(), moved.to_record(), taken.to_record(), not_taken.to_record()].map(hex::encode);
        assert_eq!(found, GOLDEN);
        let copy = PreparedCopy { to_bucket: BucketId([1; 16]), after: stamp(200, 2), mode: VersionMode::Versioned };
        let prepared = PreparedRow { chunks: Vec::new(), copy: Some(copy), ..prepared };
        let record = prepared.to_record();
        assert_eq!(PreparedRow::from_record(&record).unwrap(), prepared);
        assert_eq!(
            hex::encode(&record[..record.len() - 4]),
            format!("5b01ac0201016200070001{}c8010201", "01".repeat(16))
        );
    }
}
