//! The report that a datacenter makes about itself. The status screen (`meridian replication status`) uses the report
//! to show that datacenter and the replication from the others to it. For each other datacenter, the report has
//! watermarks.
//!
//! Invariants: The report contains the last committed watermarks of metadata (W_meta) and of data (W_data). Only what
//! these watermarks cover counts as complete (status-from-destination). The reported log heads (the positions of the
//! newest entries) and volume sizes include every write that this datacenter has acknowledged. A report waits at most
//! `SIBLING_DEADLINE` (700 ms) for the other nodes of the datacenter.

pub(crate) mod backups;
mod file_lists;
mod file_reports;
mod rebuild_progress;
mod recent;

pub(crate) use rebuild_progress::rebuild_progress_of;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use meridian_admin_api::ReclaimListing;
use meridian_control::{VolumeState, WatermarkReport};
use meridian_index::{IndexError, queries};
use meridian_replicator::{LogEntry, StreamState};
use meridian_store::GroupView;
use meridian_types::{Incarnation, LogPosition, NodeId, PartitionId, Sequence, Stamp, Timestamp};
use meridian_wire::call;
use meridian_wire::fields::detail;
use meridian_wire::replication::{
    DatacenterBytes, LinkState, PartitionSequence, SourceStatus, StatusReply, StatusRequest,
};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::full_copy::{FullCopy, add_copy_status};
use crate::local::Local;
use crate::peers::numbered_list::{NumberedList, PAGES_MAX};
use crate::peers::{FileRequest, Peers, ReportedFiles, Sibling, Source};
use crate::progress::{Lags, Progress, Watermarks, link_state};
use crate::report::file_lists::FileLists;
use crate::report::rebuild_progress::add_rebuild_status;
use crate::report::recent::Recent;
use crate::requests::{RequestCounts, add_budget_events};

/// The report counts the conflicts of the last day. A conflict is counted if its losing write is at most this old.
const CONFLICTS_AGE_MS: u64 = 24 * 60 * 60 * 1000;
/// How much longer than for the other nodes a report waits for the backlogs of backups.
const BACKUPS_WAIT: std::time::Duration = std::time::Duration::from_millis(300);
/// The maximum number of the last day's conflicts that are counted in one partition.
const CONFLICTS_COUNTED_MAX: usize = 10_000;
/// The size of a log is estimated from this many entries at its start, and the same number at its end.
const LOG_SAMPLE_ENTRIES: usize = 16;

/// How long a datacenter's report waits for its other nodes.
const SIBLING_DEADLINE: Duration = Duration::from_millis(700);

/// The number of nodes of this datacenter that gossip considers alive, including this one.
pub type LiveNodes = Arc<dyn Fn() -> u32 + Send + Sync>;

/// The part of a node's report that comes from reclaim and from the comparison of datacenters.
#[derive(Debug, Clone, Default)]
pub struct MaintenanceReport {
    pub reclaim: ReclaimListing,
    /// When the last complete comparison ended, in milliseconds since the Unix epoch; 0 if none has ended.
    pub compared_ms: u64,
    /// The number of differences that were not repaired.
    pub differences: u64,
}

pub fn reclaim_listing(report: &StatusReply) -> ReclaimListing {
    let (rows, bytes) = (report.reclaim_rows_count, report.reclaim_bytes);
    ReclaimListing { rows, bytes, reason: detail(&report.reclaim_reason) }
}

/// Makes the reports of this node and of its datacenter.
pub struct Reporter {
    local: Arc<Local>,
    peers: Arc<Peers>,
    lags: Arc<Lags>,
    watermarks: Arc<Watermarks>,
    full_copy: Arc<FullCopy>,
    counts: Arc<RequestCounts>,
    live_nodes: OnceLock<LiveNodes>,
    maintenance: OnceLock<Box<dyn Fn() -> MaintenanceReport + Send + Sync>>,
    /// What the rebuild of this datacenter waits for.
    rebuild_waits_for: Mutex<String>,
    /// The last report of this node alone.
    recent: Recent<StatusReply>,
    files: Mutex<FileLists>,
}

