//! Decides which chunks an edit keeps, and which bytes it stores (docs/design/files.md#edits).
//!
//! A chunk is kept whole or not at all. Small chunks are merged like the digits of a binary counter, so `n` tiny
//! appends leave about `log2(n)` references, and store each byte about `log2(n) / 2` times.
//!
//! Invariants: the steps cover the new object exactly once, in order; each patch lies within one step.

use std::ops::Range;

use meridian_types::limits::CHUNK_SIZE_MAX;

const CHUNK_SIZE: u64 = CHUNK_SIZE_MAX as u64;
/// Fewer bytes than this are merged with the bytes that follow them.
const SMALL_SIZE: u64 = 1 << 20;
/// At the end of an object, this fraction of its size is small too, up to `SMALL_TAIL_SIZE_MAX`. Otherwise appends
/// would fill the row at 32 GiB.
const SMALL_TAIL_SHARE: u64 = 2048;
const SMALL_TAIL_SIZE_MAX: u64 = 64 << 20;

/// Where a range of an edited object comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EditStep {
    /// Whole chunks of the old run with this index.
    Keep(usize),
    /// The chunks of the patch with this index.
    Adopt(usize),
    /// New chunks, with the bytes of the patches, and with the old bytes between them.
    Write,
}

/// Plans an object of `size` bytes. `runs` are the byte ranges of the references that may be kept, and `patches` those
/// of the new bytes. Both are sorted and have no overlaps. `adopts` says whether the patches have usable chunks.
pub fn plan_edit(runs: &[Range<u64>], patches: &[Range<u64>], adopts: bool, size: u64) -> Vec<(Range<u64>, EditStep)> {
    let (mut steps, mut from, end) = (Vec::new(), 0, size..size);
    for (index, patch) in patches.iter().chain([&end]).enumerate() {
        let first = runs.partition_point(|run| run.end <= from);
        for (number, run) in runs.iter().enumerate().skip(first).take_while(|(_, run)| run.start < patch.start) {
            let start = run.start + from.saturating_sub(run.start).next_multiple_of(CHUNK_SIZE);
            let end =
                if run.end <= patch.start { run.end } else { patch.start - (patch.start - run.start) % CHUNK_SIZE };
            if start < end {
                write_up_to(&mut steps, start, SMALL_SIZE);
                steps.push((start..end, EditStep::Keep(number)));
            }
        }
        if adopts && patch.end - patch.start >= SMALL_SIZE {
            write_up_to(&mut steps, patch.start, SMALL_SIZE);
            steps.push((patch.clone(), EditStep::Adopt(index)));
        }
        from = patch.end;
    }
    write_up_to(&mut steps, size, (size / SMALL_TAIL_SHARE).clamp(SMALL_SIZE, SMALL_TAIL_SIZE_MAX));
    steps
}

/// Adds a step that writes the bytes up to `end`. It takes in the steps before it that have fewer than `small` bytes,
/// and fewer than twice its own.
fn write_up_to(steps: &mut Vec<(Range<u64>, EditStep)>, end: u64, small: u64) {
    let planned = steps.last().map_or(0, |(range, _)| range.end);
    let mut start = planned;
    while let Some((last, _)) = steps.last()
        && last.end - last.start < small.min(2 * (end - start))
        && planned - start < 2 * small
    {
        start = last.start;
        steps.pop();
    }
    if start < end {
        steps.push((start..end, EditStep::Write));
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_set;
    use proptest::prelude::{any, proptest};

    use super::*;

    /// Returns the most references and the stored bytes of a series of appends.
    fn append(lengths: impl Iterator<Item = u64>) -> (usize, u64) {
        let (mut runs, mut size, mut most, mut stored) = (Vec::new(), 0, 0, 0);
        for length in lengths {
            let steps = plan_edit(&runs, std::slice::from_ref(&(size..size + length)), false, size + length);
            stored += steps.iter().filter(|it| it.1 == EditStep::Write).map(|it| it.0.end - it.0.start).sum::<u64>();
            runs = steps.into_iter().map(|(range, _)| range).collect();
            (size, most) = (size + length, most.max(runs.len()));
        }
        (most, stored)
    }

    #[test]
    fn tiny_appends_keep_the_row_short_and_store_little() {
        let (references, stored) = append(std::iter::repeat_n(100, 10_000));
        assert!(references <= 14 && stored <= 8_000_000, "{references} {stored}");
        let (references, stored) = append((1..=10_000).rev());
        assert!(references <= 70 && stored <= 400_000_000, "{references} {stored}");
    }

    #[test]
    fn large_appends_are_stored_once_until_the_row_grows_long() {
        assert_eq!(append(std::iter::repeat_n(8_000_001, 16)), (16, 16 * 8_000_001));
        assert!(append(std::iter::repeat_n(SMALL_SIZE, 4_000)).0 < 3_100);
    }

    #[test]
    fn an_overwrite_stores_only_its_chunk() {
        let (run, patch) = (0..5 * CHUNK_SIZE, CHUNK_SIZE + 5..CHUNK_SIZE + 6);
        let expected = [
            (0..CHUNK_SIZE, EditStep::Keep(0)),
            (CHUNK_SIZE..2 * CHUNK_SIZE, EditStep::Write),
            (2 * CHUNK_SIZE..4 * CHUNK_SIZE, EditStep::Keep(0)),
        ];
        assert_eq!(plan_edit(&[run], &[patch], true, 4 * CHUNK_SIZE), expected);
    }

    proptest! {
        #[test]
        fn only_whole_unchanged_chunks_are_kept(
            cuts in btree_set(1u64..200, 0..12),
            edges in btree_set(0u64..250, 1..12),
            adopts in any::<bool>(),
        ) {
            let cuts: Vec<u64> = [0].into_iter().chain(cuts).map(|cut| cut << 18).collect();
            let edges: Vec<u64> = edges.into_iter().map(|edge| edge << 18).collect();
            let runs: Vec<_> = cuts.windows(2).map(|pair| pair[0]..pair[1]).collect();
            let patches: Vec<_> = edges.chunks_exact(2).map(|pair| pair[0]..pair[1]).collect();
            let (size, mut at) = (edges[edges.len() - 1], 0);
            for (range, step) in plan_edit(&runs, &patches, adopts, size) {
                assert!(range.start == at && range.end > at);
                at = range.end;
                let mut touched = patches.iter().filter(|patch| patch.start < range.end && range.start < patch.end);
                match step {
                    EditStep::Keep(index) => {
                        let run = &runs[index];
                        let is_edge = |at: u64| at == run.end || (at - run.start).is_multiple_of(CHUNK_SIZE);
                        assert!(is_edge(range.start) && is_edge(at) && at <= run.end && touched.next().is_none());
                    }
                    EditStep::Adopt(index) => assert!(adopts && patches[index] == range),
                    EditStep::Write => assert!(touched.all(|patch| range.start <= patch.start && patch.end <= at)),
                }
            }
            assert_eq!(at, size);
        }
    }
}
