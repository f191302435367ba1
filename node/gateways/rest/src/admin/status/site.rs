//! The checks and notices that a datacenter finds without asking another one. No I/O.
//!
//! Invariant: each status asks every datacenter for these, so they are fresh whichever node responds
//! (`green-survives-one-loss`).

use std::collections::{BTreeMap, BTreeSet};

use meridian_admin_api::{Check, DiskCondition, DiskInfo, NodeDisks, Notice, Status};
use meridian_env::Drives;
use meridian_maintenance::{CheckKind, Survey};
use meridian_topology::Missing;
use meridian_types::NodeId;
use serde::{Deserialize, Serialize};

use super::checks::{disk_checks, down_nodes};

/// It is sent as JSON (docs/formats/wire.md).
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SiteHealth {
    pub checks: Vec<Check>,
    pub notices: Vec<Notice>,
    /// The check of the asking datacenter, if this one has not responded.
    #[serde(skip)]
    pub silence: Option<Check>,
}

impl SiteHealth {
    pub fn of(status: &Status, survey: &Survey) -> Self {
        let mut checks = status.checks.clone();
        let silent = silent_nodes(status, survey);
        let has_check = |name: &str| silent.iter().any(|check| check.subject == name);
        let down: BTreeSet<NodeId> =
            status.nodes.iter().filter(|node| has_check(&node.name)).map(|node| NodeId(node.id)).collect();
        checks.extend(silent);
        checks.extend(disk_checks(&status.disks.nodes));
        checks.extend(survey.checks(&down, &status.nodes));
        let segments: usize = survey.short_of(Missing::Segment).map(|it| it.without.len()).sum();
        let segments = status.layouts.summary.missing_segments.max(segments as u64);
        if segments > 0 && down.is_empty() {
            let text = format!("SEGMENTS MISSING: {segments}");
            checks.push(CheckKind::SegmentsMissing.of("", text, "see `meridian volume status`"));
        }
        let mut notices = notices(&status.datacenter, survey.node_count(), &status.disks.nodes);
        notices.extend(status.notices.iter().cloned());
        Self { checks, notices, silence: None }
    }
}

fn silent_nodes(status: &Status, survey: &Survey) -> Vec<Check> {
    let mut found = Vec::new();
    for name in down_nodes(status) {
        let is_named = |node: &NodeId| survey.name_of(*node) == name;
        let short = survey.short_of(Missing::Replica).filter(|it| it.without.iter().any(is_named)).count();
        let segments = status.layouts.summary.missing_segments;
        let text = format!("{name} is down: {short} volumes miss its copy, and {segments} segments are missing");
        let step = format!("start it; if it is lost, use `meridian node replace {name} NEW`");
        found.push(CheckKind::NodeDown.of(name, text, step));
    }
    // A node that gossip finds may still not respond, and its disks are then unknown.
    for (name, reason) in &status.disks.silent {
        if status.nodes.iter().any(|it| it.name == *name && it.gossip == "live") {
            let text = format!("{name} has not reported on its disks: {reason}");
            found.push(CheckKind::NodeDown.of(name, text, "read its log"));
        }
    }
    found
}

/// The notices of a datacenter with `count` nodes, of which `nodes` have reported their disks.
fn notices(datacenter: &str, count: usize, nodes: &[NodeDisks]) -> Vec<Notice> {
    let notice = |id: &str, text: String, step: &str| Notice {
        id: id.to_owned(),
        datacenter: datacenter.to_owned(),
        text,
        next_step: step.to_owned(),
    };
    let drives_of = |disk: &DiskInfo| disk.drives.iter().cloned().collect::<Drives>();
    if let ([node], 1) = (nodes, count) {
        let active = node.disks.iter().filter(|disk| disk.state == DiskCondition::Active);
        let drives: Vec<Drives> = active.map(drives_of).collect();
        let is_one = Drives::domains(&Vec::from_iter(&drives)).iter().all(|domain| *domain == 0);
        let text = format!("{datacenter} keeps its objects on one drive, and has no copy of its own if that fails");
        let step = "add a drive with `meridian disk add`, or a node with `meridian node add`";
        return is_one.then(|| notice("one-disk", text, step)).into_iter().collect();
    }
    let mut users: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for node in nodes {
        for drive in node.disks.iter().flat_map(|disk| &disk.drives) {
            users.entry(drive).or_default().insert(&node.node);
        }
    }
    let sharing: BTreeSet<BTreeSet<&str>> = users.into_values().filter(|names| names.len() > 1).collect();
    let shared = |names: BTreeSet<&str>| {
        let text = format!("{} share a drive, so they can fail together", Vec::from_iter(names).join(", "));
        notice("shared-drive", text, "give each node drives of its own")
    };
    sharing.into_iter().map(shared).collect()
}
