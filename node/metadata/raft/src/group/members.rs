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
    states: u32,
    states_after_split: Option<u32>,
}

impl GroupMembers {
    /// Creates members that are all voters. `first` bootstraps the group and is its preferred leader. Choosing a
    /// different `first` for each group spreads the leaders over the nodes.
    ///
    /// # Panics
    /// When `first` is not a voter.
    pub fn new(voters: BTreeSet<NodeId>, first: NodeId) -> Self {
        assert!(voters.contains(&first), "the first leader is one of the voters");
        Self { voters, learners: BTreeSet::new(), first, states: 1, states_after_split: None }
    }

    /// Adds learners. Nodes that are voters are ignored.
    #[must_use]
    pub fn with_learners(mut self, learners: impl IntoIterator<Item = NodeId>) -> Self {
        self.learners.extend(learners);
        self.learners.retain(|node| !self.voters.contains(node));
        self
    }

    /// Sets the number of the group's states, which is 1 by default. With `after_split`, the group is to split, and to
    /// keep that many.
    #[must_use]
    pub fn with_states(self, states: u32, after_split: Option<u32>) -> Self {
        Self { states, states_after_split: after_split, ..self }
    }

    /// The group has fewer if it has split, and the plan does not say so yet. It never has more.
    pub fn states(&self) -> u32 {
        self.states
    }

    pub fn states_after_split(&self) -> Option<u32> {
        self.states_after_split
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
    fn from(group: &Group) -> Self {
        let after_split = group.split_at().map(|at| u32::from(at - group.partitions.start));
        Self::new(group.replicas.iter().copied().collect(), group.leader)
            .with_states(group.partitions.len() as u32, after_split)
    }
}

impl GroupMembers {
    /// The members of the control group, which stores the datacenter's topology.
    #[must_use]
    pub fn of_control(plan: &GroupPlan) -> Self {
        Self::on_every_node(&plan.control, plan)
    }

    /// The members of the catalog, which stores buckets and users.
    #[must_use]
    pub fn of_catalog(plan: &GroupPlan) -> Self {
        Self::on_every_node(&plan.catalog(), plan)
    }

    fn on_every_node(voters: &[NodeId], plan: &GroupPlan) -> Self {
        let first = *voters.first().expect("the control group has a voter");
        Self::new(voters.iter().copied().collect(), first).with_learners(plan.learners.iter().copied())
    }
}

impl From<BTreeSet<NodeId>> for GroupMembers {
    /// All nodes are voters. The one with the smallest id is the preferred leader (`first`).
    fn from(voters: BTreeSet<NodeId>) -> Self {
        let first = *voters.first().expect("a group has a voter");
        Self::new(voters, first)
    }
}
