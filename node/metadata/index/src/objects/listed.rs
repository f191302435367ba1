//! Decodes only those fields of an object's row that listings return.
//!
//! A page of a thousand keys reads more than a thousand rows, and decoding them completely would be most of its cost.
//! The types of this module therefore repeat the stored layout of `ObjectVersion` up to the last field that a listing
//! returns. Unused fields before that field are skipped. The fields after it are not read.
//!
//! Invariants: the checksum of the whole row is still verified; the layout matches the types in `row` (a property test
//! decodes random rows in both ways and compares the results).

use std::fmt;
use std::marker::PhantomData;

use meridian_types::{ObjectKey, RecordError, Stamp, decode_front};
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::ids::VersionId;
use crate::objects::attributes::{Annotations, Retention};
use crate::objects::chunks::ChunkRef;
use crate::objects::encryption::Encryption;
use crate::objects::row::{ChecksumAlgorithm, ObjectVersion, position_of};
use crate::record::Row;

/// An object as returned by a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedObject {
    pub key: ObjectKey,
    pub stamp: Stamp,
    /// The time of the last modification, in milliseconds since 1970.
    pub modified_ms: u64,
    /// Bytes.
    pub size: u64,
    /// Hex MD5, or `md5-n` of a multipart object; no quotes.
    pub etag: String,
    pub content_type: Option<String>,
    /// `None` is STANDARD.
    pub storage_class: Option<String>,
    /// The account that wrote the object, if that is not the bucket's owner.
    pub owner: Option<String>,
    pub checksums: Vec<ListedChecksum>,
    /// The current user metadata, including changes since the write.
    pub user_metadata: Vec<(String, String)>,
}

impl ListedObject {
    /// Whether the object was imported; see `ObjectVersion::is_imported`. This tests whether the modification time
    /// differs from the stamp. These two times also differ in a row that restores an older version after the newer
    /// version was lost with a datacenter (see `lost_versions`), so the result is true for such a row too.
    pub fn is_imported(&self) -> bool {
        self.modified_ms != self.stamp.timestamp.unix_ms()
    }
}

/// A checksum without its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedChecksum {
    pub algorithm: ChecksumAlgorithm,
    /// A checksum of the parts' checksums rather than of the whole object.
    pub composite: bool,
}

/// The leading fields of an `ObjectVersion` row.
#[derive(Deserialize)]
pub(crate) struct ListedVersion<'r> {
    pub(crate) stamp: Stamp,
    version: VersionId,
    #[serde(borrow)]
    original: Option<ListedOriginal<'r>>,
    #[serde(borrow)]
    pub(crate) kind: ListedKind<'r>,
}

/// The fields of `Original`.
#[derive(Deserialize)]
struct ListedOriginal<'r> {
    modified_ms: Option<u64>,
    _version_id: Option<&'r str>,
    restored_at: Option<Stamp>,
}

/// The variants of `VersionKind`, in the same order.
#[expect(clippy::large_enum_variant, reason = "it lives for one row, and most rows are objects")]
#[derive(Deserialize)]
pub(crate) enum ListedKind<'r> {
    Object(#[serde(borrow)] Body<'r>),
    DeleteMarker,
    Tombstone,
}

/// The fields of `ObjectBody`.
#[derive(Deserialize)]
pub(crate) struct Body<'r> {
    size: u64,
    #[serde(with = "crate::objects::etag")]
    etag: String,
    #[serde(borrow)]
    attributes: ListedAttributes<'r>,
    _chunks: Passed<ChunkRef>,
    #[serde(borrow)]
    _parts: Passed<(u16, u64, Option<&'r [u8]>)>,
    #[serde(borrow)]
    checksums: Vec<(ChecksumAlgorithm, &'r [u8], bool)>,
    annotations: Option<Box<Annotations>>,
}

/// The fields of `Attributes`.
#[derive(Deserialize)]
struct ListedAttributes<'r> {
    content_type: Option<&'r str>,
    _cache_control: Option<&'r str>,
    _content_disposition: Option<&'r str>,
    _content_encoding: Option<&'r str>,
    _content_language: Option<&'r str>,
    _expires: Option<&'r str>,
    #[serde(borrow)]
    user_metadata: Vec<(&'r str, &'r str)>,
    #[serde(borrow)]
    _tags: Passed<(&'r str, &'r str)>,
    _website_redirect: Option<&'r str>,
    storage_class: Option<&'r str>,
    owner: Option<&'r str>,
    _acl: Option<&'r str>,
    _retention: Option<Retention>,
    _legal_hold: Option<bool>,
    _encryption: Option<Box<Encryption>>,
}

/// A list that is skipped.
struct Passed<T>(PhantomData<T>);

impl<'r, T: Deserialize<'r>> Deserialize<'r> for Passed<T> {
    fn deserialize<D: Deserializer<'r>>(deserializer: D) -> Result<Self, D::Error> {
        struct Over<T>(PhantomData<T>);
        impl<'r, T: Deserialize<'r>> Visitor<'r> for Over<T> {
            type Value = ();

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a list")
            }

            fn visit_seq<A: SeqAccess<'r>>(self, mut list: A) -> Result<(), A::Error> {
                while list.next_element::<T>()?.is_some() {}
                Ok(())
            }
        }
        deserializer.deserialize_seq(Over(PhantomData::<T>))?;
        Ok(Self(PhantomData))
    }
}

impl<'r> ListedVersion<'r> {
    pub(crate) fn from_row(row: &'r [u8]) -> Result<Self, RecordError> {
        decode_front(ObjectVersion::KIND, row)
    }

    /// As `ObjectVersion::modified_ms`.
    pub(crate) fn modified_ms(&self) -> u64 {
        let original = self.original.as_ref().and_then(|original| original.modified_ms);
        original.unwrap_or_else(|| self.stamp.timestamp.unix_ms())
    }

    /// As `ObjectVersion::position`.
    pub(crate) fn position(&self) -> Stamp {
        let original = self.original.as_ref();
        let order = original.and_then(|original| original.restored_at).unwrap_or(self.stamp);
        position_of(order, self.version, original.and_then(|original| original.modified_ms))
    }
}

impl Body<'_> {
    pub(crate) fn into_listed(self, key: ObjectKey, stamp: Stamp, modified_ms: u64) -> ListedObject {
        let owned = |text: Option<&str>| text.map(str::to_owned);
        let checksums = self.checksums.into_iter();
        let written = self.attributes.user_metadata.into_iter();
        let moved = self.annotations.as_ref().and_then(|annotations| annotations.transition.as_ref());
        let storage_class = owned(moved.map_or(self.attributes.storage_class, |moved| moved.class.as_deref()));
        let user_metadata = match self.annotations.and_then(|annotations| annotations.metadata) {
            Some(changed) => changed.value,
            None => written.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        };
        ListedObject {
            key,
            stamp,
            modified_ms,
            size: self.size,
            etag: self.etag,
            content_type: owned(self.attributes.content_type),
            storage_class,
            owner: owned(self.attributes.owner),
            checksums: checksums.map(|(algorithm, _, composite)| ListedChecksum { algorithm, composite }).collect(),
            user_metadata,
        }
    }
}

#[cfg(test)]
mod tests;
