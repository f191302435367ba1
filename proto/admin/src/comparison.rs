//! How datacenters differ: comparisons, backlogs, conflicts and parked mirrors.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// The object that a restored write has become.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Restored {
    pub etag: String,
    /// In bytes.
    pub size: u64,
}

/// What the nodes of one datacenter have compared. Field names are part of the API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ComparisonListing {
    pub datacenter: String,
    pub nodes: Vec<NodeComparison>,
    /// Nodes that did not respond, with the reasons.
    pub silent: BTreeMap<String, String>,
}

/// What one node has compared with other datacenters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeComparison {
    pub node: String,
    /// Everything is compared within this time.
    pub period_seconds: u64,
    /// The number of partitions and mirrors that were compared in the current cycle. `cycle_total` is the number that
    /// the whole cycle compares.
    pub cycle_done: u64,
    pub cycle_total: u64,
    /// When the last complete cycle began and ended, in milliseconds since the Unix epoch.
    pub last_began_ms: Option<u64>,
    pub last_ended_ms: Option<u64>,
    /// This counter and the next three cover the time since the node started.
    pub rows: u64,
    pub needles: u64,
    pub found: u64,
    pub repaired: u64,
    /// The differences that were found, the newest last; at most 1000.
    pub differences: Vec<DifferenceListing>,
    /// Why the comparison is stalled; empty while it makes progress.
    pub waits_for: String,
    /// The last comparison that was requested.
    pub run: Option<ComparisonRun>,
}

impl NodeComparison {
    /// Differences that were not repaired.
    pub fn left(&self) -> impl Iterator<Item = &DifferenceListing> {
        self.differences.iter().filter(|difference| !difference.repaired)
    }
}

/// A metadata row or a needle (one blob in a volume) that differed between two datacenters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DifferenceListing {
    /// Milliseconds since the Unix epoch.
    pub found_ms: u64,
    /// The other datacenter.
    pub with: String,
    /// `None` for rows of the catalog (buckets, users and groups), and for needles whose object was not found.
    pub bucket: Option<String>,
    /// The key of the object. For a row of the catalog, this is the name of the bucket, user or group.
    pub key: String,
    /// The id of the needle: its volume and its key, such as `769,01a3`. `None` if the difference is in a row.
    pub needle: Option<String>,
    /// The datacenters whose copy was wrong; empty if that is not known.
    pub wrong_in: Vec<String>,
    pub repaired: bool,
    /// Why the difference was not repaired, and what to do.
    pub reason: String,
}

impl DifferenceListing {
    pub fn is_same(&self, other: &Self) -> bool {
        (&self.with, &self.bucket, &self.key, &self.needle) == (&other.with, &other.bucket, &other.key, &other.needle)
    }
}

/// A requested comparison on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ComparisonRun {
    /// The datacenter to compare with. If `None`, the other datacenters are tried in turn until one responds.
    pub with: Option<String>,
    pub done: u64,
    pub total: u64,
    pub found: u64,
    pub repaired: u64,
    pub seconds: u64,
    pub ended: bool,
    /// What could not be compared, and why.
    pub failed: Vec<String>,
    /// The versions in the node's partitions whose bytes can't be read; at most `UNREADABLE_LISTED_MAX`.
    pub unreadable: Vec<UnreadableObject>,
}

/// A request to compare all partitions and mirrors now.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CompareRequest {
    /// The name of the datacenter to compare with. If `None`, the other datacenters are tried in turn until one
    /// responds.
    #[serde(default)]
    pub datacenter: Option<String>,
}

/// A version of an object whose bytes can't be read. Field names are part of the API.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct UnreadableObject {
    pub bucket: String,
    pub key: String,
    /// `None` for an object that was written without versioning.
    pub version_id: Option<String>,
    /// The volume of the first chunk that can't be read.
    pub volume: u32,
    pub reason: String,
    /// For a replaced or deleted version, the snapshots, forks and window that keep it. At most eight.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub kept_by: Vec<String>,
}

/// A page of writes that a datacenter does not have. Field names are part of the API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BacklogPage {
    pub to: String,
    pub writes: Vec<MissingWrite>,
    /// The total bytes of the writes on this page.
    pub bytes: u64,
    /// The token of the next page; `None` on the last page.
    pub next: Option<String>,
    /// True if the destination does not respond. The page then shows the writes that were missing at the time of the
    /// destination's last report.
    pub stale: bool,
    /// Why the page omits some partitions: nodes did not respond, or partitions have no leader. Empty if the page is
    /// complete.
    pub silent: Vec<String>,
}

/// One write.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MissingWrite {
    /// `None` for a change of the catalog.
    pub bucket: Option<String>,
    /// The object's key. For a catalog change, this is the name of the bucket, user, group or datacenter.
    pub key: String,
    /// The datacenter that accepted the write. The next two fields give the time of the write, in milliseconds since
    /// the Unix epoch and as a raw timestamp.
    pub written_in: String,
    pub written_ms: u64,
    pub timestamp: u64,
    /// `write`, `delete` or `change`.
    pub what: String,
    pub bytes: u64,
    /// The metadata has arrived, and only bytes are missing.
    pub only_bytes: bool,
}

