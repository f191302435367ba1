//! The task that writes checkpoints, copies live blocks into segments, and deletes garbage.
//!
//! Invariant: a checkpoint and its segments show the disk at one acknowledged position. Later records lie over it, so
//! a copy can't replace a concurrent write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, timeout_at};

use super::DiskError;
use super::bucket::{Bucket, Names, REQUESTS_MAX};
use super::format::{BLOCK, Builder, Checkpoint, Entry, FRAME_BYTES, Head, Kind, Link, Name, Usage, seal};
use super::map::{Map, MapWriter};
use super::policy::{self, Due, Pace};
use super::state::Shared;
use super::view::{Base, Overlay, View};

const SOON: Duration = Duration::from_secs(2);
/// The time after a failed request at which orphans are sought. A put that had timed out has probably arrived by then.
const SWEEP_DELAY: Duration = Duration::from_secs(120);

pub async fn run(shared: Arc<Shared>, generation: u64) -> Result<(), DiskError> {
    let names = Names { last: Name { generation, ..Name::default() }, issued: Vec::new() };
    let result = Compaction { shared: &shared, names, damaged: BTreeSet::new() }.run().await;
    if matches!(result, Err(DiskError::Damaged(_))) {
        shared.check_successor().await?;
    }
    result
}

struct Compaction<'c> {
    shared: &'c Shared,
    names: Names,
    /// Objects that could not be copied. They stay until their blocks are overwritten.
    damaged: BTreeSet<Name>,
}

/// The next checkpoint.
struct Draft {
    checkpoint: Checkpoint,
    /// The entries that are not in its runs yet.
    changes: Overlay,
    segment: Option<Builder>,
    segment_blocks: usize,
}

