//! A [`Mutation`], and its bytes in a log entry (docs/formats/object-rows.md).

use bytes::Bytes;
use meridian_types::{BucketId, ObjectKey, Stamp};
use serde::{Deserialize, Serialize};

use crate::{
    BucketRow, ChunkRef, HoldRow, ObjectBody, ObjectVersion, OldName, Original, TableRow, VersionKind, VersionMode,
};

/// The newest known version of an encoded mutation.
const MUTATION_VERSION: u8 = 1;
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

/// Why a mutation in a log entry cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MutationError {
    #[error("mutation is empty")]
    Empty,
    #[error("mutation has version {found}, newest known {MUTATION_VERSION}")]
    Version { found: u8 },
    #[error("mutation does not decode: {0}")]
    Body(String),
}

impl Mutation {
    /// Encodes the mutation as a version byte, followed by its postcard encoding. The surrounding log entry has the
    /// checksum.
    pub fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(USUAL_LENGTH);
        bytes.push(MUTATION_VERSION);
        Bytes::from(postcard::to_extend(self, bytes).expect("our types serialise into memory"))
    }

    /// Whether the mutation belongs to the catalog's log rather than to a partition's.
    pub(crate) fn is_for_catalog(&self) -> bool {
        matches!(self, Self::Bucket(_) | Self::Holds(_) | Self::Table(_))
    }

    /// Whether an encoded mutation writes an object or a delete marker. Such a row stays until it is superseded.
    /// Decodes only the start of the mutation.
    pub(crate) fn is_lasting(bytes: &[u8]) -> bool {
        let Some((&MUTATION_VERSION, body)) = bytes.split_first() else { return false };
        let front = postcard::take_from_bytes(body);
        front.is_ok_and(|(Front::Object { kind, .. }, _)| kind != KindName::Tombstone)
    }

    /// # Errors
    /// `MutationError` when it has a newer version or is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, MutationError> {
        let (version, body) = bytes.split_first().ok_or(MutationError::Empty)?;
        if *version != MUTATION_VERSION {
            return Err(MutationError::Version { found: *version });
        }
        let (mutation, rest) =
            postcard::take_from_bytes(body).map_err(|error| MutationError::Body(error.to_string()))?;
        if rest.is_empty() { Ok(mutation) } else { Err(MutationError::Body(format!("{} bytes too many", rest.len()))) }
    }
}
