//! Simulates repair in a datacenter that loses nodes and disks. It runs the production planner
//! (`meridian_topology::plan_repair`) and the production state machine of the control group, the raft group that
//! records which nodes store each volume. The volume files are only modelled.
//!
//! Each seed runs the model several times, with a new datacenter each time. The planner always knows which nodes are
//! alive. Some of its plans are committed late, as if they came from a leader that has since been replaced. Some
//! volumes belong to the simulated datacenter. The others belong to another datacenter, and the simulated one stores
//! their mirrors.
//!
//! Invariant: the simulation destroys a disk only if every volume on that disk has a complete file elsewhere. It
//! decides this from the control group's rows, not from the files themselves. So if the last file of a volume is lost,
//! a repair step has made the rows and the files disagree.

use std::collections::{BTreeMap, BTreeSet};

use meridian_control::{Command, ControlMachine, NodeInfo, Refusal, RepairRound, Response};
use meridian_env::Random;
use meridian_index::Machine;
use meridian_index::kv::{MemoryKv, Overlay};
use meridian_topology::{LocalSet, Node, Policy, RepairBudget, RepairNode, Standing, Tree, plan_repair};
use meridian_types::{DatacenterId, Epoch, NodeId, ReplicaCode, RequestId, Timestamp, VolumeId};

use crate::tally::Tally;
use crate::{Checked, Violation};

/// The number of datacenters per seed, and the number of steps per datacenter during which faults are injected.
const DATACENTERS: u32 = 2;
const STEPS: u32 = 250;
/// After the faults have ended, everything must be repaired within this number of rounds.
const ROUNDS_MAX: u32 = 300;
const OWN_VOLUMES: u32 = 8;
const MIRRORS: u32 = 6;
const CODES: [&str; 4] = ["001", "010", "002", "011"];
const SIZE: u64 = 4096;
const BUDGET: RepairBudget = RepairBudget { copies_max: 6, copies_per_disk_max: 2, moves_max: 2 };
/// The planner sees an absent node as `Standing::Silent` after `SILENT_AFTER` steps, and as `Standing::Gone` after
/// `GONE_AFTER` steps.
const SILENT_AFTER: u32 = 4;
const GONE_AFTER: u32 = 12;

#[derive(Debug, Clone, Default)]
struct Host {
    rack: String,
    away_since: Option<u32>,
    /// The disk and all files are lost, and the node never returns.
    is_lost: bool,
    is_draining: bool,
    /// The files on its disk, and whether they are complete.
    files: BTreeMap<VolumeId, bool>,
}

struct Datacenter {
    control: ControlMachine,
    kv: MemoryKv,
    nodes: BTreeMap<NodeId, Host>,
    /// Commands of plans that are not committed yet.
    late: Vec<Command>,
    /// The datacenter that owns the mirrored volumes is lost, so mirrors can't be fetched again.
    source_is_lost: bool,
    now: u32,
}

/// Runs the datacenters of a seed.
pub fn run(seed: u64, tally: &mut Tally) -> Checked {
    let mut rng = crate::seeded(seed ^ u64::from(STEPS));
    for _ in 0..DATACENTERS {
        let mut datacenter = Datacenter::new(&mut rng)?;
        for _ in 0..STEPS {
            datacenter.step(&mut rng, tally)?;
        }
        datacenter.heal(tally)?;
    }
    Ok(())
}

fn own() -> DatacenterId {
    DatacenterId::new(1).expect("1 is a valid id")
}

fn broken(what: impl Into<String>) -> Violation {
    Violation::new("repair", what)
}

