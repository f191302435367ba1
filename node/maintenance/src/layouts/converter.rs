//! Begins the conversions that `plan_conversion` asks for, one at a time, and writes their segments. It also seals the
//! open volumes that wait for a conversion.
//!
//! Invariants: a volume leaves its files only after its mirrors are complete, so that it never holds back W_data.
//! Nothing begins while repair is paused.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_control::{LayoutChange, VolumeRecord, VolumeState};
use meridian_env::entropy;
use meridian_replication::in_words;
use meridian_topology::{
    Conversion, ConvertedVolume, FileCensus, SegmentNodes, Standing, Tolerance, place_inside, plan_conversion,
};
use meridian_types::{
    Coding, DatacenterId, Layout, LayoutId, LayoutRecord, LayoutRule, NodeId, PlacedLayout, Planted, Ratio,
    ReplicaCode, SegmentPlace, VolumeId,
};
use meridian_volume::VolumeStatus;
use meridian_workers::{Next, WorkError, Worker};

use super::protected::Clearance;
use super::{Conversions, INTERVAL, Task, Waiting};

const HOUR_MS: u64 = 3600 * 1000;
/// An open volume of a class with layouts is sealed at the age of the first layout, within these limits.
const SEALED_AFTER_MS_MIN: u64 = HOUR_MS;
const SEALED_AFTER_MS_MAX: u64 = 7 * 24 * HOUR_MS;
/// A layout that this datacenter can't confirm for so long is given up.
const CONFIRMED_AFTER_MS_MAX: u64 = 3 * 24 * HOUR_MS;
/// A layout that omits live needles is given up sooner, if no other datacenter can send their deletes.
const OMITTING_MAX: Duration = Duration::from_secs(60);
/// The bytes of needles in a remote segment. The rest of 1 GiB is for its index, and for an uneven division.
pub(super) const REMOTE_SEGMENT_SIZE: u64 = 960 << 20;
/// A return to whole files leaves at least so much room on a disk.
const CLIENT_ROOM_BYTES_MIN: u64 = 128 << 20;
/// A volume is not uploaded again while so many of its earlier uploads wait for their deletion.
const RETIRED_MAX: usize = 32;

/// What this node should do about the volumes for which it decides.
#[derive(Default)]
pub(super) struct Survey {
    /// With their live bytes, the most urgent first.
    due: Vec<(VolumeId, Conversion, u64)>,
    to_seal: Waiting,
    /// They are due for a new remote, unless they have protected bytes.
    to_search: Waiting,
    /// Those whose conversion has begun, or which wait for a seal or a copy.
    unsettled: Waiting,
    /// They have lost more segments than their code survives, have no other copy, and are to be compacted.
    beyond_parity: Vec<VolumeId>,
    pub(super) held: BTreeMap<String, u64>,
}

impl Survey {
    pub(super) fn waiting(&self) -> Waiting {
        let due = self.due.iter().map(|(volume, _, bytes)| (*volume, *bytes));
        due.chain(self.to_seal.iter().chain(&self.unsettled).chain(&self.to_search).copied()).collect()
    }
}

/// Where new segments are stored.
#[derive(PartialEq)]
enum Target {
    Inside,
    /// The datacenter of each segment.
    Across(Vec<DatacenterId>),
    Remote(String),
}

pub(super) struct Converter(pub(super) Arc<Conversions>);

