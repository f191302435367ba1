//! The status of replication, and waits for it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::backups::BackupStatus;
use crate::classes::TierStatus;
use crate::datacenters::{FullCopyProgress, RebuildProgress};
use crate::volumes::ReclaimListing;

/// The history of one link. A point is `[Unix time in ms, lag in ms or null, missing bytes]`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct LinkPast {
    pub from: String,
    pub to: String,
    /// One point for every 15 seconds of the last hour.
    #[schema(value_type = Vec<Vec<Option<u64>>>)]
    pub hour: Vec<LagPoint>,
    /// The worst state of each half hour of the last week.
    #[schema(value_type = Vec<Vec<Option<u64>>>)]
    pub week: Vec<LagPoint>,
}

/// The stable times, up to which every member has every write, as raw timestamps. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StableStatus {
    pub stable_meta: u64,
    pub stable_data: u64,
    /// Tombstones at or below this timestamp are deleted.
    pub settled: u64,
    /// The source and the destination of the slowest link. This link is the reason why the oldest tombstone is still
    /// kept.
    pub held_by: Option<(String, String)>,
    /// Tombstones in the partitions of this node.
    pub tombstones: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WaitRequest {
    /// `now`, or a session's token.
    pub until: String,
    /// Names of the datacenters that must have the writes.
    pub destinations: Vec<String>,
    /// Names of the origins; empty for all members.
    #[serde(default)]
    pub from: Vec<String>,
    pub timeout_ms: u64,
}

/// The result of a wait. Field names are part of the API.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct WaitReport {
    pub met: bool,
    pub waited_ms: u64,
    pub origins: Vec<OriginPoint>,
    /// The links that did not catch up in time.
    pub failures: Vec<WaitFailure>,
}

/// "Now" at one origin.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct OriginPoint {
    pub origin: String,
    pub timestamp: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct WaitFailure {
    pub from: String,
    pub to: String,
    pub reason: String,
}

/// The output of `meridian replication status`. Field names are part of the API (docs/reference/metrics.md).
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ReplicationStatus {
    pub cluster: String,
    /// Milliseconds since the Unix epoch, at the responding node.
    pub now_ms: u64,
    /// The responding datacenter.
    pub asked: String,
    pub verdict: Health,
    /// A text that states the verdict and describes the worst link.
    pub summary: String,
    pub datacenters: Vec<DatacenterStatus>,
    pub lag: Vec<LagCell>,
    pub links: Vec<LinkStatus>,
    /// For each datacenter, what would be lost if it were destroyed now.
    pub exposure: Vec<Exposure>,
    /// An upper bound for the bytes of volumes that no running node has. The last reports of unreachable datacenters
    /// count.
    pub unreadable_bytes: u64,
    /// For each remote that is a tier, what would be lost with it.
    pub tiers: Vec<TierStatus>,
    /// The buckets with a loss budget: a limit on the time span of writes that may be lost with a datacenter.
    pub budgets: Vec<BudgetStatus>,
    /// The backups of buckets in remote stores.
    pub backups: Vec<BackupStatus>,
}

