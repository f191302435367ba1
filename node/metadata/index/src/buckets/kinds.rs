//! The kinds of bucket, and the table of what each supports (docs/design/kinds.md).
//!
//! Invariant (`kinds-are-a-table`): other code asks this table, and tests for a kind only in that kind's own files. A
//! new kind, setting or capability does not compile until all its cells are decided.

use meridian_types::{BucketId, BucketName, ObjectKey, Stamp};
use serde::{Deserialize, Serialize};

use crate::buckets::forks::{Fork, ForkState};
use crate::buckets::row::{BucketRow, BucketSettings, DocumentKind, SettingChange, SettingName, Versioning};
use crate::objects::row::VersionMode;

/// It follows from the bucket's row. An import and a fork change their kind when they end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BucketKind {
    Plain,
    Import,
    Drive,
    Fork,
    /// A fork that no longer needs its parent.
    FormerFork,
    Vdisk,
    /// A bucket under the name `BUCKET--at-MOMENT`.
    Past,
}

/// Whether the file layer keeps a lock or the record of a running rename under this key. Such an object has no
/// versions, gets no default retention, causes no events, and is not backed up.
pub fn is_bookkeeping(key: &ObjectKey) -> bool {
    let name = key.as_str().strip_prefix(".meridian/");
    name.is_some_and(|name| name.starts_with("locks/") || name.starts_with("renames/"))
}

const Y: bool = true;
const N: bool = false;

macro_rules! capabilities {
    ($($name:ident $cells:tt $text:literal)*) => {
        /// An operation or a setting that a kind of bucket may refuse.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Capability {
            $(#[doc = $text] $name,)*
        }

        impl Capability {
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// Its name in messages and in the reference.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                }
            }

            fn cells(self) -> [bool; BucketKind::ALL.len()] {
                match self {
                    $(Self::$name => $cells,)*
                }
            }
        }
    };
}

// The columns are plain, import, drive, fork, former fork, vdisk, past.
capabilities! {
    Read              [Y, Y, Y, Y, Y, Y, Y] "reads and listings"
    AnyDelimiter      [Y, Y, N, Y, Y, Y, Y] "other delimiters than `/`"
    Watch             [Y, Y, Y, Y, Y, Y, N] "watches of events"
    Write             [Y, Y, Y, Y, Y, N, N] "writes and deletes of objects"
    FencedWrite       [N, N, N, N, N, Y, N] "writes with a generation"
    AnyKey            [Y, Y, N, Y, Y, N, N] "keys with control characters, `//`, `.` or `..`, or in `.meridian/lost/`"
    MultipartUpload   [Y, Y, Y, Y, Y, N, N] "multipart uploads"
    Edit              [Y, Y, Y, Y, Y, N, N] "appends and edits"
    Rename            [Y, Y, Y, Y, Y, N, N] "renames"
    ChangeMetadata    [Y, Y, Y, Y, Y, N, N] "changes of the metadata of an object"
    ChangeAcl         [Y, Y, N, Y, Y, N, N] "changes of the ACL of an object"
    ObjectTags        [Y, Y, N, Y, Y, N, N] "tags of objects"
    ObjectEncryption  [Y, Y, N, Y, Y, N, N] "server-side encryption of single objects"
    ObjectClass       [Y, Y, Y, Y, Y, N, N] "storage classes of single objects"
    TimeToLive        [Y, Y, N, Y, Y, N, N] "objects with a time to live"

    Listed            [Y, Y, Y, Y, Y, N, N] "an entry in ListBuckets"
    Delete            [Y, N, Y, Y, Y, N, N] "DeleteBucket"
    History           [Y, N, N, Y, Y, Y, N] "history and snapshots"
    Fork              [Y, N, N, Y, Y, N, N] "forks"
    Restore           [Y, N, N, Y, Y, N, N] "restores"

    Access            [Y, Y, Y, Y, Y, Y, N] "an owner, a policy, an ACL and the settings that limit them"
    Tags              [Y, Y, Y, Y, Y, Y, N] "tags of the bucket"
    Logging           [Y, Y, Y, Y, Y, Y, N] "access logs"
    LossBudget        [Y, Y, Y, Y, Y, Y, N] "a loss budget"
    Quota             [Y, Y, N, Y, Y, Y, N] "a quota"
    OwnerLimits       [Y, Y, Y, Y, Y, N, N] "limits for the owner"
    Web               [Y, Y, Y, Y, Y, N, N] "CORS, websites, acceleration and request payment"
    Notifications     [Y, Y, Y, Y, Y, N, N] "notifications"
    ReplicaCode       [Y, Y, Y, Y, Y, N, N] "changes of the replica code"
    DefaultClass      [Y, Y, Y, Y, Y, N, N] "changes of the default storage class"
    DefaultEncryption [Y, Y, N, Y, Y, N, N] "changes of the default encryption"
    Home              [Y, Y, Y, Y, Y, N, N] "a home"
    Decider           [Y, Y, Y, Y, Y, N, N] "a datacenter that decides conditional writes"
    Failover          [Y, Y, N, Y, Y, N, N] "failover without an operator"
    Versioning        [Y, Y, N, N, Y, N, N] "versioning"
    ObjectLock        [Y, Y, N, N, Y, N, N] "object lock"
    Lifecycle         [Y, Y, N, N, Y, N, N] "lifecycle rules"
    Backups           [Y, Y, N, N, Y, N, N] "backups"
    // An import would take the copies of inherited objects for its own, and remove them.
    Import            [Y, Y, N, N, N, N, N] "imports"
}

