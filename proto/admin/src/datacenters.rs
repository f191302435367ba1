//! Datacenters that join, are rebuilt, leave or are lost.

use meridian_types::{short_bytes, short_duration};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::nodes::NodeEntry;

/// A datacenter, its nodes and their addresses. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DatacenterEntry {
    /// 0 for a datacenter that is to be added.
    #[serde(default)]
    pub id: u8,
    pub name: String,
    pub nodes: Vec<NodeEntry>,
    /// For a datacenter that is to be added: it gets mirrors only where a replica code can't be met without it.
    #[serde(default)]
    pub no_copies: bool,
}

/// A datacenter that was registered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AddedDatacenter {
    pub id: u8,
    /// The raw timestamp of the datacenter's row. If the row later has a different timestamp, a concurrent command has
    /// taken the same id.
    pub changed: u64,
    /// The other datacenters, with the addresses at which the new datacenter reaches their nodes.
    pub others: Vec<DatacenterEntry>,
}

/// A datacenter as `meridian dc list` shows it. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DatacenterListing {
    pub id: u8,
    pub name: String,
    /// `joining`, `member`, `leaving`, `lost` or `forgotten`.
    pub state: String,
    /// The names of its nodes, as far as they are known here.
    pub nodes: Vec<String>,
    /// The raw timestamp of the last change; 0 for a datacenter that has no row.
    pub changed: u64,
    /// The datacenters that have not confirmed the last change yet, each with the reason.
    pub waits_for: Vec<String>,
    /// The progress of its full copy, in which it copies all metadata from the other datacenters.
    pub copy: Option<FullCopyProgress>,
    /// The bytes of older data that it has yet to mirror.
    pub bytes_to_copy: u64,
    /// Its own bytes that a further datacenter would mirror.
    pub bytes_for_new_datacenter: u64,
}

/// The request for one step of removing or forgetting the datacenter `name`. Field names are part of the API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DepartureRequest {
    pub name: String,
    /// The value of `next` from the previous page.
    #[serde(default)]
    pub after: Option<String>,
    /// Only reports what would happen.
    #[serde(default)]
    pub dry_run: bool,
    /// All datacenters that are declared lost together, including `name`. Every member that is not in this list must
    /// confirm that `name` is unreachable. The list accepts the loss of what only `name` has. So it is
    /// empty for a planned removal (`dc remove`), and required otherwise.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub also_lost: Vec<String>,
    /// Lists the lost writes that the responding datacenter has already reverted, instead of searching for lost writes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reverted: bool,
    /// Lists the versions that can't be read because too few segments remain, instead of searching for lost writes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub undecodable: bool,
    /// Lists the snapshots, forks and windows that include lost writes, instead of the writes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub history: bool,
}

impl DepartureRequest {
    /// The request for one datacenter, starting at the first page.
    pub fn of(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }
}

/// The progress of the survivors. Field names are part of the API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DepartureProgress {
    pub name: String,
    /// `member`, `leaving`, `lost` or `forgotten`.
    pub state: String,
    /// What the next step waits for; empty if that step can run now.
    pub waits_for: Vec<String>,
    /// The survivors have every write that the datacenter acknowledged up to this time, in milliseconds since the Unix
    /// epoch. Some later writes may be lost without a trace.
    pub known_until_ms: u64,
    /// The number of log entries that the lost datacenter had reported, but that no survivor received. It may have
    /// written more entries after its last report.
    pub unknown_writes: u64,
    /// Bytes of the lost datacenter's volumes that survive on a single disk only.
    pub bytes_on_one_disk: u64,
    /// Buckets whose home is the datacenter `name`. They accept no writes until they get another home.
    pub homes: Vec<String>,
    /// The virtual disks that it owns. The admin API adds them to a dry run and to the last step.
    pub vdisks: Vec<String>,
    /// The failures that the cluster survives with the datacenter, and will not survive without it, as text.
    #[serde(default)]
    pub no_longer_survives: Vec<String>,
}

impl DepartureProgress {
    /// What is given up with a datacenter that does not respond. Its last writes are unknown, so this is never empty.
    pub fn losses(&self) -> Vec<String> {
        let Self { name, unknown_writes, .. } = self;
        let known = if *unknown_writes > 0 { format!(" (at least {unknown_writes})") } else { String::new() };
        vec![
            format!("the writes of {name} that have reached no other datacenter{known}"),
            format!("the objects whose bytes are only in {name}"),
        ]
    }
}

/// A lost write: no survivor has all of its bytes. It is one line in the list that `meridian dc forget` produces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LostWriteListing {
    pub bucket: String,
    pub key: String,
    /// `null`, or the id of the version.
    pub version: String,
    pub size: u64,
    pub etag: String,
    /// The datacenter that accepted the write. `written_ms` is the time of the write, in milliseconds since the Unix
    /// epoch.
    pub written_in: String,
    pub written_ms: u64,
    /// What clients find in place of the lost write: an older version, or nothing.
    pub now: Option<OlderVersion>,
    /// Too few of its segments remain. It is not reverted, and can be read again if segments return.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub kept: bool,
}

/// The version that a key falls back to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OlderVersion {
    pub size: u64,
    pub etag: String,
    pub written_ms: u64,
}

