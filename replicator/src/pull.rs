//! Decides how a datacenter (the source) responds when another datacenter (the peer) pulls its replication log. The
//! peer sends its cursor: the position of the last entry that it has applied. `decide_pull` is the only function that
//! detects that the log was restored from an older copy (rollback-detected).
//!
//! This module reads no log: the caller looks up the hash of the entry at the peer's cursor. Invariant: a peer is
//! served only if its cursor is a position in the source's log. If the source's disks were restored from an older copy,
//! the source reuses sequence numbers for new entries. A peer may still have a cursor that it obtained before the
//! restore. Without the check, that peer would skip the new entries.

use meridian_types::{DatacenterId, EntryHash, LogPosition, Planted, Sequence};

use crate::LogHead;

/// The response to a pull.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PullDecision {
    /// Send entries, starting with this sequence number.
    Serve {
        from: Sequence,
    },
    /// No entry follows the cursor. The time up to which the log is complete (`LogHead::closed`) may still have
    /// advanced.
    UpToDate,
    Refuse(PullRefusal),
    /// The log no longer holds what follows the cursor.
    NeedsFullSync,
}

/// Why a cursor is not a position in this log.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PullRefusal {
    #[error("cursor of origin {requested} for the log of origin {origin}")]
    WrongOrigin { origin: DatacenterId, requested: DatacenterId },
    #[error("cursor {requested:?} lies beyond the head {head:?}: this log went back in time")]
    BeyondHead { head: LogPosition, requested: LogPosition },
    #[error("cursor {requested:?} names no entry of this log")]
    UnknownPosition { requested: LogPosition },
    #[error("cursor {requested:?} has another history: the hash here is {here:?}")]
    HashMismatch { requested: LogPosition, here: EntryHash },
}