/// A request to restore a losing write as the current object of its key. Field names are part of the API.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReinstateRequest {
    pub bucket: String,
    pub key: String,
    /// The `restore_id` of the conflict.
    pub id: String,
}

/// A concurrent write that lost. Field names are part of the API.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Conflict {
    /// The bucket's name, or its id if the bucket was deleted.
    pub bucket: String,
    /// Empty for a conflict about a bucket itself.
    pub key: String,
    /// What was lost: `write`, `delete`, `bucket creation`, or the name of a bucket's setting, such as
    /// `setting policy`. A `late write` or `late delete` has taken effect, but the bucket's new home had not seen it
    /// when it took over. `winner` is then the takeover.
    pub lost: String,
    pub lost_size: Option<u64>,
    pub lost_etag: Option<String>,
    pub loser: WrittenAt,
    pub winner: WrittenAt,
    /// Names the lost write in a `ReinstateRequest`; `None` if the write can no longer be restored.
    pub restore_id: Option<String>,
}

/// A stamp in readable form.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct WrittenAt {
    pub datacenter: String,
    /// Milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The raw timestamp.
    pub timestamp: u64,
}

/// A page of conflicts, oldest loser first. Field names are part of the API.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ConflictPage {
    pub conflicts: Vec<Conflict>,
    /// The token of the next page; None at the end.
    pub next: Option<String>,
    /// The datacenters that were unreachable. A conflict is missing from this page if only these datacenters have
    /// recorded it.
    pub not_asked: Vec<String>,
}

/// Selects the conflicts to mark as seen; by default all of them.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReviewRequest {
    /// Only the conflicts of this bucket.
    #[serde(default)]
    pub bucket: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct Reviewed {
    /// The datacenters whose conflicts are not marked, with the reasons.
    pub not_marked: std::collections::BTreeMap<String, String>,
}

/// One datacenter's version.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct VersionAt {
    pub datacenter: String,
    /// `object`, `deleted`, `nothing` or `unreachable`.
    pub state: String,
    /// The datacenter that accepted the version. The next two fields give the time of the write, in milliseconds since
    /// the Unix epoch and as a raw timestamp.
    pub written_in: Option<String>,
    pub written_ms: Option<u64>,
    pub timestamp: Option<u64>,
    pub size: Option<u64>,
    pub etag: Option<String>,
    pub chunks: u32,
    /// The number of chunks whose bytes are durable in `datacenter`. The other chunks are read from another datacenter.
    pub chunks_here: u32,
    /// Whether this is the version that every datacenter will show.
    pub wins: bool,
    pub reason: String,
}

/// The state of one key. Field names are part of the API.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Explanation {
    pub bucket: String,
    pub key: String,
    pub partition: u16,
    /// The datacenter that decides the bucket's conditional writes; `None`: each decides those that it receives.
    #[serde(default)]
    pub decider: Option<String>,
    pub versions: Vec<VersionAt>,
    /// A summary in one sentence.
    pub verdict: String,
}

/// A mirror that is stalled at a range that fails its checks. Field names are part of the API.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ParkedVolume {
    pub source: String,
    pub volume: u32,
    /// The length of the mirror, in bytes.
    pub offset: u64,
    pub reason: String,
}

/// Selects the mirrors to retry; by default all of them.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RetryRequest {
    /// Retry only the mirrors of the datacenter with this name.
    #[serde(default)]
    pub source: Option<String>,
}

#[derive(Default, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct ConflictsParameters {
    /// Only the conflicts of this bucket.
    pub bucket: Option<String>,
    /// No older conflicts; in milliseconds since the Unix epoch.
    pub since_ms: Option<u64>,
    /// `next` of the previous page.
    pub after: Option<String>,
    /// The most conflicts on the page.
    pub limit: Option<usize>,
}

#[derive(Default, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct BacklogParameters {
    /// The name of the datacenter.
    pub to: String,
    /// `next` of the previous page.
    pub after: Option<String>,
    /// The most writes on the page.
    pub limit: Option<usize>,
}

#[derive(Default, Serialize, Deserialize, IntoParams)]
pub struct ExplainParameters {
    /// The bucket of the object.
    pub bucket: String,
    /// The key of the object.
    pub key: String,
}

/// The maximum number of versions that a node lists. The check ends when it has found that many.
pub const UNREADABLE_LISTED_MAX: usize = 1000;

/// The maximum number of writes on a page. A page is longer if the limit would separate writes with the same timestamp.
pub const BACKLOG_PAGE_MAX: usize = 1000;

/// The maximum number of conflicts on a page.
pub const CONFLICTS_PAGE_MAX: usize = 1000;
