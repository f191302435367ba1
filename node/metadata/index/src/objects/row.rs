//! The row of an object's version. `merge` decides which row wins, and `apply` changes rows. docs/formats/object-
//! rows.md describes the layout.
//!
//! Invariants: each chunk (a piece of an object's bytes) belongs to exactly one key (chunks-stay-with-their-key); a
//! one-chunk object without headers takes at most 150 bytes in addition to its key.

use meridian_replicator::{CursorVector, OriginCursor};
use meridian_types::encoding::FieldSince;
use meridian_types::{DatacenterId, RecordError, Stamp};
use serde::{Deserialize, Serialize};

use crate::ids::{VersionId, imported_position};
use crate::objects::attributes::{Annotations, Attributes};
use crate::objects::chunks::ChunkRef;
use crate::record::{Row, row};

/// A part of a completed multipart object. A read with `partNumber` uses the sizes of the parts to find its byte range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartSize {
    pub number: u16,
    pub size: u64,
    /// The raw checksum of the part, with the same algorithm as the object's checksum.
    pub checksum: Option<Vec<u8>>,
}

/// The algorithm of a checksum that a client requested. Discriminants are on disk: never reuse one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChecksumAlgorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
    Sha512,
    Md5,
    Xxhash64,
    Xxhash3,
    Xxhash128,
}

/// A checksum stored in addition to the ETag.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checksum {
    pub algorithm: ChecksumAlgorithm,
    /// The raw value, big-endian.
    pub value: Vec<u8>,
    /// A checksum of the parts' checksums rather than of the whole object.
    pub composite: bool,
}

/// An object's bytes and their properties.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectBody {
    /// In bytes; the sum of all chunks.
    pub size: u64,
    /// Hex MD5, or `md5-n` of a multipart object; no quotes.
    #[serde(with = "crate::objects::etag")]
    pub etag: String,
    pub attributes: Attributes,
    pub chunks: Vec<ChunkRef>,
    /// Empty unless the object came from a multipart upload.
    pub parts: Vec<PartSize>,
    pub checksums: Vec<Checksum>,
    /// Changes of the object's attributes since the object was written.
    pub annotations: Option<Box<Annotations>>,
}

impl ObjectBody {
    /// The current attributes: those of the write, updated with later changes.
    pub fn attributes_now(&self) -> Attributes {
        self.attributes.clone().annotated(self.annotations.as_deref())
    }

    /// Whether this version took chunks from an earlier version of its key (`chunks-stay-with-their-key`). That version
    /// is not marked. The two may name different parts of one run, so compare needles, not references.
    pub fn shares_chunks(&self) -> bool {
        self.annotations.as_ref().is_some_and(|annotations| annotations.shares_chunks)
    }

    /// Call this after a change of the annotations, so that readers need not know that a key was sealed again.
    pub(crate) fn adopt_sealed_key(&mut self) {
        let sealed = self.annotations.as_ref().and_then(|annotations| annotations.sealed_key.as_ref());
        if let Some((sealed, encryption)) = sealed.zip(self.attributes.encryption.as_mut()) {
            encryption.sealed_key.clone_from(&sealed.value);
        }
    }

    /// Sets `shares_chunks` on a version that is being written. Not in a cloud drive.
    pub fn mark_shared(&mut self) {
        self.annotations.get_or_insert_default().shares_chunks = true;
    }
}

/// Whether a mutation replaces the null version or adds a version with its own id. Each log entry contains the mode, so
/// that `apply` does not depend on the catalog (entry-never-skipped).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VersionMode {
    Null,
    Versioned,
    /// Like `Null`, but a delete replaces the null version with a delete marker. Used in buckets whose versioning is
    /// suspended.
    Suspended,
    /// An imported version. The stamp is its position among the versions of its key. The position of
    /// any other version is the stamp (the timestamp) of its write.
    At(Stamp),
}

impl VersionMode {
    /// The id that a version stamped `stamp` has in this mode.
    pub fn version_id(self, stamp: Stamp) -> VersionId {
        match self {
            VersionMode::Null | VersionMode::Suspended => VersionId::Null,
            VersionMode::Versioned => VersionId::Stamp(stamp),
            VersionMode::At(place) => VersionId::Stamp(place),
        }
    }
}

/// The kind of a version.
#[expect(
    clippy::large_enum_variant,
    reason = "most versions are objects, and a box would cost each read an allocation"
)]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VersionKind {
    Object(ObjectBody),
    /// A delete in a versioned bucket: a version with its own id.
    DeleteMarker,
    /// A delete of the null version, or the permanent removal of a version. The tombstone is kept until the stable time
    /// has passed its stamp. The stable time is the time up to which every datacenter has all writes.
    Tombstone,
}

impl VersionKind {
    /// Whether clients see an object.
    pub fn is_visible(&self) -> bool {
        matches!(self, VersionKind::Object(_))
    }

    pub fn body(&self) -> Option<&ObjectBody> {
        match self {
            VersionKind::Object(body) => Some(body),
            VersionKind::DeleteMarker | VersionKind::Tombstone => None,
        }
    }
}

/// The id and modification time that an imported version had at its source. Clients see them instead of the values that
/// derive from the stamp.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Original {
    /// The time of the last modification, in milliseconds since 1970.
    pub modified_ms: Option<u64>,
    /// The id at the source. It never has the form of a `VersionId`, because Meridian treats an id of that form in a
    /// request as one of its own version ids. The string is empty only in the tombstone of a version that an import has
    /// removed.
    pub version_id: Option<String>,
    /// The position of a row that a restore wrote. The other fields are then `None`.
    pub restored_at: Option<Stamp>,
}

