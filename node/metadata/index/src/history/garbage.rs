//! Collects the garbage of the history of keys: drops the changes that nothing protects, and finds the needles that no
//! row has.
//!
//! Changes own no bytes. When a row of the reclaim queue is due and other rows of its key may have its needles, these
//! are *retired*: the key keeps them in a list of its own.
//!
//! Invariant: a needle is freed only if it is retired, and neither a change nor a live row of its key has it. So a
//! change is dropped by one garbage collection, and its needles are freed by the next.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{BucketId, NeedleKey, ObjectKey, Stamp, Timestamp, VolumeId};

use crate::conflicts::ConflictRow;
use crate::error::IndexError;
use crate::history::keeping::Changes;
use crate::history::row::{HistoryEdit, HistoryHead, HistoryStep, KeyEdits, Role, Trigger};
use crate::history::{self, history_state, row_keys};
use crate::ids::{HoldId, VersionId};
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::moment::Protection;
use crate::objects::chunks::ChunkRef;
use crate::objects::derived::directly_after;
use crate::objects::row::ObjectVersion;
use crate::objects::versions::{has_versions, version_row};
use crate::partition::copy::copy_row;
use crate::partition::state;
use crate::reclaim::{LiveChunks, ReclaimRow, Reclaimable};
use crate::record::{collect, decode, read, scan};

/// A key with more rows is collected only `COLLECTIONS_IN_WINDOW` times in a window, so that the work stays linear.
const ROWS_WITHOUT_PAUSE_MAX: usize = 64;
const COLLECTIONS_IN_WINDOW: u64 = 8;
/// The needles of a key with more changes are retired without a search.
const CHANGES_SEARCHED_MAX: usize = 8;
/// The time between two checks whether a rename has ended.
const RENAME_CHECK_MS: u64 = 2_000;

/// What garbage collections need to know beside the rows of the partition.
pub struct GarbageCollector<'r> {
    /// Other buckets are not collected.
    pub protections: &'r BTreeMap<BucketId, Protection>,
    /// The rows of the reclaim queue are due up to this time.
    pub unread: Timestamp,
    pub now: Timestamp,
    /// A key that can't be collected now is tried again after this many milliseconds.
    pub retry_ms: u64,
    /// As for `is_needed_for_fall_back`.
    pub is_missing: &'r dyn Fn(Stamp, &ChunkRef) -> bool,
}

/// The garbage collections that were made in one view.
#[derive(Default)]
pub struct Collections {
    epoch: u64,
    pub keys: Vec<Collection>,
    /// The number of rows that were read.
    pub rows: usize,
    /// Why a key was postponed, if one of its rows is damaged.
    pub damage: Option<IndexError>,
}

/// The result for one key. Delete the needles of `freed`, or call `postpone`, before it is committed.
pub struct Collection {
    pub bucket: BucketId,
    pub freed: Vec<ChunkRef>,
    /// Whether a change stays until its version leaves the reclaim queue. Such a row is queued under an old stamp, so
    /// only a pass from the start of the queue is sure to find it.
    pub awaits_queue: bool,
    key: ObjectKey,
    trigger: Trigger,
    edits: Vec<HistoryEdit>,
    head: HistoryHead,
    floor: Timestamp,
    is_empty: bool,
    rows: usize,
}

impl Collections {
    /// The commands that commit the garbage collections.
    pub fn into_steps(self) -> Vec<HistoryStep> {
        let edits = |Collection { bucket, key, trigger, mut edits, head, floor, is_empty, .. }| {
            edits.push(HistoryEdit::Collected { head, floor, is_empty });
            if let Trigger::Release(hold) = trigger {
                edits.push(HistoryEdit::StopAwaiting(hold));
            }
            KeyEdits { bucket, key, edits }
        };
        HistoryStep::edits(Some(self.epoch), self.keys.into_iter().map(edits).collect())
    }
}

impl Collection {
    /// Keeps the needles retired, and repeats the garbage collection after `ms` milliseconds.
    pub fn postpone(&mut self, ms: u64) {
        self.freed.clear();
        self.edits.retain(|edit| !matches!(edit, HistoryEdit::Retire(_) | HistoryEdit::Forget(_)));
        (self.is_empty, self.head.due) = (false, Some(self.floor.plus_ms(ms).next()));
    }

