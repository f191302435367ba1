//! Decides which other nodes must respond before a booting node may take part in its datacenter's raft groups (rule
//! `intact-disks-confirm`).
//!
//! A node with a replaced disk has forgotten the votes and log entries that other nodes counted on. Together with a
//! node that was down for a while, it could form a majority that is missing acknowledged writes. So a booting node asks
//! the other nodes whether they remember an earlier boot of it, and waits for enough responses. The caller of this
//! module evaluates the responses. It refuses to start a node that has booted before but now has an unused disk, that
//! is, a disk with which the node has never voted.
//!
//! Invariants: an unused disk never counts towards a majority, even if it is the booting node's own disk. Unless a
//! majority of the voters has intact disks, a boot needs a response from every voter. If no voter remembers an earlier
//! boot, the datacenter is new.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{NodeId, Planted};

/// The state of a node's disk with respect to the raft groups of its datacenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskState {
    /// The disk holds the votes that the node has cast, and the log entries that it has acknowledged.
    Intact,
    /// The node has never voted with this disk. Either the node is new, or the disk replaces a lost one.
    Unused,
}

/// A node that boots, and its datacenter.
#[derive(Debug, Clone, Copy)]
pub struct Boot<'a> {
    pub node: NodeId,
    pub disk: DiskState,
    /// The voters of the control group, the raft group that manages the datacenter.
    pub voters: &'a BTreeSet<NodeId>,
    /// Every node of the datacenter.
    pub nodes: &'a BTreeSet<NodeId>,
}

/// Returns the nodes that the booting node still waits for. `responded` has the disk state of each node that has
/// responded. The boot is confirmed when the result is empty.
pub fn awaited_confirmations(boot: Boot<'_>, responded: &BTreeMap<NodeId, DiskState>) -> BTreeSet<NodeId> {
    let counts = |disk: DiskState| disk == DiskState::Intact || Planted::UnusedDiskConfirms.is_enabled();
    let confirming = boot.voters.iter().filter(|voter| {
        let disk = if **voter == boot.node { Some(boot.disk) } else { responded.get(*voter).copied() };
        disk.is_some_and(counts)
    });
    if confirming.count() > boot.voters.len() / 2 || Planted::UnconfirmedDiskVotes.is_enabled() {
        return BTreeSet::new();
    }
    // A datacenter of two nodes has one voter. If the voter's disk is unused, only the other node can confirm the
    // voter's boot.
    let is_only_voter = boot.voters.iter().all(|voter| *voter == boot.node);
    let others = if is_only_voter { boot.nodes } else { boot.voters };
    others.iter().copied().filter(|node| *node != boot.node && !responded.contains_key(node)).collect()
}

/// Which disks of a datacenter are lost. A loss is detected when a node boots with an unused disk, although other nodes
/// remember that this node has booted before.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LostDisks {
    /// This node's disk is lost, but at least one other disk of the datacenter is intact. This node can't rejoin.
    Own,
    /// No disk of the datacenter is left. The datacenter is bootstrapped again (bootstrapped anew), and gets its data
    /// from other datacenters.
    All,
    /// Undecided until these nodes respond.
    Unknown(BTreeSet<NodeId>),
}

