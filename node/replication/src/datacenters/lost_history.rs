//! Finds the snapshots and forks that include writes which were lost with a datacenter (`lost-history-fails`).
//!
//! If only the bytes of a write are lost, history still shows its version, and reading that fails by itself. A lost log
//! entry leaves no trace. But a hold includes only entries that its own datacenter had, so only the holds of the lost
//! datacenter can include one.
//!
//! Invariant: such a hold is marked while reads still wait for the lost logs.

use std::collections::BTreeMap;

use meridian_admin_api::{DepartureRequest, LostHistory, LostWritePage};
use meridian_index::{DatacenterState, HoldRow, query};
use meridian_types::{DatacenterId, PartitionId, Timestamp};
use tokio::time::Instant;

use super::Datacenters;
use super::forgetting::{Cursor, PAGE_TIME, ROWS_IN_STEP};
use super::loss_marks::LossMarks;
use crate::error::ReplicationError;

pub(super) const READ: &str = "read a partition";

impl Datacenters {
    /// Marks the holds of `lost` that reach beyond the surviving logs, and keeps the recovery points of its disks.
    pub(crate) async fn mark_lost_holds(&self, lost: DatacenterId) -> Result<(), ReplicationError> {
        if self.local.copy_row(PartitionId::CATALOG).is_some_and(|copy| copy.is_incomplete()) {
            return Ok(());
        }
        Box::pin(self.rescue_disks(lost)).await?;
        for hold in Box::pin(self.holds_beyond_logs(lost)).await? {
            self.loss_marks(lost).lose(&hold).await?;
        }
        Ok(())
    }

    pub(super) fn loss_marks(&self, lost: DatacenterId) -> LossMarks<'_> {
        LossMarks { meta: &self.local.meta, own: self.local.own(), name: self.peers.name_of(lost) }
    }

    /// The holds that `mark_lost_holds` has yet to mark.
    async fn holds_beyond_logs(&self, lost: DatacenterId) -> Result<Vec<HoldRow>, ReplicationError> {
        let both = (query::Holds { bucket: None }, query::Datacenters {});
        let (mut holds, datacenters) = self.local.query(PartitionId::CATALOG, READ, both).await?;
        holds.retain(|hold| hold.created.datacenter == lost && hold.loss.is_none());
        // It may also have had the only copy of entries of another datacenter that is lost too.
        let mut origins = BTreeMap::new();
        for row in datacenters.iter().filter(|row| !row.state.is_accepted()) {
            let is_final = row.state == DatacenterState::Forgotten;
            origins.insert(row.id, if is_final { row.changed.timestamp } else { Timestamp::MAX });
        }
        origins.entry(lost).or_insert(Timestamp::MAX);
        let mut found = Vec::new();
        for (origin, forgotten) in origins {
            let is_beyond =
                move |it: &HoldRow, end: Timestamp| it.created.timestamp < forgotten && it.moment.of(origin) > end;
            if !holds.iter().any(|hold| is_beyond(hold, Timestamp::ZERO)) {
                continue;
            }
            let mut end = Timestamp::MAX;
            for partition in (0..self.local.meta.partition_count()).map(PartitionId) {
                end = end.min(self.local.query(partition, READ, query::Applied { origin }).await?.applied_through);
            }
            if holds.iter().any(|hold| is_beyond(hold, end)) {
                end = end.max(self.peers.survivors_of(origin).await.0.known_through());
            }
            // A datacenter that was added but never ran has no writes.
            if origin == lost || end > Timestamp::ZERO {
                found.extend(holds.extract_if(.., |hold| is_beyond(hold, end)));
            }
        }
        Ok(found)
    }

    /// One page of the holds that include lost writes. The fall-backs do not change it.
    pub(super) async fn lost_history(&self, request: &DepartureRequest) -> Result<LostWritePage, ReplicationError> {
        let (row, _) = self.row_of(&request.name).await?;
        let (mut cursor, mut page) = (Cursor::after(request.after.as_ref())?, LostWritePage::default());
        let (beyond, mut keepers) = (self.holds_beyond_logs(row.id).await?, Vec::new());
        for (_, bucket) in self.local.query(PartitionId::CATALOG, READ, query::HeldBuckets {}).await? {
            let holds = self.local.query(PartitionId::CATALOG, READ, query::HoldsOf { bucket }).await?;
            for (hold, keeper) in holds.keepers() {
                let unknown_writes = hold.has_lost_writes() || beyond.iter().any(|it| it.id == hold.id);
                let (bucket, hold) = (hold.bucket_name.to_string(), self.local.hold_name(hold));
                page.history.push(LostHistory { bucket, hold, objects: 0, unknown_writes });
                keepers.push(keeper);
            }
        }
        if keepers.is_empty() {
            return Ok(page);
        }
        let (lost, volumes) =
            (self.lost_bytes(request, row.id).await?, self.undecodable_volumes(request, row.id).await);
        let first = query::LostHistory { from: None, rows_max: ROWS_IN_STEP, keepers, lost, volumes };
        let until = Instant::now() + PAGE_TIME;
        while cursor.partition.0 < self.local.meta.partition_count() {
            if Instant::now() >= until {
                page.next = Some(cursor.to_text());
                break;
            }
            let step = query::LostHistory { from: cursor.row.clone(), ..first.clone() };
            let found = self.local.query(cursor.partition, READ, step).await?;
            for (position, listed) in page.history.iter_mut().enumerate() {
                listed.objects += found.counts.get(&position).copied().unwrap_or(0);
            }
            cursor = cursor.next(found.next);
        }
        page.history.retain(|it| it.objects > 0 || it.unknown_writes);
        Ok(page)
    }
}
