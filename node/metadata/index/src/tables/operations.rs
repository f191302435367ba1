//! Operations on the rows of users, groups, KMS keys, storage classes, remote stores, datacenters and views.

use meridian_replicator::{Motion, View};
use meridian_types::encoding::VariantSince;
use meridian_types::{BucketId, DatacenterId, Stamp};
use serde::{Deserialize, Serialize};

use crate::{ClassSettings, DatacenterRow, GroupChange, KmsKeyChange, RemoteChange, UserChange};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum CatalogOperation {
    ChangeUser {
        name: String,
        change: Box<UserChange>,
    },
    ChangeGroup {
        name: String,
        change: GroupChange,
    },
    ChangeKmsKey {
        id: String,
        change: KmsKeyChange,
    },
    /// Stores a class, unless its row has other settings than `seen`.
    PutClass {
        name: String,
        settings: ClassSettings,
        seen: Option<Box<ClassSettings>>,
    },
    /// Changes a remote, unless its row has another stamp than `seen`.
    PutRemote {
        name: String,
        change: RemoteChange,
        seen: Option<Stamp>,
    },
    /// Writes the row of a datacenter; `apply` sets its stamp. `before` is the stamp of the row to be replaced, or
    /// `None` if there is none yet.
    ChangeDatacenter {
        row: Box<DatacenterRow>,
        before: Option<Stamp>,
    },
    /// Reserves the name with this digest for a creation in the datacenter `by` (`creators-ask-first`).
    ReserveName {
        #[serde(serialize_with = "VariantSince::<2>::serialize")]
        digest: [u8; 16],
        by: DatacenterId,
    },
    /// Stores a chosen view, unless a later one is known. The outcome is `Row`.
    LearnView {
        #[serde(serialize_with = "VariantSince::<2>::serialize")]
        bucket: BucketId,
        view: Box<View>,
    },
    /// Votes on the next view of a bucket. The outcome is `Voted`.
    Vote {
        #[serde(serialize_with = "VariantSince::<2>::serialize")]
        bucket: BucketId,
        motion: Box<Motion>,
    },
}
