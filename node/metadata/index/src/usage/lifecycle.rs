//! What a pass of lifecycle has found in the rows of a bucket, so that the next one need not read them.
//!
//! Invariant: a mark only delays work. It never allows a delete.

use meridian_types::BucketId;
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::keys;
use crate::kv::KvRead;
use crate::record::{Row, row};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LifecycleMark {
    /// A hash of everything besides the rows that the times depend on.
    pub rules: u64,
    /// The last pass that has reached the end.
    pub finished: Option<LifecyclePass>,
    /// A pass that has read all versions up to a key.
    pub unfinished: Option<(LifecyclePass, String)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LifecyclePass {
    /// `UsageRow::revision` when the pass began.
    pub revision: u64,
    /// When the first version is due for removal, and for a transition, in milliseconds since the Unix epoch.
    /// `u64::MAX` means never.
    pub removal_unix_ms: u64,
    pub transition_unix_ms: u64,
}

row!(LifecycleMark, LifecycleMarkRow);

/// The mark of a bucket under these `rules`. It is empty if it was made under others, or is damaged.
///
/// # Errors
/// `IndexError` when the store fails.
pub fn lifecycle_mark(kv: &dyn KvRead, bucket: BucketId, rules: u64) -> Result<LifecycleMark, IndexError> {
    let stored = kv.get(&keys::lifecycle_mark(bucket))?.and_then(|bytes| LifecycleMark::from_record(&bytes).ok());
    Ok(stored.filter(|mark| mark.rules == rules).unwrap_or(LifecycleMark { rules, ..LifecycleMark::default() }))
}
