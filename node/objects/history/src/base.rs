//! The operations on objects in a fork, and at a past moment of any bucket (docs/design/forks.md).
//!
//! Invariant: no row of a fork refers to the chunks of its parent (`chunks-stay-with-their-key`).

use std::sync::Arc;

use meridian_boxed::boxed;
use meridian_index::{
    BucketRow, Capability, Condition, Draft, Fork, ImportOperation, ObjectOutcome, ObjectVersion, Original, Outcome,
    Refusal, VdiskPass, VersionMode,
};
use meridian_object::{
    Base, ListPage, ListRequest, ListVersionsRequest, Objects, ReadRow, VersionRef, VersionsPage, read_row,
};
use meridian_rows::{ObjectError, VersionName, refusal, unexpected};
use meridian_types::{BucketId, ObjectKey, Timestamp};
use tokio::time::Instant;

use crate::history::History;
use crate::history::layers::ShownRow;
use crate::history::moments::Past;

/// The base of forks and of past names.
pub(crate) struct HistoryBase;

#[boxed]
impl Base for HistoryBase {
    async fn look_up(&self, objects: &Objects, (bucket, key, version): VersionRef<'_>) -> Result<ReadRow, ObjectError> {
        let history = History::of(objects.buckets());
        let (at, found_at) = (history.past_of(bucket).await?, Instant::now());
        let shown = history.shown_version(bucket, key, VersionName::which(version), at.as_ref()).await?;
        let (found, source) = shown.map(|it| (it.row, (it.bucket, it.at))).unzip();
        let row = objects.found_row(bucket, key, version, found, found_at, history.unix_ms_at(at.as_ref()))?;
        Ok(match source {
            Some((stored_in, Some(past))) => leased(objects, row, stored_in, Some(past)),
            _ => row,
        })
    }

    async fn list(&self, objects: &Objects, bucket: &BucketRow, request: ListRequest) -> Result<ListPage, ObjectError> {
        let history = History::of(objects.buckets());
        let at = history.past_of(bucket).await?;
        let (unix_ms, layers) = (history.unix_ms_at(at.as_ref()), history.layers(bucket, at).await?);
        Ok(history.list_layers(&layers, request.query(), unix_ms).await?.into())
    }

    async fn list_versions(
        &self,
        objects: &Objects,
        bucket: &BucketRow,
        request: ListVersionsRequest,
    ) -> Result<VersionsPage, ObjectError> {
        let history = History::of(objects.buckets());
        if !bucket.settings.may_inherit()
            && let Some(past) = history.past_of(bucket).await?
        {
            let page = objects.list_versions_here(bucket.id, request, Some(&past.moment)).await?;
            return history.check_readable(bucket.id, &past).await.map(|()| page);
        }
        Ok(self.list(objects, bucket, request.of_objects()).await?.into_versions())
    }

    async fn copy_up(&self, objects: &Objects, (bucket, key, _): VersionRef<'_>) -> Result<(), ObjectError> {
        copy_inherited(objects, bucket, key).await
    }

    async fn prepare_write(
        &self,
        objects: &Objects,
        (bucket, key, _): VersionRef<'_>,
    ) -> Result<Option<ObjectVersion>, ObjectError> {
        Ok(shown_inherited(objects, bucket, key).await?.map(|shown| shown.row))
    }

    async fn condition(
        &self,
        objects: &Objects,
        (bucket, key, _): VersionRef<'_>,
        condition: Condition,
    ) -> Result<Condition, ObjectError> {
        History::of(objects.buckets()).fork_condition(bucket, key, condition).await
    }

    async fn removal_mode(
        &self,
        objects: &Objects,
        (bucket, key, _): VersionRef<'_>,
    ) -> Result<VersionMode, ObjectError> {
        History::of(objects.buckets()).removal_mode(bucket, key).await
    }
}

/// Lets a download of a row of `bucket` continue as long as the moment `at` is protected.
fn leased(objects: &Objects, mut row: ReadRow, bucket: BucketId, at: Option<Past>) -> ReadRow {
    let mut lease = objects.lease_of(bucket, &row, Instant::now());
    if let Some(past) = at {
        let history = History::of(objects.buckets());
        lease = lease.kept_while(Arc::new(move || {
            let (history, past) = (history.clone(), past.clone());
            Box::pin(async move { history.check_readable(bucket, &past).await })
        }));
    }
    row.lease = Some(lease);
    row
}

/// If a key shows an inherited object, gives the fork a copy with the same ETag and time. The copy is stored like
/// an imported version, so it causes no event and loses against every write of a client (import-yields).
///
/// # Errors
/// Those of `get` and `put`; `Refused` for SSE-C.
#[boxed]
pub(crate) async fn copy_inherited(objects: &Objects, bucket: &BucketRow, key: &ObjectKey) -> Result<(), ObjectError> {
    let Some(shown) = shown_inherited(objects, bucket, key).await? else { return Ok(()) };
    let original = Box::new(Original { modified_ms: Some(shown.row.modified_ms()), ..Original::default() });
    let row = read_row(key.clone(), shown.row).expect("`shown_row` returns only objects");
    let body = objects.store_copy_of(bucket, leased(objects, row, shown.bucket, shown.at)).await?;
    let chunks = objects.chunks().uncommitted(body.chunks.clone());
    // The key may have been deleted during the copy, and a released fork no longer has the marker.
    let now = History::of(objects.buckets()).fork_row(bucket.id).await;
    if !now.as_ref().ok().and_then(Fork::of).is_some_and(|fork| fork.inherits_at(None)) {
        return now.map(drop);
    }
    let (mode, body, condition) = (VersionMode::Null, Some(Box::new(body)), Condition::None);
    let operation =
        ImportOperation::Put { bucket: bucket.id, key: key.clone(), mode, body, original, condition, upload: None };
    let draft =
        Draft::with_pass(operation, bucket.kind().supports(Capability::FencedWrite).then_some(VdiskPass::Inherited));
    match objects.commit(objects.rows().partition(bucket.id, key), draft, chunks, Timestamp::ZERO).await? {
        Outcome::Object(ObjectOutcome::Stored { .. }) => Ok(()),
        Outcome::Refused(Refusal::PreconditionFailed) => match shown_inherited(objects, bucket, key).await? {
            None => Ok(()),
            Some(_) => Err(ObjectError::Busy("a lost write of this key has just been reverted")),
        },
        outcome => Err(refusal(&outcome, &bucket.name).unwrap_or_else(|| unexpected("a copy", &outcome))),
    }
}

async fn shown_inherited(
    objects: &Objects,
    bucket: &BucketRow,
    key: &ObjectKey,
) -> Result<Option<ShownRow>, ObjectError> {
    if !bucket.settings.may_inherit() {
        return Ok(None);
    }
    Ok(History::of(objects.buckets()).shown_row(bucket, key, None).await?.filter(|shown| shown.bucket != bucket.id))
}
