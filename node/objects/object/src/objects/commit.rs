//! Proposes a row with new chunks, and then keeps or deletes these chunks. Every operation that stores bytes ends here.
//!
//! Invariant (retry-under-request-id): chunks are deleted only if no attempt has committed or can still commit.

use meridian_chunks::{ProposedChunks, UncommittedChunks, greatest_stamp};
use meridian_index::{Draft, MoveDecision, MoveOutcome, ObjectOutcome, Outcome, RestoreOutcome, UploadOutcome};
use meridian_rows::{ObjectError, Proposed};
use meridian_types::{PartitionId, Timestamp};

use super::Objects;

/// Whether a row refers to the chunks of a proposal. `None` if that is not known.
pub(super) fn is_adopted(proposed: &Proposed) -> Option<bool> {
    match &proposed.outcome {
        Ok(
            Outcome::Object(ObjectOutcome::Stored { .. })
            | Outcome::Upload(UploadOutcome::PartStored)
            | Outcome::Move(MoveOutcome::Decided(MoveDecision::Taken(_)))
            | Outcome::DriveChanged,
        ) => Some(true),
        Ok(
            Outcome::Refused(_)
            | Outcome::Upload(UploadOutcome::NoSuchUpload)
            | Outcome::Restore(RestoreOutcome::Ended),
        )
        | Err(_) => proposed.certain.then_some(false),
        Ok(_) => None,
    }
}

impl Objects {
    /// Proposes `draft`, which refers to the new `chunks`. It is stamped above them and above `seen`. The chunks are
    /// deleted after a definite refusal. If the outcome is unknown, the search for unused needles decides later.
    ///
    /// # Errors
    /// Those of `Rows::propose`. A refusal of the partition is an outcome.
    pub async fn commit(
        &self,
        partition: PartitionId,
        draft: impl Into<Draft>,
        chunks: UncommittedChunks,
        seen: Timestamp,
    ) -> Result<Outcome, ObjectError> {
        self.try_commit(partition, draft.into(), chunks, seen).await.0
    }

    /// Like `commit`. Also returns the chunks if their fate is unknown, for a caller that can find it out.
    pub(super) async fn try_commit(
        &self,
        partition: PartitionId,
        draft: Draft,
        chunks: UncommittedChunks,
        seen: Timestamp,
    ) -> (Result<Outcome, ObjectError>, Option<ProposedChunks>) {
        let seen = seen.max(greatest_stamp(chunks.references()));
        let chunks = ProposedChunks::new(&self.parts.chunks, chunks.release());
        let proposed = self.rows.propose(partition, draft, seen).await;
        match is_adopted(&proposed) {
            Some(true) => chunks.committed(),
            Some(false) => chunks.discard(),
            None => return (proposed.outcome, Some(chunks)),
        }
        (proposed.outcome, None)
    }
}

#[cfg(test)]
mod tests {
    use meridian_index::Refusal;

    use super::*;

    #[test]
    fn chunks_are_given_up_only_after_a_certain_failure() {
        let fate = |outcome: fn() -> Result<Outcome, ObjectError>| {
            [true, false].map(|certain| is_adopted(&Proposed { outcome: outcome(), certain }))
        };
        assert_eq!(fate(|| Ok(Outcome::Upload(UploadOutcome::PartStored))), [Some(true); 2]);
        assert_eq!(fate(|| Ok(Outcome::Refused(Refusal::Locked))), [Some(false), None]);
        assert_eq!(fate(|| Err(ObjectError::unavailable("no leader"))), [Some(false), None]);
        assert_eq!(fate(|| Ok(Outcome::Upload(UploadOutcome::Created))), [None; 2], "an unexpected outcome");
    }
}
