//! The operation of a proposal. Each subject has its operations in a file of its own.

use meridian_types::encoding::VariantSince;
use meridian_types::{BucketId, ObjectKey, Stamp};
use serde::{Deserialize, Serialize};

use crate::buckets::forks::operations::ForkOperation;
use crate::buckets::operations::BucketOperation;
use crate::buckets::vdisks::operations::VdiskOperation;
use crate::deciders::HandOver;
use crate::deciders::takeovers::TakeoverOperation;
use crate::holds::operations::HoldOperation;
use crate::objects::imports::ImportOperation;
use crate::objects::operations::{Condition, ObjectOperation};
use crate::recovery::operations::RecoveryOperation;
use crate::renames::operations::RenameOperation;
use crate::restores::operations::RestoreOperation;
use crate::tables::operations::CatalogOperation;
use crate::uploads::operations::UploadOperation;
use crate::{DriveStep, GroupChange, KmsKeyChange, UniqueName, UserChange};

/// The subjects of partitions come first, then those that have rows in both places, then those of the catalog.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Operation {
    Object(ObjectOperation),
    Upload(UploadOperation),
    Rename(RenameOperation),
    Import(ImportOperation),
    /// Changes the row of a cloud drive that has the stamp `read`.
    Drive {
        bucket: BucketId,
        key: ObjectKey,
        read: Option<Stamp>,
        step: DriveStep,
    },
    Recovery(RecoveryOperation),
    Restore(Box<RestoreOperation>),
    Fork(Box<ForkOperation>),
    Vdisk(Box<VdiskOperation>),
    Bucket(BucketOperation),
    Hold(Box<HoldOperation>),
    Catalog(CatalogOperation),
    HandOver(#[serde(serialize_with = "VariantSince::<2>::serialize")] Box<HandOver>),
    Takeover(#[serde(serialize_with = "VariantSince::<2>::serialize")] Box<TakeoverOperation>),
}

macro_rules! subjects {
    ($($variant:ident($subject:ty)),*) => {$(
        impl From<$subject> for Operation {
            fn from(operation: $subject) -> Self {
                Self::$variant(operation.into())
            }
        }
    )*};
}

subjects!(
    Object(ObjectOperation),
    Upload(UploadOperation),
    Rename(RenameOperation),
    Import(ImportOperation),
    Recovery(RecoveryOperation),
    Restore(RestoreOperation),
    Fork(ForkOperation),
    Vdisk(VdiskOperation),
    Bucket(BucketOperation),
    Hold(HoldOperation),
    Catalog(CatalogOperation),
    HandOver(HandOver),
    Takeover(TakeoverOperation)
);

impl Operation {
    /// Whether the operation adds objects or makes them larger. A node whose disk is full refuses these operations.
    pub fn adds_data(&self) -> bool {
        use ObjectOperation::{Annotate, Edit, Put, ReplaceRead};
        use UploadOperation::{Complete, Create, PutPart};
        matches!(
            self,
            Self::Object(Put { .. } | Edit(_) | Annotate { .. } | ReplaceRead { .. })
                | Self::Upload(Create { .. } | PutPart { .. } | Complete { .. })
                | Self::Rename(RenameOperation::TakeChunks { .. } | RenameOperation::TakeCopy { .. })
                | Self::Import(ImportOperation::Put { .. })
                | Self::Bucket(BucketOperation::Create { .. })
        )
    }

    /// The name that the operation gives to a row, if a second creator of that name must be refused
    /// (`creators-ask-first`). Classes, remotes and datacenters have their own rules for concurrent changes.
    pub fn created_name(&self) -> Option<UniqueName> {
        match self {
            Self::Bucket(BucketOperation::Create { name, .. }) => Some(UniqueName::Bucket(name.clone())),
            Self::Fork(operation) => match &**operation {
                ForkOperation::Create { fork, .. } => Some(UniqueName::Bucket(fork.name.clone())),
                ForkOperation::DropMarker { .. } => None,
            },
            Self::Vdisk(operation) => match &**operation {
                VdiskOperation::Create { label, .. } => Some(UniqueName::Vdisk(label.name.clone())),
                VdiskOperation::Fence { .. } => None,
            },
            Self::Catalog(operation) => name_in_table(operation),
            _ => None,
        }
    }

    /// The bucket, if the operation replaces or removes an object only in a certain state. In a conditional request,
    /// such an operation needs the bucket's mandate (`one-winner`). With `or_plain`, the operations of clients count
    /// also without a condition.
    pub fn conditional_bucket(&self, or_plain: bool) -> Option<BucketId> {
        use ObjectOperation::{Annotate, Delete, DeleteMatched, DeleteVersion, Edit, Put};
        use RenameOperation::{ClaimName, PrepareMove, TakeChunks, TakeCopy};
        match self {
            Self::Object(
                Put { bucket, condition, .. }
                | Delete { bucket, condition, .. }
                | DeleteMatched { bucket, condition, .. }
                | DeleteVersion { bucket, condition, .. },
            )
            | Self::Upload(UploadOperation::Complete { bucket, condition, .. })
            | Self::Rename(TakeChunks { bucket, condition, .. } | TakeCopy { bucket, condition, .. })
            | Self::Import(ImportOperation::Remove { bucket, condition, .. }) => {
                (or_plain || *condition != Condition::None).then_some(*bucket)
            }
            Self::Object(Annotate { bucket, .. }) => or_plain.then_some(*bucket),
            Self::Object(Edit(edit)) => Some(edit.bucket),
            Self::Rename(PrepareMove { bucket, .. } | ClaimName { bucket, .. }) => Some(*bucket),
            _ => None,
        }
    }

    /// Whether the operation belongs to the catalog's group rather than to a partition's.
    pub(crate) fn is_for_catalog(&self) -> bool {
        match self {
            Self::Recovery(RecoveryOperation::ReviewConflicts { in_catalog, .. }) => *in_catalog,
            Self::Object(_)
            | Self::Upload(_)
            | Self::Rename(_)
            | Self::Import(_)
            | Self::Drive { .. }
            | Self::Recovery(_)
            | Self::HandOver(_)
            | Self::Takeover(_) => false,
            Self::Restore(operation) => matches!(**operation, RestoreOperation::Job(_)),
            Self::Fork(operation) => matches!(**operation, ForkOperation::Create { .. }),
            Self::Vdisk(operation) => matches!(**operation, VdiskOperation::Create { .. }),
            Self::Bucket(_) | Self::Hold(_) | Self::Catalog(_) => true,
        }
    }
}

fn name_in_table(operation: &CatalogOperation) -> Option<UniqueName> {
    match operation {
        CatalogOperation::ChangeUser { name, change } => match &**change {
            UserChange::Create { profile, .. } | UserChange::Profile(profile) if profile.is_member() => {
                let (account, kind) = (profile.account.clone()?, profile.kind);
                Some(UniqueName::Member { account, kind, name: profile.display_name.to_lowercase() })
            }
            UserChange::Create { .. } => Some(UniqueName::User(name.clone())),
            _ => None,
        },
        CatalogOperation::ChangeGroup { name, change } => {
            (*change == GroupChange::Create).then(|| UniqueName::Group(name.clone()))
        }
        CatalogOperation::ChangeKmsKey { id, change } => {
            (*change == KmsKeyChange::Create).then(|| UniqueName::KmsKey(id.clone()))
        }
        CatalogOperation::PutClass { .. }
        | CatalogOperation::PutRemote { .. }
        | CatalogOperation::ChangeDatacenter { .. }
        | CatalogOperation::ReserveName { .. }
        | CatalogOperation::LearnView { .. }
        | CatalogOperation::Vote { .. } => None,
    }
}
