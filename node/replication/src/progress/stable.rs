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

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::future::join_all;
use meridian_env::entropy;
use meridian_index::{GUARD_LOCKS_LEVEL, Operation, queries};
use meridian_partitions::Meta;
use meridian_replicator::{MemberReport, SourceReport, StableTimes, StableView};
use meridian_types::{DatacenterId, FeatureLevel, PartitionId, Timestamp};
use meridian_wire::call;
use meridian_wire::replication::{StatusReply, StatusRequest};
use serde::{Deserialize, Serialize};

use crate::ReplicationConfig;
use crate::datacenters::DATACENTERS_LEVEL;
use crate::driver::{Inner, Replication};
use crate::error::reason_of;
use crate::status::report::recent_report;

/// Time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// How long a member may take to respond; the next round requests its report again.
const REPORT_DEADLINE: Duration = Duration::from_secs(2);
/// The maximum age of a cached report. Members that request a report within this time receive the same cached report.
/// This is safe, because an older report can only understate progress.
const REPORT_AGE_MS_MAX: u32 = 1000;
/// The maximum number of commands for one partition in one round. The remaining work waits for the next round, so that
/// writes are not delayed.
const COMMANDS_IN_ROUND_MAX: u32 = 8;

/// The stable times, up to which every member has every write, as raw timestamps. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StableStatus {
    pub stable_meta: u64,
    pub stable_data: u64,
    /// Tombstones at or below this timestamp are deleted.
    pub settled: u64,
    /// The source and the destination of the slowest link. This link is the reason why the oldest tombstone is still
    /// kept.
    pub held_by: Option<(String, String)>,
    /// Tombstones in the partitions of this node.
    pub tombstones: u64,
}

/// Creates this node's `StableView`. Its initial times are the greatest stable times committed in the partitions of
/// this node.
pub(crate) fn view(config: &ReplicationConfig, meta: &Meta) -> StableView {
    let views = meta.partitions().filter_map(|partition| meta.local_view(partition).ok());
    let committed = views.filter_map(|view| queries::stable(&view).ok());
    let times = committed.fold(StableTimes::default(), StableTimes::max);
    let members = config.peers.iter().map(|peer| peer.id).chain([config.local.datacenter]);
    StableView::new(members, times)
}

/// Runs until the driver stops.
pub(crate) async fn run(inner: Arc<Inner>) {
    loop {
        tokio::time::sleep(ROUND_INTERVAL).await;
        follow_members(&inner).await;
        inner.control.set_cluster_level(log_feature_level(&inner));
        let times = inner.stable.lock().times();
        let led = inner.meta.partitions().filter(|partition| inner.meta.serving(*partition));
        let led: Vec<PartitionId> = led.collect();
        join_all(led.iter().map(|partition| guard_locks(&inner, *partition))).await;
        join_all(led.iter().map(|partition| commit(&inner, *partition, times))).await;
    }
}

/// Tells a partition that all datacenters understand the guards of locks (locks-outlive-unseen-removals). The partition
/// stores this, because a node that restarts during a cut can't learn the feature levels of the others.
async fn guard_locks(inner: &Inner, partition: PartitionId) {
    let is_due = !partition.is_catalog()
        && log_feature_level(inner) >= GUARD_LOCKS_LEVEL
        && inner.meta.local_view(partition).is_ok_and(|view| matches!(queries::guards_locks(&view), Ok(false)));
    if !is_due {
        return;
    }
    let proposal = inner.meta.propose(partition, entropy::request_id(), Operation::GuardLocks, Timestamp::ZERO);
    if !matches!(tokio::time::timeout(ROUND_INTERVAL, proposal).await, Ok(Ok(_))) {
        tracing::debug!(%partition, "the partition does not guard locks yet; the next round tries again");
    }
}

async fn follow_members(inner: &Inner) {
    let requests = inner.sources.all().into_iter().map(|source| async move {
        // The reported progress is committed, so it is the same on every node of a datacenter. One node's report is
        // therefore enough.
        let request = StatusRequest {
            caller: inner.config.local.caller(),
            node_only: true,
            age_ms_max: REPORT_AGE_MS_MAX,
            with_files: false,
        };
        let mut client = source.client();
        let began = Instant::now();
        let reply = call(REPORT_DEADLINE, request, |request| async move { client.status(request).await }).await;
        if reply.is_ok() {
            source.round_trip_ms.store(began.elapsed().as_millis() as u32, Ordering::Relaxed);
            inner.log_cuts.responded(source.id(), inner.monotonic_ms());
        }
        (source.id(), reply)
    });
    let replies = join_all(requests).await;
    let own = member_report(inner.own(), &recent_report(inner, u64::from(REPORT_AGE_MS_MAX)));
    // Read the list of datacenters after the reports. A datacenter that joins after this read starts by copying all
    // rows, and that copy contains every write that the reports cover. So nothing is removed that the new datacenter
    // still needs (silent-member-counts-zero).
    let known = match inner.meta.read(PartitionId::CATALOG).await.map(|view| queries::datacenters(&view)) {
        Ok(Ok(rows)) => rows,
        Ok(Err(error)) => {
            return tracing::error!(%error, "can't read the list of datacenters; the stable times do not advance");
        }
        Err(error) => {
            return tracing::debug!(%error, "can't read the list of datacenters; the stable times do not advance");
        }
    };
    let mut reports = vec![own];
    for (member, reply) in replies {
        match reply {
            Ok(reply) => {
                let level = u16::try_from(reply.feature_level).unwrap_or(u16::MAX);
                inner.feature_levels.lock().insert(member, FeatureLevel(level));
                reports.push(member_report(member, &reply));
            }
            Err(status) => tracing::debug!(%member, reason = reason_of(&status), "a member did not respond"),
        }
    }
    let (members, forgotten): (Vec<_>, Vec<_>) = known.iter().partition(|row| row.state.takes_part());
    let mut stable = inner.stable.lock();
    stable.round(members.iter().map(|row| row.id), reports);
    // Remove the forgotten (permanently removed) datacenters from the view in every round. An earlier round may have
    // added such a datacenter to the view again while the links to that datacenter were being removed.
    let others = forgotten.iter().filter(|row| row.id != inner.own());
    others.for_each(|row| stable.remove_member(row.id));
}