impl Worker for Converter {
    fn name(&self) -> String {
        "conversions of volumes".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let (conversions, control) = (&self.0, &self.0.local.control);
        if !control.is_led() {
            return Ok(Next::After(control.search_pause(INTERVAL)));
        }
        // No conversion runs here now, so one that names this node has failed, or was interrupted by a restart.
        let is_own = |record: &&Arc<LayoutRecord>| record.converter == Some(control.node());
        let cancel = |record: &Arc<LayoutRecord>| {
            Some((record.volume, LayoutChange::Cancel { id: record.pending.as_ref()?.layout.id }))
        };
        control.change_layouts(control.all_layouts().values().filter(is_own).filter_map(cancel).collect()).await?;
        let survey = conversions.survey();
        conversions.keep_failures(Task::Encode, survey.waiting().into_iter().map(|(volume, _)| volume));
        if control.repairs().is_repair_paused() {
            return Ok(Next::After(control.search_pause(INTERVAL)));
        }
        for volume in survey.beyond_parity {
            conversions.give_up_lost_needles(volume).await?;
        }
        for (volume, _) in survey.to_seal {
            control.report_failed(volume).await;
        }
        let Some((volume, conversion, bytes)) =
            survey.due.into_iter().find(|it| conversions.may_try(Task::Encode, it.0))
        else {
            if !survey.to_search.is_empty() {
                conversions.search_protected(survey.to_search.into_iter().map(|(volume, _)| volume).collect()).await?;
                return Ok(Next::Now);
            }
            return Ok(Next::After(control.search_pause(INTERVAL)));
        };
        let outcome = match conversion {
            Conversion::Inside(ratio) => conversions.encode(volume, ratio, Target::Inside, bytes).await,
            Conversion::Across(ratio, places) => conversions.encode(volume, ratio, Target::Across(places), bytes).await,
            Conversion::Remote(name) => {
                let ratio = Ratio::without_parity(bytes.div_ceil(REMOTE_SEGMENT_SIZE));
                conversions.encode(volume, ratio, Target::Remote(name), bytes).await
            }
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
        let is_steady =
            control.repairs().rebuild().is_none_or(|it| it.stage == meridian_control::RebuildStage::Complete)
                && !self.shared.is_departing(self.local.own());
        let rules_of = |code| classes.of(code).filter(|_| is_steady).map(|class| &class.settings.layouts[..]);
        let (nodes, now_ms, mut mirrors) = (control.segment_nodes(), self.local.clock.confirmed().unix_ms(), None);
        let (is_short_of_space, are_members_changing) = (control.is_short_of_space(), control.are_members_changing());
        let files: BTreeMap<VolumeId, VolumeStatus> =
            self.volumes.states().into_iter().map(|it| (it.header.volume, it)).collect();
        let mut due = Vec::new();
        // One at a time, so that each finds the room that is really left, and a new rule ends the series.
        let is_decoding = records.values().any(|record| {
            let is_to_files = record.newest().is_some_and(|it| it.layout.coding.is_none() && !it.is_confirmed);
            is_to_files
                && self.holders(record.volume).first() == Some(&control.node())
                && self.may_try(Task::Decode, record.volume)
        });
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
            let is_beyond_parity = |(placed, coding): (&PlacedLayout, &Coding)| {
                let lost = placed
                    .places
                    .iter()
                    .filter(|place| !place.holders().any(|it| nodes.get(&it).is_some_and(|it| !it.node.lost)));
                !placed.layout.id.is_shared() && coding.built < requested && lost.count() > coding.ratio.parity()
            };
            if own.as_ref().is_some_and(|own| own.mirrors.is_empty() && own.filling.is_empty())
                && record.is_some_and(|it| it.coded().any(is_beyond_parity))
            {
                survey.beyond_parity.push(volume);
            }
            let is_complete = |file: &&VolumeStatus| match coding {
                Some(coding) => file.committed == coding.length,
                None => file.sealed || (file.mirror && self.peers.is_sealed_mirror(volume, file.committed)),
            };
            let file = file.filter(is_complete).filter(|_| control.volume_expiry(volume).is_none());
            let (live_bytes, stamp) =
                (file.map_or(0, |it| it.space.live_bytes), self.volumes.stubs().newest_stamp(volume));
            let nodes_in =
                |id: &DatacenterId| (*id, self.peers.sources().get(*id).map_or(0, |it| it.links_in_turn().len()));
            let staying = |own: &VolumeRecord| {
                own.mirrors.iter().filter(|id| !self.shared.is_departing(**id)).map(nodes_in).collect()
            };
            let is_tiered = newest.is_some_and(|layout| layout.remote().is_some());
            let planned = ConvertedVolume {
                code: self.wanted_code(volume).unwrap_or(code),
                own: self.local.own(),
                mirrors: own.as_ref().map(staying),
                rules: rules.filter(|_| stamp.is_some()),
                age_ms: now_ms.saturating_sub(stamp.unwrap_or_default().unix_ms()),
                live_bytes,
                coded_bytes_min: self.coded_bytes_min,
                layout: newest,
                are_members_changing,
                is_settled: record.is_none_or(LayoutRecord::is_settled),
                is_broken: record.is_some_and(|record| self.is_broken(record, own.as_ref(), &nodes, now_ms)),
                is_inherited: is_tiered && file.is_some() && self.peers.is_forgotten(volume.datacenter()),
                is_forced: (is_short_of_space && !is_tiered) || coding.is_some_and(|coding| coding.built < requested),
            };
            let deleted_bytes = coding.map_or(0, |coding| coding.needle_bytes().saturating_sub(live_bytes));
            let conversion = plan_conversion(&planned, &nodes);
            let clearance = match &conversion {
                // A volume that is compacted within its remote does not move.
                Conversion::Remote(name) if newest.and_then(Layout::remote).is_none_or(|it| it.name != *name) => {
                    self.clearance(volume, code, name)
                }
                _ => Clearance::Given,
            };
            match conversion {
                _ if clearance == Clearance::Unknown => survey.to_search.push((volume, live_bytes)),
                _ if clearance == Clearance::Refused => {
                    let reason = "they have locked objects or history, and their remote is new; see `meridian status`";
                    *survey.held.entry(reason.to_owned()).or_default() += 1
                }
                Conversion::None if planned.is_settled => {}
                Conversion::None => survey.unsettled.push((volume, 0)),
                Conversion::Held(reason) => *survey.held.entry(reason).or_default() += 1,
                // A layout that is broken or not released must give way to whole files, whatever the room.
                Conversion::Decode if !planned.is_broken && planned.is_settled && live_bytes > 0 => {
                    if !self.has_room_for_files(volume, live_bytes, &nodes) {
                        *survey
                            .held
                            .entry("their whole files would leave no room for clients".to_owned())
                            .or_default() += 1;
                    } else if is_decoding {
                        survey.unsettled.push((volume, live_bytes));
                    } else {
                        due.push((Reverse(u64::MAX), volume, Conversion::Decode, 0));
                    }
                }
                Conversion::Decode => due.push((Reverse(u64::MAX), volume, Conversion::Decode, 0)),
                Conversion::Remote(_) if let Some(reason) = self.upload_hindrance(record) => {
                    *survey.held.entry(reason).or_default() += 1
                }
                _ if !self.is_ready(volume, record, own.as_ref(), &mut mirrors) => {
                    survey.unsettled.push((volume, live_bytes))
                }
                conversion => due.push((Reverse(deleted_bytes), volume, conversion, live_bytes)),
            }
        }
        // Uploads come last, so that a remote that fails holds up no other conversion.
        due.sort_by_key(|(urgency, volume, it, _)| (matches!(it, Conversion::Remote(_)), *urgency, *volume));
        survey.due = due.into_iter().map(|(_, volume, conversion, bytes)| (volume, conversion, bytes)).collect();
        survey
    }

