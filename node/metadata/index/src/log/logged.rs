//! Finds entries in the retained logs, and the versions that they write.

use meridian_replicator::LogEntry;
use meridian_types::{BucketId, DatacenterId, ObjectKey, Sequence, Timestamp};

use crate::error::IndexError;
use crate::ids::VersionId;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::log::mutations::Mutation;
use crate::objects::row::{ObjectVersion, VersionKind};
use crate::partition::{self, LOG_HASH_LENGTH};
use crate::record::collect;

/// The key range `[start, end)` of the retained log entries that are stamped above `time`. A binary search finds the
/// start, so only a few entries are read.
pub(crate) fn log_above(
    kv: &dyn KvRead,
    origin: DatacenterId,
    time: Timestamp,
) -> Result<(Vec<u8>, Vec<u8>), IndexError> {
    let (start, end) = partition::kept_log(kv, origin)?;
    let first_from = |start: &[u8]| -> Result<Option<LogEntry>, IndexError> {
        Ok(collect(kv, start, &end, 1, |row, value| entry(row, value).map(Some))?.pop())
    };
    let row_of = |entry: &LogEntry| keys::log(origin, entry.incarnation, entry.sequence);
    let Some(mut first) = first_from(&start)? else { return Ok((end.clone(), end)) };
    if first.stamp.timestamp > time {
        return Ok((row_of(&first), end));
    }
    // A log consists of one or more incarnations: a new one begins after disks were lost or restored. Advance `first`
    // to the first entry of the last incarnation that begins at or below `time`. `behind` is the first entry of the
    // next incarnation.
    let behind = loop {
        let next_incarnation = meridian_types::Incarnation(first.incarnation.0.saturating_add(1));
        match first_from(&keys::log(origin, next_incarnation, Sequence::ZERO))? {
            Some(next) if next.incarnation > first.incarnation && next.stamp.timestamp <= time => first = next,
            next => break next.filter(|next| next.incarnation > first.incarnation),
        }
    };
    let last = match &behind {
        Some(next) => next.sequence,
        None => match origin_end(kv, &start, &end)? {
            Some(last) => last.next(),
            None => first.sequence.next(),
        },
    };
    // Binary search. Entries up to `low` are stamped at or below `time`; entries from `high` on are stamped above it.
    let (mut low, mut high) = (first.sequence.0, last.0);
    while low + 1 < high {
        let middle = low + (high - low) / 2;
        let found = first_from(&keys::log(origin, first.incarnation, Sequence(middle)))?;
        match found.filter(|found| found.incarnation == first.incarnation && found.stamp.timestamp <= time) {
            Some(found) => low = found.sequence.0.max(middle),
            None => high = middle,
        }
    }
    Ok((keys::log(origin, first.incarnation, Sequence(low + 1)), end))
}

/// The sequence number of the last entry in a part of a log.
fn origin_end(kv: &dyn KvRead, start: &[u8], end: &[u8]) -> Result<Option<Sequence>, IndexError> {
    let mut last = None;
    kv.scan_reverse(start, end, &mut |row, _| {
        last = keys::parse_log_sequence(row);
        Step::Stop
    })?;
    Ok(last)
}

pub(crate) fn entry(row: &[u8], value: &[u8]) -> Result<LogEntry, IndexError> {
    let encoded = value.get(LOG_HASH_LENGTH..).ok_or_else(|| IndexError::key(row))?;
    LogEntry::decode(encoded).map_err(|error| IndexError::row(row, error))
}

/// The version that an entry writes, with its bucket and key. Returns `None` for an entry of the catalog, which holds
/// buckets and users instead of objects.
pub(crate) fn version_in(entry: LogEntry) -> Option<(BucketId, ObjectKey, ObjectVersion)> {
    let mutation = Mutation::decode(&entry.mutation).ok()?;
    version_of(entry, mutation)
}

