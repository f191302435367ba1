//! Copies the state of partitions from other datacenters. A datacenter that is new or has lost its disks copies all
//! partitions. A single partition is copied when it still needs log entries that another datacenter has already removed
//! (absence-is-merged).
//!
//! Each partition is copied by its leader. `replicator::PartitionCopy` makes the decisions, and this module performs
//! the I/O. The progress is committed with the rows, so that another leader or a restarted node can continue the copy.
//! The catalog's rows are copied first, because requests need them. But the catalog is marked complete last, so that a
//! complete catalog means that the whole datacenter is complete.
//!
//! Invariants: at most `COPIES_MAX` partitions are copied at once, and each has one part (a batch of rows) in flight;
//! every call has a deadline; this module does not decide when a partition's cursor moves.

mod copy_source;
mod partition_copy;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use meridian_admin_api::FullCopyProgress;
use meridian_index::{CopyPhase, CopyReason, CopyRow, queries};
use meridian_types::{DatacenterId, PartitionId, Planted, Sequence, Timestamp};
use meridian_wire::replication::{CopyStatus, CountAsEmptyRequest};
use meridian_wire::{call, fields};
use meridian_workers::{Next, WorkError, Worker, Workers};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use crate::error::{ReplicationError, reason_of};
use crate::full_copy::copy_source::CopyViews;
use crate::full_copy::partition_copy::copy_partition;
use crate::local::Local;
use crate::peers::{LaneState, Peers, Source};
use crate::progress::{Progress, Stable};

/// How often the partitions that this node leads are checked.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of partitions that this node copies concurrently.
const COPIES_MAX: usize = 8;
/// Deadline of the call `count_as_empty`. After this call, the called datacenter assumes that the calling datacenter
/// has no data. The deadline includes the time that the called datacenter needs to inform all of its nodes.
const COUNT_DEADLINE: Duration = Duration::from_secs(5);

/// Builds the progress from a datacenter's own report. `now_ms` is the current time, which is needed to estimate
/// the remaining time.
pub(crate) fn copy_progress_of(status: &CopyStatus, now_ms: u64) -> FullCopyProgress {
    let reason = reason_from_wire(status.reason);
    let since_ms = Timestamp::from_raw(status.began).unix_ms();
    let (done, all) = (status.partitions_done_count, status.partitions_count);
    let elapsed_s = now_ms.saturating_sub(since_ms) / 1000;
    let seconds_left = (elapsed_s * u64::from(all.saturating_sub(done))).checked_div(u64::from(done));
    FullCopyProgress {
        reason: reason.map_or("", CopyReason::text).to_owned(),
        is_incomplete: reason.is_some_and(|reason| !reason.is_served_meanwhile()),
        partitions_done: done,
        partitions: all,
        rows: status.rows_count,
        bytes: status.bytes,
        since_ms,
        seconds_left,
        waits_for: fields::detail(&status.waits_for),
    }
}

fn reason_to_wire(reason: CopyReason) -> u32 {
    match reason {
        CopyReason::Joining => 1,
        CopyReason::DisksLost => 2,
        CopyReason::AwayTooLong => 3,
    }
}

fn reason_from_wire(reason: u32) -> Option<CopyReason> {
    [CopyReason::Joining, CopyReason::DisksLost, CopyReason::AwayTooLong]
        .into_iter()
        .find(|known| reason_to_wire(*known) == reason)
}

/// The full copies to and from this node. None of this state is durable.
pub struct FullCopy {
    local: Arc<Local>,
    peers: Arc<Peers>,
    stable: Arc<Stable>,
    /// The partitions that need log entries that a member has already removed. The value is that member.
    outdated: Mutex<BTreeMap<PartitionId, DatacenterId>>,
    wake: Notify,
    /// The start time of a copy, and the members that have confirmed a `count_as_empty` call during that copy. These
    /// members assume that this datacenter has no data.
    counted: Mutex<(Timestamp, BTreeSet<DatacenterId>)>,
    /// What the copy of a partition waits for.
    problems: Mutex<BTreeMap<PartitionId, String>>,
    /// Whether rows are still missing in this datacenter. While they are, the datacenter serves no reads.
    incomplete: AtomicBool,
    /// For each other datacenter, the time up to which it had all logs of this one when the full copy began. Missing if
    /// this node has copied nothing since it started.
    known_through: Mutex<BTreeMap<DatacenterId, Timestamp>>,
    views: CopyViews,
}

