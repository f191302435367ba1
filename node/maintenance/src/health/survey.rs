//! Turns what the voters and the files of a datacenter report into health checks. No I/O.
//!
//! Invariant (`green-survives-one-loss`): without a check, every raft group and every volume survives the loss of any
//! one node, unless an operator has named a code that does not.

use std::collections::{BTreeMap, BTreeSet};

use meridian_admin_api::{Check, NodeSummary};
use meridian_control::{MapNode, NodeState, PLACEMENT_FREE_BYTES_MIN};
use meridian_topology::{GroupName, GroupReport, GroupVoters, Missing, Shortage};
use meridian_types::{NodeId, short_bytes};

use super::check::CheckKind;

/// A check names at most so many groups.
const GROUPS_NAMED_MAX: usize = 4;

/// What a datacenter has, beside what it should have.
#[derive(Debug, Clone, Default)]
pub struct Survey {
    pub(super) nodes: Vec<MapNode>,
    pub(super) groups: Vec<GroupReport>,
    pub(super) replicas_wanted: usize,
    pub shortages: Vec<Shortage>,
    pub(super) volumes: usize,
    pub(super) copies_running: usize,
    pub(super) is_repair_paused: bool,
}

impl Survey {
    /// The nodes that are `down` have checks of their own, so what is missing only because of them raises none.
    /// `summaries` have the free space of the nodes.
    pub fn checks(&self, down: &BTreeSet<NodeId>, summaries: &[NodeSummary]) -> Vec<Check> {
        let found = [self.leaderless(), self.weak_groups(down), self.lost_copies(down), self.few_copies(summaries)];
        found.into_iter().flatten().collect()
    }

    pub fn short_of(&self, missing: Missing) -> impl Iterator<Item = &Shortage> {
        self.shortages.iter().filter(move |it| it.missing == missing)
    }

    /// The number of nodes, with those that join or leave.
    pub fn node_count(&self) -> usize {
        match self.nodes.iter().filter(|node| node.state != NodeState::Removed).count() {
            0 => self.led().map(|(_, voters)| voters.all().len()).max().unwrap_or(1),
            count => count,
        }
    }

    pub fn name_of(&self, id: NodeId) -> String {
        let node = self.nodes.iter().find(|node| node.id == id);
        node.map_or_else(|| format!("node {id}"), |node| node.addresses.info.name.to_string())
    }

    fn led(&self) -> impl Iterator<Item = (&GroupName, &GroupVoters)> {
        self.groups.iter().filter_map(|group| Some((&group.name, group.voters.as_ref()?)))
    }

    fn in_state(&self, state: NodeState) -> Option<String> {
        self.nodes.iter().find(|node| node.state == state).map(|node| self.name_of(node.id))
    }

    fn leaderless(&self) -> Option<Check> {
        let stuck: Vec<&GroupName> = self.groups.iter().filter(|it| it.voters.is_none()).map(|it| &it.name).collect();
        let text = format!("these groups have no leader, so their requests fail: {}", listed(&stuck));
        (!stuck.is_empty()).then(|| CheckKind::GroupUnavailable.of("", text, "start the nodes that are down"))
    }

    fn weak_groups(&self, down: &BTreeSet<NodeId>) -> Option<Check> {
        let nodes = self.node_count();
        let mut weak = Vec::new();
        let mut small = Vec::new();
        let mut causes: BTreeMap<NodeId, String> = BTreeMap::new();
        for (name, reported) in self.led() {
            let mut voters = reported.clone();
            voters.in_step.extend(down);
            if !voters.survives_one_loss(name, nodes) {
                weak.push(name);
                for node in voters.all().difference(&voters.in_step) {
                    let is_lost = self.nodes.iter().any(|it| it.id == *node && it.state == NodeState::Removed);
                    let cause = if is_lost { "is lost, and still has a vote" } else { "is behind" };
                    causes.entry(*node).or_insert_with(|| cause.to_owned());
                }
            } else if matches!(name, GroupName::Partitions(_))
                && voters.sets.iter().any(|set| set.len() < self.replicas_wanted)
            {
                small.push(name);
            }
            causes.extend(voters.copied_percent.iter().map(|(node, it)| (*node, format!("has copied {it} %"))));
        }
        let mut text = match self.replicas_wanted {
            _ if !weak.is_empty() => format!("{} would not survive the loss of a node", listed(&weak)),
            _ if small.is_empty() => return None,
            wanted => format!("{} should have {wanted} replicas, to survive what the data survives", listed(&small)),
        };
        for (node, cause) in causes {
            text += &format!("; {} {cause}", self.name_of(node));
        }
        let step = match (self.in_state(NodeState::Joining), self.in_state(NodeState::Leaving)) {
            (Some(name), _) => format!("start {name}, unless it runs; stop no node until this check has ended"),
            (None, Some(name)) => format!("wait until {name} has left, and stop no node meanwhile"),
            (None, None) => "keep all nodes running until this check has ended".to_owned(),
        };
        Some(CheckKind::MetadataReplicasMissing.of("", text, step))
    }

    fn lost_copies(&self, down: &BTreeSet<NodeId>) -> Option<Check> {
        let is_lost = |it: &&Shortage| it.without.iter().any(|node| !down.contains(node));
        let short = self.short_of(Missing::Replica).filter(is_lost).count();
        let step = "see `meridian repair status`; if no copy is left, delete what \
                    `meridian replication verify --now` lists";
        (short > 0).then(|| CheckKind::CopiesMissing.of("", format!("SHORT OF COPIES: {short} volumes"), step))
    }

    fn few_copies(&self, summaries: &[NodeSummary]) -> Option<Check> {
        let short: Vec<&Shortage> = self.short_of(Missing::FurtherCopy).collect();
        if short.is_empty() {
            return None;
        }
        let total = |all: &[&Shortage]| short_bytes(all.iter().map(|it| it.bytes).sum());
        let mut text = format!(
            "TOO FEW COPIES: {} of {} volumes, with {}, are not yet on enough nodes or racks",
            short.len(),
            self.volumes.max(short.len()),
            total(&short)
        );
        let single = short.iter().filter(|it| it.holders.len() < 2).count();
        if single > 0 {
            text += &format!(", and {single} of them are on one node");
        }
        let is_stuck = |it: &&Shortage| {
            let mut others = summaries.iter().filter(|node| !node.lost && !it.holders.contains(&NodeId(node.id)));
            let is_full = |node: &NodeSummary| {
                node.free_bytes.is_some_and(|free| free < PLACEMENT_FREE_BYTES_MIN.saturating_add(it.bytes))
            };
            others.all(is_full)
        };
        let stuck: Vec<&Shortage> = short.iter().copied().filter(is_stuck).collect();
        let step = if let Some(name) = self.in_state(NodeState::Joining) {
            text += &format!("; they wait for {name}");
            format!("start {name}, unless it runs")
        } else if self.is_repair_paused {
            text += "; repair is paused";
            "run `meridian repair resume`".to_owned()
        } else if !stuck.is_empty() {
            text += &format!("; no other node has room for {} of them, with {}", stuck.len(), total(&stuck));
            "add a disk or a node, or delete objects".to_owned()
        } else {
            text += &format!("; {} are being copied", self.copies_running);
            "wait; `meridian repair status` shows the copies".to_owned()
        };
        Some(CheckKind::TooFewCopies.of("", text, step))
    }
}

fn listed(groups: &[&GroupName]) -> String {
    let names: Vec<String> = groups.iter().take(GROUPS_NAMED_MAX).map(ToString::to_string).collect();
    match groups.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more groups", names.join(", ")),
    }
}