/// How the rows of a kind behave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KindTraits {
    /// Another store has the objects, and may change them. The row of a key is a copy until a client writes it.
    pub has_source: bool,
    /// Rows are a cache of another store. So the stamp of an object changes without a write, its chunks can't be kept
    /// for another version, and a derived write could lose against an eviction. Only unconfirmed writes count as
    /// content, and the bucket must not merge with one that was created concurrently.
    pub is_cache: bool,
    /// Whether lifecycle rules and times to live remove objects.
    pub expires_objects: bool,
    /// Whether grants to everyone, ACLs and the owners of objects count (`history-is-private`).
    pub has_open_grants: bool,
    /// Whether every PUT computes an MD5 for its ETag. That would take most of the time of a virtual disk's write.
    pub has_md5_etags: bool,
}

/// Where the objects are that a bucket shows under the keys that it has not written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BaseKind {
    /// The history of this bucket or of its parent.
    History,
    /// The remote bucket of a cloud drive.
    Remote,
    /// The source of an import.
    Source,
}

impl BucketKind {
    pub const ALL: [Self; 7] =
        [Self::Plain, Self::Import, Self::Drive, Self::Fork, Self::FormerFork, Self::Vdisk, Self::Past];

    pub fn supports(self, capability: Capability) -> bool {
        capability.cells()[self as usize]
    }

    pub fn traits(self) -> KindTraits {
        let [has_source, is_cache, expires_objects, has_open_grants] = match self {
            Self::Plain | Self::Fork | Self::FormerFork | Self::Vdisk => [N, N, Y, Y],
            // The source applies its own rules, and the import would restore what has expired here.
            Self::Import => [Y, N, N, Y],
            Self::Drive => [N, Y, N, Y],
            Self::Past => [N, N, N, N],
        };
        KindTraits { has_source, is_cache, expires_objects, has_open_grants, has_md5_etags: self != Self::Vdisk }
    }

    /// What it is called, and what to do about a refusal.
    pub fn in_words(self) -> (&'static str, &'static str) {
        match self {
            Self::Plain => ("an ordinary bucket", "see docs/reference/kinds.md"),
            Self::Import => ("a bucket that is being imported", "finish the import first"),
            Self::Drive => ("a cloud drive", "use the remote store itself"),
            Self::Fork => ("a fork", "wait until it inherits nothing, or copy it to a new bucket"),
            Self::FormerFork => ("a former fork", "use a new bucket"),
            Self::Vdisk => ("a virtual disk", "use `meridian vdisk`"),
            Self::Past => ("the past of a bucket", "use the bucket itself, or a fork"),
        }
    }

