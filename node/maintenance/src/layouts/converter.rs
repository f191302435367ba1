//! Begins the conversions that `plan_conversion` asks for, one at a time, and writes their segments. It also seals the
//! open volumes that wait for a conversion.
//!
//! Invariants: a volume leaves its files only after its mirrors are complete, so that it never holds back W_data.
//! Nothing begins while repair is paused.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_control::{LayoutChange, VolumeRecord, VolumeState};
use meridian_env::entropy;
use meridian_replication::in_words;
use meridian_topology::{
    Conversion, ConvertedVolume, FileCensus, SegmentNodes, Standing, Tolerance, place_inside, plan_conversion,
};
use meridian_types::{
    Coding, DatacenterId, Layout, LayoutId, LayoutRecord, LayoutRule, NodeId, Planted, Ratio, ReplicaCode,
    SegmentPlace, VolumeId,
};
use meridian_volume::VolumeStatus;
use meridian_workers::{Next, WorkError, Worker};

use super::{Conversions, INTERVAL, Task, Waiting};

const HOUR_MS: u64 = 3600 * 1000;
/// An open volume of a class with layouts is sealed at the age of the first layout, within these limits.
const SEALED_AFTER_MS_MIN: u64 = HOUR_MS;
const SEALED_AFTER_MS_MAX: u64 = 7 * 24 * HOUR_MS;
/// A layout that this datacenter can't confirm for so long is given up.
const CONFIRMED_AFTER_MS_MAX: u64 = 3 * 24 * HOUR_MS;

/// What this node should do about the volumes for which it decides.
#[derive(Default)]
pub(super) struct Survey {
    /// With their live bytes, the most urgent first.
    due: Vec<(VolumeId, Conversion, u64)>,
    to_seal: Waiting,
    /// Those whose conversion has begun, or which wait for a seal or a copy.
    unsettled: Waiting,
    pub(super) held: BTreeMap<String, u64>,
}

impl Survey {
    pub(super) fn waiting(&self) -> Waiting {
        let due = self.due.iter().map(|(volume, _, bytes)| (*volume, *bytes));
        due.chain(self.to_seal.iter().chain(&self.unsettled).copied()).collect()
    }
}

pub(super) struct Converter(pub(super) Arc<Conversions>);

impl Worker for Converter {
    fn name(&self) -> String {
        "conversions of volumes".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let (conversions, control) = (&self.0, &self.0.local.control);
        if !conversions.has_level() || !control.is_led() {
            return Ok(Next::After(INTERVAL));
        }
        // No conversion runs here now, so one that names this node has failed, or was interrupted by a restart.
        let is_own = |record: &&Arc<LayoutRecord>| record.converter == Some(control.node());
        let cancel = |record: &Arc<LayoutRecord>| {
            Some((record.volume, LayoutChange::Cancel { id: record.pending.as_ref()?.layout.id }))
        };
        control.change_layouts(control.all_layouts().values().filter(is_own).filter_map(cancel).collect()).await?;
        let survey = conversions.survey();
        conversions.keep_failures(Task::Encode, survey.waiting().into_iter().map(|(volume, _)| volume));
        if control.is_repair_paused() {
            return Ok(Next::After(INTERVAL));
        }
        for (volume, _) in survey.to_seal {
            control.report_failed(volume).await;
        }
        let Some((volume, conversion, bytes)) =
            survey.due.into_iter().find(|it| conversions.may_try(Task::Encode, it.0))
        else {
            return Ok(Next::After(INTERVAL));
        };
        let outcome = match conversion {
            Conversion::Inside(ratio) => conversions.encode(volume, ratio, None, bytes).await,
            Conversion::Across(ratio, datacenters) => conversions.encode(volume, ratio, Some(datacenters), bytes).await,
            _ => conversions.return_to_files(volume).await,
        };
        conversions.note(Task::Encode, volume, outcome);
        Ok(Next::Now)
    }
}

