//! Creates, changes and deletes buckets in the catalog, the partition that stores buckets and users.
//!
//! This module does not check permissions; the gateways do that. Before a bucket is deleted, the calling code blocks
//! the bucket's writes in every datacenter with a write freeze (freeze-bucket-everywhere). This module only performs
//! the last step of the deletion.
//!
//! Invariants: a bucket's id derives from its name and the number of earlier deletions of that name
//! (bucket-id-from-name); a bucket's row is never removed.

use meridian_types::{BucketId, BucketName, FeatureLevel, Stamp};

use crate::apply::machine::MachineError;
use crate::apply::{Apply, forks, write_freezes};
use crate::buckets::merge::{LostSetting, merge_bucket};
use crate::buckets::operations::{BucketOperation, BucketOutcome};
use crate::buckets::row::{BucketRow, BucketSettings, BucketState, SettingChange, SettingStamp, StoredBucket};
use crate::buckets::write_freezes::WriteFreezeAttempt;
use crate::buckets::{names, sets};
use crate::command::{Operation, Outcome, Refusal};
use crate::conflicts::ConflictRow;
use crate::keys;
use crate::log::mutations::Mutation;
use crate::record::Row;

pub(super) fn create_bucket(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    name: BucketName,
    settings: BucketSettings,
    owner: String,
) -> Result<Outcome, MachineError> {
    let deletions = match names::bucket(apply.view, &name)? {
        Some(row) if row.is_active() => {
            return Ok(Outcome::Bucket(BucketOutcome::Created { bucket: row.id, existed: true }));
        }
        Some(row) => row.deletions,
        None => 0,
    };
    // bucket-id-from-name: no other datacenter has to be contacted
    let Some(id) = settings.bucket_id(&name, deletions) else { return Ok(Outcome::Refused(Refusal::Misdirected)) };
    let state = BucketState::Active;
    let set = settings.differences(&BucketSettings::default());
    let changes = set.into_iter().map(|name| (name, setting_stamp(apply, stamp))).collect();
    let (created, updated) = (stamp, stamp);
    let row = BucketRow { name, id, deletions, created, updated, owner, state, settings, changes, artificial: None };
    change_bucket(apply, row)?;
    Ok(Outcome::Bucket(BucketOutcome::Created { bucket: id, existed: false }))
}

pub(super) fn delete_bucket(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    name: &BucketName,
    bucket: BucketId,
) -> Result<Outcome, MachineError> {
    let Some(row) = names::bucket(apply.view, name)? else { return Ok(Outcome::Refused(Refusal::NoSuchBucket)) };
    if !row.is_active() || row.id != bucket {
        return Ok(Outcome::Refused(Refusal::BucketGone));
    }
    let deletions = row.deletions + 1;
    change_bucket(apply, BucketRow { deletions, updated: stamp, state: BucketState::Deleted, ..row })?;
    Ok(Outcome::Bucket(BucketOutcome::Deleted))
}

pub(super) fn change_setting(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    change: SettingChange,
) -> Result<Outcome, MachineError> {
    let Some(mut row) = names::bucket_by_id(apply.view, bucket)? else {
        return Ok(Outcome::Refused(Refusal::NoSuchBucket));
    };
    if !row.is_active() {
        return Ok(Outcome::Refused(Refusal::BucketGone));
    }
    if !row.settings.takes(&change) {
        return Ok(Outcome::Refused(Refusal::PreconditionFailed));
    }
    let name = change.name();
    row.settings.change(change);
    row.take_owner_from_settings();
    row.changes.insert(name, setting_stamp(apply, stamp));
    change_bucket(apply, BucketRow { updated: stamp, ..row })?;
    Ok(Outcome::Bucket(BucketOutcome::Updated))
}

