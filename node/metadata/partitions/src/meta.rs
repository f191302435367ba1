//! `Meta`: all partitions, as seen from this node.
//!
//! `Meta` starts the raft groups with their background tasks, and dispatches each call to its partition. The catalog,
//! which holds buckets and users, is one more partition.
//!
//! Each mutation (change) gets a stamp: a timestamp and the datacenter's id. The module `proposer` assigns the stamps
//! in increasing order. Each partition has a closed timestamp: no further mutation is stamped at or below it. The
//! module `closing` advances this timestamp. The group plan assigns the raft groups to nodes. The module `replicas`
//! starts and removes replicas when this plan changes.
//!
//! Invariants: before `start` returns, the hybrid clock has been advanced to the greatest stamp of every partition on
//! this node. The background tasks end at `shutdown`, or when the last handle is dropped.

mod voters;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use meridian_boxed::boxed;
use meridian_env::HybridClock;
use meridian_index::query::{self, Query};
use meridian_index::{
    BucketHome, ClassList, Command, Correction, Draft, EventMove, ForeignOutcome, Outcome, ReclaimName, Response,
    WriteFreezeAttempt, queries,
};
use meridian_raft::{EncodedQuery, GroupMembers, Leadership, MemberChange, RaftHost, ReadAt};
use meridian_replicator::{Batch, OriginCursor, StableTimes};
use meridian_store::{GroupId, GroupView};
use meridian_topology::GroupPlan;
use meridian_types::{
    BucketId, DatacenterId, FeatureLevel, Incarnation, NodeId, PartitionId, RequestId, Timestamp, VolumeId,
};
use meridian_workers::{StopOnDrop, Workers};
use tokio::sync::{Notify, watch};

use crate::MetaError;
use crate::bodies::{BodyStore, SentBody};
use crate::closing::Closing;
use crate::level::LevelInForce;
use crate::proposer::EntryCommand;
use crate::reading::Reading;
use crate::replicas::{Follower, GroupLoad, Plan, Slots, Starter};
use crate::slot::{Bodies, Slot};

/// How long `raise_incarnation` waits before it retries a partition that has no leader.
const RAISE_PAUSE: Duration = Duration::from_millis(50);

/// How often a call checks whether the group that a split has founded runs.
const SPLIT_PAUSE: Duration = Duration::from_millis(5);

/// How long `cut` starts again, and how long the writes run between two attempts.
const CUT_WAIT: Duration = Duration::from_secs(8);
const CUT_PAUSE: Duration = Duration::from_millis(300);

/// The maximum number of concurrent membership queries in `has_reached`.
const GROUP_REQUESTS_MAX: usize = 64;

/// Settings of the partitions on this node.
#[derive(Debug, Clone)]
pub struct MetaConfig {
    pub datacenter: DatacenterId,
    /// The number of partitions in the cluster, not counting the catalog.
    pub partitions: u16,
    /// The members of each group and the number of its partitions, in the order of the partitions.
    pub groups: Vec<GroupMembers>,
    /// The members of the catalog's group.
    pub catalog: GroupMembers,
    /// The maximum delay between activity in any partition and the next advance of the closed timestamps.
    pub closed_interval_ms: u64,
    /// The interval at which closed timestamps advance while there is no activity.
    pub closed_interval_idle_ms: u64,
    /// The maximum duration of a call. It includes the time spent waiting for a stamp, for the commit, and for a
    /// confirmed leader.
    pub propose_wait_ms_max: u64,
}

impl MetaConfig {
    /// Puts all partitions into one group. By default, closed timestamps advance within 1 s after activity and every
    /// 3 s when idle, and a call times out after 5 s.
    pub fn new(datacenter: DatacenterId, partitions: u16, members: BTreeSet<NodeId>) -> Self {
        let members = GroupMembers::from(members);
        Self::placed(datacenter, vec![members.clone().with_states(partitions.into(), None)], members)
    }

    /// Gives each group its own members. Together they have at most `PARTITIONS_MAX` partitions.
    pub fn placed(datacenter: DatacenterId, groups: Vec<GroupMembers>, catalog: GroupMembers) -> Self {
        let partitions = u16::try_from(groups.iter().map(GroupMembers::states).sum::<u32>())
            .expect("at most PARTITIONS_MAX partitions");
        Self {
            datacenter,
            partitions,
            groups,
            catalog,
            closed_interval_ms: 1000,
            closed_interval_idle_ms: 3000,
            propose_wait_ms_max: 5000,
        }
    }
}

