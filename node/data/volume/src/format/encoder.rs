//! Divides the live needles of a volume into data segments, and computes the parity segments. It does no I/O: the
//! caller fetches the needles that the encoder asks for, and stores the stripes that it returns.
//!
//! Invariants: only verified needles enter a segment (verify-before-release). The memory for bytes is bounded by a
//! stripe and one needle for each segment, and by the indexes.

use std::collections::{HashMap, VecDeque};

use bytes::{Bytes, BytesMut};
use meridian_types::{Coding, LayoutId, NeedleKey, Planted, Ratio, Segment, VolumeId};

use crate::format::erasure::{add_weighted, weights};
use crate::format::needle::{FileIdentity, front_size, verify};
use crate::format::segment::{IndexedNeedle, SegmentIndex};
use crate::status::SegmentName;

/// The bytes of each segment in one stripe.
pub const STRIPE_SIZE: usize = 2 << 20;
/// Shorter data is always stored, because a reference costs a further read. In bytes.
const SHARED_LENGTH_MIN: u32 = 4096;
/// The most needles of one segment to which later ones can refer. Each takes up to 82 bytes of memory.
const ORIGINALS_MAX: usize = 1 << 16;

/// The live needles of a volume, divided by key into parts of about equal size.
pub struct Division {
    parts: Vec<(NeedleKey, Vec<IndexedNeedle>)>,
    deduplicates: bool,
}

impl Division {
    pub fn new(ratio: Ratio, mut needles: Vec<IndexedNeedle>) -> Self {
        needles.sort_unstable_by_key(|needle| needle.key);
        let size = |needle: &IndexedNeedle| needle.in_volume().end - needle.in_volume().start;
        let (total, mut before) = (needles.iter().map(size).sum::<u64>().max(1), 0);
        let mut parts = vec![(NeedleKey(u64::MAX), Vec::new()); ratio.data()];
        for needle in needles {
            let part = (before + size(&needle) / 2) * ratio.data() as u64 / total;
            parts[part as usize].1.push(needle);
            before += size(&needle);
        }
        // An empty part begins where the next one does, so that no key leads to it.
        let mut next = NeedleKey(u64::MAX);
        for (first_key, needles) in parts.iter_mut().rev() {
            next = needles.first().map_or(next, |needle| needle.key);
            *first_key = next;
            needles.sort_unstable_by_key(|needle| needle.in_volume().start);
        }
        Self { parts, deduplicates: false }
    }

    /// Whether equal data is stored once within a segment.
    pub fn deduplicated(self, deduplicates: bool) -> Self {
        Self { deduplicates, ..self }
    }

    /// The segments before they are written, in the given datacenter each.
    pub fn planned(&self, volume: VolumeId, datacenters: &[meridian_types::DatacenterId]) -> Vec<Segment> {
        let sized = |(first_key, needles): &(NeedleKey, Vec<IndexedNeedle>)| {
            let position = needles.iter().map(|needle| needle.in_volume().end - needle.in_volume().start).sum();
            let name = SegmentName { volume, layout: LayoutId::default(), index: 0 };
            let index = SegmentIndex { name, needles: needles.len() as u64, position };
            (*first_key, index.needles, position, index.first_keys().end)
        };
        let data: Vec<_> = self.parts.iter().map(sized).collect();
        let parity = (NeedleKey(0), 0, 0, data.iter().map(|sizes| sizes.3).max().unwrap_or(0));
        let all = data.iter().chain(std::iter::repeat(&parity)).zip(datacenters);
        let segment =
            |(&(first_key, needles, index_position, length), &datacenter): (&(NeedleKey, u64, u64, u64), _)| Segment {
                datacenter,
                first_key,
                needles,
                index_position,
                length,
                hash: [0; 32],
            };
        all.map(segment).collect()
    }
}

/// A data segment that is being encoded.
#[derive(Default)]
struct Part {
    waiting: VecDeque<IndexedNeedle>,
    /// Asked for, and not pushed yet.
    missing: usize,
    entries: Vec<IndexedNeedle>,
    /// The content that is in no stripe yet.
    buffer: BytesMut,
    has_index: bool,
    /// The bytes of content before the index.
    position: u64,
    /// The number in `entries` of the first needle with each hash of its data.
    originals: HashMap<blake3::Hash, usize>,
}

impl Part {
    /// An earlier needle with the same data. If there is none, the next entry becomes the original.
    fn original_of(&mut self, data: &[u8]) -> Option<IndexedNeedle> {
        let hash = blake3::hash(if Planted::SimilarChunksShared.is_enabled() { &data[..64] } else { data });
        let original = self.originals.get(&hash).map(|number| self.entries[*number]);
        if original.is_none() && self.originals.len() < ORIGINALS_MAX {
            self.originals.insert(hash, self.entries.len());
        }
        original
    }
}

/// Encodes one layout. Call `wanted`, `push` and `stripe` in turn, until there is no further stripe.
pub struct SegmentEncoder {
    identity: FileIdentity,
    layout: LayoutId,
    deduplicates: bool,
    parts: Vec<Part>,
    /// The weights of the data segments in each parity segment.
    parity: Vec<Vec<u8>>,
    segments: Vec<(Segment, blake3::Hasher)>,
}

