//! The rows of a partition: object versions, parts and uploads, conflicts, superseded (overwritten or deleted)
//! versions, write freezes (which block the writes to a bucket), and the state of the partition itself. The rows of the
//! catalog, which stores buckets and users, are in `catalog_rows`. The keys of the rows are in `keys`.
//!
//! This module only defines the rows and their encoding on disk. `merge` decides which row wins, and `apply` changes
//! rows. docs/formats/object-rows.md describes the layouts.
//!
//! Invariants: each row is one record of `meridian_types::encode_record` with its own version; each chunk (a piece of
//! an object's bytes) belongs to exactly one key (chunks-stay-with-their-key); a one-chunk object without headers
//! takes at most 150 bytes in addition to its key.

use std::fmt;
use std::str::FromStr;

use meridian_replicator::{CursorVector, OriginCursor, StableTimes};
use meridian_types::{
    BucketId, BucketName, DatacenterId, EntryHash, Incarnation, ObjectKey, RecordError, RecordKind, RequestId,
    Sequence, Stamp, Timestamp, UploadId, decode_record, encode_record,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::buckets::row::{BucketRow, SettingName};
use crate::objects::attributes::{Annotations, Attributes};
use crate::objects::chunks::ChunkRef;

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

/// A part of an upload in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// Bytes.
    pub size: u64,
    /// Hex MD5 of the part; no quotes.
    #[serde(with = "crate::objects::etag")]
    pub etag: String,
    pub chunks: Vec<ChunkRef>,
    /// The time when it was stored: its `LastModified`.
    pub stored: Timestamp,
    pub checksums: Vec<Checksum>,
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
    /// An imported version. The stamp is its place (sort position) among the versions of its key. The place of any
    /// other version is the stamp (the timestamp) of its write.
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

/// A version's id. A versioned write uses its stamp as the id, so concurrent writes are both kept, in the same order
/// everywhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum VersionId {
    Null,
    Stamp(Stamp),
}

impl VersionId {
    /// Whether this is the id of an imported version. Such ids are below the stamps of all writes (see
    /// `imported_place`).
    pub fn is_imported(self) -> bool {
        matches!(self, VersionId::Stamp(place) if place.timestamp < IMPORTED_PLACES_END)
    }

    /// The stamp in the id. The id of the null version contains no stamp, because that id must stay the same when the
    /// version is overwritten.
    pub fn stamp(self) -> Option<Stamp> {
        match self {
            VersionId::Null => None,
            VersionId::Stamp(stamp) => Some(stamp),
        }
    }
}

/// An invalid version id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a valid version id")]
pub struct VersionIdError;

/// `null`, or 18 hex digits that are opaque to clients.
impl fmt::Display for VersionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            VersionId::Null => f.write_str("null"),
            VersionId::Stamp(stamp) => f.write_str(&hex::encode(stamp.to_bytes())),
        }
    }
}

impl FromStr for VersionId {
    type Err = VersionIdError;

    fn from_str(text: &str) -> Result<Self, VersionIdError> {
        if text == "null" {
            return Ok(VersionId::Null);
        }
        let mut bytes = [0; Stamp::LENGTH];
        hex::decode_to_slice(text, &mut bytes).map_err(|_| VersionIdError)?;
        let version = VersionId::Stamp(Stamp::from_bytes(bytes).map_err(|_| VersionIdError)?);
        if version.to_string() == text { Ok(version) } else { Err(VersionIdError) }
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
}

impl ObjectVersion {
    /// The modification time that clients see, in milliseconds since 1970.
    pub fn modified_ms(&self) -> u64 {
        let original = self.original.as_ref().and_then(|original| original.modified_ms);
        original.unwrap_or_else(|| self.stamp.timestamp.unix_ms())
    }