    fn repeat_at(&mut self, time: Timestamp) {
        self.head.due = Some(self.head.due.map_or(time, |due| due.min(time)));
    }
}

impl GarbageCollector<'_> {
    /// Collects the garbage of keys that are due, until about `rows_max` rows are read. None is due during a full copy.
    ///
    /// # Errors
    /// `IndexError` when the store fails.
    pub fn run(&self, kv: &dyn KvRead, rows_max: usize) -> Result<Collections, IndexError> {
        if copy_row(kv)?.is_some_and(|copy| !copy.is_done()) {
            return Ok(Collections::default());
        }
        // In an idle partition, `unread` stops at the last write.
        let limit = if self.unread >= state(kv)?.greatest { Timestamp::MAX } else { self.unread };
        let (mut collections, mut seen) =
            (Collections { epoch: history_state(kv)?.epoch, ..Collections::default() }, BTreeSet::new());
        for (&bucket, protection) in self.protections {
            let protection = Protection { floor: protection.floor.min(limit), ..protection.clone() };
            let behind = |trigger| Ok(Step::Seek(keys::successor(row_keys::collection(bucket, trigger, ""))));
            let (start, end) = row_keys::under(row_keys::collections(bucket));
            scan(kv, &start, &end, |row, _| {
                let (_, trigger, key) = row_keys::parse_collection(row).ok_or_else(|| IndexError::key(row))?;
                match trigger {
                    _ if collections.rows >= rows_max => return Ok(Step::Stop),
                    Trigger::Floor(time) if time > protection.floor => return behind(Trigger::Floor(Timestamp::MAX)),
                    Trigger::Release(hold) if protection.holds.contains_key(&hold) => return behind(trigger),
                    _ if !seen.insert((bucket, key.clone())) => return Ok(Step::Next),
                    _ => {}
                }
                let stored: HistoryHead = read(kv, &row_keys::head(bucket, key.as_str()))?.unwrap_or_default();
                let head = HistoryHead { due: None, pause: Timestamp::ZERO, ..stored };
                let (freed, edits, floor, awaits_queue) = (Vec::new(), Vec::new(), protection.floor, false);
                let mut collection = Collection {
                    bucket,
                    freed,
                    awaits_queue,
                    key,
                    trigger,
                    edits,
                    head,
                    floor,
                    is_empty: true,
                    rows: 0,
                };
                match self.collect_key(kv, &protection, &mut collection) {
                    Err(damage @ IndexError::Row { .. }) => {
                        collection.postpone(self.retry_ms);
                        collections.damage = Some(damage);
                    }
                    other => other?,
                }
                collections.rows += collection.rows.max(1);
                collections.keys.push(collection);
                Ok(Step::Next)
            })?;
        }
        Ok(collections)
    }

    fn collect_key(
        &self,
        kv: &dyn KvRead,
        protection: &Protection,
        collection: &mut Collection,
    ) -> Result<(), IndexError> {
        let (bucket, key) = (collection.bucket, collection.key.clone());
        let (start, end) = row_keys::under(row_keys::all_retired(bucket, &key));
        let retired: Vec<ChunkRef> = match collection.head.has_retired {
            true => collect(kv, &start, &end, usize::MAX, |row, value| decode(row, value).map(Some))?,
            false => Vec::new(),
        };
        // A live row retires its needles itself when it is superseded.
        let (mut owed, mut rows): (BTreeSet<_>, _) = (retired.iter().flat_map(ChunkRef::needles).collect(), 0);
        if !owed.is_empty() {
            rows += visit_live(kv, (bucket, &key), |version| remove_needles(&mut owed, version))?;
        }
        let mut unused = owed.clone();
        let each = |version: &ObjectVersion| {
            rows += 1;
            remove_needles(&mut unused, version);
        };
        Changes::visit(kv, (bucket, &key), collection.floor, each, |row| {
            self.collect_row(kv, protection, &row, collection)
        })?;
        let is_drop = |edit: &HistoryEdit| matches!(edit, HistoryEdit::Drop { .. } | HistoryEdit::Clear { .. });
        let has_dropped = collection.edits.iter().any(is_drop);
        for chunk in retired {
            collection.freed.extend(chunk.runs(|needle| unused.contains(needle)));
            let left = chunk.runs(|needle| owed.contains(needle) && !unused.contains(needle));
            if left != [chunk] {
                collection.edits.extend(left.into_iter().map(HistoryEdit::Retire).chain([HistoryEdit::Forget(chunk)]));
            }
        }
        let is_owing = unused.len() < owed.len();
        (collection.rows, collection.is_empty) = (rows, collection.is_empty && !is_owing);
        if rows > ROWS_WITHOUT_PAUSE_MAX {
            collection.head.pause =
                collection.floor.plus_ms(self.now.ms_since(collection.floor) / COLLECTIONS_IN_WINDOW).next();
        }
        let has_more = is_owing || collection.head.due.is_some_and(|due| due <= collection.floor);
        collection.head.due = match has_dropped && has_more {
            true => Some(Timestamp::ZERO),
            false => collection.head.due.map(|due| due.max(collection.head.pause)),
        };
        Ok(())
    }

    fn collect_row(
        &self,
        kv: &dyn KvRead,
        protection: &Protection,
        changes: &Changes,
        collection: &mut Collection,
    ) -> Result<(), IndexError> {
        let (version, floor) = (changes.version, collection.floor);
        let live = version_row(kv, collection.bucket, &collection.key, version)?;
        // last-readable-stays: a queued version may return, and may share needles with one that is retired.
        if let Some(live) = &live
            && live.chunks().iter().any(|it| (self.is_missing)(live.transitioned().unwrap_or(live.stamp), it))
        {
            collection.is_empty = false;
            collection.repeat_at(floor.plus_ms(self.retry_ms).next());
            return Ok(());
        }
        // A provisional change may hide versions from holds until its log entry has arrived.
        for (_, change) in &changes.old {
            if let Role::Provisional { until } = change.role
                && until > floor
            {
                collection.is_empty = false;
                collection.repeat_at(until);
                return Ok(());
            }
        }
        changes.next.into_iter().for_each(|next| collection.repeat_at(next));
        let mut queued = Vec::new();
        for (logged, change) in &changes.old {
            if live.as_ref().is_none_or(|live| live.stamp != change.version.stamp)
                && may_return(kv, collection.bucket, &collection.key, &change.version)?
            {
                queued.push(*logged); // its retirement requests the next garbage collection
            }
            match change.role {
                Role::NewName { ended: Some(ended) } if ended > floor => collection.repeat_at(ended),
                Role::NewName { ended: None } => {
                    // The rename was forgotten before a full copy brought this change.
                    if kv.get(&keys::rename(*logged))?.is_none() {
                        collection.edits.push(HistoryEdit::EndRename { stamp: *logged, ended: self.now });
                    }
                    collection.repeat_at(floor.plus_ms(RENAME_CHECK_MS));
                }
                _ => {}
            }
        }
        collection.awaits_queue |= !queued.is_empty();
        let keeping = changes.keeping(protection, live, &queued);
        // The oldest first, so that a renamed version never stays without the removal of its name.
        let dropped = changes.old.iter().rev().filter(|(logged, _)| !keeping.kept.contains_key(logged));
        collection.edits.extend(dropped.map(|(logged, _)| HistoryEdit::Drop { version, logged: *logged }));
        if keeping.may_clear {
            let only = keeping.kept.keys().next().copied().filter(|_| keeping.kept.len() == 1);
            collection.edits.push(HistoryEdit::Clear {
                version,
                through: floor,
                only,
                additions: collection.head.additions,
            });
            return Ok(());
        }
        // Of several holds, the newest usually stays longest.
        let newest = |holds: &[HoldId]| holds.iter().copied().max_by_key(|id| protection.holds[id].time);
        let holds = keeping.kept.values().filter_map(|keepers| newest(&keepers.holds)).chain(keeping.blocker);
        collection.edits.extend(holds.collect::<BTreeSet<_>>().into_iter().map(HistoryEdit::Await));
        collection.is_empty = false;
        Ok(())
    }
}

