//! Errors that a partition returns to its callers. The variant determines whether and how the caller may retry.

use meridian_types::encoding::VariantSince;
use meridian_types::{NodeId, NotInForce, PartitionId};
use serde::{Deserialize, Serialize};

/// Why a partition did not perform a request.
///
/// After `NotLeader`, `Unavailable`, `Busy`, `Clock`, `Skewed`, `NotHere` or `DiskFailed`, nothing was or will be
/// committed. After `Unknown`, the caller may repeat the proposal only with the same request id
/// (retry-under-request-id).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum MetaError {
    #[error("partition {partition}: this node does not lead it (leader: {leader:?})")]
    NotLeader { partition: PartitionId, leader: Option<NodeId> },
    #[error("partition {partition} is not available: {reason}")]
    Unavailable { partition: PartitionId, reason: String },
    /// The proposal may already be committed, or may still be committed later (retry-under-request-id).
    #[error("partition {partition}: the outcome of the proposal is unknown")]
    Unknown { partition: PartitionId },
    #[error("partition {partition} has too many proposals waiting")]
    Busy { partition: PartitionId },
    /// A stamp (the timestamp of a write) from another datacenter is more than `timing.clock_skew_ms_max` ahead of the
    /// local clock. The batch of replicated changes that contains the stamp was not proposed (stamps-only-rise,
    /// stamps-below-durable-bound).
    #[error("a remote stamp is {ahead_ms} ms ahead of this datacenter's clock")]
    Skewed { ahead_ms: u64 },
    /// The clock did not issue a stamp before the deadline, or refuses to issue stamps (stamps-below-durable-bound).
    #[error("partition {partition}: no stamp: {reason}")]
    Clock { partition: PartitionId, reason: String },
    /// The encoded proposal is larger than a raft entry may be.
    #[error("partition {partition}: a proposal of {size} bytes is above the largest allowed, {size_max}")]
    TooLarge { partition: PartitionId, size: usize, size_max: usize },
    /// This node has no replica of the partition, and the operation needs a local one.
    #[error("partition {partition} has no replica on this node")]
    NotHere { partition: PartitionId },
    #[error("there is no partition {partition} in this cluster")]
    NoSuchPartition { partition: PartitionId },
    /// The state of the partition, or a response from the partition, can't be decoded. The partition's raft group is
    /// unusable until it is repaired.
    #[error("partition {partition} is damaged: {reason}")]
    Damaged { partition: PartitionId, reason: String },
    #[error("the object index is stopped")]
    Stopped,
    /// A write or a sync failed earlier on this node (failed-sync-is-final). The node accepts no writes and serves no
    /// reads until it is restarted.
    #[error(
        "partition {partition}: the disk of this node has failed, so the node serves no reads or writes: {reason}; \
             repair the disk and restart the node, or use another node"
    )]
    DiskFailed { partition: PartitionId, reason: String },
    /// The request uses a feature that some node does not understand yet.
    #[error("{0}")]
    NotInForce(#[serde(serialize_with = "VariantSince::<2>::serialize")] NotInForce),
}

impl MetaError {
    /// Whether the attempt has not committed anything and never will.
    pub fn is_certain(&self) -> bool {
        match self {
            Self::NotLeader { .. }
            | Self::Unavailable { .. }
            | Self::Busy { .. }
            | Self::Skewed { .. }
            | Self::Clock { .. }
            | Self::TooLarge { .. }
            | Self::NotHere { .. }
            | Self::DiskFailed { .. }
            | Self::NotInForce(_)
            | Self::NoSuchPartition { .. } => true,
            Self::Unknown { .. } | Self::Damaged { .. } | Self::Stopped => false,
        }
    }
}
