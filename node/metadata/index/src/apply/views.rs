//! Stores the views of a bucket, and the votes of this datacenter for the next one (`standbys-have-decided-writes`).

use meridian_replicator::{Motion, View, Votes};
use meridian_types::{BucketId, Stamp};

use crate::apply::Apply;
use crate::apply::machine::MachineError;
use crate::command::Outcome;
use crate::log::mutations::Mutation;
use crate::record::{Row, read};
use crate::tables::views::{ViewRow, view_of};
use crate::{TableRow, keys};

pub(super) fn learn(apply: &mut Apply<'_, '_>, stamp: Stamp, bucket: BucketId, view: View) -> Result<(), MachineError> {
    if view_of(apply.view, bucket)?.is_none_or(|known| known < view) {
        let row = TableRow::from(ViewRow { bucket: bucket.to_string(), view, updated: stamp });
        row.place(apply.view)?;
        apply.append_log(stamp, Mutation::Table(row).encode());
    }
    Ok(())
}

pub(super) fn vote(
    apply: &mut Apply<'_, '_>,
    stamp: Stamp,
    bucket: BucketId,
    motion: &Motion,
) -> Result<Outcome, MachineError> {
    // The votes of earlier epochs are dropped, so a late motion must find that its epoch is over.
    if let Some(base) = &motion.base {
        learn(apply, stamp, bucket, base.clone())?;
    }
    let row_key = keys::join(keys::VOTES, &[&bucket.0]);
    let mut votes: Votes = read(apply.view, &row_key)?.unwrap_or_default();
    let vote = votes.vote(apply.datacenter(), apply.state.incarnation, view_of(apply.view, bucket)?.as_ref(), motion);
    apply.view.put(row_key, votes.to_record());
    Ok(Outcome::Voted(Box::new(vote)))
}
