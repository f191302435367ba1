//! Proposes one mutation to its partition. Failed attempts are retried for a limited time, always with the same request
//! id (retry-under-request-id).
//!
//! Invariants: a proposal whose outcome is unknown is retried only with the same request id. `Proposed::certain` is set
//! only if the result of every attempt is known. In that case no attempt has committed unnoticed, and none can still
//! commit.

use std::time::Duration;

use meridian_boxed::boxed;
use meridian_env::{Backoff, entropy};
use meridian_index::{
    Draft, ObjectOperation, ObjectOutcome, Operation, Outcome, Refusal, RenameOperation, RestoreOutcome, UploadOutcome,
    query,
};
use meridian_partitions::MetaError;
use meridian_traces::Traced;
use meridian_types::{PartitionId, Timestamp};
use tokio::time::Instant;

use super::Rows;
use crate::error::{ObjectError, meta_error};

/// How long one mutation is retried, including elections.
const PROPOSE_WAIT: Duration = Duration::from_secs(10);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);

/// The result of a proposal.
pub struct Proposed {
    pub outcome: Result<Outcome, ObjectError>,
    /// Set if no attempt had an unknown outcome. A failed `outcome` then proves that nothing was or will be committed,
    /// so no object refers to the chunks of the operation (retry-under-request-id).
    pub certain: bool,
}

impl Rows {
    /// Proposes an operation. `seen` is the greatest stamp among the pieces of object data (chunks) that it refers to.
    /// The mutation gets a greater stamp (closed-before-watermark).
    pub fn propose(
        &self,
        partition: PartitionId,
        draft: impl Into<Draft>,
        seen: Timestamp,
    ) -> impl Future<Output = Proposed> {
        self.propose_draft(partition, draft.into(), seen)
    }

    #[boxed]
    async fn propose_draft(&self, partition: PartitionId, mut draft: Draft, seen: Timestamp) -> Proposed {
        let operation = &draft.operation;
        match operation {
            Operation::Object(ObjectOperation::Put { body, .. }) => self.trace.note_chunks(&body.chunks),
            Operation::Object(ObjectOperation::Edit(edit)) => self.trace.note_chunks(&edit.body.chunks),
            Operation::Rename(RenameOperation::TakeChunks { body, .. } | RenameOperation::TakeCopy { body, .. })
            | Operation::Object(ObjectOperation::ReplaceRead { body, .. }) => self.trace.note_chunks(&body.chunks),
            _ => {}
        }
        if let Err(refusal) = self.check_writable() {
            return Proposed { outcome: Err(refusal), certain: true };
        }
        // Virtual disks have no locks.
        if draft.pass.is_none() && operation.endangered_version().is_some() && self.is_time_in_doubt() {
            match Box::pin(self.is_still_locked(operation)).await {
                Ok(false) => {}
                refused => {
                    return Proposed { outcome: refused.map(|_| Outcome::Refused(Refusal::Locked)), certain: true };
                }
            }
        }
        draft.requester = self.trace.requester();
        let span = self.trace.parent().child("commit");
        span.set_number("meridian.partition", partition.0.into());
        draft.trace = span.trace_context();
        let request = entropy::request_id();
        let deadline = Instant::now() + PROPOSE_WAIT;
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        let mut certain = true;
        loop {
            // An attempt that was applied has a stamp above `seen`. The partition refuses the retry if it may have
            // forgotten such an attempt, because two rows would then have the same chunks.
            draft.retry_above = (!certain && seen > Timestamp::ZERO).then_some(seen);
            let attempt = self.node.meta.propose(partition, request, draft.clone(), seen);
            let error = match tokio::time::timeout_at(deadline, attempt).await {
                Ok(Ok(outcome)) => {
                    self.note_outcome(partition, &outcome).await;
                    return Proposed { outcome: Ok(outcome), certain };
                }
                Ok(Err(error)) => error,
                Err(_) => MetaError::Unknown { partition },
            };
            certain &= promises_nothing_happened(&error);
            let again = matches!(
                error,
                MetaError::Unknown { .. } | MetaError::NotLeader { .. } | MetaError::Unavailable { .. }
            );
            let delay = backoff.next_pause();
            if !again || Instant::now() + delay >= deadline {
                // If an earlier attempt may have committed, the last error proves nothing. Report an unknown outcome.
                let unknown = MetaError::Unknown { partition };
                let error = if certain { error } else { unknown };
                return Proposed { outcome: Err(meta_error(error)), certain };
            }
            tokio::time::sleep(delay).await;
        }
    }

    /// Updates the client's causal token, which records the writes that the client has seen. Later requests that carry
    /// the token then see at least the state that this response reflects. If the outcome has a stamp, that stamp is
    /// added to the token. Otherwise, for each datacenter's log of the partition, the stamp of the last applied entry
    /// is added.
    async fn note_outcome(&self, partition: PartitionId, outcome: &Outcome) {
        match outcome {
            Outcome::Object(ObjectOutcome::Stored { stamp, .. } | ObjectOutcome::Deleted { stamp, .. })
            | Outcome::Upload(UploadOutcome::Completed { stamp, .. })
            | Outcome::DiskFenced { stamp } => {
                self.trace.note_entry(partition, *stamp, self.node.datacenter);
            }
            // Uploads are not replicated (upload-has-one-datacenter), so there is no stamp to record.
            Outcome::Upload(UploadOutcome::PartStored | UploadOutcome::Created | UploadOutcome::Aborted) => {}
            // Neither is the fence of a restore.
            Outcome::Restore(RestoreOutcome::Ended) => {}
            _ => {
                // This outcome has no stamp, so record the state of the whole partition.
                match self.query(partition, query::LastStamps { own: self.node.datacenter }).await {
                    Ok(stamps) => self.trace.note_stamps(partition, &stamps, self.node.datacenter),
                    Err(_) => self.trace.note_unstamped(),
                }
            }
        }
    }
}

/// Whether this error guarantees that the attempt has not committed anything and never will.
fn promises_nothing_happened(error: &MetaError) -> bool {
    match error {
        MetaError::NotLeader { .. }
        | MetaError::Unavailable { .. }
        | MetaError::Busy { .. }
        | MetaError::Skewed { .. }
        | MetaError::Clock { .. }
        | MetaError::TooLarge { .. }
        | MetaError::NotHere { .. }
        | MetaError::DiskFailed { .. }
        | MetaError::NoSuchPartition { .. } => true,
        MetaError::Unknown { .. } | MetaError::Damaged { .. } | MetaError::Stopped => false,
    }
}
