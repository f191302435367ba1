//! Passes each operation to the code of its subject.

use meridian_types::Stamp;

use crate::apply::machine::MachineError;
use crate::apply::objects::{self, New, Source};
use crate::apply::uploads::{self, Choice};
use crate::apply::{
    Apply, buckets, deciders, derived, drives, edits, fall_backs, forks, holds, imports, moves, restores, takeovers,
    users, vdisks, views,
};
use crate::log::mutations::Mutation;
use crate::reservations::reserve;
use crate::tables::classes::ClassRow;
use crate::tables::datacenters::DatacenterRow;
use crate::tables::kms_keys::KmsKeyRow;
use crate::tables::remotes::RemoteRow;
use crate::tables::table::Table;
use crate::{
    BucketOperation, CatalogOperation, ImportOperation, ObjectOperation, Operation, Outcome, RecoveryOperation,
    Refusal, RenameOperation, SettingChange, TableRow, UploadOperation, UploadRow, VersionKind, VersionMode, keys,
};

pub(super) fn operation(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    operation: Operation,
) -> Result<Outcome, MachineError> {
    match operation {
        Operation::Object(operation) => object_operation(apply, stamp, operation),
        Operation::Upload(operation) => upload_operation(apply, stamp, operation),
        Operation::Rename(operation) => rename_operation(apply, stamp, operation),
        Operation::Import(operation) => import_operation(apply, stamp, operation),
        Operation::Drive { bucket, key, read, step } => drives::drive_step(apply, stamp, bucket, key, read, step),
        Operation::Recovery(operation) => recovery_operation(apply, stamp, operation),
        Operation::Restore(operation) => restores::restore_step(apply, stamp, *operation),
        Operation::Fork(operation) => forks::change_fork(apply, stamp, *operation),
        Operation::Vdisk(operation) => vdisks::change_vdisk(apply, stamp, *operation),
        Operation::Bucket(operation) => bucket_operation(apply, stamp, operation),
        Operation::Hold(operation) => holds::hold(apply, stamp, *operation),
        Operation::Catalog(operation) => catalog_operation(apply, stamp, operation),
        Operation::HandOver(change) => deciders::hand_over(apply, stamp, *change),
        Operation::Takeover(operation) => takeovers::step(apply, stamp, *operation),
    }
}

fn object_operation(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    operation: ObjectOperation,
) -> Result<Outcome, MachineError> {
    match operation {
        ObjectOperation::Put { bucket, key, mode, body, condition } => {
            objects::put(apply, stamp, bucket, key, New::of(mode, VersionKind::Object(body)), &condition)
        }
        ObjectOperation::Edit(edit) => edits::edit(apply, stamp, *edit),
        ObjectOperation::Delete { bucket, key, mode, condition } => {
            objects::delete(apply, stamp, bucket, key, mode, &condition)
        }
        ObjectOperation::DeleteMatched { bucket, key, mode, condition } => {
            derived::delete_matched(apply, stamp, bucket, key, mode, &condition)
        }
        ObjectOperation::DeleteVersion { bucket, key, version, condition, bypass_governance } => {
            objects::delete_version(apply, stamp, bucket, key, version, &condition, bypass_governance)
        }
        ObjectOperation::Annotate { bucket, key, version, change, bypass_governance, read } => {
            objects::annotate(apply, stamp, bucket, key, version, read, change, bypass_governance)
        }
        ObjectOperation::ReplaceRead { bucket, key, mode, body, read } => {
            derived::replace_read(apply, stamp, bucket, key, mode, *body, read)
        }
        ObjectOperation::DeleteRead { bucket, key, mode, read } => {
            derived::delete_read(apply, stamp, bucket, key, mode, read)
        }
        ObjectOperation::RemoveRead { bucket, key, version, read } => {
            derived::remove_read(apply, stamp, bucket, key, version, read)
        }
        ObjectOperation::Transition(change) => apply.transition(stamp, *change),
    }
}

fn upload_operation(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    operation: UploadOperation,
) -> Result<Outcome, MachineError> {
    match operation {
        UploadOperation::Create { bucket, key, upload, attributes, initiated, checksum } => {
            let row = UploadRow { key, upload, attributes, initiated, checksum };
            uploads::create_upload(apply, stamp, bucket, row)
        }
        UploadOperation::PutPart { bucket, key, upload, number, part } => {
            uploads::put_part(apply, stamp, bucket, &key, upload, number, part)
        }
        UploadOperation::Complete { bucket, key, upload, parts, mode, condition, checksums } => {
            let choice = Choice { parts, mode, condition, checksums };
            uploads::complete_upload(apply, stamp, bucket, key, upload, choice)
        }
        UploadOperation::Abort { bucket, key, upload } => uploads::abort_upload(apply, stamp, bucket, &key, upload),
    }
}

fn rename_operation(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    operation: RenameOperation,
) -> Result<Outcome, MachineError> {
    match operation {
        RenameOperation::PrepareMove { bucket, key, version, to } => {
            moves::prepare_move(apply, stamp, bucket, &key, version, to)
        }
        RenameOperation::TakeChunks { bucket, key, body, condition, name, old_names } => {
            let from = (name, Source::Renamed(old_names));
            moves::take_chunks(apply, stamp, bucket, key, VersionMode::Null, *body, &condition, from)
        }
        RenameOperation::ClaimName { bucket, key, mode, read, to, chunks } => {
            derived::claim_name(apply, stamp, bucket, key, mode, read, to, chunks)
        }
        RenameOperation::TakeCopy { bucket, key, mode, body, condition, name, from } => {
            moves::take_chunks(apply, stamp, bucket, key, mode, *body, &condition, (name, Source::Copied(from)))
        }
        RenameOperation::DecideMove { name } => moves::decide_move(apply, stamp, name),
        RenameOperation::EndMove { bucket, key, version, reserved, is_taken } => {
            moves::end_move(apply, stamp, bucket, key, version, reserved, is_taken)
        }
        RenameOperation::RemoveOldName { bucket, name, chunks } => {
            moves::remove_old_name(apply, stamp, bucket, name, chunks)
        }
        RenameOperation::RemoveCopiedName { bucket, key, mode, after, chunks } => {
            derived::complete_copied_name(apply, stamp, bucket, key, after, mode, chunks)
        }
        RenameOperation::RestoreCopiedName { bucket, key, after } => {
            derived::restore_copied_name(apply, stamp, bucket, key, after)
        }
        RenameOperation::WriteOldName { bucket, key, after } => {
            fall_backs::write_old_name(apply, stamp, bucket, key, after)
        }
    }
}

