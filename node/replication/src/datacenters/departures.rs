//! Reacts to the states of datacenters in the catalog. It does not change them: `forgetting` and `leaving` do that, at
//! an operator's request.
//!
//! The data of a lost datacenter is still fetched from other survivors. The survivors keep their mirrors of a forgotten
//! datacenter's volumes, and fetch missing bytes from each other.

use std::sync::Arc;
use std::time::Duration;

use meridian_env::Backoff;
use meridian_index::{DatacenterRow, DatacenterState, queries};
use meridian_types::PartitionId;
use meridian_workers::{Next, WorkError, Worker, Workers};
use tokio::time::Instant;

use crate::config::{PeerDatacenter, PeerNode};
use crate::lanes::Lanes;
use crate::local::Local;
use crate::peers::{Peers, Source};

/// How often the datacenter rows of the catalog are read.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the leader of the control group checks whether the mirrors of volumes must be assigned to other
/// datacenters than before.
const MIRRORS_INTERVAL: Duration = Duration::from_secs(10);
/// How often the volumes of forgotten datacenters are checked. The interval is longer, because the check queries all
/// survivors.
const ADOPTED_INTERVAL: Duration = Duration::from_secs(30);

pub(super) fn start(local: &Arc<Local>, peers: &Arc<Peers>, lanes: &Arc<Lanes>, workers: &Workers) {
    let (local, peers, lanes) = (Arc::clone(local), Arc::clone(peers), Arc::clone(lanes));
    workers.spawn(MirrorRenewal { local: Arc::clone(&local), peers: Arc::clone(&peers), adopted_at: Instant::now() });
    workers.spawn(CatalogWatch { local, peers, lanes, workers: workers.clone(), seen: None });
}

/// Watches the datacenter rows of the catalog and reacts to their changes.
struct CatalogWatch {
    local: Arc<Local>,
    peers: Arc<Peers>,
    lanes: Arc<Lanes>,
    workers: Workers,
    /// The catalog's applied raft index when the rows were last read.
    seen: Option<u64>,
}

impl Worker for CatalogWatch {
    fn name(&self) -> String {
        "states of datacenters".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let applied = self.local.meta.applied(PartitionId::CATALOG).ok();
        if applied.is_some() && applied != self.seen {
            let rows = queries::datacenters(&self.local.meta.local_view(PartitionId::CATALOG)?)?;
            rows.iter().for_each(|row| self.take(row));
            self.seen = applied;
        }
        Ok(Next::After(LOOK_INTERVAL))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(LOOK_INTERVAL, LOOK_INTERVAL)
    }
}

impl CatalogWatch {
    fn take(&self, row: &DatacenterRow) {
        if row.id == self.local.own() {
            return self.peers.follow_own_state(row.state);
        }
        match row.state {
            DatacenterState::Lost => {
                if let Some(source) = self.peers.sources().get(row.id) {
                    self.peers.departures().give_up(&source);
                }
            }
            DatacenterState::Forgotten => self.adopt(row),
            DatacenterState::Joining | DatacenterState::Member | DatacenterState::Leaving => {}
        }
    }

    /// Starts a blob lane for a forgotten datacenter. The lane fetches the missing bytes of the local mirrors from
    /// other survivors. The lane keeps running, because mirrors may be lost later.
    fn adopt(&self, row: &DatacenterRow) {
        if self.peers.adopted().contains(row.id) {
            return;
        }
        let node = |node: &meridian_index::DatacenterNode| PeerNode {
            node: node.id,
            name: node.name.clone(),
            rack: node.rack.clone(),
            grpc: node.grpc.clone(),
            bulk: node.bulk.clone(),
        };
        let peer = PeerDatacenter { id: row.id, name: row.name.clone(), nodes: row.nodes.iter().map(node).collect() };
        if peer.nodes.is_empty() {
            return tracing::warn!(datacenter = %row.name, "a forgotten datacenter has no nodes in its row");
        }
        match self.peers.adopt_source(&peer, &self.workers) {
            Ok((source, workers)) => self.lanes.pull_bytes_from(&source, &workers),
            Err(error) => {
                tracing::error!(datacenter = %row.name, %error, "can't follow a forgotten datacenter's mirrors")
            }
        }
    }
}

/// Checks periodically whether the mirrors of volumes must be assigned to other datacenters than before. The check
/// covers the volumes of this datacenter and the volumes of forgotten datacenters.
struct MirrorRenewal {
    local: Arc<Local>,
    peers: Arc<Peers>,
    adopted_at: Instant,
}

impl Worker for MirrorRenewal {
    fn name(&self) -> String {
        "assignment of mirrors".to_owned()
    }

    fn first_pause(&self) -> Option<Duration> {
        Some(MIRRORS_INTERVAL)
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let is_leader = self.local.control.leader().is_some_and(|(leader, _)| leader == self.local.node());
        if !is_leader {
            return Ok(Next::After(MIRRORS_INTERVAL));
        }
        let renewed = self.local.control.renew_mirror_sets(|volume| self.peers.has_replica(volume)).await;
        if let Ok(count @ 1..) = renewed {
            tracing::info!(count, "volumes get other mirrors, because the datacenters have changed");
        }
        if self.adopted_at.elapsed() >= ADOPTED_INTERVAL || !self.peers.leaving_datacenters().is_empty() {
            self.adopted_at = Instant::now();
            for forgotten in self.peers.adopted().all() {
                self.adopt_further(&forgotten).await;
            }
        }
        renewed?;
        Ok(Next::After(MIRRORS_INTERVAL))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(MIRRORS_INTERVAL, MIRRORS_INTERVAL)
    }
}

impl MirrorRenewal {
    /// Adds a second mirror for a forgotten datacenter's volumes that have only one mirror. This datacenter mirrors
    /// only the volumes that `Survivors::further_mirrors` assigns to it.
    async fn adopt_further(&self, forgotten: &Source) {
        let (survivors, _) = self.peers.survivors_of(forgotten.id()).await;
        let (classes, leaving) = (self.local.meta.classes().unwrap_or_default(), self.peers.leaving_datacenters());
        let volumes = survivors.further_mirrors(self.local.own(), &leaving, &|code, id| classes.allows(code, id));
        if volumes.is_empty() {
            return;
        }
        self.peers.departures().adopt(&volumes);
        if !self.peers.siblings().is_empty()
            && let Err(error) = self.local.control.assign_mirrors(&volumes).await
        {
            return tracing::debug!(%error, "can't assign mirrors for a forgotten datacenter; will retry");
        }
        let (count, datacenter) = (volumes.len(), forgotten.peer.name.to_string());
        tracing::info!(count, datacenter, "volumes of a forgotten datacenter get a second mirror, here");
    }
}
