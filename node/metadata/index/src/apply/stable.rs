//! Releases rows. To release a row means to delete it if it is a tombstone, and otherwise to remove its cursors. The
//! cursors record how far the writing datacenter had applied the logs of the others, and serve to detect concurrent
//! writes. Tombstones and cursors are needed only until every datacenter has applied the write that created them
//! (reclaim-after-all-members, concurrency-without-clocks). The stable times (`StableTimes`) say up to which timestamp
//! all datacenters have all writes.
//!
//! The replication logs determine which rows are due for release. Each datacenter that writes (an origin) has its own
//! log. Log entries are in timestamp order, so one pass over each log finds every row once, and writes need no extra
//! bookkeeping. The rows of overwritten or deleted versions need no such pass, because these rows are already sorted by
//! timestamp. `reclaimable_after` reads them up to `StableTimes::data`. The bytes of all writes up to that time have
//! been replicated. This module removes no bytes and no log entries: `reclaim` does.
//!
//! Invariants: nothing is released above the committed stable times; a row that was changed again is released only by
//! the entry of its latest change; one command releases a bounded number of rows.

use meridian_replicator::{LogEntry, StableTimes};
use meridian_types::{BucketId, BucketName, DatacenterId, ObjectKey, Planted, Stamp, Timestamp};

use crate::apply::machine::MachineError;
use crate::apply::{Apply, log_cut, moves};
use crate::buckets::names;
use crate::error::IndexError;
use crate::ids::VersionId;
use crate::kv::{KvRead, Step};
use crate::log::mutations::Mutation;
use crate::objects::row::{ObjectVersion, VersionKind, VersionMode};
use crate::objects::versions;
use crate::partition::copy::{self, CopyPhase, copy_row};
use crate::partition::{self, LOG_HASH_LENGTH, StableRow, stable_row, state, unreleased};
use crate::record::{Row, collect, scan};
use crate::renames::moves::OldMoves;
use crate::tables::remotes;
use crate::{history, keys};

/// The maximum number of log entries that one command processes.
pub const RELEASES_IN_COMMAND_MAX: usize = 512;

/// A log entry whose row can now be released.
struct Due {
    entry: meridian_replicator::OriginCursor,
    stamp: Stamp,
    target: Target,
}

enum Target {
    /// The null version's row.
    Null {
        bucket: BucketId,
        key: ObjectKey,
    },
    /// A version with its own id that was removed permanently.
    Version {
        bucket: BucketId,
        key: ObjectKey,
        version: Stamp,
    },
    /// A tombstone that has the timestamp of the removed version, and is therefore older than its log entry. Such a
    /// tombstone is written, for example, for a version whose bytes were lost with a datacenter, or for the old key of
    /// a renamed object.
    Lost {
        bucket: BucketId,
        key: ObjectKey,
        stamp: Stamp,
    },
    Bucket(BucketName),
    Nothing,
}

/// Records the stable times and releases the rows that are stamped up to them. Returns true if more rows may be
/// due.
///
/// A partition releases nothing while it merges rows that it copies from another datacenter. A copied row may be
/// older than a local tombstone, and without that tombstone the deleted key would reappear (absence-is-merged).
pub(super) fn stable(apply: &mut Apply<'_, '_>, times: StableTimes) -> Result<bool, MachineError> {
    let copy = copy::copy_row(apply.view)?;
    if copy.is_some_and(|copy| copy.phase == CopyPhase::Rows) {
        return Ok(false);
    }
    let before = partition::stable_row(apply.view)?;
    let mut row = StableRow { times: before.times.max(times), released: before.released.clone() };
    let through = if Planted::TombstoneDroppedEarly.is_enabled() {
        apply.state.closed
    } else {
        row.times.settled // reclaim-after-all-members: only rows that all members have seen
    };
    let others: Vec<DatacenterId> = apply.state.cursors.iter().map(|(origin, _)| origin).collect();
    let mut room = RELEASES_IN_COMMAND_MAX;
    for origin in others.into_iter().chain([apply.datacenter()]) {
        for due in due(apply, origin, &row, through, room)? {
            release(apply, due.stamp, due.target)?;
            row.released.advance(origin, due.entry);
            room -= 1;
        }
    }
    room -= log_cut::release_saved_tombstones(apply, through, room)?;
    room -= moves::forget_moves(apply, through, room)?;
    room -= apply.forget_lists(through, room)?;
    if row != before {
        apply.view.put(keys::STABLE.to_vec(), row.to_record());
    }
    Ok(room == 0)
}