impl FullCopy {
    pub(crate) fn new(local: &Arc<Local>, peers: &Arc<Peers>, progress: &Progress) -> Arc<Self> {
        Arc::new(Self {
            local: Arc::clone(local),
            peers: Arc::clone(peers),
            stable: Arc::clone(&progress.stable),
            outdated: Mutex::default(),
            wake: Notify::default(),
            counted: Mutex::default(),
            problems: Mutex::default(),
            incomplete: AtomicBool::default(),
            known_through: Mutex::default(),
            views: CopyViews::default(),
        })
    }

    /// Schedules a copy of a partition that this node leads, because `member`'s log no longer reaches back to the
    /// partition's cursor.
    pub(crate) fn copy_outdated(&self, partition: PartitionId, member: DatacenterId) {
        self.outdated.lock().insert(partition, member);
        self.wake.notify_one();
    }

    /// Whether a partition may pull the logs of other datacenters (`copy-before-logs`). `due` is the result of
    /// `reason_to_copy`.
    pub(crate) fn may_pull_logs(&self, partition: PartitionId, due: Option<CopyReason>) -> bool {
        (due.is_none() && !self.is_incomplete()) || may_pull_logs(due, self.local.copy_row(partition).as_ref())
    }

    /// Makes a member assume that this datacenter has no data, until this datacenter reports again.
    pub(crate) async fn count_as_empty_at(&self, source: &Source) -> Result<(), String> {
        let (caller, own) = (self.local.caller(), u32::from(self.local.own().get()));
        let request = CountAsEmptyRequest { caller, datacenter: own, node_only: false };
        let link = source.link();
        let mut client = link.client();
        let reply = call(COUNT_DEADLINE, request, |request| async move { client.count_as_empty(request).await }).await;
        if let Err(status) = reply {
            source.failed(link.node);
            self.peers.learn_fate_of(source.id()).await;
            let (name, reason) = (&source.peer.name, reason_of(&status));
            return Err(format!("{name} must first learn that this datacenter has no metadata yet: {reason}"));
        }
        Ok(())
    }

    /// Updates whether the datacenter is complete. The state of the catalog determines this, because every node has the
    /// catalog, and the catalog is marked complete last.
    pub(crate) fn look_at_completeness(&self) {
        let is_incomplete = self.local.copy_row(PartitionId::CATALOG).is_some_and(|copy| copy.is_incomplete());
        if self.incomplete.swap(is_incomplete, Ordering::Relaxed) != is_incomplete {
            tracing::info!(is_incomplete, "the completeness of this datacenter's metadata has changed");
        }
    }

    pub(crate) fn is_incomplete(&self) -> bool {
        self.incomplete.load(Ordering::Relaxed)
    }

    /// Begins to copy every partition, the catalog first. Returns once the start of the copy is committed in all
    /// partitions, so that a restart continues the copy. With `Joining` and `DisksLost` the partitions refuse requests
    /// until they are complete, so call this function before clients are served. If a copy is already in progress, that
    /// copy continues.
    ///
    /// # Errors
    /// A partition has no leader. The call can be retried.
    pub async fn start_copy(&self, reason: CopyReason) -> Result<(), ReplicationError> {
        let datacenter = self.local.own();
        let failed = |source| ReplicationError::Meta { what: "begin the copy of a partition", datacenter, source };
        // A datacenter must not issue stamps before it has recovered its own log, so use the wall clock.
        let began = self.local.clock.wall();
        // Start the copy of the catalog first, because its state shows whether the whole datacenter is complete.
        let catalog = self.local.meta.start_copy(PartitionId::CATALOG, reason, began, false).await.map_err(failed)?;
        self.look_at_completeness();
        // An earlier call may have been interrupted after it started the copy of the catalog. So the other partitions
        // use the reason and the start time that are stored in the catalog.
        let (reason, began) = (catalog.reason, catalog.began);
        let partitions = self.local.meta.partitions().filter(|partition| !partition.is_catalog());
        let started = partitions.map(|partition| self.local.meta.start_copy(partition, reason, began, false));
        join_all(started).await.into_iter().collect::<Result<Vec<_>, _>>().map_err(failed)?;
        self.wake.notify_one();
        Ok(())
    }

    /// Whether nothing was ever written or applied here: a new datacenter.
    fn is_new(&self) -> bool {
        let is_empty = |partition| {
            let view = self.local.meta.local_view(partition).ok()?;
            let state = queries::state(&view).ok()?;
            Some(state.next == Sequence::ZERO.next() && state.cursors.is_empty())
        };
        self.local.meta.partitions().filter_map(is_empty).all(|is_empty| is_empty)
    }

