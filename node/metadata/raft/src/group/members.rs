//! The members of a raft group: voters and learners. A learner holds a copy of the group's state, but does not vote.
//!
//! Invariants: no node is both a voter and a learner. There is at least one voter.

use std::collections::BTreeSet;

use meridian_topology::{Group, GroupPlan};
use meridian_types::NodeId;

/// The members that a group should have; every node of the datacenter is given the same value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupMembers {
    voters: BTreeSet<NodeId>,
    learners: BTreeSet<NodeId>,
    first: NodeId,
}

impl GroupMembers {
    /// Creates members that are all voters. `first` bootstraps the group and is its preferred leader. Choosing a
    /// different `first` for each group spreads the leaders over the nodes.
    ///
    /// # Panics
    /// When `first` is not a voter.
    pub fn new(voters: BTreeSet<NodeId>, first: NodeId) -> Self {
        assert!(voters.contains(&first), "the first leader is one of the voters");
        Self { voters, learners: BTreeSet::new(), first }
    }

    /// Adds learners. Nodes that are voters are ignored.
    #[must_use]
    pub fn with_learners(mut self, learners: impl IntoIterator<Item = NodeId>) -> Self {
        self.learners.extend(learners);
        self.learners.retain(|node| !self.voters.contains(node));
        self
    }

    pub fn voters(&self) -> &BTreeSet<NodeId> {
        &self.voters
    }

    pub fn learners(&self) -> &BTreeSet<NodeId> {
        &self.learners
    }

    /// The node that bootstraps the group and is its preferred leader.
    pub fn first(&self) -> NodeId {
        self.first
    }

    /// Whether the node holds the group's state.
    pub fn holds(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.learners.contains(&node)
    }
}

impl From<&Group> for GroupMembers {
    /// The replicas of a partition.
    fn from(group: &Group) -> Self {
        Self::new(group.replicas.iter().copied().collect(), group.leader)
    }
}

impl From<&GroupPlan> for GroupMembers {
    /// The members of two raft groups: the control group, which stores the datacenter's topology, and the catalog,
    /// which stores buckets and users.
    fn from(plan: &GroupPlan) -> Self {
        let first = *plan.control.first().expect("the control group has a voter");
        Self::new(plan.control.iter().copied().collect(), first).with_learners(plan.learners.iter().copied())
    }
}

impl From<BTreeSet<NodeId>> for GroupMembers {
    /// All nodes are voters. The one with the smallest id is the preferred leader (`first`).
    fn from(voters: BTreeSet<NodeId>) -> Self {
        let first = *voters.first().expect("a group has a voter");
        Self::new(voters, first)
    }
}