/// The partitions and the catalog of this node; clones share them.
#[derive(Clone)]
pub struct Meta {
    inner: Arc<Inner>,
}

struct Inner {
    host: Arc<RaftHost>,
    slots: Arc<Slots>,
    partitions: u16,
    wait: Duration,
    bodies: Bodies,
    level: LevelInForce,
    plan: watch::Sender<Option<Arc<Plan>>>,
    advanced: Arc<watch::Sender<u64>>,
    activity: Arc<Notify>,
    workers: Workers,
    _stop: StopOnDrop,
    requests: AtomicU64,
    /// The storage classes, and the position of the catalog at which they were read.
    classes: parking_lot::Mutex<(Option<u64>, Arc<ClassList>)>,
}

impl Meta {
    /// Starts (or bootstraps) the groups that this node has a replica of, with their proposers. Leaders are elected in
    /// the background: see `ready`. Call `apply_plan` once the committed plan is known: a node that joins has no
    /// replicas before that call.
    ///
    /// # Errors
    /// `Unavailable` when a group does not start, `Damaged` when its state cannot be read.
    #[boxed]
    pub async fn start(config: MetaConfig, host: Arc<RaftHost>, clock: Arc<HybridClock>) -> Result<Meta, MetaError> {
        assert!(config.partitions > 0, "a cluster has at least one partition");
        let workers = host.workers().group();
        let _stop = workers.stop_on_drop();
        let starter = Starter {
            datacenter: config.datacenter,
            host: host.clone(),
            clock: clock.clone(),
            activity: Arc::new(Notify::new()),
            advanced: Arc::new(watch::Sender::new(0)),
            split: Arc::new(Notify::new()),
            bodies: Bodies::default(),
            level: LevelInForce::default(),
            workers: workers.clone(),
            wait: Duration::from_millis(config.propose_wait_ms_max),
        };
        let first = Plan::new(config.groups, config.catalog);
        let slots = Slots::new(all_partitions(config.partitions).map(|it| starter.remote(it, &first)).collect());
        let closing = Closing {
            slots: slots.clone(),
            clock,
            activity: starter.activity.clone(),
            interval: Duration::from_millis(config.closed_interval_ms),
            interval_idle: Duration::from_millis(config.closed_interval_idle_ms),
            has_waited: false,
        };
        let (plan, changes) = watch::channel(None);
        let (advanced, activity) = (starter.advanced.clone(), starter.activity.clone());
        let (wait, bodies) = (starter.wait, starter.bodies.clone());
        let level = starter.level.clone();
        let follower = Follower::open(starter, slots.clone(), first, changes).await?;
        workers.spawn(closing);
        workers.run_to_end("replicas of partitions", |health| follower.run(health));
        let partitions = config.partitions;
        let requests = AtomicU64::new(0);
        let inner = Inner {
            host,
            slots,
            partitions,
            wait,
            bodies,
            level,
            plan,
            advanced,
            activity,
            workers,
            _stop,
            requests,
            classes: Default::default(),
        };
        let meta = Meta { inner: Arc::new(inner) };
        meta.raise_feature_level(FeatureLevel::FIRST);
        Ok(meta)
    }

    /// Makes the groups follow the committed plan: this node starts the replicas that it should have, changes the
    /// members of the groups that it leads, and deletes its replicas of the groups that it has left. Returns at once;
    /// failed steps are retried. Call this method after `start` and whenever the plan has changed. Applying the same
    /// plan again changes nothing.
    ///
    /// # Panics
    /// When the plan has a different number of partitions than the cluster.
    pub fn apply_plan(&self, plan: &GroupPlan) {
        self.inner.plan.send_replace(Some(Arc::new(self.members(plan))));
    }

    /// Whether every group has the members that `plan` specifies, as reported by the leader of the group. Only then can
    /// the next plan be made. Returns false while a group has no leader.
    pub async fn has_reached(&self, plan: &GroupPlan) -> bool {
        let groups = self.members(plan).0;
        let mut reached = futures::stream::iter(groups)
            .map(|(group, members)| async move { self.inner.host.has_members(group, &members).await })
            .buffer_unordered(GROUP_REQUESTS_MAX);
        while let Some(is_reached) = reached.next().await {
            if !is_reached {
                return false;
            }
        }
        true
    }

