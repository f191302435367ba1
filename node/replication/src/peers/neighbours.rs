//! Chooses the siblings that a node follows. Pure.
//!
//! In a small datacenter, every node follows all others. In a large one, the node at position p of n follows its
//! *neighbours*, which are at the positions 4p to 4p + 3 modulo n (a de Bruijn graph). They pass on the changes of all
//! nodes, which so arrive within log4(n) steps. The graph depends only on the cluster map, so nodes need not agree on
//! who is alive: a node also follows the neighbours of each neighbour that passes nothing on.

use std::collections::BTreeSet;

use meridian_types::NodeId;

/// The largest datacenter in which every node follows all others.
pub(crate) const DIRECT_NODES_MAX: usize = 10;
const NEIGHBOURS: usize = 4;

/// The nodes that `own` follows. `nodes` are all nodes of the datacenter, in ascending order. A node is `in_doubt`
/// while its changes can't be expected from others, or theirs from it.
pub(crate) fn followed(nodes: &[NodeId], own: NodeId, in_doubt: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let count = nodes.len();
    let Some(start) = nodes.binary_search(&own).ok().filter(|_| count > DIRECT_NODES_MAX) else {
        return nodes.iter().copied().filter(|node| *node != own).collect();
    };
    let (mut reached, mut open) = (BTreeSet::from([own]), vec![start]);
    while let Some(position) = open.pop() {
        for neighbour in (0..NEIGHBOURS).map(|step| (position * NEIGHBOURS + step) % count) {
            if reached.insert(nodes[neighbour]) && in_doubt.contains(&nodes[neighbour]) {
                open.push(neighbour);
            }
        }
    }
    reached.union(in_doubt).copied().filter(|node| *node != own).collect()
}

#[cfg(test)]
mod tests {
    use meridian_env::Random;

    use super::*;

    fn nodes(count: usize) -> Vec<NodeId> {
        (1..=count as u32).map(|number| NodeId(number * 3)).collect()
    }

    /// After how many steps every running node has the changes of all other running nodes.
    fn steps(nodes: &[NodeId], down: &BTreeSet<NodeId>) -> usize {
        let running: Vec<NodeId> = nodes.iter().copied().filter(|node| !down.contains(node)).collect();
        let positions = |node: &NodeId| -> Vec<usize> {
            followed(nodes, *node, down).iter().filter_map(|other| running.binary_search(other).ok()).collect()
        };
        let graph: Vec<Vec<usize>> = running.iter().map(positions).collect();
        let mut known: Vec<u128> = (0..running.len()).map(|position| 1 << position).collect();
        for step in 0..nodes.len() {
            if known.iter().all(|known| known.count_ones() as usize == running.len()) {
                return step;
            }
            known = graph
                .iter()
                .zip(&known)
                .map(|(from, own)| from.iter().fold(*own, |all, at| all | known[*at]))
                .collect();
        }
        panic!("changes do not reach all of {} nodes without {down:?}", nodes.len());
    }

    #[test]
    fn in_a_small_datacenter_every_node_follows_all_others() {
        assert_eq!(steps(&nodes(DIRECT_NODES_MAX), &BTreeSet::new()), 1);
    }

    #[test]
    fn four_neighbours_bring_all_changes_within_four_steps_whichever_nodes_are_down() {
        let random = &mut Random::new(1);
        for nodes in (DIRECT_NODES_MAX + 1..=128).map(nodes) {
            assert!(nodes.iter().all(|node| followed(&nodes, *node, &BTreeSet::new()).len() <= NEIGHBOURS));
            for down_per_mille in [0, 50, 500, 900] {
                let down = nodes.iter().copied().filter(|_| random.chance(down_per_mille)).collect();
                assert!(steps(&nodes, &down) <= 4, "{} nodes without {down:?}", nodes.len());
            }
        }
    }
}
