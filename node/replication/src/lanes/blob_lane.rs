//! The blob lane replicates the bytes of objects. It runs one task per source datacenter. The task polls the source's
//! list of volumes, and starts fetching the volumes that this datacenter mirrors.
//!
//! `replicator::DataWatermark` computes W_data, and `mirror_fetch` fetches the bytes. The bytes of an object are
//! transferred as soon as they are written, without waiting for the object to be committed. After a restart a mirror
//! continues at the durable length of its file.
//!
//! While the source does not respond, another datacenter acts as a relay: it lists the source's volumes and serves
//! their bytes from its own mirrors (`relay`).
//!
//! Invariants: Each volume has at most one fetch. A mirror that can't be created is shown in the status and retried,
//! and does not delay other mirrors. W_data does not advance if the source reports fewer bytes than the mirror had
//! before the request. The source has then lost committed bytes, for example because its disk was restored from an
//! older copy (seal-keeps-acknowledged, closed-before-watermark). Such a mirror is kept even if the source drops the
//! volume, because the mirror may contain the only copy of those bytes (rollback-detected).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use meridian_control::DatacenterMap;
use meridian_replicator::{RegistryReport, VolumeReport};
use meridian_types::{DatacenterId, Epoch, FileGeneration, NodeId, PartitionId, ReplicaCode, Timestamp, VolumeId};
use meridian_volume::{VOLUME_HEADER_SIZE, VolumeHeader};
use meridian_wire::replication::{VolumeInfo, VolumesReply, VolumesRequest};
use meridian_wire::{call, fields};
use meridian_workers::{Health, Workers};
use tokio::time::Instant;

use crate::lanes::Lanes;
use crate::lanes::mirror_fetch::{MirrorFetch, Reached, Targets};
use crate::lanes::sealed_volumes::SealedVolumes;
use crate::peers::{LaneState, MirrorRelay, RELAY_WAIT, STANDSTILL_MAX, Source, SourceFacts, Way};

/// A snapshot of the lengths of this node's volume files.
type Lengths = BTreeMap<VolumeId, u64>;

/// A volume of the source, validated.
pub(crate) struct ForeignVolume {
    pub(crate) id: VolumeId,
    header: VolumeHeader,
    pub(crate) committed: u64,
    closed: Timestamp,
    pub(crate) sealed: bool,
    mirrored_here: bool,
    primary: NodeId,
    /// The queried node has no report from the volume's primary replica, so the committed length is unknown.
    unreported: bool,
    /// The primary has restarted and does not know the outcome of its last appends. So the source may have committed
    /// more than it reports.
    unsettled: bool,
    /// Another node of this datacenter had the complete mirror, and this node fetches it again. W_data does not wait
    /// for that fetch (`old-mirror-counts`).
    fetched_again: bool,
    /// The mirror is no copy yet, so W_data does not wait for it (filling-mirrors-count-for-nothing).
    is_filling: bool,
    dropped: bool,
    /// This datacenter has segments of it.
    is_coded_across: bool,
    /// The length of the relay's mirror; `None` if the volume list came directly from the source.
    held: Option<u64>,
}

impl ForeignVolume {
    /// Whether the source reports fewer bytes than `mirror_length`. The header is ignored: the source reports length 0
    /// for a volume that has no file yet, but a new mirror already contains the header.
    fn is_shorter_than(&self, mirror_length: u64) -> bool {
        self.committed.max(VOLUME_HEADER_SIZE) < mirror_length
    }
}

/// A mirror begins to be filled only while a disk has so much room, which new writes need more.
const FILLING_ROOM_BYTES_MIN: u64 = 128 << 20;

/// The pause between requests for a forgotten datacenter's volume list. That list changes only when a mirror changes.
const ADOPTED_PAUSE: Duration = Duration::from_secs(5);

/// The greatest closed timestamp of the source's registry, and when it has arrived.
struct Advance {
    closed: u64,
    at: Instant,
}

impl Advance {
    /// Takes the timestamp of a response. Returns true once for each `STANDSTILL_MAX` in which it has not advanced.
    fn is_overdue(&mut self, closed: u64) -> bool {
        let is_overdue = closed <= self.closed && self.at.elapsed() >= STANDSTILL_MAX;
        if is_overdue || closed > self.closed {
            *self = Self { closed: closed.max(self.closed), at: Instant::now() };
        }
        is_overdue
    }
}

