//! Deletes a bucket by a two-phase agreement of all member datacenters (freeze-bucket-everywhere).
//!
//! Every datacenter freezes the bucket, which blocks writes to the bucket (`write_freezing`). Each datacenter then
//! reports its log positions and whether it sees the bucket as empty. This datacenter waits until it has applied the
//! logs up to those positions. If the bucket is then empty everywhere, the deletion commits in the catalog. Otherwise
//! the write freezes are lifted. However, a datacenter that reports objects only because it has not yet applied their
//! deletes is queried again. A deletion is completed even if its client has disconnected.
//!
//! Invariants: nothing is deleted until every member has responded; write freezes are lifted only when it is certain
//! that the deletion was not committed and never will be.

use std::sync::Arc;

use meridian_boxed::boxed;
use meridian_index::{BucketOperation, BucketOutcome, BucketRow, Capability, Outcome, WriteFreezeOutcome};
use meridian_rows::{ObjectError, RefusalCode, refusal, require, unexpected};
use meridian_types::BucketName;
use tokio::time::Instant;

use super::Buckets;
use super::retainer::BucketEvent;
use super::write_freezing::{LAGGING_RETRY_DELAY, LOGS_WAIT, WriteFreezeCoordinator, is_empty};

impl Buckets {
    /// # Errors
    /// `NoSuchBucket`, `BucketNotEmpty`; `BucketBeingDeleted` when a deletion of the bucket is in progress;
    /// `Unavailable` naming an unreachable datacenter.
    #[boxed]
    pub async fn delete_bucket(&self, name: &BucketName) -> Result<(), ObjectError> {
        let row = self.bucket_row_linearizable(name).await?;
        require(&row, Capability::Delete)?;
        self.delete_if_empty(name, Arc::clone(&row)).await.map_err(|error| match error {
            ObjectError::BucketNotEmpty(_) if row.kind().traits().is_cache => not_written_back(name),
            error => error,
        })
    }

    /// Whether a bucket shows no object in this datacenter.
    ///
    /// # Errors
    /// `Unavailable`.
    pub async fn has_no_objects(&self, bucket: &BucketRow) -> Result<bool, ObjectError> {
        match self.retainer().filter(|_| bucket.settings.may_inherit()) {
            Some(retainer) => retainer.shows_nothing(self, bucket).await,
            None => is_empty(self.rows.meta(), bucket.id).await,
        }
    }

    /// A cloud drive counts as empty if its remote has confirmed all changes.
    async fn delete_if_empty(&self, name: &BucketName, bucket: Arc<BucketRow>) -> Result<(), ObjectError> {
        if !self.has_no_objects(&bucket).await? {
            // Deleting a non-empty bucket is a common mistake, so detect it before blocking writes everywhere.
            return Err(ObjectError::BucketNotEmpty(name.clone()));
        }
        self.announce(&bucket, BucketEvent::Deleting).await?;
        let Some(write_freezing) = WriteFreezeCoordinator::start(self, bucket.id) else {
            return Err(ObjectError::BucketBeingDeleted(name.clone()));
        };
        // Run in a separate task, so that a client disconnect can't cancel the deletion and leave the bucket frozen.
        let deleting = Deleting { buckets: self.clone(), bucket, write_freezing };
        let name = name.clone();
        let deleted = meridian_env::spawn(async move { deleting.run(&name).await }).await;
        deleted.unwrap_or_else(|error| Err(ObjectError::Storage(format!("a deletion ended early: {error}"))))
    }
}

/// A deletion in progress.
struct Deleting {
    buckets: Buckets,
    bucket: Arc<BucketRow>,
    write_freezing: WriteFreezeCoordinator,
}

impl Deleting {
    async fn run(&self, name: &BucketName) -> Result<(), ObjectError> {
        if let Err(error) = self.agree(name).await {
            self.write_freezing.give_up().await;
            return Err(error);
        }
        let operation = BucketOperation::Delete { name: name.clone(), bucket: self.bucket.id };
        let proposed = self.write_freezing.commit(operation).await;
        let error = match proposed.outcome {
            Ok(Outcome::Bucket(BucketOutcome::Deleted)) => return Ok(()),
            Ok(outcome) => refusal(&outcome, name).unwrap_or_else(|| unexpected("a deletion", &outcome)),
            Err(error) => error,
        };
        match self.write_freezing.give_up().await {
            // The response to the commit was lost, but the catalog shows that the bucket is deleted.
            Some(WriteFreezeOutcome::Deleted) if !proposed.certain => Ok(()),
            _ => Err(error),
        }
    }

    /// Runs the first phase. Returns `Ok` when the bucket is frozen and empty in every member datacenter, and this
    /// datacenter has applied the logs of the others.
    async fn agree(&self, name: &BucketName) -> Result<(), ObjectError> {
        self.write_freezing.hold().await?;
        let here = self.write_freezing.raise_here().await?;
        // The reports count the delete markers of a fork, and not what it inherits. The check below decides alone.
        let is_fork = self.bucket.settings.may_inherit();
        if !here.empty && !is_fork {
            return Err(ObjectError::BucketNotEmpty(name.clone()));
        }
        let mut others = self.write_freezing.raise_elsewhere().await?;
        let deadline = Instant::now() + LOGS_WAIT;
        self.write_freezing.await_logs(&others, |_| true, deadline).await?;
        // Check again. The log entries that were just applied may have added objects, because other datacenters
        // accepted writes until they froze the bucket.
        if !self.buckets.has_no_objects(&self.bucket).await? {
            return Err(ObjectError::BucketNotEmpty(name.clone()));
        }
        // Every mutation from before the write freezes is applied here, and no object is left. So a member that still
        // has objects is only lagging. Wait for that member: a client that empties a bucket and then deletes it must
        // not get `BucketNotEmpty` because of replication lag.
        while let Some(lagging) = others.iter().find(|report| !report.empty && !is_fork) {
            if Instant::now() >= deadline {
                let datacenter = lagging.datacenter;
                let reason = format!("datacenter {datacenter} has not applied the deletes of the bucket's objects yet");
                return Err(ObjectError::unavailable(reason));
            }
            tokio::time::sleep(LAGGING_RETRY_DELAY).await;
            others = self.write_freezing.raise_elsewhere().await?;
        }
        Ok(())
    }
}

/// Replaces `BucketNotEmpty`. Clients react to that by deleting all objects, which would empty the remote bucket.
fn not_written_back(name: &BucketName) -> ObjectError {
    let message = format!(
        "the cloud drive {name} has changes that its remote has not confirmed: wait until `meridian bucket show \
         {name}` shows none, and try again"
    );
    ObjectError::Refused { code: RefusalCode::InvalidBucketState, message }
}
