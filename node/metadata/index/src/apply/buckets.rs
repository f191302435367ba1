//! Creates, changes and deletes buckets in the catalog, the partition that stores buckets and users.
//!
//! This module does not check permissions; the gateways do that. Before a bucket is deleted, the calling code blocks
//! the bucket's writes in every datacenter with a write freeze (freeze-bucket-everywhere). This module only performs
//! the last step of the deletion.
//!
//! Invariants: a bucket's id derives from its name, its creator and the number of earlier deletions of that name
//! (bucket-id-from-name); every name that a bucket has had keeps a row.

use meridian_types::{BucketId, BucketName, FeatureLevel, Stamp};

use crate::apply::machine::MachineError;
use crate::apply::{Apply, forks, write_freezes};
use crate::buckets::merge::{BucketMerge, LostSetting, merge_bucket};
use crate::buckets::names;
use crate::buckets::operations::{BucketOperation, BucketOutcome};
use crate::buckets::owned::next_bucket_id;
use crate::buckets::row::{BucketRow, BucketSettings, BucketState, SettingChange, SettingStamp, StoredBucket};
use crate::buckets::write_freezes::WriteFreezeAttempt;
use crate::command::{Operation, Outcome, Refusal};
use crate::conflicts::ConflictRow;
use crate::creations::{self, Creation};
use crate::keys;
use crate::log::mutations::Mutation;

/// `frozen` is the id on which all datacenters have agreed, if they were asked.
pub(super) fn create_bucket(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    (name, frozen): (BucketName, Option<BucketId>),
    settings: BucketSettings,
    owner: String,
) -> Result<Outcome, MachineError> {
    let before = names::bucket(apply.view, &name)?;
    let deletions = before.as_ref().map_or(0, |row| row.deletions);
    let creation = Creation::new(name.as_str(), deletions, owner.clone(), stamp);
    // The coordinator may know another feature level than this catalog, so it chooses between the two kinds of id. Any
    // other id means that a bucket of this name was created and deleted since the attempt began.
    if frozen.is_some_and(|id| id != creation.id() && id != BucketId::derive(&name, deletions)) {
        return Ok(Outcome::Refused(Refusal::Frozen));
    }
    if let Some(row) = before.as_ref().filter(|row| row.is_active()) {
        return Ok(Outcome::Bucket(BucketOutcome::Created { bucket: row.id, existed: true }));
    }
    let id = match settings.has_random_name() {
        true => settings.bucket_id(&name, deletions),
        false => Some(frozen.unwrap_or_else(|| next_bucket_id(&name, before.as_ref(), &owner, apply.level()))),
    };
    let Some(id) = id else { return Ok(Outcome::Refused(Refusal::Misdirected)) };
    let (state, creation) = (BucketState::Active, Some(creation).filter(|creation| creation.id() == id));
    let set = settings.differences(&BucketSettings::default());
    let changes = set.into_iter().map(|name| (name, setting_stamp(apply, stamp))).collect();
    let (created, updated, artificial) = (stamp, stamp, None);
    let row =
        BucketRow { name, id, deletions, created, updated, owner, state, settings, changes, creation, artificial };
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
        Operation::Bucket(BucketOperation::Create { name, settings, owner }) => {
            create_bucket(apply, stamp, (name, Some(bucket)), settings, owner)?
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

/// Merges a bucket row, local or remote. Concurrent creates of one owner become one bucket; discarded values are
/// recorded as conflicts (bucket-id-from-name).
pub(super) fn place_bucket(apply: &mut Apply<'_, '_>, incoming: StoredBucket) -> Result<(), MachineError> {
    if incoming.row.creation.is_none() {
        // The row is dropped if a later bucket has its name. Its id still shows that it is deleted, so that its write
        // freezes are recognized as permanent.
        apply.view.put(keys::bucket_name(incoming.row.id, &incoming.row.name), Vec::new());
    }
    let mut outcome = None;
    creations::place(apply.view, incoming, |existing, incoming| {
        outcome.insert(merge_bucket(existing, &incoming)).merged.clone()
    })?;
    let Some(BucketMerge { merged: StoredBucket { row, .. }, lost, lost_settings }) = outcome else { return Ok(()) };
    if let Some((winner, lost)) = lost {
        let (name, id, loser) = (lost.name.clone(), lost.id, lost.updated);
        let conflict = ConflictRow::Bucket { name, winner, loser, lost: Box::new(lost) };
        apply.record_conflict(id, "", &conflict)?;
    }
    for LostSetting { setting, winner, loser } in lost_settings {
        let conflict = ConflictRow::Setting { name: row.name.clone(), setting, winner, loser };
        apply.record_conflict(row.id, &setting.to_string(), &conflict)?;
    }
    forks::claim_name_of(apply, &row)
}
