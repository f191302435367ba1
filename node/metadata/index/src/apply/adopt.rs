//! Merges the rows of another datacenter into the local rows (absence-is-merged). A datacenter needs such a full copy
//! if it is new or has lost its disks. It also needs a full copy after a long disconnection, if the log entries that it
//! missed have been removed.
//!
//! Each row is merged with the local row, as if its log entry had arrived. An empty partition therefore receives all
//! rows, and a partition that accepted writes while it was disconnected keeps those writes. Merging a row twice is
//! harmless. A replication cursor records how far the log of another datacenter has been applied here. The cursors do
//! not move until all rows are merged. Then each cursor moves to the position up to which the copied rows contain the
//! writes of its log. Log replication continues from there.
//!
//! Invariants:
//! - A part (one batch of copied rows) is merged completely or not at all, and only after the previous part.
//! - A cursor never moves back.
//! - The stored log of a datacenter has no gap. Before the cursor of a log jumps forward, the stored entries of that
//!   log are removed.

use bytes::Bytes;
use meridian_replicator::{Cursor, OriginCursor};
use meridian_types::{BucketId, ObjectKey, Planted, Sequence, Stamp, Timestamp};

use crate::apply::machine::MachineError;
use crate::apply::supersede::history::CopiedHistory;
use crate::apply::{Apply, buckets, fall_backs, holds, log_cut, moves, write_freezes};
use crate::buckets::row::StoredBucket;
use crate::buckets::write_freezes::WriteFreezeRow;
use crate::command::Response;
use crate::conflicts::ConflictRow;
use crate::full_copy::copied_prefixes;
use crate::holds::row::HoldRow;
use crate::ids::VersionId;
use crate::kv::KvRead;
use crate::objects::merge::{Merge, merge};
use crate::objects::row::{ObjectVersion, VersionKind};
use crate::objects::versions;
use crate::partition::copy::{
    CopiedLog, CopiedPart, CopiedRow, CopyPhase, CopyReason, CopyRow, contained_in_both, copy_row,
};
use crate::reclaim::ReclaimRow;
use crate::record::{Row, read};
use crate::renames::moves::MovedRow;
use crate::renames::old_names::{RenameRow, are_valid};
use crate::{TableRow, keys, partition};

/// A row of another datacenter, decoded.
enum Copied {
    Version {
        bucket: BucketId,
        key: ObjectKey,
        row: Box<ObjectVersion>,
    },
    Superseded {
        bucket: BucketId,
        key: ObjectKey,
        superseding: Stamp,
        row: Box<ObjectVersion>,
    },
    Conflict {
        bucket: BucketId,
        key: String,
        row: ConflictRow,
    },
    WriteFreeze {
        bucket: BucketId,
        row: WriteFreezeRow,
    },
    Mandate {
        bucket: BucketId,
        row: crate::Mandate,
    },
    Moved {
        bucket: BucketId,
        key: ObjectKey,
        version: Stamp,
        row: MovedRow,
    },
    Rename {
        stamp: Stamp,
        row: RenameRow,
    },
    History(CopiedHistory),
    Bucket(Box<StoredBucket>),
    /// Maps the id of a bucket to its name. The row stays after the bucket is deleted, even if the name is used again.
    BucketName(Bytes),
    Hold(Box<HoldRow>),
    Table(TableRow),
}

impl Copied {
    /// When the row was last written. Later local writes must get a greater timestamp. Returns zero for the kinds of
    /// rows to which this requirement does not apply.
    fn stamped(&self) -> Timestamp {
        match self {
            Self::Version { row, .. } => row.stamp.timestamp,
            Self::Bucket(stored) => stored.row.updated.timestamp,
            Self::Table(row) => row.updated().timestamp,
            Self::Hold(row) => row.updated.timestamp,
            Self::Mandate { row, .. } => row.given.timestamp,
            Self::Superseded { .. }
            | Self::Conflict { .. }
            | Self::WriteFreeze { .. }
            | Self::Moved { .. }
            | Self::Rename { .. }
            | Self::History(_)
            | Self::BucketName(_) => Timestamp::ZERO,
        }
    }
}

