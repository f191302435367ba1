//! The bucket rows of the catalog. The catalog is the partition that stores buckets and users. It works like any other
//! partition, but has its own kinds of rows. The rows of users and groups are in `tables`.
//!
//! Invariants: a bucket's id is derived from its name, its creator and the number of completed deletions of that name
//! (bucket-id-from-name). A row with any other id is refused. Each setting that was ever set carries the stamp
//! (timestamp and datacenter) and the log position of its last change, so changes from two datacenters are merged
//! setting by setting.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use meridian_replicator::{CursorVector, OriginCursor};
use meridian_types::encoding::{FieldSince, VariantSince};
use meridian_types::{
    BucketId, BucketName, DatacenterId, DatacenterName, FeatureLevel, ReplicaCode, Stamp, TAKEN_STEM_LENGTH_MAX,
    Timestamp,
};
use serde::{Deserialize, Serialize};

use crate::creations::Creation;
use crate::objects::attributes::RetentionMode;
use crate::record::row;

/// Whether a bucket keeps versions (S3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Versioning {
    #[default]
    Off,
    Enabled,
    Suspended,
}

/// A part of a bucket's configuration that is stored as text, in a format that the S3 gateway defines. Discriminants
/// are on disk: never reuse one, add new ones at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum DocumentKind {
    Policy,
    Acl,
    Cors,
    Tagging,
    Lifecycle,
    Encryption,
    OwnershipControls,
    PublicAccessBlock,
    Notification,
    Logging,
    Website,
    Accelerate,
    RequestPayment,
    Replication,
    Quota,
    /// If this document is present, objects of the bucket may have a time to live.
    ExpiringObjects,
    /// The limit on the writes that may be lost with a datacenter (`loss-within-budget`).
    LossBudget,
    /// The store that the bucket is imported from. This document is present until the import is finished
    /// (import-yields).
    Import,
    /// The progress of that import.
    ImportProgress,
    /// The name of the storage class of objects that name none.
    StorageClass,
    /// The account that owns the bucket instead of its creator, and the earlier owners, one on each line. It is never
    /// removed.
    Owner,
    /// The backups of the bucket.
    Backups,
    /// The remote bucket that a cloud drive shows. It is set when the bucket is created.
    Drive,
    /// The parent of a fork. It is set when the bucket is created.
    Fork,
    /// The label of a virtual disk. It is set when the bucket is created.
    Vdisk,
    /// The floors and ceilings that an administrator has set for the owner.
    OwnerLimits,
    /// The id of the datacenter that decides conditional writes in place of the one that has created the bucket.
    #[serde(serialize_with = "VariantSince::<2>::unit")]
    Decider,
    /// If this document is present, each datacenter decides the conditional writes that it receives.
    #[serde(serialize_with = "VariantSince::<2>::unit")]
    LocalConditions,
    /// `on` or `off`: whether another datacenter takes over from a silent decider. It is never removed.
    #[serde(serialize_with = "VariantSince::<2>::unit")]
    Failover,
}

/// Names one setting of a bucket. Discriminants are on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum SettingName {
    Versioning,
    Code,
    Region,
    Document(DocumentKind),
    ObjectLock,
    Home,
}

impl fmt::Display for SettingName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SettingName::Versioning => "versioning",
            SettingName::Code => "replication-code",
            SettingName::Region => "region",
            SettingName::ObjectLock => "object-lock",
            SettingName::Home => "home",
            SettingName::Document(kind) => match kind {
                DocumentKind::Policy => "policy",
                DocumentKind::Acl => "acl",
                DocumentKind::Cors => "cors",
                DocumentKind::Tagging => "tagging",
                DocumentKind::Lifecycle => "lifecycle",
                DocumentKind::Encryption => "encryption",
                DocumentKind::OwnershipControls => "ownership-controls",
                DocumentKind::PublicAccessBlock => "public-access-block",
                DocumentKind::Notification => "notification",
                DocumentKind::Logging => "logging",
                DocumentKind::Website => "website",
                DocumentKind::Accelerate => "accelerate",
                DocumentKind::RequestPayment => "request-payment",
                DocumentKind::Replication => "replication",
                DocumentKind::Quota => "quota",
                DocumentKind::Backups => "backups",
                DocumentKind::ExpiringObjects => "expiring-objects",
                DocumentKind::LossBudget => "loss-budget",
                DocumentKind::Import => "import",
                DocumentKind::ImportProgress => "import-progress",
                DocumentKind::StorageClass => "storage-class",
                DocumentKind::Owner => "owner",
                DocumentKind::Drive => "drive",
                DocumentKind::Fork => "fork",
                DocumentKind::Vdisk => "disk",
                DocumentKind::OwnerLimits => "owner-limits",
                DocumentKind::Decider => "decider",
                DocumentKind::LocalConditions => "local-conditions",
                DocumentKind::Failover => "failover",
            },
        })
    }
}

