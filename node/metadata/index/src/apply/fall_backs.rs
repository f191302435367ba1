//! Applies fall-backs. If the bytes of a key's newest version were lost with a datacenter, the key returns to its
//! newest complete version (`forgotten-leaves-last`). That earlier version is taken from the reclaim queue, where
//! replaced versions wait until their bytes are deleted.
//!
//! Invariants:
//! - A fall-back identifies the lost version by its stamp (timestamp and datacenter id). The fall-back has no effect if
//!   that version has been replaced since.
//! - In every datacenter, the write set that restores a version also removes that version from the reclaim queue.

use meridian_replicator::{RequestKind, Requester};
use meridian_types::{BucketId, DatacenterId, ObjectKey, Planted, Stamp};

use crate::apply::machine::MachineError;
use crate::apply::moves::{end_of_move, is_end_of_move};
use crate::apply::objects::{self, New};
use crate::apply::{Apply, derived, write_freezes};
use crate::command::{Draft, Operation, Outcome, Refusal};
use crate::ids::VersionId;
use crate::keys;
use crate::log::mutations::Mutation;
use crate::objects::derived::position_of;
use crate::objects::operations::{ObjectOperation, ObjectOutcome};
use crate::objects::row::{ObjectVersion, VersionKind, VersionMode, is_derived};
use crate::objects::transition::{ListChange, NewList};
use crate::objects::versions;
use crate::reclaim::{ReclaimName, ReclaimRow, Superseded};
use crate::record::{Row, read};
use crate::recovery::lost_renames::renamed_version;
use crate::recovery::lost_versions::{LostVersion, replacement, superseded_by};
use crate::recovery::lost_writes::LostWriteRow;
use crate::recovery::operations::RecoveryOperation;
use crate::renames::old_names::RemovedName;
use crate::renames::operations::RenameOperation;

impl Operation {
    /// Replaces a lost version with the newest complete version of the same key, and records it as lost with the
    /// datacenter `lost_with`.
    pub fn fall_back(lost: &LostVersion, lost_with: DatacenterId) -> Self {
        if lost.has_earlier_list() {
            return Self::Object(ObjectOperation::Transition(ListChange::new(
                lost.bucket,
                lost.key.clone(),
                &lost.version,
                NewList::Earlier,
            )));
        }
        if !lost.version.kind.is_visible() {
            let replaced = lost.falls_back_to.as_ref().map(|replaced| replaced.superseding);
            let after = replaced.unwrap_or_else(|| position_of(&lost.version));
            return Self::Rename(RenameOperation::RestoreCopiedName {
                bucket: lost.bucket,
                key: lost.key.clone(),
                after,
            });
        }
        Self::Recovery(RecoveryOperation::FallBack {
            bucket: lost.bucket,
            key: lost.key.clone(),
            version: lost.version.version,
            lost: lost.version.stamp,
            to: lost.falls_back_name().map(Box::new),
            lost_with: Some(lost_with),
        })
    }

    /// Marks the log entry, so that a backup in any datacenter can tell the removal of a lost version from a client's.
    pub fn marked_as_fall_back(self) -> Draft {
        let requester =
            Requester { kind: RequestKind::FallBack, principal: None, address: None, request_id: String::new() };
        Draft { requester: Some(Box::new(requester)), ..self.into() }
    }

    /// Undoes the rename of an object. This is needed when the datacenter that performed the rename was lost, and the
    /// other datacenters have received the removal of the old name but not the new name. If the old name has been
    /// written again since the rename, the renamed version is kept like the loser of a conflict.
    pub fn restore_old_name(RemovedName { bucket, key, version, .. }: RemovedName) -> Self {
        if is_derived(version) {
            return Self::Rename(RenameOperation::RestoreCopiedName { bucket, key, after: version });
        }
        let lost = end_of_move(version);
        let to = ReclaimName { superseding: lost, bucket, key: key.clone(), superseded: Superseded::Version(version) };
        Self::Recovery(RecoveryOperation::FallBack {
            bucket,
            key,
            version: VersionId::Null,
            lost,
            to: Some(Box::new(to)),
            lost_with: None,
        })
    }

    /// Follows a `restore_old_name` that was refused, because the tombstone of the old name may be gone.
    pub fn write_old_name(RemovedName { bucket, key, version, .. }: RemovedName) -> Self {
        let after = if is_derived(version) { version } else { end_of_move(version) };
        Self::Rename(RenameOperation::WriteOldName { bucket, key, after })
    }
}

/// See `RenameOperation::WriteOldName`. The object gets a new time of modification. With its old one it would count as
/// imported, and lose against the tombstone in a datacenter that still has that.
pub(super) fn write_old_name(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    after: Stamp,
) -> Result<Outcome, MachineError> {
    match write_freezes::refusal(apply, bucket)? {
        None | Some(Outcome::Refused(Refusal::HomeElsewhere { .. })) => {}
        Some(refusal) => return Ok(refusal),
    }
    let before = objects::before(apply, bucket, &key)?;
    let is_unused = before.null.is_none() && !before.is_visible();
    let Some(old) = renamed_version(apply.view, bucket, &key, after)?.filter(|_| is_unused) else {
        return Ok(Outcome::Refused(Refusal::NoSuchVersion));
    };
    let queued = keys::reclaim_version(after, bucket, &key, old.stamp);
    if let Some(refusal) = objects::store(apply, stamp, bucket, key, New::of(VersionMode::Null, old.kind), before)? {
        return Ok(refusal);
    }
    apply.view.delete(queued);
    Ok(Outcome::Object(ObjectOutcome::Stored { stamp, version: VersionId::Null, replaced: true }))
}

