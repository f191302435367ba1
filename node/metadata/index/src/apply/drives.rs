//! Confirms, caches and evicts the objects of cloud drives (docs/design/drives.md).
//!
//! Invariants:
//! - Only a version that the remote has confirmed loses its bytes (cursor-follows-upload).
//! - A new row is stamped at or below the stable-meta time. Every write that is still in transit has a later stamp, and
//!   wins against it (cache-yields).
//! - What the remote has said before a delete is not recorded after it, even if the tombstone is gone (cache-yields).

use meridian_types::limits::CHUNKS_IN_ROW_MAX;
use meridian_types::{BucketId, ObjectKey, Planted, Stamp, Timestamp};

use crate::apply::machine::MachineError;
use crate::apply::{Apply, derived, reclaim, write_freezes};
use crate::command::{Outcome, Refusal};
use crate::drives::row::DriveStep;
use crate::ids::IMPORTED_POSITIONS_END;
use crate::log::mutations::Mutation;
use crate::objects::attributes::{RemoteCopy, Stamped};
use crate::objects::derived::{derived_at, directly_after};
use crate::objects::row::{ObjectBody, ObjectVersion, Original, VersionKind, VersionMode};
use crate::objects::versions;
use crate::partition;

/// A row is forgotten only when its stamp is this old. So a released tombstone is this far below the settled time.
const FORGET_AGE_MS: u64 = 5_000;
/// The first row of a key is stamped this far below the settled time. That leaves room for its successors, and is
/// above every tombstone that was released here and still exists in another datacenter.
const ROOM_MS: u64 = 1_000;

/// The outcome is `DriveChanged`, or `PreconditionFailed` if the key's row does not have the stamp `read`, or if
/// the step is not allowed yet.
pub(super) fn drive_step(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    key: ObjectKey,
    read: Option<Stamp>,
    step: DriveStep,
) -> Result<Outcome, MachineError> {
    // A home restricts only the writes of clients. A deleted bucket stays frozen.
    if write_freezes::refusal(apply, bucket)? == Some(Outcome::Refused(Refusal::Frozen)) && step != DriveStep::Purge {
        return Ok(Outcome::Refused(Refusal::Frozen));
    }
    let existing = versions::null_version(apply.view, bucket, &key)?;
    if existing.as_ref().map(|row| row.stamp) != read {
        return Ok(Outcome::Refused(Refusal::PreconditionFailed));
    }
    if let DriveStep::Confirm(_) | DriveStep::Resend = step {
        let Some(row) = existing.clone().and_then(|row| confirmed(row, stamp, step)) else {
            return Ok(Outcome::Refused(Refusal::PreconditionFailed));
        };
        let mutation = Mutation::Annotated { bucket, key: key.clone(), row: Box::new(row.clone()) };
        apply.append_log(stamp, mutation.encode());
        return apply.place(bucket, &key, row, existing).map(|()| Outcome::DriveChanged);
    }
    let times = partition::stable(apply.view)?;
    // No client has written this early, so the time serves until the first stable time is known.
    let settled = times.settled.max(IMPORTED_POSITIONS_END);
    let first = || derived_at(Timestamp::from_unix_ms(settled.unix_ms() - ROOM_MS));
    let mut position = existing.as_ref().map_or_else(first, directly_after);
    let is_in_time = match &step {
        DriveStep::Discover { stable, .. } => read.is_some() || times.settled <= stable.plus_ms(FORGET_AGE_MS),
        DriveStep::Forget => position.timestamp.plus_ms(FORGET_AGE_MS) <= stamp.timestamp,
        DriveStep::Fill { chunks, .. } => !reclaim::is_behind_horizon(apply, chunks),
        _ => true,
    };
    let is_stable = position.timestamp <= times.meta.max(settled) || step == DriveStep::Purge;
    if !is_in_time || !is_stable || position >= stamp {
        return Ok(Outcome::Refused(Refusal::PreconditionFailed));
    }
    if Planted::CacheChangeIsNewWrite.is_enabled() {
        position = derived_at(Timestamp::from_raw(stamp.timestamp.raw() - 1));
    }
    // With a mark, the key falls back to the row without bytes if the new ones are lost with a datacenter.
    let mark = matches!(step, DriveStep::Fill { .. }).then(Vec::new);
    let Some((kind, modified_ms)) = successor(existing, stamp, step) else {
        return Ok(Outcome::Refused(Refusal::PreconditionFailed));
    };
    let original = Box::new(match modified_ms {
        Some(_) => Original { modified_ms, version_id: None, restored_at: None },
        None => Original::withdrawn(),
    });
    let row =
        ObjectVersion { kind, original: Some(original), ..derived::removal(apply, stamp, position, VersionMode::Null) };
    Ok(if derived::write_derived(apply, stamp, (bucket, key), row, mark)? {
        Outcome::DriveChanged
    } else {
        Outcome::Refused(Refusal::TooLarge)
    })
}

/// The row after `Confirm` or `Resend`. `None` if the step does not apply to it.
fn confirmed(mut row: ObjectVersion, stamp: Stamp, step: DriveStep) -> Option<ObjectVersion> {
    if row.remote_copy().is_some() || row.kind == VersionKind::Tombstone || row.stamp >= stamp {
        return None;
    }
    if let DriveStep::Confirm(copy) = step {
        // Drives refuse such objects. But an ordinary bucket of the same name may have been created concurrently.
        let is_plain = |it: &&ObjectBody| it.annotations.is_none() && it.attributes.encryption.is_none();
        row.kind = with_copy(row.body().filter(is_plain)?.clone(), stamp, copy);
    }
    Some(row)
}

/// The content and the modification time of the row that follows `row`. `None` if the step does not apply to it.
fn successor(row: Option<ObjectVersion>, stamp: Stamp, step: DriveStep) -> Option<(VersionKind, Option<u64>)> {
    let (copy, time) = (row.as_ref().and_then(|it| it.remote_copy().cloned()), row.as_ref().map(|it| it.modified_ms()));
    match (step, row.map_or(VersionKind::Tombstone, |row| row.kind), copy) {
        (DriveStep::Discover { body, modified_ms, .. }, kind, copy)
            if copy.is_some() || kind == VersionKind::Tombstone =>
        {
            let copy = RemoteCopy { etag: body.etag.clone(), ..RemoteCopy::default() };
            Some((with_copy(*body, stamp, copy), Some(modified_ms)))
        }
        (DriveStep::Fill { chunks, sums }, VersionKind::Object(body), Some(copy))
            if body.chunks.is_empty() && chunks.len() <= CHUNKS_IN_ROW_MAX =>
        {
            Some((with_copy(ObjectBody { chunks, ..body }, stamp, RemoteCopy { sums, ..copy }), time))
        }
        (DriveStep::Evict, VersionKind::Object(body), copy)
            if copy.is_some() || Planted::UnconfirmedWriteEvicted.is_enabled() =>
        {
            Some((VersionKind::Object(ObjectBody { chunks: Vec::new(), ..body }), time))
        }
        (DriveStep::Forget | DriveStep::Purge, _, Some(_)) | (DriveStep::Forget, VersionKind::DeleteMarker, _) => {
            Some((VersionKind::Tombstone, None))
        }
        _ => None,
    }
}

fn with_copy(mut body: ObjectBody, stamp: Stamp, value: RemoteCopy) -> VersionKind {
    body.annotations.get_or_insert_default().remote = Some(Stamped { stamp, value });
    VersionKind::Object(body)
}
