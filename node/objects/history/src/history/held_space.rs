//! Reports the history of buckets: their holds, the space that these keep (`held-space-is-shown`), and their activity.
//!
//! Space and activity are found by reading a bucket's history in all partitions. Invariant: a node runs one such scan
//! at a time, only for a report or a quota, and for the accounts in turn.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use meridian_admin_api::{ActivityStep, BucketHistory, EndingWindow, HistorySpace, HoldInfo, SnapshotSchedule};
use meridian_boxed::boxed;
use meridian_env::Cache;
use meridian_index::{BucketHolds, BucketRow, HoldId, HoldKind, HoldRow, ObjectVersion, query};
use meridian_rows::{ObjectError, meta_error};
use meridian_types::{BucketId, BucketName, PartitionId, Timestamp};
use meridian_workers::{Next, WorkError, Worker};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::History;
use super::moments::check_has_history;

/// A measurement is reused for this many times as long as it took.
const REUSE_FACTOR: u32 = 20;
/// How long a report waits for new measurements. It then shows the last ones.
const MEASURE_WAIT: Duration = Duration::from_secs(1);
/// The same for a write that is not about to be refused.
const QUOTA_WAIT: Duration = Duration::from_millis(20);
/// For each account.
const SCANS_WAITING_MAX: usize = 1024;
const MEASUREMENTS_MAX: usize = 4096;
const STEPS_MAX: u32 = 1000;

#[derive(Default)]
pub(super) struct Scans {
    /// The scans of each account. The first account is served next.
    waiting: Mutex<VecDeque<(String, VecDeque<Scan>)>>,
    wanted: Notify,
    measured: Cache<BucketId, Measurement, MEASUREMENTS_MAX>,
}

enum Scan {
    Space(BucketId, oneshot::Sender<()>),
    Activity(query::Activity, oneshot::Sender<Result<Vec<ActivityStep>, ObjectError>>),
}

#[derive(Clone)]
struct Measurement {
    space: HistorySpace,
    of_hold: BTreeMap<HoldId, u64>,
    reused_until: Instant,
}

impl Scans {
    /// If the queue of the account is full, the scan is dropped, which its receiver notices.
    fn request(&self, owner: &str, scan: Scan) {
        let mut waiting = self.waiting.lock();
        match waiting.iter_mut().find(|(account, _)| account == owner) {
            Some((_, scans)) if scans.len() >= SCANS_WAITING_MAX => return,
            Some((_, scans)) => scans.push_back(scan),
            None => waiting.push_back((owner.to_owned(), [scan].into())),
        }
        self.wanted.notify_one();
    }

    fn next(&self) -> Option<Scan> {
        let mut waiting = self.waiting.lock();
        let (owner, mut scans) = waiting.pop_front()?;
        let scan = scans.pop_front();
        waiting.extend((!scans.is_empty()).then_some((owner, scans)));
        scan
    }

    fn is_fresh(&self, bucket: BucketId) -> bool {
        self.measured.get(&bucket).is_some_and(|last| Instant::now() < last.reused_until)
    }

    /// Measures these buckets unless that was done recently, and waits at most `wait` for it.
    async fn refresh(&self, buckets: Vec<(BucketId, String)>, wait: Duration) {
        let mut ends = Vec::new();
        for (bucket, owner) in buckets {
            let is_it = |scan: &Scan| matches!(scan, Scan::Space(id, _) if *id == bucket);
            let is_waiting = self.waiting.lock().iter().flat_map(|(_, scans)| scans).any(is_it);
            if !is_waiting && !self.is_fresh(bucket) {
                let (done, end) = oneshot::channel();
                self.request(&owner, Scan::Space(bucket, done));
                ends.push(end);
            }
        }
        let _ = tokio::time::timeout(wait, futures::future::join_all(ends)).await;
    }
}

