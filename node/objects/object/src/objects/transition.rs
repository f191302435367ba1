//! Moves one version to another storage class (docs/design/transitions.md).
//!
//! Invariant (`transition-is-a-write`): a row gets the new chunks only when they have all copies of their class.

use meridian_boxed::boxed;
use meridian_chunks::CopyError;
use meridian_index::{
    BucketRow, ListChange, NewList, ObjectOperation, ObjectOutcome, ObjectVersion, Outcome, Refusal, query,
};
use meridian_rows::{ObjectError, refusal, unexpected};
use meridian_types::{ObjectKey, Planted, Timestamp};

use super::Objects;
use crate::buckets::classes::TransitionTarget;

impl Objects {
    /// Copies the chunks of `version` into `target`, which this datacenter must be able to write to, and gives them to
    /// the version. Returns false if the version has changed since it was read, or if it is being renamed.
    ///
    /// # Errors
    /// Those of `get` for the source, and those of `put` for the target. The version stays readable.
    #[boxed]
    pub async fn transition(
        &self,
        bucket: &BucketRow,
        key: &ObjectKey,
        version: &ObjectVersion,
        target: &TransitionTarget,
    ) -> Result<bool, CopyError<ObjectError>> {
        let partition = self.rows.partition(bucket.id, key);
        let is_unchanged = || async move {
            let row = query::Row { bucket: bucket.id, key: key.clone(), which: query::Which::Version(version.version) };
            let row = self.rows.query(partition, row).await.map_err(CopyError::Target);
            row.map(|row| row.is_some_and(|row| row.stamp == version.stamp && row.kind == version.kind))
        };
        let (Some(body), true) = (version.body(), is_unchanged().await?) else { return Ok(false) };
        let list = match self.parts.chunks.copy_chunks(body, target.code).await {
            Ok(list) => list,
            Err(error) => return if is_unchanged().await? { Err(error.convert()) } else { Ok(false) },
        };
        let chunks = self.parts.chunks.uncommitted(list.chunks.clone());
        if !Planted::TransitionBeforeMirrors.is_enabled() {
            self.acks().await_mirrors(&list.chunks).await.map_err(CopyError::Target)?;
        }
        let change =
            ListChange::new(bucket.id, key.clone(), version, NewList::Copy { class: target.class.clone(), list });
        let outcome = self.commit(partition, ObjectOperation::Transition(change), chunks, Timestamp::ZERO).await;
        match outcome.map_err(CopyError::Target)? {
            Outcome::Object(ObjectOutcome::Stored { .. }) => Ok(true),
            Outcome::Refused(Refusal::NoSuchVersion | Refusal::BeingRenamed | Refusal::Frozen) => Ok(false),
            other => Err(CopyError::Source(
                refusal(&other, &bucket.name).unwrap_or_else(|| unexpected("a transition", &other)),
            )),
        }
    }
}