impl Reporter {
    pub(crate) fn new(
        local: &Arc<Local>,
        peers: &Arc<Peers>,
        progress: &Progress,
        full_copy: &Arc<FullCopy>,
        counts: &Arc<RequestCounts>,
    ) -> Arc<Self> {
        Arc::new(Self {
            local: Arc::clone(local),
            peers: Arc::clone(peers),
            lags: Arc::clone(&progress.lags),
            watermarks: Arc::clone(&progress.watermarks),
            full_copy: Arc::clone(full_copy),
            counts: Arc::clone(counts),
            live_nodes: OnceLock::default(),
            maintenance: OnceLock::default(),
            rebuild_waits_for: Mutex::default(),
            recent: Recent::default(),
            files: Mutex::default(),
        })
    }

    /// Sets the function that counts live nodes for the status screen; until then all registered nodes count as live.
    pub fn count_live_nodes(&self, live_nodes: LiveNodes) {
        let _ = self.live_nodes.set(live_nodes);
    }

    /// Sets the function that reports on maintenance; until then its figures are zero. It must not own this `Reporter`,
    /// because neither would ever be dropped.
    pub fn report_maintenance(&self, report: impl Fn() -> MaintenanceReport + Send + Sync + 'static) {
        let _ = self.maintenance.set(Box::new(report));
    }

    /// The nodes of this datacenter that gossip considers alive.
    fn live_nodes(&self) -> u32 {
        let registered = || self.local.control.nodes().len() as u32;
        self.live_nodes.get().map_or_else(registered, |live_nodes| live_nodes())
    }
}

/// Adds the report of another node of the datacenter. Watermarks are the same on all nodes, because they are committed.
fn add_report(report: &mut StatusReply, other: StatusReply) {
    report.log_size_bytes += other.log_size_bytes;
    report.log_oldest = [report.log_oldest, other.log_oldest].into_iter().filter(|at| *at > 0).min().unwrap_or(0);
    report.conflicts_count += other.conflicts_count;
    report.conflicts_day_count += other.conflicts_day_count;
    report.catalog_sequence = report.catalog_sequence.max(other.catalog_sequence);
    report.catalog_position = report.catalog_position.max(other.catalog_position);
    report.proxied_ok_count += other.proxied_ok_count;
    report.reclaim_rows_count += other.reclaim_rows_count;
    report.reclaim_bytes += other.reclaim_bytes;
    report.compared_ms = report.compared_ms.min(other.compared_ms);
    report.differences_count += other.differences_count;
    if report.reclaim_reason.is_empty() {
        report.reclaim_reason = detail(&other.reclaim_reason);
    }
    report.proxied_failed_count += other.proxied_failed_count;
    add_budget_events(&mut report.budget_events, other.budget_events);
    add_copy_status(&mut report.copy, other.copy);
    add_sequences(&mut report.heads, other.heads);
    let (mirrored_to, mirrored, to_mirror) = (other.mirrored_to, other.volume_bytes, other.bytes_to_mirror);
    add_bytes(report, OwnBytes { mirrored_to, to_mirror, mirrored, unmirrored: other.unmirrored_bytes });
    add_rebuild_status(report, other.rebuild);
    // Each node delays its own writers, so report the longest delay.
    report.write_delay =
        report.write_delay.take().into_iter().chain(other.write_delay).max_by_key(|delay| delay.delay_ms);
    for theirs in other.sources {
        let Some(ours) = report.sources.iter_mut().find(|ours| ours.source == theirs.source) else { continue };
        if severity(theirs.state()) > severity(ours.state()) {
            (ours.state, ours.reason) = (theirs.state, theirs.reason.clone());
        } else if ours.reason.is_empty() && theirs.state == ours.state {
            ours.reason = theirs.reason.clone();
        }
        ours.through = ours.through.max(theirs.through);
        ours.pending_entries += theirs.pending_entries;
        ours.pending_bytes += theirs.pending_bytes;
        ours.parked_ranges_count += theirs.parked_ranges_count;
        ours.retrying_count += theirs.retrying_count;
        ours.entries_in_per_s += theirs.entries_in_per_s;
        ours.entries_out_per_s += theirs.entries_out_per_s;
        ours.bytes_out_per_s += theirs.bytes_out_per_s;
        ours.mirrored_bytes += theirs.mirrored_bytes;
        add_sequences(&mut ours.durable, theirs.durable);
        add_sequences(&mut ours.applied, theirs.applied);
    }
}

fn add_bytes(report: &mut StatusReply, bytes: OwnBytes) {
    report.unmirrored_bytes += bytes.unmirrored;
    report.volume_bytes += bytes.mirrored;
    for (sums, more) in [(&mut report.mirrored_to, bytes.mirrored_to), (&mut report.bytes_to_mirror, bytes.to_mirror)] {
        for theirs in more {
            match sums.iter_mut().find(|ours| ours.datacenter == theirs.datacenter) {
                Some(ours) => ours.bytes += theirs.bytes,
                None => sums.push(theirs),
            }
        }
    }
}

