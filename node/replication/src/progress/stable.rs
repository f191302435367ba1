//! Computes the stable times, up to which every datacenter has every write. The node asks every other datacenter
//! (member) for its committed replication progress. It combines these reports (`StableView`) and commits the result in
//! the partitions that it leads. After this commit, a partition can remove its old tombstones. It can also remove the
//! log positions that its rows store in order to detect concurrent writes (reclaim-after-all-members,
//! concurrency-without-clocks).
//!
//! The result is durable only in the partitions; the reports are requested again after a restart. Invariants: if a
//! member is unreachable, its last report is used as a lower bound; a member that never reported counts as zero
//! (silent-member-counts-zero); the times are committed in a partition only if they allow the partition to remove
//! something.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::future::join_all;
use meridian_admin_api::StableStatus;
use meridian_index::{queries, query};
use meridian_replicator::{MemberReport, SourceReport, StableTimes, StableView};
use meridian_types::{DatacenterId, FeatureLevel, PartitionId, Timestamp};
use meridian_wire::call;
use meridian_wire::replication::{StatusReply, StatusRequest};
use meridian_workers::Workers;
use parking_lot::Mutex;

use crate::error::reason_of;
use crate::local::Local;
use crate::peers::{Peers, Source};

/// Time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// How long a member may take to respond; the next round requests its report again.
const REPORT_DEADLINE: Duration = Duration::from_secs(2);
/// The maximum age of a cached report. Members that request a report within this time receive the same cached report.
/// This is safe, because an older report can only understate progress.
const REPORT_AGE_MS_MAX: u32 = 1000;
/// A report that is further ahead of this node's clock comes from a wrong clock.
const REPORT_AHEAD_MS_MAX: u64 = 60_000;
/// The maximum number of commands for one partition in one round. The remaining work waits for the next round, so that
/// writes are not delayed.
const COMMANDS_IN_ROUND_MAX: u32 = 8;
/// For so long after its start, a node that has an older feature level in force asks for the levels this often.
const LEVEL_HURRY_TIME: Duration = Duration::from_secs(30);
const LEVEL_HURRY_INTERVAL: Duration = Duration::from_millis(100);

/// The stable times and the feature level of the cluster, as far as this node knows.
pub struct Stable {
    local: Arc<Local>,
    peers: Arc<Peers>,
    /// How far replication has progressed in every member datacenter.
    progress: Mutex<StableView>,
    /// The feature level that each other datacenter has reported.
    feature_levels: Mutex<BTreeMap<DatacenterId, FeatureLevel>>,
    responses: Responses,
}

impl Stable {
    /// The initial times are the greatest stable times committed in the partitions of this node.
    pub(super) fn new(local: &Arc<Local>, peers: &Arc<Peers>) -> Arc<Self> {
        let views = local.meta.partitions().filter_map(|partition| local.meta.local_view(partition).ok());
        let committed = views.filter_map(|view| queries::stable(&view).ok());
        let times = committed.fold(StableTimes::default(), StableTimes::max);
        let members = local.config.peers.iter().map(|peer| peer.id).chain([local.own()]);
        let progress = Mutex::new(StableView::new(members, times));
        let (local, peers) = (Arc::clone(local), Arc::clone(peers));
        Arc::new(Self { local, peers, progress, feature_levels: Mutex::default(), responses: Responses::default() })
    }

    pub fn times(&self) -> StableTimes {
        self.progress.lock().times()
    }

    /// The time against which reclaim measures windows (`holds-arrive-first`). Read it before the holds. It is zero for
    /// some seconds after a start.
    pub fn holds_arrived(&self) -> Timestamp {
        self.progress.lock().holds_arrived()
    }

    /// The stable times, with the source and the destination of the link that holds them back.
    pub fn times_and_slowest_link(&self) -> (StableTimes, Option<(DatacenterId, DatacenterId)>) {
        let view = self.progress.lock();
        (view.times(), view.held_by())
    }

