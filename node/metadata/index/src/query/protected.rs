//! Finds the bytes that locks and windows protect (`protected-bytes-wait`).

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{BucketId, NeedleKey, VolumeId};

use crate::buckets::kinds::Having;
use crate::buckets::sets::buckets_with;
use crate::error::IndexError;
use crate::history::{row_keys, scan_with_changes};
use crate::holds::row::HoldKind;
use crate::holds::{BucketHolds, first_rows};
use crate::kv::{KvRead, Step};
use crate::record::{collect, decode};
use crate::uploads::Part;
use crate::{keys, scans};

/// The most rows that one call of `volumes_of_bucket` reads.
const ROWS_MAX: usize = 10_000;

/// The buckets with object lock, a window or a locked snapshot, and those that such a fork inherits from.
pub fn protected_buckets(kv: &dyn KvRead, now_ms: u64) -> Result<BTreeSet<BucketId>, IndexError> {
    let locked = buckets_with(kv, &[Having::ObjectLock])?.into_iter();
    let (mut found, mut forks): (BTreeSet<_>, _) = (locked.map(|row| row.id).collect(), Vec::new());
    for bucket in first_rows(kv)?.into_iter().map(|row| row.bucket) {
        let holds = BucketHolds::read(kv, bucket)?;
        if holds.windows(holds.closed).next().is_some() || holds.moments().any(|it| it.locked_until_unix_ms > now_ms) {
            found.insert(bucket);
        }
        for hold in holds.moments() {
            if let HoldKind::Fork { fork } = hold.kind {
                forks.push((bucket, fork));
            }
        }
    }
    while let Some((parent, _)) = forks.iter().find(|(parent, fork)| found.contains(fork) && !found.contains(parent)) {
        found.insert(*parent);
    }
    Ok(found)
}

/// The needles in `volumes` that any row refers to.
pub fn needles_in(
    kv: &dyn KvRead,
    firsts: &BTreeMap<VolumeId, NeedleKey>,
) -> Result<BTreeMap<VolumeId, Vec<NeedleKey>>, IndexError> {
    let mut needles: BTreeMap<_, _> = firsts.keys().map(|volume| (*volume, Vec::new())).collect();
    scans::visit_chunks(kv, &mut |chunk| {
        if let Some(keys) = needles.get_mut(&chunk.fid.volume) {
            keys.extend(chunk.fids().map(|fid| fid.key).filter(|key| *key >= firsts[&chunk.fid.volume]));
        }
    })?;
    Ok(needles)
}

/// The volumes with bytes of the uploads, the versions and the history of a bucket, and the row at which to continue.
pub fn volumes_of_bucket(
    kv: &dyn KvRead,
    bucket: BucketId,
    from: Option<&[u8]>,
) -> Result<(BTreeSet<VolumeId>, Option<Vec<u8>>), IndexError> {
    let objects = keys::objects_from(bucket, "");
    let (mut volumes, mut next, mut count) = (BTreeSet::new(), None, 0);
    // The parts come first, because they may become a version meanwhile.
    if from.is_none() {
        let parts = [keys::PARTS, &bucket.0[..]].concat();
        collect(kv, &parts, &keys::successor(parts.clone()), usize::MAX, |row, value| {
            volumes.extend(decode::<Part>(row, value)?.chunks.iter().map(|chunk| chunk.fid.volume));
            Ok(None::<()>)
        })?;
    }
    for (start, end) in [(objects.clone(), keys::successor(objects.clone())), row_keys::changes(&objects)] {
        let start = match from {
            Some(from) if (start.as_slice()..end.as_slice()).contains(&from) => from,
            Some(from) if from.first() != objects.first() && start == objects => continue,
            _ => start.as_slice(),
        };
        scan_with_changes(kv, start, |row, version| {
            if row < start || row >= end.as_slice() {
                return Ok(Step::Stop);
            }
            if count == ROWS_MAX {
                next = Some(row.to_vec());
                return Ok(Step::Stop);
            }
            count += 1;
            volumes.extend(version?.chunks().iter().map(|chunk| chunk.fid.volume));
            Ok(Step::Next)
        })?;
        if next.is_some() {
            break;
        }
    }
    Ok((volumes, next))
}
