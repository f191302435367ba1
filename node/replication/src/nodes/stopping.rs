//! Says whether a node of this datacenter can be stopped now (`stops-wait-for-facts`).
//!
//! Invariants: the facts are gathered after the request has arrived. Requests need no signature, so those that wait
//! share one gathering, and at most one begins in each `GATHERING_INTERVAL`.

use std::time::Duration;

use meridian_admin_api::StopVerdict;
use meridian_boxed::boxed;
use meridian_control::NodeState;
use meridian_topology::{FileCensus, FileHolder, GroupReport, SoleBytes, StopEffects, is_confirmed_down, stop_effects};
use meridian_types::{NodeId, VolumeId, short_bytes};
use tokio::time::Instant;

use crate::nodes::Nodes;

const GATHERING_INTERVAL: Duration = Duration::from_secs(1);
/// The most groups that a reason names.
const NAMED_GROUPS_MAX: usize = 4;

#[derive(Default)]
pub(super) struct Gathering {
    /// When the next one may begin, also if the last one was cancelled.
    next: Option<Instant>,
    facts: Option<StopFacts>,
}

struct StopFacts {
    began: Instant,
    groups: Vec<GroupReport>,
    census: Option<FileCensus>,
}

impl Nodes {
    /// For the node with this name, or else for this node. `None` if the datacenter has no such node.
    #[boxed]
    pub async fn stop_verdict(&self, name: Option<&str>) -> Option<StopVerdict> {
        let own = self.local.node().0.to_string();
        let node = self.node_named(name.unwrap_or(&own)).ok()?;
        let arrived = Instant::now();
        let mut gathering = self.stop_facts.lock().await;
        if gathering.facts.as_ref().is_none_or(|facts| facts.began <= arrived) {
            tokio::time::sleep_until(gathering.next.unwrap_or(arrived)).await;
            let began = Instant::now();
            gathering.next = Some(began + GATHERING_INTERVAL);
            let (groups, census) = self.groups_and_files().await;
            gathering.facts = Some(StopFacts { began, groups, census });
        }
        Some(self.verdict(node.id, node.info.name.as_str(), gathering.facts.as_ref()?))
    }

    fn verdict(&self, node: NodeId, name: &str, facts: &StopFacts) -> StopVerdict {
        let control = &self.local.control;
        if !control.is_live(node) && is_confirmed_down(node, &facts.groups) {
            return StopVerdict {
                node: name.to_owned(),
                can_stop: true,
                waits_for: Vec::new(),
                interrupts: Vec::new(),
            };
        }
        let members = match control.map() {
            Some(map) => map.nodes.iter().filter(|it| it.state == NodeState::Member).count(),
            None => 1 + self.peers.siblings().iter().count(),
        };
        let sole = facts.census.as_ref().map(|census| self.sole_bytes(node, census)).unwrap_or_default();
        let effects = stop_effects(node, members, &facts.groups, &sole);
        let mut waits_for = self.waits_in_words(&effects);
        if facts.census.is_none() && members > 1 {
            waits_for.push("a datacenter has not listed its files yet".to_owned());
        }
        let datacenter = &self.local.config.datacenter_name;
        let mut interrupts = Vec::new();
        if effects.stops_groups {
            interrupts.push(format!("{datacenter} serves no requests, because it has fewer than three nodes"));
        } else if control.map().is_some() && control.check_without(node, None).is_err() {
            interrupts.push(format!("{datacenter} refuses the writes whose replica code needs this node"));
        }
        if effects.unreadable_bytes > 0 {
            let bytes = short_bytes(effects.unreadable_bytes);
            interrupts.push(format!("up to {bytes} can't be read, because no other running node has them"));
        }
        StopVerdict { node: name.to_owned(), can_stop: waits_for.is_empty(), waits_for, interrupts }
    }

    fn waits_in_words(&self, effects: &StopEffects) -> Vec<String> {
        let mut waits_for = Vec::new();
        let mut groups: Vec<String> = effects.awaited_groups.iter().map(ToString::to_string).collect();
        if groups.len() > NAMED_GROUPS_MAX {
            groups.truncate(NAMED_GROUPS_MAX);
            groups.push("further groups".to_owned());
        }
        if !groups.is_empty() {
            waits_for.push(format!("{} would have no majority", groups.join(", ")));
        }
        let voters = self.local.control.nodes().into_iter().filter(|it| effects.awaited_voters.contains(&it.id));
        waits_for.extend(voters.map(|it| format!("{} is down or behind: start it, or replace it", it.info.name)));
        if effects.awaited_bytes > 0 {
            let bytes = short_bytes(effects.awaited_bytes);
            waits_for.push(format!("up to {bytes} miss their other copies: see `meridian repair status`"));
        }
        waits_for
    }

    fn sole_bytes(&self, node: NodeId, census: &FileCensus) -> Vec<SoleBytes> {
        let control = &self.local.control;
        let codes = control.codes();
        let can_copy = !control.repairs().is_repair_paused() && !control.is_short_of_space();
        let is_awaited = |volume: VolumeId| match control.layouts(volume).filter(|record| record.wants_stubs()) {
            Some(record) => record.coded().any(|(placed, coding)| {
                placed.places.iter().filter(|place| place.node != node).count() >= coding.ratio.data()
            }),
            None => control.volume(volume).is_some_and(|record| {
                record.replicas().any(|other| other != node)
                    || (can_copy && codes.wanted(&record).code.local_copies() > 1)
            }),
        };
        let stopped = FileHolder { datacenter: self.local.own(), node };
        let sole = census.only_on(|holder| holder == stopped).into_iter();
        sole.map(|it| SoleBytes { bytes: it.bytes, is_awaited: is_awaited(it.volume) }).collect()
    }
}
