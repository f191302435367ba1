//! Moments, which name past states of a bucket, and what keeps these states readable. docs/design/history.md explains
//! both.

use std::collections::BTreeMap;

use meridian_types::{DatacenterId, Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::ids::HoldId;
use crate::objects::row::ObjectVersion;

/// One timestamp for each datacenter. A moment includes the log entries that are stamped at or below the timestamp of
/// their datacenter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moment {
    /// The time that users see. It is also the timestamp of every datacenter that is not in `others`.
    pub time: Timestamp,
    /// The datacenters that have another timestamp.
    pub others: BTreeMap<DatacenterId, Timestamp>,
}

impl Moment {
    /// A plain time: the same timestamp for all datacenters.
    pub fn at(time: Timestamp) -> Self {
        Self { time, others: BTreeMap::new() }
    }

    /// The timestamp of a datacenter.
    pub fn of(&self, datacenter: DatacenterId) -> Timestamp {
        self.others.get(&datacenter).copied().unwrap_or(self.time)
    }

    /// Whether the moment includes the log entry with this stamp.
    pub fn includes(&self, logged: Stamp) -> bool {
        logged.timestamp <= self.of(logged.datacenter)
    }

    /// Whether the moment may show bytes of `version`, possibly under another name or in an earlier version.
    pub fn includes_bytes(&self, version: &ObjectVersion) -> bool {
        version.chunks().iter().any(|chunk| chunk.stamp <= self.of(chunk.fid.volume.datacenter()))
    }

    /// The least of the timestamps. The moment includes every entry up to it.
    pub fn earliest(&self) -> Timestamp {
        self.others.values().copied().fold(self.time, Timestamp::min)
    }

    /// The greatest of the timestamps. The moment includes no entry after it.
    pub fn latest(&self) -> Timestamp {
        self.others.values().copied().fold(self.time, Timestamp::max)
    }
}

/// The past states of one bucket that must stay readable (`holds-arrive-first`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Protection {
    /// Every moment whose `earliest` timestamp is at or after this time is protected.
    pub floor: Timestamp,
    /// The configured window that is in force, in milliseconds. It is 0 without one.
    pub window_ms: u64,
    /// These moments are protected too.
    pub holds: BTreeMap<HoldId, Moment>,
}
