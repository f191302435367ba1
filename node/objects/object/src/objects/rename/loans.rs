//! Ends the loans of renames (see `rename`), also those whose coordinators have failed.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_index::{LoanDecision, LoanName, LoanOutcome, OpenLoan, Outcome, RenameOperation, queries};
use meridian_rows::{ObjectError, Rows, index_error, unexpected};
use meridian_types::{BucketId, ObjectKey, PartitionId, Stamp, Timestamp};
use meridian_workers::Workers;

/// The time between two searches (rounds) for renames whose coordinators have failed.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// The age at which a rename counts as abandoned.
const LEFT_AFTER_MS: u64 = 20_000;
/// The maximum number of loans that are ended per partition in one round.
const LOANS_IN_ROUND_MAX: usize = 512;

/// Chunks that the partition of the old key has lent.
pub(super) struct Loan {
    pub(super) partition: PartitionId,
    pub(super) bucket: BucketId,
    pub(super) key: ObjectKey,
    pub(super) version: Stamp,
    pub(super) lent: Stamp,
}

impl Loan {
    pub(super) fn name(&self) -> LoanName {
        LoanName { from: self.partition, lent: self.lent }
    }

    /// Ends a loan according to the decision of `target`, the partition of the new key. If that partition has not
    /// decided yet, it now decides that the chunks were not taken. If the object was renamed, returns its stamp under
    /// the new key.
    pub(super) async fn settle(&self, rows: &Rows, target: PartitionId) -> Result<Option<Stamp>, ObjectError> {
        let decide = RenameOperation::DecideLoan { name: self.name() };
        let taken = match rows.propose(target, decide, Timestamp::ZERO).await.outcome? {
            Outcome::Loan(LoanOutcome::Decided(LoanDecision::Taken(stamp))) => Some(stamp),
            Outcome::Loan(LoanOutcome::Decided(LoanDecision::NotTaken)) => None,
            Outcome::Loan(LoanOutcome::Decided(LoanDecision::Forgotten)) => {
                tracing::warn!(key = %self.key, "the outcome of a rename is no longer stored; its loan stays");
                return Ok(None);
            }
            outcome => return Err(unexpected("the decision about a rename", &outcome)),
        };
        match self.end(rows, taken).await {
            Err(error) if taken.is_some() => {
                tracing::debug!(key = %self.key, %error, "the old name of a renamed object will be removed later");
            }
            ended => ended?,
        }
        Ok(taken)
    }

    /// Ends the loan in the partition of the old key. `taken` is the stamp of the object under its new key, or `None`
    /// if the object was not renamed.
    pub(super) async fn end(&self, rows: &Rows, taken: Option<Stamp>) -> Result<(), ObjectError> {
        let Loan { partition, bucket, ref key, version, lent } = *self;
        let end = RenameOperation::EndLoan { bucket, key: key.clone(), version, lent, is_taken: taken.is_some() };
        let seen = taken.map_or(Timestamp::ZERO, |taken| taken.timestamp);
        match rows.propose(partition, end, seen).await.outcome? {
            Outcome::Loan(LoanOutcome::Ended) => Ok(()),
            outcome => Err(unexpected("the end of a rename", &outcome)),
        }
    }
}

/// Starts the worker that ends the renames whose coordinators have failed.
pub(crate) fn finish_left_renames(rows: Rows, workers: &Workers) {
    workers.every("abandoned renames", ROUND_INTERVAL, move || {
        let rows = rows.clone();
        async move { Ok(finish_old_loans(&rows).await?) }
    });
}

/// Ends loans of the partitions that this node leads, if the loans are at least `LEFT_AFTER_MS` old. Returns the last
/// failure.
async fn finish_old_loans(rows: &Rows) -> Result<(), ObjectError> {
    // If settling a loan fails, skip the remaining loans with the same target partition. Otherwise one unreachable
    // partition would delay all other loans.
    let (mut silent, mut result) = (BTreeSet::new(), Ok(()));
    for partition in rows.meta().partitions().filter(|one| !one.is_catalog() && rows.meta().serving(*one)) {
        let loans = rows.local_view(partition);
        let loans = loans.and_then(|view| queries::open_loans(&view, LOANS_IN_ROUND_MAX).map_err(index_error));
        let loans = loans.unwrap_or_else(|error| {
            tracing::debug!(%partition, %error, "abandoned renames can't be read; will retry");
            result = Err(error);
            Vec::new()
        });
        let now = rows.wall();
        for OpenLoan { bucket, key, version, row } in loans {
            let target = rows.partition(row.copy.map_or(bucket, |copy| copy.to_bucket), &row.to);
            if now.ms_since(row.lent.timestamp) < LEFT_AFTER_MS || silent.contains(&target) {
                continue;
            }
            let loan = Loan { partition, bucket, key, version, lent: row.lent };
            if let Err(error) = loan.settle(rows, target).await {
                tracing::debug!(key = %loan.key, %error, "an abandoned rename is unresolved; will retry");
                silent.insert(target);
                result = Err(error);
            }
        }
    }
    result
}