    /// Whether each holder here can store a whole file of this size, and leave room for clients (room-is-per-disk).
    fn has_room_for_files(&self, volume: VolumeId, bytes: u64, nodes: &SegmentNodes) -> bool {
        let room = |node: NodeId| match node == self.local.node() {
            true => self.volumes.data_disks().room_bytes(),
            false => nodes.get(&node).map_or(u64::MAX, |it| it.node.free_bytes),
        };
        self.holders(volume).into_iter().all(|node| room(node) >= bytes + bytes.max(CLIENT_ROOM_BYTES_MIN))
    }

    fn is_due_for_seal(&self, record: &VolumeRecord, file: &VolumeStatus, rules: &[LayoutRule], now_ms: u64) -> bool {
        let is_forced = record.created < self.local.control.compaction_requested();
        let after_ms = rules.first().map(|rule| rule.after_ms.clamp(SEALED_AFTER_MS_MIN, SEALED_AFTER_MS_MAX));
        let is_old = after_ms.is_some_and(|after_ms| is_forced || now_ms >= record.created.unix_ms() + after_ms);
        let bytes_min = if rules.iter().any(|rule| rule.remote.is_some()) { 1 } else { self.coded_bytes_min };
        (is_old && file.space.live_bytes >= bytes_min) || (is_forced && file.space.deleted_bytes > 0)
    }