fn import_operation(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    operation: ImportOperation,
) -> Result<Outcome, MachineError> {
    match operation {
        ImportOperation::Put { bucket, key, mode, body, original, condition, upload } => {
            let kind = body.map_or(VersionKind::DeleteMarker, |body| VersionKind::Object(*body));
            let new = New { mode, kind, original: Some(original) };
            imports::import(apply, stamp, bucket, key, new, &condition, upload)
        }
        ImportOperation::Remove { bucket, key, version, condition, bypass_governance } => {
            imports::remove_imported(apply, stamp, bucket, key, version, &condition, bypass_governance)
        }
        ImportOperation::Withdraw { bucket, key, version, stamp: removed } => {
            imports::withdraw(apply, stamp, bucket, key, version, removed)
        }
    }
}

fn recovery_operation(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    operation: RecoveryOperation,
) -> Result<Outcome, MachineError> {
    match operation {
        RecoveryOperation::FallBack { bucket, key, version, lost, to, lost_with } => {
            let (name, to) = ((bucket, key), to.map(|to| *to));
            match lost_with {
                Some(lost_with) => fall_backs::revert_lost(apply, stamp, name, version, lost, to, lost_with),
                None => fall_backs::fall_back(apply, stamp, name, version, lost, to),
            }
        }
        RecoveryOperation::ExpectLateWrites { bucket, from } => {
            apply.view.put(keys::takeover(bucket, from), Vec::new());
            Ok(Outcome::LateWritesExpected)
        }
        RecoveryOperation::ReviewConflicts { bucket, .. } => apply.review_conflicts(bucket),
        RecoveryOperation::EndLostFile { bucket, key, loser } => {
            apply.view.delete(keys::lost_file(loser, bucket, key.as_str()));
            Ok(Outcome::ConflictsReviewed)
        }
    }
}

fn bucket_operation(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    operation: BucketOperation,
) -> Result<Outcome, MachineError> {
    match operation {
        BucketOperation::Create { name, settings, owner } => {
            buckets::create_bucket(apply, stamp, (name, None), settings.without_home(), owner)
        }
        BucketOperation::Delete { name, bucket } => buckets::delete_bucket(apply, stamp, &name, bucket),
        // A bucket's home changes only under a write freeze.
        BucketOperation::Change { change: SettingChange::Home(_), .. } => Ok(Outcome::Refused(Refusal::Misdirected)),
        BucketOperation::Change { bucket, change } => buckets::change_setting(apply, stamp, bucket, change),
    }
}

fn catalog_operation(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    operation: CatalogOperation,
) -> Result<Outcome, MachineError> {
    match operation {
        CatalogOperation::ChangeUser { name, change } => users::change_user(apply, stamp, name, *change),
        CatalogOperation::ChangeGroup { name, change } => users::change_group(apply, stamp, name, change),
        CatalogOperation::ChangeKmsKey { id, change } => {
            write_row(apply, change.applied(stamp, &id, KmsKeyRow::named(apply.view, &id)?)).map(Outcome::KmsKey)
        }
        CatalogOperation::PutClass { name, settings, seen } => {
            let known = ClassRow::named(apply.view, &name)?;
            let row = ClassRow::changed((name, known), seen.as_deref(), settings, stamp, apply.level());
            write_row(apply, row).map(Outcome::Row)
        }
        CatalogOperation::PutRemote { name, change, seen } => {
            let known = RemoteRow::named(apply.view, &name)?;
            write_row(apply, change.applied(stamp, name, known, seen)).map(Outcome::Row)
        }
        CatalogOperation::ChangeDatacenter { row, before } => {
            let refusal = row.refusal(&DatacenterRow::all(apply.view)?, before);
            write_row(apply, refusal.map_or(Ok(DatacenterRow { changed: stamp, ..*row }), Err)).map(Outcome::Datacenter)
        }
        CatalogOperation::ReserveName { digest, by } => {
            Ok(Outcome::NameReserved { is_granted: reserve(apply.view, digest, by, stamp.timestamp)? })
        }
        CatalogOperation::LearnView { bucket, view } => {
            views::learn(apply, stamp, bucket, *view).map(|()| Outcome::Row(Ok(())))
        }
        CatalogOperation::Vote { bucket, motion } => views::vote(apply, stamp, bucket, &motion),
    }
}

/// Logs and stores the new row of a table, unless the change was refused.
fn write_row<E>(
    apply: &mut Apply<'_, '_>,
    changed: Result<impl Into<TableRow>, E>,
) -> Result<Result<(), E>, MachineError> {
    let row: TableRow = match changed {
        Ok(row) => row.into(),
        Err(refusal) => return Ok(Err(refusal)),
    };
    row.place(apply.view)?;
    apply.append_log(row.updated(), Mutation::Table(row).encode());
    Ok(Ok(()))
}
