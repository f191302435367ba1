//! Imports from other stores.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Counts of versions and bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Amount {
    pub versions: u64,
    pub bytes: u64,
}

impl Amount {
    pub fn add(&mut self, bytes: u64) {
        self.versions += 1;
        self.bytes += bytes;
    }
}

/// Why a version could not be imported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImportFailure {
    pub key: String,
    pub reason: String,
}

/// An import with all of its buckets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImportReport {
    pub name: String,
    /// The endpoint of the source; empty when the import has ended.
    pub source: String,
    pub state: ImportState,
    /// How far the import is behind: every change at the source that is older than this many milliseconds has been
    /// imported. `None` before the first complete pass.
    pub behind_ms: Option<u64>,
    pub objects: u64,
    pub objects_left: u64,
    pub bytes_left: u64,
    /// Bytes per second.
    pub rate: u64,
    /// The remaining time at the present rate; `None` if it is not known.
    pub left_ms: Option<u64>,
    /// The number of failures, summed over all buckets. For each bucket, this counts the running pass, or the last pass
    /// if no pass is running. Failed operations are retried.
    pub errors: u64,
    /// Versions that can't be imported.
    pub skipped: u64,
    /// Objects for which the source reports no checksum.
    pub unverified: u64,
    /// Clients no longer use the source.
    pub cut_over: bool,
    pub buckets: Vec<BucketReport>,
}

/// The states of an import, from the least to the most advanced. An import has the state of its least advanced bucket.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ImportState {
    /// The source does not respond, or an operator has to decide something.
    Blocked,
    Paused,
    /// The first pass runs.
    #[default]
    Copying,
    /// A pass has completed, and the import follows changes at the source.
    Following,
    /// After the cut-over: the import looks for the last changes.
    Ending,
    Finished,
}

/// The import of one bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BucketReport {
    pub bucket: String,
    pub state: ImportState,
    /// Complete passes over the source.
    pub passes: u64,
    /// The number of the pass that `meridian import verify` waits for.
    pub pass_wanted: u64,
    /// The number of changes that the last complete pass made; 0 if the bucket and its source were equal.
    pub last_changes: u64,
    pub last_errors: u64,
    /// The numbers of versions that were imported, removed, and written back to the source.
    pub imported: u64,
    pub removed: u64,
    pub written_back: u64,
    /// Why the import is blocked; empty if it is not.
    pub problem: String,
    pub failures: Vec<ImportFailure>,
}

/// A new import.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)] // not `Debug`: it contains a secret
pub struct StartRequest {
    pub name: String,
    pub endpoint: String,
    pub region: String,
    pub access_key: String,
    pub secret_key: String,
    pub ca_pem: Option<String>,
    pub buckets: Vec<StartBucket>,
    /// The bandwidth limit for each bucket; 0 means no limit.
    pub bytes_per_second: u64,
    pub write_back: bool,
}

/// A bucket of a new import. The bucket already exists here.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StartBucket {
    pub name: String,
    /// `BUCKET[/PREFIX]` at the source. Default: `name`.
    #[serde(default)]
    pub source: Option<String>,
    /// The number of versions and bytes that a listing of the bucket at the source has found.
    #[serde(default)]
    pub expected: Amount,
}

/// An operator's change to an import. Only the fields that are set take effect.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ChangeRequest {
    pub paused: Option<bool>,
    pub cut_over: Option<bool>,
    /// The next pass removes all versions that were deleted at the source. The usual limit on the number of such
    /// removals does not apply to that pass.
    pub accept_deletes: bool,
    pub bytes_per_second: Option<u64>,
    /// A further pass begins at once.
    pub verify: bool,
    /// The import ends at once, without contacting the source. Objects that are not imported yet are abandoned.
    pub without_source: bool,
}