impl History {
    /// # Errors
    /// `Unavailable`, `Storage`.
    #[boxed]
    pub async fn history_of(&self, bucket: &BucketRow) -> Result<BucketHistory, ObjectError> {
        let holds = self.holds_of(bucket.id).await?;
        if keeps_history(&holds) {
            self.node.scans.refresh(vec![(bucket.id, bucket.owner.clone())], MEASURE_WAIT).await;
        }
        let earlier = self.predecessors(bucket).await?;
        Ok(BucketHistory { earlier, ..self.history_report(&bucket.name, bucket.id, Some(bucket), &holds) })
    }

    /// The deleted buckets of the same name and owner that still have a history, as `NAME~ID`.
    #[boxed]
    pub(super) async fn predecessors(&self, bucket: &BucketRow) -> Result<Vec<String>, ObjectError> {
        let mut found = Vec::new();
        for (name, id) in self.rows().query(PartitionId::CATALOG, query::HeldBuckets {}).await? {
            if name == bucket.name && id != bucket.id {
                let holds = self.holds_of(id).await?;
                let is_shown = keeps_history(&holds) && holds.latest().is_some_and(|row| row.owner == bucket.owner);
                found.extend(is_shown.then(|| format!("{name}~{id}")));
            }
        }
        Ok(found)
    }

    /// The buckets that have a hold or a window, by name. They are read from this node's replica of the catalog, so
    /// that the status needs no quorum.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    #[boxed]
    pub async fn histories(&self) -> Result<Vec<BucketHistory>, ObjectError> {
        let (meta, mut found) = (self.rows().meta(), Vec::new());
        self.rows().local_view(PartitionId::CATALOG).map(drop)?;
        for (name, id) in meta.query_applied(PartitionId::CATALOG, query::HeldBuckets {}).await.map_err(meta_error)? {
            let both = (query::BucketById { id }, query::HoldsOf { bucket: id });
            let (row, holds) = meta.query_applied(PartitionId::CATALOG, both).await.map_err(meta_error)?;
            if keeps_history(&holds) {
                found.push((name, id, row, holds));
            }
        }
        let ids = found.iter().map(|(_, id, _, holds)| (*id, owner_of(holds))).collect();
        self.node.scans.refresh(ids, MEASURE_WAIT).await;
        let reports = found.iter().map(|(name, id, row, holds)| self.history_report(name, *id, row.as_ref(), holds));
        let mut reports: Vec<_> = reports.collect();
        reports.sort_by(|one, other| one.bucket.cmp(&other.bucket));
        Ok(reports)
    }

    /// Those of `buckets` that keep a history, and the deleted buckets of `owners` that do. Each has its owner.
    #[boxed]
    pub(crate) async fn held_buckets(
        &self,
        buckets: &[BucketId],
        owners: &BTreeSet<String>,
    ) -> Result<Vec<(BucketId, String)>, ObjectError> {
        let (meta, mut found) = (self.rows().meta(), Vec::new());
        for (_, id) in meta.query_applied(PartitionId::CATALOG, query::HeldBuckets {}).await.map_err(meta_error)? {
            let is_named = buckets.contains(&id);
            if !is_named {
                if owners.is_empty() {
                    continue;
                }
                let row = meta.query_applied(PartitionId::CATALOG, query::BucketById { id }).await;
                if row.map_err(meta_error)?.is_some_and(|row| !owners.contains(&row.owner)) {
                    continue;
                }
            }
            let holds = self.holds_of(id).await?;
            if keeps_history(&holds) && (is_named || owners.contains(&owner_of(&holds))) {
                found.push((id, owner_of(&holds)));
            }
        }
        Ok(found)
    }

    /// The bytes that only holds and configured windows keep in `held_buckets`. They are from the last measurements,
    /// which this renews.
    #[boxed]
    pub(crate) async fn held_bytes(
        &self,
        buckets: &[BucketId],
        owners: &BTreeSet<String>,
        is_exact: bool,
    ) -> Result<u64, ObjectError> {
        let held = self.held_buckets(buckets, owners).await?;
        self.node.scans.refresh(held.clone(), if is_exact { MEASURE_WAIT } else { QUOTA_WAIT }).await;
        let measured = &self.node.scans.measured;
        Ok(held.iter().filter_map(|(id, _)| measured.get(id)).map(|it| it.space.total_bytes).sum())
    }

