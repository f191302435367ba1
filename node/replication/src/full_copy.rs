//! Copies the state of partitions from other datacenters. A datacenter that is new or has lost its disks copies all
//! partitions. A single partition is copied when it still needs log entries that another datacenter has already removed
//! (absence-is-merged).
//!
//! Each partition is copied by its leader. `replicator::PartitionCopy` makes the decisions, and this module performs
//! the I/O. The progress is committed with the rows, so that another leader or a restarted node can continue the copy.
//! The catalog is the partition that stores users and buckets. Its rows are copied first, because requests need them.
//! But the catalog is marked complete last, so that a complete catalog means that the whole datacenter is complete.
//!
//! Invariants: at most `COPIES_MAX` partitions are copied at once, and each has one part (a batch of rows) in flight;
//! every call has a deadline; this module does not decide when a partition's cursor (its position in the log of another
//! datacenter) moves.

pub(crate) mod copy_source;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use meridian_index::{
    CopiedLog, CopiedPart, CopiedRow, CopyPhase, CopyReason, CopyRow, DatacenterState, RemoteOutcome, queries,
};
use meridian_replicator::{Batch, CopyEffect, CopyEvent, CopyNeeds, CopyStage, Cursor, LogHead, PartitionCopy};
use meridian_types::limits::LOG_BATCH_SIZE_MAX;
use meridian_types::{DatacenterId, FeatureLevel, NodeId, PartitionId, Sequence, Timestamp};
use meridian_wire::replication::{
    CopyPartitionReply, CopyPartitionRequest, CopyStatus, CountAsEmptyRequest, PartitionCursor, PullLogsRequest,
    Refusal,
};
use meridian_wire::{call, fields, unpack_entries};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};

use crate::ReplicationError;
use crate::driver::{Inner, Replication};
use crate::error::reason_of;
use crate::full_copy::copy_source::hash_of;
use crate::lanes::metadata_lane::open_batch;
use crate::peers::sources::{LaneState, Source};

/// The first feature level (version of the stored formats) at which nodes understand the raft commands of a full copy.
const COPY_LEVEL: FeatureLevel = FeatureLevel(2);
/// How often the partitions that this node leads are checked.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of partitions that this node copies concurrently.
const COPIES_MAX: usize = 8;
/// The maximum number of rows that one raft command merges. Merging them takes a few milliseconds, during which the
/// partition applies nothing else.
const ROWS_IN_COMMAND_MAX: usize = 512;
/// The limits on the size of a part. The size doubles after a success and halves after a failure, so that a slow link
/// makes progress within the deadline.
const PART_SIZE_MIN: usize = 64 << 10;
const PART_SIZE_MAX: usize = LOG_BATCH_SIZE_MAX;
/// Deadline of a call that reads a part.
const PART_DEADLINE: Duration = Duration::from_secs(30);
/// Deadline of the call `count_as_empty`. After this call, the called datacenter assumes that the calling datacenter
/// has no data. The deadline includes the time that the called datacenter needs to inform all of its nodes.
const COUNT_DEADLINE: Duration = Duration::from_secs(5);

/// How far a datacenter has copied the state of the others. Field names are part of the API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FullCopyProgress {
    /// The reason for the copy, as text.
    pub reason: String,
    /// Whether the datacenter refuses requests until the copy is complete.
    pub is_incomplete: bool,
    pub partitions_done: u32,
    /// The number of partitions to copy, including the catalog.
    pub partitions: u32,
    pub rows: u64,
    pub bytes: u64,
    /// When the copy began, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// The estimated time that is left; none before the first partition is complete.
    pub seconds_left: Option<u64>,
    /// What the copy waits for, such as a datacenter that can't be reached; empty while the copy makes progress.
    pub waits_for: String,
}

