//! Reads needles, indexes and whole volumes from segments. What a segment can't deliver is decoded from the others.
//!
//! Invariants: a needle is returned only after its own checksum has passed, also if it was decoded. Only the released
//! layout can say that a needle does not exist.

use std::collections::BTreeSet;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::{BoxFuture, Either, join_all, select};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use meridian_topology::decode_sources;
use meridian_types::encoding::take_message;
use meridian_types::{Coding, Cookie, DatacenterId, Fid, NeedleKey, PlacedLayout, VolumeId};
use meridian_volume::{
    IndexedNeedle, NeedleHead, NeedleList, SegmentIndex, SegmentName, StreamPart, VolumeError, add_weighted, weights,
};
use tokio::time::Instant;

use super::Layouts;
use super::call::{PIECE_SIZE_MAX, SegmentCall, SegmentRequest};
use crate::nodes::SegmentRefusal;

/// After this time without a response from another datacenter, a needle is decoded too.
const REMOTE_HEDGE_AFTER: Duration = Duration::from_secs(1);
/// The same inside a datacenter, as a multiple of `hedge_after`. A decode costs a read on many nodes.
const HEDGE_FACTOR: u32 = 10;
const FIRST_KEYS_CACHED_MAX: usize = 256;
const LISTS_CACHED_MAX: usize = 4;
const LIST_CACHED_FOR: Duration = Duration::from_secs(60);
/// Needles are read with one request if at most this many bytes lie between them.
const SKIPPED_SIZE_MAX: u64 = 64 << 10;
const READS_AT_ONCE_MAX: usize = 4;

/// What a reader wants of a needle.
#[derive(Clone)]
enum Wanted {
    Data(Cookie, Range<u32>),
    Head(u32),
}

/// The header is absent if only data was wanted.
type Found = Option<(Option<NeedleHead>, Bytes)>;

pub(super) fn coding_of(placed: &PlacedLayout) -> &Coding {
    placed.layout.coding.as_ref().expect("only a layout with segments is read")
}

pub(super) fn name_of(placed: &PlacedLayout, index: u8) -> SegmentName {
    SegmentName { volume: placed.layout.volume, layout: placed.layout.id, index }
}

fn members(mask: u32) -> Vec<u8> {
    (0..32).filter(|index| mask >> index & 1 == 1).collect()
}

/// Returns the first success. `second` begins when `first` has failed, or has taken `hedge_after`.
async fn hedged<T>(
    first: impl Future<Output = Result<T, String>>,
    second: impl Future<Output = Result<T, String>>,
    hedge_after: Duration,
) -> Result<T, String> {
    let mut first = pin!(first);
    let (reason, other) = match tokio::time::timeout(hedge_after, &mut first).await {
        Ok(Ok(found)) => return Ok(found),
        Ok(Err(reason)) => (reason, second.await),
        Err(_) => match select(first, pin!(second)).await {
            Either::Left((Ok(found), _)) | Either::Right((Ok(found), _)) => return Ok(found),
            Either::Left((Err(reason), second)) => (reason, second.await),
            Either::Right((Err(reason), first)) => (reason, first.await),
        },
    };
    other.map_err(|other| format!("{reason}; {other}"))
}

