//! Proposes one mutation to its partition. Failed attempts are retried for a limited time, always with the same request
//! id (retry-under-request-id).
//!
//! Invariants: a proposal whose outcome is unknown is retried only with the same request id. `Proposed::certain` is set
//! only if the result of every attempt is known. In that case no attempt has committed unnoticed, and none can still
//! commit.

use std::time::Duration;

use meridian_env::entropy;
use meridian_index::{Operation, Outcome};
use meridian_partitions::MetaError;
use meridian_types::{BucketName, FeatureLevel, PartitionId, Timestamp};
use tokio::time::Instant;

use crate::ObjectError;
use crate::guard_locks::changes_locks;
use crate::objects::Inner;

/// How long one mutation is retried, including elections.
pub(crate) const PROPOSE_WAIT: Duration = Duration::from_secs(10);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);
/// A feature level says which formats a release understands. At this level or higher, every datacenter understands log
/// entries with a trace context.
const TRACED_LEVEL: FeatureLevel = FeatureLevel(2);
/// At this level or higher, every datacenter understands derived changes (`derived-follows-read`) and guarded retries.
pub(crate) const DERIVED_LEVEL: FeatureLevel = FeatureLevel(3);

/// The result of a proposal.
pub(crate) struct Proposed {
    pub(crate) outcome: Result<Outcome, ObjectError>,
    /// Set if no attempt had an unknown outcome. A failed `outcome` then proves that nothing was or will be committed,
    /// so no object refers to the chunks of the operation (retry-under-request-id).
    pub(crate) certain: bool,
}

impl Inner {
    /// Proposes `operation`. `seen` is the greatest stamp among the pieces of object data (chunks) that it refers to.
    /// The mutation gets a greater stamp (closed-before-watermark).
    pub(crate) async fn propose(&self, partition: PartitionId, operation: Operation, seen: Timestamp) -> Proposed {
        match &operation {
            Operation::Put { body, .. } => self.trace.note_chunks(&body.chunks),
            Operation::TakeChunks { body, .. }
            | Operation::TakeCopy { body, .. }
            | Operation::ReplaceRead { body, .. } => self.trace.note_chunks(&body.chunks),
            _ => {}
        }
        if let Some(reason) = self.remote.write_refusal() {
            return Proposed { outcome: Err(ObjectError::unavailable(reason)), certain: true };
        }
        // Boxed, so that this rare step does not enlarge the future of every write.
        if changes_locks(&operation)
            && let Err(failure) = Box::pin(self.guard_locks(partition)).await
        {
            return Proposed { outcome: Err(failure), certain: true };
        }
        let mut span = self.trace.span("commit");
        span.set_number("meridian.partition", partition.0.into());
        let operation = match span.context() {
            // The entry of a sampled write carries the trace to the other datacenters.
            Some(trace) if self.buckets.feature_level() >= TRACED_LEVEL => {
                Operation::Traced { trace, operation: Box::new(operation) }
            }
            _ => operation,
        };
        let request = entropy::request_id();
        let deadline = Instant::now() + PROPOSE_WAIT;
        let mut delay = RETRY_DELAY_MIN;
        let mut certain = true;
        loop {
            // An attempt that was applied has a stamp above `seen`. The partition refuses the retry if it may have
            // forgotten such an attempt, because two rows would then have the same chunks.
            let is_guarded = !certain && seen > Timestamp::ZERO && self.buckets.feature_level() >= DERIVED_LEVEL;
            let sent = match is_guarded {
                true => Operation::Repeated { above: seen, operation: Box::new(operation.clone()) },
                false => operation.clone(),
            };
            let attempt = self.meta.propose(partition, request, sent, seen);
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
            if !again || Instant::now() + delay >= deadline {
                // If an earlier attempt may have committed, the last error proves nothing. Report an unknown outcome.
                let unknown = MetaError::Unknown { partition };
                let error = if certain { error } else { unknown };
                return Proposed { outcome: Err(meta_error(error)), certain };
            }
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(RETRY_DELAY_MAX);
        }
    }
}

