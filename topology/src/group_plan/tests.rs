//! Tests of the planner that assigns nodes to raft groups. Nodes join, leave and are lost, and the planner runs until
//! nothing is left to change.

use proptest::prelude::*;

use super::*;

fn named(nodes: &[(u32, u32, GroupStanding)]) -> Vec<GroupNode> {
    let node = |(node, rack, standing): &(u32, u32, GroupStanding)| GroupNode {
        node: NodeId(*node),
        rack: format!("rack-{rack}"),
        standing: *standing,
    };
    nodes.iter().map(node).collect()
}

fn members(nodes: &[GroupNode]) -> Vec<Member> {
    let members = nodes.iter().filter(|node| node.standing == GroupStanding::Member);
    members.map(|node| Member { node: node.node, rack: node.rack.clone() }).collect()
}

/// Each group of a plan: the control group, then the partitions.
fn groups(plan: &GroupPlan) -> Vec<Vec<NodeId>> {
    std::iter::once(plan.control.clone()).chain(plan.partitions.iter().map(|group| group.replicas.clone())).collect()
}

/// Whether a majority of a group's replicas is still running, so that raft can change the group's members.
fn has_majority(replicas: &[NodeId], nodes: &[GroupNode]) -> bool {
    let runs = |node: &NodeId| nodes.iter().any(|known| known.node == *node && known.standing != GroupStanding::Lost);
    replicas.iter().filter(|node| runs(node)).count() * 2 > replicas.len()
}

/// Plans repeatedly until nothing changes, and checks each step. Returns the final plan and the number of replicas that
/// were copied.
fn settle(mut plan: GroupPlan, nodes: &[GroupNode]) -> (GroupPlan, usize) {
    let runs = |node: &NodeId| nodes.iter().any(|known| known.node == *node && known.standing != GroupStanding::Lost);
    let staying = members(nodes).len();
    let steps_max = 8 * (plan.partitions.len() + 5);
    let mut copied = 0;
    for _ in 0..steps_max {
        let Some(next) = plan_groups(&plan, nodes, false) else { return (plan, copied) };
        assert_eq!(Some(&next), plan_groups(&plan, nodes, false).as_ref());
        let mut changed = 0;
        for (before, after) in groups(&plan).into_iter().zip(groups(&next)) {
            let added = after.iter().filter(|node| !before.contains(node)).count();
            let removed = before.iter().filter(|node| !after.contains(node)).count();
            assert!(added <= 1 && removed <= 1, "{before:?} to {after:?}");
            let holding = before.iter().filter(|node| runs(node)).count();
            let kept = before.iter().filter(|node| runs(node) && after.contains(node)).count();
            assert!(kept * 2 >= holding, "{before:?} to {after:?} removes a majority of the running replicas");
            assert!(staying < 3 || after.len() >= before.len().min(3), "{before:?} to {after:?} of {staying} nodes");
            assert!(after.iter().collect::<BTreeSet<_>>().len() == after.len());
            changed += usize::from(added + removed > 0);
            copied += added;
        }
        assert!(changed <= PARTITIONS_CHANGED_MAX + 1);
        plan = next;
    }
    panic!("no end after {steps_max} steps");
}