impl Conversions {
    pub(super) fn survey(&self) -> Survey {
        let (control, mut survey) = (&self.local.control, Survey::default());
        let (classes, records) = (self.local.meta.classes().unwrap_or_default(), control.all_layouts());
        let requested = control.compaction_requested();
        if records.is_empty() && classes.0.iter().all(|class| class.settings.layouts.is_empty()) && requested.raw() == 0
        {
            return survey;
        }
        // A datacenter that is rebuilt or departs may have outdated classes, and should begin nothing new.
        let is_steady = control.rebuild().is_none_or(|it| it.stage == meridian_control::RebuildStage::Complete)
            && !self.shared.is_departing(self.local.own());
        let rules_of = |code| classes.of(code).filter(|_| is_steady).map(|class| &class.settings.layouts[..]);
        let (nodes, now_ms, mut mirrors) = (control.segment_nodes(), self.local.clock.confirmed().unix_ms(), None);
        let is_full = |it: &meridian_topology::SegmentNode| it.is_member() && it.disks > 0 && it.node.free_bytes == 0;
        let is_short_of_space = nodes.values().any(is_full);
        let files: BTreeMap<VolumeId, VolumeStatus> =
            self.volumes.states().into_iter().map(|it| (it.header.volume, it)).collect();
        let mut due = Vec::new();
        for volume in files.keys().chain(records.keys()).copied().collect::<BTreeSet<_>>() {
            let (file, record) = (files.get(&volume), records.get(&volume).map(Arc::as_ref));
            let newest = record.and_then(LayoutRecord::newest).map(|placed| &placed.layout);
            let coding = newest.and_then(|layout| layout.coding.as_ref());
            let Some(code) = file.map(|file| file.header.code).or(coding.map(|coding| coding.code)) else { continue };
            let rules = rules_of(code);
            let is_plain = record.is_none() && rules.is_none_or(<[LayoutRule]>::is_empty);
            if (is_plain && file.is_none_or(|file| file.sealed || file.mirror))
                || self.holders(volume).first() != Some(&control.node())
            {
                continue;
            }
            let own = control.volume(volume);
            if let Some((own, file)) = own.as_ref().zip(file).filter(|(own, _)| own.state < VolumeState::Sealed) {
                let is_due = self.is_due_for_seal(own, file, rules.unwrap_or_default(), now_ms);
                survey.to_seal.extend(is_due.then_some((volume, file.space.live_bytes)));
                continue;
            }
            let is_complete = |file: &&VolumeStatus| match coding {
                Some(coding) => file.committed == coding.length,
                None => file.sealed || (file.mirror && self.peers.is_sealed_mirror(volume, file.committed)),
            };
            let file = file.filter(is_complete).filter(|_| control.volume_expiry(volume).is_none());
            let (live_bytes, stamp) = (file.map_or(0, |it| it.space.live_bytes), self.volumes.newest_stamp(volume));
            let nodes_in =
                |id: &DatacenterId| (*id, self.peers.sources().get(*id).map_or(0, |it| it.links_in_turn().len()));
            let staying = |own: &VolumeRecord| {
                own.mirrors.iter().filter(|id| !self.shared.is_departing(**id)).map(nodes_in).collect()
            };
            let planned = ConvertedVolume {
                code,
                own: self.local.own(),
                mirrors: own.as_ref().map(staying),
                rules: rules.filter(|_| stamp.is_some()),
                age_ms: now_ms.saturating_sub(stamp.unwrap_or_default().unix_ms()),
                live_bytes,
                coded_bytes_min: self.coded_bytes_min,
                layout: newest,
                is_settled: record.is_none_or(LayoutRecord::is_settled),
                is_broken: record.is_some_and(|record| self.is_broken(record, own.as_ref(), &nodes, now_ms)),
                is_forced: is_short_of_space || coding.is_some_and(|coding| coding.built < requested),
            };
            let deleted_bytes = coding.map_or(0, |coding| coding.needle_bytes().saturating_sub(live_bytes));
            match plan_conversion(&planned, &nodes) {
                Conversion::None if planned.is_settled => {}
                Conversion::None => survey.unsettled.push((volume, 0)),
                Conversion::Held(reason) => *survey.held.entry(reason).or_default() += 1,
                Conversion::Decode => due.push((Reverse(u64::MAX), volume, Conversion::Decode, 0)),
                _ if !self.is_ready(volume, record, own.as_ref(), &mut mirrors) => {
                    survey.unsettled.push((volume, live_bytes))
                }
                conversion => due.push((Reverse(deleted_bytes), volume, conversion, live_bytes)),
            }
        }
        due.sort_by_key(|(urgency, volume, ..)| (*urgency, *volume));
        survey.due = due.into_iter().map(|(_, volume, conversion, bytes)| (volume, conversion, bytes)).collect();
        survey
    }

