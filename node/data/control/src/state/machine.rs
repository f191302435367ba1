//! The state machine of the control group, which is the raft group that stores a datacenter's topology and volume
//! registry. This module defines how each committed command changes the group's rows.
//!
//! The machine does not issue timestamps or touch files. The proposer chooses where a volume is placed, and the machine
//! only validates that choice.
//!
//! Invariants:
//! - The machine is deterministic, and a refused command writes nothing.
//! - Counters, the epochs of volumes, and watermarks only move forward. An epoch increases when its volume is sealed
//!   (closed for appends). A watermark is the time up to which the writes of another datacenter have arrived here.
//! - A volume goes through the states `Creating → Open → Sealing → Sealed → Dropped`. From `Creating` it may also go
//!   directly to `Sealing` or `Sealed`. It never returns to an earlier state.

use std::collections::BTreeSet;

use bytes::Bytes;
use meridian_index::kv::Overlay;
use meridian_index::{Machine, MachineError};
use meridian_types::{
    DatacenterId, Epoch, FeatureLevel, FileGeneration, NeedleKey, NodeId, ReplicaCode, Timestamp, VolumeId,
};
use meridian_volume::VOLUME_HEADER_SIZE;

use super::command::{Command, KEYS_IN_LEASE_MAX, MIRRORS_IN_COMMAND_MAX, Refusal, Response};
use super::mirrors::{move_mirrors, set_mirrors};
use super::records::{
    ControlState, FEATURE_LEVEL_KEY, MirrorRecord, NodeProgress, NodeRecord, PeerRecord, Row, RowError, STATE_KEY,
    VolumeRecord, VolumeState, lost_node_key, mirror_key, node_key, peer_key, progress_key, volume_key,
};
use super::renewal::{RenewalFailure, renew};
use super::watermarks::take_report;
use super::{cluster_map, dropped_volumes, expiring_volumes, layout_rows, rebuild, repair_rows};

/// Applies the commands of one datacenter's control group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ControlMachine {
    pub datacenter: DatacenterId,
    /// The feature level of this node. The machine can't decode the commands of a higher level.
    pub understood: FeatureLevel,
}

const EPOCH_FIRST: Epoch = Epoch(1);
const GENERATION_FIRST: FileGeneration = FileGeneration(1);

/// Why a command failed: it was refused, or the rows are damaged.
pub(crate) enum Failure {
    Refused(Refusal),
    Row(RowError),
}

impl From<RowError> for Failure {
    fn from(error: RowError) -> Self {
        Failure::Row(error)
    }
}

impl From<RenewalFailure> for Failure {
    fn from(failure: RenewalFailure) -> Self {
        match failure {
            RenewalFailure::Refused(refusal) => Failure::Refused(refusal),
            RenewalFailure::Row(error) => Failure::Row(error),
        }
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Failure::Refused(refusal)
    }
}

impl Machine for ControlMachine {
    fn apply(&self, view: &mut Overlay<'_>, command: &[u8]) -> Result<Bytes, MachineError> {
        let command = Command::decode(command, self.understood).map_err(MachineError::Command)?;
        match self.change(view, command) {
            Ok(response) => Ok(response.encode()),
            Err(Failure::Refused(refusal)) => Ok(Response::Refused(refusal).encode()),
            Err(Failure::Row(RowError::Kv(error))) => Err(MachineError::Kv(error)),
            Err(Failure::Row(error)) => Err(MachineError::Invariant(error.to_string())),
        }
    }
}

impl ControlMachine {
    /// The machine of this release.
    pub const fn new(datacenter: DatacenterId) -> Self {
        Self { datacenter, understood: FeatureLevel::NEWEST }
    }