/// Replaces or deletes a lost version. `lost` is the stamp of that version. `to` names the row in the reclaim queue
/// that holds the version to restore.
pub(super) fn fall_back(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    (bucket, key): (BucketId, ObjectKey),
    version: VersionId,
    lost: Stamp,
    to: Option<ReclaimName>,
) -> Result<Outcome, MachineError> {
    // Ignore the bucket's home datacenter, because the home may be the lost datacenter. If only the home could
    // apply a fall-back, the keys could never be repaired.
    match write_freezes::refusal(apply, bucket)? {
        None | Some(Outcome::Refused(Refusal::HomeElsewhere { .. })) => {}
        Some(refusal) => return Ok(refusal),
    }
    let existing = versions::version_row(apply.view, bucket, &key, version)?;
    let is_old_name = |row: &ObjectVersion| match to.as_ref().map(|to| to.superseded) {
        Some(Superseded::Version(old)) => is_end_of_move(row, old) && !Planted::OldNameNotRestored.is_enabled(),
        Some(Superseded::Part { .. }) | None => false,
    };
    let Some(existing) = existing.filter(|row| row.stamp == lost && (row.kind.is_visible() || is_old_name(row))) else {
        // An old name that was written again.
        let is_rename =
            to.is_some_and(|to| matches!(to.superseded, Superseded::Version(old) if end_of_move(old) == lost));
        return match is_rename {
            true => derived::keep_stranded(apply, stamp, bucket, key, lost),
            false => Ok(Outcome::Refused(Refusal::NoSuchVersion)),
        };
    };
    let outcome = Outcome::Object(ObjectOutcome::Stored { stamp, version, replaced: true });
    if let VersionId::Stamp(removed) = version {
        let (origin, cursors) = (apply.next_position(), apply.state.cursors.clone());
        apply.append_log(stamp, Mutation::Removed { bucket, key: key.clone(), version: removed }.encode());
        let kind = VersionKind::Tombstone;
        let tombstone =
            ObjectVersion { stamp, version, original: None, kind, origin, cursors, decided_in: apply.decided_in() };
        apply.place(bucket, &key, tombstone, Some(existing))?;
        return Ok(outcome);
    }
    let returned = match &to {
        None => None,
        Some(name) => match read(apply.view, &name.row_key())? {
            Some(ReclaimRow::Version(returned)) => Some(returned),
            Some(ReclaimRow::Part { .. }) | None => return Ok(Outcome::Refused(Refusal::NoSuchVersion)),
        },
    };
    let row = replacement(&existing, returned.as_ref());
    let mutation = Mutation::Annotated { bucket, key: key.clone(), row: Box::new(row.clone()) };
    apply.append_log(stamp, mutation.encode());
    place_whole(apply, bucket, &key, row, Some(existing))?;
    Ok(outcome)
}

/// Applies a fall-back. If it takes effect, the same write set records the lost write.
pub(super) fn revert_lost(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    (bucket, key): (BucketId, ObjectKey),
    version: VersionId,
    lost: Stamp,
    to: Option<ReclaimName>,
    lost_with: DatacenterId,
) -> Result<Outcome, MachineError> {
    let existing = versions::version_row(apply.view, bucket, &key, version)?;
    let returned: Option<ReclaimRow> = match &to {
        Some(name) => read(apply.view, &name.row_key())?,
        None => None,
    };
    let outcome = fall_back(apply, stamp, (bucket, key.clone()), version, lost, to)?;
    if let (Outcome::Object(ObjectOutcome::Stored { replaced: true, .. }), Some(existing)) = (&outcome, existing) {
        let row_key = keys::lost_write(lost_with, lost, bucket, &key);
        apply.view.put(row_key, LostWriteRow::new(bucket, key, &existing, returned.as_ref()).to_record());
    }
    Ok(outcome)
}

/// Merges a complete row from a log entry. If the row is a fall-back, it restores an earlier version. That version
/// is removed from the reclaim queue, because its bytes are in use again.
pub(super) fn place_whole(
    apply: &mut Apply<'_, '_>,
    bucket: BucketId,
    key: &ObjectKey,
    row: ObjectVersion,
    existing: Option<ObjectVersion>,
) -> Result<(), MachineError> {
    let replaced = existing.as_ref().filter(|existing| existing.order() < row.order()).map(|existing| existing.stamp);
    if let (Some(replaced), Some(body)) = (replaced, row.body())
        && row.version == VersionId::Null
        && row.restored_at().is_none()
    {
        for queued in superseded_by(apply.view, bucket, key, replaced)? {
            if !body.chunks.is_empty() && queued.chunks() == body.chunks {
                apply.view.delete(queued.name().row_key());
            }
        }
    }
    apply.place(bucket, key, row, existing)
}