    /// The membership changes that are in progress in the groups that this node leads.
    pub fn group_progress(&self) -> Vec<(PartitionId, MemberChange)> {
        let slots = self.inner.slots.all();
        slots.iter().filter_map(|slot| Some((slot.partition, slot.group().ok()?.member_change()?))).collect()
    }

    /// The first partition of the new group, if `group` is splitting, and the new group has a leader.
    pub async fn founded_by_split(&self, plan: &GroupPlan, group: &meridian_topology::Group) -> Option<u16> {
        let at = group.split_at()?;
        // The plan may have replaced the leader since the split, so all nodes are asked.
        let nodes: std::collections::BTreeSet<_> = plan.control.iter().chain(&plan.learners).copied().collect();
        self.inner.host.is_founded(GroupId::partition(PartitionId(at)), &nodes.into()).await.then_some(at)
    }

    /// The groups of partitions that this node leads.
    ///
    /// # Errors
    /// `Damaged` if a row can't be read.
    pub fn group_loads(&self) -> Result<Vec<GroupLoad>, MetaError> {
        self.inner.slots.loads()
    }

    fn members(&self, plan: &GroupPlan) -> Plan {
        let partitions = plan.partitions.iter().flat_map(|group| group.partitions.clone());
        assert!(partitions.eq(0..self.inner.partitions), "the plan names each partition");
        Plan::new(plan.partitions.iter().map(GroupMembers::from), GroupMembers::of_catalog(plan))
    }

    /// Stamps and proposes one operation, and returns its outcome. `chunk_stamp_max` is the greatest stamp of the
    /// chunks (pieces of object data) that the operation refers to, or `Timestamp::ZERO` if there are none. The clock
    /// is first advanced to that stamp, so the operation gets a later one (closed-before-watermark). Never returns
    /// `Refusal::Restamp`.
    ///
    /// # Errors
    /// See `MetaError`: after `Unknown` the caller may only repeat the proposal with the same `request`
    /// (retry-under-request-id).
    pub fn propose(
        &self,
        partition: PartitionId,
        request: RequestId,
        draft: impl Into<Draft>,
        chunk_stamp_max: Timestamp,
    ) -> impl Future<Output = Result<Outcome, MetaError>> {
        self.propose_draft(partition, request, draft.into(), chunk_stamp_max)
    }

    async fn propose_draft(
        &self,
        partition: PartitionId,
        request: RequestId,
        draft: Draft,
        chunk_stamp_max: Timestamp,
    ) -> Result<Outcome, MetaError> {
        self.inner.requests.fetch_add(1, Ordering::Relaxed);
        // Boxed, so that this future does not further enlarge the callers' futures.
        self.current_slot(partition).await?.propose(request, draft, chunk_stamp_max).boxed().await
    }

    /// Like `propose` for a PUT without chunks, whose `body` another node appends as the leader. Also returns the
    /// volume of the body. `None` if the leader has declined, and nothing was proposed.
    ///
    /// # Errors
    /// As `propose`. A retry must use `propose`, with a chunk of its own.
    pub async fn propose_with_body(
        &self,
        partition: PartitionId,
        request: RequestId,
        draft: Draft,
        seen: Timestamp,
        body: SentBody,
    ) -> Result<Option<(Outcome, VolumeId)>, MetaError> {
        self.inner.requests.fetch_add(1, Ordering::Relaxed);
        self.slot(partition)?.send_body(request, draft, seen, body).await
    }

    /// Lets this node append the bodies of `propose_with_body`. Only the first call has an effect.
    pub fn attach_bodies(&self, store: impl BodyStore) {
        let _ = self.inner.bodies.set(Box::new(store));
    }

    /// Whether the proposals of a partition are forwarded to another node.
    pub fn is_led_elsewhere(&self, partition: PartitionId) -> bool {
        self.slot(partition).is_ok_and(|slot| slot.is_led_elsewhere())
    }