    /// Applies one command. All checks come before the first write, so a refused command changes nothing.
    fn change(&self, view: &mut Overlay<'_>, command: Command) -> Result<Response, Failure> {
        let mut state = read_state(view)?;
        match command {
            Command::RegisterNode { node, info, gossip, boot_counter, session } => {
                let mut draining = false;
                if Row::read(view, &lost_node_key(node))?.is_some() {
                    return Err(Refusal::NodeRemoved.into());
                }
                if let Some(Row::Node(known)) = Row::read(view, &node_key(node))? {
                    draining = known.draining;
                    if known.session == session && known.boot_counter == boot_counter {
                        return Ok(Response::NodeRegistered { boot_counter: state.boot_counter });
                    }
                    // rollback-detected: a node raises its boot counter at every start. If a new registration
                    // (`session`) has the same or a lower counter, the node's disk was copied or restored.
                    if boot_counter <= known.boot_counter {
                        return Err(Refusal::BootCounterWentBack { registered: known.boot_counter }.into());
                    }
                }
                if cluster_map::join(view, self.datacenter, node, &info, gossip)? {
                    state.registry_version += 1;
                }
                state.boot_counter += 1;
                put(view, Row::Node(NodeRecord { id: node, info, boot_counter, session, draining }));
                put(view, Row::State(state));
                Ok(Response::NodeRegistered { boot_counter: state.boot_counter })
            }
            Command::RegisterPeer(peer) => register_peer(view, peer),
            Command::LeaseKeys { node, count } => {
                if Row::read(view, &node_key(node))?.is_none() {
                    return Err(Refusal::NoSuchNode(node).into());
                }
                if count == 0 || count > KEYS_IN_LEASE_MAX {
                    return Err(Refusal::LeaseSize.into());
                }
                let first = state.next_key;
                state.next_key = first.checked_add(count).ok_or(Refusal::IdsExhausted)?;
                put(view, Row::State(state));
                Ok(Response::Keys { first: NeedleKey(first), count })
            }
            Command::CreateVolume { .. } => self.create_volume(view, state, command),
            Command::DropExpired { volumes, at } => expiring_volumes::drop_expired(view, state, volumes, at),
            Command::OpenVolume { volume } => {
                let mut record = read_volume(view, volume)?;
                match record.state {
                    VolumeState::Open => return Ok(Response::Volume(record)),
                    VolumeState::Creating => record.state = VolumeState::Open,
                    other => return Err(Refusal::WrongState(other).into()),
                }
                Ok(put_volume(view, state, record))
            }
            Command::BeginSeal { volume, epoch } => {
                let mut record = read_volume(view, volume)?;
                match record.state {
                    VolumeState::Creating | VolumeState::Open if record.epoch == epoch => {}
                    VolumeState::Sealing | VolumeState::Sealed if record.epoch == Epoch(epoch.0 + 1) => {
                        return Ok(Response::Volume(record));
                    }
                    _ => return Err(Refusal::StaleEpoch { current: record.epoch }.into()),
                }
                record.epoch = Epoch(epoch.0 + 1); // seal-keeps-acknowledged: fences the old primary
                record.state = VolumeState::Sealing;
                Ok(put_volume(view, state, record))
            }
            Command::FinishSeal { volume, epoch, length } => {
                let mut record = read_volume(view, volume)?;
                if record.epoch != epoch {
                    return Err(Refusal::StaleEpoch { current: record.epoch }.into());
                }
                match record.state {
                    VolumeState::Sealed if record.sealed_length == Some(length) => return Ok(Response::Volume(record)),
                    VolumeState::Sealing => {}
                    other => return Err(Refusal::WrongState(other).into()),
                }
                record.state = VolumeState::Sealed;
                record.sealed_length = Some(length);
                Ok(put_volume(view, state, record))
            }
            Command::AbandonVolume { volume } => {
                let mut record = read_volume(view, volume)?;
                match record.state {
                    VolumeState::Creating => {}
                    VolumeState::Sealed if record.sealed_length == Some(VOLUME_HEADER_SIZE) => {
                        return Ok(Response::Volume(record));
                    }
                    other => return Err(Refusal::WrongState(other).into()),
                }
                // seal-keeps-acknowledged: raise the epoch even though the volume never accepted an append.
                record.epoch = Epoch(record.epoch.0 + 1);
                record.state = VolumeState::Sealed;
                record.sealed_length = Some(VOLUME_HEADER_SIZE);
                Ok(put_volume(view, state, record))
            }
            Command::CloseRegistry { at } => {
                close_registry(view, &mut state, at);
                Ok(Response::Closed(state.registry_closed))
            }
            Command::Report { node, partitions, reports, close } => {
                if reports.iter().any(|report| report.source == self.datacenter) {
                    return Err(Refusal::OwnWatermark.into());
                }
                for report in reports {
                    take_report(view, node, partitions, report)?;
                }
                if let Some(at) = close {
                    close_registry(view, &mut state, at);
                }
                Ok(Response::Reported)
            }
            Command::AssignMirrors { volumes, node } => self.assign_mirrors(view, state, volumes, node),
            Command::MoveMirrors { volumes, from, to } => {
                if volumes.len() > MIRRORS_IN_COMMAND_MAX {
                    return Err(Refusal::TooManyMirrors.into());
                }
                if Row::read(view, &node_key(to))?.is_none() {
                    return Err(Refusal::NoSuchNode(to).into());
                }
                move_mirrors(view, state, volumes, from, to)
            }
            Command::DrainNode { node, draining } => {
                let Some(Row::Node(mut record)) = Row::read(view, &node_key(node))? else {
                    return Err(Refusal::NoSuchNode(node).into());
                };
                record.draining = draining;
                put(view, Row::Node(record.clone()));
                Ok(Response::Node(record))
            }
            Command::Renew { node, incarnation } => Ok(renew(view, state, node, incarnation)?),
            Command::RaiseFeatureLevel { to } => {
                let known = read_level(view)?;
                put(view, Row::FeatureLevel(known.max(to)));
                Ok(Response::FeatureLevelRaised)
            }
            Command::BeginCopy(copy) => repair_rows::begin_copy(view, state, copy),
            Command::FinishCopy { volume, to } => repair_rows::finish_copy(view, state, volume, to),
            Command::CancelCopy { volume, to } => repair_rows::cancel_copy(view, state, volume, to),
            Command::DropFiles { node, volumes } => repair_rows::drop_files(view, state, node, volumes),
            Command::FilesDropped { node, volumes } => repair_rows::files_dropped(view, state, node, volumes),
            Command::CompleteMirrors { node, volumes } => repair_rows::complete_mirrors(view, state, node, volumes),
            Command::LoseNode { node } => repair_rows::lose_node(view, state, self.datacenter, node),
            Command::ReportEmpty { node, volumes } => dropped_volumes::report_empty(view, state, node, volumes),
            Command::DropMirrors { node, volumes } => {
                dropped_volumes::drop_mirrors(view, state, self.datacenter, node, volumes)
            }
            Command::MergeDropped { volumes } => dropped_volumes::merge_dropped(view, state, volumes),
            Command::SetMirrors { volumes } => set_mirrors(view, state, self.datacenter, volumes),
            Command::RaiseCodes(volumes) => repair_rows::raise_codes(view, state, volumes),
            Command::SetRepair(settings) => {
                put(view, Row::Repair(settings));
                Ok(Response::RepairCommitted)
            }
            Command::LearnMap(map) => cluster_map::learn(view, state, self.datacenter, map),
            Command::AddNode(addresses) => cluster_map::add_node(view, state, self.datacenter, addresses),
            Command::SetNodeState { node, state: to } => {
                cluster_map::set_node_state(view, state, self.datacenter, node, to)
            }
            Command::SetGroups { version, groups } => {
                cluster_map::set_groups(view, state, self.datacenter, version, groups)
            }
            Command::BootstrapAgain { incarnation, began } => rebuild::bootstrap_again(view, state, incarnation, began),
            Command::AdoptVolumes { volumes } => rebuild::adopt(view, state, self.datacenter, volumes),
            Command::AdvanceRebuild { incarnation, to } => rebuild::advance(view, state, (incarnation, to)),
            Command::ShortenVolume { volume, length } => rebuild::shorten(view, state, volume, length),
            Command::ExtendVolume { volume, node, length } => repair_rows::extend(view, state, volume, node, length),
            Command::Layouts(changes) => layout_rows::change_layouts(view, state, self.datacenter, changes),
            Command::ReportDisks(disks) => {
                put(view, Row::Disks(disks));
                Ok(repair_rows::committed(view, state))
            }
            Command::SetHealth(record) => {
                let stored = match Row::read(view, super::records::HEALTH_KEY)? {
                    Some(Row::Health(stored)) => stored.revision,
                    _ => 0,
                };
                if stored.checked_add(1) == Some(record.revision) {
                    put(view, Row::Health(record));
                }
                Ok(repair_rows::committed(view, state))
            }
            Command::EndRecovery { incarnation, shared_volumes } => {
                super::group_restart::end_recovery(view, state, incarnation, shared_volumes)
            }
            Command::Compact { at } => layout_rows::compact(view, state, at),
        }
    }

