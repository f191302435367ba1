//! Finds everything of which a node that is down may have the last copy (`commands-ask-first`).
//!
//! Invariant: a copy counts only if a running node reports it. The node may have acknowledged writes after its last
//! report, so a volume that could still grow counts as a loss even if it was last seen empty.

use std::time::Duration;

use meridian_admin_api::RemovedNode;
use meridian_control::{VolumeRecord, VolumeState};
use meridian_topology::{FileCensus, FileHolder, GroupName, GroupReport};
use meridian_types::{NodeId, VolumeId, short_bytes};

use crate::nodes::Nodes;

/// How long the other datacenters may take to list their files.
const FILES_WAIT: Duration = Duration::from_secs(3);

impl Nodes {
    /// Like `content`, with what would be lost if the node never returned.
    pub(super) async fn losses_with(&self, node: NodeId, name: &str) -> RemovedNode {
        let control = &self.local.control;
        let (groups, census) = self.groups_and_files().await;
        let mut content = self.content(node, name.to_owned());
        let stopped = groups
            .iter()
            .filter(|it| it.voters.as_ref().is_none_or(|it| !it.has_quorum_without(|other| other == node)));
        content.stopped_groups = stopped.flat_map(|group| listed_names(&group.name)).collect();
        content.unreadable_bytes = census.as_ref().map(|census| self.bytes_only_on(node, census));
        if control.is_lost(node) {
            return content;
        }
        content.losses = match &census {
            Some(census) => self.volume_losses(node, &content, census),
            None => {
                vec![format!("the data of {name}, whose copies are unknown until all datacenters list their files")]
            }
        };
        // A leader has everything that its group has committed.
        let unled: Vec<String> = groups.iter().filter(|it| it.voters.is_none()).map(|it| it.name.to_string()).collect();
        if !unled.is_empty() {
            content.losses.push(format!("the latest metadata of groups without a leader ({})", unled.join(", ")));
        }
        content
    }

    /// What the leaders of this datacenter's groups and the running nodes of all datacenters report now.
    pub(super) async fn groups_and_files(&self) -> (Vec<GroupReport>, Option<FileCensus>) {
        let control = &self.local.control;
        let down = control.nodes().into_iter().map(|node| node.id).filter(|node| !control.is_live(*node)).collect();
        tokio::join!(self.local.meta.group_voters(&down), self.reporter.reachable_files(FILES_WAIT))
    }

    fn bytes_only_on(&self, node: NodeId, census: &FileCensus) -> u64 {
        let control = &self.local.control;
        let is_held = |volume: VolumeId| {
            let record = control.layouts(volume);
            let mut places = record.iter().flat_map(|record| &record.layouts).flat_map(|placed| &placed.places);
            control.volume(volume).is_some_and(|record| record.is_on(node))
                || control.mirroring().mirror_node(volume) == Some(node)
                || places.any(|it| it.node == node || it.former == Some(node))
        };
        let lost = FileHolder { datacenter: self.local.own(), node };
        let unreadable = census.unreadable_without(|holder| holder == lost);
        unreadable.iter().filter(|shortfall| is_held(shortfall.volume)).map(|shortfall| shortfall.bytes).sum()
    }

    fn volume_losses(&self, node: NodeId, content: &RemovedNode, census: &FileCensus) -> Vec<String> {
        let control = &self.local.control;
        let name = &content.name;
        let mut losses = Vec::new();
        if let Some(bytes) = content.unreadable_bytes.filter(|bytes| *bytes > 0) {
            losses.push(format!("up to {} of objects that no running node has besides {name}", short_bytes(bytes)));
        }
        // Only a replica that takes the appends of an open volume is complete at every length.
        let is_last_replica = |record: &&VolumeRecord| {
            matches!(record.state, VolumeState::Open | VolumeState::Sealing)
                && record.is_on(node)
                && census.complete_copies(record.id, u64::MAX) == 0
        };
        let open = control.volumes().iter().filter(is_last_replica).count();
        if open > 0 {
            losses
                .push(format!("the latest writes to {open} open volumes that have no running replica besides {name}"));
        }
        let is_last_mirror = |(volume, holder): &(VolumeId, NodeId)| {
            *holder == node
                && self.peers.sources().get(volume.datacenter()).is_none_or(|owner| owner.is_silent())
                && census.readable_bytes(*volume) == 0
        };
        let mirrors = control.mirroring().mirrors().into_iter().filter(is_last_mirror).count();
        if mirrors > 0 {
            losses.push(format!("{mirrors} mirrors on {name} of datacenters that are unreachable or gone"));
        }
        // Nothing here can see the disks of a node that is down, so they do not count as a copy.
        if let Some(last) = losses.last_mut().filter(|_| control.takeovers().had_data_disks(node)) {
            last.push_str(" (what is on intact data disks returns if the replacement takes them over)");
        }
        losses
    }
}

/// The names in `RemovedNode::stopped_groups`.
fn listed_names(group: &GroupName) -> Vec<String> {
    match group {
        GroupName::Control => vec!["control".to_owned()],
        GroupName::Catalog => vec!["catalog".to_owned()],
        GroupName::Partitions(range) => range.clone().map(|number| format!("partition {number}")).collect(),
    }
}