impl Compaction<'_> {
    async fn run(&mut self) -> Result<(), DiskError> {
        let (shared, limits) = (self.shared, &self.shared.limits);
        let (mut sweep_at, mut checkpoint_at) = (Some(Instant::now() + SOON), None);
        let (mut retries, mut planned) = (0, None);
        loop {
            let (base, is_paused, due) = {
                let state = shared.state.lock();
                (state.view.base.clone(), state.is_paused, policy::checkpoint_due(&state.view, limits))
            };
            let pace = match due {
                _ if is_paused => Pace::Paused,
                Due::Now => Pace::Busy,
                Due::Soon | Due::No => Pace::Quiet,
            };
            if planned.replace((base.name, is_paused)) != Some((base.name, is_paused)) {
                let is_behind = policy::plan(&base.checkpoint, limits, pace, &self.damaged).is_urgent;
                shared.state.lock().is_behind = is_behind;
                shared.wake_writer.notify_one();
            }
            let (now, is_behind) = (Instant::now(), shared.state.lock().is_behind);
            if sweep_at.is_none() && retries != shared.bucket.retries() {
                (retries, sweep_at) = (shared.bucket.retries(), Some(now + SWEEP_DELAY));
            }
            if due == Due::Soon {
                checkpoint_at.get_or_insert(now + SOON);
            }
            if sweep_at.take_if(|at| *at <= now).is_some() {
                self.sweep(&base).await?;
            } else if due == Due::Now || is_behind || checkpoint_at.is_some_and(|at| at <= now) {
                checkpoint_at = None;
                self.checkpoint(pace).await?;
            } else if let Some(at) = sweep_at.into_iter().chain(checkpoint_at).min() {
                timeout_at(at, shared.wake_compaction.notified()).await.ok();
            } else {
                shared.wake_compaction.notified().await;
            }
        }
    }

    async fn checkpoint(&mut self, pace: Pace) -> Result<(), DiskError> {
        let (shared, bucket, limits) = (self.shared, &self.shared.bucket, &self.shared.limits);
        let view = shared.state.lock().view.clone();
        let (old, budget_bytes) = (view.base.clone(), 2 * policy::checkpoint_bytes(&view, limits));
        let mut draft = Draft::new(bucket, view).await?;
        let plan = policy::plan(&draft.checkpoint, limits, pace, &self.damaged);
        self.compact(&mut draft, plan.objects, budget_bytes).await?;

        let Draft { mut checkpoint, changes, .. } = draft;
        // The newest record stays, so that the loss of the checkpoint shows as a gap.
        let dead = checkpoint.objects.extract_if(.., |name, usage| usage.live == 0 && *name != checkpoint.position);
        let mut garbage: BTreeMap<Name, u64> = dead.map(|(name, usage)| (name, usage.bytes.into())).collect();
        MapWriter { bucket, tuning: &limits.tuning, names: &mut self.names }.update(&mut checkpoint, changes).await?;
        garbage.extend(old.checkpoint.runs.iter().flatten().map(|table| (table.name, table.index.end)));
        garbage.extend(self.names.issued.iter().chain(&old.name).map(|name| (*name, 0)));
        for (name, _) in checkpoint.needed() {
            garbage.remove(&name);
        }
        self.damaged.retain(|name| !garbage.contains_key(name));

        let (name, mut body) = (self.names.issue(Kind::Checkpoint), Vec::new());
        self.names.issued.clear();
        seal(name, &checkpoint, &mut body);
        bucket.put(name, body.into()).await?;
        let base = Arc::new(Base::new(name, checkpoint));
        {
            let mut state = shared.state.lock();
            state.view.adopt(base);
            state.counters.checkpoints += 1;
            state.counters.garbage_bytes = garbage.values().sum();
        }
        shared.fit_cache();
        shared.wake_writer.notify_one();
        bucket.delete(&Vec::from_iter(garbage.into_keys())).await?;
        shared.state.lock().counters.garbage_bytes = 0;
        Ok(())
    }

    /// Copies the first of `objects`, in groups that fit into memory.
    async fn compact(
        &mut self,
        draft: &mut Draft,
        objects: Vec<(Name, Usage)>,
        budget_bytes: u64,
    ) -> Result<(), DiskError> {
        let (limits, mut objects) = (&self.shared.limits, objects.into_iter().peekable());
        let (mut copied_bytes, mut entries) = (0, 0);
        while objects.peek().is_some() && copied_bytes < budget_bytes && entries < 2 * limits.entries {
            let (mut group, mut bytes, mut blocks) = (Vec::new(), 0, 0);
            while let Some((name, usage)) = objects.next_if(|_| bytes < limits.segment_bytes && blocks < limits.entries)
            {
                bytes += usage.bytes as usize;
                blocks += usage.blocks as usize;
                copied_bytes += usage.live_share(usage.bytes);
                group.push((name, usage));
            }
            entries += self.copy(draft, &group).await?;
            for (name, _) in group {
                if draft.checkpoint.objects[&name].live > 0 {
                    self.shared.check_successor().await?;
                    tracing::error!(key = name.key(), "an object of the disk is damaged: reads of its blocks may fail");
                    self.damaged.insert(name);
                }
            }
        }
        self.store_segment(draft).await
    }

    /// Copies the live blocks that are intact, in the order of the disk. Returns the number of their entries.
    async fn copy(&mut self, draft: &mut Draft, group: &[(Name, Usage)]) -> Result<usize, DiskError> {
        let bucket = &self.shared.bucket;
        let requests: Vec<_> = group.iter().map(|(name, usage)| fetch(bucket, *name, usage.bytes.into())).collect();
        let bodies: BTreeMap<Name, Bytes> = stream::iter(requests).buffered(REQUESTS_MAX).try_collect().await?;
        let heads = bodies.iter().filter_map(|(name, body)| Head::decode(*name, body, 0).ok());
        let mut written: Vec<Entry> = heads.flat_map(|head| head.entries).collect();
        written.retain(|entry| entry.location.is_some());
        written.sort_by_key(|entry| entry.start);
        let mut live = Vec::new();
        let map = Map { bucket, recent: &draft.changes, runs: &draft.checkpoint.runs };
        map.visit(&written, |entry, found| live.extend(entry.clip(found.range()).filter(|own| *own == found))).await?;
        live.sort_by_key(|entry| entry.start);

        // Neighbours from different records share a frame.
        let (mut frame, mut blocks) = (vec![0; FRAME_BYTES], 0..0);
        let frame_blocks = FRAME_BYTES as u64 / BLOCK;
        let length = |blocks: &std::ops::Range<u64>| ((blocks.end - blocks.start) * BLOCK) as usize;
        for entry in &live {
            let Some(body) = entry.location.and_then(|location| bodies.get(&location.object)) else { continue };
            let mut next = entry.start;
            while next < entry.end() {
                if next != blocks.end || length(&blocks) == FRAME_BYTES {
                    self.add(draft, blocks.start, &frame[..length(&blocks)]).await?;
                    blocks = next..next;
                }
                let piece = entry.clip(next..blocks.start + frame_blocks).expect("the frame has room");
                next = piece.end();
                if piece.decode(body, 0, &mut frame[length(&blocks)..length(&(blocks.start..next))]).is_ok() {
                    count(&mut draft.checkpoint.objects, piece, u32::checked_sub)?;
                    blocks.end = next;
                }
            }
        }
        self.add(draft, blocks.start, &frame[..length(&blocks)]).await?;
        Ok(live.len())
    }

    async fn add(&mut self, draft: &mut Draft, start: u64, data: &[u8]) -> Result<(), DiskError> {
        if data.is_empty() {
            return Ok(());
        }
        let limits = &self.shared.limits;
        let segment = draft.segment.get_or_insert_with(|| {
            Builder::new(self.names.issue(Kind::Segment), limits.is_compressed, limits.segment_bytes + FRAME_BYTES)
        });
        segment.add(start, data);
        draft.segment_blocks += data.len() / BLOCK as usize;
        if segment.body.len() >= limits.segment_bytes || draft.segment_blocks >= limits.entries {
            self.store_segment(draft).await?;
        }
        tokio::task::coop::consume_budget().await;
        Ok(())
    }

    async fn store_segment(&self, draft: &mut Draft) -> Result<(), DiskError> {
        let Some(segment) = draft.segment.take() else { return Ok(()) };
        let (name, (head, body)) = (segment.name, segment.finish(Link::default()));
        draft.segment_blocks = 0;
        draft.checkpoint.objects.insert(name, Usage::new(body.len() as u64, &head.entries));
        for entry in head.entries {
            count(&mut draft.checkpoint.objects, entry, u32::checked_add)?;
            draft.changes.insert(entry);
        }
        self.shared.state.lock().counters.compacted_bytes += body.len() as u64;
        self.shared.bucket.put(name, body).await
    }

    /// Deletes what crashes and late puts have left.
    async fn sweep(&self, base: &Base) -> Result<(), DiskError> {
        let (bucket, generation) = (&self.shared.bucket, self.names.last.generation);
        let mut needed: BTreeSet<Name> = base.checkpoint.needed().map(|(name, _)| name).chain(base.name).collect();
        let position = {
            let state = self.shared.state.lock();
            needed.extend(state.view.tail.iter().map(|record| record.name));
            state.view.position()
        };
        for kind in Kind::ALL {
            let end = if kind == Kind::Record { position } else { Name { kind, generation, number: u64::MAX } };
            let listed = bucket.list(kind.prefix(), String::new()).await?;
            let names = listed.into_iter().map(|(name, _)| name);
            let orphans: Vec<Name> = names.filter(|name| *name < end && !needed.contains(name)).collect();
            bucket.delete(&orphans).await?;
        }
        Ok(())
    }
}

