//! The rows and operations that return a bucket to a moment (docs/design/restores.md).
//!
//! A job and its fences exist only in the datacenter that restores. Discriminants are on disk.

use meridian_types::{BucketId, ObjectKey, Timestamp};
use serde::{Deserialize, Serialize};

use crate::ids::HoldId;
use crate::moment::Moment;
use crate::objects::attributes::{Attributes, Retention};
use crate::objects::row::{ObjectBody, VersionMode};
use crate::objects::transition::ChunkList;
use crate::record::row;

/// A job is stored within this many milliseconds after its first hold, or never.
pub const RESTORE_START_MS_MAX: u64 = 300_000;

/// The newest restore of a bucket, in the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreJob {
    pub bucket: BucketId,
    /// Counts the changes of this row, over all restores of the bucket.
    pub revision: u64,
    /// When the hold on `target` was made. It identifies the restore.
    pub started: Timestamp,
    /// The target as the operator has named it.
    pub to: String,
    pub prefix: String,
    pub target: (HoldId, Moment),
    /// The state when the restore began.
    pub began: (HoldId, Moment),
    /// The name of the snapshot of that state.
    pub undo: Option<String>,
    /// That state omits writes that were visible, so the restore does not revert them.
    pub omits_writes: bool,
    /// Only an administrator may cancel it.
    pub is_by_admin: bool,
    pub phase: RestorePhase,
    pub is_cancelled: bool,
    /// The operator has been shown the result.
    pub is_acknowledged: bool,
    pub progress: RestoreProgress,
    /// The deleted bucket that has the hold `target`, if it is not `bucket`.
    pub source: Option<BucketId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestorePhase {
    Counting,
    Writing,
    /// Some keys are not restored. The holds stay until the restore is repeated or cancelled.
    Failed,
    /// The fences are being set, and the holds removed.
    Ending,
    Ended,
}

/// The numbers count keys that differ between the two moments. Times are milliseconds since 1970.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreProgress {
    /// The phase has dealt with all keys up to this one.
    pub after: Option<ObjectKey>,
    pub total: u64,
    pub restored: u64,
    pub deleted: u64,
    /// Changed since the restore began, and therefore left alone.
    pub kept: u64,
    pub failed: u64,
    pub copied_bytes: u64,
    /// The first kept keys.
    pub kept_keys: Vec<ObjectKey>,
    /// The first failed keys, with the reasons.
    pub failures: Vec<(ObjectKey, String)>,
    /// What has interrupted the last step.
    pub problem: Option<String>,
    pub writing_since_ms: u64,
    pub updated_ms: u64,
}

/// A partition refuses the writes of the restores that started up to this time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RestoreFence(pub(crate) Timestamp);

row!(RestoreJob, RestoreJobRow);
row!(RestoreFence, RestoreFenceRow);

impl RestoreJob {
    /// The generation in which the job restores a virtual disk. Its `to` is then `SNAPSHOT@GENERATION`.
    pub fn generation(&self) -> Option<u64> {
        self.to.split_once('@')?.1.parse().ok()
    }
}

/// Restores one key. `started` and `began` are those of the job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreWrite {
    pub bucket: BucketId,
    pub key: ObjectKey,
    pub mode: VersionMode,
    pub started: Timestamp,
    pub began: Moment,
    /// The bucket's default retention.
    pub retention: Option<Retention>,
    pub content: RestoreContent,
    /// The object becomes private, because the bucket refuses its ACL now.
    pub drops_acl: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreContent {
    Absent,
    /// The object that the key had at this moment, with its chunks.
    Held(Moment),
    /// An object whose stored bytes were copied to `list`, in the storage class `class`.
    Copy {
        body: Box<ObjectBody>,
        class: Option<String>,
        list: ChunkList,
    },
}

impl ObjectBody {
    /// The attributes that a restore brings back: the current ones, but without locks and transitions.
    pub(crate) fn restored_attributes(&self) -> Attributes {
        let storage_class = self.attributes.storage_class.clone();
        Attributes { storage_class, retention: None, legal_hold: None, ..self.attributes_now() }
    }

    /// Whether a restore from one of these objects to the other has nothing to do.
    pub fn is_equivalent(&self, other: &Self) -> bool {
        let attributes = |body: &Self| {
            let mut attributes = body.restored_attributes();
            // With SSE-C and SSE-KMS, the ETag depends on the data key.
            (attributes.encryption.take().map(|encryption| encryption.method), attributes)
        };
        (self.size, &self.etag, &self.checksums) == (other.size, &other.etag, &other.checksums)
            && attributes(self) == attributes(other)
    }
}