    /// Returns the status of the copy in progress, summed over the partitions for which `counts` returns true.
    pub(crate) fn copy_status(&self, counts: impl Fn(PartitionId) -> bool) -> Option<CopyStatus> {
        let partitions = self.local.meta.partitions().filter(|partition| counts(*partition));
        let rows: Vec<(PartitionId, CopyRow)> =
            partitions.filter_map(|partition| Some((partition, self.local.copy_row(partition)?))).collect();
        let running = rows.iter().map(|(_, row)| row).filter(|row| row.phase != CopyPhase::Done);
        // Always consider the catalog, because every node has the catalog, and the catalog stays incomplete until the
        // whole copy ends.
        let catalog = self.local.copy_row(PartitionId::CATALOG).filter(CopyRow::is_incomplete);
        let first = running.chain(&catalog).min_by_key(|row| (row.reason, row.began))?;
        let (reason, began) = (first.reason, first.began);
        // Partitions that are copied after a long disconnection each have their own start time. In a copy of the whole
        // datacenter, all partitions have the same start time.
        let of_copy = rows.iter().filter(|(_, row)| row.reason == reason && row.began >= began);
        let mut status = CopyStatus { reason: reason_to_wire(reason), began: began.raw(), ..CopyStatus::default() };
        let problems = self.problems.lock();
        for (partition, row) in of_copy {
            status.partitions_count += 1;
            status.partitions_done_count += u32::from(row.phase == CopyPhase::Done);
            status.rows_count += row.rows;
            status.bytes += row.bytes;
            if let Some(problem) = problems.get(partition).filter(|_| status.waits_for.is_empty()) {
                status.waits_for.clone_from(problem);
            }
        }
        Some(status)
    }

    /// The other members, with the best source first. `preferred` comes first, followed by the responding members in
    /// order of round-trip time. Datacenters that were declared lost or forgotten are left out.
    fn copy_sources(&self, preferred: Option<DatacenterId>) -> Vec<DatacenterId> {
        let mut sources = self.peers.sources().all();
        sources.retain(|source| !self.peers.is_given_up(source.id()));
        sources.sort_by_key(|source| {
            let responds = source.facts.lock().metadata_lane == LaneState::Responding;
            (Some(source.id()) != preferred, !responds, source.round_trip_ms.load(Ordering::Relaxed), source.id())
        });
        sources.iter().map(|source| source.id()).collect()
    }

    /// Records how far `source` had the logs of this datacenter when the disks were lost. Call this before any
    /// partition is copied, because a copied partition continues its log.
    async fn note_known_through(&self, source: &Source) {
        let through = match self.peers.remains_at(source, self.local.own()).await {
            Ok(remains) => remains.through,
            Err(reason) => {
                // Do not delay the copy. A time that is too late is safe: it only limits which names are restored.
                tracing::warn!(datacenter = %source.peer.name, reason, "the old names of lost renames stay removed");
                Timestamp::MAX
            }
        };
        self.known_through.lock().entry(source.id()).or_insert(through);
    }

    /// The latest time up to which another datacenter had all logs of this one when the full copy began.
    pub(crate) fn known_through(&self) -> Option<Timestamp> {
        self.known_through.lock().values().copied().max()
    }

    /// Whether all partitions on this node have committed the start of a full copy from the other datacenters. From
    /// then on, a partition serves no requests until its copy is complete.
    pub fn is_copy_decided(&self) -> bool {
        let mut here = self.local.meta.partitions().filter(|partition| self.local.meta.is_here(*partition));
        here.all(|partition| self.local.copy_row(partition).is_some())
    }

    /// Whether this node leads the catalog, and every partition of this datacenter has been copied. Checking the
    /// catalog is enough, because it is marked complete last.
    pub fn has_copied_all(&self) -> bool {
        let copy = self.local.copy_row(PartitionId::CATALOG);
        self.local.meta.serving(PartitionId::CATALOG) && copy.is_some_and(|copy| copy.phase == CopyPhase::Done)
    }

    /// The reason why this datacenter must make a full copy of all partitions before it serves clients. `None` if no
    /// copy is needed, or if the partitions have already committed the decision to copy.
    pub fn copy_to_begin(&self) -> Option<CopyReason> {
        self.local.reason_to_copy().filter(|_| !self.is_copy_decided())
    }

