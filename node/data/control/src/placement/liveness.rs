//! What gossip reports about the nodes of the datacenter. These reports are advisory: only the control group decides.

use std::fmt;
use std::sync::Arc;

use meridian_types::{FeatureLevel, NodeId};

/// The current status of the nodes. Nothing is cached: each call looks the status up again.
#[derive(Clone)]
pub struct Liveness {
    live: Arc<dyn Fn(NodeId) -> bool + Send + Sync>,
    free_bytes: Arc<dyn Fn(NodeId) -> Option<u64> + Send + Sync>,
    disks: Arc<dyn Fn(NodeId) -> Option<usize> + Send + Sync>,
    takeovers: Arc<dyn Fn(NodeId) -> bool + Send + Sync>,
    feature_levels: Arc<dyn Fn(NodeId) -> Option<FeatureLevel> + Send + Sync>,
}

impl Liveness {
    pub fn new(is_live: impl Fn(NodeId) -> bool + Send + Sync + 'static) -> Self {
        Self {
            live: Arc::new(is_live),
            free_bytes: Arc::new(|_| None),
            disks: Arc::new(|_| None),
            takeovers: Arc::new(|_| false),
            feature_levels: Arc::new(|_| None),
        }
    }

    /// Adds the free disk space that the nodes report, in bytes.
    #[must_use]
    pub fn with_free_bytes(self, free_bytes: impl Fn(NodeId) -> Option<u64> + Send + Sync + 'static) -> Self {
        Self { free_bytes: Arc::new(free_bytes), ..self }
    }

    /// Adds the numbers of data disks that the nodes report.
    #[must_use]
    pub fn with_disks(self, disks: impl Fn(NodeId) -> Option<usize> + Send + Sync + 'static) -> Self {
        Self { disks: Arc::new(disks), ..self }
    }

    /// The data disks of a node that take new files; 1 until the node has reported them.
    pub fn disks(&self, node: NodeId) -> usize {
        (self.disks)(node).unwrap_or(1).clamp(1, meridian_volume::DISKS_MAX)
    }

    /// Adds whether a node reports that it is taking over the disks of a former node.
    #[must_use]
    pub fn with_takeovers(self, takeovers: impl Fn(NodeId) -> bool + Send + Sync + 'static) -> Self {
        Self { takeovers: Arc::new(takeovers), ..self }
    }

    /// Whether a live node is taking over disks, or expects some.
    pub fn takes_over(&self, node: NodeId) -> bool {
        self.is_live(node) && (self.takeovers)(node)
    }

    /// Adds the feature levels that the live nodes report.
    #[must_use]
    pub fn with_feature_levels(
        self,
        feature_levels: impl Fn(NodeId) -> Option<FeatureLevel> + Send + Sync + 'static,
    ) -> Self {
        Self { feature_levels: Arc::new(feature_levels), ..self }
    }

    /// The feature level of a live node, which says which formats its release understands; `None` until the node has
    /// reported it.
    pub fn feature_level(&self, node: NodeId) -> Option<FeatureLevel> {
        (self.feature_levels)(node)
    }

    pub fn is_live(&self, node: NodeId) -> bool {
        (self.live)(node)
    }

    /// The free space on a node's disks; `None` until the node has reported it.
    pub fn free_bytes(&self, node: NodeId) -> Option<u64> {
        (self.free_bytes)(node)
    }
}

impl Default for Liveness {
    /// Every node is assumed to be live.
    fn default() -> Self {
        Self::new(|_| true)
    }
}

impl fmt::Debug for Liveness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Liveness(..)")
    }
}
