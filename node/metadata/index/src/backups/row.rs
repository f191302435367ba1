//! What a partition stores about a backup: its progress, and the keys that the remote has not confirmed. These rows
//! exist only in the datacenter that runs the backup. Times are milliseconds since the Unix epoch.

use meridian_replicator::CursorVector;
use meridian_types::{Incarnation, ObjectKey, Stamp};
use serde::{Deserialize, Serialize};

use crate::ids::IMPORTED_POSITIONS_END;
use crate::objects::row::is_derived;
use crate::record::row;

row!(BackupProgress, BackupProgressRow);
row!(BackupEntry, BackupEntryRow);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupProgress {
    /// The number of applied steps. `DROPPED` while the rows are being removed.
    pub revision: u64,
    /// Each key that was changed up to these log positions is confirmed, has an entry, or awaits a comparison.
    pub cursors: CursorVector,
    /// That of this datacenter's log. When it rises, writes may have been lost.
    pub incarnation: Incarnation,
    pub comparison: Option<BackupComparison>,
    pub next_comparison_ms: u64,
    /// How many of the comparisons that operators have requested were begun.
    pub requests: u32,
    /// The number of entries in each `BackupState`.
    pub counts: [u64; 6],
    /// The size of the objects that are waiting or have failed.
    pub backlog_bytes: u64,
    /// Why the remote can't be used.
    pub problem: Option<String>,
}

impl BackupProgress {
    pub const DROPPED: u64 = u64::MAX;
}

/// A pass that compares each key with the remote.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupComparison {
    /// The last local key that was passed.
    pub after: Option<ObjectKey>,
    /// The number of objects that were passed, and their bytes.
    pub passed: (u64, u64),
    /// No change is known to be missing.
    pub is_routine: bool,
    /// The remote may have writes that the cluster has lost.
    pub follows_loss: bool,
}

/// Discriminants are on disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupState {
    #[default]
    Waiting,
    /// It is retried.
    Failed,
    /// Confirmed, but an earlier request may still arrive and undo that. It is checked again.
    Doubtful,
    /// It can't be backed up.
    Skipped,
    /// Confirmed, under an escaped name.
    Escaped,
    /// It has expired before it was copied. It stays listed until an operator acknowledges that.
    Missed,
}

/// Why a key has lost its object, with the position of that change. The removal of a version by its id is none of
/// these. Discriminants are on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupRemoval {
    /// A client has deleted or renamed the key, or restored a moment without it.
    Deleted(Stamp),
    Expired(Stamp),
}

impl BackupRemoval {
    pub(crate) fn position(self) -> Stamp {
        let (Self::Deleted(position) | Self::Expired(position)) = self;
        position
    }

    /// Whether the removed object is the write at `written`, or a later one.
    pub fn follows(self, written: Stamp) -> bool {
        written < self.position()
    }

    /// Whether the removed object is later than the write at `written`.
    pub fn is_of_later_write(self, written: Stamp) -> bool {
        let directly_after = match written.timestamp {
            time if time < IMPORTED_POSITIONS_END => IMPORTED_POSITIONS_END,
            time if is_derived(written) => time.next(),
            time => time,
        };
        directly_after < self.position().timestamp
    }
}

/// A key that needs work or the attention of an operator.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupEntry {
    pub state: BackupState,
    /// If waiting, the time of the oldest missing change, or 0 if it is unknown. If missed, when that was found.
    /// Otherwise when the key is due.
    pub at_ms: u64,
    /// The step that has last found a change of the key.
    pub revision: u64,
    /// Bytes.
    pub size: u64,
    pub failures: u8,
    /// The outcome of a request is unknown.
    pub has_open_request: bool,
    /// As in `BackupComparison`.
    pub follows_loss: bool,
    /// The latest one since the key was listed.
    pub removal: Option<BackupRemoval>,
    pub reason: String,
}

/// An atomic change of the rows of a backup. It applies only to the revision before its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupStep {
    pub progress: BackupProgress,
    /// `None` removes the entry.
    pub entries: Vec<(ObjectKey, Option<BackupEntry>)>,
}
