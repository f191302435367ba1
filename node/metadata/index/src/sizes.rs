//! How large the rows of the catalog may become (`accepted-fits-everywhere`).
//!
//! The log, a full copy and a comparison carry such a row whole, and a merge unites what several datacenters have each
//! accepted. So it is not enough to measure a proposal. A bucket has a limit for each document, which a merge keeps or
//! replaces whole. A user or a group has a limit for its row, which a merge exceeds at most by the number of
//! datacenters. The rows of the other tables are never larger than one proposal.
//!
//! Invariant: the largest merged row fits into `LOG_ENTRY_SIZE_MAX`.

use meridian_types::FeatureLevel;
use meridian_types::encoding::measure;
use serde::Serialize;

use crate::{
    BucketOperation, BucketSettings, DocumentKind, ForkOperation, Operation, SettingChange, SettingName, VdiskOperation,
};

/// A user or a group stops growing at this size, in bytes.
pub const USER_ROW_SIZE_MAX: usize = 2 << 20;
/// By so many bytes the stamps of a change can enlarge a row, although the change adds no right.
const STAMPS_SIZE_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the {} configuration has {size_bytes} bytes, and may have at most {} KiB: use fewer or shorter rules",
    SettingName::Document(*.kind),
    .kind.size_max() >> 10
)]
pub struct DocumentTooLarge {
    pub kind: DocumentKind,
    pub size_bytes: usize,
}

impl DocumentKind {
    /// The most bytes of the stored text.
    pub const fn size_max(self) -> usize {
        let kib = match self {
            Self::Lifecycle => 2048,
            Self::Replication => 1024,
            Self::Notification => 512,
            Self::Website | Self::ImportProgress => 256,
            Self::Cors => 128,
            Self::Tagging | Self::Import => 96,
            Self::Policy | Self::Acl | Self::Logging | Self::Owner | Self::Backups | Self::Drive => 64,
            Self::Vdisk => 32,
            Self::Encryption
            | Self::OwnershipControls
            | Self::PublicAccessBlock
            | Self::Accelerate
            | Self::RequestPayment
            | Self::Quota
            | Self::ExpiringObjects
            | Self::LossBudget
            | Self::StorageClass
            | Self::Fork
            | Self::OwnerLimits => 8,
            Self::Decider | Self::LocalConditions | Self::Failover => 1,
        };
        kib << 10
    }

    /// # Errors
    /// The text exceeds `size_max`.
    pub fn check_size(self, text: &str) -> Result<(), DocumentTooLarge> {
        if text.len() > self.size_max() { Err(DocumentTooLarge { kind: self, size_bytes: text.len() }) } else { Ok(()) }
    }
}

impl Operation {
    /// Checks the documents that the operation would give a bucket. Call it before the operation is proposed: it needs
    /// no state, and so holds at every feature level.
    ///
    /// # Errors
    /// The first document that is too large.
    pub fn check_documents(&self) -> Result<(), DocumentTooLarge> {
        let check_all =
            |settings: &BucketSettings| settings.documents.iter().try_for_each(|(kind, text)| kind.check_size(text));
        match self {
            Self::Bucket(BucketOperation::Create { settings, .. }) => check_all(settings),
            Self::Bucket(BucketOperation::Change { change, .. }) => check_change(change),
            Self::Fork(operation) => match &**operation {
                ForkOperation::Create { settings, .. } => check_all(settings),
                ForkOperation::DropMarker { .. } => Ok(()),
            },
            Self::Vdisk(operation) => match &**operation {
                VdiskOperation::Create { settings, .. } => check_all(settings),
                VdiskOperation::Fence { .. } => Ok(()),
            },
            Self::Bucket(BucketOperation::Delete { .. })
            | Self::Object(_)
            | Self::Upload(_)
            | Self::Rename(_)
            | Self::Import(_)
            | Self::Drive { .. }
            | Self::Recovery(_)
            | Self::Restore(_)
            | Self::Hold(_)
            | Self::HandOver(_)
            | Self::Takeover(_)
            | Self::Catalog(_) => Ok(()),
        }
    }
}

fn check_change(change: &SettingChange) -> Result<(), DocumentTooLarge> {
    match change {
        // A document that was stored without a limit can be shortened step by step.
        SettingChange::Revision { read: Some(read), text: Some(text), .. } if text.len() <= read.len() => Ok(()),
        SettingChange::Document(kind, text) | SettingChange::Revision { kind, text, .. } => {
            text.as_deref().map_or(Ok(()), |text| kind.check_size(text))
        }
        SettingChange::Versioning(_)
        | SettingChange::Code(_)
        | SettingChange::Home(_)
        | SettingChange::ObjectLock(_) => Ok(()),
    }
}

/// Whether a change makes the row of a user or a group grow beyond its limit. A row of any size can lose rights. At the
/// first level nothing is refused, because replicas of the first release would apply the change.
pub(crate) fn outgrows_limit<R: Serialize>(level: FeatureLevel, before: Option<&R>, after: &R, adds: bool) -> bool {
    let size_bytes = measure(after).size_bytes;
    let allowed = |before: &R| measure(before).size_bytes + if adds { 0 } else { STAMPS_SIZE_MAX };
    level > FeatureLevel::FIRST && size_bytes > USER_ROW_SIZE_MAX && size_bytes > before.map_or(0, allowed)
}
