//! Rewrites the control group's state in a recovery (`explicit-restart`), while the group is not running. No I/O.
//!
//! The nodes that have not survived are declared lost, and leave the plan of every raft group. The control group's last
//! commands may have been lost with them. So the id counters and the version of the cluster map are raised above any
//! value that the lost commands may have used.
//!
//! Invariants:
//! - No id is issued twice (ids-issued-once).
//! - Every volume of this datacenter has a record if a surviving node has its file.
//! - Every volume that another datacenter mirrors has a record. Without the record, that datacenter would wait for the
//!   volume forever.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use meridian_index::Machine;
use meridian_index::kv::{KvRead, Overlay};
use meridian_topology::Policy;
use meridian_topology::{Group, GroupPlan};
use meridian_types::encoding::FieldSince;
use meridian_types::{DatacenterId, Epoch, Incarnation, NodeId, PartitionId, ReplicaCode, Timestamp, VolumeId};
use meridian_volume::VolumeHeader;
use serde::{Deserialize, Serialize};

use super::cluster_map::{DatacenterMap, NodeState};
use super::command::{Command, Response};
use super::dropped_volumes::is_merged;
use super::error::{ControlError, unexpected_response};
use super::kept_volumes::KeptVolume;
use super::machine::{ControlMachine, Failure, put, put_state};
use super::records::{
    ControlState, RECOVERY_KEY, Row, STATE_KEY, VOLUMES, VolumeRecord, VolumeState, layouts_key, map_key, node_key,
    volume_key,
};

/// How far the version of the cluster map jumps, to exceed any version that the lost nodes sent to other datacenters.
pub const MAP_VERSIONS_SKIPPED: u64 = 1 << 20;

/// The last recovery of this datacenter's raft groups (recovery-frees-nothing).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryRecord {
    /// The logs of the datacenter continue under this incarnation.
    pub incarnation: Incarnation,
    /// Half of a rename may have been lost between these two times.
    pub between: (Timestamp, Timestamp),
    /// Whether the renames and the chunks were checked since. Until then, nothing is reclaimed.
    pub is_checked: bool,
    /// The volumes with needles that rows of several partitions refer to.
    pub shared_volumes: BTreeSet<VolumeId>,
    /// Writes after this time may be lost. `None` if it is the first time of `between`.
    #[serde(with = "FieldSince::<2>")]
    pub complete_until: Option<Timestamp>,
}

/// A replica of a volume of this datacenter, on a surviving node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurvivingFile {
    pub node: NodeId,
    pub header: VolumeHeader,
    /// Its durable length, in bytes.
    pub length: u64,
    pub has_needles: bool,
}

/// The surviving nodes, and what is known of their datacenter.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GroupRestart {
    pub datacenter: DatacenterId,
    /// All member datacenters.
    pub members: BTreeSet<DatacenterId>,
    /// The node from which the control group restarts.
    pub node: NodeId,
    pub survivors: BTreeSet<NodeId>,
    /// The partitions that were restarted, each with its only voter.
    pub restarted: BTreeMap<PartitionId, NodeId>,
    /// The first partition of each group that any survivor knows of.
    pub group_starts: BTreeSet<u16>,
    pub files: Vec<SurvivingFile>,
    /// The volumes of this datacenter that have mirrors in other datacenters.
    pub kept: BTreeMap<VolumeId, KeptVolume>,
    /// See `RecoveryRecord`. The incarnation is above all that any node remembers.
    pub incarnation: Incarnation,
    pub between: (Timestamp, Timestamp),
    #[serde(with = "FieldSince::<2>")]
    pub complete_until: Option<Timestamp>,
}

/// The result of a restart.
#[derive(Debug, Serialize, Deserialize)]
pub struct RestartedControl {
    pub map: DatacenterMap,
    /// Volumes with neither a replica nor segments in the datacenter, including those known only from their mirrors.
    pub lost_volumes: Vec<VolumeRecord>,
}

/// Applies `EndRecovery` in the state machine.
pub(crate) fn end_recovery(
    view: &mut Overlay<'_>,
    state: ControlState,
    incarnation: Incarnation,
    shared: BTreeSet<VolumeId>,
) -> Result<Response, Failure> {
    if let Some(Row::Recovery(record)) = Row::read(view, RECOVERY_KEY)?
        && record.incarnation == incarnation
        && !record.is_checked
    {
        put(view, Row::Recovery(RecoveryRecord { is_checked: true, shared_volumes: shared, ..record }));
        put_state(view, state);
    }
    Ok(Response::RepairCommitted)
}

