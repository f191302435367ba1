//! Queries for the data that a partition may remove: superseded rows with their chunks, and log entries that every
//! member datacenter has. A superseded row is a version or an upload part that was replaced or deleted. Its *successor*
//! is the write that replaced or deleted it. Superseded rows wait in the reclaim queue. A chunk is a piece of an
//! object's bytes, and is stored as one record (needle) of a volume.
//!
//! `reclaimable_after` returns the rows that can be reclaimed. Among the needles of these rows, each datacenter deletes
//! those in the volumes that it owns. It then drops the rows with `Command::Reclaimed`.
//!
//! Invariants: a row is reclaimable once every member has the bytes of the row's successor (reclaim-after-all-members);
//! a chunk is not deleted if the successor still refers to it.

pub(crate) mod earlier_lists;
pub(crate) mod second_copies;

use std::collections::BTreeSet;

use meridian_replicator::{Cursor, OriginCursor};
use meridian_types::{BucketId, DatacenterId, NeedleKey, ObjectKey, Sequence, Stamp, Timestamp, UploadId, VolumeId};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::events::progress::{EventHold, all_backup_progress};
use crate::ids::VersionId;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::objects::chunks::ChunkRef;
use crate::objects::derived::directly_after;
use crate::objects::row::ObjectVersion;
use crate::partition::{stable, stable_row, state, trimmed};
use crate::reclaim::second_copies::SecondCopies;
use crate::record::{collect, decode, read, row, scan};
use crate::renames::moves::{MovedRow, chunks_elsewhere, has_moves, prepared};
use crate::uploads::Part;

/// The maximum number of log entries that one command removes.
pub const ENTRIES_TRIMMED_MAX: usize = 4096;

/// If the partition no longer remembers the outcome of a request, a retry applies the request again. The two attempts
/// then write two versions of one key that share their chunks. Two such versions are assumed to be at most this many
/// milliseconds apart.
const RETRIES_MS_MAX: u64 = 60_000;

/// Identifies the version or part that a row of the reclaim queue holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Superseded {
    /// A version with this stamp.
    Version(Stamp),
    Part {
        upload: UploadId,
        number: u16,
    },
}

/// Identifies a row of the reclaim queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReclaimName {
    /// The stamp of the row's successor.
    pub superseding: Stamp,
    pub bucket: BucketId,
    pub key: ObjectKey,
    pub superseded: Superseded,
}

impl ReclaimName {
    pub(crate) fn row_key(&self) -> Vec<u8> {
        let Self { superseding, bucket, key, superseded } = self;
        match superseded {
            Superseded::Version(stamp) => keys::reclaim_version(*superseding, *bucket, key, *stamp),
            Superseded::Part { upload, number } => keys::reclaim_part(*superseding, *bucket, key, *upload, *number),
        }
    }
}

/// A row of the reclaim queue, with the fields of its key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reclaimable {
    /// The stamp of the row's successor. The row is kept until this stamp is covered by the stable-data time, the time
    /// up to which the bytes of all writes have been replicated (reclaim-after-all-members).
    pub superseding: Stamp,
    pub bucket: BucketId,
    pub key: ObjectKey,
    pub row: ReclaimRow,
}

impl Reclaimable {
    pub fn name(&self) -> ReclaimName {
        let superseded = match &self.row {
            ReclaimRow::Version(version) => Superseded::Version(version.stamp),
            ReclaimRow::Part { upload, number, .. } => Superseded::Part { upload: *upload, number: *number },
        };
        let (superseding, bucket, key) = (self.superseding, self.bucket, self.key.clone());
        ReclaimName { superseding, bucket, key, superseded }
    }

    /// The row's references to chunks.
    pub fn chunks(&self) -> &[ChunkRef] {
        match &self.row {
            ReclaimRow::Version(version) => version.body().map_or(&[], |body| &body.chunks),
            ReclaimRow::Part { part, .. } => &part.chunks,
        }
    }

    /// Bytes of the object or part.
    pub fn size(&self) -> u64 {
        match &self.row {
            ReclaimRow::Version(version) => version.body().map_or(0, |body| body.size),
            ReclaimRow::Part { part, .. } => part.size,
        }
    }
}

/// Up to `limit` reclaimable rows, ordered by the stamps of their successors. A row is reclaimable once the committed
/// stable-data time has passed that stamp, because every member then has the successor's bytes
/// (reclaim-after-all-members).
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
#[cfg(test)]
pub(crate) fn reclaimable(kv: &dyn KvRead, limit: usize) -> Result<Vec<Reclaimable>, IndexError> {
    superseded_after(kv, None, stable(kv)?.data, limit)
}

