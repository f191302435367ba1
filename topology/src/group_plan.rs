//! Plans how the raft groups of a datacenter change when nodes join, leave or are lost. `plan_groups` is a pure
//! function from the current plan and the nodes to the next plan.
//!
//! The partitions of a group move together, so "a partition" here stands for its group. Splits are in `group_splits`.
//!
//! Each call changes a few groups. In each group it adds, removes or replaces one node, or changes the leader. The
//! caller commits the plan, applies it to the groups, and calls again. Lost nodes are replaced first, followed by nodes
//! that are leaving. Next, each group is grown or shrunk to the right size for the number of nodes. Finally, replicas
//! and preferred leaders are balanced over the nodes. If there are enough racks, the replicas of a partition are spread
//! evenly over them even if that unbalances the nodes, because no rack may hold the partition's majority.
//!
//! Invariants: a group that has lost its majority is left as it is, because raft can't change it; one call removes at
//! most half of a group's existing replicas; as long as at least three nodes stay in the datacenter, no group shrinks
//! below three replicas. The same plan and nodes give the same result everywhere, and repeated calls reach a stable
//! plan.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use meridian_types::NodeId;
use serde::{Deserialize, Serialize};

use crate::groups::{
    Group, Member, PARTITION_REPLICAS, control_voters, control_voters_count, partition_groups, partition_replicas_count,
};

/// Maximum number of partitions that one call changes. It is limited, because each change copies a partition to a new
/// node.
pub const PARTITIONS_CHANGED_MAX: usize = 8;

/// The members of the raft groups of a datacenter.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct GroupPlan {
    /// The voters of the control group, which stores the datacenter's topology. They also vote in the catalog, which
    /// stores buckets and users. The first voter is the preferred leader of both groups.
    pub control: Vec<NodeId>,
    /// The other nodes, which replicate both groups, and have no vote in the control group.
    pub learners: Vec<NodeId>,
    /// The groups of the partitions, in their order.
    pub partitions: Vec<Group>,
}

impl GroupPlan {
    /// The plan of a new datacenter.
    #[must_use]
    pub fn first(members: &[Member], partitions: u16, groups_min: u16) -> Self {
        let control = control_voters(members);
        let learners: BTreeSet<NodeId> = members.iter().map(|member| member.node).collect();
        let learners = learners.into_iter().filter(|node| !control.contains(node)).collect();
        Self { control, learners, partitions: partition_groups(members, partitions, groups_min) }
    }

    /// The voters of the catalog. Where the control group has one voter, the replicas of the first partition vote too,
    /// so that a datacenter of two nodes acknowledges a bucket or a key only when both have it.
    #[must_use]
    pub fn catalog(&self) -> Vec<NodeId> {
        let first = self.partitions.first().filter(|_| self.control.len() == 1);
        let further = first.into_iter().flat_map(|group| &group.replicas).filter(|node| !self.control.contains(node));
        self.control.iter().chain(further).copied().collect()
    }

    /// Whether a node votes in any group.
    #[must_use]
    pub fn has_vote(&self, node: NodeId) -> bool {
        self.control.contains(&node) || self.partitions.iter().any(|group| group.replicas.contains(&node))
    }
}

/// The membership state of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum GroupStanding {
    /// The node is about to start, or is still copying the state of the control group and the catalog. It gets no vote
    /// yet, and no group shrinks because of its absence.
    Joining,
    /// The node takes part in groups, and stays in the datacenter.
    Member,
    /// The node is running, and its replicas move to other nodes.
    Leaving,
    /// The node has been silent for so long that others take its replicas and votes, if there are others. It may
    /// return, so it stays a learner, and no group shrinks because of its absence.
    Away,
    /// The node does not run and will never return. A node also counts as lost if it is missing from the `nodes`
    /// argument of `plan_groups`.
    Lost,
}

/// A node of the datacenter as the groups see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupNode {
    pub node: NodeId,
    pub rack: String,
    pub standing: GroupStanding,
}