/// Reads `ranges` of several sources, and combines neighbours into one read.
pub(super) async fn read_ranges<'a>(
    ranges: &[(usize, Range<u64>)],
    read: &(dyn Fn(usize, Range<u64>) -> BoxFuture<'a, Result<Bytes, String>> + Sync),
) -> Result<Vec<Bytes>, String> {
    let mut order: Vec<usize> = (0..ranges.len()).filter(|at| !ranges[*at].1.is_empty()).collect();
    order.sort_by_key(|at| (ranges[*at].0, ranges[*at].1.start));
    let mut runs: Vec<(usize, Range<u64>, Vec<usize>)> = Vec::new();
    for at in order {
        let (source, range) = ranges[at].clone();
        match runs.last_mut() {
            Some((last, run, members))
                if *last == source
                    && range.start <= run.end + SKIPPED_SIZE_MAX
                    && run.end - run.start < PIECE_SIZE_MAX =>
            {
                run.end = run.end.max(range.end);
                members.push(at);
            }
            _ => runs.push((source, range, vec![at])),
        }
    }
    let mut found = vec![Bytes::new(); ranges.len()];
    for group in runs.chunks(READS_AT_ONCE_MAX) {
        let responses = join_all(group.iter().map(|(source, run, _)| read(*source, run.clone()))).await;
        for ((_, run, members), bytes) in group.iter().zip(responses) {
            let bytes = Some(bytes?).filter(|it| it.len() as u64 == run.end - run.start).ok_or("a read is short")?;
            for at in members {
                let Range { start, end } = ranges[*at].1;
                found[*at] = bytes.slice((start - run.start) as usize..(end - run.start) as usize);
            }
        }
    }
    Ok(found)
}

impl Layouts {
    /// Reads a range of a needle's data from the segments. A deleted needle may still be found.
    pub async fn read_needle(&self, fid: Fid, range: Range<u32>) -> Result<Bytes, VolumeError> {
        let found = self.find(fid.volume, fid.key, Wanted::Data(fid.cookie, range.clone())).await?;
        let (_, bytes) = found.ok_or(VolumeError::NoSuchNeedle(fid))?;
        if bytes.len() != range.len() {
            let size = range.start + bytes.len() as u32;
            return Err(VolumeError::RangeOutside { start: range.start, end: range.end, size });
        }
        Ok(bytes)
    }

    /// The header of a needle in the segments, and at most `size_max` bytes of its data. A deleted needle may still be
    /// found.
    ///
    /// # Errors
    /// `Undecodable`.
    pub async fn read_head(
        &self,
        volume: VolumeId,
        key: NeedleKey,
        size_max: u32,
    ) -> Result<Option<(NeedleHead, Bytes)>, VolumeError> {
        Ok(self.find(volume, key, Wanted::Head(size_max)).await?.and_then(|(head, bytes)| Some((head?, bytes))))
    }

    /// Tries the newest layout first, and remote ones last. After a failure, it looks for new layouts.
    async fn find(&self, volume: VolumeId, key: NeedleKey, wanted: Wanted) -> Result<Found, VolumeError> {
        let (mut record, mut reason) = (self.record(volume), "it has none".to_owned());
        for is_last in [false, true] {
            let mut layouts: Vec<_> = record.iter().flat_map(|record| record.coded().rev()).collect();
            layouts.sort_by_key(|(_, coding)| coding.remote.is_some());
            for (placed, _) in layouts {
                match self.find_in(placed, key, &wanted).await {
                    Ok(None) if record.as_ref().is_some_and(|it| it.released != placed.layout.id) => {}
                    Ok(found) => return Ok(found),
                    Err(failure) => reason = failure,
                }
            }
            if record.as_ref().is_some_and(|record| record.is_dropped) {
                return Ok(None);
            }
            if !is_last {
                let _ = self.nodes.catch_up().await;
            }
            if std::mem::replace(&mut record, self.record(volume)) == record {
                break;
            }
        }
        Err(VolumeError::Undecodable { volume, reason })
    }

