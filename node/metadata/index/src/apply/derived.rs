//! Applies the changes that Meridian derives from a version that it has read. The module `objects::derived`
//! describes how they are ordered.
//!
//! Invariants (`derived-follows-read`): each operation names the version by its stamp, and changes nothing if the key
//! no longer has that version. The replaced version stays in the reclaim queue until every datacenter has the change
//! and its bytes, although the row of the change has an old stamp.

use meridian_replicator::OriginCursor;
use meridian_types::limits::{CHUNKS_IN_ROW_MAX, MUTATION_SIZE_MAX};
use meridian_types::{BucketId, ObjectKey, Planted, Stamp};

use crate::apply::machine::MachineError;
use crate::apply::objects::{self, New};
use crate::apply::{Apply, fall_backs, moves, reclaim, write_freezes};
use crate::command::{Outcome, Refusal};
use crate::ids::{IMPORTED_POSITIONS_END, VersionId};
use crate::keys;
use crate::kv::KvRead;
use crate::log::mutations::Mutation;
use crate::objects::chunks::ChunkRef;
use crate::objects::derived::{directly_after, position_of};
use crate::objects::locks::Bypass;
use crate::objects::operations::{Condition, ObjectOutcome, Wanted};
use crate::objects::row::{ObjectBody, ObjectVersion, Original, VersionKind, VersionMode};
use crate::objects::versions;
use crate::reclaim::ReclaimRow;
use crate::record::{Row, read};
use crate::recovery::lost_renames::{Undoable, stranded, undoable};
use crate::recovery::lost_versions::replacement;
use crate::renames::moves::{MovedRow, PreparedCopy, PreparedRow, is_moved};
use crate::renames::operations::MoveOutcome;

/// Deletes the current object, which must have the stamp `read`.
pub(super) fn delete_read(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    mode: VersionMode,
    read: Stamp,
) -> Result<Outcome, MachineError> {
    let (current, mode) = match still_current(apply, stamp, bucket, &key, mode, read)? {
        Ok(found) => found,
        Err(refusal) => return Ok(refusal),
    };
    if Planted::ExpiryIsOrdinaryDelete.is_enabled() {
        return objects::delete(apply, stamp, bucket, key, mode, &Condition::None);
    }
    let row = removal(apply, stamp, directly_after(&current), mode);
    let outcome = deleted(stamp, &row);
    write_derived(apply, stamp, (bucket, key), row, None)?;
    Ok(outcome)
}

/// Deletes the current object if it meets the condition of a client.
pub(super) fn delete_matched(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    mode: VersionMode,
    condition: &Condition,
) -> Result<Outcome, MachineError> {
    let matched = versions::object(apply.view, bucket, &key)?.filter(|row| objects::row_meets(row, condition));
    let Some(matched) = matched.filter(|_| !Planted::MatchedDeleteIsOrdinary.is_enabled()) else {
        // This refuses the delete, changes nothing, or hides an object that a fork inherits.
        return objects::delete(apply, stamp, bucket, key, mode, condition);
    };
    let after = directly_after(&matched);
    if after >= stamp {
        return objects::delete(apply, stamp, bucket, key, mode, condition);
    }
    let row = match still_current(apply, stamp, bucket, &key, mode, matched.stamp)? {
        Ok((_, mode)) => removal(apply, stamp, after, mode),
        Err(refusal) => return Ok(refusal),
    };
    let outcome = deleted(stamp, &row);
    let mutation =
        Mutation::Derived { bucket, key: key.clone(), row: Box::new(row.clone()), mark: None, is_of_client: true };
    apply.append_log(stamp, mutation.encode());
    place_derived(apply, stamp, bucket, &key, row, None)?;
    Ok(outcome)
}

fn deleted(stamp: Stamp, row: &ObjectVersion) -> Outcome {
    let marker = row.kind == VersionKind::DeleteMarker;
    Outcome::Object(ObjectOutcome::Deleted { stamp, existed: true, version: marker.then_some(row.version), marker })
}

