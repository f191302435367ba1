//! Applies the steps of a rename that moves no bytes. The module `renames::moves` describes the protocol. The
//! partition of the old key prepares the move of the object's chunks (the stored pieces of its bytes) to the partition
//! of the new key. That partition takes them. The prepared move then ends with the removal of the old name.
//!
//! Invariants: the partition that takes the chunks decides the outcome, exactly once. The old name is removed by a
//! tombstone whose stamp sorts directly after the stamp of the moved version. So in each datacenter, every later write
//! of the old key wins against the tombstone.

use meridian_replicator::OriginCursor;
use meridian_types::{BucketId, DatacenterId, Incarnation, ObjectKey, Planted, Stamp, Timestamp};

use crate::apply::machine::MachineError;
use crate::apply::objects::{self, New, Source};
use crate::apply::{Apply, derived, reclaim, stable, write_freezes};
use crate::command::{Outcome, Refusal};
use crate::error::IndexError;
use crate::history::row::Role;
use crate::ids::VersionId;
use crate::keys;
use crate::kv::KvRead;
use crate::log::mutations::Mutation;
use crate::objects::chunks::ChunkRef;
use crate::objects::locks::Bypass;
use crate::objects::operations::{Condition, ObjectOutcome};
use crate::objects::row::{FALL_BACK_DATACENTER, ObjectBody, ObjectVersion, VersionKind, VersionMode, is_derived};
use crate::objects::versions;
use crate::record::{Row, collect, read};
use crate::renames::moves::{
    DecisionRow, MoveDecision, MoveName, MovedRow, OldMoves, PreparedCopy, PreparedRow, decisions_forgotten, is_moved,
    prepared,
};
use crate::renames::old_names::{OldName, RenameRow, old_names};
use crate::renames::operations::MoveOutcome;

pub(super) fn prepare_move(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: &ObjectKey,
    version: Stamp,
    to: ObjectKey,
) -> Result<Outcome, MachineError> {
    if let Some(refusal) = write_freezes::refusal(apply, bucket)? {
        return Ok(refusal);
    }
    if prepared(apply.view, bucket, key, version)?.is_some() {
        return Ok(Outcome::Refused(Refusal::BeingRenamed));
    }
    let existing = versions::object_row(apply.view, bucket, key)?;
    let Some(existing) = existing.filter(|row| row.stamp == version) else {
        return Ok(Outcome::Refused(Refusal::NoSuchVersion));
    };
    let is_movable = old_names(apply.view, apply.datacenter(), key, &existing)?.is_some();
    if apply.is_locked(&existing, stamp, Bypass::Nothing) {
        return Ok(Outcome::Refused(Refusal::Locked));
    }
    let ObjectVersion { kind: VersionKind::Object(body), origin, .. } = existing else {
        return Ok(Outcome::Refused(Refusal::NoSuchVersion));
    };
    if !is_movable || is_moved(apply.view, bucket, key, version)? {
        return Ok(Outcome::Refused(Refusal::NoSuchVersion));
    }
    let row = PreparedRow { reserved: stamp, to, origin, chunks: body.chunks, copy: None };
    apply.view.put(keys::prepared(bucket, key, version), row.to_record());
    apply.stamped(stamp);
    Ok(Outcome::Move(MoveOutcome::Prepared { at: stamp }))
}

pub(super) fn take_chunks(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    mode: VersionMode,
    body: ObjectBody,
    condition: &Condition,
    (name, from): (MoveName, Source),
) -> Result<Outcome, MachineError> {
    let decision = keys::decision(name.reserved, name.from);
    if let Some(decided) = read::<DecisionRow>(apply.view, &decision)? {
        return Ok(Outcome::Move(MoveOutcome::Decided(decided.into())));
    }
    // The partition refuses writes whose bytes are not newer than a timestamp, its *horizon*
    // (horizon-before-sweep). An undecided prepared move that is stamped at or below the horizon counts as not taken.
    // So its chunks must not be taken now.
    if name.reserved.timestamp <= apply.horizon {
        return Ok(Outcome::Refused(Refusal::TookTooLong));
    }
    if let Some(refusal) = write_freezes::refusal(apply, bucket)? {
        return Ok(refusal);
    }
    if matches!(from, Source::Copied(_)) && reclaim::is_behind_horizon(apply, &body.chunks) {
        return Ok(Outcome::Refused(Refusal::TookTooLong));
    }
    let before = objects::before(apply, bucket, &key)?;
    if !before.meets(condition) {
        return Ok(Outcome::Refused(Refusal::PreconditionFailed));
    }
    let replaced = before.is_visible();
    let new = New::of(mode, VersionKind::Object(body));
    if let Some(refusal) = objects::store_named(apply, stamp, bucket, key, new, before, from)? {
        return Ok(refusal);
    }
    apply.view.put(decision, DecisionRow { taken: Some(stamp) }.to_record());
    Ok(Outcome::Object(ObjectOutcome::Stored { stamp, version: mode.version_id(stamp), replaced }))
}

