//! Tells `node/data/replicas` which nodes store the replicas of a volume. This information comes from the registry.
//!
//! Invariants: results come from this node's own copy of the registry; after `Control` is dropped, lookups find
//! nothing.

use std::sync::{Arc, Weak};

use meridian_boxed::boxed;
use meridian_replicas::{FileHolders, NodeAddress, Placement, ReplicaDirectory, Stage};
use meridian_types::{DatacenterName, LayoutRecord, NodeId, VolumeId};
use meridian_wire::tls::server_name;

use super::Writable;
use crate::state::records::{VolumeRecord, VolumeState};

/// Serves lookups from the in-memory registry of this datacenter.
pub(crate) struct Directory {
    /// Weak, because `Writable` owns the replicas that own this directory.
    pub(crate) writable: Weak<Writable>,
    pub(crate) datacenter: DatacenterName,
}

pub(crate) fn placement(record: &VolumeRecord) -> Placement {
    let stage = match (record.state, record.sealed_length) {
        (VolumeState::Creating, _) => Stage::Creating,
        (VolumeState::Open, _) => Stage::Open,
        (VolumeState::Sealed, Some(length)) => Stage::Sealed { length },
        (VolumeState::Sealing | VolumeState::Sealed, _) => Stage::Sealing,
        (VolumeState::Dropped, _) => Stage::Dropped,
    };
    Placement {
        volume: record.id,
        code: record.code,
        generation: record.generation,
        epoch: record.epoch,
        stage,
        primary: record.primary,
        secondaries: record.secondaries.clone(),
    }
}

#[boxed]
impl ReplicaDirectory for Directory {
    fn volume(&self, volume: VolumeId) -> Option<Placement> {
        let writable = self.writable.upgrade()?;
        let registry = writable.proposing.registry();
        let merged = || registry.record(volume, writable.proposing.node()).as_ref().map(placement);
        registry.volume(volume).map(placement).or_else(merged)
    }

    async fn file_holders(&self, volume: VolumeId) -> Result<FileHolders, String> {
        let writable = self.writable.upgrade().ok_or("the node is stopping")?;
        let registry = writable.proposing.current_registry().await.map_err(|error| error.to_string())?;
        let replicas = registry.volume(volume).into_iter().flat_map(VolumeRecord::replicas);
        let replaced = registry.replaced_files.iter().filter(|file| file.volume == volume);
        Ok(FileHolders {
            current: replicas.chain(registry.copies.get(&volume).map(|copy| copy.to)).collect(),
            former: replaced.map(|file| file.node).collect(),
        })
    }

    fn volumes_on(&self, node: NodeId) -> Vec<Placement> {
        let Some(writable) = self.writable.upgrade() else { return Vec::new() };
        let registry = writable.proposing.registry();
        let here = registry.volumes.iter().filter(|record| record.replicas().any(|replica| replica == node));
        here.map(placement).collect()
    }

    fn node(&self, node: NodeId) -> Option<NodeAddress> {
        let registry = self.writable.upgrade()?.proposing.registry();
        let record = registry.nodes.iter().find(|record| record.id == node)?;
        let server_name = server_name(&record.info.name, &self.datacenter);
        Some(NodeAddress { bulk: record.info.bulk.clone(), server_name })
    }

    fn layouts(&self, volume: VolumeId) -> Option<Arc<LayoutRecord>> {
        self.writable.upgrade()?.proposing.registry().layouts.get(&volume).cloned()
    }

    async fn catch_up(&self) -> Result<(), String> {
        let writable = self.writable.upgrade().ok_or("the node is stopping")?;
        writable.proposing.current_registry().await.map(drop).map_err(|error| error.to_string())
    }

    fn file_nodes(&self, volume: VolumeId) -> Vec<NodeId> {
        let Some(registry) = self.writable.upgrade().map(|it| it.proposing.registry()) else { return Vec::new() };
        let replicas = registry.volume(volume).into_iter().flat_map(VolumeRecord::replicas);
        replicas.chain(registry.mirrors.get(&volume).copied()).collect()
    }

    fn is_lost(&self, node: NodeId) -> bool {
        self.writable.upgrade().is_some_and(|writable| writable.proposing.registry().lost_nodes.contains(&node))
    }

    fn is_only_holder(&self, volume: VolumeId) -> bool {
        let Some(writable) = self.writable.upgrade() else { return false };
        let (registry, own) = (writable.proposing.registry(), writable.proposing.node());
        let is_gone = |node| node == own || registry.lost_nodes.contains(&node);
        registry.volume(volume).is_some_and(|record| record.mirrors.is_empty() && record.replicas().all(is_gone))
    }

    fn is_live(&self, node: NodeId) -> bool {
        self.writable.upgrade().is_none_or(|writable| writable.placement.is_live(node))
    }

    fn can_do_without(&self, placement: &Placement, node: NodeId) -> bool {
        self.writable.upgrade().is_some_and(|writable| {
            let registry = writable.proposing.registry();
            let record = registry.volume(placement.volume);
            record.is_some_and(|record| writable.placement.can_do_without(&registry, record.write_code(), node))
        })
    }

    async fn report_failed(&self, volume: VolumeId, reason: &str) {
        tracing::warn!(%volume, reason, "a volume is taken out of use");
        if let Some(writable) = self.writable.upgrade() {
            writable.report_failed(volume);
        }
    }
}