/// Gives the map of a restart to another replica, so that its node refuses the lost nodes from its start.
pub fn take_restarted_map(view: &mut Overlay<'_>, map: DatacenterMap) {
    put(view, Row::Map(map));
}

/// The last incarnation for which the control rows in `view` have skipped ids.
///
/// # Errors
/// `Damaged` when the row can't be read.
pub fn renewed_incarnation(view: &dyn KvRead) -> Result<Incarnation, ControlError> {
    Ok(match Row::read(view, STATE_KEY).map_err(damaged)? {
        Some(Row::State(state)) => state.renewed,
        _ => Incarnation(0),
    })
}

impl GroupRestart {
    /// Changes the rows of the control group. May be repeated with a higher incarnation.
    ///
    /// # Errors
    /// `Unavailable` if there is no cluster map; `Damaged` if a row can't be read.
    pub fn apply(&self, view: &mut Overlay<'_>) -> Result<RestartedControl, ControlError> {
        let map = self.map(view)?;
        let lost = || map.nodes.iter().filter(|node| !self.survivors.contains(&node.id));
        if !map.nodes.iter().any(|node| node.state == NodeState::Member && self.survivors.contains(&node.id)) {
            self.commit(view, Command::SetNodeState { node: self.node, state: NodeState::Member })?;
        }
        for node in lost() {
            if Row::read(view, &node_key(node.id)).map_err(damaged)?.is_some() && node.state != NodeState::Removed {
                self.commit(view, Command::LoseNode { node: node.id })?;
            }
        }
        let mut next = self.map(view)?;
        for node in next.nodes.iter_mut().filter(|node| !self.survivors.contains(&node.id)) {
            node.state = NodeState::Removed;
        }
        (next.version, next.groups) = (next.version + MAP_VERSIONS_SKIPPED, self.groups(&map.groups));
        put(view, Row::Map(next.clone()));
        self.commit(view, Command::Renew { node: self.node, incarnation: self.incarnation })?;
        self.note_recovery(view)?;
        self.register_files(view)?;
        let registered = self.register_kept(view)?;
        let mut lost_volumes = Vec::new();
        for row in Row::read_all(&*view, VOLUMES).map_err(damaged)? {
            let Row::Volume(mut volume) = row else { continue };
            if volume.state == VolumeState::Open {
                // The lost commands may have sealed it (seal-keeps-acknowledged).
                (volume.state, volume.epoch) = (VolumeState::Sealing, Epoch(volume.epoch.0 + 1));
                put(view, Row::Volume(volume.clone()));
            }
            let layouts = Row::read(view, &layouts_key(volume.id)).map_err(damaged)?;
            let is_coded = matches!(layouts, Some(Row::Layouts(record)) if record.is_released_to_segments());
            let has_replica =
                volume.replicas().any(|node| self.survivors.contains(&node)) && !registered.contains(&volume.id);
            if volume.state != VolumeState::Dropped && !has_replica && !is_coded {
                lost_volumes.push(volume);
            }
        }
        Ok(RestartedControl { map: next, lost_volumes })
    }

    /// The plan without the lost nodes. The only voter of a restarted group leads it, and adds the others again.
    fn groups(&self, before: &GroupPlan) -> GroupPlan {
        let remaining = |first: Option<NodeId>, nodes: &[NodeId]| -> Vec<NodeId> {
            let others = nodes.iter().copied().filter(|node| self.survivors.contains(node) && Some(*node) != first);
            first.into_iter().chain(others).collect()
        };
        let partitions = before.divided(&self.group_starts).partitions.into_iter().map(|members| {
            let partition = PartitionId(members.partitions.start);
            let leader = self.restarted.get(&partition).copied().or(self.survivors.get(&members.leader).copied());
            let replicas = remaining(leader, &members.replicas);
            replicas
                .first()
                .copied()
                .map_or_else(|| members.clone(), |leader| Group { replicas, leader, ..members.clone() })
        });
        let control = remaining(Some(self.node), &before.control);
        let learners = self.survivors.iter().copied().filter(|node| !control.contains(node)).collect();
        GroupPlan { control, learners, partitions: partitions.collect() }
    }