/// The next plan, or `None` if nothing is to change. `survives_two` is as in `partition_replicas_count`.
#[must_use]
pub fn plan_groups(current: &GroupPlan, nodes: &[GroupNode], survives_two: bool) -> Option<GroupPlan> {
    let mut planner = Planner::new(current.clone(), nodes);
    if !planner.members.is_empty() {
        planner.change_control();
        planner.change_partitions(survives_two);
    }
    planner.name_learners(nodes);
    (planner.plan != *current).then_some(planner.plan)
}

struct Planner<'n> {
    plan: GroupPlan,
    /// The nodes that run, with their racks.
    running: BTreeMap<NodeId, &'n str>,
    /// The nodes with the standing `Member`: they are running, and are neither joining nor leaving.
    members: BTreeSet<NodeId>,
    /// The number of members once the joining nodes have joined, and those that are away have returned.
    members_expected: usize,
    /// Whether the members are in so many racks that none needs a majority of a partition.
    has_enough_racks: bool,
    /// The number of partition replicas on each running node.
    held: BTreeMap<NodeId, usize>,
}

impl<'n> Planner<'n> {
    fn new(plan: GroupPlan, nodes: &'n [GroupNode]) -> Self {
        let running = nodes.iter().filter(|node| node.standing < GroupStanding::Away);
        let running: BTreeMap<NodeId, &str> = running.map(|node| (node.node, node.rack.as_str())).collect();
        let members = nodes.iter().filter(|node| node.standing == GroupStanding::Member).map(|node| node.node);
        let members: BTreeSet<NodeId> = members.collect();
        let awaited =
            nodes.iter().filter(|it| matches!(it.standing, GroupStanding::Joining | GroupStanding::Away)).count();
        let mut held: BTreeMap<NodeId, usize> = running.keys().map(|node| (*node, 0)).collect();
        for node in plan.partitions.iter().flat_map(|group| &group.replicas) {
            if let Some(count) = held.get_mut(node) {
                *count += 1;
            }
        }
        let racks: BTreeSet<&str> = members.iter().map(|node| running[node]).collect();
        let has_enough_racks = racks.len() >= PARTITION_REPLICAS;
        Self { plan, members_expected: members.len() + awaited, members, running, has_enough_racks, held }
    }

    fn change_control(&mut self) {
        let wanted = control_voters_count(self.members.len())..=control_voters_count(self.members_expected);
        let voters = &self.plan.control;
        // Every node already has a copy of the control group and the catalog. A new voter therefore stores no
        // additional data. So `next_change` gets a load of 0 for all nodes, and chooses by rack only.
        let change = self.next_change(voters, &wanted, |_| 0).or_else(|| {
            let targets = self.uncovered(voters);
            let moves = targets.iter().flat_map(|to| voters.iter().rev().map(|from| (*from, *to)));
            let mut better = moves.filter(|(from, to)| self.repeated_racks_change(voters, *from, *to) < 0);
            better.next().map(|(from, to)| Change::replace(from, to))
        });
        if let Some(change) = change {
            change.apply(&mut self.plan.control);
        }
    }

    /// The members in whose racks the group has at least two replicas fewer than in another rack. The result is empty
    /// if any replica is on a node that is not a member.
    fn uncovered(&self, replicas: &[NodeId]) -> Vec<NodeId> {
        let in_rack = |node: &NodeId| self.in_rack_of(*node, replicas, None);
        let most = if self.is_whole(replicas) { replicas.iter().map(in_rack).max().unwrap_or(0) } else { 0 };
        if most < 2 {
            return Vec::new();
        }
        self.members.iter().copied().filter(|node| !replicas.contains(node) && in_rack(node) + 2 <= most).collect()
    }

    /// How many of `replicas`, without `left_out`, run in the rack of `node`.
    fn in_rack_of(&self, node: NodeId, replicas: &[NodeId], left_out: Option<NodeId>) -> usize {
        let others = replicas.iter().filter(|other| Some(**other) != left_out);
        others.filter(|other| self.running.get(other) == self.running.get(&node)).count()
    }

    fn name_learners(&mut self, nodes: &[GroupNode]) {
        let present = nodes.iter().filter(|node| node.standing != GroupStanding::Lost).map(|node| node.node);
        let learners: BTreeSet<NodeId> = present.filter(|node| !self.plan.control.contains(node)).collect();
        self.plan.learners = learners.into_iter().collect();
    }

