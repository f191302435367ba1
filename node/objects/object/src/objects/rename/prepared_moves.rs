//! Ends the prepared moves of renames (see `rename`), also those whose coordinators have failed.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_index::{MoveDecision, MoveName, MoveOutcome, Outcome, PreparedMove, RenameOperation, queries};
use meridian_rows::{ObjectError, Rows, index_error, unexpected};
use meridian_types::{BucketId, ObjectKey, PartitionId, Stamp, Timestamp};
use meridian_workers::Workers;

/// The time between two searches (rounds) for renames whose coordinators have failed.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// The age at which a rename counts as abandoned.
const LEFT_AFTER_MS: u64 = 20_000;
/// The maximum number of prepared moves that are ended per partition in one round.
const MOVES_IN_ROUND_MAX: usize = 512;

/// Chunks that the partition of the old key has prepared.
pub(crate) struct Move {
    pub(crate) partition: PartitionId,
    pub(crate) bucket: BucketId,
    pub(crate) key: ObjectKey,
    pub(crate) version: Stamp,
    pub(crate) reserved: Stamp,
}

impl Move {
    pub(crate) fn name(&self) -> MoveName {
        MoveName { from: self.partition, reserved: self.reserved }
    }

    /// Ends a prepared move according to the decision of `target`, the partition of the new key. If that partition has
    /// not decided yet, it now decides that the chunks were not taken. If the object was renamed, returns its stamp
    /// under the new key.
    pub(crate) async fn settle(&self, rows: &Rows, target: PartitionId) -> Result<Option<Stamp>, ObjectError> {
        let decide = RenameOperation::DecideMove { name: self.name() };
        let taken = match rows.propose(target, decide, Timestamp::ZERO).await.outcome? {
            Outcome::Move(MoveOutcome::Decided(MoveDecision::Taken(stamp))) => Some(stamp),
            Outcome::Move(MoveOutcome::Decided(MoveDecision::NotTaken)) => None,
            Outcome::Move(MoveOutcome::Decided(MoveDecision::Forgotten)) => {
                tracing::warn!(key = %self.key, "the outcome of a rename is no longer stored; its prepared move stays");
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

    /// Ends the prepared move in the partition of the old key. `taken` is the stamp of the object under its new key, or
    /// `None` if the object was not renamed.
    pub(crate) async fn end(&self, rows: &Rows, taken: Option<Stamp>) -> Result<(), ObjectError> {
        let Move { partition, bucket, ref key, version, reserved } = *self;
        let end = RenameOperation::EndMove { bucket, key: key.clone(), version, reserved, is_taken: taken.is_some() };
        let seen = taken.map_or(Timestamp::ZERO, |taken| taken.timestamp);
        match rows.propose(partition, end, seen).await.outcome? {
            Outcome::Move(MoveOutcome::Ended) => Ok(()),
            outcome => Err(unexpected("the end of a rename", &outcome)),
        }
    }
}

/// Starts the worker that ends the renames whose coordinators have failed.
pub(crate) fn finish_left_renames(rows: Rows, workers: &Workers) {
    workers.every("abandoned renames", ROUND_INTERVAL, move || {
        let rows = rows.clone();
        async move { Ok(finish_old_moves(&rows).await?) }
    });
}

/// Ends prepared moves of the partitions that this node leads, if the prepared moves are at least `LEFT_AFTER_MS` old.
/// Returns the last failure.
async fn finish_old_moves(rows: &Rows) -> Result<(), ObjectError> {
    // If settling a prepared move fails, skip the remaining prepared moves with the same target partition. Otherwise
    // one unreachable partition would delay all other prepared moves.
    let (mut silent, mut result) = (BTreeSet::new(), Ok(()));
    for partition in rows.meta().partitions().filter(|one| !one.is_catalog() && rows.meta().serving(*one)) {
        let open_moves = rows.local_view(partition);
        let open_moves =
            open_moves.and_then(|view| queries::prepared_moves(&view, MOVES_IN_ROUND_MAX).map_err(index_error));
        let open_moves = open_moves.unwrap_or_else(|error| {
            tracing::debug!(%partition, %error, "abandoned renames can't be read; will retry");
            result = Err(error);
            Vec::new()
        });
        let now = rows.wall();
        for PreparedMove { bucket, key, version, row } in open_moves {
            let target = rows.partition(row.copy.map_or(bucket, |copy| copy.to_bucket), &row.to);
            if now.ms_since(row.reserved.timestamp) < LEFT_AFTER_MS || silent.contains(&target) {
                continue;
            }
            let prepared = Move { partition, bucket, key, version, reserved: row.reserved };
            if let Err(error) = prepared.settle(rows, target).await {
                tracing::debug!(key = %prepared.key, %error, "an abandoned rename is unresolved; will retry");
                silent.insert(target);
                result = Err(error);
            }
        }
    }
    result
}