/// Follows one source's volumes until it is stopped.
pub(crate) async fn run(lanes: Arc<Lanes>, source: Arc<Source>, workers: Workers, health: Health) {
    let limits = lanes.local.config.limits.clone();
    let targets = Targets::default();

    let (mut known_version, mut sealed) = (0, SealedVolumes::default());
    let (mut previous_via, mut advance) = (source.id(), Advance { closed: 0, at: Instant::now() });
    let mut backoff = limits.backoff().with_jitter();
    'polls: loop {
        let via = match lanes.peers.way_to(&source) {
            Way::Direct => Arc::clone(&source),
            Way::Relay(relay) => relay,
            Way::Nowhere => {
                health.succeeded(); // the source is forgotten, so nothing is left that could fail
                backoff.pause().await;
                continue;
            }
        };
        let is_relayed = via.id() != source.id();
        if std::mem::replace(&mut previous_via, via.id()) != via.id() {
            // A different datacenter is queried now. The version and the list of sealed volumes are valid only in the
            // datacenter that sent them.
            (known_version, sealed) = (0, SealedVolumes::default());
            if !is_relayed {
                source.set_mirror_relay(None);
            }
        }
        let wait = if is_relayed { RELAY_WAIT } else { limits.long_poll };
        let request = VolumesRequest {
            caller: lanes.local.caller(),
            known_version,
            wait_ms: wait.as_millis() as u32,
            durable_through: lanes.watermarks.own_lag(&via),
            sealed: Some(sealed.cursor()),
            map_known: lanes.local.control.map_version(source.id()),
            origin: if is_relayed { u32::from(source.id().get()) } else { 0 },
            ..VolumesRequest::default()
        };
        let link = via.link();
        let mut client = link.client();
        let deadline = wait + limits.call_grace;
        // Read the lengths before the request. While the response is in transit, the mirrors may grow beyond the
        // lengths in the response. If the lengths were read afterwards, the source would wrongly seem to have lost
        // bytes.
        let had: Lengths = lanes.local.volumes.growing_lengths();
        let reply = call(deadline, request, |request| async move { client.list_volumes(request).await }).await;
        let problem = match reply {
            Ok(mut reply) => 'reply: {
                take_map(&lanes, &source, &workers, &reply.cluster_map);
                super::delete_sets::take_tokens(&source, &reply.deletes_tokens);
                match sealed.add_due(&lanes, &source, &mut reply, is_relayed) {
                    Ok(true) => {}
                    Ok(false) => {
                        via.responded(&link);
                        known_version = 0; // the next page must not wait for a change
                        continue 'polls;
                    }
                    Err(problem) => break 'reply problem,
                }
                if is_relayed {
                    let relay = MirrorRelay::new(Arc::clone(&via), &reply.volumes);
                    source.set_mirror_relay(Some(relay.and(source.mirror_relay().as_deref())));
                }
                let queried_node = (!is_relayed).then_some(link.node);
                if advance.is_overdue(reply.registry_closed) {
                    via.not_served(PartitionId::CATALOG);
                }
                match take_report(&lanes, &source, &targets, &reply, queried_node, &had, sealed.are_all_due()).await {
                    Ok((volumes, is_whole)) => {
                        via.responded(&link);
                        source.known_volumes.lock().take(&reply);
                        known_version = reply.version;
                        backoff.reset();
                        health.succeeded();
                        sealed.take(&lanes, &volumes, is_whole).await;
                        let is_adopted = lanes.peers.adopted().contains(source.id());
                        if is_adopted {
                            create_adopted(&lanes, source.id(), &reply.volumes).await;
                        }
                        let others = if is_relayed { held_only(&lanes, &reply.volumes) } else { Vec::new() };
                        for volume in volumes.iter().chain(&others) {
                            start_fetch(&lanes, &source, &targets, &workers, volume);
                        }
                        if is_adopted {
                            tokio::time::sleep(ADOPTED_PAUSE).await; // a forgotten datacenter writes nothing new
                        }
                        continue 'polls;
                    }
                    Err(problem) => problem,
                }
            }
            Err(status) => {
                via.failed(link.node);
                if is_relayed {
                    source.choice.lock().relay_failed(lanes.local.monotonic_ms(), via.id());
                }
                known_version = 0; // if the source has restarted, the old version number is invalid
                via.reason_of(link.node, &status)
            }
        };
        sealed.check_all();
        health.failed(&problem);
        source.update(|facts| facts.blob_lane = LaneState::Failing { reason: problem });
        if is_relayed || !matches!(lanes.peers.way_to(&source), Way::Relay(_)) {
            backoff.pause().await;
        }
    }
}

