//! The operations on objects in a fork, and at a past moment of any bucket (docs/design/forks.md).
//!
//! Invariant: no row of a fork refers to the chunks of its parent (`chunks-stay-with-their-key`).

pub(super) mod upkeep;

use async_trait::async_trait;
use meridian_boxed::boxed;
use meridian_index::ObjectVersion;
use meridian_index::{
    BucketRow, Condition, Draft, Fork, ImportOperation, ObjectBody, ObjectOutcome, Original, Outcome, Refusal,
    VersionMode,
};
use meridian_rows::{ObjectError, VersionName, refusal, unexpected};
use meridian_types::Timestamp;
use meridian_types::{BucketId, ObjectKey};
use tokio::time::Instant;

use super::Objects;
use super::base::{Base, Place};
use super::copy_up::CopiedBody;
use super::head::ObjectInfo;
use super::list::{ListPage, ListRequest};
use super::read_lease::RowLease;
use super::read_row::{ReadRow, read_row};
use super::version::{ListVersionsRequest, VersionsPage};
use crate::Past;
use crate::buckets::layers::ShownRow;
use crate::encryption::RequestedEncryption;
use crate::quotas::Addition;

/// The base of forks and of past names.
pub(super) struct HistoryBase;

#[async_trait]
impl Base for HistoryBase {
    async fn look_up(&self, objects: &Objects, (bucket, key, version): Place<'_>) -> Result<ReadRow, ObjectError> {
        objects.layered_row(bucket, key, version).await
    }

    async fn list(&self, objects: &Objects, bucket: &BucketRow, request: ListRequest) -> Result<ListPage, ObjectError> {
        let (buckets, at) = (objects.buckets(), objects.buckets().past_of(bucket).await?);
        let (unix_ms, layers) = (buckets.unix_ms_at(at.as_ref()), buckets.layers(bucket, at).await?);
        Ok(buckets.list_layers(&layers, request.query(), unix_ms).await?.into())
    }

    async fn list_versions(
        &self,
        objects: &Objects,
        bucket: &BucketRow,
        request: ListVersionsRequest,
    ) -> Result<VersionsPage, ObjectError> {
        if !bucket.settings.may_inherit()
            && let Some(past) = objects.buckets().past_of(bucket).await?
        {
            let page = objects.list_versions_here(bucket.id, request, Some(&past.moment)).await?;
            return objects.buckets().check_readable(bucket.id, &past).await.map(|()| page);
        }
        Ok(self.list(objects, bucket, request.of_objects()).await?.into_versions())
    }

    async fn copy_up(&self, objects: &Objects, (bucket, key, _): Place<'_>) -> Result<(), ObjectError> {
        objects.copy_inherited(bucket, key).await
    }

    async fn prepare_write(
        &self,
        objects: &Objects,
        (bucket, key, _): Place<'_>,
    ) -> Result<Option<ObjectVersion>, ObjectError> {
        Ok(objects.shown_inherited(bucket, key).await?.map(|shown| shown.row))
    }

    async fn condition(
        &self,
        objects: &Objects,
        (bucket, key, _): Place<'_>,
        condition: Condition,
    ) -> Result<Condition, ObjectError> {
        objects.buckets().fork_condition(bucket, key, condition).await
    }

    async fn removal_mode(&self, objects: &Objects, (bucket, key, _): Place<'_>) -> Result<VersionMode, ObjectError> {
        objects.buckets().removal_mode(bucket, key).await
    }
}

impl Objects {
    /// Like `row_here`.
    #[boxed]
    pub(super) async fn layered_row(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        version: Option<&VersionName>,
    ) -> Result<ReadRow, ObjectError> {
        let (at, found_at) = (self.buckets.past_of(bucket).await?, Instant::now());
        let shown = self.buckets.shown_version(bucket, key, VersionName::which(version), at.as_ref()).await?;
        let (found, source) = shown.map(|it| (it.row, (it.bucket, it.at))).unzip();
        let mut row = self.found_row((bucket, key, version), found, found_at, self.buckets.unix_ms_at(at.as_ref()))?;
        if let Some((stored_in, Some(past))) = source {
            row.lease = Some(self.past_lease(stored_in, &row, Some(past)));
        }
        Ok(row)
    }

