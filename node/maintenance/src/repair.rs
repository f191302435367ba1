//! Lets an operator watch and pause repair, which recreates lost copies of volumes. The listing shows the copies in
//! progress, the missing data, and the estimated remaining time.
//!
//! Invariants: the progress of a copy is the length that its target node reports; the remaining time is estimated only
//! after some bytes have been copied.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_admin_api::{CopyProgress, RepairListing};
use meridian_control::{NodeRecord, NodeState, VolumeRecord, VolumeState};
use meridian_replication::{Local, Nodes, Peers, ReplicationError, Reporter, reclaim_listing};
use meridian_topology::Missing;
use meridian_types::NodeId;
use meridian_volume::VOLUME_HEADER_SIZE;

use crate::health::Surveys;
use crate::scrub::Scrub;

/// Lists and pauses repair.
pub struct Repair {
    local: Arc<Local>,
    peers: Arc<Peers>,
    reporter: Arc<Reporter>,
    nodes: Arc<Nodes>,
    scrub: Arc<Scrub>,
    surveys: Arc<Surveys>,
}

impl Repair {
    pub(crate) fn new(
        local: &Arc<Local>,
        peers: &Arc<Peers>,
        reporter: &Arc<Reporter>,
        nodes: &Arc<Nodes>,
        scrub: &Arc<Scrub>,
        surveys: &Arc<Surveys>,
    ) -> Arc<Self> {
        Arc::new(Self {
            local: Arc::clone(local),
            peers: Arc::clone(peers),
            reporter: Arc::clone(reporter),
            nodes: Arc::clone(nodes),
            scrub: Arc::clone(scrub),
            surveys: Arc::clone(surveys),
        })
    }

    pub async fn listing(&self) -> RepairListing {
        let shortages = async { self.surveys.shortages(&self.reporter.own_files().await).await };
        let (report, verification, mut short) =
            tokio::join!(self.reporter.own_report(), self.scrub.verification(), Box::pin(shortages));
        short.retain(|it| matches!(it.missing, Missing::Replica | Missing::FurtherCopy));
        let reclaim = reclaim_listing(&report);
        let (control, view) = (&self.local.control, self.local.control.repairs().repair());
        let nodes: BTreeMap<NodeId, NodeRecord> = control.nodes().into_iter().map(|node| (node.id, node)).collect();
        let name = |id: &NodeId| nodes.get(id).map_or_else(|| id.to_string(), |node| node.info.name.to_string());
        let now_ms = self.local.clock.wall().unix_ms();
        let missing_bytes = short.iter().map(|it| it.bytes * it.without.len().max(1) as u64).sum();
        let copies: Vec<CopyProgress> = view
            .copies
            .iter()
            .map(|copy| CopyProgress {
                volume: copy.volume.get(),
                to: name(&copy.to),
                replaces: name(&copy.replaces),
                bytes: self.peers.length_at(copy.to, copy.volume).unwrap_or(0),
                bytes_total: control.volume(copy.volume).as_ref().map_or(0, size),
                seconds: now_ms.saturating_sub(copy.began.unix_ms()) / 1000,
            })
            .collect();
        let bytes_per_second: u64 = copies.iter().map(|copy| copy.bytes / copy.seconds.max(1)).sum();
        let done: u64 = copies.iter().map(|copy| copy.bytes).sum();
        let left = |missing: u64| missing.saturating_sub(done).checked_div(bytes_per_second);
        let leaving = control.map().into_iter().flat_map(|map| map.nodes);
        let leaving = leaving.filter(|node| node.state == NodeState::Leaving);
        let leaving = leaving.map(|node| self.nodes.content(node.id, node.addresses.info.name.to_string())).collect();
        let elsewhere = self.peers.reachable_mirrors();
        let lacks_mirror = |record: &&VolumeRecord| {
            let length = record.sealed_length.filter(|_| record.state == VolumeState::Sealed);
            let is_shared =
                control.layouts(record.id).is_some_and(|it| it.coded().any(|(it, _)| it.layout.id.is_shared()));
            !is_shared
                && length.is_some_and(|length| elsewhere.complete_copies(record.id, length) < record.mirrors.len())
        };
        RepairListing {
            leaving,
            mirrors_missing: control.mirroring().mirrors().values().filter(|node| !control.is_live(**node)).count()
                as u64,
            volumes_short_of_mirrors: control.volumes().iter().filter(lacks_mirror).count() as u64,
            datacenter: self.local.config.datacenter_name.to_string(),
            paused: view.paused,
            short_volumes: short.len() as u64,
            missing_bytes,
            mirrors_whole: view.mirrors_whole as u64,
            mirrors_fetched: view.mirrors_fetched_again as u64,
            deleted_bytes: self.deleted_bytes(),
            freed_bytes: control.repairs().space().freed_bytes,
            bytes_per_second,
            seconds_left: left(missing_bytes),
            reclaim,
            verification,
            copies,
        }
    }

    /// Deleted data that still occupies a disk of this datacenter, as far as its nodes have reported.
    fn deleted_bytes(&self) -> u64 {
        let own = self.local.volumes.states();
        let own = own.iter().map(|state| (state.space.live_bytes, state.space.occupied_bytes));
        let others = self.peers.siblings().iter().flat_map(|sibling| sibling.volumes());
        let others = others.map(|state| (state.live_bytes, state.occupied_bytes));
        own.chain(others).map(|(live, occupied)| occupied.saturating_sub(live + VOLUME_HEADER_SIZE)).sum()
    }

    /// Pauses repair or resumes it.
    ///
    /// # Errors
    /// The reason why the control group did not commit the change.
    pub async fn pause_repair(&self, paused: bool) -> Result<RepairListing, ReplicationError> {
        self.local.control.repairs().pause_repair(paused).await?;
        // Report the requested value of `paused`, because this node may not have applied the change yet.
        Ok(RepairListing { paused, ..self.listing().await })
    }
}

/// The size of a sealed volume, in bytes. Returns 0 for an open volume, because repair copies a volume only after
/// sealing it.
fn size(volume: &VolumeRecord) -> u64 {
    volume.sealed_length.unwrap_or(0)
}