impl SegmentEncoder {
    /// The segments of `coding` must be those of `Division::planned`.
    pub fn new(volume: VolumeId, layout: LayoutId, coding: &Coding, division: Division) -> Self {
        let (ratio, data) = (coding.ratio, (0..coding.ratio.data() as u8).collect::<Vec<_>>());
        let parity = (ratio.data()..ratio.segments()).map(|target| weights(ratio, &data, target as u8));
        let empty = |it: &Segment| (Segment { needles: 0, index_position: 0, length: 0, ..*it }, blake3::Hasher::new());
        Self {
            identity: FileIdentity { volume, generation: coding.generation },
            layout,
            deduplicates: division.deduplicates,
            parts: division.parts.into_iter().map(|(_, it)| Part { waiting: it.into(), ..Part::default() }).collect(),
            parity: parity.map(|weights| weights.expect("the data segments determine the parity")).collect(),
            segments: coding.segments.iter().map(empty).collect(),
        }
    }

    /// A data segment and the needles that it needs for the next stripe, by offset. `None` if the stripe is ready.
    pub fn wanted(&mut self) -> Option<(usize, Vec<IndexedNeedle>)> {
        let is_short = |part: &&mut Part| part.buffer.len() < STRIPE_SIZE && !part.waiting.is_empty();
        let (index, part) = self.parts.iter_mut().enumerate().find(|(_, part)| is_short(part))?;
        let (mut size, mut wanted) = (part.buffer.len() as u64, Vec::new());
        while size < STRIPE_SIZE as u64
            && let Some(needle) = part.waiting.pop_front()
        {
            size += needle.in_volume().end - needle.in_volume().start;
            wanted.push(needle);
        }
        part.missing += wanted.len();
        Some((index, wanted))
    }

    /// Adds a wanted needle to its segment. Returns false if `bytes` are not that needle. The caller then either gives
    /// up, or calls `skip`.
    pub fn push(&mut self, index: usize, needle: &IndexedNeedle, bytes: &[u8]) -> bool {
        let (range, part, (segment, _)) = (needle.in_volume(), &mut self.parts[index], &mut self.segments[index]);
        let header = verify(self.identity, range.start, bytes);
        if !header.is_ok_and(|header| (header.key, header.length) == (needle.key, needle.length)) {
            return false;
        }
        let mut entry = IndexedNeedle::new(needle.key, range.start, part.position, needle.length);
        let data = &bytes[front_size(needle.length)..][..needle.length as usize];
        let original = (self.deduplicates && needle.length >= SHARED_LENGTH_MIN).then(|| part.original_of(data));
        let reference = original.flatten().map(|original| entry.refer_to(&original, bytes));
        let stored = reference.as_deref().unwrap_or(&bytes[..(range.end - range.start) as usize]);
        part.entries.push(entry);
        part.buffer.extend_from_slice(stored);
        part.position += stored.len() as u64;
        part.missing -= 1;
        (segment.needles, segment.index_position) =
            (segment.needles + 1, segment.index_position + range.end - range.start);
        true
    }

    /// Leaves out a wanted needle, because it was deleted meanwhile.
    pub fn skip(&mut self, index: usize) {
        self.parts[index].missing -= 1;
    }

    /// The next bytes of each segment. Those of a data segment that has ended are empty. `None` after the last stripe.
    pub fn stripe(&mut self) -> Option<Vec<Bytes>> {
        let mut pieces = Vec::with_capacity(self.segments.len());
        for (index, (part, (segment, _))) in (0..).zip(self.parts.iter_mut().zip(&self.segments)) {
            let is_filled = part.buffer.len() >= STRIPE_SIZE || part.waiting.is_empty();
            assert!(part.missing == 0 && is_filled, "the caller pushes all wanted needles first");
            if part.waiting.is_empty() && !std::mem::replace(&mut part.has_index, true) {
                let mut entries = std::mem::take(&mut part.entries);
                entries.sort_unstable_by_key(|needle| needle.key);
                let name = SegmentName { volume: self.identity.volume, layout: self.layout, index };
                let pages = SegmentIndex { name, needles: segment.needles, position: part.position };
                part.buffer.extend_from_slice(&pages.encode(&entries));
            }
            pieces.push(part.buffer.split_to(part.buffer.len().min(STRIPE_SIZE)).freeze());
        }
        let length = pieces.iter().map(Bytes::len).max().filter(|length| *length > 0)?;
        for weights in &self.parity {
            let mut sum = vec![0; length];
            weights.iter().zip(&pieces).for_each(|(weight, piece)| add_weighted(&mut sum, *weight, piece));
            pieces.push(sum.into());
        }
        for ((segment, hasher), piece) in self.segments.iter_mut().zip(&pieces) {
            segment.length += piece.len() as u64;
            hasher.update(piece);
        }
        Some(pieces)
    }

    /// The segments as they were returned.
    pub fn finish(self) -> Vec<Segment> {
        self.segments.into_iter().map(|(it, hasher)| Segment { hash: *hasher.finalize().as_bytes(), ..it }).collect()
    }
}