/// Stores the cluster map that a source has sent, so that this datacenter learns of the source's new nodes.
fn take_map(lanes: &Arc<Lanes>, source: &Source, workers: &Workers, bytes: &[u8]) {
    if bytes.is_empty() {
        return;
    }
    match DatacenterMap::decode(bytes) {
        Ok(map) if map.datacenter == source.id() => {
            let lanes = Arc::clone(lanes);
            workers.task("storing a cluster map", async move {
                if let Err(error) = lanes.local.control.learn_map(map).await {
                    tracing::debug!(%error, "can't store the cluster map of another datacenter yet");
                }
            });
        }
        Ok(map) => tracing::error!(source = %source.peer.name, of = %map.datacenter, "received the wrong cluster map"),
        Err(error) => tracing::error!(source = %source.peer.name, %error, "a cluster map can't be read"),
    }
}

/// Processes a volume list. `queried_node` is the source's node that sent the list, or `None` if a relay sent it.
/// Creates the files of new mirrors, then updates the watermark. Returns the volumes to fetch, and whether all
/// mirrors were created and dropped. A mirror that can't be created now is shown in the status and retried with the
/// next report. It does not delay other mirrors. `has_all` says that the reply includes all sealed volumes.
async fn take_report(
    lanes: &Arc<Lanes>,
    source: &Source,
    targets: &Targets,
    reply: &VolumesReply,
    queried_node: Option<NodeId>,
    had: &Lengths,
    has_all: bool,
) -> Result<(Vec<ForeignVolume>, bool), String> {
    let is_relayed = queried_node.is_none();
    let check = |info| check_volume(info, (source.id(), lanes.local.own()), is_relayed);
    // After a restart, a relay may have mirrors of volumes that the source has not reported to the relay yet. The relay
    // marks such volumes as `unreported`. Skip these volumes here.
    let listed = reply.volumes.iter().filter(|info| !is_relayed || !info.unreported);
    let (ranges, listed): (Vec<_>, Vec<_>) = listed.partition(|info| info.dropped_through > 0);
    let merged = known_in_ranges(lanes, source, &ranges);
    let mut volumes = listed.into_iter().chain(&merged).map(check).collect::<Result<Vec<_>, String>>()?;
    let kept = keep_longer_mirrors(lanes, &mut volumes);
    // `mirror_moves` counts how often mirrors were moved to this node. Read the count before `share_mirrors` reads the
    // assignments of mirrors to nodes. Every counted move is then visible in the assignments.
    let mirror_moves = lanes.local.control.mirroring().mirror_moves(source.id());
    let unassigned = share_mirrors(lanes, &mut volumes).await?;
    let (mut made, mut failed) = (Vec::new(), BTreeMap::new());
    for volume in volumes.iter().filter(|volume| volume.mirrored_here && lanes.local.volumes.state(volume.id).is_none())
    {
        if lanes.local.control.takeovers().awaits(volume.id) {
            failed.insert(volume.id, "an inherited disk may have it, and is being verified".to_owned());
            continue;
        }
        match create_mirror(lanes, volume).await {
            Ok(()) => made.push(volume.id),
            Err(error) => {
                tracing::warn!(volume = %volume.id, %error, "a mirror can't be made");
                failed.insert(volume.id, error);
            }
        }
    }
    let elsewhere = || volumes.iter().filter(|volume| !volume.mirrored_here).map(|volume| volume.id);
    elsewhere().for_each(|volume| targets.leave(volume));
    let dropped = volumes.iter().filter(|volume| volume.dropped && !kept.contains(&volume.id)).map(|volume| volume.id);
    let is_here = |volume: &VolumeId| {
        lanes.local.volumes.role(*volume).is_some()
            || lanes.local.control.mirroring().mirror_node(*volume) == Some(lanes.local.node())
    };
    let dropped: Vec<VolumeId> = dropped.filter(is_here).collect();
    let deleted = lanes.local.control.mirroring().drop_mirrors(&dropped).await;
    if let Err(error) = &deleted {
        tracing::warn!(%error, "can't delete the mirrors of dropped volumes; will retry");
    }
    let report = RegistryReport {
        registry_closed: Timestamp::from_raw(reply.registry_closed),
        volumes: volumes.iter().map(|volume| volume_report(volume, unassigned.contains(&volume.id))).collect(),
    };
    source.update(|facts| {
        facts.blob_lane = LaneState::Responding;
        if !is_relayed {
            facts.primaries.extend(volumes.iter().map(|volume| (volume.id, volume.primary)));
        }
        if facts.watermark.begins_mirrors(&report) {
            // This node's W_data did not cover the new mirror, so W_data must be lowered and then advance again
            // (closed-before-watermark). In a datacenter of several nodes, the mirror may have been moved from another
            // node. That node deletes the old mirror as soon as this node's W_data reaches the datacenter's committed
            // watermark (`old-mirror-counts`). If W_data restarted from that watermark, the old mirror would be deleted
            // before this node had fetched the bytes. So W_data restarts from zero. In a datacenter of one node, W_data
            // restarts from the committed watermark, because the single node still has all data up to the watermark.
            let mut committed =
                lanes.local.control.mirroring().watermarks().into_iter().filter(|_| lanes.peers.siblings().is_empty());
            let committed = committed.find(|report| report.source == source.id());
            facts.watermark.restart(committed.map_or(Timestamp::ZERO, |report| report.data));
        }
        if has_all {
            // A list without the other sealed volumes may omit a mirror that was moved here.
            facts.mirror_moves = mirror_moves;
        }
        facts.watermark.report(&report);
        for volume in volumes.iter().filter(|volume| volume.mirrored_here && !volume.unreported) {
            // Only the primary knows the committed length. Another node may report an outdated length, shorter than the
            // local mirror. After a power failure, even the primary does not know the committed length until its
            // secondaries have responded.
            let knows = queried_node == Some(volume.primary) && !volume.unsettled;
            let had = if knows { had.get(&volume.id).copied().unwrap_or(0) } else { 0 };
            take_mirror_state(lanes, facts, volume, had);
        }
        elsewhere().for_each(|volume| facts.left(volume));
        for volume in merged.iter().filter_map(|info| VolumeId::from_raw(info.volume).ok()) {
            facts.watermark.forget(volume);
            facts.primaries.remove(&volume);
        }
        for volume in &made {
            facts.retrying.remove(volume);
        }
        facts.retrying.extend(failed.clone());
    });
    if !unassigned.is_empty() {
        return Err(format!("{} mirrors have no node here yet", unassigned.len()));
    }
    let is_due =
        |volume: &ForeignVolume| volume.mirrored_here && !volume.unreported && !failed.contains_key(&volume.id);
    let due = volumes.into_iter().filter(|volume| is_due(volume) && !volume.dropped).collect();
    Ok((due, failed.is_empty() && deleted.is_ok()))
}

