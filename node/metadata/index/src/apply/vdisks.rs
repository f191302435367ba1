//! Creates the buckets of virtual disks, and decides which operations may change them.
//!
//! Invariants (`generations-fence-writes`): a fence only rises. Without a fence of the present incarnation, no
//! generation writes.

use meridian_types::{BucketId, Planted, Stamp};

use crate::apply::machine::MachineError;
use crate::apply::{Apply, buckets};
use crate::buckets::vdisks::names::disk;
use crate::buckets::vdisks::{DESCRIPTOR_KEY, VdiskFence, VdiskPass, VdiskWriter};
use crate::record::{Row, read};
use crate::{
    BucketOperation, BucketOutcome, DocumentKind, ImportOperation, ObjectOperation, Operation, Outcome,
    RecoveryOperation, Refusal, RenameOperation, UploadOperation, VdiskOperation, keys,
};

pub(super) fn change_vdisk(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    change: VdiskOperation,
) -> Result<Outcome, MachineError> {
    match change {
        VdiskOperation::Create { deadline, .. } if stamp.timestamp > deadline => {
            Ok(Outcome::Refused(Refusal::TookTooLong))
        }
        VdiskOperation::Create { own_name, mut label, mut settings, owner, .. } => {
            label.turn = match disk(apply.view, &label.name)? {
                Some(known) if known.row.is_active() => {
                    return Ok(Outcome::Bucket(BucketOutcome::Created { bucket: known.row.id, existed: true }));
                }
                Some(deleted) => deleted.label.turn + 1,
                None => 0,
            };
            settings.documents.insert(DocumentKind::Vdisk, label.document());
            buckets::create_bucket(apply, stamp, (own_name, None), settings.without_home(), owner)
        }
        VdiskOperation::Fence { bucket, generation, writer } => {
            let (row_key, new) = (keys::vdisk_fence(bucket), fence_of(apply, generation, writer));
            if let Some(old) = read::<VdiskFence>(apply.view, &row_key)? {
                // Writes of the host may have been lost with the old incarnation. A node repeats its work.
                let least =
                    if old.incarnation == new.incarnation { old.writer } else { old.writer.max(VdiskWriter::Node) };
                if (generation, writer) < (old.generation, least) {
                    return Ok(Outcome::Refused(Refusal::GenerationEnded));
                }
            }
            apply.view.put(row_key, new.to_record());
            apply.stamped(stamp);
            Ok(Outcome::VdiskFenced { stamp })
        }
    }
}

fn fence_of(apply: &Apply<'_, '_>, generation: u64, writer: VdiskWriter) -> VdiskFence {
    VdiskFence { generation, writer, incarnation: apply.state.incarnation }
}

/// Whether a bucket can have a write freeze. A disk has fences instead.
pub(super) fn can_freeze(bucket: BucketId) -> bool {
    !bucket.is_vdisk()
}

/// The outcome with which a disk refuses an operation. `None` also if the operation changes no disk.
pub(super) fn vdisk_refusal(
    apply: &Apply<'_, '_>,
    operation: &Operation,
    pass: Option<VdiskPass>,
) -> Result<Option<Outcome>, MachineError> {
    let Some(bucket) = operation.guarded_bucket().filter(|bucket| bucket.is_vdisk()) else { return Ok(None) };
    let key = match operation {
        Operation::Object(ObjectOperation::Put { key, .. } | ObjectOperation::Delete { key, .. }) => Some(key),
        Operation::Restore(step) => step.write().map(|write| &write.key),
        Operation::Import(ImportOperation::Put { .. }) if pass == Some(VdiskPass::Inherited) => return Ok(None),
        _ => None,
    };
    Ok(match (pass, key.map(|key| key.as_str() == DESCRIPTOR_KEY)) {
        (Some(VdiskPass::Descriptor), Some(true)) => None,
        (Some(VdiskPass::Generation(generation, writer @ (VdiskWriter::Host | VdiskWriter::Node))), Some(false)) => {
            let is_current = read(apply.view, &keys::vdisk_fence(bucket))? == Some(fence_of(apply, generation, writer));
            (!is_current && !Planted::FenceIgnored.is_enabled()).then_some(Outcome::Refused(Refusal::GenerationEnded))
        }
        _ => Some(Outcome::Refused(Refusal::NotForVdisks)),
    })
}

impl Operation {
    /// The bucket for which this operation needs a pass, if it is a disk. Each new operation must be listed here.
    fn guarded_bucket(&self) -> Option<BucketId> {
        match self {
            // It changes nothing that a host can see.
            Self::Object(ObjectOperation::Annotate { change: crate::Change::SealedKey(_), .. }) => None,
            Self::Object(
                ObjectOperation::Put { bucket, .. }
                | ObjectOperation::Delete { bucket, .. }
                | ObjectOperation::DeleteMatched { bucket, .. }
                | ObjectOperation::DeleteVersion { bucket, .. }
                | ObjectOperation::Annotate { bucket, .. }
                | ObjectOperation::DeleteRead { bucket, .. }
                | ObjectOperation::RemoveRead { bucket, .. }
                | ObjectOperation::ReplaceRead { bucket, .. },
            )
            | Self::Upload(
                UploadOperation::Create { bucket, .. }
                | UploadOperation::PutPart { bucket, .. }
                | UploadOperation::Complete { bucket, .. }
                | UploadOperation::Abort { bucket, .. },
            )
            | Self::Rename(
                RenameOperation::PrepareMove { bucket, .. }
                | RenameOperation::ClaimName { bucket, .. }
                | RenameOperation::TakeChunks { bucket, .. }
                | RenameOperation::TakeCopy { bucket, .. }
                | RenameOperation::EndMove { bucket, .. }
                | RenameOperation::RemoveOldName { bucket, .. }
                | RenameOperation::RemoveCopiedName { bucket, .. }
                | RenameOperation::RestoreCopiedName { bucket, .. }
                | RenameOperation::WriteOldName { bucket, .. },
            )
            | Self::Import(
                ImportOperation::Put { bucket, .. }
                | ImportOperation::Remove { bucket, .. }
                | ImportOperation::Withdraw { bucket, .. },
            )
            | Self::Drive { bucket, .. }
            | Self::Recovery(RecoveryOperation::ExpectLateWrites { bucket, .. }) => Some(*bucket),
            Self::Object(ObjectOperation::Edit(edit)) => Some(edit.bucket),
            Self::Object(ObjectOperation::Transition(change)) => Some(change.bucket),
            Self::HandOver(change) => Some(change.succession.bucket),
            Self::Restore(step) => step.write().map(|write| write.bucket),
            Self::Bucket(BucketOperation::Change { bucket, change }) => {
                crate::BucketKind::Vdisk.missing_for(change).map(|_| *bucket)
            }
            // These remove only rows whose bytes are lost, and markers that hide nothing.
            Self::Recovery(RecoveryOperation::FallBack { .. }) | Self::Fork(_) => None,
            Self::Takeover(step) => Some(step.bucket()),
            Self::Recovery(RecoveryOperation::ReviewConflicts { .. } | RecoveryOperation::EndLostFile { .. }) => None,
            // A client's DeleteBucket has a write freeze, which no disk allows.
            Self::Bucket(BucketOperation::Create { .. } | BucketOperation::Delete { .. }) => None,
            Self::Rename(RenameOperation::DecideMove { .. }) | Self::Vdisk(_) | Self::Hold(_) | Self::Catalog(_) => {
                None
            }
        }
    }
}