    /// Runs a query on a state that includes everything that was acknowledged before this call. If this node has a
    /// replica, it is read under its lease, or else at the leader's read index. Otherwise the query is
    /// sent to the leader.
    ///
    /// # Errors
    /// `NotLeader`, `Unavailable`, `Stopped`; `Damaged` if a row can't be read.
    pub async fn query<Q: Query>(&self, partition: PartitionId, query: Q) -> Result<Q::Reply, MetaError> {
        self.read(partition, query).await?.reply().await
    }

    /// The first step of `query`: chooses the state, but does not wait for the reply.
    ///
    /// # Errors
    /// `NotLeader`, `Unavailable`, `Stopped`.
    pub async fn read<Q: Query>(&self, partition: PartitionId, query: Q) -> Result<Reading<Q>, MetaError> {
        // Every node has a replica of the catalog, and callers go on to read from that replica.
        self.read_at(partition, query, partition.is_catalog()).await
    }

    /// Like `query` in the catalog, but another node serves it if the local replica is slow. See `lags`.
    ///
    /// # Errors
    /// As `query`.
    pub async fn query_any_catalog<Q: Query>(&self, query: Q) -> Result<Q::Reply, MetaError> {
        self.read_at(PartitionId::CATALOG, query, false).await?.reply().await
    }

    async fn read_at<Q: Query>(
        &self,
        partition: PartitionId,
        query: Q,
        prefers_here: bool,
    ) -> Result<Reading<Q>, MetaError> {
        self.inner.requests.fetch_add(1, Ordering::Relaxed);
        let encode = || EncodedQuery { body: query::encode(&query), effort: query.effort() };
        let at = match self.slot(partition)?.read_at_once()? {
            Some(view) => ReadAt::Here(view),
            None => self.read_boxed(partition, &encode, prefers_here).await?,
        };
        Ok(Reading::new(partition, query, at))
    }

    /// Like `query`, but if this node has a replica, reads what that replica has applied, without a read index.
    ///
    /// # Errors
    /// As `query`.
    pub async fn query_applied<Q: Query>(&self, partition: PartitionId, query: Q) -> Result<Q::Reply, MetaError> {
        match self.local_view(partition) {
            Ok(view) => Reading::of_view(partition, query, view).reply().await,
            Err(_) => self.query(partition, query).await,
        }
    }

    /// The number of calls to `propose`, `read` and `query` since `start`. Background work slows down while this count
    /// grows quickly.
    pub fn request_count(&self) -> u64 {
        self.inner.requests.load(Ordering::Relaxed)
    }

    /// A view of what this node has applied, without contacting the leader.
    ///
    /// # Errors
    /// `NoSuchPartition`, `NotHere`.
    pub fn local_view(&self, partition: PartitionId) -> Result<GroupView, MetaError> {
        Ok(self.slot(partition)?.group()?.view_of(GroupId::partition(partition)))
    }

    /// Whether a `local_view` that is taken after this call has everything that was acknowledged before it.
    pub fn is_current(&self, partition: PartitionId) -> bool {
        self.slot(partition).is_ok_and(|slot| slot.route.is_current())
    }

    /// Whether `local_view` may be older than the state in which an earlier query of this node has run.
    pub fn lags(&self, partition: PartitionId) -> bool {
        self.slot(partition).is_ok_and(|slot| slot.route.lags() && !slot.route.is_current())
    }

    /// Whether the disk of this node's replica is so full that it logs nothing.
    pub fn is_out_of_room(&self, partition: PartitionId) -> bool {
        self.slot(partition)
            .is_ok_and(|slot| slot.route.here().is_some_and(|it| it.room() == meridian_env::Room::Nothing))
    }

    /// Whether this node has a replica of the partition.
    pub fn is_here(&self, partition: PartitionId) -> bool {
        self.slot(partition).is_ok_and(|slot| slot.group().is_ok())
    }

    /// Proposes a batch of another datacenter's log. The clock is first advanced to the greatest stamp in the batch
    /// (stamps-only-rise).
    ///
    /// # Errors
    /// After `Skewed` the batch was not proposed. After `Unknown` the caller may repeat the same batch, because `apply`
    /// ignores a batch that does not start at the partition's cursor, the position up to which that log has been
    /// applied (entry-never-skipped).
    pub async fn apply_remote(&self, partition: PartitionId, batch: Batch) -> Result<ForeignOutcome, MetaError> {
        let slot = self.slot(partition)?;
        match slot.propose_entry(EntryCommand::Remote(batch)).await? {
            Response::Foreign(outcome) => Ok(outcome),
            other => Err(slot.unexpected_response("a batch", &other)),
        }
    }