    fn change_partitions(&mut self, survives_two: bool) {
        let [present, expected] =
            [self.members.len(), self.members_expected].map(|nodes| partition_replicas_count(nodes, survives_two));
        let wanted = present..=expected;
        let mut changed = 0;
        // The groups that are closest to losing data come first.
        for urgency in [Urgency::Lost, Urgency::Leaving, Urgency::Count] {
            for partition in 0..self.plan.partitions.len() {
                if changed == PARTITIONS_CHANGED_MAX {
                    return;
                }
                let replicas = &self.plan.partitions[partition].replicas;
                let change = self.next_change(replicas, &wanted, |node| self.held.get(&node).copied().unwrap_or(0));
                if let Some(change) = change.filter(|change| change.urgency == urgency) {
                    self.change_partition(partition, &change);
                    changed += 1;
                }
            }
            // Each partition changes at most once per call, so less urgent changes wait for the next call.
            if changed > 0 {
                return;
            }
        }
        if !self.separate_racks() && !self.balance_replicas() && !self.spread_over_racks() {
            self.balance_leaders();
        }
    }

    fn change_partition(&mut self, partition: usize, change: &Change) {
        let group = &mut self.plan.partitions[partition];
        change.apply(&mut group.replicas);
        for (node, by) in [(change.remove, -1), (change.add, 1)] {
            if let Some(count) = node.and_then(|node| self.held.get_mut(&node)) {
                *count = count.saturating_add_signed(by);
            }
        }
        if !self.plan.partitions[partition].replicas.contains(&self.plan.partitions[partition].leader) {
            let led = self.led();
            let group = &mut self.plan.partitions[partition];
            let heir = group.replicas.iter().min_by_key(|node| (led.get(node).copied().unwrap_or(usize::MAX), **node));
            group.leader = *heir.expect("a group keeps a replica");
        }
    }

    /// Returns the next change for a group. The change either moves a replica off a lost or leaving node, or brings the
    /// number of replicas closer to the range `wanted`. The lower bound of `wanted` is the group size for the current
    /// members. The upper bound also counts the joining nodes.
    fn next_change(
        &self,
        replicas: &[NodeId],
        wanted: &RangeInclusive<usize>,
        load: impl Fn(NodeId) -> usize,
    ) -> Option<Change> {
        let lost = replicas.iter().copied().find(|node| !self.running.contains_key(node));
        let remaining = replicas.iter().filter(|node| self.running.contains_key(node)).count();
        if remaining * 2 <= replicas.len() {
            // Raft can't change the members of a group that has lost its majority.
            return None;
        }
        // `candidate` picks the node with the fewest replicas. It prefers the rack that the group uses least: always if
        // there are enough racks, and otherwise on a tie.
        let candidate = |left_out: Option<NodeId>| {
            let others = self.members.iter().copied().filter(|node| !replicas.contains(node));
            others.min_by_key(|node| {
                let in_rack = self.in_rack_of(*node, replicas, left_out);
                (if self.has_enough_racks { in_rack } else { 0 }, load(*node), in_rack, *node)
            })
        };
        let is_surplus = replicas.len() > *wanted.end();
        let successor = |left_out| if is_surplus { None } else { candidate(left_out) };
        if lost.is_some() {
            let add = successor(lost);
            // If the lost replica must be replaced but no member is available, wait for a joining node.
            return (is_surplus || add.is_some()).then_some(Change { remove: lost, add, urgency: Urgency::Lost });
        }
        let leaving = replicas.iter().copied().find(|node| !self.members.contains(node));
        if leaving.is_some() {
            let add = successor(leaving);
            let urgency = Urgency::Leaving;
            return match (replicas.len(), add) {
                (_, None) if !is_surplus => None,
                // The only replica stays until there is another one.
                (1, Some(_)) => Some(Change { remove: None, add, urgency }),
                _ => Some(Change { remove: leaving, add, urgency }),
            };
        }
        let urgency = Urgency::Count;
        if replicas.len() < *wanted.start() {
            return candidate(None).map(|node| Change { remove: None, add: Some(node), urgency });
        }
        if is_surplus {
            // Remove one replica. Prefer a replica that shares its rack with another replica. Among those, prefer the
            // replica on the node with the highest load. On a tie, remove the replica that is later in the list. This
            // keeps the first voter, which leads the control group.
            let others = replicas.iter().copied().enumerate();
            let surplus =
                others.max_by_key(|(position, node)| (self.in_rack_of(*node, replicas, None), load(*node), *position));
            return surplus.map(|(_, node)| Change { remove: Some(node), add: None, urgency });
        }
        None
    }

