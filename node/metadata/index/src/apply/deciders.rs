//! Lets only the holder of a mandate apply conditional writes, and transfers mandates (`one-winner`).

use meridian_types::{BucketId, DatacenterId, Planted, Stamp};

use crate::apply::machine::MachineError;
use crate::apply::{Apply, write_freezes};
use crate::command::{Outcome, Refusal};
use crate::deciders::askers::AskerRun;
use crate::deciders::{Decided, HandOver, Mandate, Succession, mandate, mandate_changes};
use crate::keys;
use crate::log::mutations::Mutation;
use crate::record::{Row, collect, read};

/// The refusal of a conditional write that this datacenter may not decide now. Otherwise notes where it came from.
pub(super) fn admit(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    decided: &Decided,
) -> Result<Option<Refusal>, MachineError> {
    let Decided { succession, asker, reign } = decided;
    let known = mandate(apply.view, succession.bucket)?;
    if Mandate::reign(known.as_ref()) != *reign {
        return Ok(Some(Refusal::NoMandate));
    }
    // A home was given all writes when it was set. That no longer holds after a takeover.
    let has_takeover = known.as_ref().is_some_and(|known| known.takeover.is_some());
    if (!has_takeover && write_freezes::has_home(apply, succession.bucket)?) || Planted::MandateIgnored.is_enabled() {
        return Ok(None);
    }
    let is_behind = known.as_ref().is_some_and(|known| !has_applied(apply, succession, known));
    if succession.holder(known.as_ref()) != apply.datacenter() || is_behind {
        return Ok(Some(Refusal::NoMandate));
    }
    note_asker(apply, stamp, succession.bucket, *asker).map(|()| None)
}

fn has_applied(apply: &Apply<'_, '_>, succession: &Succession, mandate: &Mandate) -> bool {
    let mut unmet = mandate.unmet(succession, apply.datacenter(), &apply.state.cursors);
    let is_agreed = mandate.takeover.as_ref().is_none_or(|it| it.missing(&succession.forgotten).next().is_none());
    (unmet.next().is_none() || Planted::MandateBeforeWrites.is_enabled())
        && (is_agreed || Planted::TakeoverWithoutAgreement.is_enabled())
}

fn note_asker(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    asker: DatacenterId,
) -> Result<(), MachineError> {
    let row_key = keys::asker_run(bucket);
    if let Some(run) = AskerRun::after(read(apply.view, &row_key)?, asker, stamp.timestamp) {
        apply.view.put(row_key, run.to_record());
    }
    Ok(())
}

pub(super) fn hand_over(apply: &mut Apply<'_, '_>, stamp: Stamp, change: HandOver) -> Result<Outcome, MachineError> {
    let HandOver { succession, to } = change;
    let (bucket, known) = (succession.bucket, mandate(apply.view, succession.bucket)?);
    let takeover = known.as_ref().and_then(|known| known.takeover.clone());
    // A deposed datacenter would judge by its late writes.
    if succession.holder(known.as_ref()) != apply.datacenter() || takeover.as_ref().is_some_and(|it| it.excludes(to)) {
        return Ok(Outcome::Refused(Refusal::NoMandate));
    }
    // A rename has passed its condition, and the removal of its old name is not logged yet.
    let prepared = keys::join(keys::PREPARED_MOVES, &[&bucket.0]);
    if !collect(apply.view, &prepared, &keys::successor(prepared.clone()), 1, |_, _| Ok(Some(())))?.is_empty() {
        return Ok(Outcome::Refused(Refusal::BeingRenamed));
    }
    let earlier = known.iter().flat_map(|known| known.needs.iter());
    let needs =
        earlier.chain(apply.state.cursors.iter()).chain([(apply.datacenter(), apply.next_position())]).collect();
    log_mandate(apply, stamp, bucket, Mandate { given: stamp, to, needs, takeover })?;
    note_asker(apply, stamp, bucket, to)?;
    Ok(Outcome::HandedOver)
}

pub(super) fn log_mandate(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    mandate: Mandate,
) -> Result<(), MachineError> {
    place_mandate(apply, bucket, &mandate)?;
    apply.append_log(stamp, Mutation::HandedOver { bucket, mandate }.encode());
    Ok(())
}

/// Merges the row of any datacenter.
pub(super) fn place_mandate(apply: &mut Apply<'_, '_>, bucket: BucketId, new: &Mandate) -> Result<(), MachineError> {
    let known = mandate(apply.view, bucket)?;
    let new = known.clone().map_or_else(|| new.clone(), |known| known.joined(new));
    if known.as_ref() != Some(&new) {
        let changes = mandate_changes(apply.view)? + 1;
        apply.view.put(keys::mandate(bucket), new.to_record());
        apply.view.put(keys::MANDATE_CHANGES.to_vec(), changes.to_be_bytes().to_vec());
    }
    Ok(())
}