/// Permanently removes a noncurrent version, or a delete marker that hides nothing.
pub(super) fn remove_read(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    version: VersionId,
    read: Stamp,
) -> Result<Outcome, MachineError> {
    if let Some(refusal) = write_freezes::refusal(apply, bucket)? {
        return Ok(refusal);
    }
    let row = versions::object_version(apply.view, bucket, &key, version)?;
    let Some(row) = row.filter(|row| row.stamp == read) else {
        return Ok(Outcome::Refused(Refusal::PreconditionFailed));
    };
    // A client may have made the version current since it was read, by removing the newer versions.
    if versions::object_row(apply.view, bucket, &key)?.is_some_and(|current| current.version == version) {
        let null = versions::object_version(apply.view, bucket, &key, VersionId::Null)?;
        let hides = null.is_some_and(|null| null.version != version)
            || versions::newest_version_without(apply.view, bucket, &key, version)?.is_some();
        if hides || row.kind.is_visible() {
            return Ok(Outcome::Refused(Refusal::PreconditionFailed));
        }
    }
    if version != VersionId::Null {
        // No other write has this id, so an ordinary removal affects only the version that was read.
        return objects::delete_version(
            apply,
            stamp,
            bucket,
            key,
            version,
            &Condition::Matches(Wanted::stamped(read)),
            false,
        );
    }
    if let Some(refusal) = refusal_to_follow(apply, stamp, bucket, &key, &row, VersionMode::Null)? {
        return Ok(refusal);
    }
    let tombstone = removal(apply, stamp, directly_after(&row), VersionMode::Null);
    write_derived(apply, stamp, (bucket, key), tombstone, None)?;
    let existed = row.kind.is_visible();
    Ok(Outcome::Object(ObjectOutcome::Deleted { stamp, existed, version: Some(version), marker: !existed }))
}

/// Replaces the current object, which must have the stamp `read`.
pub(super) fn replace_read(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    mode: VersionMode,
    body: ObjectBody,
    read: Stamp,
) -> Result<Outcome, MachineError> {
    let (current, mode) = match still_current(apply, stamp, bucket, &key, mode, read)? {
        Ok(found) => found,
        Err(refusal) => return Ok(refusal),
    };
    if mode == VersionMode::Versioned {
        // A version with its own id replaces no other write.
        return objects::put(apply, stamp, bucket, key, New::of(mode, VersionKind::Object(body)), &Condition::None);
    }
    if reclaim::is_behind_horizon(apply, &body.chunks) {
        return Ok(Outcome::Refused(Refusal::TookTooLong));
    }
    if body.chunks.len() > CHUNKS_IN_ROW_MAX {
        return Ok(Outcome::Refused(Refusal::TooLarge));
    }
    let kind = VersionKind::Object(body);
    let row = ObjectVersion { kind, ..removal(apply, stamp, directly_after(&current), mode) };
    // With a mark, the key can fall back to the replaced version if the new bytes are lost.
    Ok(match write_derived(apply, stamp, (bucket, key), row, Some(Vec::new()))? {
        true => Outcome::Object(ObjectOutcome::Stored { stamp, version: VersionId::Null, replaced: true }),
        false => Outcome::Refused(Refusal::TooLarge),
    })
}

/// Begins a rename whose bytes were copied. The prepared move excludes other renames of the version until it ends.
pub(super) fn claim_name(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    mode: VersionMode,
    read: Stamp,
    (to_bucket, to): (BucketId, ObjectKey),
    chunks: Vec<ChunkRef>,
) -> Result<Outcome, MachineError> {
    let (current, mode) = match still_current(apply, stamp, bucket, &key, mode, read)? {
        Ok(found) => found,
        Err(Outcome::Refused(Refusal::PreconditionFailed)) => return Ok(Outcome::Refused(Refusal::NoSuchVersion)),
        Err(refusal) => return Ok(refusal),
    };
    let copy = Some(PreparedCopy { to_bucket, after: directly_after(&current), mode });
    let row = PreparedRow { reserved: stamp, to, origin: current.origin, chunks, copy };
    apply.view.put(keys::prepared(bucket, &key, read), row.to_record());
    apply.stamped(stamp);
    Ok(Outcome::Move(MoveOutcome::Prepared { at: stamp }))
}

/// Removes the old name of an object that was copied to `chunks`. Like `remove_old_name`, this is never refused.
pub(super) fn remove_copied_name(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    name: (BucketId, ObjectKey),
    after: Stamp,
    mode: VersionMode,
    chunks: Vec<ChunkRef>,
) -> Result<Outcome, MachineError> {
    if after >= stamp {
        return Ok(Outcome::Refused(Refusal::NoSuchVersion));
    }
    let row = removal(apply, stamp, after, mode);
    Ok(if write_derived(apply, stamp, name, row, Some(chunks))? {
        Outcome::Move(MoveOutcome::Ended)
    } else {
        Outcome::Refused(Refusal::TooLarge)
    })
}

