//! Summaries of the whole cluster, which the console shows. Any node gets them from all datacenters.
//!
//! Invariant: no document grows with the number of buckets, users or volumes. A datacenter that does not respond is
//! named, and never counts as healthy or empty.

use std::collections::BTreeMap;

use meridian_workers::WorkerReport;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::buckets::UsageInfo;
use crate::disks::NodeDisks;
use crate::jobs::JobReport;
use crate::layouts::{LayoutSummary, NodeLayouts};
use crate::nodes::NodeListing;
use crate::status::{Check, HealthEvent, Notice, Readiness};
use crate::volumes::{RepairListing, VolumeSummary};

/// Selects a page of a list that is ordered by name. The name of its last entry is `after` of the next page.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct PageQuery {
    /// Only the names after this one.
    pub after: Option<String>,
    /// Only the names that contain this text, in any case.
    pub contains: Option<String>,
    /// The most entries. Default: all. With it, a list of buckets omits those of virtual disks.
    pub limit: Option<usize>,
}

impl PageQuery {
    /// Whether a name has the text of `contains`.
    pub fn matches(&self, name: &str) -> bool {
        self.contains.as_ref().is_none_or(|text| name.to_lowercase().contains(&text.to_lowercase()))
    }

    /// The page of `all`, in the order of `name`.
    pub fn select<T>(&self, mut all: Vec<T>, name: impl Fn(&T) -> &str) -> Vec<T> {
        let is_after = |name: &str| self.after.as_deref().is_none_or(|after| name > after);
        all.retain(|it| is_after(name(it)) && self.matches(name(it)));
        all.sort_by(|one, other| name(one).cmp(name(other)));
        all.truncate(self.limit.unwrap_or(usize::MAX));
        all
    }
}

/// The signer of a request.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Signer {
    /// The name of the user or of the session. The access key, if the users can't be read now.
    pub name: String,
    pub is_admin: bool,
    /// The responding datacenter.
    pub datacenter: String,
}

/// The state of the cluster at one look.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Overview {
    pub cluster: String,
    /// The first checks: the errors first, and the muted ones last.
    pub checks: Vec<Check>,
    /// The number of checks that are not muted, including those that are not listed.
    pub open_checks: u64,
    #[serde(default)]
    pub notices: Vec<Notice>,
    pub datacenters: BTreeMap<String, DatacenterSummary>,
    /// The datacenters that did not respond, with the reasons.
    pub silent: BTreeMap<String, String>,
    /// `None` if the catalog or a partition can't be read now.
    pub stored: Option<Stored>,
}

/// What clients have stored, without copies.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Stored {
    pub buckets: u64,
    pub vdisks: u64,
    pub usage: UsageInfo,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct DatacenterSummary {
    pub nodes: u64,
    /// The nodes that did not report. Their disks are not counted.
    pub silent_nodes: u64,
    pub disks: u64,
    pub failed_disks: u64,
    pub full_disks: u64,
    pub space: Space,
    /// The last changes of its checks, the oldest first.
    pub events: Vec<HealthEvent>,
}

/// The space of the disks that have not failed. Disks of a node that share a file system share their free space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Space {
    pub used_bytes: u64,
    pub free_bytes: u64,
}

/// The nodes of a datacenter, as one of them sees them.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DatacenterNodes {
    /// That of the reporting node.
    pub readiness: Readiness,
    pub unwritable_partitions: u64,
    pub missing_segments: u64,
    pub unreachable_datacenters: Vec<String>,
    pub nodes: Vec<NodeState>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct NodeState {
    #[serde(flatten)]
    pub listing: NodeListing,
    pub version: Option<String>,
    /// In milliseconds since the Unix epoch.
    pub certificate_expires_ms: Option<u64>,
    pub failing_workers: u64,
    /// `None` if it did not report.
    pub space: Option<Space>,
    /// The state of each disk, and its used share in percent.
    pub disks: Vec<(DiskMark, u8)>,
}

/// The most important fact about a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum DiskMark {
    Active,
    Draining,
    Drained,
    /// It has no room for a new volume.
    Full,
    /// SMART predicts its failure.
    Failing,
    Failed,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct NodeDetails {
    pub node: NodeState,
    /// `None` if it did not report.
    pub disks: Option<NodeDisks>,
    /// Empty if it did not report.
    pub workers: Vec<WorkerReport>,
}

