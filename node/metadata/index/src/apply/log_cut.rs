//! Removes entries of the replication logs early, although some member datacenter has not applied them yet. If such an
//! entry wrote a tombstone, the tombstone is tracked separately until every member has it.
//!
//! A log entry is *released* once every member has applied it. Its tombstone is then released too, which means that the
//! tombstone is deleted. The module `stable` finds such tombstones with a pass over the logs. That pass would miss a
//! tombstone without a log entry. There are two such cases: the entry was removed early, or the tombstone arrived when
//! the whole partition was copied from another datacenter. So these tombstones get a marker row, and the pass also
//! processes the markers. A member that still needed the removed entries must copy the partition instead. Because the
//! tombstones were kept, the copy contains every tombstone that this member has not applied (trim-the-released).
//!
//! Invariants: if an entry is removed before it is released, the same write set marks its tombstone; a command removes
//! a bounded number of entries.

use meridian_replicator::{Cursor, LogEntry, OriginCursor};
use meridian_types::{DatacenterId, EntryHash, LogPosition, Planted, Sequence, Stamp, Timestamp};

use crate::apply::Apply;
use crate::apply::machine::MachineError;
use crate::apply::stable::{self, removed_row};
use crate::error::IndexError;
use crate::keys;
use crate::kv::Step;
use crate::objects::row::{FALL_BACK_DATACENTER, VersionKind};
use crate::objects::versions;
use crate::partition::{self, LOG_HASH_LENGTH};
use crate::reclaim::ENTRIES_TRIMMED_MAX;
use crate::record::{Row, collect, scan};

/// Removes the entries of a log up to `through`, but never the newest entry of the log. Returns true if more
/// entries remain to be removed.
pub(super) fn cut_log(
    apply: &mut Apply<'_, '_>,
    origin: DatacenterId,
    through: OriginCursor,
) -> Result<bool, MachineError> {
    let last = if origin == apply.datacenter() {
        OriginCursor { incarnation: apply.state.head_incarnation, sequence: Sequence(apply.state.next.0 - 1) }
    } else {
        apply.state.cursors.get(origin)
    };
    // A position consists of an incarnation (which increases when the origin starts a new log) and a sequence
    // number. Compare the sequence numbers separately too, because they continue across incarnations.
    remove_entries(apply, origin, |at| at <= through && at.sequence <= through.sequence && at < last)
}

/// Removes the entries of a log, oldest first, until `is_due` returns false for one. Returns true if it stopped
/// early, at `ENTRIES_TRIMMED_MAX` entries.
pub(super) fn remove_entries(
    apply: &mut Apply<'_, '_>,
    origin: DatacenterId,
    is_due: impl Fn(OriginCursor) -> bool,
) -> Result<bool, MachineError> {
    let released = partition::stable_row(apply.view)?.released.get(origin);
    let (start, end) = partition::kept_log(apply.view, origin)?;
    let (mut removed, mut more, mut trimmed, mut tombstones) = (Vec::new(), false, None, Vec::new());
    scan(apply.view, &start, &end, |row, value| {
        let (incarnation, sequence) = keys::parse_log(row).ok_or_else(|| IndexError::key(row))?;
        let at = OriginCursor { incarnation, sequence };
        if !is_due(at) {
            return Ok(Step::Stop);
        }
        if removed.len() == ENTRIES_TRIMMED_MAX {
            more = true;
            return Ok(Step::Stop);
        }
        let (hash, encoded) = value.split_first_chunk::<LOG_HASH_LENGTH>().ok_or_else(|| IndexError::key(row))?;
        let entry = LogEntry::decode(encoded).map_err(|error| IndexError::row(row, error))?;
        if at > released {
            tombstones.extend(removed_row(&entry).map(|row| (entry.stamp, row)));
        }
        let position = LogPosition { origin, incarnation, sequence, hash: EntryHash(*hash) };
        trimmed = Some(Cursor { position, applied_through: entry.stamp.timestamp });
        removed.push(row.to_vec());
        Ok(Step::Next)
    })?;
    for (stamp, row) in tombstones {
        save_tombstone(apply, stamp, &row)?;
    }
    if let Some(cursor) = trimmed {
        apply.view.put(keys::log_trimmed(origin), cursor.to_record());
    }
    removed.into_iter().for_each(|row| apply.view.delete(row));
    Ok(more)
}

/// Marks a tombstone that no log entry refers to, so that it is still released later. Does nothing unless the
/// object's row has a tombstone with this stamp.
pub(super) fn save_tombstone(apply: &mut Apply<'_, '_>, stamp: Stamp, object_row: &[u8]) -> Result<(), MachineError> {
    let found = versions::position_and_version(apply.view, object_row.to_vec())?;
    let is_there = found.is_some_and(|(_, row)| row.stamp == stamp && row.kind == VersionKind::Tombstone);
    // A tombstone can replace a version that was lost with a datacenter. Such a tombstone has the timestamp of the
    // lost write, although it was logged later. So the timestamp does not show whether every member has the
    // tombstone. The tombstone therefore gets no marker, and is kept.
    let is_dated = stamp.datacenter.get() != FALL_BACK_DATACENTER;
    if is_there && is_dated && !Planted::CutTombstonesForgotten.is_enabled() {
        apply.view.put(keys::due_tombstone(stamp, object_row), Vec::new());
    }
    Ok(())
}

/// Releases up to `limit` marked tombstones that are stamped at or below `through`. Returns their number.
pub(super) fn release_saved_tombstones(
    apply: &mut Apply<'_, '_>,
    through: Timestamp,
    limit: usize,
) -> Result<usize, MachineError> {
    let end = keys::due_tombstones_behind(through);
    let due = collect(apply.view, keys::DUE_TOMBSTONES, &end, limit, |row, _| {
        let (stamp, object_row) = keys::parse_due_tombstone(row).ok_or_else(|| IndexError::key(row))?;
        Ok(Some((row.to_vec(), stamp, object_row.to_vec())))
    })?;
    let count = due.len();
    for (marker, stamp, object_row) in due {
        stable::release_version(apply, stamp, object_row)?;
        apply.view.delete(marker);
    }
    Ok(count)
}