/// Whether a version waits in the reclaim queue beyond its time: as a conflict's loser, or because a rename or another
/// derived change may be undone.
fn may_return(kv: &dyn KvRead, bucket: BucketId, key: &ObjectKey, it: &ObjectVersion) -> Result<bool, IndexError> {
    if it.chunks().is_empty() {
        return Ok(false);
    }
    let is_queued = |under| kv.get(&keys::reclaim_version(under, bucket, key, it.stamp)).map(|row| row.is_some());
    if let Some(ConflictRow::Object { winner, .. }) = read(kv, &keys::conflict(it.stamp, bucket, key.as_str()))?
        && is_queued(winner.max(it.stamp))?
    {
        return Ok(true);
    }
    Ok(is_queued(directly_after(it))?)
}

fn remove_needles(needles: &mut BTreeSet<(VolumeId, NeedleKey)>, version: &ObjectVersion) {
    if !needles.is_empty() {
        version.chunks().iter().flat_map(ChunkRef::needles).for_each(|needle| _ = needles.remove(&needle));
    }
}

/// Visits the live versions of a key, and returns their number.
pub(crate) fn visit_live(
    kv: &dyn KvRead,
    (bucket, key): (BucketId, &ObjectKey),
    mut visit: impl FnMut(&ObjectVersion),
) -> Result<usize, IndexError> {
    let (start, end) = row_keys::under(row_keys::rows_of(bucket, key));
    let mut count = 0;
    scan(kv, &start, &end, |row, value| {
        visit(&decode(row, value)?);
        count += 1;
        Ok(Step::Next)
    })?;
    Ok(count)
}