/// Merges the sequences of two reports. If both have a sequence for a partition, the higher one is kept.
fn add_sequences(ours: &mut Vec<PartitionSequence>, theirs: Vec<PartitionSequence>) {
    for other in theirs {
        match ours.iter_mut().find(|known| known.partition == other.partition) {
            Some(known) => known.sequence = known.sequence.max(other.sequence),
            None => ours.push(other),
        }
    }
}

fn severity(state: LinkState) -> u8 {
    match state {
        LinkState::Ok => 0,
        LinkState::Unspecified => 1,
        LinkState::CatchingUp => 2,
        LinkState::Down => 3,
        LinkState::Held => 4,
        LinkState::ClockSkewed => 5,
        LinkState::NeedsFullSync => 6,
    }
}

fn node_report(reporter: &Reporter) -> StatusReply {
    let (leader, term) = reporter.local.control.leader().map_or((0, 0), |(node, term)| (node.0, term));
    let committed = reporter.local.control.mirroring().watermarks();
    let nodes_registered = reporter.local.control.nodes().len() as u32;
    let own = own_log(reporter);
    let bytes = volumes_of(reporter, reporter.local.node());
    let now_ms = reporter.local.monotonic_ms();
    let (proxied_ok_count, proxied_failed_count) = reporter.counts.proxied_in_last_minute(now_ms);
    let maintenance = reporter.maintenance.get().map(|report| report()).unwrap_or_default();
    StatusReply {
        backups: String::new(),
        health: reporter.local.control.health().present.clone(),
        datacenter: u32::from(reporter.local.own().get()),
        datacenter_name: reporter.local.config.datacenter_name.to_string(),
        reported_at: reporter.local.clock.wall().raw(),
        control_leader: leader,
        control_term: term,
        nodes_live: reporter.live_nodes(),
        nodes_registered,
        log_size_bytes: own.size_bytes,
        log_oldest: own.oldest.map_or(0, Timestamp::raw),
        catalog_sequence: own.heads.iter().find(|head| is_catalog(head)).map_or(0, |head| head.sequence),
        conflicts_count: own.conflicts,
        sources: reporter
            .peers
            .sources()
            .all()
            .iter()
            .map(|source| source_status(reporter, source, &committed))
            .collect(),
        heads: own.heads,
        mirrored_to: bytes.mirrored_to,
        bytes_to_mirror: bytes.to_mirror,
        unmirrored_bytes: bytes.unmirrored,
        volume_bytes: bytes.mirrored,
        catalog_position: catalog_position(reporter),
        conflicts_day_count: own.conflicts_of_the_day,
        proxied_ok_count,
        proxied_failed_count,
        write_delay: reporter.lags.write_delay().map(|delay| meridian_wire::replication::WriteDelay {
            destination: u32::from(delay.destination.get()),
            delay_ms: delay.delay_ms,
            lag_ms: delay.lag_ms,
        }),
        // A wrong clock gives no bound. Reclaim would otherwise wait for the wrong time, perhaps for years.
        stamped_through: Some(reporter.local.clock.stamped_through())
            .filter(|_| reporter.local.clock.refusal().is_none())
            .map_or(0, Timestamp::raw),
        feature_level: u32::from(reporter.local.control.feature_level().0),
        reclaim_rows_count: maintenance.reclaim.rows,
        reclaim_bytes: maintenance.reclaim.bytes,
        reclaim_reason: maintenance.reclaim.reason,
        log_retain_bytes: reporter.local.config.limits.log_retain_bytes,
        budget_events: reporter.counts.budgets.all(),
        compared_ms: maintenance.compared_ms,
        differences_count: maintenance.differences,
        copy: reporter.full_copy.copy_status(|partition| reporter.local.meta.serving(partition)),
        rebuild: reporter.rebuild_status(),
        files: None,
        has_failed_disk: false,
    }
}

/// Totals of this datacenter's log, over the partitions.
#[derive(Default)]
struct OwnLog {
    heads: Vec<PartitionSequence>,
    size_bytes: u64,
    oldest: Option<Timestamp>,
    conflicts: u64,
    conflicts_of_the_day: u64,
}

