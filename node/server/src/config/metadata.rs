//! The settings of the raft groups that hold the partitions.

use serde::{Deserialize, Serialize};

use super::{ConfigError, field};

const RAFT_LOG_ENTRIES_MIN: u64 = 20;

/// The section `[metadata]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MetadataSection {
    /// A group of several partitions splits when it has this many versions and parts.
    pub split_rows: u64,
    /// A raft log is trimmed when it has grown by this many entries. A fifth as many are kept.
    pub raft_log_entries: u64,
}

impl Default for MetadataSection {
    fn default() -> Self {
        Self { split_rows: 20_000_000, raft_log_entries: 5000 }
    }
}

impl MetadataSection {
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn checked(self) -> Result<Self, ConfigError> {
        if self.split_rows == 0 {
            return Err(field("metadata.split_rows", "is 0", "use a positive number, or remove the setting"));
        }
        if self.raft_log_entries < RAFT_LOG_ENTRIES_MIN {
            let problem = format!("{} is below {RAFT_LOG_ENTRIES_MIN}", self.raft_log_entries);
            return Err(field("metadata.raft_log_entries", problem, "raise it, or remove the setting"));
        }
        Ok(self)
    }
}

pub(super) fn groups_min(groups: Option<u16>, partitions: u16) -> Result<u16, ConfigError> {
    match groups.unwrap_or(1) {
        groups if (1..=partitions).contains(&groups) => Ok(groups),
        groups => {
            Err(field("cluster.groups", format!("{groups} is outside 1..={partitions}"), "a group needs a partition"))
        }
    }
}