    /// The time up to which all of `members` have applied the log of `origin`.
    pub fn applied_by(&self, members: &[DatacenterId], origin: DatacenterId) -> Timestamp {
        self.progress.lock().applied_by(members, origin)
    }

    /// The W_data for `source` that `destination` has reported, or zero.
    pub fn durable_in(&self, source: DatacenterId, destination: DatacenterId) -> Timestamp {
        self.progress.lock().durable_in(source, destination)
    }

    /// Those of `members` that are not away.
    pub fn present(&self, members: &[DatacenterId]) -> Vec<DatacenterId> {
        self.responses.present(members, self.local.monotonic_ms())
    }

    pub(crate) fn add_member(&self, member: DatacenterId) {
        self.progress.lock().add_member(member);
    }

    pub(crate) fn remove_member(&self, member: DatacenterId) {
        self.progress.lock().remove_member(member);
        self.feature_levels.lock().remove(&member);
    }

    /// Assumes that `member` has no data until it reports again. Returns false if it is not a member.
    pub(crate) fn count_as_empty(&self, member: DatacenterId) -> bool {
        self.progress.lock().count_as_empty(member)
    }

    /// The stable time for object data, as far as this node knows. Every write up to this time is durable in every
    /// member that has to store the write.
    pub fn durable_everywhere(&self) -> Timestamp {
        self.times().data
    }

    /// The stable times, as far as this node knows.
    pub fn status(&self) -> StableStatus {
        let (times, held_by) = self.times_and_slowest_link();
        let views = self.local.meta.partitions().filter_map(|partition| self.local.meta.local_view(partition).ok());
        let states = views.filter_map(|view| queries::state(&view).ok());
        StableStatus {
            stable_meta: times.meta.raw(),
            stable_data: times.data.raw(),
            settled: times.settled.raw(),
            held_by: held_by.map(|(from, to)| (self.peers.name_of(from), self.peers.name_of(to))),
            tombstones: states.map(|state| state.tombstones).sum(),
        }
    }

    /// Puts the highest feature level in force that all datacenters have committed. `members` must come from the
    /// catalog, because the links of a node that has just started may not include a datacenter that was added later.
    /// One that has not reported since this node started has the first level.
    fn raise_feature_level(&self, members: impl Iterator<Item = DatacenterId>) {
        let levels = self.feature_levels.lock().clone();
        let others = members.chain(self.peers.sources().ids()).filter(|member| *member != self.local.own());
        let reported = others.map(|other| levels.get(&other).copied());
        let understood = FeatureLevel::in_force(reported.chain([Some(self.local.control.feature_level())]));
        self.local.meta.raise_feature_level(understood);
    }

    /// Starts the rounds. `own_report` returns a report of this node that is at most the given number of milliseconds
    /// old.
    pub(crate) fn start(
        self: &Arc<Self>,
        workers: &Workers,
        own_report: impl Fn(u64) -> Arc<StatusReply> + Send + Sync + 'static,
    ) {
        let (stable, own_report) = (Arc::clone(self), Arc::new(own_report));
        let starting = Arc::clone(self);
        workers.run("feature level", |_| async move {
            // The rounds go on with this work.
            let _ = tokio::time::timeout(LEVEL_HURRY_TIME, starting.await_newest_level()).await;
        });
        workers.every("stable times", ROUND_INTERVAL, move || {
            let (stable, own_report) = (Arc::clone(&stable), Arc::clone(&own_report));
            async move {
                stable.round(&*own_report).await;
                Ok(())
            }
        });
    }

    /// The first clients of a new cluster must not wait for a round, because their buckets would get the formats of the
    /// first level, which can't keep two owners apart (`no-shared-name`).
    async fn await_newest_level(&self) {
        while self.local.meta.feature_level() < FeatureLevel::NEWEST {
            if self.local.control.feature_level() >= FeatureLevel::NEWEST {
                join_all(self.peers.sources().all().iter().map(|source| self.report_of(source, 0))).await;
                if let Ok(known) = self.local.meta.query(PartitionId::CATALOG, query::Datacenters {}).await {
                    self.raise_feature_level(known.iter().filter(|row| row.state.takes_part()).map(|row| row.id));
                }
            }
            tokio::time::sleep(LEVEL_HURRY_INTERVAL).await;
        }
    }

