//! Starts and removes the partition replicas of this node when the plan changes. The plan lists the members of each
//! raft group.
//!
//! A new replica is used for reads and proposals once it has caught up; until then, calls go to the other nodes, as
//! they do for a partition that has no local replica. If the plan no longer includes a local replica, the replica stays
//! in its group until the group has committed a membership change that removes this node. Then new calls go to the
//! other nodes, the calls in progress finish, and the replica's rows are deleted.
//!
//! Invariants: after startup, only `Follower` (the task that follows the plan) starts and removes replicas. Failed
//! steps are retried. All calls to a partition go through its `Slot`. Every partition always has a slot, with or
//! without a local replica.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_env::HybridClock;
use meridian_index::{IndexMachine, queries};
use meridian_raft::{ForwardHandler, Group, GroupMembers, RaftError, RaftHost};
use meridian_store::GroupId;
use meridian_types::{DatacenterId, PartitionId};
use meridian_workers::{Health, Workers};
use parking_lot::RwLock;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;

use crate::MetaError;
use crate::proposer::Proposer;
use crate::slot::{PROPOSALS_WAITING_MAX, Slot};

/// How often replicas that join or leave are checked.
const CHANGE_INTERVAL: Duration = Duration::from_millis(500);
/// How long one check waits for a new replica to catch up with its leader.
const CATCH_UP_WAIT: Duration = Duration::from_millis(250);

/// One slot per partition, ordered by partition id, followed by the slot of the catalog (the partition that stores
/// buckets and users).
pub(crate) struct Slots {
    slots: Vec<RwLock<Arc<Slot>>>,
}

impl Slots {
    pub(crate) fn new(slots: Vec<Arc<Slot>>) -> Arc<Self> {
        Arc::new(Self { slots: slots.into_iter().map(RwLock::new).collect() })
    }

    pub(crate) fn get(&self, index: usize) -> Option<Arc<Slot>> {
        Some(self.slots.get(index)?.read().clone())
    }

    pub(crate) fn last(&self) -> Option<Arc<Slot>> {
        self.get(self.slots.len().checked_sub(1)?)
    }

    pub(crate) fn all(&self) -> Vec<Arc<Slot>> {
        self.slots.iter().map(|slot| slot.read().clone()).collect()
    }

    fn replace(&self, index: usize, slot: Arc<Slot>) {
        *self.slots[index].write() = slot;
    }
}

/// The resources of the node that a replica needs.
#[derive(Clone)]
pub(crate) struct Starter {
    pub(crate) datacenter: DatacenterId,
    pub(crate) host: Arc<RaftHost>,
    pub(crate) clock: Arc<HybridClock>,
    pub(crate) activity: Arc<Notify>,
    pub(crate) advanced: Arc<watch::Sender<u64>>,
    pub(crate) workers: Workers,
    /// The time limit of every call.
    pub(crate) wait: Duration,
}

/// A replica with its tasks.
pub(crate) struct Replica {
    slot: Arc<Slot>,
    proposer: JoinHandle<()>,
    following: JoinHandle<()>,
}

impl Replica {
    pub(crate) fn slot(&self) -> Arc<Slot> {
        self.slot.clone()
    }
}

impl Starter {
    pub(crate) fn machine(&self, partition: PartitionId) -> Arc<IndexMachine> {
        Arc::new(IndexMachine { datacenter: self.datacenter, partition })
    }

    /// Creates the slot of a partition that has no replica on this node. Its calls go to other nodes.
    pub(crate) fn remote(&self, partition: PartitionId, members: &GroupMembers) -> Arc<Slot> {
        let route = self.host.route(GroupId::partition(partition), members.clone(), None);
        Arc::new(Slot::new(partition, route, None, self.wait))
    }

