//! The rows and commands of history (docs/design/history.md, docs/formats/history.md).
//! Discriminants are on disk: never reuse one.

use meridian_types::{BucketId, ObjectKey, Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::ids::{HoldId, VersionId};
use crate::objects::chunks::ChunkRef;
use crate::objects::row::ObjectVersion;
use crate::record::row;

/// The row that one log entry has brought, whether it won or lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChangeRow {
    pub role: Role,
    pub version: ObjectVersion,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Role {
    Logged,
    /// A live row that has stood for itself, or a plain one from a copy. It counts at its own stamp.
    Base,
    /// The tombstone of a version whose chunks now belong to another key.
    OldName,
    /// A version that has taken its chunks from other keys. All of these were removed at or before `ended`.
    NewName {
        ended: Option<Timestamp>,
    },
    /// A row that has won only because a tombstone was released. The changes up to `released` do not compete with it.
    Afresh {
        released: Timestamp,
    },
    /// Like `Base`, for a row that has arrived without its log entry, and whose stamp is not that of the entry. The
    /// entry is stamped at or before `until`. If it arrives, it replaces this change.
    Provisional {
        until: Timestamp,
    },
}

/// One row for each partition.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HistoryState {
    /// Counts the commands that have edited history, and the parts of copies.
    pub epoch: u64,
    /// The greatest `until` of the provisional changes that the source of a copy had.
    pub guessed: Timestamp,
}

/// Exists while a key has changes or retired chunks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryHead {
    /// Counts the additions, so that a garbage collection can't overlook one.
    pub(crate) additions: u64,
    /// The key's `Trigger::Floor`.
    pub(crate) due: Option<Timestamp>,
    /// An addition causes no garbage collection before the floor has reached this time.
    pub(crate) pause: Timestamp,
    /// False if the key has no retired chunks. That saves most garbage collections a scan.
    pub(crate) has_retired: bool,
}

row!(ChangeRow, HistoryChange);
row!(HistoryState, HistoryState);
row!(HistoryHead, HistoryHead);
row!(ChunkRef, RetiredChunks);

/// What a key waits for until its history is collected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trigger {
    Floor(Timestamp),
    Release(HoldId),
}

/// The content of `Command::History`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HistoryStep {
    /// Drops the rows of these renames (see `old_names`). All their old names were removed at or before `ended`.
    EndRenames { stamps: Vec<Stamp>, ended: Timestamp },
    /// Refused if `epoch` is set and history was edited since it was read.
    Edit { epoch: Option<u64>, keys: Vec<KeyEdits> },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyEdits {
    pub bucket: BucketId,
    pub key: ObjectKey,
    /// The list may be interrupted after any edit.
    pub edits: Vec<HistoryEdit>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HistoryEdit {
    /// The key must delete these needles when none of its rows has them.
    Retire(ChunkRef),
    /// Undoes `Retire`.
    Forget(ChunkRef),
    /// Requests a garbage collection when the floor has reached this time.
    Request(Timestamp),
    Drop {
        version: VersionId,
        logged: Stamp,
    },
    /// Drops all changes of a row, unless one was logged after `through`.
    Clear {
        version: VersionId,
        through: Timestamp,
        /// The only change that is left while the key has this many `additions`. That saves a scan.
        only: Option<Stamp>,
        additions: u64,
    },
    EndRename {
        stamp: Stamp,
        ended: Timestamp,
    },
    Await(HoldId),
    StopAwaiting(HoldId),
    /// Ends a garbage collection at `floor`, which has seen `head.additions`. `is_empty` if it has left no rows.
    Collected {
        head: HistoryHead,
        floor: Timestamp,
        is_empty: bool,
    },
}

/// With the longest keys, a command with this many edits has about 2 MiB.
const EDITS_IN_STEP_MAX: usize = 2048;

impl HistoryStep {
    /// Divides edits into commands of a bounded size. Commit them in order, and stop at the first that fails.
    pub fn edits(epoch: Option<u64>, all: Vec<KeyEdits>) -> Vec<Self> {
        let (mut steps, mut keys, mut count) = (Vec::new(), Vec::new(), 0);
        for KeyEdits { bucket, key, edits } in all {
            for edits in edits.chunks(EDITS_IN_STEP_MAX) {
                if count + edits.len() > EDITS_IN_STEP_MAX {
                    steps.push(std::mem::take(&mut keys));
                    count = 0;
                }
                count += edits.len();
                keys.push(KeyEdits { bucket, key: key.clone(), edits: edits.to_vec() });
            }
        }
        steps.extend((count > 0).then_some(keys));
        steps.into_iter().zip(0..).map(|(keys, done)| Self::Edit { epoch: epoch.map(|it| it + done), keys }).collect()
    }
}
