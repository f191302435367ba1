//! The interface for looking up which nodes store the replicas of a volume. This information comes from the volume
//! registry, which the datacenter's control group (a raft group) stores.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use meridian_types::{Epoch, FileGeneration, LayoutRecord, NodeId, ReplicaCode, VolumeId};
use meridian_volume::VolumeHeader;

/// Timeouts for calls to other replicas.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaTimings {
    /// If a secondary needs longer than this to make a batch durable, the volume accepts no more appends.
    pub acknowledge_max: Duration,
    /// A shorter limit than `acknowledge_max`. It applies if another node can replace the slow secondary, so that
    /// writers don't have to wait for that secondary.
    pub slow_after: Duration,
    /// After this time without a response to a read, a second replica is read in parallel.
    pub hedge_after: Duration,
    /// Longest duration of any other call.
    pub call_max: Duration,
    /// Sealing first fences the replicas, that is, makes them refuse further appends. This is how long it waits for
    /// replicas that do not respond.
    pub fence_max: Duration,
    /// How long sealing waits for a replica if gossip reports that the replica's node is dead.
    pub fence_silent_max: Duration,
}

impl Default for ReplicaTimings {
    fn default() -> Self {
        Self {
            acknowledge_max: Duration::from_secs(3),
            slow_after: Duration::from_secs(1),
            hedge_after: Duration::from_millis(50),
            call_max: Duration::from_secs(10),
            fence_max: Duration::from_secs(5),
            fence_silent_max: Duration::from_secs(1),
        }
    }
}

/// The stage of a volume in the registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The volume's files are being created. A replica's file may be created in this stage only.
    Creating,
    Open,
    /// The volume is being sealed (closed for appends). Its epoch was raised, so that replicas refuse appends of older
    /// epochs, but its final length is not decided yet.
    Sealing,
    Sealed {
        length: u64,
    },
    /// All needles (records) of the volume were deleted, and the volume's files have been removed.
    Dropped,
}

/// A registered volume of this datacenter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placement {
    pub volume: VolumeId,
    pub code: ReplicaCode,
    pub generation: FileGeneration,
    pub epoch: Epoch,
    pub stage: Stage,
    pub primary: NodeId,
    pub secondaries: Vec<NodeId>,
}

impl Placement {
    /// All nodes with a replica; the primary comes first.
    pub fn replicas(&self) -> impl Iterator<Item = NodeId> {
        std::iter::once(self.primary).chain(self.secondaries.iter().copied())
    }

    pub fn header(&self) -> VolumeHeader {
        let Self { volume, generation, epoch, code, .. } = *self;
        VolumeHeader { volume, generation, epoch, code }
    }
}

/// The nodes that may have a file of a volume, and may therefore serve its needles.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileHolders {
    /// The replicas, followed by the node to which the volume is being copied.
    pub current: Vec<NodeId>,
    /// The nodes whose file has been replaced, but not yet removed.
    pub former: Vec<NodeId>,
}

/// How a node of this datacenter is reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAddress {
    /// `host:port` of the bulk port, on which nodes exchange the bytes of volumes.
    pub bulk: String,
    /// The name in the node's certificate (`meridian_wire::tls::server_name`).
    pub server_name: String,
}

/// This node's view of the volume registry. Lookups must be served from memory, because every append needs a lookup.
#[async_trait]
pub trait ReplicaDirectory: Send + Sync + 'static {
    /// Looks up a volume of this datacenter.
    fn volume(&self, volume: VolumeId) -> Option<Placement>;

    /// Unlike the other lookups, this one reflects every change that was committed before the call.
    ///
    /// # Errors
    /// The reason, if this node has neither a lease nor a quorum.
    async fn file_holders(&self, volume: VolumeId) -> Result<FileHolders, String>;

    /// The volumes with a replica on `node`.
    fn volumes_on(&self, node: NodeId) -> Vec<Placement>;

    fn node(&self, node: NodeId) -> Option<NodeAddress>;

    /// The layouts of a volume of any datacenter. `None` if it consists only of files.
    fn layouts(&self, _volume: VolumeId) -> Option<Arc<LayoutRecord>> {
        None
    }

    /// Makes the lookups reflect every change that was committed before the call.
    ///
    /// # Errors
    /// As `file_holders`.
    async fn catch_up(&self) -> Result<(), String> {
        Ok(())
    }

    /// The nodes with a replica or the mirror of a volume. A datacenter of one node does not record its mirrors.
    fn file_nodes(&self, _volume: VolumeId) -> Vec<NodeId> {
        Vec::new()
    }

    /// Whether a node was declared lost.
    fn is_lost(&self, _node: NodeId) -> bool {
        false
    }

    /// Whether no other file can have deletes of a volume: it has no mirrors, and its other replicas are lost.
    fn is_only_holder(&self, _volume: VolumeId) -> bool {
        false
    }

    /// Whether gossip considers the node alive.
    fn is_live(&self, _node: NodeId) -> bool {
        true
    }

    /// Whether a new volume with the replica code of `placement` could be placed now without using `node`.
    fn can_do_without(&self, placement: &Placement, node: NodeId) -> bool;

    /// Reports that an append failed, so that the volume gets sealed (seal-keeps-acknowledged). May be called more than
    /// once.
    async fn report_failed(&self, volume: VolumeId, reason: &str);
}

/// Reads this datacenter's volumes from their mirrors in other datacenters. Errors are strings, because they are only
/// displayed.
#[async_trait]
pub trait MirrorReader: Send + Sync + 'static {
    /// Returns at most `size_max` bytes of a mirror's file, starting at `offset`. At the end of the file the result is
    /// shorter, and may be empty.
    async fn range(
        &self,
        volume: VolumeId,
        generation: FileGeneration,
        offset: u64,
        size_max: usize,
    ) -> Result<Bytes, String>;

    /// Returns the deletes of a mirror, omitting the first `skip` deletes. Use `meridian_volume::decode_deletes` to
    /// decode the result.
    async fn deletes(&self, volume: VolumeId, generation: FileGeneration, skip: usize) -> Result<Bytes, String>;
}
