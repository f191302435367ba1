//! A group's state machine for openraft: applies commands through the `Machine` and makes snapshots.
//!
//! Invariants:
//! - The machine's writes and the applied position are written to the store in the same batch. The batch is not synced.
//!   The log is synced, and changes that were lost in a crash are applied again from the log.
//! - A reply is sent after its batch is visible.
//! - A batch waits until the holders of read leases know of its entries (apply-after-holders-know).
//! - If the machine returns an error, the group stops, and nothing of the current batch is written.
//! - A snapshot is a view of the store at the time when the snapshot is requested. It is kept only while it is being
//!   sent to a member (see the module `copies`), because overwritten rows of all groups stay on disk as long as a view
//!   is open.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use futures::{Stream, StreamExt};
use meridian_index::Machine;
use meridian_index::kv::Overlay;
use meridian_store::{Column, GroupId, GroupView, LiveView, Store};
use meridian_types::NodeId;
use openraft::alias::SnapshotOf;
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot};
use tokio::sync::{mpsc, watch};

use crate::lease::Lease;
use crate::lease::state::Roster;
use crate::storage::copies::{Checkpoint, Copies};
use crate::storage::record::{APPLIED_ROW, Applied, decode_applied, encode_applied, io_error};
use crate::storage::snapshot::{SnapshotData, copy};
use crate::storage::types::{AppliedResponse, Entry, LogId, SnapshotMeta, StoredMembership, TypeConfig};

/// A batch is written when it reaches `BATCH_COMMAND_BYTES` bytes of commands or `BATCH_ENTRIES_MAX` entries.
const BATCH_COMMAND_BYTES: usize = 4 << 20;
const BATCH_ENTRIES_MAX: usize = 1024;

/// The part of a state machine that others can watch.
pub(crate) struct Progress {
    /// The index of the last applied entry; 0 before the first.
    pub index: watch::Sender<u64>,
    /// The term of the last applied entry.
    pub term: watch::Sender<u64>,
    lease: Arc<Lease>,
}

impl Progress {
    pub(crate) fn new(lease: Arc<Lease>) -> Self {
        Self { index: watch::Sender::new(0), term: watch::Sender::new(0), lease }
    }

    fn publish(&self, applied: &Applied, members_changed: bool) {
        let Some(last) = applied.last else { return };
        self.index.send_replace(last.index);
        self.term.send_if_modified(|term| std::mem::replace(term, last.leader_id.term) != last.leader_id.term);
        self.lease.set_applied((last.leader_id.term, last.index), members_changed.then(|| roster(&applied.membership)));
    }
}

fn roster(stored: &StoredMembership) -> Roster {
    let node = |id: &u64| NodeId(u32::try_from(*id).expect("raft ids are node ids, which have 32 bits"));
    Roster {
        index: stored.log_id().map_or(0, |id| id.index),
        voters: stored.membership().get_joint_config().iter().map(|set| set.iter().map(node).collect()).collect(),
        members: stored.nodes().map(|(id, ())| node(id)).collect(),
    }
}

pub(crate) struct StateMachine {
    store: Store,
    group: GroupId,
    machine: Arc<dyn Machine>,
    live: LiveView,
    applied: Applied,
    progress: Progress,
    copies: Arc<Copies>,
    _hold: mpsc::Sender<Infallible>,
}

impl StateMachine {
    /// `hold` is dropped together with the state machine. The `RaftHost` then knows that the store is unused.
    pub(crate) fn open(
        store: Store,
        group: GroupId,
        machine: Arc<dyn Machine>,
        progress: Progress,
        copies: Arc<Copies>,
        hold: mpsc::Sender<Infallible>,
    ) -> Result<Self, io::Error> {
        let live = store.live(group);
        let row = store.get(Column::Log, group, APPLIED_ROW).map_err(io_error)?;
        let applied = row.map(|row| decode_applied(&row)).transpose().map_err(io_error)?.unwrap_or_default();
        progress.publish(&applied, true);
        Ok(Self { store, group, machine, live, applied, progress, copies, _hold: hold })
    }