    fn upload_hindrance(&self, record: Option<&LayoutRecord>) -> Option<String> {
        if record.is_some_and(|record| record.objects.retired.len() >= RETIRED_MAX) {
            return Some(format!("{RETIRED_MAX} earlier uploads of each wait for their deletion"));
        }
        let is_silent = |id: &DatacenterId| self.peers.sources().get(*id).is_some_and(|source| source.is_silent());
        let silent = self.shared.staying().into_iter().find(is_silent)?;
        Some(format!("an upload needs every datacenter, and {} does not respond", self.peers.name_of(silent)))
    }

    /// The owner of a volume and its present mirrors. Elsewhere, only this datacenter.
    fn datacenters_with(&self, volume: VolumeId) -> Vec<DatacenterId> {
        let mirrors = self.local.control.volume(volume).into_iter().flat_map(|record| record.mirrors);
        mirrors.filter(|id| !self.shared.is_departing(*id)).chain([self.local.own()]).collect()
    }

    /// Whether the newest layout has to be given up for whole files.
    fn is_broken(&self, record: &LayoutRecord, own: Option<&VolumeRecord>, nodes: &SegmentNodes, now_ms: u64) -> bool {
        let Some((placed, coding)) = record.newest().and_then(|it| Some((it, it.layout.coding.as_ref()?))) else {
            return false;
        };
        let is_released = record.released == placed.layout.id;
        // The deletes that the converter had may have been lost with its disk or its datacenter.
        let awaits_owner =
            own.is_none() && placed.layout.id.is_shared() && !self.peers.is_forgotten(record.volume.datacenter());
        let omitting_since = self.omitting.lock().get(&(record.volume, placed.layout.id)).copied();
        let is_hopeless = (!awaits_owner && omitting_since.is_some_and(|since| since.elapsed() >= OMITTING_MAX))
            || now_ms > coding.built.unix_ms() + CONFIRMED_AFTER_MS_MAX;
        if !placed.is_confirmed && !is_released && is_hopeless {
            return true;
        }
        if placed.layout.id.is_shared() {
            let has_copy =
                |id: &DatacenterId| own.is_none_or(|own| *id == self.local.own() || own.mirrors.contains(id));
            if coding.remote.is_some() {
                // A remote does not depend on any datacenter. Its damage can be undone only from another copy.
                let is_damaged = record.objects.damage.iter().any(|damage| damage.id == placed.layout.id);
                let is_awaited_in_vain = |id: &DatacenterId| !self.shared.is_departing(*id) && !has_copy(id);
                return match is_released {
                    true => is_damaged && self.layouts.has_file(record.volume),
                    false => is_damaged || placed.layout.datacenters.iter().any(is_awaited_in_vain),
                };
            }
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
            own.filling.is_empty()
                && (is_shared || mirrors.complete_copies(volume, own.sealed_length.unwrap_or(0)) >= own.mirrors.len())
        };
        (places.all(|place| place.is_complete) || Planted::ConvertedDuringRepair.is_enabled())
            && self.holders(volume).into_iter().all(|node| control.is_live(node))
            && own.is_none_or(has_mirrors)
    }

    /// Deletes the needles that are lost for good, so that the others can get parity again. Their rows stay, because
    /// they may be locked, and `meridian replication verify` goes on listing them. Nothing is given up while a node or
    /// a disk may still return.
    async fn give_up_lost_needles(&self, volume: VolumeId) -> Result<(), String> {
        let (control, record) = (&self.local.control, self.local.control.layouts(volume));
        let may_return = control.segment_nodes().values().any(|it| !it.node.lost && !it.is_up())
            || self.peers.check_disks().is_err();
        let released = record.as_ref().and_then(|it| it.layout(it.released)).filter(|it| it.layout.coding.is_some());
        let Some(placed) = released.filter(|_| !may_return && !self.layouts.has_file(volume)) else { return Ok(()) };
        let keys = self.layouts.lost_needles(placed, |node| control.is_lost(node)).await?;
        for keys in keys.chunks(meridian_replicas::KEYS_IN_CALL_MAX) {
            self.replicas.delete_all(volume, keys.to_vec(), 0).await.map_err(in_words)?;
            let needles = keys.len();
            tracing::error!(%volume, needles, "lost needles are given up; see `meridian replication verify --now`");
        }
        Ok(())
    }

