//! Simulates the gateways, which serve client requests. They append needles (records with object data) to volumes, read
//! objects, and serve LIST requests. The module `proposer` simulates their raft proposals.
//!
//! Invariants: the primary replica of a volume gives each needle a timestamp (stamp) above the volume's closed
//! timestamp (closed-before-watermark). The closed timestamp is a promise that no further needle gets a stamp at or
//! below it. A volume is added to the registry (the datacenter's list of volumes) before its first append. Each page of
//! a LIST is merged from the results of all partitions (listing-complete-or-error).

use std::collections::BTreeMap;

use meridian_index::{ListQuery, list_planted, queries};
use meridian_replicator::ClockError;
use meridian_types::{Timestamp, VolumeId};

use crate::oracle::KeyIndex;
use crate::world::datacenter::Place;
use crate::world::replicas::{Replicas, Step};
use crate::world::volume::Volume;
use crate::world::{Event, World};
use crate::{Checked, DATACENTERS, NODES, Violation, unreadable};

/// Number of open volumes in a datacenter.
const OPEN_VOLUMES: usize = 2;
/// Probability, per thousand, that a volume has a second replica in its datacenter.
const REPLICATED_PER_MILLE: u64 = 500;
/// Delay before an append is retried if the volume's primary is busy.
const REPLICA_BUSY_MS: u64 = 3;
/// An append is refused if the clock must wait longer than this before it can issue a stamp.
const NEEDLE_WAIT_MS_MAX: u64 = 1_000;

impl World {
    /// Appends the next needle of an operation. The needle is synced later.
    pub fn append_needle(&mut self, operation_index: usize) -> Checked {
        let datacenter = self.operations[operation_index].datacenter;
        let stamped = match self.writable_volume(datacenter) {
            Ok(Some(volume)) => {
                if !self.has_room(datacenter, volume) {
                    self.schedule(REPLICA_BUSY_MS, Event::Step { operation_index });
                    return Ok(());
                }
                let primary = self.datacenters[datacenter].registry.volumes[&volume].primary;
                self.node_stamp(datacenter, primary).map(|stamp| (volume, primary, stamp))
            }
            Ok(None) => {
                self.refused(operation_index);
                return Ok(());
            }
            Err(error) => Err(error),
        };
        let (id, primary, stamp) = match stamped {
            Ok(stamped) => stamped,
            Err(ClockError::WaitForBound { wait_ms, .. } | ClockError::RestartWait { wait_ms, .. })
                if wait_ms <= NEEDLE_WAIT_MS_MAX =>
            {
                self.schedule(wait_ms.max(3), Event::Step { operation_index });
                return Ok(());
            }
            Err(_) => {
                self.refused(operation_index);
                return Ok(());
            }
        };
        self.check_stamp(stamp)?;
        let size = self.rng.between(400, 3_000);
        let life = self.datacenters[datacenter].nodes[primary].life;
        let Some(volume) = self.datacenters[datacenter].registry.volumes.get_mut(&id) else { return Ok(()) };
        let (from, has_replicas) = (volume.appended(), volume.replicas.is_some());
        let Some(end) = volume.append(size, stamp) else {
            return Err(Violation::new(
                "C11 (closed-before-watermark)",
                format!("needle stamp {stamp} in {id:?} is not above the closed timestamp"),
            ));
        };
        self.operations[operation_index].needle = Some((end - size.next_multiple_of(8), stamp));
        if has_replicas {
            return self.place(datacenter, id, from, end, operation_index);
        }
        let after_ms = self.sync_ms(datacenter);
        self.schedule(after_ms, Event::NeedleSynced { datacenter, volume: id, end, life, operation_index });
        Ok(())
    }

    /// Returns an open volume whose primary is alive. Creates a new volume if there are fewer than `OPEN_VOLUMES`.
    fn writable_volume(&mut self, datacenter: usize) -> Result<Option<VolumeId>, ClockError> {
        let (plant, wants_replica) = (self.plant(), self.rng.chance(REPLICATED_PER_MILLE));
        let preferred = self.rng.index(NODES);
        let subject = &self.datacenters[datacenter];
        let is_writable = |volume: &&Volume| volume.is_open() && subject.nodes[volume.primary].alive;
        let open: Vec<VolumeId> =
            subject.registry.volumes.values().filter(is_writable).map(|volume| volume.id).collect();
        if open.len() >= OPEN_VOLUMES {
            return Ok(Some(open[self.rng.index(open.len())]));
        }
        let Some(primary) = subject.live_node(preferred) else { return Ok(None) };
        let closed = subject.registry.closed;
        self.datacenters[datacenter].nodes[primary].guard.observe(closed);
        let created = self.node_stamp(datacenter, primary)?;
        let mut mirrored_to: Vec<usize> = (0..DATACENTERS).filter(|other| *other != datacenter).collect();
        if self.rng.chance(200) {
            mirrored_to.remove(self.rng.index(2)); // a replica code with one remote copy
        }
        let subject = &mut self.datacenters[datacenter];
        subject.registry.made += 1;
        let id = VolumeId::new(subject.registry.made, subject.id).expect("a few volumes");
        let mut volume = Volume::new(id, primary, mirrored_to, created);
        let has_replica = wants_replica && subject.nodes.iter().all(|node| node.alive);
        volume.replicas = has_replica.then(|| Replicas::new(primary, plant));
        subject.registry.volumes.insert(id, volume);
        if has_replica {
            self.schedule_replicas(0, datacenter, id, Step::Start);
        }
        Ok(Some(id))
    }