/// One setting's new value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SettingChange {
    Versioning(Versioning),
    Code(Option<ReplicaCode>),
    /// `None` removes the document.
    Document(DocumentKind, Option<String>),
    /// The home changes only while the bucket is frozen (refuses writes) in all datacenters (home-takes-all-writes).
    /// With `None`, the bucket has no home, and every datacenter accepts writes.
    Home(Option<DatacenterId>),
    ObjectLock(ObjectLock),
    /// Like `Document`, but conditional: sets the document to `text` only if the stored document still equals `read`.
    Revision {
        kind: DocumentKind,
        read: Option<String>,
        text: Option<String>,
    },
}

impl SettingChange {
    pub fn name(&self) -> SettingName {
        match self {
            SettingChange::Versioning(_) => SettingName::Versioning,
            SettingChange::Code(_) => SettingName::Code,
            SettingChange::Document(kind, _) | SettingChange::Revision { kind, .. } => SettingName::Document(*kind),
            SettingChange::Home(_) => SettingName::Home,
            SettingChange::ObjectLock(_) => SettingName::ObjectLock,
        }
    }
}

/// The settings that a bucket's owner controls.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketSettings {
    pub versioning: Versioning,
    /// The replica code of the volumes that store the bucket's objects; `None` uses the cluster's default
    /// (code-fits-machines).
    pub code: Option<ReplicaCode>,
    /// The region named at creation, if any.
    pub region: Option<DatacenterName>,
    /// Set if versions may be locked. Once Object Lock is enabled, neither it nor versioning can be disabled (S3).
    pub object_lock: Option<ObjectLock>,
    /// Policy, ACL and the other documents of the bucket's configuration, in the gateway's format.
    pub documents: BTreeMap<DocumentKind, String>,
    /// The only datacenter that accepts the bucket's writes (home-takes-all-writes). With `None`, all datacenters
    /// accept them. Each partition checks writes against its own copy of this value, which is in its `WriteFreezeRow`.
    pub home: Option<DatacenterId>,
}

/// A bucket's Object Lock configuration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectLock {
    /// The retention that a new version gets if the write specifies no retention.
    pub default: Option<DefaultRetention>,
}

/// A retention relative to the time of the write; exactly one of days and years is not 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefaultRetention {
    pub mode: RetentionMode,
    pub days: u32,
    pub years: u32,
}

impl BucketSettings {
    pub fn document(&self, kind: DocumentKind) -> Option<&str> {
        self.documents.get(&kind).map(String::as_str)
    }

    /// The same settings without a home.
    pub(crate) fn without_home(self) -> Self {
        Self { home: None, ..self }
    }

    pub(crate) fn change(&mut self, change: SettingChange) {
        match change {
            SettingChange::Home(home) => self.home = home,
            SettingChange::Versioning(versioning) => self.versioning = versioning,
            SettingChange::Code(code) => self.code = code,
            SettingChange::ObjectLock(lock) => self.object_lock = Some(lock),
            SettingChange::Document(kind, text) | SettingChange::Revision { kind, text, .. } => {
                match text {
                    Some(text) => self.documents.insert(kind, text),
                    None => self.documents.remove(&kind),
                };
            }
        }
    }

    /// Whether a change still applies: a `Revision` applies only if the stored document still equals its `read`.
    pub(crate) fn takes(&self, change: &SettingChange) -> bool {
        match change {
            SettingChange::Revision { kind, read, .. } => self.document(*kind) == read.as_deref(),
            _ => true,
        }
    }

    /// Whether the setting `name` has the same value in `self` and `other`.
    pub(crate) fn agrees(&self, other: &Self, name: SettingName) -> bool {
        match name {
            SettingName::Versioning => self.versioning == other.versioning,
            SettingName::Code => self.code == other.code,
            SettingName::Region => self.region == other.region,
            SettingName::ObjectLock => self.object_lock == other.object_lock,
            SettingName::Home => self.home == other.home,
            SettingName::Document(kind) => self.documents.get(&kind) == other.documents.get(&kind),
        }
    }

    /// Adopts one setting from `other`.
    pub(crate) fn take(&mut self, other: &Self, name: SettingName) {
        match name {
            SettingName::Versioning => self.versioning = other.versioning,
            SettingName::Code => self.code = other.code,
            SettingName::Region => self.region.clone_from(&other.region),
            SettingName::ObjectLock => self.object_lock = other.object_lock,
            SettingName::Home => self.home = other.home,
            SettingName::Document(kind) => match other.documents.get(&kind) {
                Some(text) => {
                    self.documents.insert(kind, text.clone());
                }
                None => {
                    self.documents.remove(&kind);
                }
            },
        }
    }

