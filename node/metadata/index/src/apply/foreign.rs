//! Applies batches of another datacenter's log. Each batch is applied exactly once, in order, and completely or not at
//! all. A batch can also belong to this datacenter's own log. Such a batch restores entries that were lost here, from
//! the copy in another datacenter.
//!
//! Each entry contains one change (a mutation). The datacenter that wrote a remote mutation has already committed it.
//! So the mutation is not checked here against the conditions of the request, against temporary blocks on a bucket's
//! writes (write freezes), or against the catalog of buckets (entry-never-skipped).
//!
//! Invariants:
//! - The cursor (the position up to which the log has been applied), the stored log entries and the merged rows are
//!   written atomically.
//! - A batch changes nothing if it does not begin at the cursor, or if one of its entries cannot be applied or
//!   must wait (`late-decisions-never-apply`).

use bytes::Bytes;
use meridian_replicator::{Batch, CheckedBatch, Cursor, LogEntry, LogHead, OriginCursor, check_batch};
use meridian_types::{BucketId, EntryHash, ObjectKey, Planted, Stamp, Timestamp};

use crate::apply::derived::{place_derived, place_stranded};
use crate::apply::machine::MachineError;
use crate::apply::moves::{self, is_end_of_move};
use crate::apply::{Apply, buckets, fall_backs, holds, takeovers, uploads, write_freezes};
use crate::buckets::row::StoredBucket;
use crate::command::ForeignOutcome;
use crate::history::row::Role;
use crate::ids::VersionId;
use crate::keys;
use crate::log::logged::version_of;
use crate::log::mutations::Mutation;
use crate::objects::row::{ObjectVersion, VersionKind, VersionMode};
use crate::objects::{derived, versions};
use crate::partition::{self, LOG_HASH_LENGTH};
use crate::record::Row;
use crate::renames::old_names::are_valid;

pub(super) fn remote(apply: &mut Apply<'_, '_>, batch: &Batch) -> Result<ForeignOutcome, MachineError> {
    let origin = batch.after.origin;
    // The local log has no stored cursor. A batch of the local log must begin at the log's head instead.
    let is_own = origin == apply.datacenter();
    let cursor = if is_own { head(apply)? } else { partition::cursor(apply.view, origin)? };
    // A node that has run on an old copy of its disk has closed times at which its lost entries are stamped. No other
    // datacenter has learned of that (unconfirmed-sends-nothing).
    let applied_through = if is_own { last_stamp(apply, &cursor)? } else { cursor.applied_through };
    let CheckedBatch { entries, cursor: reached } = match check_batch(&Cursor { applied_through, ..cursor }, batch) {
        Ok(checked) => checked,
        Err(error) if error.is_not_next() => return Ok(ForeignOutcome::Ignored(cursor)),
        Err(error) => return Ok(ForeignOutcome::Rejected { cursor, reason: error.to_string() }),
    };
    // All entries are decoded before the first is applied: an invalid entry is never skipped, and replication of
    // this log stops at that entry (entry-never-skipped).
    let mut mutations = Vec::with_capacity(entries.len());
    for (entry, _, _) in &entries {
        match remote_mutation(apply, entry) {
            Ok(mutation) => mutations.push(mutation),
            Err(reason) => {
                let reason = format!("entry {} of datacenter {origin}: {reason}", entry.sequence);
                return Ok(ForeignOutcome::Rejected { cursor, reason });
            }
        }
    }
    if !is_own && let Some(late) = takeovers::late_in(apply, entries.iter().map(|it| &it.0).zip(&mutations))? {
        return Ok(late);
    }
    // This deliberate bug, which the simulation must find, saves the cursor before the rows, so that a crash
    // between the two loses a row.
    let rows_lost = usize::from(Planted::CursorBeforeRows.is_enabled());
    mutations.truncate(mutations.len().saturating_sub(rows_lost));
    for ((entry, hash, encoded), mutation) in entries.into_iter().zip(mutations) {
        keep_entry(apply, &entry, hash, &encoded);
        if is_own {
            take_back(apply, &entry, hash, &mutation)?;
        }
        merge_mutation(apply, entry, mutation)?;
    }
    if is_own {
        apply.close(reached.applied_through);
        let applied_through = reached.applied_through.max(cursor.applied_through);
        return Ok(ForeignOutcome::Applied(Cursor { applied_through, ..reached }));
    }
    apply.state.cursors.advance(origin, OriginCursor::from(reached.position));
    if reached != cursor {
        apply.view.put(keys::cursor(origin), reached.to_record());
    }
    Ok(ForeignOutcome::Applied(reached))
}