/// The edits that retire the needles of a due row of the reclaim queue. Commit them before the row is dropped. `None`
/// if only the rows that `live` knows can have these needles, so that the caller deletes them at once.
pub fn retirement(kv: &dyn KvRead, live: &LiveChunks<'_>, row: &Reclaimable) -> Result<Option<KeyEdits>, IndexError> {
    let version = if let ReclaimRow::Version(version) = &row.row { Some(version.version) } else { None };
    let may_share = (kv.get(&row_keys::head(row.bucket, row.key.as_str()))?.is_some() && may_be_in_changes(kv, row)?)
        || (version.is_some() && !row.chunks().is_empty() && has_versions(kv, row.bucket)?);
    if !may_share {
        return Ok(None);
    }
    // This leaves out the chunks that were moved to another key, whose mark is dropped after the row.
    let used = if version == Some(VersionId::Null) { live.of(row)? } else { BTreeSet::new() };
    let chunks = row.chunks().iter().flat_map(|chunk| chunk.runs(|needle| !used.contains(needle)));
    // No window keeps the parts of uploads.
    let request = HistoryEdit::Request(version.map_or(Timestamp::ZERO, |_| row.superseding.timestamp));
    let edits = [request].into_iter().chain(chunks.map(HistoryEdit::Retire)).collect();
    Ok(Some(KeyEdits { bucket: row.bucket, key: row.key.clone(), edits }))
}

/// False if the key has only a few changes, and none has the queued null version or one of its needles. That
/// is usual for a key that is overwritten regularly, and saves it a retirement and a second garbage collection.
fn may_be_in_changes(kv: &dyn KvRead, row: &Reclaimable) -> Result<bool, IndexError> {
    let ReclaimRow::Version(queued @ ObjectVersion { version: VersionId::Null, .. }) = &row.row else {
        return Ok(true);
    };
    let needles: BTreeSet<_> = queued.chunks().iter().flat_map(ChunkRef::needles).collect();
    let ((start, end), mut count) = (row_keys::changes(&row_keys::rows_of(row.bucket, &row.key)), 0);
    let found = collect(kv, &start, &end, 1, |row_key, value| {
        count += 1;
        // A damaged change is reported by the garbage collection, and must not stop the queue.
        let is_other = history::change(row_key, value).is_ok_and(|(_, change)| {
            change.version.stamp != queued.stamp
                && !change.version.chunks().iter().flat_map(ChunkRef::needles).any(|it| needles.contains(&it))
        });
        Ok((!is_other || count > CHANGES_SEARCHED_MAX).then_some(()))
    })?;
    Ok(!found.is_empty() || copy_row(kv)?.is_some_and(|copy| !copy.is_done()))
}

/// The buckets in which a key waits for a garbage collection.
pub fn waiting_buckets(kv: &dyn KvRead) -> Result<Vec<BucketId>, IndexError> {
    let ((start, end), mut buckets) = (row_keys::under(keys::COLLECTIONS.to_vec()), Vec::new());
    scan(kv, &start, &end, |row, _| {
        let bucket = keys::parse_bucket(row).ok_or_else(|| IndexError::key(row))?;
        buckets.push(bucket);
        Ok(Step::Seek(keys::successor(row_keys::collections(bucket))))
    })?;
    Ok(buckets)
}
