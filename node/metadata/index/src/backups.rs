//! Turns the logs of all datacenters into the list of keys that a backup has to store (docs/design/backups.md).
//! `planning` decides; this file reads and writes the rows.
//!
//! Invariant: a cursor passes a change in the same write set that lists its key. The key leaves the list only after
//! an attempt that began later has succeeded (cursor-follows-upload).

pub(crate) mod planning;
pub(crate) mod row;
#[cfg(test)]
mod tests;

use meridian_replicator::{CursorVector, OriginCursor, RequestKind};
use meridian_types::{BucketId, DatacenterId, ObjectKey};
use serde::{Deserialize, Serialize};

use crate::backups::planning::BackupScope;
use crate::backups::row::{BackupEntry, BackupProgress, BackupState, BackupStep};
use crate::error::IndexError;
use crate::kv::{KvRead, Overlay, Step};
use crate::log::logged::{entry, version_of};
use crate::log::mutations::Mutation;
use crate::objects::derived::position_of;
use crate::objects::row::{ObjectVersion, is_derived};
use crate::objects::versions;
use crate::partition::{self, copy};
use crate::record::{Row, collect, read, scan};
use crate::{keys, usage};

/// The most entries of one log, and the most keys of a comparison, in one step.
const PAGE_MAX: usize = 512;
/// The missed key that stands for the expiries that a backup could not see.
const UNKNOWN_MISSES: &str = ".meridian/unknown";

/// What a backup has yet to do in a partition, or in several.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupBacklog {
    /// The number of keys in each `BackupState`.
    pub counts: [u64; 6],
    /// How many of the missed keys stand for expiries that the backup could not see.
    pub unknown_misses: u64,
    pub bytes: u64,
    /// The time of the oldest waiting change, in milliseconds since the Unix epoch. 0 if it is unknown.
    pub oldest_ms: Option<u64>,
    pub problem: Option<String>,
}

impl BackupBacklog {
    pub fn join(mut self, other: Self) -> Self {
        self.counts.iter_mut().zip(other.counts).for_each(|(sum, count)| *sum += count);
        let oldest_ms = self.oldest_ms.into_iter().chain(other.oldest_ms).min();
        self.unknown_misses += other.unknown_misses;
        Self { bytes: self.bytes + other.bytes, oldest_ms, problem: self.problem.or(other.problem), ..self }
    }
}

/// The changes of a bucket after some log positions.
#[derive(Default)]
struct Unread {
    changes: Vec<LoggedChange>,
    through: CursorVector,
    /// If entries follow `through`, the time of the first.
    more_from_ms: Option<u64>,
    has_gap: bool,
}

struct LoggedChange {
    key: ObjectKey,
    row: ObjectVersion,
    at_ms: u64,
    /// It reverts a write that was lost with a datacenter.
    follows_loss: bool,
    cause: Cause,
}

/// Who has made a change, in case it removes an object.
#[derive(Clone, Copy)]
enum Cause {
    Client,
    Expiry,
    /// The removal of a version, a fall-back, an import, or a change that removes nothing.
    Other,
}

impl Cause {
    fn of(mutation: &Mutation) -> Self {
        match mutation {
            // Renames have a mark.
            Mutation::Derived { row, mark: None, is_of_client: false, .. } if row.restored_at().is_none() => {
                Self::Expiry
            }
            Mutation::Object { .. } | Mutation::Moved { .. } | Mutation::Derived { .. } => Self::Client,
            Mutation::Removed { .. }
            | Mutation::Annotated { .. }
            | Mutation::Imported { .. }
            | Mutation::Renamed { .. }
            | Mutation::Copied { .. }
            | Mutation::Stranded { .. }
            | Mutation::HandedOver { .. }
            | Mutation::Bucket(_)
            | Mutation::Holds(_)
            | Mutation::Table(_) => Self::Other,
        }
    }

    /// For a comparison, which has only the row. It can't tell a rename from an expiry.
    fn of_row(row: &ObjectVersion) -> Self {
        let is_removed_version = row.kind == crate::VersionKind::Tombstone && row.version != crate::VersionId::Null;
        let is_by_client = !is_derived(position_of(row)) && !row.is_imported() && !is_removed_version;
        if is_by_client { Self::Client } else { Self::Other }
    }
}