/// Checks the properties of a plan in which nothing is left to change.
fn check_settled(plan: &GroupPlan, nodes: &[GroupNode]) {
    let members: BTreeSet<NodeId> = members(nodes).into_iter().map(|member| member.node).collect();
    if members.is_empty() {
        return;
    }
    let is_stuck = |replicas: &[NodeId]| !has_majority(replicas, nodes);
    assert!(is_stuck(&plan.control) || plan.control.len() == control_voters_count(members.len()));
    for replicas in groups(plan).iter().filter(|replicas| !is_stuck(replicas)) {
        assert!(replicas.iter().all(|node| members.contains(node)), "{replicas:?}");
    }
    for group in &plan.partitions {
        assert!(is_stuck(&group.replicas) || group.replicas.len() == members.len().min(PARTITION_REPLICAS));
        assert!(group.replicas.contains(&group.leader));
    }
    if plan.partitions.iter().any(|group| is_stuck(&group.replicas)) {
        return;
    }
    let spread = |among: &[NodeId], count: &dyn Fn(NodeId) -> usize| {
        let counts: Vec<usize> = among.iter().map(|node| count(*node)).collect();
        counts.iter().max().unwrap() - counts.iter().min().unwrap()
    };
    let held = |node| plan.partitions.iter().filter(|group| group.replicas.contains(&node)).count();
    let led = |node| plan.partitions.iter().filter(|group| group.leader == node).count();
    let all: Vec<NodeId> = members.iter().copied().collect();
    assert!(spread(&all, &led) <= 1, "{plan:?}");
    let mut racks: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
    for node in nodes.iter().filter(|node| members.contains(&node.node)) {
        racks.entry(&node.rack).or_default().push(node.node);
    }
    if racks.len() < PARTITION_REPLICAS {
        assert!(spread(&all, &held) <= 1, "{plan:?}");
        return;
    }
    for group in &plan.partitions {
        assert_eq!(racks_of(&group.replicas, nodes), PARTITION_REPLICAS, "{plan:?}");
    }
    // A rack may hold less than its share only if it has a replica of every partition.
    let is_full = |rack: &&Vec<NodeId>| rack.iter().map(|node| held(*node)).sum::<usize>() == plan.partitions.len();
    let most = all.iter().map(|node| held(*node)).max().unwrap();
    for rack in racks.values() {
        assert!(spread(rack, &held) <= 1, "{plan:?}");
        assert!(is_full(&rack) || rack.iter().all(|node| held(*node) + 2 >= most), "{plan:?}");
    }
}

fn racks_of(replicas: &[NodeId], nodes: &[GroupNode]) -> usize {
    let racks = nodes.iter().filter(|node| replicas.contains(&node.node)).map(|node| &node.rack);
    racks.collect::<BTreeSet<_>>().len()
}

use GroupStanding::{Leaving, Lost, Member as Stays};

#[test]
fn the_first_plan_of_a_datacenter_is_left_as_it_is() {
    for count in 1..=9 {
        for racks in 1..=count {
            let nodes: Vec<_> = (1..=count).map(|node| (node, node % racks, Stays)).collect();
            let nodes = named(&nodes);
            for partitions in [1, 7, 16, 64] {
                let plan = GroupPlan::first(&members(&nodes), partitions, partitions);
                let (settled, copied) = settle(plan.clone(), &nodes);
                check_settled(&settled, &nodes);
                // The planner may move replicas of the first plan only if there are more than two racks, or racks of
                // different sizes.
                assert!(racks > 2 || count % racks != 0 || copied == 0, "{count} nodes, {racks} racks: {plan:?}");
            }
        }
    }
}

#[test]
fn a_lost_node_is_replaced_by_the_new_one_and_nothing_else_moves() {
    let before = named(&[(1, 1, Stays), (2, 2, Stays), (3, 3, Stays)]);
    let plan = GroupPlan::first(&members(&before), 16, 16);
    let after = named(&[(1, 1, Stays), (2, 2, Stays), (3, 3, Lost), (4, 3, Stays)]);
    let (settled, copied) = settle(plan, &after);
    check_settled(&settled, &after);
    assert_eq!(copied, 17, "expected one copy per partition and one for the control group");
    assert!(!settled.has_vote(NodeId(3)) && !settled.learners.contains(&NodeId(3)));
}

#[test]
fn groups_keep_a_lost_node_while_its_replacement_is_joining() {
    let before = named(&[(1, 1, Stays), (2, 2, Stays), (3, 3, Stays)]);
    let plan = GroupPlan::first(&members(&before), 16, 16);
    let mut after = named(&[(1, 1, Stays), (2, 2, Stays), (3, 3, Lost), (4, 3, GroupStanding::Joining)]);
    let (waiting, copied) = settle(plan.clone(), &after);
    assert_eq!((groups(&waiting), copied), (groups(&plan), 0));
    assert_eq!(waiting.learners, [NodeId(4)], "a joining node must be a learner, so that it can register");
    after[3].standing = Stays;
    assert_eq!(settle(waiting, &after).1, 17);
    after.pop();
    let (shrunk, copied) = settle(plan, &after);
    assert_eq!((shrunk.control.len(), shrunk.partitions[0].replicas.len(), copied), (1, 2, 0));
}