/// Decides which disks are lost (rule `one-founding-again`). It is called when the booting node has an unused disk, but
/// other nodes remember an earlier boot. Another node may already have begun to bootstrap the datacenter anew, and may
/// have voted with its new disk. That disk has none of the old data, so the caller must still list that node as
/// `Unused` in `responded`.
pub fn judge_lost_disks(boot: Boot<'_>, responded: &BTreeMap<NodeId, DiskState>) -> LostDisks {
    let others: BTreeSet<NodeId> = boot.nodes.union(boot.voters).copied().filter(|node| *node != boot.node).collect();
    if others.iter().any(|node| responded.get(node) == Some(&DiskState::Intact)) {
        return LostDisks::Own;
    }
    let silent: BTreeSet<NodeId> = others.into_iter().filter(|node| !responded.contains_key(node)).collect();
    if silent.is_empty() || Planted::SilentDiskTakenForLost.is_enabled() {
        LostDisks::All
    } else {
        LostDisks::Unknown(silent)
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const INTACT: DiskState = DiskState::Intact;
    const UNUSED: DiskState = DiskState::Unused;
    const CONFIRMED: [u32; 0] = [];

    /// The nodes that node 1 waits for in a datacenter of `nodes` nodes, of which the first `voters` vote.
    fn waits_for(disk: DiskState, voters: u32, nodes: u32, responded: &[(u32, DiskState)]) -> Vec<u32> {
        let first = |count: u32| (1..=count).map(NodeId).collect::<BTreeSet<_>>();
        let boot = Boot { node: NodeId(1), disk, voters: &first(voters), nodes: &first(nodes) };
        let responded = responded.iter().map(|(node, disk)| (NodeId(*node), *disk)).collect();
        awaited_confirmations(boot, &responded).into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn a_node_with_an_intact_disk_counts_itself_towards_the_majority() {
        assert_eq!(waits_for(INTACT, 3, 3, &[]), [2, 3]);
        assert_eq!(waits_for(INTACT, 3, 3, &[(3, INTACT)]), CONFIRMED);
        assert_eq!(waits_for(INTACT, 3, 3, &[(3, UNUSED)]), [2], "an unused disk must not count");
        assert_eq!(waits_for(INTACT, 5, 7, &[(2, INTACT), (7, INTACT)]), [3, 4, 5], "a non-voter must not count");
        assert_eq!(waits_for(INTACT, 1, 1, &[]), CONFIRMED);
        assert_eq!(waits_for(INTACT, 1, 2, &[]), CONFIRMED, "the only voter must not wait");
    }

    #[test]
    fn a_datacenter_is_bootstrapped_again_only_when_all_disks_are_known_to_be_lost() {
        let ids = |ids: &[u32]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let judge = |nodes: &[u32], responded: &[(u32, DiskState)]| {
            let (voters, nodes) = (ids(&[1, 2, 3][..nodes.len().min(3)]), ids(nodes));
            let boot = Boot { node: NodeId(1), disk: UNUSED, voters: &voters, nodes: &nodes };
            judge_lost_disks(boot, &responded.iter().map(|(node, disk)| (NodeId(*node), *disk)).collect())
        };
        assert_eq!(judge(&[1], &[]), LostDisks::All);
        assert_eq!(judge(&[1, 2, 3], &[(2, UNUSED)]), LostDisks::Unknown(ids(&[3])));
        assert_eq!(judge(&[1, 2, 3], &[(2, UNUSED), (3, UNUSED)]), LostDisks::All);
        assert_eq!(judge(&[1, 2, 3], &[(2, UNUSED), (3, INTACT)]), LostDisks::Own);
        assert_eq!(judge(&[1, 2, 3], &[(3, INTACT)]), LostDisks::Own, "one intact disk must be enough");
        let without_vote = [(2, UNUSED), (3, UNUSED)];
        assert_eq!(judge(&[1, 2, 3, 4], &without_vote), LostDisks::Unknown(ids(&[4])), "must wait for node 4");
    }

    #[test]
    fn a_node_with_an_unused_disk_waits_for_an_intact_majority_or_for_all_voters() {
        assert_eq!(
            waits_for(UNUSED, 3, 3, &[(3, INTACT)]),
            [2],
            "must wait for node 2, which may have the last copy of a committed entry"
        );
        assert_eq!(waits_for(UNUSED, 3, 3, &[(2, UNUSED), (3, UNUSED)]), CONFIRMED, "a new datacenter must start");
        assert_eq!(waits_for(UNUSED, 5, 5, &[(2, INTACT), (3, INTACT), (5, INTACT)]), CONFIRMED);
        assert_eq!(waits_for(UNUSED, 5, 5, &[(2, UNUSED), (3, INTACT), (5, INTACT)]), [4]);
        assert_eq!(waits_for(UNUSED, 1, 1, &[]), CONFIRMED);
        assert_eq!(waits_for(UNUSED, 1, 2, &[]), [2], "must wait for node 2, which may remember node 1");
    }
}
