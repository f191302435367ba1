//! References to the locations of an object's bytes. An object is divided into chunks, and each chunk is stored as one
//! record (a needle) in a volume. A needle is identified by its volume, its needle key and a random number called the
//! cookie.
//!
//! An object of 5 TiB has 1.3 million chunks, far more than a row can name individually. So chunks are grouped into
//! runs. The chunks of a run are in the same volume, and have consecutive needle keys and the same cookie. One
//! reference names the whole run, and is no larger than the reference to a single chunk.
//!
//! Invariants:
//! - Every chunk of a run except the last has the full size (`CHUNK_SIZE_MAX` bytes before compression and
//!   encryption).
//! - A run never crosses a horizon. A horizon is a point in time: a needle that is older than the horizon may be
//!   deleted if no row refers to the needle (horizon-before-sweep). Horizons lie at multiples of `HORIZON_STEP`, so the
//!   stamps of all needles of a run lie between two consecutive horizons.

pub(crate) mod edit_plan;

use std::time::Duration;

use meridian_types::limits::CHUNK_SIZE_MAX;
use meridian_types::{Fid, NeedleKey, Timestamp, VolumeId};
use serde::{Deserialize, Serialize};

/// The maximum number of chunks that one reference can name.
pub const CHUNKS_IN_RUN_MAX: usize = 1 << u8::BITS;

/// The time between two horizons is `1 << HORIZON_STEP_BITS` milliseconds, which is about 33 s.
const HORIZON_STEP_BITS: u32 = 15;
/// The time between two horizons.
pub const HORIZON_STEP: Duration = Duration::from_millis(1 << HORIZON_STEP_BITS);

/// The last horizon before a time. Horizons lie at multiples of `HORIZON_STEP`, and no run of needles crosses one.
pub fn horizon_before(at: Timestamp) -> Timestamp {
    Timestamp::from_raw((step_of(at) << (Timestamp::LOGICAL_BITS + HORIZON_STEP_BITS)).saturating_sub(1))
}

fn step_of(at: Timestamp) -> u64 {
    at.raw() >> (Timestamp::LOGICAL_BITS + HORIZON_STEP_BITS)
}

/// A piece of an object: one needle or a run of needles. A mirror of the volume contains the piece if the mirror's
/// length is at least `end_offset`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkRef {
    /// The first needle. Each further needle of a run has the next higher needle key.
    pub fid: Fid,
    /// The number of full chunks before the last one.
    pub whole_before: u8,
    /// Bytes of the last chunk's data, without the needle's header. If it is compressed: bytes of its plaintext.
    pub length: u32,
    /// Set if the chunks are compressed: the bytes of the last needle's data.
    pub compressed: Option<u32>,
    /// The offset in the volume file just after the needle that ends last.
    pub end_offset: u64,
    /// The greatest of the needles' stamps, which the volume's primary assigned (closed-before-watermark).
    pub stamp: Timestamp,
}

impl ChunkRef {
    /// The needles, in the order of their bytes.
    pub fn fids(&self) -> impl Iterator<Item = Fid> + use<> {
        let first = self.fid;
        (0..=u64::from(self.whole_before)).map(move |position| Fid { key: NeedleKey(first.key.0 + position), ..first })
    }

    /// Like `fids`, without the cookie.
    pub(crate) fn needles(&self) -> impl Iterator<Item = (VolumeId, NeedleKey)> + use<> {
        self.fids().map(|fid| (fid.volume, fid.key))
    }

    /// References to the wanted needles. They serve only to delete these, because their lengths are not adjusted.
    pub(crate) fn runs(&self, is_wanted: impl Fn(&(VolumeId, NeedleKey)) -> bool) -> Vec<ChunkRef> {
        let mut runs: Vec<ChunkRef> = Vec::new();
        for fid in self.fids().filter(|fid| is_wanted(&(fid.volume, fid.key))) {
            match runs.last_mut() {
                Some(last) if last.fid.key.0 + last.count() as u64 == fid.key.0 => last.whole_before += 1,
                _ => runs.push(ChunkRef { fid, whole_before: 0, ..*self }),
            }
        }
        runs
    }

    /// The number of needles.
    pub fn count(&self) -> usize {
        usize::from(self.whole_before) + 1
    }

    /// Appends this chunk to `chunks`, which holds the references to the preceding chunks of the same object. If the
    /// chunk continues the last run, that run is extended. Otherwise the chunk gets a new reference. `whole_length` is
    /// the stored length of a full chunk that is not compressed.
    pub fn append_to(self, chunks: &mut Vec<ChunkRef>, whole_length: u32) {
        if let Some(last) = chunks.last_mut()
            && last.is_followed_by(&self, whole_length)
        {
            last.whole_before += 1;
            (last.length, last.compressed) = (self.length, self.compressed);
            last.end_offset = last.end_offset.max(self.end_offset);
            last.stamp = last.stamp.max(self.stamp);
        } else {
            chunks.push(self);
        }
    }

