//! Reports the locations of volumes to clients: which nodes store a volume, and how much data this node's copy
//! contains.

use meridian_boxed::boxed;
use meridian_control::VolumeState;
use meridian_index::queries;
use meridian_types::{DatacenterId, NodeId, PartitionId, ReplicaCode, VolumeId};

use super::Blobs;
use super::error::BlobError;

/// A node of this datacenter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlobNode {
    pub id: NodeId,
    pub name: String,
    pub rack: String,
    /// `host:port` of its REST port.
    pub rest: String,
    pub live: bool,
    pub draining: bool,
}

/// A volume that is stored in this datacenter. It is either owned by this datacenter or a mirror.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeLocations {
    pub volume: VolumeId,
    /// `None` for a mirror: only the datacenter that owns the volume knows its replica code.
    pub code: Option<ReplicaCode>,
    pub writable: bool,
    pub mirror: bool,
    pub nodes: Vec<NodeId>,
    /// The size of the file. This and the next two fields are 0 if this node has no copy of the volume.
    pub file_bytes: u64,
    /// The number of needles (stored blobs) that are not deleted.
    pub needles: u64,
    /// The total size of these needles.
    pub bytes: u64,
}

impl Blobs {
    /// The nodes of this datacenter, by id.
    pub fn blob_nodes(&self) -> Vec<BlobNode> {
        let control = &self.control;
        let node = |record: meridian_control::NodeRecord| BlobNode {
            id: record.id,
            name: record.info.name.to_string(),
            rack: record.info.rack,
            rest: record.info.rest,
            live: control.is_live(record.id),
            draining: record.draining,
        };
        control.nodes().into_iter().map(node).collect()
    }

    /// This node's id.
    pub fn node_id(&self) -> NodeId {
        self.replicas.node()
    }

    /// Every volume that a node of this datacenter holds, as far as this node knows.
    pub fn volume_locations(&self) -> Vec<VolumeLocations> {
        let (control, replicas) = (&self.control, &self.replicas);
        let sizes =
            |volume| replicas.state(volume).map_or((0, 0, 0), |state| (state.committed, state.needles, state.bytes));
        let own = control.volumes().into_iter().map(|record| {
            let (file_bytes, needles, bytes) = sizes(record.id);
            let nodes = std::iter::once(record.primary).chain(record.secondaries).collect();
            let (code, writable) = (Some(record.code), record.state == VolumeState::Open);
            VolumeLocations { volume: record.id, code, writable, mirror: false, nodes, file_bytes, needles, bytes }
        });
        // A datacenter with one node does not record which node stores each mirror, so add the mirrors on this node.
        let here = replicas.states().into_iter().filter(|state| state.mirror).map(|state| state.header.volume);
        let mut mirrors = control.mirroring().mirrors();
        for volume in here {
            mirrors.entry(volume).or_insert_with(|| replicas.node());
        }
        let mirrors = mirrors.into_iter().map(|(volume, node)| {
            let (file_bytes, needles, bytes) = sizes(volume);
            let nodes = vec![node];
            VolumeLocations { volume, code: None, writable: false, mirror: true, nodes, file_bytes, needles, bytes }
        });
        own.chain(mirrors).collect()
    }

    /// The nodes of this datacenter that have a volume or its mirror. If only another datacenter has the volume, the
    /// result is this node, because this node can read the blobs from that datacenter.
    ///
    /// # Errors
    /// `NotFound` if the volume id belongs to this datacenter but no such volume exists, or if the id belongs to a
    /// datacenter that was never in the cluster. `Unavailable` if this node can't decide that now.
    pub async fn volume_nodes(&self, volume: VolumeId) -> Result<Vec<NodeId>, BlobError> {
        self.check_volume(volume).await?;
        let control = &self.control;
        if let Some(record) = control.volume(volume) {
            return Ok(std::iter::once(record.primary).chain(record.secondaries).collect());
        }
        let owner = volume.datacenter();
        if owner == self.rows.datacenter() || !(control.is_in_cluster(owner) || self.was_in_cluster(owner)?) {
            return Err(BlobError::NotFound);
        }
        Ok(vec![control.mirroring().mirror_node(volume).unwrap_or_else(|| self.node_id())])
    }

    /// The volumes of a removed or forgotten datacenter keep their ids, and its row stays in the catalog.
    fn was_in_cluster(&self, datacenter: DatacenterId) -> Result<bool, BlobError> {
        let row = queries::datacenter(&self.rows.local_view(PartitionId::CATALOG)?, datacenter);
        Ok(row.map_err(|error| BlobError::Unavailable(format!("the catalog can't be read: {error}")))?.is_some())
    }

    /// Fails with `NotFound` if the id belongs to this datacenter, which certainly has no such volume.
    pub(crate) async fn check_volume(&self, volume: VolumeId) -> Result<(), BlobError> {
        if volume.datacenter() != self.rows.datacenter() {
            return Ok(());
        }
        match self.control.has_volume(volume).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(BlobError::NotFound),
            Err(error) => Err(BlobError::Unavailable(format!(
                "volume {volume} is not known here yet: {error}; repeat the request, or see `meridian status`"
            ))),
        }
    }

    /// Creates a volume with this replica code on this node, unless the node already has an open one. Returns the
    /// number of such open volumes.
    ///
    /// # Errors
    /// `Impossible` if the existing machines can't satisfy the replica code; `Unavailable`.
    #[boxed]
    pub async fn grow_volumes(&self, code: Option<ReplicaCode>) -> Result<usize, BlobError> {
        let code = self.control.codes().for_write(None, code);
        self.check_code(code.code)?;
        self.control.lease_volume(code).await?;
        let open = |record: &meridian_control::VolumeRecord| {
            record.state == VolumeState::Open && record.write_code() == code && record.primary == self.node_id()
        };
        Ok(self.control.volumes().iter().filter(|record| open(record)).count())
    }
}