    /// Makes a result of `shown_row` readable, which was read at a moment or is inherited.
    pub(super) fn read_shown(&self, key: &ObjectKey, shown: ShownRow) -> ReadRow {
        let mut row = read_row(key.clone(), shown.row).expect("`shown_row` returns only objects");
        row.lease = Some(self.past_lease(shown.bucket, &row, shown.at));
        row
    }

    fn past_lease(&self, bucket: BucketId, row: &ReadRow, at: Option<Past>) -> RowLease {
        let past = at.map(|past| Box::new((self.buckets.clone(), past)));
        RowLease { past, ..self.lease_of(bucket, row, Instant::now()) }
    }

    /// If a key shows an inherited object, gives the fork a copy with the same ETag and time. The copy is stored like
    /// an imported version, so it causes no event and loses against every write of a client (import-yields).
    ///
    /// # Errors
    /// Those of `get` and `put`; `Refused` for SSE-C.
    #[boxed]
    pub(super) async fn copy_inherited(&self, bucket: &BucketRow, key: &ObjectKey) -> Result<(), ObjectError> {
        let Some(shown) = self.shown_inherited(bucket, key).await? else { return Ok(()) };
        let original = Box::new(Original { modified_ms: Some(shown.row.modified_ms()), ..Original::default() });
        let body = self.store_inherited(bucket, self.read_shown(key, shown)).await?;
        let chunks = self.parts.chunks.uncommitted(body.chunks.clone());
        // The key may have been deleted during the copy, and a released fork no longer has the marker.
        let now = self.buckets.fork_row(bucket.id).await;
        if !now.as_ref().ok().and_then(Fork::of).is_some_and(|fork| fork.inherits_at(None)) {
            return now.map(drop);
        }
        let (mode, body, condition) = (VersionMode::Null, Some(Box::new(body)), Condition::None);
        let operation = ImportOperation::Put { bucket: bucket.id, key: key.clone(), mode, body, original, condition };
        let draft = Draft::with_pass(
            operation,
            bucket
                .kind()
                .supports(meridian_index::Capability::FencedWrite)
                .then_some(meridian_index::DiskPass::Inherited),
        );
        match self.commit(self.rows.partition(bucket.id, key), draft, chunks, Timestamp::ZERO).await? {
            Outcome::Object(ObjectOutcome::Stored { .. }) => Ok(()),
            Outcome::Refused(Refusal::PreconditionFailed) => match self.shown_inherited(bucket, key).await? {
                None => Ok(()),
                Some(_) => Err(ObjectError::Busy("a lost write of this key has just been reverted")),
            },
            outcome => Err(refusal(&outcome, &bucket.name).unwrap_or_else(|| unexpected("a copy", &outcome))),
        }
    }

    async fn shown_inherited(&self, bucket: &BucketRow, key: &ObjectKey) -> Result<Option<ShownRow>, ObjectError> {
        if !bucket.settings.may_inherit() {
            return Ok(None);
        }
        Ok(self.buckets.shown_row(bucket, key, None).await?.filter(|shown| shown.bucket != bucket.id))
    }

    /// The caller must commit or discard the chunks.
    async fn store_inherited(&self, bucket: &BucketRow, row: ReadRow) -> Result<ObjectBody, ObjectError> {
        let (ObjectInfo { key, size, etag, parts, checksums, .. }, attributes) =
            (row.info.clone(), row.info.attributes_to_keep());
        let requested = RequestedEncryption::like(attributes.encryption.as_deref())?;
        self.parts.quotas.check_quota(bucket, &key, Addition::Object { size }).await?;
        self.mark_if_expiring(bucket, &attributes).await?;
        let data_key = self.parts.data_keys.data_key(row.stored_in(bucket.id), &key, &attributes, None).await?;
        let new = self.parts.data_keys.new_encryption(bucket, &key, &requested).await?;
        let bytes = row.open(&self.parts.chunks, data_key, 0..size).await?;
        let body = CopiedBody {
            attributes,
            bytes,
            encryption: None,
            size,
            etag,
            md5: None,
            parts,
            finish: Box::new(move || Ok(checksums)),
        };
        self.store_copy(bucket, new, body).await
    }
}
