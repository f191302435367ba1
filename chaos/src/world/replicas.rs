//! Simulates a volume with two replicas, one on each of the two nodes of its datacenter. It runs the production state
//! machines of `meridian-replicas` over models of files, syncs and calls. The primary replica receives each new
//! needle (blob) and sends it to the secondary. The module `sealing` simulates how such a volume is sealed (permanently
//! closed for appends).
//!
//! Bytes are counted and never stored. Invariants: a file contains what was synced, and the write in progress survives
//! a crash either completely or not at all. Every call ends with a response or an error. A needle counts as stored only
//! after the primary's `Commit` effect.

use std::collections::{BTreeMap, VecDeque};

use meridian_replicas::protocol::Session;
use meridian_replicas::protocol::primary::{Effect as PrimaryEffect, Event as PrimaryEvent, Primary};
use meridian_replicas::protocol::sealing::{FenceResponse, Sealing};
use meridian_replicas::protocol::secondary::{Effect, Event as SecondaryEvent, Refused, Secondary};
use meridian_types::{Epoch, NodeId, VolumeId};

use crate::planted::Sown;
use crate::world::{Event, World};
use crate::{Checked, NODES, Violation};

/// Every append carries the volume's epoch, and a replica refuses appends of an older epoch. All appends here use the
/// epoch `FIRST`. Sealing raises the volume's epoch to `SEALED`.
pub const FIRST: Epoch = Epoch(1);
pub const SEALED: Epoch = Epoch(2);
/// Latency between two nodes of a datacenter, in milliseconds.
const CALL_MS: (u64, u64) = (1, 4);
/// Timeout of a call.
const CALL_DEADLINE_MS: u64 = 400;

/// An event at the replicas of one volume.
#[derive(Debug, Clone)]
pub enum Step {
    /// The volume is created, and its primary starts.
    Start,
    /// A call reaches the secondary.
    Called {
        request: u64,
    },
    /// The primary receives the result of a call.
    Received {
        request: u64,
        event: PrimaryEvent,
    },
    TimedOut {
        request: u64,
    },
    /// A write has ended.
    Written {
        node: usize,
        life: u32,
        to: u64,
    },
    /// The control group starts or continues to seal the volume.
    Seal,
    /// The fence request reaches a node. This request begins the seal, and makes the replica refuse further appends.
    Fence {
        node: usize,
    },
    /// The response to the fence request reaches the control group.
    Fenced {
        node: usize,
        response: FenceResponse,
    },
}

/// One replica's file.
#[derive(Debug, Clone, Default)]
pub struct ReplicaFile {
    /// The disk was wiped.
    pub missing: bool,
    pub durable: u64,
    pub committed: u64,
    pub fenced: bool,
    /// The end offset of the write in progress, and the id of the request that caused the write. The id is 0 on the
    /// primary.
    pub writing: Option<(u64, u64)>,
}

/// A call from the primary to the secondary that has no response yet.
#[derive(Debug, Clone)]
struct Sent {
    event: SecondaryEvent,
    attempt: u32,
    primary_life: u32,
}

#[derive(Debug, Clone)]
pub struct Replicas {
    pub files: [ReplicaFile; NODES],
    pub primary: Option<Primary>,
    pub secondary: Option<Secondary<Sown>>,
    /// The end offset and the operation index of each needle that is appended but not committed yet.
    waiting: VecDeque<(u64, usize)>,
    /// Maps the end offset of each batch to its start offset.
    batches: BTreeMap<u64, u64>,
    sent: BTreeMap<u64, Sent>,
    pub seal: Option<Sealing<Sown>>,
    /// The control group has decided to seal the volume.
    pub given_up: bool,
}

impl Replicas {
    pub fn new(primary: usize, plant: Sown) -> Self {
        Self {
            files: Default::default(),
            primary: Some(Primary::new([NodeId(other(primary) as u32)], 0, 0)),
            secondary: Some(Secondary::planted(plant, FIRST, 0, 0)),
            waiting: VecDeque::new(),
            batches: BTreeMap::new(),
            sent: BTreeMap::new(),
            seal: None,
            given_up: false,
        }
    }
}

