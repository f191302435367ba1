//! Simulates a bucket whose home moves between datacenters. The home is the one datacenter that accepts the bucket's
//! writes (home-takes-all-writes). This is the simulation's counterpart of `buckets::home` in `node/objects/object`.
//!
//! A move uses the same two phases as a bucket deletion (`bucket_deletion`). First every datacenter commits a write
//! freeze, which makes it refuse writes to the bucket. Then the change is committed in the catalog. Between the phases,
//! a deletion checks that the bucket is empty. A move checks instead that the new home has applied all earlier writes.
//! The simulated clients try to write to the bucket in every datacenter, not only in its home.
//!
//! Invariants: a move is proposed only when two conditions hold. Every datacenter has committed its write freeze, and
//! the new home has applied all writes that were accepted before these write freezes. In each partition, a single
//! command both lifts the write freeze and sets the home that the catalog has recorded.

use std::collections::BTreeMap;

use meridian_index::{BucketHome, Command, Condition, WriteFreezeAttempt, queries};
use meridian_replicator::OriginCursor;
use meridian_types::Stamp;

use crate::group::Carries;
use crate::oracle::KeyIndex;
use crate::world::World;
use crate::world::bucket_deletion::{INCARNATIONS, MORTAL, WriteFreezeReport};
use crate::world::datacenter::Place;
use crate::world::workload::Kind;
use crate::{Checked, DATACENTERS, Violation, unreadable};

/// The bucket's index in `World::buckets`, and the bucket's name.
pub const HOMELY: usize = MORTAL + INCARNATIONS as usize;
pub const HOMELY_NAME: &str = "delta";
/// Number of keys that clients write in this bucket.
const KEYS: usize = 3;

/// The writes that any datacenter has accepted in the bucket.
#[derive(Debug, Default)]
pub struct Homes {
    /// Whether a home has been committed for the bucket. Until then, every datacenter accepts writes to the bucket.
    settled: bool,
    /// The greatest accepted stamp of each key.
    taken: BTreeMap<KeyIndex, Stamp>,
}

impl World {
    /// Starts an operation on the bucket whose home moves.
    pub fn start_in_homely_bucket(&mut self, datacenter: usize) -> Checked {
        let catalog = &self.datacenters[datacenter].groups[self.partitions].kv;
        let name = HOMELY_NAME.parse().expect("a valid name");
        if queries::bucket(catalog, &name).map_err(unreadable)?.is_none() {
            self.start(datacenter, Kind::CreateBucket, (HOMELY, 0));
            return Ok(());
        }
        let (key, to) = (self.rng.index(KEYS), self.rng.index(DATACENTERS));
        let kind = match self.rng.below(100) {
            0..45 => Kind::Put(Condition::None),
            45..70 => Kind::Put(Condition::Absent),
            70..85 => Kind::Delete(Condition::None),
            _ => Kind::MoveHome(to),
        };
        self.start(datacenter, kind, (HOMELY, key));
        Ok(())
    }

    /// Sets the bucket's home in every partition of a datacenter. The same command lifts the write freeze that was set
    /// for this attempt to move the home.
    pub fn settle(&mut self, datacenter: usize, bucket: usize, attempt: WriteFreezeAttempt, home: BucketHome) {
        let command = Command::Settle { bucket: self.buckets[bucket].id, attempt, home };
        for group in 0..self.partitions {
            let place = Place { datacenter, group };
            if self.datacenters[datacenter].groups[group].leader.is_some() {
                // Partitions without a leader are skipped. They stay frozen until `write_freeze_tick` retries.
                self.append(place, &command, Carries::Nothing);
            }
        }
    }

    /// Records that a home was committed in a catalog. From now on, only one datacenter accepts the bucket's writes.
    pub fn home_committed(&mut self) {
        self.homes.settled = true;
        self.tally.add("… homes moved", 1);
    }

    /// Checks the rule home-takes-all-writes, as part of check C2 (docs/rules.md): if a bucket has a home, a datacenter
    /// may accept a write only after it has applied all earlier writes of the same key, from every datacenter. Must be
    /// called before the oracle (the model of the expected state) records the write.
    pub fn check_home(&mut self, datacenter: usize, key: KeyIndex, stamp: Stamp) -> Checked {
        let is_restored = self.datacenters.iter().any(|datacenter| datacenter.restored);
        if key.0 != HOMELY || is_restored {
            return Ok(()); // a restore loses write freezes and homes, so the rule can't hold
        }
        let seen = self.oracle.datacenters[datacenter].rows.get(&key).map(|mutation| mutation.stamp);
        let before = self.homes.taken.get(&key).copied();
        if self.homes.settled {
            self.tally.add("C2 a home has all writes that were accepted before (home-takes-all-writes)", 1);
            if before > seen {
                let what =
                    format!("datacenter {datacenter} accepted {stamp} of {key:?} after {seen:?}, missing {before:?}");
                return Err(Violation::new("C2 (home-takes-all-writes)", what));
            }
        }
        self.homes.taken.insert(key, before.map_or(stamp, |before| before.max(stamp)));
        Ok(())
    }
}

/// Whether, according to `reports`, datacenter `who` has applied all partition logs of the other datacenters up to
/// their write freezes.
pub fn has_all(reports: &BTreeMap<usize, WriteFreezeReport>, who: usize, partitions: usize) -> bool {
    let Some(there) = reports.get(&who) else { return false };
    let others = reports.iter().filter(|(member, _)| **member != who);
    others.into_iter().all(|(member, report)| {
        let ends = report.heads.iter().take(partitions).zip(&there.applied);
        ends.into_iter().all(|(end, applied): (&OriginCursor, &Vec<OriginCursor>)| applied[*member] >= *end)
    })
}
