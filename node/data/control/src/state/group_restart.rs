//! Rewrites the control group's state when a datacenter restarts from its only surviving node (`explicit-restart`).
//! The control group is the raft group that stores the cluster map (the datacenter's nodes and the members of its raft
//! groups) and the registry (a record for each volume). This module performs no I/O. It changes the rows directly,
//! while the group is not running.
//!
//! The other nodes are declared lost, and the surviving node becomes the only member of every raft group. The control
//! group's last commands may have been lost with those nodes. So the id counters and the version of the cluster map are
//! raised above any value that the lost commands may have used.
//!
//! Invariants:
//! - No id is issued twice (ids-issued-once).
//! - Every volume of this datacenter has a record if the surviving node has its file.
//! - Every volume that another datacenter mirrors has a record. Without the record, that datacenter would wait for the
//!   volume forever.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use meridian_index::Machine;
use meridian_index::kv::Overlay;
use meridian_topology::Policy;
use meridian_types::{DatacenterId, Epoch, Incarnation, NodeId, ReplicaCode, Timestamp, VolumeId};
use meridian_volume::VolumeStatus;

use super::cluster_map::{DatacenterMap, GroupMap, NodeState, PartitionMembers};
use super::command::{Command, Response};
use super::error::{ControlError, unexpected_response};
use super::kept_volumes::KeptVolume;
use super::machine::{ControlMachine, put};
use super::records::{Row, STATE_KEY, VOLUMES, VolumeRecord, VolumeState, map_key, node_key, volume_key};

/// How far the version of the cluster map jumps, to exceed any version that the lost nodes sent to other datacenters.
pub const MAP_VERSIONS_SKIPPED: u64 = 1 << 20;

/// The surviving node, and what is known of its datacenter.
pub struct GroupRestart<'a> {
    pub datacenter: DatacenterId,
    /// All member datacenters.
    pub members: &'a BTreeSet<DatacenterId>,
    pub node: NodeId,
    /// The volume files on the surviving node's disk.
    pub files: &'a [VolumeStatus],
    /// The volumes of this datacenter that have mirrors in other datacenters.
    pub kept: &'a BTreeMap<VolumeId, KeptVolume>,
    /// The latest incarnation of the datacenter's logs that any node remembers. The incarnation is a counter that
    /// increases whenever the datacenter starts new replication logs.
    pub incarnation: Incarnation,
}

/// The result of a restart.
#[derive(Debug)]
pub struct RestartedControl {
    /// The logs of the datacenter continue under this incarnation.
    pub incarnation: Incarnation,
    /// Volumes without a replica in the datacenter, including those known only from mirrors in other datacenters.
    pub lost_volumes: Vec<VolumeRecord>,
}