    fn is_followed_by(&self, next: &ChunkRef, whole_length: u32) -> bool {
        let follows = Fid { key: NeedleKey(self.fid.key.0 + self.count() as u64), ..self.fid };
        let whole_length = self.compressed.map_or(whole_length, |_| CHUNK_SIZE_MAX as u32);
        let is_alike = self.compressed.is_some() == next.compressed.is_some();
        let is_next = is_alike && next.fid == follows && next.whole_before == 0 && self.length == whole_length;
        is_next && self.count() < CHUNKS_IN_RUN_MAX && step_of(self.stamp) == step_of(next.stamp)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::chunk;

    const WHOLE: u32 = CHUNK_SIZE_MAX as u32;

    /// A chunk whose needle key is the needle key of `first` plus `position`.
    fn follower(first: &ChunkRef, position: u64, length: u32) -> ChunkRef {
        let fid = Fid { key: NeedleKey(first.fid.key.0 + position), ..first.fid };
        ChunkRef { fid, length, end_offset: first.end_offset + 100 - position, ..*first }
    }

    #[test]
    fn consecutive_chunks_share_a_reference() {
        let first = chunk(5, WHOLE);
        let mut chunks = Vec::new();
        for next in [first, follower(&first, 1, WHOLE), follower(&first, 2, 7)] {
            next.append_to(&mut chunks, WHOLE);
        }
        let run = ChunkRef { whole_before: 2, length: 7, end_offset: first.end_offset + 99, ..first };
        assert_eq!(chunks, [run]);
        assert_eq!((run.count(), run.fids().map(|fid| fid.key.0 - first.fid.key.0).collect()), (3, vec![0, 1, 2]));
        // A chunk starts a new reference if it follows a short chunk, skips a key or has another cookie.
        let skipped = follower(&first, 4, WHOLE);
        let odd = follower(&first, 5, WHOLE);
        let odd = ChunkRef { fid: Fid { cookie: meridian_types::Cookie(odd.fid.cookie.0 ^ 1), ..odd.fid }, ..odd };
        for next in [follower(&first, 3, WHOLE), skipped, odd] {
            next.append_to(&mut chunks, WHOLE);
        }
        assert_eq!(chunks.iter().map(ChunkRef::count).collect::<Vec<_>>(), [3, 2, 1]);
    }

    #[test]
    fn a_run_lies_on_one_side_of_each_horizon() {
        let first = chunk(5, WHOLE);
        let horizon = horizon_before(first.stamp.plus_ms(1 << HORIZON_STEP_BITS));
        assert!(first.stamp <= horizon && horizon.ms_since(first.stamp) < 1 << HORIZON_STEP_BITS);
        assert_eq!(horizon_before(horizon.next()), horizon);
        let mut chunks = Vec::new();
        for (position, stamp) in [(0, first.stamp), (1, horizon), (2, horizon.next()), (3, horizon.plus_ms(9))] {
            ChunkRef { stamp, ..follower(&first, position, WHOLE) }.append_to(&mut chunks, WHOLE);
        }
        assert_eq!(
            chunks.iter().map(|run| (run.count(), run.stamp <= horizon)).collect::<Vec<_>>(),
            [(2, true), (2, false)]
        );
    }

    #[test]
    fn compressed_chunks_form_runs_of_their_own_and_have_fixed_bytes() {
        let (first, mut chunks) = (chunk(5, WHOLE), Vec::new());
        for (position, compressed) in [(0, None), (1, Some(900)), (2, Some(800))] {
            ChunkRef { compressed, ..follower(&first, position, WHOLE) }.append_to(&mut chunks, WHOLE);
        }
        let [_, run] = chunks[..] else { panic!("{chunks:?}") };
        let bytes = postcard::to_allocvec(&run).unwrap();
        assert_eq!(hex::encode(&bytes), "81068680c0c4e78a8d09a18695bb08018080800201a006e88080804480808080e0f39f8005");
        assert_eq!(postcard::from_bytes::<ChunkRef>(&bytes).unwrap(), run);
    }

    #[test]
    fn a_chunk_run_has_a_maximum_length() {
        let first = chunk(5, WHOLE);
        let mut chunks = Vec::new();
        for position in 0..CHUNKS_IN_RUN_MAX as u64 + 3 {
            let fid = Fid { key: NeedleKey(first.fid.key.0 + position), ..first.fid };
            ChunkRef { fid, ..first }.append_to(&mut chunks, WHOLE);
        }
        assert_eq!(chunks.iter().map(ChunkRef::count).collect::<Vec<_>>(), [CHUNKS_IN_RUN_MAX, 3]);
    }
}
