//! Converts write freezes to and from their wire messages (freeze-bucket-everywhere,
//! home-takes-all-writes).
//!
//! Invariant: a missing or unknown outcome in a response is read as `Undecided`, which keeps the write freeze. So no
//! write freeze is lifted because of an unreadable response.

use meridian_index::{BucketHome, WriteFreezeOutcome};
use meridian_object::WriteFreezeStep;
use meridian_types::{Stamp, Timestamp};
use meridian_wire::replication::{self, WriteFreezeEnd, WriteFreezeOutcomeReply};
use meridian_wire::{FieldError, fields};

/// Returns the bucket home that `step` sets, in wire format. Only `Settle` sets a home.
pub fn step_home(step: WriteFreezeStep) -> Option<replication::BucketHome> {
    match step {
        WriteFreezeStep::Settle(home) => Some(home_to_wire(home)),
        WriteFreezeStep::Raise | WriteFreezeStep::Lift => None,
    }
}

fn home_to_wire(home: BucketHome) -> replication::BucketHome {
    replication::BucketHome {
        timestamp: home.changed.timestamp.raw(),
        stamped_by: home.changed.datacenter.get().into(),
        datacenter: home.datacenter.map_or(0, |datacenter| datacenter.get().into()),
    }
}

/// Converts a bucket's home from its wire format. Datacenter 0 means that the bucket has no home.
pub fn home_from_wire(home: &replication::BucketHome) -> Result<BucketHome, FieldError> {
    let changed = Stamp::new(Timestamp::from_raw(home.timestamp), fields::datacenter("home", home.stamped_by)?);
    let datacenter = match home.datacenter {
        0 => None,
        datacenter => Some(fields::datacenter("home", datacenter)?),
    };
    Ok(BucketHome { changed, datacenter })
}

pub fn outcome_to_wire(outcome: WriteFreezeOutcome) -> WriteFreezeOutcomeReply {
    let (end, home) = match outcome {
        WriteFreezeOutcome::Undecided => (WriteFreezeEnd::Undecided, None),
        WriteFreezeOutcome::Deleted => (WriteFreezeEnd::Deleted, None),
        WriteFreezeOutcome::Over { home } => (WriteFreezeEnd::Over, home.map(home_to_wire)),
    };
    WriteFreezeOutcomeReply { end: end.into(), home }
}

pub fn outcome_from_wire(reply: &WriteFreezeOutcomeReply) -> Result<WriteFreezeOutcome, FieldError> {
    Ok(match reply.end() {
        WriteFreezeEnd::Undecided => WriteFreezeOutcome::Undecided,
        WriteFreezeEnd::Deleted => WriteFreezeOutcome::Deleted,
        WriteFreezeEnd::Over => WriteFreezeOutcome::Over { home: reply.home.as_ref().map(home_from_wire).transpose()? },
    })
}

#[cfg(test)]
mod tests {
    use meridian_types::DatacenterId;

    use super::*;

    #[test]
    fn outcomes_round_trip_and_unknown_ones_are_undecided() {
        let dc = |id| DatacenterId::new(id).unwrap();
        let home = |datacenter| BucketHome { changed: Stamp::new(Timestamp::from_raw(7), dc(2)), datacenter };
        for outcome in [
            WriteFreezeOutcome::Undecided,
            WriteFreezeOutcome::Deleted,
            WriteFreezeOutcome::Over { home: None },
            WriteFreezeOutcome::Over { home: Some(home(None)) },
            WriteFreezeOutcome::Over { home: Some(home(Some(dc(3)))) },
        ] {
            assert_eq!(outcome_from_wire(&outcome_to_wire(outcome)), Ok(outcome));
        }
        assert_eq!(
            outcome_from_wire(&WriteFreezeOutcomeReply { end: 9, home: None }),
            Ok(WriteFreezeOutcome::Undecided)
        );
    }
}