impl FullCopyProgress {
    /// Builds the progress from a datacenter's own report. `now_ms` is the current time, which is needed to estimate
    /// the remaining time.
    pub(crate) fn of(status: &CopyStatus, now_ms: u64) -> Self {
        let reason = reason_from_wire(status.reason);
        let since_ms = Timestamp::from_raw(status.began).unix_ms();
        let (done, all) = (status.partitions_done_count, status.partitions_count);
        let elapsed_s = now_ms.saturating_sub(since_ms) / 1000;
        let seconds_left = (elapsed_s * u64::from(all.saturating_sub(done))).checked_div(u64::from(done));
        Self {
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

/// The state that all partition copies on this node share. None of this state is durable.
#[derive(Default)]
pub(crate) struct CopyState {
    /// The partitions that need log entries that a member (another datacenter of the cluster) has already removed. The
    /// value is that member.
    outdated: Mutex<BTreeMap<PartitionId, DatacenterId>>,
    wake: Notify,
    /// The start time of a copy, and the members that have confirmed a `count_as_empty` call during that copy. These
    /// members assume that this datacenter has no data.
    counted: Mutex<(Timestamp, BTreeSet<DatacenterId>)>,
    /// What the copy of a partition waits for.
    problems: Mutex<BTreeMap<PartitionId, String>>,
    /// Whether rows are still missing in this datacenter. While they are, the datacenter serves no reads.
    is_incomplete: AtomicBool,
}

impl Inner {
    /// Schedules a copy of a partition that this node leads, because `member`'s log no longer reaches back to the
    /// partition's cursor.
    pub fn copy_outdated(&self, partition: PartitionId, member: DatacenterId) {
        self.copies.outdated.lock().insert(partition, member);
        self.copies.wake.notify_one();
    }

    /// Whether a partition is still receiving copied rows. The partition must not pull logs until it has all rows.
    pub fn delays_logs(&self, partition: PartitionId) -> bool {
        self.copy_row(partition).is_some_and(|copy| copy.delays_logs())
    }

    /// Why this datacenter must copy all rows of the others; `None` if it is neither joining nor being rebuilt.
    pub fn reason_to_copy(&self) -> Option<CopyReason> {
        match self.rebuild() {
            Some(_) => Some(CopyReason::DisksLost),
            None => (self.state_of(self.own()) == DatacenterState::Joining).then_some(CopyReason::Joining),
        }
    }

    /// Whether a partition may pull the logs of other datacenters (`copy-before-logs`). `due` is the result of
    /// `reason_to_copy`.
    pub fn may_pull_logs(&self, partition: PartitionId, due: Option<CopyReason>) -> bool {
        (due.is_none() && !self.is_incomplete()) || may_pull_logs(due, self.copy_row(partition).as_ref())
    }

    /// Makes a member assume that this datacenter has no data, until this datacenter reports again.
    pub async fn count_as_empty_at(&self, source: &Source) -> Result<(), String> {
        let (caller, own) = (self.config.local.caller(), u32::from(self.own().get()));
        let request = CountAsEmptyRequest { caller, datacenter: own, node_only: false };
        let link = source.link();
        let mut client = link.client();
        let reply = call(COUNT_DEADLINE, request, |request| async move { client.count_as_empty(request).await }).await;
        if let Err(status) = reply {
            source.failed(link.node);
            self.learn_fate_of(source.id()).await;
            let (name, reason) = (&source.peer.name, reason_of(&status));
            return Err(format!("{name} must first learn that this datacenter has no metadata yet: {reason}"));
        }
        Ok(())
    }

    /// The progress of the most recent full copy of a partition, read from this node's replica.
    pub fn copy_row(&self, partition: PartitionId) -> Option<CopyRow> {
        let view = self.meta.local_view(partition).ok()?;
        queries::copy_row(&view).ok()?
    }

    /// Updates whether the datacenter is complete. The state of the catalog determines this, because every node has the
    /// catalog, and the catalog is marked complete last.
    pub fn look_at_completeness(&self) {
        let is_incomplete = self.copy_row(PartitionId::CATALOG).is_some_and(|copy| copy.is_incomplete());
        if self.copies.is_incomplete.swap(is_incomplete, Ordering::Relaxed) != is_incomplete {
            tracing::info!(is_incomplete, "the completeness of this datacenter's metadata has changed");
        }
    }

    pub fn is_incomplete(&self) -> bool {
        self.copies.is_incomplete.load(Ordering::Relaxed)
    }

    async fn start_copy(&self, reason: CopyReason) -> Result<(), ReplicationError> {
        let datacenter = self.own();
        let failed = |source| ReplicationError::Meta { what: "begin the copy of a partition", datacenter, source };
        // A datacenter must not issue stamps (the timestamps of writes) before it has recovered its own log, so use the
        // wall clock.
        let began = self.clock.wall();
        // Start the copy of the catalog first, because its state shows whether the whole datacenter is complete.
        let catalog = self.meta.start_copy(PartitionId::CATALOG, reason, began, false).await.map_err(failed)?;
        self.look_at_completeness();
        // An earlier call may have been interrupted after it started the copy of the catalog. So the other partitions
        // use the reason and the start time that are stored in the catalog.
        let (reason, began) = (catalog.reason, catalog.began);
        let partitions = self.meta.partitions().filter(|partition| !partition.is_catalog());
        let started = partitions.map(|partition| self.meta.start_copy(partition, reason, began, false));
        join_all(started).await.into_iter().collect::<Result<Vec<_>, _>>().map_err(failed)?;
        self.copies.wake.notify_one();
        Ok(())
    }

    /// Whether nothing was ever written or applied here: a new datacenter.
    fn is_new(&self) -> bool {
        let is_empty = |partition| {
            let view = self.meta.local_view(partition).ok()?;
            let state = queries::state(&view).ok()?;
            Some(state.next == Sequence::ZERO.next() && state.cursors.is_empty())
        };
        self.meta.partitions().filter_map(is_empty).all(|is_empty| is_empty)
    }

    /// Returns the status of the copy in progress, summed over the partitions for which `counts` returns true.
    pub fn copy_status(&self, counts: impl Fn(PartitionId) -> bool) -> Option<CopyStatus> {
        let partitions = self.meta.partitions().filter(|partition| counts(*partition));
        let rows: Vec<(PartitionId, CopyRow)> =
            partitions.filter_map(|partition| Some((partition, self.copy_row(partition)?))).collect();
        let running = rows.iter().map(|(_, row)| row).filter(|row| row.phase != CopyPhase::Done);
        // Always consider the catalog, because every node has the catalog, and the catalog stays incomplete until the
        // whole copy ends.
        let catalog = self.copy_row(PartitionId::CATALOG).filter(CopyRow::is_incomplete);
        let first = running.chain(&catalog).min_by_key(|row| (row.reason, row.began))?;
        let (reason, began) = (first.reason, first.began);
        // Partitions that are copied after a long disconnection each have their own start time. In a copy of the whole
        // datacenter, all partitions have the same start time.
        let of_copy = rows.iter().filter(|(_, row)| row.reason == reason && row.began >= began);
        let mut status = CopyStatus { reason: reason_to_wire(reason), began: began.raw(), ..CopyStatus::default() };
        let problems = self.copies.problems.lock();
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
        let mut sources = self.sources.all();
        sources.retain(|source| !self.is_given_up(source.id()));
        sources.sort_by_key(|source| {
            let responds = source.facts.lock().metadata_lane == LaneState::Responding;
            (Some(source.id()) != preferred, !responds, source.round_trip_ms.load(Ordering::Relaxed), source.id())
        });
        sources.iter().map(|source| source.id()).collect()
    }
}

/// Whether a partition may pull logs. `due` is the reason why the whole datacenter must be copied, and `copy` is the
/// partition's committed progress. A partition that is due for a copy pulls nothing until it has all rows, not even
/// before its copy has begun. It would apply old writes from the start of a log. The copied rows would not remove these
/// writes again, because the other datacenters have dropped the tombstones of keys that were deleted long ago.
fn may_pull_logs(due: Option<CopyReason>, copy: Option<&CopyRow>) -> bool {
    copy.map_or(due.is_none(), |copy| !copy.delays_logs())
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

impl Replication {
    /// Begins to copy every partition, the catalog first. Returns once the start of the copy is committed in all
    /// partitions, so that a restart continues the copy. With `Joining` and `DisksLost` the partitions refuse requests
    /// until they are complete, so call this function before clients are served. If a copy is already in progress, that
    /// copy continues.
    ///
    /// # Errors
    /// A partition has no leader, or a node runs an older release. The call can be retried.
    pub async fn start_copy(&self, reason: CopyReason) -> Result<(), ReplicationError> {
        self.inner.start_copy(reason).await
    }

    /// The copy in progress, as far as the replicas of this node show it; `None` when there is none.
    pub fn copy_progress(&self) -> Option<FullCopyProgress> {
        let status = self.inner.copy_status(|_| true)?;
        Some(FullCopyProgress::of(&status, self.inner.clock.wall().unix_ms()))
    }

    /// Whether this datacenter has all metadata. False only while a copy for `Joining` or `DisksLost` runs.
    pub fn is_complete(&self) -> bool {
        !self.inner.is_incomplete()
    }

    /// Returns another datacenter that serves the local clients during a full copy. Returns `None` if the users and
    /// buckets have not been copied yet, or if the full copy is complete.
    pub fn stand_in(&self) -> Option<DatacenterId> {
        let inner = &self.inner;
        if !inner.is_incomplete() || inner.copy_row(PartitionId::CATALOG)?.phase == CopyPhase::Rows {
            return None;
        }
        inner.copy_sources(None).first().copied()
    }
}

/// Why reads are refused; `None` if this datacenter has all metadata.
pub(crate) fn missing_metadata(inner: &Inner) -> Option<String> {
    if !inner.is_incomplete() {
        return None;
    }
    let status = inner.copy_status(|_| true).unwrap_or_default();
    let progress = FullCopyProgress::of(&status, inner.clock.wall().unix_ms());
    let (done, all) = (progress.partitions_done, progress.partitions);
    let name = &inner.config.datacenter_name;
    let waits =
        if progress.waits_for.is_empty() { String::new() } else { format!("; waiting: {}", progress.waits_for) };
    Some(format!(
        "datacenter {name} is copying its metadata from the others ({done} of {all} partitions{waits}); use another \
         region, or see `meridian replication status`"
    ))
}

/// Runs the copies of the partitions that this node leads, until the driver stops.
pub(crate) async fn run(inner: Arc<Inner>) {
    let mut tasks = JoinSet::new();
    let mut running: BTreeMap<PartitionId, AbortHandle> = BTreeMap::new();
    loop {
        tokio::select! {
            () = tokio::time::sleep(ROUND_INTERVAL) => {}
            () = inner.copies.wake.notified() => {}
        }
        while let Some(ended) = tasks.try_join_next() {
            if let Err(error) = ended {
                tracing::error!(%error, "the copy of a partition has panicked, and begins again");
            }
        }
        running.retain(|_, task| !task.is_finished());
        inner.copy_views.drop_idle();
        inner.look_at_completeness();
        start_outdated(&inner, &running).await;
        // The rows of the catalog come first.
        let waits_for_catalog = inner.delays_logs(PartitionId::CATALOG);
        for partition in std::iter::once(PartitionId::CATALOG).chain(inner.meta.partitions()) {
            let is_due = running.len() < COPIES_MAX
                && !running.contains_key(&partition)
                && inner.meta.serving(partition)
                && (partition.is_catalog() || !waits_for_catalog);
            let row = if is_due { inner.copy_row(partition) } else { None };
            if let Some(row) = row.filter(|row| row.phase != CopyPhase::Done) {
                let task = tasks.spawn(copy_partition(Arc::clone(&inner), partition, row));
                running.insert(partition, task);
            }
        }
    }
}

/// Begins to copy the partitions that need log entries that a member has already removed.
async fn start_outdated(inner: &Inner, running: &BTreeMap<PartitionId, AbortHandle>) {
    let outdated = inner.copies.outdated.lock().clone();
    if outdated.is_empty() || inner.control.feature_level() < COPY_LEVEL {
        return;
    }
    if inner.is_new() && !inner.is_incomplete() {
        let reason = if inner.rebuild().is_some() { CopyReason::DisksLost } else { CopyReason::Joining };
        if let Err(error) = inner.start_copy(reason).await {
            tracing::debug!(%error, "can't start the full copy of this new datacenter; will retry");
        }
        return;
    }
    for partition in outdated.into_keys() {
        if !inner.meta.serving(partition) {
            inner.copies.outdated.lock().remove(&partition); // the new leader will detect the outdated cursor itself
            continue;
        }
        let is_copied = inner.copy_row(partition).is_some_and(|row| !row.is_done());
        if is_copied || running.contains_key(&partition) {
            continue;
        }
        let began = inner.clock.wall();
        match inner.meta.start_copy(partition, CopyReason::AwayTooLong, began, false).await {
            Ok(_) => tracing::warn!(%partition, "needed log entries were already removed; starting a full copy"),
            Err(error) => tracing::debug!(%partition, %error, "can't start the copy of a partition; will retry"),
        }
    }
}

fn stage_of(row: &CopyRow) -> CopyStage {
    match row.phase {
        CopyPhase::Rows if row.has_all_rows() => CopyStage::Merged,
        CopyPhase::Rows => CopyStage::Rows { after: row.after.clone() },
        CopyPhase::Logs => CopyStage::Logs,
        CopyPhase::Done => CopyStage::Done,
    }
}

/// The result of asking a member for its copy of this datacenter's own log. Only the entries after the last local entry
/// are requested.
enum Kept {
    Nothing,
    Entries(Batch),
    /// The member has newer entries, but it has already removed the entries that directly follow the last local entry.
    Trimmed,
}

/// The copy of one partition that this node leads.
struct Copying {
    inner: Arc<Inner>,
    partition: PartitionId,
    reason: CopyReason,
    began: Timestamp,
    /// The node of the source datacenter that holds the snapshot (view) from which the parts are read.
    holder: Option<NodeId>,
    part_size: usize,
}

async fn copy_partition(inner: Arc<Inner>, partition: PartitionId, row: CopyRow) {
    let preferred = inner.copies.outdated.lock().get(&partition).copied();
    // A datacenter that seems new may in fact have lost its disks, and only the other datacenters can detect that. So
    // treat a new datacenter like one that has lost its disks.
    let is_empty = !row.reason.is_served_meanwhile();
    let needs = CopyNeeds { to_be_counted: is_empty, own_log: is_empty };
    let mut copy = PartitionCopy::new(needs, inner.copy_sources(preferred));
    let mut copying =
        Copying { inner, partition, reason: row.reason, began: row.began, holder: None, part_size: PART_SIZE_MIN };
    let mut events = VecDeque::from([CopyEvent::Started { stage: stage_of(&row) }]);
    while let Some(event) = events.pop_front() {
        let mut effects = Vec::new();
        copy.step(event, &mut effects);
        copying.show_problem(copy.problem());
        for effect in effects {
            events.push_back(copying.perform(effect).await);
        }
        if !copying.inner.meta.serving(partition) {
            break; // the new leader continues
        }
        copy.set_members(copying.inner.copy_sources(preferred));
    }
    copying.show_problem(None);
    if copy.is_done() {
        copying.inner.copies.outdated.lock().remove(&partition);
        tracing::info!(%partition, reason = row.reason.text(), "a partition was copied from another datacenter");
    }
}

impl Copying {
    fn show_problem(&self, problem: Option<&str>) {
        let mut problems = self.inner.copies.problems.lock();
        match problem {
            Some(problem) => drop(problems.insert(self.partition, problem.to_owned())),
            None => drop(problems.remove(&self.partition)),
        }
    }

    async fn perform(&mut self, effect: CopyEffect) -> CopyEvent {
        let done = match effect {
            CopyEffect::RequestCount { member } => self.request_count(member).await.map(|()| CopyEvent::Counted),
            CopyEffect::CopyPart { from, view, after } => self.copy_part(from, view, after).await,
            CopyEffect::EndStage { stage } => self.end_stage(&stage).await.map(|stage| CopyEvent::Committed { stage }),
            CopyEffect::TakeBack { member } => self.take_back(member).await,
            CopyEffect::StartAgain => self.start_again().await,
            CopyEffect::Retry { after_ms } => {
                tokio::time::sleep(Duration::from_millis(after_ms)).await;
                Ok(CopyEvent::Tick)
            }
        };
        done.unwrap_or_else(|reason| CopyEvent::Failed { reason })
    }

    fn source(&self, member: DatacenterId) -> Result<Arc<Source>, String> {
        self.inner.sources.get(member).ok_or_else(|| format!("datacenter {member} is no longer a member"))
    }

    /// Makes a member assume that this datacenter has no data. One request per member is enough for all partitions of a
    /// copy.
    async fn request_count(&self, member: DatacenterId) -> Result<(), String> {
        let is_counted = |counted: &(Timestamp, BTreeSet<_>)| counted.0 == self.began && counted.1.contains(&member);
        if is_counted(&self.inner.copies.counted.lock()) {
            return Ok(());
        }
        let source = self.source(member)?;
        self.inner.count_as_empty_at(&source).await?;
        self.inner.learn_members_from(&source).await?;
        if self.reason == CopyReason::DisksLost {
            self.inner.note_known_through(&source).await;
        }
        let mut counted = self.inner.copies.counted.lock();
        if counted.0 != self.began {
            *counted = (self.began, BTreeSet::new());
        }
        counted.1.insert(member);
        Ok(())
    }

    async fn copy_part(&mut self, from: DatacenterId, view: Option<u64>, after: Bytes) -> Result<CopyEvent, String> {
        let source = self.source(from)?;
        let link = match self.holder.filter(|_| view.is_some()) {
            Some(node) => source.link_of(node),
            None => source.link_for(self.partition),
        };
        self.holder = Some(link.node);
        let request = CopyPartitionRequest {
            caller: self.inner.config.local.caller(),
            partition: u32::from(self.partition.0),
            view: view.unwrap_or(0),
            after: after.clone(),
            size_max: self.part_size as u32,
            accept_zstd: true,
        };
        source.rate.admit().await;
        let mut client = link.client();
        let reply = call(PART_DEADLINE, request, |request| async move { client.copy_partition(request).await }).await;
        let has_arrived = reply.is_ok();
        self.part_size = if has_arrived { self.part_size * 2 } else { self.part_size / 2 };
        self.part_size = self.part_size.clamp(PART_SIZE_MIN, PART_SIZE_MAX);
        let reply = reply.map_err(|status| {
            source.not_served(self.partition);
            format!("can't copy from {}: {}", source.peer.name, reason_of(&status))
        })?;
        link.responded();
        source.rate.spend(reply.rows.as_ref().map_or(0, |rows| rows.entries.len()));
        let view = reply.view;
        let part = part_of(self.began, after, reply).map_err(|reason| format!("{}: {reason}", source.peer.name))?;
        let mut stage = None;
        for piece in part.split(ROWS_IN_COMMAND_MAX) {
            let through = piece.through.clone();
            let adopted = self.inner.meta.adopt(self.partition, piece).await.map_err(|error| error.to_string())?;
            match adopted {
                (_, Some(refusal)) => {
                    return Err(format!("{} sent rows that can't be merged: {refusal}", source.peer.name));
                }
                (Some(row), None) if row.began == self.began => {
                    let is_merged = row.after == through;
                    stage = Some(stage_of(&row));
                    if !is_merged {
                        break; // another leader made progress; continue from there
                    }
                }
                (_, None) => return Err("another copy of the partition has begun".to_owned()),
            }
        }
        Ok(CopyEvent::Merged { view, stage: stage.ok_or("the copied part has no end key")? })
    }

    async fn end_stage(&self, stage: &CopyStage) -> Result<CopyStage, String> {
        let phase = if *stage == CopyStage::Logs { CopyPhase::Logs } else { CopyPhase::Rows };
        let speaks_for_all = self.partition.is_catalog() && !self.reason.is_served_meanwhile();
        while phase == CopyPhase::Logs && speaks_for_all && !self.are_others_done().await? {
            tokio::time::sleep(ROUND_INTERVAL).await;
            if !self.inner.meta.serving(self.partition) {
                return Err("another node leads the catalog".to_owned());
            }
        }
        loop {
            let ended = self.inner.meta.end_copy_phase(self.partition, self.began, phase).await;
            let row = ended.map_err(|error| error.to_string())?.ok_or("the copy is gone")?;
            if row.began != self.began || row.phase != phase {
                self.inner.look_at_completeness();
                return Ok(stage_of(&row));
            }
            if phase == CopyPhase::Rows && !row.has_all_rows() {
                return Ok(stage_of(&row));
            }
        }
    }

    /// Whether all partitions except the catalog are complete, including those without a replica on this node. This
    /// function also starts the copy of a partition if that copy has not started yet. This can happen if `start_copy`
    /// was interrupted or is still running.
    async fn are_others_done(&self) -> Result<bool, String> {
        for partition in self.inner.meta.partitions().filter(|partition| !partition.is_catalog()) {
            let view = self.inner.meta.read(partition).await.map_err(|error| error.to_string())?;
            let row = queries::copy_row(&view).map_err(|error| error.to_string())?;
            drop(view);
            if row.is_none() {
                let started = self.inner.meta.start_copy(partition, self.reason, self.began, false).await;
                started.map_err(|error| error.to_string())?;
            }
            if row.is_none_or(|row| row.is_incomplete()) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Recovers the end of this datacenter's own log from a member. The rows may have been copied from a different
    /// member, which had received less of that log.
    async fn take_back(&self, member: DatacenterId) -> Result<CopyEvent, String> {
        let source = self.source(member)?;
        loop {
            let view = self.inner.meta.local_view(self.partition).map_err(|error| error.to_string())?;
            let head = queries::log_head(&view, self.inner.own()).map_err(|error| error.to_string())?;
            drop(view);
            let batch = match self.pull_own(&source, &head).await? {
                Kept::Nothing => return Ok(CopyEvent::TookBack),
                Kept::Trimmed => return Ok(CopyEvent::TookTooLate),
                Kept::Entries(batch) => batch,
            };
            match self.inner.meta.apply_remote(self.partition, batch).await {
                Ok(RemoteOutcome::Applied(_)) => {}
                Ok(RemoteOutcome::Ignored(_)) => return Err("this datacenter's log has changed meanwhile".to_owned()),
                Ok(RemoteOutcome::Rejected { reason, .. }) => return Err(reason),
                Err(error) => return Err(error.to_string()),
            }
        }
    }

    async fn start_again(&mut self) -> Result<CopyEvent, String> {
        let began = self.inner.clock.wall();
        let started = self.inner.meta.start_copy(self.partition, self.reason, began, true).await;
        let row = started.map_err(|error| error.to_string())?;
        self.began = row.began;
        Ok(CopyEvent::Committed { stage: stage_of(&row) })
    }

    /// Asks a member for the entries of this datacenter's own log that follow `head`, the last local entry.
    async fn pull_own(&self, source: &Source, head: &LogHead) -> Result<Kept, String> {
        let cursor = PartitionCursor {
            partition: u32::from(self.partition.0),
            position: Some(head.position.into()),
            applied_through: head.closed.raw(),
        };
        let request = PullLogsRequest {
            caller: self.inner.config.local.caller(),
            cursors: vec![cursor],
            bytes_max: LOG_BATCH_SIZE_MAX as u32,
            wait_ms: 0,
            accept_zstd: true,
            durable_through: 0,
        };
        let mut client = source.link_for(self.partition).client();
        let reply = call(PART_DEADLINE, request, |request| async move { client.pull_logs(request).await }).await;
        let reply = reply.map_err(|status| {
            source.not_served(self.partition);
            format!("can't query {} for writes that this datacenter has lost: {}", source.peer.name, reason_of(&status))
        })?;
        let Some(batch) = reply.batches.into_iter().next() else { return Ok(Kept::Nothing) };
        match Refusal::try_from(batch.refusal) {
            Ok(Refusal::None) => {
                let batch = open_batch(source.id(), &batch)?;
                // The closed timestamp is this datacenter's earlier promise to stamp no more entries at or below that
                // time. Peers refuse entries that break the promise, so a higher closed timestamp must be recovered
                // too.
                let has_news = !batch.entries.is_empty() || batch.closed > head.closed;
                Ok(if has_news { Kept::Entries(batch) } else { Kept::Nothing })
            }
            Ok(Refusal::AheadOfSource) => Ok(Kept::Nothing),
            Ok(Refusal::NeedsFullSync) => Ok(Kept::Trimmed),
            _ => Err(format!("{}: {}", source.peer.name, fields::detail(&batch.refusal_detail))),
        }
    }
}

/// The rows of a reply, checked against their hash.
fn part_of(began: Timestamp, after: Bytes, reply: CopyPartitionReply) -> Result<CopiedPart, String> {
    let rows = reply.rows.ok_or("a part without rows")?;
    let entries = unpack_entries(&rows).map_err(|error| error.to_string())?;
    if hash_of(&entries).0[..] != reply.hash[..] {
        return Err("a part was damaged on its way".to_owned());
    }
    let rows = entries.chunks_exact(2).map(|row| CopiedRow { key: row[0].clone(), value: row[1].clone() }).collect();
    let logs = reply.logs.iter().map(|log| {
        let position = fields::position("position", log.position.as_ref()).map_err(|error| error.to_string())?;
        let cursor = Cursor { position, applied_through: Timestamp::from_raw(log.applied_through) };
        Ok(CopiedLog { cursor, last: Timestamp::from_raw(log.last) })
    });
    let logs = logs.collect::<Result<Vec<_>, String>>()?;
    Ok(CopiedPart { began, after, through: reply.through, rows, logs })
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
        let progress = FullCopyProgress::of(&sum.unwrap(), 1_800_000_020_000);
        assert_eq!((progress.partitions_done, progress.partitions, progress.rows, progress.bytes), (4, 16, 20, 2000));
        assert_eq!((progress.seconds_left, progress.waits_for.as_str()), (Some(60), "dc-c does not respond"));
        assert!(progress.is_incomplete && !progress.reason.is_empty());
        assert_eq!(FullCopyProgress::of(&status(0, 8, ""), 1_800_000_020_000).seconds_left, None);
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

    #[test]
    fn damaged_parts_are_refused() {
        let entries = vec![Bytes::from_static(b"ok"), Bytes::from_static(b"value")];
        let mut rows = meridian_wire::replication::PartitionBatch::default();
        meridian_wire::pack_entries(entries.clone(), true).unwrap().fill(&mut rows);
        let hash = hash_of(&entries).0.to_vec().into();
        let reply = CopyPartitionReply { view: 1, rows: Some(rows), hash, ..CopyPartitionReply::default() };
        let part = part_of(Timestamp::ZERO, Bytes::new(), reply.clone()).unwrap();
        assert_eq!(part.rows, [CopiedRow { key: entries[0].clone(), value: entries[1].clone() }]);
        let damaged = CopyPartitionReply { hash: vec![0; 16].into(), ..reply };
        assert!(part_of(Timestamp::ZERO, Bytes::new(), damaged).is_err());
    }
}
