//! Compares the live needles of a mirror with those of its source volume, and repairs the mirror.
//!
//! The two sides may have committed different lengths of the volume. The comparison covers only the needles that lie
//! completely within the shorter length. Each side computes a count and a checksum of these needles. A part of the
//! volume that differs is subdivided until each part has few enough needles to list. Then the deletes of the source are
//! fetched again. If needles are still missing from the mirror, the mirror's index is rebuilt from the mirror's data
//! file.
//!
//! Invariants: only the datacenter that owns the volume decides what is deleted. So a difference that remains after
//! these repairs is reported, but causes no change of data. The bytes of the needles are not compared here;
//! `scrub::worker` verifies them.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use meridian_admin_api::DifferenceListing;
use meridian_replication::{Link, Source, reason_of, take_deletes};
use meridian_types::{FileGeneration, NeedleKey, VolumeId};
use meridian_volume::{NeedleSum, VOLUME_HEADER_SIZE};
use meridian_wire::call;
use meridian_wire::comparison::{CompareNeedlesReply, CompareNeedlesRequest};
use tokio::time::Instant;

use crate::comparison::Comparisons;
use crate::needle_objects::fid_prefix;

/// A part that differs is divided into this many parts.
const PARTS: u64 = 16;
/// The maximum number of needles in one reply.
pub(crate) const NEEDLES_LISTED_MAX: usize = 4096;
/// The deadline of one request. It is long because the source reads the index of the volume.
const DEADLINE: Duration = Duration::from_secs(60);
/// How long to wait for deletes that are still in transit, before a difference is examined.
const DELETES_WAIT: Duration = Duration::from_secs(3);
/// The maximum number of differing needles that are reported for one mirror.
const DIFFERENCES_MAX: usize = 100;

/// A mirror on this node, and the link to the node that holds the source volume.
struct Mirror<'m> {
    comparisons: &'m Comparisons,
    source: Arc<Source>,
    link: Arc<Link>,
    volume: VolumeId,
    generation: FileGeneration,
    /// The length that both the mirror and its source have committed.
    through: u64,
    rest: u32,
}

/// Live needles of one part of a volume, by key and offset.
type Needles = BTreeSet<(NeedleKey, u64)>;

impl Comparisons {
    /// Compares a mirror on this node with its source. To limit the load, this function sleeps after each local read.
    /// The sleep lasts `rest` times as long as the read.
    pub(crate) async fn compare_mirror(&self, volume: VolumeId, rest: u32) -> Result<(), String> {
        let status = self.local.volumes.state(volume).filter(|status| status.mirror && !status.filling);
        let Some(status) = status.filter(|status| status.committed > VOLUME_HEADER_SIZE) else {
            return Ok(()); // the mirror was dropped or moved, is still being filled, or is empty
        };
        let source = self.peers.sources().get(volume.datacenter()).ok_or("the volume's owner is not a member")?;
        let primary = source.facts.lock().primaries.get(&volume).copied();
        let link = primary.map_or_else(|| source.link(), |node| source.link_of(node));
        let (generation, through) = (status.header.generation, status.committed);
        let mut mirror = Mirror { comparisons: self, source, link, volume, generation, through, rest };
        mirror.through = mirror.query(vec![0, 1], false).await?.committed_bytes.min(through);

        let differing = mirror.differing_parts().await?;
        self.state.forget(|known| is_in(known, volume));
        if differing.is_empty() {
            return Ok(());
        }
        tokio::time::sleep(DELETES_WAIT).await;
        take_deletes(&*self.layout, &mirror.link.mirrors, volume, generation, 0).await?;
        let mut left = mirror.only_in_one(&differing).await?;
        if !left.0.is_empty() {
            tracing::warn!(%volume, needles = left.0.len(), "rebuilding a mirror's index: needles are missing");
            self.checks.rebuild_index(volume).await.map_err(|error| error.to_string())?;
            let before = left.0.clone();
            left = mirror.only_in_one(&differing).await?;
            let restored: Needles = before.difference(&left.0).copied().collect();
            mirror.list(&restored, true, "").await;
        }
        let (only_there, only_here) = left;
        mirror.list(&only_there, false, "the source has a needle that the mirror has deleted or lost").await;
        mirror.list(&only_here, false, "the mirror has a needle that the source has lost: verify the source").await;
        Ok(())
    }
}

/// Whether a reported difference concerns a needle of this volume.
fn is_in(known: &DifferenceListing, volume: VolumeId) -> bool {
    let prefix = format!("{volume},");
    known.needle.as_ref().is_some_and(|needle| needle.starts_with(&prefix))
}

/// Divides a part of a volume into one or more smaller parts. Returns their bounds in ascending order.
fn bounds_in(part: &Range<u64>) -> Vec<u64> {
    let step = (part.end - part.start).div_ceil(PARTS).max(1);
    let mut bounds: Vec<u64> = (0..PARTS).map(|at| part.start + at * step).filter(|at| *at < part.end).collect();
    bounds.push(part.end);
    bounds
}

