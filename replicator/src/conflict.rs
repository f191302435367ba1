//! Conflict resolution: if two mutations change the same row, the one with the greater stamp (a timestamp and a
//! datacenter id) wins in every datacenter. This module also decides whether the two mutations were concurrent.
//!
//! This module does not merge rows. The index merges them, using the results of these functions. Invariants:
//! `precedence` is a total order on stamps, so every datacenter picks the same winner; whether two mutations were
//! concurrent is decided from replication cursors (how far a datacenter has applied the logs of the others), never from
//! stamps (concurrency-without-clocks).

use std::cmp::Ordering;

use meridian_types::{DatacenterId, Planted, Stamp};

use crate::{CursorVector, OriginCursor};

/// Which of two mutations of one row wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Precedence {
    Incoming,
    Existing,
    /// Both are the same mutation.
    Same,
}

/// The greater stamp wins; equal timestamps are ordered by datacenter id.
pub fn precedence(existing: Stamp, incoming: Stamp) -> Precedence {
    if Planted::WallClockWins.is_enabled() && existing != incoming {
        let is_later = incoming.timestamp.unix_ms() > existing.timestamp.unix_ms();
        return if is_later { Precedence::Incoming } else { Precedence::Existing };
    }
    match incoming.cmp(&existing) {
        Ordering::Greater => Precedence::Incoming,
        Ordering::Less => Precedence::Existing,
        Ordering::Equal => Precedence::Same,
    }
}

/// Whether two mutations were concurrent. The origin of a mutation is the datacenter that accepted it. The two
/// mutations are concurrent if the winner's origin had not yet applied the loser when it accepted the winner
/// (concurrency-without-clocks).
///
/// `winner_cursors` are the cursors in the winner's log entry: they show how far the winner's origin had applied the
/// logs of the other datacenters. `loser` is the position of the loser in the log of `loser_origin`. Two mutations of
/// one origin are never concurrent. Do not call this function for them, because `winner_cursors` may have no cursor for
/// the winner's origin.
pub fn is_concurrent(winner_cursors: &CursorVector, loser_origin: DatacenterId, loser: OriginCursor) -> bool {
    winner_cursors.get(loser_origin) < loser
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, Sequence, Timestamp};

    use super::*;

    fn dc(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    fn stamp(raw: u64, id: u8) -> Stamp {
        Stamp::new(Timestamp::from_raw(raw), dc(id))
    }

    fn at(incarnation: u32, sequence: u64) -> OriginCursor {
        OriginCursor { incarnation: Incarnation(incarnation), sequence: Sequence(sequence) }
    }

    #[test]
    fn the_greater_stamp_wins_and_ties_go_to_the_greater_datacenter() {
        assert_eq!(precedence(stamp(5, 9), stamp(6, 1)), Precedence::Incoming);
        assert_eq!(precedence(stamp(6, 1), stamp(5, 9)), Precedence::Existing);
        assert_eq!(precedence(stamp(5, 1), stamp(5, 2)), Precedence::Incoming);
        assert_eq!(precedence(stamp(5, 2), stamp(5, 1)), Precedence::Existing);
        assert_eq!(precedence(stamp(5, 2), stamp(5, 2)), Precedence::Same);
    }

    #[test]
    fn both_sides_of_a_conflict_choose_the_same_winner() {
        for (a, b) in [(stamp(1, 1), stamp(1, 2)), (stamp(2, 1), stamp(1, 2)), (stamp(3, 3), stamp(3, 3))] {
            let swapped = match precedence(b, a) {
                Precedence::Incoming => Precedence::Existing,
                Precedence::Existing => Precedence::Incoming,
                Precedence::Same => Precedence::Same,
            };
            assert_eq!(precedence(a, b), swapped);
        }
    }

    #[test]
    fn overwriting_a_known_version_is_no_conflict() {
        let mut seen = CursorVector::new();
        seen.advance(dc(1), at(1, 7));
        assert!(!is_concurrent(&seen, dc(1), at(1, 7)));
        assert!(!is_concurrent(&seen, dc(1), at(1, 3)));
        assert!(is_concurrent(&seen, dc(1), at(1, 8)));
        assert!(is_concurrent(&seen, dc(1), at(2, 7)), "entry 7 of a later incarnation was not seen");
        assert!(is_concurrent(&seen, dc(2), at(1, 1)), "nothing of datacenter 2 had been seen");
    }
}
