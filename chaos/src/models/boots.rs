//! Simulates one raft group in which disks are replaced and nodes boot in any order. It tests the production code that
//! decides which nodes must confirm a boot (`meridian_topology::awaited_confirmations`).
//!
//! Many groups are simulated for each seed. Logs are compared as in raft, by their last term and their length. A log
//! contains the writes and the registrations of nodes.
//!
//! Invariant: only a minority of the nodes of a group ever lose their disks.

use std::collections::{BTreeMap, BTreeSet};

use meridian_env::Random;
use meridian_topology::{Boot, DiskState, awaited_confirmations};
use meridian_types::NodeId;

use crate::tally::Tally;
use crate::{Checked, Violation};

/// Number of groups per seed, and of steps per group.
const GROUPS: u32 = 40;
const STEPS: u32 = 80;

#[derive(Debug, Clone, PartialEq, Eq)]
enum Command {
    Register(NodeId),
    Write(u64),
}

#[derive(Debug, Clone, Default)]
struct Node {
    /// Log entries with their terms. In this simulation, a node that has voted always has entries. So an empty log
    /// stands for an unused disk.
    log: Vec<(u64, Command)>,
    alive: bool,
    /// Other nodes have confirmed this boot, so the node votes.
    votes: bool,
    /// The node is not allowed to start again, because it has lost its disk and is still registered in the logs of
    /// other nodes.
    refused: bool,
}

impl Node {
    fn disk(&self) -> DiskState {
        if self.log.is_empty() { DiskState::Unused } else { DiskState::Intact }
    }

    fn remembers(&self, node: NodeId) -> bool {
        self.log.iter().any(|(_, command)| *command == Command::Register(node))
    }
}

struct Group {
    nodes: BTreeMap<NodeId, Node>,
    acknowledged: Vec<u64>,
    term: u64,
    disks_lost: usize,
}

/// Runs the groups of a seed.
pub fn run(seed: u64, tally: &mut Tally) -> Checked {
    let mut rng = crate::seeded(seed ^ u64::from(GROUPS));
    for _ in 0..GROUPS {
        let count = if rng.chance(500) { 3 } else { 5 };
        let nodes = (1..=count).map(|id| (NodeId(id), Node::default())).collect();
        let mut group = Group { nodes, acknowledged: Vec::new(), term: 0, disks_lost: 0 };
        for _ in 0..STEPS {
            group.step(&mut rng, tally)?;
        }
    }
    Ok(())
}

impl Group {
    fn step(&mut self, rng: &mut Random, tally: &mut Tally) -> Checked {
        let ids: BTreeSet<NodeId> = self.nodes.keys().copied().collect();
        let chosen = NodeId(1 + rng.below(ids.len() as u64) as u32);
        let minority = (ids.len() - 1) / 2;
        match rng.below(10) {
            0 => self.nodes.values_mut().for_each(|node| (node.alive, node.votes) = (false, false)),
            1 | 2 => {
                let node = self.nodes.get_mut(&chosen).expect("a node of the group");
                (node.alive, node.votes) = (false, false);
                if rng.chance(300) && self.disks_lost < minority && !node.log.is_empty() {
                    node.log.clear();
                    self.disks_lost += 1;
                    tally.add("disk: replaced", 1);
                }
            }
            3..=6 => {
                let node = self.nodes.get_mut(&chosen).expect("a node of the group");
                node.alive = !node.refused;
                self.boot(chosen, &ids, rng);
            }
            _ => self.write(rng, tally)?,
        }
        Ok(())
    }

    /// Boots the node `own`. The node queries the other nodes for the state of their disks. It also checks whether
    /// their logs show that it registered during an earlier boot. Some responses are lost.
    fn boot(&mut self, own: NodeId, ids: &BTreeSet<NodeId>, rng: &mut Random) {
        let responds = |id: &NodeId, node: &Node, rng: &mut Random| *id != own && node.alive && !rng.chance(100);
        let responded: Vec<_> = self.nodes.iter().filter(|(id, node)| responds(id, node, rng)).collect();
        let is_remembered = responded.iter().any(|(_, node)| node.remembers(own));
        let disks = responded.iter().map(|(id, node)| (**id, node.disk())).collect();
        let disk = self.nodes[&own].disk();
        let is_confirmed = awaited_confirmations(Boot { node: own, disk, voters: ids, nodes: ids }, &disks).is_empty();
        let node = self.nodes.get_mut(&own).expect("a node of the group");
        if disk == DiskState::Unused && is_remembered {
            (node.refused, node.alive) = (true, false);
        }
        node.votes = node.alive && is_confirmed;
    }

    /// A majority elects the voter with the most up-to-date log, and commits a write.
    fn write(&mut self, rng: &mut Random, tally: &mut Tally) -> Checked {
        let mut voters: Vec<NodeId> = self.nodes.iter().filter(|(_, node)| node.votes).map(|(id, _)| *id).collect();
        let majority = self.nodes.len() / 2 + 1;
        if voters.len() < majority {
            return Ok(());
        }
        while voters.len() > majority && rng.chance(500) {
            voters.remove(rng.index(voters.len()));
        }
        let reach = |id: &NodeId| (self.nodes[id].log.last().map(|(term, _)| *term), self.nodes[id].log.len());
        let leader = *voters.iter().max_by_key(|id| reach(id)).expect("a majority");
        let mut log = self.nodes[&leader].log.clone();
        tally.add("C2 confirmed disks hold all that was acknowledged", 1);
        for write in &self.acknowledged {
            if !log.iter().any(|(_, command)| *command == Command::Write(*write)) {
                let what = format!("write {write} was acknowledged, but node {leader} leads {voters:?} without it");
                return Err(Violation::new("C2", what));
            }
        }
        self.term += 1;
        for id in &voters {
            if !self.nodes[&leader].remembers(*id) {
                log.push((self.term, Command::Register(*id)));
            }
        }
        let write = self.term;
        log.push((self.term, Command::Write(write)));
        for id in &voters {
            self.nodes.get_mut(id).expect("a voter").log.clone_from(&log);
        }
        self.acknowledged.push(write);
        Ok(())
    }
}