    /// The capability that is missing for a change of a setting. A document can always be removed, because it may come
    /// from a bucket that was created concurrently. But a virtual disk keeps those that it was created with.
    pub fn missing_for(self, change: &SettingChange) -> Option<Capability> {
        let is_removal =
            matches!(change, SettingChange::Document(_, None) | SettingChange::Revision { text: None, .. });
        let needed = Capability::of_setting(change.name()).filter(|_| !is_removal || self == Self::Vdisk);
        needed.filter(|needed| !self.supports(*needed))
    }
}

impl Capability {
    /// `None` for the documents that define a kind. Only the code of that kind revises them.
    fn of_setting(name: SettingName) -> Option<Self> {
        use DocumentKind as Document;
        Some(match name {
            SettingName::Versioning => Self::Versioning,
            SettingName::Code | SettingName::Region => Self::ReplicaCode,
            SettingName::ObjectLock => Self::ObjectLock,
            SettingName::Home => Self::Home,
            SettingName::Document(kind) => match kind {
                Document::Owner | Document::Policy | Document::Acl => Self::Access,
                Document::OwnershipControls | Document::PublicAccessBlock => Self::Access,
                Document::Cors | Document::Website | Document::Accelerate | Document::RequestPayment => Self::Web,
                Document::Tagging => Self::Tags,
                Document::Lifecycle => Self::Lifecycle,
                Document::Encryption => Self::DefaultEncryption,
                Document::Notification => Self::Notifications,
                Document::Logging => Self::Logging,
                Document::Replication | Document::Backups => Self::Backups,
                Document::Quota => Self::Quota,
                Document::ExpiringObjects => Self::TimeToLive,
                Document::LossBudget => Self::LossBudget,
                Document::Import | Document::ImportProgress => Self::Import,
                Document::StorageClass => Self::DefaultClass,
                Document::OwnerLimits => Self::OwnerLimits,
                Document::Decider | Document::LocalConditions => Self::Decider,
                Document::Failover => Self::Failover,
                Document::Drive | Document::Fork | Document::Vdisk => return None,
            },
        })
    }
}

impl BucketSettings {
    /// The kind of the bucket itself, which is never `Past`.
    pub fn kind(&self) -> BucketKind {
        let has = |document| self.documents.contains_key(&document);
        match () {
            () if has(DocumentKind::Vdisk) => BucketKind::Vdisk,
            () if has(DocumentKind::Drive) => BucketKind::Drive,
            () if self.may_inherit() => BucketKind::Fork,
            () if has(DocumentKind::Fork) => BucketKind::FormerFork,
            () if has(DocumentKind::Import) => BucketKind::Import,
            () => BucketKind::Plain,
        }
    }

    /// Whether it is a fork or the clone of a virtual disk, and may show objects of its parent.
    pub fn may_inherit(&self) -> bool {
        let fork = self.document(DocumentKind::Fork);
        fork.is_some_and(|text| Fork::read(text).is_none_or(|fork| fork.state != ForkState::Independent))
    }

    /// Whether a delete may leave a marker that clients never see. It hides the object of the base.
    pub fn hides_markers(&self) -> bool {
        self.kind().traits().is_cache || self.may_inherit()
    }

    /// How a write to this bucket determines its version.
    pub fn version_mode(&self) -> VersionMode {
        match self.versioning {
            _ if self.hides_markers() => VersionMode::Suspended,
            // A bucket can have both object lock and suspended versioning if the two settings were changed
            // concurrently, here or in another datacenter. No locked version may be overwritten, so object lock
            // overrides the suspension.
            _ if self.object_lock.is_some() => VersionMode::Versioned,
            // During an import, a delete must leave a delete marker, so that the import does not restore the object
            // (import-yields).
            Versioning::Off if self.kind().traits().has_source => VersionMode::Suspended,
            Versioning::Off => VersionMode::Null,
            Versioning::Enabled => VersionMode::Versioned,
            Versioning::Suspended => VersionMode::Suspended,
        }
    }