fn own_log(reporter: &Reporter) -> OwnLog {
    let mut own = OwnLog::default();
    let yesterday = Timestamp::from_unix_ms(reporter.local.clock.wall().unix_ms().saturating_sub(CONFLICTS_AGE_MS));
    let yesterday = Stamp::new(yesterday, reporter.local.own());
    for partition in reporter.local.meta.partitions() {
        let Ok(view) = reporter.local.meta.local_view(partition) else { continue };
        let is_led_here = reporter.local.meta.serving(partition);
        if let Ok(head) = queries::log_head(&view, reporter.local.own()) {
            let sequence = head.position.sequence.0;
            own.heads.push(PartitionSequence { partition: u32::from(partition.0), sequence });
            if is_led_here && let Ok(kept) = kept_log(&view, &head.position) {
                own.size_bytes += kept.0;
                own.oldest = own.oldest.into_iter().chain(kept.1).min();
            }
        }
        if !is_led_here {
            continue; // only the leader counts a partition's conflicts, so that they count once
        }
        own.conflicts += queries::state(&view).map_or(0, |state| state.conflicts);
        let of_the_day = queries::conflicts(&view, Some(yesterday), CONFLICTS_COUNTED_MAX);
        own.conflicts_of_the_day += of_the_day.map_or(0, |rows| rows.len() as u64);
    }
    own
}

/// Returns the size of a log and the stamp of its oldest entry. The size is estimated from a sample of the entries.
pub fn kept_log(view: &GroupView, head: &LogPosition) -> Result<(u64, Option<Timestamp>), IndexError> {
    let oldest = queries::oldest_kept(view, head.origin)?;
    let count = (head.sequence.0 + 1).saturating_sub(oldest.0);
    if count == 0 {
        return Ok((0, None));
    }
    let some =
        |incarnation, from| queries::log_entries(view, head.origin, incarnation, from, LOG_SAMPLE_ENTRIES, usize::MAX);
    let first = some(Incarnation(0), oldest)?;
    let near_end = Sequence(head.sequence.0.saturating_sub(LOG_SAMPLE_ENTRIES as u64 - 1).max(oldest.0));
    let last = some(head.incarnation, near_end)?;
    let stamp = first.first().and_then(|entry| LogEntry::decode(entry).ok()).map(|entry| entry.stamp.timestamp);
    let sampled: u64 = first.iter().chain(&last).map(|entry| entry.len() as u64).sum();
    let of_sample = (first.len() + last.len()).max(1) as u64;
    Ok((sampled * count / of_sample, stamp))
}

/// The number of log entries that the catalog has applied, summed over all origins.
fn catalog_position(reporter: &Reporter) -> u64 {
    let Ok(view) = reporter.local.meta.local_view(PartitionId::CATALOG) else { return 0 };
    let own = queries::log_head(&view, reporter.local.own()).map_or(0, |head| head.position.sequence.0);
    let others = queries::cursors(&view).unwrap_or_default();
    let others = others.iter().filter(|cursor| cursor.position.origin != reporter.local.own());
    own + others.map(|cursor| cursor.position.sequence.0).sum::<u64>()
}

/// Committed bytes of this datacenter's volumes.
struct OwnBytes {
    /// For each other datacenter, the bytes that it has to mirror.
    mirrored_to: Vec<DatacenterBytes>,
    /// See `StatusReply::bytes_to_mirror`.
    to_mirror: Vec<DatacenterBytes>,
    /// The bytes of volumes that have a mirror. `unmirrored` counts the bytes of volumes that have none.
    mirrored: u64,
    unmirrored: u64,
}

