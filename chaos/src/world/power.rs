//! Power failures and restarts, and disks that are restored from an old copy.
//!
//! Invariants: a crash loses only what was not synced; a restored datacenter starts a new replication log (a new
//! *incarnation*) and closes its old volumes for appends (rollback-detected).

use crate::world::blob_lane::DRIVER;
use crate::world::datacenter::Place;
use crate::world::workload::State;
use crate::world::{Event, World};
use crate::{Checked, NODES};

/// How long a datacenter is down while its disks are restored. Every clock that issues stamps (the timestamps of
/// writes) is ahead of true time by less than this duration. So the stamps issued after the restore are greater than
/// the stamps that were lost.
const RESTORE_MS: u64 = 5_000;
/// Maximum error of a clock at a boot. A node may issue stamps with this error before it has compared its clock with
/// its peers. Such stamps can be in the future. The limit ensures that the simulation's true time passes these stamps
/// before the run ends.
const BOOT_OFFSET_MS_MAX: i64 = 4_000;

impl World {
    /// A node loses power, and restarts after `down_ms`.
    pub fn crash(&mut self, datacenter: usize, node: usize, down_ms: u64) -> Checked {
        let bound_arrived = self.rng.chance(500);
        let subject = &mut self.datacenters[datacenter].nodes[node];
        if !subject.alive {
            return Ok(());
        }
        subject.crash(bound_arrived);
        let life = subject.life;
        for volume in self.datacenters[datacenter].registry.volumes.values_mut() {
            if volume.primary == node && !volume.sealed && volume.replicas.is_none() {
                volume.crash(self.rng.chance(500));
            }
        }
        self.crash_replicas(datacenter, node);
        if node == DRIVER {
            self.crash_blob_lane(datacenter);
        }
        for group in 0..=self.partitions {
            let place = Place { datacenter, group };
            if self.group(place).leader == Some(node) {
                self.lose_leader(place)?;
            }
        }
        self.schedule(down_ms, Event::NodeUp { datacenter, node, life });
        Ok(())
    }

    pub fn node_up(&mut self, datacenter: usize, node: usize, life: u32) -> Checked {
        let now_ms = self.now_ms;
        let subject = &mut self.datacenters[datacenter].nodes[node];
        if subject.alive || subject.life != life {
            return Ok(());
        }
        if (subject.offset_ms - subject.offset_base_ms).abs() > BOOT_OFFSET_MS_MAX {
            subject.offset_ms = subject.offset_base_ms; // a boot corrects any larger clock error
        }
        subject.restart(now_ms);
        if node == DRIVER {
            self.restart_stable(datacenter)?;
        }
        self.restart_replicas(datacenter, node)?;
        let subject = &mut self.datacenters[datacenter].nodes[node];
        self.believed_offset_ms_max = self.believed_offset_ms_max.max(subject.offset_ms);
        for group in 0..=self.partitions {
            let place = Place { datacenter, group };
            let (term, after_ms) = (self.group(place).term, self.rng.between(20, 200));
            if self.group(place).leader.is_none() {
                self.schedule(after_ms, Event::Election { place, term });
            }
        }
        Ok(())
    }

    /// Restores all disks of a datacenter from an earlier copy, and restarts the datacenter (rollback-detected).
    /// Everything that it acknowledged after the copy was taken is lost. Each node counts its starts on disk. The lower
    /// counts reveal the restore, so the datacenter starts a new incarnation of its log.
    pub fn restore_disks(&mut self, datacenter: usize) -> Checked {
        let Some(copy) = self.disk_copies.remove(&datacenter) else { return Ok(()) };
        if self.datacenters[datacenter].members.is_empty() {
            return Ok(()); // it has not joined yet
        }
        self.tally.add("disk: restored", 1);
        self.end_sessions();
        for node in 0..NODES {
            self.crash(datacenter, node, RESTORE_MS)?;
            let (alive, life) =
                (self.datacenters[datacenter].nodes[node].alive, self.datacenters[datacenter].nodes[node].life);
            debug_assert!(!alive, "the node must be down after a crash");
            // A node that was already down has a pending restart. Incrementing `life` cancels that restart.
            self.datacenters[datacenter].nodes[node].life = life + 1;
            self.schedule(RESTORE_MS, Event::NodeUp { datacenter, node, life: life + 1 });
        }
        self.datacenters[datacenter].restore(&copy);
        self.datacenters[datacenter].incarnation.0 += 1;
        for (operation_index, operation) in self.operations.iter_mut().enumerate() {
            if operation.datacenter != datacenter {
                continue;
            }
            match operation.state {
                State::Acknowledged(stamp) if copy.model.groups[operation.group].applied.contains(&stamp) => {}
                State::Refused => {}
                State::Acknowledged(_) | State::Running | State::Unknown => {
                    operation.forgotten = true;
                    operation.state = State::Unknown;
                    self.oracle.commits.remove(&operation_index);
                }
            }
        }
        for group in &mut self.datacenters[datacenter].groups {
            group.queue.clear();
        }
        self.oracle.datacenters[datacenter] = copy.model;
        Ok(())
    }
}