pub(super) fn start_copy(
    apply: &mut Apply<'_, '_>,
    reason: CopyReason,
    began: Timestamp,
    again: bool,
) -> Result<Response, MachineError> {
    let known = copy_row(apply.view)?;
    let row = match known {
        // An unfinished copy continues if the new command has the same `reason`. The `reason` does not matter if
        // the partition is incomplete, that is, if it serves no requests because rows may be missing.
        Some(row) if !again && !row.is_done() && (row.reason == reason || row.is_incomplete()) => row,
        Some(row) if row.began >= began => row,
        _ => {
            let row = CopyRow::new(reason, began);
            if row.is_incomplete() && apply.state.next == Sequence::ZERO.next() {
                // The closed timestamp is a promise that no later entry of this datacenter's log is stamped at or
                // below it. This datacenter is about to restore the entries of its own log, and they may be older
                // than a promise that it has made since it restarted. So withdraw the promise.
                apply.state.closed = Timestamp::ZERO;
            }
            apply.view.put(keys::COPY.to_vec(), row.to_record());
            row
        }
    };
    apply.state.is_incomplete = row.is_incomplete();
    Ok(Response::Copy { row: Some(Box::new(row)), refusal: None })
}

pub(super) fn adopt(apply: &mut Apply<'_, '_>, part: CopiedPart) -> Result<Response, MachineError> {
    let response = |row: Option<CopyRow>, refusal| Ok(Response::Copy { row: row.map(Box::new), refusal });
    let Some(mut copy) = copy_row(apply.view)? else { return response(None, None) };
    if copy.phase != CopyPhase::Rows || copy.began != part.began || copy.after != part.after {
        return response(Some(copy), None);
    }
    let copied: Result<Vec<Copied>, String> = part.rows.iter().map(|row| copied(apply, row)).collect();
    let copied = match copied {
        Ok(copied) if part.through > part.after => copied,
        Ok(_) => return response(Some(copy), Some("the part ends before it begins".to_owned())),
        Err(reason) => return response(Some(copy), Some(reason)),
    };
    // stamps-only-rise: a later local write must get a greater stamp than every row that can be read here.
    apply.state.greatest = apply.state.greatest.max(part.greatest());
    copied.into_iter().try_for_each(|row| merge_copied(apply, row))?;
    apply.change_history(|_| ())?;
    copy.rows += part.rows.len() as u64;
    copy.bytes += part.rows.iter().map(|row| (row.key.len() + row.value.len()) as u64).sum::<u64>();
    copy.logs = if copy.after.is_empty() { part.logs } else { contained_in_both(&copy.logs, &part.logs) };
    copy.after = part.through;
    apply.view.put(keys::COPY.to_vec(), copy.to_record());
    response(Some(copy), None)
}

pub(super) fn end_copy_phase(
    apply: &mut Apply<'_, '_>,
    began: Timestamp,
    phase: CopyPhase,
) -> Result<Response, MachineError> {
    let Some(mut copy) = copy_row(apply.view)? else { return Ok(Response::Copy { row: None, refusal: None }) };
    if copy.began == began && copy.phase == phase {
        match phase {
            CopyPhase::Rows => {
                let may_end = copy.has_all_rows() || Planted::CursorBeforeCopiedRows.is_enabled();
                if may_end && take_logs(apply, &copy)? {
                    copy.phase = CopyPhase::Logs;
                }
            }
            CopyPhase::Logs => (copy.phase, copy.logs) = (CopyPhase::Done, Vec::new()),
            CopyPhase::Done => {}
        }
        apply.state.is_incomplete = copy.is_incomplete();
        apply.view.put(keys::COPY.to_vec(), copy.to_record());
    }
    Ok(Response::Copy { row: Some(Box::new(copy)), refusal: None })
}

/// Moves the cursors to the log positions that the copied rows cover. A log's older entries are removed first, in
/// batches. Returns false if some of them remain.
fn take_logs(apply: &mut Apply<'_, '_>, copy: &CopyRow) -> Result<bool, MachineError> {
    for log in &copy.logs {
        let (origin, to) = (log.origin(), log.at());
        if origin == apply.datacenter() {
            if copy.is_incomplete() && !take_head(apply, log)? {
                return Ok(false);
            }
            continue;
        }
        let known = partition::cursor(apply.view, origin)?;
        if to <= OriginCursor::from(known.position) {
            continue;
        }
        if log_cut::remove_entries(apply, origin, |_| true)? {
            return Ok(false);
        }
        let applied_through = known.applied_through.max(log.cursor.applied_through);
        apply.view.put(keys::cursor(origin), Cursor { applied_through, ..log.cursor }.to_record());
        begin_log_behind(apply, log);
        apply.state.cursors.advance(origin, to);
    }
    Ok(true)
}

/// Moves the head of this datacenter's own log to the last entry that other datacenters have. This is needed after
/// this datacenter has lost its disks. Nothing was written to the log since the loss, because an incomplete
/// partition refuses writes.
fn take_head(apply: &mut Apply<'_, '_>, log: &CopiedLog) -> Result<bool, MachineError> {
    let Cursor { position, applied_through } = log.cursor;
    if position.sequence < apply.state.next {
        return Ok(true);
    }
    if log_cut::remove_entries(apply, log.origin(), |_| true)? {
        return Ok(false);
    }
    begin_log_behind(apply, log);
    apply.state.next = position.sequence.next();
    (apply.state.head, apply.state.head_incarnation) = (position.hash, position.incarnation);
    apply.state.incarnation = apply.state.incarnation.max(position.incarnation);
    apply.close(applied_through);
    Ok(true)
}

