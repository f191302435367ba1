//! Proposes one mutation to its partition. Failed attempts are retried for a limited time, always with the same request
//! id (retry-under-request-id).
//!
//! Invariants: a proposal whose outcome is unknown is retried only with the same request id. `Proposed::certain` is set
//! only if the result of every attempt is known. In that case no attempt has committed unnoticed, and none can still
//! commit.

use std::ops::ControlFlow::{Break, Continue};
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
use super::small_bodies::PendingBody;
use super::standbys::{Awaited, StandbyWait};
use crate::error::{ObjectError, meta_error};
use crate::refusals::RefusalCode;
use crate::request_trace::MandateNeed;
use crate::request_trace::RequestSender;

/// How long one mutation is retried, including elections.
pub(super) const PROPOSE_WAIT: Duration = Duration::from_secs(10);
/// For this long after its start, a request may change objects without another look at its credentials.
const SENDER_AGE_MAX: Duration = Duration::from_secs(1);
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
        self.propose_draft(partition, draft.into(), seen, None)
    }

    #[boxed]
    pub(super) async fn propose_draft(
        &self,
        partition: PartitionId,
        mut draft: Draft,
        seen: Timestamp,
        body: Option<&mut PendingBody>,
    ) -> Proposed {
        let operation = &draft.operation;
        match operation {
            Operation::Object(ObjectOperation::Put { body, .. }) => self.trace.note_chunks(&body.chunks),
            Operation::Object(ObjectOperation::Edit(edit)) => self.trace.note_chunks(&edit.body.chunks),
            Operation::Rename(RenameOperation::TakeChunks { body, .. } | RenameOperation::TakeCopy { body, .. })
            | Operation::Object(ObjectOperation::ReplaceRead { body, .. }) => self.trace.note_chunks(&body.chunks),
            _ => {}
        }
        if let Err(refusal) = operation.check_documents() {
            return Proposed { outcome: Err(refusal.into()), certain: true };
        }
        if let Err(refusal) = self.check_writable() {
            return Proposed { outcome: Err(refusal), certain: true };
        }
        // All datacenters have agreed on a creation under a write freeze.
        if let Some(name) = operation.created_name()
            && draft.write_freeze.is_none()
            && self.others().others_count() > 0
            && let Some(outcome) = self.refusal_of_name(operation, name).await
        {
            return Proposed { outcome, certain: true };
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
        if let Some(id) = self.trace.file() {
            match Box::pin(self.bind_to_file(&mut draft.operation, &id)).await {
                Ok(true) => {}
                // Its caller would take the outcome for a race, and try again.
                Ok(false)
                    if matches!(
                        draft.operation,
                        Operation::Object(meridian_index::ObjectOperation::Annotate { .. })
                    ) =>
                {
                    let outcome = Err(ObjectError::PreconditionFailed(crate::FailedCondition::State));
                    return Proposed { outcome, certain: true };
                }
                refused => {
                    let outcome = refused.map(|_| Outcome::Refused(Refusal::PreconditionFailed));
                    return Proposed { outcome, certain: true };
                }
            }
        }
        let deadline = Instant::now() + PROPOSE_WAIT;
        // A change of the catalog may create credentials, which must not outlive those of its sender.
        let age = if partition == PartitionId::CATALOG { Duration::ZERO } else { SENDER_AGE_MAX };
        if let Some(sender) = self.trace.sender_older_than(age)
            && let Err(refusal) = check_sender(&*sender, deadline).await
        {
            return Proposed { outcome: Err(refusal), certain: true };
        }
        draft.requester = self.trace.requester();
        let span = self.trace.parent().child("commit");
        span.set_number("meridian.partition", partition.0.into());
        draft.trace = span.trace_context();
        let need = draft.operation.conditional_bucket(true).and_then(|bucket| self.trace.mandate_for(bucket));
        let need = need.filter(|need| need.is_for_all || draft.operation.conditional_bucket(false).is_some());
        draft.decided = need.as_ref().map(|need| Box::new(need.decided.clone()));
        let (ended_rename, mut reign) = (self.rename_ended_by(&draft.operation), None);
        let proposed = self.attempt_until(deadline, partition, (draft, seen), body, (need.as_ref(), &mut reign)).await;
        if let Some(need) = need.clone().filter(|need| need.decider != self.node.datacenter) {
            self.return_mandate(partition, need);
        }
        let confirmed = async |need: MandateNeed, awaited| {
            self.await_standbys(&need, &mut StandbyWait::new(awaited), &mut (Instant::now() + PROPOSE_WAIT)).await
        };
        if let Some(need) = ended_rename {
            // The rename has succeeded in any case.
            let _ = confirmed(need, Awaited::Earlier).await;
        }
        match need.zip(reign).filter(|_| proposed.outcome.is_ok()) {
            Some((need, reign)) => match confirmed(need, Awaited::Row { reign }).await {
                Ok(_) => proposed,
                Err(error) => Proposed { outcome: Err(error), certain: false },
            },
            None => proposed,
        }
    }

    /// The need of the request, if the operation removes the old name of its rename in a bucket with a view.
    fn rename_ended_by(&self, operation: &Operation) -> Option<MandateNeed> {
        use RenameOperation::{EndMove, RemoveCopiedName};
        let Operation::Rename(EndMove { bucket, .. } | RemoveCopiedName { bucket, .. }) = operation else {
            return None;
        };
        self.trace.mandate_for(*bucket).filter(|need| need.may_have_view)
    }

    /// Makes the attempts of one proposal. Sets `awaited` to the reign whose standbys must confirm the outcome.
    async fn attempt_until(
        &self,
        mut deadline: Instant,
        partition: PartitionId,
        (mut draft, mut seen): (Draft, Timestamp),
        body: Option<&mut PendingBody>,
        (need, awaited): (Option<&MandateNeed>, &mut Option<u64>),
    ) -> Proposed {
        let request = entropy::request_id();
        let mut has_fetched = false;
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        let (mut certain, mut first_above) = (true, seen);
        seen = seen.max(self.node.clock.vouched());
        let (mut is_view_due, mut wait) =
            (need.is_some_and(|need| need.may_have_view), StandbyWait::new(Awaited::Earlier));
        if let Some(body) = body {
            // The standbys get the bytes before the row exists.
            let request = Some(request).filter(|_| !is_view_due);
            match self.send_or_append(body, (partition, request), (&mut draft, &mut seen), deadline).await {
                Break(proposed) => return proposed,
                Continue(in_doubt) => (certain, first_above) = (in_doubt.is_none(), in_doubt.unwrap_or(seen)),
            }
        }
        loop {
            if let Some((need, decided)) = need.zip(draft.decided.as_mut()).filter(|_| std::mem::take(&mut is_view_due))
            {
                let before = deadline;
                match self.await_standbys(need, &mut wait, &mut deadline).await {
                    // The outcome of an earlier attempt, under another reign, may be remembered.
                    Ok((reign, _)) if reign != decided.reign && !certain => {
                        return Proposed { outcome: Err(meta_error(MetaError::Unknown { partition })), certain };
                    }
                    Ok((reign, has_standbys)) => (decided.reign, *awaited) = (reign, has_standbys.then_some(reign)),
                    Err(error) => return Proposed { outcome: Err(error), certain },
                }
                // `outlast_proposals` counts from the last check.
                if let Some(sender) = self.trace.sender_older_than(Duration::ZERO).filter(|_| deadline > before)
                    && let Err(refusal) = check_sender(&*sender, deadline).await
                {
                    return Proposed { outcome: Err(refusal), certain };
                }
            }
            // An attempt that was applied has a stamp above `first_above`. The partition refuses the retry if it may
            // have forgotten such an attempt, because two rows would then have the same chunks.
            draft.retry_above = (!certain && first_above > Timestamp::ZERO).then_some(first_above);
            let attempt = self.node.meta.propose(partition, request, draft.clone(), seen);
            let error = match tokio::time::timeout_at(deadline, attempt).await {
                Ok(Ok(Outcome::Refused(Refusal::NoMandate))) if Instant::now() + RETRY_DELAY_MAX < deadline => {
                    if std::mem::replace(&mut has_fetched, true) {
                        backoff.pause().await;
                    }
                    let need = need.expect("only a proposal that needs a mandate is refused for it");
                    match self.fetch_mandate(partition, need, deadline - RETRY_DELAY_MAX).await {
                        Ok(()) => is_view_due = true,
                        Err(error) => return Proposed { outcome: Err(error), certain },
                    }
                    continue;
                }
                Ok(Ok(outcome)) => {
                    self.note_outcome(partition, &outcome).await;
                    return Proposed { outcome: Ok(outcome), certain };
                }
                Ok(Err(error)) => error,
                Err(_) => MetaError::Unknown { partition },
            };
            certain &= error.is_certain();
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

    /// Waits until no proposal of this datacenter can commit whose sender was checked before the call. This takes
    /// eleven seconds.
    ///
    /// # Errors
    /// `Unavailable` if a partition has no leader.
    #[boxed]
    pub async fn outlast_proposals(&self) -> Result<(), ObjectError> {
        tokio::time::sleep(SENDER_AGE_MAX + PROPOSE_WAIT).await;
        // Their senders have given up by now. What has reached a leader is decided before this commits.
        self.node.meta.close_all(Timestamp::ZERO).await.map_err(meta_error)
    }

    /// Updates the client's causal token, which records the writes that the client has seen. Later requests that carry
    /// the token then see at least the state that this response reflects. If the outcome has a stamp, that stamp is
    /// added to the token. Otherwise, for each datacenter's log of the partition, the stamp of the last applied entry
    /// is added.
    pub(super) async fn note_outcome(&self, partition: PartitionId, outcome: &Outcome) {
        match outcome {
            Outcome::Object(ObjectOutcome::Stored { stamp, .. } | ObjectOutcome::Deleted { stamp, .. })
            | Outcome::Upload(UploadOutcome::Completed { stamp, .. })
            | Outcome::VdiskFenced { stamp } => {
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

/// `disabling-ends-credentials`
async fn check_sender(sender: &dyn RequestSender, deadline: Instant) -> Result<(), ObjectError> {
    let late = |_| ObjectError::unavailable("the credentials of the request can't be checked now");
    match tokio::time::timeout_at(deadline, sender.is_admitted()).await.map_err(late)?? {
        true => Ok(()),
        false => Err(ObjectError::Refused {
            code: RefusalCode::AccessDenied,
            message: "the credentials were disabled or deleted during the request".to_owned(),
        }),
    }
}