impl Original {
    /// The value for a tombstone that an import writes when the source no longer has the version.
    pub(crate) fn withdrawn() -> Self {
        Self { version_id: Some(String::new()), ..Self::default() }
    }

    pub(crate) fn restored(position: Stamp) -> Box<Self> {
        Box::new(Self { restored_at: Some(position), ..Self::default() })
    }

    pub(crate) fn is_withdrawn(&self) -> bool {
        self.version_id.as_deref() == Some("")
    }
}

/// One version of one key: a row of the object index. `stamp` is the stamp of the write or of the removal. `version`
/// determines the row's key, and does not change when the version is removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectVersion {
    pub stamp: Stamp,
    pub version: VersionId,
    /// Set for an imported version, and for an object that replaces a lost version. A version is lost if its bytes were
    /// lost with a datacenter (see `lost_versions`). A restored row keeps its position here.
    pub original: Option<Box<Original>>,
    pub kind: VersionKind,
    /// The position of this version's entry in the log of `stamp.datacenter`.
    pub origin: OriginCursor,
    /// How far the writing datacenter had applied the logs of the other datacenters in this partition, at the time of
    /// the write. It is used to detect concurrent writes (concurrency-without-clocks).
    pub cursors: CursorVector,
    /// The datacenter that has written the row with its mandate. A full copy has no log entry that would say so
    /// (`late-decisions-never-apply`).
    #[serde(with = "FieldSince::<2>")]
    pub decided_in: Option<DatacenterId>,
}

impl ObjectVersion {
    /// The modification time that clients see, in milliseconds since 1970.
    pub fn modified_ms(&self) -> u64 {
        let original = self.original.as_ref().and_then(|original| original.modified_ms);
        original.unwrap_or_else(|| self.stamp.timestamp.unix_ms())
    }

    /// The version's sort position among the versions of its key. The version with the greatest place is the newest.
    /// Imported versions sort below all versions that clients have written to Meridian (import-yields).
    pub fn position(&self) -> Stamp {
        let original = self.original.as_ref().and_then(|original| original.modified_ms);
        position_of(self.order(), self.version, original)
    }

    /// The position of a row that a restore wrote. It is below the row's stamp (`restores-yield`).
    pub fn restored_at(&self) -> Option<Stamp> {
        self.original.as_ref()?.restored_at
    }

    /// What decides a merge, before the stamp does.
    pub fn order(&self) -> Stamp {
        self.restored_at().unwrap_or(self.stamp)
    }

    /// Whether an import wrote or removed this version, and no client has changed it since (import-yields). For a
    /// tombstone, this is true only if the import removed a version that the source no longer has. Any other tombstone
    /// is a client's delete. It is never true for a row that replaces a lost version (see `lost_versions`), because
    /// such a row stands in for a client's write.
    pub fn is_imported(&self) -> bool {
        let is_fall_back = self.stamp.datacenter.get() == FALL_BACK_DATACENTER;
        let original = self.original.as_ref().filter(|it| !is_fall_back && it.restored_at.is_none());
        original.is_some_and(|original| self.kind != VersionKind::Tombstone || original.is_withdrawn())
    }

    /// Whether this row is the tombstone of a version that a client removed during an import of the bucket. Such a
    /// tombstone is kept, because the import may reach the key at any later time and would otherwise restore the
    /// version (import-yields).
    pub(crate) fn is_removal_during_import(&self) -> bool {
        self.kind == VersionKind::Tombstone
            && self.original.as_ref().is_some_and(|it| !it.is_withdrawn() && it.restored_at.is_none())
    }

    /// The object's body, if this version is an object.
    pub fn body(&self) -> Option<&ObjectBody> {
        self.kind.body()
    }

    pub fn encode(&self) -> Vec<u8> {
        self.to_record()
    }

    /// # Errors
    /// `RecordError` when the bytes are damaged or have a newer version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        Self::from_record(bytes)
    }
}

/// Computes `ObjectVersion::position` from the fields that it depends on. The row key of a null version contains no
/// position, so the position of an imported null version is computed from its modification time at the source.
pub(crate) fn position_of(stamp: Stamp, version: VersionId, original_ms: Option<u64>) -> Stamp {
    match (version, original_ms) {
        (VersionId::Stamp(place), _) => place,
        (VersionId::Null, Some(modified_ms)) => imported_position(modified_ms, 0),
        (VersionId::Null, None) => stamp,
    }
}

/// A reserved datacenter id. Writes are ordered by their stamps, which consist of a timestamp and a datacenter id. A
/// row that replaces a lost version is stamped with this id and with the timestamp of the lost write. Because this id
/// is the greatest datacenter id, the stamp sorts above the lost write and below every write with a later timestamp.
pub const FALL_BACK_DATACENTER: u8 = DatacenterId::MAX;

row!(ObjectVersion, ObjectRow);

/// Whether Meridian computed this stamp from the stamp of a version. No datacenter issues such a stamp.
pub fn is_derived(stamp: Stamp) -> bool {
    stamp.datacenter.get() == FALL_BACK_DATACENTER
}

#[cfg(test)]
mod tests;
