//! Derives webhook events from the entries of this datacenter's own replication log, and tracks the delivery progress
//! of each webhook (events-wait-for-accept).
//!
//! The local log contains exactly the writes that this datacenter accepted, in order. So each write is reported by one
//! datacenter only. Events are not stored separately: a webhook needs only one progress row in each partition.
//!
//! Invariants: each read covers a bounded number of entries. Entries that were trimmed before they were read are
//! counted as missed. An entry is kept while a webhook needs it, but only if it is among the last
//! `EVENT_LOG_ENTRIES_MAX` entries.

pub(crate) mod progress;

use meridian_replicator::{CursorVector, LogEntry, OriginCursor, RequestKind, Requester};
use meridian_types::{BucketId, DatacenterId, ObjectKey, Sequence, Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::buckets::kinds::is_bookkeeping;
use crate::error::IndexError;
use crate::ids::VersionId;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::log::logged::{entry, log_above};
use crate::log::mutations::Mutation;
use crate::objects::row::{ObjectVersion, VersionKind};
use crate::objects::versions::object_row;
use crate::partition::{state, trimmed};
use crate::record::scan;

/// Most log entries that are read at once.
const ENTRIES_READ_MAX: usize = 4096;
/// Most events of one log in a `ChangePage`.
const CHANGES_MAX: usize = 256;

/// What happened to an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum EventKind {
    /// Written by a PUT, or by a request that the log does not name.
    Written,
    /// Completed from parts.
    Completed,
    /// Deleted, or a version of it removed permanently.
    Removed,
    /// Hidden behind a delete marker.
    Marked,
    TagsSet,
    TagsRemoved,
    AclSet,
    /// Written by a browser form.
    Posted,
    Copied,
}

impl EventKind {
    pub const ALL: [Self; 9] = [
        Self::Written,
        Self::Completed,
        Self::Removed,
        Self::Marked,
        Self::TagsSet,
        Self::TagsRemoved,
        Self::AclSet,
        Self::Posted,
        Self::Copied,
    ];
}

/// A change of an object, as its log entry describes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectEvent {
    pub kind: EventKind,
    pub bucket: BucketId,
    pub key: ObjectKey,
    /// The stamp (timestamp and datacenter id) of the change. It is greater than the stamps of all earlier changes of
    /// the key in this datacenter.
    pub stamp: Stamp,
    pub version: VersionId,
    /// Bytes; 0 for a removal.
    pub size: u64,
    /// Without quotes; empty for a removal.
    pub etag: String,
    pub requester: Option<Box<Requester>>,
}

/// The next events of all logs of a partition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangePage {
    /// By their stamps.
    pub events: Vec<ObjectEvent>,
    /// The last entries that were read.
    pub through: CursorVector,
    /// Whether further entries exist already.
    pub is_longer: bool,
    /// The number of entries that were trimmed before they could be read.
    pub missed: u64,
}

/// The next events of a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventPage {
    /// In the order of the log.
    pub events: Vec<ObjectEvent>,
    /// The position after which reading began. This is normally the requested position. If entries after the requested
    /// position were already trimmed, it is the position of the last trimmed entry.
    pub after: OriginCursor,
    /// The last entry that was read.
    pub through: OriginCursor,
    /// The number of entries that were trimmed before they could be read.
    pub missed: u64,
}

/// The events that a webhook has not received yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventBacklog {
    pub events: u64,
    /// There are more events, which were not counted.
    pub is_longer: bool,
    /// The time of the first event.
    pub oldest: Option<Timestamp>,
}

/// Reads this datacenter's log after the position `after`, and returns the events for which `wanted` is true. Stops
/// after `events_max` events or `ENTRIES_READ_MAX` log entries.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn events_behind(
    kv: &dyn KvRead,
    own: DatacenterId,
    after: OriginCursor,
    events_max: usize,
    wanted: &dyn Fn(&ObjectEvent) -> bool,
) -> Result<EventPage, IndexError> {
    let removed = trimmed(kv, own)?.map(|last| OriginCursor::from(last.position)).filter(|last| *last > after);
    let missed = removed.map_or(0, |last| last.sequence.0.saturating_sub(after.sequence.0));
    let after = removed.unwrap_or(after);
    let (start, end) = (keys::log(own, after.incarnation, after.sequence.next()), keys::log_of(own).1);
    let (mut page, mut entries) = (EventPage { events: Vec::new(), after, through: after, missed }, 0);
    scan(kv, &start, &end, |row, value| {
        if page.events.len() == events_max || entries == ENTRIES_READ_MAX {
            return Ok(Step::Stop);
        }
        entries += 1;
        let entry = entry(row, value)?;
        page.through = entry.cursor();
        page.events.extend(event_of(entry).filter(|event| !is_bookkeeping(&event.key) && wanted(event)));
        Ok(Step::Next)
    })?;
    Ok(page)
}

