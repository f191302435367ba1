//! What a raft group survives, by the voters that its leader reports (`count-what-exists`). No I/O.
//!
//! Invariant: no plan is read. A planned replica counts only when raft has it as a voter, and it has stored everything
//! that is committed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use meridian_types::NodeId;
use serde::{Deserialize, Serialize};

use crate::groups::PARTITION_REPLICAS;

/// A raft group of a datacenter, as it is now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupReport {
    pub name: GroupName,
    /// `None` if no leader has responded.
    pub voters: Option<GroupVoters>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupName {
    Control,
    Catalog,
    Partitions(Range<u16>),
}

/// The members of a group, as its leader sees them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupVoters {
    /// A commit needs a majority of each set. There are several while the voters change.
    pub sets: Vec<BTreeSet<NodeId>>,
    /// The members that respond, and have stored all that was committed before the leader was asked.
    pub in_step: BTreeSet<NodeId>,
    /// The members that receive a copy of the group's rows, with the percentage that has arrived.
    pub copied_percent: BTreeMap<NodeId, u8>,
}

impl GroupReport {
    /// Whether another node than `own` is in step, and gets each write of a client before it is acknowledged.
    #[must_use]
    pub fn has_rows_without(&self, own: NodeId) -> bool {
        self.voters.as_ref().is_some_and(|voters| {
            let has_other =
                |set: &BTreeSet<NodeId>| set.iter().any(|node| *node != own && voters.in_step.contains(node));
            if self.name == GroupName::Control { has_other(&voters.in_step) } else { voters.sets.iter().all(has_other) }
        })
    }
}

impl GroupVoters {
    /// The voters of all sets.
    #[must_use]
    pub fn all(&self) -> BTreeSet<NodeId> {
        self.sets.iter().flatten().copied().collect()
    }

    /// Whether the group goes on committing without the nodes that `is_gone` selects.
    #[must_use]
    pub fn has_quorum_without(&self, is_gone: impl Fn(NodeId) -> bool) -> bool {
        let remains = |node: &&NodeId| self.in_step.contains(*node) && !is_gone(**node);
        !self.sets.is_empty() && self.sets.iter().all(|set| set.iter().filter(remains).count() * 2 > set.len())
    }

    /// Whether the group `name` survives the loss of any one of its datacenter's `nodes` (`green-survives-one-loss`).
    /// With three or more it must keep its quorum. With two, each must have the rows, for `repair recover`.
    #[must_use]
    pub fn survives_one_loss(&self, name: &GroupName, nodes: usize) -> bool {
        match name {
            _ if nodes <= 1 => true,
            _ if nodes >= PARTITION_REPLICAS => {
                self.all().into_iter().all(|lost| self.has_quorum_without(|node| node == lost))
            }
            GroupName::Catalog | GroupName::Partitions(_) => self.all().intersection(&self.in_step).count() >= 2,
            // It has one voter and one learner. A recovery restores its last entries from the files of the volumes.
            GroupName::Control => self.in_step.len() >= 2,
        }
    }
}

impl fmt::Display for GroupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Control => f.write_str("the control group"),
            Self::Catalog => f.write_str("the catalog"),
            Self::Partitions(range) if range.len() == 1 => write!(f, "partition {}", range.start),
            Self::Partitions(range) => write!(f, "partitions {}-{}", range.start, range.end - 1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITIONS: GroupName = GroupName::Partitions(0..16);

    fn voters(sets: &[&[u32]], in_step: &[u32]) -> GroupVoters {
        let nodes = |ids: &[u32]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let sets = sets.iter().map(|set| nodes(set)).collect();
        GroupVoters { sets, in_step: nodes(in_step), ..GroupVoters::default() }
    }

    #[test]
    fn a_replacement_counts_only_when_it_votes_and_is_in_step() {
        assert!(!voters(&[&[1, 2, 3]], &[1, 2, 4]).survives_one_loss(&PARTITIONS, 3), "4 is a learner");
        assert!(!voters(&[&[1, 2, 3], &[1, 2, 4]], &[1, 2, 4]).survives_one_loss(&PARTITIONS, 3), "3 still votes");
        assert!(!voters(&[&[1, 2, 4]], &[1, 2]).survives_one_loss(&PARTITIONS, 3), "4 is behind");
        assert!(voters(&[&[1, 2, 4]], &[1, 2, 4]).survives_one_loss(&PARTITIONS, 3));
    }

    #[test]
    fn each_step_of_a_move_between_running_nodes_survives_a_loss() {
        let steps: [&[&[u32]]; 3] = [&[&[1, 2, 3]], &[&[1, 2, 3], &[1, 2, 4]], &[&[1, 2, 4]]];
        for sets in steps {
            assert!(voters(sets, &[1, 2, 3, 4]).survives_one_loss(&PARTITIONS, 4), "{sets:?}");
        }
    }

    #[test]
    fn two_nodes_need_two_copies_and_three_need_a_quorum() {
        let with_learner = voters(&[&[1]], &[1, 2]);
        assert!(with_learner.survives_one_loss(&GroupName::Control, 2));
        assert!(!with_learner.survives_one_loss(&GroupName::Control, 3));
        assert!(!with_learner.survives_one_loss(&GroupName::Catalog, 2));
        assert!(!with_learner.survives_one_loss(&PARTITIONS, 2), "a write does not wait for the learner");
        assert!(!voters(&[&[1]], &[1]).survives_one_loss(&GroupName::Control, 2));
        let both = voters(&[&[1, 2]], &[1, 2]);
        assert!(both.survives_one_loss(&PARTITIONS, 2) && !both.survives_one_loss(&PARTITIONS, 3));
    }
}
