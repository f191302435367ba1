//! Applies the steps of a takeover, and finds the late writes in a batch (`late-decisions-never-apply`).
//!
//! A late write is never skipped. Its key first gets a row that wins against it, so it is merged as the loser of a
//! conflict. The same row reverts it in the datacenter that has accepted it.

use std::collections::{BTreeMap, BTreeSet};

use meridian_replicator::{CursorVector, LogEntry};
use meridian_types::{BucketId, DatacenterId, ObjectKey, Planted, Stamp, Timestamp};

use crate::apply::deciders::log_mandate;
use crate::apply::machine::MachineError;
use crate::apply::{Apply, moves};
use crate::command::{ForeignOutcome, Outcome, Refusal};
use crate::deciders::takeovers::{LateWrite, Takeover, TakeoverOperation};
use crate::deciders::{Mandate, mandate};
use crate::ids::VersionId;
use crate::log::logged::version_of;
use crate::log::mutations::Mutation;
use crate::objects::merge::{Merge, merge};
use crate::objects::row::{ObjectVersion, VersionKind, VersionMode};
use crate::objects::versions;

pub(super) fn step(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    operation: TakeoverOperation,
) -> Result<Outcome, MachineError> {
    match operation {
        TakeoverOperation::Begin { bucket, reign, deposed, awaited } => {
            begin(apply, stamp, bucket, reign, deposed, awaited)?
        }
        TakeoverOperation::Agree { bucket } => agree(apply, stamp, bucket)?,
        TakeoverOperation::Void(late) => return void(apply, stamp, *late),
        TakeoverOperation::Pass { bucket, origin, through } => {
            if let Some(mut known) = mandate(apply.view, bucket)?
                && known.takeover.as_mut().is_some_and(|takeover| takeover.passed.advance(origin, through))
            {
                log_mandate(apply, stamp, bucket, known)?;
            }
        }
    }
    Ok(Outcome::HandedOver)
}

fn begin(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    reign: Option<u64>,
    deposed: BTreeSet<DatacenterId>,
    awaited: BTreeSet<DatacenterId>,
) -> Result<(), MachineError> {
    let known = mandate(apply.view, bucket)?;
    let present = Mandate::reign(known.as_ref());
    if reign.is_some_and(|reign| reign <= present) {
        return Ok(());
    }
    // The log of a datacenter that was deposed earlier may still have late writes, ahead of any agreement.
    let earlier = known.and_then(|known| known.takeover);
    let still_deposed = awaited.iter().copied().filter(|it| earlier.as_ref().is_some_and(|known| known.excludes(*it)));
    let deposed: BTreeSet<DatacenterId> = still_deposed.chain(deposed).collect();
    let passed = applied_of(apply, &deposed);
    let (reign, at) = (reign.unwrap_or(present), apply.next_position());
    let takeover = Takeover { reign, began: stamp, at, deposed, awaited, passed };
    let (to, needs) = (apply.datacenter(), CursorVector::new());
    log_mandate(apply, stamp, bucket, Mandate { given: stamp, to, needs, takeover: Some(Box::new(takeover)) })
}

fn agree(apply: &mut Apply<'_, '_>, stamp: Stamp, bucket: BucketId) -> Result<(), MachineError> {
    let (own, Some(mut known)) = (apply.datacenter(), mandate(apply.view, bucket)?) else { return Ok(()) };
    let Some(takeover) = known.takeover.as_mut().filter(|takeover| takeover.awaited.contains(&own)) else {
        return Ok(());
    };
    takeover.awaited.remove(&own);
    if !takeover.deposed.contains(&own) {
        // Clients here may have read these writes, or have written with a mandate that the heir has not seen.
        takeover.passed = takeover.passed.iter().chain(applied_of(apply, &takeover.deposed).iter()).collect();
        let applied = apply.state.cursors.iter().chain([(own, apply.next_position())]);
        known.needs = known.needs.iter().chain(applied).collect();
    }
    log_mandate(apply, stamp, bucket, known)
}

fn applied_of(apply: &Apply<'_, '_>, origins: &BTreeSet<DatacenterId>) -> CursorVector {
    apply.state.cursors.iter().filter(|(origin, _)| origins.contains(origin)).collect()
}