/// Records the old names of a renamed object. `stamp` is the stamp of the rename, which may have happened here or
/// in another datacenter.
pub(super) fn note_rename(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    incarnation: Incarnation,
    bucket: BucketId,
    old_names: Vec<OldName>,
    body: &ObjectBody,
) {
    if old_names.iter().any(|name| !is_derived(name.version)) {
        apply.record_as(Role::NewName { ended: None });
    }
    if stamp.datacenter == apply.datacenter() || !Planted::OldNamesNotNoted.is_enabled() {
        let row = RenameRow { incarnation, bucket, old_names, chunks: body.chunks.clone() };
        apply.view.put(keys::rename(stamp), row.to_record());
    }
}

pub(super) fn decide_move(apply: &mut Apply<'_, '_>, stamp: Stamp, name: MoveName) -> Result<Outcome, MachineError> {
    let decision = keys::decision(name.reserved, name.from);
    if let Some(decided) = read::<DecisionRow>(apply.view, &decision)? {
        return Ok(Outcome::Move(MoveOutcome::Decided(decided.into())));
    }
    if name.reserved.timestamp <= decisions_forgotten(apply.horizon) {
        return Ok(Outcome::Move(MoveOutcome::Decided(MoveDecision::Forgotten)));
    }
    if !Planted::LateMoveAccepted.is_enabled() {
        apply.view.put(decision, DecisionRow { taken: None }.to_record());
    }
    apply.stamped(stamp);
    Ok(Outcome::Move(MoveOutcome::Decided(MoveDecision::NotTaken)))
}

pub(super) fn end_move(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    version: Stamp,
    reserved: Stamp,
    is_taken: bool,
) -> Result<Outcome, MachineError> {
    let Some(row) = prepared(apply.view, bucket, &key, version)?.filter(|row| row.reserved == reserved) else {
        return Ok(Outcome::Move(MoveOutcome::Ended)); // another node ended the prepared move first
    };
    if is_taken && let Some(PreparedCopy { after, mode, .. }) = row.copy {
        apply.view.delete(keys::prepared(bucket, &key, version));
        return derived::remove_copied_name(apply, stamp, (bucket, key), after, mode, row.chunks);
    }
    if is_taken {
        return remove_old_name(apply, stamp, bucket, OldName { key, version, origin: row.origin }, row.chunks);
    }
    apply.view.delete(keys::prepared(bucket, &key, version));
    apply.stamped(stamp);
    Ok(Outcome::Move(MoveOutcome::Ended))
}

/// Removes the old name of a renamed object. This is allowed even if the bucket is frozen or its home is another
/// datacenter, because the rename is already decided and the removal adds nothing to the bucket.
pub(super) fn remove_old_name(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    OldName { key, version, origin }: OldName,
    chunks: Vec<ChunkRef>,
) -> Result<Outcome, MachineError> {
    if version >= stamp {
        // The log entry must be newer than the moved version. Otherwise other datacenters would refuse the entry.
        return Ok(Outcome::Refused(Refusal::NoSuchVersion));
    }
    if !is_prepared(apply, bucket, &key, version)? {
        apply.give_away((bucket, &key), &chunks)?;
    }
    apply.view.delete(keys::prepared(bucket, &key, version));
    if is_moved(apply.view, bucket, &key, version)? {
        apply.stamped(stamp);
        return Ok(Outcome::Move(MoveOutcome::Ended));
    }
    // A row's `cursors` record which writes were known when the row was written. Add the moved version to the
    // tombstone's cursors, so that the removal does not count as a conflict with that version.
    let mut cursors = apply.state.cursors.clone();
    cursors.advance(version.datacenter, origin);
    let tombstone = ObjectVersion {
        stamp: end_of_move(version),
        version: VersionId::Null,
        original: None,
        kind: VersionKind::Tombstone,
        origin: OriginCursor::ZERO,
        cursors,
        decided_in: None,
    };
    let mutation =
        Mutation::Moved { bucket, key: key.clone(), version, row: Box::new(tombstone.clone()), chunks: chunks.clone() };
    apply.append_log(stamp, mutation.encode());
    place_moved(apply, stamp, bucket, &key, version, tombstone, chunks)?;
    Ok(Outcome::Move(MoveOutcome::Ended))
}