impl Draft {
    /// Counts the blocks of the log as live, and those that they replace as dead.
    async fn new(bucket: &Bucket, view: View) -> Result<Self, DiskError> {
        let mut checkpoint = Checkpoint { position: view.position(), size: view.size, ..view.base.checkpoint.clone() };
        let (objects, entries) = (&mut checkpoint.objects, view.recent.entries());
        objects.extend(view.tail.iter().map(|record| (record.name, Usage::new(record.bytes, &record.head.entries))));
        entries.iter().try_for_each(|entry| count(objects, *entry, u32::checked_add))?;
        let mut failure = None;
        let map = Map { bucket, recent: &Overlay::default(), runs: &checkpoint.runs };
        map.visit(&entries, |_, old| failure = count(objects, old, u32::checked_sub).err().or(failure.take())).await?;
        failure.map_or(Ok(Self { checkpoint, changes: view.recent, segment: None, segment_blocks: 0 }), Err)
    }
}

/// Changes the live weight of the entry's object.
fn count(objects: &mut BTreeMap<Name, Usage>, entry: Entry, by: fn(u32, u32) -> Option<u32>) -> Result<(), DiskError> {
    let Some(location) = entry.location else { return Ok(()) };
    let wrong = || location.object.damaged("is counted wrongly in the checkpoint");
    let usage = objects.get_mut(&location.object).ok_or_else(wrong)?;
    usage.live = by(usage.live, entry.weight() as u32).ok_or_else(wrong)?;
    Ok(())
}

/// A whole object. A missing one is empty, so that none of its blocks is copied.
async fn fetch(bucket: &Bucket, name: Name, bytes: u64) -> Result<(Name, Bytes), DiskError> {
    if let Some(body) = bucket.cached(name, &(0..bytes)) {
        return Ok((name, body));
    }
    match bucket.get(name, 0..bytes).await {
        Err(DiskError::Damaged(_)) => Ok((name, Bytes::new())),
        result => Ok((name, result?)),
    }
}
