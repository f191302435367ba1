//! Applies puts, deletes and changes of annotations (the tags and locks of an existing version). Each of these
//! operations writes an object version to its row and to the log.
//!
//! Invariants: checking a condition and changing the object happen in the same apply step; a mutation enters the log
//! exactly when its row is written.

use meridian_types::limits::{CHUNKS_IN_ROW_MAX, MUTATION_SIZE_MAX};
use meridian_types::{BucketId, ObjectKey, Stamp};

use crate::apply::machine::MachineError;
use crate::apply::{Apply, moves, reclaim, write_freezes};
use crate::command::{Outcome, Refusal};
use crate::ids::VersionId;
use crate::keys;
use crate::log::mutations::Mutation;
use crate::objects::attributes::{Change, Retention, RetentionMode};
use crate::objects::locks::Bypass;
use crate::objects::operations::{Condition, ObjectOutcome, Wanted};
use crate::objects::row::{ObjectVersion, Original, VersionKind, VersionMode};
use crate::objects::versions;
use crate::record::read;
use crate::renames::old_names::OldName;

/// What a mutation writes under a key.
pub(super) struct New {
    pub(super) mode: VersionMode,
    pub(super) kind: VersionKind,
    pub(super) original: Option<Box<Original>>,
}

impl New {
    pub(super) fn of(mode: VersionMode, kind: VersionKind) -> Self {
        Self { mode, kind, original: None }
    }
}

/// Where the bytes of a new version come from.
pub(super) enum Source {
    Written,
    /// The object was renamed and keeps its chunks. Contains its earlier names.
    Renamed(Vec<OldName>),
    /// The object was renamed by a copy. Contains its old name and the bucket of that name.
    Copied(Box<(BucketId, OldName)>),
}

/// The state of a key before a mutation.
pub(super) struct Before {
    /// The row of the null version (S3's version id `null`), even if it is a tombstone. A new null version supersedes
    /// this row.
    pub(super) null: Option<ObjectVersion>,
    visible: Option<Visible>,
}

/// The properties of an object that conditions check.
struct Visible {
    etag: String,
    size: u64,
    last_modified_unix_s: u64,
    stamp: Stamp,
}

impl Visible {
    fn of(version: &ObjectVersion) -> Option<Self> {
        let body = version.body()?;
        let last_modified_unix_s = version.modified_ms() / 1000;
        Some(Self { etag: body.etag.clone(), size: body.size, last_modified_unix_s, stamp: version.stamp })
    }

    fn has_etag(&self, wanted: &str) -> bool {
        wanted == "*" || wanted == self.etag
    }

    fn is(&self, wanted: &Wanted) -> bool {
        wanted.etag.as_ref().is_none_or(|etag| self.has_etag(etag))
            && wanted.size.is_none_or(|size| size == self.size)
            && wanted.last_modified_unix_s.is_none_or(|time| time == self.last_modified_unix_s)
            && wanted.stamp.is_none_or(|stamp| stamp == self.stamp)
    }
}

fn meets(visible: Option<&Visible>, condition: &Condition) -> bool {
    match condition {
        Condition::None => true,
        Condition::Absent => visible.is_none(),
        Condition::Etag(wanted) => visible.is_some_and(|visible| visible.has_etag(wanted)),
        Condition::Matches(wanted) => visible.is_some_and(|visible| visible.is(wanted)),
        Condition::Inherited { own, .. } => meets(visible, own),
    }
}

/// Whether one version meets a condition. A delete marker is treated as if there was no object.
pub(super) fn row_meets(row: &ObjectVersion, condition: &Condition) -> bool {
    meets(Visible::of(row).as_ref(), condition)
}

impl Condition {
    /// This condition, for a key under which a fork inherits `object`.
    #[must_use]
    pub fn inheriting(self, object: &ObjectVersion) -> Self {
        Self::Inherited { is_met: row_meets(object, &self), own: Box::new(self) }
    }

    fn is_none(&self) -> bool {
        match self {
            Self::Inherited { own, .. } => own.is_none(),
            other => *other == Self::None,
        }
    }
}

impl Before {
    pub(super) fn is_visible(&self) -> bool {
        self.visible.is_some()
    }