    /// Requests the report of a member, and notes its feature level.
    async fn report_of(&self, source: &Source, age_ms_max: u32) -> Result<StatusReply, tonic::Status> {
        // The reported progress is committed, so it is the same on every node of a datacenter. One node's report is
        // therefore enough.
        let caller = self.local.caller();
        let request = StatusRequest { caller, node_only: true, age_ms_max, ..StatusRequest::default() };
        let mut client = source.client();
        let reply = call(REPORT_DEADLINE, request, |request| async move { client.status(request).await }).await?;
        let level = u16::try_from(reply.feature_level).unwrap_or(u16::MAX);
        self.feature_levels.lock().insert(source.id(), FeatureLevel(level));
        Ok(reply)
    }

    async fn round(&self, own_report: &OwnReport) {
        follow_members(self, own_report).await;
        let times = self.times();
        let led = self.local.meta.partitions().filter(|partition| self.local.meta.serving(*partition));
        let led: Vec<PartitionId> = led.collect();
        join_all(led.iter().map(|partition| commit(self, *partition, times))).await;
    }
}

type OwnReport = dyn Fn(u64) -> Arc<StatusReply> + Send + Sync;

async fn follow_members(stable: &Stable, own_report: &OwnReport) {
    let requests = stable.peers.sources().all().into_iter().map(|source| async move {
        let began = Instant::now();
        let reply = stable.report_of(&source, REPORT_AGE_MS_MAX).await;
        if reply.is_ok() {
            source.round_trip_ms.store(began.elapsed().as_millis() as u32, Ordering::Relaxed);
            stable.responses.responded(source.id(), stable.local.monotonic_ms());
        }
        (source.id(), reply)
    });
    let replies = join_all(requests).await;
    let own = member_report(stable.local.own(), &own_report(u64::from(REPORT_AGE_MS_MAX)));
    // A node that has started with a wrong clock may not know that yet. So compare each report with this node's clock.
    let plausible_through = stable.local.clock.stamped_through().plus_ms(REPORT_AHEAD_MS_MAX);
    // Read the list of datacenters after the reports. A datacenter that joins after this read starts by copying all
    // rows, and that copy contains every write that the reports cover. So nothing is removed that the new datacenter
    // still needs (silent-member-counts-zero).
    let known = match stable.local.meta.query(PartitionId::CATALOG, query::Datacenters {}).await {
        Ok(rows) => rows,
        Err(error @ meridian_partitions::MetaError::Damaged { .. }) => {
            return tracing::error!(%error, "can't read the list of datacenters; the stable times do not advance");
        }
        Err(error) => {
            return tracing::debug!(%error, "can't read the list of datacenters; the stable times do not advance");
        }
    };
    let mut reports = vec![own];
    for (member, reply) in replies {
        match reply {
            Ok(mut reply) => {
                if Timestamp::from_raw(reply.stamped_through) > plausible_through {
                    reply.stamped_through = 0;
                }
                reports.push(member_report(member, &reply));
            }
            Err(status) => tracing::debug!(%member, reason = reason_of(&status), "a member did not respond"),
        }
    }
    let (members, forgotten): (Vec<_>, Vec<_>) = known.iter().partition(|row| row.state.takes_part());
    stable.raise_feature_level(members.iter().map(|row| row.id));
    let mut view = stable.progress.lock();
    view.round(members.iter().map(|row| row.id), reports);
    // Remove the forgotten datacenters from the view in every round. An earlier round may have added such a datacenter
    // to the view again while the links to that datacenter were being removed.
    let others = forgotten.iter().filter(|row| row.id != stable.local.own());
    others.for_each(|row| view.remove_member(row.id));
}