    async fn find_in(&self, placed: &PlacedLayout, key: NeedleKey, wanted: &Wanted) -> Result<Found, String> {
        let index = coding_of(placed).segment_of(key) as u8;
        if placed.layout.remote().is_some() {
            return self.decode_needle(placed, index, key, wanted).boxed().await;
        }
        let direct = async {
            let call = match wanted.clone() {
                Wanted::Data(cookie, Range { start, end }) => SegmentCall::Needle { key, cookie, start, end },
                Wanted::Head(size_max) => SegmentCall::Head { key, size_max },
            };
            match (self.call(placed, index, call, Bytes::new()).await, wanted) {
                (Ok(bytes), Wanted::Data(..)) => Ok(Some((None, bytes))),
                (Ok(bytes), Wanted::Head(_)) => {
                    let (head, data) = take_message(&bytes).map_err(|error| error.to_string())?;
                    Ok(Some((Some(head), bytes.slice_ref(data))))
                }
                (Err(SegmentRefusal::NoSuchNeedle), _) => Ok(None),
                (Err(refusal), _) => Err(format!("segment {index}: {refusal}")),
            }
        };
        // Boxed only when it runs, so that a healthy read stays cheap.
        let decoded = async { self.decode_needle(placed, index, key, wanted).boxed().await };
        let after = placed.place(index).map_or(REMOTE_HEDGE_AFTER, |_| self.hedge_after * HEDGE_FACTOR);
        match self.is_doubtful(placed, index) {
            false => hedged(direct, decoded, after).await,
            true => hedged(decoded, direct, after).await,
        }
    }

    async fn decode_needle(
        &self,
        placed: &PlacedLayout,
        index: u8,
        key: NeedleKey,
        wanted: &Wanted,
    ) -> Result<Found, String> {
        let (coding, name) = (coding_of(placed), name_of(placed, index));
        let pages = SegmentIndex::of(name, &coding.segments[usize::from(index)]);
        let (damaged, cached) = ("a decoded part fails its checksum", self.first_keys.lock().get(&name).cloned());
        let first_keys = match cached {
            Some(first_keys) => first_keys,
            None => {
                let bytes = self.content(placed, index, pages.first_keys(), true).await?;
                let (first_keys, mut cache) =
                    (Arc::new(pages.decode_first_keys(&bytes).ok_or(damaged)?), self.first_keys.lock());
                if cache.len() >= FIRST_KEYS_CACHED_MAX {
                    cache.pop_first();
                }
                Arc::clone(cache.entry(name).or_insert(first_keys))
            }
        };
        let Some(page) = pages.page_of(&first_keys, key) else { return Ok(None) };
        let bytes = self.content(placed, index, page.clone(), true).await?;
        let Some(needle) = pages.find(page.start, &bytes, key).ok_or(damaged)? else { return Ok(None) };
        let (cookie, range) = match wanted.clone() {
            Wanted::Data(cookie, range) => (Some(cookie), range),
            Wanted::Head(size_max) => (None, 0..size_max),
        };
        let [front, data] = if coding.remote.is_some() {
            self.remote_parts(placed, index, &needle, &range, cookie.is_some()).await?
        } else {
            let reference = self.content(placed, index, needle.reference(), true).await?;
            let [front, data] =
                needle.resolved(&reference).parts(&range).map(|part| self.content(placed, index, part, true));
            let (front, data) = futures::try_join!(front, data)?;
            [IndexedNeedle::with_header(&reference, front), data]
        };
        let (head, bytes) = needle.verify((name.volume, coding.generation), &range, [front, data]).ok_or(damaged)?;
        Ok(cookie.is_none_or(|cookie| cookie == head.cookie).then_some((Some(head), bytes)))
    }

    /// A range inside the content of a segment. Unless `must_decode`, the segment itself is tried too.
    pub(super) async fn content(
        &self,
        placed: &PlacedLayout,
        index: u8,
        range: Range<u64>,
        must_decode: bool,
    ) -> Result<Bytes, String> {
        if placed.layout.remote().is_some() {
            return self.remote_content(placed, index, range).boxed().await;
        }
        let piece = |start: u64| async move {
            let piece = start..range.end.min(start + PIECE_SIZE_MAX);
            let direct =
                async { self.range(placed, index, piece.clone()).await.map_err(|it| format!("segment {index}: {it}")) };
            let decoded = self.decode(placed, index, piece.clone());
            match self.is_doubtful(placed, index) {
                _ if must_decode => decoded.await,
                false => hedged(direct, decoded, Duration::MAX).await,
                true => hedged(decoded, direct, Duration::MAX).await,
            }
        };
        let pieces = stream::iter((range.start..range.end).step_by(PIECE_SIZE_MAX as usize)).map(piece).buffered(2);
        let mut pieces: Vec<Bytes> = pieces.try_collect().boxed().await?;
        Ok(if pieces.len() == 1 { pieces.remove(0) } else { pieces.iter().flatten().collect::<BytesMut>().freeze() })
    }

