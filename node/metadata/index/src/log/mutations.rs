//! A [`Mutation`], and its bytes in a log entry (docs/formats/object-rows.md).

use bytes::Bytes;
use meridian_types::encoding::{
    DecodeError, FieldSince, VariantSince, append_versioned, decode_versioned, take_versioned,
};
use meridian_types::{BucketId, ObjectKey, Stamp};
use serde::{Deserialize, Serialize};

use crate::{
    BucketRow, ChunkRef, HoldRow, Mandate, ObjectBody, ObjectVersion, OldName, Original, TableRow, VersionKind,
    VersionMode,
};

/// Initial capacity, enough for most mutations, so that encoding them needs no reallocation.
const USUAL_LENGTH: usize = 256;

/// One change, as recorded in the replication log. A mutation can be merged into any state. The changes of versions
/// come first, then the steps of renames, then the rows of the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mutation {
    Object {
        bucket: BucketId,
        key: ObjectKey,
        mode: VersionMode,
        kind: VersionKind,
    },
    /// Permanently removes the version with this stamp. The removal of a null version is logged as an `Object` with a
    /// tombstone instead.
    Removed {
        bucket: BucketId,
        key: ObjectKey,
        version: Stamp,
    },
    /// The whole row of a version whose annotations changed. It can be applied even if the version's write has not
    /// arrived yet. This mutation also carries the row that replaces a lost null version.
    Annotated {
        bucket: BucketId,
        key: ObjectKey,
        row: Box<ObjectVersion>,
    },
    /// A row that is ordered directly after the version that it replaces (see the module `derived`). With `mark`, the
    /// change can be undone until every datacenter has its bytes; for a rename, `mark` lists the chunks of the copy.
    Derived {
        bucket: BucketId,
        key: ObjectKey,
        row: Box<ObjectVersion>,
        mark: Option<Vec<ChunkRef>>,
        /// Set for a conditional delete.
        #[serde(with = "FieldSince::<2>")]
        is_of_client: bool,
    },
    /// An `Object` with the id and modification time that it had at its source. If `kind` is a tombstone, the mutation
    /// removes a version during an import. If a client removed the version, the tombstone is kept so that the import
    /// does not restore it.
    Imported {
        bucket: BucketId,
        key: ObjectKey,
        mode: VersionMode,
        kind: VersionKind,
        original: Box<Original>,
    },
    /// The chunks of a version belong to another key now. `row` is the tombstone that removes the version from this
    /// key.
    Moved {
        bucket: BucketId,
        key: ObjectKey,
        version: Stamp,
        row: Box<ObjectVersion>,
        chunks: Vec<ChunkRef>,
    },
    /// Writes a renamed object as the null version of its new key. The object keeps the chunks that it had before the
    /// rename. `old_names` lists its earlier names, which every datacenter must remove.
    Renamed {
        bucket: BucketId,
        key: ObjectKey,
        body: Box<ObjectBody>,
        old_names: Vec<OldName>,
    },
    /// Like `Renamed`, for an object whose bytes were copied. `from` is the old name and its bucket.
    Copied {
        bucket: BucketId,
        key: ObjectKey,
        mode: VersionMode,
        body: Box<ObjectBody>,
        from: Box<(BucketId, OldName)>,
    },
    /// Keeps a renamed version like the loser of a conflict, because its new name is lost and its old name has another
    /// object. `after` is the position of the removal of the old name.
    Stranded {
        bucket: BucketId,
        key: ObjectKey,
        after: Stamp,
    },
    Bucket(BucketRow),
    Holds(Vec<HoldRow>),

    Table(TableRow),
    /// Gives the mandate of a bucket in this partition to another datacenter (`one-winner`), or is a step of its
    /// takeover.
    HandedOver {
        #[serde(serialize_with = "VariantSince::<2>::serialize")]
        bucket: BucketId,
        mandate: Mandate,
    },
}

/// The first fields of an encoded `Mutation::Object`, which must be the first variant, up to and including `kind`.
#[derive(Deserialize)]
enum Front<'m> {
    Object { _bucket: BucketId, _key: &'m str, _mode: VersionMode, kind: KindName },
}

/// The variants of `VersionKind` without their fields, in the same order.
#[derive(PartialEq, Eq, Deserialize)]
enum KindName {
    Object,
    DeleteMarker,
    Tombstone,
}

impl Mutation {
    /// Encodes the mutation after its feature level. The surrounding log entry has the checksum.
    pub fn encode(&self) -> Bytes {
        append_versioned(Vec::with_capacity(USUAL_LENGTH), self).into()
    }

    /// Whether the mutation belongs to the catalog's log rather than to a partition's.
    pub(crate) fn is_for_catalog(&self) -> bool {
        matches!(self, Self::Bucket(_) | Self::Holds(_) | Self::Table(_))
    }

    /// The bucket, if the mutation is of a kind that a conditional request logs.
    pub(crate) fn written_bucket(&self) -> Option<BucketId> {
        match self {
            Self::Object { bucket, .. }
            | Self::Removed { bucket, .. }
            | Self::Derived { bucket, .. }
            | Self::Imported { bucket, .. }
            | Self::Renamed { bucket, .. }
            | Self::Copied { bucket, .. } => Some(*bucket),
            Self::Annotated { .. }
            | Self::Moved { .. }
            | Self::Stranded { .. }
            | Self::Bucket(_)
            | Self::Holds(_)
            | Self::Table(_)
            | Self::HandedOver { .. } => None,
        }
    }

    /// Whether an encoded mutation writes an object or a delete marker. Such a row stays until it is superseded.
    /// Decodes only the start of the mutation.
    pub(crate) fn is_lasting(bytes: &[u8]) -> bool {
        take_versioned(bytes).is_ok_and(|(Front::Object { kind, .. }, _)| kind != KindName::Tombstone)
    }

    /// # Errors
    /// `DecodeError` when it has an unknown feature level or is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        decode_versioned(bytes)
    }
}
