//! Applies the steps of a restore (docs/design/restores.md).
//!
//! Invariants: a restore changes no key that has changed since it began, and its rows lose against the writes that it
//! has not seen (`restores-yield`). It takes chunks only from their key, and only while its holds keep them
//! (`chunks-stay-with-their-key`).

use meridian_types::limits::CHUNKS_IN_ROW_MAX;
use meridian_types::{BucketId, ObjectKey, Planted, Stamp, Timestamp};

use crate::apply::derived::{self, mode_after};
use crate::apply::machine::MachineError;
use crate::apply::{Apply, moves, reclaim, write_freezes};
use crate::command::{Outcome, Refusal};
use crate::error::IndexError;
use crate::history::owns_chunks;
use crate::ids::{IMPORTED_POSITIONS_END, VersionId};
use crate::objects::derived::derived_at;
use crate::objects::locks::Bypass;
use crate::objects::operations::ObjectOutcome;
use crate::objects::row::{ObjectBody, ObjectVersion, Original, VersionKind, VersionMode};
use crate::objects::versions;
use crate::record::{Row, read};
use crate::restores::operations::{RestoreOperation, RestoreOutcome};
use crate::restores::row::{
    RESTORE_START_MS_MAX, RestoreContent, RestoreFence, RestoreJob, RestorePhase, RestoreWrite,
};
use crate::restores::{is_changed_since, last_job, object_at};
use crate::{keys, partition};

pub(super) fn restore_step(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    step: RestoreOperation,
) -> Result<Outcome, MachineError> {
    match step {
        RestoreOperation::Job(job) => put_restore_job(apply, stamp, &job),
        RestoreOperation::Write(write) => match restore_key(apply, stamp, *write) {
            // A full copy has begun since the key was compared. Nothing has been written.
            Err(MachineError::Index(IndexError::NoHistory(_))) => Ok(Outcome::Refused(Refusal::Incomplete)),
            outcome => outcome,
        },
        RestoreOperation::Fence { bucket, started } => {
            if !is_restore_fenced(apply, bucket, started)? {
                apply.view.put(keys::restore_fence(bucket), RestoreFence(started).to_record());
            }
            Ok(Outcome::Restore(RestoreOutcome::Ended))
        }
    }
}

fn is_restore_fenced(apply: &Apply<'_, '_>, bucket: BucketId, started: Timestamp) -> Result<bool, MachineError> {
    Ok(read(apply.view, &keys::restore_fence(bucket))?.is_some_and(|RestoreFence(last)| started <= last))
}

fn put_restore_job(apply: &mut Apply<'_, '_>, stamp: Stamp, job: &RestoreJob) -> Result<Outcome, MachineError> {
    let last = last_job(apply.view, job.bucket)?;
    let is_new = last.as_ref().is_none_or(|last| last.started != job.started);
    // Holds without a job are removed after a while.
    let is_late = is_new && stamp.timestamp.ms_since(job.started) > RESTORE_START_MS_MAX;
    if is_late || job.revision != last.map_or(0, |last| last.revision) + 1 {
        return Ok(Outcome::Refused(Refusal::PreconditionFailed));
    }
    let has_ended = job.phase == RestorePhase::Ended;
    apply.view.delete(keys::restore_job(job.bucket, !has_ended));
    apply.view.put(keys::restore_job(job.bucket, has_ended), job.to_record());
    Ok(Outcome::Restore(RestoreOutcome::JobStored))
}