    /// A range from the segment itself, up to its end.
    pub(super) async fn range(
        &self,
        placed: &PlacedLayout,
        index: u8,
        range: Range<u64>,
    ) -> Result<Bytes, SegmentRefusal> {
        let (start, end) = (range.start, range.end.min(coding_of(placed).segments[usize::from(index)].length));
        if start >= end {
            return Ok(Bytes::new());
        }
        let bytes = self.call(placed, index, SegmentCall::Range { start, end }, Bytes::new()).await?;
        Some(bytes)
            .filter(|it| it.len() as u64 == end - start)
            .ok_or_else(|| SegmentRefusal::Failed("it is short".to_owned()))
    }

    /// Computes a piece of `target` from other segments. Each failure excludes at least one more of them.
    async fn decode(&self, placed: &PlacedLayout, target: u8, range: Range<u64>) -> Result<Bytes, String> {
        let (coding, mut excluded, mut reasons) = (coding_of(placed), 1_u32 << target, Vec::new());
        loop {
            let all = (0..).zip(&coding.segments).filter(|(index, _)| excluded >> index & 1 == 0);
            let (mut usable, doubtful): (Vec<_>, Vec<_>) =
                all.map(|(index, it)| (index, it.datacenter)).partition(|(index, _)| !self.is_doubtful(placed, *index));
            usable.extend(doubtful.into_iter().take(coding.ratio.data().saturating_sub(usable.len())));
            let Some(sources) = decode_sources(&usable, self.own(), coding.ratio.data()) else {
                return Err(format!("fewer than {} segments respond ({})", coding.ratio.data(), reasons.join("; ")));
            };
            let mask = sources.iter().fold(0, |mask, index| mask | 1 << index);
            let datacenter_of = |index: &u8| coding.segments[usize::from(*index)].datacenter;
            let datacenters: BTreeSet<DatacenterId> = sources.iter().map(datacenter_of).collect();
            let sums =
                join_all(datacenters.iter().map(|it| self.sum_in(*it, placed, mask, target, range.clone()))).await;
            let (mut total, before) = (vec![0; (range.end - range.start) as usize], excluded);
            for (datacenter, sum) in datacenters.into_iter().zip(sums) {
                let there =
                    sources.iter().filter(|it| datacenter_of(it) == datacenter).fold(0, |mask, it| mask | 1 << it);
                let (failed, reason) = match sum {
                    Ok(sum) if sum.len() == total.len() => {
                        add_weighted(&mut total, 1, &sum);
                        continue;
                    }
                    Ok(_) => (there, "a sum has the wrong length".to_owned()),
                    Err(SegmentRefusal::Segments { failed, reason }) if failed & there != 0 => (failed & there, reason),
                    Err(refusal) => {
                        let all = placed.layout.segments_in(datacenter).fold(0, |mask, (index, _)| mask | 1 << index);
                        (all, refusal.to_string())
                    }
                };
                excluded |= failed;
                reasons.push(reason);
            }
            if excluded == before {
                return Ok(total.into());
            }
        }
    }

    async fn sum_in(
        &self,
        datacenter: DatacenterId,
        placed: &PlacedLayout,
        sources: u32,
        index: u8,
        range: Range<u64>,
    ) -> Result<Bytes, SegmentRefusal> {
        if datacenter == self.own() {
            return self.own_sum(placed, sources, index, range).await;
        }
        let call = SegmentCall::Combine { sources, start: range.start, end: range.end };
        let request = SegmentRequest { volume: placed.layout.volume, layout: placed.layout.id, index, call };
        self.call_datacenter(datacenter, request, Bytes::new()).await
    }