/// Decides a pull (rollback-detected): a cursor is served only if this log holds the entry that the cursor names, with
/// the same hash.
///
/// `oldest_kept` is the first sequence number that is still in the log, or head + 1 if the log is empty.
/// `hash_at_cursor` is the hash that the log holds at the cursor's (incarnation, sequence), if any. The incarnation is
/// a counter that increases when the source's disks were lost or restored. A new incarnation does not reset the
/// sequence numbers.
pub fn decide_pull(
    head: &LogHead,
    oldest_kept: Sequence,
    cursor: &LogPosition,
    hash_at_cursor: Option<EntryHash>,
) -> PullDecision {
    let (head, requested) = (head.position, *cursor);
    if Planted::CursorNotCompared.is_enabled() {
        let is_behind = requested.sequence < head.sequence;
        return if is_behind {
            PullDecision::Serve { from: requested.sequence.next() }
        } else {
            PullDecision::UpToDate
        };
    }
    if requested.origin != head.origin {
        return PullDecision::Refuse(PullRefusal::WrongOrigin { origin: head.origin, requested: requested.origin });
    }
    if requested.sequence > head.sequence || requested.incarnation > head.incarnation {
        return PullDecision::Refuse(PullRefusal::BeyondHead { head, requested });
    }
    let here = if requested.sequence == Sequence::ZERO { Some(EntryHash::START) } else { hash_at_cursor };
    match here {
        Some(here) if here != requested.hash => PullDecision::Refuse(PullRefusal::HashMismatch { requested, here }),
        _ if requested.sequence.next() < oldest_kept => PullDecision::NeedsFullSync,
        // The entry at the cursor was trimmed, so its hash can't be compared.
        None if requested.sequence < oldest_kept => PullDecision::NeedsFullSync,
        None => PullDecision::Refuse(PullRefusal::UnknownPosition { requested }),
        Some(_) if requested.sequence == head.sequence => PullDecision::UpToDate,
        Some(_) => PullDecision::Serve { from: requested.sequence.next() },
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, Timestamp};

    use super::*;

    const ORIGIN: u8 = 1;

    fn position(incarnation: u32, sequence: u64, hash: u8) -> LogPosition {
        LogPosition {
            origin: DatacenterId::new(ORIGIN).unwrap(),
            incarnation: Incarnation(incarnation),
            sequence: Sequence(sequence),
            hash: EntryHash([hash; 16]),
        }
    }

    fn decide(head: LogPosition, oldest_kept: u64, cursor: LogPosition, here: Option<u8>) -> PullDecision {
        let head = LogHead { position: head, closed: Timestamp::ZERO };
        decide_pull(&head, Sequence(oldest_kept), &cursor, here.map(|hash| EntryHash([hash; 16])))
    }

    #[test]
    fn cursors_of_this_history_are_served_from_the_next_entry() {
        let serve = PullDecision::Serve { from: Sequence(8) };
        assert_eq!(decide(position(1, 9, 9), 1, position(1, 7, 7), Some(7)), serve);
        assert_eq!(decide(position(1, 9, 9), 1, position(1, 9, 9), Some(9)), PullDecision::UpToDate);
        assert_eq!(decide(position(2, 9, 9), 1, position(1, 7, 7), Some(7)), serve, "cursor of an older incarnation");
    }

    #[test]
    fn new_peers_are_served_from_the_first_entry() {
        let start = LogPosition::start(DatacenterId::new(ORIGIN).unwrap());
        assert_eq!(decide(position(1, 9, 9), 1, start, None), PullDecision::Serve { from: Sequence(1) });
        assert_eq!(decide(start, 1, start, None), PullDecision::UpToDate);
        assert_eq!(decide(position(1, 9, 9), 2, start, None), PullDecision::NeedsFullSync);
        let false_start = LogPosition { hash: EntryHash([1; 16]), ..start };
        assert!(matches!(decide(position(1, 9, 9), 1, false_start, None), PullDecision::Refuse(_)));
    }

    #[test]
    fn a_restored_source_rejects_positions_that_it_has_lost() {
        // The peer has applied 500 entries. The source is restored to entry 400 and starts a new incarnation. Its log
        // then grows to 450 entries, and later to 600.
        let peer = position(1, 500, 50);
        for head in [position(1, 400, 40), position(2, 450, 45)] {
            let decision = decide(head, 1, peer, None);
            assert!(matches!(decision, PullDecision::Refuse(PullRefusal::BeyondHead { .. })), "{decision:?}");
        }
        let decision = decide(position(2, 600, 60), 1, peer, None);
        assert!(matches!(decision, PullDecision::Refuse(PullRefusal::UnknownPosition { .. })), "{decision:?}");
        let decision = decide(position(1, 600, 60), 1, peer, Some(51)); // without a new incarnation
        assert!(matches!(decision, PullDecision::Refuse(PullRefusal::HashMismatch { .. })), "{decision:?}");
        assert_eq!(
            decide(position(2, 450, 45), 1, position(1, 400, 40), Some(40)),
            PullDecision::Serve { from: Sequence(401) },
            "a peer that had not seen the lost entries must be served"
        );
        let of_a_later_life = decide(position(1, 600, 60), 1, position(2, 500, 50), None);
        assert!(matches!(of_a_later_life, PullDecision::Refuse(PullRefusal::BeyondHead { .. })));
    }

    #[test]
    fn truncated_logs_serve_only_cursors_that_they_can_verify() {
        let head = position(1, 900, 90);
        assert_eq!(decide(head, 500, position(1, 300, 30), None), PullDecision::NeedsFullSync);
        assert_eq!(decide(head, 500, position(1, 499, 49), None), PullDecision::NeedsFullSync);
        assert_eq!(decide(head, 500, position(1, 499, 49), Some(49)), PullDecision::Serve { from: Sequence(500) });
        assert_eq!(decide(head, 500, position(1, 500, 50), Some(50)), PullDecision::Serve { from: Sequence(501) });
    }

    #[test]
    fn cursors_of_another_origin_and_invalid_sequences_are_rejected() {
        let foreign = LogPosition { origin: DatacenterId::new(2).unwrap(), ..position(1, 5, 5) };
        let decision = decide(position(1, 9, 9), 1, foreign, Some(5));
        assert!(matches!(decision, PullDecision::Refuse(PullRefusal::WrongOrigin { .. })));
        let decision = decide(position(1, 9, 9), 1, position(1, u64::MAX, 9), None);
        assert!(matches!(decision, PullDecision::Refuse(PullRefusal::BeyondHead { .. })));
    }
}
