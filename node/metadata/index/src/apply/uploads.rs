//! Applies the steps of multipart uploads. The rows of an upload exist only in this datacenter. A
//! CompleteMultipartUpload request (Complete) turns them into an object, which is replicated
//! (upload-has-one-datacenter).
//!
//! Invariants:
//! - UploadPart, Complete and Abort all check the upload's row, and are applied one at a time.
//! - The chunks of a part belong to exactly one row: the part, the completed object, or a row of the reclaim queue,
//!   where chunks wait until they may be deleted (reclaim-after-all-members).

use std::collections::{BTreeMap, BTreeSet};

use md5::{Digest, Md5};
use meridian_types::limits::{CHUNKS_IN_ROW_MAX, PART_NUMBER_MAX, PART_SIZE_MIN};
use meridian_types::{BucketId, ObjectKey, Planted, Stamp, UploadId};

use crate::apply::machine::MachineError;
use crate::apply::objects::{self, New};
use crate::apply::{Apply, local, reclaim, write_freezes};
use crate::command::{Outcome, Refusal};
use crate::keys;
use crate::objects::attributes::Attributes;
use crate::objects::operations::Condition;
use crate::objects::row::{Checksum, ObjectBody, PartSize, VersionKind, VersionMode};
use crate::record::{Row, collect, decode, read};
use crate::uploads::operations::{PartChoice, UploadOutcome};
use crate::uploads::{self, Part, UploadRow};

const MD5_LENGTH: usize = 16;

/// The arguments of a Complete request.
pub(super) struct Choice {
    pub(super) parts: Vec<PartChoice>,
    pub(super) mode: VersionMode,
    pub(super) condition: Condition,
    pub(super) checksums: Vec<Checksum>,
}

pub(super) fn create_upload(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    row: UploadRow,
) -> Result<Outcome, MachineError> {
    if row.upload.datacenter() != apply.datacenter() {
        return Ok(Outcome::Refused(Refusal::Misdirected));
    }
    if let Some(refusal) = write_freezes::refusal(apply, bucket)? {
        return Ok(refusal);
    }
    if uploads::upload(apply.view, bucket, &row.key, row.upload)?.is_none() {
        apply.view.put(keys::upload(bucket, &row.key, row.upload), row.to_record());
        apply.count_uploads(bucket, 1)?;
        apply.stamped(stamp);
    }
    Ok(Outcome::Upload(UploadOutcome::Created))
}

pub(super) fn put_part(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: &ObjectKey,
    upload: UploadId,
    number: u16,
    part: Part,
) -> Result<Outcome, MachineError> {
    if let Some(refusal) = write_freezes::refusal(apply, bucket)? {
        return Ok(refusal);
    }
    if uploads::upload(apply.view, bucket, key, upload)?.is_none() {
        return Ok(Outcome::Upload(UploadOutcome::NoSuchUpload));
    }
    if !(1..=PART_NUMBER_MAX).contains(&number) {
        return Ok(Outcome::Upload(UploadOutcome::InvalidPart(number)));
    }
    if part.chunks.len() > CHUNKS_IN_ROW_MAX {
        return Ok(Outcome::Refused(Refusal::TooLarge));
    }
    if reclaim::is_behind_horizon(apply, &part.chunks) {
        return Ok(Outcome::Refused(Refusal::TookTooLong));
    }
    let row = keys::part(bucket, key, upload, number);
    let replaced: Option<Part> = read(apply.view, &row)?;
    apply.part_replaced(bucket, replaced.as_ref().map(|part| part.size), Some(part.size))?;
    // Put the replaced part into the reclaim queue only if its chunks differ from those of the new part. If a
    // request is applied twice, both parts have the same chunks, which are still in use
    // (retry-under-request-id).
    if let Some(replaced) = replaced.filter(|replaced| replaced.chunks != part.chunks) {
        apply.queue_part(stamp, bucket, key, upload, number, replaced);
    }
    apply.view.put(row, part.to_record());
    apply.stamped(stamp);
    Ok(Outcome::Upload(UploadOutcome::PartStored))
}

