//! Records, for each webhook, up to which position it has received the events of a partition.
//!
//! Invariant: the progress of a webhook never moves back, so a former leader can't undo the progress that its successor
//! has committed.

use meridian_replicator::DeliveryProgress;

use crate::apply::Apply;
use crate::apply::machine::MachineError;
use crate::events::progress::EventMove;
use crate::keys;
use crate::record::{Row, read};

pub(super) fn move_events(apply: &mut Apply<'_, '_>, moves: Vec<EventMove>) -> Result<(), MachineError> {
    for EventMove { target, progress } in moves {
        let row = keys::event_progress(target.bucket, &target.id);
        let Some(progress) = progress else {
            apply.view.delete(row);
            continue;
        };
        let known: Option<DeliveryProgress> = read(apply.view, &row)?;
        let latest = known.map_or(progress, |known| known.latest(progress));
        apply.view.put(row, latest.to_record());
    }
    Ok(())
}