/// Returns the end of the local log as a `Cursor`, the type in which other datacenters track this log.
fn head(apply: &Apply<'_, '_>) -> Result<Cursor, MachineError> {
    let LogHead { position, closed } = partition::log_head(apply.view, apply.datacenter())?;
    Ok(Cursor { position, applied_through: closed })
}

/// The time of the entry at the head of the local log; zero for an empty log.
fn last_stamp(apply: &Apply<'_, '_>, head: &Cursor) -> Result<Timestamp, MachineError> {
    let last = partition::entry_stamp_at(apply.view, apply.datacenter(), head.position.into())?;
    Ok(last.map_or(Timestamp::ZERO, |stamp| stamp.timestamp))
}

/// Restores an entry of the local log from another datacenter. This is needed when a raft group was restarted from
/// its last surviving replica, and that replica never received the entry (`explicit-restart`). If the entry
/// completed a multipart upload, the upload is ended here too, because the uploaded parts now belong to the object.
fn take_back(
    apply: &mut Apply<'_, '_>,
    entry: &LogEntry,
    hash: EntryHash,
    mutation: &Mutation,
) -> Result<(), MachineError> {
    if let Mutation::Object { bucket, key, kind: VersionKind::Object(body), .. }
    | Mutation::Imported { bucket, key, kind: VersionKind::Object(body), .. } = mutation
    {
        uploads::end_completed_uploads(apply, entry.stamp, *bucket, key, body)?;
    }
    apply.state.head = hash;
    apply.state.head_incarnation = entry.incarnation;
    apply.state.next = entry.sequence.next();
    apply.stamped(entry.stamp);
    Ok(())
}

/// Decodes an entry's mutation, if this group can apply it.
fn remote_mutation(apply: &Apply<'_, '_>, entry: &LogEntry) -> Result<Mutation, String> {
    let mutation =
        Mutation::decode(&entry.mutation).map_err(|error| format!("its mutation does not decode: {error}"))?;
    let is_for_catalog = mutation.is_for_catalog();
    if is_for_catalog != apply.machine.partition.is_catalog() {
        return Err(format!("its mutation does not belong to partition {}", apply.machine.partition));
    }
    match &mutation {
        Mutation::Object { mode: VersionMode::Versioned, kind: VersionKind::Tombstone, .. }
        | Mutation::Imported { mode: VersionMode::Versioned, kind: VersionKind::Tombstone, .. } => {
            Err("it stores a tombstone as a new version".to_owned())
        }
        Mutation::Object { mode: VersionMode::At(_), .. } => {
            Err("only imports may set the position of a version among the versions of its key".to_owned())
        }
        Mutation::Imported { mode: VersionMode::At(place), .. } if *place >= entry.stamp => {
            Err(format!("it imports a version at {place}, which is not older than the entry"))
        }
        Mutation::Removed { version, .. } if *version >= entry.stamp => {
            Err(format!("it removes version {version}, which is not older than the entry"))
        }
        Mutation::Annotated { row, .. }
            if row.stamp >= entry.stamp || (row.body().is_none() && row.version != VersionId::Null) =>
        {
            Err("its target is not an older object version".to_owned())
        }
        Mutation::Annotated { row, .. }
            if row.original.is_none() && row.version.stamp().is_some_and(|stamp| stamp != row.stamp) =>
        {
            Err("its version and its stamp differ".to_owned())
        }
        Mutation::Moved { version, row, .. } if *version >= entry.stamp || !is_end_of_move(row, *version) => {
            Err("it is not a valid move of an older version".to_owned())
        }
        Mutation::Renamed { old_names, .. } if !are_valid(old_names, entry.stamp) => {
            Err("its old names are not earlier writes of the same datacenter".to_owned())
        }
        Mutation::Derived { row, .. } if !derived::is_valid(row, entry.stamp) => {
            Err("its row does not directly follow an older version".to_owned())
        }
        Mutation::Copied { mode, from, .. }
            if matches!(mode, VersionMode::At(_)) || !are_valid(std::slice::from_ref(&from.1), entry.stamp) =>
        {
            Err("it is not a valid copy of an older version".to_owned())
        }
        Mutation::Object { .. }
        | Mutation::Derived { .. }
        | Mutation::Stranded { .. }
        | Mutation::Copied { .. }
        | Mutation::Renamed { .. }
        | Mutation::Moved { .. }
        | Mutation::Removed { .. }
        | Mutation::Annotated { .. }
        | Mutation::Imported { .. } => Ok(mutation),
        Mutation::Bucket(row) if row.updated != entry.stamp => Err(stamped_otherwise(row.updated)),
        Mutation::Bucket(row) if !row.is_valid() => {
            Err(format!("bucket {} has an id that does not derive from its name", row.name))
        }
        Mutation::Bucket(row) if row.changes.values().any(|change| change.stamp > row.updated) => {
            Err(format!("a setting of bucket {} is newer than the bucket's row", row.name))
        }
        Mutation::Holds(rows) if rows.iter().any(|row| row.updated != entry.stamp || !row.is_valid()) => {
            Err("a hold is invalid or has a different stamp".to_owned())
        }
        Mutation::Table(row) if row.updated() != entry.stamp => Err(stamped_otherwise(row.updated())),
        Mutation::Table(row) if !row.is_valid() => Err(format!("the row of {:?} is invalid", row.in_words())),
        Mutation::HandedOver { mandate, .. } if mandate.given > entry.stamp => Err(stamped_otherwise(mandate.given)),
        Mutation::Bucket(_) | Mutation::Table(_) | Mutation::Holds(_) | Mutation::HandedOver { .. } => Ok(mutation),
    }
}