impl Replicas {
    /// Whether the volume has a primary that accepts appends, or that will accept them once it has started.
    pub fn has_primary(&self) -> bool {
        self.primary.as_ref().is_some_and(|primary| !primary.is_ended())
    }
}

fn other(node: usize) -> usize {
    NODES - 1 - node
}

impl World {
    pub fn schedule_replicas(&mut self, after_ms: u64, datacenter: usize, volume: VolumeId, step: Step) {
        self.schedule(after_ms, Event::Replicas { datacenter, volume, step: Box::new(step) });
    }

    fn replicas(&mut self, datacenter: usize, volume: VolumeId) -> Option<&mut Replicas> {
        self.datacenters[datacenter].registry.volumes.get_mut(&volume)?.replicas.as_mut()
    }

    pub fn step_replicas(&mut self, datacenter: usize, volume: VolumeId, step: Step) -> Checked {
        let Some(subject) = self.datacenters[datacenter].registry.volumes.get(&volume) else { return Ok(()) };
        let primary = subject.primary;
        let life = |node: usize| self.datacenters[datacenter].nodes[node].life;
        let (primary_life, is_up) = (life(primary), |node: usize| self.datacenters[datacenter].nodes[node].alive);
        let (secondary_is_up, own_life) = (is_up(other(primary)), [life(0), life(1)]);
        let Some(replicas) = self.replicas(datacenter, volume) else { return Ok(()) };
        match step {
            Step::Start => self.start_primary(datacenter, volume),
            Step::Called { request } => {
                let Some(sent) = replicas.sent.get(&request).cloned() else { return Ok(()) };
                if !secondary_is_up || replicas.secondary.is_none() {
                    let reason = "it does not have the volume".to_owned();
                    let event = PrimaryEvent::LinkFailed { node: NodeId(other(primary) as u32), reason };
                    return self.response(datacenter, volume, request, event);
                }
                self.secondary(datacenter, volume, sent.event)
            }
            Step::Received { request, event } => match replicas.sent.remove(&request) {
                Some(sent) if sent.primary_life == primary_life => self.primary(datacenter, volume, event),
                _ => Ok(()),
            },
            Step::TimedOut { request } => {
                if !replicas.sent.contains_key(&request) {
                    return Ok(());
                }
                let (node, reason) = (NodeId(other(primary) as u32), "its deadline passed".to_owned());
                self.response(datacenter, volume, request, PrimaryEvent::LinkFailed { node, reason })
            }
            Step::Written { node, life, to } => {
                let is_current = replicas.files[node].writing.is_some_and(|(writing, _)| writing == to);
                if own_life[node] != life || !is_current {
                    return Ok(());
                }
                self.end_write(datacenter, volume, node)
            }
            Step::Seal => self.seal(datacenter, volume),
            Step::Fence { node } => self.fence_replica(datacenter, volume, node),
            Step::Fenced { node, response } => {
                if let Some(seal) = &mut replicas.seal {
                    seal.responded(NodeId(node as u32), response);
                }
                Ok(())
            }
        }
    }

    /// The primary starts its replication session with the secondary.
    pub fn start_primary(&mut self, datacenter: usize, volume: VolumeId) -> Checked {
        self.primary(datacenter, volume, PrimaryEvent::Start)
    }

    /// Whether the primary accepts a needle now; otherwise the caller should retry soon.
    pub fn has_room(&self, datacenter: usize, volume: VolumeId) -> bool {
        let Some(subject) = self.datacenters[datacenter].registry.volumes.get(&volume) else { return false };
        let Some(replicas) = &subject.replicas else { return true };
        let is_idle = replicas.files[subject.primary].writing.is_none();
        is_idle && replicas.primary.as_ref().is_some_and(Primary::has_room)
    }

