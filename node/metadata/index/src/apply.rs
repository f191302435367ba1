//! `apply`: applies one command to one partition. This file has the common parts: the state row and the log. Each kind
//! of command has its own file in this module.
//!
//! Invariants: all changes go into one write set, which belongs to `view`; the state row is written last and only when
//! it changed; a new log entry records the partition's log position and cursors at the time when the command is
//! applied. A cursor shows how far the partition has applied the log of another datacenter.

mod adopt;
mod buckets;
mod conflicts;
mod correct;
mod deciders;
mod derived;
mod drives;
mod edits;
mod events;
mod fall_backs;
mod foreign;
mod forks;
mod holds;
mod imports;
mod local;
mod locks;
mod log_cut;
pub(crate) mod machine;
mod moves;
mod objects;
mod operations;
mod reclaim;
mod restores;
pub(crate) mod stable;
mod supersede;
mod takeovers;
mod uploads;
mod usage;
mod users;
mod vdisks;
mod views;
mod write_freezes;

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_replicator::{LogEntry, OriginCursor};
use meridian_types::encoding::AtLevel;
use meridian_types::limits::LOG_ENTRY_SIZE_MAX;
use meridian_types::{BucketId, DatacenterId, FeatureLevel, Incarnation, Stamp, Timestamp, TraceContext};

use crate::apply::machine::MachineError;
use crate::command::{Command, Response};
use crate::history::row::Role;
use crate::kv::Overlay;
use crate::partition::{self, IndexMachine, LOG_HASH_LENGTH, PartitionState, horizon};
use crate::record::Row;
use crate::{backups, keys};

pub use stable::RELEASES_IN_COMMAND_MAX;
pub use write_freezes::ATTEMPTS_MAX;

/// Applies one command and returns its response.
pub(crate) fn apply(
    machine: &IndexMachine,
    view: &mut Overlay<'_>,
    level: AtLevel,
    command: Command,
) -> Result<Response, MachineError> {
    let before = partition::state(view)?;
    let horizon = if let Command::Local(_) = &command { horizon(view)? } else { Timestamp::ZERO };
    let mut apply = Apply {
        machine,
        view,
        state: PartitionState { level: before.level.max(level), ..before.clone() },
        usage: BTreeMap::new(),
        horizon,
        trace: None,
        requester: None,
        is_decided: false,
        logged: None,
    };
    let response = match command {
        Command::Local(proposals) => Response::Local(local::local(&mut apply, proposals)?),
        Command::Foreign(batch) => Response::Foreign(foreign::remote(&mut apply, &batch)?),
        // The closed timestamp is a promise that all later writes get greater timestamps. A datacenter that has lost
        // its log does not advance this timestamp until the log is restored.
        Command::Close(_) if apply.state.is_incomplete => Response::Closed(apply.state.closed),
        Command::Close(at) => Response::Closed(apply.close(at)),
        Command::WriteFreeze { bucket, attempt, raised } => {
            if write_freezes::write_freeze(&mut apply, bucket, attempt, raised)? {
                Response::Done
            } else {
                Response::TooManyWriteFreezes
            }
        }
        Command::RaiseIncarnation { to } => {
            apply.raise_incarnation(to);
            Response::Done
        }
        Command::Stable(times) => Response::Progress { more: stable::stable(&mut apply, times)? },
        Command::Settle { bucket, attempt, home } => {
            write_freezes::settle(&mut apply, bucket, attempt, home)?;
            Response::Done
        }
        Command::Deleted { buckets } => {
            buckets.into_iter().try_for_each(|bucket| write_freezes::mark_open(&mut apply, bucket, false))?;
            Response::Done
        }
        Command::Reclaimed { rows } => {
            reclaim::reclaimed(&mut apply, &rows)?;
            Response::Done
        }
        Command::TrimLog { origin, through } => {
            Response::Progress { more: reclaim::trim_log(&mut apply, origin, through)? }
        }
        Command::RaiseHorizon { to } => {
            reclaim::raise_horizon(&mut apply, to)?;
            Response::Done
        }
        Command::StartCopy { reason, began, again } => adopt::start_copy(&mut apply, reason, began, again)?,
        Command::Adopt(part) => adopt::adopt(&mut apply, *part)?,
        Command::EndCopyPhase { began, phase } => adopt::end_copy_phase(&mut apply, began, phase)?,
        Command::CutLog { origin, through } => {
            Response::Progress { more: log_cut::cut_log(&mut apply, origin, through)? }
        }
        Command::Correct { corrections } => {
            correct::correct(&mut apply, corrections)?;
            Response::Done
        }
        Command::MoveEvents { moves } => {
            events::move_events(&mut apply, moves)?;
            Response::Done
        }
        Command::StepBackup { backup, step } => {
            Response::Progress { more: backups::apply_step(apply.view, backup, step.map(|step| *step))? }
        }
        Command::MarkLifecycle { bucket, mark } => {
            apply.mark_lifecycle(bucket, &mark)?;
            Response::Done
        }
        Command::History(step) => Response::Progress { more: !apply.history_step(*step)? },
    };
    apply.put_usage()?;
    if apply.state != before {
        let row = apply.state.to_record();
        apply.view.put(keys::STATE.to_vec(), row);
    }
    Ok(response)
}

