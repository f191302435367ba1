//! What this datacenter will no longer survive after the removal of a node or a disk. It changes nothing.

use std::collections::BTreeMap;

use meridian_topology::{Site, SiteNode};
use meridian_types::NodeId;

use super::Control;
use crate::state::cluster_map::NodeState;

impl Control {
    /// `successor_rack` is that of a node with as many disks, which will be added in its place.
    pub fn no_longer_survived_without(&self, node: NodeId, successor_rack: Option<&str>) -> Vec<String> {
        let before = self.staying_nodes(node);
        let mut after = before.clone();
        match successor_rack {
            Some(rack) => _ = after.entry(node).and_modify(|it| it.rack = rack.to_owned()),
            None => _ = after.remove(&node),
        }
        self.no_longer_survived(before, after)
    }

    /// For this node, if the number of its drives falls from `disks_before` to `disks_after`.
    pub fn no_longer_survived_with_disks(&self, disks_before: usize, disks_after: usize) -> Vec<String> {
        let own = self.inner.config.node;
        let with = |disks| {
            let mut nodes = self.staying_nodes(own);
            nodes.entry(own).and_modify(|node| node.disks = disks);
            nodes
        };
        self.no_longer_survived(with(disks_before), with(disks_after))
    }

    /// The nodes that are not on their way out, and the node `also`.
    fn staying_nodes(&self, also: NodeId) -> BTreeMap<NodeId, SiteNode> {
        let disks = self.segment_nodes();
        let nodes = self.map().into_iter().flat_map(|map| map.nodes);
        let staying = nodes.filter(|it| it.id == also || matches!(it.state, NodeState::Joining | NodeState::Member));
        let disks_of = |node| disks.get(&node).map_or(1, |it| it.disks);
        staying.map(|it| (it.id, SiteNode { disks: disks_of(it.id), rack: it.addresses.info.rack })).collect()
    }

    fn no_longer_survived(&self, before: BTreeMap<NodeId, SiteNode>, after: BTreeMap<NodeId, SiteNode>) -> Vec<String> {
        let code = self.default_code();
        let layouts = self.all_layouts();
        let coded = layouts.values().flat_map(|record| record.coded());
        let site = Site {
            name: self.inner.config.datacenter_name.to_string(),
            nodes: before.into_values().collect(),
            code: self.codes().standard().named(),
            ratios: coded.filter(|(placed, _)| !placed.layout.id.is_shared()).map(|(_, it)| it.ratio).collect(),
            has_copies_elsewhere: code.other_datacenters() > 0,
        };
        site.no_longer_survived(&after.into_values().collect::<Vec<_>>())
    }
}