fn begin_log_behind(apply: &mut Apply<'_, '_>, log: &CopiedLog) {
    let last = Cursor { applied_through: log.last, ..log.cursor };
    apply.view.put(keys::log_trimmed(log.origin()), last.to_record());
}

/// Decodes a row, and checks that it is valid for this raft group. The row comes from another datacenter, so it is
/// not trusted.
fn copied(apply: &Apply<'_, '_>, row: &CopiedRow) -> Result<Copied, String> {
    let CopiedRow { key: row_key, value } = row;
    let misplaced = || format!("an invalid row with the key {}", hex::encode(&row_key[..row_key.len().min(40)]));
    let prefix = row_key.get(..1).ok_or_else(misplaced)?;
    if !copied_prefixes(apply.machine.partition.is_catalog()).any(|known| known == prefix) {
        return Err(format!("{} does not belong to partition {}", misplaced(), apply.machine.partition));
    }
    match prefix {
        keys::OBJECTS | keys::TOMBSTONES => {
            let object_row = keys::object_of_tombstone(row_key);
            let (bucket, key) = keys::parse_object_name(&object_row).ok_or_else(misplaced)?;
            let row: ObjectVersion = decoded(value)?;
            let is_there = keys::object_row(bucket, &key, row.version) == object_row;
            is_there.then(|| Copied::Version { bucket, key, row: Box::new(row) }).ok_or_else(misplaced)
        }
        keys::RECLAIM => {
            let (superseding, bucket, key) = keys::parse_reclaim(row_key).ok_or_else(misplaced)?;
            match decoded(value)? {
                ReclaimRow::Version(row) => {
                    let is_there = keys::reclaim_version(superseding, bucket, &key, row.stamp) == row_key[..];
                    let copied = Copied::Superseded { bucket, key, superseding, row: Box::new(row) };
                    is_there.then_some(copied).ok_or_else(misplaced)
                }
                ReclaimRow::Part { .. } => Err("parts of uploads can't be copied".to_owned()),
            }
        }
        keys::CHANGES | keys::RETIRED => {
            CopiedHistory::parse(row_key, value).map(Copied::History).ok_or_else(misplaced)
        }
        keys::CONFLICTS => {
            let (bucket, key) = keys::parse_conflict(row_key).ok_or_else(misplaced)?;
            Ok(Copied::Conflict { bucket, key, row: decoded(value)? })
        }
        keys::WRITE_FREEZES => {
            let bucket = keys::parse_bucket_row(row_key).ok_or_else(misplaced)?;
            Ok(Copied::WriteFreeze { bucket, row: decoded(value)? })
        }
        keys::MANDATES => {
            let bucket = keys::parse_bucket_row(row_key).ok_or_else(misplaced)?;
            Ok(Copied::Mandate { bucket, row: decoded(value)? })
        }
        keys::MOVED => {
            let (bucket, key, version) = keys::parse_moved(row_key).ok_or_else(misplaced)?;
            Ok(Copied::Moved { bucket, key, version, row: decoded(value)? })
        }
        keys::RENAMES => {
            let (stamp, row): (_, RenameRow) = (keys::parse_rename(row_key).ok_or_else(misplaced)?, decoded(value)?);
            are_valid(&row.old_names, stamp).then_some(Copied::Rename { stamp, row }).ok_or_else(misplaced)
        }
        keys::BUCKETS => {
            let stored: StoredBucket = decoded(value)?;
            let is_there = keys::bucket(&stored.row.name) == row_key[..];
            (stored.row.is_valid() && is_there).then(|| Copied::Bucket(Box::new(stored))).ok_or_else(misplaced)
        }
        keys::BUCKET_NAMES => {
            keys::parse_bucket_name(row_key).map(|_| Copied::BucketName(row_key.clone())).ok_or_else(misplaced)
        }
        keys::HOLDS => {
            let row: HoldRow = decoded(value)?;
            row.is_valid().then(|| Copied::Hold(Box::new(row))).ok_or_else(misplaced)
        }
        _ => {
            let row = TableRow::decode(row_key, value).map_err(|error| error.to_string())?;
            row.is_valid().then_some(Copied::Table(row)).ok_or_else(misplaced)
        }
    }
}