/// What the stored bytes survive now, by the files that running nodes report.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct Protection {
    /// The classes that have bytes. Those that a silent datacenter has written are not counted.
    pub classes: BTreeMap<String, ClassProtection>,
    pub datacenters: BTreeMap<String, DatacenterRepair>,
    /// The datacenters that did not respond, with the reasons.
    pub silent: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClassProtection {
    pub volumes: u64,
    /// The lengths of these volumes: one copy, with deleted bytes that are not reclaimed yet.
    pub bytes: u64,
    /// The part of both with a copy or a segment that is missing or can't be reached.
    pub short_volumes: u64,
    pub short_bytes: u64,
    /// The part of `bytes` that can't be read now, and the part that is in a tier.
    pub unreadable_bytes: u64,
    pub remote_bytes: u64,
    /// How many nodes, or how many datacenters, the weakest of the other volumes can lose at once. `None` if there is
    /// no other volume. The newest writes may not have reached their mirrors yet.
    pub nodes_survived: Option<u64>,
    pub datacenters_survived: Option<u64>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DatacenterRepair {
    /// Its verification lists only the first nodes that have damage, without the ranges.
    pub repair: RepairListing,
    /// All data of the responding nodes was read within this time.
    pub verified_seconds: u64,
    pub volumes: VolumeSummary,
    pub layouts: LayoutSummary,
}

/// The jobs of all datacenters.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct AllJobs {
    /// The first ones of each kind, those with a problem before the others.
    pub jobs: Vec<JobReport>,
    /// The number of further jobs, by kind.
    pub omitted: BTreeMap<String, u64>,
    /// By datacenter, the nodes that have volumes to convert or to rebuild.
    pub conversions: BTreeMap<String, Vec<NodeLayouts>>,
    /// The datacenters that did not respond, with the reasons.
    pub silent: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum TrafficRange {
    /// In steps of ten seconds.
    Hour,
    /// In steps of five minutes.
    #[default]
    Day,
    /// In steps of two hours.
    Month,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
pub struct TrafficQuery {
    /// Default: `day`.
    #[param(inline)]
    pub range: Option<TrafficRange>,
}

/// The S3 requests of all nodes, and the growth of the data.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct Traffic {
    /// The beginning of the first step, in milliseconds since the Unix epoch.
    pub from_unix_ms: u64,
    pub step_ms: u64,
    /// `None` for a step in which no node has recorded anything.
    pub steps: Vec<Option<TrafficRates>>,
    /// The last ten seconds that are complete.
    pub latest: Option<TrafficRates>,
    pub growth: BTreeMap<String, Growth>,
    /// The datacenters and nodes that are not counted, because they did not respond.
    pub silent: Vec<String>,
}

/// Requests, those with a status of 4xx, those with one of 5xx, bytes received and bytes sent, each for one second.
/// Then the median and the 99th percentile of the time until the response began, in milliseconds; 0 without requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct TrafficRates(pub f32, pub f32, pub f32, pub f32, pub f32, pub f32, pub f32);

/// How the space that a datacenter uses has changed.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct Growth {
    /// The average of up to seven days. `None` until ten minutes are recorded.
    pub bytes_per_day: Option<i64>,
    /// At equal distances within the range, the oldest first.
    pub used_bytes: Vec<u64>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
pub struct LinkPastQuery {
    /// If given, only the six slowest links are listed, and only with their `week` or only with their `hour`.
    pub week: Option<bool>,
}

/// What a user may do with a bucket, over TLS and without special headers.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BucketRights {
    pub bucket: String,
    /// By action, such as `s3:GetObject`.
    pub rights: BTreeMap<String, Right>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Right {
    /// For the bucket, or for an object that no policy names.
    pub allowed: bool,
    pub reason: String,
    /// The patterns of keys in policies for which the opposite holds.
    pub except: Vec<String>,
    /// False if the policies name too many patterns to try all.
    pub is_complete: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_follow_each_other_and_a_search_ignores_case() {
        let page = |after: &str, contains: &str| {
            let query = PageQuery { after: Some(after.into()), contains: Some(contains.into()), limit: Some(2) };
            query.select(vec!["bob", "Abe", "ann", "cob"], |name| name)
        };
        assert_eq!([page("", ""), page("ann", "")], [["Abe", "ann"], ["bob", "cob"]]);
        assert_eq!(page("", "aB"), ["Abe"]);
    }
}
