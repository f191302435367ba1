//! Enforces a bucket's loss budget (`loss-within-budget`). The budget is the time span of recent writes that may be
//! lost if this datacenter is destroyed. A write is acknowledged at once while the replication lag is within the
//! budget. If every other datacenter mirrors the write's bytes, it is enough that one of them has a lag within the
//! budget. Otherwise all of them must have a lag within the budget. If the budget is exceeded, the write waits until
//! another datacenter has both the log entry and the bytes.
//!
//! `meridian_replicator::LossBudget` is consulted twice. The first check runs when a write arrives, so that the write
//! can be refused before its bytes are transferred. The second check runs when the write is durable here.
//!
//! Invariants: the second check, after the commit, decides the response. A write that fails this check is kept, and its
//! error response says so. At most `REMOTE_WAITS_MAX` writes wait at once.

use std::collections::BTreeSet;

use meridian_chunks::ForeignError;
use meridian_index::BucketRow;
use meridian_replicator::{Acknowledgement, LossBudget, WhenUnreachable};
use meridian_rows::{BudgetEvent, BudgetOf, ObjectError, RequestTrace, Written};
use meridian_types::{DatacenterId, ReplicaCode, Timestamp, VolumeId};

use super::Acks;

impl Acks {
    /// Waits for a copy in another datacenter if the budget requires it.
    ///
    /// # Errors
    /// `NotAcknowledged` if no other datacenter has the write within the time limit, and the budget's
    /// `when_unreachable` is `Refuse`. The write is kept.
    pub(super) async fn await_within_budget(
        &self,
        through: Timestamp,
        written: &Written,
        BudgetOf { bucket, budget }: BudgetOf,
    ) -> Result<(), ObjectError> {
        let copied = match self.acknowledgement(budget, self.copies_of(written)) {
            // The reported lag covers only mirrored bytes. A write with unmirrored bytes is never within the budget.
            Acknowledgement::Now if !self.is_kept_here_alone(&written.volumes) => return Ok(()),
            Acknowledgement::Now | Acknowledgement::WithCopy => self.await_one_copy(through, written).await,
            Acknowledgement::Unreachable => Err(unreachable("no other datacenter responds")),
        };
        let event = match (&copied, budget.when_unreachable) {
            (Ok(()), _) => BudgetEvent::Waited,
            (Err(_), WhenUnreachable::Refuse) => BudgetEvent::Refused,
            (Err(_), WhenUnreachable::Accept) => BudgetEvent::Uncovered,
        };
        self.remote.count_budget(bucket, event);
        match copied {
            Err(error) if event == BudgetEvent::Refused => Err(self.not_acknowledged(error)),
            _ => Ok(()),
        }
    }

    fn acknowledgement(&self, budget: LossBudget, copies: u8) -> Acknowledgement {
        let known = self.remote.known_copies();
        budget.acknowledgement(self.rows.wall(), &known, usize::from(copies) < known.len())
    }

    /// The number of other datacenters that store all bytes of a write. The parts of an upload may have been stored
    /// under a replica code that differs from the bucket's current code.
    fn copies_of(&self, written: &Written) -> u8 {
        let records = written.volumes.iter().filter_map(|volume| self.control.volume(*volume));
        let fewest = records.map(|record| u8::try_from(record.mirrors.len()).unwrap_or(u8::MAX)).min();
        fewest.map_or(written.copies, |fewest| fewest.min(written.copies))
    }

    /// The first check, when a write arrives. Stores the bucket's budget in the request's `RequestTrace`, where the
    /// second check reads it. Refuses the write at once if the budget already rules out an acknowledgement.
    ///
    /// # Errors
    /// `Unavailable`, with advice for the operator.
    pub(crate) fn admit_within_budget(
        &self,
        trace: &RequestTrace,
        row: &BucketRow,
        code: ReplicaCode,
    ) -> Result<(), ObjectError> {
        let Some(of) = BudgetOf::bucket(row) else { return Ok(()) };
        trace.note_budget(of);
        let LossBudget { max_loss_ms, when_unreachable } = of.budget;
        let copies = code.other_datacenters();
        if when_unreachable == WhenUnreachable::Accept
            || self.acknowledgement(of.budget, copies) != Acknowledgement::Unreachable
        {
            return Ok(());
        }
        self.remote.count_budget(of.bucket, BudgetEvent::Refused);
        Err(ObjectError::unavailable(format!(
            "bucket {name} accepts no writes: no other datacenter has received anything for {} s, which is its loss \
             budget, and none responds. `meridian replication status` shows the links; to accept writes without a \
             copy, use `meridian bucket set {name} --max-loss {}s --when-unreachable accept`",
            max_loss_ms / 1000,
            max_loss_ms.div_ceil(1000),
            name = row.name,
        )))
    }

    /// Waits until one other datacenter has a write with all of its bytes. If no datacenter stores all of the bytes,
    /// waits for every datacenter that stores some.
    async fn await_one_copy(&self, through: Timestamp, written: &Written) -> Result<(), ForeignError> {
        if written.unstamped {
            return Err(unreachable("the write's log position could not be read"));
        }
        if self.is_kept_here_alone(&written.volumes) {
            return Err(unreachable("some of its data has a replica code with no remote copy"));
        }
        // The wait for the semaphore is bounded, because each write that holds a permit has a time limit.
        let _place = self.remote_waits.acquire().await;
        let Some(holders) = self.holders(&written.volumes).filter(|_| !written.everywhere) else {
            let others = self.rows.others().others_count();
            return self.remote.await_copies(through, &BTreeSet::new(), others).await;
        };
        let whole = self.holders_of_all(&written.volumes);
        match whole.as_ref().is_some_and(BTreeSet::is_empty) {
            true => self.remote.await_copies(through, &holders, 1).await,
            false => self.remote.await_any_copy(through, whole.as_ref()).await,
        }
    }

    /// The datacenters that mirror every one of these volumes. `None` if there are no volumes, which means that any
    /// datacenter qualifies.
    fn holders_of_all(&self, volumes: &BTreeSet<VolumeId>) -> Option<BTreeSet<DatacenterId>> {
        let mirrors = volumes.iter().filter_map(|volume| self.control.volume(*volume));
        let mirrors = mirrors.map(|volume| volume.mirrors.iter().copied().collect::<BTreeSet<_>>());
        mirrors.reduce(|all, more| all.intersection(&more).copied().collect())
    }
}

fn unreachable(reason: &str) -> ForeignError {
    ForeignError::Unreachable { datacenter: "any other datacenter".to_owned(), reason: reason.to_owned() }
}