/// Gives the local copies of a version the annotations that it had when it was superseded at the source. Their log
/// entries may never arrive, and a lock can bring the version back. `row_key` is its key in the reclaim queue.
fn join_superseded(
    apply: &mut Apply<'_, '_>,
    bucket: BucketId,
    key: &ObjectKey,
    row_key: &[u8],
    copied: &ObjectVersion,
) -> Result<(), MachineError> {
    if copied.body().is_none_or(|body| body.annotations.is_none()) {
        return Ok(());
    }
    if let Some(live) = versions::version_row(apply.view, bucket, key, copied.version)?
        && let Merge::Joined(joined) = merge(Some(&live), copied)
    {
        apply.place(bucket, key, *joined, Some(live))?;
    }
    if let Some(ReclaimRow::Version(mut queued)) = read(apply.view, row_key)?
        && let Merge::Joined(_) = merge(Some(&queued), copied)
        && let VersionKind::Object(body) = &mut queued.kind
        && let Some(new) = copied.body().and_then(|body| body.annotations.as_deref())
    {
        body.annotations.get_or_insert_default().join(new);
        body.adopt_sealed_key();
        apply.view.put(row_key.to_vec(), ReclaimRow::Version(queued).to_record());
    }
    Ok(())
}

fn merge_copied(apply: &mut Apply<'_, '_>, copied: Copied) -> Result<(), MachineError> {
    // `adopt` has raised the greatest known timestamp according to the logs of the source datacenter. But the
    // source may itself be merging a copy, and then it has rows that are not in its logs yet. So take the row's own
    // timestamp into account too.
    apply.state.greatest = apply.state.greatest.max(copied.stamped());
    match copied {
        Copied::Version { bucket, key, row } => {
            let (stamp, version, is_tombstone) = (row.stamp, row.version, row.kind == VersionKind::Tombstone);
            if is_tombstone && Planted::CopyWithoutTombstones.is_enabled() {
                return Ok(());
            }
            let existing = versions::version_row(apply.view, bucket, &key, version)?;
            let is_locked_null = version == VersionId::Null && row.has_guards();
            fall_backs::place_whole(apply, bucket, &key, *row, existing)?;
            if is_locked_null {
                // The copy does not show whether this version has outlived a rename.
                apply.mark_shared_chunks(bucket);
            }
            if is_tombstone {
                log_cut::save_tombstone(apply, stamp, &keys::object_row(bucket, &key, version))?;
            }
            Ok(())
        }
        Copied::Superseded { bucket, key, superseding, row } => {
            // The row is a superseded (overwritten or deleted) version whose space is not reclaimed yet. The
            // stable-data time is the time up to which all datacenters have every write, including the bytes. If
            // the superseding write is stamped at or below that time, the version is already in the local reclaim
            // queue, or was already reclaimed here. In that case, skip the row.
            let is_due = superseding.timestamp > partition::stable(apply.view)?.data;
            let row_key = keys::reclaim_version(superseding, bucket, &key, row.stamp);
            apply.mark_guarded(bucket, &row)?;
            join_superseded(apply, bucket, &key, &row_key, &row)?;
            apply.merge_copied_list((bucket, &key), &row)?;
            if !is_due || apply.view.get(&row_key)?.is_some() {
                return Ok(());
            }
            // The stored row may not have seen its lock, so it competes as its log entry would.
            if row.version == VersionId::Null
                && row.has_guards()
                && let Some(live) = versions::version_row(apply.view, bucket, &key, row.version)?
            {
                return apply.place(bucket, &key, *row, Some(live));
            }
            apply.view.put(row_key, ReclaimRow::Version(*row).to_record());
            Ok(())
        }
        Copied::History(row) => apply.merge_copied_history(row),
        // The source has found it, and asks for the review.
        Copied::Conflict { bucket, key, row } => apply.store_conflict(bucket, &key, &row, Timestamp::ZERO).map(drop),
        Copied::Moved { bucket, key, version, row } => {
            moves::put_moved(apply, bucket, &key, version, &row);
            Ok(())
        }
        Copied::Rename { stamp, row } => {
            apply.view.put(keys::rename(stamp), row.to_record());
            Ok(())
        }
        Copied::WriteFreeze { bucket, row } => write_freezes::merge_write_freeze(apply, bucket, &row),
        Copied::Mandate { bucket, row } => super::deciders::place_mandate(apply, bucket, &row),
        Copied::Bucket(stored) => buckets::place_bucket(apply, *stored),
        Copied::BucketName(row_key) => {
            apply.view.put(row_key.to_vec(), Vec::new());
            Ok(())
        }
        Copied::Table(row) => Ok(row.place(apply.view)?),
        Copied::Hold(row) => holds::place_hold(apply, *row),
    }
}

fn decoded<R: Row>(value: &[u8]) -> Result<R, String> {
    R::from_record(value).map_err(|error| error.to_string())
}
