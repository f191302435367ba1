//! Converts volumes between layouts, and keeps their segments complete (docs/design/erasure-codes.md). Each node runs
//! four workers, so that a long conversion delays no repair:
//!
//! - `converter` begins conversions and writes new segments, for the volumes of which this node has the primary replica
//!   or the mirror.
//! - `segments` reports, rebuilds, moves and deletes the segments of this node.
//! - `files` checks the replicas and mirrors of this node against a new layout, and exchanges files and stubs.
//! - `remotes` reseals the keys of remote layouts, checks suspect segments, and deletes retired ones.
//!
//! Invariants: the workers remember no progress. Each finds its work in the committed rows and the local files, so a
//! restart repeats at most one task. Work that fails does not hold up that of other volumes.

mod converter;
mod estimate;
mod files;
mod protected;
mod remotes;
mod segments;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_admin_api::{
    ClassBytes, ClassVolumes, DatacenterLayouts, LayoutListing, LayoutSummary, LayoutWork, NodeLayouts,
};
use meridian_coding::Layouts;
use meridian_env::Backoff;
use meridian_index::STANDARD_CLASS;
use meridian_replicas::Replicas;
use meridian_replication::{Local, NodeReports, Peers, Replication, SharedLayouts, tier_status};
use meridian_types::{ClassId, LayoutId, NodeId, SegmentPlace, VolumeId};
use meridian_volume::{VOLUME_HEADER_SIZE, VolumeSet};
use meridian_workers::Workers;
use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::estimate::tier_estimate;
pub(crate) use self::remotes::check_remote;

/// How often a worker looks for work.
const INTERVAL: Duration = Duration::from_secs(2);
/// The pauses before failed work on a volume is tried again.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));
/// The most failures that a node lists.
const FAILURES_LISTED_MAX: usize = 20;

/// One worker's part of a report: its volumes, each with the bytes to write.
type Waiting = Vec<(VolumeId, u64)>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Encode,
    Rebuild,
    Decode,
    Check,
    Delete,
}

struct Failure {
    reason: String,
    retry_at: Instant,
    pauses: Backoff,
}

/// See the module.
pub struct Conversions {
    local: Arc<Local>,
    peers: Arc<Peers>,
    shared: Arc<SharedLayouts>,
    layouts: Arc<Layouts>,
    replicas: Replicas,
    volumes: Arc<VolumeSet>,
    /// A volume with fewer live bytes stays in its files.
    coded_bytes_min: u64,
    protected_move_ms: u64,
    searched: Mutex<protected::Searched>,
    running: Mutex<BTreeMap<Task, (Instant, LayoutWork)>>,
    failures: Mutex<BTreeMap<(Task, VolumeId), Failure>>,
    /// The new layouts that omit needles which are live here, each with the time of the first check that showed it.
    omitting: Mutex<BTreeMap<(VolumeId, LayoutId), Instant>>,
}

impl Conversions {
    pub(crate) fn start(
        replication: &Replication,
        replicas: &Replicas,
        volumes: &Arc<VolumeSet>,
        coded_bytes_min: u64,
        remote_delete_ms: u64,
        protected_move_ms: u64,
        workers: &Workers,
    ) -> Arc<Self> {
        let Replication { local, peers, layouts: shared, .. } = replication.clone();
        let (layouts, volumes, running, failures) =
            (Arc::clone(replicas.layouts()), Arc::clone(volumes), Mutex::default(), Mutex::default());
        let conversions = Arc::new(Self {
            local,
            peers,
            shared,
            layouts,
            replicas: replicas.clone(),
            volumes,
            coded_bytes_min,
            protected_move_ms,
            searched: Mutex::default(),
            running,
            failures,
            omitting: Mutex::default(),
        });
        let weak = Arc::downgrade(&conversions);
        let report = move || weak.upgrade().and_then(|it| serde_json::to_string(&(it.summary(), it.own_work())).ok());
        conversions.shared.serve_status(move || report().unwrap_or_default());
        workers.spawn(converter::Converter(Arc::clone(&conversions)));
        workers.spawn(segments::SegmentKeeper(Arc::clone(&conversions)));
        workers.spawn(remotes::RemoteKeeper::new(&conversions, remote_delete_ms));
        workers.spawn(files::FileKeeper(Arc::clone(&conversions)));
        conversions
    }

    /// The nodes with a replica or the mirror of a volume. The first decides about its conversions.
    fn holders(&self, volume: VolumeId) -> Vec<NodeId> {
        let control = &self.local.control;
        match control.volume(volume) {
            Some(record) => record.replicas().collect(),
            None => control
                .mirroring()
                .mirror_node(volume)
                .or_else(|| {
                    (self.peers.siblings().is_empty() && self.local.has_copy(volume)).then(|| self.local.node())
                })
                .into_iter()
                .collect(),
        }
    }