/// The status of one datacenter, taken from its own report.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DatacenterStatus {
    pub name: String,
    pub id: u8,
    pub control_leader: Option<u32>,
    pub control_leader_name: Option<String>,
    pub control_term: u64,
    /// The number of nodes that gossip considers alive. `nodes_registered` is the number of registered nodes.
    pub nodes_live: u32,
    pub nodes_registered: u32,
    /// The clock of this datacenter minus the clock of the responding datacenter, in milliseconds.
    pub clock_offset_ms: Option<i64>,
    /// The value is `clock` if `clock_offset_ms` exceeds the tolerated offset, `warn` if it exceeds half of the
    /// tolerated offset, and otherwise `ok`. It is `unknown` while the datacenter is unreachable.
    pub clock_state: LagState,
    /// The size of the replication log that the datacenter keeps, estimated from a sample of its entries.
    /// `log_oldest_age_ms` is the age of the oldest entry.
    pub log_bytes: u64,
    pub log_oldest_age_ms: Option<u64>,
    /// The configured size limit of the log. `log_lasts_ms` is the time until the log reaches this limit, at its
    /// average rate of growth.
    pub log_retain_bytes: u64,
    pub log_lasts_ms: Option<u64>,
    /// Overwritten and deleted data whose space has not been reclaimed yet.
    pub reclaim: ReclaimListing,
    /// The progress of a full copy, if this datacenter is copying the metadata of other datacenters.
    pub copy: Option<FullCopyProgress>,
    /// The datacenter lost all of its disks, and gets its data back from the others.
    pub rebuild: Option<RebuildProgress>,
    /// `catalog_sequence` is the sequence number of the last catalog change that this datacenter made itself.
    /// `catalog_position` is the number of entries that the catalog has applied, from all datacenters.
    pub catalog_sequence: u64,
    pub catalog_position: u64,
    /// The newest changes that are missing from this datacenter's catalog, such as `bucket photos`. Only changes that
    /// the responding datacenter has received can be listed.
    pub catalog_lacks: Vec<String>,
    /// The number of writes that lost a conflict, as recorded in this datacenter. `conflicts_24h` counts only the last
    /// day.
    pub conflicts: u64,
    pub conflicts_24h: u64,
    /// The number of client reads that this datacenter proxied to other nodes or datacenters in the last minute.
    pub proxied_ok_1m: u64,
    pub proxied_failed_1m: u64,
    /// When all of the datacenter's data was last compared with other datacenters, in milliseconds since the Unix
    /// epoch. `differences` counts the differences that were not repaired.
    pub compared_ms: Option<u64>,
    pub differences: u64,
    /// The bytes of its older data that other datacenters have yet to mirror, by their names. Under its own name: the
    /// bytes of forgotten datacenters that it has yet to mirror.
    pub bytes_to_mirror: BTreeMap<String, u64>,
    /// The bytes of its data that a further datacenter would mirror.
    pub bytes_for_new_datacenter: u64,
    /// The age of the datacenter's report, in milliseconds. `None` if the datacenter never sent a report to this node.
    pub report_age_ms: Option<u64>,
    /// The datacenter did not respond in time; this is its last report.
    pub stale: bool,
    /// The datacenter does not respond to other calls either.
    pub unreachable: bool,
    /// `joining`, `member` or `leaving`.
    pub state: String,
    /// The health checks that it has reported, as `meridian-maintenance` has written them.
    #[serde(skip)]
    pub health: String,
}

/// How far one destination is behind one source.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct LagCell {
    pub from: String,
    pub to: String,
    pub state: LagState,
    /// The metadata watermark (W_meta) is the time up to which the destination has applied the source's metadata.
    /// `meta` is that time as a raw timestamp, and `visible_ms` is its age.
    pub meta: u64,
    pub visible_ms: Option<u64>,
    /// The data watermark (W_data) is the time up to which the destination also has the bytes. `data` is that time as a
    /// raw timestamp, and `durable_ms` is its age.
    pub data: u64,
    pub durable_ms: Option<u64>,
    /// The age of the destination's report.
    pub age_ms: Option<u64>,
    /// The destination did not respond in time; this is its last report.
    pub stale: bool,
}

/// The backlog of one link, as its destination reports it.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct LinkStatus {
    pub from: String,
    pub to: String,
    pub state: LagState,
    /// The metadata watermark (W_meta), in milliseconds since the Unix epoch.
    pub applied_through_ms: u64,
    pub durable_ms: Option<u64>,
    pub slowest_partition: String,
    pub pending_entries: u64,
    pub pending_bytes: u64,
    /// Rates per second. `in_per_s` counts the entries added at the source, and `out_per_s` the entries applied at the
    /// destination. `bytes_per_s` counts the bytes that became durable at the destination.
    pub in_per_s: f64,
    pub out_per_s: f64,
    pub bytes_per_s: f64,
    /// The estimated time until nothing is pending; None when the link does not catch up.
    pub eta_ms: Option<u64>,
    pub parked: u64,
    pub retrying: u32,
    /// How long each write at the source waits because this destination does not keep up (`replication_backpressure`).
    pub backpressure_ms: u64,
    pub reason: String,
    pub stale: bool,
    /// The destination does not respond to other calls either.
    pub unreachable: bool,
    /// The datacenter that relays the changes while the destination can't reach the source.
    pub through: Option<String>,
}

