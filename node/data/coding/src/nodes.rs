//! What coding needs of the other nodes of this datacenter.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use meridian_types::{LayoutRecord, NodeId, VolumeId};
use tokio::time::Instant;

#[async_trait]
pub trait Nodes: Send + Sync {
    /// Whether a node will probably respond.
    fn is_up(&self, node: NodeId) -> bool;

    /// The layouts of a volume of any datacenter. `None` if it consists only of files.
    fn layouts(&self, volume: VolumeId) -> Option<Arc<LayoutRecord>>;

    /// The nodes that have a replica or the mirror of a volume.
    fn file_nodes(&self, volume: VolumeId) -> Vec<NodeId>;

    /// Waits until this node knows the layouts that the datacenter has committed.
    async fn catch_up(&self) -> Result<(), String>;

    /// Passes a request to `Layouts::serve_node` at `node`. `limits` are the response's size in bytes, and a deadline.
    async fn call(
        &self,
        node: NodeId,
        volume: VolumeId,
        body: &[Bytes],
        limits: (usize, Duration),
    ) -> Result<Bytes, SegmentRefusal>;

    /// Lets clients go first, after a piece of a repair that has started at `began`.
    async fn pause(&self, began: Instant);
}

/// Why a request for a segment has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SegmentRefusal {
    #[error("the call can't be understood: {0}")]
    Call(String),
    #[error("its file was lost with a disk")]
    Lost,
    #[error("no such needle")]
    NoSuchNeedle,
    #[error("{0}")]
    Failed(String),
    /// Bit N of `failed` says that segment N can't be read.
    #[error("{reason}")]
    Segments { failed: u32, reason: String },
}
