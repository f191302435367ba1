//! Starts and removes this node's replicas when the plan changes or a group splits. The plan lists the partitions and
//! the members of each raft group.
//!
//! A new replica is used for reads and proposals once it has caught up; until then, calls go to the other nodes, as
//! they do for a partition that has no local replica. A replica that a split has founded here is used at once. If the
//! plan no longer includes a local replica, the replica stays in its group until the group has committed a membership
//! change that removes this node. Then new calls go to the other nodes, the calls in progress finish, and the replica's
//! rows are deleted.
//!
//! Invariants: after startup, only `Follower` (the task that follows the plan) starts and removes replicas. Failed
//! steps are retried. All calls to a partition go through its `Slot`. Every partition always has a slot, with or
//! without a local replica.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use meridian_env::HybridClock;
use meridian_index::IndexMachine;
use meridian_raft::{ForwardHandler, Group, GroupMembers, Machines, RaftError, RaftHost};
use meridian_store::GroupId;
use meridian_types::{DatacenterId, PartitionId};
use meridian_workers::{Health, Workers};
use parking_lot::RwLock;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;

use crate::MetaError;
use crate::level::LevelInForce;
use crate::proposer::{Proposer, observe_greatest, states};
use crate::slot::{Bodies, PROPOSALS_WAITING_MAX, Slot};

/// How often replicas that join or leave are checked.
const CHANGE_INTERVAL: Duration = Duration::from_millis(500);
/// How long one check waits for a new replica to catch up with its leader.
const CATCH_UP_WAIT: Duration = Duration::from_millis(250);

/// One slot per partition, ordered by partition id, followed by the slot of the catalog (the partition that stores
/// buckets and users).
pub(crate) struct Slots {
    slots: Vec<RwLock<Arc<Slot>>>,
    /// The running replicas by their ids, each with the `busy_us` of its proposer.
    groups: RwLock<BTreeMap<GroupId, (Group, Arc<AtomicU64>)>>,
}

/// The size and the load of a group of partitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupLoad {
    pub partitions: Range<u16>,
    /// Its versions, delete markers, uploads and parts.
    pub rows: u64,
    /// The time that `apply` has spent on the writes of this datacenter's clients, while this replica was the leader.
    pub busy: Duration,
}

impl Slots {
    pub(crate) fn new(slots: Vec<Arc<Slot>>) -> Arc<Self> {
        Arc::new(Self { slots: slots.into_iter().map(RwLock::new).collect(), groups: RwLock::default() })
    }

    fn place(&self, partition: PartitionId) -> Option<&RwLock<Arc<Slot>>> {
        let (catalog, partitions) = self.slots.split_last()?;
        if partition.is_catalog() { Some(catalog) } else { partitions.get(usize::from(partition.0)) }
    }

    pub(crate) fn get(&self, partition: PartitionId) -> Option<Arc<Slot>> {
        Some(self.place(partition)?.read().clone())
    }

    pub(crate) fn all(&self) -> Vec<Arc<Slot>> {
        self.slots.iter().map(|slot| slot.read().clone()).collect()
    }

    fn replace(&self, slot: Arc<Slot>) {
        let place = self.place(slot.partition).expect("each partition has a slot");
        *place.write() = slot;
    }

    /// The loads of the groups of partitions that this node leads.
    pub(crate) fn loads(&self) -> Result<Vec<GroupLoad>, MetaError> {
        let groups: Vec<_> = self.groups.read().range(GroupId::PARTITIONS..).map(|(_, it)| it.clone()).collect();
        let led = groups.iter().filter(|(group, _)| group.leadership().borrow().serving);
        led.map(|(group, busy_us)| {
            let (states, first) = (states(group).collect::<Result<Vec<_>, _>>()?, group.id().to_partition().0);
            Ok(GroupLoad {
                partitions: first..first + states.len() as u16,
                rows: states.iter().map(|state| state.usage.stored().count).sum(),
                busy: Duration::from_micros(busy_us.load(Ordering::Relaxed)),
            })
        })
        .collect()
    }
}

/// The members of each group, by its id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Plan(pub(crate) BTreeMap<GroupId, GroupMembers>);

impl Plan {
    /// `groups` are in the order of their partitions.
    pub(crate) fn new(groups: impl IntoIterator<Item = GroupMembers>, catalog: GroupMembers) -> Self {
        let mut next = GroupId::PARTITIONS;
        let with_id = |members: GroupMembers| {
            let id = next;
            next = id.plus(members.states());
            (id, members)
        };
        Self(groups.into_iter().map(with_id).chain([(GroupId::CATALOG, catalog)]).collect())
    }