    /// Passes a new needle to the primary. The needle occupies the offsets `from..end`, directly after the previous
    /// needle.
    pub fn place(&mut self, datacenter: usize, volume: VolumeId, from: u64, end: u64, operation: usize) -> Checked {
        let Some(replicas) = self.replicas(datacenter, volume) else { return Ok(()) };
        replicas.batches.insert(end, from);
        replicas.waiting.push_back((end, operation));
        self.tally.add("… batches sent to a replica", 1);
        self.primary(datacenter, volume, PrimaryEvent::Placed { end })
    }

    pub fn primary(&mut self, datacenter: usize, volume: VolumeId, event: PrimaryEvent) -> Checked {
        let mut effects = Vec::new();
        let Some(core) = self.replicas(datacenter, volume).and_then(|replicas| replicas.primary.as_mut()) else {
            return Ok(());
        };
        core.step(event, &mut effects);
        for effect in effects {
            self.perform(datacenter, volume, effect)?;
        }
        Ok(())
    }

    fn perform(&mut self, datacenter: usize, volume: VolumeId, effect: PrimaryEffect) -> Checked {
        let request = self.name();
        let node = self.datacenters[datacenter].registry.volumes[&volume].primary;
        let life = self.datacenters[datacenter].nodes[node].life;
        let (epoch, session) = (FIRST, Session(u64::from(life) + 1));
        match effect {
            PrimaryEffect::Begin { attempt, .. } => {
                self.call(datacenter, volume, request, attempt, SecondaryEvent::Begin { request, epoch, session });
            }
            PrimaryEffect::Send { attempt, to, committed, .. } => {
                let Some(replicas) = self.replicas(datacenter, volume) else { return Ok(()) };
                let offset = replicas.batches.get(&to).copied().unwrap_or(0);
                let append = SecondaryEvent::Append { request, epoch, session, offset, to, committed };
                self.call(datacenter, volume, request, attempt, append);
            }
            PrimaryEffect::Notify { committed, .. } => {
                let notify = SecondaryEvent::Notify { request, epoch, session, committed };
                self.call(datacenter, volume, request, 0, notify);
            }
            PrimaryEffect::Write { to } => self.start_write(datacenter, volume, node, (to, 0)),
            PrimaryEffect::Commit { to } => return self.commit_needles(datacenter, volume, to),
            PrimaryEffect::Fail { .. } => {
                self.give_up(datacenter, volume);
                self.fail_needles(datacenter, volume);
            }
        }
        Ok(())
    }

    fn call(&mut self, datacenter: usize, volume: VolumeId, request: u64, attempt: u32, event: SecondaryEvent) {
        let node = self.datacenters[datacenter].registry.volumes[&volume].primary;
        let primary_life = self.datacenters[datacenter].nodes[node].life;
        let Some(replicas) = self.replicas(datacenter, volume) else { return };
        replicas.sent.insert(request, Sent { event, attempt, primary_life });
        let after_ms = self.rng.between(CALL_MS.0, CALL_MS.1);
        self.schedule_replicas(after_ms, datacenter, volume, Step::Called { request });
        self.schedule_replicas(CALL_DEADLINE_MS, datacenter, volume, Step::TimedOut { request });
    }

    fn response(&mut self, datacenter: usize, volume: VolumeId, request: u64, event: PrimaryEvent) -> Checked {
        let after_ms = self.rng.between(CALL_MS.0, CALL_MS.1);
        self.schedule_replicas(after_ms, datacenter, volume, Step::Received { request, event });
        Ok(())
    }

