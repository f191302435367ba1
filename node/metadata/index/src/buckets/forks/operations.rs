//! Operations on forks (docs/design/forks.md).

use meridian_types::{BucketId, ObjectKey, Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::{BucketSettings, Fork};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ForkOperation {
    /// Catalog only. The outcome is `Created`, or `TookTooLong` after `deadline`, when the hold may be removed.
    Create { fork: Box<Fork>, settings: BucketSettings, owner: String, deadline: Timestamp },
    /// Like `ImportOperation::Withdraw` of a delete marker, but also in a deleted bucket and outside of its home.
    DropMarker { bucket: BucketId, key: ObjectKey, marker: Stamp },
}
