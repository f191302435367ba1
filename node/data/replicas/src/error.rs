//! Why an operation on the replicas of a volume failed, and what the caller can do next.

use meridian_types::{DatacenterId, Epoch, Fid, FileGeneration, NodeId, VolumeId};
use meridian_volume::VolumeError;
use serde::{Deserialize, Serialize};

use crate::protocol::sealing::Undecided;
use crate::protocol::secondary::Refused;

/// The error of an operation on the replicas of a volume.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// An error of the replica on this node.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// The append was not acknowledged; the needle (the appended blob) may nevertheless be in the volume.
    #[error("volume {volume} refused the append: {reason}")]
    TakeAnother { volume: VolumeId, reason: String },
    #[error("append to volume {volume}: {reason}")]
    Append { volume: VolumeId, reason: String },
    /// The needle certainly does not exist, because a complete replica does not have it.
    #[error("no needle {0:?}")]
    NoSuchNeedle(Fid),
    #[error("no replica of volume {volume} could be read: {reason}")]
    Unreadable { volume: VolumeId, reason: String },
    #[error("volume {0} is not registered in this datacenter")]
    NoSuchVolume(VolumeId),
    #[error("volume {volume} is not sealed: {source}")]
    Sealing { volume: VolumeId, source: Undecided },
    #[error(transparent)]
    Peer(#[from] PeerError),
}

impl ReplicaError {
    /// Returns the cause of a failed append, if it may be shown to clients. Two causes may be shown: the clock could
    /// not issue a timestamp for the needle (rollback-detected, stamps-below-durable-bound), or the disks are full
    /// (full-disk-keeps-metadata).
    pub fn for_clients(&self) -> Option<String> {
        match self {
            Self::Volume(VolumeError::Clock { source, .. }) => Some(source.to_string()),
            Self::Volume(VolumeError::DiskFull(_)) => Some("the disk is nearly full".to_owned()),
            _ => None,
        }
    }

    /// Whether the same append may succeed at once in another volume. If so, the caller also reports the failed volume
    /// to the control group (the raft group that stores the volume registry).
    pub fn take_another(&self) -> bool {
        match self {
            Self::Volume(error) => error.take_another(),
            Self::TakeAnother { .. } | Self::NoSuchVolume(_) | Self::Peer(_) => true,
            _ => false,
        }
    }

    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Volume(VolumeError::DiskFull(_)))
    }

    /// Whether a file here lists the needle, but its bytes can't be read.
    pub fn is_of_existing_needle(&self) -> bool {
        matches!(self, Self::Volume(VolumeError::Undecodable { .. } | VolumeError::CorruptNeedle { .. }))
    }

    /// Whether it is certain that the needle does not exist.
    pub fn is_no_such_needle(&self) -> bool {
        matches!(self, Self::NoSuchNeedle(_) | Self::Volume(VolumeError::NoSuchNeedle(_)))
    }
}

/// A failure between two nodes.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error("node {node} has not made a batch durable within {} ms; other nodes are available", .after.as_millis())]
    Slow { node: NodeId, after: std::time::Duration },
    #[error("node {0} is not known in this datacenter")]
    UnknownNode(NodeId),
    #[error("this node has no TLS identity for calls to other nodes")]
    NoIdentity,
    #[error("connect to {address}: {source}")]
    Connect { address: String, source: std::io::Error },
    #[error("no response from {address} within {after_ms} ms")]
    Deadline { address: String, after_ms: u128 },
    #[error("the request to {address} was interrupted: {source}")]
    Exchange { address: String, source: hyper::Error },
    #[error("the call to node {node} has failed: {reason}")]
    Stream { node: NodeId, reason: String },
    #[error("{address} refuses: {refusal}")]
    Refused { address: String, refusal: Refusal },
    #[error("{address} sent a response that can't be decoded: {reason}")]
    Response { address: String, reason: String },
    #[error("{address} returned {status}: {reason}")]
    Status { address: String, status: http::StatusCode, reason: String },
    #[error("{address} sent {got} bytes, at most {limit} were requested")]
    TooLong { address: String, got: u64, limit: usize },
    #[error("{name:?} is not a valid server name")]
    Name { name: String },
}

/// Why a peer refuses a call; sent as JSON. Variant names are part of the protocol and are never reused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error("the call can't be understood: {0}")]
    Call(String),
    #[error("the call is from another cluster")]
    OtherCluster,
    #[error("the call comes from another datacenter ({0})")]
    OtherDatacenter(DatacenterId),
    #[error("the call is for node {0}, which is not this one")]
    OtherNode(NodeId),
    #[error("the certificate is not that of node {0} of this datacenter")]
    OtherCertificate(NodeId),
    #[error("volume {0} is not here")]
    NoSuchVolume(VolumeId),
    #[error("volume {0} is not being created any more")]
    CreationEnded(VolumeId),
    #[error("the volume's file is at generation {current}")]
    WrongGeneration { current: FileGeneration },
    #[error("the volume is at epoch {current}, not {requested}")]
    WrongEpoch {
        current: Epoch,
        #[serde(rename = "asked")]
        requested: Epoch,
    },
    #[error("node {0} is not the volume's primary")]
    NotPrimary(NodeId),
    #[error(transparent)]
    Protocol(Refused),
    #[error("the replica is incomplete: {0}")]
    Incomplete(String),
    #[error("its file was lost with a disk")]
    Lost,
    /// The append may succeed in another volume.
    #[error("{0}")]
    TakeAnother(String),
    /// The needle certainly does not exist, because the responding replica is complete.
    #[error("no such needle")]
    NoSuchNeedle,
    #[error("{0}")]
    Failed(String),
    /// Bit N of `failed` says that segment N can't be read.
    #[error("{reason}")]
    Segments { failed: u32, reason: String },
}