    fn may_try(&self, task: Task, volume: VolumeId) -> bool {
        self.failures.lock().get(&(task, volume)).is_none_or(|failure| failure.retry_at <= Instant::now())
    }

    /// Forgets the failures of `task` for the volumes that no longer need it.
    fn keep_failures(&self, task: Task, volumes: impl Iterator<Item = VolumeId>) {
        let volumes: BTreeSet<VolumeId> = volumes.collect();
        self.failures.lock().retain(|(other, volume), _| *other != task || volumes.contains(volume));
    }

    fn note(&self, task: Task, volume: VolumeId, outcome: Result<(), String>) {
        self.running.lock().remove(&task);
        let mut failures = self.failures.lock();
        let mut pauses = failures.remove(&(task, volume)).map_or(RETRY_PAUSES, |failure| failure.pauses);
        if let Err(reason) = outcome {
            tracing::warn!(%volume, ?task, reason, "work on a layout has failed; will retry");
            failures.insert((task, volume), Failure { reason, retry_at: Instant::now() + pauses.next_pause(), pauses });
        }
    }

    /// Lists a task as running until `note` is called. Returns the function that takes its progress.
    fn begin(&self, task: Task, volume: VolumeId, bytes_total: u64) -> impl Fn(u64) + Sync {
        let work = LayoutWork { volume: volume.get(), task: task.name(), bytes: 0, bytes_total, seconds: 0 };
        self.running.lock().insert(task, (Instant::now(), work));
        move |bytes| self.running.lock().get_mut(&task).into_iter().for_each(|(_, work)| work.bytes = bytes)
    }

    pub fn summary(&self) -> LayoutSummary {
        let (control, mut summary) = (&self.local.control, LayoutSummary::default());
        for record in control.all_layouts().values() {
            summary.coded_volumes += u64::from(record.coded().any(|(_, coding)| coding.remote.is_none()));
            summary.damaged_remote_segments += record.objects.damage.len() as u64;
            summary.converting_volumes += u64::from(!record.is_settled());
            for (placed, coding) in record.coded() {
                for place in &placed.places {
                    summary.segments += 1;
                    summary.segment_bytes += coding.segments[usize::from(place.index)].length;
                    summary.missing_segments += u64::from(!place.holders().any(|node| control.is_live(node)));
                }
            }
        }
        summary
    }

    /// This node's part of the listing, without its name.
    pub fn own_work(&self) -> NodeLayouts {
        let survey = self.survey();
        let mut waiting = BTreeMap::<VolumeId, u64>::new();
        for (volume, bytes) in [survey.waiting(), self.segment_work().waiting(), self.waiting_files()].concat() {
            *waiting.entry(volume).or_default() += bytes;
        }
        let running = self
            .running
            .lock()
            .values()
            .map(|(began, work)| LayoutWork { seconds: began.elapsed().as_secs(), ..work.clone() })
            .collect();
        let failure = |((task, volume), it): (&(Task, VolumeId), &Failure)| {
            format!("{} volume {volume}: {}", task.name(), it.reason)
        };
        NodeLayouts {
            node: String::new(),
            running,
            waiting: waiting.len() as u64,
            waiting_bytes: waiting.values().sum(),
            held: survey.held,
            failures: self.failures.lock().iter().take(FAILURES_LISTED_MAX).map(failure).collect(),
            crowded_volumes: self.crowded_volumes(),
            classes: self.class_bytes(),
            volumes: self.class_volumes(),
        }
    }

    fn crowded_volumes(&self) -> u64 {
        let counts = |(volume, id): &(VolumeId, LayoutId)| {
            let record = self.local.control.layouts(*volume);
            let is_own = |place: &&SegmentPlace| place.node == self.local.node();
            let placed = record.iter().flat_map(|record| record.coded()).find(|(it, _)| it.layout.id == *id);
            // A code across datacenters promises nothing about the disks of a single node.
            (!id.is_shared() || !self.peers.siblings().is_empty())
                && placed.is_some_and(|(placed, _)| placed.places.iter().filter(is_own).count() > 1)
        };
        self.volumes.segment_files().crowded_layouts().into_iter().filter(counts).count() as u64
    }