    /// The settings that differ.
    pub(crate) fn differences(&self, other: &Self) -> BTreeSet<SettingName> {
        let documents = self.documents.keys().chain(other.documents.keys()).map(|kind| SettingName::Document(*kind));
        let plain = [
            SettingName::Versioning,
            SettingName::Code,
            SettingName::Region,
            SettingName::ObjectLock,
            SettingName::Home,
        ];
        let names = plain.into_iter().chain(documents);
        names.filter(|name| !self.agrees(other, *name)).collect()
    }
}

/// The time and origin of a setting's last change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingStamp {
    pub stamp: Stamp,
    /// The change's position in the log of `stamp.datacenter`.
    pub origin: OriginCursor,
    /// How far the datacenter that made the change had applied the logs of the other datacenters. This is used to
    /// detect concurrency (concurrency-without-clocks).
    pub cursors: CursorVector,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum BucketState {
    /// The bucket was deleted, and no bucket of this name has been created since. The row is kept, so that the next
    /// creation gets a new id.
    Deleted,
    Active,
}

/// The row of a bucket name. It outlives the bucket (bucket-id-from-name).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketRow {
    pub name: BucketName,
    /// The id of the current bucket, or of the last one.
    pub id: BucketId,
    /// The number of completed deletions of this name.
    pub deletions: u32,
    /// The stamp of the bucket's creation. If several datacenters created the bucket concurrently, this is the earliest
    /// of their stamps.
    pub created: Stamp,
    /// The last change of the row.
    pub updated: Stamp,
    /// The canonical id of the account that owns the bucket.
    pub owner: String,
    pub state: BucketState,
    pub settings: BucketSettings,
    /// The last change of each setting that was set since the bucket was created.
    pub changes: BTreeMap<SettingName, SettingStamp>,
    /// `None` for a fork, a virtual disk, and a bucket of feature level 1.
    #[serde(with = "FieldSince::<2>")]
    pub creation: Option<Creation>,
    /// Only for tests of upgrades: the time of the last change at the artificial feature level.
    #[serde(with = "FieldSince::<{ FeatureLevel::ARTIFICIAL.0 }>")]
    pub artificial: Option<Timestamp>,
}

impl BucketRow {
    /// The id that is derived from the other fields. `None` if they contradict each other.
    pub fn derived_id(&self) -> Option<BucketId> {
        let turn = self.turn()?;
        let Some(creation) = &self.creation else { return self.settings.bucket_id(&self.name, turn) };
        let is_aside = || creation.aside_name(TAKEN_STEM_LENGTH_MAX) == self.name.as_str();
        (creation.turn == turn && (creation.name == self.name.as_str() || is_aside())).then(|| creation.id())
    }

    /// The number of buckets that had this name before.
    pub(crate) fn turn(&self) -> Option<u32> {
        self.deletions.checked_sub(u32::from(!self.is_active()))
    }

    /// Whether another bucket has the name under which this one was created (`no-shared-name`).
    pub fn is_set_aside(&self) -> bool {
        self.creation.as_ref().is_some_and(|creation| creation.lost_to.is_some())
    }

    /// Call this after a change of the settings.
    pub(crate) fn take_owner_from_settings(&mut self) {
        if let Some(owner) = self.settings.document(DocumentKind::Owner).and_then(|text| text.lines().next()) {
            owner.clone_into(&mut self.owner);
        }
    }

    /// The accounts that have owned the bucket before, the latest first.
    pub fn former_owners(&self) -> impl Iterator<Item = &str> {
        self.settings.document(DocumentKind::Owner).unwrap_or_default().lines().skip(1)
    }

    pub fn is_active(&self) -> bool {
        self.state == BucketState::Active
    }

    /// The bucket's home with the stamp of its last change, as the partitions store it. `None` if the bucket never had
    /// a home.
    pub fn home(&self) -> Option<BucketHome> {
        let changed = self.changes.get(&SettingName::Home)?.stamp;
        Some(BucketHome { changed, datacenter: self.settings.home })
    }
}

/// A bucket row with the log position of its last change. The position is used to detect concurrency
/// (concurrency-without-clocks).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredBucket {
    pub row: BucketRow,
    pub origin: OriginCursor,
    pub cursors: CursorVector,
}

row!(StoredBucket, BucketRow);

/// The datacenter that accepts a bucket's writes, as set by a change in the catalog (home-takes-all-writes).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketHome {
    /// The stamp of the change: the greatest one wins.
    pub changed: Stamp,
    /// `None`: every datacenter accepts the writes.
    pub datacenter: Option<DatacenterId>,
}
