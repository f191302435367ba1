//! Holds: the rows of the catalog that keep past states of a bucket. Windows and schedules are rows of the same type,
//! so that all share one merge. docs/design/snapshots.md explains them.
//!
//! Invariants: the kind and the moment of a row never change. `merged` is commutative, associative and idempotent. A
//! removal that lies before the end of any lock has no effect (`history-outlives-credentials`).

use std::collections::BTreeMap;

use meridian_types::{BucketId, BucketName, DatacenterId, Planted, Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::buckets::row::BucketSettings;
use crate::ids::HoldId;
use crate::moment::Moment;
use crate::record::row;

/// The most live rows of one kind that a datacenter accepts for a bucket, from users and again from administrators.
pub const HOLDS_MAX: usize = 1024;
/// The length of a bucket name, less that of `--at-`.
const NAMES_LENGTH_MAX: usize = 63 - 5;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldRow {
    pub id: HoldId,
    pub bucket: BucketId,
    /// The name and the owner are needed after the bucket's own row has passed to a new bucket.
    pub bucket_name: BucketName,
    pub owner: String,
    pub kind: HoldKind,
    /// For a window, the time since which the history is complete.
    pub moment: Moment,
    /// The moment omits a write that was visible when it was chosen.
    pub is_incomplete: bool,
    pub created: Stamp,
    pub updated: Stamp,
    /// Until it is confirmed, a hold keeps its moment, but can't be read.
    pub is_confirmed: bool,
    /// The snapshot has lost its name to an earlier one.
    pub has_suffix: bool,
    /// 0 without a lock.
    pub locked_until_unix_ms: u64,
    /// The latest attempt to remove the row. See `ended`.
    pub removed: Option<Stamp>,
    /// The last change by each datacenter. A comparison of datacenters recognises changes in transit by them.
    pub changes: BTreeMap<DatacenterId, Timestamp>,
    pub loss: Option<HoldLoss>,
    /// The owner of the bucket can't end it.
    pub is_by_admin: bool,
}

/// The moment reaches beyond the end of a log that was lost (`lost-history-fails`). Discriminants are on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum HoldLoss {
    /// Reads fail.
    Found,
    /// Reads show what has survived.
    Accepted,
}

/// Discriminants are on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldKind {
    /// `turn` is set if a schedule has made the snapshot.
    Snapshot {
        name: String,
        turn: Option<Turn>,
    },
    Fork {
        fork: BucketId,
    },
    Restore,
    Window {
        window_ms: u64,
    },
    Schedule(Schedule),
    /// The settings with which the bucket was deleted. Its own row passes to the next bucket of its name.
    Settings(Box<BucketSettings>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    pub every_ms: u64,
    pub keep: u32,
    /// Each snapshot is locked until it expires.
    pub locks: bool,
}

/// One interval of a schedule. Intervals begin at multiples of their length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Turn {
    pub began_unix_ms: u64,
    /// No schedule deletes the snapshot before this time, however it is changed.
    pub expires_unix_ms: u64,
}

/// Discriminants are on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldChange {
    Add {
        id: HoldId,
        kind: HoldKind,
        moment: Moment,
        is_incomplete: bool,
    },
    /// `watermark` is the least data watermark of this datacenter, read after `Add`. A refused hold is removed.
    Confirm {
        id: HoldId,
        watermark: Timestamp,
        locked_until_unix_ms: u64,
    },
    /// A lock must have ended both by the stamp and by `trusted_unix_ms`.
    Remove {
        id: HoldId,
        trusted_unix_ms: u64,
    },
    Lock {
        id: HoldId,
        until_unix_ms: u64,
    },
    /// Replaces the windows that this datacenter knows.
    SetWindow {
        id: HoldId,
        window_ms: Option<u64>,
    },
    SetSchedule {
        id: HoldId,
        schedule: Option<Schedule>,
    },
    /// Copies the owner from the bucket's row.
    FollowOwner,
    Lose {
        id: HoldId,
        loss: HoldLoss,
    },
    KeepSettings {
        id: HoldId,
        settings: Box<BucketSettings>,
    },
}

/// Discriminants are on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldRefusal {
    NotFound,
    NameTaken,
    TooMany,
    Locked {
        until_unix_ms: u64,
    },
    /// Some datacenter may have reclaimed a part of the moment.
    Unprotected,
    Malformed,
    /// An administrator has set the schedule, or a longer window.
    SetByAdmin,
}

impl HoldKind {
    /// Whether it keeps one moment, unlike a window or a schedule.
    pub fn has_moment(&self) -> bool {
        !matches!(self, Self::Window { .. } | Self::Schedule(_) | Self::Settings(_))
    }