    /// The members of the group that has a state.
    pub(crate) fn of(&self, state: GroupId) -> &GroupMembers {
        self.0.range(..=state).next_back().expect("the catalog is the first state").1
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
    /// Notified when a replica has lost partitions.
    pub(crate) split: Arc<Notify>,
    pub(crate) workers: Workers,
    /// The time limit of every call.
    pub(crate) wait: Duration,
    pub(crate) bodies: Bodies,
    pub(crate) level: LevelInForce,
}

/// A replica with its tasks.
struct Replica {
    group: Group,
    /// One for each partition that it had when it started.
    slots: Vec<Arc<Slot>>,
    /// Whether calls go to its slots.
    is_used: bool,
    proposer: JoinHandle<()>,
    following: JoinHandle<()>,
}

fn unavailable(group: GroupId, error: &RaftError) -> MetaError {
    MetaError::Unavailable { partition: group.to_partition(), reason: format!("start: {error}") }
}

impl Starter {
    fn machines(&self) -> Machines {
        let datacenter = self.datacenter;
        Machines::new(move |state| Arc::new(IndexMachine { datacenter, partition: state.to_partition() }))
    }

    /// Creates the slot of a partition that has no replica on this node. Its calls go to other nodes.
    pub(crate) fn remote(&self, partition: PartitionId, plan: &Plan) -> Arc<Slot> {
        let state = GroupId::partition(partition);
        Arc::new(Slot::new(
            partition,
            self.host.route(state, plan.of(state).clone(), None),
            None,
            self.wait,
            self.bodies.clone(),
            self.level.clone(),
        ))
    }
}

/// Makes the replicas of this node follow the plan.
pub(crate) struct Follower {
    starter: Starter,
    slots: Arc<Slots>,
    /// `None` from startup until the current plan is known.
    plan: watch::Receiver<Option<Arc<Plan>>>,
    /// The plan by which the slots currently route their calls.
    routed: Arc<Plan>,
    /// The running replicas, including those that are catching up and are not in their slots yet.
    replicas: BTreeMap<GroupId, Replica>,
    /// Groups whose local replica is no longer used, but whose rows are not deleted yet.
    leaving: BTreeSet<GroupId>,
    /// Groups whose replica can't start before the store is repaired.
    damaged: BTreeSet<GroupId>,
}

impl Follower {
    /// Starts the replicas that this node has stored, or has to found by the plan `first`.
    pub(crate) async fn open(
        starter: Starter,
        slots: Arc<Slots>,
        first: Plan,
        plan: watch::Receiver<Option<Arc<Plan>>>,
    ) -> Result<Self, MetaError> {
        let (host, first, (replicas, leaving, damaged)) = (starter.host.clone(), Arc::new(first), Default::default());
        let mut follower = Self { starter, slots, plan, routed: first.clone(), replicas, leaving, damaged };
        // In ascending order, because a replica that starts may apply a split.
        let mut next = GroupId::CATALOG;
        for id in std::iter::once(GroupId::CATALOG).chain(GroupId::PARTITIONS.states(follower.partitions().into())) {
            if id < next {
                continue;
            }
            let founds = host.founds_groups() && first.0.get(&id).is_some_and(|members| members.holds(host.node()));
            // A stored replica starts even if the plan moves it elsewhere: it is a member until its group removes it.
            let started = match host.has_replica(id) {
                Ok(false) if !founds => continue,
                Ok(is_stored) => follower.start(id, !is_stored, true).await,
                Err(error) => Err(unavailable(id, &error)),
            };
            match started {
                // The node must run, to serve the other groups and to report the damage.
                Err(error) if host.is_store_damaged() => {
                    tracing::error!(group = %id, %error, "a damaged replica can't start; the node runs without it");
                    follower.damaged.insert(id);
                }
                started => next = started?.and_then(|group| group.states().last()).unwrap_or(id).plus(1),
            }
        }
        let stored = follower.replicas.iter().map(|(id, it)| (*id, it.slots.len() as u32)).collect();
        follower.fill_slots(&stored);
        Ok(follower)
    }

    fn partitions(&self) -> u16 {
        (self.slots.slots.len() - 1) as u16
    }

