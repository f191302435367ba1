//! The configuration of the driver. It describes this node, the other datacenters with the addresses of their nodes,
//! and the driver's limits.

use std::time::Duration;

use meridian_env::Backoff;
use meridian_types::{DatacenterId, DatacenterName, NodeId, NodeName};
use meridian_wire::{Dialer, LinkGate, LinkTimings, LocalNode};

/// Another node, of this or another datacenter. Addresses have the form `HOST:PORT`. They may point to a proxy, because
/// TLS verifies the node's name and not its address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerNode {
    pub node: NodeId,
    pub name: NodeName,
    pub rack: String,
    pub grpc: String,
    pub bulk: String,
}

/// Another member datacenter.
#[derive(Debug, Clone)]
pub struct PeerDatacenter {
    pub id: DatacenterId,
    pub name: DatacenterName,
    pub nodes: Vec<PeerNode>,
}

/// The driver's configuration.
#[derive(Debug, Clone)]
pub struct ReplicationConfig {
    pub local: LocalNode,
    pub cluster_name: String,
    pub datacenter_name: DatacenterName,
    pub boot_counter: u64,
    /// False if this is the only node of its datacenter, and no other datacenter has responded while it started. Its
    /// disk may then be an old copy (`unconfirmed-sends-nothing`).
    pub is_confirmed: bool,
    /// Whether the datacenter was founded without a response of another one, so that it may be a second store. Its
    /// nodes then can't confirm each other (`one-store`).
    pub is_assumed_new: bool,
    /// Whether this datacenter was added to a running cluster. If so, its state is `joining` until the catalog has a
    /// row for this datacenter.
    pub joins: bool,
    pub peers: Vec<PeerDatacenter>,
    /// The other nodes of this datacenter.
    pub siblings: Vec<PeerNode>,
    pub timings: LinkTimings,
    /// Connects to the other datacenters. It is used for both lanes.
    pub dialer: Dialer,
    /// Closes the links to the other datacenters for a drill.
    pub gate: LinkGate,
    pub limits: ReplicationLimits,
}

impl ReplicationConfig {
    /// Sets the gate. The same gate also closes this node's ports to other datacenters.
    #[must_use]
    pub fn with_gate(self, gate: &LinkGate) -> Self {
        Self { gate: gate.clone(), ..self }
    }
}

/// Limits of the driver; all of them apply per source datacenter.
#[derive(Debug, Clone)]
pub struct ReplicationLimits {
    /// How long a source keeps a pull request open while there are no new entries to send.
    pub long_poll: Duration,
    /// Under load, a source holds its response to a pull for up to this time.
    pub batch_delay: Duration,
    /// A long poll counts as lost if no response arrives within `long_poll` plus this time.
    pub call_grace: Duration,
    /// Deadline of a call that is not a long poll.
    pub call_deadline: Duration,
    /// Deadline of a request to another node of this datacenter.
    pub sibling_deadline: Duration,
    /// The initial pause after a failed call, and the maximum to which the pause grows.
    pub backoff_min: Duration,
    pub backoff_max: Duration,
    /// Bytes of ranges in flight for one mirror.
    pub mirror_bytes_max: usize,
    /// Bytes of ranges in flight on one link.
    pub link_bytes_max: usize,
    /// Bytes per second of both lanes on one link; `None` for no limit.
    pub link_bytes_per_second_max: Option<u64>,
    /// The size above which a replication log is truncated, even though an unreachable datacenter still needs it.
    pub log_retain_bytes: u64,
    /// The maximum duration of a write. A slower write fails, because its bytes may already have been deleted as
    /// unused.
    pub write_max: Duration,
    /// How long a download may continue after its object was replaced or deleted. The bytes are kept at least as long.
    pub read_grace: Duration,
    /// The time before reclaim looks again at a row that it had to leave in its queue.
    pub reclaim_retry: Duration,
    /// A request for a mirror range may wait at the source until its bytes are written. This is the maximum number of
    /// such waiting requests. Must be below the 8 connections of a `PeerClient`.
    pub mirror_waits_max: usize,
    /// How many times the fetched bytes of a mirror range may fail verification before the range is parked. A parked
    /// range is listed for the operator and is still retried.
    pub mirror_attempts_max: u32,
    /// How often the reports of the other datacenters are fetched. The last report is shown while a datacenter is
    /// unreachable.
    pub status_interval: Duration,
    /// A lag of `lag_warn` or more is shown as a warning, and a lag of `lag_critical` or more as critical.
    pub lag_warn: Duration,
    pub lag_critical: Duration,
    /// A client may have seen writes in other datacenters that have not arrived here yet. This is how long a request of
    /// that client waits for those writes (session-waits-for-token).
    pub session_wait: Duration,
    /// How long a response waits for confirmation by other datacenters (remote-ack-needs-bytes).
    pub remote_ack_wait: Duration,
    /// Reports of replication progress (watermarks) are committed at most this often.
    pub report_interval: Duration,
    /// Each volume and the volume registry have a *closed timestamp*: a promise that nothing will be stamped at or
    /// below that time any more. While bytes are being written, a source advances these timestamps at this interval.
    /// While no bytes are written, `close_interval_idle` applies instead.
    pub close_interval: Duration,
    pub close_interval_idle: Duration,
}

impl ReplicationLimits {
    /// The pauses between failed calls.
    pub(crate) fn backoff(&self) -> Backoff {
        Backoff::new(self.backoff_min, self.backoff_max)
    }
}

impl Default for ReplicationLimits {
    fn default() -> Self {
        Self {
            long_poll: Duration::from_secs(10),
            batch_delay: Duration::from_millis(50),
            call_grace: Duration::from_secs(5),
            call_deadline: Duration::from_secs(5),
            sibling_deadline: Duration::from_secs(1),
            backoff_min: Duration::from_millis(100),
            backoff_max: Duration::from_secs(5),
            mirror_bytes_max: 24 << 20,
            link_bytes_max: 48 << 20,
            link_bytes_per_second_max: None,
            log_retain_bytes: 64 << 30,
            write_max: Duration::from_secs(24 * 3600),
            read_grace: Duration::from_millis(meridian_types::limits::READ_GRACE_MS_DEFAULT),
            reclaim_retry: Duration::from_secs(30),
            mirror_waits_max: 4,
            mirror_attempts_max: 5,
            status_interval: Duration::from_secs(5),
            lag_warn: Duration::from_secs(10),
            lag_critical: Duration::from_secs(60),
            session_wait: Duration::from_secs(5),
            remote_ack_wait: Duration::from_secs(10),
            report_interval: Duration::from_secs(1),
            close_interval: Duration::from_millis(500),
            close_interval_idle: Duration::from_secs(3),
        }
    }
}
