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

use crate::config::{PeerDatacenter, PeerNode};
use crate::lanes::Lanes;
use crate::local::Local;
use crate::peers::Peers;

/// How often the datacenter rows of the catalog are read.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn start(local: &Arc<Local>, peers: &Arc<Peers>, lanes: &Arc<Lanes>, workers: &Workers) {
    let (local, peers, lanes) = (Arc::clone(local), Arc::clone(peers), Arc::clone(lanes));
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
