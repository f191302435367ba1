//! Compares what snapshots and forks show with another datacenter. A difference is listed, but not repaired, because
//! the logs that would show which side is right are usually gone.

use meridian_admin_api::DifferenceListing;
use meridian_index::query::{self, Query};
use meridian_index::{HoldRow, PastComparison};
use meridian_replication::Source;
use meridian_types::PartitionId;
use tokio::time::Instant;

use super::{ComparisonWorker, blocking};

/// Each hold costs a listing of its bucket. So a cycle compares only this many of a bucket, evenly spread, and the next
/// cycle takes others.
const HOLDS_OF_BUCKET_MAX: usize = 8;

impl ComparisonWorker {
    pub(super) async fn compare_holds(&self, partition: PartitionId, source: &Source, rest: u32) -> Result<(), String> {
        if partition.is_catalog() {
            return Ok(());
        }
        let view = self.comparisons.local.meta.local_view(PartitionId::CATALOG).map_err(|error| error.to_string())?;
        let all = blocking(move || query::Holds { bucket: None }.run(&view).map_err(|error| error.to_string())).await?;
        let cycle = (self.now_ms() / (self.config.period.as_millis() as u64).max(1)) as usize;
        let mut chosen = Vec::new();
        for holds in all.chunk_by(|one, next| one.bucket == next.bucket) {
            let step = holds.len().div_ceil(HOLDS_OF_BUCKET_MAX);
            chosen.extend(holds.iter().skip(cycle % step).step_by(step).cloned());
        }
        for hold in chosen {
            // A failure would stop the cycle at this partition for as long as a damaged hold exists.
            if let Err(reason) = self.compare_hold(partition, source, &hold, rest).await? {
                self.list_past(source, &hold, String::new(), &format!("can't be read here: {reason}"));
            }
        }
        Ok(())
    }

    /// The inner error is that of reading the moment in this replica.
    async fn compare_hold(
        &self,
        partition: PartitionId,
        source: &Source,
        hold: &HoldRow,
        rest: u32,
    ) -> Result<Result<(), String>, String> {
        let local = &self.comparisons.local;
        let mut members = vec![local.own()];
        members.extend(self.comparisons.peers.sources().all().iter().map(|member| member.id()));
        let mut comparison = PastComparison::new(local.own(), members, hold.bucket, hold.moment.clone());
        loop {
            let (began, view) = (Instant::now(), local.meta.local_view(partition).map_err(|error| error.to_string())?);
            let (request, advanced) =
                blocking(move || Ok((comparison.next(&view).map_err(|error| error.to_string()), comparison))).await?;
            comparison = advanced;
            let request = match request {
                Ok(Some(request)) => request,
                ended => return Ok(ended.map(drop)),
            };
            tokio::time::sleep(began.elapsed() * rest).await;
            let keys = comparison.take(&self.request_rows(partition, source, request.encode()).await?);
            if keys.is_empty() {
                continue;
            }
            let holds = local.meta.query(PartitionId::CATALOG, query::HoldsOf { bucket: hold.bucket }).await;
            if holds.map_err(|error| error.to_string())?.live(hold.id).is_none() {
                return Ok(Ok(()));
            }
            for key in keys {
                self.list_past(source, hold, key.to_string(), "differs; read the key in both, and copy the right one");
            }
        }
    }

    fn list_past(&self, source: &Source, hold: &HoldRow, key: String, problem: &str) {
        let (local, with) = (&self.comparisons.local, source.peer.name.to_string());
        let (bucket, reason) = (Some(hold.bucket_name.to_string()), format!("{} {problem}", local.hold_name(hold)));
        tracing::error!(with, ?bucket, key, reason, "the history of a bucket differs");
        let found_ms = self.now_ms();
        self.comparisons.state.add(DifferenceListing { found_ms, with, bucket, key, reason, ..Default::default() });
    }
}
