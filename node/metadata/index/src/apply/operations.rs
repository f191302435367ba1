//! Passes each operation to the code of its subject.

use meridian_types::Stamp;

use crate::apply::Apply;
use crate::apply::machine::MachineError;
use crate::apply::objects::{New, Source};
use crate::apply::uploads::Choice;
use crate::log::mutations::Mutation;
use crate::tables::classes::ClassRow;
use crate::tables::datacenters::DatacenterRow;
use crate::tables::kms_keys::KmsKeyRow;
use crate::tables::remotes::RemoteRow;
use crate::tables::table::Table;
use crate::{
    BucketOperation, CatalogOperation, ImportOperation, ObjectOperation, Operation, Outcome, RecoveryOperation,
    Refusal, RenameOperation, SettingChange, TableRow, UploadOperation, UploadRow, VersionKind, VersionMode, keys,
};

impl Apply<'_, '_> {
    pub(super) fn operation(&mut self, stamp: Stamp, operation: Operation) -> Result<Outcome, MachineError> {
        match operation {
            Operation::Object(operation) => self.object_operation(stamp, operation),
            Operation::Upload(operation) => self.upload_operation(stamp, operation),
            Operation::Rename(operation) => self.rename_operation(stamp, operation),
            Operation::Import(operation) => self.import_operation(stamp, operation),
            Operation::Drive { bucket, key, read, step } => self.drive_step(stamp, (bucket, key), read, step),
            Operation::Recovery(operation) => self.recovery_operation(stamp, operation),
            Operation::Restore(operation) => self.restore_step(stamp, *operation),
            Operation::Fork(operation) => self.change_fork(stamp, *operation),
            Operation::Disk(operation) => self.change_disk(stamp, *operation),
            Operation::Bucket(operation) => self.bucket_operation(stamp, operation),
            Operation::Hold(operation) => self.hold(stamp, *operation),
            Operation::Catalog(operation) => self.catalog_operation(stamp, operation),
        }
    }

    fn object_operation(&mut self, stamp: Stamp, operation: ObjectOperation) -> Result<Outcome, MachineError> {
        match operation {
            ObjectOperation::Put { bucket, key, mode, body, condition } => {
                self.put(stamp, bucket, key, New::of(mode, VersionKind::Object(body)), &condition)
            }
            ObjectOperation::Edit(edit) => self.edit(stamp, *edit),
            ObjectOperation::Delete { bucket, key, mode, condition } => {
                self.delete(stamp, bucket, key, mode, &condition)
            }
            ObjectOperation::DeleteVersion { bucket, key, version, condition, bypass_governance } => {
                self.delete_version(stamp, bucket, key, version, &condition, bypass_governance)
            }
            ObjectOperation::Annotate { bucket, key, version, change, bypass_governance, read } => {
                self.annotate(stamp, bucket, key, (version, read), change, bypass_governance)
            }
            ObjectOperation::ReplaceRead { bucket, key, mode, body, read } => {
                self.replace_read(stamp, (bucket, key), (mode, *body), read)
            }
            ObjectOperation::DeleteRead { bucket, key, mode, read } => {
                self.delete_read(stamp, (bucket, key), mode, read)
            }
            ObjectOperation::RemoveRead { bucket, key, version, read } => {
                self.remove_read(stamp, (bucket, key), version, read)
            }
            ObjectOperation::Transition(change) => self.transition(stamp, *change),
        }
    }

    fn upload_operation(&mut self, stamp: Stamp, operation: UploadOperation) -> Result<Outcome, MachineError> {
        match operation {
            UploadOperation::Create { bucket, key, upload, attributes, initiated, checksum } => {
                let row = UploadRow { key, upload, attributes, initiated, checksum };
                self.create_upload(stamp, bucket, row)
            }
            UploadOperation::PutPart { bucket, key, upload, number, part } => {
                self.put_part(stamp, bucket, &key, upload, number, part)
            }
            UploadOperation::Complete { bucket, key, upload, parts, mode, condition, checksums } => {
                let choice = Choice { parts, mode, condition, checksums };
                self.complete_upload(stamp, bucket, key, upload, choice)
            }
            UploadOperation::Abort { bucket, key, upload } => self.abort_upload(stamp, bucket, &key, upload),
        }
    }