/// An entry for each volume in the ranges of dropped volumes that this node still knows of. It may have missed the
/// drop, or a disk may have returned with an old mirror. No datacenter had further bytes when a range was formed, so
/// the entries have the greatest length.
fn known_in_ranges(lanes: &Lanes, source: &Source, ranges: &[&VolumeInfo]) -> Vec<VolumeInfo> {
    if ranges.is_empty() {
        return Vec::new();
    }
    let (volumes, registry) = (&lanes.local.volumes, lanes.local.control.registry());
    let files =
        volumes.sealed_lengths().into_iter().map(|(volume, ..)| volume).chain(volumes.growing_lengths().into_keys());
    let here = files.chain(registry.mirrors().keys().copied()).filter(|volume| volume.datacenter() == source.id());
    let (here, listed): (BTreeSet<u32>, _) = (here.map(VolumeId::get).collect(), source.known_volumes.lock());
    let in_range = |range: &&VolumeInfo| {
        let (first, last) = (range.volume, range.dropped_through);
        here.range(first..).copied().take_while(move |volume| *volume <= last).chain(listed.in_range(range))
    };
    let entry = |volume| VolumeInfo {
        volume,
        code: ReplicaCode::NONE.encode(),
        committed_bytes: u64::MAX,
        sealed: true,
        dropped: true,
        ..VolumeInfo::default()
    };
    ranges.iter().flat_map(in_range).collect::<BTreeSet<u32>>().into_iter().map(entry).collect()
}

/// Returns the dropped volumes whose mirror on this node has live needles and is longer than the volume was. Marks them
/// as still mirrored here. The source had lost the additional bytes when it dropped the volume, so it could not know
/// whether they are still needed.
fn keep_longer_mirrors(lanes: &Lanes, volumes: &mut [ForeignVolume]) -> BTreeSet<VolumeId> {
    let mut kept = BTreeSet::new();
    for volume in volumes.iter_mut().filter(|volume| volume.dropped) {
        let mirror = lanes.local.volumes.state(volume.id);
        if mirror.is_some_and(|mirror| mirror.needles > 0 && volume.is_shorter_than(mirror.committed)) {
            volume.mirrored_here = true;
            kept.insert(volume.id);
        }
    }
    kept
}

