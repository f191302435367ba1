//! Encodes and decodes the rows that raft keeps in the store's log column. See docs/formats/raft-log.md.
//!
//! ```text
//! a                 applied: last log id and membership, written with the state machine's rows
//! c                 committed: how far the log was known to be committed
//! e index u64 BE    a log entry
//! l                 left: the group's commit index when this node left the group
//! p                 purged: the last entry that is no longer in the log
//! s                 the extent: which states the replica has
//! v                 the vote
//! ```
//!
//! The record types are defined in this crate, so that the stored bytes do not depend on the version of openraft.
//!
//! Invariants: each record is framed with kind, version and checksum; a row that does not decode stops the group.

use std::io;
use std::ops::Range;

use meridian_types::{RecordError, RecordKind, decode_record, encode_record};
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use crate::storage::types::{Command, Entry, LogId, Membership, StoredMembership, Vote, log_id};

pub(crate) const APPLIED_ROW: &[u8] = b"a";
pub(crate) const COMMITTED_ROW: &[u8] = b"c";
pub(crate) const LEFT_ROW: &[u8] = b"l";
pub(crate) const PURGED_ROW: &[u8] = b"p";
pub(crate) const EXTENT_ROW: &[u8] = b"s";
pub(crate) const VOTE_ROW: &[u8] = b"v";
const ENTRY_TAG: u8 = b'e';
const ENTRY_ROW_LENGTH: usize = 9;

pub(crate) fn entry_row(index: u64) -> [u8; ENTRY_ROW_LENGTH] {
    let mut row = [ENTRY_TAG; ENTRY_ROW_LENGTH];
    row[1..].copy_from_slice(&index.to_be_bytes());
    row
}

/// The rows of the entries at and above `index`.
pub(crate) fn entry_rows_from(index: u64) -> Range<Vec<u8>> {
    entry_row(index).to_vec()..vec![ENTRY_TAG + 1]
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogIdRecord {
    term: u64,
    index: u64,
}

impl From<&LogId> for LogIdRecord {
    fn from(id: &LogId) -> Self {
        Self { term: id.leader_id.term, index: id.index }
    }
}

impl From<LogIdRecord> for LogId {
    fn from(id: LogIdRecord) -> Self {
        log_id(id.term, id.index)
    }
}

/// The voters and learners of a group. There is one set of voters, or two sets during a membership change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MembershipRecord {
    configurations: Vec<Vec<u64>>,
    learners: Vec<u64>,
}

impl From<&Membership> for MembershipRecord {
    fn from(membership: &Membership) -> Self {
        let configurations = membership.get_joint_config().iter().map(|voters| voters.iter().copied().collect());
        Self { configurations: configurations.collect(), learners: membership.learner_ids().collect() }
    }
}

impl From<MembershipRecord> for Membership {
    fn from(record: MembershipRecord) -> Self {
        let configurations = record.configurations.into_iter().map(|voters| voters.into_iter().collect()).collect();
        Membership::new_with_defaults(configurations, record.learners)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum PayloadRecord {
    Blank,
    Command(Command),
    Membership(MembershipRecord),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct EntryRecord {
    id: LogIdRecord,
    payload: PayloadRecord,
}

pub(crate) fn encode_entry(entry: &Entry) -> Vec<u8> {
    let payload = match &entry.payload {
        EntryPayload::Blank => PayloadRecord::Blank,
        EntryPayload::Normal(command) => PayloadRecord::Command(command.clone()),
        EntryPayload::Membership(membership) => PayloadRecord::Membership(membership.into()),
    };
    encode_record(RecordKind::RaftEntry, &EntryRecord { id: (&entry.log_id).into(), payload })
}

pub(crate) fn decode_entry(bytes: &[u8]) -> Result<Entry, RecordError> {
    let record: EntryRecord = decode_record(RecordKind::RaftEntry, bytes)?;
    let payload = match record.payload {
        PayloadRecord::Blank => EntryPayload::Blank,
        PayloadRecord::Command(command) => EntryPayload::Normal(command),
        PayloadRecord::Membership(membership) => EntryPayload::Membership(membership.into()),
    };
    Ok(Entry { log_id: record.id.into(), payload })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteRecord {
    term: u64,
    node: u64,
    committed: bool,
}

impl From<&Vote> for VoteRecord {
    fn from(vote: &Vote) -> Self {
        Self { term: vote.leader_id.term, node: vote.leader_id.voted_for, committed: vote.committed }
    }
}

impl From<VoteRecord> for Vote {
    fn from(record: VoteRecord) -> Self {
        Vote { committed: record.committed, ..Vote::new(record.term, record.node) }
    }
}

pub(crate) fn encode_vote(vote: &Vote) -> Vec<u8> {
    encode_record(RecordKind::RaftVote, &VoteRecord::from(vote))
}

pub(crate) fn decode_vote(bytes: &[u8]) -> Result<Vote, RecordError> {
    decode_record::<VoteRecord>(RecordKind::RaftVote, bytes).map(Vote::from)
}

/// The progress of the group. The variants are never reordered: postcard writes their position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum StateRecord {
    Applied { last: Option<LogIdRecord>, membership: AppliedMembership },
    Committed(LogIdRecord),
    Purged(LogIdRecord),
    Left { committed: u64 },
    Extent { states: u32, split: Option<LogIdRecord>, inherited: Option<(u32, LogIdRecord)> },
}

/// A membership and the id of the log entry that introduced it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppliedMembership {
    id: Option<LogIdRecord>,
    membership: MembershipRecord,
}

impl From<&StoredMembership> for AppliedMembership {
    fn from(stored: &StoredMembership) -> Self {
        Self { id: stored.log_id().as_ref().map(LogIdRecord::from), membership: stored.membership().into() }
    }
}

impl From<AppliedMembership> for StoredMembership {
    fn from(record: AppliedMembership) -> Self {
        StoredMembership::new(record.id.map(LogId::from), record.membership.into())
    }
}

/// The position up to which the state has been applied.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Applied {
    pub last: Option<LogId>,
    pub membership: StoredMembership,
}

/// The states of a replica (`one-group-per-partition`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Extent {
    /// Their number. The first has the id of the group.
    pub states: u32,
    /// The entry of the group's last split.
    pub split: Option<LogId>,
    /// Set while the replica has only the rows that it had before a split that it has missed: the id of the group that
    /// they belonged to, and the last entry that was applied there.
    pub inherited: Option<(u32, LogId)>,
}