impl Datacenter {
    /// Creates a datacenter in which every volume is sealed (closed for appends), and is complete on all of its nodes.
    fn new(rng: &mut Random) -> Checked<Self> {
        let control = ControlMachine::new(own());
        let (nodes, late) = (BTreeMap::new(), Vec::new());
        let mut datacenter = Self { control, kv: MemoryKv::new(), nodes, late, source_is_lost: false, now: 0 };
        for id in 1..=rng.between(5, 7) as u32 {
            let rack = format!("rack-{}", id % 3);
            let address = "127.0.0.1:9000".to_owned();
            let info = NodeInfo {
                name: format!("node-{id}").parse().map_err(|_| broken("invalid name"))?,
                rack: rack.clone(),
                s3: address.clone(),
                rest: address.clone(),
                grpc: address.clone(),
                bulk: address,
            };
            let session = RequestId([id as u8; 16]);
            datacenter.commit(&Command::RegisterNode {
                node: NodeId(id),
                info,
                gossip: String::new(),
                boot_counter: 1,
                session,
            })?;
            datacenter.nodes.insert(NodeId(id), Host { rack, ..Host::default() });
        }
        for _ in 0..OWN_VOLUMES {
            datacenter.create(rng)?;
        }
        for counter in 1..=MIRRORS {
            let source = DatacenterId::new(2).map_err(|_| broken("invalid datacenter id"))?;
            let volume = VolumeId::new(counter, source).map_err(|_| broken("invalid volume id"))?;
            let node = datacenter.any(rng);
            datacenter.commit(&Command::AssignMirrors { volumes: vec![volume], node })?;
            datacenter.commit(&Command::CompleteMirrors { node, volumes: vec![volume] })?;
            datacenter.node(node).files.insert(volume, true);
        }
        Ok(datacenter)
    }

    fn create(&mut self, rng: &mut Random) -> Checked {
        let code: ReplicaCode = CODES[rng.index(CODES.len())].parse().map_err(|_| broken("invalid code"))?;
        let mut tree = Tree::default();
        tree.add_datacenter(own(), "dc-a".parse().map_err(|_| broken("invalid name"))?);
        for (id, node) in &self.nodes {
            let usable = Node { live: true, free_bytes: SIZE };
            tree.add_node(own(), &node.rack, *id, usable).map_err(|error| broken(error.to_string()))?;
        }
        let placed = Policy::new(code, 0).select_local(&tree, own(), Some(self.any(rng)));
        let Ok(LocalSet { primary, secondaries }) = placed else { return Ok(()) }; // too few racks or nodes
        let created = Timestamp::from_raw(1);
        let replicas: Vec<NodeId> = secondaries.iter().copied().chain([primary]).collect();
        let created = Command::CreateVolume {
            code,
            primary,
            secondaries,
            mirrors: Vec::new(),
            created,
            ttl_ms: None,
            is_default: false,
        };
        let Response::Volume(record) = self.commit(&created)? else { return Err(broken("no volume was created")) };
        let volume = record.id;
        self.commit(&Command::BeginSeal { volume, epoch: record.epoch })?;
        self.commit(&Command::FinishSeal { volume, epoch: Epoch(record.epoch.0 + 1), length: SIZE })?;
        for node in replicas {
            self.node(node).files.insert(volume, true);
        }
        Ok(())
    }

    fn any(&self, rng: &mut Random) -> NodeId {
        NodeId(1 + rng.index(self.nodes.len()) as u32)
    }

    fn node(&mut self, id: NodeId) -> &mut Host {
        self.nodes.get_mut(&id).expect("a node of this datacenter")
    }

    fn commit(&mut self, command: &Command) -> Checked<Response> {
        let mut view = Overlay::new(&self.kv);
        let response = self.control.apply(&mut view, &command.encode()).map_err(|error| broken(error.to_string()))?;
        let writes = view.into_writes();
        self.kv.apply(writes);
        Response::decode(&response).map_err(|error| broken(error.to_string()))
    }

    fn rows(&self) -> Checked<RepairRound> {
        RepairRound::new(&self.kv).map_err(|error| broken(error.to_string()))
    }

    fn step(&mut self, rng: &mut Random, tally: &mut Tally) -> Checked {
        self.now += 1;
        match rng.below(20) {
            0..=7 => self.plan(rng).map(drop),
            8..=13 => {
                let node = self.any(rng);
                self.work(node, tally).map(drop)
            }
            14 | 15 if !self.late.is_empty() => {
                let command = self.late.swap_remove(rng.index(self.late.len()));
                let is_refused = self.commit(&command)? == Response::Refused(Refusal::StalePlan);
                tally.add("repair: a plan committed late", 1);
                tally.add("… late plans refused", u64::from(is_refused));
                Ok(())
            }
            _ => self.strike(rng, tally),
        }
    }

