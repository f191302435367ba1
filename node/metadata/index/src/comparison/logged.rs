//! Reconstructs the correct content of one row from the retained replication logs. This is needed when two datacenters
//! disagree about a row and the rows alone do not show which one is right.
//!
//! A log is chained by hashes, and every datacenter has the same entries, so the entries can be trusted. Entries that
//! every datacenter has applied are trimmed after a while. The rows that they wrote can then no longer be
//! reconstructed.
//!
//! Invariants: if a row exists in only one of the two datacenters, its correct content is determined only if the
//! retained logs of all datacenters reach back to the time when the row was written. With shorter logs, a later delete
//! could be missed. The number of entries that are read is limited.

use std::collections::BTreeSet;

use meridian_replicator::OriginCursor;
use meridian_types::{BucketId, DatacenterId, ObjectKey, Sequence, Timestamp};

use crate::comparison::compared_rows::{ComparedRow, Stored};
use crate::error::IndexError;
use crate::kv::{KvRead, Step};
use crate::log::logged::{entry, log_above, version_in};
use crate::objects::merge::{Merge, merge};
use crate::objects::row::ObjectVersion;
use crate::record::{collect, scan};
use crate::{keys, partition};

/// Maximum number of entries that are read to find later changes of one row.
const ENTRIES_READ_MAX: usize = 65_536;

/// The row that both datacenters should have; `None` if the logs do not determine it. `own` is the datacenter of `kv`.
pub(crate) fn logged_row(
    kv: &dyn KvRead,
    own: DatacenterId,
    one: &Stored,
    other: &Stored,
) -> Result<Option<ComparedRow>, IndexError> {
    let version_of = |stored: &Stored| match stored {
        Stored::Row(ComparedRow::Version { bucket, key, version }) => Some((*bucket, key.clone(), version.clone())),
        _ => None,
    };
    let row = match (version_of(one), version_of(other)) {
        // Both datacenters have a row of the same write, but the contents differ. The log entry shows what was written.
        (Some((bucket, key, version)), Some((_, _, second))) => {
            let written = match written(kv, bucket, &key, &version)? {
                None => written(kv, bucket, &key, &second)?,
                found => found,
            };
            written.map(|mut written| {
                for known in [version, second] {
                    if let Merge::Joined(joined) = merge(Some(&written), &known) {
                        written = *joined;
                    }
                }
                (bucket, key, written)
            })
        }
        (Some((bucket, key, version)), None) | (None, Some((bucket, key, version))) => {
            let last = last_change(kv, own, bucket, &key, &version)?;
            last.map(|last| (bucket, key, last))
        }
        (None, None) => None,
    };
    Ok(row.map(|(bucket, key, version)| ComparedRow::Version { bucket, key, version: Box::new(version) }))
}

/// Returns the version as its log entry wrote it, or `None` if that entry is not in the retained log.
fn written(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    version: &ObjectVersion,
) -> Result<Option<ObjectVersion>, IndexError> {
    let OriginCursor { incarnation, sequence } = version.origin;
    let row = keys::log(version.stamp.datacenter, incarnation, sequence);
    let Some(value) = kv.get(&row)? else { return Ok(None) };
    let found = version_in(entry(&row, &value)?).filter(|(of, at, _)| (*of, at) == (bucket, key));
    Ok(found
        .map(|(_, _, found)| found)
        .filter(|found| (found.stamp, found.version) == (version.stamp, version.version)))
}

/// Returns the row of `version` after its newest change, as `newest_kept` finds it. Returns `None` unless the retained
/// logs of all datacenters reach back to the write of `version`.
fn last_change(
    kv: &dyn KvRead,
    own: DatacenterId,
    bucket: BucketId,
    key: &ObjectKey,
    version: &ObjectVersion,
) -> Result<Option<ObjectVersion>, IndexError> {
    for origin in origins(kv, own)? {
        if !reaches_back_to(kv, own, origin, version.stamp.timestamp)? {
            return Ok(None);
        }
    }
    newest_kept(kv, own, bucket, key, version)
}

/// The datacenters whose logs this partition stores, including `own`.
fn origins(kv: &dyn KvRead, own: DatacenterId) -> Result<BTreeSet<DatacenterId>, IndexError> {
    Ok(partition::cursors(kv)?.into_iter().map(|cursor| cursor.position.origin).chain([own]).collect())
}

/// Searches the retained logs for later changes to the row of `version`. Returns the row after the newest change, or
/// `version` itself if there is no later change. The logs retain every change that some datacenter still needs, unless
/// that datacenter is unreachable for a long time. Returns `None` if the search would read too many entries.
pub(crate) fn newest_kept(
    kv: &dyn KvRead,
    own: DatacenterId,
    bucket: BucketId,
    key: &ObjectKey,
    version: &ObjectVersion,
) -> Result<Option<ObjectVersion>, IndexError> {
    let (mut last, mut entries) = (version.clone(), 0);
    for origin in origins(kv, own)? {
        let (start, end) = log_above(kv, origin, version.stamp.timestamp)?;
        scan(kv, &start, &end, |row, value| {
            entries += 1;
            if entries > ENTRIES_READ_MAX {
                return Ok(Step::Stop);
            }
            let change = version_in(entry(row, value)?).filter(|(of, at, _)| (*of, at) == (bucket, key));
            let change = change.filter(|(_, _, change)| change.version == version.version);
            if let Some((_, _, change)) = change {
                match merge(Some(&last), &change) {
                    Merge::Incoming { .. } => last = change,
                    Merge::Joined(joined) => last = *joined,
                    Merge::Existing { .. } | Merge::Same => {}
                }
            }
            Ok(Step::Next)
        })?;
        if entries > ENTRIES_READ_MAX {
            return Ok(None);
        }
    }
    Ok(Some(last))
}

/// Whether the retained log of `origin` contains every entry that is stamped above `time`.
fn reaches_back_to(
    kv: &dyn KvRead,
    own: DatacenterId,
    origin: DatacenterId,
    time: Timestamp,
) -> Result<bool, IndexError> {
    let (start, end) = keys::log_of(origin);
    let first = collect(kv, &start, &end, 1, |row, value| entry(row, value).map(Some))?;
    Ok(match first.first() {
        Some(first) => first.sequence == Sequence::ZERO.next() || first.stamp.timestamp <= time,
        None if origin == own => partition::state(kv)?.next == Sequence::ZERO.next(),
        None => partition::cursor(kv, origin)?.position.sequence == Sequence::ZERO,
    })
}
