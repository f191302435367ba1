//! Cleans up write freezes that were left behind (freeze-bucket-everywhere). A write freeze blocks writes to a bucket
//! during one attempt to delete the bucket or to move its home. The freeze is left behind if the coordinator of the
//! attempt crashes, or if the message to lift the freeze is lost. This is the simulation's counterpart of
//! `left_write_freezes` in `node/objects/object`.
//!
//! Invariants: an attempt is over once the coordinating datacenter has lifted the write freeze in its catalog (the
//! partition that stores buckets and users). Only that datacenter reports the outcome. After all faults have ended,
//! only deleted buckets have write freezes.

use std::collections::BTreeSet;

use meridian_index::{Command, WriteFreezeAttempt, WriteFreezeOutcome, queries};

use crate::group::Carries;
use crate::planted::ShellMistake;
use crate::world::datacenter::{Place, id_of};
use crate::world::network::Message;
use crate::world::{Event, World};
use crate::{Checked, DATACENTERS, unreadable};

/// Interval at which each datacenter checks its write freezes: minimum and maximum.
const TICK_MS: (u64, u64) = (80, 250);
/// Probability, per thousand checks, that an attempt is abandoned although its coordinator is still running.
const HASTY_PER_MILLE: u64 = 20;

impl World {
    /// Abandons the attempts that have no coordinator. Then requests the outcome of each attempt that has a write
    /// freeze in this datacenter.
    pub fn write_freeze_tick(&mut self, datacenter: usize) -> Checked {
        let after_ms = self.rng.between(TICK_MS.0, TICK_MS.1);
        self.schedule(after_ms, Event::WriteFreezeTick { datacenter });
        if self.datacenters[datacenter].is_down() {
            return Ok(());
        }
        for (bucket, attempt) in self.write_freezes_of(datacenter, self.partitions)? {
            let is_led = self.is_led(attempt);
            if !is_led || self.rng.chance(HASTY_PER_MILLE) {
                self.tally.add("… attempts aborted without their coordinator", 1);
                self.end_attempt(datacenter, bucket, attempt);
            }
        }
        let mut standing = BTreeSet::new();
        for group in 0..self.partitions {
            let mut deleted = BTreeSet::new();
            for (bucket, attempt) in self.write_freezes_of(datacenter, group)? {
                if self.is_deleted(datacenter, bucket)? {
                    deleted.insert(self.buckets[bucket].id);
                } else {
                    standing.insert((bucket, attempt));
                }
            }
            if !deleted.is_empty() {
                self.tally.add("… permanent write freezes of deleted buckets", deleted.len() as u64);
                let command = Command::Deleted { buckets: deleted.into_iter().collect() };
                self.append(Place { datacenter, group }, &command, Carries::Nothing);
            }
        }
        for (bucket, attempt) in standing {
            if self.has_bug(ShellMistake::WriteFreezeLiftedUnasked) {
                self.take_write_freeze_outcome(datacenter, bucket, attempt, WriteFreezeOutcome::Over { home: None });
                continue;
            }
            match (0..DATACENTERS).find(|other| id_of(*other) == attempt.datacenter) {
                Some(own) if own == datacenter => self.send_write_freeze_outcome(own, own, bucket, attempt)?,
                Some(other) => self.send(datacenter, other, Message::GetWriteFreezeOutcome { bucket, attempt }),
                None => {}
            }
        }
        Ok(())
    }

    /// Lifts the catalog's write freeze, so that the attempt can no longer commit. If the catalog has no leader, the
    /// next check retries.
    pub fn end_attempt(&mut self, datacenter: usize, bucket: usize, attempt: WriteFreezeAttempt) {
        let place = Place { datacenter, group: self.partitions };
        if self.group(place).leader.is_some() {
            let command = Command::WriteFreeze { bucket: self.buckets[bucket].id, attempt, raised: false };
            self.append(place, &command, Carries::Nothing);
        }
    }

    /// Reads the outcome of an attempt from the catalog, and reports it to `requester`. Does nothing if the catalog has
    /// no leader.
    pub fn send_write_freeze_outcome(
        &mut self,
        datacenter: usize,
        requester: usize,
        bucket: usize,
        attempt: WriteFreezeAttempt,
    ) -> Checked {
        let catalog = &self.datacenters[datacenter].groups[self.partitions];
        if catalog.leader.is_none() {
            return Ok(());
        }
        let outcome =
            queries::write_freeze_outcome(&catalog.kv, self.buckets[bucket].id, attempt).map_err(unreadable)?;
        if requester == datacenter {
            self.take_write_freeze_outcome(datacenter, bucket, attempt, outcome);
        } else {
            self.send(datacenter, requester, Message::WriteFreezeOutcome { bucket, attempt, outcome });
        }
        Ok(())
    }

    pub fn take_write_freeze_outcome(
        &mut self,
        datacenter: usize,
        bucket: usize,
        attempt: WriteFreezeAttempt,
        outcome: WriteFreezeOutcome,
    ) {
        let WriteFreezeOutcome::Over { home } = outcome else { return };
        self.tally.add("… write freezes ended by the frozen datacenter", 1);
        match home {
            Some(home) => self.settle(datacenter, bucket, attempt, home),
            None => self.write_freeze(datacenter, bucket, attempt, false, None),
        }
    }

    /// Finds a bucket that is still frozen here although it is not deleted. Returns the bucket's name and the attempt
    /// that froze the bucket.
    pub fn write_freeze_left(&self, datacenter: usize) -> Checked<Option<(&'static str, WriteFreezeAttempt)>> {
        for group in 0..self.partitions {
            for (bucket, attempt) in self.write_freezes_of(datacenter, group)? {
                if !self.is_deleted(datacenter, bucket)? {
                    return Ok(Some((self.buckets[bucket].name, attempt)));
                }
            }
        }
        Ok(None)
    }

    fn is_deleted(&self, datacenter: usize, bucket: usize) -> Checked<bool> {
        let catalog = &self.datacenters[datacenter].groups[self.partitions].kv;
        queries::is_deleted(catalog, self.buckets[bucket].id).map_err(unreadable)
    }

    /// The open write freezes of a raft group, as pairs of bucket and attempt. A write freeze is open until it is
    /// lifted or its bucket is known to be deleted. The list is empty if the group has no leader.
    fn write_freezes_of(&self, datacenter: usize, group: usize) -> Checked<Vec<(usize, WriteFreezeAttempt)>> {
        let subject = &self.datacenters[datacenter].groups[group];
        if subject.leader.is_none() {
            return Ok(Vec::new());
        }
        let page = queries::open_write_freezes(&subject.kv, None, usize::MAX).map_err(unreadable)?;
        let mut found = Vec::new();
        for (id, attempts) in page.write_freezes {
            let bucket = self.buckets.iter().position(|bucket| bucket.id == id).expect("a bucket of this world");
            found.extend(attempts.into_iter().map(|attempt| (bucket, attempt)));
        }
        Ok(found)
    }
}