#[test]
fn from_one_node_to_five_and_back() {
    let mut nodes = named(&[(1, 1, Stays)]);
    let mut plan = GroupPlan::first(&members(&nodes), 16, 16);
    for count in 2..=5 {
        nodes.extend(named(&[(count, count, Stays)]));
        plan = settle(plan, &nodes).0;
        check_settled(&plan, &nodes);
        let expected = [1, 3, 3, 5][count as usize - 2];
        assert_eq!(plan.control.len(), expected);
        assert_eq!(plan.learners.len(), nodes.len() - expected);
    }
    // Remove the nodes again, the oldest first.
    for left in 1..=4 {
        nodes.iter_mut().find(|node| node.node == NodeId(left)).unwrap().standing = Leaving;
        plan = settle(plan, &nodes).0;
        check_settled(&plan, &nodes);
        assert!(!plan.has_vote(NodeId(left)));
        assert!(plan.learners.contains(&NodeId(left)), "a leaving node must stay a learner");
        nodes.retain(|node| node.node != NodeId(left));
        plan = settle(plan, &nodes).0;
        assert!(!plan.learners.contains(&NodeId(left)));
    }
    assert_eq!(groups(&plan), vec![vec![NodeId(5)]; 17]);
}

#[test]
fn a_group_without_a_majority_is_left_to_the_operator() {
    let before = named(&[(1, 1, Stays), (2, 1, Stays), (3, 1, Stays)]);
    let plan = GroupPlan::first(&members(&before), 4, 4);
    let after = named(&[(1, 1, Lost), (2, 1, Lost), (3, 1, Stays), (4, 1, Stays), (5, 1, Stays)]);
    let (settled, copied) = settle(plan.clone(), &after);
    assert_eq!((groups(&settled), copied), (groups(&plan), 0));
}

#[test]
fn with_three_equal_racks_each_partition_has_a_replica_in_every_rack() {
    let mut nodes: Vec<_> = (1..=6).map(|node| (node, node % 3, Stays)).collect();
    let first = named(&nodes);
    let mut plan = GroupPlan::first(&members(&first), 32, 32);
    nodes.extend((7..=9).map(|node| (node, node % 3, Stays)));
    let grown = named(&nodes);
    plan = settle(plan, &grown).0;
    check_settled(&plan, &grown);
    for group in &plan.partitions {
        assert_eq!(racks_of(&group.replicas, &grown), 3, "{group:?}");
    }
    nodes[4].2 = Lost;
    let shrunk = named(&nodes);
    plan = settle(plan, &shrunk).0;
    check_settled(&plan, &shrunk);
    let in_two = plan.partitions.iter().filter(|group| racks_of(&group.replicas, &shrunk) < 3).count();
    assert_eq!(in_two, 0, "the two nodes of the small rack must take more than their share");
}

#[test]
fn with_racks_of_two_two_and_one_nodes_no_rack_holds_the_majority_of_a_partition() {
    let nodes = named(&[(1, 1, Stays), (2, 1, Stays), (3, 2, Stays), (4, 2, Stays), (5, 3, Stays)]);
    let (plan, _) = settle(GroupPlan::first(&members(&nodes), 16, 16), &nodes);
    assert!(plan.partitions.iter().all(|group| racks_of(&group.replicas, &nodes) == 3), "{plan:?}");
    check_settled(&plan, &nodes);
}

/// Nodes that change at the same time.
type Change = Vec<(u32, GroupStanding)>;