    /// Starts a replica with its proposer. Returns `None` if another replica still has its partitions.
    async fn start(&mut self, id: GroupId, founds: bool, is_used: bool) -> Result<Option<Group>, MetaError> {
        let Starter { datacenter, host, clock, activity, advanced, split, workers, wait, bodies, level } =
            &self.starter;
        let (machines, members) = (self.starter.machines(), self.routed.of(id).clone());
        let started = match founds {
            true => host.start_group(id, machines, members.clone()).await,
            false => host.join_group(id, machines, members.clone()).await,
        };
        let group = match started {
            Err(RaftError::NotSplit { .. }) => return Ok(None),
            started => started.map_err(|error| unavailable(id, &error))?,
        };
        // With a damaged store, the other partitions of the group are still served.
        if let Some((_, error)) = observe_greatest(&group, clock).pop_first().filter(|_| !host.is_store_damaged()) {
            // It could otherwise lead without a proposer.
            host.stop_group(id).await;
            return Err(error);
        }
        let (sender, queue) = mpsc::channel(PROPOSALS_WAITING_MAX);
        let slot = |state: GroupId| {
            let route = host.route(state, members.clone(), Some(group.clone()));
            let slot = Arc::new(Slot::new(
                state.to_partition(),
                route,
                Some(sender.clone()),
                *wait,
                bodies.clone(),
                level.clone(),
            ));
            host.handle_forwarded(state, &(slot.clone() as Arc<dyn ForwardHandler>));
            slot
        };
        let slots: Vec<_> = group.states().map(slot).collect();
        let proposer = Proposer::new(
            *datacenter,
            group.clone(),
            clock.clone(),
            queue,
            activity.clone(),
            workers.clone(),
            level.clone(),
        );
        self.slots.groups.write().insert(id, (group.clone(), proposer.busy_us.clone()));
        let proposer = workers.run_to_end(format!("proposer of group {id}"), |_| proposer.run());
        let following = workers.task("applied entries", follow(group.clone(), advanced.clone(), split.clone()));
        self.replicas.insert(id, Replica { group: group.clone(), slots, is_used, proposer, following });
        self.leaving.remove(&id);
        Ok(Some(group))
    }

    /// Runs until its workers stop. It is not interrupted while it starts or deletes a replica.
    pub(crate) async fn run(mut self, health: Health) {
        loop {
            let followed = self.follow_plan().await;
            let is_done = followed == Ok(true);
            match followed {
                Ok(true) => health.succeeded(),
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(%error, "could not start or delete a replica; will retry");
                    health.failed(error);
                }
            }
            tokio::select! {
                () = self.starter.workers.stopped() => break,
                changed = self.plan.changed() => if changed.is_err() { break },
                () = self.starter.split.notified() => {}
                () = tokio::time::sleep(CHANGE_INTERVAL), if !is_done => {}
            }
        }
    }

    /// Returns whether every replica is where the plan places it. After a failure, the other groups are still handled.
    async fn follow_plan(&mut self) -> Result<bool, MetaError> {
        let plan = self.plan.borrow_and_update().clone();
        if let Some(plan) = plan.as_ref().filter(|plan| **plan != self.routed) {
            for slot in self.slots.all() {
                let (before, after) = (self.routed.of(slot.state()), plan.of(slot.state()));
                if before != after {
                    slot.route.change_members(before, after);
                }
            }
            self.routed = plan.clone();
        }
        let mut failure = self.follow_splits().await.err();
        let Some(plan) = plan else { return failure.map_or(Ok(true), Err) };
        let (node, stored) = (self.starter.host.node(), self.stored()?);
        let (mut joining, mut leaving) = (Vec::new(), Vec::new());
        for (id, members) in plan.0.iter().filter(|(id, _)| !self.damaged.contains(id)) {
            let replica = self.replicas.get(id).inspect(|replica| replica.group.change_members(members.clone()));
            match members.holds(node) {
                true if replica.is_none_or(|replica| !replica.is_used) => joining.push(*id),
                false if stored.contains_key(id) => leaving.push(*id),
                _ => {}
            }
        }
        // Also a replica that has missed a split which the plan does not have yet.
        let is_done = joining.is_empty() && leaving.is_empty() && self.replicas.values().all(|it| it.is_used);
        let unused: Vec<GroupId> = self.replicas.iter().filter(|(_, it)| !it.is_used).map(|(id, _)| *id).collect();
        let caught_up = unused.iter().map(|id| self.replicas[id].slots[0].route.read(CATCH_UP_WAIT));
        let caught_up: Vec<bool> = futures::future::join_all(caught_up).await.iter().map(Result::is_ok).collect();
        for (id, _) in unused.iter().zip(caught_up).filter(|(_, has_caught_up)| *has_caught_up) {
            tracing::info!(group = %id, "a new replica has caught up");
            self.replicas.entry(*id).and_modify(|replica| replica.is_used = true);
        }
        self.fill_slots(&stored);
        for id in joining {
            if !self.replicas.contains_key(&id) && !self.starter.workers.is_stopped() {
                let started = self.start(id, false, false).await;
                let started = started.map(|group| group.inspect(|group| group.change_members(plan.0[&id].clone())));
                failure = started.err().or(failure);
            }
        }
        for id in leaving {
            let has_left = tokio::select! {
                () = self.starter.workers.stopped() => return Ok(false),
                has_left = self.starter.host.has_left(id, &plan.0[&id]) => has_left,
            };
            if has_left {
                failure = self.leave(id, &stored).await.err().or(failure);
            }
        }
        failure.map_or(Ok(is_done), Err)
    }

