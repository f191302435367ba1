//! Carries the requests of `meridian-coding` over the calls between replicas.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_boxed::boxed;
use meridian_coding::{Nodes, SegmentRefusal};
use meridian_types::{LayoutRecord, NodeId, VolumeId};
use tokio::time::Instant;

use crate::copy_pace::CopyPace;
use crate::error::{PeerError, Refusal};
use crate::peers::Peers;

pub(crate) struct SegmentCalls {
    pub peers: Arc<Peers>,
    pub pace: Arc<CopyPace>,
}

#[boxed]
impl Nodes for SegmentCalls {
    fn is_up(&self, node: NodeId) -> bool {
        !self.peers.is_suspect(node) && self.peers.directory().is_none_or(|directory| directory.is_live(node))
    }

    fn layouts(&self, volume: VolumeId) -> Option<Arc<LayoutRecord>> {
        self.peers.directory()?.layouts(volume)
    }

    fn file_nodes(&self, volume: VolumeId) -> Vec<NodeId> {
        self.peers.directory().map(|directory| directory.file_nodes(volume)).unwrap_or_default()
    }

    async fn catch_up(&self) -> Result<(), String> {
        let Some(directory) = self.peers.directory() else { return Ok(()) };
        directory.catch_up().await.map_err(|error| error.to_string())
    }

    async fn call(
        &self,
        node: NodeId,
        volume: VolumeId,
        body: &[Bytes],
        limits: (usize, Duration),
    ) -> Result<Bytes, SegmentRefusal> {
        self.peers.request_segment(node, volume, body, limits).await.map_err(|error| match error {
            PeerError::Refused { refusal: refusal @ (Refusal::NoSuchNeedle | Refusal::Lost), .. } => refusal.into(),
            error => SegmentRefusal::Failed(error.to_string()),
        })
    }

    async fn pause(&self, began: Instant) {
        self.pace.pause(began).await;
    }
}

impl From<SegmentRefusal> for Refusal {
    fn from(refusal: SegmentRefusal) -> Self {
        match refusal {
            SegmentRefusal::Call(reason) => Self::Call(reason),
            SegmentRefusal::Lost => Self::Lost,
            SegmentRefusal::NoSuchNeedle => Self::NoSuchNeedle,
            SegmentRefusal::Failed(reason) => Self::Failed(reason),
            SegmentRefusal::Segments { failed, reason } => Self::Segments { failed, reason },
        }
    }
}

impl From<Refusal> for SegmentRefusal {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Call(reason) => Self::Call(reason),
            Refusal::Lost => Self::Lost,
            Refusal::NoSuchNeedle => Self::NoSuchNeedle,
            Refusal::Segments { failed, reason } => Self::Segments { failed, reason },
            other => Self::Failed(other.to_string()),
        }
    }
}