/// The bytes of the volumes whose primary is `node`, as far as this node knows. A dropped volume keeps its
/// length and its list of mirrors in the registry, but it has no bytes anywhere.
fn volumes_of(reporter: &Reporter, node: NodeId) -> OwnBytes {
    let mut mirrored_to: BTreeMap<u32, u64> =
        reporter.peers.sources().ids().into_iter().map(|datacenter| (u32::from(datacenter.get()), 0)).collect();
    let (mut mirrored, mut unmirrored) = (0, 0);
    let inherited = if node == reporter.local.node() { reporter.peers.departures().inherited_missing() } else { 0 };
    let mut to_mirror = BTreeMap::from([(u32::from(reporter.local.own().get()), inherited)]);
    let newcomers = reporter.peers.newcomers();
    let registry = reporter.local.control.registry();
    for record in
        registry.volumes().iter().filter(|record| record.primary == node && record.state != VolumeState::Dropped)
    {
        let committed = || reporter.peers.length_at(node, record.id).unwrap_or(0);
        let bytes = record.sealed_length.unwrap_or_else(committed);
        for datacenter in &record.mirrors {
            *mirrored_to.entry(u32::from(datacenter.get())).or_default() += bytes;
        }
        *if record.mirrors.is_empty() { &mut unmirrored } else { &mut mirrored } += bytes;
        if let Some(plan) = reporter.local.control.mirroring().mirror_plan(record, true) {
            let missing = newcomers.owed_with(record, &plan).into_iter().map(|id| u32::from(id.get()));
            for datacenter in missing.chain(plan.wants_more.then_some(0)) {
                *to_mirror.entry(datacenter).or_default() += reporter.peers.live_bytes(record).unwrap_or(bytes);
            }
        }
    }
    to_mirror.retain(|_, bytes| *bytes > 0);
    let listed = |sums: BTreeMap<u32, u64>| {
        sums.into_iter().map(|(datacenter, bytes)| DatacenterBytes { datacenter, bytes }).collect()
    };
    OwnBytes { mirrored_to: listed(mirrored_to), to_mirror: listed(to_mirror), mirrored, unmirrored }
}

fn sequence_message((partition, sequence): (PartitionId, u64)) -> PartitionSequence {
    PartitionSequence { partition: u32::from(partition.0), sequence }
}

fn source_status(reporter: &Reporter, source: &Source, committed: &[WatermarkReport]) -> SourceStatus {
    let report = committed.iter().find(|report| report.source == source.id());
    let slowest = reporter.local.slowest_partition(source.id());
    let data = report.map_or(Timestamp::ZERO, |report| report.data);
    let mut applied = BTreeMap::new();
    let mut durable = Vec::new();
    for partition in reporter.local.meta.partitions() {
        let Ok(cursor) = reporter.local.cursor(partition, source.id()) else { continue };
        applied.insert(partition, cursor.position.sequence.0);
        let whole = reporter
            .local
            .meta
            .local_view(partition)
            .ok()
            .and_then(|view| queries::whole_through(&view, &cursor.position, data).ok());
        let sequence = whole.map_or(0, |sequence| sequence.0);
        durable.push(PartitionSequence { partition: u32::from(partition.0), sequence });
    }
    let clock_offset_ms = reporter.peers.clock_offset_ms(source).unwrap_or(0);
    let rates = reporter.watermarks.rates_of(source.id());
    let relays_nothing = reporter.peers.relays_nothing(source);
    let facts = source.facts.lock();
    let pending_entries = facts
        .heads
        .iter()
        .map(|(partition, head)| head.saturating_sub(applied.get(partition).copied().unwrap_or(0)))
        .sum();
    let (state, reason) = match link_state(&facts, pending_entries) {
        // A wrong clock usually stops (holds) a replication stream, because the stamps of its entries are refused. But
        // a source with a wrong clock may issue no stamps at all, and then no stream is held. So check the clock offset
        // too.
        (LinkState::Ok | LinkState::CatchingUp, _) if reporter.local.clock.is_too_far_ahead(clock_offset_ms) => {
            (LinkState::ClockSkewed, format!("its clock is {clock_offset_ms} ms ahead"))
        }
        (LinkState::Ok | LinkState::CatchingUp, reason) if relays_nothing => (LinkState::Down, reason),
        shown => shown,
    };
    let backing_off = facts.streams.values().filter(|s| matches!(s, StreamState::Backoff { .. })).count();
    SourceStatus {
        source: u32::from(source.id().get()),
        meta: report.map_or(0, |report| report.meta.raw()),
        data: data.raw(),
        reported_at: report.map_or(0, |report| report.reported_at.raw()),
        state: state as i32,
        reason: detail(&reason),
        slowest_partition: slowest.map_or(0, |(partition, _)| u32::from(partition.0)),
        pending_entries,
        pending_bytes: facts.watermark.pending_bytes(),
        parked_ranges_count: facts.parked.len() as u64,
        retrying_count: (backing_off + facts.retrying.len()) as u32,
        clock_offset_ms,
        entries_in_per_s: rates.entries_in,
        entries_out_per_s: rates.entries_out,
        bytes_out_per_s: rates.bytes_out,
        durable,
        applied: applied.into_iter().map(sequence_message).collect(),
        mirrored_bytes: facts.watermark.durable_bytes(),
        through: facts.through.map_or(0, |relay| u32::from(relay.get())),
    }
}

