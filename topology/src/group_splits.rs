//! Decides when a raft group of partitions splits (docs/design/metadata.md#splits). It does no I/O.
//!
//! A split takes two plans. The first marks the group as splitting. The second has both groups, and is made when the
//! new one has a leader. So a plan never names a group before its split is committed.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use crate::group_plan::{GroupNode, GroupPlan, GroupStanding, PARTITIONS_CHANGED_MAX};
use crate::groups::groups_count;

/// A node with this many cores can keep one more group busy.
pub const CORES_PER_GROUP: usize = 8;
/// A group splits if clients keep its `apply` busy half of the time, in each of `BUSY_PERIODS` consecutive periods.
const BUSY_PERIOD: Duration = Duration::from_secs(60);
const BUSY_PERIODS: u32 = 10;

/// Marks the largest groups as splitting, if there are too few for the nodes or for `groups_min`. `None` while another
/// split is pending, or while nodes join, leave or are away.
#[must_use]
pub fn plan_splits(current: &GroupPlan, nodes: &[GroupNode], groups_min: u16) -> Option<GroupPlan> {
    let present = || nodes.iter().filter(|node| node.standing != GroupStanding::Lost);
    if present().any(|node| node.standing != GroupStanding::Member)
        || current.partitions.iter().any(|it| it.is_splitting)
    {
        return None;
    }
    let missing = groups_count(present().count(), groups_min).saturating_sub(current.partitions.len());
    let mut next = current.clone();
    let mut largest: Vec<_> = next.partitions.iter_mut().filter(|group| group.partitions.len() > 1).collect();
    largest.sort_by_key(|group| Reverse(group.partitions.len()));
    largest.into_iter().take(missing.min(PARTITIONS_CHANGED_MAX)).for_each(|group| group.is_splitting = true);
    (next != *current).then_some(next)
}

impl GroupPlan {
    /// The plan with a group that begins at each of `starts`.
    #[must_use]
    pub fn divided(&self, starts: &BTreeSet<u16>) -> Self {
        Self { partitions: self.partitions.iter().flat_map(|group| group.divided(starts)).collect(), ..self.clone() }
    }
}

/// Follows how busy the `apply` of one group is.
#[derive(Debug, Clone, Copy, Default)]
pub struct GroupActivity {
    /// The time and the busy time at which the current period began.
    began: Option<(Duration, Duration)>,
    busy_periods: u32,
}

impl GroupActivity {
    /// Returns whether the group should split. `now` is a monotonic time, and `busy` the total time of `apply`.
    pub fn note(&mut self, now: Duration, busy: Duration) -> bool {
        let (began, busy_before) = *self.began.get_or_insert((now, busy));
        let passed = now.saturating_sub(began);
        if passed >= BUSY_PERIOD {
            self.busy_periods = if busy.saturating_sub(busy_before) * 2 >= passed { self.busy_periods + 1 } else { 0 };
            self.began = Some((now, busy));
        }
        self.busy_periods >= BUSY_PERIODS
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::NodeId;

    use super::*;
    use crate::{Member, plan_groups};

    fn nodes(count: u32) -> Vec<GroupNode> {
        (1..=count)
            .map(|it| GroupNode { node: NodeId(it), rack: "r".into(), standing: GroupStanding::Member })
            .collect()
    }

    fn first_plan() -> GroupPlan {
        GroupPlan::first(&[Member { node: NodeId(1), rack: "r".into() }], 16, 1)
    }

    #[test]
    fn a_growing_datacenter_gets_a_group_for_every_three_nodes_and_uses_them_all() {
        let mut plan = first_plan();
        for count in 1..=60 {
            let nodes = nodes(count);
            while let Some(next) = plan_groups(&plan, &nodes, false).or_else(|| plan_splits(&plan, &nodes, 1)) {
                plan = next.divided(&next.partitions.iter().filter_map(|group| group.split_at()).collect());
            }
            assert_eq!(plan.partitions.len(), (count as usize / 3).clamp(1, 16));
            assert!(plan.partitions.iter().flat_map(|group| group.partitions.clone()).eq(0..16));
            let used: BTreeSet<_> = plan.partitions.iter().flat_map(|group| &group.replicas).collect();
            assert_eq!(used.len(), (plan.partitions.len() * 3).min(count as usize));
        }
        assert_eq!(plan_splits(&plan, &nodes(3), 1), None, "groups never merge");
    }

    #[test]
    fn no_split_is_planned_while_nodes_change_or_another_is_pending() {
        let splitting = plan_splits(&first_plan(), &nodes(1), 4).unwrap();
        assert_eq!((splitting.partitions[0].split_at(), plan_splits(&splitting, &nodes(1), 4)), (Some(8), None));
        for standing in [GroupStanding::Joining, GroupStanding::Leaving, GroupStanding::Away] {
            let mut nodes = nodes(7);
            nodes[6].standing = standing;
            assert_eq!(plan_splits(&first_plan(), &nodes, 1), None);
        }
    }

    #[test]
    fn a_group_splits_after_ten_busy_minutes_in_a_row() {
        let (mut activity, mut busy) = (GroupActivity::default(), Duration::ZERO);
        let first_split = (0..3000).find(|second| {
            busy += Duration::from_millis(if (300..320).contains(second) { 0 } else { 510 });
            activity.note(Duration::from_secs(*second), busy)
        });
        assert_eq!(first_split, Some(960));
    }
}