    /// The number of states of each stored replica.
    fn stored(&self) -> Result<BTreeMap<GroupId, u32>, MetaError> {
        let stored = self.starter.host.stored_groups(self.partitions());
        let stored = stored.map_err(|error| unavailable(GroupId::PARTITIONS, &error))?;
        let has_catalog = self.replicas.contains_key(&GroupId::CATALOG) || self.leaving.contains(&GroupId::CATALOG);
        Ok(stored.into_iter().chain(has_catalog.then_some((GroupId::CATALOG, 1))).collect())
    }

    /// Starts the stored replicas that do not run: those that splits have founded, and new ones that were still empty
    /// when the node stopped.
    async fn follow_splits(&mut self) -> Result<(), MetaError> {
        let (stored, mut failure) = (self.stored()?, None);
        for &id in stored.keys() {
            if self.replicas.contains_key(&id) || self.leaving.contains(&id) || self.damaged.contains(&id) {
                continue;
            }
            let before = self.slots.get(id.to_partition()).and_then(|slot| slot.route.here().cloned());
            match self.start(id, false, false).await {
                Ok(Some(group)) if *group.applied().borrow() > 0 => {
                    self.replicas.entry(id).and_modify(|replica| replica.is_used = before.is_some());
                    if before.is_some_and(|old| old.leadership().borrow().serving) {
                        self.starter.host.lead_new_group(id);
                    }
                }
                started => failure = started.err().or(failure),
            }
        }
        self.fill_slots(&stored);
        failure.map_or(Ok(()), Err)
    }

    /// Gives each partition the slot of the replica that has it, if that is in use, and otherwise a remote one.
    fn fill_slots(&self, stored: &BTreeMap<GroupId, u32>) {
        for slot in self.slots.all() {
            let state = slot.state();
            let owner = stored.range(..=state).next_back().filter(|(id, states)| state < id.plus(**states));
            let replica = owner.and_then(|(id, _)| self.replicas.get(id)).filter(|replica| replica.is_used);
            match replica.and_then(|replica| replica.slots.get((state.0 - replica.group.id().0) as usize)) {
                Some(local) => self.slots.replace(local.clone()),
                None if slot.route.here().is_some() => {
                    self.slots.replace(self.starter.remote(slot.partition, &self.routed));
                }
                None => {}
            }
        }
    }

    /// Routes new calls to the other nodes, waits for the calls in progress, and deletes the replica.
    async fn leave(&mut self, id: GroupId, stored: &BTreeMap<GroupId, u32>) -> Result<(), MetaError> {
        if let Some(Replica { slots, mut proposer, following, .. }) = self.replicas.remove(&id) {
            self.leaving.insert(id);
            self.slots.groups.write().remove(&id);
            self.fill_slots(stored);
            drop(slots);
            // The proposer exits when the last call releases the old slots. Each call has a time limit, so this wait is
            // bounded.
            if tokio::time::timeout(self.starter.wait * 2, &mut proposer).await.is_err() {
                proposer.abort();
            }
            following.abort();
        }
        let is_deleted = self.starter.host.leave_group(id, self.routed.of(id)).await;
        if is_deleted
            .map_err(|error| MetaError::Unavailable { partition: id.to_partition(), reason: error.to_string() })?
        {
            self.leaving.remove(&id);
        }
        Ok(())
    }
}

/// Increments `advanced` whenever the group applies log entries, and notifies `split` when it has lost partitions.
async fn follow(group: Group, advanced: Arc<watch::Sender<u64>>, split: Arc<Notify>) {
    let (mut applied, mut last) = (group.applied(), None);
    loop {
        if last.is_none_or(|last| !group.has(last)) {
            last = group.states().last();
            split.notify_one();
        }
        if applied.changed().await.is_err() {
            return;
        }
        advanced.send_modify(|count| *count += 1);
    }
}