    /// Handles the end of a needle's sync. The needle is durable, unless its node has crashed meanwhile.
    pub fn needle_synced(
        &mut self,
        datacenter: usize,
        volume: VolumeId,
        end: u64,
        life: u32,
        operation_index: usize,
    ) -> Checked {
        let subject = &mut self.datacenters[datacenter];
        let Some(found) = subject.registry.volumes.get_mut(&volume) else { return Ok(()) };
        if subject.nodes[found.primary].life != life {
            self.tally.add("… un-synced needles lost", 1);
            let after_ms = self.rng.between(20, 200); // the operation retries on another volume
            self.schedule(after_ms, Event::Step { operation_index });
            return Ok(());
        }
        found.synced(end);
        if let Some((start, stamp)) = self.operations[operation_index].needle.take() {
            self.needle_stored(operation_index, volume, start..end, stamp);
        }
        Ok(())
    }

    /// Reads a random key, and checks the result against the oracle, which computes the expected state.
    pub fn get(&mut self, datacenter: usize) -> Checked {
        let key = (usize::from(self.rng.chance(150)), self.rng.index(self.keys.len()));
        self.check_rows(datacenter, &[key])
    }

    pub fn group_of(&self, (bucket, key): KeyIndex) -> usize {
        let partitions = u16::try_from(self.partitions).expect("a few partitions");
        usize::from(meridian_types::partition_of(self.buckets[bucket].id, &self.keys[key], partitions).0)
    }

    /// Reads all pages of a random LIST, and checks the result against the oracle.
    pub fn list(&mut self, datacenter: usize) -> Checked {
        let bucket = usize::from(self.rng.chance(200));
        let prefix = ["", "", "", "a", "a/", "c/", "zz"][self.rng.index(7)];
        let delimiter = [None, Some("/")][self.rng.index(2)];
        let limit = 1 + self.rng.index(6);
        let listed = self.list_all(datacenter, bucket, prefix, delimiter, limit)?;
        self.check_list(datacenter, bucket, (prefix, delimiter), listed)
    }

    /// Returns the items of all pages of a LIST. A key comes with its ETag, and a common prefix with `None`.
    pub fn list_all(
        &self,
        datacenter: usize,
        bucket: usize,
        prefix: &str,
        delimiter: Option<&str>,
        limit: usize,
    ) -> Checked<Vec<(String, Option<String>)>> {
        let mut all = Vec::new();
        let mut after: Option<String> = None;
        loop {
            let query = ListQuery {
                prefix: prefix.to_owned(),
                delimiter: delimiter.map(str::to_owned),
                after: after.clone(),
                limit,
            };
            let (mut items, mut truncated) = (BTreeMap::new(), false);
            for group in 0..self.partitions {
                let kv = &self.datacenters[datacenter].groups[group].kv;
                let page = list_planted(self.plant(), kv, self.buckets[bucket].id, &query).map_err(unreadable)?;
                truncated |= page.truncated;
                for object in page.entries {
                    items.insert(object.key.as_str().to_owned(), Some(object.etag));
                }
                items.extend(page.common_prefixes.into_iter().map(|common_prefix| (common_prefix, None)));
            }
            truncated |= items.len() > limit;
            let page: Vec<_> = items.into_iter().take(limit).collect();
            after = page.last().map(|(item, _)| item.clone());
            all.extend(page);
            if !truncated {
                return Ok(all);
            }
            if all.len() > 10 * self.keys.len() {
                return Err(Violation::new("C7", format!("LIST of {prefix:?} does not end: {all:?}")));
            }
        }
    }

    /// The current row of a key in a datacenter. It may be a tombstone.
    pub fn row(&self, datacenter: usize, key: KeyIndex) -> Checked<Option<meridian_index::ObjectVersion>> {
        let place = Place { datacenter, group: self.group_of(key) };
        let kv = &self.datacenters[place.datacenter].groups[place.group].kv;
        queries::object_row(kv, self.buckets[key.0].id, &self.keys[key.1]).map_err(unreadable)
    }
}

/// The start offset and the stamp of a needle that is not synced yet.
pub type PendingNeedle = (u64, Timestamp);