    /// Injects one random fault. A node goes down, comes back, is drained or loses its disk, or the datacenter that
    /// owns the mirrored volumes is lost.
    fn strike(&mut self, rng: &mut Random, tally: &mut Tally) -> Checked {
        let (id, now) = (self.any(rng), self.now);
        if self.nodes[&id].is_lost {
            return Ok(());
        }
        match rng.below(20) {
            0 => {
                let is_draining = !self.nodes[&id].is_draining;
                self.commit(&Command::DrainNode { node: id, draining: is_draining })?;
                self.node(id).is_draining = is_draining;
            }
            1 | 2 if self.promises_all_without(Some(id), self.source_is_lost)? => {
                let node = self.node(id);
                (node.is_lost, node.away_since) = (true, node.away_since.or(Some(now)));
                node.files.clear();
                tally.add("repair: a disk lost", 1);
                self.check_files()?;
                if rng.chance(500) {
                    self.commit(&Command::LoseNode { node: id })?;
                }
            }
            3 if !self.source_is_lost && self.promises_all_without(None, true)? => {
                self.source_is_lost = true;
                tally.add("repair: the datacenter of the mirrors lost", 1);
                self.check_files()?;
            }
            4..=10 => {
                let node = self.node(id);
                tally.add("repair: a node away", u64::from(node.away_since.is_none()));
                node.away_since = node.away_since.or(Some(now));
            }
            _ => self.node(id).away_since = None,
        }
        Ok(())
    }

    /// Whether, according to the rows, each volume would still have a complete file if the disk of `node` were lost.
    /// Mirrored volumes are checked only if `with_mirrors` is true.
    fn promises_all_without(&self, node: Option<NodeId>, with_mirrors: bool) -> Checked<bool> {
        let rows = self.rows()?;
        let is_there = |id: NodeId| Some(id) != node && !self.nodes[&id].is_lost;
        let has_own = rows.volumes().iter().all(|record| record.replicas().any(is_there));
        let has_mirror = |volume: VolumeId| {
            let mut kept = rows.replaced_files().filter(|file| file.volume == volume && file.whole && !file.dropped);
            let mut held = rows.mirrors().filter(|(mirror, _, is_whole)| *mirror == volume && *is_whole);
            kept.any(|file| is_there(file.node)) || held.any(|(_, holder, _)| is_there(holder))
        };
        Ok(has_own && (!with_mirrors || rows.mirrors().all(|(volume, ..)| has_mirror(volume))))
    }

    /// Checks that every volume has a complete file on some disk, or can be fetched again.
    fn check_files(&self) -> Checked {
        let rows = self.rows()?;
        let own = rows.volumes().iter().map(|record| record.id);
        let mirrored = rows.mirrors().map(|(volume, ..)| volume).filter(|_| self.source_is_lost);
        for volume in own.chain(mirrored) {
            if !self.nodes.values().any(|node| node.files.get(&volume) == Some(&true)) {
                return Err(Violation::new("C2", format!("the last complete file of volume {volume} is gone")));
            }
        }
        Ok(())
    }

    fn standing(&self, node: &Host) -> Standing {
        match node.away_since.map(|since| self.now - since) {
            None => Standing::Live,
            Some(away) if away >= GONE_AFTER => Standing::Gone,
            Some(away) if away >= SILENT_AFTER => Standing::Silent,
            Some(_) => Standing::Missed,
        }
    }

    /// Runs one planning round of the leader. Returns whether there was anything to do.
    fn plan(&mut self, rng: &mut Random) -> Checked<bool> {
        let rows = self.rows()?;
        let nodes = self.nodes.iter().map(|(id, node)| {
            let (rack, standing, draining) = (node.rack.clone(), self.standing(node), node.is_draining);
            (*id, RepairNode { rack, standing, draining, free_bytes: u64::MAX, ..RepairNode::default() })
        });
        let steps = plan_repair(&rows.state(nodes.collect()), BUDGET);
        for step in &steps {
            let Some(command) = rows.command(*step, Timestamp::from_raw(1)) else { continue };
            // Delaying `BeginCopy` must be safe. The command lists the replicas that the plan assumed, so the control
            // group refuses a stale plan.
            if matches!(command, Command::BeginCopy(_)) && rng.chance(300) {
                self.late.push(command);
            } else {
                self.commit(&command)?;
            }
        }
        Ok(!steps.is_empty())
    }

