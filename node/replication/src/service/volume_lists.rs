//! Lists volumes in long polls: those of this datacenter for other datacenters, those of this node for its siblings,
//! and those of an unreachable datacenter as its relay.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_control::{RegistryCursor, VolumeRecord, VolumeRegistry, VolumeState};
use meridian_types::{DatacenterId, Timestamp, VolumeId};
use meridian_wire::replication::{
    DeletesToken, KnownLists, NodeChanges, NodeVolumesReply, ToldLag, VolumeInfo, VolumesReply, VolumesRequest,
};
use meridian_wire::{Peer, fields};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use super::long_poll::LongPoll;
use super::own_files::{OwnFiles, list_files};
use crate::local::Local;
use crate::peers::numbered_list::{NumberedList, encoded};
use crate::peers::report_messages::{changes_message, file_message, version_of};
use crate::peers::{Peers, Source};
use crate::progress::{Lags, Progress, VolumeChanges};

/// How long a volume list waits for further changes before it is sent. This does not delay the bytes of the volumes,
/// because mirrors fetch them with separate long polls.
const LIST_LINGER: Duration = Duration::from_millis(20);
/// The same for the changes of all nodes, which are many more.
const RELAY_LINGER: Duration = Duration::from_millis(50);

/// Responds to requests for lists of volumes.
pub(super) struct VolumeLists {
    local: Arc<Local>,
    peers: Arc<Peers>,
    changes: Arc<VolumeChanges>,
    lags: Arc<Lags>,
    own_files: Mutex<OwnFiles>,
    own_volumes: Mutex<OwnVolumes>,
    /// By origin, the relayed volumes that are not open.
    relayed: Mutex<BTreeMap<DatacenterId, NumberedList>>,
}

/// This datacenter's volumes, as of a state of the registry.
#[derive(Default)]
struct OwnVolumes {
    registry: RegistryCursor,
    /// These rows come from the registry alone, so that a caller can change to another node without a new copy.
    sealed: NumberedList,
    open: BTreeSet<VolumeId>,
}

impl OwnVolumes {
    fn follow(&mut self, registry: &VolumeRegistry) {
        let changed = registry.changed(&mut self.registry).unwrap_or_else(|| {
            let listed = self.sealed.rows().keys().filter_map(|volume| VolumeId::from_raw(*volume).ok());
            let known = registry.volumes().iter().map(|record| &record.id).chain(registry.dropped_ranges().keys());
            known.chain(&self.open).copied().chain(listed).collect()
        });
        for volume in changed {
            let record = registry.volume(volume);
            let range = registry.dropped_ranges().get(&volume).map(|last| VolumeInfo {
                volume: volume.get(),
                dropped_through: last.get(),
                sealed: true,
                dropped: true,
                ..VolumeInfo::default()
            });
            let sealed = record.filter(|it| it.sealed_length.is_some()).map(|it| registered(registry, it));
            match record.is_some() && sealed.is_none() {
                true => self.open.insert(volume),
                false => self.open.remove(&volume),
            };
            self.sealed.set(volume.get(), sealed.or(range).as_ref().map(encoded));
        }
    }
}

/// What the registry says of a volume.
fn registered(registry: &VolumeRegistry, record: &VolumeRecord) -> VolumeInfo {
    let number = |id: &DatacenterId| u32::from(id.get());
    let layouts = registry.layouts().get(&record.id).into_iter().flat_map(|layouts| layouts.coded());
    VolumeInfo {
        volume: record.id.get(),
        generation: record.generation.0,
        epoch: record.epoch.0,
        code: record.code.encode(),
        // A sealed volume has this length, even if a file is shorter (committed-bytes-only, closed-before-watermark).
        committed_bytes: record.sealed_length.unwrap_or(0),
        // `closed` promises that all later needles get greater timestamps. Every needle is stamped after its volume was
        // created. So the creation time is a valid value, even while the volume has no file yet.
        closed: record.created.raw(),
        sealed: record.sealed_length.is_some(),
        primary: record.primary.0,
        dropped: record.state == VolumeState::Dropped,
        stored_in: record.mirrors.iter().chain([&record.id.datacenter()]).map(number).collect(),
        filling_in: record.filling.iter().map(number).collect(),
        coded_in: layouts.flat_map(|(placed, _)| &placed.layout.datacenters).map(number).collect(),
        ..VolumeInfo::default()
    }
}