/// Creates mirror files for the volumes of a forgotten datacenter, if the mirrors are assigned to this node. The
/// headers are taken from the relay's mirrors.
async fn create_adopted(lanes: &Arc<Lanes>, origin: DatacenterId, volumes: &[VolumeInfo]) {
    let is_due = |info: &&VolumeInfo| info.unreported && info.held_bytes > 0 && !info.code.is_empty();
    for info in volumes.iter().filter(is_due) {
        let created = match check_volume(info, (origin, lanes.local.own()), true) {
            Ok(volume) if lanes.peers.is_adopted_here(volume.id) && lanes.local.volumes.state(volume.id).is_none() => {
                create_mirror(lanes, &volume).await
            }
            checked => checked.map(drop),
        };
        if let Err(error) = created {
            tracing::warn!(volume = info.volume, error, "a mirror of a forgotten datacenter can't be made");
        }
    }
}

/// Returns the volumes for which the relay has no report from the source. A volume is included only if both the relay
/// and this node have a mirror of it. These volumes are fetched up to the length of the relay's mirror, because the
/// volumes of a forgotten datacenter survive only in mirrors.
fn held_only(lanes: &Lanes, volumes: &[VolumeInfo]) -> Vec<ForeignVolume> {
    let unreported = volumes.iter().filter(|info| info.unreported && info.held_bytes > 0);
    let known = unreported.filter_map(|info| {
        let volume = VolumeId::from_raw(info.volume).ok()?;
        let header = lanes.local.volumes.state(volume).filter(|state| state.mirror)?.header;
        Some(ForeignVolume {
            id: volume,
            header,
            committed: info.held_bytes,
            closed: Timestamp::ZERO,
            sealed: false,
            mirrored_here: true,
            primary: NodeId(info.primary),
            unreported: false,
            unsettled: false,
            fetched_again: false,
            is_filling: false,
            dropped: false,
            is_coded_across: false,
            held: Some(info.held_bytes),
        })
    });
    known.collect()
}

/// Assigns each unassigned mirror to a node of this datacenter. Afterwards `mirrored_here` is set only for the mirrors
/// that are assigned to this node. Returns the mirrors that could not be assigned. Every node counts the bytes of such
/// a mirror as missing when it computes W_data (closed-before-watermark).
async fn share_mirrors(lanes: &Lanes, volumes: &mut [ForeignVolume]) -> Result<BTreeSet<VolumeId>, String> {
    if lanes.peers.siblings().is_empty() {
        return Ok(BTreeSet::new());
    }
    let without = |volumes: &[ForeignVolume]| -> Vec<VolumeId> {
        let missing = volumes
            .iter()
            .filter(|volume| volume.mirrored_here && lanes.local.control.mirroring().mirror_node(volume.id).is_none());
        missing.map(|volume| volume.id).collect()
    };
    let missing = without(volumes);
    if !missing.is_empty()
        && let Err(error) = lanes.local.control.mirroring().assign_mirrors(&missing).await
    {
        tracing::warn!(%error, "mirrors are not assigned to nodes yet");
    }
    let unassigned = without(volumes).into_iter().collect();
    for volume in volumes.iter_mut().filter(|volume| volume.mirrored_here) {
        volume.mirrored_here = lanes.local.control.mirroring().mirror_node(volume.id) == Some(lanes.local.node());
        volume.fetched_again = volume.mirrored_here && lanes.local.control.mirroring().is_fetched_again(volume.id);
    }
    Ok(unassigned)
}

/// Updates the watermark with this node's progress on a volume. Before that, it parks the ranges that are damaged or
/// that the source has lost. A parked range is recorded as missing, and holds the watermark back. `had` is the length
/// of the mirror before the request.
fn take_mirror_state(lanes: &Lanes, facts: &mut SourceFacts, volume: &ForeignVolume, had: u64) {
    let Some(state) = lanes.local.volumes.state(volume.id) else { return };
    if !state.mirror || state.header.generation != volume.header.generation {
        return;
    }
    // The length of a dropped volume is final, so it can be compared with the current length of the mirror.
    let had = if volume.dropped { state.committed } else { had };
    if volume.is_shorter_than(had) {
        // The bytes that were here when the request was sent had been committed at the source. So the source has lost
        // bytes (seal-keeps-acknowledged).
        facts.watermark.park(volume.id, volume.header.generation, 0..state.committed);
        facts.longer.insert(volume.id, volume.header.generation);
        let has = volume.committed;
        let mut reason = format!("the source has {has} bytes and had {had}: it went back in time");
        if volume.dropped {
            reason.push_str("; it has dropped the volume, and this mirror is kept");
        }
        facts.parked.insert(volume.id, reason);
    }
    facts.set_damaged(volume.id, volume.header.generation, &state.damaged);
    facts.watermark.have(volume.id, volume.header.generation, state.committed);
}