fn restore_key(apply: &mut Apply<'_, '_>, stamp: Stamp, write: RestoreWrite) -> Result<Outcome, MachineError> {
    let RestoreWrite { bucket, key, mode, started, began, retention, content, drops_acl } = write;
    if is_restore_fenced(apply, bucket, started)? {
        return Ok(Outcome::Restore(RestoreOutcome::Ended));
    }
    if let Some(refusal) = write_freezes::refusal(apply, bucket)? {
        return Ok(refusal);
    }
    if is_changed_since(apply.view, bucket, &key, &began)? {
        return Ok(Outcome::Refused(Refusal::PreconditionFailed));
    }
    let current = versions::object_row(apply.view, bucket, &key)?;
    let mode = current.as_ref().map_or(mode, |current| mode_after(current, mode));
    if let Some(current) = &current {
        if moves::is_prepared(apply, bucket, &key, current.stamp)? {
            return Ok(Outcome::Refused(Refusal::BeingRenamed));
        }
        if mode != VersionMode::Versioned && apply.is_locked(current, stamp, Bypass::Nothing) {
            return Ok(Outcome::Refused(Refusal::Locked));
        }
    }
    let object = match content {
        RestoreContent::Absent => None,
        RestoreContent::Copy { list, .. } if reclaim::is_behind_horizon(apply, &list.chunks) => {
            return Ok(Outcome::Refused(Refusal::TookTooLong));
        }
        RestoreContent::Copy { body, class, list } => Some((class, list, *body)),
        RestoreContent::Held(moment) => {
            let held = object_at(apply.view, bucket, &key, &moment)?;
            match held.as_ref().and_then(|held| Some((held, held.body()?))) {
                Some((held, body)) if may_restore_in_place(apply, bucket, &key, held)? => {
                    Some((body.class_now().map(str::to_owned), body.list(), body.clone()))
                }
                _ => return Ok(Outcome::Refused(Refusal::NoSuchVersion)),
            }
        }
    };
    let (version, position) = restored_position(apply, stamp, bucket, &key, current.as_ref(), mode)?;
    if position >= stamp {
        return Ok(Outcome::Refused(Refusal::TookTooLong)); // the next attempt has a greater stamp
    }
    let kind = if mode == VersionMode::Null { VersionKind::Tombstone } else { VersionKind::DeleteMarker };
    let (origin, cursors) = (apply.next_position(), apply.state.cursors.clone());
    let mut row = ObjectVersion {
        stamp,
        version,
        original: Some(Original::restored(position)),
        kind,
        origin,
        cursors,
        decided_in: apply.decided_in(),
    };
    if let Some((class, list, body)) = object {
        let (attributes, chunks) = (body.restored_attributes(), list.chunks.clone());
        let needs_first_fids = attributes.encryption.is_some() && !list.first_fids.is_empty();
        let is_moved = needs_first_fids || class != attributes.storage_class;
        let mut body = ObjectBody { attributes, chunks, annotations: None, ..body };
        // Copies are marked too: a rename in place would order its removal by the stamp, not by the position.
        body.mark_shared();
        body.attributes.acl.take_if(|_| drops_acl);
        body.attributes.retention = retention;
        if retention.is_some() {
            body.guard_written_locks(stamp, origin);
        }
        row.kind = VersionKind::Object(body);
        if is_moved {
            // Under a real stamp, the version that this row replaces would be taken for its earlier list.
            row.set_list(Stamp::new(Timestamp::ZERO, stamp.datacenter), class.as_deref(), list);
        }
    }
    if row.chunks().len() > CHUNKS_IN_ROW_MAX || !derived::write_derived(apply, stamp, (bucket, key), row, None)? {
        return Ok(Outcome::Refused(Refusal::TooLarge));
    }
    Ok(Outcome::Object(ObjectOutcome::Stored {
        stamp,
        version,
        replaced: current.is_some_and(|current| current.kind.is_visible()),
    }))
}

/// Whether this datacenter and incarnation wrote the chunks of `held`, and they still belong to the key.
fn may_restore_in_place(
    apply: &Apply<'_, '_>,
    bucket: BucketId,
    key: &ObjectKey,
    held: &ObjectVersion,
) -> Result<bool, MachineError> {
    Ok((held.stamp.datacenter, held.origin.incarnation) == (apply.datacenter(), apply.state.incarnation)
        && held.chunks().iter().all(|chunk| chunk.fid.volume.datacenter() == apply.datacenter())
        && (owns_chunks(apply.view, bucket, key, held)? || Planted::RestoreTakesMovedChunks.is_enabled()))
}

/// The id and the position of a row that follows `current`.
fn restored_position(
    apply: &Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: &ObjectKey,
    current: Option<&ObjectVersion>,
    mode: VersionMode,
) -> Result<(VersionId, Stamp), MachineError> {
    // Other datacenters may still have the tombstones up to this time, and no unseen write is that old.
    let mut floor = match current {
        Some(_) => partition::stable(apply.view)?.settled,
        None => apply.released_through(&keys::object_row(bucket, key, VersionId::Null))?,
    };
    if Planted::RestoreWinsUnseen.is_enabled() {
        floor = Timestamp::from_raw(stamp.timestamp.raw() - 1);
    }
    let after = match current.filter(|current| !current.is_imported()) {
        Some(current) => current.version.stamp().unwrap_or(current.order()).timestamp,
        None => IMPORTED_POSITIONS_END,
    };
    if mode != VersionMode::Versioned {
        return Ok((VersionId::Null, derived_at(after.max(floor))));
    }
    // The id names this datacenter, so that no other one can choose it too.
    let mut id = Stamp::new(after.next().max(floor), apply.datacenter());
    while versions::version_row(apply.view, bucket, key, VersionId::Stamp(id))?.is_some() {
        id.timestamp = id.timestamp.next();
    }
    Ok((VersionId::Stamp(id), id))
}

#[cfg(test)]
mod tests;
