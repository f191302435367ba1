//! Collects what the voters and the files of this datacenter report, for its health checks (docs/design/health.md).
//!
//! Invariant: the registry says only what should exist. What does exist comes from the nodes (`count-what-exists`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_admin_api::ShortVolume;
use meridian_control::{MapNode, NodeState, VolumeRecord, VolumeState};
use meridian_replication::{Local, Reporter};
use meridian_topology::{FileCensus, GroupReport, Missing, Shortage, WantedFiles};
use meridian_types::{NodeId, VolumeId};

use super::survey::Survey;

/// See the module.
pub struct Surveys {
    pub(crate) local: Arc<Local>,
    pub(crate) reporter: Arc<Reporter>,
}

impl Surveys {
    /// The reports of all raft groups. Afterwards, this node knows every node that was added before the call.
    pub async fn groups(&self) -> Vec<GroupReport> {
        let control = &self.local.control;
        let down: BTreeSet<NodeId> = self.nodes().iter().map(|it| it.id).filter(|id| !control.is_live(*id)).collect();
        // If the control group can't be read, its report or the readiness of this node shows that.
        let (groups, _) = tokio::join!(self.local.meta.group_voters(&down), control.catch_up());
        groups
    }

    /// Puts `groups` and `census` beside what this datacenter should have.
    pub async fn survey(&self, groups: Vec<GroupReport>, census: &FileCensus) -> Survey {
        let shortages = self.shortages(census).await;
        let control = &self.local.control;
        let repair = control.repairs().repair();
        Survey {
            nodes: self.nodes(),
            groups,
            replicas_wanted: control.partition_replicas_wanted(),
            shortages,
            volumes: control.registry().volumes().iter().filter(|it| it.state != VolumeState::Dropped).count(),
            copies_running: repair.copies.len(),
            is_repair_paused: repair.paused,
        }
    }

    /// What the volumes of this datacenter are short of, by the files in `census`.
    pub async fn shortages(&self, census: &FileCensus) -> Vec<Shortage> {
        // A census is empty if one datacenter has reported without its files.
        let is_known = census.has_reported(self.local.own());
        let mut found = if is_known { self.compared(census) } else { Vec::new() };
        let control = &self.local.control;
        // The nodes list their files at different moments, so one that has just moved may be in no list.
        let is_doubtful = |it: &Shortage| !it.without.is_empty() && it.without.iter().all(|id| control.is_live(*id));
        if !is_known || found.iter().any(is_doubtful) {
            let files = self.reporter.own_files().await;
            found.retain(|it| it.missing == Missing::Mirror);
            found.extend(self.compared(&files).into_iter().filter(|it| it.missing != Missing::Mirror));
        }
        found
    }

    /// The volumes of `survey` that have too few whole files in this datacenter.
    pub fn listed(&self, survey: &Survey) -> Vec<ShortVolume> {
        let listed = |short: &Shortage| {
            let record = self.local.control.volume(short.volume)?;
            Some(ShortVolume {
                volume: record.id.get(),
                code: self.local.control.wanted_code(&record).to_string(),
                sealed: record.sealed_length.is_some(),
                without: short.without.iter().map(|node| survey.name_of(*node)).collect(),
            })
        };
        survey.short_of(Missing::Replica).chain(survey.short_of(Missing::FurtherCopy)).filter_map(listed).collect()
    }

    fn compared(&self, census: &FileCensus) -> Vec<Shortage> {
        let control = &self.local.control;
        let has_several = self.nodes().iter().filter(|node| node.state != NodeState::Removed).count() > 1;
        let rack_of: BTreeMap<_, _> = control.nodes().into_iter().map(|node| (node.id, node.info.rack)).collect();
        let registry = control.registry();
        let codes = control.codes();
        let one_copy = |volume: VolumeId, assigned: Vec<NodeId>| WantedFiles {
            volume,
            is_open: false,
            is_coded: registry.layouts().get(&volume).is_some_and(|record| record.is_released_to_segments()),
            assigned,
            absent: Vec::new(),
            nodes: 1,
            racks: 1,
            must_survive_node: has_several,
            mirrors: Vec::new(),
        };
        let own = |record: &VolumeRecord| {
            let code = codes.wanted(record).code;
            WantedFiles {
                is_open: record.state == VolumeState::Open,
                absent: record.replicas().filter(|node| !control.is_live(*node) || control.is_lost(*node)).collect(),
                nodes: code.local_copies(),
                racks: usize::from(code.other_racks()) + 1,
                must_survive_node: has_several && codes.follows_auto(record),
                mirrors: record.mirrors.iter().copied().filter(|id| control.is_in_cluster(*id)).collect(),
                ..one_copy(record.id, record.replicas().collect())
            }
        };
        let kept = registry.volumes().iter().filter(|record| record.state != VolumeState::Dropped);
        let mut wanted: Vec<WantedFiles> = kept.map(own).collect();
        // The last datacenter of a cluster has the only copies of what the others have left to it.
        if codes.standard().named().is_none() && !control.has_other_datacenters() {
            wanted.extend(registry.mirrors().iter().map(|(volume, node)| one_copy(*volume, vec![*node])));
        }
        wanted.iter().flat_map(|wanted| census.shortages(self.local.own(), wanted, &rack_of)).collect()
    }

    /// The nodes of the cluster map, also the removed ones. A new datacenter has none until all have started.
    fn nodes(&self) -> Vec<MapNode> {
        self.local.control.map().map(|map| map.nodes).unwrap_or_default()
    }
}