    /// Whether a hold or a configured window would keep bytes of this version if it were replaced.
    #[boxed]
    pub(crate) async fn would_keep(&self, bucket: BucketId, version: &ObjectVersion) -> Result<bool, ObjectError> {
        let holds = self.rows().meta().query_applied(PartitionId::CATALOG, query::HoldsOf { bucket }).await;
        let holds = holds.map_err(meta_error)?;
        Ok(holds.keepers().iter().any(|(_, it)| it.is_window || it.moment.includes_bytes(version)))
    }

    fn history_report(
        &self,
        name: &BucketName,
        id: BucketId,
        row: Option<&BucketRow>,
        holds: &BucketHolds,
    ) -> BucketHistory {
        let measured = self.node.scans.measured.get(&id).filter(|_| keeps_history(holds));
        let longer = holds.windows(holds.closed).filter(|(_, ms)| Some(*ms) > holds.window_ms());
        let ending = longer.filter_map(|(row, window_ms)| {
            Some(EndingWindow { window_ms, until_unix_ms: row.ended()?.timestamp.unix_ms().saturating_add(window_ms) })
        });
        let since = match row {
            Some(row) => check_has_history(row).is_ok().then(|| self.history_since(row, holds)),
            None => Some(holds.floor(holds.closed, self.grace_ms())),
        };
        let frees = |hold: &HoldRow| measured.as_ref()?.of_hold.get(&hold.id).copied();
        BucketHistory {
            bucket: row
                .filter(|row| row.is_active())
                .map_or_else(|| format!("{name}~{id}"), |row| row.name.to_string()),
            window_ms: holds.window_ms(),
            ending_windows: ending.collect(),
            since_unix_ms: since.map(Timestamp::unix_ms),
            schedule: holds.schedule().map(|(it, _)| SnapshotSchedule {
                every_ms: it.every_ms,
                keep: it.keep,
                lock: it.locks,
            }),
            holds: holds.moments().map(|hold| HoldInfo { frees_bytes: frees(hold), ..self.hold_info(hold) }).collect(),
            space: measured.as_ref().map(|measured| measured.space),
            earlier: Vec::new(),
        }
    }

    /// Describes a hold, without its space.
    pub fn hold_info(&self, hold: &HoldRow) -> HoldInfo {
        let name_of = |fork: BucketId| {
            let view = self.rows().local_view(PartitionId::CATALOG).ok()?;
            Some(meridian_index::queries::bucket_by_id(&view, fork).ok()??.name.to_string())
        };
        HoldInfo {
            kind: hold.kind.word().to_owned(),
            name: if let HoldKind::Fork { fork } = hold.kind { name_of(fork) } else { hold.name() },
            time_unix_ms: hold.moment.time.unix_ms(),
            datacenter: self.rows().name_of(hold.created.datacenter),
            behind: hold.moment.others.iter().map(|(id, time)| (self.rows().name_of(*id), time.unix_ms())).collect(),
            incomplete: hold.is_incomplete || hold.loss.is_some(),
            lost_writes: hold.has_lost_writes(),
            locked_until_unix_ms: Some(hold.locked_until_unix_ms).filter(|until| *until > self.rows().now_unix_ms()),
            frees_bytes: None,
        }
    }

    /// The writes and deletes of a bucket in `steps` steps of `step_ms`. They are complete only within its history.
    ///
    /// # Errors
    /// `InvalidArgument` for more than 1,000 steps, or a time before 2024; `Busy`, `Unavailable`.
    #[boxed]
    pub async fn activity(
        &self,
        bucket: &BucketRow,
        from_unix_ms: u64,
        step_ms: u64,
        steps: u32,
    ) -> Result<Vec<ActivityStep>, ObjectError> {
        check_has_history(bucket)?;
        let end_ms = from_unix_ms.saturating_add(step_ms.saturating_mul(steps.into()));
        let is_span = Timestamp::EPOCH_UNIX_MS <= from_unix_ms && from_unix_ms < end_ms;
        if !is_span || end_ms > Timestamp::MAX.unix_ms() || steps > STEPS_MAX {
            let reason = format!("use 1 to {STEPS_MAX} steps of at least 1 ms, between the years 2024 and 2160");
            return Err(ObjectError::InvalidArgument { argument: "steps", reason });
        }
        let (from, (reply, result)) = (Timestamp::from_unix_ms(from_unix_ms), oneshot::channel());
        let wanted = query::Activity { bucket: bucket.id, from, step_ms, steps };
        self.node.scans.request(&bucket.owner, Scan::Activity(wanted, reply));
        result.await.map_err(|_| ObjectError::Busy("too many reports on histories are waiting"))?
    }

