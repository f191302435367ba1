//! Stores imported versions, and removes versions while an import runs.
//!
//! Invariants (import-yields):
//! - An import stores a version only in a row that clients have neither written nor deleted.
//! - If a client removes a version during the import, the tombstone is kept even after every datacenter has received
//!   it. So a later pass of the import does not restore the version.
//! - A removal by the import itself loses against every client write, even against an older write that arrives after
//!   the removal.

use meridian_types::{BucketId, ObjectKey, Planted, Stamp, UploadId};

use crate::apply::machine::MachineError;
use crate::apply::objects::{self, New, row_meets};
use crate::apply::{Apply, uploads, write_freezes};
use crate::command::{Outcome, Refusal};
use crate::ids::VersionId;
use crate::log::mutations::Mutation;
use crate::objects::locks::Bypass;
use crate::objects::operations::{Condition, ObjectOutcome};
use crate::objects::row::{ObjectVersion, Original, VersionKind, VersionMode};
use crate::objects::versions;
use crate::recovery::lost_versions::replacement;
use crate::uploads::operations::UploadOutcome;

/// Stores an imported version. The outcome is `PreconditionFailed` if the version already exists, or if a client
/// has changed its row. The row then stays unchanged.
pub(super) fn import(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    new: New,
    condition: &Condition,
    upload: Option<UploadId>,
) -> Result<Outcome, MachineError> {
    let existing = versions::version_row(apply.view, bucket, &key, new.mode.version_id(stamp))?;
    let is_taken = existing.is_some_and(|existing| !may_replace(&existing, &new));
    if is_taken && !Planted::ImportOverwritesWrites.is_enabled() {
        return Ok(Outcome::Refused(Refusal::PreconditionFailed));
    }
    let Some(upload) = upload else { return objects::put(apply, stamp, bucket, key, new, condition) };
    let parts = crate::uploads::parts(apply.view, bucket, &key, upload, 0, usize::MAX)?;
    let kept = parts.iter().flat_map(|(_, part)| &part.chunks);
    if parts.is_empty() || !new.kind.body().is_some_and(|body| kept.eq(&body.chunks)) {
        return Ok(Outcome::Upload(UploadOutcome::NoSuchUpload));
    }
    let outcome = objects::put_kept(apply, stamp, bucket, key.clone(), new, condition)?;
    if matches!(outcome, Outcome::Object(ObjectOutcome::Stored { .. })) {
        uploads::release_parts(apply, bucket, &key, upload, &parts)?;
        uploads::drop_upload(apply, stamp, bucket, &key, upload, Vec::new())?;
    }
    Ok(outcome)
}

/// Permanently removes a version from a bucket that is being imported, unless the version is locked.
pub(super) fn remove_imported(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    version: VersionId,
    condition: &Condition,
    bypass_governance: bool,
) -> Result<Outcome, MachineError> {
    if let Some(refusal) = write_freezes::refusal(apply, bucket)? {
        return Ok(refusal);
    }
    let existing = versions::version_row(apply.view, bucket, &key, version)?;
    let Some(existing) = existing.filter(|row| row.kind != VersionKind::Tombstone) else {
        return Ok(Outcome::Refused(Refusal::NoSuchVersion));
    };
    if !row_meets(&existing, condition) {
        return Ok(Outcome::Refused(Refusal::PreconditionFailed));
    }
    // The import must not restore the version, so the tombstone has to be kept even after every datacenter has
    // received it. Only tombstones that have an `Original` (the version's id and time at the source) are kept that
    // long. A version that a client wrote here has no `Original`, so its tombstone gets an empty `Original`.
    let original = existing.original.clone().filter(|it| it.restored_at.is_none()).unwrap_or_default();
    if apply.is_locked(&existing, stamp, Bypass::governance_if(bypass_governance)) {
        return Ok(Outcome::Refused(Refusal::Locked));
    }
    let (existed, marker) = (existing.kind.is_visible(), existing.kind == VersionKind::DeleteMarker);
    let (mode, kind) = (mode_of(version), VersionKind::Tombstone);
    let (origin, cursors) = (apply.next_position(), apply.state.cursors.clone());
    let mutation = Mutation::Imported { bucket, key: key.clone(), mode, kind, original: original.clone() };
    apply.append_log(stamp, mutation.encode());
    let kind = VersionKind::Tombstone;
    let tombstone = ObjectVersion {
        stamp,
        version,
        original: Some(original),
        kind,
        origin,
        cursors,
        decided_in: apply.decided_in(),
    };
    apply.place(bucket, &key, tombstone, Some(existing))?;
    Ok(Outcome::Object(ObjectOutcome::Deleted { stamp, existed, version: Some(version), marker }))
}