    fn assign_mirrors(
        &self,
        view: &mut Overlay<'_>,
        mut state: ControlState,
        volumes: Vec<VolumeId>,
        node: NodeId,
    ) -> Result<Response, Failure> {
        if volumes.len() > MIRRORS_IN_COMMAND_MAX {
            return Err(Refusal::TooManyMirrors.into());
        }
        if Row::read(view, &node_key(node))?.is_none() {
            return Err(Refusal::NoSuchNode(node).into());
        }
        if volumes.iter().any(|volume| volume.datacenter() == self.datacenter) {
            return Err(Refusal::OwnWatermark.into());
        }
        for volume in volumes {
            if Row::read(view, &mirror_key(volume))?.is_some() {
                continue;
            }
            put(view, Row::Mirror(MirrorRecord { volume, node }));
            // closed-before-watermark: the data watermark (W_data) of the volume's datacenter now depends on how far
            // `node` has fetched its mirrors. That progress starts at zero.
            let source = volume.datacenter();
            if Row::read(view, &progress_key(source, node))?.is_none() {
                put(
                    view,
                    Row::Progress(NodeProgress {
                        source,
                        node,
                        data: Timestamp::ZERO,
                        parked: 0,
                        held: None,
                        moves: 0,
                    }),
                );
            }
        }
        state.registry_version += 1;
        put(view, Row::State(state));
        Ok(Response::MirrorsAssigned)
    }

