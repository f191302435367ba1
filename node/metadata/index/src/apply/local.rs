//! Applies the proposals of this datacenter. A proposal is applied at most once for each request id, and only if its
//! stamp (a timestamp and a datacenter id) is greater than all stamps that were applied before.
//!
//! Invariants:
//! - The outcome of an applied proposal is remembered in the same write set as its changes (retry-under-request-id).
//! - A proposal that is refused before it is applied changes nothing, and its outcome is not remembered. The outcome of
//!   such a proposal is `Restamp` (its stamp is too low), `Incomplete` (the partition is still being copied from
//!   another datacenter), `Misdirected` (it was sent to the wrong datacenter or raft group), `TookTooLong` (it is a
//!   retry, and its first attempt may have been forgotten) or `NoMandate` (another datacenter decides its condition).

use meridian_types::{Planted, RequestId, Timestamp, UploadId};
use serde::{Deserialize, Serialize};

use crate::apply::machine::{MachineError, REQUESTS_REMEMBERED_MAX, UPLOADS_REMEMBERED_MAX};
use crate::apply::{Apply, buckets, deciders, operations, vdisks};
use crate::command::{Outcome, Proposal, Refusal};
use crate::keys;
use crate::objects::operations::ObjectOutcome;
use crate::record::{Row, read, row};

/// How many of the oldest remembered outcomes a retry reads to find one with a stamp.
const OLDEST_OUTCOMES_READ_MAX: u64 = 1024;

/// A value that is stored to deduplicate retries of requests and of completed uploads. Discriminants are on disk: never
/// reuse one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Remembered {
    Outcome(Outcome),
    /// The request that occupies a slot of the ring buffer of recent requests. When the slot is reused, the outcome of
    /// this request is deleted.
    Request(RequestId),
    Upload(UploadId),
}

row!(Remembered, RememberedRequest);

pub(super) fn local(apply: &mut Apply<'_, '_>, proposals: Vec<Proposal>) -> Result<Vec<Outcome>, MachineError> {
    if apply.state.is_incomplete {
        return Ok(vec![Outcome::Refused(Refusal::Incomplete); proposals.len()]);
    }
    proposals.into_iter().map(|proposal| propose(apply, proposal)).collect()
}

fn propose(apply: &mut Apply<'_, '_>, proposal: Proposal) -> Result<Outcome, MachineError> {
    let is_for_catalog = proposal.is_for_catalog();
    let Proposal { request, stamp, operation, trace, requester, retry_above, pass, write_freeze, decided } = proposal;
    (apply.trace, apply.requester, apply.is_decided) = (trace, requester, decided.is_some());
    // retry-under-request-id: a retry must not be applied again if its first attempt was applied.
    if let Some(outcome) = remembered(apply, &keys::request(request))? {
        return Ok(outcome);
    }
    if stamp.datacenter != apply.datacenter() || is_for_catalog != apply.machine.partition.is_catalog() {
        return Ok(Outcome::Refused(Refusal::Misdirected));
    }
    // If the first attempt was applied and then forgotten, the retry would write a second row with the same chunks.
    if let Some(above) = retry_above
        && !remembers_all_above(apply, above)?
    {
        return Ok(Outcome::Refused(Refusal::TookTooLong));
    }
    // stamps-only-rise: a stamp can be too low for three reasons. Proposals may commit in a different order than
    // they were stamped, a new leader's clock may be slow, and a newer remote row may have been merged since the
    // proposal was stamped. Most operations on uploads write no entry to the replication log. Their stamps are
    // still checked, because these stamps determine the order of the reclaim queue, in which rows wait until their
    // bytes may be deleted.
    let is_late = stamp.timestamp <= apply.state.greatest;
    if is_late && !Planted::StampOrderNotChecked.is_enabled() {
        return Ok(Outcome::Refused(Refusal::Restamp { above: apply.state.greatest }));
    }
    if let Some(decided) = decided
        && let Some(refusal) = deciders::admit(apply, stamp, &decided)?
    {
        return Ok(Outcome::Refused(refusal));
    }
    let outcome = match write_freeze.map(|write_freeze| *write_freeze) {
        Some((bucket, _)) if !vdisks::can_freeze(bucket) => Outcome::Refused(Refusal::NotForVdisks),
        Some((bucket, attempt)) => buckets::under_write_freeze(apply, stamp, bucket, attempt, operation)?,
        None => match vdisks::vdisk_refusal(apply, &operation, pass)? {
            Some(refusal) => refusal,
            None => operations::operation(apply, stamp, operation)?,
        },
    };
    remember_request(apply, request, &outcome)?;
    Ok(outcome)
}