    /// The version's sort position among the versions of its key. The version with the greatest place is the newest.
    /// Imported versions sort below all versions that clients have written to Meridian (import-yields).
    pub fn place(&self) -> Stamp {
        let original = self.original.as_ref().and_then(|original| original.modified_ms);
        place_of(self.order(), self.version, original)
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

/// Computes `ObjectVersion::place` from the fields that it depends on. The row key of a null version contains no place,
/// so the place of an imported null version is computed from its modification time at the source.
pub(crate) fn place_of(stamp: Stamp, version: VersionId, original_ms: Option<u64>) -> Stamp {
    match (version, original_ms) {
        (VersionId::Stamp(place), _) => place,
        (VersionId::Null, Some(modified_ms)) => imported_place(modified_ms, 0),
        (VersionId::Null, None) => stamp,
    }
}

/// The number of bits for the rank in an imported place. The rank orders versions of one key that were written in the
/// same millisecond.
const RANK_BITS: u32 = 14;
/// The greatest modification time that a place can encode, in the year 2109.
const PLACED_MS_MAX: u64 = (1 << 42) - 1;
pub(crate) const IMPORTED_PLACES_END: Timestamp = Timestamp::from_raw((PLACED_MS_MAX + 1) << RANK_BITS);

/// The place of an imported version that was last modified at `modified_ms`, in milliseconds since 1970. `rank` orders
/// the versions of one key that have the same time; the oldest has rank 1. The place is deterministic, so a retried
/// import does not create a second version.
///
/// Read as a timestamp, every imported place is in August 2024 or earlier. No cluster existed then, so an imported
/// place never equals the stamp of a write.
pub fn imported_place(modified_ms: u64, rank: u16) -> Stamp {
    let rank = u64::from(rank).min((1 << RANK_BITS) - 1);
    let timestamp = Timestamp::from_raw((modified_ms.min(PLACED_MS_MAX) << RANK_BITS) | rank);
    Stamp::new(timestamp, DatacenterId::new(1).expect("1 is an id"))
}

/// A multipart upload in progress. It exists only in the datacenter that is named in the upload id, and is not
/// replicated (upload-has-one-datacenter).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadRow {
    pub key: ObjectKey,
    pub upload: UploadId,
    pub attributes: Attributes,
    pub initiated: Timestamp,
    /// The requested checksum of the object.
    pub checksum: Option<UploadChecksum>,
}

/// The checksum parameters of CreateMultipartUpload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadChecksum {
    pub algorithm: ChecksumAlgorithm,
    /// A checksum of the parts' checksums rather than of the whole object.
    pub composite: bool,
}

/// A superseded row in the reclaim queue, where it waits until its bytes may be deleted. The whole row is kept until
/// every datacenter has all writes and their bytes up to the stamp of the mutation that superseded the row
/// (reclaim-after-all-members).
#[expect(clippy::large_enum_variant, reason = "most rows of the queue are versions")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReclaimRow {
    Version(ObjectVersion),
    /// A part that was replaced, left out of the completed object, or aborted.
    Part {
        upload: UploadId,
        number: u16,
        part: Part,
    },
}

/// A concurrent write that lost, recorded so that operators can find it (concurrency-without-clocks).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConflictRow {
    Object {
        bucket: BucketId,
        key: ObjectKey,
        winner: Stamp,
        loser: Stamp,
        lost: LostWrite,
    },
    /// Two owners concurrently created a bucket with the same name. `lost` is the row of the creation that was
    /// discarded (bucket-id-from-name).
    Bucket {
        name: BucketName,
        winner: Stamp,
        loser: Stamp,
        lost: Box<BucketRow>,
    },
    /// One setting of a bucket was changed concurrently, and the change that lost was discarded.
    Setting {
        name: BucketName,
        setting: SettingName,
        winner: Stamp,
        loser: Stamp,
    },
    /// A write of a former home that had not arrived when this datacenter took over (late-writes-are-listed). It is
    /// merged like any other write. If it loses, an `Object` row replaces this one.
    Late {
        bucket: BucketId,
        key: ObjectKey,
        takeover: Stamp,
        write: Stamp,
        kind: LostWrite,
    },
}

impl ConflictRow {
    /// The stamp of the write that lost; conflict rows are ordered by it.
    pub fn loser(&self) -> Stamp {
        match self {
            ConflictRow::Object { loser, .. }
            | ConflictRow::Bucket { loser, .. }
            | ConflictRow::Setting { loser, .. }
            | ConflictRow::Late { write: loser, .. } => *loser,
        }
    }
}

/// The kind of write that lost. The row of that write is kept in the reclaim queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LostWrite {
    Object {
        size: u64,
        #[serde(with = "crate::objects::etag")]
        etag: String,
    },
    Delete,
}

impl From<&VersionKind> for LostWrite {
    fn from(kind: &VersionKind) -> Self {
        match kind {
            VersionKind::Object(body) => Self::Object { size: body.size, etag: body.etag.clone() },
            VersionKind::DeleteMarker | VersionKind::Tombstone => Self::Delete,
        }
    }
}

/// Identifies one attempt to delete a bucket or to move its home. `datacenter` coordinates the attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WriteFreezeAttempt {
    pub datacenter: DatacenterId,
    pub attempt: RequestId,
}

/// The datacenter that accepts a bucket's writes, as set by a change in the catalog (home-takes-all-writes).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketHome {
    /// The stamp of the change: the greatest one wins.
    pub changed: Stamp,
    /// `None`: every datacenter accepts the writes.
    pub datacenter: Option<DatacenterId>,
}

/// Why a partition refuses a bucket's mutations and uploads. `apply` refuses them while any attempt to delete or move
/// the bucket holds a write freeze (freeze-bucket-everywhere). If the bucket has a home, `apply` also refuses them in
/// every datacenter except the home (home-takes-all-writes). The catalog has a `WriteFreezeRow` too. That row lists the
/// undecided attempts that this datacenter coordinates. An attempt can commit its change only while it is in that list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteFreezeRow {
    /// In ascending order.
    pub attempts: Vec<WriteFreezeAttempt>,
    /// `None`: the bucket never had a home.
    pub home: Option<BucketHome>,
}