/// Stores the entry unchanged, so that it can be relayed to other datacenters.
fn keep_entry(apply: &mut Apply<'_, '_>, entry: &LogEntry, hash: EntryHash, encoded: &Bytes) {
    let mut row = Vec::with_capacity(LOG_HASH_LENGTH + encoded.len());
    row.extend_from_slice(&hash.0);
    row.extend_from_slice(encoded);
    apply.view.put(keys::log(entry.stamp.datacenter, entry.incarnation, entry.sequence), row);
}

fn merge_mutation(apply: &mut Apply<'_, '_>, entry: LogEntry, mutation: Mutation) -> Result<(), MachineError> {
    let (stamp, origin) = (entry.stamp, entry.cursor());
    apply.logged = Some((stamp, Role::Logged));
    // stamps-only-rise: a later local write must get a greater stamp than every row that can be read here.
    if !Planted::RemoteStampNotMerged.is_enabled() {
        apply.state.greatest = apply.state.greatest.max(stamp.timestamp);
    }
    if let Mutation::Renamed { bucket, body, old_names, .. } = &mutation {
        moves::note_rename(apply, stamp, entry.incarnation, *bucket, old_names.clone(), body);
    }
    if let Mutation::Copied { body, from, .. } = &mutation {
        moves::note_rename(apply, stamp, entry.incarnation, from.0, vec![from.1.clone()], body);
    }
    match mutation {
        Mutation::Derived { bucket, key, row, mark, .. } => place_derived(apply, stamp, bucket, &key, *row, mark),
        Mutation::Stranded { bucket, key, after } => place_stranded(apply, stamp, bucket, &key, after).map(drop),
        Mutation::Annotated { bucket, key, row } => {
            let existing = versions::version_row(apply.view, bucket, &key, row.version)?;
            // If the version's stamp is at or below `StableTimes::settled`, every datacenter has applied the write
            // of this version. A missing row then means that the version was deleted, and that its tombstone was
            // removed later. Do not restore such a version.
            if existing.is_none() && row.stamp.timestamp <= partition::stable(apply.view)?.settled {
                return Ok(());
            }
            fall_backs::place_whole(apply, bucket, &key, *row, existing)
        }
        Mutation::Moved { bucket, key, version, row, chunks } => {
            apply.give_away((bucket, &key), &chunks)?;
            moves::place_moved(apply, stamp, bucket, &key, version, *row, chunks)
        }
        Mutation::Bucket(row) => buckets::place_bucket(apply, StoredBucket { row, origin, cursors: entry.cursors }),
        Mutation::Table(row) => Ok(row.place(apply.view)?),
        Mutation::HandedOver { bucket, mandate } => super::deciders::place_mandate(apply, bucket, &mandate),
        Mutation::Holds(rows) => rows.into_iter().try_for_each(|row| holds::place_hold(apply, row)),
        mutation => match version_of(entry, mutation) {
            Some((bucket, key, row)) => {
                write_freezes::record_if_late(apply, stamp, bucket, &key, &row.kind)?;
                merge_version(apply, bucket, &key, row)
            }
            None => Ok(()),
        },
    }
}

fn merge_version(
    apply: &mut Apply<'_, '_>,
    bucket: BucketId,
    key: &ObjectKey,
    row: ObjectVersion,
) -> Result<(), MachineError> {
    let existing = versions::version_row(apply.view, bucket, key, row.version)?;
    apply.place(bucket, key, row, existing)
}

fn stamped_otherwise(stamp: Stamp) -> String {
    format!("its mutation has a different stamp, {stamp}")
}