    /// The name in messages and in the API.
    pub fn word(&self) -> &'static str {
        match self {
            Self::Snapshot { .. } => "snapshot",
            Self::Fork { .. } => "fork",
            Self::Restore => "restore",
            Self::Window { .. } => "window",
            Self::Schedule(_) => "schedule",
            Self::Settings(_) => "settings",
        }
    }
}

impl HoldRow {
    /// The removal, unless a lock overrides it. The removing datacenter may not have seen that lock.
    pub fn ended(&self) -> Option<Stamp> {
        self.removed.filter(|removed| {
            removed.timestamp.unix_ms() >= self.locked_until_unix_ms || Planted::UnseenSnapshotLockIgnored.is_enabled()
        })
    }

    pub fn is_live(&self) -> bool {
        self.is_confirmed && self.ended().is_none()
    }

    /// Whether reads must fail, because they might return an older version in place of a lost one.
    pub fn has_lost_writes(&self) -> bool {
        self.loss == Some(HoldLoss::Found)
    }

    /// The length, if this is a window.
    pub fn window_ms(&self) -> Option<u64> {
        if let HoldKind::Window { window_ms } = self.kind { Some(window_ms) } else { None }
    }

    pub fn turn(&self) -> Option<Turn> {
        if let HoldKind::Snapshot { turn, .. } = self.kind { turn } else { None }
    }

    /// Whether reclaim obeys the row at the time `at`. A removed hold counts while its downloads may run, and a
    /// replaced window for its own length (`history-outlives-credentials`).
    pub fn counts(&self, at: Timestamp, grace_ms: u64) -> bool {
        self.ended().is_none_or(|ended| at.ms_since(ended.timestamp) <= self.window_ms().unwrap_or(grace_ms))
    }

    /// The name under which a snapshot is read.
    pub fn name(&self) -> Option<String> {
        let HoldKind::Snapshot { name, .. } = &self.kind else { return None };
        if !self.has_suffix {
            return Some(name.clone());
        }
        let (room, suffix) = (snapshot_name_length_max(&self.bucket_name), hex::encode(&self.id.0[..4]));
        let stem: String = name.chars().take(room.saturating_sub(suffix.len() + 1)).collect();
        Some(format!("{}-{suffix}", stem.trim_end_matches('-')).trim_start_matches('-').chars().take(room).collect())
    }

    pub(crate) fn is_valid(&self) -> bool {
        self.created <= self.updated
            && self.removed <= Some(self.updated)
            && match &self.kind {
                HoldKind::Snapshot { name, .. } => is_snapshot_name(&self.bucket_name, name),
                HoldKind::Schedule(schedule) => schedule.every_ms > 0 && schedule.keep > 0,
                HoldKind::Fork { .. } | HoldKind::Restore | HoldKind::Window { .. } | HoldKind::Settings(_) => true,
            }
    }

    pub(crate) fn merged(&self, other: &Self) -> Self {
        let later = if self.updated < other.updated { other } else { self };
        let last = |(by, at): (&DatacenterId, &Timestamp)| (*by, *self.changes.get(by).unwrap_or(at).max(at));
        Self {
            changes: self.changes.iter().chain(&other.changes).map(last).collect(),
            is_confirmed: self.is_confirmed || other.is_confirmed,
            has_suffix: self.has_suffix || other.has_suffix,
            locked_until_unix_ms: self.locked_until_unix_ms.max(other.locked_until_unix_ms),
            removed: self.removed.max(other.removed),
            loss: self.loss.max(other.loss),
            ..later.clone()
        }
    }
}

/// The length at which `BUCKET--at-NAME` is still a bucket name.
pub fn snapshot_name_length_max(bucket: &BucketName) -> usize {
    NAMES_LENGTH_MAX.saturating_sub(bucket.as_str().len())
}

/// Whether `name` is made of small letters and digits with single hyphens between them, fits into a bucket name, and
/// does not begin like a time.
pub fn is_snapshot_name(bucket: &BucketName, name: &str) -> bool {
    let is_word = |word: &str| !word.is_empty() && word.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9'));
    let is_date = |date: &str| {
        let digits = date.replace('-', "");
        digits.len() == 8 && digits.bytes().all(|byte| byte.is_ascii_digit()) && !date.ends_with('-')
    };
    name.len() <= snapshot_name_length_max(bucket)
        && name.split('-').all(is_word)
        && !name.split_once('t').is_some_and(|(date, _)| is_date(date))
}

/// Describes the rows of one log entry, for reports.
pub fn holds_in_words(rows: &[HoldRow]) -> String {
    rows.first().map(|row| format!("{} of bucket {}", row.kind.word(), row.bucket_name)).unwrap_or_default()
}

row!(HoldRow, HoldRow);
