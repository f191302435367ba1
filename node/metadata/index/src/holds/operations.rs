//! Operations on the holds in the catalog (docs/formats/holds.md).

use meridian_types::{BucketId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::HoldChange;

/// An operation on holds. The outcome is `Hold`, or the refusal `NoSuchBucket`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldOperation {
    /// `grace_ms` is the window that every bucket has. With `is_by_admin`, the change may use the reserved rows.
    Change { bucket: BucketId, grace_ms: u64, is_by_admin: bool, change: HoldChange },
    /// Drops the rows that have ceased to count at the time `at` of `holds-arrive-first`. It is not replicated.
    Purge { bucket: BucketId, grace_ms: u64, at: Timestamp },
}