/// Up to `limit` entries of an origin's log that are stamped at or below `through` and not released yet.
fn due(
    apply: &Apply<'_, '_>,
    origin: DatacenterId,
    row: &StableRow,
    through: Timestamp,
    limit: usize,
) -> Result<Vec<Due>, MachineError> {
    let mut found = Vec::new();
    let (start, end) = partition::unreleased(row, origin);
    scan(apply.view, &start, &end, |key, value| {
        if found.len() == limit {
            return Ok(Step::Stop);
        }
        let encoded = value.get(LOG_HASH_LENGTH..).ok_or_else(|| IndexError::key(key))?;
        let entry = LogEntry::decode(encoded).map_err(|error| IndexError::row(key, error))?;
        if entry.stamp.timestamp > through {
            return Ok(Step::Stop);
        }
        found.push(Due { entry: entry.cursor(), stamp: entry.stamp, target: target(&entry) });
        Ok(Step::Next)
    })?;
    Ok(found)
}

/// Releases the row that an entry wrote, unless the row has changed since.
fn release(apply: &mut Apply<'_, '_>, stamp: Stamp, target: Target) -> Result<(), MachineError> {
    match target {
        Target::Null { bucket, key } => release_version(apply, stamp, keys::object_null(bucket, &key)),
        Target::Version { bucket, key, version } => {
            release_version(apply, stamp, keys::object_version(bucket, &key, version))
        }
        Target::Lost { bucket, key, stamp } => release_version(apply, stamp, keys::object_null(bucket, &key)),
        Target::Bucket(name) => release_bucket(apply, stamp, &name),
        Target::Nothing => Ok(()),
    }
}

/// Releases the version in an object's row, if the row still has this stamp.
pub(super) fn release_version(apply: &mut Apply<'_, '_>, stamp: Stamp, row_key: Vec<u8>) -> Result<(), MachineError> {
    let found = match versions::position_and_version(apply.view, row_key) {
        // Skip a damaged row. A comparison with another datacenter will replace it.
        Err(IndexError::Row { .. }) => None,
        found => found?,
    };
    let Some((row_key, mut version)) = found else { return Ok(()) };
    if version.stamp != stamp {
        return Ok(());
    }
    if version.is_removal_during_import() {
        // Keep the tombstone. Without it, the import would restore a version that a client removed (import-yields).
        return Ok(());
    }
    if version.kind == VersionKind::Tombstone {
        apply.view.delete(row_key);
        apply.state.tombstones = apply.state.tombstones.saturating_sub(1);
    } else if !version.cursors.is_empty() && !may_meet_locks(apply, &row_key, &version)? {
        version.cursors = Default::default();
        apply.view.put(row_key, version.encode());
    }
    Ok(())
}

/// Whether the row may be compared with a locked version that it has replaced. Only its cursors show that it has
/// seen the lock.
fn may_meet_locks(apply: &Apply<'_, '_>, row_key: &[u8], version: &ObjectVersion) -> Result<bool, MachineError> {
    match keys::parse_bucket(row_key).filter(|_| version.version == VersionId::Null) {
        Some(bucket) if apply.state.versioned_buckets > 0 => {
            Ok(apply.view.get(&keys::guarded_nulls(bucket))?.is_some())
        }
        _ => Ok(false),
    }
}

/// Removes the cursors from a bucket's row. The row itself is never removed (bucket-id-from-name).
fn release_bucket(apply: &mut Apply<'_, '_>, stamp: Stamp, name: &BucketName) -> Result<(), MachineError> {
    if let Some(mut stored) = names::stored_bucket(apply.view, name)?
        && stored.row.updated == stamp
        && !stored.cursors.is_empty()
    {
        stored.cursors = Default::default();
        apply.view.put(keys::bucket(name), stored.to_record());
    }
    Ok(())
}

/// The key of the row in which an entry may have written a tombstone. The caller must check whether the row is a
/// tombstone.
pub(super) fn removed_row(entry: &LogEntry) -> Option<Vec<u8>> {
    match target(entry) {
        Target::Null { bucket, key } => Some(keys::object_null(bucket, &key)),
        Target::Version { bucket, key, version } => Some(keys::object_version(bucket, &key, version)),
        Target::Lost { .. } | Target::Bucket(_) | Target::Nothing => None,
    }
}

