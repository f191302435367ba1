//! What has changed in a bucket, when, and how much space its past takes. Each function covers one partition.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::limits::CHUNK_SIZE_MAX;
use meridian_types::{BucketId, ObjectKey, Stamp, Timestamp, decode_front};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::history::garbage::visit_live;
use crate::history::keeping::Changes;
use crate::history::{PastView, change, row_keys, visit_changes};
use crate::ids::HoldId;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::moment::{Moment, Protection};
use crate::objects::chunks::ChunkRef;
use crate::objects::row::{ObjectVersion, VersionKind};
use crate::objects::versions::object_row;
use crate::record::{Row, collect, scan};
use crate::usage::activity::{Activity, visit_minutes, whole_minutes};
use crate::usage::usage_row;

/// One page of differences compares at most this many keys, and ends when its rows have this many bytes.
const KEYS_COMPARED_MAX: usize = 2048;
const PAGE_BYTES_MAX: usize = 1 << 20;
/// It passes at most this many rows that are older than both moments.
const ROWS_SKIPPED_MAX: usize = 65_536;
/// The most steps of `activity`.
const STEPS_MAX: u32 = 10_000;

/// The objects that clients see under a key. Both are `None` if a delete marker has appeared or gone, which in a fork
/// hides an inherited object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyDifference {
    pub key: ObjectKey,
    pub from: Option<ObjectVersion>,
    pub to: Option<ObjectVersion>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DifferencePage {
    /// In ascending order. It may be empty although more follow.
    pub keys: Vec<KeyDifference>,
    /// The last key that was compared; `None` at the end.
    pub next: Option<ObjectKey>,
}

/// Up to `limit` keys after `after` whose current version or its attributes differ between two moments. Without `to`,
/// the second one is the present. Fails like `PastView::new`.
pub fn differences(
    kv: &dyn KvRead,
    bucket: BucketId,
    (prefix, after): (&str, Option<&ObjectKey>),
    (from, to): (&Moment, Option<&Moment>),
    limit: usize,
) -> Result<DifferencePage, IndexError> {
    let earliest = to.map_or(Timestamp::MAX, Moment::earliest).min(from.earliest());
    let (from, to) = (PastView::new(kv, bucket, from)?, to.map(|to| PastView::new(kv, bucket, to)).transpose()?);
    let to = to.as_ref().map_or(kv, |to| to);
    let (first, end) = row_keys::under(keys::objects_from(bucket, prefix));
    let start = after.map(|after| keys::objects_after(bucket, after.as_str())).unwrap_or_default().max(first);
    let heads = (row_keys::with_prefix(keys::HEADS, &start), keys::successor(row_keys::head(bucket, prefix)));
    let heads = collect(kv, &heads.0, &heads.1, KEYS_COMPARED_MAX, |row, _| head_key(row).map(Some))?;
    let mut next = heads.get(KEYS_COMPARED_MAX - 1).cloned();
    let mut names: BTreeSet<_> = heads.into_iter().collect();
    // A key without history is equal in both moments, unless a row of it is newer than one of them.
    if usage_row(kv, bucket)?.is_none_or(|known| known.standing > earliest) {
        let end = next.as_ref().map_or(end, |last| keys::objects_after(bucket, last.as_str()));
        next = newer_keys(kv, (&start, &end), earliest, &mut names)?.or(next);
    }
    names.retain(|key| next.as_ref().is_none_or(|next| key <= next));
    let (mut page, mut bytes) = (DifferencePage { keys: Vec::new(), next }, 0);
    for (key, compared) in names.into_iter().zip(1..) {
        let (from, to) = (object_row(&from, bucket, &key)?, object_row(to, bucket, &key)?);
        let seen = |row: &Option<ObjectVersion>| {
            let row = row.as_ref().filter(|row| row.kind != VersionKind::Tombstone)?;
            Some(row.body().map(|body| (row.stamp, row.version, body.etag.clone(), body.attributes_now())))
        };
        if seen(&from) != seen(&to) {
            let [from, to] = [from, to].map(|row| row.filter(|row| row.kind.is_visible()));
            bytes += from.iter().chain(&to).map(|row| row.encode().len()).sum::<usize>() + key.as_str().len();
            page.keys.push(KeyDifference { key: key.clone(), from, to });
        }
        if page.keys.len() >= limit || bytes >= PAGE_BYTES_MAX || compared == KEYS_COMPARED_MAX {
            page.next = Some(key);
            break;
        }
    }
    Ok(page)
}

/// Adds the keys with a row in this range that is stamped after `time`. Returns the last key that it has seen, if it
/// has stopped at a limit.
fn newer_keys(
    kv: &dyn KvRead,
    (start, end): (&[u8], &[u8]),
    time: Timestamp,
    names: &mut BTreeSet<ObjectKey>,
) -> Result<Option<ObjectKey>, IndexError> {
    let (mut rows, mut found, mut last) = (0, 0, None);
    scan(kv, start, end, |row, value| {
        let stamp = decode_front::<Stamp>(ObjectVersion::KIND, value);
        let is_newer = stamp.map_err(|error| IndexError::row(row, error))?.timestamp > time;
        rows += 1;
        if !is_newer && rows < ROWS_SKIPPED_MAX {
            return Ok(Step::Next);
        }
        let (bucket, key) = keys::parse_object_name(row).ok_or_else(|| IndexError::key(row))?;
        let behind = keys::objects_after(bucket, key.as_str());
        found += 1;
        last = (found == KEYS_COMPARED_MAX || rows >= ROWS_SKIPPED_MAX).then(|| key.clone());
        names.insert(key);
        Ok(if last.is_some() { Step::Stop } else { Step::Seek(behind) })
    })?;
    Ok(last)
}