/// Like `reclaimable`, but starts after a row, and returns only rows whose successors are stamped at or below
/// `through`. Omits versions whose rename may still be undone: those that are being renamed (their chunks are being
/// moved to the new key), and those that were renamed after `through`. See `moves`, `old_names` and `derived`. Also
/// omits versions that are queued again under a later stamp (`second_copies`).
///
/// # Errors
/// As `reclaimable`.
pub fn reclaimable_after(
    kv: &dyn KvRead,
    after: Option<&ReclaimName>,
    through: Timestamp,
    limit: usize,
) -> Result<Vec<Reclaimable>, IndexError> {
    let has_moves = has_moves(kv)?;
    let due = through.min(stable(kv)?.data);
    let mut copies = SecondCopies::new(kv, due);
    superseded(kv, after, due, limit, |row| {
        if has_moves && let ReclaimRow::Version(version) = &row.row {
            if prepared(kv, row.bucket, &row.key, version.stamp)?.is_some() {
                return Ok(true);
            }
            let mut renamed: Option<Timestamp> = None;
            for marked in [version.stamp, directly_after(version)] {
                let mark: Option<MovedRow> = read(kv, &keys::moved(row.bucket, &row.key, marked))?;
                renamed = renamed.max(mark.map(|mark| mark.moved.timestamp));
            }
            if let Some(renamed) = renamed {
                return Ok(renamed > through);
            }
        }
        copies.hold(row)
    })
}

/// Returns up to `limit` superseded rows, including rows that are not reclaimable yet. The rows are ordered by the
/// stamps of their successors. The scan starts after the row `after` and includes stamps up to `through`.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn superseded_after(
    kv: &dyn KvRead,
    after: Option<&ReclaimName>,
    through: Timestamp,
    limit: usize,
) -> Result<Vec<Reclaimable>, IndexError> {
    superseded(kv, after, through, limit, |_| Ok(false))
}

fn superseded(
    kv: &dyn KvRead,
    after: Option<&ReclaimName>,
    through: Timestamp,
    limit: usize,
    mut is_skipped: impl FnMut(&Reclaimable) -> Result<bool, IndexError>,
) -> Result<Vec<Reclaimable>, IndexError> {
    let start = after.map_or_else(|| keys::RECLAIM.to_vec(), |after| [after.row_key(), vec![0]].concat());
    collect(kv, &start, &keys::reclaim_behind(through), limit, |row, value| {
        let (superseding, bucket, key) = keys::parse_reclaim(row).ok_or_else(|| IndexError::key(row))?;
        let found = Reclaimable { superseding, bucket, key, row: decode(row, value)? };
        Ok(if is_skipped(&found)? { None } else { Some(found) })
    })
}

/// Finds the needles of reclaimable rows that are still in use, in one view of a partition.
pub struct LiveChunks<'v> {
    kv: &'v dyn KvRead,
    /// Whether the partition has any renames. If it has none, two scans per row are skipped.
    has_moves: bool,
}

impl<'v> LiveChunks<'v> {
    /// # Errors
    /// `IndexError` when the store fails.
    pub fn new(kv: &'v dyn KvRead) -> Result<Self, IndexError> {
        Ok(Self { kv, has_moves: has_moves(kv)? })
    }

    /// Returns the needles that must be kept when `found` is reclaimed, because another row still refers to them. There
    /// are two cases: the object was renamed, or a request was applied twice because the outcome of its first attempt
    /// was forgotten (retry-under-request-id). In the second case, the row's successor has the same chunks.
    ///
    /// # Errors
    /// `IndexError` when the store fails or a row is damaged.
    pub fn of(&self, found: &Reclaimable) -> Result<BTreeSet<(VolumeId, NeedleKey)>, IndexError> {
        let mut chunks = chunks_under_key(self.kv, found)?;
        if self.has_moves
            && let ReclaimRow::Version(ObjectVersion { version: VersionId::Null, stamp, .. }) = &found.row
        {
            // A request that was applied twice has written two versions with the same chunks. If one of them was
            // renamed, the new key uses these chunks, so they must not be deleted with the other version. This holds
            // whether the second attempt came before or after the rename (one-owner-after-a-move).
            chunks.extend(chunks_elsewhere(self.kv, found.bucket, &found.key, *stamp, RETRIES_MS_MAX)?);
        }
        Ok(chunks.iter().flat_map(ChunkRef::fids).map(|fid| (fid.volume, fid.key)).collect())
    }
}

