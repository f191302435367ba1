//! The *base* of a bucket has the objects that it shows under keys that it has not written: the parent of a fork, the
//! remote of a cloud drive, or the source of an import (docs/design/kinds.md#bases).
//!
//! Invariant: operations reach a base only through `Base`. Which write wins is the decision of each base.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use meridian_chunks::ByteStream;
use meridian_index::{
    Attributes, BaseKind, BucketRow, Capability, Checksum, Condition, LayeredListing, ListQuery, ListedObject,
    ObjectVersion, PartSize, VersionId, VersionMode,
};
use meridian_rows::{ObjectError, VersionName, require};
use meridian_types::ObjectKey;

use super::Objects;
use super::head::ObjectInfo;
use super::list::{ListPage, ListRequest};
use super::read_row::ReadRow;
use super::version::{ListVersionsRequest, VersionInfo, VersionsPage};

/// A key of a bucket, and one of its versions. `None` is the current one.
pub type VersionRef<'p> = (&'p BucketRow, &'p ObjectKey, Option<&'p VersionName>);

/// `objects` is the handle of the request. Every method returns `Unavailable` if the base can't be read.
#[async_trait]
pub trait Base: Send + Sync {
    /// The object that the bucket shows, from its own rows or from the base.
    ///
    /// # Errors
    /// `NoSuchKey`, `NoSuchVersion`, `DeleteMarker`.
    async fn look_up(&self, objects: &Objects, place: VersionRef<'_>) -> Result<ReadRow, ObjectError>;

    /// Combines both sides with a `LayeredListing`. The limit is at least 1.
    async fn list(&self, objects: &Objects, bucket: &BucketRow, request: ListRequest) -> Result<ListPage, ObjectError>;

    async fn list_versions(
        &self,
        objects: &Objects,
        bucket: &BucketRow,
        request: ListVersionsRequest,
    ) -> Result<VersionsPage, ObjectError> {
        Ok(self.list(objects, bucket, request.of_objects()).await?.into_versions())
    }

    /// Gives the object that the bucket shows a row of its own, so that a partition can change it.
    async fn copy_up(&self, objects: &Objects, place: VersionRef<'_>) -> Result<(), ObjectError>;

    /// Prepares a write that depends on the object that the bucket shows. Returns that object if it still has no row.
    /// `condition` must then account for it.
    async fn prepare_write(
        &self,
        objects: &Objects,
        wanted: VersionRef<'_>,
    ) -> Result<Option<ObjectVersion>, ObjectError> {
        self.copy_up(objects, wanted).await.map(|()| None)
    }

    /// What to propose for the condition of a client. It is called just before the proposal.
    async fn condition(
        &self,
        _objects: &Objects,
        _place: VersionRef<'_>,
        condition: Condition,
    ) -> Result<Condition, ObjectError> {
        Ok(condition)
    }

    /// How a key is deleted, so that the base does not show through.
    async fn removal_mode(&self, _objects: &Objects, (bucket, ..): VersionRef<'_>) -> Result<VersionMode, ObjectError> {
        Ok(bucket.settings.version_mode())
    }

    fn accepts_key(&self, _key: &ObjectKey) -> bool {
        true
    }
}

/// The bytes of an object that a base serves.
#[async_trait]
pub trait BaseBytes: Send + Sync {
    /// The part sizes of a multipart object. They are needed for requests that have a part number.
    ///
    /// # Errors
    /// `Unavailable` when the base does not respond or does not report the parts.
    async fn parts(&self) -> Result<Vec<PartSize>, ObjectError>;

    /// # Errors
    /// `Unavailable` when the base does not respond, or the object was replaced there.
    async fn open(self: Arc<Self>, range: Range<u64>) -> Result<ByteStream, ObjectError>;
}

impl Objects {
    /// Call this once for each kind, before the first request.
    pub fn set_base(&self, kind: BaseKind, base: Arc<dyn Base>) {
        let _ = self.parts.bases[kind as usize].set(base);
    }

    /// A handle that ignores the sources of imports.
    #[must_use]
    pub fn here_only(&self) -> Self {
        Self { is_here_only: true, ..self.clone() }
    }

    pub(super) fn base_of(&self, bucket: &BucketRow) -> Option<&dyn Base> {
        let kind = bucket.base().filter(|_| !(self.is_here_only && bucket.kind().traits().has_source))?;
        self.parts.bases[kind as usize].get().map(Arc::as_ref)
    }

    /// See `Base::prepare_write`.
    pub(super) async fn prepare_write(&self, wanted: VersionRef<'_>) -> Result<Option<ObjectVersion>, ObjectError> {
        let Some(base) = self.base_of(wanted.0) else { return Ok(None) };
        base.prepare_write(self, wanted).await
    }

    /// See `Base::copy_up`.
    pub(super) async fn copy_up(&self, bucket: &BucketRow, key: &ObjectKey) -> Result<(), ObjectError> {
        let Some(base) = self.base_of(bucket) else { return Ok(()) };
        base.copy_up(self, (bucket, key, None)).await
    }

    /// See `Base::condition`.
    ///
    /// # Errors
    /// `Unavailable`.
    pub async fn condition(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        condition: Condition,
    ) -> Result<Condition, ObjectError> {
        let Some(base) = self.base_of(bucket).filter(|_| condition != Condition::None) else { return Ok(condition) };
        base.condition(self, (bucket, key, None), condition).await
    }

    /// See `Base::removal_mode`.
    pub(super) async fn removal_mode(&self, bucket: &BucketRow, key: &ObjectKey) -> Result<VersionMode, ObjectError> {
        let Some(base) = self.base_of(bucket) else { return Ok(bucket.settings.version_mode_of(key)) };
        base.removal_mode(self, (bucket, key, None)).await
    }

    pub(super) fn check_key(&self, bucket: &BucketRow, key: &ObjectKey) -> Result<(), ObjectError> {
        if self.base_of(bucket).is_none_or(|base| base.accepts_key(key)) {
            Ok(())
        } else {
            require(bucket, Capability::AnyKey)
        }
    }
}

impl ListRequest {
    pub fn query(&self) -> ListQuery {
        let Self { prefix, delimiter, after, limit, .. } = self.clone();
        ListQuery { prefix, delimiter, after, limit }
    }

    /// The request for one query of a `LayeredListing`.
    pub fn of_query(bucket: &BucketRow, ListQuery { prefix, delimiter, after, limit }: ListQuery) -> Self {
        Self { bucket: bucket.name.clone(), prefix, delimiter, after, limit }
    }
}

impl ListVersionsRequest {
    /// The same listing in a bucket where each key has one version.
    pub fn of_objects(self) -> ListRequest {
        let Self { bucket, prefix, delimiter, after_key: after, limit, .. } = self;
        ListRequest { bucket, prefix, delimiter, after, limit }
    }
}

impl From<LayeredListing> for ListPage {
    fn from(listing: LayeredListing) -> Self {
        let (next, page) = (listing.next_position(), listing.page);
        Self { entries: page.entries, common_prefixes: page.common_prefixes, truncated: page.truncated, next }
    }
}

impl ListPage {
    /// Each object becomes the only version of its key.
    pub fn into_versions(self) -> VersionsPage {
        let Self { entries, common_prefixes, truncated, next: next_key } = self;
        let ends_with_object = entries.last().is_some_and(|it| Some(it.key.as_str()) == next_key.as_deref());
        let version = |info: ObjectInfo| VersionInfo {
            key: info.key.clone(),
            version: VersionId::Null,
            position: info.stamp,
            is_imported: false,
            shown_version: VersionName::Own(VersionId::Null),
            is_latest: true,
            last_modified_unix_ms: info.last_modified_unix_ms,
            object: Some(info),
        };
        let versions = entries.into_iter().map(|entry| version(listed_info(*entry))).collect();
        VersionsPage {
            versions,
            common_prefixes,
            truncated,
            next_key,
            next_version: ends_with_object.then_some(VersionId::Null),
        }
    }
}

/// Only what a listing shows: the checksums have no values.
fn listed_info(object: ListedObject) -> ObjectInfo {
    let ListedObject {
        key,
        stamp,
        modified_ms,
        size,
        etag,
        content_type,
        storage_class,
        owner,
        checksums,
        user_metadata,
    } = object;
    let checksums =
        checksums.iter().map(|it| Checksum { algorithm: it.algorithm, value: Vec::new(), composite: it.composite });
    ObjectInfo {
        key,
        size,
        etag,
        written_class: storage_class.clone(),
        attributes: Attributes { content_type, storage_class, owner, user_metadata, ..Attributes::default() },
        stamp,
        version: VersionId::Null,
        shown_version: None,
        last_modified_unix_ms: modified_ms,
        parts: Vec::new(),
        checksums: checksums.collect(),
    }
}
