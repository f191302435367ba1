//! The placement policy of a replica code: it selects sets of replicas, and checks whether a given set meets the code.
//!
//! A replica code `xyz` counts the copies in addition to the primary. `x` is the number of mirrors in other
//! datacenters. These datacenters must be members of the cluster. `y` is the number of copies in other racks, one per
//! rack. `z` is the number of copies on other nodes of the primary's rack. `y` and `z` are checked against the live
//! nodes (rule `code-fits-machines`).
//!
//! Invariants: whatever `select_*` returns passes `validate_*`; if `select_*` fails, no valid set exists.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use meridian_types::{DatacenterId, NodeId, ReplicaCode};

use crate::{Datacenter, Node, PlacementError, Tree};

/// Decides where the copies of a volume are placed, for one replica code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    code: ReplicaCode,
    /// The free space that a node needs to be selected.
    free_bytes_min: u64,
}

/// The replicas of a volume in its own datacenter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalSet {
    /// The node that decides the order of appends.
    pub primary: NodeId,
    /// First the z nodes of the primary's rack, then the y nodes of other racks.
    pub secondaries: Vec<NodeId>,
}

/// A rack with its usable nodes, sorted by `preference`.
struct Candidates<'a> {
    rack: &'a str,
    nodes: Vec<(NodeId, Node)>,
}

impl Policy {
    pub const fn new(code: ReplicaCode, free_bytes_min: u64) -> Self {
        Self { code, free_bytes_min }
    }

    /// Selects the replicas in `datacenter`. Nodes with more free space are preferred; on a tie, the smaller id wins.
    /// If `primary` is given, that node is the primary, and only the secondaries are selected.
    ///
    /// # Errors
    /// The datacenter has too few usable racks or nodes for the code's y and z. The error says which.
    pub fn select_local(
        &self,
        tree: &Tree,
        datacenter: DatacenterId,
        primary: Option<NodeId>,
    ) -> Result<LocalSet, PlacementError> {
        let site = tree.datacenter(datacenter)?;
        let (same_rack, other_racks) = (usize::from(self.code.same_rack()), usize::from(self.code.other_racks()));
        let racks = self.candidates(site);
        let home = self.select_rack(site, &racks, primary)?;
        let primary = primary.unwrap_or(home.nodes[0].0);
        let neighbours = home.nodes.iter().map(|(id, _)| *id).filter(|id| *id != primary).take(same_rack);

        // From each other rack, only the most preferred node is a candidate.
        let mut others: Vec<_> =
            racks.iter().filter(|other| other.rack != home.rack).map(|other| other.nodes[0]).collect();
        if others.len() < other_racks {
            let (needed, has, of) = (other_racks + 1, others.len() + 1, site.racks().count());
            return Err(PlacementError::Racks { code: self.code, datacenter: site.name.clone(), needed, has, of });
        }
        others.sort_by_key(preference);
        let secondaries = neighbours.chain(others.into_iter().take(other_racks).map(|(id, _)| id)).collect();
        Ok(LocalSet { primary, secondaries })
    }

    /// Checks that `set` has exactly the copies that the code's y and z require, all on live nodes of `datacenter`.
    /// Free space is not checked, because the copies exist already.
    ///
    /// # Errors
    /// The first problem that is found in the set.
    pub fn validate_local(&self, tree: &Tree, datacenter: DatacenterId, set: &LocalSet) -> Result<(), PlacementError> {
        let site = tree.datacenter(datacenter)?;
        let home = live_rack(site, set.primary)?;
        let mut seen = BTreeSet::from([set.primary]);
        let (mut same_rack, mut other_racks) = (0, BTreeSet::new());
        for node in &set.secondaries {
            if !seen.insert(*node) {
                return Err(PlacementError::NodeTwice(*node));
            }
            let rack = live_rack(site, *node)?;
            if rack == home {
                same_rack += 1;
            } else if !other_racks.insert(rack) {
                return Err(PlacementError::RackTwice { code: self.code, rack: rack.to_owned() });
            }
        }
        let (wanted_same, wanted_other) = (usize::from(self.code.same_rack()), usize::from(self.code.other_racks()));
        if (same_rack, other_racks.len()) != (wanted_same, wanted_other) {
            return Err(PlacementError::Letters { code: self.code, same_rack, other_racks: other_racks.len() });
        }
        Ok(())
    }

    /// Selects the datacenters that mirror the `counter`-th volume of `owner`, sorted by id. The selection rotates
    /// through the other members as `counter` increases, so that each member holds an equal share of the mirrors.
    ///
    /// # Errors
    /// `Datacenters` when the cluster has too few other members for x.
    pub fn select_mirrors(
        &self,
        members: &BTreeSet<DatacenterId>,
        owner: DatacenterId,
        counter: u32,
    ) -> Result<Vec<DatacenterId>, PlacementError> {
        let others: Vec<_> = members.iter().copied().filter(|member| *member != owner).collect();
        let needed = usize::from(self.code.other_datacenters());
        if others.len() < needed {
            return Err(PlacementError::Datacenters { code: self.code, owner, needed, has: others.len() });
        }
        let first = if others.is_empty() { 0 } else { counter as usize % others.len() };
        let mut mirrors: Vec<_> = others.iter().cycle().skip(first).take(needed).copied().collect();
        mirrors.sort();
        Ok(mirrors)
    }

