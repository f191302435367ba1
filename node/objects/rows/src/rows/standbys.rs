//! Makes the decided writes of a bucket with failover wait for its standbys (docs/design/failover.md).
//!
//! Invariants (`standbys-have-decided-writes`): a row is proposed only when the standbys have its bytes, and all that
//! its sender's datacenter has acknowledged. Its outcome is returned only when they have the row, under a view of the
//! reign in which it was applied.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use meridian_boxed::boxed;
use meridian_chunks::ForeignError;
use meridian_env::entropy;
use meridian_index::{CatalogOperation, Outcome, ViewCall, ViewReply, query};
use meridian_replicator::{Arrived, View};
use meridian_types::{BucketId, DatacenterId, PartitionId, Planted, Timestamp};
use tokio::time::{Instant, sleep, timeout_at};

use super::Rows;
use super::propose::PROPOSE_WAIT;
use crate::error::{ObjectError, meta_error, unexpected};
use crate::request_trace::MandateNeed;

const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long a write waits for standbys that respond. It outlasts the time after which a stalled one is dropped.
const BACKLOG_WAIT: Duration = Duration::from_secs(180);

/// What the standbys must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Awaited {
    /// All that a row which is about to be proposed may depend on.
    Earlier,
    /// The row that was applied in this reign.
    Row { reign: u64 },
}

/// One wait of a write. If it is repeated, it waits for no newer writes.
pub(super) struct StandbyWait {
    awaited: Awaited,
    wanted: Vec<Arrived>,
    /// The last result of `Rows::unconfirmed`.
    missing: BTreeMap<DatacenterId, bool>,
}

impl StandbyWait {
    pub(super) fn new(awaited: Awaited) -> Self {
        Self { awaited, wanted: Vec::new(), missing: BTreeMap::new() }
    }

    fn is_behind(&self) -> bool {
        !self.missing.is_empty() && self.missing.values().all(|is_behind| *is_behind)
    }
}

impl Rows {
    /// Returns the reign of the bucket's view, and whether that awaits any datacenter. While the standbys respond but
    /// are behind, it moves `deadline` to at most `PROPOSE_WAIT` from now.
    #[boxed]
    pub(super) async fn await_standbys(
        &self,
        need: &MandateNeed,
        wait: &mut StandbyWait,
        deadline: &mut Instant,
    ) -> Result<(u64, bool), ObjectError> {
        let latest = Instant::now() + BACKLOG_WAIT;
        while let Ok(round) = timeout_at(*deadline, self.ask_standbys(need, wait)).await {
            if let Some(confirmed) = round? {
                return Ok(confirmed);
            }
            if wait.is_behind() {
                *deadline = (*deadline).max(latest.min(Instant::now() + PROPOSE_WAIT));
            }
            sleep(RETRY_PAUSE).await;
        }
        let names: Vec<String> = wait.missing.keys().map(|id| self.name_of(*id)).collect();
        let names = if names.is_empty() { "its standbys".to_owned() } else { names.join(" and ") };
        let effect = if wait.awaited == Awaited::Earlier { "Nothing was written" } else { "It may have succeeded" };
        let cause = match wait.is_behind() {
            true => "Earlier writes are still on their way there",
            false => "Writes continue where a majority of the datacenters can be reached",
        };
        Err(ObjectError::unavailable(format!(
            "This bucket has failover, and the write was not confirmed by {names}. {effect}. {cause}. Retry, and see \
             `meridian replication status`."
        )))
    }

    /// One round of `await_standbys`. `None` if a confirmation is missing.
    async fn ask_standbys(
        &self,
        need: &MandateNeed,
        wait: &mut StandbyWait,
    ) -> Result<Option<(u64, bool)>, ObjectError> {
        let bucket = need.decided.succession.bucket;
        let (view, _) = self.query(PartitionId::CATALOG, query::ViewOf { bucket }).await?;
        let Some(view) = view else { return Ok(Some((0, false))) };
        if matches!(wait.awaited, Awaited::Row { reign } if reign != view.reign.number) {
            let heir = self.name_of(view.reign.heir);
            return Err(ObjectError::unavailable(format!(
                "Datacenter {heir} has taken over during this write, which may have succeeded. Retry."
            )));
        }
        if view.is_off() || Planted::StandbyNotAwaited.is_enabled() {
            return Ok(Some((view.reign.number, false)));
        }
        if wait.wanted.is_empty() {
            let is_row = wait.awaited != Awaited::Earlier;
            let origins = [self.datacenter()].into_iter().chain((!is_row).then_some(need.decided.asker));
            wait.wanted = self.stored_in(origins.collect(), !is_row).await?;
        }
        wait.missing = self.unconfirmed(bucket, &view, &view.awaited().collect(), &wait.wanted).await?;
        Ok(wait.missing.is_empty().then_some((view.reign.number, true)))
    }

    /// All rows that these datacenters have stored so far, and perhaps their bytes.
    ///
    /// # Errors
    /// `Unavailable` if one does not respond.
    pub async fn stored_in(
        &self,
        origins: BTreeSet<DatacenterId>,
        with_bytes: bool,
    ) -> Result<Vec<Arrived>, ObjectError> {
        let stored = origins.into_iter().map(|origin| async move {
            let rows = self.others().now_in(origin).await?;
            Ok::<_, ForeignError>(Arrived { origin, rows, bytes: if with_bytes { rows } else { Timestamp::ZERO } })
        });
        try_join_all(stored).await.map_err(|error| ObjectError::unavailable(error.to_string()))
    }

    /// Asks `members` once for these writes, and returns those that have not confirmed them under `view`, with true
    /// if they have responded that they are behind. If one knows a later view, that is stored here.
    ///
    /// # Errors
    /// `Unavailable` if it can't be stored.
    #[boxed]
    pub async fn unconfirmed(
        &self,
        bucket: BucketId,
        view: &View,
        members: &BTreeSet<DatacenterId>,
        wanted: &[Arrived],
    ) -> Result<BTreeMap<DatacenterId, bool>, ObjectError> {
        let mut missing: BTreeMap<_, _> = members.iter().map(|member| (*member, false)).collect();
        let calls = members.iter().copied().map(|member| async move {
            (member, self.others().call_about_view(member, ViewCall::Confirm(bucket, wanted.to_vec())).await)
        });
        for (member, reply) in join_all(calls).await {
            let Ok(ViewReply::Confirm(reply)) = reply else { continue };
            if view.is_confirmed_by(member, &reply) {
                missing.remove(&member);
            } else if let Some(later) = reply.view.filter(|known| known.epoch > view.epoch) {
                self.learn_view(bucket, later).await?;
            } else {
                missing.insert(member, !reply.has_all);
            }
        }
        Ok(missing)
    }

    /// Stores a view that was chosen.
    ///
    /// # Errors
    /// `Unavailable`.
    pub async fn learn_view(&self, bucket: BucketId, view: View) -> Result<(), ObjectError> {
        let learning = CatalogOperation::LearnView { bucket, view: Box::new(view) };
        let outcome = self.meta().propose(PartitionId::CATALOG, entropy::request_id(), learning, Timestamp::ZERO).await;
        match outcome.map_err(meta_error)? {
            Outcome::Row(Ok(())) => Ok(()),
            Outcome::Refused(refusal) => {
                Err(ObjectError::unavailable(format!("the catalog is not ready ({refusal:?})")))
            }
            outcome => Err(unexpected("a view", &outcome)),
        }
    }
}