/// The chunks of those live rows that may have been written by the same request as `found`.
fn chunks_under_key(kv: &dyn KvRead, found: &Reclaimable) -> Result<Vec<ChunkRef>, IndexError> {
    let mut chunks = Vec::new();
    match &found.row {
        ReclaimRow::Version(ObjectVersion { version: VersionId::Null, .. }) => {
            let row: Option<ObjectVersion> = read(kv, &keys::object_null(found.bucket, &found.key))?;
            chunks.extend(row.as_ref().and_then(ObjectVersion::body).map_or(&[][..], |body| &body.chunks));
        }
        ReclaimRow::Version(ObjectVersion { version: VersionId::Stamp(stamp), .. }) => {
            let at = |unix_ms| Stamp::new(Timestamp::from_unix_ms(unix_ms), stamp.datacenter);
            let written_ms = stamp.timestamp.unix_ms();
            let newest = keys::object_version(found.bucket, &found.key, at(written_ms + RETRIES_MS_MAX));
            let oldest = keys::object_version(found.bucket, &found.key, at(written_ms.saturating_sub(RETRIES_MS_MAX)));
            scan(kv, &newest, &oldest, |row, value| {
                let version: ObjectVersion = decode(row, value)?;
                chunks.extend(version.body().map_or(&[][..], |body| &body.chunks));
                Ok(Step::Next)
            })?;
        }
        ReclaimRow::Part { upload, number, .. } => {
            let row: Option<Part> = read(kv, &keys::part(found.bucket, &found.key, *upload, *number))?;
            chunks.extend(row.iter().flat_map(|part| &part.chunks));
            // A second attempt of this part may have become part of the completed object. A large object has many
            // chunks, so collect only those in the same volumes as this part.
            let is_near = |chunk: &&ChunkRef| found.chunks().iter().any(|own| own.fid.volume == chunk.fid.volume);
            let mut add = |object: ObjectVersion| {
                chunks.extend(object.body().into_iter().flat_map(|body| &body.chunks).filter(is_near));
            };
            read(kv, &keys::object_null(found.bucket, &found.key))?.into_iter().for_each(&mut add);
            let (newest, _) = keys::object_versions(found.bucket, &found.key);
            scan(kv, &newest, &keys::object_version(found.bucket, &found.key, found.superseding), |row, value| {
                add(decode(row, value)?);
                Ok(Step::Next)
            })?;
        }
    }
    Ok(chunks)
}

/// How far each log can be trimmed. Only released entries, which every member has applied, can be trimmed, and the last
/// `kept` of them are retained. Lists only logs with at least `ENTRIES_TRIMMED_MAX / 2` entries to trim.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn trimmable(
    kv: &dyn KvRead,
    own: DatacenterId,
    kept: u64,
) -> Result<Vec<(DatacenterId, OriginCursor)>, IndexError> {
    let mut found = released(kv, own)?;
    let last = Sequence(state(kv)?.next.0 - 1);
    let hold = EventHold::read(kv, last)?;
    let backups = all_backup_progress(kv)?;
    for (origin, through) in &mut found {
        through.sequence = Sequence(through.sequence.0.saturating_sub(kept));
        // A gap would cost a backup a comparison.
        if let Some(read) = backups.values().map(|backup| backup.cursors.get(*origin).sequence).min() {
            let limit = through.sequence.0.saturating_sub(meridian_types::limits::EVENT_LOG_ENTRIES_MAX);
            through.sequence = read.clamp(Sequence(limit), through.sequence);
        }
        if let Some(hold) = hold.filter(|_| *origin == own) {
            through.sequence = through.sequence.min(hold.removable());
        }
    }
    let mut due = Vec::new();
    for (origin, through) in found {
        if is_trim_due(trimmed(kv, origin)?, through) {
            due.push((origin, through));
        }
    }
    Ok(due)
}

/// The position up to which each log is released. An entry is released when every member has applied it.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn released(kv: &dyn KvRead, own: DatacenterId) -> Result<Vec<(DatacenterId, OriginCursor)>, IndexError> {
    let (stable, state) = (stable_row(kv)?, state(kv)?);
    let origins = state.cursors.iter().map(|(origin, _)| origin).chain([own]);
    let released = origins.map(|origin| (origin, stable.released.get(origin)));
    Ok(released.filter(|(_, through)| *through > OriginCursor::ZERO).collect())
}

/// How many entries were ever trimmed from the logs of a partition.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn trimmed_count(kv: &dyn KvRead, own: DatacenterId) -> Result<u64, IndexError> {
    let state = state(kv)?;
    let origins = state.cursors.iter().map(|(origin, _)| origin).chain([own]);
    origins.map(|origin| Ok(trimmed(kv, origin)?.map_or(0, |cursor| cursor.position.sequence.0))).sum()
}

/// Whether enough entries lie between the last trimmed one and `through` to justify a `Command::TrimLog`.
fn is_trim_due(trimmed: Option<Cursor>, through: OriginCursor) -> bool {
    let last = trimmed.map_or(0, |cursor| cursor.position.sequence.0);
    through.sequence.0.saturating_sub(last) >= ENTRIES_TRIMMED_MAX as u64 / 2
}

/// The key ranges in which most rows are short-lived, as `[start, end)`: logs, the reclaim queue and the
/// queue of garbage collections.
pub fn removed_ranges() -> [(Vec<u8>, Vec<u8>); 3] {
    [keys::LOGS, keys::RECLAIM, keys::COLLECTIONS].map(|letter| (letter.to_vec(), keys::successor(letter.to_vec())))
}

/// A superseded row in the reclaim queue, where it waits until its bytes may be deleted. The whole row is kept until
/// every datacenter has all writes and their bytes up to the stamp of the mutation that superseded the row
/// (reclaim-after-all-members).
#[expect(clippy::large_enum_variant, reason = "most rows of the queue are versions")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReclaimRow {
    Version(ObjectVersion),
    /// A part that was replaced, left out of the completed object, or aborted.
    Part {
        upload: UploadId,
        number: u16,
        part: Part,
    },
}

row!(ReclaimRow, ReclaimRow);
