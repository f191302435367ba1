//! Volumes, their repair and their verification.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::nodes::RemovedNode;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeSummary {
    pub volumes: u64,
    /// The number of volumes in each state: `creating`, `open`, `sealing`, `sealed`.
    pub states: BTreeMap<String, u64>,
    /// Totals of the volume copies in each datacenter.
    pub datacenters: BTreeMap<String, CopiesSummary>,
    /// Volumes with a copy that is missing or unreachable: their total number, and a list of the first ones.
    pub incomplete_count: u64,
    pub incomplete: Vec<VolumeListing>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CopiesSummary {
    pub copies: u64,
    pub unavailable: u64,
    /// The bytes of live objects, and the disk space that the files occupy.
    pub live_bytes: u64,
    pub occupied_bytes: u64,
}

/// Pauses or resumes repair. While repair is paused, it does not begin to copy any further volumes.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RepairRequest {
    pub paused: bool,
}

/// Repair in the datacenter that received the request. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RepairListing {
    pub datacenter: String,
    pub paused: bool,
    /// Volumes with a replica on a node that is lost or missing from gossip.
    pub short_volumes: u64,
    /// Bytes of these replicas.
    pub missing_bytes: u64,
    pub copies: Vec<CopyProgress>,
    /// The nodes that are leaving, and the data that they still store.
    pub leaving: Vec<RemovedNode>,
    /// The number of complete mirrors in this datacenter, counting only volumes that are sealed.
    pub mirrors_whole: u64,
    /// The number of mirrors of sealed volumes that are incomplete and are being fetched again.
    pub mirrors_fetched: u64,
    /// The number of mirrors in this datacenter whose node is missing from gossip.
    pub mirrors_missing: u64,
    /// The number of sealed volumes of this datacenter with a mirror that no reachable datacenter has reported as
    /// complete (`count-what-exists`).
    pub volumes_short_of_mirrors: u64,
    /// Deleted data that still occupies the disks of this datacenter, mirrors included.
    pub deleted_bytes: u64,
    /// The space that the responding node has freed since it started.
    pub freed_bytes: u64,
    pub bytes_per_second: u64,
    /// None while no copy makes progress.
    pub seconds_left: Option<u64>,
    /// Overwritten and deleted data whose space has not been reclaimed yet.
    pub reclaim: ReclaimListing,
    /// How far the nodes have verified their volumes, and the damage that they have found.
    pub verification: VerificationListing,
}

/// One replica that is being copied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CopyProgress {
    pub volume: u32,
    pub to: String,
    /// The node whose replica is replaced.
    pub replaces: String,
    pub bytes: u64,
    pub bytes_total: u64,
    pub seconds: u64,
}

/// The verification of one datacenter's disks. Field names are part of the API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VerificationListing {
    pub datacenter: String,
    pub nodes: Vec<NodeVerification>,
    /// Nodes that did not respond, with the reasons.
    pub silent: BTreeMap<String, String>,
}

/// The verification progress of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeVerification {
    pub node: String,
    /// All data is read again within this time.
    pub period_seconds: u64,
    /// A round reads all volumes of the node once. These are the bytes that the current round has read so far, and the
    /// bytes that it must read in total.
    pub round_bytes: u64,
    pub round_bytes_total: u64,
    /// The age of the oldest verification: all data on the node was read within this time.
    pub oldest_seconds: u64,
    /// Since the node started: bytes read, and damaged ranges found and repaired.
    pub verified_bytes: u64,
    pub damaged: u64,
    pub repaired: u64,
    /// The currently damaged ranges, at most 1000, and their total number.
    pub damage: Vec<DamageListing>,
    pub damaged_ranges: u64,
    /// The ranges repaired since the node started, the newest last; at most 100.
    pub repaired_damage: Vec<DamageListing>,
    /// Volumes that should have a complete file on the node and have none, or that have a damaged segment
    /// there. They are copied or rebuilt from other nodes.
    pub missing_volumes: Vec<u32>,
    /// Files of volumes that can't be opened, with the reasons.
    pub unopened: Vec<String>,
    /// Verifications that were requested.
    pub runs: Vec<VerificationRun>,
}

impl NodeVerification {
    /// Whether something on the node is damaged or missing.
    pub fn has_damage(&self) -> bool {
        self.damaged_ranges > 0 || !self.missing_volumes.is_empty() || !self.unopened.is_empty()
    }
}

/// Damaged bytes of a volume's file on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DamageListing {
    pub volume: u32,
    /// The file is the copy of another datacenter's volume.
    pub mirror: bool,
    pub offset: u64,
    pub length: u64,
    /// The id of the blob (needle) at this offset: its volume and its key, such as `769,01a3`. `None` if the needle is
    /// unknown.
    pub needle: Option<String>,
    /// The object that the needle belongs to, if that object was found.
    pub bucket: Option<String>,
    pub key: Option<String>,
}

/// A requested verification on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VerificationRun {
    /// One volume, or None for all.
    pub volume: Option<u32>,
    pub bytes: u64,
    pub bytes_total: u64,
    /// How many damaged ranges and files were found, and how many were repaired during this run.
    pub damaged: u64,
    pub repaired: u64,
    pub seconds: u64,
    pub ended: bool,
    /// The first remote segments that are damaged, with some of their objects, or that could not be checked.
    pub remote_problems: Vec<String>,
    /// How many damaged needles it has deleted. `None` unless that was requested.
    pub discarded: Option<u64>,
    /// Why it has left damaged needles that it should delete.
    pub discard_failure: Option<String>,
}

/// The volume to verify now. `None`: all volumes.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VerifyRequest {
    #[serde(default)]
    pub volume: Option<u32>,
    /// Delete the needles of this datacenter's volumes that no copy can repair, if all nodes of the cluster respond.
    #[serde(default)]
    pub discard: bool,
}

/// One volume of the queried datacenter. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeListing {
    pub volume: u32,
    pub code: String,
    /// The name of its storage class.
    pub class: String,
    /// `creating`, `open`, `sealing`, `sealed` or `dropped`.
    pub state: String,
    pub epoch: u32,
    /// `length` is the length of the file on the primary, the node that orders the volume's appends. It is `None` until
    /// the primary has reported it. `committed` is the final length if the volume is sealed, and otherwise equals
    /// `length`.
    pub length: Option<u64>,
    pub committed: Option<u64>,
    /// The time to live of the volume's blobs, and the time at which the last blob expires. Both are `None` if the
    /// blobs do not expire.
    pub ttl_ms: Option<u64>,
    pub expires_unix_ms: Option<u64>,
    /// How its bytes are stored: `files`, an erasure code such as `4+2`, or one such as `5+4 across`. A conversion that
    /// is not finished adds ` -> ` and the next layout.
    pub layout: String,
    pub copies: Vec<CopyListing>,
}

/// One copy of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CopyListing {
    pub datacenter: String,
    pub rack: Option<String>,
    pub node: Option<String>,
    /// `primary`, `secondary` or `mirror`.
    pub role: String,
    pub length: Option<u64>,
    /// The bytes of live objects in the copy, and the disk space that the copy's file occupies.
    pub live_bytes: Option<u64>,
    pub occupied_bytes: Option<u64>,
    /// Whether gossip considers the copy's node alive. `None` if the copy is in an unreachable datacenter.
    pub live: Option<bool>,
}

/// What waits for reclaim in one datacenter. Field names are part of the API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReclaimListing {
    /// Overwritten and deleted versions and parts, and their bytes.
    pub rows: u64,
    pub bytes: u64,
    /// Why the rows wait; empty when there are none.
    pub reason: String,
}
