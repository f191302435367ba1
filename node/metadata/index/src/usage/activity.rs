//! The writes and deletes of a bucket in each minute, which `apply` counts.
//!
//! A minute begins 1 ms after a full minute of the clock. So the moment before it is a full minute, with a short name.

use std::ops::{AddAssign, Range};

use meridian_types::{BucketId, Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::keys;
use crate::kv::{KvRead, Overlay, Step};
use crate::objects::row::{ObjectVersion, is_derived};
use crate::record::{Row, decode, row, scan};
use crate::usage::usage_row;

const MINUTE_MS: u64 = 60_000;
/// Counts are kept for 400 days.
const MINUTES_KEPT: u32 = 400 * 24 * 60;
/// Each new minute removes at most so many old ones of its bucket, and as many of others.
const REMOVALS_MAX: usize = 16;

/// The changes in one step of time. `bytes` is the sum of the sizes of the written versions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activity {
    pub writes: u64,
    pub deletes: u64,
    pub bytes: u64,
}

row!(Activity, ActivityRow);

impl Activity {
    /// What the log entry `logged` has done by bringing `version`. Tags, locks and transitions do not count.
    pub(crate) fn of(logged: Stamp, version: &ObjectVersion) -> Self {
        let annotations = version.body().and_then(|body| body.annotations.as_deref());
        let mut annotated = annotations.into_iter().flat_map(|it| it.stamps()).chain(version.transitioned());
        let is_write = logged == version.stamp || (is_derived(version.stamp) && annotated.all(|it| it != logged));
        match version.body() {
            _ if !is_write => Self::default(),
            Some(body) => Self { writes: 1, deletes: 0, bytes: body.size },
            None => Self { writes: 0, deletes: 1, bytes: 0 },
        }
    }
}

impl AddAssign for Activity {
    fn add_assign(&mut self, other: Self) {
        self.writes += other.writes;
        self.deletes += other.deletes;
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

pub(crate) fn minute_of(time: Timestamp) -> u32 {
    (time.unix_ms().saturating_sub(1) / MINUTE_MS) as u32
}

/// The first minute and the minutes in a step, if steps of `step_ms` from `from` on consist of whole minutes.
pub(crate) fn whole_minutes(from: Timestamp, step_ms: u64) -> Option<(u32, u32)> {
    let is_whole = from.unix_ms() % MINUTE_MS == 1 && step_ms.is_multiple_of(MINUTE_MS) && step_ms > 0;
    is_whole.then_some(minute_of(from)).zip(u32::try_from(step_ms / MINUTE_MS).ok())
}

/// Adds counts to the row of a minute. A damaged row begins again, because a chart must not stop a partition.
pub(crate) fn add_to_minute(
    view: &mut Overlay<'_>,
    bucket: BucketId,
    minute: u32,
    mut counts: Activity,
) -> Result<(), IndexError> {
    if counts == Activity::default() {
        return Ok(());
    }
    let key = keys::activity(bucket, minute);
    if let Some(known) = view.get(&key)? {
        counts += Activity::from_record(&known).unwrap_or_default();
    } else {
        remove_expired(view, bucket, minute.saturating_sub(MINUTES_KEPT))?;
    }
    view.put(key, counts.to_record());
    Ok(())
}

/// Removes some counts of the minutes before `oldest`: those of `bucket`, and those of the buckets that follow it in a
/// circle. So the counts of a bucket that is deleted, or no longer written, go too.
fn remove_expired(view: &mut Overlay<'_>, bucket: BucketId, oldest: u32) -> Result<(), IndexError> {
    let (first, end) = (keys::activity(BucketId([0; 16]), 0), keys::activity(BucketId([0xff; 16]), u32::MAX));
    let (own, next) = (keys::activity(bucket, 0), keys::activity(bucket, u32::MAX));
    let mut old = Vec::new();
    for ranges in [&[(&own, &next)][..], &[(&next, &end), (&first, &own)]] {
        let (limit, mut goes_on) = (old.len() + REMOVALS_MAX, true);
        for (start, end) in ranges {
            scan(view, start, end, |row, _| {
                goes_on &= old.len() < limit && row.last_chunk().is_some_and(|it| u32::from_be_bytes(*it) < oldest);
                old.extend(goes_on.then(|| row.to_vec()));
                Ok(if goes_on { Step::Next } else { Step::Stop })
            })?;
        }
    }
    old.into_iter().for_each(|row| view.delete(row));
    Ok(())
}

/// Visits the counts of these minutes. A minute may occur twice.
pub(crate) fn visit_minutes(
    kv: &dyn KvRead,
    bucket: BucketId,
    minutes: Range<u32>,
    mut visit: impl FnMut(u32, Activity),
) -> Result<(), IndexError> {
    scan(kv, &keys::activity(bucket, minutes.start), &keys::activity(bucket, minutes.end), |row, value| {
        let minute = row.last_chunk().ok_or_else(|| IndexError::key(row))?;
        visit(u32::from_be_bytes(*minute), decode(row, value)?);
        Ok(Step::Next)
    })?;
    if let Some(known) = usage_row(kv, bucket)?.filter(|known| minutes.contains(&known.minute)) {
        visit(known.minute, known.activity);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::MemoryKv;

    #[test]
    fn the_counts_of_buckets_that_are_no_longer_written_expire_too() {
        let (kv, buckets) = (MemoryKv::new(), [1, 2, 3, 4].map(|id| BucketId([id; 16])));
        let (mut view, one) = (Overlay::new(&kv), Activity { writes: 1, deletes: 0, bytes: 0 });
        for (bucket, minute) in buckets.into_iter().flat_map(|bucket| (0..40).map(move |minute| (bucket, minute))) {
            add_to_minute(&mut view, bucket, minute, one).unwrap();
        }
        let mut left_after = |minutes: Range<u32>| {
            minutes.for_each(|minute| add_to_minute(&mut view, buckets[2], minute, one).unwrap());
            buckets.map(|bucket| {
                let mut count = 0;
                visit_minutes(&view, bucket, 0..40, |_, _| count += 1).unwrap();
                count
            })
        };
        assert_eq!(left_after(MINUTES_KEPT - 20..MINUTES_KEPT + 1), [40; 4]);
        assert_eq!(left_after(MINUTES_KEPT + 40..MINUTES_KEPT + 50), [0; 4]);
    }
}