/// The events of all datacenters after the positions `after`. Without these, only the present positions are returned.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub(crate) fn changes_behind(
    kv: &dyn KvRead,
    own: DatacenterId,
    after: Option<&CursorVector>,
    wanted: &dyn Fn(&ObjectEvent) -> bool,
) -> Result<ChangePage, IndexError> {
    let (state, mut page) = (state(kv)?, ChangePage::default());
    let head = OriginCursor { incarnation: state.head_incarnation, sequence: Sequence(state.next.0 - 1) };
    for (origin, end) in state.cursors.iter().chain([(own, head)]) {
        let Some(after) = after.map(|after| after.get(origin)).filter(|after| *after < end) else {
            page.through.advance(origin, end);
            continue;
        };
        let read = events_behind(kv, origin, after, CHANGES_MAX, wanted)?;
        page.through.advance(origin, read.through);
        page.is_longer |= after < read.through && read.through < end;
        page.missed += read.missed;
        for event in read.events {
            // A removal that has lost against the write of another datacenter has no effect.
            let is_removal = matches!(event.kind, EventKind::Removed | EventKind::Marked);
            let current = if is_removal { object_row(kv, event.bucket, &event.key)? } else { None };
            let has_lost = |row: ObjectVersion| {
                row.body().is_some()
                    && (row.stamp > event.stamp || row.version == event.version)
                    && row.stamp.datacenter != origin
            };
            if !current.is_some_and(has_lost) {
                page.events.push(event);
            }
        }
    }
    page.events.sort_by_key(|event| event.stamp);
    Ok(page)
}

/// Counts the events after a position, in at most `ENTRIES_READ_MAX` log entries.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn event_backlog(
    kv: &dyn KvRead,
    own: DatacenterId,
    after: OriginCursor,
    wanted: &dyn Fn(&ObjectEvent) -> bool,
) -> Result<EventBacklog, IndexError> {
    let page = events_behind(kv, own, after, usize::MAX, wanted)?;
    Ok(EventBacklog {
        events: page.events.len() as u64,
        is_longer: page.through.sequence.next() < state(kv)?.next,
        oldest: page.events.first().map(|event| event.stamp.timestamp),
    })
}

/// The log position just before the first entry whose stamp is later than `time`.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn events_since(kv: &dyn KvRead, own: DatacenterId, time: Timestamp) -> Result<OriginCursor, IndexError> {
    let (start, end) = log_above(kv, own, time)?;
    if start == end {
        let state = state(kv)?;
        return Ok(OriginCursor { incarnation: state.head_incarnation, sequence: Sequence(state.next.0 - 1) });
    }
    let (incarnation, sequence) = keys::parse_log(&start).ok_or_else(|| IndexError::key(&start))?;
    Ok(OriginCursor { incarnation, sequence: Sequence(sequence.0.saturating_sub(1)) })
}

