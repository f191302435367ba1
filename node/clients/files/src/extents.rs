//! A set of byte ranges that merges adjacent and overlapping ranges. It records which bytes of an upload part were
//! written.

use std::collections::BTreeMap;
use std::ops::Range;

/// Maps the start offset of each range to its end offset. The ranges neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Extents(BTreeMap<u64, u64>);

impl Extents {
    pub fn insert(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        let (mut start, mut end) = (range.start, range.end);
        // Absorb every range that overlaps or touches the new one, from right to left.
        while let Some((found_start, found_end)) = self.0.range(..=end).next_back().map(|(start, end)| (*start, *end))
            && found_end >= start
        {
            self.0.remove(&found_start);
            (start, end) = (start.min(found_start), end.max(found_end));
        }
        self.0.insert(start, end);
    }

    pub fn covers(&self, range: Range<u64>) -> bool {
        range.is_empty() || self.0.range(..=range.start).next_back().is_some_and(|(_, end)| *end >= range.end)
    }

    /// The subranges of `range` that are not in the set, in ascending order.
    pub fn gaps(&self, range: Range<u64>) -> Vec<Range<u64>> {
        let (mut gaps, mut at) = (Vec::new(), range.start);
        for covered in self.within(range.clone()) {
            if covered.start > at {
                gaps.push(at..covered.start);
            }
            at = covered.end;
        }
        if at < range.end {
            gaps.push(at..range.end);
        }
        gaps
    }

    /// The subranges of `range` that are in the set, in ascending order.
    pub fn within(&self, range: Range<u64>) -> Vec<Range<u64>> {
        let first = self.0.range(..=range.start).next_back();
        let others = self.0.range(range.start.saturating_add(1)..range.end.max(range.start.saturating_add(1)));
        first
            .into_iter()
            .chain(others)
            .map(|(start, end)| (*start).max(range.start)..(*end).min(range.end))
            .filter(|found| !found.is_empty())
            .collect()
    }

    /// The number of pages of `page_size` bytes that overlap the set.
    pub fn pages(&self, page_size: u64) -> u64 {
        let (mut count, mut counted_to) = (0, 0);
        for (start, end) in &self.0 {
            let first = (start / page_size).max(counted_to);
            let behind = end.div_ceil(page_size);
            (count, counted_to) = (count + behind.saturating_sub(first), behind);
        }
        count
    }

    /// Removes everything at or after `end`.
    pub fn truncate(&mut self, end: u64) {
        self.0.split_off(&end);
        if let Some((_, last)) = self.0.iter_mut().next_back() {
            *last = (*last).min(end);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop_assert, prop_assert_eq, proptest};

    use super::*;

    #[test]
    fn adjacent_writes_complete_a_part() {
        let mut written = Extents::default();
        for range in [4..8, 0..4, 12..16, 8..12] {
            assert!(!written.covers(0..16));
            written.insert(range);
        }
        assert!(written.covers(0..16));
        written.truncate(6);
        written.insert(8..9);
        assert_eq!(written.gaps(0..16), [6..8, 9..16]);
    }

    proptest! {
        #[test]
        fn extents_match_a_model_with_one_flag_per_byte(
            ranges in proptest::collection::vec((0u64..60, 0u64..20), 0..20),
            cut in 0u64..80,
            (from, length) in (0u64..60, 0u64..30),
        ) {
            let (mut extents, mut bytes) = (Extents::default(), [false; 100]);
            for (start, length) in ranges {
                extents.insert(start..start + length);
                (start..start + length).for_each(|byte| bytes[byte as usize] = true);
            }
            extents.truncate(cut);
            bytes[cut as usize..].fill(false);
            let window = from..from + length;
            let expected = |is_in: bool|
                window.clone().filter(|byte| bytes[*byte as usize] == is_in).collect::<Vec<_>>();
            prop_assert_eq!(extents.within(window.clone()).into_iter().flatten().collect::<Vec<_>>(), expected(true));
            prop_assert_eq!(extents.gaps(window.clone()).into_iter().flatten().collect::<Vec<_>>(), expected(false));
            prop_assert_eq!(extents.covers(window.clone()), expected(false).is_empty());
            prop_assert!(extents.0.iter().zip(extents.0.iter().skip(1)).all(|((_, end), (start, _))| end < start));
        }
    }
}