    /// Checks that `mirrors` lists exactly x distinct members of the cluster, and does not list `owner`.
    ///
    /// # Errors
    /// `Mirror` if a datacenter is the owner, is not a member, or is listed twice. `Datacenters` if the number
    /// of mirrors is not x.
    pub fn validate_mirrors(
        &self,
        members: &BTreeSet<DatacenterId>,
        owner: DatacenterId,
        mirrors: &[DatacenterId],
    ) -> Result<(), PlacementError> {
        let mut seen = BTreeSet::new();
        for mirror in mirrors {
            if *mirror == owner || !members.contains(mirror) || !seen.insert(*mirror) {
                return Err(PlacementError::Mirror(*mirror));
            }
        }
        let needed = usize::from(self.code.other_datacenters());
        if mirrors.len() != needed {
            return Err(PlacementError::Datacenters { code: self.code, owner, needed, has: mirrors.len() });
        }
        Ok(())
    }

    /// The racks that have a usable node.
    fn candidates<'a>(&self, site: &'a Datacenter) -> Vec<Candidates<'a>> {
        let usable = |rack: &crate::Rack| {
            let mut nodes: Vec<_> = rack.nodes().filter(|(_, node)| self.refusal(node).is_none()).collect();
            nodes.sort_by_key(preference);
            nodes
        };
        let racks = site.racks().map(|(rack, content)| Candidates { rack, nodes: usable(content) });
        racks.filter(|candidates| !candidates.nodes.is_empty()).collect()
    }

    /// Selects the rack for the primary and its z neighbours. This is the rack of `primary` if given. Otherwise only
    /// racks with enough usable nodes are considered, and the rack of the node with the most free space is selected.
    fn select_rack<'r, 'a>(
        &self,
        site: &Datacenter,
        racks: &'r [Candidates<'a>],
        primary: Option<NodeId>,
    ) -> Result<&'r Candidates<'a>, PlacementError> {
        let needed = usize::from(self.code.same_rack()) + 1;
        let rack = match primary {
            Some(primary) => Some(self.usable_rack(site, primary)?),
            None => None,
        };
        let allowed = || racks.iter().filter(|candidates| rack.is_none_or(|rack| rack == candidates.rack));
        let chosen = allowed().filter(|candidates| candidates.nodes.len() >= needed);
        chosen.min_by_key(|candidates| preference(&candidates.nodes[0])).ok_or_else(|| {
            let size =
                |name: &str| site.racks().find(|(rack, _)| *rack == name).map_or(0, |(_, rack)| rack.nodes().count());
            let largest = allowed().max_by_key(|candidates| candidates.nodes.len());
            PlacementError::Nodes {
                code: self.code,
                datacenter: site.name.clone(),
                rack: rack.map(str::to_owned),
                needed,
                has: largest.map_or(0, |candidates| candidates.nodes.len()),
                of: largest.map_or(0, |candidates| size(candidates.rack)),
            }
        })
    }

    fn usable_rack<'a>(&self, site: &'a Datacenter, id: NodeId) -> Result<&'a str, PlacementError> {
        let unusable = |reason| PlacementError::NodeUnusable { datacenter: site.name.clone(), node: id, reason };
        let (rack, node) = site.find(id).ok_or_else(|| unusable(UNKNOWN))?;
        self.refusal(&node).map_or(Ok(rack), |reason| Err(unusable(reason)))
    }

    fn refusal(&self, node: &Node) -> Option<&'static str> {
        if !node.live {
            Some(NOT_LIVE)
        } else if node.free_bytes < self.free_bytes_min {
            Some("has too little free space")
        } else {
            None
        }
    }
}

const UNKNOWN: &str = "is not registered there";
const NOT_LIVE: &str = "is not live";

/// A sort key that puts nodes with more free space first. On a tie, the smaller id comes first.
fn preference((id, node): &(NodeId, Node)) -> (Reverse<u64>, NodeId) {
    (Reverse(node.free_bytes), *id)
}

fn live_rack(site: &Datacenter, id: NodeId) -> Result<&str, PlacementError> {
    let unusable = |reason| PlacementError::NodeUnusable { datacenter: site.name.clone(), node: id, reason };
    match site.find(id) {
        Some((rack, node)) if node.live => Ok(rack),
        Some(_) => Err(unusable(NOT_LIVE)),
        None => Err(unusable(UNKNOWN)),
    }
}

#[cfg(test)]
mod tests;