impl Mirror<'_> {
    async fn query(&self, bounds: Vec<u64>, list: bool) -> Result<CompareNeedlesReply, String> {
        let request = CompareNeedlesRequest {
            caller: self.comparisons.local.caller(),
            volume: self.volume.get(),
            generation: self.generation.0,
            bounds,
            through: self.through,
            list,
        };
        let mut client = self.link.comparison_client();
        let reply = call(DEADLINE, request, |request| async move { client.compare_needles(request).await }).await;
        reply.map_err(|status| reason_of(&status))
    }

    /// Finds the parts of the volume in which the needles differ. Each returned part has few enough needles to list
    /// them in one reply.
    async fn differing_parts(&self) -> Result<Vec<Range<u64>>, String> {
        let (mut parts, mut found) = (std::iter::once(0..self.through).collect::<Vec<_>>(), Vec::new());
        let mut is_first = true;
        while let Some(part) = parts.pop() {
            let bounds = if is_first { vec![part.start, part.end] } else { bounds_in(&part) };
            let theirs = self.query(bounds.clone(), false).await?;
            let theirs = theirs.counts.into_iter().zip(theirs.sums).map(|(count, hashes)| NeedleSum { count, hashes });
            let theirs: Vec<NeedleSum> = theirs.collect();
            let began = Instant::now();
            let ours =
                self.comparisons.needles.needle_sums(self.volume, self.generation, bounds.clone(), self.through).await;
            let ours = ours.map_err(|error| error.to_string())?;
            if is_first {
                self.comparisons.state.shared.lock().listing.needles += ours.iter().map(|sum| sum.count).sum::<u64>();
            }
            for (position, ends) in bounds.windows(2).enumerate() {
                let (ours, theirs) = (ours[position], theirs.get(position).copied().ok_or("an incomplete reply")?);
                let is_listed = ours.count.max(theirs.count) <= NEEDLES_LISTED_MAX as u64 / 2;
                match ours == theirs {
                    true => {}
                    false if is_listed => found.push(ends[0]..ends[1]),
                    false => parts.push(ends[0]..ends[1]),
                }
            }
            is_first = false;
            tokio::time::sleep(began.elapsed() * self.rest).await;
            if found.len() >= DIFFERENCES_MAX {
                break; // the next comparison finds the other parts
            }
        }
        Ok(found)
    }

    /// The needles that only the source has, and those that only the mirror has.
    async fn only_in_one(&self, parts: &[Range<u64>]) -> Result<(Needles, Needles), String> {
        let (mut only_there, mut only_here) = (Needles::new(), Needles::new());
        for part in parts {
            let theirs = self.query(vec![part.start, part.end], true).await?;
            let theirs: Needles = theirs.keys.into_iter().map(NeedleKey).zip(theirs.offsets).collect();
            let ours = self.comparisons.needles.live_needles(
                self.volume,
                self.generation,
                part.clone(),
                self.through,
                NEEDLES_LISTED_MAX,
            );
            let ours: Needles = ours.await.map_err(|error| error.to_string())?.into_iter().collect();
            only_there.extend(theirs.difference(&ours));
            only_here.extend(ours.difference(&theirs));
        }
        Ok((only_there, only_here))
    }

    /// Reports needles that differ, with the objects that they belong to.
    async fn list(&self, needles: &Needles, repaired: bool, reason: &str) {
        let listed = || needles.iter().take(DIFFERENCES_MAX).map(|(key, _)| (self.volume, *key));
        self.comparisons.objects.find_objects(listed().collect()).await;
        for needle in listed() {
            let object = self.comparisons.objects.object_of(needle);
            let (bucket, key) = object.unzip();
            let fid = fid_prefix(needle.0, needle.1);
            tracing::error!(fid, ?bucket, ?key, repaired, reason, "a needle of a mirror differs from its source");
            self.comparisons.state.add(DifferenceListing {
                found_ms: self.comparisons.local.clock.wall().unix_ms(),
                with: self.source.peer.name.to_string(),
                bucket,
                key: key.unwrap_or_default(),
                needle: Some(fid),
                wrong_in: if repaired {
                    vec![self.comparisons.local.config.datacenter_name.to_string()]
                } else {
                    Vec::new()
                },
                repaired,
                reason: reason.to_owned(),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_volume_cover_it_and_become_smaller() {
        for length in [1, 2, 15, 16, 17, 1000, 32 << 30] {
            let bounds = bounds_in(&(64..64 + length));
            assert_eq!((bounds[0], *bounds.last().unwrap()), (64, 64 + length));
            assert!(bounds.is_sorted_by(|one, next| one < next) && bounds.len() <= PARTS as usize + 1, "{bounds:?}");
            assert!(length == 1 || bounds[1] - bounds[0] < length);
        }
    }

    #[test]
    fn a_difference_matches_only_the_volume_of_its_needle() {
        let needle = |text: &str| DifferenceListing { needle: Some(text.to_owned()), ..DifferenceListing::default() };
        let volume = VolumeId::from_raw(769).unwrap();
        assert!(is_in(&needle("769,01a3"), volume));
        assert!(!is_in(&needle("7690,01a3"), volume) && !is_in(&DifferenceListing::default(), volume));
    }
}
