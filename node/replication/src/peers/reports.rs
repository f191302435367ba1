//! Fetches and keeps the last report of each other datacenter, so that a recent report is available when that
//! datacenter is slow or fails.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_topology::{FileCensus, ReportedFile, ReportedSegment};
use meridian_types::{DatacenterId, LayoutId, NeedleKey, NodeId, Timestamp, VolumeId};
use meridian_wire::replication::{
    ListPage, RebuildStatus as RebuildMessage, StatusReply, StatusRequest, VolumeFile, VolumeFiles,
};
use meridian_wire::{Peer, call};
use meridian_workers::{Next, WorkError, Worker};
use parking_lot::MutexGuard;
use prost::Message;
use tokio::time::Instant;

use crate::peers::numbered_list::{PAGES_MAX, Rows};
use crate::peers::{Peers, Source};

/// The deadline of the periodic background request for a report. The deadline is long enough for a busy datacenter. On
/// a broken link, the request fails sooner (`LinkTimings`).
pub const REPORT_DEADLINE: Duration = Duration::from_secs(10);

/// The files of a datacenter: an encoded `VolumeFiles` for each volume.
pub(crate) type ReportedFiles = Arc<Rows>;

/// Whether a report includes the changes of the datacenter's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileRequest {
    None,
    /// See `StatusRequest::accepts_older_files`.
    Recent,
    Current,
}

impl Peers {
    /// The last report of each other datacenter, locked.
    pub(crate) fn reports(&self) -> MutexGuard<'_, BTreeMap<DatacenterId, StatusReply>> {
        self.reports.lock()
    }

    /// The last report of a datacenter, and its files if it has listed them since.
    pub(crate) fn last_report(&self, id: DatacenterId) -> Option<(StatusReply, Option<ReportedFiles>)> {
        let reports = self.reports();
        let report = reports.get(&id)?;
        let files = report.files.as_ref().and_then(|_| Some(Arc::clone(self.reported_files.lock().get(&id)?.rows())));
        Some((report.clone(), files))
    }

    /// Requests and caches another datacenter's report. Returns false if it is not complete within `deadline`. The
    /// pages of files that have arrived are not requested again. Without files, the cached report keeps those it had.
    pub(crate) async fn request_report(&self, source: &Source, deadline: Duration, files: FileRequest) -> bool {
        let (until, id) = (Instant::now() + deadline, source.id());
        for _ in 0..PAGES_MAX {
            let request = StatusRequest {
                caller: self.local.caller(),
                files: (files != FileRequest::None).then(|| self.reported_files.lock().entry(id).or_default().cursor()),
                accepts_older_files: files == FileRequest::Recent,
                ..StatusRequest::default()
            };
            let (mut client, left) = (source.client(), until.saturating_duration_since(Instant::now()));
            let reply = call(left, request, |request| async move { client.status(request).await }).await;
            let Ok(reply) = reply else { return false };
            if self.take_report(id, reply) {
                return true;
            }
        }
        false
    }

    /// Returns false if a further page of files is needed.
    fn take_report(&self, id: DatacenterId, mut reply: StatusReply) -> bool {
        self.local.clock.confirm(Timestamp::from_raw(reply.reported_at));
        let of_ours = reply.sources.iter().find(|known| known.source == u32::from(self.local.own().get()));
        let durable_through = of_ours.map_or(Timestamp::ZERO, |known| Timestamp::from_raw(known.data));
        self.known_copies.report(id, durable_through, self.local.clock.wall());
        let mut cached = self.reports();
        match &mut reply.files {
            Some(page) if self.reported_files.lock().entry(id).or_default().take(page).is_none() => return false,
            Some(page) => *page = ListPage::default(), // it only marks that the files are known
            None => reply.files = cached.remove(&id).and_then(|before| before.files),
        }
        cached.insert(id, reply);
        true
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
        let mut census = FileCensus::default();
        for source in self.sources.all().into_iter().filter(|source| source.responds()) {
            let files = self.last_report(source.id()).and_then(|(_, files)| files).unwrap_or_default();
            add_files(&mut census, source.id(), &files);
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
pub(crate) fn census_of<'r>(
    reports: impl Iterator<Item = (DatacenterId, &'r StatusReply, Option<&'r ReportedFiles>)>,
) -> Option<FileCensus> {
    let mut census = FileCensus::default();
    for (datacenter, _, files) in reports.filter(|(_, report, _)| report.datacenter != 0) {
        add_files(&mut census, datacenter, files?);
    }
    Some(census)
}

fn add_files(census: &mut FileCensus, datacenter: DatacenterId, rows: &Rows) {
    census.add_report(datacenter, rows.values().flat_map(|row| files_in(row)).filter_map(|file| reported(&file)));
}

/// The files in a row. One that does not decode has none, and so counts as no copy.
pub(crate) fn files_in(row: &[u8]) -> Vec<VolumeFile> {
    VolumeFiles::decode(row).unwrap_or_default().files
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
}

impl ReportFetch {
    pub fn new(peers: &Arc<Peers>, source: &Arc<Source>) -> Self {
        Self { peers: Arc::clone(peers), source: Arc::clone(source) }
    }
}

impl Worker for ReportFetch {
    fn name(&self) -> String {
        format!("reports of {}", self.source.peer.name)
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        self.peers.request_report(&self.source, REPORT_DEADLINE, FileRequest::Recent).await;
        Ok(Next::After(self.peers.local.config.limits.status_interval))
    }
}