/// Performs an operation that all datacenters agreed on. For that agreement, `attempt` has frozen the bucket in
/// every datacenter. The attempt must still hold its write freeze in the catalog. The raft entry that performs the
/// operation also lifts that freeze.
pub(super) fn under_write_freeze(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    attempt: WriteFreezeAttempt,
    operation: Operation,
) -> Result<Outcome, MachineError> {
    if !write_freezes::holds_write_freeze(apply, bucket, attempt)? {
        return Ok(Outcome::Refused(Refusal::Frozen));
    }
    let outcome = match operation {
        // A bucket of this name may have been created and deleted since the attempt began. The id of the new bucket
        // would then differ from the frozen id, so refuse to create the bucket.
        Operation::Bucket(BucketOperation::Create { name, .. }) if next_bucket_id(apply, &name)? != bucket => {
            Outcome::Refused(Refusal::Frozen)
        }
        Operation::Bucket(BucketOperation::Create { name, settings, owner }) => {
            create_bucket(apply, stamp, name, settings, owner)?
        }
        Operation::Bucket(BucketOperation::Delete { name, bucket: of }) if of == bucket => {
            delete_bucket(apply, stamp, &name, bucket)?
        }
        Operation::Bucket(BucketOperation::Change { bucket: of, change }) if of == bucket => {
            change_setting(apply, stamp, bucket, change)?
        }
        _ => Outcome::Refused(Refusal::Misdirected),
    };
    write_freezes::write_freeze(apply, bucket, attempt, false)?;
    Ok(outcome)
}

/// The id of the active bucket of this name, or of the next bucket to be created with it.
fn next_bucket_id(apply: &Apply<'_, '_>, name: &BucketName) -> Result<BucketId, MachineError> {
    let deletions = names::bucket(apply.view, name)?.map_or(0, |row| row.deletions);
    Ok(BucketId::derive(name, deletions))
}

fn setting_stamp(apply: &Apply<'_, '_>, stamp: Stamp) -> SettingStamp {
    SettingStamp { stamp, origin: apply.next_position(), cursors: apply.state.cursors.clone() }
}

/// Stores a bucket row that was changed locally, and appends it to the log. The entry's stamp is `row.updated`.
fn change_bucket(apply: &mut Apply<'_, '_>, mut row: BucketRow) -> Result<(), MachineError> {
    if apply.level() >= FeatureLevel::ARTIFICIAL {
        row.artificial = Some(row.updated.timestamp);
    }
    let (stamp, origin, cursors) = (row.updated, apply.next_position(), apply.state.cursors.clone());
    let mutation = Mutation::Bucket(row.into_stored());
    apply.append_log(stamp, mutation.encode());
    let Mutation::Bucket(row) = mutation else { unreachable!("made above") };
    place_bucket(apply, StoredBucket { row, origin, cursors })
}

/// Merges a bucket row, local or remote. Concurrent creates become one bucket; discarded values are recorded as
/// conflicts (bucket-id-from-name).
pub(super) fn place_bucket(apply: &mut Apply<'_, '_>, incoming: StoredBucket) -> Result<(), MachineError> {
    let existing = names::stored_bucket(apply.view, &incoming.row.name)?;
    let outcome = merge_bucket(existing.as_ref(), &incoming);
    let row = &outcome.merged.row;
    if let Some((winner, lost)) = outcome.lost {
        let (name, id, loser) = (lost.name.clone(), lost.id, lost.updated);
        let conflict = ConflictRow::Bucket { name, winner, loser, lost: Box::new(lost) };
        apply.record_conflict(id, "", &conflict)?;
    }
    for LostSetting { setting, winner, loser } in outcome.lost_settings {
        let conflict = ConflictRow::Setting { name: row.name.clone(), setting, winner, loser };
        apply.record_conflict(row.id, &setting.to_string(), &conflict)?;
    }
    apply.view.put(keys::bucket_name(row.id, &row.name), Vec::new());
    if incoming.row.id != row.id {
        // The incoming row belongs to an earlier bucket of this name. This datacenter may never have stored a row
        // for that bucket, so record its id too. The earlier bucket is then known to be deleted, and its write
        // freezes are recognized as permanent.
        apply.view.put(keys::bucket_name(incoming.row.id, &row.name), Vec::new());
    }
    sets::index(apply.view, existing.as_ref().map(|stored| &stored.row), row)?;
    apply.view.put(keys::bucket(&row.name), outcome.merged.to_record());
    forks::claim_name_of(apply, row)
}