impl Reporter {
    /// The report that another node has requested.
    pub(crate) async fn requested_report(&self, request: &StatusRequest) -> StatusReply {
        let wanted = match request.files {
            None => FileRequest::None,
            Some(_) if request.accepts_older_files => FileRequest::Recent,
            Some(_) => FileRequest::Current,
        };
        if request.node_only {
            let report = StatusReply::clone(&self.recent_report(u64::from(request.age_ms_max)));
            return StatusReply { files: request.files.map(|cursor| self.lists(wanted).own().page(cursor)), ..report };
        }
        let (report, files) = self.report_of_datacenter(wanted, |list| request.files.map(|it| list.page(it))).await;
        StatusReply { files: files.flatten(), ..report }
    }

    /// This datacenter's own report, without the list of its files.
    pub async fn own_report(&self) -> StatusReply {
        self.report_of_datacenter(FileRequest::None, |_| ()).await.0
    }

    /// This datacenter's own report, and its current files.
    pub(crate) async fn report_with_files(&self) -> (StatusReply, ReportedFiles) {
        let (report, files) = self.report_of_datacenter(FileRequest::Current, |list| list.rows().clone()).await;
        (report, Arc::new(files.unwrap_or_default()))
    }

    /// This datacenter's own report: what this node knows, combined with the reports of the other nodes (its siblings).
    /// If files are `wanted`, `read` gets the list of the datacenter's files.
    async fn report_of_datacenter<T>(
        &self,
        wanted: FileRequest,
        read: impl FnOnce(&NumberedList) -> T,
    ) -> (StatusReply, Option<T>) {
        let deadline = Instant::now() + SIBLING_DEADLINE + BACKUPS_WAIT;
        let (mut report, responded) = self.combined_report(wanted).await;
        if wanted == FileRequest::None {
            return (report, None);
        }
        // Gossip takes seconds to miss a node whose files are missing here already.
        report.nodes_live = report.nodes_live.min(responded.len() as u32);
        report.has_failed_disk = self.peers.check_disks().is_err();
        // After the watermarks, so that the backlogs include every write that these cover.
        let backlogs = tokio::time::timeout_at(deadline, backups::backlogs(&self.local, &self.peers)).await;
        report.backups = backlogs.ok().flatten().unwrap_or_default();
        (report, Some(self.read_files(wanted, responded, read)))
    }

    /// The sum of the reports of all nodes, and the nodes that have responded.
    async fn combined_report(&self, wanted: FileRequest) -> (StatusReply, BTreeSet<NodeId>) {
        let requests =
            self.peers.siblings().iter().map(|it| async move { (it.node, self.report_of(&it, wanted).await) });
        let (mut report, mut responded) = (node_report(self), BTreeSet::from([self.local.node()]));
        for (node, reply) in join_all(requests).await {
            responded.extend(reply.is_some().then_some(node));
            match reply {
                Some(other) => add_report(&mut report, other),
                // Count its volumes anyway, because other datacenters may still be missing bytes of them.
                None => add_bytes(&mut report, volumes_of(self, node)),
            }
        }
        (report, responded)
    }

    /// A sibling's report. `None` if it, or the changes of its files, do not arrive in time.
    async fn report_of(&self, sibling: &Sibling, wanted: FileRequest) -> Option<StatusReply> {
        let until = Instant::now() + SIBLING_DEADLINE;
        for _ in 0..PAGES_MAX {
            let request = StatusRequest {
                caller: self.local.caller(),
                node_only: true,
                age_ms_max: 0,
                files: (wanted != FileRequest::None).then(|| self.files.lock().cursor_of(sibling.node)),
                accepts_older_files: wanted == FileRequest::Recent,
            };
            let (mut client, left) = (sibling.client(), until.saturating_duration_since(Instant::now()));
            let reply = call(left, request, |request| async move { client.status(request).await }).await.ok()?;
            if wanted == FileRequest::None || self.files.lock().take(sibling.node, reply.files.as_ref()?) {
                return Some(reply);
            }
        }
        None
    }

    /// The report of this node alone, at most `age_ms_max` old. It is cached because computing it reads logs and
    /// conflicts.
    pub(crate) fn recent_report(&self, age_ms_max: u64) -> Arc<StatusReply> {
        self.recent.get(self.local.monotonic_ms(), age_ms_max, || node_report(self))
    }
}

pub(crate) fn is_catalog(at: &PartitionSequence) -> bool {
    at.partition == u32::from(PartitionId::CATALOG.0)
}