    pub fn secondary(&mut self, datacenter: usize, volume: VolumeId, event: SecondaryEvent) -> Checked {
        let node = other(self.datacenters[datacenter].registry.volumes[&volume].primary);
        let mut effects = Vec::new();
        let Some(core) = self.replicas(datacenter, volume).and_then(|replicas| replicas.secondary.as_mut()) else {
            return Ok(());
        };
        core.step(event, &mut effects);
        for effect in effects {
            let Some(replicas) = self.replicas(datacenter, volume) else { return Ok(()) };
            match effect {
                Effect::Write { request } => {
                    let Some(Sent { event: SecondaryEvent::Append { to, .. }, .. }) = replicas.sent.get(&request)
                    else {
                        // The primary has abandoned the request.
                        continue;
                    };
                    let to = *to;
                    self.start_write(datacenter, volume, node, (to, request));
                }
                Effect::Respond { request, outcome } => {
                    let Some(sent) = replicas.sent.get(&request) else { continue };
                    let (attempt, began) = (sent.attempt, matches!(sent.event, SecondaryEvent::Begin { .. }));
                    if attempt == 0 {
                        replicas.sent.remove(&request);
                        continue; // attempt 0 marks a notification, which gets no response
                    }
                    let of = NodeId(node as u32);
                    let event = match outcome {
                        Ok(end) if began => PrimaryEvent::Begun { node: of, attempt, end },
                        Ok(end) => PrimaryEvent::Acknowledged { node: of, end },
                        Err(Refused::UnknownSession) => PrimaryEvent::SessionLost { node: of, attempt },
                        Err(refused) => PrimaryEvent::LinkFailed { node: of, reason: refused.to_string() },
                    };
                    self.response(datacenter, volume, request, event)?;
                }
                Effect::Commit { to } => replicas.files[node].committed = to,
            }
        }
        Ok(())
    }

    fn start_write(&mut self, datacenter: usize, volume: VolumeId, node: usize, (to, request): (u64, u64)) {
        let life = self.datacenters[datacenter].nodes[node].life;
        let after_ms = self.sync_ms(datacenter);
        let Some(replicas) = self.replicas(datacenter, volume) else { return };
        replicas.files[node].writing = Some((to, request));
        self.schedule_replicas(after_ms, datacenter, volume, Step::Written { node, life, to });
    }

    pub fn end_write(&mut self, datacenter: usize, volume: VolumeId, node: usize) -> Checked {
        let primary = self.datacenters[datacenter].registry.volumes[&volume].primary;
        let Some(replicas) = self.replicas(datacenter, volume) else { return Ok(()) };
        let Some((end, _)) = replicas.files[node].writing.take() else { return Ok(()) };
        replicas.files[node].durable = end;
        if node == primary {
            self.primary(datacenter, volume, PrimaryEvent::Synced { end })
        } else {
            self.secondary(datacenter, volume, SecondaryEvent::Synced)
        }
    }

    /// Runs when all bytes up to the offset `to` are on both replicas. Reports the needles in that range as stored.
    fn commit_needles(&mut self, datacenter: usize, volume: VolumeId, to: u64) -> Checked {
        let Some(subject) = self.datacenters[datacenter].registry.volumes.get_mut(&volume) else { return Ok(()) };
        self.tally.add("C2 a sealed volume commits nothing late (seal-keeps-acknowledged)", 1);
        if subject.sealed && to > subject.committed {
            let what = format!("{volume:?} of {datacenter} is sealed at {} and commits {to}", subject.committed);
            return Err(Violation::new("C2 (seal-keeps-acknowledged)", what));
        }
        subject.synced(to);
        let node = subject.primary;
        let Some(replicas) = &mut subject.replicas else { return Ok(()) };
        self.tally.add("C2 what is committed is synced on every replica", 1);
        if let Some(behind) = replicas.files.iter().position(|file| !file.missing && file.durable < to) {
            let durable = replicas.files[behind].durable;
            let what = format!("{volume:?} of {datacenter} commits {to}, but node {behind} has synced only {durable}");
            return Err(Violation::new("C2 (promise 1)", what));
        }
        replicas.files[node].committed = to;
        let mut reported = Vec::new();
        while replicas.waiting.front().is_some_and(|(end, _)| *end <= to) {
            reported.extend(replicas.waiting.pop_front());
        }
        for (end, operation_index) in reported {
            if let Some((start, stamp)) = self.operations[operation_index].needle.take() {
                self.needle_stored(operation_index, volume, start..end, stamp);
            }
        }
        Ok(())
    }

