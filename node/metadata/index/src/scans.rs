//! Reads of all rows that have chunks, also those of history.

pub(crate) mod needle_owners;
pub(crate) mod object_chunks;
pub(crate) mod sealed_keys;

use crate::error::IndexError;
use crate::kv::{KvRead, Step};
use crate::objects::chunks::ChunkRef;
use crate::objects::row::ObjectVersion;
use crate::reclaim::ReclaimRow;
use crate::record::{decode, scan};
use crate::renames::moves::{MovedRow, PreparedRow};
use crate::uploads::Part;
use crate::{history, keys};

/// Visits the chunk references of all rows of a partition: objects and their versions, parts, the reclaim queue, and
/// the rows that record renames in progress (`PreparedRow`) and completed renames (`MovedRow`). Includes history. Reads
/// most of the partition's state.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn visit_chunks(kv: &dyn KvRead, visit: &mut dyn FnMut(&ChunkRef)) -> Result<(), IndexError> {
    history::visit_chunks(kv, visit)?;
    let range = |letter: &[u8]| (letter.to_vec(), keys::successor(letter.to_vec()));
    let (start, end) = range(keys::OBJECTS);
    scan(kv, &start, &end, |row, value| {
        let version: ObjectVersion = decode(row, value)?;
        version.body().map_or(&[][..], |body| &body.chunks).iter().for_each(&mut *visit);
        Ok(Step::Next)
    })?;
    let (start, end) = range(keys::PARTS);
    scan(kv, &start, &end, |row, value| {
        decode::<Part>(row, value)?.chunks.iter().for_each(&mut *visit);
        Ok(Step::Next)
    })?;
    let (start, end) = range(keys::PREPARED_MOVES);
    scan(kv, &start, &end, |row, value| {
        decode::<PreparedRow>(row, value)?.chunks.iter().for_each(&mut *visit);
        Ok(Step::Next)
    })?;
    let (start, end) = range(keys::MOVED);
    scan(kv, &start, &end, |row, value| {
        decode::<MovedRow>(row, value)?.chunks.iter().for_each(&mut *visit);
        Ok(Step::Next)
    })?;
    let (start, end) = range(keys::RECLAIM);
    scan(kv, &start, &end, |row, value| {
        match decode(row, value)? {
            ReclaimRow::Version(version) => {
                version.body().map_or(&[][..], |body| &body.chunks).iter().for_each(&mut *visit);
            }
            ReclaimRow::Part { part, .. } => part.chunks.iter().for_each(&mut *visit),
        }
        Ok(Step::Next)
    })
}