/// The stable times that this partition has committed, and how far each log has been released. An entry is released
/// when every member datacenter has applied it. If the entry created a tombstone, that tombstone can then be removed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StableRow {
    pub times: StableTimes,
    /// The last released entry of each datacenter's log, including the local one.
    pub released: CursorVector,
}

/// A partition's own state: one row, rewritten by each apply that changes anything.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionState {
    /// The greatest timestamp that this partition has applied, whether from a local mutation, from a mutation of
    /// another datacenter, or from an advance of `closed`. A new local mutation must be stamped above it
    /// (stamps-only-rise).
    pub greatest: Timestamp,
    /// The closed timestamp: this datacenter will stamp no later entry at or below this value.
    pub closed: Timestamp,
    /// The incarnation of this datacenter's log: a number that increases when the datacenter begins a new log
    /// (rollback-detected).
    pub incarnation: Incarnation,
    /// The sequence of the next local entry.
    pub next: Sequence,
    /// The incarnation and hash of the last local entry. That entry has the sequence `next - 1`.
    pub head_incarnation: Incarnation,
    pub head: EntryHash,
    /// How far the other datacenters' logs are applied here. Each local mutation records these positions
    /// (concurrency-without-clocks).
    pub cursors: CursorVector,
    /// Number of request outcomes remembered so far. The outcomes are kept in a ring buffer, and this number determines
    /// its next slot (retry-under-request-id).
    pub requests: u64,
    /// Number of completed uploads remembered so far. They have their own ring buffer, and this number determines its
    /// next slot (upload-has-one-datacenter).
    pub completions: u64,
    /// Number of conflict rows.
    pub conflicts: u64,
    /// Number of rows with write freezes or homes. If the number is 0, `apply` does not have to look for such rows.
    pub write_freezes: u32,
    /// Number of buckets that hold versions in this partition. If the number is 0, `apply` does not have to look for
    /// such buckets.
    pub versioned_buckets: u32,
    /// Number of tombstones that the partition stores.
    pub tombstones: u64,
    /// The partition is being copied from another datacenter and is missing rows. With this flag, `apply` does not have
    /// to read the `CopyRow` each time.
    pub is_incomplete: bool,
}

impl Default for PartitionState {
    /// The state of a partition that has applied nothing.
    fn default() -> Self {
        Self {
            greatest: Timestamp::ZERO,
            closed: Timestamp::ZERO,
            incarnation: Incarnation(0),
            next: Sequence(1),
            head_incarnation: Incarnation(0),
            head: EntryHash::START,
            cursors: CursorVector::default(),
            requests: 0,
            completions: 0,
            conflicts: 0,
            write_freezes: 0,
            versioned_buckets: 0,
            tombstones: 0,
            is_incomplete: false,
        }
    }
}

/// A value with its own record kind and version.
pub(crate) trait Row: Serialize + DeserializeOwned {
    const KIND: RecordKind;
    const VERSION: u8;

    fn to_record(&self) -> Vec<u8> {
        encode_record(Self::KIND, Self::VERSION, self)
    }

    fn from_record(bytes: &[u8]) -> Result<Self, RecordError> {
        decode_record(Self::KIND, Self::VERSION, bytes)
    }
}

macro_rules! row {
    ($type:ty, $kind:ident, $version:literal) => {
        impl crate::objects::row::Row for $type {
            const KIND: meridian_types::RecordKind = meridian_types::RecordKind::$kind;
            const VERSION: u8 = $version;
        }
    };
}
pub(crate) use row;

/// A reserved datacenter id. Writes are ordered by their stamps, which consist of a timestamp and a datacenter id. A
/// row that replaces a lost version is stamped with this id and with the timestamp of the lost write. Because this id
/// is the greatest datacenter id, the stamp sorts above the lost write and below every write with a later timestamp.
pub const FALL_BACK_DATACENTER: u8 = DatacenterId::MAX;

row!(ObjectVersion, ObjectRow, 1);
row!(UploadRow, UploadRow, 1);
row!(Part, PartRow, 1);
row!(ReclaimRow, ReclaimRow, 1);
row!(ConflictRow, ConflictRow, 1);
row!(WriteFreezeRow, WriteFreezeRow, 1);
row!(StableRow, StableRow, 1);
row!(PartitionState, PartitionState, 1);

/// Whether Meridian computed this stamp from the stamp of a version. No datacenter issues such a stamp.
pub fn is_derived(stamp: Stamp) -> bool {
    stamp.datacenter.get() == FALL_BACK_DATACENTER
}

#[cfg(test)]
mod tests;
