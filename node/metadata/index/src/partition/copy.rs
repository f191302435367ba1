//! The progress of a full copy of a partition from another datacenter. The progress is stored in one committed row, so
//! that a new leader or a restarted node can continue the copy.
//!
//! The copied rows are merged into the local rows (`apply::adopt`), so they do not have to come from a single view (a
//! snapshot of the source). A copy may read several views, one after the other. Each view contains the writes of each
//! replication log up to some position. At the end of the copy, the local cursor of each log (the position up to which
//! the log counts as applied) moves to the lowest position that any view had for that log. The rows of a later view may
//! already contain writes after that position. Those writes are applied again from the logs, which changes nothing
//! (absence-is-merged).
//!
//! Invariants: `CopyRow::after` only increases within a copy; every view that was read contains all writes up to the
//! positions in `CopyRow::logs`.

use bytes::Bytes;
use meridian_replicator::{Cursor, OriginCursor};
use meridian_types::{DatacenterId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::keys;
use crate::kv::KvRead;
use crate::partition::{cursors, entry_stamp_at, log_head};
use crate::record::{read, row};

/// Why a datacenter copies the state of another datacenter. Variants are stored by their index, so add new ones at the
/// end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CopyReason {
    /// The datacenter is new.
    Joining,
    /// All of its disks were lost.
    DisksLost,
    /// The other datacenters have removed log entries that this datacenter still needs. This datacenter continues to
    /// serve the data that it has.
    AwayTooLong,
}

impl CopyReason {
    /// Whether a partition serves requests while it is copied: true if its data is only stale, not incomplete.
    pub fn is_served_meanwhile(self) -> bool {
        self == CopyReason::AwayTooLong
    }

    /// The reason as a text for status output and error messages.
    pub fn text(self) -> &'static str {
        match self {
            CopyReason::Joining => "this datacenter is new",
            CopyReason::DisksLost => "the disks of this datacenter were lost",
            CopyReason::AwayTooLong => "this datacenter was away for longer than the logs of the others reach back",
        }
    }
}

/// The position at which the log of one datacenter (the log's origin) ends in a view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedLog {
    pub cursor: Cursor,
    /// The timestamp of the last entry, or zero if the log has no entries.
    pub last: Timestamp,
}

impl CopiedLog {
    pub fn origin(&self) -> DatacenterId {
        self.cursor.position.origin
    }

    pub(crate) fn at(&self) -> OriginCursor {
        OriginCursor::from(self.cursor.position)
    }
}

/// The phase of a partition's copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CopyPhase {
    /// Rows are being received and merged. The copy has not moved the cursors yet.
    Rows,
    /// The cursors have moved, and the logs deliver the writes that the copied rows do not contain.
    Logs,
    Done,
}

/// The copy of a partition, in progress or finished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyRow {
    pub reason: CopyReason,
    /// When the datacenter began this copy. The value is the same in all partitions, and is greater for each later
    /// copy.
    pub began: Timestamp,
    pub phase: CopyPhase,
    /// The last key that was merged; empty before the first part (batch of rows), and `COPY_END` after the last one.
    pub after: Bytes,
    /// For each origin, the log position that is covered by all views that were read so far.
    pub logs: Vec<CopiedLog>,
    /// The number of rows merged so far, and their total size in bytes.
    pub rows: u64,
    pub bytes: u64,
}

row!(CopyRow, CopyRow);

/// The position after the last part: above every key.
pub const COPY_END: &[u8] = &[u8::MAX];

impl CopyRow {
    pub fn new(reason: CopyReason, began: Timestamp) -> Self {
        let (phase, after, logs) = (CopyPhase::Rows, Bytes::new(), Vec::new());
        Self { reason, began, phase, after, logs, rows: 0, bytes: 0 }
    }

    pub fn is_done(&self) -> bool {
        self.phase == CopyPhase::Done
    }

    /// Whether the partition must not serve requests, because rows may still be missing.
    pub fn is_incomplete(&self) -> bool {
        self.phase != CopyPhase::Done && !self.reason.is_served_meanwhile()
    }

    /// Whether the partition must wait before it pulls the logs of other datacenters. The copied rows will already
    /// contain most of the writes in those logs.
    pub fn delays_logs(&self) -> bool {
        self.phase == CopyPhase::Rows && !self.reason.is_served_meanwhile()
    }

    /// Whether all rows are merged, so that the cursors may move.
    pub fn has_all_rows(&self) -> bool {
        self.after == COPY_END
    }
}

/// A row of another datacenter's partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedRow {
    pub key: Bytes,
    pub value: Bytes,
}

/// Rows of one view, in the order of their keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedPart {
    /// Identifies the copy that this part belongs to; see `CopyRow::began`.
    pub began: Timestamp,
    /// The key after which the part begins, and the last key that it covers.
    pub after: Bytes,
    pub through: Bytes,
    pub rows: Vec<CopiedRow>,
    /// The log positions that the view covers.
    pub logs: Vec<CopiedLog>,
}

