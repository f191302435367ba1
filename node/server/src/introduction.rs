//! What a running node tells one that may have lost its disk (`one-store`). `node.toml` names only the nodes that
//! existed when it was written, so such a node may know none of the present ones.
//!
//! ```text
//! data/known-cluster: record(KnownCluster, 1): the rows of the datacenters, the cluster maps of the other ones
//! ```
//!
//! The file lets a node whose rebuild is interrupted find its peers again. Its rows and maps merge with later ones, so
//! it needs no update.

use std::path::Path;

use anyhow::{Context, Result};
use meridian_control::DatacenterMap;
use meridian_index::DatacenterRow;
use meridian_types::{ClusterId, DatacenterId, NodeId, RecordKind, Timestamp, decode_record, encode_record};
use meridian_wire::introduction::IntroduceRequest;
use meridian_wire::{Peer, fields};

use crate::data_files::{self, Mirrors};

pub(crate) const KNOWN_CLUSTER: &str = "known-cluster";

#[derive(Debug, Clone)]
pub struct Introduction {
    pub from: Peer,
    pub cluster: ClusterId,
    pub cluster_name: String,
    pub partitions: u16,
    pub account: String,
    pub uses_tls: bool,
    pub known: KnownCluster,
    pub remembers_boot: bool,
    pub remembered_session: Vec<u8>,
    pub applied_through: Timestamp,
}

impl Introduction {
    pub(crate) fn decode(request: IntroduceRequest) -> Result<Self> {
        let caller = fields::required("caller", request.caller)?;
        let datacenter = fields::datacenter("caller.datacenter", caller.datacenter)?;
        Ok(Self {
            from: Peer { datacenter, node: NodeId(caller.node) },
            cluster: fields::cluster("caller.cluster", &caller.cluster)?,
            cluster_name: request.cluster_name,
            partitions: request.partitions.try_into().context("partitions")?,
            account: request.account,
            uses_tls: request.uses_tls,
            known: KnownCluster::decode(&request.datacenters, &request.cluster_maps)?,
            remembers_boot: request.remembers_boot,
            remembered_session: request.remembered_session.to_vec(),
            applied_through: Timestamp::from_raw(request.applied_through),
        })
    }
}

/// The datacenters and nodes that another node knows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KnownCluster {
    pub rows: Vec<DatacenterRow>,
    pub maps: Vec<DatacenterMap>,
}

impl KnownCluster {
    fn decode(rows: &[impl AsRef<[u8]>], maps: &[impl AsRef<[u8]>]) -> Result<Self> {
        Ok(Self {
            rows: rows.iter().map(|row| DatacenterRow::decode(row.as_ref())).collect::<Result<_, _>>()?,
            maps: maps.iter().map(|map| DatacenterMap::decode(map.as_ref())).collect::<Result<_, _>>()?,
        })
    }

    /// The map of `own` is left out, because a node takes one on its disk for a map that its datacenter has committed.
    fn encode(&self, own: DatacenterId) -> Vec<u8> {
        let rows: Vec<Vec<u8>> = self.rows.iter().map(DatacenterRow::encode).collect();
        let others = self.maps.iter().filter(|map| map.datacenter != own);
        let maps: Vec<Vec<u8>> = others.map(DatacenterMap::encode).collect();
        encode_record(RecordKind::KnownCluster, &(rows, maps))
    }

    pub(crate) fn store(&self, mirrors: &Mirrors, data: &Path, own: DatacenterId) -> Result<()> {
        mirrors.write(&data.join(KNOWN_CLUSTER), &self.encode(own))
    }

    /// Empty if the file is missing or damaged.
    pub(crate) fn load(data: &Path) -> Self {
        let Ok(bytes) = data_files::read(&data.join(KNOWN_CLUSTER)) else { return Self::default() };
        let lists = decode_record::<(Vec<Vec<u8>>, Vec<Vec<u8>>)>(RecordKind::KnownCluster, &bytes);
        let known = lists.map_err(anyhow::Error::from).and_then(|(rows, maps)| Self::decode(&rows, &maps));
        known.unwrap_or_else(|error| {
            tracing::warn!(%error, "the file {KNOWN_CLUSTER} can't be read, and is ignored");
            Self::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use meridian_topology::{GroupPlan, Member};

    use super::*;

    #[test]
    fn the_file_has_the_maps_of_the_other_datacenters_and_is_ignored_if_damaged() {
        let own = DatacenterId::new(1).unwrap();
        assert_eq!(KnownCluster::default().encode(own)[..4], [210, 1, 0, 0]);
        let groups = GroupPlan::first(&[Member { node: NodeId(1), rack: "r".to_owned() }], 1, 1);
        let map = |id| DatacenterMap {
            datacenter: DatacenterId::new(id).unwrap(),
            version: 1,
            nodes: Vec::new(),
            groups: groups.clone(),
        };
        let data = tempfile::tempdir().unwrap();
        KnownCluster { rows: Vec::new(), maps: vec![map(1), map(2)] }
            .store(&Mirrors::default(), data.path(), own)
            .unwrap();
        assert_eq!(KnownCluster::load(data.path()).maps, [map(2)]);
        std::fs::write(data.path().join(KNOWN_CLUSTER), [210, 1, 0, 0, 0, 0, 0, 0]).unwrap();
        assert_eq!(KnownCluster::load(data.path()), KnownCluster::default());
    }
}