    fn create_volume(
        &self,
        view: &mut Overlay<'_>,
        mut state: ControlState,
        command: Command,
    ) -> Result<Response, Failure> {
        let Command::CreateVolume { code, primary, secondaries, mirrors, created, ttl_ms, is_default } = command else {
            unreachable!("matched by the caller")
        };
        if let Some(ttl_ms) = ttl_ms {
            expiring_volumes::check_ttl(view, ttl_ms, created)?;
        }
        // closed-before-watermark: other datacenters assume that the registry already lists every volume that was
        // created up to `registry_closed`. So a new volume must have a later timestamp.
        if created <= state.registry_closed {
            return Err(Refusal::Restamp { above: state.registry_closed }.into());
        }
        if rebuild::awaits_volumes(view)? {
            return Err(Refusal::Rebuilding.into());
        }
        for node in secondaries.iter().chain([&primary]) {
            if Row::read(view, &node_key(*node))?.is_none() {
                return Err(Refusal::NoSuchNode(*node).into());
            }
        }
        let replicas: BTreeSet<NodeId> = secondaries.iter().copied().chain([primary]).collect();
        let others: BTreeSet<DatacenterId> =
            mirrors.iter().copied().filter(|mirror| *mirror != self.datacenter).collect();
        let local = 1 + usize::from(code.other_racks()) + usize::from(code.same_rack());
        let is_exact = |found: usize, named: usize, wanted: usize| found == wanted && named == wanted;
        // There may be too few datacenters for the code. A class may have got one since the code was derived from it.
        let is_excessive = mirrors.len() > code.other_datacenters().into() && code.class().is_none();
        if !is_exact(replicas.len(), secondaries.len() + 1, local) || others.len() != mirrors.len() || is_excessive {
            return Err(Refusal::WrongCopies.into());
        }
        // ids-issued-once: the id is counter × 256 + datacenter, and the counter never decreases.
        let id = VolumeId::new(state.next_volume, self.datacenter).map_err(|_| Refusal::IdsExhausted)?;
        state.next_volume += 1;
        let record = VolumeRecord {
            id,
            code,
            state: VolumeState::Creating,
            epoch: EPOCH_FIRST,
            generation: GENERATION_FIRST,
            primary,
            secondaries,
            mirrors,
            sealed_length: None,
            created,
            filling: Vec::new(),
            is_default,
            least_code: (read_level(view)? > FeatureLevel::FIRST).then_some(ReplicaCode::NONE),
        };
        if let Some(ttl_ms) = ttl_ms {
            put(view, expiring_volumes::expiry_row(&record, ttl_ms));
        }
        Ok(put_volume(view, state, record))
    }
}

fn register_peer(view: &mut Overlay<'_>, peer: PeerRecord) -> Result<Response, Failure> {
    if let Some(Row::Peer(known)) = Row::read(view, &peer_key(peer.datacenter, peer.node))?
        && known.went_back(&peer)
    {
        return Err(Refusal::PeerWentBack { registered: known.boot_counter }.into());
    }
    put(view, Row::Peer(peer.clone()));
    Ok(Response::PeerRegistered(peer))
}

fn close_registry(view: &mut Overlay<'_>, state: &mut ControlState, at: Timestamp) {
    if at > state.registry_closed {
        state.registry_closed = at;
        state.registry_version += 1;
        put(view, Row::State(*state));
    }
}

fn read_state(view: &Overlay<'_>) -> Result<ControlState, RowError> {
    match Row::read(view, STATE_KEY)? {
        Some(Row::State(state)) => Ok(state),
        _ => Ok(ControlState::default()),
    }
}

fn read_level(view: &Overlay<'_>) -> Result<FeatureLevel, RowError> {
    match Row::read(view, FEATURE_LEVEL_KEY)? {
        Some(Row::FeatureLevel(level)) => Ok(level),
        _ => Ok(FeatureLevel::default()),
    }
}

pub(crate) fn read_volume(view: &Overlay<'_>, volume: VolumeId) -> Result<VolumeRecord, Failure> {
    match Row::read(view, &volume_key(volume))? {
        Some(Row::Volume(record)) => Ok(record),
        _ => Err(Refusal::NoSuchVolume.into()),
    }
}

pub(crate) fn put(view: &mut Overlay<'_>, row: Row) {
    view.put(row.key(), row.encode());
}

/// Writes the state with an incremented `registry_version`, which notifies the watchers of the registry.
pub(crate) fn put_state(view: &mut Overlay<'_>, mut state: ControlState) {
    state.registry_version += 1;
    put(view, Row::State(state));
}

fn put_volume(view: &mut Overlay<'_>, state: ControlState, record: VolumeRecord) -> Response {
    put_state(view, state);
    put(view, Row::Volume(record.clone()));
    Response::Volume(record)
}

#[cfg(test)]
mod tests;
