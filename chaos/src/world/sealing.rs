//! Seals a volume with two replicas, that is, ends its appends and fixes its final length. The length is decided by
//! `Sealing`, the same code that the server uses. This module is the simulation's counterpart of `node/data/control`
//! and `node/data/replicas` (seal-keeps-acknowledged).
//!
//! The control group is the raft group that manages the volumes of a datacenter. It sends a *fence request* to the
//! nodes of both replicas. A node that receives the request refuses further appends and reports the length of its
//! replica. Some requests are lost. The control group chooses the final length from the responses that arrive. If no
//! node reports a complete replica, the volume stays in the state *sealing*, and the control group retries.
//!
//! Invariants: a fenced replica first finishes its write in progress, then records the volume's new epoch (a counter
//! that sealing increases), and only then reports its length. The sealed length includes all bytes that were committed.

use meridian_replicas::protocol::primary::Event as PrimaryEvent;
use meridian_replicas::protocol::sealing::{FenceResponse, Sealing};
use meridian_replicas::protocol::secondary::Event as SecondaryEvent;
use meridian_types::{NodeId, VolumeId};

use crate::world::World;
use crate::world::replicas::{SEALED, Step};
use crate::{Checked, NODES, Violation};

/// Latency between the control group and a node, in milliseconds.
const CALL_MS: (u64, u64) = (1, 60);
/// Probability, per thousand, that a fence request is lost.
const LOST_PER_MILLE: u64 = 200;
/// Minimum and maximum time that the control group waits for responses before it decides. The pause before a retry has
/// the same range.
const DECIDE_MS: (u64, u64) = (150, 400);

impl World {
    /// Schedules the sealing of a volume, unless that was already done.
    pub fn give_up(&mut self, datacenter: usize, volume: VolumeId) {
        let Some(subject) = self.datacenters[datacenter].registry.volumes.get_mut(&volume) else { return };
        let Some(replicas) = subject.replicas.as_mut().filter(|replicas| !replicas.given_up) else { return };
        replicas.given_up = true;
        let after_ms = self.rng.between(CALL_MS.0, DECIDE_MS.1);
        self.schedule_replicas(after_ms, datacenter, volume, Step::Seal);
    }

    /// Seals a volume under load. In a real cluster, this happens when an operator drains a node of the volume, or when
    /// the volume's primary replica does not respond for a while.
    pub fn give_up_under_load(&mut self, datacenter: usize) {
        let is_busy = |volume: &&crate::world::volume::Volume| volume.is_open() && volume.replicas.is_some();
        let found = self.datacenters[datacenter].registry.volumes.values().find(is_busy).map(|volume| volume.id);
        if let Some(volume) = found {
            self.tally.add("volume: sealed under load", 1);
            self.give_up(datacenter, volume);
        }
    }

    pub fn seal(&mut self, datacenter: usize, volume: VolumeId) -> Checked {
        let plant = self.plant();
        let Some(subject) = self.datacenters[datacenter].registry.volumes.get_mut(&volume) else { return Ok(()) };
        let is_sealed = subject.sealed;
        let Some(replicas) = subject.replicas.as_mut().filter(|_| !is_sealed) else { return Ok(()) };
        match replicas.seal.take() {
            None => {
                replicas.seal = Some(Sealing::planted(plant, SEALED, (0..NODES).map(|node| NodeId(node as u32)), 0));
                for node in 0..NODES {
                    if !self.rng.chance(LOST_PER_MILLE) {
                        let after_ms = self.rng.between(CALL_MS.0, CALL_MS.1);
                        self.schedule_replicas(after_ms, datacenter, volume, Step::Fence { node });
                    }
                }
            }
            // Choose the length from the responses that have arrived. If no node has reported a complete replica, the
            // next step sends all requests again.
            Some(seal) => match seal.decide() {
                Ok(decision) => {
                    self.tally.add("C2 a sealed length holds all that was committed (seal-keeps-acknowledged)", 1);
                    if decision.length < subject.committed {
                        let what = format!(
                            "{volume:?} of {datacenter} is sealed at {} bytes, {} were acknowledged",
                            decision.length, subject.committed
                        );
                        return Err(Violation::new("C2 (seal-keeps-acknowledged)", what));
                    }
                    self.tally.add("… seals without a replica", u64::from(decision.complete.len() < NODES));
                    subject.seal_at(decision.length);
                    return Ok(());
                }
                Err(_) => self.tally.add("… seals without a decision on the length", 1),
            },
        }
        let after_ms = self.rng.between(DECIDE_MS.0, DECIDE_MS.1);
        self.schedule_replicas(after_ms, datacenter, volume, Step::Seal);
        Ok(())
    }

    /// Delivers a fence request to a node, which records the epoch and reports the length of its replica. A node that
    /// is down does not respond.
    pub fn fence_replica(&mut self, datacenter: usize, volume: VolumeId, node: usize) -> Checked {
        if !self.datacenters[datacenter].nodes[node].alive {
            return Ok(());
        }
        // Loop, because the end of one write may start the write of a queued batch.
        while self.has_write(datacenter, volume, node) {
            self.end_write(datacenter, volume, node)?;
        }
        let Some(subject) = self.datacenters[datacenter].registry.volumes.get_mut(&volume) else { return Ok(()) };
        let is_primary = subject.primary == node;
        let Some(replicas) = &mut subject.replicas else { return Ok(()) };
        let file = &mut replicas.files[node];
        let response = if file.missing {
            FenceResponse::Incomplete { reason: "it has no file".to_owned() }
        } else {
            file.fenced = true;
            FenceResponse::Report { epoch: SEALED, length: file.durable, committed: file.committed }
        };
        if is_primary {
            self.primary(datacenter, volume, PrimaryEvent::Fenced)?;
        } else {
            self.secondary(datacenter, volume, SecondaryEvent::Fenced { epoch: SEALED })?;
        }
        let after_ms = self.rng.between(CALL_MS.0, CALL_MS.1);
        self.schedule_replicas(after_ms, datacenter, volume, Step::Fenced { node, response });
        Ok(())
    }

    fn has_write(&self, datacenter: usize, volume: VolumeId, node: usize) -> bool {
        let subject = self.datacenters[datacenter].registry.volumes.get(&volume);
        let replicas = subject.and_then(|volume| volume.replicas.as_ref());
        replicas.is_some_and(|replicas| replicas.files[node].writing.is_some())
    }
}
