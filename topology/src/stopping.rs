//! Decides whether a node can be stopped now (`stops-wait-for-facts`). No I/O.
//!
//! Invariant: a stop waits only for what the datacenter can regain by itself, or by the return of a node. What it could
//! not spare in full health is named, and holds up nothing.

use std::collections::BTreeSet;

use meridian_types::NodeId;

use crate::groups::PARTITION_REPLICAS;
use crate::{GroupName, GroupReport};

/// The bytes of one volume that can't be read without the node.
#[derive(Debug, Clone, Copy)]
pub struct SoleBytes {
    pub bytes: u64,
    /// Other nodes of the datacenter should have them too.
    pub is_awaited: bool,
}

/// What fails while a node is stopped.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct StopEffects {
    /// The groups that would have no majority, but will be able to spare the node.
    pub awaited_groups: Vec<GroupName>,
    /// The other voters of these groups that do not respond, or are behind.
    pub awaited_voters: BTreeSet<NodeId>,
    pub awaited_bytes: u64,
    /// The datacenter has too few nodes to keep a majority.
    pub stops_groups: bool,
    /// No other node is meant to have these bytes, or it is in a datacenter that can't be reached.
    pub unreadable_bytes: u64,
}

/// `members` is the number of nodes that stay in the datacenter. One that has never started does not count.
pub fn stop_effects(node: NodeId, members: usize, groups: &[GroupReport], sole: &[SoleBytes]) -> StopEffects {
    let mut effects = StopEffects::default();
    for GroupReport { name, voters } in groups {
        if voters.as_ref().is_some_and(|voters| voters.has_quorum_without(|other| other == node)) {
            continue;
        }
        // A node that is leaving may still vote.
        if members.max(voters.as_ref().map_or(0, |voters| voters.all().len())) < PARTITION_REPLICAS {
            effects.stops_groups = true;
            continue;
        }
        effects.awaited_groups.push(name.clone());
        if let Some(voters) = voters {
            effects.awaited_voters.extend(voters.all().difference(&voters.in_step).filter(|other| **other != node));
        }
    }
    for SoleBytes { bytes, is_awaited } in sole {
        match *is_awaited && members > 1 {
            true => effects.awaited_bytes += bytes,
            false => effects.unreadable_bytes += bytes,
        }
    }
    effects
}

/// Whether no leader hears from the node, so that its stop changes nothing. It is false for a caller that is cut off.
pub fn is_confirmed_down(node: NodeId, groups: &[GroupReport]) -> bool {
    let reaches_majority = |group: &GroupReport| {
        group.name == GroupName::Control && group.voters.as_ref().is_some_and(|it| it.has_quorum_without(|_| false))
    };
    groups.iter().any(reaches_majority)
        && !groups.iter().filter_map(|group| group.voters.as_ref()).any(|voters| voters.in_step.contains(&node))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::GroupVoters;

    fn effects(members: usize, voters: &[u32], in_step: &[u32]) -> StopEffects {
        let nodes = |ids: &[u32]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let voters = GroupVoters { sets: vec![nodes(voters)], in_step: nodes(in_step), ..GroupVoters::default() };
        stop_effects(NodeId(3), members, &[GroupReport { name: GroupName::Catalog, voters: Some(voters) }], &[])
    }

    #[test]
    fn a_stop_waits_for_a_voter_that_is_down_or_has_not_joined() {
        assert_eq!(effects(3, &[1, 2, 3], &[1, 2, 3]), StopEffects::default());
        assert_eq!(effects(3, &[1, 2, 3], &[1, 2]), StopEffects::default(), "it is down already");
        assert_eq!(effects(5, &[1, 2, 3, 4, 5], &[2, 3, 4, 5]), StopEffects::default());
        assert_eq!(effects(3, &[1, 2, 3], &[2, 3]).awaited_voters, BTreeSet::from([NodeId(1)]));
        assert_eq!(effects(3, &[3], &[1, 2, 3]).awaited_groups, [GroupName::Catalog], "the others are learners");
        let unled = [GroupReport { name: GroupName::Control, voters: None }];
        assert_eq!(stop_effects(NodeId(3), 3, &unled, &[]).awaited_groups, [GroupName::Control]);
        assert!(!is_confirmed_down(NodeId(3), &unled), "the caller may be the one that is cut off");
    }

    #[test]
    fn what_can_never_be_spared_holds_up_nothing() {
        let stopped = StopEffects { stops_groups: true, ..StopEffects::default() };
        assert_eq!(effects(1, &[3], &[3]), stopped);
        assert_eq!(effects(2, &[1, 3], &[1, 3]), stopped);
        let sole = [SoleBytes { bytes: 5, is_awaited: true }, SoleBytes { bytes: 7, is_awaited: false }];
        let of_three = StopEffects { awaited_bytes: 5, unreadable_bytes: 7, ..StopEffects::default() };
        assert_eq!(stop_effects(NodeId(3), 3, &[], &sole), of_three);
        assert_eq!(stop_effects(NodeId(3), 1, &[], &sole).awaited_bytes, 0);
    }
}