    /// Commits the promise that no later mutation of this partition is stamped at or below `at`; returns the closed
    /// timestamp, which is at least `at` (stamps-only-rise, closed-before-watermark). `at` must be a stamp that was
    /// issued, or zero: a time above a node's durable bound would show its disk as an old copy (rollback-detected).
    ///
    /// # Errors
    /// As `propose`; the call is safe to retry after any error.
    pub async fn close(&self, partition: PartitionId, at: Timestamp) -> Result<Timestamp, MetaError> {
        self.slot(partition)?.close(at).await
    }

    /// Calls `close` for all partitions and the catalog concurrently, so that the commits can share one disk sync.
    /// Each partition waits for its own election. If the caller had to repeat the whole call instead, all partitions
    /// would need a leader at the same moment, which on an overloaded machine may never happen.
    ///
    /// # Errors
    /// The error of the first partition that could not be closed.
    pub async fn close_all(&self, at: Timestamp) -> Result<(), MetaError> {
        let slots = self.inner.slots.all();
        futures::future::try_join_all(slots.iter().map(|slot| slot.close_when_led(at))).await.map(|_| ())
    }

    /// Closes all partitions at one timestamp, and returns it. If a local write of `bucket` is at or below it, so is
    /// every write that was acknowledged before that one began (`snapshots-keep-order`). Each attempt delays the
    /// bucket's writes by at most a second.
    ///
    /// # Errors
    /// The error of the last attempt; the call is safe to retry after any error.
    #[boxed]
    pub async fn cut(&self, bucket: BucketId) -> Result<Timestamp, MetaError> {
        let until = tokio::time::Instant::now() + CUT_WAIT;
        loop {
            let slots = (0..self.inner.partitions)
                .map(|number| self.slot(PartitionId(number)))
                .collect::<Result<Vec<_>, _>>()?;
            let pauses: Vec<_> = slots.iter().map(|slot| slot.pause(bucket)).collect();
            let paused = futures::future::join_all(pauses).await;
            let at = paused.iter().flatten().copied().max().unwrap_or(Timestamp::ZERO);
            let mut resumes = Vec::new();
            for (slot, began) in slots.iter().zip(paused) {
                resumes.push(async move { slot.resume(bucket, began?, at).await });
            }
            match futures::future::join_all(resumes).await.into_iter().collect::<Result<(), MetaError>>() {
                Err(_) if tokio::time::Instant::now() < until => tokio::time::sleep(CUT_PAUSE).await,
                resumed => return resumed.map(|()| at),
            }
        }
    }

    /// Commits the stable times, up to which every datacenter has all changes. Drops the tombstones, and the cursors
    /// stored in rows, that are then no longer needed (reclaim-after-all-members, concurrency-without-clocks). Returns
    /// true if more remain to be dropped: repeat the call.
    ///
    /// # Errors
    /// As `propose`; the call is safe to retry after any error.
    pub async fn stable(&self, partition: PartitionId, times: StableTimes) -> Result<bool, MetaError> {
        let slot = self.slot(partition)?;
        match slot.propose_entry(EntryCommand::Plain(Command::Stable(times))).await? {
            Response::Progress { more } => Ok(more),
            other => Err(slot.unexpected_response("stable times", &other)),
        }
    }

