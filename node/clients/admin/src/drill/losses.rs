//! Determines which acknowledged writes would be lost if a datacenter were destroyed. A write survives only if both its
//! log entry and all of its bytes are stored in other datacenters.
//!
//! This module does no I/O. Invariant: data counts as saved if at least one surviving datacenter has it, because the
//! survivors pass entries and bytes on to each other.

use std::collections::{BTreeMap, BTreeSet};

use meridian_admin_api::{DrillPosition, DrillWrite, LogPoint};
use serde::{Deserialize, Serialize};

/// Maximum number of lost writes that a report lists. Further lost writes are counted but not listed.
const LISTED_MAX: usize = 100_000;

/// The combined data of all surviving datacenters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Saved {
    /// For each partition, the sequence number of the last applied log entry.
    applied: BTreeMap<u16, u64>,
    /// The longest copy of each volume, in bytes.
    volumes: BTreeMap<u32, u64>,
}

impl Saved {
    pub fn new(positions: &[DrillPosition]) -> Self {
        let mut saved = Self::default();
        for position in positions {
            for (partition, _, sequence) in &position.applied {
                let known = saved.applied.entry(*partition).or_default();
                *known = (*known).max(*sequence);
            }
            for (volume, length) in &position.volumes {
                let known = saved.volumes.entry(*volume).or_default();
                *known = (*known).max(*length);
            }
        }
        saved
    }

    fn has(&self, write: &DrillWrite) -> bool {
        let (partition, _, sequence) = write.place;
        let has_entry = self.applied.get(&partition).is_some_and(|applied| *applied >= sequence);
        has_entry && write.volumes.iter().all(|(volume, end)| self.volumes.get(volume).is_some_and(|have| have >= end))
    }
}

/// For each partition, the log position up to which every survivor has both the entries and the bytes of all writes.
/// Only later writes can be lost.
pub fn doubtful_from(positions: &[DrillPosition]) -> Vec<LogPoint> {
    let mut least: BTreeMap<u16, (u32, u64)> = BTreeMap::new();
    for (partition, incarnation, sequence) in positions.iter().flat_map(|position| &position.whole) {
        let known = least.entry(*partition).or_insert((*incarnation, *sequence));
        if *sequence < known.1 {
            *known = (*incarnation, *sequence);
        }
    }
    least.into_iter().map(|(partition, (incarnation, sequence))| (partition, incarnation, sequence)).collect()
}

/// The writes that would have been lost. Field names are part of the API.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Losses {
    pub writes: u64,
    /// The number of distinct keys in `listed`.
    pub objects: u64,
    pub bytes: u64,
    /// When the oldest and the newest lost write were acknowledged, in milliseconds since the Unix epoch.
    pub oldest_ms: Option<u64>,
    pub newest_ms: Option<u64>,
    /// The lost writes, in the order of their partitions. At most 100,000 are listed.
    pub listed: Vec<LostWrite>,
    #[serde(skip)]
    pub(super) keys: BTreeSet<(String, String)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostWrite {
    pub at_ms: u64,
    /// The kind of operation, such as `write` or `delete`.
    pub what: String,
    pub bucket: String,
    pub key: String,
    pub size: u64,
}

impl Losses {
    /// Adds those of `writes` that the survivors do not have.
    pub fn add(&mut self, saved: &Saved, writes: Vec<DrillWrite>) {
        for DrillWrite { at_ms, what, bucket, key, size, .. } in writes.into_iter().filter(|write| !saved.has(write)) {
            self.writes += 1;
            self.bytes += size;
            self.oldest_ms = Some(self.oldest_ms.map_or(at_ms, |oldest| oldest.min(at_ms)));
            self.newest_ms = self.newest_ms.max(Some(at_ms));
            if self.listed.len() < LISTED_MAX {
                self.keys.insert((bucket.clone(), key.clone()));
                self.listed.push(LostWrite { at_ms, what, bucket, key, size });
            }
        }
        self.objects = self.keys.len() as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(applied: u64, whole: u64, volume_length: u64) -> DrillPosition {
        DrillPosition {
            datacenter: "dc-b".to_owned(),
            applied: vec![(0, 0, applied)],
            whole: vec![(0, 0, whole)],
            volumes: vec![(257, volume_length)],
        }
    }

    fn write(sequence: u64, end: u64) -> DrillWrite {
        DrillWrite {
            place: (0, 0, sequence),
            at_ms: 1000 + sequence,
            what: "write".to_owned(),
            bucket: "photos".to_owned(),
            key: format!("key {}", sequence % 3),
            size: 10,
            volumes: vec![(257, end)],
        }
    }

    #[test]
    fn a_write_is_saved_even_if_its_entry_and_its_bytes_are_on_different_survivors() {
        // One survivor has the entries, and the other has the bytes.
        let positions = [position(8, 4, 100), position(5, 3, 700)];
        assert_eq!(doubtful_from(&positions), [(0, 0, 3)]);
        let mut losses = Losses::default();
        losses.add(&Saved::new(&positions), vec![write(4, 600), write(7, 700), write(8, 701), write(9, 50)]);
        let listed: Vec<&str> = losses.listed.iter().map(|lost| lost.key.as_str()).collect();
        assert_eq!(listed, ["key 2", "key 0"], "write 8 is missing bytes, and write 9 is missing its log entry");
        assert_eq!((losses.writes, losses.objects, losses.bytes), (2, 2, 20));
        assert_eq!((losses.oldest_ms, losses.newest_ms), (Some(1008), Some(1009)));
        losses.add(&Saved::new(&positions), vec![write(12, 50)]);
        assert_eq!((losses.writes, losses.objects), (3, 2), "a repeated key must count as one object");
    }

    #[test]
    fn bytes_that_no_survivor_mirrors_are_lost() {
        let mut losses = Losses::default();
        let elsewhere = DrillWrite { volumes: vec![(1, 10)], ..write(1, 0) };
        losses.add(&Saved::new(&[position(8, 0, 100)]), vec![elsewhere]);
        assert_eq!(losses.writes, 1);
    }
}
