//! A group's state machine for openraft: applies commands through the `Machine` and makes snapshots.
//!
//! Invariants:
//! - The machine's writes and the applied position are written to the store in the same batch. The batch is not synced.
//!   The log is synced, and changes that were lost in a crash are applied again from the log.
//! - A reply is sent after its batch is visible.
//! - A batch waits until the holders of read leases know of its entries (apply-after-holders-know).
//! - A command changes only a state that the replica has. After a split, it has no effect on the others.
//! - If the machine returns an error, the group stops, and nothing of the current batch is written.
//! - A snapshot is a view of the store at the time when the snapshot is requested. It is kept only while it is being
//!   sent to a member (see the module `copies`), because overwritten rows of all groups stay on disk as long as a view
//!   is open.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use meridian_index::Machine;
use meridian_index::kv::Overlay;
use meridian_store::{Column, DamagedRow, GroupId, LiveView, Store};
use meridian_types::{NodeId, Planted};
use openraft::alias::SnapshotOf;
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot};
use tokio::sync::{mpsc, watch};

use crate::lease::Lease;
use crate::lease::state::Roster;
use crate::storage::copies::{Checkpoint, Copies};
use crate::storage::extent::{self, Machines, Owned};
use crate::storage::record::{APPLIED_ROW, Applied, Extent, decode_applied, encode_applied, io_error};
use crate::storage::snapshot::{SnapshotData, copy};
use crate::storage::states::StatesView;
use crate::storage::types::{AppliedResponse, Command, Entry, LogId, SnapshotMeta, StoredMembership, TypeConfig};

/// A batch is written when it reaches `BATCH_COMMAND_BYTES` bytes of commands or `BATCH_ENTRIES_MAX` entries.
const BATCH_COMMAND_BYTES: usize = 4 << 20;
const BATCH_ENTRIES_MAX: usize = 1024;

/// The part of a state machine that others can watch.
pub(crate) struct Progress {
    /// The index of the last applied entry; 0 before the first.
    pub index: watch::Sender<u64>,
    /// The term of the last applied entry.
    pub term: watch::Sender<u64>,
    owned: Arc<Owned>,
    lease: Arc<Lease>,
}

impl Progress {
    pub(crate) fn new(lease: Arc<Lease>, owned: Arc<Owned>) -> Self {
        Self { index: watch::Sender::new(0), term: watch::Sender::new(0), owned, lease }
    }

    fn publish(&self, applied: &Applied, changed: impl Iterator<Item = GroupId>, members_changed: bool) {
        let Some(last) = applied.last else { return };
        self.owned.set_changed(changed, last.index);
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
    /// The machine and the rows of each state that the replica had when it started.
    states: Vec<(Arc<dyn Machine>, LiveView)>,
    extent: Extent,
    applied: Applied,
    progress: Progress,
    copies: Arc<Copies>,
    _hold: mpsc::Sender<Infallible>,
}

impl StateMachine {
    /// `hold` is dropped together with the state machine. The `RaftHost` then knows that the store is unused.
    pub(crate) fn open(
        store: Store,
        (group, extent): (GroupId, Extent),
        machines: &Machines,
        progress: Progress,
        copies: Arc<Copies>,
        hold: mpsc::Sender<Infallible>,
    ) -> Result<Self, io::Error> {
        let states = group.states(extent.states).map(|state| (machines.of(state), store.live(state))).collect();
        let row = store.get(Column::Log, group, APPLIED_ROW).map_err(io_error)?;
        let applied = row.map(|row| decode_applied(&row)).transpose().map_err(io_error)?.unwrap_or_default();
        progress.publish(&applied, group.states(extent.states), true);
        Ok(Self { store, group, states, extent, applied, progress, copies, _hold: hold })
    }

    /// Applies consecutive entries as one batch, then replies.
    async fn apply_batch(&mut self, entries: Vec<(Entry, Option<ApplyResponder<TypeConfig>>)>) -> io::Result<()> {
        let Some(last) = entries.last().map(|(entry, _)| entry.log_id.index) else { return Ok(()) };
        self.progress.lease.released(last).await?;
        let (began, count) = (Instant::now(), entries.len() as u32);
        let (mut applied, mut extent) = (self.applied.clone(), self.extent);
        let (mut batch, mut overlays, mut replies) = (self.store.batch(), BTreeMap::new(), Vec::new());
        for (Entry { log_id, payload }, responder) in entries {
            let mut responses = Vec::new();
            match payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(Command::Apply(commands)) => {
                    for (state, command) in commands {
                        responses.push(self.apply_command(&mut overlays, extent.states, (GroupId(state), &command))?);
                    }
                }
                EntryPayload::Normal(Command::Split(at)) => {
                    let kept = at.saturating_sub(self.group.0);
                    if (1..extent.states).contains(&kept) {
                        let (rest, members) = ((GroupId(at), extent.states - kept), applied.membership.membership());
                        extent::found((&self.store, &mut batch), rest, log_id, members)?;
                        extent = Extent { split: Some(log_id), ..Extent::of(kept) };
                        tracing::info!(group = %self.group, new = at, "the group has split");
                    }
                }
                EntryPayload::Membership(membership) => {
                    applied.membership = StoredMembership::new(Some(log_id), membership);
                }
            }
            applied.last = Some(log_id);
            replies.extend(responder.map(|responder| (responder, responses)));
        }
        let changed: Vec<GroupId> = overlays.keys().copied().collect();
        overlays.into_iter().for_each(|(state, overlay)| batch.extend(state, &overlay.into_writes()));
        batch.put(Column::Log, self.group, APPLIED_ROW, &encode_applied(&applied));
        if extent != self.extent {
            extent::write(&mut batch, self.group, &extent);
            self.progress.owned.shrink(extent.states);
            self.copies.drop_incoming();
        }
        self.store.write(batch).map_err(io_error)?;
        let members_changed = applied.membership.log_id() != self.applied.membership.log_id();
        self.progress.publish(&applied, changed.into_iter(), members_changed);
        (self.applied, self.extent) = (applied, extent);
        let took = began.elapsed() / count;
        replies.into_iter().for_each(|(responder, responses)| responder.send(AppliedResponse { responses, took }));
        Ok(())
    }

