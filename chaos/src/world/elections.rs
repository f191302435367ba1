//! Simulates leader elections and the closing of timestamps. A stamp is the timestamp of a change. To close a timestamp
//! means to promise that all later stamps are above it.
//!
//! Invariants: before a new leader issues a stamp, it commits the entries of its predecessor and advances its clock to
//! the group's greatest stamp (stamps-only-rise). A proposal with an unknown outcome is retried under the same request
//! id (retry-under-request-id). A closed timestamp is committed before it is sent to another datacenter.

use meridian_index::{Command, queries};
use meridian_replicator::{ClockError, Event as StreamEvent};

use crate::group::Carries;
use crate::world::datacenter::Place;
use crate::world::{Event, World};
use crate::{Checked, DATACENTERS, NODES, unreadable};

impl World {
    /// Removes a group's leader, as after a crash or a transfer of leadership. Any prefix of the group's uncommitted
    /// entries may survive.
    pub fn lose_leader(&mut self, place: Place) -> Checked {
        let uncommitted = self.group(place).uncommitted();
        let kept = self.rng.index(uncommitted + 1);
        self.tally.add("… un-synced commands survived", kept as u64);
        self.tally.add("… un-synced commands lost", (uncommitted - kept) as u64);
        let group = self.group(place);
        group.term += 1;
        group.leader = None;
        group.commit_at_ms = 0;
        group.parked.clear();
        let mut unknown = Vec::new();
        for carries in group.cut_suffix(kept) {
            if let Carries::Local(proposed) = carries {
                unknown.extend(proposed.into_iter().filter(|proposed| proposed.awaited));
            }
        }
        let applied = group.applied;
        for slot in group.log.iter_mut().skip(applied) {
            match &mut slot.carries {
                Carries::Local(proposed) => {
                    unknown.extend(proposed.iter().filter(|proposed| proposed.awaited).cloned());
                    proposed.iter_mut().for_each(|proposed| proposed.awaited = false);
                }
                Carries::Remote { awaited, .. } => *awaited = false,
                Carries::WriteFreeze { .. } | Carries::Nothing => {}
            }
        }
        if self.options.bug.is_none() {
            self.tally.add("C2 replay after a crash", 1);
            self.group(place).check_replay()?;
        }
        for proposed in unknown {
            self.outcome_unknown(proposed.request.operation_index);
        }
        for source in (0..DATACENTERS).filter(|source| *source != place.datacenter) {
            self.datacenters[place.datacenter].sources[source].lanes[place.group].call = None;
            self.step_stream(place, source, StreamEvent::LeadershipLost)?;
        }
        let (term, after_ms) = (self.group(place).term, self.rng.between(60, 400));
        self.schedule(after_ms, Event::Election { place, term });
        Ok(())
    }

    /// Makes a live node the leader. The new leader commits the entries of its predecessor before it serves requests
    /// (stamps-only-rise).
    pub fn elect(&mut self, place: Place, term: u64) -> Checked {
        let group = self.group(place);
        if group.term != term || group.leader.is_some() {
            return Ok(());
        }
        let preferred = self.rng.index(NODES);
        let Some(leader) = self.datacenters[place.datacenter].live_node(preferred) else { return Ok(()) };
        self.group(place).leader = Some(leader);
        self.apply_through(place, u64::MAX)?;
        let state = self.state(place)?;
        self.datacenters[place.datacenter].nodes[leader].guard.observe(state.greatest);
        let to = self.datacenters[place.datacenter].incarnation;
        if to > state.incarnation {
            self.append(place, &Command::RaiseIncarnation { to }, Carries::Nothing);
        }
        for source in (0..DATACENTERS).filter(|source| *source != place.datacenter) {
            let id = self.datacenters[source].id;
            let cursor = queries::cursor(&self.group(place).kv, id).map_err(unreadable)?;
            self.step_stream(place, source, StreamEvent::Started { cursor })?;
        }
        self.pump(place)
    }

    /// Advances the closed timestamps of the groups, the volumes and the volume registry, so that an idle datacenter
    /// does not appear to lag.
    pub fn close_tick(&mut self, datacenter: usize) {
        let after_ms = self.rng.between(900, 1500);
        self.schedule(after_ms, Event::CloseTick { datacenter });
        let preferred = self.rng.index(NODES);
        let closer = self.datacenters[datacenter].live_node(preferred);
        for node in 0..NODES {
            self.close(datacenter, node, closer == Some(node));
        }
    }

    /// Takes a new stamp from the clock of `node`, and makes it the closed timestamp of each volume whose primary
    /// replica is on that node. Retries later if the clock can't issue a stamp yet. If `whole` is set, also advances
    /// the closed timestamps of the registry and all groups.
    ///
    /// A volume's closed timestamp must come from its primary. After a restart, the primary guarantees only that its
    /// new stamps are above its own earlier stamps. If another node had chosen the closed timestamp, the new stamps
    /// could be below that timestamp.
    pub fn close(&mut self, datacenter: usize, node: usize, whole: bool) {
        if !self.datacenters[datacenter].nodes[node].alive {
            return;
        }
        let at = match self.node_stamp(datacenter, node) {
            Ok(at) => at,
            Err(ClockError::WaitForBound { wait_ms, .. } | ClockError::RestartWait { wait_ms, .. }) => {
                self.schedule(wait_ms.max(2), Event::Close { datacenter, node, whole });
                return;
            }
            Err(_) => return, // another clock may succeed at the next tick
        };
        let registry = &mut self.datacenters[datacenter].registry;
        for volume in registry.volumes.values_mut().filter(|volume| !volume.sealed && volume.primary == node) {
            volume.close_through(at);
        }
        if !whole {
            return;
        }
        registry.closed = registry.closed.max(at);
        for group in 0..=self.partitions {
            let place = Place { datacenter, group };
            if let Some(leader) = self.group(place).leader {
                self.datacenters[datacenter].nodes[leader].guard.observe(at);
                self.append(place, &Command::Close(at), Carries::Nothing);
            }
        }
    }
}