    pub(super) fn meets(&self, condition: &Condition) -> bool {
        self.inherited_meets(condition).unwrap_or_else(|| meets(self.visible.as_ref(), condition))
    }

    /// `None` unless the key shows an inherited object.
    fn inherited_meets(&self, condition: &Condition) -> Option<bool> {
        let Condition::Inherited { is_met, .. } = condition else { return None };
        self.null.as_ref().is_none_or(|row| row.kind == VersionKind::Tombstone).then_some(*is_met)
    }
}

pub(super) fn put(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    new: New,
    condition: &Condition,
) -> Result<Outcome, MachineError> {
    if new.kind.body().is_some_and(|body| reclaim::is_behind_horizon(apply, &body.chunks)) {
        return Ok(Outcome::Refused(Refusal::TookTooLong));
    }
    put_kept(apply, stamp, bucket, key, new, condition)
}

/// Like `put`, for chunks that can't have been swept.
pub(super) fn put_kept(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    new: New,
    condition: &Condition,
) -> Result<Outcome, MachineError> {
    if let Some(refusal) = write_freezes::refusal(apply, bucket)? {
        return Ok(refusal);
    }
    let before = before(apply, bucket, &key)?;
    if !before.meets(condition) {
        return Ok(Outcome::Refused(Refusal::PreconditionFailed));
    }
    let (version, replaced) = (new.mode.version_id(stamp), before.is_visible());
    if let Some(refusal) = store(apply, stamp, bucket, key, new, before)? {
        return Ok(refusal);
    }
    Ok(Outcome::Object(ObjectOutcome::Stored { stamp, version, replaced }))
}

pub(super) fn delete(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    mode: VersionMode,
    condition: &Condition,
) -> Result<Outcome, MachineError> {
    if let Some(refusal) = write_freezes::refusal(apply, bucket)? {
        return Ok(refusal);
    }
    let before = before(apply, bucket, &key)?;
    let existed = before.is_visible() || before.inherited_meets(condition).is_some();
    if !condition.is_none() && !existed {
        // If there is no object, a conditional delete succeeds and changes nothing (S3 DeleteObject).
        return Ok(Outcome::Object(ObjectOutcome::Deleted { stamp, existed: false, version: None, marker: false }));
    }
    if !before.meets(condition) {
        return Ok(Outcome::Refused(Refusal::PreconditionFailed));
    }
    let (kind, version) = match mode {
        VersionMode::Null => (VersionKind::Tombstone, None),
        VersionMode::Versioned | VersionMode::Suspended | VersionMode::At(_) => {
            (VersionKind::DeleteMarker, Some(mode.version_id(stamp)))
        }
    };
    if let Some(refusal) = store(apply, stamp, bucket, key, New::of(mode, kind), before)? {
        return Ok(refusal);
    }
    Ok(Outcome::Object(ObjectOutcome::Deleted { stamp, existed, version, marker: version.is_some() }))
}

/// Removes one version permanently, unless it is locked.
pub(super) fn delete_version(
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
    let live = existing.as_ref().filter(|row| row.kind != VersionKind::Tombstone);
    let existed = live.is_some_and(|row| row.kind.is_visible());
    let marker = live.is_some_and(|row| row.kind == VersionKind::DeleteMarker);
    let outcome = Outcome::Object(ObjectOutcome::Deleted { stamp, existed, version: Some(version), marker });
    match live {
        Some(row) => {
            let is_named_marker = marker && *condition == Condition::Matches(Wanted::stamped(row.stamp));
            if !is_named_marker && !meets(Visible::of(row).as_ref(), condition) {
                return Ok(Outcome::Refused(Refusal::PreconditionFailed));
            }
            if apply.is_locked(row, stamp, Bypass::governance_if(bypass_governance)) {
                return Ok(Outcome::Refused(Refusal::Locked));
            }
        }
        // The version is not here, but it may still arrive from another datacenter. So write a tombstone that will
        // override the version. But the version can't exist if its stamp is later than the stamp of this delete.
        None => {
            let is_possible = match version {
                VersionId::Null => false,
                VersionId::Stamp(removed) => {
                    let may_be_first = removed.datacenter != stamp.datacenter;
                    existing.is_none()
                        && removed < stamp
                        && (may_be_first || versions::has_versions(apply.view, bucket)?)
                }
            };
            if *condition != Condition::None || !is_possible {
                return Ok(outcome);
            }
        }
    }
    let (origin, cursors) = (apply.next_position(), apply.state.cursors.clone());
    let mutation = match version {
        VersionId::Null => {
            Mutation::Object { bucket, key: key.clone(), mode: VersionMode::Null, kind: VersionKind::Tombstone }
        }
        VersionId::Stamp(version) => Mutation::Removed { bucket, key: key.clone(), version },
    };
    apply.append_log(stamp, mutation.encode());
    let tombstone = ObjectVersion {
        stamp,
        version,
        original: None,
        kind: VersionKind::Tombstone,
        origin,
        cursors,
        decided_in: apply.decided_in(),
    };
    apply.place(bucket, &key, tombstone, existing)?;
    Ok(outcome)
}