/// The remembered outcome that is stored under `key`.
pub(super) fn remembered(apply: &Apply<'_, '_>, key: &[u8]) -> Result<Option<Outcome>, MachineError> {
    match read(apply.view, key)? {
        None => Ok(None),
        Some(Remembered::Outcome(outcome)) => Ok(Some(outcome)),
        Some(other) => Err(MachineError::Invariant(format!("expected a remembered outcome, found {other:?}"))),
    }
}

/// Whether the partition certainly remembers every request that was applied with a stamp above `above`. Stamps
/// rise, so this is true if a remembered outcome has a stamp at or below `above`.
fn remembers_all_above(apply: &Apply<'_, '_>, above: Timestamp) -> Result<bool, MachineError> {
    if apply.state.requests <= REQUESTS_REMEMBERED_MAX {
        return Ok(true);
    }
    // The next slot of a full ring holds the oldest request.
    for count in apply.state.requests..apply.state.requests + OLDEST_OUTCOMES_READ_MAX {
        let slot = keys::request_slot(ring_slot(count, REQUESTS_REMEMBERED_MAX));
        if let Some(Remembered::Request(request)) = read(apply.view, &slot)?
            && let Some(
                Outcome::Object(ObjectOutcome::Stored { stamp, .. } | ObjectOutcome::Deleted { stamp, .. })
                | Outcome::VdiskFenced { stamp },
            ) = remembered(apply, &keys::request(request))?
        {
            return Ok(stamp.timestamp <= above);
        }
    }
    Ok(false)
}

fn remember_request(apply: &mut Apply<'_, '_>, request: RequestId, outcome: &Outcome) -> Result<(), MachineError> {
    let slot = ring_slot(apply.state.requests, REQUESTS_REMEMBERED_MAX);
    if apply.state.requests >= REQUESTS_REMEMBERED_MAX
        && let Some(Remembered::Request(oldest)) = read(apply.view, &keys::request_slot(slot))?
    {
        apply.view.delete(keys::request(oldest));
    }
    apply.view.put(keys::request_slot(slot), Remembered::Request(request).to_record());
    apply.view.put(keys::request(request), Remembered::Outcome(outcome.clone()).to_record());
    apply.state.requests += 1;
    Ok(())
}

/// Remembers the outcome of a completed upload. A repeated CompleteMultipartUpload gets this outcome, even if the
/// object has changed in the meantime (upload-has-one-datacenter).
pub(super) fn remember_completion(
    apply: &mut Apply<'_, '_>,
    upload: UploadId,
    outcome: &Outcome,
) -> Result<(), MachineError> {
    let slot = ring_slot(apply.state.completions, UPLOADS_REMEMBERED_MAX);
    if apply.state.completions >= UPLOADS_REMEMBERED_MAX
        && let Some(Remembered::Upload(oldest)) = read(apply.view, &keys::completion_slot(slot))?
    {
        apply.view.delete(keys::completion(oldest));
    }
    apply.view.put(keys::completion_slot(slot), Remembered::Upload(upload).to_record());
    apply.view.put(keys::completion(upload), Remembered::Outcome(outcome.clone()).to_record());
    apply.state.completions += 1;
    Ok(())
}

/// The slot of the `count`th entry of a ring.
fn ring_slot(count: u64, slots: u64) -> u32 {
    u32::try_from(count % slots).expect("rings have fewer than 2^32 slots")
}
