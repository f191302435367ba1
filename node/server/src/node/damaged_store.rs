//! Finds damaged tables in the node's metadata store, and repairs them (rule `damaged-tables-are-replaced`).
//!
//! A node that finds a damaged table reports that it is not ready, and starts again in place (module `restart`). Before
//! it opens the store, it builds a new one. It copies the groups that are readable from the old store, and the others
//! from the other nodes of its datacenter.
//!
//! Invariant: if the repair fails, the node runs on the damaged store and is not ready, so nothing readable is lost.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use meridian_gossip::{ChitchatMembership, Membership};
use meridian_raft::{SalvageSources, salvage_replica};
use meridian_store::{Column, GroupId, Salvage, SharedMemory, Store};
use meridian_types::{NodeId, PartitionId};
use meridian_wire::LinkTimings;
use meridian_wire::tls::server_name;
use meridian_workers::{Next, WorkError, Worker, Workers};
use tokio::runtime::Handle;

use crate::cluster_map::ClusterMap;
use crate::config::NodeConfig;
use crate::identity::METADATA;
use crate::links::DatacenterLinks;
use crate::node::replication::local_node;
use crate::node::storage::Storage;
use crate::secrets::NodeCertificate;

/// The gossip key of a node with a damaged store.
const KEY: &str = "metadata_damaged";
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// All rows are read after each start, and again after this time.
const VERIFY_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The rows are read in steps of this size, with a pause after each: at most 20 MiB/s.
const VERIFY_STEP_BYTES: usize = 1 << 20;
const VERIFY_PAUSE: Duration = Duration::from_millis(50);

/// Replaces the store if it is marked as damaged. Blocks.
///
/// # Errors
/// When a group can't be restored. The damaged store is then left as it is.
pub(super) fn repair(config: &NodeConfig, memory: &SharedMemory, runtime: &Handle) -> Result<()> {
    let Some(salvage) = Salvage::begin(&config.data.join(METADATA), memory)? else { return Ok(()) };
    tracing::warn!("the metadata store is damaged; building a new one");
    let name = server_name(&config.member.name, &config.datacenter.name);
    let certificate = NodeCertificate::load(&config.tls, &config.data, name).context("load the node's certificate")?;
    let links =
        Arc::new(DatacenterLinks::new(config.member.id, certificate.identity().clone(), LinkTimings::default()));
    let restore = |config: &NodeConfig, groups: &[GroupId]| -> Result<()> {
        runtime.block_on(async { links.set(&config.datacenter) })?;
        let nodes = config.datacenter.nodes.iter().map(|node| node.id).filter(|node| *node != config.member.id);
        let (local, channels) = (local_node(config), links.clone());
        let sources = SalvageSources { local, channels, nodes: nodes.collect(), runtime: runtime.clone() };
        for (done, group) in groups.iter().enumerate() {
            if let Some(node) = salvage_replica(&salvage, *group, &sources)? {
                let left = groups.len() - done - 1;
                tracing::warn!(%group, %node, left, "copied a damaged group from another node");
            }
        }
        Ok(())
    };
    // The control group comes first, because its cluster map names the nodes that were added after this one.
    restore(config, &[GroupId::CONTROL])?;
    let mut config = config.clone();
    ClusterMap::load(&config, salvage.store())?.apply_to(&mut config);
    let partitions = (0..config.partitions).map(PartitionId).chain([PartitionId::CATALOG]);
    restore(&config, &partitions.map(GroupId::partition).collect::<Vec<_>>())?;
    salvage.finish()?;
    tracing::warn!("the metadata store is repaired; check this node's disk");
    Ok(())
}

/// Reads all rows regularly, so that damage is found before a client needs the rows, and while other replicas are
/// intact.
pub(super) struct Verifier {
    store: Store,
    /// What is left of this pass, the next column last. Each column comes with the key at which it continues.
    left: Vec<(Column, Vec<u8>)>,
}

impl Verifier {
    pub fn new(store: Store) -> Self {
        Self { store, left: whole_pass() }
    }
}

fn whole_pass() -> Vec<(Column, Vec<u8>)> {
    vec![(Column::Log, Vec::new()), (Column::State, Vec::new())]
}

impl Worker for Verifier {
    fn name(&self) -> String {
        "verify metadata".to_owned()
    }

    /// After an error, the rest of the column is skipped.
    async fn step(&mut self) -> Result<Next, WorkError> {
        let Some((column, from)) = self.left.pop() else {
            self.left = whole_pass();
            return Ok(Next::After(VERIFY_INTERVAL));
        };
        let store = self.store.clone();
        let next = meridian_env::spawn_blocking(move || store.verify(column, &from, VERIFY_STEP_BYTES)).await??;
        self.left.extend(next.map(|from| (column, from)));
        Ok(Next::After(VERIFY_PAUSE))
    }
}

/// Starts the worker that notifies the other nodes as soon as the store is damaged, so that their status shows it too.
pub(super) fn announce(workers: &Workers, gossip: &Arc<ChitchatMembership>, storage: &Storage) {
    let (gossip, storage) = (Arc::clone(gossip), storage.clone());
    workers.now_and_every("announce damaged metadata", ANNOUNCE_INTERVAL, move || {
        let announced = storage.damage().map_or(Ok(()), |_| gossip.set(KEY, "yes"));
        std::future::ready(announced.map_err(Into::into))
    });
}

/// Whether a node has announced that its store is damaged.
pub(super) fn is_announced(gossip: &ChitchatMembership, node: NodeId) -> bool {
    gossip.read_member(node, |member| member.values.get(KEY).map(drop)).is_some()
}