    fn class_bytes(&self) -> BTreeMap<String, ClassBytes> {
        let (control, mut sums) = (&self.local.control, BTreeMap::<Option<ClassId>, ClassBytes>::new());
        let registry = control.registry();
        let is_primary = |volume: VolumeId| {
            let found = registry.volumes().binary_search_by_key(&volume, |record| record.id);
            found.is_ok_and(|at| registry.volumes()[at].primary == control.node())
        };
        for file in self.volumes.states() {
            let sum = sums.entry(file.header.code.class()).or_default();
            sum.data_bytes += if is_primary(file.header.volume) { file.bytes } else { 0 };
            sum.stored_bytes +=
                file.space.stored_bytes().saturating_sub(VOLUME_HEADER_SIZE * (1 + u64::from(file.space.has_twin)));
        }
        for segment in self.volumes.segment_files().segments() {
            let record = control.layouts(segment.name.volume);
            let class = record.as_ref().and_then(|record| record.coded().next()?.1.code.class());
            sums.entry(class).or_default().stored_bytes += segment.occupied_bytes;
        }
        sums.into_iter().map(|(class, sum)| (self.class_name(class), sum)).collect()
    }

    /// The replica code that a volume should have now, if this datacenter owns it.
    fn wanted_code(&self, volume: VolumeId) -> Option<meridian_types::ReplicaCode> {
        self.local.control.volume(volume).map(|record| self.local.control.wanted_code(&record))
    }

    fn class_volumes(&self) -> Vec<ClassVolumes> {
        let mut sums = BTreeMap::<_, (u64, u64)>::new();
        for file in self.volumes.states().into_iter().filter(|file| file.bytes > 0 && !file.mirror) {
            if let Some(record) =
                self.local.control.volume(file.header.volume).filter(|it| it.primary == self.local.node())
            {
                let copies = (self.local.control.wanted_code(&record).local_copies() + record.mirrors.len()) as u64;
                let sum = sums.entry((record.code.class(), self.layouts.remote_of(record.id), copies)).or_default();
                *sum = (sum.0 + 1, sum.1 + file.bytes);
            }
        }
        let listed = |((class, remote, copies), (count, bytes))| ClassVolumes {
            class: self.class_name(class),
            remote,
            copies,
            count,
            bytes,
        };
        sums.into_iter().map(listed).collect()
    }

    fn class_name(&self, class: Option<ClassId>) -> String {
        let classes = self.local.meta.classes().unwrap_or_default();
        let name = |id: ClassId| {
            classes.0.iter().find(|row| row.id() == Some(id)).map_or_else(|| id.0.to_string(), |row| row.name.clone())
        };
        class.map_or_else(|| STANDARD_CLASS.to_owned(), name)
    }

    /// Like `listing`, for this datacenter alone. Nodes that do not respond are left out.
    pub async fn listing_here(&self) -> DatacenterLayouts {
        let mut listing = LayoutListing::default();
        add_reports(&mut listing, self.local.config.datacenter_name.to_string(), self.shared.reports_here().await);
        let here = listing.datacenters.remove(0);
        DatacenterLayouts {
            summary: LayoutSummary { crowded_volumes: here.summary.crowded_volumes, ..self.summary() },
            ..here
        }
    }

    /// What the nodes of all datacenters do, and what is left.
    pub async fn listing(&self) -> LayoutListing {
        let mut listing = LayoutListing { tiers: tier_status(&self.local), ..LayoutListing::default() };
        for (datacenter, reports) in self.shared.reports().await {
            match reports {
                Ok(reports) => add_reports(&mut listing, datacenter, reports),
                Err(reason) => _ = listing.silent.insert(datacenter, reason),
            }
        }
        listing
    }

    /// Makes all datacenters free the deleted bytes of coded volumes, and convert what their classes ask for
    /// without waiting for open volumes to fill. Those that can't be asked are listed as silent.
    pub async fn compact(&self) -> LayoutListing {
        let failed = self.shared.request_compaction().await;
        let mut listing = self.listing().await;
        listing.silent.extend(failed);
        listing
    }
}

fn add_reports(listing: &mut LayoutListing, datacenter: String, reports: NodeReports) {
    let mut added = DatacenterLayouts { datacenter, ..DatacenterLayouts::default() };
    for (node, report) in reports {
        match report.and_then(|text| serde_json::from_str(&text).map_err(|error| error.to_string())) {
            Ok((summary, work)) => {
                added.summary = summary;
                added.nodes.push(NodeLayouts { node, ..work });
            }
            Err(reason) => _ = listing.silent.insert(node, reason),
        }
    }
    added.summary.crowded_volumes = added.nodes.iter().map(|node| node.crowded_volumes).sum();
    listing.datacenters.push(added);
}

impl Task {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}