/// A page of lost writes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LostWritePage {
    pub writes: Vec<LostWriteListing>,
    /// A hold may be on several pages, whose counts add up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<LostHistory>,
    /// The value to pass as `after` in the next request; `None` on the last page.
    pub next: Option<String>,
}

/// The result of one page of fall-backs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FallBackPage {
    pub replaced: u64,
    pub next: Option<String>,
}

/// A datacenter that leaves. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeavingDatacenter {
    pub name: String,
    pub state: String,
    /// The number of writes that no other datacenter has yet. `bytes_left` counts the bytes that are not copied yet.
    pub writes_left: u64,
    pub bytes_left: u64,
    /// Bytes that the leaving datacenter still mirrors for other datacenters, including forgotten ones.
    pub mirrored_bytes: u64,
    /// What the removal waits for, as text; empty when everything is stored elsewhere.
    pub waits_for: Vec<String>,
    /// The failures that the cluster survives with the datacenter, and will not survive without it, as text.
    #[serde(default)]
    pub no_longer_survives: Vec<String>,
}

/// A request to start or cancel the departure of a datacenter.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LeaveRequest {
    pub name: String,
    #[serde(default)]
    pub cancel: bool,
    #[serde(default)]
    pub dry_run: bool,
}

/// A request to take over the buckets whose decider or home is the datacenter `name`.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TakeoverRequest {
    pub name: String,
    /// The datacenter of the called node takes over. If this names another one, the request is refused.
    pub by: Option<String>,
    /// Only this bucket.
    pub bucket: Option<String>,
    #[serde(default)]
    pub dry_run: bool,
}

/// What a datacenter has taken over.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DatacenterTakeover {
    pub by: String,
    /// The other datacenter did not respond, and may have accepted writes that have not arrived.
    pub is_forced: bool,
    pub buckets: Vec<BucketTakeover>,
}

/// A bucket that depended on the other datacenter.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BucketTakeover {
    pub name: String,
    /// That datacenter was its home, and not only its decider.
    pub is_home: bool,
    /// Why the takeover is not complete.
    pub error: Option<String>,
}

/// A snapshot, fork or window that includes lost writes. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LostHistory {
    pub bucket: String,
    /// Such as `snapshot monday`, `fork test` or `window`.
    pub hold: String,
    /// How many of its objects can't be read.
    pub objects: u64,
    /// It may include writes that no survivor knows, so all its reads fail.
    pub unknown_writes: bool,
}

/// How far a datacenter has copied the state of the others. Field names are part of the API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FullCopyProgress {
    /// The reason for the copy, as text.
    pub reason: String,
    /// Whether the datacenter refuses requests until the copy is complete.
    pub is_incomplete: bool,
    pub partitions_done: u32,
    /// The number of partitions to copy, including the catalog.
    pub partitions: u32,
    pub rows: u64,
    pub bytes: u64,
    /// When the copy began, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// The estimated time that is left; none before the first partition is complete.
    pub seconds_left: Option<u64>,
    /// What the copy waits for, such as a datacenter that can't be reached; empty while the copy makes progress.
    pub waits_for: String,
}

/// The progress of a rebuild. Field names are part of the API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RebuildProgress {
    /// When the datacenter was bootstrapped again, in milliseconds since the Unix epoch. The value is 0 if the
    /// datacenter has lost a disk and has sent no report since then. In that case it is not yet known whether a rebuild
    /// is needed.
    pub since_ms: u64,
    /// The datacenter has registered its volumes again. Until then, the amount of missing data is unknown.
    pub volumes_known: bool,
    /// All metadata is back.
    pub metadata_complete: bool,
    /// The number of bytes of the datacenter's own volumes that exist only in other datacenters.
    pub missing_bytes: u64,
    /// What the rebuild waits for, such as an unreachable datacenter. Empty while the rebuild makes progress.
    pub waits_for: String,
}

impl RebuildProgress {
    /// What has happened to `datacenter`, what is at risk and what to do, in one sentence.
    pub fn text(&self, datacenter: &str, now_ms: u64) -> String {
        if self.since_ms == 0 {
            return format!(
                "{datacenter} lost a disk, and has not yet reported which data remains: start all of its nodes; until \
                 then the other datacenters must keep their disks"
            );
        }
        let since = short_duration(now_ms.saturating_sub(self.since_ms));
        let state = match (self.volumes_known, self.metadata_complete) {
            (false, _) => "it is asking the other datacenters which volumes it had".to_owned(),
            (true, false) => {
                format!("copying metadata and {} of its volumes from the others", short_bytes(self.missing_bytes))
            }
            (true, true) => format!("copying {} of its volumes from the others", short_bytes(self.missing_bytes)),
        };
        let next = match self.waits_for.as_str() {
            "" => format!(
                "no action is needed except to keep the other datacenters running; afterwards \
                 `meridian dc lost-writes {datacenter}` lists the writes whose bytes were lost"
            ),
            reason => format!("waiting: {reason}"),
        };
        format!("{datacenter} lost all of its disks, and has been rebuilding for {since}: {state}; {next}")
    }
}

/// A datacenter that is being rebuilt. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RebuildListing {
    pub datacenter: String,
    #[serde(flatten)]
    pub progress: RebuildProgress,
    /// What has happened, what is missing and what to do.
    pub text: String,
}