/// Removes an imported version that no longer exists at the source. Also removes a delete marker from a bucket
/// without versioning; such a bucket uses delete markers only during an import. The outcome is `PreconditionFailed`
/// if a client has changed the row.
pub(super) fn withdraw(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    version: VersionId,
    removed: Stamp,
) -> Result<Outcome, MachineError> {
    if let Some(refusal) = write_freezes::refusal(apply, bucket)? {
        return Ok(refusal);
    }
    withdraw_row(apply, stamp, bucket, key, version, removed)
}

/// Like `withdraw`, even if the bucket refuses writes.
pub(super) fn withdraw_row(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    version: VersionId,
    removed: Stamp,
) -> Result<Outcome, MachineError> {
    let existing = versions::version_row(apply.view, bucket, &key, version)?;
    let Some(existing) = existing.filter(|row| row.kind != VersionKind::Tombstone) else {
        return Ok(Outcome::Refused(Refusal::NoSuchVersion));
    };
    let marker = existing.kind == VersionKind::DeleteMarker;
    let is_annotated = existing.body().is_some_and(|body| body.is_annotated());
    if existing.stamp != removed || is_annotated {
        return Ok(Outcome::Refused(Refusal::PreconditionFailed));
    }
    let outcome = Outcome::Object(ObjectOutcome::Deleted { stamp, existed: !marker, version: Some(version), marker });
    if existing.is_imported() {
        // Ignore the legal hold, because the source has allowed the deletion. A retention under COMPLIANCE still
        // applies.
        if apply.is_locked(&existing, stamp, Bypass::GovernanceAndHold) {
            return Ok(Outcome::Refused(Refusal::Locked));
        }
        let (mode, kind, original) = (mode_of(version), VersionKind::Tombstone, Box::new(Original::withdrawn()));
        let (origin, cursors) = (apply.next_position(), apply.state.cursors.clone());
        let mutation = Mutation::Imported { bucket, key: key.clone(), mode, kind, original: original.clone() };
        apply.append_log(stamp, mutation.encode());
        let (kind, original) = (VersionKind::Tombstone, Some(original));
        let tombstone =
            ObjectVersion { stamp, version, original, kind, origin, cursors, decided_in: apply.decided_in() };
        apply.place(bucket, &key, tombstone, Some(existing))?;
        return Ok(outcome);
    }
    if !marker || version != VersionId::Null {
        return Ok(Outcome::Refused(Refusal::PreconditionFailed));
    }
    // `replacement` gives the tombstone a stamp directly above the marker's, as it does for a row that replaces a
    // lost version. So a write that is newer than the marker also wins over the tombstone, even if that write has
    // not arrived yet.
    let row = replacement(&existing, None);
    let mutation = Mutation::Annotated { bucket, key: key.clone(), row: Box::new(row.clone()) };
    apply.append_log(stamp, mutation.encode());
    apply.place(bucket, &key, row, Some(existing))?;
    Ok(outcome)
}

/// The `VersionMode` that a mutation needs in order to write the row of `version`.
fn mode_of(version: VersionId) -> VersionMode {
    match version {
        VersionId::Null => VersionMode::Null,
        VersionId::Stamp(place) => VersionMode::At(place),
    }
}

/// Whether an import may overwrite a row. The row must have been written by the import. An imported version with an id
/// is not overwritten, because it never changes at the source. A null version is overwritten if it has changed at the
/// source and has not been changed here (it has no annotations). A tombstone that the import wrote is overwritten,
/// because the version may reappear at the source.
fn may_replace(existing: &ObjectVersion, new: &New) -> bool {
    if !existing.is_imported() || existing.kind == VersionKind::Tombstone {
        return existing.is_imported();
    }
    let content = |kind: &VersionKind| kind.body().map(|body| (body.etag.clone(), body.size));
    let modified = |original: Option<&Original>| original.and_then(|original| original.modified_ms);
    let is_annotated = existing.body().is_some_and(|body| body.is_annotated());
    let is_equal = content(&existing.kind) == content(&new.kind)
        && modified(existing.original.as_deref()) == modified(new.original.as_deref());
    existing.version == VersionId::Null && !is_annotated && !is_equal
}