impl VolumeLists {
    pub fn new(local: &Arc<Local>, peers: &Arc<Peers>, progress: &Progress) -> Self {
        Self {
            local: Arc::clone(local),
            peers: Arc::clone(peers),
            changes: Arc::clone(&progress.changes),
            lags: Arc::clone(&progress.lags),
            own_files: Mutex::new(OwnFiles::new(local.config.boot_counter)),
            own_volumes: Mutex::default(),
            relayed: Mutex::default(),
        }
    }

    pub async fn of_datacenter(&self, peer: Peer, request: VolumesRequest) -> Result<VolumesReply, Status> {
        self.lags.receive_lag(peer.datacenter, request.durable_through);
        if request.origin > 0 && request.origin != u32::from(self.local.own().get()) {
            let origin = fields::datacenter("origin", request.origin)?;
            let origin = self
                .peers
                .source_or_adopted(origin)
                .ok_or_else(|| Status::failed_precondition(format!("datacenter {origin} is not a peer of this one")))?;
            return self.relayed_volumes(&origin, &request).await;
        }
        if let Some(reason) = self.local.unknown_volumes() {
            return Err(Status::unavailable(reason));
        }
        let version = self.await_version(self.changes.of_datacenter(), request.known_version, &request).await?;
        // The lock comes first, so that the list never goes back to an older registry.
        let (mut own, registry) = (self.own_volumes.lock(), self.local.control.registry());
        own.follow(&registry);
        let (sealed, registry_closed) = (Some(own.sealed.page(request.sealed.unwrap_or_default())), registry.closed());
        let open = |record| {
            let (info, (state, unreported)) = (registered(&registry, record), own_volume(self, record));
            VolumeInfo {
                committed_bytes: state.map_or(0, |state| state.committed),
                closed: state.map_or(0, |state| state.closed.raw()).max(info.closed),
                unreported,
                // A file that is missing, as on a failed disk, does not show that the volume has lost bytes.
                unsettled: state.is_none_or(|state| state.unsettled),
                ..info
            }
        };
        let volumes = own.open.iter().filter_map(|volume| registry.volume(*volume)).map(open).collect();
        let is_newer = self.local.control.map_version(self.local.own()) > request.map_known;
        let map = if is_newer { self.local.control.map() } else { None };
        let cluster_map = map.map(|map| map.encode().into()).unwrap_or_default();
        let registry_closed = registry_closed.raw();
        let tokens = self.peers.siblings().iter().map(|sibling| (sibling.node, sibling.known_deletes()));
        let tokens = tokens.chain([(self.local.node(), self.changes.deletes_token())]);
        let deletes_tokens = tokens.map(|(node, token)| DeletesToken { node: node.0, token }).collect();
        Ok(VolumesReply { version, registry_closed, volumes, sealed, cluster_map, deletes_tokens })
    }

    pub async fn of_node(&self, request: VolumesRequest) -> Result<NodeVolumesReply, Status> {
        if let Some(fence) = request.fence {
            self.peers.transfers().fence(fence).await;
        }
        let relays = request.known_lists.as_ref().is_some_and(|known| known.relays);
        let watched = if relays { self.changes.of_all_nodes() } else { self.changes.of_node() };
        let version = self.await_version(watched, request.known_version, &request).await?;
        let report = self.lags.recent_lags().into_iter();
        let lags = report.map(|(id, durable_through)| ToldLag { datacenter: u32::from(id.get()), durable_through });
        let mut reply = NodeVolumesReply { version, lags: lags.collect(), ..NodeVolumesReply::default() };
        if let Some(known) = &request.known_lists {
            reply.changes = self.changes_after(known, &reply.lags);
        } else if let Some(fence) = request.fence {
            let mut listed = list_files(&self.local.volumes, 0);
            listed.files.retain(|volume, _| [0, volume.get()].contains(&fence.volume));
            reply.volumes = listed.files.iter().map(|(volume, file)| file_message(*volume, 0, file)).collect();
        }
        let site_time = crate::peers::site_time_message(&self.local.clock);
        Ok(NodeVolumesReply { wall: self.local.clock.shown().raw(), site_time, ..reply })
    }

    /// The changes of this node, and those of its siblings if they are requested.
    fn changes_after(&self, known: &KnownLists, lags: &[ToldLag]) -> Vec<NodeChanges> {
        let (own, now_ms) = (self.local.node(), self.local.monotonic_ms());
        let versions: BTreeMap<_, _> = known.versions.iter().map(version_of).collect();
        let changes = {
            let mut files = self.own_files.lock();
            let list = files.current(&self.local.volumes, &self.changes, !lags.is_empty());
            list.changes_after(versions.get(&own).copied().unwrap_or_default())
        };
        let own = changes.map(|changes| changes_message(own, &changes, lags.to_vec()));
        let others = versions.into_iter().filter(|_| known.relays);
        let others =
            others.filter_map(|(node, version)| self.peers.siblings().get(node)?.changes_after(version, now_ms));
        own.into_iter().chain(others).collect()
    }