fn unread(kv: &dyn KvRead, own: DatacenterId, bucket: BucketId, after: &CursorVector) -> Result<Unread, IndexError> {
    let mut found = Unread { through: after.clone(), ..Unread::default() };
    for origin in partition::state(kv)?.cursors.iter().map(|(origin, _)| origin).chain([own]) {
        let trimmed = partition::trimmed(kv, origin)?.map(|last| OriginCursor::from(last.position));
        if let Some(trimmed) = trimmed.filter(|trimmed| *trimmed > after.get(origin)) {
            found.has_gap = true;
            found.through.advance(origin, trimmed);
        }
        let (from, mut count) = (found.through.get(origin), 0);
        scan(kv, &keys::log(origin, from.incarnation, from.sequence.next()), &keys::log_of(origin).1, |row, value| {
            let entry = entry(row, value)?;
            let at_ms = entry.stamp.timestamp.unix_ms();
            if count == PAGE_MAX {
                found.more_from_ms = Some(found.more_from_ms.unwrap_or(at_ms).min(at_ms));
                return Ok(Step::Stop);
            }
            count += 1;
            found.through.advance(origin, entry.cursor());
            let Ok(mutation) = Mutation::decode(&entry.mutation) else {
                found.has_gap = true;
                return Ok(Step::Next);
            };
            let follows_loss = match &mutation {
                Mutation::Annotated { row, .. } => is_derived(row.stamp),
                Mutation::Removed { .. } => entry.requester.as_ref().is_some_and(|it| it.kind == RequestKind::FallBack),
                _ => false,
            };
            let cause = Cause::of(&mutation);
            if let Some((_, key, row)) = version_of(entry, mutation).filter(|(of, ..)| *of == bucket) {
                found.changes.push(LoggedChange { key, row, at_ms, follows_loss, cause });
            }
            Ok(Step::Next)
        })?;
    }
    Ok(found)
}

/// The progress of a backup, if it has begun.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn progress(kv: &dyn KvRead, backup: u64) -> Result<Option<BackupProgress>, IndexError> {
    read(kv, &keys::backup_progress(backup))
}

fn size_of(row: &ObjectVersion) -> u64 {
    row.body().map_or(0, |body| body.size)
}

/// Up to `limit` entries in one state, ordered by `at_ms` and key.
pub(crate) fn entries(
    kv: &dyn KvRead,
    backup: u64,
    state: BackupState,
    after: Option<&(u64, ObjectKey)>,
    limit: usize,
) -> Result<Vec<(ObjectKey, BackupEntry)>, IndexError> {
    let (at_ms, key) = after.map_or((0, String::new()), |(at_ms, key)| (*at_ms, format!("{}\0", key.as_str())));
    let start = keys::backup_order(backup, state as u8, at_ms, &key);
    collect(kv, &start, &keys::backup_order(backup, state as u8 + 1, 0, ""), limit, |row, _| {
        let key = keys::parse_backup_order(row).ok_or_else(|| IndexError::key(row))?;
        Ok(read(kv, &keys::backup_entry(backup, key.as_str()))?.map(|entry| (key, entry)))
    })
}

/// Counts from the rows and the logs, so the result is also true if no worker runs.
pub(crate) fn backlog(kv: &dyn KvRead, scope: &BackupScope) -> Result<BackupBacklog, IndexError> {
    let objects = usage::bucket_usage(kv, scope.bucket)?.objects;
    let unknown = |(count, bytes): (u64, u64)| BackupBacklog {
        counts: [objects.count.saturating_sub(count), 0, 0, 0, 0, 0],
        unknown_misses: 0,
        bytes: objects.bytes.saturating_sub(bytes),
        oldest_ms: Some(0),
        problem: None,
    };
    let progress = progress(kv, scope.id)?.filter(|it| it.revision != BackupProgress::DROPPED);
    let Some(progress) = progress else { return Ok(unknown((0, 0))) };
    let mut log = unread(kv, scope.own, scope.bucket, &progress.cursors)?;
    log.changes.retain(|change| scope.covers(&change.key, &change.row));
    let first = entries(kv, scope.id, BackupState::Waiting, None, 1)?.pop().map(|(_, entry)| entry.at_ms);
    let failure = entries(kv, scope.id, BackupState::Failed, None, 1)?.pop();
    let unseen: Option<BackupEntry> = read(kv, &keys::backup_entry(scope.id, UNKNOWN_MISSES))?;
    let mut known = BackupBacklog {
        counts: progress.counts,
        unknown_misses: unseen.is_some_and(|it| it.state == BackupState::Missed).into(),
        bytes: progress.backlog_bytes + log.changes.iter().map(|change| size_of(&change.row)).sum::<u64>(),
        oldest_ms: log.changes.iter().map(|change| change.at_ms).chain(first).chain(log.more_from_ms).min(),
        problem: progress.problem.or(failure.map(|(key, entry)| format!("{:?}: {}", key.as_str(), entry.reason))),
    };
    known.counts[BackupState::Waiting as usize] += log.changes.len() as u64;
    let is_due = log.has_gap || progress.requests != scope.requests;
    let is_due = is_due || progress.incarnation != partition::state(kv)?.incarnation;
    Ok(match progress.comparison.filter(|it| !it.is_routine) {
        _ if is_due => known.join(unknown((0, 0))),
        Some(comparison) => known.join(unknown(comparison.passed)),
        None => known,
    })
}