    fn is_due_for_seal(&self, record: &VolumeRecord, file: &VolumeStatus, rules: &[LayoutRule], now_ms: u64) -> bool {
        let is_forced = record.created < self.local.control.compaction_requested();
        let after_ms = rules.first().map(|rule| rule.after_ms.clamp(SEALED_AFTER_MS_MIN, SEALED_AFTER_MS_MAX));
        let is_old = after_ms.is_some_and(|after_ms| is_forced || now_ms >= record.created.unix_ms() + after_ms);
        (is_old && file.space.live_bytes >= self.coded_bytes_min) || (is_forced && file.space.deleted_bytes > 0)
    }

    /// Whether the newest layout has to be given up for whole files.
    fn is_broken(&self, record: &LayoutRecord, own: Option<&VolumeRecord>, nodes: &SegmentNodes, now_ms: u64) -> bool {
        let Some((placed, coding)) = record.newest().and_then(|it| Some((it, it.layout.coding.as_ref()?))) else {
            return false;
        };
        let is_released = record.released == placed.layout.id;
        if !placed.is_confirmed && !is_released && now_ms > coding.built.unix_ms() + CONFIRMED_AFTER_MS_MAX {
            return true;
        }
        if placed.layout.id.is_shared() {
            let has_copy =
                |id: &DatacenterId| own.is_none_or(|own| *id == self.local.own() || own.mirrors.contains(id));
            return placed.layout.datacenters.iter().any(|id| self.shared.is_departing(*id) || !has_copy(id));
        }
        let remains = |node: NodeId| nodes.get(&node).is_some_and(|it| !it.node.lost);
        let is_lost = |it: &&SegmentPlace| !it.holders().any(remains);
        let has_other_copy = !is_released || own.is_none_or(|own| !own.mirrors.is_empty());
        // Without another copy, that succeeds once the operator has deleted the objects that can't be read.
        let may_succeed = has_other_copy || coding.built < self.local.control.compaction_requested();
        may_succeed && placed.places.iter().filter(is_lost).count() > coding.ratio.parity()
    }

    /// Whether all copies of a volume are complete and reachable (one-step-per-volume).
    fn is_ready(
        &self,
        volume: VolumeId,
        record: Option<&LayoutRecord>,
        own: Option<&VolumeRecord>,
        mirrors: &mut Option<FileCensus>,
    ) -> bool {
        let control = &self.local.control;
        let mut places = record.into_iter().flat_map(|record| &record.layouts).flat_map(|placed| &placed.places);
        let is_shared = record.is_some_and(|it| it.released.is_shared() && it.is_released_to_segments());
        let has_mirrors = |own: &VolumeRecord| {
            let mirrors = mirrors.get_or_insert_with(|| self.peers.reachable_mirrors());
            is_shared || mirrors.complete_copies(volume, own.sealed_length.unwrap_or(0)) >= own.mirrors.len()
        };
        (places.all(|place| place.is_complete) || Planted::ConvertedDuringRepair.is_enabled())
            && self.holders(volume).into_iter().all(|node| control.is_live(node))
            && own.is_none_or(has_mirrors)
    }