/// Like `remove_copied_name`, for a datacenter that has received only the new name. `mode` is that of the bucket.
pub(super) fn complete_copied_name(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    after: Stamp,
    mode: VersionMode,
    chunks: Vec<ChunkRef>,
) -> Result<Outcome, MachineError> {
    if is_moved(apply.view, bucket, &key, after)? {
        return Ok(Outcome::Move(MoveOutcome::Ended));
    }
    let renamed = versions::object_row(apply.view, bucket, &key)?.filter(|row| directly_after(row) == after);
    let mode = renamed.map_or(mode, |renamed| mode_after(&renamed, mode));
    remove_copied_name(apply, stamp, (bucket, key), after, mode, chunks)
}

/// Undoes `remove_copied_name`, because the new name or its bytes were lost with a datacenter.
pub(super) fn restore_copied_name(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    after: Stamp,
) -> Result<Outcome, MachineError> {
    // The bucket's home is ignored, because it may be the lost datacenter.
    match write_freezes::refusal(apply, bucket)? {
        None | Some(Outcome::Refused(Refusal::HomeElsewhere { .. })) => {}
        Some(refusal) => return Ok(refusal),
    }
    let Some(Undoable { removal, replaced }) = undoable(apply.view, bucket, &key, after)? else {
        return keep_stranded(apply, stamp, bucket, key, after);
    };
    let version = removal.version;
    if let Some(ReclaimRow::Version(returned)) = replaced.map(|replaced| replaced.row) {
        let row = replacement(&removal, Some(&returned));
        apply.append_log(stamp, Mutation::Annotated { bucket, key: key.clone(), row: Box::new(row.clone()) }.encode());
        fall_backs::place_whole(apply, bucket, &key, row, Some(removal))?;
    } else {
        let (origin, cursors, kind) = (apply.next_position(), apply.state.cursors.clone(), VersionKind::Tombstone);
        apply.append_log(stamp, Mutation::Removed { bucket, key: key.clone(), version: after }.encode());
        let tombstone =
            ObjectVersion { stamp, version, original: None, kind, origin, cursors, decided_in: apply.decided_in() };
        apply.place(bucket, &key, tombstone, Some(removal))?;
    }
    Ok(Outcome::Object(ObjectOutcome::Stored { stamp, version, replaced: true }))
}

/// Keeps the version that was renamed at the position `after`, if its old name can't be restored.
pub(super) fn keep_stranded(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    after: Stamp,
) -> Result<Outcome, MachineError> {
    if !place_stranded(apply, stamp, bucket, &key, after)? {
        return Ok(Outcome::Refused(Refusal::NoSuchVersion));
    }
    apply.append_log(stamp, Mutation::Stranded { bucket, key, after }.encode());
    Ok(Outcome::Object(ObjectOutcome::Stored { stamp, version: VersionId::Null, replaced: false }))
}

/// Queues a `stranded` version again, as the loser of a conflict with the log entry `logged`. Returns false if
/// there is no such version.
pub(super) fn place_stranded(
    apply: &mut Apply<'_, '_>,
    logged: Stamp,
    bucket: BucketId,
    key: &ObjectKey,
    after: Stamp,
) -> Result<bool, MachineError> {
    let Some(version) = stranded(apply.view, bucket, key, after)? else { return Ok(false) };
    apply.record_loser(bucket, key, logged, &version)?;
    apply.view.delete(keys::reclaim_version(after, bucket, key, version.stamp));
    apply.view.put(keys::reclaim_version(logged, bucket, key, version.stamp), ReclaimRow::Version(version).to_record());
    Ok(true)
}

/// Merges the row of a derived change. `logged` is the stamp of its log entry.
pub(super) fn place_derived(
    apply: &mut Apply<'_, '_>,
    logged: Stamp,
    bucket: BucketId,
    key: &ObjectKey,
    row: ObjectVersion,
    mark: Option<Vec<ChunkRef>>,
) -> Result<(), MachineError> {
    let (position, stamp) = (position_of(&row), row.stamp);
    let existing = versions::version_row(apply.view, bucket, key, row.version)?;
    if row.restored_at().is_some() {
        return apply.place(bucket, key, row, existing);
    }
    let replaced = existing.as_ref().filter(|_| row.version == VersionId::Null).map(|it| (it.stamp, it.order()));
    apply.place(bucket, key, row, existing)?;
    // `place` has queued the replaced version under an old stamp, so its bytes could be deleted at once. A version
    // with a mark is held back by the mark, and a fall-back looks for it under the stamp of its successor.
    let superseding = if mark.is_some() { position } else { logged };
    if let Some((replaced, order)) = replaced {
        let queued = keys::reclaim_version(stamp.max(order), bucket, key, replaced);
        if let Some(value) = apply.view.get(&queued)? {
            apply.view.delete(queued);
            apply.view.put(keys::reclaim_version(superseding, bucket, key, replaced), value);
        }
    }
    let Some(chunks) = mark else { return Ok(()) };
    // A version is renamed a second time if its delete marker was removed, or if two datacenters rename it.
    let row_key = keys::moved(bucket, key, position);
    if let Some(known) = read::<MovedRow>(apply.view, &row_key)? {
        if known.moved >= logged {
            return Ok(());
        }
        apply.view.delete(keys::moved_at(known.moved, &row_key));
    }
    moves::put_moved(apply, bucket, key, position, &MovedRow { moved: logged, chunks });
    Ok(())
}

