//! The two lanes, on which this node pulls from each source: the logs by gRPC (`metadata_lane`), and the bytes of
//! volumes by HTTP/1.1 (`blob_lane`). The deletes of volumes travel beside the bytes (`delete_sets`).

mod arrival_traces;
mod blob_lane;
mod delete_sets;
mod handed_over_mirrors;
mod inherited_mirrors;
mod late_writes;
mod lost_stubs;
mod metadata_lane;
mod mirror_fetch;
mod sealed_volumes;

pub(crate) use delete_sets::DeleteCounts;
pub use delete_sets::take_deletes;

use std::sync::Arc;

use meridian_coding::Layouts;
use meridian_control::RememberedBoot;
use meridian_volume::GrowingFiles;
use meridian_workers::Workers;
use tokio::sync::watch;

use crate::booting::PeerReports;
use crate::full_copy::FullCopy;
use crate::lanes::arrival_traces::ArrivalTraces;
use crate::local::Local;
use crate::peers::{Peers, Source};
use crate::progress::{Progress, VolumeChanges, Watermarks};

/// What the lanes of all sources share.
pub struct Lanes {
    local: Arc<Local>,
    peers: Arc<Peers>,
    watermarks: Arc<Watermarks>,
    changes: Arc<VolumeChanges>,
    full_copy: Arc<FullCopy>,
    layout: Arc<Layouts>,
    files: GrowingFiles,
    /// Set when a peer remembers a boot of this node that is later than the last boot recorded on this node's disk.
    went_back: watch::Sender<Option<RememberedBoot>>,
    /// See `first_report`.
    first_report: watch::Sender<Option<PeerReports>>,
    arrival_traces: ArrivalTraces,
}

impl Lanes {
    pub(crate) fn new(
        local: &Arc<Local>,
        peers: &Arc<Peers>,
        progress: &Progress,
        full_copy: &Arc<FullCopy>,
        layout: Arc<Layouts>,
        files: GrowingFiles,
    ) -> Arc<Self> {
        Arc::new(Self {
            local: Arc::clone(local),
            peers: Arc::clone(peers),
            watermarks: Arc::clone(&progress.watermarks),
            changes: Arc::clone(&progress.changes),
            full_copy: Arc::clone(full_copy),
            layout,
            files,
            went_back: watch::Sender::new(None),
            first_report: watch::Sender::new(None),
            arrival_traces: ArrivalTraces::default(),
        })
    }

    /// Starts the work that does not belong to one source.
    pub(crate) fn start(self: &Arc<Self>, workers: &Workers) {
        let lanes = Arc::clone(self);
        workers.now_and_every("announce deletes", delete_sets::ANNOUNCE_INTERVAL, move || {
            delete_sets::announce(&lanes);
            std::future::ready(Ok(()))
        });
        workers.run("deletes of siblings", |health| delete_sets::follow_siblings(Arc::clone(self), health));
        workers.run("deletes after a rebuild", |health| {
            delete_sets::follow_mirrors(Arc::clone(self), self.local.own(), health)
        });
        let lanes = Arc::clone(self);
        workers.every("handed-over mirrors", handed_over_mirrors::LOOK_INTERVAL, move || {
            Arc::clone(&lanes).complete_mirrors()
        });
        let lanes = Arc::clone(self);
        workers.every("lost stubs", lost_stubs::LOOK_INTERVAL, move || Arc::clone(&lanes).restore_stubs());
    }

    /// Starts pulling the logs, the bytes and the deletes of a source.
    pub(crate) fn pull_from(self: &Arc<Self>, source: &Arc<Source>, workers: &Workers) {
        let name = &source.peer.name;
        workers.run(format!("metadata lane from {name}"), |health| {
            metadata_lane::run(Arc::clone(self), Arc::clone(source), workers.clone(), health)
        });
        self.pull_bytes_from(source, workers);
        workers.run(format!("deletes of {name}"), |health| {
            delete_sets::follow_source(Arc::clone(self), Arc::clone(source), health)
        });
    }

    /// Starts the work that continues when a source is forgotten: the blob lane, and the deletes of other mirrors.
    pub(crate) fn pull_bytes_from(self: &Arc<Self>, source: &Arc<Source>, workers: &Workers) {
        workers.run(format!("blob lane from {}", source.peer.name), |health| {
            blob_lane::run(Arc::clone(self), Arc::clone(source), workers.clone(), health)
        });
        workers.run(format!("relayed deletes of {}", source.peer.name), |health| {
            delete_sets::follow_mirrors(Arc::clone(self), source.id(), health)
        });
    }

    /// Without `ReplicationConfig::is_confirmed`, waits until another datacenter responds. Returns what it remembers.
    pub async fn first_report(&self) -> PeerReports {
        let report = self.first_report.subscribe().wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        report.expect("the sender outlives this call")
    }

    /// Waits until a peer reports a boot of this node that is later than the last boot recorded on this node's disk.
    /// Such a report means that the disk was restored from an older copy. Returns the boot that the peer remembers.
    /// Never returns if no peer reports such a boot. After such a report no stamp is issued. When the node next starts,
    /// it has to close its volumes for appends and begin new logs (rollback-detected).
    pub async fn disk_went_back(&self) -> RememberedBoot {
        let mut change = self.went_back.subscribe();
        match change.wait_for(Option::is_some).await.map(|change| *change) {
            Ok(Some(remembered)) => remembered,
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }
}