    /// The terms of this datacenter in the sum that is a piece of `target`.
    pub(super) async fn own_sum(
        &self,
        placed: &PlacedLayout,
        sources: u32,
        target: u8,
        range: Range<u64>,
    ) -> Result<Bytes, SegmentRefusal> {
        let _turn = self.decodes.acquire().await;
        self.sum(placed, sources, target, range, |index| placed.place(index).is_some()).await
    }

    /// Adds the terms of those `sources` that are `included`.
    pub(super) async fn sum(
        &self,
        placed: &PlacedLayout,
        sources: u32,
        target: u8,
        range: Range<u64>,
        is_included: impl Fn(u8) -> bool,
    ) -> Result<Bytes, SegmentRefusal> {
        let (sources, ratio) = (members(sources), placed.layout.coding.as_ref().map(|coding| coding.ratio));
        let weights = ratio.and_then(|ratio| weights(ratio, &sources, target));
        let weights =
            weights.ok_or_else(|| SegmentRefusal::Call("these sources do not determine the segment".to_owned()))?;
        let terms: Vec<(u8, u8)> = sources.into_iter().zip(weights).filter(|(index, _)| is_included(*index)).collect();
        let pieces = join_all(terms.iter().map(|(index, _)| self.range(placed, *index, range.clone()))).await;
        let (mut sum, mut failed, mut reasons) =
            (vec![0; range.end.saturating_sub(range.start) as usize], 0, Vec::new());
        for ((index, weight), piece) in terms.into_iter().zip(pieces) {
            match piece {
                Ok(piece) => add_weighted(&mut sum, weight, &piece),
                Err(refusal) => {
                    failed |= 1 << index;
                    reasons.push(format!("segment {index}: {refusal}"));
                }
            }
        }
        if failed == 0 { Ok(sum.into()) } else { Err(SegmentRefusal::Segments { failed, reason: reasons.join("; ") }) }
    }

    /// The needles of a layout, from the indexes of its data segments. Deleted ones may be left out.
    ///
    /// # Errors
    /// Why an index can't be read.
    pub async fn needles_of(&self, placed: &PlacedLayout) -> Result<NeedleList, String> {
        let (coding, id) = (coding_of(placed), (placed.layout.volume, placed.layout.id));
        if let Some((_, list, used)) = self.lists.lock().iter_mut().find(|(known, ..)| *known == id) {
            *used = Instant::now();
            return Ok(list.clone());
        }
        let mut needles = Vec::new();
        for (index, segment) in (0..).zip(coding.data_segments()) {
            let pages = SegmentIndex::of(name_of(placed, index), segment);
            for start in pages.pages().step_by(PIECE_SIZE_MAX as usize) {
                let range = start..pages.pages().end.min(start + PIECE_SIZE_MAX);
                match self.content(placed, index, range, false).await {
                    Ok(bytes) => {
                        pages.decode_pages(start, &bytes, &mut needles).ok_or("an index fails its checksum")?
                    }
                    Err(reason) => {
                        let (keys, live) = (coding.keys_of(index.into()), self.live_needles(placed).await);
                        if live.is_none_or(|live| live.iter().any(|needle| keys.contains(&needle.key))) {
                            return Err(reason);
                        }
                        break; // all of its needles are deleted
                    }
                }
            }
        }
        let sort = move || {
            needles.sort_unstable_by_key(|needle: &IndexedNeedle| needle.in_volume().start);
            Arc::new(needles)
        };
        let needles = meridian_env::spawn_blocking(sort).await.map_err(|error| error.to_string())?;
        let (list, mut lists) =
            (NeedleList { needles, length: coding.length, newest: coding.newest }, self.lists.lock());
        lists.truncate(LISTS_CACHED_MAX - 1);
        lists.push_front((id, list.clone(), Instant::now()));
        Ok(list)
    }