async fn create_mirror(lanes: &Arc<Lanes>, volume: &ForeignVolume) -> Result<(), String> {
    let header = volume.header;
    let (files, wants_stub) = (lanes.files.clone(), lanes.layout.wants_stub(volume.id));
    if volume.is_filling && !wants_stub && lanes.local.volumes.room_bytes() < FILLING_ROOM_BYTES_MIN {
        return Err("the disks of this node have too little room for older data".to_owned());
    }
    if volume.is_coded_across && lanes.local.control.layouts(volume.id).is_none() && lanes.local.rebuild().is_some() {
        return Err("its layout has not arrived yet".to_owned()); // a stub is enough, so do not fetch all bytes
    }
    meridian_env::spawn_blocking(
        move || if wants_stub { files.create_stub(header, true) } else { files.create_mirror(header) },
    )
    .await
    .map_err(|error| error.to_string())?
    .map_err(|error| error.to_string())
}

fn check_volume(
    info: &VolumeInfo,
    (source, own): (DatacenterId, DatacenterId),
    is_relayed: bool,
) -> Result<ForeignVolume, String> {
    let id = fields::volume("volume", info.volume).map_err(|error| error.to_string())?;
    if id.datacenter() != source {
        return Err(format!("volume {id} does not belong to datacenter {source}"));
    }
    let own = u32::from(own.get());
    Ok(ForeignVolume {
        id,
        header: VolumeHeader {
            volume: id,
            generation: FileGeneration(info.generation),
            epoch: Epoch(info.epoch),
            code: fields::code("code", &info.code).map_err(|error| error.to_string())?,
        },
        committed: info.committed_bytes,
        closed: Timestamp::from_raw(info.closed),
        sealed: info.sealed,
        mirrored_here: !info.dropped && (info.stored_in.contains(&own) || info.filling_in.contains(&own)),
        primary: NodeId(info.primary),
        unreported: info.unreported,
        unsettled: info.unsettled,
        fetched_again: false,
        is_filling: info.filling_in.contains(&own),
        dropped: info.dropped,
        is_coded_across: info.coded_in.contains(&own),
        held: is_relayed.then_some(info.held_bytes),
    })
}

/// `is_unassigned` is true if this datacenter has to mirror the volume, and no node is assigned to it yet.
fn volume_report(volume: &ForeignVolume, is_unassigned: bool) -> VolumeReport {
    VolumeReport {
        volume: volume.id,
        generation: volume.header.generation,
        committed: volume.committed,
        closed: volume.closed,
        sealed: volume.sealed,
        mirrored_here: ((volume.mirrored_here && !volume.fetched_again) || is_unassigned) && !volume.is_filling,
    }
}

fn start_fetch(lanes: &Arc<Lanes>, source: &Arc<Source>, targets: &Targets, workers: &Workers, volume: &ForeignVolume) {
    let have = lanes.local.volumes.state(volume.id).map_or(0, |state| state.committed);
    // A relay can serve only the bytes of its own mirror. That mirror may exceed the length that the source last
    // reported.
    let committed = match volume.held {
        Some(held) if volume.sealed => held.min(volume.committed),
        Some(held) => held,
        None => volume.committed,
    };
    let reached = Reached { committed, sealed: volume.sealed && committed == volume.committed };
    if targets.start(volume.id, have, reached) {
        let fetch = MirrorFetch {
            lanes: Arc::clone(lanes),
            source: Arc::clone(source),
            targets: targets.clone(),
            volume: volume.id,
            generation: volume.header.generation,
            primary: source.facts.lock().primaries.get(&volume.id).copied().unwrap_or(volume.primary),
            failed_attempts: AtomicUsize::new(0),
            is_filling: volume.is_filling,
        };
        workers.task("fetch of a mirror", fetch.run(have));
    }
}
