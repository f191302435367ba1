//! A model of a raft group around the production state machine. It has a log with an uncommitted suffix, one applied
//! state, and a leader. Elections are in `elections`. Proposals and their responses are in `proposer`.
//!
//! The replicas of a group apply the same commands, so one state represents all of them. Invariants: every acknowledged
//! command is committed and survives every crash. An arbitrary prefix of the uncommitted commands survives a crash, as
//! in raft. A replay of the log from a snapshot gives the same rows.

use std::collections::VecDeque;

use bytes::Bytes;
use meridian_index::kv::{MemoryKv, Overlay, WriteSet};
use meridian_index::{IndexMachine, Machine, Operation, PlantedMachine, Response};
use meridian_replicator::{Cursor, OriginCursor};
use meridian_types::{DatacenterId, PartitionId, RequestId, Stamp, Timestamp};

use crate::planted::Sown;
use crate::{Checked, Violation};

/// Number of applied commands between two snapshots.
const SNAPSHOT_INTERVAL: usize = 150;

/// A proposal that waits for the leader to assign its stamp (a timestamp and a datacenter id).
#[derive(Debug, Clone)]
pub struct Request {
    pub operation_index: usize,
    pub request: RequestId,
    pub operation: Operation,
    /// The greatest stamp of the chunks (pieces of object data) that the operation refers to (closed-before-watermark).
    pub seen: Timestamp,
    pub deadline_ms: u64,
}

/// A stamped proposal in the log.
#[derive(Debug, Clone)]
pub struct Proposed {
    pub request: Request,
    pub stamp: Stamp,
    /// Whether a client waits for the outcome. This becomes false when the leader that accepted the proposal is lost.
    pub awaited: bool,
}

/// Describes a command in the log. When the command is applied, the description is used to respond to the waiting
/// client and to update the oracle.
#[derive(Debug)]
pub enum Carries {
    Local(Vec<Proposed>),
    Remote {
        source: usize,
        number: u64,
        places: Vec<OriginCursor>,
        last: Option<Stamp>,
        wall: Timestamp,
        awaited: bool,
    },
    /// One partition's part of a write freeze, which blocks the writes to a bucket while the bucket is deleted or its
    /// home moves.
    WriteFreeze {
        job: u64,
    },
    Nothing,
}

#[derive(Debug)]
pub struct Slot {
    pub command: Bytes,
    pub carries: Carries,
}

/// Another datacenter's request for log entries (a pull) that waits until there are new entries.
#[derive(Debug, Clone)]
pub struct ParkedPull {
    pub from: usize,
    pub cursor: Cursor,
    pub call: u64,
    pub id: u64,
}

pub struct Group {
    pub machine: PlantedMachine<Sown>,
    pub kv: MemoryKv,
    /// All commands since the snapshot.
    pub log: VecDeque<Slot>,
    /// Number of commands that precede `log`. This is also the index of its first command.
    pub base: u64,
    /// Number of applied commands in the log.
    pub applied: usize,
    snapshot: MemoryKv,
    pub leader: Option<usize>,
    pub term: u64,
    /// The earliest time at which the next command may commit. This keeps commits in the order of their proposals.
    pub commit_at_ms: u64,
    pub queue: VecDeque<Request>,
    pub parked: Vec<ParkedPull>,
    /// `check_reclaimable` has already checked the rows that were overwritten or deleted up to this timestamp.
    pub reclaim_checked: Timestamp,
}

impl Group {
    pub fn new(datacenter: DatacenterId, partition: PartitionId, plant: Sown) -> Self {
        Self {
            machine: PlantedMachine { machine: IndexMachine { datacenter, partition }, plant },
            kv: MemoryKv::new(),
            log: VecDeque::new(),
            base: 0,
            applied: 0,
            snapshot: MemoryKv::new(),
            leader: None,
            term: 0,
            commit_at_ms: 0,
            queue: VecDeque::new(),
            parked: Vec::new(),
            reclaim_checked: Timestamp::ZERO,
        }
    }

    /// Appends a command and returns its index.
    pub fn append(&mut self, slot: Slot) -> u64 {
        self.log.push_back(slot);
        self.base + self.log.len() as u64 - 1
    }

    /// Applies the first unapplied command, if its index is at most `through`.
    pub fn apply_next(&mut self, through: u64) -> Checked<Option<(Carries, Response)>> {
        let index = self.base + self.applied as u64;
        if index > through || self.applied >= self.log.len() {
            return Ok(None);
        }
        let slot = &mut self.log[self.applied];
        let carries = std::mem::replace(&mut slot.carries, Carries::Nothing);
        let (writes, response) = run(&self.machine, &self.kv, &slot.command)?;
        self.kv.apply(writes);
        self.applied += 1;
        Ok(Some((carries, response)))
    }

    /// Truncates the log after the leader is lost. The first `kept` uncommitted commands survive and will be applied.
    /// Returns the descriptions of the removed commands.
    pub fn cut_suffix(&mut self, kept: usize) -> Vec<Carries> {
        let lost = self.log.split_off(self.log.len().min(self.applied + kept));
        lost.into_iter().map(|slot| slot.carries).collect()
    }

    /// Whether any mutation is proposed and not committed.
    pub fn has_work_under_way(&self) -> bool {
        self.log
            .iter()
            .skip(self.applied)
            .any(|slot| !matches!(slot.carries, Carries::Nothing | Carries::WriteFreeze { .. }))
    }

    pub fn uncommitted(&self) -> usize {
        self.log.len() - self.applied
    }

    /// Checks that a replay from the snapshot gives the same rows.
    ///
    /// # Errors
    /// The rows differ: `apply` depends on more than the view and the command.
    pub fn check_replay(&self) -> Checked {
        let mut replayed = self.snapshot.clone();
        for slot in self.log.iter().take(self.applied) {
            let (writes, _) = run(&self.machine, &replayed, &slot.command)?;
            replayed.apply(writes);
        }
        if replayed == self.kv {
            return Ok(());
        }
        Err(Violation::new("C3", format!("a replay of {:?} produces different rows", self.machine)))
    }

    pub fn snapshot_if_due(&mut self) {
        if self.applied >= SNAPSHOT_INTERVAL && self.applied == self.log.len() {
            self.snapshot = self.kv.clone();
            self.base += self.applied as u64;
            self.log.clear();
            self.applied = 0;
        }
    }

    /// Replaces the state by an old one, from a restored disk.
    pub fn restore(&mut self, kv: MemoryKv) {
        self.base += self.log.len() as u64;
        self.log.clear();
        self.applied = 0;
        self.snapshot = kv.clone();
        self.kv = kv;
    }
}

fn run(machine: &PlantedMachine<Sown>, kv: &MemoryKv, command: &[u8]) -> Checked<(WriteSet, Response)> {
    let mut view = Overlay::new(kv);
    let damaged = |error: String| Violation::new("C2", format!("{machine:?} stopped: {error}"));
    let response = machine.apply(&mut view, command).map_err(|error| damaged(error.to_string()))?;
    let response = Response::decode(&response).map_err(|error| damaged(error.to_string()))?;
    Ok((view.into_writes(), response))
}