pub(super) fn complete_upload(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    upload: UploadId,
    choice: Choice,
) -> Result<Outcome, MachineError> {
    let Choice { parts: choices, mode, condition, checksums } = choice;
    if let Some(response) = local::remembered(apply, &keys::completion(upload))? {
        // A takeover may have reverted a completion that was never acknowledged.
        if let Outcome::Upload(UploadOutcome::Completed { stamp, .. }) = &response
            && apply.is_decided
            && super::takeovers::has_deposed(apply, bucket, stamp.datacenter)?
            && crate::kv::KvRead::get(apply.view, &keys::conflict(*stamp, bucket, key.as_str()))?.is_some()
        {
            return Ok(Outcome::Upload(UploadOutcome::NoSuchUpload));
        }
        return Ok(response);
    }
    if let Some(refusal) = write_freezes::refusal(apply, bucket)? {
        return Ok(refusal);
    }
    let Some(row) = uploads::upload(apply.view, bucket, &key, upload)? else {
        return Ok(Outcome::Upload(UploadOutcome::NoSuchUpload));
    };
    let mut stored: BTreeMap<u16, Part> =
        uploads::parts(apply.view, bucket, &key, upload, 0, usize::MAX)?.into_iter().collect();
    let chosen = match choose(&mut stored, &choices) {
        Ok(chosen) => chosen,
        Err(outcome) => return Ok(outcome),
    };
    let before = objects::before(apply, bucket, &key)?;
    if !before.meets(&condition) {
        return Ok(Outcome::Refused(Refusal::PreconditionFailed));
    }
    let used: Vec<(u16, u64)> = chosen.iter().map(|(number, part)| (*number, part.size)).collect();
    let also_queued = if Planted::CompletedPartsReclaimed.is_enabled() { chosen.clone() } else { Vec::new() };
    let body = match assemble(chosen, row.attributes, checksums) {
        Ok(body) => body,
        Err(outcome) => return Ok(outcome),
    };
    let (etag, size, version) = (body.etag.clone(), body.size, mode.version_id(stamp));
    let response =
        Outcome::Upload(UploadOutcome::Completed { stamp, etag, size, version, checksums: body.checksums.clone() });
    if let Some(refusal) =
        objects::store(apply, stamp, bucket, key.clone(), New::of(mode, VersionKind::Object(body)), before)?
    {
        return Ok(refusal);
    }
    for (number, size) in used {
        let row = keys::part(bucket, &key, upload, number);
        apply.part_replaced(bucket, Some(size), None)?;
        apply.view.delete(row);
    }
    drop_upload(apply, stamp, bucket, &key, upload, stored.into_iter().chain(also_queued))?;
    local::remember_completion(apply, upload, &response)?;
    Ok(response)
}

/// Aborts an upload. An abort adds nothing to the bucket, so it is allowed even while writes to the bucket are
/// blocked (a write freeze).
pub(super) fn abort_upload(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: &ObjectKey,
    upload: UploadId,
) -> Result<Outcome, MachineError> {
    if uploads::upload(apply.view, bucket, key, upload)?.is_none() {
        return Ok(Outcome::Upload(UploadOutcome::NoSuchUpload));
    }
    let parts = uploads::parts(apply.view, bucket, key, upload, 0, usize::MAX)?;
    drop_upload(apply, stamp, bucket, key, upload, parts)?;
    apply.stamped(stamp);
    Ok(Outcome::Upload(UploadOutcome::Aborted))
}

/// Ends the uploads whose parts make up `body`. This is called when this datacenter has lost the log entry of a
/// successful Complete, and restores that entry from another datacenter. The rows of the upload still exist here,
/// but the parts now belong to the object.
pub(super) fn end_completed_uploads(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: &ObjectKey,
    body: &ObjectBody,
) -> Result<(), MachineError> {
    let chunks: BTreeSet<_> = body.chunks.iter().map(|chunk| (chunk.fid.volume, chunk.fid.key)).collect();
    let (start, end) = (keys::uploads_from(bucket, key.as_str()), keys::uploads_after(bucket, key));
    let uploads: Vec<UploadRow> =
        collect(apply.view, &start, &end, usize::MAX, |row, value| decode(row, value).map(Some))?;
    for UploadRow { upload, .. } in uploads {
        let parts = uploads::parts(apply.view, bucket, key, upload, 0, usize::MAX)?;
        let is_used = |part: &Part| part.chunks.iter().any(|c| chunks.contains(&(c.fid.volume, c.fid.key)));
        let (used, left): (Vec<_>, Vec<_>) = parts.into_iter().partition(|(_, part)| is_used(part));
        if used.is_empty() {
            continue;
        }
        release_parts(apply, bucket, key, upload, &used)?;
        drop_upload(apply, stamp, bucket, key, upload, left)?;
    }
    Ok(())
}