    /// Performs the copies and file deletions that the control group's rows assign to a node, as `repair::local` in
    /// `node/data/control` does. Returns whether there was any work.
    fn work(&mut self, id: NodeId, tally: &mut Tally) -> Checked<bool> {
        if self.nodes[&id].away_since.is_some() {
            return Ok(false);
        }
        let (rows, mut has_worked) = (self.rows()?, false);
        let copied: BTreeSet<VolumeId> = rows.copies().filter(|copy| copy.to == id).map(|copy| copy.volume).collect();
        let dropped = rows.replaced_files().filter(|file| file.node == id && file.dropped);
        for volume in dropped.map(|file| file.volume).filter(|volume| !copied.contains(volume)) {
            self.node(id).files.remove(&volume);
            tally.add("C2 a replaced file is not the last one", 1);
            self.check_files()?;
            self.commit(&Command::FilesDropped { node: id, volumes: vec![volume] })?;
            has_worked = true;
        }
        let held = rows.volumes().iter().filter(|record| record.replicas().any(|holder| holder == id));
        for volume in held.map(|record| record.id).chain(copied.iter().copied()) {
            let is_source = |node: &Host| node.away_since.is_none() && node.files.get(&volume) == Some(&true);
            if self.nodes[&id].files.get(&volume) != Some(&true) && self.nodes.values().any(is_source) {
                self.node(id).files.insert(volume, true);
                has_worked = true;
            }
            if copied.contains(&volume) && self.nodes[&id].files.get(&volume) == Some(&true) {
                self.commit(&Command::FinishCopy { volume, to: id })?;
                tally.add("… repair copies completed", 1);
                has_worked = true;
            }
        }
        for (volume, ..) in rows.mirrors().filter(|(_, holder, is_whole)| *holder == id && !is_whole) {
            if !self.source_is_lost {
                self.node(id).files.insert(volume, true);
            }
            if self.nodes[&id].files.get(&volume) == Some(&true) {
                self.commit(&Command::CompleteMirrors { node: id, volumes: vec![volume] })?;
                has_worked = true;
            }
        }
        Ok(has_worked)
    }

    /// All nodes that still have a disk return, and nothing else fails. In the end, each volume must be complete on the
    /// nodes that the rows name, and on no others.
    fn heal(&mut self, tally: &mut Tally) -> Checked {
        self.late.clear();
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        for id in &ids {
            self.commit(&Command::DrainNode { node: *id, draining: false })?;
            let node = self.node(*id);
            node.is_draining = false;
            if !node.is_lost {
                node.away_since = None;
            }
        }
        self.now += GONE_AFTER;
        let mut rng = crate::seeded(u64::from(self.now));
        for _ in 0..ROUNDS_MAX {
            let mut has_worked = self.plan(&mut rng)?;
            for command in std::mem::take(&mut self.late) {
                self.commit(&command)?;
            }
            for id in &ids {
                has_worked |= self.work(*id, tally)?;
            }
            if !has_worked {
                return self.check_end(tally);
            }
        }
        Err(Violation::new("C8", format!("repair does not end in {ROUNDS_MAX} rounds")))
    }

    fn check_end(&self, tally: &mut Tally) -> Checked {
        let rows = self.rows()?;
        let replicas = || rows.volumes().iter().flat_map(|record| record.replicas().map(|node| (record.id, node)));
        let mirrors = || rows.mirrors().map(|(volume, node, _)| (volume, node));
        // Nothing can be fetched from a lost datacenter, so the mirrors of its volumes need not be complete.
        let fetched = mirrors().filter(|_| !self.source_is_lost);
        for (volume, id) in replicas().chain(fetched) {
            let node = &self.nodes[&id];
            if !node.is_lost && node.files.get(&volume) != Some(&true) {
                return Err(Violation::new("C8", format!("node {id} has no complete file of volume {volume}")));
            }
        }
        let kept = rows.replaced_files().map(|file| (file.volume, file.node));
        let known: BTreeSet<(VolumeId, NodeId)> = replicas().chain(mirrors()).chain(kept).collect();
        for (id, node) in &self.nodes {
            if let Some(volume) = node.files.keys().find(|volume| !known.contains(&(**volume, *id))) {
                let what = format!("the file of volume {volume} on node {id} belongs to no row");
                return Err(Violation::new("C8", what));
            }
        }
        tally.add("C8 every volume is whole after repair", 1);
        Ok(())
    }
}
