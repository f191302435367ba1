//! What the nodes and racks of a datacenter allow, and the replica code `auto` for them (`protection-follows-shape`).
//!
//! Each function takes the rack of every node, and assumes that all nodes run. So a passing state changes nothing.

use std::collections::BTreeMap;

use meridian_types::{DatacenterId, DatacenterName, NodeId, ReplicaCode};

use crate::{Node, PlacementError, Policy, Tree};

/// The code `auto`: a copy in each other datacenter, and two in the one that takes the write. These are in two racks if
/// that does not make the writes depend on one node. Otherwise the last digit is 1, which means any two nodes.
pub fn auto_code<'a>(other_datacenters: usize, racks: impl IntoIterator<Item = &'a str>) -> ReplicaCode {
    // Each write asks for this, so it allocates nothing.
    let mut counts: [(&str, usize); 2] = Default::default();
    let has_third_rack = racks.into_iter().any(|rack| {
        let Some(place) = counts.iter_mut().find(|(name, nodes)| *nodes == 0 || *name == rack) else { return true };
        *place = (rack, place.1 + 1);
        false
    });
    let local = match counts.map(|(_, nodes)| nodes) {
        _ if has_third_rack => ReplicaCode::TWO_RACKS,
        [0 | 1, 0] => ReplicaCode::NONE,
        [1, 1] => ReplicaCode::TWO_RACKS,
        [first, second] if first.min(second) >= 2 => ReplicaCode::TWO_RACKS,
        _ => ReplicaCode::TWO_NODES,
    };
    local.with_other_datacenters(other_datacenters.min(ReplicaCode::DIGIT_MAX.into()) as u8)
}

/// Checks that a datacenter has the racks and nodes for a code that an operator has named (code-fits-machines).
///
/// # Errors
/// `PlacementError` says what is missing.
pub fn check_fit<'a>(
    code: ReplicaCode,
    (id, name): (DatacenterId, &DatacenterName),
    racks: impl IntoIterator<Item = &'a str>,
) -> Result<(), PlacementError> {
    let mut tree = Tree::default();
    tree.add_datacenter(id, name.clone());
    for (node, rack) in (1..).map(NodeId).zip(racks) {
        tree.add_node(id, rack, node, Node { live: true, free_bytes: 0 })?;
    }
    Policy::new(code, 0).select_local(&tree, id, None).map(drop)
}

/// Whether a datacenter accepts writes with a named code after the loss of any one of its nodes.
pub fn writes_without_any_node(code: ReplicaCode, racks: &[&str]) -> bool {
    let fits_without = |lost: usize| {
        let mut counts = BTreeMap::<&str, usize>::new();
        for (_, rack) in racks.iter().enumerate().filter(|(node, _)| *node != lost) {
            *counts.entry(*rack).or_default() += 1;
        }
        counts.len() > usize::from(code.other_racks())
            && counts.values().any(|nodes| *nodes > usize::from(code.same_rack()))
    };
    // With fewer than three nodes, the raft groups lose their majority when one node fails.
    racks.len() >= 3 && (0..racks.len()).all(fits_without)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auto_uses_two_racks_unless_the_writes_would_depend_on_one_node() {
        for nodes in 1..=6 {
            for case in 0..3_usize.pow(nodes) {
                let racks: Vec<&str> = (0..nodes).map(|node| ["a", "b", "c"][case / 3_usize.pow(node) % 3]).collect();
                let expected = match racks[..] {
                    [_] => "200",
                    [first, second] if first != second => "210",
                    _ if writes_without_any_node(ReplicaCode::TWO_RACKS, &racks) => "210",
                    _ => "201",
                };
                assert_eq!(auto_code(2, racks.iter().copied()).to_string(), expected, "{racks:?}");
            }
        }
        assert_eq!(auto_code(20, ["a"]).to_string(), "900");
    }
}