/// The event of an entry; `None` for changes without an event, such as a change of an object's retention or legal hold.
fn event_of(entry: LogEntry) -> Option<ObjectEvent> {
    let (stamp, requester) = (entry.stamp, entry.requester.filter(|it| it.kind != RequestKind::FallBack));
    let event = |kind, bucket, key, version| {
        let kind = match (kind, requester.as_ref().map(|it| it.kind)) {
            (EventKind::Written | EventKind::Completed, Some(RequestKind::Copy)) => EventKind::Copied,
            (EventKind::Written, Some(RequestKind::Form)) => EventKind::Posted,
            _ => kind,
        };
        Some(ObjectEvent { kind, bucket, key, stamp, version, size: 0, etag: String::new(), requester })
    };
    match Mutation::decode(&entry.mutation).ok()? {
        // Importing an object from its source store causes no event. But if a client removes the object during the
        // import, the removal causes an event.
        Mutation::Imported { bucket, key, mode, kind: VersionKind::Tombstone, original }
            if !original.is_withdrawn() =>
        {
            event(EventKind::Removed, bucket, key, mode.version_id(stamp))
        }
        Mutation::Imported { .. } => None,
        Mutation::Object { bucket, key, mode, kind } => {
            let version = mode.version_id(stamp);
            match kind {
                VersionKind::Object(body) => {
                    let kind = if body.parts.is_empty() { EventKind::Written } else { EventKind::Completed };
                    Some(ObjectEvent { size: body.size, etag: body.etag, ..event(kind, bucket, key, version)? })
                }
                VersionKind::DeleteMarker => event(EventKind::Marked, bucket, key, version),
                VersionKind::Tombstone => event(EventKind::Removed, bucket, key, version),
            }
        }
        Mutation::Removed { bucket, key, version } => event(EventKind::Removed, bucket, key, VersionId::Stamp(version)),
        Mutation::Renamed { bucket, key, body, .. } => {
            let written = event(EventKind::Written, bucket, key, VersionId::Null)?;
            Some(ObjectEvent { size: body.size, etag: body.etag, ..written })
        }
        Mutation::Copied { bucket, key, mode, body, .. } => {
            let written = event(EventKind::Written, bucket, key, mode.version_id(stamp))?;
            Some(ObjectEvent { size: body.size, etag: body.etag, ..written })
        }
        Mutation::Derived { row, .. } if row.is_cache_change() => None,
        Mutation::Derived { bucket, key, row, .. } => match row.kind {
            VersionKind::Object(body) => {
                let written = event(EventKind::Written, bucket, key, row.version)?;
                Some(ObjectEvent { size: body.size, etag: body.etag, ..written })
            }
            VersionKind::DeleteMarker => event(EventKind::Marked, bucket, key, row.version),
            VersionKind::Tombstone => event(EventKind::Removed, bucket, key, row.version),
        },
        // For the old name of a renamed object, the event is a removal.
        Mutation::Moved { bucket, key, .. } => event(EventKind::Removed, bucket, key, VersionId::Null),
        Mutation::Annotated { bucket, key, row } => {
            let (kind, version) = (annotation_of(&row, stamp)?, row.version);
            let body = row.kind.body()?;
            Some(ObjectEvent { size: body.size, etag: body.etag.clone(), ..event(kind, bucket, key, version)? })
        }
        Mutation::Stranded { .. }
        | Mutation::HandedOver { .. }
        | Mutation::Bucket(_)
        | Mutation::Table(_)
        | Mutation::Holds(_) => None,
    }
}

/// The event for the change that was made at `stamp`. Returns `None` if that change set neither the tags nor the ACL.
fn annotation_of(row: &ObjectVersion, stamp: Stamp) -> Option<EventKind> {
    let annotations = row.body()?.annotations.as_ref()?;
    if let Some(tags) = annotations.tags.as_ref().filter(|tags| tags.stamp == stamp) {
        return Some(if tags.value.is_empty() { EventKind::TagsRemoved } else { EventKind::TagsSet });
    }
    annotations.acl.as_ref().filter(|acl| acl.stamp == stamp).map(|_| EventKind::AclSet)
}

#[cfg(test)]
mod tests {
    use crate::partition;
    use meridian_replicator::DeliveryProgress;
    use meridian_replicator::StableTimes;

    use super::*;
    use crate::events::progress::{EventMove, EventTarget, event_progress};
    use crate::testing::{BUCKET, Group, annotate, dc, delete, delete_in, origin_at, put, put_in, remove, time};
    use crate::{Change, Command, Operation, Response, VersionMode};

    fn kinds(group: &Group, after: u64) -> Vec<EventKind> {
        let page = events_behind(&group.kv, dc(1), origin_at(after), usize::MAX, &|_| true).unwrap();
        page.events.iter().map(|event| event.kind).collect()
    }

    fn report(group: &mut Group, id: &str, progress: Option<DeliveryProgress>) {
        let target = EventTarget { bucket: BUCKET, id: id.to_owned() };
        let moves = vec![EventMove { target, progress }];
        assert_eq!(group.apply(&Command::MoveEvents { moves }), Response::Done);
    }

