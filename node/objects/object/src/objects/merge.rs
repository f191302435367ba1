//! Merges the sorted listings of all partitions into one page. The listing of one partition is called a lane. The only
//! I/O is in the streams of the lanes.
//!
//! A lane first fetches slightly more than its share of the page. It fetches again only when it runs out of items. A
//! page of a thousand keys therefore does not need a thousand rows from every partition.
//!
//! Invariants: each lane is in ascending order of `Item::at`, and so is the page. The page has no duplicates, although
//! many lanes may return the same common prefix. A page is truncated exactly when another item follows its last one.

use std::cmp::Ordering;
use std::collections::{BinaryHeap, VecDeque};

use futures::StreamExt;
use futures::stream::BoxStream;

/// A lane's share is the page size divided by the number of lanes. A lane reads its share plus some extra rows. The
/// number of extra rows is this factor times the square root of the share. Keys are distributed by hash, so with a
/// factor of 2, about one lane in fifty needs a second fetch. That costs less than more rows from every lane.
const SHARE_EXTRA_ROOTS: usize = 2;

/// An entry, or a common prefix when `value` is `None`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Item<K, T> {
    pub at: K,
    pub value: Option<T>,
}

/// The next items of a lane, in order, and whether more follow them.
pub(super) type Fetched<K, T> = (Vec<Item<K, T>>, bool);

/// One partition's items, which a stream fetches in pieces.
struct Lane<K, T, E> {
    items: VecDeque<Item<K, T>>,
    pieces: Pieces<K, T, E>,
}

pub type Pieces<K, T, E> = BoxStream<'static, Result<Vec<Item<K, T>>, E>>;

impl<K: Ord, T, E> Lane<K, T, E> {
    /// Must not be called again after it has returned `None`.
    async fn pop(&mut self) -> Result<Option<Item<K, T>>, E> {
        while self.items.is_empty() {
            let Some(items) = self.pieces.next().await.transpose()? else { break };
            debug_assert!(items.is_sorted_by(|a, b| a.at <= b.at), "a lane is in order");
            self.items = items.into();
        }
        Ok(self.items.pop_front())
    }
}

/// The number of rows that one lane reads at a time. `limit` is the page size, and `lanes` is the number of lanes.
pub fn share_of(limit: usize, lanes: usize) -> usize {
    let all = limit + 1; // one more, to detect truncation
    let share = all.div_ceil(lanes.max(1));
    (share + (SHARE_EXTRA_ROOTS.pow(2) * share).isqrt() + 1).min(all)
}

/// The next item of a lane. The order is reversed, so that `BinaryHeap`, a max-heap, returns the smallest item first.
struct Head<K, T> {
    item: Item<K, T>,
    lane: usize,
}

impl<K: Ord, T> Ord for Head<K, T> {
    fn cmp(&self, other: &Self) -> Ordering {
        (&other.item.at, other.lane).cmp(&(&self.item.at, self.lane))
    }
}

impl<K: Ord, T> PartialOrd for Head<K, T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<K: Ord, T> PartialEq for Head<K, T> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl<K: Ord, T> Eq for Head<K, T> {}

/// The first `limit` items of all lanes, and whether more follow. With a limit of 0, no lane is polled, and the empty
/// page does not count as truncated.
///
/// # Errors
/// The first error of any lane. A partial page is never returned (listing-complete-or-error).
pub async fn merge<K: Ord, T, E>(lanes: Vec<Pieces<K, T, E>>, limit: usize) -> Result<(Vec<Item<K, T>>, bool), E> {
    let mut lanes: Vec<_> = lanes.into_iter().map(|pieces| Lane { items: VecDeque::new(), pieces }).collect();
    let mut page: Vec<Item<K, T>> = Vec::new();
    if limit == 0 {
        return Ok((page, false));
    }
    let mut heads = BinaryHeap::with_capacity(lanes.len());
    for (index, lane) in lanes.iter_mut().enumerate() {
        heads.extend(lane.pop().await?.map(|item| Head { item, lane: index }));
    }
    while let Some(Head { item, lane }) = heads.pop() {
        if page.last().is_none_or(|last| last.at < item.at) {
            if page.len() == limit {
                return Ok((page, true));
            }
            page.push(item);
        }
        heads.extend(lanes[lane].pop().await?.map(|item| Head { item, lane }));
    }
    Ok((page, false))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::executor::block_on;
    use futures::stream;
    use std::convert::Infallible;

    type Keys = Item<String, u32>;

    fn item(at: &str) -> Keys {
        Item { at: at.to_owned(), value: (!at.ends_with('/')).then_some(0) }
    }

    /// Merges lanes that are fetched in pieces of `piece` items.
    fn merged(lanes: &[&[&str]], piece: usize, limit: usize) -> (Vec<String>, bool) {
        let lane = |keys: &&[&str]| {
            let pieces = keys
                .chunks(piece)
                .map(|keys| Ok::<_, Infallible>(keys.iter().map(|key| item(key)).collect::<Vec<_>>()));
            stream::iter(pieces.collect::<Vec<_>>()).boxed()
        };
        let Ok((page, truncated)) = block_on(merge(lanes.iter().map(lane).collect(), limit));
        (page.into_iter().map(|item| item.at).collect(), truncated)
    }

    #[test]
    fn merged_lanes_are_in_order_whatever_their_page_sizes() {
        let lanes: &[&[&str]] = &[&["a", "d", "e"], &[], &["b", "c", "f"]];
        for piece in 1..5 {
            assert_eq!(merged(lanes, piece, 10), (["a", "b", "c", "d", "e", "f"].map(String::from).to_vec(), false));
            assert!(!merged(lanes, piece, 6).1);
            assert_eq!(merged(lanes, piece, 5), (["a", "b", "c", "d", "e"].map(String::from).to_vec(), true));
        }
    }

    #[test]
    fn common_prefixes_of_several_lanes_count_once() {
        let lanes: &[&[&str]] = &[&["a/", "b"], &["a/", "c/"], &["a/", "c/"]];
        assert_eq!(merged(lanes, 1, 10), (["a/", "b", "c/"].map(String::from).to_vec(), false));
        assert_eq!(merged(lanes, 1, 3), (["a/", "b", "c/"].map(String::from).to_vec(), false));
        assert!(merged(lanes, 1, 2).1);
        assert_eq!(merged(&[&["a/"], &["a/"]], 1, 1), (vec!["a/".to_owned()], false));
    }

    #[test]
    fn a_limit_of_zero_is_an_empty_page_that_is_not_truncated() {
        assert_eq!(merged(&[&["a"]], 1, 0), (vec![], false));
    }

    #[test]
    fn an_error_in_one_lane_fails_the_page() {
        let lane = stream::iter([Ok(vec![item("a")]), Err("gone")]).boxed();
        assert_eq!(block_on(merge(vec![lane], 10)), Err("gone"));
    }

    #[test]
    fn lane_shares_add_up_to_a_full_page() {
        assert_eq!(share_of(1000, 1), 1001);
        assert_eq!(share_of(1, 16), 2);
        assert!(share_of(1000, 16) * 16 > 1000);
    }
}