    /// The needles that the local file has not deleted, by offset. `None` unless that file is complete.
    async fn live_needles(&self, placed: &PlacedLayout) -> Option<Arc<Vec<IndexedNeedle>>> {
        let list = self.volumes.stubs().list_needles(placed.layout.volume).await.ok()?;
        (list.length == coding_of(placed).length).then_some(list.needles)
    }

    /// Those of `needles_of` that are among the `live_needles`.
    pub(super) async fn live_entries(&self, placed: &PlacedLayout) -> Option<Vec<IndexedNeedle>> {
        let (list, live) = (self.needles_of(placed).await.ok()?, self.live_needles(placed).await?);
        let start = |needle: &IndexedNeedle| needle.in_volume().start;
        let is_live = |needle: &&IndexedNeedle| live.binary_search_by_key(&start(needle), start).is_ok();
        Some(list.needles.iter().filter(is_live).copied().collect())
    }

    /// Frees what is no longer used: cached lists, and the drafts of layouts that are not pending. Call it regularly.
    pub fn free_unused(&self) {
        self.tier.free_unused();
        self.lists.lock().retain(|(.., used)| used.elapsed() < LIST_CACHED_FOR);
        let pending = |name: &SegmentName| self.record(name.volume)?.pending.as_ref().map(|it| it.layout.id);
        let unused: Vec<_> = self.drafts.lock().extract_if(.., |name, _| pending(name) != Some(name.layout)).collect();
        if !unused.is_empty() {
            drop(meridian_env::spawn_blocking(move || drop(unused))); // removes their files
        }
    }

    /// The whole needles, in the given order.
    pub(super) async fn needle_bytes(
        &self,
        placed: &PlacedLayout,
        needles: &[IndexedNeedle],
    ) -> Result<Vec<Bytes>, String> {
        let read = |index: usize, range| self.content(placed, index as u8, range, false).boxed();
        let mut ranges: Vec<_> =
            needles.iter().map(|it| (coding_of(placed).segment_of(it.key), it.reference())).collect();
        let references = read_ranges(&ranges, &read).await?;
        for ((needle, reference), (_, range)) in needles.iter().zip(&references).zip(&mut ranges) {
            *range = needle.resolved(reference).in_segment();
        }
        let stored = read_ranges(&ranges, &read).await?;
        Ok(references.iter().zip(stored).map(|(it, bytes)| IndexedNeedle::with_header(it, bytes)).collect())
    }

    /// A range of the volume, with gaps between `needles`.
    pub(super) async fn stream_part(
        &self,
        placed: &PlacedLayout,
        needles: &[IndexedNeedle],
        range: Range<u64>,
    ) -> Result<Bytes, String> {
        let (mut part, needles) = StreamPart::new(placed.layout.volume, coding_of(placed), needles, range);
        for (needle, bytes) in needles.iter().zip(self.needle_bytes(placed, needles).await?) {
            part.put(needle.in_volume().start, &bytes);
        }
        Ok(part.finish())
    }

    /// At most `size_max` bytes of the volume from `offset` on, with gaps for the needles that no segment has. The
    /// oldest layout comes first, because it has all needles of the later ones.
    pub async fn stream_segments(&self, volume: VolumeId, offset: u64, size_max: u64) -> Result<Bytes, VolumeError> {
        let (record, mut reason) = (self.record(volume), "it has none".to_owned());
        for (placed, coding) in record.iter().flat_map(|record| record.coded()) {
            let streamed = async {
                let list = self.needles_of(placed).await?;
                let range = offset.min(coding.length)..offset.saturating_add(size_max).min(coding.length);
                let reason = match self.stream_part(placed, &list.needles, range.clone()).await {
                    Ok(bytes) => return Ok(bytes),
                    Err(reason) => reason,
                };
                // The loss of deleted needles must not keep the others from being copied.
                self.stream_part(placed, &self.live_entries(placed).await.ok_or(reason)?, range).await
            };
            match streamed.boxed().await {
                Ok(bytes) => return Ok(bytes),
                Err(failure) => reason = failure,
            }
        }
        Err(VolumeError::Undecodable { volume, reason })
    }
}
