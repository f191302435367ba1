//! Errors of the replication driver. The failure of a single replication call is not returned as an error. It is
//! recorded in the state of the link to the datacenter that was called.

use meridian_control::ControlError;
use meridian_replicas::PeerError;
use meridian_types::DatacenterId;

#[derive(Debug, thiserror::Error)]
pub enum ReplicationError {
    #[error("there is no datacenter {name:?}; the members are {members}")]
    NoSuchDatacenter { name: String, members: String },
    #[error("there is no node {name:?} here; the nodes are {nodes}")]
    NoSuchNode { name: String, nodes: String },
    #[error("node {name} does not respond ({reason}); repeat the command, or use `node remove --lost` if it is lost")]
    NodeSilent { name: String, reason: String },
    #[error("node {name} was added, but has not started; start it, or withdraw it with `meridian node remove {name}`")]
    NodeNotStarted { name: String },
    #[error("node {name} is running, or was running a moment ago; stop it first")]
    NodeRuns { name: String },
    #[error(transparent)]
    Loss(#[from] meridian_admin_api::LossRefused),
    #[error("{name:?} can't be the name of a node: {reason}")]
    BadNode { name: String, reason: String },
    #[error("datacenter {name}: {reason}")]
    BadDatacenter { name: String, reason: String, is_conflict: bool },
    #[error("{0}")]
    Nodes(#[source] meridian_control::ControlError),
    #[error("no node of this datacenter has a copy of volume {volume}; `meridian volume list` shows all volumes")]
    NoSuchVolume { volume: u32 },
    #[error("there is no bucket {bucket:?}")]
    NoSuchBucket { bucket: String },
    #[error("datacenter {datacenter} is unreachable: {reason}")]
    Unreachable { datacenter: String, reason: String },
    #[error("the link to a peer: {0}")]
    Channel(#[from] meridian_wire::ChannelError),
    #[error("the bulk link to a peer: {0}")]
    Bulk(#[from] PeerError),
    #[error("{what} of datacenter {datacenter}: {source}")]
    Meta { what: &'static str, datacenter: DatacenterId, source: meridian_partitions::MetaError },
    #[error("read the replication state: {0}")]
    Index(#[from] meridian_index::IndexError),
    #[error("the control group: {0}")]
    Control(#[from] meridian_control::ControlError),
    #[error("an entry of the log of partition {partition} can't be read: {reason}")]
    Damaged { partition: u16, reason: String },
    #[error("the clock can't issue a stamp: {0}")]
    Clock(#[from] meridian_replicator::ClockError),
    #[error("{text:?} is not a valid page token; use the one from the previous page")]
    BadToken { text: String },
    #[error("{text:?} is not a point to wait for ({reason}); specify `now` or the x-meridian-token of a response")]
    BadUntil { text: String, reason: String },
}

/// Describes why a call failed. The text includes the underlying causes, because "tcp connect error" alone is not
/// helpful.
pub fn reason_of(status: &tonic::Status) -> String {
    let mut text = status.message().trim_end_matches('.').to_owned();
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        let said = error.to_string();
        // "transport error" adds nothing; the causes below it do.
        if said != "transport error" && !text.contains(said.trim_end_matches('.')) {
            text.push_str(": ");
            text.push_str(&said);
        }
        cause = error.source();
    }
    meridian_wire::fields::detail(&text)
}

/// The text of an error.
pub fn in_words(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl ReplicationError {
    /// Whether the requested change of a node or datacenter conflicts with the state of the cluster. A retry would then
    /// be refused too.
    pub fn is_conflict(&self) -> bool {
        match self {
            Self::NodeRuns { .. } | Self::Loss(_) => true,
            Self::BadDatacenter { is_conflict, .. } => *is_conflict,
            Self::Nodes(error) => matches!(
                error,
                ControlError::NameTaken { .. } | ControlError::Placement(_) | ControlError::NodeRemoved { .. }
            ),
            _ => false,
        }
    }
}