/// Writes a derived change to the log and to its row. Returns false and writes nothing if it is too large.
pub(super) fn write_derived(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    (bucket, key): (BucketId, ObjectKey),
    row: ObjectVersion,
    mark: Option<Vec<ChunkRef>>,
) -> Result<bool, MachineError> {
    let mutation = Mutation::Derived {
        bucket,
        key: key.clone(),
        row: Box::new(row.clone()),
        mark: mark.clone(),
        is_of_client: false,
    };
    let encoded = mutation.encode();
    if encoded.len() > MUTATION_SIZE_MAX {
        return Ok(false);
    }
    apply.append_log(stamp, encoded);
    place_derived(apply, stamp, bucket, &key, row, mark)?;
    Ok(true)
}

/// The row that deletes an object at the position `after`.
pub(super) fn removal(apply: &Apply<'_, '_>, stamp: Stamp, after: Stamp, mode: VersionMode) -> ObjectVersion {
    // The row's stamp names no datacenter, so its cursors must show that it has seen this datacenter's own writes.
    let mut cursors = apply.state.cursors.clone();
    cursors.advance(apply.datacenter(), apply.next_position());
    // The position after an imported version shows no time. An import that writes deletes back to its source
    // compares the time of the marker with that of the source's object.
    let original = (mode == VersionMode::Suspended && after.timestamp == IMPORTED_POSITIONS_END).then(|| {
        Box::new(Original { modified_ms: Some(stamp.timestamp.unix_ms()), version_id: None, restored_at: None })
    });
    let (stamp, version, kind) = match mode {
        VersionMode::Null => (after, VersionId::Null, VersionKind::Tombstone),
        VersionMode::Suspended => (after, VersionId::Null, VersionKind::DeleteMarker),
        VersionMode::Versioned | VersionMode::At(_) => (stamp, VersionId::Stamp(after), VersionKind::DeleteMarker),
    };
    let origin = if version == VersionId::Null { OriginCursor::ZERO } else { apply.next_position() };
    ObjectVersion { stamp, version, original, kind, origin, cursors, decided_in: apply.decided_in() }
}

/// Returns the current object and the mode of a change that follows it, or the outcome that refuses the change.
fn still_current(
    apply: &Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: &ObjectKey,
    mode: VersionMode,
    read: Stamp,
) -> Result<Result<(ObjectVersion, VersionMode), Outcome>, MachineError> {
    if let Some(refusal) = write_freezes::refusal(apply, bucket)? {
        return Ok(Err(refusal));
    }
    let Some(current) = versions::object(apply.view, bucket, key)?.filter(|row| row.stamp == read) else {
        return Ok(Err(Outcome::Refused(Refusal::PreconditionFailed)));
    };
    let mode = mode_after(&current, mode);
    Ok(refusal_to_follow(apply, stamp, bucket, key, &current, mode)?.map_or(Ok((current, mode)), Err))
}

/// Why no change in this mode may follow the version now.
fn refusal_to_follow(
    apply: &Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: &ObjectKey,
    version: &ObjectVersion,
    mode: VersionMode,
) -> Result<Option<Outcome>, MachineError> {
    if moves::is_prepared(apply, bucket, key, version.stamp)? {
        return Ok(Some(Outcome::Refused(Refusal::BeingRenamed)));
    }
    if mode != VersionMode::Versioned && apply.is_locked(version, stamp, Bypass::Nothing) {
        return Ok(Some(Outcome::Refused(Refusal::Locked)));
    }
    // Other datacenters refuse a log entry that is not newer than its row.
    Ok((directly_after(version) >= stamp).then_some(Outcome::Refused(Refusal::PreconditionFailed)))
}

/// The mode of a change that follows `version` in a bucket with the mode `mode`. A version with an id is always
/// followed by a row with an id. Otherwise the change would replace the key's null version, which was not read.
pub(super) fn mode_after(version: &ObjectVersion, mode: VersionMode) -> VersionMode {
    if version.version == VersionId::Null { mode } else { VersionMode::Versioned }
}