    async fn return_to_files(&self, volume: VolumeId) -> Result<(), String> {
        let record = self.local.control.layouts(volume).ok_or("it has no layout")?;
        let Layout { id, datacenters, .. } = record.newest().ok_or("it has no layout")?.layout.clone();
        // A remote keeps its objects until the last datacenter has left it, so nobody else need be awaited.
        let has_places = record.coded().any(|(it, coding)| it.layout.id.is_shared() && coding.remote.is_none());
        let datacenters =
            if record.tiered().next().is_some() && !has_places { self.datacenters_with(volume) } else { datacenters };
        // Without a random part, all holders that decide this at once decide the same.
        let id = next_id(id, id.is_shared(), 0);
        tracing::info!(%volume, "a volume returns to whole files");
        let adopt = LayoutChange::Adopt { layout: Layout { volume, id, datacenters, coding: None }, nodes: Vec::new() };
        self.local.control.change_layouts(vec![(volume, adopt)]).await.map_err(in_words)
    }

    async fn encode(&self, volume: VolumeId, ratio: Ratio, target: Target, bytes: u64) -> Result<(), String> {
        let (control, progress) = (&self.local.control, self.begin(Task::Encode, volume, bytes));
        let built = self.local.clock.wall().max(control.compaction_requested());
        let header = self.volumes.state(volume).ok_or("its file is gone")?.header;
        let (division, list) = self.layouts.divide(volume, ratio).await?;
        // In a remote, the reference to an equal chunk would cost each read a second request.
        let division = division.deduplicated(!matches!(target, Target::Remote(_)));
        let before = control.layouts(volume);
        let id = next_id(
            before.as_ref().map(|it| it.newest_id()).unwrap_or_default(),
            target != Target::Inside,
            entropy::below(u64::MAX) + 1,
        );
        let here = vec![self.local.own(); ratio.segments()];
        let (places, remote) = match target {
            Target::Inside => (here, None),
            Target::Across(places) => (places, None),
            Target::Remote(name) => (here, Some(self.layouts.new_place((volume, id), name).await?)),
        };
        let (generation, code, segments) = (header.generation, header.code, division.planned(volume, &places));
        let coding =
            Coding { ratio, generation, code, length: list.length, newest: list.newest, built, segments, remote };
        let places = if coding.remote.is_some() { self.datacenters_with(volume) } else { places };
        let datacenters = places.into_iter().collect::<BTreeSet<_>>().into_iter().collect();
        let layout = Layout { volume, id, datacenters, coding: Some(coding.clone()) };
        drop(list);
        if id.is_shared() {
            let prepared = self.shared.prepare(&layout).await;
            if prepared.is_err() && coding.remote.is_some() {
                let changes = [LayoutChange::Cancel { id }, LayoutChange::Deleted { id }]; // nothing was uploaded
                control.change_layouts(changes.map(|change| (volume, change)).into()).await.map_err(in_words)?;
            }
            prepared?;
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
        let tolerance = Tolerance::new(ratio, self.wanted_code(volume).unwrap_or(ReplicaCode::NONE));
        let size_bytes = coding.segments.iter().map(|segment| segment.length).max().unwrap_or(0);
        // A full datacenter compacts in place, where each disk has kept room for it (room-before-conversion).
        let present = || {
            let (placed, _) =
                before?.coded().next_back().filter(|(it, old)| old.ratio == ratio && !it.layout.id.is_shared())?;
            let is_up = |node: &NodeId| nodes.get(node).is_some_and(|it| it.node.standing == Standing::Live);
            Some(placed.places.iter().map(|place| place.node).collect::<Vec<_>>()).filter(|it| it.iter().all(is_up))
        };
        place_inside(&nodes, tolerance, ratio, size_bytes, volume.counter()).or_else(|reason| present().ok_or(reason))
    }
}

fn next_id(before: LayoutId, is_shared: bool, random: u64) -> LayoutId {
    match is_shared {
        true => LayoutId { shared: before.shared + 1, local: 0, random },
        false => LayoutId { shared: before.shared, local: before.local + 1, random },
    }
}
