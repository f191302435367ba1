//! Decides which raft groups have lost their majority, and from which replica each restarts
//! (recovery-asks-every-survivor). It does no I/O.
//!
//! Invariant: a group restarts from the latest log among all survivors, as an election would choose it. That log has
//! every committed entry that any survivor has.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{NodeId, Planted};
use serde::{Deserialize, Serialize};

/// The end of a replica's log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEnd {
    /// The group whose log it is. A split gives partitions to a group with a greater id, whose log continues theirs.
    pub group: u32,
    /// The term and the index of its last entry.
    pub last: (u64, u64),
    /// The greatest term that the replica has seen.
    pub term: u64,
    /// The voters in its last membership entry: one set, or two during a change.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// That entry names no other node, not even as a learner.
    pub is_alone: bool,
    /// False while a node that has returned to the group catches up.
    pub may_vote: bool,
}

/// The node with the latest log. `None` if no survivor has a replica.
pub fn latest_replica(replicas: &BTreeMap<NodeId, LogEnd>) -> Option<NodeId> {
    let rank =
        |end: &LogEnd| if Planted::RecoveryTakesAnyLog.is_enabled() { (0, (0, 0)) } else { (end.group, end.last) };
    replicas.iter().rev().max_by_key(|(_, end)| rank(end)).map(|(node, _)| *node)
}

/// Whether the replicas of all survivors can elect a leader by themselves.
pub fn has_majority(replicas: &BTreeMap<NodeId, LogEnd>) -> bool {
    let votes = |node: &&NodeId| replicas.get(*node).is_some_and(|end| end.may_vote);
    let is_enough = |voters: &BTreeSet<NodeId>| voters.iter().filter(votes).count() * 2 > voters.len();
    let latest = replicas.values().max_by_key(|end| (end.group, end.last));
    latest.is_some_and(|end| !end.voters.is_empty() && end.voters.iter().all(is_enough))
}

/// Whether every majority has included a survivor, so that the latest log has all that was ever committed. That is so
/// for one of two voters. The log of a lone member proves nothing: it may be from an old disk, or restarted already.
pub fn has_all_commits(replicas: &BTreeMap<NodeId, LogEnd>) -> bool {
    let votes = |node: &&NodeId| replicas.get(*node).is_some_and(|end| end.may_vote);
    let is_enough =
        |voters: &BTreeSet<NodeId>| voters.len() > 1 && voters.iter().filter(votes).count() * 2 >= voters.len();
    let latest = replicas.values().max_by_key(|end| (end.group, end.last));
    latest.is_some_and(|end| !end.voters.is_empty() && end.voters.iter().all(is_enough))
}

/// Whether a recovery restarts the group. A group is restarted too if a replica knows only one member, which loses
/// nothing: an interrupted recovery may have made it so, and the other replicas may not know that yet.
pub fn needs_restart(replicas: &BTreeMap<NodeId, LogEnd>) -> bool {
    !has_majority(replicas) || replicas.values().any(|end| end.is_alone)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(last: (u64, u64), voters: &[&[u32]]) -> LogEnd {
        let voters = voters.iter().map(|set| set.iter().copied().map(NodeId).collect()).collect();
        LogEnd { group: 16, last, term: last.0, voters, is_alone: false, may_vote: true }
    }

    fn of<const N: usize>(replicas: [(u32, LogEnd); N]) -> BTreeMap<NodeId, LogEnd> {
        replicas.into_iter().map(|(node, end)| (NodeId(node), end)).collect()
    }

    #[test]
    fn the_latest_log_decides_also_if_it_is_a_learner_or_the_shorter_one() {
        let replicas = of([(1, end((2, 90), &[&[1, 2, 3]])), (7, end((3, 80), &[&[1, 2, 3]]))]);
        assert_eq!((latest_replica(&replicas), has_majority(&replicas)), (Some(NodeId(7)), false));
        let split = of([(1, end((3, 90), &[&[1, 2, 3]])), (2, LogEnd { group: 24, ..end((2, 50), &[&[1, 2, 3]]) })]);
        assert_eq!(latest_replica(&split), Some(NodeId(2)), "the old group has not changed the partition since");
        assert_eq!((latest_replica(&of([])), needs_restart(&of([]))), (None, true));
    }

    #[test]
    fn one_of_two_voters_has_all_commits_and_one_of_three_has_not() {
        let has_all = |voters: &[&[u32]]| has_all_commits(&of([(1, end((2, 5), voters))]));
        assert!(has_all(&[&[1, 2]]));
        assert!(!has_all(&[&[1, 2, 3]]) && !has_all(&[&[2]]) && !has_all(&[&[1]]));
        assert!(!has_all(&[&[1, 2], &[2]]), "2 may have gone on alone");
    }

    #[test]
    fn a_majority_is_needed_in_both_sets_of_a_change_and_of_replicas_that_may_vote() {
        let old = end((2, 5), &[&[1, 2, 3]]);
        assert!(!needs_restart(&of([(1, old.clone()), (2, old.clone())])));
        assert!(needs_restart(&of([(1, end((2, 6), &[&[1, 2, 3], &[1, 4, 5]])), (2, old.clone())])));
        assert!(needs_restart(&of([(1, old.clone()), (2, LogEnd { may_vote: false, ..old.clone() })])));
        let restarted = LogEnd { is_alone: true, ..end((3, 6), &[&[1]]) };
        assert!(needs_restart(&of([(1, restarted), (2, old)])), "node 2 may not follow node 1 yet");
    }
}
