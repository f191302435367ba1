//! The calls that a drill makes in each datacenter.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Closes or opens the links of the datacenter that receives this request.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LinksRequest {
    /// The links open by themselves after this time, at most `LINKS_CLOSED_MS_MAX`; 0 opens them now.
    pub for_ms: u32,
    /// True if the links are already closed, and the request only renews the lease.
    #[serde(default)]
    pub renews: bool,
}

/// The state of the links. Field names are part of the API.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct LinksReport {
    pub datacenter: String,
    pub is_closed: bool,
    /// A raw timestamp. Writes that the datacenter acknowledged before its links were closed are stamped at or below
    /// this timestamp. Writes that it accepts later are stamped above this timestamp. The value is 0 if the request
    /// renewed the lease or opened the links.
    pub through: u64,
    /// The clock of the datacenter after the change, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// Nodes that did not respond: their links stay as they are.
    pub silent: Vec<String>,
}

/// How far a datacenter has received the writes of one origin. The origin may be the datacenter itself. Field names are
/// part of the API.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct DrillPosition {
    pub datacenter: String,
    /// The last applied entry of each partition, the catalog included.
    #[schema(value_type = Vec<Vec<u64>>)]
    pub applied: Vec<LogPoint>,
    /// For each partition, the last entry whose object bytes have arrived too. It is derived from the data watermark
    /// (W_data). Never later than `applied`.
    #[schema(value_type = Vec<Vec<u64>>)]
    pub whole: Vec<LogPoint>,
    /// The length of each mirrored volume, in bytes.
    pub volumes: Vec<(u32, u64)>,
}

/// Lists the writes of the datacenter that receives this request.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WritesRequest {
    /// Only writes after these entries are listed. An entry is `[partition, incarnation, sequence]`.
    #[schema(value_type = Vec<Vec<u64>>)]
    pub after: Vec<LogPoint>,
    /// Only writes stamped at or below this raw timestamp are listed.
    pub through: u64,
}

/// One page of the listed writes.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct WritesReport {
    pub writes: Vec<DrillWrite>,
    /// Where to continue; empty when there are no more.
    #[schema(value_type = Vec<Vec<u64>>)]
    pub next: Vec<LogPoint>,
}

/// One acknowledged write.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DrillWrite {
    #[schema(value_type = Vec<u64>)]
    pub place: LogPoint,
    /// When it was stamped, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// `write`, `delete`, `delete version`, `rename`, `change`, `bucket`, `user`, `group` or `datacenter`.
    pub what: String,
    /// The name of the bucket, or its id if the bucket is deleted. Empty for changes of users and groups.
    pub bucket: String,
    /// The object's key, or the name of a user or group.
    pub key: String,
    pub size: u64,
    /// The volumes that store the write's bytes, each with the end offset of these bytes in the volume.
    pub volumes: Vec<(u32, u64)>,
}

/// A position in the log of one partition: partition, incarnation, sequence.
pub type LogPoint = (u16, u32, u64);

#[derive(Default, Serialize, Deserialize, IntoParams)]
pub struct PositionQuery {
    /// The name of a datacenter, which may be the responding one.
    pub of: String,
}