    /// Applies consecutive entries as one batch, then replies.
    async fn apply_batch(&mut self, entries: Vec<(Entry, Option<ApplyResponder<TypeConfig>>)>) -> io::Result<()> {
        let Some(last) = entries.last().map(|(entry, _)| entry.log_id.index) else { return Ok(()) };
        self.progress.lease.released(last).await?;
        let mut applied = self.applied.clone();
        let mut overlay = Overlay::new(&self.live);
        let mut responses = Vec::new();
        for (entry, responder) in entries {
            let response = match entry.payload {
                EntryPayload::Blank => AppliedResponse::default(),
                EntryPayload::Normal(command) => {
                    AppliedResponse(self.machine.apply(&mut overlay, &command.0).map_err(|error| {
                        tracing::error!(group = %self.group, index = entry.log_id.index, %error,
                            "applying an entry failed; the group stops");
                        io_error(error)
                    })?)
                }
                EntryPayload::Membership(membership) => {
                    applied.membership = StoredMembership::new(Some(entry.log_id), membership);
                    AppliedResponse::default()
                }
            };
            applied.last = Some(entry.log_id);
            responses.extend(responder.map(|responder| (responder, response)));
        }
        let mut batch = self.store.batch();
        batch.extend(self.group, &overlay.into_writes());
        batch.put(Column::Log, self.group, APPLIED_ROW, &encode_applied(&applied));
        self.store.write(batch).map_err(io_error)?;
        self.progress.publish(&applied, applied.membership.log_id() != self.applied.membership.log_id());
        self.applied = applied;
        for (responder, response) in responses {
            responder.send(response);
        }
        Ok(())
    }
}

type HeldSnapshot = SnapshotOf<TypeConfig, SnapshotData>;

fn held(checkpoint: Checkpoint) -> HeldSnapshot {
    Snapshot { meta: checkpoint.meta.clone(), snapshot: SnapshotData::Held(checkpoint) }
}

/// Wraps a view of the store as an openraft snapshot.
fn snapshot(view: GroupView) -> io::Result<HeldSnapshot> {
    let applied = applied_in(&view)?;
    let meta = SnapshotMeta { last_log_id: applied.last, last_membership: applied.membership };
    Ok(held(Checkpoint { id: meridian_env::entropy::below(1 << 63), view, meta }))
}

/// Reads the applied position from a view. The position is from the same point in time as the view's rows.
pub(crate) fn applied_in(view: &GroupView) -> io::Result<Applied> {
    let row = view.log_row(APPLIED_ROW).map_err(io_error)?;
    Ok(row.map(|row| decode_applied(&row)).transpose().map_err(io_error)?.unwrap_or_default())
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied.last, self.applied.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            if let EntryPayload::Normal(command) = &entry.payload {
                bytes += command.0.len();
            }
            // The next entry has to wait for the new members.
            let changes_members = matches!(entry.payload, EntryPayload::Membership(_));
            batch.push((entry, responder));
            if changes_members || bytes >= BATCH_COMMAND_BYTES || batch.len() >= BATCH_ENTRIES_MAX {
                self.apply_batch(std::mem::take(&mut batch)).await?;
                bytes = 0;
            }
        }
        self.apply_batch(batch).await
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { view: self.store.view(self.group), _hold: self._hold.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: SnapshotData) -> Result<(), io::Error> {
        let applied = Applied { last: meta.last_log_id, membership: meta.last_membership.clone() };
        let row = encode_applied(&applied);
        let group = self.group;
        let installation = match data {
            SnapshotData::Received(installation) => installation,
            SnapshotData::Held(checkpoint) => copy(&checkpoint.view, &self.store, group)?,
        };
        installation.finish(|batch| batch.put(Column::Log, group, APPLIED_ROW, &row)).map_err(io_error)?;
        // Sync before returning, because the leader then relies on the snapshot, and the log before the snapshot is
        // removed.
        self.store.synced().await.map_err(io_error)?;
        tracing::info!(%group, last = ?meta.last_log_id, "installed a snapshot");
        self.applied = applied;
        self.progress.publish(&self.applied, true);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<HeldSnapshot>, io::Error> {
        // Reuse the snapshot that is being sent, so that an interrupted transfer can resume.
        if let Some(checkpoint) = self.copies.checkpoint() {
            return Ok(Some(held(checkpoint)));
        }
        // Before anything has been applied there is no snapshot.
        if self.applied.last.is_none() { Ok(None) } else { snapshot(self.store.view(self.group)).map(Some) }
    }
}

/// Makes a snapshot of the present state.
pub(crate) struct SnapshotBuilder {
    view: GroupView,
    /// The builder runs in a task of its own, and its view keeps the store open. So stopping the group waits for it.
    _hold: mpsc::Sender<Infallible>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<HeldSnapshot, io::Error> {
        snapshot(self.view.clone())
    }
}
