//! Makes the decided writes of a bucket with failover wait for its standbys (docs/design/failover.md).
//!
//! Invariants (`standbys-have-decided-writes`): a row is proposed only when the standbys have its bytes, and all that
//! its sender's datacenter has acknowledged. Its outcome is returned only when they have the row, under a view of the
//! reign in which it was applied.

use std::collections::BTreeSet;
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
use crate::error::{ObjectError, meta_error, unexpected};
use crate::request_trace::MandateNeed;

const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// What the standbys must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Awaited {
    /// All that a row which is about to be proposed may depend on.
    Earlier,
    /// The row that was applied in this reign.
    Row { reign: u64 },
}

impl Rows {
    /// Returns the reign of the bucket's view, and whether that awaits any datacenter.
    #[boxed]
    pub(super) async fn await_standbys(
        &self,
        need: &MandateNeed,
        awaited: Awaited,
        deadline: Instant,
    ) -> Result<(u64, bool), ObjectError> {
        let (bucket, mut wanted, mut missing) = (need.decided.succession.bucket, None, BTreeSet::new());
        let waiting = async {
            loop {
                let (view, _) = self.query(PartitionId::CATALOG, query::ViewOf { bucket }).await?;
                let Some(view) = view else { return Ok((0, false)) };
                if matches!(awaited, Awaited::Row { reign } if reign != view.reign.number) {
                    let heir = self.name_of(view.reign.heir);
                    return Err(ObjectError::unavailable(format!(
                        "Datacenter {heir} has taken over during this write, which may have succeeded. Retry."
                    )));
                }
                if view.is_off() || Planted::StandbyNotAwaited.is_enabled() {
                    return Ok((view.reign.number, false));
                }
                if wanted.is_none() {
                    let is_row = awaited != Awaited::Earlier;
                    let origins = [self.datacenter()].into_iter().chain((!is_row).then_some(need.decided.asker));
                    wanted = Some(self.stored_in(origins.collect(), !is_row).await?);
                }
                let members = view.awaited().collect();
                missing = self.unconfirmed(bucket, &view, members, wanted.as_deref().unwrap_or_default()).await?;
                if missing.is_empty() {
                    return Ok((view.reign.number, true));
                }
                sleep(RETRY_PAUSE).await;
            }
        };
        let waited = timeout_at(deadline, waiting).await;
        waited.unwrap_or_else(|_| {
            let names: Vec<String> = missing.into_iter().map(|id| self.name_of(id)).collect();
            let names = if names.is_empty() { "its standbys".to_owned() } else { names.join(" and ") };
            let effect = if awaited == Awaited::Earlier { "Nothing was written" } else { "It may have succeeded" };
            Err(ObjectError::unavailable(format!(
                "This bucket has failover, and the write was not confirmed by {names}. {effect}. Writes continue \
                 where a majority of the datacenters can be reached. Retry, and see `meridian replication status`."
            )))
        })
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

    /// Asks `members` once for these writes, and returns those that have not confirmed them under `view`. If one knows
    /// a later view, that is stored here.
    ///
    /// # Errors
    /// `Unavailable` if it can't be stored.
    #[boxed]
    pub async fn unconfirmed(
        &self,
        bucket: BucketId,
        view: &View,
        mut members: BTreeSet<DatacenterId>,
        wanted: &[Arrived],
    ) -> Result<BTreeSet<DatacenterId>, ObjectError> {
        let calls = members.iter().copied().map(|member| async move {
            (member, self.others().call_about_view(member, ViewCall::Confirm(bucket, wanted.to_vec())).await)
        });
        for (member, reply) in join_all(calls).await {
            let Ok(ViewReply::Confirm(reply)) = reply else { continue };
            if view.is_confirmed_by(member, &reply) {
                members.remove(&member);
            } else if let Some(later) = reply.view.filter(|known| known.epoch > view.epoch) {
                self.learn_view(bucket, later).await?;
            }
        }
        Ok(members)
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