    /// Starts a new incarnation of this datacenter's logs in every partition (rollback-detected). This is done after
    /// the datacenter's disks were lost or restored from an older copy. Waits at most `wait` for leaders to be elected.
    /// A partition whose incarnation is already `to` or higher is not changed.
    ///
    /// # Errors
    /// The error of the first partition that failed; the call is safe to retry after any error.
    pub async fn raise_incarnation(&self, to: Incarnation, wait: Duration) -> Result<(), MetaError> {
        let until = tokio::time::Instant::now() + wait;
        for slot in self.inner.slots.all() {
            loop {
                match slot.raise_incarnation(to).await {
                    Ok(()) => break,
                    // An election is in progress.
                    Err(MetaError::NotLeader { .. } | MetaError::Unknown { .. })
                        if tokio::time::Instant::now() < until =>
                    {
                        tokio::time::sleep(RAISE_PAUSE).await;
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    /// Sets (`raised`) or lifts a write freeze of a bucket in one partition (freeze-bucket-everywhere). A write freeze
    /// makes the partition refuse writes to the bucket. Each freeze belongs to one `attempt`, which either deletes the
    /// bucket or changes the bucket's home.
    ///
    /// # Errors
    /// As `propose`; the call is safe to retry after any error.
    pub async fn write_freeze(
        &self,
        partition: PartitionId,
        bucket: BucketId,
        attempt: WriteFreezeAttempt,
        raised: bool,
    ) -> Result<(), MetaError> {
        self.slot(partition)?.write_freeze(bucket, attempt, raised).await
    }

    /// Records a bucket's home in one partition, after the catalog has committed that home. Also lifts the write freeze
    /// of the attempt that set the home (freeze-bucket-everywhere, home-takes-all-writes).
    ///
    /// # Errors
    /// As `propose`; the call is safe to retry after any error.
    pub async fn settle(
        &self,
        partition: PartitionId,
        bucket: BucketId,
        attempt: WriteFreezeAttempt,
        home: BucketHome,
    ) -> Result<(), MetaError> {
        self.slot(partition)?.settle(bucket, attempt, home).await
    }

    /// Marks buckets as deleted in a partition that this node leads. The write freezes of these buckets become
    /// permanent, and the periodic search for abandoned freezes skips them (freeze-bucket-everywhere).
    ///
    /// # Errors
    /// As `propose`; the call is safe to retry after any error.
    pub async fn keep_write_freezes(&self, partition: PartitionId, buckets: Vec<BucketId>) -> Result<(), MetaError> {
        let slot = self.slot(partition)?;
        match slot.propose_entry(EntryCommand::Plain(Command::Deleted { buckets })).await? {
            Response::Done => Ok(()),
            other => Err(slot.unexpected_response("write freezes of deleted buckets", &other)),
        }
    }

    /// Drops rows from the reclaim queue, which holds overwritten and deleted versions. Call this method after their
    /// needles (their records in volumes) have been deleted. This node must lead the partition.
    ///
    /// # Errors
    /// As `propose`; the call is safe to retry after any error.
    pub async fn reclaimed(&self, partition: PartitionId, rows: Vec<ReclaimName>) -> Result<(), MetaError> {
        self.command(partition, Command::Reclaimed { rows }, "reclaimed rows").await.map(drop)
    }

    /// Removes log entries that every datacenter has applied (trim-the-released). This node must lead the partition.
    /// Returns true if more remain to be removed: repeat the call.
    ///
    /// # Errors
    /// As `propose`; the call is safe to retry after any error.
    pub async fn trim_log(
        &self,
        partition: PartitionId,
        origin: DatacenterId,
        through: OriginCursor,
    ) -> Result<bool, MetaError> {
        self.command(partition, Command::TrimLog { origin, through }, "the end of a log").await
    }

    /// Raises the horizon of a partition that this node leads. Afterwards the partition refuses a new row if the row
    /// refers to a needle stamped at or below `to` (horizon-before-sweep).
    ///
    /// # Errors
    /// As `propose`; the call is safe to retry after any error.
    pub async fn raise_horizon(&self, partition: PartitionId, to: Timestamp) -> Result<(), MetaError> {
        self.command(partition, Command::RaiseHorizon { to }, "a horizon").await.map(drop)
    }

    /// Corrects rows that were found to differ between datacenters. This node must lead the partition.
    ///
    /// # Errors
    /// As `propose`; the call is safe to retry after any error.
    pub async fn correct(&self, partition: PartitionId, corrections: Vec<Correction>) -> Result<(), MetaError> {
        self.command(partition, Command::Correct { corrections }, "corrected rows").await.map(drop)
    }

    /// Records how far the events of a partition have been delivered to each webhook (events-wait-for-accept). This
    /// node must lead the partition.
    ///
    /// # Errors
    /// As `propose`; the call is safe to retry after any error.
    pub async fn move_events(&self, partition: PartitionId, moves: Vec<EventMove>) -> Result<(), MetaError> {
        self.command(partition, Command::MoveEvents { moves }, "the progress of webhooks").await.map(drop)
    }

    /// Stores what a pass of lifecycle has found in a bucket. This node must lead the partition.
    ///
    /// # Errors
    /// As `propose`; the call is safe to retry after any error.
    pub async fn mark_lifecycle(
        &self,
        partition: PartitionId,
        bucket: meridian_types::BucketId,
        mark: meridian_index::LifecycleMark,
    ) -> Result<(), MetaError> {
        let command = Command::MarkLifecycle { bucket, mark: Box::new(mark) };
        self.command(partition, command, "the position of lifecycle").await.map(drop)
    }

    /// Commits a step of a backup, or without one removes some of its rows. Returns true if the step is outdated, or if
    /// rows remain. This node must lead the partition.
    ///
    /// # Errors
    /// As `propose`.
    pub async fn step_backup(
        &self,
        partition: PartitionId,
        backup: u64,
        step: Option<meridian_index::BackupStep>,
    ) -> Result<bool, MetaError> {
        self.command(partition, Command::StepBackup { backup, step: step.map(Box::new) }, "a step of a backup").await
    }

    /// Commits a step of history. Returns true if it is refused. This node must lead the partition.
    ///
    /// # Errors
    /// As `propose`; the call is safe to retry after any error.
    pub async fn step_history(
        &self,
        partition: PartitionId,
        step: meridian_index::HistoryStep,
    ) -> Result<bool, MetaError> {
        self.command(partition, Command::History(Box::new(step)), "a step of history").await
    }

    /// Proposes a command. Returns true if its response says that work remains, and false for `Done`.
    pub(crate) async fn command(
        &self,
        partition: PartitionId,
        command: Command,
        what: &str,
    ) -> Result<bool, MetaError> {
        let slot = self.slot(partition)?;
        match slot.propose_entry(EntryCommand::Plain(command)).await? {
            Response::Done => Ok(false),
            Response::Progress { more } => Ok(more),
            other => Err(slot.unexpected_response(what, &other)),
        }
    }

    /// Compacts the key ranges of the logs and the reclaim queue in this node's replica of a partition. This returns
    /// the space of removed rows to the file system. The call blocks on disk I/O.
    ///
    /// # Errors
    /// `NoSuchPartition`, `NotHere`.
    pub fn compact_removed(&self, partition: PartitionId) -> Result<(), MetaError> {
        let slot = self.slot(partition)?;
        let group = slot.group()?;
        queries::removed_ranges().iter().for_each(|(start, end)| group.compact(slot.state(), start, end));
        Ok(())
    }

    /// Requests that the closed timestamps advance soon, as they do after a mutation. Other datacenters can then
    /// advance their data watermark (W_data), the time up to which they have all metadata and bytes of this datacenter.
    /// Call this method after writing bytes that no mutation refers to yet.
    pub fn close_soon(&self) {
        self.inner.activity.notify_one();
    }

    /// Every partition, the catalog last.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        all_partitions(self.inner.partitions)
    }

    /// The number of partitions in the cluster, not counting the catalog.
    pub fn partition_count(&self) -> u16 {
        self.inner.partitions
    }

    /// A counter that changes whenever this node applies an entry in any partition. A log, a cursor or a closed
    /// timestamp may then have advanced.
    pub fn advanced(&self) -> watch::Receiver<u64> {
        self.inner.advanced.subscribe()
    }

    /// A counter that grows as this node applies commands in one partition. If the counter is unchanged, the partition
    /// is unchanged.
    ///
    /// # Errors
    /// `NoSuchPartition`, `NotHere`.
    pub fn applied(&self, partition: PartitionId) -> Result<u64, MetaError> {
        Ok(self.slot(partition)?.group()?.changed(GroupId::partition(partition)))
    }

    /// Changes whenever this node applies an entry of the catalog. `None` while it has no replica.
    pub fn catalog_advanced(&self) -> Option<watch::Receiver<u64>> {
        Some(self.slot(PartitionId::CATALOG).ok()?.group().ok()?.applied())
    }

    /// The storage classes in this node's replica of the catalog. They are read again only after it has changed.
    ///
    /// # Errors
    /// This node has no replica yet, or a row is damaged.
    pub fn classes(&self) -> Result<Arc<ClassList>, MetaError> {
        let (applied, mut cached) = (Some(self.applied(PartitionId::CATALOG)?), self.inner.classes.lock());
        if cached.0 != applied {
            let partition = PartitionId::CATALOG;
            let read = ClassList::read(&self.local_view(partition)?);
            *cached =
                (applied, Arc::new(read.map_err(|error| MetaError::Damaged { partition, reason: error.to_string() })?));
        }
        Ok(Arc::clone(&cached.1))
    }

    /// Whether this node leads the partition and may stamp (stamps-only-rise).
    pub fn serving(&self, partition: PartitionId) -> bool {
        self.slot(partition).is_ok_and(|slot| slot.is_serving())
    }

    /// The leader and the term that this node knows of.
    pub fn leader(&self, partition: PartitionId) -> Option<(NodeId, u64)> {
        let Leadership { leader, term, .. } = *self.slot(partition).ok()?.group().ok()?.leadership().borrow();
        Some((leader?, term))
    }

    /// Whether the catalog and every partition with a local replica have a known leader; for a partition that this node
    /// leads, `serving` must also be true. Partitions without a local replica are contacted when they are needed.
    pub fn ready(&self) -> bool {
        let node = self.inner.host.node();
        let is_led = |slot: &Arc<Slot>| {
            let leader = slot.group().ok().and_then(|group| group.leadership().borrow().leader);
            slot.is_serving() || leader.is_some_and(|leader| leader != node)
        };
        let slots = self.inner.slots.all();
        slots.iter().all(|slot| is_led(slot) || slot.group().is_err() && !slot.partition.is_catalog())
    }

    /// Ends the background tasks. Waiting proposals fail with `Stopped`, and proposals in flight fail with `Unknown`.
    #[boxed]
    pub async fn shutdown(&self) {
        self.inner.workers.shutdown().await;
    }

    /// The feature level that rows, commands and log entries may use.
    pub fn feature_level(&self) -> FeatureLevel {
        // A node that has just started must not fall back to the behaviour of an older level.
        if self.inner.level.get() < FeatureLevel::NEWEST {
            self.raise_feature_level(FeatureLevel::FIRST);
        }
        self.inner.level.get()
    }

    /// Raises the level to `understood`, which every datacenter must have committed, or to the level of the catalog if
    /// that is higher.
    pub fn raise_feature_level(&self, understood: FeatureLevel) {
        let stored = self.local_view(PartitionId::CATALOG).ok().and_then(|view| queries::state(&view).ok());
        self.inner.level.raise(stored.map_or(understood, |state| state.level.0.max(understood)));
    }

    pub(crate) fn slot(&self, partition: PartitionId) -> Result<Arc<Slot>, MetaError> {
        self.inner.slots.get(partition).ok_or(MetaError::NoSuchPartition { partition })
    }

    /// Like `slot`, but right after a split, waits for the slot of the new group.
    async fn current_slot(&self, partition: PartitionId) -> Result<Arc<Slot>, MetaError> {
        let mut waited = Duration::ZERO;
        loop {
            let slot = self.slot(partition)?;
            if !slot.route.is_outdated() {
                return Ok(slot);
            } else if waited >= self.inner.wait {
                return Err(MetaError::NotLeader { partition, leader: None });
            }
            tokio::time::sleep(SPLIT_PAUSE).boxed().await;
            waited += SPLIT_PAUSE;
        }
    }

    /// Not generic, so that the large future is compiled once.
    fn read_boxed<'a>(
        &'a self,
        partition: PartitionId,
        query: &'a (dyn Fn() -> EncodedQuery + Sync),
        prefers_here: bool,
    ) -> BoxFuture<'a, Result<ReadAt, MetaError>> {
        Box::pin(async move {
            loop {
                let slot = self.current_slot(partition).await?;
                match slot.read(query, prefers_here).await {
                    // A partition changes its group at most once for each halving.
                    Err(MetaError::NotLeader { .. }) if slot.route.is_outdated() => {}
                    read => return read,
                }
            }
        })
    }
}

fn all_partitions(count: u16) -> impl Iterator<Item = PartitionId> + use<> {
    (0..count).map(PartitionId).chain([PartitionId::CATALOG])
}
