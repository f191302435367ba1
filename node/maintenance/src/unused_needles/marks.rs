//! How far the volumes of this node are known to have no needles of failed writes. This module does no I/O.
//!
//! Invariant: a mark only spares a search. It never allows a delete.

use std::collections::BTreeMap;

use meridian_types::{RecordError, RecordKind, VolumeId, decode_record, encode_record};

/// How far a volume was searched, or needs no search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Mark {
    /// Every needle before this offset is referenced by a row, is a blob, or is deleted.
    pub through: u64,
    /// The earliest expiry time of the blobs before the offset `through`.
    pub expires_unix_ms: u64,
}

impl Mark {
    const START: Self = Self { through: 0, expires_unix_ms: u64::MAX };
}

#[derive(Debug, Default)]
pub(super) struct Marks {
    marks: BTreeMap<VolumeId, Mark>,
    /// For each volume that may have unused needles, the offset up to which it must be searched. It is not stored:
    /// after a start, all bytes behind the marks are in doubt.
    doubts: BTreeMap<VolumeId, u64>,
}

impl Marks {
    pub fn of(&self, volume: VolumeId) -> Mark {
        self.marks.get(&volume).copied().unwrap_or(Mark::START)
    }

    pub fn set(&mut self, volume: VolumeId, mark: Mark) {
        self.marks.insert(volume, mark);
        if self.doubts.get(&volume).is_some_and(|end| *end <= mark.through) {
            self.doubts.remove(&volume);
        }
    }

    /// Records that a write with an unknown outcome may have a needle before the offset `end`.
    pub fn doubt(&mut self, volume: VolumeId, end: u64) {
        if end > self.of(volume).through {
            self.doubts.insert(volume, end);
        }
    }

    /// Advances the marks of the volumes that are not in doubt. All writes before these lengths must have ended.
    pub fn advance(&mut self, lengths: &[(VolumeId, u64)]) {
        for &(volume, length) in lengths {
            let mark = self.of(volume);
            if !self.doubts.contains_key(&volume) && length > mark.through {
                self.marks.insert(volume, Mark { through: length, ..mark });
            }
        }
    }

    /// Returns the volumes in doubt. One with an expired blob is searched again from its start.
    pub fn due(&mut self, now_unix_ms: u64) -> Vec<VolumeId> {
        for (volume, mark) in self.marks.extract_if(.., |_, mark| mark.expires_unix_ms <= now_unix_ms) {
            self.doubts.entry(volume).or_insert(mark.through);
        }
        self.doubts.keys().copied().collect()
    }

    pub fn retain(&mut self, exists: impl Fn(VolumeId) -> bool) {
        self.marks.retain(|volume, _| exists(*volume));
        self.doubts.retain(|volume, _| exists(*volume));
    }

    pub fn encode(&self) -> Vec<u8> {
        let stored: Vec<_> = self.marks.iter().map(|(id, it)| (id.get(), it.through, it.expires_unix_ms)).collect();
        encode_record(RecordKind::SweepMarks, &stored)
    }

    /// Adds the stored marks, before any search. None goes beyond the length that its volume had at the start, because
    /// the volume's disk may be older than the marks.
    pub fn restore(&mut self, bytes: &[u8]) -> Result<(), RecordError> {
        let stored: Vec<(u32, u64, u64)> = decode_record(RecordKind::SweepMarks, bytes)?;
        for (volume, through, expires_unix_ms) in stored {
            if let Some((&volume, &end)) = VolumeId::from_raw(volume).ok().and_then(|id| self.doubts.get_key_value(&id))
            {
                self.set(volume, Mark { through: through.min(end), expires_unix_ms });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(number: u32) -> VolumeId {
        VolumeId::new(number, meridian_types::DatacenterId::new(1).unwrap()).unwrap()
    }

    #[test]
    fn after_a_start_only_the_bytes_behind_a_mark_are_in_doubt() {
        let mut marks = Marks::default();
        marks.doubt(volume(4), 10);
        marks.advance(&[1, 2, 3, 4].map(|number| (volume(number), 100)));
        let mut started = Marks::default();
        [(1, 100), (2, 150), (3, 50), (4, 100)].iter().for_each(|(number, end)| started.doubt(volume(*number), *end));
        started.restore(&marks.encode()).unwrap();
        assert_eq!(started.due(0), [volume(2), volume(4)]);
        assert_eq!([1, 2, 3, 4].map(|number| started.of(volume(number)).through), [100, 100, 50, 0]);
    }

    #[test]
    fn an_expired_blob_puts_its_whole_volume_in_doubt() {
        let mut marks = Marks::default();
        marks.set(volume(1), Mark { through: 100, expires_unix_ms: 7 });
        assert!(marks.due(6).is_empty());
        assert_eq!((marks.due(7), marks.of(volume(1))), (vec![volume(1)], Mark::START));
    }

    #[test]
    fn golden_bytes() {
        let mut marks = Marks::default();
        marks.set(volume(3), Mark { through: 100, expires_unix_ms: 7 });
        assert_eq!(marks.encode()[..7], [0xc2, 1, 1, 0x81, 6, 100, 7]);
    }
}