    fn note_recovery(&self, view: &mut Overlay<'_>) -> Result<(), ControlError> {
        let mut record = RecoveryRecord {
            incarnation: self.incarnation,
            between: self.between,
            is_checked: false,
            shared_volumes: BTreeSet::new(),
            complete_until: self.complete_until,
        };
        if let Some(Row::Recovery(earlier)) = Row::read(view, RECOVERY_KEY).map_err(damaged)? {
            if !earlier.is_checked {
                let since = record.between.0.min(earlier.between.0);
                let complete = record.complete_until.into_iter().chain(earlier.complete_until).min();
                record.between.0 = since;
                record.complete_until = complete.filter(|time| *time < since);
            }
            record.shared_volumes = earlier.shared_volumes;
        }
        put(view, Row::Recovery(record));
        Ok(())
    }

    fn map(&self, view: &Overlay<'_>) -> Result<DatacenterMap, ControlError> {
        match Row::read(view, &map_key(self.datacenter)).map_err(damaged)? {
            Some(Row::Map(map)) => Ok(map),
            _ => Err(ControlError::Unavailable { reason: "it has no cluster map yet".to_owned() }),
        }
    }

    fn commit(&self, view: &mut Overlay<'_>, command: Command) -> Result<(), ControlError> {
        let machine = ControlMachine::new(self.datacenter);
        let response = machine.apply(view, &command.encode()).map_err(damaged)?;
        match Response::decode(&response).map_err(damaged)? {
            Response::RepairCommitted | Response::Renewed => Ok(()),
            other => Err(unexpected_response(other)),
        }
    }

    /// Creates or updates the record of each volume whose file is newer than the registry. A file is newer if the
    /// command that registered, opened or sealed the volume was lost. These volumes will be sealed.
    fn register_files(&self, view: &mut Overlay<'_>) -> Result<(), ControlError> {
        for file in &self.files {
            let (id, epoch, code) = (file.header.volume, file.header.epoch, file.header.code);
            let record = match Row::read(view, &volume_key(id)).map_err(damaged)? {
                Some(Row::Volume(known)) => {
                    let is_new = known.state == VolumeState::Creating && file.has_needles;
                    if known.epoch >= epoch && !is_new {
                        continue;
                    }
                    match known.state {
                        VolumeState::Sealed | VolumeState::Dropped => VolumeRecord { epoch, ..known },
                        _ => {
                            let epoch = Epoch(known.epoch.max(epoch).0 + 1);
                            VolumeRecord { state: VolumeState::Sealing, epoch, ..known }
                        }
                    }
                }
                _ if is_merged(view, id).map_err(damaged)? => continue,
                _ => {
                    let secondaries = self.secondaries(view, id, code, file.node)?;
                    VolumeRecord {
                        id,
                        code,
                        state: VolumeState::Sealing,
                        epoch: Epoch(epoch.0 + 1),
                        generation: file.header.generation,
                        primary: file.node,
                        secondaries,
                        mirrors: Policy::new(code, 0)
                            .select_mirrors(&self.members, self.datacenter, id.counter())
                            .unwrap_or_default(),
                        sealed_length: None,
                        created: Timestamp::ZERO,
                        filling: Vec::new(),
                        is_default: true,
                        least_code: None,
                    }
                }
            };
            put(view, Row::Volume(record));
        }
        Ok(())
    }

