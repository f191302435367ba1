//! Describes the volumes of this datacenter that have mirrors in other datacenters. If this datacenter loses the
//! registry record of such a volume, the volume is registered again. It is then sealed (closed for appends) at the
//! length of its longest mirror (`one-adopter`). This module performs no I/O.
//!
//! Invariants: the sealed volume includes every byte that any mirror has. Replicas refuse appends that carry an older
//! epoch (a counter that increases with each seal). The volume's new epoch is above the epoch of every mirror, so its
//! former primary can't append any more (seal-keeps-acknowledged).

use std::collections::{BTreeMap, BTreeSet};

use meridian_topology::Policy;
use meridian_types::{DatacenterId, Epoch, FileGeneration, NodeId, ReplicaCode, Timestamp, VolumeId};
use meridian_volume::VOLUME_HEADER_SIZE;
use serde::{Deserialize, Serialize};

use super::records::{VolumeRecord, VolumeState};

/// A volume as the header of its mirror describes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptVolume {
    pub volume: VolumeId,
    pub code: ReplicaCode,
    pub generation: FileGeneration,
    pub epoch: Epoch,
    /// The length of the longest mirror, in bytes, including the header.
    pub length: u64,
    /// The datacenters that have a mirror.
    pub holders: BTreeSet<DatacenterId>,
}

impl KeptVolume {
    /// Merges another datacenter's mirror of the same volume. The generation of a volume increases when its file is
    /// rewritten. If the generations differ, only the mirror with the later generation is used.
    fn add(&mut self, other: &KeptVolume) {
        if other.generation > self.generation {
            *self = other.clone();
        } else if other.generation == self.generation {
            self.epoch = self.epoch.max(other.epoch);
            self.length = self.length.max(other.length);
            self.holders.extend(&other.holders);
        }
    }

    /// The record of the sealed volume. `primary` and `secondaries` fetch its bytes from the mirrors.
    pub(crate) fn record(
        &self,
        members: &BTreeSet<DatacenterId>,
        primary: NodeId,
        secondaries: Vec<NodeId>,
    ) -> VolumeRecord {
        let (code, own) = (self.code, self.volume.datacenter());
        let mut mirrors: BTreeSet<DatacenterId> = self.holders.intersection(members).copied().collect();
        // Add the datacenters that should have a mirror but have not created it yet. If the cluster has fewer members
        // than the replica code requires, no datacenter is added.
        let due = Policy::new(code, 0).select_mirrors(members, own, self.volume.counter()).unwrap_or_default();
        let missing = usize::from(code.other_datacenters()).saturating_sub(mirrors.len());
        let added: Vec<DatacenterId> = due.into_iter().filter(|due| !mirrors.contains(due)).take(missing).collect();
        // The class is not known yet. Its volumes get their missing mirrors later (class-names-datacenters).
        mirrors.extend(added.into_iter().filter(|_| code.class().is_none()));
        VolumeRecord {
            id: self.volume,
            code,
            state: VolumeState::Sealed,
            epoch: Epoch(self.epoch.0 + 1),
            generation: self.generation,
            primary,
            secondaries,
            mirrors: mirrors.into_iter().collect(),
            sealed_length: Some(self.length.max(VOLUME_HEADER_SIZE)),
            created: Timestamp::ZERO,
            filling: Vec::new(),
            is_default: true, // it is not known, and a further copy does less harm than a missing one
            least_code: None,
        }
    }
}

/// Merges the mirror lists of several datacenters into one entry per volume.
pub fn kept_by_all<'a>(lists: impl IntoIterator<Item = &'a KeptVolume>) -> BTreeMap<VolumeId, KeptVolume> {
    let mut all: BTreeMap<VolumeId, KeptVolume> = BTreeMap::new();
    for kept in lists {
        all.entry(kept.volume).and_modify(|known| known.add(kept)).or_insert_with(|| kept.clone());
    }
    all
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    fn dc(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    /// A mirror that is stored in datacenter `holder`. Its volume belongs to datacenter 1.
    pub(crate) fn kept(counter: u32, code: &str, holder: u8, length: u64) -> KeptVolume {
        KeptVolume {
            volume: VolumeId::new(counter, dc(1)).unwrap(),
            code: code.parse().unwrap(),
            generation: FileGeneration(1),
            epoch: Epoch(1),
            length,
            holders: BTreeSet::from([dc(holder)]),
        }
    }

    #[test]
    fn a_volume_ends_where_its_longest_mirror_does() {
        let later = KeptVolume { generation: FileGeneration(2), epoch: Epoch(4), ..kept(8, "100", 3, 70) };
        let all = kept_by_all(&[kept(7, "200", 2, 900), kept(7, "200", 3, 1200), kept(8, "100", 2, 500), later]);
        let [seven, eight] = all.values().collect::<Vec<_>>()[..] else { panic!("two volumes") };
        assert_eq!((seven.length, seven.holders.len()), (1200, 2));
        assert_eq!((eight.length, eight.generation, eight.holders.len()), (70, FileGeneration(2), 1));

        let members = [1, 2, 3, 4].map(dc).into();
        let record = seven.record(&members, NodeId(5), Vec::new());
        assert_eq!((record.state, record.sealed_length, record.epoch), (VolumeState::Sealed, Some(1200), Epoch(2)));
        assert_eq!(record.mirrors, [dc(2), dc(3)]);
        let shorter = kept(9, "200", 2, 0).record(&members, NodeId(5), Vec::new());
        assert_eq!((shorter.mirrors.len(), shorter.sealed_length), (2, Some(VOLUME_HEADER_SIZE)));
    }
}