    /// `None` if the state is not among the first `states`.
    fn apply_command<'s>(
        &'s self,
        overlays: &mut BTreeMap<GroupId, Overlay<'s>>,
        states: u32,
        (state, command): (GroupId, &[u8]),
    ) -> io::Result<Option<Bytes>> {
        let Some(position) = state.0.checked_sub(self.group.0).filter(|position| *position < states) else {
            return Ok(None);
        };
        let (machine, rows) = &self.states[position as usize];
        let response = machine.apply(overlays.entry(state).or_insert_with(|| Overlay::new(rows)), command);
        response.map(Some).map_err(|error| {
            tracing::error!(group = %self.group, %state, %error, "applying an entry failed; the group stops");
            if let Some((key, may_be_dropped)) = error.damaged_row() {
                self.store.note_damaged_row(state, &DamagedRow { key: key.to_owned(), may_be_dropped });
            }
            io_error(error)
        })
    }

    fn checkpoint(&self) -> Checkpoint {
        let Applied { last: last_log_id, membership: last_membership } = self.applied.clone();
        Checkpoint {
            id: meridian_env::entropy::below(1 << 63),
            view: StatesView::new(&self.store, self.group, self.extent.states),
            extent: self.extent,
            meta: SnapshotMeta { last_log_id, last_membership },
        }
    }
}

type HeldSnapshot = SnapshotOf<TypeConfig, SnapshotData>;

fn held(checkpoint: Checkpoint) -> HeldSnapshot {
    Snapshot { meta: checkpoint.meta.clone(), snapshot: SnapshotData::Held(checkpoint) }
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
                bytes += command.size();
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
        SnapshotBuilder { checkpoint: self.checkpoint(), _hold: self._hold.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: SnapshotData) -> Result<(), io::Error> {
        let applied = Applied { last: meta.last_log_id, membership: meta.last_membership.clone() };
        let row = encode_applied(&applied);
        let group = self.group;
        let (installation, sent) = match data {
            SnapshotData::Received(installation, sent) => (installation, sent),
            SnapshotData::Held(held) => (copy(&held.view, &self.store, (group, held.extent.states))?, held.extent),
        };
        let extent = Extent { states: sent.states.min(self.extent.states), ..sent };
        self.progress.owned.shrink(extent.states);
        let finished = installation.finish(extent.states, |batch| {
            batch.put(Column::Log, group, APPLIED_ROW, &row);
            extent::write(batch, group, &extent);
            extent::shrink(batch, group, (&self.extent, self.applied.last), extent.states);
            let rest = (group.plus(extent.states), self.extent.states - extent.states);
            if let Some(split) = sent.split.filter(|_| rest.1 > 0 && Planted::MissedSplitKeepsRows.is_enabled()) {
                drop(extent::found((&self.store, batch), rest, split, applied.membership.membership()));
            }
        });
        finished.map_err(io_error)?;
        // Sync before returning, because the leader then relies on the snapshot, and the log before the snapshot is
        // removed.
        self.store.synced().await.map_err(io_error)?;
        tracing::info!(%group, last = ?meta.last_log_id, "installed a snapshot");
        (self.applied, self.extent) = (applied, extent);
        self.progress.publish(&self.applied, group.states(extent.states), true);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<HeldSnapshot>, io::Error> {
        // Reuse the snapshot that is being sent, so that an interrupted transfer can resume.
        if let Some(checkpoint) = self.copies.checkpoint() {
            return Ok(Some(held(checkpoint)));
        }
        // Before anything has been applied there is no snapshot.
        Ok(self.applied.last.map(|_| held(self.checkpoint())))
    }
}

/// Makes a snapshot of the present state.
pub(crate) struct SnapshotBuilder {
    checkpoint: Checkpoint,
    /// The builder runs in a task of its own, and its view keeps the store open. So stopping the group waits for it.
    _hold: mpsc::Sender<Infallible>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<HeldSnapshot, io::Error> {
        Ok(held(self.checkpoint.clone()))
    }
}
