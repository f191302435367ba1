//! Fetches and keeps the last report of each other datacenter, so that a recent report is available when that
//! datacenter is slow or fails.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_topology::{FileCensus, ReportedFile, ReportedSegment};
use meridian_types::{DatacenterId, LayoutId, NeedleKey, NodeId, Timestamp, VolumeId};
use meridian_wire::replication::{RebuildStatus as RebuildMessage, StatusReply, StatusRequest, VolumeFile};
use meridian_wire::{Peer, call};
use meridian_workers::{Next, WorkError, Worker};
use parking_lot::MutexGuard;

use crate::peers::{Peers, Source};

/// The deadline of the periodic background request for a report. The deadline is long enough for a busy datacenter. On
/// a broken link, the request fails sooner (`LinkTimings`).
pub const REPORT_DEADLINE: Duration = Duration::from_secs(10);

/// The periodic requests fetch a long list of files less often: they leave it out once for every `FILES_PER_REPORT`
/// files, and at most `REPORTS_WITHOUT_FILES_MAX` times in a row. The status screen always requests it.
const FILES_PER_REPORT: usize = 2000;
const REPORTS_WITHOUT_FILES_MAX: usize = 11;

impl Peers {
    /// The last report of each other datacenter, locked.
    pub(crate) fn reports(&self) -> MutexGuard<'_, BTreeMap<DatacenterId, StatusReply>> {
        self.reports.lock()
    }

    /// Requests and caches another datacenter's report. Returns false if the datacenter does not respond in time.
    /// Without `with_files`, the cached report keeps its list of files.
    pub(crate) async fn request_report(&self, source: &Source, deadline: Duration, with_files: bool) -> bool {
        let mut client = source.client();
        let request = StatusRequest { caller: self.local.caller(), node_only: false, age_ms_max: 0, with_files };
        let reply = call(deadline, request, |request| async move { client.status(request).await }).await;
        reply.is_ok_and(|mut reply| {
            self.local.clock.confirm(Timestamp::from_raw(reply.reported_at));
            let of_ours = reply.sources.iter().find(|known| known.source == u32::from(self.local.own().get()));
            let durable_through = of_ours.map_or(Timestamp::ZERO, |known| Timestamp::from_raw(known.data));
            self.known_copies.report(source.id(), durable_through, self.local.clock.wall());
            let mut cached = self.reports();
            if let Some(before) = cached.remove(&source.id()).filter(|_| !with_files) {
                (reply.files, reply.lists_files) = (before.files, before.lists_files);
            }
            cached.insert(source.id(), reply);
            true
        })
    }

    /// Called when a known node of another datacenter boots with an empty disk. The last report of that datacenter is
    /// then outdated, because the data on that node no longer exists. The report is discarded. If the datacenter does
    /// not respond, then until its next report it counts as having no data, not even its own writes.
    pub(crate) fn disk_lost(&self, peer: Peer) {
        let Some(source) = self.sources.get(peer.datacenter) else { return };
        let is_silent = !source.responds();
        let mut reports = self.reports();
        let known = reports.remove(&peer.datacenter);
        if is_silent {
            reports.insert(peer.datacenter, lost_report());
            self.known_copies.forget(peer.datacenter); // limits on data loss must not rely on its lost copies
        }
        if known.is_some_and(|report| report.datacenter != 0) {
            tracing::error!(datacenter = %peer.datacenter, node = %peer.node, "a disk of another datacenter was lost");
        }
    }

    /// The mirrors of this datacenter's volumes, according to the last reports of the datacenters that respond.
    pub fn reachable_mirrors(&self) -> FileCensus {
        let responding: Vec<_> = self.sources.all().into_iter().filter(|source| source.responds()).collect();
        let (mut census, cached) = (FileCensus::default(), self.reports());
        for source in responding {
            let files = cached.get(&source.id()).into_iter().flat_map(|report| &report.files).filter_map(reported);
            census.add_report(source.id(), files);
        }
        census
    }
}

/// A placeholder report for a datacenter that has lost a disk and does not respond.
pub(crate) fn lost_report() -> StatusReply {
    StatusReply { rebuild: Some(RebuildMessage::default()), ..StatusReply::default() }
}

/// Combines the reports of datacenters. One that has never reported has no files. `None` if a report was requested
/// without files.
pub(crate) fn census_of<'r>(reports: impl Iterator<Item = (DatacenterId, &'r StatusReply)>) -> Option<FileCensus> {
    let mut census = FileCensus::default();
    for (datacenter, report) in reports.filter(|(_, report)| report.datacenter != 0) {
        if !report.lists_files {
            return None;
        }
        census.add_report(datacenter, report.files.iter().filter_map(reported));
    }
    Some(census)
}

fn reported(file: &VolumeFile) -> Option<ReportedFile> {
    Some(ReportedFile {
        volume: VolumeId::from_raw(file.volume).ok()?,
        node: NodeId(file.node),
        length_bytes: file.length_bytes,
        intact_bytes: file.intact_bytes,
        needles: file.needles,
        deletes: file.deletes,
        has_lost_bytes: file.has_lost_bytes,
        segment: file.segment.map(|it| ReportedSegment {
            layout: LayoutId { shared: it.shared, local: it.local, random: it.random },
            index: it.index as u8,
            needed: it.needed as usize,
            keys: (NeedleKey(it.first_key), NeedleKey(it.end_key)),
        }),
    })
}

/// Requests the report of one source periodically.
pub(crate) struct ReportFetch {
    peers: Arc<Peers>,
    source: Arc<Source>,
    without_files: usize,
}

impl ReportFetch {
    pub fn new(peers: &Arc<Peers>, source: &Arc<Source>) -> Self {
        Self { peers: Arc::clone(peers), source: Arc::clone(source), without_files: 0 }
    }
}

impl Worker for ReportFetch {
    fn name(&self) -> String {
        format!("reports of {}", self.source.peer.name)
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let files = self.peers.reports().get(&self.source.id()).map_or(0, |report| report.files.len());
        let with_files = self.without_files >= (files / FILES_PER_REPORT).min(REPORTS_WITHOUT_FILES_MAX);
        let has_response = self.peers.request_report(&self.source, REPORT_DEADLINE, with_files).await;
        self.without_files = if has_response && with_files { 0 } else { self.without_files + 1 };
        Ok(Next::After(self.peers.local.config.limits.status_interval))
    }
}