/// The initial numbers of nodes, racks and partitions, and the changes that follow.
fn histories() -> impl Strategy<Value = (u32, u32, u16, Vec<Change>)> {
    let standing = prop_oneof![3 => Just(Stays), 1 => Just(Leaving), 1 => Just(Lost)];
    let change = prop::collection::vec((1u32..12, standing), 1..4);
    (1u32..8, 1u32..5, 1u16..40, prop::collection::vec(change, 1..5))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(if cfg!(debug_assertions) { 2_000 } else { 20_000 }))]

    #[test]
    fn any_sequence_of_node_changes_ends_in_a_balanced_plan_without_data_loss(
        (count, racks, partitions, changes) in histories(),
    ) {
        let mut nodes: BTreeMap<u32, GroupStanding> = (1..=count).map(|node| (node, Stays)).collect();
        let listed = |nodes: &BTreeMap<u32, GroupStanding>| {
            named(&nodes.iter().map(|(node, standing)| (*node, node % racks, *standing)).collect::<Vec<_>>())
        };
        let mut plan = GroupPlan::first(&members(&listed(&nodes)), partitions, partitions);
        for change in changes {
            for (node, standing) in change {
                // A lost node does not return.
                let known = nodes.entry(node).or_insert(standing);
                *known = standing.max(if *known == Lost { Lost } else { standing });
            }
            let nodes = listed(&nodes);
            plan = settle(plan, &nodes).0;
            check_settled(&plan, &nodes);
        }
    }
}

/// Plans until nothing changes, for volumes that survive two losses.
fn settle_for_two(mut plan: GroupPlan, nodes: &[GroupNode]) -> GroupPlan {
    for _ in 0..1000 {
        match plan_groups(&plan, nodes, true) {
            Some(next) => plan = next,
            None => return plan,
        }
    }
    panic!("planning does not end: {plan:?}");
}

#[test]
fn five_replicas_survive_two_nodes_and_any_rack() {
    for (count, racks) in (4..=9).flat_map(|count| (1..=count).map(move |racks| (count, racks))) {
        let nodes = named(&(1..=count).map(|node| (node, node % racks, Stays)).collect::<Vec<_>>());
        let plan = settle_for_two(GroupPlan::first(&members(&nodes), 16, 16), &nodes);
        for replicas in groups(&plan) {
            assert_eq!(replicas.len(), if count < 5 { 3 } else { 5 });
            let in_rack = |rack| replicas.iter().filter(|node| node.0 % racks == rack).count();
            assert!(racks < 3 || (0..racks).all(|rack| in_rack(rack) * 2 < replicas.len()), "{replicas:?} in {racks}");
        }
        let (shrunk, _) = settle(plan, &nodes);
        assert!(shrunk.partitions.iter().all(|group| group.replicas.len() == 3));
    }
}

#[test]
fn a_node_that_is_away_gives_up_its_votes_only_if_another_can_take_them() {
    for count in 3..=7 {
        let mut nodes = named(&(1..=count).map(|node| (node, 1, Stays)).collect::<Vec<_>>());
        let before = settle_for_two(GroupPlan::first(&members(&nodes), 16, 16), &nodes);
        nodes[0].standing = GroupStanding::Away;
        let (after, has_spare) = (settle_for_two(before.clone(), &nodes), ![3, 5].contains(&count));
        assert_eq!((after.has_vote(NodeId(1)), after.learners.contains(&NodeId(1))), (!has_spare, has_spare));
        assert!(groups(&before).iter().zip(groups(&after)).all(|(before, after)| before.len() == after.len()));
    }
}

#[test]
fn both_of_two_nodes_vote_in_the_catalog_and_otherwise_the_voters_of_the_control_group() {
    let nodes = |count: u32| named(&(1..=count).map(|node| (node, node, GroupStanding::Member)).collect::<Vec<_>>());
    let mut plan = GroupPlan::first(&members(&nodes(1)), 8, 1);
    for (count, voters) in (1..).zip([1, 2, 3, 3, 5, 5]) {
        plan = settle(plan, &nodes(count)).0;
        for plan in [&plan, &GroupPlan::first(&members(&nodes(count)), 8, 1)] {
            assert_eq!(plan.catalog().len(), voters, "of {count} nodes");
            assert!(plan.catalog().starts_with(&plan.control));
        }
    }
}
