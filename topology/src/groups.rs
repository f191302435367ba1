//! Decides which nodes of a datacenter vote in its raft groups: the control group's voters, and the replicas of
//! the groups of partitions. The control group stores the datacenter's topology. The module does no I/O.
//!
//! This placement is used to bootstrap the groups. It is deterministic, so every node that knows the datacenter's nodes
//! computes the same groups. A peer in another datacenter therefore knows which node to query.
//!
//! Invariants: a group names no node twice; the replica counts of any two nodes differ by at most one, and so do their
//! leader counts; a group consists of consecutive nodes of one circular list. That list takes one node from each rack
//! in turn, and skips a rack once all nodes of that rack have been taken.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use meridian_types::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

/// The replicas of a partition that must survive the loss of one node, and of two.
pub const PARTITION_REPLICAS: usize = 3;
pub const PARTITION_REPLICAS_MAX: usize = 5;

/// A node and its rack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub node: NodeId,
    pub rack: String,
}

/// A raft group of consecutive partitions: its replicas, and its preferred leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    pub partitions: Range<u16>,
    pub replicas: Vec<NodeId>,
    /// Bootstraps the group and is its initial leader.
    pub leader: NodeId,
    /// The group is to split in the middle, and may have done so already.
    pub is_splitting: bool,
}

impl Group {
    /// The group of a partition. `groups` are in the order of their partitions.
    #[must_use]
    pub fn of(groups: &[Group], partition: PartitionId) -> Option<&Group> {
        groups.get(groups.partition_point(|group| group.partitions.end <= partition.0))
    }

    /// The first partition of the group that the pending split founds.
    #[must_use]
    pub fn split_at(&self) -> Option<u16> {
        let Range { start, end } = self.partitions;
        (self.is_splitting && end - start > 1).then_some(start.midpoint(end))
    }

    /// The groups that result from splits at those of `starts` that are inside this one. They have its members.
    #[must_use]
    pub fn divided(&self, starts: &BTreeSet<u16>) -> Vec<Group> {
        let Range { start, end } = self.partitions;
        let bounds: Vec<u16> = [start].into_iter().chain(starts.range(start + 1..end).copied()).chain([end]).collect();
        let is_splitting = self.is_splitting && bounds.len() == 2;
        bounds.windows(2).map(|ends| Group { partitions: ends[0]..ends[1], is_splitting, ..self.clone() }).collect()
    }
}

/// How many groups of partitions a datacenter has at least, if it has as many partitions: one for every three nodes.
#[must_use]
pub fn groups_count(nodes: usize, groups_min: u16) -> usize {
    (nodes / PARTITION_REPLICAS).max(groups_min.into()).max(1)
}

/// How many nodes vote in the control group of a datacenter with this many nodes: an odd number, so that no vote is
/// wasted, and at most five. A datacenter of two nodes has one voter, because a second voter would only make the group
/// fail more often.
#[must_use]
pub const fn control_voters_count(nodes: usize) -> usize {
    match nodes {
        0 => 0,
        1 | 2 => 1,
        3 | 4 => 3,
        _ => 5,
    }
}

/// How many replicas a partition has in a datacenter with this many nodes. `survives_two` means that a volume must
/// survive the loss of two nodes.
#[must_use]
pub fn partition_replicas_count(nodes: usize, survives_two: bool) -> usize {
    if survives_two && nodes >= PARTITION_REPLICAS_MAX { PARTITION_REPLICAS_MAX } else { nodes.min(PARTITION_REPLICAS) }
}

/// The voters of the control group and of the catalog (the raft group for buckets and users), spread over the racks.
/// The first voter is the initial leader.
#[must_use]
pub fn control_voters(members: &[Member]) -> Vec<NodeId> {
    let mut voters = interleaved(members);
    voters.truncate(control_voters_count(voters.len()));
    voters
}

/// Returns the groups of a new datacenter, in the order of their partitions. Each group has three nodes, or all nodes
/// if the datacenter has fewer than three.
#[must_use]
pub fn partition_groups(members: &[Member], partitions: u16, groups_min: u16) -> Vec<Group> {
    let nodes = interleaved(members);
    if nodes.is_empty() {
        return Vec::new();
    }
    let replicas = nodes.len().min(PARTITION_REPLICAS);
    let mut led: BTreeMap<NodeId, usize> = nodes.iter().map(|node| (*node, 0)).collect();
    let count = groups_count(nodes.len(), groups_min).min(partitions.into());
    let first = |group: usize| (group * usize::from(partitions) / count) as u16;
    (0..count)
        .map(|group| {
            // Round-robin, so that the replica counts of any two nodes differ by at most one.
            let dealt: Vec<NodeId> =
                (0..replicas).map(|replica| nodes[(group * replicas + replica) % nodes.len()]).collect();
            let leader = *dealt.iter().min_by_key(|node| led[node]).expect("at least one replica");
            *led.entry(leader).or_default() += 1;
            Group { partitions: first(group)..first(group + 1), replicas: dealt, leader, is_splitting: false }
        })
        .collect()
}

/// Orders the nodes by taking one from each rack in turn. Racks are sorted by name, and the nodes of a rack by id.
fn interleaved(members: &[Member]) -> Vec<NodeId> {
    let mut racks: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
    for member in members {
        racks.entry(&member.rack).or_default().push(member.node);
    }
    let deepest = racks.values().map(Vec::len).max().unwrap_or(0);
    racks.values_mut().for_each(|nodes| nodes.sort());
    (0..deepest).flat_map(|row| racks.values().filter_map(move |nodes| nodes.get(row)).copied()).collect()
}

#[cfg(test)]
mod tests;