    async fn return_to_files(&self, volume: VolumeId) -> Result<(), String> {
        let record = self.local.control.layouts(volume).ok_or("it has no layout")?;
        let Layout { id, datacenters, .. } = record.newest().ok_or("it has no layout")?.layout.clone();
        // Without a random part, all holders that decide this at once decide the same.
        let id = next_id(id, id.is_shared(), 0);
        tracing::info!(%volume, "a volume returns to whole files");
        let adopt = LayoutChange::Adopt { layout: Layout { volume, id, datacenters, coding: None }, nodes: Vec::new() };
        self.local.control.change_layouts(vec![(volume, adopt)]).await.map_err(in_words)
    }

    /// `across` is the datacenter of each segment, if they are not all in this one.
    async fn encode(
        &self,
        volume: VolumeId,
        ratio: Ratio,
        across: Option<Vec<DatacenterId>>,
        bytes: u64,
    ) -> Result<(), String> {
        let (control, progress) = (&self.local.control, self.begin(Task::Encode, volume, bytes));
        let built = self.local.clock.wall().max(control.compaction_requested());
        let header = self.volumes.state(volume).ok_or("its file is gone")?.header;
        let (division, list) = self.layouts.divide(volume, ratio).await?;
        let division = division.deduplicated(control.cluster_level() >= meridian_types::TIERS_LEVEL);
        let before = control.layouts(volume);
        let id = next_id(
            before.as_ref().map(|it| it.newest_id()).unwrap_or_default(),
            across.is_some(),
            entropy::below(u64::MAX) + 1,
        );
        let places = across.unwrap_or_else(|| vec![self.local.own(); ratio.segments()]);
        let (generation, code, segments) = (header.generation, header.code, division.planned(volume, &places));
        let coding = Coding { ratio, generation, code, length: list.length, newest: list.newest, built, segments };
        let datacenters = places.into_iter().collect::<BTreeSet<_>>().into_iter().collect();
        let layout = Layout { volume, id, datacenters, coding: Some(coding.clone()) };
        drop(list);
        if id.is_shared() {
            self.shared.prepare(&layout).await?;
        } else {
            let (nodes, converter) = (self.place(volume, &coding, before.as_deref())?, Some(control.node()));
            control
                .change_layouts(vec![(volume, LayoutChange::Begin { layout, nodes, converter })])
                .await
                .map_err(in_words)?;
        }
        let pending = control.layouts(volume).and_then(|record| record.pending.clone()).filter(|it| it.layout.id == id);
        let layout = self.layouts.encode(&pending.ok_or("the volume is being repaired")?, division, &progress).await?;
        control.change_layouts(vec![(volume, LayoutChange::Finish { layout })]).await.map_err(in_words)?;
        tracing::info!(%volume, %ratio, layout = %id, bytes, "the segments of a volume are written");
        Ok(())
    }

    fn place(&self, volume: VolumeId, coding: &Coding, before: Option<&LayoutRecord>) -> Result<Vec<NodeId>, String> {
        let (nodes, ratio) = (self.local.control.segment_nodes(), coding.ratio);
        let tolerance = Tolerance::new(
            ratio,
            if volume.datacenter() == self.local.own() { coding.code } else { ReplicaCode::NONE },
        );
        let size_bytes = coding.segments.iter().map(|segment| segment.length).max().unwrap_or(0);
        // A full datacenter compacts in place, where each disk has kept room for it (room-before-conversion).
        let present = || {
            let (placed, _) =
                before?.coded().next_back().filter(|(it, old)| old.ratio == ratio && !it.layout.id.is_shared())?;
            let is_up = |node: &NodeId| nodes.get(node).is_some_and(|it| it.node.standing == Standing::Live);
            Some(placed.places.iter().map(|place| place.node).collect::<Vec<_>>()).filter(|it| it.iter().all(is_up))
        };
        place_inside(&nodes, tolerance, ratio, (size_bytes, volume.counter())).or_else(|reason| present().ok_or(reason))
    }
}

fn next_id(before: LayoutId, is_shared: bool, random: u64) -> LayoutId {
    match is_shared {
        true => LayoutId { shared: before.shared + 1, local: 0, random },
        false => LayoutId { shared: before.shared, local: before.local + 1, random },
    }
}