/// Changes the annotations of a version. The log entry contains the whole row, so that a datacenter can merge it
/// even if the version's write has not arrived there yet. With `read`, the version must have that stamp.
pub(super) fn annotate(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    version: Option<VersionId>,
    read: Option<Stamp>,
    change: Change,
    bypass_governance: bool,
) -> Result<Outcome, MachineError> {
    if let Some(refusal) = write_freezes::refusal(apply, bucket)? {
        return Ok(refusal);
    }
    let existing = match version {
        Some(version) => versions::version_row(apply.view, bucket, &key, version)?,
        None => versions::object_row(apply.view, bucket, &key)?,
    };
    let Some(existing) = existing else { return Ok(Outcome::Refused(Refusal::NoSuchVersion)) };
    if read.is_some_and(|read| read != existing.stamp) {
        return Ok(Outcome::Refused(Refusal::PreconditionFailed));
    }
    if moves::is_prepared(apply, bucket, &key, existing.stamp)? {
        // The version is being renamed. A change made now would not reach its new name, so refuse it.
        return Ok(Outcome::Refused(Refusal::BeingRenamed));
    }
    let mut row = existing.clone();
    let VersionKind::Object(body) = &mut row.kind else { return Ok(Outcome::Refused(Refusal::NoSuchVersion)) };
    let bypass = Bypass::governance_if(bypass_governance);
    let is_allowed = match &change {
        Change::Retention(new) => body.locks().allow_retention(*new, stamp.timestamp.unix_ms(), bypass),
        // User metadata is part of the version. Clients that encrypt keep their wrapped key there.
        Change::Metadata(_) if body.annotations.as_ref().is_some_and(|it| it.locked_metadata.is_some()) => false,
        Change::Metadata(_) => !apply.is_locked(&existing, stamp, Bypass::Nothing),
        // As in S3, a lock does not protect these.
        Change::Tags(_) | Change::Acl(_) | Change::LegalHold(_) | Change::SealedKey(_) => true,
    };
    if !is_allowed {
        return Ok(Outcome::Refused(Refusal::Locked));
    }
    if let Some(Retention { mode: RetentionMode::Compliance, until_unix_ms }) = body.attributes.retention {
        // Record the end of the COMPLIANCE retention that was set with the write, so that no merge can shorten the
        // retention.
        let annotations = body.annotations.get_or_insert_default();
        annotations.compliance_until_unix_ms = annotations.compliance_until_unix_ms.max(until_unix_ms);
    }
    let annotations = body.annotations.get_or_insert_default();
    annotations.guards.record(stamp, apply.next_position(), &change);
    if matches!(change, Change::Retention(Some(_)) | Change::LegalHold(true)) {
        annotations.lock_metadata(stamp);
    }
    annotations.set(stamp, change);
    body.adopt_sealed_key();
    let version = row.version;
    let encoded = Mutation::Annotated { bucket, key: key.clone(), row: Box::new(row.clone()) }.encode();
    if encoded.len() > MUTATION_SIZE_MAX {
        return Ok(Outcome::Refused(Refusal::TooLarge));
    }
    apply.append_log(stamp, encoded);
    apply.place(bucket, &key, row, Some(existing))?;
    Ok(Outcome::Object(ObjectOutcome::Annotated { version }))
}