/// Write freezes are ignored, because their coordinator waits until the late write has been merged.
fn void(apply: &mut Apply<'_, '_>, stamp: Stamp, late: LateWrite) -> Result<Outcome, MachineError> {
    let LateWrite { bucket, key, row: late, logged, .. } = late;
    let existing = versions::version_row(apply.view, bucket, &key, late.version)?;
    if !matches!(merge(existing.as_ref(), &late), Merge::Incoming { .. }) {
        return Ok(Outcome::HandedOver);
    }
    let is_removal = late.kind == VersionKind::Tombstone;
    match (existing, late.version) {
        (Some(existing), _) if existing.body().is_some() => {
            return guard(apply, (stamp, logged), bucket, key, existing);
        }
        (None, _) if is_removal => {}
        (existing, VersionId::Null) => repeat_absence(apply, stamp, bucket, key, existing)?,
        (None, version @ VersionId::Stamp(id)) => {
            let tombstone = new_row(apply, stamp, version, VersionKind::Tombstone);
            apply.append_log(stamp, Mutation::Removed { bucket, key: key.clone(), version: id }.encode());
            apply.place(bucket, &key, tombstone, None)?;
        }
        // A delete marker has nothing that could win against its removal.
        (Some(_), VersionId::Stamp(_)) => {}
    }
    Ok(Outcome::HandedOver)
}

/// Gives a version the guard of a lock that has ended at the time `late`. So it outlives the changes until then that
/// have not seen this entry, and keeps its stamp and its chunks.
fn guard(
    apply: &mut Apply<'_, '_>,
    (stamp, late): (Stamp, Timestamp),
    bucket: BucketId,
    key: ObjectKey,
    existing: ObjectVersion,
) -> Result<Outcome, MachineError> {
    // Other datacenters refuse a log entry that is not newer than its row.
    if existing.stamp >= stamp || moves::is_prepared(apply, bucket, &key, existing.stamp)? {
        return Ok(Outcome::Refused(Refusal::BeingRenamed));
    }
    let mut row = existing.clone();
    if let VersionKind::Object(body) = &mut row.kind {
        body.annotations.get_or_insert_default().guards.record_past(stamp, apply.next_position(), late);
    }
    apply.append_log(stamp, Mutation::Annotated { bucket, key: key.clone(), row: Box::new(row.clone()) }.encode());
    apply.place(bucket, &key, row, Some(existing))?;
    Ok(Outcome::HandedOver)
}

/// Deletes a null version that is no object once more, without changing what its key shows.
fn repeat_absence(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    existing: Option<ObjectVersion>,
) -> Result<(), MachineError> {
    let (mode, kind) = match versions::object_row(apply.view, bucket, &key)? {
        Some(current) if current.version == VersionId::Null && current.kind == VersionKind::DeleteMarker => {
            (VersionMode::Suspended, VersionKind::DeleteMarker)
        }
        _ => (VersionMode::Null, VersionKind::Tombstone),
    };
    let row = new_row(apply, stamp, VersionId::Null, kind.clone());
    apply.append_log(stamp, Mutation::Object { bucket, key: key.clone(), mode, kind }.encode());
    apply.place(bucket, &key, row, existing)
}

/// Call this before the entry of the row is appended to the log.
fn new_row(apply: &Apply<'_, '_>, stamp: Stamp, version: VersionId, kind: VersionKind) -> ObjectVersion {
    let (origin, cursors) = (apply.next_position(), apply.state.cursors.clone());
    ObjectVersion { stamp, version, original: None, kind, origin, cursors, decided_in: apply.decided_in() }
}

/// The outcome of a batch that must wait. It has the last late write and the last late removal of each row.
pub(super) fn late_in<'b>(
    apply: &Apply<'_, '_>,
    batch: impl Iterator<Item = (&'b LogEntry, &'b Mutation)>,
) -> Result<Option<ForeignOutcome>, MachineError> {
    let (mut first, mut writes) = (None, BTreeMap::new());
    for (index, (entry, mutation)) in (0..).zip(batch).filter(|(_, (entry, _))| entry.is_decided) {
        let Some(bucket) = mutation.written_bucket() else { continue };
        let takeover = mandate(apply.view, bucket)?.and_then(|known| known.takeover);
        if takeover.is_some_and(|takeover| takeover.holds_back(entry.stamp.datacenter, entry.cursor(), &entry.cursors))
            && !Planted::LateDecisionApplies.is_enabled()
            && let Some((bucket, key, row)) = version_of(entry.clone(), mutation.clone())
        {
            first.get_or_insert(index);
            let name = (bucket, key.clone(), row.version.stamp(), row.kind == VersionKind::Tombstone);
            writes.insert(name, LateWrite::new((bucket, key), row, entry.stamp.timestamp, entry.cursor()));
        }
    }
    Ok(first.map(|first| ForeignOutcome::Late { first, writes: writes.into_values().collect() }))
}

/// Whether the last takeover of a bucket has deposed this datacenter.
pub(super) fn has_deposed(
    apply: &Apply<'_, '_>,
    bucket: BucketId,
    datacenter: DatacenterId,
) -> Result<bool, MachineError> {
    let takeover = mandate(apply.view, bucket)?.and_then(|known| known.takeover);
    Ok(takeover.is_some_and(|takeover| takeover.deposed.contains(&datacenter)))
}