impl Inner {
    /// Updates the client's causal token, which records the writes that the client has seen. Later requests that carry
    /// the token then see at least the state that this response reflects. If the outcome has a stamp, that stamp is
    /// added to the token. Otherwise, for each datacenter's log of the partition, the stamp of the last applied entry
    /// is added.
    async fn note_outcome(&self, partition: PartitionId, outcome: &Outcome) {
        match outcome {
            Outcome::Stored { stamp, .. } | Outcome::Deleted { stamp, .. } | Outcome::Completed { stamp, .. } => {
                self.trace.note_entry(partition, *stamp, self.config.datacenter);
            }
            // Uploads are not replicated (upload-has-one-datacenter), so there is no stamp to record.
            Outcome::PartStored | Outcome::UploadCreated | Outcome::Aborted => {}
            _ => {
                // This outcome has no stamp, so record the state of the whole partition.
                match self.read(partition).await {
                    Ok(view) => self.trace.note_view(partition, &view, self.config.datacenter),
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

/// The client's error for a partition's failure.
pub(crate) fn meta_error(error: MetaError) -> ObjectError {
    match error {
        MetaError::Busy { .. } => ObjectError::Busy("too many mutations are waiting for their partition"),
        MetaError::TooLarge { .. } => ObjectError::MetadataTooLarge,
        MetaError::Damaged { .. } | MetaError::NoSuchPartition { .. } => ObjectError::Storage(error.to_string()),
        MetaError::NotLeader { .. }
        | MetaError::Unavailable { .. }
        | MetaError::Unknown { .. }
        | MetaError::Skewed { .. }
        | MetaError::Clock { .. }
        | MetaError::NotHere { .. }
        | MetaError::DiskFailed { .. }
        | MetaError::Stopped => ObjectError::unavailable(error.to_string()),
    }
}

/// Converts an outcome that is a refusal to the client's error. Returns `None` for all other outcomes, which the caller
/// must handle itself.
pub(crate) fn refusal(outcome: &Outcome, bucket: &BucketName) -> Option<ObjectError> {
    Some(match outcome {
        Outcome::PreconditionFailed => ObjectError::PreconditionFailed("the object is not in the required state"),
        Outcome::InvalidPart(number) => ObjectError::InvalidPart(*number),
        Outcome::InvalidPartOrder => ObjectError::InvalidPartOrder,
        Outcome::PartTooSmall(number) => ObjectError::EntityTooSmall(*number),
        // The bucket's writes are blocked while the bucket is being deleted or its home moves. The client should retry:
        // the bucket's deletion may fail, and a move of its home usually ends within a second.
        Outcome::Frozen => ObjectError::BucketFrozen(bucket.clone()),
        Outcome::BucketGone | Outcome::NoSuchBucket => ObjectError::NoSuchBucket(bucket.clone()),
        Outcome::Locked => ObjectError::Locked,
        Outcome::HomeElsewhere { home } => {
            ObjectError::HomeElsewhere { bucket: bucket.clone(), home: format!("datacenter {home}") }
        }
        Outcome::TooLarge => ObjectError::MetadataTooLarge,
        Outcome::Incomplete => ObjectError::unavailable(
            "this datacenter is still copying its metadata from the others (meridian replication status); use another \
             region until it is complete",
        ),
        Outcome::Lent { at: None } => ObjectError::Busy("the object is being renamed"),
        Outcome::TookTooLong => ObjectError::unavailable("the request exceeded the time limit for a write; retry"),
        _ => return None,
    })
}

/// The error for an internal bug: an operation returned an outcome that belongs to another kind of operation.
pub(crate) fn unexpected(operation: &'static str, outcome: &Outcome) -> ObjectError {
    ObjectError::Storage(format!("{operation} returned {outcome:?}"))
}