    fn trim_all(group: &mut Group) {
        let times = StableTimes { meta: time(u64::MAX), data: time(u64::MAX), settled: time(u64::MAX) };
        while group.apply(&Command::Stable(times)) == (Response::Progress { more: true }) {}
        while group.apply(&Command::TrimLog { origin: dc(1), through: origin_at(u64::MAX) })
            == (Response::Progress { more: true })
        {}
    }

    #[test]
    fn each_change_of_an_object_is_one_event() {
        let mut group = Group::new(1);
        let tags = |tags: &[&str]| Change::Tags(tags.iter().map(|tag| ((*tag).to_owned(), String::new())).collect());
        let operations: [(Operation, Option<EventKind>); 9] = [
            (put("a", 1), Some(EventKind::Written)),
            (annotate("a", None, tags(&["t"])), Some(EventKind::TagsSet)),
            (annotate("a", None, tags(&[])), Some(EventKind::TagsRemoved)),
            (annotate("a", None, Change::Acl(None)), Some(EventKind::AclSet)),
            (annotate("a", None, Change::LegalHold(false)), None),
            (delete("a"), Some(EventKind::Removed)),
            (put_in(VersionMode::Versioned, "b", 2), Some(EventKind::Written)),
            (delete_in(VersionMode::Versioned, "b"), Some(EventKind::Marked)),
            (put("c", 3), Some(EventKind::Written)),
        ];
        for (operation, expected) in operations {
            let before = partition::state(&group.kv).unwrap().next.0 - 1;
            group.propose(operation);
            assert_eq!(kinds(&group, before), expected.into_iter().collect::<Vec<_>>());
        }
        let marker = events_behind(&group.kv, dc(1), origin_at(7), 1, &|_| true).unwrap().events.remove(0);
        group.propose(remove("b", marker.version));
        assert_eq!(kinds(&group, 9), [EventKind::Removed]);
    }

    #[test]
    fn writes_replicated_from_other_datacenters_cause_no_events() {
        let (mut here, mut there) = (Group::new(1), Group::new(2));
        there.propose(put("a", 1));
        here.pull(&there);
        assert!(here.object("a").is_some() && kinds(&here, 0).is_empty());
    }

    #[test]
    fn a_webhook_starts_with_the_first_entry_after_a_given_time() {
        let mut group = Group::new(1);
        assert_eq!(events_since(&group.kv, dc(1), time(0)).unwrap(), origin_at(0));
        let mut times = vec![time(0)];
        for number in 1..=5 {
            group.propose(put("a", number));
            times.push(group.greatest());
        }
        for (number, time) in times.into_iter().enumerate() {
            assert_eq!(events_since(&group.kv, dc(1), time).unwrap(), origin_at(number as u64));
        }
    }

    #[test]
    fn a_log_keeps_what_a_webhook_has_not_received() {
        let mut group = Group::new(1);
        (1..=9).for_each(|number| drop(group.propose(put("a", number))));
        report(&mut group, "slow", Some(DeliveryProgress::starting(origin_at(3))));
        report(&mut group, "fast", Some(DeliveryProgress::starting(origin_at(8))));
        // A late report from an earlier leader must not move the progress back.
        report(&mut group, "fast", Some(DeliveryProgress::starting(origin_at(7))));
        assert_eq!(event_progress(&group.kv).unwrap()[0].1.through, origin_at(8));
        trim_all(&mut group);
        assert_eq!(partition::oldest_kept(&group.kv, dc(1)).unwrap(), Sequence(4));
        assert_eq!(kinds(&group, 3).len(), 6);
        report(&mut group, "slow", None);
        trim_all(&mut group);
        let page = events_behind(&group.kv, dc(1), origin_at(3), usize::MAX, &|_| true).unwrap();
        assert_eq!((page.missed, page.events.len(), page.through), (5, 1, origin_at(9)));
    }

    #[test]
    fn a_backlog_counts_only_events_that_match_the_filter() {
        let mut group = Group::new(1);
        (1..=3).for_each(|number| drop(group.propose(put("a", number))));
        group.propose(put("b", 4));
        let wanted = |event: &ObjectEvent| event.key.as_str() == "a";
        let backlog = event_backlog(&group.kv, dc(1), origin_at(1), &wanted).unwrap();
        assert_eq!((backlog.events, backlog.is_longer), (2, false));
        assert!(backlog.oldest.is_some());
    }
}