    /// If there are enough racks, moves replicas that share a rack to the least loaded nodes of other racks. Returns
    /// whether a replica moved.
    fn separate_racks(&mut self) -> bool {
        let mut changed = 0;
        for partition in 0..self.plan.partitions.len() {
            if !self.has_enough_racks || changed == PARTITIONS_CHANGED_MAX {
                break;
            }
            let replicas = &self.plan.partitions[partition].replicas;
            let moves =
                self.uncovered(replicas).into_iter().flat_map(|to| replicas.iter().map(move |from| (*from, to)));
            let moves = moves.filter(|(from, to)| self.repeated_racks_change(replicas, *from, *to) < 0);
            if let Some((from, to)) = moves.min_by_key(|(from, to)| (self.held[to], Reverse(self.held[from]), *to)) {
                self.change_partition(partition, &Change::replace(from, to));
                changed += 1;
            }
        }
        changed > 0
    }

    /// Moves replicas from the nodes with the most replicas to the nodes with the fewest, until the counts differ by at
    /// most one, or the racks allow no further move. Returns whether a replica moved.
    fn balance_replicas(&mut self) -> bool {
        let mut changed = BTreeSet::new();
        while changed.len() < PARTITIONS_CHANGED_MAX {
            let mut fullest: Vec<NodeId> = self.members.iter().copied().collect();
            let mut emptiest = fullest.clone();
            fullest.sort_by_key(|node| Reverse(self.held[node]));
            emptiest.sort_by_key(|node| self.held[node]);
            let pairs = fullest.iter().flat_map(|from| emptiest.iter().map(move |to| (*from, *to)));
            let mut uneven = pairs.filter(|(from, to)| self.held[from] > self.held[to] + 1);
            let found = uneven.find_map(|(from, to)| Some((self.movable(from, to, &changed)?, from, to)));
            let Some((partition, from, to)) = found else { break };
            self.change_partition(partition, &Change::replace(from, to));
            changed.insert(partition);
        }
        !changed.is_empty()
    }

    /// The best partition to move from one node to another, among those that are not in `changed`.
    fn movable(&self, from: NodeId, to: NodeId, changed: &BTreeSet<usize>) -> Option<usize> {
        let groups = self.plan.partitions.iter().enumerate().filter(|(partition, Group { replicas, .. })| {
            let is_movable = replicas.contains(&from) && !replicas.contains(&to);
            is_movable && !changed.contains(partition) && self.is_whole(replicas)
        });
        // Prefer the partition whose rack spread improves most. On a tie, prefer a partition that `from` does not lead.
        let ranked = groups.map(|(partition, group)| {
            (self.repeated_racks_change(&group.replicas, from, to), group.leader == from, partition)
        });
        let (repeated, _, partition) = ranked.min()?;
        (repeated <= 0 || !self.has_enough_racks).then_some(partition)
    }

    /// Whether all replicas of a group are on nodes that stay. Only such groups are rebalanced. Any other group has
    /// lost its majority, or waits for a joining node.
    fn is_whole(&self, replicas: &[NodeId]) -> bool {
        replicas.iter().all(|node| self.members.contains(node))
    }

    /// Returns how a move from `from` to `to` changes the number of pairs of replicas that share a rack.
    fn repeated_racks_change(&self, replicas: &[NodeId], from: NodeId, to: NodeId) -> isize {
        let pairs = |node| self.in_rack_of(node, replicas, Some(from)).cast_signed();
        pairs(to) - pairs(from)
    }