    /// Fails the uncommitted needles of a volume. Their operations retry on another volume.
    fn fail_needles(&mut self, datacenter: usize, volume: VolumeId) {
        let Some(replicas) = self.replicas(datacenter, volume) else { return };
        for (_, operation_index) in std::mem::take(&mut replicas.waiting) {
            self.operations[operation_index].needle = None;
            let after_ms = self.rng.between(20, 200);
            self.schedule(after_ms, Event::Step { operation_index });
        }
    }

    /// Handles a node's power failure for all volumes that have two replicas.
    pub fn crash_replicas(&mut self, datacenter: usize, node: usize) {
        let volumes: Vec<VolumeId> = self.datacenters[datacenter].registry.volumes.keys().copied().collect();
        for volume in volumes {
            let (survives, keeps, gives_up) = (self.rng.chance(500), self.rng.below(3), self.rng.chance(500));
            let Some(subject) = self.datacenters[datacenter].registry.volumes.get_mut(&volume) else { continue };
            let (is_primary, is_sealed) = (subject.primary == node, subject.sealed);
            let Some(replicas) = &mut subject.replicas else { continue };
            let file = &mut replicas.files[node];
            if let Some((to, _)) = file.writing.take().filter(|_| survives) {
                file.durable = to;
            }
            file.committed = file.committed * keeps / 2; // a crash may lower the known committed length
            if is_primary {
                replicas.primary = None;
                replicas.sent.clear();
                self.fail_needles(datacenter, volume);
            } else {
                replicas.secondary = None;
            }
            if is_primary && gives_up && !is_sealed {
                self.give_up(datacenter, volume);
            }
        }
    }

    /// Resumes a node's replicas after a restart. A replica is skipped if its file is missing, or if its volume is
    /// sealed or is being sealed.
    pub fn restart_replicas(&mut self, datacenter: usize, node: usize) -> Checked {
        let plant = self.plant();
        let volumes: Vec<VolumeId> = self.datacenters[datacenter].registry.volumes.keys().copied().collect();
        for volume in volumes {
            let Some(subject) = self.datacenters[datacenter].registry.volumes.get_mut(&volume) else { continue };
            let is_primary = subject.primary == node;
            let Some(replicas) = &mut subject.replicas else { continue };
            let file = &replicas.files[node];
            let (durable, committed) = (file.durable, file.committed);
            if file.missing || file.fenced || subject.sealed {
                continue; // this replica accepts no more appends, so it needs no state machine
            }
            if !is_primary {
                replicas.secondary = Some(Secondary::planted(plant, FIRST, durable, committed));
            } else if !replicas.given_up {
                replicas.primary = Some(Primary::new([NodeId(other(node) as u32)], durable, committed));
                subject.cut_back_to(durable);
                self.start_primary(datacenter, volume)?;
            }
        }
        Ok(())
    }

    /// Wipes a node's disk, so that its replicas are lost. Volumes that are being sealed are left intact. In such a
    /// volume, this node's replica may be the only one that responded to the fence request. The response may have
    /// reported bytes that the other replica does not have. Wiping this node's replica would then be a second
    /// simultaneous failure.
    pub fn wipe_replicas(&mut self, datacenter: usize, node: usize) {
        let mut wiped = Vec::new();
        for volume in self.datacenters[datacenter].registry.volumes.values_mut() {
            let is_open = !volume.sealed;
            let Some(replicas) = &mut volume.replicas else { continue };
            if is_open && replicas.seal.is_some() {
                continue;
            }
            replicas.files[node] = ReplicaFile { missing: true, ..ReplicaFile::default() };
            wiped.push(volume.id);
        }
        self.tally.add("… replicas wiped", wiped.len() as u64);
        for volume in wiped {
            self.give_up(datacenter, volume); // no effect if it is already sealed
        }
    }
}