    /// Releases the views that other datacenters read, because the store is about to close.
    pub(crate) fn release_views(&self) {
        self.views.clear();
    }
}

/// Whether a partition may pull logs. `due` is the reason why the whole datacenter must be copied, and `copy` is the
/// partition's committed progress. A partition that is due for a copy pulls nothing until it has all rows, not even
/// before its copy has begun. It would apply old writes from the start of a log. The copied rows would not remove these
/// writes again, because the other datacenters have dropped the tombstones of keys that were deleted long ago.
fn may_pull_logs(due: Option<CopyReason>, copy: Option<&CopyRow>) -> bool {
    copy.map_or(due.is_none() || Planted::LogsPulledBeforeCopy.is_enabled(), |copy| !copy.delays_logs())
}

/// Adds `theirs` to `ours`. `theirs` is the copy progress reported by another node of this datacenter.
pub(crate) fn add_copy_status(ours: &mut Option<CopyStatus>, theirs: Option<CopyStatus>) {
    let Some(theirs) = theirs else { return };
    let Some(ours) = ours else {
        *ours = Some(theirs);
        return;
    };
    ours.reason = ours.reason.min(theirs.reason);
    ours.began = ours.began.min(theirs.began);
    ours.partitions_count += theirs.partitions_count;
    ours.partitions_done_count += theirs.partitions_done_count;
    ours.rows_count += theirs.rows_count;
    ours.bytes += theirs.bytes;
    if ours.waits_for.is_empty() {
        ours.waits_for = theirs.waits_for;
    }
}

impl FullCopy {
    /// The copy in progress, as far as the replicas of this node show it; `None` when there is none.
    pub fn copy_progress(&self) -> Option<FullCopyProgress> {
        let status = self.copy_status(|_| true)?;
        Some(copy_progress_of(&status, self.local.clock.wall().unix_ms()))
    }

    /// Whether this datacenter has all metadata. False only while a copy for `Joining` or `DisksLost` runs.
    pub fn is_complete(&self) -> bool {
        !self.is_incomplete()
    }

    /// Returns another datacenter that serves the local clients during a full copy. Returns `None` if the users and
    /// buckets have not been copied yet, or if the full copy is complete.
    pub fn stand_in(&self) -> Option<DatacenterId> {
        if !self.is_incomplete() || self.local.copy_row(PartitionId::CATALOG)?.phase == CopyPhase::Rows {
            return None;
        }
        self.copy_sources(None).first().copied()
    }
}

/// Starts the copies of the partitions that this node leads.
pub(crate) struct CopyStarter {
    full_copy: Arc<FullCopy>,
    workers: Workers,
    running: BTreeMap<PartitionId, JoinHandle<()>>,
}

impl CopyStarter {
    pub fn new(full_copy: &Arc<FullCopy>, workers: &Workers) -> Self {
        Self { full_copy: Arc::clone(full_copy), workers: workers.clone(), running: BTreeMap::new() }
    }
}

impl Worker for CopyStarter {
    fn name(&self) -> String {
        "full copies".to_owned()
    }

    fn first_pause(&self) -> Option<Duration> {
        Some(ROUND_INTERVAL)
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let Self { full_copy, workers, running } = self;
        running.retain(|_, task| !task.is_finished());
        full_copy.views.drop_idle();
        full_copy.look_at_completeness();
        start_outdated(full_copy, running).await;
        // The rows of the catalog come first.
        let waits_for_catalog = full_copy.local.delays_logs(PartitionId::CATALOG);
        for partition in std::iter::once(PartitionId::CATALOG).chain(full_copy.local.meta.partitions()) {
            let is_due = running.len() < COPIES_MAX
                && !running.contains_key(&partition)
                && full_copy.local.meta.serving(partition)
                && (partition.is_catalog() || !waits_for_catalog);
            let row = if is_due { full_copy.local.copy_row(partition) } else { None };
            if let Some(row) = row.filter(|row| row.phase != CopyPhase::Done) {
                let task = workers.run(format!("full copy of partition {partition}"), |health| {
                    copy_partition(Arc::clone(full_copy), partition, row, health)
                });
                running.insert(partition, task);
            }
        }
        Ok(Next::After(ROUND_INTERVAL))
    }

    async fn wait_for_work(&mut self) {
        self.full_copy.wake.notified().await;
    }
}