    /// For one partition whose replicas share a rack, moves a replica to another rack. If that would unbalance the
    /// nodes, a replica of another partition moves in the opposite direction.
    fn spread_over_racks(&mut self) -> bool {
        let mut vain = BTreeSet::new();
        for partition in 0..self.plan.partitions.len() {
            let replicas = self.plan.partitions[partition].replicas.clone();
            let targets = self.uncovered(&replicas);
            for (from, to) in targets.into_iter().flat_map(|to| replicas.iter().map(move |from| (*from, to))) {
                if vain.contains(&(from, to)) || self.repeated_racks_change(&replicas, from, to) >= 0 {
                    continue;
                }
                if self.held[&from] == self.held[&to] + 1 {
                    self.change_partition(partition, &Change::replace(from, to));
                    return true;
                }
                let exchanged = self.plan.partitions.iter().position(|Group { replicas, .. }| {
                    let is_movable = replicas.contains(&to) && !replicas.contains(&from) && self.is_whole(replicas);
                    is_movable && self.repeated_racks_change(replicas, to, from) <= 0
                });
                if let Some(other) = exchanged {
                    self.change_partition(partition, &Change::replace(from, to));
                    self.change_partition(other, &Change::replace(to, from));
                    return true;
                }
                vain.insert((from, to));
            }
        }
        false
    }

    /// How many partitions each member leads.
    fn led(&self) -> BTreeMap<NodeId, usize> {
        let mut led: BTreeMap<NodeId, usize> = self.members.iter().map(|node| (*node, 0)).collect();
        for group in &self.plan.partitions {
            if let Some(count) = led.get_mut(&group.leader) {
                *count += 1;
            }
        }
        led
    }

    /// Changes preferred leaders until all nodes lead the same number of partitions, with a difference of at most one.
    /// No data moves.
    fn balance_leaders(&mut self) {
        while let Some(path) = self.shorter_lead() {
            for (partition, leader) in path {
                self.plan.partitions[partition].leader = leader;
            }
        }
    }

    /// A chain of leader changes that shifts one leadership from a busy node to a node that leads at least two
    /// partitions fewer. Each node in the middle of the chain takes over the leadership of one partition and gives up
    /// the leadership of another.
    fn shorter_lead(&self) -> Option<Vec<(usize, NodeId)>> {
        let led = self.led();
        let mut busiest: Vec<NodeId> = led.keys().copied().collect();
        busiest.sort_by_key(|node| (Reverse(led[node]), *node));
        let fewest = led.values().copied().min()?;
        for start in busiest.into_iter().take_while(|node| led[node] >= fewest + 2) {
            // For each node that was reached: the partition that it would take over, and from which node.
            let mut reached: BTreeMap<NodeId, Option<(usize, NodeId)>> = BTreeMap::from([(start, None)]);
            let mut next = VecDeque::from([start]);
            while let Some(node) = next.pop_front() {
                if led[&node] + 2 <= led[&start] {
                    let mut path = Vec::new();
                    let mut at = node;
                    while let Some(Some((partition, from))) = reached.get(&at) {
                        path.push((*partition, at));
                        at = *from;
                    }
                    return Some(path);
                }
                let partitions = self.plan.partitions.iter().enumerate();
                let led_here = partitions.filter(|(_, group)| group.leader == node && self.is_whole(&group.replicas));
                for (partition, group) in led_here {
                    for heir in &group.replicas {
                        if !reached.contains_key(heir) {
                            reached.insert(*heir, Some((partition, node)));
                            next.push_back(*heir);
                        }
                    }
                }
            }
        }
        None
    }
}

/// Why a group changes, the most urgent reason first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Urgency {
    Lost,
    Leaving,
    Count,
}

/// Adds, removes or replaces one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Change {
    remove: Option<NodeId>,
    add: Option<NodeId>,
    urgency: Urgency,
}

impl Change {
    fn replace(from: NodeId, to: NodeId) -> Self {
        Self { remove: Some(from), add: Some(to), urgency: Urgency::Count }
    }

    /// The new node takes the place of the old one.
    fn apply(&self, nodes: &mut Vec<NodeId>) {
        let position = self.remove.and_then(|node| nodes.iter().position(|known| *known == node));
        match (position, self.add) {
            (Some(position), Some(node)) => nodes[position] = node,
            (Some(position), None) => drop(nodes.remove(position)),
            (None, Some(node)) => nodes.push(node),
            (None, None) => {}
        }
    }
}

#[cfg(test)]
mod tests;