    fn rename_operation(&mut self, stamp: Stamp, operation: RenameOperation) -> Result<Outcome, MachineError> {
        match operation {
            RenameOperation::LendChunks { bucket, key, version, to } => {
                self.lend_chunks(stamp, bucket, &key, version, to)
            }
            RenameOperation::TakeChunks { bucket, key, body, condition, name, old_names } => {
                let from = (name, Source::Renamed(old_names));
                self.take_chunks(stamp, (bucket, key), (VersionMode::Null, *body), &condition, from)
            }
            RenameOperation::ClaimName { bucket, key, mode, read, to, chunks } => {
                self.claim_name(stamp, (bucket, key), (mode, read), to, chunks)
            }
            RenameOperation::TakeCopy { bucket, key, mode, body, condition, name, from } => {
                self.take_chunks(stamp, (bucket, key), (mode, *body), &condition, (name, Source::Copied(from)))
            }
            RenameOperation::DecideLoan { name } => self.decide_loan(stamp, name),
            RenameOperation::EndLoan { bucket, key, version, lent, is_taken } => {
                self.end_loan(stamp, (bucket, key), version, lent, is_taken)
            }
            RenameOperation::RemoveOldName { bucket, name, chunks } => {
                self.remove_old_name(stamp, bucket, name, chunks)
            }
            RenameOperation::RemoveCopiedName { bucket, key, mode, after, chunks } => {
                self.complete_copied_name(stamp, (bucket, key), (after, mode), chunks)
            }
            RenameOperation::RestoreCopiedName { bucket, key, after } => {
                self.restore_copied_name(stamp, (bucket, key), after)
            }
        }
    }

    fn import_operation(&mut self, stamp: Stamp, operation: ImportOperation) -> Result<Outcome, MachineError> {
        match operation {
            ImportOperation::Put { bucket, key, mode, body, original, condition } => {
                let kind = body.map_or(VersionKind::DeleteMarker, |body| VersionKind::Object(*body));
                self.import(stamp, bucket, key, New { mode, kind, original: Some(original) }, &condition)
            }
            ImportOperation::Remove { bucket, key, version, condition, bypass_governance } => {
                self.remove_imported(stamp, (bucket, key), version, &condition, bypass_governance)
            }
            ImportOperation::Withdraw { bucket, key, version, stamp: removed } => {
                self.withdraw(stamp, (bucket, key), version, removed)
            }
        }
    }

    fn recovery_operation(&mut self, stamp: Stamp, operation: RecoveryOperation) -> Result<Outcome, MachineError> {
        match operation {
            RecoveryOperation::FallBack { bucket, key, version, lost, to, lost_with } => {
                let (name, to) = ((bucket, key), to.map(|to| *to));
                match lost_with {
                    Some(lost_with) => self.revert_lost(stamp, name, (version, lost), to, lost_with),
                    None => self.fall_back(stamp, name, (version, lost), to),
                }
            }
            RecoveryOperation::ExpectLateWrites { bucket, from } => {
                self.view.put(keys::takeover(bucket, from), Vec::new());
                Ok(Outcome::LateWritesExpected)
            }
        }
    }

    fn bucket_operation(&mut self, stamp: Stamp, operation: BucketOperation) -> Result<Outcome, MachineError> {
        match operation {
            BucketOperation::Create { name, settings, owner } => {
                self.create_bucket(stamp, name, settings.without_home(), owner)
            }
            BucketOperation::Delete { name, bucket } => self.delete_bucket(stamp, &name, bucket),
            // A bucket's home changes only under a write freeze.
            BucketOperation::Change { change: SettingChange::Home(_), .. } => {
                Ok(Outcome::Refused(Refusal::Misdirected))
            }
            BucketOperation::Change { bucket, change } => self.change_setting(stamp, bucket, change),
        }
    }

    fn catalog_operation(&mut self, stamp: Stamp, operation: CatalogOperation) -> Result<Outcome, MachineError> {
        match operation {
            CatalogOperation::ChangeUser { name, change } => self.change_user(stamp, name, *change),
            CatalogOperation::ChangeGroup { name, change } => self.change_group(stamp, name, change),
            CatalogOperation::ChangeKmsKey { id, change } => {
                self.write_row(change.applied(stamp, &id, KmsKeyRow::named(self.view, &id)?)).map(Outcome::KmsKey)
            }
            CatalogOperation::PutClass { name, settings, seen } => {
                let known = ClassRow::named(self.view, &name)?;
                self.write_row(ClassRow { name, settings, updated: stamp }.replacing(known, seen)).map(Outcome::Row)
            }
            CatalogOperation::PutRemote { name, change, seen } => {
                let known = RemoteRow::named(self.view, &name)?;
                self.write_row(change.applied(stamp, name, known, seen)).map(Outcome::Row)
            }
            CatalogOperation::ChangeDatacenter { row, before } => {
                let refusal = row.refusal(&DatacenterRow::all(self.view)?, before);
                self.write_row(refusal.map_or(Ok(DatacenterRow { changed: stamp, ..*row }), Err))
                    .map(Outcome::Datacenter)
            }
        }
    }

    /// Logs and stores the new row of a table, unless the change was refused.
    fn write_row<E>(&mut self, changed: Result<impl Into<TableRow>, E>) -> Result<Result<(), E>, MachineError> {
        let row: TableRow = match changed {
            Ok(row) => row.into(),
            Err(refusal) => return Ok(Err(refusal)),
        };
        row.place(self.view)?;
        self.append_log(row.updated(), Mutation::Table(row).encode());
        Ok(Ok(()))
    }
}
