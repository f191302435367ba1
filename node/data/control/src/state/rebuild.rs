//! A datacenter that has lost all of its disks is "bootstrapped again": it restarts empty, and recovers its data from
//! the other datacenters. Its control group (the raft group that stores the volume registry) then records which ids
//! must not be issued, and which volumes of this datacenter have mirrors in other datacenters.
//!
//! The incarnation is a counter that increases whenever the datacenter starts new replication logs, as it does after
//! losing its disks. After the loss, no local state shows which volume ids and needle keys (the ids of stored blobs)
//! were issued. So new needle keys begin above the highest key that could have been issued in an earlier incarnation.
//! No volume is created until all other datacenters have reported which volumes of this datacenter they mirror.
//!
//! Invariants: nothing is issued twice (ids-issued-once); the `RebuildStage` only moves forward; a volume that is
//! adopted (registered again after the loss) is sealed (closed for appends) at the length of its longest mirror
//! (`one-adopter`).

use meridian_index::kv::{KvRead, Overlay};
use meridian_types::{DatacenterId, Incarnation, NodeId, Timestamp, VolumeId};
use serde::{Deserialize, Serialize};

use super::command::{Command, MIRRORS_IN_COMMAND_MAX, Refusal, Response};
use super::error::ControlError;
use super::machine::{Failure, put, put_state};
use super::records::{ControlState, REBUILD_KEY, Row, VolumeRecord, VolumeState, node_key, volume_key};
use super::renewal::{KEYS_SKIPPED, VOLUMES_SKIPPED};

/// The progress of a datacenter that was bootstrapped again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RebuildStage {
    /// The volumes that other datacenters mirror are not registered yet. No new volume may be created in this stage.
    Volumes,
    /// Metadata and the bytes of volumes are being copied from other datacenters.
    Copying,
    /// All data that the other datacenters had is restored.
    Complete,
}

/// Records that all disks of this datacenter were lost, and the progress of the rebuild.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebuildRecord {
    /// The first incarnation of the datacenter's logs since the loss.
    pub incarnation: Incarnation,
    /// When the datacenter was bootstrapped again, according to the clock of the node that proposed `BootstrapAgain`.
    pub began: Timestamp,
    pub stage: RebuildStage,
}

/// Why a starting datacenter must skip a range of ids. Each variant holds the new incarnation of its logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// The disk of its only node was restored from an older copy.
    WentBack(Incarnation),
    /// All of its disks were lost, and it is bootstrapped again.
    BootstrappedAgain(Incarnation),
}

impl Renewal {
    pub fn incarnation(self) -> Incarnation {
        match self {
            Self::WentBack(incarnation) | Self::BootstrappedAgain(incarnation) => incarnation,
        }
    }

    pub(crate) fn command(self, node: NodeId, now: Timestamp) -> Command {
        match self {
            Self::WentBack(incarnation) => Command::Renew { node, incarnation },
            Self::BootstrappedAgain(incarnation) => Command::BootstrapAgain { incarnation, began: now },
        }
    }
}

/// Records that the datacenter was bootstrapped again, and skips the ids of earlier incarnations. Every node sends this
/// command, but it takes effect once per incarnation. If the nodes send different incarnations, the greatest
/// incarnation is used.
pub(crate) fn bootstrap_again(
    view: &mut Overlay<'_>,
    mut state: ControlState,
    incarnation: Incarnation,
    began: Timestamp,
) -> Result<Response, Failure> {
    if incarnation <= state.renewed {
        return Ok(Response::Renewed);
    }
    // Each earlier incarnation skipped one range of ids, and then issued fewer ids than a range holds. Start above all
    // of these ids.
    let skipped = incarnation.0.checked_add(1).ok_or(Refusal::IdsExhausted)?;
    let volume = VOLUMES_SKIPPED.checked_mul(skipped).filter(|next| *next <= VolumeId::COUNTER_MAX);
    let key = KEYS_SKIPPED.checked_mul(u64::from(skipped));
    let (Some(volume), Some(key)) = (volume, key) else { return Err(Refusal::IdsExhausted.into()) };
    state.renewed = incarnation;
    (state.next_volume, state.next_key) = (state.next_volume.max(volume), state.next_key.max(key));
    let record = match Row::read(view, REBUILD_KEY)? {
        Some(Row::Rebuild(known)) if known.stage != RebuildStage::Complete => RebuildRecord { incarnation, ..known },
        _ => RebuildRecord { incarnation, began, stage: RebuildStage::Volumes },
    };
    put(view, Row::Rebuild(record));
    put_state(view, state);
    Ok(Response::Renewed)
}