/// What would be lost if a datacenter were destroyed now. The figures are upper bounds.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Exposure {
    pub datacenter: String,
    /// The number of acknowledged writes that no other datacenter has received completely. If another datacenter has
    /// lost its copy of a volume, or the volume's owner is forgotten, each live needle of the volume counts as a write.
    pub writes_without_copy: u64,
    /// The number of deleted blobs, and of reclaimed chunks of objects, that every mirror still has. The blobs would
    /// exist again.
    pub deletes_without_copy: u64,
    /// The bytes of volumes, of any owner, that can be read now and can't be read without this datacenter.
    pub only_here_bytes: u64,
    /// The part of `only_here_bytes` that is in volumes of which another datacenter has lost its copy.
    pub lost_copy_bytes: u64,
    pub missing: Vec<MissingBytes>,
    /// Bytes whose replica code requires no copy in another datacenter.
    pub unmirrored_bytes: u64,
    /// When another datacenter has lost its disks, this datacenter may have the only copy of some of the lost data
    /// until the rebuild is complete. These two fields count the writes and the bytes of such data.
    pub returning_writes: u64,
    pub returning_bytes: u64,
    /// The unreachable datacenters. The figures assume that each of these datacenters still has the copies that it last
    /// reported.
    pub assumed_copies: Vec<String>,
    /// The datacenter's report is outdated. Writes that it has acknowledged since that report are not counted.
    pub stale: bool,
}

/// The bytes that `datacenter` has to mirror from another datacenter, but has not received yet.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct MissingBytes {
    pub datacenter: String,
    pub bytes: u64,
}

/// Whether a loss budget holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum BudgetState {
    /// The writes at risk are within the budget.
    Held,
    /// Writes wait until another datacenter has them, so no further writes are put at risk.
    Waiting,
    /// The datacenter can't reach any other datacenter and refuses writes, so no further writes are put at risk.
    Refusing,
    /// The datacenter can't reach any other datacenter, but accepts writes that have no remote copy.
    Exceeded,
}

/// The loss budget of a bucket, and the datacenter whose writes to that bucket have the largest replication lag.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BudgetStatus {
    pub bucket: String,
    pub max_loss_ms: u64,
    /// `refuse` or `accept`.
    pub when_unreachable: String,
    pub state: BudgetState,
    /// The responding datacenter if its writes exceed the budget, and otherwise the one with the largest lag.
    pub datacenter: String,
    /// The replication lag of `datacenter`. Its writes within this time span have no remote copy yet, and would be lost
    /// if that datacenter were destroyed. `None` if the lag is unknown.
    pub uncopied_ms: Option<u64>,
    /// This field and the next two count the writes that waited for a copy, were refused, or were acknowledged although
    /// they exceeded the budget. Each value is a sum over all nodes. A node's counts begin at zero when the node
    /// starts.
    pub waited: u64,
    pub refused: u64,
    pub uncovered: u64,
    /// When the last write was acknowledged outside of the budget, in milliseconds since the Unix epoch.
    pub uncovered_at_ms: Option<u64>,
}

/// The overall health of replication. The variants correspond to the exit codes 0, 1 and 2.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    Ok,
    Warn,
    Critical,
}

/// The state of one link, from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum LagState {
    Ok,
    /// The destination is up to date, but it can't reach the source. Another datacenter relays the changes.
    Relayed,
    Warn,
    /// No report has arrived yet.
    #[default]
    Unknown,
    Critical,
    Down,
    Clock,
    Held,
    FullSync,
}

/// The state of a link at one time: Unix time in milliseconds, how far the destination was behind (`None`: unknown),
/// and the number of bytes that the destination was missing. A point is serialized as a JSON array.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LagPoint(pub u64, pub Option<u64>, pub u64);