fn target(entry: &LogEntry) -> Target {
    if entry.cursors.is_empty() && Mutation::is_lasting(&entry.mutation) {
        // There is nothing to release: the entry's row is permanent and has no cursors.
        return Target::Nothing;
    }
    // A log only contains entries whose mutations could be decoded when they were applied.
    match Mutation::decode(&entry.mutation) {
        Ok(
            Mutation::Object { bucket, key, mode: VersionMode::Null | VersionMode::Suspended, .. }
            | Mutation::Imported { bucket, key, mode: VersionMode::Null | VersionMode::Suspended, .. }
            | Mutation::Copied { bucket, key, mode: VersionMode::Null | VersionMode::Suspended, .. }
            | Mutation::Renamed { bucket, key, .. },
        ) => Target::Null { bucket, key },
        Ok(
            Mutation::Removed { bucket, key, version }
            | Mutation::Imported { bucket, key, mode: VersionMode::At(version), kind: VersionKind::Tombstone, .. },
        ) => Target::Version { bucket, key, version },
        Ok(Mutation::Bucket(row)) => Target::Bucket(row.name),
        Ok(Mutation::Annotated { bucket, key, row }) if row.kind == VersionKind::Tombstone => {
            Target::Lost { bucket, key, stamp: row.stamp }
        }
        Ok(Mutation::Moved { bucket, key, row, .. }) => Target::Lost { bucket, key, stamp: row.stamp },
        Ok(Mutation::Derived { bucket, key, row, .. })
            if row.version == VersionId::Null && row.restored_at().is_some() =>
        {
            Target::Null { bucket, key }
        }
        // The tombstone of a rename with a copy is released with its mark. It must stay until the bytes of the copy are
        // everywhere, because the rename may have to be undone.
        Ok(Mutation::Derived { bucket, key, row, mark, .. })
            if row.version == VersionId::Null && (mark.is_none() || row.kind != VersionKind::Tombstone) =>
        {
            Target::Lost { bucket, key, stamp: row.stamp }
        }
        // Nothing is released for a version with its own id. Its row is kept, and later annotations, such as tags, are
        // merged into that row.
        Ok(
            Mutation::Object { mode: VersionMode::Versioned | VersionMode::At(_), .. }
            | Mutation::Imported { mode: VersionMode::Versioned | VersionMode::At(_), .. }
            | Mutation::Copied { mode: VersionMode::Versioned | VersionMode::At(_), .. }
            | Mutation::Derived { .. }
            | Mutation::Stranded { .. }
            | Mutation::Annotated { .. }
            | Mutation::HandedOver { .. }
            | Mutation::Table(_)
            | Mutation::Holds(_),
        )
        | Err(_) => Target::Nothing,
    }
}

/// Whether `Command::Stable(times)` would do more in this partition than store the new stable times. The caller uses
/// this to avoid committing a command that has no work to do. The check reads the first unreleased entry of each log
/// and the next row of the reclaim queue, which holds overwritten and deleted versions.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn is_stable_due(kv: &dyn KvRead, own: DatacenterId, times: StableTimes) -> Result<bool, IndexError> {
    if copy_row(kv)?.is_some_and(|copy| copy.phase == CopyPhase::Rows) {
        // `Command::Stable` releases nothing while a full copy is receiving rows.
        return Ok(false);
    }
    let (row, state) = (stable_row(kv)?, state(kv)?);
    for origin in state.cursors.iter().map(|(origin, _)| origin).chain([own]) {
        let (start, end) = unreleased(&row, origin);
        let next = collect(kv, &start, &end, 1, |key, value| {
            let encoded = value.get(LOG_HASH_LENGTH..).ok_or_else(|| IndexError::key(key))?;
            LogEntry::decode(encoded).map(Some).map_err(|error| IndexError::row(key, error))
        })?;
        if next.first().is_some_and(|entry| entry.stamp.timestamp <= times.settled) {
            return Ok(true);
        }
    }
    let guessed = history::history_state(kv)?.guessed;
    if row.times.meta < guessed && guessed <= times.meta {
        return Ok(true);
    }
    let saved = (keys::DUE_TOMBSTONES, keys::due_tombstones_behind(times.settled));
    if !collect(kv, saved.0, &saved.1, 1, |_, _| Ok(Some(())))?.is_empty() {
        return Ok(true);
    }
    if OldMoves::read(kv, times.settled)?.are_there(kv)? || remotes::is_added_in(kv, row.times.meta, times.meta) {
        return Ok(true);
    }
    let (start, end) = (keys::reclaim_behind(row.times.data), keys::reclaim_behind(times.data));
    Ok(start < end && !collect(kv, &start, &end, 1, |_, _| Ok(Some(())))?.is_empty())
}