/// Registers volumes that were known before the disks were lost. A volume that is already registered is not changed.
pub(crate) fn adopt(
    view: &mut Overlay<'_>,
    mut state: ControlState,
    own: DatacenterId,
    volumes: Vec<VolumeRecord>,
) -> Result<Response, Failure> {
    if volumes.len() > MIRRORS_IN_COMMAND_MAX {
        return Err(Refusal::TooManyMirrors.into());
    }
    if !awaits_volumes(view)? {
        return Err(Refusal::StalePlan.into());
    }
    for record in &volumes {
        if record.id.datacenter() != own || record.state != VolumeState::Sealed || record.sealed_length.is_none() {
            return Err(Refusal::WrongState(record.state).into());
        }
        for node in record.replicas() {
            if Row::read(view, &node_key(node))?.is_none() {
                return Err(Refusal::NoSuchNode(node).into());
            }
        }
    }
    for record in volumes {
        // Skip further ids: newer volumes may have existed that had no mirror yet.
        let next = record.id.counter().saturating_add(1 + VOLUMES_SKIPPED).min(VolumeId::COUNTER_MAX);
        state.next_volume = state.next_volume.max(next);
        if Row::read(view, &volume_key(record.id))?.is_none() {
            put(view, Row::Volume(record));
        }
    }
    put_state(view, state);
    Ok(Response::RepairCommitted)
}

/// Lowers the length of a sealed volume, while the rebuild is copying.
pub(crate) fn shorten(
    view: &mut Overlay<'_>,
    state: ControlState,
    volume: VolumeId,
    length: u64,
) -> Result<Response, Failure> {
    match (Row::read(view, REBUILD_KEY)?, Row::read(view, &volume_key(volume))?) {
        (Some(Row::Rebuild(RebuildRecord { stage: RebuildStage::Copying, .. })), Some(Row::Volume(record)))
            if record.state == VolumeState::Sealed && record.sealed_length > Some(length) =>
        {
            put(view, Row::Volume(VolumeRecord { sealed_length: Some(length), ..record }));
            put_state(view, state);
            Ok(Response::RepairCommitted)
        }
        _ => Err(Refusal::StalePlan.into()),
    }
}

pub(crate) fn advance(
    view: &mut Overlay<'_>,
    state: ControlState,
    (incarnation, to): (Incarnation, RebuildStage),
) -> Result<Response, Failure> {
    match Row::read(view, REBUILD_KEY)? {
        Some(Row::Rebuild(record)) if record.incarnation == incarnation => {
            put(view, Row::Rebuild(RebuildRecord { stage: record.stage.max(to), ..record }));
            put_state(view, state);
            Ok(Response::RepairCommitted)
        }
        _ => Err(Refusal::StalePlan.into()),
    }
}

/// Whether volume creation is blocked, because the ids of the volumes from before the loss are not known yet.
pub(crate) fn awaits_volumes(view: &Overlay<'_>) -> Result<bool, Failure> {
    let row = Row::read(view, REBUILD_KEY)?;
    Ok(matches!(row, Some(Row::Rebuild(RebuildRecord { stage: RebuildStage::Volumes, .. }))))
}