fn head_key(row: &[u8]) -> Result<ObjectKey, IndexError> {
    row_keys::parse_head(row).ok_or_else(|| IndexError::key(row))
}

/// The bytes that only the past of a bucket uses, for one copy and before compression (held-space-is-shown).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldSpace {
    /// Kept by the configured window, and possibly by holds too.
    pub window_bytes: u64,
    /// Kept by the configured window or by any hold.
    pub total_bytes: u64,
    /// Freed by deleting only this hold.
    pub of_hold: BTreeMap<HoldId, u64>,
}

/// Reads all changes of the bucket.
pub fn held_space(kv: &dyn KvRead, bucket: BucketId, protection: &Protection) -> Result<HeldSpace, IndexError> {
    let (mut space, has_window) = (HeldSpace::default(), protection.window_ms > 0);
    if !has_window && protection.holds.is_empty() {
        return Ok(space);
    }
    let floor = if has_window { protection.floor } else { Timestamp::MAX };
    let protection = Protection { floor, ..protection.clone() };
    let (start, end) = row_keys::under(row_keys::head(bucket, ""));
    scan(kv, &start, &end, |row, _| space.add_key(kv, (bucket, &head_key(row)?), &protection).map(|()| Step::Next))?;
    Ok(space)
}

impl HeldSpace {
    fn add_key(&mut self, kv: &dyn KvRead, name: (BucketId, &ObjectKey), of: &Protection) -> Result<(), IndexError> {
        // For each needle: its bytes, whether the window keeps it, and enough holds to tell one from several.
        let mut needles = BTreeMap::<_, (u64, bool, BTreeSet<HoldId>)>::new();
        let add_row = |changes: Changes| {
            let kept = changes.keeping(of, None, &[]).kept;
            let (start, end) = row_keys::changes(&keys::object_row(name.0, name.1, changes.version));
            scan(kv, &start, &end, |row_key, value| {
                let (logged, change) = change(row_key, value)?;
                let (window, holds) = kept.get(&logged).map_or((false, &[][..]), |it| (it.window, &it.holds));
                let window = of.window_ms > 0 && (window || logged.timestamp > of.floor);
                if changes.moved.contains(&change.version.stamp.timestamp) || (!window && holds.is_empty()) {
                    return Ok(Step::Next);
                }
                for chunk in change.version.chunks() {
                    for (needle, number) in chunk.needles().zip(1..) {
                        let known = needles.entry(needle).or_default();
                        known.0 = if number == chunk.count() { chunk.length.into() } else { CHUNK_SIZE_MAX as u64 };
                        known.1 |= window;
                        known.2.extend(holds.iter().take(2));
                    }
                }
                Ok(Step::Next)
            })
        };
        Changes::visit(kv, name, of.floor, |_| (), add_row)?;
        visit_live(kv, name, |live| {
            live.chunks().iter().flat_map(ChunkRef::needles).for_each(|needle| _ = needles.remove(&needle));
        })?;
        for (bytes, window, holds) in needles.into_values() {
            self.total_bytes += bytes;
            match holds.first() {
                _ if window => self.window_bytes += bytes,
                Some(hold) if holds.len() == 1 => *self.of_hold.entry(*hold).or_default() += bytes,
                _ => {}
            }
        }
        Ok(())
    }
}

/// Counts the changes in each of `steps` (at most 10,000) steps of `step_ms` milliseconds.
///
/// Steps of whole minutes that begin 1 ms after a full minute are read from the stored counts. Other steps are counted
/// from the bucket's history, which before its window has only the changes that are still shown. If keys were created
/// since `from`, that reads all rows of the bucket.
pub fn activity(
    kv: &dyn KvRead,
    bucket: BucketId,
    from: Timestamp,
    (step_ms, steps): (u64, u32),
) -> Result<Vec<Activity>, IndexError> {
    let mut counts = vec![Activity::default(); steps.min(STEPS_MAX) as usize];
    let known = usage_row(kv, bucket)?;
    if let Some((first, length)) = whole_minutes(from, step_ms) {
        let minutes = first..first.saturating_add(length.saturating_mul(counts.len() as u32));
        visit_minutes(kv, bucket, minutes, |minute, counted| counts[((minute - first) / length) as usize] += counted)?;
    } else if known.is_none_or(|known| known.newest >= from) {
        let with_standing = known.is_none_or(|known| known.standing >= from);
        visit_changes(kv, &keys::objects_from(bucket, ""), with_standing, |logged, version| {
            let step = counts.get_mut((logged.timestamp.ms_since(from) / step_ms.max(1)) as usize);
            if let Some(step) = step.filter(|_| logged.timestamp >= from) {
                *step += Activity::of(logged, &version);
            }
            Step::Next
        })?;
    }
    Ok(counts)
}
