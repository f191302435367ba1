//! The voters that the raft groups of this datacenter really have.
//!
//! Invariant: the plan only says where to ask. Each partition is in exactly one report, also during a split.

use std::collections::BTreeSet;

use futures::future::join_all;
use meridian_boxed::boxed;
use meridian_raft::GroupMembers;
use meridian_store::GroupId;
use meridian_topology::{GroupName, GroupReport};
use meridian_types::{NodeId, PartitionId};

use super::Meta;

impl Meta {
    /// The reports of the leaders of the control group, the catalog and all groups of partitions. No leader waits for
    /// the nodes that are `down`. Before `apply_plan`, no group has a known leader.
    #[boxed]
    pub async fn group_voters(&self, down: &BTreeSet<NodeId>) -> Vec<GroupReport> {
        let Some(plan) = self.inner.plan.borrow().clone() else {
            return vec![GroupReport { name: GroupName::Control, voters: None }];
        };
        let ids = [GroupId::CONTROL].into_iter().chain(plan.0.keys().copied());
        // The voters of the control group are among those of the catalog.
        let reports: Vec<_> = ids.map(|id| self.reports_of(id, plan.of(id.max(GroupId::CATALOG)), down)).collect();
        join_all(reports).await.into_iter().flatten().collect()
    }

    /// The reports of a planned group, and of those that have split from it since.
    async fn reports_of(&self, first: GroupId, planned: &GroupMembers, down: &BTreeSet<NodeId>) -> Vec<GroupReport> {
        let mut reports = Vec::new();
        let mut done = 0;
        while done < planned.states() {
            let id = first.plus(done);
            let left = planned.states() - done;
            let led = self.inner.host.led_group(id, planned, down).await;
            let states = led.as_ref().map_or(left, |led| led.states.clamp(1, left));
            let name = match id {
                GroupId::CONTROL => GroupName::Control,
                GroupId::CATALOG => GroupName::Catalog,
                _ => GroupName::Partitions(id.to_partition().0..id.to_partition().0 + states as u16),
            };
            reports.push(GroupReport { name, voters: led.map(|led| led.voters) });
            done += states;
        }
        reports
    }

    /// The voters of a partition's group, by the log of the local replica. `None` if this node has none.
    pub fn voter_sets(&self, partition: PartitionId) -> Option<Vec<BTreeSet<NodeId>>> {
        let sets = self.slot(partition).ok()?.group().ok()?.voter_sets();
        Some(sets).filter(|sets| !sets.is_empty())
    }
}