    /// Waits until the version differs from `known`, and returns it. The caller reads the volumes afterwards, so a
    /// change in between may be reported twice, but is never missed.
    async fn await_version(
        &self,
        mut version: watch::Receiver<u64>,
        known: u64,
        request: &VolumesRequest,
    ) -> Result<u64, Status> {
        let poll = LongPoll::new(&self.local, request.wait_ms);
        let relays = request.known_lists.as_ref().is_some_and(|known| known.relays);
        while *version.borrow_and_update() == known && poll.changed(&mut version).await? {
            poll.linger_until(Instant::now() + if relays { RELAY_LINGER } else { LIST_LINGER }).await;
        }
        Ok(*version.borrow())
    }

    /// Returns the known volumes of `origin` to a caller that can't reach `origin`. Like the listing of this
    /// datacenter's own volumes, this call is a long poll that waits for a change.
    async fn relayed_volumes(&self, origin: &Source, request: &VolumesRequest) -> Result<VolumesReply, Status> {
        // Relayed versions begin at 1, because a caller that knows none sends 0.
        let known = request.known_version.wrapping_sub(1);
        let version = self.await_version(origin.moved(), known, request).await? + 1;
        let (registry_closed, mut volumes) = match self.peers.adopted().contains(origin.id()) {
            true => (0, BTreeMap::new()), // a forgotten origin: list only the local mirrors
            false => origin.known_volumes.lock().list(),
        };
        // Also list the local mirrors that the origin has not listed since this node started. If the origin is lost, it
        // will never list them.
        for (volume, node) in self.peers.mirrors_held(origin.id()) {
            let unreported = || {
                let (code, generation, epoch) = self.peers.header_at(node, volume).unwrap_or_default();
                let volume = volume.get();
                VolumeInfo { volume, code, generation, epoch, unreported: true, ..VolumeInfo::default() }
            };
            volumes.entry(volume.get()).or_insert_with(unreported);
        }
        let mut listed: Vec<VolumeInfo> = volumes.into_values().collect();
        for info in &mut listed {
            let holder = VolumeId::from_raw(info.volume).ok().and_then(|volume| self.peers.mirror_here(volume));
            (info.primary, info.held_bytes) = holder.map_or((0, 0), |(node, length)| (node.0, length));
            (info.coded_in, info.filling_in) = Default::default();
        }
        let (volumes, others): (Vec<_>, Vec<_>) = listed.into_iter().partition(|info| !info.sealed && !info.unreported);
        let mut lists = self.relayed.lock();
        let list = lists.entry(origin.id()).or_default();
        list.set_all(others.iter().map(|info| (info.volume, encoded(info))).collect());
        Ok(VolumesReply {
            version,
            registry_closed,
            volumes,
            sealed: Some(list.page(request.sealed.unwrap_or_default())),
            cluster_map: bytes::Bytes::new(),
            deletes_tokens: Vec::new(),
        })
    }
}

/// The state of a volume at its primary, as reported to peers.
#[derive(Clone, Copy)]
struct NodeVolumeState {
    committed: u64,
    closed: Timestamp,
    unsettled: bool,
}

/// Returns the state of one of this datacenter's volumes, as its primary reported it. The returned boolean is true if
/// the primary has not reported yet.
fn own_volume(lists: &VolumeLists, record: &VolumeRecord) -> (Option<NodeVolumeState>, bool) {
    if record.primary == lists.local.node() {
        let state = lists.local.volumes.state(record.id).filter(|state| !state.mirror);
        let report =
            state.map(|it| NodeVolumeState { committed: it.committed, closed: it.closed, unsettled: it.unsettled });
        return (report, false);
    }
    let Some(sibling) = lists.peers.siblings().get(record.primary) else { return (None, true) };
    let state = sibling.volume(record.id).filter(|state| !state.mirror);
    // The calling datacenter uses the reported length to check whether this datacenter has lost bytes. `unsettled`
    // means that the reported length may be too low, and makes the caller skip that check. But the caller also skips
    // the check if the response does not come from the primary of the volume. This node is not the primary, so the flag
    // is not needed here.
    let report = state.map(|it| NodeVolumeState { committed: it.committed, closed: it.closed, unsettled: false });
    (report, !sibling.is_known())
}