    #[boxed]
    async fn scan_activity(&self, wanted: query::Activity) -> Result<Vec<ActivityStep>, ObjectError> {
        let replies = self.rows().query_all(vec![wanted.clone(); self.rows().partitions().into()]).await?;
        let step = |number: u32| {
            let parts = || replies.iter().filter_map(|reply| reply.get(number as usize));
            ActivityStep {
                from_unix_ms: wanted.from.unix_ms() + u64::from(number) * wanted.step_ms,
                writes: parts().map(|part| part.writes).sum(),
                deletes: parts().map(|part| part.deletes).sum(),
                bytes: parts().map(|part| part.bytes).sum(),
            }
        };
        Ok((0..wanted.steps).map(step).collect())
    }

    #[boxed]
    async fn scan_space(&self, bucket: BucketId) -> Result<(), ObjectError> {
        let (began, holds) = (Instant::now(), self.holds_of(bucket).await?);
        let mut space = HistorySpace { measured_unix_ms: self.rows().now_unix_ms(), ..HistorySpace::default() };
        let mut protection = holds.protection(holds.closed, self.grace_ms());
        protection.holds.retain(|id, _| holds.live(*id).is_some());
        let mut of_hold: BTreeMap<HoldId, u64> = protection.holds.keys().map(|id| (*id, 0)).collect();
        for partition in 0..self.rows().partitions() {
            let wanted = query::HeldSpace { bucket, protection: protection.clone() };
            let part = self.rows().query(PartitionId(partition), wanted).await?;
            space.total_bytes += part.total_bytes;
            space.window_bytes += part.window_bytes;
            part.of_hold.into_iter().for_each(|(id, bytes)| *of_hold.entry(id).or_default() += bytes);
        }
        self.node
            .scans
            .measured
            .insert(bucket, Measurement { space, of_hold, reused_until: began + began.elapsed() * REUSE_FACTOR });
        Ok(())
    }
}

fn owner_of(holds: &BucketHolds) -> String {
    holds.latest().map(|row| row.owner.clone()).unwrap_or_default()
}

pub(super) fn keeps_history(holds: &BucketHolds) -> bool {
    holds.moments().next().is_some() || holds.windows(holds.closed).next().is_some()
}

/// The worker that runs the scans.
pub(crate) struct HistoryScans(pub(crate) History);

impl Worker for HistoryScans {
    fn name(&self) -> String {
        "reports on histories".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let scans = &self.0.node.scans;
        match scans.next() {
            None => return Ok(Next::Idle),
            Some(Scan::Space(bucket, _done)) if !scans.is_fresh(bucket) => self.0.scan_space(bucket).await?,
            Some(Scan::Activity(wanted, reply)) if !reply.is_closed() => {
                let _ = reply.send(self.0.scan_activity(wanted).await);
            }
            Some(_) => {}
        }
        Ok(Next::Now)
    }

    async fn wait_for_work(&mut self) {
        self.0.node.scans.wanted.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_with_a_full_queue_delays_another_by_one_scan() {
        let (scans, scan) = (Scans::default(), |number| Scan::Space(BucketId([number; 16]), oneshot::channel().0));
        (0..2 * SCANS_WAITING_MAX).for_each(|_| scans.request("greedy", scan(1)));
        scans.request("other", scan(2));
        let is_others = |scan| matches!(scan, Scan::Space(id, _) if id.0[0] == 2);
        let served: Vec<bool> = std::iter::from_fn(|| scans.next()).map(is_others).collect();
        assert!(served[1] && served.len() == SCANS_WAITING_MAX + 1);
    }
}
