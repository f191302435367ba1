//! The state machine trait of a raft group, and its implementation for the object index and the catalog (the partition
//! that stores buckets and users).
//!
//! The caller provides raft, the disk and the clock. Invariants: the same view and command produce the same writes and
//! response on every node. Invalid input produces a response, not an error. An error means damage and stops the group.

use bytes::Bytes;
use meridian_types::RecordError;
use meridian_types::encoding::watch_levels;

use crate::command::Command;
use crate::error::IndexError;
use crate::kv::{KvError, KvRead, Overlay};
use crate::partition::IndexMachine;

/// How many request outcomes a partition remembers (retry-under-request-id). At 5,000 mutations a second in one
/// partition this covers 13 s. A proposal with an unknown outcome is retried for less time than that.
pub const REQUESTS_REMEMBERED_MAX: u64 = 65_536;
/// How many outcomes of completed uploads a partition remembers (upload-has-one-datacenter).
pub const UPLOADS_REMEMBERED_MAX: u64 = 65_536;
/// The maximum number of conflict rows in a partition. The oldest rows are removed first.
pub const CONFLICTS_KEPT_MAX: u64 = 65_536;

/// A raft group's state machine. Deterministic: depends only on the view and the command.
pub trait Machine: Send + Sync + 'static {
    /// Applies one committed command: reads and writes through `view` and returns the encoded response. The caller
    /// commits the view's writes together with `last_applied`. After an error, the caller commits nothing.
    ///
    /// # Errors
    /// `MachineError` when data is damaged or the store fails. The group then stops. Input from a client or a
    /// peer never causes an error.
    fn apply(&self, view: &mut Overlay<'_>, command: &[u8]) -> Result<Bytes, MachineError>;

    /// Runs an encoded query from a node that can't read a replica of its own. Errors are part of the encoded reply. A
    /// machine without queries replies with nothing.
    fn query(&self, _view: &dyn KvRead, _query: &[u8]) -> Bytes {
        Bytes::new()
    }
}

/// Why a group cannot continue.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MachineError {
    #[error(transparent)]
    Kv(#[from] KvError),
    #[error(
        "command: {0}; this release understands feature level {level}, and a newer release may have written the \
         command: if this node was rolled back, start the newer release again",
        level = meridian_types::FeatureLevel::NEWEST
    )]
    Command(#[source] RecordError),
    #[error(transparent)]
    Index(#[from] IndexError),
    /// A row or a state that `apply` could never have written.
    #[error("state machine: {0}")]
    Invariant(String),
}

impl MachineError {
    /// The escaped key of the row whose bytes are damaged, if that is the error. Also whether the row is the version of
    /// an object: the other rows stay usable without it.
    pub fn damaged_row(&self) -> Option<(&str, bool)> {
        let Self::Index(IndexError::Row { key, source }) = self else { return None };
        let is_damage =
            matches!(source, RecordError::Short { .. } | RecordError::Kind { .. } | RecordError::Checksum { .. });
        is_damage.then(|| (key.as_str(), key.as_bytes().starts_with(crate::keys::OBJECTS)))
    }
}

impl Machine for IndexMachine {
    fn apply(&self, view: &mut Overlay<'_>, command: &[u8]) -> Result<Bytes, MachineError> {
        let (response, levels) = watch_levels(|| {
            let (level, command) = Command::decode_with_level(command).map_err(MachineError::Command)?;
            super::apply(self, view, level, command).map(|response| response.encode())
        });
        // Whatever was read shows that its level is in force (`formats-wait-for-the-level`).
        if levels.written > levels.read {
            let reason = format!("a command of feature level {} would write level {}", levels.read, levels.written);
            return Err(MachineError::Invariant(reason));
        }
        response
    }

    fn query(&self, view: &dyn KvRead, query: &[u8]) -> Bytes {
        crate::query::respond(view, query)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_for_an_unknown_command_names_the_feature_level() {
        let error = MachineError::Command(RecordError::Short { length: 0 }).to_string();
        assert!(error.contains(&format!("feature level {}", meridian_types::FeatureLevel::NEWEST)), "{error}");
    }
}