/// Like `version_in`, for a caller that has already decoded the entry's mutation.
pub(crate) fn version_of(entry: LogEntry, mutation: Mutation) -> Option<(BucketId, ObjectKey, ObjectVersion)> {
    let (stamp, origin) = (entry.stamp, entry.cursor());
    let (cursors, decided_in) = (entry.cursors, entry.is_decided.then_some(stamp.datacenter));
    let new = |version, original, kind| ObjectVersion { stamp, version, original, kind, origin, cursors, decided_in };
    match mutation {
        Mutation::Object { bucket, key, mode, kind } => Some((bucket, key, new(mode.version_id(stamp), None, kind))),
        Mutation::Imported { bucket, key, mode, kind, original } => {
            Some((bucket, key, new(mode.version_id(stamp), Some(original), kind)))
        }
        Mutation::Renamed { bucket, key, body, .. } => {
            Some((bucket, key, new(VersionId::Null, None, VersionKind::Object(*body))))
        }
        Mutation::Copied { bucket, key, mode, body, .. } => {
            Some((bucket, key, new(mode.version_id(stamp), None, VersionKind::Object(*body))))
        }
        Mutation::Removed { bucket, key, version } => {
            Some((bucket, key, new(VersionId::Stamp(version), None, VersionKind::Tombstone)))
        }
        // These mutations contain the whole row.
        Mutation::Annotated { bucket, key, row }
        | Mutation::Moved { bucket, key, row, .. }
        | Mutation::Derived { bucket, key, row, .. } => Some((bucket, key, *row)),
        Mutation::Stranded { .. }
        | Mutation::HandedOver { .. }
        | Mutation::Bucket(_)
        | Mutation::Table(_)
        | Mutation::Holds(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::comparison::compared_rows::{ComparedRow, Stored};
    use crate::comparison::logged::logged_row;
    use crate::testing::{BUCKET, Group, delete, key, put, stamp, time};

    #[test]
    fn the_entries_above_a_time_are_found_in_every_incarnation() {
        let mut group = Group::new(1);
        let mut stamps = Vec::new();
        for number in 0..40 {
            if number % 9 == 8 {
                group.apply(&Command::RaiseIncarnation { to: meridian_types::Incarnation(number / 9 + 1) });
            }
            let at = time(10 * (u64::from(number) + 1));
            let mut proposal = group.proposal(put("a", number.into()));
            proposal.stamp = stamp(at.raw(), 1);
            group.submit(proposal);
            stamps.push(at);
        }
        let own = group.machine.datacenter;
        for raw in 0..420 {
            let (start, end) = log_above(&group.kv, own, time(raw)).unwrap();
            let found = collect(&group.kv, &start, &end, usize::MAX, |row, value| entry(row, value).map(Some)).unwrap();
            let found: Vec<Timestamp> = found.into_iter().map(|entry| entry.stamp.timestamp).collect();
            let expected: Vec<Timestamp> = stamps.iter().copied().filter(|at| *at > time(raw)).collect();
            assert_eq!(found, expected, "above {raw}");
        }
        assert_eq!(log_above(&Group::new(1).kv, own, time(5)).unwrap().0, keys::log_of(own).1);
    }

    #[test]
    fn the_log_confirms_a_write_or_reveals_a_later_delete() {
        let mut group = Group::new(1);
        group.propose(put("a", 1));
        let written = group.row("a").unwrap();
        let stored = |version: &ObjectVersion| {
            Stored::Row(ComparedRow::Version { bucket: BUCKET, key: key("a"), version: Box::new(version.clone()) })
        };
        let own = group.machine.datacenter;
        let says = |group: &Group, one: &Stored, other: &Stored| match logged_row(&group.kv, own, one, other).unwrap() {
            Some(ComparedRow::Version { version, .. }) => Some(*version),
            _ => None,
        };
        let mut changed = written.clone();
        if let VersionKind::Object(body) = &mut changed.kind {
            body.size += 1;
        }
        assert_eq!(says(&group, &stored(&changed), &stored(&written)), Some(written.clone()));
        assert_eq!(says(&group, &Stored::Nothing, &stored(&written)), Some(written.clone()));
        group.propose(put("b", 2));
        group.propose(delete("a"));
        let deleted = says(&group, &stored(&written), &Stored::Nothing).unwrap();
        assert_eq!(deleted.kind, VersionKind::Tombstone);
        assert_eq!(says(&Group::new(1), &stored(&changed), &stored(&written)), None, "confirmed by an empty log");
    }
}