/// Converts a member's reply to a report. A source datacenter with an invalid id is omitted, so the member's progress
/// for that source counts as zero. All progress of a member counts as zero while the member is being rebuilt. Like a
/// lost datacenter, it then holds the stable times back until its lost writes are reverted (`forgotten-leaves-last`).
fn member_report(member: DatacenterId, reply: &StatusReply) -> MemberReport {
    let sources = reply.sources.iter().filter(|_| reply.rebuild.is_none()).filter_map(|source| {
        let id = u8::try_from(source.source).ok().and_then(|id| DatacenterId::new(id).ok())?;
        let (meta, data) = (Timestamp::from_raw(source.meta), Timestamp::from_raw(source.data));
        Some(SourceReport { source: id, meta, data })
    });
    MemberReport { member, stamped_through: Timestamp::from_raw(reply.stamped_through), sources: sources.collect() }
}

async fn commit(inner: &Inner, partition: PartitionId, times: StableTimes) {
    for _ in 0..COMMANDS_IN_ROUND_MAX {
        let Ok(view) = inner.meta.local_view(partition) else { return };
        match queries::is_stable_due(&view, inner.own(), times) {
            Ok(true) => {}
            Ok(false) => return,
            Err(error) => {
                tracing::error!(%partition, %error, "can't check whether log entries or tombstones can be removed");
                return;
            }
        }
        match inner.meta.stable(partition, times).await {
            Ok(true) => {}
            Ok(false) => return,
            Err(error) => {
                tracing::debug!(%partition, %error, "stable times were not committed");
                return;
            }
        }
    }
}

fn log_feature_level(inner: &Inner) -> FeatureLevel {
    let levels = inner.feature_levels.lock().clone();
    let others = inner.sources.ids().into_iter().map(|other| {
        let reported = levels.get(&other).copied();
        // A datacenter that is listed in the catalog understands at least the feature level `DATACENTERS_LEVEL`. Do not
        // rely on its report, because a new datacenter may not be running yet, or may report the lowest level while it
        // starts.
        if inner.has_row(other) { Some(reported.unwrap_or_default().max(DATACENTERS_LEVEL)) } else { reported }
    });
    let reported = FeatureLevel::in_force(others.chain([Some(inner.control.feature_level())]));
    // A node that restarts during a cut gets no reports. But a partition guards locks only after all datacenters have
    // reported that level, and a level never falls.
    let was_reached = || {
        let mut views = inner.meta.partitions().filter_map(|partition| inner.meta.local_view(partition).ok());
        views.any(|view| matches!(queries::guards_locks(&view), Ok(true)))
    };
    if reported < GUARD_LOCKS_LEVEL && was_reached() { GUARD_LOCKS_LEVEL } else { reported }
}

impl Replication {
    /// The stable time for object data, as far as this node knows. Every write up to this time is durable in every
    /// member that has to store the write.
    pub fn durable_everywhere(&self) -> Timestamp {
        self.inner.stable.lock().times().data
    }

    /// The highest feature level that all datacenters understand. Entries of a replication log must not use the formats
    /// of a higher level.
    pub fn log_feature_level(&self) -> FeatureLevel {
        log_feature_level(&self.inner)
    }

    /// The stable times, as far as this node knows.
    pub fn stable(&self) -> StableStatus {
        let inner = &self.inner;
        let (times, held_by) = {
            let view = inner.stable.lock();
            (view.times(), view.held_by())
        };
        let views = inner.meta.partitions().filter_map(|partition| inner.meta.local_view(partition).ok());
        let states = views.filter_map(|view| queries::state(&view).ok());
        StableStatus {
            stable_meta: times.meta.raw(),
            stable_data: times.data.raw(),
            settled: times.settled.raw(),
            held_by: held_by.map(|(from, to)| (self.name_of(from), self.name_of(to))),
            tombstones: states.map(|state| state.tombstones).sum(),
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_wire::replication::{RebuildStatus, SourceStatus};

    use super::*;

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