/// The current row of a key, if the backup has nothing left to do for it.
pub(crate) fn backed_up(
    kv: &dyn KvRead,
    own: DatacenterId,
    backup: u64,
    bucket: BucketId,
    key: &ObjectKey,
) -> Result<Option<ObjectVersion>, IndexError> {
    let Some(progress) = progress(kv, backup)? else { return Ok(None) };
    let log = unread(kv, own, bucket, &progress.cursors)?;
    let is_open = progress.revision == BackupProgress::DROPPED
        || progress.incarnation != partition::state(kv)?.incarnation
        || copy::copy_row(kv)?.is_some_and(|copy| !copy.is_done())
        || progress.comparison.is_some_and(|it| it.after.as_ref() < Some(key))
        || log.has_gap
        || log.more_from_ms.is_some()
        || log.changes.iter().any(|change| change.key == *key)
        || kv.get(&keys::backup_entry(backup, key.as_str()))?.is_some();
    if is_open { Ok(None) } else { versions::object_row(kv, bucket, key) }
}

/// Whether the present row of a key may result from a fall-back. An attempt can read a row before the backup has read
/// its log entry.
pub(crate) fn may_follow_loss(kv: &dyn KvRead, scope: &BackupScope, key: &ObjectKey) -> Result<bool, IndexError> {
    let Some(progress) = progress(kv, scope.id)? else { return Ok(true) };
    let log = unread(kv, scope.own, scope.bucket, &progress.cursors)?;
    let entry: Option<BackupEntry> = read(kv, &keys::backup_entry(scope.id, key.as_str()))?;
    Ok(log.has_gap
        || log.more_from_ms.is_some()
        || log.changes.iter().any(|change| change.follows_loss && change.key == *key)
        || entry.is_some_and(|entry| entry.follows_loss)
        || progress.comparison.is_some_and(|comparison| comparison.follows_loss))
}

/// Applies a step, or without one removes some rows of the backup. Returns true if the step is refused, or rows remain.
pub(crate) fn apply_step(view: &mut Overlay<'_>, backup: u64, step: Option<BackupStep>) -> Result<bool, IndexError> {
    let Some(BackupStep { progress: mut new, entries }) = step else { return drop_rows(view, backup) };
    if progress(view, backup)?.map_or(0, |known| known.revision).checked_add(1) != Some(new.revision) {
        return Ok(true);
    }
    for (key, entry) in entries {
        let row = keys::backup_entry(backup, key.as_str());
        let order = |entry: &BackupEntry| keys::backup_order(backup, entry.state as u8, entry.at_ms, key.as_str());
        let bytes =
            |it: &BackupEntry| it.size * u64::from(matches!(it.state, BackupState::Waiting | BackupState::Failed));
        if let Some(old) = read::<BackupEntry>(view, &row)? {
            new.counts[old.state as usize] = new.counts[old.state as usize].saturating_sub(1);
            new.backlog_bytes = new.backlog_bytes.saturating_sub(bytes(&old));
            view.delete(order(&old));
            view.delete(row.clone());
        }
        if let Some(entry) = entry {
            new.counts[entry.state as usize] += 1;
            new.backlog_bytes += bytes(&entry);
            view.put(order(&entry), Vec::new());
            view.put(row, entry.to_record());
        }
    }
    view.put(keys::backup_progress(backup), new.to_record());
    Ok(false)
}

fn drop_rows(view: &mut Overlay<'_>, backup: u64) -> Result<bool, IndexError> {
    let progress = keys::backup_progress(backup);
    let start = keys::backup_rows(backup);
    let rows = collect(view, &start, &keys::successor(start.clone()), PAGE_MAX, |row, _| Ok(Some(row.to_vec())))?;
    let has_more = rows.len() == PAGE_MAX;
    rows.into_iter().for_each(|row| view.delete(row));
    let dropped = BackupProgress { revision: BackupProgress::DROPPED, ..BackupProgress::default() };
    if has_more {
        view.put(progress, dropped.to_record())
    } else {
        view.delete(progress)
    }
    Ok(has_more)
}