/// Converts a member's reply to a report. A source datacenter with an invalid id is omitted, so the member's progress
/// for that source counts as zero. All progress of a member counts as zero while the member is being rebuilt. Like a
/// lost datacenter, it then holds the stable times back until its lost writes are reverted (`forgotten-leaves-last`).
/// The same applies while its clock is wrong, because its report then has no bound for its stamps.
fn member_report(member: DatacenterId, reply: &StatusReply) -> MemberReport {
    let counts = reply.rebuild.is_none() && reply.stamped_through > 0;
    let sources = reply.sources.iter().filter(|_| counts).filter_map(|source| {
        let id = u8::try_from(source.source).ok().and_then(|id| DatacenterId::new(id).ok())?;
        let (meta, data) = (Timestamp::from_raw(source.meta), Timestamp::from_raw(source.data));
        Some(SourceReport { source: id, meta, data })
    });
    MemberReport { member, stamped_through: Timestamp::from_raw(reply.stamped_through), sources: sources.collect() }
}

async fn commit(stable: &Stable, partition: PartitionId, times: StableTimes) {
    for _ in 0..COMMANDS_IN_ROUND_MAX {
        let Ok(view) = stable.local.meta.local_view(partition) else { return };
        match queries::is_stable_due(&view, stable.local.own(), times) {
            Ok(true) => {}
            Ok(false) => return,
            Err(error) => {
                tracing::error!(%partition, %error, "can't check whether log entries or tombstones can be removed");
                return;
            }
        }
        match stable.local.meta.stable(partition, times).await {
            Ok(true) => {}
            Ok(false) => return,
            Err(error) => {
                tracing::debug!(%partition, %error, "stable times were not committed");
                return;
            }
        }
    }
}

/// A member that has not responded for this long counts as *away*.
const AWAY_MS_MIN: u64 = 30_000;

/// When each member has last responded to this node, by this node's monotonic clock.
#[derive(Default)]
struct Responses(Mutex<BTreeMap<DatacenterId, u64>>);

impl Responses {
    fn responded(&self, member: DatacenterId, now_ms: u64) {
        self.0.lock().insert(member, now_ms);
    }

    /// The members that are not away. For a member that has never responded, the time counts from the first call of
    /// this function.
    fn present(&self, members: &[DatacenterId], now_ms: u64) -> Vec<DatacenterId> {
        let mut responded = self.0.lock();
        responded.retain(|member, _| members.contains(member));
        let is_present =
            |member: &DatacenterId| now_ms.saturating_sub(*responded.entry(*member).or_insert(now_ms)) <= AWAY_MS_MIN;
        members.iter().copied().filter(is_present).collect()
    }
}

#[cfg(test)]
mod tests {
    use meridian_wire::replication::{RebuildStatus, SourceStatus};

    use super::*;

    fn dc(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    #[test]
    fn a_member_is_away_when_it_has_not_responded_for_a_while() {
        let cuts = Responses::default();
        let members = [dc(2), dc(3)];
        assert_eq!(cuts.present(&members, 1_000), members);
        cuts.responded(dc(2), AWAY_MS_MIN);
        assert_eq!(cuts.present(&members, 1_000 + AWAY_MS_MIN), members);
        assert_eq!(cuts.present(&members, 1_001 + AWAY_MS_MIN), [dc(2)]);
        assert_eq!(cuts.present(&members[..1], 1_001 + AWAY_MS_MIN), [dc(2)], "datacenter 3 has left the cluster");
    }

    #[test]
    fn a_datacenter_that_is_being_rebuilt_holds_the_stable_times_back() {
        let [a, b] = [1, 2].map(|id| DatacenterId::new(id).unwrap());
        let reply = |source, rebuild| StatusReply {
            sources: vec![SourceStatus { source, meta: 50, data: 50, ..SourceStatus::default() }],
            stamped_through: 99,
            rebuild,
            ..StatusReply::default()
        };
        let mut view = StableView::new([a, b], StableTimes::default());
        view.report(member_report(b, &reply(1, None)));
        view.report(member_report(a, &reply(2, Some(RebuildStatus::default()))));
        assert_eq!(view.times(), StableTimes::default());
        view.report(member_report(a, &reply(2, None)));
        assert_eq!(view.times().data, Timestamp::from_raw(50));
    }
}
