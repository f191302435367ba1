//! The errors that requests to the control group can return.

use meridian_replicas::ReplicaError;
use meridian_types::{DatacenterId, NodeId, NodeName, ReplicaCode, VolumeId};

use super::command::{Refusal, Response};

/// Why a request to the control group was refused or has failed.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    #[error("this node does not lead the control group (leader: {leader:?})")]
    NotLeader { leader: Option<NodeId> },
    #[error("the control group is not available: {reason}")]
    Unavailable { reason: String },
    /// The command may have been committed. Every command is safe to retry.
    #[error("the outcome of a control command is unknown")]
    Unknown,
    /// The node's disks were restored from an older copy (rollback-detected).
    #[error(
        "node {node} registered with boot counter {registered} before, but now reports {given}: its disk went back in \
         time; it must join under a new node id, and its old volumes accept no more appends"
    )]
    BootCounterWentBack { node: NodeId, registered: u64, given: u64 },
    /// The disks of another datacenter were restored from an older copy (rollback-detected).
    #[error(
        "datacenter {datacenter} had boot counter {registered} before, but now reports {given} in the same log \
         incarnation"
    )]
    PeerWentBack { datacenter: DatacenterId, registered: u64, given: u64 },
    /// The volume files are newer than the control group's state, so ids would be issued twice (ids-issued-once,
    /// rollback-detected).
    #[error(
        "volume {volume} has a file here that the control group does not account for ({reason}): the group's state \
         went back in time; this node must not serve"
    )]
    RegistryWentBack { volume: VolumeId, reason: &'static str },
    /// The replica code can't be met; the text says what is missing.
    #[error("{0}")]
    Placement(#[from] meridian_topology::PlacementError),
    #[error("no volume of code {code} is writable: {reason}")]
    NoWritableVolume { code: ReplicaCode, reason: String },
    #[error("node {node} is not registered in this datacenter")]
    NoSuchNode { node: NodeId },
    #[error("node {node} was removed as lost: its data is repaired from other copies, and it can't come back")]
    NodeRemoved { node: NodeId },
    #[error("a node of this datacenter has or had the name {name}; choose another one")]
    NameTaken { name: NodeName },
    #[error("volume {volume} is not registered here")]
    NoSuchVolume { volume: VolumeId },
    #[error("no more ids are left in this datacenter")]
    IdsExhausted,
    /// The group refused a command that should not have been sent. The cause is a bug or a race. After a race, a retry
    /// resolves the error.
    #[error("the control group refused: {0:?}")]
    Refused(crate::Refusal),
    #[error("the clock can't issue a stamp: {reason}")]
    Clock { reason: String },
    #[error(
        "volume {volume} has {length} bytes here, but {known} bytes had been committed: its disk has lost some; \
         the volume stays in the state `sealing`"
    )]
    LostBytes { volume: VolumeId, length: u64, known: u64 },
    #[error("all replicas of volume {volume} are lost, and the length of its mirrors is not known yet: {reason}")]
    Adoption { volume: VolumeId, reason: String },
    #[error("a volume file: {0}")]
    Volume(#[from] meridian_volume::VolumeError),
    #[error("a replica: {0}")]
    Replica(meridian_replicas::ReplicaError),
    #[error("the control group's state is damaged: {reason}")]
    Damaged { reason: String },
    #[error("control is stopped")]
    Stopped,
}

impl ControlError {
    /// Whether the same request can succeed a moment later without any change by an operator.
    pub(crate) fn may_pass(&self) -> bool {
        matches!(
            self,
            Self::NotLeader { .. }
                | Self::Unavailable { .. }
                | Self::Unknown
                | Self::NoWritableVolume { .. }
                | Self::Refused(_)
                | Self::Replica(_)
        )
    }
}

/// Converts a response that the caller did not expect into an error.
pub(crate) fn unexpected_response(response: Response) -> ControlError {
    match response {
        Response::Refused(Refusal::IdsExhausted) => ControlError::IdsExhausted,
        Response::Refused(refusal) => ControlError::Refused(refusal),
        other => ControlError::Damaged { reason: format!("the response to a command was {other:?}") },
    }
}

pub(crate) fn replica_error(error: ReplicaError) -> ControlError {
    match error {
        ReplicaError::Volume(error) => ControlError::Volume(error),
        error => ControlError::Replica(error),
    }
}