    /// At the node's start, starts the replica that it has stored or has to found, if any.
    pub(crate) async fn open(
        &self,
        partition: PartitionId,
        members: &GroupMembers,
    ) -> Result<Option<Replica>, MetaError> {
        let (host, id, machine) = (&self.host, GroupId::partition(partition), self.machine(partition));
        let unavailable = |error: RaftError| MetaError::Unavailable { partition, reason: format!("start: {error}") };
        let group = if host.has_replica(id).map_err(unavailable)? {
            // Start the replica even if the plan moves it elsewhere. This node is a member until the group removes it.
            host.join_group(id, machine, members.clone()).await
        } else if host.founds_groups() && members.holds(host.node()) {
            host.start_group(id, machine, members.clone()).await
        } else {
            return Ok(None);
        };
        self.serve(partition, members, group.map_err(unavailable)?).await.map(Some)
    }

    /// Starts the proposer and creates the slot for a group that has just been started. The slot then accepts
    /// proposals. After an error the group is stopped, because it could otherwise lead without a proposer.
    pub(crate) async fn serve(
        &self,
        partition: PartitionId,
        members: &GroupMembers,
        group: Group,
    ) -> Result<Replica, MetaError> {
        let id = GroupId::partition(partition);
        let state = queries::state(&group.view());
        if state.is_err() {
            self.host.stop_group(id).await;
        }
        let state = state.map_err(|error| MetaError::Damaged { partition, reason: error.to_string() })?;
        self.clock.observe(state.greatest);
        let (sender, queue) = mpsc::channel(PROPOSALS_WAITING_MAX);
        let proposer = Proposer::new(
            self.datacenter,
            partition,
            group.clone(),
            self.clock.clone(),
            queue,
            self.activity.clone(),
            self.workers.clone(),
        );
        let following = follow(group.applied(), self.advanced.clone());
        let route = self.host.route(id, members.clone(), Some(group));
        let slot = Arc::new(Slot::new(partition, route, Some(sender), self.wait));
        let handler: Arc<dyn ForwardHandler> = slot.clone();
        self.host.handle_forwarded(id, &handler);
        let proposer = self.workers.run_to_end(format!("proposer of partition {partition}"), |_| proposer.run());
        Ok(Replica { slot, proposer, following: self.workers.task("applied entries", following) })
    }
}

/// The members of each group, in the order of the slots.
pub(crate) type Plan = Vec<GroupMembers>;

/// Makes the replicas of this node follow the plan.
pub(crate) struct Follower {
    pub(crate) starter: Starter,
    pub(crate) slots: Arc<Slots>,
    /// `None` from startup until the current plan is known.
    pub(crate) plan: watch::Receiver<Option<Arc<Plan>>>,
    pub(crate) partitions: Vec<PartitionId>,
    /// The plan by which the slots currently route their calls.
    pub(crate) routed: Plan,
    /// The running replicas, including those that are catching up and are not in their slots yet.
    pub(crate) replicas: BTreeMap<PartitionId, Replica>,
    /// Partitions whose local replica is no longer used, but whose rows are not deleted yet.
    pub(crate) leaving: BTreeSet<PartitionId>,
    /// Partitions whose replica can't start before the store is repaired.
    pub(crate) damaged: BTreeSet<PartitionId>,
}

impl Follower {
    /// Runs until its workers stop. It is not interrupted while it starts or deletes a replica.
    pub(crate) async fn run(mut self, health: Health) {
        loop {
            let is_done = self.follow_plan(&health).await;
            if is_done {
                health.succeeded();
            }
            tokio::select! {
                () = self.starter.workers.stopped() => break,
                changed = self.plan.changed() => if changed.is_err() { break },
                () = tokio::time::sleep(CHANGE_INTERVAL), if !is_done => {}
            }
        }
    }