impl CopiedPart {
    /// The greatest stamp in the view's logs. No row of the view has a greater stamp, because each row was written by a
    /// log entry. Each log also has a closed timestamp: a promise that all its future entries will have greater stamps.
    /// Closed timestamps say nothing about rows, so they are ignored here. Moreover, they advance even while a
    /// datacenter is idle. If the clock of that datacenter were ahead, its closed timestamps would move the clock of
    /// the copying datacenter forward.
    pub fn greatest(&self) -> Timestamp {
        self.logs.iter().map(|log| log.last).max().unwrap_or(Timestamp::ZERO)
    }

    /// Splits a part into consecutive parts of at most `rows_max` rows each.
    pub fn split(self, rows_max: usize) -> Vec<CopiedPart> {
        let Self { began, mut after, through, rows, logs } = self;
        let count = rows.len().div_ceil(rows_max).max(1);
        let mut rows = rows.into_iter();
        let piece = |index| {
            let rows: Vec<CopiedRow> = rows.by_ref().take(rows_max).collect();
            let last = rows.last().map(|row| row.key.clone()).filter(|_| index + 1 < count);
            let through = last.unwrap_or_else(|| through.clone());
            let after = std::mem::replace(&mut after, through.clone());
            CopiedPart { began, after, through, rows, logs: logs.clone() }
        };
        (0..count).map(piece).collect()
    }
}

/// The last copy of this partition, finished or not; `None` if it was never copied.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn copy_row(kv: &dyn KvRead) -> Result<Option<CopyRow>, IndexError> {
    read(kv, keys::COPY)
}

/// The position at which each log ends in a view. The result includes the log of the local datacenter, `own`.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn copied_logs(kv: &dyn KvRead, own: DatacenterId) -> Result<Vec<CopiedLog>, IndexError> {
    let head = log_head(kv, own)?;
    let own = Cursor { position: head.position, applied_through: head.closed };
    let cursors = cursors(kv)?.into_iter().filter(|cursor| cursor.position.origin != own.position.origin);
    let logs = cursors.chain([own]).map(|cursor| {
        let origin = cursor.position.origin;
        let last = entry_stamp_at(kv, origin, OriginCursor::from(cursor.position))?;
        Ok(CopiedLog { cursor, last: last.map_or(Timestamp::ZERO, |stamp| stamp.timestamp) })
    });
    logs.collect()
}

/// The log positions that are covered by both views. For each log that occurs in both views, this is the lower of the
/// two positions.
pub(crate) fn contained_in_both(first: &[CopiedLog], second: &[CopiedLog]) -> Vec<CopiedLog> {
    let lower = |one: &CopiedLog| {
        let other = second.iter().find(|other| other.origin() == one.origin())?;
        let rank = |log: &CopiedLog| (log.at(), log.cursor.applied_through);
        Some(if rank(other) < rank(one) { *other } else { *one })
    };
    first.iter().filter_map(lower).collect()
}

#[cfg(test)]
mod tests {
    use meridian_types::RecordKind;

    use super::*;
    use crate::full_copy::copied_rows;
    use crate::record::Row;
    use crate::testing::{Group, dc, delete, put, time};

    #[test]
    fn golden_bytes() {
        let row = CopyRow { after: Bytes::from_static(b"o"), ..CopyRow::new(CopyReason::DisksLost, time(300)) };
        let bytes = row.to_record();
        assert_eq!(bytes[..2], [RecordKind::CopyRow as u8, 1]);
        // The fields are: reason, began, phase, a key of one byte, no logs, 0 rows, 0 bytes.
        assert_eq!(hex::encode(&bytes[2..bytes.len() - 4]), "01ac0200016f000000");
        assert_eq!(CopyRow::from_record(&bytes).unwrap(), row);
    }

    #[test]
    fn parts_cover_all_rows_once_and_split_without_a_gap() {
        let mut group = Group::new(1);
        (0..20).for_each(|number| drop(group.propose(put(&format!("k{number:02}"), number))));
        (0..5).for_each(|number| drop(group.propose(delete(&format!("k{number:02}")))));
        let (all, end) = copied_rows(&group.kv, &[], usize::MAX).unwrap();
        assert_eq!((all.len(), &end[..]), (20 + 5 + 10, COPY_END), "current rows, superseded versions and changes");
        let (mut found, mut after) = (Vec::new(), Bytes::new());
        while after != COPY_END {
            let (rows, through) = copied_rows(&group.kv, &after, 400).unwrap();
            let part = CopiedPart {
                began: time(1),
                after: after.clone(),
                through: through.clone(),
                rows,
                logs: copied_logs(&group.kv, dc(1)).unwrap(),
            };
            for piece in part.split(1) {
                assert_eq!(piece.after, after);
                after = piece.through;
                found.extend(piece.rows);
            }
            assert_eq!(after, through);
        }
        assert_eq!(found, all);
    }

    #[test]
    fn two_views_contain_the_lower_position_of_each_log() {
        let (mut a, mut b) = (Group::new(1), Group::new(2));
        a.propose(put("x", 1));
        b.pull(&a);
        let early = copied_logs(&b.kv, dc(2)).unwrap();
        a.propose(put("y", 2));
        b.pull(&a);
        b.propose(put("z", 3));
        let late = copied_logs(&b.kv, dc(2)).unwrap();
        let both = contained_in_both(&late, &early);
        assert_eq!(both, contained_in_both(&early, &late));
        assert_eq!(both, early);
    }
}