/// Reads the rebuild record from the control rows in `view`. `None` if the datacenter never lost all of its disks.
/// Works before the control group runs.
///
/// # Errors
/// `Damaged` when the row can't be read.
pub fn rebuild_record(view: &dyn KvRead) -> Result<Option<RebuildRecord>, ControlError> {
    match Row::read(view, REBUILD_KEY) {
        Ok(Some(Row::Rebuild(record))) => Ok(Some(record)),
        Ok(_) => Ok(None),
        Err(error) => Err(ControlError::Damaged { reason: error.to_string() }),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use meridian_index::Machine;
    use meridian_index::kv::MemoryKv;
    use meridian_types::RequestId;

    use super::*;
    use crate::state::kept_volumes::tests::kept;
    use crate::state::registry::Registry;
    use crate::{ControlMachine, NodeInfo};

    fn own() -> DatacenterId {
        DatacenterId::new(1).unwrap()
    }

    fn commit(kv: &mut MemoryKv, command: Command) -> Response {
        let mut view = Overlay::new(&*kv);
        let response = ControlMachine::new(own()).apply(&mut view, &command.encode()).unwrap();
        let writes = view.into_writes();
        kv.apply(writes);
        Response::decode(&response).unwrap()
    }

    fn bootstrapped_again(incarnation: u32) -> MemoryKv {
        let mut kv = MemoryKv::new();
        let [name, rack, s3, rest, grpc, bulk] = [(); 6].map(|()| "a".to_owned());
        let info = NodeInfo { name: name.parse().unwrap(), rack, s3, rest, grpc, bulk };
        let session = RequestId([1; 16]);
        commit(
            &mut kv,
            Command::RegisterNode { node: NodeId(1), info, gossip: String::new(), boot_counter: 9, session },
        );
        let (incarnation, began) = (Incarnation(incarnation), Timestamp::from_raw(7));
        assert_eq!(commit(&mut kv, Command::BootstrapAgain { incarnation, began }), Response::Renewed);
        kv
    }

    fn create(kv: &mut MemoryKv) -> Response {
        let created = Timestamp::from_raw(99);
        let (code, primary) = ("000".parse().unwrap(), NodeId(1));
        commit(
            kv,
            Command::CreateVolume {
                code,
                primary,
                secondaries: Vec::new(),
                mirrors: Vec::new(),
                created,
                ttl_ms: None,
                is_default: false,
            },
        )
    }

    #[test]
    fn no_id_of_an_earlier_incarnation_is_issued_again() {
        let (first, second) = (bootstrapped_again(1), bootstrapped_again(2));
        let state = |kv: &MemoryKv| Registry::load(kv).unwrap().state;
        assert!(state(&second).next_key >= state(&first).next_key + KEYS_SKIPPED, "incarnations share a range");
        assert!(state(&second).next_volume >= state(&first).next_volume + VOLUMES_SKIPPED);

        let mut kv = first;
        assert_eq!(create(&mut kv), Response::Refused(Refusal::Rebuilding));
        let members = BTreeSet::from([own(), DatacenterId::new(2).unwrap()]);
        let old = kept(2_000_000, "100", 2, 5000);
        let volumes = vec![old.record(&members, NodeId(1), Vec::new())];
        assert_eq!(commit(&mut kv, Command::AdoptVolumes { volumes: volumes.clone() }), Response::RepairCommitted);
        let (incarnation, to) = (Incarnation(1), RebuildStage::Copying);
        assert_eq!(commit(&mut kv, Command::AdvanceRebuild { incarnation, to }), Response::RepairCommitted);
        let Response::Volume(created) = create(&mut kv) else { panic!("no volume") };
        assert!(created.id.counter() > old.volume.counter() + VOLUMES_SKIPPED);
        assert_eq!(commit(&mut kv, Command::AdoptVolumes { volumes }), Response::Refused(Refusal::StalePlan));

        let shorten = |kv: &mut MemoryKv, volume, length| {
            commit(kv, Command::ShortenVolume { volume, length }) == Response::RepairCommitted
        };
        assert!(!shorten(&mut kv, created.id, 100) && !shorten(&mut kv, old.volume, 5000));
        assert!(shorten(&mut kv, old.volume, 4000));
        commit(&mut kv, Command::AdvanceRebuild { incarnation, to: RebuildStage::Complete });
        assert!(!shorten(&mut kv, old.volume, 3000));
    }

    #[test]
    fn the_first_key_of_an_incarnation_is_above_all_earlier_keys() {
        let mut kv = bootstrapped_again(1);
        let first = |kv: &MemoryKv, incarnation| Registry::load(kv).unwrap().first_key_since(Incarnation(incarnation));
        let next = |kv: &MemoryKv| Registry::load(kv).unwrap().state.next_key;
        assert_eq!((first(&kv, 1).map(|key| key.0), first(&kv, 2)), (Some(next(&kv)), None));
        let before = next(&kv);
        commit(&mut kv, Command::Renew { node: NodeId(1), incarnation: Incarnation(2) });
        assert!(first(&kv, 2).is_some_and(|key| key.0 >= before + KEYS_SKIPPED && key.0 <= next(&kv)));
    }

    #[test]
    fn the_stage_never_goes_back() {
        let mut kv = bootstrapped_again(1);
        let advance = |kv: &mut MemoryKv, incarnation, to| {
            commit(kv, Command::AdvanceRebuild { incarnation: Incarnation(incarnation), to })
        };
        advance(&mut kv, 1, RebuildStage::Copying);
        assert_eq!(advance(&mut kv, 2, RebuildStage::Complete), Response::Refused(Refusal::StalePlan));
        // Another node of the datacenter remembers a later incarnation.
        commit(&mut kv, Command::BootstrapAgain { incarnation: Incarnation(2), began: Timestamp::from_raw(8) });
        advance(&mut kv, 2, RebuildStage::Volumes);
        let record = Registry::load(&kv).unwrap().rebuild.unwrap();
        assert_eq!((record.incarnation, record.stage), (Incarnation(2), RebuildStage::Copying));
        assert_eq!(record.began, Timestamp::from_raw(7));
    }
}