/// The current state of `key`. This takes one look-up if the partition has neither versioned buckets nor
/// tombstones.
pub(super) fn before(apply: &Apply<'_, '_>, bucket: BucketId, key: &ObjectKey) -> Result<Before, MachineError> {
    let null = match apply.state.tombstones {
        0 => read(apply.view, &keys::object_null(bucket, key))?,
        _ => versions::null_version(apply.view, bucket, key)?,
    };
    let newest = match apply.state.versioned_buckets {
        0 => None,
        _ => versions::newest_version(apply.view, bucket, key)?,
    };
    let current = versions::current(null.as_ref(), newest.as_ref());
    let visible = current.and_then(Visible::of);
    Ok(Before { null, visible })
}

/// Writes a new version to its row and to the log. Returns a refusal and writes nothing if the version is too large
/// for a row or a log entry, or if it would replace a locked version.
pub(super) fn store(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    new: New,
    before: Before,
) -> Result<Option<Outcome>, MachineError> {
    store_named(apply, stamp, bucket, key, new, before, Source::Written)
}

/// Like `store`, for an object that may have had another name.
pub(super) fn store_named(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    new: New,
    before: Before,
    source: Source,
) -> Result<Option<Outcome>, MachineError> {
    let New { mode, mut kind, original } = new;
    if kind.body().is_some_and(|body| body.chunks.len() > CHUNKS_IN_ROW_MAX) {
        return Ok(Some(Outcome::Refused(Refusal::TooLarge)));
    }
    let existing = match mode.version_id(stamp) {
        VersionId::Null => before.null,
        // A version with a new stamp has no row yet.
        VersionId::Stamp(place) if place == stamp => None,
        id @ VersionId::Stamp(_) => versions::version_row(apply.view, bucket, &key, id)?,
    };
    // The proposer chooses the mode from its copy of the bucket's settings, which may not show object lock yet.
    if let Some(existing) = &existing
        && apply.is_locked(existing, stamp, Bypass::Nothing)
    {
        return Ok(Some(Outcome::Refused(Refusal::Locked)));
    }
    if let VersionKind::Object(body) = &mut kind
        && body.attributes.has_lock()
    {
        body.guard_written_locks(stamp, apply.next_position());
    }
    let mutation = match (original, kind, source) {
        (None, VersionKind::Object(body), Source::Copied(from)) => {
            Mutation::Copied { bucket, key, mode, body: Box::new(body), from }
        }
        (None, VersionKind::Object(body), Source::Renamed(old_names)) if !old_names.is_empty() => {
            Mutation::Renamed { bucket, key, body: Box::new(body), old_names }
        }
        (None, kind, _) => Mutation::Object { bucket, key, mode, kind },
        (Some(original), kind, _) => Mutation::Imported { bucket, key, mode, kind, original },
    };
    let encoded = mutation.encode();
    if encoded.len() > MUTATION_SIZE_MAX {
        return Ok(Some(Outcome::Refused(Refusal::TooLarge)));
    }
    let (origin, cursors) = (apply.next_position(), apply.state.cursors.clone());
    apply.append_log(stamp, encoded);
    let (key, kind, original) = match mutation {
        Mutation::Object { key, kind, .. } => (key, kind, None),
        Mutation::Imported { key, kind, original, .. } => (key, kind, Some(original)),
        Mutation::Renamed { key, body, old_names, .. } => {
            moves::note_rename(apply, stamp, apply.state.incarnation, bucket, old_names, &body);
            (key, VersionKind::Object(*body), None)
        }
        Mutation::Copied { key, body, from, .. } => {
            let (from_bucket, old_name) = *from;
            moves::note_rename(apply, stamp, apply.state.incarnation, from_bucket, vec![old_name], &body);
            (key, VersionKind::Object(*body), None)
        }
        _ => unreachable!("made above"),
    };
    let version = ObjectVersion {
        stamp,
        version: mode.version_id(stamp),
        original,
        kind,
        origin,
        cursors,
        decided_in: apply.decided_in(),
    };
    apply.place(bucket, &key, version, existing)?;
    Ok(None)
}
