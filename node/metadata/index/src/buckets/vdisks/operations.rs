//! Operations on virtual disks (docs/design/disk-fences.md).

use meridian_types::{BucketId, BucketName, Timestamp};
use serde::{Deserialize, Serialize};

use crate::{BucketSettings, VdiskLabel, VdiskWriter};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum VdiskOperation {
    /// Catalog only. The outcome is `Created`, or `TookTooLong` after `deadline`.
    Create { own_name: BucketName, label: VdiskLabel, settings: BucketSettings, owner: String, deadline: Timestamp },
    /// The outcome is `VdiskFenced`, with a stamp above all earlier writes, or `GenerationEnded`.
    Fence { bucket: BucketId, generation: u64, writer: VdiskWriter },
}
