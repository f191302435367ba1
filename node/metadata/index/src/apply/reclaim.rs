//! The reclaim queue lists overwritten and deleted data whose bytes wait to be deleted. This module removes a row from
//! that queue once its bytes have been deleted. It removes a log entry once every datacenter has applied the entry (the
//! entry is then called released). It also maintains the horizon, a timestamp that is committed in the partition. New
//! rows must not refer to needles (stored blobs) that are older than the horizon. So an older needle can be deleted if
//! no existing row refers to it.
//!
//! Invariants: nothing is removed that is newer than the committed stable times, up to which every datacenter has all
//! changes (reclaim-after-all-members, trim-the-released); a log keeps its last entry; one command removes a bounded
//! number of entries; the horizon only rises.

use meridian_replicator::{Cursor, LogEntry, OriginCursor};
use meridian_types::{DatacenterId, EntryHash, LogPosition, Planted, Sequence, Timestamp};

use crate::apply::Apply;
use crate::apply::machine::MachineError;
use crate::apply::moves::is_prepared;
use crate::error::IndexError;
use crate::events::progress::EventHold;
use crate::keys;
use crate::kv::Step;
use crate::objects::chunks::ChunkRef;
use crate::partition::{self, LOG_HASH_LENGTH};
use crate::reclaim::{ENTRIES_TRIMMED_MAX, ReclaimName, Superseded};
use crate::record::{Row, scan};
use crate::renames::moves;

pub(super) fn reclaimed(apply: &mut Apply<'_, '_>, rows: &[ReclaimName]) -> Result<(), MachineError> {
    let through = partition::stable(apply.view)?.data;
    let has_prepared_moves = !moves::prepared_moves(apply.view, 1)?.is_empty();
    for row in rows.iter().filter(|row| row.superseding.timestamp <= through) {
        if has_prepared_moves
            && let Superseded::Version(version) = row.superseded
            && is_prepared(apply, row.bucket, &row.key, version)?
        {
            // Keep the row. A rename has borrowed the chunks of this version, so they may be used again.
            continue;
        }
        apply.view.delete(row.row_key());
    }
    Ok(())
}

pub(super) fn raise_horizon(apply: &mut Apply<'_, '_>, to: Timestamp) -> Result<(), MachineError> {
    let before = partition::horizon(apply.view)?;
    if to > before {
        apply.view.put(keys::HORIZON.to_vec(), to.raw().to_be_bytes().to_vec());
    }
    Ok(())
}

/// Whether any of these new chunks has a stamp at or below the horizon. The needles of such a chunk may have been
/// deleted (horizon-before-sweep). A `ChunkRef` may name several consecutive needles (a run), but has only one
/// stamp. Checking that stamp is enough: horizons lie at multiples of `HORIZON_STEP`, and all stamps of a run lie
/// between the same two multiples. So either all needles of a run are at or below the horizon, or none is.
pub(super) fn is_behind_horizon(apply: &Apply<'_, '_>, chunks: &[ChunkRef]) -> bool {
    let has_horizon = apply.horizon > Timestamp::ZERO && !Planted::HorizonIgnored.is_enabled();
    has_horizon && chunks.iter().any(|chunk| chunk.stamp <= apply.horizon)
}

/// Removes the released entries of a log up to `through`, but never the newest entry of the log. Returns true if
/// more entries remain to be removed.
pub(super) fn trim_log(
    apply: &mut Apply<'_, '_>,
    origin: DatacenterId,
    through: OriginCursor,
) -> Result<bool, MachineError> {
    let released = partition::stable_row(apply.view)?.released.get(origin);
    let last = if origin == apply.datacenter() {
        OriginCursor { incarnation: apply.state.head_incarnation, sequence: Sequence(apply.state.next.0 - 1) }
    } else {
        apply.state.cursors.get(origin)
    };
    let through = through.min(released);
    // events-wait-for-accept: keep the local entries whose events the webhooks have not accepted yet.
    let hold = match origin == apply.datacenter() && !Planted::EventLogTrimmed.is_enabled() {
        true => EventHold::read(apply.view, last.sequence)?,
        false => None,
    };
    let (start, end) = partition::kept_log(apply.view, origin)?;
    let (mut removed, mut more, mut trimmed) = (Vec::new(), false, None);
    scan(apply.view, &start, &end, |row, value| {
        let (incarnation, sequence) = keys::parse_log(row).ok_or_else(|| IndexError::key(row))?;
        let at = OriginCursor { incarnation, sequence };
        if at > through || at >= last || hold.is_some_and(|hold| hold.keeps(at)) {
            return Ok(Step::Stop);
        }
        if removed.len() == ENTRIES_TRIMMED_MAX {
            more = true;
            return Ok(Step::Stop);
        }
        let (hash, entry) = value.split_first_chunk::<LOG_HASH_LENGTH>().ok_or_else(|| IndexError::key(row))?;
        removed.push(row.to_vec());
        // Only the stamp of the last entry is needed.
        trimmed = Some((LogPosition { origin, incarnation, sequence, hash: EntryHash(*hash) }, entry.to_vec()));
        Ok(Step::Next)
    })?;
    if let (Some((position, entry)), Some(row)) = (trimmed, removed.last()) {
        let entry = LogEntry::decode(&entry).map_err(|error| IndexError::row(row, error))?;
        let cursor = Cursor { position, applied_through: entry.stamp.timestamp };
        apply.view.put(keys::log_trimmed(origin), cursor.to_record());
    }
    removed.into_iter().for_each(|row| apply.view.delete(row));
    Ok(more)
}