impl Extent {
    pub(crate) const fn of(states: u32) -> Self {
        Self { states, split: None, inherited: None }
    }
}

pub(crate) fn encode_extent(extent: &Extent) -> Vec<u8> {
    let (split, inherited) = (extent.split.as_ref(), extent.inherited.map(|(group, last)| (group, (&last).into())));
    encode_state(&StateRecord::Extent { states: extent.states, split: split.map(LogIdRecord::from), inherited })
}

pub(crate) fn decode_extent(bytes: &[u8]) -> Result<Extent, RecordError> {
    match decode_state(bytes)? {
        StateRecord::Extent { states: states @ 1.., split, inherited } => {
            let inherited = inherited.map(|(group, last)| (group, last.into()));
            Ok(Extent { states, split: split.map(LogId::from), inherited })
        }
        _ => Err(wrong_state()),
    }
}

fn encode_state(record: &StateRecord) -> Vec<u8> {
    encode_record(RecordKind::RaftState, record)
}

fn decode_state(bytes: &[u8]) -> Result<StateRecord, RecordError> {
    decode_record(RecordKind::RaftState, bytes)
}

fn wrong_state() -> RecordError {
    RecordError::Body { kind: RecordKind::RaftState, reason: "the row holds the wrong kind of record".to_owned() }
}

pub(crate) fn encode_applied(applied: &Applied) -> Vec<u8> {
    let last = applied.last.as_ref().map(LogIdRecord::from);
    encode_state(&StateRecord::Applied { last, membership: (&applied.membership).into() })
}

pub(crate) fn decode_applied(bytes: &[u8]) -> Result<Applied, RecordError> {
    match decode_state(bytes)? {
        StateRecord::Applied { last, membership } => {
            Ok(Applied { last: last.map(LogId::from), membership: membership.into() })
        }
        _ => Err(wrong_state()),
    }
}

pub(crate) fn encode_committed(id: &LogId) -> Vec<u8> {
    encode_state(&StateRecord::Committed(id.into()))
}

pub(crate) fn decode_committed(bytes: &[u8]) -> Result<LogId, RecordError> {
    match decode_state(bytes)? {
        StateRecord::Committed(id) => Ok(id.into()),
        _ => Err(wrong_state()),
    }
}

pub(crate) fn encode_purged(id: &LogId) -> Vec<u8> {
    encode_state(&StateRecord::Purged(id.into()))
}

pub(crate) fn decode_purged(bytes: &[u8]) -> Result<LogId, RecordError> {
    match decode_state(bytes)? {
        StateRecord::Purged(id) => Ok(id.into()),
        _ => Err(wrong_state()),
    }
}

pub(crate) fn encode_left(committed: u64) -> Vec<u8> {
    encode_state(&StateRecord::Left { committed })
}

pub(crate) fn decode_left(bytes: &[u8]) -> Result<u64, RecordError> {
    match decode_state(bytes)? {
        StateRecord::Left { committed } => Ok(committed),
        _ => Err(wrong_state()),
    }
}

/// Wraps an error in the `io::Error` that openraft's storage traits return.
pub(crate) fn io_error(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::other(error)
}

#[cfg(test)]
mod tests;
