//! The steps of a restore (docs/design/restores.md).

use meridian_types::{BucketId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::{RestoreJob, RestoreWrite};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreOperation {
    /// Catalog only. The outcome is `JobStored`, or `PreconditionFailed` unless the job has the next revision.
    Job(Box<RestoreJob>),
    /// The outcome is `Stored`; `PreconditionFailed` if the key has changed since `began`; `NoSuchVersion` if the
    /// chunks must be copied; `Ended` after the fence; or a refusal that any write can get.
    Write(Box<RestoreWrite>),
    /// Ends the writes of a restore, before its holds are removed. The outcome is `Ended`.
    Fence { bucket: BucketId, started: Timestamp },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreOutcome {
    JobStored,
    /// The partition accepts no more writes of this restore.
    Ended,
}

impl RestoreOperation {
    pub fn write(&self) -> Option<&RestoreWrite> {
        if let Self::Write(write) = self { Some(write) } else { None }
    }
}