impl GroupRestart<'_> {
    /// Changes the rows of the control group. May be repeated.
    ///
    /// # Errors
    /// `Unavailable` if there is no cluster map; `Damaged` if a row can't be read.
    pub fn apply(&self, view: &mut Overlay<'_>) -> Result<RestartedControl, ControlError> {
        let map = self.map(view)?;
        let others = || map.nodes.iter().filter(|node| node.id != self.node);
        let is_registered = |view: &Overlay<'_>, node| Row::read(view, &node_key(node)).map(|row| row.is_some());
        self.commit(view, Command::SetNodeState { node: self.node, state: NodeState::Member })?;
        for node in others() {
            if is_registered(&*view, node.id).map_err(damaged)? {
                self.commit(view, Command::LoseNode { node: node.id })?;
            }
        }
        let alone = PartitionMembers { replicas: vec![self.node], leader: self.node };
        let partitions = vec![alone; map.groups.partitions.len()];
        let groups = GroupMap { control: vec![self.node], learners: Vec::new(), partitions };
        self.commit(view, Command::SetGroups { version: self.map(view)?.version, groups })?;
        for node in others().filter(|node| node.state == NodeState::Joining) {
            self.commit(view, Command::SetNodeState { node: node.id, state: NodeState::Removed })?;
        }
        let map = self.map(view)?;
        put(view, Row::Map(DatacenterMap { version: map.version + MAP_VERSIONS_SKIPPED, ..map }));

        let renewed = match Row::read(view, STATE_KEY).map_err(damaged)? {
            Some(Row::State(state)) => state.renewed,
            _ => Incarnation(0),
        };
        let incarnation = Incarnation(self.incarnation.max(renewed).0 + 1);
        self.commit(view, Command::Renew { node: self.node, incarnation })?;
        self.register_files(view)?;
        let registered = self.register_kept(view)?;
        let volumes = Row::read_all(&*view, VOLUMES).map_err(damaged)?;
        let lost = volumes.into_iter().filter_map(|row| match row {
            Row::Volume(volume) if volume.state == VolumeState::Dropped => None,
            Row::Volume(volume) if !volume.is_on(self.node) || registered.contains(&volume.id) => Some(volume),
            _ => None,
        });
        Ok(RestartedControl { incarnation, lost_volumes: lost.collect() })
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

    /// Creates or updates the record of each volume whose local file is newer than the registry. A file is newer if the
    /// command that registered, opened or sealed the volume (closed it for appends) was lost. These volumes will be
    /// sealed, because the restart seals every volume that was still open for appends on this node.
    fn register_files(&self, view: &mut Overlay<'_>) -> Result<(), ControlError> {
        let own = self.files.iter().filter(|file| !file.mirror);
        for file in own.filter(|file| file.header.volume.datacenter() == self.datacenter) {
            let (id, epoch, code) = (file.header.volume, file.header.epoch, file.header.code);
            let record = match Row::read(view, &volume_key(id)).map_err(damaged)? {
                Some(Row::Volume(known)) => {
                    let is_new = known.state == VolumeState::Creating && file.needles > 0;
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
                _ => {
                    let secondaries = self.secondaries(view, code)?;
                    VolumeRecord {
                        id,
                        code,
                        state: VolumeState::Sealing,
                        epoch: Epoch(epoch.0 + 1),
                        generation: file.header.generation,
                        primary: self.node,
                        secondaries,
                        mirrors: Policy::new(code, 0).select_mirrors(self.members, self.datacenter, id.counter())?,
                        sealed_length: None,
                        created: Timestamp::ZERO,
                    }
                }
            };
            put(view, Row::Volume(record));
        }
        Ok(())
    }

    /// Creates records for volumes that were created while this node was unreachable, and are known only from their
    /// mirrors. Each volume is sealed at the length of its longest mirror, and this node fetches the volume from that
    /// mirror.
    fn register_kept(&self, view: &mut Overlay<'_>) -> Result<BTreeSet<VolumeId>, ControlError> {
        let mut registered = BTreeSet::new();
        for kept in self.kept.values().filter(|kept| kept.volume.datacenter() == self.datacenter) {
            if Row::read(view, &volume_key(kept.volume)).map_err(damaged)?.is_none() {
                let secondaries = self.secondaries(view, kept.code)?;
                put(view, Row::Volume(kept.record(self.members, self.node, secondaries)));
                registered.insert(kept.volume);
            }
        }
        Ok(registered)
    }

    /// Returns lost nodes as placeholders for the other replicas that a replica code requires. Repair moves these
    /// replicas to new nodes.
    fn secondaries(&self, view: &Overlay<'_>, code: ReplicaCode) -> Result<Vec<NodeId>, ControlError> {
        let copies = usize::from(code.other_racks()) + usize::from(code.same_rack());
        let others = self.map(view)?.nodes.into_iter().map(|node| node.id).filter(|node| *node != self.node);
        Ok(others.take(copies).collect())
    }
}

fn damaged(error: impl Display) -> ControlError {
    ControlError::Damaged { reason: error.to_string() }
}

#[cfg(test)]
mod tests {
    use meridian_index::kv::{KvRead, MemoryKv};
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
            commit(&mut kv, Command::RegisterNode { node: NodeId(node), info: info(node), boot_counter: 1, session });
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
        let partitions = vec![PartitionMembers { replicas: all.clone(), leader: NodeId(2) }; 4];
        let groups = GroupMap { control: all, learners: Vec::new(), partitions };
        commit(&mut kv, Command::LearnMap(DatacenterMap { datacenter: own(), version: 1, nodes, groups }));
        for (code, primary, secondaries) in [("000", 1, vec![]), ("001", 2, vec![NodeId(3)])] {
            let (code, primary, created) = (code.parse().unwrap(), NodeId(primary), Timestamp::from_raw(9));
            let command =
                Command::CreateVolume { code, primary, secondaries, mirrors: Vec::new(), created, ttl_ms: None };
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
        let (datacenter, node, incarnation) = (own(), NodeId(1), Incarnation(4));
        let restart = GroupRestart { datacenter, members: &members, node, files: &[], kept, incarnation };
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
        assert_eq!(restarted.incarnation, Incarnation(5));
        assert_eq!(restarted.lost_volumes.iter().map(|volume| volume.id).collect::<Vec<_>>(), [on_others]);
        assert_eq!(after.lost_nodes, BTreeSet::from([NodeId(2), NodeId(3)]));
        let map = &after.maps[&own()];
        assert!(map.version > before.maps[&own()].version + 1000);
        assert_eq!(map.present().map(|node| node.id).collect::<Vec<_>>(), [NodeId(1)]);
        assert!(!map.groups.has_vote(NodeId(2)) && !map.groups.has_vote(NodeId(3)));
        assert_eq!((map.groups.control.len(), map.groups.partitions.len()), (1, 4));
        assert!(after.state.next_volume > before.state.next_volume + 1000);
        assert!(after.state.next_key > before.state.next_key + KEYS_IN_LEASE_MAX);
        let first = after.primaries_of(NodeId(1)).next().unwrap();
        assert_eq!(first.state, VolumeState::Sealing, "the lost nodes may have sealed the volume");
        assert_eq!(restart(&mut kv).incarnation, Incarnation(6), "a restart must be repeatable");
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