    /// Like `version_mode`, for one key. The bookkeeping of mounts has no versions.
    pub fn version_mode_of(&self, key: &ObjectKey) -> VersionMode {
        match self.version_mode() {
            VersionMode::Versioned if is_bookkeeping(key) => VersionMode::Null,
            mode => mode,
        }
    }

    /// Whether the row is stored under a name that no other creator can choose.
    pub(crate) fn has_random_name(&self) -> bool {
        matches!(self.kind(), BucketKind::Fork | BucketKind::FormerFork | BucketKind::Vdisk)
    }

    /// The id of a bucket with these settings and without a creation. `None` for a disk whose name is not that of a new
    /// disk.
    pub(crate) fn bucket_id(&self, name: &BucketName, deletions: u32) -> Option<BucketId> {
        match self.kind() {
            BucketKind::Vdisk => BucketId::of_vdisk(name).filter(|_| deletions == 0),
            _ => Some(BucketId::derive(name, deletions)),
        }
    }
}

impl BucketRow {
    pub fn kind(&self) -> BucketKind {
        match () {
            () if self.past_name().is_some() => BucketKind::Past,
            () if self.id.is_vdisk() => BucketKind::Vdisk,
            () => self.settings.kind(),
        }
    }

    /// `None` if the bucket shows only its present rows.
    pub fn base(&self) -> Option<BaseKind> {
        match self.kind() {
            BucketKind::Plain | BucketKind::FormerFork => None,
            BucketKind::Import => Some(BaseKind::Source),
            BucketKind::Drive => Some(BaseKind::Remote),
            BucketKind::Fork | BucketKind::Past => Some(BaseKind::History),
            BucketKind::Vdisk => self.settings.may_inherit().then_some(BaseKind::History),
        }
    }

    /// When an import last began or ended. Objects that are older may have arrived only then.
    pub fn filled_at(&self) -> Option<Stamp> {
        self.changes.get(&SettingName::Document(DocumentKind::Import)).map(|change| change.stamp)
    }
}

/// A setting by which the catalog finds buckets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Having {
    Document(DocumentKind),
    Home,
    ObjectLock,
}

impl Having {
    pub const DRIVE: Self = Self::Document(DocumentKind::Drive);
    pub const FORK: Self = Self::Document(DocumentKind::Fork);
    pub const VDISK: Self = Self::Document(DocumentKind::Vdisk);
    /// The buckets with a backup. A cloud drive has one for its writes.
    pub const BACKUPS: [Self; 2] = [Self::Document(DocumentKind::Backups), Self::DRIVE];
    /// The buckets with an import, or with its report.
    pub const IMPORTS: [Self; 2] = [Self::Document(DocumentKind::Import), Self::Document(DocumentKind::ImportProgress)];
    /// The buckets with lifecycle rules, or with objects that have a time to live.
    pub const LIFECYCLE: [Self; 2] =
        [Self::Document(DocumentKind::Lifecycle), Self::Document(DocumentKind::ExpiringObjects)];
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = include_str!("../../../../../docs/reference/kinds.md");

    #[test]
    fn the_reference_has_this_table() {
        let row = |capability: &Capability| {
            let cells = BucketKind::ALL.map(|kind| if kind.supports(*capability) { "yes" } else { "**no**" });
            format!("| {} | {} |\n", capability.as_str(), cells.join(" | "))
        };
        let table: String = Capability::ALL.iter().map(row).collect();
        assert!(PAGE.ends_with(&format!("---|\n{table}")), "end docs/reference/kinds.md with these rows:\n{table}");
    }
}
