//! Operations on virtual disks (docs/design/disk-fences.md).

use meridian_types::{BucketId, BucketName, Timestamp};
use serde::{Deserialize, Serialize};

use crate::{BucketSettings, DiskLabel, DiskWriter};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum DiskOperation {
    /// Catalog only. The outcome is `Created`, or `TookTooLong` after `deadline`.
    Create { own_name: BucketName, label: DiskLabel, settings: BucketSettings, owner: String, deadline: Timestamp },
    /// The outcome is `DiskFenced`, with a stamp above all earlier writes, or `GenerationEnded`.
    Fence { bucket: BucketId, generation: u64, writer: DiskWriter },
}