    /// Seals volumes at the length of their longest mirror, from which their nodes then fetch them: those that are
    /// known only from their mirrors, which are returned, and open ones whose files are all shorter.
    fn register_kept(&self, view: &mut Overlay<'_>) -> Result<BTreeSet<VolumeId>, ControlError> {
        let (mut registered, mut longest) = (BTreeSet::new(), BTreeMap::<VolumeId, u64>::new());
        for file in &self.files {
            let length = longest.entry(file.header.volume).or_default();
            *length = file.length.max(*length);
        }
        for kept in self.kept.values().filter(|kept| kept.volume.datacenter() == self.datacenter) {
            let is_longer = longest.get(&kept.volume).is_some_and(|length| *length < kept.length);
            match Row::read(view, &volume_key(kept.volume)).map_err(damaged)? {
                Some(Row::Volume(known)) if known.state < VolumeState::Sealed && is_longer => {
                    let (state, epoch) = (VolumeState::Sealed, Epoch(known.epoch.max(kept.epoch).0 + 1));
                    put(view, Row::Volume(VolumeRecord { state, epoch, sealed_length: Some(kept.length), ..known }));
                }
                Some(_) => {}
                None if is_merged(view, kept.volume).map_err(damaged)? => {}
                None => {
                    let secondaries = self.secondaries(view, kept.volume, kept.code, self.node)?;
                    put(view, Row::Volume(kept.record(&self.members, self.node, secondaries)));
                    registered.insert(kept.volume);
                }
            }
        }
        Ok(registered)
    }

    /// The other replicas that a replica code requires: the nodes that have a file, and then lost nodes as
    /// placeholders. Repair moves the replicas of those to other nodes.
    fn secondaries(
        &self,
        view: &Overlay<'_>,
        volume: VolumeId,
        code: ReplicaCode,
        primary: NodeId,
    ) -> Result<Vec<NodeId>, ControlError> {
        let has_file = |node: &NodeId| self.files.iter().any(|file| file.node == *node && file.header.volume == volume);
        let mut others: Vec<NodeId> =
            self.map(view)?.nodes.iter().map(|node| node.id).filter(|node| *node != primary).collect();
        others.sort_by_cached_key(|node| (!has_file(node), self.survivors.contains(node)));
        others.truncate(usize::from(code.other_racks()) + usize::from(code.same_rack()));
        Ok(others)
    }
}

fn damaged(error: impl Display) -> ControlError {
    ControlError::Damaged { reason: error.to_string() }
}

#[cfg(test)]
mod tests {
    use meridian_index::kv::MemoryKv;
    use meridian_types::{RequestId, VolumeId};

    use super::*;
    use crate::state::cluster_map::{MapNode, NodeAddresses};
    use crate::state::kept_volumes::tests::kept;
    use crate::state::registry::Registry;
    use crate::{KEYS_IN_LEASE_MAX, NodeInfo};

    fn own() -> DatacenterId {
        DatacenterId::new(1).unwrap()
    }

    fn info(node: u32) -> NodeInfo {
        let (name, address) = (format!("node-{node}").parse().unwrap(), format!("10.0.0.{node}:1"));
        let [s3, rest, grpc, bulk] = [(); 4].map(|()| address.clone());
        NodeInfo { name, rack: "rack-1".to_owned(), s3, rest, grpc, bulk }
    }

    fn commit(kv: &mut MemoryKv, command: Command) -> Response {
        let mut view = Overlay::new(&*kv);
        let response = ControlMachine::new(own()).apply(&mut view, &command.encode()).unwrap();
        let writes = view.into_writes();
        kv.apply(writes);
        Response::decode(&response).unwrap()
    }

    /// A datacenter with three nodes. One volume is on node 1, and a second volume is on nodes 2 and 3.
    fn datacenter() -> MemoryKv {
        let mut kv = MemoryKv::new();
        for node in 1..=3 {
            let session = RequestId([node as u8; 16]);
            commit(
                &mut kv,
                Command::RegisterNode {
                    node: NodeId(node),
                    info: info(node),
                    gossip: String::new(),
                    boot_counter: 1,
                    session,
                },
            );
        }
        let addresses = |node| NodeAddresses {
            info: info(node),
            gossip: String::new(),
            grpc_outside: String::new(),
            bulk_outside: String::new(),
        };
        let state = NodeState::Member;
        let nodes = (1..=3).map(|node| MapNode { id: NodeId(node), state, addresses: addresses(node) }).collect();
        let all: Vec<NodeId> = (1..=3).map(NodeId).collect();
        let partitions = vec![Group { partitions: 0..4, replicas: all.clone(), leader: NodeId(2), is_splitting: true }];
        let groups = GroupPlan { control: all, learners: Vec::new(), partitions };
        commit(&mut kv, Command::LearnMap(DatacenterMap { datacenter: own(), version: 1, nodes, groups }));
        for (code, primary, secondaries) in [("000", 1, vec![]), ("001", 2, vec![NodeId(3)])] {
            let (code, primary, created) = (code.parse().unwrap(), NodeId(primary), Timestamp::from_raw(9));
            let command = Command::CreateVolume {
                code,
                primary,
                secondaries,
                mirrors: Vec::new(),
                created,
                ttl_ms: None,
                is_default: false,
            };
            let Response::Volume(volume) = commit(&mut kv, command) else { panic!("no volume") };
            commit(&mut kv, Command::OpenVolume { volume: volume.id });
        }
        kv
    }