/// Removes the rows of parts whose chunks now belong to an object.
pub(super) fn release_parts(
    apply: &mut Apply<'_, '_>,
    bucket: BucketId,
    key: &ObjectKey,
    upload: UploadId,
    parts: &[(u16, Part)],
) -> Result<(), MachineError> {
    for (number, part) in parts {
        apply.part_replaced(bucket, Some(part.size), None)?;
        apply.view.delete(keys::part(bucket, key, upload, *number));
    }
    Ok(())
}

/// Removes an upload's row, and moves its remaining parts into the reclaim queue.
pub(super) fn drop_upload(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: &ObjectKey,
    upload: UploadId,
    parts: impl IntoIterator<Item = (u16, Part)>,
) -> Result<(), MachineError> {
    apply.view.delete(keys::upload(bucket, key, upload));
    apply.count_uploads(bucket, -1)?;
    for (number, part) in parts {
        let row = keys::part(bucket, key, upload, number);
        apply.part_replaced(bucket, Some(part.size), None)?;
        apply.view.delete(row);
        apply.queue_part(stamp, bucket, key, upload, number, part);
    }
    Ok(())
}

/// Takes the chosen parts out of `stored`, in their order, or returns why the choice is invalid (S3,
/// CompleteMultipartUpload).
fn choose(stored: &mut BTreeMap<u16, Part>, choices: &[PartChoice]) -> Result<Vec<(u16, Part)>, Outcome> {
    if choices.is_empty() {
        return Err(Outcome::Upload(UploadOutcome::InvalidPart(0)));
    }
    if !choices.is_sorted_by(|before, after| before.number < after.number) {
        return Err(Outcome::Upload(UploadOutcome::InvalidPartOrder));
    }
    let named = |choice: &PartChoice| {
        stored.get(&choice.number).filter(|part| part.etag.eq_ignore_ascii_case(&choice.etag)).map(|part| part.size)
    };
    for choice in choices {
        named(choice).ok_or(Outcome::Upload(UploadOutcome::InvalidPart(choice.number)))?;
    }
    for choice in &choices[..choices.len() - 1] {
        if named(choice).is_some_and(|size| size < PART_SIZE_MIN) {
            return Err(Outcome::Upload(UploadOutcome::PartTooSmall(choice.number)));
        }
    }
    Ok(choices.iter().filter_map(|choice| stored.remove_entry(&choice.number)).collect())
}

/// Builds an object from its parts, with their chunks in order. The ETag is the MD5 of the parts' MD5s, followed by a
/// hyphen and the number of parts.
fn assemble(parts: Vec<(u16, Part)>, attributes: Attributes, checksums: Vec<Checksum>) -> Result<ObjectBody, Outcome> {
    let mut hasher = Md5::new();
    let algorithm = checksums.first().map(|checksum| checksum.algorithm);
    let mut body = ObjectBody { attributes, checksums, ..ObjectBody::default() };
    let count = parts.len();
    for (number, part) in parts {
        let mut md5 = [0; MD5_LENGTH];
        hex::decode_to_slice(&part.etag, &mut md5).map_err(|_| Outcome::Upload(UploadOutcome::InvalidPart(number)))?;
        hasher.update(md5);
        body.size += part.size;
        let checksum = part.checksums.into_iter().find(|checksum| Some(checksum.algorithm) == algorithm);
        body.parts.push(PartSize { number, size: part.size, checksum: checksum.map(|checksum| checksum.value) });
        body.chunks.extend(part.chunks);
    }
    body.etag = format!("{}-{count}", hex::encode(hasher.finalize()));
    Ok(body)
}
