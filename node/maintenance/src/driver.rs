//! Creates the parts of maintenance, connects them to replication, and starts their workers.

use std::path::PathBuf;
use std::sync::Arc;

use meridian_admin_api::ReclaimListing;
use meridian_replicas::Replicas;
use meridian_replication::{MaintenanceReport, Progress, Replication, ReplicationService};
use meridian_store::Store;
use meridian_volume::{FileChecks, NeedleLists, VolumeSet};
use meridian_workers::Workers;

use crate::comparison::{CompareConfig, ComparisonService, ComparisonState, ComparisonWorker, Comparisons};
use crate::disks::Disks;
use crate::disks::takeover::Takeover;
use crate::health::{HealthLog, Surveys};
use crate::layouts::Conversions;
use crate::needle_objects::NeedleObjects;
use crate::reclaim::{Reclaim, ReclaimFigures};
use crate::repair::Repair;
use crate::scrub::{Scrub, ScrubWorker, VerifyConfig};
use crate::unused_needles::UnusedNeedles;

/// The running parts of maintenance; clones share them.
#[derive(Clone)]
pub struct Maintenance {
    pub reclaim: Arc<ReclaimFigures>,
    pub scrub: Arc<Scrub>,
    pub comparisons: Arc<Comparisons>,
    pub repair: Arc<Repair>,
    pub disks: Arc<Disks>,
    pub conversions: Arc<Conversions>,
    pub health: Arc<HealthLog>,
    pub surveys: Arc<Surveys>,
    pub sweep: Arc<UnusedNeedles>,
}

/// The settings of the periodic work.
#[derive(Debug, Clone)]
pub struct MaintenanceConfig {
    pub verification: VerifyConfig,
    pub comparison: CompareConfig,
    /// The file that records how far the volumes were searched for failed writes.
    pub sweep_marks: PathBuf,
    /// The directory with the output of `smartctl --json`.
    pub smart_reports: PathBuf,
    /// The node has just joined without declared disks, so `disk add` may give it those of a lost node.
    pub expects_disks: bool,
    /// A volume with fewer live bytes gets no erasure code.
    pub coded_bytes_min: u64,
    /// How long an unused object stays in a tier (remote-deletes-wait).
    pub remote_delete_ms: u64,
    /// How long a new tier gets no protected bytes (`protected-bytes-wait`).
    pub protected_move_ms: u64,
}

impl Maintenance {
    /// Starts the workers, which run until `workers` stops, and lets the two services serve the other nodes.
    pub fn start(
        config: MaintenanceConfig,
        replication: &Replication,
        replicas: &Replicas,
        (volumes, store): (&Arc<VolumeSet>, &Store),
        (replication_service, comparison_service): (&ReplicationService, &ComparisonService),
        workers: &Workers,
    ) -> Self {
        let Replication { local, peers, reporter, nodes, inspection, .. } = replication;
        let (needles, checks) = (NeedleLists::of(volumes), FileChecks::of(volumes));
        let (reclaim, compared) = (Arc::new(ReclaimFigures::default()), Arc::new(ComparisonState::default()));
        let objects = NeedleObjects::new(local);
        let scrub = Scrub::new(local, peers, &objects, checks.clone());
        let comparisons = Comparisons::new(
            replication,
            objects,
            replicas.layouts().clone(),
            needles.clone(),
            checks,
            Arc::clone(&compared),
        );
        let surveys = Arc::new(Surveys { local: Arc::clone(local), reporter: Arc::clone(reporter) });
        let repair = Repair::new(local, peers, reporter, nodes, &scrub, &surveys);
        add_to_reports(replication, Arc::clone(&reclaim), compared);
        comparison_service.set(&comparisons, inspection);
        let responder = Arc::clone(&scrub);
        replication_service.serve_verification(move |request| responder.respond(request));

        Reclaim::start(replication, (replicas.clone(), store.clone()), Arc::clone(&reclaim), workers);
        let (parts, figures) = ((replicas.clone(), needles), Arc::clone(&reclaim));
        let sweep = UnusedNeedles::start(replication, parts, figures, config.sweep_marks, workers);
        let responder = Arc::clone(&sweep);
        replication_service.serve_sweep(move |request| responder.respond(request));
        workers.spawn(ScrubWorker::new(&scrub, replicas.clone(), config.verification));
        workers.spawn(ComparisonWorker::new(&comparisons, config.comparison));
        let disks = Disks::start(replication, volumes, config.smart_reports, workers);
        let responder = Arc::clone(&disks);
        replication_service
            .serve_disks(move |change, is_whole| Box::pin(Arc::clone(&responder).respond(change, is_whole)));
        workers.spawn(crate::bucket_codes::BucketCodes::new(local));
        Takeover::start(replication, replicas, config.expects_disks, workers);
        workers.spawn(crate::lost_volumes::LostVolumes(Arc::clone(local)));
        let conversions = Conversions::start(
            replication,
            replicas,
            volumes,
            config.coded_bytes_min,
            config.remote_delete_ms,
            config.protected_move_ms,
            workers,
        );
        Self {
            reclaim,
            scrub,
            comparisons,
            repair,
            disks,
            conversions,
            sweep,
            health: Arc::new(HealthLog(Arc::clone(local))),
            surveys,
        }
    }
}

fn add_to_reports(replication: &Replication, reclaim: Arc<ReclaimFigures>, compared: Arc<ComparisonState>) {
    let Replication { local, peers, progress: Progress { stable, .. }, reporter, .. } = replication.clone();
    reporter.report_maintenance(move || {
        let ((rows, bytes), (compared_ms, differences)) = (reclaim.totals(), compared.totals());
        let reason = reclaim.reason(&local, &peers, &stable);
        MaintenanceReport { reclaim: ReclaimListing { rows, bytes, reason }, compared_ms, differences }
    });
}