    fn restart(kv: &mut MemoryKv) -> RestartedControl {
        restart_with(kv, &BTreeMap::new())
    }

    fn restart_with(kv: &mut MemoryKv, kept: &BTreeMap<VolumeId, KeptVolume>) -> RestartedControl {
        let members = BTreeSet::from([own(), DatacenterId::new(2).unwrap()]);
        let restart = GroupRestart {
            datacenter: own(),
            members,
            node: NodeId(1),
            survivors: [NodeId(1)].into(),
            restarted: BTreeMap::new(),
            group_starts: [0, 2].into(),
            files: Vec::new(),
            kept: kept.clone(),
            incarnation: Incarnation(renewed_incarnation(kv).unwrap().0.max(4) + 1),
            between: Default::default(),
            complete_until: None,
        };
        let mut view = Overlay::new(&*kv);
        let restarted = restart.apply(&mut view).unwrap();
        let writes = view.into_writes();
        kv.apply(writes);
        restarted
    }

    #[test]
    fn the_surviving_node_takes_over_every_group_and_reuses_no_id() {
        let mut kv = datacenter();
        let before = Registry::load(&kv as &dyn KvRead).unwrap();
        let restarted = restart(&mut kv);
        let after = Registry::load(&kv).unwrap();
        let on_others = VolumeId::new(before.state.next_volume - 1, own()).unwrap();
        assert_eq!(after.recovery.as_ref().map(|it| (it.incarnation, it.is_checked)), Some((Incarnation(5), false)));
        assert_eq!(restarted.lost_volumes.iter().map(|volume| volume.id).collect::<Vec<_>>(), [on_others]);
        assert_eq!(after.lost_nodes, BTreeSet::from([NodeId(2), NodeId(3)]));
        let map = &after.maps[&own()];
        assert!(map.version > before.maps[&own()].version + 1000);
        assert_eq!(map.present().map(|node| node.id).collect::<Vec<_>>(), [NodeId(1)]);
        assert!(!map.groups.has_vote(NodeId(2)) && !map.groups.has_vote(NodeId(3)));
        assert_eq!((map.groups.control.len(), map.groups.partitions.len()), (1, 2));
        assert!(after.state.next_volume > before.state.next_volume + 1000);
        assert!(after.state.next_key > before.state.next_key + KEYS_IN_LEASE_MAX);
        let first = after.primaries_of(NodeId(1)).next().unwrap();
        assert_eq!(first.state, VolumeState::Sealing, "the lost nodes may have sealed the volume");
        assert_eq!(restart(&mut kv).map.groups, map.groups, "a restart must be repeatable");
    }

    /// Without a record, other datacenters would wait for the volume for ever.
    #[test]
    fn a_volume_known_only_from_mirrors_is_sealed_at_the_mirrored_length() {
        let mut kv = datacenter();
        let known = Registry::load(&kv).unwrap().volumes[0].clone();
        let created_meanwhile = kept(900, "101", 2, 5000);
        let of_known = KeptVolume { volume: known.id, ..kept(1, "000", 2, 70) };
        let lists = [created_meanwhile.clone(), of_known];
        let restarted = restart_with(&mut kv, &crate::kept_by_all(&lists));
        assert!(restarted.lost_volumes.iter().any(|volume| volume.id == created_meanwhile.volume));
        let after = Registry::load(&kv).unwrap();
        let record = after.volume(created_meanwhile.volume).unwrap();
        assert_eq!((record.state, record.sealed_length), (VolumeState::Sealed, Some(5000)));
        assert_eq!((record.primary, &record.secondaries[..]), (NodeId(1), &[NodeId(2)][..]));
        assert_eq!(after.volume(known.id).unwrap().sealed_length, None, "the local file determines the length");
    }
}
