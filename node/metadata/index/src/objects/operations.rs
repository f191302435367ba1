//! Operations that write, change and remove the versions of an object.

use meridian_types::encoding::VariantSince;
use meridian_types::{BucketId, ObjectKey, Stamp, UploadId};
use serde::{Deserialize, Serialize};

use crate::{Change, ListChange, ObjectBody, ObjectVersion, VersionId, VersionMode};

#[allow(clippy::large_enum_variant, reason = "a box would cost each PUT an allocation")]
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ObjectOperation {
    Put {
        bucket: BucketId,
        key: ObjectKey,
        mode: VersionMode,
        body: ObjectBody,
        condition: Condition,
    },
    /// The outcome is that of `Put`; `PreconditionFailed` if what it takes has changed.
    Edit(Box<Edit>),
    /// Writes a tombstone if `mode` is `Null` (a bucket without versioning), and a delete marker otherwise. It does so
    /// even if there is no object, because another datacenter's write with a lower stamp may not have arrived yet. A
    /// conditional delete does nothing if there is no object.
    Delete {
        bucket: BucketId,
        key: ObjectKey,
        mode: VersionMode,
        condition: Condition,
    },
    /// Removes one version permanently. Its locks are checked against the time of the proposal's stamp.
    DeleteVersion {
        bucket: BucketId,
        key: ObjectKey,
        version: VersionId,
        condition: Condition,
        bypass_governance: bool,
    },
    /// Changes the annotations of a version, such as its tags or locks, but not its bytes. If `version` is `None`, it
    /// changes the current version.
    Annotate {
        bucket: BucketId,
        key: ObjectKey,
        version: Option<VersionId>,
        change: Change,
        bypass_governance: bool,
        /// If set, the version must have this stamp.
        read: Option<Stamp>,
    },
    /// Deletes the current object if it has the stamp `read`. The delete is ordered directly after that object (see the
    /// module `derived`).
    DeleteRead {
        bucket: BucketId,
        key: ObjectKey,
        mode: VersionMode,
        read: Stamp,
    },
    /// Permanently removes a noncurrent version, or a delete marker that hides nothing, if it has the stamp `read`.
    RemoveRead {
        bucket: BucketId,
        key: ObjectKey,
        version: VersionId,
        read: Stamp,
    },
    /// Like `DeleteRead`, but replaces the object with `body`.
    ReplaceRead {
        bucket: BucketId,
        key: ObjectKey,
        mode: VersionMode,
        body: Box<ObjectBody>,
        read: Stamp,
    },
    /// Changes the list of a version's chunks. The outcome is `Stored`, or `NoSuchVersion` if the condition fails.
    Transition(Box<ListChange>),
    /// Like `Delete` with a condition, but ordered directly after the object that has met it, like `DeleteRead`.
    DeleteMatched {
        #[serde(serialize_with = "VariantSince::<2>::serialize")]
        bucket: BucketId,
        key: ObjectKey,
        mode: VersionMode,
        condition: Condition,
    },
}

/// What has happened to a version. Imports, renames, restores and fall-backs that store or remove a version report it
/// in the same way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectOutcome {
    /// `replaced`: an object was visible under the key before.
    Stored { stamp: Stamp, version: VersionId, replaced: bool },
    /// `existed`: an object was visible under the key before. `version`: the delete marker that was written, or the
    /// version that was removed. `marker`: that version is a delete marker.
    Deleted { stamp: Stamp, existed: bool, version: Option<VersionId>, marker: bool },
    /// The version that was changed.
    Annotated { version: VersionId },
}

/// A new version whose `body` may name chunks of the current one (docs/design/files.md#edits).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Edit {
    pub bucket: BucketId,
    pub key: ObjectKey,
    pub mode: VersionMode,
    /// The `change_stamps` of the version that was read.
    pub read: Vec<Stamp>,
    pub body: ObjectBody,
    /// An upload that ends with this edit, and the sorted numbers of the parts whose chunks are in `body`.
    pub upload: Option<(UploadId, Vec<u16>)>,
}

impl ObjectVersion {
    /// The stamps of the write and of its annotations. An edit must not undo a change of the ACL that it has not seen.
    pub fn change_stamps(&self) -> Vec<Stamp> {
        let annotations = self.body().and_then(|body| body.annotations.as_deref());
        [self.stamp].into_iter().chain(annotations.into_iter().flat_map(|it| it.stamps())).collect()
    }
}

/// A condition on the key's current object; checked in `apply`, and therefore atomic.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Condition {
    #[default]
    None,
    /// `If-None-Match: *`
    Absent,
    /// `If-Match`; without quotes. `*` matches any object.
    Etag(String),
    /// The conditions of a delete, which may check more than the ETag.
    Matches(Wanted),
    /// For a key under which a fork inherits an object. If the fork has a row of its own, `own` applies to that.
    /// Otherwise `is_met` is the result, because the inherited object can't change.
    Inherited { is_met: bool, own: Box<Condition> },
}

/// The conditions of a conditional delete; `None` matches anything.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Wanted {
    /// Without quotes; `*` matches any object.
    pub etag: Option<String>,
    /// Bytes.
    pub size: Option<u64>,
    /// The modification time, in whole seconds since the Unix epoch.
    pub last_modified_unix_s: Option<u64>,
    /// Matches only the write with this stamp. If the request removes a specific version, that write may also be a
    /// delete marker.
    pub stamp: Option<Stamp>,
}

impl Wanted {
    /// Matches the write with this stamp only.
    pub fn stamped(stamp: Stamp) -> Self {
        Self { stamp: Some(stamp), ..Self::default() }
    }
}