/// Begins to copy the partitions that need log entries that a member has already removed.
async fn start_outdated(full_copy: &FullCopy, running: &BTreeMap<PartitionId, JoinHandle<()>>) {
    let outdated = full_copy.outdated.lock().clone();
    if outdated.is_empty() {
        return;
    }
    if full_copy.is_new() && !full_copy.is_incomplete() {
        let reason = if full_copy.local.rebuild().is_some() { CopyReason::DisksLost } else { CopyReason::Joining };
        if let Err(error) = full_copy.start_copy(reason).await {
            tracing::debug!(%error, "can't start the full copy of this new datacenter; will retry");
        }
        return;
    }
    for partition in outdated.into_keys() {
        if !full_copy.local.meta.serving(partition) {
            full_copy.outdated.lock().remove(&partition); // the new leader will detect the outdated cursor itself
            continue;
        }
        let is_copied = full_copy.local.copy_row(partition).is_some_and(|row| !row.is_done());
        if is_copied || running.contains_key(&partition) {
            continue;
        }
        let began = full_copy.local.clock.wall();
        match full_copy.local.meta.start_copy(partition, CopyReason::AwayTooLong, began, false).await {
            Ok(_) => tracing::warn!(%partition, "needed log entries were already removed; starting a full copy"),
            Err(error) => tracing::debug!(%partition, %error, "can't start the copy of a partition; will retry"),
        }
    }
}

impl FullCopy {
    /// Why reads are refused; `None` if this datacenter has all metadata.
    pub(crate) fn missing_metadata(&self) -> Option<String> {
        if !self.is_incomplete() {
            return None;
        }
        let status = self.copy_status(|_| true).unwrap_or_default();
        let progress = copy_progress_of(&status, self.local.clock.wall().unix_ms());
        let (done, all) = (progress.partitions_done, progress.partitions);
        let name = &self.local.config.datacenter_name;
        let waits =
            if progress.waits_for.is_empty() { String::new() } else { format!("; waiting: {}", progress.waits_for) };
        Some(format!(
            "datacenter {name} is copying its metadata from the others ({done} of {all} partitions{waits}); use \
             another region, or see `meridian replication status`"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(done: u32, all: u32, waits_for: &str) -> CopyStatus {
        CopyStatus {
            reason: reason_to_wire(CopyReason::Joining),
            began: Timestamp::from_unix_ms(1_800_000_000_000).raw(),
            partitions_count: all,
            partitions_done_count: done,
            rows_count: 10,
            bytes: 1000,
            waits_for: waits_for.to_owned(),
        }
    }

    #[test]
    fn remaining_time_is_estimated_from_the_progress_of_all_nodes() {
        let mut sum = None;
        add_copy_status(&mut sum, None);
        add_copy_status(&mut sum, Some(status(1, 8, "")));
        add_copy_status(&mut sum, Some(status(3, 8, "dc-c does not respond")));
        let progress = copy_progress_of(&sum.unwrap(), 1_800_000_020_000);
        assert_eq!((progress.partitions_done, progress.partitions, progress.rows, progress.bytes), (4, 16, 20, 2000));
        assert_eq!((progress.seconds_left, progress.waits_for.as_str()), (Some(60), "dc-c does not respond"));
        assert!(progress.is_incomplete && !progress.reason.is_empty());
        assert_eq!(copy_progress_of(&status(0, 8, ""), 1_800_000_020_000).seconds_left, None);
    }

    #[test]
    fn no_log_is_pulled_before_the_rows_are_copied() {
        assert!(may_pull_logs(None, None));
        for reason in [CopyReason::Joining, CopyReason::DisksLost] {
            let copy = |phase| CopyRow { phase, ..CopyRow::new(reason, Timestamp::ZERO) };
            assert!(!may_pull_logs(Some(reason), None), "the copy has not begun");
            assert!(!may_pull_logs(Some(reason), Some(&copy(CopyPhase::Rows))));
            assert!(may_pull_logs(Some(reason), Some(&copy(CopyPhase::Logs))));
        }
        assert!(may_pull_logs(None, Some(&CopyRow::new(CopyReason::AwayTooLong, Timestamp::ZERO))));
    }

    #[test]
    fn copy_reasons_round_trip_through_the_wire_format() {
        for reason in [CopyReason::Joining, CopyReason::DisksLost, CopyReason::AwayTooLong] {
            assert_eq!(reason_from_wire(reason_to_wire(reason)), Some(reason));
        }
        assert_eq!(reason_from_wire(0), None);
    }
}
