//! Jobs on buckets.

use meridian_types::BucketName;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A job that has not ended. Field names are part of the interface.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct JobReport {
    /// `restore`, `import`, `backup`, `fork`, `schedule` or `lifecycle`.
    pub kind: String,
    pub bucket: String,
    /// Where it runs. Missing if every datacenter takes part.
    pub datacenter: Option<String>,
    /// In the words of its kind.
    pub state: String,
    /// Numbers of keys or versions, and the estimated time until the end. Each is missing if it is not known here.
    pub done: Option<u64>,
    pub left: Option<u64>,
    pub left_ms: Option<u64>,
    /// Why it waits or has stopped.
    pub problem: Option<String>,
}

impl JobReport {
    /// `Jobs::list` adds the kind.
    pub fn new(bucket: &BucketName, datacenter: Option<String>, state: impl ToString) -> Self {
        Self { bucket: bucket.to_string(), datacenter, state: state.to_string().to_lowercase(), ..Self::default() }
    }
}