/// Records that the chunks of a version belong to another key, and removes the version from this key.
pub(super) fn place_moved(
    apply: &mut Apply<'_, '_>,
    moved: Stamp,
    bucket: BucketId,
    key: &ObjectKey,
    version: Stamp,
    tombstone: ObjectVersion,
    chunks: Vec<ChunkRef>,
) -> Result<(), MachineError> {
    if !Planted::MovedBytesReclaimed.is_enabled() {
        apply.record_as(Role::OldName);
        put_moved(apply, bucket, key, version, &MovedRow { moved, chunks });
    }
    let existing = versions::version_row(apply.view, bucket, key, VersionId::Null)?;
    apply.place(bucket, key, tombstone, existing)
}

pub(super) fn put_moved(apply: &mut Apply<'_, '_>, bucket: BucketId, key: &ObjectKey, version: Stamp, row: &MovedRow) {
    let row_key = keys::moved(bucket, key, version);
    apply.view.put(keys::moved_at(row.moved, &row_key), Vec::new());
    apply.view.put(row_key, row.to_record());
}

/// Removes up to `limit` rows of old moves: move decisions, and the marks that `put_moved` wrote. Returns the
/// number of rows.
///
/// A mark (`MovedRow`) records that the chunks of a version have moved to another key. A background search deletes
/// chunks that no row refers to, and the mark prevents it from deleting the moved chunks. A search that began
/// before the move either has seen the chunks under the old key, or finds the mark. A search stops when the horizon
/// has passed its start time, so no search needs a mark that is older than the horizon.
///
/// Another datacenter may have overwritten the old version before it learned of the rename. That write can put the
/// old version into the reclaim queue, where versions wait for the deletion of their chunks. The stamp of that
/// queue entry can be later than the stamp of the mark. Without the mark, reclaiming that version would delete the
/// moved chunks. A mark becomes due for removal only when it is no newer than `settled`, the time up to which every
/// datacenter has applied all writes and all writes concurrent with them. The overwrite has arrived by then, but
/// the old version may still be in the queue. So if the queue is not empty, the mark is kept and gets a new
/// timestamp. The new timestamp keeps the mark until the rows that are already queued have been reclaimed. A mark
/// gets a new timestamp only once.
pub(super) fn forget_moves(apply: &mut Apply<'_, '_>, settled: Timestamp, limit: usize) -> Result<usize, MachineError> {
    let OldMoves { marks_end, decisions_end } = OldMoves::read(apply.view, settled)?;
    let marks = collect(apply.view, keys::MOVED_AT, &marks_end, limit, |row, _| {
        let (at, row_key) = keys::parse_moved_at(row).ok_or_else(|| IndexError::key(row))?;
        let (bucket, key, version) = keys::parse_moved(row_key).ok_or_else(|| IndexError::key(row))?;
        let is_second = at.datacenter.get() == FALL_BACK_DATACENTER;
        Ok(Some((row.to_vec(), is_second, row_key.to_vec(), keys::object_null(bucket, &key), end_of_move(version))))
    })?;
    let decisions =
        collect(apply.view, keys::DECISIONS, &decisions_end, limit - marks.len(), |row, _| Ok(Some(row.to_vec())))?;
    let count = marks.len() + decisions.len();
    let queue = (keys::RECLAIM, keys::successor(keys::RECLAIM.to_vec()));
    let is_queued = count > 0 && !collect(apply.view, queue.0, &queue.1, 1, |_, _| Ok(Some(())))?.is_empty();
    for (row, is_second, row_key, object_row, tombstone) in marks {
        apply.view.delete(row);
        if is_queued && !is_second {
            let again = Stamp::new(apply.state.greatest, tombstone.datacenter);
            apply.view.put(keys::moved_at(again, &row_key), Vec::new());
            continue;
        }
        apply.view.delete(row_key);
        // Allow the old key's tombstone to be removed. Usually this has already happened, when every datacenter had
        // applied the tombstone's log entry. But a tombstone has no log entry if it arrived in a full copy of
        // another datacenter's partition.
        stable::release_version(apply, tombstone, object_row)?;
    }
    decisions.into_iter().for_each(|row| apply.view.delete(row));
    Ok(count)
}

/// Whether a version is prepared. If so, its row stays in the reclaim queue until the prepared move has ended.
pub(super) fn is_prepared(
    apply: &Apply<'_, '_>,
    bucket: BucketId,
    key: &ObjectKey,
    version: Stamp,
) -> Result<bool, MachineError> {
    Ok(apply.view.get(&keys::prepared(bucket, key, version))?.is_some())
}

/// The stamp of the tombstone that removes a version from its old key.
pub(super) fn end_of_move(version: Stamp) -> Stamp {
    Stamp::new(version.timestamp, DatacenterId::new(FALL_BACK_DATACENTER).expect("it is in range"))
}

/// Whether `row` is the tombstone that ends a prepared move of `version`.
pub(super) fn is_end_of_move(row: &ObjectVersion, version: Stamp) -> bool {
    row.kind == VersionKind::Tombstone && row.version == VersionId::Null && row.stamp == end_of_move(version)
}