    /// Returns whether every replica is where the plan places it.
    async fn follow_plan(&mut self, health: &Health) -> bool {
        let Some(plan) = self.plan.borrow_and_update().clone() else { return true };
        let node = self.starter.host.node();
        let (mut joining, mut leaving) = (Vec::new(), Vec::new());
        for (index, members) in plan.iter().enumerate() {
            let partition = self.partitions[index];
            let slot = self.slots.get(index).expect("each partition has a slot");
            if self.routed[index] != *members {
                slot.route.change_members(&self.routed[index], members);
                self.routed[index] = members.clone();
            }
            if let Some(group) = self.replicas.get(&partition).and_then(|replica| replica.slot.route.here()) {
                group.change_members(members.clone());
            }
            let is_known = self.replicas.contains_key(&partition);
            match members.holds(node) {
                _ if self.damaged.contains(&partition) => {}
                true if !is_known || slot.route.here().is_none() => joining.push(index),
                false if is_known || self.leaving.contains(&partition) => leaving.push(index),
                _ => {}
            }
        }
        let is_done = joining.is_empty() && leaving.is_empty();
        let joined = futures::future::join_all(joining.iter().map(|index| self.has_caught_up(*index))).await;
        for (index, has_caught_up) in joining.into_iter().zip(joined) {
            if self.starter.workers.is_stopped() {
                return false;
            }
            self.join(index, &plan[index], has_caught_up, health).await;
        }
        for index in leaving {
            let id = GroupId::partition(self.partitions[index]);
            let has_left = tokio::select! {
                () = self.starter.workers.stopped() => return false,
                has_left = self.starter.host.has_left(id, &plan[index]) => has_left,
            };
            if has_left {
                self.leave(index, &plan[index], health).await;
            }
        }
        is_done
    }

    /// Whether a new replica has everything that was committed a moment ago.
    async fn has_caught_up(&self, index: usize) -> bool {
        let Some(replica) = self.replicas.get(&self.partitions[index]) else { return false };
        replica.slot.route.read(CATCH_UP_WAIT).await.is_ok()
    }

    /// Starts the replica if it is not running yet. Once the replica has caught up, a later call of `join` puts the
    /// replica into its slot.
    async fn join(&mut self, index: usize, members: &GroupMembers, has_caught_up: bool, health: &Health) {
        let partition = self.partitions[index];
        if let Some(replica) = self.replicas.get(&partition) {
            if has_caught_up {
                tracing::info!(%partition, "a new replica has caught up");
                self.slots.replace(index, replica.slot());
            }
            return;
        }
        let machine = self.starter.machine(partition);
        let started = self.starter.host.join_group(GroupId::partition(partition), machine, members.clone()).await;
        let replica = match started {
            Ok(group) => {
                group.change_members(members.clone());
                self.starter.serve(partition, members, group).await
            }
            Err(error) => Err(MetaError::Unavailable { partition, reason: format!("start: {error}") }),
        };
        match replica {
            Ok(replica) => {
                self.leaving.remove(&partition);
                self.replicas.insert(partition, replica);
            }
            Err(error) => {
                tracing::warn!(%error, "could not start a new replica; will retry");
                health.failed(error);
            }
        }
    }

    /// Routes new calls to the other nodes, waits for the calls in progress, and deletes the replica.
    async fn leave(&mut self, index: usize, members: &GroupMembers, health: &Health) {
        let partition = self.partitions[index];
        if let Some(replica) = self.replicas.remove(&partition) {
            self.leaving.insert(partition);
            self.slots.replace(index, self.starter.remote(partition, members));
            let Replica { slot, mut proposer, following } = replica;
            drop(slot);
            // The proposer exits when the last call releases the old slot. Each call has a time limit, so this wait is
            // bounded.
            if tokio::time::timeout(self.starter.wait * 2, &mut proposer).await.is_err() {
                proposer.abort();
            }
            following.abort();
        }
        match self.starter.host.leave_group(GroupId::partition(partition), members).await {
            Ok(true) => {
                self.leaving.remove(&partition);
            }
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(%partition, %error, "the replica of a partition is not deleted yet");
                health.failed(error);
            }
        }
    }
}

/// Increments `advanced` whenever the group applies log entries, until the group stops.
async fn follow(mut applied: watch::Receiver<u64>, advanced: Arc<watch::Sender<u64>>) {
    while applied.changed().await.is_ok() {
        advanced.send_modify(|count| *count += 1);
    }
}