/// State of an apply in progress.
struct Apply<'v, 'b> {
    machine: &'v IndexMachine,
    view: &'v mut Overlay<'b>,
    state: PartitionState,
    /// The counts that the command has read or changed.
    usage: BTreeMap<BucketId, usage::BucketChanges>,
    /// A local proposal must not create a reference to a needle (a stored blob) that is stamped at or below this
    /// timestamp (horizon-before-sweep). The field is zero for all commands except `Command::Local`.
    horizon: Timestamp,
    /// The trace context of the proposal that is being applied.
    trace: Option<TraceContext>,
    requester: Option<Box<meridian_replicator::Requester>>,
    /// Whether that proposal needs a mandate.
    is_decided: bool,
    /// The stamp of the log entry that is being applied, and its role in history. `None` in copies and corrections.
    logged: Option<(Stamp, Role)>,
}

impl Apply<'_, '_> {
    fn datacenter(&self) -> DatacenterId {
        self.machine.datacenter
    }

    /// The value of `ObjectVersion::decided_in` for the rows of the proposal that is being applied.
    fn decided_in(&self) -> Option<DatacenterId> {
        self.is_decided.then(|| self.datacenter())
    }

    /// The feature level in force. Whatever an older release would do differently must depend on it, because all
    /// replicas, and a replay of the raft log after an upgrade, must have the same result.
    fn level(&self) -> FeatureLevel {
        self.state.level.0
    }

    /// Ensures that no later mutation of this datacenter is stamped at or below `at` (stamps-only-rise). This bound is
    /// the closed timestamp, and is committed through raft like any other change.
    fn close(&mut self, at: Timestamp) -> Timestamp {
        self.state.closed = self.state.closed.max(at);
        self.state.greatest = self.state.greatest.max(at);
        self.state.closed
    }

    /// Raises the incarnation of the local log after the datacenter's disks were lost or restored from an older copy
    /// (rollback-detected). The sequence numbers and the hash chain continue from the current end of the log, so a new
    /// entry may get the sequence number of a lost entry. The incarnation distinguishes the two.
    fn raise_incarnation(&mut self, to: Incarnation) {
        self.state.incarnation = self.state.incarnation.max(to);
    }

    /// The position of the next entry in this datacenter's log.
    fn next_position(&self) -> OriginCursor {
        OriginCursor { incarnation: self.state.incarnation, sequence: self.state.next }
    }

    /// Appends a local mutation to the log, with the current cursors (concurrency-without-clocks).
    fn append_log(&mut self, stamp: Stamp, mutation: Bytes) {
        self.logged = Some((stamp, Role::Logged));
        let position = self.next_position();
        let entry = LogEntry {
            stamp,
            incarnation: position.incarnation,
            sequence: position.sequence,
            cursors: self.state.cursors.clone(),
            mutation,
            trace: self.trace,
            requester: self.requester.clone(),
            is_decided: self.is_decided,
        };
        let encoded = entry.encode();
        debug_assert!(encoded.len() <= LOG_ENTRY_SIZE_MAX, "accepted-fits-everywhere");
        let hash = self.state.head.chain(&encoded);
        let mut row = Vec::with_capacity(LOG_HASH_LENGTH + encoded.len());
        row.extend_from_slice(&hash.0);
        row.extend_from_slice(&encoded);
        self.view.put(keys::log(stamp.datacenter, position.incarnation, position.sequence), row);
        self.state.head = hash;
        self.state.head_incarnation = position.incarnation;
        self.state.next = position.sequence.next();
        self.stamped(stamp);
    }

    /// Records that a local stamp was used. Later stamps must be greater (stamps-only-rise), so this also advances the
    /// closed timestamp to the time of `stamp`.
    fn stamped(&mut self, stamp: Stamp) {
        self.close(stamp.timestamp);
    }
}

#[cfg(test)]
mod tests;
